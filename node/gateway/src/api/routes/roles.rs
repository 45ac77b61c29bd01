//! The routes of messages, requests and readers.

use rolecast::Right;

use super::parameters::{
    CLAIM, DELAY, GROUP, ID, IDEMPOTENCY_KEY, KEEP, MESSAGE_FIELDS, MESSAGE_KEY, PAYLOAD_FIELDS,
    REPLACE, ROLE, TIMEOUT,
};
use crate::api::batches::{EndResults, OutgoingMessages, Replies, SendResults};
use crate::api::route::{Held, Kind, Need, Parameter, Route, Scope, Success, field, path, query};
use crate::describe::mesh::{Renewal, Role, Roles};
use crate::describe::sending::{Answers, Reply, SentInOrder, SentToAll, SentToKeepers, SentToOne};
use crate::frames::mover::Stake;

pub(super) fn routes() -> Vec<Route> {
    vec![
        roles(),
        role(),
        stop_reading(),
        send(),
        listen(),
        ask(),
        reply(),
        release_claim(),
        renew_claim(),
        fetch_payload(),
        confirm(),
        send_many(),
        reply_many(),
        switch(),
        stay(),
        move_reader(),
    ]
}

fn roles() -> Route {
    Route::get("/v1/roles", |api, call| Box::pin(api.roles(call)))
        .named("roles", "List the roles and their holders")
        .access(Need::Nothing, Scope::Anyone)
        .takes([
            query(
                "containing",
                Kind::Text,
                "Only the roles with this text in their names",
            ),
            query(
                "internal",
                Kind::Flag,
                "`false` omits the roles that Rolecast uses internally",
            ),
            query(
                "limit",
                Kind::Integer(0, u64::MAX),
                "List at most this many roles, in alphabetical order. The field `total` then gives the full count",
            ),
        ])
        .answers(Success::new(200, "The roles that have a holder").json::<Roles>())
}

fn role() -> Route {
    Route::get("/v1/roles/{role}", |api, call| Box::pin(api.role(call)))
        .named("role", "List the holders of a role")
        .access(Need::Nothing, Scope::Anyone)
        .takes([ROLE])
        .answers(
            Success::new(200, "The role and its holders, of which there may be none")
                .json::<Role>(),
        )
}

fn stop_reading() -> Route {
    Route::delete("/v1/roles/{role}/messages", |api, call| {
        Box::pin(api.stop_reading(call))
    })
    .named(
        "stopReading",
        "Close a reader, which releases its role unless it has a `program`",
    )
    .access(Need::Right(Right::Hold), Scope::Instance)
    .for_visitors()
    .takes([
        ROLE,
        query("observe", Kind::Flag, "Set this if the stream was opened with `observe=true`"),
        query(
            "after",
            Kind::Text,
            "The `id` of the last event that the reader has handled",
        )
        .required()
        .example("17-1-5"),
        query(
            "release",
            Kind::Flag,
            "Release the role and the filter at once, instead of holding them for the next reader. They stay held if another reader uses them or may still reconnect",
        ),
    ])
    .answers(Success::new(204, "The reader has ended"))
    .fails(&[404])
}

fn send() -> Route {
    Route::post("/v1/roles/{role}/messages", |api, call| Box::pin(api.post_message(call)))
        .named("send", "Send a message to the holders of a role")
        .details("Pass at most one of `to`, `order` and `ack`. `keep` cannot be combined with `to` or `order`, and limits the body to 1 MiB. A message to a pattern cannot have `to` or `order` either, and is limited to 64 KiB.")
        .access(Need::Right(Right::Send), Scope::Instance)
        .in_order()
        .at_stake(Stake::Send)
        .for_visitors()
        .takes([
            ROLE,
            query("to", Kind::Pattern("^(one|all|[0-9a-f]{64})$"), "Who gets the message: `all` holders (the default), any `one` holder, or the holder with this node id").example("one"),
            TIMEOUT,
            query("order", Kind::Choice(&["total"]), "With `total`, all holders get the messages of all senders in the same order. This requires electors, and limits the body to 1 MiB"),
            ACK,
            IF_NOBODY,
            KEEP,
            ID,
            IDEMPOTENCY_KEY,
            MESSAGE_KEY,
            GROUP,
            REPLACE,
            DELAY,
            query("key", Kind::Label, "The same as `message_key`"),
            HISTORY,
        ])
        .takes(MESSAGE_FIELDS)
        .takes(PLACE)
        .takes(CHOICE)
        .bytes("The message")
        .answers(Success::new(200, "The message was sent").json::<SentToKeepers>().json::<SentToAll>().json::<SentToOne>().json::<SentInOrder>())
        .answers(Success::new(202, "With `keep` and `ack`: the message is stored, but its consumers have not finished it within `timeout`").json::<SentToKeepers>())
        .fails(&[502, 504, 507])
        .fails_with(429, "The client has exceeded the rate limit of its visitor's token")
}

