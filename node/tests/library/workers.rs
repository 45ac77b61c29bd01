//! Several workers for one queue in one node.

use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::{join_all, try_join_all};
use rolecast::internal::JobExt as _;
use rolecast::{Job, Node, Worker};
use rolecast_test_support::within;
use tokio::time::{interval, sleep};

use crate::kept::one_keeper;
use crate::mesh::mesh;

const DAY: Duration = Duration::from_secs(24 * 3600);
const SOON: std::ops::Range<Duration> = Duration::ZERO..Duration::from_millis(1);

async fn take(worker: &mut Worker, count: usize) -> Vec<Job> {
    worker.take(count).collect().await
}

/// Submits a job, and resolves to the number of its attempts.
fn submit(node: &Node, is_kept: bool, attempts: u32) -> tokio::task::JoinHandle<u32> {
    let job = node.queue("q").submit("job");
    let job = job.attempts(attempts).back_off(SOON);
    tokio::spawn(async move {
        if is_kept {
            job.keep(DAY).await.unwrap().attempts
        } else {
            job.await.unwrap().attempts
        }
    })
}

#[tokio::test]
async fn workers_of_one_node_run_side_by_side_and_end_one_by_one() {
    within(async {
        let mesh = mesh(2).await;
        let mut first = mesh[1].worker("q").await.unwrap();
        let mut second = mesh[1].worker("q").await.unwrap();
        let results = [(); 2].map(|()| submit(&mesh[0], false, 1));
        for job in [first.next().await, second.next().await] {
            job.unwrap().done("").await.unwrap();
        }
        assert_eq!(try_join_all(results).await.unwrap(), [1, 1]);
        drop(first);
        let result = submit(&mesh[0], false, 1);
        second.next().await.unwrap().done("").await.unwrap();
        assert_eq!(result.await.unwrap(), 1);

        drop(second);
        let mut third = mesh[1].worker("q").await.unwrap();
        let result = submit(&mesh[0], false, 1);
        third.next().await.unwrap().done("").await.unwrap();
        assert_eq!(result.await.unwrap(), 1);
    })
    .await;
}

#[tokio::test]
async fn a_broken_worker_uses_up_no_job_beside_a_healthy_one() {
    for is_kept in [false, true] {
        within(async {
            let (node, _directory) = one_keeper().await;
            let mut broken = node.worker("q").at_once(8).await.unwrap();
            let mut healthy = node.worker("q").await.unwrap();
            let broken = tokio::spawn(async move {
                while let Some(job) = broken.next().await {
                    let _ = job.failed("the disk is full").await;
                }
            });
            let healthy = tokio::spawn(async move {
                while let Some(job) = healthy.next().await {
                    sleep(Duration::from_millis(10)).await;
                    let _ = job.done("").await;
                }
            });
            let results = (0..12).map(|_| submit(&node, is_kept, 3));
            let attempts = try_join_all(results).await.unwrap();
            assert!(attempts.iter().any(|count| *count > 1), "{attempts:?}");
            broken.abort();
            healthy.abort();
        })
        .await;
    }
}

#[tokio::test]
async fn the_jobs_of_a_dead_worker_are_retried_side_by_side() {
    for is_kept in [false, true] {
        within(async {
            let (node, _directory) = one_keeper().await;
            let mut dying = node.worker("q").at_once(3).await.unwrap();
            let results = [(); 3].map(|()| submit(&node, is_kept, 3));
            let jobs = take(&mut dying, 3).await;
            let mut heir = node.worker("q").at_once(3).await.unwrap();
            drop(dying);
            join_all(jobs.into_iter().map(|job| job.crashed("killed"))).await;
            // None is finished before all have begun, as if they waited for each other.
            let jobs = take(&mut heir, 3).await;
            join_all(jobs.into_iter().map(|job| job.done(""))).await;
            assert_eq!(try_join_all(results).await.unwrap(), [2; 3]);
        })
        .await;
    }
}

#[tokio::test]
async fn a_worker_in_a_busy_select_loop_gets_its_jobs() {
    within(async {
        let mesh = mesh(2).await;
        let mut worker = mesh[1].worker("q").await.unwrap();
        let working = tokio::spawn(async move {
            let mut ticks = interval(Duration::from_millis(50));
            loop {
                tokio::select! {
                    biased;
                    job = worker.next() => job.unwrap().done("").await.unwrap(),
                    _ = ticks.tick() => sleep(Duration::from_millis(50)).await,
                }
            }
        });
        for _ in 0..3 {
            mesh[0].queue("q").submit("").await.unwrap();
        }
        working.abort();
    })
    .await;
}

#[tokio::test]
async fn kept_messages_are_a_stream() {
    within(async {
        let (node, _directory) = one_keeper().await;
        node.kept("log").consumer("absent").await.unwrap();
        for text in ["a", "b"] {
            let log = node.channel("log").keep(DAY);
            log.multicast(text).await.unwrap();
        }
        let messages = node.kept("log").read(0);
        let payloads = messages.map(|message| message.unwrap().payload);
        assert_eq!(payloads.collect::<Vec<_>>().await, ["a", "b"]);
        let errors = node.kept("no name").read(0).take(2);
        assert_eq!(errors.count().await, 1);
    })
    .await;
}
