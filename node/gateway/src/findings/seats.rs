//! The rules for electors and keepers.

use rolecast::{KeeperInfo, NodeId};
use rolecast_usage::shell::operands;

use super::claims::two_stores;
use super::members::id;
use super::{Finding, Survey, duration, number_of};
use crate::describe::kept::Keeper;
use crate::describe::mesh::Elector;
use crate::describe::ms;

/// A guess: clocks that are synchronised differ by far less.
const CLOCK_OFFSET_MAX_MS: u64 = 2_000;
/// A send takes up to four syncs, and its default timeout is five seconds.
const FAILING_SYNC_MS: u64 = 1_000;
const DISK: &str =
    "Look for other load on that disk, for a throttled volume, or for a fault in the kernel's log.";
const MISSING: &str = "Start its node. If that runs, check whether UDP passes to it. Restart no other one until then.";
const MISSING_KEEPER: &str = "Start its node. If that runs, check whether it has a `store`, and whether UDP passes to it. Restart no other one until then.";
const SILENT: &str = "Look for an overloaded or paused machine, or one that UDP does not reach. Restart no other one until it answers.";
const RUNS: &str = "Its node runs, so remove the cause that it names, or read its log. Restart no other one until then.";
const CATCH_UP: &str = "Restart no other keeper until it has caught up. If it does not, check its disk and its network.";

/// The number of seats as the voting electors say it, or else as any does. A group grows only once all its voters ask for more seats.
pub(super) fn elector_seats(survey: &Survey) -> u8 {
    let named = |elector: &Elector| elector.seat.max(elector.seats);
    let electors = survey.electors.iter();
    let voters = (electors.clone()).filter(|elector| matches!(elector.state, "leads" | "votes"));
    let taken = voters.clone().flat_map(|voter| &voter.group).copied().max();
    let seats = voters.map(named).min().max(taken);
    seats.or(electors.map(named).max()).unwrap_or(0)
}

