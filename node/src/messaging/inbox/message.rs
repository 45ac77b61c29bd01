//! A received [`Message`], and the [`MessageId`] that identifies it in the mesh.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use rolecast_membership::{Epoch, NodeId, RoleName, Time};
use rolecast_protocol::{CallId, FlowId, Headers, Origin, Seq};
use rolecast_transport::crypto::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};

use crate::error::ReplyError;
use crate::messaging::calls::responder::{Replying, Responder};
use crate::messaging::headers::{NO_HEADERS, header_getter};
use crate::messaging::inbox::reader::InUse;
use crate::node::shared::Shared;

/// A message, or a request, that came to a role.
///
/// A request that is dropped without a reply is refused, which its sender learns at once.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # use rolecast::{MeshSecret, Node};
/// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").start().await?;
/// # use rolecast::InboxItem;
/// let mut inbox = node.register("news").await?;
/// node.channel("news").multicast("hello").await?;
/// let Some(InboxItem::Message(message)) = inbox.next().await else { panic!("nothing is lost here") };
/// assert_eq!((message.origin(), message.epoch()), (node.id(), node.epoch()));
/// assert_eq!(message.role().as_str(), "news");
/// assert_eq!(message.seq().map(|seq| seq.0), Some(1));
/// assert!(!message.is_request());
/// # Ok(())
/// # }
/// ```
pub struct Message {
    pub(crate) payload: Bytes,
    pub(crate) source: Arc<Source>,
    pub(crate) seq: Option<Seq>,
    pub(crate) responder: Option<Responder>,
}

/// What all messages of one batch have in common.
pub(crate) struct Source {
    shared: Arc<Shared>,
    origin: Origin,
    addressing: Addressing,
    role: RoleName,
    /// In a shared flow, the role of each message from `first` on.
    pub(super) roles: Option<Box<[RoleName]>>,
    /// The headers of the messages from `first` on, up to the last one that has any.
    headers: Option<Arc<[Headers]>>,
    first: Seq,
    /// When the sender of a request stops waiting, if it says so.
    deadline: Option<Time>,
    /// Whether the sender is told of a skip.
    pub(crate) is_in_receipts: bool,
    pub(super) in_use: Option<InUse>,
}

/// How a message was addressed, and under which number.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Addressing {
    /// To all holders, in this flow.
    ToAll(FlowId),
    /// To this holder alone, in this call.
    ToOne(CallId),
    /// With a position in the role's total order, instead of a number in a flow.
    InOrder,
}

impl Source {
    pub(crate) fn flow(&self) -> Option<FlowId> {
        match self.addressing {
            Addressing::ToAll(flow) => Some(flow),
            Addressing::ToOne(_) | Addressing::InOrder => None,
        }
    }

    fn is_ordered(&self) -> bool {
        matches!(self.addressing, Addressing::InOrder)
    }

    /// The id of the message at this position.
    pub(crate) fn id(&self, seq: Option<Seq>) -> MessageId {
        let Origin { node, epoch } = self.origin;
        match self.addressing {
            Addressing::ToAll(flow) => {
                MessageId::of_multicast(node, epoch, flow, seq.unwrap_or_default())
            }
            Addressing::ToOne(call) => MessageId::of_call(node, call),
            Addressing::InOrder => MessageId::of_ordered(node, &self.role, seq.unwrap_or_default()),
        }
    }

    pub(crate) fn origin(&self) -> Origin {
        self.origin
    }

    pub(crate) fn role(&self) -> &RoleName {
        &self.role
    }

    /// The role of the message at this position.
    #[inline]
    pub(super) fn role_of(&self, seq: Option<Seq>) -> &RoleName {
        let own = self
            .roles
            .as_ref()
            .zip(seq)
            .and_then(|(roles, seq)| roles.get(seq.0.checked_sub(self.first.0)? as usize));
        own.unwrap_or(&self.role)
    }

    pub(crate) fn shared(&self) -> &Arc<Shared> {
        &self.shared
    }

    pub(crate) fn new(
        shared: &Arc<Shared>,
        origin: Origin,
        addressing: Addressing,
        role: &RoleName,
    ) -> Self {
        Source {
            shared: Arc::clone(shared),
            origin,
            addressing,
            role: role.clone(),
            roles: None,
            headers: None,
            first: Seq(0),
            deadline: None,
            is_in_receipts: true,
            in_use: None,
        }
    }

    #[inline]
    pub(crate) fn with_deadline(self, deadline: Option<Time>) -> Self {
        Source { deadline, ..self }
    }

