//! The tokens that a listener accepts. They can be replaced while it serves.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::SystemTime;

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

/// What a listener accepts besides the operator's token.
#[derive(Clone, Debug, Default)]
pub struct TokenList {
    /// Further tokens, each with its rights.
    pub limited: Vec<Token>,
    /// The tokens of visitors are refused if they were issued before this time.
    pub visitors_since: Option<SystemTime>,
}

/// Tokens are looked up by their hashes, so that the time of a comparison reveals nothing about them.
type Hash = [u8; 32];

/// All tokens; the operator's has no limits. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Tokens(Arc<watch::Sender<Table>>);

#[derive(Debug, Default)]
struct Table {
    by_hash: BTreeMap<Hash, Option<Arc<Token>>>,
    visitors_since: Option<SystemTime>,
}

/// The token of a connection's last request.
#[derive(Clone, Debug)]
pub(crate) enum Accepted {
    Listed(Grant),
    Visitor { issued: SystemTime },
}

/// A token that was accepted, with the rights that it had then.
#[derive(Clone, Debug)]
pub(crate) struct Grant {
    hash: Hash,
    pub(crate) limited: Option<Arc<Token>>,
}

impl Tokens {
    pub(crate) fn replace(&self, operator: Option<&str>, list: &TokenList) {
        let operator = operator.map(|token| (hash(token.as_bytes()), None));
        let entry = |token: &Token| (hash(token.token.as_bytes()), Some(Arc::new(token.clone())));
        // The last entry wins, so the operator's token keeps its rights if it is listed twice.
        let all = list.limited.iter().map(entry).chain(operator);
        self.0.send_replace(Table {
            by_hash: all.collect(),
            visitors_since: list.visitors_since,
        });
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.borrow().by_hash.is_empty()
    }

    /// Whether the operator has ended the tokens of visitors that were issued at this time.
    pub(crate) fn has_revoked(&self, issued: SystemTime) -> bool {
        self.0.borrow().visitors_since > Some(issued)
    }

    pub(crate) fn grant(&self, given: &[u8]) -> Option<Grant> {
        let hash = hash(given);
        let limited = self.0.borrow().by_hash.get(&hash)?.clone();
        Some(Grant { hash, limited })
    }

    /// Resolves when the token that `current` gives has been removed or revoked, or has lost a right.
    pub(crate) async fn withdrawn(&self, current: impl Fn() -> Option<Accepted>) {
        let mut tokens = self.0.subscribe();
        // The sender lives as long as `self`.
        while tokens.changed().await.is_ok() {
            let grant = match current() {
                Some(Accepted::Listed(grant)) => grant,
                Some(Accepted::Visitor { issued }) if self.has_revoked(issued) => return,
                _ => continue,
            };
            let still_holds = match (tokens.borrow().by_hash.get(&grant.hash), grant.limited) {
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