fn listen() -> Route {
    Route::get("/v1/roles/{role}/messages", |api, call| Box::pin(api.listen(call)))
        .named("listen", "Receive the messages of a role or a pattern as an event stream")
        .details("The client of this stream is called a reader. The node holds the role until the reader is closed with `DELETE`, or for 30 s after its connection has broken, so that the reader can resume.\n\nA reader of a pattern gets the multicasts and ordered messages of every matching role, and cannot use `unique`.\n\nWith `unique`, each reader makes its own claim to own the role. Without `renew`, the claim ends 3 s after the connection closes. When a claim ends, the stream sends `lost` if the reader owned the role, and then `closed`.\n\nThe node sends a keep-alive comment every 4 s. A `HEAD` request returns the response headers without holding the role.")
        .access(Need::Right(Right::Hold), Scope::Instance)
        .at_stake(Stake::Stream)
        .for_visitors()
        .takes([
            ROLE,
            query("observe", Kind::Flag, "Watch the role's multicasts and ordered messages without holding the role. Senders get the same receipts and errors as without this reader. Cannot be combined with `unique`, `slow=wait` or `program`"),
            query("program", Kind::NAME, "Hand over under this name: the node holds the role for 30 s even after `DELETE`, and the next reader with the same name gets the unhandled messages").example("billing"),
            query("where", Kind::Conditions, "Receive only the multicasts and ordered messages with this header: `NAME=VALUE`, or `NAME=PREFIX*`. If you repeat the parameter, a message must meet all conditions. The filter applies only to this reader").example("region=eu*"),
            query("unique", Kind::Flag, "Claim the role as its only owner"),
            query("lease", Kind::Seconds(1, 60), "With `unique`: the length of the lease in seconds, 2 by default. A longer lease requires an elector with a state directory"),
            query("renew", Kind::Flag, "With `unique`: the reader must renew its claim at `/v1/claims/{claim}/renew`, starting when it gets the `holding` event. The claim ends when the reader releases it, or 1.25 leases after the last renewal. A broken connection does not end it"),
            query("release", Kind::Flag, "Release the role and the filter as soon as this connection ends, so the reader cannot resume the stream. Cannot be combined with `unique`"),
            field("Last-Event-ID", Kind::Text, "When reconnecting: the `id` of the last event that the reader received. The stream resumes after that event. A reader with `unique` keeps its claim, unless the claim has already ended"),
            query("slow", Kind::Choice(&["skip", "wait"]), "With `wait`, the reader confirms its events at `/v1/roles/{role}/ack`, which acknowledges them, and senders wait for it. With `skip`, the default, it makes no sender wait, acknowledges nothing, and misses events once it is 16 MiB behind"),
        ])
        .answers(Success::new(200, "Events, each with a `RoleEvent` in `data`").text("text/event-stream"))
        .fails_with(409, "The node's process holds the role itself, as with `--role`, or the electors refuse a lease of this length")
}

fn ask() -> Route {
    Route::post("/v1/roles/{role}/requests", |api, call| Box::pin(api.request(call)))
        .named("ask", "Send a request to one holder of a role, or to all holders")
        .access(Need::Right(Right::Send), Scope::Instance)
        .in_order()
        .at_stake(Stake::Work)
        .for_visitors()
        .takes([
            ROLE,
            query("to", Kind::Pattern("^(one|all|[0-9a-f]{64})$"), "Who gets the request: any `one` holder (the default), `all` holders, or the holder with this node id. A request to a pattern requires `all`").example("all"),
            TIMEOUT,
        ])
        .takes(MESSAGE_FIELDS)
        .takes(PLACE)
        .takes(CHOICE)
        .bytes("The request")
        .answers(Success::new(200, "The reply; with `to=all`, always JSON with the answers of all holders").bytes().json::<Reply>().json::<Answers>().fields(PAYLOAD_FIELDS).fields([
            field("Rolecast-Node", Kind::NODE_ID, "The node that replied. Absent with `to=all`"),
        ]))
        .fails(&[502, 504])
        .fails_with(429, "The client has exceeded the rate limit of its visitor's token")
}

