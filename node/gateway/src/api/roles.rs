//! Who holds each role, and who subscribes to it.

use std::collections::{BTreeMap, BTreeSet};

use rolecast::{MemberInfo, RoleName};

use crate::describe::mesh::Role;
use crate::describe::values::Hex;

/// The names that the members have registered, each with the indices of these members.
pub(super) struct Registrations<'a> {
    members: &'a [MemberInfo],
    by_name: BTreeMap<RoleName, Vec<usize>>,
}

impl<'a> Registrations<'a> {
    pub(super) fn of(members: &'a [MemberInfo]) -> Self {
        let mut by_name = BTreeMap::<_, Vec<_>>::new();
        for (index, member) in members.iter().enumerate() {
            for role in &member.roles {
                by_name.entry(role.clone()).or_default().push(index);
                // An exact pattern is listed as a subscriber of its role.
                if let Some(only) = role.only_match() {
                    by_name.entry(only).or_default();
                }
            }
        }
        Registrations { members, by_name }
    }

    /// All names, in alphabetical order.
    pub(super) fn names(&self) -> impl Iterator<Item = &RoleName> {
        (self.by_name.keys()).filter(|name| name.only_match().is_none())
    }

    /// The nodes that have registered this very name, and those with a pattern that covers it.
    pub(super) fn describe(&self, role: &RoleName) -> Role {
        let covering = role.patterns_in(&self.by_name).map(|(pattern, _)| pattern);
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
