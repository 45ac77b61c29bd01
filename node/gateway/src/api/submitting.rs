//! The resources with which a client submits a job, or a part of a keyed one, and follows its ticket.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;
use std::{future, io};

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::OptionFuture;
use futures_util::stream::StreamExt as _;
use hyper::Response;
use hyper::header::{HeaderMap, HeaderName, HeaderValue, LOCATION};
use rolecast::internal::{JobOptions, NodeExt as _, Share, Spelling, SubmitExt as _};
use rolecast::{Headers, JobPhase, JobStatus, KeyedJob, Queue, RoleName, Submit};
use rolecast_usage::units::parse_back_off;
use tokio::sync::SemaphorePermit;
use tokio::sync::oneshot;
use tokio::time::timeout;
use tokio_util::io::StreamReader;

use crate::api::kept::keep_options;
use crate::api::{
    Api, ApiResult, Call, WAIT_MAX, accepted, accepts, from_node, no_content, object, raw,
};
use crate::describe::jobs::{JobResult, Progress, Ticket, TicketId};
use crate::describe::values::{Hex, Payload};
use crate::frames::mover::Mover;
use crate::http::body::BODY_BYTES_MAX;
use crate::http::body::{self, Body, Incoming};
use crate::http::budget::out_of_memory;
use crate::http::headers::from_fields;
use crate::http::problem::{PART_NOT_KEPT, Problem};
use crate::http::query::Query;
use crate::jobs::tickets::{JobHandle, Outcome, PendingJob, TicketStatus, Tickets, compact};

/// A part up to this size is buffered, and sent again if its job starts over.
const BUFFERED_PART_BYTES_MAX: usize = 1 << 20;
/// How long a job may wait for the library to admit it before it is refused.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(1);

const ATTEMPTS: HeaderName = HeaderName::from_static("rolecast-attempts");
const DUPLICATE: HeaderName = HeaderName::from_static("rolecast-duplicate");

/// What a request says about its job.
pub(crate) struct Submission {
    pub(crate) options: JobOptions,
    pub(crate) frees_id: bool,
    /// After this long the client gets a ticket instead of the result.
    pub(crate) wait: Option<Duration>,
    headers: Headers,
}

impl Api {
    pub(super) async fn submit(&self, call: Call<'_>) -> ApiResult {
        let queue = call.role()?;
        let Call {
            parts,
            query,
            body,
            exchange,
            ..
        } = call;
        let headers = &parts.headers;
        let submission = Submission::parse(&query, headers)?;
        if let Some(time_to_live) = submission.options.keep.time_to_live {
            // The keepers store the job even while this node drains. Its queue is reopened if possible, because its only workers may be here.
            self.jobs.admit_next_step(&queue);
            return Box::pin(self.keep_job(headers, &queue, &submission, time_to_live, body)).await;
        }
        // A job with a ticket outlives an instance, so it waits at the node that keeps the ticket.
        let node = submission.wait.map_or(&self.node, |_| &self.ticket_node);
        let name = queue;
        let queue = node.queue(name.as_str());
        let (job, _caller) = match submission.options.keyed_job(&queue) {
            Some(keyed) => {
                let caller = self.admit_job(&name, &submission)?;
                (
                    self.send_part(keyed.headers(&submission.headers), body)
                        .await?,
                    caller,
                )
            }
            None => {
                let (payload, permit) =
                    body::read(body, BODY_BYTES_MAX, &self.new_work_budget).await?;
                let caller = self.admit_job(&name, &submission)?;
                let job = match submission.wait {
                    Some(_) => submission.job(&queue, compact(&payload)),
                    None => submission.job(&queue, payload.clone()),
                };
                // From here on, the library counts the payload.
                drop((payload, permit));
                let memory = node.memory();
                if !job.has_room() {
                    return Err(out_of_memory(memory, Share::Jobs));
                }
                if submission.wait.is_none() {
                    let Some(mover) = exchange.and_then(|own| own.mover.as_ref()) else {
                        return result(headers, job.await);
                    };
                    // A client that has switched submits the job again at its new node.
                    let ended = job.unless_recalled(mover.switched()).await;
                    return result(headers, ended.ok_or_else(Problem::draining)?);
                }
                let later = timeout(ADMISSION_TIMEOUT, job.later()).await;
                let ticket = later.map_err(|_| out_of_memory(memory, Share::Jobs))??;
                let ticket_for_task = ticket.clone();
                let outcome = async move { ticket_for_task.result().await }.boxed();
                let handle = JobHandle::Plain(ticket);
                (PendingJob { outcome, handle }, caller)
            }
        };
        match submission.wait {
            Some(wait) => self.issue_ticket(headers, name, job, wait).await,
            None => result(headers, job.outcome.await),
        }
    }

