//! The routes of kept messages and their keepers.

use rolecast::Right;

use super::parameters::{BY_NAME, KEPT_ROLE};
use crate::api::route::{Kind, Need, Parameter, Route, Scope, Success, path, query};
use crate::describe::kept::{
    Consumer, DeadLetters, Keepers, KeptMessage, KeptMessages, KeptRole, KeptRoles, Purged,
    Readmitted, Retried, Rewound, SentAgain, StoreRecovery,
};

pub(super) fn routes() -> Vec<Route> {
    vec![
        kept_roles(),
        keepers(),
        readmit_keeper(),
        recover_store(),
        kept_role(),
        read_kept(),
        last_kept(),
        dead_letters(),
        send_again(),
        purge(),
        set_limit(),
        lift_limit(),
        set_consumer(),
        pause_consumer(),
        resume_consumer(),
        retry_consumer(),
        rewind_consumer(),
        forget_consumer(),
    ]
}

fn kept_roles() -> Route {
    Route::get("/v1/kept", |api, call| Box::pin(api.list_kept(call)))
        .named("keptRoles", "List the roles that have kept messages or consumers")
        .access(Need::Operator, Scope::Instance)
        .takes([query(
            "role",
            Kind::QUEUE,
            "List only this role. Use this for a role named `keepers` or `recover`, for which `/v1/kept/{role}` is another route",
        )])
        .takes(BY_NAME)
        .answers(Success::new(200, "The roles").json::<KeptRoles>())
        .fails(&[504])
}

fn keepers() -> Route {
    Route::get("/v1/kept/keepers", |api, call| Box::pin(api.keepers(call)))
        .named("keepers", "List the keepers and their disk usage")
        .access(Need::Operator, Scope::Instance)
        .answers(Success::new(200, "The keepers that this node knows").json::<Keepers>())
        .fails(&[504])
}

fn readmit_keeper() -> Route {
    Route::post("/v1/keepers/{seat}/readmit", |api, call| Box::pin(api.readmit_keeper(call)))
        .named("readmitKeeper", "Add a retired keeper again")
        .details("The keeper moves its old files aside, and copies the store from the other keepers. This route requires the token from `http-token-file`, even on loopback.")
        .access(Need::Operator, Scope::Operator)
        .takes([path("seat", Kind::Integer(1, 7), "The retired keeper's seat. No other keeper may be running in that seat")])
        .answers(Success::new(200, "The keeper has begun to copy the store").json::<Readmitted>())
        .fails_with(409, "The seat has no retired keeper, or another keeper runs in it")
        .fails(&[504])
}

fn recover_store() -> Route {
    Route::post("/v1/kept/recover", |api, call| Box::pin(api.recover_store(call)))
        .named("recoverStore", "Recover a stopped or restored store from its best remaining copy")
        .details("After a recovery, the positions of new messages jump ahead, even if the store was healthy. Without `dry_run`, this route requires the token from `http-token-file`, even on loopback.")
        .access(Need::Operator, Scope::Operator)
        .takes([
            query("dry_run", Kind::Flag, "Only report what a recovery would keep and lose"),
        ])
        .answers(Success::new(200, "What is kept, and what may be lost").json::<StoreRecovery>())
        .fails(&[504])
}

fn kept_role() -> Route {
    Route::get("/v1/kept/{role}", |api, call| Box::pin(api.kept_role(call)))
        .named(
            "keptRole",
            "Get the backlog and the consumers of a role's kept messages",
        )
        .access(Need::Right(Right::Hold), Scope::Instance)
        .takes([KEPT_ROLE])
        .answers(Success::new(200, "The role's message counts and consumers").json::<KeptRole>())
        .fails(&[404, 504])
}

fn read_kept() -> Route {
    Route::get("/v1/kept/{role}/messages", |api, call| {
        Box::pin(api.read_kept(call))
    })
    .named("readKept", "Read stored messages without consuming them")
    .access(Need::Right(Right::Hold), Scope::Instance)
    .takes([KEPT_ROLE])
    .takes(PAGE)
    .answers(Success::new(200, "One page of the list").json::<KeptMessages>())
    .fails(&[504])
}

fn last_kept() -> Route {
    Route::get("/v1/kept/{role}/last", |api, call| Box::pin(api.last(call)))
        .named(
            "lastKept",
            "Get the newest stored message that has a given key",
        )
        .access(Need::Right(Right::Hold), Scope::Instance)
        .takes([
            KEPT_ROLE,
            query("key", Kind::Label, "The key")
                .required()
                .example("shoes"),
        ])
        .answers(
            Success::new(200, "The message")
                .json::<KeptMessage>()
                .bytes(),
        )
        .fails(&[404, 504])
}

