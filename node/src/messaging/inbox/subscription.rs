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
use rolecast_protocol::{Delivery, Filter, Gap, Lagged, Refusal};
use tokio::task::coop;

use super::arrival::Arrival;
use super::message::Message;
use super::register::Register;
use super::{Inbox, InboxItem};
use crate::error::{ClosedReason, RegisterError};
use crate::messaging::large::{LargeMessage, PayloadError};
use crate::node::Node;
use crate::node::driver::command::Command;
use crate::node::layer::{Access, BoxFuture};

/// The longest multicast that a subscription accepts, unless [`StartSubscription::bytes_max`] says otherwise.
const BYTES_MAX: usize = 16 << 20;
/// So many calls may pass a batch of multicasts.
const CALLS_PER_TURN: u8 = 8;
const OBSERVER_BUFFER_BYTES: usize = 16 << 20;

impl Node {
    /// Subscribes to a role, or to a pattern such as `orders:*`. Any number of tasks can do that for the same name.
    ///
    /// Every subscription gets each multicast and each [request to all](crate::Channel::request_all).
    /// A request or a message to one holder goes to one subscription that is waiting for a message; patterns get none.
    /// Those with the same [sticky key](crate::Request::sticky) go to the same subscription, one after the other.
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
            register: Register::new(self, role.as_ref()),
            bytes_max: BYTES_MAX,
            buffer_bytes: None,
            is_observer: false,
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
    buffer_bytes: Option<usize>,
    is_observer: bool,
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

    /// Skips multicasts while so many bytes are unread, instead of holding their senders back, and then reports a [`Loss`].
    ///
    /// Use it where one reader must not slow down the others, such as the task of a browser's connection.
    /// Receipts say nothing about this subscription. Of a channel with [`KeepLast`](crate::SlowReceivers::KeepLast), it gets the last message of each key.
    /// Beyond 20,000 roles or 96 MiB of those, the oldest may be lost, which [`Loss::PassedOver`] reports.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use rolecast::{MeshSecret, Node};
    /// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").start().await?;
    /// let mut ticks = node.subscribe("ticks").skip_when_behind(1_000).await?;
    /// for _ in 0..2 {
    ///     node.channel("ticks").publish(vec![0; 900]).await?.acked().await?;
    /// }
    /// assert!(matches!(ticks.next().await, Some(Ok(_))));
    /// assert!(matches!(ticks.next().await, Some(Err(rolecast::Loss::Lagged(_)))));
    /// # Ok(())
    /// # }
    /// ```
    pub fn skip_when_behind(mut self, unread_bytes: usize) -> Self {
        self.buffer_bytes = Some(unread_bytes);
        self
    }

    /// Only watches the role's multicasts and ordered messages, as a debugger or an audit page would.
    ///
    /// An observer is no holder: it gets no requests, and changes no receipt and no error.
    /// It sees what is [published](crate::Channel::publish) to nobody, but not a multicast that fails for lack of a holder.
    /// It [skips](Self::skip_when_behind) when it is 16 MiB behind. What a sender had in flight when it died is lost without a report.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use rolecast::{MeshSecret, Node};
    /// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").start().await?;
    /// let mut tap = node.subscribe("orders").observe().await?;
    /// let receipt = node.channel("orders").publish("3 hats").await?;
    /// assert_eq!(receipt.acked().await?.acknowledged, 0);
    /// assert_eq!(tap.next().await.expect("the node runs")?.payload(), "3 hats");
    /// # Ok(())
    /// # }
    /// ```
    pub fn observe(mut self) -> Self {
        self.is_observer = true;
        self
    }

    /// Fails with [`RoleNameError::Star`](crate::RoleNameError::Star) if the name is a pattern. Use it if a part of the name comes from a user.
    pub fn exact(mut self) -> Self {
        self.register = self.register.exact();
        self
    }

    fn access(&self) -> Access {
        match self.buffer_bytes {
            bytes if self.is_observer => Access::Observing {
                buffer_bytes: bytes.unwrap_or(OBSERVER_BUFFER_BYTES),
            },
            Some(buffer_bytes) => Access::Skipping { buffer_bytes },
            None => Access::Shared,
        }
    }
}

impl<'a> IntoFuture for StartSubscription<'a> {
    type Output = Result<Subscription, RegisterError>;
    type IntoFuture = BoxFuture<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let access = self.access();
            let mut inbox = self.register.with_access(access).await?;
            // A skip has to be reported before the acknowledgement.
            inbox.defers_acks = self.bytes_max < inbox.shared.limits.payload_bytes_max;
            inbox.tracks_use = true;
            inbox.reader.gather_next(self.bytes_max);
            Ok(Subscription {
                inbox,
                bytes_max: self.bytes_max,
                calls_in_a_row: 0,
            })
        })
    }
}

/// A stream of whole messages, and of reports that some are lost; see [`Node::subscribe`].
///
/// Keep reading it: unread multicasts hold their senders back, unless it [skips](StartSubscription::skip_when_behind).
/// If it reads nothing for 10 s while another receiver waits, it is [left behind](crate::SlowReceivers::WaitUnlessStuck).
/// When it is dropped, the receipts of its unread multicasts report that.
/// The calls that it has not begun go to another subscription, or to another holder.
#[must_use = "dropped, it ends"]
pub struct Subscription {
    inbox: Inbox,
    bytes_max: usize,
    /// Calls and multicasts take turns.
    calls_in_a_row: u8,
}

