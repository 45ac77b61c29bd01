//! Large payloads: every reader that got the announcement gets the same chunks.

use bytes::Bytes;
use rolecast_protocol::{Batch, FlowId, LargeEnd};
use rolecast_simulator::check::{Broken, Observation, Violation, check};

use crate::checker::history::{
    INBOX, delivered, history, origin, position, range_gap, sent, timed,
};

const LARGE: FlowId = FlowId(1 << 31);

/// What announces the large payload, sent or delivered.
fn announcing(mut observation: Observation) -> Observation {
    let batch = match &mut observation {
        Observation::Sent(sending) => &mut sending.batch,
        Observation::Delivered(receiving) => &mut receiving.batch,
        other => panic!("{other:?} has no batch"),
    };
    *batch = Batch::single(Bytes::copy_from_slice(&LARGE.0.to_be_bytes()), None);
    observation
}

/// Moves a send or a delivery into the flow of the large payload.
fn chunk(mut observation: Observation) -> Observation {
    match &mut observation {
        Observation::Sent(sending) => sending.flow = LARGE,
        Observation::Delivered(receiving) => receiving.flow = LARGE,
        other => panic!("{other:?} is in no flow"),
    }
    observation
}

/// n0 announces a large payload, sends a part of it and crashes; what n1 and n2 have of its announcement is given, and only n1 has the part.
fn cut_short(announcement: &Observation) -> Result<(), Violation> {
    let mut all = history();
    all.truncate(position(&all, |_, o| matches!(o, Observation::Sent(_))));
    let flow = LARGE;
    let length = None;
    let inbox = INBOX;
    let origin = origin(0);
    let end = LargeEnd::CutShort;
    all.extend([
        (0, announcing(sent(1, &["a"]))),
        (0, Observation::Announced { flow, length }),
        (0, chunk(sent(1, &["a"]))),
        (0, Observation::Crashed),
        (1, announcement.clone()),
        (2, announcement.clone()),
        (1, chunk(delivered(1, &["a"]))),
        (
            1,
            Observation::LargeEnded {
                inbox,
                origin,
                flow,
                end,
            },
        ),
    ]);
    check(timed(all))
}

#[test]
fn a_large_payload_is_not_due_to_an_inbox_without_its_announcement() {
    assert_eq!(cut_short(&range_gap(1, 1)), Ok(()));
    match cut_short(&announcing(delivered(1, &["a"]))) {
        Err(Violation {
            broken: Broken::Agreement { message, .. },
            ..
        }) => assert_eq!(message.flow, LARGE),
        other => panic!("{other:?}"),
    }
}
