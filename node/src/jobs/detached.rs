//! Retries of a job whose client waited only until it was taken.
//!
//! The worker at which the job has failed becomes its client.
//! A worker that stops hands such jobs off to another one, since their back-off may be long.

use std::sync::Arc;
use std::time::Duration;

use rolecast_membership::NodeId;
use rolecast_queue::{Decision, JobPhase, Lifecycle, Outcome, RetryPolicy};
use tokio::time::{Instant, sleep_until};

use super::attempt::{Attempt, Holder, is_dropped};
use super::backlog::Paused;
use super::capacity::JobPermit;
use super::job::Content;
use super::packet::{
    Address, JobHeader, JobReply, Retries, WorkerRequest, pack, send_reply, unpack,
};
use super::worker::{Client, ReadyJob, WorkerState};
use crate::Responder;
use crate::runtime::clock::deadline_in;

/// How long another worker may take to adopt a job.
const ADOPTED_WITHIN: Duration = Duration::from_secs(1);

/// A job that this worker is responsible for retrying.
pub(super) struct Detached {
    lifecycle: Lifecycle,
    priority: u8,
    /// The node that submitted it.
    origin: NodeId,
    policy: RetryPolicy,
    content: Content,
    arrived: Instant,
    /// No attempt begins after this.
    end_by: Instant,
    /// Reserved before the job is accepted, so that a retry never lacks capacity.
    _permit: JobPermit,
}

impl Detached {
    /// Returns `None` if this node has no capacity for the job.
    fn new(
        worker: &WorkerState,
        header: JobHeader,
        retries: Retries,
        content: Content,
    ) -> Option<Box<Self>> {
        let bytes = content.payload.len() + content.headers.encoded().len();
        let policy = RetryPolicy::in_memory(Some(retries.attempts), Some(retries.back_off));
        let failures = header.attempt.saturating_sub(1);
        let backlog = worker.core.backlogs().of(&worker.core, &worker.queue);
        Some(Box::new(Detached {
            _permit: JobPermit::try_new(backlog, bytes).ok()?,
            end_by: deadline_in(Duration::from_millis(retries.left_ms)),
            lifecycle: Lifecycle::resume(
                policy,
                failures,
                failures * u32::from(content.is_suspect),
                retries.failed_workers,
                content.is_suspect,
            ),
            priority: header.priority,
            origin: retries.origin,
            policy,
            content,
            arrived: Instant::now(),
        }))
    }

    /// Ends the attempt at this worker, and submits the job again if its lifecycle says so.
    pub(super) fn end_attempt(mut self: Box<Self>, worker: &Arc<WorkerState>, outcome: Outcome) {
        let core = &worker.core;
        self.lifecycle.on_granted(worker.id);
        let backlog = core.backlogs().of(core, &worker.queue);
        let pause = match backlog.decide(core, &mut self.lifecycle, outcome) {
            Decision::Retry(pause) => pause,
            Decision::Requeue => Duration::ZERO,
            Decision::Finish(_) | Decision::GiveUp => return,
        };
        if let Err(error) = core.check_sending(&worker.queue) {
            tracing::warn!(%error, "a failed job whose client does not wait is not retried");
        } else if deadline_in(pause) < self.end_by {
            self.resubmit(worker, pause);
        }
    }

    /// Submits the job after a pause.
    fn resubmit(mut self: Box<Self>, worker: &Arc<WorkerState>, pause: Duration) {
        let mut due = deadline_in(pause);
        let unfinished = worker.core.delay_shutdown();
        let shared = Arc::clone(worker);
        // The daemon does not stop a program as idle while it has the job.
        let busy = worker.core.mark_busy();
        worker.core.spawn(async move {
            let mut worker = Some(Arc::clone(&shared));
            while let Some(own) = &worker
                && !self.submit(own, &mut due).await
            {
                let is_closed = *shared.core.watch_closed().borrow();
                worker = shared.crew.any_running().filter(|_| !is_closed);
            }
            if worker.is_none() && !self.hand_off(&shared, due).await {
                tracing::warn!(
                    queue = %shared.queue, attempt = self.lifecycle.attempt(),
                    "a job that was waiting for a retry is lost: this worker is stopping, and no other worker adopted it"
                );
            }
            drop(busy);
            drop(unfinished);
        });
    }

