//! Jobs that workers take over HTTP.
//!
//! Each worker that states who it is becomes one of the library's workers. Those that do not are one worker together.
//! A worker has no connection while it works, so it sends heartbeats: a job without one for too long has failed.

pub(crate) mod feeds;
pub(crate) mod parts;
mod pollers;
mod shares;
mod supervising;
mod takes;

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::future::pending;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use hyper::StatusCode;
use rolecast::internal::{
    AttemptOutcome, ForeignAttempt, JobExt as _, Mutex, NodeExt as _, Share, WorkerExt as _, watch,
};
use rolecast::{Job, Node, ReplyError, RoleName};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout};

use self::parts::PartReader;
use self::pollers::{Offer, PartReaders, Poller, serve};
use self::shares::{QUEUE_JOBS_MAX, Shares};
use self::supervising::{JobEnd, JobUpdate, Stop, Supervisor};
use self::takes::{Take, Takes};
use crate::frames::exchange::Allowance;
use crate::http::budget::MemoryBudget;
use crate::http::ids::next_id;
use crate::http::problem::Problem;

/// The limit on workers, of all queues together.
const WORKERS_MAX: usize = 16_384;
/// Estimates of the memory of a worker with a queue of its own, and of a taken job without its payload.
const WORKER_BYTES: usize = 48 << 10;
const TAKEN_BYTES: usize = 6 << 10;
/// How long a worker lasts after its last poll or job. One with an id stands for a single process, and retries wait for it meanwhile.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
const PROCESS_IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// The shortest wait for a job, which also applies without `wait`.
pub(crate) const WAIT_MIN: Duration = Duration::from_millis(200);

/// How long the first job in a response waits for further ones, each of which would cost another request.
const BATCH_WITHIN: Duration = Duration::from_millis(2);
/// A batch whose payloads have this length takes no further job.
const BATCH_BYTES_FULL: usize = 1 << 20;
/// How long a worker waits for the keepers to store its outcome. Then the node holds that for it, unless it is about to leave.
const STORED_WITHIN: Duration = Duration::from_secs(10);
/// How long a node that leaves waits for the keepers to store its last outcomes, and to learn that its workers go on.
const DETACHED_WITHIN: Duration = Duration::from_secs(3);
/// Avoids a busy loop while the node is leaving and ends each of its workers at once.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// The queues that have workers over HTTP, and the jobs that these have taken.
pub(crate) struct Jobs {
    node: Node,
    /// For the payloads of the jobs that workers have taken.
    budget: MemoryBudget,
    /// The channel to each worker's task.
    workers: tokio::sync::Mutex<BTreeMap<WorkerKey, mpsc::Sender<Poller>>>,
    /// By queue.
    part_readers: Mutex<BTreeMap<RoleName, Weak<PartReaders>>>,
    taken: Mutex<BTreeMap<u64, TakenJob>>,
    shares: Shares,
    takes: Arc<Takes>,
    /// Set once the node is about to leave, to the names that its workers may still take jobs from.
    draining: watch::Sender<Option<BTreeSet<RoleName>>>,
    /// Whether the one program that these workers belong to has ended.
    is_abandoned: watch::Sender<bool>,
    /// Has a receiver for each job that a worker has.
    unfinished: watch::Sender<()>,
    /// Has a receiver for each unfinished job that was taken before the node began to drain.
    earlier: watch::Sender<()>,
    /// Has a receiver for each kept job whose worker can end it through another node. It is set when the node leaves.
    is_detaching: watch::Sender<bool>,
}

/// Which worker asks for a job.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct WorkerKey {
    /// The name in the request's path, and the queue that it stands for. They differ for a consumer.
    pub(crate) name: RoleName,
    pub(crate) queue: RoleName,
    pub(crate) program: Option<String>,
    pub(crate) id: Option<String>,
}

/// The parameters of a worker's request for a job.
#[derive(Clone, Copy)]
pub(crate) struct TakeOptions<'a> {
    /// The most jobs that it takes.
    pub(crate) count: usize,
    /// The slots of a worker that speaks the client protocol. It takes no more jobs than these, and may grant more while it waits.
    pub(crate) slots: Option<&'a Allowance>,
    /// Whether the worker goes on with its kept jobs when this node stops.
    pub(crate) moves: bool,
    pub(crate) wait: Duration,
    /// The job fails after this long without a heartbeat.
    pub(crate) heartbeat_timeout: Duration,
    pub(crate) time_limit: Option<Duration>,
    /// The least time between the starts of two jobs of the queue.
    pub(crate) interval: Option<Duration>,
    /// Whether the worker can read the parts of a keyed job.
    pub(crate) reads_parts: bool,
    /// Identifies a request, so that a repeat after a lost response is recognised.
    pub(crate) take_id: Option<&'a str>,
}

