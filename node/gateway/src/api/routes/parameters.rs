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
    "A time to live. The keepers store the message or job on disk until its consumers have finished it, or until this time has passed",
);
pub(super) const ID: Parameter = query(
    "id",
    Kind::Label,
    "With `keep`: an id for deduplication. If you send the same id again within 24 hours, the keepers store no second copy",
);
pub(super) const IDEMPOTENCY_KEY: Parameter = field(
    "Idempotency-Key",
    Kind::Text,
    "The same as `id`; without `keep` it is ignored",
);
pub(super) const MESSAGE_KEY: Parameter = query(
    "message_key",
    Kind::Label,
    "With `keep`: the message's key. The keepers retain the newest message with each key, which `/v1/kept/{role}/last` returns",
);
pub(super) const GROUP: Parameter = query(
    "group",
    Kind::Label,
    "With `keep`: the message's group. Each consumer gets the messages of one group one at a time and in order, while different groups run in parallel",
);
pub(super) const REPLACE: Parameter = query(
    "replace",
    Kind::Flag,
    "With `keep` and `message_key`: delete the earlier messages with that key, even if consumers have not finished them",
);
pub(super) const DELAY: Parameter = query(
    "delay",
    Kind::Text,
    "With `keep`: delay the delivery by a duration such as `1h30m`, or until an ISO date, which is in UTC unless it states a zone",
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
    "The field `job` of the response to `take`",
)
.example("17");
pub(super) const TICKET: Parameter = path(
    "ticket",
    Kind::Pattern(r"^[^\s\u0000-\u001f\u007f-\u009f*]{1,108}@[0-9]{1,18}(-[0-9a-z]{1,12})?$"),
    "The field `ticket` of the response with which the job was accepted (status 202)",
)
.example("resize@17");
pub(super) const CLAIM: Parameter = path(
    "claim",
    Kind::NUMBER,
    "The field `claim` of the stream's `holding` event",
)
.example("17");
pub(super) const TIMEOUT: Parameter = query(
    "timeout",
    Kind::Duration,
    "How long the node tries before it gives up. By default, it gives up after 30 s without progress",
)
.example("5");
/// What selects a page of a list that is sorted by names.
pub(super) const BY_NAME: [Parameter; 2] = [
    query(
        "limit",
        Kind::Integer(1, u64::MAX),
        "The maximum number of entries, which are sorted by name. By default, all are listed",
    ),
    query(
        "after",
        Kind::QUEUE,
        "Start the list after this name. To get the next page, pass the field `next` of the previous page",
    ),
];
/// The HTTP headers that set the headers of a payload.
pub(super) const MESSAGE_FIELDS: [Parameter; 3] = [
    field("Rolecast-Headers", Kind::Text, "The message headers for the receiver, form-encoded. You can also set each header as `Rolecast-Header-NAME: VALUE`, in UTF-8. The status is 400 if a name is repeated, or if there are more than 32 headers or 8 KiB").example("region=eu-west&city=Z%C3%BCrich"),
    field("traceparent", Kind::Text, "W3C Trace Context; it reaches the receiver as a header of this name").example("00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"),
    field("tracestate", Kind::Text, "W3C Trace Context; it reaches the receiver as a header of this name").example("vendor=17"),
];
/// The HTTP headers with which a bare payload comes.
pub(super) const PAYLOAD_FIELDS: [Parameter; 3] = [
    field(
        "Rolecast-Headers",
        Kind::Text,
        "In a response of raw bytes, each message header comes as `Rolecast-Header-NAME`, and HTTP trims the spaces around its value. This header repeats the affected message headers with their exact values, form-encoded",
    ),
    field(
        "traceparent",
        Kind::Text,
        "In a response of raw bytes: the message header of this name",
    ),
    field(
        "tracestate",
        Kind::Text,
        "In a response of raw bytes: the message header of this name",
    ),
];
