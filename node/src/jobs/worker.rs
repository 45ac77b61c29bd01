//! A worker's slots, and its jobs until the program takes them with [`Worker::next`].
//!
//! Slots are free only while the program asks for a job, so a busy program keeps no jobs from other workers.
//! A program that has asked in vain and has turned to something else, as in a `select!`, is *away*.
//! It gets one job at a time, if no other worker is free, and that waits for its next turn.

mod handle;
mod kept;
mod turns;

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, MutexGuard};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use rolecast_membership::{NodeId, RoleName};
use rolecast_queue::{
    JobInfo, JobPhase, JobStatus, ReportDetails, Suspects, WorkerId, WorkerReport,
};
use tokio::sync::Notify;
use tokio::time::Instant;

pub(crate) use self::handle::Gate;
pub use self::handle::{StartWorker, Worker};
use self::kept::KeptJobs;
pub(crate) use self::kept::{Invitation, KeptAttempt, PullContext, Puller};
use self::turns::{Kind, Turns};
use super::crew::Crew;
use super::dispatching::dispatcher_channel;
use super::job::{Content, Job, ReplyTo};
use super::keyed::Assembly;
use super::leases::Lease;
use super::packet::JobHeader;
use super::reporting;
use super::timing::Timing;
use crate::error::RegisterError;
use crate::node::layer::Core;
use crate::runtime::mutex::Mutex;
use crate::runtime::watch;
use crate::{Channel, Responder};

/// A program that polls again within this time counts as having waited all along.
const POLL_GRACE: Duration = Duration::from_millis(10);
/// A job goes back to its client after it has waited this long for a program that is away. Another worker may be free by then.
const HELD_FOR: Duration = Duration::from_secs(1);

/// A worker's settings.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WorkerConfig {
    at_once: u32,
    /// The minimum time between the starts of two jobs of the queue.
    interval: Option<Duration>,
    time_limit: Option<Duration>,
    /// Whether it begins with a closed [`Gate`].
    pub(crate) is_gated: bool,
}

impl Default for WorkerConfig {
    fn default() -> Self {
        WorkerConfig {
            at_once: 1,
            interval: None,
            time_limit: None,
            is_gated: false,
        }
    }
}

/// The state that a worker's task shares with its program.
pub(super) struct WorkerState {
    pub(super) id: WorkerId,
    pub(super) crew: Arc<Crew>,
    pub(super) core: Core,
    pub(super) queue: RoleName,
    pub(super) dispatcher: Channel,
    pub(super) time_limit: Option<Duration>,
    pub(super) runs: Timing,
    /// The waits of kept jobs.
    pub(super) waits: Timing,
    /// Whether the worker has stopped.
    is_stopped: watch::Sender<bool>,
    pub(super) inner: Mutex<Inner>,
    pub(super) changed: Changed,
}

/// Signalled when the next report or the next pull may have changed.
#[derive(Default)]
pub(super) struct Changed {
    pub(super) for_reporter: Notify,
    for_puller: Notify,
}

impl Changed {
    pub(super) fn notify_one(&self) {
        self.for_reporter.notify_one();
        self.for_puller.notify_one();
    }
}

#[derive(Default)]
pub(super) struct Inner {
    /// The maximum number of concurrent jobs.
    at_once: u32,
    kept: KeptJobs,
    turns: Turns,
    /// The jobs in memory that the program has not taken yet. Each has a slot.
    waiting: VecDeque<ReadyJob>,
    /// Until when the first of them waits for a program that is away.
    held_until: Option<Instant>,
    polling: Polling,
    /// Woken when a job is ready, or the worker stops.
    program: Option<Waker>,
    is_stopped: bool,
    is_gated: bool,
    /// The expiry times of slots that are reserved for the next job of the same client.
    pub(super) reserved: VecDeque<Instant>,
    /// The next report, except for the number of free slots.
    pub(super) report: WorkerReport,
    details: ReportDetails,
    /// Only the suspects that the program has taken count as running here.
    suspects: Suspects,
    /// How many of those are isolated.
    isolated: u32,
    /// The jobs that the program has not dropped, by their numbers.
    taken: BTreeMap<u64, TakenJob>,
    last_number: u64,
    /// See [`Worker::set_margin`].
    pub(super) margin: Option<Duration>,
    /// The slots of kept jobs whose outcomes wait for the keepers.
    unstored: u32,
}

/// A job that has arrived, and that the program has not taken yet.
pub(super) struct ReadyJob {
    pub(super) header: JobHeader,
    /// A keyed job has the headers of the client that started it, and no payload.
    pub(super) content: Content,
    pub(super) from: NodeId,
    pub(super) client: Client,
}

/// Who has sent a job.
pub(super) enum Client {
    Single(Responder),
    Keyed(Arc<Assembly>),
    /// The keepers.
    Leased(Arc<Lease>),
}

