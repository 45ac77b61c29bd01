//! Receiving: [`Inbox`], a holder's stream of deliveries.
//!
//! This is the receiver's hot path.
//! The driver appends each batch as one `Arrival`, the inbox unpacks it into [`InboxItem`]s on demand, and one ticket per batch goes back to the engine.
//! Begin with `polling.rs`.
//!
//! | file | contents |
//! | --- | --- |
//! | `polling.rs` | waiting for the next item |
//! | `unpacking.rs` | turning arrivals into items |
//! | `register.rs` | taking up a role, which creates the inbox |
//! | `subscription.rs` | whole messages for one of several tasks |
//! | `gathering.rs` | large payloads for a program that wants whole messages |
//! | `calls.rs` | the calls that the subscriptions of a role share |
//! | `arrival.rs` | what the driver puts into an inbox |
//! | `reader.rs` | what a shutdown has to know of the reading task |
//! | `message.rs` | a received message and its id |
//! | `relaying.rs`, `relayed_call.rs` | reading on behalf of other programs |

pub(crate) mod arrival;
pub(crate) mod calls;
mod gathering;
mod item;
pub(crate) mod message;
mod polling;
pub(crate) mod reader;
pub(crate) mod register;
pub(crate) mod relayed_call;
pub(crate) mod relaying;
pub(crate) mod subscription;
mod unpacking;

use std::collections::VecDeque;
use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use futures_core::Stream;
use rolecast_membership::RoleName;
use rolecast_protocol::{Delivery, Filter, InboxId};
use tokio::sync::oneshot;

use crate::error::ClosedReason;
use crate::messaging::inbox::arrival::{Arrival, InboxQueue};
use crate::messaging::inbox::calls::WaitingCalls;
use crate::messaging::inbox::gathering::Gathering;
pub use crate::messaging::inbox::item::InboxItem;
use crate::messaging::inbox::reader::Reader;
use crate::messaging::inbox::relaying::DeferredAck;
use crate::messaging::inbox::unpacking::{CurrentBatch, OrderedBatch};
use crate::node::driver::command::Command;
use crate::node::layer::InboxLease;
use crate::node::shared::Shared;

/// A holder's stream of what is sent to its role.
///
/// Dropping it gives the role up at once.
/// Unread requests are then refused. Unread messages are lost to this holder, and the senders' receipts report that.
/// Keep reading an inbox: unread messages hold the senders back, including this node if it sends to its own role.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # use rolecast::{MeshSecret, Node};
/// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").start().await?;
/// use rolecast::{Inbox, InboxItem};
///
/// async fn read(mut inbox: Inbox) {
///     while let Some(item) = inbox.next().await {
///         match item {
///             InboxItem::Message(message) => println!("{} says {:?}", message.origin(), message.payload()),
///             // More than 64 KiB.
///             InboxItem::Large(large) => println!("{} says {:?}", large.origin(), large.into_bytes().await),
///             InboxItem::Gap(gap) => println!("messages are lost: {gap:?}"),
///             InboxItem::Closed(reason) => println!("the end: {reason}"),
///             _ => {}
///         }
///     }
/// }
///
/// let reading = tokio::spawn(read(node.register("news").await?));
/// node.channel("news").multicast("hello").await?;
/// node.shutdown().await;
/// reading.await?;
/// # Ok(())
/// # }
/// ```
pub struct Inbox {
    shared: Arc<Shared>,
    id: InboxId,
    role: RoleName,
    /// The role that the item taken last concerns, if this is the inbox of a pattern.
    matched: Option<RoleName>,
    /// Whether a shutdown waits until the program has dropped its messages.
    tracks_use: bool,
    /// For ordered messages; the engine filters the others.
    filter: Filter,
    queue: Arc<InboxQueue>,
    /// Whether the role is still to be given up.
    held: bool,
    arrived: VecDeque<Arrival>,
    current: Option<CurrentBatch>,
    /// The totally ordered batch that is being unpacked.
    ordered: Option<OrderedBatch>,
    /// Only while a payload is gathered for [`Inbox::poll_whole`].
    gathering: Option<Box<Gathering>>,
    /// The lease, if the node owns the role.
    lease: Option<Arc<dyn InboxLease>>,
    ended: bool,
    defers_acks: bool,
    deferred: Option<DeferredAck>,
    /// The calls to the role, if this is the inbox of a subscription.
    calls: Option<Arc<WaitingCalls>>,
    /// False for a subscription that senders do not wait for.
    is_in_receipts: bool,
    reader: Arc<Reader>,
}

