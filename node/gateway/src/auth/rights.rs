//! Tokens with limited rights.

use rolecast::Rights;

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
