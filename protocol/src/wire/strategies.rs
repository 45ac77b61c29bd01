//! Proptest strategies for property tests and hostile-peer tests: heads and frames whose fields may have any value, but mostly a plausible one.

use std::net::SocketAddr;

use bytes::Bytes;
use proptest::prelude::*;
use rolecast_membership::{Epoch, NodeId, Registration};

use crate::api::headers::Headers;
use crate::api::mode::{Dissemination, Mode, Order};
use crate::api::{FlowId, Refusal, StreamKind};
use crate::wire::batch::{Batch, Note};
use crate::wire::closed::ClosedFlows;
use crate::wire::dest_set::{DestEvicted, DestMember, DestSet, LargeHead, Undelivered};
use crate::wire::digest::{Claim, FlowDigest, ForwardedClaim, Gone, GoneReason, Pull, Span};
use crate::wire::packed::{PackedContent, PackedHead, PackedRoute, RouteName};
use crate::wire::readers::{Delay, Readers, Reading, Waiting};
use crate::wire::relay::{Failed, ROUTE_MAX, RelayHead, Relayed, RouteFrame};
use crate::wire::terms::{BatchTerms, CallTerms, Policy, TimeLeft};
use crate::wire::{
    Acks, BeforeStop, Control, DataHead, Dep, FlowAck, FlowKey, FrameCopy, Hello, Round, Skips,
    WireAnswer, encode_control, encode_head,
};

/// An encoded request to the role `r`.
const CALL: &[u8] = &[4, 1, 1, b'r', 1, 0, 0, 0, 0, 0];

/// The node with this number.
pub(crate) fn id(number: u8) -> NodeId {
    NodeId::from_bytes([number; 32])
}

/// The address of every test node.
pub(crate) fn addr() -> SocketAddr {
    SocketAddr::from(([10, 0, 0, 1], 7400))
}

fn role() -> rolecast_membership::RoleName {
    "r".parse().expect("a role")
}

/// Mostly small, plausible numbers, and a few extreme ones.
fn number() -> impl Strategy<Value = u64> {
    prop_oneof![8 => 0u64..6, 1 => Just(u64::MAX), 1 => Just(1 << 62), 1 => any::<u64>()]
}

fn node() -> impl Strategy<Value = NodeId> {
    (1u8..5).prop_map(id)
}

fn epoch() -> impl Strategy<Value = Epoch> {
    number().prop_map(Epoch)
}

/// Ids of ordinary flows and of large payloads.
fn flow() -> impl Strategy<Value = FlowId> {
    prop_oneof![
        (0u32..3).prop_map(FlowId),
        (0u32..3).prop_map(|number| FlowId(FlowId::LARGE_FIRST.0 + number))
    ]
}

fn key() -> impl Strategy<Value = FlowKey> {
    (node(), epoch(), flow()).prop_map(|(origin, epoch, flow)| FlowKey {
        origin,
        epoch,
        flow,
    })
}

fn undelivered() -> impl Strategy<Value = Undelivered> {
    (epoch(), number(), number()).prop_map(|(epoch, first, last)| Undelivered {
        epoch,
        first,
        last,
    })
}

fn member() -> impl Strategy<Value = DestMember> {
    (
        node(),
        epoch(),
        number(),
        number(),
        prop_oneof![4 => Just(0), 1 => number()],
        proptest::collection::vec(undelivered(), 0..3),
    )
        .prop_map(
            |(node, epoch, registration, start, replayed, undelivered)| DestMember {
                node,
                epoch,
                registration: Registration(registration),
                start,
                replayed,
                undelivered,
            },
        )
}

fn evicted() -> impl Strategy<Value = DestEvicted> {
    let lags = proptest::option::of(number());
    (node(), epoch(), number(), number(), number(), lags).prop_map(
        |(node, epoch, registration, start, upto, lags)| DestEvicted {
            node,
            epoch,
            registration: Registration(registration),
            start,
            upto,
            lags,
        },
    )
}

