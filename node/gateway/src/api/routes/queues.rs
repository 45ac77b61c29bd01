//! The routes of jobs, tickets and workers.

use rolecast::Right;

use super::parameters::{
    BY_NAME, DELAY, GROUP, ID, IDEMPOTENCY_KEY, JOB, KEEP, MESSAGE_FIELDS, MESSAGE_KEY,
    PAYLOAD_FIELDS, QUEUE, REPLACE, TICKET,
};
use crate::api::batches::{EndResults, JobEnds};
use crate::api::queues::End;
use crate::api::route::{Held, Kind, Need, Parameter, Route, Scope, Success, field, path, query};
use crate::describe::jobs::{
    JobResult, ListedJobs, Progress, Queue, Queues, TakenJob, TakenJobs, Ticket,
};
use crate::frames::mover::Stake;

pub(super) fn routes() -> Vec<Route> {
    vec![
        queues(),
        queue(),
        list_jobs(),
        submit(),
        follow_ticket(),
        ticket_status(),
        cancel_ticket(),
        take(),
        done(),
        failed(),
        reject(),
        give_job_back(),
        read_part(),
        alive(),
        take_many(),
        end_many(),
        work(),
        stop_working(),
    ]
}

fn queues() -> Route {
    Route::get("/v1/queues", |api, call| Box::pin(api.queues(call)))
        .named("queues", "List the queues")
        .access(Need::Operator, Scope::Anyone)
        .takes(BY_NAME)
        .answers(Success::new(200, "The queues that have workers or jobs").json::<Queues>())
}

fn queue() -> Route {
    Route::get("/v1/queues/{queue}", |api, call| Box::pin(api.queue(call)))
        .named("queue", "Get a queue's backlog and workers")
        .access(Need::Operator, Scope::Anyone)
        .takes([QUEUE])
        .answers(Success::new(200, "The queue").json::<Queue>())
        .fails(&[404])
}

fn list_jobs() -> Route {
    Route::get("/v1/queues/{queue}/jobs", |api, call| {
        Box::pin(api.list_jobs(call))
    })
    .named(
        "listJobs",
        "List the jobs that are running, retrying or scheduled, or search the kept jobs",
    )
    .access(Need::Right(Right::Hold), Scope::Instance)
    .takes([
        QUEUE,
        query("waiting", Kind::Flag, "List instead up to 50 kept jobs that wait for a worker, in the order stored"),
        query("from", Kind::Integer(0, u64::MAX), "With `waiting`: start at the job with this position"),
        query("id", Kind::NonEmpty, "List only the kept job with this id or ticket, in any phase. Cannot be combined with `waiting`"),
    ])
    .answers(
        Success::new(
            200,
            "The running jobs, then the retrying jobs, then the scheduled jobs; or the jobs that were asked for",
        )
        .json::<ListedJobs>(),
    )
    .fails(&[504])
}

