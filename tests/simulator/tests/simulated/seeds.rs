//! Five hundred seeds, a hundred in a quick run, and before them those that once failed.
//!
//! The seeds are dealt out to several tests, so that they run on several cores.

use std::time::Duration;

use rolecast_membership::Profile;
use rolecast_protocol::{Answer, Dissemination, Event, Limits, Mode};
use rolecast_simulator::check::{Broken, Observation};
use rolecast_simulator::exhaust::LinkCuts;
use rolecast_simulator::plan::{
    Breakage, CutShape, FOREVER_US, Fault, Manner, Paths, Restart, Slot, Span,
};
use rolecast_simulator::probe::Probe;
use rolecast_simulator::workload::{Ask, Choice, Operation};
use rolecast_simulator::{Family, Outcome, Scenario, regressions, replay, run, run_recorded};
use rolecast_test_support::effort;

fn hold(seeds: impl Iterator<Item = u64>) {
    for seed in seeds.take(effort(25, usize::MAX)) {
        let scenario = Scenario::draw(seed, None);
        assert_holds(&scenario, &run(&scenario));
    }
}

fn assert_holds(scenario: &Scenario, outcome: &Outcome) {
    if let Some(violation) = &outcome.violation {
        panic!("{violation}\nreplay: {}", replay::command(scenario));
    }
}

#[test]
fn a_what_once_failed_holds() {
    let scenarios = regressions();
    assert!(!scenarios.is_empty());
    for scenario in scenarios {
        assert_holds(&scenario, &run(&scenario));
    }
}

#[test]
fn links_that_attached_processes_opened_in_doubt_close_soon_after_everything_has_healed() {
    let attached = Family::named("attached").expect("there is one");
    let scenario = Scenario::draw_from(attached, 730_001_022, None);
    let outcome = run(&scenario);
    assert_holds(&scenario, &outcome);
    assert!(outcome.statistics.recovery_us < 30_000_000);
}

/// Seeds draw sessions with room for sixteen windows and more, which are hardly ever full.
#[test]
fn sessions_may_take_no_more_than_one_window() {
    for seed in 0..effort(30, 200) {
        let mut scenario = Scenario::draw(seed, None);
        scenario.limits.session_bytes_max = scenario.limits.flow_window_bytes;
        assert_holds(&scenario, &run(&scenario));
    }
}

#[test]
fn a_node_with_one_link_left_is_not_declared_down() {
    // Larger meshes than those of which all cuts are run.
    for (nodes, profile) in [(8, Profile::Fast), (14, Profile::Local), (20, Profile::Lan)] {
        let cut = (2..nodes).flat_map(|other| [(0, other), (other, 0)]);
        let scenario = LinkCuts::of_edges(nodes, cut.collect(), FOREVER_US);
        for seed in 0..effort(1, if nodes == 14 { 8 } else { 4 }) {
            let scenario = Scenario {
                seed,
                profile,
                ..scenario.clone()
            };
            assert!(scenario.stays_whole());
            assert_holds(&scenario, &run(&scenario));
        }
    }
}

#[test]
fn what_takes_long_over_others_is_sent_once() {
    let from = 0;
    let to = 3;
    let bytes = 5_000_000;
    let mut scenario = LinkCuts::of_edges(4, vec![(from, to), (to, from)], FOREVER_US);
    let paths = [(1, to), (2, to), (to, 1), (to, 2)];
    // Ten seconds for each link that it goes over.
    scenario.plan.faults.push(Fault {
        id: 1,
        at_us: 30_000_000,
        what: Breakage::Narrow {
            paths: Paths::Of(paths.to_vec()),
            bytes_per_s: 500_000,
            queue_bytes: 1 << 30,
            for_us: 60_000_000,
        },
    });
    scenario.workload.operations = vec![Operation {
        id: 0,
        at_us: 40_000_000,
        node: from,
        ask: Ask::Unicast {
            to,
            role: 0,
            request: true,
            bytes,
            within_us: 30_000_000,
        },
    }];
    let outcome = run_recorded(&scenario);
    assert_holds(&scenario, &outcome);
    let replied = outcome.observations.iter().any(|recorded| {
        let Observation::Told(Event::Answered { answer, .. }) = &recorded.observation else {
            return false;
        };
        matches!(answer, Answer::Reply(_))
    });
    assert!(replied, "it is answered in time");
    // It goes over two links, and something else is sent too.
    let sent = outcome.statistics.frame_bytes;
    assert!(sent < 3 * u64::from(bytes), "{sent} bytes");
}

