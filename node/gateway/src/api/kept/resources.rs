//! The resources below `/v1/kept`, with which people read and tidy the store.

use hyper::header::{CONTENT_LENGTH, TRANSFER_ENCODING};
use hyper::http::request::Parts;
use hyper::{Method, Response, StatusCode};
use rolecast::{Kept, KeptError, KeptMessage, Purge, SendAgain};
use rolecast_usage::units::parse_bytes;
use serde_json::{Value, json};

use super::consumers::parse_start;
use super::{PATIENCE, add_fields};
use crate::api::submitting::set;
use crate::api::{Api, accepts, no_content, object, raw, role_name};
use crate::describe;
use crate::http::body::Body;
use crate::http::headers;
use crate::http::problem::Problem;
use crate::http::query::{Query, WHERE};

const LIMIT_DEFAULT: usize = 100;
const LIMIT_MAX: usize = 1_000;
/// A page ends early once it has this much.
const PAGE_BYTES: usize = 4 << 20;

/// The methods that a resource below `/v1/kept` allows; `None` if there is no such resource.
pub(crate) fn methods(path: &[&str]) -> Option<&'static str> {
    Some(match path {
        ["recover"] | [_, "purge" | "again"] | [_, "consumers", _, "rewind"] => "POST",
        [_, "limit"] => "POST, DELETE",
        [] | [_] | [_, "messages" | "dead" | "last"] => "GET, HEAD",
        [_, "consumers", _] => "DELETE",
        _ => return None,
    })
}

impl Api {
    /// Serves the resource with this path below `/v1/kept`. The method has been checked.
    pub(crate) async fn kept_resource(
        &self,
        parts: &Parts,
        path: &[&str],
    ) -> Result<Response<Body>, Problem> {
        let query = |known: &[&str]| Query::parse(parts.uri.query(), known);
        let kept = |role| role_name(role).map(|role| self.node.kept(role.as_str()));
        let has_body = parts.headers.contains_key(TRANSFER_ENCODING)
            || parts
                .headers
                .get(CONTENT_LENGTH)
                .is_some_and(|length| length != "0");
        if has_body {
            return Err(Problem::malformed(
                "nothing was done: this resource takes no body, and its parameters go into the URL, as in purge?older=1d",
            ));
        }
        let _caller = self.admit_caller()?;
        let answer = match *path {
            [] => self.list_kept(query(&["role"])?.text("role")).await?,
            ["keepers"] => {
                query(&[])?;
                let keepers = self.node.keepers().await;
                json!({ "keepers": keepers.iter().map(describe::keeper).collect::<Vec<_>>() })
            }
            ["recover"] => {
                self.recover_store(query(&["dry_run"])?.flag("dry_run")?)
                    .await?
            }
            [role] => {
                query(&[])?;
                let info = self.ask_keepers(PATIENCE, kept(role)?.info()).await?;
                let missing =
                    || Problem::not_found(format!("{role} has no kept messages and no consumers"));
                describe::kept(&info.ok_or_else(missing)?)
            }
            [role, "messages"] => {
                self.read_kept(&kept(role)?, &query(&["from", "limit"])?)
                    .await?
            }
            [role, "dead"] => {
                self.read_dead(&kept(role)?, &query(&["from", "limit"])?)
                    .await?
            }
            [role, "last"] => return self.last(parts, &kept(role)?, &query(&["key"])?).await,
            [role, "purge"] => {
                self.purge(&kept(role)?, &query(&["older", WHERE, "position"])?)
                    .await?
            }
            [role, "again"] => {
                self.again(&kept(role)?, &query(&["as", "position"])?)
                    .await?
            }
            [role, "limit"] if parts.method == Method::DELETE => {
                query(&[])?;
                return self.limit(&kept(role)?, None).await;
            }
            [role, "limit"] => {
                let bytes_max = query(&["bytes_max"])?.parsed("bytes_max", parse_bytes)?;
                let missing =
                    || Problem::malformed("name the limit, such as bytes_max=1G; DELETE lifts it");
                return self
                    .limit(&kept(role)?, Some(bytes_max.ok_or_else(missing)?))
                    .await;
            }
            [role, "consumers", name, "rewind"] => {
                self.rewind(role, name, &query(&["from", "since"])?).await?
            }
            [role, "consumers", name] => {
                query(&[])?;
                return self.forget(role, name).await;
            }
            _ => return Err(Problem::not_found("there is nothing here")),
        };
        Ok(object(&answer))
    }

    async fn list_kept(&self, only: Option<&str>) -> Result<Value, KeptError> {
        let list = async {
            match only {
                Some(role) => Ok(Vec::from_iter(self.node.kept(role).info().await?)),
                None => self.node.kept_roles().await,
            }
        };
        let roles = self.ask_keepers(PATIENCE, list).await?;
        Ok(json!({ "kept": roles.iter().map(describe::kept).collect::<Vec<_>>() }))
    }

    async fn recover_store(&self, is_dry_run: bool) -> Result<Value, Problem> {
        let recovery = if is_dry_run {
            self.node.plan_store_recovery().await?
        } else {
            self.programs.authorize("a store is recovered")?;
            self.node.recover_store().await?
        };
        Ok(describe::store_recovery(&recovery, is_dry_run))
    }

