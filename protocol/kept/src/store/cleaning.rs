//! How a store bounds and reuses its space.
//!
//! A compaction *cycle* copies the live messages out of segments that are less than half live, or three quarters if space is short.
//! It then writes a checkpoint, and recycles every segment that the checkpoint does not need.
//! A cycle runs in small steps beside the keeper's other work, once it would free more space than its checkpoint takes.
//! New messages are accepted only while a reserve stays allocated: for a checkpoint, and for the acknowledgements that make one worthwhile.
//! Acknowledgements and the copies of a cycle may use the reserve, except for the room of one checkpoint. So the limit and a full disk are the same case, and a cycle can run in both.

use std::collections::{BTreeSet, VecDeque};
use std::io;

use bytes::Bytes;
use rolecast_quorum::LogIndex;

use super::anchor::{self, Anchor};
use super::journal::kind;
use super::parity::Parity;
use super::segments::Segments;
use super::survey::{Scan, Survey};
use super::{Marks, Membership, Store, encode};
use crate::command::{self, Command};
use crate::message;
use crate::state::members::{first_terms, step_of};
use crate::state::pieces::Pieces;
use crate::state::{Size, SlotId, State};

/// What a message costs beyond its bytes: its part of two checkpoints.
pub(crate) const INDEX_BYTES: u64 = 40;
/// How much one step of a cycle writes.
const STEP_BYTES: u64 = 512 << 10;
/// The most bytes that one cycle copies.
const COPIED_BYTES_MAX: u64 = 64 << 20;
/// The reserve beyond two checkpoints, and the most spare segments beyond the reserve.
const RESERVE_SEGMENTS: u64 = 6;
const SPARE_SEGMENTS_MAX: u64 = 4;
/// A keeper counts on this part of its file system's free space: others may be using it too.
const FREE_SPACE_SHARE: u64 = 4;
/// A cycle waits this many ticks for a keeper that is fetching entries, unless space is short.
const HOLD_TICKS: u8 = 8;
/// After this many ticks, any change is a reason to consider a cycle.
const PLAN_TICKS: u8 = 8;
/// What a record takes beyond its contents, at most.
const RECORD_BYTES: u64 = 24;
/// The room for the marks with which frames end, and for the first and last records of a checkpoint.
const MARGIN_BYTES: u64 = 4_096;

#[derive(Default)]
pub(super) struct Cleaner {
    cycle: Cycle,
    /// The size of the state, and the free space, at the last tick or segment.
    size: Size,
    free_bytes: u64,
    measured_at: u64,
    /// Whether the file system has refused a batch in this tick although it showed free space, as under a quota.
    is_at_quota: bool,
    /// The end of the log and the live bytes when a cycle was last considered.
    planned_at: (u64, u64),
    planned_index: LogIndex,
    plan_ticks: u8,
    /// The bytes that were repaired since the last checkpoint, and are lost in a restart.
    repaired_bytes: u64,
    /// Whether a repaired message is in no finished checkpoint yet.
    has_unsaved_repairs: bool,
    /// Whether the keeper has asked for a checkpoint.
    is_requested: bool,
    /// Whether a frame that a restart would read may be damaged.
    has_bad_frame: bool,
    hold_ticks: u8,
}

#[derive(Default)]
enum Cycle {
    #[default]
    Idle,
    Planning(Plan),
    Copying(Copies),
    Writing(Checkpoint),
    /// The checkpoint's last record is in the next frame.
    Written(Anchor, BTreeSet<u64>),
}

/// A cycle that waits for a survey, to learn whether it is worthwhile.
struct Plan {
    survey: Survey,
    /// The survey knows all messages in the segments below this one.
    end_segment: u64,
    is_short: bool,
    gain_min: u64,
}

/// The messages that a cycle has yet to copy.
#[derive(Default)]
struct Copies {
    found: VecDeque<SlotId>,
    /// The search for further messages in these segments.
    search: Option<(Scan, BTreeSet<u64>)>,
}

struct Checkpoint {
    pieces: Pieces,
    /// The parity of the records so far; `None` once it is written.
    parity: Option<Parity>,
    anchor: Anchor,
    /// Finds the segments to which the checkpoint refers.
    survey: Survey,
}

