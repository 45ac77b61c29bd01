//! How the entries of earlier formats are applied.
//!
//! In formats 1 and 2, attempts have no leases, and the state knows of them only through the progress of their messages.
//! All nodes stop for an upgrade, so such an attempt is over, and its message simply waits for the next one.

use super::consumer::Consumer;
use super::ends::{Cause, End};
use super::ids::{IDS_MIN, IdHash, KnownId, SHARED};
use super::role::Role;
use super::{REMOVALS_MAX, State};
use crate::command::ConsumerId;
use crate::format::{Format, Rule};

/// How much one entry removes because its time is over.
pub(super) struct ExpiryLimits {
    pub(super) ids: usize,
    pub(super) removals: usize,
    /// Whether a message counts as one removal for each consumer of its role.
    pub(super) counts_consumers: bool,
}

impl State {
    /// Applies `Begin`, which counts an attempt of each message.
    pub(super) fn begin_without_leases(&mut self, id: &ConsumerId, positions: &[u64]) {
        let now_ms = self.head.stamp.now_ms;
        let has_times = self.format.has(Rule::AttemptTimes);
        let Some(consumer) = self.consumer_mut(id) else {
            return;
        };
        for &position in positions {
            if consumer.pending.contains(position) {
                let progress = consumer.progress.get_or_default(position);
                progress.attempts = progress.attempts.saturating_add(1);
                if has_times {
                    progress.due_ms = now_ms;
                }
            }
        }
    }

    pub(super) fn expiry_limits(&self) -> ExpiryLimits {
        if self.format.has(Rule::BoundedExpiry) {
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
}

impl Role {
    /// What formats 1 and 2 record about an unfinished message that is about to be removed.
    pub(super) fn end_without_details(&self, position: u64, cause: Cause, format: Format) -> End {
        let is_done = format.has(Rule::LastingJobOutcomes) && self.results.get(position).is_some();
        End::plain(cause, is_done)
    }
}

impl Consumer {
    /// Applies a rewind to the attempts without a lease from a position on: it changes their start times, which were part of their ids.
    pub(super) fn disown_unleased(&mut self, from: u64) {
        let numbering = self.attempts.numbering;
        let times = 2..numbering.key.map_or(u64::MAX, |_| numbering.first_ms);
        for (_, progress) in self.progress.iter_mut().filter(|(at, _)| **at >= from) {
            if progress.attempts > progress.failures && times.contains(&progress.due_ms) {
                progress.due_ms -= 1;
            }
        }
    }
}
