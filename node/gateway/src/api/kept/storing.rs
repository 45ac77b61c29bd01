//! Storing messages and jobs, and waiting for what becomes of them.

use std::time::Duration;

use hyper::body::Incoming;
use hyper::header::{HeaderMap, HeaderValue, LOCATION};
use hyper::{Response, StatusCode};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use rolecast::{
    DEFAULT_TIMEOUT, Headers, JobPhase, JobStatus, KEPT_BYTES_MAX, KeepOptions, KeptError,
    KeptTicket, RoleName, Spelling,
};
use serde_json::{Value, json};
use tokio::time::{Instant, timeout};

use super::PATIENCE;
use crate::api::submitting::{Submission, result, ticket_state};
use crate::api::{Api, WAIT_MAX, no_content, object};
use crate::describe;
use crate::http::body::{self, Body};
use crate::http::problem::Problem;
use crate::http::query::Query;

const IDEMPOTENCY_KEY: &str = "idempotency-key";

/// The parameters that kept messages and kept jobs have, unchecked. Clients add `Idempotency-Key` unasked, so that counts only with `keep`.
pub(crate) fn keep_options(query: &Query, fields: &HeaderMap) -> Result<KeepOptions, Problem> {
    let time_to_live = query.duration("keep")?;
    let mut id = query.text("id").map(str::to_owned);
    for field in fields
        .get_all(IDEMPOTENCY_KEY)
        .iter()
        .filter(|_| time_to_live.is_some())
    {
        let text = str::from_utf8(field.as_bytes())
            .map_err(|_| Problem::malformed("the value of Idempotency-Key is not UTF-8"))?;
        // The IETF's draft puts it in quotes, and most clients do not.
        let quoted = text
            .strip_prefix('"')
            .and_then(|rest| rest.strip_suffix('"'));
        id = either(id, quoted.or(Some(text)), "id and Idempotency-Key")?;
    }
    Ok(KeepOptions {
        time_to_live,
        delay: query.duration("delay")?,
        id,
        key: query.text("message_key").map(str::to_owned),
        group: query.text("group").map(str::to_owned),
        replaces: query.flag("replace")?,
        reschedules: query.flag("reschedule")?,
    })
}

/// The checked options of a message; `None` without `keep`.
pub(crate) fn message_options(
    query: &Query,
    fields: &HeaderMap,
) -> Result<Option<KeepOptions>, Problem> {
    let mut options = keep_options(query, fields)?;
    let is_kept = options.time_to_live.is_some();
    if let Some(name) = query.first_of(&["key", "history"]).filter(|_| !is_kept) {
        return Err(Problem::malformed(format!(
            "{name} is for kept messages: add a time to live, such as keep=7d"
        )));
    }
    if is_kept && (query.text("to").is_some_and(|to| to != "all") || query.text("order").is_some())
    {
        return Err(Problem::malformed(
            "a kept message goes to every consumer, in the order stored: leave out `to` and `order`",
        ));
    }
    options.key = either(options.key, query.text("key"), "key and message_key")?;
    options.check(Spelling::Http).map_err(Problem::malformed)?;
    Ok(is_kept.then_some(options))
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
        let channel = self
            .node
            .channel(role.as_str())
            .keep(options.time_to_live.unwrap_or_default());
        let channel = if is_history {
            channel.history()
        } else {
            channel
        };
        let message = channel.multicast(payload).headers(headers);
        let id = options.id.clone();
        let receipt = message.options(options).timeout(left()).await?;
        drop(permit);
        let position = receipt.position();
        let id = id.unwrap_or_else(|| format!("{role}@{position}"));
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
        submission: &Submission,
        time_to_live: Duration,
        body: Incoming,
    ) -> Result<Response<Body>, Problem> {
        let (payload, permit) = body::read(body, KEPT_BYTES_MAX, &self.new_work_budget).await?;
        let _caller = self.admit_caller()?;
        let began = Instant::now();
        let options = &submission.options;
        let limit = options.timeout.unwrap_or(DEFAULT_TIMEOUT);
        self.reach_keepers(&self.node.kept(queue.as_str()), limit)
            .await?;
        let job = submission.job(&self.node.queue(queue.as_str()), payload);
        let job = job.keep(time_to_live).options(options.keep.clone());
        let ticket = job
            .timeout(limit.saturating_sub(began.elapsed()))
            .later()
            .await?;
        drop(permit);
        let left = (options.timeout).map(|limit| limit.saturating_sub(began.elapsed()));
        let wait = submission.wait.or(left).unwrap_or(Duration::MAX);
        if let Some(ended) = result_within(fields, &ticket, wait).await {
            return ended.map_err(|problem| of_stored_job(problem, &ticket));
        }
        if submission.wait.is_none() {
            let detail = format!(
                "the job is stored and has not ended in time; it goes on, and has the ticket {}",
                ticket.id()
            );
            let problem = Problem::new(StatusCode::GATEWAY_TIMEOUT, "no-answer", detail);
            return Err(of_stored_job(problem, &ticket));
        }
        let mut state = json!({ "ticket": ticket.id(), "state": "waiting" });
        if ticket.is_duplicate() || !wait.is_zero() {
            // The job is stored, so the answer is its ticket in any case.
            if let Ok(Ok(status)) = timeout(PATIENCE, ticket.job_status()).await {
                state = ticket_state(ticket.id(), &status);
            }
        } else {
            let due_in = options.keep.delay.filter(|delay| !delay.is_zero());
            let mut status =
                JobStatus::of(due_in.map_or(JobPhase::Waiting, |_| JobPhase::Scheduled));
            status.due_in = due_in;
            describe::add_job_status(&mut state, &status);
        }
        state["duplicate"] = ticket.is_duplicate().into();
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
        if let Some(ended) = result_within(fields, &ticket, wait).await {
            return ended;
        }
        let status = self.ask_keepers(PATIENCE, ticket.job_status()).await?;
        if status.phase.has_ended()
            && let Some(done) = self.ask_keepers(PATIENCE, ticket.try_result()).await?
        {
            return result(fields, Ok(done));
        }
        Ok(accepted(&ticket_state(id, &status)))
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

fn of_stored_job(problem: Problem, ticket: &KeptTicket) -> Problem {
    let problem = problem.may_have_arrived(true).with("ticket", ticket.id());
    problem.with("duplicate", ticket.is_duplicate())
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
