//! Senders that are cut off together with some of their receivers: the other receivers are told what became of their messages.

use rolecast_membership::Profile;
use rolecast_protocol::{Dissemination, Gap, Limits, Mode};
use rolecast_sim::secs;
use rolecast_simulator::check::{Observation, ProcessId};
use rolecast_simulator::plan::{Breakage, CutShape, Fault, Manner, Span};
use rolecast_simulator::workload::{Ask, Operation};
use rolecast_simulator::{Family, Outcome, Scenario, replay, run_recorded};

use crate::check;

const CUT_AT_US: u64 = 10_000_000;

/// Node 0 sends twenty messages a second to all others, and is cut off from all but node 1 for so long.
fn cut_off(seed: u64, mode: Mode, for_us: u64) -> Scenario {
    let idle = Family::named("idle").expect("there is one");
    let mut scenario = Scenario::draw_from(idle, seed, Some(5));
    scenario.profile = Profile::Local;
    scenario.limits = Limits::default();
    // So that processes have the numbers of their places.
    scenario.starts_us = (0..5).map(Some).collect();
    let edges = (0..2).flat_map(|a| (2..5).flat_map(move |b| [(a, b), (b, a)]));
    let span = Span {
        after_us: 0,
        for_us,
        edges: edges.collect(),
    };
    scenario.plan.faults = vec![Fault {
        id: 0,
        at_us: CUT_AT_US,
        what: Breakage::Cut {
            shape: CutShape::Complete,
            manner: Manner::Drop,
            spans: vec![span],
        },
    }];
    let workload = &mut scenario.workload;
    workload.roles = 1;
    workload.held = (0..5).map(|node| vec![0; usize::from(node > 0)]).collect();
    workload.evict_after_us = Vec::new();
    workload.keep_last_keys = Vec::new();
    workload.replays = Vec::new();
    workload.sites = Vec::new();
    let multicast = |id: u32| Operation {
        id,
        at_us: CUT_AT_US - 1_000_000 + u64::from(id) * 50_000,
        node: 0,
        ask: Ask::Multicast {
            role: 0,
            mode,
            count: 1,
            bytes: 64,
        },
    };
    workload.operations = (0..400).map(multicast).collect();
    scenario
}

fn run_and_hold(scenario: &Scenario) -> Outcome {
    let outcome = run_recorded(scenario);
    if let Some(violation) = &outcome.violation {
        panic!("{violation}\nreplay: {}", replay::command(scenario));
    }
    outcome
}

/// How often one of these nodes observed such a thing.
fn count(outcome: &Outcome, nodes: &[u32], is_it: impl Fn(&Observation) -> bool) -> usize {
    let of_them = |process: ProcessId| nodes.contains(&process.0);
    let observed = outcome.observations.iter();
    observed
        .filter(|recorded| of_them(recorded.process) && is_it(&recorded.observation))
        .count()
}

#[test]
fn what_a_sender_sent_that_died_inside_a_partition_is_a_gap_outside() {
    let modes = [
        Dissemination::Digest,
        Dissemination::Eager,
        Dissemination::Gossip { fanout: 2 },
    ];
    // The second cut lasts for longer than flows of dead senders are remembered.
    for (seed, for_us) in [(1, 20_000_000), (2, 20_000_000), (3, 150_000_000)] {
        for mode in modes {
            let mut scenario = cut_off(seed, mode.into(), for_us);
            scenario.plan.faults.push(Fault {
                id: 1,
                // By then it has long gone on without those that it cannot reach.
                at_us: CUT_AT_US + 15_000_000,
                what: Breakage::Crash {
                    node: 0,
                    restart: None,
                },
            });
            let outcome = run_and_hold(&scenario);
            let lost = |gap: &Gap| matches!(gap, Gap::Range { .. });
            let gap = |o: &Observation| matches!(o, Observation::Gapped { gap, .. } if lost(gap));
            for node in 2..5 {
                let gaps = count(&outcome, &[node], gap);
                assert!(gaps > 0, "node {node}, {mode:?}, {for_us}");
            }
        }
    }
}

