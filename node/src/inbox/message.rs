//! A received [`Message`], and the [`MessageId`] that identifies it in the mesh.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use ring::digest::{SHA256, digest};
use rolecast_membership::{Epoch, NodeId, RoleName};
use rolecast_protocol::{CallId, FlowId, Origin, Seq};
use serde::{Deserialize, Serialize};

use crate::calls::responder::Responder;
use crate::driver::shared::Shared;
use crate::error::ReplyError;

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
    sent: Sent,
    role: RoleName,
}

/// To whom something was sent, and under which number.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Sent {
    /// To all holders, in this flow.
    ToAll(FlowId),
    /// To this holder alone, in this call.
    ToOne(CallId),
    /// With a position in the role's total order, instead of a number in a flow.
    InOrder,
}

impl Source {
    pub(crate) fn flow(&self) -> Option<FlowId> {
        match self.sent {
            Sent::ToAll(flow) => Some(flow),
            Sent::ToOne(_) | Sent::InOrder => None,
        }
    }

    fn is_ordered(&self) -> bool {
        matches!(self.sent, Sent::InOrder)
    }

    /// The id of the message at this position.
    pub(crate) fn id(&self, seq: Option<Seq>) -> MessageId {
        let Origin { node, epoch } = self.origin;
        match self.sent {
            Sent::ToAll(flow) => {
                MessageId::of_multicast((node, epoch), flow, seq.unwrap_or_default())
            }
            Sent::ToOne(call) => MessageId::of_call(node, call),
            Sent::InOrder => MessageId::of_ordered(node, &self.role, seq.unwrap_or_default()),
        }
    }

    pub(crate) fn origin(&self) -> Origin {
        self.origin
    }

    pub(crate) fn role(&self) -> &RoleName {
        &self.role
    }

    pub(crate) fn shared(&self) -> &Arc<Shared> {
        &self.shared
    }

    pub(crate) fn new(
        shared: &Arc<Shared>,
        (origin, sent): (Origin, Sent),
        role: &RoleName,
    ) -> Self {
        Source {
            shared: Arc::clone(shared),
            origin,
            sent,
            role: role.clone(),
        }
    }
}

impl Message {
    /// What was sent.
    ///
    /// Small messages that arrived in one batch share a buffer of up to about 64 KiB, and a clone of one payload keeps the whole buffer alive.
    /// Copy what you keep for long, with [`Bytes::copy_from_slice`].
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
    /// assert_eq!(std::str::from_utf8(message.payload())?, "hello");
    /// // To pass it on, clone it: the bytes are shared, not copied.
    /// let kept = message.payload().clone();
    /// drop(message);
    /// assert_eq!(kept, "hello");
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn payload(&self) -> &Bytes {
        &self.payload
    }

    /// What was sent, and the right to reply if it is a request.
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
    /// let (payload, responder) = message.into_parts();
    /// assert_eq!(payload, "hello");
    /// assert!(responder.is_none(), "a multicast awaits no reply");
    /// # Ok(())
    /// # }
    /// ```
    #[must_use = "dropping the responder of a request refuses it"]
    pub fn into_parts(self) -> (Bytes, Option<Responder>) {
        (self.payload, self.responder)
    }

    /// The node that sent it.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use rolecast::{MeshSecret, Node};
    /// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").start().await?;
    /// # use rolecast::InboxItem;
    /// let mut inbox = node.register("questions").await?;
    /// let mut answers = node.register("answers").await?;
    /// node.channel("questions").multicast("who is there?").await?;
    ///
    /// let Some(InboxItem::Message(message)) = inbox.next().await else { panic!("nothing is lost here") };
    /// node.channel("answers").unicast(message.origin(), "I am").await?;
    /// # assert!(answers.next().await.is_some());
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn origin(&self) -> NodeId {
        self.source.origin.node
    }

    /// The epoch of the incarnation that sent it.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use rolecast::{MeshSecret, Node};
    /// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").start().await?;
    /// # use rolecast::InboxItem;
    /// use std::collections::BTreeMap;
    ///
    /// let mut inbox = node.register("news").await?;
    /// node.channel("news").multicast("hello").await?;
    /// let mut epochs = BTreeMap::new();
    ///
    /// let Some(InboxItem::Message(message)) = inbox.next().await else { panic!("nothing is lost here") };
    /// match epochs.insert(message.origin(), message.epoch()) {
    ///     Some(former) if former < message.epoch() => println!("it has started again, and knows nothing of before"),
    ///     _ => {}
    /// }
    /// assert_eq!(epochs[&node.id()], node.epoch());
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn epoch(&self) -> Epoch {
        self.source.origin.epoch
    }

