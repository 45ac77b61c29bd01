//! The attempts of formats 1 and 2, which the state knows only by the progress of their messages.
//!
//! Those that are running when a store is upgraded end in the same way.

use rolecast_membership::NodeId;
use rolecast_queue::AttemptId;

use super::consumer::{Consumer, Progress};
use super::role::Role;
use crate::command::Format;

impl Role {
    /// Counts an attempt. Format 1 does not record its time.
    pub(super) fn begin(&mut self, name: &str, position: u64, now_ms: Option<u64>) {
        if let Some(consumer) = self.consumers.get_mut(name)
            && consumer.pending.contains(position)
        {
            let progress = consumer.progress.entry(position).or_default();
            progress.attempts = progress.attempts.saturating_add(1);
            progress.due_ms = now_ms.unwrap_or(progress.due_ms);
            consumer.assignments.remove(&position);
        }
    }

    /// Records the workers of attempts that have begun.
    pub(super) fn assign(&mut self, name: &str, workers: Vec<(u64, NodeId)>) {
        let Some(consumer) = self.consumers.get_mut(name) else {
            return;
        };
        for (position, worker) in workers {
            if consumer.progress.contains_key(&position) {
                consumer.assignments.insert(position, worker);
            }
        }
    }
}

impl Consumer {
    /// The attempts that may have no end in the log. They include those of messages that an attempt without an end has left waiting.
    pub(crate) fn unleased_attempts(
        &self,
        format: Format,
        now_ms: u64,
    ) -> impl Iterator<Item = AttemptId> {
        // Format 1 records no time, and in format 3 that stands for a requeued dead letter.
        let times = u64::from(format >= Format::V3)..self.leased_since_ms().min(now_ms + 1);
        let all = self.progress.iter();
        let open =
            all.filter(move |(_, own)| own.attempts > own.failures && times.contains(&own.due_ms));
        open.map(|(position, progress)| progress.attempt_at(*position))
    }

    /// An attempt is known by its time. With another one, no later leader adopts it and counts its ack.
    pub(super) fn disown_unleased(&mut self, from: u64) {
        let times = 2..self.leased_since_ms();
        for (_, progress) in self.progress.range_mut(from..) {
            if progress.attempts > progress.failures && times.contains(&progress.due_ms) {
                progress.due_ms -= 1;
            }
        }
    }

    fn leased_since_ms(&self) -> u64 {
        let numbering = self.attempts.numbering;
        numbering.key.map_or(u64::MAX, |_| numbering.first_ms)
    }
}

impl Progress {
    /// The last attempt, while it has not ended.
    pub(crate) fn attempt_at(&self, position: u64) -> AttemptId {
        AttemptId {
            position,
            number: self.attempts,
            begun_ms: self.due_ms,
        }
    }
}
