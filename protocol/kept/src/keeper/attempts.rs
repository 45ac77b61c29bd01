//! The leader's part in the attempts of kept messages.
//!
//! It commits that an attempt begins before a worker sees the message, so the numbers of attempts rise across any crash.
//! The driver finds a worker, as a client of the consumer's queue, and reports the outcome. The message's [`Life`] decides what follows, and the leader commits that.
//!
//! A message may kill a process that is both its worker and the leader, and then nobody reports an outcome.
//! So once an attempt has had no end, the leader also commits the worker of each later one, and its successor counts that worker as lost.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use rand::RngExt as _;
use rolecast_membership::{NodeId, RoleName};
use rolecast_queue::{
    AttemptId, Decision, Fence, LISTED_ERROR_BYTES_MAX, Life, Outcome, Restriction, RetryPolicy,
    WorkerId, truncate,
};
use rolecast_quorum::SEATS_MAX;

use super::admission::Roster;
use super::leading::{Leader, Proposal, message_id};
use super::scheduler::{End, Fetched, Scheduler, Stage, TURN_BYTES, TURN_MESSAGES, Turn};
use super::{Order, Output};
use crate::command::{Command, ConsumerId, DEFAULT_CONSUMER, Format, Next, Settled};
use crate::message::{JobOptions, Kind, Message, PAYLOAD_BYTES_MAX, Properties};
use crate::state::State;
use crate::state::consumer::{Consumer, NO_REASON};
use crate::state::role::Role;

const REASON_BYTES_MAX: usize = 1_024;
/// How long the scheduler of a queue outlasts its last job and its last worker.
const UNUSED_MS: u64 = 5_000;

/// A message to be offered to a consumer's workers.
#[derive(Clone, Debug)]
pub struct Delivery {
    /// Its attempt.
    pub attempt: AttemptId,
    /// Whether a failure makes it a dead letter.
    pub is_last: bool,
    /// Whether its worker has to be in the log first. The driver reports [`AttemptEvent::Assigned`] once, and waits for [`Order::Proceed`].
    pub is_recorded: bool,
    /// The workers that may take it.
    pub restriction: Restriction,
    /// How long it has left to live.
    pub left_ms: u64,
    /// The message.
    pub message: Message,
    /// The leader.
    pub fence: Fence,
}

/// What the driver reports about an attempt.
#[derive(Clone, Debug)]
pub enum AttemptEvent {
    /// It is being sent to this worker.
    Assigned(WorkerId),
    /// That worker has not begun it, and the driver looks for another one.
    Unassigned,
    /// It is over.
    Ended(Outcome),
    /// It has ended at this worker, which leaves as soon as it gets [`Order::Confirm`], and cannot tell a later leader.
    Leaving(NodeId),
    /// This worker says that it has the attempt, or has had it lately.
    Found {
        /// The worker.
        worker: NodeId,
        /// Whether its program is still at work.
        is_running: bool,
    },
}