fn submit() -> Route {
    Route::post("/v1/queues/{queue}/jobs", |api, call| Box::pin(api.submit(call)))
        .named("submit", "Submit a job, and wait for its result or get a ticket")
        .details("`key` makes the body one part of a keyed job, which several clients can contribute to. `parts` and `part` require `key`. `wait` implies `keep=7d`, unless you set `keep`. `key`, `deadline` and `keep` cannot be combined with each other. The body of a kept job is limited to 1 MiB.")
        .access(Need::Right(Right::Send), Scope::Instance)
        .in_order()
        .at_stake(Stake::Work)
        .takes([
            QUEUE,
            query("priority", Kind::Integer(0, 255), "Jobs with a higher priority start first"),
            query("attempts", Kind::Integer(0, u32::MAX as u64), "The maximum number of attempts: by default 3, or 30 for a kept job. An attempt is used up when the job fails or its worker dies. With 1 the job runs at most once, and 0 counts as 1"),
            query("back_off", Kind::Text, "The pause before a retry, as `FIRST..LONGEST`. It doubles after each failed attempt, with jitter. Without this parameter, the pause of a job in memory grows fourfold from 100 ms to a minute, and a kept job uses the back-off of its queue's consumer").example("1s..10m"),
            query("deadline", Kind::Duration, "Give up if no worker has started the job within this time").example("20"),
            query("timeout", Kind::Duration, "Give up after this time, even if the job is running. With `wait`, the job then becomes a dead letter. With `keep` but no `wait`, only the HTTP request times out, and the job continues").example("2m"),
            query("wait", Kind::Duration, "Wait this long for the result, at most 60 s, and then return a ticket with which to fetch the result later. With 0, the node always returns a ticket. The job is kept, for 7 days unless you set `keep`, and continues after the HTTP request has ended").example("0"),
            query("key", Kind::NonEmpty, "The body is one part, of any length, of the job with this key"),
            query("parts", Kind::Integer(1, u32::MAX as u64), "With `key`: how many parts the job has"),
            query("part", Kind::NonEmpty, "With `key`: the name of this part"),
            KEEP,
            ID,
            IDEMPOTENCY_KEY,
            MESSAGE_KEY,
            GROUP,
            REPLACE,
            query("reschedule", Kind::Flag, "With `keep` and `id`: replace the stored job that has this id, unless that job is running, done or a dead letter"),
            query("free_id", Kind::Flag, "With `keep` and `id`: free the id as soon as the job has ended, instead of after 24 hours"),
            DELAY,
        ])
        .takes(MESSAGE_FIELDS)
        .bytes("The job")
        .answers(job_result())
        .answers(job_pending())
        .fails(&[502, 504, 507])
        .fails_with(409, "The keyed job has to start over, and the node has no copy of this part, because the part was chunked or longer than 1 MiB. Post the part again")
}

fn follow_ticket() -> Route {
    Route::get("/v1/tickets/{ticket}", |api, call| Box::pin(api.follow_ticket(call)))
        .named("followTicket", "Fetch a job's result by its ticket")
        .details("You can fetch a result repeatedly, and at every node, until the job's time to live ends. An unknown, cancelled or forgotten ticket gets status 404.")
        .access(Need::Ticket(Right::Send), Scope::Instance)
        .takes([
            TICKET,
            query("wait", Kind::Duration, "Wait this long for the job to end, at most 60 s").example("0"),
        ])
        .answers(job_result())
        .answers(job_pending())
        .fails(&[404, 413, 502, 504])
}

fn ticket_status() -> Route {
    Route::get("/v1/tickets/{ticket}/status", |api, call| {
        Box::pin(api.ticket_status(call))
    })
    .named("ticketStatus", "Get a job's phase, without its result")
    .details("The phase is available until a day after the job's time to live has ended.")
    .access(Need::Ticket(Right::Send), Scope::Instance)
    .takes([TICKET])
    .answers(Success::new(200, "The job's phase").json::<Progress>())
    .fails(&[404, 504])
}

fn cancel_ticket() -> Route {
    Route::delete("/v1/tickets/{ticket}", |api, call| {
        Box::pin(api.cancel_ticket(call))
    })
    .named("cancelTicket", "Cancel a job, and forget its ticket")
    .access(Need::Ticket(Right::Hold), Scope::Instance)
    .takes([TICKET])
    .answers(
        Success::new(204, "The job is cancelled, unless it had ended").fields([field(
            "Rolecast-Cancelled",
            Kind::Text,
            "`false` if the job had already ended",
        )
        .required()]),
    )
    .fails(&[404, 504])
}

