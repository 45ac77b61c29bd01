//! The state as a sequence of small pieces: what a checkpoint writes, and what a keeper that is far behind fetches.
//!
//! Each piece names its role and its consumer, so that a recovery can use those that are intact.

use std::ops::Range;
use std::sync::Arc;

use rolecast_membership::{NodeId, RoleName};
use rolecast_queue::AttemptId;
use serde::{Deserialize, Serialize};

use super::attempts::{Numbering, OpenAttempt};
use super::consumer::{Consumer, Dead, LastFailure, Progress};
use super::ends::{End, Ends, Retention};
use super::ids::{KnownId, SHARED};
use super::jobs::JobEntry;
use super::members::Members;
use super::ranges::Ranges;
use super::records::Records;
use super::repeats::LastBatch;
use super::role::{Role, Table};
use super::schedules::Schedule;
use super::slots::{MISSING, Slot};
use super::tags::Tags;
use super::{Era, Head, State};
use crate::command::{Conditions, ConsumerId, ConsumerSettings, Tuning};
use crate::format::{Format, Rule};

/// The most items of a list in one piece.
const ITEMS_MAX: usize = 512;

/// The pieces of a state that were not taken yet.
pub(crate) type Pieces = Box<dyn Iterator<Item = Piece> + Send>;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Piece(Part);

/// Variants and fields are a format on disk: only append variants.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Part {
    Head(Head),
    Ids(Vec<KnownId>),
    Batches(Vec<LastBatch>),
    Role(RoleName, u64, Ends),
    Slots(RoleName, Table, Vec<SlotDelta>),
    Keys(RoleName, Vec<(Arc<str>, u64)>),
    Consumer(ConsumerId, ConsumerSettings),
    Pending(ConsumerId, Vec<Range<u64>>),
    Progress(ConsumerId, Vec<(u64, Progress)>),
    Dead(ConsumerId, Vec<(u64, Dead)>),
    /// Marks format 2. The variants below occur only with it.
    Era(Era),
    OwnedIds(u64, Vec<KnownId>),
    RoleDetails {
        role: RoleName,
        bytes_max: Option<u64>,
        is_holding: bool,
    },
    EarlierKeys(RoleName, Vec<(u64, u64)>),
    ConsumerDetails {
        consumer: ConsumerId,
        first_position: u64,
        expired: u64,
        reserved: Vec<(Conditions, u64)>,
    },
    Tags(RoleName, Vec<(u64, Tags)>),
    LastFailures(ConsumerId, Vec<(u64, LastFailure)>),
    /// Named the workers of attempts without a lease, and is ignored.
    Assignments(ConsumerId, Vec<(u64, NodeId)>),
    /// Marks format 3. The flag is ignored.
    Members(Option<Members>, bool),
    OfRole(RoleName, RolePart),
    OfConsumer(ConsumerId, ConsumerPart),
    Schedules(Vec<(Arc<str>, Schedule)>),
    /// Marks format 4. The variants below occur only with it.
    Records(Records),
    FreeingIds(RoleName, Vec<Range<u64>>),
    /// Marks a format from 5 on.
    Format(Format),
}

/// What the formats from 3 on add to a role.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum RolePart {
    Retention(Retention),
    Ends(Vec<(u64, (u64, End))>),
    Jobs(Vec<(u64, JobEntry)>),
    Begun(Vec<Range<u64>>),
    /// What the consumer of this name has processed.
    Processed(String, Vec<Range<u64>>),
    /// This and the next variant follow the slots to which they refer.
    Evictable(Vec<Range<u64>>),
    Fetched(Vec<Range<u64>>),
}

/// What the formats from 3 on add to a consumer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum ConsumerPart {
    Head(ConsumerHead),
    Open(Vec<OpenAttempt>),
    Repeated(Vec<Range<u64>>),
    Restored(Vec<Range<u64>>),
    LeftOut(Vec<Range<u64>>),
    Abandoned(Vec<AttemptId>),
    Crashes(Vec<(u64, u32)>),
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct ConsumerHead {
    tuning: Tuning,
    discarded: u64,
    numbering: Numbering,
}

