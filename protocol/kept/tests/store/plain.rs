//! The life of a store in which nothing goes wrong but the power.

use rolecast_kept::Message;

use crate::cluster::Cluster;
use crate::script::{PLAIN, consumer, purge_query};

const BYTES_MAX: u64 = 1 << 20;
const SMALL: u64 = 256 << 10;

#[test]
fn messages_are_stored_delivered_and_survive_a_power_cut() {
    for seats in [1, 3, 5] {
        let mut cluster = Cluster::founded(seats, BYTES_MAX, 1);
        let billing = consumer("a", "b");
        for (position, payload) in (1..).zip(["one", "two", "three"]) {
            assert_eq!(cluster.store("a", payload.as_bytes()), position);
        }
        cluster.subscribe(&billing);
        assert_eq!(cluster.finish(&billing, 1)[0].message.payload(), "one");
        assert_eq!(cluster.take(&billing, 1)[0].attempt.number, 1);

        cluster.cut_all_power();
        cluster.start_all();
        // The first leader may be replaced at once.
        cluster.run_for(3_000);
        assert_eq!(cluster.payloads("a"), ["one", "two", "three"]);
        let rest = cluster.finish(&billing, 2);
        let attempts: Vec<_> = rest
            .iter()
            .map(|delivery| (delivery.attempt.position, delivery.attempt.number))
            .collect();
        // A worker might still have the message that was running, so that waits for the grace period.
        assert_eq!(attempts, [(3, 1), (2, 2)]);
        assert_eq!(cluster.roles()[0].waiting, 0);
        cluster.await_health();
    }
}

#[test]
fn space_is_reused_while_old_messages_stay() {
    for seats in [1, 3] {
        let mut cluster = Cluster::founded(seats, BYTES_MAX, 2);
        let busy = consumer("busy", "b");
        cluster.subscribe(&busy);
        let batch = vec![Message::new(&PLAIN, &[5; 1_000]); 20];
        // Each segment gets a message that stays.
        for round in 0..250 {
            cluster.store("old", &[round]);
            cluster.store_all("busy", &batch);
            cluster.finish(&busy, batch.len());
        }
        cluster.cut_all_power();
        cluster.start_all();
        assert!(cluster.payloads("old").concat().into_iter().eq(0..250));
        cluster.ask(purge_query("busy", 0..u64::MAX));
        cluster.await_health();
        cluster.run_for(3_000);
        for node in &cluster.nodes {
            assert!(node.disk.lock().bytes() < BYTES_MAX / 2);
        }
    }
}

#[test]
fn consumers_drain_at_the_limit_and_on_a_full_disk() {
    for (seats, is_disk_full) in [(1, false), (3, false), (1, true), (3, true)] {
        for payload_bytes in [1, 100, 2_000] {
            let mut cluster = Cluster::founded(seats, SMALL, 3);
            let id = consumer("a", "b");
            let batch = vec![Message::new(&PLAIN, &vec![1; payload_bytes]); 10];
            cluster.states = None;
            let mut batches = 0;
            while cluster.stores_soon("a", &batch) {
                batches += 1;
                for node in cluster.nodes.iter().filter(|_| is_disk_full) {
                    let mut disk = node.disk.lock();
                    if disk.bytes() > SMALL / 2 {
                        disk.capacity = disk.bytes();
                    }
                }
            }
            assert!(batches >= 3, "{}", cluster.describe());
            cluster.subscribe(&id);
            // One at a time, which takes the most space.
            for _ in 0..batches * batch.len() {
                cluster.finish(&id, 1);
            }
            assert_eq!(cluster.roles()[0].waiting, 0);
            cluster.run_for(2_000);
            cluster.store_all("a", &batch);
        }
    }
}