/// What a worker knows of a job that its program has.
struct TakenJob {
    header: JobHeader,
    from: NodeId,
    key: Option<String>,
    is_kept: bool,
    is_suspect: bool,
    is_isolated: bool,
}

/// Whether the program is polling for a job.
#[derive(Clone, Copy, Default)]
enum Polling {
    /// It awaits [`Worker::next`].
    #[default]
    Active,
    /// It has asked in vain. A stream is not told when its caller stops waiting, so that shows only when a job is not taken.
    Asked { away_at: Option<Instant> },
    /// It took a job, or started the worker, at this time.
    Stopped(Instant),
}

/// What follows from [`Polling`] at one moment.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Attention {
    Busy,
    Away,
    Waiting,
}

impl WorkerState {
    /// Adds a worker to its crew, and spawns its task.
    async fn start(
        core: &Core,
        queue: RoleName,
        config: WorkerConfig,
    ) -> Result<Arc<Self>, RegisterError> {
        let role = super::role(super::WORKER_PREFIX, &queue)?;
        // The queue's name has to leave room for this prefix too.
        super::role(super::DISPATCHER_PREFIX, &queue)?;
        let create = |crew, number| WorkerState {
            id: WorkerId {
                node: core.id(),
                number,
            },
            crew,
            core: core.clone(),
            dispatcher: dispatcher_channel(core, &queue),
            queue: queue.clone(),
            time_limit: config.time_limit,
            runs: Timing::of_runs(core.id(), &queue),
            waits: Timing::of_waits(core.id(), &queue),
            is_stopped: watch::Sender::new(false),
            inner: Mutex::new(Inner {
                is_gated: config.is_gated,
                details: ReportDetails {
                    incarnation: core.unique_number(),
                    interval: config.interval,
                    number,
                    ..ReportDetails::default()
                },
                ..Inner::default()
            }),
            changed: Changed::default(),
        };
        let member = core.backlogs().crews.join(core, &queue, create)?;
        let worker = Arc::clone(&member.0);
        worker.crew.start(role).await?;
        let mut inner = worker.inner.lock();
        // The worker has had no slots so far, so a start that is cancelled takes no jobs.
        inner.at_once = config.at_once;
        // A worker starts on the assumption that the program wants jobs.
        inner.polling = Polling::Stopped(Instant::now());
        drop(inner);
        if worker.crew.invitation.lock().is_some() {
            worker.on_invited();
        }
        core.spawn(reporting::run(member));
        Ok(worker)
    }
}

impl WorkerState {
    /// Queues a job for the program, or refuses it if no slot is free.
    pub(super) fn admit(self: &Arc<Self>, job: ReadyJob, now: Instant) {
        let mut inner = self.inner.lock();
        inner.on_arrived(job.header, &job.content);
        if inner.free(now) == 0 || job.content.has_lost_worker {
            drop(inner);
            self.refuse(job);
            return self.changed.notify_one();
        }
        inner.expect_poll(now);
        // The job is held only if the dispatcher knew that the program is away.
        // Otherwise another worker may be free for it.
        if inner.details.is_away && inner.attention(now) == Attention::Away {
            let held_for = job.content.begins_within.unwrap_or(HELD_FOR).min(HELD_FOR);
            inner.held_until = Some(now + held_for);
        }
        inner.waiting.push_back(job);
        wake(inner);
        self.changed.notify_one();
    }

    /// Records whether the dispatcher has jobs that wait for a worker.
    pub(super) fn set_memory_waits(&self, memory_waits: bool) {
        let before = std::mem::replace(&mut self.inner.lock().turns.memory_waits, memory_waits);
        if before != memory_waits {
            self.changed.for_puller.notify_one();
        }
    }

    pub(super) fn count_unstored(&self, change: i32) {
        let mut inner = self.inner.lock();
        // A lease calls this outside its lock, so a decrement can overtake its increment.
        inner.unstored = inner.unstored.wrapping_add_signed(change);
        drop(inner);
        self.changed.notify_one();
    }

    /// Takes the next job that is ready. If there is none, the program counts as `polling`.
    fn poll_job(self: &Arc<Self>, cx: &Context<'_>, polling: Polling) -> Poll<Option<Job>> {
        let now = Instant::now();
        let mut inner = self.inner.lock();
        if inner.attention(now) != Attention::Waiting {
            self.changed.notify_one();
        }
        if let Some(job) = inner.waiting.pop_front().or_else(|| inner.take_kept(now)) {
            inner.held_until = None;
            inner.polling = Polling::Stopped(now);
            let number = inner.begin_running(&job);
            drop(inner);
            return Poll::Ready(Some(self.start_job(job, number)));
        }
        if inner.is_stopped {
            return Poll::Ready(None);
        }
        inner.polling = polling;
        inner.program = Some(cx.waker().clone());
        Poll::Pending
    }

