//! How a lock that a gateway holds for its client moves to another node, with its fence.
//!
//! The old node signs a *ticket*, which names its ownership. The client brings it to the new node, which has the electors commit the adoption.
//! A ticket cannot be guessed, and is void once that ownership has ended or moved.

use rolecast_membership::{Capability, RoleName};
use rolecast_quorum::{Client, FormerOwner};

use super::elector_role;
use super::lock::LockGuard;
use crate::Node;

/// An ownership that this node may adopt.
#[derive(Clone, Copy, Debug)]
pub struct Handover(pub(super) FormerOwner);

impl Node {
    /// Whether this node may adopt locks, and all electors understand that. Cancel safe.
    pub(crate) async fn can_adopt_locks(&self) -> bool {
        let core = self.core();
        let Some(earlier) = core.members_without(Capability::Adoptions).await else {
            return false;
        };
        if !earlier.is_empty() {
            for seat in core.electors().seats() {
                let holders = core.channel(Ok(elector_role(seat))).holders().await;
                if holders.iter().flatten().any(|node| earlier.contains(node)) {
                    return false;
                }
            }
        }
        core.is_unrestricted()
    }

    /// The ticket with which another node adopts a lock of this node; `None` if this node cannot sign.
    pub(crate) fn handover_ticket(&self, lock: &LockGuard) -> Option<String> {
        let (role, FormerOwner { client, claim }) = lock.ownership();
        let claims = format!("{} {} {claim} {role}", client.node.to_hex(), client.number);
        self.trust().sign_statement(CONTEXT, &claims)
    }

    /// Checks a ticket for the lock with this name.
    pub(crate) fn check_handover(&self, role: &RoleName, ticket: &str) -> Option<Handover> {
        let statement = self.trust().check_statement(CONTEXT, ticket)?;
        let mut words = statement.claims.split(' ');
        let client = Client {
            node: words.next()?.parse().ok()?,
            number: words.next()?.parse().ok()?,
        };
        let claim = words.next()?.parse().ok()?;
        let is_valid = statement.may.is_all() && words.next() == Some(role.as_str());
        is_valid.then_some(Handover(FormerOwner { client, claim }))
    }
}

const CONTEXT: &[u8] = b"rolecast handover of a lock, version 1\0";
