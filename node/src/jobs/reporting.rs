//! A worker's task, which reports its free slots to the dispatcher.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use rolecast_queue::{DispatchQuery, DispatchReply, ReportDetails, WorkerReport};
use tokio::time::{Instant, sleep_until};

use super::crew::Member;
use super::dispatching::query_as_worker;
use super::worker::WorkerState;
use crate::Channel;
use crate::runtime::future_set::FutureSet;

/// While no client waits, free slots are reported at this interval.
const NO_DEMAND_INTERVAL: Duration = Duration::from_millis(2);
/// The interval of reports that only update the statistics.
const STATS_INTERVAL: Duration = Duration::from_millis(100);
/// How long a worker counts as newly started.
const NEW_FOR: Duration = Duration::from_secs(2);
/// The interval of reports when nothing has changed.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);

/// What a worker has reported to its dispatcher, and when the next report is due.
struct Reporter {
    /// The last report; `None` if a full report is due.
    last_sent: Option<WorkerReport>,
    details: ReportDetails,
    sent_at: Instant,
    /// Whether a report awaits its answer.
    is_in_flight: bool,
    /// Whether the dispatcher's last answer asked for free workers.
    has_demand: bool,
    /// Until then, full reports are more frequent: peers may learn late that a previous worker of this node has gone, and forget this worker with it.
    new_until: Instant,
    /// When the next full report is due.
    refresh_at: Instant,
}

/// Reports free slots to the dispatcher, until the worker has stopped and all its jobs have ended.
pub(super) async fn run(member: Member) {
    let Member(worker) = &member;
    let Ok(mut dispatchers) = worker.dispatcher.holder_changes() else {
        return;
    };
    let mut closed = worker.core.watch_closed();
    let mut stopping = worker.core.watch_stopping();
    // These futures are created once, because registering them again in every iteration is slow.
    let mut is_closed = pin!(async { drop(closed.wait_for(|closed| *closed).await) });
    let mut stops = pin!(async { drop(stopping.wait_for(|stopping| *stopping).await) });
    let mut timer = pin!(sleep_until(Instant::now()));
    let mut is_stopping = false;
    let mut has_said_farewell = false;
    let mut in_flight = FutureSet::new();
    let mut reporter = Reporter::new();
    loop {
        // The leader takes the end of the role for the end of the leases.
        if has_said_farewell && !reporter.is_in_flight && !worker.is_pulling() {
            return;
        }
        let now = Instant::now();
        worker.requeue_unclaimed(now);
        let (report, details) = worker.report(now);
        if std::mem::replace(&mut reporter.details, details) != details {
            reporter.last_sent = None;
        }
        let report_at = reporter.due_at(worker, &report, now);
        if !has_said_farewell && !reporter.is_in_flight && report_at.is_some_and(|at| at <= now) {
            let full = reporter.begin(worker, report, now);
            in_flight.push(send_report(worker.dispatcher.clone(), full, details));
            has_said_farewell = details.has_left;
        }
        let wake_at = worker.changes_at(now).into_iter();
        let wake_at = wake_at.chain(report_at.filter(|at| *at > now));
        let wake_at = wake_at.fold(reporter.refresh_at, Instant::min);
        // Waking too early is harmless, so the timer is not reset for a later time.
        if timer.is_elapsed() || wake_at < timer.deadline() {
            timer.as_mut().reset(wake_at);
        }
        tokio::select! {
            biased;
            () = &mut is_closed => return,
            () = &mut stops, if !is_stopping => {
                is_stopping = true;
                worker.stop();
                worker.lose_stranded();
            }
            replies = in_flight.next() => {
                reporter.is_in_flight = false;
                for reply in replies {
                    reporter.on_reply(worker, reply);
                }
            }
            // A different dispatcher needs a full report.
            change = dispatchers.next() => match change {
                Some(_) => reporter.last_sent = None,
                None => return,
            },
            () = worker.changed.for_reporter.notified() => {}
            () = &mut timer => reporter.refresh_if_due(Instant::now()),
        }
    }
}

impl Reporter {
    fn new() -> Self {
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
    fn due_at(&self, worker: &WorkerState, report: &WorkerReport, now: Instant) -> Option<Instant> {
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
    fn begin(&mut self, worker: &WorkerState, report: WorkerReport, now: Instant) -> WorkerReport {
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

    fn on_reply(&mut self, worker: &Arc<WorkerState>, reply: Option<DispatchReply>) {
        match reply {
            Some(DispatchReply::ReportAck { lost, has_demand }) => {
                worker.lose(&lost);
                self.has_demand = has_demand;
                worker.set_memory_waits(has_demand);
            }
            _ => self.last_sent = None,
        }
    }

    fn refresh_if_due(&mut self, now: Instant) {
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
async fn send_report(
    dispatcher: Channel,
    report: WorkerReport,
    details: ReportDetails,
) -> Option<DispatchReply> {
    query_as_worker(&dispatcher, &DispatchQuery::Report(report, details)).await
}
