//! [`Subscription`]: one task's stream of whole messages, of which a node has any number for a role.
//!
//! It reads multicasts from an [`Inbox`] of its own, and calls from a queue that it shares with its siblings.

use std::fmt;
use std::future::{IntoFuture, poll_fn};
use std::ops::Range;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_core::Stream;
use rolecast_membership::{NodeId, RoleName};
use rolecast_protocol::{Filter, Gap, Lagged};
use tokio::task::coop;

use super::message::Message;
use super::register::Register;
use super::{Arrival, Inbox, InboxItem};
use crate::error::{ClosedReason, RegisterError};
use crate::messaging::large::{LargeMessage, PayloadError};
use crate::node::Node;
use crate::node::layer::BoxFuture;

/// The longest multicast that a subscription accepts, unless [`StartSubscription::bytes_max`] says otherwise.
const BYTES_MAX: usize = 16 << 20;

impl Node {
    /// Subscribes to a role, or to a pattern such as `orders:*`. Any number of tasks can do that for the same name.
    ///
    /// Every subscription gets each multicast and each [request to all](crate::Channel::request_all).
    /// A request or a message to one holder goes to one subscription that is waiting for a message; patterns get none.
    /// To the other nodes, this node is one holder for as long as it has any subscription.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use rolecast::{MeshSecret, Node};
    /// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").start().await?;
    /// let mut room = node.subscribe("room:1").await?;
    /// node.channel("room:1").publish("hello").await?;
    /// while let Some(item) = room.next().await {
    ///     let message = item?;
    ///     println!("{} says {:?}", message.origin(), message.payload());
    ///     # break;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As [`Node::register`]. [`RegisterError::Held`] means that this node has an [`Inbox`] for the name, which does not share it.
    pub fn subscribe(&self, role: impl AsRef<str>) -> StartSubscription<'_> {
        StartSubscription {
            register: Register::new(self, role.as_ref()).shared(),
            bytes_max: BYTES_MAX,
        }
    }
}

/// A subscription to be started, to be awaited; see [`Node::subscribe`].
///
/// Cancel safe: dropped before it resolved, the subscription ends again if it had begun.
#[must_use = "nothing is subscribed to before this is awaited"]
#[derive(Debug)]
pub struct StartSubscription<'a> {
    register: Register<'a>,
    bytes_max: usize,
}

impl StartSubscription<'_> {
    /// Leaves out the multicasts that do not have this header with this value; see [`Register::matching`].
    pub fn matching(mut self, name: impl AsRef<str>, value: impl AsRef<str>) -> Self {
        self.register = self.register.matching(name, value);
        self
    }

    /// Adds all conditions of a filter, as [`matching`](Self::matching) adds one.
    pub fn filter(mut self, filter: &Filter) -> Self {
        self.register = self.register.filter(filter);
        self
    }

    /// Sets the length of the longest multicast that the subscription gathers in memory. The default is 16 MiB.
    ///
    /// A longer one is a [`Loss::Payload`], and its receipt lists this node as skipped.
    pub fn bytes_max(mut self, bytes: usize) -> Self {
        self.bytes_max = bytes;
        self
    }
}

impl<'a> IntoFuture for StartSubscription<'a> {
    type Output = Result<Subscription, RegisterError>;
    type IntoFuture = BoxFuture<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let mut inbox = self.register.await?;
            // A skip has to be reported before the acknowledgement.
            inbox.defers_acks = self.bytes_max < inbox.shared.limits.payload_bytes_max;
            Ok(Subscription {
                inbox,
                bytes_max: self.bytes_max,
                large: None,
                has_taken_call: false,
            })
        })
    }
}

