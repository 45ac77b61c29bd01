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
        .named("keptRoles", "The roles with kept messages or consumers")
        .access(Need::Operator, Scope::Instance)
        .takes([query(
            "role",
            Kind::QUEUE,
            "Only this role, also if its name is `keepers` or `recover`",
        )])
        .takes(BY_NAME)
        .answers(Success::new(200, "The roles").json::<KeptRoles>())
        .fails(&[504])
}

fn keepers() -> Route {
    Route::get("/v1/kept/keepers", |api, call| Box::pin(api.keepers(call)))
        .named("keepers", "The keepers, and their use of the disk")
        .access(Need::Operator, Scope::Instance)
        .answers(Success::new(200, "The keepers that this node knows").json::<Keepers>())
        .fails(&[504])
}

fn readmit_keeper() -> Route {
    Route::post("/v1/keepers/{seat}/readmit", |api, call| Box::pin(api.readmit_keeper(call)))
        .named("readmitKeeper", "Add a retired keeper again")
        .details("It moves its files aside, and copies the store. It needs a token, like a change of programs.")
        .access(Need::Operator, Scope::Operator)
        .takes([path("seat", Kind::Integer(1, 7), "Its seat, in which no other keeper may run")])
        .answers(Success::new(200, "It has begun to copy the store").json::<Readmitted>())
        .fails_with(409, "The seat has no retired keeper, or another keeper runs in it")
        .fails(&[504])
}

fn recover_store() -> Route {
    Route::post("/v1/kept/recover", |api, call| Box::pin(api.recover_store(call)))
        .named("recoverStore", "Make a stopped or restored store go on with its best copy")
        .details("Without `dry_run` it needs a token, like a change of programs. Positions jump ahead, also if the store works.")
        .access(Need::Operator, Scope::Operator)
        .takes([
            query("dry_run", Kind::Flag, "Change nothing"),
        ])
        .answers(Success::new(200, "What is kept, and what may be lost").json::<StoreRecovery>())
        .fails(&[504])
}

fn kept_role() -> Route {
    Route::get("/v1/kept/{role}", |api, call| Box::pin(api.kept_role(call)))
        .named("keptRole", "What a role has on disk")
        .access(Need::Right(Right::Hold), Scope::Instance)
        .takes([KEPT_ROLE])
        .answers(Success::new(200, "Its messages and consumers").json::<KeptRole>())
        .fails(&[404, 504])
}

fn read_kept() -> Route {
    Route::get("/v1/kept/{role}/messages", |api, call| {
        Box::pin(api.read_kept(call))
    })
    .named("readKept", "Read stored messages without finishing them")
    .access(Need::Right(Right::Hold), Scope::Instance)
    .takes([KEPT_ROLE])
    .takes(PAGE)
    .answers(Success::new(200, "A page of them").json::<KeptMessages>())
    .fails(&[504])
}

fn last_kept() -> Route {
    Route::get("/v1/kept/{role}/last", |api, call| Box::pin(api.last(call)))
        .named("lastKept", "The newest message with a key")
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
    .named("deadLetters", "The dead letters of all consumers")
    .access(Need::Right(Right::Hold), Scope::Instance)
    .takes([KEPT_ROLE])
    .takes(PAGE)
    .answers(Success::new(200, "A page of them").json::<DeadLetters>())
    .fails(&[504])
}

fn send_again() -> Route {
    Route::post("/v1/kept/{role}/again", |api, call| {
        Box::pin(api.again(call))
    })
    .named(
        "sendAgain",
        "Deliver dead letters again, each with all its attempts",
    )
    .access(Need::Right(Right::Hold), Scope::Instance)
    .takes([
        KEPT_ROLE,
        query("as", Kind::NonEmpty, "Only those of this consumer"),
        query(
            "position",
            Kind::Integer(0, u64::MAX),
            "Only those at this position",
        ),
    ])
    .answers(Success::new(200, "How many").json::<SentAgain>())
    .fails(&[504])
}

fn purge() -> Route {
    Route::post("/v1/kept/{role}/purge", |api, call| {
        Box::pin(api.purge(call))
    })
    .named(
        "purge",
        "Remove messages, whatever their consumers have done",
    )
    .access(Need::Right(Right::Hold), Scope::Instance)
    .takes([
        KEPT_ROLE,
        query(
            "finished",
            Kind::Flag,
            "Only results, and what all consumers have finished. Not with `where`",
        ),
        query(
            "older",
            Kind::Duration,
            "Only those that were stored at least this long ago",
        )
        .example("1d"),
        query(
            "where",
            Kind::Conditions,
            "Only those with this header: `NAME=VALUE`, or `NAME=PREFIX*`",
        ),
        query(
            "position",
            Kind::Integer(0, u64::MAX),
            "Only the one at this position",
        ),
    ])
    .answers(Success::new(200, "How many").json::<Purged>())
    .fails(&[504])
}