fn take() -> Route {
    Route::post("/v1/queues/{queue}/take", |api, call| Box::pin(api.take(call)))
        .named("take", "Take a job")
        .access(Need::Right(Right::Hold), Scope::Instance)
        .takes([QUEUE])
        .takes(TAKING)
        .answers(Success::new(200, "A job, which belongs to the worker until the worker posts `done`, `failed`, `reject` or `back`").json::<TakenJob>().bytes().fields(PAYLOAD_FIELDS).fields([
            field("Rolecast-Position", Kind::Integer(0, u64::MAX), "The position of the kept message in its role"),
            field("Rolecast-Id", Kind::Text, "The id of the kept message, percent-encoded"),
            field("Rolecast-Group", Kind::Text, "The group of the kept message, percent-encoded"),
            field("Rolecast-Job-Key", Kind::Text, "The key of the keyed job, percent-encoded"),
            field("Rolecast-Key", Kind::Text, "The key of the kept message, percent-encoded"),
            field("Rolecast-Era", Kind::Text, "With `as`: the value for `era` in this worker's later takes"),
            field("Rolecast-Notice", Kind::Text, "A note for the worker's log. It is present if the consumer has been removed, or has a filter that this request does not specify"),
            field("Rolecast-Start-Ignored", Kind::Text, "Present if `from`, `since` or `new` had no effect, because the consumer exists"),
            field("Rolecast-Job", Kind::NUMBER, "The job's number").required(),
            field("Rolecast-Attempt", Kind::Integer(1, u64::MAX), "The number of this attempt, counted from 1").required(),
        ]))
        .answers(Success::new(204, "No job became available within `wait`").fields([
            field("Rolecast-Warning", Kind::Text, "Present if this worker gets no messages because another live worker of the same consumer uses a different filter. The value explains how to resolve the conflict"),
            field("Rolecast-Era", Kind::Text, "With `as`: the value for `era` in this worker's later takes"),
            field("Rolecast-Notice", Kind::Text, "A note for the worker's log. It is present if the consumer has been removed, or has a filter that this request does not specify"),
            field("Rolecast-Start-Ignored", Kind::Text, "Present if `from`, `since` or `new` had no effect, because the consumer exists"),
        ]))
        .fails(&[504, 507])
}

fn done() -> Route {
    Route::post("/v1/jobs/{job}/done", |api, call| {
        Box::pin(api.end_job(call, End::Done))
    })
    .named("done", "Complete a job with its result")
    .access(Need::Holding(Held::Job), Scope::Instance)
    .at_stake(Stake::Outcome)
    .takes([JOB])
    .bytes("The result")
    .answers(Success::new(204, "The job has ended"))
    .fails(&[404])
}

fn failed() -> Route {
    Route::post("/v1/jobs/{job}/failed", |api, call| {
        Box::pin(api.end_job(call, End::Failed))
    })
    .named("failed", "Report that an attempt at a job has failed")
    .access(Need::Holding(Held::Job), Scope::Instance)
    .at_stake(Stake::Outcome)
    .takes([JOB, TRACEBACK])
    .bytes("The reason")
    .answers(Success::new(
        204,
        "The job will be retried, unless this was its last attempt",
    ))
    .fails(&[404])
}

fn reject() -> Route {
    Route::post("/v1/jobs/{job}/reject", |api, call| {
        Box::pin(api.end_job(call, End::Reject))
    })
    .named("reject", "Fail a job without a retry")
    .access(Need::Holding(Held::Job), Scope::Instance)
    .at_stake(Stake::Outcome)
    .takes([JOB, TRACEBACK])
    .bytes("The reason")
    .answers(Success::new(
        204,
        "The job has failed, and its submitter gets the reason",
    ))
    .fails(&[404])
}

fn give_job_back() -> Route {
    Route::post("/v1/jobs/{job}/back", |api, call| {
        Box::pin(api.give_job_back(call))
    })
    .named(
        "giveJobBack",
        "Requeue a job without using up an attempt",
    )
    .access(Need::Holding(Held::Job), Scope::Instance)
.at_stake(Stake::Outcome)
    .takes([
        JOB,
        query("begun", Kind::Flag, "Set this if the worker has already started the job. A kept job that may run only once then becomes a dead letter instead of being requeued. An earlier heartbeat for the job has the same effect"),
    ])
    .answers(Success::new(204, "The job is returned to its queue"))
    .fails(&[404, 408, 413, 415])
}

