//! Jobs that outlive the request that submitted them, and their outcomes.
//!
//! They live in this node's memory, so they end with it.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use hyper::StatusCode;
use rolecast::internal::{Charge, Memory, Mutex, Share};
use rolecast::{JobError, JobPhase, JobResult, JobStatus, KeyedJob, RoleName, Ticket};
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, timeout};

use crate::http::ids::next_id;
use crate::http::problem::Problem;

/// The limit on unfinished jobs with tickets, and on stored outcomes.
const TICKETS_MAX: usize = 65_536;
/// Estimates of the memory of an unfinished ticket without its job, and of an outcome without its payload.
const UNFINISHED_BYTES: usize = 1 << 10;
const OUTCOME_BYTES: usize = 384;
const RETENTION: Duration = Duration::from_secs(3_600);
/// A node that is about to leave waits this long for the jobs.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);
/// It gives up sooner if no worker has had any of them for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(2);
const LOGGED_EVERY: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub(crate) type Outcome = Result<JobResult, JobError>;

/// A job that is under way.
pub(crate) struct PendingJob {
    /// Dropping it withdraws a keyed job's part.
    pub(crate) outcome: BoxFuture<'static, Outcome>,
    pub(crate) handle: JobHandle,
}

/// Shows the progress of a job.
pub(crate) enum JobHandle {
    Plain(Ticket),
    Keyed(Box<KeyedJob>),
}

/// A job that has ended.
struct Ended {
    queue: RoleName,
    /// `None` if its ticket was cancelled.
    outcome: Option<Outcome>,
    phase: JobPhase,
}

/// The result of looking up a ticket.
pub(crate) enum TicketStatus {
    Ended(Outcome, JobPhase),
    Unfinished(JobStatus),
}

pub(crate) struct Tickets(Mutex<Table>);

struct Table {
    unfinished: BTreeMap<u64, Unfinished>,
    outcomes: BTreeMap<u64, Ended>,
    /// The tickets of `outcomes`, and some that were deleted, in the order of their ends.
    ended: VecDeque<(Instant, u64)>,
    results: Charge,
    /// How many outcomes were dropped for lack of room, and when the log last said so.
    evicted: u64,
    logged_at: Option<Instant>,
    is_closed: bool,
}

/// Dropping it cancels the job.
struct Unfinished {
    queue: RoleName,
    handle: JobHandle,
    task: AbortHandle,
    /// Closes with this entry.
    waiters: watch::Sender<()>,
    _memory: Charge,
}

impl Drop for Unfinished {
    fn drop(&mut self) {
        self.task.abort();
        if let JobHandle::Plain(ticket) = &self.handle {
            ticket.cancel();
        }
    }
}

impl Tickets {
    pub(crate) fn new(memory: &Memory) -> Self {
        Tickets(Mutex::new(Table {
            unfinished: BTreeMap::new(),
            outcomes: BTreeMap::new(),
            ended: VecDeque::new(),
            results: memory.charge(Share::Results, 0),
            evicted: 0,
            logged_at: None,
            is_closed: false,
        }))
    }

    /// Refuses another job if too many are unfinished.
    pub(crate) fn admit(&self) -> Result<(), Problem> {
        if self.unfinished() < TICKETS_MAX {
            Ok(())
        } else {
            Err(Problem::busy(format!(
                "{TICKETS_MAX} jobs with tickets wait at this node: try again later"
            )))
        }
    }

    /// Marks the start of the node's shutdown; returns how many jobs are unfinished.
    pub(crate) fn close(&self) -> usize {
        let mut table = self.0.lock();
        table.is_closed = true;
        table.unfinished.len()
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.0.lock().is_closed
    }

    /// Keeps a job until it has ended, and then its outcome; returns the ticket's number.
    pub(crate) fn insert(self: &Arc<Self>, queue: RoleName, job: PendingJob) -> u64 {
        let number = next_id();
        let tickets = Arc::clone(self);
        // The task waits for this lock, so it finds its entry.
        let mut table = self.0.lock();
        let task = tokio::spawn(async move {
            let outcome = job.outcome.await;
            tickets.0.lock().end(Instant::now(), number, outcome);
        });
        let unfinished = Unfinished {
            queue,
            handle: job.handle,
            task: task.abort_handle(),
            waiters: watch::Sender::new(()),
            _memory: (table.results.memory()).charge(Share::Jobs, UNFINISHED_BYTES),
        };
        table.unfinished.insert(number, unfinished);
        number
    }

