//! Two processes never own a role at the same true time, and all receivers of a channel have the same messages in the same order.
//! The faults are clocks that run a fifth apart, paused processes, partitions, and crashes of any process.

mod clock;
mod ledger;
mod world;

use rolecast_quorum::canary::{Canary, plant};

use self::world::World;

/// Seconds with faults in each run.
const SECONDS: u64 = 60;

fn sweep(electors: usize) {
    let (mut grants, mut losses, mut received) = (0, 0, 0);
    let seeds = crate::seeds(200);
    let count = seeds.end - seeds.start;
    for seed in seeds {
        let mut world = World::new(electors, 4, seed);
        if let Err(broken) = world.run(SECONDS) {
            panic!("{electors} electors, seed {seed}: {broken}");
        }
        grants += world.grants;
        losses += world.losses;
        received += world.ledger.received;
    }
    println!(
        "{electors} electors: {grants} grants, {losses} lost with their leases; {received} messages received"
    );
    assert!(
        grants > 2 * count && losses > 0 && received > 20 * count,
        "hardly anything happened"
    );
}

#[test]
fn three_electors_grant_a_role_to_one() {
    sweep(3);
}

#[test]
fn five_electors_grant_a_role_to_one() {
    sweep(5);
}

#[test]
fn planted_bugs_are_found() {
    // The first takes more than a thousand seeds: the search begins shortly before one that shows it.
    for (canary, first) in [
        (Canary::RenewedAlone, 1_650),
        (Canary::ExpiredAtOnce, 0),
        (Canary::FenceStartsOver, 0),
    ] {
        plant(Some(canary));
        let broken = |seed| World::new(3, 4, seed).run(SECONDS).err();
        let found = (first..first + 3_000).find_map(|seed| Some((seed, broken(seed)?)));
        plant(None);
        println!("{canary:?}: {found:?}");
        let (seed, _) = found.unwrap_or_else(|| panic!("{canary:?} was not found"));
        assert!(
            broken(seed).is_none(),
            "seed {seed} fails without {canary:?} too"
        );
    }
}
