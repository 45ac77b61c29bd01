//! The routes of jobs, tickets and workers.

use rolecast::Right;

use super::parameters::{
    BY_NAME, DELAY, GROUP, ID, IDEMPOTENCY_KEY, JOB, KEEP, MESSAGE_FIELDS, MESSAGE_KEY,
    PAYLOAD_FIELDS, QUEUE, REPLACE, TICKET,
};
use crate::api::batches::{EndResults, JobEnds};
use crate::api::queues::End;
use crate::api::route::{Kind, Need, Parameter, Route, Scope, Success, field, path, query};
use crate::describe::jobs::{
    JobResult, ListedJobs, Progress, Queue, Queues, TakenJob, TakenJobs, Ticket,
};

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
        .named("queues", "How all queues are")
        .access(Need::Operator, Scope::Anyone)
        .takes(BY_NAME)
        .answers(Success::new(200, "The queues that have workers or jobs").json::<Queues>())
}

fn queue() -> Route {
    Route::get("/v1/queues/{queue}", |api, call| Box::pin(api.queue(call)))
        .named("queue", "How a queue is")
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
        "The jobs that are running, retrying or scheduled",
    )
    .access(Need::Right(Right::Hold), Scope::Instance)
    .takes([QUEUE])
    .answers(Success::new(200, "The jobs, in this order").json::<ListedJobs>())
    .fails(&[504])
}

fn submit() -> Route {
    Route::post("/v1/queues/{queue}/jobs", |api, call| Box::pin(api.submit(call)))
        .named("submit", "Submit a job, and wait for its result or get a ticket")
        .details("`parts` and `part` need `key`, and `deadline` does not go with it. `keep` goes with neither, and takes at most 1 MiB.")
        .access(Need::Right(Right::Send), Scope::Instance)
        .in_order()
        .takes([
            QUEUE,
            query("priority", Kind::Integer(0, 255), "Larger ones go first"),
            query("attempts", Kind::Integer(0, u32::MAX as u64), "How often it is tried if workers fail or die; with 1 it runs at most once, and 0 counts as 1; by default 3"),
            query("back_off", Kind::Text, "The pauses after failed attempts, which double from the first to the longest, with jitter; by default they grow fourfold from 100 ms to a minute").example("1s..10m"),
            query("deadline", Kind::Duration, "Give up if no worker has begun with it after this long").example("20"),
            query("timeout", Kind::Duration, "Give up after this long, also while a worker has it. A kept job then becomes a dead letter; without `wait`, it goes on and only the request ends").example("2m"),
            query("wait", Kind::Duration, "Answer with a ticket unless the job ends within this time, at most 60 s; with 0, always. The job then waits at this node and outlives the request").example("0"),
            query("key", Kind::NonEmpty, "The body is one part, of any length, of the job with this key"),
            query("parts", Kind::Integer(1, u32::MAX as u64), "With `key`: how many parts the job has"),
            query("part", Kind::NonEmpty, "With `key`: the name of this part"),
            KEEP,
            ID,
            IDEMPOTENCY_KEY,
            MESSAGE_KEY,
            GROUP,
            REPLACE,
            query("reschedule", Kind::Flag, "With `keep` and `id`: replace the job with that id, unless it is running, done or a dead letter"),
            DELAY,
        ])
        .takes(MESSAGE_FIELDS)
        .bytes("The job")
        .answers(job_result())
        .answers(job_pending())
        .fails(&[502, 504, 507])
        .fails_with(409, "The keyed job starts over, and this part was chunked or longer than 1 MiB: post it again")
}

fn follow_ticket() -> Route {
    Route::get("/v1/tickets/{ticket}", |api, call| Box::pin(api.follow_ticket(call)))
        .named("followTicket", "The outcome of a job with a ticket, or its state")
        .details("An outcome can be fetched repeatedly. The node keeps it for an hour, and keeps at most the last 65,536 outcomes and 256 MiB. A ticket that is unknown, cancelled or forgotten gets 404, as do all after a restart of the node. The ticket of a kept job works at every node until its time to live ends.")
        .access(Need::Ticket(Right::Send), Scope::Instance)
        .takes([
            TICKET,
            query("wait", Kind::Duration, "Wait this long for the job to end, at most 60 s").example("0"),
        ])
        .answers(job_result())
        .answers(job_pending())
        .fails(&[404, 413, 502, 504])
        .fails_with(409, "The keyed job starts over, and this part was chunked or longer than 1 MiB: post it again")
}

