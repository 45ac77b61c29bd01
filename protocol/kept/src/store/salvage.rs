//! Recovering as much as possible from a damaged log.
//!
//! Entries and pieces have checksums of their own, so a damaged frame loses only the records that are hit.
//! A later frame has each batch's *placement*: the positions that its messages got.
//! With that, messages keep their positions after a loss, so acknowledgements and cancellations stay in force, and a damaged message costs no other one of its batch.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Bound;

use bytes::Bytes;
use rolecast_membership::RoleName;
use rolecast_quorum::LogIndex;
use serde::{Deserialize, Serialize};

use super::journal::{Found, kind};
use super::{Marks, Store, encode};
use crate::command;
use crate::message;
use crate::query::Stored;
use crate::state::State;

/// The most placements that wait for a frame. They accumulate only on a full disk, and in a log of release 0.1.3.
const PLACEMENTS_MAX: usize = 1 << 16;

/// Where the messages of a committed entry went.
#[derive(Serialize, Deserialize)]
pub(super) struct Placement {
    pub(super) index: LogIndex,
    address: u64,
    bytes: u32,
    /// See [`checksum_without_messages`].
    checksum: u32,
    outcomes: Vec<Stored>,
}

/// The replay of a log from its first damage on.
#[derive(Default)]
pub(super) struct Salvage {
    /// The intact entries that are not applied yet, with their addresses.
    entries: BTreeMap<LogIndex, (Bytes, u64)>,
    placements: BTreeMap<LogIndex, Placement>,
    /// Once an entry is lost, the roles whose next position is known again.
    placed_roles: Option<BTreeSet<RoleName>>,
    /// The address and the size of each batch whose positions are unknown.
    unplaced: Vec<(u64, usize)>,
}

/// Finds the roles of which a checkpoint has lost pieces. Its pieces are in the order of their roles.
#[derive(Default)]
pub(super) struct LostPieces {
    /// The number that the next piece should have.
    expected: u64,
    last_role: Option<RoleName>,
    is_after_damage: bool,
    /// For each loss, the roles of the pieces before and after it.
    losses: Vec<(Option<RoleName>, Option<RoleName>)>,
}

/// Placements.
impl Store {
    /// Notes where the messages of the entry at the commit index went.
    pub(super) fn note_placement(&mut self, entry: &[u8], address: u64, outcomes: &[Stored]) {
        if self.commit_index <= self.placed_until {
            return;
        }
        if self.placements.len() == PLACEMENTS_MAX {
            self.placements.pop_front();
        }
        self.placements.push_back(encode(&Placement {
            index: self.commit_index,
            address,
            bytes: entry.len() as u32,
            checksum: checksum_without_messages(entry),
            outcomes: outcomes.to_vec(),
        }));
    }

    /// Adds the placements to the frame, as far as they fit. They are never a reason for a sync.
    pub(super) fn push_placements(&mut self) -> io::Result<()> {
        while let Some(bytes) = self.placements.front().map(Vec::len)
            && self.make_room_beside_a_cycle(bytes as u64)?
            && let Some(placement) = self.placements.pop_front()
        {
            self.journal.push(kind::PLACEMENT, &[], &placement);
        }
        Ok(())
    }
}

impl Salvage {
    /// Takes over the uncommitted entries of a store, whose replay goes on at this address.
    ///
    /// It reads all placements first, because those of entries that release 0.1.3 wrote follow much later.
    pub(super) fn of(store: &mut Store, address: u64) -> Self {
        let tail = store.tail.drain(..).map(|own| (own.entry, own.address));
        let mut salvage = Salvage {
            entries: (store.commit_index + 1..).zip(tail).collect(),
            ..Salvage::default()
        };
        let mut next = Some(address);
        while let Some(address) = next {
            let Found::Frame(frame) = store.journal.frame_at(address) else {
                next = store.journal.next_tag(address);
                continue;
            };
            let records = frame.records().filter(|own| own.kind == kind::PLACEMENT);
            for placement in records.filter_map(|own| postcard::from_bytes(&own.contents).ok()) {
                salvage.on_placement(placement);
            }
            next = Some(frame.end);
        }
        salvage
    }

    pub(super) fn on_entry(&mut self, index: LogIndex, entry: Bytes, address: u64) {
        // As in an intact log, an entry replaces all entries from its index on.
        self.entries.split_off(&index);
        self.entries.insert(index, (entry, address));
    }

    pub(super) fn on_placement(&mut self, placement: Placement) {
        self.placements.insert(placement.index, placement);
    }

    pub(super) fn on_marks(&mut self, store: &mut Store, marks: Marks) {
        self.entries.split_off(&marks.last_index.saturating_add(1));
        self.apply_until(store, marks.commit_index);
    }

    /// Something is lost that may have stored messages or created a consumer.
    pub(super) fn on_loss(&mut self, state: &mut State) {
        self.placed_roles = Some(BTreeSet::new());
        state.begin_hold();
    }