fn reply() -> Route {
    Route::post("/v1/requests/{request}/reply", |api, call| {
        Box::pin(api.reply(call))
    })
    .named("reply", "Reply to a request from an event stream")
    .access(Need::Holding(Held::Request), Scope::Instance)
    .at_stake(Stake::Work)
    .takes([path(
        "request",
        Kind::NUMBER,
        "The field `request` of the event that delivered the request",
    )
    .example("17")])
    .takes(MESSAGE_FIELDS)
    .bytes("The reply")
    .answers(Success::new(
        204,
        "The node has accepted the reply, and is sending it",
    ))
    .fails(&[404])
}

fn release_claim() -> Route {
    Route::delete("/v1/claims/{claim}", |api, call| {
        Box::pin(api.release_claim(call))
    })
    .named(
        "releaseClaim",
        "Release a unique role, or withdraw the claim to it",
    )
    .access(Need::Holding(Held::Claim), Scope::Instance)
    .takes([
        CLAIM,
        query("after", Kind::Pattern("^[0-9]{1,19}-[0-9]{1,19}-[0-9]{1,19}$"), "The `id` of the last event that the owner has started to handle. Requests and messages to one holder that came after that event go to the next owner").example("17-1-5"),
    ])
    .answers(Success::new(204, "The claim has ended"))
    .fails(&[404])
    .fails_with(409, "The claim has ended, but it had lost the role before, and no renewal has said so")
}

fn renew_claim() -> Route {
    Route::post("/v1/claims/{claim}/renew", |api, call| Box::pin(api.renew_claim(call)))
        .named("renewClaim", "Renew a claim that was made with `renew=true`")
        .details("A client must also renew its claim while it is waiting for the role. The status is 404 if the claim has ended, and 400 if the claim was made without `renew=true`.")
        .access(Need::Holding(Held::Claim), Scope::Instance)
        .takes([CLAIM])
        .answers(Success::new(200, "The claim is renewed").json::<Renewal>())
        .fails(&[404])
}

fn fetch_payload() -> Route {
    Route::get("/v1/payloads/{payload}", |api, call| {
        Box::pin(api.fetch_payload(call))
    })
    .named(
        "fetchPayload",
        "Fetch a payload that was too large for its event (once, within 30 s)",
    )
    .access(Need::Holding(Held::Payload), Scope::Instance)
    .for_visitors()
    .without_head()
    .at_stake(Stake::Work)
    .takes([path("payload", Kind::NUMBER, "The last segment of the path in the event's field `payload_at`").example("17")])
    .answers(
        Success::new(
            200,
            "The payload, streamed as it arrives. The response breaks off if the payload is incomplete",
        )
        .bytes()
        .fields(PAYLOAD_FIELDS),
    )
    .fails(&[404])
    .fails_with(
        505,
        "The client uses HTTP/1.0, for which the node must buffer a payload of unknown length, and the payload exceeds 16 MiB",
    )
}

fn confirm() -> Route {
    Route::post("/v1/roles/{role}/ack", |api, call| {
        Box::pin(api.confirm(call))
    })
    .named(
        "confirm",
        "Confirm the events that a reader has handled",
    )
    .access(Need::Right(Right::Hold), Scope::Instance)
    .takes([
        ROLE,
        query(
            "upto",
            Kind::Text,
            "The `id` of the last event that the reader has handled",
        )
        .example("17-1-5"),
        query("unread", Kind::Text, "Instead of `upto`: the `id` of an event whose payload the reader could not fetch. Its sender's receipt reports a skip"),
    ])
    .answers(Success::new(
        204,
        "The node discards the confirmed events. With `slow=wait`, it acknowledges their messages to the senders, unless it still waits for another reader",
    ))
    .fails(&[404])
}

