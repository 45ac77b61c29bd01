//! Which kept attempts a queue's workers refuse: those of a deposed leader, and those that are already cancelled.

use std::collections::VecDeque;

use rolecast_queue::{AttemptId, Fence};

use crate::runtime::mutex::Mutex;

/// How many cancellations are remembered for attempts that have not arrived.
const EARLY_CANCELS_MAX: usize = 1_024;

/// Only the task that reads the queue's inbox uses this, so nothing changes between a check and the start of an attempt.
#[derive(Default)]
pub(super) struct Fencing(Mutex<State>);

#[derive(Default)]
struct State {
    /// The latest leader that the workers have heard from.
    leader: Fence,
    early_cancels: VecDeque<AttemptId>,
}

impl Fencing {
    /// Records a leader's fence. Returns false for a deposed leader, whose successor may have finished its messages long ago.
    pub(super) fn accept_leader(&self, fence: Fence) -> bool {
        let mut state = self.0.lock();
        let is_deposed = fence.era == state.leader.era && fence.leader < state.leader.leader;
        if !is_deposed {
            state.leader = fence;
        }
        !is_deposed
    }

    /// Remembers a cancellation that has overtaken its attempt.
    pub(super) fn cancel_early(&self, id: AttemptId) {
        let mut state = self.0.lock();
        state.early_cancels.push_front(id);
        state.early_cancels.truncate(EARLY_CANCELS_MAX);
    }

    pub(super) fn is_cancelled(&self, id: AttemptId) -> bool {
        self.0.lock().early_cancels.contains(&id)
    }
}
