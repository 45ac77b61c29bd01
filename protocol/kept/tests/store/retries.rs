//! How often a message is tried by default.

use rolecast_kept::Query;
use rolecast_queue::Outcome;

use crate::cluster::Cluster;
use crate::script::consumer;

#[test]
fn failures_leave_three_crashes_and_the_next_leader_knows_of_them() {
    let mut cluster = Cluster::founded(3, 1 << 20, 1);
    let id = consumer("a", "b");
    cluster.subscribe(&id);
    cluster.store("a", b"job");
    let attempt = |cluster: &mut Cluster, outcome: Outcome| {
        cluster.ask(Query::RetryNow(id.clone()));
        cluster.work(&id, 1, &outcome);
        cluster.consumer_of("a").dead
    };
    let failed = || Outcome::Failed("the server is down".to_owned());
    let crashed = || Outcome::Crashed("killed".to_owned());
    for _ in 0..2 {
        for _ in 0..2 {
            assert_eq!(attempt(&mut cluster, crashed()), 0);
            for _ in 0..5 {
                assert_eq!(attempt(&mut cluster, failed()), 0);
            }
            cluster.churn();
            cluster.restart_all();
        }
        assert_eq!(attempt(&mut cluster, crashed()), 1);
        // A dead letter that is requeued starts over.
        cluster.ask(Query::Revive {
            role: id.role.clone(),
            consumer: None,
            positions: 0..u64::MAX,
        });
    }
}
