//! How far a schedule has come by the wall clock, which may jump in either direction.
//!
//! A cursor marks the time up to which every scheduled run has either submitted a job or been counted as skipped. When the clocks go back, so does the cursor.
//! The spans of time whose runs were handled are remembered separately, and those runs are never due again.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::canary::planted;
use crate::schedule::{Run, ScheduleSkips};
use crate::timetable::{Passed, Timetable};

/// The most spans that are remembered. Each outage that misses a run, and each jump of the clocks, begins a span.
const SPANS_MAX: usize = 8;
/// How many jumps back can be undone.
const RETURNS_MAX: usize = 4;

/// The progress of one schedule. Times are milliseconds since 1970, and the fields are a format on disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Progress {
    /// The first millisecond that has not been looked at.
    pub(crate) cursor_ms: u64,
    /// The first run from the cursor on that has not been handled.
    pub(crate) next_ms: Option<u64>,
    pub(crate) is_paused: bool,
    /// The spans whose runs were handled. They are in ascending order, and do not touch.
    spans: Vec<Range<u64>>,
    /// Where the cursor was before each jump back. When the clocks pass such a point again, the runs before it do not count as missed.
    returns_ms: Vec<u64>,
    pub(crate) runs: u64,
    pub(crate) skips: ScheduleSkips,
    /// A job before the last one that was unfinished when that was submitted.
    pub(crate) earlier: Option<Run>,
    /// Whether the last job that is known to have ended had failed, as of the last submission.
    pub(crate) had_failed: bool,
    /// Whether a run was skipped because the last job was unfinished.
    pub(crate) is_held_up: bool,
}

impl Progress {
    /// Advances the cursor past `now_ms`. Returns the latest run that is due, for the caller to [record](Self::remember), and counts the earlier runs as skipped.
    pub(crate) fn pass(&mut self, timetable: &Timetable, now_ms: u64) -> Option<Due> {
        let until = now_ms.saturating_add(1);
        let reached = self.returns_ms.iter().filter(|ms| **ms <= until);
        let from = reached.copied().fold(self.cursor_ms, u64::max);
        self.returns_ms.retain(|ms| *ms > until);
        let mut passed = Passed::default();
        let mut cursor_ms = from;
        let spans = self.spans.iter().filter(|span| span.start < until);
        // This counts the times between the spans. The empty span adds those after the last one.
        for span in spans.chain([&(until..until)]) {
            let own = timetable.between(cursor_ms.saturating_sub(1), span.start.saturating_sub(1));
            passed.count += own.count;
            // A time before a remembered one is not the latest.
            passed.latest_ms = own.latest_ms.filter(|_| span.is_empty());
            cursor_ms = cursor_ms.max(span.end);
        }
        self.move_to(timetable, from.max(until));
        if self.is_paused {
            self.skips.paused += passed.count;
            return None;
        }
        let missed = passed.count - u64::from(passed.latest_ms.is_some());
        self.skips.missed += missed;
        let time_ms = passed.latest_ms?;
        // Missed times stay outside the span, so that they can still run if the clocks go back.
        let start = if missed == 0 { from } else { time_ms };
        Some(Due {
            time_ms,
            span: start..until,
        })
    }

    /// Records that a run has submitted a job, or was skipped because the previous job was unfinished.
    pub(crate) fn remember(&mut self, Due { mut span, .. }: Due) {
        if planted!(ForgetsScheduledRuns) {
            return;
        }
        self.spans.retain(|own| {
            let is_apart = own.end < span.start || span.end < own.start;
            if !is_apart {
                span = own.start.min(span.start)..own.end.max(span.end);
            }
            is_apart
        });
        let index = self.spans.partition_point(|own| own.start < span.start);
        self.spans.insert(index, span);
        if self.spans.len() > SPANS_MAX {
            // Joining spans that lie ahead would suppress the times between them.
            if self.spans[1].start < self.cursor_ms {
                self.spans[1].start = self.spans[0].start;
                self.spans.remove(0);
            } else {
                self.spans.pop();
            }
        }
    }

    /// Follows clocks that have gone back.
    pub(crate) fn go_back(&mut self, timetable: &Timetable, now_ms: u64) {
        if self.returns_ms.len() == RETURNS_MAX {
            self.returns_ms.remove(0);
        }
        self.returns_ms.push(self.cursor_ms);
        self.move_to(timetable, now_ms + 1);
    }

    fn move_to(&mut self, timetable: &Timetable, cursor_ms: u64) {
        self.cursor_ms = cursor_ms;
        self.next_ms = self.first_from(timetable, cursor_ms);
    }

    /// Switches to another timetable. Spans ahead of the cursor, which a wrong clock has left, do not apply to it.
    pub(crate) fn change_to(&mut self, timetable: &Timetable) {
        let cursor_ms = self.cursor_ms;
        self.spans.retain_mut(|span| {
            span.end = span.end.min(cursor_ms);
            !span.is_empty()
        });
        self.move_to(timetable, cursor_ms);
    }

    /// The first run from `from_ms` on that has not been handled.
    pub(crate) fn first_from(&self, timetable: &Timetable, from_ms: u64) -> Option<u64> {
        let mut next_ms = timetable.after(from_ms.saturating_sub(1))?;
        for span in &self.spans {
            if span.contains(&next_ms) {
                next_ms = timetable.after(span.end - 1)?;
            }
        }
        Some(next_ms)
    }
}

/// The latest run that is due.
pub(crate) struct Due {
    pub(crate) time_ms: u64,
    /// The span around this run in which no other run was missed.
    span: Range<u64>,
}