/// Any mode, mostly with a `k_safe` of one or two.
fn mode() -> impl Strategy<Value = Mode> {
    let dissemination = proptest::sample::select(&Dissemination::ALL[..]);
    let k_safe = prop_oneof![4 => Just(1u8), 3 => Just(2), 1 => any::<u8>()];
    let order = proptest::sample::select(&Order::ALL[..]);
    (dissemination, order, k_safe).prop_map(|(dissemination, order, k_safe)| Mode {
        dissemination,
        order,
        k_safe,
    })
}

pub(crate) fn dest_set() -> impl Strategy<Value = DataHead> {
    let members = proptest::collection::vec(member(), 0..5);
    // The presence of `large` mostly matches the kind of flow.
    let head = (
        prop_oneof![9 => Just(true), 1 => Just(false)],
        proptest::option::of(number()),
    );
    let sources = proptest::collection::vec(key(), 0..3);
    let evicted = proptest::collection::vec(evicted(), 0..2);
    (key(), 0u32..4, mode(), members, evicted, head, sources).prop_map(
        |(key, version, mode, mut members, evicted, (fits, length), sources)| {
            members.sort_by_key(|member| member.node);
            DataHead::DestSet(DestSet {
                key,
                version,
                role: "r".parse().expect("a role"),
                mode,
                first_epoch: Epoch(1),
                members,
                evicted,
                sources,
                large: (key.flow.is_large() == fits).then_some(LargeHead {
                    length,
                    oldest: FlowId::LARGE_FIRST,
                }),
            })
        },
    )
}

fn headers() -> impl Strategy<Value = Headers> {
    let encoded = prop_oneof![3 => Just(""), 1 => Just("a:1\n")];
    encoded.prop_map(|encoded| Headers::decode(encoded.as_bytes()).expect("they are well-formed"))
}

fn call_terms() -> impl Strategy<Value = CallTerms> {
    any::<(u32, u32, bool, bool)>().prop_map(|(left, sticky_key, is_for_this_node, is_urgent)| {
        CallTerms {
            time_left: TimeLeft(left),
            sticky_key,
            is_for_this_node,
            is_urgent,
        }
    })
}

fn batch_terms() -> impl Strategy<Value = Option<BatchTerms>> {
    let slow = prop_oneof![
        Just(Policy::WaitUnlessStuck),
        Just(Policy::Wait),
        Just(Policy::KeepLast),
        any::<u32>().prop_map(|after_ms| Policy::Evict { after_ms }),
    ];
    let key_hashes = proptest::collection::vec(any::<[u8; 8]>(), 0..4);
    let terms = (slow, any::<(u32, bool)>(), key_hashes).prop_map(
        |(slow, (left, wants_each), key_hashes)| BatchTerms {
            slow,
            time_left: TimeLeft(left),
            wants_each,
            key_hashes,
        },
    );
    proptest::option::weighted(0.3, terms)
}

fn note() -> impl Strategy<Value = Note> {
    prop_oneof![
        any::<bool>().prop_map(|complete| Note::End { complete }),
        (flow(), proptest::option::of(number()))
            .prop_map(|(flow, length)| Note::Large { flow, length }),
    ]
}

/// The envelope of a relayed frame or datagram.
fn relay() -> impl Strategy<Value = RelayHead> {
    let stream_kind = prop_oneof![
        Just(StreamKind::Control),
        Just(StreamKind::Data),
        Just(StreamKind::Bulk)
    ];
    let ahead = prop_oneof![9 => Just(0), 1 => any::<u32>()];
    let frame = (stream_kind, 0u64..4, 0u64..4, 0u64..3, ahead);
    let frame = frame.prop_map(|(stream_kind, route, answers, number, ahead)| {
        Relayed::Frame(RouteFrame {
            stream_kind,
            route,
            answers,
            number,
            ahead,
        })
    });
    let failed = (node(), 0u64..4, proptest::option::of(node())).prop_map(|(to, route, beyond)| {
        Relayed::Failed(Failed {
            to,
            route,
            unreachable: beyond,
        })
    });
    let what = prop_oneof![1 => Just(Relayed::Datagram), 4 => frame, 1 => failed];
    // Some routes lead from the sending node to or through the engine under test; the others are random.
    let hops = prop_oneof![
        3 => Just(vec![id(3), id(2), id(1)]),
        3 => Just(vec![id(2), id(1), id(3)]),
        1 => Just(vec![id(2), id(1)]),
        2 => proptest::collection::vec(node(), 0..=ROUTE_MAX),
    ];
    (hops, 0u8..4, epoch(), what).prop_map(|(hops, at, incarnation, what)| RelayHead {
        hops,
        at,
        incarnation,
        what,
    })
}

