//! Encodes the events of one reader: as server-sent events, or as a batch of the client protocol.

use std::io::Write as _;

use bytes::Bytes;
use data_encoding::HEXLOWER;
use serde::Serialize;

use super::event::{Data, Event, EventKind, Serialized};
use super::event_log::Entry;
use crate::describe::events::Envelope;
use crate::describe::hex;
use crate::describe::values::HeaderObject;
use crate::frames::batch::Batch;

/// A long chunk is mostly payloads, so its list needs less room.
const LIST_BYTES_RESERVED_MAX: usize = 8 << 10;
const GROWS: &str = "writing to a Vec cannot fail";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Format {
    EventStream,
    Batches,
}

pub(crate) struct EventWriter<'a> {
    reader: u64,
    /// The start of its events' ids.
    prefix: Vec<u8>,
    output: Output<'a>,
}

enum Output<'a> {
    EventStream(Vec<u8>),
    Batch {
        batch: Batch,
        /// The last full item, if it is a multicast. The items after it leave out what they share with it.
        model: Option<&'a Envelope>,
    },
}

/// The members of an event that differ from reader to reader.
#[derive(Default)]
struct OwnMembers {
    payload_at: Option<String>,
    is_redelivered: bool,
}

impl<'a> EventWriter<'a> {
    pub(crate) fn new(format: Format, tag: u64, reader: u64, capacity: usize) -> Self {
        let output = match format {
            Format::EventStream => Output::EventStream(Vec::with_capacity(capacity)),
            Format::Batches => Output::Batch {
                batch: Batch::with_capacity(capacity.min(LIST_BYTES_RESERVED_MAX)),
                model: None,
            },
        };
        let mut prefix = Vec::with_capacity(40);
        for number in [tag, reader] {
            write_json(&mut prefix, &number);
            prefix.push(b'-');
        }
        EventWriter {
            reader,
            prefix,
            output,
        }
    }

    /// Appends a notice that is in no log, with this number at the end of its id.
    pub(crate) fn write(&mut self, number: u64, notice: &Serialized) {
        let event = Event::notice(notice.clone());
        match &mut self.output {
            Output::EventStream(text) => {
                write_id_line(text, &self.prefix, number);
                write_lines(text, &event, &OwnMembers::default());
            }
            Output::Batch { batch, model } => {
                let item = write_item(batch, &mut None, &event, &OwnMembers::default());
                end_item(item, &self.prefix, number);
                *model = None;
            }
        }
    }

    /// Appends the event of an entry, unless it is erased.
    pub(crate) fn write_entry(&mut self, number: u64, entry: &'a Entry) {
        let Some(event) = entry.event() else {
            return;
        };
        let own = OwnMembers {
            payload_at: event.fetched.as_ref().map(|own| own.url_for(self.reader)),
            is_redelivered: entry.is_repeat && !matches!(event.kind, EventKind::Notice),
        };
        match &mut self.output {
            Output::EventStream(text) => {
                write_id_line(text, &self.prefix, number);
                write_lines(text, event, &own);
            }
            Output::Batch { batch, model } => {
                end_item(write_item(batch, model, event, &own), &self.prefix, number);
            }
        }
    }

    pub(crate) fn len(&self) -> usize {
        match &self.output {
            Output::EventStream(text) => text.len(),
            Output::Batch { batch, .. } => batch.len(),
        }
    }

    pub(crate) fn finish(self) -> Bytes {
        match self.output {
            Output::EventStream(text) => text.into(),
            Output::Batch { batch, .. } => batch.finish(),
        }
    }
}

/// A server-sent event without an id.
pub(crate) fn server_sent(data: &impl Serialize) -> Bytes {
    let mut text = Vec::new();
    let event = Event::notice(Serialized::of(data));
    write_lines(&mut text, &event, &OwnMembers::default());
    text.into()
}

fn write_id_line(text: &mut Vec<u8>, prefix: &[u8], number: u64) {
    text.extend_from_slice(b"id: ");
    text.extend_from_slice(prefix);
    write_json(text, &number);
    text.push(b'\n');
}

