//! Which message is next: priorities, groups, and attempts that outlive their leader.

use rand::RngExt as _;
use rolecast_kept::{
    ConsumerId, Delivery, JobOptions, Kind, Message, News, Order, Properties, Pull, Query, Reply,
    Report, Reports, Start, StoreOptions, Stored, Trouble, Verdict,
};
use rolecast_queue::{GRACE_PERIOD, JobPhase, Outcome};

use crate::cluster::{CLIENT, Cluster, Event, Input};
use crate::script::{PLAIN, consumer, purge_query, role, store_query_with, stored_reply};

const BYTES_MAX: u64 = 8 << 20;

fn jobs() -> ConsumerId {
    consumer("jobs", "default")
}

fn job(priority: u8, group: Option<&str>) -> Message {
    let headers = group.map(|group| format!("rolecast-group:{group}\n"));
    let properties = Properties {
        kind: Kind::Job(JobOptions {
            priority,
            ..JobOptions::default()
        }),
        headers: headers.as_deref().unwrap_or_default(),
        ..PLAIN
    };
    Message::new(&properties, b"job")
}

/// A job with an id.
fn reminder() -> Properties<'static> {
    Properties {
        kind: Kind::Job(JobOptions::default()),
        id: "reminder",
        ..PLAIN
    }
}

fn reschedule(jobs: &[Message]) -> Query {
    let options = StoreOptions {
        reschedules: true,
        ..StoreOptions::default()
    };
    store_query_with(options, 99, "jobs", jobs)
}

fn purge_all() -> Query {
    purge_query("jobs", 0..u64::MAX)
}

const RENEWAL: News = News::Renew {
    outlives_node: false,
    time_left_ms: None,
};

fn done() -> News {
    News::End(Outcome::Done("".into()))
}

fn positions(deliveries: &[Delivery]) -> Vec<u64> {
    deliveries
        .iter()
        .map(|delivery| delivery.attempt.position)
        .collect()
}

impl Cluster {
    /// What the leader delivers within this time, with a window of 100.
    pub(crate) fn delivered_within(&mut self, ms: u64) -> Vec<Delivery> {
        let leader = self.await_leader();
        self.set_window(leader, &jobs(), 100);
        self.run_for(ms);
        let deliveries = self.events.drain(..).filter_map(|event| match event {
            Event::Handed(_, _, all) => Some(all),
            _ => None,
        });
        deliveries.flatten().collect()
    }

    /// The answer to the pull of a worker that then stays silent.
    fn pulled(&mut self, number: u64, free: u32, ahead: u32) -> Vec<Delivery> {
        self.pulled_by(Pull {
            number,
            free,
            ahead,
            ..Pull::default()
        })
    }

    fn pulled_by(&mut self, pull: Pull) -> Vec<Delivery> {
        let leader = self.await_leader();
        let store = self.status(leader).and_then(|own| own.affiliation?.store);
        match self.ask(Query::Report(Reports {
            store: store.unwrap(),
            consumer: jobs(),
            takes_over: false,
            reports: Vec::new(),
            pull: Some(Pull { worker: 2, ..pull }),
        })) {
            Reply::Verdicts(_, handout) => handout.deliveries,
            other => panic!("no handout: {other:?}"),
        }
    }

    /// The verdict on what a worker's node reports about an attempt.
    fn verdict_on(&mut self, delivery: &Delivery, news: News) -> Verdict {
        let report = Report {
            attempt: delivery.attempt,
            secret: delivery.terms.secret,
            news,
        };
        let reply = self.ask(Query::Report(Reports {
            store: delivery.terms.store,
            consumer: jobs(),
            takes_over: false,
            reports: vec![report],
            pull: None,
        }));
        match reply {
            Reply::Verdicts(verdicts, _) => verdicts[0],
            other => panic!("no verdicts: {other:?}"),
        }
    }

    fn end(&mut self, delivery: &Delivery, outcome: Outcome) {
        let leader = self.await_leader();
        self.end_attempt(leader, &jobs(), delivery.terms, outcome);
    }
}

