//! A worker: its task receives jobs and reports free slots, and its program takes the jobs with [`Worker::next`].

use std::collections::VecDeque;
use std::fmt;
use std::future::{Future, IntoFuture};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use rolecast_membership::{NodeId, Right, RoleName, RoleNameError};
use rolecast_queue::{DispatchQuery, DispatchReply, ReportDetails, WorkerReport};
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep, sleep_until};

use super::detached::Detached;
use super::dispatching::{dispatch, dispatcher_channel, query_as_worker};
use super::job::{Content, Job, ReplyTo};
use super::keyed::{Assembly, KeyedJobs};
use super::packet::{JobHeader, JobReply, WorkerRequest, send_reply, unpack};
use crate::error::RegisterError;
use crate::node::layer::Core;
use crate::runtime::future_set::FutureSet;
use crate::runtime::watch;
use crate::{Channel, Inbox, InboxItem, Message, Node, Responder};

/// A program that has taken a job is expected to ask for the next one within this time.
const POLL_GRACE: Duration = Duration::from_millis(10);
/// A dropped worker without jobs gives up its role within this time.
const ROLE_RELEASED_WITHIN: Duration = Duration::from_millis(250);
/// The pause between two attempts to register the role.
const PAUSE: Duration = Duration::from_millis(5);
/// The most inbox items that one turn handles.
const ITEMS_MAX: usize = 64;
/// While no client waits, free slots are reported at this interval.
const NO_DEMAND_INTERVAL: Duration = Duration::from_millis(2);
/// The interval of reports that only update the statistics.
const STATS_INTERVAL: Duration = Duration::from_millis(100);
/// How long a worker counts as newly started.
const NEW_FOR: Duration = Duration::from_secs(2);
/// The interval of reports when nothing has changed.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);

impl Node {
    /// Makes this node a worker of a queue, which gets jobs whenever it is free.
    pub fn worker(&self, queue: impl AsRef<str>) -> StartWorker<'_> {
        StartWorker {
            node: self,
            queue: RoleName::new(queue.as_ref()),
            config: WorkerConfig::default(),
        }
    }
}

/// A worker to be started, to be awaited; see [`Node::worker`].
///
/// Cancel safe: dropped before it resolved, the node takes no jobs.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # use rolecast::{MeshSecret, Node};
/// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").start().await?;
/// use rolecast::StartWorker;
///
/// // What this program's machines can handle.
/// fn careful(worker: StartWorker<'_>) -> StartWorker<'_> {
///     worker.at_once(2).rate(100)
/// }
///
/// let _jobs = careful(node.worker("resize")).await?;
/// # Ok(())
/// # }
/// ```
#[must_use = "the node works on nothing before this is awaited"]
pub struct StartWorker<'a> {
    pub(crate) node: &'a Node,
    pub(crate) queue: Result<RoleName, RoleNameError>,
    pub(crate) config: WorkerConfig,
}

impl StartWorker<'_> {
    /// Takes up to this many jobs at once, for a program that runs each in its own task. The default is one at a time.
    pub fn at_once(mut self, jobs: u32) -> Self {
        self.config.at_once = jobs.max(1);
        self
    }

    /// Limits how many jobs all workers of the queue together start per second. The lowest rate of any worker applies.
    pub fn rate(self, jobs_per_second: u32) -> Self {
        self.rate_per(jobs_per_second, Duration::from_secs(1))
    }

    /// As [`rate`](Self::rate), for any period. The jobs are spread evenly: 30 a minute is one every two seconds.
    pub fn rate_per(mut self, jobs: u32, period: Duration) -> Self {
        self.config.interval = Some(period / jobs.max(1));
        self
    }

    /// [Cancels](Job::cancelled) a job that has run for this long. The attempt fails, whatever result the program then gives.
    ///
    /// The client is notified when the program ends the job, or after another second.
    pub fn time_limit(mut self, limit: Duration) -> Self {
        self.config.time_limit = Some(limit);
        self
    }
}

impl<'a> IntoFuture for StartWorker<'a> {
    type Output = Result<Worker, RegisterError>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send + 'a>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let state = WorkerState::start(&self.node.core(), self.queue?, self.config).await?;
            Ok(Worker { state })
        })
    }
}