    #[inline]
    pub(crate) fn time_left(&self) -> Option<Duration> {
        Some(self.deadline?.since(self.shared.clock.now()))
    }

    #[inline]
    pub(crate) fn is_overdue(&self) -> bool {
        self.deadline
            .is_some_and(|at| at <= self.shared.clock.now())
    }

    /// Adds the headers of the messages from `first` on.
    pub(crate) fn with_headers(self, first: Seq, headers: Option<Arc<[Headers]>>) -> Self {
        Source {
            headers,
            first,
            ..self
        }
    }

    /// The headers of the message at this position.
    pub(crate) fn headers(&self, seq: Option<Seq>) -> &Headers {
        let index = seq.map_or(0, |Seq(seq)| seq - self.first.0) as usize;
        let headers = self.headers.as_ref().and_then(|headers| headers.get(index));
        headers.unwrap_or(&NO_HEADERS)
    }
}

impl Message {
    /// The payload.
    ///
    /// Small messages that arrived in one batch share a buffer of up to about 64 KiB, and a clone of one payload keeps the whole buffer alive.
    /// Copy what you keep for long, with [`Bytes::copy_from_slice`].
    #[must_use]
    pub fn payload(&self) -> &Bytes {
        &self.payload
    }

    /// The payload, and the responder if the message is a request.
    #[must_use = "dropping the responder of a request refuses it"]
    pub fn into_parts(self) -> (Bytes, Option<Responder>) {
        (self.payload, self.responder)
    }

    /// Another handle on the same message, without a copy of its payload; `None` for a request, which has only one reply.
    #[must_use]
    pub fn try_clone(&self) -> Option<Message> {
        self.responder.is_none().then(|| Message {
            payload: self.payload.clone(),
            source: Arc::clone(&self.source),
            seq: self.seq,
            responder: None,
        })
    }

    /// The node that sent it.
    #[must_use]
    pub fn origin(&self) -> NodeId {
        self.source.origin.node
    }

    /// The epoch of the incarnation that sent it.
    #[must_use]
    pub fn epoch(&self) -> Epoch {
        self.source.origin.epoch
    }

    header_getter!();

    /// All headers.
    #[must_use]
    pub fn headers(&self) -> &Headers {
        self.source.headers(self.seq)
    }

    /// The role that it was sent to, also in the inbox of a pattern.
    #[must_use]
    pub fn role(&self) -> &RoleName {
        self.source.role_of(self.seq)
    }

    /// The message's id, which is the same at its sender.
    #[must_use]
    pub fn id(&self) -> MessageId {
        self.source.id(self.seq)
    }

    /// Its position in its [flow](Message::flow), as in [`Receipt::seq`](crate::Receipt::seq); `None` if it was sent to this holder alone.
    ///
    /// Only origin, epoch, flow and position together identify a multicast, as [`Message::id`] does.
    #[must_use]
    pub fn seq(&self) -> Option<Seq> {
        self.seq.filter(|_| !self.source.is_ordered())
    }

    /// Its position in the role's total order ([`Channel::total_order`](crate::Channel::total_order)); `None` if it was not sent in total order.
    ///
    /// It is the same at every holder, and one more than that of the ordered message before, unless [`InboxItem::Missed`](crate::InboxItem::Missed) came between.
    #[must_use]
    pub fn position(&self) -> Option<u64> {
        let position = self.seq.filter(|_| self.source.is_ordered());
        position.map(|Seq(position)| position)
    }

    /// The flow to which it belongs, which gaps name too; `None` if it was sent to this holder alone.
    ///
    /// Multicasts of one origin to one role are in different flows if they are sent with different settings, such as another order, or to one site only.
    /// Each flow has positions from 1. The roles of a sender that uses thousands of them may share a flow.
    #[must_use]
    pub fn flow(&self) -> Option<FlowId> {
        self.source.flow()
    }

    /// Whether the origin awaits a reply.
    #[must_use]
    pub fn is_request(&self) -> bool {
        self.responder.is_some()
    }

    /// As [`Responder::reply`].
    /// Dropped before it resolved, the answer may or may not have been sent.
    ///
    /// # Errors
    /// [`ReplyError::NotARequest`] if the message is not a request; otherwise as [`Responder::reply`].
    pub fn reply(self, payload: impl Into<Bytes>) -> Replying {
        Replying::new(self.responder, payload.into())
    }

