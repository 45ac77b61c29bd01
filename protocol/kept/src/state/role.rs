//! One role's messages, and each consumer's progress through them.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use rolecast_protocol::Filter;
use serde::{Deserialize, Serialize};

use super::ranges::Ranges;
use super::slots::{Slot, Slots};
use crate::command::{ConsumerSettings, DEFAULT_CONSUMER, Next};
use crate::message::{Kind, Properties};
use crate::query::{ConsumerStatus, Limit, Outcome};

const CONSUMERS_MAX: usize = 64;
const KEYS_MAX: usize = 100_000;
/// How many ranges of unfinished messages are remembered after they have gone.
const ENDS_MAX: usize = 1_024;
/// The memory for the reasons of one consumer's dead letters. Beyond it, a dead letter has [`NO_REASON`].
const REASON_BYTES_MAX: u64 = 16 << 20;
pub(crate) const NO_REASON: &str = "(no space for the reason)";

/// Which of a role's indexes a slot is in.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Table {
    Messages,
    /// The results of jobs, at the positions of their jobs.
    Results,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Role {
    pub(crate) next_position: u64,
    pub(crate) messages: Slots,
    pub(crate) results: Slots,
    /// The newest message of each key, which stays for its time to live.
    pub(super) keys: BTreeMap<Arc<str>, u64>,
    pub(super) keys_by_position: BTreeMap<u64, Arc<str>>,
    pub(super) key_bytes: u64,
    pub(crate) consumers: BTreeMap<String, Consumer>,
    pub(super) ends: Ends,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Consumer {
    pub(crate) settings: ConsumerSettings,
    pub(crate) filter: Filter,
    /// The messages that it has neither finished nor given up.
    pub(crate) pending: Ranges,
    /// Those of them that have had an attempt.
    pub(crate) progress: BTreeMap<u64, Progress>,
    pub(crate) dead: BTreeMap<u64, Dead>,
    reason_bytes: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Progress {
    /// The number of the last attempt.
    pub(crate) attempts: u32,
    /// How many attempts have failed. One that a change of leaders has cut off does not count.
    pub(crate) failures: u32,
    pub(crate) due_ms: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Dead {
    pub(crate) attempts: u32,
    pub(crate) reason: Box<str>,
}

/// Why messages went before they were finished.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum End {
    Expired,
    Purged,
    /// They were damaged, or a recovery has skipped their positions.
    Lost,
}

/// The last messages that went before they were finished. Any other message that has gone was taken.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Ends {
    /// The end of each range and its cause, by its start.
    ranges: BTreeMap<u64, (u64, End)>,
    /// Nothing is known of the other positions below this one.
    known_from: u64,
}

impl Role {
    pub(super) fn starting_at(position: u64) -> Self {
        let mut role = Role::default();
        (role.next_position, role.ends.known_from) = (position, position);
        role
    }

    pub(crate) fn table(&self, table: Table) -> &Slots {
        match table {
            Table::Messages => &self.messages,
            Table::Results => &self.results,
        }
    }

    pub(crate) fn table_mut(&mut self, table: Table) -> &mut Slots {
        match table {
            Table::Messages => &mut self.messages,
            Table::Results => &mut self.results,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.messages.count() + self.results.count() == 0 && self.consumers.is_empty()
    }

    /// Gives a message the next position.
    pub(super) fn store(&mut self, properties: &Properties<'_>, slot: Slot) -> Result<u64, Limit> {
        let key = properties.key;
        if !key.is_empty() && self.keys.len() >= KEYS_MAX && !self.keys.contains_key(key) {
            return Err(Limit::Keys);
        }
        if matches!(properties.kind, Kind::Job(_)) && !self.consumers.contains_key(DEFAULT_CONSUMER)
        {
            self.subscribe(DEFAULT_CONSUMER, ConsumerSettings::default())?;
        }
        let position = self.next_position;
        self.next_position = position.saturating_add(1);
        self.messages.insert(position, slot);
        let (mut headers, mut is_pending) = (None, false);
        for consumer in self.consumers.values_mut() {
            let filter = &consumer.filter;
            if filter.is_empty()
                || filter.accepts(headers.get_or_insert_with(|| properties.decoded_headers()))
            {
                consumer.pending.insert(position);
                is_pending = true;
            }
        }
        if !key.is_empty()
            && let Some(superseded) = self.set_key(key.into(), position)
        {
            self.release(superseded);
        }
        if !is_pending {
            self.release(position);
        }
        Ok(position)
    }

    /// Returns the position that had the key before.
    pub(super) fn set_key(&mut self, key: Arc<str>, position: u64) -> Option<u64> {
        let before = self.keys.insert(Arc::clone(&key), position);
        match before {
            Some(before) => drop(self.keys_by_position.remove(&before)),
            None => self.key_bytes += key.len() as u64,
        }
        self.keys_by_position.insert(position, key);
        before
    }

    pub(crate) fn last(&self, key: &str) -> Option<u64> {
        self.keys.get(key).copied()
    }

    pub(crate) fn key_count(&self) -> u64 {
        self.keys.len() as u64
    }

    /// Creates a consumer, which begins with all messages, or changes its settings.
    pub(super) fn subscribe(&mut self, name: &str, newer: ConsumerSettings) -> Result<(), Limit> {
        if !self.consumers.contains_key(name) {
            if self.consumers.len() >= CONSUMERS_MAX {
                return Err(Limit::Consumers);
            }
            let pending = self.positions();
            let consumer = Consumer {
                pending,
                ..Consumer::default()
            };
            self.consumers.insert(name.to_owned(), consumer);
        }
        if let Some(consumer) = self.consumers.get_mut(name) {
            consumer.configure(consumer.settings.updated(newer));
        }
        Ok(())
    }

    pub(super) fn positions(&self) -> Ranges {
        let slots = self.messages.from(0);
        slots.map(|(position, _)| position).collect()
    }

    /// Removes a consumer, and the messages that only it had left, unless it was the last one.
    pub(super) fn forget(&mut self, name: &str) -> bool {
        let Some(consumer) = self.consumers.remove(name) else {
            return false;
        };
        let positions = consumer.pending.ranges().flatten();
        for position in positions.chain(consumer.dead.keys().copied()) {
            self.release(position);
        }
        true
    }

    pub(super) fn begin(&mut self, name: &str, position: u64) {
        if let Some(consumer) = self.consumers.get_mut(name)
            && consumer.pending.contains(position)
        {
            let progress = consumer.progress.entry(position).or_default();
            progress.attempts = progress.attempts.saturating_add(1);
        }
    }

    /// Ends an attempt. `result` is the address of its result, if it has one.
    pub(super) fn settle(&mut self, name: &str, position: u64, next: Next, result: u64, now: u64) {
        let consumer = self.consumers.get_mut(name);
        let Some(consumer) = consumer.filter(|consumer| consumer.pending.contains(position)) else {
            return;
        };
        let mut progress = consumer.progress.remove(&position).unwrap_or_default();
        match next {
            Next::Done { result_bytes } => {
                consumer.pending.remove(position);
                if let Some(job) = self.messages.get(position).filter(|_| result_bytes > 0) {
                    let (address, bytes) = (result, result_bytes);
                    let slot = Slot {
                        address,
                        bytes,
                        ..job
                    };
                    self.results.insert(position, slot);
                }
                return self.release(position);
            }
            Next::Dead { reason } => {
                consumer.pending.remove(position);
                let fits = consumer.reason_bytes < REASON_BYTES_MAX;
                let reason = if fits { &reason } else { NO_REASON }.into();
                let attempts = progress.attempts;
                return consumer.bury(position, Dead { attempts, reason });
            }
            Next::Retry { pause_ms } => {
                progress.failures = progress.failures.saturating_add(1);
                progress.due_ms = now.saturating_add(pause_ms);
            }
            Next::Returned => progress.attempts = progress.attempts.saturating_sub(1),
        }
        if progress != Progress::default() {
            consumer.progress.insert(position, progress);
        }
    }

    /// Makes dead letters wait again, with all their attempts; returns how many.
    pub(super) fn revive(&mut self, only: Option<&str>, positions: &Range<u64>) -> u64 {
        let consumers = self.consumers.iter_mut();
        let mut count = 0;
        for (_, consumer) in consumers.filter(|(name, _)| only.is_none_or(|only| only == *name)) {
            let dead = consumer.dead.range(positions.start..).map(|(at, _)| *at);
            let dead: Vec<u64> = dead.take_while(|at| *at < positions.end).collect();
            for position in dead {
                let attempts = consumer.unbury(position).map_or(0, |dead| dead.attempts);
                let progress = Progress {
                    attempts,
                    ..Progress::default()
                };
                consumer.progress.insert(position, progress);
                consumer.pending.insert(position);
                count += 1;
            }
        }
        count
    }

    /// Removes a message if nothing holds it any more.
    fn release(&mut self, position: u64) {
        let holds = |consumer: &Consumer| {
            consumer.pending.contains(position) || consumer.dead.contains_key(&position)
        };
        let is_held = self.consumers.is_empty()
            || self.consumers.values().any(holds)
            || self.keys_by_position.contains_key(&position)
            || (self.messages.get(position)).is_none_or(|slot| slot.is_history);
        if !is_held {
            self.messages.remove(position);
        }
    }

    /// Removes a message, whatever holds it; returns whether there was one.
    pub(super) fn evict(&mut self, position: u64, end: End) -> bool {
        if self.messages.remove(position).is_none() {
            return false;
        }
        if let Some(key) = self.keys_by_position.remove(&position) {
            self.keys.remove(&key);
            self.key_bytes = self.key_bytes.saturating_sub(key.len() as u64);
        }
        let mut was_unfinished = self.consumers.is_empty();
        for consumer in self.consumers.values_mut() {
            consumer.progress.remove(&position);
            was_unfinished |= consumer.pending.remove(position);
            was_unfinished |= consumer.unbury(position).is_some();
        }
        if was_unfinished {
            self.ends.add(position..position.saturating_add(1), end);
        }
        true
    }

    /// Continues at a later position, and remembers that nothing is known of those between.
    pub(super) fn skip_to(&mut self, position: u64) {
        if position > self.next_position {
            self.ends.add(self.next_position..position, End::Lost);
            self.next_position = position;
        }
    }

    /// What became of a message, at all consumers or only at the default one. A result is not filled in.
    pub(crate) fn outcome(&self, position: u64, is_job: bool) -> Outcome {
        if self.messages.get(position).is_none() {
            let is_known = position < self.next_position;
            return match self.ends.of(position).filter(|_| is_known) {
                _ if is_job && self.results.get(position).is_some() => Outcome::Taken(None),
                Some(End::Expired) => Outcome::Expired,
                Some(End::Purged) => Outcome::Purged,
                None if is_known => Outcome::Taken(None),
                Some(End::Lost) | None => Outcome::Unknown,
            };
        }
        let consumers = self.consumers.iter();
        let consumers = consumers.filter(|(name, _)| !is_job || *name == DEFAULT_CONSUMER);
        let mut consumers = consumers.map(|(_, consumer)| consumer).peekable();
        let mut is_waiting = consumers.peek().is_none();
        for consumer in consumers {
            if let Some(Dead { attempts, reason }) = consumer.dead.get(&position) {
                let (attempts, reason) = (*attempts, reason.to_string());
                return Outcome::Dead { attempts, reason };
            }
            is_waiting |= consumer.pending.contains(position);
        }
        match is_waiting {
            true => Outcome::Waiting,
            false => Outcome::Taken(None),
        }
    }

    /// How many messages some consumer has not finished, and the first of them.
    pub(crate) fn waiting(&self) -> (u64, Option<u64>) {
        if self.consumers.is_empty() {
            let first = self.messages.from(0).next().map(|(position, _)| position);
            return (self.messages.count(), first);
        }
        let mut all = Ranges::default();
        let consumers = self.consumers.values();
        let ranges = consumers.flat_map(|consumer| consumer.pending.ranges());
        ranges.for_each(|range| all.insert_all(range));
        (all.count(), all.first_from(0))
    }

    pub(crate) fn age_ms(&self, position: Option<u64>, now_ms: u64) -> Option<u64> {
        Some(now_ms.saturating_sub(self.messages.get(position?)?.stored_ms))
    }

    pub(crate) fn consumer_statuses(&self, now_ms: u64) -> Vec<ConsumerStatus> {
        let status = |(name, consumer): (&String, &Consumer)| ConsumerStatus {
            name: name.clone(),
            waiting: consumer.pending.count(),
            dead: consumer.dead.len() as u64,
            oldest_ms: self.age_ms(consumer.pending.first_from(0), now_ms),
            settings: consumer.settings.clone(),
        };
        self.consumers.iter().map(status).collect()
    }

    /// About how much of a checkpoint it takes, rather more than less.
    pub(super) fn checkpoint_bytes(&self) -> u64 {
        let consumer = |consumer: &Consumer| {
            let entries = consumer.progress.len() + consumer.dead.len();
            let entries = (entries + consumer.pending.ranges().len()) as u64;
            512 + 20 * entries + consumer.reason_bytes
        };
        let slots = self.messages.count() + self.results.count();
        let entries = slots + (self.keys.len() + self.ends.ranges.len()) as u64;
        256 + 20 * entries + self.key_bytes + self.consumers.values().map(consumer).sum::<u64>()
    }
}

impl Consumer {
    pub(super) fn configure(&mut self, settings: ConsumerSettings) {
        self.filter = settings.filter().unwrap_or_default();
        self.settings = settings;
    }

    pub(super) fn bury(&mut self, position: u64, dead: Dead) {
        self.unbury(position);
        self.reason_bytes += dead.reason.len() as u64;
        self.dead.insert(position, dead);
    }

    fn unbury(&mut self, position: u64) -> Option<Dead> {
        let dead = self.dead.remove(&position)?;
        self.reason_bytes -= dead.reason.len() as u64;
        Some(dead)
    }
}

impl Ends {
    fn add(&mut self, positions: Range<u64>, end: End) {
        match self.ranges.range_mut(..positions.start).next_back() {
            Some((_, before)) if *before == (positions.start, end) => before.0 = positions.end,
            _ => drop(self.ranges.insert(positions.start, (positions.end, end))),
        }
        if self.ranges.len() > ENDS_MAX
            && let Some((_, (forgotten, _))) = self.ranges.pop_first()
        {
            self.known_from = self.known_from.max(forgotten);
        }
    }

    fn of(&self, position: u64) -> Option<End> {
        match self.ranges.range(..=position).next_back() {
            Some((_, &(until, end))) if position < until => Some(end),
            _ => (position < self.known_from).then_some(End::Lost),
        }
    }
}
