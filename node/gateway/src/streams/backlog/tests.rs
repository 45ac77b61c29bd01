//! A backlog with its readers, without a node.

use std::ops::Range;
use std::time::Duration;

use serde_json::{Value, json};

use super::*;
use crate::frames::batch;
use crate::streams::event_log::BYTES_MAX;

/// How many large events fill a log.
const LARGE_MAX: u64 = 16;

fn holders(confirms: bool, is_named: bool) -> Backlog {
    let readership = Readership {
        are_holders: true,
        confirms,
        is_named,
    };
    Backlog::new(readership, &Memory::default())
}

fn skipping() -> Backlog {
    holders(false, false)
}

fn confirming() -> Backlog {
    holders(true, false)
}

fn named(confirms: bool) -> Backlog {
    holders(confirms, true)
}

fn region(name: &str) -> Filter {
    Filter::new().matching("region", name).unwrap()
}

fn newcomer(number: u64, filter: &Filter) -> Newcomer<'_> {
    Newcomer {
        number,
        tag: 17,
        filter,
        has_moved: false,
        is_standby: false,
    }
}

fn numbered(number: u64) -> Event {
    let data = json!({ "event": "message", "number": number });
    Event::notice(Serialized::of(&data))
}

impl Backlog {
    fn add_with(&mut self, number: u64, filter: &Filter) -> Cursor {
        self.join(newcomer(number, filter)).0
    }

    fn add(&mut self, number: u64) -> Cursor {
        self.add_with(number, &Filter::new())
    }

    fn send(&mut self, numbers: Range<u64>) {
        self.send_as(numbers, "eu", 0);
    }

    fn send_large(&mut self, numbers: Range<u64>) {
        self.send_as(numbers, "eu", BYTES_MAX / LARGE_MAX as usize);
    }

    fn send_as(&mut self, numbers: Range<u64>, region: &str, bytes: usize) {
        let mut headers = Headers::new();
        headers.insert("region", region).unwrap();
        for number in numbers {
            self.push(Event {
                payload: Some(vec![b'x'; bytes].into()),
                kind: EventKind::ToAll {
                    headers: headers.clone(),
                    report: None,
                },
                ..numbered(number)
            });
        }
    }

    /// What a reader gets: a message as its number, with `!` if it is redelivered, and missed ones as their count with `-`.
    fn got(&mut self, cursor: Cursor) -> String {
        let mut events = Vec::new();
        while let Poll::Ready(Some(chunk)) = self.read(cursor, Format::Batches, Waker::noop()) {
            let (list, _) = batch::split(chunk).unwrap();
            for data in serde_json::from_slice::<Vec<Value>>(&list).unwrap() {
                events.push(match (&data["number"], data["redelivered"] == true) {
                    (Value::Null, _) => format!("-{}", data["events"]),
                    (number, false) => number.to_string(),
                    (number, true) => format!("{number}!"),
                });
            }
        }
        events.join(" ")
    }

    fn drop_connection(&mut self, cursor: Cursor) {
        self.leave(Instant::now(), cursor.reader);
    }
}

fn id(cursor: Cursor, number: u64) -> EventId {
    EventId {
        tag: 17,
        reader: cursor.reader,
        number,
    }
}

fn listed(numbers: Range<u64>) -> String {
    Vec::from_iter(numbers.map(|number| number.to_string())).join(" ")
}

#[test]
fn handled_events_leave_nothing_behind_and_do_not_come_again() {
    for confirms in [false, true] {
        let mut backlog = holders(confirms, false);
        let mut reader = backlog.add_with(1, &Filter::new());
        for first in [0, 10] {
            backlog.send(first..first + 10);
            assert_eq!(backlog.got(reader), listed(first..first + 10));
            backlog.confirm(id(reader, first + 7));
            backlog.forget_handled(id(reader, first + 7));
            reader = backlog.resume(id(reader, first + 2));
            // It cannot have handled what it has not been given since.
            backlog.forget_handled(id(reader, first + 10));
            assert_eq!(backlog.got(reader), listed(first + 7..first + 10));
            backlog.confirm(id(reader, first + 10));
            backlog.forget_handled(id(reader, first + 10));
            assert_eq!((backlog.bytes(), backlog.take_skipped()), (0, 0));
        }
    }
}

#[test]
fn multicasts_wait_for_an_absent_reader_again_when_its_stand_in_has_ended() {
    let mut backlog = named(false);
    let [first, second] = [1, 2].map(|number| backlog.add(number));
    backlog.drop_connection(first);
    backlog.send(0..2);
    assert_eq!(backlog.got(second), "0 1");
    backlog.drop_connection(second);
    backlog.remove(second.reader, false);
    backlog.send(2..4);
    let next = backlog.add(3);
    assert_eq!(backlog.got(next), "2 3");
}

