//! The programs of this node's machine, if the node is their daemon.
//!
//! The gateway sees them only as JSON, through a callback that the command provides.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use hyper::http::request::Parts;
use hyper::{Method, StatusCode};
use serde_json::Value;

use crate::describe::mesh;
use crate::http::problem::Problem;
use crate::http::query::decode;

/// Asks the daemon to apply an action, such as `stop`, to a program: `Some((program, action))`. `None` asks for the status of all programs.
///
/// Returns the programs as `rolecast programs --json` shows them, or an error message.
pub type AskDaemon = Arc<
    dyn Fn(Option<(String, String)>) -> BoxFuture<'static, Result<Vec<Value>, String>>
        + Send
        + Sync,
>;

/// Logs which client was refused a change to a program, and why.
pub type LogRefusal = Arc<dyn Fn(String) + Send + Sync>;

/// What the gateway may do with programs.
#[derive(Clone, Default)]
pub(crate) struct Programs {
    pub(crate) daemon: Option<AskDaemon>,
    pub(crate) log_refusal: Option<LogRefusal>,
    /// Whether requests need a token; without one, changes are refused.
    pub(crate) has_token: bool,
    /// Whether the clients that reach the gateway are allowed to change programs.
    pub(crate) is_allowed: bool,
}

impl Programs {
    /// The state of all programs; none if the node is no daemon.
    pub(crate) async fn all(&self) -> Result<Vec<Value>, Problem> {
        let Some(ask) = &self.daemon else {
            return Ok(Vec::new());
        };
        let unavailable = |why| Problem::new(StatusCode::SERVICE_UNAVAILABLE, "busy", why);
        ask(None).await.map_err(unavailable)
    }

    /// Checks that clients may perform an operator's action, which `what` describes.
    pub(crate) fn authorize(&self, what: &str) -> Result<(), Problem> {
        self.require_token(what)?;
        if !self.is_allowed {
            let detail = format!(
                "other machines reach this address, so {what} here only with `http-control = true` in the daemon's configuration"
            );
            return Err(Problem::new(StatusCode::FORBIDDEN, "not-allowed", detail));
        }
        Ok(())
    }

    fn require_token(&self, what: &str) -> Result<(), Problem> {
        if !self.has_token {
            let detail = format!(
                "{what} over HTTP only with a token: name its file with `http-token-file` in the daemon's configuration"
            );
            return Err(Problem::new(StatusCode::FORBIDDEN, "no-token", detail));
        }
        Ok(())
    }

    /// The resource `/v1/programs`.
    pub(crate) async fn list(&self) -> Result<mesh::Programs, Problem> {
        let may_change = self.has_token && self.is_allowed && self.daemon.is_some();
        let programs = self.all().await?;
        Ok(mesh::Programs {
            programs,
            may_change,
        })
    }

    pub(crate) async fn one(&self, name: &str) -> Result<Value, Problem> {
        let mut programs = self.all().await?.into_iter();
        let missing = || Problem::not_found(format!("this node runs no program {name}"));
        programs
            .find(|program| program["program"] == name)
            .ok_or_else(missing)
    }

    /// Logs a request to change a program if it failed authorization.
    pub(crate) fn on_problem(&self, client: SocketAddr, request: &Parts, problem: &Problem) {
        let Some((log, why)) = self.log_refusal.as_ref().zip(problem.refusal()) else {
            return;
        };
        let segments = request
            .uri
            .path()
            .split('/')
            .filter(|part| !part.is_empty());
        let path: Vec<_> = segments
            .take(4)
            .map_while(|part| decode(part).ok())
            .collect();
        if let [version, programs, name, action] = &path[..]
            && request.method == Method::POST
            && version == "v1"
            && programs == "programs"
        {
            log(format!(
                "refused over HTTP from {client} to {action:.16} {name:.128}: {why}"
            ));
        }
    }

    /// Changes a program, and answers when the change is complete.
    pub(crate) async fn change(&self, name: &str, action: &str) -> Result<Value, Problem> {
        const WHAT: &str = "programs are changed";
        self.require_token(WHAT)?;
        let before = self.one(name).await?;
        self.authorize(WHAT)?;
        let Some(ask) = &self.daemon else {
            return Ok(before);
        };
        let changed = ask(Some((name.to_owned(), action.to_owned()))).await;
        let mut changed =
            changed.map_err(|why| Problem::new(StatusCode::CONFLICT, "not-changed", why))?;
        Ok(changed.pop().unwrap_or(before))
    }
}

impl fmt::Debug for Programs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Programs").finish_non_exhaustive()
    }
}
