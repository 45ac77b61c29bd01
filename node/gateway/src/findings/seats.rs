//! The rules for electors and keepers.

use rolecast::NodeId;

use super::members::id;
use super::{Answers, Finding, duration, number_of};
use crate::describe::kept::Keeper;

/// A guess: clocks that are synchronised differ by far less.
const CLOCK_OFFSET_MAX_MS: u64 = 2_000;
const MISSING: &str = "Start its node. If that runs, check whether UDP passes to it. Restart no other one until then.";
const SILENT: &str = "Look for an overloaded or paused machine, or one that UDP does not reach. Restart no other one until it answers.";
const RUNS: &str = "Its node runs, so remove the cause that it names, or read its log. Restart no other one until then.";
const CATCH_UP: &str = "Restart no other keeper until it has caught up. If it does not, check its disk and its network.";

pub(super) fn absent_electors(answers: &Answers) -> Vec<Finding> {
    let electors = &answers.electors;
    let named = electors
        .iter()
        .map(|elector| elector.seat.max(elector.seats));
    let seats = named.max().unwrap_or(0);
    let mut found = Vec::new();
    if seats == 0 && answers.lost_seats.elector {
        found.push(Finding::critical(
            "no-elector-leader",
            "All electors are gone, so locks and ordered messages fail.".to_owned(),
            "Start a majority of them. If they run, check whether UDP passes to them.",
        ));
    }
    if seats > 0 && !electors.iter().any(|elector| elector.state == "leads") {
        found.push(Finding::critical(
            "no-elector-leader",
            "No elector leads, so locks and ordered messages fail.".to_owned(),
            "Start a majority of the electors. If it is gone for good, run `rolecast electors recover`.",
        ));
    }
    for seat in 1..=seats {
        let elector = electors.iter().find(|elector| elector.seat == seat);
        let (what, remedy) = match elector.map(|elector| (elector.state, &elector.reason)) {
            Some(("leads" | "votes", None)) => continue,
            None => ("is missing".to_owned(), MISSING),
            Some(("silent", _)) => ("does not answer".to_owned(), SILENT),
            Some(("leads" | "votes", Some(reason))) => (format!("has a problem: {reason}"), RUNS),
            Some((_, Some(reason))) => (format!("does not vote: {reason}"), RUNS),
            Some((_, None)) => ("does not vote".to_owned(), RUNS),
        };
        let problem = format!("Elector {seat} of {seats} {what}.");
        let finding = Finding::warning("elector-down", problem, remedy);
        found.push(
            finding
                .about(&seat)
                .at(elector.map(|elector| elector.node.0)),
        );
    }
    found
}

/// Describes a link between two electors that is cut. The node that would be restarted may be their only relay.
pub(super) fn cut_link(answers: &Answers) -> Option<String> {
    let seat_of = |node: &NodeId| {
        let mut electors = answers.electors.iter();
        Some(electors.find(|elector| elector.node.0 == *node)?.seat)
    };
    answers.members.iter().find_map(|member| {
        let from = seat_of(&id(member))?;
        let to = member.unreachable.iter().find_map(seat_of)?;
        Some(format!(
            "Elector {from} has no direct link to elector {to}."
        ))
    })
}

pub(super) fn absent_keepers(answers: &Answers) -> Vec<Finding> {
    let keepers = &answers.keepers;
    let named = keepers.iter().map(|keeper| keeper.seat.max(keeper.seats));
    let seats = named.max().unwrap_or(0);
    let mut found = Vec::new();
    if seats == 0 && answers.lost_seats.keeper {
        found.push(Finding::critical(
            "no-keeper-leader",
            "All keepers are gone, so kept messages are neither stored nor delivered.".to_owned(),
            "Start a majority of them. If they run, check whether UDP passes to them.",
        ));
    }
    if seats > 0 && !keepers.iter().any(|keeper| keeper.state == "leads") {
        found.push(Finding::critical(
            "no-keeper-leader",
            "No keeper leads, so kept messages are neither stored nor delivered.".to_owned(),
            "Start a majority of the keepers. `rolecast kept` shows what each one waits for.",
        ));
    }
    for seat in 1..=seats {
        let keeper = keepers.iter().find(|keeper| keeper.seat == seat);
        let (kind, what, remedy) = match keeper {
            None => ("keeper-down", "is missing".to_owned(), MISSING),
            Some(Keeper {
                state: "silent", ..
            }) => ("keeper-down", "does not answer".to_owned(), SILENT),
            Some(Keeper {
                reason: Some(reason),
                ..
            }) => ("keeper-down", format!("does not work: {reason}"), RUNS),
            Some(Keeper {
                missing: missing @ 1..,
                ..
            }) => {
                let what = format!("has no intact copy of {}", number_of(*missing, "message"));
                ("keeper-behind", what, CATCH_UP)
            }
            Some(keeper) if keeper.commit_index < answers.earlier_commit_index => {
                ("keeper-behind", "is behind the leader".to_owned(), CATCH_UP)
            }
            Some(_) => continue,
        };
        let finding = Finding::warning(kind, format!("Keeper {seat} of {seats} {what}."), remedy);
        found.push(finding.about(&seat).at(keeper.map(|keeper| keeper.node.0)));
    }
    found
}

pub(super) fn full_disks(answers: &Answers) -> Vec<Finding> {
    let answering = answers.keepers.iter().filter(|keeper| keeper.seats > 0);
    let is_short = |keeper: &&Keeper| keeper.room_bytes < keeper.bytes.div_ceil(4);
    let describe = |keeper: &Keeper| {
        let is_full = keeper.room_bytes == 0;
        let how = if is_full {
            "full"
        } else {
            "more than 80 % full"
        };
        let problem = format!("The store of keeper {} is {how}.", keeper.seat);
        let remedy = "Let the consumers catch up, run `rolecast kept purge`, free disk space, or raise `store-max`.";
        let finding = Finding::warning("store-full", problem, remedy).critical_if(is_full);
        finding.about(&keeper.seat).at([keeper.node.0])
    };
    answering.filter(is_short).map(describe).collect()
}

pub(super) fn wrong_clocks(answers: &Answers) -> Vec<Finding> {
    let is_wrong = |(_, ahead_ms): &&(u8, i64)| ahead_ms.unsigned_abs() > CLOCK_OFFSET_MAX_MS;
    let describe = |(seat, ahead_ms): &(u8, i64)| {
        let offset = duration(ahead_ms.unsigned_abs());
        let side = if *ahead_ms > 0 { "ahead of" } else { "behind" };
        let problem = format!("The clock of elector {seat} is {offset} {side} this machine's.");
        let remedy = "Synchronise the clocks with NTP. Kept messages, certificates and tokens expire by them.";
        Finding::warning("clock", problem, remedy).about(seat)
    };
    answers
        .clocks
        .iter()
        .filter(is_wrong)
        .map(describe)
        .collect()
}
