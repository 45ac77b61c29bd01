//! How a lock that a gateway holds for its client moves to another node, with its fence.
//!
//! The old node signs a *ticket*, which names its ownership. The client brings it to the new node, which has the electors commit the adoption.
//! A ticket cannot be guessed, and is void once that ownership has ended or moved.

use std::time::Duration;

use rolecast_membership::RoleName;
use rolecast_quorum::{Client, FormerOwner, LeaseLength};

use super::lock::LockGuard;
use crate::Node;

/// An ownership that this node may adopt.
#[derive(Clone, Copy, Debug)]
pub struct Handover(pub(super) FormerOwner);

impl Node {
    /// Whether this node has the right to adopt locks.
    pub(crate) fn can_adopt_locks(&self) -> bool {
        self.core().is_unrestricted()
    }

    /// The ticket with which another node adopts a lock of this node; `None` if this node cannot sign.
    pub(crate) fn handover_ticket(&self, lock: &LockGuard) -> Option<String> {
        let (role, FormerOwner { client, claim }) = lock.ownership();
        let node = client.node.to_hex();
        let lease_ms = client.lease.length().as_millis();
        let claims = format!("{node} {} {lease_ms} {claim} {role}", client.ordinal);
        self.trust().sign_statement(CONTEXT, &claims)
    }

    /// Checks a ticket for the lock with this name.
    pub(crate) fn check_handover(&self, role: &RoleName, ticket: &str) -> Option<Handover> {
        let statement = self.trust().check_statement(CONTEXT, ticket)?;
        let mut words = statement.claims.split(' ');
        let client = Client {
            node: words.next()?.parse().ok()?,
            ordinal: words.next()?.parse().ok()?,
            lease: LeaseLength::new(Duration::from_millis(words.next()?.parse().ok()?))?,
        };
        let claim = words.next()?.parse().ok()?;
        let is_valid = statement.may.is_all() && words.next() == Some(role.as_str());
        is_valid.then_some(Handover(FormerOwner { client, claim }))
    }
}

const CONTEXT: &[u8] = b"rolecast handover of a lock, version 2\0";
