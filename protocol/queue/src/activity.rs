//! Which workers a retry may wait for, in the dispatcher and in the keepers' leader alike.

use std::time::Duration;

use rolecast_membership::Time;

use crate::retry::ALTERNATIVES_MAX;
use crate::worker_id::WorkerId;

/// A worker without a job or a free slot for this long does not count as an alternative for retries.
const IDLE_MAX: Duration = Duration::from_secs(5);
/// Nor does a worker whose slots have been taken by the same jobs for this long, if another completes jobs. This is a guess.
const STALLED_MAX: Duration = Duration::from_secs(60);

/// What a worker's reports say about whether it works.
#[derive(Clone, Copy, Debug, Default)]
pub struct Activity {
    has_free_slot: bool,
    is_active: bool,
    /// When the worker last reported a job or a free slot, or first reported neither.
    active_at: Time,
    /// When the worker last had a free slot, or ended a job.
    progressed_at: Time,
    /// When the worker last completed a job, unless it has failed one since.
    succeeded_at: Option<Time>,
}

impl Activity {
    /// A worker whose first report comes at this time.
    #[must_use]
    pub fn new(now: Time) -> Self {
        Activity {
            progressed_at: now,
            ..Activity::default()
        }
    }

    /// Records a report. `success` says whether the jobs that have ended since the last one were all done, if any has ended.
    pub fn on_report(
        &mut self,
        now: Time,
        has_free_slot: bool,
        is_running: bool,
        success: Option<bool>,
    ) {
        if success.is_some() || self.has_free_slot {
            self.progressed_at = now;
        }
        if let Some(is_success) = success {
            self.succeeded_at = is_success.then_some(now);
        }
        let is_active = has_free_slot || is_running;
        if self.is_active || is_active {
            self.active_at = now;
        }
        self.has_free_slot = has_free_slot;
        self.is_active = is_active;
    }

    /// Some of these workers that take jobs, free or not.
    ///
    /// A worker that may hang is waited for only as long as the others may be broken.
    #[must_use]
    pub fn alternatives(
        now: Time,
        workers: impl Iterator<Item = (WorkerId, Activity)> + Clone,
    ) -> Vec<WorkerId> {
        let successes = workers.clone().filter_map(|(_, own)| own.succeeded_at);
        let succeeded_at = successes.max();
        let alternatives = workers.filter(|(_, own)| {
            let is_stalled = !own.has_free_slot
                && succeeded_at.is_some_and(|at| at >= own.progressed_at + STALLED_MAX);
            (own.is_active || now < own.active_at + IDLE_MAX) && !is_stalled
        });
        let ids = alternatives.map(|(id, _)| id);
        ids.take(ALTERNATIVES_MAX).collect()
    }
}