fn read_part() -> Route {
    Route::get("/v1/jobs/{job}/parts/{part}", |api, call| Box::pin(api.read_part(call)))
        .named("readPart", "Read the next part of a keyed job")
        .details("Each part can be read once, in order. If the response breaks off, the part is incomplete, and the worker should fail the job. This request also counts as a heartbeat for the job.")
        .access(Need::Holding(Held::Job), Scope::Instance)
        .without_head()
        .takes([
            JOB,
            path("part", Kind::NUMBER, "The number of the part in the order of arrival, from 1"),
            query("wait", Kind::Duration, "Wait this long for the part to start arriving, at most 60 s").example("0"),
        ])
        .answers(Success::new(200, "The part, streamed as it arrives").bytes().fields([
            field("Rolecast-Part", Kind::Text, "The part's name, percent-encoded"),
            field("Rolecast-Node", Kind::NODE_ID, "The node that sends the part"),
        ]))
        .answers(Success::new(202, "The part has not started to arrive. Repeat the request"))
        .answers(Success::new(204, "All parts have been read"))
        .fails(&[404])
        .fails_with(409, "`wrong-part`: this is not the next part")
}

fn alive() -> Route {
    Route::post("/v1/jobs/{job}/alive", |api, call| Box::pin(api.heartbeat(call)))
        .named("alive", "Send a heartbeat for a running job")
        .access(Need::Holding(Held::Job), Scope::Instance)
        .takes([
            JOB,
            query("wait", Kind::Duration, "Delay the response this long, at most 60 s. If the job is cancelled or ends meanwhile, the node answers with 404 at once. Keep this time well below the `alive` timeout with which the job was taken").example("0"),
        ])
        .answers(Success::new(204, "The heartbeat timeout is reset"))
        .fails(&[404])
}

fn take_many() -> Route {
    Route::post("/v1/queues/{queue}/take/batch", |api, call| Box::pin(api.take_many(call)))
        .named("takeMany", "Take several jobs at once")
        .details("The request waits only for the first job, and returns it with any others that are ready. Each job needs its own heartbeats and outcome, like a job from `take`.")
        .access(Need::Right(Right::Hold), Scope::Instance)
        .takes([
            QUEUE,
            query("count", Kind::Integer(1, 1_000), "The maximum number of jobs. The node also stops adding jobs once the batch has 1 MiB").required().example("16"),
        ])
        .takes(TAKING)
        .answers(Success::new(200, "At least one job").json::<TakenJobs>())
        .answers(Success::new(204, "No job became available within `wait`"))
        .fails(&[504, 507])
}

fn end_many() -> Route {
    Route::post("/v1/jobs/batch", |api, call| Box::pin(api.end_many(call)))
        .named("endMany", "Report the outcomes of several jobs")
        .access(Need::InHandler, Scope::Instance)
        .at_stake(Stake::Outcome)
        .json::<JobEnds>("At most 10,000 jobs, and 16 MiB")
        .answers(Success::new(200, "One result for each entry of the batch").json::<EndResults>())
        .fails(&[424])
}

fn work() -> Route {
    let is_for_polls = |own: &Parameter| ["wait", "take_id"].contains(&own.name);
    Route::post("/v1/queues/{queue}/work", |api, call| {
        Box::pin(api.work(call))
    })
    .named("work", "Get a job for each slot")
    .access(Need::Right(Right::Hold), Scope::Instance)
    .for_frames()
    .takes([QUEUE])
    .takes(TAKING.into_iter().filter(|own| !is_for_polls(own)))
}

fn stop_working() -> Route {
    Route::delete("/v1/feeds/{feed}", |api, call| {
        Box::pin(api.stop_working(call))
    })
    .named("stopWorking", "Requeue the jobs that have not arrived")
    .access(Need::Holding(Held::Feed), Scope::Instance)
    .for_frames()
    .takes([
        path("feed", Kind::NUMBER, "`feed` of the event `working`"),
        query("after", Kind::NUMBER, "How many jobs have arrived").required(),
    ])
}

