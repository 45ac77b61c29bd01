//! One attempt of a job, and what its client remembers of those that have failed.

use std::time::Duration;

use bytes::Bytes;
use rolecast_membership::NodeId;
use rolecast_protocol::Refusal;
use rolecast_queue::canary::{Canary, is_planted};
use rolecast_queue::{BackOff, FailedAt};
use tokio::time::Instant;

use super::outcome::JobError;
use super::packet::{
    JobEnd, JobHead, REASON_BYTES_MAX, REJECTED, Retries, ToWorker, pack, shorten, unpack,
};
use crate::error::{NotSent, SendError};
use crate::node::layer::Core;
use crate::runtime::clock::deadline_in;
use crate::{Channel, HolderChange};

/// How often a job is tried unless it says otherwise.
pub(super) const ATTEMPTS: u32 = 3;
/// A worker that this node does not see within this time has gone.
const SEEN_WITHIN: Duration = Duration::from_millis(500);
/// How long a retry waits for a worker that has not failed it. The last attempt waits as long as there is one.
const AVOIDS_FOR: Duration = Duration::from_secs(10);
/// The pause after a worker has refused a detached job, which it does for as long as its node has no room for retries.
const REFUSED_PAUSE: Duration = Duration::from_millis(10);

/// The pause after so many failures, with jitter that follows from the node's id, so that a simulation repeats it.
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
pub(super) struct Avoids {
    failed_at: FailedAt,
    until: Instant,
}

impl Avoids {
    /// For a job that begins to wait at this moment.
    pub(super) fn new(failed_at: &FailedAt, is_last: bool) -> Option<Box<Self>> {
        let avoids = Avoids {
            failed_at: failed_at.clone(),
            until: deadline_in(if is_last { Duration::MAX } else { AVOIDS_FOR }),
        };
        let is_ignored = failed_at.is_empty() || is_planted(Canary::AnyWorkerRetries);
        (!is_ignored).then(|| Box::new(avoids))
    }

    /// The workers that it still avoids.
    pub(super) fn workers(&self) -> Option<&FailedAt> {
        (Instant::now() < self.until).then_some(&self.failed_at)
    }
}

/// One attempt, on its way to a worker.
pub(super) struct Attempt<'a> {
    pub(super) workers: Channel,
    pub(super) worker: NodeId,
    pub(super) head: JobHead,
    /// Set if the worker is to see to the further attempts.
    pub(super) retries: Option<Box<Retries>>,
    pub(super) payload: &'a [u8],
    pub(super) end_by: Instant,
}

/// What has become of one attempt.
pub(super) enum Handed {
    Done(Bytes),
    /// The worker has not begun with it.
    Refused,
    Failed(JobError),
    /// It has failed, and is not to be tried again.
    Rejected(JobError),
}

impl Attempt<'_> {
    /// Gives the job to the worker, and waits for its end.
    pub(super) async fn hand_over(mut self) -> Handed {
        if let Some(retries) = self.retries.take() {
            let reply = self.request(&ToWorker::Detached(self.head, retries)).await;
            if !reply.as_ref().is_err_and(is_dropped) {
                let handed = self.interpret(reply);
                if matches!(handed, Handed::Refused) {
                    self.workers.core().pause(REFUSED_PAUSE).await;
                }
                return handed;
            }
            tracing::warn!(worker = %self.worker, "the worker is too old to retry a job that its client does not wait for");
        }
        self.interpret(self.request(&ToWorker::Job(self.head)).await)
    }

    async fn request(&self, head: &ToWorker) -> Result<Bytes, SendError> {
        let (workers, job) = (&self.workers, pack(head, self.payload));
        let within = || self.end_by.saturating_duration_since(Instant::now());
        let request = || {
            workers
                .request(job.clone())
                .to(self.worker)
                .timeout(within())
        };
        let mut reply = request().await;
        if let Err(SendError::NotSent(NotSent::NoHolder { .. })) = reply {
            is_seen(workers, self.worker).await;
            reply = request().await;
        }
        reply.map(|reply| reply.payload)
    }

    fn interpret(&self, reply: Result<Bytes, SendError>) -> Handed {
        let (worker, attempts) = (self.worker, self.head.attempt);
        let failed = |reason: String| JobError::Failed {
            worker,
            attempts,
            reason: shorten(reason, REASON_BYTES_MAX),
        };
        match reply {
            Ok(reply) => match unpack::<JobEnd>(&reply) {
                Some((JobEnd::Done, payload)) => Handed::Done(payload),
                Some((JobEnd::Failed(reason), rest)) if rest == REJECTED => {
                    Handed::Rejected(failed(reason))
                }
                Some((JobEnd::Failed(reason), _)) => Handed::Failed(failed(reason)),
                Some(_) => Handed::Refused,
                None => Handed::Failed(failed("the worker's answer is malformed".to_owned())),
            },
            Err(error) if is_dropped(&error) => Handed::Failed(failed(DROPPED.to_owned())),
            Err(error) if error.is_timeout() => Handed::Failed(JobError::TooLate {
                may_have_run: error.may_have_arrived() || attempts > 1,
            }),
            Err(error) if error.may_have_arrived() && !is_planted(Canary::LostIsRefused) => {
                Handed::Failed(JobError::WorkerLost { worker, attempts })
            }
            Err(_) => Handed::Refused,
        }
    }
}

/// The reason of a job that its program has not ended.
pub(super) const DROPPED: &str = "the worker's program dropped the job without a result";

/// Whether the worker has dropped a request unanswered.
pub(super) fn is_dropped(error: &SendError) -> bool {
    matches!(
        error,
        SendError::Refused {
            reason: Refusal::Dropped,
            ..
        }
    )
}

/// Whether a worker is there, or comes at once: the dispatcher may have heard of it before this node.
pub(super) async fn is_seen(workers: &Channel, worker: NodeId) -> bool {
    let is_seen = async {
        let mut changes = workers.holder_changes().ok()?;
        while changes.next().await? != HolderChange::Came(worker) {}
        Some(())
    };
    let seen = workers
        .core()
        .timeout_at(deadline_in(SEEN_WITHIN), is_seen)
        .await;
    seen.flatten().is_some()
}
