//! Receiving: [`Inbox`], a holder's stream of deliveries.
//!
//! This is the receiver's hot path.
//! The driver appends each batch as one `Arrival`, the inbox unpacks it into [`InboxItem`]s on demand, and one ticket per batch goes back to the engine.
//! Begin with `Inbox::poll_item`.
//!
//! | file | contents |
//! | --- | --- |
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
pub(crate) mod reader;
pub(crate) mod register;
pub(crate) mod relayed_call;
pub(crate) mod relaying;
pub(crate) mod subscription;

use std::collections::VecDeque;
use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use futures_core::Stream;
use rolecast_membership::{NodeId, RoleName, Time};
use rolecast_protocol::{
    BatchMessage, Delivery, Filter, Gap, Headers, InboxId, LastTaken, Messages, Origin, Refusal,
    ReplyTo, Seq, Ticket,
};
use rolecast_quorum::Ordered;
use tokio::sync::oneshot;
use tokio::task::coop;

use crate::error::ClosedReason;
use crate::messaging::calls::responder::Responder;
use crate::messaging::inbox::arrival::{Announced, Arrival, InboxQueue, refuse};
use crate::messaging::inbox::calls::{KeyedCalls, WaitingCalls};
use crate::messaging::inbox::gathering::Gathering;
pub use crate::messaging::inbox::item::InboxItem;
use crate::messaging::inbox::message::{Addressing, Message, Source};
use crate::messaging::inbox::reader::{InUse, Reader};
use crate::messaging::inbox::relaying::DeferredAck;
use crate::messaging::large::{LargeMessage, PayloadReader};
use crate::node::driver::command::Command;
use crate::node::layer::{InboxLease, OrderedWindow};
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
///             // More than 64 KiB. Reading it in this loop could deadlock with another holder.
///             InboxItem::Large(large) => {
///                 tokio::spawn(async move { println!("{} says {:?}", large.origin(), large.into_bytes().await) });
///             }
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
    /// The node that the last gap concerns, if that has sent without this inbox.
    passed_over_by: Option<NodeId>,
    /// False for a subscription that senders do not wait for.
    is_in_receipts: bool,
    reader: Arc<Reader>,
}

/// A totally ordered batch of one sender.
struct OrderedBatch {
    messages: rolecast_quorum::Messages,
    source: Arc<Source>,
    next: Seq,
    bytes: usize,
    window: Arc<dyn OrderedWindow>,
}

/// The batch that is being unpacked.
struct CurrentBatch {
    messages: Messages,
    source: Arc<Source>,
    next: Seq,
    ticket: Ticket,
}

impl CurrentBatch {
    fn last_taken(&self) -> Option<LastTaken> {
        Some(LastTaken {
            origin: self.source.origin(),
            flow: self.source.flow()?,
            seq: Seq(self.next.0 - 1),
        })
    }

    #[inline]
    fn next(&mut self) -> Option<Message> {
        let BatchMessage { payload, call } = self.messages.next()?;
        let seq = self.next;
        self.next.0 += 1;
        Some(Message {
            payload,
            source: Arc::clone(&self.source),
            seq: Some(seq),
            responder: call.map(|call| Responder::new(Arc::clone(&self.source), call)),
        })
    }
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
            passed_over_by: None,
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
    #[must_use]
    pub fn item_role(&self) -> &RoleName {
        self.matched.as_ref().unwrap_or(&self.role)
    }

    /// Waits until the members know that this node holds the role, so that their next multicasts reach this inbox.
    ///
    /// It is not needed before this node's own requests and multicasts: a node that gets one of them knows the role.
    /// A node that is joining its mesh first waits for the join, as [`Channel::multicast`](crate::Channel::multicast) does.
    /// A member that stops answering delays it until it is declared down, for a few seconds. Members of earlier releases are not waited for.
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