/// Messages that a [`Subscription`] does not get. It goes on after them.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Loss {
    /// Messages will never arrive, because their sender failed or this node was declared down.
    #[error("{}", gap_text(.0))]
    Gap(Gap),
    /// Messages were skipped because this subscription was slow; see [`SlowReceivers`](crate::SlowReceivers) and [`StartSubscription::skip_when_behind`].
    #[error("the messages {} to {} of node {} were skipped, because this subscription was too slow", .0.first.0, .0.last.0, .0.origin.node)]
    Lagged(Lagged),
    /// A sender has sent messages to the role without this subscription: it could not reach this node, had no room for an observer, or had left it behind for not reading.
    ///
    /// An inbox tells the first cause from the others, as [`Gap::PassedOver`] and [`Gap::Evicted`].
    #[error("node {origin} sent messages that could not reach this subscription")]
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

/// Refuses a request whose sender has stopped waiting, and returns false for it.
#[inline]
fn is_wanted(message: &mut Message) -> bool {
    let cancelled = message.responder.as_mut().filter(|own| own.is_cancelled());
    // If this node's clock runs fast, the sender may still be waiting.
    cancelled.map(|own| own.refuse(Refusal::Busy)).is_none()
}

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
        // A subscription that always has a message would otherwise never yield to other tasks.
        let budget = ready!(coop::poll_proceed(cx));
        let next = match self.inbox.next_of_batch() {
            // The usual multicast needs none of the checks in `poll_wanted`.
            Some(message)
                if message.responder.is_none()
                    && message.payload.len() <= self.bytes_max
                    && !self.inbox.defers_acks =>
            {
                Poll::Ready(Some(Ok(message)))
            }
            Some(message) => match self.poll_wanted(cx, Some(message)) {
                Poll::Pending => self.poll_call_first(cx),
                ready @ Poll::Ready(_) => ready,
            },
            None => self.poll_call_first(cx),
        };
        if next.is_ready() {
            budget.made_progress();
        }
        next
    }

    /// The next call, unless there is none or it is the turn of the multicasts.
    #[inline(never)]
    fn poll_call_first(&mut self, cx: &mut Context<'_>) -> Poll<Option<Item>> {
        if self.calls_in_a_row == CALLS_PER_TURN {
            self.calls_in_a_row = 0;
            if let ready @ Poll::Ready(_) = self.poll_wanted(cx, None) {
                return ready;
            }
        }
        while let Some(call) = self.inbox.take_call(cx) {
            self.inbox.reader.on_taking();
            let opened = match call {
                Arrival::Delivery(Delivery::Call {
                    from,
                    wants_reply,
                    payload,
                    headers,
                    deadline,
                    ticket,
                    ..
                }) => (self.inbox).open_call(from, wants_reply, payload, headers, deadline, ticket),
                other => self.inbox.open(other).and_then(InboxItem::into_message),
            };
            if let Some(mut message) = opened
                && is_wanted(&mut message)
            {
                self.calls_in_a_row += 1;
                return Poll::Ready(Some(Ok(message)));
            }
        }
        self.poll_wanted(cx, None)
    }

    /// The next multicast or loss, beginning with a message that was `taken` from a batch.
    #[inline(never)]
    fn poll_wanted(
        &mut self,
        cx: &mut Context<'_>,
        mut taken: Option<Message>,
    ) -> Poll<Option<Item>> {
        loop {
            let mut item = match taken.take() {
                Some(message) => Some(self.check_length(message)),
                None => ready!(self.poll_multicast(cx)),
            };
            if let Some(Ok(message)) = &mut item
                && !is_wanted(message)
            {
                taken = self.inbox.next_of_batch();
                continue;
            }
            return Poll::Ready(item);
        }
    }

    fn poll_multicast(&mut self, cx: &mut Context<'_>) -> Poll<Option<Item>> {
        loop {
            let loss = match ready!(self.inbox.poll_whole(cx, self.bytes_max as u64)) {
                None | Some(InboxItem::Closed(_)) => return Poll::Ready(None),
                Some(InboxItem::Message(message)) => {
                    return Poll::Ready(Some(self.check_length(message)));
                }
                Some(InboxItem::Large(large)) => return Poll::Ready(Some(self.take_whole(large))),
                Some(InboxItem::Started(_)) => continue,
                Some(InboxItem::Gap(Gap::PassedOver { origin } | Gap::Evicted { origin })) => {
                    Loss::PassedOver {
                        origin: origin.node,
                    }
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
        if self.inbox.defers_acks {
            // Dropping the ack sends it, which is safe once a skip has been reported.
            self.inbox.deferred = None;
        }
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
            // A closed node counts nothing.
            let _ = self.inbox.shared.submit(Command::CountSkip);
            tracing::warn!(%role, %origin, bytes_max = self.bytes_max, "a subscription skips a message that exceeds its limit");
        }
        Loss::Payload { origin, error }
    }

    #[inline(never)]
    fn take_whole(&self, large: LargeMessage) -> Item {
        self.inbox.reader.gather_next(self.bytes_max);
        let origin = large.origin();
        large.into_whole().map_err(|error| self.lose(origin, error))
    }
}

impl Stream for Subscription {
    type Item = Result<Message, Loss>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.poll_fairly(cx)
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
        _ => "messages are lost".to_owned(),
    }
}
