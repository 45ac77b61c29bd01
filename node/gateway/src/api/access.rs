//! Who a client is, and what a token with limited rights may ask for.

use std::sync::Arc;

use hyper::StatusCode;
use rolecast::{Right, RoleName, VisitorToken};

use super::Call;
use super::route::Need;
use crate::auth::tokens::Token;
use crate::daemon::tenant::Tenant;
use crate::http::problem::Problem;

/// Who a request's token says that its client is.
pub(crate) enum Client {
    Instance(Box<Tenant>),
    Limited(Arc<Token>),
    Visitor(VisitorToken),
    /// The operator, or anyone where no token is needed.
    Other,
}

impl Client {
    /// Refuses a request that this client may not make. An instance's own node checks its rights.
    pub(crate) fn authorize(&self, call: &Call<'_>) -> Result<(), Problem> {
        match self {
            Client::Limited(token) => token.authorize(call),
            Client::Visitor(_) if !call.route.is_for_visitors => Err(not_allowed(
                "a visitor's token only allows subscribing".to_owned(),
            )),
            Client::Visitor(token) if matches!(call.route.need, Need::Right(_)) => {
                granting(token, &call.role_or_pattern()?).map(drop)
            }
            _ => Ok(()),
        }
    }
}

/// The entry of a visitor's token that covers a role or a pattern.
pub(super) fn granting<'a>(
    token: &'a VisitorToken,
    name: &RoleName,
) -> Result<&'a RoleName, Problem> {
    let covers = |entry: &&RoleName| match entry.prefix() {
        Some(prefix) => name.as_str().starts_with(prefix),
        None => *entry == name,
    };
    token.names().iter().find(covers).ok_or_else(|| {
        let names = Vec::from_iter(token.names().iter().map(RoleName::as_str)).join(", ");
        not_allowed(format!(
            "this visitor's token does not cover {name}, and may subscribe to {names}"
        ))
    })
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
            Need::NoToken | Need::Nothing => return Ok(()),
            Need::Right(right) => (right, &*call.names[0]),
            Need::Ticket(right) => match call.names[0].rsplit_once('@') {
                Some((queue, _)) => (right, queue),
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
