//! A role's recent events, and each reader's position in them.
//!
//! Readers never block the producer: a slow one falls behind, up to a limit, and is told what it missed.
//! A disconnected reader's position is kept for a while, so that it can resume there.
//! Readers with the same filter share an [`EventLog`], and succeed each other in it, whatever readers with other filters do.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use rolecast::{Filter, Headers};
use serde_json::json;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::streams::event_log::{Audience, BYTES_MAX, EVENTS_MAX, Entry, EventLog};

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

/// Which readers get an event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Recipient {
    All,
    /// Those whose filter accepts these headers.
    Accepting(Headers),
    /// One reader, chosen round-robin. It holds the request's number if the event is a request.
    One(Option<u64>),
}

/// Identifies one connection of a reader; the backlog keeps its position.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Cursor {
    pub(crate) reader: u64,
    connection: u64,
}

/// The `id` of an event, which a client sends back as `Last-Event-ID`.
#[derive(Clone, Copy)]
struct EventId {
    backlog: u64,
    reader: u64,
    event: u64,
}

/// The recent events and their readers.
#[derive(Debug, Default)]
pub(crate) struct Backlog {
    /// Makes the ids of this backlog's events different from those of any other.
    number: u64,
    /// One for each filter, by the number of the reader that began it.
    logs: BTreeMap<u64, EventLog>,
    log_by_filter: HashMap<Filter, u64>,
    last_serial: u64,
    /// Events for a single reader that arrived while none was connected.
    unassigned: VecDeque<(Bytes, Option<u64>)>,
    unassigned_bytes: usize,
    /// How many unassigned events were dropped at the limit.
    lost: u64,
    /// Requests that no reader will get.
    refused: Vec<u64>,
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
    pub(crate) fn make_room_for(&mut self, filter: &Filter) -> u64 {
        if self.away_since.len() <= UNREAD_FILTERS_MAX || self.log_of(filter).is_some() {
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

    /// Whether any reader, connected or not, would get a multicast with these headers.
    pub(crate) fn accepts(&self, headers: &Headers) -> bool {
        self.logs.values().any(|log| log.filter.accepts(headers))
    }

    /// How many readers, connected or not, would get a multicast with these headers.
    pub(crate) fn readers_accepting(&self, headers: &Headers) -> usize {
        let accepts = |reader: &&Reader| self.logs[&reader.log].filter.accepts(headers);
        self.readers.values().filter(accepts).count()
    }

    /// Whether any reader, connected or not, has a filter.
    pub(crate) fn has_filter(&self) -> bool {
        self.logs.values().any(|log| !log.filter.is_empty())
    }

    /// Adds a reader, or resumes one with the same filter after the event with `last_id`.
    ///
    /// Returns its cursor and its first events: the greeting, preceded by a `skipped` without a count if it cannot resume.
    pub(crate) fn join(
        &mut self,
        last_id: Option<&str>,
        filter: &Filter,
        greeting: &[u8],
    ) -> (Cursor, Bytes) {
        let known = last_id.and_then(|id| self.find(id));
        let known =
            known.filter(|(reader, _)| Some(self.readers[reader].log) == self.log_of(filter));
        self.is_released = false;
        let mut first = BytesMut::new();
        let cursor = match known {
            Some((reader, next)) => self.reconnect(reader, next),
            None => self.add_reader(filter),
        };
        let next = self.readers[&cursor.reader].next;
        let id = EventId {
            backlog: self.number,
            reader: cursor.reader,
            event: next - 1,
        };
        if last_id.is_some() && known.is_none() {
            let skipped = json!({ "event": "skipped", "events": null });
            write(&mut first, id, &event("skipped", &skipped));
        }
        // The greeting has an id, so a reader that disconnects before the first event loses nothing.
        write(&mut first, id, greeting);
        if let Some(announcement) = self.announcement.as_ref().filter(|_| known.is_none()) {
            write(&mut first, id, announcement);
        }
        if self.lost > 0 {
            let skipped = json!({ "event": "skipped", "events": self.lost });
            write(&mut first, id, &event("skipped", &skipped));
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
    fn add_reader(&mut self, filter: &Filter) -> Cursor {
        self.last_reader += 1;
        let reader = self.last_reader;
        let connection = 0;
        let log = self.log_of(filter).unwrap_or_else(|| {
            self.logs.insert(reader, self.begin_log(filter));
            self.log_by_filter.insert(filter.clone(), reader);
            reader
        });
        let next = if self.unread_since(log).is_none() && !self.logs[&log].readers.is_empty() {
            self.logs[&log].end()
        } else {
            self.first_unread(log)
        };
        self.readers.insert(
            reader,
            Reader {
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
    fn begin_log(&self, filter: &Filter) -> EventLog {
        let mut unread = BTreeMap::new();
        let mut missed = 0;
        if self.connected_readers() == 0 {
            for (key, log) in &self.logs {
                let next = self.first_unread(*key);
                missed = log.first().saturating_sub(next).max(missed);
                unread.extend(log.since(next).map(|entry| (entry.serial, entry)));
            }
        }
        let mut log = EventLog::new(filter.clone(), missed);
        for entry in unread.into_values() {
            if log.admits(&entry.audience) {
                log.push(entry.clone());
            }
        }
        log
    }

    fn log_of(&self, filter: &Filter) -> Option<u64> {
        self.log_by_filter.get(filter).copied()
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
        let reader = self.readers.remove(&number).expect("it is known");
        self.away_since.remove(&number);
        let log = self.logs.get_mut(&reader.log).expect("it has a reader");
        log.readers.remove(&number);
        log.first_unsent = log.first_unsent.max(reader.next);
        reader.log
    }

    /// Forgets a log and its readers.
    fn remove_log(&mut self, key: u64) {
        let log = self.logs.remove(&key).expect("it is known");
        self.log_by_filter.remove(&log.filter);
        for reader in &log.readers {
            self.readers.remove(reader);
            self.away_since.remove(reader);
        }
    }

    /// Follows the changes of a connected reader's log.
    pub(crate) fn watch(&self, cursor: Cursor) -> watch::Receiver<()> {
        self.logs[&self.readers[&cursor.reader].log].watch()
    }

    /// The number of the first event of a log that none of its readers was given.
    fn first_unread(&self, log: u64) -> u64 {
        let log = &self.logs[&log];
        let sent = log.readers.iter().map(|reader| self.readers[reader].next);
        sent.fold(log.first_unsent, u64::max)
    }

    /// Parses the event id of a known reader into that reader and the number of its next event.
    fn find(&self, id: &str) -> Option<(u64, u64)> {
        let mut parts = id.trim().split('-').map(|part| part.parse::<u64>().ok());
        let [backlog, reader, event] = [parts.next()??, parts.next()??, parts.next()??];
        let end = self.logs[&self.readers.get(&reader)?.log].end();
        let is_known = backlog == self.number && event < end && parts.next().is_none();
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
    pub(crate) fn hand_back(&mut self, now: Instant, last_id: &str, releases: bool) -> bool {
        let Some((reader, next)) = self.find(last_id) else {
            return false;
        };
        // No connection has this cursor, so the reader's own ends.
        let cursor = self.reconnect(reader, next);
        self.leave(now, cursor);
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

    /// Adds an event.
    pub(crate) fn push(&mut self, event: Bytes, recipient: Recipient) {
        let (audience, own_log) = match recipient {
            Recipient::All => (Audience::All, None),
            Recipient::Accepting(headers) => (Audience::Accepting(headers), None),
            Recipient::One(request) => match self.next_round_robin() {
                Some(reader) => (
                    Audience::One { reader, request },
                    Some(self.readers[&reader].log),
                ),
                None => return self.keep_unassigned(event, request),
            },
        };
        self.last_serial += 1;
        let entry = Entry {
            event,
            serial: self.last_serial,
            audience,
        };
        for (key, log) in &mut self.logs {
            if own_log == Some(*key) || log.admits(&entry.audience) {
                log.push(entry.clone());
            }
        }
        self.trim_each(BYTES_MAX);
    }

    /// Sends an event to all readers, and to every later one until the next announcement.
    pub(crate) fn announce(&mut self, event: Bytes) {
        self.announcement = Some(event.clone());
        self.push(event, Recipient::All);
    }

    /// Drops the oldest events until all logs together are within this limit, but keeps the last one of each.
    pub(crate) fn trim(&mut self, bytes_max: usize) {
        let sizes = self.logs.values().map(EventLog::bytes).collect();
        let room = bytes_max.saturating_sub(self.unassigned_bytes);
        self.trim_each(fair_share(sizes, room));
    }

    pub(crate) fn bytes(&self) -> usize {
        self.unassigned_bytes + self.logs.values().map(EventLog::bytes).sum::<usize>()
    }

    fn trim_each(&mut self, bytes_max: usize) {
        for log in self.logs.values_mut() {
            while let Some((number, gone)) = log.pop_excess(bytes_max) {
                if let Audience::One { reader, request } = gone.audience
                    && self
                        .readers
                        .get(&reader)
                        .is_none_or(|reader| reader.next <= number)
                {
                    self.refused.extend(request);
                }
            }
        }
    }

    fn keep_unassigned(&mut self, event: Bytes, request: Option<u64>) {
        self.unassigned_bytes += event.len();
        self.unassigned.push_back((event, request));
        while self.unassigned.len() > 1
            && (self.unassigned.len() > EVENTS_MAX || self.unassigned_bytes > BYTES_MAX)
        {
            let (event, request) = self.unassigned.pop_front().expect("there are two");
            self.unassigned_bytes -= event.len();
            self.lost += 1;
            self.refused.extend(request);
        }
    }

    fn next_round_robin(&mut self) -> Option<u64> {
        let is_connected = |(number, _): &(&u64, &Reader)| !self.away_since.contains_key(number);
        let after = self
            .readers
            .range(self.last_chosen + 1..)
            .find(is_connected);
        let first = || self.readers.iter().find(is_connected);
        let (chosen, _) = after.or_else(first)?;
        self.last_chosen = *chosen;
        Some(self.last_chosen)
    }

    /// Takes the requests that no reader will get.
    pub(crate) fn take_refused(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.refused)
    }

    /// Ends the backlog: no more events follow.
    pub(crate) fn close(&mut self) {
        self.is_closed = true;
        self.logs.values().for_each(EventLog::wake_readers);
        if self.connected_readers() == 0 {
            let absent: Vec<u64> = self.readers.keys().copied().collect();
            let unread = absent
                .into_iter()
                .flat_map(|reader| self.take_unread(reader));
            let unread: Vec<_> = unread.collect();
            let requests = unread.into_iter().chain(self.take_unassigned());
            self.refused
                .extend(requests.filter_map(|(_, request)| request));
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
        let log = &self.logs[&reader.log];
        let first = log.first();
        let id = |event| EventId {
            backlog: self.number,
            reader: cursor.reader,
            event,
        };
        let mut chunk = BytesMut::new();
        let missed = first.saturating_sub(reader.next);
        if missed > 0 {
            reader.next = first;
            let skipped = json!({ "event": "skipped", "events": missed });
            write(&mut chunk, id(first - 1), &event("skipped", &skipped));
        }
        for entry in log.since(reader.next) {
            if chunk.len() >= CHUNK_BYTES {
                break;
            }
            if entry.is_for(cursor.reader) {
                write(&mut chunk, id(reader.next), &entry.event);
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

/// The number of the backlog to which an event's id belongs.
pub(crate) fn backlog_id_of(id: &str) -> Option<u64> {
    id.trim().split('-').next()?.parse().ok()
}

/// There will be no more events for this connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Closed;

/// Formats an event, without its id.
pub(crate) fn event(name: &str, data: &impl serde::Serialize) -> Bytes {
    let data = serde_json::to_string(data).expect("its maps have string keys");
    // JSON escapes line ends, except for these, at which some clients also split a stream.
    let data = if data.is_ascii() {
        data
    } else {
        (data.replace('\u{85}', "\\u0085"))
            .replace('\u{2028}', "\\u2028")
            .replace('\u{2029}', "\\u2029")
    };
    format!("event: {name}\ndata: {data}\n\n").into()
}

fn write(chunk: &mut BytesMut, id: EventId, event: &[u8]) {
    let id = format!("id: {}-{}-{}\n", id.backlog, id.reader, id.event);
    chunk.extend_from_slice(id.as_bytes());
    chunk.extend_from_slice(event);
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The numbers of the events that a reader gets, and those that it is told to have missed.
    fn read(backlog: &mut Backlog, cursor: Cursor) -> (Vec<u64>, Vec<String>) {
        let mut events = Vec::new();
        let mut skipped = Vec::new();
        while let Ok(Some(chunk)) = backlog.read(cursor) {
            let text = String::from_utf8(chunk.to_vec()).unwrap();
            for event in text.split_terminator("\n\n") {
                let data = event.rsplit("data: ").next().unwrap();
                match data.parse() {
                    Ok(number) => events.push(number),
                    Err(_) => skipped.push(data.to_owned()),
                }
            }
        }
        (events, skipped)
    }

    /// A reader, and whether it is told that it missed something.
    fn join(backlog: &mut Backlog, last_id: Option<&str>) -> (Cursor, bool) {
        join_where(backlog, last_id, &Filter::new())
    }

    fn join_where(backlog: &mut Backlog, last_id: Option<&str>, filter: &Filter) -> (Cursor, bool) {
        let (cursor, first) = backlog.join(last_id, filter, b"event: holding\n\n");
        let first = String::from_utf8(first.to_vec()).unwrap();
        assert!(first.ends_with("event: holding\n\n"), "{first}");
        (cursor, first.contains("skipped"))
    }

    #[expect(clippy::needless_pass_by_value, reason = "the calls read better")]
    fn push(backlog: &mut Backlog, numbers: std::ops::Range<u64>, recipient: Recipient) {
        for number in numbers {
            backlog.push(event("n", &number), recipient.clone());
        }
    }

    fn only(region: &str) -> Filter {
        Filter::new().matching("region", region).unwrap()
    }

    fn from(region: &str) -> Recipient {
        let mut headers = Headers::new();
        headers.insert("region", region).unwrap();
        Recipient::Accepting(headers)
    }

    #[test]
    fn all_readers_get_everything_and_one_each_what_is_for_one() {
        let mut backlog = Backlog::new(7);
        let (a, _) = join(&mut backlog, None);
        let (b, _) = join(&mut backlog, None);
        push(&mut backlog, 0..3, Recipient::All);
        push(&mut backlog, 10..14, Recipient::One(None));
        assert_eq!(read(&mut backlog, a).0, [0, 1, 2, 10, 12]);
        assert_eq!(read(&mut backlog, b).0, [0, 1, 2, 11, 13]);
        let (late, missed) = join(&mut backlog, None);
        assert!(!missed);
        assert!(read(&mut backlog, late).0.is_empty());
    }

    #[test]
    fn a_reader_that_was_cut_off_resumes_after_the_last_event() {
        let mut backlog = Backlog::new(7);
        let now = Instant::now();
        let (a, _) = join(&mut backlog, None);
        push(&mut backlog, 0..5, Recipient::All);
        let chunk = backlog.read(a).unwrap().unwrap();
        let text = String::from_utf8(chunk.to_vec()).unwrap();
        let third = text.split("\n\n").nth(2).unwrap();
        let id = third.lines().next().unwrap().strip_prefix("id: ").unwrap();
        backlog.leave(now, a);
        let (back, missed) = join(&mut backlog, Some(id));
        assert_eq!((missed, read(&mut backlog, back).0), (false, vec![3, 4]));
        assert_eq!(
            backlog.read(a),
            Err(Closed),
            "it reads over another connection"
        );

        backlog.leave(now, back);
        backlog.expire_disconnected(now + RECONNECT_GRACE);
        let (new, missed) = join(&mut backlog, Some(id));
        assert!(missed, "it was away for too long");
        assert!(read(&mut backlog, new).0.is_empty());
        for id in ["", "7", "7-1-99", "8-1-1", "7-1-1-1", "x-y-z"] {
            assert!(join(&mut backlog, Some(id)).1, "{id}");
        }
    }

    #[test]
    fn the_next_reader_gets_what_the_only_one_has_left_unread() {
        let mut backlog = Backlog::new(7);
        let (old, _) = join(&mut backlog, None);
        push(&mut backlog, 0..2, Recipient::All);
        assert_eq!(read(&mut backlog, old).0, [0, 1]);
        push(&mut backlog, 2..4, Recipient::All);
        backlog.leave(Instant::now(), old);
        let (new, _) = join(&mut backlog, None);
        assert_eq!(read(&mut backlog, new).0, [2, 3]);
    }

    #[test]
    fn a_reader_hands_back_what_it_has_not_handled() {
        let mut backlog = Backlog::new(7);
        let (old, _) = join(&mut backlog, None);
        push(&mut backlog, 0..3, Recipient::All);
        push(&mut backlog, 3..4, Recipient::One(None));
        assert_eq!(read(&mut backlog, old).0, [0, 1, 2, 3]);
        assert!(!backlog.hand_back(Instant::now(), "7-2-1", false));
        assert!(backlog.hand_back(Instant::now(), "7-1-1", false));
        assert!(backlog.read(old).is_err());
        let (new, _) = join(&mut backlog, None);
        assert_eq!(read(&mut backlog, new).0, [1, 2, 3]);
    }

    #[test]
    fn an_event_has_no_line_separator_of_unicode() {
        let sent = event("n", &"é\u{2028}\u{85}");
        assert_eq!(sent, "event: n\ndata: \"é\\u2028\\u0085\"\n\n");
    }

    #[test]
    fn a_slow_reader_hears_what_it_missed() {
        let mut backlog = Backlog::new(7);
        let (slow, _) = join(&mut backlog, None);
        push(&mut backlog, 0..EVENTS_MAX as u64 + 10, Recipient::All);
        let (events, skipped) = read(&mut backlog, slow);
        assert_eq!((events.len(), events[0]), (EVENTS_MAX, 10));
        assert_eq!(skipped, ["{\"event\":\"skipped\",\"events\":10}"]);
        let large = event("n", &"x".repeat(BYTES_MAX / 2));
        (0..3).for_each(|_| backlog.push(large.clone(), Recipient::All));
        assert!(backlog.bytes() <= BYTES_MAX);
    }

    #[test]
    fn what_one_has_not_read_goes_to_another_or_waits() {
        let mut backlog = Backlog::new(7);
        let now = Instant::now();
        let (a, _) = join(&mut backlog, None);
        push(&mut backlog, 0..2, Recipient::One(None));
        let (b, _) = join(&mut backlog, None);
        backlog.leave(now, a);
        assert_eq!(read(&mut backlog, b).0, [0, 1]);
        push(&mut backlog, 2..3, Recipient::One(None));
        backlog.leave(now, b);
        push(&mut backlog, 3..4, Recipient::One(None));
        // A program that was restarted knows no id.
        let (new, _) = join(&mut backlog, None);
        assert_eq!(read(&mut backlog, new).0, [2, 3]);
        backlog.close();
        assert_eq!(backlog.read(new), Err(Closed));
    }

    #[test]
    fn requests_that_no_reader_will_get_are_refused() {
        let mut backlog = Backlog::new(7);
        let now = Instant::now();
        let (a, _) = join(&mut backlog, None);
        push(&mut backlog, 0..1, Recipient::One(Some(10)));
        assert_eq!(read(&mut backlog, a).0, [0]);
        push(&mut backlog, 1..2, Recipient::One(Some(11)));
        backlog.trim(0);
        assert!(backlog.take_refused().is_empty(), "it has the first one");
        push(&mut backlog, 2..3, Recipient::One(Some(12)));
        backlog.trim(0);
        assert_eq!(backlog.take_refused(), [11]);
        backlog.leave(now, a);
        push(&mut backlog, 3..4, Recipient::One(Some(13)));
        backlog.close();
        assert_eq!(backlog.take_refused(), [12, 13]);
        assert_eq!(backlog.bytes(), 0);
    }

    #[test]
    fn a_new_reader_hears_who_owns_the_role() {
        let mut backlog = Backlog::new(7);
        backlog.announce(event("owner", &17));
        let (_, first) = backlog.join(None, &Filter::new(), b"");
        assert!(first.ends_with(b"event: owner\ndata: 17\n\n"));
    }

    #[test]
    fn what_a_filter_leaves_out_takes_no_room_and_is_not_missed() {
        let mut backlog = Backlog::new(7);
        let (eu, _) = join_where(&mut backlog, None, &only("eu"));
        let (us, _) = join_where(&mut backlog, None, &only("us"));
        push(&mut backlog, 0..2, from("eu"));
        assert_eq!(read(&mut backlog, eu).0, [0, 1]);
        backlog.leave(Instant::now(), eu);
        push(&mut backlog, 0..EVENTS_MAX as u64 + 10, from("us"));
        push(&mut backlog, 2..3, from("eu"));
        let (eu, missed) = join_where(&mut backlog, Some("7-1-1"), &only("eu"));
        assert_eq!(
            (missed, read(&mut backlog, eu)),
            (false, (vec![1, 2], vec![]))
        );
        assert_eq!(
            read(&mut backlog, us).1,
            ["{\"event\":\"skipped\",\"events\":10}"]
        );
        let (_, missed) = join_where(&mut backlog, Some("7-1-1"), &only("e*"));
        assert!(missed, "nothing was kept for another filter");
    }

    #[test]
    fn a_reader_that_restarts_succeeds_the_one_with_its_filter() {
        let mut backlog = Backlog::new(7);
        let now = Instant::now();
        let (eu, _) = join_where(&mut backlog, None, &only("eu"));
        let (us, _) = join_where(&mut backlog, None, &only("us"));
        push(&mut backlog, 10..12, Recipient::One(None));
        backlog.leave(now, eu);
        push(&mut backlog, 0..2, from("eu"));
        assert_eq!(read(&mut backlog, us).0, [11, 10]);
        let (eu, _) = join_where(&mut backlog, None, &only("eu"));
        assert_eq!(read(&mut backlog, eu).0, [0, 1]);
        backlog.leave(now, eu);
        backlog.expire_disconnected(now + RECONNECT_GRACE);
        assert_eq!(backlog.logs.len(), 1);
    }

    #[test]
    fn a_changed_filter_gets_its_part_of_what_nobody_has_read() {
        let mut backlog = Backlog::new(7);
        let now = Instant::now();
        let (all, _) = join(&mut backlog, None);
        let (west, _) = join_where(&mut backlog, None, &only("eu-west"));
        for (number, region) in (0..).zip(["eu-west", "us", "eu-north", "eu-west"]) {
            push(&mut backlog, number..number + 1, from(region));
        }
        backlog.leave(now, all);
        backlog.leave(now, west);
        let (eu, _) = join_where(&mut backlog, None, &only("eu*"));
        assert_eq!(read(&mut backlog, eu), (vec![0, 2, 3], vec![]));
    }

    #[test]
    fn only_the_oldest_filters_without_a_reader_give_way() {
        let mut backlog = Backlog::new(7);
        let now = Instant::now();
        let (stays, _) = join_where(&mut backlog, None, &only("eu"));
        let mut evicted = 0;
        for number in 0..UNREAD_FILTERS_MAX as u64 + 3 {
            let filter = only(&number.to_string());
            evicted += backlog.make_room_for(&filter);
            let (visitor, _) = join_where(&mut backlog, None, &filter);
            backlog.leave(now + Duration::from_millis(number), visitor);
        }
        assert_eq!(evicted, 2);
        let has = |region| backlog.log_of(&only(region)).is_some();
        assert_eq!(["0", "1", "2"].map(has), [false, false, true]);
        push(&mut backlog, 0..1, from("eu"));
        assert_eq!(read(&mut backlog, stays).0, [0]);
    }

    #[test]
    fn a_reader_sleeps_through_what_does_not_concern_it() {
        let mut backlog = Backlog::new(7);
        let (eu, _) = join_where(&mut backlog, None, &only("eu"));
        let changes = backlog.watch(eu);
        for region in ["eu", "us"] {
            let (other, _) = join_where(&mut backlog, None, &only(region));
            push(&mut backlog, 0..1, from("us"));
            backlog.leave(Instant::now(), other);
        }
        assert!(!changes.has_changed().unwrap());
        push(&mut backlog, 1..2, from("eu"));
        assert!(changes.has_changed().unwrap());
    }

    #[test]
    fn a_reader_releases_nothing_that_another_may_resume() {
        let mut backlog = Backlog::new(7);
        let now = Instant::now();
        let (eu, _) = join_where(&mut backlog, None, &only("eu"));
        join_where(&mut backlog, None, &only("us"));
        backlog.leave(now, eu);
        assert!(backlog.hand_back(now, "7-2-0", true));
        assert_eq!((backlog.logs.len(), backlog.is_released()), (1, false));
        backlog.release(eu);
        assert_eq!((backlog.logs.len(), backlog.is_released()), (0, true));
    }

    #[test]
    fn small_backlogs_leave_their_room_to_large_ones() {
        assert_eq!(fair_share(vec![90, 0, 10, 0], 100), usize::MAX);
        assert_eq!(fair_share(vec![90, 0, 10, 60], 100), 45);
    }
}
