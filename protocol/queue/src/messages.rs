//! The queries that clients and workers send to the dispatcher of a queue, and its replies.

use std::fmt;
use std::time::Duration;

use rolecast_membership::NodeId;
use serde::{Deserialize, Serialize};

use crate::lifecycle::JobStatus;
use crate::retry::FailedWorkers;
use crate::worker_id::WorkerId;

/// The most jobs that a client lists in one demand.
pub const HEADS_MAX: usize = 256;
/// After this long a client is told that no worker was free, so that it notices a change of the dispatcher.
pub const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(1);
/// The most jobs in back-off that a client lists, and the length of each one's error.
pub const LISTED_RETRIES_MAX: usize = 100;
/// See [`LISTED_RETRIES_MAX`].
pub const LISTED_ERROR_BYTES_MAX: usize = 256;

/// The longest key, in bytes.
pub const KEY_BYTES_MAX: usize = 256;

/// The key of a keyed job.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct JobKey(String);

impl JobKey {
    /// The key as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl From<JobKey> for String {
    fn from(key: JobKey) -> Self {
        key.0
    }
}

impl TryFrom<String> for JobKey {
    type Error = KeyTooLong;

    fn try_from(key: String) -> Result<Self, KeyTooLong> {
        if key.len() <= KEY_BYTES_MAX {
            Ok(JobKey(key))
        } else {
            Err(KeyTooLong { bytes: key.len() })
        }
    }
}

/// Identifies one run of a keyed job. Keys are reused, and a job starts over if its worker is lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RunId(pub u64);

/// Identifies one attempt of a kept message at one consumer, within an era.
// The fields are a format on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct AttemptId {
    /// The message's position.
    pub position: u64,
    /// The number of the attempt, from 1.
    pub number: u32,
    /// When it began, by the store's clock. It is later for each attempt of a message.
    pub begun_ms: u64,
}

/// A job that is running, scheduled or retrying.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct JobInfo {
    /// Where it is in its lifecycle.
    pub status: JobStatus,
    /// Its priority.
    pub priority: u8,
    /// The node that has submitted it.
    pub origin: Option<NodeId>,
    /// Its ticket, such as `resize@17`, if it is kept.
    pub ticket: Option<String>,
    /// The id that its sender has given it, if it is kept; or its key, if many clients send parts of it.
    pub name: Option<String>,
}

/// A text is too long to be a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyTooLong {
    /// The length of the text.
    pub bytes: usize,
}

impl fmt::Display for KeyTooLong {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let KeyTooLong { bytes } = self;
        write!(f, "a key of {bytes} bytes, and {KEY_BYTES_MAX} are allowed")
    }
}

impl std::error::Error for KeyTooLong {}

/// A request to a dispatcher.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DispatchQuery {
    /// A client has jobs.
    Demand(Demand),
    /// A client asks which worker has a keyed job.
    Locate(Locate),
    /// A worker asks whether it may end a keyed job. Only the worker at which the dispatcher placed the job may.
    Release {
        /// The job's key.
        key: JobKey,
        /// The run to release.
        run: RunId,
        /// Whether the job has ended, as opposed to being requeued.
        has_ended: bool,
    },
    /// A worker reports its state.
    Report(WorkerReport, ReportDetails),
    /// Asks for the state of the queue.
    Status,
    /// Asks for the jobs that pause between two attempts.
    Retries,
    /// A client asks whether it may go on reusing its slots.
    Renew,
}

/// A client's request for workers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Demand {
    /// The number of the last [`Grants`] that the client received from this dispatcher.
    pub seen: u64,
    /// Its next jobs, the most urgent one first.
    pub heads: Vec<QueueHead>,
    /// How many jobs wait, including those not in `heads`.
    pub waiting: u64,
    /// The age of the oldest job.
    pub oldest_ms: u64,
    /// Granted workers for which the client had no job left.
    pub returned: Vec<WorkerId>,
    /// For each of the heads, the workers that it avoids; empty if none avoids any.
    pub avoids: Vec<FailedWorkers>,
    /// How many jobs pause before their next attempt.
    pub retrying: u64,
    /// The indexes of the heads that are [suspects](crate::Restriction::is_suspect), in order.
    pub suspects: Vec<u16>,
    /// Workers that were granted for a suspect, of which the client had none left.
    pub returned_by_suspects: Vec<WorkerId>,
    /// The first of the jobs that pause; `None` if the client has listed them a moment ago.
    pub retries: Option<Vec<JobInfo>>,
    /// Those of the `suspects` that are not [isolated](crate::Restriction::is_isolated).
    pub sharing: Vec<u16>,
}

/// One of the jobs at the front of a client's backlog.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueHead {
    /// Jobs with a higher priority go first.
    pub priority: u8,
    /// How long the job has waited.
    pub age_ms: u64,
}

/// A client's query for the worker of a keyed job.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Locate {
    /// The job's key.
    pub key: JobKey,
    /// How urgent the job is if no worker has it; `None` if the client only waits for others to begin it.
    pub head: Option<QueueHead>,
    /// The last run to which the client was sent, if it cannot join that run because the worker has lost it or is unreachable.
    pub excluded: Option<RunId>,
    /// Whether the client wants to know if that run has ended nevertheless.
    pub asks_if_ended: bool,
    /// The workers that the job avoids.
    pub avoids: FailedWorkers,
    /// Whether the job is a [suspect](crate::Restriction::is_suspect).
    pub is_suspect: bool,
    /// Whether that suspect is not [isolated](crate::Restriction::is_isolated).
    pub may_share: bool,
}

