//! The promises to programs, checked against a history. `docs/internals/simulator.md` lists them with their numbers.

use std::collections::{BTreeMap, BTreeSet};

use rolecast::{Loss, NotSent, Outcome, Refusal, SendError};
use rolecast_sim::{millis, secs};

use super::WHOLE_BYTES_MAX;
use super::history::{Execution, Kind, Log, Multicast, ReportedLoss, Room, Step, Subscription};

pub(crate) fn check(log: &Log) {
    for subscription in &log.subscriptions {
        let got = BTreeMap::from_iter(subscription.messages.iter().copied());
        complete_receipts_are_true(log, subscription, &got);
        messages_come_once_and_in_order(log, subscription);
        holes_are_reported(log, subscription, &got);
        if log.is_calm {
            slow_subscriptions_cause_no_loss(log, subscription, &got);
            reports_name_the_missing_messages(log, subscription, &got);
            unread_messages_are_not_acknowledged(log, subscription, &got);
        }
    }
    receipts_count_each_holder_once(log);
    complete_receipts_have_a_holder(log);
    calls_begin_at_most_once(log);
    the_calls_of_a_key_do_not_overlap(log);
    observers_change_nothing(log);
    if log.is_calm {
        nothing_waits_beside_an_idle_task(log);
        skips_have_a_cause(log);
    }
}

/// The multicasts that a subscription's name and filter accept, with their indexes.
fn matching<'a>(
    log: &'a Log,
    subscription: &'a Subscription,
) -> impl Iterator<Item = (usize, &'a Multicast)> {
    log.multicasts
        .iter()
        .enumerate()
        .filter(|(index, multicast)| {
            let is_in_room = subscription
                .room
                .map_or(multicast.room != Room::Unheld, |room| {
                    room == multicast.room
                });
            is_in_room && (!subscription.is_filtered || index % 2 == 0)
        })
}

fn end_of(log: &Log, subscription: &Subscription) -> Option<Step> {
    subscription
        .ended
        .or(log.processes[subscription.process].ended)
}

/// The multicasts that a subscription must get or be told it has missed: they were sent after its announcement, and neither it nor their sender has ended.
fn owed<'a>(
    log: &'a Log,
    subscription: &'a Subscription,
) -> impl Iterator<Item = (usize, &'a Multicast)> {
    let since = subscription
        .announced
        .filter(|_| end_of(log, subscription).is_none());
    matching(log, subscription).filter(move |(_, multicast)| {
        since.is_some_and(|since| since < multicast.begun)
            && multicast.sent == Some(Ok(()))
            && log.processes[multicast.process].ended.is_none()
    })
}

/// Invariant 1: if a receipt lists a node as acknowledged, the awaited subscriptions there had already taken the message.
fn complete_receipts_are_true(log: &Log, subscription: &Subscription, got: &BTreeMap<usize, Step>) {
    let node = log.processes[subscription.process].node;
    for (index, multicast) in matching(log, subscription) {
        let Some((outcome, _, known)) = &multicast.outcome else {
            continue;
        };
        let is_covered = subscription.kind == Kind::Awaited
            && outcome.acknowledged_by.contains(&node)
            && subscription.opened < multicast.begun
            && end_of(log, subscription).is_none_or(|end| *known < end);
        assert!(
            !is_covered || got.get(&index).is_some_and(|taken| taken < known),
            "{index} was acknowledged before it was taken: {multicast:?} {subscription:?}"
        );
    }
}

/// Invariant 1: each holder appears in exactly one of a receipt's lists.
fn receipts_count_each_holder_once(log: &Log) {
    for multicast in &log.multicasts {
        let Some((outcome, holders, _)) = &multicast.outcome else {
            continue;
        };
        let lists = [
            &outcome.acknowledged_by,
            &outcome.lost,
            &outcome.evicted,
            &outcome.superseded,
            &outcome.skipped,
        ];
        let named = Vec::from_iter(lists.into_iter().flatten());
        let is_exact = named.len() == *holders
            && BTreeSet::from_iter(&named).len() == *holders
            && outcome.acknowledged == outcome.acknowledged_by.len();
        assert!(is_exact, "a receipt miscounts its holders: {multicast:?}");
    }
}

