//! One consumer's settings, and its progress through the messages of its role.

use rolecast_protocol::{Filter, Headers};
use rolecast_queue::AttemptId;
use serde::{Deserialize, Serialize};

use super::attempts::Attempts;
use super::ranges::Ranges;
use super::shared_map::SharedMap;
use crate::command::{
    Conditions, ConsumerSettings, DEFAULT_CONSUMER, Tuning, filter_of, filters_overlap,
    is_same_filter,
};
use crate::lease::DEFAULT_LEASE;

/// The memory for the reasons of one consumer's dead letters. Beyond it, a dead letter has [`NO_REASON`].
const REASON_BYTES_MAX: u64 = 16 << 20;
/// The memory for the failure reasons of one consumer's messages that are being retried.
const LAST_FAILURE_BYTES_MAX: u64 = 4 << 20;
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
    /// The consumer gets no message below this position.
    pub(crate) first_position: u64,
    /// The messages that the consumer has neither finished nor given up.
    pub(crate) pending: Ranges,
    /// The progress of the pending messages that have had an attempt.
    pub(crate) progress: SharedMap<u64, Progress>,
    /// The last failure of each pending message that has failed.
    pub(crate) last_failures: SharedMap<u64, LastFailure>,
    last_failure_bytes: u64,
    /// How many of a pending message's failures were the death of its worker, if any were.
    pub(crate) crashes: SharedMap<u64, u32>,
    pub(crate) dead: SharedMap<u64, Dead>,
    /// How many messages have expired while they were pending.
    pub(super) expired: u64,
    reason_bytes: u64,
    /// The lease length, the retention of results, and whether the consumer is paused.
    pub(crate) tuning: Tuning,
    pub(crate) attempts: Attempts,
    /// How many messages the consumer's filter has left out.
    pub(super) discarded: u64,
    /// The discarded messages that are held after a recovery, which may have brought back a former filter.
    pub(super) left_out: Ranges,
    /// The messages that a timeout or a late result has ended since the leader's last turn. This is not part of the replicated state.
    pub(crate) withdrawn: Ranges,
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
    /// How many attempts have failed. An attempt that a change of leader has interrupted counts only if its worker is recorded.
    pub(crate) failures: u32,
    /// When the next attempt is due; in format 2, while an attempt has not ended, when that began.
    pub(crate) due_ms: u64,
}

