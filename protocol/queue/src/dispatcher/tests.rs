//! The dispatcher's replies to scripted queries.

use super::*;
use crate::messages::{Locate, Location, Released, RunId, Suspects};
use crate::retry::FailedWorkers;

const NOW: Time = Time::from_millis(100_000);

fn node(number: u8) -> NodeId {
    NodeId::from_bytes([number; 32])
}

fn demand(heads: &[(u8, u64)]) -> DispatchQuery {
    let heads = heads.iter();
    DispatchQuery::Demand(Demand {
        heads: heads
            .map(|&(priority, age_ms)| QueueHead { priority, age_ms })
            .collect(),
        waiting: 7,
        ..Demand::default()
    })
}

fn report(free: u32, arrived: u64) -> DispatchQuery {
    DispatchQuery::Report(
        WorkerReport {
            free,
            arrived,
            ..WorkerReport::default()
        },
        ReportDetails::default(),
    )
}

/// Asks something as a node; returns all answers that follow, with the numbers of the nodes that asked.
fn ask(dispatcher: &mut Dispatcher, from: u8, query: DispatchQuery) -> Vec<(u64, Vec<NodeId>)> {
    dispatcher.handle_query(NOW, QueryId(from.into()), node(from), query);
    grants(dispatcher)
}

fn grants(dispatcher: &mut Dispatcher) -> Vec<(u64, Vec<NodeId>)> {
    let replies = std::iter::from_fn(|| dispatcher.poll_reply());
    let granted = replies.filter_map(|(id, reply)| match reply {
        DispatchReply::Grants(grants) => Some((
            id.0,
            grants
                .workers
                .into_iter()
                .map(|worker| worker.node)
                .collect(),
        )),
        _ => None,
    });
    granted.collect()
}

#[test]
fn a_client_without_jobs_is_answered_at_once() {
    let mut dispatcher = Dispatcher::new();
    let none = DispatchQuery::Demand(Demand::default());
    assert_eq!(ask(&mut dispatcher, 1, none), [(1, vec![])]);
}

#[test]
fn the_most_urgent_job_is_next_and_then_the_oldest() {
    let mut dispatcher = Dispatcher::new();
    assert_eq!(ask(&mut dispatcher, 1, demand(&[(0, 50)])), []);
    assert_eq!(ask(&mut dispatcher, 2, demand(&[(0, 900), (0, 10)])), []);
    assert_eq!(ask(&mut dispatcher, 3, demand(&[(9, 1)])), []);
    let worker = node(100);
    for (arrived, client) in [(0, 3), (1, 2), (2, 1)] {
        let granted = ask(&mut dispatcher, 100, report(1, arrived));
        assert_eq!(granted, [(client, vec![worker])], "after {arrived}");
    }
}

#[test]
fn a_grant_to_a_client_covers_no_job_after_its_restart() {
    let mut dispatcher = Dispatcher::new();
    ask(&mut dispatcher, 100, report(9, 0));
    for (epoch, granted) in [(1, true), (1, false), (2, true)] {
        dispatcher.note_epoch(node(1), Epoch(epoch));
        let replies = ask(&mut dispatcher, 1, demand(&[(0, 0)]));
        assert_eq!(
            replies.iter().any(|(_, workers)| !workers.is_empty()),
            granted
        );
    }
}

#[test]
fn a_client_that_leaves_holds_no_slot_and_gets_none() {
    let mut dispatcher = Dispatcher::new();
    ask(&mut dispatcher, 100, report(1, 0));
    for (client, age_ms) in [(1, 300), (2, 200), (3, 100)] {
        ask(&mut dispatcher, client, demand(&[(0, age_ms)]));
    }
    for client in [2, 1] {
        dispatcher.on_departed(NOW, node(client));
    }
    dispatcher.handle_timeout(NOW);
    assert_eq!(grants(&mut dispatcher), [(2, vec![]), (3, vec![node(100)])]);
}

