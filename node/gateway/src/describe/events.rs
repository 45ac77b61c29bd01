//! The data of events: messages, notices about a role, and what happens in the mesh.

use rolecast::{Gap, Headers, LagReason, Lagged, Message, NodeId, RoleName, Started};
use schemars::JsonSchema;
use serde::Serialize;

use super::mesh::{Identity, shorten_roles};
use super::values::{HeaderObject, Hex, Payload};
use super::{hex, kind};

/// One message, as a JSON object.
#[derive(Debug, Serialize, JsonSchema)]
pub struct MessageLine<'a> {
    #[schemars(extend("const" = "message"))]
    event: &'static str,
    #[schemars(extend("enum" = ["multicast", "single", "request"]))]
    kind: &'static str,
    role: &'a str,
    /// The sender.
    origin: &'a str,
    /// The sender's incarnation.
    epoch: u64,
    /// Over HTTP, for a multicast: the sender's flow, which has its own sequence numbers.
    #[serde(skip_serializing_if = "Option::is_none")]
    flow: Option<u32>,
    /// The sequence number among the sender's multicasts.
    seq: Option<u64>,
    /// Its position, if it was sent in total order.
    #[serde(skip_serializing_if = "Option::is_none")]
    position: Option<u64>,
    /// For a request: the id to use in `/v1/requests/{request}/reply`.
    #[serde(skip_serializing_if = "Option::is_none")]
    request: Option<u64>,
    /// Present over HTTP if another reader of the program may have begun the message.
    #[serde(skip_serializing_if = "Option::is_none")]
    redelivered: Option<bool>,
    headers: HeaderObject,
    /// The payload, if it is UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    payload: Option<&'a str>,
    /// The payload in hexadecimal, if it is not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    payload_hex: Option<String>,
    /// When it arrived, in milliseconds since 1970.
    unix_ms: u64,
}

impl<'a> MessageLine<'a> {
    /// Describes a message. `origin` is the sender's id in hexadecimal, which callers can reuse for consecutive messages.
    #[must_use]
    pub fn new(message: &'a Message, origin: &'a str, unix_ms: u64) -> Self {
        let text = str::from_utf8(message.payload()).ok();
        MessageLine {
            event: "message",
            kind: kind(message),
            role: message.role().as_str(),
            origin,
            epoch: message.epoch().0,
            flow: None,
            seq: message.seq().map(|seq| seq.0),
            position: message.position(),
            request: None,
            redelivered: None,
            headers: HeaderObject(message.headers().clone()),
            payload: text,
            payload_hex: text.is_none().then(|| hex(message.payload())),
            unix_ms,
        }
    }

    /// Sets the number under which a reader replies.
    #[must_use]
    pub fn request(self, request: Option<u64>) -> Self {
        MessageLine { request, ..self }
    }
}

/// What a [`MessageLine`] says besides the payload, in a form that outlives the message.
pub(crate) struct Envelope {
    pub(crate) kind: &'static str,
    pub(crate) role: RoleName,
    pub(crate) origin: NodeId,
    pub(crate) epoch: u64,
    pub(crate) flow: Option<u32>,
    pub(crate) seq: Option<u64>,
    pub(crate) position: Option<u64>,
    pub(crate) request: Option<u64>,
    pub(crate) headers: Headers,
    pub(crate) unix_ms: u64,
}

impl Envelope {
    pub(crate) fn new(message: &Message, request: Option<u64>, unix_ms: u64) -> Self {
        Envelope {
            kind: kind(message),
            role: message.role().clone(),
            origin: message.origin(),
            epoch: message.epoch().0,
            flow: message.flow().map(|flow| flow.0),
            seq: message.seq().map(|seq| seq.0),
            position: message.position(),
            request,
            headers: message.headers().clone(),
            unix_ms,
        }
    }

    /// Whether both have a `seq`, and differ in nothing else but their time.
    pub(crate) fn continues(&self, earlier: &Envelope) -> bool {
        self.seq.is_some()
            && earlier.seq.is_some()
            && (self.kind, self.epoch, self.flow) == (earlier.kind, earlier.epoch, earlier.flow)
            && (self.position, self.request) == (earlier.position, earlier.request)
            && self.origin == earlier.origin
            && self.role == earlier.role
            && self.headers == earlier.headers
    }
}

