//! Jobs that one client submits and one worker does.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rolecast::{JobError, JobResult, LinkState, Node, NodeId};
use rolecast_membership::DISPATCHER_PREFIX;
use rolecast_sim::{Sim, secs};

use crate::check;

/// How often each job was done.
type Log = Arc<Mutex<BTreeMap<String, u32>>>;

/// What a test says of a job that had more attempts than its client allowed, or knows of.
const TOO_OFTEN: &str = "was tried too often";

/// A program that works on jobs, each of which takes some time, two at once.
fn work(sim: &Sim, place: usize, node: Node, log: &Log) {
    let log = Arc::clone(log);
    let here = sim.clone();
    sim.spawn(place, async move {
        let mut jobs = node.worker("resize").at_once(2).await.expect("it is free");
        while let Some(job) = jobs.next().await {
            let log = Arc::clone(&log);
            let sim = here.clone();
            here.spawn(place, async move {
                let name = String::from_utf8_lossy(job.payload()).into_owned();
                sim.sleep(Duration::from_millis(sim.below(800) as u64))
                    .await;
                *log.lock().unwrap().entry(name.clone()).or_default() += 1;
                // Its client may have gone.
                let _ = job.done(format!("small {name}")).await;
            });
        }
    });
}

#[test]
fn every_job_has_one_end_whatever_breaks() {
    check(break_workers);
}

