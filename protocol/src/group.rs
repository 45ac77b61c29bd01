//! The live members, and the holders of each role.

pub(crate) mod scope;

use std::collections::BTreeMap;

use rolecast_membership::{Epoch, Membership, NodeId, Registration, RoleName};

use crate::api::InboxId;
use crate::sender::progress::Holder;

/// The mesh as this node sees it: the live members and the holders of each role.
pub(crate) struct Group {
    pub(crate) membership: Membership,
    /// The roles that this node holds.
    pub(crate) roles: BTreeMap<RoleName, OwnRole>,
    pub(crate) inboxes: BTreeMap<InboxId, Inbox>,
    pub(crate) last_inbox: u64,
    /// The holders of each role among the live members and this node.
    pub(crate) holders: BTreeMap<RoleName, BTreeMap<NodeId, (Epoch, Registration)>>,
}

/// A role that this node holds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OwnRole {
    pub(crate) inbox: InboxId,
    pub(crate) registration: Registration,
}

/// Where a registration's deliveries go.
#[derive(Debug)]
pub(crate) struct Inbox {
    pub(crate) role: RoleName,
    /// Bytes of calls that the application has not taken.
    pub(crate) call_bytes: usize,
}

impl Group {
    pub(crate) fn new(membership: Membership) -> Self {
        Group {
            membership,
            roles: BTreeMap::new(),
            inboxes: BTreeMap::new(),
            last_inbox: 0,
            holders: BTreeMap::new(),
        }
    }

    /// Records that a node holds a role; returns whether that changes the role's holders.
    pub(crate) fn insert_holder(
        &mut self,
        role: &RoleName,
        node: NodeId,
        registration: (Epoch, Registration),
    ) -> bool {
        let holders = self.holders.entry(role.clone()).or_default();
        holders.insert(node, registration) != Some(registration)
    }

    /// Records that a node does not hold a role; returns whether it did.
    pub(crate) fn delete_holder(&mut self, role: &RoleName, node: NodeId) -> bool {
        let Some(holders) = self.holders.get_mut(role) else {
            return false;
        };
        let held = holders.remove(&node).is_some();
        if holders.is_empty() {
            self.holders.remove(role);
        }
        held
    }
}

impl Group {
    /// The holders of a role as a destination set names them.
    pub(crate) fn holders_of(&self, role: &RoleName) -> Vec<Holder> {
        if role.is_pattern() {
            return self.holders_of_any(role);
        }
        if role.is_narrowed() {
            return self.holders_in_scope(role);
        }
        let holders = self.holders.get(role).into_iter().flatten();
        holders
            .map(|(&node, &(epoch, registration))| Holder {
                node,
                epoch,
                registration,
            })
            .collect()
    }
}

/// Whether an incarnation of another node is known to have ended, according to the links and the membership.
pub(crate) fn is_over(
    (ended, membership): (Option<Epoch>, &Membership),
    node: NodeId,
    epoch: Epoch,
) -> bool {
    let member = membership.member(node);
    member.is_some_and(|m| m.record.identity.epoch > epoch) || ended >= Some(epoch)
}
