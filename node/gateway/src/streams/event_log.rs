//! A log of recent events.
//!
//! A message that a log's [`Filter`] leaves out never enters it.
//! So it takes no room there, has no number, and is not counted when a reader is told what it has missed.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use bytes::Bytes;
use rolecast::Filter;
use rolecast::internal::{Charge, Memory, Share};

use crate::streams::event::Event;
use crate::streams::marks::Marks;

/// How many bytes a reader may fall behind.
pub(crate) const BYTES_MAX: usize = 16 << 20;
/// How many bytes a reader may fall behind when most of the memory for events is taken.
const SCARCE_BYTES_MAX: usize = 1 << 20;
/// How many bytes of events a reader may have even when all of that memory is taken.
pub(crate) const BYTES_MIN: usize = 16 << 10;
/// What a stored event needs beyond [`Event::bytes`], with its entry in one log.
const STORED_BYTES: usize = 192;
/// The interval of keep-alive comments: below the 5 s after which httpx gives up by default.
pub(crate) const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(4);
/// A comment. It has no blank line behind it, which some clients take for an empty event.
pub(crate) const KEEP_ALIVE: Bytes = Bytes::from_static(b":\n");
/// A log that has shrunk keeps room for this many events, so that it need not grow again with every batch.
const SPARE_ENTRIES_MAX: usize = 4_096;

/// An event that any number of logs share.
pub(crate) struct Stored {
    pub(crate) event: Event,
    /// Orders the events of all logs of a program.
    pub(crate) serial: u64,
    memory: EventMemory,
}

/// The memory of all events of one program.
#[derive(Clone)]
pub(crate) struct EventMemory(Arc<Charge>);

#[derive(Clone)]
pub(crate) struct Entry {
    /// `None` for a call that has gone elsewhere.
    pub(crate) stored: Option<Arc<Stored>>,
    /// Whether another reader may have begun it.
    pub(crate) is_repeat: bool,
}

/// Consecutively numbered events, of which the oldest are dropped.
pub(crate) struct EventLog {
    pub(crate) filter: Filter,
    /// The numbers of its readers, connected or not. Only those that hold nothing share a log.
    pub(crate) readers: BTreeSet<u64>,
    /// How many events it has left out since its last entry.
    pub(crate) skipped: u64,
    /// The last messages that it has had or left out since the node began to stop.
    pub(crate) marks: Marks,
    /// The number of the first event that a reader had not been sent, when the log was last aged.
    pub(crate) sent_when_aged: u64,
    wakers: BTreeMap<u64, Waker>,
    /// Each entry with the length of all before it.
    entries: VecDeque<(usize, Entry)>,
    /// The number of the first event that is still there.
    first: u64,
    /// The length of all entries that it has ever had.
    total_bytes: usize,
}

/// The id of an event, which a client sends back as `Last-Event-ID`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct EventId {
    /// A random number: that of a claim, or one for each reader, so that none can guess another's ids.
    pub(crate) tag: u64,
    pub(crate) reader: u64,
    pub(crate) number: u64,
}

impl EventMemory {
    pub(crate) fn new(memory: &Memory) -> Self {
        EventMemory(Arc::new(memory.charge(Share::Events, 0)))
    }

    pub(crate) fn bytes(&self) -> usize {
        self.0.bytes()
    }

    /// How many bytes a reader may fall behind at present.
    ///
    /// Each log may have half of what is free, so the logs that fill together end up equal. The last quarter goes in small parts to the readers that come later.
    pub(crate) fn lag_bytes_max(&self) -> usize {
        let memory = self.0.memory();
        let allowance = memory.allowance(Share::Events);
        let free = allowance.saturating_sub(memory.used(Share::Events));
        let ample = free.saturating_sub(allowance / 4) / 2;
        let scarce = (free / 32).min(SCARCE_BYTES_MAX);
        ample.max(scarce).clamp(BYTES_MIN, BYTES_MAX)
    }
}