    async fn read_kept(&self, kept: &Kept, query: &Query) -> Result<Value, Problem> {
        let mut page = Page::new(query)?;
        let _permit = self.new_work_budget.reserve(PAGE_BYTES)?;
        let mut messages = kept.read(query.number("from")?.unwrap_or_default());
        while let Some(message) = self.ask_keepers(PATIENCE, messages.next()).await?
            && page.admit(&message)
        {
            page.items.push(describe::kept_message(&message));
        }
        Ok(json!({ "messages": page.items, "next": page.next }))
    }

    async fn read_dead(&self, kept: &Kept, query: &Query) -> Result<Value, Problem> {
        let mut page = Page::new(query)?;
        let _permit = self.new_work_budget.reserve(PAGE_BYTES)?;
        let mut letters = kept.dead_from(query.number("from")?.unwrap_or_default());
        while let Some(letter) = self.ask_keepers(PATIENCE, letters.next()).await?
            && page.admit(&letter.message)
        {
            page.items.push(describe::dead_letter(&letter));
        }
        Ok(json!({ "dead": page.items, "next": page.next }))
    }

    async fn last(
        &self,
        parts: &Parts,
        kept: &Kept,
        query: &Query,
    ) -> Result<Response<Body>, Problem> {
        let key = (query.text("key")).ok_or_else(|| Problem::malformed("name the key: key=KEY"))?;
        let Some(message) = self.ask_keepers(PATIENCE, kept.last(key)).await? else {
            let detail = format!("no stored message has the key {key:?}");
            return Err(Problem::new(StatusCode::NOT_FOUND, "no-message", detail));
        };
        let mut response = if accepts(&parts.headers, "application/octet-stream") {
            raw(message.payload.clone(), message.headers())
        } else {
            object(&describe::kept_message(&message))
        };
        add_fields(
            response.headers_mut(),
            message.position,
            &message.id,
            Some(key),
        );
        Ok(response)
    }

    async fn purge(&self, kept: &Kept, query: &Query) -> Result<Value, Problem> {
        let purge = kept.purge().filter(&headers::filter(query)?);
        let purge = set(purge, query.duration("older")?, Purge::older);
        let purge = set(purge, query.number("position")?, Purge::position);
        self.reach_keepers(kept, PATIENCE).await?;
        Ok(json!({ "purged": purge.await? }))
    }

    async fn again(&self, kept: &Kept, query: &Query) -> Result<Value, Problem> {
        let again = set(kept.again(), query.text("as"), SendAgain::consumer);
        let again = set(again, query.number("position")?, SendAgain::position);
        self.reach_keepers(kept, PATIENCE).await?;
        Ok(json!({ "again": again.await? }))
    }

    async fn limit(&self, kept: &Kept, bytes_max: Option<u64>) -> Result<Response<Body>, Problem> {
        if self.is_restricted() {
            let detail = "a restricted program cannot change a limit: ask the operator to run `rolecast kept limit`";
            return Err(Problem::new(StatusCode::FORBIDDEN, "not-allowed", detail));
        }
        self.reach_keepers(kept, PATIENCE).await?;
        kept.limit(bytes_max).await?;
        Ok(no_content())
    }

    async fn rewind(&self, role: &str, name: &str, query: &Query) -> Result<Value, Problem> {
        let kept = self.node.kept(role_name(role)?.as_str());
        let missing = || Problem::malformed("say where to go back to: from=POSITION or since=2h");
        let start = parse_start(query)?.ok_or_else(missing)?;
        self.reach_keepers(&kept, PATIENCE).await?;
        let rewound = kept.rewind(name, start).await?;
        Ok(json!({ "rewound": rewound.ok_or_else(|| no_consumer(role, name))? }))
    }

    async fn forget(&self, role: &str, name: &str) -> Result<Response<Body>, Problem> {
        let kept = self.node.kept(role);
        let checked_role = role_name(role)?;
        self.reach_keepers(&kept, PATIENCE).await?;
        let existed = kept.forget(name).await;
        self.kept.consumers.forget(checked_role, name);
        if existed? {
            Ok(no_content())
        } else {
            Err(no_consumer(role, name))
        }
    }
}

fn no_consumer(role: &str, name: &str) -> Problem {
    let detail = format!("{role} has no consumer named {name}");
    Problem::new(StatusCode::NOT_FOUND, "no-consumer", detail)
}

/// Part of a list by position.
#[derive(Default)]
struct Page {
    items: Vec<Value>,
    limit: usize,
    bytes: usize,
    last: Option<u64>,
    /// The position of the first item that had no room.
    next: Option<u64>,
}

impl Page {
    fn new(query: &Query) -> Result<Self, Problem> {
        match query.number("limit")?.unwrap_or(LIMIT_DEFAULT) {
            0 => Err(Problem::malformed(
                "limit=0: a page has at least one message",
            )),
            limit => Ok(Page {
                limit: limit.min(LIMIT_MAX),
                ..Page::default()
            }),
        }
    }

    /// Whether a message belongs on this page. The dead letters of one position stay together, because the next page begins at a position.
    fn admit(&mut self, message: &KeptMessage) -> bool {
        let is_full = self.items.len() >= self.limit || self.bytes >= PAGE_BYTES;
        if is_full && self.last != Some(message.position) {
            self.next = Some(message.position);
            return false;
        }
        self.bytes += message.payload.len();
        self.last = Some(message.position);
        true
    }
}
