//! Each bug that can be planted is found, by a run that passes without it.

use std::panic::catch_unwind;

use rolecast_kept::canary::{Canary, plant};
use rolecast_quorum::canary as quorum;

use crate::directed;
use crate::world::World;

const SEEDS: u64 = 100;

/// `switch` plants the bug, or removes it.
fn assert_is_found(name: &str, switch: impl Fn(bool), run: fn(u64)) {
    switch(true);
    let seed = (0..SEEDS).find(|seed| catch_unwind(|| run(*seed)).is_err());
    switch(false);
    println!("{name} is found by the seed {seed:?}");
    run(seed.unwrap_or_else(|| panic!("{name} is not found")));
}

#[test]
fn the_bugs_of_keepers_are_found() {
    for canary in Canary::ALL {
        let run = match canary {
            Canary::AnswersBeforeSync => directed::power_cut_after_an_answer,
            Canary::TrustsItsDisk | Canary::ComparesWithMajority => {
                directed::disk_goes_back_while_the_leader_is_away
            }
            Canary::PromiseNotAdopted => directed::voter_forgets_its_vote,
            Canary::DamageIsTornTail => directed::bit_flips_in_the_only_copy,
            Canary::DirectoryNotSynced => |seed| drop(World::new(1, seed).run()),
        };
        let switch = |is_on: bool| plant(is_on.then_some(canary));
        assert_is_found(&format!("{canary:?}"), switch, run);
    }
}

#[test]
fn a_follower_that_decides_with_its_leader_is_found() {
    let switch = |is_on: bool| quorum::plant(is_on.then_some(quorum::Canary::DecidedByTwo));
    let run = directed::leader_loses_what_a_follower_has;
    assert_is_found("DecidedByTwo", switch, run);
}
