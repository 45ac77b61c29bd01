//! Sending values.

use std::fmt;
use std::marker::PhantomData;
use std::time::Duration;

use bytes::Bytes;
use rolecast_membership::NodeId;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::Encoding;
use super::request::{TypedRequest, TypedRequestAll};
use crate::{
    Anycast, Channel, KeptChannel, KeptMulticast, Multicast, NotSent, OrderedMulticast, Request,
    RequestAll, TotalOrder, WaitForHolders,
};

/// A [`Channel`] for values of type `T`.
pub struct TypedChannel<T> {
    pub(super) channel: Channel,
    pub(super) encoding: Encoding,
    pub(super) marker: PhantomData<fn(&T)>,
}

impl<T: Serialize> TypedChannel<T> {
    /// Encodes values and replies as JSON, which is the default.
    ///
    /// JSON has the names of the fields, and programs in any language can read it. The messages have the header `content-type: application/json`.
    /// A value that JSON cannot hold, such as NaN, fails with [`NotSent::EncodeJson`].
    #[must_use]
    pub fn json(mut self) -> Self {
        self.encoding = Encoding::Json;
        self
    }

    /// Encodes values and replies with [postcard](https://docs.rs/postcard), which is more compact than JSON.
    ///
    /// Postcard has no field names, so the receivers need exactly the same type, with its fields in the same order.
    /// The messages have the header `content-type: application/x-postcard`, which typed receivers follow.
    #[must_use]
    pub fn postcard(mut self) -> Self {
        self.encoding = Encoding::Postcard;
        self
    }

    /// A channel that stores its values on disk; see [`Channel::keep`].
    #[must_use]
    pub fn keep(self, time_to_live: Duration) -> TypedKeptChannel<T> {
        TypedKeptChannel {
            channel: self.channel.keep(time_to_live),
            encoding: self.encoding,
            marker: PhantomData,
        }
    }

    /// A channel with one order for the values of all senders; see [`Channel::total_order`].
    #[must_use]
    pub fn total_order(self) -> TypedTotalOrder<T> {
        TypedTotalOrder {
            channel: self.channel.total_order(),
            encoding: self.encoding,
            marker: PhantomData,
        }
    }

    /// As [`Channel::pattern`].
    #[must_use]
    pub fn pattern(self) -> Self {
        self.with(Channel::pattern)
    }

    /// As [`Channel::exact`].
    #[must_use]
    pub fn exact(self) -> Self {
        self.with(Channel::exact)
    }

    fn encode(&self, value: &T) -> Result<Bytes, NotSent> {
        Ok(self.encoding.encode(value)?)
    }

    /// The channel of bytes underneath, with its options.
    #[must_use]
    pub fn untyped(&self) -> &Channel {
        &self.channel
    }

    /// Changes the underlying channel: `typed.with(|channel| channel.pick(..))`.
    #[must_use]
    pub fn with(self, change: impl FnOnce(Channel) -> Channel) -> Self {
        TypedChannel {
            channel: change(self.channel),
            encoding: self.encoding,
            marker: PhantomData,
        }
    }

