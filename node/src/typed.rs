//! Channels, inboxes and queues of values instead of bytes, encoded as JSON or with postcard.
//!
//! This file has the entry points on [`Node`], and `encoding.rs` the codecs.
//! `channel.rs`, `request.rs`, `inbox.rs`, `subscription.rs` and `queue.rs` each wrap the untyped API of the same name.

mod channel;
mod encoding;
mod inbox;
mod queue;
mod request;
mod subscription;

use std::marker::PhantomData;

use serde::Serialize;
use serde::de::DeserializeOwned;

use self::encoding::Encoding;
use crate::Node;
use crate::error::RegisterError;

pub use channel::{TypedChannel, TypedKeptChannel, TypedTotalOrder};
pub use encoding::DecodeError;
pub use inbox::{TypedInbox, TypedItem, TypedMessage};
pub use queue::{TypedJob, TypedJobError, TypedQueue, TypedSubmit, TypedWorker};
pub use request::{
    TypedAnswer, TypedAnswers, TypedNoAnswer, TypedReply, TypedRequest, TypedRequestAll,
    TypedRequestError,
};
pub use subscription::{TypedLoss, TypedSubscription};

impl Node {
    /// A handle to send values of type `T` to a role, as JSON unless you choose [`TypedChannel::postcard`].
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use rolecast::{MeshSecret, Node};
    /// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").start().await?;
    /// # use rolecast::TypedItem;
    /// use serde::{Deserialize, Serialize};
    ///
    /// #[derive(Debug, PartialEq, Serialize, Deserialize)]
    /// enum Event {
    ///     UserAdded { id: u32 },
    /// }
    ///
    /// let mut inbox = node.register_of::<Event>("users").await?;
    /// node.channel_of("users").multicast(&Event::UserAdded { id: 17 }).await?;
    /// let Some(TypedItem::Message(message)) = inbox.next().await else { panic!("nothing is lost here") };
    /// assert_eq!(message.value, Event::UserAdded { id: 17 });
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn channel_of<T: Serialize>(&self, role: impl AsRef<str>) -> TypedChannel<T> {
        TypedChannel {
            channel: self.channel(role),
            encoding: Encoding::Json,
            marker: PhantomData,
        }
    }

    /// A handle on a queue whose jobs are values of type `T`, as JSON unless you choose [`TypedQueue::postcard`].
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use rolecast::{MeshSecret, Node};
    /// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").start().await?;
    /// use serde::{Deserialize, Serialize};
    ///
    /// #[derive(Serialize, Deserialize)]
    /// struct Order {
    ///     pieces: u32,
    ///     cents: u32,
    /// }
    ///
    /// let mut jobs = node.worker("prices").await?.of::<Order>();
    /// tokio::spawn(async move {
    ///     while let Some(job) = jobs.next().await {
    ///         let price = job.value.pieces * job.value.cents;
    ///         let _ = job.done(&price).await;
    ///     }
    /// });
    /// let price: u32 = node.queue_of("prices").submit(&Order { pieces: 3, cents: 50 }).await?;
    /// assert_eq!(price, 150);
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn queue_of<T: Serialize>(&self, name: impl AsRef<str>) -> TypedQueue<T> {
        TypedQueue {
            queue: self.queue(name),
            encoding: Encoding::Json,
            marker: PhantomData,
        }
    }

    /// Takes up a role that receives values of type `T`.
    /// Cancel safe: if the future is dropped, the role is given up again.
    ///
    /// # Errors
    /// As [`Node::register`].
    pub async fn register_of<T: DeserializeOwned>(
        &self,
        role: impl AsRef<str>,
    ) -> Result<TypedInbox<T>, RegisterError> {
        Ok(self.register(role).await?.of())
    }
}
