//! Where a consumer starts, what it misses, and which workers it admits.

use rolecast_kept::{
    CheckIn, ConsumerId, ConsumerSettings, Expiry, JobOptions, Kind, Limit, Message, Outcome,
    Properties, Query, Reply, Start,
};
use rolecast_membership::NodeId;
use rolecast_protocol::Headers;

use crate::cluster::{CLIENT, Cluster, EPOCH_MS, Event, Input};
use crate::script::{PLAIN, consumer, role};

const BYTES_MAX: u64 = 1 << 20;
const HISTORY: Properties<'static> = Properties {
    kind: Kind::History,
    ..PLAIN
};

/// A worker of the consumer `b` of the role `a`.
struct Worker {
    node: NodeId,
    query: CheckIn,
}

impl Worker {
    fn new(node: u8, region: Option<&str>) -> Self {
        let conditions = region.map(|region| vec![("region".to_owned(), region.to_owned())]);
        Worker {
            node: NodeId::from_bytes([node; 32]),
            query: CheckIn {
                consumer: billing(),
                settings: ConsumerSettings {
                    conditions,
                    ..ConsumerSettings::default()
                },
                start: Start::Position(0),
                era: None,
                is_waiting: false,
                has_local_rival: false,
            },
        }
    }

    /// Returns whether it is admitted.
    #[track_caller]
    fn check_in(&mut self, cluster: &mut Cluster) -> bool {
        cluster.client = self.node;
        let reply = cluster.ask(Query::CheckIn(self.query.clone()));
        cluster.client = CLIENT;
        match reply {
            Reply::Admitted(era) => self.query.era = Some(era),
            Reply::Wait => {}
            ref other => panic!("{other:?}"),
        }
        self.query.is_waiting = reply == Reply::Wait;
        !self.query.is_waiting
    }
}

fn billing() -> ConsumerId {
    consumer("a", "b")
}

impl Cluster {
    fn show_workers(&mut self, workers: &[&Worker]) {
        let leader = self.await_leader();
        let nodes = workers.iter().map(|worker| worker.node).collect();
        self.give(leader, Input::Workers(billing(), nodes));
        self.run_for(1_500);
    }

    /// Stores one message for each region, with that as its payload.
    fn store_regions(&mut self, regions: &[&str]) {
        for region in regions {
            let mut headers = Headers::new();
            headers.insert("region", region).unwrap();
            let headers = headers.encoded();
            let message = Message::new(&Properties { headers, ..PLAIN }, region.as_bytes());
            self.store_all("a", &[message]);
        }
    }

    fn finished_positions(&mut self, id: &ConsumerId, count: usize) -> Vec<u64> {
        let finished = (0..count).flat_map(|_| self.finish(id, 1));
        finished.map(|delivery| delivery.attempt.position).collect()
    }
}

#[test]
fn a_consumer_starts_at_a_position_at_a_time_or_with_new_messages() {
    let mut cluster = Cluster::founded(3, BYTES_MAX, 1);
    let mut times = Vec::new();
    for _ in 0..3 {
        times.push(EPOCH_MS + cluster.now_ms);
        cluster.run_for(1_000);
        cluster.store_all("a", &[Message::new(&HISTORY, b"")]);
        cluster.run_for(1_000);
    }
    let table = [
        ("position", Start::Position(2), &[2, 3, 4, 5][..]),
        ("time", Start::Time(times[2]), &[3, 4, 5]),
        ("age", Start::Age(2_000), &[3, 4, 5]),
        ("new", Start::New, &[4, 5]),
        ("ahead", Start::Position(5), &[5]),
    ];
    for (name, start, _) in table {
        // The second start changes nothing.
        for start in [start, Start::Position(0)] {
            let settings = ConsumerSettings::default();
            cluster.ask(Query::Subscribe(consumer("a", name), settings, start));
        }
    }
    cluster.churn();
    cluster.restart_all();
    cluster.store("a", b"4");
    cluster.store("a", b"5");
    for (name, _, positions) in table {
        let id = consumer("a", name);
        assert_eq!(cluster.finished_positions(&id, positions.len()), positions);
    }
    // No consumer gets the first one, so it still waits for one.
    assert_eq!(cluster.roles()[0].waiting, 1);
    let outcome = cluster.ask(Query::Outcome {
        role: role("a"),
        position: 1,
        is_job: false,
        wait_ms: 0,
        stored_ms: None,
    });
    assert_eq!(outcome, Reply::Outcome(Outcome::Waiting));
}

