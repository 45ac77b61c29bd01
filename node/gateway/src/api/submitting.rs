//! The resource with which a client submits a job, or a part of a keyed one.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;
use std::{future, io};

use bytes::Bytes;
use futures_util::stream::StreamExt as _;
use hyper::header::{HeaderMap, HeaderName, HeaderValue};
use hyper::{Response, StatusCode};
use rolecast::internal::{JobOptions, NodeExt as _, Share, Spelling, SubmitExt as _};
use rolecast::{Headers, JobError, KeptError, KeyedJob, Queue, RoleName, Submit};
use rolecast_usage::units::parse_back_off;
use tokio::sync::SemaphorePermit;
use tokio_util::io::StreamReader;

use crate::api::kept::keep_options;
use crate::api::{Api, ApiResult, Call, WAIT_MAX, accepts, from_node, object, raw};
use crate::describe::jobs::JobResult;
use crate::describe::values::{Hex, Payload};
use crate::http::body::BODY_BYTES_MAX;
use crate::http::body::{self, Body, Incoming};
use crate::http::budget::out_of_memory;
use crate::http::headers::from_fields;
use crate::http::problem::{PART_NOT_KEPT, Problem};
use crate::http::query::Query;

/// A part up to this size is buffered, and sent again if its job starts over.
const BUFFERED_PART_BYTES_MAX: usize = 1 << 20;

const ATTEMPTS: HeaderName = HeaderName::from_static("rolecast-attempts");
const DUPLICATE: HeaderName = HeaderName::from_static("rolecast-duplicate");

/// What a request says about its job.
pub(crate) struct Submission {
    pub(crate) options: JobOptions,
    pub(crate) frees_id: bool,
    /// After this long the client gets a ticket instead of the result.
    pub(crate) wait: Option<Duration>,
    /// Whether the job is kept only because of `wait`.
    is_kept_by_default: bool,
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
        let name = queue;
        let queue = self.node.queue(name.as_str());
        if let Some(keyed) = submission.options.keyed_job(&queue) {
            let _caller = self.admit_job(&name)?;
            let keyed = keyed.headers(&submission.headers);
            return Box::pin(self.send_part(headers, keyed, body)).await;
        }
        let (payload, permit) = body::read(body, BODY_BYTES_MAX, &self.new_work_budget).await?;
        let _caller = self.admit_job(&name)?;
        let job = submission.job(&queue, payload);
        // From here on, the library counts the payload.
        drop(permit);
        if !job.has_room() {
            return Err(out_of_memory(self.node.memory(), Share::Jobs));
        }
        let Some(mover) = exchange.and_then(|own| own.mover.as_ref()) else {
            return result(headers, job.await);
        };
        // A client that has switched submits the job again at its new node.
        let ended = job.unless_recalled(mover.switched()).await;
        result(headers, ended.ok_or_else(Problem::draining)?)
    }

    /// Refuses a job at a limit; the result counts its request as a caller.
    fn admit_job(&self, queue: &RoleName) -> Result<[SemaphorePermit<'_>; 2], Problem> {
        let caller = self.admit_caller()?;
        if self.is_draining() && !self.jobs.admit_next_step(queue) {
            return Err(Problem::draining());
        }
        Ok(caller)
    }

    /// Sends a request's body as one part of a keyed job, and answers with the job's result.
    async fn send_part(&self, headers: &HeaderMap, job: KeyedJob, mut body: Incoming) -> ApiResult {
        // Parts have no order.
        drop(body.take_turn());
        let length = body.length();
        if length.is_some_and(|length| length <= BUFFERED_PART_BYTES_MAX as u64) {
            let (part, _permit) =
                body::read(body, BUFFERED_PART_BYTES_MAX, &self.new_work_budget).await?;
            return result(headers, job.submit_all(|| [part.clone()]).await);
        }
        let pieces = body::stream_after(Bytes::new(), body);
        let reader = Mutex::new(Some(StreamReader::new(pieces.fuse().boxed())));
        let open = move || {
            let reader = reader.lock().unwrap_or_else(PoisonError::into_inner).take();
            let detail = "the job starts over, and this node has not kept the part: post it again";
            future::ready(reader.ok_or_else(|| io::Error::new(PART_NOT_KEPT, detail)))
        };
        result(headers, job.submit_reader(open).await)
    }
}

impl Submission {
    fn parse(query: &Query, fields: &HeaderMap) -> Result<Self, Problem> {
        let wait = query.duration("wait")?.map(|wait| wait.min(WAIT_MAX));
        let mut options = JobOptions {
            priority: query.number("priority")?.unwrap_or_default(),
            attempts: query.number("attempts")?,
            back_off: query.parsed("back_off", parse_back_off)?,
            deadline: query.duration("deadline")?,
            timeout: query.duration("timeout")?,
            key: query.text("key").map(str::to_owned),
            parts: query.number("parts")?,
            part: query.text("part").map(str::to_owned),
            keep: keep_options(query, fields, wait.is_some())?,
        };
        let is_kept_by_default = wait.is_some() && options.keep.time_to_live.is_none();
        if is_kept_by_default {
            let kept = options.keep_unawaited(Spelling::Http);
            kept.map_err(Problem::malformed)?;
        }
        options.check(Spelling::Http).map_err(Problem::malformed)?;
        let frees_id = query.flag("free_id")?;
        if frees_id {
            let checked = options.keep.check_free_id(Spelling::Http);
            checked.map_err(Problem::malformed)?;
        }
        Ok(Submission {
            options,
            frees_id,
            wait,
            is_kept_by_default,
            headers: from_fields(fields)?,
        })
    }

    /// Explains a failed search for the keepers, which surprises a client that has not passed `keep`.
    pub(crate) fn without_keepers(&self, error: KeptError) -> Problem {
        if error == KeptError::NoKeepers && self.is_kept_by_default {
            let status = StatusCode::SERVICE_UNAVAILABLE;
            Problem::new(status, "no-keepers", JobOptions::NO_KEEPERS)
        } else {
            error.into()
        }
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

pub(crate) fn result(
    headers: &HeaderMap,
    outcome: Result<rolecast::JobResult, JobError>,
) -> Result<Response<Body>, Problem> {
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
