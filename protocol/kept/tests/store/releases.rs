//! The stores that the command of each release has left behind, as `testdata/record` makes them. Their files are never written again.
//!
//! One follower was killed first, and the other one later. The leader then appended one more message, which it could not commit.
//! Meanwhile a worker was running the third of four jobs.

use rolecast_kept::simulated::Image;
use rolecast_kept::simulated::inspection::LogView;
use rolecast_kept::{
    Format, Message, Outcome, Properties, Query, Reply, ScheduleSelection, Stored,
};

use crate::cluster::Cluster;
use crate::formats::image_in;
use crate::script::{PLAIN, consumer, role, stored_reply};

const BYTES_MAX: u64 = 4 << 20;

struct Release {
    name: &'static str,
    format: Format,
}

const RELEASES: [Release; 4] = [
    Release {
        name: "0.1.2",
        format: Format::V1,
    },
    Release {
        name: "0.1.3",
        format: Format::V2,
    },
    Release {
        name: "0.1.4",
        format: Format::V3,
    },
    Release {
        name: "0.1.5",
        format: Format::V4,
    },
];

impl Release {
    fn image(&self, folder: &str) -> Image {
        image_in(&format!("{}/{folder}", self.name))
    }

    /// Machines with empty disks, a minute after the recording.
    fn machines(&self, seats: usize, seed: u64) -> Cluster {
        let path = format!("{}/testdata/{}", env!("CARGO_MANIFEST_DIR"), self.name);
        let recorded = std::fs::read_to_string(format!("{path}/recorded-ms")).unwrap();
        let recorded_ms: i64 = recorded.trim().parse().unwrap();
        let mut cluster = Cluster::new(seats, BYTES_MAX, seed);
        cluster.set_wall_clocks(recorded_ms + 60_000 - cluster.now(0).wall_ms as i64);
        cluster
    }

    /// Machines that have the keepers' directories, and are not started.
    fn keepers(&self, seed: u64) -> Cluster {
        let cluster = self.machines(3, seed);
        for node in cluster.all() {
            let image = self.image(&format!("keeper-{}", node + 1));
            cluster.nodes[node].disk.lock().restore(image);
        }
        cluster
    }

    /// Checks that the store has all that was confirmed, and that it works.
    fn assert_whole(&self, cluster: &mut Cluster, orders: &[&str]) {
        let name = self.name;
        let mut payloads = cluster.payloads("orders");
        payloads.pop_if(|last| last == "unconfirmed");
        assert_eq!(payloads, orders, "{name}");
        let leader = cluster.await_leader();
        assert_eq!(format_of(cluster, leader), Format::LATEST, "{name}");

        let Reply::Messages(last) = cluster.ask(Query::Last(role("orders"), "shoes".into())) else {
            panic!("{name}: the key is not found");
        };
        assert_eq!(last.items[0].message.headers().get("region"), Some("eu"));
        for (id, position) in [("early", 1), ("late", 2)] {
            let repeat = Message::new(&Properties { id, ..PLAIN }, b"");
            let duplicate = stored_reply(vec![Stored::Duplicate(position)]);
            assert_eq!(cluster.try_store("orders", &[repeat]), duplicate, "{name}");
        }

        let outcome = cluster.ask(Query::Outcome {
            role: role("jobs"),
            position: 1,
            is_job: true,
            wait_ms: 0,
            stored_ms: None,
        });
        let Reply::Outcome(Outcome::Taken(Some(result))) = outcome else {
            panic!("{name}: the first job has no result: {outcome:?}");
        };
        assert_eq!(result.payload(), "result");
        let Reply::Dead(dead) = cluster.ask(Query::Dead(role("jobs"), 0)) else {
            panic!("{name}: the dead letters are not found");
        };
        let dead = Vec::from_iter(dead.items.iter().map(|one| one.found.message.payload()));
        assert_eq!(dead, ["rejected"], "{name}");

        // The worker is gone, and its lease runs out.
        cluster.run_for(60_000);
        let finished = cluster.finish(&consumer("jobs", "default"), 2);
        let mut jobs = Vec::from_iter(finished.iter().map(|job| job.message.payload()));
        jobs.sort();
        assert_eq!(jobs, ["running", "waiting"], "{name}");
        let running = finished.iter().find(|job| job.attempt.position == 3);
        assert!(running.unwrap().attempt.number > 1, "{name}");

        let selection = ScheduleSelection::After(String::new(), 10);
        let Reply::Schedules(schedules, _) = cluster.ask(Query::Schedules(selection)) else {
            panic!("{name}: the schedules are not found");
        };
        assert_eq!(schedules.len(), usize::from(self.format >= Format::V3));
    }
}