    fn poll_many(
        &mut self,
        cx: &mut Context<'_>,
        into: &mut Vec<InboxItem>,
        limit: usize,
    ) -> Poll<usize> {
        let before = into.len();
        while into.len() - before < limit.max(1) {
            let is_due = (into.len() - before).is_multiple_of(ITEMS_PER_BUDGET_UNIT);
            let next = if is_due {
                self.poll_fairly(cx)
            } else {
                self.poll_item(cx)
            };
            match next {
                Poll::Ready(Some(item)) => {
                    into.push(item);
                    let taken = into.len() - before;
                    let upto = limit.min(taken.next_multiple_of(ITEMS_PER_BUDGET_UNIT));
                    self.take_from_batch(into, upto.saturating_sub(taken));
                }
                Poll::Ready(None) => break,
                Poll::Pending if into.len() == before => return Poll::Pending,
                Poll::Pending => break,
            }
        }
        Poll::Ready(into.len() - before)
    }

    /// The next item, unless the task has used up its cooperative budget and must yield to other tasks, such as the driver.
    #[inline]
    fn poll_fairly(&mut self, cx: &mut Context<'_>) -> Poll<Option<InboxItem>> {
        let budget = std::task::ready!(coop::poll_proceed(cx));
        let next = self.poll_item(cx);
        if next.is_ready() {
            budget.made_progress();
        }
        next
    }

    #[inline]
    fn poll_item(&mut self, cx: &mut Context<'_>) -> Poll<Option<InboxItem>> {
        self.poll_admitted(cx, |_, arrival| Some(arrival))
    }

    /// The next item among the arrivals that `admit` gives back.
    #[inline]
    fn poll_admitted(
        &mut self,
        cx: &mut Context<'_>,
        admit: impl Fn(&mut Self, Arrival) -> Option<Arrival>,
    ) -> Poll<Option<InboxItem>> {
        if let Some(closed) = self.check_lease() {
            return Poll::Ready(closed);
        }
        loop {
            if let Some(message) = self.next_of_batch() {
                return Poll::Ready(Some(InboxItem::Message(message)));
            }
            if self.ordered.is_some()
                && let Some(message) = self.next_in_order()
            {
                return Poll::Ready(Some(InboxItem::Message(message)));
            }
            let Some(arrival) = self.arrived.pop_front() else {
                if self.ended {
                    return Poll::Ready(None);
                }
                self.reader.on_taking();
                let Poll::Ready(has_more) = self.queue.poll_take(cx, &mut self.arrived) else {
                    self.on_idle();
                    return Poll::Pending;
                };
                self.ended = !has_more;
                continue;
            };
            let Some(arrival) = admit(self, arrival) else {
                continue;
            };
            self.matched = None;
            if let Some(item) = self.open(arrival) {
                return Poll::Ready(Some(item));
            }
        }
    }

    /// The next call for a subscription. If there is none, the next one wakes the task.
    #[inline]
    fn take_call(&self, cx: &Context<'_>) -> Option<Arrival> {
        match self.calls.as_ref()?.take(self.id, cx.waker()) {
            Ok(call) => Some(call),
            Err(KeyedCalls::None) => None,
            Err(KeyedCalls::Waiting | KeyedCalls::WaitingBesideIdle) => {
                // Those calls may be holding back others for this subscription. A closed node has none.
                let _ = self.shared.submit(Command::Review);
                None
            }
        }
    }

    #[inline]
    fn on_idle(&self) {
        self.reader.on_idle();
        if self.shared.is_stopping() {
            // A closed node waits for nothing.
            let _ = self.shared.submit(Command::Review);
        }
    }

    /// Moves all that the driver has queued into `arrived`.
    fn take_arrivals(&mut self, cx: &mut Context<'_>) {
        let mut arrivals = VecDeque::new();
        while self.queue.poll_take(cx, &mut arrivals) == Poll::Ready(true) {
            self.arrived.append(&mut arrivals);
        }
    }

    /// Appends up to `limit` messages of the batch that is being unpacked, and leaves its last one to [`Self::next_of_batch`].
    #[inline]
    fn take_from_batch(&mut self, into: &mut Vec<InboxItem>, limit: usize) {
        let Some(current) = &mut self.current else {
            return;
        };
        let count = limit.min(current.messages.len().saturating_sub(1));
        let messages = (0..count).map(|_| current.next().expect("`count` is within the batch"));
        into.extend(messages.map(InboxItem::Message));
    }

    /// The next message of the batch that is being unpacked.
    #[inline]
    fn next_of_batch(&mut self) -> Option<Message> {
        let current = self.current.as_mut()?;
        let message = current.next();
        if current.messages.len() == 0 {
            let ticket = current.ticket;
            self.current = None;
            self.acknowledge(ticket);
        }
        message
    }

