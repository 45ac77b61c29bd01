//! Queues, jobs and tickets.

use rolecast::internal::split_traceback;
use rolecast::{Job, JobInfo, JobPhase, JobStatus, QueueInfo};
use schemars::JsonSchema;
use serde::Serialize;

use super::values::{HeaderObject, Hex, Payload};
use super::{last_failure, ms, rate};

/// A queue and its workers.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct Queue {
    #[schemars(extend("const" = "queue"))]
    pub(crate) event: &'static str,
    /// Its name.
    pub(crate) queue: String,
    /// Jobs in memory that are waiting for a worker.
    pub(crate) waiting: u64,
    /// Jobs that workers are running.
    pub(crate) running: u64,
    /// Jobs that were done.
    pub(crate) done: u64,
    /// Attempts that have failed, including those that were retried.
    pub(crate) failed: u64,
    /// Jobs that are waiting for a retry.
    pub(crate) retrying: u64,
    /// Jobs that wait, in memory and on disk together.
    pub(crate) all_waiting: u64,
    /// Jobs that are waiting for a retry, in memory and on disk together.
    pub(crate) all_retrying: u64,
    /// Kept jobs whose delay is not over.
    pub(crate) scheduled: u64,
    /// Its kept jobs; null if the keepers know no such queue, or do not answer.
    pub(crate) kept: Option<KeptCounts>,
    /// Whether its consumer is paused, so that no kept job begins.
    pub(crate) paused: bool,
    /// Whether no dispatcher has answered, so that the workers' counts are unknown.
    pub(crate) partial: bool,
    /// How long the oldest job has waited.
    pub(crate) oldest_ms: u64,
    /// Jobs finished per second.
    pub(crate) rate: f64,
    /// Why a job has failed, if one has.
    pub(crate) last_failure: Option<String>,
    pub(crate) workers: Vec<QueueWorker>,
}

/// The kept jobs of a queue.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct KeptCounts {
    /// Jobs that wait for a worker, or for an earlier job of their group.
    pub(crate) waiting: u64,
    /// Jobs whose delay is not over.
    pub(crate) scheduled: u64,
    /// Jobs that are waiting for a retry.
    pub(crate) retrying: u64,
    /// Jobs that workers are running.
    pub(crate) running: u64,
    /// Dead letters.
    pub(crate) dead: u64,
    /// The age of the oldest job that has not ended.
    pub(crate) oldest_ms: u64,
    /// The longest wait of an unfinished job, counted from when the job was due.
    pub(crate) overdue_ms: u64,
}

/// A worker of a queue.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct QueueWorker {
    pub(crate) node: Hex,
    /// Jobs that the worker is running.
    pub(crate) running: u32,
    /// Jobs that it has done.
    pub(crate) done: u64,
    /// Attempts that have failed there.
    pub(crate) failed: u64,
    pub(crate) last_failure: Option<String>,
}

/// All queues, or a page of them.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct Queues {
    pub(crate) queues: Vec<Queue>,
    /// Pass this as `after` to get the next page, which may be empty.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) next: Option<String>,
}

/// The progress of a job.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct Progress {
    /// The job's phase.
    #[schemars(extend("enum" = ["scheduled", "waiting", "running", "retrying", "done", "failed", "cancelled", "expired"]))]
    pub(crate) phase: &'static str,
    /// The number of the running attempt, or else of the last attempt, counted from 1.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) attempt: Option<u32>,
    /// The worker's node, while the job runs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) node: Option<Hex>,
    /// The remaining time of the job's delay or back-off.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) due_in_ms: Option<u64>,
    /// The error of the last failed attempt.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) last_error: Option<String>,
}

/// A job in the list of its queue.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct ListedJob {
    #[schemars(extend("const" = "job"))]
    pub(crate) event: &'static str,
    pub(crate) queue: String,
    #[serde(flatten)]
    pub(crate) progress: Progress,
    /// Jobs with a higher priority start first.
    pub(crate) priority: u8,
    /// The node that submitted it.
    pub(crate) origin: Option<Hex>,
    /// The ticket, if the job is kept.
    pub(crate) ticket: Option<String>,
    /// The id of a kept job, or the key of a keyed one.
    pub(crate) name: Option<String>,
    /// With `id`: where the last attempt has failed, if its worker has said so.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) traceback: Option<String>,
}

/// The jobs of a queue.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct ListedJobs {
    pub(crate) jobs: Vec<ListedJob>,
    /// With `waiting`: pass this as `from` to get the next page, which may be empty.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) next: Option<u64>,
}

/// A job that has not ended.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct Ticket {
    /// The job's ticket, which works at every node.
    pub(crate) ticket: String,
    #[schemars(extend("enum" = ["waiting", "running"]))]
    pub(crate) state: &'static str,
    #[serde(flatten)]
    pub(crate) progress: Option<Progress>,
    /// In the response to a submission: whether a job with the same id was already stored.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) duplicate: Option<bool>,
    /// Present if storing its id made the keepers forget an older id of the role before its 24 hours were over. Sending that older message again would store it twice.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) evicted_id: bool,
    /// With `replace` or `reschedule`: how many stored jobs it has replaced, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) replaced: Option<u64>,
}

