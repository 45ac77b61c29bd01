//! Errors that go away again destroy nothing, and a minority's full disk or memory stops nothing.

use rolecast_kept::simulated::{Image, Scarcity};
use rolecast_kept::{Message, Query, Reply, Trouble};

use crate::cluster::{Cluster, Input};
use crate::script::{PLAIN, consumer, role};
use crate::sweep;

const BYTES_MAX: u64 = 1 << 20;
const EMFILE: i32 = 24;

/// A single keeper whose one message lies before its last checkpoint.
fn with_an_old_message(seed: u64) -> Cluster {
    let mut cluster = Cluster::founded(1, BYTES_MAX, seed);
    cluster.store("a", &[b'x'; 12_000]);
    cluster.churn();
    cluster
}

#[test]
fn a_read_that_lacks_a_descriptor_is_no_damage() {
    let mut cluster = with_an_old_message(1);
    cluster.run_for(5_000);
    cluster.nodes[0].disk.lock().scarcity = Some(Scarcity {
        errno: EMFILE,
        percent: 100,
    });
    let reply = cluster.ask(Query::Read(role("a"), 0));
    assert!(
        matches!(&reply, Reply::Unavailable(Trouble::Stopped(why)) if why.contains("open files")),
        "{reply:?}"
    );
    cluster.run_for(1_000);
    assert!(cluster.is_healthy(), "{}", cluster.describe());
    cluster.nodes[0].disk.lock().scarcity = None;
    assert_eq!(cluster.payloads("a").len(), 1);
}

#[test]
fn a_start_that_lacks_a_descriptor_is_no_damage() {
    let mut cluster = with_an_old_message(1);
    let mut failures = 0;
    for _ in 0..200 {
        cluster.kill(0);
        cluster.nodes[0].disk.lock().scarcity = Some(Scarcity {
            errno: EMFILE,
            percent: 3,
        });
        cluster.start(0);
        cluster.nodes[0].disk.lock().scarcity = None;
        match &cluster.nodes[0].keeper {
            Some(keeper) => assert_eq!((keeper.damage(), keeper.status().missing), (None, 0)),
            None => failures += 1,
        }
    }
    assert!((20..190).contains(&failures), "{failures}");
    cluster.start(0);
    assert_eq!(cluster.payloads("a").len(), 1);
}

#[test]
fn an_unreadable_message_keeps_its_segment_and_comes_back() {
    for restarts in [false, true] {
        let mut cluster = with_an_old_message(1);
        let mut files = cluster.nodes[0].disk.lock().image().into_iter();
        let has_payload = |bytes: &[u8]| bytes.windows(100).any(|part| part == [b'x'; 100]);
        let (name, _) = files.find(|(_, bytes)| has_payload(bytes)).unwrap();
        cluster.nodes[0].disk.lock().unreadable_file = Some(name);
        let reply = cluster.ask(Query::Read(role("a"), 0));
        assert_eq!(reply, Reply::Unavailable(Trouble::Unreadable));
        cluster.churn();
        if restarts {
            cluster.cut_all_power();
            cluster.start_all();
            cluster.churn();
        }
        assert_eq!(cluster.status(0).unwrap().missing, 1);
        cluster.nodes[0].disk.lock().unreadable_file = None;
        cluster.await_health();
        assert_eq!(cluster.payloads("a").len(), 1);
    }
}

#[test]
fn one_full_disk_stops_no_send() {
    sweep(6, |seed| {
        let mut cluster = Cluster::founded(3, BYTES_MAX, seed);
        let full = (cluster.await_leader() + seed as usize) % 3;
        cluster.nodes[full].disk.lock().capacity = 0;
        let batch = vec![Message::new(&PLAIN, &[1; 1_000]); 10];
        for _ in 0..50 {
            assert!(cluster.stores_soon("a", &batch), "{}", cluster.describe());
        }
        cluster.run_for(5_000);
        let status = cluster.status(full).unwrap();
        assert!(status.trouble.is_some() || status.missing > 0, "{status:?}");
        cluster.nodes[full].disk.lock().capacity = u64::MAX;
        cluster.await_health();
        cluster.kill((full + 1) % 3);
        assert_eq!(cluster.finish_all("a"), 500);
    });
}

#[test]
fn other_work_in_one_keepers_memory_stops_no_send() {
    const LIMIT: u64 = 1 << 20;
    sweep(6, |seed| {
        let mut cluster = Cluster::founded(3, BYTES_MAX, seed);
        let batch = vec![Message::new(&PLAIN, b"x"); 100];
        cluster.store_all("a", &batch);
        let crowded = (cluster.await_leader() + seed as usize) % 3;
        cluster.nodes[crowded].memory = Some((1_000, LIMIT));
        cluster.run_for(1_000);
        for _ in 0..10 {
            assert!(cluster.stores_soon("a", &batch), "{}", cluster.describe());
        }
        cluster.run_for(5_000);
        let trouble = cluster.troubles().remove(crowded).unwrap();
        assert!(trouble.to_string().contains("no memory"), "{trouble}");
        cluster.nodes[crowded].memory = Some((LIMIT, LIMIT));
        cluster.await_health();

        // An index that fills a keeper's own limit stops all sends.
        cluster.nodes[crowded].memory = Some((1_000, 1_000));
        cluster.run_for(1_000);
        assert!(!cluster.stores_soon("a", &batch));
        cluster.nodes[crowded].memory = Some((LIMIT, LIMIT));
        cluster.kill((crowded + 1) % 3);
        assert_eq!(cluster.finish_all("a"), 1_100);
    });
}

