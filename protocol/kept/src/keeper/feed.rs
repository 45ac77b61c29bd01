//! Which message a consumer gets next.
//!
//! The leader commits that an attempt begins before a worker sees the message, so the numbers of attempts rise across any crash.
//! It then commits how the attempt has ended. The driver does the rest, as a client of the consumer's queue.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::Duration;

use bytes::Bytes;
use rand::RngExt as _;
use rolecast_membership::{NodeId, RoleName};
use rolecast_queue::BackOff;
use rolecast_quorum::{LogIndex, SEATS_MAX};

use super::Output;
use super::leading::{Lead, Proposal, message_id};
use crate::command::{Command, Conditions, ConsumerId, DEFAULT_CONSUMER, Next, Settled};
use crate::message::{JobOptions, Kind, Message, PAYLOAD_BYTES_MAX, Properties};
use crate::state::consumer::NO_REASON;
use crate::store::Store;

const DEFAULT_ATTEMPTS: u32 = 3;
const DEFAULT_PAUSES: std::ops::Range<Duration> = Duration::from_secs(1)..Duration::from_secs(600);
/// The size at which a consumer gets no more messages until some are settled.
const DELIVERED_BYTES_MAX: usize = 32 << 20;
/// How many messages one turn looks at for one consumer, and how many bytes it reads or writes.
const TURN_MESSAGES: usize = 4_096;
const TURN_BYTES: usize = 1 << 20;
/// The pause before an unreadable message is read again.
const UNREADABLE_PAUSE_MS: u64 = 500;
const REASON_BYTES_MAX: usize = 1_024;

/// A message to be offered to a consumer's workers.
#[derive(Clone, Debug)]
pub struct Delivery {
    /// Its position.
    pub position: u64,
    /// The number of this attempt, from 1.
    pub attempt: u32,
    /// Whether a failure makes it a dead letter.
    pub is_last: bool,
    /// How long it has left to live.
    pub left_ms: u64,
    /// The message.
    pub message: Message,
    /// A number for the store's era, and one that is larger for each later leader in that era.
    pub fence: (u64, u64),
}

/// The end of a [`Delivery`].
#[derive(Clone, Debug)]
pub struct Attempted {
    /// The message's position.
    pub position: u64,
    /// The number of the attempt.
    pub attempt: u32,
    /// How it has ended.
    pub verdict: Verdict,
}

/// How an attempt has ended.
#[derive(Clone, Debug)]
pub enum Verdict {
    /// A worker has done it, with this result.
    Done(NodeId, Bytes),
    /// It has failed, and is retried after a pause.
    Failed(String),
    /// Its worker has gone, and it is retried at once.
    Lost(String),
    /// It has failed, and is not retried.
    Rejected(String),
    /// No worker has seen it.
    Returned,
}

/// The leader's state for one consumer.
#[derive(Default)]
pub(super) struct Feed {
    /// The last index of the log when it was created.
    since: LogIndex,
    wanted: usize,
    /// Every pending message below this position is in `later` or in `taken`, or waits for a filter in reserve.
    cursor: u64,
    /// The filters in reserve, as of the last selection.
    reserved: BTreeSet<Conditions>,
    /// The position after the last message that waits for one of them. An in-order consumer looks no further back.
    reserved_until: u64,
    /// The messages that are not due yet, by that time.
    later: BTreeSet<(u64, u64)>,
    taken: BTreeMap<u64, Taken>,
    /// How many of those are for workers, and their size.
    delivered: usize,
    delivered_bytes: usize,
    /// The ends that are not proposed yet, with their results.
    settled: Vec<(Settled, Option<Message>)>,
    result_bytes: usize,
}

/// A message between its selection and the commit of its end.
struct Taken {
    /// 0 for a message that the filter leaves out.
    bytes: usize,
    /// The attempt, while the driver has it.
    attempt: Option<u32>,
    job: Option<JobOptions>,
}

/// A message whose attempt waits for its commit.
pub(super) struct Fetched(u64, Message);

/// What selecting has found.
#[derive(Default)]
struct Selection {
    fetched: Vec<Fetched>,
    due_ms: Option<u64>,
    is_unfinished: bool,
}

