//! Schedules: kept jobs that the keepers submit at recurring times.

use std::collections::BTreeMap;
use std::fmt;
use std::future::IntoFuture;
use std::time::Duration;

use rolecast_kept::{
    DEFAULT_ZONE, GROUP_HEADER, Query, Reply, ScheduleChange, ScheduleReply, ScheduleRequest,
    ScheduleSelection, ScheduleSpec, TIMEOUT_HEADER, Timing, check_schedule_name, sender_id,
};
use rolecast_membership::{Right, RoleName};

use super::client::{self, checked_role};
use super::consumer::millis;
use super::options::check_name;
use super::{KeptError, KeptTicket, ScheduleInfo, ticket_id};
use crate::node::layer::{BoxFuture, Core};
use crate::{Headers, Node, Submit};

/// The time to live of a schedule's jobs, unless it sets one. A dead letter outlasts a weekend.
const DEFAULT_TIME_TO_LIVE: Duration = Duration::from_secs(7 * 24 * 3_600);

impl Submit {
    /// Lets the [keepers](crate::NodeBuilder::store) submit this job at recurring times, as a [kept job](Submit::keep), until the schedule with this name is removed.
    ///
    /// Setting the same schedule again changes nothing, so every instance of a program can do that when it starts.
    /// Every scheduled run either submits exactly one job or is [counted as skipped](ScheduleInfo::skips), whatever fails.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use rolecast::{MeshSecret, Node};
    /// # let directory = tempfile::tempdir()?;
    /// # let builder = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0");
    /// # let node = builder.elector(1, 1).store(directory.path()).start().await?;
    /// let report = node.queue("report").submit("all shops").attempts(12);
    /// report.schedule("nightly").cron("0 3 * * *").zone("Europe/Amsterdam").await?;
    /// node.schedule("nightly").run_now().await?;
    ///
    /// let mut jobs = node.worker("report").await?;
    /// let job = jobs.next().await.ok_or("the node is up")?;
    /// assert!(job.scheduled_for().is_some());
    /// job.done("").await?;
    /// # node.shutdown().await;
    /// # Ok(())
    /// # }
    /// ```
    pub fn schedule(self, name: impl Into<String>) -> SetSchedule {
        SetSchedule {
            job: self,
            name: name.into(),
            cron: None,
            zone: None,
            every: None,
            time_to_live: DEFAULT_TIME_TO_LIVE,
            group: None,
            skips_missed: false,
            overlaps: false,
            only_for: None,
        }
    }
}

/// A schedule to be created or replaced, to be awaited; see [`Submit::schedule`]. It needs either [`cron`](Self::cron) or [`every`](Self::every).
///
/// Dropped before it resolved, the schedule may or may not be set.
#[must_use = "nothing is scheduled before this is awaited"]
pub struct SetSchedule {
    job: Submit,
    name: String,
    cron: Option<String>,
    zone: Option<String>,
    every: Option<Duration>,
    time_to_live: Duration,
    group: Option<String>,
    skips_missed: bool,
    overlaps: bool,
    only_for: Option<RoleName>,
}

/// A schedule that was set, paused or resumed.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ScheduleUpdate {
    /// The schedule, with its next three times.
    pub schedule: ScheduleInfo,
    /// False if the schedule was already in this state. That includes a change that was repeated because its first reply was lost.
    pub is_changed: bool,
}

impl SetSchedule {
    /// Runs at the times of a cron expression, such as `0 3 * * MON-FRI`, `*/15 * * * *` or `@daily`. With six fields, the first is the second.
    pub fn cron(mut self, expression: impl Into<String>) -> Self {
        self.cron = Some(expression.into());
        self
    }

    /// Reads the expression in a time zone, such as `Europe/Amsterdam`, instead of UTC. A fixed time runs once also on the days on which the clocks change.
    pub fn zone(mut self, zone: impl Into<String>) -> Self {
        self.zone = Some(zone.into());
        self
    }