    /// Looks a ticket up, and waits this long for its job to end. Cancel safe.
    pub(crate) async fn find(&self, number: u64, wait: Duration) -> Result<TicketStatus, Problem> {
        let waiter = (self.0.lock().unfinished.get(&number)).map(|job| job.waiters.subscribe());
        if let Some(mut waiter) = waiter.filter(|_| !wait.is_zero()) {
            drop(timeout(wait, waiter.changed()).await);
        }
        let table = self.0.lock();
        match (table.unfinished.get(&number), table.outcomes.get(&number)) {
            (Some(job), _) => Ok(TicketStatus::Unfinished(job.status())),
            (None, Some(Ended { outcome, phase, .. })) => match outcome {
                Some(outcome) => Ok(TicketStatus::Ended(outcome.clone(), *phase)),
                None => Err(gone_because("the job was cancelled").in_phase(*phase)),
            },
            (None, None) => Err(gone()),
        }
    }

    /// The progress of a ticket's job. Unlike its outcome, that is known of a cancelled job too.
    pub(crate) fn status(&self, number: u64) -> Result<JobStatus, Problem> {
        let table = self.0.lock();
        let unfinished = table.unfinished.get(&number).map(Unfinished::status);
        let ended = || Some(JobStatus::of(table.outcomes.get(&number)?.phase));
        unfinished.or_else(ended).ok_or_else(gone)
    }

    pub(crate) fn queue_of(&self, number: u64) -> Option<RoleName> {
        let table = self.0.lock();
        let unfinished = table.unfinished.get(&number).map(|job| &job.queue);
        let ended = || Some(&table.outcomes.get(&number)?.queue);
        unfinished.or_else(ended).cloned()
    }

    /// Cancels a ticket's job, or forgets its outcome.
    pub(crate) fn delete(&self, number: u64) -> Result<(), Problem> {
        let mut table = self.0.lock();
        if let Some(job) = table.unfinished.remove(&number) {
            let cancelled = Ended {
                queue: job.queue.clone(),
                outcome: None,
                phase: JobPhase::Cancelled,
            };
            table.remember(Instant::now(), number, cancelled);
        } else if (table.outcomes.get(&number)).is_some_and(|ended| ended.outcome.is_some()) {
            table.forget(number);
        } else {
            return Err(gone());
        }
        Ok(())
    }

    pub(crate) fn unfinished(&self) -> usize {
        self.0.lock().unfinished.len()
    }

    /// How many outcomes were dropped for lack of memory.
    pub(crate) fn evicted(&self) -> u64 {
        self.0.lock().evicted
    }

    /// Forgets old outcomes.
    pub(crate) fn prune(&self) {
        self.0.lock().trim(Instant::now());
    }

    /// Waits for the jobs while workers are doing them. Cancel safe.
    pub(crate) async fn drain(&self) {
        let began = Instant::now();
        let mut left = self.unfinished();
        let mut progress_at = began;
        while left > 0 && began.elapsed() < DRAIN_TIMEOUT && progress_at.elapsed() < STALL_TIMEOUT {
            sleep(POLL_INTERVAL).await;
            let table = self.0.lock();
            let is_running = |job: &Unfinished| match &job.handle {
                JobHandle::Plain(ticket) => ticket.job_status().phase == JobPhase::Running,
                // Its other parts may never come.
                JobHandle::Keyed(_) => false,
            };
            if table.unfinished.len() < left || table.unfinished.values().any(is_running) {
                progress_at = Instant::now();
            }
            left = table.unfinished.len();
        }
    }
}

impl Unfinished {
    /// A job that has just ended counts as running until its outcome is stored.
    fn status(&self) -> JobStatus {
        let mut status = self.handle.status();
        if status.phase.has_ended() {
            status.phase = JobPhase::Running;
        }
        status
    }
}

impl JobHandle {
    fn status(&self) -> JobStatus {
        match self {
            JobHandle::Plain(ticket) => ticket.job_status(),
            JobHandle::Keyed(job) => job.job_status(),
        }
    }
}

