//! The frames that engines exchange, and their encoding.
//!
//! Control frames are one postcard value each.
//! A data frame is its head, which is one postcard value, and the payload, if there is one.
//! The transport bounds the length of a frame before it allocates it, and no field of a head can claim more than the frame holds.

pub(crate) mod batch;
pub(crate) mod bundle;
pub(crate) mod closed;
pub(crate) mod dest_set;
pub(crate) mod digest;
pub(crate) mod explain;
pub(crate) mod packed;
pub(crate) mod readers;
pub(crate) mod relay;
#[cfg(test)]
pub(crate) mod strategies;
pub(crate) mod terms;
mod varint;
pub(crate) mod watch;

use std::fmt;
use std::marker::PhantomData;
use std::net::SocketAddr;

use bytes::{Bytes, BytesMut};
use rolecast_membership::{Epoch, NodeId, Registration, RoleName};
use serde::de::{Error as _, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::api::headers::Headers;
use crate::api::{FlowId, Origin, Refusal};
use crate::wire::closed::ClosedFlows;
use crate::wire::dest_set::{DestSet, SOURCES_MAX};
use crate::wire::digest::{FlowDigest, Gone, Pull, Span};
use crate::wire::packed::PackedHead;
use crate::wire::readers::{Reading, Waiting};
use crate::wire::relay::{ROUTE_MAX, RelayHead};
use crate::wire::terms::{BatchTerms, CallTerms};

/// How many frames were received in each stream, in the order of [`StreamName::ALL`].
pub(crate) type Received = [u64; 2];

/// A frame on the control stream.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Control<'a> {
    /// The first frame on every link, repeated when the sender starts another incarnation.
    Hello(Hello),
    /// Acknowledges what the sender has received and forwarded.
    Acks(Acks),
    /// A frame of the membership layer.
    #[serde(borrow, serialize_with = "serialize_bytes")]
    Membership(&'a [u8]),
    /// The sender's progress in flows that are repaired by digests.
    Digest(Vec<FlowDigest>),
    /// The sender asks for messages that it misses.
    Pull(Pull),
    /// Answers a `Pull`: the sender has none of the requested messages.
    Gone(Gone),
    /// The sender has no use for this link at the moment, and the receiver may close it.
    /// This applies only between the two named incarnations.
    Idle {
        /// The sender's incarnation.
        from: Epoch,
        /// The receiver's incarnation.
        to: Epoch,
    },
    /// The sender is stopping, and refuses calls from here on.
    Stopping {
        /// The sender's incarnation.
        epoch: Epoch,
        /// `None` if the sender has no session with the receiver.
        before: Option<BeforeStop>,
    },
    /// The acknowledgement that follows covers messages that a program behind the sender has not got.
    Skips(Skips),
    /// The copy of an urgent frame of a session.
    #[serde(borrow)]
    Express(Express<'a>),
    /// Copies of frames that overtake the session's backlog.
    #[serde(borrow)]
    Round(Round<'a>),
    /// The sender has all frames of this [`Round`].
    RoundAck { id: u64 },
    /// The sender has queued a long reply, which may take a while to arrive.
    Replying {
        /// The sender's incarnation.
        from: Epoch,
        call: u64,
    },
    /// Replaces the window of the sender's hello, for as long as its memory is scarce.
    Window {
        /// The sender's incarnation.
        from: Epoch,
        bytes: u64,
    },
    /// One of the sender's flows waits for the receiver's programs.
    Waiting(Waiting),
    /// Answers a `Waiting`.
    Reading(Reading),
}

/// The sender's incarnation, its limits, and how much of the session it already has.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Hello {
    /// The sender's incarnation.
    pub(crate) epoch: Epoch,
    /// The address at which the sender can be dialled.
    pub(crate) addr: SocketAddr,
    /// How many bytes of one flow an origin may have in flight to the sender.
    pub(crate) window_bytes: u64,
    /// The longest payload that the sender accepts in one piece, in bytes.
    pub(crate) payload_bytes: u64,
    /// The receiver's incarnation as the sender knows it, and how many frames of that session the sender has.
    pub(crate) known: Option<(Epoch, Received)>,
    /// The sender has given up its routes with numbers up to this one, even if frames of them still arrive.
    pub(crate) routes_over: u64,
}

/// The [copy](crate::link::express) of a call or an answer, which overtakes the session's data.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Express<'a> {
    /// The nodes that it passes, from its sender to its receiver.
    #[serde(deserialize_with = "bounded_vec::<ROUTE_MAX, _, _>")]
    pub(crate) hops: Vec<NodeId>,
    /// The sender's incarnation.
    pub(crate) from: Epoch,
    /// The receiver's incarnation.
    pub(crate) to: Epoch,
    /// The number of the original in the session's data stream.
    pub(crate) number: u64,
    #[serde(borrow, serialize_with = "serialize_bytes")]
    pub(crate) frame: &'a [u8],
}

/// Copies of data frames, which overtake a session's [backlog](crate::link::backlog).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Round<'a> {
    pub(crate) id: u64,
    /// The sender's incarnation.
    pub(crate) from: Epoch,
    /// The receiver's incarnation.
    pub(crate) to: Epoch,
    #[serde(borrow, deserialize_with = "bounded_vec::<ROUND_COPIES_MAX, _, _>")]
    pub(crate) copies: Vec<FrameCopy<'a>>,
}

