//! A role's recent events, and each reader's position in them.
//!
//! A slow reader falls behind up to a limit, and then misses events (`overflow.rs`), unless it has asked for back-pressure (`confirming.rs`).
//! A disconnected reader's position is kept for a while, so that it can resume there.
//! Readers with the same filter share an [`EventLog`], and succeed each other in it, whatever readers with other filters do.

mod confirming;
mod overflow;

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::fmt::Write as _;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use rolecast::{Headers, RoleName, SkipReport};
use tokio::sync::watch;
use tokio::time::Instant;

use self::confirming::Confirming;
pub(crate) use self::overflow::fair_share;
use self::overflow::{append, append_or_skip, note_skips};
use crate::describe;
use crate::describe::events::{Notice, NoticeKind};
use crate::http::ids::next_id;
use crate::streams::event_log::{Audience, BYTES_MAX, Entry, EventLog, Selection};

/// The interval of keep-alive comments: below the 5 s after which httpx gives up by default.
pub(crate) const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(4);
/// A comment. It has no blank line behind it, which some clients take for an empty event.
pub(crate) const KEEP_ALIVE: Bytes = Bytes::from_static(b":\n");
/// How long a disconnected reader may resume.
pub(crate) const RECONNECT_GRACE: Duration = Duration::from_secs(30);
/// How many filters without a connected reader a role keeps when a further one joins. Each costs time for every message.
const UNREAD_FILTERS_MAX: usize = 256;
/// The approximate size of one chunk of a response.
const CHUNK_BYTES: usize = 64 << 10;
/// Enough for the event of a short message.
const USUAL_EVENT_BYTES: usize = 512;

/// Which readers get an event.
#[derive(Clone, Debug)]
pub(crate) enum Recipient {
    All,
    /// Those whose filter accepts these headers.
    Accepting(Headers, Option<SkipReport>),
    /// One reader, chosen round-robin. It holds the request's number if the event is a request.
    One(Option<u64>),
    /// One reader, and always the same for this key while that is connected and has room.
    Sticky {
        request: Option<u64>,
        key: u64,
    },
}

/// What a client asks for when it connects.
#[derive(Clone, Copy)]
pub(crate) struct Reading<'a> {
    pub(crate) selection: &'a Selection,
    /// The event after which it resumes.
    pub(crate) last_id: Option<&'a str>,
    /// Whether its role and its filter are released as soon as it disconnects.
    pub(crate) releases: bool,
    /// Whether it confirms what it has handled, and the senders wait for that.
    pub(crate) confirms: bool,
}

/// Identifies one connection of a reader; the backlog keeps its position.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Cursor {
    pub(crate) reader: u64,
    connection: u64,
}

/// The start of the `id` lines of one reader's events. A client sends an id back as `Last-Event-ID`.
struct IdPrefix(String);

impl IdPrefix {
    fn new(tag: u64, reader: u64) -> Self {
        IdPrefix(format!("id: {tag}-{reader}-"))
    }

    /// Appends an event, with this number at the end of its id.
    fn write(&self, chunk: &mut BytesMut, number: u64, event: &[u8]) {
        chunk.extend_from_slice(self.0.as_bytes());
        writeln!(chunk, "{number}").expect("the buffer grows");
        chunk.extend_from_slice(event);
    }
}

/// The recent events and their readers.
#[derive(Debug, Default)]
pub(crate) struct Backlog {
    /// Makes the ids of this backlog's events different from those of any other.
    number: u64,
    /// One for each filter, and one for each group of readers that has fallen too far behind the others.
    logs: BTreeMap<u64, EventLog>,
    log_by_selection: HashMap<Selection, u64>,
    last_serial: u64,
    /// Events for a single reader that arrived while none was connected.
    unassigned: VecDeque<(Bytes, Option<u64>)>,
    unassigned_bytes: usize,
    /// How many unassigned events were dropped at the limit.
    lost: u64,
    /// Requests that no reader has begun, and none will get.
    refused: Vec<u64>,
    /// How many events readers have missed, since that was last counted.
    skipped: u64,
    confirming: Confirming,
    /// The event that every new reader gets, such as who owns the role.
    announcement: Option<Bytes>,
    readers: BTreeMap<u64, Reader>,
    /// Since when each of the readers that are not connected has been away.
    away_since: BTreeMap<u64, Instant>,
    last_reader: u64,
    /// The reader that round-robin chose last.
    last_chosen: u64,
    /// Whether the last reader that there was has released its position.
    is_released: bool,
    is_closed: bool,
}

