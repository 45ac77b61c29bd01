//! Each checker can fail: it finds the bug that is planted for it in docs/internals/canaries.md.

use rolecast_simulator::canary::{self, SOON};
use rolecast_simulator::check::Broken;
use rolecast_simulator::{Level, Scenario, regressions, run};

use crate::planted::assert_found;

const LIST: &str = include_str!("../../../../docs/internals/canaries.md");

/// The promise that the list names for a bug of the engine.
fn promise_of(bug: rolecast_protocol::Canary) -> &'static str {
    let start = format!("| `{bug:?}` | {} |", bug.about().trim_end_matches('.'));
    let rest = LIST.lines().find_map(|line| line.strip_prefix(&start));
    let rest = rest.unwrap_or_else(|| panic!("docs/internals/canaries.md has no {start:?}"));
    rest.split('|').next().expect("it has a column").trim()
}

#[test]
fn each_bug_planted_in_the_engine_breaks_its_promise() {
    let bugs = rolecast_protocol::Canary::ALL.map(|bug| (bug, canary::name(bug), SOON));
    assert_found("engine", bugs, |bug, seed| {
        let promise = format!("{}: ", promise_of(bug));
        canary::broken_by(bug, seed).is_some_and(|found| found.violation.starts_with(&promise))
    });
}

#[test]
fn a_bug_is_found_by_its_name_in_any_case() {
    for bug in rolecast_protocol::Canary::ALL {
        assert_eq!(canary::named(&canary::name(bug).to_lowercase()), Some(bug));
    }
}

/// What a scenario breaks with a bug, if it breaks nothing without it.
fn broken_with<Bug>(bug: Bug, plant: fn(Option<Bug>), scenario: &Scenario) -> Option<Broken> {
    plant(Some(bug));
    let violation = run(scenario).violation;
    plant(None);
    let broken = violation?.broken;
    run(scenario).violation.is_none().then_some(broken)
}

/// The bug shows in one of 200 runs of the cuts that once caused a false alarm.
#[test]
fn the_bug_planted_in_failure_detection_causes_a_false_alarm() {
    use rolecast_membership::canary::{Canary, plant};

    let mut cuts = regressions();
    cuts.retain(|scenario| scenario.family == "links");
    let count = cuts.len() as u64;
    let bugs = Canary::ALL.map(|bug| (bug, format!("{bug:?}"), 400 * count));
    assert_found("membership", bugs, |bug, number| {
        let scenario = Scenario {
            seed: number / count,
            ..cuts[(number % count) as usize].clone()
        };
        let broken = broken_with(bug, plant, &scenario);
        matches!(broken, Some(Broken::FalseAlarm { .. }))
    });
}

#[test]
fn a_bug_planted_in_electors_is_found_on_whole_nodes() {
    use rolecast_quorum::canary::{Canary, plant};

    let bugs = [Canary::QuorumOneShort].map(|bug| (bug, format!("{bug:?}"), 100));
    assert_found("electors", bugs, |bug, seed| {
        let scenario = Scenario {
            level: Level::Electors,
            ..Scenario::draw(seed, Some(5))
        };
        let broken = broken_with(bug, plant, &scenario);
        matches!(broken, Some(Broken::Owners { .. } | Broken::Order { .. }))
    });
}

#[test]
fn a_bug_planted_in_keepers_is_found_on_whole_nodes() {
    use rolecast_kept::canary::{Canary, plant};

    let bugs = [Canary::DirectoryNotSynced].map(|bug| (bug, format!("{bug:?}"), 100));
    assert_found("kept", bugs, |bug, seed| {
        let scenario = Scenario {
            level: Level::Kept,
            ..Scenario::draw(seed, Some(2))
        };
        let broken = broken_with(bug, plant, &scenario);
        matches!(broken, Some(Broken::Kept { .. }))
    });
}
