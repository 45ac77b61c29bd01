//! The hostile peer's valid traffic, so that its invalid frames meet active flows.

use bytes::Bytes;
use rolecast_membership::{Epoch, Registration};

use crate::api::mode::{Dissemination, Mode, Order};
use crate::api::{FlowId, StreamKind};
use crate::fuzz::script::{REGISTRATION, Script, role};
use crate::link::stream::StreamName;
use crate::wire::batch::{Batch, Note};
use crate::wire::dest_set::{DestMember, DestSet, LargeHead};
use crate::wire::strategies::id;
use crate::wire::{DataHead, FlowKey, encode_head};

/// The flows of the peer, and one that it forwards.
pub(crate) struct Peer {
    talks: Vec<Talk>,
    /// How many large payloads it has begun.
    larges: u32,
}

/// One flow, in order.
struct Talk {
    key: FlowKey,
    mode: Mode,
    begun: bool,
    next: u64,
}

impl Peer {
    /// The peer `own`, whose flows are numbered from `first` on, and which forwards `flow` of the node `other`.
    pub(crate) fn new(own: u8, first: u32, other: u8, flow: FlowId, mode: Mode) -> Self {
        let unordered = Mode {
            order: Order::Unordered,
            ..Dissemination::BestEffort.into()
        };
        let safe = Mode {
            k_safe: 2,
            ..Dissemination::Digest.into()
        };
        let talks = [
            (own, FlowId(first), Dissemination::Eager.into()),
            (own, FlowId(first + 1), safe),
            (own, FlowId(first + 2), unordered),
            (other, flow, mode),
            (
                own,
                FlowId(FlowId::LARGE_FIRST.0 + 1),
                Dissemination::Eager.into(),
            ),
        ];
        Peer {
            talks: talks
                .map(|(origin, flow, mode)| Talk::new(origin, flow, mode))
                .into(),
            larges: 1,
        }
    }

    /// The next frame of one of the flows, or one that it has sent before.
    pub(crate) fn next(&mut self, script: &mut Script<'_>) -> (StreamKind, Bytes) {
        let place = usize::from(script.below(5));
        if place == LARGE && !self.talks[LARGE].begun {
            // A large payload is announced in the ordinary flow, at its position among the messages.
            return if self.talks[0].begun && script.byte() < 128 {
                let flow = self.talks[LARGE].key.flow;
                let length = None;
                let note = Batch::note(Note::Large { flow, length });
                self.talks[0].batch(&note)
            } else {
                self.talks[LARGE].begin()
            };
        }
        let talk = &mut self.talks[place];
        match script.byte() {
            _ if !talk.begun => talk.begin(),
            0..=15 => talk.begin(),
            16..=79 => talk.repeat(u64::from(script.below(4))),
            80..=95 if place == LARGE => {
                let end = talk.batch(&Batch::note(Note::End { complete: true }));
                self.larges += 1;
                let flow = FlowId(FlowId::LARGE_FIRST.0 + self.larges);
                talk.restart(flow);
                end
            }
            _ => talk.batch(&talk.message(talk.next)),
        }
    }
}

impl Talk {
    fn new(origin: u8, flow: FlowId, mode: Mode) -> Self {
        let key = FlowKey {
            origin: id(origin),
            epoch: Epoch(1),
            flow,
        };
        Talk {
            key,
            mode,
            begun: false,
            next: 1,
        }
    }

    /// Another flow takes its place.
    fn restart(&mut self, flow: FlowId) {
        self.key.flow = flow;
        self.begun = false;
        self.next = 1;
    }

    /// The destination set: node 1, and the honest peer.
    fn begin(&mut self) -> (StreamKind, Bytes) {
        self.begun = true;
        let member = |number| DestMember {
            node: id(number),
            epoch: Epoch(1),
            registration: Registration(REGISTRATION),
            start: 1,
            replayed: 0,
            undelivered: Vec::new(),
        };
        let set = DestSet {
            key: self.key,
            version: 1,
            role: role(),
            mode: self.mode,
            first_epoch: Epoch(1),
            evicted: Vec::new(),
            members: vec![member(1), member(3)],
            large: self.key.flow.is_large().then_some(LargeHead {
                length: None,
                oldest: FlowId::LARGE_FIRST,
            }),
            sources: Vec::new(),
        };
        self.frame(&DataHead::DestSet(set), &Bytes::new(), &Bytes::new())
    }

    /// The message with this number, which is the same whenever it is sent.
    fn message(&self, number: u64) -> Batch {
        let mut payload = number.to_le_bytes().to_vec();
        let length = match number % 4 {
            // So long that a few of them are more than a window.
            3 => 50_000,
            _ => 8 + (number as usize * 97) % 1_500,
        };
        payload.resize(length, self.key.flow.0 as u8);
        Batch::single(payload.into(), None)
    }

    fn batch(&mut self, batch: &Batch) -> (StreamKind, Bytes) {
        self.next += 1;
        self.numbered(self.next - 1, batch)
    }

    /// One of the last messages again; a note may come as a message, which is a lie.
    fn repeat(&self, back: u64) -> (StreamKind, Bytes) {
        let number = self.next.saturating_sub(1 + back).max(1);
        self.numbered(number, &self.message(number))
    }

    fn numbered(&self, first: u64, batch: &Batch) -> (StreamKind, Bytes) {
        let head = DataHead::Batch {
            key: self.key,
            version: 1,
            first,
            count: batch.count(),
            stability: 0,
            deps: Vec::new(),
            headers: String::new(),
            terms: None,
        };
        let (front, payload) = batch.parts();
        self.frame(&head, front, payload)
    }

    fn frame(&self, head: &DataHead, front: &Bytes, payload: &Bytes) -> (StreamKind, Bytes) {
        let stream_kind = StreamName::of_flow(self.key.flow).stream_kind();
        let frame = [&encode_head(head)[..], front, payload].concat();
        (stream_kind, frame.into())
    }
}

/// Which of the flows is that of a large payload.
const LARGE: usize = 4;