    /// Returns a ticket's result, or its state if the job does not end within `wait`.
    pub(super) async fn follow_ticket(&self, call: Call<'_>) -> ApiResult {
        let headers = &call.parts.headers;
        let wait = call.wait()?;
        if let Some(id) = kept_ticket(&call) {
            let mover = call.exchange.and_then(|own| own.mover.as_ref());
            return tokio::select! {
                biased;
                followed = self.follow_kept_ticket(headers, id, wait) => followed,
                // Every node knows this ticket, so a client that has switched asks its new one.
                Some(()) = OptionFuture::from(mover.map(Mover::switched)) => Err(Problem::draining()),
            };
        }
        let number = call.number(0)?;
        let _caller = (!wait.is_zero()).then(|| self.admit_caller()).transpose()?;
        match self.tickets.find(number, wait).await? {
            TicketStatus::Ended(outcome, phase) => ended(headers, outcome, phase),
            TicketStatus::Unfinished(status) => Ok(unfinished(number, &status)),
        }
    }

    pub(super) async fn cancel_ticket(&self, call: Call<'_>) -> ApiResult {
        match kept_ticket(&call) {
            Some(id) => self.cancel_kept_ticket(id).await,
            None => {
                let number = call.number(0)?;
                // The status is read first, because the response says whether the job was still unfinished.
                let status = self.tickets.find(number, Duration::ZERO).await?;
                self.tickets.delete(number)?;
                Ok(cancelled(matches!(status, TicketStatus::Unfinished(_))))
            }
        }
    }

    pub(super) async fn ticket_status(&self, call: Call<'_>) -> ApiResult {
        let status = match kept_ticket(&call) {
            Some(id) => self.kept_ticket_status(id).await?,
            None => self.tickets.status(call.number(0)?)?,
        };
        Ok(object(&Progress::from(&status)))
    }

    /// Refuses a job at a limit; the result counts its request as a caller.
    fn admit_job(
        &self,
        queue: &RoleName,
        submission: &Submission,
    ) -> Result<[SemaphorePermit<'_>; 2], Problem> {
        let caller = self.admit_caller()?;
        let is_excess = || {
            submission.wait == Some(Duration::ZERO)
                && !self.jobs.admit_unawaited_step(self.tickets.unfinished())
        };
        if self.is_draining() && (is_excess() || !self.jobs.admit_next_step(queue)) {
            return Err(Problem::draining());
        }
        if submission.wait.is_some() {
            self.tickets.admit()?;
        }
        Ok(caller)
    }

    /// Reads a request's body as one part of a keyed job.
    async fn send_part(&self, job: KeyedJob, mut body: Incoming) -> Result<PendingJob, Problem> {
        // Parts have no order.
        drop(body.take_turn());
        let handle = JobHandle::Keyed(Box::new(job.clone()));
        let length = body.length();
        let outcome = if length.is_some_and(|length| length <= BUFFERED_PART_BYTES_MAX as u64) {
            let (part, permit) =
                body::read(body, BUFFERED_PART_BYTES_MAX, &self.new_work_budget).await?;
            let part = compact(&part);
            let outcome = async move {
                let _permit = permit;
                job.submit_all(|| [part.clone()]).await
            };
            outcome.boxed()
        } else {
            let (in_use, released) = oneshot::channel::<()>();
            // The stream owns the sender, which therefore closes when the reader is dropped.
            let pieces = body::stream_after(Bytes::new(), body).inspect(move |_| {
                let _owned = &in_use;
            });
            let reader = Mutex::new(Some(StreamReader::new(pieces.fuse().boxed())));
            let open = move || {
                let reader = reader.lock().unwrap_or_else(PoisonError::into_inner).take();
                let detail =
                    "the job starts over, and this node has not kept the part: post it again";
                future::ready(reader.ok_or_else(|| io::Error::new(PART_NOT_KEPT, detail)))
            };
            let mut outcome = async move { job.submit_reader(open).await }.boxed();
            // A ticket is only given out for a part that has been read.
            tokio::select! {
                biased;
                outcome = &mut outcome => future::ready(Ok(outcome?)).boxed(),
                _ = released => outcome,
            }
        };
        Ok(PendingJob { outcome, handle })
    }

