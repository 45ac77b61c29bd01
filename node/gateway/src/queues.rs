//! The resources with which a worker takes a job and ends it.

use std::time::Duration;

use hyper::Response;
use hyper::body::Incoming;
use hyper::header::{HeaderMap, HeaderName};
use rolecast::RoleName;
use serde_json::json;
use tokio::time::{Instant, sleep_until};

use crate::api::{Answer, Api, BODY_BYTES_MAX, WAIT_MAX, accepts, nothing, object, typed};
use crate::body::{self, Body};
use crate::describe;
use crate::jobs::{End, Take};
use crate::problem::Problem;
use crate::query::Query;
use crate::units::{parse_duration, parse_rate};

/// A worker is taken to be alive for so long, unless it asks for another time.
const ALIVE_FOR: Duration = Duration::from_secs(600);

const JOB: HeaderName = HeaderName::from_static("rolecast-job");
const ATTEMPT: HeaderName = HeaderName::from_static("rolecast-attempt");

impl Api {
    pub(crate) async fn take(
        &self,
        headers: &HeaderMap,
        queue: RoleName,
        query: &Query,
    ) -> Result<Answer, Problem> {
        let take = Take {
            wait: query.duration("wait")?.unwrap_or_default().min(WAIT_MAX),
            alive: query.duration("alive")?.unwrap_or(ALIVE_FOR),
            time_limit: query.parsed("time_limit", parse_duration)?,
            interval: query.parsed("rate", parse_rate)?,
        };
        let until = Instant::now() + take.wait;
        let wants_bytes = accepts(headers, "application/octet-stream");
        let taken = self.jobs.take(&queue, take, |number, job| {
            let mut response = match wants_bytes {
                true => typed("application/octet-stream", job.payload().clone()),
                false => {
                    let mut taken = json!({
                        "job": number, "attempt": job.attempt(), "priority": job.priority(),
                        "origin": job.origin().to_hex(),
                    });
                    describe::add_payload(&mut taken, job.payload());
                    object(&taken)
                }
            };
            let headers = response.headers_mut();
            headers.insert(JOB, number.into());
            headers.insert(ATTEMPT, job.attempt().into());
            response
        });
        let taken = tokio::select! {
            biased;
            () = self.stopping() => None,
            taken = taken => Some(taken),
        };
        let Some(taken) = taken.filter(|taken| taken.is_ok() || !self.is_stopping()) else {
            // To an instance that is being stopped, the queue is empty.
            sleep_until(until).await;
            return Ok((nothing(), None));
        };
        Ok(match taken? {
            Some((handed, response)) => (response, Some(handed)),
            None => (nothing(), None),
        })
    }

    pub(crate) async fn end_job(
        &self,
        number: u64,
        end: &str,
        body: Incoming,
    ) -> Result<Response<Body>, Problem> {
        if end == "alive" {
            self.jobs.stay(number).await?;
            return Ok(nothing());
        }
        let (said, _room) = body::read(body, BODY_BYTES_MAX, &self.room).await?;
        let end = match end {
            "done" => End::Done(said),
            "back" => End::Undone,
            "reject" => End::Rejected(String::from_utf8_lossy(&said).into_owned()),
            _ => End::Failed(String::from_utf8_lossy(&said).into_owned()),
        };
        self.jobs.end(number, end).await?;
        Ok(nothing())
    }
}
