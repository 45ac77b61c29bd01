//! Finished messages and results stay until their room is needed.

use rolecast_kept::{
    ConsumerSettings, JobOptions, JobSelection, Kind, Limit, Message, Outcome, Properties, Query,
    Reply, Start, Stored,
};
use rolecast_queue::{JobPhase, Outcome as Ended};

use crate::cluster::Cluster;
use crate::script::{PLAIN, consumer, freeing_query, purge_query, role, stored_reply};

const BYTES_MAX: u64 = 1 << 20;
const DAY_MS: u64 = 24 * 3_600_000;
const JOB: Properties<'static> = Properties {
    kind: Kind::Job(JobOptions {
        attempts: None,
        back_off: None,
        priority: 0,
    }),
    ..PLAIN
};

impl Cluster {
    fn positions(&mut self, name: &str) -> Vec<u64> {
        Vec::from_iter(self.read(name).iter().map(|found| found.position))
    }

    /// Runs a job of the queue `jobs` that has a result of this size.
    fn run_job(&mut self, properties: &Properties<'_>, result_bytes: usize) -> u64 {
        let position = self.store_all("jobs", &[Message::new(properties, b"job")]);
        let done = Ended::Done(vec![1; result_bytes].into());
        self.work(&consumer("jobs", "default"), 1, &done);
        position
    }

    /// The size of a done job's result, if the store has that.
    fn fetch(&mut self, position: u64) -> Option<usize> {
        let reply = self.ask(Query::Outcome {
            role: role("jobs"),
            position,
            is_job: true,
            wait_ms: 0,
            stored_ms: None,
        });
        let Reply::Outcome(Outcome::Taken(result)) = reply else {
            panic!("job {position} is not done: {reply:?}");
        };
        result.map(|result| result.payload().len())
    }

    fn phase_of(&mut self, id: &str) -> Option<JobPhase> {
        let selection = JobSelection::Named(id.to_owned());
        match self.ask(Query::FindJobs(consumer("jobs", "default"), selection)) {
            Reply::FoundJobs(page) => page.items.first().map(|job| job.status.phase),
            other => panic!("not searched: {other:?}"),
        }
    }
}

#[test]
fn a_later_consumer_gets_the_history_and_one_that_returns_skips_its_own() {
    let mut cluster = Cluster::founded(3, BYTES_MAX, 1);
    let billing = consumer("a", "billing");
    let shipping = consumer("a", "shipping");
    cluster.store_all("a", &vec![Message::new(&PLAIN, b"order"); 5]);
    cluster.subscribe(&billing);
    cluster.finish(&billing, 3);
    cluster.ask(Query::Forget(billing.clone()));
    cluster.restart_all();
    let status = &cluster.roles()[0];
    assert_eq!((status.messages, status.waiting), (5, 2));
    assert_eq!(status.evictable_bytes, status.bytes / 5 * 3);

    cluster.subscribe(&billing);
    cluster.subscribe(&shipping);
    let status = &cluster.roles()[0];
    let waiting = Vec::from_iter(status.consumers.iter().map(|own| own.waiting));
    assert_eq!((waiting, status.evictable_bytes), (vec![2, 5], 0));
    cluster.churn();
    cluster.restart_all();
    cluster.finish(&shipping, 5);

    let rewind = Query::Rewind(billing.clone(), Start::Position(2));
    assert_eq!(cluster.ask(rewind), Reply::Count(2));
    cluster.ask(Query::Forget(billing.clone()));
    cluster.subscribe(&billing);
    assert_eq!(cluster.consumer_of("a").waiting, 4);

    cluster.finish(&billing, 4);
    cluster.rest_for(7 * DAY_MS);
    cluster.run_for(2_000);
    assert_eq!(cluster.roles()[0].messages, 0);
    assert_eq!(cluster.status(0).unwrap().losses.expired, 0);
}

