//! The replicated state machine: which messages each role has, and what each consumer has done with them.
//!
//! Payloads stay in the log, and the state has their addresses. Apart from those, all keepers have the same state after the same entry.
//! The time comes from the entries.
//!
//! | file | contents |
//! | --- | --- |
//! | `role.rs` | one role's messages and consumers |
//! | `consumer.rs` | one consumer's settings and progress |
//! | `attempts.rs` | one consumer's open attempts |
//! | `ends.rs` | why unfinished messages have gone |
//! | `history.rs` | the finished messages and the results, and their eviction |
//! | `storing.rs` | what a batch does |
//! | `slots.rs`, `keys.rs`, `jobs.rs`, `tags.rs` | a role's indexes |
//! | `shared_map.rs`, `ranges.rs` | maps and sets of positions that are cheap to clone |
//! | `ids.rs`, `repeats.rs` | deduplication of messages, and of batches |
//! | `records.rs` | what is recorded of the store as a whole |
//! | `schedules.rs`, `progress.rs` | the schedules, and how far each has come |
//! | `members.rs` | the directories that hold the store |
//! | `pieces.rs` | the state in pieces, for checkpoints and for other keepers |
//! | `salvage.rs` | entries that follow a loss |
//! | `replay.rs` | how the entries of earlier formats are applied |

pub(crate) mod attempts;
pub(crate) mod consumer;
mod ends;
pub(crate) mod history;
mod ids;
mod jobs;
mod keys;
pub(crate) mod members;
pub(crate) mod pieces;
pub(crate) mod progress;
pub(crate) mod ranges;
mod records;
mod repeats;
mod replay;
pub(crate) mod role;
mod salvage;
pub(crate) mod schedules;
mod shared_map;
pub(crate) mod slots;
mod storing;
mod tags;

use std::collections::BTreeMap;
use std::ops::Range;

use rolecast_membership::RoleName;
use serde::{Deserialize, Serialize};

use self::consumer::{Consumer, RESERVED_MS};
use self::ends::Cause;
use self::history::Amount;
use self::ids::Ids;
pub use self::ids::{ID_WINDOW, IDS_MIN, ids_max};
use self::members::Members;
use self::ranges::Ranges;
use self::records::Records;
use self::repeats::Repeats;
use self::role::{Removed, Role, Table};
use self::schedules::Schedules;
use self::slots::Slot;
use crate::command::{
    self, Command, Conditions, ConsumerId, ConsumerSettings, Next, Stamp, is_same_filter,
};
use crate::format::{Format, Rule};
use crate::query::{Expiry, Limit, Stored};

const ROLES_MAX: usize = 10_000;
/// How long finished messages stay after a recovery, for the consumers that their workers create again.
const HOLD_MS: u64 = 5 * 60 * 1_000;
const LEADERS_MAX: usize = 64;
/// How many messages with a group each consumer may index, even while its keeper is short of memory.
pub(crate) const GROUPED_MIN: usize = 8_192;
/// A map's nodes are half full, and a checkpoint that is being written has a copy of the map.
const MEMORY_PER_CHECKPOINT_BYTE: u64 = 4;
/// The most messages that one entry removes, so that a keeper stays responsive. A message counts once for each consumer of its role.
pub(crate) const REMOVALS_MAX: usize = 16_384;

#[derive(Clone, Debug, Default)]
pub(crate) struct State {
    pub(crate) head: Head,
    pub(crate) format: Format,
    pub(crate) era: Era,
    /// `None` from a bootstrap, a recovery or a format before 3, until all seats have caught up.
    pub(crate) members: Option<Members>,
    pub(crate) roles: BTreeMap<RoleName, Role>,
    pub(crate) schedules: Schedules,
    pub(crate) records: Records,
    ids: Ids,
    repeats: Repeats,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Head {
    /// The stamp of the last entry.
    pub(crate) stamp: Stamp,
    /// The size of all entries so far.
    pub(crate) log_bytes: u64,
    /// No role that the state has forgotten had a position above this.
    last_forgotten: u64,
    /// The most recent leaders, as pairs of the log offset of the first entry and the leader's id.
    leaders: Vec<(u64, u32)>,
}

/// The era that the last recovery has begun.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Era {
    /// Tells the eras of one group of keepers apart.
    pub(crate) nonce: u64,
    /// All messages of this era lie at this position or above, and all others below.
    pub(crate) first_position: u64,
    pub(crate) hold: Hold,
}

