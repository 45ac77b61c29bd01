//! Holding a restricted peer to the roles that it may use, and revoking credentials.
//!
//! Its own library refuses such messages, so only a process that evades the library gets this far.
//! Which roles it holds is checked by the membership.

use rolecast_membership::{
    Confirmations, May, Membership, NodeId, Revocation, Right, RoleName, SecretId, Time,
};

use crate::api::Event;
use crate::engine::Engine;
use crate::receiver::Receiver;
use crate::sender::Sender;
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

    /// Publishes the secrets that this node trusts, and the restriction of a guest that has another credential.
    pub fn set_trust(&mut self, now: Time, secrets: Vec<SecretId>, may: &May) {
        self.change_membership(now, |membership| membership.set_trust(now, secrets, may));
    }

    /// Whether a node is a member, or the limit of members lets it become one.
    #[must_use]
    pub fn has_room_for(&self, node: NodeId) -> bool {
        self.cx.group.membership.has_room_for(node)
    }

    /// Publishes this node's vitals.
    pub fn set_vitals(&mut self, now: Time, vitals: rolecast_membership::Vitals) {
        self.change_membership(now, |membership| membership.set_vitals(now, vitals));
    }

    /// Adds the revocations that this node has stored.
    pub fn add_revocations(&mut self, now: Time, entries: Vec<Revocation>) {
        self.change_membership(now, |membership| membership.add_revocations(now, entries));
    }

    /// Revokes a credential; returns what has been confirmed so far, or `None` if there are too many revocations.
    pub fn revoke(&mut self, now: Time, entry: &Revocation) -> Option<Confirmations> {
        self.change_membership(now, |membership| membership.revoke(now, entry))
    }

    /// Notes that this node has a disk, and which [version](Self::revocations_version) is synced there.
    pub fn set_stored_revocations(&mut self, version: u64) {
        self.cx.group.membership.set_stored_revocations(version);
    }

    /// Forgets the revocations of credentials that expired before this time, and lists the others.
    pub fn revocations(&mut self, expired_before_unix_s: u64) -> Vec<Revocation> {
        let membership = &mut self.cx.group.membership;
        membership.expire_revocations(expired_before_unix_s);
        membership.revocations().collect()
    }

    /// A number that rises whenever a revocation is added.
    #[must_use]
    pub fn revocations_version(&self) -> u64 {
        self.cx.group.membership.revocations_version()
    }

    pub(super) fn change_membership<T>(
        &mut self,
        now: Time,
        change: impl FnOnce(&mut Membership) -> T,
    ) -> T {
        self.cx.links.now = now;
        let outcome = change(&mut self.cx.group.membership);
        self.finish_step(now);
        outcome
    }

    /// Checks a peer's frame against its restriction; returns whether to handle it.
    ///
    /// An honest guest forwards the messages of other senders like any holder. They cannot be told from forgeries, and are dropped.
    #[inline]
    pub(super) fn admits(
        &mut self,
        peer: NodeId,
        head: &mut DataHead,
    ) -> Result<bool, &'static str> {
        let may = self.may(peer);
        if may.is_all() {
            return Ok(true);
        }
        let (origin, named, key) = match head {
            DataHead::Call { role, .. }
            | DataHead::Calls { role, .. }
            | DataHead::Copy { role, .. }
            | DataHead::CopiesDropped { role } => (peer, Some(&*role), None),
            DataHead::DestSet(set) => (set.key.origin, Some(&set.role), Some(set.key)),
            DataHead::Batch { key, .. } | DataHead::GivenUp { key, .. } => {
                (key.origin, None, Some(*key))
            }
            DataHead::Skipped { flows, .. } if may.is_guest() => {
                flows.retain(|(key, _)| key.origin == peer);
                return Ok(true);
            }
            _ => return Ok(true),
        };
        let is_forbidden = |role: &&RoleName| {
            if origin == peer {
                !may.send_to(role)
            } else {
                !may.hold(role)
            }
        };
        let mut roles = named
            .into_iter()
            .chain(key.and_then(|key| self.role_of(key)));
        let Some(role) = roles.find(is_forbidden).cloned() else {
            return Ok(origin == peer || !may.is_guest());
        };
        let right = if origin == peer {
            Right::Send
        } else {
            Right::Hold
        };
        self.cx.event(Event::Forbidden { peer, right, role });
        Err("a message for a role that its certificate does not allow")
    }

    /// Whether a peer's digest of this flow counts. A guest's does if the flow is its own, or is known to go to a role that it may hold.
    pub(super) fn may_compare(&self, peer: NodeId, key: FlowKey) -> bool {
        let may = self.may(peer);
        !may.is_guest()
            || key.origin == peer
            || self.role_of(key).is_some_and(|role| may.hold(role))
    }

    /// Whether a peer may fetch messages of this flow.
    pub(super) fn may_pull(&self, peer: NodeId, key: FlowKey) -> bool {
        let may = self.may(peer);
        may.is_all() || self.role_of(key).is_none_or(|role| may.hold(role))
    }

    fn role_of(&self, key: FlowKey) -> Option<&RoleName> {
        role_of_flow(self.cx.me.id, &self.sender, &self.receiver, key)
    }
}

/// The role of a flow that node `me` sends or receives.
pub(super) fn role_of_flow<'a>(
    me: NodeId,
    sender: &'a Sender,
    receiver: &'a Receiver,
    key: FlowKey,
) -> Option<&'a RoleName> {
    if key.origin == me {
        sender.flows.get(&key.flow).map(|flow| &flow.role)
    } else {
        Some(&receiver.flows.get(&key)?.newest_dest_set()?.set.role)
    }
}