#[derive(Debug)]
struct Reader {
    /// The first part of the ids of its events: the backlog's number or, so that visitors cannot guess each other's ids, a random one.
    tag: u64,
    /// The key of its log.
    log: u64,
    connection: u64,
    /// The number of the first event that it has not been given.
    next: u64,
}

impl Backlog {
    pub(crate) fn new(number: u64) -> Self {
        Backlog {
            number,
            ..Backlog::default()
        }
    }

    /// Before another filter joins, forgets those that have been without a reader for longest; returns how many.
    pub(crate) fn make_room_for(&mut self, selection: &Selection) -> u64 {
        if self.away_since.len() <= UNREAD_FILTERS_MAX || self.log_of(selection).is_some() {
            return 0;
        }
        let away = self.away_since.keys();
        let logs = BTreeSet::from_iter(away.map(|reader| self.readers[reader].log));
        let unread = logs
            .into_iter()
            .map(|log| Some((self.unread_since(log)?, log)));
        let mut oldest = Vec::from_iter(unread.flatten());
        oldest.sort_unstable();
        oldest.truncate(oldest.len().saturating_sub(UNREAD_FILTERS_MAX));
        for &(_, log) in &oldest {
            self.remove_log(log);
        }
        oldest.len() as u64
    }

    /// Whether any reader, connected or not, would get a multicast to this role with these headers.
    pub(crate) fn accepts(&self, role: &RoleName, headers: &Headers) -> bool {
        let mut logs = self.logs.values();
        logs.any(|log| log.selection.accepts(Some(role), headers))
    }

    /// How many readers, connected or not, would get such a multicast.
    pub(crate) fn readers_accepting(&self, role: &RoleName, headers: &Headers) -> usize {
        let accepts =
            |reader: &&Reader| (self.logs[&reader.log].selection).accepts(Some(role), headers);
        self.readers.values().filter(accepts).count()
    }

    /// Whether any reader, connected or not, has a filter.
    pub(crate) fn has_filter(&self) -> bool {
        self.logs
            .values()
            .any(|log| !log.selection.filter.is_empty())
    }

    /// Adds a reader, or resumes one with the same filter after the event with `last_id`.
    ///
    /// Returns its cursor and its first events: the greeting, preceded by a `skipped` without a count if it cannot resume.
    pub(crate) fn join(&mut self, reading: Reading<'_>, greeting: &[u8]) -> (Cursor, Bytes) {
        let Reading {
            last_id, selection, ..
        } = reading;
        let known = last_id.and_then(|id| self.find(id));
        let known = known.filter(|(reader, _)| self.log_read_by(*reader).selection == *selection);
        self.is_released = false;
        let mut first = BytesMut::new();
        let cursor = match known {
            Some((reader, next)) => self.reconnect(reader, next),
            None => self.add_reader(selection, reading.confirms),
        };
        self.set_confirming(cursor.reader, reading.confirms);
        let Reader { next, tag, .. } = self.readers[&cursor.reader];
        let ids = IdPrefix::new(tag, cursor.reader);
        if last_id.is_some() && known.is_none() {
            ids.write(&mut first, next - 1, &skipped_event(None));
        }
        // The greeting has an id, so a reader that disconnects before the first event loses nothing.
        ids.write(&mut first, next - 1, greeting);
        if let Some(announcement) = self.announcement.as_ref().filter(|_| known.is_none()) {
            ids.write(&mut first, next - 1, announcement);
        }
        if self.lost > 0 {
            ids.write(&mut first, next - 1, &skipped_event(Some(self.lost)));
            self.lost = 0;
        }
        for (event, request) in self.take_unassigned() {
            self.push(event, Recipient::One(request));
        }
        (cursor, first.freeze())
    }

