//! A backlog with its readers, without a node.

use rolecast::Filter;

use super::*;

/// The numbers of the events that a reader gets, and those that it is told to have missed.
fn read(backlog: &mut Backlog, cursor: Cursor) -> (Vec<u64>, Vec<String>) {
    let mut events = Vec::new();
    let mut notices = Vec::new();
    while let Ok(Some(chunk)) = backlog.read(cursor) {
        let text = String::from_utf8(chunk.to_vec()).unwrap();
        for event in text.split_terminator("\n\n") {
            let data = event.rsplit("data: ").next().unwrap();
            match data.parse() {
                Ok(number) => events.push(number),
                Err(_) => notices.push(data.to_owned()),
            }
        }
    }
    (events, notices)
}

fn reading<'a>(last_id: Option<&'a str>, selection: &'a Selection) -> Reading<'a> {
    Reading {
        selection,
        last_id,
        releases: false,
        confirms: false,
    }
}

fn join_confirming(backlog: &mut Backlog) -> Cursor {
    let selection = Selection::default();
    let reading = Reading {
        confirms: true,
        ..reading(None, &selection)
    };
    backlog.join(reading, b"").0
}

/// Pushes events of which a log holds [`LARGE_MAX`].
#[expect(clippy::needless_pass_by_value, reason = "the calls read better")]
fn push_large(backlog: &mut Backlog, numbers: std::ops::Range<u64>, recipient: Recipient) {
    let padding = "x".repeat(BYTES_MAX / LARGE_MAX as usize);
    for number in numbers {
        backlog.push(event(&padding, &number), recipient.clone());
    }
}

const LARGE_MAX: u64 = 16;

fn skipped(events: u64) -> String {
    format!("{{\"event\":\"skipped\",\"events\":{events}}}")
}

/// A reader, and whether it is told that it missed something.
fn join(backlog: &mut Backlog, last_id: Option<&str>) -> (Cursor, bool) {
    join_where(backlog, last_id, &Filter::new())
}

fn join_where(backlog: &mut Backlog, last_id: Option<&str>, filter: &Filter) -> (Cursor, bool) {
    let (cursor, first) = backlog.join(reading(last_id, &filtered(filter)), b"event: holding\n\n");
    let first = String::from_utf8(first.to_vec()).unwrap();
    assert!(first.ends_with("event: holding\n\n"), "{first}");
    (cursor, first.contains("skipped"))
}

#[expect(clippy::needless_pass_by_value, reason = "the calls read better")]
fn push(backlog: &mut Backlog, numbers: std::ops::Range<u64>, recipient: Recipient) {
    for number in numbers {
        backlog.push(event("n", &number), recipient.clone());
    }
}

fn filtered(filter: &Filter) -> Selection {
    Selection {
        filter: filter.clone(),
        observed: None,
    }
}

fn only(region: &str) -> Filter {
    Filter::new().matching("region", region).unwrap()
}

fn from(region: &str) -> Recipient {
    let mut headers = Headers::new();
    headers.insert("region", region).unwrap();
    Recipient::Accepting(headers, None)
}

#[test]
fn all_readers_get_everything_and_one_each_what_is_for_one() {
    let mut backlog = Backlog::new(7);
    let (a, _) = join(&mut backlog, None);
    let (b, _) = join(&mut backlog, None);
    push(&mut backlog, 0..3, Recipient::All);
    push(&mut backlog, 10..14, Recipient::One(None));
    assert_eq!(read(&mut backlog, a).0, [0, 1, 2, 10, 12]);
    assert_eq!(read(&mut backlog, b).0, [0, 1, 2, 11, 13]);
    let (late, missed) = join(&mut backlog, None);
    assert!(!missed);
    assert!(read(&mut backlog, late).0.is_empty());
}