impl Copies {
    /// Takes one step of the search.
    fn search(&mut self, segments: &Segments) {
        let Some((scan, sparse)) = &mut self.search else {
            return;
        };
        scan.step(|role, table, position, slot| {
            let span = segments.span(slot.address, slot.bytes.into());
            if sparse.range(span).next().is_some() {
                let role = role.clone();
                self.found.push_back(SlotId {
                    role,
                    table,
                    position,
                });
            }
        });
        self.search.take_if(|(scan, _)| scan.is_complete());
    }
}

impl Cleaner {
    pub(super) fn measure(&mut self, state: &State) {
        self.size = state.size();
    }

    pub(super) fn on_bad_read(&mut self) {
        self.has_bad_frame = true;
    }

    /// Segments have become garbage without any change of the log.
    pub(super) fn on_unpinned(&mut self) {
        self.planned_at = (0, 0);
    }

    pub(super) fn on_repaired(&mut self, bytes: u64) {
        self.repaired_bytes += bytes;
        self.has_unsaved_repairs = true;
    }
}

/// Space.
impl Store {
    pub(crate) fn tick(&mut self) {
        self.cleaner.hold_ticks = self.cleaner.hold_ticks.saturating_sub(1);
        self.cleaner.plan_ticks = self.cleaner.plan_ticks.saturating_sub(1);
        self.cleaner.is_at_quota = false;
        self.retry_unreadable();
        self.measure();
    }

    pub(super) fn measure(&mut self) {
        self.cleaner.measure(&self.state);
        self.cleaner.free_bytes = self.journal.segments.disk.free_bytes();
        self.cleaner.measured_at = self.journal.end;
    }

    /// The size of the state, a tick ago at most.
    pub(crate) fn size(&self) -> Size {
        self.cleaner.size
    }

    /// Whether a restart would lose messages that were fetched from other keepers.
    pub(crate) fn has_unsaved_repairs(&self) -> bool {
        self.cleaner.has_unsaved_repairs
    }

    /// Begins a checkpoint with the next sync, unless one is under way.
    pub(crate) fn request_checkpoint(&mut self) {
        self.cleaner.is_requested = !self.is_cleaning();
    }

    /// The size of all files.
    pub(crate) fn file_bytes(&self) -> u64 {
        self.journal.segments.bytes() + anchor::FILE_BYTES
    }

    fn reserve_bytes(&self) -> u64 {
        2 * self.cleaner.size.checkpoint_bytes + RESERVE_SEGMENTS * self.anchor.segment_bytes
    }

    /// The part of the files that no message can use, however small the state is.
    pub(crate) fn overhead_bytes(&self) -> u64 {
        RESERVE_SEGMENTS * self.anchor.segment_bytes + MARGIN_BYTES + anchor::FILE_BYTES
    }

    /// The size to which the file system lets the files grow.
    pub(crate) fn possible_file_bytes(&self) -> u64 {
        if self.cleaner.is_at_quota {
            return self.file_bytes();
        }
        (self.file_bytes()).saturating_add(self.cleaner.free_bytes / FREE_SPACE_SHARE)
    }

    /// How many bytes can be written within the limit, the reserve included.
    fn available_bytes(&self) -> u64 {
        let length = self.anchor.segment_bytes;
        let spare = self
            .journal
            .segments
            .end()
            .saturating_sub(self.journal.position());
        let below_limit = self.bytes_max.saturating_sub(self.file_bytes());
        let above_limit = self.file_bytes().saturating_sub(self.bytes_max);
        let growth = below_limit.min(self.cleaner.free_bytes / FREE_SPACE_SHARE);
        (spare + growth / length * length).saturating_sub(above_limit)
    }

    /// How many bytes of new messages the store would accept.
    pub(crate) fn room_bytes(&self) -> u64 {
        let promised = self.reserve_bytes() + self.cleaner.size.missing_bytes + MARGIN_BYTES;
        self.available_bytes().saturating_sub(promised)
    }

    /// How many bytes of new messages the store would accept once its history has made room.
    pub(crate) fn room_bytes_without_history(&self) -> u64 {
        let history = self.cleaner.size.first_to_evict + self.cleaner.size.unfetched;
        self.room_bytes() + history.bytes + INDEX_BYTES * history.records
    }

    /// Whether the store's file system has less room for it than its limit has.
    pub(crate) fn is_bound_by_disk(&self) -> bool {
        let below_limit = self.bytes_max.saturating_sub(self.file_bytes());
        self.cleaner.free_bytes / FREE_SPACE_SHARE < below_limit
    }

    pub(crate) fn segment_bytes(&self) -> u64 {
        self.anchor.segment_bytes
    }