#[test]
fn a_worker_is_probed_with_its_grant_and_gets_no_job_while_it_is_silent() {
    let mut dispatcher = Dispatcher::new();
    ask(&mut dispatcher, 100, report(2, 0));
    assert_eq!(ask(&mut dispatcher, 1, demand(&[(0, 0)])).len(), 1);
    assert_eq!(dispatcher.poll_probe(), Some(node(100)));
    dispatcher.set_silent(BTreeSet::from([node(100)]));
    assert_eq!(ask(&mut dispatcher, 2, demand(&[(0, 0)])), []);
    dispatcher.set_silent(BTreeSet::new());
    dispatcher.handle_timeout(NOW);
    assert_eq!(grants(&mut dispatcher), [(2, vec![node(100)])]);
}

#[test]
fn a_silent_worker_that_is_declared_failed_gets_no_job_when_its_silence_ends() {
    let mut dispatcher = Dispatcher::new();
    ask(&mut dispatcher, 100, report(1, 0));
    dispatcher.set_silent(BTreeSet::from([node(100)]));
    assert_eq!(ask(&mut dispatcher, 1, demand(&[(0, 0)])), []);
    dispatcher.on_departed(NOW, node(100));
    dispatcher.set_silent(BTreeSet::new());
    dispatcher.handle_timeout(NOW);
    assert_eq!(grants(&mut dispatcher), []);
}

#[test]
fn jobs_that_are_older_than_the_dispatcher_keep_their_order_and_their_age() {
    let mut dispatcher = Dispatcher::new();
    let clients = vec![node(1), node(2)];
    dispatcher.expect(
        NOW,
        Predecessors {
            clients,
            ..Predecessors::default()
        },
    );
    ask(&mut dispatcher, 100, report(1, 0));
    assert_eq!(ask(&mut dispatcher, 1, demand(&[(0, 500_000)])), []);
    let granted = ask(&mut dispatcher, 2, demand(&[(0, 900_000)]));
    assert_eq!(granted, [(2, vec![node(100)])]);
    assert_eq!(EnqueuedAt::of_age(NOW, 900_000).age_ms(NOW), 900_000);
}

#[test]
fn a_retry_waits_for_another_worker_while_there_is_one() {
    let mut dispatcher = Dispatcher::new();
    let retry = || {
        DispatchQuery::Demand(Demand {
            heads: vec![QueueHead {
                priority: 0,
                age_ms: 900,
            }],
            avoids: vec![vec![node(100).into()].into()],
            ..Demand::default()
        })
    };
    ask(&mut dispatcher, 101, report(1, 0));
    assert_eq!(ask(&mut dispatcher, 3, demand(&[(0, 0)])).len(), 1);
    ask(&mut dispatcher, 100, report(2, 0));
    assert_eq!(ask(&mut dispatcher, 1, retry()), []);
    dispatcher.handle_timeout(NOW);
    assert!(dispatcher.poll_timeout() > NOW, "nothing is to be done");
    let younger = ask(&mut dispatcher, 2, demand(&[(0, 0)]));
    assert_eq!(younger, [(2, vec![node(100)])]);
    dispatcher.remove(node(101));
    dispatcher.handle_timeout(NOW);
    assert_eq!(grants(&mut dispatcher), [(1, vec![node(100)])]);
}

#[test]
fn a_worker_gets_no_more_than_it_takes() {
    let mut dispatcher = Dispatcher::new();
    ask(&mut dispatcher, 100, report(2, 10));
    ask(&mut dispatcher, 101, report(1, 0));
    let granted = ask(&mut dispatcher, 1, demand(&[(0, 0); 5]));
    assert_eq!(granted, [(1, vec![node(100), node(101), node(100)])]);
    // The worker reports before the second job has arrived.
    assert_eq!(ask(&mut dispatcher, 2, demand(&[(0, 0)])), []);
    assert_eq!(ask(&mut dispatcher, 100, report(1, 11)), []);
    assert_eq!(
        ask(&mut dispatcher, 100, report(1, 12)),
        [(2, vec![node(100)])]
    );
}

