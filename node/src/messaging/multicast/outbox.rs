//! [`Outbox`]: the messages that senders have handed over, until the driver takes them.
//!
//! Appending takes one lock, held for a copy of the payload, and no allocation.
//! The driver is woken when the outbox goes from empty to non-empty. Everything appended until it runs travels as one batch, so the load decides how large batches are.
//! A semaphore of bytes bounds the outbox. Its permits return when the engine has taken the batch, so a full window holds the senders back, in arrival order.
//! The driver narrows an outbox by raising the permits that a byte takes, so an empty outbox always has room for one message.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, MutexGuard, Weak};

use bytes::Bytes;
use rolecast_membership::{NodeId, RoleName};
use rolecast_protocol::{
    BATCH_BYTES_FULL, Batch, BatchBuilder, FlowId, Headers, LARGE_OPEN_MAX, Mode, SINGLE_BYTES_MIN,
    Seq, SlowMembers,
};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};

use super::opening::{Openings, Stage};
use super::receipt::Receipt;
use super::sequence::Sequence;
use crate::error::{ClosedReason, NotSent};
use crate::messaging::calls::CallSlot;
use crate::messaging::calls::request_all::Question;
use crate::messaging::large::upload::{Announcement, Upload};
use crate::messaging::role::Role;
use crate::node::driver::command::Command;
use crate::node::shared::Shared;
use crate::runtime::line::Line;
use crate::runtime::mutex::Mutex;

/// The way to the driver for all channels with one role, mode and policy. It outlives the engine's flows.
pub(crate) struct Outbox {
    pub(crate) role: Arc<Role>,
    pub(crate) mode: Mode,
    pub(crate) policy: SlowMembers,
    /// The node's shared state, through which commands reach the driver.
    node: Weak<Shared>,
    /// The senders that could not append their messages at once.
    pub(crate) line: Line,
    room: Semaphore,
    /// How many permits of the room a byte takes.
    weight: AtomicUsize,
    /// One permit for each large payload that may be in flight.
    large_permits: Arc<Semaphore>,
    /// How many senders wait for such a permit.
    large_waiters: AtomicUsize,
    /// Whether the stage is [`Stage::Open`] and messages are accepted, readable without the lock.
    open: AtomicBool,
    /// The slowest holder, while the window is full.
    slowest: Mutex<Option<NodeId>>,
    buffered: Mutex<Buffered>,
}

/// What the driver takes out of an outbox, in order.
pub(crate) struct OutboxEntry {
    pub(crate) content: Content,
    /// The room it takes up, to be released when the engine has taken it.
    pub(crate) cost: usize,
}

impl OutboxEntry {
    /// The memory that it holds.
    pub(crate) fn bytes(&self) -> usize {
        match &self.content {
            Content::Batch(batch) => batch.cost_bytes(),
            Content::RequestAll(request) => request.question.payload.bytes.len(),
            Content::Large(_) => 0,
        }
    }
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
    pub(crate) question: Question,
    pub(crate) slot: CallSlot,
}

