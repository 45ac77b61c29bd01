//! Failure detection beside plain `foca`, in small; `rolecast-sim report membership` has the large figures.

use std::time::Duration;

use crate::reports::swarm::{
    Alarms, Fast, Grid, Own, PlainFoca, RoleChanges, Slowness, crash_times, false_alarms, healing,
    idle_bytes, restarts,
};

/// Some of 48 nodes cannot hear, for a quarter of a minute each time.
fn grid(slowness: Slowness) -> Grid {
    Grid {
        size: 48,
        slow: 4,
        slowness,
        anomaly: Duration::from_secs(16),
        time: Duration::from_secs(60),
        seed: 1,
    }
}

fn median(times: &[Duration]) -> Duration {
    times[times.len() / 2]
}

#[test]
fn a_crash_is_known_to_all_within_seconds() {
    let times = crash_times::<Own>(32, 4, 3);
    assert!(median(&times) < CRASH_KNOWN, "{times:?}");
}

#[test]
fn a_deaf_node_accuses_no_healthy_peer() {
    let own = false_alarms::<Own>(grid(Slowness::Deaf));
    assert_eq!((own.healthy, own.among_healthy), (0, 0));
    let plain = false_alarms::<PlainFoca<true>>(grid(Slowness::Deaf));
    assert!(plain.healthy > 0, "there was something to avoid: {plain:?}");
}

/// A quarter of the nodes cannot hear, for so long that suspicions would come true meanwhile.
fn deaf_for_long() -> Grid {
    Grid {
        slow: 12,
        anomaly: Duration::from_secs(33),
        time: Duration::from_secs(120),
        ..grid(Slowness::Deaf)
    }
}

#[test]
fn many_nodes_that_are_deaf_for_long_accuse_no_healthy_peer() {
    let own = false_alarms::<Own>(deaf_for_long());
    assert_eq!((own.healthy, own.among_healthy), (0, 0));
}

#[test]
fn a_paused_node_accuses_no_healthy_peer() {
    let Alarms {
        healthy,
        among_healthy,
        ..
    } = false_alarms::<Own>(grid(Slowness::Stopped));
    assert_eq!((healthy, among_healthy), (0, 0));
}

#[test]
fn a_role_is_known_to_all_soon_whatever_is_lost() {
    for (loss, most) in [(0, 800), (25, 1_500)] {
        let spread = RoleChanges::<Own>::new(32, loss, 1).measure(100);
        assert_eq!(spread.missed, 0);
        let median = median(&spread.times);
        assert!(
            median <= Duration::from_millis(most),
            "{median:?} at {loss} %"
        );
    }
}

#[test]
fn a_mesh_at_rest_costs_little() {
    let bytes = idle_bytes::<Own>(32);
    assert!(bytes <= 150.0, "{bytes} bytes a second");
}

#[test]
fn a_restarted_node_is_known_in_its_next_incarnation_and_is_never_down() {
    let restarted = restarts::<Own>(32, 10, Duration::from_secs(10), 1);
    let known = restarted.time.is_some_and(|time| time < RESTART_KNOWN);
    assert!(known, "{restarted:?}");
    assert_eq!((restarted.alarms, restarted.renewed), (0, 0));
    assert_eq!(
        restarted.remembered, 31,
        "no node remembers earlier incarnations"
    );
}

#[test]
fn a_split_heals_soon_and_only_the_smaller_side_renews() {
    for (size, smaller, most) in [(2, 1, 5), (16, 1, 2), (16, 8, 10)] {
        let healed = healing::<Own>(size, smaller, Duration::from_secs(600), 1);
        let within = healed
            .time
            .is_some_and(|time| time <= Duration::from_secs(most));
        assert!(within && healed.renewed <= smaller as u64, "{healed:?}");
    }
}

#[test]
fn a_crash_among_fast_detectors_is_known_in_two_seconds() {
    let times = crash_times::<Own<Fast>>(32, 5, 2);
    assert!(median(&times) <= Duration::from_secs(2), "{times:?}");
}

/// Each bug that is planted in failure detection breaks one of the bounds above.
mod canaries {
    use rolecast_membership::Profile;
    use rolecast_membership::canary::{Canary, plant};
    use rolecast_sim::check::Broken;
    use rolecast_sim::exhaust::LinkCuts;
    use rolecast_sim::plan::FOREVER_US;
    use rolecast_sim::{Scenario, regressions, run};