    /// The role that it was sent to.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use rolecast::{MeshSecret, Node};
    /// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").start().await?;
    /// # use rolecast::InboxItem;
    /// let mut orders = node.register("orders").await?;
    /// let mut returns = node.register("returns").await?;
    /// node.channel("returns").multicast("order 4").await?;
    ///
    /// // One place for what comes to several roles.
    /// let item = tokio::select! {
    ///     item = orders.next() => item,
    ///     item = returns.next() => item,
    /// };
    /// let Some(InboxItem::Message(message)) = item else { panic!("nothing is lost here") };
    /// assert_eq!(message.role().as_str(), "returns");
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn role(&self) -> &RoleName {
        &self.source.role
    }

    /// The message's id, which is the same at its sender.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use rolecast::{MeshSecret, Node};
    /// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").start().await?;
    /// # use rolecast::InboxItem;
    /// let mut inbox = node.register("news").await?;
    /// let receipt = node.channel("news").multicast("hello").await?;
    /// let Some(InboxItem::Message(message)) = inbox.next().await else { panic!("nothing is lost here") };
    /// println!("{} has come", message.id());
    /// assert_eq!(Some(message.id()), receipt.id().await);
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn id(&self) -> MessageId {
        self.source.id(self.seq)
    }

    /// Its position in its [flow](Message::flow), as in [`Receipt::seq`](crate::Receipt::seq); `None` if it was sent to this holder alone.
    ///
    /// Only origin, epoch, flow and position together identify a multicast, as [`Message::id`] does.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use rolecast::{MeshSecret, Node};
    /// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").start().await?;
    /// # use rolecast::InboxItem;
    /// let mut inbox = node.register("news").await?;
    /// let channel = node.channel("news");
    /// let receipt = channel.multicast("hello").await?;
    /// let Some(InboxItem::Message(message)) = inbox.next().await else { panic!("nothing is lost here") };
    /// assert_eq!(message.seq(), Some(receipt.seq()));
    ///
    /// channel.anycast("for one of you").await?;
    /// let Some(InboxItem::Message(message)) = inbox.next().await else { panic!("nothing is lost here") };
    /// assert_eq!(message.seq(), None);
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn seq(&self) -> Option<Seq> {
        self.seq.filter(|_| !self.source.is_ordered())
    }

    /// Its position in the role's total order ([`Channel::total_order`](crate::Channel::total_order)); `None` if it was not sent in total order.
    ///
    /// It is the same at every holder, and one more than that of the ordered message before, unless [`InboxItem::Missed`](crate::InboxItem::Missed) came between.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use rolecast::{MeshSecret, Node};
    /// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").elector(1, 1).start().await?;
    /// # use rolecast::InboxItem;
    /// let mut inbox = node.register("ledger").await?;
    /// let receipt = node.channel("ledger").total_order().multicast("add 5").await?;
    /// let Some(InboxItem::Message(message)) = inbox.next().await else { panic!("nothing is lost here") };
    /// assert_eq!(message.position(), Some(receipt.position()));
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn position(&self) -> Option<u64> {
        let position = self.seq.filter(|_| self.source.is_ordered());
        position.map(|Seq(position)| position)
    }

    /// The flow to which it belongs, which gaps name too; `None` if it was sent to this holder alone.
    ///
    /// Multicasts of one origin to one role are in different flows if they are sent with different settings, such as another order, or to one site only.
    /// Each flow has positions from 1.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use rolecast::{MeshSecret, Node};
    /// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").start().await?;
    /// # use rolecast::{InboxItem, Order};
    /// let mut inbox = node.register("news").await?;
    /// let ordered = node.channel("news");
    /// ordered.multicast("one").await?;
    /// ordered.clone().order(Order::Unordered).multicast("another one").await?;
    ///
    /// let mut names = Vec::new();
    /// for _ in 0..2 {
    ///     let Some(InboxItem::Message(message)) = inbox.next().await else { panic!("nothing is lost here") };
    ///     names.push((message.flow(), message.seq()));
    /// }
    /// assert_eq!(names[0].1, names[1].1);
    /// assert_ne!(names[0].0, names[1].0);
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn flow(&self) -> Option<FlowId> {
        self.source.flow()
    }