#[test]
fn priorities_groups_and_errors_outlast_a_checkpoint() {
    let mut cluster = Cluster::founded(1, 256 << 10, 1);
    cluster.store_all(
        "jobs",
        &[
            job(0, Some("a")),
            job(0, None),
            job(9, Some("a")),
            job(5, None),
        ],
    );
    let first = cluster.work(&jobs(), 1, &Outcome::Failed("no stock".to_owned()));
    assert_eq!(
        positions(&first),
        [4],
        "the most urgent one is behind another of its group"
    );
    cluster.churn();
    cluster.restart_all();
    cluster.await_leader();
    let Reply::Job(status) = cluster.ask(Query::Job(role("jobs"), 4, None)) else {
        panic!("the job has ended");
    };
    assert_eq!(status.last_error.as_deref(), Some("no stock"));
    let all = cluster.delivered_within(2 * GRACE_PERIOD.as_millis() as u64);
    let mut all = positions(&all);
    all.sort_unstable();
    assert_eq!(all, [1, 2, 4]);
}

#[test]
fn a_group_goes_on_when_its_head_is_done_dead_cancelled_or_expired() {
    let mut cluster = Cluster::founded(1, BYTES_MAX, 1);
    let delayed = |delay_ms, ttl_ms| {
        let first = job(0, Some("a"));
        let minute = std::time::Duration::from_secs(60);
        Message::new(
            &Properties {
                kind: Kind::Job(JobOptions {
                    back_off: Some(rolecast_queue::BackOff::doubling(minute..minute)),
                    ..JobOptions::default()
                }),
                delay_ms,
                ttl_ms,
                ..first.properties()
            },
            b"job",
        )
    };
    let next = || job(0, Some("a"));
    cluster.store_all(
        "jobs",
        &[
            next(),
            next(),
            delayed(60_000, 90_000),
            delayed(12_000, 4_000),
            next(),
        ],
    );
    for (position, outcome) in [
        (1, Outcome::Done("".into())),
        (2, Outcome::Rejected("no".into())),
    ] {
        let delivered = cluster.delivered_within(1_000);
        assert_eq!(positions(&delivered), [position]);
        cluster.end(&delivered[0], outcome);
    }
    assert!(cluster.delivered_within(1_000).is_empty());
    let status = cluster.ask(Query::Job(role("jobs"), 3, None));
    assert!(matches!(status, Reply::Job(status) if status.phase == JobPhase::Scheduled));
    cluster.ask(purge_query("jobs", 3..4));
    assert!(cluster.delivered_within(1_000).is_empty());
    // The fourth job's time to live begins when it is due, and ends during its back-off.
    let delivered = cluster.delivered_within(9_000);
    assert_eq!(positions(&delivered), [4]);
    cluster.end(&delivered[0], Outcome::Failed("no".into()));
    assert!(cluster.delivered_within(1_000).is_empty());
    assert_eq!(positions(&cluster.delivered_within(4_000)), [5]);
}

#[test]
fn a_new_leader_adopts_a_running_attempt_and_begins_the_others_after_the_grace_period() {
    adoption(1);
}

pub(crate) fn adoption(seed: u64) {
    let mut cluster = Cluster::founded(3, BYTES_MAX, seed);
    cluster.run_for(1_000);
    cluster.store_all(
        "jobs",
        &[
            job(0, Some("a")),
            job(0, Some("b")),
            job(0, Some("a")),
            job(0, Some("b")),
        ],
    );
    let running = cluster.delivered_within(1_000);
    assert_eq!(positions(&running), [1, 2]);
    let leader = cluster.await_leader();
    cluster.kill(leader);
    let grace_ms = GRACE_PERIOD.as_millis() as u64;
    let found_after_ms = cluster.rng.random_range(100..grace_ms - 2_000);
    assert_eq!(positions(&cluster.delivered_within(found_after_ms)), [0; 0]);
    assert_eq!(cluster.verdict_on(&running[0], RENEWAL), Verdict::Accepted);
    assert_eq!(cluster.verdict_on(&running[0], done()), Verdict::Accepted);
    assert_eq!(positions(&cluster.delivered_within(1_000)), [3]);
    let again = cluster.delivered_within(rolecast_kept::DEFAULT_LEASE.as_millis() as u64);
    assert_eq!((positions(&again), again[0].attempt.number), (vec![2], 2));
    assert_eq!(
        cluster.verdict_on(&running[1], RENEWAL),
        Verdict::Over,
        "a worker that comes too late is stopped"
    );
}