    /// If the lease has ended, ends the inbox and refuses its contents.
    #[inline]
    fn check_lease(&mut self) -> Option<Option<InboxItem>> {
        let lease = self.lease.as_ref()?;
        if self.ended || !lease.is_over() {
            return None;
        }
        self.ended = true;
        self.gathering.iter().for_each(|own| own.report_skips());
        self.refuse_rest();
        Some(Some(InboxItem::Closed(ClosedReason::NotOwner)))
    }

    /// The next message of the totally ordered batch that is being unpacked.
    fn next_in_order(&mut self) -> Option<Message> {
        let ordered = self.ordered.as_mut()?;
        let (payload, seq) = loop {
            let Some(payload) = ordered.messages.next() else {
                ordered.window.on_taken(ordered.bytes);
                self.ordered = None;
                return None;
            };
            let seq = ordered.next;
            ordered.next.0 += 1;
            if self.filter.is_empty() || self.filter.accepts(ordered.source.headers(Some(seq))) {
                break (payload, seq);
            }
        };
        Some(Message {
            payload,
            source: Arc::clone(&ordered.source),
            seq: Some(seq),
            responder: None,
        })
    }

    /// Turns an arrival into an item, or into the batch to unpack.
    fn open(&mut self, arrival: Arrival) -> Option<InboxItem> {
        match arrival {
            Arrival::Delivery(Delivery::Messages {
                origin,
                flow,
                first,
                batch,
                ticket,
                ..
            }) => {
                let addressing = Addressing::ToAll(flow);
                let source = self.source(origin, addressing, first, batch.headers().cloned());
                let source = Arc::new(source.with_deadline(batch.deadline()));
                let messages = batch.into_messages();
                self.current = Some(CurrentBatch {
                    messages,
                    source,
                    next: first,
                    ticket,
                });
                None
            }
            Arrival::Delivery(Delivery::Call {
                from,
                wants_reply,
                payload,
                headers,
                deadline,
                ticket,
                ..
            }) => (self.open_call(from, wants_reply, payload, headers, deadline, ticket))
                .map(InboxItem::Message),
            Arrival::Delivery(Delivery::Gap(gap)) => Some(InboxItem::Gap(gap)),
            Arrival::Delivery(Delivery::Started(started)) => Some(InboxItem::Started(started)),
            Arrival::Delivery(Delivery::Lagged(lagged)) => Some(InboxItem::Lagged(lagged)),
            // The driver hands these over in another form.
            Arrival::Delivery(
                Delivery::Large { .. }
                | Delivery::Chunk { .. }
                | Delivery::LargeEnd { .. }
                | Delivery::Unannounced { .. },
            ) => None,
            Arrival::Large(announced) => Some(InboxItem::Large(self.open_large(announced))),
            Arrival::Ordered {
                ordered,
                known,
                window,
            } => {
                self.open_ordered(&ordered, known, window);
                None
            }
            Arrival::Match(role, arrival) => {
                self.matched = Some(role);
                self.open(*arrival)
            }
            Arrival::PassedOver(origin) => {
                self.passed_over_by = Some(origin);
                let epoch = self.shared.epoch();
                Some(InboxItem::Gap(Gap::DeclaredDown { epoch }))
            }
            Arrival::Returned(call) => Some(InboxItem::Message(call.into_message())),
            Arrival::Missed(positions) => Some(InboxItem::Missed(positions)),
            Arrival::Marker(reached) => {
                // The relay may have stopped waiting.
                let _ = reached.send(());
                None
            }
            Arrival::Closed(reason) => {
                self.ended = true;
                Some(InboxItem::Closed(reason))
            }
        }
    }

    /// What the messages from `first` on have in common.
    // A call would copy the result.
    #[inline(always)]
    fn source(
        &self,
        origin: Origin,
        addressing: Addressing,
        first: Seq,
        headers: Option<Arc<[Headers]>>,
    ) -> Source {
        let mut source = Source::new(&self.shared, origin, addressing, self.item_role());
        source.is_in_receipts = self.is_in_receipts;
        source.in_use = (self.tracks_use).then(|| InUse::new(&self.reader, &self.shared));
        source.with_headers(first, headers)
    }

