//! What the dispatcher knows of one worker: its last report, and the grants that this does not show yet.

use std::cmp::Reverse;
use std::time::Duration;

use rolecast_membership::Time;

use crate::activity::Activity;
use crate::messages::{ReportDetails, WorkerCounts, WorkerReport};
use crate::retry::Restriction;
use crate::worker_id::WorkerId;

/// A grant that has led to no job within this time is revoked: its client has gone.
pub(super) const GRANT_TIMEOUT: Duration = Duration::from_secs(1);
/// A worker that has missed three heartbeats has gone, although its node has others.
const UNREPORTED_MAX: Duration = Duration::from_secs(20);
/// A worker that gets jobs is probed at this interval at most, which is about the time in which a probe finds it silent.
const PROBED_EVERY: Duration = Duration::from_millis(50);

#[derive(Debug, Default)]
pub(super) struct WorkerEntry {
    pub(super) report: WorkerReport,
    pub(super) details: ReportDetails,
    pub(super) reported_at: Time,
    probed_at: Time,
    pub(super) activity: Activity,
    /// How many jobs were granted since the worker's first report.
    granted: u64,
    /// The count of arrived jobs in the first report.
    arrived_before: u64,
    /// When the number of granted jobs in flight last rose from zero.
    granted_at: Time,
    /// The dispatcher's count of grants when this worker was last chosen.
    last_grant: u64,
    /// Only the worker's reports end these, since a suspect may have killed it.
    suspects_in_flight: Option<SuspectsInFlight>,
}

/// The suspects that were granted and have not arrived.
#[derive(Clone, Copy, Debug)]
struct SuspectsInFlight {
    count: u64,
    is_isolated: bool,
    last_granted_at: Time,
}

/// Orders the free workers: those whose programs are waiting first, then by most free slots, then least recently used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct WorkerRank {
    is_away: bool,
    free_slots: Reverse<u64>,
    last_grant: u64,
    pub(super) worker: WorkerId,
}

impl WorkerEntry {
    /// Records a report. Returns how many jobs have ended since the one before.
    pub(super) fn on_report(
        &mut self,
        now: Time,
        is_first: bool,
        report: WorkerReport,
        details: ReportDetails,
    ) -> u64 {
        let ended = |report: &WorkerReport| report.done.saturating_add(report.failed);
        let mut newly_ended = ended(&report).saturating_sub(ended(&self.report));
        // The counts run from the worker's start, and include what other dispatchers have granted.
        // A count that has fallen shows a restart.
        if is_first || report.arrived < self.report.arrived {
            self.granted = 0;
            self.arrived_before = report.arrived;
            newly_ended = 0;
        }
        let arrived = report.arrived.saturating_sub(self.arrived_before);
        self.end_suspects_in_flight(
            details
                .suspects
                .arrived
                .abs_diff(self.details.suspects.arrived),
        );
        // A keyed job is begun by its first client, which may not know it for a suspect.
        let is_over = |all: &mut SuspectsInFlight| {
            arrived >= self.granted || now.since(all.last_granted_at) >= GRANT_TIMEOUT
        };
        self.suspects_in_flight.take_if(is_over);
        if is_first {
            self.activity = Activity::new(now);
        }
        let success = (newly_ended > 0).then_some(report.failed == self.report.failed);
        self.activity
            .on_report(now, report.free > 0, report.running > 0, success);
        self.report = report;
        self.details = details;
        self.reported_at = now;
        // A revoked grant has led to a job after all.
        self.granted = self.granted.max(arrived);
        newly_ended
    }

    pub(super) fn on_granted(&mut self, now: Time, grant: u64, restriction: &Restriction) {
        if self.in_flight() == 0 {
            self.granted_at = now;
        }
        self.granted += 1;
        self.last_grant = grant;
        if restriction.is_suspect {
            self.suspects_in_flight = Some(SuspectsInFlight {
                count: self.suspects_in_flight.map_or(0, |all| all.count) + 1,
                is_isolated: restriction.is_isolated,
                last_granted_at: now,
            });
        }
    }

    /// Notes a probe, unless the last one is recent. Returns whether to send it.
    pub(super) fn begin_probe(&mut self, now: Time) -> bool {
        let is_due = now.since(self.probed_at) >= PROBED_EVERY;
        if is_due {
            self.probed_at = now;
        }
        is_due
    }

    /// A client has had no job for a grant.
    pub(super) fn on_returned(&mut self, was_for_suspect: bool) {
        self.granted = self.granted.saturating_sub(1);
        self.end_suspects_in_flight(was_for_suspect.into());
    }

    fn end_suspects_in_flight(&mut self, count: u64) {
        self.suspects_in_flight.take_if(|all| {
            all.count = all.count.saturating_sub(count);
            all.count == 0
        });
    }

    /// Whether the suspects that it has, or is about to get, allow a job with this restriction.
    pub(super) fn takes(&self, restriction: &Restriction) -> bool {
        if !restriction.is_suspect {
            return true;
        }
        if restriction.is_isolated {
            return self.details.suspects.running == 0 && self.suspects_in_flight.is_none();
        }
        !self.details.is_isolating && self.suspects_in_flight.is_none_or(|all| !all.is_isolated)
    }

    pub(super) fn counts(&self, worker: WorkerId) -> WorkerCounts {
        WorkerCounts {
            node: worker.node,
            incarnation: self.details.incarnation,
            done: self.report.done,
            failed: self.report.failed,
        }
    }

    /// How many granted jobs are in flight.
    pub(super) fn in_flight(&self) -> u64 {
        let arrived = self.report.arrived.saturating_sub(self.arrived_before);
        self.granted.saturating_sub(arrived)
    }

    pub(super) fn has_lost_grants(&self, now: Time) -> bool {
        self.in_flight() > 0 && now.since(self.granted_at) >= GRANT_TIMEOUT
    }

    pub(super) fn forget_in_flight(&mut self) {
        self.granted -= self.in_flight();
    }

    /// Whether its last report may have been lost.
    pub(super) fn is_gone(&self, now: Time) -> bool {
        now.since(self.reported_at) >= UNREPORTED_MAX
    }

    /// The worker's rank; `None` if it has no free slot.
    pub(super) fn rank(&self, worker: WorkerId) -> Option<WorkerRank> {
        let free_slots = u64::from(self.report.free).saturating_sub(self.in_flight());
        (free_slots > 0).then_some(WorkerRank {
            is_away: self.details.is_away,
            free_slots: Reverse(free_slots),
            last_grant: self.last_grant,
            worker,
        })
    }
}
