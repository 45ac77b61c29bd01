//! The leader's state for one consumer: which messages get an attempt next, and what becomes of those attempts.
//!
//! The scheduler selects from the messages that could start (`index.rs`), as many as the workers have asked for (`workers.rs`).
//! The most urgent message goes first, but one that waits for a particular worker blocks no other.
//!
//! For a new leader, every attempt that the log has begun and not ended is **in doubt**, since a worker may be running it.
//! The leader adopts the attempts that workers report, and retries the others when their leases have run out (`leases.rs`).

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::time::Duration;

use rolecast_membership::NodeId;
use rolecast_queue::{
    AttemptId, GRACE_PERIOD, JobPhase, JobStatus, Restriction, WorkerId, split_traceback,
};

use super::QueryId;
use super::ending::policy_of;
use super::index::{ConsumerView, Index, Pause, Subqueue};
use super::leading::message_id;
use super::leases::Lease;
use super::pulls::OpenPull;
use super::workers::{Grant, Workers};
use crate::budget::Allowance;
use crate::canary::planted;
use crate::command::{Conditions, ConsumerId, DEFAULT_CONSUMER, Next, Settled};
use crate::message::{Kind, Message};
use crate::query::JobCounts;
use crate::state::attempts::{AttemptState, Holder};
use crate::state::role::Removed;
use crate::state::{GROUPED_MIN, State};
use crate::store::Store;

/// The most bytes of messages that wait for the commit of their attempts.
const LOADED_BYTES: usize = 32 << 20;
/// While memory is scarce, that limit shrinks to no less than this.
const LOADED_BYTES_MIN: usize = 256 << 10;
/// What the leader needs for a selected message besides its bytes, for a worker with its pull, and for a scheduler with its driver's task.
const SELECTED_BYTES: u64 = 512;
const WORKER_BYTES: u64 = 2 << 10;
const SCHEDULER_BYTES: u64 = 6 << 10;
/// How many messages an in-order consumer skips before it waits for the commit of their ends.
const SKIPPED_MAX: usize = 4_096;
/// How many steps the index takes between two selections.
const INDEX_STEPS: usize = 64;
/// The pause before an unreadable or withheld message is read again.
const READ_PAUSE_MS: u64 = 500;
/// How long a job that is about to be rescheduled gets no attempt.
const WITHHELD_MS: u64 = 1_000;
/// How many messages remember the workers that have failed them.
const RESTRICTIONS_MAX: usize = 16_384;

/// Why a message is a dead letter although it has not failed.
const FILTERED_OUT: &str =
    "the consumer's filter leaves it out: change the filter, and requeue the dead letters";

const RESTORED: &str = "its outcome is unknown: it has only one attempt, which may have run before the store was recovered";

#[derive(Default)]
pub(super) struct Scheduler {
    /// The last index of the log when the scheduler was created. Earlier entries are those of a forgotten consumer with the same name.
    pub(super) created_at: u64,
    pub(super) workers: Workers,
    pub(super) pulls: BTreeMap<QueryId, OpenPull>,
    index: Index,
    pub(super) selected: BTreeMap<u64, Selected>,
    /// The size of the messages that were read, and are not handed out yet.
    bytes: usize,
    restrictions: BTreeMap<u64, Restriction>,
    /// The messages that get no attempt until a time.
    withheld: BTreeMap<u64, u64>,
    /// The holders of leases that are not proposed yet.
    pub(super) holders: BTreeMap<AttemptId, Holder>,
    /// The filters in reserve, as of the last selection.
    reserved: BTreeSet<Conditions>,
    /// The position after the last message that waits for a filter in reserve. An in-order consumer starts its search here.
    reserved_until: u64,
    /// The ends that are not proposed yet.
    pub(super) ends: Vec<End>,
    /// The size of their results and reasons.
    pub(super) end_bytes: usize,
    /// Since when the scheduler has been unused.
    pub(super) unused_since_ms: Option<u64>,
    /// Whether the scheduler is among those that wait to select.
    pub(super) is_queued: bool,
}

