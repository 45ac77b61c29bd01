//! The random runs of keepers without nodes, and what those runs have to reach.

use std::collections::BTreeMap;
use std::panic::catch_unwind;

use rolecast_kept::canary::{Canary, plant};
use rolecast_simulator::models::store::World;
use rolecast_test_support::effort;

/// Asserts that the runs together have met each of these at least once in so many seeds.
fn sweep(world: impl Fn(u64) -> World, thorough: u64, expected: &[(&str, u64)]) {
    let mut sums = BTreeMap::<&str, u64>::new();
    let seeds = effort(thorough / 2, thorough);
    for seed in 0..seeds {
        println!("seed {seed}");
        for (what, count) in world(seed).run() {
            *sums.entry(what).or_default() += count;
        }
    }
    println!("{seeds} seeds: {sums:#?}");
    for (what, seeds_each) in EXPECTED.iter().chain(expected).filter(|_| seeds >= 10) {
        let sum = sums.get(what).copied().unwrap_or(0);
        assert!(sum >= seeds / seeds_each, "only {sum} {what}");
    }
}

const EXPECTED: [(&str, u64); 11] = [
    ("confirmed batches", 1),
    ("repeated batches", 1),
    ("full", 1),
    ("duplicates", 1),
    ("later attempts", 1),
    ("dead letters", 1),
    ("results", 1),
    ("purges", 1),
    ("freed segments", 1),
    ("failed syncs", 10),
    ("files refused by a full disk", 10),
];
const EXPECTED_OF_GROUPS: [(&str, u64); 3] = [
    ("state transfers", 1),
    ("repaired disks", 2),
    ("stores set aside", 10),
];

#[test]
fn one_keeper_keeps_its_promises() {
    sweep(|seed| World::new(1, seed), 20, &[]);
}

#[test]
fn three_keepers_keep_their_promises() {
    sweep(|seed| World::new(3, seed), 30, &EXPECTED_OF_GROUPS);
}

#[test]
fn five_keepers_keep_their_promises() {
    sweep(|seed| World::new(5, seed), 10, &EXPECTED_OF_GROUPS);
}

/// A follower has no room for the messages that it lacks, and misses a change of the members.
#[test]
fn a_full_follower_enters_the_next_configuration() {
    World::new(5, 88).run();
}

#[test]
fn keepers_that_come_and_go_keep_their_promises() {
    let expected = [("resizes", 2), ("readmitted keepers", 1)];
    sweep(World::with_changing_machines, 10, &expected);
}

#[test]
fn leased_jobs_keep_their_promises() {
    let runs = Vec::from_iter((0..effort(8, 100)).map(|seed| World::with_jobs(seed).run()));
    for what in ["granted leases", "hand-overs", "aimed faults", "restores"] {
        assert!(
            runs.iter().any(|counts| counts.contains_key(what)),
            "no {what}"
        );
    }
}

#[test]
fn a_planted_bug_is_found() {
    let run = |seed| World::new(1, seed).run();
    plant(Some(Canary::DirectoryNotSynced));
    let found = (0..100).find(|seed| catch_unwind(|| run(*seed)).is_err());
    plant(None);
    run(found.expect("some seed shows the bug"));
}