impl Lead<'_> {
    pub(super) fn want(&mut self, consumer: &ConsumerId, count: usize) {
        if let Some(feed) = self.leading.feeds.get_mut(consumer) {
            feed.wanted = count;
            self.leading.changed.insert(consumer.role.clone());
        }
    }

    /// Proposes what a role's consumers have finished, and what they get next.
    pub(super) fn feed(&mut self, role: &RoleName) -> io::Result<()> {
        let consumers = self.store.state.roles.get(role).into_iter();
        let names: Vec<String> = consumers
            .flat_map(|role| role.consumers.keys().cloned())
            .collect();
        for name in names {
            let role = role.clone();
            let id = ConsumerId { role, name };
            let mut feed = self.leading.feeds.remove(&id).unwrap_or_else(|| {
                self.outputs.push_back(Output::Feed(id.clone()));
                Feed {
                    since: self.replica.last_index(),
                    ..Feed::default()
                }
            });
            if !self.is_being_entered(&id) {
                self.begin(&id, &mut feed)?;
            }
            self.propose_ends(&id, &mut feed)?;
            self.leading.feeds.insert(id, feed);
        }
        Ok(())
    }

    fn begin(&mut self, id: &ConsumerId, feed: &mut Feed) -> io::Result<()> {
        let now_ms = self.now_ms();
        let selection = feed.select(id, self.store, now_ms);
        let due = [self.leading.due_ms, selection.due_ms];
        self.leading.due_ms = due.into_iter().flatten().min();
        let positions: Vec<u64> = selection.fetched.iter().map(|fetched| fetched.0).collect();
        let command = Command::Begin(id.clone(), positions.clone());
        let proposal = Proposal::Begin(id.clone(), selection.fetched);
        if !positions.is_empty() && !self.propose(&command, &[], proposal)? {
            // The next tick tries again.
            for position in positions {
                feed.release(position, now_ms);
            }
        } else if selection.is_unfinished {
            self.leading.changed.insert(id.role.clone());
        }
        Ok(())
    }

    pub(super) fn on_begun(&mut self, id: ConsumerId, fetched: Vec<Fetched>) {
        let now_ms = self.now_ms();
        let mut deliveries = Vec::new();
        let term = self.leading.term;
        let leadership = term
            .number
            .saturating_mul(SEATS_MAX.into())
            .saturating_add(term.voter as u64);
        let fence = (self.era(), leadership);
        let feed = self.leading.feeds.get_mut(&id);
        let (Some(feed), Some((role, consumer))) = (feed, self.store.state.consumer(&id)) else {
            return;
        };
        for Fetched(position, message) in fetched {
            let found = consumer
                .progress
                .get(&position)
                .zip(role.messages.get(position));
            let (Some((progress, slot)), Some(taken)) = (found, feed.taken.get_mut(&position))
            else {
                feed.release(position, now_ms);
                self.leading.changed.insert(id.role.clone());
                continue;
            };
            taken.attempt = Some(progress.attempts);
            let attempts = taken
                .job
                .and_then(|job| job.attempts)
                .or(consumer.settings.attempts);
            deliveries.push(Delivery {
                position,
                attempt: progress.attempts,
                is_last: progress.failures.saturating_add(1)
                    >= attempts.unwrap_or(DEFAULT_ATTEMPTS),
                left_ms: slot.expires_ms.saturating_sub(now_ms),
                message,
                fence,
            });
        }
        self.outputs.push_back(Output::Deliver(id, deliveries));
    }

    pub(super) fn settle(&mut self, id: &ConsumerId, attempted: Attempted) {
        let position = attempted.position;
        let attempts = attempted.attempt;
        let feed = self.leading.feeds.get_mut(id);
        let (Some(feed), Some((_, consumer))) = (feed, self.store.state.consumer(id)) else {
            return;
        };
        let taken = feed.taken.get_mut(&position);
        let Some(taken) = taken.filter(|taken| taken.attempt == Some(attempts)) else {
            return;
        };
        taken.attempt = None;
        let job = taken.job.unwrap_or_default();
        let settings = &consumer.settings;
        let failures = consumer
            .progress
            .get(&position)
            .map_or(0, |progress| progress.failures)
            .saturating_add(1);
        let is_last = failures
            >= job
                .attempts
                .or(settings.attempts)
                .unwrap_or(DEFAULT_ATTEMPTS);
        // At the limit, an end must not need more space than its message frees.
        let room = usize::try_from(self.store.room_bytes()).unwrap_or(usize::MAX);
        let room = room.saturating_sub(feed.result_bytes);
        let mut result = None;
        let next = match attempted.verdict {
            Verdict::Done(worker, payload) => {
                let is_wanted = taken.job.is_some() && id.name == DEFAULT_CONSUMER;
                result =
                    is_wanted.then(|| result_of(worker, attempts, &payload, room.max(taken.bytes)));
                let result_bytes = result
                    .as_ref()
                    .map_or(0, |result| result.as_bytes().len() as u32);
                Next::Done { result_bytes }
            }
            Verdict::Returned => Next::Returned,
            Verdict::Lost(_) if !is_last => Next::Retry { pause_ms: 0 },
            Verdict::Failed(_) if !is_last => {
                let back_off = job.back_off.or(settings.back_off);
                let back_off = back_off.unwrap_or(BackOff::doubling(DEFAULT_PAUSES));
                let pause_ms = back_off.pause(failures, self.rng.random()).as_millis() as u64;
                Next::Retry { pause_ms }
            }
            Verdict::Failed(reason) | Verdict::Lost(reason) | Verdict::Rejected(reason) => {
                let fits = |end: &usize| reason.is_char_boundary(*end);
                let end = (0..=reason.len().min(REASON_BYTES_MAX)).rfind(fits);
                let reason = if room > REASON_BYTES_MAX {
                    reason[..end.unwrap_or(0)].to_owned()
                } else {
                    NO_REASON.to_owned()
                };
                Next::Dead { reason }
            }
        };
        feed.result_bytes += result.as_ref().map_or(0, |result| result.as_bytes().len());
        feed.settled.push((Settled { position, next }, result));
        self.leading.changed.insert(id.role.clone());
    }

    fn propose_ends(&mut self, id: &ConsumerId, feed: &mut Feed) -> io::Result<()> {
        while !feed.settled.is_empty() {
            let mut ends = Vec::new();
            let mut results = Vec::new();
            for (end, result) in feed.settled.iter().take(TURN_MESSAGES / 4) {
                ends.push(end.clone());
                results.extend_from_slice(result.as_ref().map_or(&[], Message::as_bytes));
                if results.len() >= TURN_BYTES {
                    break;
                }
            }
            let positions: Vec<u64> = ends.iter().map(|end| end.position).collect();
            let count = ends.len();
            let proposal = Proposal::Settle(id.clone(), positions);
            if !self.propose(&Command::Settle(id.clone(), ends), &results, proposal)? {
                break;
            }
            feed.settled.drain(..count);
            feed.result_bytes -= results.len();
        }
        Ok(())
    }

    pub(super) fn on_settled(&mut self, id: &ConsumerId, positions: &[u64]) {
        let consumer = self.store.state.consumer(id);
        if let (Some(feed), Some((_, consumer))) = (self.leading.feeds.get_mut(id), consumer) {
            for &position in positions {
                if consumer.pending.contains(position) {
                    feed.release(position, 0);
                } else {
                    feed.forget(position);
                }
            }
        }
        self.leading.changed.insert(id.role.clone());
    }

    /// Makes a role's feeds look at all messages again, after consumers or messages have come or gone.
    pub(super) fn start_over(&mut self, role: &RoleName) {
        let feeds = self.leading.feeds.iter_mut();
        for (_, feed) in feeds.filter(|(id, _)| id.role == *role) {
            feed.start_over();
        }
        self.recall(Some(role));
        self.leading.changed.insert(role.clone());
    }

    /// Ends the feeds of the queues that the state has forgotten to make room for other roles.
    pub(super) fn retire_orphans(&mut self) {
        self.leading.feeds.retain(|id, _| {
            let exists = self.store.state.consumer(id).is_some();
            if !exists {
                self.outputs.push_back(Output::Retire(id.clone()));
            }
            exists
        });
    }

    /// Recalls what was selected under a consumer's former settings.
    pub(super) fn recall_all(&mut self, id: &ConsumerId) {
        let taken = self
            .leading
            .feeds
            .get(id)
            .into_iter()
            .flat_map(|feed| &feed.taken);
        let delivered = taken.filter(|(_, taken)| taken.attempt.is_some());
        self.outputs
            .extend(delivered.map(|(at, _)| Output::Recall(id.clone(), *at)));
    }

    /// Recalls the deliveries whose messages have gone.
    pub(super) fn recall(&mut self, only: Option<&RoleName>) {
        let feeds = self.leading.feeds.iter();
        for (id, feed) in feeds.filter(|(id, _)| only.is_none_or(|only| *only == id.role)) {
            let pending = self
                .store
                .state
                .consumer(id)
                .map(|(_, consumer)| &consumer.pending);
            for (&position, taken) in &feed.taken {
                if taken.attempt.is_some()
                    && !pending.is_some_and(|pending| pending.contains(position))
                {
                    self.outputs.push_back(Output::Recall(id.clone(), position));
                }
            }
        }
    }
}

