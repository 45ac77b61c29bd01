//! When the leader evicts history.
//!
//! An eviction frees disk space only after a compaction, and each keeper compacts in its own time. So the leader does not wait for a store to be full.
//! Each keeper reports its capacity, and the leader keeps the state within a share of that, as far as history allows.
//! As for sends, a configured limit counts at every keeper, but a machine that is short of space or memory counts only if a majority is.

use std::collections::BTreeMap;
use std::io;

use rolecast_membership::RoleName;
use rolecast_quorum::SEATS_MAX;

use super::Keeper;
use super::leading::{Leader, Proposal};
use super::memory::needed_bytes;
use crate::command::Command;
use crate::peer::{Capacities, Capacity};
use crate::state::history::Amount;
use crate::state::ranges::Ranges;
use crate::state::{Effect, REMOVALS_MAX, Size};
use crate::store::Store;

/// The shares of a capacity, in 48ths. History is evicted beyond half of it, which keeps compaction cheap, and memory free for other work.
const HISTORY_SHARE: u64 = 24;
/// Results that nobody has fetched are evicted beyond two thirds.
const UNFETCHED_SHARE: u64 = 32;
/// Beside a backlog, they may have an eighth until a send needs it, so that their submitters have time to fetch them.
/// Other history keeps as much beside them, or old results would leave a late consumer nothing.
const SPARED_SHARE: u64 = 6;
/// Compaction leaves a segment alone that is three quarters live, so only so much of a store is sure to be usable.
const USABLE_SHARE: u64 = 36;
/// How much more is evicted with each tick for which a batch waits in vain.
const SHARE_PER_TICK: u64 = 4;
/// What the index takes for a record, at least.
const RECORD_MEMORY_BYTES: u64 = 32;
/// One entry can evict at least this many records, however many consumers their roles have.
const MANY_RECORDS: u64 = REMOVALS_MAX as u64 / 256;
/// How long the fetches of results are collected for one entry. The next leader takes those that are lost for unfetched.
const FETCHES_COLLECTED_MS: u64 = 10_000;

#[derive(Default)]
pub(super) struct Evicting {
    /// Whether an eviction waits for its commit.
    is_proposing: bool,
    /// The size of the largest batch for which there was no room since the last tick.
    wanted_bytes: Option<u64>,
    /// For how many ticks in a row a batch has found no room, although no compaction was under way.
    blocked_ticks: u64,
    /// The size of the state when `evict_if_grown` last looked.
    seen_bytes: u64,
    fetches: Fetches,
}

/// The results that were fetched, and of which the log does not know yet.
#[derive(Default)]
struct Fetches {
    positions: BTreeMap<RoleName, Ranges>,
    count: usize,
    since_ms: u64,
}

impl Capacity {
    fn of(size: Size) -> Self {
        Capacity {
            disk_bytes: size.bytes + 2 * size.checkpoint_bytes,
            memory_bytes: needed_bytes(size),
        }
    }

    fn share(self, share: u64) -> Self {
        Capacity {
            disk_bytes: self.disk_bytes / 48 * share,
            memory_bytes: self.memory_bytes / 48 * share,
        }
    }

    fn min(self, other: Self) -> Self {
        Capacity {
            disk_bytes: self.disk_bytes.min(other.disk_bytes),
            memory_bytes: self.memory_bytes.min(other.memory_bytes),
        }
    }

    /// About how much has to go for a state of this size to fit. Each record takes its part of the index with it.
    fn excess_of(self, size: Size) -> Amount {
        let used = Capacity::of(size);
        let part = |all: u64, used: u64, bound: u64| {
            let excess = u128::from(used.saturating_sub(bound));
            (u128::from(all) * excess).div_ceil(used.max(1).into()) as u64
        };
        Amount {
            records: part(size.records, used.memory_bytes, self.memory_bytes),
            bytes: part(size.bytes, used.disk_bytes, self.disk_bytes),
        }
    }
}

