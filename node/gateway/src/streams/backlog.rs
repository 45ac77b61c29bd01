//! The recent events of one program that reads a role, and the position of each of its readers.
//!
//! A holder has a log of its own, which also gets its calls. Visitors and observers with the same filter share one.
//! Senders wait for a reader that confirms. Of the others, a connected holder that lags by a whole log misses the *newest* events, so that its calls stay.
//! Any other reader misses the oldest ones.
//!
//! `succession.rs` has readers that come and go, and `moving.rs` those that change their node.
//! `receipts.rs` decides when a multicast is acknowledged, and `stalls.rs` when a reader is left behind.

mod moving;
mod receipts;
mod stalls;
mod succession;

use std::collections::{BTreeMap, HashMap};
use std::task::{Poll, Waker};

use bytes::Bytes;
use rolecast::internal::{FilterIndex, Memory};
use rolecast::{Filter, Headers};
use tokio::time::Instant;

use self::moving::Move;
use self::receipts::Receipts;
pub(crate) use self::stalls::Stall;
use self::stalls::Stalls;
use crate::streams::event::{Event, EventKind, Serialized};
use crate::streams::event_log::{BYTES_MIN, Entry, EventId, EventLog, EventMemory};
use crate::streams::writer::{EventWriter, Format};

/// The approximate size of one chunk of a response.
const CHUNK_BYTES: usize = 64 << 10;
/// A log takes this much however scarce memory is, so that a short burst costs a healthy reader nothing.
const BURST_BYTES: usize = 128 << 10;
/// What a log needs for an event that it shares with others.
const ENTRY_BYTES: usize = size_of::<(usize, Entry)>();

/// Who the readers of a backlog are.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Readership {
    /// Whether they hold the role or subscribe to the pattern as programs, unlike visitors and observers.
    pub(crate) are_holders: bool,
    /// Whether they confirm their events. Only then do senders wait for them, and count them in receipts.
    pub(crate) confirms: bool,
    /// Whether they have stated their program's name, and so stand in for each other. Otherwise they are unrelated.
    pub(crate) is_named: bool,
}

/// A reader that begins at this node.
#[derive(Clone, Copy)]
pub(crate) struct Newcomer<'a> {
    pub(crate) number: u64,
    /// The tag of its event ids.
    pub(crate) tag: u64,
    pub(crate) filter: &'a Filter,
    /// Whether it has been reading at another node, and so may have had the events that wait for its program here.
    pub(crate) has_moved: bool,
    /// Whether it is still reading at another node, and gets nothing here until it is activated.
    pub(crate) is_standby: bool,
}

/// Identifies one connection of a reader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Cursor {
    pub(crate) reader: u64,
    connection: u64,
}

#[derive(Default)]
pub(crate) struct Backlog {
    readership: Readership,
    /// By the number of their first reader. They are boxed, because a map allocates room for eleven values, and most have one.
    logs: BTreeMap<u64, Box<EventLog>>,
    /// Finds the logs that want a multicast, without asking each one.
    filters: FilterIndex<u64>,
    shared_logs: HashMap<Filter, u64>,
    readers: BTreeMap<u64, Box<Reader>>,
    /// The readers that are not connected.
    absences: BTreeMap<u64, Absence>,
    /// The readers that are coming from another node, or have just come.
    moves: BTreeMap<u64, Move>,
    /// The readers that continue at another node, with the times at which they were cut.
    cuts: BTreeMap<u64, Instant>,
    /// Whether its logs record marks, because the node stops.
    is_marking: bool,
    receipts: Receipts,
    stalls: Stalls,
    /// An empty list that saves an allocation for each event.
    spare_keys: Vec<u64>,
    last_serial: u64,
    memory: EventMemory,
    /// How many events readers have missed, since that was last counted.
    skipped: u64,
    /// The part of `skipped` that connected readers have missed.
    lagged: u64,
    is_closed: bool,
}

