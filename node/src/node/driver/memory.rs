//! Fits the engine and the outboxes into the node's [`Memory`], and tells operators when that runs short.

use std::time::Duration;

use rolecast_membership::Time;

use super::Driver;
use crate::runtime::memory::{Charge, Memory, Share};

/// What the driver knows of the node's memory.
pub(super) struct MemoryReview {
    pub(super) due_at: Time,
    charge: Charge,
    /// The share that the log and the node's record have named.
    reported: Option<Share>,
    /// When that was last true.
    confirmed_at: Time,
}

impl MemoryReview {
    pub(super) fn new(memory: &Memory, now: Time) -> Self {
        MemoryReview {
            due_at: now,
            charge: memory.charge(Share::Mesh, 0),
            reported: None,
            confirmed_at: now,
        }
    }
}

impl Driver {
    /// Measures what the engine and the outboxes hold, and narrows or widens the windows.
    ///
    /// It needs no timer: the use grows only in a turn, and the engine's ticks cause turns too.
    #[cold]
    pub(super) fn review_memory(&mut self) {
        let charge = &mut self.memory.charge;
        let openings = &self.shared.openings;
        let limits = &self.shared.limits;
        openings.set_bytes_max(limits.session_bytes_max.min(charge.allowance() / 4));
        let in_outboxes = self.flows.blocked_bytes() + openings.bytes();
        let allowance = charge.allowance().saturating_sub(in_outboxes);
        let fit = self.engine.fit_memory(self.now, allowance);
        charge.set(fit.used_bytes + in_outboxes);
        self.flows.narrow_outboxes(fit.window_bytes);
        let memory = &self.shared.memory;
        memory.review_peak();
        let pause = match memory.limit() {
            Some(_) => REVIEW_INTERVAL,
            None => UNLIMITED_REVIEW_INTERVAL,
        };
        self.memory.due_at = self.now + pause + REVIEW_PAUSE_PER_FLOW * fit.flows as u32;
        self.report_shortage();
    }

    fn report_shortage(&mut self) {
        let review = &mut self.memory;
        let filled_by = self.shared.memory.filled_by();
        if filled_by != review.reported && self.now.since(review.confirmed_at) < REPORTED_AFTER {
            return;
        }
        review.confirmed_at = self.now;
        if std::mem::replace(&mut review.reported, filled_by) == filled_by {
            return;
        }
        if let Some(share) = filled_by {
            tracing::warn!(
                filled_by = share.contents(),
                bytes = self.shared.memory.used(share),
                "the node is short of memory, and refuses or delays new work of that kind: end the backlog, or raise `--memory-max`"
            );
        } else {
            tracing::info!("the node has enough memory again");
        }
        self.change_vitals(|vitals| {
            vitals.short_of_memory = filled_by.map(|share| share.name().to_owned());
        });
    }
}

/// A fast link brings about 5 MB in this time.
const REVIEW_INTERVAL: Duration = Duration::from_millis(5);
/// About fifty times as long as it takes to measure one flow.
const REVIEW_PAUSE_PER_FLOW: Duration = Duration::from_micros(2);
/// Without a limit, it does no harm if the windows narrow a little late.
const UNLIMITED_REVIEW_INTERVAL: Duration = Duration::from_millis(100);
/// A change is reported only when it has lasted this long, so that a burst causes no warning.
const REPORTED_AFTER: Duration = Duration::from_secs(2);