    /// As [`Responder::send_reply`].
    ///
    /// # Errors
    /// [`ReplyError::NotARequest`] if the message is not a request; otherwise as [`Responder::send_reply`].
    pub fn send_reply(self, payload: impl Into<Bytes>) -> Result<(), ReplyError> {
        match self.responder {
            Some(responder) => responder.send_reply(payload),
            None => Err(ReplyError::NotARequest),
        }
    }

    /// As [`Responder::time_left`]; `None` for a message that is not a request.
    #[doc(alias = "deadline")]
    #[must_use]
    pub fn time_left(&self) -> Option<Duration> {
        self.responder.as_ref()?.time_left()
    }

    /// As [`Responder::is_cancelled`]; false for a message that is not a request.
    #[must_use]
    #[inline]
    pub fn is_cancelled(&self) -> bool {
        self.responder.as_ref().is_some_and(Responder::is_cancelled)
    }

    /// As [`Responder::cancelled`].
    ///
    /// Never resolves for a message that is not a request.
    /// Cancel safe.
    pub async fn cancelled(&self) {
        match &self.responder {
            Some(responder) => responder.cancelled().await,
            None => std::future::pending().await,
        }
    }
}

impl fmt::Debug for Message {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Message")
            .field("role", self.role())
            .field("origin", &self.origin())
            .field("seq", &self.seq.map(|seq| seq.0))
            .field("bytes", &self.payload.len())
            .field("is_request", &self.is_request())
            .finish()
    }
}

/// Identifies one message in the whole mesh, at its sender and at each of its receivers.
///
/// A sender has it from [`Request::id`](crate::Request::id), [`Anycast::id`](crate::Anycast::id) and [`Receipt::id`](crate::Receipt::id), a receiver from [`Message::id`].
/// No two messages have the same id, even across restarts of their sender.
/// A request that is repeated at another holder ([`Request::idempotent`](crate::Request::idempotent)) keeps it.
///
/// An id can be serialised with serde, to refer to it in other messages. `Display` shows a short form for logs.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # use rolecast::{MeshSecret, Node};
/// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").start().await?;
/// use rolecast::{InboxItem, MessageId};
/// use std::collections::BTreeSet;
///
/// let mut inbox = node.register("worker").await?;
/// let workers = node.channel("worker");
/// let job = workers.anycast("resize image 4");
/// let asked: MessageId = job.id();
/// job.await?;
///
/// let mut done = BTreeSet::new();
/// let Some(InboxItem::Message(message)) = inbox.next().await else { panic!("nothing is lost here") };
/// assert_eq!(message.id(), asked);
/// assert!(done.insert(message.id()), "it was not done before");
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct MessageId {
    origin: NodeId,
    number: Number,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
enum Number {
    /// Sent to one holder: a node never gives the same number twice.
    One(u64),
    /// Sent to all holders, at this position.
    All {
        epoch: Epoch,
        flow: FlowId,
        seq: u64,
    },
    /// A position in the total order of a role, which is identified by a part of the hash of its name.
    InOrder { role: u64, position: u64 },
}

impl MessageId {
    pub(crate) fn of_call(origin: NodeId, call: CallId) -> Self {
        let number = Number::One(call.0);
        MessageId { origin, number }
    }

    pub(crate) fn of_multicast(origin: NodeId, epoch: Epoch, flow: FlowId, Seq(seq): Seq) -> Self {
        let number = Number::All { epoch, flow, seq };
        MessageId { origin, number }
    }

    pub(crate) fn of_ordered(origin: NodeId, role: &RoleName, Seq(position): Seq) -> Self {
        let hash = digest(&SHA256, role.as_str().as_bytes());
        let first = hash.as_ref().first_chunk();
        let number = Number::InOrder {
            role: u64::from_le_bytes(*first.expect("the hash is longer than its first part")),
            position,
        };
        MessageId { origin, number }
    }

    /// The node that sent the message.
    #[must_use]
    pub fn origin(&self) -> NodeId {
        self.origin
    }

    /// For a gateway: the id of the multicast that would follow this one in its flow.
    #[must_use]
    pub(crate) fn successor(mut self) -> Option<Self> {
        let Number::All { seq, .. } = &mut self.number else {
            return None;
        };
        *seq = seq.checked_add(1)?;
        Some(self)
    }
}

impl fmt::Display for MessageId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let origin = self.origin;
        match self.number {
            Number::One(number) => write!(f, "{origin}/{number}"),
            Number::All { epoch, flow, seq } => write!(f, "{origin}/{epoch}/{}/{seq}", flow.0),
            Number::InOrder { position, .. } => write!(f, "{origin}@{position}"),
        }
    }
}
