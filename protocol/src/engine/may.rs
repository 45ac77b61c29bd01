//! Holding a restricted peer to the roles that it may use.
//!
//! Its own library refuses such messages, so only a process that evades the library gets this far.
//! Which roles it holds is checked by the membership.

use rolecast_membership::{May, NodeId, RoleName};

use crate::engine::Engine;
use crate::wire::{DataHead, FlowKey};

impl Engine {
    /// Records what the certificate of a peer allows: before its link comes up, and [`May::ALL`] when no link to it is left.
    pub fn certify(&mut self, peer: NodeId, may: May) {
        self.cx.group.membership.certify(peer, may);
    }

    /// The roles that another node may hold and send to.
    #[must_use]
    pub fn may(&self, node: NodeId) -> &May {
        self.cx.group.membership.may(node)
    }

    /// Whether a peer may send this frame.
    #[inline]
    pub(super) fn is_allowed(&self, peer: NodeId, head: &DataHead) -> bool {
        let may = self.may(peer);
        if may.is_all() {
            return true;
        }
        // A holder forwards the messages of other senders.
        let allows = |key: FlowKey, role: &RoleName| match key.origin == peer {
            true => may.send_to(role),
            false => may.hold(role),
        };
        let allows_flow = |key| self.role_of(key).is_none_or(|role| allows(key, role));
        match head {
            DataHead::Call { role, .. } => may.send_to(role),
            DataHead::DestSet(set) => allows(set.key, &set.role) && allows_flow(set.key),
            DataHead::Batch { key, .. } | DataHead::GivenUp { key, .. } => allows_flow(*key),
            _ => true,
        }
    }

    /// Whether a peer may fetch messages of this flow.
    pub(super) fn may_pull(&self, peer: NodeId, key: FlowKey) -> bool {
        let may = self.may(peer);
        may.is_all() || self.role_of(key).is_none_or(|role| may.hold(role))
    }

    fn role_of(&self, key: FlowKey) -> Option<&RoleName> {
        match key.origin == self.cx.me.id {
            true => self.sender.flows.get(&key.flow).map(|flow| &flow.role),
            false => Some(&self.receiver.flows.get(&key)?.newest_dest_set()?.set.role),
        }
    }
}
