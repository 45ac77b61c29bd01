//! The promises to programs behind a gateway, checked against a history. `docs/internals/simulator.md` lists them with their numbers.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rolecast::{NodeId, Refusal, SendError};
use rolecast_sim::{millis, secs};

use super::history::{Call, CallKind, Log, Ownership, Process};
use super::readers::{NEWS, Service};
use super::workers::ONCE;

/// The first example of each kind of violation.
#[derive(Default)]
struct Violations(BTreeMap<&'static str, String>);

impl Violations {
    fn require(&mut self, holds: bool, kind: &'static str, example: &dyn std::fmt::Debug) {
        if !holds {
            self.0.entry(kind).or_insert_with(|| format!("{example:?}"));
        }
    }
}

pub(crate) fn check(log: &Log) {
    let violations = &mut Violations::default();
    for (&(node, _), program) in &programs_that_read_the_news(log) {
        if program[0].service.confirms() {
            receipts_are_true(log, node, program, violations);
        }
        if log.is_calm {
            a_program_that_confirms_misses_nothing(log, program, violations);
            a_successor_continues_where_its_predecessor_ended(log, program, violations);
        }
    }
    only_programs_that_confirm_acknowledge(log, violations);
    for process in &log.processes {
        multicasts_come_once_and_in_order(log, process, violations);
    }
    for call in &log.calls {
        a_call_begins_once(log, call, violations);
    }
    owners_do_not_overlap(&log.ownerships, violations);
    owners_do_not_overlap(&log.lock_ownerships, violations);
    an_isolated_gateway_extends_no_lease(log, violations);
    violations.require(
        log.sent_to_nobody == 0,
        "an observer counts as a holder",
        &(),
    );
    for job in &log.jobs {
        violations.require(job.queue != ONCE || job.runs <= 1, "a job ran twice", job);
        let has_succeeded = job.result == Some(Ok(()));
        violations.require(has_succeeded || !log.is_calm, "a job has failed", job);
    }
    if log.is_calm {
        nothing_waits_for_a_process_that_has_failed(log, violations);
        running_programs_are_not_reported_as_gone(log, violations);
        receipts_are_prompt(log, violations);
    }
    assert!(
        violations.0.is_empty(),
        "{:?}: {:#?}",
        violations.0.keys(),
        violations.0
    );
}

fn programs_that_read_the_news(log: &Log) -> BTreeMap<(NodeId, u8), Vec<&Process>> {
    let mut programs: BTreeMap<_, Vec<_>> = BTreeMap::new();
    let holds = |own: &&Process| own.service.role() == NEWS && own.service != Service::Observer;
    for process in log.processes.iter().filter(holds) {
        let program = programs.entry((process.node, process.service as u8));
        program.or_default().push(process);
    }
    programs
}

fn wants(process: &Process, index: usize) -> bool {
    match process.service {
        Service::Audit => index.is_multiple_of(2),
        Service::Search => !index.is_multiple_of(3),
        _ => true,
    }
}

fn handled_at(program: &[&Process], index: usize) -> Option<Duration> {
    let all = program.iter().flat_map(|process| &process.multicasts);
    all.filter(|(own, _)| *own == index)
        .map(|(_, at)| *at)
        .min()
}

/// Invariant 1: a program that confirms had handled each message that its node acknowledged.
fn receipts_are_true(log: &Log, node: NodeId, program: &[&Process], violations: &mut Violations) {
    let first = program[0];
    for (index, multicast) in log.multicasts.iter().enumerate() {
        let Some((outcome, known_at)) = &multicast.outcome else {
            continue;
        };
        // A node waits 30 s for a program, and the network may have held the message up for so long.
        let is_prompt = log.is_calm || *known_at < multicast.sent_at + secs(15);
        if !outcome.acknowledged_by.contains(&node)
            || first.since >= multicast.sent_at
            || !wants(first, index)
            || !is_prompt
        {
            continue;
        }
        let is_true = handled_at(program, index).is_some_and(|at| at <= *known_at);
        violations.require(is_true, "a receipt is false", &(index, multicast, program));
    }
}

/// Invariant 1: a node does not acknowledge a message that only readers without confirmations have got.
fn only_programs_that_confirm_acknowledge(log: &Log, violations: &mut Violations) {
    for process in log
        .processes
        .iter()
        .filter(|own| own.service == Service::Cache)
    {
        let confirms = |own: &Process| {
            own.node == process.node && own.service.role() == NEWS && own.service.confirms()
        };
        if log.processes.iter().any(confirms) {
            continue;
        }
        for (index, _) in &process.multicasts {
            let multicast = &log.multicasts[*index];
            let mut outcomes = multicast.outcome.iter();
            let holds = outcomes.all(|(own, _)| !own.acknowledged_by.contains(&process.node));
            violations.require(holds, "a plain stream has acknowledged", multicast);
        }
    }
}

/// Invariant 1: a receipt reports a node as skipped or lost only if a program there that confirms was not running, or if no such program wanted the message.
fn running_programs_are_not_reported_as_gone(log: &Log, violations: &mut Violations) {
    let programs = programs_that_read_the_news(log);
    for (index, multicast) in log.multicasts.iter().enumerate() {
        let Some((outcome, _)) = &multicast.outcome else {
            continue;
        };
        let is_running = |own: &&Process| own.since < multicast.sent_at && own.until.is_none();
        for node in outcome.skipped.iter().chain(&outcome.lost) {
            let local = programs.iter().filter(|((own, _), _)| own == node);
            let local = local.map(|(_, program)| program);
            let confirming = Vec::from_iter(local.filter(|program| program[0].service.confirms()));
            let has_cause = (confirming.iter()).any(|program| !program.iter().any(is_running))
                || !confirming.iter().any(|program| wants(program[0], index));
            violations.require(has_cause, "a running program counts as gone", multicast);
        }
    }
}

/// Invariant 2: a process that replaces another resumes after the program's last confirmed message.
fn a_program_that_confirms_misses_nothing(
    log: &Log,
    program: &[&Process],
    violations: &mut Violations,
) {
    let first = program[0];
    if !first.service.confirms() || program.iter().all(|own| own.until.is_some()) {
        return;
    }
    for (index, multicast) in log.multicasts.iter().enumerate() {
        let is_owed = multicast.is_sent && first.since < multicast.sent_at && wants(first, index);
        let holds = !is_owed || handled_at(program, index).is_some();
        violations.require(holds, "a program has missed a multicast", &(index, program));
    }
}

/// Invariant 2, for a program that runs one process at a time: a successor gets what its predecessor has left and no more, with a mark on what the predecessor had begun.
fn a_successor_continues_where_its_predecessor_ended(
    log: &Log,
    program: &[&Process],
    violations: &mut Violations,
) {
    // A stop reaches the node within 200 ms.
    let is_apart = |pair: &&[&Process]| {
        pair[0]
            .until
            .is_some_and(|until| until + millis(200) < pair[1].since)
    };
    for pair in program.windows(2).take_while(is_apart) {
        let former = pair[0];
        let next = pair[1];
        for &(index, is_marked) in &next.begun {
            if let Some(position) = former.begun.iter().position(|(own, _)| *own == index) {
                let holds = is_marked && !former.has_stopped && position >= former.confirmed;
                violations.require(holds, "a successor repeats a multicast", &(index, pair));
            }
        }
        if let Some(((last, _), (first, _))) = former.begun.iter().max().zip(next.begun.first()) {
            let is_missed = |index: usize| {
                let multicast = &log.multicasts[index];
                multicast.is_sent && !multicast.is_large && wants(next, index)
            };
            let holds = !former.has_stopped || !(last + 1..*first).any(is_missed);
            violations.require(holds, "a planned restart loses a multicast", &pair);
        }
    }
}

/// A node waits for an absent reader only until its program has another one.
fn receipts_are_prompt(log: &Log, violations: &mut Violations) {
    let programs = programs_that_read_the_news(log);
    let mut settled_at = Duration::ZERO;
    for program in programs.values().filter(|own| own[0].service.confirms()) {
        let has_gone = program.iter().all(|own| own.until.is_some());
        let grace = secs(if has_gone { 30 } else { 0 });
        for process in program {
            let handled_at = process.multicasts.last().map(|(_, at)| *at);
            settled_at =
                settled_at.max(process.until.or(handled_at).unwrap_or(process.since) + grace);
        }
    }
    for multicast in &log.multicasts {
        let due_at = settled_at.max(multicast.sent_at) + secs(8);
        let holds = multicast
            .outcome
            .iter()
            .all(|(_, known_at)| *known_at < due_at);
        violations.require(holds, "a receipt is late", multicast);
    }
}

/// Invariant 2: no multicast repeats. Without network faults, multicasts also arrive in order, and every loss is reported.
fn multicasts_come_once_and_in_order(log: &Log, process: &Process, violations: &mut Violations) {
    let got = Vec::from_iter(process.multicasts.iter().map(|(index, _)| *index));
    let distinct = BTreeSet::from_iter(got.iter().copied());
    // Unless its reader confirms, a large payload holds up the later messages for only 2 s.
    let keeps_its_place = |(index, at): &&(usize, Duration)| {
        let multicast = &log.multicasts[*index];
        !multicast.is_large || process.service.confirms() || *at < multicast.sent_at + secs(2)
    };
    let is_right = distinct.len() == got.len()
        && got.iter().all(|index| wants(process, *index))
        && (process
            .multicasts
            .iter()
            .filter(keeps_its_place)
            .is_sorted()
            || !log.is_calm);
    violations.require(is_right, "multicasts are repeated or out of order", process);
    if process.service.role() != NEWS || !log.is_calm {
        return;
    }
    violations.require(!process.has_heard_of_loss, "a loss has no cause", process);
    for (index, multicast) in log.multicasts.iter().enumerate() {
        let is_owed =
            multicast.is_sent && process.since < multicast.sent_at && wants(process, index);
        let is_due = process.until.is_none() || (!multicast.is_large && Some(&index) < got.last());
        let holds = !is_owed || !is_due || distinct.contains(&index);
        violations.require(holds, "a hole is not reported", &(index, process));
    }
}

/// Invariant 3: only a message that is marked as redelivered may run twice, and a call that was not sent never runs.
fn a_call_begins_once(log: &Log, call: &Call, violations: &mut Violations) {
    if call.kind == CallKind::RequestToAll {
        return;
    }
    let mut repeats = call.runs.iter().skip(1);
    let is_repeatable = call.kind == CallKind::Message;
    let is_once = repeats.all(|run| is_repeatable && run.is_redelivered);
    violations.require(is_once, "a call is repeated without a mark", call);
    if let Some((Ok(()), known_at)) = call.result
        && is_repeatable
        && log.is_mail_confirmed
    {
        let holds = call
            .runs
            .iter()
            .filter_map(|run| run.finished_at)
            .any(|at| at <= known_at);
        violations.require(holds, "a message is delivered before it is confirmed", call);
    }
    match call.result.as_ref().map(|(result, _)| result) {
        // A message that a node has to pass on is lost if no holder can be reached, and so is one in flight to an owner that loses its role.
        Some(Ok(())) => {
            let holds = !call.runs.is_empty() || !log.is_calm;
            violations.require(holds, "an accepted message has vanished", call);
        }
        Some(Err(
            SendError::NotSent(_)
            | SendError::Refused {
                reason: Refusal::NotHolder | Refusal::Busy,
                ..
            },
        )) => violations.require(call.runs.is_empty(), "a call that was not sent ran", call),
        _ => {}
    }
}

/// Invariant 4: calls succeed promptly, because one node has a process that never fails for each kind of call.
fn nothing_waits_for_a_process_that_has_failed(log: &Log, violations: &mut Violations) {
    let serves = |own: &&Process| own.service == Service::Pricing;
    let pricing = || log.processes.iter().filter(serves);
    let has_hanging = pricing().any(|process| process.is_hanging);
    let mut by_key = BTreeMap::new();
    for call in &log.calls {
        let (result, ended_at) = call.result.as_ref().expect("its sender has waited");
        let took = *ended_at - call.sent_at;
        match call.kind {
            CallKind::Request if call.is_probe => {
                // The keys of a process stay with it for as long as it is connected.
                let holds = result.is_ok() || (call.key.is_some() && has_hanging);
                violations.require(holds, "a request waits beside an idle process", call);
                if let (Some(key), [run]) = (call.key, &call.runs[..]) {
                    let owner = *by_key.entry(key).or_insert(run.process);
                    violations.require(owner == run.process, "a sticky key is split", call);
                }
            }
            CallKind::Request => {
                let holds = took < secs(15) || has_hanging;
                violations.require(holds, "a request waits for a process that has gone", call);
            }
            CallKind::RequestToAll => {
                let running = pricing().filter(|process| process.until.is_none());
                let holds = call.runs.len() == running.count();
                violations.require(holds, "a request to all leaves a process out", call);
            }
            CallKind::Message => {
                violations.require(
                    result.is_ok(),
                    "a message has failed beside an idle process",
                    call,
                );
            }
            CallKind::MessageToOwner => {
                let is_owner =
                    |own: &Ownership| own.from + secs(1) < call.sent_at && *ended_at < own.until;
                let holds = result.is_ok() || !log.ownerships.iter().any(is_owner);
                violations.require(holds, "a message has failed beside its owner", call);
            }
        }
    }
}

/// Invariant 5: the unique role has one owner at a time, and each owner has a higher fence.
fn owners_do_not_overlap(ownerships: &[Ownership], violations: &mut Violations) {
    for (index, later) in ownerships.iter().enumerate() {
        for earlier in ownerships[..index]
            .iter()
            .filter(|own| own.claim != later.claim)
        {
            let is_apart = earlier.until <= later.from && earlier.fence < later.fence;
            violations.require(is_apart, "two owners overlap", &(earlier, later));
        }
    }
}

/// Invariant 5, even if no other process wants the role: a program's lease ends within the lease of 2 s that its node had when it was cut off.
fn an_isolated_gateway_extends_no_lease(log: &Log, violations: &mut Violations) {
    let Some((place, span)) = &log.isolation else {
        return;
    };
    for ownership in log.ownerships.iter().chain(&log.lock_ownerships) {
        let is_isolated = ownership.place == *place && span.contains(&ownership.from);
        let holds = !is_isolated || ownership.until <= span.start + millis(2_010);
        violations.require(
            holds,
            "a program's lease outlasts its node's",
            &(ownership, span),
        );
    }
}
