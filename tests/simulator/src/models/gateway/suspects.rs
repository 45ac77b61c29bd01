//! A job that crashes every worker which takes it, among harmless jobs.
//!
//! The guilty job uses up its own attempts, and never those of another job.

use std::cell::Cell;

use futures_util::future::join_all;
use rolecast::Node;
use rolecast_sim::{millis, secs};

use super::World;
use super::client::Client;

const QUEUE: &str = "imports";
const GUILTY: &str = "guilty";

pub(super) async fn crash_workers(world: &World, clients: &[Client], sender: &Node, is_kept: bool) {
    let sim = &world.sim;
    let attempts = sim.choose(&[2, 3, 4]);
    let guilty = sim.below(4);
    let submit = async |index: usize| {
        let payload = if index == guilty { GUILTY } else { "harmless" };
        let job = sender
            .queue(QUEUE)
            .submit(payload)
            .attempts(attempts)
            .back_off(millis(10)..millis(20));
        let error = if is_kept {
            let ticket = job.keep(secs(3_600)).later().await.unwrap();
            ticket.result().await.err().map(|error| error.to_string())
        } else {
            job.await.err().map(|error| error.to_string())
        };
        assert_eq!(
            error.is_some(),
            index == guilty,
            "a {payload} job with {attempts} attempts ends with {error:?}"
        );
    };
    let crashes = Cell::new(0);
    let workers = clients[..=sim.below(clients.len())]
        .iter()
        .map(|client| work(world.process_at(client), &crashes));
    tokio::select! {
        biased;
        _ = join_all((0..4 + sim.below(4)).map(submit)) => {}
        _ = join_all(workers) => unreachable!("workers run for ever"),
    }
    assert_eq!(
        crashes.get(),
        attempts,
        "the guilty job's attempts are miscounted"
    );
}

/// Runs up to four jobs at a time. After a crash, the worker starts again and never mentions those jobs.
async fn work(client: Client, crashes: &Cell<u32>) {
    loop {
        let mut jobs = Vec::new();
        for wait in ["20s", "500ms", "500ms", "500ms"] {
            let take = format!("POST /v1/queues/{QUEUE}/take?worker=a&alive=5&wait={wait}");
            let taken = client.call(&take).await;
            if taken.status != 200 {
                break;
            }
            jobs.push(taken.body);
        }
        if jobs.iter().any(|job| job["payload"] == GUILTY) {
            crashes.set(crashes.get() + 1);
            continue;
        }
        for job in jobs {
            client
                .call(&format!("POST /v1/jobs/{}/done", job["job"]))
                .await;
        }
    }
}
