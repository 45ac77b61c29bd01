//! Steady times: every call arrives, and round robin reaches every holder.

use rolecast_membership::{Registration, Time};
use rolecast_protocol::{Answer, CallId, CallKind, Event, Refusal};
use rolecast_simulator::Scenario;
use rolecast_simulator::check::{
    Broken, Observation, ProcessId, Recorded, ReferenceModel, Violation,
};
use rolecast_simulator::plan::FaultPlan;

use crate::checker::history::{INBOX, answered, asks, called, history, role};

/// n0 knows for `settled_ms` that n1 and n2 hold the role when these things happen, one every tenth of a second.
fn judged(settled_ms: u64, then: Vec<(u32, Observation)>) -> Result<(), Violation> {
    // Nothing breaks in it.
    let scenario = Scenario {
        plan: FaultPlan::default(),
        ..Scenario::draw(0, Some(3))
    };
    let beginning = history().into_iter().take(5).map(|what| (1, what));
    let times = (0..).map(|step| 1 + settled_ms + 100 * step);
    let run = beginning.chain(times.zip(then));
    let run = run.map(|(millis, (process, observation))| Recorded {
        at: Time::from_millis(millis),
        process: ProcessId(process),
        observation,
    });
    ReferenceModel::new()
        .with_steady_times(&scenario)
        .check(run)
}

/// So many calls of n0, and who gets each.
fn calls(holders: &[u32]) -> Vec<(u32, Observation)> {
    let calls = (1..).map(CallId).zip(holders);
    let calls = calls.flat_map(|(call, &holder)| {
        [
            (0, asks(call, CallKind::OneWay)),
            (holder, called(call, false)),
            (0, answered(call, holder, Answer::Taken)),
        ]
    });
    calls.collect()
}

#[test]
fn a_holder_that_is_passed_over_is_noticed() {
    let passed_over = |judged: Result<(), Violation>| {
        let broken = judged.map_err(|violation| violation.broken);
        matches!(broken, Err(Broken::Command { what }) if what.contains("none went to n2"))
    };
    assert!(passed_over(judged(6_000, calls(&[1; 8]))));
    assert_eq!(judged(6_000, calls(&[1; 7])), Ok(()));
    assert_eq!(judged(6_000, calls(&[1, 1, 1, 1, 1, 1, 1, 2])), Ok(()));
    // The caller may not know the other one yet.
    assert_eq!(judged(1_000, calls(&[1; 8])), Ok(()));
    let mut moved = calls(&[1; 8]);
    let dropped = Observation::Dropped { inbox: INBOX };
    moved.insert(12, (2, dropped));
    assert_eq!(judged(6_000, moved), Ok(()));
}

#[test]
fn a_call_that_does_not_arrive_is_noticed() {
    let call = CallId(1);
    let ends = |answer| {
        let ended = Observation::Told(Event::Answered {
            headers: Default::default(),
            call,
            node: None,
            answer,
            last: true,
        });
        vec![(0, asks(call, CallKind::OneWay)), (0, ended)]
    };
    let unanswered = |judged: Result<(), Violation>| {
        let broken = judged.map_err(|violation| violation.broken);
        matches!(broken, Err(Broken::Unanswered { .. }))
    };
    let refused = |refusal| ends(Answer::Refused(refusal));
    assert!(unanswered(judged(6_000, refused(Refusal::NotHolder))));
    assert_eq!(judged(6_000, refused(Refusal::Busy)), Ok(()));
    assert_eq!(judged(1_000, refused(Refusal::NotHolder)), Ok(()));
    // There may have been too little time.
    assert_eq!(judged(6_000, ends(Answer::NotSent)), Ok(()));
    // Another node takes the role up meanwhile.
    let mut moved = refused(Refusal::NotHolder);
    let took_up = Observation::TookUp {
        inbox: INBOX,
        role: role(),
        registration: Registration(2),
    };
    moved.insert(1, (0, took_up));
    assert_eq!(judged(6_000, moved), Ok(()));
}
