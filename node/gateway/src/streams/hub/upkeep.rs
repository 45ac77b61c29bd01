//! What a hub does as time passes: it ends the readers that stay away, finds those that are stuck, and frees events.
//!
//! A hub whose readers are all connected, and which has no event, is *at rest*, and needs none of this.

use std::time::Duration;

use tokio::time::Instant;

use super::{Audience, Hub, Program, RECONNECT_GRACE};
use crate::streams::backlog::{Stall, Trimmed, fair_share};

/// How long an event is kept at least, after all its readers have been sent it.
///
/// A reader resumes from an event that was in flight when its connection broke. The node notices that within about 20 s, and then waits for [`RECONNECT_GRACE`].
const RESUMABLE_FOR: Duration = Duration::from_secs(60);

impl Hub {
    /// Whether nothing has happened since [`Self::expire`] found nothing to wait for.
    pub(crate) fn is_at_rest(&self) -> bool {
        self.state.lock().is_at_rest
    }

    /// Ends the readers that have not reconnected in time, and frees the events from which none can resume.
    pub(crate) fn expire(&self, now: Instant) {
        let mut state = self.state.lock();
        // A claim has its own deadline, and its reader lasts as long as the claim.
        if !matches!(self.audience, Audience::Claimant(_)) {
            self.remove_absent(&mut state, |since| now >= since + RECONNECT_GRACE);
        }
        let is_ageing_due = state.aged_at.is_none_or(|at| now >= at + RESUMABLE_FOR);
        if is_ageing_due {
            state.aged_at = Some(now);
        }
        let mut is_pump_due = false;
        let mut is_at_rest = true;
        for program in state.programs.values_mut() {
            program.backlog.forget_marks(now);
            if is_ageing_due {
                program.age();
            }
            is_pump_due |= program.review_stalls(now);
            // A reader ceases to count as hanging after a while.
            let mut calls = program.calls.values();
            is_pump_due |= calls.any(|own| own.hangs() || own.is_unread(&program.backlog));
            is_at_rest &= program.backlog.rest();
        }
        state.is_at_rest = is_at_rest;
        if is_pump_due {
            state.wake();
        }
    }

    pub(crate) fn bytes(&self) -> usize {
        let state = self.state.lock();
        state.programs.values().map(|own| own.backlog.bytes()).sum()
    }

    /// Drops old events until the programs together are within this limit.
    pub(crate) fn trim(&self, bytes_max: usize, which: Trimmed) {
        let mut state = self.state.lock();
        let sizes = state.programs.values().map(|own| own.backlog.bytes());
        let share = fair_share(sizes.collect(), bytes_max);
        if share < usize::MAX {
            for program in state.programs.values_mut() {
                program.backlog.trim(share, which);
            }
            state.wake();
        }
    }

    /// Counts the events that readers have missed.
    pub(crate) fn count_losses(&self) {
        for program in self.state.lock().programs.values_mut() {
            self.count_losses_of(program);
        }
    }

    pub(super) fn count_losses_of(&self, program: &mut Program) {
        if let skipped @ 1.. = program.backlog.take_skipped() {
            let lagged = program.backlog.take_lagged();
            self.arrivals
                .losses
                .count_skipped(&self.role, skipped, lagged);
        }
    }
}

impl Program {
    /// Stops waiting for the readers that take too long. Returns whether the pump has to look at that.
    fn review_stalls(&mut self, now: Instant) -> bool {
        for reader in self.backlog.late_for_move(now) {
            if let Some(calls) = self.calls.get_mut(&reader) {
                calls.drop_unconfirmed(&mut self.backlog);
            }
            self.backlog.let_go(reader);
        }
        match self.backlog.review_stalls(now) {
            Stall::None => false,
            // If the library left the whole subscription behind, the waiting reader would miss messages too.
            Stall::Recent => {
                self.note_progress();
                false
            }
            Stall::Overdue => true,
        }
    }

    /// Frees the events that had been sent when this was last called.
    fn age(&mut self) {
        let Program { calls, backlog, .. } = self;
        // A call whose event is gone could not go to another reader.
        backlog.age(|reader| calls.get(&reader).is_some_and(|own| own.may_hand_back()));
        for calls in calls.values_mut() {
            calls.advance(backlog);
        }
    }
}