#[test]
fn an_inbox_is_told_that_a_sender_went_on_without_it() {
    for seed in 1..4 {
        let scenario = cut_off(seed, Mode::default(), 12_000_000);
        let outcome = run_and_hold(&scenario);
        let started = |o: &Observation| matches!(o, Observation::Begun { started, .. } if started.first.0 > 100);
        assert_eq!(count(&outcome, &[2, 3, 4], started), 3, "seed {seed}");
    }
}

/// Scenarios in which something was once lost in silence, as replay lines.
const ONCE_SILENT: [&str; 3] = [
    // A sender died in a partition, after it had gone on without a holder.
    "v1:eNptU9uSojAQ_Zc854GLgPC--xMURWVI42QNCZVEHcry36c7gDq7q2WEvp4-fXJno5iUXljDfAAhF8aZhitoNIA5KQNo8ACSNQVnxkrwrDmgKQgXfH_Btzbh8dtxNjs7Kg2Yq-0gNNVSkwoYdGezWLQVsv9YAvh-El-sScuqqrK0xDDhTrC7lGFNWRT533ZKOWT1oS6rrEbnqO2tvykj8S-GoDutD3lC-MB7Zc17almlyfFYotPBrMWy5ySE0px_AEsOx6IqN4eSGuKkWRI_nCnzYb_-XxvH1rtxneEk5l6MAVyskSZ7kdHibOHNVW6uBxIN4WbdmXjTIoAZlpVqyuZ0INl_VNgzCdIOstjrnwGwsVZXeG_MmVRCR0u-W26OSpktjLOgph0tYkGuDAEZxUXTKts7NkMyOBMhBtXPiSgClz9cAqnmU8wkhcFOs4ZAQpqEMeDQJp2dKWQWZq34YmFlZu1-yLNjXaScgTzRqto242nH25xneCbxOeF51z26B19h5U9YWfIPLif8J1tlHBs5iDpmjbloTTUYsU4ypYGd1dQUK36CltQd22Xbr8MN2BmcCCizFytV_QKQPgl-NhQed8omhKMG4YklahLJlMp7QO3Hghj0S5yQKhSUvRhEiCRseqX7Yp2MPP5Wo8WYc-_FCLQuRAVXNbzLqqXh-OtIk7xI86rbFKIRR3-GhSKL501er0iUXIqmrIhWryKClkwpsv8geA5W_hAgQpU_pfwNjkdc4A",
    // A sender went on without a holder and came back.
    "v1:eNq9lM2OozAMx98l5xxI-CjwALsPUSGUBdPJNk1Qkk4HjfruawfodPewmlMrFVrHsX_-28knm9RFm4W1LERQ48I4M_AOBg1gT9oCGgLAyNpCcmbdCIG1Jdqi8jH0V_x3rGXD66rhjcx4JTIusrLjbPZu0gYwkHGDMhRYX3TEDZ9sVotxaux_LRFCf1EfrJWHrEEX5U-wm7VlbVWWefWPndzLQtScTcbd-pu2I77S4h4nQAja2b8S5HXeYA0eZqOW3b3IGgqv7fnZl1xX675589GjgVS0qOqqrHPOtP3lPp73irwoMSSWbDZLVXB2UnOvpgh-3S2z9MEKHBYWn5YKsS7dUW2IN-fPJJhREeywrHqTB6cHqvxbx30nRnvglXv8MwAmNvp9w97to1YmWfLdcvMUym5unEV92WmRBTWzBDKpq6EeHj8xWcqpYnI6FIetIvLArg_XSLPzpmaagcFdZgORxumirAWPttG7mVxmZdeIXyqsyqzZkVlKkhrGE7XseMx50fGjSM8sPXMuk0Umi-y6e3fnK6J4IG7FPzN6Fd7YOtepyR7SYLPWXo2hGIw6QLNKxXtn0ohx9gZmJBJMR3m3b4cNcTN4FXH2vkSqm-aL4aH3mhNHQwVsMbsgkR5UINEoTwIfdQiA5yAFJIKfDud6XhthHSrcyjtCDu5qYwq2jXVVol7Oj0nnH3pyGPXcBzVBaufK1WTVq7mKrPgGl5Cv4ZIPLiGa73C9vI-izL7BJatX69XU_8HCUwDveni-1Y61EKLklZQ4c3S2eFUeDvKQfnfbNWWQrj_DQv4Zz3jOBac7br2x081X4L3HS1zLuoTlYT2qCIaIY8pVbcf8_gegZSHa",
    // What a holder passed on in a former epoch did not arrive.
    "v1:eNptVNuO4jAM_Zc89yEtvcH77k8gVHmoCxnSpEoCDIP497HTBtjRggjU15PjY-5igFHpm9gIfwU3ikxovKCmZzQHZZAMHrEXm7zN60wY26MXmxVZA7jguzM9bWVG710mJmcHpZGSNRgupUYVKOAuJrhpC333cQvouxG-qGDdNE3BRTW4AyaXMmJTV9Xqt51TymJdruumWJNz0PbaXZXp6SuGkDtflytZMmLvlTXvqXWTy7atyelw0nBLOZJRmtM_wGTZVk29OFSvMd6ykPGVCWU-7Nf_a-9B62Sc73CAqYMhoIs1cpmKDJbuFt5c9eJ6EMkYrtadmDcNAc3-NtPM2RkfRPWnCimTISWQVap_QqTGWl3wvXEmegU6WlbJcnVcyixhmQhqTGgJy8STJCADnDWPcnunZmLTZgJCDGrqdCOOoNHvz4FFc4QJo6rU97dmGY1gDDoy9c5OHDGBmQu-SJiJiT_Lsqryhvpgf-BBbbc5a2xb0Ll77B7ZDKR8AmnlLyCfVrEIWbI0vZQgnwm5zH9Dd-CPrxTWSpS52Jiz1txU8GBYycyJs3pZhiPqPkIkgPzZ0YTshA4CyfCNteKteYL7bAaeRi5GgqL24JlEbkChPDXvkVYj1qOgP3AgKklv9mxCjFjkzOtkXR95_qsGSzGnzsPAZR4ECi9q_666LV8sex1FI6tVWWSFrGRe7hYdaYLTnfDGCRXter7s-7xK8z9AtJH1wagczpQRLkLYzzduk8J_ANOmYog",
];

