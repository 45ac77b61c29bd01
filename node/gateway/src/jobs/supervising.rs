//! One job, from when a worker over HTTP takes it until it has ended.

use std::pin::pin;
use std::time::Duration;

use futures_util::future::OptionFuture;
use rolecast::internal::{AttemptOutcome, JobExt as _, watch};
use rolecast::{Job, ReplyError};
use tokio::sync::{mpsc, oneshot};
use tokio::time::sleep;

use super::takes::Take;

/// How long a worker has to end a kept job without an order that was cancelled.
const WINDS_UP_WITHIN: Duration = Duration::from_secs(10);

pub(super) enum JobUpdate {
    /// The worker is still working on the job.
    Heartbeat,
    /// The worker did not receive the job.
    Requeue,
}

/// How a worker has ended its job.
pub(super) struct JobEnd {
    pub(super) outcome: AttemptOutcome,
    pub(super) answer: oneshot::Sender<Result<(), ReplyError>>,
}

/// Why a job is over for a worker that has not ended it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Stop {
    Cancelled,
    Overdue(Duration),
    Silent,
    Abandoned,
    /// The node leaves, and the worker goes on through another one.
    Detached,
}

pub(super) struct Supervisor {
    pub(super) take: Take,
    pub(super) heartbeat_timeout: Duration,
    pub(super) time_limit: Option<Duration>,
    pub(super) updates: mpsc::Receiver<JobUpdate>,
    pub(super) ends: mpsc::Receiver<JobEnd>,
    pub(super) is_abandoned: watch::Receiver<bool>,
    /// `None` if the job cannot outlive the node.
    pub(super) is_detaching: Option<watch::Receiver<bool>>,
}

impl Supervisor {
    /// Holds a job until its worker ends it. Returns it if it has to be [wound up](Self::wind_up) instead.
    pub(super) async fn watch(&mut self, job: Job) -> Option<(Job, Stop)> {
        let limit = self.time_limit.unwrap_or(Duration::MAX);
        let mut overdue = pin!(sleep(limit));
        let mut is_received = false;
        loop {
            let update = tokio::select! {
                biased;
                () = &mut overdue, if self.time_limit.is_some() => return Some((job, Stop::Overdue(limit))),
                // Updates come before ends, so that a heartbeat that was sent before an end has set `is_received`.
                update = self.updates.recv() => update.unwrap_or(JobUpdate::Requeue),
                Some(end) = self.ends.recv() => {
                    // The worker has begun this job, so it must not be requeued if it may run only once.
                    if is_received && matches!(end.outcome, AttemptOutcome::Interrupted { .. }) {
                        job.interrupt();
                        // The worker may have disconnected.
                        let _ = end.answer.send(Ok(()));
                    } else {
                        self.finish(job, end).await;
                    }
                    return None;
                }
                // A heartbeat proves that the response has arrived, whatever the worker repeats later.
                () = self.take.repeated(), if !is_received => JobUpdate::Requeue,
                () = job.cancelled() => return Some((job, Stop::Cancelled)),
                () = is_set(&mut self.is_abandoned) => return Some((job, Stop::Abandoned)),
                Some(()) = OptionFuture::from(self.is_detaching.as_mut().map(is_set)) => return Some((job, Stop::Detached)),
                () = sleep(self.heartbeat_timeout) => return Some((job, Stop::Silent)),
            };
            match update {
                JobUpdate::Heartbeat => is_received = true,
                JobUpdate::Requeue => {
                    job.put_back();
                    return None;
                }
            }
        }
    }

    /// Refuses further heartbeats, and gives the worker time to stop before the next job of its group begins.
    pub(super) async fn wind_up(mut self, job: Job, cause: Stop) {
        self.updates.close();
        let within = match (cause, job.last_lease()) {
            // A worker counts from the response to its heartbeat, and so gives up later than this node.
            (Stop::Silent, Some(last)) => Some(last.min(self.heartbeat_timeout)),
            (Stop::Cancelled, None) => job
                .kept()
                .map(|_| self.heartbeat_timeout.min(WINDS_UP_WITHIN)),
            (_, last) => last,
        };
        if let Some(within) = within {
            let end = tokio::select! {
                biased;
                end = self.ends.recv() => end,
                () = is_set(&mut self.is_abandoned) => None,
                () = sleep(within) => None,
            };
            // A result counts unless it has missed its time limit, or the job has another outcome.
            if let Some(end) = end
                && matches!(end.outcome, AttemptOutcome::Done(_))
                && !matches!(cause, Stop::Overdue(_))
            {
                return self.finish(job, end).await;
            }
        }
        // An end that comes from here on is refused at once, and does not wait for the outcome below.
        drop(self.ends);
        let outcome = match cause {
            Stop::Cancelled | Stop::Detached => return job.give_back(),
            Stop::Overdue(limit) => {
                AttemptOutcome::Failed(format!("the time limit of {limit:?} was exceeded"))
            }
            Stop::Silent => AttemptOutcome::Crashed(format!(
                "its worker was silent for {} s",
                self.heartbeat_timeout.as_secs_f64()
            )),
            Stop::Abandoned => AttemptOutcome::Crashed("its worker's program has ended".to_owned()),
        };
        // Its client may have gone.
        let _ = end_with(job, outcome).await;
    }

    /// Ends a job as its worker has asked. A worker that repeats its request meanwhile gets the same answer.
    async fn finish(
        &mut self,
        job: Job,
        JobEnd {
            outcome,
            mut answer,
        }: JobEnd,
    ) {
        let mut ending = pin!(end_with(job, outcome));
        loop {
            tokio::select! {
                biased;
                // The worker may have disconnected.
                ended = &mut ending => return drop(answer.send(ended)),
                Some(repeat) = self.ends.recv() => if answer.is_closed() {
                    answer = repeat.answer;
                },
                // Heartbeats would otherwise fill their channel, and block their requests.
                Some(_) = self.updates.recv() => {}
            }
        }
    }
}

async fn end_with(job: Job, outcome: AttemptOutcome) -> Result<(), ReplyError> {
    match outcome {
        AttemptOutcome::Done(result) => job.done(result).await,
        AttemptOutcome::Failed(reason) => job.failed(reason).await,
        AttemptOutcome::Rejected(reason) => job.reject(reason).await,
        AttemptOutcome::Crashed(reason) => job.crashed(reason).await,
        AttemptOutcome::Lost | AttemptOutcome::Interrupted { .. } | AttemptOutcome::Returned => {
            job.give_back();
            Ok(())
        }
    }
}

/// Cancel safe.
async fn is_set(flag: &mut watch::Receiver<bool>) {
    drop(flag.wait_for(|is| *is).await);
}
