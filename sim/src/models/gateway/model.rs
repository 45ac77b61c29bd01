//! The promises to programs behind a gateway, checked against a history. `docs/internals/simulator.md` lists them with their numbers.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rolecast::{NodeId, Refusal, SendError};

use super::history::{Call, CallKind, Log, Ownership, Process};
use super::readers::{NEWS, Service};
use super::workers::ONCE;
use crate::secs;

/// One example of each kind of fault.
#[derive(Default)]
struct Faults(BTreeMap<&'static str, String>);

impl Faults {
    fn unless(&mut self, holds: bool, kind: &'static str, example: &dyn std::fmt::Debug) {
        if !holds {
            self.0.entry(kind).or_insert_with(|| format!("{example:?}"));
        }
    }
}

pub(crate) fn check(log: &Log) {
    let faults = &mut Faults::default();
    for (&(node, _), program) in &programs_that_read_the_news(log) {
        receipts_are_true(log, node, program, faults);
        if log.is_calm {
            a_program_that_confirms_misses_nothing(log, program, faults);
        }
    }
    for process in &log.processes {
        multicasts_come_once_and_in_order(log, process, faults);
    }
    for call in &log.calls {
        a_call_begins_once(log, call, faults);
    }
    owners_do_not_overlap(log, faults);
    faults.unless(
        log.sent_to_nobody == 0,
        "an observer counts as a holder",
        &(),
    );
    for job in &log.jobs {
        faults.unless(job.queue != ONCE || job.runs <= 1, "a job ran twice", job);
        let has_succeeded = job.result == Some(Ok(()));
        faults.unless(has_succeeded || !log.is_calm, "a job has failed", job);
    }
    if log.is_calm {
        nothing_waits_for_a_process_that_has_failed(log, faults);
        running_programs_are_not_reported_as_gone(log, faults);
    }
    assert!(
        faults.0.is_empty(),
        "{:?}: {:#?}",
        faults.0.keys(),
        faults.0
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
    process.service != Service::Audit || index.is_multiple_of(2)
}

fn handled_at(program: &[&Process], index: usize) -> Option<Duration> {
    let all = program.iter().flat_map(|process| &process.multicasts);
    all.filter(|(own, _)| *own == index)
        .map(|(_, at)| *at)
        .min()
}

/// Invariant 1. A program that does not confirm must at least have been running.
fn receipts_are_true(log: &Log, node: NodeId, program: &[&Process], faults: &mut Faults) {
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
        let is_true = if first.service.confirms() {
            handled_at(program, index).is_some_and(|at| at <= *known_at)
        } else {
            let was_running = |own: &&Process| {
                own.since <= *known_at + secs(1)
                    && own.until.is_none_or(|until| until >= multicast.sent_at)
            };
            program.iter().any(was_running)
        };
        faults.unless(is_true, "a receipt is false", &(index, multicast, program));
    }
}

/// Invariant 1. A reader with a filter is not waited for, so it is reported even while it reconnects.
fn running_programs_are_not_reported_as_gone(log: &Log, faults: &mut Faults) {
    let programs = programs_that_read_the_news(log);
    for multicast in &log.multicasts {
        let Some((outcome, _)) = &multicast.outcome else {
            continue;
        };
        let is_running = |own: &&Process| {
            own.since < multicast.sent_at && own.until.is_none() && own.service != Service::Audit
        };
        for node in outcome.skipped.iter().chain(&outcome.lost) {
            let mut local = programs.iter().filter(|((own, _), _)| own == node);
            let has_cause = local.any(|(_, program)| !program.iter().any(is_running));
            faults.unless(has_cause, "a running program counts as gone", multicast);
        }
    }
}

/// Invariant 2: a successor goes on where its program was.
fn a_program_that_confirms_misses_nothing(log: &Log, program: &[&Process], faults: &mut Faults) {
    let first = program[0];
    if !first.service.confirms() || program.iter().all(|own| own.until.is_some()) {
        return;
    }
    for (index, multicast) in log.multicasts.iter().enumerate() {
        let is_owed = multicast.is_sent && first.since < multicast.sent_at;
        let holds = !is_owed || handled_at(program, index).is_some();
        faults.unless(holds, "a program has missed a multicast", &(index, program));
    }
}

/// Invariant 2. A sender that was declared down begins a new order.
fn multicasts_come_once_and_in_order(log: &Log, process: &Process, faults: &mut Faults) {
    let got = Vec::from_iter(process.multicasts.iter().map(|(index, _)| *index));
    let distinct = BTreeSet::from_iter(got.iter().copied());
    let is_right = distinct.len() == got.len()
        && got.iter().all(|index| wants(process, *index))
        && (got.is_sorted() || !log.is_calm);
    faults.unless(is_right, "multicasts are repeated or out of order", process);
    if process.service.role() != NEWS || process.until.is_some() || !log.is_calm {
        return;
    }
    for (index, multicast) in log.multicasts.iter().enumerate() {
        let is_owed =
            multicast.is_sent && process.since < multicast.sent_at && wants(process, index);
        let holds = !is_owed || distinct.contains(&index) || process.has_heard_of_loss;
        faults.unless(holds, "a hole is not reported", &(index, process));
    }
}

/// Invariant 3.
fn a_call_begins_once(log: &Log, call: &Call, faults: &mut Faults) {
    if call.kind == CallKind::RequestToAll {
        return;
    }
    let mut repeats = call.runs.iter().skip(1);
    let is_repeatable = call.kind == CallKind::Message;
    let is_once = repeats.all(|run| is_repeatable && run.is_marked);
    faults.unless(is_once, "a call is repeated without a mark", call);
    match call.result.as_ref().map(|(result, _)| result) {
        // A message that a node has to pass on is lost if no holder can be reached, and so is one in flight to an owner that loses its role.
        Some(Ok(())) => {
            let holds = !call.runs.is_empty() || !log.is_calm;
            faults.unless(holds, "an accepted message has vanished", call);
        }
        Some(Err(
            SendError::NotSent(_)
            | SendError::Refused {
                reason: Refusal::NotHolder | Refusal::Busy,
                ..
            },
        )) => faults.unless(call.runs.is_empty(), "a call that was not sent ran", call),
        _ => {}
    }
}

/// Invariant 4. One node has a steady process for each kind of call.
fn nothing_waits_for_a_process_that_has_failed(log: &Log, faults: &mut Faults) {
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
                faults.unless(holds, "a request waits beside an idle process", call);
                if let (Some(key), [run]) = (call.key, &call.runs[..]) {
                    let owner = *by_key.entry(key).or_insert(run.process);
                    faults.unless(owner == run.process, "a sticky key is split", call);
                }
            }
            CallKind::Request => {
                let holds = took < secs(15) || has_hanging;
                faults.unless(holds, "a request waits for a process that has gone", call);
            }
            CallKind::RequestToAll => {
                let running = pricing().filter(|process| process.until.is_none());
                let holds = call.runs.len() == running.count();
                faults.unless(holds, "a request to all leaves a process out", call);
            }
            CallKind::Message => {
                faults.unless(
                    result.is_ok(),
                    "a message has failed beside an idle process",
                    call,
                );
            }
            CallKind::MessageToOwner => {
                let is_owner =
                    |own: &Ownership| own.from + secs(1) < call.sent_at && *ended_at < own.until;
                let holds = result.is_ok() || !log.ownerships.iter().any(is_owner);
                faults.unless(holds, "a message has failed beside its owner", call);
            }
        }
    }
}

/// Invariant 5.
fn owners_do_not_overlap(log: &Log, faults: &mut Faults) {
    for (index, later) in log.ownerships.iter().enumerate() {
        for earlier in log.ownerships[..index]
            .iter()
            .filter(|own| own.claim != later.claim)
        {
            let is_apart = earlier.until <= later.from && earlier.fence < later.fence;
            faults.unless(is_apart, "two owners overlap", &(earlier, later));
        }
    }
}
