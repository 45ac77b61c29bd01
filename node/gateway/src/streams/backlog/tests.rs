//! A backlog with its readers, without a node.

use std::ops::Range;

use rolecast::Filter;
use serde_json::{Value, json};

use super::*;
use crate::frames::batch;
use crate::streams::event_log::BYTES_MAX;

/// How many large events fill a log.
const LARGE_MAX: u64 = 16;

fn holders() -> Backlog {
    Backlog::new(
        Readership {
            are_holders: true,
            ..Readership::default()
        },
        &Memory::default(),
    )
}

fn named_holders() -> Backlog {
    Backlog::new(
        Readership {
            is_named: true,
            ..holders().readership
        },
        &Memory::default(),
    )
}

fn region(name: &str) -> Selection {
    Selection {
        filter: Filter::new().matching("region", name).unwrap(),
        within: None,
    }
}

fn newcomer(number: u64, selection: &Selection, confirms: bool) -> Newcomer<'_> {
    Newcomer {
        number,
        tag: 17,
        selection,
        confirms,
        has_moved: false,
        is_standby: false,
    }
}

fn numbered(number: u64) -> Event {
    let data = json!({ "event": "message", "number": number });
    Event::notice(Serialized::of(&data))
}

impl Backlog {
    fn add(&mut self, number: u64, selection: &Selection, confirms: bool) -> Cursor {
        self.join(newcomer(number, selection, confirms)).0
    }

    fn add_plain(&mut self, number: u64) -> Cursor {
        self.add(number, &Selection::default(), false)
    }

    fn add_confirming(&mut self, number: u64) -> Cursor {
        self.add(number, &Selection::default(), true)
    }

    fn send(&mut self, numbers: Range<u64>) {
        self.send_as(numbers, "orders", "eu", 0);
    }

    fn send_large(&mut self, numbers: Range<u64>) {
        self.send_as(numbers, "orders", "eu", BYTES_MAX / LARGE_MAX as usize);
    }