    /// Runs at an interval of whole seconds, which is counted from 1970: every hour means on the hour.
    pub fn every(mut self, interval: Duration) -> Self {
        self.every = Some(interval);
        self
    }

    /// Sets the time to live of each job and its result, in place of seven days.
    pub fn keep(mut self, time_to_live: Duration) -> Self {
        self.time_to_live = time_to_live;
        self
    }

    /// Gives the jobs a [group](crate::KeptSubmit::group).
    pub fn group(mut self, group: impl Into<String>) -> Self {
        self.group = Some(group.into());
        self
    }

    /// Skips a run that is a minute late or more. By default, the last run that was missed in an outage is made up.
    pub fn skip_missed(mut self) -> Self {
        self.skips_missed = true;
        self
    }

    /// Submits a job even while the previous job is waiting or running. By default, that run is skipped.
    pub fn overlap(mut self) -> Self {
        self.overlaps = true;
        self
    }

    /// See [`Schedule::only_for`].
    pub(crate) fn only_for(mut self, queue: RoleName) -> Self {
        self.only_for = Some(queue);
        self
    }

    /// Validates the schedule, without asking the keepers.
    ///
    /// # Errors
    /// A name, the times or the job are invalid.
    pub(crate) fn check(&self) -> Result<(), KeptError> {
        self.spec().map(drop)
    }

    fn spec(&self) -> Result<ScheduleSpec, KeptError> {
        let job = &self.job;
        let queue = checked_role(&job.queue.core, &job.queue.name, Right::Send)?;
        if job.deadline.is_some() {
            return Err(KeptError::invalid(
                "a scheduled job has no deadline: `keep` says how long it waits",
            ));
        }
        if job.timeout.is_some_and(|timeout| millis(timeout) == 0) {
            return Err(KeptError::invalid(
                "with a `timeout` of zero, no job could be done",
            ));
        }
        check_name("group", self.group.as_deref()).map_err(KeptError::invalid)?;
        let spec = ScheduleSpec {
            queue,
            timing: self.timing().map_err(KeptError::invalid)?,
            payload: job.payload.clone(),
            headers: self.headers()?.encoded().to_owned(),
            job: rolecast_kept::JobOptions {
                attempts: job.attempts,
                back_off: job.back_off.as_deref().copied(),
                priority: job.priority,
            },
            ttl_ms: millis(self.time_to_live),
            skips_missed: self.skips_missed,
            overlaps: self.overlaps,
        };
        spec.check(&self.name).map_err(KeptError::invalid)?;
        Ok(spec)
    }

    fn timing(&self) -> Result<Timing, String> {
        match (self.cron.as_deref(), self.every, self.zone.as_deref()) {
            (Some(cron), None, zone) => Timing::cron(cron, zone.unwrap_or(DEFAULT_ZONE)),
            (None, Some(every), None) => Timing::every(millis(every)),
            (None, Some(_), Some(_)) => {
                Err("an interval has no time zone: for a time of day, use `cron`".to_owned())
            }
            _ => Err("a schedule needs either `cron` or `every`".to_owned()),
        }
    }

    /// The job's headers. They are sorted, so that schedules compare equal in whatever order the headers were set.
    fn headers(&self) -> Result<Headers, KeptError> {
        let timeout_ms = self.job.timeout.map(|timeout| millis(timeout).to_string());
        let mut sorted = BTreeMap::from_iter(self.job.headers.get()?.iter());
        sorted.extend(self.group.as_deref().map(|group| (GROUP_HEADER, group)));
        sorted.extend(timeout_ms.as_deref().map(|ms| (TIMEOUT_HEADER, ms)));
        let mut headers = Headers::new();
        for (name, value) in sorted {
            headers.insert(name, value)?;
        }
        Ok(headers)
    }
}

impl IntoFuture for SetSchedule {
    type Output = Result<ScheduleUpdate, KeptError>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let change = ScheduleChange::Set(Box::new(self.spec()?));
            let schedule = Schedule {
                core: self.job.queue.core,
                name: self.name,
                only_for: self.only_for,
            };
            schedule.update(change).await
        })
    }
}

