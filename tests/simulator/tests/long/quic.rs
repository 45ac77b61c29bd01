//! Whole nodes in virtual time: the same verdict as at the level of engines, and the same packets every time.

use std::ops::Range;
use std::process::Command;

use rolecast_simulator::{Level, Outcome, Scenario, run};
use rolecast_test_support::effort;

use crate::planted::assert_found;

/// The scenario of a seed, with whole nodes.
fn whole(seed: u64) -> Scenario {
    Scenario {
        level: Level::Quic,
        ..Scenario::draw(seed, None)
    }
}

/// Both levels say the same of every seed: that every promise holds.
fn agree(seeds: Range<u64>) {
    for seed in seeds.take(effort(5, usize::MAX)) {
        let verdict = |outcome: Outcome| outcome.violation.map(|broken| broken.to_string());
        let engines = verdict(run(&Scenario::draw(seed, None)));
        assert_eq!(verdict(run(&whole(seed))), engines, "seed {seed}");
        assert_eq!(engines, None, "seed {seed}");
    }
}

#[test]
fn both_levels_agree_on_seeds_0_to_29() {
    agree(0..30);
}

#[test]
fn both_levels_agree_on_seeds_30_to_59() {
    agree(30..60);
}

#[test]
fn a_seed_gives_the_same_packets_every_time_and_another_seed_gives_others() {
    let hashes = |seeds: Range<u64>| -> Vec<_> {
        let outcomes = seeds.map(|seed| run(&whole(seed)));
        outcomes.map(|outcome| outcome.hash).collect()
    };
    let once = hashes(60..66);
    assert_eq!(once, hashes(60..66));
    let mut distinct: Vec<String> = once.iter().map(ToString::to_string).collect();
    distinct.sort();
    distinct.dedup();
    assert_eq!(distinct.len(), once.len());
}

/// What is printed of a seed, to be compared between processes.
fn line(seed: u64) -> String {
    let outcome = run(&whole(seed));
    let datagrams = outcome.statistics.datagrams;
    format!("seed {seed}: {datagrams} datagrams, {}", outcome.hash)
}

#[test]
fn another_process_sends_the_same_packets() {
    if let Ok(seed) = std::env::var(CHILD) {
        println!("{}", line(seed.parse().expect("it is a number")));
        return;
    }
    for seed in 66..effort(67, 70) {
        let child = Command::new(std::env::current_exe().expect("it runs"))
            .args([
                "--exact",
                "quic::another_process_sends_the_same_packets",
                "--nocapture",
            ])
            .env(CHILD, seed.to_string())
            .output()
            .expect("it can run twice");
        let said = String::from_utf8_lossy(&child.stdout);
        assert!(
            said.contains(&line(seed)),
            "{} is not in {said}",
            line(seed)
        );
    }
}

/// Says which seed the child is to run.
const CHILD: &str = "ROLECAST_SIM_TEST_CHILD";

/// Bugs that are planted in the engine are found through the public library too.
#[test]
fn planted_bugs_are_found() {
    let bugs = [
        ("WatermarkBehind", 20),
        ("RelayForgotten", 200),
        ("EvictedUntold", 200),
        ("DownHoldsRoles", 50),
    ];
    let bugs = bugs.map(|(bug, seeds_max)| (bug, bug.to_owned(), seeds_max));
    assert_found("quic", bugs, |bug, seed| {
        let planted = Scenario {
            canary: Some(bug.to_owned()),
            ..whole(seed)
        };
        run(&planted).violation.is_some() && run(&whole(seed)).violation.is_none()
    });
}
