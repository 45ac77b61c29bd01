//! Frames drawn from bytes: the first bytes select the kind and the fields, so that a small change of the input is a small change of the frame.

use bytes::Bytes;
use rolecast_membership::{Epoch, Registration};

use crate::api::headers::Headers;
use crate::api::mode::{Dissemination, Mode, Order};
use crate::api::{FlowId, Refusal, StreamKind};
use crate::link::stream::StreamName;
use crate::wire::batch::{Batch, Note};
use crate::wire::bundle::Entry;
use crate::wire::dest_set::{DestMember, DestSet, LargeHead, Undelivered};
use crate::wire::digest::{Claim, FlowDigest, ForwardedClaim, Gone, GoneReason, Pull, Span};
use crate::wire::relay::{Failed, RelayHead, Relayed, RouteFrame};
use crate::wire::strategies::{addr, id};
use crate::wire::terms::CallTerms;
use crate::wire::{
    Acks, Control, DataHead, Dep, FlowAck, FlowKey, Hello, WireAnswer, encode_control, encode_head,
};

/// What is left of an input.
pub(crate) struct Script<'a>(&'a [u8]);

impl<'a> Script<'a> {
    pub(crate) fn new(input: &'a [u8]) -> Self {
        Script(input)
    }

    pub(crate) fn is_over(&self) -> bool {
        self.0.is_empty()
    }

    /// The next byte; 0 at the end.
    pub(crate) fn byte(&mut self) -> u8 {
        match self.0.split_first() {
            Some((&byte, rest)) => {
                self.0 = rest;
                byte
            }
            None => 0,
        }
    }

    /// A number below the given one.
    pub(crate) fn below(&mut self, count: u8) -> u8 {
        self.byte() % count
    }

    /// Usually a plausible number, otherwise an impossible one.
    pub(crate) fn number(&mut self) -> u64 {
        match self.byte() {
            byte @ 0..=219 => u64::from(byte % 6),
            220..=227 => u64::MAX,
            228..=235 => 1 << 62,
            236..=243 => (1 << 62) + 1,
            _ => u64::from_le_bytes(std::array::from_fn(|_| self.byte())),
        }
    }

    /// All that is left.
    pub(crate) fn rest(&mut self) -> Bytes {
        Bytes::copy_from_slice(std::mem::take(&mut self.0))
    }

    /// A datagram of a few bytes.
    pub(crate) fn datagram(&mut self) -> Bytes {
        let length = self.0.len().min(usize::from(self.byte()));
        let (datagram, rest) = self.0.split_at(length.min(self.0.len()));
        self.0 = rest;
        Bytes::copy_from_slice(datagram)
    }

    pub(crate) fn damaged_control(&mut self) -> Bytes {
        let frame = self.control();
        self.damage(frame)
    }

    pub(crate) fn damaged_data(&mut self) -> Bytes {
        let frame = self.data().1;
        self.damage(frame)
    }

    /// A frame with its stream; one of eight is damaged, and one of sixteen has another stream.
    pub(crate) fn frame(&mut self) -> (StreamKind, Bytes) {
        let kind = self.byte();
        let (stream_kind, frame) = match kind % 4 {
            0 => (StreamKind::Control, self.control()),
            _ => self.data(),
        };
        let stream_kind = match kind / 16 {
            0 => [StreamKind::Control, StreamKind::Data, StreamKind::Bulk]
                [usize::from(self.below(3))],
            _ => stream_kind,
        };
        match kind / 32 {
            7 => (stream_kind, self.damage(frame)),
            _ => (stream_kind, frame),
        }
    }

    /// Changes, cuts or lengthens a frame.
    fn damage(&mut self, frame: Bytes) -> Bytes {
        let mut frame = frame.to_vec();
        for _ in 0..self.below(4) {
            let place = usize::from(self.byte()) % (frame.len() + 1);
            match self.below(4) {
                0 => frame.truncate(place),
                1 => frame.insert(place, self.byte()),
                2 => frame.push(self.byte()),
                _ => {
                    if let Some(byte) = frame.get_mut(place) {
                        *byte = self.byte();
                    }
                }
            }
        }
        frame.into()
    }