pub(super) fn absent_electors(survey: &Survey) -> Vec<Finding> {
    let electors = &survey.electors;
    let seats = elector_seats(survey);
    let mut found = Vec::new();
    if seats == 0 && survey.lost_seats.elector {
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

/// The pairs of seats whose electors have no direct link.
pub(super) fn cut_links(survey: &Survey) -> Vec<(u8, u8)> {
    let seat_of = |node: &NodeId| {
        let mut electors = survey.electors.iter();
        Some(electors.find(|elector| elector.node.0 == *node)?.seat)
    };
    let links = survey.members.iter().filter_map(|member| {
        let from = seat_of(&id(member))?;
        let unreachable = member.unreachable.iter().filter_map(seat_of);
        Some(unreachable.map(move |to| (from, to)))
    });
    links.flatten().collect()
}

/// The number of seats as the working keepers say it, or else as any does.
pub(super) fn keeper_seats(survey: &Survey) -> u8 {
    let named = |keeper: &Keeper| keeper.seat.max(keeper.seats);
    let keepers = survey.keepers.iter();
    let working = keepers.clone().filter(|keeper| keeper.reason.is_none());
    let taken = working.clone().map(|keeper| keeper.seat).max();
    // A keeper may ask for more seats than its store has, but never reports fewer.
    let seats = working.map(named).min().max(taken);
    seats.or(keepers.map(named).max()).unwrap_or(0)
}

pub(super) fn absent_keepers(survey: &Survey) -> Vec<Finding> {
    let keepers = &survey.keepers;
    let seats = keeper_seats(survey);
    let mut found = Vec::new();
    if seats == 0 && survey.lost_seats.keeper {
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
    let is_one_store = two_stores(survey).is_empty();
    for seat in 1..=seats {
        let keeper = keepers.iter().find(|keeper| keeper.seat == seat);
        // Another rule names a retired one.
        let keeper = keeper.filter(|keeper| keeper.standing != "retired");
        let (kind, what, remedy) = match keeper {
            None => ("keeper-down", "is missing".to_owned(), MISSING_KEEPER),
            Some(Keeper {
                state: "silent", ..
            }) => ("keeper-down", "does not answer".to_owned(), SILENT),
            Some(Keeper {
                disk_wait_ms: Some(wait_ms),
                ..
            }) => {
                let what = format!("has waited {} for its disk", duration(*wait_ms));
                ("disk-hangs", what, DISK)
            }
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
            // Its disk explains the lag.
            Some(keeper) if is_slow(keeper) => continue,
            Some(keeper) if is_one_store && keeper.commit_index < survey.earlier_commit_index => {
                ("keeper-behind", "is behind the leader".to_owned(), CATCH_UP)
            }
            Some(_) => continue,
        };
        let finding = Finding::warning(kind, format!("Keeper {seat} of {seats} {what}."), remedy);
        found.push(finding.about(&seat).at(keeper.map(|keeper| keeper.node.0)));
    }
    found
}

pub(super) fn evicted_ids(survey: &Survey) -> Vec<Finding> {
    let leader = answering(survey).find(|keeper| keeper.state == "leads");
    let describe = |age_ms| {
        let age = duration(age_ms);
        let problem = format!(
            "The store has no room for all ids, and has forgotten one after {age} instead of 24 hours. A message that is sent again with such an id is stored twice."
        );
        let remedy = "Raise `store-max` on all keepers, and `memory-max` if that is set, or leave out the ids that you do not need.";
        Finding::warning("ids-forgotten", problem, remedy)
    };
    Vec::from_iter(leader.and_then(|own| own.evicted_id_age_ms).map(describe))
}

pub(super) fn full_disks(survey: &Survey) -> Vec<Finding> {
    let refused_bytes = answering(survey).find_map(|keeper| keeper.refused_bytes);
    // A keeper whose store is not open reports no bytes, and no room.
    let is_in_the_way =
        |keeper: &Keeper| keeper.bytes > 0 && Some(keeper.room_bytes) < refused_bytes;
    // Under a quota, a leader has less room than its file system reports.
    let is_explained = answering(survey).any(is_in_the_way);
    let describe = |keeper: &Keeper| {
        let is_refusing = is_in_the_way(keeper) || !is_explained && keeper.refused_bytes.is_some();
        let is_member = keeper.standing == "member";
        Some(if is_refusing && is_member {
            full_disk(survey, keeper, "full, so kept messages are refused").critical_if(true)
        } else if keeper.room_bytes == 0 && keeper.bytes > 0 {
            full_disk(survey, keeper, "full").critical_if(is_member)
        // Room for a quarter of what is stored is a fifth of the whole.
        } else if keeper.room_bytes < keeper.bytes.div_ceil(4) {
            full_disk(survey, keeper, "more than 80 % full")
        } else {
            return None;
        })
    };
    answering(survey).filter_map(describe).collect()
}

/// The members that have no room for any message.
pub(super) fn without_room(survey: &Survey) -> Vec<Finding> {
    let full = answering(survey)
        .filter(|keeper| keeper.standing == "member" && keeper.room_bytes == 0 && keeper.bytes > 0);
    full.map(|keeper| full_disk(survey, keeper, "full"))
        .collect()
}

fn full_disk(survey: &Survey, keeper: &Keeper, how: &str) -> Finding {
    let problem = format!("The store of keeper {} is {how}.", keeper.seat);
    let largest = (survey.kept.iter()).max_by_key(|role| role.bytes - role.evictable_bytes);
    let purge = largest.map(|role| {
        let name = operands(&[&role.role]);
        format!(" `rolecast kept {name}` shows what the largest role waits for.")
    });
    let remedy = format!(
        "Let the consumers catch up, free disk space, or raise `store-max`. If a keeper is short of memory, raise `memory-max` instead.{}",
        purge.unwrap_or_default()
    );
    let finding = Finding::warning("store-full", problem, remedy);
    finding.about(&keeper.seat).at([keeper.node.0])
}

pub(super) fn slow_disks(survey: &Survey) -> Vec<Finding> {
    let is_quick_enough =
        |keeper: &&Keeper| keeper.reason.is_none() && keeper.sync_ms < FAILING_SYNC_MS;
    let quick = answering(survey).filter(is_quick_enough).count();
    let describe = |keeper: &Keeper| {
        // Without a majority of quick keepers, each commit waits for a slow one.
        let is_needed = keeper.sync_ms >= FAILING_SYNC_MS && 2 * quick <= usize::from(keeper.seats);
        let problem = format!(
            "The disk of keeper {} takes {:.1} s for a sync{}.",
            keeper.seat,
            keeper.sync_ms as f64 / 1_000.0,
            if is_needed {
                ", so kept messages are slow, and sends may time out"
            } else {
                ""
            }
        );
        let finding = Finding::warning("slow-disk", problem, DISK).critical_if(is_needed);
        finding.about(&keeper.seat).at([keeper.node.0])
    };
    let slow = answering(survey).filter(|keeper| is_slow(keeper) && keeper.disk_wait_ms.is_none());
    slow.map(describe).collect()
}

fn is_slow(keeper: &Keeper) -> bool {
    keeper.sync_ms >= ms(KeeperInfo::SLOW_SYNC)
}

/// The keepers that have answered, and are not retired.
fn answering(survey: &Survey) -> impl Iterator<Item = &Keeper> {
    let keepers = survey.keepers.iter();
    keepers.filter(|keeper| keeper.seats > 0 && keeper.standing != "retired")
}

pub(super) fn wrong_clocks(survey: &Survey) -> Vec<Finding> {
    let is_wrong = |(_, ahead_ms): &&(u8, i64)| ahead_ms.unsigned_abs() > CLOCK_OFFSET_MAX_MS;
    let describe = |(seat, ahead_ms): &(u8, i64)| {
        let offset = duration(ahead_ms.unsigned_abs());
        let side = if *ahead_ms > 0 { "ahead of" } else { "behind" };
        let problem = format!("The clock of elector {seat} is {offset} {side} this machine's.");
        let remedy = "Synchronise the clocks with NTP. Kept messages, certificates and tokens expire by them.";
        Finding::warning("clock", problem, remedy).about(seat)
    };
    survey
        .clocks
        .iter()
        .filter(is_wrong)
        .map(describe)
        .collect()
}
