//! The routes of schedules.

use super::parameters::MESSAGE_FIELDS;
use crate::api::route::{Kind, Need, Parameter, Route, Scope, Success, path, query};
use crate::describe::jobs::Ticket;
use crate::describe::schedules::{Schedule, Schedules};

const SCHEDULE: Parameter = path("schedule", Kind::QUEUE, "The schedule's name").example("nightly");

pub(super) fn routes() -> Vec<Route> {
    let all = [list(), show(), set(), pause(), resume(), run(), remove()];
    let with_access = |route: Route| route.access(Need::InHandler, Scope::Instance).fails(&[504]);
    all.into_iter().map(with_access).collect()
}

fn list() -> Route {
    Route::get("/v1/schedules", |api, call| {
        Box::pin(api.list_schedules(call))
    })
    .named(
        "schedules",
        "List the schedules of the queues to which the client may submit jobs",
    )
    .takes([
        query(
            "limit",
            Kind::Integer(1, u64::MAX),
            "The maximum number of schedules, which are sorted by name. A page has at most 1,000",
        ),
        query(
            "after",
            Kind::Text,
            "Start the list after this name. To get the next page, pass the field `next` of the previous page",
        ),
    ])
    .answers(Success::new(200, "One page of the list").json::<Schedules>())
}

fn show() -> Route {
    Route::get("/v1/schedules/{schedule}", |api, call| {
        Box::pin(api.show_schedule(call))
    })
    .named(
        "schedule",
        "Get a schedule, with its next three run times and its last job",
    )
    .takes([SCHEDULE])
    .answers(Success::new(200, "The schedule").json::<Schedule>())
    .fails(&[404])
}

fn set() -> Route {
    Route::post("/v1/schedules/{schedule}", |api, call| Box::pin(api.set_schedule(call)))
        .named("setSchedule", "Create or replace a schedule, which submits a kept job at recurring times")
        .details("Pass either `cron` or `every`. Setting an identical schedule again changes nothing, and a paused schedule stays paused. Each job gets the schedule's name in the header `schedule`, and its planned time in `scheduled-for`.")
        .takes([
            SCHEDULE,
            query("queue", Kind::QUEUE, "The queue to which the jobs are submitted").required().example("report"),
            query("cron", Kind::Text, "A cron expression. If it has six fields, the first field gives the seconds").example("0 3 * * MON-FRI"),
            query("zone", Kind::Text, "With `cron`: the time zone of the expression, UTC by default").example("Europe/Amsterdam"),
            query("every", Kind::Duration, "An interval in whole seconds. Runs are at multiples of the interval since 1970, so `1h` runs on the hour in UTC"),
            query("skip_missed", Kind::Flag, "Skip a run that is a minute or more late. By default, the last run that was missed during an outage is made up"),
            query("overlap", Kind::Flag, "Submit a job even while the previous one is waiting or running"),
            query("keep", Kind::Duration, "The time to live of each job and its result; by default 7d"),
            query("priority", Kind::Integer(0, 255), "Jobs with a higher priority start first"),
            query("attempts", Kind::Integer(0, u32::MAX as u64), "The maximum number of attempts for each job. By default, the setting of the queue's consumer applies"),
            query("back_off", Kind::Text, "The pause before a retry, as `FIRST..LONGEST`. It doubles after each failed attempt").example("1s..10m"),
            query("timeout", Kind::Duration, "A job that is not done after this long becomes a dead letter"),
            query("group", Kind::Label, "The message group of the jobs. The jobs of one group run one at a time"),
            MESSAGE_FIELDS[0],
        ])
        .bytes("The payload of each job, at most 64 KiB")
        .answers(Success::new(200, "The schedule, with its next three run times").json::<Schedule>())
        .fails(&[507])
}

fn pause() -> Route {
    Route::post("/v1/schedules/{schedule}/pause", |api, call| {
        Box::pin(api.pause_schedule(call, true))
    })
    .named(
        "pauseSchedule",
        "Pause a schedule, which skips its runs until it is resumed",
    )
    .takes([SCHEDULE])
    .answers(Success::new(200, "The schedule").json::<Schedule>())
    .fails(&[404])
}

fn resume() -> Route {
    Route::post("/v1/schedules/{schedule}/resume", |api, call| {
        Box::pin(api.pause_schedule(call, false))
    })
    .named(
        "resumeSchedule",
        "Resume a paused schedule, starting with its next run",
    )
    .takes([SCHEDULE])
    .answers(Success::new(200, "The schedule").json::<Schedule>())
    .fails(&[404])
}

fn run() -> Route {
    Route::post("/v1/schedules/{schedule}/run", |api, call| {
        Box::pin(api.run_schedule(call))
    })
    .named(
        "runSchedule",
        "Submit an extra job of a schedule now, even if the schedule is paused",
    )
    .takes([SCHEDULE])
    .answers(Success::new(202, "The job is stored").json::<Ticket>())
    .fails(&[404, 507])
    .fails_with(
        409,
        "The schedule's previous job is still waiting or running, and the schedule does not allow `overlap`",
    )
}

fn remove() -> Route {
    Route::delete("/v1/schedules/{schedule}", |api, call| {
        Box::pin(api.remove_schedule(call))
    })
    .named(
        "removeSchedule",
        "Remove a schedule, and leave the jobs that it has submitted",
    )
    .takes([SCHEDULE])
    .answers(Success::new(204, "The schedule is removed"))
    .fails(&[404])
}