impl Inbox {
    pub(crate) fn new(
        shared: Arc<Shared>,
        id: InboxId,
        role: RoleName,
        queue: Arc<InboxQueue>,
    ) -> Self {
        let arrived = VecDeque::new();
        Inbox {
            shared,
            id,
            role,
            matched: None,
            tracks_use: false,
            filter: Filter::new(),
            queue,
            held: true,
            arrived,
            current: None,
            ordered: None,
            gathering: None,
            lease: None,
            ended: false,
            defers_acks: false,
            deferred: None,
            calls: None,
            is_in_receipts: true,
            reader: Arc::default(),
        }
    }

    /// An inbox that has already ended.
    pub(crate) fn ended(shared: &Arc<Shared>, role: &RoleName) -> Self {
        let queue = Arc::new(InboxQueue::new());
        let mut none = Inbox::new(Arc::clone(shared), InboxId(0), role.clone(), queue);
        none.held = false;
        none.ended = true;
        none
    }

    pub(crate) fn filtered(mut self, filter: Filter) -> Self {
        self.filter = filter;
        self
    }

    pub(crate) fn sharing(mut self, calls: Arc<WaitingCalls>, is_in_receipts: bool) -> Self {
        self.is_in_receipts = is_in_receipts;
        self.calls = Some(calls);
        self
    }

    /// Ties the inbox of an owned role to its lease.
    pub(crate) fn leased(mut self, lease: Arc<dyn InboxLease>) -> Self {
        self.lease = Some(lease);
        self
    }

    pub(crate) fn id(&self) -> InboxId {
        self.id
    }

    pub(crate) fn reader(&self) -> &Arc<Reader> {
        &self.reader
    }

    pub(crate) fn queue(&self) -> &Arc<InboxQueue> {
        &self.queue
    }

    /// The role or the pattern of this inbox.
    #[must_use]
    pub fn role(&self) -> &RoleName {
        &self.role
    }

    /// The role that the item taken last concerns.
    ///
    /// A pattern subscriber learns from this which role has a [gap](InboxItem::Gap), or has [started](InboxItem::Started), [lagged](InboxItem::Lagged) or [missed](InboxItem::Missed) messages.
    /// It is the inbox's own role or pattern if the item concerns all of its roles.
    /// It is a pattern too if the item concerns a flow that the roles under that pattern share.
    #[must_use]
    pub fn item_role(&self) -> &RoleName {
        match &self.current {
            Some(current) => current.last_role(),
            None => self.matched.as_ref().unwrap_or(&self.role),
        }
    }

    /// Waits until the members know that this node holds the role, so that their next multicasts reach this inbox.
    ///
    /// It is not needed before this node's own requests and multicasts: a node that gets one of them knows the role.
    /// A node that is joining its mesh first waits for the join, as [`Channel::multicast`](crate::Channel::multicast) does.
    /// A member that stops answering delays it until it is declared down, for a few seconds.
    /// Cancel safe: it only waits.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use rolecast::{MeshSecret, Node};
    /// # let secret = MeshSecret::generate();
    /// # let node = Node::builder().secret(&secret).listen("127.0.0.1:0").start().await?;
    /// # let other = Node::builder().secret(&secret).listen("127.0.0.1:0").seeds([node.addr()]).start().await?;
    /// # node.wait_for("*", 2).await?;
    /// let inbox = node.register("user:17").await?;
    /// inbox.announced().await?;
    /// assert_eq!(other.channel("user:17").holders().await?, [node.id()]);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`ClosedReason`] if the node is closed before that.
    pub fn announced(&self) -> impl Future<Output = Result<(), ClosedReason>> + Send + use<> {
        let shared = Arc::clone(&self.shared);
        async move {
            shared.wait_for_join(None).await;
            let (done, announced) = oneshot::channel();
            shared.submit(Command::Announce { done })?;
            announced.await.map_err(|_| shared.closed_reason())
        }
    }

    /// The next item; `None` after the end.
    ///
    /// Cancel safe: nothing is lost when the future is dropped before it resolved.
    pub async fn next(&mut self) -> Option<InboxItem> {
        std::future::poll_fn(|cx| self.poll_fairly(cx)).await
    }

