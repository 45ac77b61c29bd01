//! The resources with which a worker takes jobs and ends them, and the state of the queues.

use std::future::pending;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream;
use hyper::header::{CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue};
use hyper::{Response, StatusCode};
use percent_encoding::percent_decode;
use rolecast::internal::{AttemptOutcome, ForeignAttempt, NodeExt as _, append_traceback};
use rolecast::{Job, KeptError, Part, Right};
use rolecast_usage::units::{parse_duration, parse_rate};
use schemars::JsonSchema;
use serde::Deserialize;
use tokio::time::{Instant, sleep_until};

use crate::api::access::Client;
use crate::api::kept;
use crate::api::kept::ConsumerTake;
use crate::api::{Api, ApiResult, Call, NODE, accepts, no_content, object, raw};
use crate::describe::jobs::{Queue, Queues, TakenJob, TakenJobs};
use crate::http::body::BODY_BYTES_MAX;
use crate::http::body::{self, Body};
use crate::http::problem::Problem;
use crate::http::query::Query;
use crate::jobs::parts::NextPart;
use crate::jobs::{Handoff, TakeOptions, WAIT_MIN, WorkerKey, gone};

/// The heartbeat timeout of a worker that does not set `alive`.
const DEFAULT_HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(600);

/// The most jobs that one call takes.
pub(super) const COUNT_MAX: usize = 1_000;
/// More than the library keeps of a reason.
const REASON_BYTES_MAX: usize = 8 << 10;

const JOB: HeaderName = HeaderName::from_static("rolecast-job");
const ATTEMPT: HeaderName = HeaderName::from_static("rolecast-attempt");
const TRACEBACK: HeaderName = HeaderName::from_static("rolecast-traceback");

/// How a worker ends a job.
#[derive(Clone, Copy, Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub(super) enum End {
    Done,
    Failed,
    Reject,
    Back,
}

impl Api {
    pub(super) async fn queues(&self, call: Call<'_>) -> ApiResult {
        let (after, limit) = call.query.page()?;
        let after = after.as_ref().map_or("", |name| name.as_str());
        let (queues, next) = self.node.queues_after(after, limit).await;
        let queues = queues.iter().map(Queue::from).collect();
        Ok(object(&Queues { queues, next }))
    }

    pub(super) async fn queue(&self, call: Call<'_>) -> ApiResult {
        let name = call.role()?;
        let queues = self.node.queues().await;
        let Some(queue) = queues.iter().find(|queue| queue.name == name.as_str()) else {
            let detail = format!("the queue {name} has no worker and no waiting job");
            return Err(Problem::not_found(detail));
        };
        Ok(object(&Queue::from(queue)))
    }

    pub(super) async fn take(&self, call: Call<'_>) -> ApiResult {
        let wants_bytes = accepts(&call.parts.headers, "application/octet-stream");
        let describe = |number, job: &Job| job_response(number, job, wants_bytes);
        self.take_jobs(call, 1, describe, |mut one| one.remove(0))
            .await
    }

    pub(super) async fn take_many(&self, call: Call<'_>) -> ApiResult {
        let count = call.query.number("count")?;
        let Some(count @ 1..=COUNT_MAX) = count else {
            let detail = format!("say how many jobs to take at most: count is 1 to {COUNT_MAX}");
            return Err(Problem::malformed(detail));
        };
        let respond = |jobs| object(&TakenJobs { jobs });
        self.take_jobs(call, count, TakenJob::new, respond).await
    }

    /// Takes up to `count` jobs. If there is any, `respond` makes the response from what `describe` says of each.
    async fn take_jobs<T>(
        &self,
        call: Call<'_>,
        count: usize,
        describe: impl Fn(u64, &Job) -> T + Copy,
        respond: impl FnOnce(Vec<T>) -> Response<Body>,
    ) -> ApiResult {
        let query = &call.query;
        let options = take_options(query, count, call.wait()?)?;
        let mut worker = worker_of(&call)?;
        if options.take_id.is_some() && worker.id.is_none() {
            return Err(Problem::malformed(
                "take_id tells the takes of one worker apart: add worker=ID",
            ));
        }
        // Hyper notices that a client has disconnected only once the body has been read.
        drop(body::read(call.body, BODY_BYTES_MAX, &self.budget).await?);
        let mut consumer = self.consumer_take(&worker, query).await?;
        let until = Instant::now() + options.wait;
        let taken = self.next_jobs(consumer.as_mut(), &mut worker, options, describe);
        let Some(taken) = taken.await else {
            // To an instance that is being stopped, the queue is empty.
            sleep_until(until).await;
            return Ok(no_content());
        };
        let (handoffs, jobs): (Vec<_>, Vec<_>) = taken?.into_iter().unzip();
        call.handoffs.extend(handoffs);
        let mut response = if jobs.is_empty() {
            no_content()
        } else {
            respond(jobs)
        };
        if let Some(consumer) = consumer {
            consumer.add_fields(response.headers_mut());
        }
        Ok(response)
    }

