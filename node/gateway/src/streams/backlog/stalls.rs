//! Leaves a reader behind that is stuck, and makes another reader of the same subscription wait.
//!
//! The library has the same rule for subscriptions. It cannot apply the rule here, because it sees all these readers as one.
//! The multicasts of a reader that is left behind are reported as skipped. It still gets those that fit into its log, and is told of the others.
//! Senders wait for it again as soon as it confirms an event, or resumes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;

use super::Backlog;

/// How long a reader may confirm nothing while another one waits.
const STUCK_AFTER: Duration = Duration::from_secs(10);
/// With so many unacknowledged bytes, senders count as waiting. It is less than half of their default window.
const HELD_BYTES_MAX: usize = 3 << 19;

#[derive(Default)]
pub(super) struct Stalls {
    /// The awaited readers that had unconfirmed events at the last review, and have confirmed none since.
    since: BTreeMap<u64, Instant>,
    /// Those for which that has lasted for [`STUCK_AFTER`].
    stuck: BTreeSet<u64>,
    left_behind: BTreeSet<u64>,
}

/// Whether a reader that has confirmed everything may be waiting for another one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stall {
    None,
    /// The other one still has time.
    Recent,
    /// The other one is stuck.
    Overdue,
}

impl Backlog {
    /// Finds the readers that are stuck. It has to be called about once a second.
    pub(crate) fn review_stalls(&mut self, now: Instant) -> Stall {
        let former = std::mem::take(&mut self.stalls.since);
        let awaited = self.receipts.awaited.iter().copied();
        let stalled = awaited.filter(|reader| self.has_unhandled(*reader));
        let since = stalled.map(|reader| (reader, former.get(&reader).copied().unwrap_or(now)));
        self.stalls.since = since.collect();
        let stuck = (self.stalls.since.iter()).filter(|(_, since)| now >= **since + STUCK_AFTER);
        self.stalls.stuck = stuck.map(|(reader, _)| *reader).collect();
        if self.stalls.since.is_empty() || !self.has_idle_reader() {
            return Stall::None;
        }
        if self.stalls.stuck.is_empty() {
            return Stall::Recent;
        }
        // A reader with a filter can hold up the senders without a backlog of its own, and one that is away may never return.
        let are_senders_waiting = self.receipts.held_bytes() >= HELD_BYTES_MAX;
        self.leave_behind(|backlog, reader| are_senders_waiting || !backlog.is_connected(reader));
        Stall::Overdue
    }

    /// Whether only a stuck reader keeps a further event from one that waits for it.
    pub(crate) fn may_leave_behind(&self) -> bool {
        let mut stuck = self.stalls.stuck.iter();
        stuck.any(|reader| self.holds_up_events(*reader))
            && !self.is_loading()
            && self.has_idle_reader()
    }

    /// Leaves those stuck readers behind, because there is a further event.
    pub(crate) fn leave_stuck_behind(&mut self) {
        self.leave_behind(Backlog::holds_up_events);
    }

    pub(super) fn is_left_behind(&self, reader: u64) -> bool {
        self.stalls.left_behind.contains(&reader)
    }

    /// Records that a reader has advanced, resumed, been succeeded or ended.
    pub(super) fn end_stall(&mut self, reader: u64) {
        self.stalls.since.remove(&reader);
        self.stalls.stuck.remove(&reader);
        if self.stalls.left_behind.remove(&reader) {
            // Its stream reports what it has missed, even if no further event comes.
            if let Some(log) = self.logs.get_mut(&reader) {
                log.wake_readers();
            }
            self.review(reader);
        }
    }

    fn leave_behind(&mut self, is_in_the_way: impl Fn(&Self, u64) -> bool) {
        let stuck = self.stalls.stuck.iter().copied();
        for reader in Vec::from_iter(stuck.filter(|reader| is_in_the_way(self, *reader))) {
            self.report_unhandled(reader);
            self.stalls.stuck.remove(&reader);
            self.stalls.left_behind.insert(reader);
            self.review(reader);
        }
    }

    /// Whether a connected reader has confirmed all its events.
    fn has_idle_reader(&self) -> bool {
        let mut awaited = self.receipts.awaited.iter();
        awaited.any(|reader| self.is_connected(*reader) && !self.has_unhandled(*reader))
    }

    fn has_unhandled(&self, reader: u64) -> bool {
        self.unhandled(reader).next().is_some()
    }
}
