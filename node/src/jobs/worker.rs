//! Working on jobs.

use std::collections::VecDeque;
use std::fmt;
use std::future::{Future, IntoFuture};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use rolecast_membership::{NodeId, RoleName, RoleNameError};
use rolecast_queue::{Details, Report};
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep, sleep_until};

use super::detached::Detached;
use super::dispatching::dispatch;
use super::job::{Awaited, Job};
use super::keyed::{Assembly, KeyedJobs};
use super::packet::{JobEnd, JobHead, ToWorker, answer, unpack};
use super::reports::{Reports, tell};
use crate::error::RegisterError;
use crate::node::layer::Core;
use crate::runtime::future_set::FutureSet;
use crate::runtime::watch;
use crate::{Channel, Inbox, InboxItem, Message, Node, Responder};

/// A program that has taken a job is expected to ask for the next one within this time.
const COMES_WITHIN: Duration = Duration::from_millis(10);
/// A dropped worker without jobs gives up its role within this time.
const FREE_WITHIN: Duration = Duration::from_millis(250);
/// The time between two attempts to take up a role.
const PAUSE: Duration = Duration::from_millis(5);
/// The most inbox items that one turn handles.
const ITEMS_MAX: usize = 64;

impl Node {
    /// Makes this node a worker of a queue, which gets jobs whenever it is free.
    pub fn worker(&self, queue: impl AsRef<str>) -> StartWorker<'_> {
        StartWorker {
            node: self,
            queue: RoleName::new(queue.as_ref()),
            terms: Terms::default(),
        }
    }
}

/// A worker about to begin, to be awaited; see [`Node::worker`].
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
/// // What this program's machines can bear.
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
    node: &'a Node,
    queue: Result<RoleName, RoleNameError>,
    terms: Terms,
}

impl StartWorker<'_> {
    /// Takes up to this many jobs at once, for a program that runs each in its own task. The default is one at a time.
    pub fn at_once(mut self, jobs: u32) -> Self {
        self.terms.at_once = jobs.max(1);
        self
    }

    /// Limits how many jobs all workers of the queue together begin per second. The lowest rate of any worker applies.
    pub fn rate(self, jobs_per_second: u32) -> Self {
        self.rate_per(jobs_per_second, Duration::from_secs(1))
    }

    /// As [`rate`](Self::rate), for any period. The jobs are spread evenly: 30 a minute is one every two seconds.
    pub fn rate_per(mut self, jobs: u32, period: Duration) -> Self {
        self.terms.interval = Some(period / jobs.max(1));
        self
    }

    /// [Cancels](Job::cancelled) a job that the program has had for this long, which is a failed attempt whatever the program then says.
    ///
    /// The client hears of it when the program ends the job, or after another second.
    pub fn time_limit(mut self, limit: Duration) -> Self {
        self.terms.time_limit = Some(limit);
        self
    }
}

impl<'a> IntoFuture for StartWorker<'a> {
    type Output = Result<Worker, RegisterError>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send + 'a>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let desk = Desk::open(&self.node.core(), self.queue?, self.terms).await?;
            Ok(Worker { desk })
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
    desk: Arc<Desk>,
}

impl Worker {
    /// Waits for the next job; `None` after [`stop`](Worker::stop), or when the node is closed.
    ///
    /// Jobs arrive only while this is awaited, or shortly after, so a busy program keeps no jobs from other workers.
    /// Cancel safe.
    pub async fn next(&mut self) -> Option<Job> {
        let _waits = Waits::begin(&self.desk);
        loop {
            {
                let mut state = self.desk.state();
                if let Some(waiting) = state.waiting.pop_front() {
                    state.report.running += 1;
                    drop(state);
                    return Some(self.desk.hand_over(waiting));
                }
                if state.is_over {
                    return None;
                }
            }
            self.desk.arrived.notified().await;
        }
    }

    /// Changes how many jobs are taken at once. Running jobs continue, even above the limit.
    pub fn at_once(&self, jobs: u32) {
        let before = std::mem::replace(&mut self.desk.state().at_once, jobs);
        if before != jobs {
            self.desk.changed.notify_one();
        }
    }

