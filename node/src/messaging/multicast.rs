//! Multicasts: sending to every holder of a role.
//!
//! This file is the sender's hot path. Begin with `Multicasting::poll_send`, which appends the message to the `Outbox` of its flow.
//! Appending takes one lock, held for a copy of the payload, and no allocation.
//! The driver is woken when the outbox goes from empty to non-empty. Everything appended until it runs travels as one batch, so the load decides how large batches are.
//! A semaphore of bytes bounds the outbox. Its permits return when the engine has taken the batch, so a full window holds the senders back, in arrival order.
//! The path continues in `driver/flows.rs`.
//!
//! | file | contents |
//! | --- | --- |
//! | `permit.rs` | reserving room in advance, and sending without waiting |
//! | `slow.rs` | the policies for slow holders |
//! | `pattern.rs` | sending to all roles that match a pattern |
//! | `receipt.rs` | the API for acknowledgements and per-holder outcomes |
//! | `settlement.rs` | the record of acknowledgements and losses that receipts read |

pub(crate) mod pattern;
pub(crate) mod permit;
pub(crate) mod receipt;
pub(crate) mod settlement;
pub(crate) mod slow;

use std::collections::VecDeque;
use std::future::{Future, IntoFuture};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use rolecast_membership::NodeId;
use rolecast_protocol::{
    BATCH_BYTES_FULL, Batch, BatchBuilder, FlowId, Headers, LARGE_OPEN_MAX, Mode, Payload,
    SINGLE_BYTES_MIN, Seq, SlowMembers,
};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};
use tokio::time::Instant;

use crate::error::{ClosedReason, NotSent, SendError};
use crate::messaging::calls::CallSlot;
use crate::messaging::channel::Channel;
use crate::messaging::headers::{Draft, header_setters};
use crate::messaging::large::stream::MulticastStream;
use crate::messaging::large::upload::{Announcement, Upload};
use crate::messaging::multicast::receipt::Receipt;
use crate::messaging::multicast::settlement::Settlement;
use crate::messaging::on_demand::start_holder;
use crate::messaging::role::Role;
use crate::node::driver::command::Command;
use crate::node::shared::Shared;
use crate::runtime::clock::deadline_in;

/// A multicast, to be awaited; see [`Channel::multicast`].
/// Cancel safe: if it is dropped before it resolved, nothing was sent, but a large payload is cut short.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # use rolecast::{MeshSecret, Node};
/// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").start().await?;
/// use rolecast::Multicast;
/// use std::time::Duration;
///
/// // How long a program lets a slow holder hold it up.
/// fn bounded(multicast: Multicast<'_>) -> Multicast<'_> {
///     multicast.timeout(Duration::from_secs(2))
/// }
///
/// let _inbox = node.register("news").await?;
/// let receipt = bounded(node.channel("news").multicast("hello")).await?;
/// assert_eq!(receipt.seq().0, 1);
/// # Ok(())
/// # }
/// ```
#[must_use = "nothing is sent before this is awaited"]
pub struct Multicast<'a> {
    channel: &'a Channel,
    /// An error if the value could not be encoded.
    payload: Result<Bytes, NotSent>,
    key: Bytes,
    headers: Draft,
    timeout: Option<Duration>,
}

impl<'a> Multicast<'a> {
    pub(crate) fn new(channel: &'a Channel, payload: Result<Bytes, NotSent>) -> Self {
        Multicast {
            channel,
            payload,
            key: Bytes::new(),
            headers: Draft::EMPTY,
            timeout: None,
        }
    }

    /// Sets the message's key, of at most 256 bytes, for a channel that keeps only the last message of each key for slow holders ([`SlowReceivers::KeepLast`](crate::SlowReceivers::KeepLast)).
    ///
    /// Other channels keep all messages, whatever their keys are.
    /// The key stays with the sender, and is not part of the message.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use rolecast::{MeshSecret, Node};
    /// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").start().await?;
    /// use rolecast::{NotSent, SendError, SlowReceivers};
    ///
    /// let _inbox = node.register("weather").await?;
    /// let weather = node.channel("weather").slow_receivers(SlowReceivers::KeepLast);
    /// weather.multicast("Oslo 7").key("Oslo").await?;
    /// weather.multicast("Oslo 8").key("Oslo").await?;
    /// let error = weather.multicast("7").key("x".repeat(257)).await.unwrap_err();
    /// assert_eq!(error, SendError::NotSent(NotSent::KeyTooLong { bytes: 257, max: 256 }));
    /// # Ok(())
    /// # }
    /// ```
    pub fn key(self, key: impl Into<Bytes>) -> Self {
        Multicast {
            key: key.into(),
            ..self
        }
    }

