//! Bugs that are planted in queues on purpose are found.

use std::panic::{AssertUnwindSafe, catch_unwind};

use rolecast_queue::canary::{Canary, plant};
use rolecast_sim::{Check, Sim};
use rolecast_simulator::{Level, Scenario};

use super::keyed;
use crate::planted::assert_found;

/// How many seeds each bug has to show itself.
const SEEDS_MAX: u64 = 300;

#[test]
fn planted_bugs_are_found() {
    // Other seeds are for tests that are to pass.
    let asked = ["ROLECAST_SIM_SEED", "ROLECAST_SIM_SEEDS"].map(std::env::var_os);
    if asked.iter().any(Option::is_some) {
        return;
    }
    let bugs = Canary::ALL.map(|bug| (bug, format!("{bug:?}"), SEEDS_MAX));
    assert_found("queues", bugs, |bug, seed| match bug {
        Canary::SentTwice => shows(bug, seed, keyed::break_workers_often, keyed::NOT_ONCE),
        Canary::AnyWorkerRetries => shows_in_sweep(bug, seed),
    });
}

/// Whether the level `queues` finds the bug, at a seed that passes without it.
fn shows_in_sweep(bug: Canary, seed: u64) -> bool {
    let scenario = Scenario {
        level: Level::Queues,
        ..Scenario::draw(seed, Some(3))
    };
    let complaint = || {
        rolecast_simulator::run(&scenario)
            .violation
            .map(|violation| violation.to_string())
    };
    plant(Some(bug));
    let is_shown = complaint().is_some_and(|said| said.contains("jobs: "));
    plant(None);
    if is_shown {
        assert_eq!(complaint(), None, "seed {seed} without {bug:?}");
    }
    is_shown
}

/// Whether the bug makes a test fail with this complaint, at a seed that passes without the bug.
fn shows<Ending: Future<Output = ()>>(
    bug: Canary,
    seed: u64,
    test: impl Fn(Sim) -> Ending,
    complaint: &str,
) -> bool {
    let run = || Check::new().seeds(seed..seed + 1).run(&test);
    plant(Some(bug));
    let failure = catch_unwind(AssertUnwindSafe(run)).err();
    plant(None);
    let said = failure.and_then(|panic| panic.downcast::<String>().ok());
    let is_shown = said.is_some_and(|said| said.contains(complaint));
    if is_shown {
        run();
    }
    is_shown
}