impl Keeper {
    pub(super) fn capacities(&self) -> Capacities {
        capacities_of(&self.store)
    }
}

impl Leader<'_> {
    pub(super) fn on_result_fetched(&mut self, name: &RoleName, position: u64) {
        let now_ms = self.now_ms();
        let role = self.store.state.roles.get(name);
        let fetches = &mut self.state.evicting.fetches;
        if role.is_some_and(|role| !role.is_fetched(position)) {
            if fetches.count == 0 {
                fetches.since_ms = now_ms;
            }
            fetches.count += 1;
            let own = fetches.positions.entry(name.clone()).or_default();
            own.insert(position);
        }
    }

    pub(super) fn tick_evictions(&mut self) -> io::Result<()> {
        self.propose_eviction()?;
        let own = &mut self.state.evicting;
        own.blocked_ticks = match own.wanted_bytes.take() {
            Some(_) => own.blocked_ticks + u64::from(!self.store.is_cleaning()),
            None => 0,
        };
        Ok(())
    }

    /// Evicts for a batch that has found no room; returns whether the batch will fit after that.
    pub(super) fn evict_for(&mut self, bytes: u64) -> io::Result<bool> {
        let own = &mut self.state.evicting;
        own.wanted_bytes = own.wanted_bytes.max(Some(bytes));
        self.propose_eviction()?;
        let size = self.store.state.size();
        let history = size.first_to_evict + size.unfetched;
        let excess = self.room_beside(bytes).excess_of(size);
        Ok(history.records > 0
            && excess.bytes <= history.bytes
            && excess.records <= history.records)
    }

    /// Keeps up with senders that could fill the store between two ticks. The store measures itself after each half segment.
    pub(super) fn evict_if_grown(&mut self) -> io::Result<()> {
        let bytes = self.store.size().bytes;
        if std::mem::replace(&mut self.state.evicting.seen_bytes, bytes) < bytes {
            self.propose_eviction()?;
        }
        Ok(())
    }

    /// Proposes to evict history, if that is due. The fetches are recorded first, because they decide what goes.
    fn propose_eviction(&mut self) -> io::Result<()> {
        if self.state.evicting.is_proposing || !self.state.is_ready() {
            return Ok(());
        }
        let now_ms = self.now_ms();
        let has_evictions = !self.evictions().is_empty();
        let fetches = &mut self.state.evicting.fetches;
        let is_due = has_evictions
            || fetches.count >= REMOVALS_MAX / 4
            || fetches.since_ms + FETCHES_COLLECTED_MS <= now_ms;
        if fetches.count == 0 || !is_due {
            return self.evict();
        }
        let all = std::mem::take(fetches).positions.into_iter();
        let all = all.map(|(name, own)| (name, own.into_ranges().collect()));
        let command = Command::NoteFetched(all.collect());
        self.state.evicting.is_proposing = self.propose(&command, &[], Proposal::Eviction)?;
        Ok(())
    }

    fn evict(&mut self) -> io::Result<()> {
        let mut evictions = self.evictions();
        if let Some(last) = evictions.pop() {
            for earlier in evictions {
                self.propose(&earlier, &[], Proposal::Preliminary)?;
            }
            self.state.evicting.is_proposing = self.propose(&last, &[], Proposal::Eviction)?;
        }
        Ok(())
    }

    /// Goes on at once after recording fetches, or after evicting so many records that the entry may have reached its limit.
    pub(super) fn on_eviction_committed(&mut self, effect: &Effect) -> io::Result<()> {
        self.state.evicting.is_proposing = false;
        match effect {
            Effect::Evicted(records) if *records < MANY_RECORDS => Ok(()),
            _ => self.evict(),
        }
    }

    fn evictions(&self) -> Vec<Command> {
        let size = self.store.state.size();
        let first = size.first_to_evict;
        let history = first + size.unfetched;
        if history.records == 0 {
            return Vec::new();
        }
        let capacity = self.capacity();
        let mut first_bound = capacity.share(HISTORY_SHARE);
        let mut last_bound = capacity.share(UNFETCHED_SHARE);
        let spared = capacity.share(SPARED_SHARE);
        let mut is_wanted = false;
        if let Some(bytes) = self.state.evicting.wanted_bytes.filter(|bytes| {
            // No history is given up for a batch that is too large even without it.
            let others = size.bytes - history.bytes;
            others + bytes + self.store.overhead_bytes() <= capacity.disk_bytes
        }) {
            // If that estimate proves too high, history goes step by step until the batch fits.
            let ticks = self.state.evicting.blocked_ticks.saturating_sub(1);
            let bound = self
                .room_beside(bytes)
                .share(48_u64.saturating_sub(SHARE_PER_TICK * ticks));
            first_bound = first_bound.min(bound);
            last_bound = last_bound.min(bound);
            is_wanted = true;
        }
        let excess = first_bound.excess_of(size);
        let last_excess = last_bound.excess_of(size);
        let split = |of: fn(Amount) -> u64, spared: u64| {
            let unspared = |amount| of(amount).saturating_sub(spared);
            let without_unfetched = of(excess).saturating_sub(of(size.unfetched));
            let of_first = without_unfetched
                .max(unspared(first))
                .min(of(excess))
                .min(of(first));
            let rest = of(last_excess).saturating_sub(of_first);
            let of_results = rest.min(unspared(size.unfetched));
            if !is_wanted {
                return [of_first, of_results];
            }
            // What is spared goes too, in the same order.
            let further = (rest - of_results).min(of(first) - of_first);
            [of_first + further, (rest - further).min(of(size.unfetched))]
        };
        let records = split(|own| own.records, spared.memory_bytes / RECORD_MEMORY_BYTES);
        let bytes = split(|own| own.bytes, spared.disk_bytes);
        let evict = |takes_unfetched: bool| {
            let amount = Amount {
                records: records[usize::from(takes_unfetched)],
                bytes: bytes[usize::from(takes_unfetched)],
            };
            (amount != Amount::default()).then_some(Command::Evict {
                amount,
                takes_unfetched,
            })
        };
        [false, true].into_iter().filter_map(evict).collect()
    }

    /// The size of a state beside which a batch should fit.
    fn room_beside(&self, bytes: u64) -> Capacity {
        let mut capacity = self.capacity();
        let taken = bytes + self.store.overhead_bytes();
        capacity.disk_bytes = capacity.disk_bytes.saturating_sub(taken);
        capacity.share(USABLE_SHARE)
    }

    /// What all keepers are configured to hold, and a majority can hold at present.
    fn capacity(&self) -> Capacity {
        let group = self.store.membership().map(|own| own.group);
        let reports = (1..=SEATS_MAX).filter_map(|seat| Some(self.peers.holder(seat)?.1));
        let reports = reports.filter(|report| report.group == group);
        let mut all = Vec::from_iter(reports.map(|report| report.capacities));
        all.push(capacities_of(self.store));
        let of_majority = |of: fn(&Capacities) -> u64| {
            let mut sizes = Vec::from_iter(all.iter().map(of));
            sizes.sort_unstable();
            sizes[sizes
                .len()
                .saturating_sub(usize::from(self.seats()) / 2 + 1)]
        };
        let present = Capacity {
            disk_bytes: of_majority(|own| own.present.disk_bytes),
            memory_bytes: of_majority(|own| own.present.memory_bytes),
        };
        let configured = all.iter().map(|own| own.configured);
        configured.fold(present, Capacity::min)
    }
}

fn capacities_of(store: &Store) -> Capacities {
    Capacities {
        configured: Capacity {
            disk_bytes: store.bytes_max,
            memory_bytes: store.memory_limit,
        },
        present: Capacity {
            disk_bytes: store.possible_file_bytes(),
            memory_bytes: store.memory_allowance,
        },
    }
}
