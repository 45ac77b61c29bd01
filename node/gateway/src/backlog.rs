//! A role's recent events, and each reader's position in them.
//!
//! Readers never block the producer: a slow one falls behind, up to a limit, and is told what it missed.
//! A disconnected reader's position is kept for a while, so that it can resume there.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use serde_json::json;
use tokio::time::Instant;

/// The interval of keep-alive comments: below the 5 s after which httpx gives up by default.
pub(crate) const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(4);
/// A comment. It has no blank line behind it, which some clients take for an empty event.
pub(crate) const KEEP_ALIVE: Bytes = Bytes::from_static(b":\n");
/// How long a disconnected reader may resume.
pub(crate) const RECONNECT_GRACE: Duration = Duration::from_secs(30);
/// How many events a reader may fall behind.
const EVENTS_MAX: usize = 4_096;
/// How many bytes a reader may fall behind.
const BYTES_MAX: usize = 16 << 20;
/// The approximate size of one chunk of a response.
const CHUNK_BYTES: usize = 64 << 10;

/// Which readers get an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Recipient {
    All,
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
    events: VecDeque<Entry>,
    /// Events for a single reader that arrived while none was connected.
    unassigned: VecDeque<(Bytes, Option<u64>)>,
    /// How many unassigned events were dropped at the limit.
    lost: u64,
    /// Requests that no reader will get.
    refused: Vec<u64>,
    /// The event that every new reader gets, such as who owns the role.
    announcement: Option<Bytes>,
    /// The number of the first event that is still there.
    first: u64,
    bytes: usize,
    readers: BTreeMap<u64, Reader>,
    last_reader: u64,
    /// The reader that round-robin chose last.
    last_chosen: u64,
    /// The number of the first event that none of the expired readers was given.
    first_unsent: u64,
    is_closed: bool,
}

#[derive(Debug)]
struct Entry {
    event: Bytes,
    /// The only reader that gets it, unless all do.
    reader: Option<u64>,
    /// The request's number, if the event is a request.
    request: Option<u64>,
}

#[derive(Debug)]
struct Reader {
    connection: u64,
    /// The number of the first event that it has not been given.
    next: u64,
    /// When it disconnected.
    disconnected_at: Option<Instant>,
}

impl Backlog {
    pub(crate) fn new(number: u64) -> Self {
        Backlog {
            number,
            first: 1,
            first_unsent: 1,
            ..Backlog::default()
        }
    }

