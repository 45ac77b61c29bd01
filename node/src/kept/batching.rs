//! The task that sends this node's kept messages.
//!
//! One numbered batch is in flight, and the messages that come meanwhile form the next one. So they are stored in the order in which they were sent.
//! A batch whose outcome is unknown is repeated unchanged, and the keepers store it once.
//!
//! A default timeout starts again whenever a batch is stored, and does not run while a long batch is on its way.

use std::collections::{BTreeMap, VecDeque};
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use rolecast_kept::{
    Annotation, BatchBuilder, Limit, Message, Query, Reply, StoreOptions, Stored, sender_id,
};
use rolecast_membership::RoleName;
use rolecast_protocol::TRANSFER_BYTES_MIN;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::time::Instant;

use super::KeptError;
use super::client::{Attempts, PAUSE, is_transient};
use super::live::{self, Confirmed};
use crate::error::NotSent;
use crate::node::layer::Core;
use crate::runtime::clock::deadline_in;
use crate::runtime::encode;
use crate::runtime::line::{Line, Turn};
use crate::runtime::timeout::Timeout;

/// The bytes of messages that may wait, and the overhead of each.
const WAITING_BYTES: usize = 16 << 20;
const MESSAGE_BYTES: usize = 256;
/// How long a batch is repeated while the store is full: space that was just freed takes a moment to be usable.
const FULL_FOR: Duration = Duration::from_millis(600);
/// How often a node logs that its ids evict others.
const EVICTIONS_LOGGED_EVERY: Duration = Duration::from_secs(600);

/// This node's messages that wait to be stored.
pub(super) struct Unsent {
    task: OnceLock<mpsc::UnboundedSender<Outgoing>>,
    room: Arc<Semaphore>,
    /// The senders that wait for room. A later message must not overtake them.
    line: Line,
    /// Rises whenever a batch is stored, and while a long batch is in flight for the first time.
    progress: AtomicU64,
}

/// Where a message is stored.
#[derive(Clone, Copy, Debug)]
pub(super) struct Placed {
    pub(super) position: u64,
    /// The time for the ticket of a job.
    pub(super) stored_ms: Option<u64>,
    pub(super) is_duplicate: bool,
    pub(super) has_evicted_id: bool,
    pub(super) replaced: u64,
}

struct Outgoing {
    role: RoleName,
    message: Message,
    options: StoreOptions,
    began: Instant,
    timeout: Timeout,
    deadline: Instant,
    /// `None` once its sender has an answer.
    done: Option<oneshot::Sender<Result<Placed, KeptError>>>,
    room: OwnedSemaphorePermit,
}

impl Default for Unsent {
    fn default() -> Self {
        Unsent {
            task: OnceLock::new(),
            room: Arc::new(Semaphore::new(WAITING_BYTES)),
            line: Line::default(),
            progress: AtomicU64::new(0),
        }
    }
}

/// Stores a message. It takes its place in the order when this is first polled.
pub(super) async fn store(
    core: &Core,
    role: RoleName,
    message: Message,
    options: StoreOptions,
    timeout: Timeout,
) -> Result<Placed, KeptError> {
    let unsent = &core.keepers().unsent;
    let began = Instant::now();
    let mut deadline = deadline_in(timeout.duration());
    let cost = (message.as_bytes().len() + MESSAGE_BYTES) as u32;
    let closed = || KeptError::from(NotSent::Closed(core.closed_reason()));
    let at_once = Arc::clone(&unsent.room).try_acquire_many_owned(cost);
    let (room, turn) = match at_once.ok().filter(|_| unsent.line.is_empty()) {
        Some(room) => (room, None),
        None => {
            let waited = unsent.wait_for_room_within(core, cost, timeout);
            let (room, turn) = Box::pin(waited).await.ok_or_else(backlog_error)?;
            deadline = deadline_in(timeout.after(began.elapsed()).duration());
            (room, Some(turn))
        }
    };
    let task = unsent.task.get_or_init(|| {
        let (sender, receiver) = mpsc::unbounded_channel();
        core.spawn_without_span(run(core.clone(), receiver));
        sender
    });
    let (done, placed) = oneshot::channel();
    let outgoing = Outgoing {
        role,
        message,
        options,
        began,
        timeout,
        deadline,
        done: Some(done),
        room,
    };
    task.send(outgoing).map_err(|_| closed())?;
    drop(turn);
    placed
        .await
        .unwrap_or_else(|_| Err(closed().into_unknown()))
}

impl Unsent {
    async fn wait_for_room_within(
        &self,
        core: &Core,
        cost: u32,
        timeout: Timeout,
    ) -> Option<(OwnedSemaphorePermit, Turn<'_>)> {
        let mut room = pin!(self.wait_for_room(core, cost));
        loop {
            let before = self.progress.load(Ordering::Relaxed);
            if let Some(room) = core
                .timeout_at(deadline_in(timeout.duration()), &mut room)
                .await
            {
                return room;
            }
            if matches!(timeout, Timeout::Total(_))
                || self.progress.load(Ordering::Relaxed) == before
            {
                return None;
            }
        }
    }

