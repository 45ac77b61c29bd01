//! A worker: its task receives jobs and reports free slots, and its program takes the jobs with [`Worker::next`].

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::future::{Future, IntoFuture};
use std::pin::Pin;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use rolecast_membership::{NodeId, Right, RoleName, RoleNameError};
use rolecast_queue::{
    AttemptId, JobInfo, JobPhase, JobStatus, ReportDetails, Suspects, WorkerReport,
};
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep_until};

use super::adoption::KeptAttempts;
use super::detached::Detached;
use super::dispatching::{dispatch, dispatcher_channel};
use super::job::{Content, Job, ReplyTo};
use super::keyed::{Assembly, KeyedJobs};
use super::packet::{JobHeader, JobReply, Marks, WorkerRequest, send_reply, unpack};
use super::reporting::{Reporter, send_report};
use crate::error::RegisterError;
use crate::node::layer::Core;
use crate::runtime::future_set::FutureSet;
use crate::runtime::{encode, watch};
use crate::{Channel, Inbox, InboxItem, Message, Node, Responder};

/// A program that has taken a job is expected to ask for the next one within this time.
const POLL_GRACE: Duration = Duration::from_millis(10);
/// A dropped worker without jobs gives up its role within this time.
const ROLE_RELEASED_WITHIN: Duration = Duration::from_millis(250);
/// The pause between two attempts to register the role.
const PAUSE: Duration = Duration::from_millis(5);
/// The most inbox items that one turn handles.
const ITEMS_MAX: usize = 64;
/// The most running jobs that a worker lists.
const LISTED_MAX: usize = 1_000;