/// A job that a worker has.
#[derive(Clone)]
struct TakenJob {
    /// The name under which its worker has asked for it.
    name: RoleName,
    /// The channel to the task that supervises it, which closes when the job is over.
    updates: mpsc::Sender<JobUpdate>,
    parts: Arc<PartReader>,
    /// It stays open while the worker winds up a kept job.
    ends: mpsc::Sender<JobEnd>,
    is_leased: bool,
    /// Set before its channels close if only the keepers know what has become of it.
    is_disowned: Arc<AtomicBool>,
}

/// A job in flight to its worker. If this is dropped before the worker has it, the job goes back to the queue.
pub(crate) struct Handoff {
    updates: mpsc::Sender<JobUpdate>,
    /// Whether the response was written to the worker.
    is_delivered: bool,
}

impl TakenJob {
    /// The answer to a worker whose job is no longer supervised.
    fn after_its_end(&self) -> Result<bool, Problem> {
        if self.is_disowned.load(Ordering::SeqCst) {
            Ok(false)
        } else {
            Err(gone())
        }
    }
}

impl Handoff {
    pub(crate) fn confirm(mut self) {
        self.is_delivered = true;
    }
}

impl Drop for Handoff {
    fn drop(&mut self) {
        if !self.is_delivered {
            // No other update was sent, so the channel has capacity.
            let _ = self.updates.try_send(JobUpdate::Requeue);
        }
    }
}

impl Jobs {
    pub(crate) fn new(node: Node) -> Self {
        Jobs {
            budget: MemoryBudget::with_reserve(node.memory(), Share::Running),
            node,
            workers: tokio::sync::Mutex::default(),
            part_readers: Mutex::default(),
            shares: Shares::default(),
            takes: Arc::default(),
            taken: Mutex::default(),
            draining: watch::Sender::new(None),
            earlier: watch::Sender::new(()),
            is_detaching: watch::Sender::new(false),
            is_abandoned: watch::Sender::new(false),
            unfinished: watch::Sender::new(()),
        }
    }

    /// Hands out no more jobs; returns how many the workers have.
    pub(crate) fn begin_drain(&self) -> usize {
        (self.draining).send_modify(|open| _ = open.get_or_insert_default());
        self.unfinished.receiver_count()
    }

    /// Fails the jobs that the workers have.
    pub(crate) fn abandon(&self) {
        self.is_abandoned.send_replace(true);
    }

    pub(crate) fn is_draining(&self) -> bool {
        self.draining.borrow().is_some()
    }

    /// Resolves when the node is about to leave. Cancel safe.
    pub(crate) async fn draining(&self) {
        // The sender lives as long as `self`.
        let _ = self.draining.subscribe().wait_for(Option::is_some).await;
    }

    /// Resolves when the workers get no more jobs from this name, because the node is about to leave. Cancel safe.
    pub(crate) fn closed_to(&self, name: &RoleName) -> impl Future<Output = ()> + use<> {
        let mut draining = self.draining.subscribe();
        let name = name.clone();
        async move { drop(draining.wait_for(|open| is_closed(open, &name)).await) }
    }

    /// Admits a job for a node that is about to leave, if it may be the next step of one that was running by then. The node's workers then serve its queue again.
    pub(crate) fn admit_next_step(&self, queue: &RoleName) -> bool {
        let is_admitted = !self.earlier.is_closed();
        self.draining.send_if_modified(|open| {
            is_admitted && open.as_mut().is_some_and(|open| open.insert(queue.clone()))
        });
        is_admitted
    }

    /// Waits for the jobs that were taken before the node began to drain; returns whether there were any. Cancel safe.
    pub(crate) async fn earlier_jobs_ended(&self) -> bool {
        let had_jobs = !self.earlier.is_closed();
        self.earlier.closed().await;
        had_jobs
    }