    /// Waits until at least so many nodes hold the role; see [`Channel::wait_for_holders`].
    /// Cancel safe: it only waits.
    ///
    /// # Errors
    /// As [`Channel::wait_for_holders`].
    pub fn wait_for_holders(&self, holders: usize) -> WaitForHolders<'_> {
        self.channel.wait_for_holders(holders)
    }

    /// Sends a value to every holder; see [`Channel::multicast`].
    /// Cancel safe: if it is dropped before it resolved, nothing was sent. A payload above 64 KiB is cut short, unless its last chunk has left.
    ///
    /// # Errors
    /// As [`Channel::multicast`], and [`NotSent::EncodeJson`] or [`NotSent::Encode`] if the value cannot be encoded.
    pub fn multicast(&self, value: &T) -> Multicast<'_> {
        Multicast::new(&self.channel, self.encode(value)).encoded_as(self.encoding.headers())
    }

    /// Sends a value to every holder, if there is any; see [`Channel::publish`].
    /// Cancel safe, as [`TypedChannel::multicast`].
    ///
    /// # Errors
    /// As [`Channel::publish`], and [`NotSent::EncodeJson`] or [`NotSent::Encode`] if the value cannot be encoded.
    pub fn publish(&self, value: &T) -> Multicast<'_> {
        self.multicast(value).published()
    }

    /// Sends a value to any one holder; see [`Channel::anycast`].
    /// Dropped before it resolved, the message may or may not have arrived; if it had not left this node, it is not sent.
    ///
    /// # Errors
    /// As [`Channel::anycast`], and [`NotSent::EncodeJson`] or [`NotSent::Encode`] if the value cannot be encoded.
    pub fn anycast(&self, value: &T) -> Anycast<'static> {
        Anycast::new(&self.channel, self.encode(value)).encoded_as(self.encoding.headers())
    }

    /// Sends a value to one given node; see [`Channel::unicast`].
    /// Dropped before it resolved, the message may or may not have arrived; if it had not left this node, it is not sent.
    ///
    /// # Errors
    /// As [`Channel::anycast`], and [`NotSent::EncodeJson`] or [`NotSent::Encode`] if the value cannot be encoded.
    pub fn unicast(&self, node: NodeId, value: &T) -> Anycast<'static> {
        self.anycast(value).to(node)
    }

    /// Asks any one holder, and awaits its reply of type `R`; see [`Channel::request`].
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use rolecast::{MeshSecret, Node};
    /// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").start().await?;
    /// # use rolecast::TypedItem;
    /// let mut inbox = node.register_of::<(u32, u32)>("sum").await?;
    /// tokio::spawn(async move {
    ///     while let Some(item) = inbox.next().await {
    ///         // Where the inbox begins, and what is lost to it, are items too.
    ///         let TypedItem::Message(message) = item else { continue };
    ///         let (a, b) = message.value;
    ///         let _ = message.reply(&(a + b)).await;
    ///     }
    /// });
    /// let reply = node.channel_of("sum").request::<u32>(&(40u32, 2u32)).await?;
    /// assert_eq!(reply.value, 42);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// - [`TypedRequestError::Send`](crate::TypedRequestError::Send): as [`Channel::request`], and [`NotSent::EncodeJson`] or [`NotSent::Encode`] if the value cannot be encoded.
    /// - [`TypedRequestError::Decode`](crate::TypedRequestError::Decode): the holder has acted, but its reply is not an `R`.
    pub fn request<R: DeserializeOwned>(&self, value: &T) -> TypedRequest<'static, R> {
        let request =
            Request::new(&self.channel, self.encode(value)).encoded_as(self.encoding.headers());
        TypedRequest {
            request,
            encoding: self.encoding,
            marker: PhantomData,
        }
    }

    /// Asks every holder; see [`Channel::request_all`].
    ///
    /// # Errors
    /// As [`Channel::request_all`], and [`NotSent::EncodeJson`] or [`NotSent::Encode`] if the value cannot be encoded.
    pub fn request_all<R: DeserializeOwned>(&self, value: &T) -> TypedRequestAll<'_, R> {
        let request =
            RequestAll::new(&self.channel, self.encode(value)).encoded_as(self.encoding.headers());
        TypedRequestAll {
            request,
            encoding: self.encoding,
            marker: PhantomData,
        }
    }
}

/// A [`TotalOrder`] for values of type `T`.
pub struct TypedTotalOrder<T> {
    channel: TotalOrder,
    encoding: Encoding,
    marker: PhantomData<fn(&T)>,
}

impl<T: Serialize> TypedTotalOrder<T> {
    /// Encodes a value, which is sent when the result is awaited; see [`TotalOrder::multicast`].
    ///
    /// # Errors
    /// The value cannot be encoded.
    pub fn multicast(&self, value: &T) -> Result<OrderedMulticast<'_>, NotSent> {
        let message = self.channel.multicast(self.encoding.encode(value)?);
        Ok(message.encoded_as(self.encoding.headers()))
    }
}

impl<T> Clone for TypedTotalOrder<T> {
    fn clone(&self) -> Self {
        TypedTotalOrder {
            channel: self.channel.clone(),
            ..*self
        }
    }
}

impl<T> fmt::Debug for TypedTotalOrder<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.channel.fmt(f)
    }
}

/// A [`KeptChannel`] for values of type `T`. A consumer reads them with [`Worker::of`](crate::Worker::of).
pub struct TypedKeptChannel<T> {
    channel: KeptChannel,
    encoding: Encoding,
    marker: PhantomData<fn(&T)>,
}

impl<T: Serialize> TypedKeptChannel<T> {
    /// Changes the underlying channel: `typed.with(KeptChannel::history)`.
    #[must_use]
    pub fn with(mut self, change: impl FnOnce(KeptChannel) -> KeptChannel) -> Self {
        self.channel = change(self.channel);
        self
    }

    /// Encodes a value, which is stored when the result is awaited; see [`KeptChannel::multicast`].
    ///
    /// # Errors
    /// The value cannot be encoded.
    pub fn multicast(&self, value: &T) -> Result<KeptMulticast<'_>, NotSent> {
        let message = self.channel.multicast(self.encoding.encode(value)?);
        Ok(message.encoded_as(self.encoding.headers()))
    }
}

impl<T> Clone for TypedKeptChannel<T> {
    fn clone(&self) -> Self {
        TypedKeptChannel {
            channel: self.channel.clone(),
            ..*self
        }
    }
}

impl<T> fmt::Debug for TypedKeptChannel<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.channel.fmt(f)
    }
}

impl<T> Clone for TypedChannel<T> {
    fn clone(&self) -> Self {
        TypedChannel {
            channel: self.channel.clone(),
            encoding: self.encoding,
            marker: PhantomData,
        }
    }
}

impl<T> fmt::Debug for TypedChannel<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.channel.fmt(f)
    }
}