    header_setters!(headers);

    /// Gives up when there was no room for this long, whatever the channel's [`SlowReceivers`](crate::SlowReceivers) says.
    /// With neither limit, the wait for a slow holder has no end.
    /// A payload that travels in chunks has to be completely in flight within this time.
    pub fn timeout(self, timeout: Duration) -> Self {
        Multicast {
            timeout: Some(timeout),
            ..self
        }
    }

    fn payload(&self) -> Result<&Bytes, NotSent> {
        self.payload.as_ref().map_err(Clone::clone)
    }

    #[inline]
    fn checked_headers(&self) -> Result<&Headers, NotSent> {
        Ok(self.headers.get()?)
    }

    /// The room that the message takes until the engine has taken it.
    fn room_bytes(&self) -> usize {
        let headers = self
            .headers
            .get()
            .map_or(0, |headers| headers.encoded().len());
        self.payload.as_ref().map_or(0, Bytes::len) + self.key.len() + headers
    }
}

impl<'a> IntoFuture for Multicast<'a> {
    type Output = Result<Receipt, SendError>;
    type IntoFuture = Multicasting<'a>;

    fn into_future(self) -> Multicasting<'a> {
        Multicasting {
            multicast: self,
            room: None,
            boxed: None,
        }
    }
}

/// A multicast that is being sent.
///
/// It allocates only when it has to wait.
/// Cancel safe, as [`Multicast`] says.
#[must_use = "nothing is sent before this is awaited"]
pub struct Multicasting<'a> {
    multicast: Multicast<'a>,
    room: Option<WaitForRoom<'a>>,
    /// The sending of a large payload, or to a pattern.
    boxed: Option<SendBoxed<'a>>,
}

type SendBoxed<'a> = Pin<Box<dyn Future<Output = Result<Receipt, SendError>> + Send + 'a>>;

type WaitForRoom<'a> =
    Pin<Box<dyn Future<Output = Result<SemaphorePermit<'a>, NotSent>> + Send + 'a>>;

impl Future for Multicasting<'_> {
    type Output = Result<Receipt, SendError>;

    #[inline]
    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let sent = ready!(self.poll_send(cx));
        let shared = &self.multicast.channel.shared;
        Poll::Ready(sent.map_err(|error| shared.explain(error)))
    }
}

impl<'a> Multicasting<'a> {
    #[inline]
    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<Result<Receipt, SendError>> {
        let channel = self.multicast.channel;
        let outbox = match &channel.outbox {
            Ok(outbox) => outbox,
            Err(error) => return Poll::Ready(Err(NotSent::from(error.clone()).into())),
        };
        if outbox.role.name.is_pattern() {
            return self.poll_pattern(cx);
        }
        let shared = &channel.shared;
        check_key(&self.multicast.key)?;
        self.multicast.checked_headers()?;
        let bytes = self.multicast.payload()?.len();
        let max = shared.whole_bytes_max();
        if bytes > max && outbox.policy == SlowMembers::KeepLast {
            return Poll::Ready(Err(NotSent::TooLarge { bytes, max }.into()));
        }
        if bytes > max {
            return self.poll_large(cx);
        }
        let room = match &mut self.room {
            Some(room) => ready!(room.as_mut().poll(cx))?,
            None => match try_reserve(shared, outbox, self.multicast.room_bytes()) {
                Some(room) => room,
                None => ready!(self.poll_wait(cx, outbox))?,
            },
        };
        let payload = self.multicast.payload()?;
        let key = &self.multicast.key;
        let seq = outbox.push(
            shared,
            payload,
            key,
            self.multicast.checked_headers()?,
            room,
        )?;
        Poll::Ready(Ok(Receipt::new(shared, outbox, seq)))
    }