    /// Changes this worker's [rate](StartWorker::rate_per) to one job in each `interval`; `None` lifts it.
    pub fn pace(&self, interval: Option<Duration>) {
        let before = std::mem::replace(&mut self.desk.state().details.interval, interval);
        if before != interval {
            self.desk.changed.notify_one();
        }
    }

    /// Takes no more jobs; running jobs continue.
    pub fn stop(&self) {
        self.desk.stop();
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        self.desk.stop();
    }
}

impl fmt::Debug for Worker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Worker").finish_non_exhaustive()
    }
}

/// A worker's settings.
#[derive(Clone, Copy, Debug)]
struct Terms {
    at_once: u32,
    /// The least time between the starts of two jobs of the queue.
    interval: Option<Duration>,
    time_limit: Option<Duration>,
}

impl Default for Terms {
    fn default() -> Self {
        Terms {
            at_once: 1,
            interval: None,
            time_limit: None,
        }
    }
}

/// What the program and the task of one worker share.
pub(super) struct Desk {
    pub(super) core: Core,
    pub(super) queue: RoleName,
    pub(super) dispatcher: Channel,
    pub(super) time_limit: Option<Duration>,
    /// Whether the worker has stopped.
    pub(super) stops: watch::Sender<bool>,
    state: Mutex<State>,
    pub(super) keyed: KeyedJobs,
    /// There is a job for the program, or there will be none.
    arrived: Notify,
    /// There is something to report to the dispatcher.
    pub(super) changed: Notify,
}

#[derive(Default)]
pub(super) struct State {
    /// How many jobs the program may have.
    at_once: u32,
    /// Jobs that the program has not taken yet.
    waiting: VecDeque<Waiting>,
    program: Program,
    is_over: bool,
    /// Until when room is kept for the next job of a client whose last one has just ended.
    pub(super) kept: VecDeque<Instant>,
    /// The next report, except for the number of free slots.
    pub(super) report: Report,
    details: Details,
}

pub(super) enum Waiting {
    Single {
        head: JobHead,
        payload: Bytes,
        from: NodeId,
        responder: Responder,
        /// Set if this worker sees to the further attempts.
        detached: Option<Box<Detached>>,
    },
    Keyed {
        assembly: Arc<Assembly>,
        /// The head sent by the client that began the job.
        head: JobHead,
        from: NodeId,
    },
}

/// Whether the program wants a job.
#[derive(Clone, Copy, Default)]
enum Program {
    /// It has not asked for one yet.
    #[default]
    Away,
    Waits,
    /// It took one at this time, or stopped waiting.
    Left(Instant),
}

impl Desk {
    /// Takes up the role of a worker.
    async fn open(core: &Core, queue: RoleName, terms: Terms) -> Result<Arc<Self>, RegisterError> {
        let role = super::role(super::WORKER_PREFIX, &queue)?;
        super::role(super::DISPATCHER_PREFIX, &queue)?;
        let free_by = Instant::now() + FREE_WITHIN;
        let inbox = loop {
            match core.hold(role.clone(), 0).await {
                Err(RegisterError::Held { .. }) if Instant::now() < free_by => sleep(PAUSE).await,
                inbox => break inbox?,
            }
        };
        let desk = Arc::new(Desk {
            core: core.clone(),
            dispatcher: super::dispatcher(core, &queue),
            queue: queue.clone(),
            time_limit: terms.time_limit,
            stops: watch::Sender::new(false),
            keyed: KeyedJobs::new(core.limits()),
            state: Mutex::new(State {
                at_once: terms.at_once,
                // A worker starts on the assumption that the program wants jobs.
                program: Program::Left(Instant::now()),
                details: Details {
                    incarnation: core.unique_number(),
                    interval: terms.interval,
                },
                ..State::default()
            }),
            arrived: Notify::new(),
            changed: Notify::new(),
        });
        let (ends, over) = oneshot::channel();
        core.spawn(dispatch(core.clone(), queue.clone(), over));
        core.spawn(run(Arc::clone(&desk), inbox, ends));
        Ok(desk)
    }
}

