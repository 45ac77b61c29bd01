//! Retries of a job whose client waited only until it was taken.
//!
//! The worker at which the job has failed becomes its client.
//! A worker that stops passes such jobs on to another one, since their pauses may be long.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, sleep_until};

use super::packet::{JobEnd, JobHead, Retries, ToWorker, answer, pack, unpack};
use super::retry::{Avoids, back_off};
use super::submit::{Attempt, Handed, is_dropped};
use super::worker::{Desk, Waiting};
use crate::Responder;
use crate::node::layer::Core;
use crate::runtime::clock::deadline_in;

/// How long another worker may take to adopt a job.
const ADOPTED_WITHIN: Duration = Duration::from_secs(1);

/// A job whose further attempts are this worker's business.
pub(super) struct Detached {
    /// Of its present attempt, or of the next one while it waits.
    head: JobHead,
    retries: Box<Retries>,
    payload: Bytes,
    arrived: Instant,
    /// No attempt begins after this.
    end_by: Instant,
    /// Reserved before the job is taken, so that a retry never lacks room.
    _room: OwnedSemaphorePermit,
}

impl Detached {
    /// `None` if this node has no room for the job.
    fn new(core: &Core, head: JobHead, retries: Box<Retries>, payload: Bytes) -> Option<Box<Self>> {
        Some(Box::new(Detached {
            _room: core.backlogs().try_reserve(payload.len())?,
            end_by: deadline_in(Duration::from_millis(retries.left_ms)),
            head,
            retries,
            payload,
            arrived: Instant::now(),
        }))
    }

    /// The job has failed at this worker: submits it again, if it has an attempt and time left.
    pub(super) fn retry(mut self: Box<Self>, desk: &Arc<Desk>) {
        if self.head.attempt < self.retries.attempts {
            let core = &desk.core;
            let pause = back_off(core, &self.retries.back_off, self.head.attempt);
            self.head.attempt += 1;
            let backlog = core.backlogs().of(core, &desk.queue);
            backlog.note_failure(&mut self.retries.failed_at, core.id());
            if deadline_in(pause) < self.end_by {
                self.resubmit(desk, pause);
            }
        }
    }

    /// Submits the job after a pause.
    pub(super) fn resubmit(mut self: Box<Self>, desk: &Arc<Desk>, pause: Duration) {
        let (due, unfinished) = (deadline_in(pause), desk.core.delay_shutdown());
        let worker = Arc::clone(desk);
        // The daemon does not stop a program as idle while it has the job.
        let busy = desk.core.mark_busy();
        desk.core.spawn(async move {
            if !self.submit(&worker, due).await && !self.pass_on(&worker, due).await {
                tracing::warn!(
                    queue = %worker.queue, attempt = self.head.attempt,
                    "a job that waited for its next attempt is lost: this worker stops, and no other one has adopted it"
                );
            }
            drop(busy);
            drop(unfinished);
        });
    }

    /// Waits until a worker has taken the job or no attempt or time is left; returns false if this worker stops first.
    async fn submit(&mut self, desk: &Desk, due: Instant) -> bool {
        let core = &desk.core;
        let backlog = core.backlogs().of(core, &desk.queue);
        loop {
            let turn = async {
                backlog.pause_until(core, due).await;
                let is_last = self.head.attempt >= self.retries.attempts;
                let avoids = Avoids::new(&self.retries.failed_at, is_last);
                backlog
                    .enter(self.head.priority, self.arrived, avoids)
                    .wait()
                    .await
            };
            let slot = tokio::select! {
                biased;
                () = desk.stopped() => None,
                () = sleep_until(self.end_by) => return true,
                slot = turn => slot,
            };
            let Some(slot) = slot else {
                return false;
            };
            let attempt = Attempt {
                workers: super::workers(core, &desk.queue),
                worker: slot.worker,
                head: JobHead {
                    is_granted: slot.is_granted,
                    ..self.head
                },
                retries: Some(self.retries.until(self.end_by)),
                payload: &self.payload,
                end_by: deadline_in(Duration::MAX),
            };
            match attempt.hand_over().await {
                Handed::Refused => {}
                Handed::Failed(_) if self.head.attempt < self.retries.attempts => {
                    self.head.attempt += 1;
                }
                _ => return true,
            }
        }
    }

    /// Asks the other workers in turn to adopt the job; returns whether one has.
    async fn pass_on(&self, desk: &Desk, due: Instant) -> bool {
        let head = ToWorker::Adopt {
            head: self.head,
            retries: self.retries.until(self.end_by),
            pause_ms: due.saturating_duration_since(Instant::now()).as_millis() as u64,
        };
        let (workers, job) = (
            super::workers(&desk.core, &desk.queue),
            pack(&head, &self.payload),
        );
        let others = workers.holders().await.unwrap_or_default().into_iter();
        for other in others.filter(|other| *other != desk.core.id()) {
            match workers
                .request(job.clone())
                .to(other)
                .timeout(ADOPTED_WITHIN)
                .await
            {
                Ok(reply) if matches!(unpack(&reply.payload), Some((JobEnd::Done, _))) => {
                    return true;
                }
                // Two workers that both have it would exceed its attempts.
                Err(error) if error.may_have_arrived() && !is_dropped(&error) => return false,
                _ => {}
            }
        }
        false
    }
}

impl Desk {
    /// Accepts a detached job, if this node has the capacity to retry it.
    pub(super) fn receive_detached(
        self: &Arc<Self>,
        head: JobHead,
        retries: Box<Retries>,
        payload: Bytes,
        responder: Responder,
        now: Instant,
    ) {
        let from = retries.origin;
        let Some(detached) = Detached::new(&self.core, head, retries, payload.clone()) else {
            self.state().report.arrived += u64::from(head.is_granted);
            return answer(responder, &JobEnd::Busy);
        };
        let job = Waiting::Single {
            head,
            payload,
            from,
            responder,
            detached: Some(detached),
        };
        self.take_in(job, now);
    }

    /// Takes over the retries of a job from a worker that is stopping.
    pub(super) fn adopt(
        self: &Arc<Self>,
        head: JobHead,
        retries: Box<Retries>,
        pause: Duration,
        payload: Bytes,
        responder: Responder,
    ) {
        let job = Detached::new(&self.core, head, retries, payload);
        let Some(job) = job.filter(|_| !*self.stops.borrow()) else {
            return answer(responder, &JobEnd::Busy);
        };
        job.resubmit(self, pause);
        answer(responder, &JobEnd::Done);
    }
}
