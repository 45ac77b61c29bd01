//! Receiving values.

use std::fmt;
use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_core::Stream;
use rolecast_membership::{Epoch, NodeId, RoleName};
use rolecast_protocol::{Gap, Headers, Lagged, Seq, Started};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::task::coop;

use super::{DecodeError, Encoding};
use crate::error::{ClosedReason, ReplyError};
use crate::messaging::headers::header_getter;
use crate::messaging::inbox::message::{Message, MessageId};
use crate::messaging::large::PayloadError;
use crate::{Inbox, InboxItem};

/// An item of a [`TypedInbox`].
#[derive(Debug)]
#[non_exhaustive]
pub enum TypedItem<T> {
    /// A value.
    Message(TypedMessage<T>),
    /// A message that cannot be decoded as a `T`, or whose header `content-type` names an unknown encoding.
    Undecodable {
        /// The message.
        message: Message,
        /// What is wrong with it.
        error: DecodeError,
    },
    /// A large value whose last chunks did not arrive.
    Incomplete {
        /// The node that sent it.
        origin: NodeId,
        /// Why they did not come.
        error: PayloadError,
    },
    /// Messages that were addressed to this inbox and will never arrive.
    Gap(Gap),
    /// A sender had sent to the role before this node held it; as [`InboxItem::Started`].
    Started(Started),
    /// This program was so slow that a sender left messages out for it; as [`InboxItem::Lagged`].
    Lagged(Lagged),
    /// The messages at these positions will not arrive; see [`InboxItem::Missed`].
    Missed(std::ops::Range<u64>),
    /// Nothing more will come; the inbox ends after this.
    Closed(ClosedReason),
}

impl<T> TypedItem<T> {
    /// The decoded message, if the item is one.
    #[must_use]
    pub fn into_message(self) -> Option<TypedMessage<T>> {
        match self {
            TypedItem::Message(message) => Some(message),
            _ => None,
        }
    }
}

/// A value that came to a role.
#[derive(Debug)]
pub struct TypedMessage<T> {
    /// The value.
    pub value: T,
    message: Message,
    /// Its encoding, if it names none.
    encoding: Encoding,
}

impl<T> TypedMessage<T> {
    pub(super) fn new(value: T, message: Message, encoding: Encoding) -> Self {
        TypedMessage {
            value,
            message,
            encoding,
        }
    }

    /// The node that sent it.
    #[must_use]
    pub fn origin(&self) -> NodeId {
        self.message.origin()
    }

    /// The epoch of the incarnation that sent it.
    #[must_use]
    pub fn epoch(&self) -> Epoch {
        self.message.epoch()
    }

    /// The role that it was sent to.
    #[must_use]
    pub fn role(&self) -> &RoleName {
        self.message.role()
    }

    header_getter!();

    /// As [`Message::headers`].
    #[must_use]
    pub fn headers(&self) -> &Headers {
        self.message.headers()
    }

    /// As [`Message::id`].
    #[must_use]
    pub fn id(&self) -> MessageId {
        self.message.id()
    }

    /// As [`Message::seq`].
    #[must_use]
    pub fn seq(&self) -> Option<Seq> {
        self.message.seq()
    }

    /// As [`Message::position`].
    #[must_use]
    pub fn position(&self) -> Option<u64> {
        self.message.position()
    }

    /// Whether the origin awaits a reply.
    #[must_use]
    pub fn is_request(&self) -> bool {
        self.message.is_request()
    }

    /// Answers a request with a value in the request's encoding; as [`Message::reply`].
    /// Dropped before it resolved, the answer may or may not have been sent.
    ///
    /// # Errors
    /// As [`Message::reply`], and [`ReplyError::EncodeJson`] or [`ReplyError::Encode`] if the value cannot be encoded; the request is refused then.
    pub async fn reply<R: Serialize>(self, value: &R) -> Result<(), ReplyError> {
        self.message.reply_encoded(value, self.encoding).await
    }

    /// As [`Message::time_left`].
    #[must_use]
    pub fn time_left(&self) -> Option<std::time::Duration> {
        self.message.time_left()
    }

    /// As [`Message::is_cancelled`].
    #[must_use]
    pub fn is_cancelled(&self) -> bool {
        self.message.is_cancelled()
    }

    /// As [`Message::cancelled`].
    /// Cancel safe.
    pub async fn cancelled(&self) {
        self.message.cancelled().await;
    }

    /// The value, and the message it came in.
    #[must_use = "dropping a request without a reply refuses it"]
    pub fn into_parts(self) -> (T, Message) {
        (self.value, self.message)
    }
}

impl Message {
    /// Answers a request with a value; as [`Message::reply`]. The reply is JSON, unless the request names postcard as its `content-type`.
    /// Dropped before it resolved, the answer may or may not have been sent.
    ///
    /// # Errors
    /// As [`Message::reply`], and [`ReplyError::EncodeJson`] or [`ReplyError::Encode`] if the value cannot be encoded; the request is refused then.
    pub async fn reply_with<R: Serialize>(self, value: &R) -> Result<(), ReplyError> {
        self.reply_encoded(value, Encoding::Json).await
    }