const CONFIRMED: [&str; 3] = ["early", "late", "last"];

fn format_of(cluster: &Cluster, node: usize) -> Format {
    cluster.status(node).unwrap().affiliation.unwrap().format
}

#[test]
fn the_recorded_keepers_have_their_format_and_three_positions() {
    for release in RELEASES {
        let mut cluster = release.keepers(1);
        cluster.start_all();
        let mut positions = Vec::new();
        for node in cluster.all() {
            assert_eq!(format_of(&cluster, node), release.format);
            let log = LogView::of(cluster.nodes[node].keeper.as_ref().unwrap());
            positions.push(log.unwrap().last_index());
        }
        positions.sort_unstable();
        assert!(positions.is_sorted_by(|a, b| a < b), "{positions:?}");
    }
}

#[test]
fn any_majority_opens_a_store_whole_and_the_third_keeper_catches_up() {
    for release in RELEASES {
        for absent in 0..3 {
            let mut cluster = release.keepers(1);
            for node in cluster.all().filter(|node| *node != absent) {
                cluster.start(node);
            }
            release.assert_whole(&mut cluster, &CONFIRMED);
            cluster.start(absent);
            cluster.await_health();
        }
    }
}

#[test]
fn a_store_opens_whole_whenever_the_power_fails_during_its_migration() {
    for release in RELEASES {
        // Each keeper in turn fails at each change to its disk, and takes the others with it.
        for victim in 0..3 {
            for changes in 0.. {
                let mut cluster = release.keepers(changes.into());
                cluster.nodes[victim].disk.lock().fails_after = Some(changes);
                cluster.start_all();
                let has_failed = |cluster: &Cluster| cluster.status(victim).is_none();
                cluster.await_that("a failure, or the end of the migration", |cluster| {
                    has_failed(cluster) || cluster.is_healthy()
                });
                if !has_failed(&cluster) {
                    assert!(changes > 2, "a start makes several changes");
                    break;
                }
                cluster.restart_all();
                release.assert_whole(&mut cluster, &CONFIRMED);
            }
        }
    }
}

#[test]
fn a_backup_restores_whole_whenever_the_power_fails() {
    for release in RELEASES {
        for changes in 0.. {
            let mut cluster = release.machines(3, changes.into());
            cluster.states = None;
            cluster.nodes[0]
                .disk
                .lock()
                .restore(release.image("backup"));
            cluster.start_all();
            cluster.run_for(5_000);
            cluster.nodes[0].disk.lock().fails_after = Some(changes);
            cluster.ask_node(0, Query::Recover { is_dry_run: false });
            let has_failed = |cluster: &Cluster| cluster.status(0).is_none();
            cluster.await_that("a failure, or the end of the recovery", |cluster| {
                has_failed(cluster) || cluster.is_healthy()
            });
            let is_last = !has_failed(&cluster);
            cluster.cut_all_power();
            cluster.start_all();
            if !cluster.run_until(20_000, |cluster| cluster.is_healthy()) {
                assert!(!is_last, "{}", cluster.describe());
                cluster.recover();
            }
            release.assert_whole(&mut cluster, &CONFIRMED[..2]);
            if is_last {
                assert!(changes > 2, "a recovery makes several changes");
                break;
            }
        }
    }
}

/// Formats 1 and 2 do not record the members, so the keepers cannot resize such a store by themselves.
#[test]
fn a_recovery_changes_the_number_of_seats_of_a_store_without_members() {
    for release in &RELEASES[..2] {
        let mut cluster = release.keepers(1);
        cluster.states = None;
        cluster.resize(5);
        cluster.start_all();
        assert_eq!(cluster.recover().lost_since_ms, None);
        release.assert_whole(&mut cluster, &CONFIRMED);
    }
}