/// Takes jobs in, and tells the dispatcher how many more there may be, until the worker has stopped and all its jobs have ended.
async fn run(desk: Arc<Desk>, mut inbox: Inbox, _ends: oneshot::Sender<()>) {
    let Ok(mut dispatchers) = desk.dispatcher.holder_changes() else {
        return;
    };
    let mut closed = desk.core.watch_closed();
    let mut stopping = desk.core.watch_stopping();
    let mut is_stopping = false;
    let mut items = Vec::new();
    let mut telling = FutureSet::new();
    let mut reports = Reports::new();
    loop {
        let now = Instant::now();
        desk.give_back_late(now);
        let (report, details) = desk.report(now);
        if std::mem::replace(&mut reports.details, details) != details {
            reports.told = None;
        }
        let news_at = reports.due_at(&desk, &report, now);
        if !reports.is_in_flight && news_at.is_some_and(|at| at <= now) {
            let full = reports.begin(&desk, report, now);
            telling.push(tell(desk.dispatcher.clone(), full, details));
        }
        if desk.is_cleared() && !reports.is_in_flight {
            return;
        }
        let look_at = desk.changes_at().filter(|at| *at > now);
        let news_at = news_at.filter(|at| *at > now);
        let look_at = look_at
            .into_iter()
            .chain(news_at)
            .fold(reports.refresh_at, Instant::min);
        tokio::select! {
            biased;
            _ = closed.wait_for(|closed| *closed) => return desk.stop(),
            _ = stopping.wait_for(|stopping| *stopping), if !is_stopping => {
                is_stopping = true;
                desk.stop();
            }
            taken = inbox.next_many(&mut items, ITEMS_MAX) => {
                if taken == 0 {
                    return desk.stop();
                }
                let now = Instant::now();
                for item in items.drain(..) {
                    if let InboxItem::Message(message) = item {
                        desk.receive(message, now);
                    }
                }
            }
            heard = telling.next() => {
                reports.is_in_flight = false;
                for answer in heard {
                    reports.on_answer(&desk, answer);
                }
            }
            // Another dispatcher knows nothing yet.
            change = dispatchers.next() => match change {
                Some(_) => reports.told = None,
                None => return desk.stop(),
            },
            () = desk.changed.notified() => {}
            () = sleep_until(look_at) => reports.refresh_if_due(Instant::now()),
        }
    }
}

impl Desk {
    /// Handles a client's message.
    fn receive(self: &Arc<Self>, message: Message, now: Instant) {
        let from = message.origin();
        // A malformed message is refused when its responder is dropped.
        let (packet, Some(responder)) = message.into_parts() else {
            return;
        };
        let Some((head, payload)) = unpack::<ToWorker>(&packet) else {
            return;
        };
        match head {
            ToWorker::Job(head) => {
                let job = Waiting::Single {
                    head,
                    payload,
                    from,
                    responder,
                    detached: None,
                };
                self.take_in(job, now);
            }
            ToWorker::Detached(head, retries) => {
                self.receive_detached(head, retries, payload, responder, now)
            }
            ToWorker::Adopt {
                head,
                retries,
                pause_ms,
            } => self.adopt(
                head,
                retries,
                Duration::from_millis(pause_ms),
                payload,
                responder,
            ),
            ToWorker::Attend(head) => self.attend(from, head, responder, now),
            ToWorker::Chunk(head) => self.receive_chunk(from, head, None, payload, responder),
            ToWorker::NamedChunk(head, name) => {
                self.receive_chunk(from, head, Some(name), payload, responder);
            }
            ToWorker::Withdraw { submission } => self.withdraw((from, submission), responder),
        }
    }

    /// Accepts a job, or gives it back if there is no room.
    pub(super) fn take_in(self: &Arc<Self>, job: Waiting, now: Instant) {
        let is_granted = match &job {
            Waiting::Single { head, .. } | Waiting::Keyed { head, .. } => head.is_granted,
        };
        let mut state = self.state();
        match is_granted {
            true => state.report.arrived += 1,
            false => drop(state.kept.pop_front()),
        }
        if state.free(now) > 0 {
            state.waiting.push_back(job);
            drop(state);
            self.arrived.notify_one();
        } else {
            drop(state);
            self.give_back(job);
        }
    }

