//! The budget of work for one turn.
//!
//! A keeper sends no heartbeat during a turn, so work that grows with a backlog is spread over many turns.
//! Fetches and purges, the schedulers, reads and compaction all draw on one budget.
//! Each of these gets what the others have left, and at least a quarter, so that none starves.

use crate::canary::planted;

/// The budget of a turn. One unit is about the work of indexing one message, which takes a microsecond or two.
pub const TURN_WORK: usize = 8_192;
/// What reading a message from the disk costs, and how many of its bytes cost one more unit.
const READ_WORK: usize = 4;
const BYTES_PER_UNIT: usize = 256;

pub(crate) struct Budget {
    total: usize,
    spent: usize,
}

/// A part of a turn's budget. The step that reaches its end may go beyond it.
#[derive(Clone, Copy)]
pub(crate) struct Allowance {
    until: usize,
}

impl Budget {
    pub(crate) fn new(total: usize) -> Self {
        Budget { total, spent: 0 }
    }

    pub(crate) fn total(&self) -> usize {
        self.total
    }

    pub(crate) fn begin_turn(&mut self) {
        self.spent = 0;
    }

    pub(crate) fn spend(&mut self, work: usize) {
        self.spent = self.spent.saturating_add(work);
    }

    pub(crate) fn spend_on_read(&mut self, bytes: usize) {
        self.spend(READ_WORK + bytes / BYTES_PER_UNIT);
    }

    /// Whether the inputs of the turn have taken their half.
    pub(crate) fn is_half_spent(&self) -> bool {
        self.spent >= self.total / 2
    }

    /// The allowance of the next kind of work.
    pub(crate) fn allowance(&self) -> Allowance {
        if planted!(IgnoresTurnBudget) {
            return Allowance { until: usize::MAX };
        }
        Allowance {
            until: self.total.max(self.spent + self.total.div_ceil(4)),
        }
    }

    /// One of so many equal shares of what is left of an allowance.
    pub(crate) fn share(&self, allowance: Allowance, count: usize) -> Allowance {
        Allowance {
            until: self.spent + self.left_of(allowance).div_ceil(count),
        }
    }

    pub(crate) fn left_of(&self, allowance: Allowance) -> usize {
        allowance.until.saturating_sub(self.spent)
    }

    pub(crate) fn has_spent(&self, allowance: Allowance) -> bool {
        self.left_of(allowance) == 0
    }
}