    async fn wait_for_room(
        &self,
        core: &Core,
        cost: u32,
    ) -> Option<(OwnedSemaphorePermit, Turn<'_>)> {
        let turn = self.line.enter(|time| core.pause(time)).await;
        let room = Arc::clone(&self.room).acquire_many_owned(cost);
        Some((turn.place().during(room).await.ok()?, turn))
    }
}

fn backlog_error() -> KeptError {
    KeptError::unavailable("earlier messages of this node are still waiting for them")
}

async fn run(core: Core, receiver: mpsc::UnboundedReceiver<Outgoing>) {
    let mut closed = core.watch_closed();
    let mut batcher = Batcher {
        sender: sender_id(core.id(), core.epoch()),
        core,
        number: 0,
        receiver,
        waiting: VecDeque::new(),
        stored_at: Instant::now(),
        refused_at: None,
        eviction_logged_at: None,
    };
    tokio::select! {
        biased;
        _ = closed.wait_for(|closed| *closed) => {}
        () = batcher.run() => {}
    }
}

struct Batcher {
    core: Core,
    sender: u64,
    number: u64,
    receiver: mpsc::UnboundedReceiver<Outgoing>,
    waiting: VecDeque<Outgoing>,
    /// When the last batch was stored.
    stored_at: Instant,
    /// When a message last failed because the store was full.
    refused_at: Option<Instant>,
    eviction_logged_at: Option<Instant>,
}

impl Batcher {
    async fn run(&mut self) {
        loop {
            if self.waiting.is_empty() {
                let Some(first) = self.receiver.recv().await else {
                    return;
                };
                self.waiting.push_back(first);
            }
            let batch = self.next_batch();
            // A worker may publish to a role to which the job's submitter has just subscribed.
            self.core.flush_subscriptions();
            self.send(batch).await;
        }
    }

    fn next_batch(&mut self) -> Vec<Outgoing> {
        self.receive();
        let mut batch: Vec<Outgoing> = Vec::new();
        let mut bytes = 0;
        while batch.len() < BatchBuilder::MESSAGES_MAX
            && let Some(mut next) = self.waiting.pop_front()
        {
            // An earlier message was refused as the store is full. A smaller one might fit, but would leave a gap in the sender's order.
            if Some(next.began) <= self.refused_at {
                next.fail_if_overdue(next.deadline, &KeptError::Full);
                continue;
            }
            bytes += next.message.as_bytes().len() + next.role.as_str().len();
            // A batch that reschedules jobs has one role, because the leader identifies its running jobs only by position.
            let needs_next_batch = |first: &Outgoing| {
                bytes > BatchBuilder::BYTES_MAX
                    || first.options != next.options
                    || next.options.reschedules && first.role != next.role
            };
            if batch.first().is_some_and(needs_next_batch) {
                self.waiting.push_front(next);
                break;
            }
            next.renew(self.stored_at);
            batch.push(next);
        }
        batch
    }

    fn receive(&mut self) {
        while let Ok(outgoing) = self.receiver.try_recv() {
            self.waiting.push_back(outgoing);
        }
    }

    /// Repeats a batch until each of its senders has an answer.
    async fn send(&mut self, mut batch: Vec<Outgoing>) {
        let mut attempts = Attempts::new();
        let mut query = Bytes::new();
        let mut full_until = None;
        let mut error = backlog_error();
        loop {
            if !attempts.is_unknown {
                // Fail messages that are about to time out. If they timed out in flight, their outcome would be unknown.
                let margin = if query.is_empty() {
                    Duration::ZERO
                } else {
                    PAUSE
                };
                let too_late = Instant::now() + margin;
                for message in &mut batch {
                    message.fail_if_overdue(too_late, &error);
                }
                batch.retain(Outgoing::is_awaited);
                query = self.encode(&batch);
            }
            let awaited = batch.iter().filter(|message| message.is_awaited());
            let Some(deadline) = awaited.map(|message| message.deadline).min() else {
                return;
            };
            attempts.awaits_transfer = query.len() >= TRANSFER_BYTES_MIN;
            let reply = if attempts.awaits_transfer {
                self.transfer(&mut attempts, &query, deadline, &mut batch)
                    .await
            } else {
                attempts.next(&self.core, &query, deadline).await
            };
            error = match reply {
                Ok(Reply::Stored(outcomes, added)) => {
                    return self.answer(batch, outcomes, padded(added));
                }
                Ok(Reply::FullWithRepeats(known, added)) => {
                    let times = padded(added).map(|added| added.stored_ms);
                    answer_repeats(&mut batch, known.into_iter().zip(times));
                    KeptError::Full
                }
                Ok(_) => KeptError::unexpected(),
                Err(error) => error,
            };
            if is_transient(&error) {
                // The next leader may have room.
                full_until = None;
            }
            let will_retry = is_transient(&error)
                || error == KeptError::Full
                    && Instant::now() < *full_until.get_or_insert(deadline_in(FULL_FOR));
            if error == KeptError::Full && !will_retry && batch.iter().any(Outgoing::is_awaited) {
                self.refused_at = Some(Instant::now());
            }
            let until = deadline_in(2 * PAUSE);
            let own = if attempts.is_unknown {
                error.clone().into_unknown()
            } else {
                error.clone()
            };
            for outgoing in &mut batch {
                outgoing.fail_if_overdue(if will_retry { until } else { outgoing.deadline }, &own);
            }
            self.fail_waiting(&error);
            if will_retry {
                self.core.pause(PAUSE).await;
            }
        }
    }