    /// Answers with a job's result if that comes within `wait`, and with its ticket otherwise.
    async fn issue_ticket(
        &self,
        headers: &HeaderMap,
        queue: RoleName,
        job: PendingJob,
        wait: Duration,
    ) -> Result<Response<Body>, Problem> {
        let number = self.tickets.insert(queue, job);
        // A client that disconnects during the wait never learns the number, and could not cancel the job.
        let mut unissued = Unissued {
            tickets: &self.tickets,
            number: Some(number),
        };
        let status = if wait.is_zero() {
            JobStatus::default()
        } else {
            match self.tickets.find(number, wait).await? {
                TicketStatus::Ended(outcome, phase) => return ended(headers, outcome, phase),
                TicketStatus::Unfinished(status) => status,
            }
        };
        unissued.number = None;
        let mut response = unfinished(number, &status);
        // It is relative, so that it also holds under a proxy's path.
        let location = HeaderValue::try_from(format!("../../tickets/{number}"));
        let location = location.expect("a path with a ticket's number is ASCII");
        response.headers_mut().insert(LOCATION, location);
        Ok(response)
    }
}

/// On drop, deletes a ticket that was never issued, because the client disconnected or got the result.
struct Unissued<'a> {
    tickets: &'a Tickets,
    number: Option<u64>,
}

impl Drop for Unissued<'_> {
    fn drop(&mut self) {
        if let Some(number) = self.number {
            drop(self.tickets.delete(number));
        }
    }
}

impl Submission {
    fn parse(query: &Query, fields: &HeaderMap) -> Result<Self, Problem> {
        let options = JobOptions {
            priority: query.number("priority")?.unwrap_or_default(),
            attempts: query.number("attempts")?,
            back_off: query.parsed("back_off", parse_back_off)?,
            deadline: query.duration("deadline")?,
            timeout: query.duration("timeout")?,
            key: query.text("key").map(str::to_owned),
            parts: query.number("parts")?,
            part: query.text("part").map(str::to_owned),
            keep: keep_options(query, fields)?,
        };
        options.check(Spelling::Http).map_err(Problem::malformed)?;
        let frees_id = query.flag("free_id")?;
        if frees_id {
            let checked = options.keep.check_free_id(Spelling::Http);
            checked.map_err(Problem::malformed)?;
        }
        Ok(Submission {
            options,
            frees_id,
            wait: query.duration("wait")?.map(|wait| wait.min(WAIT_MAX)),
            headers: from_fields(fields)?,
        })
    }

    pub(crate) fn job(&self, queue: &Queue, payload: Bytes) -> Submit {
        self.options
            .apply_to(queue.submit(payload).headers(&self.headers))
    }
}

/// Calls a builder's setter if there is a value.
pub(crate) fn set<Builder, T>(
    builder: Builder,
    value: Option<T>,
    set: fn(Builder, T) -> Builder,
) -> Builder {
    match value {
        Some(value) => set(builder, value),
        None => builder,
    }
}

pub(crate) fn result(headers: &HeaderMap, outcome: Outcome) -> Result<Response<Body>, Problem> {
    let done = outcome?;
    let response = if accepts(headers, "application/json") {
        object(&JobResult {
            node: Hex(done.worker),
            attempts: done.attempts,
            duplicate: done.is_duplicate,
            payload: Payload::new(&done.payload),
        })
    } else {
        raw(done.payload, &Headers::new())
    };
    let mut response = from_node(response, done.worker);
    let attempts = done.attempts.into();
    response.headers_mut().insert(ATTEMPTS, attempts);
    if done.is_duplicate {
        response
            .headers_mut()
            .insert(DUPLICATE, HeaderValue::from_static("true"));
    }
    Ok(response)
}

fn ended(
    headers: &HeaderMap,
    outcome: Outcome,
    phase: JobPhase,
) -> Result<Response<Body>, Problem> {
    result(headers, outcome).map_err(|problem| problem.in_phase(phase))
}

/// The ticket in a request's path if it is that of a kept job, such as `resize@17`. A number is one of this node.
fn kept_ticket<'a>(call: &'a Call<'_>) -> Option<&'a str> {
    Some(&*call.names[0]).filter(|id| id.contains('@'))
}

fn unfinished(number: u64, status: &JobStatus) -> Response<Body> {
    accepted(&Ticket::new(TicketId::Local(number), Some(status)))
}

/// The response to a cancellation, which says whether that has come in time.
pub(crate) fn cancelled(has_stopped: bool) -> Response<Body> {
    let mut response = no_content();
    let value = HeaderValue::from_static(if has_stopped { "true" } else { "false" });
    response.headers_mut().insert("rolecast-cancelled", value);
    response
}