#[test]
fn the_oldest_history_yields_and_nothing_else_does() {
    let mut cluster = Cluster::founded(3, BYTES_MAX, 1);
    let id = consumer("held", "eu");
    let settings = ConsumerSettings {
        conditions: Some(vec![("region".to_owned(), "eu".to_owned())]),
        ..ConsumerSettings::default()
    };
    cluster.ask(Query::Subscribe(id.clone(), settings, Start::New));
    let eu = Properties {
        headers: "region:eu\n",
        ..PLAIN
    };
    let kind = Kind::History;
    let keyed = Properties { key: "k", ..eu };
    // A finished one, one with history, two values of a key, a dead letter, a waiting one, and one that no consumer gets.
    let all = [eu, Properties { kind, ..eu }, keyed, keyed, eu, eu, PLAIN];
    cluster.store_all("held", &all.map(|own| Message::new(&own, b"")));
    cluster.finish(&id, 4);
    cluster.work(&id, 1, &Ended::Rejected("no".to_owned()));
    cluster.store("unread", b"");

    let busy = ["a", "b"].map(|name| consumer(name, "c"));
    let batch = vec![Message::new(&PLAIN, &[1; 2_000]); 10];
    for id in &busy {
        cluster.subscribe(id);
    }
    for round in 0..150 {
        let id = &busy[round % 2];
        cluster.store_all(id.role.as_str(), &batch);
        cluster.finish(id, batch.len());
        if round == 20 {
            cluster.run_for(1_000);
            assert_eq!(cluster.positions("held").len(), 7, "there is room");
        }
    }
    cluster.restart_all();
    assert_eq!(cluster.positions("held"), [2, 4, 5, 6, 7]);
    assert_eq!(cluster.positions("unread"), [1]);
    for name in ["a", "b"] {
        let positions = cluster.positions(name);
        assert!(positions.len() > 100, "{positions:?}");
        assert!(positions.iter().copied().eq(positions[0]..=750));
    }
    let status = cluster.status(0).unwrap();
    assert!(status.room_bytes > BYTES_MAX / 2, "{status:?}");

    // A backlog takes all the room of the history.
    let mut batches = 0;
    while cluster.stores_soon("unread", &batch) {
        batches += 1;
    }
    assert!(batches > 35, "{batches}");
    assert!(cluster.positions("a").is_empty());
    assert_eq!(cluster.try_store("unread", &batch), Reply::Full);
}

#[test]
fn a_large_message_evicts_history_only_if_it_can_fit() {
    let mut cluster = Cluster::founded(1, BYTES_MAX, 1);
    let id = consumer("a", "b");
    cluster.subscribe(&id);
    for _ in 0..45 {
        cluster.store("a", &[1; 10_000]);
        cluster.finish(&id, 1);
    }
    let too_large = [Message::new(&PLAIN, &vec![1; 1_000_000])];
    assert!(!cluster.stores_soon("large", &too_large));
    assert_eq!(cluster.positions("a").len(), 45);
    cluster.store("large", &vec![1; 600_000]);
}

#[test]
fn results_that_nobody_has_fetched_go_last() {
    let mut cluster = Cluster::founded(3, BYTES_MAX, 1);
    let unfetched = cluster.run_job(&JOB, 10_000);
    // A look at the status fetches nothing.
    cluster.ask(Query::Job(role("jobs"), unfetched, None));
    let fetched = cluster.run_job(&JOB, 10_000);
    cluster.fetch(fetched);
    cluster.run_for(11_000);
    cluster.restart_all();
    for _ in 0..200 {
        let position = cluster.run_job(&JOB, 10_000);
        assert_eq!(cluster.fetch(position), Some(10_000));
    }
    assert_eq!(cluster.fetch(fetched), None);
    assert_eq!(cluster.fetch(unfetched), Some(10_000));

    let all = Vec::from_iter((0..200).map(|_| cluster.run_job(&JOB, 10_000)));
    assert_eq!(cluster.fetch(all[0]), None);
    for position in &all[150..] {
        assert_eq!(cluster.fetch(*position), Some(10_000));
    }
}

