//! The leader's part in the attempts of kept messages.
//!
//! The leader commits that an attempt begins before a worker sees the message, so the numbers of attempts rise across any crash.
//! The driver finds a worker, as a client of the consumer's queue, and reports the outcome. What follows is in `ending.rs`.
//!
//! A message may crash a process that is both its worker and the leader, and then no outcome is reported.
//! So after an attempt without an outcome, the worker of each later attempt is committed before it begins, and the next leader counts the loss of that worker as a failure.
//! The worker of a job that has only one attempt is always committed first.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use rand::RngExt as _;
use rolecast_membership::RoleName;
use rolecast_queue::{AttemptId, Fence, Outcome, Restriction, WorkerId};
use rolecast_quorum::SEATS_MAX;

use super::admission::Roster;
use super::ending::policy_of;
use super::leading::{Leader, Proposal};
use super::leases::Lease;
use super::scheduler::{Fetched, Scheduler, Stage, Turn};
use super::{Order, Output};
use crate::budget::Allowance;
use crate::command::{Command, ConsumerId};
use crate::lease::LeaseTerms;
use crate::message::Message;
use crate::state::role::Removed;
use crate::state::{Hold, State};

/// How long the scheduler of a queue outlasts its last job and its last worker.
const UNUSED_MS: u64 = 5_000;

/// A message to be offered to a consumer's workers.
#[derive(Clone, Debug)]
pub struct Delivery {
    /// The message's attempt.
    pub attempt: AttemptId,
    /// Whether a failure makes the message a dead letter.
    pub is_last: bool,
    /// The attempt's lease.
    pub terms: LeaseTerms,
    /// The workers that may take the message.
    pub restriction: Restriction,
    /// How long the message has left to live.
    pub left_ms: u64,
    /// How long ago the message was first due.
    pub overdue_ms: u64,
    /// The message.
    pub message: Message,
    /// The fencing token of the leader.
    pub fence: Fence,
}

/// What the driver reports about an attempt.
#[derive(Clone, Debug)]
pub enum AttemptEvent {
    /// The attempt is being sent to this worker.
    Assigned(WorkerId),
    /// The assigned worker has not begun the attempt, and the driver looks for another worker.
    Unassigned,
    /// The attempt is over.
    Ended(Outcome),
}

