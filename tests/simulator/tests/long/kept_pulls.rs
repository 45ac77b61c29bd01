//! What the pull of kept jobs promises: batches, short prefetching, and no pause for other nodes' crashes.

use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::try_join_all;
use rolecast::Node;
use rolecast_sim::secs;
use rolecast_simulator::models::keepers::{await_leader, start};
use tokio::time::{Instant, sleep, timeout};

use crate::check;

const MS: Duration = Duration::from_millis(1);

async fn submit_all(client: &Node, payloads: impl Iterator<Item = String>) {
    let submit = |payload| client.queue("jobs").submit(payload).until_taken();
    try_join_all(payloads.map(submit)).await.unwrap();
}

#[test]
fn a_backlog_arrives_in_chunks() {
    check(|sim| async move {
        let nodes = start(&sim, 1).await;
        submit_all(&nodes[1], (0..64).map(|number| number.to_string())).await;
        let worker = nodes[2].worker("jobs").at_once(64).await.unwrap();
        let chunk = worker.ready_chunks(64).next().await.unwrap();
        assert_eq!(chunk.len(), 64);
    });
}

#[test]
fn a_worker_that_slows_down_returns_what_it_has_prefetched() {
    check(|sim| async move {
        sim.fix_latency(MS / 10);
        let nodes = start(&sim, 1).await;
        // Each job names how many milliseconds it takes.
        let times = (0..2_400).map(|index| if index < 2_000 { "0" } else { "9" });
        submit_all(&nodes[1], times.map(str::to_owned)).await;
        let mut slow = nodes[1].worker("jobs").await.unwrap();
        let mut count = 0;
        while count < 30 {
            let job = slow.next().await.unwrap();
            if job.payload() == "9" {
                sleep(8 * MS).await;
                count += 1;
            }
            job.done("").await.unwrap();
        }
        tokio::spawn(async move {
            while let Some(job) = slow.next().await {
                sleep(8 * MS).await;
                job.done("").await.unwrap();
            }
        });
        let mut quick = nodes[2].worker("jobs").at_once(400).await.unwrap();
        let mut taken = Vec::new();
        while let Ok(job) = timeout(secs(1), quick.next()).await {
            taken.push(job);
        }
        assert!(taken.len() > 330, "{}", taken.len());
    });
}

#[test]
fn a_dead_worker_does_not_use_up_a_last_attempt() {
    check(|sim| async move {
        let nodes = start(&sim, 1).await;
        let mut failing = nodes[0].worker("jobs").await.unwrap();
        let job = nodes[1].queue("jobs").submit("").attempts(2);
        let ticket = job.back_off(MS..MS).until_taken().await.unwrap();
        let first = failing.next().await.unwrap();
        let mut idle = nodes[2].worker("jobs").await.unwrap();
        sim.spawn(2, async move { drop(idle.next().await) });
        sleep(secs(2)).await;
        sim.crash(2);
        first.failed("once").await.unwrap();
        let second = timeout(secs(60), failing.next()).await.unwrap().unwrap();
        second.done("").await.unwrap();
        ticket.result().await.unwrap();
    });
}

#[test]
fn the_crash_of_a_node_without_a_job_pauses_no_queue() {
    check(|sim| async move {
        sim.fix_latency(MS);
        sim.lose_nothing();
        let nodes = start(&sim, 3).await;
        let leader = await_leader(&sim, &nodes[..3]).await;
        // This node dispatches the queue, and its worker never asks for a job.
        let _bystander = nodes[3].worker("jobs").await.unwrap();
        sleep(secs(5)).await;
        let mut worker = nodes[4].worker("jobs").await.unwrap();
        let queue = nodes[4].queue("jobs");
        let mut longest = Duration::ZERO;
        for number in 0..300 {
            match number {
                20 => sim.crash(3),
                160 => sim.crash((leader + 1) % 3),
                _ => {}
            }
            let began = Instant::now();
            let job = queue.submit("").keep(secs(60)).group("one");
            let work = async { worker.next().await.unwrap().done("").await.unwrap() };
            let (result, ()) = tokio::join!(biased; job, work);
            result.unwrap();
            if number >= 20 {
                longest = longest.max(began.elapsed());
            }
            sleep(100 * MS).await;
        }
        assert!(longest < 100 * MS, "{longest:?}");
    });
}
