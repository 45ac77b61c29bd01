//! Retries of a job whose client waited only until it was taken.
//!
//! The worker at which the job has failed becomes its client.
//! A worker that stops hands such jobs off to another one, since their back-off may be long.

use std::sync::Arc;
use std::time::Duration;

use rolecast_membership::NodeId;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, sleep_until};

use super::job::Content;
use super::packet::{JobHeader, JobReply, Retries, WorkerRequest, pack, send_reply, unpack};
use super::retry::{AvoidList, back_off};
use super::submit::{Attempt, AttemptOutcome, is_dropped};
use super::worker::{ReadyJob, WorkerState};
use crate::Responder;
use crate::node::layer::Core;
use crate::runtime::clock::deadline_in;

/// How long another worker may take to adopt a job.
const ADOPTED_WITHIN: Duration = Duration::from_secs(1);

/// A job that this worker is responsible for retrying.
pub(super) struct Detached {
    /// The header of the current attempt, or of the next one while the job waits.
    header: JobHeader,
    retries: Box<Retries>,
    content: Content,
    arrived: Instant,
    /// No attempt begins after this.
    end_by: Instant,
    /// Reserved before the job is accepted, so that a retry never lacks capacity.
    _permit: OwnedSemaphorePermit,
}

impl Detached {
    /// Returns `None` if this node has no capacity for the job.
    fn new(
        core: &Core,
        header: JobHeader,
        retries: Box<Retries>,
        content: Content,
    ) -> Option<Box<Self>> {
        let bytes = content.payload.len() + content.headers.encoded().len();
        Some(Box::new(Detached {
            _permit: core.backlogs().try_reserve(bytes)?,
            end_by: deadline_in(Duration::from_millis(retries.left_ms)),
            header,
            retries,
            content,
            arrived: Instant::now(),
        }))
    }

    /// Resubmits a job that failed at this worker, if it has an attempt and time left.
    pub(super) fn retry(mut self: Box<Self>, worker: &Arc<WorkerState>) {
        if self.header.attempt < self.retries.attempts {
            let core = &worker.core;
            if let Err(error) = core.check_sending(&worker.queue) {
                return tracing::warn!(%error, "a failed job whose client does not wait is not retried");
            }
            let pause = back_off(core, &self.retries.back_off, self.header.attempt);
            self.header.attempt += 1;
            let backlog = core.backlogs().of(core, &worker.queue);
            backlog.record_failure(&mut self.retries.failed_workers, core.id());
            if deadline_in(pause) < self.end_by {
                self.resubmit(worker, pause);
            }
        }
    }

    /// Submits the job after a pause.
    pub(super) fn resubmit(mut self: Box<Self>, worker: &Arc<WorkerState>, pause: Duration) {
        let due = deadline_in(pause);
        let unfinished = worker.core.delay_shutdown();
        let shared = Arc::clone(worker);
        // The daemon does not stop a program as idle while it has the job.
        let busy = worker.core.mark_busy();
        worker.core.spawn(async move {
            if !self.submit(&shared, due).await && !self.hand_off(&shared, due).await {
                tracing::warn!(
                    queue = %shared.queue, attempt = self.header.attempt,
                    "a job that was waiting for a retry is lost: this worker is stopping, and no other worker adopted it"
                );
            }
            drop(busy);
            drop(unfinished);
        });
    }

    /// Waits until a worker has taken the job or no attempt or time is left; returns false if this worker stops first.
    async fn submit(&mut self, worker: &WorkerState, due: Instant) -> bool {
        let core = &worker.core;
        let backlog = core.backlogs().of(core, &worker.queue);
        loop {
            let granted = async {
                backlog.pause_until(core, due).await;
                let is_last = self.header.attempt >= self.retries.attempts;
                let avoids = AvoidList::new(&self.retries.failed_workers, is_last);
                backlog
                    .enqueue(self.header.priority, self.arrived, avoids)
                    .wait()
                    .await
            };
            let slot = tokio::select! {
                biased;
                () = worker.stopped() => None,
                () = sleep_until(self.end_by) => return true,
                slot = granted => slot,
            };
            let Some(slot) = slot else {
                return false;
            };
            let attempt = Attempt {
                workers: super::workers_channel(core, &worker.queue),
                worker: slot.worker,
                header: JobHeader {
                    is_granted: slot.is_granted,
                    ..self.header
                },
                retries: Some(self.retries.until(self.end_by)),
                payload: &self.content.payload,
                headers: &self.content.headers,
                end_by: deadline_in(Duration::MAX),
            };
            match attempt.run().await {
                AttemptOutcome::Refused => {}
                AttemptOutcome::Failed(_) if self.header.attempt < self.retries.attempts => {
                    self.header.attempt += 1;
                }
                _ => return true,
            }
        }
    }

    /// Asks the other workers in turn to adopt the job; returns whether one has.
    async fn hand_off(&self, worker: &WorkerState, due: Instant) -> bool {
        let header = WorkerRequest::Adopt {
            header: self.header,
            retries: self.retries.until(self.end_by),
            pause_ms: due.saturating_duration_since(Instant::now()).as_millis() as u64,
        };
        let workers = super::workers_channel(&worker.core, &worker.queue);
        let job = pack(&header, &self.content.payload);
        let others = workers.holders().await.unwrap_or_default().into_iter();
        for other in others.filter(|other| *other != worker.core.id()) {
            match workers
                .request(job.clone())
                .headers(&self.content.headers)
                .to(other)
                .timeout(ADOPTED_WITHIN)
                .await
            {
                Ok(reply) if matches!(unpack(&reply.payload), Some((JobReply::Done, _))) => {
                    return true;
                }
                // If two workers adopted the job, it could exceed its attempts.
                Err(error) if error.may_have_arrived() && !is_dropped(&error) => return false,
                _ => {}
            }
        }
        false
    }
}

impl WorkerState {
    /// Accepts a detached job, if this node has the capacity to retry it.
    pub(super) fn receive_detached(
        self: &Arc<Self>,
        header: JobHeader,
        retries: Box<Retries>,
        content: Content,
        responder: Responder,
        now: Instant,
    ) {
        let from = retries.origin;
        let Some(detached) = Detached::new(&self.core, header, retries, content.clone()) else {
            self.lock().report.arrived += u64::from(header.is_granted);
            return send_reply(responder, &JobReply::Busy);
        };
        let job = ReadyJob::Single {
            header,
            content,
            from,
            responder,
            detached: Some(detached),
        };
        self.admit(job, now);
    }

    /// Whether a node may be a worker of this queue. An adopted job takes capacity that all queues of this node share, for as long as its sender says.
    pub(super) fn may_hand_off(&self, node: NodeId) -> bool {
        let workers = super::role(super::WORKER_PREFIX, &self.queue);
        workers.is_ok_and(|workers| self.core.rights_of(node).hold(&workers))
    }

    /// Takes over the retries of a job from a worker that is stopping.
    pub(super) fn adopt(
        self: &Arc<Self>,
        header: JobHeader,
        retries: Box<Retries>,
        pause: Duration,
        content: Content,
        responder: Responder,
    ) {
        let job = Detached::new(&self.core, header, retries, content);
        let Some(job) = job.filter(|_| !*self.is_stopped.borrow()) else {
            return send_reply(responder, &JobReply::Busy);
        };
        job.resubmit(self, pause);
        send_reply(responder, &JobReply::Done);
    }
}