    /// Turns a call into a message, unless the node is stopping and refuses the call.
    fn open_call(
        &self,
        from: ReplyTo,
        wants_reply: bool,
        payload: Bytes,
        headers: Headers,
        deadline: Option<Time>,
        ticket: Ticket,
    ) -> Option<Message> {
        let addressing = Addressing::ToOne(from.call);
        let source = self.source(from.origin, addressing, Seq(0), alone(headers));
        let source = Arc::new(source.with_deadline(deadline.filter(|_| wants_reply)));
        let mut responder = wants_reply.then(|| Responder::new(Arc::clone(&source), from.call));
        self.shared.consume(ticket);
        // The driver has refused the requests that were still queued, and another holder may already have this one.
        if let Some(responder) = &mut responder
            && from.origin.node != self.shared.id
            && self.shared.is_stopping()
            && !self.role().is_served_while_stopping()
        {
            responder.refuse(Refusal::NotHolder);
            return None;
        }
        Some(Message {
            payload,
            source,
            seq: None,
            responder,
        })
    }

    fn open_large(&mut self, announced: Announced) -> LargeMessage {
        let Announced {
            origin,
            flow,
            seq,
            large,
            length,
            headers,
            is_causal,
            download,
            ticket,
        } = announced;
        self.acknowledge(ticket);
        let addressing = Addressing::ToAll(flow);
        let source = Arc::new(self.source(origin, addressing, seq, alone(headers)));
        let reader = PayloadReader::new(Arc::clone(&source), download);
        LargeMessage {
            source,
            seq: Some(seq),
            payload_flow: large,
            length,
            is_causal,
            reader,
        }
    }

    /// Starts on a totally ordered batch, skipping its first `known` messages.
    fn open_ordered(&mut self, ordered: &Ordered, known: u32, window: Arc<dyn OrderedWindow>) {
        self.shared.other_work.on_ordered();
        let origin = Origin {
            node: ordered.client.node,
            epoch: ordered.batch.epoch,
        };
        let mut messages = ordered.batch.messages();
        (0..known).for_each(|_| drop(messages.next()));
        // The electors carry headers without reading them.
        let decode = |headers: Bytes| Headers::decode(&headers).unwrap_or_default();
        let headers = Vec::from_iter(ordered.batch.headers().map(decode));
        let headers = (!headers.is_empty()).then(|| headers.into());
        self.ordered = Some(OrderedBatch {
            messages,
            source: Arc::new(self.source(origin, Addressing::InOrder, Seq(ordered.first), headers)),
            next: Seq(ordered.first + u64::from(known)),
            bytes: ordered.batch.len_bytes(),
            window,
        });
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

impl Inbox {
    /// Refuses the arrivals that the program will never read.
    fn refuse_rest(&mut self) {
        let is_kept = self.role == RoleName::everyone();
        if let Some(current) = self.current.take() {
            for call in current.messages.filter_map(|message| message.call) {
                drop(Responder::new(Arc::clone(&current.source), call));
            }
            if is_kept {
                self.shared.consume(current.ticket);
            }
        }
        if let Some(mut gathering) = self.gathering.take() {
            gathering.restore(&mut self.arrived);
        }
        let arrived = std::mem::take(&mut self.arrived);
        let queued = self.queue.close_and_drain();
        if let Some(ordered) = self.ordered.take() {
            ordered.window.on_taken(ordered.bytes);
        }
        for arrival in arrived.into_iter().chain(queued) {
            refuse(&self.shared, arrival, is_kept);
        }
    }
}

impl fmt::Debug for Inbox {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Inbox")
            .field("role", &self.role)
            .finish_non_exhaustive()
    }
}

/// The list of headers for a message that comes alone.
fn alone(headers: Headers) -> Option<Arc<[Headers]>> {
    (!headers.is_empty()).then(|| [headers].into())
}

/// What a large payload counts for in [`Inbox::unread_bytes`].
const UNREAD_LARGE_BYTES: usize = 256 << 10;
/// In `next_many`, this many items cost one unit of the task's cooperative budget.
const ITEMS_PER_BUDGET_UNIT: usize = 64;