impl fmt::Debug for SetSchedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SetSchedule")
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}

impl Node {
    /// A handle on the schedule with this name. [`Submit::schedule`] creates one.
    #[must_use]
    pub fn schedule(&self, name: impl Into<String>) -> Schedule {
        Schedule {
            core: self.core(),
            name: name.into(),
            only_for: None,
        }
    }

    /// The schedules of all queues to which this process may send, by name.
    ///
    /// Cancel safe.
    ///
    /// # Errors
    /// The keepers do not answer.
    pub async fn schedules(&self) -> Result<Vec<ScheduleInfo>, KeptError> {
        let mut all: Vec<ScheduleInfo> = Vec::new();
        loop {
            let after = all.last().map_or("", |last| &last.name);
            let (page, has_more) = self.schedule_page(after, usize::MAX).await?;
            let is_last = !has_more || page.is_empty();
            all.extend(page);
            if is_last {
                return Ok(all);
            }
        }
    }

    /// Up to `count_max` of the schedules whose names sort after `after`, and whether more follow.
    ///
    /// Cancel safe.
    ///
    /// # Errors
    /// The keepers do not answer.
    pub(crate) async fn schedule_page(
        &self,
        after: &str,
        count_max: usize,
    ) -> Result<(Vec<ScheduleInfo>, bool), KeptError> {
        select(
            &self.core(),
            ScheduleSelection::After(after.to_owned(), count_max),
        )
        .await
    }

    /// For monitoring, which must not fetch all schedules: the first thousand that have a [trouble](ScheduleInfo::trouble).
    ///
    /// Cancel safe.
    ///
    /// # Errors
    /// The keepers do not answer.
    pub async fn troubled_schedules(&self) -> Result<Vec<ScheduleInfo>, KeptError> {
        Ok(select(&self.core(), ScheduleSelection::Troubled).await?.0)
    }

    /// The first of the schedules that release 0.1.4 has stored, and that are due on other days than under cron.
    ///
    /// Cancel safe.
    ///
    /// # Errors
    /// The keepers do not answer.
    pub(crate) async fn schedules_unlike_cron(&self) -> Result<Vec<ScheduleInfo>, KeptError> {
        Ok(select(&self.core(), ScheduleSelection::UnlikeCron).await?.0)
    }
}

/// One schedule; see [`Node::schedule`]. Using it takes the right to send to its queue.
#[derive(Clone)]
pub struct Schedule {
    core: Core,
    name: String,
    only_for: Option<RoleName>,
}

impl Schedule {
    /// Its definition, its next three times and its last job; `None` if there is no such schedule.
    ///
    /// Cancel safe.
    ///
    /// # Errors
    /// The name is invalid, or the keepers do not answer.
    pub async fn info(&self) -> Result<Option<ScheduleInfo>, KeptError> {
        check_schedule_name(&self.name).map_err(KeptError::invalid)?;
        let selection = ScheduleSelection::Named(self.name.clone());
        Ok(select(&self.core, selection).await?.0.pop())
    }

    /// Skips all runs until the schedule is [resumed](Self::resume), even if it is set again. Jobs that were already submitted continue.
    ///
    /// Dropped before it resolved, it may or may not be paused.
    ///
    /// # Errors
    /// There is [no such schedule](KeptError::NoSchedule), or the keepers do not answer.
    pub async fn pause(&self) -> Result<ScheduleUpdate, KeptError> {
        self.update(ScheduleChange::Pause(true)).await
    }

    /// Undoes [`pause`](Self::pause). The skipped runs are not made up.
    ///
    /// Dropped before it resolved, it may or may not be resumed.
    ///
    /// # Errors
    /// There is [no such schedule](KeptError::NoSchedule), or the keepers do not answer.
    pub async fn resume(&self) -> Result<ScheduleUpdate, KeptError> {
        self.update(ScheduleChange::Pause(false)).await
    }

