//! Schedules, and their last jobs.

use rolecast::{ScheduleInfo, ScheduleTrouble, ScheduleUpdate};
use schemars::JsonSchema;
use serde::Serialize;

use super::jobs::Progress;
use super::ms;
use super::values::{HeaderObject, Payload};

/// A schedule, and what it has done. Its times are in RFC 3339, with the offset of its zone.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct Schedule {
    #[schemars(extend("const" = "schedule"))]
    pub(crate) event: &'static str,
    pub(crate) name: String,
    pub(crate) queue: String,
    /// Its cron expression, unless it has an interval.
    pub(crate) cron: Option<String>,
    /// Its interval, unless it has a cron expression.
    pub(crate) every_ms: Option<u64>,
    /// The time zone of the cron expression.
    pub(crate) zone: String,
    pub(crate) headers: HeaderObject,
    #[serde(flatten)]
    pub(crate) payload: Payload,
    pub(crate) priority: u8,
    /// The maximum number of attempts for each job.
    pub(crate) attempts: Option<u32>,
    /// The first and the longest pause between attempts.
    pub(crate) back_off_ms: Option<Vec<u64>>,
    /// The time after which an unfinished job becomes a dead letter.
    pub(crate) timeout_ms: Option<u64>,
    /// The message group of the jobs.
    pub(crate) group: Option<String>,
    /// The time to live of its jobs.
    pub(crate) keep_ms: u64,
    /// Whether a run that is a minute or more late is skipped.
    pub(crate) skip_missed: bool,
    /// Whether a job is submitted even while the previous job is unfinished.
    pub(crate) overlap: bool,
    pub(crate) paused: bool,
    /// The next three run times, or only the first in a list of schedules. Empty while the schedule is paused.
    pub(crate) next: Vec<String>,
    /// The number of scheduled runs that have submitted a job.
    pub(crate) runs: u64,
    pub(crate) skips: ScheduleSkips,
    /// Its last job.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) last: Option<ScheduledJob>,
    /// `failing`, `no-worker`, `overrunning` or `refused`, if an operator should look into it.
    pub(crate) trouble: Option<&'static str>,
    /// Why the cron expression is due on other days than under cron or Quartz.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) warning: Option<String>,
    /// In the response to a change: false if the schedule was already as requested.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) changed: Option<bool>,
}

/// The number of scheduled runs that were skipped, by cause.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct ScheduleSkips {
    /// The keepers were unavailable, or their store was full.
    missed: u64,
    /// The previous job was still waiting or running.
    overlapping: u64,
    /// The schedule was paused. These runs are counted only when the schedule is resumed or changed.
    paused: u64,
    /// The queue was at a limit.
    refused: u64,
}

/// A job that a schedule has submitted. It has no `phase` if the store no longer knows that.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct ScheduledJob {
    /// The time for which it was scheduled.
    pub(crate) time: String,
    pub(crate) ticket: String,
    #[serde(flatten)]
    pub(crate) progress: Option<Progress>,
}

/// Schedules, by name.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct Schedules {
    pub(crate) schedules: Vec<Schedule>,
    /// If there is another page, pass this as `after` to get it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) next: Option<String>,
}

impl From<&ScheduleInfo> for Schedule {
    fn from(info: &ScheduleInfo) -> Self {
        let last = info.last.as_ref().map(|last| ScheduledJob {
            time: info.local_time(last.time),
            ticket: last.ticket.clone(),
            progress: last.status.as_ref().map(Progress::from),
        });
        Schedule {
            event: "schedule",
            name: info.name.clone(),
            queue: info.queue.to_string(),
            cron: info.cron.clone(),
            every_ms: info.every.map(ms),
            zone: info.zone.clone(),
            headers: HeaderObject(info.headers.clone()),
            payload: Payload::new(&info.payload),
            priority: info.priority,
            attempts: info.attempts,
            back_off_ms: (info.back_off.as_ref()).map(|own| vec![ms(own.start), ms(own.end)]),
            timeout_ms: info.timeout.map(ms),
            group: info.group.clone(),
            keep_ms: ms(info.time_to_live),
            skip_missed: info.skips_missed,
            overlap: info.overlaps,
            paused: info.is_paused,
            next: Vec::from_iter(info.next.iter().map(|time| info.local_time(*time))),
            runs: info.runs,
            skips: ScheduleSkips {
                missed: info.skips.missed,
                overlapping: info.skips.overlapping,
                paused: info.skips.paused,
                refused: info.skips.refused,
            },
            last,
            trouble: info.trouble.map(ScheduleTrouble::as_str),
            warning: info.warning.clone(),
            changed: None,
        }
    }
}

impl From<&ScheduleUpdate> for Schedule {
    fn from(update: &ScheduleUpdate) -> Self {
        Schedule {
            changed: Some(update.is_changed),
            ..Schedule::from(&update.schedule)
        }
    }
}
