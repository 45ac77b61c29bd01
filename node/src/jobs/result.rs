//! The results and errors of jobs.

use std::io;

use bytes::Bytes;
use rolecast_membership::NodeId;
use rolecast_queue::{Failure, JobPhase, Lifecycle};
use thiserror::Error;

use crate::error::NotSent;

/// The result of a job.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct JobResult {
    /// What the worker gave to [`Job::done`](super::Job::done).
    pub payload: Bytes,
    /// The worker that did the job.
    pub worker: NodeId,
    /// How many attempts it took.
    pub attempts: u32,
    /// Whether this submission was a [duplicate](crate::KeptTicket::is_duplicate), so that the result is the first job's.
    pub is_duplicate: bool,
}

impl JobResult {
    pub(crate) fn new(payload: Bytes, worker: NodeId, attempts: u32) -> Self {
        JobResult {
            payload,
            worker,
            attempts,
            is_duplicate: false,
        }
    }
}

/// Why a job has no result.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # use rolecast::{MeshSecret, Node};
/// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").start().await?;
/// use rolecast::JobError;
/// use std::time::Duration;
///
/// match node.queue("resize").submit("a photo").deadline(Duration::from_millis(50)).await {
///     Ok(small) => println!("{:?}", small.payload),
///     Err(JobError::Failed { reason, .. }) => println!("that is no photo: {reason}"),
///     Err(error) if error.may_have_run() => println!("it may be done: {error}"),
///     Err(error) => println!("try again: {error}"),
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum JobError {
    /// The job was not submitted.
    #[error(transparent)]
    NotSent(#[from] NotSent),
    /// Every attempt has failed, a worker has [rejected](super::Job::reject) the job, or the timeout has cut its retries short.
    #[error("the job failed {}on worker {worker}: {reason}", times(*attempts))]
    Failed {
        /// The last worker.
        worker: NodeId,
        /// How many attempts there were.
        attempts: u32,
        /// The reason that the last worker gave.
        reason: String,
    },
    /// The worker of the last attempt died or became unreachable. It may have completed the job.
    #[error(
        "attempt {attempts} was the last one, and its worker {worker} is gone: whether the job was done is unknown"
    )]
    WorkerLost {
        /// The last worker.
        worker: NodeId,
        /// How many attempts there were.
        attempts: u32,
    },
    /// The keyed job starts over, because its worker has gone or finished it without some of this client's parts. Send all parts again.
    ///
    /// [`KeyedJob::submit_all`](crate::KeyedJob::submit_all) does so automatically.
    #[error(
        "the job starts over, because its worker {worker} no longer has it: send all parts again"
    )]
    SendAgain {
        /// The worker that had it.
        worker: NodeId,
    },
    /// The keyed job ended while this client was unreachable. The worker may have received all parts, but the result is lost.
    #[error(
        "the job ended on worker {worker} while this node was unreachable, and its result is lost"
    )]
    Missed {
        /// The worker that had it.
        worker: NodeId,
    },
    /// A part could not be read. The worker has only its beginning, and knows that it is incomplete.
    #[error("the part cannot be read: {message}")]
    Unreadable {
        /// The kind of the I/O error.
        kind: io::ErrorKind,
        /// The text of the I/O error.
        message: String,
    },
    /// The job timed out before a worker was free, or before the worker had finished.
    #[error("the job timed out")]
    TooLate {
        /// Whether a worker may have started the job.
        may_have_run: bool,
    },
    /// The job timed out, and the queue has no worker.
    #[error("the queue has no worker")]
    NoWorker,
    /// The program cancelled the job, or closed this node.
    #[error("it was cancelled")]
    Cancelled {
        /// Whether a worker may have started the job.
        may_have_run: bool,
    },
}

impl JobError {
    /// Whether a worker may have done some of the job.
    #[must_use]
    pub fn may_have_run(&self) -> bool {
        match self {
            JobError::NotSent(_) | JobError::NoWorker => false,
            JobError::Failed { .. }
            | JobError::WorkerLost { .. }
            | JobError::SendAgain { .. }
            | JobError::Missed { .. }
            | JobError::Unreadable { .. } => true,
            JobError::TooLate { may_have_run } | JobError::Cancelled { may_have_run } => {
                *may_have_run
            }
        }
    }

    /// The phase in which a job has ended with this error, as far as the error tells.
    pub(super) fn phase(&self) -> JobPhase {
        match self {
            JobError::TooLate { .. } | JobError::NoWorker => JobPhase::Expired,
            JobError::Cancelled { .. } => JobPhase::Cancelled,
            _ => JobPhase::Failed,
        }
    }

    /// The error of a job that was given up.
    pub(super) fn after_last_attempt(lifecycle: &Lifecycle) -> Self {
        JobError::of(
            lifecycle
                .last_failure()
                .expect("a job is given up only after a failure at a worker"),
        )
    }

    /// Ends a job whose time is over. The error has the last reason that a worker has given.
    pub(super) fn time_out(lifecycle: &mut Lifecycle) -> Self {
        let during = lifecycle.on_timeout();
        let may_have_run = lifecycle.may_have_run();
        let last = lifecycle.last_explained_failure();
        let mut error = last.map_or(JobError::TooLate { may_have_run }, JobError::of);
        if let JobError::Failed { reason, .. } = &mut error {
            reason.push_str(&match during {
                Some(attempt) => format!("; the job timed out during attempt {attempt}"),
                None => "; the job timed out before the next attempt".to_owned(),
            });
        }
        error
    }

    /// Ends a job that was cancelled.
    pub(super) fn cancel(lifecycle: &mut Lifecycle) -> Self {
        lifecycle.on_cancelled();
        let may_have_run = lifecycle.may_have_run();
        JobError::Cancelled { may_have_run }
    }

    pub(super) fn of(failure: &Failure) -> Self {
        let worker = failure.worker;
        let attempts = failure.attempt;
        match failure.reason.clone() {
            Some(reason) => JobError::Failed {
                worker,
                attempts,
                reason,
            },
            None => JobError::WorkerLost { worker, attempts },
        }
    }
}

fn times(attempts: u32) -> String {
    match attempts {
        1 => String::new(),
        _ => format!("{attempts} times, last "),
    }
}
