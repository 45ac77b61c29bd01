//! Bugs that are planted on purpose are found by random seeds, or by the directed tests of the replica.

use std::panic::{AssertUnwindSafe, catch_unwind};

use rolecast_quorum::canary::{Canary, plant};

use super::STEPS;
use super::world::{Crashes, Faults, World};

/// The first seed that fails with a planted bug, and passes without it.
fn found_by(canary: Canary, seeds: u64) -> Option<(u64, String)> {
    (0..seeds).find_map(|seed| {
        let faults = Faults {
            crashes: [Crashes::Single, Crashes::Any][seed as usize % 2],
            ..Faults::ALL
        };
        let run = || World::new(3 + 2 * (seed as usize / 2 % 2), seed, faults).run(STEPS);
        plant(Some(canary));
        let broken = match catch_unwind(AssertUnwindSafe(run)) {
            Ok(held) => held.err(),
            Err(_) => Some("a voter panicked".to_owned()),
        };
        plant(None);
        let broken = broken?;
        assert!(run().is_ok(), "seed {seed} fails without {canary:?} too");
        Some((seed, broken))
    })
}

/// Those that take other means are found by the tests in `src/replica/tests.rs`.
#[test]
fn planted_bugs_are_found() {
    for canary in [
        Canary::QuorumOneShort,
        Canary::LongestLogAdopted,
        Canary::RestartKeepsName,
        Canary::NextGroupTooEarly,
        Canary::ChangedMindKeepsName,
        Canary::DecidedByTwo,
    ] {
        let found = found_by(canary, 1_000);
        println!("{canary:?}: {found:?}");
        assert!(found.is_some(), "{canary:?} was not found");
    }
}
