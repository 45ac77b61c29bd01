//! The resources with which a worker takes a job and ends it.

use std::time::Duration;

use futures_util::{FutureExt as _, stream};
use hyper::body::Incoming;
use hyper::header::{CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue};
use hyper::{Response, StatusCode};
use rolecast::{Job, Part, RoleName};
use rolecast_usage::units::{parse_duration, parse_rate};
use serde_json::json;
use tokio::time::{Instant, sleep_until};

use crate::api::kept;
use crate::api::kept::ConsumerTake;
use crate::api::{Api, Handled, NODE, WAIT_MAX, accepts, no_content, object, raw};
use crate::describe;
use crate::http::body::BODY_BYTES_MAX;
use crate::http::body::{self, Body};
use crate::http::problem::Problem;
use crate::http::query::{Query, WHERE};
use crate::jobs::parts::NextPart;
use crate::jobs::{EndJob, Handoff, TakeOptions, WAIT_MIN};

/// The heartbeat timeout of a worker that does not set `alive`.
const DEFAULT_HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(600);

/// The parameters of a `take`.
pub(crate) const PARAMETERS: [&str; 13] = [
    "wait",
    "parts",
    "alive",
    "time_limit",
    "rate",
    "as",
    WHERE,
    "attempts",
    "back_off",
    "in_order",
    "from",
    "since",
    "new",
];

const JOB: HeaderName = HeaderName::from_static("rolecast-job");
const ATTEMPT: HeaderName = HeaderName::from_static("rolecast-attempt");

impl Api {
    pub(crate) async fn take(
        &self,
        headers: &HeaderMap,
        queue: RoleName,
        query: &Query,
    ) -> Result<Handled, Problem> {
        let options = TakeOptions {
            wait: query.duration("wait")?.unwrap_or_default().min(WAIT_MAX),
            heartbeat_timeout: query
                .duration("alive")?
                .unwrap_or(DEFAULT_HEARTBEAT_TIMEOUT),
            time_limit: query.parsed("time_limit", parse_duration)?,
            interval: query.parsed("rate", parse_rate)?,
            reads_parts: query.flag("parts")?,
        };
        let mut consumer = self.consumer_take(&queue, query).await?;
        let until = Instant::now() + options.wait;
        let wants_bytes = accepts(headers, "application/octet-stream");
        let describe = |number, job: &Job| job_response(number, job, wants_bytes);
        let taken = async {
            match &mut consumer {
                Some(consumer) => self.take_kept(consumer, options, describe).await,
                None => self.jobs.take(&queue, options, (), describe).await,
            }
        };
        let taken = tokio::select! {
            biased;
            () = self.stopping() => None,
            taken = taken => Some(taken),
        };
        let Some(taken) = taken.filter(|taken| taken.is_ok() || !self.is_stopping()) else {
            // To an instance that is being stopped, the queue is empty.
            sleep_until(until).await;
            return Ok((no_content(), None));
        };
        let (mut response, handoff) = match taken? {
            Some((handoff, response)) => (response, Some(handoff)),
            None => (no_content(), None),
        };
        if let Some(consumer) = consumer {
            consumer.add_fields(response.headers_mut());
        }
        Ok((response, handoff))
    }

    /// Takes a consumer's next message. It polls the queue only while the take is admitted.
    async fn take_kept<T>(
        &self,
        consumer: &mut ConsumerTake,
        mut options: TakeOptions,
        describe: impl Fn(u64, &Job) -> T + Copy,
    ) -> Result<Option<(Handoff, T)>, Problem> {
        let until = Instant::now() + options.wait.max(WAIT_MIN);
        let queue = consumer.queue().clone();
        loop {
            let presence = tokio::select! {
                biased;
                () = self.jobs.draining() => return Err(Problem::draining()),
                presence = consumer.admitted(until) => presence?,
            };
            if presence.is_none() {
                return Ok(None);
            }
            options.wait = until.saturating_duration_since(Instant::now());
            tokio::select! {
                biased;
                taken = self.jobs.take(&queue, options, presence, describe) => return taken,
                () = consumer.displaced() => {}
            }
        }
    }

    pub(crate) async fn heartbeat(
        &self,
        number: u64,
        query: &Query,
    ) -> Result<Response<Body>, Problem> {
        let wait = query.duration("wait")?.unwrap_or_default().min(WAIT_MAX);
        self.jobs.heartbeat(number, wait).await?;
        Ok(no_content())
    }

    pub(crate) async fn read_part(
        &self,
        number: u64,
        index: u64,
        query: &Query,
    ) -> Result<Response<Body>, Problem> {
        let wait = query.duration("wait")?.unwrap_or_default().min(WAIT_MAX);
        let mut response = no_content();
        match self.jobs.part(number, index, wait).await? {
            NextPart::Arrived(part) => response = part_response(part),
            NextPart::NotYet => *response.status_mut() = StatusCode::ACCEPTED,
            NextPart::Complete => {}
        }
        Ok(response)
    }

    pub(crate) async fn list_jobs(&self, queue: &RoleName) -> Result<Response<Body>, Problem> {
        let jobs = self.node.queue(queue.as_str()).jobs().await?;
        let jobs = jobs.iter().map(|job| describe::job(queue.as_str(), job));
        Ok(object(&json!({ "jobs": Vec::from_iter(jobs) })))
    }

    pub(crate) async fn end_job(
        &self,
        number: u64,
        end: &str,
        body: Incoming,
    ) -> Result<Response<Body>, Problem> {
        let (payload, _permit) = body::read(body, BODY_BYTES_MAX, &self.budget).await?;
        let reason = |payload: &[u8]| String::from_utf8_lossy(payload).into_owned();
        let end: EndJob = match end {
            "done" => Box::new(move |job| job.done(payload).boxed()),
            "reject" => Box::new(move |job| job.reject(reason(&payload)).boxed()),
            "back" => Box::new(|job| {
                job.give_back();
                std::future::ready(Ok(())).boxed()
            }),
            _ => Box::new(move |job| job.failed(reason(&payload)).boxed()),
        };
        self.jobs.end(number, end).await?;
        Ok(no_content())
    }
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
    fields.insert(NODE, origin.expect("it has hexadecimal digits"));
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
        let mut taken = json!({
            "job": number, "attempt": job.attempt(), "priority": job.priority(),
            "origin": job.origin().to_hex(), "headers": describe::headers(job.headers()),
        });
        if let Some(kept) = job.kept() {
            taken["position"] = kept.position.into();
            taken["id"] = json!(kept.id);
            taken["key"] = json!(kept.key);
            taken["group"] = json!(kept.group);
        }
        if let Some(key) = job.key() {
            taken["job_key"] = key.into();
        }
        describe::add_payload(&mut taken, job.payload());
        object(&taken)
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
