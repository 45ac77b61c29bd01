//! The outcomes of messages that were removed before they were finished. A removed message without such a record was finished.

use std::collections::BTreeMap;
use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::query::Outcome;

/// How many ranges are kept regardless of their age. Without a `Retention`, this is also the limit.
const ENDS_MIN: usize = 1_024;
const ENDS_MAX: usize = 100_000;
/// How long an outcome is remembered after its message's time to live.
const REMEMBERED_MS: u64 = 24 * 60 * 60 * 1_000;

/// Why messages were removed before they were finished.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum End {
    Expired,
    Purged,
    /// The messages were damaged, or a recovery has skipped their positions.
    Lost,
    /// The job was done, but its message expired before another consumer finished it. Only format 2 records this.
    DoneAndExpired,
    /// The job was done, but its message was purged before another consumer finished it. Only format 2 records this.
    DoneAndPurged,
    /// The details of the removal. The current format records only this variant and `Lost`.
    Known(Removal),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Removal {
    pub(super) cause: Cause,
    /// How far the default consumer had come, and with how many attempts.
    pub(super) job: JobEnd,
    pub(crate) attempts: u32,
    /// Whether a program of any consumer may have begun the message.
    pub(super) was_begun: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Cause {
    Expired,
    /// The message was purged, cancelled or rescheduled.
    Purged,
    Replaced,
    Lost,
    /// The default consumer was removed before it finished the message. This is recorded while the message is still stored.
    Forgotten,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum JobEnd {
    Unfinished,
    Done,
    Dead,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Ends {
    /// The end of each range and its cause, by its start.
    pub(super) ranges: BTreeMap<u64, (u64, End)>,
    /// Nothing is known of the other positions below this one.
    pub(super) known_from: u64,
    /// `None` before format 3. It has a piece of its own.
    #[serde(skip)]
    pub(super) retention: Option<Retention>,
}

/// Ends are forgotten in generations, so that they need no times of their own.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Retention {
    /// The latest end of a time to live so far.
    last_expiry_ms: u64,
    /// The ends below this position may go at this time.
    position: u64,
    until_ms: u64,
}

impl End {
    /// The end that records only the cause, and whether the job was done.
    pub(super) fn plain(cause: Cause, is_done: bool) -> Self {
        match cause {
            Cause::Lost => End::Lost,
            Cause::Expired if is_done => End::DoneAndExpired,
            Cause::Expired => End::Expired,
            Cause::Purged | Cause::Replaced | Cause::Forgotten if is_done => End::DoneAndPurged,
            Cause::Purged | Cause::Replaced | Cause::Forgotten => End::Purged,
        }
    }

    pub(super) fn outcome(self, is_job: bool) -> Outcome {
        match self {
            End::Known(Removal {
                cause: Cause::Expired,
                job: JobEnd::Dead,
                attempts,
                ..
            }) if is_job => {
                let reason = "the reason has expired with the dead letter".to_owned();
                Outcome::Dead { attempts, reason }
            }
            End::Known(removal) if removal.cause == Cause::Forgotten && !is_job => {
                Outcome::Taken(None)
            }
            End::Known(removal) => {
                End::plain(removal.cause, removal.job == JobEnd::Done).outcome(is_job)
            }
            End::DoneAndExpired | End::DoneAndPurged if is_job => Outcome::Taken(None),
            End::Expired | End::DoneAndExpired => Outcome::Expired,
            End::Purged | End::DoneAndPurged => Outcome::Purged,
            End::Lost => Outcome::Unknown,
        }
    }
}

impl Ends {
    pub(super) fn add(&mut self, positions: Range<u64>, end: End) {
        match self.ranges.range_mut(..positions.start).next_back() {
            Some((_, before)) if *before == (positions.start, end) => before.0 = positions.end,
            _ => drop(self.ranges.insert(positions.start, (positions.end, end))),
        }
        while self.ranges.len() > self.retention.map_or(ENDS_MIN, |_| ENDS_MAX) {
            self.forget_first();
        }
    }

    pub(super) fn of(&self, position: u64) -> Option<End> {
        match self.ranges.range(..=position).next_back() {
            Some((_, &(until, end))) if position < until => Some(end),
            _ => (position < self.known_from).then_some(End::Lost),
        }
    }

    pub(crate) fn removal_of(&self, position: u64) -> Option<Removal> {
        match self.of(position)? {
            End::Known(removal) => Some(removal),
            _ => None,
        }
    }

    /// Changes the details of one message's removal, if they are recorded.
    pub(super) fn amend(&mut self, position: u64, change: impl FnOnce(&mut Removal)) {
        let Some(mut removal) = self.removal_of(position) else {
            return;
        };
        change(&mut removal);
        self.set(position, End::Known(removal));
    }

    /// Records the end of one message, in place of any earlier record.
    pub(super) fn set(&mut self, position: u64, end: End) {
        let after = position.saturating_add(1);
        // A range that covers the position is split around it.
        if let Some((&start, &(until, before))) = self.ranges.range(..=position).next_back()
            && position < until
            && matches!(before, End::Known(_))
        {
            if before == end {
                return;
            }
            self.ranges.remove(&start);
            for rest in [start..position, after..until] {
                if !rest.is_empty() {
                    self.ranges.insert(rest.start, (rest.end, before));
                }
            }
        }
        self.add(position..after, end);
    }

    pub(super) fn note_expiry(&mut self, expires_ms: u64) {
        let retention = self.retention.get_or_insert_default();
        retention.last_expiry_ms = retention.last_expiry_ms.max(expires_ms);
    }

    pub(super) fn has_old(&self, now_ms: u64) -> bool {
        self.ranges.len() > ENDS_MIN && self.retention.is_some_and(|own| own.until_ms <= now_ms)
    }

    /// Forgets a generation whose time has come. The next one ends at `next_position`.
    pub(super) fn forget_old(&mut self, now_ms: u64, next_position: u64) {
        let Some(old) = self.retention.filter(|_| self.has_old(now_ms)) else {
            return;
        };
        while self.ranges.len() > ENDS_MIN
            && self
                .ranges
                .values()
                .next()
                .is_some_and(|(until, _)| *until <= old.position)
        {
            self.forget_first();
        }
        self.retention = Some(Retention {
            position: next_position,
            until_ms: old.last_expiry_ms.saturating_add(REMEMBERED_MS),
            ..old
        });
    }

    fn forget_first(&mut self) {
        if let Some((_, (forgotten, _))) = self.ranges.pop_first() {
            self.known_from = self.known_from.max(forgotten);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ends_stay_for_a_day_after_their_time_to_live_and_then_make_room() {
        let mut ends = Ends::default();
        for round in 0..2 {
            let first = round * 10_000;
            let expires_ms = (round + 1) * 5 * REMEMBERED_MS;
            ends.note_expiry(expires_ms);
            for position in (first..first + 10_000).step_by(2) {
                ends.add(position..position + 1, End::Purged);
            }
            for now_ms in [expires_ms, expires_ms + REMEMBERED_MS - 1] {
                ends.forget_old(now_ms, first + 10_000);
                assert_eq!(
                    (ends.of(first), ends.of(first + 1)),
                    (Some(End::Purged), None)
                );
            }
            ends.forget_old(expires_ms + REMEMBERED_MS, first + 10_000);
            assert_eq!(
                (ends.ranges.len(), ends.of(first + 1)),
                (ENDS_MIN, Some(End::Lost))
            );
        }
    }
}
