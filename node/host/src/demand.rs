//! What the mesh wants of this machine's programs: holders for roles that have none, and workers for jobs that wait.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use rolecast::{Node, RoleName};
use rolecast_membership::START_PREFIX;
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::sleep;

use crate::daemon::Input;

/// The tasks that listen for demand.
#[derive(Debug, Default)]
pub(crate) struct Demand {
    /// For each role that a program would hold on demand, the task that holds `rolecast:start:ROLE`.
    offers: BTreeMap<RoleName, AbortHandle>,
    /// The task that looks at the queues, and when it was started.
    look: Option<(AbortHandle, Instant)>,
}

impl Demand {
    /// Offers to start programs for exactly these roles.
    pub(crate) fn offer(
        &mut self,
        roles: BTreeSet<&RoleName>,
        (node, inputs): (&Node, &mpsc::Sender<Input>),
        tasks: &mut JoinSet<()>,
    ) {
        self.offers.retain(|role, task| {
            if !roles.contains(role) {
                task.abort();
            }
            roles.contains(role)
        });
        for role in roles {
            if !self.offers.contains_key(role) {
                let task = tasks.spawn(offer(node.clone(), role.clone(), inputs.clone()));
                self.offers.insert(role.clone(), task);
            }
        }
    }

    /// Finds out in which queues jobs wait, unless that was done a moment ago.
    pub(crate) fn look_at_queues(
        &mut self,
        (node, inputs): (&Node, &mpsc::Sender<Input>),
        tasks: &mut JoinSet<()>,
    ) {
        let is_due =
            |(task, at): &(AbortHandle, Instant)| task.is_finished() && at.elapsed() >= LOOK_EVERY;
        if !self.look.as_ref().is_none_or(is_due) {
            return;
        }
        let (node, inputs) = (node.clone(), inputs.clone());
        let task = tasks.spawn(async move {
            let queues = node.queues().await.into_iter();
            let behind = queues.filter(|queue| queue.waiting > 0 && queue.oldest >= WAITS_TOO_LONG);
            let _ = inputs
                .send(Input::Backlogs(behind.map(|queue| queue.name).collect()))
                .await;
        });
        self.look = Some((task, Instant::now()));
    }
}

/// Reports every message that asks for a holder of this role.
async fn offer(node: Node, role: RoleName, inputs: mpsc::Sender<Input>) {
    let mut inbox = loop {
        match node.register(format!("{START_PREFIX}{role}")).await {
            Ok(inbox) => break inbox,
            // The task of an earlier offer may still hold the role.
            Err(_) => sleep(LOOK_EVERY).await,
        }
    };
    while inbox.next().await.is_some() {
        let _ = inputs.send(Input::Demanded(role.clone())).await;
    }
}

const LOOK_EVERY: Duration = Duration::from_millis(500);
/// A job that waits for less than this is no reason for another worker.
const WAITS_TOO_LONG: Duration = Duration::from_secs(1);