    /// Continues to send a payload that is too large to travel in one piece.
    fn poll_large(&mut self, cx: &mut Context<'_>) -> Poll<Result<Receipt, SendError>> {
        let Multicast {
            channel, timeout, ..
        } = &self.multicast;
        let channel = *channel;
        let timeout = *timeout;
        let payload = self.multicast.payload()?;
        let headers = self.multicast.checked_headers()?;
        let begin = || -> SendBoxed<'a> {
            let stream = MulticastStream::from_bytes(channel, payload.clone(), timeout);
            Box::pin(stream.headers(headers).run())
        };
        self.boxed.get_or_insert_with(begin).as_mut().poll(cx)
    }

    /// A pattern stands for roles that have outboxes of their own.
    fn poll_pattern(&mut self, cx: &mut Context<'_>) -> Poll<Result<Receipt, SendError>> {
        let Multicast {
            channel,
            key,
            timeout,
            ..
        } = &self.multicast;
        let payload = self.multicast.payload()?;
        let headers = self.multicast.checked_headers()?;
        let channel = *channel;
        let deadline = timeout.or(channel.slow.deadline());
        let begin = || -> SendBoxed<'a> {
            let bytes = payload.clone();
            let headers = headers.clone();
            let key = key.clone();
            let payload = Payload { bytes, headers };
            let deadline = deadline.map(deadline_in);
            Box::pin(pattern::multicast(channel, payload, key, deadline))
        };
        self.boxed.get_or_insert_with(begin).as_mut().poll(cx)
    }

    /// Starts to wait for room.
    fn poll_wait(
        &mut self,
        cx: &mut Context<'_>,
        outbox: &'a Arc<Outbox>,
    ) -> Poll<Result<SemaphorePermit<'a>, NotSent>> {
        let Multicast {
            channel, timeout, ..
        } = &self.multicast;
        let deadline = timeout.or(channel.slow.deadline()).map(deadline_in);
        let bytes = self.multicast.room_bytes();
        let wait = reserve(&channel.shared, outbox, bytes, deadline);
        self.room.insert(Box::pin(wait)).as_mut().poll(cx)
    }
}

/// Reserves room without waiting, if the outbox is open and has some, and the role has enough holders.
#[inline]
fn try_reserve<'a>(
    shared: &Shared,
    outbox: &'a Outbox,
    bytes: usize,
) -> Option<SemaphorePermit<'a>> {
    if !outbox.is_open() || check_holders(shared, outbox).is_err() {
        return None;
    }
    outbox.try_reserve(bytes)
}

/// Opens the outbox if need be, and waits for room in it.
pub(crate) async fn reserve<'a>(
    shared: &'a Arc<Shared>,
    outbox: &'a Arc<Outbox>,
    bytes: usize,
    deadline: Option<Instant>,
) -> Result<SemaphorePermit<'a>, NotSent> {
    let reserve = async {
        if !outbox.is_open() {
            open(shared, outbox).await?;
        }
        if awaits_start(shared, outbox) {
            Box::pin(start_holder(shared, &outbox.role, deadline)).await;
        }
        check_holders(shared, outbox)?;
        outbox.reserve(bytes).await
    };
    match deadline {
        None => reserve.await,
        Some(deadline) => shared
            .timeout_at(deadline, reserve)
            .await
            .unwrap_or(Err(NotSent::TimedOut)),
    }
}

/// Asks the driver to open the flow.
async fn open(shared: &Shared, outbox: &Arc<Outbox>) -> Result<(), NotSent> {
    outbox.check()?;
    let (done, opened) = tokio::sync::oneshot::channel();
    shared.submit(Command::Open {
        outbox: Arc::clone(outbox),
        done,
    })?;
    match opened.await {
        Ok(()) => outbox.check(),
        Err(_) => Err(NotSent::Closed(shared.closed_reason())),
    }
}

/// Asks the driver to open the flow without waiting for it.
pub(crate) fn open_soon(shared: &Shared, outbox: &Arc<Outbox>) -> Result<(), NotSent> {
    outbox.check()?;
    if outbox.begin_opening() {
        let (done, _unawaited) = tokio::sync::oneshot::channel();
        shared.submit(Command::Open {
            outbox: Arc::clone(outbox),
            done,
        })?;
    }
    Ok(())
}

/// Whether a daemon has yet to start the role's program. Pattern subscribers do not stand in for it.
#[inline]
pub(crate) fn awaits_start(shared: &Shared, outbox: &Outbox) -> bool {
    outbox.role.callable() == Some(0) && shared.startable.has(&outbox.role.name)
}

#[inline]
pub(crate) fn check_holders(shared: &Shared, outbox: &Outbox) -> Result<(), NotSent> {
    let wanted = usize::from(outbox.mode.k_safe);
    let holders = if awaits_start(shared, outbox) {
        Some(0)
    } else {
        outbox.role.holders()
    };
    match holders {
        Some(0) => Err(NotSent::NoHolder {
            role: outbox.role.name.to_string(),
        }),
        Some(holders) if holders < wanted => Err(NotSent::TooFewHolders {
            role: outbox.role.name.to_string(),
            holders,
            wanted,
        }),
        _ => Ok(()),
    }
}