/// An event of a role other than a short message.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct Notice {
    #[serde(flatten)]
    pub(crate) kind: NoticeKind,
    /// The role. Every event but `skipped` has this field.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) role: Option<String>,
    /// When it happened, in milliseconds since 1970.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) unix_ms: Option<u64>,
}

#[derive(Debug, Serialize, JsonSchema)]
#[serde(tag = "event", rename_all = "kebab-case")]
pub(crate) enum NoticeKind {
    /// The reader holds the role from this event on, or with `unique` has claimed it.
    Holding {
        node: Hex,
        /// With `unique`: the number with which the claim is renewed and released.
        #[serde(skip_serializing_if = "Option::is_none")]
        claim: Option<u64>,
        /// With `unique`: the length of the lease.
        #[serde(skip_serializing_if = "Option::is_none")]
        lease_ms: Option<u64>,
    },
    /// A large message, which was transferred as a stream.
    Large {
        origin: Hex,
        epoch: u64,
        flow: Option<u32>,
        seq: Option<u64>,
        bytes: Option<u64>,
        headers: HeaderObject,
        #[serde(flatten)]
        content: LargeContent,
    },
    /// Some messages are lost and will never arrive.
    Gap {
        #[schemars(extend("enum" = ["lost", "declared down", "passed over", "evicted"]))]
        why: &'static str,
        #[serde(skip_serializing_if = "Option::is_none")]
        origin: Option<Hex>,
        epoch: u64,
        #[serde(skip_serializing_if = "Option::is_none")]
        first: Option<u64>,
        #[serde(skip_serializing_if = "Option::is_none")]
        last: Option<u64>,
    },
    /// Messages that a sender left out because this node was slow.
    Lagged {
        origin: Hex,
        epoch: u64,
        first: u64,
        last: u64,
        superseded: bool,
    },
    /// The messages of the sender `origin` start at the sequence number `first`.
    Started {
        origin: Hex,
        epoch: u64,
        first: u64,
        /// How many of the messages were sent before the role was held, and are replayed.
        replayed: u64,
    },
    /// The totally ordered messages at the positions `first` to `last` will never arrive.
    Missed { first: u64, last: u64 },
    /// This reader owns the role from here on.
    Owner { fence: u64 },
    /// Another claimant owns the role, at the node `by`, which may be this one.
    Taken { by: Hex, fence: u64 },
    /// This reader has lost the role.
    Lost {
        fence: u64,
        /// `released`, `expired` or `closed` if the claim has ended. `lease` means that the node could not renew the lease with the electors, and the claim waits for the role again.
        reason: String,
    },
    /// No majority of the electors answers.
    NoQuorum,
    /// This reader has missed events, because it was too slow or disconnected for too long.
    Skipped {
        /// The number of missed events, if it is known.
        events: Option<u64>,
    },
    /// The stream ends.
    Closed { reason: String },
}

/// A large payload, where it is, or why it is missing.
#[derive(Debug, Default, Serialize, JsonSchema)]
pub(crate) struct LargeContent {
    #[serde(flatten)]
    pub(crate) payload: Payload,
    /// The path at which a payload of more than 8 MiB is fetched.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) payload_at: Option<String>,
    /// Present if another reader of the program may have begun the message.
    #[serde(skip_serializing_if = "Option::is_none")]
    redelivered: Option<bool>,
    /// Why the payload is not here.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) problem: Option<String>,
}

/// What `data` holds in the events of the mesh.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct MeshEvent {
    #[serde(flatten)]
    pub(crate) kind: MeshEventKind,
    /// When it happened, in milliseconds since 1970.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) unix_ms: Option<u64>,
}

