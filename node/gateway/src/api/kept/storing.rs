//! Storing messages and jobs, and waiting for what becomes of them.

use std::time::Duration;

use hyper::body::Incoming;
use hyper::header::{HeaderMap, HeaderValue, LOCATION};
use hyper::{Response, StatusCode};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use rolecast::{
    DEFAULT_TIMEOUT, Headers, KEPT_BYTES_MAX, KeptError, KeptMulticast, KeptSubmit, KeptTicket,
    RoleName,
};
use serde_json::{Value, json};
use tokio::time::{Instant, timeout};

use super::PATIENCE;
use crate::api::submitting::{JobOptions, result, set};
use crate::api::{Api, WAIT_MAX, no_content, object};
use crate::http::body::{self, Body};
use crate::http::problem::Problem;
use crate::http::query::Query;

const IDEMPOTENCY_KEY: &str = "idempotency-key";

/// The parameters that kept messages and kept jobs have.
pub(crate) struct KeepOptions {
    time_to_live: Duration,
    delay: Duration,
    id: Option<String>,
    key: Option<String>,
    /// Whether it removes the earlier messages with its key.
    replaces: bool,
}

impl KeepOptions {
    /// `None` without `keep`.
    pub(crate) fn of_message(query: &Query, fields: &HeaderMap) -> Result<Option<Self>, Problem> {
        let own = ["id", "key", "message_key", "replace", "delay", "history"];
        let Some(mut options) = Self::parse(query, fields, &own)? else {
            return Ok(None);
        };
        if query.text("to").is_some_and(|to| to != "all") || query.text("order").is_some() {
            return Err(Problem::malformed(
                "a kept message goes to every consumer, in the order stored: leave out `to` and `order`",
            ));
        }
        options.key = either(options.key, query.text("key"), "key and message_key")?;
        options.check_replace()?;
        Ok(Some(options))
    }

    /// `None` without `keep`.
    pub(crate) fn of_job(query: &Query, fields: &HeaderMap) -> Result<Option<Self>, Problem> {
        let options = Self::parse(query, fields, &["id", "message_key", "replace", "delay"])?;
        let Some(options) = options else {
            return Ok(None);
        };
        let refusal = match query.first_of(&["key", "parts", "part", "deadline"]) {
            None => return options.check_replace().map(|()| Some(options)),
            Some("deadline") => "a kept job has no deadline: `keep` says how long it waits",
            Some(_) => {
                "a keyed job cannot be kept: leave out `key`, `parts` and `part`; the key of a kept job is `message_key`"
            }
        };
        Err(Problem::malformed(refusal))
    }

    fn check_replace(&self) -> Result<(), Problem> {
        if self.replaces && self.key.is_none() {
            return Err(Problem::malformed(
                "replace removes the earlier messages with the same key: add message_key=KEY",
            ));
        }
        Ok(())
    }

    /// Refuses the parameters in `own` if there is no `keep`. Clients add `Idempotency-Key` unasked, so that is not refused.
    fn parse(
        query: &Query,
        fields: &HeaderMap,
        own: &[&'static str],
    ) -> Result<Option<Self>, Problem> {
        let Some(time_to_live) = query.duration("keep")? else {
            return match query.first_of(own) {
                None => Ok(None),
                Some(name) => Err(Problem::malformed(format!(
                    "{name} is for kept messages: add a time to live, such as keep=7d"
                ))),
            };
        };
        let mut id = query.text("id").map(str::to_owned);
        for field in fields.get_all(IDEMPOTENCY_KEY) {
            let text = str::from_utf8(field.as_bytes())
                .map_err(|_| Problem::malformed("the value of Idempotency-Key is not UTF-8"))?;
            // The IETF's draft puts it in quotes, and most clients do not.
            let quoted = text
                .strip_prefix('"')
                .and_then(|rest| rest.strip_suffix('"'));
            id = either(id, quoted.or(Some(text)), "id and Idempotency-Key")?;
        }
        Ok(Some(KeepOptions {
            time_to_live,
            delay: query.duration("delay")?.unwrap_or_default(),
            id,
            key: query.text("message_key").map(str::to_owned),
            replaces: query.flag("replace")?,
        }))
    }
}

impl Api {
    /// Stores a message; with `ack`, also waits until it is taken.
    pub(crate) async fn keep_message(
        &self,
        role: &RoleName,
        options: KeepOptions,
        query: &Query,
        headers: &Headers,
        body: Incoming,
    ) -> Result<Response<Body>, Problem> {
        let wants_ack = query.flag("ack")?;
        let is_history = query.flag("history")?;
        let limit = query.duration("timeout")?.unwrap_or(DEFAULT_TIMEOUT);
        let (payload, permit) = body::read(body, KEPT_BYTES_MAX, &self.new_work_budget).await?;
        let _caller = self.admit_caller()?;
        let began = Instant::now();
        let left = || limit.saturating_sub(began.elapsed());
        self.reach_keepers(&self.node.kept(role.as_str()), limit)
            .await?;
        let channel = self.node.channel(role.as_str()).keep(options.time_to_live);
        let channel = if is_history {
            channel.history()
        } else {
            channel
        };
        let message = channel.multicast(payload).headers(headers);
        let message = set(message, options.id.as_deref(), KeptMulticast::id);
        let mut message = set(message, options.key, KeptMulticast::key);
        if options.replaces {
            message = message.replace();
        }
        let receipt = message.delay(options.delay).timeout(left()).await?;
        drop(permit);
        let position = receipt.position();
        let id = options.id.unwrap_or_else(|| format!("{role}@{position}"));
        let mut stored =
            json!({ "id": id, "position": position, "duplicate": receipt.is_duplicate() });
        if receipt.has_evicted_id() {
            stored["evicted_id"] = true.into();
        }
        if !wants_ack {
            return Ok(object(&stored));
        }
        // The message is stored, so no outcome is an error of the request.
        let Ok(taken) = timeout(left(), receipt.taken()).await else {
            stored["outcome"] = "waiting".into();
            return Ok(accepted(&stored));
        };
        stored["outcome"] = match taken {
            Ok(()) => "taken",
            Err(KeptError::Expired) => "expired",
            Err(KeptError::Purged) => "purged",
            Err(KeptError::Dead { attempts, reason }) => {
                stored["attempts"] = attempts.into();
                stored["reason"] = reason.into();
                "dead"
            }
            Err(_) => "unknown",
        }
        .into();
        Ok(object(&stored))
    }

