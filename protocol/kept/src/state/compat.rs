//! How the entries of earlier formats are applied.
//!
//! In formats 1 and 2, attempts have no leases, and the state knows of them only through the progress of their messages.
//! An attempt that is running during an upgrade still ends by these rules.

use rolecast_membership::NodeId;
use rolecast_queue::AttemptId;

use super::consumer::{Consumer, Progress};
use super::ends::{Cause, End};
use super::ids::{IDS_MIN, IdHash, KnownId, SHARED};
use super::role::Role;
use super::{Effect, REMOVALS_MAX, State};
use crate::command::Command;
use crate::compat::{Capability, Format};

/// How much one entry removes because its time is over.
pub(super) struct ExpiryLimits {
    pub(super) ids: usize,
    pub(super) removals: usize,
    /// Whether a message counts as one removal for each consumer of its role.
    pub(super) counts_consumers: bool,
}

impl State {
    /// Applies `Begin` or `Assign`, which concern attempts without a lease.
    pub(super) fn change_unleased_attempts(&mut self, command: Command) -> Option<()> {
        let now_ms = self.head.stamp.now_ms;
        match command {
            Command::Begin(id, positions) => {
                let now_ms = (self.format.has(Capability::RecordedAttempts)).then_some(now_ms);
                let role = self.roles.get_mut(&id.role)?;
                positions
                    .iter()
                    .for_each(|at| role.begin(&id.name, *at, now_ms));
            }
            Command::Assign(id, workers) => self.roles.get_mut(&id.role)?.assign(&id.name, workers),
            _ => unreachable!("only `Begin` and `Assign` come here"),
        }
        Some(())
    }

    pub(super) fn expiry_limits(&self) -> ExpiryLimits {
        if self.format.has(Capability::BoundedExpiry) {
            return ExpiryLimits {
                ids: REMOVALS_MAX / 4,
                removals: REMOVALS_MAX,
                counts_consumers: true,
            };
        }
        ExpiryLimits {
            ids: usize::MAX,
            removals: 50_000,
            counts_consumers: false,
        }
    }

    /// Remembers a message id as format 1 does: in one list for all roles, and from when the message was stored.
    pub(super) fn add_shared_id(&mut self, hash: IdHash, position: u64) {
        let id = KnownId {
            hash,
            position,
            since_ms: self.head.stamp.now_ms,
        };
        self.ids.add(SHARED, id);
        self.ids.evict_beyond(IDS_MIN, SHARED);
    }

    /// The effect of a retried batch that was first stored in format 1, under the sender id that its client has stated.
    pub(crate) fn repeated_before_upgrade(&self, sender: u64, number: u64) -> Option<Effect> {
        self.repeated(sender, number)
            .filter(|effect| *effect != Effect::Outdated)
    }
}

impl Role {
    /// What formats 1 and 2 record about an unfinished message that is about to be removed.
    pub(super) fn end_without_details(&self, position: u64, cause: Cause, format: Format) -> End {
        let is_done =
            format.has(Capability::LastingJobOutcomes) && self.results.get(position).is_some();
        End::plain(cause, is_done)
    }

    /// Counts an attempt. Format 1 does not record its time.
    fn begin(&mut self, name: &str, position: u64, now_ms: Option<u64>) {
        if let Some(consumer) = self.consumers.get_mut(name)
            && consumer.pending.contains(position)
        {
            let progress = consumer.progress.get_or_default(position);
            progress.attempts = progress.attempts.saturating_add(1);
            progress.due_ms = now_ms.unwrap_or(progress.due_ms);
            consumer.assignments.remove(&position);
        }
    }

    /// Records the workers of attempts that have begun.
    fn assign(&mut self, name: &str, workers: Vec<(u64, NodeId)>) {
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
    /// Whether the consumer has had no attempt with a lease yet, so that an attempt may have begun without being open.
    pub(crate) fn is_before_leases(&self, format: Format) -> bool {
        !format.has(Capability::Leases) || self.attempts.numbering.key.is_none()
    }

    /// The attempts without a lease for which the log may have no outcome, including those that have left their messages waiting.
    pub(crate) fn unleased_attempts(
        &self,
        format: Format,
        now_ms: u64,
    ) -> impl Iterator<Item = AttemptId> {
        // Format 1 records every time as 0. In format 3, a time of 0 marks a requeued dead letter.
        let times =
            u64::from(format.has(Capability::Leases))..self.leased_since_ms().min(now_ms + 1);
        let all = self.progress.iter();
        let open =
            all.filter(move |(_, own)| own.attempts > own.failures && times.contains(&own.due_ms));
        open.map(|(position, progress)| progress.attempt_at(*position))
    }

    /// Changes the start times of the attempts from a position on, for a rewind. The time is part of an attempt's id, so no later leader adopts the attempt or counts its ack.
    pub(super) fn disown_unleased(&mut self, from: u64) {
        let times = 2..self.leased_since_ms();
        for (_, progress) in self.progress.iter_mut().filter(|(at, _)| **at >= from) {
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