#[test]
fn seeds_0_to_124_hold() {
    hold(0..125);
}

#[test]
fn seeds_125_to_249_hold() {
    hold(125..250);
}

#[test]
fn seeds_250_to_374_hold() {
    hold(250..375);
}

#[test]
fn seeds_375_to_499_hold() {
    hold(375..500);
}

#[test]
fn seeds_with_patterns_filters_and_headers_hold() {
    let patterns = Family::named("patterns").expect("there is one");
    for seed in 0..effort(25, 60) {
        let scenario = Scenario::draw_from(patterns, seed, None);
        assert_eq!(scenario.check(), Ok(()));
        assert_holds(&scenario, &run(&scenario));
    }
}

#[test]
fn seeds_with_short_lived_names_and_flows_hold() {
    let names = Family::named("names").expect("there is one");
    for seed in 0..effort(16, 64) {
        let scenario = Scenario::draw_from(names, seed, None);
        assert_eq!(scenario.check(), Ok(()));
        assert_holds(&scenario, &run(&scenario));
    }
}

/// A sweep draws none of these families.
#[test]
fn seeds_with_relays_dead_links_and_attached_processes_hold() {
    for (name, seeds) in [("eager", 40), ("dead-links", 20), ("attached", 20)] {
        let family = Family::named(name).expect("there is one");
        for seed in 0..effort(seeds / 4, seeds) {
            let scenario = Scenario::draw_from(family, seed, None);
            assert_holds(&scenario, &run(&scenario));
        }
    }
}

#[test]
fn a_seed_gives_the_same_run_every_time() {
    for seed in 500..520 {
        let one = run(&Scenario::draw(seed, None));
        let other = run(&Scenario::draw(seed, None));
        assert_eq!(one.hash, other.hash, "seed {seed}");
        assert_eq!(
            one.statistics.events, other.statistics.events,
            "seed {seed}"
        );
    }
}

#[test]
fn other_seeds_give_other_runs() {
    assert_ne!(
        run(&Scenario::draw(1, Some(3))).hash,
        run(&Scenario::draw(2, Some(3))).hash
    );
}

#[test]
fn larger_meshes_hold() {
    let meshes = [(1, 16), (2, 24), (3, 32), (4, 32)];
    for (seed, nodes) in meshes.into_iter().take(effort(1, 4)) {
        let scenario = Scenario::draw(seed, Some(nodes));
        assert_holds(&scenario, &run(&scenario));
    }
}

#[test]
fn thirty_percent_of_two_hundred_nodes_restart_within_a_minute_under_traffic() {
    let scenario = restarts();
    let outcome = run(&scenario);
    assert_holds(&scenario, &outcome);
    let statistics = &outcome.statistics;
    assert_eq!(statistics.renewals, 0, "no node is declared down");
    assert_eq!(statistics.messages, 300);
    // At all holders that were up, and so at least at those that never went.
    assert!(statistics.deliveries > 300 * 16, "{statistics:?}");
}

