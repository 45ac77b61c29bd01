//! The store's time, by which messages expire.
//!
//! The store's time advances with the leader's monotonic clock. Each entry also records the wall-clock time, so that the next leader can add the time that has passed since.
//! If the wall clocks are unreliable, no time is added, and messages expire late:
//!
//! - Clocks that show an earlier time than the last entry, or that disagree, are not trusted.
//! - When the clocks jump ahead, the leader writes an entry at once, or its successor would take the jump for downtime.
//!   If the clocks jump back under the same leader, they are trusted again.

use std::ops::Range;
use std::time::Duration;

use rolecast_membership::Time;

use super::leading::Leader;
use crate::command::Stamp;

/// How old a peer's report may be when it is read, after a slow network and a stalled disk.
pub(super) const REPORT_AGE_MS_MAX: u64 = 10_000;
/// Clocks that are further behind, or further apart, are in doubt.
pub(super) const TOLERANCE_MS: u64 = REPORT_AGE_MS_MAX + 5_000;
/// Wall clocks that gain this much on the store's time have jumped.
const JUMP_MS: u64 = 5_000;
/// While the clocks are in doubt, only entries carry the time to the next leader. So one is written this often.
const DOUBTFUL_INTERVAL_MS: u64 = 60_000;
/// The latest time by which schedules run, in the year 2248. Their arithmetic and their searches stay bounded.
const WALL_MS_MAX: u64 = 1 << 43;

/// The clock of a leader that has applied all earlier entries.
#[derive(Clone, Copy)]
pub(super) struct Clock {
    /// The store's time at a moment of the monotonic clock.
    origin: Time,
    origin_ms: u64,
    /// The stamp of the last entry, committed or not.
    last: Stamp,
    /// The store's time at the last trusted reading of the wall clocks.
    trusted_at_ms: u64,
    /// The last entry before the wall clocks last jumped ahead.
    before_jump: Option<Stamp>,
}

impl Clock {
    /// Converts a time of the store to the monotonic clock.
    pub(super) fn time_of(&self, ms: u64) -> Time {
        let after_ms = ms.saturating_sub(self.origin_ms);
        self.origin + Duration::from_millis(after_ms.min(1 << 42))
    }

    pub(super) fn on_proposed(&mut self, stamp: Stamp) {
        if !stamp.is_doubtful() && has_jumped(self.last, stamp) {
            self.before_jump = Some(self.last).filter(|last| !last.is_doubtful());
        }
        self.last = stamp;
        if !stamp.is_doubtful() {
            self.trusted_at_ms = stamp.now_ms;
        }
    }
}

/// Whether the wall clocks have gained on the store's time between two entries.
fn has_jumped(earlier: Stamp, later: Stamp) -> bool {
    let expected_ms = wall_ms_at(earlier, later.now_ms);
    later.wall_ms.saturating_sub(expected_ms) > JUMP_MS
}

/// What the wall clocks show at this time of the store, if they have run evenly since an entry.
fn wall_ms_at(since: Stamp, now_ms: u64) -> u64 {
    let passed_ms = now_ms.saturating_sub(since.now_ms);
    since.trusted_wall_ms().saturating_add(passed_ms)
}