/// Whether finished messages are held after a recovery, for consumers that the recovery has lost.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Hold {
    #[default]
    Over,
    /// The hold's timer starts with the next entry, since the store may have been down for a long time.
    Beginning,
    Until(u64),
}

/// Names a message or a result.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct SlotId {
    pub(crate) role: RoleName,
    pub(crate) table: Table,
    pub(crate) position: u64,
}

/// What an entry has done.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Effect {
    Stored {
        outcomes: Vec<Stored>,
        /// For each message, how many earlier ones it has replaced. It is empty if the batch cannot replace any, or is repeated.
        replaced: Vec<u64>,
    },
    /// The sender has moved on to a later batch.
    Outdated,
    Count(u64),
    /// This many messages and results were evicted.
    Evicted(u64),
    Expired {
        /// Who had not finished the messages that were removed.
        expiries: Vec<Expiry>,
        /// Whether the entry has reached its limit, so that more may have expired.
        is_unfinished: bool,
    },
    Limit(Limit),
}

/// How much a state holds.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Size {
    pub(crate) messages: u64,
    /// The size of the messages and results.
    pub(crate) bytes: u64,
    pub(crate) checkpoint_bytes: u64,
    /// An estimate of its memory.
    pub(crate) memory_bytes: u64,
    /// How many entries a leader's schedulers may need for the messages with a group.
    pub(crate) grouped: u64,
    /// How many of them this keeper has no intact copy of, and their size.
    pub(crate) missing: u64,
    pub(crate) missing_bytes: u64,
    /// The number of messages and results.
    pub(crate) records: u64,
    /// The history: what is evicted first, and the results that nobody has fetched.
    pub(crate) first_to_evict: Amount,
    pub(crate) unfetched: Amount,
}

impl State {
    /// Applies the entry that lies at this address of the log.
    pub(crate) fn apply(&mut self, entry: &[u8], address: u64) -> Effect {
        let offset = self.head.log_bytes;
        self.head.log_bytes = offset.saturating_add(entry.len() as u64);
        let (stamp, command, body) =
            command::decode(entry).expect("only known entries enter the log");
        let leaders = &mut self.head.leaders;
        if leaders.last().is_none_or(|(_, last)| *last != stamp.leader) {
            leaders.drain(..leaders.len().saturating_sub(LEADERS_MAX - 1));
            leaders.push((offset, stamp.leader));
            if self.format.has(Rule::Records) {
                self.records.add_gap(self.head.stamp.now_ms, stamp.now_ms);
            }
        }
        self.advance_time(stamp);
        let address = address + (entry.len() - body.len()) as u64;
        // The first call is for a recovery before this entry,
        // and the second for one that it begins.
        self.resume_after_recovery();
        let effect = self.execute(command, body, address);
        self.resume_after_recovery();
        effect
    }

    /// Does the part of a recovery that needs the present time.
    fn resume_after_recovery(&mut self) {
        if self.era.hold != Hold::Beginning {
            return;
        }
        let now_ms = self.head.stamp.now_ms;
        self.era.hold = Hold::Until(now_ms.saturating_add(HOLD_MS));
        for role in self
            .roles
            .values_mut()
            .filter(|_| self.format.has(Rule::Leases))
        {
            for name in Vec::from_iter(role.consumers.keys().cloned()) {
                role.doubt_attempts(&name, self.era.first_position, self.head.stamp);
            }
        }
    }

    pub(crate) fn advance_time(&mut self, stamp: Stamp) {
        self.head.stamp = Stamp {
            now_ms: stamp.now_ms.max(self.head.stamp.now_ms),
            ..stamp
        };
        let now_ms = self.head.stamp.now_ms;
        self.ids.forget_old(now_ms, self.expiry_limits().ids);
        self.repeats.forget_old(now_ms);
    }