    /// Waits for the jobs of a queue or a consumer; `None` for an instance that is being stopped.
    pub(super) async fn next_jobs<T>(
        &self,
        consumer: Option<&mut ConsumerTake>,
        worker: &mut WorkerKey,
        options: TakeOptions<'_>,
        describe: impl Fn(u64, &Job) -> T + Copy,
    ) -> Option<Result<Vec<(Handoff, T)>, Problem>> {
        let taken = async {
            match consumer {
                Some(consumer) => {
                    worker.queue.clone_from(consumer.queue());
                    self.take_kept(consumer, worker, options, describe).await
                }
                None => self.jobs.take(worker, options, pending, describe).await,
            }
        };
        tokio::select! {
            biased;
            () = self.stopping() => None,
            taken = taken => Some(taken).filter(|taken| taken.is_ok() || !self.is_stopping()),
        }
    }

    /// Takes a consumer's next message. It polls the queue only while the take is admitted.
    async fn take_kept<T>(
        &self,
        consumer: &mut ConsumerTake,
        worker: &WorkerKey,
        mut options: TakeOptions<'_>,
        describe: impl Fn(u64, &Job) -> T + Copy,
    ) -> Result<Vec<(Handoff, T)>, Problem> {
        let until = Instant::now() + options.wait.max(WAIT_MIN);
        loop {
            let is_admitted = tokio::select! {
                biased;
                () = self.jobs.closed_to(&worker.name) => return Err(Problem::draining()),
                is_admitted = consumer.admitted(until) => is_admitted?,
            };
            if !is_admitted {
                return Ok(Vec::new());
            }
            let admitted = consumer.clone();
            let keep_alive = || admitted.clone().keep_alive();
            options.wait = until.saturating_duration_since(Instant::now());
            tokio::select! {
                biased;
                taken = self.jobs.take(worker, options, keep_alive, describe) => return taken,
                () = consumer.displaced() => {}
            }
        }
    }

    pub(super) async fn heartbeat(&self, call: Call<'_>) -> ApiResult {
        let number = call.number(0)?;
        let wait = call.wait()?;
        let until = Instant::now() + wait;
        if self.jobs.heartbeat(number, wait).await? {
            return Ok(no_content());
        }
        // This node does not supervise the job, but it may be a kept one that was taken at another node.
        let attempt = self.foreign_attempt(call.client, number, false).await?;
        while attempt.report(None).await.map_err(repeatable)? {
            if Instant::now() >= until || self.jobs.is_draining() {
                return Ok(no_content());
            }
            sleep_until(until.min(Instant::now() + attempt.renewed_every())).await;
        }
        Err(gone())
    }

    /// Ends a job that was taken here, or a kept one that was taken anywhere.
    pub(super) async fn end_attempt(
        &self,
        client: &Client,
        number: u64,
        outcome: AttemptOutcome,
    ) -> Result<(), Problem> {
        if self.jobs.end(number, outcome.clone()).await? {
            return Ok(());
        }
        // Boxed, because a batch has thousands of these futures and few get this far.
        Box::pin(async {
            let _delay = self.jobs.delay_leaving();
            let has_result = matches!(outcome, AttemptOutcome::Done(_));
            let attempt = self.foreign_attempt(client, number, has_result).await?;
            let is_stored = attempt.report(Some(outcome)).await.map_err(repeatable)?;
            is_stored.then_some(()).ok_or_else(gone)
        })
        .await
    }

    async fn foreign_attempt(
        &self,
        client: &Client,
        number: u64,
        has_result: bool,
    ) -> Result<ForeignAttempt, Problem> {
        let _caller = ForeignAttempt::could_have(number)
            .then(|| self.admit_caller())
            .transpose()?;
        let attempt = self
            .node
            .foreign_attempt(number, has_result)
            .await
            .map_err(repeatable)?
            .ok_or_else(gone)?;
        // The path names no role, so the right can be checked only when the attempt is known.
        if let Client::Limited(token) = client {
            token.require(Right::Hold, attempt.role().as_str())?;
        }
        Ok(attempt)
    }