fn dead_letters() -> Route {
    Route::get("/v1/kept/{role}/dead", |api, call| {
        Box::pin(api.read_dead(call))
    })
    .named(
        "deadLetters",
        "List the dead letters of all consumers of a role",
    )
    .access(Need::Right(Right::Hold), Scope::Instance)
    .takes([KEPT_ROLE])
    .takes(PAGE)
    .answers(Success::new(200, "One page of the list").json::<DeadLetters>())
    .fails(&[504])
}

fn send_again() -> Route {
    Route::post("/v1/kept/{role}/again", |api, call| {
        Box::pin(api.again(call))
    })
    .named(
        "sendAgain",
        "Retry dead letters, each with a full set of attempts",
    )
    .access(Need::Right(Right::Hold), Scope::Instance)
    .takes([
        KEPT_ROLE,
        query(
            "as",
            Kind::NonEmpty,
            "Retry only the dead letters of this consumer",
        ),
        query(
            "position",
            Kind::Integer(0, u64::MAX),
            "Retry only the dead letters at this position",
        ),
    ])
    .answers(Success::new(200, "The number of messages affected").json::<SentAgain>())
    .fails(&[504])
}

fn purge() -> Route {
    Route::post("/v1/kept/{role}/purge", |api, call| {
        Box::pin(api.purge(call))
    })
    .named(
        "purge",
        "Delete stored messages, even if consumers have not processed them",
    )
    .access(Need::Right(Right::Hold), Scope::Instance)
    .takes([
        KEPT_ROLE,
        query(
            "finished",
            Kind::Flag,
            "Delete only job results, and messages that all consumers have finished. Cannot be combined with `where` or `dead`",
        ),
        query(
            "dead",
            Kind::Flag,
            "Delete only dead letters, except those that another consumer has not finished",
        ),
        query(
            "dry_run",
            Kind::Flag,
            "Only count the messages that would be deleted",
        ),
        query(
            "older",
            Kind::Duration,
            "Delete only messages that were stored at least this long ago",
        )
        .example("1d"),
        query(
            "where",
            Kind::Conditions,
            "Delete only messages with this header: `NAME=VALUE`, or `NAME=PREFIX*`",
        ),
        query(
            "position",
            Kind::Integer(0, u64::MAX),
            "Delete only the message at this position",
        ),
    ])
    .answers(Success::new(200, "The number of messages affected").json::<Purged>())
    .fails(&[504])
}

fn set_limit() -> Route {
    Route::post("/v1/kept/{role}/limit", |api, call| {
        Box::pin(api.set_limit(call))
    })
    .named(
        "setLimit",
        "Limit the size of a role's kept messages",
    )
    .details("While the role is at its limit, the keepers refuse new messages to it. A client with a limited token, or a program that `may` restricts, cannot set or remove a limit.")
    .access(Need::Operator, Scope::Instance)
    .takes([
        KEPT_ROLE,
        query(
            "bytes_max",
            Kind::Pattern("^[0-9]+([.][0-9]+)? ?[KkMmGgTt]?[Ii]?[Bb]?$"),
            "A size above zero, such as 500, 64K or 1.5G. K, Ki and KiB are 1,024 bytes, and KB is 1,000",
        )
        .required()
        .example("1G"),
    ])
    .answers(Success::new(204, "The limit is set"))
    .fails(&[504, 507])
}

fn lift_limit() -> Route {
    Route::delete("/v1/kept/{role}/limit", |api, call| {
        Box::pin(api.lift_limit(call))
    })
    .named("liftLimit", "Remove a role's size limit")
    .access(Need::Operator, Scope::Instance)
    .takes([KEPT_ROLE])
    .answers(Success::new(204, "The role has no limit"))
    .fails(&[504])
}

fn set_consumer() -> Route {
    Route::post("/v1/kept/{role}/consumers/{consumer}", |api, call| {
        Box::pin(api.set_consumer(call))
    })
    .named(
        "setConsumer",
        "Create a consumer, or change the settings that are given",
    )
    .access(Need::Right(Right::Hold), Scope::Instance)
    .takes([KEPT_ROLE, CONSUMER])
    .takes(SETTINGS)
    .answers(Success::new(200, "The consumer").json::<Consumer>())
    .fails(&[404, 504, 507])
}