impl Piece {
    /// The role of which the piece is a part.
    pub(crate) fn role(&self) -> Option<&RoleName> {
        match &self.0 {
            Part::Head(_)
            | Part::Ids(_)
            | Part::Batches(_)
            | Part::Era(_)
            | Part::OwnedIds(..)
            | Part::Schedules(_)
            | Part::Records(_)
            | Part::Format(_)
            | Part::Members(..) => None,
            Part::Role(role, ..)
            | Part::Slots(role, ..)
            | Part::Keys(role, _)
            | Part::RoleDetails { role, .. }
            | Part::EarlierKeys(role, _)
            | Part::OfRole(role, _)
            | Part::FreeingIds(role, _)
            | Part::Tags(role, _) => Some(role),
            Part::Consumer(consumer, _)
            | Part::Pending(consumer, _)
            | Part::Progress(consumer, _)
            | Part::Dead(consumer, _)
            | Part::ConsumerDetails { consumer, .. }
            | Part::LastFailures(consumer, _)
            | Part::OfConsumer(consumer, _)
            | Part::Assignments(consumer, _) => Some(&consumer.role),
        }
    }
}

/// A slot, as the difference to the one before it, which makes its numbers short.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct SlotDelta {
    position: u64,
    address: i64,
    bytes: u32,
    stored_ms: i64,
    due_ms: i64,
    expires_ms: i64,
    is_history: bool,
}

const ORIGIN: Slot = Slot {
    address: 0,
    bytes: 0,
    stored_ms: 0,
    due_ms: 0,
    expires_ms: 0,
    is_history: false,
};

impl State {
    /// Splits the state into pieces. Addresses are local to one keeper's log, so a transfer omits them.
    pub(crate) fn into_pieces(self, with_addresses: bool) -> Pieces {
        let ids = self.ids.into_owners().flat_map(|(owner, ids)| {
            lists(ids).map(move |ids| match owner {
                SHARED => Part::Ids(ids),
                _ => Part::OwnedIds(owner, ids),
            })
        });
        let batches = lists(self.repeats.batches.into_values()).map(Part::Batches);
        let roles = self.roles.into_iter();
        let roles = roles.flat_map(move |(name, role)| parts_of_role(name, role, with_addresses));
        let era = (self.format.has(Rule::Eras)).then_some(Part::Era(self.era));
        let members = Part::Members(self.members, false);
        let members = (self.format.has(Rule::Members)).then_some(members);
        let records = (self.format.has(Rule::Records)).then_some(Part::Records(self.records));
        let format = (self.format > Format::V4).then_some(Part::Format(self.format));
        let head = [Some(Part::Head(self.head)), era, members, records, format]
            .into_iter()
            .flatten();
        let schedules = self.schedules.into_lists().map(Part::Schedules);
        let without_role = head.chain(ids).chain(batches).chain(schedules);
        Box::new(without_role.chain(roles).map(Piece))
    }

