//! Subscriptions of a pattern whose programs read only some of its roles.
//!
//! A gateway subscribes to a pattern for its visitors, each of which reads one name. A multicast that none of them reads still reaches the node,
//! and its receipt must not say that it was received.

use std::collections::BTreeMap;

use rolecast_membership::RoleName;

use crate::api::InboxId;

/// For each such subscription, the roles and patterns that are read, and by how many readers.
#[derive(Debug, Default)]
pub(crate) struct Narrowings(BTreeMap<InboxId, BTreeMap<RoleName, usize>>);

impl Narrowings {
    /// Counts a reader that begins or ceases to read a name.
    pub(crate) fn count(&mut self, inbox: InboxId, name: RoleName, is_read: bool) {
        let names = self.0.entry(inbox).or_default();
        if is_read {
            *names.entry(name).or_default() += 1;
        } else if let Some(readers @ 2..) = names.get_mut(&name) {
            *readers -= 1;
        } else {
            names.remove(&name);
        }
    }

    pub(super) fn remove(&mut self, inbox: InboxId) {
        self.0.remove(&inbox);
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether a program behind this inbox reads a role that the inbox gets.
    pub(super) fn is_read(&self, inbox: InboxId, role: &RoleName) -> bool {
        self.0.get(&inbox).is_none_or(|names| {
            names.contains_key(role)
                || names
                    .keys()
                    .any(|name| name.is_pattern() && name.matches(role))
        })
    }
}
