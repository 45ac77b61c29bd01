//! The jobs of this node that wait for a worker.
//!
//! Each queue with waiting jobs has one task. It reports the next jobs to the dispatcher, and gives each granted slot to the job that is most urgent when the grant arrives.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use rolecast_membership::{NodeId, RoleName};
use rolecast_queue::{Demand, FailedWorkers, Grants, HEADS_MAX, JobKey, QueueHead};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::Instant;

use super::announcing::{Announcement, BacklogSummary};
use super::dispatching::{dispatcher_channel, request_grants};
use super::info::SeenTotals;
use super::retry::AvoidList;
use crate::node::layer::{Core, WeakCore};
use crate::runtime::future_set::FutureSet;

/// How long the task of an empty queue waits for the next job.
const IDLE_MAX: Duration = Duration::from_secs(10);

/// The capacity of all backlogs of one node, in units of [`UNIT_BYTES`]: a million small jobs, or 1 GiB.
const CAPACITY: usize = 1 << 20;
/// Each job costs at least one unit, which covers its overhead.
const UNIT_BYTES: usize = 1_024;

/// Orders the backlog: by priority, then by age.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct BacklogKey {
    priority: Reverse<u8>,
    submitted: Instant,
    number: u64,
}

/// The backlogs of all queues to which this node submits.
#[derive(Debug)]
pub(crate) struct Backlogs {
    queues: Mutex<BTreeMap<RoleName, Weak<Backlog>>>,
    /// Bounds the jobs that have not ended.
    capacity: Arc<Semaphore>,
    pub(super) totals: SeenTotals,
}

impl Default for Backlogs {
    fn default() -> Self {
        Backlogs {
            queues: Mutex::default(),
            capacity: Arc::new(Semaphore::new(CAPACITY)),
            totals: SeenTotals::default(),
        }
    }
}

impl Backlogs {
    /// Reserves capacity for a job of this size, until the permit is dropped. Cancel safe.
    pub(super) async fn reserve(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        // The semaphore is never closed.
        Arc::clone(&self.capacity)
            .acquire_many_owned(cost(bytes))
            .await
            .ok()
    }

    /// Reserves capacity without waiting.
    pub(super) fn try_reserve(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.capacity)
            .try_acquire_many_owned(cost(bytes))
            .ok()
    }

    /// The backlogs that are in use.
    pub(super) fn all(&self) -> Vec<Arc<Backlog>> {
        let backlogs = self.queues.lock().unwrap_or_else(PoisonError::into_inner);
        backlogs.values().filter_map(Weak::upgrade).collect()
    }

    /// The backlog of a queue.
    pub(super) fn of(&self, core: &Core, queue: &RoleName) -> Arc<Backlog> {
        let mut backlogs = self.queues.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(backlog) = backlogs.get(queue).and_then(Weak::upgrade) {
            return backlog;
        }
        backlogs.retain(|_, backlog| backlog.strong_count() > 0);
        let backlog = Arc::new(Backlog {
            core: core.downgrade(),
            queue: queue.clone(),
            state: Mutex::default(),
            changed: Notify::new(),
            announcement: Announcement::default(),
        });
        backlogs.insert(queue.clone(), Arc::downgrade(&backlog));
        backlog
    }
}

fn cost(bytes: usize) -> u32 {
    (1 + bytes / UNIT_BYTES).min(CAPACITY) as u32
}

/// Permission to send one job to a worker.
#[derive(Clone, Copy, Debug)]
pub(super) struct Slot {
    pub(super) worker: NodeId,
    /// Whether the dispatcher has just granted it.
    pub(super) is_granted: bool,
    /// The slot may be reused until this time.
    until: Instant,
}

impl Slot {
    pub(super) fn may_be_used_again(&self) -> bool {
        Instant::now() < self.until
    }
}

/// The jobs of one queue that wait on this node.
#[derive(Debug)]
pub(super) struct Backlog {
    /// Weak, because the node owns its backlogs.
    core: WeakCore,
    pub(super) queue: RoleName,
    state: Mutex<BacklogState>,
    changed: Notify,
    pub(super) announcement: Announcement,
}

/// A job in the backlog.
#[derive(Debug)]
struct Waiter {
    slot_sender: oneshot::Sender<Box<Slot>>,
    avoids: Option<Box<AvoidList>>,
}

