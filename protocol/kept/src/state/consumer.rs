//! One consumer's settings, and its progress through the messages of its role.

use std::collections::BTreeMap;

use rolecast_membership::NodeId;
use rolecast_protocol::{Filter, Headers};
use serde::{Deserialize, Serialize};

use super::ranges::Ranges;
use crate::command::{Conditions, ConsumerSettings, DEFAULT_CONSUMER, filter_of, is_same_filter};

/// The memory for the reasons of one consumer's dead letters. Beyond it, a dead letter has [`NO_REASON`].
const REASON_BYTES_MAX: u64 = 16 << 20;
/// The same for the reasons of messages that are retried.
const SETBACK_BYTES_MAX: u64 = 4 << 20;
pub(crate) const NO_REASON: &str = "(no space for the reason)";
/// How long a filter stays in reserve, unless its worker renews that.
pub(crate) const RESERVED_MS: u64 = 5 * 60 * 1_000;
pub(crate) const RESERVED_MAX: usize = 8;

#[derive(Clone, Debug, Default)]
pub(crate) struct Consumer {
    pub(crate) settings: ConsumerSettings,
    pub(crate) filter: Filter,
    /// The filters of workers that wait for their turn. The messages that match only these stay pending, and are not delivered.
    pub(crate) reserved: Vec<Reserved>,
    /// It gets no message below this position.
    pub(super) first_position: u64,
    /// The messages that it has neither finished nor given up.
    pub(crate) pending: Ranges,
    /// Those of them that have had an attempt.
    pub(crate) progress: BTreeMap<u64, Progress>,
    /// The workers of the attempts that are [recorded](crate::Delivery::is_recorded), and have not ended. Empty in format 1.
    pub(crate) assignments: BTreeMap<u64, NodeId>,
    /// The pending messages that have failed. Empty in format 1.
    pub(crate) setbacks: BTreeMap<u64, Setback>,
    setback_bytes: u64,
    pub(crate) dead: BTreeMap<u64, Dead>,
    /// How many messages have expired while they were pending.
    pub(super) expired: u64,
    reason_bytes: u64,
}

#[derive(Clone, Debug)]
pub(crate) struct Reserved {
    pub(crate) conditions: Conditions,
    filter: Filter,
    pub(crate) until_ms: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Progress {
    /// The number of the last attempt.
    pub(crate) attempts: u32,
    /// How many attempts have failed. One that a change of leaders has cut off counts only if its worker is recorded.
    pub(crate) failures: u32,
    /// When the next attempt is due; in format 2, while an attempt has not ended, when that began.
    pub(crate) due_ms: u64,
}

/// The last failure of a message that is retried.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Setback {
    pub(crate) reason: Box<str>,
    pub(crate) is_suspect: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Dead {
    pub(crate) attempts: u32,
    pub(crate) reason: Box<str>,
}

impl Consumer {
    pub(super) fn configure(&mut self, settings: ConsumerSettings) {
        self.filter = settings.filter().unwrap_or_default();
        self.settings = settings;
    }

    /// Whether only a job has created it, given its name.
    pub(crate) fn is_implicit(&self, name: &str) -> bool {
        name == DEFAULT_CONSUMER && self.settings == ConsumerSettings::default()
    }

    /// Whether a message was a dead letter, and has had no attempt since it was requeued.
    pub(crate) fn is_revived(&self, position: u64) -> bool {
        let progress = self.progress.get(&position);
        progress.is_some_and(|progress| progress.attempts > 0 && progress.due_ms == 0)
    }

    pub(crate) fn conditions(&self) -> &[(String, String)] {
        self.settings.conditions.as_deref().unwrap_or_default()
    }

    /// Whether a filter in reserve matches these headers.
    pub(crate) fn reserves(&self, headers: &Headers) -> bool {
        let mut all = self.reserved.iter();
        all.any(|reserved| reserved.filter.accepts(headers))
    }

    pub(crate) fn reservation(&self, conditions: &[(String, String)]) -> Option<&Reserved> {
        let mut all = self.reserved.iter();
        all.find(|reserved| is_same_filter(&reserved.conditions, conditions))
    }

    /// Puts a filter in reserve, or renews that; returns false if too many others are.
    pub(super) fn reserve(&mut self, conditions: Conditions, until_ms: u64) -> bool {
        self.unreserve(&conditions);
        let has_room = self.reserved.len() < RESERVED_MAX;
        if has_room {
            self.reserved.push(Reserved {
                filter: filter_of(&conditions).unwrap_or_default(),
                conditions,
                until_ms,
            });
        }
        has_room
    }

    pub(super) fn unreserve(&mut self, conditions: &[(String, String)]) {
        self.reserved
            .retain(|reserved| !is_same_filter(&reserved.conditions, conditions));
    }

    /// The reason as it is stored.
    pub(super) fn fitting_reason<'a>(&self, reason: &'a str) -> &'a str {
        if self.reason_bytes < REASON_BYTES_MAX {
            reason
        } else {
            NO_REASON
        }
    }

    pub(super) fn add_setback(&mut self, position: u64, setback: Setback) {
        self.remove_setback(position);
        self.setback_bytes += setback.reason.len() as u64;
        self.setbacks.insert(position, setback);
    }

    pub(super) fn remove_setback(&mut self, position: u64) {
        if let Some(setback) = self.setbacks.remove(&position) {
            self.setback_bytes -= setback.reason.len() as u64;
        }
    }

    pub(super) fn has_room_for_setbacks(&self) -> bool {
        self.setback_bytes < SETBACK_BYTES_MAX
    }

    pub(super) fn bury(&mut self, position: u64, dead: Dead) {
        self.unbury(position);
        self.reason_bytes += dead.reason.len() as u64;
        self.dead.insert(position, dead);
    }

    pub(super) fn unbury(&mut self, position: u64) -> Option<Dead> {
        let dead = self.dead.remove(&position)?;
        self.reason_bytes -= dead.reason.len() as u64;
        Some(dead)
    }

    /// Makes the dead letters from `first` to before `end` wait again, with all their attempts; returns how many.
    pub(super) fn revive(&mut self, first: u64, end: u64) -> u64 {
        let dead = self.dead.range(first..).map(|(at, _)| *at);
        let dead: Vec<u64> = dead.take_while(|at| *at < end).collect();
        for &position in &dead {
            let progress = Progress {
                attempts: self.unbury(position).map_or(0, |dead| dead.attempts),
                ..Progress::default()
            };
            self.progress.insert(position, progress);
            self.pending.insert(position);
        }
        dead.len() as u64
    }

    /// Starts over with these messages.
    pub(super) fn forget_progress(&mut self, pending: Ranges) {
        self.pending = pending;
        self.progress.clear();
        self.assignments.clear();
        self.setbacks.clear();
        self.setback_bytes = 0;
        self.dead.clear();
        self.reason_bytes = 0;
    }

    pub(super) fn checkpoint_bytes(&self) -> u64 {
        let entries = self.progress.len()
            + 2 * self.assignments.len()
            + self.setbacks.len()
            + self.dead.len()
            + self.pending.ranges().len();
        let reserved = self
            .reserved
            .iter()
            .flat_map(|reserved| &reserved.conditions);
        let conditions = reserved.chain(self.conditions());
        let filters: usize = conditions
            .map(|(name, value)| name.len() + value.len() + 16)
            .sum();
        512 + (20 * entries + filters) as u64 + self.reason_bytes + self.setback_bytes
    }
}