/// A message between its selection and the commit of its end.
pub(super) struct Selected {
    pub(super) stage: Stage,
    /// The pull that has got the message; `None` if a former leader has begun the attempt.
    pub(super) grant: Option<Grant>,
    pub(super) bytes: usize,
    /// Whether the leader holds the message in memory.
    is_loaded: bool,
    /// The kind of the message; `None` until the message has been read.
    pub(super) kind: Option<Kind>,
    /// The attempt's lease; `None` until a worker may have the attempt.
    pub(super) lease: Option<Lease>,
    /// See [`LeaseTerms::needs_claim`](crate::LeaseTerms::needs_claim).
    pub(super) needs_claim: bool,
    /// Whether the message was cancelled, so that a worker that gets it has to stop.
    pub(super) is_cancelled: bool,
    /// The group that the attempt blocks, even if its message has been removed meanwhile.
    group: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    /// A former leader has begun this attempt, and no worker has reported it.
    InDoubt(AttemptId),
    /// The message gets no attempt, and its end waits for the commit.
    Skipped,
    /// The beginning of the message's attempt waits for the commit.
    Beginning,
    /// A worker has the message ahead of a slot, or has yet to claim it.
    Offered(AttemptId),
    Running(AttemptId, WorkerId),
    /// The end of the message's attempt waits for the commit.
    Ending {
        worker: Option<NodeId>,
    },
}

/// The end of an attempt, with the result that is stored.
pub(super) struct End {
    pub(super) settled: Settled,
    pub(super) result: Option<Message>,
    /// The attempt, if the log has opened it.
    pub(super) attempt: Option<AttemptId>,
    /// Whether it is the result of an attempt that was closed before.
    pub(super) is_late: bool,
}

/// A message that was read for an attempt.
pub(super) struct Fetched {
    pub(super) position: u64,
    pub(super) message: Message,
    /// The pull that gets it.
    pub(super) query: QueryId,
}

/// What one turn has selected.
pub(super) struct Selection {
    pub(super) fetched: Vec<Fetched>,
    /// Whether another turn may select more at once.
    pub(super) is_unfinished: bool,
}

/// The consumer that is being scheduled, which is known to exist, and the store's time.
#[derive(Clone, Copy)]
pub(super) struct Turn<'a> {
    pub(super) id: &'a ConsumerId,
    pub(super) now_ms: u64,
}

impl Turn<'_> {
    fn view<'a>(
        self,
        state: &'a State,
        restrictions: &'a BTreeMap<u64, Restriction>,
    ) -> ConsumerView<'a> {
        let (role, consumer) = state
            .consumer(self.id)
            .expect("a consumer exists throughout its turn");
        ConsumerView {
            role,
            consumer,
            restrictions,
            now_ms: self.now_ms,
        }
    }
}

impl Scheduler {
    pub(super) fn new(turn: Turn<'_>, state: &State, created_at: u64) -> Self {
        let mut scheduler = Scheduler {
            created_at,
            ..Scheduler::default()
        };
        scheduler.doubt_open_attempts(turn, state);
        scheduler
    }

    /// Grants a full lease to each open attempt that another scheduler has begun.
    pub(super) fn doubt_open_attempts(&mut self, turn: Turn<'_>, state: &State) {
        if planted!(ForgetsRunningAttempts) {
            return;
        }
        let view = turn.view(state, &self.restrictions);
        let count = self.selected.len();
        let grace_ms = GRACE_PERIOD.as_millis() as u64;
        for (&position, open) in &view.consumer.attempts.open {
            // An attempt without a holder has only just begun, if at all.
            let (stage, length_ms) = match open.holder {
                Some(holder) => (Stage::Running(open.id, holder.node.into()), open.lease_ms),
                None if open.group.is_some() || view.is_in_order() => {
                    (Stage::InDoubt(open.id), open.lease_ms.max(grace_ms))
                }
                None => (Stage::InDoubt(open.id), grace_ms),
            };
            let is_cancelled = open.state == AttemptState::Cancelled;
            let mut lease = Lease::new(turn.now_ms, length_ms, open.holder);
            if is_cancelled {
                lease.grant_last(turn.now_ms);
            }
            self.selected.entry(position).or_insert_with(|| Selected {
                lease: Some(lease),
                is_cancelled,
                group: open.group,
                ..Selected::new(stage)
            });
        }
        // The index has to learn which groups these attempts hold up.
        if self.selected.len() > count {
            self.rebuild_index(turn, state);
        }
    }