#[test]
fn a_reader_that_was_cut_off_resumes_after_the_last_event() {
    let mut backlog = Backlog::new(7);
    let now = Instant::now();
    let (a, _) = join(&mut backlog, None);
    push(&mut backlog, 0..5, Recipient::All);
    let chunk = backlog.read(a).unwrap().unwrap();
    let text = String::from_utf8(chunk.to_vec()).unwrap();
    let third = text.split("\n\n").nth(2).unwrap();
    let id = third.lines().next().unwrap().strip_prefix("id: ").unwrap();
    backlog.leave(now, a);
    let (back, missed) = join(&mut backlog, Some(id));
    assert_eq!((missed, read(&mut backlog, back).0), (false, vec![3, 4]));
    assert_eq!(
        backlog.read(a),
        Err(Closed),
        "it reads over another connection"
    );

    backlog.leave(now, back);
    backlog.expire_disconnected(now + RECONNECT_GRACE);
    let (new, missed) = join(&mut backlog, Some(id));
    assert!(missed, "it was away for too long");
    assert!(read(&mut backlog, new).0.is_empty());
    for id in ["", "7", "7-1-99", "8-1-1", "7-1-1-1", "x-y-z"] {
        assert!(join(&mut backlog, Some(id)).1, "{id}");
    }
}

#[test]
fn the_next_reader_gets_what_the_only_one_has_left_unread() {
    let mut backlog = Backlog::new(7);
    let (old, _) = join(&mut backlog, None);
    push(&mut backlog, 0..2, Recipient::All);
    assert_eq!(read(&mut backlog, old).0, [0, 1]);
    push(&mut backlog, 2..4, Recipient::All);
    backlog.leave(Instant::now(), old);
    let (new, _) = join(&mut backlog, None);
    assert_eq!(read(&mut backlog, new).0, [2, 3]);
}

#[test]
fn a_reader_hands_back_what_it_has_not_handled() {
    let mut backlog = Backlog::new(7);
    let (old, _) = join(&mut backlog, None);
    push(&mut backlog, 0..3, Recipient::All);
    push(&mut backlog, 3..4, Recipient::One(None));
    assert_eq!(read(&mut backlog, old).0, [0, 1, 2, 3]);
    assert!(!backlog.hand_back(Instant::now(), "7-2-1", false, |_| true));
    assert!(backlog.hand_back(Instant::now(), "7-1-1", false, |_| true));
    assert!(backlog.read(old).is_err());
    let (new, _) = join(&mut backlog, None);
    assert_eq!(read(&mut backlog, new).0, [1, 2, 3]);
}

#[test]
fn an_event_has_no_line_separator_of_unicode() {
    let sent = event("n", &"é\u{2028}\u{85}");
    assert_eq!(sent, "event: n\ndata: \"é\\u2028\\u0085\"\n\n");
}

#[test]
fn a_reader_may_lag_by_any_number_of_short_events() {
    let mut backlog = Backlog::new(7);
    let (slow, _) = join(&mut backlog, None);
    push(&mut backlog, 0..50_000, Recipient::All);
    assert_eq!(
        read(&mut backlog, slow),
        (Vec::from_iter(0..50_000), vec![])
    );
}

#[test]
fn a_slow_reader_misses_the_newest_events_and_the_others_miss_nothing() {
    let mut backlog = Backlog::new(7);
    let (slow, _) = join(&mut backlog, None);
    let (quick, _) = join(&mut backlog, None);
    for number in 0..3 * LARGE_MAX {
        push_large(&mut backlog, number..number + 1, Recipient::All);
        assert_eq!(read(&mut backlog, quick), (vec![number], vec![]));
    }
    assert!(backlog.bytes() < 2 * BYTES_MAX + 1_000);
    assert_eq!(backlog.take_skipped(), 2 * LARGE_MAX);
    push(&mut backlog, 100..102, Recipient::One(Some(17)));
    assert_eq!(read(&mut backlog, quick).0, [100, 101]);
    let first = Vec::from_iter(0..LARGE_MAX);
    assert_eq!(
        read(&mut backlog, slow),
        (first, vec![skipped(2 * LARGE_MAX)])
    );
    push(&mut backlog, 200..201, Recipient::All);
    assert_eq!(read(&mut backlog, slow), (vec![200], vec![]));

    backlog.leave(Instant::now(), slow);
    let (slow, missed) = join(&mut backlog, Some("7-1-17"));
    assert_eq!((missed, read(&mut backlog, slow).0), (false, vec![200]));
    backlog.leave(Instant::now(), slow);
    backlog.release(slow);
    assert_eq!((backlog.logs.len(), backlog.log_by_selection.len()), (1, 1));
}

