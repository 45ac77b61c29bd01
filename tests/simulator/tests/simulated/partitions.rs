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
    "v1:eNptU9uyojAQ_Jc854GAgPC-X0FRVA4MmjUkVBL1UJb_vjMB1LO7WkadW_d0mgcb5aT0wmrmA8hhYZxpuIHGAJiTMoABDzCwOufM2AE8qw8YCtIF313xX5Pw-G45m50dlQbs1baXmmapSQUserBZLtrKoftaAvhukt-sFkVZlqkosEy6E-wpZVhd5Hn2d5xaDml1qIoyrTA5anvv7soM-BVLMC2qQ5YQP_BeWfPZWpQiOR4LTDqYtVz2noRYmssPYsnhmJfFllCDhrhpmsQXZ8p82e__z8a19R5cdzjJuZNjABdniGQfMlrcLXykii31RKEh3K27kG5aBjD9skpN3ZwOFPu3CnsnUdpJ5vv8CwACa3WDT2DOBiV1jGR75O5olNnKOAtq2tkiF9TKEJFRXjVdZfNAMBSDMxliUfXaiCrw8vtrINec5UxW6O00awhkpEkaAw5jg7MzlczSrBPfKqzKrOiHLD1WuUCGcqG6JuWi5U3GUzyT-DvhWds-2ydfWWUvVmnyDy0n_ZmtLo44DqKNWW2uWtMMRqKTS2lfZzXZAyeeQQ-EjnDp9mnxAuwMTgZ02VuUsnoTEC99X4DS45WyCemoXnoSiUCiloPyHtD6cSAW_ZInVAr9ZK8GGaIGm11F8URsuKn-0zsNrcDfh0iyXGRlu9lAI1p3gShi_npc1-cg-kpgKM1j1KuI01BIoMZPIuFgVQlpIKHhp1__AGMRVMo",
    // A sender went on without a holder and came back.
    "v1:eNq9VG2O4yAMvQu_-RHIR5NcYA9RRRWbuDNsCURApxONeve1IWm7e4BWatoY4_f8_OCHndWszcp6FiKoaWWcGfgCgwGwH9oCBgLAxPpKcmbdBIH1Ncai8jGcrvh2bGXH26bjnSx4IwouinrgbPHurA1gIeNGZaiwnnXEDT9sUatxajr9XiOE06y-WS8PRYcpyn_AHtaW9U1dl81_cUqvK9FydjbudrppO-FPWtzrBAhBO_sPQNmWHfbgYTFq3dOroqPy2l5ecyk1R_fNW46eDKSmRdM2dVtypu1v9_26V5RVjSWxZbNFmoqzD7Wc1DmCz7tlkT7YgcPG4stSJfLSHdWGeHP-QoIZFcGOa9abMjg9UOU_Ou47sdqDXr3XvwAgsNFfG-09PmllUqTcIzdPpeyWxlnU884WuaBmloic1dXQDI8_CJYwVUxJh-qwdUQZOPXxGsk7n2ohD4xuXgxEstOsrAWPscm7hVIWZXPFpwpZmYyOnKUkqW9qpbxjyauBH0V6FulZcpkiMkXkMNyHO88MxYPh1vsrRa_CJ8u2TjP2kHzNens1hmowGgBZlXr3ziSHcfYJZiImCEe423fAebgFvIpovadGbdc9OTzkzpjoDBVwwmxGRnpUgTQjnER80iEAHoNUkBj8cmjrJc_BOhS4l3ckObqrjanY5uqmLvf-u6J5N3pVVA90Id-DLh_oQnRP9LcrL-rigS6bd_fetXf0IHzp8fVKObZCiJo3UqIXyNm8qQ8HeUj_h-2OMMjhdIF0wgpe8JILThdMvi7TtVPhpcNrXCuGBO4hHxSERyJTwmq2Q3b_C82G-m0",
    // What a holder passed on in a former epoch did not arrive.
    "v1:eNptU9uSojAQ_Zc88xCQm77vV1iW1SONZgwJFaIMY_nv2x2IstZqGaGvJ6dPP0QLndKT2IlhBNeJRGi8o6Z3NGdlkAwDYiN2aZ2WiTC2wUHsNmT14PxwvNHbXib0PSSid7ZVGilZg-FSqlOeAh6ih0lbaI5fk8fh2MEPFSyrqsq4qAZ3xuhSRuzKoth82jklz7b5tqyyLTlbbcfjqExDfyGE3Ok238icEQ-DsmadWlaprOuSnA57DVPMkYzSXP8BJvO6qMrFoRqN4ZaZDJ9EKPNlf_5f-wRaR-N8hzP0R2g9ulAjlbFIa-lufuUqF9eTSEY_Wndl3jR4NKdpppmzEz6I6m_lYyZDiiCLWP-KSI21uuO6cSIaBTpYNtEyOi5llrBEeNVFtISl50kSkBZumke5f1AzsasTAT4EVWW8EUfQ6E83z6K5QI9BVer3V7OMOjAGHZkaZ3uO6MHMBd8kzMSExzwvirSiPiNMHLZPWWL7jM7D8_BMZhz5C0ctP3B8W8UaZMXS8GKCfCWkMv1E7mC4vFNYKkHlYmduWnNTwXNhITMlzuplFy6omwCRAPLvQAOyPTrwpMIVadmqeYT7agYDTVx0BEWdYGAOuQGF8tCGAWkzQj0K-gNnYpLkZm_Gh4hFzWn5pNZ4V6e1tPYMP3kfWSWLTZ4lmSxkmh8WsWhqerxiILughU6XpZ73ZV7zYCPrk3s7nImh7oSjme9VRxn_BQIQWnI",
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