/// The state of a worker. It reports every change, and each report replaces the one before.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerReport {
    /// The number of free slots.
    pub free: u32,
    /// The number of running jobs.
    pub running: u32,
    /// How many jobs, granted by any dispatcher, have arrived since the worker started, including those that it refused.
    pub arrived: u64,
    /// How many kept jobs the worker has begun. They count towards the queue's rate too.
    pub started_kept: u64,
    /// How many jobs the worker has completed.
    pub done: u64,
    /// How many attempts have failed.
    pub failed: u64,
    /// Why the last one failed.
    pub last_failure: String,
    /// The worker's keyed jobs, if this is a full report.
    pub keys: Option<Vec<(JobKey, RunId)>>,
}

/// The part of a worker's state that only the dispatcher needs. A worker reports each change of it at once.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportDetails {
    /// Distinguishes this worker from all others that its node has had.
    pub incarnation: u64,
    /// The minimum time between the starts of two jobs of the queue, if this worker limits the rate.
    pub interval: Option<Duration>,
    /// Its counts of suspects.
    pub suspects: Suspects,
    /// Whether it takes no further jobs, even when those that it has are done.
    pub is_draining: bool,
    /// Its [number](WorkerId::number).
    pub number: u16,
    /// Whether one of its suspects is [isolated](crate::Restriction::is_isolated).
    pub is_isolating: bool,
    /// Whether its program has asked for a job and then turned to something else, so that other workers should come first.
    pub is_away: bool,
    /// Whether this is its last report.
    pub has_left: bool,
}

/// A worker's counts of the jobs that are [suspects](crate::Restriction::is_suspect).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Suspects {
    /// How many have arrived since the worker started, including those that it refused.
    pub arrived: u64,
    /// How many it has.
    pub running: u32,
}

/// A dispatcher's reply to a [`DispatchQuery`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DispatchReply {
    /// The reply to a demand.
    Grants(Grants),
    /// The reply to a report.
    ReportAck {
        /// The keyed jobs that the worker has lost to another worker, or to the next free one.
        lost: Vec<(JobKey, RunId)>,
        /// Whether clients wait for a worker.
        has_demand: bool,
    },
    /// Where a keyed job is.
    Located(Location),
    /// Whether the worker may end its keyed job.
    Released(Released),
    /// The state of the queue.
    Status(QueueStatus),
    /// The jobs that pause.
    Retries(Vec<JobInfo>),
    /// For how many more milliseconds the client may reuse its slots.
    Renewed(u32),
}

/// Where a keyed job is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Location {
    /// The job is placed.
    At {
        /// The job's worker.
        worker: NodeId,
        /// The current run.
        run: RunId,
        /// The worker's [number](WorkerId::number).
        number: u16,
    },
    /// The run had ended before its worker was lost.
    Ended,
    /// No worker was free for it.
    NotYet,
}

/// Whether a worker may end a keyed job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Released {
    /// The worker may end the job.
    Yes,
    /// The job is another worker's.
    No,
    /// The dispatcher has just started, and needs the worker's list of jobs first.
    NotYet,
}

/// Workers that are free for a client.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grants {
    /// The sequence number of the grants to this client.
    pub number: u64,
    /// One entry per granted job; a worker may appear several times.
    pub workers: Vec<WorkerId>,
    /// For this many milliseconds, the client may send its next job to a worker that has finished one, because no other client waits.
    pub reuse_ms: u32,
    /// Enough of the workers that take jobs for [`FailedWorkers::avoids`].
    pub alternatives: Vec<WorkerId>,
    /// As `workers`, for [suspects](crate::Restriction::is_suspect).
    pub for_suspects: Vec<WorkerId>,
    /// How many at the front of `for_suspects` are not for an [isolated](crate::Restriction::is_isolated) one.
    pub sharing: u16,
}

/// The state of a queue.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueStatus {
    /// How many jobs wait.
    pub waiting: u64,
    /// How many clients have waiting jobs.
    pub clients: u64,
    /// The age of the oldest job.
    pub oldest_ms: u64,
    /// How many jobs ended in the last ten seconds.
    pub ended_lately: u64,
    /// All workers.
    pub workers: Vec<WorkerStatus>,
    /// How many jobs pause before their next attempt.
    pub retrying: u64,
    /// The counts of all workers, and of the last ones that have gone.
    pub worker_counts: Vec<WorkerCounts>,
}

/// How many jobs one incarnation of a worker has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerCounts {
    /// The worker's node.
    pub node: NodeId,
    /// As in its [`ReportDetails`].
    pub incarnation: u64,
    /// How many jobs it has completed.
    pub done: u64,
    /// How many attempts have failed.
    pub failed: u64,
}

/// A worker's last report.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerStatus {
    /// The worker's node.
    pub node: NodeId,
    /// The report.
    pub report: WorkerReport,
}