/// Checks that a key is not too long.
pub(crate) fn check_key(key: &Bytes) -> Result<(), NotSent> {
    let bytes = key.len();
    let max = KEY_BYTES_MAX;
    if bytes > max {
        Err(NotSent::KeyTooLong { bytes, max })
    } else {
        Ok(())
    }
}

pub(crate) struct Outbox {
    pub(crate) role: Arc<Role>,
    pub(crate) mode: Mode,
    pub(crate) policy: SlowMembers,
    pub(crate) settlement: Settlement,
    /// The node's shared state, through which commands reach the driver.
    node: Weak<Shared>,
    room: Semaphore,
    /// One permit for each large payload that may be in flight.
    large_permits: Arc<Semaphore>,
    /// How many senders wait for such a permit.
    large_waiters: AtomicUsize,
    open: AtomicBool,
    /// Whether `open_soon` has asked the driver to open the flow.
    opening: AtomicBool,
    /// The slowest holder, while the window is full.
    slowest: Mutex<Option<NodeId>>,
    flow: OnceLock<FlowId>,
    buffered: Mutex<Buffered>,
}

/// What the driver takes out of an outbox, in order.
pub(crate) struct OutboxEntry {
    pub(crate) content: Content,
    /// The room it takes up, in bytes, to be released when the engine has taken it.
    pub(crate) cost: usize,
}

pub(crate) enum Content {
    /// Messages.
    Batch(Batch),
    /// A request to all holders.
    RequestAll(QueuedRequestAll),
    /// The announcement of a large payload.
    Large(Announcement),
}

/// A request to all holders.
pub(crate) struct QueuedRequestAll {
    pub(crate) payload: Payload,
    pub(crate) deadline: Instant,
    pub(crate) slot: CallSlot,
}

struct Buffered {
    /// Why the outbox accepts no more messages, once it is closed.
    refused: Option<NotSent>,
    entries: VecDeque<OutboxEntry>,
    builder: BatchBuilder,
    /// The room that the messages in the builder take up.
    builder_cost: usize,
    /// The position of the message appended last.
    last: u64,
    /// Whether the driver knows that there is something to take.
    scheduled: bool,
}

impl Outbox {
    pub(crate) fn new(
        role: Arc<Role>,
        mode: Mode,
        policy: SlowMembers,
        node: Weak<Shared>,
    ) -> Self {
        Outbox {
            role,
            mode,
            policy,
            settlement: Settlement::default(),
            node,
            room: Semaphore::new(CAPACITY_BYTES),
            large_permits: Arc::new(Semaphore::new(LARGE_OPEN_MAX)),
            large_waiters: AtomicUsize::new(0),
            open: AtomicBool::new(false),
            opening: AtomicBool::new(false),
            slowest: Mutex::new(None),
            flow: OnceLock::new(),
            buffered: Mutex::new(Buffered {
                refused: None,
                entries: VecDeque::new(),
                builder: BatchBuilder::new(),
                builder_cost: 0,
                last: 0,
                scheduled: false,
            }),
        }
    }

    /// Asks the driver to track each holder's acknowledgements, as long as there are followers.
    pub(crate) fn follow_acknowledgements(self: &Arc<Self>) {
        if let Some(node) = self.node.upgrade() {
            let outbox = Arc::clone(self);
            // On a closed node, the settlement reports that no more acknowledgements come.
            let _ = node.submit(Command::FollowAcknowledgements { outbox });
        }
    }

    /// Whether the driver has opened the flow.
    pub(crate) fn is_open(&self) -> bool {
        self.open.load(Ordering::Acquire)
    }

    /// Notes that the driver is asked to open the flow; returns whether this is the first time.
    pub(crate) fn begin_opening(&self) -> bool {
        !self.opening.swap(true, Ordering::AcqRel)
    }

    /// The slowest holder of a full window, as the driver last reported it.
    pub(crate) fn slowest(&self) -> Option<NodeId> {
        *self.slowest.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The driver reports the slowest holder of a full window.
    pub(crate) fn set_slowest(&self, slowest: Option<NodeId>) {
        *self.slowest.lock().unwrap_or_else(PoisonError::into_inner) = slowest;
    }

    /// Reserves room for a payload, without waiting.
    pub(crate) fn try_reserve(&self, payload_bytes: usize) -> Option<SemaphorePermit<'_>> {
        self.room.try_acquire_many(cost(payload_bytes)).ok()
    }

