//! A worker's task: it takes requests in, and reports to the dispatcher how many more jobs there may be.

use std::sync::Arc;
use std::time::Duration;

use rolecast_queue::{Answer, Details, Query, Report};
use tokio::time::Instant;

use super::dispatching::ask;
use super::worker::Desk;
use crate::Channel;

/// While no client waits, free slots are reported at this interval.
const UNWANTED_EVERY: Duration = Duration::from_millis(2);
/// The interval of reports that only update the statistics.
const FIGURES_EVERY: Duration = Duration::from_millis(100);
/// How long a worker counts as newly started.
const NEW_FOR: Duration = Duration::from_secs(2);
/// The interval of reports when nothing has changed.
const REPORT_EVERY: Duration = Duration::from_secs(5);

/// What a worker has reported to its dispatcher, and when the next report is due.
pub(super) struct Reports {
    /// The last report; `None` if a full report is due.
    pub(super) told: Option<Report>,
    pub(super) details: Details,
    told_at: Instant,
    /// Whether a report awaits its answer.
    pub(super) is_in_flight: bool,
    /// Whether the dispatcher's last answer asked for free workers.
    is_wanted: bool,
    /// Until then, full reports are more frequent: peers may learn late that a previous worker of this node has gone, and forget this worker with it.
    new_until: Instant,
    /// When the next full report is due.
    pub(super) refresh_at: Instant,
}

impl Reports {
    pub(super) fn new() -> Self {
        Reports {
            told: None,
            details: Details::default(),
            told_at: Instant::now(),
            is_in_flight: false,
            is_wanted: true,
            new_until: Instant::now() + NEW_FOR,
            refresh_at: Instant::now() + FIGURES_EVERY,
        }
    }

    /// When `report` should be sent; `None` if the dispatcher already has it.
    pub(super) fn due_at(&self, desk: &Desk, report: &Report, now: Instant) -> Option<Instant> {
        match &self.told {
            None => Some(now),
            Some(told) if told == report => None,
            Some(_) if desk.is_cleared() => Some(now),
            Some(told) if is_urgent(told, report) => Some(match self.is_wanted {
                true => now,
                false => self.told_at + UNWANTED_EVERY,
            }),
            Some(_) => Some(self.told_at + FIGURES_EVERY),
        }
    }

    /// Records `report` as sent, and returns what to send.
    pub(super) fn begin(&mut self, desk: &Desk, report: Report, now: Instant) -> Report {
        // A full report lists the worker's keyed jobs, and the answer says which of them the worker has lost.
        let keys = self.told.is_none().then(|| desk.keys());
        let full = Report {
            keys,
            ..report.clone()
        };
        if full.keys.is_some() {
            self.schedule_refresh(now);
        }
        (self.told, self.told_at, self.is_in_flight) = (Some(report), now, true);
        full
    }

    pub(super) fn on_answer(&mut self, desk: &Arc<Desk>, answer: Option<Answer>) {
        match answer {
            Some(Answer::Noted { lost, is_wanted }) => {
                desk.lose(&lost);
                self.is_wanted = is_wanted;
            }
            _ => self.told = None,
        }
    }

    pub(super) fn refresh_if_due(&mut self, now: Instant) {
        if now >= self.refresh_at {
            self.told = None;
            self.schedule_refresh(now);
        }
    }

    fn schedule_refresh(&mut self, now: Instant) {
        self.refresh_at = now
            + match now < self.new_until {
                true => FIGURES_EVERY,
                false => REPORT_EVERY,
            };
    }
}

/// Whether a report is urgent: the dispatcher underestimates the worker's free slots, or grants slots that the worker does not have.
fn is_urgent(told: &Report, report: &Report) -> bool {
    let arrived = report.arrived.saturating_sub(told.arrived);
    let believed = u64::from(told.free).saturating_sub(arrived);
    let free = u64::from(report.free);
    match free {
        0 => believed > 0,
        _ => free > believed && free >= 2 * believed,
    }
}

/// Sends a report to the dispatcher; `None` if it may not have arrived.
pub(super) async fn tell(dispatcher: Channel, report: Report, details: Details) -> Option<Answer> {
    ask(&dispatcher, &Query::Report(report, details)).await
}
