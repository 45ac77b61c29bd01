//! The resources with which a client submits a job, or a part of a keyed one, and follows its ticket.

use std::ops::Range;
use std::pin::Pin;
use std::sync::{Mutex, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use std::{future, io};

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::stream::{BoxStream, StreamExt as _};
use hyper::body::{Body as _, Incoming};
use hyper::header::{HeaderMap, HeaderName, HeaderValue, LOCATION};
use hyper::{Response, StatusCode};
use rolecast::{Headers, KeyedJob, Queue, RoleName, Submit, TicketState};
use rolecast_usage::units::parse_back_off;
use serde_json::json;
use tokio::io::{AsyncRead, ReadBuf};
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::api::kept::KeepOptions;
use crate::api::{Api, WAIT_MAX, object, payload_response};
use crate::http::body::BODY_BYTES_MAX;
use crate::http::body::{self, Body};
use crate::http::headers::from_fields;
use crate::http::problem::{PART_NOT_KEPT, Problem};
use crate::http::query::Query;
use crate::jobs::tickets::{Outcome, PendingJob, TicketStatus, Tickets, compact};

/// A part up to this size is buffered, and sent again if its job starts over.
const BUFFERED_PART_BYTES_MAX: usize = 1 << 20;
/// How long a job may wait for the library to admit it before it is refused.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(1);

const ATTEMPTS: HeaderName = HeaderName::from_static("rolecast-attempts");

/// The parameters of a submission.
pub(crate) const PARAMETERS: [&str; 14] = [
    "priority",
    "attempts",
    "back_off",
    "deadline",
    "timeout",
    "wait",
    "key",
    "parts",
    "part",
    "keep",
    "id",
    "message_key",
    "replace",
    "delay",
];

/// The parameters that all jobs have.
pub(crate) struct JobOptions {
    priority: Option<u8>,
    attempts: Option<u32>,
    back_off: Option<Range<Duration>>,
    pub(crate) timeout: Option<Duration>,
    /// After this long the client gets a ticket instead of the result.
    pub(crate) wait: Option<Duration>,
    headers: Headers,
}

impl Api {
    pub(crate) async fn submit(
        &self,
        headers: &HeaderMap,
        queue: RoleName,
        query: &Query,
        body: Incoming,
    ) -> Result<Response<Body>, Problem> {
        let options = JobOptions::parse(query, headers)?;
        if let Some(keep) = KeepOptions::of_job(query, headers)? {
            return Box::pin(self.keep_job(headers, &queue, &options, keep, body)).await;
        }
        // A job with a ticket outlives an instance, so it waits at the node that keeps the ticket.
        let node = options.wait.map_or(&self.node, |_| &self.ticket_node);
        let queue = node.queue(queue.as_str());
        let (job, _caller) = match keyed_job(&queue, query, &options)? {
            Some(keyed) => {
                let caller = self.admit_job(&options)?;
                (self.send_part(keyed, body).await?, caller)
            }
            None => {
                let deadline = query.duration("deadline")?;
                let (payload, permit) =
                    body::read(body, BODY_BYTES_MAX, &self.new_work_budget).await?;
                let caller = self.admit_job(&options)?;
                let submit = |payload| options.apply(queue.submit(payload), deadline);
                if options.wait.is_none() {
                    return result(headers, submit(payload).await);
                }
                let later = timeout(ADMISSION_TIMEOUT, submit(compact(&payload)).later()).await;
                let ticket =
                    later.map_err(|_| Problem::busy("too many jobs wait at this node"))??;
                let ticket_for_task = ticket.clone();
                let outcome = async move {
                    let _permit = permit;
                    ticket_for_task.result().await
                };
                let outcome = outcome.boxed();
                let ticket = Some(ticket);
                (PendingJob { outcome, ticket }, caller)
            }
        };
        match options.wait {
            Some(wait) => self.issue_ticket(headers, job, wait).await,
            None => result(headers, job.outcome.await),
        }
    }

    /// Returns a ticket's result, or its state if the job does not end within the query's `wait`.
    pub(crate) async fn follow_ticket(
        &self,
        headers: &HeaderMap,
        number: u64,
        query: &Query,
    ) -> Result<Response<Body>, Problem> {
        let wait = query.duration("wait")?.unwrap_or_default().min(WAIT_MAX);
        let _caller = (!wait.is_zero()).then(|| self.admit_caller()).transpose()?;
        match self.tickets.find(number, wait).await? {
            TicketStatus::Ended(outcome) => result(headers, outcome),
            TicketStatus::Unfinished(state) => Ok(accepted(number, state)),
        }
    }

    /// Refuses a job at a limit; the result counts its request as a caller.
    fn admit_job(&self, options: &JobOptions) -> Result<impl Drop, Problem> {
        let caller = self.admit_caller()?;
        if self.is_draining() {
            return Err(Problem::draining());
        }
        if options.wait.is_some() {
            self.tickets.admit()?;
        }
        Ok(caller)
    }

    /// Reads a request's body as one part of a keyed job.
    async fn send_part(&self, job: KeyedJob, body: Incoming) -> Result<PendingJob, Problem> {
        let length = body.size_hint().exact();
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
            let (in_use, released) = oneshot::channel();
            let reader = Mutex::new(Some(BodyReader {
                pieces: body::stream_after(Bytes::new(), body).fuse().boxed(),
                piece: Bytes::new(),
                _in_use: in_use,
            }));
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
        let ticket = None;
        Ok(PendingJob { outcome, ticket })
    }

    /// Answers with a job's result if that comes within `wait`, and with its ticket otherwise.
    async fn issue_ticket(
        &self,
        headers: &HeaderMap,
        job: PendingJob,
        wait: Duration,
    ) -> Result<Response<Body>, Problem> {
        let number = self.tickets.insert(job);
        let mut unissued = Unissued {
            tickets: &self.tickets,
            number: Some(number),
        };
        let state = if wait.is_zero() {
            TicketState::Waits
        } else {
            match self.tickets.find(number, wait).await? {
                TicketStatus::Ended(outcome) => return result(headers, outcome),
                TicketStatus::Unfinished(state) => state,
            }
        };
        unissued.number = None;
        let mut response = accepted(number, state);
        // It is relative, so that it also holds under a proxy's path.
        let location = HeaderValue::try_from(format!("../../tickets/{number}"));
        let location = location.expect("it is plain text");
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

impl JobOptions {
    fn parse(query: &Query, fields: &HeaderMap) -> Result<Self, Problem> {
        Ok(JobOptions {
            priority: query.number("priority")?,
            attempts: query.number("attempts")?,
            back_off: query.parsed("back_off", parse_back_off)?,
            timeout: query.duration("timeout")?,
            wait: query.duration("wait")?.map(|wait| wait.min(WAIT_MAX)),
            headers: from_fields(fields)?,
        })
    }

    pub(crate) fn apply(&self, job: Submit, deadline: Option<Duration>) -> Submit {
        let job = set(job.headers(&self.headers), self.priority, Submit::priority);
        let job = set(job, self.attempts, Submit::attempts);
        let job = set(job, self.back_off.clone(), Submit::back_off);
        let job = set(job, self.timeout, Submit::timeout);
        set(job, deadline, Submit::deadline)
    }
}

/// The keyed job that a query names, if it names one.
fn keyed_job(
    queue: &Queue,
    query: &Query,
    options: &JobOptions,
) -> Result<Option<KeyedJob>, Problem> {
    let parts = query.number("parts")?;
    let part = query.text("part");
    let refusal = match query.text("key") {
        None if parts.is_none() && part.is_none() => return Ok(None),
        None => "only a keyed job has parts: add key=KEY",
        Some("") => "key= is empty: all clients of a keyed job name the same key",
        Some(_) if parts == Some(0) => "parts=0: a keyed job has at least one part",
        Some(_) if query.text("deadline").is_some() => "a keyed job has no deadline: use timeout",
        Some(key) => {
            let job = set(
                queue.job(key).headers(&options.headers),
                parts,
                KeyedJob::parts,
            );
            let job = set(job, part, |job, name| job.part(name));
            let job = set(job, options.priority, KeyedJob::priority);
            let job = set(job, options.attempts, KeyedJob::attempts);
            let job = set(job, options.back_off.clone(), KeyedJob::back_off);
            return Ok(Some(set(job, options.timeout, KeyedJob::timeout)));
        }
    };
    Err(Problem::malformed(refusal))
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
    let details = json!({ "attempts": done.attempts });
    let mut response = payload_response(headers, done.payload, None, done.worker, details);
    let attempts = done.attempts.into();
    response.headers_mut().insert(ATTEMPTS, attempts);
    Ok(response)
}

fn accepted(number: u64, state: TicketState) -> Response<Body> {
    let mut response = object(&match state {
        TicketState::Waits => json!({ "ticket": number, "state": "waiting" }),
        TicketState::Runs { worker, attempt } => json!({
            "ticket": number, "state": "running", "node": worker.to_hex(), "attempt": attempt,
        }),
        // Its outcome is about to be stored.
        _ => json!({ "ticket": number, "state": "running" }),
    });
    *response.status_mut() = StatusCode::ACCEPTED;
    response
}

/// A request's body as a reader.
struct BodyReader {
    pieces: BoxStream<'static, io::Result<Bytes>>,
    /// What is left of the last piece.
    piece: Bytes,
    /// Closes when the reader is dropped.
    _in_use: oneshot::Sender<()>,
}

impl AsyncRead for BodyReader {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        while self.piece.is_empty() {
            match ready!(self.pieces.poll_next_unpin(cx)) {
                Some(piece) => self.piece = piece?,
                None => return Poll::Ready(Ok(())),
            }
        }
        let bytes = self.piece.len().min(buffer.remaining());
        buffer.put_slice(&self.piece.split_to(bytes));
        Poll::Ready(Ok(()))
    }
}