    fn reconnect(&mut self, number: u64, next: u64) -> Cursor {
        let reader = self.readers.get_mut(&number).expect("it is known");
        reader.connection += 1;
        reader.next = next;
        self.away_since.remove(&number);
        // Its former connection ends.
        self.logs[&reader.log].wake_readers();
        Cursor {
            reader: number,
            connection: reader.connection,
        }
    }

    /// If no other reader with its filter is connected, the new one takes over the unread events.
    ///
    /// One that confirms also gets whatever another has yet to confirm, since it may be that one's successor.
    fn add_reader(&mut self, selection: &Selection, confirms: bool) -> Cursor {
        self.last_reader += 1;
        let reader = self.last_reader;
        let connection = 0;
        let log = self.log_of(selection).unwrap_or_else(|| {
            let log = self.begin_log(selection);
            if confirms {
                self.relieve_for(selection);
            }
            self.logs.insert(reader, log);
            self.log_by_selection.insert(selection.clone(), reader);
            reader
        });
        let next = if let Some(next) = confirms.then(|| self.succeed(log)).flatten() {
            next
        } else if self.unread_since(log).is_none() && !self.logs[&log].readers.is_empty() {
            self.logs[&log].end()
        } else {
            self.first_unread(log)
        };
        let tag = (selection.observed.as_ref()).map_or(self.number, |_| next_id());
        self.readers.insert(
            reader,
            Reader {
                tag,
                log,
                connection,
                next,
            },
        );
        let log = self.logs.get_mut(&log).expect("it was just found");
        log.readers.insert(reader);
        Cursor { reader, connection }
    }

    /// A log for another filter. If no reader is connected, it takes over their unread events: a program may restart with a changed filter.
    fn begin_log(&self, selection: &Selection) -> EventLog {
        let mut unread = BTreeMap::new();
        let mut missed = 0;
        let is_alike = |(_, log): &(&u64, &EventLog)| log.selection.observed == selection.observed;
        let alike = || self.logs.iter().filter(is_alike);
        if alike().all(|(key, _)| self.connected_to(*key).next().is_none()) {
            for (key, log) in alike() {
                let next = self.first_unread(*key);
                missed = missed.max(log.first().saturating_sub(next) + log.skipped);
                unread.extend(log.since(next).map(|entry| (entry.serial, entry)));
            }
        }
        let mut log = EventLog::new(selection.clone(), missed);
        for entry in unread.into_values() {
            if log.admits(entry) {
                log.push(entry.clone());
            }
        }
        log
    }

    fn log_of(&self, selection: &Selection) -> Option<u64> {
        self.log_by_selection.get(selection).copied()
    }

    fn log_read_by(&self, reader: u64) -> &EventLog {
        &self.logs[&self.readers[&reader].log]
    }

    /// When the last reader of a log disconnected, if it has readers and none is connected.
    fn unread_since(&self, log: u64) -> Option<Instant> {
        let mut readers = self.logs[&log].readers.iter().rev();
        readers.try_fold(None, |last, reader| {
            Some(last.max(Some(*self.away_since.get(reader)?)))
        })?
    }

    /// Forgets a reader, and returns the key of its log. The next reader of that log begins where this one stopped.
    fn remove_reader(&mut self, number: u64) -> u64 {
        let position = self.position(number);
        self.give_up_on(number);
        let reader = self.readers.remove(&number).expect("it is known");
        self.away_since.remove(&number);
        let log = self.logs.get_mut(&reader.log).expect("it has a reader");
        log.readers.remove(&number);
        log.first_unsent = log.first_unsent.max(position);
        reader.log
    }

    /// Forgets a log and its readers.
    fn remove_log(&mut self, key: u64) {
        for reader in self.logs[&key].readers.clone() {
            self.remove_reader(reader);
        }
        let log = self.logs.remove(&key).expect("it is known");
        if self.log_of(&log.selection) == Some(key) {
            self.log_by_selection.remove(&log.selection);
        }
    }

    /// Follows the changes of a connected reader's log.
    pub(crate) fn watch(&self, cursor: Cursor) -> watch::Receiver<()> {
        self.log_read_by(cursor.reader).watch()
    }