    /// Makes one try with a long batch, which may outlast `deadline`. Meanwhile, only the timeouts that users have set expire.
    async fn transfer(
        &mut self,
        attempts: &mut Attempts,
        query: &Bytes,
        deadline: Instant,
        batch: &mut [Outgoing],
    ) -> Result<Reply, KeptError> {
        let core = self.core.clone();
        let is_first = !attempts.is_unknown;
        let mut trying = Box::pin(attempts.next(&core, query, deadline));
        let reply = loop {
            if let Some(reply) = core.timeout_at(deadline_in(2 * PAUSE), &mut trying).await {
                break reply;
            }
            if is_first {
                core.keepers()
                    .unsent
                    .progress
                    .fetch_add(1, Ordering::Relaxed);
            }
            self.receive();
            let reason = "the keepers have not answered in time".to_owned();
            expire_total_timeouts(batch.iter_mut(), &KeptError::Unknown { reason });
            expire_total_timeouts(self.waiting.iter_mut(), &backlog_error());
        };
        drop(trying);
        let overtime = std::mem::take(&mut attempts.overtime);
        if reply.is_err() {
            for message in batch.iter_mut().chain(&mut self.waiting) {
                if let Timeout::Stall(timeout) = message.timeout {
                    message.renew(self.stored_at);
                    message.deadline = deadline_in(timeout).min(message.deadline + overtime);
                }
            }
        }
        reply
    }

    /// Fails the queued messages that would time out before the next try.
    fn fail_waiting(&mut self, error: &KeptError) {
        self.receive();
        let (error, until) = match error {
            KeptError::Full => (KeptError::Full, deadline_in(FULL_FOR)),
            KeptError::Unknown { reason } => {
                (KeptError::unavailable(reason), deadline_in(2 * PAUSE))
            }
            other if is_transient(other) => (other.clone(), deadline_in(2 * PAUSE)),
            _ => return,
        };
        for message in &mut self.waiting {
            message.renew(self.stored_at);
            message.fail_if_overdue(until, &error);
        }
        self.waiting.retain(Outgoing::is_awaited);
    }

    fn encode(&mut self, batch: &[Outgoing]) -> Bytes {
        let mut builder = BatchBuilder::default();
        for outgoing in batch {
            builder.push(&outgoing.role, &outgoing.message);
        }
        self.number += 1;
        encode(&Query::Store {
            sender: self.sender,
            number: self.number,
            batch: builder.finish(),
            // All messages of a batch have the same options.
            options: batch.first().map(|first| first.options).unwrap_or_default(),
        })
    }

