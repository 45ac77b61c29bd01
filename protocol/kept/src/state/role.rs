//! One role's messages, and each consumer's progress through them.

use std::collections::BTreeMap;
use std::ops::Range;

use rolecast_membership::NodeId;
use serde::{Deserialize, Serialize};

use super::consumer::{Consumer, Dead, NO_REASON, Setback};
use super::keys::{self, Keys};
use super::ranges::Ranges;
use super::slots::{Slot, Slots};
use crate::command::{DEFAULT_CONSUMER, Format, Next};
use crate::message::{Kind, Properties};
use crate::query::{ConsumerStatus, JobCounts, Limit, Outcome};

const CONSUMERS_MAX: usize = 64;
/// How many ranges of unfinished messages are remembered after they have gone.
const ENDS_MAX: usize = 1_024;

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
    pub(super) keys: Keys,
    /// Boxed, because a map allocates room for eleven at once, and most roles have one or none.
    pub(crate) consumers: BTreeMap<String, Box<Consumer>>,
    pub(super) ends: Ends,
    /// No message is stored while the role has this many bytes.
    pub(crate) bytes_max: Option<u64>,
    /// Whether finished messages stay, for the consumers that a restore may have forgotten.
    pub(super) is_holding: bool,
    /// The tags of the messages that have any. Empty in format 1.
    pub(super) tags: BTreeMap<u64, Tags>,
    /// It is no part of the replicated state.
    pub(crate) removed: Removed,
}

/// What decides when a message is delivered, besides its position and its delay.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Tags {
    pub(crate) priority: u8,
    /// The hash of its group. Two groups with one hash are served as one.
    pub(crate) group: Option<u64>,
}

/// The unfinished messages that have gone since the leader last looked.
#[derive(Clone, Debug, Default)]
pub(crate) struct Removed {
    pub(crate) all: Ranges,
    /// Those that a worker should stop working on.
    pub(crate) cancelled: Ranges,
}

/// What a message does to the earlier ones with its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Earlier {
    /// They stay until they are finished. Format 1 does not track them.
    Untracked,
    Tracked,
    Removed,
}

