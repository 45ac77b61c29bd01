//! Frames that no honest peer sends, one by one.

use bytes::Bytes;
use rolecast_membership::{Epoch, Registration};

use crate::api::config::Limits;
use crate::api::headers::Headers;
use crate::api::mode::{Dissemination, Mode, Order};
use crate::api::{CallId, Event, FlowId, Input, LinkId, Output, StreamKind};
use crate::hostile::{Linked, batch_frame, deliveries, key, reason, resume, role, violations};
use crate::wire::batch::Batch;
use crate::wire::dest_set::{DestSet, LargeHead};
use crate::wire::relay::{Failed, RelayHead, Relayed, RouteFrame};
use crate::wire::strategies::{addr, id};
use crate::wire::terms::CallTerms;
use crate::wire::{Control, DataHead, Dep, Hello, SEQ_MAX, encode_control, encode_head};

impl Linked {
    /// As [`Linked::new`], with a flow of node 2 in this order.
    fn ordered(order: Order) -> Self {
        let mut peer = Linked::new(Limits::default());
        let mode = Mode {
            order,
            ..Dissemination::Digest.into()
        };
        let set = peer.set(FLOW, mode);
        assert_eq!(peer.announce(&set), None);
        peer
    }

    fn depend(&mut self, upto: u64) -> Option<&'static str> {
        let batch = Batch::single(Bytes::from_static(b"x"), None);
        let head = encode_head(&DataHead::Batch {
            key: key(FLOW),
            version: 1,
            first: 1,
            count: 1,
            stability: 0,
            deps: vec![Dep { source: 0, upto }],
            headers: String::new(),
            terms: None,
        });
        let (front, payload) = batch.parts();
        self.say(
            StreamKind::Data,
            [&head[..], front, payload].concat().into(),
        )
    }

    fn leave_out(&mut self, upto: u64) -> Option<&'static str> {
        let head = DataHead::LeftOut {
            flow: FLOW,
            registration: Registration(0),
            upto,
        };
        self.say(StreamKind::Data, encode_head(&head))
    }

    fn greet(&mut self, window_bytes: u64) -> Option<&'static str> {
        self.say(StreamKind::Control, hello(1, window_bytes))
    }

    fn relay(&mut self, stream: StreamKind, what: Relayed, body: &[u8]) -> Option<&'static str> {
        self.say(stream, relayed(what, body))
    }
}

fn hello(epoch: u64, window_bytes: u64) -> Bytes {
    encode_control(&Control::Hello(Hello {
        epoch: Epoch(epoch),
        addr: addr(),
        window_bytes,
        payload_bytes: 16 << 20,
        known: None,
        routes_over: 0,
    }))
}

/// Something that node 3 sends to the engine over node 2.
fn relayed(what: Relayed, body: &[u8]) -> Bytes {
    let head = RelayHead {
        hops: vec![id(3), id(2), id(1)],
        at: 2,
        incarnation: Epoch(1),
        what,
    };
    head.encode(body)
}

fn failed() -> Relayed {
    Relayed::Failed(Failed {
        to: id(4),
        route: 1,
        unreachable: None,
    })
}

/// The reason for which a link is closed, and a function that provokes it.
type Case = (&'static str, fn() -> Option<&'static str>);

#[test]
fn each_of_them_closes_the_link_for_its_own_reason() {
    for (expected, provoke) in flow_and_hello_cases().into_iter().chain(other_cases()) {
        assert_eq!(provoke(), Some(expected));
    }
}

fn flow_and_hello_cases() -> [Case; 8] {
    [
        ("a destination set with something behind it", || {
            let mut peer = Linked::new(Limits::default());
            let set = encode_head(&DataHead::DestSet(peer.set(FLOW, Dissemination::Eager)));
            peer.say(StreamKind::Data, [&set[..], b"x"].concat().into())
        }),
        ("a batch that depends on no flow that there is", || {
            Linked::ordered(Order::Causal).depend(1)
        }),
        (
            "a batch that depends on others, of a flow that does not",
            || Linked::ordered(Order::Fifo).depend(1),
        ),
        ("a flow that leaves something out and must not", || {
            Linked::ordered(Order::Unordered).leave_out(1)
        }),
        ("impossible messages that are left out", || {
            Linked::ordered(Order::Fifo).leave_out(SEQ_MAX + 1)
        }),
        ("a hello that allows no message", || {
            Linked::new(Limits::default()).greet(0)
        }),
        ("a hello over and over", || {
            let mut peer = Linked::new(Limits::default());
            (0..1_000).find_map(|_| peer.greet(1 << 20))
        }),
        ("a malformed batch", || {
            // Each request needs an answer, so a batch may hold only as many as a node can have pending.
            let mut peer = Linked::ordered(Order::Fifo);
            let mut batch = crate::wire::batch::BatchBuilder::new();
            (0..100_000).for_each(|call| batch.push(b"", Some(CallId(call + 1))));
            let batch = batch.take().expect("it has messages");
            peer.say(StreamKind::Data, batch_frame(key(FLOW), 1, &batch))
        }),
    ]
}

