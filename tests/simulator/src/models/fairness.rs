//! Workers take a backlog, and give many of its jobs back. No job is overtaken by more than a few later ones of its priority.
//!
//! A kept job that comes back takes a commit, during which each slot may begin another job.

use std::sync::{Arc, Mutex};

use rolecast::{Job, Node};
use rolecast_sim::{Sim, millis, secs};
use tokio::time::sleep;

use super::keepers;

const QUEUE: &str = "jobs";
const JOBS: usize = 60;

/// The number and the priority of each job that a worker has got, in that order.
type Takes = Arc<Mutex<Vec<(usize, u8)>>>;

pub(super) async fn run(sim: Sim) {
    let seats = [1, 3][sim.below(2)];
    let nodes = keepers::start(&sim, seats).await;
    let is_kept = sim.seed() % 4 != 3;
    let has_priorities = sim.below(3) == 0;
    let queue = nodes[seats].queue(QUEUE);
    let mut results = Vec::new();
    for number in 0..JOBS {
        let priority = u8::from(has_priorities && sim.below(4) == 0);
        let job = queue
            .submit(vec![number as u8, priority])
            .priority(priority);
        if is_kept {
            let ticket = job.keep(secs(3_600)).later().await.unwrap();
            results.push(tokio::spawn(async move { ticket.result().await.is_ok() }));
        } else {
            let ticket = job.later().await.unwrap();
            results.push(tokio::spawn(async move { ticket.result().await.is_ok() }));
        }
    }

    let takes = Takes::default();
    let mut slots = 0;
    for (place, node) in nodes.iter().enumerate().skip(seats).take(1 + sim.below(2)) {
        let at_once = 1 + sim.below(2);
        slots += at_once;
        let worker = work(sim.clone(), node.clone(), place, at_once, takes.clone());
        sim.spawn(place, worker);
    }
    for result in results {
        assert!(result.await.unwrap(), "a job has failed");
    }
    check(&takes.lock().unwrap(), slots);
}

async fn work(sim: Sim, node: Node, place: usize, at_once: usize, takes: Takes) {
    let mut jobs = node.worker(QUEUE).at_once(at_once as u32).await.unwrap();
    while let Some(job) = jobs.next().await {
        let take = (job.payload()[0].into(), job.payload()[1]);
        takes.lock().unwrap().push(take);
        sim.spawn(place, attempt(job, 200 + sim.below(200), sim.below(3) == 0));
    }
}

async fn attempt(job: Job, length_ms: usize, gives_back: bool) {
    sleep(millis(length_ms as u64)).await;
    if gives_back {
        job.give_back();
    } else {
        job.done("").await.unwrap();
    }
}

/// While one slot holds a job, each other slot begins at most two.
fn check(takes: &[(usize, u8)], slots: usize) {
    let overtaking_max = 3 * slots;
    for (index, &(number, priority)) in takes.iter().enumerate() {
        let since_last_take = takes[..index].iter().rev();
        let since_last_take = since_last_take.take_while(|(other, _)| *other != number);
        let overtaking = since_last_take.filter(|other| other.0 > number && other.1 == priority);
        assert!(
            overtaking.count() <= overtaking_max,
            "job {number} is overtaken by more than {overtaking_max} later ones: {takes:?}"
        );
    }
}