#[test]
fn a_reader_that_resumes_stands_in_for_one_that_left_after_it() {
    let mut backlog = named(true);
    let [first, second] = [1, 2].map(|number| backlog.add(number));
    backlog.drop_connection(first);
    backlog.drop_connection(second);
    backlog.send_large(0..1);
    let first = backlog.resume(id(first, 0));
    assert!(backlog.got(first) == "0" && backlog.is_behind());
    backlog.confirm(id(first, 1));
    assert!(!backlog.is_behind());
}

#[test]
fn a_reader_that_was_cut_off_resumes_after_the_last_event_also_beside_another() {
    let mut backlog = skipping();
    let first = backlog.add(1);
    let other = backlog.add(2);
    backlog.send(1..4);
    assert_eq!(backlog.got(first), "1 2 3");
    backlog.drop_connection(first);
    backlog.send(4..5);
    assert!(backlog.knows(id(first, 4)) && !backlog.knows(id(first, 5)));
    assert!(!backlog.knows(EventId {
        tag: 18,
        ..id(first, 1)
    }));
    let resumed = backlog.resume(id(first, 1));
    assert_eq!(
        backlog.read(first, Format::EventStream, Waker::noop()),
        Poll::Ready(None)
    );
    assert_eq!(backlog.got(resumed), "2 3 4");
    assert_eq!(backlog.got(other), "1 2 3 4");
}

#[test]
fn a_new_reader_gets_what_was_sent_before_it_only_in_a_program_with_a_name() {
    let cases = [
        (named(false), "3 4 5"),
        (skipping(), "5"),
        (confirming(), "5"),
        (Backlog::default(), "5"),
    ];
    for (mut backlog, expected) in cases {
        let first = backlog.add(1);
        backlog.send(1..3);
        backlog.got(first);
        backlog.drop_connection(first);
        backlog.send(3..5);
        let second = backlog.add(2);
        backlog.send(5..6);
        let third = backlog.add(3);
        assert_eq!([second, third].map(|own| backlog.got(own)), [expected, ""]);
    }
}

#[test]
fn a_reader_that_returns_from_another_node_gets_nothing_twice_without_a_mark() {
    let cases = [
        (named(false), "3"),
        (named(true), "1! 2! 3"),
        (Backlog::default(), "3"),
    ];
    for (mut backlog, expected) in cases {
        let all = Filter::new();
        let first = backlog.add_with(1, &all);
        backlog.drop_connection(first);
        backlog.send(1..3);
        let (second, _) = backlog.join(Newcomer {
            has_moved: true,
            ..newcomer(2, &all)
        });
        backlog.send(3..4);
        assert_eq!(backlog.got(second), expected);
    }
}

#[test]
fn a_visitor_gets_nothing_from_before_its_first_subscription() {
    for is_first_connected in [true, false] {
        let mut backlog = Backlog::default();
        let first = backlog.add(1);
        backlog.send(1..3);
        if !is_first_connected {
            backlog.drop_connection(first);
        }
        let second = backlog.add(2);
        backlog.send(3..4);
        assert_eq!(backlog.got(second), "3");
        let second = backlog.resume(id(second, 0));
        assert_eq!(backlog.got(second), "3");
    }
}

#[test]
fn a_slow_holder_misses_the_newest_events_and_the_others_miss_nothing() {
    let mut backlog = skipping();
    let slow = backlog.add(1);
    let quick = backlog.add(2);
    for number in 0..LARGE_MAX + 4 {
        backlog.send_large(number..number + 1);
        assert_eq!(backlog.got(quick), number.to_string());
    }
    assert_eq!(backlog.got(slow), format!("{} -4", listed(0..LARGE_MAX)));
    assert_eq!(backlog.take_skipped(), 4);
    assert!(
        backlog.bytes() < BYTES_MAX * 3 / 2,
        "they share their events"
    );
}

#[test]
fn an_observer_and_a_holder_that_is_away_miss_the_oldest_events() {
    for mut backlog in [named(false), Backlog::default()] {
        let reader = backlog.add_with(1, &region("eu"));
        backlog.drop_connection(reader);
        backlog.send_large(0..LARGE_MAX + 4);
        let successor = backlog
            .is_named()
            .then(|| backlog.add_with(2, &region("eu")));
        let resumed = backlog.resume(id(reader, 0));
        for reader in successor.into_iter().chain([resumed]) {
            let expected = format!("-4 {}", listed(4..LARGE_MAX + 4));
            assert_eq!(backlog.got(reader), expected);
        }
    }
}