    fn many<T>(&mut self, mut one: impl FnMut(&mut Self) -> T) -> Vec<T> {
        (0..self.below(4)).map(|_| one(self)).collect()
    }

    fn maybe<T>(&mut self, one: impl FnOnce(&mut Self) -> T) -> Option<T> {
        (self.byte() % 2 == 1).then(|| one(self))
    }

    fn epoch(&mut self) -> Epoch {
        match self.byte() {
            0..=199 => Epoch(1),
            _ => Epoch(self.number()),
        }
    }

    fn node(&mut self) -> rolecast_membership::NodeId {
        id(1 + self.below(4))
    }

    fn flow(&mut self) -> FlowId {
        match self.byte() {
            byte @ 0..=159 => FlowId(u32::from(byte % 4)),
            // One of the active flows.
            byte @ 160..=199 => FlowId(10 + u32::from(byte % 3)),
            byte => FlowId(FlowId::LARGE_FIRST.0 + u32::from(byte % 4)),
        }
    }

    fn key(&mut self) -> FlowKey {
        // Mostly a flow of the peer's own.
        let origin = match self.byte() {
            0..=159 => id(2),
            _ => self.node(),
        };
        FlowKey {
            origin,
            epoch: self.epoch(),
            flow: self.flow(),
        }
    }

    fn control(&mut self) -> Bytes {
        encode_control(&match self.below(8) {
            0 => Control::Hello(Hello {
                epoch: self.epoch(),
                addr: addr(),
                window_bytes: self.number(),
                payload_bytes: self.number(),
                // A later incarnation of the engine's own key would make it stop.
                known: self.maybe(|s| (Epoch(s.number() % 2), [s.number(), s.number()])),
                routes_over: self.number(),
            }),
            1 | 2 => Control::Acks(Acks {
                from: self.epoch(),
                to: self.epoch(),
                received: [self.number(), self.number()],
                flows: self.many(Self::flow_ack),
            }),
            3 => {
                let news = self.many(Self::byte);
                return encode_control(&Control::Membership(&news));
            }
            4 | 5 => Control::Digest(self.many(Self::digest)),
            6 => Control::Pull(self.pull()),
            _ => Control::Gone(self.gone()),
        })
    }

    fn flow_ack(&mut self) -> FlowAck {
        FlowAck {
            flow: self.flow(),
            registration: Registration(self.number()),
            upto: self.number(),
            waiting: self.number(),
            is_final: self.byte().is_multiple_of(8),
        }
    }

    fn pull(&mut self) -> Pull {
        Pull {
            key: self.key(),
            first: self.number(),
            last: self.number(),
            lacks_set: self.byte() > 127,
        }
    }

    fn gone(&mut self) -> Gone {
        let pull = self.pull();
        let why = [
            GoneReason::NotKept,
            GoneReason::NotAddressed,
            GoneReason::LeftOut,
        ][usize::from(self.byte()) % 3];
        Gone { pull, why }
    }

    fn claim(&mut self) -> Claim {
        Claim {
            from: self.number(),
            safe: self.number(),
            known: (self.below(2) == 0).then(|| Span {
                first: self.number(),
                last: self.number(),
            }),
        }
    }

    fn digest(&mut self) -> FlowDigest {
        FlowDigest {
            key: self.key(),
            version: u32::from(self.below(4)),
            upto: self.number(),
            aged: self.number(),
            sack_ranges: self.many(|s| Span {
                first: s.number(),
                last: s.number(),
            }),
            stability: self.number(),
            claim: self.maybe(Self::claim),
            forwarded_claims: self.many(|s| ForwardedClaim {
                node: s.node(),
                epoch: s.epoch(),
                held: s.number(),
                claim: s.claim(),
            }),
        }
    }