    /// Allocates space for new messages, if the reserve stays untouched.
    pub(crate) fn admit(&mut self, bytes: u64) -> io::Result<bool> {
        if bytes > self.room_bytes() {
            return Ok(false);
        }
        self.cleaner.is_at_quota = !self.journal.reserve(bytes + self.reserve_bytes())?;
        Ok(!self.cleaner.is_at_quota)
    }

    /// Allocates space for one record, even from the reserve; returns false if no room would be left for a checkpoint.
    pub(crate) fn make_room(&mut self, bytes: u64) -> io::Result<bool> {
        self.allocate(bytes + RECORD_BYTES + self.cleaner.size.checkpoint_bytes)
    }

    /// Allocates space for those of the entries after an index that the log does not have yet.
    ///
    /// The messages up to the index `optional_until` can be committed without this keeper, so they have to leave room for a cycle.
    pub(crate) fn make_room_for<'a>(
        &mut self,
        prev_index: LogIndex,
        entries: impl IntoIterator<Item = &'a Bytes>,
        optional_until: LogIndex,
    ) -> io::Result<bool> {
        let committed = self.commit_index.saturating_sub(prev_index) as usize;
        let mut own = self
            .tail()
            .skip(prev_index.saturating_sub(self.commit_index) as usize);
        let entries = (1..).zip(entries).skip(committed);
        let mut bytes = 0;
        let mut may_wait = false;
        for (offset, entry) in entries.skip_while(|(_, entry)| own.next() == Some(entry)) {
            bytes += entry.len() as u64 + RECORD_BYTES;
            if prev_index.saturating_add(offset) <= optional_until
                && let Some((
                    _,
                    Command::Store { .. }
                    | Command::Replace { .. }
                    | Command::StoreFreeingIds { .. },
                    batch,
                )) = command::decode(entry)
            {
                bytes += INDEX_BYTES * message::items(batch).count() as u64;
                may_wait = true;
            }
        }
        drop(own);
        if may_wait {
            Ok(!self.is_crowded_out && self.make_room_beside_a_cycle(bytes)?)
        } else {
            Ok(bytes == 0 || self.make_room(bytes)?)
        }
    }

    /// Allocates space, and leaves enough for a cycle to copy more than its checkpoint costs.
    pub(super) fn make_room_beside_a_cycle(&mut self, bytes: u64) -> io::Result<bool> {
        let copies =
            self.cleaner.size.checkpoint_bytes + RESERVE_SEGMENTS / 2 * self.anchor.segment_bytes;
        self.make_room(bytes + copies)
    }

    /// Allocates space for the checkpoint of another keeper's state, unless no room would be left for the next one.
    pub(crate) fn make_room_for_state(&mut self, state: &State) -> io::Result<bool> {
        let bytes = state.size().checkpoint_bytes;
        let length = self.anchor.segment_bytes;
        let live = self.survey(state).finish(&self.journal.segments);
        let numbers = &self.journal.segments.numbers;
        let old = numbers.range(..self.journal.end / length);
        let gain = old.filter(|segment| !live.contains_key(segment)).count() as u64 * length;
        self.allocate(bytes + bytes.saturating_sub(gain))
    }

    /// Allocates space within the limit. A store whose limit was lowered is beyond it, and still has to drain.
    fn allocate(&mut self, bytes: u64) -> io::Result<bool> {
        let bytes = bytes + MARGIN_BYTES;
        let length = self.anchor.segment_bytes;
        let growth = self.journal.shortfall(bytes).next_multiple_of(length);
        let below_limit = self.bytes_max.checked_sub(self.file_bytes());
        Ok(below_limit.is_none_or(|below| growth <= below) && self.journal.reserve(bytes)?)
    }

    /// Keeps the entries of the log for a while, because another keeper is fetching them.
    pub(crate) fn hold_entries(&mut self) {
        self.cleaner.hold_ticks = HOLD_TICKS;
    }
}

/// The cycle.
impl Store {
    pub(crate) fn is_cleaning(&self) -> bool {
        !matches!(self.cleaner.cycle, Cycle::Idle)
    }