impl Leader<'_> {
    pub(super) fn set_window(&mut self, consumer: &ConsumerId, count: usize) {
        if let Some(scheduler) = self.state.schedulers.get_mut(consumer) {
            scheduler.window = count;
            self.state.changed.insert(consumer.role.clone());
        }
    }

    /// Proposes what a role's consumers get next, and what they have finished.
    pub(super) fn schedule(&mut self, name: &RoleName) -> io::Result<()> {
        let Some(role) = self.store.state.roles.get_mut(name) else {
            return Ok(());
        };
        let removed = std::mem::take(&mut role.removed);
        let consumers: Vec<String> = role.consumers.keys().cloned().collect();
        if consumers.is_empty() && role.messages.count() > 0 {
            self.outputs.push_back(Output::Unclaimed(name.clone()));
        }
        for consumer in consumers {
            let id = ConsumerId {
                role: name.clone(),
                name: consumer,
            };
            self.ensure_scheduler(&id);
            self.with_scheduler(&id, |leader, turn, scheduler| {
                for position in scheduler.on_removed(turn, &leader.store.state, &removed) {
                    leader.withdraw(&id, scheduler, position);
                }
                for position in scheduler.end_grace_period(turn) {
                    leader.give_up_doubt(turn, scheduler, position);
                }
                leader.propose_assignments(&id, scheduler)?;
                leader.propose_attempts(turn, scheduler)?;
                leader.propose_ends(&id, scheduler)
            })
            .transpose()?;
        }
        Ok(())
    }

    /// Hands the driver the messages whose attempts are committed.
    pub(super) fn on_begun(&mut self, id: &ConsumerId, all: Vec<Fetched>) {
        let fence = self.fence();
        self.with_scheduler(id, |leader, turn, scheduler| {
            let state = &leader.store.state;
            let (role, consumer) = state.consumer(id).expect("the consumer exists");
            let mut deliveries = Vec::new();
            for Fetched { position, message } in all {
                let selected = scheduler.get_mut(position);
                // A leader that stops has returned it.
                let Some(selected) = selected.filter(|own| own.stage == Stage::Beginning) else {
                    continue;
                };
                let progress = consumer.progress.get(&position);
                let Some((progress, slot)) = progress.zip(role.messages.get(position)) else {
                    scheduler.release(turn, state, position);
                    leader.state.changed.insert(id.role.clone());
                    continue;
                };
                let attempt = progress.attempt_at(position);
                let policy = policy_of(role, consumer, position, selected.job);
                selected.stage = Stage::Offered(attempt);
                selected.is_recorded = state.format >= Format::V2
                    && progress.attempts > progress.failures.saturating_add(1);
                deliveries.push(Delivery {
                    attempt,
                    is_recorded: selected.is_recorded,
                    is_last: progress.failures.saturating_add(1) >= policy.attempts,
                    restriction: selected.lane.clone().unwrap_or_default().restriction,
                    left_ms: slot.expires_ms.saturating_sub(turn.now_ms),
                    message,
                    fence,
                });
            }
            let positions = deliveries.iter().map(|one| one.attempt.position);
            let withheld = Vec::from_iter(positions.filter(|at| scheduler.is_withheld(turn, *at)));
            leader.order(id, Order::Deliver(deliveries));
            for position in withheld {
                leader.order(id, Order::Recall(position));
            }
        });
    }

    /// Lets the driver send the attempts whose workers are committed.
    pub(super) fn on_recorded(&mut self, id: &ConsumerId, attempts: &[AttemptId]) {
        self.with_scheduler(id, |leader, _, scheduler| {
            for attempt in attempts {
                let stage = scheduler.stage_of(attempt.position);
                if matches!(stage, Some(Stage::Running(own, _)) if own == *attempt) {
                    leader.order(id, Order::Proceed(attempt.position));
                }
            }
        });
    }

    pub(super) fn on_attempt_events(
        &mut self,
        id: &ConsumerId,
        events: Vec<(AttemptId, AttemptEvent)>,
    ) {
        self.with_scheduler(id, |leader, turn, scheduler| {
            for (attempt, event) in events {
                leader.on_attempt_event(turn, scheduler, attempt, event);
            }
        });
    }

    /// Lets messages wait again, or forgets them, once their ends are committed.
    pub(super) fn on_settled(&mut self, id: &ConsumerId, positions: &[u64]) {
        self.with_scheduler(id, |leader, turn, scheduler| {
            for &position in positions {
                scheduler.release(turn, &leader.store.state, position);
                if let Some((attempt, worker)) = scheduler.leaving.remove(&position) {
                    leader.order(id, Order::Confirm(attempt, worker));
                }
            }
        });
        self.state.changed.insert(id.role.clone());
    }

    /// Makes a role's schedulers file all messages again, after some have become pending.
    pub(super) fn start_over(&mut self, role: &RoleName) {
        let ids = self.state.schedulers.keys().filter(|id| id.role == *role);
        for id in Vec::from_iter(ids.cloned()) {
            self.with_scheduler(&id, |leader, turn, scheduler| {
                scheduler.start_over(turn, &leader.store.state);
            });
        }
        self.state.changed.insert(role.clone());
    }

    /// Lets the attempts that are under way from a position on run again; the ends that are known come before that.
    pub(super) fn mark_rewound(&mut self, id: &ConsumerId, position: u64) -> io::Result<()> {
        self.with_scheduler(id, |leader, _, scheduler| {
            scheduler.rewind(position);
            leader.propose_ends(id, scheduler)
        })
        .unwrap_or(Ok(()))
    }

    /// Recalls what no worker has begun, because it was selected under a consumer's former settings, or before earlier messages came back.
    pub(super) fn recall_all(&mut self, id: &ConsumerId) {
        self.with_scheduler(id, |leader, _, scheduler| {
            for position in scheduler.positions_where(Stage::may_be_recalled) {
                leader.order(id, Order::Recall(position));
            }
        });
    }

    /// Recalls what no worker has begun, if its order puts it behind a requeued dead letter.
    pub(super) fn recall_behind_revived(&mut self, id: &ConsumerId) {
        self.with_scheduler(id, |leader, _, scheduler| {
            let state = &leader.store.state;
            let (role, consumer) = state.consumer(id).expect("the consumer exists");
            // To an in-order consumer, all messages are of one group.
            let is_in_order = consumer.settings.is_in_order == Some(true);
            let group_of = |at| {
                if is_in_order {
                    Some(0)
                } else {
                    role.tags(at).group
                }
            };
            let revived = consumer.progress.keys().copied();
            let revived = revived.filter(|at| consumer.is_revived(*at));
            let revived = BTreeSet::from_iter(revived.filter_map(|at| Some((group_of(at)?, at))));
            let is_behind = |group, at| revived.range((group, 0)..(group, at)).next().is_some();
            let mut offered = scheduler.positions_where(Stage::may_be_recalled);
            offered.retain(|at| group_of(*at).is_some_and(|group| is_behind(group, *at)));
            for position in offered {
                leader.order(id, Order::Recall(position));
            }
        });
    }

    /// Begins no attempt of a message for a moment, and recalls one that no worker has. Returns false while it is open whether a worker has one.
    pub(super) fn withhold(&mut self, id: &ConsumerId, position: u64) -> bool {
        let stage = self.with_scheduler(id, |_, turn, scheduler| {
            scheduler.withhold(turn, position);
            scheduler.stage_of(position)
        });
        let stage = stage.flatten();
        if matches!(stage, Some(Stage::Offered(_))) {
            self.order(id, Order::Recall(position));
        }
        !matches!(
            stage,
            Some(Stage::Beginning | Stage::Offered(_) | Stage::InDoubt(_))
        )
    }

    /// Cancels the attempts of a consumer that was forgotten, and ends its scheduler.
    pub(super) fn retire(&mut self, id: &ConsumerId) {
        let Some(scheduler) = self.state.schedulers.remove(id) else {
            return;
        };
        for position in scheduler.positions_where(Stage::is_running) {
            if let Some(Stage::Running(attempt, worker)) = scheduler.stage_of(position) {
                self.order(id, Order::Cancel(attempt, worker.node));
            }
        }
        self.order(id, Order::Retire);
    }

    /// Ends the schedulers that are not needed, each of which costs the driver a task. The state may have forgotten their consumers, to make room for other roles.
    pub(super) fn retire_unused(&mut self) {
        let now_ms = self.now_ms();
        let mut unused = Vec::new();
        for (id, scheduler) in &mut self.state.schedulers {
            let is_used = scheduler.window > 0
                || !scheduler.is_at_rest()
                || needs_scheduler(&self.store.state, &self.state.rosters, id);
            let since_ms = scheduler.unused_since_ms.unwrap_or(now_ms);
            scheduler.unused_since_ms = (!is_used).then_some(since_ms);
            let is_over = !is_used && since_ms + UNUSED_MS <= now_ms;
            if is_over || self.store.state.consumer(id).is_none() {
                unused.push(id.clone());
            }
        }
        for id in unused {
            self.retire(&id);
        }
    }

    /// Takes back every attempt that no worker has, so that the next leader doubts only those that are running.
    pub(super) fn return_unassigned(&mut self) -> io::Result<()> {
        for id in Vec::from_iter(self.state.schedulers.keys().cloned()) {
            self.with_scheduler(&id, |leader, turn, scheduler| {
                scheduler.window = 0;
                for position in scheduler.positions_where(is_unassigned) {
                    leader.end_attempt(turn, scheduler, position, Outcome::Returned);
                }
                leader.propose_ends(&id, scheduler)
            })
            .transpose()?;
        }
        Ok(())
    }

    /// Recalls every attempt that no worker has. Returns whether none is left, and all ends are proposed.
    pub(super) fn recall_unassigned(&mut self) -> bool {
        let mut is_done = true;
        for id in Vec::from_iter(self.state.schedulers.keys().cloned()) {
            self.recall_all(&id);
            let scheduler = &self.state.schedulers[&id];
            is_done &=
                scheduler.ends.is_empty() && scheduler.positions_where(is_unassigned).is_empty();
        }
        is_done
    }

    /// Calls `act` if the consumer exists and has a scheduler.
    fn with_scheduler<T>(
        &mut self,
        id: &ConsumerId,
        act: impl FnOnce(&mut Self, Turn<'_>, &mut Scheduler) -> T,
    ) -> Option<T> {
        self.store.state.consumer(id)?;
        let (key, mut scheduler) = self.state.schedulers.remove_entry(id)?;
        let now_ms = self.now_ms();
        let result = act(self, Turn { id, now_ms }, &mut scheduler);
        self.state.schedulers.insert(key, scheduler);
        Some(result)
    }

    fn ensure_scheduler(&mut self, id: &ConsumerId) {
        if !self.state.schedulers.contains_key(id)
            && needs_scheduler(&self.store.state, &self.state.rosters, id)
        {
            let now_ms = self.now_ms();
            let turn = Turn { id, now_ms };
            let scheduler = Scheduler::new(turn, &self.store.state, self.replica.last_index());
            self.state.schedulers.insert(id.clone(), scheduler);
            self.order(id, Order::Serve(self.fence()));
        }
    }

    fn fence(&self) -> Fence {
        let term = self.state.elected_in;
        let first_of_term = term.number.saturating_mul(SEATS_MAX.into());
        Fence {
            era: self.era(),
            leader: first_of_term.saturating_add(term.voter as u64),
        }
    }

    fn order(&mut self, id: &ConsumerId, order: Order) {
        self.outputs.push_back(Output::Consumer(id.clone(), order));
    }

    fn propose_attempts(&mut self, turn: Turn<'_>, scheduler: &mut Scheduler) -> io::Result<()> {
        let id = turn.id;
        let may_begin = !self.state.is_removed && !self.is_being_entered(id);
        let selection = scheduler.select(turn, self.store, may_begin);
        let due = [self.state.due_ms, scheduler.due_ms()];
        self.state.due_ms = due.into_iter().flatten().min();
        let positions: Vec<u64> = selection.fetched.iter().map(|one| one.position).collect();
        let command = Command::Begin(id.clone(), positions.clone());
        let proposal = Proposal::Begin(id.clone(), selection.fetched);
        if !positions.is_empty() && !self.propose(&command, &[], proposal)? {
            // The next tick tries again.
            for position in positions {
                scheduler.release(turn, &self.store.state, position);
            }
        } else if selection.is_unfinished {
            self.state.changed.insert(id.role.clone());
        }
        Ok(())
    }

    fn propose_assignments(
        &mut self,
        id: &ConsumerId,
        scheduler: &mut Scheduler,
    ) -> io::Result<()> {
        if scheduler.assignments.is_empty() {
            return Ok(());
        }
        let all = scheduler.assignments.iter();
        let workers = all.clone().map(|(own, worker)| (own.position, *worker));
        let command = Command::Assign(id.clone(), workers.collect());
        let proposal = Proposal::Assign(id.clone(), all.map(|(own, _)| *own).collect());
        // Otherwise the next tick tries again.
        if self.propose(&command, &[], proposal)? {
            scheduler.assignments.clear();
        }
        Ok(())
    }

    fn propose_ends(&mut self, id: &ConsumerId, scheduler: &mut Scheduler) -> io::Result<()> {
        while !scheduler.ends.is_empty() {
            let mut ends = Vec::new();
            let mut results = Vec::new();
            let mut bytes = 0;
            for end in scheduler.ends.iter().take(TURN_MESSAGES / 4) {
                ends.push(end.settled.clone());
                results.extend_from_slice(end.result.as_ref().map_or(&[], Message::as_bytes));
                bytes += end.bytes();
                if bytes >= TURN_BYTES {
                    break;
                }
            }
            let positions: Vec<u64> = ends.iter().map(|end| end.position).collect();
            let count = ends.len();
            let proposal = Proposal::Settle(id.clone(), positions);
            if !self.propose(&Command::Settle(id.clone(), ends), &results, proposal)? {
                break;
            }
            scheduler.ends.drain(..count);
            scheduler.end_bytes -= bytes;
        }
        Ok(())
    }

    /// Recalls the attempt of a message that has gone. If a worker has it, that goes on unless the message was cancelled.
    fn withdraw(&mut self, id: &ConsumerId, scheduler: &mut Scheduler, position: u64) {
        let selected = scheduler
            .get_mut(position)
            .expect("its attempt is under way");
        if selected.stage.may_be_recalled() {
            self.order(id, Order::Recall(position));
        }
        if let Stage::Running(attempt, worker) = selected.stage
            && selected.is_cancelled
        {
            self.order(id, Order::Cancel(attempt, worker.node));
        }
    }

    fn on_attempt_event(
        &mut self,
        turn: Turn<'_>,
        scheduler: &mut Scheduler,
        attempt: AttemptId,
        event: AttemptEvent,
    ) {
        let position = attempt.position;
        let stage = scheduler.stage_of(position);
        let is_own =
            matches!(stage, Some(Stage::Offered(own) | Stage::Running(own, _)) if own == attempt);
        match event {
            AttemptEvent::Found { worker, .. } if stage == Some(Stage::InDoubt(attempt)) => {
                if self.resume(turn, scheduler, attempt, worker) {
                    self.order(turn.id, Order::Follow(attempt, worker));
                }
            }
            AttemptEvent::Found { worker, is_running } => {
                if is_running && !is_own {
                    self.order(turn.id, Order::Cancel(attempt, worker));
                }
            }
            AttemptEvent::Leaving(worker) if matches!(stage, Some(Stage::Ending { .. })) => {
                scheduler.leaving.insert(position, (attempt, worker));
            }
            AttemptEvent::Leaving(worker) => self.order(turn.id, Order::Confirm(attempt, worker)),
            _ if !is_own => {}
            AttemptEvent::Assigned(worker) => {
                let selected = scheduler.get_mut(position).expect("it has a stage");
                selected.stage = Stage::Running(attempt, worker);
                let worker = worker.node;
                if selected.is_cancelled {
                    self.order(turn.id, Order::Cancel(attempt, worker));
                }
                if selected.is_recorded {
                    scheduler.assignments.push((attempt, worker));
                    self.state.changed.insert(turn.id.role.clone());
                }
            }
            AttemptEvent::Unassigned => {
                scheduler.get_mut(position).expect("it has a stage").stage =
                    Stage::Offered(attempt);
            }
            AttemptEvent::Ended(outcome) => {
                self.end_attempt(turn, scheduler, position, outcome);
                self.state.changed.insert(turn.id.role.clone());
            }
        }
    }

    /// Takes over an attempt of a former leader. Returns false if its message is unreadable; it then stays in doubt.
    fn resume(
        &mut self,
        turn: Turn<'_>,
        scheduler: &mut Scheduler,
        attempt: AttemptId,
        worker: NodeId,
    ) -> bool {
        let position = attempt.position;
        let Ok(message) = self.store.read(&message_id(&turn.id.role, position)) else {
            return false;
        };
        let fetched = Fetched { position, message };
        let stage = Stage::Running(attempt, worker.into());
        scheduler.admit(turn, &self.store.state, &fetched, stage);
        true
    }

    /// Ends an attempt that no worker has reported. It counts only if the log names its worker.
    fn give_up_doubt(&mut self, turn: Turn<'_>, scheduler: &mut Scheduler, position: u64) {
        let state = &self.store.state;
        let (_, consumer) = state.consumer(turn.id).expect("the consumer exists");
        if let Some(&worker) = consumer.assignments.get(&position)
            && let Some(Stage::InDoubt(attempt)) = scheduler.stage_of(position)
            && self.resume(turn, scheduler, attempt, worker)
        {
            self.end_attempt(turn, scheduler, position, Outcome::Lost);
        } else {
            scheduler.release(turn, &self.store.state, position);
        }
    }

    /// Lets the message's life decide what follows an attempt, and queues that for the log.
    fn end_attempt(
        &mut self,
        turn: Turn<'_>,
        scheduler: &mut Scheduler,
        position: u64,
        outcome: Outcome,
    ) {
        (scheduler.assignments).retain(|(attempt, _)| attempt.position != position);
        let state = &self.store.state;
        let (role, consumer) = state.consumer(turn.id).expect("the consumer exists");
        // At the limit, an end must not need more space than its message frees.
        let room = usize::try_from(self.store.room_bytes()).unwrap_or(usize::MAX);
        let room = room.saturating_sub(scheduler.end_bytes);
        let selected = scheduler
            .get_mut(position)
            .expect("its attempt is under way");
        let progress = consumer
            .progress
            .get(&position)
            .copied()
            .unwrap_or_default();
        let restriction = selected.lane.clone().unwrap_or_default().restriction;
        let mut life = Life::resume(
            policy_of(role, consumer, position, selected.job),
            progress.failures,
            restriction.failed_workers,
            restriction.is_suspect,
        );
        let is_returned = outcome == Outcome::Returned;
        let worker = match selected.stage {
            Stage::Running(_, worker) if !is_returned => Some(worker),
            _ => None,
        };
        if let Some(worker) = worker {
            life.on_granted(worker);
        }
        if selected.is_rewound && !is_returned {
            return scheduler.release(turn, state, position);
        }
        let worker = worker.map(NodeId::from);
        selected.stage = Stage::Ending { worker };
        let workers = self.state.workers_of(turn.id);
        let decision = life.on_outcome(outcome, &workers, self.rng.random());
        let reason = |bytes_max| match life.last_failure() {
            Some(failure) if room > REASON_BYTES_MAX => truncate(failure.to_string(), bytes_max),
            _ => NO_REASON.to_owned(),
        };
        let mut result = None;
        let next = match decision {
            Decision::Finish(payload) => {
                let is_wanted = selected.job.is_some() && turn.id.name == DEFAULT_CONSUMER;
                let room = room.max(selected.bytes);
                let worker = worker.filter(|_| is_wanted);
                result = worker.map(|worker| result_of(worker, progress.attempts, &payload, room));
                let result_bytes = result
                    .as_ref()
                    .map_or(0, |result| result.as_bytes().len() as u32);
                Next::Done { result_bytes }
            }
            Decision::Retry(pause) => {
                scheduler.restrict(position, life.restriction().clone());
                let pause_ms = pause.as_millis() as u64;
                match state.format {
                    Format::V1 => Next::Retry { pause_ms },
                    Format::V2 | Format::V3 => Next::Failed {
                        pause_ms,
                        reason: reason(LISTED_ERROR_BYTES_MAX),
                        is_suspect: life.restriction().is_suspect,
                    },
                }
            }
            Decision::Requeue if is_returned => Next::Returned,
            // Its number is used up, so the log has nothing to take back.
            Decision::Requeue => return scheduler.release(turn, state, position),
            Decision::GiveUp => Next::Dead {
                reason: reason(REASON_BYTES_MAX),
            },
        };
        let settled = Settled { position, next };
        let end = End { settled, result };
        scheduler.end_bytes += end.bytes();
        scheduler.ends.push(end);
    }
}