impl Table {
    fn end(&mut self, now: Instant, number: u64, mut outcome: Outcome) {
        let Some(job) = self.unfinished.remove(&number) else {
            return;
        };
        let phase = match (&outcome, job.handle.status().phase) {
            (Ok(_), _) => JobPhase::Done,
            (Err(_), JobPhase::Expired) => JobPhase::Expired,
            (Err(_), _) => JobPhase::Failed,
        };
        if let Ok(result) = &mut outcome {
            result.payload = compact(&result.payload);
        }
        let outcome = Some(outcome);
        let queue = job.queue.clone();
        self.remember(
            now,
            number,
            Ended {
                queue,
                outcome,
                phase,
            },
        );
    }

    fn remember(&mut self, now: Instant, number: u64, ended: Ended) {
        self.results.add(bytes_of(&ended));
        self.outcomes.insert(number, ended);
        self.ended.push_back((now, number));
        self.trim(now);
    }

    fn trim(&mut self, now: Instant) {
        // Outcomes stay for long, so they leave half of their share to other work. The newest one has to be fetched first.
        let bytes_max = self.results.allowance() / 2;
        while let Some(&(ended_at, number)) = self.ended.front()
            && (ended_at + RETENTION <= now
                || self.ended.len() > TICKETS_MAX
                || (self.results.bytes() > bytes_max && self.ended.len() > 1))
        {
            let lacks_memory = ended_at + RETENTION > now && self.ended.len() <= TICKETS_MAX;
            if lacks_memory && self.outcomes.contains_key(&number) {
                self.count_eviction(now);
            }
            self.ended.pop_front();
            self.forget(number);
        }
    }

    fn count_eviction(&mut self, now: Instant) {
        self.evicted += 1;
        if self.logged_at.is_none_or(|at| now >= at + LOGGED_EVERY) {
            self.logged_at = Some(now);
            tracing::warn!(
                "the results of jobs fill their memory, so the oldest ones are dropped before their hour is over: delete each ticket after fetching its result, or raise `--memory-max`"
            );
        }
    }

    fn forget(&mut self, number: u64) {
        let outcome = self.outcomes.remove(&number);
        self.results.remove(outcome.as_ref().map_or(0, bytes_of));
    }
}

fn bytes_of(ended: &Ended) -> usize {
    let content = match &ended.outcome {
        Some(Ok(result)) => result.payload.len(),
        Some(Err(JobError::Failed { reason, .. })) => reason.len(),
        Some(Err(_)) | None => 0,
    };
    OUTCOME_BYTES + content
}

/// Copies a short payload out of the far larger buffer in which it arrived, so that keeping it costs only its length.
pub(crate) fn compact(payload: &Bytes) -> Bytes {
    if payload.len() < 128 << 10 {
        Bytes::copy_from_slice(payload)
    } else {
        payload.clone()
    }
}

fn gone() -> Problem {
    let detail = "this node does not know the ticket: it was deleted, its outcome was too old to keep or did not fit into the node's `memory-max`, another node gave it out, or this one has restarted";
    gone_because(detail)
}

fn gone_because(detail: &'static str) -> Problem {
    Problem::new(StatusCode::NOT_FOUND, "gone", detail).may_have_arrived(true)
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn outcomes_are_kept_for_an_hour_and_within_their_byte_limit() {
        let node = rolecast::Node::builder().secret(rolecast::MeshSecret::generate());
        let node = node.listen("127.0.0.1:0").start().await.unwrap();
        let tickets = Arc::new(Tickets::new(&Memory::default()));
        let end = async |reason_bytes| {
            let failed = JobError::Failed {
                worker: "0".repeat(64).parse().unwrap(),
                attempts: 1,
                reason: "x".repeat(reason_bytes),
            };
            let outcome = async { Err(failed) }.boxed();
            let handle = JobHandle::Keyed(Box::new(node.queue("merge").job("today")));
            let number = tickets.insert("merge".parse().unwrap(), PendingJob { outcome, handle });
            let found = tickets.find(number, RETENTION).await;
            assert!(matches!(
                found,
                Ok(TicketStatus::Ended(Err(_), JobPhase::Failed))
            ));
            number
        };
        let is_kept = |number| tickets.0.lock().outcomes.contains_key(&number);
        let first = end(1).await;
        let second = end(1).await;
        let large = end((256 << 20) - 2 * OUTCOME_BYTES - 1).await;
        assert_eq!([first, second, large].map(is_kept), [false, true, true]);
        tickets.0.lock().trim(Instant::now() + RETENTION);
        assert_eq!(tickets.evicted(), 1);
        assert_eq!([second, large].map(is_kept), [false, false]);
        assert_eq!(tickets.0.lock().results.bytes(), 0);
    }
}