const TRACEBACK: Parameter = field(
    "Rolecast-Traceback",
    Kind::Text,
    "Where the job has failed, percent-encoded. If the job becomes a dead letter, that keeps the first 3,000 bytes",
);

/// A worker's settings.
const TAKING: [Parameter; 19] = [
    query("program", Kind::NAME, "The name of the worker's program. Requests with different program names count as different workers").example("billing"),
    query("worker", Kind::NAME, "An id that the worker chooses and sends with every take, such as a random id for each process. It lets the node retry a failed job at a different worker").example("7f3a"),
    query("take_id", Kind::NAME, "With `worker`: a new id for each take. If the response is lost, repeat the take with the same id, so that the jobs in the lost response do not use up an attempt").example("17"),
    query("parts", Kind::Flag, "Set this if the worker can read the parts of a keyed job from `/v1/jobs/{job}/parts/{part}`. Otherwise, a keyed job that reaches this worker fails"),
    query("wait", Kind::Duration, "Wait this long for a job; more than 60 s count as 60 s").example("0"),
    query("as", Kind::NonEmpty, "The name of a consumer. The worker then takes that consumer's kept messages from the role `queue`. The consumer is created if it does not exist, and the settings in a worker's first take are applied to it").example("billing"),
    query("where", Kind::Texts, "With `as`: only messages with this header, `NAME=VALUE` or `NAME=PREFIX*`. Without this parameter, the worker takes every message"),
    query("attempts", Kind::Integer(1, u32::MAX as u64), "With `as`: the number of failed attempts after which a message becomes a dead letter"),
    query("back_off", Kind::Text, "With `as`: the first and the longest pause before a retry, such as `1s..10m`"),
    query("in_order", Kind::Flag, "With `as`: deliver one message at a time, in the order in which they were stored"),
    query("era", Kind::Integer(0, u64::MAX), "With `as`: the last `Rolecast-Era` response header that this worker has received. After a failover, it keeps the new node from applying the worker's settings to the consumer again"),
    query("lease", Kind::Duration, "With `as`: how long the worker's node may be unreachable before the keepers give the message to another worker"),
    query("keep_results", Kind::Duration, "With `as=default`: how long the keepers store the result of a job"),
    query("from", Kind::Integer(0, u64::MAX), "With `as`: a consumer that does not exist yet starts at this position. Give at most one of `from`, `since` and `new`"),
    query("since", Kind::Text, "With `as`: a consumer that does not exist yet starts at this time, which is an age such as `2h`, or an ISO date, which is in UTC unless it states a zone"),
    query("new", Kind::Flag, "With `as`: a consumer that does not exist yet skips the stored messages"),
    query("time_limit", Kind::Duration, "The attempt fails if the job has not ended within this time, even if the worker sends heartbeats").example("5m"),
    query("rate", Kind::Text, "A rate limit: how many jobs all workers of the queue together may start per second, or per the given period. If workers give different rates, the lowest applies").example("6000/m"),
    query("alive", Kind::Duration, "The heartbeat timeout, 10m by default. The attempt fails if the worker sends nothing about the job for this long").example("30"),
];

fn job_result() -> Success {
    Success::new(200, "The result")
        .bytes()
        .json::<JobResult>()
        .fields([
            field("Rolecast-Node", Kind::NODE_ID, "The worker's node").required(),
            field(
                "Rolecast-Duplicate",
                Kind::Text,
                "`true` if a kept job with this id was already stored. The result is that of the earlier job",
            ),
            field(
                "Rolecast-Attempts",
                Kind::Integer(1, u64::MAX),
                "The number of attempts that were started",
            )
            .required(),
        ])
}

fn job_pending() -> Success {
    Success::new(202, "The job has not ended yet")
        .json::<Ticket>()
        .fields([field(
            "Location",
            Kind::Text,
            "The ticket's URL, relative to that of the request",
        )])
}