#[test]
fn only_what_was_sent_makes_room_at_first() {
    let mut backlog = skipping();
    let reader = backlog.add(1);
    backlog.send_large(0..4);
    backlog.got(reader);
    backlog.send_large(4..7);
    backlog.trim(0, Trimmed::Sent);
    assert_eq!(backlog.bytes() >> 20, 3);
    backlog.trim(0, Trimmed::Any);
    assert_eq!(backlog.got(reader), "-2 6");
}

#[test]
fn events_are_freed_one_period_after_all_their_readers_were_sent_them() {
    let mut backlog = Backlog::default();
    let [quick, slow] = [1, 2].map(|number| backlog.add(number));
    backlog.send(1..3);
    backlog.got(quick);
    for _ in 0..2 {
        backlog.age(|_| false);
    }
    assert_eq!(backlog.got(slow), "1 2");
    backlog.age(|_| false);
    let resumed = backlog.resume(id(slow, 1));
    backlog.age(|_| false);
    assert!(!backlog.rest());
    assert_eq!(backlog.got(resumed), "2");
    for is_freed in [false, true] {
        backlog.age(|_| false);
        assert_eq!(backlog.rest(), is_freed);
    }
    assert_eq!((backlog.bytes(), backlog.take_skipped()), (0, 0));
}

#[test]
fn a_holder_keeps_the_old_events_that_it_may_hand_back_or_frees_itself() {
    let mut backlog = skipping();
    let readers = [1, 2, 3].map(|number| backlog.add(number));
    backlog.set_frees_events(2, true);
    backlog.send(1..2);
    assert_eq!(readers.map(|own| backlog.got(own)), ["1"; 3]);
    for _ in 0..2 {
        backlog.age(|reader| reader == 3);
    }
    let resumed = readers.map(|own| backlog.resume(id(own, 0)));
    assert_eq!(resumed.map(|own| backlog.got(own)), ["-1", "1", "1"]);
}

#[test]
fn a_holder_that_changes_its_filter_gets_the_messages_of_the_new_one() {
    let mut backlog = skipping();
    // The first few filters are not indexed.
    let [.., reader] = [1, 2, 3, 4].map(|number| backlog.add_with(number, &region("us")));
    backlog.send(1..2);
    backlog.select(reader.reader, &region("e*"));
    backlog.send(2..3);
    backlog.send_as(3..4, "us", 0);
    assert_eq!(backlog.got(reader), "2");
}

#[test]
fn a_reader_that_confirms_is_waited_for_until_a_sibling_or_a_successor_stands_in() {
    let mut backlog = named(true);
    let first = backlog.add(1);
    backlog.send_large(1..3);
    backlog.got(first);
    backlog.confirm(id(first, 1));
    assert!(backlog.is_behind());
    backlog.drop_connection(first);
    assert!(backlog.is_behind());
    let successor = backlog.add(3);
    assert_eq!(backlog.got(successor), "2!");
    let sibling = backlog.add(4);
    assert_eq!(backlog.got(sibling), "2!");
    backlog.confirm(id(sibling, 1));
    assert!(backlog.is_behind());
    backlog.drop_connection(successor);
    assert!(!backlog.is_behind());
    let later = backlog.add(5);
    assert_eq!(backlog.got(later), "");
}

#[test]
fn a_reader_without_a_name_is_waited_for_although_another_one_goes_on() {
    let mut backlog = confirming();
    let [billing, search] = [1, 2].map(|number| backlog.add(number));
    backlog.drop_connection(billing);
    backlog.send_large(1..2);
    backlog.got(search);
    backlog.confirm(id(search, 1));
    assert!(backlog.is_behind());
    let resumed = backlog.resume(id(billing, 0));
    assert_eq!(backlog.got(resumed), "1");
}

#[test]
fn a_reader_with_another_filter_succeeds_only_a_program_that_has_gone() {
    let mut backlog = named(true);
    let all = backlog.add(1);
    backlog.send_large(1..2);
    backlog.send_as(2..3, "us", 0);
    let beside = backlog.add_with(2, &region("us"));
    assert_eq!(backlog.got(beside), "");
    backlog.drop_connection(all);
    assert!(backlog.is_behind(), "that reader does not stand in");
    backlog.drop_connection(beside);
    let successor = backlog.add_with(3, &region("eu"));
    assert_eq!(backlog.got(successor), "1");
    backlog.confirm(id(successor, 1));
    assert!(!backlog.is_behind());
}