/// A mesh of 200 in which 60 nodes restart with their keys, one each second, while five messages a second go to 25 of all, and now and then a request to any one of these.
fn restarts() -> Scenario {
    let idle = Family::named("idle").expect("there is one");
    let mut scenario = Scenario::draw_from(idle, 1, Some(200));
    let from_us = 6_000_000;
    scenario.plan.faults = (0..60)
        .map(|id| Fault {
            id,
            at_us: from_us + u64::from(id) * 1_000_000,
            what: Breakage::Crash {
                node: Slot::try_from(3 * id).expect("below 200"),
                restart: Some(Restart {
                    after_us: 100_000,
                    same_key: true,
                    same_addr: true,
                }),
            },
        })
        .collect();
    let workload = &mut scenario.workload;
    workload.roles = 1;
    workload.held = (0..200)
        .map(|node| if node % 8 == 0 { vec![0] } else { vec![] })
        .collect();
    workload.operations = (0..330)
        .map(|id| {
            let ask = match id % 11 {
                10 => Ask::Anycast {
                    role: 0,
                    choice: Choice::RoundRobin,
                    near: None,
                    request: true,
                    bytes: 64,
                    within_us: 5_000_000,
                },
                _ => Ask::Multicast {
                    role: 0,
                    mode: Mode::default(),
                    count: 1,
                    bytes: 64,
                },
            };
            Operation {
                id,
                at_us: from_us + u64::from(id) * 182_000,
                // Of those that never restart.
                node: Slot::try_from(3 * (id % 60) + 1).expect("below 200"),
                ask,
            }
        })
        .collect();
    scenario
}

/// By then each half has given up the other one for good, and a node that comes back may not be a member yet when its link is up.
#[test]
fn a_partition_of_a_minute_and_a_half_heals() {
    for seed in 50..65 {
        let idle = Family::named("idle").expect("there is one");
        let mut scenario = Scenario::draw_from(idle, seed, Some(5));
        scenario.profile = Profile::Local;
        let apart = |a: Slot, b: Slot| (a < 2) != (b < 2);
        let edges = (0..5).flat_map(|a| (0..5).map(move |b| (a, b)));
        let span = Span {
            after_us: 0,
            for_us: 90_000_000 + seed * 13_000,
            edges: edges.filter(|&(a, b)| apart(a, b)).collect(),
        };
        scenario.plan.faults = vec![Fault {
            id: 0,
            at_us: 10_000_000,
            what: Breakage::Cut {
                shape: CutShape::Complete,
                manner: Manner::Drop,
                spans: vec![span],
            },
        }];
        scenario.workload.roles = 1;
        scenario.workload.held = vec![vec![0]; 5];
        scenario.workload.operations = (0..60)
            .map(|id| Operation {
                id,
                at_us: 9_000_000 + u64::from(id) * 2_000_000,
                node: Slot::try_from(id % 5).expect("below five"),
                ask: Ask::Multicast {
                    role: 0,
                    mode: Mode::default(),
                    count: 1,
                    bytes: 64,
                },
            })
            .collect();
        assert_holds(&scenario, &run(&scenario));
    }
}

#[test]
fn idle_links_are_closed_without_harm() {
    for (seed, profile) in [(1, Profile::Lan), (2, Profile::Local)] {
        let idle = Family::named("idle").expect("there is one");
        let mut scenario = Scenario::draw_from(idle, seed, Some(48));
        scenario.profile = profile;
        scenario.limits = Limits {
            links_max: 4,
            link_idle: Duration::from_secs(1),
            ..Limits::default()
        };
        let workload = &mut scenario.workload;
        workload.roles = 1;
        workload.held = (0..48)
            .map(|node| if node % 8 == 0 { vec![0] } else { vec![] })
            .collect();
        // From time to time each node sends to holders to which its links are idle-closed.
        workload.operations = (0..48)
            .map(|id| Operation {
                id,
                at_us: 10_000_000 + u64::from(id) * 1_200_000,
                node: Slot::try_from(id).expect("below 48"),
                ask: Ask::Multicast {
                    role: 0,
                    mode: Mode::default(),
                    count: 1,
                    bytes: 64,
                },
            })
            .collect();
        let outcome = run(&scenario);
        assert_holds(&scenario, &outcome);
        assert_eq!(outcome.statistics.renewals, 0, "no node is declared down");
        assert_eq!(outcome.statistics.deliveries, 48 * 6);
        assert!(outcome.reached.count(Probe::LinkRested) > 100, "{seed}");
        assert!(outcome.reached.count(Probe::LinkWoken) > 100, "{seed}");
    }
}

