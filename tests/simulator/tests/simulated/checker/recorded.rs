//! Histories recorded from runs, altered at drawn places.

use bytes::Bytes;
use rolecast_protocol::{Batch, InboxId, Order};
use rolecast_sim::internal::{Purpose, Stream};
use rolecast_simulator::check::{Observation, Recorded, ReferenceModel};
use rolecast_simulator::{Scenario, run_recorded};

use crate::checker::history::{node, receiving};

/// A way to break a recorded run at the delivery with this index; `false` if it cannot be applied there.
type Alteration = fn(&mut Vec<Recorded>, usize, &mut Stream) -> bool;

/// The next delivery of the same flow into the same inbox.
fn follower(run: &[Recorded], index: usize) -> Option<usize> {
    let key = |recorded: &Recorded| match &recorded.observation {
        Observation::Delivered(r) => Some((recorded.process, r.inbox, r.origin, r.flow)),
        _ => None,
    };
    let wanted = key(&run[index]);
    (index + 1..run.len()).find(|&later| key(&run[later]) == wanted)
}

/// Whether a delivery is of a flow that is delivered in order.
fn is_ordered(run: &[Recorded], index: usize) -> bool {
    let Observation::Delivered(received) = &run[index].observation else {
        return false;
    };
    let sent = run[..index]
        .iter()
        .filter_map(|recorded| match &recorded.observation {
            Observation::Sent(sending) if sending.flow == received.flow => Some(sending),
            _ => None,
        });
    let mut sent = sent.filter(|sending| sending.batch == received.batch);
    sent.all(|sending| sending.mode.order != Order::Unordered)
}

const ALTERATIONS: [(&str, Alteration); 8] = [
    ("twice", |run, index, _| {
        run.insert(index + 1, run[index].clone());
        true
    }),
    ("left out", |run, index, _| {
        // What follows without order does not show that something is missing.
        let missed = follower(run, index).is_some() && is_ordered(run, index);
        if missed {
            run.remove(index);
        }
        missed
    }),
    ("swapped", |run, index, _| match follower(run, index) {
        Some(other) => {
            let later = run[other].observation.clone();
            run[other].observation = std::mem::replace(&mut run[index].observation, later);
            true
        }
        None => false,
    }),
    ("forged", |run, index, _| {
        let receiving = receiving(&mut run[index].observation);
        let forged = Batch::single(Bytes::from_static(b"forged"), None);
        receiving.batch = forged;
        true
    }),
    ("of another origin", |run, index, _| {
        receiving(&mut run[index].observation).origin.node = node(99);
        true
    }),
    ("of another incarnation", |run, index, _| {
        receiving(&mut run[index].observation).origin.epoch.0 += 1_000_000_000;
        true
    }),
    ("at another position", |run, index, stream| {
        receiving(&mut run[index].observation).first.0 += stream.between(1, 5);
        true
    }),
    ("in another inbox", |run, index, _| {
        receiving(&mut run[index].observation).inbox = InboxId(1_000_000);
        true
    }),
];

#[test]
fn recorded_runs_are_accepted_and_refused_once_altered() {
    let mut applied = [0; ALTERATIONS.len()];
    for seed in 1_000..1_025 {
        let scenario = Scenario::draw(seed, None);
        let check = |run: Vec<Recorded>| {
            let model = ReferenceModel::with_limits(&scenario.limits);
            model.with_core(&scenario).check(run)
        };
        let outcome = run_recorded(&scenario);
        assert_eq!(outcome.violation, None, "seed {seed}");
        let run = outcome.observations;
        assert_eq!(check(run.clone()), Ok(()), "seed {seed}");
        let deliveries: Vec<usize> = run
            .iter()
            .enumerate()
            .filter(|(_, r)| matches!(r.observation, Observation::Delivered(_)))
            .map(|(index, _)| index)
            .collect();
        if deliveries.is_empty() {
            continue;
        }
        let mut stream = Stream::new(seed, Purpose::Application, 7);
        for (number, (name, alter)) in ALTERATIONS.iter().enumerate() {
            let index = *stream.pick(&deliveries);
            let mut altered = run.clone();
            if alter(&mut altered, index, &mut stream) {
                applied[number] += 1;
                assert!(check(altered).is_err(), "seed {seed}: {name} at {index}");
            }
        }
    }
    assert!(applied.iter().all(|&times| times >= 5), "{applied:?}");
}