#[test]
fn grants_that_lead_to_nothing_are_taken_back() {
    let mut dispatcher = Dispatcher::new();
    ask(&mut dispatcher, 100, report(1, 0));
    assert_eq!(ask(&mut dispatcher, 1, demand(&[(0, 0)])).len(), 1);
    assert_eq!(ask(&mut dispatcher, 2, demand(&[(0, 0)])), []);
    dispatcher.handle_timeout(NOW + GRANT_TIMEOUT);
    dispatcher.handle_timeout(NOW + GRANT_TIMEOUT + TICK);
    let late = grants(&mut dispatcher);
    assert_eq!(late, [(2, vec![])], "it has waited for a second");
    ask(&mut dispatcher, 2, demand(&[(0, 0)]));
    assert_eq!(dispatcher.workers[&node(100).into()].in_flight(), 1);

    let returned = DispatchQuery::Demand(Demand {
        returned: vec![node(100).into()],
        seen: 1,
        ..Demand::default()
    });
    ask(&mut dispatcher, 2, returned);
    assert_eq!(dispatcher.workers[&node(100).into()].in_flight(), 0);
}

#[test]
fn a_job_is_granted_once_though_the_answer_is_late() {
    let mut dispatcher = Dispatcher::new();
    ask(&mut dispatcher, 100, report(3, 0));
    assert_eq!(ask(&mut dispatcher, 1, demand(&[(0, 0)]))[0].1.len(), 1);
    // It asks again before it has that answer: one of its two jobs has a worker already.
    let granted = ask(&mut dispatcher, 1, demand(&[(0, 0), (0, 0)]));
    assert_eq!(granted, [(1, vec![node(100)])]);
}

#[test]
fn departed_nodes_are_forgotten() {
    let mut dispatcher = Dispatcher::new();
    ask(&mut dispatcher, 100, report(1, 0));
    dispatcher.remove(node(100));
    assert_eq!(ask(&mut dispatcher, 1, demand(&[(0, 0)])), []);
    dispatcher.remove(node(1));
    assert_eq!(grants(&mut dispatcher), [(1, vec![])], "it may ask again");
    assert_eq!(ask(&mut dispatcher, 101, report(1, 0)), []);
    assert_eq!(dispatcher.waiting.len(), 0);
    let status = dispatcher.status(NOW);
    assert_eq!((status.waiting, status.workers.len()), (0, 1));
}

/// Asks something as a node; returns what is said about keyed jobs.
fn keyed(dispatcher: &mut Dispatcher, from: u8, query: DispatchQuery) -> Vec<(u64, DispatchReply)> {
    dispatcher.handle_query(NOW, QueryId(from.into()), node(from), query);
    let replies = std::iter::from_fn(|| dispatcher.poll_reply());
    replies.map(|(id, reply)| (id.0, reply)).collect()
}

fn key(text: &str) -> JobKey {
    JobKey::try_from(text.to_owned()).unwrap()
}

fn locate(text: &str, excluded: Option<RunId>) -> DispatchQuery {
    DispatchQuery::Locate(Locate {
        key: key(text),
        head: Some(QueueHead {
            priority: 0,
            age_ms: 0,
        }),
        excluded,
        asks_if_ended: true,
        avoids: FailedWorkers::default(),
        is_suspect: false,
        may_share: false,
    })
}

/// The runs of a new dispatcher, in their order.
fn run(number: u64) -> RunId {
    RunId(NOW.as_micros() + number)
}

fn has(keys: &[(&str, RunId)]) -> DispatchQuery {
    let keys = keys.iter().map(|(text, run)| (key(text), *run));
    DispatchQuery::Report(
        WorkerReport {
            free: 9,
            keys: Some(keys.collect()),
            ..WorkerReport::default()
        },
        ReportDetails::default(),
    )
}

fn release(text: &str, run: RunId) -> DispatchQuery {
    DispatchQuery::Release {
        key: key(text),
        run,
        has_ended: true,
    }
}

fn at(worker: u8, run: RunId) -> DispatchReply {
    let worker = node(worker);
    DispatchReply::Located(Location::At {
        worker,
        run,
        number: WorkerId::ANY,
    })
}

fn report_ack(lost: &[(&str, RunId)]) -> DispatchReply {
    let lost = lost.iter().map(|(text, run)| (key(text), *run));
    DispatchReply::ReportAck {
        lost: lost.collect(),
        has_demand: false,
    }
}

