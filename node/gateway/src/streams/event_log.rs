//! The recent events for the readers of a role that have the same [`Selection`].
//!
//! A message that the selection leaves out never enters the log.
//! So it takes no room there, has no number, and is not counted when a reader is told what it has missed.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use rolecast::{Filter, Headers, RoleName, SkipReport};
use tokio::sync::watch;

/// How many bytes a reader may fall behind.
pub(crate) const BYTES_MAX: usize = 16 << 20;

/// Which of a role's or a pattern's events a reader wants.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Selection {
    pub(crate) filter: Filter,
    /// The role or the narrower pattern of an observer, which gets nothing that is for a single reader.
    pub(crate) observed: Option<RoleName>,
}

impl Selection {
    /// Whether it includes a multicast to this role with these headers.
    pub(crate) fn accepts(&self, role: Option<&RoleName>, headers: &Headers) -> bool {
        self.includes(role) && self.filter.accepts(headers)
    }

    /// Whether it includes the events of a role. Those of no particular role concern everyone.
    fn includes(&self, role: Option<&RoleName>) -> bool {
        let (Some(observed), Some(role)) = (&self.observed, role) else {
            return true;
        };
        role.is_pattern() || observed == role || observed.matches(role)
    }
}

/// Consecutively numbered events, of which the oldest are dropped.
#[derive(Debug)]
pub(crate) struct EventLog {
    pub(crate) selection: Selection,
    /// The number of the first event that none of the expired readers was given.
    pub(crate) first_unsent: u64,
    /// The numbers of its readers, connected or not.
    pub(crate) readers: BTreeSet<u64>,
    /// Signals that one of them may have something to read.
    changes: watch::Sender<()>,
    /// How many events it has left out since its last entry.
    pub(crate) skipped: u64,
    /// Each entry with the length of all before it.
    events: VecDeque<(usize, Entry)>,
    /// The number of the first event that is still there.
    first: u64,
    /// The length of all entries that it has ever had.
    total_bytes: usize,
}

#[derive(Clone, Debug)]
pub(crate) struct Entry {
    pub(crate) event: Bytes,
    /// Orders the entries of all logs of a role. It is the same in every log that has the event.
    pub(crate) serial: u64,
    /// The role that it concerns, behind a pattern.
    pub(crate) role: Option<RoleName>,
    pub(crate) audience: Audience,
}

/// Which readers of a log get an entry.
#[derive(Clone, Debug)]
pub(crate) enum Audience {
    All,
    /// All of them, because their filter accepts these headers.
    Accepting(Headers, Option<SkipReport>),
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
            Audience::All | Audience::Accepting(..) => true,
            Audience::One { reader: own, .. } => own == reader,
            Audience::Reassigned => false,
        }
    }

    /// Tells the sender of a multicast that a reader has not got it, if it is not acknowledged yet.
    pub(crate) fn report_skip(&self) {
        if let Audience::Accepting(_, Some(report)) = &self.audience {
            report.send();
        }
    }
}

impl EventLog {
    /// Tells the sender that this log's readers miss an entry, unless they only observe: a slow browser tab must not fail a send.
    pub(crate) fn report_skip(&self, entry: &Entry) {
        if self.selection.observed.is_none() {
            entry.report_skip();
        }
    }

    /// An empty log, whose first reader is told that it has `missed` this many events.
    pub(crate) fn new(selection: Selection, missed: u64) -> Self {
        EventLog {
            selection,
            first_unsent: 1,
            readers: BTreeSet::new(),
            changes: watch::Sender::new(()),
            events: VecDeque::new(),
            first: 1 + missed,
            skipped: 0,
            total_bytes: 0,
        }
    }

    /// Moves some of its readers to a copy of it.
    pub(crate) fn split_off(&mut self, readers: BTreeSet<u64>) -> Self {
        self.readers.retain(|reader| !readers.contains(reader));
        self.wake_readers();
        EventLog {
            selection: self.selection.clone(),
            readers,
            changes: watch::Sender::new(()),
            events: self.events.clone(),
            ..*self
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
    pub(crate) fn admits(&self, entry: &Entry) -> bool {
        let role = entry.role.as_ref();
        match &entry.audience {
            Audience::All => self.selection.includes(role),
            Audience::Accepting(headers, _) => self.selection.accepts(role, headers),
            Audience::One { .. } | Audience::Reassigned => false,
        }
    }

    pub(crate) fn push(&mut self, entry: Entry) {
        let before = self.total_bytes;
        self.total_bytes = before.wrapping_add(entry.event.len());
        self.events.push_back((before, entry));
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
        let entries = self.events.range(self.index(number)..);
        entries.map(|(_, entry)| entry)
    }

    /// Removes the events from this number on that were assigned to this reader alone; each comes with its request.
    pub(crate) fn take_assigned(&mut self, from: u64, number: u64) -> Vec<(Bytes, Option<u64>)> {
        let mut taken = Vec::new();
        for (_, entry) in self.events.range_mut(self.index(number)..) {
            if let Audience::One { reader, request } = entry.audience
                && reader == from
            {
                entry.audience = Audience::Reassigned;
                taken.push((std::mem::take(&mut entry.event), request));
            }
        }
        taken
    }

    /// Drops the oldest entry, and returns it with its number.
    pub(crate) fn pop(&mut self) -> Option<(u64, Entry)> {
        let (_, gone) = self.events.pop_front()?;
        self.first += 1;
        Some((self.first - 1, gone))
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes_since(self.first)
    }

    /// The length of the entries from this number on.
    pub(crate) fn bytes_since(&self, number: u64) -> usize {
        let first = self.events.get(self.index(number));
        first.map_or(0, |(before, _)| self.total_bytes.wrapping_sub(*before))
    }

    pub(crate) fn is_full(&self) -> bool {
        self.bytes() >= BYTES_MAX
    }

    fn index(&self, number: u64) -> usize {
        (number.clamp(self.first, self.end()) - self.first) as usize
    }
}