    /// Executes a command whose body is at `address` in the log.
    fn execute(&mut self, command: Command, body: &[u8], address: u64) -> Effect {
        let format = self.format;
        self.raise_format(command.format());
        Effect::Count(match command {
            Command::Store { .. }
            | Command::Replace { .. }
            | Command::Reschedule { .. }
            | Command::StoreFreeingIds { .. } => {
                let (sender, number, mode) = self
                    .batch_of(command)
                    .expect("each of these commands has a batch");
                return self.store(sender, number, body, address, &mode);
            }
            Command::Recur(steps) => return self.recur(steps, body, address),
            Command::Subscribe(id, settings) => return self.configure(&id, settings, 0, false),
            Command::Configure {
                consumer,
                settings,
                first_position,
                reserves_filter,
            } => return self.configure(&consumer, settings, first_position, reserves_filter),
            Command::Reserve(id, conditions) => return self.reserve(&id, conditions),
            Command::Begin(id, positions) => {
                self.begin_without_leases(&id, &positions);
                0
            }
            Command::Settle(..) | Command::Open(..) | Command::Grant(..) | Command::Close(..) => {
                self.change_attempts(command, body.len(), address);
                0
            }
            Command::Tune(id, newer) => self.consumer_mut(&id).map_or(0, |consumer| {
                consumer.tuning = consumer.tuning.updated(newer);
                1
            }),
            Command::RetryNow(id) => {
                let now_ms = self.head.stamp.now_ms;
                self.consumer_mut(&id)
                    .map_or(0, |consumer| consumer.retry_now(now_ms))
            }
            Command::PurgeFinished(role, ranges) => {
                self.change(&role, |role| purge_finished(role, &ranges, format))
            }
            Command::Expire => return self.expire(),
            Command::Purge(role, ranges) => self.change(&role, |role| purge(role, &ranges, format)),
            Command::GiveUp(role, positions) => {
                self.change(&role, |role| give_up(role, &positions, format))
            }
            Command::Revive {
                role,
                consumer,
                positions,
            } => self.change(&role, |role| role.revive(consumer.as_deref(), &positions)),
            Command::Rewind(id, from) => {
                self.change(&id.role, |role| role.rewind(&id.name, from, format))
            }
            Command::Forget(id) => {
                self.change(&id.role, |role| role.forget(&id.name, format).into())
            }
            Command::Limit(role, bytes_max) => {
                let done = self
                    .role_or_new(&role)
                    .map(|role| role.bytes_max = bytes_max);
                return done.map_or_else(Effect::Limit, |()| Effect::Count(1));
            }
            Command::Upgrade | Command::Assign(..) => 0,
            Command::LimitIds(ids_max) | Command::RaiseFormat { ids_max, .. } => {
                self.records.ids_max = ids_max;
                0
            }
            Command::Reconfigure(members) => {
                self.members = Some(members);
                0
            }
            Command::Renew { nonce, wall_ms } => {
                self.begin_era(nonce, wall_ms);
                0
            }
            Command::EndHold => {
                self.era.hold = Hold::Over;
                (self.roles.values_mut()).for_each(|role| role.end_hold(format));
                0
            }
            Command::NoteFetched(all) => {
                self.note_fetched(all);
                0
            }
            Command::Evict {
                amount,
                takes_unfetched,
            } => return Effect::Evicted(self.evict_history(amount, takes_unfetched)),
        })
    }

    /// Applies a command that opens, grants or ends attempts. `body` is the length of the entry's body.
    fn change_attempts(&mut self, command: Command, body: usize, address: u64) -> Option<()> {
        let now_ms = self.head.stamp.now_ms;
        let format = self.format;
        match command {
            Command::Open(id, key, positions) => self
                .roles
                .get_mut(&id.role)?
                .open(&id.name, key, &positions, now_ms),
            Command::Grant(id, all) => {
                let attempts = &mut self.consumer_mut(&id)?.attempts;
                all.into_iter()
                    .for_each(|(attempt, holder)| attempts.grant(attempt, holder));
            }
            Command::Close(id, all) => {
                self.settle(&id, all, body, address, |role, attempt, next, result| {
                    role.close(&id.name, attempt, next, result, now_ms, format);
                });
            }
            Command::Settle(id, all) => {
                let all = all.into_iter().map(|one| (one.position, one.next));
                self.settle(&id, all, body, address, |role, position, next, result| {
                    role.settle(&id.name, position, next, result, now_ms, format);
                });
            }
            _ => unreachable!("only the commands about attempts come here"),
        }
        Some(())
    }

