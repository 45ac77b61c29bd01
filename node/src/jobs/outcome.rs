//! The results and errors of jobs.

use std::io;

use bytes::Bytes;
use rolecast_membership::NodeId;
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
    /// It was not submitted.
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
    /// The worker has died with the job, or was cut off, and no attempt was left. It may have done it.
    #[error(
        "attempt {attempts} was the last one, and its worker {worker} is gone: whether the job was done is unknown"
    )]
    WorkerLost {
        /// The last worker.
        worker: NodeId,
        /// How many attempts there were.
        attempts: u32,
    },
    /// The worker of a keyed job has gone, or has ended the job without all parts of this client, and the next one begins anew: send all parts again.
    ///
    /// [`KeyedJob::submit_all`](crate::KeyedJob::submit_all) does that by itself.
    #[error(
        "the job begins anew, because its worker {worker} no longer has it: send all parts again"
    )]
    SendAgain {
        /// The worker that had it.
        worker: NodeId,
    },
    /// The keyed job has ended while this client was out of reach: it may have got all parts, and its result is gone.
    #[error(
        "the job has ended at {worker} while this node was out of reach, and its result is gone"
    )]
    Missed {
        /// The worker that had it.
        worker: NodeId,
    },
    /// A part could not be read, so that the worker has only its beginning, and knows that.
    #[error("the part cannot be read: {message}")]
    Unreadable {
        /// What kind of failure.
        kind: io::ErrorKind,
        /// Its text.
        message: String,
    },
    /// The time was up before a worker was free, or before it had done the job.
    #[error("the time was up")]
    TooLate {
        /// Whether a worker has begun with it.
        may_have_run: bool,
    },
    /// The time was up, and the queue has no worker.
    #[error("the queue has no worker")]
    NoWorker,
    /// The program has cancelled it, or has closed this node.
    #[error("it was cancelled")]
    Cancelled {
        /// Whether a worker had begun with it.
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

    /// The error of a job whose time was up after this failure; `during` is the attempt that a worker had then.
    pub(super) fn at_timeout(mut self, during: Option<u32>) -> Self {
        let JobError::Failed { reason, .. } = &mut self else {
            return JobError::TooLate { may_have_run: true };
        };
        reason.push_str(&match during {
            Some(attempt) => format!("; the time was up during attempt {attempt}"),
            None => "; the time was up before the next attempt".to_owned(),
        });
        self
    }

    /// Sets the number of attempts.
    pub(super) fn after(mut self, count: u32) -> Self {
        if let JobError::Failed { attempts, .. } | JobError::WorkerLost { attempts, .. } = &mut self
        {
            *attempts = count;
        }
        if let JobError::TooLate { may_have_run } = &mut self {
            *may_have_run |= count > 1;
        }
        self
    }
}

fn times(attempts: u32) -> String {
    match attempts {
        1 => String::new(),
        _ => format!("{attempts} times, last "),
    }
}