impl fmt::Debug for StartWorker<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StartWorker")
            .field("queue", &self.queue)
            .finish_non_exhaustive()
    }
}

/// A worker of a queue; see [`Node::worker`].
///
/// Once dropped, it takes no more jobs; running jobs continue.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # use rolecast::{MeshSecret, Node};
/// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").start().await?;
/// use rolecast::Worker;
///
/// async fn work(mut jobs: Worker) {
///     while let Some(job) = jobs.next().await {
///         // Its client may have gone.
///         let _ = job.done("HELLO").await;
///     }
/// }
///
/// tokio::spawn(work(node.worker("shout").await?));
/// assert_eq!(node.queue("shout").submit("hello").await?.payload, "HELLO");
/// # Ok(())
/// # }
/// ```
#[must_use = "dropped, it takes no jobs"]
pub struct Worker {
    state: Arc<WorkerState>,
}

impl Worker {
    /// Waits for the next job; `None` after [`stop`](Worker::stop), or when the node is closed.
    ///
    /// Jobs arrive only while this is awaited, or shortly after, so a busy program keeps no jobs from other workers.
    /// Cancel safe.
    pub async fn next(&mut self) -> Option<Job> {
        let _polling = PollGuard::begin(&self.state);
        loop {
            {
                let mut inner = self.state.lock();
                if let Some(waiting) = inner.waiting.pop_front() {
                    inner.report.running += 1;
                    drop(inner);
                    return Some(self.state.start_job(waiting));
                }
                if inner.is_stopped {
                    return None;
                }
            }
            self.state.arrived.notified().await;
        }
    }

    /// Changes how many jobs are taken at once. Running jobs continue, even above the limit.
    pub fn at_once(&self, jobs: u32) {
        let before = std::mem::replace(&mut self.state.lock().at_once, jobs);
        if before != jobs {
            self.state.changed.notify_one();
        }
    }

    /// Changes this worker's [rate](StartWorker::rate_per) to one job in each `interval`; `None` lifts it.
    pub fn pace(&self, interval: Option<Duration>) {
        let before = std::mem::replace(&mut self.state.lock().details.interval, interval);
        if before != interval {
            self.state.changed.notify_one();
        }
    }

    /// Takes no more jobs; running jobs continue.
    pub fn stop(&self) {
        self.state.stop();
    }

    pub(crate) fn gate(&self) -> Gate {
        Gate(Arc::clone(&self.state))
    }
}

/// Keeps jobs from a worker, whatever its program does.
pub(crate) struct Gate(Arc<WorkerState>);

impl Gate {
    pub(crate) fn set_open(&self, is_open: bool) {
        if std::mem::replace(&mut self.0.lock().is_gated, !is_open) == is_open {
            self.0.changed.notify_one();
        }
    }

    /// Resolves when the worker has stopped. Cancel safe.
    pub(crate) async fn stopped(&self) {
        self.0.stopped().await;
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        self.state.stop();
    }
}

impl fmt::Debug for Worker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Worker").finish_non_exhaustive()
    }
}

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
    pub(super) core: Core,
    pub(super) queue: RoleName,
    pub(super) dispatcher: Channel,
    pub(super) time_limit: Option<Duration>,
    /// Whether the worker has stopped.
    pub(super) is_stopped: watch::Sender<bool>,
    inner: Mutex<Inner>,
    pub(super) keyed: KeyedJobs,
    /// Signalled when a job is ready, or the worker stops.
    arrived: Notify,
    /// Signalled when the next report may have changed.
    pub(super) changed: Notify,
}

#[derive(Default)]
pub(super) struct Inner {
    /// The maximum number of concurrent jobs.
    at_once: u32,
    /// Jobs that the program has not taken yet.
    waiting: VecDeque<ReadyJob>,
    polling: Polling,
    is_stopped: bool,
    is_gated: bool,
    /// The expiry times of slots that are reserved for the next job of the same client.
    pub(super) reserved: VecDeque<Instant>,
    /// The next report, except for the number of free slots.
    pub(super) report: WorkerReport,
    details: ReportDetails,
    /// The fence of the latest leading keeper that has sent a job.
    leader: (u64, u64),
}

