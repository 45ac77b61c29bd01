//! A member for which the hostile peer claims to relay. Its frames are numbered correctly on the route, so the victim processes them whatever they hold.

use bytes::Bytes;
use rolecast_membership::Epoch;

use crate::api::mode::Dissemination;
use crate::api::{FlowId, StreamKind};
use crate::fuzz::peer::Peer;
use crate::fuzz::script::Script;
use crate::wire::relay::{RelayHead, Relayed, RouteFrame};
use crate::wire::strategies::{addr, id};
use crate::wire::{Control, DataHead, Hello, encode_control, encode_head};

/// Node 4, which the victim knows as a member and reaches only over a route.
pub(crate) struct Far {
    /// The number of its route, and how many frames of each stream went over it.
    route: u64,
    incarnation: Epoch,
    sent: [u64; 3],
    open: bool,
    /// How many frames of its sessions the victim has acknowledged.
    pub(crate) received: [u64; 2],
    peer: Peer,
}

impl Far {
    /// The first of its own flows.
    pub(crate) const FIRST_FLOW: u32 = 20;

    pub(crate) fn new() -> Self {
        Far {
            route: 0,
            incarnation: Epoch(1),
            sent: [0; 3],
            open: false,
            received: [0; 2],
            peer: Peer::new(
                4,
                Self::FIRST_FLOW,
                2,
                FlowId(10),
                Dissemination::Eager.into(),
            ),
        }
    }

    /// The victim has closed its route.
    pub(crate) fn close(&mut self) {
        self.open = false;
    }

    /// What is relayed for it next, as frames of the hostile peer.
    pub(crate) fn next(&mut self, script: &mut Script<'_>) -> Vec<(StreamKind, Bytes)> {
        let mut frames = Vec::new();
        if !self.open || script.byte() < 8 {
            frames.extend(self.begin(script));
        }
        let (stream_kind, frame) = match script.byte() {
            0..=15 => (StreamKind::Data, Bytes::new()),
            16..=159 => self.peer.next(script),
            _ => script.frame(),
        };
        frames.push(self.relay(script, stream_kind, &frame));
        frames
    }

    /// Whether its route is open, as far as the victim has reported.
    pub(crate) fn is_open(&self) -> bool {
        self.open
    }

    /// Frames that open a route for an unknown incarnation.
    pub(crate) fn unborn(&mut self) -> Vec<(StreamKind, Bytes)> {
        self.incarnation = Epoch(u64::MAX);
        let frames = self.begin(&mut Script::new(&[]));
        self.incarnation = Epoch(1);
        self.open = false;
        frames
    }

    /// Frames that open a route, and one with a nested relayed frame whose tag has an overlong encoding.
    pub(crate) fn nested(&mut self) -> Vec<(StreamKind, Bytes)> {
        let mut nothing = Script::new(&[]);
        let mut frames = self.begin(&mut nothing);
        let inner = RelayHead {
            hops: [2, 4, 1].map(id).into(),
            at: 2,
            incarnation: Epoch(1),
            what: Relayed::Datagram,
        };
        let inner = inner.encode(&[]);
        // The tag comes first, and gets a second byte.
        let inner = [&[inner[0] | 0x80, 0], &inner[1..]].concat().into();
        frames.push(self.relay(&mut nothing, StreamKind::Data, &inner));
        frames
    }

    /// Opens a route, and the sessions over it.
    fn begin(&mut self, script: &mut Script<'_>) -> Vec<(StreamKind, Bytes)> {
        self.open = true;
        self.route += 1;
        self.sent = [0; 3];
        let said = greeting(self.received, self.route, self.route - 1);
        said.map(|(stream_kind, frame)| self.relay(script, stream_kind, &frame))
            .into()
    }

    fn relay(
        &mut self,
        script: &mut Script<'_>,
        stream_kind: StreamKind,
        frame: &Bytes,
    ) -> (StreamKind, Bytes) {
        let sent = &mut self.sent[stream_kind as usize];
        let what = Relayed::Frame(RouteFrame {
            stream_kind,
            route: self.route,
            answers: u64::from(script.below(3)),
            number: *sent,
            ahead: 0,
        });
        *sent += 1;
        let head = RelayHead {
            hops: [4, 2, 1].map(id).into(),
            at: 2,
            incarnation: self.incarnation,
            what,
        };
        let stream_kind = head.stream();
        (stream_kind, head.encode(frame))
    }
}

/// A node's first frames: its hello, and where its sessions begin.
pub(crate) fn greeting(
    received: [u64; 2],
    generation: u64,
    routes_over: u64,
) -> [(StreamKind, Bytes); 3] {
    let hello = Hello {
        epoch: Epoch(1),
        addr: addr(),
        window_bytes: 1 << 20,
        payload_bytes: 16 << 20,
        known: None,
        routes_over,
    };
    let [data, bulk] = received.map(|received| {
        encode_head(&DataHead::Resume {
            from: Epoch(1),
            to: Epoch(1),
            first: received + 1,
            generation,
        })
    });
    [
        (StreamKind::Control, encode_control(&Control::Hello(hello))),
        (StreamKind::Data, data),
        (StreamKind::Bulk, bulk),
    ]
}