fn set_limit() -> Route {
    Route::post("/v1/kept/{role}/limit", |api, call| {
        Box::pin(api.set_limit(call))
    })
    .named(
        "setLimit",
        "Refuse new messages to a role while it has this size",
    )
    .details("A limited token and a restricted program cannot set or lift a limit.")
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
    .named("liftLimit", "Lift the limit of a role")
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
        "Let no further message of a consumer begin",
    )
    .access(Need::Right(Right::Hold), Scope::Instance)
    .takes([KEPT_ROLE, CONSUMER])
    .answers(Success::new(204, "It is paused; running jobs go on"))
    .fails(&[404, 504, 507])
}

fn resume_consumer() -> Route {
    Route::post(
        "/v1/kept/{role}/consumers/{consumer}/resume",
        |api, call| Box::pin(api.set_paused(call, false)),
    )
    .named("resumeConsumer", "Let a paused consumer go on")
    .access(Need::Right(Right::Hold), Scope::Instance)
    .takes([KEPT_ROLE, CONSUMER])
    .answers(Success::new(204, "It is not paused"))
    .fails(&[404, 504, 507])
}

fn retry_consumer() -> Route {
    Route::post("/v1/kept/{role}/consumers/{consumer}/retry", |api, call| {
        Box::pin(api.retry_now(call))
    })
    .named(
        "retryConsumer",
        "End the back-off of a consumer's failed messages",
    )
    .access(Need::Right(Right::Hold), Scope::Instance)
    .takes([KEPT_ROLE, CONSUMER])
    .answers(Success::new(200, "How many").json::<Retried>())
    .fails(&[404, 504, 507])
}

fn rewind_consumer() -> Route {
    Route::post(
        "/v1/kept/{role}/consumers/{consumer}/rewind",
        |api, call| Box::pin(api.rewind(call)),
    )
    .named(
        "rewindConsumer",
        "Deliver the stored messages from a position or a time to a consumer again",
    )
    .details("It takes either `from` or `since`.")
    .access(Need::Right(Right::Hold), Scope::Instance)
    .takes([
        KEPT_ROLE,
        CONSUMER,
        query("from", Kind::Integer(0, u64::MAX), "The first position").example("1"),
        query(
            "since",
            Kind::Text,
            "An age such as `2h`, or an RFC 3339 time",
        ),
    ])
    .answers(Success::new(200, "How many messages wait again").json::<Rewound>())
    .fails(&[404, 504, 507])
}

fn forget_consumer() -> Route {
    Route::delete("/v1/kept/{role}/consumers/{consumer}", |api, call| {
        Box::pin(api.forget(call))
    })
    .named("forgetConsumer", "Remove a consumer with its dead letters")
    .access(Need::Right(Right::Hold), Scope::Instance)
    .takes([KEPT_ROLE, CONSUMER])
    .answers(Success::new(204, "No message waits for it any more"))
    .fails(&[404, 504])
}

const CONSUMER: Parameter =
    path("consumer", Kind::NonEmpty, "Its name, as given to `as`").example("billing");
const PAGE: [Parameter; 2] = [
    query("from", Kind::Integer(0, u64::MAX), "The first position"),
    query(
        "limit",
        Kind::Integer(1, u64::MAX),
        "The most items, at most 1,000; a page also ends after 4 MiB; by default 100",
    ),
];

const SETTINGS: [Parameter; 9] = [
    query(
        "where",
        Kind::Texts,
        "Only messages with this header, `NAME=VALUE` or `NAME=PREFIX*`; the others are discarded at once. An empty value removes the filter",
    ),
    query(
        "attempts",
        Kind::Integer(1, u32::MAX as u64),
        "After so many failed attempts a message becomes a dead letter",
    ),
    query("back_off", Kind::Text, "The pauses after failed attempts").example("1s..10m"),
    query(
        "in_order",
        Kind::Flag,
        "One message at a time, in the order stored",
    ),
    query(
        "lease",
        Kind::Duration,
        "How long the keepers wait for a silent worker's node, from 2 s to a day",
    )
    .example("30s"),
    query(
        "keep_results",
        Kind::Duration,
        "For `default`: how long the result of a job stays",
    ),
    query(
        "from",
        Kind::Integer(0, u64::MAX),
        "A new consumer starts at this position",
    ),
    query(
        "since",
        Kind::Text,
        "A new consumer starts at this age, or RFC 3339 time",
    ),
    query(
        "new",
        Kind::Flag,
        "A new consumer skips the stored messages",
    ),
];