fn pause_consumer() -> Route {
    Route::post("/v1/kept/{role}/consumers/{consumer}/pause", |api, call| {
        Box::pin(api.set_paused(call, true))
    })
    .named(
        "pauseConsumer",
        "Pause the delivery of messages to a consumer",
    )
    .access(Need::Right(Right::Hold), Scope::Instance)
    .takes([KEPT_ROLE, CONSUMER])
    .answers(Success::new(
        204,
        "The consumer is paused. Jobs that are already running continue",
    ))
    .fails(&[404, 504, 507])
}

fn resume_consumer() -> Route {
    Route::post(
        "/v1/kept/{role}/consumers/{consumer}/resume",
        |api, call| Box::pin(api.set_paused(call, false)),
    )
    .named("resumeConsumer", "Resume a paused consumer")
    .access(Need::Right(Right::Hold), Scope::Instance)
    .takes([KEPT_ROLE, CONSUMER])
    .answers(Success::new(204, "The consumer is no longer paused"))
    .fails(&[404, 504, 507])
}

fn retry_consumer() -> Route {
    Route::post("/v1/kept/{role}/consumers/{consumer}/retry", |api, call| {
        Box::pin(api.retry_now(call))
    })
    .named(
        "retryConsumer",
        "Retry a consumer's failed messages without waiting for their back-off",
    )
    .access(Need::Right(Right::Hold), Scope::Instance)
    .takes([KEPT_ROLE, CONSUMER])
    .answers(Success::new(200, "The number of messages affected").json::<Retried>())
    .fails(&[404, 504, 507])
}

fn rewind_consumer() -> Route {
    Route::post(
        "/v1/kept/{role}/consumers/{consumer}/rewind",
        |api, call| Box::pin(api.rewind(call)),
    )
    .named(
        "rewindConsumer",
        "Replay stored messages to a consumer, from a position or a time",
    )
    .details("Pass either `from` or `since`.")
    .access(Need::Right(Right::Hold), Scope::Instance)
    .takes([
        KEPT_ROLE,
        CONSUMER,
        query(
            "from",
            Kind::Integer(0, u64::MAX),
            "Start at the message with this position",
        )
        .example("1"),
        query(
            "since",
            Kind::Text,
            "Start at the messages stored at this time: an age such as `2h`, or an ISO date, which is in UTC unless it states a zone",
        ),
    ])
    .answers(
        Success::new(200, "The number of messages that will be delivered again").json::<Rewound>(),
    )
    .fails(&[404, 504, 507])
}

fn forget_consumer() -> Route {
    Route::delete("/v1/kept/{role}/consumers/{consumer}", |api, call| {
        Box::pin(api.forget(call))
    })
    .named("forgetConsumer", "Remove a consumer with its dead letters")
    .access(Need::Right(Right::Hold), Scope::Instance)
    .takes([KEPT_ROLE, CONSUMER])
    .answers(Success::new(
        204,
        "The consumer is removed, and messages are no longer retained for it",
    ))
    .fails(&[404, 504])
}

const CONSUMER: Parameter = path(
    "consumer",
    Kind::NonEmpty,
    "The consumer's name, which its workers pass in `as`",
)
.example("billing");
const PAGE: [Parameter; 2] = [
    query(
        "from",
        Kind::Integer(0, u64::MAX),
        "Start at the message with this position",
    ),
    query(
        "limit",
        Kind::Integer(1, u64::MAX),
        "The maximum number of messages in the page: 100 by default, and at most 1,000. A page also ends after 4 MiB",
    ),
];

const SETTINGS: [Parameter; 9] = [
    query(
        "where",
        Kind::Texts,
        "Deliver only messages with this header, `NAME=VALUE` or `NAME=PREFIX*`. The consumer discards all other messages at once. An empty value removes the filter",
    ),
    query(
        "attempts",
        Kind::Integer(1, u32::MAX as u64),
        "The number of failed attempts after which a message becomes a dead letter",
    ),
    query("back_off", Kind::Text, "The first and the longest pause before a retry").example("1s..10m"),
    query(
        "in_order",
        Kind::Flag,
        "Deliver one message at a time, in the order in which they were stored",
    ),
    query(
        "lease",
        Kind::Duration,
        "How long a worker's node may be unreachable before the keepers give the message to another worker, from 2 s to a day",
    )
    .example("30s"),
    query(
        "keep_results",
        Kind::Duration,
        "For the consumer `default`, which runs a queue's jobs: how long the keepers store the result of a job",
    ),
    query(
        "from",
        Kind::Integer(0, u64::MAX),
        "A new consumer starts at this position",
    ),
    query(
        "since",
        Kind::Text,
        "A new consumer starts at the messages stored at this time: an age such as `2h`, or an ISO date, which is in UTC unless it states a zone",
    ),
    query(
        "new",
        Kind::Flag,
        "A new consumer skips the stored messages",
    ),
];
