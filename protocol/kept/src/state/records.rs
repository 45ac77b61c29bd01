//! What the store as a whole records from format 4 on: its limit for ids, its losses, and the gaps in its history.

use std::collections::VecDeque;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::State;
use super::ids::{IDS_MIN, is_old};
use crate::query::Losses;

/// How many gaps are remembered. Each change of leader adds one.
const GAPS_MAX: usize = 1_024;

/// The fields are a format on disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Records {
    /// The most ids that are remembered, for all roles together.
    pub(crate) ids_max: u64,
    /// When an id was last forgotten before its window had ended, and its age then.
    pub(crate) last_eviction: Option<(u64, u64)>,
    /// How many messages have expired unprocessed. A message counts once for each consumer that had not finished it.
    pub(crate) expired: u64,
    /// The times of the last entry of one leader and of the first entry of the next. What a restore has lost lies in such a gap.
    gaps: VecDeque<(u64, u64)>,
}

impl Default for Records {
    fn default() -> Self {
        Records {
            ids_max: IDS_MIN,
            last_eviction: None,
            expired: 0,
            gaps: VecDeque::new(),
        }
    }
}

impl State {
    /// What the store has given up, as of this time by the wall clock.
    pub(crate) fn losses(&self, wall_ms: u64) -> Losses {
        let stamp = self.head.stamp;
        let now_ms = (stamp.now_ms).saturating_add(wall_ms.saturating_sub(stamp.wall_ms));
        let eviction = self.records.last_eviction;
        let recent = eviction.filter(|(at_ms, _)| !is_old(*at_ms, now_ms));
        Losses {
            expired: self.records.expired,
            ids_max: self.records.ids_max,
            evicted_id_age: recent.map(|(_, age_ms)| Duration::from_millis(age_ms)),
        }
    }
}

impl Records {
    pub(super) fn add_gap(&mut self, after_ms: u64, before_ms: u64) {
        if self.gaps.len() >= GAPS_MAX {
            self.gaps.pop_front();
        }
        self.gaps.push_back((after_ms, before_ms));
    }

    /// Whether the log is known to have no entry of this time.
    pub(super) fn is_in_gap(&self, time_ms: u64) -> bool {
        let earlier = self.gaps.partition_point(|gap| gap.0 < time_ms);
        let gap = earlier.checked_sub(1).map(|last| self.gaps[last]);
        gap.is_some_and(|(_, before_ms)| time_ms < before_ms)
    }

    pub(super) fn checkpoint_bytes(&self) -> u64 {
        48 + 16 * self.gaps.len() as u64
    }
}
