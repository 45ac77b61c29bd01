//! Sending values.

use std::fmt;
use std::marker::PhantomData;

use rolecast_membership::NodeId;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::encode;
use super::request::{TypedRequest, TypedRequestAll};
use crate::{Anycast, Channel, Multicast, Request, RequestAll, WaitForHolders};

/// A [`Channel`] for values of type `T`.
pub struct TypedChannel<T> {
    pub(super) channel: Channel,
    pub(super) marker: PhantomData<fn(&T)>,
}

impl<T: Serialize> TypedChannel<T> {
    /// The channel of bytes underneath, with its options.
    #[must_use]
    pub fn untyped(&self) -> &Channel {
        &self.channel
    }

    /// The same channel with another channel underneath: `typed.with(|channel| channel.pick(..))`.
    #[must_use]
    pub fn with(self, change: impl FnOnce(Channel) -> Channel) -> Self {
        TypedChannel {
            channel: change(self.channel),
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
    /// Cancel safe: if it is dropped before it resolved, nothing was sent, but a large payload is cut short.
    ///
    /// # Errors
    /// As [`Channel::multicast`], and [`NotSent::Encode`](crate::NotSent::Encode) if the value cannot be encoded.
    pub fn multicast(&self, value: &T) -> Multicast<'_> {
        Multicast::new(&self.channel, encode(value))
    }

    /// Sends a value to every holder, if there is any; see [`Channel::publish`].
    /// Cancel safe, as [`TypedChannel::multicast`].
    ///
    /// # Errors
    /// As [`Channel::publish`], and [`NotSent::Encode`](crate::NotSent::Encode) if the value cannot be encoded.
    pub fn publish(&self, value: &T) -> Multicast<'_> {
        self.multicast(value).published()
    }

    /// Sends a value to any one holder; see [`Channel::anycast`].
    /// Dropped before it resolved, the message may or may not have arrived; if it had not left this node, it is not sent.
    ///
    /// # Errors
    /// As [`Channel::anycast`], and [`NotSent::Encode`](crate::NotSent::Encode) if the value cannot be encoded.
    pub fn anycast(&self, value: &T) -> Anycast<'_> {
        Anycast::new(&self.channel, encode(value))
    }

    /// Sends a value to one given node; see [`Channel::unicast`].
    /// Dropped before it resolved, the message may or may not have arrived; if it had not left this node, it is not sent.
    ///
    /// # Errors
    /// As [`Channel::anycast`], and [`NotSent::Encode`](crate::NotSent::Encode) if the value cannot be encoded.
    pub fn unicast(&self, node: NodeId, value: &T) -> Anycast<'_> {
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
    /// - [`TypedRequestError::Send`](crate::TypedRequestError::Send): as [`Channel::request`], and [`NotSent::Encode`](crate::NotSent::Encode) if the value cannot be encoded.
    /// - [`TypedRequestError::Decode`](crate::TypedRequestError::Decode): the holder has acted, but its reply is not an `R`.
    pub fn request<R: DeserializeOwned>(&self, value: &T) -> TypedRequest<'_, R> {
        let request = Request::new(&self.channel, encode(value));
        TypedRequest {
            request,
            marker: PhantomData,
        }
    }

    /// Asks every holder; see [`Channel::request_all`].
    ///
    /// # Errors
    /// As [`Channel::request_all`], and [`NotSent::Encode`](crate::NotSent::Encode) if the value cannot be encoded.
    pub fn request_all<R: DeserializeOwned>(&self, value: &T) -> TypedRequestAll<'_, R> {
        let request = RequestAll::new(&self.channel, encode(value));
        TypedRequestAll {
            request,
            marker: PhantomData,
        }
    }
}

impl<T> Clone for TypedChannel<T> {
    fn clone(&self) -> Self {
        TypedChannel {
            channel: self.channel.clone(),
            marker: PhantomData,
        }
    }
}

impl<T> fmt::Debug for TypedChannel<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.channel.fmt(f)
    }
}
