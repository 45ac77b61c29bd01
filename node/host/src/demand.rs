//! Demand for this machine's programs: roles without a holder, and jobs that wait for a worker.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use rolecast::{Node, NodeId, RoleName};
use rolecast_membership::{START_PREFIX, STOP_PREFIX};
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::sleep;

use crate::daemon::Input;

/// The tasks that listen for demand.
#[derive(Debug, Default)]
pub(crate) struct Demand {
    /// The tasks that hold `rolecast:start:ROLE` and `rolecast:stop:NODE`, by those names.
    offers: BTreeMap<String, AbortHandle>,
    /// The task that polls the queues, and when it was started.
    queue_poll: Option<(AbortHandle, Instant)>,
}

impl Demand {
    /// Offers to start programs for exactly these roles, and tells the mesh which of their nodes are about to be stopped.
    pub(crate) fn offer(
        &mut self,
        roles: BTreeSet<&RoleName>,
        idle_stopping: Vec<NodeId>,
        node: &Node,
        inputs: &mpsc::Sender<Input>,
        tasks: &mut JoinSet<()>,
    ) {
        let starts = roles
            .into_iter()
            .map(|role| (format!("{START_PREFIX}{role}"), Some(role)));
        let stops = idle_stopping
            .iter()
            .map(|node| (format!("{STOP_PREFIX}{}", node.to_hex()), None));
        let held: BTreeMap<String, Option<&RoleName>> = starts.chain(stops).collect();
        self.offers.retain(|name, task| {
            if !held.contains_key(name) {
                task.abort();
            }
            held.contains_key(name)
        });
        for (name, role) in held {
            self.offers.entry(name).or_insert_with_key(|name| {
                tasks.spawn(offer(
                    node.clone(),
                    name.clone(),
                    role.cloned(),
                    inputs.clone(),
                ))
            });
        }
    }

    /// Polls the queues for waiting jobs, at most once per interval.
    pub(crate) fn poll_queues(
        &mut self,
        node: &Node,
        inputs: &mpsc::Sender<Input>,
        tasks: &mut JoinSet<()>,
    ) {
        let is_due = |(task, at): &(AbortHandle, Instant)| {
            task.is_finished() && at.elapsed() >= POLL_INTERVAL
        };
        if !self.queue_poll.as_ref().is_none_or(is_due) {
            return;
        }
        let node = node.clone();
        let inputs = inputs.clone();
        let task = tasks.spawn(async move {
            let queues = node.queues().await.into_iter();
            let behind =
                queues.filter(|queue| queue.waiting > 0 && queue.oldest >= BACKLOG_AGE_MIN);
            let _ = inputs
                .send(Input::Backlogs(behind.map(|queue| queue.name).collect()))
                .await;
        });
        self.queue_poll = Some((task, Instant::now()));
    }
}

/// Holds a name, and reports every message to it as asking for a holder of `role`.
async fn offer(node: Node, name: String, role: Option<RoleName>, inputs: mpsc::Sender<Input>) {
    let mut inbox = loop {
        match node.register(&name).await {
            Ok(inbox) => break inbox,
            // The task of an earlier offer may still hold the role.
            Err(_) => sleep(POLL_INTERVAL / 10).await,
        }
    };
    while inbox.next().await.is_some() {
        if let Some(role) = role.clone() {
            let _ = inputs.send(Input::Demanded(role)).await;
        }
    }
}

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A job must have waited this long to cause a scale-up.
const BACKLOG_AGE_MIN: Duration = Duration::from_secs(1);
