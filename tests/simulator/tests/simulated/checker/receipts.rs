//! What senders are told of their flows, and how much may be in flight.

use std::sync::Arc;

use rolecast_protocol::{Event, Limits, Seq};
use rolecast_simulator::check::{Broken, Observation, Recorded, ReferenceModel, Sending};

use crate::checker::history::{FLOW, history, node, position, refused, sent, settled, timed};

#[test]
fn receipts_say_what_is() {
    refused(
        |h| {
            let index = position(h, |p, o| {
                p == 2 && matches!(o, Observation::Consumed { .. })
            });
            h.remove(index);
        },
        |b| matches!(b, Broken::SettledEarly { .. }),
    );
    refused(
        |h| h.push((0, settled(4))),
        |b| matches!(b, Broken::ReceiptWrong { .. }),
    );
    refused(
        |h| h.retain(|(_, o)| !matches!(o, Observation::Told(Event::Settled { .. }))),
        |b| matches!(b, Broken::NeverSettled { .. }),
    );
    // Nothing happened to n2.
    let lost = Event::Lost {
        flow: FLOW,
        node: node(2),
        after: Seq(2),
        upto: Seq(3),
    };
    refused(
        |h| h.push((0, Observation::Told(lost))),
        |b| matches!(b, Broken::NeverLost { .. }),
    );
    for (first, payloads) in [(5, ["d"]), (3, ["d"]), (0, ["d"])] {
        refused(
            |h| h.push((0, sent(first, &payloads))),
            |b| matches!(b, Broken::Misnumbered { .. }),
        );
    }
}

/// The verdict on a history in which `window` bytes of a flow may be in flight.
fn within(window: usize, history: Vec<(u32, Observation)>) -> Option<Broken> {
    let mut model = ReferenceModel::with_limits(&Limits {
        flow_window_bytes: window,
        ..Limits::default()
    });
    timed(history).into_iter().find_map(|recorded| {
        let Recorded {
            at,
            process,
            observation,
        } = recorded;
        let refused = model.observe(at, process, observation).err();
        refused.map(|violation| violation.broken)
    })
}

#[test]
fn a_window_that_is_full_takes_nothing_more() {
    assert_eq!(within(5, history()), None);
    assert!(matches!(
        within(4, history()),
        Some(Broken::Bound {
            used: 4,
            limit: 4,
            ..
        })
    ));
}

/// It is settled only once everything before it is.
#[test]
fn a_batch_with_an_empty_destination_set_takes_up_no_window() {
    let Observation::Sent(sending) = sent(3, &["more than there is room for"]) else {
        unreachable!("it is sent");
    };
    let to_no_holder = Sending {
        members: 0,
        holders: Arc::new([]),
        ..sending
    };
    let mut history = history();
    let second = position(
        &history,
        |_, o| matches!(o, Observation::Sent(sending) if sending.first == Seq(3)),
    );
    history.truncate(second);
    history.push((0, Observation::Sent(to_no_holder)));
    history.push((0, sent(4, &["d"])));
    assert_eq!(within(5, history), None);
}