/// The last failure of a message that is retried.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LastFailure {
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

    /// Whether this consumer, whose name is `name`, exists only because a job has created it.
    pub(crate) fn is_implicit(&self, name: &str) -> bool {
        name == DEFAULT_CONSUMER
            && self.settings == ConsumerSettings::default()
            && self.tuning == Tuning::default()
    }

    pub(crate) fn has_work(&self) -> bool {
        self.pending.count() + self.withdrawn.count() > 0 || !self.attempts.open.is_empty()
    }

    pub(super) fn lease_ms(&self) -> u64 {
        self.tuning
            .lease_ms
            .unwrap_or(DEFAULT_LEASE.as_millis() as u64)
    }

    pub(crate) fn is_paused(&self) -> bool {
        self.tuning.is_paused == Some(true)
    }

    /// Whether the result of an attempt that is closed would still finish its message.
    pub(crate) fn takes_late_result(&self, id: AttemptId) -> bool {
        self.pending.contains(id.position) && self.attempts.is_after_last_rewind(id)
    }

    /// How many attempts a pending message has had, at least.
    pub(super) fn attempts_of(&self, position: u64) -> u32 {
        let known = self.progress.get(&position).map_or(0, |own| own.attempts);
        known.max(self.attempts.repeated.contains(position).into())
    }

    /// Takes a message that is about to end away from the workers.
    pub(super) fn withdraw(&mut self, position: u64) {
        self.attempts.cancel(position);
        self.withdrawn.insert(position);
    }

    pub(super) fn discard(&mut self, position: u64, is_held: bool) {
        self.discarded = self.discarded.saturating_add(1);
        if is_held {
            self.left_out.insert(position);
        }
    }

    /// Makes the held messages that the former filter has rejected pending again, for the current filter, and returns them.
    pub(super) fn reconsider_left_out(&mut self) -> Ranges {
        let left_out = std::mem::take(&mut self.left_out);
        self.discarded = self.discarded.saturating_sub(left_out.count());
        left_out
            .ranges()
            .for_each(|range| self.pending.insert_all(range));
        left_out
    }

    /// When a result expires, if its job expires at `job_ms`.
    pub(super) fn result_expiry(&self, job_ms: u64, now_ms: u64) -> u64 {
        job_ms.min(now_ms.saturating_add(self.tuning.results_ms.unwrap_or(u64::MAX)))
    }

    /// Ends every back-off; returns how many.
    pub(super) fn retry_now(&mut self, now_ms: u64) -> u64 {
        let mut count = 0;
        for (_, progress) in self.progress.iter_mut().filter(|own| own.1.due_ms > now_ms) {
            progress.due_ms = now_ms;
            count += 1;
        }
        count
    }

    /// Forgets a message that has gone. Its attempt stays open.
    pub(super) fn forget_message(&mut self, position: u64) {
        self.progress.remove(&position);
        self.attempts.forget(position);
        self.forget_failures(position);
        self.pending.remove(position);
        self.left_out.remove(position);
        self.remove_dead_letter(position);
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

    /// Whether a filter in reserve matches these headers and overlaps the current filter. Later messages then have to wait, to keep their order.
    pub(crate) fn reserves_in_order(&self, headers: &Headers) -> bool {
        let mut all = self.reserved.iter();
        all.any(|own| {
            own.filter.accepts(headers) && filters_overlap(&own.conditions, self.conditions())
        })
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

    /// The reason to store for a dead letter: a placeholder if the memory for reasons is used up.
    pub(super) fn fitting_reason<'a>(&self, reason: &'a str) -> &'a str {
        if self.reason_bytes < REASON_BYTES_MAX {
            reason
        } else {
            NO_REASON
        }
    }

    /// Tracebacks get only half of the memory for reasons, so that later dead letters still have theirs.
    pub(crate) fn has_room_for_tracebacks(&self) -> bool {
        self.reason_bytes < REASON_BYTES_MAX / 2
    }

    /// Tracebacks of messages that are being retried get only half of the memory for their reasons, so that later failures still have theirs.
    pub(crate) fn has_room_for_last_tracebacks(&self) -> bool {
        self.last_failure_bytes < LAST_FAILURE_BYTES_MAX / 2
    }

    pub(super) fn set_last_failure(&mut self, position: u64, last_failure: LastFailure) {
        self.remove_last_failure(position);
        self.last_failure_bytes += last_failure.reason.len() as u64;
        self.last_failures.insert(position, last_failure);
    }

    /// Forgets how a message has failed, because it is no longer pending.
    pub(super) fn forget_failures(&mut self, position: u64) {
        self.remove_last_failure(position);
        self.crashes.remove(&position);
    }

    fn remove_last_failure(&mut self, position: u64) {
        if let Some(last_failure) = self.last_failures.remove(&position) {
            self.last_failure_bytes -= last_failure.reason.len() as u64;
        }
    }

    pub(super) fn has_room_for_last_failures(&self) -> bool {
        self.last_failure_bytes < LAST_FAILURE_BYTES_MAX
    }

    pub(super) fn add_dead_letter(&mut self, position: u64, dead: Dead) {
        self.remove_dead_letter(position);
        self.reason_bytes += dead.reason.len() as u64;
        self.dead.insert(position, dead);
    }

    pub(super) fn remove_dead_letter(&mut self, position: u64) -> Option<Dead> {
        let dead = self.dead.remove(&position)?;
        self.reason_bytes -= dead.reason.len() as u64;
        Some(dead)
    }

    /// Requeues the dead letters in `first..end` and resets their failure counts; returns how many.
    pub(super) fn revive(&mut self, first: u64, end: u64) -> u64 {
        let dead = self.dead.iter_from(&first).map(|(at, _)| *at);
        let dead: Vec<u64> = dead.take_while(|at| *at < end).collect();
        for &position in &dead {
            let progress = Progress {
                attempts: self
                    .remove_dead_letter(position)
                    .map_or(0, |dead| dead.attempts),
                ..Progress::default()
            };
            self.progress.insert(position, progress);
            self.pending.insert(position);
        }
        dead.len() as u64
    }

    /// Forgets all attempts and dead letters, and makes exactly these messages pending.
    pub(super) fn forget_progress(&mut self, pending: Ranges) {
        self.pending = pending;
        self.progress = SharedMap::default();
        self.attempts.open.clear();
        self.attempts.abandoned.clear();
        self.left_out = Ranges::default();
        self.last_failures = SharedMap::default();
        self.last_failure_bytes = 0;
        self.crashes = SharedMap::default();
        self.dead = SharedMap::default();
        self.reason_bytes = 0;
    }

    pub(super) fn checkpoint_bytes(&self) -> u64 {
        let entries = self.progress.len()
            + self.last_failures.len()
            + self.crashes.len()
            + self.dead.len()
            + self.left_out.range_count()
            + self.pending.range_count();
        let reserved = self
            .reserved
            .iter()
            .flat_map(|reserved| &reserved.conditions);
        let conditions = reserved.chain(self.conditions());
        let filters: usize = conditions
            .map(|(name, value)| name.len() + value.len() + 16)
            .sum();
        512 + (20 * entries + filters) as u64
            + self.reason_bytes
            + self.last_failure_bytes
            + self.attempts.checkpoint_bytes()
    }
}