/// A job that has arrived, and that the program has not taken yet.
pub(super) enum ReadyJob {
    Single {
        header: JobHeader,
        content: Content,
        from: NodeId,
        responder: Responder,
        /// Set if this worker is responsible for retries.
        detached: Option<Box<Detached>>,
    },
    Keyed {
        assembly: Arc<Assembly>,
        /// The header sent by the client that started the job.
        header: JobHeader,
        /// That client's headers, and no payload.
        content: Content,
        from: NodeId,
    },
}

/// Whether the program is polling for a job.
#[derive(Clone, Copy, Default)]
enum Polling {
    /// The program has not polled yet.
    #[default]
    NotYet,
    Active,
    /// The program took a job, or stopped polling, at this time.
    Stopped(Instant),
}

impl WorkerState {
    /// Registers the worker's role, and spawns its tasks.
    async fn start(
        core: &Core,
        queue: RoleName,
        config: WorkerConfig,
    ) -> Result<Arc<Self>, RegisterError> {
        let role = super::role(super::WORKER_PREFIX, &queue)?;
        super::role(super::DISPATCHER_PREFIX, &queue)?;
        let free_by = Instant::now() + ROLE_RELEASED_WITHIN;
        let inbox = loop {
            match core.hold(role.clone(), 0).await {
                Err(RegisterError::Held { .. }) if Instant::now() < free_by => sleep(PAUSE).await,
                inbox => break inbox?,
            }
        };
        let worker = Arc::new(WorkerState {
            core: core.clone(),
            dispatcher: dispatcher_channel(core, &queue),
            queue: queue.clone(),
            time_limit: config.time_limit,
            is_stopped: watch::Sender::new(false),
            keyed: KeyedJobs::new(core.limits()),
            inner: Mutex::new(Inner {
                at_once: config.at_once,
                is_gated: config.is_gated,
                // A worker starts on the assumption that the program wants jobs.
                polling: Polling::Stopped(Instant::now()),
                details: ReportDetails {
                    incarnation: core.unique_number(),
                    interval: config.interval,
                },
                ..Inner::default()
            }),
            arrived: Notify::new(),
            changed: Notify::new(),
        });
        let (worker_alive, worker_ended) = oneshot::channel();
        core.spawn(dispatch(core.clone(), queue.clone(), worker_ended));
        core.spawn(run(Arc::clone(&worker), inbox, worker_alive));
        Ok(worker)
    }
}

/// Receives jobs and reports free slots to the dispatcher, until the worker has stopped and all its jobs have ended.
async fn run(worker: Arc<WorkerState>, mut inbox: Inbox, _worker_alive: oneshot::Sender<()>) {
    let Ok(mut dispatchers) = worker.dispatcher.holder_changes() else {
        return;
    };
    let mut closed = worker.core.watch_closed();
    let mut stopping = worker.core.watch_stopping();
    let mut is_stopping = false;
    let mut items = Vec::new();
    let mut in_flight = FutureSet::new();
    let mut reporter = Reporter::new();
    loop {
        let now = Instant::now();
        worker.requeue_unclaimed(now);
        let (report, details) = worker.report(now);
        if std::mem::replace(&mut reporter.details, details) != details {
            reporter.last_sent = None;
        }
        let report_at = reporter.due_at(&worker, &report, now);
        if !reporter.is_in_flight && report_at.is_some_and(|at| at <= now) {
            let full = reporter.begin(&worker, report, now);
            in_flight.push(send_report(worker.dispatcher.clone(), full, details));
        }
        if worker.is_drained() && !reporter.is_in_flight {
            return;
        }
        let wake_at = worker.changes_at().filter(|at| *at > now);
        let report_at = report_at.filter(|at| *at > now);
        let wake_at = wake_at
            .into_iter()
            .chain(report_at)
            .fold(reporter.refresh_at, Instant::min);
        tokio::select! {
            biased;
            _ = closed.wait_for(|closed| *closed) => return worker.stop(),
            _ = stopping.wait_for(|stopping| *stopping), if !is_stopping => {
                is_stopping = true;
                worker.stop();
            }
            taken = inbox.next_many(&mut items, ITEMS_MAX) => {
                if taken == 0 {
                    return worker.stop();
                }
                let now = Instant::now();
                for item in items.drain(..) {
                    if let InboxItem::Message(message) = item {
                        worker.receive(message, now);
                    }
                }
            }
            replies = in_flight.next() => {
                reporter.is_in_flight = false;
                for reply in replies {
                    reporter.on_reply(&worker, reply);
                }
            }
            // A different dispatcher needs a full report.
            change = dispatchers.next() => match change {
                Some(_) => reporter.last_sent = None,
                None => return worker.stop(),
            },
            () = worker.changed.notified() => {}
            () = sleep_until(wake_at) => reporter.refresh_if_due(Instant::now()),
        }
    }
}