impl Node {
    /// Makes this node a worker of a queue, which gets jobs whenever it is free.
    ///
    /// A node has one worker for a queue. To run jobs side by side, use [`at_once`](StartWorker::at_once).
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
        if let Some(job) = self.state.take_ready() {
            return Some(job);
        }
        let _polling = PollGuard::begin(&self.state);
        loop {
            {
                let mut inner = self.state.lock();
                if let Some(waiting) = inner.waiting.pop_front() {
                    let number = inner.begin_running(&waiting);
                    drop(inner);
                    return Some(self.state.start_job(waiting, number));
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
    pub(super) kept: KeptAttempts,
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
    /// Only the suspects that the program has taken count as running here.
    suspects: Suspects,
    /// The jobs that the program has not dropped, by their numbers.
    taken: BTreeMap<u64, TakenJob>,
    last_number: u64,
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
    /// One client, with the job's life if this worker is responsible for retries.
    Single(Responder, Option<Box<Detached>>),
    Keyed(Arc<Assembly>),
    /// A leader of the keepers, whose successor may adopt the attempt.
    Keepers(AttemptId),
}

/// What a worker knows of a job that its program has.
struct TakenJob {
    header: JobHeader,
    from: NodeId,
    key: Option<String>,
    is_kept: bool,
    is_suspect: bool,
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
                Err(RegisterError::Held { .. }) if Instant::now() < free_by => {
                    core.pause(PAUSE).await;
                }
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
            kept: KeptAttempts::new(),
            inner: Mutex::new(Inner {
                at_once: config.at_once,
                is_gated: config.is_gated,
                // A worker starts on the assumption that the program wants jobs.
                polling: Polling::Stopped(Instant::now()),
                details: ReportDetails {
                    incarnation: core.unique_number(),
                    interval: config.interval,
                    ..ReportDetails::default()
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
    // These futures are created once, because registering them again in every iteration is slow.
    let mut is_closed = pin!(async { drop(closed.wait_for(|closed| *closed).await) });
    let mut stops = pin!(async { drop(stopping.wait_for(|stopping| *stopping).await) });
    let mut timer = pin!(sleep_until(Instant::now()));
    let mut is_stopping = false;
    let mut items = Vec::new();
    let mut in_flight = FutureSet::new();
    let mut reporter = Reporter::new();
    loop {
        let now = Instant::now();
        worker.requeue_unclaimed(now);
        worker.kept.forget_old(now);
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
        if timer.is_elapsed() || wake_at < timer.deadline() {
            timer.as_mut().reset(wake_at);
        }
        tokio::select! {
            biased;
            () = &mut is_closed => return worker.stop(),
            () = &mut stops, if !is_stopping => {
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
            () = &mut timer => reporter.refresh_if_due(Instant::now()),
        }
    }
}

impl WorkerState {
    /// Handles a client's message. One that is malformed or not allowed is refused when its responder is dropped.
    fn receive(self: &Arc<Self>, message: Message, now: Instant) -> Option<()> {
        let from = message.origin();
        let headers = message.headers().clone();
        let (packet, responder) = message.into_parts();
        let (marks, (mut request, payload)) = match unpack(packet)? {
            (WorkerRequest::Marked(marks), rest) => (marks, unpack(rest)?),
            unmarked => (Marks::default(), unmarked),
        };
        self.authorize(from, &mut request)?;
        let content = Content {
            payload,
            headers,
            kept: None,
            is_suspect: marks.is_suspect,
        };
        self.handle(from, request, marks, content, responder?, now);
        Some(())
    }

    /// `None` if a node may not make a request. A guest speaks in no other node's name.
    fn authorize(&self, from: NodeId, request: &mut WorkerRequest) -> Option<()> {
        use WorkerRequest::{Adopt, Cancel, Census, Detached, Follow, Kept};
        let is_guest = || self.core.rights_of(from).is_guest();
        match request {
            Kept(..) | Census(_) | Follow(..) | Cancel(..) if is_guest() => return None,
            Adopt { .. } if !self.may_hand_off(from) => {
                self.core
                    .log_refusal(from, Right::Hold, self.queue.as_str());
                return None;
            }
            Detached(_, retries) | Adopt { retries, .. } if is_guest() => retries.origin = from,
            _ => {}
        }
        Some(())
    }

    fn handle(
        self: &Arc<Self>,
        from: NodeId,
        request: WorkerRequest,
        marks: Marks,
        mut content: Content,
        responder: Responder,
        now: Instant,
    ) {
        match request {
            WorkerRequest::Job(header) => {
                let client = Client::Single(responder, None);
                self.admit(
                    ReadyJob {
                        header,
                        content,
                        from,
                        client,
                    },
                    now,
                );
            }
            WorkerRequest::Kept(header, from, mut kept, fence) => {
                kept.group = marks.group;
                content.kept = Some(kept);
                let client = match marks.attempt {
                    _ if !self.kept.follow_leader(fence) => Err(responder),
                    Some(id) => self.kept.begin(id, responder).map(|()| Client::Keepers(id)),
                    None => Ok(Client::Single(responder, None)),
                };
                match client {
                    Ok(client) => self.admit(
                        ReadyJob {
                            header,
                            content,
                            from,
                            client,
                        },
                        now,
                    ),
                    Err(responder) => {
                        self.lock().on_arrived(header, &content);
                        send_reply(responder, &JobReply::Busy);
                    }
                }
            }
            WorkerRequest::Census(fence) if self.kept.follow_leader(fence) => {
                // The leader may have gone.
                let _ = responder.send_reply(encode(&self.kept.census()));
            }
            WorkerRequest::Follow(fence, id) if self.kept.follow_leader(fence) => {
                self.kept.follow(id, responder);
            }
            WorkerRequest::Cancel(fence, id) if self.kept.follow_leader(fence) => {
                self.kept.cancel(id);
                send_reply(responder, &JobReply::Done);
            }
            WorkerRequest::Detached(header, retries) => {
                self.receive_detached(header, *retries, content, responder, now);
            }
            WorkerRequest::Adopt {
                header,
                retries,
                pause_ms,
            } => {
                self.adopt(
                    header,
                    *retries,
                    Duration::from_millis(pause_ms),
                    content,
                    responder,
                );
            }
            WorkerRequest::Join(header) => {
                content.is_suspect = header.is_suspect;
                self.join(from, header, content, responder, now);
            }
            WorkerRequest::Chunk(header) => {
                self.receive_chunk(from, header, None, content.payload, responder);
            }
            WorkerRequest::NamedChunk(header, name) => {
                self.receive_chunk(from, header, Some(name), content.payload, responder);
            }
            WorkerRequest::Withdraw { submission } => self.withdraw(from, submission, responder),
            WorkerRequest::List => drop(responder.send_reply(encode(&self.running_jobs()))),
            // Marks twice, or a request of a former leader.
            WorkerRequest::Marked(_)
            | WorkerRequest::Census(_)
            | WorkerRequest::Follow(..)
            | WorkerRequest::Cancel(..) => {}
        }
    }

    /// Queues a job for the program, or refuses it if no slot is free.
    pub(super) fn admit(self: &Arc<Self>, job: ReadyJob, now: Instant) {
        let mut inner = self.lock();
        inner.on_arrived(job.header, &job.content);
        if inner.free(now) > 0 {
            inner.waiting.push_back(job);
            drop(inner);
            self.arrived.notify_one();
        } else {
            drop(inner);
            self.refuse(job);
        }
    }

    /// Takes a job that is ready, if the program has been polling all along.
    fn take_ready(self: &Arc<Self>) -> Option<Job> {
        let mut inner = self.lock();
        inner.waiting.front()?;
        let now = Instant::now();
        if !inner.wants_jobs(now) {
            return None;
        }
        inner.polling = Polling::Stopped(now);
        let waiting = inner.waiting.pop_front()?;
        let number = inner.begin_running(&waiting);
        drop(inner);
        Some(self.start_job(waiting, number))
    }

    /// Makes the [`Job`] that the program takes.
    fn start_job(self: &Arc<Self>, job: ReadyJob, number: u64) -> Job {
        let reply_to = match job.client {
            Client::Single(responder, detached) if !job.header.is_awaited => {
                // The job runs even if its client has gone.
                send_reply(responder, &JobReply::Done);
                detached.map_or(ReplyTo::Untracked, ReplyTo::Detached)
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
        let mut inner = self.lock();
        let was_suspect = inner
            .taken
            .remove(&number)
            .is_some_and(|job| job.is_suspect);
        inner.suspects.running -= u32::from(was_suspect);
        let is_news = was_suspect || inner.is_stopped;
        drop(inner);
        if is_news {
            self.changed.notify_one();
        }
    }

    /// The keepers list the kept jobs.
    fn running_jobs(&self) -> Vec<JobInfo> {
        let inner = self.lock();
        let in_memory = inner.taken.values().filter(|job| !job.is_kept);
        let listed = in_memory.take(LISTED_MAX).map(|taken| {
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
        let waiting = inner.waiting.iter().filter(|job| job.content.is_suspect);
        let suspects = Suspects {
            running: inner.suspects.running + waiting.count() as u32,
            ..inner.suspects
        };
        let details = ReportDetails {
            suspects: Some(suspects),
            is_draining: inner.is_stopped || inner.is_gated,
            ..inner.details
        };
        (report, details)
    }

    /// When the report may change without any event.
    fn changes_at(&self) -> Option<Instant> {
        let inner = self.lock();
        let reserved = inner.reserved.front().copied();
        inner.grace_ends_at().into_iter().chain(reserved).min()
    }

    /// Whether the worker has stopped, and all its jobs have ended.
    pub(super) fn is_drained(&self) -> bool {
        let inner = self.lock();
        inner.is_stopped && inner.report.running == 0 && inner.taken.is_empty()
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Inner> {
        // A panic while the lock is held leaves a list that is still well-formed.
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl From<Client> for ReplyTo {
    fn from(client: Client) -> Self {
        match client {
            Client::Single(responder, _) => ReplyTo::Client(responder),
            Client::Keyed(assembly) => ReplyTo::Keyed(assembly),
            Client::Keepers(id) => ReplyTo::Keepers(id),
        }
    }
}

impl Inner {
    /// A job has used up a granted slot, or a reserved one.
    pub(super) fn on_arrived(&mut self, header: JobHeader, content: &Content) {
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
        };
        self.report.running += 1;
        self.suspects.running += u32::from(taken.is_suspect);
        self.last_number += 1;
        self.taken.insert(self.last_number, taken);
        self.last_number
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