#[test]
fn what_was_once_lost_in_silence_is_not() {
    for line in ONCE_SILENT {
        run_and_hold(&replay::decode(line).expect("it was printed by a run"));
    }
}

#[test]
fn a_new_pattern_costs_its_node_no_false_report_while_a_member_is_suspect() {
    check(|sim| async move {
        let nodes = sim.start(3).await;
        sim.meet(&nodes).await;
        let mut news = nodes[1].subscribe("news").await.unwrap();
        sim.sleep(secs(10)).await;
        sim.crash(2);
        let mut patterns = Vec::new();
        // The crashed node is suspected at some time during this loop.
        for number in 0..4 {
            nodes[0].channel("news").publish("today").await.unwrap();
            let pattern = format!("{}*", &"news"[..=number]);
            patterns.push(nodes[1].subscribe(pattern).await.unwrap());
            sim.sleep(secs(1)).await;
            assert_eq!(news.next().await.unwrap().unwrap().payload(), "today");
        }
    });
}

#[test]
fn a_new_observer_costs_its_node_no_false_report_while_a_member_is_suspect() {
    check(|sim| async move {
        let nodes = sim.start(3).await;
        sim.meet(&nodes).await;
        let mut news = nodes[1].subscribe("news").await.unwrap();
        sim.sleep(secs(10)).await;
        sim.crash(2);
        let mut observers = Vec::new();
        // The crashed node is suspected at some time during this loop.
        for name in ["n*", "ne*", "new*", "news"] {
            nodes[0].channel("news").publish("today").await.unwrap();
            observers.push(nodes[1].subscribe(name).observe().await.unwrap());
            sim.sleep(secs(1)).await;
            assert_eq!(news.next().await.unwrap().unwrap().payload(), "today");
        }
    });
}
