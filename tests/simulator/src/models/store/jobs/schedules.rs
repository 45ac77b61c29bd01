//! State checks on the schedules: each entry accounts for exactly the times that it passes, and skips a run only for a cause.

use std::collections::BTreeMap;

use rolecast_kept::simulated::inspection::{RoleView, ScheduleView};
use rolecast_kept::{Message, SCHEDULE_HEADER, SCHEDULED_FOR_HEADER, parse_time};

use super::entries::{Change, Job, work_in};
use super::{DEFAULT, SCHEDULES};

/// When the clocks go back, a schedule remembers which times have run in no more than so many separate spans.
const SPANS_MAX: u32 = 8;

#[derive(Default)]
pub(super) struct Schedules([Schedule; 2]);

#[derive(Debug, Default)]
struct Schedule {
    /// The times that have submitted a job.
    times_ms: Vec<u64>,
    last_position: Option<u64>,
    has_gone_back: bool,
    /// How many entries may have begun a span.
    breaks: u32,
}

impl Schedules {
    pub(super) fn on_entry(
        &mut self,
        change: &Change,
        view: &RoleView,
        stored: &[(u64, Message)],
        jobs: &BTreeMap<u64, Job>,
    ) {
        for (index, (name, every_ms)) in SCHEDULES.into_iter().enumerate() {
            let pair = change
                .before
                .schedules
                .get(name)
                .zip(view.schedules.get(name));
            let Some((before, after)) = pair.filter(|(before, after)| before != after) else {
                continue;
            };
            let own = &mut self.0[index];
            let run = stored.iter().find_map(|(position, message)| {
                let headers = message.headers();
                let time_ms = parse_time(headers.get(SCHEDULED_FOR_HEADER)?)?;
                (headers.get(SCHEDULE_HEADER) == Some(name)).then_some((*position, time_ms))
            });
            // The leader may not have known of a later change.
            let last = own
                .last_position
                .filter(|at| jobs[at].work[DEFAULT].changed_ms < change.proposed_ms);
            let last = last.map(|at| work_in(&change.before, DEFAULT, at));
            let is_blocked =
                last.map(|last| index == 0 && (last.is_pending || last.open.is_some()));
            let overlaps = after.skips.overlapping > before.skips.overlapping;
            let is_right =
                own.is_accounted(before, after, every_ms, run.map(|(_, time_ms)| time_ms))
                    && if run.is_some() {
                        is_blocked != Some(true)
                    } else {
                        !overlaps || is_blocked != Some(false)
                    };
            assert!(
                is_right,
                "the schedule {name} goes from {before:?} to {after:?} with the job {run:?}; its last job is {last:?}; {own:?}"
            );
            own.has_gone_back |= after.cursor_ms < before.cursor_ms;
            own.breaks +=
                u32::from(after.skips.missed > before.skips.missed || run.is_none() && !overlaps);
            if let Some((position, time_ms)) = run {
                own.last_position = Some(position);
                own.times_ms.push(time_ms);
            }
        }
    }
}

impl Schedule {
    /// Whether an entry's counts fit the times that it has passed, and the time of its job if it has one.
    fn is_accounted(
        &self,
        before: &ScheduleView,
        after: &ScheduleView,
        every_ms: u64,
        time_ms: Option<u64>,
    ) -> bool {
        let runs = u64::from(time_ms.is_some());
        let is_repeated = time_ms.is_some_and(|ms| self.times_ms.contains(&ms));
        if after.runs != before.runs + runs || is_repeated && self.breaks + 1 < SPANS_MAX {
            return false;
        }
        if self.has_gone_back || after.cursor_ms < before.cursor_ms {
            return true;
        }
        let latest = (after.cursor_ms - 1) / every_ms;
        let passed = latest - (before.cursor_ms - 1) / every_ms;
        runs + after.skips.total() - before.skips.total() == passed
            && after.skips.paused - before.skips.paused == if before.is_paused { passed } else { 0 }
            && time_ms.is_none_or(|ms| ms == latest * every_ms)
    }
}