    /// Applies all that is left. Batches without a placement come last, at positions that no message can have had.
    pub(super) fn finish(mut self, store: &mut Store, wall_ms: u64) {
        self.apply_until(store, LogIndex::MAX);
        if !self.unplaced.is_empty() {
            store.state.skip_positions(wall_ms);
        }
        let last = store.state.head.stamp;
        for (address, bytes) in self.unplaced {
            let mut entry = vec![0; bytes];
            if store.journal.segments.load(address, &mut entry) {
                store.state.apply_after_loss(&entry, address);
            }
        }
        store.state.advance_time(last);
    }

    fn apply_until(&mut self, store: &mut Store, last: LogIndex) {
        while let Some(index) = self.next_index().filter(|index| *index <= last) {
            let entry = self.entries.remove(&index);
            let placement = self.placements.remove(&index);
            let Some(skipped) = index.checked_sub(store.commit_index.saturating_add(1)) else {
                continue;
            };
            self.lose(store, skipped);
            store.commit_index = index;
            match (placement, entry) {
                (Some(placement), _) => self.apply_placed(store, placement),
                (None, Some((entry, address))) => self.apply(store, &entry, address),
                (None, None) => unreachable!("the next index is that of an entry or a placement"),
            }
        }
    }

    fn next_index(&self) -> Option<LogIndex> {
        let firsts = [self.entries.keys().next(), self.placements.keys().next()];
        firsts.into_iter().flatten().min().copied()
    }

    fn lose(&mut self, store: &mut Store, entries: u64) {
        if entries > 0 {
            // The damage that began the salvage has its description already.
            store.note_damage(entries, String::new);
            self.on_loss(&mut store.state);
        }
    }

    fn apply_placed(&mut self, store: &mut Store, placement: Placement) {
        let mut entry = vec![0; placement.bytes as usize];
        let is_read = store.journal.segments.load(placement.address, &mut entry);
        if !is_read || checksum_without_messages(&entry) != placement.checksum {
            store.note_damage(1, String::new);
            self.placed_roles = Some(BTreeSet::new());
            return;
        }
        if let Some(placed) = &mut self.placed_roles {
            let is_stored = |one: &Stored| matches!(one, Stored::At(_) | Stored::Evicting(_));
            if placement.outcomes.iter().all(is_stored) {
                placed.extend(roles_in(&entry));
            }
        }
        store
            .state
            .restore_batch(&entry, placement.address, placement.outcomes);
    }

    fn apply(&mut self, store: &mut Store, entry: &[u8], address: u64) {
        match &self.placed_roles {
            None => drop(store.state.apply(entry, address)),
            Some(placed) if roles_in(entry).is_subset(placed) => {
                store.state.apply_after_loss(entry, address);
            }
            Some(placed) => {
                // This batch took unknown positions, so the next ones of its roles are unknown too.
                self.placed_roles = Some(placed - &roles_in(entry));
                self.unplaced.push((address, entry.len()));
                if let Some((stamp, ..)) = command::decode(entry) {
                    store.state.advance_time(stamp);
                }
            }
        }
    }
}

impl LostPieces {
    pub(super) fn on_damage(&mut self) {
        self.is_after_damage = true;
    }

    /// Release 0.1.3 gives its pieces no numbers.
    pub(super) fn on_piece(&mut self, number: Option<u64>, role: Option<&RoleName>) {
        if self.is_after_damage && number != Some(self.expected) {
            self.losses.push((self.last_role.clone(), role.cloned()));
        }
        self.is_after_damage &= number.is_some();
        self.expected = number.map_or(0, |number| number.saturating_add(1));
        self.last_role = role.cloned();
    }

    /// Makes the consumers of the affected roles start over; returns whether any piece is lost.
    pub(super) fn finish(mut self, pieces: u64, state: &mut State) -> bool {
        let is_end_lost = self.is_after_damage && (pieces == 0 || self.expected != pieces);
        for (before, after) in &self.losses {
            // The pieces without a role come first.
            if let Some(after) = after
                .as_ref()
                .filter(|after| Some(*after) >= before.as_ref())
            {
                let first = before.as_ref().map_or(Bound::Unbounded, Bound::Included);
                state.forget_progress((first, Bound::Included(after)));
            }
        }
        if is_end_lost {
            let last_role = self.last_role.take();
            let first = last_role.as_ref().map_or(Bound::Unbounded, Bound::Included);
            state.forget_progress((first, Bound::Unbounded));
        }
        is_end_lost || !self.losses.is_empty()
    }
}

/// The roles in which an entry stores messages.
fn roles_in(entry: &[u8]) -> BTreeSet<RoleName> {
    let decoded = command::decode(entry).filter(|(_, command, _)| command.stores_batch());
    let items = decoded.map(|(_, _, batch)| message::raw_items(batch));
    items.into_iter().flatten().map(|item| item.role).collect()
}

/// The checksum of all that surrounds the messages of an entry, each of which has its own.
fn checksum_without_messages(entry: &[u8]) -> u32 {
    let batch = command::decode(entry).map_or(&[][..], |(_, _, batch)| batch);
    let mut checksum = crc32fast::Hasher::new();
    checksum.update(&entry[..entry.len() - batch.len()]);
    let mut rest = batch;
    while let Some((_, message, after)) = message::split_item(rest) {
        checksum.update(&rest[..rest.len() - after.len() - message.len()]);
        rest = after;
    }
    checksum.update(rest);
    checksum.finalize()
}