    /// The number of the first event of a log that none of its readers was given.
    fn first_unread(&self, log: u64) -> u64 {
        let log = &self.logs[&log];
        let sent = log.readers.iter().map(|reader| self.position(*reader));
        sent.fold(log.first_unsent, u64::max)
    }

    /// Parses the event id of a known reader into that reader and the number of its next event.
    fn find(&self, id: &str) -> Option<(u64, u64)> {
        let mut parts = id.trim().split('-').map(|part| part.parse::<u64>().ok());
        let [tag, reader, event] = [parts.next()??, parts.next()??, parts.next()??];
        let known = self.readers.get(&reader)?;
        let end = self.logs[&known.log].end();
        let is_known = tag == known.tag && event < end && parts.next().is_none();
        is_known.then(|| (reader, event + 1))
    }

    /// Marks a reader as disconnected.
    pub(crate) fn leave(&mut self, now: Instant, cursor: Cursor) {
        if self.is_current(cursor) {
            self.away_since.insert(cursor.reader, now);
            self.reassign(cursor.reader);
        }
    }

    /// Whether the reader is known, and has not resumed over another connection.
    fn is_current(&self, cursor: Cursor) -> bool {
        let reader = self.readers.get(&cursor.reader);
        reader.is_some_and(|reader| reader.connection == cursor.connection)
    }

    /// Forgets a reader that has left, and its filter unless another reader has that.
    pub(crate) fn release(&mut self, cursor: Cursor) {
        if !self.is_current(cursor) {
            return;
        }
        let log = self.remove_reader(cursor.reader);
        if self.logs[&log].readers.is_empty() {
            self.remove_log(log);
        }
        self.is_released = self.readers.is_empty();
    }

    /// Whether no reader is connected or may resume, because they have said so.
    pub(crate) fn is_released(&self) -> bool {
        self.is_released
    }

    /// Ends a reader that has handled nothing after the event with `last_id`, so that the next reader gets the rest unless it `releases` them. Returns false if the id is unknown.
    ///
    /// A request that is not `open` was answered or cancelled, and must not run again.
    pub(crate) fn hand_back(
        &mut self,
        now: Instant,
        last_id: &str,
        releases: bool,
        is_open: impl Fn(u64) -> bool,
    ) -> bool {
        let Some((reader, next)) = self.find(last_id) else {
            return false;
        };
        self.confirm(last_id);
        // No connection has this cursor, so the reader's own ends.
        let cursor = self.reconnect(reader, next);
        let unread = self.take_unread(reader);
        self.leave(now, cursor);
        for (event, request) in unread {
            if request.is_none_or(&is_open) {
                self.push(event, Recipient::One(request));
            }
        }
        if self.has_peer(reader) {
            // The others do not wait for a successor.
            self.retire(reader);
        }
        if releases {
            self.release(cursor);
        }
        true
    }

    /// Reassigns a disconnected reader's events to another reader, or to the next one that connects.
    fn reassign(&mut self, from: u64) {
        for (event, request) in self.take_unread(from) {
            self.push(event, Recipient::One(request));
        }
    }

    /// Removes the unread events that were assigned to this reader alone.
    fn take_unread(&mut self, from: u64) -> Vec<(Bytes, Option<u64>)> {
        let reader = &self.readers[&from];
        let log = self.logs.get_mut(&reader.log).expect("it has a reader");
        log.take_assigned(from, reader.next)
    }

    fn take_unassigned(&mut self) -> VecDeque<(Bytes, Option<u64>)> {
        self.unassigned_bytes = 0;
        std::mem::take(&mut self.unassigned)
    }

    /// How many readers are connected.
    pub(crate) fn connected_readers(&self) -> usize {
        self.readers.len() - self.away_since.len()
    }

