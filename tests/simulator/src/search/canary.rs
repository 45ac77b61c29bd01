//! Bugs that can be planted in every engine, by name, and the search for the seed that shows each.

use std::sync::LazyLock;
use std::time::Instant;

use rolecast_protocol::Canary;
use serde::Serialize;

use crate::regressions;
use crate::run::run;
use crate::scenario::replay;
use crate::scenario::{Family, Scenario};
use crate::search::exhaust::LinkCuts;
use crate::search::pool;

/// The name of a bug, as it stands in a replay line.
#[must_use]
pub fn name(canary: Canary) -> String {
    format!("{canary:?}")
}

/// The bug with this name, whatever its case.
#[must_use]
pub fn named(text: &str) -> Option<Canary> {
    let mut all = Canary::ALL.iter().copied();
    all.find(|&canary| name(canary).eq_ignore_ascii_case(text))
}

/// What came of the search for one bug.
#[derive(Clone, Debug, Serialize)]
pub struct Search {
    /// The bug's name.
    pub canary: String,
    /// What is wrong in an engine with it, in one sentence.
    pub about: &'static str,
    /// How many seeds were run.
    pub seeds: u64,
    /// How it was found, if it was.
    pub found: Option<Found>,
    /// Real time, in seconds.
    pub wall_s: f64,
}

/// The first seed that shows a bug.
#[derive(Clone, Debug, Serialize)]
pub struct Found {
    /// The seed.
    pub seed: u64,
    /// The family that its scenario is of.
    pub family: String,
    /// The promise that is broken.
    pub violation: String,
    /// The command that repeats it.
    pub replay: String,
}

/// Runs the seeds `0..seeds_max` with this bug on so many threads, until one breaks a promise that is kept without it.
///
/// `on_seed` is called after every seed.
pub fn search(canary: Canary, seeds_max: u64, jobs: usize, mut on_seed: impl FnMut()) -> Search {
    let start = Instant::now();
    let mut search = Search {
        canary: name(canary),
        about: canary.about(),
        seeds: 0,
        found: None,
        wall_s: 0.0,
    };
    let mut from = 0;
    // Rounds grow, so that a bug that shows early costs few runs and a long search keeps the threads busy.
    let mut round = jobs as u64;
    while search.found.is_none() && from < seeds_max {
        let count = round.min(seeds_max - from);
        let job = |offset: usize| broken_by(canary, from + offset as u64);
        let count_usize = usize::try_from(count).expect("rounds are small");
        pool::in_order(
            jobs,
            count_usize,
            |_| false,
            job,
            |_, found| {
                on_seed();
                if search.found.is_none() {
                    search.seeds += 1;
                    search.found = found;
                }
            },
        );
        from += count;
        round = (2 * round).min(ROUND_MAX);
    }
    search.wall_s = start.elapsed().as_secs_f64();
    search
}

/// What this bug breaks at a seed, if it is the bug that does.
///
/// Each seed stands for four scenarios: the one that it draws, two of families that no seed draws, and, of the first ones, one that once failed.
/// The first [`LINK_SEEDS`] stand for five more: one with attached processes, one with patterns, one with short-lived names, and two in which links are cut so that every node stays reachable over routes.
#[must_use]
pub fn broken_by(canary: Canary, seed: u64) -> Option<Found> {
    let eager = Family::named("eager").expect("there is one");
    let drawn = Scenario::draw(seed, None);
    let found = broken_in(canary, drawn, Some("")).or_else(|| {
        let scenario = Scenario::draw_from(eager, seed, None);
        broken_in(canary, scenario, Some(" --scenario eager"))
    });
    let found = found.or_else(|| {
        let place = usize::try_from(seed)
            .ok()
            .filter(|&place| place < ONCE_FAILED_MAX)?;
        static ONCE_FAILED: LazyLock<Vec<Scenario>> = LazyLock::new(regressions);
        let once_failed = ONCE_FAILED.get(place)?.clone();
        broken_in(canary, once_failed, None)
    });
    let found = found.or_else(|| {
        let scenario = Scenario::draw_from(Family::named("dense")?, seed, None);
        broken_in(canary, scenario, Some(" --scenario dense"))
    });
    if found.is_some() || seed >= LINK_SEEDS {
        return found;
    }
    let found = ["dead-links", "attached", "patterns", "names"]
        .iter()
        .find_map(|name| {
            let scenario = Scenario::draw_from(Family::named(name)?, seed, None);
            broken_in(canary, scenario, Some(&format!(" --scenario {name}")))
        });
    if found.is_some() {
        return found;
    }
    let cuts = LinkCuts::of(4).expect("four nodes are few");
    // A prime, so that neighbouring seeds have cuts that differ much.
    let index = usize::try_from(seed).unwrap_or(0).wrapping_mul(7_919) % cuts.count();
    broken_in(canary, cuts.scenario(index), None)
}

/// What this bug breaks in a scenario; `drawn` says what follows the seed on the command line, if the seed draws it.
fn broken_in(canary: Canary, sound: Scenario, drawn: Option<&str>) -> Option<Found> {
    let seed = sound.seed;
    let scenario = Scenario {
        canary: Some(name(canary)),
        ..sound.clone()
    };
    let violation = run(&scenario).violation?;
    if run(&sound).violation.is_some() {
        return None;
    }
    Some(Found {
        seed,
        violation: violation.to_string(),
        replay: match drawn {
            None => replay::command(&scenario),
            Some(family) => format!(
                "rolecast-sim run --seed {seed}{family} --canary {}",
                name(canary)
            ),
        },
        family: scenario.family,
    })
}

/// The most seeds that are run at once.
const ROUND_MAX: u64 = 256;

/// So many scenarios that once failed are run at most.
const ONCE_FAILED_MAX: usize = 500;

/// So many seeds stand for a cut of links as well.
const LINK_SEEDS: u64 = 20;

/// So many seeds are enough for every bug.
pub const SOON: u64 = 600;
