//! No member lags or is evicted while there is room for it, in the flow's window and in every session with it.

use std::sync::Arc;

use rolecast_protocol::{CallKind, Event, FlowId, Limits, Seq};
use rolecast_simulator::check::{Broken, Observation, ReferenceModel, Sending};

use crate::checker::history::{
    CALL, FLOW, INBOX, asks, batch, history, node, position, replies, sent, timed,
};

/// The largest overhead of a batch or a call.
const WORDS_BYTES: usize = 1 << 10;
const OTHER: FlowId = FlowId(2);

fn sending(first: u64, payloads: &[&'static str]) -> Sending {
    match sent(first, payloads) {
        Observation::Sent(sending) => sending,
        other => unreachable!("{other:?} was sent"),
    }
}

/// Messages to n1 and n2, of another flow.
fn elsewhere(payloads: &[&'static str]) -> Observation {
    let flow = OTHER;
    Observation::Sent(Sending {
        flow,
        ..sending(1, payloads)
    })
}

/// A multicast in the flow `OTHER`, addressed only to n1.
fn to_another(payloads: &[&'static str]) -> Observation {
    let sending = sending(1, payloads);
    let holders = Arc::new([sending.holders[0]]);
    Observation::Sent(Sending {
        flow: OTHER,
        members: 1,
        holders,
        ..sending
    })
}

fn lags(upto: u64) -> Observation {
    Observation::Told(Event::Lags {
        flow: FLOW,
        node: node(2),
        after: Seq(0),
        upto: Seq(upto),
    })
}

/// What is counted for messages that were sent together.
fn bytes(payloads: &[&'static str]) -> usize {
    batch(payloads).cost_bytes() + WORDS_BYTES
}

/// The verdict when n2 lags behind n0, which sent it "a", after some other traffic, with this much room in a flow and in a session.
fn lagging(
    before: impl IntoIterator<Item = (u32, Observation)>,
    flow_window_bytes: usize,
    session_bytes_max: usize,
) -> Option<&'static str> {
    let mut all = history();
    all.truncate(position(&all, |_, o| matches!(o, Observation::Sent(_))));
    all.push((0, Observation::KeepsLast { flow: FLOW }));
    all.extend(before);
    all.extend([(0, sent(1, &["a"])), (0, lags(1))]);
    let limits = Limits {
        flow_window_bytes,
        session_bytes_max,
        ..Limits::default()
    };
    let mut model = ReferenceModel::with_limits(&limits);
    let mut broken = timed(all).into_iter().filter_map(|recorded| {
        let observed = model.observe(recorded.at, recorded.process, recorded.observation);
        observed.err().map(|violation| violation.broken)
    });
    match broken.next()? {
        Broken::EvictedWrongly { what, .. } => Some(what),
        other => panic!("{other:?}"),
    }
}

const AMPLE: usize = 1 << 20;
const OPEN: Option<&str> = Some("its window is open");

#[test]
fn a_member_lags_as_soon_as_the_window_is_full_and_no_sooner() {
    let used = batch(&["a"]).cost_bytes();
    assert_eq!(lagging([], used, AMPLE), None);
    assert_eq!(lagging([], used + 1, AMPLE), OPEN);
}

#[test]
fn other_traffic_to_a_member_may_fill_the_same_session() {
    let used = bytes(&["a"]) + bytes(&["b", "c"]);
    for from in [0, 1] {
        let other = || [(from, elsewhere(&["b", "c"]))];
        assert_eq!(lagging(other(), AMPLE, used - 1), None, "by n{from}");
        assert_eq!(lagging(other(), AMPLE, used), OPEN, "by n{from}");
    }
    let other = [(0, to_another(&["b", "c"]))];
    assert_eq!(lagging(other, AMPLE, used - 1), OPEN, "not to n2");
}

#[test]
fn calls_and_answers_count_as_in_flight() {
    let asked = || [(0, asks(CALL, CallKind::Request))];
    let used = bytes(&["a"]) + b"question".len() + WORDS_BYTES;
    assert_eq!(lagging(asked(), AMPLE, used - 1), None);
    assert_eq!(lagging(asked(), AMPLE, used), OPEN);
    let answered = || asked().into_iter().chain([(1, replies(Ok("answer")))]);
    let used = used + b"answer".len() + WORDS_BYTES;
    assert_eq!(lagging(answered(), AMPLE, used - 1), None);
    assert_eq!(lagging(answered(), AMPLE, used), OPEN);
}

#[test]
fn earlier_messages_count_as_in_flight_if_the_member_asked_for_a_replay() {
    let inbox = INBOX;
    let messages = 2;
    let before = || {
        let sending = sending(1, &["b", "c"]);
        let holders = Arc::new([sending.holders[0]]);
        let sent = Observation::Sent(Sending {
            flow: OTHER,
            members: 1,
            holders,
            ..sending
        });
        [(0, sent), (2, Observation::AsksForPast { inbox, messages })]
    };
    let used = bytes(&["a"]) + bytes(&["b", "c"]);
    assert_eq!(lagging(before(), AMPLE, used - 1), None);
    assert_eq!(lagging(before(), AMPLE, used), OPEN);
}

#[test]
fn a_member_that_was_sent_nothing_lags_only_if_its_session_is_full() {
    let early = |max: usize| {
        let mut all = history();
        all.truncate(position(&all, |_, o| matches!(o, Observation::Sent(_))));
        all.push((0, Observation::KeepsLast { flow: FLOW }));
        all.push((0, elsewhere(&["b"])));
        all.push((0, lags(0)));
        let limits = Limits {
            session_bytes_max: max,
            ..Limits::default()
        };
        let mut model = ReferenceModel::with_limits(&limits);
        let observed = timed(all)
            .into_iter()
            .map(|recorded| model.observe(recorded.at, recorded.process, recorded.observation));
        observed.collect::<Result<Vec<_>, _>>().is_ok()
    };
    let used = bytes(&["b"]);
    assert!(early(used - 1));
    assert!(!early(used));
}
