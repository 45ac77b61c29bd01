//! The recent events for the readers of a role that have the same filter.
//!
//! A message that the filter leaves out never enters the log.
//! So it takes no room there, has no number, and is not counted when a reader is told what it has missed.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use rolecast::{Filter, Headers};
use tokio::sync::watch;

/// How many events a reader may fall behind.
pub(crate) const EVENTS_MAX: usize = 4_096;
/// How many bytes a reader may fall behind.
pub(crate) const BYTES_MAX: usize = 16 << 20;

/// Consecutively numbered events, of which the oldest are dropped.
#[derive(Debug)]
pub(crate) struct EventLog {
    pub(crate) filter: Filter,
    /// The number of the first event that none of the expired readers was given.
    pub(crate) first_unsent: u64,
    /// The numbers of its readers, connected or not.
    pub(crate) readers: BTreeSet<u64>,
    /// Signals that one of them may have something to read.
    changes: watch::Sender<()>,
    events: VecDeque<Entry>,
    /// The number of the first event that is still there.
    first: u64,
    bytes: usize,
}

#[derive(Clone, Debug)]
pub(crate) struct Entry {
    pub(crate) event: Bytes,
    /// Orders the entries of all logs of a role. It is the same in every log that has the event.
    pub(crate) serial: u64,
    pub(crate) audience: Audience,
}

/// Which readers of a log get an entry.
#[derive(Clone, Debug)]
pub(crate) enum Audience {
    All,
    /// All of them, because their filter accepts these headers.
    Accepting(Headers),
    One {
        reader: u64,
        /// The request's number, if the event is a request.
        request: Option<u64>,
    },
    /// The event went to another reader.
    Reassigned,
}

impl Entry {
    pub(crate) fn is_for(&self, reader: u64) -> bool {
        match self.audience {
            Audience::All | Audience::Accepting(_) => true,
            Audience::One { reader: own, .. } => own == reader,
            Audience::Reassigned => false,
        }
    }
}

impl EventLog {
    /// An empty log, whose first reader is told that it has `missed` this many events.
    pub(crate) fn new(filter: Filter, missed: u64) -> Self {
        EventLog {
            filter,
            first_unsent: 1,
            readers: BTreeSet::new(),
            changes: watch::Sender::new(()),
            events: VecDeque::new(),
            first: 1 + missed,
            bytes: 0,
        }
    }

    /// The number of the first event that is still there.
    pub(crate) fn first(&self) -> u64 {
        self.first
    }

    /// The number of the next event.
    pub(crate) fn end(&self) -> u64 {
        self.first + self.events.len() as u64
    }

    /// Whether an event that is not for a single reader belongs in this log.
    pub(crate) fn admits(&self, audience: &Audience) -> bool {
        match audience {
            Audience::All => true,
            Audience::Accepting(headers) => self.filter.accepts(headers),
            Audience::One { .. } | Audience::Reassigned => false,
        }
    }

    pub(crate) fn push(&mut self, entry: Entry) {
        self.bytes += entry.event.len();
        self.events.push_back(entry);
        self.wake_readers();
    }

    pub(crate) fn wake_readers(&self) {
        self.changes.send_replace(());
    }

    /// Follows the changes of this log.
    pub(crate) fn watch(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    /// The entries from this number on, as far as they are still there.
    pub(crate) fn since(&self, number: u64) -> impl Iterator<Item = &Entry> {
        self.events.range(self.index(number)..)
    }

    /// Removes the events from this number on that were assigned to this reader alone; each comes with its request.
    pub(crate) fn take_assigned(&mut self, from: u64, number: u64) -> Vec<(Bytes, Option<u64>)> {
        let mut taken = Vec::new();
        for entry in self.events.range_mut(self.index(number)..) {
            if let Audience::One { reader, request } = entry.audience
                && reader == from
            {
                self.bytes -= entry.event.len();
                entry.audience = Audience::Reassigned;
                taken.push((std::mem::take(&mut entry.event), request));
            }
        }
        taken
    }

    /// Drops the oldest entry if the log exceeds its limits, and returns it with its number. The last one stays.
    pub(crate) fn pop_excess(&mut self, bytes_max: usize) -> Option<(u64, Entry)> {
        let is_over = self.events.len() > EVENTS_MAX || self.bytes > bytes_max;
        if !is_over || self.events.len() < 2 {
            return None;
        }
        let gone = self.events.pop_front()?;
        self.bytes -= gone.event.len();
        self.first += 1;
        Some((self.first - 1, gone))
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    fn index(&self, number: u64) -> usize {
        (number.clamp(self.first, self.end()) - self.first) as usize
    }
}