    /// A frame of a session, in the stream in which it belongs.
    fn data(&mut self) -> (StreamKind, Bytes) {
        let (head, body) = match self.below(21) {
            0 => {
                let from = self.epoch();
                let to = self.epoch();
                let first = self.number();
                let head = DataHead::Resume {
                    from,
                    to,
                    first,
                    generation: self.number(),
                };
                (head, Bytes::new())
            }
            1..=4 => (DataHead::DestSet(self.dest_set()), Bytes::new()),
            5..=10 => self.batch(),
            11 => {
                let flows = self.many(|s| (s.key(), s.number()));
                let count = self.number();
                (DataHead::Skipped { count, flows }, Bytes::new())
            }
            12 => self.call(),
            13 => self.answer(),
            14 => {
                let call = self.number();
                (DataHead::Cancel { call }, Bytes::new())
            }
            15 => {
                let key = self.key();
                let upto = self.number();
                (
                    DataHead::GivenUp {
                        key,
                        first: 1,
                        upto,
                    },
                    Bytes::new(),
                )
            }
            16 | 17 => return self.relayed(),
            18 => self.bundle(),
            19 => (
                DataHead::Watch {
                    call: self.number(),
                },
                Bytes::new(),
            ),
            _ => {
                let head = DataHead::Finished {
                    flow: self.flow(),
                    registration: Registration(self.number()),
                    refused: self.byte() % 2 == 1,
                    is_skipped: self.byte() % 2 == 1,
                };
                (head, Bytes::new())
            }
        };
        let flow = match &head {
            DataHead::DestSet(set) => set.key.flow,
            DataHead::Batch { key, .. } => key.flow,
            _ => FlowId(0),
        };
        let stream_kind = StreamName::of_flow(flow).stream_kind();
        (
            stream_kind,
            [&encode_head(&head)[..], &body].concat().into(),
        )
    }

    fn call(&mut self) -> (DataHead, Bytes) {
        let head = DataHead::Call {
            call: self.number(),
            role: role(),
            wants_reply: self.byte() % 2 == 1,
            headers: Headers::new(),
            terms: CallTerms::default(),
        };
        (head, self.payload())
    }

    fn bundle(&mut self) -> (DataHead, Bytes) {
        let (one, _) = if self.byte() % 2 == 1 {
            self.call()
        } else {
            self.answer()
        };
        let head = one.of_bundle().expect("it is a call or an answer");
        let mut body = Vec::new();
        for (call, payload) in self.many(|s| (s.number(), s.payload())) {
            let entry = Entry {
                call,
                terms: head.has_terms().then(Default::default),
                headers: &[],
                payload: &payload,
            };
            entry.write(&mut body);
        }
        (head, body.into())
    }

    fn answer(&mut self) -> (DataHead, Bytes) {
        let answers = [
            WireAnswer::Taken,
            WireAnswer::Reply,
            WireAnswer::Refused(Refusal::NotHolder),
            WireAnswer::Refused(Refusal::Busy),
        ];
        let answer = answers[usize::from(self.below(4))];
        let call = self.number();
        (
            DataHead::Answer {
                call,
                answer,
                headers: Headers::new(),
            },
            self.payload(),
        )
    }

    /// A relayed frame: addressed to the node that receives it, routed over that node, or neither.
    fn relayed(&mut self) -> (StreamKind, Bytes) {
        let all_hops: [&[u8]; 6] = [
            &[4, 2, 1],
            &[2, 1, 3],
            &[5, 4, 2, 1],
            &[2, 1],
            &[2, 1, 2],
            &[6, 5, 4, 2, 1, 3],
        ];
        let hops = all_hops[usize::from(self.below(6))];
        let at = match self.below(8) {
            0 => self.byte(),
            _ => hops.iter().position(|&node| node == 1).unwrap_or(0) as u8,
        };
        let (what, inner) = match self.below(8) {
            0 => (Relayed::Datagram, self.datagram()),
            1 => {
                let to = self.node();
                let route = self.number();
                let beyond = self.maybe(Self::node);
                (
                    Relayed::Failed(Failed {
                        to,
                        route,
                        unreachable: beyond,
                    }),
                    Bytes::new(),
                )
            }
            _ => {
                let (stream_kind, inner) = match self.below(3) {
                    0 => (StreamKind::Data, self.frame().1),
                    _ => (StreamKind::Control, self.control()),
                };
                let frame = RouteFrame {
                    stream_kind,
                    route: self.number(),
                    answers: self.number(),
                    number: self.number(),
                    ahead: self.number().try_into().unwrap_or(u32::MAX),
                };
                (Relayed::Frame(frame), inner)
            }
        };
        let head = RelayHead {
            hops: hops.iter().map(|&node| id(node)).collect(),
            at,
            incarnation: self.epoch(),
            what,
        };
        let stream_kind = head.stream();
        (stream_kind, head.encode(&inner))
    }

