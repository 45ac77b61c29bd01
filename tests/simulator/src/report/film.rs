//! What travelled between engines, recorded for diagrams.

use bytes::Bytes;
use rolecast_membership::Time;
use rolecast_protocol::{StreamKind, explain};

use crate::check::ProcessId;

/// The handle by which a film finds a frame again when it arrives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Stamp(u32);

/// A frame or a datagram that one process sent to another.
#[derive(Clone, Debug)]
pub struct Passage {
    /// From whom.
    pub from: ProcessId,
    /// The receiving process.
    pub to: ProcessId,
    /// In which of the link's streams; `None` for a datagram.
    pub stream_kind: Option<StreamKind>,
    /// When it left.
    pub left: Time,
    /// When it arrived, if it did.
    pub arrived: Option<Time>,
    /// What it says.
    pub says: String,
}

/// All passages of a run, or nothing.
#[derive(Debug)]
pub(crate) struct Film(Option<Vec<Passage>>);

impl Film {
    pub(crate) fn off() -> Self {
        Film(None)
    }

    pub(crate) fn on() -> Self {
        Film(Some(Vec::new()))
    }

    pub(crate) fn is_on(&self) -> bool {
        self.0.is_some()
    }

    /// Something leaves.
    pub(crate) fn leaves(
        &mut self,
        now: Time,
        from: ProcessId,
        to: ProcessId,
        stream_kind: Option<StreamKind>,
        bytes: &Bytes,
    ) -> Stamp {
        let Some(passages) = &mut self.0 else {
            return Stamp(u32::MAX);
        };
        let says = match stream_kind {
            Some(stream_kind) => explain(stream_kind, bytes),
            None => format!("{} bytes of gossip", bytes.len()),
        };
        let stamp = Stamp(u32::try_from(passages.len()).unwrap_or(u32::MAX));
        passages.push(Passage {
            from,
            to,
            stream_kind,
            left: now,
            arrived: None,
            says,
        });
        stamp
    }

    /// Something arrives; what arrives twice counts once.
    pub(crate) fn arrives(&mut self, now: Time, Stamp(stamp): Stamp) {
        let passages = self.0.as_mut();
        if let Some(passage) = passages.and_then(|all| all.get_mut(stamp as usize)) {
            passage.arrived.get_or_insert(now);
        }
    }

    pub(crate) fn into_passages(self) -> Vec<Passage> {
        self.0.unwrap_or_default()
    }
}