    /// Stores a job, and answers with its result, or with its ticket after `wait`.
    pub(crate) async fn keep_job(
        &self,
        fields: &HeaderMap,
        queue: &RoleName,
        job_options: &JobOptions,
        options: KeepOptions,
        body: Incoming,
    ) -> Result<Response<Body>, Problem> {
        let (payload, permit) = body::read(body, KEPT_BYTES_MAX, &self.new_work_budget).await?;
        let _caller = self.admit_caller()?;
        let began = Instant::now();
        let limit = job_options.timeout.unwrap_or(DEFAULT_TIMEOUT);
        self.reach_keepers(&self.node.kept(queue.as_str()), limit)
            .await?;
        let job = job_options.apply(self.node.queue(queue.as_str()).submit(payload), None);
        let job = job.keep(options.time_to_live).delay(options.delay);
        let mut job = set(
            set(job, options.id, KeptSubmit::id),
            options.key,
            KeptSubmit::key,
        );
        if options.replaces {
            job = job.replace();
        }
        let ticket = job
            .timeout(limit.saturating_sub(began.elapsed()))
            .later()
            .await?;
        drop(permit);
        let left = (job_options.timeout).map(|limit| limit.saturating_sub(began.elapsed()));
        let wait = job_options.wait.or(left).unwrap_or(Duration::MAX);
        if let Some(ended) = result_within(fields, &ticket, wait).await {
            return ended
                .map_err(|problem| problem.may_have_arrived(true).with("ticket", ticket.id()));
        }
        if job_options.wait.is_none() {
            let detail = format!(
                "the job is stored and has not ended in time; it goes on, and has the ticket {}",
                ticket.id()
            );
            let problem = Problem::new(StatusCode::GATEWAY_TIMEOUT, "no-answer", detail);
            return Err(problem.may_have_arrived(true).with("ticket", ticket.id()));
        }
        let mut state = json!({ "ticket": ticket.id(), "state": "waiting", "duplicate": ticket.is_duplicate() });
        if ticket.has_evicted_id() {
            state["evicted_id"] = true.into();
        }
        let mut response = accepted(&state);
        // It is relative, so that it also holds under a proxy's path.
        let location = format!(
            "../../tickets/{}",
            utf8_percent_encode(ticket.id(), NON_ALPHANUMERIC)
        );
        let location = HeaderValue::try_from(location).expect("it is plain text");
        response.headers_mut().insert(LOCATION, location);
        Ok(response)
    }

    /// Returns a kept job's result, or its state if it does not end within the query's `wait`.
    pub(crate) async fn follow_kept_ticket(
        &self,
        fields: &HeaderMap,
        id: &str,
        query: &Query,
    ) -> Result<Response<Body>, Problem> {
        let wait = query.duration("wait")?.unwrap_or_default().min(WAIT_MAX);
        let _caller = self.admit_caller()?;
        let ticket = self.node.ticket(id);
        if let Some(done) = self.ask_keepers(PATIENCE, ticket.try_result()).await? {
            return result(fields, Ok(done));
        }
        let ended = result_within(fields, &ticket, wait).await;
        ended.unwrap_or_else(|| Ok(accepted(&json!({ "ticket": id, "state": "waiting" }))))
    }

    /// Removes a kept job, or its result.
    pub(crate) async fn cancel_kept_ticket(&self, id: &str) -> Result<Response<Body>, Problem> {
        use KeptError::{Dead, Expired, ResultDropped};
        let _caller = self.admit_caller()?;
        let ticket = self.node.ticket(id);
        match self.ask_keepers(PATIENCE, ticket.try_result()).await {
            Ok(_) | Err(Dead { .. } | Expired | ResultDropped) => ticket.cancel().await?,
            Err(error) => return Err(error.into()),
        };
        Ok(no_content())
    }
}

/// `None` if the job has not ended in time, and always if there is no time.
async fn result_within(
    fields: &HeaderMap,
    ticket: &KeptTicket,
    wait: Duration,
) -> Option<Result<Response<Body>, Problem>> {
    if wait.is_zero() {
        return None;
    }
    Some(match timeout(wait, ticket.result()).await.ok()? {
        Ok(done) => result(fields, Ok(done)),
        Err(error) => Err(error.into()),
    })
}

fn accepted(state: &Value) -> Response<Body> {
    let mut response = object(state);
    *response.status_mut() = StatusCode::ACCEPTED;
    response
}

/// A value that has two spellings.
fn either(
    one: Option<String>,
    other: Option<&str>,
    names: &str,
) -> Result<Option<String>, Problem> {
    match (one, other) {
        (Some(one), Some(other)) if one != other => Err(Problem::malformed(format!(
            "{names} mean the same, and have different values: give one"
        ))),
        (one, other) => Ok(one.or(other.map(str::to_owned))),
    }
}
