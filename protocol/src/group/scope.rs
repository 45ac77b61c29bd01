//! Scoped roles and patterns: the holders of a role in a given place, and the roles whose names share a prefix.
//!
//! To its flows, a scoped role is a role like any other.
//! A node that moves drops some scoped roles and takes up others, each with its own registration.
//! That registration is the later of two record versions: the one at which the node took up the role, and the one at which it came to its place.

use std::collections::BTreeMap;

use rolecast_membership::{NodeId, Record, RoleName};

use crate::group::{Group, Holder, OwnRole};
use crate::vec_map::VecMap;

impl Group {
    /// This node's registration of a role.
    pub(crate) fn own_role(&self, role: &RoleName) -> Option<OwnRole> {
        // Searching the name for a scope costs more than this lookup.
        let unscoped = self.roles.get(role).copied();
        if unscoped.is_some() || !role.is_narrowed() {
            return unscoped;
        }
        let own = *self.roles.get(&role.base())?;
        let record = self.membership.record();
        let registration = role.place().registration(record, own.registration)?;
        Some(OwnRole {
            registration,
            ..own
        })
    }

    /// The record of a live member, or of this node.
    pub(crate) fn record_of(&self, node: NodeId) -> Option<&Record> {
        if node == self.membership.record().identity.id {
            return Some(self.membership.record());
        }
        self.membership.member(node).map(|member| &member.record)
    }

    /// The holders of a scoped role.
    pub(super) fn holders_in_scope(&self, role: &RoleName) -> Vec<Holder> {
        let place = role.place();
        let holders = self.holders.get(&role.base()).into_iter();
        let holders = holders.flat_map(VecMap::iter);
        let there = holders.filter_map(|(&node, &(epoch, held))| {
            let registration = place.registration(self.record_of(node)?, held)?;
            Some(Holder {
                node,
                epoch,
                registration,
            })
        });
        there.collect()
    }

    /// The roles that match a pattern and have holders, each with the pattern's scope.
    pub(crate) fn roles_matching(&self, pattern: &RoleName) -> Vec<RoleName> {
        let Some(prefix) = pattern.prefix() else {
            return vec![pattern.clone()];
        };
        let place = pattern.place();
        let known = self.roles_with_prefix(prefix);
        let known = known.filter_map(|role| role.narrowed(&place).ok());
        known
            .filter(|role| !self.holders_of(role).is_empty())
            .collect()
    }

    /// The roles that have holders and whose names start with `prefix`.
    fn roles_with_prefix<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = &'a RoleName> {
        let begin = move |role: &&RoleName| role.as_str().starts_with(prefix);
        let first = RoleName::new(prefix).expect("a valid pattern's prefix is a valid name");
        self.holders
            .range(first..)
            .map(|(role, _)| role)
            .take_while(begin)
    }

    /// The holders of any role that matches a pattern, each node once.
    pub(super) fn holders_of_any(&self, pattern: &RoleName) -> Vec<Holder> {
        let matching = self.roles_matching(pattern);
        let mut holders: BTreeMap<NodeId, Holder> = BTreeMap::new();
        for holder in matching.iter().flat_map(|role| self.holders_of(role)) {
            let known = holders.entry(holder.node).or_insert(holder);
            known.registration = known.registration.min(holder.registration);
        }
        holders.into_values().collect()
    }
}