impl Waiter {
    fn avoided(&self) -> Option<&FailedWorkers> {
        self.avoids.as_ref()?.workers()
    }
}

#[derive(Debug, Default)]
struct BacklogState {
    waiting: BTreeMap<BacklogKey, Waiter>,
    /// How many jobs pause before their next attempt.
    retrying: u64,
    /// The keyed jobs that wait for a worker, with the start of their wait. Each queries the dispatcher itself.
    keyed: BTreeMap<u64, (JobKey, Instant)>,
    /// Workers that take jobs, as the dispatcher last named them.
    alternatives: Vec<NodeId>,
    /// Slots that may be reused; the most recently freed one is last.
    free: Vec<Slot>,
    /// Counts the jobs.
    jobs: u64,
    /// Whether the queue's task is running.
    has_task: bool,
    /// The highest priority reported to the dispatcher, among jobs that accept any worker.
    reported: Option<Reverse<u8>>,
}

impl Backlog {
    /// Queues a job that was submitted at this time.
    pub(super) fn enqueue(
        self: &Arc<Self>,
        priority: u8,
        submitted: Instant,
        avoids: Option<Box<AvoidList>>,
    ) -> QueuedJob {
        let (slot_sender, slot_receiver) = oneshot::channel();
        let mut state = self.state();
        state.jobs += 1;
        let key = BacklogKey {
            priority: Reverse(priority),
            submitted,
            number: state.jobs,
        };
        if state.waiting.is_empty()
            && avoids.is_none()
            && let Some(slot) = state.take_free()
        {
            drop(state);
            // The receiver is still in scope, so this cannot fail.
            let _ = slot_sender.send(Box::new(slot));
            return QueuedJob {
                backlog: Arc::clone(self),
                key,
                slot_receiver,
            };
        }
        state.waiting.insert(
            key,
            Waiter {
                slot_sender,
                avoids,
            },
        );
        let is_more_urgent = state
            .reported
            .is_none_or(|reported| Reverse(priority) < reported);
        self.wake_task(state, is_more_urgent);
        QueuedJob {
            backlog: Arc::clone(self),
            key,
            slot_receiver,
        }
    }

    /// Starts the queue's task, or wakes it if `is_more_urgent`.
    fn wake_task(self: &Arc<Self>, mut state: MutexGuard<'_, BacklogState>, is_more_urgent: bool) {
        let has_task = std::mem::replace(&mut state.has_task, true);
        drop(state);
        if !has_task && let Some(core) = self.core.upgrade() {
            let guard = TaskGuard(Some(Arc::clone(self)));
            core.spawn(run(Arc::clone(self), core.clone(), guard));
        } else if is_more_urgent {
            self.changed.notify_one();
        }
    }
}

/// Requests workers for the jobs of one queue, until the queue has been empty for a while.
async fn run(backlog: Arc<Backlog>, core: Core, mut guard: TaskGuard) {
    let dispatcher = dispatcher_channel(&core, &backlog.queue);
    let mut closed = core.watch_closed();
    let mut queries: FutureSet<Option<Grants>> = FutureSet::new();
    let mut queries_in_flight = 0_u32;
    let mut seen = 0;
    let mut returned = Vec::new();
    // How many jobs the dispatcher believes to be here.
    let mut reported_jobs = 0_u64;
    loop {
        let demand = backlog.demand(Instant::now());
        let jobs = demand.waiting + demand.retrying;
        if std::mem::replace(&mut reported_jobs, jobs) > 0 || jobs > 0 || !returned.is_empty() {
            let demand = Demand {
                seen,
                returned: std::mem::take(&mut returned),
                ..demand
            };
            queries.push(request_grants(
                dispatcher.clone(),
                Arc::clone(&backlog),
                demand,
            ));
            queries_in_flight += 1;
        }
        // The next query is due after a reply, or when a more urgent job arrives.
        loop {
            tokio::select! {
                biased;
                _ = closed.wait_for(|closed| *closed) => return,
                replies = queries.next() => {
                    for grants in replies {
                        queries_in_flight -= 1;
                        let Some(grants) = grants else { continue };
                        seen = seen.max(grants.number);
                        if !grants.workers.is_empty() {
                            reported_jobs = reported_jobs.saturating_sub(grants.workers.len() as u64);
                            backlog.state().alternatives = grants.alternatives;
                        }
                        let until = Instant::now() + Duration::from_millis(grants.reuse_ms.into());
                        let unused = grants.workers.into_iter().filter(|worker| {
                            !backlog.grant(Slot {
                                worker: *worker,
                                is_granted: true,
                                until,
                            })
                        });
                        returned.extend(unused);
                    }
                    if queries_in_flight == 0 {
                        break;
                    }
                }
                () = backlog.changed.notified() => {
                    if backlog.has_more_urgent() || queries_in_flight == 0 {
                        break;
                    }
                }
                () = tokio::time::sleep(IDLE_MAX), if queries_in_flight == 0 => {
                    if backlog.end_if_idle() {
                        guard.0 = None;
                        return;
                    }
                    break;
                }
            }
        }
    }
}