#[test]
fn a_consumer_is_rewound_among_the_stored_messages() {
    let mut cluster = Cluster::founded(3, BYTES_MAX, 1);
    let rewind = Query::Rewind(billing(), Start::Position(2));
    assert_eq!(cluster.ask(rewind.clone()), Reply::NoConsumer);
    cluster.subscribe(&billing());
    let messages = [HISTORY, HISTORY, PLAIN, PLAIN].map(|kind| Message::new(&kind, b""));
    cluster.store_all("a", &messages);
    cluster.finish(&billing(), 3);
    cluster.work(
        &billing(),
        1,
        &rolecast_queue::Outcome::Rejected("no".to_owned()),
    );
    assert_eq!(cluster.ask(rewind), Reply::Count(3));
    assert_eq!(cluster.finished_positions(&billing(), 3), [2, 3, 4]);
    assert_eq!(cluster.consumer_of("a").dead, 0);
}

#[test]
fn messages_that_expire_unprocessed_are_counted_and_reported() {
    let mut cluster = Cluster::founded(3, BYTES_MAX, 1);
    let brief = Properties {
        ttl_ms: 2_000,
        ..HISTORY
    };
    cluster.subscribe(&billing());
    cluster.store_all("a", &vec![Message::new(&brief, b""); 5]);
    cluster.finish(&billing(), 2);
    cluster.run_for(3_000);
    let expiry = Expiry {
        role: role("a"),
        consumer: Some("b".to_owned()),
        count: 3,
    };
    let mut events = cluster.events.iter();
    assert!(events.any(|event| matches!(event, Event::Expired(own) if *own == expiry)));
    cluster.churn();
    cluster.restart_all();
    assert_eq!(cluster.consumer_of("a").expired, 3);
}

#[test]
fn a_worker_with_another_filter_waits_and_loses_nothing() {
    for is_in_order in [false, true] {
        let mut cluster = Cluster::founded(3, BYTES_MAX, 1);
        let mut eu = Worker::new(1, Some("eu"));
        let mut us = Worker::new(2, Some("us"));
        eu.query.settings.is_in_order = Some(is_in_order);
        assert!(eu.check_in(&mut cluster));
        // The leader has not heard of the first worker yet.
        let leader = cluster.leader().unwrap();
        cluster.give(leader, Input::Workers(billing(), [].into()));
        assert!(!us.check_in(&mut cluster));
        cluster.store_regions(&["us", "eu", "asia", "us", "eu"]);
        cluster.churn();
        cluster.restart_all();
        assert!(!us.check_in(&mut cluster));
        cluster.show_workers(&[&eu, &us]);
        assert!(!us.check_in(&mut cluster) && eu.check_in(&mut cluster));
        assert_eq!(cluster.finished_positions(&billing(), 2), [2, 5]);

        cluster.show_workers(&[&us]);
        assert!(us.check_in(&mut cluster));
        cluster.store_regions(&["eu", "us"]);
        assert_eq!(cluster.finished_positions(&billing(), 3), [1, 4, 7]);
        // The first worker was only cut off.
        assert!(!eu.check_in(&mut cluster));
        let waiting = &cluster.roles()[0];
        assert_eq!((waiting.waiting, waiting.messages), (1, 7));

        let leader = cluster.leader().unwrap();
        cluster.set_window(leader, &billing(), 1);
        cluster.run_for(302_000);
        assert_eq!(cluster.roles()[0].waiting, 0);
    }
}

#[test]
fn an_operator_changes_the_filter_of_running_workers() {
    let mut cluster = Cluster::founded(1, BYTES_MAX, 1);
    let mut eu = Worker::new(1, Some("eu"));
    assert!(eu.check_in(&mut cluster));
    cluster.show_workers(&[&eu]);
    let settings = Worker::new(2, Some("us")).query.settings;
    cluster.ask(Query::Subscribe(billing(), settings.clone(), Start::New));
    assert!(eu.check_in(&mut cluster));
    assert_eq!(cluster.consumer_of("a").settings, settings);
}

#[test]
fn a_requeued_dead_letter_and_a_job_that_the_filter_leaves_out_are_not_dropped() {
    let mut cluster = Cluster::founded(1, BYTES_MAX, 1);
    let set_filter = |cluster: &mut Cluster, id: &ConsumerId, region| {
        let settings = Worker::new(1, Some(region)).query.settings;
        cluster.ask(Query::Subscribe(id.clone(), settings, Start::New));
    };
    set_filter(&mut cluster, &billing(), "eu");
    cluster.store_regions(&["eu"]);
    let rejected = rolecast_queue::Outcome::Rejected("no".to_owned());
    cluster.work(&billing(), 1, &rejected);
    cluster.ask(Query::Revive {
        role: role("a"),
        consumer: None,
        positions: 0..u64::MAX,
    });
    cluster.work(&billing(), 1, &rolecast_queue::Outcome::Returned);
    set_filter(&mut cluster, &billing(), "us");
    let jobs = consumer("jobs", "default");
    set_filter(&mut cluster, &jobs, "eu");
    cluster.subscribe(&consumer("jobs", "audit"));
    let kind = Kind::Job(JobOptions::default());
    cluster.store_all("jobs", &[Message::new(&Properties { kind, ..PLAIN }, b"")]);
    for id in [billing(), jobs] {
        cluster.set_window(0, &id, 1);
        cluster.run_for(1_000);
        let Reply::Dead(page) = cluster.ask(Query::Dead(id.role, 0)) else {
            panic!("the leader runs");
        };
        assert!(page.items[0].reason.contains("filter leaves it out"));
    }
}

