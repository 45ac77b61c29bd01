//! Encoded events, and a log of the recent ones.
//!
//! A message that a log's [`Selection`] leaves out never enters it.
//! So it takes no room there, has no number, and is not counted when a reader is told what it has missed.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::Waker;
use std::time::Duration;

use bytes::Bytes;
use rolecast::internal::SkipReport;
use rolecast::{Filter, Headers, RoleName};

use crate::describe;
use crate::describe::events::{Notice, NoticeKind};
use crate::streams::marks::{Mark, Marks};
use crate::streams::payloads::Payload;

/// How many bytes a reader may fall behind.
pub(crate) const BYTES_MAX: usize = 16 << 20;
/// The interval of keep-alive comments: below the 5 s after which httpx gives up by default.
pub(crate) const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(4);
/// A comment. It has no blank line behind it, which some clients take for an empty event.
pub(crate) const KEEP_ALIVE: Bytes = Bytes::from_static(b":\n");
/// Enough for the event of a short message.
const USUAL_EVENT_BYTES: usize = 512;
/// A log that has shrunk keeps room for this many events, so that it need not grow again with every batch.
const SPARE_ENTRIES_MAX: usize = 4_096;
/// What an event has where its payload belongs.
pub(super) const EMPTY_PAYLOAD: &[u8] = br#""payload":"""#;

/// Which of a role's or a pattern's events a reader wants.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Selection {
    pub(crate) filter: Filter,
    /// The role or the narrower pattern that a visitor has chosen among those of its token.
    pub(crate) within: Option<RoleName>,
}

impl Selection {
    /// Whether it includes the events of a role with these headers. Those of no particular role concern everyone.
    pub(crate) fn accepts(&self, role: Option<&RoleName>, headers: Option<&Headers>) -> bool {
        let is_within = |(own, role): (&RoleName, &RoleName)| {
            role.is_pattern() || own == role || own.matches(role)
        };
        self.within.as_ref().zip(role).is_none_or(is_within)
            && headers.is_none_or(|headers| self.filter.accepts(headers))
    }
}

/// An event as the node makes it.
#[derive(Default)]
pub(crate) struct Event {
    /// Its lines without the id, and then its payload as it is.
    pub(crate) text: Bytes,
    pub(crate) inlined: Option<Inlined>,
    /// The role that it concerns, behind a pattern.
    pub(crate) role: Option<RoleName>,
    pub(crate) kind: EventKind,
    /// The payload, if readers have to fetch it.
    pub(crate) payload: Option<Arc<Payload>>,
    /// What identifies it at another node.
    pub(crate) mark: Option<Mark>,
}

/// Where the text of an event has its [`EMPTY_PAYLOAD`], and where the real one begins.
#[derive(Clone, Copy)]
pub(crate) struct Inlined {
    pub(super) member: u32,
    pub(super) payload: u32,
}

#[derive(Default)]
pub(crate) enum EventKind {
    #[default]
    Notice,
    /// A multicast or an ordered message.
    ToAll {
        headers: Headers,
        report: Option<SkipReport>,
        /// How much of its sender's window it uses.
        window_bytes: usize,
    },
    /// A request, or a message to one holder.
    Call,
}

/// An event that any number of logs share.
pub(crate) struct Stored {
    pub(crate) event: Event,
    /// Orders the events of all logs of a program.
    pub(crate) serial: u64,
    /// The length of all that program's events.
    memory: Arc<AtomicUsize>,
}

#[derive(Clone)]
pub(crate) struct Entry {
    /// `None` for a call that has gone elsewhere.
    pub(crate) stored: Option<Arc<Stored>>,
    /// Whether another reader may have begun it.
    pub(crate) is_repeat: bool,
}

/// Consecutively numbered events, of which the oldest are dropped.
pub(crate) struct EventLog {
    pub(crate) selection: Selection,
    /// The numbers of its readers, connected or not. Only those that hold nothing share a log.
    pub(crate) readers: BTreeSet<u64>,
    /// How many events it has left out since its last entry.
    pub(crate) skipped: u64,
    /// The last messages that it has had or left out since the node began to stop.
    pub(crate) marks: Marks,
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

impl Event {
    pub(crate) fn notice(text: Bytes) -> Self {
        Event {
            text,
            ..Event::default()
        }
    }