fn ticket_status() -> Route {
    Route::get("/v1/tickets/{ticket}/status", |api, call| {
        Box::pin(api.ticket_status(call))
    })
    .named(
        "ticketStatus",
        "Where a job is in its life, or how it has ended",
    )
    .details("That of a kept job is known until a day after its time to live.")
    .access(Need::Ticket(Right::Send), Scope::Instance)
    .takes([TICKET])
    .answers(Success::new(200, "Its phase").json::<Progress>())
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
            "`false` if it came too late",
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
        .answers(Success::new(200, "A job, which belongs to the worker until it says `done` or `failed`").json::<TakenJob>().bytes().fields(PAYLOAD_FIELDS).fields([
            field("Rolecast-Position", Kind::Integer(0, u64::MAX), "Of a kept message: its position"),
            field("Rolecast-Id", Kind::Text, "Of a kept message: its id, percent-encoded"),
            field("Rolecast-Group", Kind::Text, "Of a kept message: its group, percent-encoded"),
            field("Rolecast-Job-Key", Kind::Text, "Of a keyed job: its key, percent-encoded"),
            field("Rolecast-Key", Kind::Text, "Of a kept message: its key, percent-encoded"),
            field("Rolecast-Era", Kind::Text, "With `as`: the value for `era` in this worker's later takes"),
            field("Rolecast-Notice", Kind::Text, "Present if the consumer was forgotten, or has a filter that the take does not name"),
            field("Rolecast-Start-Ignored", Kind::Text, "Present if `from`, `since` or `new` had no effect, because the consumer exists"),
            field("Rolecast-Job", Kind::NUMBER, "The job's number").required(),
            field("Rolecast-Attempt", Kind::Integer(1, u64::MAX), "Which attempt it is, from 1").required(),
        ]))
        .answers(Success::new(204, "No job came in time").fields([
            field("Rolecast-Warning", Kind::Text, "Present if the take got no message because a live worker of the consumer has another filter. It says what to do"),
            field("Rolecast-Era", Kind::Text, "With `as`: the value for `era` in this worker's later takes"),
            field("Rolecast-Notice", Kind::Text, "Present if the consumer was forgotten, or has a filter that the take does not name"),
            field("Rolecast-Start-Ignored", Kind::Text, "Present if `from`, `since` or `new` had no effect, because the consumer exists"),
        ]))
        .fails(&[504, 507])
}

fn done() -> Route {
    Route::post("/v1/jobs/{job}/done", |api, call| {
        Box::pin(api.end_job(call, End::Done))
    })
    .named("done", "End a job with its result")
    .access(Need::Nothing, Scope::Instance)
    .takes([JOB])
    .bytes("The result")
    .answers(Success::new(204, "The job has ended"))
    .fails(&[404])
}

fn failed() -> Route {
    Route::post("/v1/jobs/{job}/failed", |api, call| {
        Box::pin(api.end_job(call, End::Failed))
    })
    .named("failed", "End a job that has failed")
    .access(Need::Nothing, Scope::Instance)
    .takes([JOB])
    .bytes("The reason")
    .answers(Success::new(
        204,
        "It is tried again, unless this was its last attempt",
    ))
    .fails(&[404])
}

fn reject() -> Route {
    Route::post("/v1/jobs/{job}/reject", |api, call| {
        Box::pin(api.end_job(call, End::Reject))
    })
    .named(
        "reject",
        "End a job that has failed, and is not to be tried again",
    )
    .access(Need::Nothing, Scope::Instance)
    .takes([JOB])
    .bytes("The reason")
    .answers(Success::new(204, "Its client has the reason"))
    .fails(&[404])
}

fn give_job_back() -> Route {
    Route::post("/v1/jobs/{job}/back", |api, call| {
        Box::pin(api.give_job_back(call))
    })
    .named(
        "giveJobBack",
        "Give a job back undone, which does not count against its attempts",
    )
    .access(Need::Nothing, Scope::Instance)
    .takes([
        JOB,
        query("begun", Kind::Flag, "The program has begun it, so a kept job with one attempt becomes a dead letter. A heartbeat says the same"),
    ])
    .answers(Success::new(204, "Another worker gets it"))
    .fails(&[404, 408, 413, 415])
}

fn read_part() -> Route {
    Route::get("/v1/jobs/{job}/parts/{part}", |api, call| Box::pin(api.read_part(call)))
        .named("readPart", "Read the next part of a keyed job")
        .details("Each part can be read once, in order. A response that breaks off has only the beginning of its part: fail the job then. The request counts as a heartbeat.")
        .access(Need::Nothing, Scope::Instance)
        .without_head()
        .takes([
            JOB,
            path("part", Kind::NUMBER, "The number of the part in the order of arrival, from 1"),
            query("wait", Kind::Duration, "Wait this long for the part to begin, at most 60 s").example("0"),
        ])
        .answers(Success::new(200, "The part, streamed as it arrives").bytes().fields([
            field("Rolecast-Part", Kind::Text, "Its name, percent-encoded"),
            field("Rolecast-Node", Kind::NODE_ID, "The node that sends it"),
        ]))
        .answers(Success::new(202, "The part has not begun: ask again"))
        .answers(Success::new(204, "All parts have been read"))
        .fails(&[404])
        .fails_with(409, "`wrong-part`: this is not the next part")
}