#[test]
fn a_leader_that_stops_takes_back_an_attempt_that_is_sent_and_not_claimed() {
    let mut cluster = Cluster::founded(3, BYTES_MAX, 1);
    cluster.store_all("jobs", &[job(0, Some("a"))]);
    assert_eq!(positions(&cluster.pulled(1, 1, 0)), [1]);
    let former = cluster.await_leader();
    cluster.give(former, Input::HandOver);
    cluster.run_for(7);
    cluster.stop(former);
    assert_eq!(positions(&cluster.delivered_within(1_000)), [1]);
}

#[test]
fn a_message_that_runs_during_a_rewind_runs_again_in_its_turn() {
    let mut cluster = Cluster::founded(1, BYTES_MAX, 1);
    let member = job(0, Some("a"));
    let properties = Properties {
        kind: Kind::History,
        ..member.properties()
    };
    cluster.subscribe(&jobs());
    cluster.store_all("jobs", &vec![Message::new(&properties, b""); 3]);
    let mut order = Vec::new();
    while let Some(delivery) = cluster.delivered_within(1_000).pop() {
        order.push(delivery.attempt.position);
        if order.len() == 2 {
            cluster.ask(Query::Rewind(jobs(), Start::Position(1)));
        }
        cluster.end(&delivery, Outcome::Done("".into()));
    }
    assert_eq!(order, [1, 2, 1, 2, 3]);
}

#[test]
fn a_message_that_runs_during_a_rewind_runs_again_under_the_next_leader() {
    let mut cluster = Cluster::founded(3, BYTES_MAX, 1);
    cluster.run_for(1_000);
    cluster.store_all("jobs", &[job(0, None)]);
    let running = cluster.delivered_within(1_000).remove(0);
    cluster.ask(Query::Rewind(jobs(), Start::Position(1)));
    let leader = cluster.await_leader();
    cluster.kill(leader);
    assert_eq!(positions(&cluster.delivered_within(1_000)), [0; 0]);
    assert_eq!(cluster.verdict_on(&running, done()), Verdict::Accepted);
    let grace_ms = GRACE_PERIOD.as_millis() as u64;
    assert_eq!(positions(&cluster.delivered_within(grace_ms)), [1]);
}

#[test]
fn a_running_message_holds_up_its_group_after_it_has_expired() {
    let mut cluster = Cluster::founded(1, BYTES_MAX, 1);
    let next = job(0, Some("a"));
    let brief = Properties {
        ttl_ms: 2_000,
        ..next.properties()
    };
    cluster.store_all("jobs", &[Message::new(&brief, b""), next.clone()]);
    let running = cluster.delivered_within(1_000).remove(0);
    cluster.run_for(3_000);
    cluster.ask(Query::Rewind(jobs(), Start::Position(2)));
    assert!(cluster.delivered_within(1_000).is_empty());
    cluster.end(&running, Outcome::Done("".into()));
    assert_eq!(positions(&cluster.delivered_within(1_000)), [2]);
}

#[test]
fn a_job_for_a_waiting_worker_begins_with_the_commit_that_stores_it() {
    let mut cluster = Cluster::founded(1, BYTES_MAX, 1);
    cluster.store_all("jobs", &[Message::new(&reminder(), b"first")]);
    cluster.finish(&jobs(), 1);
    assert!(cluster.delivered_within(500).is_empty());
    let is_delivery = |event: &Event| matches!(event, Event::Handed(..));

    // A duplicate is not stored, so the predicted position goes to the next job.
    let repeated = cluster.try_store("jobs", &[Message::new(&reminder(), b"again")]);
    assert_eq!(repeated, stored_reply(vec![Stored::Duplicate(1)]));
    assert!(cluster.delivered_within(500).is_empty());
    cluster.events.clear();
    assert_eq!(cluster.store_all("jobs", &[job(0, None)]), 2);
    assert!(cluster.events.iter().any(is_delivery));
}