    /// Rebuilds the index, after earlier messages have become pending or the consumer's settings have changed.
    pub(super) fn rebuild_index(&mut self, turn: Turn<'_>, state: &State) {
        let view = turn.view(state, &self.restrictions);
        self.index = Index::default();
        self.reserved_until = 0;
        for (&position, selected) in &self.selected {
            let group = selected.group.or(view.group(position));
            if let Some(group) = group.filter(|_| !view.is_in_order())
                && selected.stage != Stage::Skipped
            {
                self.index.hold_group(group, position);
            }
        }
    }

    /// Whether no attempt is under way, and nothing waits to be proposed.
    pub(super) fn is_idle(&self) -> bool {
        self.selected.is_empty() && self.ends.is_empty()
    }

    /// The free slot for the job that will get a position, unless an earlier job has to go first.
    pub(super) fn grant_for_new_job(
        &self,
        position: u64,
        now_ms: u64,
        memory_room: u64,
    ) -> Option<Grant> {
        let is_next = !self.is_queued
            && !self.selected.contains_key(&position)
            && !self.has_ready()
            && self.index.due_ms().is_none_or(|due_ms| due_ms > now_ms)
            && self.may_load(now_ms, memory_room);
        let grant = is_next.then(|| self.workers.choose(|_| true))??;
        (!grant.is_ahead).then_some(grant)
    }

    /// Whether a message waits only for a worker.
    pub(super) fn has_ready(&self) -> bool {
        self.index.subqueues().next().is_some()
    }

    /// The grant of a message that still waits to be handed to the pull for which it was read.
    pub(super) fn grant_of_beginning(&self, fetched: &Fetched) -> Option<Grant> {
        let selected = self.selected.get(&fetched.position)?;
        let grant = selected
            .grant
            .filter(|_| selected.stage == Stage::Beginning);
        grant.filter(|grant| grant.query == fetched.query)
    }

    /// Reads the messages that get an attempt next, and indexes further ones, within an allowance. Those that the filter leaves out are ended at once.
    pub(super) fn select(
        &mut self,
        turn: Turn<'_>,
        store: &mut Store,
        may_begin: bool,
        allowance: Allowance,
    ) -> Selection {
        self.follow_reserve(turn, &store.state);
        self.withheld.retain(|_, until_ms| *until_ms > turn.now_ms);
        let may_begin = may_begin && self.workers.has_demand();
        let is_in_order = turn.view(&store.state, &self.restrictions).is_in_order();
        let grouped_max = if store.is_memory_short {
            GROUPED_MIN
        } else {
            usize::MAX
        };
        // Some look-ahead keeps the counts of scheduled and retrying messages exact, unless there is a backlog.
        let look_ahead = GROUPED_MIN.min(store.budget.total() / 4);
        let mut fetched = Vec::new();
        while !store.budget.has_spent(allowance) {
            let view = turn.view(&store.state, &self.restrictions);
            let frontier = self.index.frontier(view, grouped_max);
            let has_taken = match frontier.filter(|_| may_begin) {
                None => false,
                Some(_) if is_in_order => {
                    self.select_in_order(turn, store, allowance, &mut fetched)
                }
                Some(end) => self.select_below(end, turn, store, allowance, &mut fetched),
            };
            // A message that is skipped lets the next one of its group into a subqueue.
            if has_taken {
                continue;
            }
            let needs_more =
                may_begin && (frontier.is_none() || self.may_load(turn.now_ms, store.memory_room));
            let grouped_max = if needs_more { grouped_max } else { look_ahead };
            let steps_max = INDEX_STEPS.min(store.budget.left_of(allowance));
            let view = turn.view(&store.state, &self.restrictions);
            let is_selected = |position| self.selected.contains_key(&position);
            let steps =
                (0..steps_max).take_while(|_| self.index.step(view, is_selected, grouped_max));
            match steps.count() {
                0 => break,
                steps => store.budget.spend(steps),
            }
        }
        Selection {
            fetched,
            is_unfinished: store.budget.has_spent(allowance),
        }
    }

