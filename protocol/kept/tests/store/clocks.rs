//! No message expires early because a wall clock was wrong.

use rolecast_kept::{Message, Properties};

use crate::cluster::Cluster;
use crate::script::PLAIN;

const BYTES_MAX: u64 = 1 << 20;
const DAY_MS: i64 = 86_400_000;

impl Cluster {
    pub(crate) fn set_wall_clocks(&mut self, lead_ms: i64) {
        for node in &mut self.nodes {
            node.wall_lead_ms = lead_ms;
        }
    }

    /// Leaves the keepers off for a while.
    pub(crate) fn rest_for(&mut self, ms: u64) {
        self.cut_all_power();
        self.run_for(ms);
        self.start_all();
        self.await_health();
    }
}

#[test]
fn a_clock_that_was_behind_expires_nothing() {
    for seats in [1, 3] {
        // The clock is corrected with the restart, or before it.
        for corrected_ms in [0, 2_000] {
            let mut cluster = Cluster::founded(seats, BYTES_MAX, 1);
            cluster.store("a", b"before");
            cluster.set_wall_clocks(-30 * DAY_MS);
            // A second start with that clock does not make it any truer.
            for payload in ["behind", "still behind"] {
                cluster.restart_all();
                cluster.store("a", payload.as_bytes());
            }
            cluster.set_wall_clocks(0);
            cluster.run_for(corrected_ms);
            cluster.restart_all();
            assert_eq!(cluster.payloads("a"), ["before", "behind", "still behind"]);
            // From then on, downtime counts again.
            cluster.rest_for(8 * DAY_MS as u64);
            assert!(cluster.payloads("a").is_empty());
        }
    }
}

#[test]
fn a_store_that_was_founded_with_a_clock_behind_notices_the_correction() {
    let mut cluster = Cluster::new(1, BYTES_MAX, 1);
    cluster.set_wall_clocks(-30 * DAY_MS);
    cluster.start_all();
    cluster.store("a", b"first");
    cluster.set_wall_clocks(0);
    cluster.run_for(1_000);
    cluster.restart_all();
    assert_eq!(cluster.payloads("a"), ["first"]);
}

#[test]
fn messages_age_across_restarts_while_the_clock_is_in_doubt() {
    let mut cluster = Cluster::founded(1, BYTES_MAX, 1);
    let brief = Properties {
        ttl_ms: 300_000,
        ..PLAIN
    };
    cluster.store_all("a", &[Message::new(&brief, b"brief")]);
    cluster.set_wall_clocks(-30 * DAY_MS);
    for is_stored in [true, true, false] {
        cluster.restart_all();
        cluster.run_for(130_000);
        assert_eq!(cluster.payloads("a").len(), usize::from(is_stored));
    }
}

#[test]
fn downtime_counts_again_when_clocks_that_were_ahead_have_returned() {
    for seats in [1, 3] {
        let mut cluster = Cluster::founded(seats, BYTES_MAX, 1);
        cluster.store("a", b"before");
        for lead_ms in [365 * DAY_MS, 0] {
            cluster.set_wall_clocks(lead_ms);
            cluster.run_for(4_000);
        }
        cluster.rest_for(6 * DAY_MS as u64);
        assert_eq!(cluster.payloads("a"), ["before"]);
        cluster.rest_for(2 * DAY_MS as u64);
        assert!(cluster.payloads("a").is_empty());
    }
}