    /// Creates a consumer, or changes its settings.
    fn configure(
        &mut self,
        id: &ConsumerId,
        newer: ConsumerSettings,
        first_position: u64,
        reserves_filter: bool,
    ) -> Effect {
        let format = self.format;
        let until_ms = self.head.stamp.now_ms.saturating_add(RESERVED_MS);
        let is_new = self.consumer(id).is_none();
        let role = self.role_or_new(&id.role);
        let consumer = match role.and_then(|role| role.consumer_or_new(&id.name, first_position)) {
            Ok(consumer) => consumer,
            Err(limit) => return Effect::Limit(limit),
        };
        let former = consumer.conditions().to_vec();
        let mut settings = consumer.settings.updated(newer);
        if format.has(Rule::ConsumerDetails) {
            // Setting `conditions` distinguishes this consumer from one that only a job has created.
            consumer.unreserve(settings.conditions.get_or_insert_default());
        }
        consumer.configure(settings);
        let mut reconsidered = Ranges::default();
        if !is_same_filter(&former, consumer.conditions()) {
            reconsidered = consumer.reconsider_left_out();
        }
        if reserves_filter {
            consumer.reserve(former, until_ms);
        }
        let role = (self.roles.get_mut(&id.role)).expect("the consumer has a role");
        role.history.on_pending(&role.messages, &reconsidered);
        // A restore may have forgotten the consumer, with all its attempts, however late its worker returns.
        if is_new && format.has(Rule::Leases) && self.era.first_position > 0 {
            role.doubt_attempts(&id.name, self.era.first_position, self.head.stamp);
        }
        Effect::Count(1)
    }

    fn reserve(&mut self, id: &ConsumerId, conditions: Conditions) -> Effect {
        let until_ms = self.head.stamp.now_ms.saturating_add(RESERVED_MS);
        let consumer = self.consumer_mut(id);
        if consumer.is_none_or(|consumer| consumer.reserve(conditions, until_ms)) {
            Effect::Count(1)
        } else {
            Effect::Limit(Limit::Filters)
        }
    }

    /// Whether this state includes an entry that follows an earlier state of the same log.
    ///
    /// A leader proposes one entry for each offset, so the offset and the leader identify an entry, as index and term do in Raft.
    pub(crate) fn includes(&self, earlier: &State, entry: &[u8]) -> bool {
        let offset = earlier.head.log_bytes;
        let mut leaders = self.head.leaders.iter();
        let leader = leaders.rfind(|(first, _)| *first <= offset);
        let pair = leader.zip(command::decode(entry));
        offset < self.head.log_bytes
            && pair.is_some_and(|((_, leader), (stamp, ..))| *leader == stamp.leader)
    }

    fn change(&mut self, role: &RoleName, change: impl FnOnce(&mut Role) -> u64) -> u64 {
        self.roles.get_mut(role).map_or(0, change)
    }

    /// Whether the store has ever assigned a position, or has a schedule, which is as bad to lose as a message.
    pub(crate) fn has_held_messages(&self) -> bool {
        self.head.last_forgotten > 0
            || !self.schedules.by_name.is_empty()
            || self.roles.values().any(|role| role.next_position > 1)
    }

    /// Clears the lists of removed messages on a follower, which has no schedulers to consume them.
    pub(crate) fn forget_removed(&mut self) {
        for role in self.roles.values_mut() {
            role.removed = Removed::default();
            for consumer in role.consumers.values_mut() {
                consumer.withdrawn = Ranges::default();
            }
        }
    }

    /// Finds or creates a role. At the limit, empty roles are forgotten to make room, or else one that has only history, and their positions are not reused.
    fn role_or_new(&mut self, name: &RoleName) -> Result<&mut Role, Limit> {
        if self.roles.len() >= ROLES_MAX && !self.roles.contains_key(name) {
            let last = &mut self.head.last_forgotten;
            self.roles.retain(|_, role| {
                let is_forgotten = if self.format.has(Rule::IdleQueueEviction) {
                    role.is_idle_queue()
                } else {
                    role.is_empty()
                };
                if is_forgotten {
                    *last = role.next_position.max(*last);
                }
                !is_forgotten
            });
            if self.roles.len() >= ROLES_MAX && self.format.has(Rule::History) {
                self.evict_role();
            }
            if self.roles.len() >= ROLES_MAX {
                return Err(Limit::Roles);
            }
        }
        let first = self.head.last_forgotten.saturating_add(1);
        let entry = self.roles.entry(name.clone());
        Ok(entry.or_insert_with(|| Role {
            is_holding: self.era.hold != Hold::Over,
            ..Role::starting_at(first)
        }))
    }