    pub(super) async fn read_part(&self, call: Call<'_>) -> ApiResult {
        let part = self
            .jobs
            .part(call.number(0)?, call.number(1)?, call.wait()?);
        let mut response = no_content();
        match part.await? {
            NextPart::Arrived(part) => response = part_response(part),
            NextPart::NotYet => *response.status_mut() = StatusCode::ACCEPTED,
            NextPart::Complete => {}
        }
        Ok(response)
    }

    pub(super) async fn give_job_back(&self, call: Call<'_>) -> ApiResult {
        if call.query.flag("begun")? {
            // The heartbeat marks the job as begun. It fails for a job that is being wound up, whose end is still accepted.
            drop(self.jobs.heartbeat(call.number(0)?, Duration::ZERO).await);
        }
        self.end_job(call, End::Back).await
    }

    pub(super) async fn end_job(&self, call: Call<'_>, end: End) -> ApiResult {
        let number = call.number(0)?;
        let (payload, _permit) = body::read(call.body, BODY_BYTES_MAX, &self.budget).await?;
        let mut outcome = end.with(payload);
        if let AttemptOutcome::Failed(reason) | AttemptOutcome::Rejected(reason) = &mut outcome
            && let Some(field) = call.parts.headers.get(TRACEBACK)
        {
            let traceback = percent_decode(field.as_bytes()).decode_utf8_lossy();
            *reason = append_traceback(reason, &traceback);
        }
        self.end_attempt(call.client, number, outcome).await?;
        Ok(no_content())
    }
}

impl End {
    /// `payload` is the result or the reason.
    pub(super) fn with(self, payload: Bytes) -> AttemptOutcome {
        let reason = || {
            String::from_utf8_lossy(&payload[..payload.len().min(REASON_BYTES_MAX)]).into_owned()
        };
        match self {
            End::Done => AttemptOutcome::Done(payload),
            End::Failed => AttemptOutcome::Failed(reason()),
            End::Reject => AttemptOutcome::Rejected(reason()),
            End::Back => AttemptOutcome::Interrupted { is_counted: false },
        }
    }
}

pub(super) fn take_options(
    query: &Query,
    count: usize,
    wait: Duration,
) -> Result<TakeOptions<'_>, Problem> {
    Ok(TakeOptions {
        count,
        slots: None,
        moves: false,
        wait,
        heartbeat_timeout: query
            .duration("alive")?
            .unwrap_or(DEFAULT_HEARTBEAT_TIMEOUT),
        time_limit: query.parsed("time_limit", parse_duration)?,
        interval: query.parsed("rate", parse_rate)?,
        reads_parts: query.flag("parts")?,
        take_id: query.name("take_id")?,
    })
}

pub(super) fn worker_of(call: &Call<'_>) -> Result<WorkerKey, Problem> {
    let queue = call.role()?;
    Ok(WorkerKey {
        name: queue.clone(),
        queue,
        program: call.program()?.map(str::to_owned),
        id: call.query.name("worker")?.map(str::to_owned),
    })
}

/// A report about an attempt may be repeated, also if the keepers may have got it.
fn repeatable(error: KeptError) -> Problem {
    Problem::from(match error {
        KeptError::Unknown { reason } => KeptError::Unavailable { reason },
        KeptError::NoKeepers => KeptError::Unavailable {
            reason: "this node knows none of them".to_owned(),
        },
        other => other,
    })
}

/// A part that is cut short ends its response with an error.
fn part_response(part: Part) -> Response<Body> {
    let mut fields = HeaderMap::new();
    fields.insert(
        CONTENT_TYPE,
        HeaderValue::from_static("application/octet-stream"),
    );
    kept::add_text_field(&mut fields, "rolecast-part", part.name());
    let origin = HeaderValue::try_from(part.origin().to_hex());
    fields.insert(NODE, origin.expect("hex digits are valid in a header"));
    let chunks = stream::try_unfold(part, |mut part| async move {
        Ok(part.chunk().await?.map(|chunk| (chunk, part)))
    });
    let mut response = Response::new(body::pieces(chunks));
    *response.headers_mut() = fields;
    response
}

fn job_response(number: u64, job: &Job, wants_bytes: bool) -> Response<Body> {
    let mut response = if wants_bytes {
        raw(job.payload().clone(), job.headers())
    } else {
        object(&TakenJob::new(number, job))
    };
    let headers = response.headers_mut();
    headers.insert(JOB, number.into());
    headers.insert(ATTEMPT, job.attempt().into());
    kept::add_text_field(headers, "rolecast-job-key", job.key());
    if let Some(job) = job.kept() {
        kept::add_fields(headers, job.position, &job.id, job.key.as_deref());
        kept::add_text_field(headers, "rolecast-group", job.group.as_deref());
    }
    response
}
