//! The ends of a queue: clients that submit jobs, and workers that give them back as they are.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use rolecast::{Job, KeyedJob, Node, Queue, Worker};
use tokio::time::sleep;

use crate::bench::ends::{Caller, Replier};
use crate::bench::part::Control;
use crate::bench::plan::{Jobs, Plan};
use crate::bench::roundtrip::{self, Run};
use crate::terminal::failure::Failure;

/// Submits jobs, or parts of keyed ones, so many at once.
pub(crate) async fn submit(
    node: &Node,
    jobs: Jobs,
    plan: &Plan,
    control: &mut Control,
) -> Result<(), Failure> {
    let queue = node.queue(QUEUE);
    if jobs.keys == 0 {
        // A dispatcher lets no client reuse its slots during its first second.
        queue.clone().call(Bytes::new()).await?;
        sleep(Duration::from_secs(1)).await;
    }
    match jobs.keys {
        0 if plan.threads > 0 => {
            let start = |run: Arc<Run>| {
                let mut queue = queue.clone();
                async move { run.ask(&mut queue).await }
            };
            roundtrip::ask_in_tasks(jobs.inflight, start, plan, control).await
        }
        0 => {
            let mut callers = vec![queue; jobs.inflight];
            roundtrip::ask(&mut callers, plan, control).await
        }
        keys => {
            let callers = 0..jobs.inflight;
            let callers = callers.map(|caller| queue.job((caller % keys).to_string()));
            let mut callers: Vec<KeyedJob> = callers.collect();
            roundtrip::ask(&mut callers, plan, control).await
        }
    }
}

/// Takes jobs until the process is ended.
pub(crate) async fn work(node: &Node, jobs: Jobs) -> Result<impl Replier, Failure> {
    let worker = node
        .worker(QUEUE)
        .at_once(jobs.at_once.max(jobs.keys) as u32);
    let worker = worker.await;
    worker.map_err(|error| Failure::failed(error.to_string()))
}

impl Caller for Queue {
    async fn call(&mut self, payload: Bytes) -> Result<(), Failure> {
        let done = self.submit(payload.clone()).await;
        let done = done.map_err(|error| Failure::failed(error.to_string()))?;
        if done.payload == payload {
            Ok(())
        } else {
            Err(Failure::failed("a result came to another job"))
        }
    }
}

impl Caller for KeyedJob {
    async fn call(&mut self, payload: Bytes) -> Result<(), Failure> {
        let sent = self.send(payload).await;
        sent.map_err(|error| Failure::failed(error.to_string()))
    }
}

impl Replier for Worker {
    async fn serve(mut self) -> Result<(), Failure> {
        // Each in a task of its own, as a worker that takes many at once has them.
        let working = tokio::spawn(async move {
            while let Some(job) = self.next().await {
                if job.key().is_some() {
                    tokio::spawn(take_parts(job));
                } else {
                    let payload = job.payload().clone();
                    tokio::spawn(job.done(payload));
                }
            }
        });
        let _ = working.await;
        Err(Failure::failed("the node was closed"))
    }
}

/// Takes all parts of a keyed job that never ends.
async fn take_parts(job: Job) {
    let mut parts = job.parts();
    while let Some(part) = parts.next().await {
        // A client that is ended cuts its part short.
        let _ = part.into_bytes().await;
    }
}

const QUEUE: &str = "bench";