#[test]
fn a_queue_without_jobs_and_workers_is_not_served() {
    let mut cluster = Cluster::founded(1, BYTES_MAX, 1);
    for _ in 0..2 {
        cluster.store_all("jobs", &[job(0, None)]);
        cluster.finish(&jobs(), 1);
        cluster.run_for(10_000);
        let is_retired = |event: &Event| matches!(event, Event::Order(_, _, Order::Retire));
        assert!(cluster.events.iter().any(is_retired));
    }
    cluster.events.clear();
    cluster.restart_all();
    cluster.run_for(1_000);
    let is_order = |event: &Event| matches!(event, Event::Order(..));
    assert!(!cluster.events.iter().any(is_order));
}

#[test]
fn a_job_in_doubt_is_not_taken_for_running_by_a_reschedule() {
    let mut cluster = Cluster::founded(3, BYTES_MAX, 1);
    cluster.run_for(1_000);
    let reminder = [Message::new(&reminder(), b"job")];
    cluster.store_all("jobs", &reminder);
    assert_eq!(positions(&cluster.delivered_within(1_000)), [1]);
    let leader = cluster.await_leader();
    cluster.kill(leader);
    cluster.delivered_within(1_000);
    let leader = cluster.await_leader();
    let reply = cluster.ask_node(leader, reschedule(&reminder));
    assert_eq!(reply, Some(Reply::Unavailable(Trouble::Busy)));
}

#[test]
fn a_cancelled_job_can_be_rescheduled_while_its_worker_is_stopping() {
    let mut cluster = Cluster::founded(1, BYTES_MAX, 1);
    let reminder = [Message::new(&reminder(), b"job")];
    cluster.store_all("jobs", &reminder);
    assert_eq!(positions(&cluster.delivered_within(1_000)), [1]);
    cluster.ask(purge_all());
    cluster.ask(reschedule(&reminder));
    assert_eq!(positions(&cluster.delivered_within(1_000)), [2]);
}

#[test]
fn a_done_job_stays_done_when_it_goes_before_another_consumer_has_finished_it() {
    for is_purged in [false, true] {
        let mut cluster = Cluster::founded(1, BYTES_MAX, 1);
        cluster.subscribe(&consumer("jobs", "audit"));
        let brief = Properties {
            ttl_ms: 10_000,
            ..reminder()
        };
        let reminder = [Message::new(&brief, b"job")];
        cluster.store_all("jobs", &reminder);
        cluster.finish(&jobs(), 1);
        if is_purged {
            cluster.ask(purge_all());
        } else {
            cluster.run_for(12_000);
        }
        let reply = cluster.ask(reschedule(&reminder));
        assert_eq!(reply, stored_reply(vec![Stored::Duplicate(1)]));
    }
}

#[test]
fn a_job_that_is_rewound_gets_the_result_of_its_second_run() {
    let mut cluster = Cluster::founded(1, BYTES_MAX, 1);
    let keyed = Properties {
        key: "stays",
        ..reminder()
    };
    cluster.store_all("jobs", &[Message::new(&keyed, b"job")]);
    cluster.work(&jobs(), 1, &Outcome::Done("wrong".into()));
    cluster.ask(Query::Rewind(jobs(), Start::Position(1)));
    cluster.work(&jobs(), 1, &Outcome::Done("right".into()));
    let reply = cluster.ask(Query::Job(role("jobs"), 1, None));
    let Reply::Outcome(rolecast_kept::Outcome::Taken(Some(result))) = reply else {
        panic!("{reply:?}");
    };
    assert_eq!(result.payload(), "right");
}

