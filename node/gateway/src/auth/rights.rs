//! What a token with limited rights may ask for.
//!
//! Jobs, requests, claims, tickets and payloads have random ids, so a client that names one needs no further right.

use hyper::http::request::Parts;
use hyper::{Method, StatusCode};
use rolecast::{Right, Rights};

use crate::http::problem::Problem;
use crate::http::query::decode;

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

/// What a request takes.
#[derive(Debug, PartialEq, Eq)]
enum Need<'a> {
    Nothing,
    Right(Right, &'a str),
    /// The token of `--http-token-file`.
    Operator,
}

impl Token {
    /// Refuses a request that this token does not allow.
    pub(crate) fn authorize(&self, parts: &Parts) -> Result<(), Problem> {
        let segments = parts.uri.path().split('/').filter(|part| !part.is_empty());
        let segments = segments.map(decode).collect::<Result<Vec<_>, _>>()?;
        let path: Vec<&str> = segments.iter().map(AsRef::as_ref).collect();
        let name = &self.name;
        let detail = match need(&parts.method, &path) {
            Need::Nothing => return Ok(()),
            Need::Right(right, role) if self.rights.allow(right, role) => return Ok(()),
            Need::Right(right, role) => format!(
                "the token {name} lacks the right to {right} {role:.128}, and may {right} {}",
                self.rights.list(right)
            ),
            Need::Operator => format!(
                "the token {name} does not allow that: it needs the token of `http-token-file`"
            ),
        };
        Err(Problem::new(StatusCode::FORBIDDEN, "not-allowed", detail))
    }
}

/// A resource that is not listed here is the operator's.
fn need<'a>(method: &Method, path: &[&'a str]) -> Need<'a> {
    let is_post = method == Method::POST;
    match *path {
        ["v1", "roles", role, "messages"] | ["v1", "queues", role, "jobs"] if !is_post => {
            Need::Right(Right::Hold, role)
        }
        ["v1", "roles", role, "messages" | "requests"] | ["v1", "queues", role, "jobs"] => {
            Need::Right(Right::Send, role)
        }
        ["v1", "kept", "recover" | "keepers"] | ["v1", "kept", _, "limit"] => Need::Operator,
        ["v1", "roles", role, "ack"]
        | ["v1", "queues", role, "take"]
        | ["v1", "kept", role, ..] => Need::Right(Right::Hold, role),
        ["v1", "tickets", id] => match id.rsplit_once('@') {
            // Cancelling a kept job purges it.
            Some((queue, _)) if method == Method::DELETE => Need::Right(Right::Hold, queue),
            Some((queue, _)) => Need::Right(Right::Send, queue),
            None => Need::Nothing,
        },
        ["v1", "requests" | "jobs" | "claims" | "payloads", ..]
        | [
            "v1",
            "openapi.json" | "node" | "members" | "roles" | "events" | "owners" | "electors",
        ]
        | ["v1", "roles", _]
        | ["metrics"] => Need::Nothing,
        _ => Need::Operator,
    }
}