/// The head of a data frame.
pub(super) fn data_head() -> impl Strategy<Value = DataHead> {
    let closed = |(first, open)| ClosedFlows::all_but(std::iter::once(first..first + open));
    prop_oneof![
        20 => common_data_head(),
        1 => (0..4u32, 0..4u32).prop_map(closed).prop_map(DataHead::Closed),
        1 => any::<bool>().prop_map(|is_awaited| DataHead::Changes { is_awaited }),
        1 => any::<bool>().prop_map(|wants_reply| DataHead::Calls {
            role: role(),
            wants_reply,
        }),
        1 => Just(DataHead::Answers(WireAnswer::Reply)),
        1 => Just(DataHead::Blank),
        1 => number().prop_map(|call| DataHead::PartialAnswer { call, answer: WireAnswer::Reply, headers: Headers::new() }),
        1 => (flow(), number(), 0..3_u32).prop_map(|(flow, first, count)| DataHead::Copy { role: role(), flow, first, count, headers: String::new() }),
        1 => Just(DataHead::CopiesDropped { role: role() }),
        1 => (any::<(bool, bool)>(), number()).prop_map(|((is_named, is_evicted), ago_ms)| DataHead::PassedOver { role: is_named.then(role), ago_ms, is_evicted }),
        1 => number().prop_map(|id| DataHead::Barrier { id }),
        1 => number().prop_map(|id| DataHead::BarrierReached { id }),
        1 => (key(), number()).prop_map(|(key, upto)| DataHead::AckRequest { flow: key.flow, upto }),
        1 => number().prop_map(|call| DataHead::Watch { call }),
        3 => packed().prop_map(DataHead::Packed),
        1 => (0u16..3).prop_map(|kept| DataHead::Trim { kept }),
    ]
}

fn packed() -> impl Strategy<Value = PackedHead> {
    let content = prop_oneof![
        Just(PackedContent::Once),
        Just(PackedContent::Added),
        (0u16..3).prop_map(PackedContent::Repeated),
    ];
    let distance = proptest::option::of(0u16..3);
    (relay(), distance, content).prop_filter_map(
        "only frames are packed",
        |(head, distance, content)| {
            let Relayed::Frame(frame) = head.what else {
                return None;
            };
            let added = PackedRoute::Added(RouteName::of(&head, &frame));
            Some(PackedHead {
                route: distance.map_or(added, PackedRoute::Repeated),
                stream_kind: frame.stream_kind,
                number: frame.number,
                ahead: frame.ahead,
                content,
            })
        },
    )
}

/// The head of a data frame, of the kinds that most traffic consists of.
fn common_data_head() -> impl Strategy<Value = DataHead> {
    let answer = prop_oneof![
        Just(WireAnswer::Taken),
        Just(WireAnswer::Reply),
        Just(WireAnswer::Refused(Refusal::NotHolder)),
    ];
    let dep = (0u32..4, number()).prop_map(|(source, upto)| Dep { source, upto });
    let deps = proptest::collection::vec(dep, 0..3);
    let skipped = proptest::collection::vec((key(), number()), 0..3);
    prop_oneof![
        2 => (epoch(), epoch(), number(), number())
            .prop_map(|(from, to, first, generation)| DataHead::Resume { from, to, first, generation }),
        3 => dest_set(),
        4 => (key(), 0u32..4, number(), 0u32..4, number(), deps, batch_terms())
            .prop_map(|(key, version, first, count, stability, deps, terms)| {
                DataHead::Batch { key, version, first, count, stability, deps, headers: String::new(), terms }
            }),
        1 => (number(), skipped)
            .prop_map(|(count, flows)| DataHead::Skipped { count, flows }),
        1 => (number(), any::<bool>(), headers(), call_terms()).prop_map(|(call, wants_reply, headers, terms)| DataHead::Call {
            call,
            role: "r".parse().expect("a role"),
            wants_reply,
            headers,
            terms,
        }),
        1 => (number(), answer, headers()).prop_map(|(call, answer, headers)| DataHead::Answer { call, answer, headers }),
        1 => number().prop_map(|call| DataHead::Cancel { call }),
        1 => (flow(), number(), any::<(bool, bool)>()).prop_map(|(flow, registration, (refused, is_skipped))| {
            DataHead::Finished { flow, registration: Registration(registration), refused, is_skipped }
        }),
        1 => (flow(), number(), number()).prop_map(|(flow, registration, upto)| {
            DataHead::Rejoin { flow, registration: Registration(registration), upto }
        }),
        1 => (flow(), number(), number()).prop_map(|(flow, registration, upto)| {
            DataHead::LeftOut { flow, registration: Registration(registration), upto }
        }),
        1 => (key(), number(), number()).prop_map(|(key, first, upto)| DataHead::GivenUp { key, first, upto }),
        3 => relay().prop_map(DataHead::Relay),
    ]
}