    /// Removes readers that have not reconnected in time, and the logs that only they read.
    pub(crate) fn expire_disconnected(&mut self, now: Instant) {
        for (reader, since) in self.away_since.clone() {
            if now >= since + RECONNECT_GRACE {
                self.remove_reader(reader);
            }
        }
        // A renewed claim outlasts its readers, and keeps its events for the next one.
        if self.logs.len() > 1 && !self.readers.is_empty() {
            let unread = self.logs.iter().filter(|(_, log)| log.readers.is_empty());
            for log in Vec::from_iter(unread.map(|(key, _)| *key)) {
                self.remove_log(log);
            }
        }
    }

    /// Adds an event that concerns no particular role.
    pub(crate) fn push(&mut self, event: Bytes, recipient: Recipient) {
        self.push_of(None, event, recipient);
    }

    /// Adds an event. Behind a pattern, `role` says which observers get it.
    pub(crate) fn push_of(&mut self, role: Option<&RoleName>, event: Bytes, recipient: Recipient) {
        self.make_room();
        let one = |reader: Option<u64>, request| {
            let reader = reader.ok_or(request)?;
            Ok(Audience::One { reader, request })
        };
        let audience = match recipient {
            Recipient::All => Ok(Audience::All),
            Recipient::Accepting(headers, report) => Ok(Audience::Accepting(headers, report)),
            Recipient::One(request) => one(self.next_round_robin(), request),
            Recipient::Sticky { request, key } => one(self.reader_for(key), request),
        };
        let audience = match audience {
            Ok(audience) => audience,
            Err(request) if self.connected_readers() == 0 => {
                return self.keep_unassigned(event, request);
            }
            Err(request) => return self.turn_away(request),
        };
        let own_log = match audience {
            Audience::One { reader, .. } => Some(self.readers[&reader].log),
            _ => None,
        };
        let entry = self.next_entry(role, event, audience);
        for (key, log) in &mut self.logs {
            if own_log == Some(*key) || log.admits(&entry) {
                self.skipped += u64::from(!append_or_skip(log, &entry));
            }
        }
        self.settle();
    }

    /// Sends an event to all readers, however far they lag, and to every later one until the next announcement.
    pub(crate) fn announce(&mut self, event: Bytes) {
        self.announcement = Some(event.clone());
        let entry = self.next_entry(None, event, Audience::All);
        for log in self.logs.values_mut() {
            append(log, entry.clone());
        }
    }

    fn next_entry(&mut self, role: Option<&RoleName>, event: Bytes, audience: Audience) -> Entry {
        // The odd serials are for the notices of skips.
        self.last_serial += 2;
        Entry {
            event,
            serial: self.last_serial,
            role: role.cloned(),
            audience,
        }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.unassigned_bytes + self.logs.values().map(EventLog::bytes).sum::<usize>()
    }

    fn keep_unassigned(&mut self, event: Bytes, request: Option<u64>) {
        if self.unassigned_bytes >= BYTES_MAX {
            self.lost += u64::from(request.is_none());
            self.skipped += u64::from(request.is_none());
            return self.refused.extend(request);
        }
        self.unassigned_bytes += event.len();
        self.unassigned.push_back((event, request));
    }

    /// Gives up the requests that wait for the next reader, since another holder can take them.
    pub(crate) fn refuse_unassigned(&mut self) {
        for (event, request) in self.take_unassigned() {
            match request {
                Some(request) => self.refused.push(request),
                None => self.keep_unassigned(event, None),
            }
        }
    }

    /// Chooses the next reader that can take an event.
    fn next_round_robin(&mut self) -> Option<u64> {
        let after = self.readers.range(self.last_chosen + 1..);
        let mut in_turn = after.chain(&self.readers).map(|(number, _)| *number);
        self.last_chosen = in_turn.find(|reader| self.can_take(*reader))?;
        Some(self.last_chosen)
    }

    /// Chooses by rendezvous hashing, so that a reader that comes or goes moves only its own keys.
    fn reader_for(&self, key: u64) -> Option<u64> {
        let weight =
            |reader: &u64| BuildHasherDefault::<DefaultHasher>::new().hash_one((key, reader));
        let readers = self.readers.keys().copied();
        readers
            .filter(|reader| self.can_take(*reader))
            .max_by_key(weight)
    }

