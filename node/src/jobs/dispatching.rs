//! The dispatcher of a queue: how clients and workers query it, how it serves them, and how it is elected.
//!
//! Where there are electors, the dispatcher is the owner of a unique role.
//! Without electors, the workers decide from their own views: the worker that ranks first for the queue registers the role, unless another one holds it.
//! Of two dispatchers, the one with the smaller id stays.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use rolecast_membership::{BACKLOG_PREFIX, NodeId, Right, RoleName};
use rolecast_protocol::{Gap, Pick};
use rolecast_queue::{
    Demand, DispatchQuery, DispatchReply, Dispatcher, Grants, LONG_POLL_TIMEOUT, Predecessors,
    QueryId,
};
use tokio::sync::oneshot;
use tokio::time::sleep;

use super::backlog::Backlog;
use crate::Ownership;
use crate::electors::claim;
use crate::error::SendError;
use crate::node::layer::Core;
use crate::runtime::clock::deadline_in;
use crate::runtime::{decode, encode};
use crate::{Channel, HolderChange, Inbox, InboxItem, Reply, Responder};

/// The time that the first-ranked worker has to register the role; after that any worker may.
const TAKEN_WITHIN: Duration = Duration::from_millis(500);
/// The most queries that one turn handles.
const ITEMS_MAX: usize = 256;
/// The extra time allowed for a dispatcher's reply.
const REPLY_GRACE: Duration = Duration::from_millis(500);
/// The pause between two attempts to reach a dispatcher.
const PAUSE: Duration = Duration::from_millis(5);

/// The channel to a queue's dispatcher. While there are two dispatchers, this node sticks to one.
pub(super) fn dispatcher_channel(core: &Core, queue: &RoleName) -> Channel {
    let channel = core.channel(super::role(super::DISPATCHER_PREFIX, queue));
    channel.pick(Pick::Sticky("dispatcher".into()))
}

/// Long-polls the dispatcher for grants, each of which names a worker with a free slot. The dispatcher answers in [`serve`].
pub(super) async fn request_grants(
    dispatcher: Channel,
    backlog: Arc<Backlog>,
    demand: Demand,
) -> Option<Grants> {
    match query_as_client(&dispatcher, &backlog, DispatchQuery::Demand(demand)).await {
        Some(DispatchReply::Grants(grants)) => Some(grants),
        _ => None,
    }
}

/// Asks the dispatcher for how long this client may go on reusing its slots.
pub(super) async fn request_renewal(dispatcher: &Channel) -> Option<Duration> {
    let request = dispatcher.request(encode(&DispatchQuery::Renew));
    match decode(&request.timeout(REPLY_GRACE).await.ok()?.payload)? {
        DispatchReply::Renewed(reuse_ms) => Some(Duration::from_millis(reuse_ms.into())),
        _ => None,
    }
}

/// Queries a dispatcher as a client, after asking a daemon for a worker if the queue has none.
pub(super) async fn query_as_client(
    dispatcher: &Channel,
    backlog: &Arc<Backlog>,
    query: DispatchQuery,
) -> Option<DispatchReply> {
    let core = &dispatcher.core();
    let queue = &backlog.queue;
    let wants_worker = !matches!(&query, DispatchQuery::Demand(demand) if demand.heads.is_empty());
    if wants_worker && core.is_startable(queue) {
        let workers = super::workers_channel(core, queue).holders().await;
        if workers.is_ok_and(|workers| workers.is_empty()) {
            core.request_start(queue, deadline_in(LONG_POLL_TIMEOUT))
                .await;
        }
    }
    let reply = dispatcher.request(encode(&query));
    let reply = reply.timeout(LONG_POLL_TIMEOUT + REPLY_GRACE).await;
    backlog.record_query(core, reply.is_ok());
    decode_reply(dispatcher, reply).await
}

/// Queries a dispatcher as a worker. Returns `None` if there is none or it does not answer in time; the caller may then retry at once.
pub(super) async fn query_as_worker(
    dispatcher: &Channel,
    query: &DispatchQuery,
) -> Option<DispatchReply> {
    let reply = dispatcher.request(encode(query)).timeout(REPLY_GRACE).await;
    decode_reply(dispatcher, reply).await
}