    /// Adds the next step of the cycle to the frame.
    pub(super) fn clean_before_sync(&mut self) -> io::Result<()> {
        let until = self.journal.position() + STEP_BYTES;
        let allowance = self.budget.allowance();
        let segments = &self.journal.segments;
        match &mut self.cleaner.cycle {
            Cycle::Copying(copies) if copies.found.is_empty() => copies.search(segments),
            Cycle::Writing(checkpoint) => checkpoint.survey.step(segments),
            _ => {}
        }
        while self.journal.position() < until {
            let has_room = match &mut self.cleaner.cycle {
                Cycle::Copying(_) if self.budget.has_spent(allowance) => break,
                Cycle::Copying(copies) => match copies.found.pop_front() {
                    Some(id) => self.copy(&id)?,
                    None => break,
                },
                Cycle::Writing(_) => self.write_piece()?,
                Cycle::Idle | Cycle::Planning(_) | Cycle::Written(..) => break,
            };
            if !has_room {
                self.cleaner.cycle = match self.cleaner.cycle {
                    Cycle::Copying(_) => Cycle::Copying(Copies::default()),
                    _ => Cycle::Idle,
                };
            }
        }
        Ok(())
    }

    /// Moves on to the next phase of the cycle, and tops the reserve up.
    pub(super) fn clean_after_sync(&mut self) -> io::Result<()> {
        if self.journal.end - self.cleaner.measured_at >= self.anchor.segment_bytes / 2 {
            self.measure();
        }
        match std::mem::take(&mut self.cleaner.cycle) {
            Cycle::Idle if self.renew_tail()? => {}
            Cycle::Idle => self.cleaner.cycle = self.plan()?,
            Cycle::Planning(plan) => self.cleaner.cycle = self.continue_plan(plan),
            Cycle::Copying(copies) if copies.found.is_empty() && copies.search.is_none() => {
                let state = self.state.clone();
                let marks = self.marks();
                self.begin_checkpoint(state, marks, self.membership)?;
            }
            Cycle::Written(anchor, live) => self.finish_checkpoint(anchor, &live)?,
            unfinished => self.cleaner.cycle = unfinished,
        }
        let spare = self
            .journal
            .segments
            .end()
            .saturating_sub(self.journal.position());
        let wanted = self.reserve_bytes().min(self.available_bytes());
        if wanted > spare + self.anchor.segment_bytes {
            self.journal.reserve(spare)?;
        }
        Ok(())
    }

    /// Writes the tail again if it has stayed uncommitted while much else was written, since no segment after it can be recycled.
    fn renew_tail(&mut self) -> io::Result<bool> {
        let bytes: u64 = self
            .tail()
            .map(|entry| entry.len() as u64 + RECORD_BYTES)
            .sum();
        let pinned = self.journal.end - self.replay_from(0);
        if pinned < 4 * (bytes + self.anchor.segment_bytes) || !self.make_room(bytes)? {
            return Ok(false);
        }
        let entries: Vec<Bytes> = self.tail.drain(..).map(|record| record.entry).collect();
        self.set_tail(&entries);
        Ok(true)
    }

    /// Starts a cycle if it is worthwhile.
    fn plan(&mut self) -> io::Result<Cycle> {
        let size = self.cleaner.size;
        let length = self.anchor.segment_bytes;
        let is_short = self.room_bytes() < size.bytes / 2 + RESERVE_SEGMENTS * length;
        let gain_min = if !is_short {
            (2 * size.checkpoint_bytes + 4 * length).max(size.bytes / 4)
        } else if self.available_bytes() < self.reserve_bytes() {
            size.checkpoint_bytes.max(length)
        } else {
            size.checkpoint_bytes + length
        };
        let repaired = self.cleaner.repaired_bytes;
        let is_needed = std::mem::take(&mut self.cleaner.is_requested)
            || self.cleaner.has_bad_frame
            || repaired > 0 && (size.missing == 0 || repaired > 4 * gain_min);
        // A store that had room for a repair has room to save it, even if the store is beyond its limit.
        if is_needed && self.make_room(size.checkpoint_bytes)? {
            return Ok(Cycle::Copying(Copies::default()));
        }
        let spare = self.journal.segments.end().saturating_sub(self.journal.end);
        let live = size.bytes - size.missing_bytes;
        let garbage = self.journal.segments.bytes().saturating_sub(spare + live);
        let (end, bytes) = self.cleaner.planned_at;
        let changed = self.journal.end.saturating_sub(end) + bytes.saturating_sub(size.bytes);
        // Planning looks at every message, which must not happen for each few that come or go.
        let changed_min = if is_short { length / 2 } else { gain_min / 4 };
        let has_changed = changed > 0 || self.cleaner.planned_index != self.commit_index;
        let is_due = changed >= changed_min || has_changed && self.cleaner.plan_ticks == 0;
        if garbage < gain_min || !is_due || self.cleaner.hold_ticks > 0 && !is_short {
            return Ok(Cycle::Idle);
        }
        self.cleaner.planned_at = (self.journal.end, size.bytes);
        self.cleaner.planned_index = self.commit_index;
        self.cleaner.plan_ticks = PLAN_TICKS;
        Ok(self.continue_plan(Plan {
            survey: self.survey(&self.state),
            end_segment: self.replay_from(0) / length,
            is_short,
            gain_min,
        }))
    }