    /// Gives the pulls the indexed messages below a position. Returns whether it has taken any.
    fn select_below(
        &mut self,
        end: u64,
        turn: Turn<'_>,
        store: &mut Store,
        allowance: Allowance,
        fetched: &mut Vec<Fetched>,
    ) -> bool {
        let head_of = |index: &Index, subqueue: Subqueue| {
            let position = index.first_in(&subqueue).filter(|first| *first < end)?;
            Some(Reverse((subqueue.priority, position, subqueue)))
        };
        let subqueues = self.index.subqueues().cloned();
        let mut heads =
            BinaryHeap::from_iter(subqueues.filter_map(|own| head_of(&self.index, own)));
        let mut has_taken = false;
        while !store.budget.has_spent(allowance)
            && self.may_load(turn.now_ms, store.memory_room)
            && let Some(Reverse((_, _, subqueue))) = heads.pop()
            // A skipped message of another subqueue may have let an earlier one into this subqueue.
            && let Some(position) = self.index.first_in(&subqueue)
        {
            if let Some(grant) = self.find_worker(turn, &store.state, position) {
                self.index.take_from(&subqueue, end);
                self.fetch(turn, store, position, grant, fetched);
                has_taken = true;
                heads.extend(head_of(&self.index, subqueue));
            }
        }
        has_taken
    }

    /// The pull that gets a message, as far as that can be told without reading the message.
    fn find_worker(&mut self, turn: Turn<'_>, state: &State, position: u64) -> Option<Grant> {
        let view = turn.view(state, &self.restrictions);
        let restriction = view.subqueue(position).restriction;
        let progress = view.consumer.progress.get(&position);
        let waited_ms = progress.map_or(0, |own| turn.now_ms.saturating_sub(own.due_ms));
        let avoided = restriction.avoided_after(Duration::from_millis(waited_ms));
        let alternatives = avoided.map(|_| self.workers.alternatives(turn.now_ms));
        let crowded = self.nodes_with_rival_suspects(view, &restriction);
        let grant = self.workers.choose(|worker| {
            let mut avoided = avoided.iter().zip(&alternatives);
            !crowded.contains(&worker.node)
                && !avoided.any(|(failed, alternatives)| failed.avoids(worker, alternatives))
        })?;
        let may_wait = self.workers.allows_prefetch(&restriction)
            && !view.is_in_order()
            && view.group(position).is_none()
            && progress.is_none_or(|own| own.attempts <= own.failures);
        if grant.is_ahead && !may_wait {
            self.workers.stop_prefetching();
            return None;
        }
        Some(grant)
    }

    /// The nodes at which a suspect must not run. It may kill its whole process, so the suspects of all workers of a node count.
    fn nodes_with_rival_suspects(
        &self,
        view: ConsumerView<'_>,
        restriction: &Restriction,
    ) -> BTreeSet<NodeId> {
        if !restriction.is_suspect {
            return BTreeSet::new();
        }
        let rivals = self.selected.iter().filter(|(position, own)| {
            let other = view.subqueue(**position).restriction;
            !matches!(own.stage, Stage::Ending { .. })
                && other.is_suspect
                && (other.is_isolated || restriction.is_isolated)
        });
        rivals.filter_map(|(_, own)| own.node()).collect()
    }

    pub(super) fn get_mut(&mut self, position: u64) -> Option<&mut Selected> {
        self.selected.get_mut(&position)
    }

    pub(super) fn stage_of(&self, position: u64) -> Option<Stage> {
        Some(self.selected.get(&position)?.stage)
    }

