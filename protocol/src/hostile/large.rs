//! Protocol violations in large payloads.

use bytes::Bytes;
use rolecast_membership::Time;

use crate::api::config::Limits;
use crate::api::mode::Dissemination;
use crate::api::{Delivery, FlowId, Input, LargeEnd, Output, StreamKind};
use crate::hostile::{Linked, batch_frame, key};
use crate::link::stream::StreamName;
use crate::wire::batch::{Batch, Note};
use crate::wire::dest_set::{DestEvicted, DestMember, DestSet, LargeHead};
use crate::wire::{DataHead, FlowKey, encode_head};

/// Frames of node 2 for a large payload announced with four bytes, sent to an engine that takes up to eight.
struct Liar {
    linked: Linked,
    set: DestSet,
}

impl Liar {
    fn new() -> Self {
        let limits = Limits {
            large_bytes_max: 8,
            ..Limits::default()
        };
        let linked = Linked::new(limits);
        let flow = FlowId::large(5).expect("few");
        let large = Some(LargeHead {
            length: Some(4),
            oldest: flow,
        });
        let set = linked.set(flow, Dissemination::BestEffort);
        let set = DestSet { large, ..set };
        Liar { linked, set }
    }

    fn say(&mut self, stream_kind: StreamKind, bytes: Bytes) -> Option<&'static str> {
        self.linked.say(stream_kind, bytes)
    }

    fn announce(&mut self, set: &DestSet) -> Option<&'static str> {
        self.say(
            StreamKind::Bulk,
            encode_head(&DataHead::DestSet(set.clone())),
        )
    }

    fn announce_as(&mut self, length: Option<u64>, oldest: u32) -> Option<&'static str> {
        let oldest = FlowId(oldest);
        let large = Some(LargeHead { length, oldest });
        let set = self.set.clone();
        self.announce(&DestSet { large, ..set })
    }

    fn batch(&mut self, flow: FlowId, first: u64, batch: &Batch) -> Option<&'static str> {
        let stream_kind = StreamName::of_flow(flow).stream_kind();
        self.say(stream_kind, batch_frame(key(flow), first, batch))
    }

    fn chunk(&mut self, first: u64, chunk: &'static [u8]) -> Option<&'static str> {
        let flow = self.set.key.flow;
        self.batch(flow, first, &Batch::single(Bytes::from_static(chunk), None))
    }
}

#[test]
fn an_invalid_large_payload_closes_the_link() {
    type Lie = fn(&mut Liar) -> Option<&'static str>;
    let lies: [(&str, Lie); 10] = [
        ("an impossible length", |liar| {
            liar.announce_as(Some(1 << 63), FlowId::LARGE_FIRST.0)
        }),
        ("an impossible number", |liar| {
            liar.announce_as(Some(4), liar.set.key.flow.0 + 1)
        }),
        ("an impossible number", |liar| liar.announce_as(Some(4), 1)),
        ("nothing is said", |liar| {
            let large = None;
            let set = liar.set.clone();
            liar.announce(&DestSet { large, ..set })
        }),
        ("another length", |liar| {
            let set = liar.set.clone();
            assert_eq!(liar.announce(&set), None);
            liar.announce_as(Some(3), set.key.flow.0)
        }),
        ("the wrong stream", |liar| {
            let set = DataHead::DestSet(liar.set.clone());
            liar.say(StreamKind::Data, encode_head(&set))
        }),
        ("more of a large payload than was announced", |liar| {
            let set = liar.set.clone();
            assert_eq!(liar.announce(&set), None);
            assert_eq!(liar.chunk(1, b"abc"), None);
            liar.chunk(2, b"de")
        }),
        ("something other than a chunk", |liar| {
            let set = liar.set.clone();
            assert_eq!(liar.announce(&set), None);
            let question = Batch::single(Bytes::new(), Some(crate::api::CallId(1)));
            liar.batch(set.key.flow, 1, &question)
        }),
        ("something other than a chunk", |liar| {
            let set = liar.set.clone();
            assert_eq!(liar.announce(&set), None);
            let flow = set.key.flow;
            let length = None;
            liar.batch(flow, 1, &Batch::note(Note::Large { flow, length }))
        }),
        ("in another flow", |liar| {
            let flow = FlowId(1);
            let key = FlowKey {
                flow,
                ..liar.set.key
            };
            let large = None;
            let set = liar.set.clone();
            let head = DataHead::DestSet(DestSet { key, large, ..set });
            assert_eq!(liar.say(StreamKind::Data, encode_head(&head)), None);
            liar.batch(flow, 1, &Batch::note(Note::End { complete: true }))
        }),
    ];
    for (words, lie) in lies {
        let what = lie(&mut Liar::new());
        assert!(
            what.is_some_and(|what| what.contains(words)),
            "{words}: {what:?}"
        );
    }
}

#[test]
fn chunks_of_unknown_and_oversized_payloads_are_dropped() {
    let mut liar = Liar::new();
    assert_eq!(liar.chunk(1, b"abc"), None);
    assert_eq!(liar.announce_as(Some(1 << 60), liar.set.key.flow.0), None);
    for first in 1..100 {
        assert_eq!(liar.chunk(first, &[0; 1_000]), None);
    }
    let usage = liar.linked.engine.usage();
    assert_eq!(
        (usage.untaken_bytes_max, usage.early_bytes_max),
        (0, 0),
        "nothing is kept"
    );
    assert_eq!(usage.retained_bytes_max, 0);
}

/// The record of finished payloads is bounded, so its ranges may cover a payload that is still open.
#[test]
fn an_open_payload_stays_open_however_many_others_finish() {
    let mut linked = Linked::new(Limits::default());
    let oldest = FlowId::large(0).expect("the first one");
    let set = |linked: &Linked, number| {
        let flow = FlowId::large(number).expect("few");
        let length = None;
        DestSet {
            large: Some(LargeHead { length, oldest }),
            ..linked.set(flow, Dissemination::BestEffort)
        }
    };
    let open = set(&linked, 0);
    assert_eq!(linked.announce(&open), None);
    // Between each two of them is one to another role.
    for number in (2..2_200).step_by(2) {
        let set = set(&linked, number);
        assert_eq!(linked.announce(&set), None);
        let end = Batch::note(Note::End { complete: true });
        linked.hear(StreamKind::Bulk, batch_frame(set.key, 1, &end));
    }
    for seconds in 1..8 {
        linked.handle(Time::from_millis(1_000 * seconds), Input::Timeout);
    }
    let DestMember {
        node,
        epoch,
        registration,
        ..
    } = open.members[0].clone();
    let evicted = DestEvicted {
        node,
        epoch,
        registration,
        start: 1,
        upto: 0,
        lags: None,
    };
    let without = DestSet {
        version: 2,
        members: Vec::new(),
        evicted: vec![evicted],
        ..open
    };
    let outputs = linked.hear(StreamKind::Bulk, encode_head(&DataHead::DestSet(without)));
    let is_told = |output: &Output| {
        let Output::Deliver { delivery, .. } = output else {
            return false;
        };
        matches!(
            delivery,
            Delivery::LargeEnd {
                end: LargeEnd::Lagged,
                ..
            }
        )
    };
    assert!(outputs.iter().any(is_told), "{outputs:?}");
}
