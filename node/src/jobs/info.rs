//! The state of queues and their workers.

use std::sync::Arc;
use std::time::Duration;

use rolecast_membership::{NodeId, RoleName};
use rolecast_queue::{Answer, Query, Status};

use crate::driver::shared::Shared;
use crate::node::Node;
use crate::runtime::together::Together;
use crate::runtime::{decode, encode};

/// A dispatcher that does not answer within this time is assumed to be moving to another node.
const ANSWERED_WITHIN: Duration = Duration::from_secs(1);

/// The state of a queue, as its workers and clients report it; see [`Node::queues`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct QueueInfo {
    /// Its name.
    pub name: String,
    /// How many jobs wait for a worker.
    pub waiting: u64,
    /// For how long the oldest of them has waited.
    pub oldest: Duration,
    /// How many jobs are worked on.
    pub running: u64,
    /// How many its current workers have done.
    pub done: u64,
    /// How many have failed at them.
    pub failed: u64,
    /// How many jobs ended in the last ten seconds.
    pub ended_lately: u64,
    /// Its workers.
    pub workers: Vec<WorkerInfo>,
}

/// The state of a worker.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct WorkerInfo {
    /// Which node.
    pub node: NodeId,
    /// How many jobs it works on.
    pub running: u32,
    /// How many it has done.
    pub done: u64,
    /// How many have failed.
    pub failed: u64,
    /// Why the last one has failed; empty if none has.
    pub last_failure: String,
}

impl Node {
    /// All queues that have a worker, by their names.
    ///
    /// Cancel safe.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use rolecast::{MeshSecret, Node};
    /// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").start().await?;
    /// use rolecast::{QueueInfo, WorkerInfo};
    ///
    /// let mut jobs = node.worker("resize").await?;
    /// let photo = node.queue("resize").submit("a photo").later().await?;
    /// let job = jobs.next().await.ok_or("the node is up")?;
    /// job.done("small").await?;
    /// photo.result().await?;
    /// # tokio::time::sleep(std::time::Duration::from_millis(50)).await;
    ///
    /// let queues: Vec<QueueInfo> = node.queues().await;
    /// assert_eq!((queues[0].name.as_str(), queues[0].done), ("resize", 1));
    /// let worker: &WorkerInfo = &queues[0].workers[0];
    /// assert_eq!(worker.node, node.id());
    /// # Ok(())
    /// # }
    /// ```
    pub async fn queues(&self) -> Vec<QueueInfo> {
        let members = self.members().await;
        let roles = members.iter().flat_map(|member| &member.roles);
        let names = roles.filter_map(|role| role.as_str().strip_prefix(super::WORKER_PREFIX));
        let names = names.filter_map(|name| RoleName::new(name).ok());
        let mut names: Vec<RoleName> = names.collect();
        names.sort_unstable();
        names.dedup();
        let mut asked = Together::new();
        let count = names.len();
        for name in names {
            asked.push(info(Arc::clone(self.shared()), name));
        }
        let mut infos = Vec::new();
        while infos.len() < count {
            infos.extend(asked.next().await);
        }
        infos.sort_unstable_by(|a: &QueueInfo, b| a.name.cmp(&b.name));
        infos
    }
}

async fn info(shared: Arc<Shared>, name: RoleName) -> QueueInfo {
    let dispatcher = super::dispatcher(&shared, &name);
    let query = encode(&Query::Status);
    let reply = dispatcher.request(query).timeout(ANSWERED_WITHIN).await;
    let answer = reply.ok().and_then(|reply| decode(&reply.payload));
    let status = match answer {
        Some(Answer::Status(status)) => status,
        _ => Status::default(),
    };
    let workers = status.workers.into_iter();
    let workers: Vec<WorkerInfo> = workers
        .map(|worker| WorkerInfo {
            node: worker.node,
            running: worker.report.running,
            done: worker.report.done,
            failed: worker.report.failed,
            last_failure: worker.report.last_failure,
        })
        .collect();
    QueueInfo {
        name: name.to_string(),
        waiting: status.waiting,
        oldest: Duration::from_millis(status.oldest_ms),
        running: workers.iter().map(|worker| u64::from(worker.running)).sum(),
        done: total(&workers, |worker| worker.done),
        failed: total(&workers, |worker| worker.failed),
        ended_lately: status.ended_lately,
        workers,
    }
}

/// Sums a count that the workers report, which may have any value.
fn total(workers: &[WorkerInfo], count: impl Fn(&WorkerInfo) -> u64) -> u64 {
    workers.iter().map(count).fold(0, u64::saturating_add)
}