    /// Waits for at least one item, appends up to `limit` items (one if that is 0), and returns how many: 0 only after the end.
    ///
    /// Cancel safe, and the fastest way to take many messages.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use rolecast::{MeshSecret, Node};
    /// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").start().await?;
    /// let mut inbox = node.register("news").await?;
    /// let channel = node.channel("news");
    /// channel.multicast("one").await?;
    /// channel.multicast("two").await?;
    /// let mut items = Vec::new();
    /// while items.len() < 2 {
    ///     inbox.next_many(&mut items, 100).await;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn next_many(&mut self, into: &mut Vec<InboxItem>, limit: usize) -> usize {
        std::future::poll_fn(|cx| self.poll_many(cx, into, limit)).await
    }

    /// How many bytes of their senders' [windows](crate::Limits::flow_window_bytes) the unread multicasts use.
    ///
    /// A large payload counts as a sixteenth of the default window, because that many hold a sender back.
    /// A program that pauses can watch this, and give the role up before it holds a sender back.
    pub fn unread_bytes(&mut self) -> usize {
        self.take_arrivals(&mut Context::from_waker(Waker::noop()));
        self.unread_bytes_from(0)
    }

    /// Waits until [`Inbox::unread_bytes`] is above this limit, or nothing more will arrive.
    ///
    /// Cancel safe: it takes no item.
    pub async fn wait_for_unread(&mut self, bytes_max: usize) {
        let mut counted = 0;
        let mut bytes = 0;
        std::future::poll_fn(|cx| {
            self.take_arrivals(cx);
            bytes += self.unread_bytes_from(counted);
            counted = self.arrived.len();
            let is_closed = matches!(self.arrived.back(), Some(Arrival::Closed(_)));
            if bytes > bytes_max || is_closed || self.ended {
                Poll::Ready(())
            } else {
                Poll::Pending
            }
        })
        .await;
    }

    fn unread_bytes_from(&self, first: usize) -> usize {
        let arrived = self.arrived.range(first..);
        let batches = arrived.map(|arrival| match arrival.content() {
            Arrival::Delivery(Delivery::Messages { batch, .. }) => batch.cost_bytes(),
            Arrival::Large(_) => UNREAD_LARGE_BYTES,
            _ => 0,
        });
        batches.sum()
    }

    /// Tells senders whether this holder is ready for requests and anycasts, like a readiness probe. An inbox starts out ready.
    ///
    /// Senders choose a holder that is not ready only if all others are unready or suspected of having failed, or if the message names this node or has a sticky key.
    /// Multicasts arrive either way, and the inbox keeps what it has.
    /// The change spreads by gossip, like a change of roles. It has no effect on the inbox of a pattern or of broadcasts.
    pub fn set_ready(&self, is_ready: bool) {
        if self.held && self.role != RoleName::everyone() {
            let inbox = self.id;
            // A closed node gets no calls.
            let _ = self.shared.submit(Command::SetReady { inbox, is_ready });
        }
    }

    /// Gives the role up.
    ///
    /// What was delivered before may still be taken; then the inbox ends, with [`InboxItem::Closed`].
    /// Senders are told what was taken before.
    /// A sender that cannot be told within a second, for instance because there is no link to it, counts this holder as lost.
    /// Cancel safe: the role is given up even if the future is dropped.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use rolecast::{MeshSecret, Node};
    /// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").start().await?;
    /// use rolecast::{ClosedReason, InboxItem};
    ///
    /// let mut inbox = node.register("master").await?;
    /// inbox.unregister().await?;
    /// assert!(matches!(inbox.next().await, Some(InboxItem::Closed(ClosedReason::Unregistered))));
    /// assert!(inbox.next().await.is_none());
    /// let again = node.register("master").await?;
    /// # drop(again);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`ClosedReason`] if the node is closed, and so holds no role anyway.
    pub async fn unregister(&mut self) -> Result<(), ClosedReason> {
        if !self.held {
            return Ok(());
        }
        let (done, unregistered) = oneshot::channel();
        self.release(Some(done))?;
        unregistered.await.map_err(|_| self.shared.closed_reason())
    }

    fn release(&mut self, done: Option<oneshot::Sender<()>>) -> Result<(), ClosedReason> {
        self.held = false;
        let inbox = self.id;
        // What a relay has taken may not have reached its program.
        let current = self.current.as_ref().filter(|_| !self.reader.is_exempt());
        // The role is free here before the electors can grant it to this node again.
        let submitted = self.shared.submit(Command::Unregister {
            inbox,
            last_taken: current.and_then(CurrentBatch::last_taken),
            done,
        });
        if let Some(lease) = &self.lease {
            Arc::clone(lease).release();
        }
        submitted
    }

    /// Drops the inbox, and leaves it to the driver to give up the role.
    pub(crate) fn into_id(mut self) -> InboxId {
        self.held = false;
        self.id
    }
}

impl Stream for Inbox {
    type Item = InboxItem;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<InboxItem>> {
        self.poll_fairly(cx)
    }
}

impl Drop for Inbox {
    fn drop(&mut self) {
        // The engine takes a skip only while it has the inbox.
        self.gathering.iter().for_each(|own| own.report_skips());
        if self.held {
            // A closed node has given up every role already.
            let _ = self.release(None);
        }
        self.refuse_rest();
    }
}

impl fmt::Debug for Inbox {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Inbox")
            .field("role", &self.role)
            .finish_non_exhaustive()
    }
}

/// What a large payload counts for in [`Inbox::unread_bytes`].
const UNREAD_LARGE_BYTES: usize = 256 << 10;
