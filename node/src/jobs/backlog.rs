//! The jobs of this node that wait for a worker.
//!
//! Each queue with waiting jobs has one task. It reports the next jobs to the dispatcher, and gives each granted slot to the job that is most urgent when the grant arrives.
//! Jobs with the same restriction wait in one subqueue, and every subqueue is reported, so that no job waits behind one that cannot start.
//!
//! While no other client waits, a slot goes from one short job to the next. The client renews that in the background, so a busy queue asks nothing for each job.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::{Arc, MutexGuard, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use rolecast_membership::{NodeId, RoleName};
use rolecast_queue::{
    Decision, Demand, FailedWorkers, Grants, HEADS_MAX, JobInfo, JobKey, LISTED_ERROR_BYTES_MAX,
    LISTED_RETRIES_MAX, Lifecycle, Outcome, QueueHead, Restriction, WorkerId, truncate,
};
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

use super::announcing::{Announcement, BacklogSummary};
use super::attempt::jitter;
use super::capacity::Capacity;
use super::crew::Crews;
use super::dispatching::{dispatcher_channel, request_grants, request_renewal};
use super::info::SeenTotals;
use super::leases::Leases;
use super::timing::Timing;
use crate::Channel;
use crate::node::layer::Core;
use crate::runtime::clock::deadline_in;
use crate::runtime::future_set::FutureSet;
use crate::runtime::mutex::Mutex;

/// How long the task of an empty queue waits for the next job.
const IDLE_MAX: Duration = Duration::from_secs(10);
/// How often a client lists its jobs in back-off.
const LISTED_EVERY: Duration = Duration::from_millis(200);
/// A slot that is being reused is renewed when it has less than this left, and no more often than this.
const RENEWED_AHEAD: Duration = Duration::from_millis(8);

/// Orders the backlog: by priority, then by age.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct BacklogKey {
    priority: Reverse<u8>,
    submitted: Instant,
    /// Orders the jobs of one age: one that has come back goes before new ones.
    rank: u64,
    /// Tells the remaining ties apart. It may wrap around, and is short because a million keys may wait.
    number: u32,
}

/// The backlogs of all queues to which this node submits, and its workers.
#[derive(Default)]
pub(crate) struct Backlogs {
    queues: Mutex<BTreeMap<RoleName, Weak<Backlog>>>,
    pub(super) totals: SeenTotals,
    pub(super) crews: Crews,
    pub(super) leases: Leases,
}

impl Backlogs {
    /// Whether a job of this size would find room in a queue's backlog.
    pub(super) fn has_room(&self, core: &Core, queue: &RoleName, bytes: usize) -> bool {
        let backlogs = self.queues.lock();
        match backlogs.get(queue).and_then(Weak::upgrade) {
            Some(backlog) => backlog.capacity.admits(bytes),
            None => Capacity::new(core.memory()).admits(bytes),
        }
    }

    /// The backlogs that are in use.
    pub(super) fn all(&self) -> Vec<Arc<Backlog>> {
        let backlogs = self.queues.lock();
        backlogs.values().filter_map(Weak::upgrade).collect()
    }

    /// The backlog of a queue.
    pub(crate) fn of(&self, core: &Core, queue: &RoleName) -> Arc<Backlog> {
        let mut backlogs = self.queues.lock();
        if let Some(backlog) = backlogs.get(queue).and_then(Weak::upgrade) {
            return backlog;
        }
        backlogs.retain(|_, backlog| backlog.strong_count() > 0);
        let backlog = Arc::new(Backlog {
            workers: super::workers_channel(core, queue),
            queue: queue.clone(),
            capacity: Capacity::new(core.memory()),
            state: Mutex::default(),
            changed: Notify::new(),
            announcement: Announcement::default(),
            waits: Timing::of_waits(core.id(), queue),
        });
        backlogs.insert(queue.clone(), Arc::downgrade(&backlog));
        backlog
    }
}

