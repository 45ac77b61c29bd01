//! Passes kept messages to the live listeners of their roles, after the commit and at most once.
//!
//! The sender's node publishes a message when the keepers have confirmed it, so listeners see its real origin, and a change of leader loses none.
//! The leader's node publishes a delayed message when it is due.
//!
//! The flows have the policy [`SlowReceivers::KeepLast`], and each message has its position as its key.
//! So no listener makes a sender wait: one that is behind has a bounded backlog, and learns what it has missed.

use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rolecast_kept::{Found, Message, Query, Reply};
use rolecast_membership::RoleName;
use tokio::sync::{OwnedSemaphorePermit, mpsc};

use super::client;
use crate::node::layer::{Core, ShutdownGuard};
use crate::runtime::future_set::FutureSet;
use crate::{Channel, SlowReceivers};

/// How long a message waits for a node that is still joining its mesh.
const PUBLISHED_WITHIN: Duration = Duration::from_secs(2);

/// A message that the keepers have just stored.
pub(super) struct Confirmed {
    pub(super) role: RoleName,
    pub(super) position: u64,
    pub(super) message: Message,
    /// The message counts as unsent until it is published.
    pub(super) _room: OwnedSemaphorePermit,
}

/// Delayed messages of one role that have become due.
struct Due {
    role: RoleName,
    positions: Vec<u64>,
}

/// The queues of this node's two tasks, each of which starts with its first message.
#[derive(Default)]
pub(super) struct Live {
    confirmed: OnceLock<mpsc::UnboundedSender<(Vec<Confirmed>, ShutdownGuard)>>,
    due: OnceLock<mpsc::UnboundedSender<(Due, ShutdownGuard)>>,
    /// Whether the latest message has not reached its listeners.
    has_failed: AtomicBool,
}

/// Whether the sender's node publishes a message when that is stored.
pub(super) fn is_published_at_once(message: &Message) -> bool {
    let properties = message.properties();
    properties.delay_ms == 0 && !properties.is_job()
}

/// Publishes the messages of a batch, after those of earlier batches.
pub(super) fn publish_confirmed(core: &Core, batch: Vec<Confirmed>) {
    if batch.is_empty() {
        return;
    }
    let task = core.keepers().live.confirmed.get_or_init(|| {
        start_task(core, |core, (batch, guard)| async move {
            publish_by_role(&core, batch).await;
            drop(guard);
        })
    });
    // The task ends only with its node.
    let _ = task.send((batch, core.delay_shutdown()));
}

/// Reads and publishes the delayed messages at these positions, after those that were due earlier.
pub(super) fn publish_due(core: &Core, role: RoleName, positions: Vec<u64>) {
    let task = core.keepers().live.due.get_or_init(|| {
        start_task(core, |core, (Due { role, positions }, guard)| async move {
            read_and_publish(&core, role, positions).await;
            drop(guard);
        })
    });
    // The task ends only with its node.
    let _ = task.send((Due { role, positions }, core.delay_shutdown()));
}

/// Starts a task that handles one item after the other, until the node is closed.
fn start_task<T: Send + 'static, Handling: Future<Output = ()> + Send>(
    core: &Core,
    handle: impl Fn(Core, T) -> Handling + Send + Sync + 'static,
) -> mpsc::UnboundedSender<T> {
    let (sender, mut items) = mpsc::unbounded_channel();
    let own = core.clone();
    core.spawn_without_span(async move {
        let mut closed = own.watch_closed();
        let run = async {
            while let Some(item) = items.recv().await {
                handle(own.clone(), item).await;
            }
        };
        tokio::select! {
            biased;
            _ = closed.wait_for(|closed| *closed) => {}
            () = run => {}
        }
    });
    sender
}

/// The roles go side by side, so that they share the wait for the driver.
async fn publish_by_role(core: &Core, batch: Vec<Confirmed>) {
    let mut by_role: BTreeMap<RoleName, Vec<Confirmed>> = BTreeMap::new();
    for confirmed in batch {
        let own = by_role.entry(confirmed.role.clone()).or_default();
        own.push(confirmed);
    }
    let mut roles = FutureSet::new();
    for (role, messages) in by_role {
        let channel = live_channel(core, &role);
        let core = core.clone();
        roles.push(async move {
            for confirmed in messages {
                if !publish(&core, &channel, confirmed.position, &confirmed.message).await {
                    break;
                }
            }
        });
    }
    while !roles.is_empty() {
        roles.next().await;
    }
}

async fn read_and_publish(core: &Core, role: RoleName, positions: Vec<u64>) {
    let channel = live_channel(core, &role);
    if channel.holders().await.unwrap_or_default().is_empty() {
        return;
    }
    let mut page: Vec<Found> = Vec::new();
    for position in positions {
        let find = |page: &[Found]| page.binary_search_by_key(&position, |found| found.position);
        if find(&page).is_err() {
            match client::read(core, &Query::Read(role.clone(), position)).await {
                Ok(Reply::Messages(next)) => page = next.items,
                _ => return,
            }
        }
        if let Ok(index) = find(&page)
            && !page[index].message.properties().is_job()
            && !publish(core, &channel, position, &page[index].message).await
        {
            return;
        }
    }
}

fn live_channel(core: &Core, role: &RoleName) -> Channel {
    let channel = core.channel(Ok(role.clone()));
    channel.slow_receivers(SlowReceivers::KeepLast)
}

/// Returns whether the role has a listener that the message has gone to.
async fn publish(core: &Core, channel: &Channel, position: u64, message: &Message) -> bool {
    let has_failed = &core.keepers().live.has_failed;
    // Only one message waits for the mesh, because the senders of the next ones wait for its room.
    if core.is_outside() && has_failed.load(Ordering::Relaxed) {
        return false;
    }
    let published = channel
        .publish(message.payload())
        .headers(&message.headers())
        .key(position.to_le_bytes().to_vec())
        .in_one_piece()
        .timeout(PUBLISHED_WITHIN);
    let result = published.await;
    has_failed.store(result.is_err(), Ordering::Relaxed);
    match result {
        Ok(receipt) => receipt.seq().0 > 0,
        Err(error) => {
            tracing::warn!(%error, role = ?channel.role(), "kept messages are stored, but have not reached the listeners");
            false
        }
    }
}
