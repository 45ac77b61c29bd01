//! Schedules that chance rarely finds. Each loses a confirmed message, or forks the log, if one rule is broken.

use std::cell::Cell;
use std::rc::Rc;

use rolecast_kept::simulated::Image;
use rolecast_kept::{Message, Reply, Trouble};

use crate::cluster::{Cluster, Event};
use crate::script::{PLAIN, consumer, purge_query, store_query};
use crate::sweep;

const BYTES_MAX: u64 = 1 << 20;

/// The leader loses its disk, and the one follower that has acknowledged the message loses power.
pub(crate) fn power_cut_after_an_answer(seed: u64) {
    let (mut cluster, [leader, follower, _]) = founded(seed);
    cluster.split(&[leader, follower]);
    cluster.run_for(2_000);
    cluster.nodes[follower].stalled_until_ms = cluster.now_ms + 100;
    let is_confirmed = cluster.offer(leader, "confirmed", 90);
    cluster.kill(follower);
    cluster.nodes[follower].disk.lock().cut_power_keeping(0.0);
    cluster.replace_disk(leader, Image::new());
    cluster.expect_after_healing(is_confirmed);
}

/// The one follower that has the message goes back in time, while the leader is away for some seconds.
fn disk_goes_back_while_the_leader_is_away(seed: u64) {
    let (mut cluster, [leader, follower, _]) = founded(seed);
    let backup = cluster.nodes[follower].disk.lock().image();
    cluster.split(&[leader, follower]);
    assert!(cluster.offer(leader, "confirmed", 3_000));
    cluster.split(&[leader]);
    cluster.replace_disk(follower, backup);
    cluster.run_for(5_000);
    if let Some(other) = cluster.leader().filter(|other| *other != leader) {
        cluster.offer(other, "other", 1_000);
    }
    cluster.expect_after_healing(true);
}

/// One follower has synced an entry that the leader loses in a power cut, and the others go on without that follower.
fn leader_loses_what_a_follower_has(seed: u64) {
    let (mut cluster, [leader, follower, _]) = founded(seed);
    cluster.split(&[leader, follower]);
    cluster.run_for(2_000);
    cluster.nodes[leader].stalled_until_ms = cluster.now_ms + 100;
    assert!(!cluster.offer(leader, "unconfirmed", 90));
    cluster.kill(leader);
    cluster.nodes[leader].disk.lock().cut_power_keeping(0.0);
    cluster.split(&[follower]);
    cluster.start(leader);
    cluster.store("a", b"confirmed");
    cluster.expect_after_healing(true);
}

/// A voter forgets its vote, and helps the former leader to commit. Then the candidate gets its last vote.
fn voter_forgets_its_vote(seed: u64) {
    let (mut cluster, [leader, loyal, ..]) = founded::<5>(seed);
    let backups = Vec::from_iter(cluster.nodes.iter().map(|node| node.disk.lock().image()));
    // Each candidate reaches one voter, and the first vote decides who they are.
    let rebels = Vec::from_iter(cluster.all().filter(|node| ![leader, loyal].contains(node)));
    let pair = Rc::new(Cell::new(None));
    let first = Rc::clone(&pair);
    cluster.split_votes(vec![leader, loyal], move |from, to, kind| match kind {
        _ if first.get().is_some() => false,
        "Vote" => first.replace(Some((to, from))).is_none(),
        _ => rebels.iter().find(|node| **node != from) == Some(&to),
    });
    cluster.await_that("a vote", |_| pair.get().is_some());
    let (candidate, voter) = pair.get().expect("it has voted");
    cluster.run_for(10);

    cluster.split_votes(vec![leader, loyal, voter], |_, _, _| false);
    cluster.replace_disk(voter, backups[voter].clone());
    let serves = |cluster: &Cluster| {
        cluster
            .status(leader)
            .is_some_and(|status| status.is_leader)
    };
    let is_confirmed = cluster.run_until(600, serves) && cluster.offer(leader, "confirmed", 600);

    cluster.split_votes(vec![leader, loyal, voter], |_, _, _| true);
    cluster.run_for(260);
    cluster.split_votes(vec![leader, loyal], |_, _, _| true);
    cluster.run_for(1_000);
    cluster.offer(candidate, "other", 1_000);
    cluster.expect_after_healing(is_confirmed);
}

/// The only keeper finds a damaged frame before intact ones.
fn bit_flips_in_the_only_copy(seed: u64) {
    let (mut cluster, [only]) = founded(seed);
    for payload in ["damaged", "confirmed"] {
        cluster.store("a", payload.as_bytes());
    }
    cluster.damage(only, "damaged");
    cluster.run_for(15_000);
    assert_eq!(cluster.troubles(), [Some(Trouble::NeedsRecovery)]);
}