/// Workers crash, pause and are cut off while jobs come.
async fn break_workers(sim: Sim) {
    let mut nodes = sim.start(6).await;
    sim.meet(&nodes).await;
    let log = Log::default();
    for (place, node) in nodes.iter().enumerate().take(3) {
        work(&sim, place, node.clone(), &log);
    }
    let ends: Arc<Mutex<BTreeMap<String, Result<u32, JobError>>>> = Arc::default();
    let count = 60;
    for number in 0..count {
        let name = format!("photo {number}");
        let ends = Arc::clone(&ends);
        // The last node never fails, and neither do its clients.
        let client = nodes[5].queue("resize");
        let sim = sim.clone();
        let at = sim.below(20_000) as u64;
        let attempts = if number % 3 == 0 { 1 } else { 50 };
        tokio::spawn(async move {
            sim.sleep(Duration::from_millis(at)).await;
            let end = client.submit(name.clone()).attempts(attempts).await;
            if let Err(JobError::WorkerLost { attempts: made, .. })
            | Ok(JobResult { attempts: made, .. }) = &end
            {
                assert!(*made <= attempts, "{name} {TOO_OFTEN}: {made} attempts");
            }
            let end = end.map(|result| {
                assert_eq!(result.payload, format!("small {name}"));
                result.attempts
            });
            ends.lock().unwrap().insert(name, end);
        });
    }
    for _ in 0..5 {
        let place = sim.below(3);
        match sim.below(3) {
            0 => {
                sim.crash(place);
                sim.sleep(Duration::from_millis(sim.below(3_000) as u64))
                    .await;
                nodes[place] = sim.builder_at(place).start().await.unwrap();
                work(&sim, place, nodes[place].clone(), &log);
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
    sim.until(secs(90), async || ends.lock().unwrap().len() == count)
        .await;
    let truth = log.lock().unwrap();
    for (name, end) in ends.lock().unwrap().iter() {
        let done = truth.get(name).copied().unwrap_or(0);
        match end {
            Ok(attempts) => {
                assert!(done >= 1, "{name} has a result, and was never done");
                assert!(done <= *attempts, "{name} {TOO_OFTEN}: done {done} times");
            }
            Err(JobError::WorkerLost { attempts: 1, .. }) => {
                assert!(done <= 1, "{name} {TOO_OFTEN}");
            }
            Err(error) => panic!("{name}: {error}"),
        }
    }
}

/// Two halves start apart, so each chooses a dispatcher, and they meet while jobs wait and run in both.
#[test]
fn a_job_runs_at_one_place_though_there_are_two_dispatchers() {
    check(|sim| async move {
        let builders: Vec<_> = (0..6).map(|_| sim.builder()).collect();
        sim.partition([0, 2, 4], [1, 3, 5]);
        let mut nodes = Vec::new();
        for builder in builders {
            nodes.push(builder.start().await.unwrap());
        }
        let log = Log::default();
        for (place, node) in nodes.iter().enumerate().take(4) {
            work(&sim, place, node.clone(), &log);
        }
        let clients = [&nodes[4], &nodes[5]];
        let mut results = Vec::new();
        for number in 0..200 {
            let job = clients[number % 2]
                .queue("resize")
                .submit(format!("{number}"));
            results.push(tokio::spawn(async move { job.await.map(|r| r.attempts) }));
        }
        sim.until(secs(30), async || log.lock().unwrap().len() >= 20)
            .await;
        let one = dispatchers(clients[0]).await;
        let other = dispatchers(clients[1]).await;
        assert!(
            !one.is_empty() && !other.is_empty() && one.is_disjoint(&other),
            "{one:?} and {other:?}"
        );

        sim.heal();
        sim.meet(&nodes).await;
        assert!(
            log.lock().unwrap().len() < 200,
            "jobs are left when the halves meet"
        );
        for result in results {
            assert_eq!(result.await.unwrap(), Ok(1));
        }
        let counts: Vec<u32> = log.lock().unwrap().values().copied().collect();
        assert_eq!(counts, [1; 200]);
        sim.until(secs(30), async || {
            let one = dispatchers(clients[0]).await;
            one.len() == 1 && one == dispatchers(clients[1]).await
        })
        .await;
    });
}

/// The dispatchers of the queue in a node's view.
async fn dispatchers(node: &Node) -> BTreeSet<NodeId> {
    let role = node.channel(format!("{DISPATCHER_PREFIX}resize"));
    role.holders().await.unwrap().into_iter().collect()
}

#[test]
fn a_job_goes_on_elsewhere_as_soon_as_its_worker_is_declared_failed() {
    check(|sim| async move {
        let nodes = sim.start(3).await;
        sim.meet(&nodes).await;
        let mut jobs = nodes[0].worker("resize").await.unwrap();
        let photo = nodes[2]
            .queue("resize")
            .submit("a photo")
            .later()
            .await
            .unwrap();
        let _taken = jobs.next().await.unwrap();
        let mut others = nodes[1].worker("resize").await.unwrap();
        sim.crash(0);
        let again = others.next().await.unwrap();
        assert_eq!(again.attempt(), 2);
        again.done("small").await.unwrap();
        assert_eq!(photo.result().await.unwrap().attempts, 2);
        // A job that kills its workers does not go round for ever.
        let poison = nodes[2].queue("resize").submit("a bomb").attempts(1);
        let poison = poison.later().await.unwrap();
        let _taken = others.next().await.unwrap();
        sim.crash(1);
        assert!(matches!(
            poison.result().await,
            Err(JobError::WorkerLost { attempts: 1, .. })
        ));
    });
}

#[test]
fn a_new_worker_has_work_within_50_ms_and_three_round_trips() {
    check(|sim| async move {
        let nodes = sim.start(5).await;
        sim.meet(&nodes).await;
        let mut first = nodes[0].worker("resize").await.unwrap();
        let mut tickets = Vec::new();
        for _ in 0..20 {
            let photo = nodes[1].queue("resize").submit("a photo");
            tickets.push(photo.later().await.unwrap());
        }
        let _busy = first.next().await.unwrap();
        let mut took = Vec::new();
        let mut busy = Vec::new();
        for node in &nodes[2..] {
            let began = sim.now();
            let mut worker = node.worker("resize").await.unwrap();
            let job = worker.next().await.unwrap();
            took.push(sim.now() - began);
            busy.push((worker, job));
            sim.sleep(secs(1)).await;
        }
        // The seed decides how far apart the nodes are.
        let mut round_trip = Duration::ZERO;
        for node in &nodes {
            for member in node.members().await {
                if let LinkState::Direct { rtt, .. } = member.link {
                    round_trip = round_trip.max(rtt);
                }
            }
        }
        took.sort();
        let limit = Duration::from_millis(50) + 3 * round_trip;
        assert!(took[1] <= limit, "{took:?}, {round_trip:?}");
    });
}

/// A client that is held up sends jobs to a worker that has left meanwhile.
#[test]
fn a_worker_that_drains_loses_no_job() {
    check(|sim| async move {
        let client = sim.start(1).await.remove(0);
        let mut worker = sim.start(1).await.remove(0);
        let mut tickets = Vec::new();
        for round in 0..30 {
            sim.meet([&client, &worker]).await;
            let mut jobs = worker.worker("resize").at_once(4).await.unwrap();
            sim.spawn(1, async move {
                while let Some(job) = jobs.next().await {
                    job.done("small").await.unwrap();
                }
            });
            sim.sleep(secs(2)).await;
            for _ in 0..20 {
                let job = client.queue("resize").submit("a photo").attempts(1);
                tickets.push(job.later().await.unwrap());
            }
            let late = sim.slow(std::time::Duration::from_millis(round * 10));
            sim.sleep(std::time::Duration::from_micros(sim.below(3_000) as u64))
                .await;
            let is_stalled = round % 2 == 0;
            if is_stalled {
                sim.pause(0);
            }
            worker.shutdown().await;
            if is_stalled {
                sim.resume(0);
            }
            sim.mend(late);
            sim.sleep(secs(1)).await;
            worker = sim.restart(1).await;
        }
        let mut jobs = worker.worker("resize").await.unwrap();
        tokio::spawn(async move {
            while let Some(job) = jobs.next().await {
                job.done("small").await.unwrap();
            }
        });
        for ticket in tickets {
            ticket.result().await.unwrap();
        }
    });
}

#[test]
fn a_client_that_withdraws_its_job_and_stops_delays_no_other() {
    check(|sim| async move {
        let nodes = sim.start(3).await;
        sim.meet(&nodes).await;
        let mut jobs = nodes[0].worker("resize").await.unwrap();
        let submit = |client: usize| {
            let job = nodes[client].queue("resize").submit("a photo");
            tokio::spawn(job.into_future())
        };
        let _first = submit(2);
        let running = jobs.next().await.unwrap();

        // An unanswered request keeps the node in the mesh, when it can no longer return a slot.
        let mut inbox = nodes[0].register("slow").await.unwrap();
        nodes[1].wait_for("slow", 1).await.unwrap();
        let _request = tokio::spawn(nodes[1].channel("slow").request("?").into_future());
        let _unanswered = inbox.next().await;
        let withdrawn = submit(1);
        sim.sleep(Duration::from_millis(100)).await;
        let _second = submit(2);
        withdrawn.abort();
        sim.sleep(Duration::from_millis(10)).await;
        let stopping = nodes[1].clone();
        tokio::spawn(async move { stopping.shutdown().await });
        sim.sleep(Duration::from_millis(200)).await;

        running.done("small").await.unwrap();
        let next = tokio::time::timeout(Duration::from_millis(200), jobs.next()).await;
        assert!(next.is_ok(), "the slot has gone to the withdrawn job");
    });
}