    /// The program takes a job.
    fn hand_over(self: &Arc<Self>, waiting: Waiting) -> Job {
        match waiting {
            Waiting::Single {
                head,
                payload,
                from,
                responder,
                detached,
            } => {
                let awaited = if head.is_awaited {
                    Awaited::By(responder)
                } else {
                    // Its client may have gone: the job goes on.
                    answer(responder, &JobEnd::Done);
                    detached.map_or(Awaited::Unawaited, Awaited::Detached)
                };
                Job::new(head, payload, from, Arc::clone(self), awaited)
            }
            Waiting::Keyed {
                assembly,
                head,
                from,
            } => {
                let end = Awaited::Keyed(assembly);
                Job::new(head, Bytes::new(), from, Arc::clone(self), end)
            }
        }
    }

    /// The worker did not begin with a job: another one may.
    fn give_back(self: &Arc<Self>, job: Waiting) {
        self.hand_back(match job {
            Waiting::Single { responder, .. } => Awaited::By(responder),
            Waiting::Keyed { assembly, .. } => Awaited::Keyed(assembly),
        });
    }

    /// Gives jobs back for which the program does not come.
    fn give_back_late(self: &Arc<Self>, now: Instant) {
        let mut state = self.state();
        if !state.wants_jobs(now) {
            let waiting = std::mem::take(&mut state.waiting);
            drop(state);
            waiting.into_iter().for_each(|job| self.give_back(job));
        }
    }

    /// Resolves when the worker has stopped. Cancel safe.
    pub(super) async fn stopped(&self) {
        // `self` owns the sender, so the wait cannot fail.
        let _ = self.stops.subscribe().wait_for(|stops| *stops).await;
    }

    /// Takes no more jobs, and gives back what the program has not taken.
    fn stop(self: &Arc<Self>) {
        let mut state = self.state();
        state.is_over = true;
        let waiting = std::mem::take(&mut state.waiting);
        drop(state);
        waiting.into_iter().for_each(|job| self.give_back(job));
        self.stops.send_replace(true);
        self.arrived.notify_one();
        self.changed.notify_one();
    }

    fn report(&self, now: Instant) -> (Report, Details) {
        let mut state = self.state();
        state.kept.retain(|until| *until > now);
        let kept = state.kept.len() as u32;
        let per_second = |interval: Duration| {
            let rate = 1_000_000_000_u128.div_ceil(interval.as_nanos().max(1));
            u32::try_from(rate).unwrap_or(u32::MAX)
        };
        let report = Report {
            free: state.free(now).saturating_sub(kept),
            rate: state.details.interval.map(per_second),
            ..state.report.clone()
        };
        (report, state.details)
    }

    /// When the report may change without any event.
    fn changes_at(&self) -> Option<Instant> {
        let state = self.state();
        let kept = state.kept.front().copied();
        state.comes_until().into_iter().chain(kept).min()
    }

    /// Whether the worker has stopped, and all its jobs have ended.
    pub(super) fn is_cleared(&self) -> bool {
        let state = self.state();
        state.is_over && state.report.running == 0
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        // A panic while the lock is held leaves a list that is still well-formed.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    /// Until when the program is taken to want a job.
    fn comes_until(&self) -> Option<Instant> {
        match self.program {
            Program::Left(at) => Some(at + COMES_WITHIN),
            _ => None,
        }
    }

    fn wants_jobs(&self, now: Instant) -> bool {
        match self.program {
            Program::Away => false,
            Program::Waits => true,
            Program::Left(at) => now < at + COMES_WITHIN,
        }
    }

    /// How many more jobs it takes.
    fn free(&self, now: Instant) -> u32 {
        let taken = self.report.running + self.waiting.len() as u32;
        match self.is_over || !self.wants_jobs(now) {
            true => 0,
            false => self.at_once.saturating_sub(taken),
        }
    }
}

/// The program waits for a job.
struct Waits<'a>(&'a Desk);

impl<'a> Waits<'a> {
    fn begin(desk: &'a Desk) -> Self {
        let mut state = desk.state();
        let was_wanted = state.wants_jobs(Instant::now());
        state.program = Program::Waits;
        drop(state);
        if !was_wanted {
            desk.changed.notify_one();
        }
        Waits(desk)
    }
}

impl Drop for Waits<'_> {
    fn drop(&mut self) {
        self.0.state().program = Program::Left(Instant::now());
    }
}