    /// Adds a reader, or resumes one after the event with `last_id`.
    ///
    /// Returns its cursor and its first events: the greeting, preceded by a `skipped` without a count if it cannot resume.
    pub(crate) fn join(&mut self, last_id: Option<&str>, greeting: &[u8]) -> (Cursor, Bytes) {
        let known = last_id.and_then(|id| self.find(id));
        let known = known.filter(|(reader, _)| self.readers.contains_key(reader));
        let mut first = BytesMut::new();
        let cursor = match known {
            Some((reader, next)) => self.reconnect(reader, next),
            None => self.add_reader(),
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
        for (event, request) in std::mem::take(&mut self.unassigned) {
            self.bytes -= event.len();
            self.push(event, Recipient::One(request));
        }
        (cursor, first.freeze())
    }

    fn reconnect(&mut self, number: u64, next: u64) -> Cursor {
        let reader = self.readers.get_mut(&number).expect("it is known");
        reader.connection += 1;
        reader.next = next;
        reader.disconnected_at = None;
        Cursor {
            reader: number,
            connection: reader.connection,
        }
    }

    /// If no other reader is connected, the new one takes over the unread events.
    fn add_reader(&mut self) -> Cursor {
        let next = match self.connected_readers() {
            0 => {
                let sent = self.readers.values().map(|reader| reader.next);
                sent.fold(self.first_unsent, u64::max)
            }
            _ => self.end(),
        };
        self.last_reader += 1;
        let reader = self.last_reader;
        self.readers.insert(
            reader,
            Reader {
                connection: 0,
                next,
                disconnected_at: None,
            },
        );
        let connection = 0;
        Cursor { reader, connection }
    }

    /// Parses an event id into its reader and the number of the next event.
    fn find(&self, id: &str) -> Option<(u64, u64)> {
        let mut parts = id.trim().split('-').map(|part| part.parse::<u64>().ok());
        let [backlog, reader, event] = [parts.next()??, parts.next()??, parts.next()??];
        let is_known = backlog == self.number && event < self.end() && parts.next().is_none();
        is_known.then_some((reader, event + 1))
    }

    /// The number of the next event.
    fn end(&self) -> u64 {
        self.first + self.events.len() as u64
    }

    /// Marks a reader as disconnected.
    pub(crate) fn leave(&mut self, now: Instant, cursor: Cursor) {
        let reader = self.readers.get_mut(&cursor.reader);
        // The reader may already have resumed over another connection.
        if let Some(reader) = reader.filter(|reader| reader.connection == cursor.connection) {
            reader.disconnected_at = Some(now);
            self.reassign(cursor.reader);
        }
    }

    /// Ends a reader that has handled nothing after the event with `last_id`, so that the next reader gets the rest. Returns false if the id is unknown.
    pub(crate) fn hand_back(&mut self, now: Instant, last_id: &str) -> bool {
        let known = self.find(last_id);
        let Some((reader, next)) = known.filter(|(reader, _)| self.readers.contains_key(reader))
        else {
            return false;
        };
        // No connection has this cursor, so the reader's own ends.
        let cursor = self.reconnect(reader, next);
        self.leave(now, cursor);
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
        let next = self.readers.get(&from).map_or(0, |reader| reader.next);
        let read = next.saturating_sub(self.first) as usize;
        let events = self.events.iter_mut().skip(read);
        let unread = events.filter(|entry| entry.reader == Some(from) && !entry.event.is_empty());
        let unread: Vec<_> = unread
            .map(|entry| (std::mem::take(&mut entry.event), entry.request.take()))
            .collect();
        self.bytes -= unread.iter().map(|(event, _)| event.len()).sum::<usize>();
        unread
    }

    /// How many readers are connected.
    pub(crate) fn connected_readers(&self) -> usize {
        let here = self.readers.values();
        here.filter(|reader| reader.disconnected_at.is_none())
            .count()
    }

    /// Removes readers that have not reconnected in time.
    pub(crate) fn expire_disconnected(&mut self, now: Instant) {
        self.readers.retain(|_, reader| {
            let disconnected_at = reader.disconnected_at;
            let stays = disconnected_at.is_none_or(|since| now < since + RECONNECT_GRACE);
            if !stays {
                self.first_unsent = self.first_unsent.max(reader.next);
            }
            stays
        });
    }

    /// Adds an event.
    pub(crate) fn push(&mut self, event: Bytes, recipient: Recipient) {
        self.bytes += event.len();
        let (reader, request) = match recipient {
            Recipient::All => (None, None),
            Recipient::One(request) => match self.next_round_robin() {
                Some(reader) => (Some(reader), request),
                None => return self.keep_unassigned(event, request),
            },
        };
        self.events.push_back(Entry {
            event,
            reader,
            request,
        });
        self.trim(BYTES_MAX);
    }

    /// Sends an event to all readers, and to every later one until the next announcement.
    pub(crate) fn announce(&mut self, event: Bytes) {
        self.announcement = Some(event.clone());
        self.push(event, Recipient::All);
    }

    /// Drops the oldest events until the limits hold, but keeps the last one.
    pub(crate) fn trim(&mut self, bytes_max: usize) {
        while self.events.len() > 1 && (self.events.len() > EVENTS_MAX || self.bytes > bytes_max) {
            let gone = self.events.pop_front().expect("there are two");
            self.bytes -= gone.event.len();
            let reader = gone.reader.and_then(|reader| self.readers.get(&reader));
            if reader.is_none_or(|reader| reader.next <= self.first) {
                self.refused.extend(gone.request);
            }
            self.first += 1;
        }
    }

    fn keep_unassigned(&mut self, event: Bytes, request: Option<u64>) {
        self.unassigned.push_back((event, request));
        while self.unassigned.len() > 1
            && (self.unassigned.len() > EVENTS_MAX || self.bytes > BYTES_MAX)
        {
            let (event, request) = self.unassigned.pop_front().expect("there are two");
            self.bytes -= event.len();
            self.lost += 1;
            self.refused.extend(request);
        }
    }

    fn next_round_robin(&mut self) -> Option<u64> {
        let is_connected = |(_, reader): &(&u64, &Reader)| reader.disconnected_at.is_none();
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
        if self.connected_readers() == 0 {
            let absent: Vec<u64> = self.readers.keys().copied().collect();
            let unread = absent
                .into_iter()
                .flat_map(|reader| self.take_unread(reader));
            let unread: Vec<_> = unread.collect();
            let unassigned = std::mem::take(&mut self.unassigned);
            self.bytes -= unassigned
                .iter()
                .map(|(event, _)| event.len())
                .sum::<usize>();
            let requests = unread.into_iter().chain(unassigned);
            self.refused
                .extend(requests.filter_map(|(_, request)| request));
        }
    }

    /// Returns a reader's next events, `None` if there are none yet, or `Closed` after the last one.
    pub(crate) fn read(&mut self, cursor: Cursor) -> Result<Option<Bytes>, Closed> {
        let (end, first, number) = (self.end(), self.first, self.number);
        let reader = self.readers.get_mut(&cursor.reader);
        // A reader that has reconnected reads only over its latest connection.
        let reader = reader.filter(|reader| reader.connection == cursor.connection);
        let Some(reader) = reader else {
            return Err(Closed);
        };
        let id = |event| EventId {
            backlog: number,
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
        while reader.next < end && chunk.len() < CHUNK_BYTES {
            let entry = &self.events[(reader.next - first) as usize];
            let is_own = entry.reader.is_none_or(|own| own == cursor.reader);
            if is_own && !entry.event.is_empty() {
                write(&mut chunk, id(reader.next), &entry.event);
            }
            reader.next += 1;
        }
        match chunk.is_empty() {
            false => Ok(Some(chunk.freeze())),
            true if self.is_closed => Err(Closed),
            true => Ok(None),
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
    let data = serde_json::to_string(data).expect("it has string keys and no maps of its own");
    // JSON escapes line ends, except for these, at which some clients also split a stream.
    let data = match data.is_ascii() {
        true => data,
        false => (data.replace('\u{85}', "\\u0085"))
            .replace('\u{2028}', "\\u2028")
            .replace('\u{2029}', "\\u2029"),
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
        let (mut events, mut skipped) = (Vec::new(), Vec::new());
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
        let (cursor, first) = backlog.join(last_id, b"event: holding\n\n");
        let first = String::from_utf8(first.to_vec()).unwrap();
        assert!(first.ends_with("event: holding\n\n"), "{first}");
        (cursor, first.contains("skipped"))
    }

    fn push(backlog: &mut Backlog, numbers: std::ops::Range<u64>, recipient: Recipient) {
        for number in numbers {
            backlog.push(event("n", &number), recipient);
        }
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
        assert!(!backlog.hand_back(Instant::now(), "7-2-1"));
        assert!(backlog.hand_back(Instant::now(), "7-1-1"));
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
        assert!(backlog.bytes <= BYTES_MAX && backlog.events.len() < 3);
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
        assert_eq!(backlog.bytes, 0);
    }

    #[test]
    fn a_new_reader_hears_who_owns_the_role() {
        let mut backlog = Backlog::new(7);
        backlog.announce(event("owner", &17));
        let (_, first) = backlog.join(None, b"");
        assert!(first.ends_with(b"event: owner\ndata: 17\n\n"));
    }
}