/// The body of a data frame.
fn body() -> impl Strategy<Value = Vec<u8>> {
    // A body of zeros is as many empty messages as it has bytes.
    prop_oneof![
        (0usize..4).prop_map(|len| vec![0; len]),
        proptest::collection::vec(any::<u8>(), 0..40),
        note().prop_map(|note| {
            let batch = Batch::note(note);
            let (head, body) = batch.parts();
            [&head[..], &body[..]].concat()
        }),
        Just(vec![4, 1, 2]),
    ]
}

/// A frame on the data or the bulk stream.
fn data_frame() -> impl Strategy<Value = Bytes> {
    (data_head(), body()).prop_map(|(head, body)| [&encode_head(&head)[..], &body].concat().into())
}

fn claim() -> impl Strategy<Value = Option<Claim>> {
    let known = (number(), number()).prop_map(|(first, last)| Span { first, last });
    let known = proptest::option::of(known);
    let claim =
        (number(), number(), known).prop_map(|(from, safe, known)| Claim { from, safe, known });
    proptest::option::of(claim)
}

fn forwarded_claims() -> impl Strategy<Value = Vec<ForwardedClaim>> {
    let forwarded_claims =
        (node(), epoch(), number(), claim()).prop_map(|(node, epoch, held, claim)| {
            ForwardedClaim {
                node,
                epoch,
                held,
                claim: claim.unwrap_or_default(),
            }
        });
    proptest::collection::vec(forwarded_claims, 0..3)
}

/// A frame on the control stream, except those of the membership layer.
pub(crate) fn control() -> impl Strategy<Value = Control<'static>> {
    prop_oneof![
        10 => common_control().boxed(),
        1 => (epoch(), number()).prop_map(|(from, call)| Control::Replying { from, call }),
        1 => (proptest::collection::vec(node(), 0..4), epoch(), epoch(), number()).prop_map(|(hops, from, to, number)| {
            Control::Express(crate::wire::Express { hops, from, to, number, frame: CALL })
        }),
        1 => (number(), epoch(), epoch(), proptest::collection::vec(number(), 0..4)).prop_map(|(id, from, to, numbers)| {
            let copies = numbers.into_iter().map(|number| FrameCopy { number, frame: CALL });
            Control::Round(Round { id, from, to, copies: copies.collect() })
        }),
        1 => number().prop_map(|id| Control::RoundAck { id }),
        1 => (epoch(), number()).prop_map(|(from, bytes)| Control::Window { from, bytes }),
        1 => (epoch(), 0..4_u32, 0..8_u64, any::<u64>()).prop_map(|(to, flow, first, last)| {
            let spans = vec![Span { first, last }];
            Control::Skips(Skips { to, flow: FlowId(flow), spans })
        }),
        1 => (epoch(), 0..4_u32, 0..4_u32, number(), 0..3_usize).prop_map(|(from, flow, unread, last, index)| {
            let delay = [Delay::Receipt, Delay::Messages, Delay::OtherMember][index];
            Control::Waiting(Waiting { from, flow: FlowId(flow), unread: FlowId(unread), last, delay })
        }),
        1 => (epoch(), 0..4_u32, 0..8_u64, 0..5_usize).prop_map(|(to, flow, last, index)| {
            let readers = [Readers::Advance, Readers::AwaitPayload, Readers::Idle, Readers::Stuck, Readers::StuckWithRoom][index];
            Control::Reading(Reading { to, flow: FlowId(flow), last, readers })
        }),
    ]
}

