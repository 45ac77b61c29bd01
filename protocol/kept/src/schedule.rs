//! Schedules as clients see them: what one consists of, how it is changed, and what it has done.

use bytes::Bytes;
use rolecast_membership::{NodeId, RoleName};
use rolecast_protocol::Headers;
use rolecast_queue::JobStatus;
use serde::{Deserialize, Serialize};

use crate::message::{JobOptions, Kind, Message, Properties};
use crate::timetable::{Timing, format_time};

/// The header with the name of the schedule that has submitted a job.
pub const SCHEDULE_HEADER: &str = "schedule";
/// The header with the time for which a job was scheduled; see [`format_time`].
pub const SCHEDULED_FOR_HEADER: &str = "scheduled-for";
/// The longest payload of a schedule. Every keeper has it in memory.
pub const SCHEDULE_BYTES_MAX: usize = 64 << 10;
const NAME_BYTES_MAX: usize = 128;

/// What a schedule submits, and when. Its fields are a format on disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScheduleSpec {
    /// The queue of its jobs.
    pub queue: RoleName,
    /// Its times.
    pub timing: Timing,
    /// The payload of its jobs.
    pub payload: Bytes,
    /// Their encoded headers, with their group and their timeout.
    pub headers: String,
    /// Their options.
    pub job: JobOptions,
    /// Their time to live.
    pub ttl_ms: u64,
    /// Whether all runs that an outage has missed are skipped. Otherwise the latest one runs late.
    pub skips_missed: bool,
    /// Whether a job is submitted while the one before is unfinished.
    pub overlaps: bool,
}

/// A client's request about one schedule.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScheduleRequest {
    /// The schedule.
    pub name: String,
    /// What to do.
    pub change: ScheduleChange,
    /// If set, a schedule of another queue is refused. A gateway has checked its client's right to this one.
    pub only_for: Option<RoleName>,
}

/// What can be done to a schedule. Each may be repeated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ScheduleChange {
    /// Creates the schedule, or replaces one of the same queue. One that is paused stays so.
    Set(Box<ScheduleSpec>),
    /// Pauses the schedule, or with `false` resumes it.
    Pause(bool),
    /// Submits one extra job. The number is a nonce, so a repeated request submits no second job.
    RunNow(u64),
    /// Removes the schedule, and leaves its jobs.
    Remove,
}

/// What has become of a request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ScheduleReply {
    /// The schedule was set, paused or resumed, and has this status.
    Changed(Box<ScheduleStatus>),
    /// The schedule was already as asked.
    Unchanged(Box<ScheduleStatus>),
    /// The further job has this ticket.
    Submitted(JobTicket),
    /// The schedule is gone.
    Removed,
    /// Nothing was done: there is no such schedule.
    Missing,
    /// Nothing was done: it belongs to a queue to which the client may not send.
    Foreign,
    /// Nothing was done: its job with this ticket is unfinished.
    Unfinished(JobTicket),
    /// Nothing was done, for this reason.
    Invalid(String),
}

/// The parts of a job's [ticket](crate::Ticket).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobTicket {
    /// The job's queue.
    pub queue: RoleName,
    /// Its position there.
    pub position: u64,
    /// When it was stored, unless the store has forgotten that.
    pub stored_ms: Option<u64>,
}

/// Which schedules a client wants to see, among those of the queues to which it may send.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ScheduleSelection {
    /// The one with this name.
    Named(String),
    /// At most so many of those whose names sort after this text.
    After(String, usize),
    /// The first of those that are in trouble.
    Troubled,
    /// The first of those that run on [other days than under cron](Timing::is_unlike_cron).
    UnlikeCron,
}

/// A schedule, and what it has done.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScheduleStatus {
    /// Its name.
    pub name: String,
    /// What the schedule submits, and when.
    pub spec: ScheduleSpec,
    /// Whether it is paused.
    pub is_paused: bool,
    /// The times of the next three runs, or of only one in a list. A paused schedule has none.
    pub next_ms: Vec<u64>,
    /// How many runs have submitted a job.
    pub runs: u64,
    /// How many runs were skipped.
    pub skips: ScheduleSkips,
    /// Its last job, with the status unless the store has forgotten that.
    pub last: Option<(Run, Option<JobStatus>)>,
    /// The time for the ticket of that job.
    pub last_stored_ms: Option<u64>,
    /// What an operator should look into.
    pub trouble: Option<ScheduleTrouble>,
}

/// A job that a schedule has submitted. Its fields are a format on disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Run {
    /// Its queue.
    pub queue: RoleName,
    /// Its position there.
    pub position: u64,
    /// The time for which it was scheduled.
    pub time_ms: u64,
}

/// How many of a schedule's runs were skipped, by cause.
// The fields are a format on disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ScheduleSkips {
    /// The keepers were away, or their store was full.
    pub missed: u64,
    /// The previous job was still waiting or running.
    pub overlapping: u64,
    /// The schedule was paused. These are counted when it is resumed or changed.
    pub paused: u64,
    /// The queue was at a limit.
    pub refused: u64,
}