fn is_unassigned(stage: Stage) -> bool {
    matches!(stage, Stage::Beginning | Stage::Offered(_))
}

/// Whether a consumer has messages or workers to look after. One that only its jobs have created needs nothing between them.
fn needs_scheduler(state: &State, rosters: &BTreeMap<ConsumerId, Roster>, id: &ConsumerId) -> bool {
    state.consumer(id).is_some_and(|(_, consumer)| {
        consumer.pending.count() > 0
            || !consumer.is_implicit(&id.name)
            || rosters.get(id).is_some_and(Roster::has_visits)
    })
}

/// A job's own options override the consumer's settings.
fn policy_of(
    role: &Role,
    consumer: &Consumer,
    position: u64,
    job: Option<JobOptions>,
) -> RetryPolicy {
    let job = job.unwrap_or_default();
    let settings = &consumer.settings;
    RetryPolicy::kept(
        job.attempts.or(settings.attempts),
        job.back_off.or(settings.back_off),
        settings.is_in_order == Some(true) || role.tags(position).group.is_some(),
    )
}

/// The result of a job, without its payload if that takes more than `room`.
fn result_of(worker: NodeId, attempts: u32, payload: &[u8], room: usize) -> Message {
    let is_dropped = payload.len() > room.min(PAYLOAD_BYTES_MAX);
    let properties = Properties {
        origin: worker,
        kind: Kind::Result {
            attempts,
            is_dropped,
        },
        ttl_ms: 0,
        delay_ms: 0,
        id: "",
        key: "",
        headers: "",
    };
    Message::new(&properties, if is_dropped { &[] } else { payload })
}
