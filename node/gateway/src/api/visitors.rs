//! The resource with which a web server gets tokens for its visitors, and the limits on their streams and sends.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use hyper::StatusCode;
use rolecast::internal::{Mutex, NodeExt as _, Share};
use rolecast::{Right, VisitorToken};
use rolecast_usage::units::parse_rate;
use schemars::JsonSchema;
use serde::Deserialize;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};
use tokio::time::Instant;

use super::access::Client;
use super::{Api, ApiResult, Call, object};
use crate::describe::mesh::IssuedToken;
use crate::http::body;
use crate::http::budget::out_of_memory;
use crate::http::problem::Problem;

const BODY_BYTES_MAX: usize = 16 << 10;
/// The most streams with one token: enough for fifty tabs with five roles each.
const TOKEN_STREAMS_MAX: usize = 256;
/// A visitor may send at once what its rate allows in this time.
const BURST: Duration = Duration::from_secs(1);
/// The most tokens whose rates are followed.
const SENDERS_MAX: usize = 65_536;

/// The open streams of visitors.
pub(super) struct Visitors {
    connections_max: usize,
    /// Their sends that wait for the mesh must leave room for those of programs.
    sends: Semaphore,
    counts: Mutex<Counts>,
}

#[derive(Default)]
struct Counts {
    connections: usize,
    by_token: BTreeMap<String, usize>,
    /// Until when each token has used up its rate.
    sent_until: BTreeMap<Vec<u8>, Instant>,
}

/// Counts a visitor's stream until it is dropped.
pub(crate) struct Admitted {
    visitors: Arc<Visitors>,
    token: String,
    /// `None` for a stream of the client protocol, whose connection is counted by itself.
    connection: Option<OwnedSemaphorePermit>,
}

impl Visitors {
    pub(super) fn new(connections_max: usize, sends_max: usize) -> Arc<Self> {
        Arc::new(Visitors {
            connections_max,
            sends: Semaphore::new(sends_max),
            counts: Mutex::default(),
        })
    }

    /// Counts a stream, unless its token has too many, or it needs a connection and all visitors together have too many.
    pub(super) fn admit(
        self: &Arc<Self>,
        token: &VisitorToken,
        connection: Option<OwnedSemaphorePermit>,
    ) -> Result<Admitted, Problem> {
        let token = token.to_string();
        let mut counts = self.counts.lock();
        // One token must leave room for others, however few connections the node has.
        let own_max = TOKEN_STREAMS_MAX.min(self.connections_max.div_ceil(2));
        if counts
            .by_token
            .get(&token)
            .is_some_and(|own| *own >= own_max)
        {
            let detail = format!(
                "this token has {own_max} open streams: close those that the page does not need"
            );
            return Err(Problem::busy(detail));
        }
        if connection.is_some() && counts.connections >= self.connections_max {
            let detail = format!(
                "visitors have {} connections to this node: try again later",
                self.connections_max
            );
            return Err(Problem::busy(detail));
        }
        counts.connections += usize::from(connection.is_some());
        *counts.by_token.entry(token.clone()).or_default() += 1;
        Ok(Admitted {
            visitors: Arc::clone(self),
            token,
            connection,
        })
    }

    /// Counts a send until the result is dropped, unless it exceeds its token's rate.
    pub(super) fn admit_send(&self, token: &VisitorToken) -> Result<SemaphorePermit<'_>, Problem> {
        let busy = || Problem::busy("too many visitors send through this node");
        let permit = self.sends.try_acquire().map_err(|_| busy())?;
        let now = Instant::now();
        let interval = token.send_interval();
        // The key covers only the signed claims, since a visitor could vary the rest of its token to get a fresh rate.
        let key = ring::digest::digest(&ring::digest::SHA256, token.claims().as_bytes());
        let senders = &mut self.counts.lock().sent_until;
        if senders.len() >= SENDERS_MAX && !senders.contains_key(key.as_ref()) {
            return Err(busy());
        }
        let until = senders.entry(key.as_ref().to_vec()).or_insert(now);
        // Each send moves `until` on by one interval, and it may run ahead of the clock by one burst.
        if *until > now + BURST.saturating_sub(interval) {
            let detail = format!("this visitor's token allows one message every {interval:?}");
            return Err(Problem::new(
                StatusCode::TOO_MANY_REQUESTS,
                "too-fast",
                detail,
            ));
        }
        *until = now.max(*until) + interval;
        Ok(permit)
    }

    pub(super) fn prune(&self) {
        let now = Instant::now();
        self.counts
            .lock()
            .sent_until
            .retain(|_, until| *until > now);
    }
}

impl Drop for Admitted {
    fn drop(&mut self) {
        let mut counts = self.visitors.counts.lock();
        counts.connections -= usize::from(self.connection.is_some());
        let own = counts
            .by_token
            .get_mut(&self.token)
            .expect("a token has a count while one of its streams is open");
        *own -= 1;
        if *own == 0 {
            counts.by_token.remove(&self.token);
        }
    }
}

/// What a visitor may do.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct VisitorRights {
    /// The roles and patterns to which it may subscribe, such as `user:17:*`.
    #[schemars(length(min = 1))]
    subscribe: Vec<String>,
    /// The roles and patterns to which the visitor may send messages and requests of up to 64 KiB.
    #[serde(default)]
    send: Vec<String>,
    /// With `send`: how often the visitor may send through each node, such as `30/m`; by default `10/s`.
    send_rate: Option<String>,
}

impl Api {
    /// Counts a visitor's connection: one of the client protocol, or an event stream.
    pub(crate) fn admit_visitor(&self, token: &VisitorToken) -> Result<Admitted, Problem> {
        // However many visitors come, programs still find memory for their connections.
        let memory = self.node.memory();
        if !memory.admits(Share::Clients, memory.used(Share::Clients) / 8) {
            return Err(out_of_memory(memory, Share::Clients));
        }
        self.visitors
            .admit(token, Some(self.admit_lasting_caller()?))
    }

    /// Counts a stream within a visitor's connection of the client protocol. It needs no descriptor.
    pub(super) fn admit_visitors_call(&self, token: &VisitorToken) -> Result<Admitted, Problem> {
        self.visitors.admit(token, None)
    }

    pub(super) async fn issue_token(&self, call: Call<'_>) -> ApiResult {
        let valid_for = call.query.duration("valid_for")?;
        let valid_for = valid_for.unwrap_or(VisitorToken::VALID_FOR_DEFAULT);
        let (text, _permit) = body::read(call.body, BODY_BYTES_MAX, &self.budget).await?;
        let VisitorRights {
            subscribe,
            send,
            send_rate,
        } = serde_json::from_slice(&text).map_err(|error| {
            Problem::malformed(format!(
                "the body should be JSON such as {{\"subscribe\": [\"user:17:*\"]}}: {error}"
            ))
        })?;
        // A token must not grant more than its issuer may do.
        if let Client::Limited(token) = call.client {
            for name in VisitorToken::parse_names(&subscribe)? {
                token.require(Right::Hold, name.as_str())?;
            }
            for name in &send {
                token.require(Right::Send, name)?;
            }
        }
        let interval = match send_rate {
            Some(_) if send.is_empty() => Err("name the roles to which it may `send`".to_owned()),
            Some(rate) => parse_rate(&rate),
            None => Ok(VisitorToken::SEND_INTERVAL_DEFAULT),
        };
        let interval = interval.map_err(|why| Problem::malformed(format!("send_rate: {why}")))?;
        let token =
            (self.issuer).visitor_token_for(&self.node, &subscribe, &send, interval, valid_for)?;
        Ok(object(&IssuedToken::from(&token)))
    }
}