    /// Whether a worker has the message, and was not told to stop. The message itself may have expired or been replaced.
    pub(super) fn is_being_processed(&self, position: u64) -> bool {
        let selected = self.selected.get(&position);
        selected.is_some_and(|own| matches!(own.stage, Stage::Running(..)) && !own.is_cancelled)
    }

    /// Whether the attempt of a message was cancelled, and has not ended.
    pub(super) fn is_cancelled(&self, position: u64) -> bool {
        let selected = self.selected.get(&position);
        selected.is_some_and(|own| own.is_cancelled)
    }

    pub(super) fn positions_where(&self, is_wanted: impl Fn(Stage) -> bool) -> Vec<u64> {
        let selected = self.selected.iter();
        let wanted = selected.filter(|(_, selected)| is_wanted(selected.stage));
        wanted.map(|(position, _)| *position).collect()
    }

    /// The attempts that were sent to workers, and still need this leader's permission to begin.
    pub(super) fn unclaimed(&self) -> impl Iterator<Item = u64> {
        let selected = self.selected.iter().filter(|(_, own)| own.is_unclaimed());
        selected.map(|(position, _)| *position)
    }

    /// Selects a message that was read for a pull.
    pub(super) fn admit(&mut self, turn: Turn<'_>, state: &State, fetched: &Fetched, grant: Grant) {
        let view = turn.view(state, &self.restrictions);
        let bytes = fetched.message.as_bytes().len();
        self.bytes += bytes;
        self.workers.on_granted(grant, bytes, turn.now_ms);
        let selected = Selected {
            grant: Some(grant),
            bytes,
            is_loaded: true,
            kind: Some(fetched.message.properties().kind),
            group: view.role.tags(fetched.position).group,
            ..Selected::new(Stage::Beginning)
        };
        let before = self.selected.insert(fetched.position, selected);
        assert!(before.is_none(), "a message has one attempt at a time");
    }

    /// Ends the selection of a message, which waits again if it is still pending.
    pub(super) fn release(&mut self, turn: Turn<'_>, state: &State, position: u64) {
        self.unload(position);
        if self.selected.remove(&position).is_none() {
            return;
        }
        if !turn.view(state, &self.restrictions).is_open(position) {
            self.restrictions.remove(&position);
        }
        self.index
            .put_back(turn.view(state, &self.restrictions), position);
    }

    /// Records that the leader does not hold a message any more.
    pub(super) fn unload(&mut self, position: u64) {
        if let Some(selected) = self.selected.get_mut(&position)
            && std::mem::take(&mut selected.is_loaded)
        {
            self.bytes -= selected.bytes;
        }
    }

    pub(super) fn restriction_of(
        &self,
        turn: Turn<'_>,
        state: &State,
        position: u64,
    ) -> Restriction {
        turn.view(state, &self.restrictions)
            .subqueue(position)
            .restriction
    }

    pub(super) fn push_end(&mut self, end: End) {
        self.end_bytes += end.bytes();
        self.ends.push(end);
    }

    pub(super) fn withhold(&mut self, turn: Turn<'_>, position: u64) {
        self.withheld.insert(position, turn.now_ms + WITHHELD_MS);
    }

    pub(super) fn is_withheld(&self, turn: Turn<'_>, position: u64) -> bool {
        let until_ms = self.withheld.get(&position);
        until_ms.is_some_and(|until_ms| *until_ms > turn.now_ms)
    }

    /// Records where the next attempt of a message may run.
    pub(super) fn restrict(&mut self, position: u64, restriction: Restriction) {
        self.restrictions.insert(position, restriction);
        if self.restrictions.len() > RESTRICTIONS_MAX {
            self.restrictions.pop_first();
        }
    }