    /// Reserves room for a payload; waiters are served in order.
    pub(crate) async fn reserve(
        &self,
        payload_bytes: usize,
    ) -> Result<SemaphorePermit<'_>, NotSent> {
        match self.room.acquire_many(cost(payload_bytes)).await {
            Ok(permit) => Ok(permit),
            Err(_) => Err(self.failure()),
        }
    }

    /// Appends a message for which there is room; returns its position in the flow.
    #[inline]
    pub(crate) fn push(
        self: &Arc<Self>,
        shared: &Shared,
        payload: &Bytes,
        key: &Bytes,
        headers: &Headers,
        room: SemaphorePermit<'_>,
    ) -> Result<Seq, NotSent> {
        let keeps_last = self.policy == SlowMembers::KeepLast;
        let key = if keeps_last {
            key.clone()
        } else {
            Bytes::new()
        };
        let mut buffered = self.lock();
        if let Some(why) = &buffered.refused {
            return Err(why.clone());
        }
        if payload.len() >= SINGLE_BYTES_MIN {
            buffered.seal();
            let batch = Batch::single(payload.clone(), None).keyed(key);
            let content = Content::Batch(batch.with_headers(headers.clone()));
            buffered.entries.push_back(OutboxEntry {
                content,
                cost: room.num_permits(),
            });
        } else {
            buffered.builder.push_keyed(payload, key);
            buffered.builder.set_headers(headers);
            buffered.builder_cost += room.num_permits();
            if buffered.builder.len_bytes() >= BATCH_BYTES_FULL {
                buffered.seal();
            }
        }
        Ok(self.appended(shared, buffered, room))
    }

    /// Appends a request to all holders, for which there is room.
    pub(crate) fn push_request_all(
        self: &Arc<Self>,
        shared: &Shared,
        payload: Payload,
        deadline: Instant,
        slot: CallSlot,
        room: SemaphorePermit<'_>,
    ) -> Result<Seq, NotSent> {
        let request = QueuedRequestAll {
            payload,
            deadline,
            slot,
        };
        self.push_alone(shared, || Content::RequestAll(request), room)
    }

    /// Waits for a permit to have one more large payload in flight.
    pub(crate) async fn reserve_large(
        self: &Arc<Self>,
        shared: &Shared,
    ) -> Result<OwnedSemaphorePermit, NotSent> {
        if let Ok(permit) = Arc::clone(&self.large_permits).try_acquire_owned() {
            return Ok(permit);
        }
        self.large_waiters.fetch_add(1, Ordering::AcqRel);
        let waiter = LargeWaiter {
            outbox: self,
            shared,
        };
        // The driver may have to evict the holders that stall the earlier payloads.
        waiter.notify_driver()?;
        let permit = Arc::clone(&self.large_permits).acquire_owned().await;
        permit.map_err(|_| self.failure())
    }

    /// Whether a sender waits for such a permit.
    pub(crate) fn has_large_waiters(&self) -> bool {
        self.large_waiters.load(Ordering::Acquire) > 0
    }

    /// Appends the announcement of a large payload, for which there is room.
    pub(crate) fn push_large(
        self: &Arc<Self>,
        shared: &Shared,
        upload: &Arc<Upload>,
        room: SemaphorePermit<'_>,
    ) -> Result<Seq, NotSent> {
        let content = || Content::Large(Announcement(Arc::clone(upload)));
        self.push_alone(shared, content, room)
    }

    /// Appends an entry that is not part of a batch. `content` is called only if the outbox accepts it, since dropping an [`Announcement`] fails its upload.
    fn push_alone(
        self: &Arc<Self>,
        shared: &Shared,
        content: impl FnOnce() -> Content,
        room: SemaphorePermit<'_>,
    ) -> Result<Seq, NotSent> {
        let mut buffered = self.lock();
        if let Some(why) = &buffered.refused {
            return Err(why.clone());
        }
        buffered.seal();
        buffered.entries.push_back(OutboxEntry {
            content: content(),
            cost: room.num_permits(),
        });
        Ok(self.appended(shared, buffered, room))
    }

    fn appended(
        self: &Arc<Self>,
        shared: &Shared,
        mut buffered: MutexGuard<'_, Buffered>,
        room: SemaphorePermit<'_>,
    ) -> Seq {
        // The driver releases the room when the engine has taken the message.
        room.forget();
        buffered.last += 1;
        let seq = Seq(buffered.last);
        let wake = !std::mem::replace(&mut buffered.scheduled, true);
        drop(buffered);
        if wake {
            shared.schedule(Arc::clone(self));
        }
        seq
    }

    /// Takes everything out, in order.
    pub(crate) fn take(&self, into: &mut VecDeque<OutboxEntry>) {
        let mut buffered = self.lock();
        buffered.scheduled = false;
        buffered.seal();
        into.append(&mut buffered.entries);
    }

    /// Releases the room of messages that the engine has taken.
    pub(crate) fn release(&self, cost: usize) {
        self.room.add_permits(cost);
    }

    /// Records that the driver has opened the flow.
    pub(crate) fn opened(&self, flow: FlowId) {
        // The flow is set first, so that a sender that sees the outbox open finds it.
        let _ = self.flow.set(flow);
        if self.check().is_ok() {
            self.open.store(true, Ordering::Release);
        }
    }

    /// The flow of the engine, once it is open.
    pub(crate) fn flow(&self) -> Option<FlowId> {
        self.flow.get().copied()
    }

    /// Accepts no more messages, and fails the waiting senders. Messages that were accepted stay.
    pub(crate) fn refuse(&self, why: NotSent) {
        let mut buffered = self.lock();
        buffered.refused.get_or_insert(why);
        drop(buffered);
        self.open.store(false, Ordering::Release);
        self.room.close();
        self.large_permits.close();
    }

    /// Drops the unsent messages, and fails the receipts that wait for acknowledgements.
    pub(crate) fn close(&self) {
        let mut buffered = self.lock();
        buffered.seal();
        let dropped = std::mem::take(&mut buffered.entries);
        drop(buffered);
        drop(dropped);
        self.settlement.close();
    }

    /// Fails if the outbox refuses messages.
    pub(crate) fn check(&self) -> Result<(), NotSent> {
        match &self.lock().refused {
            Some(why) => Err(why.clone()),
            None => Ok(()),
        }
    }

    /// Why the node is closed, once it is.
    pub(crate) fn closed_reason(&self) -> ClosedReason {
        match self.check() {
            Err(NotSent::Closed(reason)) => reason,
            _ => ClosedReason::Shutdown,
        }
    }

    fn failure(&self) -> NotSent {
        self.check().err().unwrap_or(NotSent::Full)
    }

    fn lock(&self) -> MutexGuard<'_, Buffered> {
        // A panic while the lock is held can only have come from an allocation, which leaves the lists well-formed.
        self.buffered.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Counts a sender as waiting for a large payload's permit, until it is dropped.