#[test]
fn a_stuck_reader_is_left_behind_only_beside_one_that_waits_and_continues_when_it_confirms() {
    let mut backlog = confirming();
    let [stuck, other] = [1, 2].map(|number| backlog.add(number));
    backlog.send_large(1..2);
    assert_eq!([stuck, other].map(|own| backlog.got(own)), ["1"; 2]);
    let began = Instant::now();
    let after = |seconds| began + Duration::from_secs(seconds);
    for seconds in [0, 20] {
        assert_eq!(backlog.review_stalls(after(seconds)), Stall::None);
    }
    backlog.confirm(id(other, 1));
    assert_eq!(backlog.review_stalls(after(20)), Stall::Overdue);
    backlog.send(2..5);
    assert!(!backlog.is_behind());
    assert_eq!([stuck, other].map(|own| backlog.got(own)), ["-3", "2 3 4"]);

    backlog.confirm(id(stuck, 1));
    backlog.send_large(5..6);
    assert_eq!([stuck, other].map(|own| backlog.got(own)), ["5"; 2]);
    backlog.confirm(id(other, 5));
    for seconds in [21, 30] {
        assert_eq!(backlog.review_stalls(after(seconds)), Stall::Recent);
        assert!(backlog.is_behind());
    }
    assert_eq!(backlog.review_stalls(after(31)), Stall::Overdue);
    assert!(!backlog.is_behind());

    backlog.leave(after(32), other.reader);
    backlog.remove(other.reader, false);
    backlog.review_stalls(after(32));
    assert!(backlog.is_behind(), "nothing is skipped for nobody's sake");
}

#[test]
fn a_disconnected_reader_holds_up_another_only_for_a_few_seconds() {
    let mut backlog = confirming();
    backlog.readership.is_named = false;
    let [killed, other] = [1, 2].map(|number| backlog.add(number));
    let began = Instant::now();
    backlog.leave(began, killed.reader);
    backlog.send_large(1..2);
    assert_eq!(backlog.got(other), "1");
    backlog.confirm(id(other, 1));
    for (seconds, stall) in [(4, Stall::Recent), (5, Stall::Overdue)] {
        let now = began + Duration::from_secs(seconds);
        assert_eq!(backlog.review_stalls(now), stall);
    }
    assert!(!backlog.is_behind());
}

#[test]
fn a_reader_that_confirms_gets_one_large_payload_at_a_time() {
    let mut backlog = confirming();
    let reader = backlog.add(1);
    backlog.begin_loading();
    assert!(backlog.is_behind());
    backlog.end_loading();
    backlog.send(1..2);
    let (reaching, mut reached) = tokio::sync::oneshot::channel();
    backlog.await_fetch(reaching);
    backlog.got(reader);
    backlog.settle();
    let waiting = reached.try_recv();
    backlog.confirm(id(reader, 1));
    backlog.settle();
    assert!(waiting != reached.try_recv() && !backlog.is_behind());
}

#[test]
fn a_call_is_for_one_reader_and_is_not_inherited() {
    let mut backlog = named(true);
    let reader = backlog.add(1);
    backlog.push_call(1, numbered(1), true);
    let withdrawn = backlog.push_call(1, numbered(2), false);
    backlog.send(3..4);
    backlog.erase(1, withdrawn);
    let sibling = backlog.add(2);
    assert_eq!([reader, sibling].map(|own| backlog.got(own)), ["1! 3", "3"]);
}

#[test]
fn visitors_share_a_log_for_each_filter_and_leave_nothing_behind() {
    let mut backlog = Backlog::default();
    for round in [0, 3] {
        let regions = [(1, "eu"), (2, "eu"), (3, "e*")];
        let visitors =
            regions.map(|(number, name)| backlog.add_with(round + number, &region(name)));
        assert_eq!(backlog.logs.len(), 2);
        backlog.send_as(1..2, "eu", 0);
        backlog.send_as(2..3, "eu-west", 0);
        assert_eq!(visitors.map(|own| backlog.got(own)), ["1", "1", "1 2"]);
        for visitor in visitors {
            backlog.drop_connection(visitor);
            backlog.remove(visitor.reader, false);
        }
        assert!(backlog.bytes() == 0 && backlog.shared_logs.is_empty());
    }
}

#[test]
fn small_backlogs_leave_their_room_to_large_ones() {
    assert_eq!(fair_share(vec![100, 10, 200], 110), 50);
    assert_eq!(fair_share(vec![100, 10], 110), usize::MAX);
}

#[test]
fn a_reader_that_confirms_misses_nothing_when_a_move_overfills_its_log() {
    let mut backlog = confirming();
    let reader = backlog.add(1);
    backlog.send_large(0..LARGE_MAX + 4);
    backlog.cut(reader.reader);
    backlog.send(100..101);
    assert_eq!(backlog.got(reader), listed(0..LARGE_MAX + 4));
}