impl Leader<'_> {
    pub(super) fn set_window(&mut self, consumer: &ConsumerId, count: usize) {
        if let Some(scheduler) = self.state.schedulers.get_mut(consumer) {
            scheduler.window = count;
            self.state.changed.insert(consumer.role.clone());
        }
    }

    /// Brings a role's schedulers up to date, and queues them for [`run_selections`](Self::run_selections).
    pub(super) fn schedule(&mut self, name: &RoleName) -> io::Result<()> {
        let Some(role) = self.store.state.roles.get_mut(name) else {
            return Ok(());
        };
        let removed = std::mem::take(&mut role.removed);
        let consumers = role
            .consumers
            .iter_mut()
            .map(|(name, own)| (name.clone(), std::mem::take(&mut own.withdrawn)));
        let consumers = Vec::from_iter(consumers);
        if consumers.is_empty() && role.messages.count() > 0 {
            self.outputs.push_back(Output::Unclaimed(name.clone()));
        }
        for (consumer, all) in consumers {
            let withdrawn = Removed {
                cancelled: all.clone(),
                all,
            };
            let id = ConsumerId {
                role: name.clone(),
                name: consumer,
            };
            self.ensure_scheduler(&id);
            self.with_scheduler(&id, |leader, turn, scheduler| {
                for removed in [&removed, &withdrawn] {
                    for position in scheduler.on_removed(turn, &leader.store.state, removed) {
                        leader.withdraw(turn, scheduler, position);
                    }
                }
                if !std::mem::replace(&mut scheduler.is_queued, true) {
                    leader.state.selecting.push_back(id.clone());
                }
                leader.propose_holders(&id, scheduler)
            })
            .transpose()?;
        }
        Ok(())
    }

    /// Proposes what the queued consumers get next, and what they have finished.
    ///
    /// They share the turn's allowance equally. If that does not reach for all, the rest go first in the next turn.
    pub(super) fn run_selections(&mut self) -> io::Result<()> {
        let allowance = self.store.budget.allowance();
        let mut queued = std::mem::take(&mut self.state.selecting);
        let mut unfinished = Vec::new();
        while let Some(id) = queued.pop_front() {
            let is_served = !self.store.budget.has_spent(allowance);
            let share = self.store.budget.share(allowance, queued.len() + 1);
            let stays = self.with_scheduler(&id, |leader, turn, scheduler| {
                scheduler.is_queued =
                    !is_served || leader.propose_attempts(turn, scheduler, share)?;
                // Ends come last, because the selection adds those of the messages that it skips.
                leader.propose_ends(&id, scheduler)?;
                io::Result::Ok(scheduler.is_queued)
            });
            match stays.transpose()? {
                Some(true) if is_served => unfinished.push(id),
                Some(true) => self.state.selecting.push_back(id),
                Some(false) => {}
                // The scheduler of a forgotten consumer stays until the entry is handled.
                None => {
                    if let Some(scheduler) = self.state.schedulers.get_mut(&id) {
                        scheduler.is_queued = false;
                    }
                }
            }
        }
        self.state.selecting.extend(unfinished);
        Ok(())
    }

    /// Hands the driver the messages whose attempts are committed.
    pub(super) fn on_begun(&mut self, id: &ConsumerId, all: Vec<Fetched>) {
        self.with_scheduler(id, |leader, turn, scheduler| {
            let deliveries = all
                .into_iter()
                .filter_map(|fetched| leader.offer(turn, scheduler, fetched));
            let deliveries = Vec::from_iter(deliveries);
            let positions = deliveries.iter().map(|one| one.attempt.position);
            // A message may have been withheld while its attempt waited for the commit.
            let withheld = Vec::from_iter(positions.filter(|at| scheduler.is_withheld(turn, *at)));
            leader.order(id, Order::Deliver(deliveries));
            for position in withheld {
                leader.order(id, Order::Retract(position));
            }
        });
    }

    /// Prepares the delivery of a message whose attempt is committed; `None` if it is not to be delivered after all.
    fn offer(
        &mut self,
        turn: Turn<'_>,
        scheduler: &mut Scheduler,
        Fetched { position, message }: Fetched,
    ) -> Option<Delivery> {
        let state = &self.store.state;
        let (role, consumer) = state
            .consumer(turn.id)
            .expect("a consumer exists throughout its turn");
        // The stage differs if a stopping leader has taken the attempt back.
        let selected = scheduler
            .get_mut(position)
            .filter(|own| own.stage == Stage::Beginning)?;
        let open = consumer.attempts.open.get(&position);
        // The message may have gone, or the consumer been paused, since the attempt was proposed.
        let terms = open.and_then(|open| self.terms_of(consumer, open.id));
        let Some(((terms, progress), slot)) = terms
            .zip(consumer.progress.get(&position))
            .zip(role.messages.get(position))
            .filter(|_| !consumer.is_paused())
        else {
            match open {
                // Only another entry can close an attempt that the log has opened.
                Some(open) => {
                    selected.stage = Stage::Offered(open.id);
                    self.end_attempt(turn, scheduler, position, Outcome::Returned);
                }
                None => scheduler.release(turn, state, position),
            }
            self.state.changed.insert(turn.id.role.clone());
            return None;
        };
        let attempt = terms.attempt;
        let policy = policy_of(consumer, selected.kind);
        selected.stage = Stage::Offered(attempt);
        // If an earlier attempt has had no outcome, the message may have killed a leader.
        let is_suspect = progress.attempts > progress.failures.saturating_add(1);
        let terms = LeaseTerms {
            runs_once: policy.attempts == 1,
            is_recorded: policy.attempts == 1 || is_suspect,
            ..terms
        };
        selected.needs_claim = terms.needs_claim();
        Some(Delivery {
            attempt,
            terms,
            is_last: progress.failures.saturating_add(1) >= policy.attempts,
            restriction: selected.subqueue.clone().unwrap_or_default().restriction,
            left_ms: slot.expires_ms.saturating_sub(turn.now_ms),
            overdue_ms: turn.now_ms.saturating_sub(slot.due_ms),
            message,
            fence: self.fence(),
        })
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
        self.state.changed.insert(id.role.clone());
    }

    /// Requeues or forgets messages, once the outcomes of their attempts are committed.
    pub(super) fn on_settled(&mut self, id: &ConsumerId, positions: &[u64]) {
        self.with_scheduler(id, |leader, turn, scheduler| {
            for &position in positions {
                scheduler.release(turn, &leader.store.state, position);
            }
        });
        self.state.changed.insert(id.role.clone());
    }

    /// Rebuilds the indexes of a role's schedulers, after earlier messages have become pending again.
    pub(super) fn rebuild_index(&mut self, role: &RoleName) {
        let ids = self.state.schedulers.keys().filter(|id| id.role == *role);
        for id in Vec::from_iter(ids.cloned()) {
            self.with_scheduler(&id, |leader, turn, scheduler| {
                scheduler.rebuild_index(turn, &leader.store.state);
            });
        }
        self.state.changed.insert(role.clone());
    }

    /// Retracts the attempts that no worker has begun. They were selected under the consumer's former settings, or before earlier messages were requeued.
    pub(super) fn retract_all(&mut self, id: &ConsumerId) {
        self.with_scheduler(id, |leader, _, scheduler| {
            for position in scheduler.positions_where(Stage::may_be_retracted) {
                leader.order(id, Order::Retract(position));
            }
        });
    }

    /// Retracts the attempts that no worker has begun, and that have to run after a requeued dead letter of their group.
    pub(super) fn retract_behind_revived(&mut self, id: &ConsumerId) {
        self.with_scheduler(id, |leader, _, scheduler| {
            let state = &leader.store.state;
            let (role, consumer) = state
                .consumer(id)
                .expect("a consumer exists throughout its turn");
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
            let mut offered = scheduler.positions_where(Stage::may_be_retracted);
            offered.retain(|at| group_of(*at).is_some_and(|group| is_behind(group, *at)));
            for position in offered {
                leader.order(id, Order::Retract(position));
            }
        });
    }

    /// Blocks attempts of a message briefly, and retracts an attempt that no worker has. Returns false while it is unknown whether a worker has the message.
    pub(super) fn withhold(&mut self, id: &ConsumerId, position: u64) -> bool {
        let stage = self.with_scheduler(id, |_, turn, scheduler| {
            scheduler.withhold(turn, position);
            scheduler.stage_of(position)
        });
        let stage = stage.flatten();
        if matches!(stage, Some(Stage::Offered(_))) {
            self.order(id, Order::Retract(position));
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
        if scheduler.is_queued {
            self.state.selecting.retain(|queued| queued != id);
        }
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
                || !scheduler.is_idle()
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

    /// Takes back every attempt that no worker can have begun, so that the next leader doubts only those that are running.
    pub(super) fn return_unassigned(&mut self) -> io::Result<()> {
        for id in Vec::from_iter(self.state.schedulers.keys().cloned()) {
            self.with_scheduler(&id, |leader, turn, scheduler| {
                scheduler.window = 0;
                let mut positions = scheduler.positions_where(is_unassigned);
                positions.extend(scheduler.unclaimed());
                for position in positions {
                    leader.end_attempt(turn, scheduler, position, Outcome::Returned);
                }
                leader.propose_ends(&id, scheduler)
            })
            .transpose()?;
        }
        Ok(())
    }

    /// Retracts every attempt that no worker has. Returns whether none is left, and all ends are proposed.
    pub(super) fn retract_unassigned(&mut self) -> bool {
        let mut is_done = true;
        for id in Vec::from_iter(self.state.schedulers.keys().cloned()) {
            self.retract_all(&id);
            let scheduler = &self.state.schedulers[&id];
            is_done &=
                scheduler.ends.is_empty() && scheduler.positions_where(is_unassigned).is_empty();
        }
        is_done
    }

    /// Calls `act` if the consumer exists and has a scheduler.
    pub(super) fn with_scheduler<T>(
        &mut self,
        id: &ConsumerId,
        act: impl FnOnce(&mut Self, Turn<'_>, &mut Scheduler) -> T,
    ) -> Option<T> {
        self.store.state.consumer(id)?;
        // The scheduler leaves the map for the call, so that `act` can borrow the leader too.
        let (key, mut scheduler) = self.state.schedulers.remove_entry(id)?;
        let now_ms = self.now_ms();
        let result = act(self, Turn { id, now_ms }, &mut scheduler);
        self.state.schedulers.insert(key, scheduler);
        Some(result)
    }

    pub(super) fn ensure_scheduler(&mut self, id: &ConsumerId) {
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
        // The current term changes with each configuration, and a leader's fence must not.
        let term = self.state.elected_in;
        let first_of_term = term.number.saturating_mul(SEATS_MAX.into());
        Fence {
            era: self.era(),
            leader: first_of_term.saturating_add(term.voter as u64),
        }
    }

    pub(super) fn order(&mut self, id: &ConsumerId, order: Order) {
        self.outputs.push_back(Output::Consumer(id.clone(), order));
    }

    /// Returns whether the scheduler has work left for the next turn.
    fn propose_attempts(
        &mut self,
        turn: Turn<'_>,
        scheduler: &mut Scheduler,
        allowance: Allowance,
    ) -> io::Result<bool> {
        let id = turn.id;
        let state = &self.store.state;
        let (_, consumer) = state
            .consumer(id)
            .expect("a consumer exists throughout its turn");
        let key = consumer.attempts.numbering.key;
        // The first entry after a recovery decides which messages may have run already.
        if state.era.hold == Hold::Beginning {
            return Ok(false);
        }
        let may_begin =
            !self.state.is_removed && !self.has_pending_admission(id) && !consumer.is_paused();
        let selection = scheduler.select(turn, self.store, may_begin, allowance);
        let due = [self.state.due_ms, scheduler.due_ms()];
        self.state.due_ms = due.into_iter().flatten().min();
        let positions: Vec<u64> = selection.fetched.iter().map(|one| one.position).collect();
        let key = key.unwrap_or_else(|| self.rng.random());
        let command = Command::Open(id.clone(), key, positions.clone());
        let proposal = Proposal::Begin(id.clone(), selection.fetched);
        if !positions.is_empty() && !self.propose(&command, &[], proposal)? {
            // The next tick tries again.
            for position in positions {
                scheduler.release(turn, &self.store.state, position);
            }
            return Ok(false);
        }
        Ok(selection.is_unfinished)
    }

    /// Retracts the attempt of a message that was removed. A running attempt continues, unless the message was cancelled.
    fn withdraw(&mut self, turn: Turn<'_>, scheduler: &mut Scheduler, position: u64) {
        let id = turn.id;
        let selected = scheduler
            .get_mut(position)
            .expect("a message stays selected until its attempt has ended");
        if let Some(lease) = selected.lease.as_mut().filter(|_| selected.is_cancelled) {
            lease.grant_last(turn.now_ms);
        }
        if selected.stage.may_be_retracted() {
            self.order(id, Order::Retract(position));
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
        // Once the driver has stopped following a lease, only the worker's reports count.
        let selected = scheduler.get_mut(position).filter(|own| {
            own.stage.attempt() == Some(attempt) && own.lease.is_none_or(|lease| lease.is_followed)
        });
        match (event, selected) {
            (_, None) => {}
            // The program may outlive the request, so the lease decides when the attempt ends.
            (AttemptEvent::Ended(Outcome::Lost), Some(selected)) if selected.lease.is_some() => {
                self.on_unfollowed(turn, scheduler, position);
            }
            (AttemptEvent::Ended(outcome), _) => {
                self.end_attempt(turn, scheduler, position, outcome);
            }
            // The worker's own report has overtaken the event.
            (_, Some(selected)) if selected.lease.is_some_and(|lease| lease.holder.is_some()) => {}
            (AttemptEvent::Unassigned, Some(selected)) => {
                selected.stage = Stage::Offered(attempt);
                selected.lease = None;
            }
            (AttemptEvent::Assigned(worker), Some(selected)) => {
                selected.stage = Stage::Running(attempt, worker);
                if selected.is_cancelled {
                    self.order(turn.id, Order::Cancel(attempt, worker.node));
                }
                selected.lease = Some(Lease::followed(turn.now_ms));
            }
        }
    }
}

fn is_unassigned(stage: Stage) -> bool {
    matches!(stage, Stage::Beginning | Stage::Offered(_))
}

/// Whether a consumer needs a scheduler. A consumer that only jobs have created needs none while it has no jobs and no workers.
fn needs_scheduler(state: &State, rosters: &BTreeMap<ConsumerId, Roster>, id: &ConsumerId) -> bool {
    state.consumer(id).is_some_and(|(_, consumer)| {
        consumer.has_work()
            || !consumer.is_implicit(&id.name)
            || rosters.get(id).is_some_and(Roster::has_check_ins)
    })
}
