//! Two processes never own a role at the same true time, and all receivers of a channel have the same messages in the same order.
//! The faults are clocks that run a fifth apart, paused processes, partitions, and crashes of any process, and the mistakes of an operator.

use std::collections::BTreeSet;

use rolecast_quorum::canary::{Canary, plant};
use rolecast_simulator::models::owners::{MS, ROLES, SECOND, SECONDS, Shape, World, name};
use rolecast_test_support::effort;

/// Returns the mistakes that were made.
fn sweep(shape: impl Fn(u64) -> Shape) -> BTreeSet<&'static str> {
    let electors = shape(0).electors;
    let mut mistakes = BTreeSet::new();
    let mut grants = 0;
    let mut losses = 0;
    let mut received = 0;
    let seeds = 0..effort(40, 200);
    let count = seeds.end - seeds.start;
    for seed in seeds {
        let mut world = World::new(shape(seed), 4, seed);
        if let Err(broken) = world.run(SECONDS) {
            panic!("{electors} electors, seed {seed}: {broken}");
        }
        mistakes.extend(world.mistakes.keys());
        grants += world.grants;
        losses += world.losses;
        received += world.received();
    }
    println!(
        "{electors} electors: {grants} grants, {losses} lost with their leases; {received} messages received"
    );
    assert!(
        grants > 2 * count && losses > 0 && received > 20 * count,
        "hardly anything happened"
    );
    mistakes
}

#[test]
fn three_electors_grant_a_role_to_one() {
    sweep(|_| Shape::plain(3));
}

#[test]
fn five_electors_grant_a_role_to_one() {
    sweep(|_| Shape::plain(5));
}

#[test]
fn three_electors_survive_their_operator() {
    let mistakes = sweep(|seed| Shape::operated(3, seed));
    assert_eq!(mistakes.len(), 7, "{mistakes:?}");
}

#[test]
fn pattern_subscribers_get_the_same_order_as_holders() {
    sweep(|seed| Shape {
        has_subscribers: true,
        ..if seed % 2 == 0 {
            Shape::plain(3)
        } else {
            Shape::operated(3, seed)
        }
    });
}

#[test]
fn a_late_answer_takes_no_holder_back() {
    World::new(Shape::operated(3, 375), 4, 375)
        .run(SECONDS)
        .unwrap();
}

#[test]
fn five_electors_survive_their_operator() {
    sweep(|seed| Shape::operated(5, seed));
}

/// Three electors and an owner on this machine, which has a lease of 1, 2 or 10 s on machine 3, 4 or 5.
fn owned_on(machine: usize, is_far: bool, seed: u64) -> World {
    let shape = Shape {
        is_far,
        ..Shape::operated(3, seed)
    };
    let mut world = World::new(shape, 3, seed);
    world.claim(machine, ROLES[0]);
    world.pass_calmly(15 * SECOND + seed * 37 * MS).unwrap();
    assert_eq!(world.grants, 1, "seed {seed}");
    world
}

#[test]
fn an_owner_keeps_its_role_without_its_link_to_the_leader() {
    for seed in 0..12 {
        let owner = 3 + seed as usize % 3;
        let mut world = owned_on(owner, false, seed);
        world.cut_link(owner, world.leader().unwrap());
        world.pass_calmly(30 * SECOND).unwrap();
        assert_eq!(world.losses, 0, "seed {seed}");
    }
}

#[test]
fn an_owner_keeps_its_role_when_the_leader_of_a_resting_group_dies() {
    for seed in 0..20 {
        let mut world = owned_on(4, false, seed);
        world.kill(world.leader().unwrap());
        world.pass_calmly(10 * SECOND).unwrap();
        assert_eq!(world.losses, 0, "seed {seed}");
    }
}

#[test]
fn an_owner_keeps_its_role_across_continents() {
    for seed in 0..6 {
        let mut world = owned_on(3 + seed as usize % 3, true, seed);
        world.pass_calmly(30 * SECOND).unwrap();
        assert_eq!(world.losses, 0, "seed {seed}");
    }
}

#[test]
fn the_shortest_lease_has_its_next_owner_within_1_8_seconds() {
    for seed in 0..10 {
        let mut world = owned_on(3, false, seed);
        world.claim(4, ROLES[0]);
        world.pass_calmly(3 * SECOND).unwrap();
        world.kill(3);
        world.pass_calmly(1_800 * MS).unwrap();
        assert_eq!(world.owners(&name(ROLES[0])).len(), 1, "seed {seed}");
    }
}

#[test]
fn idle_electors_rest() {
    let mut world = World::new(Shape::operated(3, 0), 0, 0);
    world.pass_calmly(10 * SECOND).unwrap();
    world.messages = 0;
    world.pass_calmly(60 * SECOND).unwrap();
    // A hello and a heartbeat in each direction every 1.5 s, and a few empty entries.
    assert!(world.messages < 60 * 10, "{} messages", world.messages);
}

#[test]
fn planted_bugs_are_found() {
    let plain: fn(u64) -> Shape = |_| Shape::plain(3);
    let operated: fn(u64) -> Shape = |seed| Shape::operated(3, seed);
    for (canary, shape) in [
        (Canary::ExpiredAtOnce, plain),
        (Canary::FenceReused, plain),
        (Canary::LateHolderSkips, operated),
    ] {
        let is_broken = |seed| World::new(shape(seed), 4, seed).run(SECONDS).is_err();
        plant(Some(canary));
        let found = (0..100).find(|&seed| is_broken(seed));
        plant(None);
        let seed = found.unwrap_or_else(|| panic!("{canary:?} was not found"));
        assert!(!is_broken(seed), "seed {seed} fails without {canary:?} too");
    }
}

/// These seeds break if a leader renews leases without confirming that it leads, and if a new group forgets a long lease.
#[test]
fn rare_schedules_hold() {
    World::new(Shape::plain(3), 4, 193).run(SECONDS).unwrap();
    World::new(Shape::operated(3, 144), 4, 144)
        .run(SECONDS)
        .unwrap();
}