    /// Calls `end` for each end of an entry, with the address of its result.
    fn settle<T>(
        &mut self,
        id: &ConsumerId,
        all: impl IntoIterator<Item = (T, Next)>,
        body: usize,
        address: u64,
        end: impl Fn(&mut Role, T, Next, u64),
    ) {
        let Some(role) = self.roles.get_mut(&id.role) else {
            return;
        };
        let mut offset = 0;
        for (which, next) in all {
            let result = address + offset;
            offset += u64::from(next.result_bytes());
            // A result that reached beyond the entry would point at other data in the log.
            if offset <= body as u64 {
                end(role, which, next, result);
            }
        }
    }

    fn expire(&mut self) -> Effect {
        let now_ms = self.head.stamp.now_ms;
        let limits = self.expiry_limits();
        let mut left = limits.removals;
        let mut expiries = Vec::new();
        for (name, role) in &mut self.roles {
            for consumer in role.consumers.values_mut() {
                (consumer.reserved).retain(|reserved| reserved.until_ms > now_ms);
            }
            role.ends.forget_old(now_ms, role.next_position);
            left -= role.time_out(now_ms, left, self.format);
            let cost = if limits.counts_consumers {
                role.removal_cost()
            } else {
                1
            };
            let messages: Vec<u64> = role
                .messages
                .expired(now_ms)
                .take(left.div_ceil(cost))
                .collect();
            left = left.saturating_sub(cost * messages.len());
            if !messages.is_empty() {
                for (consumer, count) in role.expire(&messages, self.format) {
                    let own = consumer
                        .as_ref()
                        .and_then(|name| role.consumers.get_mut(name));
                    if let Some(own) = own.filter(|_| self.format.has(Rule::ExpiryCounts)) {
                        own.expired = own.expired.saturating_add(count);
                    }
                    if self.format.has(Rule::Records) {
                        self.records.expired = self.records.expired.saturating_add(count);
                    }
                    expiries.push(Expiry {
                        role: name.clone(),
                        consumer,
                        count,
                    });
                }
            }
            let results: Vec<u64> = role.results.expired(now_ms).take(left).collect();
            left -= results.len();
            for position in results {
                role.remove_result(position);
            }
            left = left.saturating_sub(cost * role.trim(left.div_ceil(cost)));
        }
        Effect::Expired {
            expiries,
            is_unfinished: left == 0,
        }
    }

    /// Returns whether anything has outlived its time to live, and refreshes the tables in which nothing has.
    pub(crate) fn look_for_expired(&mut self, now_ms: u64) -> bool {
        let consumers = self.roles.values().flat_map(|role| role.consumers.values());
        let mut reserved = consumers.flat_map(|consumer| &consumer.reserved);
        let is_due = |role: &Role| {
            role.ends.has_old(now_ms)
                || role.jobs.first_overdue(now_ms).is_some()
                || role.has_excess_history()
        };
        // Any entry forgets old ids, so one is needed only if the last has left some.
        if self.ids.has_old(self.head.stamp.now_ms)
            || reserved.any(|reserved| reserved.until_ms <= now_ms)
            || self.roles.values().any(is_due)
        {
            return true;
        }
        let roles = self.roles.values_mut();
        let mut tables = roles.flat_map(|role| [&mut role.messages, &mut role.results]);
        tables.any(|slots| {
            let has_expired = slots.expired(now_ms).next().is_some();
            if !has_expired {
                slots.refresh(now_ms);
            }
            has_expired
        })
    }

    pub(crate) fn consumer(&self, id: &ConsumerId) -> Option<(&Role, &Consumer)> {
        let role = self.roles.get(&id.role)?;
        Some((role, role.consumers.get(&id.name)?))
    }

    fn consumer_mut(&mut self, id: &ConsumerId) -> Option<&mut Consumer> {
        Some(self.roles.get_mut(&id.role)?.consumers.get_mut(&id.name)?)
    }

    pub(crate) fn slot(&self, id: &SlotId) -> Option<Slot> {
        self.roles.get(&id.role)?.table(id.table).get(id.position)
    }

    pub(crate) fn relocate(&mut self, id: &SlotId, address: u64) {
        if let Some(role) = self.roles.get_mut(&id.role) {
            role.table_mut(id.table).relocate(id.position, address);
        }
    }