/// One frame of a [`Round`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FrameCopy<'a> {
    /// The number of the original in the session's data stream.
    pub(crate) number: u64,
    #[serde(borrow, serialize_with = "serialize_bytes")]
    pub(crate) frame: &'a [u8],
}

/// What a stopping node has received of a session. It refuses every call in a later frame, unless a copy has come before.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BeforeStop {
    /// The receiver's incarnation.
    pub(crate) to: Epoch,
    /// How many frames of the data stream the sender has.
    pub(crate) frames: u64,
}

/// The acknowledgements for a session and for its flows, in one frame.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Acks {
    /// The sender's incarnation.
    pub(crate) from: Epoch,
    /// The receiver's incarnation.
    pub(crate) to: Epoch,
    /// How many frames of the session between these incarnations the sender has.
    pub(crate) received: Received,
    /// Acknowledgements for the receiver's flows of which the sender is a member.
    pub(crate) flows: Vec<FlowAck>,
}

/// Messages of one of the receiver's flows that were skipped.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Skips {
    /// The receiver's incarnation.
    pub(crate) to: Epoch,
    pub(crate) flow: FlowId,
    #[serde(deserialize_with = "bounded_vec::<SKIPS_MAX, _, _>")]
    pub(crate) spans: Vec<Span>,
}

/// A member's cumulative acknowledgement: its program has taken the flow up to `upto`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FlowAck {
    pub(crate) flow: FlowId,
    pub(crate) registration: Registration,
    pub(crate) upto: u64,
    /// How many further messages the member has that its program has not taken; other nodes need not retain them for it.
    pub(crate) waiting: u64,
    /// Whether the member has dropped the role, and takes nothing more.
    pub(crate) is_final: bool,
}

impl FlowAck {
    /// The member is known to have all messages up to here.
    pub(crate) fn held(&self) -> u64 {
        self.upto.saturating_add(self.waiting)
    }
}

/// Identifies a flow across the mesh.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(crate) struct FlowKey {
    pub(crate) origin: NodeId,
    pub(crate) epoch: Epoch,
    pub(crate) flow: FlowId,
}

impl FlowKey {
    /// The flow's origin.
    pub(crate) fn origin(self) -> Origin {
        Origin {
            node: self.origin,
            epoch: self.epoch,
        }
    }
}

