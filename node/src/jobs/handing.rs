//! One attempt of a kept message. The leading keeper is a client of the consumer's queue, and its log decides on retries.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use rolecast_membership::{NodeId, RoleName};
use rolecast_queue::FailedWorkers;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::backlog::{Backlog, QueuedJob};
use super::outcome::JobError;
use super::packet::{JobHeader, WorkerRequest};
use super::retry::AvoidList;
use super::submit::{Attempt, AttemptOutcome, is_dropped};
use crate::node::layer::Core;
use crate::runtime::clock::deadline_in;
use crate::{Channel, Headers};

/// Where a job lies on disk; see [`Job::kept`](super::Job::kept).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct KeptJob {
    /// The role that it was sent to.
    pub role: RoleName,
    /// Its position among that role's messages.
    pub position: u64,
    /// The sender's id for it, or else `ROLE@POSITION`. It is the same on every attempt.
    pub id: String,
    /// Its key, if it has one.
    pub key: Option<String>,
}

/// A kept message on its way to a worker.
pub(crate) struct Handout {
    pub(crate) queue: RoleName,
    pub(crate) origin: NodeId,
    pub(crate) kept: KeptJob,
    pub(crate) payload: Bytes,
    pub(crate) headers: Headers,
    pub(crate) attempt: u32,
    pub(crate) is_last: bool,
    pub(crate) priority: u8,
    /// See [`rolecast_kept::Delivery::fence`].
    pub(crate) fence: (u64, u64),
    /// The workers that have failed it, which it avoids.
    pub(crate) failed_workers: FailedWorkers,
}

/// A [`Handout`]'s place in the backlog.
pub(crate) struct Enqueued {
    backlog: Arc<Backlog>,
    queued: QueuedJob,
    since: Instant,
}

/// How the attempt has ended.
pub(crate) enum Handed {
    Done(NodeId, Bytes),
    Failed(String),
    Rejected(String),
    Lost(NodeId),
    /// No worker has begun it.
    Recalled,
}

/// The channel to the workers of a queue.
pub(crate) fn workers_of(core: &Core, queue: &RoleName) -> Channel {
    super::workers_channel(core, queue)
}

impl Handout {
    /// Takes its place in the queue's backlog. Tasks start in any order, so this comes before the message's task.
    pub(crate) fn enqueue(&self, core: &Core, since: Instant) -> Enqueued {
        let backlog = core.backlogs().of(core, &self.queue);
        let avoids = AvoidList::new(&self.failed_workers, self.is_last);
        let queued = backlog.enqueue(self.priority, since, avoids);
        Enqueued {
            backlog,
            queued,
            since,
        }
    }

    /// Waits for a free worker until `recalled` resolves, and sends it the job.
    ///
    /// `running` makes a guard for the time that a worker has it, and says whether it is the only such message; it returns `None` if the message must not be sent any more.
    pub(crate) async fn run<G>(
        &mut self,
        core: &Core,
        enqueued: Enqueued,
        recalled: impl Future<Output = ()>,
        running: impl Fn() -> Option<(G, bool)>,
    ) -> Handed {
        let Enqueued {
            backlog,
            mut queued,
            since,
        } = enqueued;
        let mut recalled = std::pin::pin!(recalled);
        loop {
            let slot = tokio::select! {
                biased;
                () = &mut recalled => None,
                slot = queued.wait() => slot,
            };
            drop(queued);
            let Some(slot) = slot else {
                return Handed::Recalled;
            };
            let Some((_running, is_alone)) = running() else {
                backlog.offer(*slot);
                return Handed::Recalled;
            };
            // A reused slot can race with a granted one, which would mix up the order for a worker that takes one at a time.
            let reuses_slot = !is_alone && slot.may_be_used_again();
            let header = JobHeader {
                attempt: self.attempt,
                priority: self.priority,
                is_awaited: true,
                is_granted: slot.is_granted,
                reserves_slot: reuses_slot,
            };
            let handed = match self.send(core, slot.worker, header).await {
                AttemptOutcome::Refused => {
                    queued = self.enqueue(core, since).queued;
                    continue;
                }
                AttemptOutcome::Done(result) => {
                    if reuses_slot {
                        backlog.reuse(*slot);
                    }
                    return Handed::Done(slot.worker, result);
                }
                AttemptOutcome::Rejected(JobError::Failed { reason, .. }) => {
                    Handed::Rejected(reason)
                }
                AttemptOutcome::Failed(JobError::Failed { reason, .. }) => Handed::Failed(reason),
                AttemptOutcome::Failed(_) | AttemptOutcome::Rejected(_) => {
                    Handed::Lost(slot.worker)
                }
            };
            backlog.record_failure(&mut self.failed_workers, slot.worker);
            return handed;
        }
    }

    async fn send(&self, core: &Core, worker: NodeId, header: JobHeader) -> AttemptOutcome {
        let attempt = Attempt {
            workers: workers_of(core, &self.queue),
            worker,
            header,
            retries: None,
            payload: &self.payload,
            headers: &self.headers,
            end_by: deadline_in(Duration::MAX),
        };
        let request =
            WorkerRequest::Kept(header, self.origin, Box::new(self.kept.clone()), self.fence);
        let reply = attempt.request(&request).await;
        if reply.as_ref().is_err_and(is_dropped) {
            // A worker of release `49012fe` gets a plain job.
            attempt.run().await
        } else {
            attempt.interpret(reply)
        }
    }
}