impl Backlog {
    /// Builds the next demand for the dispatcher: the priority and age of the most urgent jobs, without their payloads.
    fn demand(&self, now: Instant) -> Demand {
        let mut state = self.state();
        let age_ms = |since: Instant| now.saturating_duration_since(since).as_millis() as u64;
        let next = state.waiting.iter().take(HEADS_MAX);
        let heads = next.clone().map(|(key, _)| QueueHead {
            priority: key.priority.0,
            age_ms: age_ms(key.submitted),
        });
        let heads = heads.collect();
        let avoided = next.clone().map(|(_, waiter)| waiter.avoided());
        let avoids = match avoided.clone().flatten().next() {
            Some(_) => avoided.map(|at| at.cloned().unwrap_or_default()).collect(),
            None => Vec::new(),
        };
        let takes_any = next.clone().find(|(_, waiter)| waiter.avoided().is_none());
        state.reported = takes_any.map(|(key, _)| key.priority);
        Demand {
            oldest_ms: state.oldest().map_or(0, age_ms),
            heads,
            avoids,
            waiting: state.waiting.len() as u64,
            retrying: state.retrying,
            ..Demand::default()
        }
    }

    /// Whether a waiting job is more urgent than all reported ones.
    fn has_more_urgent(&self) -> bool {
        let state = self.state();
        let first = state.waiting.first_key_value();
        first.is_some_and(|(key, _)| {
            state
                .reported
                .is_none_or(|reported| key.priority < reported)
        })
    }

    /// Gives a slot to the most urgent job; returns false if none takes it.
    fn grant(&self, slot: Slot) -> bool {
        loop {
            let next = self.state().take_next(slot.worker);
            let Some(Waiter { slot_sender, .. }) = next else {
                return false;
            };
            // If that job has stopped waiting, the next one gets the slot.
            if slot_sender.send(Box::new(slot)).is_ok() {
                return true;
            }
        }
    }

    /// Offers the slot of a finished job to the next job, for a limited time.
    pub(super) fn reuse(&self, slot: Slot) {
        let slot = Slot {
            is_granted: false,
            ..slot
        };
        if slot.may_be_used_again() {
            self.offer(slot);
        }
    }

    /// Gives a slot to the next job, or keeps it for reuse until it expires.
    pub(super) fn offer(&self, slot: Slot) {
        if !self.grant(slot) && slot.may_be_used_again() {
            self.state().free.push(slot);
        }
    }

    /// Records that a job has failed at a worker.
    pub(super) fn record_failure(&self, failed_workers: &mut FailedWorkers, worker: NodeId) {
        failed_workers.add(worker, &self.state().alternatives);
    }

    /// Waits until a job's next attempt is due or the node is closed, and counts the job meanwhile. Cancel safe.
    pub(super) async fn pause_until(self: &Arc<Self>, core: &Core, due: Instant) {
        let _counted = {
            let mut state = self.state();
            state.retrying += 1;
            self.wake_task(state, true);
            CountGuard {
                backlog: self,
                keyed: None,
            }
        };
        let mut closed = core.watch_closed();
        core.timeout_at(due, closed.wait_for(|closed| *closed))
            .await;
    }