#[test]
fn a_full_reader_takes_no_request_and_still_hears_who_owns_the_role() {
    let mut backlog = Backlog::new(7);
    let (slow, _) = join(&mut backlog, None);
    push_large(&mut backlog, 0..LARGE_MAX, Recipient::All);
    push(&mut backlog, 50..51, Recipient::One(Some(17)));
    assert_eq!(
        (backlog.take_refused(), backlog.take_skipped()),
        (vec![17], 0)
    );
    backlog.announce(event("owner", &99));
    assert_eq!(read(&mut backlog, slow).0.last(), Some(&99));
}

#[test]
fn a_reader_that_is_away_misses_the_oldest_events() {
    let mut backlog = Backlog::new(7);
    let (away, _) = join(&mut backlog, None);
    backlog.leave(Instant::now(), away);
    push_large(&mut backlog, 0..LARGE_MAX + 3, Recipient::All);
    let (back, _) = join(&mut backlog, Some("7-1-0"));
    let last = Vec::from_iter(3..LARGE_MAX + 3);
    assert_eq!(read(&mut backlog, back), (last, vec![skipped(3)]));
    assert_eq!(backlog.take_skipped(), 3);
}

#[test]
fn only_what_was_sent_makes_room_at_first() {
    let mut backlog = Backlog::new(7);
    let (reader, _) = join(&mut backlog, None);
    push_large(&mut backlog, 0..4, Recipient::All);
    read(&mut backlog, reader);
    push(&mut backlog, 4..7, Recipient::All);
    backlog.trim_sent(0);
    assert!(backlog.bytes() < 100);
    assert_eq!(read(&mut backlog, reader), (vec![4, 5, 6], vec![]));
}

#[test]
fn a_request_that_was_answered_is_not_handed_back() {
    let mut backlog = Backlog::new(7);
    let (old, _) = join(&mut backlog, None);
    for request in 10..13 {
        push(
            &mut backlog,
            request..request + 1,
            Recipient::One(Some(request)),
        );
    }
    push(&mut backlog, 20..21, Recipient::One(None));
    read(&mut backlog, old);
    assert!(backlog.hand_back(Instant::now(), "7-1-1", false, |request| request != 11));
    backlog.refuse_unassigned();
    assert_eq!(backlog.take_refused(), [12]);
    let (new, _) = join(&mut backlog, None);
    assert_eq!(read(&mut backlog, new).0, [20]);
}

#[test]
fn a_reader_that_confirms_is_waited_for_but_not_for_the_events_of_others() {
    let mut backlog = Backlog::new(7);
    let is_behind = backlog.watch_behind();
    join(&mut backlog, None);
    let confirming = join_confirming(&mut backlog);
    push_large(&mut backlog, 0..1, Recipient::One(None));
    assert!(!*is_behind.borrow());
    push_large(&mut backlog, 1..3, Recipient::All);
    assert_eq!(read(&mut backlog, confirming).0, [1, 2]);
    assert!(backlog.confirm("7-2-2") && *is_behind.borrow());
    assert!(backlog.confirm("7-2-3") && !*is_behind.borrow());
    assert!(!backlog.confirm("7-2-4"));

    let now = Instant::now();
    push_large(&mut backlog, 3..4, Recipient::All);
    backlog.leave(now, confirming);
    assert!(*is_behind.borrow(), "it may resume");
    backlog.expire_disconnected(now + RECONNECT_GRACE);
    assert_eq!((*is_behind.borrow(), backlog.take_skipped()), (false, 1));
}

