//! A queue of timers.

use std::collections::BTreeSet;

use rolecast_membership::Time;

/// Items ordered by the time at which each may be due.
///
/// Entries can be stale, so the caller has to check whether an item that it takes is due: a postponed item may be in the queue twice, or may have been added again.
#[derive(Debug)]
pub(crate) struct Due<T>(BTreeSet<(Time, T)>);

impl<T> Default for Due<T> {
    fn default() -> Self {
        Due(BTreeSet::new())
    }
}

impl<T: Ord + Copy> Due<T> {
    /// The earliest time at which an item may be due.
    pub(crate) fn at(&self) -> Option<Time> {
        self.0.first().map(|&(at, _)| at)
    }

    /// Schedules an item for `at`.
    pub(crate) fn add(&mut self, at: Time, what: T) {
        self.0.insert((at, what));
    }

    /// Moves an item from the time `before` to the time `at`. `None` means not scheduled.
    pub(crate) fn change(&mut self, what: T, before: Option<Time>, at: Option<Time>) {
        if let Some(before) = before {
            self.0.remove(&(before, what));
        }
        if let Some(at) = at {
            self.0.insert((at, what));
        }
    }

    /// Removes the earliest item and returns it with its time, if that time has come.
    pub(crate) fn take(&mut self, now: Time) -> Option<(Time, T)> {
        self.at().filter(|at| *at <= now)?;
        self.0.pop_first()
    }
}