fn send_many() -> Route {
    Route::post("/v1/roles/{role}/messages/batch", |api, call| Box::pin(api.send_many(call)))
        .named("sendMany", "Send many messages to every holder of a role, in order")
        .details("If any message is malformed, the node refuses the whole batch. If a multicast fails, the later messages of the batch are not sent.")
        .access(Need::Right(Right::Send), Scope::Instance)
        .in_order()
        .at_stake(Stake::Send)
        .takes([ROLE, TIMEOUT, ACK, IF_NOBODY, KEEP, REPLACE, DELAY, HISTORY])
        .takes(PLACE)
        .json::<OutgoingMessages>("At most 10,000 messages, and 16 MiB")
        .answers(Success::new(200, "One result for each entry of the batch").json::<SendResults>())
        .fails(&[424])
}

fn reply_many() -> Route {
    Route::post("/v1/requests/batch", |api, call| {
        Box::pin(api.reply_many(call))
    })
    .named("replyMany", "Reply to several requests")
    .access(Need::InHandler, Scope::Instance)
    .json::<Replies>("At most 10,000 replies, and 16 MiB")
    .answers(Success::new(200, "One result for each entry of the batch").json::<EndResults>())
    .fails(&[424])
}

fn switch() -> Route {
    Route::post("/v1/move", |api, call| Box::pin(api.switch(call)))
        .named(
            "switch",
            "Wait until later sends may go through another node",
        )
        .access(Need::Nothing, Scope::Anyone)
        .at_stake(Stake::Work)
        .for_frames()
        .for_visitors()
}

fn stay() -> Route {
    Route::delete("/v1/move", |api, call| Box::pin(api.stay(call)))
        .named("stay", "Let the node stop without waiting for a move")
        .access(Need::Nothing, Scope::Anyone)
        .for_frames()
        .for_visitors()
}

fn move_reader() -> Route {
    Route::post("/v1/roles/{role}/move", |api, call| {
        Box::pin(api.move_reader(call))
    })
    .named(
        "moveReader",
        "End a reader at its old node, or continue it at its new one",
    )
    .access(Need::Right(Right::Hold), Scope::Instance)
    .at_stake(Stake::Stream)
    .for_frames()
    .for_visitors()
    .takes([
        ROLE,
        query("observe", Kind::Flag, "As for the stream"),
        query(
            "from",
            Kind::Text,
            "At the old node: the `id` of any event of the stream",
        ),
        query(
            "to",
            Kind::Text,
            "At the new node: the `id` of the standby's greeting",
        ),
    ])
}

const ACK: Parameter = query(
    "ack",
    Kind::Flag,
    "Wait until every holder has acknowledged the multicast or is reported as lost, at most for `timeout`. With `keep`, wait until every consumer has finished the message",
);
const IF_NOBODY: Parameter = query(
    "if_nobody",
    Kind::Choice(&["fail", "drop"]),
    "What happens to a multicast if the role has no holder or subscriber. By default the request fails. With `drop`, it succeeds at once and reports 0 `holders`",
);
const HISTORY: Parameter = query(
    "history",
    Kind::Flag,
    "With `keep`: store the message for its whole time to live, even if it is finished and the store needs its room",
);
/// Which of the holders are meant.
const PLACE: [Parameter; 6] = [
    query(
        "pattern",
        Kind::Flag,
        "Let `role` stand for many roles: `orders:*` for every role with that prefix, and `*` for every node. Without it, such a name is refused",
    ),
    query(
        "exact",
        Kind::Flag,
        "Refuse a `role` that contains `*`, which is the default",
    ),
    query("site", Kind::NonEmpty, "Send only to holders in this site"),
    query("host", Kind::NonEmpty, "Send only to holders on this host"),
    query(
        "service",
        Kind::Flag,
        "Treat `role` as the name of a service, and send to the nodes of that service. Not allowed with a limited token",
    ),
    query(
        "instance",
        Kind::Integer(0, u32::MAX as u64),
        "With `service`: send only to the instance with this number on each host",
    ),
];
/// How one holder is chosen.
const CHOICE: [Parameter; 2] = [
    query(
        "prefer_site",
        Kind::NonEmpty,
        "When sending to one holder: choose a holder in this site, if the site has any",
    ),
    query(
        "sticky",
        Kind::NonEmpty,
        "When sending to one holder: a routing key. Messages with the same key go to the same node and reader, as long as that reader holds the role",
    ),
];