#[test]
fn a_successor_gets_what_was_not_confirmed() {
    let mut backlog = Backlog::new(7);
    let now = Instant::now();
    let crashes = join_confirming(&mut backlog);
    push(&mut backlog, 0..3, Recipient::All);
    read(&mut backlog, crashes);
    backlog.confirm("7-1-1");
    backlog.leave(now, crashes);
    let successor = join_confirming(&mut backlog);
    assert_eq!(read(&mut backlog, successor).0, [1, 2]);
    backlog.expire_disconnected(now + RECONNECT_GRACE);
    assert_eq!(backlog.take_skipped(), 0);
}

#[test]
fn a_successor_that_confirms_misses_nothing_beside_other_readers() {
    let mut backlog = Backlog::new(7);
    let now = Instant::now();
    join(&mut backlog, None);
    let crashes = join_confirming(&mut backlog);
    push(&mut backlog, 0..3, Recipient::All);
    read(&mut backlog, crashes);
    backlog.confirm("7-2-1");
    backlog.leave(now, crashes);
    let old = join_confirming(&mut backlog);
    assert_eq!(read(&mut backlog, old).0, [1, 2]);
    let new = join_confirming(&mut backlog);
    assert!(backlog.hand_back(now, "7-3-1", false, |_| true));
    assert_eq!(read(&mut backlog, new).0, [1, 2]);
    backlog.expire_disconnected(now + RECONNECT_GRACE);
    assert_eq!(backlog.take_skipped(), 0);
}

#[test]
fn a_successor_with_another_filter_relieves_a_reader_that_has_left() {
    let mut backlog = Backlog::new(7);
    let now = Instant::now();
    let stops = join_confirming(&mut backlog);
    backlog.leave(now, stops);
    let selection = filtered(&only("eu"));
    let confirming = Reading {
        confirms: true,
        ..reading(None, &selection)
    };
    let (successor, _) = backlog.join(confirming, b"");
    push(&mut backlog, 0..1, from("eu"));
    assert_eq!(read(&mut backlog, successor).0, [0]);
    assert!(backlog.confirm("7-2-1"));
    backlog.expire_disconnected(now + RECONNECT_GRACE);
    assert_eq!(backlog.take_skipped(), 0);
}

#[test]
fn a_successor_gets_the_unconfirmed_messages_to_one_holder_but_no_request() {
    let mut backlog = Backlog::new(7);
    let crashes = join_confirming(&mut backlog);
    push(&mut backlog, 0..3, Recipient::One(None));
    push(&mut backlog, 3..4, Recipient::One(Some(1)));
    read(&mut backlog, crashes);
    backlog.confirm("7-1-1");
    backlog.leave(Instant::now(), crashes);
    push(&mut backlog, 4..5, Recipient::One(None));
    let successor = join_confirming(&mut backlog);
    assert_eq!(read(&mut backlog, successor).0, [1, 2, 4]);
}

#[test]
fn a_reader_that_stops_beside_an_observer_waits_for_its_successor() {
    let mut backlog = Backlog::new(7);
    let stops = join_confirming(&mut backlog);
    observer(&mut backlog, "news", None);
    push(&mut backlog, 0..3, Recipient::All);
    read(&mut backlog, stops);
    assert!(backlog.hand_back(Instant::now(), "7-1-1", false, |_| true));
    assert_eq!(backlog.take_skipped(), 0);
    let successor = join_confirming(&mut backlog);
    assert_eq!(read(&mut backlog, successor).0, [1, 2]);
}

#[test]
fn a_reader_that_does_not_confirm_is_no_successor() {
    let mut backlog = Backlog::new(7);
    let crashes = join_confirming(&mut backlog);
    push(&mut backlog, 0..3, Recipient::All);
    backlog.leave(Instant::now(), crashes);
    let (plain, _) = join(&mut backlog, None);
    read(&mut backlog, plain);
    let successor = join_confirming(&mut backlog);
    assert_eq!(read(&mut backlog, successor).0, [0, 1, 2]);
}