impl Default for EventMemory {
    fn default() -> Self {
        EventMemory::new(&Memory::default())
    }
}

impl Entry {
    pub(crate) fn new(event: Event, serial: u64, memory: &EventMemory) -> Self {
        memory.0.add(STORED_BYTES + event.bytes());
        let stored = Stored {
            event,
            serial,
            memory: memory.clone(),
        };
        Entry {
            stored: Some(Arc::new(stored)),
            is_repeat: false,
        }
    }

    pub(crate) fn event(&self) -> Option<&Event> {
        self.stored.as_ref().map(|stored| &stored.event)
    }
}

impl Drop for Stored {
    fn drop(&mut self) {
        self.memory.0.remove(STORED_BYTES + self.event.bytes());
    }
}

impl EventLog {
    pub(crate) fn new(filter: Filter) -> Self {
        EventLog {
            filter,
            readers: BTreeSet::new(),
            skipped: 0,
            marks: Marks::default(),
            sent_when_aged: 0,
            wakers: BTreeMap::new(),
            entries: VecDeque::new(),
            first: 1,
            total_bytes: 0,
        }
    }

    /// The number of the first event that is still there.
    pub(crate) fn first(&self) -> u64 {
        self.first
    }

    /// The number of the next event.
    pub(crate) fn end(&self) -> u64 {
        self.first + self.len() as u64
    }

    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(crate) fn push(&mut self, entry: Entry) {
        let before = self.total_bytes;
        let bytes = entry.event().map_or(0, Event::bytes);
        self.total_bytes = before.wrapping_add(bytes);
        self.entries.push_back((before, entry));
        self.wake_readers();
    }

    /// Wakes a reader when the log changes.
    pub(crate) fn watch(&mut self, reader: u64, waker: &Waker) {
        self.wakers.insert(reader, waker.clone());
    }

    pub(crate) fn wake_reader(&mut self, reader: u64) {
        self.wakers
            .remove(&reader)
            .into_iter()
            .for_each(Waker::wake);
    }

    pub(crate) fn wake_readers(&mut self) {
        while let Some((_, waker)) = self.wakers.pop_first() {
            waker.wake();
        }
    }

    /// The entries from this number on, as far as they are still there, with their numbers.
    pub(crate) fn since(&self, number: u64) -> impl Iterator<Item = (u64, &Entry)> {
        let index = self.index(number);
        let entries = self.entries.range(index..).map(|(_, entry)| entry);
        (self.first + index as u64..).zip(entries)
    }

    /// Removes an event, and leaves its number unused.
    pub(crate) fn erase(&mut self, number: u64) {
        if number >= self.first
            && let Some((_, entry)) = self.entries.get_mut(self.index(number))
        {
            entry.stored = None;
        }
    }

    /// Drops the oldest entry.
    pub(crate) fn pop(&mut self) -> Option<Entry> {
        let (_, gone) = self.entries.pop_front()?;
        self.first += 1;
        if self.entries.capacity() > SPARE_ENTRIES_MAX + 4 * self.len() {
            self.entries.shrink_to(2 * self.len());
        }
        Some(gone)
    }

    /// Frees the room that it keeps for further events.
    pub(crate) fn shrink(&mut self) {
        self.entries.shrink_to_fit();
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes_since(self.first)
    }

    /// The length of the entries from this number on.
    pub(crate) fn bytes_since(&self, number: u64) -> usize {
        let first = self.entries.get(self.index(number));
        first.map_or(0, |(before, _)| self.total_bytes.wrapping_sub(*before))
    }

    fn index(&self, number: u64) -> usize {
        (number.clamp(self.first, self.end()) - self.first) as usize
    }
}

impl EventId {
    pub(crate) fn parse(id: &str) -> Option<Self> {
        let mut parts = id.trim().split('-').map(|part| part.parse().ok());
        let id = EventId {
            tag: parts.next()??,
            reader: parts.next()??,
            number: parts.next()??,
        };
        parts.next().is_none().then_some(id)
    }
}