    pub(crate) fn add(&mut self, Piece(part): Piece) {
        match part {
            Part::Head(head) => self.head = head,
            Part::Era(era) => {
                self.format = self.format.with(Rule::Eras);
                self.era = era;
            }
            Part::Members(members, _) => {
                self.format = self.format.with(Rule::Members);
                self.members = members;
            }
            Part::Records(records) => {
                self.format = self.format.with(Rule::Records);
                self.records = records;
            }
            Part::Format(format) => self.format.raise_to(format),
            Part::FreeingIds(name, ranges) => {
                let freeing = &mut self.roles.entry(name).or_default().jobs.freeing_ids;
                ranges.into_iter().for_each(|one| freeing.insert_all(one));
            }
            Part::OfRole(name, part) => part.add_to(self.roles.entry(name).or_default()),
            Part::OfConsumer(id, part) => part.add_to(self.consumer_or_new(id)),
            Part::Schedules(all) => {
                for (name, schedule) in all {
                    self.schedules.insert(name, schedule);
                }
            }
            Part::Ids(ids) => self.add_ids(SHARED, ids),
            Part::OwnedIds(owner, ids) => self.add_ids(owner, ids),
            Part::Batches(all) => all.into_iter().for_each(|one| self.repeats.add_batch(one)),
            Part::Role(name, next_position, ends) => {
                let role = self.roles.entry(name).or_default();
                role.next_position = next_position;
                role.ends = ends;
            }
            Part::Slots(name, table, deltas) => {
                let role = self.roles.entry(name).or_default();
                for (position, slot) in sums(deltas) {
                    role.table_mut(table).insert(position, slot);
                    role.next_position = role.next_position.max(position.saturating_add(1));
                }
            }
            Part::Keys(name, keys) => {
                let role = self.roles.entry(name).or_default();
                for (key, position) in keys {
                    role.keys.set_newest(key, position);
                }
            }
            Part::EarlierKeys(name, hashes) => {
                let role = self.roles.entry(name).or_default();
                for (position, hash) in hashes {
                    role.keys.add_earlier(position, hash);
                }
            }
            Part::RoleDetails {
                role,
                bytes_max,
                is_holding,
            } => {
                let role = self.roles.entry(role).or_default();
                role.bytes_max = bytes_max;
                role.is_holding = is_holding;
            }
            Part::ConsumerDetails {
                consumer,
                first_position,
                expired,
                reserved,
            } => {
                let consumer = self.consumer_or_new(consumer);
                consumer.first_position = first_position;
                consumer.expired = expired;
                for (conditions, until_ms) in reserved {
                    consumer.reserve(conditions, until_ms);
                }
            }
            Part::Consumer(id, settings) => self.consumer_or_new(id).configure(settings),
            Part::Pending(id, ranges) => {
                let pending = &mut self.consumer_or_new(id).pending;
                ranges.into_iter().for_each(|one| pending.insert_all(one));
            }
            Part::Progress(id, progress) => self.consumer_or_new(id).progress.extend(progress),
            Part::Tags(name, all) => {
                let index = &mut self.roles.entry(name).or_default().tags;
                all.into_iter().for_each(|(at, tags)| index.set(at, tags));
            }
            Part::LastFailures(id, all) => {
                let consumer = self.consumer_or_new(id);
                for (position, last_failure) in all {
                    consumer.set_last_failure(position, last_failure);
                }
            }
            Part::Assignments(..) => {}
            Part::Dead(id, all) => {
                let consumer = self.consumer_or_new(id);
                all.into_iter()
                    .for_each(|(at, dead)| consumer.add_dead_letter(at, dead));
            }
        }
    }

    fn add_ids(&mut self, owner: u64, ids: Vec<KnownId>) {
        for id in ids {
            self.ids.add(owner, id);
        }
    }

    /// Points another keeper's state at the copies that this keeper has. All other messages are missing.
    pub(crate) fn use_copies_of(&mut self, own: &State) {
        for (name, role) in &mut self.roles {
            for table in [Table::Messages, Table::Results] {
                let copies = own.roles.get(name).map(|role| role.table(table));
                role.table_mut(table).relocate_all(|position, slot| {
                    let copy = copies.and_then(|copies| copies.get(position));
                    // The position alone does not show that this is the same message,
                    // so all else must match.
                    let copy = copy.filter(|copy| {
                        Slot {
                            address: copy.address,
                            ..slot
                        } == *copy
                    });
                    copy.map_or(MISSING, |copy| copy.address)
                });
            }
        }
    }

    fn consumer_or_new(&mut self, id: ConsumerId) -> &mut Consumer {
        let role = self.roles.entry(id.role).or_default();
        role.consumers.entry(id.name).or_default()
    }
}

impl RolePart {
    fn take_from(role: &mut Role) -> impl Iterator<Item = Self> + use<> {
        let retention = role.ends.retention.take();
        // With a retention, the ends may be too many for one piece.
        let ends = retention.map(|_| std::mem::take(&mut role.ends.ranges));
        let history = std::mem::take(&mut role.history);
        let processed = history.processed.into_iter().flat_map(|(name, own)| {
            lists_of(&own).map(move |list| RolePart::Processed(name.clone(), list))
        });
        (retention.map(RolePart::Retention).into_iter())
            .chain(lists(ends.unwrap_or_default()).map(RolePart::Ends))
            .chain(lists(std::mem::take(&mut role.jobs.entries).into_entries()).map(RolePart::Jobs))
            .chain(lists_of(&role.begun).map(RolePart::Begun))
            .chain(processed)
            .chain(lists_of(&history.messages.positions).map(RolePart::Evictable))
            .chain(lists_of(&history.fetched.positions).map(RolePart::Fetched))
    }

