//! Tests of the command: its arguments, replaying, shrinking and drawing a failure, and sweeping seeds.

use std::time::Duration;

use clap::CommandFactory as _;
use rolecast_protocol::Canary;
use rolecast_simulator::check::Broken;
use rolecast_simulator::exhaust::Exhaust;
use rolecast_simulator::plan::{Breakage, Fault};
use rolecast_simulator::{Level, Scenario, canary, replay, run, run_filmed};

use crate::shrink::shrinker::{Size, shrink};
use crate::subject::Subject;
use crate::sweep::runner::Sweep;
use crate::{Cli, diagram};

const TWO_ENGINES: Subject = Subject::Planned {
    family: None,
    nodes: Some(2),
    level: Level::Engine,
};

#[test]
fn the_command_line_is_well_formed() {
    Cli::command().debug_assert();
}

#[test]
fn a_complaint_becomes_one_sentence() {
    for (line, sentence) in [
        (
            "rolecast-sim run --sed 1",
            "unexpected argument '--sed' found; a similar argument exists: '--seed'; see `rolecast-sim run --help`",
        ),
        (
            "rolecast-sim replay",
            "the following required arguments were not provided: <LINE>; see `rolecast-sim replay --help`",
        ),
        (
            "rolecast-sim run --seed x",
            "invalid value 'x' for '--seed <SEED>': invalid digit found in string; see `rolecast-sim run --help`",
        ),
        (
            "rolecast-sim hashe",
            "unrecognized subcommand 'hashe'; see `rolecast-sim --help`",
        ),
    ] {
        let parsed = rolecast_usage::parse::<Cli>(line.split(' '));
        assert_eq!(parsed.err().as_deref(), Some(sentence));
    }
}

/// The first scenario in which a forgotten relay breaks agreement on a message of a crashed sender.
///
/// Three places are enough for that; a sender that merely declares a holder down needs a fourth, over which its indirect probes are lost.
fn failing() -> Scenario {
    let scenarios = (0..200).map(|seed| Scenario {
        canary: Some(canary::name(Canary::RelayForgotten)),
        ..Scenario::draw(seed, None)
    });
    let mut failing = scenarios.filter(|scenario| {
        let Some(Broken::Agreement { message, .. }) = run(scenario).violation.map(|violation| violation.broken)
        else {
            return false;
        };
        let crashes = |fault: &Fault| matches!(fault.what, Breakage::Crash { node, .. } if node == message.origin.slot);
        scenario.plan.faults.iter().any(crashes)
    });
    failing.next().expect("agreement is broken")
}

#[test]
fn a_failure_is_the_same_when_it_is_replayed() {
    let scenario = failing();
    let again = replay::decode(&replay::encode(&scenario)).expect("as written");
    let one = run(&scenario);
    let other = run(&again);
    assert_eq!(one.hash, other.hash);
    assert_eq!(one.violation, other.violation);
}

#[test]
fn a_failure_shrinks_to_a_few_nodes_and_faults() {
    let scenario = failing();
    let shrunk = shrink(scenario, None, |scenario| run(scenario).violation, |_| {})
        .expect("it breaks a promise");
    assert!(shrunk.complete);
    let Size {
        nodes,
        faults,
        operations,
    } = Size::of(&shrunk.scenario);
    assert!(nodes <= 3 && faults <= 3 && operations <= 8, "{shrunk:?}");
    let again = run(&shrunk.scenario).violation;
    assert_eq!(again, Some(shrunk.violation));
}

#[test]
fn a_diagram_is_one_file_that_needs_nothing_else() {
    let scenario = failing();
    let outcome = run_filmed(&scenario);
    let html = diagram::html(&scenario, &outcome);
    assert!(html.contains("agreement: message"));
    // The name of SVG's elements is no address that is asked for anything.
    let addresses = html.matches("://").count();
    assert_eq!(
        addresses,
        html.matches("http://www.w3.org/2000/svg").count()
    );
    let start = html
        .find("type=\"application/json\"")
        .expect("the run is in it");
    let json = &html[html[start..].find('>').expect("the tag ends") + start + 1..];
    let json = &json[..json.find("</script>").expect("the script ends")];
    let run: serde_json::Value = serde_json::from_str(json).expect("it is JSON");
    assert!(
        run["arrows"]
            .as_array()
            .is_some_and(|arrows| !arrows.is_empty())
    );
    assert!(run["broken"].is_array());
}

#[test]
fn what_breaks_nothing_does_not_shrink() {
    let calm = Exhaust::of(2).expect("two nodes are few").scenario(0);
    assert!(shrink(calm, None, |scenario| run(scenario).violation, |_| {}).is_none());
}

#[test]
fn outcomes_come_in_order_whatever_the_threads_do() {
    let sweep = Sweep {
        seeds: 10..22,
        first: vec![Scenario::draw(3, Some(2)).into()],
        subject: TWO_ENGINES,
        jobs: 3,
        budget: None,
    };
    let mut seen = Vec::new();
    let summary = sweep.run(|_, outcome| seen.push((outcome.seed, outcome.hash)));
    assert_eq!(summary.runs, 13);
    let seeds: Vec<u64> = seen.iter().map(|&(seed, _)| seed).collect();
    assert_eq!(seeds, [3].into_iter().chain(10..22).collect::<Vec<_>>());
    let alone = Sweep { jobs: 1, ..sweep };
    let mut again = Vec::new();
    alone.run(|_, outcome| again.push((outcome.seed, outcome.hash)));
    assert_eq!(seen, again);
}

#[test]
fn a_spent_budget_skips_the_stored_seeds_and_draws_one() {
    let budget = Some(Duration::ZERO);
    let sweep = Sweep {
        seeds: 0..1_000,
        first: vec![Scenario::draw(5, Some(2)).into()],
        subject: TWO_ENGINES,
        jobs: 2,
        budget,
    };
    let mut seen = Vec::new();
    sweep.run(|source, outcome| seen.push((source, outcome.seed)));
    assert_eq!(
        seen,
        [(crate::sweep::runner::Source::Drawn, sweep.seeds.start)]
    );
}