    fn continue_plan(&self, mut plan: Plan) -> Cycle {
        plan.survey.step(&self.journal.segments);
        if !plan.survey.is_complete() {
            return Cycle::Planning(plan);
        }
        let gain_min = plan.gain_min;
        let (sparse, gain) = self.choose_segments(plan);
        if gain < gain_min {
            return Cycle::Idle;
        }
        Cycle::Copying(Copies {
            found: VecDeque::new(),
            search: (!sparse.is_empty()).then(|| (Scan::of(&self.state), sparse)),
        })
    }

    /// The segments to copy messages out of, and the space that a cycle would free.
    fn choose_segments(&self, mut plan: Plan) -> (BTreeSet<u64>, u64) {
        let length = self.anchor.segment_bytes;
        let is_short = plan.is_short;
        let costs = plan.survey.finish(&self.journal.segments);
        let old = self.journal.segments.numbers.range(..plan.end_segment);
        let old = old.map(|&number| (costs.get(&number).copied().unwrap_or(0), number));
        let cost_max = if is_short { length / 4 * 3 } else { length / 2 };
        let mut old: Vec<(u64, u64)> = old.filter(|(cost, _)| *cost < cost_max).collect();
        old.sort_unstable();
        let needed = self.cleaner.size.checkpoint_bytes + 2 * length;
        let mut budget = (self.available_bytes().saturating_sub(needed)).min(COPIED_BYTES_MAX);
        let mut sparse = BTreeSet::new();
        let mut gain = 0;
        for (cost, number) in old {
            let Some(left) = budget.checked_sub(cost) else {
                break;
            };
            budget = left;
            gain = gain + length - cost;
            if cost > 0 {
                sparse.insert(number);
            }
        }
        (sparse, gain)
    }

    /// Copies a message to the end of the log; returns false if the disk is full.
    fn copy(&mut self, id: &SlotId) -> io::Result<bool> {
        let Ok(message) = self.read(id) else {
            // The message stays where it is, and so does its segment.
            return Ok(true);
        };
        let has_room = self.make_room(message.as_bytes().len() as u64)?;
        if has_room {
            let address = self.journal.push(kind::COPY, &[], message.as_bytes());
            self.state.relocate(id, address);
        }
        Ok(has_room)
    }

    /// The frame with the first entry of the tail, without its first `skipped` entries.
    fn replay_from(&self, skipped: usize) -> u64 {
        let first = self.tail.get(skipped);
        first.map_or(self.journal.end, |uncommitted| uncommitted.frame)
    }

    /// Begins a checkpoint in an empty frame, if there is room for its first record.
    fn begin_checkpoint(
        &mut self,
        mut state: State,
        marks: Marks,
        membership: Option<Membership>,
    ) -> io::Result<()> {
        self.cleaner.has_bad_frame = false;
        self.cleaner.repaired_bytes = 0;
        if !self.journal.reserve(MARGIN_BYTES)? {
            return Ok(());
        }
        self.unreadable.restore_in(&mut state);
        let covered = self.tail.len() - (marks.last_index - marks.commit_index) as usize;
        let anchor = Anchor {
            checkpoint: self.journal.end..self.journal.end,
            replay_from: self.replay_from(covered),
            pieces: 0,
            ..self.anchor.clone()
        };
        let first = encode(&(marks, membership));
        self.journal.push(kind::CHECKPOINT, &[], &first);
        let mut parity = Parity::default();
        parity.add(kind::CHECKPOINT, &first);
        self.cleaner.cycle = Cycle::Writing(Checkpoint {
            survey: self.survey(&state),
            pieces: state.into_pieces(true),
            parity: Some(parity),
            anchor,
        });
        Ok(())
    }