#[test]
fn links_that_had_no_time_to_rest_are_too_many() {
    let idle = Family::named("idle").expect("there is one");
    let mut scenario = Scenario::draw_from(idle, 1, Some(50));
    scenario.profile = Profile::Lan;
    scenario.limits = Limits {
        links_max: 4,
        link_idle: Duration::from_secs(4),
        ..Limits::default()
    };
    let operations = &mut scenario.workload.operations;
    operations.retain(|operation| !matches!(operation.ask, Ask::Move { .. }));
    for operation in operations {
        operation.at_us = 3_000_000;
    }
    assert_holds(&scenario, &run(&scenario));
    // All know all by then, and no link has been idle for long enough.
    scenario.bound_us = 1;
    let violation = run(&scenario).violation.expect("there are 49 links");
    assert!(
        matches!(violation.broken, Broken::Links { links: 49, .. }),
        "{violation}"
    );
}

#[test]
fn what_was_recorded_passes_when_it_is_checked_again() {
    // What is written down does not say who is in the core, so there is none, nor what is too large.
    let family = Family::named("churn").expect("there is one");
    for seed in 520..540 {
        let scenario = Scenario {
            limits: Limits::default(),
            ..Scenario::draw_from(family, seed, None)
        };
        let outcome = run_recorded(&scenario);
        assert_holds(&scenario, &outcome);
        assert_eq!(
            rolecast_simulator::check::check(outcome.observations),
            Ok(()),
            "seed {seed}"
        );
    }
}

#[test]
fn what_was_passed_on_came_over_more_than_one_link() {
    let family = Family::named("eager").expect("there is one");
    let mut passed_on = 0;
    for seed in 0..20 {
        let outcome = run(&Scenario::draw_from(family, seed, None));
        let statistics = &outcome.statistics;
        let relayed = outcome.reached.count(Probe::RelayFirst) > 0;
        assert_eq!(statistics.last_hop_max > Some(1), relayed, "seed {seed}");
        let frames = statistics.frames_per_delivery * statistics.deliveries as f64;
        assert_eq!(frames.round() as u64, statistics.frames, "seed {seed}");
        passed_on += u32::from(relayed);
    }
    assert!(passed_on > 5, "{passed_on}");
}

/// The sender is paused and unknown to a holder, which gives the announcement up. Then the sender is back with the chunks.
#[test]
fn a_large_payload_whose_announcement_was_given_up_holds_nothing_up() {
    let found = replay::decode(GIVEN_UP_ANNOUNCEMENT).expect("it is a replay line");
    let gossip = Dissemination::Gossip { fanout: 1 };
    for dissemination in [Dissemination::Eager, Dissemination::Digest, gossip] {
        // After the longer pause, the holder has forgotten the flow too.
        for (seed, longer_us) in (0..8).zip([0, 30_000_000].into_iter().cycle()) {
            let mut scenario = found.clone();
            scenario.seed += seed / 2;
            for operation in &mut scenario.workload.operations {
                if let Ask::Large { mode, .. } = &mut operation.ask {
                    mode.dissemination = dissemination;
                }
            }
            for fault in &mut scenario.plan.faults {
                if let Breakage::Pause { for_us, .. } = &mut fault.what {
                    *for_us += longer_us;
                }
            }
            assert_holds(&scenario, &run(&scenario));
        }
    }
}

