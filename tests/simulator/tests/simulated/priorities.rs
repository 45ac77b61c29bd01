//! The order in which waiting jobs begin.

use std::time::Duration;

use crate::check;

#[test]
fn the_most_urgent_job_is_next_and_then_the_oldest() {
    check(|sim| async move {
        let mesh = sim.start(3).await;
        let mut tickets = Vec::new();
        for (client, name, priority) in [
            (1, "a", 0),
            (2, "b", 5),
            (1, "c", 5),
            (2, "d", 0),
            (1, "e", 9),
        ] {
            let job = mesh[client].queue("resize").submit(name).priority(priority);
            tickets.push(job.later().await.expect("it waits"));
            // The dispatcher learns a job's age from its client, less the delay of that query.
            tokio::time::sleep(Duration::from_millis(250)).await;
        }
        // The first job is that of the client whose query comes first.
        let mut jobs = mesh[0].worker("resize").await.expect("it is free");
        let first = jobs.next().await.expect("the node is up");
        while mesh[0]
            .queues()
            .await
            .first()
            .is_none_or(|queue| queue.waiting < 4)
        {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        let mut expected = vec!["e", "b", "c", "a", "d"];
        expected.retain(|name| first.payload() != name);
        first.done("small").await.expect("its client waits");
        for name in expected {
            let job = jobs.next().await.expect("the node is up");
            assert_eq!(job.payload(), name);
            job.done("small").await.expect("its client waits");
        }
        for ticket in tickets {
            assert_eq!(ticket.result().await.expect("it is done").payload, "small");
        }
    });
}
