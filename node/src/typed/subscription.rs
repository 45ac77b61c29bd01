//! Subscriptions to values.

use std::fmt;
use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_core::Stream;
use rolecast_membership::RoleName;
use serde::de::DeserializeOwned;

use super::{DecodeError, Encoding, TypedMessage};
use crate::{ClosedReason, Loss, Message, Subscription};

impl Subscription {
    /// Decodes this subscription's messages as values of type `T`.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use rolecast::{MeshSecret, Node};
    /// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").start().await?;
    /// let mut prices = node.subscribe("prices").await?.of::<u32>();
    /// node.channel_of::<u32>("prices").publish(&17).await?;
    /// assert_eq!(prices.next().await.expect("the node runs")?.value, 17);
    /// # Ok(())
    /// # }
    /// ```
    pub fn of<T: DeserializeOwned>(self) -> TypedSubscription<T> {
        TypedSubscription {
            subscription: self,
            encoding: Encoding::Postcard,
            marker: PhantomData,
        }
    }
}

/// A [`Subscription`] to values of type `T`; see [`Subscription::of`].
#[must_use = "dropped, it ends"]
pub struct TypedSubscription<T> {
    subscription: Subscription,
    /// The encoding of messages that name none.
    encoding: Encoding,
    marker: PhantomData<fn() -> T>,
}

/// Values that a [`TypedSubscription`] does not get. It goes on after them.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TypedLoss {
    /// Messages are lost.
    #[error(transparent)]
    Lost(#[from] Loss),
    /// A message is not a value of the type. If it is a request, it is refused when this is dropped.
    #[error("a message of node {} cannot be read: {error}", .message.origin())]
    Undecodable {
        /// The message.
        message: Box<Message>,
        /// What is wrong with it.
        error: DecodeError,
    },
}

impl<T: DeserializeOwned> TypedSubscription<T> {
    /// Reads a message as JSON, instead of postcard, if its header `content-type` names no encoding.
    pub fn json(mut self) -> Self {
        self.encoding = Encoding::Json;
        self
    }

    /// As [`Subscription::next`].
    /// Cancel safe.
    pub async fn next(&mut self) -> Option<Result<TypedMessage<T>, TypedLoss>> {
        std::future::poll_fn(|cx| Pin::new(&mut *self).poll_next(cx)).await
    }

    /// As [`Subscription::item_role`].
    #[must_use]
    pub fn item_role(&self) -> &RoleName {
        self.subscription.item_role()
    }

    /// As [`Subscription::announced`].
    /// Cancel safe: it only waits.
    ///
    /// # Errors
    /// As [`Subscription::announced`].
    pub fn announced(&self) -> impl Future<Output = Result<(), ClosedReason>> + Send + use<T> {
        self.subscription.announced()
    }

    fn decode(&self, message: Message) -> Result<TypedMessage<T>, TypedLoss> {
        match self.encoding.decode(message.payload(), message.headers()) {
            Ok(value) => Ok(TypedMessage::new(value, message, self.encoding)),
            Err(error) => Err(TypedLoss::Undecodable {
                message: Box::new(message),
                error,
            }),
        }
    }
}

impl<T: DeserializeOwned> Stream for TypedSubscription<T> {
    type Item = Result<TypedMessage<T>, TypedLoss>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let item = ready!(Pin::new(&mut self.subscription).poll_next(cx));
        Poll::Ready(item.map(|item| self.decode(item?)))
    }
}

impl<T> fmt::Debug for TypedSubscription<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.subscription.fmt(f)
    }
}
