//! One view of a queue: what its workers and clients have in memory, and what the keepers have on disk.

use std::collections::BTreeMap;
use std::time::Duration;

use rolecast_kept::{ConsumerId, ConsumerStatus, DEFAULT_CONSUMER, JobSelection, Query, Reply};
use rolecast_membership::{CONSUMER_PREFIX, RoleName};
use rolecast_queue::JobInfo;

use super::KeptError;
use super::client::{self, Attempts, checked_role};
use crate::error::NotSent;
use crate::jobs::jobs_in_memory;
use crate::node::layer::Core;
use crate::runtime::clock::deadline_in;
use crate::runtime::encode;
use crate::{KeptQueueInfo, Node, Queue, QueueInfo, Right};

/// How long a view waits for the keepers' leader.
const ANSWERED_WITHIN: Duration = Duration::from_secs(1);

impl Node {
    /// All queues that have a worker, a job that has not ended or a dead letter, by their names.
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
        self.queues_after("", usize::MAX).await.0
    }

    /// Up to `limit` of the [queues](Self::queues) whose names sort after `after`. If more may follow, also returns `after` for the next page.
    ///
    /// Cancel safe.
    pub(crate) async fn queues_after(
        &self,
        after: &str,
        limit: usize,
    ) -> (Vec<QueueInfo>, Option<String>) {
        let core = self.core();
        let ((in_memory, last), kept) =
            tokio::join!(self.queues_in_memory(after, limit), kept_queues(&core));
        let by_name = in_memory
            .into_iter()
            .map(|queue| (queue.name.clone(), queue));
        let mut queues: BTreeMap<String, QueueInfo> = by_name.collect();
        let is_in_page =
            |name: &str| name > after && last.as_deref().is_none_or(|last| name <= last);
        for (name, kept) in kept
            .into_iter()
            .flatten()
            .filter(|(name, _)| is_in_page(name))
        {
            if kept != KeptQueueInfo::default() || queues.contains_key(&name) {
                let queue = queues.entry(name.clone()).or_default();
                queue.name = name;
                queue.kept = Some(kept);
            }
        }
        let has_more = queues.len() > limit;
        let page = Vec::from_iter(queues.into_values().take(limit));
        let next = page
            .last()
            .filter(|_| has_more)
            .map(|queue| queue.name.clone());
        (page, next.or(last))
    }
}

impl Queue {
    /// The jobs that are running, retrying or scheduled, in this order, each with its last error.
    ///
    /// It lists up to 1,000 kept jobs, 1,000 running jobs of each worker, and 100 retrying jobs of each client.
    /// A worker has no last error for a running job that is not kept.
    /// Cancel safe.
    ///
    /// # Errors
    /// The queue's name is invalid, or there are keepers and they do not answer.
    pub async fn jobs(&self) -> Result<Vec<JobInfo>, KeptError> {
        let queue = self.name.clone().map_err(NotSent::from)?;
        let (mut jobs, kept) = tokio::join!(
            jobs_in_memory(&self.core, &queue),
            kept_jobs(&self.core, &queue)
        );
        jobs.extend(kept?);
        jobs.sort_by_key(|job| {
            let status = &job.status;
            (
                status.due_in.is_some(),
                std::cmp::Reverse(status.phase),
                status.due_in,
            )
        });
        Ok(jobs)
    }

    /// The newest kept job with this [id](crate::KeptSubmit::id), or the one with this ticket, in any phase.
    ///
    /// An id finds its job for as long as the keepers have the job or its result.
    /// Cancel safe.
    ///
    /// # Errors
    /// The queue's name is invalid, or the keepers do not answer.
    pub async fn find_job(&self, id: impl Into<String>) -> Result<Option<JobInfo>, KeptError> {
        let (mut found, _) = self.find_jobs(JobSelection::Named(id.into())).await?;
        Ok(found.pop())
    }

