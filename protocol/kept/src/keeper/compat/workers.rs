//! Attempts without a lease: those of formats 1 and 2, and those at the workers of earlier releases.
//!
//! Such a worker never speaks first. A new leader asks it for its attempts, and follows them with requests of its own.

use std::io;

use rolecast_membership::NodeId;
use rolecast_queue::AttemptId;

use crate::command::{Command, ConsumerId};
use crate::keeper::Order;
use crate::keeper::leading::{Leader, Proposal, message_id};
use crate::keeper::scheduler::{Fetched, Scheduler, Stage, Turn};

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
                .leaving
                .insert(attempt.position, (attempt, worker));
        } else {
            self.order(turn.id, Order::Confirm(attempt, worker));
        }
    }

    pub(in crate::keeper) fn propose_assignments(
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