struct Reader {
    tag: u64,
    log: u64,
    connection: u64,
    /// The number of the first event that it has not been given.
    next: u64,
    /// The number of the first event that it has not confirmed, if it confirms them.
    unconfirmed: Option<u64>,
    /// The number of the first event that it may ask for again. The earlier ones were not for it, or it has said that it has handled them.
    resumable: u64,
    /// Whether its client says itself which events the program has taken. It may buffer the others for any time.
    frees_events: bool,
    /// If it continues at another node: the number of the first event that it does not get here.
    end: Option<u64>,
}

struct Absence {
    since: Instant,
    /// Whether no other reader of its program gets its multicasts.
    is_owed: bool,
    /// The number of the first event that it can be owed. Another reader has stood in for the earlier ones.
    owed_from: u64,
    /// Whether the next reader that confirms begins at its position.
    is_vacant: bool,
}

impl Reader {
    /// The number of the first event that it has not been given, or has to confirm.
    fn position(&self) -> u64 {
        self.next.min(self.unconfirmed.unwrap_or(u64::MAX))
    }
}

impl Backlog {
    pub(crate) fn new(readership: Readership, memory: &Memory) -> Self {
        Backlog {
            readership,
            memory: EventMemory::new(memory),
            ..Backlog::default()
        }
    }

    /// How many readers, connected or not, would get a multicast with these headers.
    pub(crate) fn readers_accepting(&self, headers: &Headers) -> usize {
        let logs = self.logs_accepting(headers);
        logs.map(|key| self.logs[&key].readers.len()).sum()
    }

    /// Whether there is such a reader.
    pub(crate) fn accepts(&self, headers: &Headers) -> bool {
        self.logs_accepting(headers).next().is_some()
    }