/// The head of a frame on the data or the bulk stream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum DataHead {
    /// What follows on this stream is the session between these incarnations, from frame `first` on.
    /// The sender numbers the generations of a stream, so that the receiver can ignore a link or route that carries an earlier generation.
    Resume {
        from: Epoch,
        to: Epoch,
        first: u64,
        generation: u64,
    },
    /// The destination set of the flow's batches that name its version.
    DestSet(DestSet),
    /// Messages `first ..` of a flow; the body is a batch.
    Batch {
        key: FlowKey,
        version: u32,
        first: u64,
        count: u32,
        /// The stability watermark: every member has all messages up to here, as far as the origin knew when it sent the batch.
        stability: u64,
        /// In causal order, how far other flows had been delivered to the origin; only the entries that changed since the previous batch.
        #[serde(deserialize_with = "bounded_vec::<SOURCES_MAX, _, _>")]
        deps: Vec<Dep>,
        /// The [headers](batch) of all messages, which are validated with the body.
        headers: String,
        /// `None` if they are the defaults.
        terms: Option<BatchTerms>,
    },
    /// Replaces `count` frames that the sender dropped for lack of room, and says up to which message each flow is affected.
    Skipped {
        count: u64,
        flows: Vec<(FlowKey, u64)>,
    },
    /// An anycast, unicast or request; the body is the payload.
    Call {
        call: u64,
        role: RoleName,
        wants_reply: bool,
        #[serde(with = "encoded_headers")]
        headers: Headers,
        terms: CallTerms,
    },
    /// The outcome of a call; the body is the reply's payload, if there is one.
    Answer {
        call: u64,
        answer: WireAnswer,
        #[serde(with = "encoded_headers")]
        headers: Headers,
    },
    /// The sender cancels one of its calls.
    /// It travels in the session, so that it arrives after the request and survives the loss of a link.
    Cancel { call: u64 },
    /// The sender needs nothing more of one of the receiver's large payloads: it has taken all of it, or refuses it.
    /// It travels in the session, so that it survives the loss of a link and the sender can forget the flow.
    Finished {
        flow: FlowId,
        registration: Registration,
        refused: bool,
        /// Whether a reader behind the sender's gateway has missed the payload.
        is_skipped: bool,
    },
    /// The sender was evicted from one of the receiver's flows, has taken all messages that it has, and asks to be readmitted.
    Rejoin {
        flow: FlowId,
        registration: Registration,
        /// The last message that the sender has.
        upto: u64,
    },
    /// The receiver lags behind one of the sender's flows, and gets no more messages up to `upto`, because later ones have the same keys.
    /// It travels in the session, so that it arrives in order with the batches.
    LeftOut {
        flow: FlowId,
        registration: Registration,
        upto: u64,
    },
    /// The sender has given up these messages, which it missed of a flow whose origin is dead, because no live member has them.
    GivenUp { key: FlowKey, first: u64, upto: u64 },
    /// A frame or datagram that travels over a route; the body is its content.
    /// It belongs to no session, because the relaying nodes are not a party to it.
    Relay(RelayHead),
    /// The sender has closed these of its flows, and the receiver forgets them. It replaces the previous frame of its kind.
    Closed(ClosedFlows),
    /// Changes of the sender's record, ahead of a message; the body is a frame of the membership layer.
    Changes {
        /// Whether the sender waits for the acknowledgement, which then must not be delayed.
        is_awaited: bool,
    },
    /// Several calls to one role; the body is a [bundle].
    Calls { role: RoleName, wants_reply: bool },
    /// Several answers of one kind; the body is a [bundle].
    Answers(WireAnswer),
    /// The sender wants to know when one of its requests has left the inbox. The answer is [`WireAnswer::Taken`] with a [body](watch).
    Watch { call: u64 },
    /// A [`DataHead::Relay`] in its short form, on a link other than the last of the route. It belongs to no session either.
    Packed(PackedHead),
    /// The sender has dropped all but the newest entries of the table for this stream's packed frames. It belongs to no session.
    Trim { kept: u16 },
    /// One subscription's answer to a request to all. Further ones follow, and an `Answer` is the last.
    PartialAnswer {
        call: u64,
        answer: WireAnswer,
        #[serde(with = "encoded_headers")]
        headers: Headers,
    },
    /// A batch of one of the sender's flows, for the receiver's observers.
    Copy {
        role: RoleName,
        flow: FlowId,
        first: u64,
        count: u32,
        /// As in a `Batch`.
        headers: String,
    },
    /// The sender drops the copies for the receiver until it has room again, from one to this role on.
    CopiesDropped { role: RoleName },
    /// The sender last sent to this role, or to any role, so long ago without the receiver.
    PassedOver {
        role: Option<RoleName>,
        ago_ms: u64,
        /// Whether the receiver had too many unread flows. Otherwise the sender did not know of it.
        is_evicted: bool,
    },
    /// The receiver has the sender's earlier multicasts, and answers once the sender has the receiver's. It replaces the previous frame of its kind.
    Barrier { id: u64 },
    /// Answers a `Barrier`.
    BarrierReached { id: u64 },
    /// Takes the place of a call that was withdrawn before it was sent, or probes for silence. The receiver only acknowledges it.
    Blank,
    /// The sender's program awaits a receipt, so the messages of its flow up to this one are acknowledged as soon as they are taken.
    AckRequest { flow: FlowId, upto: u64 },
}