    /// Searches the kept jobs. If the search has stopped early, it also returns the position at which it goes on.
    ///
    /// Cancel safe.
    pub(crate) async fn find_jobs(
        &self,
        selection: JobSelection,
    ) -> Result<(Vec<JobInfo>, Option<u64>), KeptError> {
        let consumer = consumer_of(&self.name.clone().map_err(NotSent::from)?)?;
        checked_role(&self.core, &Ok(consumer.role.clone()), Right::Hold)?;
        match client::read(&self.core, &Query::FindJobs(consumer, selection)).await? {
            Reply::FoundJobs(page) => Ok((page.items, page.next)),
            _ => Err(KeptError::unexpected()),
        }
    }
}

/// Queries the leader with at most one retry, so that listing queues does not wait for keepers that are down.
async fn ask_once(core: &Core, query: &Query) -> Result<Reply, KeptError> {
    let mut attempts = Attempts::new();
    let query = encode(query);
    let deadline = deadline_in(ANSWERED_WITHIN + core.electors().timing.slack);
    match attempts.next(core, &query, deadline).await {
        // The leader that this node knew of may have been replaced since.
        Err(KeptError::Unavailable { .. }) => attempts.next(core, &query, deadline).await,
        reply => reply,
    }
}

/// The counts of kept jobs in each queue; `None` if the keepers do not answer.
async fn kept_queues(core: &Core) -> Option<Vec<(String, KeptQueueInfo)>> {
    let mut queues = Vec::new();
    let mut after = None;
    loop {
        let query = Query::Roles { only: None, after };
        let Reply::Roles(page, has_more) = ask_once(core, &query).await.ok()? else {
            return None;
        };
        after = page.last().map(|status| status.role.clone());
        for status in page {
            for consumer in &status.consumers {
                let id = ConsumerId {
                    role: status.role.clone(),
                    name: consumer.name.clone(),
                };
                queues.extend(
                    id.queue()
                        .map(|queue| (queue.to_string(), info_of(consumer))),
                );
            }
        }
        if !has_more || after.is_none() {
            return Some(queues);
        }
    }
}

fn info_of(consumer: &ConsumerStatus) -> KeptQueueInfo {
    let jobs = consumer.jobs;
    let elsewhere = [jobs.scheduled, jobs.retrying, jobs.running];
    KeptQueueInfo {
        waiting: elsewhere
            .into_iter()
            .fold(consumer.waiting, u64::saturating_sub),
        scheduled: jobs.scheduled,
        retrying: jobs.retrying,
        running: jobs.running,
        dead: consumer.dead,
        oldest: Duration::from_millis(consumer.oldest_ms.unwrap_or(0)),
        overdue: Duration::from_millis(consumer.overdue_ms),
        is_paused: consumer.tuning.is_paused == Some(true),
    }
}

fn consumer_of(queue: &RoleName) -> Result<ConsumerId, KeptError> {
    let named = queue.as_str().strip_prefix(CONSUMER_PREFIX);
    let (name, role) = named
        .and_then(|rest| rest.split_once(':'))
        .unwrap_or((DEFAULT_CONSUMER, queue.as_str()));
    Ok(ConsumerId {
        role: RoleName::new(role)?,
        name: name.to_owned(),
    })
}

async fn kept_jobs(core: &Core, queue: &RoleName) -> Result<Vec<JobInfo>, KeptError> {
    let consumer = consumer_of(queue)?;
    if core.check_holding(&consumer.role).is_err() {
        return Ok(Vec::new());
    }
    match ask_once(core, &Query::Jobs(consumer)).await {
        Ok(Reply::Jobs(jobs)) => Ok(jobs),
        Ok(_) => Err(KeptError::unexpected()),
        Err(KeptError::NoKeepers) => Ok(Vec::new()),
        Err(KeptError::Unknown { reason }) => Err(KeptError::Unavailable { reason }),
        Err(error) => Err(error),
    }
}