    use super::*;

    fn with<R>(canary: Canary, measure: impl FnOnce() -> R) -> R {
        plant(Some(canary));
        let measured = measure();
        plant(None);
        measured
    }

    #[test]
    fn suspicions_that_start_short_cause_false_alarms() {
        let alarms = with(Canary::SuspicionStartsShort, || {
            false_alarms::<Own>(grid(Slowness::Deaf))
        });
        assert!(alarms.healthy > 0, "{alarms:?}");
    }

    #[test]
    fn local_health_that_is_ignored_causes_more_false_alarms() {
        // A node that doubts its own health gives deaf peers the time to answer.
        let half = Grid {
            slow: 24,
            anomaly: Duration::from_secs(8),
            ..deaf_for_long()
        };
        let sound = false_alarms::<Own>(half);
        let ignored = with(Canary::LocalHealthIgnored, || false_alarms::<Own>(half));
        assert!(
            ignored.slow > sound.slow * 2,
            "{ignored:?} and not {sound:?}"
        );
    }

    #[test]
    fn deaf_nodes_that_do_not_wait_cause_false_alarms() {
        // Nearly half: with fewer, an indirect probe always finds a healthy peer.
        let many = Grid {
            slow: 23,
            seed: 2,
            ..deaf_for_long()
        };
        let sound = false_alarms::<Own>(many);
        assert_eq!(sound.healthy, 0, "{sound:?}");
        let alarms = with(Canary::DeafAccuses, || false_alarms::<Own>(deaf_for_long()));
        assert!(alarms.healthy > 0, "{alarms:?}");
        // This bug shows with about two seeds in three.
        let has_alarms = |seed| false_alarms::<Own>(Grid { seed, ..many }).healthy > 0;
        let found = with(Canary::ConfirmedAtOnce, || {
            (2..10).find(|it| has_alarms(*it))
        });
        assert!(!has_alarms(found.expect("some seed shows the bug")));
    }

    #[test]
    fn without_indirect_probes_dead_links_cause_false_alarms() {
        let scenarios = regressions().into_iter();
        let cuts: Vec<Scenario> = scenarios.filter(|s| s.family == "links").collect();
        let is_broken = |scenario: &Scenario| {
            let violation = run(scenario).violation;
            violation.is_some_and(|violation| {
                assert!(matches!(violation.broken, Broken::FalseAlarm { .. }));
                true
            })
        };
        assert!(!cuts.iter().any(is_broken));
        // In some of them it is enough that a node that hears of a refuted suspicion passes that on.
        // So the bug shows in only one run of 200, and any change of timing moves that run.
        let with_seed = |seed| {
            cuts.iter().map(move |cut| Scenario {
                seed,
                ..cut.clone()
            })
        };
        let mut runs = (0..400).flat_map(with_seed);
        let found = with(Canary::NobodyAsked, || runs.find(is_broken));
        assert!(!is_broken(&found.expect("some seed shows the bug")));
    }

    #[test]
    fn who_has_one_link_left_is_taken_for_dead_if_only_its_accusers_tell_it() {
        let cut = (2..14).flat_map(|other| [(0, other), (other, 0)]);
        let cut = LinkCuts::of_edges(14, cut.collect(), FOREVER_US);
        let profile = Profile::Local;
        let cuts = (0..8).map(|seed| Scenario {
            seed,
            profile,
            ..cut.clone()
        });
        let mut broken = cuts.map(|scenario| run(&scenario).violation.is_some());
        assert!(with(Canary::NobodyTold, || broken.any(|broken| broken)));
    }

    #[test]
    fn confirmations_that_are_ignored_make_detection_slow() {
        let times = with(Canary::ConfirmationsIgnored, || {
            crash_times::<Own>(32, 2, 3)
        });
        assert!(median(&times) > CRASH_KNOWN, "{times:?}");
    }
}

/// Of 32 nodes; plain `foca` takes about as long, with suspicions of a single length.
const CRASH_KNOWN: Duration = Duration::from_millis(8_500);
/// Of 32 nodes, through one seed.
const RESTART_KNOWN: Duration = Duration::from_secs(2);