/// A stream of whole messages, and of reports that some are lost; see [`Node::subscribe`].
///
/// Keep reading it: unread multicasts hold their senders back, and with them the other subscriptions.
/// When it is dropped, the receipts of its unread multicasts report that.
/// The calls that it has not begun go to another subscription, or to another holder.
#[must_use = "dropped, it ends"]
pub struct Subscription {
    inbox: Inbox,
    bytes_max: usize,
    /// The next multicast, while its payload arrives.
    large: Option<LargeMessage>,
    /// Calls and multicasts take turns.
    has_taken_call: bool,
}

/// Messages that a [`Subscription`] does not get. It goes on after them.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Loss {
    /// Messages will never arrive, because their sender failed or this node was declared down.
    #[error("{}", gap_text(.0))]
    Gap(Gap),
    /// A sender has skipped messages because this node was slow; see [`SlowReceivers`](crate::SlowReceivers).
    #[error("node {} skipped its messages {} to {}, because this node was too slow", .0.origin.node, .0.first.0, .0.last.0)]
    Lagged(Lagged),
    /// A sender had declared this node down, and has sent messages without it meanwhile.
    #[error("node {origin} sent messages while it could not reach this node")]
    PassedOver {
        /// The sender.
        origin: NodeId,
    },
    /// The messages at these positions of the total order will not arrive; see [`InboxItem::Missed`].
    #[error("the ordered messages at the positions {0:?} are lost")]
    Missed(Range<u64>),
    /// One message was cut short, or is longer than the subscription [accepts](StartSubscription::bytes_max).
    #[error("a message of node {origin} is lost: {error}")]
    Payload {
        /// The sender.
        origin: NodeId,
        /// Why it is lost.
        error: PayloadError,
    },
}

type Item = Result<Message, Loss>;

impl Subscription {
    /// The next message, or the next report of a loss; `None` when the node is closed.
    ///
    /// Requests whose senders have stopped waiting are left out.
    /// Cancel safe: nothing is lost when the future is dropped before it resolved.
    pub async fn next(&mut self) -> Option<Result<Message, Loss>> {
        poll_fn(|cx| self.poll_fairly(cx)).await
    }

    /// The role or the pattern.
    #[must_use]
    pub fn role(&self) -> &RoleName {
        self.inbox.role()
    }

    /// The role that the last loss concerns; see [`Inbox::item_role`].
    #[must_use]
    pub fn item_role(&self) -> &RoleName {
        self.inbox.item_role()
    }

    /// Waits until the other nodes know of the subscription, so that their next multicasts reach it; see [`Inbox::announced`].
    /// Cancel safe: it only waits.
    ///
    /// # Errors
    /// [`ClosedReason`] if the node is closed before that.
    pub fn announced(&self) -> impl Future<Output = Result<(), ClosedReason>> + Send + use<> {
        self.inbox.announced()
    }

    #[inline]
    fn poll_fairly(&mut self, cx: &mut Context<'_>) -> Poll<Option<Item>> {
        let budget = ready!(coop::poll_proceed(cx));
        loop {
            let item = ready!(self.poll_item(cx));
            if !matches!(&item, Some(Ok(message)) if message.is_cancelled()) {
                budget.made_progress();
                return Poll::Ready(item);
            }
        }
    }

    #[inline]
    fn poll_item(&mut self, cx: &mut Context<'_>) -> Poll<Option<Item>> {
        if let Some(message) = self.inbox.next_of_batch() {
            return Poll::Ready(Some(self.check_length(message)));
        }
        let is_multicast_due = std::mem::take(&mut self.has_taken_call);
        if is_multicast_due && let Poll::Ready(item) = self.poll_multicast(cx) {
            return Poll::Ready(item);
        }
        if let Some(call) = self.take_call(cx) {
            self.has_taken_call = true;
            return Poll::Ready(Some(Ok(call)));
        }
        if is_multicast_due {
            Poll::Pending
        } else {
            self.poll_multicast(cx)
        }
    }