#[test]
fn the_id_of_a_delayed_message_is_remembered_until_a_day_after_it_is_due() {
    const HOUR_MS: u64 = 3_600_000;
    let mut cluster = Cluster::founded(1, BYTES_MAX, 1);
    let store = |cluster: &mut Cluster, id, delay_ms| {
        let properties = Properties {
            id,
            delay_ms,
            ..PLAIN
        };
        match cluster.try_store("jobs", &[Message::new(&properties, b"job")]) {
            Reply::Stored(outcomes, _) => matches!(outcomes[..], [Stored::At(_)]),
            other => panic!("{other:?}"),
        }
    };
    assert!(store(&mut cluster, "later", 72 * HOUR_MS));
    assert!(store(&mut cluster, "now", 0));
    for (hours, is_later_new) in [(25, false), (70, false), (25, true)] {
        cluster.rest_for(hours * HOUR_MS);
        cluster.run_for(1_000);
        assert!(store(&mut cluster, "now", 0));
        assert_eq!(store(&mut cluster, "later", 0), is_later_new);
    }
}

#[test]
fn a_worker_holds_no_job_ahead_that_is_ordered_or_on_its_last_attempt() {
    let once = Properties {
        kind: Kind::Job(JobOptions {
            attempts: Some(1),
            ..JobOptions::default()
        }),
        ..PLAIN
    };
    for needs_slot in [job(0, Some("a")), Message::new(&once, b"")] {
        let mut cluster = Cluster::founded(1, BYTES_MAX, 1);
        cluster.store_all(
            "jobs",
            &[job(0, None), job(0, None), needs_slot, job(0, None)],
        );
        assert_eq!(positions(&cluster.pulled(1, 1, 10)), [1, 2]);
        assert_eq!(positions(&cluster.pulled(2, 1, 10)), [3, 4]);
    }
}

#[test]
fn a_rate_limit_allows_no_job_ahead_and_counts_the_jobs_in_memory() {
    let mut cluster = Cluster::founded(1, BYTES_MAX, 1);
    cluster.store_all("jobs", &vec![job(0, None); 5]);
    let began_ms = cluster.now_ms;
    for (number, started_in_memory, after_ms) in [(1, 0, 0), (2, 0, 1_000), (3, 2, 4_000)] {
        let taken = cluster.pulled_by(Pull {
            number,
            free: 1,
            ahead: 10,
            interval: Some(std::time::Duration::from_secs(1)),
            started_in_memory,
            ..Pull::default()
        });
        assert_eq!(positions(&taken), [number]);
        assert!((cluster.now_ms - began_ms).abs_diff(after_ms) < 100);
    }
}

#[test]
fn the_crash_of_a_node_fails_only_the_jobs_for_which_it_had_slots() {
    let mut cluster = Cluster::founded(1, BYTES_MAX, 1);
    cluster.store_all("jobs", &vec![job(0, None); 2]);
    cluster.give(0, Input::Workers(jobs(), [CLIENT].into()));
    assert_eq!(positions(&cluster.pulled(1, 1, 1)), [1, 2]);
    cluster.give(0, Input::Workers(jobs(), [].into()));
    cluster.run_for(500);
    let has_failed = [1, 2].map(|at| match cluster.ask(Query::Job(role("jobs"), at, None)) {
        Reply::Job(status) => status.last_error.is_some(),
        other => panic!("{other:?}"),
    });
    assert_eq!(has_failed, [true, false]);
    assert_eq!(cluster.delivered_within(500).len(), 2);
}

#[test]
fn the_jobs_of_a_lost_answer_come_again_with_the_same_attempt_number() {
    let mut cluster = Cluster::founded(1, BYTES_MAX, 1);
    cluster.store_all("jobs", &[job(0, None)]);
    assert_eq!(positions(&cluster.pulled(1, 1, 0)), [1]);
    let again = cluster.pulled_by(Pull {
        number: 2,
        free: 1,
        lost: vec![1],
        ..Pull::default()
    });
    assert_eq!((positions(&again), again[0].attempt.number), (vec![1], 1));
}

#[test]
fn a_group_whose_job_went_to_a_dead_worker_goes_on_within_two_seconds() {
    let mut cluster = Cluster::founded(1, BYTES_MAX, 1);
    cluster.store_all("jobs", &[job(0, Some("a"))]);
    assert_eq!(positions(&cluster.pulled(1, 1, 0)), [1]);
    assert_eq!(positions(&cluster.delivered_within(2_000)), [1]);
}