    fn add_to(self, role: &mut Role) {
        match self {
            RolePart::Retention(retention) => role.ends.retention = Some(retention),
            RolePart::Ends(ranges) => role.ends.ranges.extend(ranges),
            RolePart::Jobs(all) => all
                .into_iter()
                .for_each(|(at, job)| role.jobs.insert(at, job)),
            RolePart::Begun(all) => all.into_iter().for_each(|one| role.begun.insert_all(one)),
            RolePart::Processed(name, all) => {
                let own = role.history.processed.entry(name).or_default();
                all.into_iter().for_each(|one| own.insert_all(one));
            }
            RolePart::Evictable(all) => {
                for range in all {
                    role.history.messages.insert_all(&role.messages, range);
                }
            }
            RolePart::Fetched(all) => {
                for range in all {
                    role.history.fetched.insert_all(&role.results, range);
                }
            }
        }
    }
}

impl ConsumerPart {
    fn all_of(consumer: &Consumer) -> impl Iterator<Item = Self> + use<> {
        let attempts = &consumer.attempts;
        let head = ConsumerHead {
            tuning: consumer.tuning,
            discarded: consumer.discarded,
            numbering: attempts.numbering,
        };
        let head = (head != ConsumerHead::default()).then_some(ConsumerPart::Head(head));
        (head.into_iter())
            .chain(lists(attempts.open.clone().into_values()).map(ConsumerPart::Open))
            .chain(lists_of(&attempts.repeated).map(ConsumerPart::Repeated))
            .chain(lists_of(&attempts.restored).map(ConsumerPart::Restored))
            .chain(lists_of(&consumer.left_out).map(ConsumerPart::LeftOut))
            .chain(lists(attempts.abandoned.clone().into_values()).map(ConsumerPart::Abandoned))
            .chain(lists(consumer.crashes.clone().into_entries()).map(ConsumerPart::Crashes))
    }

    fn add_to(self, consumer: &mut Consumer) {
        let attempts = &mut consumer.attempts;
        let (set, ranges) = match self {
            ConsumerPart::Head(head) => {
                consumer.tuning = head.tuning;
                consumer.discarded = head.discarded;
                attempts.numbering = head.numbering;
                return;
            }
            ConsumerPart::Open(all) => {
                return attempts
                    .open
                    .extend(all.into_iter().map(|one| (one.id.position, one)));
            }
            ConsumerPart::Abandoned(all) => {
                return attempts
                    .abandoned
                    .extend(all.into_iter().map(|id| (id.position, id)));
            }
            ConsumerPart::Crashes(all) => return consumer.crashes.extend(all),
            ConsumerPart::Repeated(ranges) => (&mut attempts.repeated, ranges),
            ConsumerPart::Restored(ranges) => (&mut attempts.restored, ranges),
            ConsumerPart::LeftOut(ranges) => (&mut consumer.left_out, ranges),
        };
        ranges.into_iter().for_each(|one| set.insert_all(one));
    }
}

fn parts_of_role(
    name: RoleName,
    mut role: Role,
    with_addresses: bool,
) -> impl Iterator<Item = Part> {
    let further = std::iter::repeat(name.clone()).zip(RolePart::take_from(&mut role));
    let further = further.map(|(name, part)| Part::OfRole(name, part));
    let head = Part::Role(name.clone(), role.next_position, role.ends);
    let details = (role.bytes_max.is_some() || role.is_holding).then(|| Part::RoleDetails {
        role: name.clone(),
        bytes_max: role.bytes_max,
        is_holding: role.is_holding,
    });
    let tables = [
        (name.clone(), Table::Messages, role.messages),
        (name.clone(), Table::Results, role.results),
    ];
    let slots = tables.into_iter().flat_map(move |(name, table, slots)| {
        let chunks = slots.into_chunks();
        chunks.map(move |chunk| Part::Slots(name.clone(), table, deltas(chunk, with_addresses)))
    });
    let names = || std::iter::repeat(name.clone());
    let keys = (names().zip(lists(role.keys.newest.into_entries())))
        .map(|(name, list)| Part::Keys(name, list));
    let earlier = names().zip(lists(role.keys.earlier.into_entries()));
    let keys = keys.chain(earlier.map(|(name, list)| Part::EarlierKeys(name, list)));
    let tags = (names().zip(lists(role.tags.by_position.into_entries())))
        .map(|(name, list)| Part::Tags(name, list));
    let freeing = names().zip(lists_of(&role.jobs.freeing_ids));
    let freeing = freeing.map(|(name, list)| Part::FreeingIds(name, list));
    let consumers = role.consumers.into_iter();
    let consumers = consumers.flat_map(move |(own, consumer)| {
        let role = name.clone();
        let name = own;
        parts_of_consumer(ConsumerId { role, name }, *consumer)
    });
    let head = [head].into_iter().chain(details);
    head.chain(slots)
        .chain(keys)
        .chain(tags)
        .chain(further)
        .chain(freeing)
        .chain(consumers)
}

