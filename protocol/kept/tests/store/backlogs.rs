//! No turn does work in proportion to a backlog.

use rolecast_kept::simulated::SimDisk;
use rolecast_kept::{Backup, Message, Properties, Reply};

use crate::cluster::Cluster;
use crate::script::{PLAIN, consumer};

const TURN_WORK: usize = 200;
const BATCH: usize = 50;

/// Replaces the leader of a grouped backlog that all consumers want, while three backups run. Returns the most lookups that a turn has made since.
fn looks_after_a_restart(messages: usize, consumers: usize, seed: u64) -> usize {
    let mut cluster = Cluster::new(3, 32 << 20, seed);
    cluster.turn_work = TURN_WORK;
    cluster.states = None;
    cluster.start_all();
    cluster.await_members(3);
    let all = Vec::from_iter((0..consumers).map(|number| consumer("a", &format!("c{number}"))));
    all.iter().for_each(|id| cluster.subscribe(id));
    let grouped = |number: usize| {
        let headers = &format!("rolecast-group:{}\n", number % 7);
        Message::new(&Properties { headers, ..PLAIN }, b"")
    };
    for first in (0..messages).step_by(BATCH) {
        cluster.store_all("a", &Vec::from_iter((first..first + BATCH).map(grouped)));
    }
    cluster.run_for(1_000);

    cluster.looks_max = 0;
    let former = cluster.await_leader();
    cluster.stop(former);
    cluster.await_that("another leader", |own| {
        own.leader().is_some_and(|node| node != former)
    });
    let leader = cluster.await_leader();
    for id in &all {
        cluster.set_window(leader, id, 8);
    }
    let mut backups = Vec::from_iter((1..=3).map(|id| Backup::new(Box::new(SimDisk::new(id)), id)));
    for _ in 0..1_000 {
        backups.retain_mut(|backup| {
            cluster.store("b", b"a bystander's");
            let Reply::Backup(part) = cluster.ask(backup.query()) else {
                return true;
            };
            !backup.handle_reply(&part).unwrap().is_complete
        });
    }
    assert!(backups.is_empty(), "the backups get in each other's way");
    cluster.run_for(5_000);
    assert_eq!(cluster.leader(), Some(leader));
    cluster.looks_max
}

/// The cluster itself checks how many messages each turn indexes.
pub(crate) fn short_backlog(seed: u64) {
    looks_after_a_restart(500, 2, seed);
}

/// The node's other shares must not take that memory, and `doctor` has to name it.
#[test]
fn a_backlog_that_fills_the_allowance_counts_before_it_is_indexed() {
    const ALLOWANCE: u64 = 1 << 20;
    let mut cluster = Cluster::new(1, 32 << 20, 1);
    cluster.states = None;
    cluster.start_all();
    cluster.await_members(1);
    cluster.subscribe(&consumer("a", "idle"));
    let grouped = |number: usize| {
        let headers = &format!("rolecast-group:{number}\n");
        Message::new(&Properties { headers, ..PLAIN }, b"")
    };
    for first in (0..5_000).step_by(BATCH) {
        cluster.store_all("a", &Vec::from_iter((first..first + BATCH).map(grouped)));
    }
    cluster.run_for(1_000);
    let keeper = cluster.nodes[0].keeper.as_mut().unwrap();
    let counted = keeper.fit_memory(ALLOWANCE, ALLOWANCE);
    assert!(counted > ALLOWANCE / 8 * 7, "{counted} bytes");
}

#[test]
fn a_longer_backlog_makes_no_turn_longer() {
    // Both backlogs fill whole replies to a backup, which are the longest turns.
    let short = looks_after_a_restart(15_000, 10, 1);
    let long = looks_after_a_restart(60_000, 10, 1);
    assert!(2 * long < 3 * short, "{long} lookups against {short}");
}
