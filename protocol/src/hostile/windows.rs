//! A peer that sends more than it may.

use bytes::Bytes;
use rolecast_membership::Epoch;

use crate::api::config::Limits;
use crate::api::mode::Dissemination;
use crate::api::{FlowId, Input, LinkId, Output, StreamKind};
use crate::hostile::{Linked, batch_frame, key, reason, resume};
use crate::wire::batch::Batch;
use crate::wire::strategies::{addr, id};
use crate::wire::{Control, DataHead, decode_control, encode_head};

#[test]
fn an_origin_that_ignores_the_window_loses_its_link_and_fills_no_inbox() {
    let limits = Limits {
        flow_window_bytes: 1_000,
        payload_bytes_max: 1_000,
        ..Limits::default()
    };
    let bytes_max = 5 * (limits.flow_window_bytes + (128 << 10) + 32);
    let mut linked = Linked::new(limits);
    let set = linked.set(FlowId(1), Dissemination::BestEffort);
    assert_eq!(linked.announce(&set), None);
    let mut delivered = 0;
    let closed = (1..10_000).find(|&first| {
        let batch = Batch::single(Bytes::from_static(&[7; 1_000]), None);
        let outputs = linked.hear(StreamKind::Data, batch_frame(set.key, first, &batch));
        delivered += outputs
            .iter()
            .filter(|output| matches!(output, Output::Deliver { .. }))
            .count();
        reason(&outputs).is_some()
    });
    let refused = closed.unwrap_or_else(|| panic!("{delivered} were delivered"));
    // What was refused comes again over the next link: before it were the destination set and the batches.
    let link = LinkId(2);
    let peer = id(2);
    let up = Input::LinkUp {
        link,
        peer,
        addr: addr(),
    };
    let outputs = linked.handle(linked.now, up);
    let known = outputs.iter().find_map(|output| match output {
        Output::Frame { head, .. } => match decode_control(head) {
            Some(Control::Hello(hello)) => hello.known,
            _ => None,
        },
        _ => None,
    });
    assert_eq!(known, Some((Epoch(1), [refused, 0])));
    let untaken = linked.engine.usage().untaken_bytes_max;
    assert!((4_000..=bytes_max).contains(&untaken), "{untaken} bytes");
}

#[test]
fn a_session_of_more_frames_than_there_can_be_costs_the_link() {
    let mut linked = Linked::new(Limits::default());
    assert_eq!(linked.say(StreamKind::Data, resume(1 << 62)), None);
    let skipped = DataHead::Skipped {
        count: 1 << 62,
        flows: Vec::new(),
    };
    let why = linked.say(StreamKind::Data, encode_head(&skipped));
    assert_eq!(why, Some("more frames than there can be"));
    // Its later frames are ignored.
    assert_eq!(linked.say(StreamKind::Data, resume(1)), None);
    assert_eq!(
        linked.announce(&linked.set(FlowId(1), Dissemination::Eager)),
        None
    );
    let batch = Batch::single(Bytes::from_static(b"x"), None);
    let outputs = linked.hear(StreamKind::Data, batch_frame(key(FlowId(1)), 1, &batch));
    assert!(outputs.is_empty(), "{outputs:?}");
}

#[test]
fn a_batch_is_retained_only_if_a_third_node_may_miss_it() {
    for (other, is_retained) in [(id(2), false), (id(3), true)] {
        let mut linked = Linked::new(Limits::default());
        let mut set = linked.set(FlowId(1), Dissemination::Digest);
        let mut member = set.members[0].clone();
        member.node = other;
        set.members.push(member);
        assert_eq!(linked.announce(&set), None);
        let batch = Batch::single(Bytes::from_static(b"mail"), None);
        let outputs = linked.hear(StreamKind::Data, batch_frame(set.key, 1, &batch));
        assert_eq!(super::deliveries(&outputs), 1);
        assert_eq!(linked.engine.usage().retained_bytes_max > 0, is_retained);
    }
}