    /// Counts a keyed job as waiting, until the guard is dropped.
    pub(super) fn count_keyed(&self, key: JobKey, since: Instant) -> CountGuard<'_> {
        let mut state = self.state();
        state.jobs += 1;
        let number = state.jobs;
        state.keyed.insert(number, (key, since));
        CountGuard {
            backlog: self,
            keyed: Some(number),
        }
    }

    /// Summarises the waiting jobs.
    pub(super) fn summary(&self) -> BacklogSummary {
        let state = self.state();
        let keyed = state.keyed.values();
        let oldest = keyed.clone().map(|(_, since)| *since).chain(state.oldest());
        BacklogSummary {
            jobs: state.waiting.len() as u64,
            retrying: state.retrying,
            oldest: oldest
                .min()
                .map(|since| since.elapsed())
                .unwrap_or_default(),
            keys: keyed
                .take(BacklogSummary::KEYS_MAX)
                .map(|(key, _)| key.clone())
                .collect(),
        }
    }

    /// Ends the task if no job waits.
    fn end_if_idle(&self) -> bool {
        let mut state = self.state();
        state.has_task = !state.waiting.is_empty() || state.retrying > 0;
        state.reported = None;
        !state.has_task
    }

    /// Fails all waiting jobs, because the node is closed.
    fn end(&self) {
        let mut state = self.state();
        state.has_task = false;
        let waiting = std::mem::take(&mut state.waiting);
        drop(state);
        drop(waiting);
    }

    fn state(&self) -> MutexGuard<'_, BacklogState> {
        // A panic while the lock is held leaves a list that is still well-formed.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl BacklogState {
    /// When the oldest job was submitted, whatever its priority.
    fn oldest(&self) -> Option<Instant> {
        let first = self.waiting.keys().next().copied()?;
        let first_of_each_priority = std::iter::successors(Some(first), |key| {
            let after = BacklogKey {
                priority: key.priority,
                submitted: Instant::now(),
                number: u64::MAX,
            };
            let mut rest = self.waiting.range(after..).map(|(key, _)| *key);
            rest.find(|next| next.priority != key.priority)
        });
        first_of_each_priority.map(|key| key.submitted).min()
    }

    /// Removes the most urgent job that does not avoid this worker, among those that a demand lists.
    fn take_next(&mut self, worker: NodeId) -> Option<Waiter> {
        let avoids =
            |failed_workers: &FailedWorkers| failed_workers.avoids(worker, &self.alternatives);
        let mut heads = self.waiting.iter().take(HEADS_MAX);
        let (&key, _) = heads.find(|(_, waiter)| !waiter.avoided().is_some_and(avoids))?;
        self.waiting.remove(&key)
    }

    /// Takes a slot that may still be reused.
    fn take_free(&mut self) -> Option<Slot> {
        let now = Instant::now();
        let slot = self.free.pop()?;
        if slot.until <= now {
            // The other slots were freed earlier, and may have expired.
            self.free.retain(|slot| slot.until > now);
            return self.free.pop();
        }
        Some(slot)
    }
}

/// Counts a keyed job, or one in back-off, in the statistics of its backlog.
pub(super) struct CountGuard<'a> {
    backlog: &'a Backlog,
    keyed: Option<u64>,
}

impl Drop for CountGuard<'_> {
    fn drop(&mut self) {
        let mut state = self.backlog.state();
        match self.keyed {
            Some(number) => drop(state.keyed.remove(&number)),
            None => state.retrying -= 1,
        }
    }
}

/// A job that waits for a slot. Dropping it removes the job from the backlog.
pub(super) struct QueuedJob {
    backlog: Arc<Backlog>,
    key: BacklogKey,
    slot_receiver: oneshot::Receiver<Box<Slot>>,
}

impl QueuedJob {
    /// Waits for a slot; `None` if the node is closed. Cancel safe.
    pub(super) async fn wait(&mut self) -> Option<Box<Slot>> {
        (&mut self.slot_receiver).await.ok()
    }
}

impl Drop for QueuedJob {
    fn drop(&mut self) {
        self.backlog.state().waiting.remove(&self.key);
        // A slot that arrived too late for this job goes to the next one.
        self.slot_receiver.close();
        if let Ok(slot) = self.slot_receiver.try_recv() {
            self.backlog.offer(*slot);
        }
    }
}

/// Fails the waiting jobs if the queue's task ends because the node is closed.
struct TaskGuard(Option<Arc<Backlog>>);

impl Drop for TaskGuard {
    fn drop(&mut self) {
        if let Some(backlog) = self.0.take() {
            backlog.end();
        }
    }
}
