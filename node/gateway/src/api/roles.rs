//! Who holds each role, and who subscribes to it.

use std::collections::{BTreeMap, BTreeSet};

use rolecast::{MemberInfo, RoleName};

use crate::describe::mesh::Role;
use crate::describe::values::Hex;

/// The names that the members have registered, each with the indices of these members.
pub(super) struct Registrations<'a> {
    members: &'a [MemberInfo],
    by_name: BTreeMap<&'a RoleName, Vec<usize>>,
    patterns: BTreeMap<&'a str, &'a RoleName>,
}

impl<'a> Registrations<'a> {
    pub(super) fn of(members: &'a [MemberInfo]) -> Self {
        let mut by_name = BTreeMap::<_, Vec<_>>::new();
        for (index, member) in members.iter().enumerate() {
            for role in &member.roles {
                by_name.entry(role).or_default().push(index);
            }
        }
        let names = by_name.keys();
        let patterns = names.filter_map(|&name| Some((name.prefix()?, name)));
        Registrations {
            members,
            patterns: patterns.collect(),
            by_name,
        }
    }

    /// All names, in alphabetical order.
    pub(super) fn names(&self) -> impl Iterator<Item = &'a RoleName> {
        self.by_name.keys().copied()
    }

    /// The nodes that have registered this very name, and those with a pattern that covers it.
    pub(super) fn describe(&self, role: &RoleName) -> Role {
        let text = role.prefix().unwrap_or(role.as_str());
        let prefixes = (0..=text.len()).filter_map(|end| text.get(..end));
        let patterns = prefixes.filter_map(|prefix| self.patterns.get(prefix).copied());
        let covering = patterns.filter(|pattern| role.is_pattern() || pattern.subscribes_to(role));
        Role {
            role: role.as_str().to_owned(),
            holders: self.nodes_with([role]),
            subscribers: self.nodes_with(covering),
        }
    }

    fn nodes_with<'b>(&self, names: impl IntoIterator<Item = &'b RoleName>) -> Vec<Hex> {
        let lists = names.into_iter().filter_map(|name| self.by_name.get(name));
        let indices = BTreeSet::from_iter(lists.flatten().copied());
        Vec::from_iter(indices.iter().map(|&index| Hex(self.members[index].id)))
    }
}
