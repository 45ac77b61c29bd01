//! Storing messages and jobs, and waiting for what becomes of them.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::OptionFuture;
use hyper::header::{HeaderMap, HeaderValue, LOCATION};
use hyper::{Response, StatusCode};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use rolecast::internal::{
    KeepOptions, KeptMulticastExt as _, KeptSubmitExt as _, Spelling, Timeout,
};
use rolecast::{
    DEFAULT_TIMEOUT, Headers, JobPhase, JobStatus, KEPT_BYTES_MAX, KeptChannel, KeptError,
    KeptMulticast, KeptTicket, RoleName,
};
use rolecast_usage::units::{DefaultZone, Delay, parse_delay};
use tokio::time::{Instant, timeout};

use super::PATIENCE;
use crate::api::sending::{CHOICE, PLACE};
use crate::api::submitting::{Submission, result, set};
use crate::api::{Api, ApiResult, Call, accepted, no_content, object};
use crate::describe::jobs::{Progress, Ticket};
use crate::describe::sending::SentToKeepers;
use crate::frames::mover::Mover;
use crate::http::body::{self, Body, Incoming};
use crate::http::problem::Problem;
use crate::http::query::Query;

const IDEMPOTENCY_KEY: &str = "idempotency-key";
/// The outcome of a message that was not taken in time.
const WAITING: &str = "waiting";