#[test]
fn other_work_that_takes_all_it_may_leaves_the_only_keeper_room() {
    let mut cluster = Cluster::founded(1, BYTES_MAX, 1);
    cluster.store_all("a", &vec![Message::new(&PLAIN, b"x"); 2_000]);
    cluster.run_for(1_000);
    let keeper = cluster.nodes[0].keeper.as_mut().unwrap();
    let used = keeper.fit_memory(1 << 30, 1 << 30);
    let left_by_others = used + used / 50;
    cluster.nodes[0].memory = Some((left_by_others / 8 * 7, 4 * used));
    cluster.store("a", b"next");
}

#[test]
fn a_keeper_whose_disk_was_full_a_moment_ago_takes_over() {
    let mut cluster = Cluster::founded(3, BYTES_MAX, 1);
    let leader = cluster.await_leader();
    // Of equal followers, the last one is asked.
    let successor = cluster.all().rfind(|node| *node != leader).unwrap();
    cluster.nodes[successor].disk.lock().capacity = 0;
    cluster.run_for(8_000);
    cluster.nodes[successor].disk.lock().capacity = u64::MAX;
    cluster.run_for(2_000);
    let keeper = cluster.nodes[leader].keeper.as_mut().unwrap();
    keeper.hand_over().unwrap();
    cluster.give(leader, Input::Seat);
    cluster.run_for(100);
    cluster.stop(leader);
    cluster.run_for(200);
    assert_eq!(cluster.leader(), Some(successor));
}

#[test]
fn a_damaged_keeper_catches_up_on_a_disk_that_its_damaged_copy_fills() {
    let mut cluster = Cluster::founded(3, BYTES_MAX, 1);
    let batch = vec![Message::new(&PLAIN, &[1; 1_000]); 10];
    for _ in 0..50 {
        cluster.store_all("a", &batch);
    }
    cluster.store("a", b"boots");
    cluster.store("a", b"the last");
    cluster.run_for(1_000);
    let disk = cluster.nodes[2].disk.clone();
    let bytes = disk.lock().bytes();
    disk.lock().capacity = bytes + bytes / 3;
    cluster.damage(2, "boots");
    cluster.await_health();
    assert_eq!(disk.lock().counts.set_aside, 1);
}

#[test]
fn a_keeper_without_room_to_catch_up_says_so() {
    let mut cluster = Cluster::founded(3, BYTES_MAX, 1);
    let batch = vec![Message::new(&PLAIN, &[1; 1_000]); 10];
    for _ in 0..50 {
        cluster.store_all("a", &batch);
    }
    cluster.nodes[2].disk.lock().capacity = 200_000;
    cluster.replace_disk(2, Image::new());
    cluster.run_for(10_000);
    let trouble = cluster.troubles().remove(2).unwrap();
    assert!(trouble.to_string().contains("no room"), "{trouble}");
    cluster.nodes[2].disk.lock().capacity = u64::MAX;
    cluster.await_health();
}

impl Cluster {
    /// Creates a consumer, and lets it finish all messages of a role; returns their number.
    fn finish_all(&mut self, name: &str) -> usize {
        self.run_for(3_000);
        self.subscribe(&consumer(name, "b"));
        let waiting = self.consumer_of(name).waiting as usize;
        self.finish(&consumer(name, "b"), waiting).len()
    }
}

#[test]
fn an_unreadable_message_makes_room_for_its_own_repair() {
    let mut cluster = Cluster::founded(3, BYTES_MAX, 1);
    let follower = (cluster.await_leader() + 1) % 3;
    let large = [&[1; 300_000][..], b"boots", &[1; 300_000]].concat();
    cluster.store("a", &large);
    // A checkpoint follows, so that the damage is not in the log that a restart replays.
    for _ in 0..60 {
        cluster.store("b", &[2; 10_000]);
        cluster.finish_all("b");
    }
    cluster.run_for(3_000);
    cluster.damage(follower, "boots");
    cluster.await_health();
    assert_eq!(cluster.nodes[follower].disk.lock().counts.set_aside, 0);
    cluster.store("b", b"next");
}

#[test]
fn a_job_that_cannot_be_read_is_not_taken_for_one_with_a_single_attempt() {
    let mut cluster = Cluster::founded(1, 1 << 20, 1);
    let id = consumer("a", "b");
    cluster.store("a", b"job");
    cluster.subscribe(&id);
    let secret = cluster.take(&id, 1)[0].terms.secret;
    cluster.cut_all_power();
    cluster.start_all();
    cluster.await_health();
    let query = || Query::Attempt {
        secret,
        has_result: false,
    };
    cluster.nodes[0].disk.lock().scarcity = Some(Scarcity {
        errno: EMFILE,
        percent: 100,
    });
    assert_eq!(cluster.ask(query()), Reply::Unavailable(Trouble::Busy));
    cluster.nodes[0].disk.lock().scarcity = None;
    let reply = cluster.ask(query());
    assert!(matches!(reply, Reply::Attempt(Some((_, terms))) if !terms.runs_once));
}