#[test]
fn two_programs_with_one_filter_each_get_what_they_left() {
    for quick_one_restarts in [false, true] {
        let mut backlog = Backlog::new(7);
        let now = Instant::now();
        let slow = join_confirming(&mut backlog);
        let quick = join_confirming(&mut backlog);
        push(&mut backlog, 0..3, Recipient::All);
        read(&mut backlog, slow);
        read(&mut backlog, quick);
        assert!(backlog.confirm("7-2-3"));
        assert!(backlog.hand_back(now, "7-1-1", false, |_| true));
        if quick_one_restarts {
            backlog.leave(now, quick);
            let quick = join_confirming(&mut backlog);
            read(&mut backlog, quick);
            assert!(backlog.confirm("7-3-3"));
        }
        let slow = join_confirming(&mut backlog);
        assert_eq!(read(&mut backlog, slow).0, [1, 2]);
        assert!(backlog.confirm(&format!("7-{}-3", slow.reader)));
        let third = join_confirming(&mut backlog);
        assert_eq!(read(&mut backlog, third).0, [0; 0], "both have returned");
    }
}

#[test]
fn an_earlier_reader_is_no_successor() {
    let mut backlog = Backlog::new(7);
    join_confirming(&mut backlog);
    let stops = join_confirming(&mut backlog);
    push(&mut backlog, 0..3, Recipient::All);
    read(&mut backlog, stops);
    assert!(backlog.hand_back(Instant::now(), "7-2-1", false, |_| true));
    assert_eq!(backlog.take_skipped(), 2);
}

#[test]
fn a_reader_that_confirms_gets_one_large_payload_at_a_time() {
    let mut backlog = Backlog::new(7);
    let is_behind = backlog.watch_behind();
    backlog.begin_loading();
    assert!(!*is_behind.borrow(), "nobody has asked for back-pressure");
    let reader = join_confirming(&mut backlog);
    assert!(*is_behind.borrow());
    backlog.end_loading();
    assert!(!*is_behind.borrow());
    push(&mut backlog, 0..1, Recipient::All);
    backlog.await_fetch();
    read(&mut backlog, reader);
    assert!(*is_behind.borrow());
    assert!(backlog.confirm("7-1-1") && !*is_behind.borrow());
}

#[test]
fn what_one_has_not_read_goes_to_another_or_waits() {
    let mut backlog = Backlog::new(7);
    let now = Instant::now();
    let (a, _) = join(&mut backlog, None);
    push(&mut backlog, 0..2, Recipient::One(None));
    let (b, _) = join(&mut backlog, None);
    backlog.leave(now, a);
    assert_eq!(read(&mut backlog, b).0, [0, 1]);
    push(&mut backlog, 2..3, Recipient::One(None));
    backlog.leave(now, b);
    push(&mut backlog, 3..4, Recipient::One(None));
    // A program that was restarted knows no id.
    let (new, _) = join(&mut backlog, None);
    assert_eq!(read(&mut backlog, new).0, [2, 3]);
    backlog.close();
    assert_eq!(backlog.read(new), Err(Closed));
}

#[test]
fn requests_that_no_reader_will_get_are_refused() {
    let mut backlog = Backlog::new(7);
    let now = Instant::now();
    let (a, _) = join(&mut backlog, None);
    push(&mut backlog, 0..1, Recipient::One(Some(10)));
    assert_eq!(read(&mut backlog, a).0, [0]);
    push(&mut backlog, 1..2, Recipient::One(Some(11)));
    backlog.trim(0);
    assert!(backlog.take_refused().is_empty(), "it has the first one");
    push(&mut backlog, 2..3, Recipient::One(Some(12)));
    backlog.trim(0);
    assert_eq!(backlog.take_refused(), [11]);
    backlog.leave(now, a);
    push(&mut backlog, 3..4, Recipient::One(Some(13)));
    push(&mut backlog, 4..5, Recipient::One(None));
    backlog.take_skipped();
    backlog.close();
    assert_eq!(backlog.take_refused(), [12, 13]);
    assert_eq!(backlog.take_skipped(), 1, "a message cannot be refused");
    assert_eq!(backlog.unassigned_bytes, 0);
}

#[test]
fn a_new_reader_hears_who_owns_the_role() {
    let mut backlog = Backlog::new(7);
    backlog.announce(event("owner", &17));
    let (_, first) = backlog.join(reading(None, &Selection::default()), b"");
    assert!(first.ends_with(b"event: owner\ndata: 17\n\n"));
}