/// How a call ended at its holder.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum WireAnswer {
    Taken,
    Reply,
    Refused(Refusal),
}

/// A causal dependency: how far another flow had been delivered to the origin of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Dep {
    /// The flow's index in the `sources` of the destination set.
    pub(crate) source: u32,
    pub(crate) upto: u64,
}

/// Deserializes a list of at most `MAX` elements, without allocating for more.
fn bounded_vec<'de, const MAX: usize, D, T>(deserializer: D) -> Result<Vec<T>, D::Error>
where
    D: Deserializer<'de>,
    T: Deserialize<'de>,
{
    struct BoundedVec<const MAX: usize, T>(PhantomData<T>);

    impl<'de, const MAX: usize, T: Deserialize<'de>> Visitor<'de> for BoundedVec<MAX, T> {
        type Value = Vec<T>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            write!(f, "at most {MAX} elements")
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<Vec<T>, A::Error> {
            let mut all = Vec::new();
            while let Some(next) = seq.next_element()? {
                if all.len() == MAX {
                    return Err(A::Error::custom("too many elements"));
                }
                all.push(next);
            }
            Ok(all)
        }
    }

    deserializer.deserialize_seq(BoundedVec::<MAX, T>(PhantomData))
}

/// Serializes a byte slice in one step; the encoding is the same as byte by byte.
fn serialize_bytes<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_bytes(bytes)
}

/// For `serde(with)`: the headers of a call or an answer, which are validated when they are read.
mod encoded_headers {
    use serde::de::Error as _;
    use serde::{Deserialize, Deserializer, Serializer};

    use crate::api::headers::Headers;

    #[inline]
    pub(super) fn serialize<S: Serializer>(
        headers: &Headers,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(headers.encoded())
    }

    #[inline]
    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Headers, D::Error> {
        Headers::decode(<&[u8]>::deserialize(deserializer)?)
            .ok_or_else(|| D::Error::custom("malformed headers"))
    }
}

/// Encodes a control frame.
pub(crate) fn encode_control(control: &Control<'_>) -> Bytes {
    encode(control)
}

/// Encodes the head of a data frame.
pub(crate) fn encode_head(head: &DataHead) -> Bytes {
    encode(head)
}

/// Encodes heads into a shared buffer, so that only some of them cost an allocation.
///
/// A head that is kept keeps the whole buffer alive, so this is for frames that are acknowledged soon.
#[derive(Debug, Default)]
pub(crate) struct Heads(BytesMut);

impl Heads {
    pub(crate) fn encode(&mut self, head: &DataHead) -> Bytes {
        let mut usual = [0; STACK_BUFFER_BYTES];
        match postcard::to_slice(head, &mut usual) {
            Ok(encoded) => self.share(encoded),
            // The head does not fit into the stack buffer.
            Err(_) => encode_long(head),
        }
    }

    fn share(&mut self, encoded: &[u8]) -> Bytes {
        if self.0.capacity() < encoded.len() {
            self.0 = BytesMut::with_capacity(2 * STACK_BUFFER_BYTES);
        }
        self.0.extend_from_slice(encoded);
        self.0.split().freeze()
    }
}

