//! A worker's task: it takes requests in, and reports to the dispatcher how many more jobs there may be.

use std::sync::Arc;
use std::time::Duration;

use rolecast_queue::{Answer, Details, Query, Report};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until};

use super::desk::Desk;
use crate::runtime::future_set::FutureSet;
use crate::{Channel, Inbox, InboxItem};

/// While no client waits, free slots are reported at this interval.
const UNWANTED_EVERY: Duration = Duration::from_millis(2);
/// The interval of reports that only update the statistics.
const FIGURES_EVERY: Duration = Duration::from_millis(100);
/// How long a worker counts as newly started.
const NEW_FOR: Duration = Duration::from_secs(2);
/// The interval of reports when nothing has changed.
const REPORT_EVERY: Duration = Duration::from_secs(5);
/// The most inbox items that one turn handles.
const ITEMS_MAX: usize = 64;

/// Takes jobs in, and tells the dispatcher how many more there may be, until the worker has stopped and all its jobs have ended.
pub(super) async fn run(desk: Arc<Desk>, mut inbox: Inbox, _ends: oneshot::Sender<()>) {
    let Ok(mut dispatchers) = desk.dispatcher.holder_changes() else {
        return;
    };
    let mut closed = desk.core.watch_closed();
    let mut stopping = desk.core.watch_stopping();
    let mut is_stopping = false;
    let mut items = Vec::new();
    let mut telling = FutureSet::new();
    let mut reports = Reports::new();
    loop {
        let now = Instant::now();
        desk.give_back_late(now);
        let (report, details) = desk.report(now);
        if std::mem::replace(&mut reports.details, details) != details {
            reports.told = None;
        }
        let news_at = reports.due_at(&desk, &report, now);
        if !reports.is_in_flight && news_at.is_some_and(|at| at <= now) {
            let full = reports.begin(&desk, report, now);
            telling.push(tell(desk.dispatcher.clone(), full, details));
        }
        if desk.is_cleared() && !reports.is_in_flight {
            return;
        }
        let look_at = desk.changes_at().filter(|at| *at > now);
        let news_at = news_at.filter(|at| *at > now);
        let look_at = look_at
            .into_iter()
            .chain(news_at)
            .fold(reports.refresh_at, Instant::min);
        tokio::select! {
            biased;
            _ = closed.wait_for(|closed| *closed) => return desk.stop(),
            _ = stopping.wait_for(|stopping| *stopping), if !is_stopping => {
                is_stopping = true;
                desk.stop();
            }
            taken = inbox.next_many(&mut items, ITEMS_MAX) => {
                if taken == 0 {
                    return desk.stop();
                }
                let now = Instant::now();
                for item in items.drain(..) {
                    if let InboxItem::Message(message) = item {
                        desk.receive(message, now);
                    }
                }
            }
            heard = telling.next() => {
                reports.is_in_flight = false;
                for answer in heard {
                    reports.on_answer(&desk, answer);
                }
            }
            // Another dispatcher knows nothing yet.
            change = dispatchers.next() => match change {
                Some(_) => reports.told = None,
                None => return desk.stop(),
            },
            () = desk.changed.notified() => {}
            () = sleep_until(look_at) => reports.refresh_if_due(Instant::now()),
        }
    }
}

/// What a worker has reported to its dispatcher, and when the next report is due.
struct Reports {
    /// The last report; `None` if a full report is due.
    told: Option<Report>,
    details: Details,
    told_at: Instant,
    /// Whether a report awaits its answer.
    is_in_flight: bool,
    /// Whether the dispatcher's last answer asked for free workers.
    is_wanted: bool,
    /// Until then, full reports are more frequent: peers may learn late that a previous worker of this node has gone, and forget this worker with it.
    new_until: Instant,
    /// When the next full report is due.
    refresh_at: Instant,
}

impl Reports {
    fn new() -> Self {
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
    fn due_at(&self, desk: &Desk, report: &Report, now: Instant) -> Option<Instant> {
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
    fn begin(&mut self, desk: &Desk, report: Report, now: Instant) -> Report {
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

    fn on_answer(&mut self, desk: &Arc<Desk>, answer: Option<Answer>) {
        match answer {
            Some(Answer::Noted { lost, is_wanted }) => {
                desk.lose(&lost);
                self.is_wanted = is_wanted;
            }
            _ => self.told = None,
        }
    }

    fn refresh_if_due(&mut self, now: Instant) {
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
async fn tell(dispatcher: Channel, report: Report, details: Details) -> Option<Answer> {
    super::ask(&dispatcher, &Query::Report(report, details)).await
}