/// A store with one message; the leader comes first among its nodes.
fn founded<const SEATS: usize>(seed: u64) -> (Cluster, [usize; SEATS]) {
    let mut cluster = Cluster::founded(SEATS, BYTES_MAX, seed);
    cluster.store("a", b"first");
    cluster.run_for(1_000);
    let leader = cluster.await_leader();
    (cluster, std::array::from_fn(|at| (leader + at) % SEATS))
}

impl Cluster {
    /// Cuts these nodes off from the others, and heals all other links.
    pub(crate) fn split(&mut self, side: &[usize]) {
        let side = side.to_vec();
        let is_within = move |from, to, _: &str| side.contains(&from) == side.contains(&to);
        self.network.filter = Some(Box::new(is_within));
    }

    /// As `split`, but keepers can compare across the cut, and `passes` decides about votes and the requests for them.
    fn split_votes(
        &mut self,
        side: Vec<usize>,
        mut passes: impl FnMut(usize, usize, &str) -> bool + 'static,
    ) {
        self.network.filter = Some(Box::new(move |from, to, kind| {
            let is_within = side.contains(&from) == side.contains(&to);
            match kind {
                "Report" | "Pieces" | "Copies" | "Fetch" => true,
                "RequestVote" | "Vote" => is_within && passes(from, to, kind),
                _ => is_within,
            }
        }));
    }

    /// Whether one keeper confirms a message within that time.
    pub(crate) fn offer(&mut self, node: usize, payload: &str, ms: u64) -> bool {
        let message = Message::new(&PLAIN, payload.as_bytes());
        let query = store_query(self.now_ms, "a", &[message]);
        let id = self.query(node, query, 0);
        let is_stored = |cluster: &Event| matches!(cluster, Event::Reply(of, Some(Reply::Stored(_, _))) if *of == id);
        self.run_until(ms, |cluster| cluster.events.iter().any(is_stored))
    }

    fn expect_after_healing(&mut self, is_confirmed: bool) {
        self.network.filter = None;
        self.start_all();
        self.run_for(3_000);
        self.await_health();
        let payloads = self.payloads("a");
        assert_eq!(payloads[0], "first");
        let is_there = payloads.iter().any(|payload| payload == "confirmed");
        assert!(is_there || !is_confirmed, "only {payloads:?} are left");
    }
}

#[test]
fn no_schedule_loses_a_confirmed_message() {
    sweep(20, |seed| {
        power_cut_after_an_answer(seed);
        disk_goes_back_while_the_leader_is_away(seed);
        leader_loses_what_a_follower_has(seed);
        voter_forgets_its_vote(seed);
        bit_flips_in_the_only_copy(seed);
    });
}

/// After a power cut the two holders of a message no longer know that it is committed, and only a keeper without its payload does.
#[test]
fn a_keeper_that_fetches_the_state_keeps_the_payloads_in_its_tail() {
    let (mut cluster, [leader, follower, late]) = founded(1);
    cluster.split(&[leader, follower]);
    cluster.run_for(2_000);
    // The entries that the third keeper lacks are recycled, so it has to fetch the state.
    let busy = consumer("busy", "b");
    cluster.subscribe(&busy);
    for _ in 0..40 {
        cluster.store("busy", &[1; 30_000]);
        cluster.finish(&busy, 1);
    }
    cluster.ask(purge_query("busy", 0..u64::MAX));
    assert!(cluster.offer(leader, "confirmed", 1_000));
    cluster.network.filter = Some(Box::new(|_, _, kind| kind != "Copies"));
    let index = cluster.status(leader).map(|status| status.commit_index);
    cluster.await_that("the state", |cluster| {
        cluster.status(late).map(|status| status.commit_index) == index
    });
    cluster.run_for(100);
    cluster.cut_all_power();
    cluster.start_all();
    // It has to become the source of the others: as the leader, or as the voter that is furthest.
    cluster.network.filter = Some(Box::new(move |from, to, kind| {
        kind != "Copies"
            && (kind == "Report" || from == late || to == late)
            && (kind != "RequestVote" || from == late)
    }));
    cluster.run_for(10_000);
    cluster.expect_after_healing(true);
}

#[test]
fn a_leader_whose_disk_hangs_is_replaced() {
    let (mut cluster, [leader, follower, other]) = founded(1);
    cluster.nodes[leader].stalled_until_ms = cluster.now_ms + 60_000;
    let leads =
        |cluster: &Cluster, node| cluster.status(node).is_some_and(|status| status.is_leader);
    assert!(cluster.run_until(4_000, |cluster| leads(cluster, follower)
        || leads(cluster, other)));
    let successor = if leads(&cluster, other) {
        other
    } else {
        follower
    };
    assert!(cluster.offer(successor, "confirmed", 1_000));
}
