//! Attempts without a lease: those of formats 1 and 2, and those at the workers of earlier releases.
//!
//! Such a worker sends no reports. A new leader asks the worker for its attempts, and then sends a request to wait for each outcome.

use std::collections::BTreeMap;
use std::io;

use rolecast_membership::NodeId;
use rolecast_queue::{AttemptId, GRACE_PERIOD};

use crate::command::{Command, ConsumerId};
use crate::keeper::Order;
use crate::keeper::leading::{Leader, Proposal, message_id};
use crate::keeper::leases::Lease;
use crate::keeper::scheduler::{Fetched, Scheduler, Selected, Stage, Turn};
use crate::state::State;

/// A scheduler's state for the workers that have no leases.
#[derive(Default)]
pub(in crate::keeper) struct UnleasedWorkers {
    /// The attempts whose workers have yet to be proposed for the log.
    assignments: Vec<(AttemptId, NodeId)>,
    /// The stopping workers that wait for an outcome to be committed, by the position of the message.
    leaving: BTreeMap<u64, (AttemptId, NodeId)>,
}

impl UnleasedWorkers {
    /// Queues the worker of an attempt for the log.
    pub(in crate::keeper) fn on_assigned(&mut self, attempt: AttemptId, worker: NodeId) {
        self.assignments.push((attempt, worker));
    }

    /// Drops the queued assignment of an attempt that has ended.
    pub(in crate::keeper) fn on_ended(&mut self, position: u64) {
        self.assignments
            .retain(|(attempt, _)| attempt.position != position);
    }
}

impl Scheduler {
    /// Gives workers the grace period to report the attempts that a former leader has begun without a lease.
    pub(in crate::keeper) fn doubt_unleased_attempts(&mut self, turn: Turn<'_>, state: &State) {
        let (_, consumer) = state
            .consumer(turn.id)
            .expect("a consumer exists throughout its turn");
        let grace_ms = GRACE_PERIOD.as_millis() as u64;
        for attempt in consumer.unleased_attempts(state.format, turn.now_ms) {
            let mut selected = Selected::new(Stage::InDoubt(attempt));
            selected.lease = Some(Lease::new(turn.now_ms, grace_ms, None));
            self.selected.entry(attempt.position).or_insert(selected);
        }
    }
}

impl Leader<'_> {
    /// Takes over an attempt of a former leader, or stops one that was given up.
    pub(in crate::keeper) fn on_found(
        &mut self,
        turn: Turn<'_>,
        scheduler: &mut Scheduler,
        attempt: AttemptId,
        worker: NodeId,
        is_running: bool,
    ) {
        let position = attempt.position;
        let stage = scheduler.stage_of(position);
        if stage == Some(Stage::InDoubt(attempt)) {
            let stage = Stage::Running(attempt, worker.into());
            let id = message_id(&turn.id.role, position);
            if self.store.state.slot(&id).is_none() {
                let selected = scheduler
                    .get_mut(position)
                    .expect("a message in doubt is selected");
                selected.stage = stage;
                selected.lease = None;
            } else if let Ok(message) = self.store.read(&id) {
                scheduler.admit(
                    turn,
                    &self.store.state,
                    &Fetched { position, message },
                    stage,
                );
            } else {
                return;
            }
            self.order(turn.id, Order::Follow(attempt, worker));
        }
        // The worker is running an attempt that was given up
        // or cancelled while it was out of reach.
        if is_running
            && (stage.and_then(Stage::attempt) != Some(attempt) || scheduler.is_cancelled(position))
        {
            self.order(turn.id, Order::Cancel(attempt, worker));
        }
    }

    /// Tells a worker that it may leave, once the end of its attempt is committed.
    pub(in crate::keeper) fn on_leaving(
        &mut self,
        turn: Turn<'_>,
        scheduler: &mut Scheduler,
        attempt: AttemptId,
        worker: NodeId,
    ) {
        if matches!(
            scheduler.stage_of(attempt.position),
            Some(Stage::Ending { .. })
        ) {
            scheduler
                .unleased
                .leaving
                .insert(attempt.position, (attempt, worker));
        } else {
            self.order(turn.id, Order::Confirm(attempt, worker));
        }
    }

    /// Tells a stopping worker that the outcome for which it waits is committed.
    pub(in crate::keeper) fn confirm_to_leaving_worker(
        &mut self,
        id: &ConsumerId,
        scheduler: &mut Scheduler,
        position: u64,
    ) {
        if let Some((attempt, worker)) = scheduler.unleased.leaving.remove(&position) {
            self.order(id, Order::Confirm(attempt, worker));
        }
    }

    pub(in crate::keeper) fn propose_assignments(
        &mut self,
        id: &ConsumerId,
        scheduler: &mut Scheduler,
    ) -> io::Result<()> {
        if scheduler.unleased.assignments.is_empty() {
            return Ok(());
        }
        let all = scheduler.unleased.assignments.iter();
        let workers = all.clone().map(|(own, worker)| (own.position, *worker));
        let command = Command::Assign(id.clone(), workers.collect());
        let proposal = Proposal::Assign(id.clone(), all.map(|(own, _)| *own).collect());
        // Otherwise the next tick tries again.
        if self.propose(&command, &[], proposal)? {
            scheduler.unleased.assignments.clear();
        }
        Ok(())
    }

    /// Lets the driver send the attempts whose workers are committed.
    pub(in crate::keeper) fn on_recorded(&mut self, id: &ConsumerId, attempts: &[AttemptId]) {
        self.with_scheduler(id, |leader, _, scheduler| {
            for attempt in attempts {
                let stage = scheduler.stage_of(attempt.position);
                if matches!(stage, Some(Stage::Running(own, _)) if own == *attempt) {
                    leader.order(id, Order::Proceed(attempt.position));
                }
            }
        });
    }
}