    /// Forgets messages that have gone. Returns those whose attempts are under way, and stay selected until they end.
    pub(super) fn on_removed(
        &mut self,
        turn: Turn<'_>,
        state: &State,
        removed: &Removed,
    ) -> Vec<u64> {
        let mut under_way = Vec::new();
        let (_, consumer) = state
            .consumer(turn.id)
            .expect("a consumer exists throughout its turn");
        for position in removed.all.ranges().flatten() {
            self.restrictions.remove(&position);
            self.withheld.remove(&position);
            let open = consumer.attempts.open.get(&position);
            match self.selected.get_mut(&position) {
                // The message has been requeued since.
                None if consumer.pending.contains(position) => {}
                None => self
                    .index
                    .remove(turn.view(state, &self.restrictions), position),
                Some(selected) if open.is_none() && matches!(selected.stage, Stage::InDoubt(_)) => {
                    self.release(turn, state, position);
                }
                Some(selected) => {
                    selected.is_cancelled = open
                        .map_or(removed.cancelled.contains(position), |open| {
                            open.state == AttemptState::Cancelled
                        });
                    under_way.push(position);
                }
            }
        }
        under_way
    }

    /// When another turn may select more, without any other event.
    pub(super) fn due_ms(&self, now_ms: u64) -> Option<u64> {
        let start_ms = Some(self.workers.next_start_ms());
        let start_ms = start_ms.filter(|start_ms| *start_ms > now_ms && self.has_ready());
        let times = start_ms.into_iter().chain(self.index.due_ms());
        times.min().filter(|_| self.workers.has_demand())
    }

    /// Whether it may have named a time in [`due_ms`](Self::due_ms).
    pub(super) fn waits_for_time(&self) -> bool {
        self.workers.has_demand() && (self.has_ready() || self.index.due_ms().is_some())
    }

    /// The status of a message that is pending, or [at work](Self::is_being_processed).
    pub(super) fn status(&self, turn: Turn<'_>, state: &State, position: u64) -> JobStatus {
        let view = turn.view(state, &self.restrictions);
        let progress = view.consumer.progress.get(&position);
        let last_failure = view.consumer.last_failures.get(&position);
        let mut status = JobStatus::default();
        status.attempt = progress.map_or(0, |progress| progress.attempts);
        if let Some(Stage::Running(attempt, _)) = self.stage_of(position) {
            status.attempt = attempt.number;
        }
        status.last_error = last_failure.map(|own| split_traceback(&own.reason).0.to_owned());
        match (self.stage_of(position), view.pause(position)) {
            (
                Some(
                    Stage::Running(_, WorkerId { node: worker, .. })
                    | Stage::Ending {
                        worker: Some(worker),
                    },
                ),
                _,
            ) => {
                status.phase = JobPhase::Running;
                status.worker = Some(worker);
            }
            // The log counts an attempt before a worker is free for it.
            (Some(Stage::Offered(_) | Stage::Ending { .. }), _) => {
                status.attempt = status.attempt.saturating_sub(1);
            }
            (_, Some(pause)) => {
                status.phase = pause.phase;
                status.due_in = Some(Duration::from_millis(pause.until_ms - turn.now_ms));
            }
            (_, None) => {}
        }
        status
    }

    /// The messages that are running, retrying or scheduled, in this order.
    pub(super) fn listed(&self) -> impl Iterator<Item = u64> {
        let running = self.positions_where(Stage::is_running).into_iter();
        running
            .chain(self.index.paused_in(JobPhase::Retrying))
            .chain(self.index.paused_in(JobPhase::Scheduled))
    }

    pub(super) fn counts(&self) -> JobCounts {
        let stages = self.selected.values().map(|selected| selected.stage);
        let count = |is_counted: fn(Stage) -> bool| {
            stages.clone().filter(|stage| is_counted(*stage)).count() as u64
        };
        JobCounts {
            scheduled: self.index.count_paused(JobPhase::Scheduled),
            retrying: self.index.count_paused(JobPhase::Retrying),
            running: count(Stage::is_running),
        }
    }

    /// Panics if the tables disagree.
    pub(super) fn assert_invariants(&self) {
        let mut bytes = 0;
        for selected in self.selected.values() {
            assert_eq!(selected.is_loaded, selected.stage == Stage::Beginning);
            bytes += usize::from(selected.is_loaded) * selected.bytes;
        }
        assert_eq!(self.bytes, bytes);
        self.index.assert_invariants();
    }