struct Buffered {
    /// Why the outbox accepts no more messages, once it is closed.
    refused: Option<NotSent>,
    stage: Stage,
    /// The sequence that the next message joins, if it has begun.
    sequence: Option<Arc<Sequence>>,
    entries: VecDeque<OutboxEntry>,
    builder: BatchBuilder,
    /// The room that the messages in the builder take up.
    builder_cost: usize,
    /// The position of the message appended last.
    last: u64,
    /// Whether the driver knows that there is something to take.
    scheduled: bool,
    /// What the messages that came while there was no flow count for in [`Openings`].
    deferred_bytes: usize,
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
            node,
            line: Line::default(),
            room: Semaphore::new(CAPACITY_BYTES),
            weight: AtomicUsize::new(1),
            large_permits: Arc::new(Semaphore::new(LARGE_OPEN_MAX)),
            large_waiters: AtomicUsize::new(0),
            open: AtomicBool::new(false),
            slowest: Mutex::new(None),
            buffered: Mutex::new(Buffered {
                refused: None,
                stage: Stage::Unchecked,
                sequence: None,
                entries: VecDeque::new(),
                builder: BatchBuilder::new(),
                builder_cost: 0,
                last: 0,
                scheduled: false,
                deferred_bytes: 0,
            }),
        }
    }

    /// Whether the driver has opened the flow.
    #[inline]
    pub(crate) fn is_open(&self) -> bool {
        self.open.load(Ordering::Acquire)
    }

    pub(crate) fn has_default_options(&self) -> bool {
        self.mode == Mode::default() && self.policy == SlowMembers::default()
    }

    /// Whether it has a flow or is about to get one.
    pub(crate) fn needs_flow(&self) -> bool {
        let buffered = self.buffered.lock();
        buffered.scheduled || !matches!(buffered.stage, Stage::Unchecked | Stage::Idle)
    }

    /// Whether nothing is known that would prevent a flow, or earlier messages wait for one anyway.
    pub(super) fn can_wait_for_flow(&self) -> bool {
        let buffered = self.buffered.lock();
        match buffered.stage {
            Stage::Idle => true,
            Stage::Blocked(_) => buffered.scheduled,
            Stage::Unchecked | Stage::Opening | Stage::Open(_) => false,
        }
    }

    pub(crate) fn stage(&self) -> Stage {
        self.buffered.lock().stage.clone()
    }

    pub(crate) fn set_stage(&self, stage: Stage) {
        let mut buffered = self.buffered.lock();
        let is_open = matches!(stage, Stage::Open(_)) && buffered.refused.is_none();
        self.open.store(is_open, Ordering::Release);
        buffered.stage = stage;
    }

    /// Notes that the driver is asked to open the flow; returns false if that is not needed.
    pub(crate) fn begin_opening(&self) -> bool {
        let mut buffered = self.buffered.lock();
        let is_needed = matches!(buffered.stage, Stage::Unchecked | Stage::Idle);
        if is_needed {
            buffered.stage = Stage::Opening;
        }
        is_needed
    }

    /// The slowest holder of a full window, as the driver last reported it.
    pub(crate) fn slowest(&self) -> Option<NodeId> {
        *self.slowest.lock()
    }

    /// The driver reports the slowest holder of a full window.
    pub(crate) fn set_slowest(&self, slowest: Option<NodeId>) {
        *self.slowest.lock() = slowest;
    }

    /// Reserves room for a payload, without waiting.
    #[inline(always)]
    pub(crate) fn try_reserve(&self, payload_bytes: usize) -> Option<SemaphorePermit<'_>> {
        self.room.try_acquire_many(self.cost(payload_bytes)).ok()
    }

    /// Reserves room for a payload; waiters are served in order.
    pub(crate) async fn reserve(
        &self,
        payload_bytes: usize,
    ) -> Result<SemaphorePermit<'_>, NotSent> {
        match self.room.acquire_many(self.cost(payload_bytes)).await {
            Ok(permit) => Ok(permit),
            Err(_) => Err(self.failure()),
        }
    }

    /// Appends a message for which there is room.
    #[inline]
    pub(crate) fn push(
        self: &Arc<Self>,
        shared: &Shared,
        payload: &Bytes,
        key: &Bytes,
        headers: &Headers,
        room: SemaphorePermit<'_>,
    ) -> Result<Receipt, NotSent> {
        let (sequence, seq) = self.append(shared, payload, key, headers, room)?;
        Ok(Receipt::new(shared, sequence, seq))
    }

    /// As [`push`](Self::push), for a caller that makes the receipt where it is needed. Copying one from result to result slows small messages down.
    #[inline(always)]
    pub(crate) fn append(
        self: &Arc<Self>,
        shared: &Shared,
        payload: &Bytes,
        key: &Bytes,
        headers: &Headers,
        room: SemaphorePermit<'_>,
    ) -> Result<(Arc<Sequence>, Seq), NotSent> {
        let keeps_last = self.policy == SlowMembers::KeepLast;
        let key = keeps_last.then_some(key);
        let mut buffered = self.buffered.lock();
        if let Some(why) = &buffered.refused {
            return Err(why.clone());
        }
        if payload.len() >= SINGLE_BYTES_MIN {
            buffered.push_single(payload, key, headers, room.num_permits());
        } else {
            match key {
                Some(key) => buffered.builder.push_keyed(payload, key.clone()),
                None => buffered.builder.push(payload, None),
            }
            buffered.end_message(headers, room.num_permits());
        }
        Ok(self.appended(shared, buffered, room))
    }

    /// Appends a message of this role to a shared flow, in which there is room for it.
    pub(crate) fn append_named(
        self: &Arc<Self>,
        shared: &Shared,
        role: &RoleName,
        payload: &Bytes,
        headers: &Headers,
        room: SemaphorePermit<'_>,
    ) -> Result<(Arc<Sequence>, Seq), NotSent> {
        let mut buffered = self.buffered.lock();
        if let Some(why) = &buffered.refused {
            return Err(why.clone());
        }
        buffered.builder.push_named(role, payload);
        buffered.end_message(headers, room.num_permits());
        Ok(self.appended(shared, buffered, room))
    }

    /// Appends a request to all holders, for which there is room.
    pub(crate) fn push_request_all(
        self: &Arc<Self>,
        shared: &Shared,
        question: Question,
        slot: CallSlot,
        room: SemaphorePermit<'_>,
    ) -> Result<Receipt, NotSent> {
        let request = QueuedRequestAll { question, slot };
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
    ) -> Result<Receipt, NotSent> {
        let content = || Content::Large(Announcement(Arc::clone(upload)));
        self.push_alone(shared, content, room)
    }

    /// Appends an entry that is not part of a batch. `content` is called only if the outbox accepts it, since dropping an [`Announcement`] fails its upload.
    fn push_alone(
        self: &Arc<Self>,
        shared: &Shared,
        content: impl FnOnce() -> Content,
        room: SemaphorePermit<'_>,
    ) -> Result<Receipt, NotSent> {
        let mut buffered = self.buffered.lock();
        if let Some(why) = &buffered.refused {
            return Err(why.clone());
        }
        buffered.seal();
        buffered.entries.push_back(OutboxEntry {
            content: content(),
            cost: room.num_permits(),
        });
        let (sequence, seq) = self.appended(shared, buffered, room);
        Ok(Receipt::new(shared, sequence, seq))
    }

    #[inline]
    fn appended(
        self: &Arc<Self>,
        shared: &Shared,
        mut buffered: MutexGuard<'_, Buffered>,
        room: SemaphorePermit<'_>,
    ) -> (Arc<Sequence>, Seq) {
        if !self.is_open() {
            buffered.defer(&shared.openings, room.num_permits());
        }
        // The driver releases the room when the engine has taken the message.
        room.forget();
        buffered.last += 1;
        let sequence = self.sequence_of(&mut buffered);
        let seq = Seq(buffered.last);
        let wake = !std::mem::replace(&mut buffered.scheduled, true);
        drop(buffered);
        if wake {
            shared.schedule(Arc::clone(self));
        }
        (sequence, seq)
    }

    /// Takes everything out, in order.
    pub(crate) fn take(&self, openings: &Openings, into: &mut VecDeque<OutboxEntry>) {
        let mut buffered = self.buffered.lock();
        if buffered.deferred_bytes > 0 {
            openings.release(std::mem::take(&mut buffered.deferred_bytes));
        }
        buffered.scheduled = false;
        into.append(&mut buffered.entries);
        // An outbox that never has more than one batch thus allocates no queue.
        into.extend(buffered.take_batch());
    }

    /// Releases the room of messages that the engine has taken.
    pub(crate) fn release(&self, cost: usize) {
        self.room.add_permits(cost);
    }

    /// The memory of the messages that the driver has not taken.
    pub(crate) fn bytes(&self) -> usize {
        let buffered = self.buffered.lock();
        let sealed: usize = buffered.entries.iter().map(OutboxEntry::bytes).sum();
        sealed + buffered.builder.len_bytes()
    }

    /// How much of its room is in use, if that is less than a batch and further senders are about to add to it.
    pub(crate) fn filling_bytes(&self) -> Option<usize> {
        let used = || CAPACITY_BYTES - self.room.available_permits();
        let bytes = (!self.line.is_empty()).then(used);
        bytes.filter(|bytes| *bytes < BATCH_BYTES_FULL)
    }

    /// Limits what further messages may add up to: to its share among so many open flows, and to `bytes_max`.
    pub(crate) fn narrow(&self, flows: usize, bytes_max: usize) {
        let weight = CAPACITY_BYTES.div_ceil(bytes_max.max(1));
        let weight = weight.max(flows.div_ceil(FULL_OUTBOXES_MAX));
        self.weight.store(weight, Ordering::Relaxed);
    }

    /// The room that one message takes up; a large one takes all of it, but no more.
    #[inline]
    fn cost(&self, payload_bytes: usize) -> u32 {
        let weight = self.weight.load(Ordering::Relaxed);
        let cost = (payload_bytes + MESSAGE_OVERHEAD_BYTES).saturating_mul(weight);
        cost.min(CAPACITY_BYTES) as u32
    }

    /// The flow of the engine, while it is open.
    pub(crate) fn flow(&self) -> Option<FlowId> {
        match self.buffered.lock().stage {
            Stage::Open(flow) => Some(flow),
            _ => None,
        }
    }

    /// The sequence that the next message joins.
    pub(crate) fn sequence(&self) -> Arc<Sequence> {
        self.sequence_of(&mut self.buffered.lock())
    }

    #[inline]
    fn sequence_of(&self, buffered: &mut Buffered) -> Arc<Sequence> {
        let begin = || {
            let role = Arc::clone(&self.role);
            Arc::new(Sequence::new(
                role,
                self.mode.k_safe,
                self.policy,
                self.node.clone(),
            ))
        };
        Arc::clone(buffered.sequence.get_or_insert_with(begin))
    }

    /// Whether messages wait for the driver.
    pub(crate) fn has_messages(&self) -> bool {
        self.buffered.lock().scheduled
    }

    /// Ends the sequence, unless messages wait for the driver; returns whether it did. The next message needs another flow.
    pub(crate) fn end_sequence(&self) -> bool {
        let mut buffered = self.buffered.lock();
        if buffered.scheduled {
            return false;
        }
        self.open.store(false, Ordering::Release);
        buffered.stage = Stage::Idle;
        buffered.sequence = None;
        // A program may keep a channel for each of its users, and these would keep their last batches in memory.
        buffered.builder = BatchBuilder::new();
        buffered.entries = VecDeque::new();
        buffered.last = 0;
        self.weight.store(1, Ordering::Relaxed);
        true
    }

    /// Accepts no more messages, and fails the waiting senders. Messages that were accepted stay.
    pub(crate) fn refuse(&self, why: NotSent) {
        let mut buffered = self.buffered.lock();
        buffered.refused.get_or_insert(why);
        drop(buffered);
        self.open.store(false, Ordering::Release);
        self.room.close();
        self.large_permits.close();
    }

    /// Drops the unsent messages, and fails the receipts that wait for acknowledgements.
    pub(crate) fn close(&self) {
        let mut buffered = self.buffered.lock();
        buffered.seal();
        let dropped = std::mem::take(&mut buffered.entries);
        let sequence = buffered.sequence.clone();
        drop(buffered);
        drop(dropped);
        if let Some(sequence) = sequence {
            sequence.close(self.closed_reason());
        }
    }

    /// Fails if the outbox refuses messages.
    pub(crate) fn check(&self) -> Result<(), NotSent> {
        match &self.buffered.lock().refused {
            Some(why) => Err(why.clone()),
            None => Ok(()),
        }
    }

    /// Why the node is closed, once it is.
    fn closed_reason(&self) -> ClosedReason {
        match self.check() {
            Err(NotSent::Closed(reason)) => reason,
            _ => ClosedReason::Shutdown,
        }
    }

    fn failure(&self) -> NotSent {
        self.check().err().unwrap_or(NotSent::Full)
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
    #[inline(never)]
    fn defer(&mut self, openings: &Openings, cost: usize) {
        let bytes = cost + usize::from(self.deferred_bytes == 0) * OUTBOX_BYTES;
        self.deferred_bytes += bytes;
        openings.charge(bytes);
    }

    /// Completes the message that the builder got last.
    #[inline(always)]
    fn end_message(&mut self, headers: &Headers, cost: usize) {
        self.builder.set_headers(headers);
        self.builder_cost += cost;
        if self.builder.len_bytes() >= BATCH_BYTES_FULL {
            self.seal();
        }
    }

    /// Appends a message as a batch of its own, without copying its payload.
    #[inline(never)]
    fn push_single(
        &mut self,
        payload: &Bytes,
        key: Option<&Bytes>,
        headers: &Headers,
        cost: usize,
    ) {
        self.seal();
        let batch = Batch::single(payload.clone(), None).keyed(key.cloned().unwrap_or_default());
        let content = Content::Batch(batch.with_headers(headers.clone()));
        self.entries.push_back(OutboxEntry { content, cost });
    }

    /// Closes the batch that is being built.
    #[inline(never)]
    fn seal(&mut self) {
        if let Some(entry) = self.take_batch() {
            self.entries.push_back(entry);
        }
    }

    fn take_batch(&mut self) -> Option<OutboxEntry> {
        Some(OutboxEntry {
            content: Content::Batch(self.builder.take()?),
            cost: std::mem::take(&mut self.builder_cost),
        })
    }
}

/// The capacity of an outbox: four full batches.
/// One can be built while others are sent, and QUIC gets enough at once to fill its sends to the kernel; with two batches these are only half full.
const CAPACITY_BYTES: usize = 4 * BATCH_BYTES_FULL;
/// The outboxes of all open flows together hold as much as this many full ones.
const FULL_OUTBOXES_MAX: usize = 512;
/// The memory of an outbox without its messages, with its role and its sequence.
const OUTBOX_BYTES: usize = size_of::<Outbox>() + size_of::<Role>() + size_of::<Sequence>();
/// What a message costs beyond its payload, so that empty messages are bounded too.
const MESSAGE_OVERHEAD_BYTES: usize = 8;
