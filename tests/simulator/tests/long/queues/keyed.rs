//! Jobs to which many clients send parts.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rolecast::{Job, JobError, JobResult, KeyedJob, Node};
use rolecast_sim::{Check, Sim, secs};
use rolecast_test_support::effort;

use crate::check;

/// The result that each client of each job has got.
type Ends = Arc<Mutex<BTreeMap<(String, usize), Result<String, JobError>>>>;

/// What a test says of a result with too many or too few parts.
pub(super) const NOT_ONCE: &str = "not every part is there once";

/// Puts the parts of jobs together, many at once: a part's first line counts.
fn merge(sim: &Sim, place: usize, node: Node) {
    let here = sim.clone();
    sim.spawn(place, async move {
        let worker = node.worker("merge").at_once(20);
        let mut jobs = worker.await.expect("it is free");
        while let Some(job) = jobs.next().await {
            let sim = here.clone();
            here.spawn(place, async move {
                if let Some(merged) = read(&sim, &job).await {
                    // Another worker may have the job.
                    let _ = job.done(merged).await;
                }
            });
        }
    });
}

async fn read(sim: &Sim, job: &Job) -> Option<String> {
    let mut merged = Vec::new();
    let mut parts = job.parts();
    while let Some(part) = parts.next().await {
        let part = part.into_bytes().await.ok()?;
        let line = part.split(|byte| *byte == b'\n').next();
        let name = String::from_utf8_lossy(line.unwrap_or_default()).into_owned();
        let (client, number) = name.split_once('.').expect("parts have names");
        let whole = part_of(client.parse().unwrap(), number.parse().unwrap());
        assert!(part == whole, "{name} has {} bytes", part.len());
        merged.push(name);
        sim.sleep(Duration::from_millis(sim.below(200) as u64))
            .await;
    }
    parts.is_complete().then(|| merged.join(","))
}

/// What a client sends: some parts are long.
fn parts_of(client: usize, count: usize) -> Vec<Vec<u8>> {
    (0..count).map(|number| part_of(client, number)).collect()
}

fn part_of(client: usize, number: usize) -> Vec<u8> {
    let name = format!("{client}.{number}\n").into_bytes();
    let long = (number % 2) * 300_000;
    let filled = (0..long).map(|place| (place / 1_000) as u8 | 0x80);
    name.into_iter().chain(filled).collect()
}

/// All parts are there once, and those of each client in their order.
fn assert_complete(merged: &str, counts: &[usize]) {
    let parts: Vec<&str> = merged.split(',').collect();
    assert_eq!(
        parts.len(),
        counts.iter().sum::<usize>(),
        "{NOT_ONCE}: {merged}"
    );
    for (client, count) in counts.iter().enumerate() {
        let own = parts
            .iter()
            .filter_map(|part| part.strip_prefix(&format!("{client}.")));
        let wanted = (0..*count).map(|number| number.to_string());
        assert!(
            own.eq(wanted),
            "{NOT_ONCE}, in its order: client {client} sent {count}: {merged}"
        );
    }
}

#[test]
fn all_parts_of_a_job_come_to_one_worker_whatever_breaks() {
    check(break_workers);
    Check::new().seeds(0..effort(1, 32)).run(|sim| async move {
        let nodes = sim.start(6).await;
        break_workers_of(sim, nodes, Sending::AllAtOnce, 1).await;
    });
}

/// How clients send their parts.
#[derive(Clone, Copy)]
enum Sending {
    AllAtOnce,
    /// One by one, so that they stay in the job when their client is away.
    ByHand,
}

async fn send_by_hand(job: &KeyedJob, parts: &[Vec<u8>]) -> Result<JobResult, JobError> {
    loop {
        let attempt = async {
            for part in parts {
                job.send(part.clone()).await?;
            }
            job.result().await
        };
        match attempt.await {
            Err(JobError::SendAgain { .. } | JobError::Failed { .. }) => {}
            end => return end,
        }
    }
}