    /// Rebuilds the index if the reservation of a filter has ended.
    fn follow_reserve(&mut self, turn: Turn<'_>, state: &State) {
        let reserved = turn
            .view(state, &self.restrictions)
            .consumer
            .reserved
            .iter();
        let reserved = reserved.map(|one| one.conditions.clone()).collect();
        if !std::mem::replace(&mut self.reserved, reserved).is_subset(&self.reserved) {
            self.rebuild_index(turn, state);
        }
    }

    /// Its memory, without that of its index.
    pub(super) fn memory_bytes(&self) -> u64 {
        SCHEDULER_BYTES
            + self.bytes as u64
            + SELECTED_BYTES * self.selected.len() as u64
            + WORKER_BYTES * self.workers.len() as u64
    }

    /// How many of its messages are not due.
    pub(super) fn paused_count(&self) -> u64 {
        self.index.count_paused(JobPhase::Scheduled) + self.index.count_paused(JobPhase::Retrying)
    }

    /// How many of the messages that it has indexed have a group.
    pub(super) fn grouped_count(&self) -> u64 {
        self.index.grouped_count() as u64
    }

    /// Whether a pull wants another message, and the rate and the memory allow one.
    fn may_load(&self, now_ms: u64, memory_room: u64) -> bool {
        let affordable = usize::try_from(memory_room / 4).unwrap_or(usize::MAX);
        self.workers.has_demand()
            && self.workers.next_start_ms() <= now_ms
            && self.bytes < affordable.clamp(LOADED_BYTES_MIN, LOADED_BYTES)
    }

    /// Selects the oldest message, if no other one has an attempt. Returns whether it has selected or skipped any.
    fn select_in_order(
        &mut self,
        turn: Turn<'_>,
        store: &mut Store,
        allowance: Allowance,
        fetched: &mut Vec<Fetched>,
    ) -> bool {
        let count = self.selected.len();
        if (self.selected.values().rev()).any(|selected| selected.stage != Stage::Skipped) {
            return false;
        }
        let mut from = self.reserved_until;
        // The end of a skipped message may take long to commit, and all later ones would be read meanwhile.
        while !store.budget.has_spent(allowance)
            && fetched.is_empty()
            && self.may_load(turn.now_ms, store.memory_room)
            && self.selected.len() < SKIPPED_MAX
        {
            let view = turn.view(&store.state, &self.restrictions);
            let Some(position) = view.consumer.pending.first_from(from) else {
                break;
            };
            from = position + 1;
            if self.selected.contains_key(&position) {
                continue;
            }
            // A message that has expired is removed with the next tick.
            let is_ready = view.is_open(position) && self.index.is_ready(position);
            let grant = is_ready.then(|| self.find_worker(turn, &store.state, position));
            let Some(grant) = grant.flatten() else {
                break;
            };
            self.index.take(position);
            if !self.fetch(turn, store, position, grant, fetched) {
                break;
            }
        }
        self.selected.len() > count
    }

