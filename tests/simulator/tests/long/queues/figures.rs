//! The order, the rate and the figures of a queue while its workers come and go.

use rolecast_sim::secs;

use crate::check;

#[test]
fn jobs_without_a_worker_are_shown_everywhere_and_keep_their_order() {
    check(|sim| async move {
        let nodes = sim.start(4).await;
        sim.meet(&nodes).await;
        let mut old = nodes[0].worker("pay").await.unwrap();
        let _first = nodes[1].queue("pay").submit("first").later().await;
        old.next().await.unwrap().done("paid").await.unwrap();
        sim.until(secs(5), async || nodes[3].queues().await[0].done_total == 1)
            .await;
        drop(old);
        let began = sim.now();
        for (client, name) in [(2, "a"), (1, "b"), (2, "c"), (0, "d")] {
            nodes[client]
                .queue("pay")
                .submit(name)
                .later()
                .await
                .unwrap();
            sim.sleep(secs(1)).await;
        }
        for client in &nodes[1..3] {
            let job = client.queue("pay").job("monday").parts(2);
            tokio::spawn(async move { job.submit_all(|| ["e"]).await });
        }
        sim.sleep(secs(3)).await;
        for node in &nodes {
            let queue = &node.queues().await[0];
            assert_eq!((queue.waiting, queue.workers.len()), (5, 0), "{queue:?}");
            assert!(queue.oldest >= secs(7), "{queue:?}");
        }

        let late = sim.builder().start().await.unwrap();
        let mut new = late.worker("pay").await.unwrap();
        for name in ["a", "b", "c", "d"] {
            let job = new.next().await.unwrap();
            assert_eq!(job.payload(), name);
            sim.sleep(secs(2)).await;
            let queue = &nodes[3].queues().await[0];
            let waited = sim.now() - began;
            assert!(
                queue.oldest + secs(5) >= waited,
                "{queue:?} after {waited:?}"
            );
            job.done("paid").await.unwrap();
        }
        sim.sleep(secs(1)).await;
        let queue = &nodes[3].queues().await[0];
        assert_eq!((queue.done, queue.done_total), (4, 5));
    });
}

#[test]
fn the_lowest_rate_holds_for_all_workers() {
    check(|sim| async move {
        let nodes = sim.start(3).await;
        sim.meet(&nodes).await;
        let slow = nodes[0]
            .worker("mail")
            .rate_per(30, secs(60))
            .await
            .unwrap();
        let fast = nodes[1].worker("mail").at_once(10).await.unwrap();
        for mut jobs in [slow, fast] {
            tokio::spawn(async move {
                while let Some(job) = jobs.next().await {
                    job.done("sent").await.unwrap();
                }
            });
        }
        sim.sleep(secs(2)).await;
        let began = sim.now();
        let mut letters = Vec::new();
        for _ in 0..6 {
            letters.push(nodes[2].queue("mail").submit("").later().await.unwrap());
        }
        for letter in letters {
            letter.result().await.unwrap();
        }
        let took = (sim.now() - began).as_secs_f64();
        assert!((9.9..10.5).contains(&took), "{took}");
    });
}

#[test]
fn a_client_that_reuses_a_slot_keeps_no_other_client_out() {
    check(|sim| async move {
        let nodes = sim.start(2).await;
        sim.meet(&nodes).await;
        // With the worker on the client's node, the network does not decide whether jobs are short.
        let mut jobs = nodes[0].worker("mail").await.unwrap();
        let clock = sim.clone();
        tokio::spawn(async move {
            while let Some(job) = jobs.next().await {
                clock.sleep(secs(1) / 500).await;
                job.done("sent").await.unwrap();
            }
        });
        let busy = nodes[0].queue("mail");
        tokio::spawn(async move { while busy.submit("").await.is_ok() {} });
        sim.sleep(secs(5)).await;
        let began = sim.now();
        nodes[1].queue("mail").submit("").await.unwrap();
        let took = sim.now() - began;
        assert!(took < secs(1), "{took:?}");
    });
}
