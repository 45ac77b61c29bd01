//! Creating a store, and reading it back: the checkpoint, the frames after it, and every message.
//!
//! A damaged store is not changed. What can be read of it becomes its state, in case an operator recovers from it.

use std::collections::{BTreeSet, VecDeque};
use std::io;

use rolecast_quorum::Terms;

use super::anchor::{self, Anchor};
use super::cleaning::Cleaner;
use super::journal::{Found, HEADER_BYTES, Journal, Record, kind};
use super::messages::Unreadable;
use super::parity::{Parity, place_of};
use super::salvage::{LostPieces, Placement, Salvage};
use super::segments::Segments;
use super::{Damage, Marks, Membership, OpenError, Store, Uncommitted};
use crate::budget::{Budget, TURN_WORK};
use crate::command;
use crate::disk::{Disk, SetAside, is_full};
use crate::format::Format;
use crate::message::is_intact;
use crate::state::pieces::Piece;
use crate::state::slots::{MISSING, Slot};
use crate::state::{SlotId, State};

/// What a gap of unknown size counts as.
const UNKNOWN_ENTRIES: u64 = 1_000;
/// Messages that lie closer together than this are verified with one read, of up to [`RUN_BYTES_MAX`].
const GAP_BYTES_MAX: u64 = 4 << 10;
const RUN_BYTES_MAX: u64 = 1 << 20;

impl Store {
    /// Opens the store in a directory, or creates one there with this salt.
    pub(crate) fn open(
        mut disk: Box<dyn Disk>,
        bytes_max: u64,
        salt: u64,
        wall_ms: u64,
    ) -> Result<Self, OpenError> {
        // After a crash, some names may exist in the cache alone.
        disk.sync_directory()?;
        let files = disk.list()?;
        let has = |name: &str| files.iter().any(|(file, _)| file == name);
        let logs = files.iter();
        let logs = logs.filter_map(|(name, bytes)| Some((Segments::parse_name(name)?, *bytes)));
        let logs: Vec<((u64, u64), u64)> = logs.collect();
        if !has(anchor::FILE) && (logs.is_empty() || has(anchor::DRAFT)) {
            let mut store = Store::blank(disk, new_anchor(salt, bytes_max), bytes_max);
            store.create()?;
            return Ok(store);
        }
        for (name, _) in files.iter().filter(|(name, _)| is_own_file(name)) {
            check_access(&mut *disk, name)?;
        }
        let found = Anchor::read(&mut *disk)?;
        // If the anchor is unreadable,
        // the name and the size of a segment give the salt and the length.
        let guess = logs.iter().max_by_key(|(_, bytes)| *bytes);
        let guess = match guess.filter(|(_, bytes)| *bytes > 0 && bytes % 8 == 0) {
            Some(&((salt, _), segment_bytes)) => Anchor {
                segment_bytes,
                ..new_anchor(salt, bytes_max)
            },
            None => new_anchor(salt, bytes_max),
        };
        let anchor = found.as_ref().map_or(guess, |(anchor, _)| anchor.clone());
        let mut store = Store::blank(disk, anchor, bytes_max);
        let segments = &mut store.journal.segments;
        for &((_, number), bytes) in logs.iter().filter(|((own, _), _)| *own == segments.salt) {
            segments.numbers.insert(number);
            if bytes != segments.length {
                segments.wrong_sized.insert(number);
            }
        }
        if found.is_none() {
            store.note_damage(0, || format!("the file {:?} is unreadable", anchor::FILE));
            store.find_anchor();
        }
        let last_frame = store.load(wall_ms)?;
        // A read that has failed for a transient reason must not be taken for damage.
        if let Some(error) = store.journal.segments.transient_error.take() {
            return Err(error.into());
        }
        if store.damage.is_none() {
            store.resume(last_frame, found.is_some_and(|(_, are_same)| are_same))?;
        }
        store.cleaner.measure(&store.state);
        Ok(store)
    }

    /// Fails as [`open`](Self::open) would, but reads no log and writes nothing.
    ///
    /// A keeper that `is_alone` has no other to repair a damaged anchor, so that is an error too.
    pub(crate) fn inspect(disk: &mut dyn Disk, is_alone: bool) -> Result<(), OpenError> {
        let files = disk.list()?;
        for (name, _) in files.iter().filter(|(name, _)| is_own_file(name)) {
            check_access(disk, name)?;
        }
        match Anchor::read(disk)? {
            None if is_alone && files.iter().any(|(name, _)| name == anchor::FILE) => {
                Err(OpenError::Damaged)
            }
            _ => Ok(()),
        }
    }