    /// Whether a reader is connected, has room, and is no observer.
    fn can_take(&self, reader: u64) -> bool {
        let log = self.log_read_by(reader);
        !self.away_since.contains_key(&reader) && !log.is_full() && log.selection.observed.is_none()
    }

    /// Takes the requests that no reader will get.
    pub(crate) fn take_refused(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.refused)
    }

    /// Ends the backlog: no more events follow.
    pub(crate) fn close(&mut self) {
        self.is_closed = true;
        self.logs.values().for_each(EventLog::wake_readers);
        for reader in Vec::from_iter(self.readers.keys().copied()) {
            self.give_up_on(reader);
        }
        if self.connected_readers() == 0 {
            let absent: Vec<u64> = self.readers.keys().copied().collect();
            let unread = absent
                .into_iter()
                .flat_map(|reader| self.take_unread(reader));
            let unread: Vec<_> = unread.collect();
            for (_, request) in unread.into_iter().chain(self.take_unassigned()) {
                self.skipped += u64::from(request.is_none());
                self.refused.extend(request);
            }
        }
    }

    /// Returns a reader's next events, `None` if there are none yet, or `Closed` after the last one.
    pub(crate) fn read(&mut self, cursor: Cursor) -> Result<Option<Bytes>, Closed> {
        let reader = self.readers.get_mut(&cursor.reader);
        // A reader that has reconnected reads only over its latest connection.
        let reader = reader.filter(|reader| reader.connection == cursor.connection);
        let Some(reader) = reader else {
            return Err(Closed);
        };
        let log = self.logs.get_mut(&reader.log).expect("it has a reader");
        if reader.next >= log.end() {
            note_skips(log, self.last_serial + 1);
        }
        let first = log.first();
        let ids = IdPrefix::new(reader.tag, cursor.reader);
        let mut chunk =
            BytesMut::with_capacity(log.bytes_since(reader.next).min(CHUNK_BYTES) * 9 / 8);
        let missed = first.saturating_sub(reader.next);
        if missed > 0 {
            reader.next = first;
            self.skipped += missed;
            ids.write(&mut chunk, first - 1, &skipped_event(Some(missed)));
        }
        for entry in log.since(reader.next) {
            if chunk.len() >= CHUNK_BYTES {
                break;
            }
            if entry.is_for(cursor.reader) {
                ids.write(&mut chunk, reader.next, &entry.event);
            }
            reader.next += 1;
        }
        if !chunk.is_empty() {
            Ok(Some(chunk.freeze()))
        } else if self.is_closed {
            Err(Closed)
        } else {
            Ok(None)
        }
    }
}

/// The number of the backlog to which an event's id belongs.
pub(crate) fn backlog_id_of(id: &str) -> Option<u64> {
    id.trim().split('-').next()?.parse().ok()
}

/// There will be no more events for this connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Closed;

/// Formats an event, without its id.
pub(crate) fn event(name: &str, data: &impl serde::Serialize) -> Bytes {
    let mut text = Vec::with_capacity(USUAL_EVENT_BYTES);
    for piece in ["event: ", name, "\ndata: "] {
        text.extend_from_slice(piece.as_bytes());
    }
    serde_json::to_writer(&mut text, data).expect("its maps have string keys");
    text.extend_from_slice(b"\n\n");
    if text.is_ascii() {
        // A log counts the length of an event, so the rest of the buffer must not stay.
        return Bytes::copy_from_slice(&text);
    }
    // JSON escapes line ends, except for these, at which some clients also split a stream.
    let text = String::from_utf8(text).expect("JSON is UTF-8");
    let text = text.replace('\u{85}', "\\u0085");
    (text.replace('\u{2028}', "\\u2028"))
        .replace('\u{2029}', "\\u2029")
        .into()
}

/// Formats an event whose data has its name in `event`.
pub(crate) fn named_event(data: &impl serde::Serialize) -> Bytes {
    let data = describe::value(data);
    event(data["event"].as_str().expect("it has a name"), &data)
}

fn skipped_event(events: Option<u64>) -> Bytes {
    named_event(&Notice {
        kind: NoticeKind::Skipped { events },
        role: None,
        unix_ms: None,
    })
}

#[cfg(test)]
mod tests;