/// Writes a server-sent event, after its id.
fn write_lines(text: &mut Vec<u8>, event: &Event, own: &OwnMembers) {
    let start = text.len();
    match &event.data {
        Data::Message(envelope) => {
            text.extend_from_slice(b"event: message\ndata: ");
            write_envelope(text, envelope);
            write_payload(text, event);
            write_member(text, "unix_ms", &envelope.unix_ms);
        }
        Data::Other(notice) => {
            write!(text, "event: {}\ndata: ", notice.name).expect(GROWS);
            text.extend_from_slice(unclosed(notice));
            write_payload(text, event);
        }
    }
    own.write(text);
    text.extend_from_slice(b"}\n\n");
    escape_line_ends(text, start);
}

/// Writes an item of a batch up to its id, and returns the buffer for the rest.
fn write_item<'a, 'b>(
    batch: &'b mut Batch,
    model: &mut Option<&'a Envelope>,
    event: &'a Event,
    own: &OwnMembers,
) -> &'b mut Vec<u8> {
    let payload = event.payload.as_deref();
    let item = batch.begin_item(payload.unwrap_or_default());
    // A member of the reader's own would pass on to the short items.
    let is_plain = own.payload_at.is_none() && !own.is_redelivered;
    match (&event.data, *model) {
        (Data::Message(envelope), Some(full)) if is_plain && envelope.continues(full) => {
            item.extend_from_slice(b"{\"seq\":");
            write_json(item, &envelope.seq);
            if envelope.unix_ms != full.unix_ms {
                write_member(item, "unix_ms", &envelope.unix_ms);
            }
        }
        (Data::Message(envelope), _) => {
            write_envelope(item, envelope);
            write_member(item, "unix_ms", &envelope.unix_ms);
            *model = is_plain.then_some(envelope);
        }
        (Data::Other(notice), _) => {
            item.extend_from_slice(unclosed(notice));
            *model = None;
        }
    }
    if let Some(payload) = payload {
        write_member(item, "payload", &payload.len());
    }
    own.write(item);
    item
}

fn end_item(item: &mut Vec<u8>, prefix: &[u8], number: u64) {
    item.extend_from_slice(b",\"id\":\"");
    item.extend_from_slice(prefix);
    write_json(item, &number);
    item.extend_from_slice(b"\"}");
}

impl OwnMembers {
    fn write(&self, object: &mut Vec<u8>) {
        if let Some(url) = &self.payload_at {
            write_member(object, "payload_at", url);
        }
        if self.is_redelivered {
            write_member(object, "redelivered", &true);
        }
    }
}

/// Writes the members of a [`MessageLine`](crate::describe::MessageLine) up to its payload. Serde would need four times as long, because it escapes every name.
fn write_envelope(text: &mut Vec<u8>, envelope: &Envelope) {
    text.extend_from_slice(b"{\"event\":\"message\",\"kind\":\"");
    text.extend_from_slice(envelope.kind.as_bytes());
    text.push(b'"');
    write_member(text, "role", envelope.role.as_str());
    let mut origin = [0; 64];
    HEXLOWER.encode_mut(envelope.origin.as_bytes(), &mut origin);
    text.extend_from_slice(b",\"origin\":\"");
    text.extend_from_slice(&origin);
    text.push(b'"');
    write_member(text, "epoch", &envelope.epoch);
    if let Some(flow) = &envelope.flow {
        write_member(text, "flow", flow);
    }
    write_member(text, "seq", &envelope.seq);
    if let Some(position) = &envelope.position {
        write_member(text, "position", position);
    }
    if let Some(request) = &envelope.request {
        write_member(text, "request", request);
    }
    write_member(text, "headers", &HeaderObject(envelope.headers.clone()));
}

/// Adds the payload of a server-sent event, as text or in hexadecimal.
fn write_payload(text: &mut Vec<u8>, event: &Event) {
    if let Some(payload) = &event.payload {
        match str::from_utf8(payload) {
            Ok(payload) => write_member(text, "payload", payload),
            Err(_) => write_member(text, "payload_hex", &hex(payload)),
        }
    }
}

/// The object of a notice without its closing brace.
fn unclosed(notice: &Serialized) -> &[u8] {
    &notice.json.as_bytes()[..notice.json.len() - 1]
}