impl Feed {
    /// Whether an entry is its own, and not that of a consumer with the same name that was forgotten.
    pub(super) fn has_proposed(&self, index: LogIndex) -> bool {
        index > self.since
    }

    fn start_over(&mut self) {
        self.cursor = 0;
        self.reserved_until = 0;
        self.later.clear();
    }

    /// Looks at all messages again if a filter has left the reserve.
    fn follow_reserve(&mut self, id: &ConsumerId, store: &Store) {
        let Some((_, consumer)) = store.state.consumer(id) else {
            return;
        };
        let reserved = consumer.reserved.iter();
        let reserved = reserved.map(|one| one.conditions.clone()).collect();
        if !std::mem::replace(&mut self.reserved, reserved).is_subset(&self.reserved) {
            self.start_over();
        }
    }

    /// Reads the messages that are due, as many as are wanted. Those that the filter leaves out are settled at once.
    fn select(&mut self, id: &ConsumerId, store: &mut Store, now_ms: u64) -> Selection {
        self.follow_reserve(id, store);
        let mut selection = Selection::default();
        let mut read_bytes = 0;
        let first_in_order = self.reserved_until;
        let mut in_order_from = first_in_order;
        for _ in 0..TURN_MESSAGES {
            let Some((role, consumer)) = store.state.consumer(id) else {
                return selection;
            };
            let is_in_order = consumer.settings.is_in_order == Some(true);
            let wanted = self.wanted.min(if is_in_order { 1 } else { usize::MAX });
            if self.delivered >= wanted || self.delivered_bytes >= DELIVERED_BYTES_MAX {
                return selection;
            }
            if is_in_order {
                (self.cursor, self.later) = Default::default();
            }
            let cursor = if is_in_order {
                &mut in_order_from
            } else {
                &mut self.cursor
            };
            let position = match self.later.first() {
                Some(&(due_ms, position)) if due_ms <= now_ms => {
                    self.later.pop_first();
                    position
                }
                later => {
                    let Some(position) = consumer.pending.first_from(*cursor) else {
                        selection.due_ms = later.map(|later| later.0);
                        return selection;
                    };
                    *cursor = position + 1;
                    position
                }
            };
            let slot = role
                .messages
                .get(position)
                .filter(|slot| slot.expires_ms > now_ms);
            let is_open =
                consumer.pending.contains(position) && !self.taken.contains_key(&position);
            let Some(slot) = slot.filter(|_| is_open) else {
                continue;
            };
            let retry_ms = consumer
                .progress
                .get(&position)
                .map_or(0, |progress| progress.due_ms);
            let due_ms = slot.due_ms.max(retry_ms);
            let message = (due_ms <= now_ms).then(|| store.read(&message_id(&id.role, position)));
            let due_ms = match message {
                Some(Ok(message)) => {
                    read_bytes += message.as_bytes().len();
                    self.take(id, store, Fetched(position, message), &mut selection);
                    if read_bytes < TURN_BYTES {
                        continue;
                    } else {
                        break;
                    }
                }
                Some(Err(_)) => now_ms + UNREADABLE_PAUSE_MS,
                None => due_ms,
            };
            if is_in_order {
                selection.due_ms = Some(due_ms);
                return selection;
            }
            self.later.insert((due_ms, position));
        }
        // In order, the next turn would look at the same messages until their ends are committed.
        selection.is_unfinished =
            in_order_from == first_in_order || self.reserved_until > first_in_order;
        selection
    }