impl Leader<'_> {
    pub(super) fn start_clock(&mut self) {
        let last = self.store.state.head.stamp;
        let passed_ms = self.wall_ms().start.saturating_sub(last.wall_ms);
        self.state.clock = Some(Clock {
            origin: self.now.time,
            origin_ms: last.now_ms.saturating_add(passed_ms),
            last,
            trusted_at_ms: last.now_ms,
            before_jump: None,
        });
    }

    /// For how long this leader has been serving.
    pub(super) fn time_as_leader(&self) -> Duration {
        (self.state.clock).map_or(Duration::ZERO, |clock| self.now.time.since(clock.origin))
    }

    /// The store's time.
    pub(super) fn now_ms(&self) -> u64 {
        self.state.clock.map_or(0, |clock| {
            let served_ms = self.now.time.since(clock.origin).as_millis() as u64;
            clock.origin_ms.saturating_add(served_ms)
        })
    }

    /// The stamp for the next entry.
    pub(super) fn stamp(&self) -> Stamp {
        let wall = self.wall_ms();
        let trusted_ms = self.state.clock.map_or(0, |clock| {
            // Clocks that are back on their earlier course undo the jump. Otherwise no downtime would count until real time had caught up.
            let on_course_ms = (clock.before_jump)
                .map(|before| wall_ms_at(before, self.now_ms()))
                .filter(|ms| ms.abs_diff(wall.end) <= JUMP_MS);
            let last_ms = clock.last.trusted_wall_ms();
            on_course_ms.map_or(last_ms, |ms| ms.min(last_ms))
        });
        let is_doubtful = wall.start.saturating_add(TOLERANCE_MS) < wall.end.max(trusted_ms);
        Stamp {
            leader: self.state.id,
            now_ms: self.now_ms(),
            wall_ms: if is_doubtful {
                trusted_ms | Stamp::DOUBTFUL
            } else {
                wall.end.max(trusted_ms)
            },
        }
    }

    /// Whether an entry has to be written only for its stamp, because the next leader would compute a wrong time from the last one.
    pub(super) fn needs_stamp(&self) -> bool {
        let Some(Clock { last, .. }) = self.state.clock else {
            return false;
        };
        if self.store.state.roles.is_empty() {
            return false;
        }
        let next = self.stamp();
        let passed_ms = next.now_ms.saturating_sub(last.now_ms);
        if next.is_doubtful() {
            return passed_ms >= DOUBTFUL_INTERVAL_MS && self.store.size().bytes > 0;
        }
        let has_returned = next.wall_ms.saturating_add(JUMP_MS) < last.wall_ms;
        last.is_doubtful() || has_jumped(last, next) || has_returned
    }

    /// Converts a wall-clock time to the store's time, as far as this leader can tell.
    pub(super) fn store_time_of(&self, wall_ms: u64) -> u64 {
        let age_ms = self.wall_ms().end.saturating_sub(wall_ms);
        self.now_ms().saturating_sub(age_ms)
    }

    /// The time by which schedules run. Unlike the store's time, it can go back.
    pub(super) fn median_wall_ms(&self) -> u64 {
        let medians = self.medians();
        // An even number of clocks has no majority. The earlier one counts, unless it has fallen behind what the log has seen.
        let expected_ms = self.state.clock.map_or(0, |clock| {
            let passed_ms = self.now_ms().saturating_sub(clock.trusted_at_ms);
            clock.last.trusted_wall_ms().saturating_add(passed_ms)
        });
        let is_behind = medians.start.saturating_add(TOLERANCE_MS) < expected_ms;
        // A peer's clock may show anything.
        (if is_behind {
            medians.end
        } else {
            medians.start
        })
        .min(WALL_MS_MAX)
    }

    /// Whether most of the keepers' wall clocks show about this time.
    pub(super) fn do_clocks_agree_on(&self, wall_ms: u64) -> bool {
        let agreeing = (self.wall_clocks()).filter(|ms| ms.abs_diff(wall_ms) <= TOLERANCE_MS);
        2 * agreeing.count() > self.wall_clocks().count()
    }

    fn wall_clocks(&self) -> impl Iterator<Item = u64> {
        (self.peers.wall_clocks(self.now.time)).chain([self.now.wall_ms])
    }

    /// The lower and the upper median of the keepers' wall clocks.
    fn medians(&self) -> Range<u64> {
        let mut all = Vec::from_iter(self.wall_clocks());
        all.sort_unstable();
        all[(all.len() - 1) / 2]..all[all.len() / 2]
    }

    /// The lower and the upper median of the wall clocks, adjusted for computing the store's time.
    ///
    /// An entry records the upper median, and the next leader compares that with its lower median. So one wrong clock cannot make messages expire.
    /// The peers' clocks seem slow by the age of their reports, which would let the store's time run ahead. So this keeper's own clock replaces the upper median if it is only slightly later.
    fn wall_ms(&self) -> Range<u64> {
        let own = self.now.wall_ms;
        let Range {
            start: lower,
            end: upper,
        } = self.medians();
        match own.checked_sub(upper) {
            Some(..REPORT_AGE_MS_MAX) => lower..own,
            _ => lower..upper,
        }
    }
}