/// The control frames of flows and sessions.
fn common_control() -> impl Strategy<Value = Control<'static>> {
    let flow_ack = || {
        (
            flow(),
            number(),
            number(),
            number(),
            prop::bool::weighted(0.1),
        )
            .prop_map(|(flow, registration, upto, waiting, is_final)| FlowAck {
                flow,
                registration: Registration(registration),
                upto,
                waiting,
                is_final,
            })
    };
    let pull = || {
        let parts = (key(), number(), number(), any::<bool>());
        parts.prop_map(|(key, first, last, lacks_set)| Pull {
            key,
            first,
            last,
            lacks_set,
        })
    };
    let numbers = (number(), number(), number());
    let span = (number(), number()).prop_map(|(first, last)| Span { first, last });
    let beyond = proptest::collection::vec(span, 0..3);
    let digest = (key(), 0u32..4, numbers, beyond, claim(), forwarded_claims()).prop_map(
        |(key, version, (upto, aged, stability), beyond, claim, forwarded_claims)| FlowDigest {
            key,
            version,
            upto,
            aged,
            sack_ranges: beyond,
            stability,
            claim,
            forwarded_claims,
        },
    );
    let why = prop_oneof![
        Just(GoneReason::NotKept),
        Just(GoneReason::NotAddressed),
        Just(GoneReason::LeftOut)
    ];
    let flows = proptest::collection::vec(flow_ack(), 0..3);
    let received = || (number(), number()).prop_map(<[u64; 2]>::from);
    let known = proptest::option::of((epoch(), received()));
    let before = (epoch(), number()).prop_map(|(to, frames)| BeforeStop { to, frames });
    let before = proptest::option::of(before);
    prop_oneof![
        2 => (epoch(), (number(), number()), known, number()).prop_map(|(epoch, bytes, known, routes_over)| {
            let (window_bytes, payload_bytes) = bytes;
            Control::Hello(Hello { epoch, addr: addr(), window_bytes, payload_bytes, known, routes_over })
        }),
        2 => (epoch(), epoch(), received(), flows).prop_map(|(from, to, received, flows)| {
            Control::Acks(Acks { from, to, received, flows })
        }),
        2 => proptest::collection::vec(digest, 0..3).prop_map(Control::Digest),
        1 => pull().prop_map(Control::Pull),
        1 => (epoch(), epoch()).prop_map(|(from, to)| Control::Idle { from, to }),
        1 => (epoch(), before).prop_map(|(epoch, before)| Control::Stopping { epoch, before }),
        1 => (pull(), why).prop_map(|(pull, why)| Control::Gone(Gone { pull, why })),
    ]
}

/// A frame on the control stream.
fn control_frame() -> impl Strategy<Value = Bytes> {
    let news = proptest::collection::vec(any::<u8>(), 0..60);
    prop_oneof![
        8 => control().prop_map(|control| encode_control(&control)),
        1 => news.prop_map(|bytes| encode_control(&Control::Membership(&bytes))),
    ]
}

/// A frame with its stream: either of a kind that engines send, or random bytes.
pub(crate) fn frame() -> impl Strategy<Value = (StreamKind, Bytes)> {
    prop_oneof![
        6 => (data_frame(), any::<bool>()).prop_map(|(bytes, bulk)| {
            (if bulk { StreamKind::Bulk } else { StreamKind::Data }, bytes)
        }),
        3 => control_frame().prop_map(|bytes| (StreamKind::Control, bytes)),
        1 => (any::<bool>(), proptest::collection::vec(any::<u8>(), 0..60)).prop_map(
            |(control, bytes)| {
                (if control { StreamKind::Control } else { StreamKind::Data }, bytes.into())
            }
        ),
    ]
}
