//! The parts of a keyed job, as a worker reads them over HTTP.
//!
//! A part is streamed once and not kept. The worker asks for each by its number, so that it cannot skip one whose response was lost.

use std::time::Duration;

use hyper::StatusCode;
use rolecast::{Job, Part, Parts};
use tokio::sync::Mutex;
use tokio::time::sleep;

use super::{JobUpdate, Jobs, WAIT_MIN, gone};
use crate::http::problem::Problem;

/// A node that is about to leave gives up a job for which no part has come for this long.
const PART_WITHIN: Duration = Duration::from_secs(5);

/// The answer to a request for a part.
pub(crate) enum NextPart {
    Arrived(Part),
    NotYet,
    /// The job has no further part.
    Complete,
}

pub(super) struct PartReader(Mutex<Reading>);

struct Reading {
    parts: Parts,
    /// How many parts were handed out.
    count: u64,
}

impl PartReader {
    pub(super) fn new(job: &Job) -> Self {
        PartReader(Mutex::new(Reading {
            parts: job.parts(),
            count: 0,
        }))
    }

    /// Cancel safe.
    async fn read(&self, index: u64) -> Result<NextPart, Problem> {
        let mut reading = self.0.lock().await;
        let next = reading.count + 1;
        if index != next {
            let detail = format!(
                "the next part is number {next}: parts are read in order and only once, so fail the job if one was lost"
            );
            return Err(Problem::new(StatusCode::CONFLICT, "wrong-part", detail));
        }
        match reading.parts.next().await {
            Some(part) => {
                reading.count = next;
                Ok(NextPart::Arrived(part))
            }
            None if reading.parts.is_complete() => Ok(NextPart::Complete),
            None => Err(gone()),
        }
    }
}

impl Jobs {
    /// Waits for the part of a job with this index, from 1. The request counts as a heartbeat. Cancel safe.
    pub(crate) async fn part(
        &self,
        number: u64,
        index: u64,
        wait: Duration,
    ) -> Result<NextPart, Problem> {
        self.heartbeat(number, Duration::ZERO).await?;
        let job = self.find(number)?;
        let is_draining = self.is_draining();
        let wait = if is_draining {
            PART_WITHIN
        } else {
            wait.max(WAIT_MIN)
        };
        tokio::select! {
            biased;
            () = job.updates.closed() => Err(gone()),
            part = job.parts.read(index) => part,
            () = self.draining(), if !is_draining => Ok(NextPart::NotYet),
            () = sleep(wait) => {
                if !is_draining {
                    return Ok(NextPart::NotYet);
                }
                self.send_update(number, JobUpdate::Requeue).await?;
                Err(gone())
            }
        }
    }
}