    /// Reads a message that was taken from the index, and selects or skips it. Returns false if the message blocks the later ones instead.
    fn fetch(
        &mut self,
        turn: Turn<'_>,
        store: &mut Store,
        position: u64,
        grant: Grant,
        all: &mut Vec<Fetched>,
    ) -> bool {
        store.budget.spend(1);
        let view = turn.view(&store.state, &self.restrictions);
        if !view.is_open(position) {
            self.index.forget_taken(view, position);
            return true;
        }
        let is_wanted = !self.is_withheld(turn, position);
        let read = is_wanted.then(|| store.read(&message_id(&turn.id.role, position)));
        // A withheld or unreadable message is not skipped, or later ones would overtake it.
        let Some(Ok(message)) = read else {
            let pause = Pause {
                phase: JobPhase::Waiting,
                until_ms: turn.now_ms + READ_PAUSE_MS,
            };
            self.index.pause(position, pause);
            return false;
        };
        let view = turn.view(&store.state, &self.restrictions);
        let consumer = view.consumer;
        let next = if consumer.filter.is_empty() || consumer.filter.accepts(&message.headers()) {
            let attempts = policy_of(consumer, Some(message.properties().kind)).attempts;
            let failures = consumer
                .progress
                .get(&position)
                .map_or(0, |own| own.failures);
            // A crash would not count as the failure of a message that a worker has ahead.
            if grant.is_ahead && failures.saturating_add(1) >= attempts {
                self.index.put_back(view, position);
                self.workers.stop_prefetching();
                return false;
            }
            // A message with one attempt must not begin if it may have run before a restore.
            if !consumer.attempts.restored.contains(position) || attempts > 1 {
                let fetched = Fetched {
                    position,
                    message,
                    query: grant.query,
                };
                self.admit(turn, &store.state, &fetched, grant);
                all.push(fetched);
                return true;
            }
            Next::Dead {
                reason: RESTORED.to_owned(),
            }
        } else if consumer.reserves_in_order(&message.headers()) {
            // The message stays the head of its group until the filters change.
            return false;
        } else if consumer.reserves(&message.headers()) {
            self.index.forget_taken(view, position);
            self.reserved_until = self.reserved_until.max(position + 1);
            return true;
        } else {
            end_of_excluded(turn, &store.state, position, &message)
        };
        self.index.forget_taken(view, position);
        self.selected
            .insert(position, Selected::new(Stage::Skipped));
        self.push_end(End {
            settled: Settled { position, next },
            result: None,
            attempt: None,
            is_late: false,
        });
        true
    }
}

/// The outcome of a message that the filter rejects.
///
/// It is discarded, except that a requeued dead letter, or a job at the default consumer, becomes a dead letter.
fn end_of_excluded(turn: Turn<'_>, state: &State, position: u64, message: &Message) -> Next {
    let (_, consumer) = state
        .consumer(turn.id)
        .expect("a consumer exists throughout its turn");
    let is_unwanted_job = turn.id.name == DEFAULT_CONSUMER && message.job_options().is_some();
    if is_unwanted_job || consumer.is_revived(position) {
        let reason = FILTERED_OUT.to_owned();
        Next::Dead { reason }
    } else {
        Next::Discarded
    }
}

impl Selected {
    pub(super) fn new(stage: Stage) -> Self {
        Selected {
            stage,
            grant: None,
            bytes: 0,
            is_loaded: false,
            kind: None,
            lease: None,
            needs_claim: false,
            is_cancelled: false,
            group: None,
        }
    }

    /// The node that has the message, or is about to get it.
    pub(super) fn node(&self) -> Option<NodeId> {
        match self.stage {
            Stage::Running(_, worker) => Some(worker.node),
            _ => self.grant.map(|grant| grant.worker.node),
        }
    }

    /// The attempt and its node, if a worker has it.
    pub(super) fn holder(&self) -> Option<(AttemptId, NodeId)> {
        self.stage.attempt().zip(self.node())
    }

    /// Whether a worker has the message, and still needs this leader's permission to begin.
    pub(super) fn is_unclaimed(&self) -> bool {
        self.needs_claim && matches!(self.stage, Stage::Offered(_))
    }
}

impl Stage {
    /// The message's attempt, from when that is committed until it ends.
    pub(super) fn attempt(self) -> Option<AttemptId> {
        match self {
            Stage::InDoubt(attempt) | Stage::Offered(attempt) | Stage::Running(attempt, _) => {
                Some(attempt)
            }
            Stage::Skipped | Stage::Beginning | Stage::Ending { .. } => None,
        }
    }

    /// Whether a worker has the message, as far as the log will show.
    pub(super) fn is_running(self) -> bool {
        matches!(self, Stage::Running(..) | Stage::Ending { worker: Some(_) })
    }
}

impl End {
    /// Roughly how many bytes this outcome adds to the log.
    pub(super) fn bytes(&self) -> usize {
        match (&self.settled.next, &self.result) {
            (_, Some(result)) => result.as_bytes().len(),
            (Next::Dead { reason } | Next::Failed { reason, .. }, None) => reason.len(),
            _ => 0,
        }
    }
}