    fn send_as(&mut self, numbers: Range<u64>, role: &str, region: &str, bytes: usize) {
        let mut headers = Headers::new();
        headers.insert("region", region).unwrap();
        for number in numbers {
            self.push(Event {
                payload: Some(vec![b'x'; bytes].into()),
                role: Some(role.parse().unwrap()),
                kind: EventKind::ToAll {
                    headers: headers.clone(),
                    report: None,
                    window_bytes: bytes,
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
        let mut backlog = holders();
        let mut reader = backlog.add(1, &Selection::default(), confirms);
        for first in [0, 10] {
            backlog.send(first..first + 10);
            assert_eq!(backlog.got(reader), listed(first..first + 10));
            backlog.confirm(id(reader, first + 7));
            backlog.forget_handled(id(reader, first + 7));
            reader = backlog.resume(id(reader, first + 2), confirms);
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
    let mut backlog = named_holders();
    let [first, second] = [1, 2].map(|number| backlog.add_plain(number));
    backlog.drop_connection(first);
    backlog.send(0..2);
    assert_eq!(backlog.got(second), "0 1");
    backlog.drop_connection(second);
    backlog.remove(second.reader, false);
    backlog.send(2..4);
    let next = backlog.add_plain(3);
    assert_eq!(backlog.got(next), "2 3");
}

#[test]
fn a_reader_that_resumes_stands_in_for_one_that_left_after_it() {
    let mut backlog = named_holders();
    let [first, second] = [1, 2].map(|number| backlog.add_confirming(number));
    backlog.drop_connection(first);
    backlog.drop_connection(second);
    backlog.send_large(0..1);
    let first = backlog.resume(id(first, 0), true);
    assert!(backlog.got(first) == "0" && backlog.is_behind());
    backlog.confirm(id(first, 1));
    assert!(!backlog.is_behind());
}

#[test]
fn a_reader_that_was_cut_off_resumes_after_the_last_event_also_beside_another() {
    let mut backlog = holders();
    let first = backlog.add_plain(1);
    let other = backlog.add_plain(2);
    backlog.send(1..4);
    assert_eq!(backlog.got(first), "1 2 3");
    backlog.drop_connection(first);
    backlog.send(4..5);
    assert!(backlog.knows(id(first, 4)) && !backlog.knows(id(first, 5)));
    assert!(!backlog.knows(EventId {
        tag: 18,
        ..id(first, 1)
    }));
    let resumed = backlog.resume(id(first, 1), false);
    assert_eq!(
        backlog.read(first, Format::EventStream, Waker::noop()),
        Poll::Ready(None)
    );
    assert_eq!(backlog.got(resumed), "2 3 4");
    assert_eq!(backlog.got(other), "1 2 3 4");
}

#[test]
fn a_new_reader_gets_what_its_program_has_left_unread_and_nothing_else() {
    for mut backlog in [holders(), Backlog::default()] {
        let first = backlog.add_plain(1);
        backlog.send(1..3);
        backlog.got(first);
        backlog.drop_connection(first);
        backlog.send(3..5);
        let second = backlog.add_plain(2);
        backlog.send(5..6);
        let third = backlog.add_plain(3);
        assert_eq!([second, third].map(|own| backlog.got(own)), ["3 4 5", ""]);
    }
}

#[test]
fn a_reader_that_returns_from_another_node_gets_nothing_twice_without_a_mark() {
    let cases = [
        (holders(), false, "3"),
        (holders(), true, "1! 2! 3"),
        (Backlog::default(), false, "3"),
    ];
    for (mut backlog, confirms, expected) in cases {
        let all = Selection::default();
        let first = backlog.add(1, &all, confirms);
        backlog.drop_connection(first);
        backlog.send(1..3);
        let (second, _) = backlog.join(Newcomer {
            has_moved: true,
            ..newcomer(2, &all, confirms)
        });
        backlog.send(3..4);
        assert_eq!(backlog.got(second), expected);
    }
}

#[test]
fn a_visitor_gets_nothing_from_before_its_first_subscription() {
    for is_first_connected in [true, false] {
        let mut backlog = Backlog::new(
            Readership {
                are_visitors: true,
                ..Readership::default()
            },
            &Memory::default(),
        );
        let first = backlog.add_plain(1);
        backlog.send(1..3);
        if !is_first_connected {
            backlog.drop_connection(first);
        }
        let second = backlog.add_plain(2);
        backlog.send(3..4);
        assert_eq!(backlog.got(second), "3");
        let second = backlog.resume(id(second, 0), false);
        assert_eq!(backlog.got(second), "3");
    }
}

#[test]
fn a_slow_holder_misses_the_newest_events_and_the_others_miss_nothing() {
    let mut backlog = holders();
    let slow = backlog.add_plain(1);
    let quick = backlog.add_plain(2);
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
    for mut backlog in [holders(), Backlog::default()] {
        let reader = backlog.add(1, &region("eu"), false);
        backlog.drop_connection(reader);
        backlog.send_large(0..LARGE_MAX + 4);
        let successor = backlog.add(2, &region("eu"), false);
        let resumed = backlog.resume(id(reader, 0), false);
        for reader in [successor, resumed] {
            let expected = format!("-4 {}", listed(4..LARGE_MAX + 4));
            assert_eq!(backlog.got(reader), expected);
        }
    }
}

#[test]
fn only_what_was_sent_makes_room_at_first() {
    let mut backlog = holders();
    let reader = backlog.add_plain(1);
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
    let [quick, slow] = [1, 2].map(|number| backlog.add_plain(number));
    backlog.send(1..3);
    backlog.got(quick);
    for _ in 0..2 {
        backlog.age(|_| false);
    }
    assert_eq!(backlog.got(slow), "1 2");
    backlog.age(|_| false);
    let resumed = backlog.resume(id(slow, 1), false);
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
    let mut backlog = holders();
    let readers = [1, 2, 3].map(|number| backlog.add_plain(number));
    backlog.set_frees_events(2, true);
    backlog.send(1..2);
    assert_eq!(readers.map(|own| backlog.got(own)), ["1"; 3]);
    for _ in 0..2 {
        backlog.age(|reader| reader == 3);
    }
    let resumed = readers.map(|own| backlog.resume(id(own, 0), false));
    assert_eq!(resumed.map(|own| backlog.got(own)), ["-1", "1", "1"]);
}

#[test]
fn a_holder_that_changes_its_filter_gets_the_messages_of_the_new_one() {
    let mut backlog = holders();
    // The first few filters are not indexed.
    let [.., reader] = [1, 2, 3, 4].map(|number| backlog.add(number, &region("us"), false));
    backlog.send(1..2);
    backlog.select(reader.reader, &region("e*"));
    backlog.send(2..3);
    backlog.send_as(3..4, "orders", "us", 0);
    assert_eq!(backlog.got(reader), "2");
}

#[test]
fn a_reader_that_confirms_is_waited_for_until_a_sibling_or_a_successor_stands_in() {
    let mut backlog = named_holders();
    let first = backlog.add_confirming(1);
    backlog.send_large(1..3);
    backlog.got(first);
    backlog.confirm(id(first, 1));
    assert!(backlog.is_behind());
    backlog.drop_connection(first);
    let skipping = backlog.add_plain(2);
    backlog.got(skipping);
    assert!(backlog.is_behind(), "it does not confirm");
    let successor = backlog.add_confirming(3);
    assert_eq!(backlog.got(successor), "2!");
    let sibling = backlog.add_confirming(4);
    assert_eq!(backlog.got(sibling), "2!");
    backlog.confirm(id(sibling, 1));
    assert!(backlog.is_behind());
    backlog.drop_connection(successor);
    assert!(!backlog.is_behind());
    let later = backlog.add_confirming(5);
    assert_eq!(backlog.got(later), "");
}

#[test]
fn two_programs_without_names_each_get_what_they_left() {
    let mut backlog = holders();
    let billing = backlog.add_confirming(1);
    let search = backlog.add_confirming(2);
    backlog.drop_connection(billing);
    backlog.send(1..3);
    backlog.got(search);
    backlog.confirm(id(search, 2));
    backlog.drop_connection(search);
    backlog.send(3..4);
    for number in [3, 4] {
        let returned = backlog.add_confirming(number);
        assert_eq!(backlog.got(returned), "1 2 3");
        backlog.confirm(id(returned, 3));
    }
    let further = backlog.add_confirming(5);
    assert_eq!(backlog.got(further), "");
}

#[test]
fn a_reader_with_another_filter_succeeds_only_a_program_that_has_gone() {
    let mut backlog = holders();
    let all = backlog.add_confirming(1);
    backlog.send_large(1..2);
    backlog.send_as(2..3, "orders", "us", 0);
    let beside = backlog.add(2, &region("us"), true);
    assert_eq!(backlog.got(beside), "");
    backlog.drop_connection(all);
    assert!(backlog.is_behind(), "that reader does not stand in");
    backlog.drop_connection(beside);
    let successor = backlog.add(3, &region("eu"), true);
    assert_eq!(backlog.got(successor), "1");
    backlog.confirm(id(successor, 1));
    assert!(!backlog.is_behind());
}

#[test]
fn only_a_plain_reader_that_is_away_is_waited_for_and_only_for_half_a_window() {
    let mut backlog = holders();
    for (number, selection) in [(1, Selection::default()), (2, region("eu"))] {
        let reader = backlog.add(number, &selection, false);
        backlog.send(0..1);
        backlog.got(reader);
    }
    for reader in [1, 2] {
        backlog.leave(Instant::now(), reader);
    }
    backlog.send_large(1..3);
    assert!(backlog.take_overrun().is_empty());
    backlog.send_large(3..6);
    assert_eq!(backlog.take_overrun(), [1]);
    backlog.remove(1, false);
    assert_eq!(backlog.take_skipped(), 6);
}

#[test]
fn a_reader_that_confirms_gets_one_large_payload_at_a_time() {
    let mut backlog = holders();
    let reader = backlog.add_confirming(1);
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
    let mut backlog = holders();
    let reader = backlog.add_confirming(1);
    backlog.push_call(1, numbered(1), true);
    let withdrawn = backlog.push_call(1, numbered(2), false);
    backlog.send(3..4);
    backlog.erase(1, withdrawn);
    let sibling = backlog.add_confirming(2);
    assert_eq!([reader, sibling].map(|own| backlog.got(own)), ["1! 3", "3"]);
}

#[test]
fn visitors_share_a_log_for_each_name_and_leave_nothing_behind() {
    let mut backlog = Backlog::default();
    let within = |name: &str| Selection {
        filter: Filter::new(),
        within: Some(RoleName::address(name).unwrap()),
    };
    for round in [0, 3] {
        let names = [(1, "user:1"), (2, "user:1"), (3, "user:*")];
        let visitors =
            names.map(|(number, name)| backlog.add(round + number, &within(name), false));
        assert_eq!(backlog.logs.len(), 2);
        backlog.send_as(1..2, "user:1", "eu", 0);
        backlog.send_as(2..3, "user:17", "eu", 0);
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
    let mut backlog = holders();
    let reader = backlog.add_confirming(1);
    backlog.send_large(0..LARGE_MAX + 4);
    backlog.cut(reader.reader);
    backlog.send(100..101);
    assert_eq!(backlog.got(reader), listed(0..LARGE_MAX + 4));
}