/// The dispatcher is then the owner of a unique role.
#[test]
fn all_parts_of_a_job_come_to_one_worker_with_electors_too() {
    Check::new().seeds(0..effort(1, 8)).run(|sim| async move {
        let mut nodes = sim.start(3).await;
        for seat in 1..=3 {
            let elector = sim.builder().elector(seat, 3).start();
            nodes.push(elector.await.unwrap());
        }
        break_workers_of(sim, nodes, Sending::AllAtOnce, 1).await;
    });
}

async fn break_workers(sim: Sim) {
    let nodes = sim.start(6).await;
    break_workers_of(sim, nodes, Sending::ByHand, 1).await;
}

/// Breaks workers with three times the usual jobs and faults, so that a client is more likely to lose two runs in a row.
pub(crate) async fn break_workers_often(sim: Sim) {
    let nodes = sim.start(6).await;
    break_workers_of(sim, nodes, Sending::ByHand, 3).await;
}

/// The first three nodes work and the others are clients: workers crash, and workers and clients pause and are cut off while parts come.
async fn break_workers_of(sim: Sim, mut nodes: Vec<Node>, sending: Sending, scale: usize) {
    sim.meet(&nodes).await;
    for (place, node) in nodes.iter().enumerate().take(3) {
        merge(&sim, place, node.clone());
    }
    let ends = Ends::default();
    let jobs = 8 * scale;
    let mut counts = BTreeMap::new();
    for number in 0..jobs {
        let key = format!("day {number}");
        let each: Vec<usize> = (0..3).map(|_| 1 + sim.below(3)).collect();
        for (client, count) in each.iter().copied().enumerate() {
            let job = nodes[3 + client].queue("merge").job(key.clone());
            let job = job.parts(each.iter().sum::<usize>() as u64).attempts(100);
            let sim = sim.clone();
            let key = key.clone();
            let ends = Arc::clone(&ends);
            let at = sim.below(15_000 * scale) as u64;
            tokio::spawn(async move {
                sim.sleep(Duration::from_millis(at)).await;
                let end = match sending {
                    Sending::AllAtOnce => job.submit_all(|| parts_of(client, count)).await,
                    Sending::ByHand => send_by_hand(&job, &parts_of(client, count)).await,
                };
                let end = end.map(|end| String::from_utf8(end.payload.into()).unwrap());
                ends.lock().unwrap().insert((key, client), end);
            });
        }
        counts.insert(key, each);
    }
    for _ in 0..4 * scale {
        let place = sim.below(6);
        match sim.below(3) {
            0 if place < 3 => {
                sim.crash(place);
                sim.sleep(Duration::from_millis(sim.below(3_000) as u64))
                    .await;
                nodes[place] = sim.builder_at(place).start().await.unwrap();
                merge(&sim, place, nodes[place].clone());
            }
            1 => {
                sim.pause(place);
                sim.sleep(Duration::from_millis(sim.below(6_000) as u64))
                    .await;
                sim.resume(place);
            }
            _ => {
                sim.isolate(place);
                sim.sleep(Duration::from_millis(sim.below(8_000) as u64))
                    .await;
                sim.heal();
            }
        }
    }
    // A worker may die while it hands out a result: a client that has not got it is told so, or sends again and waits for the others.
    sim.until(secs(120), async || {
        let ends = ends.lock().unwrap();
        counts.keys().all(|key| {
            let end = |client| ends.get(&(key.clone(), client));
            let ended: Vec<_> = (0..3).filter_map(end).collect();
            ended.len() == 3 || ended.iter().any(|end| end.is_ok())
        })
    })
    .await;
    for ((key, client), end) in ends.lock().unwrap().iter() {
        match end {
            Ok(merged) => assert_complete(merged, &counts[key]),
            Err(JobError::Missed { .. }) => {}
            Err(error) => panic!("{key}, client {client}: {error}"),
        }
    }
}

