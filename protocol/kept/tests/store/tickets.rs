//! A ticket names one job for ever, and an id for as long as its sender wants.

use rolecast_kept::simulated::SimDisk;
use rolecast_kept::{Outcome, Query, Reply, Stored};

use crate::cluster::Cluster;
use crate::script::{consumer, freeing_query, purge_query, role};

const BYTES_MAX: u64 = 4 << 20;

impl Cluster {
    fn submit(&mut self, id: &str) -> Stored {
        self.run_for(5);
        match self.ask(freeing_query(self.now_ms, "jobs", id)) {
            Reply::Stored(mut all, _) => all.remove(0),
            other => panic!("not stored: {other:?}"),
        }
    }

    fn outcome_of(&mut self, position: u64, stored_ms: Option<u64>) -> Reply {
        self.ask(Query::Outcome {
            role: role("jobs"),
            position,
            stored_ms,
            is_job: true,
            wait_ms: 0,
        })
    }
}

#[test]
fn after_a_restore_a_ticket_does_not_name_the_job_that_has_taken_its_position() {
    for is_snapshot in [true, false] {
        let mut cluster = Cluster::founded(1, BYTES_MAX, 1);
        cluster.states = None;
        cluster.submit("kept");
        let kept = cluster.ticket_times[0];
        let backup = SimDisk::new(1);
        cluster.back_up(&backup, |_| {}).unwrap();
        let snapshot = cluster.images().remove(0);
        assert_eq!(cluster.submit("lost"), Stored::At(2..3));
        let lost = cluster.ticket_times[0];
        if is_snapshot {
            cluster.replace_disk(0, snapshot);
        } else {
            cluster.restore(&backup);
        }
        let Stored::At(positions) = cluster.submit("another customer's") else {
            panic!("its id is new");
        };
        let other = cluster.ticket_times[0];

        let unknown = Reply::Outcome(Outcome::Unknown);
        assert_eq!(cluster.outcome_of(2, lost), unknown);
        assert_eq!(cluster.ask(Query::Job(role("jobs"), 2, lost)), unknown);
        cluster.finish(&consumer("jobs", "default"), 2);
        cluster.restart_all();
        assert_eq!(cluster.outcome_of(2, lost), unknown);
        for (position, time) in [(1, kept), (positions.start, other), (positions.start, None)] {
            let outcome = cluster.outcome_of(position, time);
            assert!(matches!(outcome, Reply::Outcome(Outcome::Taken(Some(_)))));
        }
    }
}

#[test]
fn a_job_frees_its_id_however_it_ends() {
    use rolecast_queue::Outcome::{Done, Failed, Rejected};

    let mut cluster = Cluster::founded(3, BYTES_MAX, 1);
    let jobs = consumer("jobs", "default");
    for (position, end) in (1..).zip([Done("".into()), Rejected("no".into())]) {
        assert_eq!(cluster.submit("id"), Stored::At(position..position + 1));
        cluster.work(&jobs, 1, &Failed("not yet".into()));
        cluster.restart_all();
        assert_eq!(cluster.submit("id"), Stored::Duplicate(position));
        cluster.work(&jobs, 1, &end);
    }
    assert_eq!(cluster.submit("id"), Stored::At(3..4));
    cluster.ask(purge_query("jobs", 3..4));
    assert_eq!(cluster.submit("id"), Stored::At(4..5));
}
