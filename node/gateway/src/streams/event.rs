//! What a reader is told, in a form from which `writer.rs` makes either encoding.

use std::sync::Arc;

use bytes::Bytes;
use rolecast::internal::SkipReport;
use rolecast::{Filter, Headers};
use serde::Serialize;

use crate::describe;
use crate::describe::events::{Envelope, Notice, NoticeKind};
use crate::streams::marks::Mark;
use crate::streams::payloads::Payload;

/// About what the event of a message needs besides its role, headers and payload: in memory, and as text.
const ENVELOPE_BYTES: usize = 224;

/// An event as the node makes it.
pub(crate) struct Event {
    pub(crate) data: Data,
    /// The payload, if the event carries one.
    pub(crate) payload: Option<Bytes>,
    /// The payload, if readers have to fetch it.
    pub(crate) fetched: Option<Arc<Payload>>,
    pub(crate) kind: EventKind,
    /// What identifies it at another node.
    pub(crate) mark: Option<Mark>,
}

/// The members of an event that are the same for all readers, without its payload.
pub(crate) enum Data {
    Message(Envelope),
    /// Other events are rare, so they are serialized when they are made.
    Other(Serialized),
}

/// A JSON object with its name in the member `event`.
#[derive(Clone)]
pub(crate) struct Serialized {
    pub(super) name: Box<str>,
    pub(super) json: Box<str>,
}

pub(crate) enum EventKind {
    Notice,
    /// A multicast or an ordered message.
    ToAll {
        headers: Headers,
        report: Option<SkipReport>,
    },
    /// A request, or a message to one holder.
    Call,
}

impl Event {
    /// An event for all readers, without a payload.
    pub(crate) fn new(data: Data) -> Self {
        Event {
            data,
            payload: None,
            fetched: None,
            kind: EventKind::Notice,
            mark: None,
        }
    }

    pub(crate) fn notice(notice: Serialized) -> Self {
        Event::new(Data::Other(notice))
    }

    /// What it counts for in the limits of a reader.
    pub(crate) fn bytes(&self) -> usize {
        let data = match &self.data {
            Data::Message(Envelope { role, headers, .. }) => {
                ENVELOPE_BYTES + role.as_str().len() + headers.encoded().len()
            }
            Data::Other(Serialized { name, json }) => name.len() + json.len(),
        };
        data + self.payload.as_ref().map_or(0, Bytes::len)
    }

    /// Whether it goes to every reader with this filter.
    pub(crate) fn passes(&self, filter: &Filter) -> bool {
        match &self.kind {
            EventKind::Notice => true,
            EventKind::ToAll { headers, .. } => filter.accepts(headers),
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

impl Serialized {
    pub(crate) fn of(data: &impl Serialize) -> Self {
        let data = describe::value(data);
        let name = data["event"].as_str();
        Serialized {
            name: name.expect("every event has its name in `event`").into(),
            json: data.to_string().into(),
        }
    }

    /// The notice that a reader has missed so many events.
    pub(crate) fn skipped(events: Option<u64>) -> Self {
        Serialized::of(&Notice {
            kind: NoticeKind::Skipped { events },
            role: None,
            unix_ms: None,
        })
    }
}