    /// Whether the origin awaits a reply.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use rolecast::{MeshSecret, Node};
    /// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").start().await?;
    /// # use rolecast::{InboxItem, ReplyError};
    /// let mut inbox = node.register("news").await?;
    /// node.channel("news").multicast("hello").await?;
    /// let Some(InboxItem::Message(message)) = inbox.next().await else { panic!("nothing is lost here") };
    /// assert!(!message.is_request());
    /// assert_eq!(message.reply("thanks").await, Err(ReplyError::NotARequest));
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn is_request(&self) -> bool {
        self.responder.is_some()
    }

    /// As [`Responder::reply`].
    /// Dropped before it resolved, the answer may or may not have been sent.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use rolecast::{MeshSecret, Node};
    /// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").start().await?;
    /// # use rolecast::InboxItem;
    /// let mut inbox = node.register("square").await?;
    /// let channel = node.channel("square");
    /// let asking = tokio::spawn(async move { channel.request("12").await });
    ///
    /// let Some(InboxItem::Message(message)) = inbox.next().await else { panic!("nothing is lost here") };
    /// let number: u32 = std::str::from_utf8(message.payload())?.parse()?;
    /// message.reply((number * number).to_string()).await?;
    /// assert_eq!(asking.await??.payload, "144");
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`ReplyError::NotARequest`] if the message is no request; otherwise as [`Responder::reply`].
    pub async fn reply(self, payload: impl Into<Bytes>) -> Result<(), ReplyError> {
        match self.responder {
            Some(responder) => responder.reply(payload).await,
            None => Err(ReplyError::NotARequest),
        }
    }

    /// As [`Responder::send_reply`].
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use rolecast::{MeshSecret, Node};
    /// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").start().await?;
    /// # use rolecast::InboxItem;
    /// let mut inbox = node.register("square").await?;
    /// let channel = node.channel("square");
    /// let asking = tokio::spawn(async move { channel.request("12").await });
    ///
    /// let Some(InboxItem::Message(message)) = inbox.next().await else { panic!("nothing is lost here") };
    /// let number: u32 = std::str::from_utf8(message.payload())?.parse()?;
    /// message.send_reply((number * number).to_string())?;
    /// assert_eq!(asking.await??.payload, "144");
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`ReplyError::NotARequest`] if the message is no request; otherwise as [`Responder::send_reply`].
    pub fn send_reply(self, payload: impl Into<Bytes>) -> Result<(), ReplyError> {
        match self.responder {
            Some(responder) => responder.send_reply(payload),
            None => Err(ReplyError::NotARequest),
        }
    }

    /// As [`Responder::cancelled`].
    ///
    /// Never resolves for a message that is no request.
    /// Cancel safe.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use rolecast::{MeshSecret, Node};
    /// # let secret = MeshSecret::generate();
    /// # let first = Node::builder().secret(&secret).listen("127.0.0.1:0").start().await?;
    /// # let second = Node::builder().secret(&secret).listen("127.0.0.1:0").seeds([first.addr()]).start().await?;
    /// # use rolecast::InboxItem;
    /// let mut inbox = second.register("oracle").await?;
    /// let channel = first.channel("oracle");
    /// channel.wait_for_holders(1).await?;
    /// let asking = tokio::spawn(async move { channel.request("what is the answer?").await });
    ///
    /// let Some(InboxItem::Message(message)) = inbox.next().await else { panic!("nothing is lost here") };
    /// let thinking = std::future::pending::<&str>();
    /// asking.abort();
    /// tokio::select! {
    ///     () = message.cancelled() => println!("the sender no longer waits"),
    ///     answer = thinking => message.reply(answer).await?,
    /// }
    /// # Ok(())
    /// # }
    /// ```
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

    pub(crate) fn of_multicast(
        (origin, epoch): (NodeId, Epoch),
        flow: FlowId,
        Seq(seq): Seq,
    ) -> Self {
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
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use rolecast::{MeshSecret, Node};
    /// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").start().await?;
    /// assert_eq!(node.channel("worker").request("resize image 4").id().origin(), node.id());
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn origin(&self) -> NodeId {
        self.origin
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
