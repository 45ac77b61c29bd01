//! History: the finished messages and the results, which stay until they expire or their room is needed.
//!
//! A message is *evictable* if some consumer has processed it and nothing holds it. Every result is evictable, but those that nobody has fetched go last.
//! All of this is empty before format 5, in which a message that nothing holds is removed at once.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::iter::once;
use std::ops::{Add, Range};

use rolecast_membership::RoleName;
use serde::{Deserialize, Serialize};

use super::consumer::Consumer;
use super::ends::Cause;
use super::ranges::Ranges;
use super::role::{Role, Table};
use super::slots::{Slot, Slots};
use super::{REMOVALS_MAX, State};
use crate::format::{Format, Rule};

/// How many names of removed consumers a role remembers.
const FORMER_CONSUMERS_MAX: usize = 64;
/// Stands for the removed consumers beyond those. No consumer has this name.
const NAMELESS: &str = "";
/// The most records that one message evicts from a role at its limit. The next `Expire` evicts the rest.
const EVICTED_BY_MESSAGE_MAX: usize = 64;

/// A number of messages and results, and their size. The fields are a format on disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Amount {
    pub(crate) records: u64,
    pub(crate) bytes: u64,
}

#[derive(Clone, Debug, Default)]
pub(super) struct History {
    /// The stored messages that each consumer has processed, by its name, which may have been removed since. No set is empty.
    pub(super) processed: BTreeMap<String, Ranges>,
    /// The evictable messages.
    pub(super) messages: Subset,
    /// The results that have been fetched.
    pub(super) fetched: Subset,
}

/// Some of the slots of a table.
#[derive(Clone, Debug, Default)]
pub(super) struct Subset {
    pub(super) positions: Ranges,
    bytes: u64,
}

/// The next record that a role would evict. Records are evicted in the order of these fields.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Candidate {
    is_unfetched: bool,
    stored_ms: u64,
    position: u64,
    table: Table,
}

impl Add for Amount {
    type Output = Amount;

    fn add(self, other: Amount) -> Amount {
        Amount {
            records: self.records + other.records,
            bytes: self.bytes + other.bytes,
        }
    }
}

impl Subset {
    /// Adds the slots that a table has in this range.
    pub(super) fn insert_all(&mut self, table: &Slots, range: Range<u64>) {
        for (position, slot) in slots_in(table, range) {
            self.insert(position, slot);
        }
    }

    pub(super) fn insert(&mut self, position: u64, slot: Slot) {
        if !self.positions.contains(position) {
            self.positions.insert(position);
            self.bytes += u64::from(slot.bytes);
        }
    }

    pub(super) fn remove(&mut self, position: u64, slot: Slot) {
        if self.positions.remove(position) {
            self.bytes -= u64::from(slot.bytes);
        }
    }

    fn amount(&self) -> Amount {
        Amount {
            records: self.positions.count(),
            bytes: self.bytes,
        }
    }
}

impl History {
    pub(super) fn is_processed(&self, position: u64) -> bool {
        self.processed.values().any(|own| own.contains(position))
    }

    pub(super) fn is_processed_by(&self, name: &str, position: u64) -> bool {
        let own = self.processed.get(name);
        own.is_some_and(|own| own.contains(position))
    }

    /// The messages in a range that any consumer has processed.
    pub(super) fn processed_within(&self, range: Range<u64>) -> Ranges {
        let mut all = Ranges::default();
        for own in self.processed.values() {
            own.within(range.clone())
                .for_each(|part| all.insert_all(part));
        }
        all
    }

    pub(super) fn on_processed(&mut self, name: &str, position: u64) {
        match self.processed.get_mut(name) {
            Some(own) => own.insert(position),
            None => drop(
                self.processed
                    .insert(name.to_owned(), once(position).collect()),
            ),
        }
    }

    pub(super) fn on_rewound(&mut self, name: &str, from: u64) {
        if let Some(own) = self.processed.get_mut(name) {
            own.remove_all(from..u64::MAX);
        }
        self.processed.retain(|_, own| own.count() > 0);
    }