/// Invariant 1. A multicast that has succeeded had a holder, so its receipt cannot be complete without one.
fn complete_receipts_have_a_holder(log: &Log) {
    // All of a sender's multicasts to a role are skipped if a message that it published there may have reached only observers.
    let is_unheard = |multicast: &&Multicast| {
        multicast.is_published
            && (multicast.outcome.as_ref()).is_none_or(|(_, holders, _)| *holders == 0)
    };
    let unheard = log.multicasts.iter().filter(is_unheard);
    let exempt = BTreeSet::from_iter(unheard.map(|multicast| (multicast.process, multicast.room)));
    for multicast in &log.multicasts {
        let is_empty =
            |(outcome, ..): &(Outcome, _, _)| outcome.is_complete() && outcome.acknowledged == 0;
        assert!(
            exempt.contains(&(multicast.process, multicast.room))
                || !multicast.outcome.as_ref().is_some_and(is_empty),
            "a receipt is complete for nobody: {multicast:?}"
        );
    }
}

/// Invariant 2: each sender's messages arrive at most once and in order. The order starts over when the sender was declared down.
fn messages_come_once_and_in_order(log: &Log, subscription: &Subscription) {
    let accepted = BTreeSet::from_iter(matching(log, subscription).map(|(index, _)| index));
    let mut last = BTreeMap::new();
    for &(index, _) in &subscription.messages {
        let multicast = &log.multicasts[index];
        let is_refused = matches!(multicast.sent, Some(Err(SendError::NotSent(_))));
        let before = last.insert((multicast.process, multicast.epoch, multicast.room), index);
        assert!(
            accepted.contains(&index)
                && multicast.bytes <= subscription.bytes_max
                && !is_refused
                && before < Some(index),
            "{index} came after {before:?}: {multicast:?} {subscription:?}"
        );
    }
}

/// Invariant 2: a missing message is reported, to the subscription or in the sender's receipt.
fn holes_are_reported(log: &Log, subscription: &Subscription, got: &BTreeMap<usize, Step>) {
    let last_loss = subscription.losses.last().map(|report| report.step);
    for (index, multicast) in owed(log, subscription) {
        let is_in_receipt = multicast.outcome.as_ref().is_some_and(|(outcome, ..)| {
            outcome
                .lost
                .contains(&log.processes[subscription.process].node)
        });
        assert!(
            got.contains_key(&index) || last_loss > Some(multicast.begun) || is_in_receipt,
            "{index} has vanished: {multicast:?} {subscription:?}"
        );
    }
}

/// Invariant 2: the reported ranges contain every message that a holder's subscription has missed, and none that it has got.
fn reports_name_the_missing_messages(
    log: &Log,
    subscription: &Subscription,
    got: &BTreeMap<usize, Step>,
) {
    for (index, multicast) in owed(log, subscription) {
        let Some(seq) = multicast
            .seq
            .filter(|_| subscription.kind != Kind::Observer)
        else {
            continue;
        };
        let sender = log.processes[multicast.process].node;
        let is_missing = !got.contains_key(&index);
        let covers = |report: &ReportedLoss| match &report.loss {
            Loss::Lagged(range) => {
                range.origin.node == sender
                    && report.room == Some(multicast.room)
                    && (range.first.0..=range.last.0).contains(&seq)
            }
            _ => is_missing,
        };
        assert!(
            subscription.losses.iter().any(covers) == is_missing,
            "the reports are wrong about {index}: {multicast:?} {subscription:?}"
        );
    }
}