const YES: DispatchReply = DispatchReply::Released(Released::Yes);
const NO: DispatchReply = DispatchReply::Released(Released::No);

#[test]
fn all_clients_of_a_key_are_sent_to_one_worker() {
    let mut dispatcher = Dispatcher::new();
    let d = &mut dispatcher;
    assert_eq!(keyed(d, 1, locate("monday", None)), []);
    assert_eq!(keyed(d, 2, locate("monday", None)), []);
    let placed = at(100, run(0));
    let replies = [
        (1, placed.clone()),
        (2, placed.clone()),
        (100, report_ack(&[])),
    ];
    assert_eq!(keyed(d, 100, has(&[])), replies);
    keyed(d, 101, has(&[]));
    assert_eq!(keyed(d, 3, locate("monday", None)), [(3, placed)]);
    let other = keyed(d, 3, locate("tuesday", None));
    assert_eq!(other, [(3, at(101, run(1)))]);
    // Only its worker may end it, and may ask again; then the key is free.
    assert_eq!(keyed(d, 101, release("monday", run(0))), [(101, NO)]);
    for _ in 0..2 {
        assert_eq!(keyed(d, 100, release("monday", run(0))), [(100, YES)]);
    }
    // A client that lost its worker before it got the result hears that there was one.
    let ended = DispatchReply::Located(Location::Ended);
    assert_eq!(keyed(d, 1, locate("monday", Some(run(0)))), [(1, ended)]);
    let next = keyed(d, 1, locate("monday", None));
    assert!(
        matches!(next[..], [(1, DispatchReply::Located(Location::At { run: next, .. }))] if next == run(2))
    );
}

#[test]
fn a_new_dispatcher_asks_what_there_is_before_it_places_anything() {
    let mut dispatcher = Dispatcher::new();
    let d = &mut dispatcher;
    d.expect(
        NOW,
        Predecessors {
            workers: vec![node(100), node(101)],
            ..Predecessors::default()
        },
    );
    let earlier = RunId(7);
    let not_yet = DispatchReply::Released(Released::NotYet);
    assert_eq!(keyed(d, 100, release("monday", earlier)), [(100, not_yet)]);
    assert_eq!(keyed(d, 1, locate("monday", None)), []);
    assert_eq!(keyed(d, 2, locate("tuesday", None)), []);
    assert_eq!(keyed(d, 101, has(&[])), [(101, report_ack(&[]))]);
    let replies = keyed(d, 100, has(&[("monday", earlier)]));
    assert_eq!(replies[0], (1, at(100, earlier)));
    assert!(matches!(
        replies[1..],
        [(2, DispatchReply::Located(Location::At { .. })), (100, _)]
    ));
    // A job that this dispatcher has not placed at the worker is lost.
    let others = [("friday", earlier), ("monday", RunId(8))];
    assert_eq!(keyed(d, 102, has(&others)), [(102, report_ack(&others))]);
}

#[test]
fn the_jobs_of_a_departed_worker_start_over() {
    let mut dispatcher = Dispatcher::new();
    let d = &mut dispatcher;
    keyed(d, 100, has(&[]));
    assert_eq!(keyed(d, 1, locate("monday", None)), [(1, at(100, run(0)))]);
    d.remove(node(100));
    assert_eq!(keyed(d, 2, locate("monday", None)), []);
    assert_eq!(keyed(d, 1, locate("monday", Some(run(0)))), []);
    // The worker is back and gets the job again, as another run.
    let before = [("monday", run(0))];
    let replies = keyed(d, 100, has(&before));
    let placed = [2, 1].map(|client| (client, at(100, run(1))));
    assert_eq!(replies[..2], placed);
    assert_eq!(replies[2..], [(100, report_ack(&before))]);
    assert_eq!(keyed(d, 100, release("monday", run(0))), [(100, NO)]);
    // A client that was cut off from it cannot go on either.
    let again = keyed(d, 1, locate("monday", Some(run(1))));
    assert_eq!(again, [(1, at(100, run(2)))]);
    assert_eq!(keyed(d, 100, release("monday", run(1))), [(100, NO)]);
    assert_eq!(keyed(d, 100, release("monday", run(2))), [(100, YES)]);
}