    pub(super) fn on_message_removed(&mut self, position: u64, slot: Slot) {
        self.messages.remove(position, slot);
        self.processed.retain(|_, own| {
            own.remove(position);
            own.count() > 0
        });
    }

    /// Takes messages that are pending again out of the evictable ones.
    pub(super) fn on_pending(&mut self, table: &Slots, pending: &Ranges) {
        for range in pending.ranges() {
            for part in self.messages.positions.remove_all(range) {
                let sizes = slots_in(table, part).map(|(_, slot)| u64::from(slot.bytes));
                self.messages.bytes -= sizes.sum::<u64>();
            }
        }
    }

    pub(super) fn checkpoint_bytes(&self) -> u64 {
        let processed = self.processed.iter();
        let processed = processed.map(|(name, own)| name.len() + 20 * own.range_count());
        let ranges = self.messages.positions.range_count() + self.fetched.positions.range_count();
        (processed.sum::<usize>() + 20 * ranges) as u64
    }
}

impl Role {
    /// The evictable messages and the fetched results.
    pub(super) fn first_to_evict(&self) -> Amount {
        self.history.messages.amount() + self.history.fetched.amount()
    }

    pub(super) fn unfetched(&self) -> Amount {
        let fetched = self.history.fetched.amount();
        Amount {
            records: self.results.count() - fetched.records,
            bytes: self.results.bytes() - fetched.bytes,
        }
    }

    /// The size of the role's history.
    pub(crate) fn evictable_bytes(&self) -> u64 {
        self.history.messages.bytes + self.results.bytes()
    }

    pub(crate) fn is_fetched(&self, position: u64) -> bool {
        self.history.fetched.positions.contains(position)
    }

    /// Whether all the role's messages are evictable.
    pub(super) fn has_only_history(&self) -> bool {
        self.messages.count() == self.history.messages.positions.count()
    }

    /// Makes the messages evictable that only a removed consumer has held, and bounds the names that are remembered.
    pub(super) fn on_forgotten(&mut self, consumer: &Consumer, format: Format) {
        let dead = consumer.dead.keys().map(|at| *at..at.saturating_add(1));
        for range in consumer.pending.ranges().chain(dead) {
            for position in self.history.processed_within(range).ranges().flatten() {
                self.release(position, format);
            }
        }
        let processed = &mut self.history.processed;
        let former = processed
            .iter()
            .filter(|(name, _)| *name != NAMELESS && !self.consumers.contains_key(*name));
        if former.clone().count() > FORMER_CONSUMERS_MAX
            && let Some((name, _)) = former.min_by_key(|(_, own)| own.count())
            && let Some(least) = processed.remove(&name.clone())
        {
            let nameless = processed.entry(NAMELESS.to_owned()).or_default();
            least.ranges().for_each(|range| nameless.insert_all(range));
        }
    }

    /// Evicts history until the role is below its limit.
    pub(super) fn make_room(&mut self) {
        for _ in 0..EVICTED_BY_MESSAGE_MAX {
            match self.candidate() {
                Some(next) if self.is_full_without(0) => self.evict_record(next),
                _ => return,
            };
        }
    }

    /// Whether the role is beyond its limit, and has history that it can evict without a send that asks for room.
    pub(super) fn has_excess_history(&self) -> bool {
        self.is_full_without(1) && self.first_to_evict().records > 0
    }

    /// Evicts up to `count_max` records of a role that is beyond its limit; returns how many.
    pub(super) fn trim(&mut self, count_max: usize) -> usize {
        let mut count = 0;
        while count < count_max
            && self.has_excess_history()
            && let Some(next) = self.candidate()
        {
            self.evict_record(next);
            count += 1;
        }
        count
    }

    fn candidate(&self) -> Option<Candidate> {
        let candidate = |table, position: Option<u64>| {
            Some(Candidate {
                is_unfetched: false,
                stored_ms: self.table(table).get(position?)?.stored_ms,
                position: position?,
                table,
            })
        };
        let History {
            messages, fetched, ..
        } = &self.history;
        let message = candidate(Table::Messages, messages.positions.first_from(0));
        let result = candidate(Table::Results, fetched.positions.first_from(0));
        message
            .into_iter()
            .chain(result)
            .min()
            .or_else(|| self.oldest_result())
    }

