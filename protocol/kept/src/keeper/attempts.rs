//! The leader's part in the attempts of kept messages.
//!
//! The leader commits that an attempt begins before a worker sees the message, so the numbers of attempts rise across any crash.
//! Workers pull their messages (`pulls.rs`), and report the outcomes (`leases.rs`). What follows is in `ending.rs`.
//!
//! A message may crash a process that is both its worker and the leader, and then no outcome is reported.
//! So after an attempt without an outcome, the worker of each later attempt is committed before it begins, and the next leader counts the loss of that worker as a failure.
//! The worker of a job that has only one attempt is always committed first.

use std::collections::BTreeMap;
use std::io;

use rand::RngExt as _;
use rolecast_membership::RoleName;
use rolecast_queue::Outcome;

use super::admission::Roster;
use super::leading::{Leader, Proposal};
use super::scheduler::{Fetched, Scheduler, Selected, Stage, Turn};
use super::{Order, Output};
use crate::budget::Allowance;
use crate::command::{Command, ConsumerId};
use crate::lease::Handout;
use crate::query::Reply;
use crate::state::attempts::Key;
use crate::state::role::Removed;
use crate::state::{Hold, State};

/// How long the scheduler of a queue outlasts its last job and its last worker.
const UNUSED_MS: u64 = 5_000;

impl Leader<'_> {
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

    /// Blocks attempts of a message briefly. Returns false while it is unknown whether a worker has begun the message.
    pub(super) fn withhold(&mut self, id: &ConsumerId, position: u64) -> bool {
        let stage = self.with_scheduler(id, |_, turn, scheduler| {
            scheduler.withhold(turn, position);
            scheduler.stage_of(position)
        });
        !matches!(
            stage.flatten(),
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
        for (attempt, node) in scheduler.selected.values().filter_map(Selected::holder) {
            self.order(id, Order::Cancel(attempt, node));
        }
        for query in scheduler.long_polls() {
            let reply = Reply::Verdicts(Vec::new(), Handout::default());
            self.outputs.push_back(Output::Reply(query, reply));
        }
        self.order(id, Order::Retire);
    }

    /// Ends the schedulers that are not needed, each of which costs the driver a task. The state may have forgotten their consumers, to make room for other roles.
    pub(super) fn retire_unused(&mut self) {
        let now_ms = self.now_ms();
        let mut unused = Vec::new();
        for (id, scheduler) in &mut self.state.schedulers {
            let is_used = scheduler.workers.len() > 0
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
                scheduler.workers.close_all();
                let mut positions = scheduler.positions_where(|stage| stage == Stage::Beginning);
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

    /// Whether every attempt has reached its worker, and all ends are proposed.
    pub(super) fn has_handed_out_all(&self) -> bool {
        self.state.schedulers.values().all(|scheduler| {
            let mut selected = scheduler.selected.values();
            scheduler.ends.is_empty() && selected.all(|own| own.stage != Stage::Beginning)
        })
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
            self.order(id, Order::Serve);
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
        let due = [self.state.due_ms, scheduler.due_ms(turn.now_ms)];
        self.state.due_ms = due.into_iter().flatten().min();
        if selection.fetched.is_empty() {
            return Ok(selection.is_unfinished);
        }
        let key = key.unwrap_or_else(|| self.rng.random());
        // If this fails, the next pull tries again.
        Ok(self.propose_begin(turn, scheduler, key, selection.fetched)? && selection.is_unfinished)
    }

    /// Proposes the attempts of selected messages. Returns false if the log takes no entry, so that the messages wait again.
    pub(super) fn propose_begin(
        &mut self,
        turn: Turn<'_>,
        scheduler: &mut Scheduler,
        key: Key,
        fetched: Vec<Fetched>,
    ) -> io::Result<bool> {
        scheduler.close_pulls(&fetched, turn.now_ms);
        let positions = Vec::from_iter(fetched.iter().map(|one| one.position));
        let queries = Vec::from_iter(fetched.iter().map(|one| one.query));
        let command = Command::Open(turn.id.clone(), key, positions.clone());
        let is_taken = self.propose(&command, &[], Proposal::Begin(turn.id.clone(), fetched))?;
        if !is_taken {
            for (position, query) in positions.into_iter().zip(queries) {
                scheduler.workers.refund();
                scheduler.release(turn, &self.store.state, position);
                if let Some(pull) = scheduler.pulls.get_mut(&query) {
                    pull.on_refused();
                }
            }
        }
        Ok(is_taken)
    }

    /// Tells the worker of a message that was cancelled to stop. After any other removal, the attempt continues.
    fn withdraw(&mut self, turn: Turn<'_>, scheduler: &mut Scheduler, position: u64) {
        let id = turn.id;
        let selected = scheduler
            .get_mut(position)
            .expect("a message stays selected until its attempt has ended");
        if let Some(lease) = selected.lease.as_mut().filter(|_| selected.is_cancelled) {
            lease.grant_last(turn.now_ms);
        }
        if let Some((attempt, node)) = selected.holder().filter(|_| selected.is_cancelled) {
            self.order(id, Order::Cancel(attempt, node));
        }
    }
}

/// Whether a consumer needs a scheduler. It needs none while it has no messages, and no worker checks in.
fn needs_scheduler(state: &State, rosters: &BTreeMap<ConsumerId, Roster>, id: &ConsumerId) -> bool {
    state.consumer(id).is_some_and(|(_, consumer)| {
        consumer.has_work() || rosters.get(id).is_some_and(Roster::has_check_ins)
    })
}
