//! Who a client is, and what a token with limited rights may ask for.

use std::sync::Arc;

use hyper::StatusCode;
use rolecast::{Right, Rights, RoleName, VisitorToken};

use super::route::{Held, Need};
use super::{Api, Call, WAIT_MAX};
use crate::auth::names::VisibleNames;
use crate::auth::tokens::Token;
use crate::daemon::tenant::Tenant;
use crate::http::problem::Problem;

pub(super) const VISITOR_BYTES_MAX: usize = 64 << 10;

/// Who a request's client is, by its token or its user.
pub(crate) enum Client {
    Instance(Box<Tenant>),
    Limited(Arc<Token>),
    Visitor(VisitorToken),
    /// A user without a token that may attach only for programs with `may`. It acts only as one of their instances.
    RestrictedUser,
    /// The operator, or where no token is needed, a user that may attach.
    Other,
}

impl Client {
    pub(super) fn visible_names(&self) -> VisibleNames {
        match self {
            Client::Limited(token) => VisibleNames::of(token),
            _ => VisibleNames::default(),
        }
    }

    /// A token without any right is good only for monitoring, whose alerts need the metrics of every name.
    pub(super) fn monitored_names(&self) -> VisibleNames {
        match self {
            Client::Limited(token) if token.rights == Rights::default() => VisibleNames::default(),
            _ => self.visible_names(),
        }
    }

    /// Refuses a request that this client may not make. An instance's own node checks its rights.
    pub(crate) fn authorize(&self, call: &Call<'_>) -> Result<(), Problem> {
        match self {
            Client::Limited(token) => token.authorize(call),
            Client::Visitor(_) if !call.route.is_for_visitors => Err(not_allowed(
                "a visitor's token only allows subscribing, and sending to the names that it has for that".to_owned(),
            )),
Client::Visitor(token) if call.route.need == Need::Right(Right::Send) => authorize_send(token, call),
            Client::Visitor(token) if matches!(call.route.need, Need::Right(_)) => {
                authorize_subscribing(token, &call.role_or_pattern()?)
            }
            _ => Ok(()),
        }
    }
}

impl Api {
    /// Refuses a request whose path has the id of something that belongs to a name beyond its client's rights.
    pub(super) fn authorize_id(&self, call: &Call<'_>) -> Result<(), Problem> {
        // The handler refuses an id that is no number.
        if let Need::Holding(held) = call.route.need
            && let Ok(number) = call.names[0].parse()
        {
            return self.require_holder(call.client, held, number);
        }
        Ok(())
    }

    /// Refuses a client that may not hold the queue or the role of an id. An id that this node does not know passes.
    pub(super) fn require_holder(
        &self,
        client: &Client,
        held: Held,
        number: u64,
    ) -> Result<(), Problem> {
        let name = || match held {
            Held::Job => self.jobs.name_of(number),
            Held::Feed => self.feeds.name_of(number),
            Held::Request => self.arrivals.requests.role_of(number),
            Held::Claim => self.claims.role_of(number),
            Held::Payload => self.payloads_with(number).role_of(number),
        };
        match client {
            Client::Limited(token) => {
                name().map_or(Ok(()), |name| token.require(Right::Hold, name.as_str()))
            }
            Client::Visitor(token) => {
                name().map_or(Ok(()), |name| authorize_subscribing(token, &name))
            }
            // An instance has resources of its own, which know only its ids.
            Client::Instance(_) | Client::RestrictedUser | Client::Other => Ok(()),
        }
    }
}

/// Requires that a visitor's token covers a role or a pattern.
fn authorize_subscribing(token: &VisitorToken, name: &RoleName) -> Result<(), Problem> {
    if token.names().iter().any(|entry| covers(entry, name)) {
        return Ok(());
    }
    let names = Vec::from_iter(token.names().iter().map(RoleName::as_str)).join(", ");
    Err(not_allowed(format!(
        "this visitor's token does not cover {name}, and may subscribe to {names}"
    )))
}

/// Whether a token can replace another on an open connection: it lasts longer, and covers every stream that may be open.
pub(crate) fn is_successor(next: &VisitorToken, current: &VisitorToken) -> bool {
    let is_covered = |name| next.names().iter().any(|entry| covers(entry, name));
    next.expires() > current.expires() && current.names().iter().all(is_covered)
}

fn covers(entry: &RoleName, name: &RoleName) -> bool {
    match entry.prefix() {
        Some(prefix) => name.as_str().starts_with(prefix),
        None => entry == name,
    }
}

/// A visitor sends to one role at a time, and nothing that occupies the store, the electors or this node for long.
fn authorize_send(token: &VisitorToken, call: &Call<'_>) -> Result<(), Problem> {
    let name = call.role_or_pattern()?;
    if token.send_names().is_empty() {
        return Err(not_allowed(
            "this visitor's token only allows subscribing".to_owned(),
        ));
    }
    if name.is_pattern() || !token.send_names().iter().any(|entry| covers(entry, &name)) {
        let names = Vec::from_iter(token.send_names().iter().map(RoleName::as_str)).join(", ");
        return Err(not_allowed(format!(
            "this visitor's token does not cover {name}, and may send to single roles within {names}"
        )));
    }
    if let Some(option) = call.query.first_of(&["keep", "order", "service"]) {
        return Err(not_allowed(format!(
            "a visitor cannot send with `{option}`"
        )));
    }
    if call.query.duration("timeout")? > Some(WAIT_MAX) {
        return Err(not_allowed(format!(
            "a visitor's timeout is at most {WAIT_MAX:?}"
        )));
    }
    match call.body.length() {
        Some(length) if length <= VISITOR_BYTES_MAX as u64 => Ok(()),
        _ => Err(Problem::too_large(VISITOR_BYTES_MAX)
            .with_hint("a visitor sends only short payloads of a known length")),
    }
}

pub(super) fn not_allowed(detail: String) -> Problem {
    Problem::new(StatusCode::FORBIDDEN, "not-allowed", detail)
}

impl Token {
    /// Refuses a request that this token does not allow.
    fn authorize(&self, call: &Call<'_>) -> Result<(), Problem> {
        let name = &self.name;
        let refused = |detail| Err(not_allowed(detail));
        // Rights name roles, and a service with the name of a role is something else.
        let need = if call.query.flag("service")? {
            Need::Operator
        } else {
            call.route.need
        };
        let (right, role) = match need {
            Need::NoToken | Need::Nothing | Need::InHandler | Need::Holding(_) => return Ok(()),
            Need::Right(right) => (right, &*call.names[0]),
            Need::Ticket(right) => match call.names[0].rsplit_once('@') {
                Some((queue, _)) => (right, queue),
                // The handler refuses a ticket that names no queue.
                None => return Ok(()),
            },
            Need::Operator => {
                return refused(format!(
                    "the token {name} does not allow that: it needs the token of `http-token-file`"
                ));
            }
        };
        self.require(right, role)
    }

    pub(super) fn require(&self, right: Right, role: &str) -> Result<(), Problem> {
        if self.rights.allow(right, role) {
            return Ok(());
        }
        Err(not_allowed(format!(
            "the token {} lacks the right to {right} {role:.128}, and may {right} {}",
            self.name,
            self.rights.list(right)
        )))
    }
}