#[derive(Debug, Serialize, JsonSchema)]
#[serde(tag = "event", rename_all = "kebab-case")]
pub(crate) enum MeshEventKind {
    /// The stream has begun; `node` is this node.
    Watching { node: Hex },
    /// A member has joined.
    Joined(Identity),
    /// A member has come back with another epoch.
    Restarted(Identity),
    /// A member has changed its roles or its description.
    Roles(Identity),
    /// A member does not answer.
    Suspect { node: Hex },
    /// A member answers again.
    Alive { node: Hex },
    /// A member has left.
    Left { node: Hex },
    /// A member was declared down.
    Down { node: Hex },
    /// This node has a link to a member.
    LinkUp { node: Hex },
    /// This node has lost its link to a member.
    LinkDown { node: Hex },
    /// The mesh had declared this node down, and it goes on with a new epoch.
    Renewed { epoch: u64 },
    /// The client read too slowly, and has missed this many `events`.
    Lagged { events: u64 },
    /// The stream ends.
    Closed { reason: String },
}

impl MeshEventKind {
    /// `None` for an event that the stream leaves out. See [`shorten_roles`] for `roles_max`.
    pub(crate) fn of(event: rolecast::MeshEvent, roles_max: Option<usize>) -> Option<Self> {
        use rolecast::MeshEvent as Event;
        let identity = |mut member| {
            let role_count = shorten_roles(&mut member, roles_max);
            Identity {
                role_count,
                ..Identity::from(&member)
            }
        };
        Some(match event {
            Event::Joined(member) => Self::Joined(identity(member)),
            Event::Restarted(member) => Self::Restarted(identity(member)),
            Event::Updated(member) => Self::Roles(identity(member)),
            Event::Suspected(node) => Self::Suspect { node: Hex(node) },
            Event::AliveAgain(node) => Self::Alive { node: Hex(node) },
            Event::Left(node) => Self::Left { node: Hex(node) },
            Event::Down(node) => Self::Down { node: Hex(node) },
            Event::LinkUp(node) => Self::LinkUp { node: Hex(node) },
            Event::LinkDown(node) => Self::LinkDown { node: Hex(node) },
            Event::Renewed(epoch) => Self::Renewed { epoch: epoch.0 },
            Event::Lagged(events) => Self::Lagged { events },
            Event::Closed(reason) => Self::Closed {
                reason: reason.to_string(),
            },
            _ => return None,
        })
    }
}

impl NoticeKind {
    /// The notice that this has happened to a role.
    pub(crate) fn at(self, role: &RoleName, unix_ms: impl Into<Option<u64>>) -> Notice {
        Notice {
            kind: self,
            role: Some(role.as_str().to_owned()),
            unix_ms: unix_ms.into(),
        }
    }
}

impl From<&Gap> for NoticeKind {
    fn from(gap: &Gap) -> Self {
        let (why, origin, epoch, range) = match *gap {
            Gap::Range {
                origin,
                first,
                last,
                ..
            } => (
                "lost",
                Some(origin.node),
                origin.epoch.0,
                Some((first, last)),
            ),
            Gap::DeclaredDown { epoch } => ("declared down", None, epoch.0, None),
            Gap::PassedOver { origin } => ("passed over", Some(origin.node), origin.epoch.0, None),
            Gap::Evicted { origin } => ("evicted", Some(origin.node), origin.epoch.0, None),
            _ => ("lost", None, 0, None),
        };
        NoticeKind::Gap {
            why,
            origin: origin.map(Hex),
            epoch,
            first: range.map(|(first, _)| first.0),
            last: range.map(|(_, last)| last.0),
        }
    }
}

impl From<Lagged> for NoticeKind {
    fn from(lagged: Lagged) -> Self {
        NoticeKind::Lagged {
            origin: Hex(lagged.origin.node),
            epoch: lagged.origin.epoch.0,
            first: lagged.first.0,
            last: lagged.last.0,
            superseded: lagged.reason == LagReason::Superseded,
        }
    }
}

impl From<Started> for NoticeKind {
    fn from(started: Started) -> Self {
        NoticeKind::Started {
            origin: Hex(started.origin.node),
            epoch: started.origin.epoch.0,
            first: started.first.0,
            replayed: started.replayed,
        }
    }
}