    fn take(
        &mut self,
        id: &ConsumerId,
        store: &Store,
        fetched: Fetched,
        selection: &mut Selection,
    ) {
        let position = fetched.0;
        let message = &fetched.1;
        let Some((_, consumer)) = store.state.consumer(id) else {
            return;
        };
        let is_wanted = consumer.filter.is_empty() || consumer.filter.accepts(&message.headers());
        if !is_wanted && consumer.reserves(&message.headers()) {
            self.reserved_until = self.reserved_until.max(position + 1);
            return;
        }
        let taken = Taken {
            bytes: if is_wanted {
                message.as_bytes().len()
            } else {
                0
            },
            attempt: None,
            job: match message.properties().kind {
                Kind::Job(options) => Some(options),
                _ => None,
            },
        };
        self.delivered += usize::from(is_wanted);
        self.delivered_bytes += taken.bytes;
        self.taken.insert(position, taken);
        let next = Next::Done { result_bytes: 0 };
        if is_wanted {
            selection.fetched.push(fetched);
        } else {
            self.settled.push((Settled { position, next }, None));
        }
    }

    /// Makes a taken message wait again.
    fn release(&mut self, position: u64, due_ms: u64) {
        self.forget(position);
        self.later.insert((due_ms, position));
    }

    fn forget(&mut self, position: u64) {
        if let Some(taken) = self.taken.remove(&position) {
            self.delivered -= usize::from(taken.bytes > 0);
            self.delivered_bytes -= taken.bytes;
        }
    }
}

/// The result of a job, without its payload if that takes more than `room`.
fn result_of(worker: NodeId, attempts: u32, payload: &[u8], room: usize) -> Message {
    let is_dropped = payload.len() > room.min(PAYLOAD_BYTES_MAX);
    let properties = Properties {
        origin: worker,
        kind: Kind::Result {
            attempts,
            is_dropped,
        },
        ttl_ms: 0,
        delay_ms: 0,
        id: "",
        key: "",
        headers: "",
    };
    Message::new(&properties, if is_dropped { &[] } else { payload })
}
