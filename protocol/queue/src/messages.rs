//! What clients and workers say to the dispatcher of a queue, and what it answers.
//!
//! Release `49012fe` skips what follows the last field that it knows.
//! So a field that was added later ends its message, and is read with [`or_default`].

use std::fmt;
use std::time::Duration;

use rolecast_membership::NodeId;
use serde::{Deserialize, Deserializer, Serialize};

use crate::retry::FailedWorkers;

/// Reads a field that a legacy peer leaves out.
///
/// # Errors
/// None; serde requires this signature.
pub fn or_default<'de, D, T>(deserializer: D) -> Result<T, D::Error>
where
    D: Deserializer<'de>,
    T: Deserialize<'de> + Default,
{
    Ok(T::deserialize(deserializer).unwrap_or_default())
}

/// The most jobs that a client lists in one demand.
pub const HEADS_MAX: usize = 256;
/// After this long a client is told that no worker was free, so that it notices a change of the dispatcher.
pub const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(1);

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
        match key.len() <= KEY_BYTES_MAX {
            true => Ok(JobKey(key)),
            false => Err(KeyTooLong { bytes: key.len() }),
        }
    }
}

/// One run of a keyed job: a key is used again, and a job begins anew if its worker is lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RunId(pub u64);

/// A text is too long to be a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyTooLong {
    /// How long it is.
    pub bytes: usize,
}

impl fmt::Display for KeyTooLong {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let KeyTooLong { bytes } = self;
        write!(f, "a key of {bytes} bytes, and {KEY_BYTES_MAX} are allowed")
    }
}

impl std::error::Error for KeyTooLong {}

/// What a dispatcher is asked or told.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DispatchQuery {
    /// A client has jobs.
    Demand(Demand),
    /// A client asks which worker has a keyed job.
    Locate(Locate),
    /// A worker asks whether it may end a keyed job. Only the worker at which the dispatcher placed the job may.
    Release {
        /// Which one.
        key: JobKey,
        /// In which run.
        run: RunId,
        /// Whether it has ended, or is given back for another worker.
        has_ended: bool,
    },
    /// A worker reports its state.
    Report(
        WorkerReport,
        #[serde(deserialize_with = "or_default")] ReportDetails,
    ),
    /// Asks for the state of the queue.
    Status,
}

/// What a client wants.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Demand {
    /// The number of the last [`Grants`] that it has got from this dispatcher.
    pub seen: u64,
    /// Its next jobs, the most urgent one first.
    pub heads: Vec<QueueHead>,
    /// How many jobs wait, with those that it does not name.
    pub waiting: u64,
    /// For how many milliseconds the oldest one has waited.
    pub oldest_ms: u64,
    /// Workers for which it had no job left.
    pub returned: Vec<NodeId>,
    /// For each of the heads, the workers that it avoids; empty if none avoids any.
    #[serde(deserialize_with = "or_default")]
    pub avoids: Vec<FailedWorkers>,
    /// How many jobs pause before their next attempt.
    #[serde(deserialize_with = "or_default")]
    pub retrying: u64,
}

/// A job that waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueHead {
    /// Jobs with a larger priority go first.
    pub priority: u8,
    /// For how many milliseconds it has waited.
    pub age_ms: u64,
}

/// A client wants to take part in a keyed job.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Locate {
    /// Which one.
    pub key: JobKey,
    /// How urgent the job is if no worker has it; `None` if the client only waits for others to begin it.
    pub head: Option<QueueHead>,
    /// The last run to which the client was sent, if it cannot take part in that: its worker does not have it, or is out of reach.
    pub excluded: Option<RunId>,
    /// Whether the client wants to know if that run has ended nevertheless.
    pub asks_if_ended: bool,
    /// The workers that the job avoids.
    #[serde(deserialize_with = "or_default")]
    pub avoids: FailedWorkers,
}

/// The state of a worker, and how many jobs it would take. It reports every change, and each report replaces the one before.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerReport {
    /// How many jobs it would take at this moment.
    pub free: u32,
    /// How many it works on.
    pub running: u32,
    /// How many jobs, granted by any dispatcher, have arrived since the worker started, including those that it refused.
    pub arrived: u64,
    /// How many jobs a second all workers together may begin, if that is limited; rounded up, for legacy dispatchers.
    pub rate: Option<u32>,
    /// How many jobs it has done.
    pub done: u64,
    /// How many have failed.
    pub failed: u64,
    /// Why the last one failed.
    pub last_failure: String,
    /// The worker's keyed jobs, if this is a full report.
    pub keys: Option<Vec<(JobKey, RunId)>>,
}

/// The rest of a worker's report. A [`QueueStatus`] lists reports one after the other, so they cannot grow.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportDetails {
    /// Tells this worker from earlier ones of its node.
    pub incarnation: u64,
    /// The least time between the starts of two jobs of the queue, if this worker limits the rate.
    pub interval: Option<Duration>,
}

/// What a dispatcher answers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DispatchReply {
    /// To a client.
    Grants(Grants),
    /// To a worker.
    ReportAck {
        /// The keyed jobs that it has lost to another worker, or to the next one that is free.
        lost: Vec<(JobKey, RunId)>,
        /// Whether clients wait for a worker.
        has_demand: bool,
    },
    /// Where a keyed job is.
    Located(Location),
    /// Whether it is over.
    Released(Released),
    /// The state of the queue.
    Status(QueueStatus),
}

/// Where a keyed job is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Location {
    /// At a worker.
    At {
        /// Which one.
        worker: NodeId,
        /// In which run.
        run: RunId,
    },
    /// The run had ended before its worker was lost.
    Ended,
    /// No worker was free for it.
    NotYet,
}

/// Whether a worker may end a keyed job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Released {
    /// It may.
    Yes,
    /// The job is another worker's.
    No,
    /// The dispatcher has just started, and needs the worker's list of jobs first.
    NotYet,
}

/// Workers that are free for a client.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grants {
    /// Rises with every answer to this client.
    pub number: u64,
    /// One entry per granted job; a worker may appear several times.
    pub workers: Vec<NodeId>,
    /// For this many milliseconds, the client may send its next job to a worker that has finished one, because no other client waits.
    pub reuse_ms: u32,
    /// Enough of the workers that take jobs for [`FailedWorkers::avoids`]. A legacy dispatcher names none, so no worker is avoided.
    #[serde(deserialize_with = "or_default")]
    pub alternatives: Vec<NodeId>,
}

/// The state of a queue.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueStatus {
    /// How many jobs wait.
    pub waiting: u64,
    /// How many clients have told of them.
    pub clients: u64,
    /// For how many milliseconds the oldest one has waited.
    pub oldest_ms: u64,
    /// How many jobs ended in the last ten seconds.
    pub ended_lately: u64,
    /// All workers.
    pub workers: Vec<WorkerStatus>,
    /// How many jobs pause before their next attempt.
    #[serde(deserialize_with = "or_default")]
    pub retrying: u64,
    /// The counts of all workers, and of the last ones that have gone.
    #[serde(deserialize_with = "or_default")]
    pub worker_counts: Vec<WorkerCounts>,
}

/// How many jobs one incarnation of a worker has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerCounts {
    /// Its node.
    pub node: NodeId,
    /// As in its [`ReportDetails`].
    pub incarnation: u64,
    /// How many jobs it has done.
    pub done: u64,
    /// How many have failed.
    pub failed: u64,
}

/// A worker's last report.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerStatus {
    /// Which one.
    pub node: NodeId,
    /// What it said.
    pub report: WorkerReport,
}