struct LargeWaiter<'a> {
    outbox: &'a Arc<Outbox>,
    shared: &'a Shared,
}

impl LargeWaiter<'_> {
    /// Tells the driver that the set of waiting senders has changed.
    fn notify_driver(&self) -> Result<(), ClosedReason> {
        let outbox = Arc::clone(self.outbox);
        self.shared.submit(Command::AwaitLarge { outbox })
    }
}

impl Drop for LargeWaiter<'_> {
    fn drop(&mut self) {
        if self.outbox.large_waiters.fetch_sub(1, Ordering::AcqRel) == 1 {
            // A closed node need not be told.
            let _ = self.notify_driver();
        }
    }
}

impl Buffered {
    /// Closes the batch that is being built.
    fn seal(&mut self) {
        if let Some(batch) = self.builder.take() {
            let cost = std::mem::take(&mut self.builder_cost);
            self.entries.push_back(OutboxEntry {
                content: Content::Batch(batch),
                cost,
            });
        }
    }
}

/// The room that one message takes up; a large one takes all of it, but no more.
fn cost(payload_bytes: usize) -> u32 {
    (payload_bytes + MESSAGE_OVERHEAD_BYTES).min(CAPACITY_BYTES) as u32
}

/// The longest key.
const KEY_BYTES_MAX: usize = 256;
/// The capacity of an outbox: four full batches.
/// One can be built while others are sent, and QUIC gets enough at once to fill its sends to the kernel; with two batches these are only half full.
const CAPACITY_BYTES: usize = 4 * BATCH_BYTES_FULL;
/// What a message costs beyond its payload, so that empty messages are bounded too.
const MESSAGE_OVERHEAD_BYTES: usize = 8;