    /// Creates a store that no keeper takes for whole before [`finish_backup`](Self::finish_backup), with segments that suit a keeper with this limit.
    pub(crate) fn begin_backup(disk: Box<dyn Disk>, bytes_max: u64, salt: u64) -> io::Result<Self> {
        let mut store = Store::blank(disk, new_anchor(salt, bytes_max), u64::MAX);
        store.anchor_file = anchor::INCOMPLETE_BACKUP;
        store.create()?;
        Ok(store)
    }

    /// Writes a last checkpoint, deletes the spare segments, and gives the anchor its name.
    pub(crate) fn finish_backup(&mut self, membership: Membership) -> io::Result<()> {
        self.install(self.state.clone(), self.commit_index, membership)?;
        let segments = &mut self.journal.segments;
        segments.truncate(self.journal.end + 2 * HEADER_BYTES)?;
        segments.disk.rename(self.anchor_file, anchor::FILE)?;
        segments.disk.sync_directory()
    }

    /// Starts an empty store in place of this one, whose files are moved aside if there is a reason to keep them.
    pub(crate) fn start_over(&mut self, salt: u64, why: Option<SetAside>) -> io::Result<()> {
        let disk = &mut self.journal.segments.disk;
        if let Some(why) = why {
            let files = disk.list()?.into_iter().map(|(name, _)| name);
            let own = files.filter(|name| is_own_file(name));
            disk.set_aside(&own.collect::<Vec<_>>(), why)?;
        } else {
            // After a crash, the draft tells the next start to discard the segments.
            disk.rename(anchor::FILE, anchor::DRAFT)?;
        }
        disk.sync_directory()?;
        self.anchor = new_anchor(salt, self.bytes_max);
        let segments = &mut self.journal.segments;
        segments.salt = salt;
        segments.length = self.anchor.segment_bytes;
        (segments.numbers, segments.wrong_sized) = Default::default();
        (self.state, self.tail, self.recent) = Default::default();
        (self.terms, self.written, self.cleaner) = Default::default();
        self.placements.clear();
        self.placed_until = 0;
        self.commit_index = 0;
        self.journal.discard_frame();
        self.journal.end = 0;
        self.membership = None;
        self.damage = None;
        self.unreadable = Unreadable::default();
        self.create()
    }

    /// Commits the whole log, and makes the resulting state the start of another era.
    ///
    /// All other keepers fetch that state, so it can have the latest format at once.
    pub(crate) fn bootstrap_era(&mut self, membership: Membership, wall_ms: u64) -> io::Result<()> {
        while self.commit_next().is_some() {}
        let mut state = self.state.clone();
        state.raise_format(Format::LATEST);
        state.members = None;
        state.begin_era(0, wall_ms);
        if self.damage.is_some() {
            self.journal.end = self.journal.segments.end().max(self.anchor.known_end());
            let disk = &mut self.journal.segments.disk;
            disk.create(anchor::FILE, anchor::FILE_BYTES)?;
            disk.sync_directory()?;
        }
        self.install(state, self.commit_index, membership)?;
        self.damage = None;
        Ok(())
    }

    fn blank(disk: Box<dyn Disk>, anchor: Anchor, bytes_max: u64) -> Self {
        let segments = Segments {
            disk,
            salt: anchor.salt,
            length: anchor.segment_bytes,
            numbers: BTreeSet::new(),
            wrong_sized: BTreeSet::new(),
            transient_error: None,
        };
        Store {
            memory_allowance: u64::MAX,
            memory_limit: u64::MAX,
            memory_room: u64::MAX,
            is_index_full: false,
            is_crowded_out: false,
            is_memory_short: false,
            budget: Budget::new(TURN_WORK),
            journal: Journal::new(segments, 0),
            anchor,
            anchor_file: anchor::FILE,
            bytes_max,
            state: State::default(),
            commit_index: 0,
            tail: VecDeque::new(),
            recent: VecDeque::new(),
            placements: VecDeque::new(),
            placed_until: 0,
            terms: Terms::default(),
            membership: None,
            written: Marks::default(),
            damage: None,
            cleaner: Cleaner::default(),
            unreadable: Unreadable::default(),
            verification: None,
        }
    }

