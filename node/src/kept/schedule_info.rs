//! What is known of a schedule.

use std::ops::Range;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use rolecast_kept::{
    GROUP_HEADER, SCHEDULED_FOR_HEADER, ScheduleSkips, ScheduleStatus, ScheduleTrouble,
    TIMEOUT_HEADER, Timing, format_time, parse_time,
};
use rolecast_membership::RoleName;
use rolecast_queue::{BackOff, JobStatus};

use super::consumer::millis;
use super::ticket_id;
use crate::{Headers, Job};

/// A schedule, and what it has done; see [`Submit::schedule`](crate::Submit::schedule).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ScheduleInfo {
    /// Its name.
    pub name: String,
    /// The queue of its jobs.
    pub queue: RoleName,
    /// Its cron expression, unless it has an interval.
    pub cron: Option<String>,
    /// Its interval, unless it has a cron expression.
    pub every: Option<Duration>,
    /// Its time zone.
    pub zone: String,
    /// The payload of its jobs.
    pub payload: Bytes,
    /// The headers of its jobs, without `schedule` and `scheduled-for`.
    pub headers: Headers,
    /// Their priority.
    pub priority: u8,
    /// How often each job is tried, unless the consumer decides.
    pub attempts: Option<u32>,
    /// The first and the longest pause between attempts, unless the consumer decides.
    pub back_off: Option<Range<Duration>>,
    /// The time within which each job has to be done.
    pub timeout: Option<Duration>,
    /// Their group.
    pub group: Option<String>,
    /// Their time to live.
    pub time_to_live: Duration,
    /// See [`SetSchedule::skip_missed`](crate::SetSchedule::skip_missed).
    pub skips_missed: bool,
    /// See [`SetSchedule::overlap`](crate::SetSchedule::overlap).
    pub overlaps: bool,
    /// Whether it is paused.
    pub is_paused: bool,
    /// The times of its next three runs, or only of the next run in a list of schedules. Empty while it is paused.
    pub next: Vec<SystemTime>,
    /// How many scheduled runs have submitted a job.
    pub runs: u64,
    /// How many scheduled runs were skipped, by cause.
    pub skips: ScheduleSkips,
    /// Its last job, which may come from [`run_now`](crate::Schedule::run_now).
    pub last: Option<ScheduledJob>,
    /// What an operator should look into.
    pub trouble: Option<ScheduleTrouble>,
    /// Says why its expression is due on other days than under cron or Quartz, if it is.
    pub warning: Option<String>,
}

/// A job that a schedule has submitted.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ScheduledJob {
    /// The time for which it was scheduled.
    pub time: SystemTime,
    /// The text for [`Node::ticket`](crate::Node::ticket).
    pub ticket: String,
    /// Where it is in its lifecycle; `None` if the store no longer knows.
    pub status: Option<JobStatus>,
}

impl ScheduleInfo {
    pub(super) fn new(status: ScheduleStatus) -> Self {
        let spec = status.spec;
        let stored = Headers::decode(spec.headers.as_bytes()).unwrap_or_default();
        let mut headers = Headers::new();
        for (name, value) in &stored {
            if ![GROUP_HEADER, TIMEOUT_HEADER].contains(&name) {
                let inserted = headers.insert(name, value);
                inserted.expect("a part of valid headers is valid");
            }
        }
        let timeout_ms = stored.get(TIMEOUT_HEADER).and_then(|ms| ms.parse().ok());
        let warning = spec.timing.warning().map(str::to_owned);
        let zone = spec.timing.zone().to_owned();
        let (cron, every) = match spec.timing {
            Timing::Cron { expression, .. } => (Some(expression), None),
            Timing::Every(ms) => (None, Some(Duration::from_millis(ms))),
        };
        ScheduleInfo {
            name: status.name,
            queue: spec.queue,
            cron,
            every,
            zone,
            payload: spec.payload,
            headers,
            priority: spec.job.priority,
            attempts: spec.job.attempts,
            back_off: spec.job.back_off.map(BackOff::pauses),
            timeout: timeout_ms.map(Duration::from_millis),
            group: stored.get(GROUP_HEADER).map(str::to_owned),
            time_to_live: Duration::from_millis(spec.ttl_ms),
            skips_missed: spec.skips_missed,
            overlaps: spec.overlaps,
            is_paused: status.is_paused,
            next: status.next_ms.into_iter().map(time_at).collect(),
            runs: status.runs,
            skips: status.skips,
            last: status.last.map(|(run, job)| ScheduledJob {
                time: time_at(run.time_ms),
                ticket: ticket_id(&run.queue, run.position, status.last_stored_ms),
                status: job,
            }),
            trouble: status.trouble,
            warning,
        }
    }

    /// Writes a time as the clocks of its zone show it, in RFC 3339: `2027-03-28T03:00:00+02:00`.
    #[must_use]
    pub fn local_time(&self, time: SystemTime) -> String {
        let since_1970 = time.duration_since(UNIX_EPOCH).unwrap_or_default();
        format_time(millis(since_1970), &self.zone)
    }
}

impl Job {
    /// The time for which a [schedule](crate::Submit::schedule) has submitted it, which is the same on every attempt.
    ///
    /// The header `scheduled-for` has that time in the schedule's zone, and the header `schedule` has the schedule's name.
    #[must_use]
    pub fn scheduled_for(&self) -> Option<SystemTime> {
        parse_time(self.headers().get(SCHEDULED_FOR_HEADER)?).map(time_at)
    }
}

fn time_at(unix_ms: u64) -> SystemTime {
    let time = UNIX_EPOCH.checked_add(Duration::from_millis(unix_ms));
    time.unwrap_or(UNIX_EPOCH)
}