    /// Every index, with its role.
    pub(crate) fn tables(&self) -> impl Iterator<Item = (&RoleName, Table, &slots::Slots)> {
        self.roles.iter().flat_map(|(name, role)| {
            [Table::Messages, Table::Results].map(|table| (name, table, role.table(table)))
        })
    }

    pub(crate) fn size(&self) -> Size {
        let mut size = Size {
            checkpoint_bytes: self.repeats.checkpoint_bytes()
                + self.ids.checkpoint_bytes()
                + self.records.checkpoint_bytes()
                + self.schedules.checkpoint_bytes
                + 16 * self.head.leaders.len() as u64,
            ..Size::default()
        };
        size.memory_bytes = MEMORY_PER_CHECKPOINT_BYTE * size.checkpoint_bytes;
        for role in self.roles.values() {
            let checkpoint_bytes = role.checkpoint_bytes();
            size.messages += role.messages.count();
            size.records += role.messages.count() + role.results.count();
            size.bytes += role.bytes();
            size.first_to_evict = size.first_to_evict + role.first_to_evict();
            size.unfetched = size.unfetched + role.unfetched();
            size.checkpoint_bytes += checkpoint_bytes;
            size.memory_bytes += role.memory_bytes(checkpoint_bytes);
            // One consumer may have to index all grouped messages. The others can do with the first.
            let grouped = role.tags.grouped.count();
            if let Some(others) = role.consumers.len().checked_sub(1) {
                size.grouped += grouped + grouped.min(GROUPED_MIN as u64) * others as u64;
            }
            size.missing += role.messages.missing() + role.results.missing();
            size.missing_bytes += role.messages.missing_bytes() + role.results.missing_bytes();
        }
        size
    }

    /// Begins an era after a recovery. The store may have lost entries, and with them positions and consumers.
    pub(crate) fn begin_era(&mut self, nonce: u64, wall_ms: u64) {
        self.skip_positions(wall_ms);
        self.era.nonce = nonce;
        self.era.first_position = self.head.last_forgotten.saturating_add(1);
        self.begin_hold();
        self.schedules.on_recovery(wall_ms);
    }

    /// Makes all roles continue above the positions that lost entries may have given out: at the wall clock's microseconds.
    pub(crate) fn skip_positions(&mut self, wall_ms: u64) {
        let used = self.roles.values().map(|role| role.next_position).max();
        let used = used.unwrap_or(0).max(self.head.last_forgotten);
        // The positions jump ahead even if the clock was set back.
        let first = wall_ms
            .saturating_mul(1_000)
            .max(used.saturating_add(1 << 32));
        self.head.last_forgotten = first - 1;
        self.roles.values_mut().for_each(|role| role.skip_to(first));
    }
}

/// Removes the messages and results in these ranges; returns the number of messages.
fn purge(role: &mut Role, ranges: &[Range<u64>], format: Format) -> u64 {
    let mut count = 0;
    for range in ranges {
        let mut messages = positions_in(role, Table::Messages, range);
        messages.extend(role.attempted_in(range.clone()));
        let results = positions_in(role, Table::Results, range);
        for position in messages {
            count += u64::from(role.cancel(position, format));
        }
        for position in results {
            role.remove_result(position);
        }
    }
    count
}

/// Removes the results and the finished messages in these ranges, except the newest one of each key; returns at how many positions.
fn purge_finished(role: &mut Role, ranges: &[Range<u64>], format: Format) -> u64 {
    let mut removed = Ranges::default();
    for range in ranges {
        for position in positions_in(role, Table::Messages, range) {
            if !role.is_unfinished(position) && !role.keys.is_newest(position) {
                role.evict(position, Cause::Purged, format);
                removed.insert(position);
            }
        }
        for position in positions_in(role, Table::Results, range) {
            role.remove_result(position);
            removed.insert(position);
        }
    }
    removed.count()
}

fn positions_in(role: &Role, table: Table, range: &Range<u64>) -> Vec<u64> {
    let positions = role.table(table).from(range.start).map(|(at, _)| at);
    positions.take_while(|at| *at < range.end).collect()
}

fn give_up(role: &mut Role, positions: &[u64], format: Format) -> u64 {
    let remove = |&position: &u64| {
        role.remove_result(position);
        u64::from(role.evict(position, Cause::Lost, format))
    };
    positions.iter().map(remove).sum()
}
