//! What the leader's node does for one consumer: it tells the keeper which nodes have a worker, and carries the keeper's [`Order`]s to them.

use std::collections::BTreeSet;
use std::time::Duration;

use rolecast_kept::{ConsumerId, Order};
use tokio::time::timeout;

use super::thread::{Input, Inputs};
use crate::HolderChange;
use crate::jobs::{cancel_attempt, invite_workers, workers_channel};
use crate::node::layer::Core;

/// The stream of holders yields the existing ones at once, but does not say that there is none.
const HOLDERS_KNOWN_WITHIN: Duration = Duration::from_millis(50);

/// Follows the nodes that have a worker, until it is aborted.
pub(super) async fn watch_workers(core: Core, id: ConsumerId, inputs: Inputs) -> Option<()> {
    let channel = workers_channel(&core, &id.queue().ok()?);
    let mut changes = channel.holder_changes().ok()?;
    let mut nodes = BTreeSet::new();
    let first = timeout(HOLDERS_KNOWN_WITHIN, changes.next()).await;
    let mut change = first.ok().flatten();
    loop {
        match change {
            Some(HolderChange::Came(node)) => drop(nodes.insert(node)),
            Some(HolderChange::Went(node)) => drop(nodes.remove(&node)),
            None => {}
        }
        inputs.send(Input::Workers(id.clone(), nodes.clone()));
        change = Some(changes.next().await?);
    }
}

/// Sends an order that is meant for a worker's node. The keeper repeats an invitation, and a worker learns of a cancellation from its next renewal too.
pub(super) fn carry_out(core: &Core, id: ConsumerId, order: &Order) {
    let Ok(queue) = id.queue() else { return };
    let workers = workers_channel(core, &queue);
    match *order {
        Order::Invite { node, store } => core.spawn(invite_workers(workers, node, store, id)),
        Order::Cancel(attempt, node) => core.spawn(cancel_attempt(workers, node, attempt)),
        Order::Serve | Order::Retire => {}
    }
}