/// Invariant 1: a receipt shows it if a subscription ends without reading a message that has reached its node.
fn unread_messages_are_not_acknowledged(
    log: &Log,
    subscription: &Subscription,
    got: &BTreeMap<usize, Step>,
) {
    let Some(ended) = subscription
        .ended
        .filter(|_| subscription.kind == Kind::Awaited)
    else {
        return;
    };
    let node = log.processes[subscription.process].node;
    let siblings = log
        .subscriptions
        .iter()
        .filter(|own| own.process == subscription.process && own.kind != Kind::Observer);
    let taken = siblings
        .flat_map(|own| &own.messages)
        .filter(|(_, step)| *step < ended);
    let arrived = BTreeSet::from_iter(taken.map(|(index, _)| *index));
    for (index, multicast) in matching(log, subscription) {
        let is_unread = subscription.opened < multicast.begun
            && arrived.contains(&index)
            && !got.contains_key(&index);
        let is_acknowledged = multicast
            .outcome
            .iter()
            .any(|(outcome, ..)| outcome.acknowledged_by.contains(&node));
        assert!(
            !(is_unread && is_acknowledged),
            "{index} was acknowledged, and dropped unread: {multicast:?} {subscription:?}"
        );
    }
}

/// Where senders wait, a receipt lists a node as skipped only if a subscription there has ended without the message, or has found it too long.
fn skips_have_a_cause(log: &Log) {
    for (index, multicast) in log.multicasts.iter().enumerate() {
        let Some((outcome, ..)) = multicast
            .outcome
            .as_ref()
            .filter(|_| multicast.room == Room::Waits)
        else {
            continue;
        };
        for node in &outcome.skipped {
            let has_cause = log.subscriptions.iter().any(|own| {
                log.processes[own.process].node == *node
                    && own.room.is_none_or(|room| room == Room::Waits)
                    && (own.ended > Some(multicast.begun) || multicast.bytes > own.bytes_max)
                    && own.messages.iter().all(|(got, _)| *got != index)
            });
            assert!(
                has_cause,
                "{index} is skipped without a cause: {multicast:?}"
            );
        }
    }
}

/// A slow subscription may delay the others on its node, but they lose no message. With keep-last, every subscription gets the last message of each key.
fn slow_subscriptions_cause_no_loss(
    log: &Log,
    subscription: &Subscription,
    got: &BTreeMap<usize, Step>,
) {
    if subscription.kind == Kind::Observer {
        return;
    }
    let mut last_of_keys = BTreeMap::new();
    for (index, multicast) in log.multicasts.iter().enumerate() {
        if multicast.room == Room::KeepsLast && multicast.sent == Some(Ok(())) {
            last_of_keys.insert((multicast.process, multicast.key), index);
        }
    }
    for (index, multicast) in owed(log, subscription) {
        let is_due = match multicast.room {
            Room::KeepsLast => last_of_keys[&(multicast.process, multicast.key)] == index,
            Room::Evicts => {
                subscription.kind == Kind::Awaited
                    && subscription.is_quick
                    && !is_held_up_by_network(log, subscription, got, multicast)
            }
            Room::Waits | Room::Unheld => subscription.kind == Kind::Awaited,
        };
        assert!(
            !is_due || multicast.bytes > subscription.bytes_max || got.contains_key(&index),
            "{index} is lost although nothing has failed: {multicast:?} {subscription:?}"
        );
    }
}

/// Whether the subscription still lacked an earlier large payload of the sender, and had no slow neighbour to blame.
/// A lossy link can take longer for that payload than the sender waits before it evicts.
fn is_held_up_by_network(
    log: &Log,
    subscription: &Subscription,
    got: &BTreeMap<usize, Step>,
    multicast: &Multicast,
) -> bool {
    let has_slow_neighbour = log.subscriptions.iter().any(|other| {
        other.process == subscription.process
            && other.room.is_none_or(|room| room == multicast.room)
            && other.kind == Kind::Awaited
            && !other.is_quick
            && other.ended.is_none_or(|ended| ended > multicast.begun)
    });
    let lacks_payload = got.iter().any(|(index, step)| {
        let earlier = &log.multicasts[*index];
        (earlier.process, earlier.room) == (multicast.process, multicast.room)
            && earlier.bytes > WHOLE_BYTES_MAX
            && (earlier.begun..*step).contains(&multicast.begun)
    });
    lacks_payload && !has_slow_neighbour
}