    /// Hands out no next steps either, and waits until the workers have no job. Cancel safe.
    pub(crate) async fn drained(&self) {
        self.draining.send_replace(Some(BTreeSet::new()));
        self.unfinished.closed().await;
    }

    /// Leaves the kept jobs of the workers that can move to those workers, because the node leaves. Cancel safe.
    pub(crate) async fn detach(&self) {
        self.is_detaching.send_replace(true);
        // An outcome that is being stored gets its answer, even if the keepers first have to change their leader.
        // Its worker could repeat it elsewhere, but would be told that the job is gone.
        let _ = timeout(DETACHED_WITHIN, self.is_detaching.closed()).await;
    }

    /// Makes [`detach`](Self::detach) wait until the returned value is dropped.
    pub(crate) fn delay_leaving(&self) -> watch::Receiver<bool> {
        self.is_detaching.subscribe()
    }

    /// Takes the next jobs of a queue, if one arrives in time; `describe` says what the worker gets of each.
    ///
    /// Each job has a future from `keep_alive`, which runs until the job ends. Cancel safe.
    pub(crate) async fn take<T, KeepAlive: Future<Output = Infallible> + Send + 'static>(
        self: &Arc<Self>,
        worker: &WorkerKey,
        options: TakeOptions<'_>,
        keep_alive: impl Fn() -> KeepAlive,
        describe: impl Fn(u64, &Job) -> T,
    ) -> Result<Vec<(Handoff, T)>, Problem> {
        let room = self.shares.room_for(&worker.queue);
        if room == 0 {
            let detail = format!(
                "the workers of {} have their share of this node's jobs, which is at most {QUEUE_JOBS_MAX}: end some first",
                worker.name
            );
            return Err(Problem::busy(detail));
        }
        let take = self.takes.begin(worker, options.take_id);
        let offers = tokio::select! {
            biased;
            () = self.closed_to(&worker.name) => return Err(Problem::draining()),
            // The worker has given up on this request, so jobs in its response would be lost.
            () = take.repeated() => return Ok(Vec::new()),
            offers = self.gather_offers(worker, options, options.count.min(room)) => offers?,
        };
        let mut taken = Vec::new();
        for offer in offers {
            match self.accept(
                offer,
                worker,
                take.clone(),
                options,
                keep_alive(),
                &describe,
            ) {
                Ok(job) => taken.push(job),
                Err(problem) if taken.is_empty() => return Err(problem),
                // Dropping the other offers requeues their jobs.
                Err(_) => break,
            }
        }
        Ok(taken)
    }

    /// Waits for a job, and adds those that follow it at once. Cancel safe.
    async fn gather_offers(
        &self,
        worker: &WorkerKey,
        options: TakeOptions<'_>,
        count: usize,
    ) -> Result<Vec<Offer>, Problem> {
        let (sender, mut offered) = mpsc::unbounded_channel();
        let mut asking = pin!(self.ask_for_jobs(worker, options, count, sender));
        let mut offers = Vec::new();
        let mut bytes = 0;
        let mut deadline = pin!(sleep(options.wait.max(WAIT_MIN)));
        while offers.len() < count && bytes < BATCH_BYTES_FULL {
            // On the client protocol a further batch costs no request, so a job does not wait for others.
            let is_urgent = options.slots.is_some() && !offers.is_empty();
            let next = if is_urgent {
                offered.try_recv().ok()
            } else {
                tokio::select! {
                    biased;
                    offer = offered.recv() => offer,
                    () = &mut deadline => None,
                    problem = &mut asking => return Err(problem),
                }
            };
            let Some(offer) = next else { break };
            // The first job ends the long poll, and only starts a short wait for further ones.
            if offers.is_empty() {
                deadline.as_mut().reset(Instant::now() + BATCH_WITHIN);
            }
            bytes += offer.job().payload().len();
            offers.push(offer);
        }
        Ok(offers)
    }

    /// Hands a job to a worker, and supervises it.
    fn accept<T>(
        self: &Arc<Self>,
        offer: Offer,
        worker: &WorkerKey,
        take: Take,
        options: TakeOptions<'_>,
        keep_alive: impl Future<Output = Infallible> + Send + 'static,
        describe: impl FnOnce(u64, &Job) -> T,
    ) -> Result<(Handoff, T), Problem> {
        // Counted before the check, so that a drain that begins meanwhile waits for it.
        let unfinished = self.unfinished.subscribe();
        let earlier = (!self.is_draining()).then(|| self.earlier.subscribe());
        if is_closed(&self.draining.borrow(), &worker.name) {
            return Err(Problem::draining());
        }
        // If the budget is exhausted, dropping the offer requeues the job.
        let permit = self
            .budget
            .reserve(TAKEN_BYTES + offer.job().payload().len())?;
        let attempt = offer.job().share_attempt(options.time_limit);
        let is_detaching =
            (options.moves && attempt.is_some()).then(|| self.is_detaching.subscribe());
        // A stop waits only for the jobs that would be lost with the node.
        let awaited = is_detaching.is_none().then_some((unfinished, earlier));
        let is_disowned = Arc::new(AtomicBool::new(false));
        // A leased job goes by the id of its attempt, with which its worker can also end it through another node.
        let number = attempt.unwrap_or_else(local_number);
        let described = describe(number, offer.job());
        let (updates, update_rx) = mpsc::channel(4);
        let (ends, end_rx) = mpsc::channel(1);
        let taken = TakenJob {
            name: worker.name.clone(),
            updates: updates.clone(),
            ends,
            is_leased: attempt.is_some(),
            is_disowned: Arc::clone(&is_disowned),
            parts: Arc::new(PartReader::new(offer.job())),
        };
        self.taken.lock().insert(number, taken);
        let share = self.shares.add(&worker.queue);
        let jobs = Arc::clone(self);
        let mut supervisor = Supervisor {
            take,
            heartbeat_timeout: options.heartbeat_timeout,
            time_limit: options.time_limit,
            updates: update_rx,
            ends: end_rx,
            is_abandoned: self.is_abandoned.subscribe(),
            is_detaching,
        };
        tokio::spawn(async move {
            let (job, _busy) = offer.accept();
            let stopped = tokio::select! {
                biased;
                stopped = supervisor.watch(job) => stopped,
                never = keep_alive => match never {},
            };
            drop((permit, awaited));
            match stopped {
                Some((job, _)) if job.is_disowned() => {
                    is_disowned.store(true, Ordering::SeqCst);
                    job.give_back();
                }
                Some((job, Stop::Detached)) => {
                    is_disowned.store(true, Ordering::SeqCst);
                    Box::pin(job.detach()).await;
                }
                // Boxed, or this rare case would enlarge the task of every job.
                Some((job, cause)) => Box::pin(supervisor.wind_up(job, cause)).await,
                None => {}
            }
            jobs.taken.lock().remove(&number);
            drop(share);
        });
        let handoff = Handoff {
            updates,
            is_delivered: false,
        };
        Ok((handoff, described))
    }

    /// Asks a worker's task for as many jobs as the worker has room for. It resolves only if there can be no such task. Cancel safe.
    async fn ask_for_jobs(
        &self,
        worker: &WorkerKey,
        options: TakeOptions<'_>,
        count: usize,
        offers: mpsc::UnboundedSender<Offer>,
    ) -> Problem {
        loop {
            let pollers = match self.pollers_of(worker, options).await {
                Ok(pollers) => pollers,
                Err(problem) => return problem,
            };
            let asking = async {
                let mut asked = 0;
                while asked < count {
                    let room = match options.slots {
                        Some(slots) => slots.exceeds(asked).await.min(count),
                        None => count,
                    };
                    let poller = Poller {
                        offers: offers.clone(),
                        wanted: room - asked,
                        interval: options.interval,
                        reads_parts: options.reads_parts,
                        heartbeat_timeout: options.heartbeat_timeout,
                    };
                    // If the worker's task has exited, the `closed` branch below starts over.
                    drop(pollers.send(poller).await);
                    asked = room;
                }
                pending::<()>().await;
            };
            // The worker's task exits when it is idle, which may race with this request.
            tokio::select! {
                biased;
                () = pollers.closed() => sleep(RETRY_DELAY).await,
                () = asking => {}
            }
        }
    }

    /// Returns the channel to a worker's task, and starts that worker if necessary.
    async fn pollers_of(
        &self,
        key: &WorkerKey,
        options: TakeOptions<'_>,
    ) -> Result<mpsc::Sender<Poller>, Problem> {
        let interval = options.interval;
        let mut workers = self.workers.lock().await;
        if let Some(pollers) = workers.get(key).filter(|pollers| !pollers.is_closed()) {
            return Ok(pollers.clone());
        }
        workers.retain(|_, pollers| !pollers.is_closed());
        if workers.len() >= WORKERS_MAX {
            let detail = format!(
                "this node has {WORKERS_MAX} workers: give each one `worker` id for all its takes"
            );
            return Err(Problem::busy(detail));
        }
        let memory = MemoryBudget::with_reserve(self.node.memory(), Share::Clients);
        let memory = memory.reserve(WORKER_BYTES)?;
        let worker = self.node.worker(key.queue.as_str());
        let worker = match interval {
            Some(interval) => worker.rate_per(1, interval).await?,
            None => worker.await?,
        };
        worker.set_margin(options.heartbeat_timeout);
        let (pollers, poller_rx) = mpsc::channel(QUEUE_JOBS_MAX);
        let idle_timeout = (key.id.as_ref()).map_or(IDLE_TIMEOUT, |_| PROCESS_IDLE_TIMEOUT);
        let closed = self.closed_to(&key.name);
        let siblings = self.part_readers_of(&key.queue);
        let serving = serve(
            worker,
            interval,
            idle_timeout,
            poller_rx,
            siblings,
            closed,
            memory,
        );
        tokio::spawn(serving);
        workers.insert(key.clone(), pollers.clone());
        Ok(pollers)
    }

    fn part_readers_of(&self, queue: &RoleName) -> Arc<PartReaders> {
        let mut all = self.part_readers.lock();
        all.retain(|_, readers| readers.strong_count() > 0);
        let readers = all.get(queue).and_then(Weak::upgrade).unwrap_or_default();
        all.insert(queue.clone(), Arc::downgrade(&readers));
        readers
    }

    /// Ends a job; resolves when its client has been told. Returns false if this node does not have it.
    pub(crate) async fn end(&self, number: u64, outcome: AttemptOutcome) -> Result<bool, Problem> {
        let Ok(job) = self.find(number) else {
            return Ok(false);
        };
        let (answer, answered) = oneshot::channel();
        if job.ends.try_send(JobEnd { outcome, answer }).is_err() {
            return job.after_its_end();
        }
        let is_held = async {
            sleep(STORED_WITHIN).await;
            !self.is_draining()
        };
        let answer = tokio::select! {
            biased;
            answer = answered => answer,
            true = is_held, if job.is_leased => return Ok(true),
        };
        match answer {
            // The caller then asks the keepers, who know what has become of the attempt.
            Ok(Err(ReplyError::Gone)) if job.is_leased => Ok(false),
            Ok(answer) => Ok(answer.map(|()| true)?),
            Err(_) => job.after_its_end(),
        }
    }

    /// Records a worker's heartbeat for a job, and fails if the job is over within `wait`. Returns false if this node does not have it. Cancel safe.
    pub(crate) async fn heartbeat(&self, number: u64, wait: Duration) -> Result<bool, Problem> {
        let Ok(job) = self.find(number) else {
            return Ok(false);
        };
        let is_over = job.updates.send(JobUpdate::Heartbeat).await.is_err()
            || !wait.is_zero() && timeout(wait, job.updates.closed()).await.is_ok();
        if is_over {
            job.after_its_end()
        } else {
            Ok(true)
        }
    }

    /// The queue of a job that was taken here, or for a consumer's job, its role.
    pub(crate) fn name_of(&self, number: u64) -> Option<RoleName> {
        Some(self.taken.lock().get(&number)?.name.clone())
    }

    fn find(&self, number: u64) -> Result<TakenJob, Problem> {
        self.taken.lock().get(&number).cloned().ok_or_else(gone)
    }

    async fn send_update(&self, number: u64, update: JobUpdate) -> Result<(), Problem> {
        let updates = self.find(number)?.updates;
        updates.send(update).await.map_err(|_| gone())
    }
}

/// A number for a job that only this node knows.
fn local_number() -> u64 {
    loop {
        let number = next_id();
        if !ForeignAttempt::could_have(number) {
            return number;
        }
    }
}

fn is_closed(open: &Option<BTreeSet<RoleName>>, name: &RoleName) -> bool {
    open.as_ref().is_some_and(|open| !open.contains(name))
}

/// The error for a worker that was too slow, or whose job was cancelled.
pub(crate) fn gone() -> Problem {
    let detail = "this job was cancelled, its time limit has passed, or another worker has it";
    Problem::new(StatusCode::NOT_FOUND, "gone", detail)
}