impl WorkerState {
    /// Handles a client's message.
    fn receive(self: &Arc<Self>, message: Message, now: Instant) {
        let from = message.origin();
        let headers = message.headers().clone();
        // A malformed message is refused when its responder is dropped.
        let (packet, Some(responder)) = message.into_parts() else {
            return;
        };
        let Some((mut header, payload)) = unpack::<WorkerRequest>(&packet) else {
            return;
        };
        let is_guest = || self.core.rights_of(from).is_guest();
        let (header, from, kept) = match header {
            // A guest speaks in no other node's name.
            WorkerRequest::Kept(..) if is_guest() => return,
            WorkerRequest::Adopt { .. } if !self.may_hand_off(from) => {
                return self
                    .core
                    .log_refusal(from, Right::Hold, self.queue.as_str());
            }
            WorkerRequest::Detached(_, ref mut retries)
            | WorkerRequest::Adopt {
                ref mut retries, ..
            } => {
                if is_guest() {
                    retries.origin = from;
                }
                (header, from, None)
            }
            WorkerRequest::Kept(header, origin, kept, fence) => {
                if !self.lock().accepts_leader(fence) {
                    self.lock().on_arrived(header.is_granted);
                    return self.requeue(ReplyTo::Client(responder));
                }
                (WorkerRequest::Job(header), origin, Some(kept))
            }
            other => (other, from, None),
        };
        let content = Content {
            payload,
            headers,
            kept,
        };
        match header {
            WorkerRequest::Job(header) | WorkerRequest::Kept(header, ..) => {
                let job = ReadyJob::Single {
                    header,
                    content,
                    from,
                    responder,
                    detached: None,
                };
                self.admit(job, now);
            }
            WorkerRequest::Detached(header, retries) => {
                self.receive_detached(header, retries, content, responder, now);
            }
            WorkerRequest::Adopt {
                header,
                retries,
                pause_ms,
            } => self.adopt(
                header,
                retries,
                Duration::from_millis(pause_ms),
                content,
                responder,
            ),
            WorkerRequest::Join(header) => self.join(from, header, content, responder, now),
            WorkerRequest::Chunk(header) => {
                self.receive_chunk(from, header, None, content.payload, responder);
            }
            WorkerRequest::NamedChunk(header, name) => {
                self.receive_chunk(from, header, Some(name), content.payload, responder);
            }
            WorkerRequest::Withdraw { submission } => self.withdraw(from, submission, responder),
        }
    }

    /// Queues a job for the program, or refuses it if no slot is free.
    pub(super) fn admit(self: &Arc<Self>, job: ReadyJob, now: Instant) {
        let is_granted = match &job {
            ReadyJob::Single { header, .. } | ReadyJob::Keyed { header, .. } => header.is_granted,
        };
        let mut inner = self.lock();
        inner.on_arrived(is_granted);
        if inner.free(now) > 0 {
            inner.waiting.push_back(job);
            drop(inner);
            self.arrived.notify_one();
        } else {
            drop(inner);
            self.refuse(job);
        }
    }

