//! Who gets bundles, which ones are accepted, and what waits behind them.

use bytes::Bytes;
use rolecast_membership::{May, Record, Time};

use crate::api::config::Limits;
use crate::api::error::CallError;
use crate::api::{Answer, CallId, CallKind, CallOptions, Event, Input, Output, StreamKind, Target};
use crate::hostile::strangers::identity;
use crate::hostile::{Linked, deliveries, role};
use crate::wire::bundle::{self, Entry};
use crate::wire::strategies::id;
use crate::wire::terms::CallTerms;
use crate::wire::{DataHead, decode_data, encode_head};

/// An engine whose linked peer is a member.
fn with_member(limits: Limits) -> Linked {
    let mut peer = Linked::new(limits);
    peer.introduce_record(Record::new(identity(2, 1)));
    peer
}

/// Makes requests to node 2 in one turn, and returns the data frames.
fn request(peer: &mut Linked, count: usize) -> Vec<(DataHead, Bytes)> {
    for _ in 0..count {
        let target = Target::Node(id(2), role());
        let payload = Bytes::from_static(&[7; 100]);
        let call = peer.engine.call(
            Time::ZERO,
            CallOptions::default(),
            target,
            CallKind::Request,
            payload.into(),
            DEADLINE,
        );
        call.expect("node 2 is a member");
    }
    data_frames(std::iter::from_fn(|| peer.engine.poll_output()))
}

fn data_frames(outputs: impl Iterator<Item = Output>) -> Vec<(DataHead, Bytes)> {
    let frames = outputs.filter_map(|output| match output {
        Output::Frame {
            stream_kind: StreamKind::Data,
            head,
            body,
            ..
        } => decode_data(&[head, body].concat().into()),
        _ => None,
    });
    frames.collect()
}

/// How many calls each frame has that has any.
fn calls_in(frames: &[(DataHead, Bytes)]) -> Vec<usize> {
    let calls = frames.iter().filter_map(|(head, body)| match head {
        DataHead::Call { .. } => Some(1),
        DataHead::Calls { .. } => Some(bundle::entries(body, head.has_terms()).count()),
        _ => None,
    });
    calls.collect()
}

fn bundle_of(count: u64, headers: &[u8]) -> Bytes {
    let head = DataHead::Calls {
        role: role(),
        wants_reply: true,
    };
    let mut frame = encode_head(&head).to_vec();
    for call in 1..=count {
        let payload = &[7; 100];
        Entry {
            call,
            terms: Some(CallTerms::default()),
            headers,
            payload,
        }
        .write(&mut frame);
    }
    frame.into()
}

#[test]
fn the_first_call_of_a_turn_leaves_alone_and_the_others_together() {
    let mut peer = with_member(Limits::default());
    assert_eq!(calls_in(&request(&mut peer, 1)), [1]);
    assert_eq!(calls_in(&request(&mut peer, 100)), [1, 79, 20]);
}

#[test]
fn calls_behind_a_full_link_end_as_not_sent_unless_they_are_in_a_bundle() {
    let limits = Limits {
        link_bytes_max: 10_000,
        ..Limits::default()
    };
    let mut peer = with_member(limits);
    let sent: usize = calls_in(&request(&mut peer, 190)).iter().sum();
    assert_eq!(sent, 128);
    let outputs = peer.handle(DEADLINE, Input::Timeout);
    let not_sent = outputs.iter().filter(|output| {
        matches!(
            output,
            Output::Event(Event::Answered {
                answer: Answer::NotSent,
                ..
            })
        )
    });
    assert_eq!(not_sent.count(), 190 - sent);
}

#[test]
fn cancelling_one_call_of_a_waiting_bundle_keeps_the_others() {
    let limits = Limits {
        link_bytes_max: 100,
        ..Limits::default()
    };
    let write = |peer: &mut Linked| {
        let written = Input::Written {
            link: peer.link,
            stream_kind: StreamKind::Data,
            bytes: 1_000,
        };
        data_frames(peer.handle(Time::ZERO, written).into_iter())
    };
    let mut peer = with_member(limits);
    request(&mut peer, 1);
    while !write(&mut peer).is_empty() {}
    assert_eq!(calls_in(&request(&mut peer, 5)), [1]);
    peer.engine.cancel(Time::ZERO, CallId(5));
    assert_eq!(calls_in(&write(&mut peer)), [4]);
}

#[test]
fn a_full_line_refuses_only_the_requests_to_its_own_role() {
    let limits = Limits {
        session_bytes_max: 25_000,
        ..Limits::default()
    };
    let mut peer = with_member(limits);
    request(&mut peer, 192 + 250);
    let mut call = |role| {
        let target = Target::Node(id(2), role);
        let payload = Bytes::from_static(&[7; 100]);
        (peer.engine).call(
            Time::ZERO,
            CallOptions::default(),
            target,
            CallKind::Request,
            payload.into(),
            DEADLINE,
        )
    };
    assert_eq!(call(role()), Err(CallError::Full));
    assert!(call("other".parse().expect("a role")).is_ok());
}

#[test]
fn a_bundle_is_checked_like_a_call() {
    let say = |frame| Linked::new(Limits::default()).say(StreamKind::Data, frame);
    let mut peer = Linked::new(Limits::default());
    assert_eq!(
        deliveries(&peer.hear(StreamKind::Data, bundle_of(3, b"a:1\n"))),
        3
    );
    assert_eq!(say(bundle_of(200, b"")), Some("a bundle that is too long"));
    assert_eq!(
        say(bundle_of(1, b"").slice(..50)),
        Some("a malformed bundle")
    );
    assert_eq!(say(bundle_of(1, b"no colon")), Some("malformed headers"));
    peer.engine.certify(id(2), May::nothing());
    assert_eq!(
        peer.say(StreamKind::Data, bundle_of(3, b"")),
        Some("a message for a role that its certificate does not allow")
    );
}

const DEADLINE: Time = Time::from_millis(20);