    /// Submits one further job, also while it is paused.
    ///
    /// Dropped before it resolved, the job may or may not be stored.
    ///
    /// # Errors
    /// There is [no such schedule](KeptError::NoSchedule), its last job is [unfinished](KeptError::Overlap), the store is full, or the keepers do not answer.
    pub async fn run_now(&self) -> Result<KeptTicket, KeptError> {
        // The nonce stays the same while the query is repeated, so the call gives one job.
        let nonce = self.core.unique_number() ^ sender_id(self.core.id(), self.core.epoch());
        match self.change(ScheduleChange::RunNow(nonce)).await? {
            ScheduleReply::Submitted(job) => Ok(KeptTicket::at(
                &self.core,
                job.queue,
                job.position,
                job.stored_ms,
            )),
            _ => Err(KeptError::unexpected()),
        }
    }

    /// Removes it, and leaves the jobs that it has submitted; returns whether it existed.
    ///
    /// Dropped before it resolved, it may or may not be removed.
    ///
    /// # Errors
    /// The name is invalid, or the keepers do not answer.
    pub async fn remove(&self) -> Result<bool, KeptError> {
        match self.change(ScheduleChange::Remove).await {
            Ok(_) => Ok(true),
            Err(KeptError::NoSchedule { .. }) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Makes changes fail unless the schedule still belongs to this queue, for which the gateway has checked its client's rights.
    #[must_use]
    pub(crate) fn only_for(mut self, queue: RoleName) -> Self {
        self.only_for = Some(queue);
        self
    }

    async fn update(&self, change: ScheduleChange) -> Result<ScheduleUpdate, KeptError> {
        let is_setting = matches!(change, ScheduleChange::Set(_));
        let reply = self.change(change).await?;
        let (status, is_changed) = match reply {
            ScheduleReply::Changed(status) => (status, true),
            ScheduleReply::Unchanged(status) => (status, false),
            _ => return Err(KeptError::unexpected()),
        };
        let schedule = ScheduleInfo::new(*status);
        if let Some(warning) = schedule.warning.as_ref().filter(|_| is_setting) {
            tracing::warn!(schedule = self.name, "{warning}");
        }
        Ok(ScheduleUpdate {
            schedule,
            is_changed,
        })
    }

    /// Sends a change to the keepers, and turns a refusal into an error. The reply comes with the time for the ticket that it names.
    async fn change(&self, change: ScheduleChange) -> Result<ScheduleReply, KeptError> {
        let name = self.name.clone();
        check_schedule_name(&name).map_err(KeptError::invalid)?;
        let query = Query::Schedule(ScheduleRequest {
            name: name.clone(),
            change,
            only_for: self.only_for.clone(),
        });
        let reply = client::change(&self.core, &query, client::QUERY_TIMEOUT).await?;
        let Reply::Schedule(reply) = reply else {
            return Err(KeptError::unexpected());
        };
        Err(match reply {
            ScheduleReply::Missing => KeptError::NoSchedule { name },
            ScheduleReply::Foreign => KeptError::ForeignSchedule { name },
            ScheduleReply::Unfinished(job) => KeptError::Overlap {
                ticket: ticket_id(&job.queue, job.position, job.stored_ms),
            },
            ScheduleReply::Invalid(reason) => KeptError::Invalid { reason },
            done => return Ok(done),
        })
    }
}

impl fmt::Debug for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Schedule")
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}

/// Returns a page, and whether more follow.
async fn select(
    core: &Core,
    selection: ScheduleSelection,
) -> Result<(Vec<ScheduleInfo>, bool), KeptError> {
    match client::read(core, &Query::Schedules(selection)).await? {
        Reply::Schedules(page, has_more) => {
            Ok((page.into_iter().map(ScheduleInfo::new).collect(), has_more))
        }
        _ => Err(KeptError::unexpected()),
    }
}
