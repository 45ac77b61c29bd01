//! When and where a failed job is retried.

use std::time::Duration;

use rolecast_queue::canary::{Canary, is_planted};
use rolecast_queue::{BackOff, FailedWorkers};
use tokio::time::Instant;

use super::outcome::JobError;
use crate::node::layer::Core;
use crate::runtime::clock::deadline_in;

/// The default for the maximum number of attempts.
pub(super) const DEFAULT_ATTEMPTS: u32 = 3;
/// How long a retry waits for a worker that has not failed it. The last attempt waits as long as there is one.
const AVOIDS_FOR: Duration = Duration::from_secs(10);

/// The pause after this many failures. The jitter derives from the node's id, so that simulations are repeatable.
pub(super) fn back_off(core: &Core, back_off: &BackOff, failures: u32) -> Duration {
    let id = core.id();
    let seed = id
        .as_bytes()
        .iter()
        .fold(core.unique_number(), |seed, byte| {
            seed.rotate_left(8) ^ u64::from(*byte)
        });
    // Fibonacci hashing spreads consecutive numbers evenly.
    let random = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 48;
    back_off.pause(failures, random as u16)
}

/// The workers that a waiting job avoids.
#[derive(Clone, Debug)]
pub(super) struct AvoidList {
    failed_workers: FailedWorkers,
    until: Instant,
}

impl AvoidList {
    /// The list for a job that is being queued; `None` if it avoids no worker.
    pub(super) fn new(failed_workers: &FailedWorkers, is_last: bool) -> Option<Box<Self>> {
        if is_planted(Canary::AnyWorkerRetries) {
            return None;
        }
        if failed_workers.is_empty() {
            return None;
        }
        Some(Box::new(AvoidList {
            failed_workers: failed_workers.clone(),
            until: deadline_in(if is_last { Duration::MAX } else { AVOIDS_FOR }),
        }))
    }

    /// The avoided workers; `None` once the list has expired.
    pub(super) fn workers(&self) -> Option<&FailedWorkers> {
        (Instant::now() < self.until).then_some(&self.failed_workers)
    }
}

/// The failed attempts of a job.
#[derive(Default)]
pub(super) struct Failures {
    pub(super) count: u32,
    pub(super) failed_workers: FailedWorkers,
    /// The last failure that has a reason.
    pub(super) last: Option<JobError>,
}

impl Failures {
    pub(super) fn at_timeout(&self, during: Option<u32>) -> JobError {
        let last = self.last.clone();
        last.map_or(JobError::TooLate { may_have_run: true }, |last| {
            last.at_timeout(during)
        })
    }
}
