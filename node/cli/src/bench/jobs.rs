//! The ends of a queue: clients that submit jobs, and workers that give them back as they are.

use std::time::Duration;

use bytes::Bytes;
use rolecast::{Node, Queue, Worker};
use tokio::time::sleep;

use crate::bench::roundtrip::Caller;
use crate::terminal::failure::Failure;

/// Returns the queue once it runs at full speed.
pub(crate) async fn queue(node: &Node) -> Result<Queue, Failure> {
    let queue = node.queue(QUEUE);
    // A dispatcher lets no client reuse its slots during its first second.
    queue.call(Bytes::new()).await?;
    sleep(Duration::from_secs(1)).await;
    Ok(queue)
}

impl Caller for Queue {
    async fn call(&self, payload: Bytes) -> Result<(), Failure> {
        let done = self.submit(payload.clone()).await;
        if done.map_err(Failure::failed)?.payload == payload {
            Ok(())
        } else {
            Err(Failure::failed("a result came to another job"))
        }
    }
}

pub(crate) async fn worker(node: &Node, at_once: u32) -> Result<Worker, Failure> {
    let worker = node.worker(QUEUE).at_once(at_once).await;
    worker.map_err(Failure::failed)
}

/// Completes every job with its own payload.
pub(crate) async fn echo(mut worker: Worker) -> Result<(), Failure> {
    while let Some(job) = worker.next().await {
        let payload = job.payload().clone();
        // Each in a task of its own, as a worker that takes many at once has them.
        tokio::spawn(job.done(payload));
    }
    Err(Failure::failed("the node was closed"))
}

const QUEUE: &str = "bench";