const GIVEN_UP_ANNOUNCEMENT: &str = "v1:eNptVF2PqyAQ_S888yCIqH2_90-YxrCKXVYKBrHdZtP_vjOoa-_mNi3G-TzMOdMvMqirsQ9yIlbN0bgLocTqm7Zg0e5inAbDrHVPTnVWVDmjxPlez-RUgD2qEOd2gbeG17ksBWWyYJxRXnEuJRWi4iynZS5ZdqZkCn4wVqdmDhuZq4mQ_EUm9bBe9e3bI-q5vapPcmKyLEvOJISpcNG7yzhykkWR_7ZjiuC1qGXJa3AO1t_bu3E9PFIIuFkt8kzgfebZePeaKkuWVZUEZ9CTVY89J0OUbvwHWCaqopSbw_RWpwnwLH0oMe7Nf_6_dqes3Y3rHS5qatUQdUg1WLYXGTzcLb645OZ6AgE63n0YcW5WRe26x0oBZFOsAJP-MHFPrGqAtIPMi63-qDU0tua22ndzb5RdA8uirgSk3gOWcisGCfRHc31BC3AmJBOwDGqxyGbzBf3S5FRMcWKvniKA_W6JqKp3NaEWOn-drI4otKtyTgew9cFPGDIpt1Y8BrEOZy0scllVJaDU_QXZahpG8zNteDoZhVE0GeVwgjLTyc_n5_lJV4jlD8SC_4L44Q0qFLUOw9gTip-EsvqVMKll1kfGAbKuuCgk59iWIG8odJxX8BYxc0rete0RPCA8vsCin3RQEZR6TJVl9YFhF8tPTzWPablAOwAFG6T6vZlnDZuTakHAH3WBKYMc3xc3rhA2ueO6pZvsowZC_OI63P8YFk0PtrZ3H_rE2F8zeCg5trMawMmegF_fTPeq4cYt1tJ08JpnRQ16FYwLeKLxvMkS_4naUT8wI6MZlfAD9rbN3K2cw5HjUDsfoGMqS94Abb-qs9o35ht5XICS";

/// A holder that was declared down comes back with a dead sender's message, while the link between two other holders is stalled.
#[test]
fn a_message_is_not_given_up_while_a_suspect_may_have_it() {
    let found = replay::decode(STALLED_SUSPECT).expect("it is a replay line");
    let gossip = Dissemination::Gossip { fanout: 4 };
    for (dissemination, k_safe) in [
        (Dissemination::Digest, 1),
        (Dissemination::Eager, 2),
        (gossip, 1),
    ] {
        let mut scenario = found.clone();
        let last = scenario
            .workload
            .operations
            .last_mut()
            .map(|last| &mut last.ask);
        let Some(Ask::Multicast { mode, .. }) = last else {
            panic!("the last operation is the multicast");
        };
        *mode = Mode {
            k_safe,
            ..dissemination.into()
        };
        assert_holds(&scenario, &run(&scenario));
    }
}

const STALLED_SUSPECT: &str = "v1:eNqFVNly4yAQ_BeeeQDd8useP-FyuYiFHNYIVCDHcaXy79sjWccmu1nfhpmenp6GN9aqztg727F4U6FjnFn9oi3-a3c2TmMhat2wnZScOd_oyHY51gYVhni84t9e8MfzwFkffGusRrr1J2UJznRmQNgb69XdetUcn-6DjsdOvQK0KMsykQXCVDjrecs4tivyPP24TilZUmd1USY1Nlvrb8ebcQ2-xhBsyzpLRUasYzTebVOLUoqqKrAZdG_Vfc4RxNJd_iAmsiovi8eGaawee03E-ODMuCf_-ndstG3nxamHs-qPqh10GDGkmEFaj96GzVbx2HqH1Hq4-XAh3awatDvdJ7GRzcECUv8ywwKZo8pCspzxL1qjsDUveluYs8YoO7VTV6VMas5ugcDcFFbLKuFsMN2GMBhBMUd0WnW1NND9G0pCcM7UMMZlS18UAQv06hrJQGQbFBsbniLTWsrqnU8I9YKQf0Q4XQcy4LPqyVKtVX1v3BlLnXJOB6IT4QGAp8gtE9CMvXITu1VXsZaGe4o0h4N1c6bZ7_cZjHsgLpsR1UImlfgyTfDswPfJ-Cm4HH9LAB3mtsTaVv6xraDi8yJMSn4cDxTbuau1M0CyAhTyK2WzlaeUMssysWibrhjll9PZ9CrruirSIqNWGJmQTi1JHbyl3sHrWdtmFAFtry-Y0vc6qAHnbjVIWm36eHBYeKsIi7MOjMxJRRo2FRnpNCZGjatghEPQD3XGxHG-_NWBP66jx_Gl68OHhuzAfprWI-ZyjKoFjFx0qD-L-V8SyWcS3w3GTxFzwW9Qcbzn5pLJXxjm5Tu00S_mtD3texo2_9fH4XF-LRgdL_pOCSmXm7t2usRoHdcOLeZ4pzS0kw968hIogEwzzTWZr5ffy9fU6Q";