/// Decodes a control frame; `None` if it is malformed.
pub(crate) fn decode_control(frame: &[u8]) -> Option<Control<'_>> {
    let (control, rest) = postcard::take_from_bytes(frame).ok()?;
    rest.is_empty().then_some(control)
}

/// The variant index of a [`Control`] or a [`DataHead`]; the rest of the frame is not validated.
fn tag_of(frame: &[u8]) -> Option<u32> {
    let (tag, _) = postcard::take_from_bytes(frame).ok()?;
    Some(tag)
}

/// Splits a data frame into head and body; `None` if it is malformed.
#[inline]
pub(crate) fn decode_data(frame: &Bytes) -> Option<(DataHead, Bytes)> {
    let (head, body) = if tag_of(frame)? == RELAY_TAG {
        let (head, body) = RelayHead::decode(frame)?;
        (DataHead::Relay(head), body)
    } else {
        postcard::take_from_bytes(frame).ok()?
    };
    Some((head, frame.slice(frame.len() - body.len()..)))
}

fn encode<T: Serialize>(value: &T) -> Bytes {
    let mut usual = [0; STACK_BUFFER_BYTES];
    match postcard::to_slice(value, &mut usual) {
        Ok(bytes) => Bytes::copy_from_slice(bytes),
        // The value does not fit into the stack buffer.
        Err(_) => encode_long(value),
    }
}

fn encode_long<T: Serialize>(value: &T) -> Bytes {
    let mut bytes = Vec::with_capacity(2 * STACK_BUFFER_BYTES);
    postcard::to_extend(value, &mut bytes).expect("postcard can encode every wire type");
    bytes.into()
}