    /// Replies in the encoding that the request names, or else in `unnamed`.
    async fn reply_encoded<R: Serialize>(
        self,
        value: &R,
        unnamed: Encoding,
    ) -> Result<(), ReplyError> {
        let encoding = unnamed.unless_named_in(self.headers());
        let payload = encoding.encode(value)?;
        self.reply(payload).encoded_as(encoding.headers()).await
    }
}

/// An [`Inbox`] of values of type `T`.
///
/// It yields one value after the other, in the order in which they begin to arrive.
/// While a large value arrives, the values behind it wait, and large ones among them gather in memory.
/// If others may send long streams to the role, use [`Node::register`](crate::Node::register), with which messages do not wait for each other.
///
/// Messages that cannot be decoded are returned as [`TypedItem::Undecodable`]; a request among them is refused when the item is dropped.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # use rolecast::{MeshSecret, Node};
/// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").start().await?;
/// use rolecast::{TypedInbox, TypedItem};
///
/// async fn sum(mut inbox: TypedInbox<u32>) -> u32 {
///     let mut sum = 0;
///     while let Some(item) = inbox.next().await {
///         // Where the inbox begins, and what is lost to it, are items too.
///         if let TypedItem::Message(message) = item {
///             sum += message.value;
///         }
///     }
///     sum
/// }
///
/// let inbox = node.register_of::<u32>("numbers").await?;
/// let summing = tokio::spawn(sum(inbox));
/// let channel = node.channel_of::<u32>("numbers");
/// channel.multicast(&17).await?;
/// channel.multicast(&25).await?.acked().await?;
/// node.shutdown().await;
/// assert_eq!(summing.await?, 42);
/// # Ok(())
/// # }
/// ```
pub struct TypedInbox<T> {
    inbox: Inbox,
    /// The encoding of messages that name none.
    encoding: Encoding,
    marker: PhantomData<fn() -> T>,
}

impl Inbox {
    /// Decodes this inbox's messages as values of type `T`. Use it instead of [`Node::register_of`](crate::Node::register_of) for a registration with options.
    #[must_use]
    pub fn of<T: DeserializeOwned>(self) -> TypedInbox<T> {
        TypedInbox {
            inbox: self,
            encoding: Encoding::Postcard,
            marker: PhantomData,
        }
    }
}

impl<T: DeserializeOwned> TypedInbox<T> {
    /// Reads a message as JSON, instead of postcard, if its header `content-type` names no encoding.
    #[must_use]
    pub fn json(mut self) -> Self {
        self.encoding = Encoding::Json;
        self
    }

    /// The next item; `None` after the end.
    ///
    /// Cancel safe.
    pub async fn next(&mut self) -> Option<TypedItem<T>> {
        std::future::poll_fn(|cx| Pin::new(&mut *self).poll_next(cx)).await
    }

    /// As [`Inbox::item_role`].
    #[must_use]
    pub fn item_role(&self) -> &RoleName {
        self.inbox.item_role()
    }

    /// As [`Inbox::announced`].
    /// Cancel safe: it only waits.
    ///
    /// # Errors
    /// As [`Inbox::announced`].
    pub fn announced(&self) -> impl Future<Output = Result<(), ClosedReason>> + Send + use<T> {
        self.inbox.announced()
    }

    /// As [`Inbox::set_ready`].
    pub fn set_ready(&self, is_ready: bool) {
        self.inbox.set_ready(is_ready);
    }

    /// As [`Inbox::unregister`].
    /// Cancel safe: the role is given up even if the future is dropped.
    ///
    /// # Errors
    /// As [`Inbox::unregister`].
    pub async fn unregister(&mut self) -> Result<(), ClosedReason> {
        self.inbox.unregister().await
    }
}

impl<T: DeserializeOwned> Stream for TypedInbox<T> {
    type Item = TypedItem<T>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<TypedItem<T>>> {
        // An inbox that always has a message would otherwise never yield to other tasks.
        let budget = ready!(coop::poll_proceed(cx));
        // The engine enforces the node's limit for large payloads.
        let item = ready!(self.inbox.poll_whole(cx, u64::MAX));
        budget.made_progress();
        Poll::Ready(item.map(|item| match item {
            InboxItem::Message(message) => decoded(message, self.encoding),
            InboxItem::Large(large) => {
                let origin = large.origin();
                match large.into_whole() {
                    Ok(message) => decoded(message, self.encoding),
                    Err(error) => TypedItem::Incomplete { origin, error },
                }
            }
            InboxItem::Gap(gap) => TypedItem::Gap(gap),
            InboxItem::Started(started) => TypedItem::Started(started),
            InboxItem::Lagged(lagged) => TypedItem::Lagged(lagged),
            InboxItem::Missed(positions) => TypedItem::Missed(positions),
            InboxItem::Closed(reason) => TypedItem::Closed(reason),
        }))
    }
}

fn decoded<T: DeserializeOwned>(message: Message, encoding: Encoding) -> TypedItem<T> {
    match encoding.decode(message.payload(), message.headers()) {
        Ok(value) => TypedItem::Message(TypedMessage::new(value, message, encoding)),
        Err(error) => TypedItem::Undecodable { message, error },
    }
}

impl<T> fmt::Debug for TypedInbox<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inbox.fmt(f)
    }
}
