//! Encodes the events of one reader: as server-sent events, or as a batch of the client protocol.

use std::io::Write as _;

use bytes::Bytes;

use super::event_log::{EMPTY_PAYLOAD, Entry, Event, EventKind, escape_line_ends};
use crate::describe::hex;
use crate::frames::batch::Batch;

/// How the lines of every event end.
const END: &[u8] = b"}\n\n";
const SEQ: &[u8] = b"\"seq\":";
const GROWS: &str = "writing to a Vec cannot fail";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Format {
    EventStream,
    Batches,
}

pub(crate) struct EventWriter {
    reader: u64,
    /// The start of its events' ids.
    prefix: String,
    output: Output,
}

enum Output {
    EventStream(Vec<u8>),
    Batch(Batch, Model),
}

/// The last full item of a batch, if it is a multicast. The items after it leave out what they share with it.
#[derive(Default)]
struct Model {
    /// Its text up to the digits of its `seq`; empty if there is no model.
    before_seq: Vec<u8>,
    /// Its text between those digits and its payload.
    after_seq: Vec<u8>,
    after_payload: Vec<u8>,
}

/// The text of an event, without its [`END`].
struct Pieces<'a> {
    before: &'a [u8],
    payload: Option<&'a [u8]>,
    after: &'a [u8],
}

impl EventWriter {
    pub(crate) fn new(format: Format, tag: u64, reader: u64, capacity: usize) -> Self {
        let output = match format {
            Format::EventStream => Output::EventStream(Vec::with_capacity(capacity)),
            Format::Batches => Output::Batch(Batch::default(), Model::default()),
        };
        EventWriter {
            reader,
            prefix: format!("{tag}-{reader}-"),
            output,
        }
    }

    /// Appends an event without a payload, with this number at the end of its id.
    pub(crate) fn write(&mut self, number: u64, lines: &[u8]) {
        self.write_pieces(number, &Pieces::of_lines(lines), "");
    }

    /// Writes an entry of a log as an event, with the parts that differ from reader to reader.
    pub(crate) fn write_entry(&mut self, number: u64, entry: &Entry) {
        let Some(event) = entry.event() else {
            return;
        };
        let mut members = event.payload.as_ref().map_or_else(String::new, |payload| {
            let url = serde_json::Value::from(payload.url_for(self.reader));
            format!(",\"payload_at\":{url}")
        });
        if entry.is_repeat && !matches!(event.kind, EventKind::Notice) {
            members.push_str(",\"redelivered\":true");
        }
        self.write_pieces(number, &Pieces::of(event), &members);
    }

    pub(crate) fn len(&self) -> usize {
        match &self.output {
            Output::EventStream(text) => text.len(),
            Output::Batch(batch, _) => batch.len(),
        }
    }

    pub(crate) fn finish(self) -> Bytes {
        match self.output {
            Output::EventStream(text) => text.into(),
            Output::Batch(batch, _) => batch.finish(),
        }
    }

    fn write_pieces(&mut self, number: u64, pieces: &Pieces<'_>, members: &str) {
        let prefix = &self.prefix;
        match &mut self.output {
            Output::EventStream(text) => {
                writeln!(text, "id: {prefix}{number}").expect(GROWS);
                text.extend_from_slice(pieces.before);
                if let Some(payload) = pieces.payload {
                    write_payload(text, payload);
                }
                for piece in [pieces.after, members.as_bytes(), END] {
                    text.extend_from_slice(piece);
                }
            }
            Output::Batch(batch, model) => {
                let item = batch.begin_item(pieces.payload.unwrap_or_default());
                let before = data_of(pieces.before);
                let mut after = pieces.after;
                // Any further member would pass on to the short items.
                let is_plain = members.is_empty() && pieces.payload.is_some();
                if let Some(seq) = model.seq_in(before).filter(|_| is_plain) {
                    for piece in [b"{", SEQ, seq, b","] {
                        item.extend_from_slice(piece);
                    }
                    if after == model.after_payload {
                        after = &[];
                    }
                } else {
                    item.extend_from_slice(before);
                    model.replace(if is_plain { before } else { &[] }, after);
                }
                if let Some(payload) = pieces.payload {
                    item.extend_from_slice(b"\"payload\":");
                    write_number(item, payload.len() as u64);
                }
                for piece in [after, members.as_bytes(), b",\"id\":\"", prefix.as_bytes()] {
                    item.extend_from_slice(piece);
                }
                write_number(item, number);
                item.extend_from_slice(b"\"}");
            }
        }
    }
}

impl Model {
    /// The digits of an item's `seq`, if its text up to the payload differs from the model's in nothing else.
    fn seq_in<'a>(&self, before: &'a [u8]) -> Option<&'a [u8]> {
        let rest = before.strip_prefix(&self.before_seq[..])?;
        let seq = rest.strip_suffix(&self.after_seq[..])?;
        let is_number = !seq.is_empty() && seq.iter().all(u8::is_ascii_digit);
        is_number.then_some(seq)
    }

    /// Takes the item with this text around its payload as the model. One without a number in `seq` is none.
    fn replace(&mut self, before: &[u8], after: &[u8]) {
        self.before_seq.clear();
        self.after_seq.clear();
        // A quote inside a string is escaped, and the headers come later.
        let Some(member) = before.windows(SEQ.len()).position(|text| text == SEQ) else {
            return;
        };
        let (before_seq, rest) = before.split_at(member + SEQ.len());
        let digits = rest.iter().take_while(|byte| byte.is_ascii_digit()).count();
        if digits > 0 {
            self.before_seq.extend_from_slice(before_seq);
            self.after_seq.extend_from_slice(&rest[digits..]);
            after.clone_into(&mut self.after_payload);
        }
    }
}

impl<'a> Pieces<'a> {
    fn of_lines(lines: &'a [u8]) -> Self {
        Pieces {
            before: &lines[..lines.len() - END.len()],
            payload: None,
            after: &[],
        }
    }

    fn of(event: &'a Event) -> Self {
        let Some(inlined) = event.inlined else {
            return Pieces::of_lines(&event.text);
        };
        let (lines, payload) = event.text.split_at(inlined.payload as usize);
        let (before, rest) = lines.split_at(inlined.member as usize);
        Pieces {
            before,
            payload: Some(payload),
            after: &rest[EMPTY_PAYLOAD.len()..rest.len() - END.len()],
        }
    }
}

/// The lines of an event from the start of its JSON on.
fn data_of(lines: &[u8]) -> &[u8] {
    let start = lines.iter().position(|byte| *byte == b'{');
    &lines[start.expect("an event's data is a JSON object")..]
}

/// Several times faster than `write!`.
fn write_number(text: &mut Vec<u8>, number: u64) {
    serde_json::to_writer(text, &number).expect(GROWS);
}

fn write_payload(text: &mut Vec<u8>, payload: &[u8]) {
    let Ok(payload) = str::from_utf8(payload) else {
        return write!(text, "\"payload_hex\":\"{}\"", hex(payload)).expect(GROWS);
    };
    let start = text.len();
    text.extend_from_slice(b"\"payload\":");
    serde_json::to_writer(&mut *text, payload).expect(GROWS);
    escape_line_ends(text, start);
}
