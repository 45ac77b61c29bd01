//! Each bug that can be planted is found, by a run that passes without it.

use std::panic::catch_unwind;

use rolecast_kept::canary::{Canary, plant};

use crate::{backlogs, directed, members, schedules, scheduling};

const SEEDS: u64 = 100;

#[test]
fn the_bugs_of_keepers_are_found() {
    for canary in Canary::ALL {
        let run: fn(u64) = match canary {
            Canary::AnswersBeforeSync => directed::power_cut_after_an_answer,
            Canary::ForgetsRunningAttempts => scheduling::adoption,
            Canary::RetiredKeeperReturns => members::retired_machines_return,
            Canary::ForgetsScheduledRuns => schedules::jump_ahead_and_back,
            Canary::IgnoresTurnBudget => backlogs::short_backlog,
            // The simulator's tests find this bug.
            Canary::DirectoryNotSynced => continue,
        };
        plant(Some(canary));
        let seed = (0..SEEDS).find(|seed| catch_unwind(|| run(*seed)).is_err());
        plant(None);
        run(seed.unwrap_or_else(|| panic!("{canary:?} is not found")));
    }
}
