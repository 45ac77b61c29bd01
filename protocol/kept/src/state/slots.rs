//! The index of a role's messages: 32 bytes each, in chunks that clones share until one of them changes.
//!
//! So a checkpoint of millions of messages begins with a cheap clone, and is written while the state moves on.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use super::ranges::Ranges;
use crate::tally;

/// The address of a message of which this keeper has no intact copy.
pub(crate) const MISSING: u64 = u64::MAX;
/// The positions that a chunk covers.
pub(crate) const CHUNK: u64 = 1_024;
/// The latest time that a slot can hold, about 9,000 years after 1970.
const MS_MAX: u64 = (1 << 48) - 1;

/// What the state knows of a message without reading it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Slot {
    /// Where it lies in this keeper's log. This alone differs between keepers.
    pub(crate) address: u64,
    pub(crate) bytes: u32,
    pub(crate) stored_ms: u64,
    pub(crate) due_ms: u64,
    pub(crate) expires_ms: u64,
    pub(crate) is_history: bool,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Slots {
    chunks: BTreeMap<u64, Arc<Chunk>>,
    count: u64,
    bytes: u64,
    missing: u64,
    missing_bytes: u64,
}

#[derive(Clone, Debug)]
struct Chunk {
    slots: VecDeque<Packed>,
    /// No slot expires before this.
    expires_ms_min: u64,
    /// No slot is due after this.
    due_ms_max: u64,
}

#[derive(Clone, Copy, Debug)]
struct Packed {
    address: u64,
    bytes: u32,
    /// Twice the position within the chunk, plus one for history.
    offset: u16,
    times: [[u8; 6]; 3],
}

const _: () = assert!(size_of::<Packed>() == 32);