/// The parameters that kept messages and kept jobs have, unchecked. Clients add `Idempotency-Key` unasked, so that counts only with `keep`, or if the job `is_unawaited`.
pub(crate) fn keep_options(
    query: &Query,
    fields: &HeaderMap,
    is_unawaited: bool,
) -> Result<KeepOptions, Problem> {
    let time_to_live = query.duration("keep")?;
    let mut id = query.text("id").map(str::to_owned);
    for field in fields
        .get_all(IDEMPOTENCY_KEY)
        .iter()
        .filter(|_| time_to_live.is_some() || is_unawaited)
    {
        let text = str::from_utf8(field.as_bytes())
            .map_err(|_| Problem::malformed("the value of Idempotency-Key is not UTF-8"))?;
        // The IETF's draft puts it in quotes, and most clients do not.
        let quoted = text
            .strip_prefix('"')
            .and_then(|rest| rest.strip_suffix('"'));
        id = either(id, quoted.or(Some(text)), "id and Idempotency-Key")?;
    }
    let delay = query.parsed("delay", |text| parse_delay(text, DefaultZone::Utc))?;
    Ok(KeepOptions {
        time_to_live,
        delay: delay.map(Delay::left),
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
    let options = unchecked_message_options(query, fields)?;
    options.check(Spelling::Http).map_err(Problem::malformed)?;
    Ok(options.time_to_live.is_some().then_some(options))
}

/// The options of a message, to which those of a batch add their own.
pub(crate) fn unchecked_message_options(
    query: &Query,
    fields: &HeaderMap,
) -> Result<KeepOptions, Problem> {
    let mut options = keep_options(query, fields, false)?;
    let is_kept = options.time_to_live.is_some();
    if let Some(name) = query
        .first_of(&PLACE)
        .or(query.first_of(&CHOICE))
        .filter(|_| is_kept)
    {
        return Err(Problem::malformed(format!(
            "a kept message goes to every consumer, wherever it is: leave out `{name}`"
        )));
    }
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
    Ok(options)
}

/// What the kept messages of one request have in common.
pub(crate) struct Storing {
    role: RoleName,
    channel: KeptChannel,
    wants_ack: bool,
    began: Instant,
    limit: Timeout,
}

impl Storing {
    /// Fails if the keepers do not answer.
    pub(crate) async fn begin(
        api: &Api,
        role: &RoleName,
        options: &KeepOptions,
        query: &Query,
    ) -> Result<Self, Problem> {
        let mut channel = api
            .node
            .channel(role.as_str())
            .keep(options.time_to_live.unwrap_or_default());
        if query.flag("history")? {
            channel = channel.history();
        }
        let storing = Storing {
            role: role.clone(),
            channel,
            wants_ack: query.flag("ack")?,
            began: Instant::now(),
            limit: Timeout::new(query.duration("timeout")?, DEFAULT_TIMEOUT),
        };
        api.reach_keepers_to_send(&api.node.kept(role.as_str()), storing.limit.duration())
            .await?;
        Ok(storing)
    }

    /// Fails if this node would refuse a message without asking the keepers.
    pub(crate) fn check(
        &self,
        payload: &Bytes,
        headers: &Headers,
        options: &KeepOptions,
    ) -> Result<(), Problem> {
        let message = self.channel.multicast(payload.clone()).headers(headers);
        Ok(set(message, options.group.as_deref(), KeptMulticast::group).check()?)
    }

    /// Stores a message, and then drops `permit`. With `ack`, it also waits until the message is taken.
    pub(crate) async fn store(
        &self,
        payload: Bytes,
        headers: &Headers,
        options: KeepOptions,
        permit: impl Send,
    ) -> Result<SentToKeepers, Problem> {
        let left = || self.limit.after(self.began.elapsed());
        let message = self.channel.multicast(payload).headers(headers);
        let id = options.id.clone();
        let receipt = message.options(options).within(left()).await?;
        drop(permit);
        let position = receipt.position();
        let mut stored = SentToKeepers {
            id: id.unwrap_or_else(|| format!("{}@{position}", self.role)),
            position,
            duplicate: receipt.is_duplicate(),
            evicted_id: receipt.has_evicted_id(),
            replaced: (receipt.replaced() > 0).then(|| receipt.replaced()),
            outcome: None,
            attempts: None,
            reason: None,
        };
        if !self.wants_ack {
            return Ok(stored);
        }
        // The message is stored, so the request succeeds whatever the outcome.
        stored.outcome = Some(match timeout(left().duration(), receipt.taken()).await {
            Err(_) => WAITING,
            Ok(Ok(())) => "taken",
            Ok(Err(KeptError::Expired)) => "expired",
            Ok(Err(KeptError::Purged)) => "purged",
            Ok(Err(KeptError::Dead { attempts, reason })) => {
                stored.attempts = Some(attempts);
                stored.reason = Some(reason);
                "dead"
            }
            Ok(Err(_)) => "unknown",
        });
        Ok(stored)
    }
}

impl Api {
    pub(crate) async fn keep_message(
        &self,
        role: &RoleName,
        options: KeepOptions,
        query: &Query,
        headers: &Headers,
        mut body: Incoming,
    ) -> Result<Response<Body>, Problem> {
        let turn = body.take_turn();
        let (payload, permit) = body::read(body, KEPT_BYTES_MAX, &self.new_work_budget).await?;
        let _caller = self.admit_caller()?;
        let storing = Storing::begin(self, role, &options, query).await?;
        // The turn is taken after all other waits, so that no later call can overtake this one before it is sent.
        turn.take().await;
        let stored = storing.store(payload, headers, options, permit).await?;
        if stored.outcome == Some(WAITING) {
            Ok(accepted(&stored))
        } else {
            Ok(object(&stored))
        }
    }

    /// Stores a job, and answers with its result, or with its ticket after `wait`.
    pub(crate) async fn keep_job(
        &self,
        fields: &HeaderMap,
        queue: &RoleName,
        submission: &Submission,
        time_to_live: Duration,
        mut body: Incoming,
    ) -> Result<Response<Body>, Problem> {
        let turn = body.take_turn();
        let (payload, permit) = body::read(body, KEPT_BYTES_MAX, &self.new_work_budget).await?;
        let _caller = self.admit_caller()?;
        let began = Instant::now();
        let options = &submission.options;
        let limit = Timeout::new(options.timeout, DEFAULT_TIMEOUT);
        self.reach_keepers_to_send(&self.node.kept(queue.as_str()), limit.duration())
            .await
            .map_err(|error| submission.without_keepers(error))?;
        turn.take().await;
        let job = submission.job(&self.node.queue(queue.as_str()), payload);
        let mut job = job.keep(time_to_live).options(options.keep.clone());
        if submission.frees_id {
            job = job.free_id();
        }
        // With `wait`, the timeout limits the job itself. Without it, it limits only how long this request waits.
        let ticket = job
            .done_within(options.timeout.filter(|_| submission.wait.is_some()))
            .within(limit.after(began.elapsed()))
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
        let status = if ticket.is_duplicate() || !wait.is_zero() {
            // The job is stored, so the answer is its ticket in any case.
            let status = timeout(PATIENCE, ticket.job_status()).await;
            status.ok().and_then(Result::ok)
        } else {
            // The state of a job that was just stored is known without asking the keepers.
            let due_in = options.keep.delay.filter(|delay| !delay.is_zero());
            let mut status =
                JobStatus::of(due_in.map_or(JobPhase::Waiting, |_| JobPhase::Scheduled));
            status.due_in = due_in;
            Some(status)
        };
        let state = Ticket {
            duplicate: Some(ticket.is_duplicate()),
            evicted_id: ticket.has_evicted_id(),
            replaced: (ticket.replaced() > 0).then(|| ticket.replaced()),
            ..Ticket::new(ticket.id(), status.as_ref())
        };
        let mut response = accepted(&state);
        // It is relative, so that it also holds under a proxy's path.
        let location = format!(
            "../../tickets/{}",
            utf8_percent_encode(ticket.id(), NON_ALPHANUMERIC)
        );
        let location = HeaderValue::try_from(location).expect("the ticket's id is percent-encoded");
        response.headers_mut().insert(LOCATION, location);
        Ok(response)
    }

    pub(crate) async fn follow_ticket(&self, call: Call<'_>) -> ApiResult {
        let wait = call.wait()?;
        let mover = call.exchange.and_then(|own| own.mover.as_ref());
        tokio::select! {
            biased;
            followed = self.result_or_state(&call.parts.headers, &call.names[0], wait) => followed,
            // Every node knows the ticket, so a client that has switched asks its new one.
            Some(()) = OptionFuture::from(mover.map(Mover::switched)) => Err(Problem::draining()),
        }
    }

    /// Returns a job's result, or its state if it does not end within `wait`.
    async fn result_or_state(
        &self,
        fields: &HeaderMap,
        id: &str,
        wait: Duration,
    ) -> Result<Response<Body>, Problem> {
        let _caller = self.admit_caller()?;
        let ticket = self.node.ticket(id);
        match self.ask_keepers(PATIENCE, ticket.try_result()).await {
            Ok(Some(done)) => return result(fields, Ok(done)),
            Ok(None) => {}
            // It may be done, and have outlived its result.
            Err(error @ KeptError::Forgotten) => {
                let status = self.ask_keepers(PATIENCE, ticket.job_status()).await?;
                return Err(Problem::from(error).in_phase(status.phase));
            }
            Err(error) => return Err(error.into()),
        }
        if let Some(ended) = result_within(fields, &ticket, wait).await {
            return ended;
        }
        let status = self.ask_keepers(PATIENCE, ticket.job_status()).await?;
        // The job may have ended between the wait and the question for its status.
        if status.phase.has_ended()
            && let Some(done) = self.ask_keepers(PATIENCE, ticket.try_result()).await?
        {
            return result(fields, Ok(done));
        }
        Ok(accepted(&Ticket::new(id, Some(&status))))
    }

    pub(crate) async fn ticket_status(&self, call: Call<'_>) -> ApiResult {
        let _caller = self.admit_caller()?;
        let ticket = self.node.ticket(&*call.names[0]);
        let status = self.ask_keepers(PATIENCE, ticket.job_status()).await?;
        Ok(object(&Progress::from(&status)))
    }

    /// Removes a job, or its result.
    pub(crate) async fn cancel_ticket(&self, call: Call<'_>) -> ApiResult {
        use KeptError::{Dead, Expired, ResultDropped};
        let _caller = self.admit_caller()?;
        let ticket = self.node.ticket(&*call.names[0]);
        // Reading first tells an unknown ticket, or absent keepers, from a job that has merely ended.
        match self.ask_keepers(PATIENCE, ticket.try_result()).await {
            Ok(_) | Err(Dead { .. } | Expired | ResultDropped) => {
                Ok(cancelled(ticket.cancel().await?))
            }
            Err(error) => Err(error.into()),
        }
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

/// The response to a cancellation, which says whether that has come in time.
fn cancelled(has_stopped: bool) -> Response<Body> {
    let mut response = no_content();
    let value = HeaderValue::from_static(if has_stopped { "true" } else { "false" });
    response.headers_mut().insert("rolecast-cancelled", value);
    response
}

fn of_stored_job(problem: Problem, ticket: &KeptTicket) -> Problem {
    problem.may_have_arrived(true).with(|job| {
        job.ticket = Some(ticket.id().to_owned());
        job.duplicate = Some(ticket.is_duplicate());
    })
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
