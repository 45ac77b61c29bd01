//! Encodes the events of one reader: as server-sent events, or as a batch of the client protocol.

use std::io::Write as _;

use bytes::Bytes;

use super::event_log::{EMPTY_PAYLOAD, Entry, Event, EventKind, escape_line_ends};
use crate::describe::hex;
use crate::frames::batch::Batch;

/// How the lines of every event end.
const END: &[u8] = b"}\n\n";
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
    Batch(Batch),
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
            Format::Batches => Output::Batch(Batch::default()),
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

    /// The same for an entry of a log, with what differs from reader to reader.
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
            Output::Batch(batch) => batch.len(),
        }
    }

    pub(crate) fn finish(self) -> Bytes {
        match self.output {
            Output::EventStream(text) => text.into(),
            Output::Batch(batch) => batch.finish(),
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
            Output::Batch(batch) => {
                let item = batch.begin_item(pieces.payload.unwrap_or_default());
                item.extend_from_slice(data_of(pieces.before));
                if let Some(payload) = pieces.payload {
                    write!(item, "\"payload\":{}", payload.len()).expect(GROWS);
                }
                item.extend_from_slice(pieces.after);
                write!(item, "{members},\"id\":\"{prefix}{number}\"}}").expect(GROWS);
            }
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
    &lines[start.expect("its data is an object")..]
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