    fn take_call(&mut self, cx: &Context<'_>) -> Option<Message> {
        loop {
            let call = self.inbox.calls.as_ref()?.take(self.inbox.id, cx.waker())?;
            if let Some(InboxItem::Message(message)) = self.inbox.open(call) {
                return Some(message);
            }
        }
    }

    fn poll_multicast(&mut self, cx: &mut Context<'_>) -> Poll<Option<Item>> {
        loop {
            if self.large.is_some() {
                return self.poll_large(cx).map(Some);
            }
            let loss = match ready!(self.inbox.poll_item(cx)) {
                None | Some(InboxItem::Closed(_)) => return Poll::Ready(None),
                Some(InboxItem::Message(message)) => {
                    return Poll::Ready(Some(self.check_length(message)));
                }
                Some(InboxItem::Large(large)) => {
                    self.inbox.deferred = None;
                    self.large = Some(large);
                    continue;
                }
                Some(InboxItem::Started(started)) => {
                    if !std::mem::take(&mut self.inbox.was_passed_over) {
                        continue;
                    }
                    let origin = started.origin.node;
                    Loss::PassedOver { origin }
                }
                Some(InboxItem::Gap(gap)) => Loss::Gap(gap),
                Some(InboxItem::Lagged(lagged)) => Loss::Lagged(lagged),
                Some(InboxItem::Missed(positions)) => Loss::Missed(positions),
            };
            return Poll::Ready(Some(Err(loss)));
        }
    }

    #[inline]
    fn check_length(&mut self, message: Message) -> Item {
        let item = if message.payload.len() > self.bytes_max {
            Err(self.skip(&message))
        } else {
            Ok(message)
        };
        self.inbox.deferred = None;
        item
    }

    #[cold]
    fn skip(&self, message: &Message) -> Loss {
        if let Some(report) = message.skip_report() {
            report.send();
        }
        let max = self.bytes_max as u64;
        let error = PayloadError::TooLarge { max };
        self.lose(message.origin(), error)
    }

    fn lose(&self, origin: NodeId, error: PayloadError) -> Loss {
        // The driver logs the other causes.
        if error
            == (PayloadError::TooLarge {
                max: self.bytes_max as u64,
            })
        {
            let role = self.item_role();
            tracing::warn!(%role, %origin, bytes_max = self.bytes_max, "a subscription skips a message that exceeds its limit");
        }
        Loss::Payload { origin, error }
    }

    /// Gathers the next payload and those behind it. Otherwise two holders that begin with different ones would wait for each other.
    fn poll_large(&mut self, cx: &mut Context<'_>) -> Poll<Item> {
        let bytes_max = self.bytes_max as u64;
        let large = self.large.as_ref().expect("its caller has checked");
        if large.poll_whole(cx, bytes_max).is_pending() {
            self.inbox.take_arrivals(cx);
            for arrival in &self.inbox.arrived {
                if let Arrival::Large(later) = arrival.content() {
                    // Its result is taken in its turn.
                    let _ = later.poll_whole(&self.inbox.shared, cx, bytes_max);
                }
            }
            return Poll::Pending;
        }
        let large = self.large.take().expect("it was just found");
        let origin = large.origin();
        Poll::Ready(large.into_whole().map_err(|error| self.lose(origin, error)))
    }
}

impl Stream for Subscription {
    type Item = Result<Message, Loss>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.poll_fairly(cx)
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        // The reader would acknowledge what has arrived.
        if let Some(large) = &self.large {
            large.skip_report().send();
        }
    }
}

impl fmt::Debug for Subscription {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Subscription")
            .field("role", self.role())
            .finish_non_exhaustive()
    }
}

fn gap_text(gap: &Gap) -> String {
    match gap {
        Gap::Range {
            origin,
            first,
            last,
            ..
        } => format!(
            "the messages {} to {} of node {} are lost",
            first.0, last.0, origin.node
        ),
        Gap::DeclaredDown { .. } => {
            "this node was declared down, and the messages in flight to it are lost".to_owned()
        }
    }
}