    fn oldest_result(&self) -> Option<Candidate> {
        let (position, slot) = self.results.from(0).next()?;
        Some(Candidate {
            is_unfetched: true,
            stored_ms: slot.stored_ms,
            position,
            table: Table::Results,
        })
    }

    /// Returns the size of the record.
    fn evict_record(&mut self, record: Candidate) -> u64 {
        let before = self.bytes();
        match record.table {
            // The message is finished, so no cause is recorded.
            Table::Messages => drop(self.evict(record.position, Cause::Purged, Format::LATEST)),
            Table::Results => self.remove_result(record.position),
        }
        before - self.bytes()
    }

    /// Derives what the consumers have processed from a state of an earlier format, which also counts what their filters have left out.
    fn begin_history(&mut self, format: Format) {
        for (name, consumer) in &self.consumers {
            let mut own = self.messages.positions_from(consumer.first_position);
            let dead = consumer.dead.keys().map(|at| *at..at.saturating_add(1));
            let unfinished = consumer.pending.ranges().chain(dead);
            for range in unfinished.chain(consumer.left_out.ranges()) {
                own.remove_all(range);
            }
            if own.count() > 0 {
                self.history.processed.insert(name.clone(), own);
            }
        }
        if self.is_holding {
            for position in self
                .history
                .processed_within(0..u64::MAX)
                .ranges()
                .flatten()
            {
                self.release(position, format);
            }
        }
    }
}

impl State {
    /// Raises the format, and derives what the later one adds to the state.
    pub(crate) fn raise_format(&mut self, format: Format) {
        if !self.format.has(Rule::History) && format.has(Rule::History) {
            for role in self.roles.values_mut() {
                role.begin_history(format);
            }
        }
        self.format.raise_to(format);
    }

    pub(super) fn note_fetched(&mut self, all: Vec<(RoleName, Vec<Range<u64>>)>) {
        for (name, ranges) in all {
            if let Some(role) = self.roles.get_mut(&name) {
                for range in ranges {
                    role.history.fetched.insert_all(&role.results, range);
                }
            }
        }
    }

    /// Evicts the oldest history of all roles until an amount is free, or as much as one entry may; returns the number of records.
    pub(super) fn evict_history(&mut self, amount: Amount, takes_unfetched: bool) -> u64 {
        let mut roles = Vec::from_iter(self.roles.values_mut());
        let next_of = |role: &Role, index| {
            let next = if takes_unfetched {
                role.oldest_result()
            } else {
                role.candidate().filter(|next| !next.is_unfetched)
            };
            Some(Reverse((next?, index)))
        };
        let firsts = roles.iter().enumerate();
        let mut queue =
            BinaryHeap::from_iter(firsts.filter_map(|(index, role)| next_of(role, index)));
        let mut freed = Amount::default();
        let mut work = 0;
        while (freed.bytes < amount.bytes || freed.records < amount.records)
            && work < REMOVALS_MAX
            && let Some(Reverse((next, index))) = queue.pop()
        {
            let role = &mut roles[index];
            freed.bytes += role.evict_record(next);
            freed.records += 1;
            work += role.removal_cost();
            queue.extend(next_of(role, index));
        }
        freed.records
    }

    /// Forgets the role with the oldest history among those that have nothing else.
    pub(super) fn evict_role(&mut self) {
        let idle = self.roles.iter().filter(|(_, role)| {
            role.has_only_history() && role.bytes_max.is_none() && role.has_no_subscription()
        });
        let oldest = idle.min_by_key(|(_, role)| (role.unfetched().records > 0, role.candidate()));
        if let Some(name) = oldest.map(|(name, _)| name.clone())
            && let Some(role) = self.roles.remove(&name)
        {
            self.head.last_forgotten = role.next_position.max(self.head.last_forgotten);
        }
    }
}

fn slots_in(table: &Slots, range: Range<u64>) -> impl Iterator<Item = (u64, Slot)> {
    let slots = table.from(range.start);
    slots.take_while(move |(position, _)| *position < range.end)
}