/// Permission to send one job to a worker.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Slot {
    pub(crate) worker: WorkerId,
    /// Whether the dispatcher has just granted it.
    pub(super) is_granted: bool,
    /// The slot may be reused until this time.
    until: Instant,
    /// Whether it is for a suspect, or for another job.
    is_for_suspect: bool,
    /// Whether its worker may have other suspects, so that an isolated one must not take it.
    is_shared: bool,
}

/// A job in its back-off.
#[derive(Debug)]
pub(super) struct Paused {
    pub(super) job: JobInfo,
    pub(super) due: Instant,
}

impl Paused {
    pub(super) fn new(
        lifecycle: &Lifecycle,
        priority: u8,
        origin: NodeId,
        pause: Duration,
    ) -> Self {
        let mut job = JobInfo::default();
        job.status = lifecycle.status();
        let error = job.status.last_error.take();
        job.status.last_error = error.map(|error| truncate(error, LISTED_ERROR_BYTES_MAX));
        job.priority = priority;
        job.origin = Some(origin);
        let due = deadline_in(pause);
        Paused { job, due }
    }
}

impl Slot {
    pub(super) fn may_be_used_again(&self) -> bool {
        Instant::now() < self.until
    }
}

/// The jobs of one queue that wait on this node.
#[derive(Debug)]
pub(crate) struct Backlog {
    pub(super) workers: Channel,
    pub(crate) queue: RoleName,
    pub(super) capacity: Capacity,
    state: Mutex<BacklogState>,
    changed: Notify,
    pub(super) announcement: Announcement,
    pub(super) waits: Timing,
}

/// A job in the backlog.
#[derive(Debug)]
struct Waiter {
    slot_sender: oneshot::Sender<Box<Slot>>,
    enqueued: Instant,
}

/// A job at the front of its subqueue.
struct Head<'a> {
    key: BacklogKey,
    restriction: &'a Restriction,
    /// The workers that it still avoids.
    avoided: Option<&'a FailedWorkers>,
}

#[derive(Debug, Default)]
struct BacklogState {
    /// The waiting jobs, by their restriction. Only the subqueue of those without one may be empty.
    subqueues: BTreeMap<Restriction, BTreeMap<BacklogKey, Waiter>>,
    /// How many jobs the subqueues have.
    waiting: u64,
    /// How many jobs pause before their next attempt, and the first of them.
    retrying: u64,
    paused: BTreeMap<u64, Paused>,
    /// When those were last listed for the dispatcher.
    listed_at: Option<Instant>,
    /// The keyed jobs that wait for a worker, with the start of their wait. Each queries the dispatcher itself.
    keyed: BTreeMap<u64, (JobKey, Instant)>,
    /// Workers that take jobs, as the dispatcher last named them.
    alternatives: Vec<WorkerId>,
    /// Slots that may be reused; the most recently freed one is last.
    free: Vec<Slot>,
    /// Until when the dispatcher has last let this client reuse its slots, and when the client last asked for that.
    renewed_until: Option<Instant>,
    renewal_asked_at: Option<Instant>,
    /// Counts the jobs.
    jobs: u64,
    /// Whether the queue's task is running.
    has_task: bool,
    /// The highest priority reported to the dispatcher, among jobs that accept any worker.
    reported: Option<Reverse<u8>>,
}

impl Backlog {
    /// A slot that a new job may use at once, because no other job waits.
    pub(super) fn take_free(&self) -> Option<Slot> {
        let mut state = self.state.lock();
        (state.waiting == 0).then(|| state.take_free())?
    }

    /// Queues a job that was submitted at this time. It has a restriction, if only an empty one, once it has had a slot.
    pub(super) fn enqueue(
        self: &Arc<Self>,
        priority: u8,
        submitted: Instant,
        restriction: Option<&Restriction>,
    ) -> QueuedJob {
        let rank = u64::from(restriction.is_none());
        let restriction = restriction.filter(|own| **own != Restriction::default());
        let (slot_sender, slot_receiver) = oneshot::channel();
        QueuedJob {
            backlog: Arc::clone(self),
            key: self.insert(priority, (submitted, rank), restriction, slot_sender),
            restriction: restriction.cloned().map(Box::new),
            slot_receiver,
        }
    }