#[test]
fn workers_are_reused_while_no_other_client_waits() {
    let mut dispatcher = Dispatcher::new();
    let d = &mut dispatcher;
    let reuse = |replies: Vec<(u64, DispatchReply)>| match &replies[..] {
        [(_, DispatchReply::Grants(grants)), ..] => grants.reuse_ms > 0,
        other => panic!("{other:?}"),
    };
    keyed(d, 100, report(2, 0));
    assert!(reuse(keyed(d, 1, demand(&[(0, 0)]))));
    let renewed = |reuse_ms| [(1, DispatchReply::Renewed(reuse_ms))];
    assert_eq!(keyed(d, 1, DispatchQuery::Renew), renewed(20));
    assert_eq!(keyed(d, 2, demand(&[(0, 0), (0, 0)])).len(), 1);
    assert_eq!(keyed(d, 3, demand(&[(0, 0)])), []);
    assert_eq!(keyed(d, 1, DispatchQuery::Renew), renewed(0));
    assert!(!reuse(keyed(d, 100, report(1, 2))), "the other job waits");
}

#[test]
fn a_worker_gets_the_next_suspect_only_when_it_says_that_it_has_none() {
    let mut dispatcher = Dispatcher::new();
    let mut granted_after = |now, from, query| {
        dispatcher.handle_timeout(now);
        dispatcher.handle_query(now, QueryId(0), node(from), query);
        let replies = std::iter::from_fn(|| dispatcher.poll_reply());
        let granted = replies.filter_map(|(_, reply)| match reply {
            DispatchReply::Grants(grants) => Some(grants.for_suspects),
            _ => None,
        });
        granted.flatten().count()
    };
    let suspect = || {
        let head = QueueHead {
            priority: 0,
            age_ms: 0,
        };
        DispatchQuery::Demand(Demand {
            heads: vec![head],
            suspects: vec![0],
            ..Demand::default()
        })
    };
    let report = |arrived, running| {
        let report = WorkerReport {
            free: 4,
            arrived,
            ..WorkerReport::default()
        };
        let suspects = Suspects { arrived, running };
        DispatchQuery::Report(
            report,
            ReportDetails {
                suspects,
                ..ReportDetails::default()
            },
        )
    };
    granted_after(NOW, 100, report(0, 0));
    assert_eq!(granted_after(NOW, 1, suspect()), 1);
    let later = NOW + 2 * GRANT_TIMEOUT;
    assert_eq!(
        granted_after(later, 2, suspect()),
        0,
        "the first one may have killed it"
    );
    assert_eq!(granted_after(later, 100, report(1, 1)), 0);
    assert_eq!(granted_after(later, 100, report(1, 0)), 1);

    // A keyed job arrives unmarked if a client begins it that does not know it for a suspect.
    let unmarked = |arrived| {
        let mut query = report(0, 0);
        if let DispatchQuery::Report(report, _) = &mut query {
            report.arrived = arrived;
        }
        query
    };
    granted_after(later, 101, unmarked(0));
    assert_eq!(granted_after(later, 3, suspect()), 1);
    assert_eq!(granted_after(later, 4, suspect()), 0);
    assert_eq!(granted_after(later, 101, unmarked(0)), 0);
    assert_eq!(granted_after(later, 101, unmarked(1)), 1);
}

fn numbered(free: u32, details: ReportDetails) -> DispatchQuery {
    let report = WorkerReport {
        free,
        ..WorkerReport::default()
    };
    DispatchQuery::Report(report, details)
}

fn worker(number: u16) -> ReportDetails {
    ReportDetails {
        number,
        ..ReportDetails::default()
    }
}

/// The numbers of the workers that a client is granted at once.
fn numbers_for(dispatcher: &mut Dispatcher, client: u8, demand: Demand) -> Vec<u16> {
    dispatcher.handle_query(NOW, QueryId(0), node(client), DispatchQuery::Demand(demand));
    let replies = std::iter::from_fn(|| dispatcher.poll_reply());
    let granted = replies.filter_map(|(_, reply)| match reply {
        DispatchReply::Grants(grants) => Some([grants.workers, grants.for_suspects].concat()),
        _ => None,
    });
    granted.flatten().map(|worker| worker.number).collect()
}