fn other_cases() -> [Case; 7] {
    [
        ("a session that resumes at an impossible frame", || {
            Linked::new(Limits::default()).say(StreamKind::Data, resume((1 << 62) + 1))
        }),
        ("an impossible number of skipped frames", || {
            let count = (1 << 62) + 1;
            let flows = Vec::new();
            let head = encode_head(&DataHead::Skipped { count, flows });
            Linked::new(Limits::default()).say(StreamKind::Data, head)
        }),
        ("a failure with something behind it", || {
            Linked::new(Limits::default()).relay(StreamKind::Data, failed(), b"x")
        }),
        ("a relayed datagram that is longer than one", || {
            let mut peer = Linked::new(Limits::default());
            peer.relay(StreamKind::Data, Relayed::Datagram, &[7; 1_201])
        }),
        ("a relayed frame on the wrong stream", || {
            Linked::new(Limits::default()).relay(StreamKind::Bulk, Relayed::Datagram, b"x")
        }),
        (
            "a large payload whose chunks are not in order, or wait to be safe",
            || {
                let mut peer = Linked::new(Limits::default());
                let flow = FlowId::large(1).expect("few");
                let large = Some(LargeHead {
                    length: None,
                    oldest: flow,
                });
                let mode = Mode {
                    order: Order::Unordered,
                    ..Dissemination::Digest.into()
                };
                let set = peer.set(flow, mode);
                peer.announce(&DestSet { large, ..set })
            },
        ),
        ("it calls and does not acknowledge the answers", || {
            let limits = Limits {
                session_bytes_max: 1_000,
                ..Limits::default()
            };
            let mut peer = Linked::new(limits);
            (1..1_000).find_map(|call| {
                let role = "no:such:role".parse().expect("a role");
                let wants_reply = true;
                let head = DataHead::Call {
                    call,
                    role,
                    wants_reply,
                    headers: Headers::new(),
                    terms: CallTerms::default(),
                };
                peer.say(StreamKind::Data, encode_head(&head))
            })
        }),
    ]
}

/// A violation on a route counts against the source: the source is cut off, and the relaying node is not.
#[test]
fn a_hello_of_another_incarnation_than_its_route_is_counted_against_its_source() {
    let mut peer = Linked::new(Limits::default());
    peer.introduce(3, 1);
    let frame = Relayed::Frame(RouteFrame {
        stream_kind: StreamKind::Control,
        route: 1,
        answers: 0,
        number: 0,
        ahead: 0,
    });
    let outputs = peer.hear(StreamKind::Data, relayed(frame, &hello(2, 1)));
    let words = "a hello of another incarnation than that of its route";
    assert_eq!(violations(&outputs, id(3)), [words]);
    assert_eq!((reason(&outputs), deliveries(&outputs)), (None, 0));
}

/// Such a session would replace that of the real incarnation, whose frames would then be ignored.
#[test]
fn a_session_of_another_incarnation_than_its_route_is_refused() {
    let mut peer = Linked::new(Limits::default());
    peer.introduce(3, 1);
    let frame = |stream_kind, number| {
        Relayed::Frame(RouteFrame {
            stream_kind,
            route: 1,
            answers: 0,
            number,
            ahead: 0,
        })
    };
    peer.hear(
        StreamKind::Data,
        relayed(frame(StreamKind::Control, 0), &hello(1, 1)),
    );
    let resume = encode_head(&DataHead::Resume {
        from: Epoch(u64::MAX),
        to: Epoch(1),
        first: 1,
        generation: 1,
    });
    let outputs = peer.hear(
        StreamKind::Data,
        relayed(frame(StreamKind::Data, 0), &resume),
    );
    let words = "a session of another incarnation than that of its route";
    assert_eq!(violations(&outputs, id(3)), [words]);
}

#[test]
fn a_link_to_a_node_with_the_same_key_is_closed() {
    let mut peer = Linked::new(Limits::default());
    let link = LinkId(9);
    let own = id(1);
    let addr = addr();
    let up = Input::LinkUp {
        link,
        peer: own,
        addr,
    };
    let outputs = peer.handle(peer.now, up);
    let words = "this node itself, or another with its key";
    assert_eq!(reason(&outputs), Some(words));
    assert_eq!(peer.engine.holders(&role()), [id(1)]);
}

#[test]
fn a_peer_with_a_lower_payload_limit_is_reported() {
    for (payload_bytes_max, named) in [(32 << 20, true), (16 << 20, false)] {
        let limits = Limits {
            payload_bytes_max,
            ..Limits::default()
        };
        let outputs = Linked::new(limits).hear(StreamKind::Control, hello(1, 1 << 20));
        let is_named = |output: &Output| match output {
            Output::Event(Event::SmallPayloads { peer, bytes_max }) => {
                (*peer, *bytes_max) == (id(2), 16 << 20)
            }
            _ => false,
        };
        assert_eq!(outputs.iter().any(is_named), named, "{outputs:?}");
    }
}

const FLOW: FlowId = FlowId(1);
