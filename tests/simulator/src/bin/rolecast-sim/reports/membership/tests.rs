//! Failure detection beside plain `foca`, in small; `rolecast-sim report membership` has the large figures.

use std::time::Duration;

use rolecast_test_support::effort;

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

#[test]
fn nodes_that_are_often_deaf_are_given_the_time_to_answer() {
    let half = Grid {
        slow: 24,
        anomaly: Duration::from_secs(8),
        ..deaf_for_long()
    };
    let alarms = false_alarms::<Own>(half);
    // Without local health there are more than 4,700, twice as many as with it.
    assert!(alarms.slow < 3_500, "{alarms:?}");
}

/// With fewer deaf nodes, an indirect probe always finds a healthy peer.
#[test]
fn nearly_half_of_the_nodes_can_be_deaf_without_a_false_alarm() {
    for seed in 2..effort(3, 10) {
        let many = Grid {
            slow: 23,
            seed,
            ..deaf_for_long()
        };
        let alarms = false_alarms::<Own>(many);
        assert_eq!(alarms.healthy, 0, "{alarms:?}");
    }
}

/// Of 32 nodes; plain `foca` takes about as long, with suspicions of a single length.
const CRASH_KNOWN: Duration = Duration::from_millis(8_500);
/// Of 32 nodes, through one seed.
const RESTART_KNOWN: Duration = Duration::from_secs(2);