#[test]
fn a_mistaken_filter_does_not_discard_the_backlog_of_a_stopped_worker() {
    let mut cluster = Cluster::founded(1, BYTES_MAX, 1);
    assert!(Worker::new(1, Some("eu")).check_in(&mut cluster));
    cluster.store_regions(&["eu"]);
    cluster.show_workers(&[]);
    cluster.run_for(20_000);
    assert!(Worker::new(2, Some("EU")).check_in(&mut cluster));
    cluster.set_window(0, &billing(), 1);
    cluster.run_for(2_000);
    cluster.set_window(0, &billing(), 0);
    assert!(Worker::new(3, Some("eu")).check_in(&mut cluster));
    assert_eq!(cluster.finished_positions(&billing(), 1), [1]);
}

#[test]
fn workers_that_come_late_after_a_restore_get_all_messages_of_the_era() {
    let mut cluster = Cluster::founded(1, BYTES_MAX, 1);
    assert!(Worker::new(1, Some("eu")).check_in(&mut cluster));
    cluster.show_workers(&[]);
    cluster.ask(Query::Recover { is_dry_run: false });
    cluster.store_regions(&["us"]);
    let mut other_filter = Worker::new(2, Some("us"));
    let mut only_new = Worker::new(3, None);
    only_new.query.consumer = consumer("a", "new");
    only_new.query.start = Start::New;
    for worker in [&mut other_filter, &mut only_new] {
        assert!(worker.check_in(&mut cluster));
        assert_eq!(
            cluster.finish(&worker.query.consumer, 1)[0]
                .message
                .payload(),
            "us"
        );
    }
}

#[test]
fn only_so_many_filters_wait() {
    let mut cluster = Cluster::founded(1, BYTES_MAX, 1);
    let mut first = Worker::new(1, None);
    assert!(first.check_in(&mut cluster));
    cluster.show_workers(&[&first]);
    for round in 0..2 {
        for node in 2..10 {
            let mut other = Worker::new(node, Some(&format!("{round}-{node}")));
            assert!(!other.check_in(&mut cluster));
        }
        let ninth = Query::CheckIn(Worker::new(10, Some("ninth")).query);
        assert_eq!(cluster.ask(ninth), Reply::Limit(Limit::Filters));
        cluster.run_for(302_000);
    }
}

#[test]
fn a_running_worker_brings_its_consumer_back_after_a_restore_only() {
    let mut cluster = Cluster::founded(1, BYTES_MAX, 1);
    let other = consumer("a", "other");
    cluster.states = None;
    cluster.subscribe(&other);
    let copy = cluster.nodes[0].disk.lock().image();
    let mut worker = Worker::new(1, None);
    worker.query.start = Start::New;
    assert!(worker.check_in(&mut cluster));
    let lost = cluster.store("a", b"after the copy");
    cluster.finish(&other, 1);

    cluster.replace_disk(0, copy);
    cluster.ask(Query::Recover { is_dry_run: false });
    let position = cluster.store("a", b"after the restore");
    assert!(position > lost);
    assert_eq!(cluster.finish(&other, 1)[0].attempt.position, position);
    cluster.restart_all();
    assert!(worker.check_in(&mut cluster));
    assert_eq!(cluster.finished_positions(&billing(), 1), [position]);
    cluster.run_for(302_000);
    let status = &cluster.roles()[0];
    assert_eq!(status.evictable_bytes, status.bytes);

    cluster.ask(Query::Forget(billing()));
    let check_in = Query::CheckIn(worker.query.clone());
    assert_eq!(cluster.ask(check_in), Reply::NoConsumer);
    assert_eq!(cluster.roles()[0].consumers.len(), 1);
}

#[test]
fn finished_messages_that_are_held_after_a_recovery_fill_no_store_and_no_role() {
    for limit in [None, Some(100_000)] {
        let mut cluster = Cluster::founded(1, BYTES_MAX, 1);
        cluster.subscribe(&billing());
        cluster.ask(Query::Limit(role("a"), limit));
        cluster.ask(Query::Recover { is_dry_run: false });
        let batch = vec![Message::new(&PLAIN, &[1; 4_000]); 10];
        for _ in 0..50 {
            assert!(cluster.stores_soon("a", &batch));
            cluster.finish(&billing(), batch.len());
        }
    }
}