/// Decodes a reply. After an error, waits until a retry is due and returns `None`.
async fn decode_reply(
    dispatcher: &Channel,
    reply: Result<Reply, SendError>,
) -> Option<DispatchReply> {
    match reply {
        Ok(reply) => decode(&reply.payload),
        Err(error) => {
            if !error.may_have_arrived() {
                // The queue has no worker yet, or is between two dispatchers.
                let _ = dispatcher
                    .wait_for_holders(1)
                    .timeout(LONG_POLL_TIMEOUT)
                    .await;
            }
            dispatcher.core().pause(PAUSE).await;
            None
        }
    }
}

/// Answers clients and workers until the inbox ends.
async fn serve(core: &Core, queue: &RoleName, mut inbox: Inbox, had_dispatcher: bool) {
    let Ok(mut workers) = super::workers_channel(core, queue).holder_changes() else {
        return;
    };
    let mut dispatcher = Dispatcher::new();
    let present = super::workers_channel(core, queue).holders().await;
    let clients = core.channel(super::role(BACKLOG_PREFIX, queue));
    let Ok(mut announced) = clients.holder_changes() else {
        return;
    };
    let Ok(mut members) = core.channel(Ok(RoleName::everyone())).holder_changes() else {
        return;
    };
    let before = Predecessors {
        workers: present.unwrap_or_default(),
        clients: clients.holders().await.unwrap_or_default(),
        had_dispatcher,
    };
    dispatcher.expect(core.clock().now(), before);
    let mut responders: BTreeMap<QueryId, Responder> = BTreeMap::new();
    let mut silent = core.watch_silent_peers();
    silent.mark_changed();
    let mut items = Vec::new();
    let mut queries = 0;
    loop {
        let wake = core.clock().instant(dispatcher.poll_timeout());
        tokio::select! {
            biased;
            Some(change) = announced.next() => match change {
                HolderChange::Came(node) => dispatcher.expect_client(core.clock().now(), node),
                HolderChange::Went(node) => dispatcher.forget_client(node),
            },
            Some(change) = members.next() => if let HolderChange::Went(node) = change {
                dispatcher.on_departed(core.clock().now(), node);
            },
            Ok(()) = silent.changed() => dispatcher.set_silent(silent.borrow_and_update().clone()),
            taken = inbox.next_many(&mut items, ITEMS_MAX) => {
                if taken == 0 {
                    return;
                }
            }
            change = workers.next() => match change {
                Some(HolderChange::Went(node)) => dispatcher.remove(node),
                Some(HolderChange::Came(node)) => dispatcher.expect_worker(core.clock().now(), node),
                None => return,
            },
            () = tokio::time::sleep_until(wake) => {}
        }
        let now = core.clock().now();
        dispatcher.handle_timeout(now);
        for item in items.drain(..) {
            let message = match item {
                InboxItem::Message(message) => message,
                // This node was declared down, so its state is stale.
                InboxItem::Gap(Gap::DeclaredDown { .. }) => return,
                _ => continue,
            };
            let from = message.origin();
            let epoch = message.epoch();
            // A malformed query is refused when its responder is dropped.
            if let (payload, Some(responder)) = message.into_parts()
                && let Some(query) = decode::<DispatchQuery>(&payload)
                && is_allowed(core, queue, from, &query)
            {
                if matches!(query, DispatchQuery::Demand(_)) {
                    dispatcher.note_epoch(from, epoch);
                }
                queries += 1;
                responders.insert(QueryId(queries), responder);
                dispatcher.handle_query(now, QueryId(queries), from, query);
            }
        }
        while let Some(node) = dispatcher.poll_probe() {
            core.probe(node);
        }
        while let Some((id, reply)) = dispatcher.poll_reply() {
            if let Some(responder) = responders.remove(&id) {
                // A client or worker without an answer asks again.
                let _ = responder.send_reply(encode(&reply));
            }
        }
    }
}

/// A guest may query the dispatcher with either right, but only as a worker or as a client, respectively.
fn is_allowed(core: &Core, queue: &RoleName, from: NodeId, query: &DispatchQuery) -> bool {
    let may = core.rights_of(from);
    let workers = || super::role(super::WORKER_PREFIX, queue);
    let (right, is_allowed) = match query {
        _ if !may.is_guest() => return true,
        DispatchQuery::Status | DispatchQuery::Retries => return true,
        DispatchQuery::Demand(_) | DispatchQuery::Locate(_) | DispatchQuery::Renew => {
            (Right::Send, workers().is_ok_and(|role| may.send_to(&role)))
        }
        DispatchQuery::Report(..) | DispatchQuery::Release { .. } => {
            (Right::Hold, workers().is_ok_and(|role| may.hold(&role)))
        }
    };
    if !is_allowed {
        core.log_refusal(from, right, queue.as_str());
    }
    is_allowed
}

