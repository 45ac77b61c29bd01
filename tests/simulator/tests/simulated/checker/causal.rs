//! Causal order: a reply is delivered after its cause and, after a gap, at least after the dependencies that it names itself.

use std::sync::Arc;

use rolecast_membership::{Epoch, Registration};
use rolecast_protocol::{Dissemination, Mode, Order};
use rolecast_simulator::check::{Broken, Holder, Observation, Recorded, ReferenceModel, Sending};

use crate::checker::history::{
    INBOX, delivered, history, origin, position, range_gap, receiving, role, sent, timed,
};

/// One message to all three, in causal order.
fn says(seq: u64, word: &'static str) -> Observation {
    let Observation::Sent(sending) = sent(seq, &[word]) else {
        unreachable!("it was just sent");
    };
    let holders: Arc<[Holder]> = [0, 1, 2]
        .map(|number| Holder {
            node: origin(number).node,
            epoch: Epoch(1),
            registration: Registration(2),
        })
        .into();
    Observation::Sent(Sending {
        mode: Mode {
            order: Order::Causal,
            ..Dissemination::Digest.into()
        },
        members: 3,
        holders,
        ..sending
    })
}

/// The delivery of a one-word message that the node `from` has sent.
fn hears(from: u32, seq: u64, word: &'static str) -> Observation {
    let mut heard = delivered(seq, &[word]);
    receiving(&mut heard).origin = origin(from);
    heard
}

/// The verdict when n1 sends, n0 replies, and these observations follow.
fn judged(then: impl IntoIterator<Item = (u32, Observation)>) -> Option<Broken> {
    let mut all = history();
    all.truncate(position(&all, |_, o| matches!(o, Observation::Sent(_))));
    let took_up = Observation::TookUp {
        inbox: INBOX,
        role: role(),
        registration: Registration(2),
    };
    all.push((0, took_up));
    all.extend([
        (1, says(1, "question")),
        (0, hears(1, 1, "question")),
        (0, says(1, "answer")),
    ]);
    all.extend(then);
    let mut model = ReferenceModel::new();
    let mut observed = timed(all).into_iter().map(|recorded| {
        let Recorded {
            at,
            process,
            observation,
        } = recorded;
        model.observe(at, process, observation)
    });
    observed.find_map(|observed| Some(observed.err()?.broken))
}

#[test]
fn a_reply_is_delivered_after_its_cause() {
    let cause = || (2, hears(1, 1, "question"));
    let answer = || (2, hears(0, 1, "answer"));
    assert_eq!(judged([cause(), answer()]), None);
    assert!(matches!(judged([answer()]), Some(Broken::Causality { .. })));
}

#[test]
fn after_a_gap_a_message_waits_for_what_it_names_itself() {
    let lost = || [(0, Observation::Crashed), (2, range_gap(1, 1))];
    // Only the lost reply named the dependency on n1's message.
    let also = (0, says(2, "and another one"));
    let comes = || (2, hears(0, 2, "and another one"));
    let all = [also].into_iter().chain(lost()).chain([comes()]);
    assert_eq!(judged(all), None);
    // n1 has sent a second message since.
    let again = [
        (1, says(2, "why?")),
        (0, hears(1, 2, "why?")),
        (0, says(2, "and another one")),
    ];
    let all = again.into_iter().chain(lost()).chain([comes()]);
    assert!(matches!(judged(all), Some(Broken::Causality { .. })));
}
