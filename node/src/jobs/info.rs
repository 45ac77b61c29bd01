//! The state of queues and their workers.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use rolecast_membership::{BACKLOG_PREFIX, NodeId, RoleName, WORKER_PREFIX};
use rolecast_queue::{
    DispatchQuery, DispatchReply, JobInfo, QueueStatus, Totals, WorkerReport, WorkerStatus,
};
use tokio::time::Instant;

use super::announcing::BacklogSummary;
use super::dispatching::dispatcher_channel;
use super::packet::WorkerRequest;
use crate::node::layer::Core;
use crate::runtime::future_set::FutureSet;
use crate::runtime::mutex::Mutex;
use crate::runtime::{decode, encode};
use crate::{Channel, Node};

/// A dispatcher that does not answer within this time is assumed to be moving to another node.
const ANSWERED_WITHIN: Duration = Duration::from_secs(1);
/// The most queues for which a node keeps totals; it evicts the least recently seen.
const QUEUES_MAX: usize = 10_000;

/// The state of a queue, as its workers and clients report it; see [`Node::queues`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct QueueInfo {
    /// The queue's name.
    pub name: String,
    /// How many jobs wait for a worker in memory; see [`all_waiting`](Self::all_waiting).
    pub waiting: u64,
    /// How long the oldest of them has waited.
    pub oldest: Duration,
    /// How many jobs have failed, and pause before their next attempt.
    pub retrying: u64,
    /// How many jobs are running.
    pub running: u64,
    /// How many jobs the current workers have completed.
    pub done: u64,
    /// How many attempts have failed at the current workers.
    pub failed: u64,
    /// How many jobs all workers have completed, as far as this node has seen in [`Node::queues`]. It never decreases.
    pub done_total: u64,
    /// How many attempts have failed at all workers, as far as this node has seen in [`Node::queues`]. It never decreases.
    pub failed_total: u64,
    /// Whether the queue has workers, but no dispatcher has answered: then their counts are unknown, and show as 0.
    pub is_partial: bool,
    /// How many jobs ended in the last ten seconds.
    pub ended_lately: u64,
    /// Its workers.
    pub workers: Vec<WorkerInfo>,
    /// Its kept jobs or messages; `None` if the keepers know no such queue, or do not answer.
    pub kept: Option<KeptQueueInfo>,
}

/// What a queue has on the keepers' disks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeptQueueInfo {
    /// How many jobs wait for a worker, or for an earlier job of their group.
    pub waiting: u64,
    /// How many jobs have a delay that is not over.
    pub scheduled: u64,
    /// How many jobs have failed, and pause before their next attempt.
    pub retrying: u64,
    /// How many jobs are running. [`QueueInfo::running`] counts them too.
    pub running: u64,
    /// How many dead letters there are.
    pub dead: u64,
    /// The age of the oldest job that has not ended.
    pub oldest: Duration,
    /// The longest time for which such a job has been due. Unlike `oldest`, it leaves delays out.
    pub overdue: Duration,
    /// Whether its consumer is [paused](crate::Kept::pause), so that none of them begins.
    pub is_paused: bool,
}

impl QueueInfo {
    /// How many jobs wait for a worker, in memory and on disk together.
    #[must_use]
    pub fn all_waiting(&self) -> u64 {
        let kept = self.kept.unwrap_or_default();
        self.waiting.saturating_add(kept.waiting)
    }

    /// How many jobs pause before their next attempt, in memory and on disk together.
    #[must_use]
    pub fn all_retrying(&self) -> u64 {
        self.retrying
            .saturating_add(self.kept.unwrap_or_default().retrying)
    }
}

/// The state of a worker.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct WorkerInfo {
    /// The worker's node.
    pub node: NodeId,
    /// How many jobs it is running.
    pub running: u32,
    /// How many jobs it has completed.
    pub done: u64,
    /// How many attempts have failed at it.
    pub failed: u64,
    /// The reason for the last failure; empty if there was none.
    pub last_failure: String,
}

impl Node {
    /// The queues that have a worker, or a job in the memory of a client, by their names.
    ///
    /// It looks at up to `limit` names after `after`, and returns the last of them too if more follow.
    pub(crate) async fn queues_in_memory(
        &self,
        after: &str,
        limit: usize,
    ) -> (Vec<QueueInfo>, Option<String>) {
        let mut queues: BTreeMap<RoleName, Parties> = BTreeMap::new();
        for member in self.members().await {
            for role in &member.roles {
                let queue = |prefix| RoleName::new(role.as_str().strip_prefix(prefix)?).ok();
                if let Some(name) = queue(WORKER_PREFIX) {
                    queues.entry(name).or_default().workers.insert(member.id);
                } else if let Some(name) = queue(BACKLOG_PREFIX) {
                    queues.entry(name).or_default().has_clients |= member.id != self.id();
                }
            }
        }
        for backlog in self.core().backlogs().all() {
            queues.entry(backlog.queue.clone()).or_default().own = backlog.summary();
        }
        queues.retain(|name, _| name.as_str() > after);
        let count = queues.len().min(limit);
        let last = queues
            .keys()
            .take(count)
            .next_back()
            .filter(|_| count < queues.len());
        let last = last.map(RoleName::to_string);
        let mut asked = FutureSet::new();
        for (name, parties) in queues.into_iter().take(count) {
            asked.push(info(self.core(), name, parties));
        }
        let mut infos = Vec::new();
        while infos.len() < count {
            infos.extend(asked.next().await);
        }
        let mut infos: Vec<QueueInfo> = infos.into_iter().flatten().collect();
        infos.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        (infos, last)
    }
}

