//! What the manual promises about calls, as rules over their records.

use std::collections::BTreeMap;

use rolecast::{Answer, Refusal, SendError};
use rolecast_sim::millis;

use super::{Call, End, Kind, Options, PATIENT, Run, Target};
use crate::models::lan::{Lan, NEVER, SLACK, VICTIM};

pub(super) fn check(lan: &Lan, calls: &[Call], begun: &[usize]) {
    let left_at = lan.left_at();
    lan.require(
        left_at == NEVER || left_at < lan.fault_at() + millis(3_500),
        "a shutdown waits although its program has finished",
        &left_at,
    );
    for call in calls {
        lan.require(
            call.ended_at < call.made_at + call.options.timeout.min(PATIENT / 2) + SLACK,
            "a call does not end in time",
            call,
        );
        if call.options.kind != Kind::Anycast {
            handlers_stop_with_their_caller(lan, call);
        }
        if !call.is_to_all() {
            the_result_is_true(lan, call);
        } else if let Some(result) = &call.result {
            every_holder_answers(lan, call, result.as_deref().unwrap_or_default());
        }
    }
    sticky_keys_keep_their_holder_and_order(lan, calls, begun);
}

/// A handler is told when its caller stops waiting, and not before.
fn handlers_stop_with_their_caller(lan: &Lan, call: &Call) {
    for run in call.runs.iter().filter(|run| !run.is_lost(lan)) {
        let has_cause = call.ended_at < run.ended_at + SLACK;
        let holds =
            run.ended_at < call.ended_at + SLACK && (run.end != End::Cancelled || has_cause);
        lan.require(holds, "a request is cancelled at the wrong time", call);
    }
}

/// Invariant 3: a call runs once, its result comes at once, and an error has a cause.
fn the_result_is_true(lan: &Lan, call: &Call) {
    let Options { kind, target, .. } = call.options;
    // The request to a silent holder may arrive there after its copy has run elsewhere.
    let mut in_touch = call.runs.iter().filter(|run| !run.is_lost(lan));
    let last = in_touch.next().or(call.runs.last());
    lan.require(
        call.runs.len() <= 1 || kind == Kind::Idempotent && in_touch.next().is_none(),
        "a call runs twice",
        call,
    );
    if let Some(run) = last {
        lan.require(
            !matches!(target, Target::Place(place) if place != run.place),
            "a call runs at the wrong node",
            call,
        );
        lan.require(
            run.is_lost(lan) || call.ended_at < run.ended_at + SLACK,
            "a result is late",
            call,
        );
    }
    let is_true = match &call.result {
        None => true,
        Some(Ok(_)) => last.is_some_and(|run| kind == Kind::Anycast || run.end == End::Replied),
        Some(Err(SendError::Refused {
            reason: Refusal::Dropped,
            ..
        })) => last.is_some_and(|run| run.end != End::Replied),
        Some(Err(error)) if !error.may_have_arrived() && last.is_some() => false,
        Some(Err(_)) if call.has_timed_out() => true,
        Some(Err(error)) if !error.may_have_arrived() => {
            target == Target::Place(VICTIM) && call.ended_at >= lan.fault_at()
        }
        Some(Err(_)) => {
            kind != Kind::Idempotent
                && call.ended_at > lan.silent_from(last.map_or(VICTIM, |run| run.place))
        }
    };
    lan.require(is_true, "a result is false or has no cause", call);
}

/// A node answers a request to all as its subscriptions have.
fn every_holder_answers(lan: &Lan, call: &Call, answers: &[Answer]) {
    for place in [1, VICTIM] {
        let own = answers
            .iter()
            .filter(|answer| answer.node == lan.nodes[place].id());
        let replies = own.clone().filter(|answer| answer.result.is_ok()).count();
        let runs = call.runs.iter().filter(|run| run.place == place);
        let replied = runs.clone().filter(|run| run.end == End::Replied).count();
        let runs = runs.count();
        let is_cut_short =
            call.has_timed_out() || place == VICTIM && call.ended_at >= lan.fault_at();
        let expected = if call.options.kind == Kind::ToAll {
            let count = own.count();
            lan.require(
                count == 1 || count == 0 && is_cut_short,
                "a holder does not answer once",
                call,
            );
            usize::from(runs > 0 && replied == runs)
        } else {
            replied
        };
        let holds = if is_cut_short {
            replies <= expected
        } else {
            replies == expected && runs > 0
        };
        lan.require(holds, "the answers to a request to all are false", call);
    }
}

/// One caller's requests with a key begin in order, even when their holder stops.
fn sticky_keys_keep_their_holder_and_order(lan: &Lan, calls: &[Call], begun: &[usize]) {
    let mut holders = BTreeMap::new();
    let mut latest = BTreeMap::new();
    for &index in begun {
        let call = &calls[index];
        let Target::Key(key) = call.options.target else {
            continue;
        };
        if call.is_to_all() || call.ended_at > lan.silent_from(VICTIM) {
            continue;
        }
        let run = call.runs[0];
        let holder = *holders.entry(key).or_insert(run.place);
        lan.require(
            holder == run.place || run.began_at >= lan.fault_at(),
            "a sticky key is split",
            call,
        );
        if call.options.kind != Kind::Anycast
            && let Some(before) = latest.insert((call.options.caller, key), index)
        {
            lan.require(
                before < index,
                "requests with a sticky key change their order",
                &(call, &calls[before]),
            );
        }
    }
}

impl Call {
    fn is_to_all(&self) -> bool {
        matches!(self.options.kind, Kind::ToAll | Kind::ToEachSubscription)
    }

    /// A request is not sent during the last tenth of its timeout.
    fn has_timed_out(&self) -> bool {
        self.ended_at >= self.made_at + self.options.timeout * 9 / 10
    }
}

impl Run {
    /// Whether the handler may have lost touch with the caller.
    fn is_lost(&self, lan: &Lan) -> bool {
        self.ended_at > lan.silent_from(self.place)
    }
}