impl Slots {
    pub(crate) fn count(&self) -> u64 {
        self.count
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(crate) fn missing(&self) -> u64 {
        self.missing
    }

    pub(crate) fn missing_bytes(&self) -> u64 {
        self.missing_bytes
    }

    pub(crate) fn get(&self, position: u64) -> Option<Slot> {
        tally::look(1);
        let chunk = self.chunks.get(&(position / CHUNK))?;
        Some(chunk.slots[chunk.find(position).ok()?].unpack())
    }

    /// The slots from a position on.
    pub(crate) fn from(&self, first: u64) -> impl Iterator<Item = (u64, Slot)> {
        let chunks = self.chunks.range(first / CHUNK..);
        chunks.flat_map(move |(&number, chunk)| {
            let skip = if number == first / CHUNK {
                chunk.find(first).unwrap_or_else(|after| after)
            } else {
                0
            };
            let slots = chunk.slots.range(skip..).inspect(|_| tally::look(1));
            slots.map(move |packed| (packed.position(number), packed.unpack()))
        })
    }

    pub(crate) fn positions_from(&self, first: u64) -> Ranges {
        self.positions_in(first..u64::MAX)
    }

    /// The positions in a range. A chunk without gaps takes one step.
    pub(crate) fn positions_in(&self, range: Range<u64>) -> Ranges {
        let mut positions = Ranges::default();
        for (&number, chunk) in self.chunks.range(range.start / CHUNK..=range.end / CHUNK) {
            let own = chunk.slots.iter().map(|packed| packed.position(number));
            let start = own.clone().next().unwrap_or(0);
            let last = own.clone().next_back().unwrap_or(0);
            if last - start == chunk.slots.len() as u64 - 1 {
                positions.insert_all(start.max(range.start)..last.saturating_add(1).min(range.end));
            } else {
                own.filter(|at| range.contains(at))
                    .for_each(|at| positions.insert(at));
            }
        }
        positions
    }

    /// Adds a slot, unless the position has one.
    pub(crate) fn insert(&mut self, position: u64, slot: Slot) {
        let chunk = self.chunks.entry(position / CHUNK).or_insert_with(|| {
            Arc::new(Chunk {
                slots: VecDeque::new(),
                expires_ms_min: MS_MAX,
                due_ms_max: 0,
            })
        });
        let chunk = Arc::make_mut(chunk);
        let is_last = (chunk.slots.back()).is_none_or(|last| last.position(0) < position % CHUNK);
        let index = if is_last {
            Err(chunk.slots.len())
        } else {
            chunk.find(position)
        };
        if let Err(index) = index {
            chunk.slots.insert(index, Packed::of(position, slot));
            chunk.expires_ms_min = chunk.expires_ms_min.min(slot.expires_ms);
            chunk.due_ms_max = chunk.due_ms_max.max(slot.due_ms);
            self.count += 1;
            self.bytes += u64::from(slot.bytes);
            self.note_address(slot.bytes, 0, slot.address);
        }
    }

    pub(crate) fn remove(&mut self, position: u64) -> Option<Slot> {
        let shared = self.chunks.get_mut(&(position / CHUNK))?;
        let index = shared.find(position).ok()?;
        let slots = &mut Arc::make_mut(shared).slots;
        let slot = slots.remove(index)?.unpack();
        if slots.is_empty() {
            self.chunks.remove(&(position / CHUNK));
        } else if slots.len() < slots.capacity() / 8 {
            slots.shrink_to(2 * slots.len());
        }
        self.count -= 1;
        self.bytes -= u64::from(slot.bytes);
        self.note_address(slot.bytes, slot.address, 0);
        Some(slot)
    }

    pub(crate) fn relocate(&mut self, position: u64, address: u64) {
        if let Some(chunk) = self.chunks.get_mut(&(position / CHUNK))
            && let Ok(index) = chunk.find(position)
        {
            let packed = &mut Arc::make_mut(chunk).slots[index];
            let bytes = packed.bytes;
            let before = packed.address;
            packed.address = address;
            self.note_address(bytes, before, address);
        }
    }

    pub(crate) fn relocate_all(&mut self, address_of: impl Fn(u64, Slot) -> u64) {
        self.missing = 0;
        self.missing_bytes = 0;
        for (&number, chunk) in &mut self.chunks {
            for packed in &mut Arc::make_mut(chunk).slots {
                packed.address = address_of(packed.position(number), packed.unpack());
                if packed.address == MISSING {
                    self.missing += 1;
                    self.missing_bytes += u64::from(packed.bytes);
                }
            }
        }
    }

    /// Keeps count of what is missing when a slot's address changes.
    fn note_address(&mut self, bytes: u32, before: u64, after: u64) {
        let was = u64::from(before == MISSING);
        let is = u64::from(after == MISSING);
        self.missing = self.missing + is - was;
        self.missing_bytes = self.missing_bytes + is * u64::from(bytes) - was * u64::from(bytes);
    }

    /// The numbers of the chunks that may have a slot which is due after a time.
    pub(crate) fn chunks_due_after(&self, ms: u64) -> impl Iterator<Item = u64> {
        let chunks = self.chunks.iter();
        chunks.filter_map(move |(number, chunk)| (chunk.due_ms_max > ms).then_some(*number))
    }

    /// The positions that have expired, in order.
    pub(crate) fn expired(&self, now_ms: u64) -> impl Iterator<Item = u64> {
        let chunks = self.chunks.iter();
        let chunks = chunks.filter(move |(_, chunk)| chunk.expires_ms_min <= now_ms);
        chunks.flat_map(move |(&number, chunk)| {
            let slots = chunk.slots.iter();
            let expired = slots.filter(move |packed| packed.unpack().expires_ms <= now_ms);
            expired.map(move |packed| packed.position(number))
        })
    }

    /// Lets [`expired`](Self::expired) skip the chunks whose earliest slots have gone, and tightens their bound on due times too.
    pub(crate) fn refresh(&mut self, now_ms: u64) {
        let chunks = self.chunks.values_mut();
        for chunk in chunks.filter(|chunk| chunk.expires_ms_min <= now_ms) {
            let times = chunk.slots.iter().map(|packed| packed.unpack().expires_ms);
            let earliest = times.min().unwrap_or(MS_MAX);
            let due = chunk.slots.iter().map(|packed| packed.unpack().due_ms);
            let latest = due.max().unwrap_or(0);
            let chunk = Arc::make_mut(chunk);
            chunk.expires_ms_min = earliest;
            chunk.due_ms_max = latest;
        }
    }

    /// The slots, a chunk at a time.
    pub(crate) fn into_chunks(self) -> impl Iterator<Item = Vec<(u64, Slot)>> {
        self.chunks.into_iter().map(|(number, chunk)| {
            tally::look(chunk.slots.len());
            let slots = chunk.slots.iter();
            let slots = slots.map(|packed| (packed.position(number), packed.unpack()));
            slots.collect()
        })
    }
}

impl Chunk {
    fn find(&self, position: u64) -> Result<usize, usize> {
        let offset = position % CHUNK;
        // Messages come and go roughly in order, so the last ones mostly have no gaps between them.
        let last = self.slots.back().map_or(0, |last| last.position(0));
        let guess = (self.slots.len() + offset as usize).checked_sub(last as usize + 1);
        let is_it = |index: &usize| {
            self.slots
                .get(*index)
                .is_some_and(|packed| packed.position(0) == offset)
        };
        if let Some(index) = guess.filter(is_it) {
            return Ok(index);
        }
        self.slots
            .binary_search_by_key(&offset, |packed| packed.position(0))
    }
}

impl Packed {
    fn of(position: u64, slot: Slot) -> Self {
        let pack = |ms: u64| {
            let [bytes @ .., _, _] = ms.min(MS_MAX).to_le_bytes();
            bytes
        };
        Packed {
            address: slot.address,
            bytes: slot.bytes,
            offset: (position % CHUNK) as u16 * 2 + u16::from(slot.is_history),
            times: [slot.stored_ms, slot.due_ms, slot.expires_ms].map(pack),
        }
    }

    fn position(&self, chunk: u64) -> u64 {
        chunk * CHUNK + u64::from(self.offset / 2)
    }

    #[inline]
    fn unpack(&self) -> Slot {
        let ms = |[a, b, c, d, e, f]: [u8; 6]| u64::from_le_bytes([a, b, c, d, e, f, 0, 0]);
        Slot {
            address: self.address,
            bytes: self.bytes,
            stored_ms: ms(self.times[0]),
            due_ms: ms(self.times[1]),
            expires_ms: ms(self.times[2]),
            is_history: self.offset % 2 == 1,
        }
    }
}