/// Adds a member, whose name needs no escaping, to an object that has one already.
#[inline]
fn write_member(object: &mut Vec<u8>, name: &str, value: &(impl Serialize + ?Sized)) {
    object.extend_from_slice(b",\"");
    object.extend_from_slice(name.as_bytes());
    object.extend_from_slice(b"\":");
    write_json(object, value);
}

fn write_json(text: &mut Vec<u8>, value: &(impl Serialize + ?Sized)) {
    serde_json::to_writer(text, value).expect("an event's maps have string keys");
}

/// JSON escapes line ends, except for these, at which some clients also split a stream.
fn escape_line_ends(json: &mut Vec<u8>, from: usize) {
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

#[cfg(test)]
mod tests {

    use rolecast::{Headers, NodeId};
    use serde_json::{Value, json};

    use super::*;
    use crate::frames::batch;

    fn message(seq: u64, city: &str, unix_ms: u64, payload: &'static [u8]) -> Entry {
        let mut headers = Headers::new();
        headers.insert("city", city).unwrap();
        let envelope = Envelope {
            kind: "multicast",
            role: "news".parse().unwrap(),
            origin: NodeId::from_bytes([7; 32]),
            epoch: 5,
            flow: Some(3),
            seq: Some(seq),
            position: None,
            request: None,
            headers,
            unix_ms,
        };
        let event = Event {
            payload: Some(Bytes::from_static(payload)),
            kind: EventKind::Call,
            ..Event::new(Data::Message(envelope))
        };
        Entry::new(
            event,
            seq,
            &crate::streams::event_log::EventMemory::default(),
        )
    }

    fn encode(format: Format, entries: &[Entry]) -> Bytes {
        let mut writer = EventWriter::new(format, 8, 9, 0);
        for (number, entry) in (1..).zip(entries) {
            writer.write_entry(number, entry);
        }
        writer.finish()
    }

    #[test]
    fn an_item_leaves_out_only_what_it_shares_with_the_last_full_one() {
        let mut entries = [
            message(1, "Oslo", 100, b"a"),
            message(2, "Oslo", 100, b"bc"),
            message(3, "Oslo", 101, b""),
            message(4, "Rome", 101, b"d"),
            message(5, "Rome", 101, b"e"),
            message(6, "Rome", 101, b"f"),
        ];
        entries[4].is_repeat = true;
        let (list, payloads) = batch::split(encode(Format::Batches, &entries)).unwrap();
        let items: Vec<Value> = serde_json::from_slice(&list).unwrap();
        assert_eq!(payloads, "abcdef");
        assert_eq!(items[1], json!({"seq": 2, "payload": 2, "id": "8-9-2"}));
        let later = json!({"seq": 3, "unix_ms": 101, "payload": 0, "id": "8-9-3"});
        assert_eq!(items[2], later);
        let is_full = Vec::from_iter(items.iter().map(|item| item["event"] == "message"));
        assert_eq!(is_full, [true, false, false, true, true, true]);
        assert_eq!(items[4]["redelivered"], true);
    }

    #[test]
    fn a_server_sent_event_has_its_payload_as_text_or_in_hexadecimal() {
        let entries = [
            message(1, "Köln", 100, b"a\n"),
            message(2, "", 100, b"\xff"),
        ];
        let start = format!(
            r#"{{"event":"message","kind":"multicast","role":"news","origin":"{}","epoch":5,"flow":3"#,
            "07".repeat(32)
        );
        let expected = format!(
            "id: 8-9-1\nevent: message\ndata: {start},{}\n\nid: 8-9-2\nevent: message\ndata: {start},{}\n\n",
            r#""seq":1,"headers":{"city":"Köln"},"payload":"a\n","unix_ms":100}"#,
            r#""seq":2,"headers":{"city":""},"payload_hex":"ff","unix_ms":100}"#,
        );
        assert_eq!(encode(Format::EventStream, &entries), expected);
    }

    #[test]
    fn a_server_sent_event_has_no_line_separator_of_unicode() {
        let text = server_sent(&json!({"event": "x", "text": "a\u{85}b\u{2028}c\u{2029}"}));
        let expected =
            "event: x\ndata: {\"event\":\"x\",\"text\":\"a\\u0085b\\u2028c\\u2029\"}\n\n";
        assert_eq!(text, expected);
    }
}