/// Campaigns for the dispatcher's role and serves in it, until this node's last worker has ended.
pub(super) async fn dispatch(core: Core, queue: RoleName, worker_ended: oneshot::Receiver<()>) {
    let mut closed = core.watch_closed();
    tokio::select! {
        biased;
        _ = closed.wait_for(|closed| *closed) => {}
        _ = worker_ended => {}
        () = campaign(&core, &queue) => {}
    }
}

async fn campaign(core: &Core, queue: &RoleName) {
    loop {
        if core.electors().seats().is_empty() {
            serve_without_electors(core, queue).await;
        } else {
            serve_as_owner(core, queue).await;
        }
        // The role was lost or unavailable, or the electors have changed.
        sleep(Duration::from_millis(20)).await;
    }
}

/// Serves as the dispatcher whenever the electors make this node the owner of that role.
async fn serve_as_owner(core: &Core, queue: &RoleName) {
    let Ok(role) = super::role(super::DISPATCHER_PREFIX, queue) else {
        return;
    };
    let Ok(mut role) = claim(core, role).await else {
        return;
    };
    let mut had_dispatcher = false;
    while let Some(ownership) = role.next().await {
        match ownership {
            Ownership::Owner(owner) => serve(core, queue, owner.inbox(), had_dispatcher).await,
            Ownership::Taken { .. } => had_dispatcher = true,
            Ownership::NoQuorum => {}
        }
    }
    // The electors have no room for the claim.
    sleep(Duration::from_secs(5)).await;
}

/// Serves as the dispatcher if no other worker does, until another worker has the role too, or electors appear.
async fn serve_without_electors(core: &Core, queue: &RoleName) {
    let dispatchers = dispatcher_channel(core, queue);
    let workers = super::workers_channel(core, queue);
    let Ok(mut changes) = dispatchers.holder_changes() else {
        return;
    };
    let mut electors = core.electors().watch_seats();
    let had_dispatcher = has_others(core, &dispatchers).await;
    let others_went =
        async { while has_others(core, &dispatchers).await && changes.next().await.is_some() {} };
    tokio::select! {
        biased;
        () = others_went => {}
        _ = electors.wait_for(|seats| *seats != 0) => return,
    }
    let workers = workers.holders().await.unwrap_or_default();
    let first = workers.iter().max_by_key(|worker| rank(queue, worker));
    if first.is_some_and(|first| *first != core.id())
        && dispatchers
            .wait_for_holders(1)
            .timeout(TAKEN_WITHIN)
            .await
            .is_ok()
    {
        return;
    }
    let Ok(role) = super::role(super::DISPATCHER_PREFIX, queue) else {
        return;
    };
    let Ok(inbox) = core.hold(role, 0).await else {
        return;
    };
    tokio::select! {
        biased;
        () = serve(core, queue, inbox, had_dispatcher) => {}
        () = is_displaced(core, &dispatchers) => {}
        _ = electors.wait_for(|seats| *seats != 0) => {}
    }
}

async fn has_others(core: &Core, dispatchers: &Channel) -> bool {
    let holders = dispatchers.holders().await.unwrap_or_default();
    holders.iter().any(|holder| *holder != core.id())
}

/// Resolves when a node with a smaller id holds the role too. Both nodes see each other, so exactly one yields.
async fn is_displaced(core: &Core, dispatchers: &Channel) {
    let Ok(mut changes) = dispatchers.holder_changes() else {
        return;
    };
    loop {
        let holders = dispatchers.holders().await.unwrap_or_default();
        if holders.iter().any(|holder| *holder < core.id()) || changes.next().await.is_none() {
            return;
        }
    }
}

/// Ranks a worker for a queue, which spreads the dispatchers over the workers (rendezvous hashing, Thaler and Ravishankar).
fn rank(queue: &RoleName, worker: &NodeId) -> u64 {
    // FNV-1a, which gives the same hash on every node.
    let bytes = queue
        .as_str()
        .bytes()
        .chain(worker.as_bytes().iter().copied());
    bytes.fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
    })
}