/// Why a schedule does not get its work done.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum ScheduleTrouble {
    /// The schedule's latest job that has ended an attempt has failed.
    Failing,
    /// The schedule's last job waits in a queue without workers, or has expired before one took it.
    NoWorker,
    /// The queue was at a limit at the last run.
    Refused,
    /// The schedule's last job has been unfinished for a quarter of an hour, and later times were skipped for it.
    Overrunning,
}

impl ScheduleSkips {
    /// Each cause, as metrics name it, with its count.
    #[must_use]
    pub fn by_cause(&self) -> [(&'static str, u64); 4] {
        [
            ("missed", self.missed),
            ("overlapping", self.overlapping),
            ("paused", self.paused),
            ("refused", self.refused),
        ]
    }

    /// Their sum.
    #[must_use]
    pub fn total(&self) -> u64 {
        let counts = self.by_cause().into_iter().map(|(_, count)| count);
        counts.fold(0, u64::saturating_add)
    }

    /// The skips since an earlier count.
    pub(crate) fn since(self, earlier: Self) -> Self {
        ScheduleSkips {
            missed: self.missed.saturating_sub(earlier.missed),
            overlapping: self.overlapping.saturating_sub(earlier.overlapping),
            paused: self.paused.saturating_sub(earlier.paused),
            refused: self.refused.saturating_sub(earlier.refused),
        }
    }
}

impl ScheduleTrouble {
    /// Its name in JSON and in metrics.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            ScheduleTrouble::Failing => "failing",
            ScheduleTrouble::NoWorker => "no-worker",
            ScheduleTrouble::Refused => "refused",
            ScheduleTrouble::Overrunning => "overrunning",
        }
    }
}

/// Checks the name of a schedule.
///
/// # Errors
/// A sentence that says what is wrong with it.
pub fn check_schedule_name(name: &str) -> Result<(), String> {
    let is_allowed = |own: char| !own.is_whitespace() && !own.is_control() && own != '*';
    // A path of a URL cannot carry these two.
    let is_step = matches!(name, "." | "..");
    if (1..=NAME_BYTES_MAX).contains(&name.len()) && name.chars().all(is_allowed) && !is_step {
        return Ok(());
    }
    let shown: String = name.chars().take(NAME_BYTES_MAX).collect();
    Err(format!(
        "{shown:?} is not a schedule's name, which has 1 to {NAME_BYTES_MAX} bytes, and no spaces or '*'"
    ))
}

impl ScheduleSpec {
    /// Checks all but its queue and its timing.
    ///
    /// # Errors
    /// A sentence that says what is wrong.
    pub fn check(&self, name: &str) -> Result<(), String> {
        check_schedule_name(name)?;
        if self.payload.len() > SCHEDULE_BYTES_MAX {
            return Err(format!(
                "the payload of a schedule has at most {SCHEDULE_BYTES_MAX} bytes: let its jobs fetch larger data"
            ));
        }
        if self.ttl_ms == 0 {
            return Err("the time to live is at least a millisecond".to_owned());
        }
        self.job_headers(name, 0).map(drop)
    }

    /// The job for one run. `id` may be empty.
    pub(crate) fn job_for(&self, name: &str, origin: NodeId, time_ms: u64, id: &str) -> Message {
        let headers = self.job_headers(name, time_ms);
        let properties = Properties {
            origin,
            kind: Kind::Job(self.job),
            ttl_ms: self.ttl_ms,
            delay_ms: 0,
            id,
            key: "",
            // They were checked with a time of the same length.
            headers: headers.as_ref().map_or(&self.headers, Headers::encoded),
        };
        Message::new(&properties, &self.payload)
    }

    fn job_headers(&self, name: &str, time_ms: u64) -> Result<Headers, String> {
        let headers = Headers::decode(self.headers.as_bytes());
        let mut headers = headers.ok_or("the headers are malformed")?;
        let time = format_time(time_ms, self.timing.zone());
        for (header, value) in [(SCHEDULE_HEADER, name), (SCHEDULED_FOR_HEADER, &time)] {
            if headers.get(header).is_some() {
                return Err(format!("a schedule sets the header {header} itself"));
            }
            let inserted = headers.insert(header, value);
            inserted.map_err(|error| format!("{error}, with the two that a schedule adds"))?;
        }
        Ok(headers)
    }

    /// A generous estimate of the schedule's size in a checkpoint.
    pub(crate) fn checkpoint_bytes(&self, name: &str) -> u64 {
        let timing = match &self.timing {
            Timing::Cron { expression, zone } => expression.len() + zone.len(),
            Timing::Every(_) => 0,
        };
        let texts = name.len() + 3 * self.queue.as_str().len() + self.headers.len() + timing;
        (texts + self.payload.len() + FIXED_BYTES) as u64
    }
}

/// The origin, the options, the counts, and as many spans as a schedule remembers.
const FIXED_BYTES: usize = 384;
