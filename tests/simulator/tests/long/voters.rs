//! Voters on a network where everything goes wrong that may: they never disagree, and go on once it heals.

use rolecast_quorum::canary::{Canary, plant};
use rolecast_simulator::models::voters::{Crashes, Faults, STEPS, World};
use rolecast_test_support::effort;

fn sweep(seats: usize, crashes: Crashes) {
    let faults = Faults {
        crashes,
        ..Faults::ALL
    };
    let mut committed = 0;
    let mut generations = 0;
    let mut groups = 0;
    let seeds = 0..effort(60, 300);
    let count = seeds.end - seeds.start;
    for seed in seeds {
        let mut world = World::new(seats, seed, faults);
        if let Err(broken) = world.run(STEPS) {
            panic!("{seats} seats, seed {seed}, {faults:?}: {broken}");
        }
        committed += world.committed;
        generations += world.generations;
        groups += world.groups;
    }
    println!(
        "{seats} seats, {crashes:?}: {committed} committed, {generations} generations, {groups} groups"
    );
    assert!(committed > 200 * count, "hardly anything was committed");
}

#[test]
fn three_voters_agree_whatever_crashes() {
    sweep(3, Crashes::Any);
}

#[test]
fn five_voters_agree_whatever_crashes() {
    sweep(5, Crashes::Any);
}

#[test]
fn three_voters_replace_each_other() {
    sweep(3, Crashes::Single);
}

#[test]
fn five_voters_replace_each_other() {
    sweep(5, Crashes::Single);
}

#[test]
fn voters_agree_without_crashes() {
    sweep(3, Crashes::None);
}

#[test]
fn one_voter_decides_alone() {
    sweep(1, Crashes::Any);
}

#[test]
fn a_planted_bug_is_found() {
    let run = |seed| World::new(3, seed, Faults::ALL).run(STEPS);
    plant(Some(Canary::QuorumOneShort));
    let found = (0..20).find(|&seed| run(seed).is_err_and(|broken| broken.starts_with("fork")));
    plant(None);
    assert!(run(found.expect("some seed shows the bug")).is_ok());
}