    /// Gives a payload to lines that have an empty one. Readers need it in different encodings.
    pub(crate) fn with_payload(lines: &[u8], payload: &[u8]) -> Self {
        // A header may have the same name, and comes earlier.
        let member = lines
            .windows(EMPTY_PAYLOAD.len())
            .rposition(|own| own == EMPTY_PAYLOAD);
        let inlined = Inlined {
            member: member.expect("the caller's lines contain `EMPTY_PAYLOAD`") as u32,
            payload: lines.len() as u32,
        };
        Event {
            text: [lines, payload].concat().into(),
            inlined: Some(inlined),
            ..Event::default()
        }
    }

    pub(crate) fn is_for(&self, selection: &Selection) -> bool {
        let role = self.role.as_ref();
        match &self.kind {
            EventKind::Notice => selection.accepts(role, None),
            EventKind::ToAll { headers, .. } => selection.accepts(role, Some(headers)),
            EventKind::Call => false,
        }
    }

    pub(crate) fn is_to_all(&self) -> bool {
        matches!(self.kind, EventKind::ToAll { .. })
    }

    /// Tells the sender of a multicast that a reader has not got it, if it is not acknowledged yet. Returns whether it is a multicast.
    pub(crate) fn report_skip(&self) -> bool {
        let EventKind::ToAll { report, .. } = &self.kind else {
            return false;
        };
        report.iter().for_each(SkipReport::send);
        true
    }
}

impl Entry {
    pub(crate) fn new(event: Event, serial: u64, memory: &Arc<AtomicUsize>) -> Self {
        memory.fetch_add(event.text.len(), Ordering::Relaxed);
        let stored = Stored {
            event,
            serial,
            memory: Arc::clone(memory),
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
        self.memory
            .fetch_sub(self.event.text.len(), Ordering::Relaxed);
    }
}

impl EventLog {
    pub(crate) fn new(selection: Selection) -> Self {
        EventLog {
            selection,
            readers: BTreeSet::new(),
            skipped: 0,
            marks: Marks::default(),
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
        let bytes = entry.event().map_or(0, |event| event.text.len());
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

/// Formats an event, without its id.
pub(crate) fn event(name: &str, data: &impl serde::Serialize) -> Bytes {
    let mut text = Vec::with_capacity(USUAL_EVENT_BYTES);
    for piece in ["event: ", name, "\ndata: "] {
        text.extend_from_slice(piece.as_bytes());
    }
    serde_json::to_writer(&mut text, data).expect("an event's maps have string keys");
    text.extend_from_slice(b"\n\n");
    escape_line_ends(&mut text, 0);
    // A log counts the length of an event, so the rest of the buffer must not stay.
    Bytes::copy_from_slice(&text)
}

/// JSON escapes line ends, except for these, at which some clients also split a stream.
pub(super) fn escape_line_ends(json: &mut Vec<u8>, from: usize) {
    if json[from..].is_ascii() {
        return;
    }
    let text = String::from_utf8(json.split_off(from)).expect("JSON is UTF-8");
    let text = text
        .replace('\u{85}', "\\u0085")
        .replace('\u{2028}', "\\u2028")
        .replace('\u{2029}', "\\u2029");
    json.extend_from_slice(text.as_bytes());
}

/// Formats an event whose data has its name in `event`.
pub(crate) fn named_event(data: &impl serde::Serialize) -> Bytes {
    let data = describe::value(data);
    event(
        data["event"]
            .as_str()
            .expect("the data of a named event has an `event` field"),
        &data,
    )
}

pub(crate) fn skipped_event(events: Option<u64>) -> Bytes {
    named_event(&Notice {
        kind: NoticeKind::Skipped { events },
        role: None,
        unix_ms: None,
    })
}