/// Why messages went before they were finished.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum End {
    Expired,
    Purged,
    /// They were damaged, or a recovery has skipped their positions.
    Lost,
    /// As `Expired`, for a job that was done but had not been finished by another consumer. Not in format 1.
    DoneAndExpired,
    /// The same for `Purged`.
    DoneAndPurged,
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
        let mut role = Role {
            next_position: position,
            ..Role::default()
        };
        role.ends.known_from = position;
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
        !self.has_content() && self.consumers.is_empty()
    }

    /// Whether it is empty but for a consumer that only its jobs have created. Its next job would create that again.
    pub(super) fn is_idle_queue(&self) -> bool {
        let mut consumers = self.consumers.iter();
        let is_implicit = consumers.all(|(name, consumer)| consumer.is_implicit(name));
        !self.has_content() && is_implicit
    }

    fn has_content(&self) -> bool {
        self.messages.count() + self.results.count() > 0 || self.bytes_max.is_some()
    }

    /// The size of its messages and results.
    pub(crate) fn bytes(&self) -> u64 {
        self.messages.bytes() + self.results.bytes()
    }

    /// Gives a message the next position.
    pub(super) fn store(
        &mut self,
        properties: &Properties<'_>,
        slot: Slot,
        earlier: Earlier,
    ) -> Result<u64, Limit> {
        if self.is_holding && self.is_full_without(&[]) {
            self.end_hold();
        }
        let key = Some(properties.key).filter(|key| !key.is_empty());
        let replaced = key.filter(|_| earlier == Earlier::Removed);
        let replaced = replaced.map_or_else(Vec::new, |key| self.keys.positions_of(key));
        if key.is_some_and(|key| !self.keys.has_room_for(key)) {
            return Err(Limit::Keys);
        }
        if self.is_full_without(&replaced) {
            return Err(Limit::Bytes);
        }
        if matches!(properties.kind, Kind::Job(_)) {
            self.consumer_or_new(DEFAULT_CONSUMER, 0)?;
        }
        for position in replaced {
            self.evict(position, End::Purged, Format::V2);
        }
        let position = self.next_position;
        self.next_position = position.saturating_add(1);
        self.messages.insert(position, slot);
        let tags = Tags {
            priority: properties.job_options().map_or(0, |job| job.priority),
            group: properties.group().map(keys::hash),
        };
        if earlier != Earlier::Untracked && tags != Tags::default() {
            self.tags.insert(position, tags);
        }
        let mut is_pending = self.offer(position, properties);
        if earlier != Earlier::Untracked && properties.job_options().is_some() {
            is_pending |= self.offer_job(position);
        }
        if let Some(key) = key
            && let Some(superseded) = self.keys.set_newest(key.into(), position)
        {
            self.release(superseded);
            if earlier != Earlier::Untracked && self.messages.get(superseded).is_some() {
                self.keys.add_earlier(superseded, keys::hash(key));
            }
        }
        if !is_pending {
            self.release(position);
        }
        Ok(position)
    }

    /// Whether it would be at its limit after these messages have gone.
    ///
    /// The size of the next message does not count, or a small one could pass a large one of the same sender.
    fn is_full_without(&self, positions: &[u64]) -> bool {
        self.bytes_max.is_some_and(|bytes_max| {
            let slots = positions.iter().filter_map(|at| self.messages.get(*at));
            let freed: u64 = slots.map(|slot| u64::from(slot.bytes)).sum();
            self.bytes().saturating_sub(freed) >= bytes_max
        })
    }

    /// Makes a new message wait for the consumers that want it; returns whether there is one.
    fn offer(&mut self, position: u64, properties: &Properties<'_>) -> bool {
        let mut headers = None;
        let mut is_pending = false;
        for consumer in self.consumers.values_mut() {
            let is_wanted = consumer.filter.is_empty() || {
                let headers = headers.get_or_insert_with(|| properties.decoded_headers());
                consumer.filter.accepts(headers) || consumer.reserves(headers)
            };
            if is_wanted && position >= consumer.first_position {
                consumer.pending.insert(position);
                is_pending = true;
            }
        }
        is_pending
    }

    /// Gives a job to the default consumer whatever its filter, if only to become a dead letter: its client waits for an outcome.
    fn offer_job(&mut self, position: u64) -> bool {
        let default = self.consumers.get_mut(DEFAULT_CONSUMER);
        let Some(default) = default.filter(|own| position >= own.first_position) else {
            return false;
        };
        default.pending.insert(position);
        true
    }

    /// Whether a consumer has a message to finish, or has to hear of one that has gone.
    pub(crate) fn has_work(&self) -> bool {
        let mut consumers = self.consumers.values();
        self.removed.all.count() > 0 || consumers.any(|consumer| consumer.pending.count() > 0)
    }

    pub(crate) fn tags(&self, position: u64) -> Tags {
        self.tags.get(&position).copied().unwrap_or_default()
    }

    pub(crate) fn last(&self, key: &str) -> Option<u64> {
        self.keys.newest.get(key).copied()
    }

    pub(crate) fn key_count(&self) -> u64 {
        self.keys.newest.len() as u64
    }

    /// A consumer that this creates begins with the stored messages from `first_position` on.
    pub(super) fn consumer_or_new(
        &mut self,
        name: &str,
        first_position: u64,
    ) -> Result<&mut Consumer, Limit> {
        if !self.consumers.contains_key(name) {
            if self.consumers.len() >= CONSUMERS_MAX {
                return Err(Limit::Consumers);
            }
            let mut consumer = Box::<Consumer>::default();
            consumer.first_position = first_position;
            consumer.pending = self.positions_from(first_position);
            self.consumers.insert(name.to_owned(), consumer);
        }
        Ok(self
            .consumers
            .get_mut(name)
            .expect("it exists or was created"))
    }

    /// Makes the stored messages from a position on wait for a consumer again; returns how many did not before.
    pub(super) fn rewind(&mut self, name: &str, position: u64) -> u64 {
        let positions = self.positions_from(position);
        let Some(consumer) = self.consumers.get_mut(name) else {
            return 0;
        };
        let before = consumer.pending.count();
        consumer.first_position = consumer.first_position.min(position);
        // An attempt is known by its time. With another one, no later leader adopts it and counts its ack.
        for (_, progress) in consumer.progress.range_mut(position..) {
            if progress.attempts > progress.failures && progress.due_ms > 1 {
                progress.due_ms -= 1;
            }
        }
        consumer.revive(position, u64::MAX);
        for range in positions.ranges() {
            consumer.pending.insert_all(range);
        }
        if name == DEFAULT_CONSUMER {
            // A job that runs again gets another result.
            let results = self.results.from(position).map(|(at, _)| at);
            for at in Vec::from_iter(results.filter(|at| positions.contains(*at))) {
                self.results.remove(at);
            }
        }
        consumer.pending.count() - before
    }

    /// Removes the finished messages that were held.
    pub(super) fn end_hold(&mut self) {
        self.is_holding = false;
        let pending = self.pending();
        let mut next = 0;
        while !self.consumers.is_empty()
            && let Some(position) = self.first_position_from(next)
        {
            let Some(after) = position.checked_add(1) else {
                return;
            };
            // A backlog is skipped as a whole.
            next = pending.end_of_range_with(position).unwrap_or_else(|| {
                self.release(position);
                after
            });
        }
    }

    fn first_position_from(&self, first: u64) -> Option<u64> {
        let slot = self.messages.from(first).next();
        slot.map(|(position, _)| position)
    }

    pub(super) fn positions_from(&self, first: u64) -> Ranges {
        let slots = self.messages.from(first);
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

    /// Counts an attempt. Format 1 does not record its time.
    pub(super) fn begin(&mut self, name: &str, position: u64, now_ms: Option<u64>) {
        if let Some(consumer) = self.consumers.get_mut(name)
            && consumer.pending.contains(position)
        {
            let progress = consumer.progress.entry(position).or_default();
            progress.attempts = progress.attempts.saturating_add(1);
            progress.due_ms = now_ms.unwrap_or(progress.due_ms);
            consumer.assignments.remove(&position);
        }
    }

    /// Records the workers of attempts that have begun.
    pub(super) fn assign(&mut self, name: &str, workers: Vec<(u64, NodeId)>) {
        let Some(consumer) = self.consumers.get_mut(name) else {
            return;
        };
        for (position, worker) in workers {
            if consumer.progress.contains_key(&position) {
                consumer.assignments.insert(position, worker);
            }
        }
    }

    /// Ends an attempt. `result` is the address of its result, if it has one.
    pub(super) fn settle(&mut self, name: &str, position: u64, next: Next, result: u64, now: u64) {
        let consumer = self.consumers.get_mut(name);
        let Some(consumer) = consumer.filter(|consumer| consumer.pending.contains(position)) else {
            return;
        };
        let mut progress = consumer.progress.remove(&position).unwrap_or_default();
        consumer.assignments.remove(&position);
        match next {
            Next::Done { result_bytes } => {
                consumer.pending.remove(position);
                consumer.remove_setback(position);
                if let Some(job) = self.messages.get(position).filter(|_| result_bytes > 0) {
                    let address = result;
                    let bytes = result_bytes;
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
                consumer.remove_setback(position);
                let reason = consumer.fitting_reason(&reason).into();
                let attempts = progress.attempts;
                return consumer.bury(position, Dead { attempts, reason });
            }
            Next::Retry { pause_ms } | Next::Failed { pause_ms, .. } => {
                progress.failures = progress.failures.saturating_add(1);
                progress.due_ms = now.saturating_add(pause_ms);
                if let Next::Failed {
                    reason, is_suspect, ..
                } = next
                {
                    let has_room = consumer.has_room_for_setbacks();
                    let reason = if has_room { &reason } else { NO_REASON }.into();
                    consumer.add_setback(position, Setback { reason, is_suspect });
                }
            }
            Next::Returned => {
                progress.attempts = progress.attempts.saturating_sub(1);
                if progress.failures == 0 {
                    // A requeued dead letter is known by this until an attempt reaches a program.
                    progress.due_ms = 0;
                }
            }
        }
        if progress.attempts > 0 || progress.failures > 0 {
            consumer.progress.insert(position, progress);
        }
    }

    /// Makes dead letters wait again, with all their attempts; returns how many.
    pub(super) fn revive(&mut self, only: Option<&str>, positions: &Range<u64>) -> u64 {
        let consumers = self.consumers.iter_mut();
        consumers
            .filter(|(name, _)| only.is_none_or(|only| only == *name))
            .map(|(_, consumer)| consumer.revive(positions.start, positions.end))
            .sum()
    }

    /// The first position that any consumer gets. A message below it waits for a consumer, as in a role that has none.
    fn first_claimed(&self) -> u64 {
        let firsts = self
            .consumers
            .values()
            .map(|consumer| consumer.first_position);
        firsts.min().unwrap_or(u64::MAX)
    }

    /// Removes a message if nothing holds it any more.
    fn release(&mut self, position: u64) {
        let holds = |consumer: &Consumer| {
            consumer.pending.contains(position) || consumer.dead.contains_key(&position)
        };
        let is_held = position < self.first_claimed()
            || self.is_holding
            || self.consumers.values().map(Box::as_ref).any(holds)
            || self.keys.is_newest(position)
            || self
                .messages
                .get(position)
                .is_none_or(|slot| slot.is_history);
        if !is_held {
            self.messages.remove(position);
            self.keys.remove(position);
            self.tags.remove(&position);
        }
    }

    /// Removes a message, and tells a worker that has it to stop; returns whether there was one.
    pub(super) fn cancel(&mut self, position: u64, format: Format) -> bool {
        let was_stored = self.evict(position, End::Purged, format);
        if self.removed.all.contains(position) {
            self.removed.cancelled.insert(position);
        }
        was_stored
    }

    /// Removes a message, whatever holds it; returns whether there was one.
    pub(super) fn evict(&mut self, position: u64, end: End, format: Format) -> bool {
        if self.messages.remove(position).is_none() {
            return false;
        }
        self.keys.remove(position);
        self.tags.remove(&position);
        let mut was_unfinished = position < self.first_claimed();
        for consumer in self.consumers.values_mut() {
            consumer.progress.remove(&position);
            consumer.assignments.remove(&position);
            consumer.remove_setback(position);
            was_unfinished |= consumer.pending.remove(position);
            was_unfinished |= consumer.unbury(position).is_some();
        }
        if was_unfinished {
            let is_done = format >= Format::V2 && self.results.get(position).is_some();
            let end = match end {
                End::Expired if is_done => End::DoneAndExpired,
                End::Purged if is_done => End::DoneAndPurged,
                end => end,
            };
            self.ends.add(position..position.saturating_add(1), end);
            self.removed.all.insert(position);
        }
        true
    }

    /// Removes messages whose time to live has ended; returns how many of them each consumer had not finished.
    ///
    /// Of those that no consumer gets, the ones count that were sent for a consumer: all but history and messages with a key.
    pub(super) fn expire(
        &mut self,
        positions: &[u64],
        format: Format,
    ) -> Vec<(Option<String>, u64)> {
        let count = |is_missed: &dyn Fn(u64) -> bool| {
            positions.iter().filter(|at| is_missed(**at)).count() as u64
        };
        let mut missed = Vec::new();
        for (name, consumer) in &self.consumers {
            missed.push((
                Some(name.clone()),
                count(&|at| consumer.pending.contains(at)),
            ));
        }
        let first_claimed = self.first_claimed();
        let is_plain = |at| self.messages.get(at).is_some_and(|slot| !slot.is_history);
        missed.push((
            None,
            count(&|at| at < first_claimed && is_plain(at) && !self.keys.has_key(at)),
        ));
        for &position in positions {
            self.evict(position, End::Expired, format);
        }
        missed.retain(|(_, count)| *count > 0);
        missed
    }

    /// Continues at a later position, and remembers that nothing is known of those between.
    pub(super) fn skip_to(&mut self, position: u64) {
        if position > self.next_position {
            self.ends.add(self.next_position..position, End::Lost);
            self.next_position = position;
        }
    }

    pub(super) fn is_lost(&self, position: u64) -> bool {
        // A position that is merely too old to be remembered was most likely taken.
        position >= self.ends.known_from && self.ends.of(position) == Some(End::Lost)
    }

    /// What became of a message, at all consumers or only at the default one. A result is not filled in.
    pub(crate) fn outcome(&self, position: u64, is_job: bool) -> Outcome {
        if self.messages.get(position).is_none() {
            let is_known = position < self.next_position;
            return match self.ends.of(position).filter(|_| is_known) {
                _ if is_job && self.results.get(position).is_some() => Outcome::Taken(None),
                Some(End::DoneAndExpired | End::DoneAndPurged) if is_job => Outcome::Taken(None),
                Some(End::Expired | End::DoneAndExpired) => Outcome::Expired,
                Some(End::Purged | End::DoneAndPurged) => Outcome::Purged,
                None if is_known => Outcome::Taken(None),
                Some(End::Lost) | None => Outcome::Unknown,
            };
        }
        let consumers = self.consumers.iter();
        let consumers = consumers.filter(|(name, _)| !is_job || *name == DEFAULT_CONSUMER);
        let consumers = consumers.map(|(_, consumer)| consumer);
        let mut consumers = consumers
            .filter(|own| own.first_position <= position)
            .peekable();
        let mut is_waiting = consumers.peek().is_none();
        for consumer in consumers {
            if let Some(Dead { attempts, reason }) = consumer.dead.get(&position) {
                let attempts = *attempts;
                let reason = reason.to_string();
                return Outcome::Dead { attempts, reason };
            }
            is_waiting |= consumer.pending.contains(position);
        }
        if is_waiting {
            Outcome::Waiting
        } else {
            Outcome::Taken(None)
        }
    }

    /// How many messages some consumer has not finished or no consumer gets, and the first of them.
    pub(crate) fn waiting(&self) -> (u64, Option<u64>) {
        if self.consumers.is_empty() {
            return (self.messages.count(), self.first_position_from(0));
        }
        let all = self.pending();
        let first_claimed = self.first_claimed();
        let unclaimed = self
            .messages
            .from(0)
            .take_while(|(at, _)| *at < first_claimed);
        match unclaimed.count() as u64 {
            0 => (all.count(), all.first_from(0)),
            count => (count + all.count(), self.first_position_from(0)),
        }
    }

    /// The messages that are pending at any consumer.
    fn pending(&self) -> Ranges {
        let mut all = Ranges::default();
        let consumers = self.consumers.values();
        let ranges = consumers.flat_map(|consumer| consumer.pending.ranges());
        ranges.for_each(|range| all.insert_all(range));
        all
    }

    pub(crate) fn age_ms(&self, position: Option<u64>, now_ms: u64) -> Option<u64> {
        Some(now_ms.saturating_sub(self.messages.get(position?)?.stored_ms))
    }

    pub(crate) fn consumer_statuses(&self, now_ms: u64) -> Vec<ConsumerStatus> {
        let status = |name: &String, consumer: &Consumer| ConsumerStatus {
            name: name.clone(),
            waiting: consumer.pending.count(),
            dead: consumer.dead.len() as u64,
            expired: consumer.expired,
            oldest_ms: self.age_ms(consumer.pending.first_from(0), now_ms),
            settings: consumer.settings.clone(),
            jobs: JobCounts::default(),
        };
        let consumers = self.consumers.iter();
        consumers.map(|(name, own)| status(name, own)).collect()
    }

    /// About how much of a checkpoint it takes, rather more than less.
    pub(super) fn checkpoint_bytes(&self) -> u64 {
        let slots = self.messages.count() + self.results.count();
        let entries = slots + (self.ends.ranges.len() + self.tags.len()) as u64;
        let consumers: u64 = self
            .consumers
            .values()
            .map(|consumer| consumer.checkpoint_bytes())
            .sum();
        256 + 20 * entries + self.keys.checkpoint_bytes() + consumers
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