    /// Makes the [`Job`] that the program takes.
    fn start_job(self: &Arc<Self>, job: ReadyJob, number: u64) -> Job {
        let reply_to = match job.client {
            Client::Leased(lease) => {
                lease.on_taken();
                ReplyTo::Leased(lease)
            }
            client => client.into(),
        };
        Job::new(
            number,
            job.header,
            job.content,
            job.from,
            Arc::clone(self),
            reply_to,
        )
    }

    /// The program has dropped a job.
    pub(super) fn forget_job(&self, number: u64) {
        let mut inner = self.inner.lock();
        let job = inner.taken.remove(&number);
        let was_suspect = job.as_ref().is_some_and(|job| job.is_suspect);
        inner.isolated -= u32::from(job.is_some_and(|job| job.is_isolated));
        inner.suspects.running -= u32::from(was_suspect);
        // The end of the job has been signalled already.
        // Only these two cases change the report again.
        let is_news = was_suspect || inner.is_stopped;
        drop(inner);
        if is_news {
            self.changed.notify_one();
        }
    }

    /// The keepers list the kept jobs.
    pub(super) fn running_jobs(&self, count_max: usize) -> Vec<JobInfo> {
        let inner = self.inner.lock();
        let in_memory = inner.taken.values().filter(|job| !job.is_kept);
        let listed = in_memory.take(count_max).map(|taken| {
            let mut job = JobInfo::default();
            job.status = JobStatus::of(JobPhase::Running);
            job.status.attempt = taken.header.attempt;
            job.status.worker = Some(self.core.id());
            job.priority = taken.header.priority;
            job.origin = Some(taken.from);
            job.name.clone_from(&taken.key);
            job
        });
        listed.collect()
    }

    /// Refuses a job that has not started, so that another worker can run it.
    fn refuse(self: &Arc<Self>, job: ReadyJob) {
        self.requeue(job.client.into());
    }

    /// Requeues the ready jobs that the program is not about to take.
    pub(super) fn requeue_unclaimed(self: &Arc<Self>, now: Instant) {
        let mut inner = self.inner.lock();
        let has_slot = inner.report.running < inner.at_once && !inner.is_gated;
        let is_held = has_slot && inner.held_until.is_some_and(|until| now < until);
        if inner.attention(now) != Attention::Waiting && !is_held {
            inner.held_until = None;
            let waiting = std::mem::take(&mut inner.waiting);
            drop(inner);
            waiting.into_iter().for_each(|job| self.refuse(job));
        }
    }

    /// Whether it takes jobs when its program asks.
    pub(super) fn is_open(&self) -> bool {
        let inner = self.inner.lock();
        !inner.is_stopped && !inner.is_gated
    }

    /// Orders the workers of a crew for a job that names none. The best one is the greatest.
    pub(super) fn rank(&self, now: Instant) -> impl Ord + use<> {
        let inner = self.inner.lock();
        let free = inner.free(now);
        let is_waiting = free > 0 && inner.attention(now) == Attention::Waiting;
        (
            !inner.is_stopped,
            is_waiting,
            free,
            std::cmp::Reverse(inner.last_number),
        )
    }

    /// The free slots that are not reserved for a client.
    fn unreserved(&self, now: Instant) -> u32 {
        let mut inner = self.inner.lock();
        while inner.reserved.front().is_some_and(|until| *until <= now) {
            inner.reserved.pop_front();
        }
        inner.free(now).saturating_sub(inner.reserved.len() as u32)
    }

    /// Resolves when the worker has stopped. Cancel safe.
    pub(super) async fn stopped(&self) {
        // `self` owns the sender, so the wait cannot fail.
        let _ = self
            .is_stopped
            .subscribe()
            .wait_for(|is_stopped| *is_stopped)
            .await;
    }

    /// Stops accepting jobs, and requeues those that the program has not taken.
    pub(super) fn stop(self: &Arc<Self>) {
        let mut inner = self.inner.lock();
        inner.is_stopped = true;
        let waiting = std::mem::take(&mut inner.waiting);
        wake(inner);
        waiting.into_iter().for_each(|job| self.refuse(job));
        self.is_stopped.send_replace(true);
        self.changed.notify_one();
    }

    pub(super) fn report(&self, now: Instant) -> (WorkerReport, ReportDetails) {
        let free = self.unreserved(now);
        let mut inner = self.inner.lock();
        inner.details.is_away = inner.attention(now) == Attention::Away;
        let report = WorkerReport {
            free,
            ..inner.report.clone()
        };
        let waiting = inner.waiting.iter().filter(|job| job.content.is_suspect);
        let suspects = Suspects {
            running: inner.suspects.running + waiting.count() as u32,
            ..inner.suspects
        };
        let details = ReportDetails {
            suspects,
            is_draining: inner.is_stopped || inner.is_gated,
            is_isolating: inner.isolated > 0
                || inner.waiting.iter().any(|job| job.content.is_isolated),
            has_left: inner.is_drained(),
            ..inner.details
        };
        (report, details)
    }