fn jobs(count: usize) -> Demand {
    let head = QueueHead {
        priority: 0,
        age_ms: 0,
    };
    Demand {
        heads: vec![head; count],
        ..Demand::default()
    }
}

#[test]
fn the_workers_of_one_node_are_told_apart() {
    let mut dispatcher = Dispatcher::new();
    ask(&mut dispatcher, 100, numbered(9, worker(1)));
    ask(&mut dispatcher, 100, numbered(1, worker(2)));
    ask(
        &mut dispatcher,
        100,
        numbered(
            99,
            ReportDetails {
                is_away: true,
                ..worker(3)
            },
        ),
    );
    ask(&mut dispatcher, 100, numbered(99, worker(4)));
    ask(
        &mut dispatcher,
        100,
        numbered(
            0,
            ReportDetails {
                has_left: true,
                ..worker(4)
            },
        ),
    );
    assert_eq!(dispatcher.status(NOW).workers.len(), 3);
    let first = WorkerId {
        node: node(100),
        number: 1,
    };
    let retries = Demand {
        avoids: vec![vec![first].into(); 2],
        ..jobs(2)
    };
    assert_eq!(numbers_for(&mut dispatcher, 1, retries), [2, 3]);
    assert_eq!(numbers_for(&mut dispatcher, 2, jobs(1)), [1]);
    dispatcher.handle_timeout(NOW + Duration::from_secs(60));
    assert!(dispatcher.workers.is_empty() && dispatcher.free.is_empty());
}

#[test]
fn suspects_run_side_by_side_unless_one_is_isolated() {
    let suspects = |count: u16, are_sharing: bool| Demand {
        suspects: (0..count).collect(),
        sharing: (0..count).filter(|_| are_sharing).collect(),
        ..jobs(count.into())
    };
    for (first, second, granted) in [
        (true, true, [2, 2]),
        (true, false, [2, 0]),
        (false, true, [1, 0]),
    ] {
        let mut dispatcher = Dispatcher::new();
        // A job that kills its process takes the jobs of all its workers with it.
        for number in 1..=4 {
            ask(&mut dispatcher, 100, numbered(2, worker(number)));
        }
        let counts = [(1, first), (2, second)].map(|(client, are_sharing)| {
            numbers_for(&mut dispatcher, client, suspects(2, are_sharing)).len()
        });
        assert_eq!(counts, granted);
    }
}

#[test]
fn a_retry_stops_waiting_for_a_stalled_worker_when_the_other_proves_healthy() {
    let mut dispatcher = Dispatcher::new();
    let mut tell = |seconds, from: u8, query| {
        let now = NOW + Duration::from_secs(seconds);
        dispatcher.handle_query(now, QueryId(from.into()), node(from), query);
        let mut replies = grants(&mut dispatcher);
        replies.retain(|(_, workers)| !workers.is_empty());
        replies
    };
    let report = |free, done, failed| {
        let report = WorkerReport {
            free,
            running: 1 - free,
            done,
            failed,
            ..WorkerReport::default()
        };
        DispatchQuery::Report(report, ReportDetails::default())
    };
    let retry = || {
        DispatchQuery::Demand(Demand {
            heads: vec![QueueHead {
                priority: 0,
                age_ms: 900,
            }],
            avoids: vec![vec![node(100).into()].into()],
            ..Demand::default()
        })
    };
    tell(0, 101, report(0, 0, 0));
    tell(0, 100, report(1, 0, 2));
    assert_eq!(tell(0, 1, retry()), []);
    // A success early in the stall, a failure, and then a success.
    for (seconds, done, failed, is_granted) in
        [(30, 1, 2, false), (70, 1, 3, false), (80, 2, 3, true)]
    {
        tell(seconds, 101, report(0, 0, 0));
        let granted = tell(seconds, 100, report(1, done, failed));
        assert_eq!(!granted.is_empty(), is_granted, "after {seconds} s");
    }
}