fn parts_of_consumer(id: ConsumerId, consumer: Consumer) -> impl Iterator<Item = Part> {
    let ids = || std::iter::repeat(id.clone());
    let further = ids().zip(ConsumerPart::all_of(&consumer));
    let further = further.map(|(id, part)| Part::OfConsumer(id, part));
    let pending =
        (ids().zip(lists_of(&consumer.pending))).map(|(id, list)| Part::Pending(id, list));
    let progress = (ids().zip(lists(consumer.progress.into_entries())))
        .map(|(id, list)| Part::Progress(id, list));
    let dead =
        (ids().zip(lists(consumer.dead.into_entries()))).map(|(id, list)| Part::Dead(id, list));
    let last_failures = (ids().zip(lists(consumer.last_failures.into_entries())))
        .map(|(id, list)| Part::LastFailures(id, list));
    let has_details =
        consumer.first_position > 0 || consumer.expired > 0 || !consumer.reserved.is_empty();
    let reserved = consumer.reserved.into_iter();
    let details = has_details.then(|| Part::ConsumerDetails {
        consumer: id.clone(),
        first_position: consumer.first_position,
        expired: consumer.expired,
        reserved: reserved.map(|one| (one.conditions, one.until_ms)).collect(),
    });
    let head = [Part::Consumer(id, consumer.settings)].into_iter();
    head.chain(details)
        .chain(pending)
        .chain(progress)
        .chain(last_failures)
        .chain(dead)
        .chain(further)
}

fn lists<T>(items: impl IntoIterator<Item = T>) -> impl Iterator<Item = Vec<T>> {
    let mut items = items.into_iter();
    std::iter::from_fn(move || {
        let list: Vec<T> = items.by_ref().take(ITEMS_MAX).collect();
        (!list.is_empty()).then_some(list)
    })
}

fn lists_of(positions: &Ranges) -> impl Iterator<Item = Vec<Range<u64>>> + use<> {
    lists(positions.clone().into_ranges())
}

fn deltas(slots: Vec<(u64, Slot)>, with_addresses: bool) -> Vec<SlotDelta> {
    let mut before = (0, ORIGIN);
    let delta = |(position, slot): (u64, Slot)| {
        let (last_position, last) = std::mem::replace(&mut before, (position, slot));
        let minus = |of: fn(&Slot) -> u64| of(&slot).wrapping_sub(of(&last)) as i64;
        SlotDelta {
            position: position - last_position,
            address: minus(|slot| slot.address) * i64::from(with_addresses),
            bytes: slot.bytes,
            stored_ms: minus(|slot| slot.stored_ms),
            due_ms: minus(|slot| slot.due_ms),
            expires_ms: minus(|slot| slot.expires_ms),
            is_history: slot.is_history,
        }
    };
    slots.into_iter().map(delta).collect()
}

fn sums(deltas: Vec<SlotDelta>) -> impl Iterator<Item = (u64, Slot)> {
    let sum = |(position, slot): &mut (u64, Slot), delta: SlotDelta| {
        *position = position.wrapping_add(delta.position);
        *slot = Slot {
            address: slot.address.wrapping_add_signed(delta.address),
            bytes: delta.bytes,
            stored_ms: slot.stored_ms.wrapping_add_signed(delta.stored_ms),
            due_ms: slot.due_ms.wrapping_add_signed(delta.due_ms),
            expires_ms: slot.expires_ms.wrapping_add_signed(delta.expires_ms),
            is_history: delta.is_history,
        };
        Some((*position, *slot))
    };
    deltas.into_iter().scan((0, ORIGIN), sum)
}