    /// Waits until a worker has taken the job or no attempt or time is left; returns false if this worker stops first.
    async fn submit(&mut self, worker: &WorkerState, due: &mut Instant) -> bool {
        let core = &worker.core;
        let backlog = core.backlogs().of(core, &worker.queue);
        loop {
            let granted = async {
                let pause = due.saturating_duration_since(Instant::now());
                let mut paused = Paused::new(&self.lifecycle, self.priority, self.origin, pause);
                // A job that another worker has handed off has lost the rest of its past.
                paused.job.status.phase = JobPhase::Retrying;
                backlog.pause(core, paused, self.end_by).await;
                let restriction = Some(self.lifecycle.restriction());
                backlog
                    .enqueue(self.priority, self.arrived, restriction)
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
            self.lifecycle.on_granted(slot.worker);
            let attempt = Attempt {
                core,
                backlog: &backlog,
                slot: *slot,
                number: self.lifecycle.attempt(),
                priority: self.priority,
                restriction: self.lifecycle.restriction(),
                begin_by: Some(self.end_by),
                holder: Holder::Worker(self.retries()),
                payload: &self.content.payload,
                headers: &self.content.headers,
                end_by: None,
                waited: None,
            };
            let outcome = attempt.run().await;
            match backlog.decide(core, &mut self.lifecycle, outcome) {
                Decision::Retry(pause) => *due = deadline_in(pause),
                Decision::Requeue => {}
                Decision::Finish(_) | Decision::GiveUp => return true,
            }
        }
    }

    /// What the next worker needs to take the job's lifecycle over.
    fn retries(&self) -> Box<Retries> {
        let retries = Retries {
            origin: self.origin,
            attempts: self.policy.attempts,
            back_off: self.policy.back_off,
            failed_workers: self.lifecycle.restriction().failed_workers.clone(),
            left_ms: u64::MAX,
        };
        retries.until(self.end_by)
    }

    /// Asks the workers of other nodes in turn to adopt the job; returns whether one has.
    async fn hand_off(&self, worker: &WorkerState, due: Instant) -> bool {
        let header = WorkerRequest::Adopt {
            header: JobHeader {
                address: Address::default(),
                attempt: self.lifecycle.attempt(),
                priority: self.priority,
                is_awaited: false,
                is_granted: true,
                reserves_slot: false,
            },
            retries: self.retries(),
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
                Ok(reply) if matches!(unpack(reply.payload.clone()), Some((JobReply::Done, _))) => {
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
        retries: Retries,
        content: Content,
        responder: Responder,
        now: Instant,
    ) {
        let from = retries.origin;
        let Some(detached) = Detached::new(self, header, retries, content.clone()) else {
            self.inner.lock().on_arrived(header, &content);
            self.changed.notify_one();
            return send_reply(responder, &JobReply::Busy);
        };
        let job = ReadyJob {
            header,
            content,
            from,
            client: Client::Single(responder, Some(detached)),
        };
        self.admit(job, now);
    }

    /// Takes over the retries of a job from a worker that is stopping.
    pub(super) fn adopt(
        self: &Arc<Self>,
        header: JobHeader,
        retries: Retries,
        pause: Duration,
        content: Content,
        responder: Responder,
    ) {
        let job = Detached::new(self, header, retries, content);
        let Some(job) = job.filter(|_| !*self.is_stopped.borrow()) else {
            return send_reply(responder, &JobReply::Busy);
        };
        job.resubmit(self, pause);
        send_reply(responder, &JobReply::Done);
    }
}
