//! The parameters that routes of several kinds have.

use crate::api::route::{Kind, Parameter, field, path, query};

pub(super) const ROLE: Parameter = path(
    "role",
    Kind::ROLE_OR_PATTERN,
    "The role, or a pattern such as `orders:*`",
)
.example("db:master");
pub(super) const KEPT_ROLE: Parameter =
    path("role", Kind::QUEUE, "The role or the queue").example("orders");
pub(super) const KEEP: Parameter = query(
    "keep",
    Kind::Duration,
    "Store it on the keepers' disks until a consumer has dealt with it, for at most this time to live",
);
pub(super) const ID: Parameter = query(
    "id",
    Kind::Label,
    "With `keep`: it is stored once, however often it is sent with this id within 24 hours",
);
pub(super) const IDEMPOTENCY_KEY: Parameter = field(
    "Idempotency-Key",
    Kind::Text,
    "The same as `id`; without `keep` it is ignored",
);
pub(super) const MESSAGE_KEY: Parameter = query(
    "message_key",
    Kind::Label,
    "With `keep`: its key, of which the newest message stays and can be looked up",
);
pub(super) const GROUP: Parameter = query(
    "group",
    Kind::Label,
    "With `keep`: each consumer gets the messages of a group one at a time and in order, and different groups side by side",
);
pub(super) const REPLACE: Parameter = query(
    "replace",
    Kind::Flag,
    "With `keep` and `message_key`: remove the earlier messages with that key, finished or not",
);
pub(super) const DELAY: Parameter = query(
    "delay",
    Kind::Duration,
    "With `keep`: it is delivered no earlier than after this time",
);
pub(super) const PROGRAM: Parameter = path(
    "program",
    Kind::Pattern("^[A-Za-z0-9][A-Za-z0-9_.-]{0,62}$"),
    "The program's name in the daemon's configuration",
)
.example("resize");
pub(super) const QUEUE: Parameter = path("queue", Kind::QUEUE, "The queue").example("resize");
pub(super) const JOB: Parameter = path(
    "job",
    Kind::NUMBER,
    "`job` of the answer with which it was taken",
)
.example("17");
pub(super) const TICKET: Parameter = path(
    "ticket",
    Kind::Ticket,
    "`ticket` of the answer with status 202",
)
.example("17");
pub(super) const CLAIM: Parameter =
    path("claim", Kind::NUMBER, "`claim` of the `holding` event").example("17");
pub(super) const TIMEOUT: Parameter = query(
    "timeout",
    Kind::Duration,
    "How long it may take; by default 30",
)
.example("5");
/// What selects a page of a list that is sorted by names.
pub(super) const BY_NAME: [Parameter; 2] = [
    query(
        "limit",
        Kind::Integer(1, u64::MAX),
        "At most this many, in the order of their names; by default all",
    ),
    query(
        "after",
        Kind::QUEUE,
        "Only those whose names come after this one: `next` of the page before",
    ),
];
/// The HTTP headers that set the headers of a payload.
pub(super) const MESSAGE_FIELDS: [Parameter; 3] = [
    field("Rolecast-Headers", Kind::Text, "Headers for the receiver, form-encoded. A single one can also be set as `Rolecast-Header-NAME: VALUE`, in UTF-8. A repeated name, more than 32 headers or more than 8 KiB get status 400").example("region=eu-west&city=Z%C3%BCrich"),
    field("traceparent", Kind::Text, "W3C Trace Context; it reaches the receiver as a header of this name").example("00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"),
    field("tracestate", Kind::Text, "W3C Trace Context; it reaches the receiver as a header of this name").example("vendor=17"),
];
/// The HTTP headers with which a bare payload comes.
pub(super) const PAYLOAD_FIELDS: [Parameter; 3] = [
    field(
        "Rolecast-Headers",
        Kind::Text,
        "With a payload as bytes, each header comes as `Rolecast-Header-NAME`, without spaces at the ends of its value. Those that have such spaces are repeated here, exactly and form-encoded",
    ),
    field(
        "traceparent",
        Kind::Text,
        "With a payload as bytes: its header of this name",
    ),
    field(
        "tracestate",
        Kind::Text,
        "With a payload as bytes: its header of this name",
    ),
];