    /// Makes the [`Job`] that the program takes.
    fn start_job(self: &Arc<Self>, waiting: ReadyJob) -> Job {
        match waiting {
            ReadyJob::Single {
                header,
                content,
                from,
                responder,
                detached,
            } => {
                let reply_to = if header.is_awaited {
                    ReplyTo::Client(responder)
                } else {
                    // The job runs even if its client has gone.
                    send_reply(responder, &JobReply::Done);
                    detached.map_or(ReplyTo::Untracked, ReplyTo::Detached)
                };
                Job::new(header, content, from, Arc::clone(self), reply_to)
            }
            ReadyJob::Keyed {
                assembly,
                header,
                content,
                from,
            } => {
                let end = ReplyTo::Keyed(assembly);
                Job::new(header, content, from, Arc::clone(self), end)
            }
        }
    }

    /// Refuses a job that has not started, so that another worker can run it.
    fn refuse(self: &Arc<Self>, job: ReadyJob) {
        self.requeue(match job {
            ReadyJob::Single { responder, .. } => ReplyTo::Client(responder),
            ReadyJob::Keyed { assembly, .. } => ReplyTo::Keyed(assembly),
        });
    }

    /// Requeues the ready jobs if the program has not polled within [`POLL_GRACE`].
    fn requeue_unclaimed(self: &Arc<Self>, now: Instant) {
        let mut inner = self.lock();
        if !inner.wants_jobs(now) {
            let waiting = std::mem::take(&mut inner.waiting);
            drop(inner);
            waiting.into_iter().for_each(|job| self.refuse(job));
        }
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
    fn stop(self: &Arc<Self>) {
        let mut inner = self.lock();
        inner.is_stopped = true;
        let waiting = std::mem::take(&mut inner.waiting);
        drop(inner);
        waiting.into_iter().for_each(|job| self.refuse(job));
        self.is_stopped.send_replace(true);
        self.arrived.notify_one();
        self.changed.notify_one();
    }

    fn report(&self, now: Instant) -> (WorkerReport, ReportDetails) {
        let mut inner = self.lock();
        inner.reserved.retain(|until| *until > now);
        let reserved = inner.reserved.len() as u32;
        let per_second = |interval: Duration| {
            let rate = 1_000_000_000_u128.div_ceil(interval.as_nanos().max(1));
            u32::try_from(rate).unwrap_or(u32::MAX)
        };
        let report = WorkerReport {
            free: inner.free(now).saturating_sub(reserved),
            rate: inner.details.interval.map(per_second),
            ..inner.report.clone()
        };
        (report, inner.details)
    }

    /// When the report may change without any event.
    fn changes_at(&self) -> Option<Instant> {
        let inner = self.lock();
        let reserved = inner.reserved.front().copied();
        inner.grace_ends_at().into_iter().chain(reserved).min()
    }

    /// Whether the worker has stopped, and all its jobs have ended.
    fn is_drained(&self) -> bool {
        let inner = self.lock();
        inner.is_stopped && inner.report.running == 0
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Inner> {
        // A panic while the lock is held leaves a list that is still well-formed.
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Inner {
    /// A job has used up a granted slot, or a reserved one.
    fn on_arrived(&mut self, is_granted: bool) {
        if is_granted {
            self.report.arrived += 1;
        } else {
            self.reserved.pop_front();
        }
    }

    /// Whether a job is not from a former leader of the keepers, whose successor may have finished it long ago.
    fn accepts_leader(&mut self, (group, leader): (u64, u64)) -> bool {
        let is_former = group == self.leader.0 && leader < self.leader.1;
        if !is_former {
            self.leader = (group, leader);
        }
        !is_former
    }

    /// When the grace period after the program's last poll ends.
    fn grace_ends_at(&self) -> Option<Instant> {
        match self.polling {
            Polling::Stopped(at) => Some(at + POLL_GRACE),
            _ => None,
        }
    }

    fn wants_jobs(&self, now: Instant) -> bool {
        match self.polling {
            Polling::NotYet => false,
            Polling::Active => true,
            Polling::Stopped(at) => now < at + POLL_GRACE,
        }
    }

    /// The number of free slots.
    fn free(&self, now: Instant) -> u32 {
        let taken = self.report.running + self.waiting.len() as u32;
        if self.is_stopped || self.is_gated || !self.wants_jobs(now) {
            return 0;
        }
        self.at_once.saturating_sub(taken)
    }
}

/// What a worker has reported to its dispatcher, and when the next report is due.
struct Reporter {
    /// The last report; `None` if a full report is due.
    last_sent: Option<WorkerReport>,
    details: ReportDetails,
    sent_at: Instant,
    /// Whether a report awaits its answer.
    is_in_flight: bool,
    /// Whether the dispatcher's last answer asked for free workers.
    has_demand: bool,
    /// Until then, full reports are more frequent: peers may learn late that a previous worker of this node has gone, and forget this worker with it.
    new_until: Instant,
    /// When the next full report is due.
    refresh_at: Instant,
}

impl Reporter {
    fn new() -> Self {
        Reporter {
            last_sent: None,
            details: ReportDetails::default(),
            sent_at: Instant::now(),
            is_in_flight: false,
            has_demand: true,
            new_until: Instant::now() + NEW_FOR,
            refresh_at: Instant::now() + STATS_INTERVAL,
        }
    }

    /// When `report` should be sent; `None` if the dispatcher already has it.
    fn due_at(&self, worker: &WorkerState, report: &WorkerReport, now: Instant) -> Option<Instant> {
        match &self.last_sent {
            None => Some(now),
            Some(last_sent) if last_sent == report => None,
            Some(_) if worker.is_drained() => Some(now),
            Some(last_sent) if is_urgent(last_sent, report) => Some(if self.has_demand {
                now
            } else {
                self.sent_at + NO_DEMAND_INTERVAL
            }),
            Some(_) => Some(self.sent_at + STATS_INTERVAL),
        }
    }

    /// Records `report` as sent, and returns what to send.
    fn begin(&mut self, worker: &WorkerState, report: WorkerReport, now: Instant) -> WorkerReport {
        // A full report lists the worker's keyed jobs, and the answer says which of them the worker has lost.
        let keys = self.last_sent.is_none().then(|| worker.keys());
        let full = WorkerReport {
            keys,
            ..report.clone()
        };
        if full.keys.is_some() {
            self.schedule_refresh(now);
        }
        self.last_sent = Some(report);
        self.sent_at = now;
        self.is_in_flight = true;
        full
    }

    fn on_reply(&mut self, worker: &Arc<WorkerState>, reply: Option<DispatchReply>) {
        match reply {
            Some(DispatchReply::ReportAck { lost, has_demand }) => {
                worker.lose(&lost);
                self.has_demand = has_demand;
            }
            _ => self.last_sent = None,
        }
    }

    fn refresh_if_due(&mut self, now: Instant) {
        if now >= self.refresh_at {
            self.last_sent = None;
            self.schedule_refresh(now);
        }
    }

    fn schedule_refresh(&mut self, now: Instant) {
        self.refresh_at = now
            + if now < self.new_until {
                STATS_INTERVAL
            } else {
                HEARTBEAT_INTERVAL
            };
    }
}

/// Whether a report is urgent: the dispatcher underestimates the worker's free slots, or grants slots that the worker does not have.
fn is_urgent(last_sent: &WorkerReport, report: &WorkerReport) -> bool {
    let arrived = report.arrived.saturating_sub(last_sent.arrived);
    let believed = u64::from(last_sent.free).saturating_sub(arrived);
    let free = u64::from(report.free);
    match free {
        0 => believed > 0,
        _ => free > believed && free >= 2 * believed,
    }
}

/// Sends a report to the dispatcher; `None` if it may not have arrived.
async fn send_report(
    dispatcher: Channel,
    report: WorkerReport,
    details: ReportDetails,
) -> Option<DispatchReply> {
    query_as_worker(&dispatcher, &DispatchQuery::Report(report, details)).await
}

/// Marks the program as polling, until it is dropped.
struct PollGuard<'a>(&'a WorkerState);

impl<'a> PollGuard<'a> {
    fn begin(worker: &'a WorkerState) -> Self {
        let mut inner = worker.lock();
        let was_wanted = inner.wants_jobs(Instant::now());
        inner.polling = Polling::Active;
        drop(inner);
        if !was_wanted {
            worker.changed.notify_one();
        }
        PollGuard(worker)
    }
}

impl Drop for PollGuard<'_> {
    fn drop(&mut self) {
        self.0.lock().polling = Polling::Stopped(Instant::now());
    }
}
