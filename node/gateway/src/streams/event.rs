//! What a reader is told, in a form from which `writer.rs` makes either encoding.

use std::sync::Arc;

use bytes::Bytes;
use rolecast::internal::SkipReport;
use rolecast::{Filter, Headers, RoleName};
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
    /// The role that it concerns, behind a pattern.
    pub(crate) role: Option<RoleName>,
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
        /// How much of its sender's window it uses.
        window_bytes: usize,
    },
    /// A request, or a message to one holder.
    Call,
}

/// Which of a role's or a pattern's events a reader wants.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Selection {
    pub(crate) filter: Filter,
    /// The role or the narrower pattern that a visitor has chosen among those of its token.
    pub(crate) within: Option<RoleName>,
}

impl Event {
    /// An event for all readers, without a payload.
    pub(crate) fn new(data: Data) -> Self {
        Event {
            data,
            payload: None,
            fetched: None,
            role: None,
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