    /// When the report may change without any event.
    pub(super) fn changes_at(&self, now: Instant) -> Option<Instant> {
        let inner = self.inner.lock();
        let reserved = inner.reserved.front().copied();
        let times = [inner.grace_ends_at(), inner.held_until, reserved];
        times.into_iter().flatten().filter(|at| *at > now).min()
    }

    /// Whether the worker has stopped, and all its jobs have ended.
    pub(super) fn is_drained(&self) -> bool {
        self.inner.lock().is_drained()
    }
}

impl ReadyJob {
    fn lease(&self) -> Option<&Lease> {
        match &self.client {
            Client::Leased(lease) => Some(lease),
            _ => None,
        }
    }

    fn is_stopped(&self) -> bool {
        self.lease().is_some_and(Lease::is_stopped)
    }
}

impl From<Client> for ReplyTo {
    fn from(client: Client) -> Self {
        match client {
            Client::Single(responder) => ReplyTo::Client(responder),
            Client::Keyed(assembly) => ReplyTo::Keyed(assembly),
            Client::Leased(lease) => ReplyTo::Leased(lease),
        }
    }
}

impl Inner {
    /// A job has used up a granted slot, or a reserved one.
    fn on_arrived(&mut self, header: JobHeader, content: &Content) {
        self.suspects.arrived += u64::from(content.is_suspect);
        if header.is_granted {
            self.report.arrived += 1;
        } else {
            self.reserved.pop_front();
        }
    }

    /// Counts a job that the program takes; returns its number.
    fn begin_running(&mut self, job: &ReadyJob) -> u64 {
        let key = match &job.client {
            Client::Keyed(assembly) => Some(assembly.key.as_str().to_owned()),
            _ => None,
        };
        let taken = TakenJob {
            header: job.header,
            from: job.from,
            key,
            is_kept: job.content.kept.is_some(),
            is_suspect: job.content.is_suspect,
            is_isolated: job.content.is_isolated,
        };
        self.count_begun(if taken.is_kept {
            Kind::Kept
        } else {
            Kind::InMemory
        });
        self.report.running += 1;
        self.suspects.running += u32::from(taken.is_suspect);
        self.isolated += u32::from(taken.is_isolated);
        self.last_number += 1;
        self.taken.insert(self.last_number, taken);
        self.last_number
    }

    fn is_drained(&self) -> bool {
        self.is_stopped && self.report.running == 0 && self.taken.is_empty()
    }

    /// When the grace period after the program's last poll ends.
    fn grace_ends_at(&self) -> Option<Instant> {
        match self.polling {
            Polling::Active => None,
            Polling::Asked { away_at } => away_at,
            Polling::Stopped(at) => Some(at + POLL_GRACE),
        }
    }

    fn attention(&self, now: Instant) -> Attention {
        match self.polling {
            _ if self.grace_ends_at().is_none_or(|at| now < at) => Attention::Waiting,
            Polling::Asked { .. } => Attention::Away,
            _ => Attention::Busy,
        }
    }

    /// A program that has asked in vain has a job to take, and is away unless it does so soon.
    fn expect_poll(&mut self, now: Instant) {
        if let Polling::Asked { away_at } = &mut self.polling {
            away_at.get_or_insert(now + POLL_GRACE);
        }
    }

    /// The number of free slots for jobs in memory.
    fn free(&self, now: Instant) -> u32 {
        let allowance = self.turns.allowance(Kind::InMemory, self.at_once);
        (self.slots(now)).min(allowance.saturating_sub(self.waiting.len() as u32))
    }

    fn unused_slots(&self) -> u32 {
        self.at_once
            .saturating_sub(self.report.running + self.waiting.len() as u32)
            .saturating_sub(self.unstored)
    }

    /// The number of free slots, for as long as the program asks for jobs.
    fn slots(&self, now: Instant) -> u32 {
        let free = self.unused_slots();
        match self.attention(now) {
            _ if self.is_stopped || self.is_gated => 0,
            Attention::Waiting => free,
            Attention::Away if self.waiting.is_empty() => free.min(1),
            Attention::Away | Attention::Busy => 0,
        }
    }
}

/// Wakes the program, after releasing the lock so that it does not block on that.
fn wake(mut inner: MutexGuard<'_, Inner>) {
    let program = inner.program.take();
    drop(inner);
    program.into_iter().for_each(Waker::wake);
}