/// Invariant 3: a call runs at most once, as its result says, and with the sender's deadline.
fn calls_begin_at_most_once(log: &Log) {
    for call in &log.calls {
        let allowed = match &call.result {
            Some(
                Ok(())
                | Err(SendError::Refused {
                    reason: Refusal::Dropped,
                    ..
                }),
            ) => 1..=1,
            Some(Err(SendError::NotSent(_) | SendError::Refused { .. })) => 0..=0,
            _ => 0..=1,
        };
        assert!(
            allowed.contains(&call.runs.len()),
            "a call and its result disagree: {call:?}"
        );
        for run in call.runs.iter().filter(|_| call.is_request) {
            let left = run.time_left.expect("a request has a deadline");
            let is_early = run.begun_at + left < call.made_at + call.timeout;
            assert!(
                !left.is_zero() && left <= call.timeout + millis(1) && !is_early,
                "a wrong deadline: {call:?}"
            );
        }
    }
}

fn the_calls_of_a_key_do_not_overlap(log: &Log) {
    let mut by_key: BTreeMap<_, Vec<&Execution>> = BTreeMap::new();
    for call in log.calls.iter().filter(|call| call.key.is_some()) {
        for run in &call.runs {
            by_key.entry((run.process, call.key)).or_default().push(run);
        }
    }
    by_key.into_values().for_each(assert_one_after_the_other);
}

fn assert_one_after_the_other(mut runs: Vec<&Execution>) {
    runs.sort_by_key(|run| run.begun);
    for pair in runs.windows(2) {
        let is_apart = pair[0].ended.is_some_and(|ended| ended < pair[1].begun);
        assert!(is_apart, "two tasks overlap: {pair:?}");
    }
}

/// Invariant 4: calls and jobs start promptly, because every holder has a subscription that never pauses, and a healthy worker is available.
fn nothing_waits_beside_an_idle_task(log: &Log) {
    let is_patient = |timeout| timeout > secs(1);
    for call in log
        .calls
        .iter()
        .filter(|call| call.key.is_none() && is_patient(call.timeout))
    {
        let is_prompt = call
            .runs
            .iter()
            .any(|run| run.begun_at < call.made_at + secs(2) + log.slowest_round_trip * 2);
        assert!(is_prompt, "a call has waited: {call:?}");
    }
    for job in &log.jobs {
        let is_prompt = job
            .attempts
            .iter()
            .all(|run| run.begun_at < job.submitted_at + secs(3) + log.slowest_round_trip * 6);
        assert!(
            is_prompt && job.result == Some(Ok(())),
            "a job has waited or failed: {job:?}"
        );
        assert_one_after_the_other(job.attempts.iter().collect());
    }
}

/// Invariant 7: an observer appears in no receipt, and does not count as a holder.
fn observers_change_nothing(log: &Log) {
    let observer = log.processes.iter().find(|process| process.only_observes);
    let observer = observer.expect("every run has one").node;
    for multicast in &log.multicasts {
        if let Some((outcome, holders, _)) = &multicast.outcome {
            let lists = [
                &outcome.acknowledged_by,
                &outcome.lost,
                &outcome.evicted,
                &outcome.superseded,
                &outcome.skipped,
            ];
            let is_named = lists.iter().any(|list| list.contains(&observer));
            let is_counted = multicast.room == Room::Unheld && *holders > 0;
            assert!(
                !is_named && !is_counted,
                "an observer is in a receipt: {multicast:?}"
            );
        }
        if multicast.room == Room::Unheld && log.processes[multicast.process].ended.is_none() {
            let has_no_holder = matches!(
                multicast.sent,
                Some(Err(SendError::NotSent(NotSent::NoHolder { .. })))
            );
            assert!(
                has_no_holder != multicast.is_published,
                "an observer has changed an error: {multicast:?}"
            );
        }
    }
}
