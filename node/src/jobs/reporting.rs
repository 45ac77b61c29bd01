//! When a worker reports its free slots to the dispatcher.

use std::sync::Arc;
use std::time::Duration;

use rolecast_queue::{DispatchQuery, DispatchReply, ReportDetails, WorkerReport};
use tokio::time::Instant;

use super::dispatching::query_as_worker;
use super::worker::WorkerState;
use crate::Channel;

/// While no client waits, free slots are reported at this interval.
const NO_DEMAND_INTERVAL: Duration = Duration::from_millis(2);
/// The interval of reports that only update the statistics.
const STATS_INTERVAL: Duration = Duration::from_millis(100);
/// How long a worker counts as newly started.
const NEW_FOR: Duration = Duration::from_secs(2);
/// The interval of reports when nothing has changed.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);

/// What a worker has reported to its dispatcher, and when the next report is due.
pub(super) struct Reporter {
    /// The last report; `None` if a full report is due.
    pub(super) last_sent: Option<WorkerReport>,
    pub(super) details: ReportDetails,
    sent_at: Instant,
    /// Whether a report awaits its answer.
    pub(super) is_in_flight: bool,
    /// Whether the dispatcher's last answer asked for free workers.
    has_demand: bool,
    /// Until then, full reports are more frequent: peers may learn late that a previous worker of this node has gone, and forget this worker with it.
    new_until: Instant,
    /// When the next full report is due.
    pub(super) refresh_at: Instant,
}

impl Reporter {
    pub(super) fn new() -> Self {
        Reporter {
            last_sent: None,
            details: ReportDetails::default(),
            sent_at: Instant::now(),
            is_in_flight: false,
            has_demand: true,
            new_until: Instant::now() + NEW_FOR,
            refresh_at: Instant::now() + STATS_INTERVAL,
        }
    }

    /// When `report` should be sent; `None` if the dispatcher already has it.
    pub(super) fn due_at(
        &self,
        worker: &WorkerState,
        report: &WorkerReport,
        now: Instant,
    ) -> Option<Instant> {
        match &self.last_sent {
            None => Some(now),
            Some(last_sent) if last_sent == report => None,
            Some(_) if worker.is_drained() => Some(now),
            Some(last_sent) if is_urgent(last_sent, report) => Some(if self.has_demand {
                now
            } else {
                self.sent_at + NO_DEMAND_INTERVAL
            }),
            Some(_) => Some(self.sent_at + STATS_INTERVAL),
        }
    }

    /// Records `report` as sent, and returns what to send.
    pub(super) fn begin(
        &mut self,
        worker: &WorkerState,
        report: WorkerReport,
        now: Instant,
    ) -> WorkerReport {
        // A full report lists the worker's keyed jobs, and the answer says which of them the worker has lost.
        let keys = self.last_sent.is_none().then(|| worker.keys());
        let full = WorkerReport {
            keys,
            ..report.clone()
        };
        if full.keys.is_some() {
            self.schedule_refresh(now);
        }
        self.last_sent = Some(report);
        self.sent_at = now;
        self.is_in_flight = true;
        full
    }

    pub(super) fn on_reply(&mut self, worker: &Arc<WorkerState>, reply: Option<DispatchReply>) {
        match reply {
            Some(DispatchReply::ReportAck { lost, has_demand }) => {
                worker.lose(&lost);
                self.has_demand = has_demand;
            }
            _ => self.last_sent = None,
        }
    }

    pub(super) fn refresh_if_due(&mut self, now: Instant) {
        if now >= self.refresh_at {
            self.last_sent = None;
            self.schedule_refresh(now);
        }
    }

    fn schedule_refresh(&mut self, now: Instant) {
        self.refresh_at = now
            + if now < self.new_until {
                STATS_INTERVAL
            } else {
                HEARTBEAT_INTERVAL
            };
    }
}

/// Whether a report is urgent: the dispatcher underestimates the worker's free slots, or grants slots that the worker does not have.
fn is_urgent(last_sent: &WorkerReport, report: &WorkerReport) -> bool {
    let arrived = report.arrived.saturating_sub(last_sent.arrived);
    let believed = u64::from(last_sent.free).saturating_sub(arrived);
    let free = u64::from(report.free);
    match free {
        0 => believed > 0,
        _ => free > believed && free >= 2 * believed,
    }
}

/// Sends a report to the dispatcher; `None` if it may not have arrived.
pub(super) async fn send_report(
    dispatcher: Channel,
    report: WorkerReport,
    details: ReportDetails,
) -> Option<DispatchReply> {
    query_as_worker(&dispatcher, &DispatchQuery::Report(report, details)).await
}