    /// Takes a job out, unless it has got a slot.
    pub(crate) fn remove(&self, restriction: &Restriction, key: BacklogKey) {
        // Dropping a waiter may wake a task, so the lock is released first.
        let mut state = self.state.lock();
        let waiter = state.remove(restriction, key);
        let was_last = waiter.is_some() && state.waiting == 0;
        drop(state);
        drop(waiter);
        if was_last {
            self.changed.notify_one();
        }
    }

    fn insert(
        self: &Arc<Self>,
        priority: u8,
        (submitted, rank): (Instant, u64),
        restriction: Option<&Restriction>,
        slot_sender: oneshot::Sender<Box<Slot>>,
    ) -> BacklogKey {
        let mut state = self.state.lock();
        state.jobs += 1;
        let key = BacklogKey {
            priority: Reverse(priority),
            submitted,
            rank,
            number: state.jobs as u32,
        };
        if state.waiting == 0
            && restriction.is_none()
            && let Some(slot) = state.take_free()
        {
            drop(state);
            // The caller has the receiver, so this cannot fail.
            let _ = slot_sender.send(Box::new(slot));
            return key;
        }
        let waiter = Waiter {
            slot_sender,
            enqueued: Instant::now(),
        };
        let subqueue = state
            .subqueues
            .entry(restriction.cloned().unwrap_or_default());
        subqueue.or_default().insert(key, waiter);
        state.waiting += 1;
        let is_more_urgent = state
            .reported
            .is_none_or(|reported| Reverse(priority) < reported);
        self.wake_task(state, is_more_urgent);
        key
    }

