//! The tokens that a listener accepts. They can be replaced while it serves.

use std::collections::BTreeMap;
use std::sync::Arc;

use ring::digest::{SHA256, digest};
use rolecast::Rights;
use tokio::sync::watch;

/// A further token, and what it allows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Token {
    /// Its name, for errors and the log.
    pub name: String,
    /// What clients send as their bearer token.
    pub token: String,
    /// The roles and queues that it may send to and hold.
    pub rights: Rights,
}

/// Tokens are looked up by their hashes, so that the time of a comparison reveals nothing about them.
type Hash = [u8; 32];

/// All tokens; the operator's has no limits. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Tokens(Arc<watch::Sender<BTreeMap<Hash, Option<Arc<Token>>>>>);

/// A token that was accepted, with the rights that it had then.
#[derive(Clone, Debug)]
pub(crate) struct Grant {
    hash: Hash,
    pub(crate) limited: Option<Arc<Token>>,
}

impl Tokens {
    pub(crate) fn replace(&self, operator: Option<&str>, limited: &[Token]) {
        let operator = operator.map(|token| (hash(token.as_bytes()), None));
        let entry = |token: &Token| (hash(token.token.as_bytes()), Some(Arc::new(token.clone())));
        // The last entry wins, so the operator's token keeps its rights if it is listed twice.
        let all = limited.iter().map(entry).chain(operator);
        self.0.send_replace(all.collect());
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.borrow().is_empty()
    }

    pub(crate) fn grant(&self, given: &[u8]) -> Option<Grant> {
        let hash = hash(given);
        let limited = self.0.borrow().get(&hash)?.clone();
        Some(Grant { hash, limited })
    }

    /// Resolves when the token that `current` gives has been removed, or has lost a right.
    pub(crate) async fn withdrawn(&self, current: impl Fn() -> Option<Grant>) {
        let mut tokens = self.0.subscribe();
        // The sender lives as long as `self`.
        while tokens.changed().await.is_ok() {
            let Some(grant) = current() else { continue };
            let still_holds = match (tokens.borrow().get(&grant.hash), grant.limited) {
                (Some(None), _) => true,
                (Some(Some(now)), Some(before)) => before.rights.are_within(&now.rights),
                _ => false,
            };
            if !still_holds {
                return;
            }
        }
    }
}

fn hash(bytes: &[u8]) -> Hash {
    let hash = digest(&SHA256, bytes);
    hash.as_ref().try_into().expect("SHA-256 yields 32 bytes")
}