#[test]
fn what_a_filter_leaves_out_takes_no_room_and_is_not_missed() {
    let mut backlog = Backlog::new(7);
    let (eu, _) = join_where(&mut backlog, None, &only("eu"));
    let (us, _) = join_where(&mut backlog, None, &only("us"));
    push(&mut backlog, 0..2, from("eu"));
    assert_eq!(read(&mut backlog, eu).0, [0, 1]);
    backlog.leave(Instant::now(), eu);
    push_large(&mut backlog, 0..LARGE_MAX + 10, from("us"));
    push(&mut backlog, 2..3, from("eu"));
    let (eu, missed) = join_where(&mut backlog, Some("7-1-1"), &only("eu"));
    assert_eq!(
        (missed, read(&mut backlog, eu)),
        (false, (vec![1, 2], vec![]))
    );
    assert_eq!(
        read(&mut backlog, us).1,
        ["{\"event\":\"skipped\",\"events\":10}"]
    );
    let (_, missed) = join_where(&mut backlog, Some("7-1-1"), &only("e*"));
    assert!(missed, "nothing was kept for another filter");
}

#[test]
fn a_reader_that_restarts_succeeds_the_one_with_its_filter() {
    let mut backlog = Backlog::new(7);
    let now = Instant::now();
    let (eu, _) = join_where(&mut backlog, None, &only("eu"));
    let (us, _) = join_where(&mut backlog, None, &only("us"));
    push(&mut backlog, 10..12, Recipient::One(None));
    backlog.leave(now, eu);
    push(&mut backlog, 0..2, from("eu"));
    assert_eq!(read(&mut backlog, us).0, [11, 10]);
    let (eu, _) = join_where(&mut backlog, None, &only("eu"));
    assert_eq!(read(&mut backlog, eu).0, [0, 1]);
    backlog.leave(now, eu);
    backlog.expire_disconnected(now + RECONNECT_GRACE);
    assert_eq!(backlog.logs.len(), 1);
}

#[test]
fn a_changed_filter_gets_its_part_of_what_nobody_has_read() {
    let mut backlog = Backlog::new(7);
    let now = Instant::now();
    let (all, _) = join(&mut backlog, None);
    let (west, _) = join_where(&mut backlog, None, &only("eu-west"));
    for (number, region) in (0..).zip(["eu-west", "us", "eu-north", "eu-west"]) {
        push(&mut backlog, number..number + 1, from(region));
    }
    backlog.leave(now, all);
    backlog.leave(now, west);
    let (eu, _) = join_where(&mut backlog, None, &only("eu*"));
    assert_eq!(read(&mut backlog, eu), (vec![0, 2, 3], vec![]));
}

#[test]
fn only_the_oldest_filters_without_a_reader_give_way() {
    let mut backlog = Backlog::new(7);
    let now = Instant::now();
    let (stays, _) = join_where(&mut backlog, None, &only("eu"));
    let mut evicted = 0;
    for number in 0..UNREAD_FILTERS_MAX as u64 + 3 {
        let filter = only(&number.to_string());
        evicted += backlog.make_room_for(&filtered(&filter));
        let (visitor, _) = join_where(&mut backlog, None, &filter);
        backlog.leave(now + Duration::from_millis(number), visitor);
    }
    assert_eq!(evicted, 2);
    let has = |region| backlog.log_of(&filtered(&only(region))).is_some();
    assert_eq!(["0", "1", "2"].map(has), [false, false, true]);
    push(&mut backlog, 0..1, from("eu"));
    assert_eq!(read(&mut backlog, stays).0, [0]);
}

#[test]
fn a_reader_sleeps_through_what_does_not_concern_it() {
    let mut backlog = Backlog::new(7);
    let (eu, _) = join_where(&mut backlog, None, &only("eu"));
    let changes = backlog.watch(eu);
    for region in ["eu", "us"] {
        let (other, _) = join_where(&mut backlog, None, &only(region));
        push(&mut backlog, 0..1, from("us"));
        backlog.leave(Instant::now(), other);
    }
    assert!(!changes.has_changed().unwrap());
    push(&mut backlog, 1..2, from("eu"));
    assert!(changes.has_changed().unwrap());
}

