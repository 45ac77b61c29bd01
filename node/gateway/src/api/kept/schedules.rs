//! The resources below `/v1/schedules`.
//!
//! The right to a schedule is that to its queue, which the path does not name. So each change reads the schedule first.

use std::num::NonZeroUsize;

use hyper::StatusCode;
use rolecast::internal::{JobOptions, NodeExt as _, ScheduleExt as _, SetScheduleExt as _};
use rolecast::{Right, RoleName, SCHEDULE_BYTES_MAX, Schedule, ScheduleInfo, SetSchedule};
use rolecast_usage::units::parse_back_off;

use super::PATIENCE;
use crate::api::access::Client;
use crate::api::submitting::set;
use crate::api::{Api, ApiResult, Call, accepted, no_content, object};
use crate::describe::jobs::Ticket;
use crate::describe::schedules::{self, Schedules};
use crate::http::problem::Problem;
use crate::http::query::Query;
use crate::http::{body, headers};

/// The most schedules of a page.
const PAGE_ITEMS: usize = 1_000;
/// A page ends early once its payloads have this much.
const PAGE_BYTES: usize = 4 << 20;

impl Api {
    pub(crate) async fn list_schedules(&self, call: Call<'_>) -> ApiResult {
        let _caller = self.admit_kept(&call)?;
        let _permit = self.new_work_budget.reserve(PAGE_BYTES)?;
        let limit = call.query.number::<NonZeroUsize>("limit")?;
        let limit = limit.map_or(PAGE_ITEMS, |limit| limit.get().min(PAGE_ITEMS));
        let mut after = call.query.text("after").unwrap_or_default().to_owned();
        let mut page = Schedules {
            schedules: Vec::new(),
            next: None,
        };
        let mut bytes = 0;
        loop {
            // A limited token may see few of them, so the keepers are asked for no fewer than 100.
            let fetched = self.node.schedule_page(&after, (limit + 1).max(100));
            let (fetched, has_more) = self.ask_keepers(PATIENCE, fetched).await?;
            for info in (fetched.iter()).filter(|info| may_use(call.client, &info.queue).is_ok()) {
                if page.schedules.len() == limit || bytes >= PAGE_BYTES {
                    page.next = page.schedules.last().map(|last| last.name.clone());
                    return Ok(object(&page));
                }
                bytes += info.payload.len() + info.headers.encoded().len();
                page.schedules.push(info.into());
            }
            match fetched.last().filter(|_| has_more) {
                Some(last) => after.clone_from(&last.name),
                None => return Ok(object(&page)),
            }
        }
    }

    pub(crate) async fn show_schedule(&self, call: Call<'_>) -> ApiResult {
        let _caller = self.admit_kept(&call)?;
        let info = self.find_schedule(call.client, &call.names[0]).await?;
        let info = info.ok_or_else(|| no_schedule(&call))?;
        Ok(object(&schedules::Schedule::from(&info)))
    }

    pub(crate) async fn set_schedule(&self, call: Call<'_>) -> ApiResult {
        let query = &call.query;
        let missing = || Problem::malformed("name the queue of its jobs: queue=NAME");
        let queue = RoleName::new(query.text("queue").ok_or_else(missing)?);
        let queue = queue.map_err(|error| Problem::malformed(error.to_string()))?;
        may_use(call.client, &queue)?;
        // An instrumented HTTP client adds these to every request, and would change the schedule each time.
        let mut fields = call.parts.headers.clone();
        fields.remove("traceparent");
        fields.remove("tracestate");
        let headers = headers::from_fields(&fields)?;
        let options = JobOptions {
            priority: query.number("priority")?.unwrap_or_default(),
            attempts: query.number("attempts")?,
            back_off: query.parsed("back_off", parse_back_off)?,
            timeout: query.duration("timeout")?,
            ..JobOptions::default()
        };
        let (payload, _permit) =
            body::read(call.body, SCHEDULE_BYTES_MAX, &self.new_work_budget).await?;
        let _caller = self.admit_caller()?;
        let job = self.node.queue(queue.as_str()).submit(payload);
        let job = options.apply_to(job.headers(&headers));
        let schedule = with_options(job.schedule(&*call.names[0]), query)?;
        schedule.check()?;
        let schedule = match call.client {
            // The refusal must not name a queue that the token may not use.
            Client::Limited(_) => schedule.only_for(queue),
            _ => schedule,
        };
        Ok(object(&schedules::Schedule::from(&schedule.await?)))
    }

    pub(crate) async fn pause_schedule(&self, call: Call<'_>, is_paused: bool) -> ApiResult {
        let _caller = self.admit_kept(&call)?;
        let schedule = self.schedule_of(&call).await?;
        let update = if is_paused {
            schedule.pause().await?
        } else {
            schedule.resume().await?
        };
        Ok(object(&schedules::Schedule::from(&update)))
    }

    pub(crate) async fn run_schedule(&self, call: Call<'_>) -> ApiResult {
        let _caller = self.admit_kept(&call)?;
        let ticket = self.schedule_of(&call).await?.run_now().await?;
        Ok(accepted(&Ticket::new(ticket.id(), None)))
    }

    pub(crate) async fn remove_schedule(&self, call: Call<'_>) -> ApiResult {
        let _caller = self.admit_kept(&call)?;
        // The schedule existed a moment ago, so this succeeds even if the keepers answer that it is already gone.
        self.schedule_of(&call).await?.remove().await?;
        Ok(no_content())
    }

    /// The existing schedule in a request's path.
    async fn schedule_of(&self, call: &Call<'_>) -> Result<Schedule, Problem> {
        let info = self.find_schedule(call.client, &call.names[0]).await?;
        let info = info.ok_or_else(|| no_schedule(call))?;
        let schedule = self.node.schedule(info.name);
        Ok(match call.client {
            Client::Limited(_) => schedule.only_for(info.queue),
            _ => schedule,
        })
    }

    /// Fails if the keepers do not answer, or the client may not send to the schedule's queue.
    async fn find_schedule(
        &self,
        client: &Client,
        name: &str,
    ) -> Result<Option<ScheduleInfo>, Problem> {
        let schedule = self.node.schedule(name);
        let info = self.ask_keepers(PATIENCE, schedule.info()).await?;
        if let Some(info) = &info {
            may_use(client, &info.queue)?;
        }
        Ok(info)
    }
}

fn with_options(schedule: SetSchedule, query: &Query) -> Result<SetSchedule, Problem> {
    let schedule = set(schedule, query.text("cron"), SetSchedule::cron);
    let schedule = set(schedule, query.text("zone"), SetSchedule::zone);
    let schedule = set(schedule, query.duration("every")?, SetSchedule::every);
    let schedule = set(schedule, query.duration("keep")?, SetSchedule::keep);
    let mut schedule = set(schedule, query.text("group"), SetSchedule::group);
    if query.flag("skip_missed")? {
        schedule = schedule.skip_missed();
    }
    if query.flag("overlap")? {
        schedule = schedule.overlap();
    }
    Ok(schedule)
}

/// The keepers check the rights of an instance's own node.
fn may_use(client: &Client, queue: &RoleName) -> Result<(), Problem> {
    match client {
        Client::Limited(token) => token.require(Right::Send, queue.as_str()),
        _ => Ok(()),
    }
}

fn no_schedule(call: &Call<'_>) -> Problem {
    let detail = format!("there is no schedule named {}", call.names[0]);
    Problem::new(StatusCode::NOT_FOUND, "no-schedule", detail)
}
