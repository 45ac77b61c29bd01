//! Each rule rejects a short history that breaks it.

use super::*;

const ROLE: &str = "orders";
const CONSUMER: &str = "default";
const NOW: Duration = Duration::from_secs(1);

struct NoFaults;

impl Excuses for NoFaults {
    fn may_have_expired(&self, _: usize, _: Duration) -> bool {
        false
    }

    fn may_be_removed(&self, _: usize) -> bool {
        false
    }

    fn may_be_late(&self, _: Attempt, _: Attempt) -> bool {
        false
    }

    fn may_repeat(&self, _: Attempt, _: Attempt) -> bool {
        false
    }

    fn may_go_back(&self, _: Attempt, _: Attempt) -> bool {
        false
    }
}

/// Three messages of one group at the positions 1 to 3, of which the first is done.
fn records() -> Records {
    let mut records = Records::new(None);
    for position in 1..=3 {
        let number = records.on_sent(Submission {
            role: ROLE,
            id: Some("id".into()),
            group: Some(0),
            due_at: NOW,
            owed_to: [CONSUMER].into(),
            hidden_from: ["other"].into(),
            ..Submission::default()
        });
        records.place(number, position).unwrap();
    }
    records.on_begun(attempt(0, 1));
    records.on_finished(attempt(0, 1), Finish::Done("yes".into()));
    records
}

fn attempt(message: usize, number: u32) -> Attempt {
    Attempt {
        message,
        consumer: CONSUMER,
        number,
        source: 0,
    }
}

#[track_caller]
fn assert_breaks(checked: Checked, breach: &str) {
    let what = checked.unwrap_err();
    assert!(what.contains(breach), "{what}");
}

#[test]
fn wrong_storage_is_noticed() {
    assert_breaks(records().place(0, 2), "has the position");
    assert_breaks(records().place(0, 4), "has moved");
    assert_breaks(records().set_refused(0, true), "was refused");
    let mut records = records();
    records.check_absence(0, NOW, &NoFaults).unwrap();
    assert_breaks(records.check_absence(1, NOW, &NoFaults), "is gone");
    assert_breaks(records.check_duplicate(1, 9, &NoFaults), "not a duplicate");
    records.place_id(0, 1, |_| false).unwrap();
    assert_breaks(records.place_id(1, 2, |_| false), "stored twice");
    records.check_sender_order(0, 2).unwrap();
    assert_breaks(records.check_sender_order(1, 1), "changed places");
}

#[test]
fn wrong_deliveries_are_noticed() {
    let mut records = records();
    let check = |records: &Records, attempt| records.check_attempt(attempt, NOW, &NoFaults);
    let next = attempt(1, 1);
    check(&records, next).unwrap();
    assert_breaks(records.check_attempt(next, NOW / 2, &NoFaults), "is due");
    let consumer = "other";
    assert_breaks(check(&records, Attempt { consumer, ..next }), "filter");
    assert_breaks(check(&records, attempt(0, 1)), "does not rise");
    assert_breaks(check(&records, attempt(0, 2)), "runs again");
    assert_breaks(check(&records, attempt(2, 1)), "overtakes");
    records.on_acked(0);
    assert_breaks(check(&records, attempt(0, 2)), "after its ack");
    records.on_begun(attempt(2, 1));
    assert_breaks(check(&records, next), "after a later message");
}

#[test]
fn wrong_outcomes_are_noticed() {
    let records = records();
    let check = |number, outcome| records.check_outcome(number, &outcome, NOW, &NoFaults);
    let done = |attempt, result: &'static str| Reported::Done {
        attempt: Some(attempt),
        result: Some(result.into()),
    };
    check(0, done(1, "yes")).unwrap();
    for outcome in [
        done(2, "yes"),
        done(1, "no"),
        Reported::Dead,
        Reported::Expired,
        Reported::Removed,
        Reported::Forgotten,
    ] {
        assert_breaks(check(0, outcome), "wrongly reported");
    }
    assert_breaks(check(1, Reported::Taken), "wrongly reported");
    assert_breaks(records.check_finished(NOW, &NoFaults), "not finished");
}
