//! When and where a job that has failed is tried again.

use std::ops::Range;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::canary::{Canary, is_planted};
use crate::worker_id::WorkerId;

/// How long a retry waits for a worker that has not failed it.
const AVOIDS_FOR: Duration = Duration::from_secs(10);
/// How many workers a job remembers.
const FAILED_AT_MAX: usize = 8;
/// This many workers always include one that a job does not avoid.
pub(crate) const ALTERNATIVES_MAX: usize = FAILED_AT_MAX + 1;
/// Longer pauses are clamped to this one.
const PAUSE_MAX: Duration = Duration::from_secs(365 * 24 * 60 * 60);

/// Exponential back-off with jitter.
// The fields are a format on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackOff {
    first: Duration,
    longest: Duration,
    factor: u32,
}

impl BackOff {
    /// The default, which grows quickly so that a few attempts outlast a restart.
    pub const DEFAULT: BackOff = BackOff {
        first: Duration::from_millis(100),
        longest: Duration::from_secs(60),
        factor: 4,
    };

    /// The first pause and the longest one.
    #[must_use]
    pub fn pauses(self) -> Range<Duration> {
        self.first..self.longest
    }

    /// Pauses that double from the start of the range to its end.
    #[must_use]
    pub fn doubling(pauses: Range<Duration>) -> Self {
        BackOff {
            first: pauses.start,
            longest: pauses.end,
            factor: 2,
        }
    }

    /// The pause after this many failures. `random` picks it from a span whose end is 1.5 times its start, within the range.
    #[must_use]
    pub fn pause(&self, failures: u32, random: u16) -> Duration {
        let first = self.first.min(PAUSE_MAX);
        let growth = self.factor.saturating_pow(failures.saturating_sub(1));
        let base = first.max(Duration::from_millis(1)).saturating_mul(growth);
        let longest = self.longest.clamp(first, PAUSE_MAX);
        let high = (base.min(PAUSE_MAX) * 3 / 2).clamp(first, longest);
        let low = (high * 2 / 3).max(first);
        low + (high - low) * u32::from(random) / u32::from(u16::MAX)
    }
}

/// The workers at which the next attempt of a job may run. The default allows all.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Restriction {
    /// The workers that it avoids.
    pub failed_workers: FailedWorkers,
    /// Whether it avoids them for as long as there is another one, because it is the last attempt.
    pub is_last: bool,
    /// Whether the last attempt's worker has died. The job may be the cause.
    pub is_suspect: bool,
    /// Whether this suspect runs without others at its worker, because a worker has died with it before, or it is the last attempt.
    pub is_isolated: bool,
}

impl Restriction {
    /// The workers that a job avoids when it has waited this long for a slot.
    #[must_use]
    pub fn avoided_after(&self, waited: Duration) -> Option<&FailedWorkers> {
        if is_planted(Canary::AnyWorkerRetries) {
            return None;
        }
        let is_in_force = self.is_last || waited < AVOIDS_FOR;
        Some(&self.failed_workers).filter(|workers| is_in_force && !workers.is_empty())
    }
}

/// The last workers at which a job has failed.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(from = "Vec<WorkerId>")]
pub struct FailedWorkers(Vec<WorkerId>);

impl From<Vec<WorkerId>> for FailedWorkers {
    fn from(mut workers: Vec<WorkerId>) -> Self {
        workers.drain(..workers.len().saturating_sub(FAILED_AT_MAX));
        workers.shrink_to_fit();
        FailedWorkers(workers)
    }
}

impl FailedWorkers {
    /// Records a failure. Once every worker has failed the job, the list starts over with only this worker.
    pub fn add(&mut self, worker: WorkerId, alternatives: &[WorkerId]) {
        self.0.retain(|known| !worker.covers(*known));
        self.0.push(worker);
        if !alternatives.is_empty() && !self.has_alternative(alternatives) {
            self.0 = vec![worker];
        }
        *self = std::mem::take(&mut self.0).into();
    }

    /// Whether the job should not go to this worker, because it has failed there and not at one of the alternatives.
    ///
    /// If it has failed at all of them, it avoids only the last one.
    #[must_use]
    pub fn avoids(&self, worker: WorkerId, alternatives: &[WorkerId]) -> bool {
        if self.has_alternative(alternatives) {
            return self.contains(worker);
        }
        self.0.last().is_some_and(|last| {
            last.covers(worker) && alternatives.iter().any(|other| !last.covers(*other))
        })
    }

    fn contains(&self, worker: WorkerId) -> bool {
        self.0.iter().any(|failed| failed.covers(worker))
    }

    /// Whether the job has failed nowhere.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn has_alternative(&self, alternatives: &[WorkerId]) -> bool {
        alternatives.iter().any(|other| !self.contains(*other))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_grow_within_their_range() {
        let ms = Duration::from_millis;
        let span = |back_off: BackOff, failures| {
            [0, u16::MAX].map(|random| back_off.pause(failures, random).as_millis())
        };
        let doubling = BackOff::doubling(ms(1_000)..ms(9_000));
        assert_eq!(span(doubling, 1), [1_000, 1_500]);
        assert_eq!(span(doubling, 3), [4_000, 6_000]);
        assert_eq!(span(doubling, u32::MAX), [6_000, 9_000]);
        assert_eq!(span(BackOff::DEFAULT, 2), [400, 600]);
        assert_eq!(span(BackOff::doubling(ms(700)..ms(5)), 4), [700, 700]);
        assert_eq!(span(BackOff::doubling(ms(0)..ms(0)), 4), [0, 0]);
        let endless = BackOff::doubling(Duration::MAX..Duration::MAX);
        assert_eq!(endless.pause(99, 7), PAUSE_MAX);
    }

    #[test]
    fn a_job_goes_round_its_workers() {
        let [a, b] = [1, 2].map(|number| WorkerId {
            node: rolecast_membership::NodeId::from_bytes([1; 32]),
            number,
        });
        let mut failed = FailedWorkers::default();
        failed.add(a, &[a, b]);
        assert!(failed.avoids(a, &[a, b]) && !failed.avoids(b, &[a, b]));
        assert!(!failed.avoids(a, &[a]), "the other one has gone");
        failed.add(b, &[a, b]);
        assert!(failed.avoids(b, &[a, b]) && !failed.avoids(a, &[a, b]));
        failed.add(a, &[a.node.into()]);
        assert!(
            failed.avoids(a, &[a, b]) && !failed.avoids(b, &[a, b]),
            "its holder knows only nodes"
        );
    }
}