#[test]
fn old_results_that_nobody_fetches_leave_room_for_new_history() {
    let mut cluster = Cluster::founded(3, BYTES_MAX, 1);
    let id = consumer("orders", "billing");
    cluster.subscribe(&id);
    let order = [Message::new(&PLAIN, &[1; 100])];
    for round in 0..200 {
        cluster.run_job(&JOB, 10_000);
        if round >= 100 {
            cluster.store_all("orders", &order);
            cluster.finish(&id, 1);
        }
    }
    cluster.run_for(1_000);
    assert_eq!(cluster.positions("orders"), Vec::from_iter(1..=100));
}

#[test]
fn history_yields_to_the_limit_of_its_role() {
    let mut cluster = Cluster::founded(1, BYTES_MAX, 1);
    let id = consumer("a", "b");
    let message = [Message::new(&PLAIN, &[1; 1_000])];
    cluster.subscribe(&id);
    for _ in 0..200 {
        cluster.store_all("a", &message);
        cluster.finish(&id, 1);
    }
    let bytes = message[0].as_bytes().len() as u64;
    cluster.ask(Query::Limit(role("a"), Some(3 * bytes)));
    cluster.run_for(1_000);
    assert_eq!(cluster.positions("a"), [198, 199, 200]);
    for first in 199..=201 {
        cluster.store_all("a", &message);
        assert_eq!(cluster.positions("a"), [first, first + 1, first + 2]);
    }
    let refused = stored_reply(vec![Stored::Refused(Limit::Bytes)]);
    assert_eq!(cluster.try_store("a", &message), refused);
}

#[test]
fn history_yields_to_the_limits_of_any_keeper_but_not_to_the_other_work_of_one() {
    const LIMIT: u64 = 256 << 10;
    let mut cluster = Cluster::founded(3, 16 << 20, 1);
    cluster.states = None;
    let follower = (cluster.await_leader() + 1) % 3;
    let id = consumer("a", "b");
    cluster.subscribe(&id);
    cluster.nodes[follower].memory = Some((LIMIT, LIMIT));
    let batch = vec![Message::new(&PLAIN, b""); 100];
    // Twice what the follower's memory holds.
    for _ in 0..160 {
        cluster.store_all("a", &batch);
        cluster.finish(&id, batch.len());
    }
    cluster.run_for(1_000);
    let stored = cluster.roles()[0].messages;
    assert!((2_000..4_096).contains(&stored), "{stored}");
    cluster.nodes[follower].memory = Some((1_000, LIMIT));
    cluster.run_for(2_000);
    assert_eq!(cluster.roles()[0].messages, stored);
}

#[test]
fn an_id_finds_its_job_for_as_long_as_that_has_a_record() {
    let mut cluster = Cluster::founded(1, BYTES_MAX, 1);
    cluster.run_job(&Properties { id: "old", ..JOB }, 1);
    cluster.ask(freeing_query(cluster.now_ms, "jobs", "freed"));
    cluster.finish(&consumer("jobs", "default"), 1);
    cluster.rest_for(2 * DAY_MS);
    for is_evicted in [false, true] {
        assert_eq!(cluster.positions("jobs").is_empty(), is_evicted);
        for id in ["old", "freed"] {
            assert_eq!(cluster.phase_of(id), Some(JobPhase::Done), "{id}");
        }
        // Only the results outlast this.
        cluster.churn();
        cluster.restart_all();
    }
    // Neither id stops a new job, which it then finds.
    let reply = cluster.ask(freeing_query(cluster.now_ms, "jobs", "freed"));
    assert_eq!(reply, stored_reply(vec![Stored::At(3..4)]));
    assert_eq!(cluster.phase_of("freed"), Some(JobPhase::Waiting));
    cluster.ask(purge_query("jobs", 1..2));
    assert_eq!(cluster.phase_of("old"), None);
}