fn alive() -> Route {
    Route::post("/v1/jobs/{job}/alive", |api, call| Box::pin(api.heartbeat(call)))
        .named("alive", "Say that somebody still works on a job")
        .access(Need::Nothing, Scope::Instance)
        .takes([
            JOB,
            query("wait", Kind::Duration, "Hold the answer this long, at most 60 s, and answer with 404 as soon as the job is cancelled or has ended. Keep it well below `alive`").example("0"),
        ])
        .answers(Success::new(204, "The heartbeat timeout is reset"))
        .fails(&[404])
}

fn take_many() -> Route {
    Route::post("/v1/queues/{queue}/take/batch", |api, call| Box::pin(api.take_many(call)))
        .named("takeMany", "Take the jobs that are ready, up to a number")
        .details("It waits only for the first job. Each job is ended, and needs heartbeats, as one from `take`.")
        .access(Need::Right(Right::Hold), Scope::Instance)
        .takes([
            QUEUE,
            query("count", Kind::Integer(1, 1_000), "The most jobs; a batch also ends after 1 MiB").required().example("16"),
        ])
        .takes(TAKING)
        .answers(Success::new(200, "At least one job").json::<TakenJobs>())
        .answers(Success::new(204, "No job came in time"))
        .fails(&[504, 507])
}

fn end_many() -> Route {
    Route::post("/v1/jobs/batch", |api, call| Box::pin(api.end_many(call)))
        .named("endMany", "End many jobs")
        .access(Need::Nothing, Scope::Instance)
        .json::<JobEnds>("At most 10,000 jobs, and 16 MiB")
        .answers(Success::new(200, "What has become of each").json::<EndResults>())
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
    .access(Need::Nothing, Scope::Instance)
    .for_frames()
    .takes([
        path("feed", Kind::NUMBER, "`feed` of the event `working`"),
        query("after", Kind::NUMBER, "How many jobs have arrived").required(),
    ])
}

/// A worker's settings.
const TAKING: [Parameter; 19] = [
    query("program", Kind::NAME, "The name of the worker's program. The takes of different programs count as different workers").example("billing"),
    query("worker", Kind::NAME, "An id that the worker has chosen for all its takes, such as a random one for each process. A job that has failed is retried at another worker").example("7f3a"),
    query("take_id", Kind::NAME, "With `worker`: an id that is new for each take, except that one which has failed is repeated with the same id. The jobs in the lost response then cost no attempt").example("17"),
    query("parts", Kind::Flag, "The worker reads the parts of a keyed job from `/v1/jobs/{job}/parts/{part}`. Without this, it fails such a job"),
    query("wait", Kind::Duration, "Wait this long for a job; more than 60 s count as 60 s").example("0"),
    query("as", Kind::NonEmpty, "Take the kept messages of the role with this name, as this consumer, which is created if need be. A worker's first take applies the settings that it gives").example("billing"),
    query("where", Kind::Texts, "With `as`: only messages with this header, `NAME=VALUE` or `NAME=PREFIX*`. An empty value removes the filter"),
    query("attempts", Kind::Integer(1, u32::MAX as u64), "With `as`: after so many failed attempts a message becomes a dead letter"),
    query("back_off", Kind::Text, "With `as`: the pauses after failed attempts, such as `1s..10m`"),
    query("in_order", Kind::Flag, "With `as`: one message at a time, in the order stored"),
    query("era", Kind::Integer(0, u64::MAX), "With `as`: the last `Rolecast-Era` that this worker has got. A node that does not know the worker then leaves the consumer as it is"),
    query("lease", Kind::Duration, "With `as`: how long the keepers wait for a silent worker's node"),
    query("keep_results", Kind::Duration, "With `as=default`: how long the result of a job stays"),
    query("from", Kind::Integer(0, u64::MAX), "With `as`: a consumer that does not exist yet starts at this position. Give at most one of `from`, `since` and `new`"),
    query("since", Kind::Text, "With `as`: a consumer that does not exist yet starts at this time, which is an age such as `2h`, or an RFC 3339 time"),
    query("new", Kind::Flag, "With `as`: a consumer that does not exist yet skips the stored messages"),
    query("time_limit", Kind::Duration, "The job has failed if it has not ended after this long, whatever `alive` says").example("5m"),
    query("rate", Kind::Text, "How many jobs all workers of the queue together may begin, a second or in a period; the lowest rate of any worker applies").example("6000/m"),
    query("alive", Kind::Duration, "The job has failed if nothing is heard of it for so long; by default 10m").example("30"),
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
                "`true` if a kept job with this id was stored before, whose result this is",
            ),
            field(
                "Rolecast-Attempts",
                Kind::Integer(1, u64::MAX),
                "How often the job was begun",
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