    /// Writes the checkpoint's next record; returns false if the disk is full.
    fn write_piece(&mut self) -> io::Result<bool> {
        let Cycle::Writing(checkpoint) = &mut self.cleaner.cycle else {
            return Ok(true);
        };
        let (kind, contents) = if let Some(piece) = checkpoint.pieces.next() {
            let contents = encode(&(piece, checkpoint.anchor.pieces));
            checkpoint.anchor.pieces += 1;
            if let Some(parity) = &mut checkpoint.parity {
                parity.add(kind::PIECE, &contents);
            }
            (kind::PIECE, contents)
        } else if let Some(parity) = checkpoint.parity.take() {
            return self.write_parity(&parity.into_bytes()).map(|()| true);
        } else {
            (kind::ANCHOR, encode(&checkpoint.anchor))
        };
        if !self.journal.reserve(contents.len() as u64 + 256)? {
            return Ok(false);
        }
        self.journal.push(kind, &[], &contents);
        if kind == kind::ANCHOR {
            let costs = checkpoint.survey.finish(&self.journal.segments);
            let live = costs.into_keys().collect();
            self.cleaner.cycle = Cycle::Written(checkpoint.anchor.clone(), live);
        }
        Ok(true)
    }

    /// Writes a checkpoint's parity. The reserve has no space set aside for it, so it is omitted if it could keep a cycle from gaining space.
    fn write_parity(&mut self, parity: &[u8]) -> io::Result<()> {
        let bytes = parity.len() as u64;
        if bytes <= self.anchor.segment_bytes / 2 && self.make_room(bytes)? {
            self.journal.push(kind::PARITY, &[], parity);
        }
        Ok(())
    }

    /// Makes a synced checkpoint the current one, and recycles the segments that it does not need.
    fn finish_checkpoint(&mut self, mut anchor: Anchor, live: &BTreeSet<u64>) -> io::Result<()> {
        anchor.checkpoint.end = self.journal.end;
        anchor.format = self.anchor.format;
        anchor.format.raise_to(self.state.format);
        anchor.write(&mut *self.journal.segments.disk, self.anchor_file)?;
        self.anchor = anchor;
        self.cleaner.has_unsaved_repairs = self.cleaner.repaired_bytes > 0;
        let replay_from = self.anchor.replay_from;
        let length = self.anchor.segment_bytes;
        let outdated = self
            .recent
            .partition_point(|recent| recent.address < replay_from);
        self.recent.drain(..outdated);
        self.measure();
        let until = self.journal.end + self.reserve_bytes() + SPARE_SEGMENTS_MAX * length;
        let segments = &mut self.journal.segments;
        let old = segments.numbers.range(..replay_from / length);
        let dead: Vec<u64> = old
            .filter(|segment| !live.contains(segment))
            .copied()
            .collect();
        segments.recycle(&dead, until)?;
        segments.truncate(until)?;
        self.measure();
        self.cleaner.planned_at = Default::default();
        Ok(())
    }

    /// Replaces the state with one at a later index, or of another group, and makes that durable at once.
    ///
    /// Within one configuration of a group, the terms and the entries after that index stay.
    pub(crate) fn install(
        &mut self,
        state: State,
        commit_index: LogIndex,
        membership: Membership,
    ) -> io::Result<()> {
        self.cleaner.cycle = Cycle::Idle;
        self.sync()?;
        let own = self.marks();
        let is_same_group = self.membership.map(|own| own.group) == Some(membership.group);
        let step = step_of(state.members);
        let (terms, last_index) = if is_same_group && step == self.step() {
            (own.terms, own.last_index.max(commit_index))
        } else {
            (first_terms(step), commit_index)
        };
        let marks = Marks {
            terms,
            commit_index,
            last_index,
        };
        // These frames have no marks: until the anchor names them, a restart finds the store as it was.
        self.begin_checkpoint(state.clone(), marks, Some(membership))?;
        while matches!(self.cleaner.cycle, Cycle::Writing(_)) {
            self.clean_before_sync()?;
            self.journal.flush()?;
        }
        let Cycle::Written(anchor, live) = std::mem::take(&mut self.cleaner.cycle) else {
            return Err(io::ErrorKind::StorageFull.into());
        };
        let covered = self.tail.len() - (last_index - commit_index) as usize;
        self.tail.drain(..covered);
        self.recent.clear();
        self.placements.clear();
        self.placed_until = 0;
        self.state = state;
        self.commit_index = commit_index;
        self.terms = terms;
        self.written = marks;
        self.membership = Some(membership);
        self.finish_checkpoint(anchor, &live)
    }
}
