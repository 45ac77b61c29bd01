//! Bugs planted on purpose are found: the checks can fail.

use rolecast_protocol::Canary;
use rolecast_sim::canary::{self, RARE, SOON};
use rolecast_sim::check::{Broken, Violation};
use rolecast_sim::exhaust::LinkCuts;
use rolecast_sim::{Family, Scenario, regressions, run};

use crate::planted::assert_found;

/// The first violation that fits within so many seeds, and at which seed.
fn find(canary: Canary, seeds: u64, fits: impl Fn(&Broken) -> bool) -> Option<(u64, Violation)> {
    (0..seeds).find_map(|seed| {
        let scenario = Scenario {
            canary: Some(canary::name(canary)),
            ..Scenario::draw(seed, None)
        };
        let violation = run(&scenario).violation?;
        fits(&violation.broken).then_some((seed, violation))
    })
}

#[test]
fn every_planted_bug_but_the_rare_ones_is_found_soon() {
    let common = Canary::ALL.iter().filter(|canary| !RARE.contains(canary));
    assert_engine_bugs_found(common, SOON);
}

#[test]
fn every_rare_planted_bug_is_found() {
    assert_engine_bugs_found(RARE.iter(), 10_000);
}

fn assert_engine_bugs_found<'a>(bugs: impl Iterator<Item = &'a Canary>, seeds_max: u64) {
    let bugs = bugs.map(|&bug| (bug, canary::name(bug), seeds_max));
    assert_found("engine", bugs, |bug, seed| {
        canary::broken_by(bug, seed).is_some()
    });
}

#[test]
fn the_bug_that_is_planted_in_records_is_found() {
    use rolecast_membership::canary::{Canary, plant};

    let patterns = Family::named("patterns").expect("there is one");
    let bug = Canary::RegistrationNotInherited;
    let bugs = [(bug, format!("{bug:?}"), SOON)];
    assert_found("membership", bugs, |bug, seed| {
        let scenario = Scenario::draw_from(patterns, seed, None);
        let [with, without] = [Some(bug), None].map(|bug| {
            plant(bug);
            run(&scenario).violation
        });
        with.is_some() && without.is_none()
    });
}

#[test]
fn a_bug_has_a_name_a_sentence_and_a_line_in_the_list() {
    let list = include_str!("../../../docs/canaries.md");
    for canary in Canary::ALL {
        let name = canary::name(canary);
        assert_eq!(canary::named(&name.to_lowercase()), Some(canary));
        let line = format!("| `{name}` | {} |", canary.about().trim_end_matches('.'));
        assert!(list.contains(&line), "docs/canaries.md has no {line:?}");
    }
}

#[test]
fn a_forgotten_relay_breaks_agreement_within_a_hundred_seeds() {
    let found = find(Canary::RelayForgotten, 100, |b| {
        matches!(b, Broken::Agreement { .. })
    });
    let (seed, violation) = found.expect("agreement is broken");
    println!("seed {seed}: {violation}");
}

#[test]
fn a_second_delivery_is_found_within_ten_seeds() {
    let found = find(Canary::DuplicateDelivered, 10, |b| {
        matches!(b, Broken::Duplicated { .. })
    });
    assert!(found.is_some());
}

#[test]
fn ignored_order_is_found_within_a_hundred_seeds_of_relays() {
    let eager = Family::named("eager").expect("there is one");
    let order = |seed| {
        let scenario = Scenario {
            canary: Some(canary::name(Canary::OrderIgnored)),
            ..Scenario::draw_from(eager, seed, None)
        };
        let violation = run(&scenario).violation;
        violation.is_some_and(|v| matches!(v.broken, Broken::OutOfOrder { .. }))
    };
    assert!((0..100).any(order));
}

#[test]
fn a_forgotten_repetition_is_found_within_a_hundred_seeds() {
    let found = find(Canary::ResendForgotten, 100, |_| true);
    assert!(found.is_some());
}

/// Seeds seldom reach this: the session has to fill up after the answer, on a link that is dead.
#[test]
fn an_answer_to_a_pull_that_is_never_repeated_breaks_agreement() {
    let mut broken = regressions().into_iter().rev().filter_map(|sound| {
        let canary = Some(canary::name(Canary::PullAnsweredOnce));
        run(&Scenario { canary, ..sound }).violation
    });
    assert!(broken.any(|violation| matches!(violation.broken, Broken::Agreement { .. })));
}

#[test]
fn a_route_that_is_taken_for_an_old_one_leaves_calls_unanswered_behind_dead_links() {
    let cuts = LinkCuts::of(3)
        .expect("three nodes are few")
        .with_a_restart();
    let mut broken = (0..cuts.count()).filter_map(|index| {
        let canary = Some(canary::name(Canary::RouteTakenForOld));
        let sound = cuts.scenario(index);
        run(&Scenario { canary, ..sound }).violation
    });
    assert!(broken.any(|violation| matches!(violation.broken, Broken::Unanswered { .. })));
}
