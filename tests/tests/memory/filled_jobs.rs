//! A hundred clients fill a hundred jobs at the same time, or twenty in a quick run.

use std::sync::Arc;

use rolecast::{Job, JobError, MeshSecret, Node, PayloadError};
use rolecast_test_support::effort;
use tokio::io::AsyncReadExt as _;
use tokio::runtime::Builder;
use tokio::task::JoinSet;

use crate::{alone, peak_bytes};

const CLIENTS: usize = 100;
const JOBS: usize = 100;
/// One part of all.
const LONGEST: usize = 100 << 20;

/// How long a client's part of a job is: most are tiny, some are long, and one is very long.
fn bytes_of(client: usize, job: usize) -> usize {
    match (client * JOBS + job) % 100 {
        _ if (client, job) == (0, 0) => LONGEST,
        0 => 1 << 20,
        1..5 => 100_000,
        _ => 10,
    }
}

#[test]
fn a_hundred_clients_fill_a_hundred_jobs_in_bounded_memory() {
    alone(fill_and_measure(), &mut Builder::new_multi_thread());
}

async fn fill_and_measure() {
    let secret = MeshSecret::generate();
    let builder = || Node::builder().secret(&secret).listen("127.0.0.1:0");
    let first = builder().start().await.unwrap();
    let mut nodes = vec![first.clone()];
    for _ in 1..8 {
        let builder = builder().seeds([first.addr()]);
        nodes.push(builder.start().await.unwrap());
    }
    for node in &nodes[..3] {
        let mut jobs = node.worker("count").at_once(JOBS as u32).await.unwrap();
        tokio::spawn(async move {
            while let Some(job) = jobs.next().await {
                tokio::spawn(async move {
                    match count(&job).await {
                        Ok(bytes) => job.done(bytes.to_string()).await,
                        // Another worker has the job.
                        Err(error) => job.failed(error).await,
                    }
                });
            }
        });
    }
    let nodes = Arc::new(nodes);
    let mut clients = JoinSet::new();
    for client in 0..CLIENTS {
        for job in 0..effort(20, JOBS) {
            let node = nodes[3 + client % 5].clone();
            clients.spawn(async move {
                let count = node.queue("count").job(job.to_string());
                let count = count.parts(CLIENTS as u64);
                let whole: usize = (0..CLIENTS).map(|client| bytes_of(client, job)).sum();
                loop {
                    let part = tokio::io::repeat(7).take(bytes_of(client, job) as u64);
                    let result = match count.send_reader(part).await {
                        Ok(()) => count.result().await,
                        Err(error) => Err(error),
                    };
                    match result {
                        Ok(result) => return assert_eq!(result.payload, whole.to_string()),
                        // The first workers may take a moment to agree on a dispatcher.
                        Err(JobError::SendAgain { .. } | JobError::Failed { .. }) => {}
                        Err(error) => panic!("{error}"),
                    }
                }
            });
        }
    }
    while let Some(client) = clients.join_next().await {
        client.unwrap();
    }
    let bytes = peak_bytes();
    println!("{} MB at most", bytes >> 20);
    assert!(bytes <= 512 << 20, "{bytes} bytes");
}

async fn count(job: &Job) -> Result<usize, PayloadError> {
    let mut parts = job.parts();
    let mut bytes = 0;
    while let Some(mut part) = parts.next().await {
        while let Some(chunk) = part.chunk().await? {
            bytes += chunk.len();
        }
    }
    Ok(bytes)
}