    fn logs_accepting<'a>(&'a self, headers: &'a Headers) -> impl Iterator<Item = u64> {
        let matching = self.filters.matching(|name| headers.get(name));
        let candidates = self.filters.unindexed().chain(matching);
        candidates.filter(|key| self.logs[key].filter.accepts(headers))
    }

    /// Adds a multicast or a notice for all readers that want it.
    pub(crate) fn push(&mut self, event: Event) {
        let entry = self.next_entry(event);
        let event = entry.event().expect("a new entry has not been erased");
        let mut keys = std::mem::take(&mut self.spare_keys);
        match &event.kind {
            EventKind::ToAll { headers, .. } => keys.extend(self.logs_accepting(headers)),
            _ => keys.extend(self.logs.keys()),
        }
        // This has an effect only for broadcasts. The library keeps the other subscriptions of such readers out of receipts.
        if !self.readership.confirms {
            event.report_skip();
        }
        for found in keys.drain(..) {
            if let Some(mark) = event.mark.as_ref().filter(|_| self.is_marking) {
                self.log_mut(found).marks.raise(mark);
            }
            // A holder's log has its reader's number.
            let is_left_behind = self.is_left_behind(found);
            if is_left_behind {
                event.report_skip();
            }
            if !(is_left_behind && self.has_backlog(found)) && self.make_room(found) {
                self.append(found, entry.clone());
            } else {
                self.log_mut(found).skipped += 1;
                self.skipped += 1;
                self.lagged += 1;
            }
        }
        self.spare_keys = keys;
    }

    /// Adds an event for all readers, however far they lag.
    pub(crate) fn announce(&mut self, notice: Serialized) {
        let entry = self.next_entry(Event::notice(notice));
        for key in Vec::from_iter(self.logs.keys().copied()) {
            self.append(key, entry.clone());
        }
    }

    /// Adds a call for one holder, and returns its number there.
    pub(crate) fn push_call(&mut self, reader: u64, event: Event, is_repeat: bool) -> u64 {
        let mut entry = self.next_entry(Event {
            kind: EventKind::Call,
            ..event
        });
        entry.is_repeat = is_repeat;
        let key = self.readers[&reader].log;
        // A call is never skipped, so it enters even a full log. `ReaderCalls::review` holds back further ones.
        self.make_room(key);
        self.append(key, entry);
        self.logs[&key].end() - 1
    }

    /// Drops the events up to this one, which a holder has handled, and so will not resume from.
    pub(crate) fn forget_handled(&mut self, id: EventId) {
        // Other readers share their logs.
        if !self.readership.are_holders {
            return;
        }
        let reader = self
            .readers
            .get_mut(&id.reader)
            .expect("the hub has checked the id's reader");
        reader.resumable = reader.resumable.max(reader.position().min(id.number + 1));
        let log = self
            .logs
            .get_mut(&reader.log)
            .expect("a log outlives its readers");
        while log.first() < reader.resumable && log.pop().is_some() {}
    }

    /// Takes back a call that was added for a reader.
    pub(crate) fn erase(&mut self, reader: u64, number: u64) {
        self.log_mut(self.readers[&reader].log).erase(number);
    }

    /// Returns a reader's next events; `None` after the last one, or if the reader has gone on over another connection.
    pub(crate) fn read(
        &mut self,
        cursor: Cursor,
        format: Format,
        waker: &Waker,
    ) -> Poll<Option<Bytes>> {
        if !self.is_current(cursor) {
            return Poll::Ready(None);
        }
        if let Some(notice) = self.take_notice_of_loss(cursor, format) {
            return Poll::Ready(Some(notice));
        }
        let Reader { log, next, end, .. } = *self.readers[&cursor.reader];
        if self.is_standby(cursor.reader) {
            self.log_mut(log).watch(cursor.reader, waker);
            return Poll::Pending;
        }
        // Skips are usually reported before the next event, but that event may never come.
        if next >= self.logs[&log].end() {
            self.note_skips(log, self.last_serial + 1);
        }
        let reader = self
            .readers
            .get_mut(&cursor.reader)
            .expect("`is_current` has found the reader");
        let log = self.logs.get_mut(&log).expect("a log outlives its readers");
        let end = end.unwrap_or(log.end());
        if next < end {
            let capacity = log.bytes_since(next).min(CHUNK_BYTES) * 9 / 8;
            let mut writer = EventWriter::new(format, reader.tag, cursor.reader, capacity);
            if let missed @ 1.. = log.first().min(end).saturating_sub(next) {
                self.skipped += missed;
                self.lagged += missed;
                reader.next += missed;
                // The notice has the id of the last missed event, so a reader that resumes from it is not told twice.
                writer.write(reader.next - 1, &Serialized::skipped(Some(missed)));
            }
            let arrival = self.moves.get(&cursor.reader);
            for (number, entry) in log.since(next) {
                if writer.len() >= CHUNK_BYTES || number >= end {
                    break;
                }
                if !arrival.is_some_and(|own| own.has_had(entry)) {
                    writer.write_entry(number, entry);
                }
                reader.next = number + 1;
            }
            // Erased calls write nothing, so there may be no chunk although the reader has advanced.
            let chunk = (writer.len() > 0).then(|| writer.finish());
            self.confirm_implied(cursor.reader);
            if chunk.is_some() {
                return Poll::Ready(chunk);
            }
        }
        if self.is_closed || self.has_left(cursor.reader) {
            return Poll::Ready(None);
        }
        self.log_mut(self.readers[&cursor.reader].log)
            .watch(cursor.reader, waker);
        Poll::Pending
    }

    /// Ends each stream after its last event.
    pub(crate) fn close(&mut self) {
        self.is_closed = true;
        self.logs.values_mut().for_each(|log| log.wake_readers());
    }

    /// Whether this is the id of an event that one of its readers has got.
    pub(crate) fn knows(&self, id: EventId) -> bool {
        let reader = self.readers.get(&id.reader);
        reader.is_some_and(|own| own.tag == id.tag && id.number < self.logs[&own.log].end())
    }

    /// Whether the reader is known, and has not resumed over another connection.
    pub(crate) fn is_current(&self, cursor: Cursor) -> bool {
        let reader = self.readers.get(&cursor.reader);
        reader.is_some_and(|reader| reader.connection == cursor.connection)
    }

    pub(crate) fn is_named(&self) -> bool {
        self.readership.is_named
    }

    pub(crate) fn confirms(&self) -> bool {
        self.readership.confirms
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.readers.is_empty()
    }

    pub(crate) fn is_connected(&self, reader: u64) -> bool {
        !self.absences.contains_key(&reader)
    }

    pub(crate) fn connected_readers(&self) -> usize {
        self.readers.len() - self.absences.len()
    }

    pub(crate) fn filter_of(&self, reader: u64) -> &Filter {
        &self.log_of(reader).filter
    }

    /// Where a reader is in its log.
    pub(crate) fn progress(&self, reader: u64) -> Progress {
        let own = &self.readers[&reader];
        let log = &self.logs[&own.log];
        Progress {
            oldest: log.first(),
            unsent: own.next,
            unhandled: own.position(),
            confirms: own.unconfirmed.is_some(),
            lag_bytes: log.bytes_since(own.position()),
        }
    }

    /// Takes the number of events that readers have missed.
    pub(crate) fn take_skipped(&mut self) -> u64 {
        std::mem::take(&mut self.skipped)
    }

    /// Takes the number of events that connected readers have missed, which [`Self::take_skipped`] includes.
    pub(crate) fn take_lagged(&mut self) -> u64 {
        std::mem::take(&mut self.lagged)
    }

    pub(crate) fn bytes(&self) -> usize {
        let entries: usize = self.logs.values().map(|log| log.len()).sum();
        self.memory.bytes() + entries * ENTRY_BYTES
    }

    /// Drops the oldest events of the longest logs until all are within this limit, but keeps the last one of each.
    pub(crate) fn trim(&mut self, bytes_max: usize, which: Trimmed) {
        let mut limit = self.logs.values().map(|log| log.bytes()).max().unwrap_or(0);
        while limit > 0 && self.bytes() > bytes_max {
            // Logs share events, so dropping an entry may free little. Lower the limit in steps, and measure again.
            limit = limit / 4 * 3;
            for key in Vec::from_iter(self.logs.keys().copied()) {
                let needed = match which {
                    Trimmed::Sent => self.first_needed(key).unwrap_or(0),
                    Trimmed::Any => u64::MAX,
                };
                let is_over = |log: &EventLog| log.bytes() > limit && log.len() > 1;
                while is_over(&self.logs[&key]) && self.logs[&key].first() < needed {
                    self.drop_oldest(key);
                }
            }
        }
    }

    /// Drops the events that all their readers had been sent when this was last called. It spares the logs of the holders that free their events, and of those that the caller names.
    pub(crate) fn age(&mut self, is_spared: impl Fn(u64) -> bool) {
        // A holder's log has its reader's number.
        for (&key, log) in &mut self.logs {
            if self.readership.are_holders && (self.readers[&key].frees_events || is_spared(key)) {
                continue;
            }
            let positions = log.readers.iter().map(|own| self.readers[own].position());
            let sent = positions.min().unwrap_or(0);
            // A reader may have resumed from an earlier event meanwhile.
            let aged = std::mem::replace(&mut log.sent_when_aged, sent).min(sent);
            while log.first() < aged && log.pop().is_some() {}
        }
    }

    /// Frees its spare memory and returns true if it has no event, and nothing else that ends with time.
    pub(crate) fn rest(&mut self) -> bool {
        let is_at_rest =
            self.memory.bytes() == 0 && self.absences.is_empty() && self.moves.is_empty();
        if is_at_rest {
            self.logs.values_mut().for_each(|log| log.shrink());
        }
        is_at_rest
    }

    /// Drops old events of a full log. Returns false if a connected holder needs them, and has chosen to skip.
    fn make_room(&mut self, key: u64) -> bool {
        while let bytes @ BURST_BYTES.. = self.logs[&key].bytes()
            && self.is_too_much(bytes)
        {
            let first = self.logs[&key].first();
            if self.readership.are_holders && self.first_needed(key).is_some_and(|own| own <= first)
            {
                // Its senders wait for a reader that confirms, so their windows bound its log. Only a move takes more than a full log.
                return self.readership.confirms;
            }
            self.drop_oldest(key);
        }
        true
    }

    /// Whether one reader may have no more than this many bytes of events.
    pub(crate) fn is_too_much(&self, bytes: usize) -> bool {
        bytes >= BYTES_MIN && bytes >= self.memory.lag_bytes_max()
    }

    /// The first event that a connected reader of a log still needs.
    fn first_needed(&self, key: u64) -> Option<u64> {
        let readers = self.logs[&key].readers.iter();
        let connected = readers.filter(|reader| self.is_connected(**reader));
        connected
            .map(|reader| self.readers[reader].position())
            .min()
    }

    fn drop_oldest(&mut self, key: u64) {
        let number = self.logs[&key].first();
        let gone = self.log_mut(key).pop();
        // A holder's log has its reader's number.
        if self.readership.are_holders
            && self.readers[&key].position() <= number
            && self.absences.get(&key).is_none_or(|own| own.is_owed)
            && let Some(event) = gone.as_ref().and_then(Entry::event)
        {
            event.report_skip();
        }
    }

    fn next_entry(&mut self, event: Event) -> Entry {
        // The odd serials are for the notices of skips.
        self.last_serial += 2;
        Entry::new(event, self.last_serial, &self.memory)
    }

    fn append(&mut self, key: u64, entry: Entry) {
        self.note_skips(key, self.last_serial - 1);
        self.log_mut(key).push(entry);
        self.note_busy(key);
    }

    /// Tells the readers of a log how many events it has left out since its last entry, if any.
    fn note_skips(&mut self, key: u64, serial: u64) {
        let log = self.logs.get_mut(&key).expect("a log outlives its readers");
        if let skipped @ 1.. = std::mem::take(&mut log.skipped) {
            let notice = Event::notice(Serialized::skipped(Some(skipped)));
            log.push(Entry::new(notice, serial, &self.memory));
            self.note_busy(key);
        }
    }

    /// The number of the first event that a reader has not handled, and that its program still needs from it.
    fn position_of(&self, reader: u64) -> u64 {
        let owed_from = self.absences.get(&reader).map_or(0, |own| own.owed_from);
        self.readers[&reader].position().max(owed_from)
    }

    fn log_of(&self, reader: u64) -> &EventLog {
        &self.logs[&self.readers[&reader].log]
    }

    fn log_mut(&mut self, key: u64) -> &mut EventLog {
        self.logs.get_mut(&key).expect("a log outlives its readers")
    }
}

/// The numbers of events in a reader's log.
#[derive(Clone, Copy)]
pub(crate) struct Progress {
    /// The first one that is still there.
    pub(crate) oldest: u64,
    pub(crate) unsent: u64,
    /// The first one that is not sent, or not confirmed.
    pub(crate) unhandled: u64,
    pub(crate) confirms: bool,
    /// The length of the events from `unhandled` on.
    pub(crate) lag_bytes: usize,
}

/// Which events may be dropped to save memory.
#[derive(Clone, Copy)]
pub(crate) enum Trimmed {
    /// Those that connected readers have got, and that are kept in case they resume.
    Sent,
    Any,
}

/// The size to which the largest of these have to shrink, so that all fit into `room` together.
pub(crate) fn fair_share(mut sizes: Vec<usize>, mut room: usize) -> usize {
    sizes.sort_unstable();
    for (index, &size) in sizes.iter().enumerate() {
        let share = room / (sizes.len() - index);
        if size > share {
            return share;
        }
        room -= size;
    }
    usize::MAX
}

#[cfg(test)]
mod tests;
