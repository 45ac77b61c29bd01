//! Flows and calls beside a peer that has fallen silent.

use std::time::Duration;

use bytes::Bytes;

use crate::api::transfer::Renewal;
use crate::api::{CallKind, CallOptions, Payload, Pick, Target};
use crate::flow::LARGE_OPEN_MAX;
use crate::traces::net::Net;

#[test]
fn a_stuck_member_is_evicted_in_time_while_payloads_are_set_aside() {
    let mut net = Net::new();
    net.play("start 1; start 2; start 3; start 4; hold 2 r; hold 3 r; hold 4 r; run 2000; mute 4");
    let begins = |net: &mut Net| {
        let has_begun = net.play("large-evicting 200 1 r").contains("accepted");
        if has_begun {
            net.play("chunk 1 x; end 1 complete; run 5");
        }
        has_begun
    };
    assert!(begins(&mut net));
    net.play("run 250");
    assert!((0..LARGE_OPEN_MAX + 2).all(|_| begins(&mut net)));
    net.play("stop 3 r");
    let unread = (0..).take_while(|_| begins(&mut net)).count();
    assert!(unread <= LARGE_OPEN_MAX + 1, "{unread}");
    net.play("run 250");
    assert!(begins(&mut net));
}

#[test]
fn a_request_that_is_on_its_way_keeps_its_time_when_it_is_copied() {
    let mut net = Net::new();
    net.play("start 1; start 2; start 3; hold 2 r; hold 2 log; run 2000; late 1 2 1500");
    // Behind a frame of its own role, the request cannot overtake.
    net.play(&format!("tell 1 r {}", "x".repeat(60_000)));
    let timeout = Duration::from_secs(1);
    let options = CallOptions {
        is_idempotent: true,
        renewal: Renewal::of(timeout),
        ..CallOptions::default()
    };
    let target = Target::Any("r".parse().expect("a role"), Pick::RoundRobin);
    let payload = Payload::from(Bytes::from_static(b"a"));
    let now = net.schedule.now();
    let engine = net.engines.get_mut(&1).expect("it has started");
    let deadline = now + timeout;
    let called = engine.call(now, options, target, CallKind::Request, payload, deadline);
    called.expect("there is a holder");
    net.drain(1);
    let trace = net.play("hold 3 r; run 1600");
    assert!(trace.contains("3 gets"), "{trace}");
    assert!(!trace.contains("TimedOut"), "{trace}");
    let trace = net.play("reply 2 a b; run 10");
    assert!(trace.contains("1 has an answer of 2: Reply"), "{trace}");
}
