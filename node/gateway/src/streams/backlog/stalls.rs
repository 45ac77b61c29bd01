//! Leaves a reader behind that is stuck while another reader of the same subscription has read everything.
//!
//! The library has the same rule for subscriptions. It cannot apply the rule here, because it sees all these readers as one.
//! The multicasts of a reader that is left behind are reported as skipped. It still gets those that fit into its log, and is told of the others.
//! Senders wait for it again as soon as it confirms an event or resumes, or no other reader is left.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;

use super::Backlog;
use crate::streams::hub::CALLS_GRACE;

/// How long a reader may confirm nothing while another one waits.
const STUCK_AFTER: Duration = Duration::from_secs(10);
/// How long it may confirm nothing before calls avoid it: from one review to the next.
const IDLE_AFTER: Duration = Duration::from_millis(900);

#[derive(Default)]
pub(super) struct Stalls {
    /// The awaited readers that had unconfirmed events at the last review, and have confirmed none since.
    since: BTreeMap<u64, Instant>,
    /// Those for which that has lasted for [`IDLE_AFTER`].
    idle: BTreeSet<u64>,
    left_behind: BTreeSet<u64>,
}

impl Stalls {
    /// The readers whose stall has lasted so long.
    fn lasting(&self, now: Instant, duration: Duration) -> BTreeSet<u64> {
        let stalls = self.since.iter();
        let lasting = stalls.filter(|(_, since)| now >= **since + duration);
        lasting.map(|(reader, _)| *reader).collect()
    }
}

/// Whether a reader that has confirmed everything may be waiting for another one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stall {
    None,
    /// The other one still has time.
    Recent,
    /// The other one was left behind.
    Overdue,
}

impl Backlog {
    /// Finds the readers that are stuck. It has to be called about once a second.
    pub(crate) fn review_stalls(&mut self, now: Instant) -> Stall {
        let mut awaited = self.receipts.awaited.iter();
        if !awaited.any(|reader| self.is_connected(*reader)) {
            for reader in self.stalls.left_behind.clone() {
                self.end_stall(reader);
            }
        }
        let former = std::mem::take(&mut self.stalls.since);
        let busy = self.receipts.busy.iter().copied();
        let stalled = busy.filter(|reader| self.has_unhandled(*reader));
        let since = stalled.map(|reader| (reader, former.get(&reader).copied().unwrap_or(now)));
        self.stalls.since = since.collect();
        self.stalls.idle = self.stalls.lasting(now, IDLE_AFTER);
        if self.stalls.since.is_empty() || !self.has_waiting_reader() {
            return Stall::None;
        }
        let mut stuck = self.stalls.lasting(now, STUCK_AFTER);
        let absent = self
            .absent()
            .filter(|(_, since)| now >= *since + CALLS_GRACE);
        let absent = absent.map(|(reader, _)| reader);
        stuck.extend(absent.filter(|reader| self.stalls.since.contains_key(reader)));
        if stuck.is_empty() {
            return Stall::Recent;
        }
        for reader in stuck {
            self.report_unhandled(reader);
            self.stalls.left_behind.insert(reader);
            self.review(reader);
        }
        Stall::Overdue
    }

    /// Whether a reader has left events unconfirmed for about a second.
    pub(crate) fn has_stopped_reading(&self, reader: u64) -> bool {
        self.stalls.idle.contains(&reader) || self.is_left_behind(reader)
    }

    pub(super) fn is_left_behind(&self, reader: u64) -> bool {
        self.stalls.left_behind.contains(&reader)
    }

    /// Records that a reader has advanced, resumed, been succeeded or ended.
    pub(super) fn end_stall(&mut self, reader: u64) {
        self.stalls.since.remove(&reader);
        self.stalls.idle.remove(&reader);
        if self.stalls.left_behind.remove(&reader) {
            // Its stream reports what it has missed, even if no further event comes.
            if let Some(log) = self.logs.get_mut(&reader) {
                log.wake_readers();
            }
            self.review(reader);
        }
    }

    /// Whether a connected reader has confirmed all its events.
    fn has_waiting_reader(&self) -> bool {
        let mut awaited = self.receipts.awaited.iter();
        awaited.any(|reader| self.is_connected(*reader) && !self.has_unhandled(*reader))
    }

    fn has_unhandled(&self, reader: u64) -> bool {
        self.unhandled(reader).next().is_some()
    }
}