    fn answer(
        &mut self,
        batch: Vec<Outgoing>,
        outcomes: Vec<Stored>,
        annotations: impl Iterator<Item = Annotation>,
    ) {
        self.stored_at = Instant::now();
        let unsent = &self.core.keepers().unsent;
        unsent.progress.fetch_add(1, Ordering::Relaxed);
        // The errors by role and group. The group is `None` if the whole role is refused.
        let mut refusals = BTreeMap::new();
        let mut for_listeners = Vec::new();
        let mut replies = Vec::with_capacity(batch.len());
        let outcomes = outcomes.into_iter().flat_map(results_per_message);
        for (outgoing, (outcome, added)) in batch.into_iter().zip(outcomes.zip(annotations)) {
            let outcome = outcome.map(|placed| Placed {
                stored_ms: added.stored_ms,
                replaced: added.replaced,
                ..placed
            });
            let role = outgoing.role;
            if outcome.is_ok_and(|placed| placed.has_evicted_id) {
                self.log_eviction(&role);
            }
            let result = outcome.map_err(|limit| {
                let error = match limit {
                    Limit::Bytes => KeptError::RoleFull { role: role.clone() },
                    other => KeptError::Limit {
                        reason: other.to_string(),
                    },
                };
                if limit == Limit::Bytes {
                    refusals.insert((role.clone(), None), error.clone());
                } else if let Some(group) = outgoing.message.properties().group() {
                    refusals.insert((role.clone(), Some(group.to_owned())), error.clone());
                }
                error
            });
            if let Ok(placed) = &result
                && !placed.is_duplicate
                && live::is_published_at_once(&outgoing.message)
            {
                for_listeners.push(Confirmed {
                    role,
                    position: placed.position,
                    message: outgoing.message,
                    _room: outgoing.room,
                });
            }
            replies.extend(outgoing.done.map(|done| (done, result)));
        }
        // This comes first, so that a shutdown right after a send waits for the listeners' copy.
        live::publish_confirmed(&self.core, for_listeners);
        for (done, result) in replies {
            // The sender may have gone.
            let _ = done.send(result);
        }
        if refusals.is_empty() {
            return;
        }
        // Fail the queued messages of those roles and groups too. Storing them would leave a gap in the sender's order.
        self.receive();
        self.waiting.retain_mut(|next| {
            let groups = [None, next.message.properties().group().map(str::to_owned)];
            let error = groups
                .into_iter()
                .find_map(|group| refusals.get(&(next.role.clone(), group)));
            error
                .inspect(|error| next.fail_if_overdue(next.deadline, error))
                .is_none()
        });
    }

    fn log_eviction(&mut self, role: &RoleName) {
        if self
            .eviction_logged_at
            .is_none_or(|at| at.elapsed() >= EVICTIONS_LOGGED_EVERY)
        {
            self.eviction_logged_at = Some(Instant::now());
            tracing::warn!(
                target: "rolecast::kept::ids",
                %role,
                "the keepers hold as many ids as they can, and forget this role's oldest ones before 24 hours are over: a message that is sent again with such an id is stored twice; a higher `--store-max` raises the limit"
            );
        }
    }
}

impl Outgoing {
    /// Counts a default timeout from this moment of progress, unless it counts from a later one.
    fn renew(&mut self, advanced_at: Instant) {
        if let Timeout::Stall(timeout) = self.timeout {
            self.deadline = self.deadline.max(advanced_at + timeout);
        }
    }

    /// Fails the message if its deadline is at or before `time`, or if its sender has stopped waiting.
    fn fail_if_overdue(&mut self, time: Instant, error: &KeptError) {
        let is_over = self.deadline <= time;
        if let Some(done) = self.done.take_if(|done| is_over || done.is_closed()) {
            // The sender may have gone.
            let _ = done.send(Err(error.clone()));
        }
    }

    fn is_awaited(&self) -> bool {
        self.done.is_some()
    }
}

fn expire_total_timeouts<'a>(messages: impl Iterator<Item = &'a mut Outgoing>, error: &KeptError) {
    // A try that ends at the deadline by itself knows the reason better.
    let Some(overdue_at) = Instant::now().checked_sub(PAUSE) else {
        return;
    };
    for message in messages.filter(|message| matches!(message.timeout, Timeout::Total(_))) {
        message.fail_if_overdue(overdue_at, error);
    }
}

/// The annotations of a reply, and blank ones for all further messages.
fn padded(annotations: Vec<Annotation>) -> impl Iterator<Item = Annotation> {
    annotations
        .into_iter()
        .chain(std::iter::repeat(Annotation::default()))
}

/// Answers the senders of the messages that were stored before. `known` has the position and the time of each.
fn answer_repeats(batch: &mut [Outgoing], known: impl Iterator<Item = (Option<u64>, Option<u64>)>) {
    for (outgoing, (position, stored_ms)) in batch.iter_mut().zip(known) {
        if let Some(position) = position
            && let Some(done) = outgoing.done.take()
        {
            // The sender may have gone.
            let _ = done.send(Ok(Placed {
                position,
                stored_ms,
                is_duplicate: true,
                has_evicted_id: false,
                replaced: 0,
            }));
        }
    }
}

/// Expands an outcome, which may cover a range of messages, into one result for each message.
fn results_per_message(outcome: Stored) -> impl Iterator<Item = Result<Placed, Limit>> {
    let is_duplicate = matches!(outcome, Stored::Duplicate(_));
    let has_evicted_id = matches!(outcome, Stored::Evicting(_));
    let (positions, limit) = match outcome {
        Stored::At(positions) | Stored::Evicting(positions) => (positions, None),
        Stored::Duplicate(position) => (position..position.saturating_add(1), None),
        Stored::Refused(limit) => (0..0, Some(limit)),
    };
    let placed = positions.map(move |position| {
        Ok(Placed {
            position,
            stored_ms: None,
            is_duplicate,
            has_evicted_id,
            replaced: 0,
        })
    });
    placed.chain(limit.map(Err))
}