    /// Starts the queue's task, or wakes it if `is_more_urgent`.
    fn wake_task(self: &Arc<Self>, mut state: MutexGuard<'_, BacklogState>, is_more_urgent: bool) {
        let has_task = std::mem::replace(&mut state.has_task, true);
        drop(state);
        if !has_task {
            let core = self.workers.core();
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
    let mut returned_by_suspects = Vec::new();
    // How many jobs the dispatcher believes to be here.
    let mut reported_jobs = 0_u64;
    loop {
        let demand = backlog.demand(Instant::now());
        let jobs = demand.waiting + demand.retrying;
        let has_unused = !returned.is_empty() || !returned_by_suspects.is_empty();
        // After the last job has gone, one more demand tells the dispatcher that none waits.
        if std::mem::replace(&mut reported_jobs, jobs) > 0 || jobs > 0 || has_unused {
            let demand = Demand {
                seen,
                returned: std::mem::take(&mut returned),
                returned_by_suspects: std::mem::take(&mut returned_by_suspects),
                ..demand
            };
            queries.push(request_grants(
                dispatcher.clone(),
                Arc::clone(&backlog),
                demand,
            ));
            queries_in_flight += 1;
        }
        // The next query is due after a reply, when a more urgent job arrives, or when the last job is withdrawn.
        loop {
            tokio::select! {
                biased;
                _ = closed.wait_for(|closed| *closed) => return,
                replies = queries.next() => {
                    let mut has_got_slots = false;
                    for grants in replies {
                        queries_in_flight -= 1;
                        let Some(grants) = grants else { continue };
                        seen = seen.max(grants.number);
                        for slot in backlog.slots_in(grants) {
                            has_got_slots = true;
                            reported_jobs = reported_jobs.saturating_sub(1);
                            if backlog.grant(slot) {
                                continue;
                            }
                            if slot.is_for_suspect {
                                returned_by_suspects.push(slot.worker);
                            } else {
                                returned.push(slot.worker);
                            }
                        }
                    }
                    // The dispatcher holds a granted slot for this client until it is returned.
                    let has_unused = !returned.is_empty() || !returned_by_suspects.is_empty();
                    if queries_in_flight == 0 || has_unused {
                        break;
                    }
                    // The pending query may list only the jobs that have just left, and then no grant answers it.
                    if has_got_slots {
                        backlog.state.lock().reported = None;
                        if backlog.has_more_urgent() {
                            break;
                        }
                    }
                }
                () = backlog.changed.notified() => {
                    // A node that stops could not return a slot that is granted for a withdrawn job.
                    let is_withdrawn = reported_jobs > 0 && backlog.state.lock().is_empty();
                    if is_withdrawn || backlog.has_more_urgent() || queries_in_flight == 0 {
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
        let mut state = self.state.lock();
        let age_ms = |since: Instant| now.saturating_duration_since(since).as_millis() as u64;
        let mut heads: Vec<Head<'_>> = state.subqueues_heads(now).flatten().collect();
        heads.sort_by_key(|head| head.key);
        let avoids = if heads.iter().any(|head| head.avoided.is_some()) {
            heads
                .iter()
                .map(|head| head.avoided.cloned().unwrap_or_default())
                .collect()
        } else {
            Vec::new()
        };
        let suspects = (0..)
            .zip(&heads)
            .filter(|(_, head)| head.restriction.is_suspect);
        let sharing = suspects
            .clone()
            .filter(|(_, head)| !head.restriction.is_isolated);
        let takes_any = |head: &&Head<'_>| head.avoided.is_none() && !head.restriction.is_suspect;
        let reported = heads.iter().find(takes_any).map(|head| head.key.priority);
        let queue_head = |head: &Head<'_>| QueueHead {
            priority: head.key.priority.0,
            age_ms: age_ms(head.key.submitted),
        };
        let lists_retries =
            state.retrying > 0 && state.listed_at.is_none_or(|at| now >= at + LISTED_EVERY);
        let demand = Demand {
            oldest_ms: state.oldest().map_or(0, age_ms),
            heads: heads.iter().map(queue_head).collect(),
            avoids,
            suspects: suspects.clone().map(|(index, _)| index).collect(),
            sharing: sharing.map(|(index, _)| index).collect(),
            waiting: state.waiting,
            retrying: state.retrying,
            retries: lists_retries.then(|| state.retries(now)),
            ..Demand::default()
        };
        state.reported = reported;
        if lists_retries {
            state.listed_at = Some(now);
        }
        demand
    }

    /// Whether a waiting job is more urgent than all reported ones.
    fn has_more_urgent(&self) -> bool {
        let state = self.state.lock();
        let mut firsts = state
            .subqueues
            .values()
            .filter_map(BTreeMap::first_key_value);
        firsts.any(|(key, _)| {
            state
                .reported
                .is_none_or(|reported| key.priority < reported)
        })
    }

    /// Records what a dispatcher says about the workers, and returns the slots that it grants.
    fn slots_in(&self, grants: Grants) -> Vec<Slot> {
        let until = Instant::now() + Duration::from_millis(grants.reuse_ms.into());
        let slot = |worker, is_for_suspect, is_shared| Slot {
            worker,
            is_granted: true,
            until,
            is_for_suspect,
            is_shared,
        };
        let plain = grants
            .workers
            .into_iter()
            .map(|worker| slot(worker, false, false));
        let for_suspects = grants.for_suspects.into_iter().enumerate();
        let shared = usize::from(grants.sharing);
        let slots: Vec<Slot> = plain
            .chain(for_suspects.map(|(index, worker)| slot(worker, true, index < shared)))
            .collect();
        if !slots.is_empty() {
            self.state.lock().alternatives = grants.alternatives;
        }
        slots
    }

    /// Gives a slot to the most urgent job; returns false if none takes it.
    fn grant(&self, slot: Slot) -> bool {
        loop {
            let next = self.state.lock().take_next(slot);
            let Some((_, waiter)) = next else {
                return false;
            };
            // If that job has stopped waiting, the next one gets the slot.
            if waiter.slot_sender.send(Box::new(slot)).is_ok() {
                return true;
            }
        }
    }

    /// Offers the slot of a finished job to the next job, for a limited time.
    pub(super) fn reuse(self: &Arc<Self>, slot: Slot) {
        let now = Instant::now();
        if slot.until <= now {
            return;
        }
        let mut state = self.state.lock();
        let until = slot.until.max(state.renewed_until.unwrap_or(now));
        let needs_renewal = !slot.is_granted
            && until < now + RENEWED_AHEAD
            && (state.renewal_asked_at).is_none_or(|at| at + RENEWED_AHEAD <= now);
        if needs_renewal {
            state.renewal_asked_at = Some(now);
        }
        let slot = Slot {
            worker: slot.worker,
            is_granted: false,
            until,
            is_for_suspect: false,
            is_shared: false,
        };
        if state.waiting == 0 {
            state.free.push(slot);
            drop(state);
        } else {
            drop(state);
            self.offer(slot);
        }
        if needs_renewal {
            self.renew(now);
        }
    }

    fn renew(self: &Arc<Self>, asked_at: Instant) {
        let core = self.workers.core();
        let dispatcher = dispatcher_channel(&core, &self.queue);
        let backlog = Arc::clone(self);
        core.spawn(async move {
            if let Some(time) = request_renewal(&dispatcher).await {
                // The time counts from the request, so a slow answer does not prolong the reuse.
                backlog.state.lock().renewed_until = Some(asked_at + time);
            }
        });
    }

    /// Gives a slot to the next job, or keeps it for reuse until it expires.
    pub(crate) fn offer(&self, slot: Slot) {
        if !self.grant(slot) && slot.may_be_used_again() && !slot.is_for_suspect {
            self.state.lock().free.push(slot);
        }
    }

    /// Lets a job's lifecycle decide what follows its attempt, given the workers that the dispatcher has named.
    pub(super) fn decide(
        &self,
        core: &Core,
        lifecycle: &mut Lifecycle,
        outcome: Outcome,
    ) -> Decision {
        match outcome {
            Outcome::Done(_) => lifecycle.on_outcome(outcome, &[], 0),
            _ => lifecycle.on_outcome(outcome, &self.state.lock().alternatives, jitter(core)),
        }
    }

    /// Waits until a job's next attempt is due, its time is over or the node is closed, and lists the job meanwhile. Cancel safe.
    pub(super) async fn pause(self: &Arc<Self>, core: &Core, paused: Paused, end_by: Instant) {
        let until = paused.due.min(end_by);
        if until <= Instant::now() {
            return;
        }
        let _counted = {
            let mut state = self.state.lock();
            state.retrying += 1;
            state.jobs += 1;
            let number = state.jobs;
            if state.paused.len() < LISTED_RETRIES_MAX {
                state.paused.insert(number, paused);
            }
            self.wake_task(state, true);
            CountGuard {
                backlog: self,
                number,
                is_keyed: false,
            }
        };
        let mut closed = core.watch_closed();
        core.timeout_at(until, closed.wait_for(|closed| *closed))
            .await;
    }

    /// Counts a keyed job as waiting, until the guard is dropped.
    pub(super) fn count_keyed(&self, key: JobKey, since: Instant) -> CountGuard<'_> {
        let mut state = self.state.lock();
        state.jobs += 1;
        let number = state.jobs;
        state.keyed.insert(number, (key, since));
        CountGuard {
            backlog: self,
            number,
            is_keyed: true,
        }
    }

    /// Summarises the waiting jobs.
    pub(super) fn summary(&self) -> BacklogSummary {
        let state = self.state.lock();
        let keyed = state.keyed.values();
        let oldest = keyed.clone().map(|(_, since)| *since).chain(state.oldest());
        BacklogSummary {
            jobs: state.waiting,
            retries: state.retries(Instant::now()),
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
        let mut state = self.state.lock();
        state.has_task = !state.is_empty();
        state.reported = None;
        !state.has_task
    }

    /// Fails all waiting jobs, because the node is closed.
    fn end(&self) {
        let mut state = self.state.lock();
        state.has_task = false;
        state.waiting = 0;
        let waiting = std::mem::take(&mut state.subqueues);
        drop(state);
        drop(waiting);
    }
}

impl BacklogState {
    fn is_empty(&self) -> bool {
        self.waiting == 0 && self.retrying == 0
    }

    /// When the oldest job was submitted, whatever its priority.
    fn oldest(&self) -> Option<Instant> {
        // Keys sort by priority and then by age, so this jumps from one priority to the next.
        let first_of_each_priority = self.subqueues.values().flat_map(|subqueue| {
            std::iter::successors(subqueue.keys().next().copied(), |key| {
                let after = BacklogKey {
                    rank: 0,
                    priority: key.priority,
                    submitted: Instant::now(),
                    number: u32::MAX,
                };
                let mut rest = subqueue.range(after..).map(|(key, _)| *key);
                rest.find(|next| next.priority != key.priority)
            })
        });
        first_of_each_priority.map(|key| key.submitted).min()
    }

    /// The jobs that a demand lists, subqueue by subqueue.
    fn subqueues_heads(
        &self,
        now: Instant,
    ) -> impl Iterator<Item = impl Iterator<Item = Head<'_>>> {
        // The subqueues share the list evenly, so that a long one hides no other from the dispatcher.
        let share = (HEADS_MAX / self.subqueues.len().max(1)).max(1);
        self.subqueues
            .iter()
            .take(HEADS_MAX)
            .map(move |(restriction, subqueue)| {
                subqueue.iter().take(share).map(move |(key, waiter)| Head {
                    key: *key,
                    restriction,
                    avoided: restriction
                        .avoided_after(now.saturating_duration_since(waiter.enqueued)),
                })
            })
    }

    /// Removes the most urgent job that may take a slot, among those that a demand lists.
    fn take_next(&mut self, slot: Slot) -> Option<(BacklogKey, Waiter)> {
        // Mostly no job has a restriction, and then the first one takes any ordinary slot.
        if self.subqueues.len() == 1
            && !slot.is_for_suspect
            && let Some(subqueue) = self.subqueues.get_mut(&Restriction::default())
        {
            return subqueue.pop_first().inspect(|_| self.waiting -= 1);
        }
        let may_take = |head: &Head<'_>| {
            let avoids = |workers: &FailedWorkers| workers.avoids(slot.worker, &self.alternatives);
            slot.is_for_suspect == head.restriction.is_suspect
                && !(slot.is_shared && head.restriction.is_isolated)
                && !head.avoided.is_some_and(avoids)
        };
        let firsts = self
            .subqueues_heads(Instant::now())
            .filter_map(|mut subqueue| subqueue.find(may_take));
        let next = firsts.min_by_key(|head| head.key)?;
        let restriction = next.restriction.clone();
        let key = next.key;
        Some((key, self.remove(&restriction, key)?))
    }

    fn remove(&mut self, restriction: &Restriction, key: BacklogKey) -> Option<Waiter> {
        let subqueue = self.subqueues.get_mut(restriction)?;
        let waiter = subqueue.remove(&key)?;
        self.waiting -= 1;
        if subqueue.is_empty() && *restriction != Restriction::default() {
            self.subqueues.remove(restriction);
        }
        Some(waiter)
    }

    /// The first of the jobs in back-off.
    fn retries(&self, now: Instant) -> Vec<JobInfo> {
        let listed = self.paused.values().map(|paused| {
            let mut job = paused.job.clone();
            job.status.due_in = Some(paused.due.saturating_duration_since(now));
            job
        });
        listed.collect()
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
    number: u64,
    is_keyed: bool,
}

impl Drop for CountGuard<'_> {
    fn drop(&mut self) {
        let mut state = self.backlog.state.lock();
        if self.is_keyed {
            state.keyed.remove(&self.number);
        } else {
            state.retrying -= 1;
            state.paused.remove(&self.number);
        }
    }
}

/// A job that waits for a slot. Dropping it removes the job from the backlog.
pub(super) struct QueuedJob {
    backlog: Arc<Backlog>,
    key: BacklogKey,
    restriction: Option<Box<Restriction>>,
    slot_receiver: oneshot::Receiver<Box<Slot>>,
}

impl QueuedJob {
    /// Polls for a slot; `None` if the node is closed.
    pub(super) fn poll_slot(&mut self, cx: &mut Context<'_>) -> Poll<Option<Box<Slot>>> {
        Pin::new(&mut self.slot_receiver).poll(cx).map(Result::ok)
    }
}

impl Drop for QueuedJob {
    fn drop(&mut self) {
        let restriction = self.restriction.take().map(|own| *own).unwrap_or_default();
        self.backlog.remove(&restriction, self.key);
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