/// The result of a job.
#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "Result")]
pub(crate) struct JobResult {
    /// The worker's node.
    pub(crate) node: Hex,
    /// The number of attempts that were started.
    pub(crate) attempts: u32,
    /// Present if a kept job with this id was already stored. The result is that of the earlier job.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) duplicate: bool,
    #[serde(flatten)]
    pub(crate) payload: Payload,
}

/// A job that a worker has taken.
#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "Job")]
pub(crate) struct TakenJob {
    /// The id to use in the routes under `/v1/jobs/{job}`.
    pub(crate) job: u64,
    /// The number of this attempt, counted from 1.
    pub(crate) attempt: u32,
    pub(crate) priority: u8,
    /// The node that submitted it.
    pub(crate) origin: Hex,
    #[serde(flatten)]
    pub(crate) kept: Option<KeptOrigin>,
    /// The key, if this is a keyed job. The payload is then empty, and the worker reads the parts one by one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) job_key: Option<String>,
    pub(crate) headers: HeaderObject,
    #[serde(flatten)]
    pub(crate) payload: Payload,
}

/// The kept message that a job stands for.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct KeptOrigin {
    /// The position of the kept message in its role.
    pub(crate) position: u64,
    /// The id of the kept message, or `ROLE@POSITION` if its sender gave none.
    pub(crate) id: String,
    /// The key of the kept message.
    pub(crate) key: Option<String>,
    /// The group of the kept message.
    pub(crate) group: Option<String>,
}

/// The jobs that a worker has taken at once.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct TakenJobs {
    pub(crate) jobs: Vec<TakenJob>,
}

impl From<&QueueInfo> for Queue {
    fn from(queue: &QueueInfo) -> Self {
        let workers = queue.workers.iter().map(|worker| QueueWorker {
            node: Hex(worker.node),
            running: worker.running,
            done: worker.done,
            failed: worker.failed,
            last_failure: Some(worker.last_failure.clone()).filter(|text| !text.is_empty()),
        });
        let kept = queue.kept.map(|kept| KeptCounts {
            waiting: kept.waiting,
            scheduled: kept.scheduled,
            retrying: kept.retrying,
            running: kept.running,
            dead: kept.dead,
            oldest_ms: ms(kept.oldest),
            overdue_ms: ms(kept.overdue),
        });
        Queue {
            event: "queue",
            queue: queue.name.clone(),
            waiting: queue.waiting,
            running: queue.running,
            done: queue.done,
            failed: queue.failed,
            retrying: queue.retrying,
            all_waiting: queue.all_waiting(),
            all_retrying: queue.all_retrying(),
            scheduled: queue.kept.map_or(0, |kept| kept.scheduled),
            kept,
            paused: queue.kept.is_some_and(|kept| kept.is_paused),
            partial: queue.is_partial,
            oldest_ms: ms(queue.oldest),
            rate: rate(queue),
            last_failure: last_failure(queue).map(str::to_owned),
            workers: workers.collect(),
        }
    }
}

impl From<&JobStatus> for Progress {
    fn from(status: &JobStatus) -> Self {
        Progress {
            phase: status.phase.as_str(),
            attempt: Some(status.attempt).filter(|attempt| *attempt > 0),
            node: status.worker.map(Hex),
            due_in_ms: status.due_in.map(ms),
            last_error: status.last_error.clone(),
        }
    }
}

impl ListedJob {
    pub(crate) fn new(queue: &str, job: &JobInfo) -> Self {
        let (reason, traceback) = job
            .status
            .last_error
            .as_deref()
            .map(split_traceback)
            .unzip();
        let mut status = job.status.clone();
        status.last_error = reason.map(str::to_owned);
        ListedJob {
            event: "job",
            queue: queue.to_owned(),
            progress: Progress::from(&status),
            traceback: traceback.flatten().map(str::to_owned),
            priority: job.priority,
            origin: job.origin.map(Hex),
            ticket: job.ticket.clone(),
            name: job.name.clone(),
        }
    }
}

impl Ticket {
    /// Its `state` tells only a job that runs from all others.
    pub(crate) fn new(ticket: &str, status: Option<&JobStatus>) -> Self {
        let is_running = status.is_some_and(|status| status.phase == JobPhase::Running);
        Ticket {
            ticket: ticket.to_owned(),
            state: if is_running { "running" } else { "waiting" },
            progress: status.map(Progress::from),
            duplicate: None,
            evicted_id: false,
            replaced: None,
        }
    }
}

impl TakenJob {
    pub(crate) fn new(number: u64, job: &Job) -> Self {
        TakenJob {
            payload: Payload::new(job.payload()),
            ..TakenJob::without_payload(number, job)
        }
    }

    pub(crate) fn without_payload(number: u64, job: &Job) -> Self {
        let kept = job.kept().map(|kept| KeptOrigin {
            position: kept.position,
            id: kept.id.clone(),
            key: kept.key.clone(),
            group: kept.group.clone(),
        });
        TakenJob {
            job: number,
            attempt: job.attempt(),
            priority: job.priority(),
            origin: Hex(job.origin()),
            kept,
            job_key: job.key().map(str::to_owned),
            headers: HeaderObject(job.headers().clone()),
            payload: Payload::default(),
        }
    }
}