/// The highest valid sequence number.
pub(crate) const SEQ_MAX: u64 = 1 << 62;
/// All chunks of a large payload.
pub(crate) const WHOLE_PAYLOAD: Span = Span {
    first: 1,
    last: SEQ_MAX,
};
/// The most spans in [`Skips`].
pub(crate) const SKIPS_MAX: usize = 256;
/// The most copies in a [`Round`].
pub(crate) const ROUND_COPIES_MAX: usize = 512;
/// The most bytes of these copies together. They delay other control frames by a quarter of a second on a link of 1 Mbit/s.
pub(crate) const ROUND_BYTES_MAX: usize = 32 << 10;
/// The tag of a [`Control::Round`].
const ROUND_TAG: u32 = 10;
/// The tag of a [`Control::Digest`].
const DIGEST_TAG: u32 = 3;
/// The tag of a [`Control::Pull`].
pub(crate) const PULL_TAG: u32 = 4;
/// The tag of a [`Control::Gone`].
pub(crate) const GONE_TAG: u32 = 5;
/// The tag of a [`DataHead::DestSet`].
const DEST_SET_TAG: u32 = 1;
/// The tag of a [`DataHead::Batch`].
pub(crate) const BATCH_TAG: u32 = 2;
/// The tag of a [`DataHead::Relay`].
pub(crate) const RELAY_TAG: u32 = 11;
/// The tag of a [`DataHead::Closed`].
const CLOSED_TAG: u32 = 12;
/// The tag of a [`DataHead::Changes`].
pub(crate) const CHANGES_TAG: u32 = 13;
/// The tag of a [`DataHead::Packed`].
const PACKED_TAG: u32 = 17;
/// The tag of a [`DataHead::Trim`].
const TRIM_TAG: u32 = 18;
/// The maximum size of a varint.
const VARINT_BYTES_MAX: usize = 10;
/// The size of the stack buffer, which fits everything except destination sets and long lists of acknowledgements.
const STACK_BUFFER_BYTES: usize = 256;

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::strategy::ValueTree;
    use proptest::test_runner::TestRunner;

    use super::*;
    use crate::wire::strategies::{control, data_head, frame};

    /// A change of format needs another protocol number, so that other releases refuse the link instead of misreading its frames.
    #[test]
    fn the_wire_format_is_that_of_the_protocol() {
        let mut runner = TestRunner::deterministic();
        let mut hash = 0xcbf2_9ce4_8422_2325_u64;
        for _ in 0..400 {
            let head = data_head().new_tree(&mut runner).expect("a head");
            let control_frame = control().new_tree(&mut runner).expect("a frame");
            let frames = [
                encode_head(&head.current()),
                encode_control(&control_frame.current()),
            ];
            for &byte in frames.iter().flatten() {
                hash = (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
            }
        }
        assert_eq!(
            hash, 8_843_603_863_874_624_992,
            "frames are encoded differently, or others are drawn here: in the first case, raise the number in `PROTOCOL` (transport/src/version.rs), unless no release has it yet"
        );
    }

    proptest! {
        #[test]
        fn data_frames_round_trip(head in data_head(), body in vec(any::<u8>(), 0..100)) {
            let encoded = encode_head(&head);
            let tag = tag_of(&encoded);
            prop_assert_eq!(tag == Some(BATCH_TAG), matches!(head, DataHead::Batch { .. }));
            prop_assert_eq!(tag == Some(RELAY_TAG), matches!(head, DataHead::Relay(_)));
            for end in 0..encoded.len() {
                prop_assert_eq!(decode_data(&encoded.slice(..end)), None, "cut at {}", end);
            }
            let frame = [&encoded[..], &body].concat().into();
            prop_assert_eq!(decode_data(&frame), Some((head, Bytes::from(body))));
        }

        #[test]
        fn control_frames_round_trip(control in control(), tail in any::<u8>()) {
            let encoded = encode_control(&control);
            for end in 0..encoded.len() {
                prop_assert_eq!(decode_control(&encoded[..end]), None, "cut at {}", end);
            }
            let longer = [&encoded[..], &[tail]].concat();
            prop_assert_eq!(decode_control(&longer), None);
            prop_assert_eq!(decode_control(&encoded), Some(control));
        }

        #[test]
        fn membership_frames_round_trip(news in vec(any::<u8>(), 0..400)) {
            let control = Control::Membership(&news);
            let encoded = encode_control(&control);
            prop_assert_eq!(decode_control(&encoded), Some(control));
        }

        #[test]
        fn every_decoded_frame_can_be_encoded_again(
            (_, bytes) in frame(),
            damage in vec((any::<prop::sample::Index>(), any::<u8>()), 0..4),
        ) {
            let mut bytes = bytes.to_vec();
            for (place, value) in damage {
                if !bytes.is_empty() {
                    let place = place.index(bytes.len());
                    bytes[place] = value;
                }
            }
            if let Some(control) = decode_control(&bytes) {
                let again = encode_control(&control);
                prop_assert_eq!(decode_control(&again), Some(control));
            }
            if let Some((head, body)) = decode_data(&bytes.into()) {
                let again = [&encode_head(&head)[..], &body].concat().into();
                prop_assert_eq!(decode_data(&again), Some((head, body)));
            }
        }
    }

    #[test]
    fn a_data_frame_splits_where_its_head_ends() {
        let head = DataHead::Call {
            call: 300,
            role: "db:master".parse().expect("a role"),
            wants_reply: true,
            headers: Headers::decode(b"a:1\n").expect("they are well-formed"),
            terms: CallTerms::default(),
        };
        let frame: Bytes = [&encode_head(&head)[..], b"payload"].concat().into();
        assert_eq!(
            decode_data(&frame),
            Some((head, Bytes::from_static(b"payload")))
        );
    }

    #[test]
    fn unknown_kinds_and_invalid_headers_are_malformed() {
        assert_eq!(decode_data(&Bytes::from_static(&[99, 0, 1, 2])), None);
        assert_eq!(decode_control(&[99, 1, 2, 3]), None);
        assert_eq!(decode_control(&[]), None);
        let answer =
            |headers: &[u8; 4]| decode_data(&[&[5, 1, 0, 4], &headers[..]].concat().into());
        assert!(answer(b"a:1\n").is_some());
        assert_eq!(answer(b"a=1\n"), None);
    }
}