#[test]
fn a_reader_releases_nothing_that_another_may_resume() {
    let mut backlog = Backlog::new(7);
    let now = Instant::now();
    let (eu, _) = join_where(&mut backlog, None, &only("eu"));
    join_where(&mut backlog, None, &only("us"));
    backlog.leave(now, eu);
    assert!(backlog.hand_back(now, "7-2-0", true, |_| true));
    assert_eq!((backlog.logs.len(), backlog.is_released()), (1, false));
    backlog.release(eu);
    assert_eq!((backlog.logs.len(), backlog.is_released()), (0, true));
}

#[test]
fn small_backlogs_leave_their_room_to_large_ones() {
    assert_eq!(fair_share(vec![90, 0, 10, 0], 100), usize::MAX);
    assert_eq!(fair_share(vec![90, 0, 10, 60], 100), 45);
}

fn observer(backlog: &mut Backlog, name: &str, last_id: Option<&str>) -> (Cursor, String) {
    let selection = Selection {
        filter: Filter::new(),
        observed: Some(RoleName::address(name).unwrap()),
    };
    let (cursor, first) = backlog.join(reading(last_id, &selection), b"\n");
    let first = String::from_utf8(first.to_vec()).unwrap();
    let id = first.lines().next().unwrap().strip_prefix("id: ").unwrap();
    (cursor, id.to_owned())
}

#[test]
fn an_observer_gets_only_the_multicasts_and_notices_of_its_roles() {
    let mut backlog = Backlog::new(7);
    let (exact, _) = observer(&mut backlog, "user:1", None);
    let (narrow, _) = observer(&mut backlog, "user:1:*", None);
    let (whole, _) = join(&mut backlog, None);
    for (number, role) in (0..).step_by(10).zip(["user:1", "user:17", "user:1:chat"]) {
        let role = RoleName::address(role).unwrap();
        let recipients = [from("eu"), Recipient::All, Recipient::One(Some(number))];
        for (number, recipient) in (number..).zip(recipients) {
            backlog.push_of(Some(&role), event("n", &number), recipient);
        }
    }
    assert_eq!(read(&mut backlog, exact).0, [0, 1]);
    assert_eq!(read(&mut backlog, narrow).0, [20, 21]);
    assert_eq!(read(&mut backlog, whole).0.len(), 9);
}

#[test]
fn an_observer_cannot_name_another_reader() {
    let mut backlog = Backlog::new(7);
    let (holder, _) = join(&mut backlog, None);
    let (other, _) = observer(&mut backlog, "news", None);
    let (own, id) = observer(&mut backlog, "news", None);
    let (tag, _) = id.split_once('-').unwrap();
    for victim in [holder, other] {
        let forged = format!("{tag}-{}-0", victim.reader);
        assert!(!backlog.hand_back(Instant::now(), &forged, true, |_| true));
        observer(&mut backlog, "news", Some(&forged));
        assert_eq!(backlog.read(victim), Ok(None));
    }
    assert_eq!(
        observer(&mut backlog, "news", Some(&id)).0.reader,
        own.reader
    );
}

#[test]
fn a_sticky_key_stays_with_its_reader_until_that_goes() {
    let mut backlog = Backlog::new(7);
    let readers = [(); 3].map(|()| join(&mut backlog, None).0);
    let round = |backlog: &mut Backlog| {
        for key in 0..60 {
            let request = None;
            backlog.push(event("n", &key), Recipient::Sticky { request, key });
        }
        readers.map(|reader| read(backlog, reader).0)
    };
    let first = round(&mut backlog);
    assert!(first.iter().all(|keys| keys.len() >= 10), "{first:?}");
    assert_eq!(round(&mut backlog), first);
    backlog.leave(Instant::now(), readers[0]);
    let later = round(&mut backlog);
    assert_eq!(later[1].len() + later[2].len(), 60);
    for index in [1, 2] {
        assert!(first[index].iter().all(|key| later[index].contains(key)));
    }
}