/// The workers and clients of a queue, according to the membership.
#[derive(Default)]
struct Parties {
    workers: BTreeSet<NodeId>,
    /// Whether another node announces jobs.
    has_clients: bool,
    /// The jobs of this node.
    own: BacklogSummary,
}

/// The totals of the queues that this node has looked at.
#[derive(Debug, Default)]
pub(super) struct SeenTotals(Mutex<BTreeMap<RoleName, (Totals, Instant)>>);

impl SeenTotals {
    /// Adds a status to the totals, and returns the numbers of completed and of failed jobs.
    fn observe(&self, queue: &RoleName, status: &QueueStatus) -> (u64, u64) {
        let mut queues = self.0.lock();
        let (mut totals, _) = queues
            .remove(queue)
            .unwrap_or((Totals::default(), Instant::now()));
        totals.observe(status);
        if queues.len() >= QUEUES_MAX {
            let oldest = queues.iter().min_by_key(|(_, (_, seen_at))| *seen_at);
            let oldest = oldest.map(|(name, _)| name.clone());
            oldest.map(|name| queues.remove(&name));
        }
        let counts = (totals.done, totals.failed);
        queues.insert(queue.clone(), (totals, Instant::now()));
        counts
    }
}

async fn ask_dispatcher(
    core: &Core,
    name: &RoleName,
    query: &DispatchQuery,
) -> Option<DispatchReply> {
    let dispatcher = dispatcher_channel(core, name);
    let reply = dispatcher
        .request(encode(query))
        .timeout(ANSWERED_WITHIN)
        .await;
    decode(&reply.ok()?.payload)
}

/// Collects the status of a queue from its clients, when no dispatcher answers.
async fn ask_clients(core: &Core, name: &RoleName, parties: Parties) -> QueueStatus {
    let waiting = if parties.has_clients {
        with_other_clients(core, name, parties.own).await
    } else {
        parties.own
    };
    let workers = parties.workers.into_iter().map(|node| WorkerStatus {
        node,
        report: WorkerReport::default(),
    });
    QueueStatus {
        waiting: waiting.jobs.saturating_add(waiting.keys.len() as u64),
        retrying: waiting.retrying,
        oldest_ms: u64::try_from(waiting.oldest.as_millis()).unwrap_or(u64::MAX),
        workers: workers.collect(),
        ..QueueStatus::default()
    }
}

/// The state of a queue; `None` if it has neither workers nor jobs.
async fn info(core: Core, name: RoleName, parties: Parties) -> Option<QueueInfo> {
    let has_workers = !parties.workers.is_empty();
    let status = if has_workers
        && let Some(DispatchReply::Status(status)) =
            ask_dispatcher(&core, &name, &DispatchQuery::Status).await
    {
        Some(status)
    } else {
        None
    };
    let is_partial = status.is_none() && has_workers;
    let status = match status {
        Some(status) => status,
        None => ask_clients(&core, &name, parties).await,
    };
    if !has_workers && status.waiting == 0 && status.retrying == 0 {
        return None;
    }
    let (done_total, failed_total) = core.backlogs().totals.observe(&name, &status);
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
    Some(QueueInfo {
        name: name.to_string(),
        waiting: status.waiting,
        oldest: Duration::from_millis(status.oldest_ms),
        running: workers.iter().map(|worker| u64::from(worker.running)).sum(),
        done: total(&workers, |worker| worker.done),
        failed: total(&workers, |worker| worker.failed),
        retrying: status.retrying,
        done_total,
        failed_total,
        is_partial,
        ended_lately: status.ended_lately,
        workers,
        kept: None,
    })
}

/// The jobs in memory that are running or retrying, as far as workers, dispatcher and clients answer.
pub(crate) async fn jobs_in_memory(core: &Core, queue: &RoleName) -> Vec<JobInfo> {
    let workers = super::workers_channel(core, queue);
    let mut jobs: Vec<JobInfo> = Vec::new();
    for answer in ask_all(&workers, encode(&WorkerRequest::List)).await {
        jobs.extend(decode::<Vec<JobInfo>>(&answer.reply).unwrap_or_default());
    }
    if let Some(DispatchReply::Retries(retries)) =
        ask_dispatcher(core, queue, &DispatchQuery::Retries).await
    {
        jobs.extend(retries);
    } else {
        let own = core.backlogs().of(core, queue).summary();
        jobs.extend(with_other_clients(core, queue, own).await.retries);
    }
    jobs
}

/// One holder's reply.
struct HolderReply {
    node: NodeId,
    reply: Bytes,
}

async fn ask_all(channel: &Channel, request: impl Into<Bytes>) -> Vec<HolderReply> {
    let mut replies = Vec::new();
    if channel
        .holders()
        .await
        .is_ok_and(|holders| !holders.is_empty())
        && let Ok(mut answers) = channel
            .request_all(request.into())
            .timeout(ANSWERED_WITHIN)
            .await
    {
        while let Some(answer) = answers.next().await {
            let node = answer.node;
            replies.extend(answer.result.ok().map(|reply| HolderReply { node, reply }));
        }
    }
    replies
}

/// Adds the backlogs that other nodes announce to that of this node.
async fn with_other_clients(
    core: &Core,
    queue: &RoleName,
    mut all: BacklogSummary,
) -> BacklogSummary {
    let clients = core.channel(super::role(BACKLOG_PREFIX, queue));
    for answer in ask_all(&clients, Bytes::new()).await {
        if answer.node != core.id() {
            all.add(decode(&answer.reply).unwrap_or_default());
        }
    }
    all
}

/// Sums a count that the workers report, which may have any value.
fn total(workers: &[WorkerInfo], count: impl Fn(&WorkerInfo) -> u64) -> u64 {
    workers.iter().map(count).fold(0, u64::saturating_add)
}