#[test]
fn a_client_that_has_missed_the_end_gets_an_error_also_after_the_dispatchers_crash() {
    rolecast_sim::Check::new()
        .seeds(0..2)
        .within(secs(900))
        .run(|sim| async move {
            let nodes = sim.start(3).await;
            sim.meet(&nodes).await;
            let mut jobs = nodes[0].worker("merge").await.unwrap();
            let [reached, missed] = [1, 2].map(|place| {
                let job = nodes[place].queue("merge").job("day").parts(2);
                tokio::spawn(async move { job.submit_all(|| ["part"]).await })
            });
            let read_all = async |job: &rolecast::Job| {
                let mut parts = job.parts();
                while let Some(part) = parts.next().await {
                    part.into_bytes().await.unwrap();
                }
            };
            let job = jobs.next().await.unwrap();
            read_all(&job).await;
            sim.isolate(2);
            job.done("merged").await.unwrap();
            reached.await.unwrap().unwrap();
            sim.crash(0);
            sim.heal();
            let mut jobs = nodes[1].worker("merge").await.unwrap();
            let again = jobs.next().await.unwrap();
            tokio::time::timeout(secs(310), read_all(&again))
                .await
                .unwrap();
            let error = missed.await.unwrap().unwrap_err();
            assert!(error.to_string().contains("ended before"), "{error}");
        });
}

#[test]
fn a_key_names_the_next_job_once_one_has_ended() {
    check(|sim| async move {
        let nodes = sim.start(4).await;
        sim.meet(&nodes).await;
        merge(&sim, 0, nodes[0].clone());
        merge(&sim, 1, nodes[1].clone());
        for round in 1..5 {
            let send = |client: usize| {
                let job = nodes[2 + client].queue("merge").job("today").parts(2);
                async move { job.submit_all(|| parts_of(client, 1)).await }
            };
            let (one, other) = tokio::join!(send(0), send(1));
            let one = one.unwrap();
            let other = other.unwrap();
            assert_eq!(one.payload, other.payload, "round {round}");
            assert_complete(std::str::from_utf8(&one.payload).unwrap(), &[1, 1]);
        }
    });
}

#[test]
fn a_job_that_fails_before_its_parts_are_read_uses_up_its_attempts() {
    check(|sim| async move {
        let nodes = sim.start(3).await;
        sim.meet(&nodes).await;
        let mut jobs = nodes[0].worker("merge").await.unwrap();
        let clock = sim.clone();
        tokio::spawn(async move {
            while let Some(job) = jobs.next().await {
                clock.sleep(secs(1)).await;
                job.failed("the database is down").await.unwrap();
            }
        });
        let send = |client: usize| {
            let job = nodes[1 + client].queue("merge").job("today").parts(2);
            let job = job.attempts(3).timeout(secs(60));
            async move { job.submit_all(|| parts_of(client, 1)).await }
        };
        let (one, other) = tokio::join!(send(0), send(1));
        for end in [one, other] {
            let has_failed = matches!(end, Err(JobError::Failed { attempts: 3, .. }));
            assert!(has_failed, "{end:?}");
        }
    });
}

#[test]
fn a_job_that_is_done_before_a_part_is_read_runs_once_and_says_why_it_has_no_result() {
    check(|sim| async move {
        let nodes = sim.start(2).await;
        sim.meet(&nodes).await;
        let mut jobs = nodes[0].worker("merge").await.unwrap();
        let job = nodes[1].queue("merge").job("today").parts(1);
        let job = job.timeout(secs(60));
        let (end, ()) = tokio::join!(job.submit_all(|| parts_of(0, 1)), async {
            let job = jobs.next().await.unwrap();
            sim.sleep(secs(5)).await;
            job.done("from the cache").await.unwrap();
        });
        let error = end.unwrap_err().to_string();
        assert!(error.contains("without reading a part"), "{error}");
    });
}