    /// The draft of the anchor shows that the segments beside it belong to a store that was never complete.
    fn create(&mut self) -> io::Result<()> {
        let disk = &mut self.journal.segments.disk;
        match disk.create(anchor::DRAFT, anchor::FILE_BYTES) {
            Err(error) if is_full(&error) && disk.discard_set_aside()? => return self.create(),
            created => created?,
        }
        disk.sync_directory()?;
        for (name, _) in disk.list()? {
            if Segments::parse_name(&name).is_some() {
                disk.remove(&name)?;
            }
        }
        if !self.journal.reserve(0)? {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let disk = &mut *self.journal.segments.disk;
        self.anchor.write(disk, anchor::DRAFT)?;
        disk.rename(anchor::DRAFT, self.anchor_file)?;
        disk.sync_directory()
    }

    /// Makes an intact store ready for appending.
    fn resume(&mut self, last_frame: u64, is_anchor_whole: bool) -> io::Result<()> {
        let segments = &mut self.journal.segments;
        // A power cut may have left only some of the newest segments.
        let is_usable = |number: &u64| {
            segments.numbers.contains(number) && !segments.wrong_sized.contains(number)
        };
        let usable = (self.journal.end / segments.length..).take_while(is_usable);
        let until = (self.journal.end / segments.length + usable.count() as u64) * segments.length;
        segments.truncate(until.max(self.journal.end))?;
        if !is_anchor_whole {
            self.anchor.write(&mut *segments.disk, anchor::FILE)?;
        }
        segments.disk.sync(anchor::FILE)?;
        self.journal.reserve(0)?;
        self.written = self.marks();
        self.journal.resync(last_frame)
    }

    pub(super) fn note_damage(&mut self, lost_entries: u64, what: impl FnOnce() -> String) {
        let damage = self.damage.get_or_insert_with(|| Damage {
            what: what(),
            lost_entries: 0,
        });
        damage.lost_entries = damage.lost_entries.saturating_add(lost_entries);
    }

    fn note_bad_frame(&mut self, address: u64, lost_entries: u64) {
        let segments = &self.journal.segments;
        let name = segments.name(address / segments.length);
        let offset = address % segments.length;
        self.note_damage(lost_entries, || {
            format!("the frame at byte {offset} of {name} is damaged or missing")
        });
    }

    /// Looks through all segments for the last checkpoint.
    fn find_anchor(&mut self) {
        let first = self.journal.segments.numbers.first();
        let mut next = first.map(|first| first * self.anchor.segment_bytes);
        while let Some(address) = next {
            let Found::Frame(frame) = self.journal.frame_at(address) else {
                next = self.journal.next_tag(address);
                continue;
            };
            let anchors = frame.records().filter(|record| record.kind == kind::ANCHOR);
            if let Some(Ok(anchor)) = anchors
                .last()
                .map(|anchor| postcard::from_bytes(&anchor.contents))
            {
                self.anchor = anchor;
                self.anchor.checkpoint.end = frame.end;
            }
            next = Some(frame.end);
        }
    }

    /// Reads everything; returns the address of the last frame.
    fn load(&mut self, wall_ms: u64) -> Result<u64, OpenError> {
        let mut salvage = None;
        if !self.load_checkpoint()? {
            let begun = salvage.insert(Salvage::of(self, self.anchor.replay_from));
            begun.on_loss(&mut self.state);
        }
        let mut address = self.anchor.replay_from;
        let mut last_frame = self.anchor.replay_from;
        loop {
            let found = self.journal.frame_at(address);
            if let Found::Frame(frame) = &found {
                for record in frame.records() {
                    self.replay(address, &record, salvage.as_mut())?;
                }
                last_frame = address;
                address = frame.end;
                continue;
            }
            let next = self.journal.next_tag(address);
            let is_early = address < self.anchor.known_end();
            // A bad frame is a torn write only if nothing shows that it was once synced.
            if next.is_some() || is_early || matches!(found, Found::Unreadable) {
                self.note_bad_frame(address, 0);
                let salvage = salvage.get_or_insert_with(|| Salvage::of(self, address));
                let until = next.unwrap_or(self.journal.segments.end());
                for record in self.journal.intact_records(address, until) {
                    self.replay(address, &record, Some(salvage))?;
                }
            }
            let Some(next) = next else { break };
            address = next;
        }
        self.journal.end = address;
        if let Some(salvage) = salvage {
            salvage.finish(self, wall_ms);
        }
        self.verify_messages();
        Ok(last_frame)
    }

    /// Loads the checkpoint, and returns whether all its pieces were there.
    fn load_checkpoint(&mut self) -> Result<bool, OpenError> {
        let mut address = self.anchor.checkpoint.start;
        let end = self.anchor.checkpoint.end;
        let mut lost = LostPieces::default();
        let mut parity = Parity::default();
        let mut count = 0;
        let mut stored_parity = None;
        // The records after a damaged frame are deferred, because a record that the parity rebuilds has to be loaded first.
        let mut after_damage = None;
        while address < end {
            let records = if let Found::Frame(frame) = self.journal.frame_at(address) {
                address = frame.end;
                frame.records().collect()
            } else {
                self.note_bad_frame(address, 0);
                lost.on_damage();
                after_damage.get_or_insert_with(Vec::new);
                let next = self.journal.next_tag(address).unwrap_or(end);
                let from = std::mem::replace(&mut address, next);
                self.journal.intact_records(from, next.min(end))
            };
            for Record { kind, contents, .. } in records {
                if kind == kind::PARITY {
                    stored_parity = Some(contents);
                } else if matches!(kind, kind::CHECKPOINT | kind::PIECE) {
                    parity.add(kind, &contents);
                    count += 1;
                    match &mut after_damage {
                        Some(waiting) => waiting.push((kind, contents)),
                        None => self.load_record(kind, &contents, &mut lost)?,
                    }
                }
            }
        }
        let mut waiting = after_damage.unwrap_or_default();
        // A whole checkpoint has one record more than it has pieces.
        if let Some(stored) = stored_parity.filter(|_| count == self.anchor.pieces) {
            waiting.extend(parity.lacking(&stored));
            waiting.sort_by_cached_key(|(kind, contents)| place_of(*kind, contents));
        }
        for (kind, contents) in waiting {
            self.load_record(kind, &contents, &mut lost)?;
        }
        let has_lost = lost.finish(self.anchor.pieces, &mut self.state);
        if has_lost {
            self.note_damage(UNKNOWN_ENTRIES, String::new);
            self.state.format.raise_to(self.anchor.format);
        }
        Ok(!has_lost)
    }

    fn load_record(
        &mut self,
        kind: u8,
        contents: &[u8],
        lost: &mut LostPieces,
    ) -> Result<(), OpenError> {
        if kind == kind::PIECE {
            let (piece, number) = postcard::take_from_bytes::<Piece>(contents)
                .map_err(|_| OpenError::UnknownRecord)?;
            lost.on_piece(postcard::from_bytes(number).ok(), piece.role());
            self.state.add(piece);
        } else if kind == kind::CHECKPOINT
            && let Ok((marks, membership)) = postcard::from_bytes::<(Marks, _)>(contents)
        {
            self.terms = marks.terms;
            self.commit_index = marks.commit_index;
            self.membership = membership;
        }
        Ok(())
    }

    /// Replays a record of the frame at this address.
    fn replay(
        &mut self,
        frame: u64,
        record: &Record,
        salvage: Option<&mut Salvage>,
    ) -> Result<(), OpenError> {
        match record.kind {
            kind::ENTRY => self.replay_entry(frame, record, salvage)?,
            kind::MEMBERSHIP => self.membership = postcard::from_bytes(&record.contents).ok(),
            kind::PLACEMENT => {
                if let Ok(placement) = postcard::from_bytes::<Placement>(&record.contents) {
                    self.placed_until = placement.index;
                    if let Some(salvage) = salvage {
                        salvage.on_placement(placement);
                    }
                }
            }
            kind::MARKS => {
                let marks: Marks = postcard::from_bytes(&record.contents).unwrap_or_default();
                self.terms = marks.terms;
                if let Some(salvage) = salvage {
                    salvage.on_marks(self, marks);
                    return Ok(());
                }
                let length = marks.last_index.saturating_sub(self.commit_index);
                self.tail.truncate(length as usize);
                while self.commit_index < marks.commit_index && self.commit_next().is_some() {}
            }
            _ => {}
        }
        Ok(())
    }

    fn replay_entry(
        &mut self,
        frame: u64,
        record: &Record,
        salvage: Option<&mut Salvage>,
    ) -> Result<(), OpenError> {
        let index = match record.contents.split_first_chunk() {
            Some((index, entry)) if command::is_known(entry) => u64::from_le_bytes(*index),
            _ => return Err(OpenError::UnknownRecord),
        };
        let entry = record.contents.slice(8..);
        let address = record.address + 8;
        if let Some(salvage) = salvage {
            salvage.on_entry(index, entry, address);
            return Ok(());
        }
        let Some(before) = index.checked_sub(self.commit_index + 1) else {
            self.tail.clear();
            return Ok(());
        };
        self.tail.truncate(before as usize);
        self.tail.push_back(Uncommitted {
            entry,
            address,
            frame,
        });
        Ok(())
    }

    /// Checks the messages that lie before the replayed frames, and marks the damaged ones as missing.
    fn verify_messages(&mut self) {
        let mut damaged = Vec::new();
        for (role, table, slots) in self.state.tables() {
            let is_old =
                |slot: &Slot| slot.address < self.anchor.replay_from || self.damage.is_some();
            let slots = slots.from(0);
            let mut slots = slots
                .filter(|(_, slot)| slot.address != MISSING && is_old(slot))
                .peekable();
            while let Some(first) = slots.next() {
                let start = first.1.address;
                let mut end = first.1.address + u64::from(first.1.bytes);
                let mut run = vec![first];
                while let Some(next) = slots.next_if(|(_, slot)| {
                    (end..end + GAP_BYTES_MAX).contains(&slot.address)
                        && end - start < RUN_BYTES_MAX
                }) {
                    end = next.1.address + u64::from(next.1.bytes);
                    run.push(next);
                }
                let mut bytes = vec![0; (end - start) as usize];
                let is_read = self.journal.segments.load(start, &mut bytes);
                for (position, slot) in run {
                    let own = &mut bytes[(slot.address - start) as usize..][..slot.bytes as usize];
                    // One bad sector fails the read of the whole run, so each message gets its own.
                    let is_read = is_read || self.journal.segments.load(slot.address, own);
                    if !is_read || !is_intact(own) {
                        let role = role.clone();
                        damaged.push(SlotId {
                            role,
                            table,
                            position,
                        });
                    }
                }
            }
        }
        for id in damaged {
            self.mark_unreadable(&id);
        }
    }
}

/// The anchor of an empty store. Segments are small relative to the limit, so that little space is held in reserve.
fn new_anchor(salt: u64, bytes_max: u64) -> Anchor {
    let large = (bytes_max / 4_096).clamp(1 << 20, 16 << 20);
    Anchor {
        format: Format::default(),
        salt,
        segment_bytes: 1 << large.min(bytes_max / 64).max(4_096).ilog2(),
        checkpoint: 0..0,
        replay_from: 0,
        pieces: 0,
        synced_end: 0,
    }
}

fn is_own_file(name: &str) -> bool {
    name == anchor::FILE || Segments::parse_name(name).is_some()
}

/// Fails if a file's mount or permissions keep it from being opened.
fn check_access(disk: &mut dyn Disk, name: &str) -> io::Result<()> {
    use io::ErrorKind::{PermissionDenied, ReadOnlyFilesystem};
    // An empty read only opens the file. Other errors are left to the reads that follow.
    match disk.read(name, 0, &mut []) {
        Err(error) if matches!(error.kind(), PermissionDenied | ReadOnlyFilesystem) => {
            let why = format!("its file {name} cannot be opened for writing: {error}");
            Err(io::Error::new(error.kind(), why))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::simulated::SimDisk;
    use crate::store::BYTES_MIN;

    #[test]
    fn a_log_with_an_unknown_entry_is_refused_and_left_alone() {
        let disk = SimDisk::new(1);
        let open = || Store::open(Box::new(disk.clone()), BYTES_MIN, 1, 0);
        let mut store = open().unwrap();
        // A stamp, and a command that does not exist.
        store.set_tail([&Bytes::from_static(&[1, 2, 3, 127])]);
        store.flush().unwrap();
        let image = disk.lock().image();
        assert!(matches!(open(), Err(OpenError::UnknownRecord)));
        assert!(disk.lock().image() == image);
    }
}