    fn payload(&mut self) -> Bytes {
        Bytes::from(vec![self.byte(); usize::from(self.byte()) * 4])
    }

    fn batch(&mut self) -> (DataHead, Bytes) {
        let batch = match self.byte() {
            0..=199 => Batch::single(self.payload(), None),
            200..=219 => {
                let flow = self.flow();
                let length = self.maybe(Self::number);
                Batch::note(Note::Large { flow, length })
            }
            220..=229 => Batch::note(Note::End {
                complete: self.byte() % 2 == 1,
            }),
            _ => Batch::single(self.payload(), Some(crate::api::CallId(self.number()))),
        };
        let count = match self.byte() {
            0..=239 => batch.count(),
            _ => u32::try_from(self.number()).unwrap_or(u32::MAX),
        };
        let head = DataHead::Batch {
            key: self.key(),
            version: u32::from(self.below(3)),
            first: self.number(),
            count,
            stability: match self.byte() {
                0..=199 => 0,
                _ => self.number(),
            },
            deps: match self.byte() {
                0..=199 => Vec::new(),
                _ => self.many(|s| Dep {
                    source: u32::from(s.below(4)),
                    upto: s.number(),
                }),
            },
            headers: String::new(),
            terms: None,
        };
        let (front, payload) = batch.parts();
        (head, [&front[..], payload].concat().into())
    }

    fn dest_set(&mut self) -> DestSet {
        let key = self.key();
        let mode = Mode {
            dissemination: Dissemination::ALL[usize::from(self.byte()) % Dissemination::ALL.len()],
            order: Order::ALL[usize::from(self.byte()) % Order::ALL.len()],
            k_safe: match self.byte() {
                0..=179 => 1,
                byte => byte % 4,
            },
        };
        let mut members = vec![self.member(1)];
        for number in 2..5 {
            members.extend(self.maybe(|s| s.member(number)));
        }
        let described = key.flow.is_large() == (self.byte() < 240);
        DestSet {
            key,
            version: u32::from(self.below(3)),
            role: role(),
            mode,
            first_epoch: Epoch(1),
            evicted: Vec::new(),
            members,
            large: described.then(|| LargeHead {
                length: self.maybe(Self::number),
                oldest: FlowId::LARGE_FIRST,
            }),
            sources: match self.byte() {
                0..=199 => Vec::new(),
                _ => self.many(Self::key),
            },
        }
    }

    fn member(&mut self, number: u8) -> DestMember {
        let plain = self.byte() < 220;
        DestMember {
            node: id(number),
            epoch: self.epoch(),
            // The role that every engine here holds is the second that it took up.
            registration: Registration(if plain { REGISTRATION } else { self.number() }),
            start: if plain { 1 } else { self.number() },
            replayed: if self.byte() < 220 { 0 } else { self.number() },
            undelivered: match self.byte() {
                0..=219 => Vec::new(),
                _ => self.many(|s| Undelivered {
                    epoch: Epoch(s.number()),
                    first: s.number(),
                    last: s.number(),
                }),
            },
        }
    }
}

/// The role that every engine here holds.
pub(crate) fn role() -> rolecast_membership::RoleName {
    "r".parse().expect("a role")
}

/// The registration in which engines that have just started hold their first role.
pub(crate) const REGISTRATION: u64 = 2;
