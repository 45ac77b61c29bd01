//! A keeper's task: it carries messages and queries between the mesh and the keeper's thread, and follows the workers of each consumer.
//!
//! A leader's entries travel as a request, and the follower's next packet as the reply. As two unicasts, each would cost a further datagram for its confirmation.
//! The reply is empty if another such request comes first. All other packets are unicasts.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use rolecast_kept::{ConsumerId, KeeperStatus, Order, Query, Reply, Trouble};
use rolecast_membership::NodeId;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::thread::{self, Event, Input, Inputs, OpenStore, Packet, send_reply};
use super::{keeper_channel, keeper_role, live, serving};
use crate::node::layer::{Core, OwnedTask, ShutdownGuard};
use crate::runtime::clock::deadline_in;
use crate::runtime::encode;
use crate::runtime::future_set::FutureSet;
use crate::runtime::watch::becomes_true;
use crate::{Channel, HolderChanges, Inbox, InboxItem, Responder};

/// The header that tells a request with a packet from a query.
const PACKET_HEADER: &str = "packet";
/// The timeout of a packet of peer messages.
const PACKET_WITHIN: Duration = Duration::from_secs(10);
/// What may be in flight to one keeper. Further packets are dropped, and the protocol repeats them.
const IN_FLIGHT_BYTES_MAX: usize = 24 << 20;
const PACKET_BYTES: usize = 128 << 10;
/// The most inbox items that one turn handles.
const ITEMS_MAX: usize = 256;
/// How long a shutdown waits for the disk, then for one keeper to get its last packets, and then for the others.
const CLOSES_WITHIN: Duration = Duration::from_secs(2);
const HANDED_OVER_WITHIN: Duration = Duration::from_secs(1);
const SENT_WITHIN: Duration = Duration::from_millis(200);

/// Runs a keeper until its node stops.
pub(crate) fn serve(core: Core, store: OpenStore) -> impl Future<Output = ()> {
    let shutdown_guard = core.delay_shutdown();
    let service = core.begin_service();
    let seat = store.config.seat;
    super::notices::count_skips(core.id(), rolecast_kept::ScheduleSkips::default());
    let (sender, events) = mpsc::unbounded_channel();
    let inputs = thread::spawn(&core, store, sender);
    async move {
        let _service = service;
        let mut shutdown_guard = Some(shutdown_guard);
        let inputs = match inputs {
            Ok(inputs) => inputs,
            Err(error) => return tracing::error!(%error, "the keeper's thread cannot start"),
        };
        let mut task = KeeperTask {
            seat,
            channel: keeper_channel(&core),
            peers: BTreeMap::new(),
            core,
            inputs,
            events,
            in_flight: FutureSet::new(),
            in_flight_bytes: BTreeMap::new(),
            served: BTreeMap::new(),
            status_query: encode(&Query::Status),
            is_hang_logged: false,
        };
        task.run(stopping(task.core.clone(), &mut shutdown_guard))
            .await;
        task.stop().await;
    }
}

struct KeeperTask {
    core: Core,
    inputs: Inputs,
    events: mpsc::UnboundedReceiver<Event>,
    seat: u8,
    channel: Channel,
    /// The keeper at each other node.
    peers: BTreeMap<NodeId, Peer>,
    in_flight: FutureSet<SentPacket>,
    in_flight_bytes: BTreeMap<NodeId, usize>,
    /// The task that follows each consumer's workers.
    served: BTreeMap<ConsumerId, OwnedTask>,
    status_query: Bytes,
    is_hang_logged: bool,
}

#[derive(Default)]
struct Peer {
    /// The peer's open request. The next packet for that peer is sent as the reply.
    responder: Option<Responder>,
}

/// A packet that is not in flight any more.
struct SentPacket {
    node: NodeId,
    cost: usize,
    /// The packet that has come back; empty if none has.
    reply: Bytes,
}

impl KeeperTask {
    async fn run(&mut self, stops: impl Future<Output = ()>) -> Option<()> {
        let mut inbox = self.hold().await?;
        // As a future of this task, this would be polled for every packet.
        let (changed, mut changes) = mpsc::channel(1);
        let holders = self.channel.holder_changes().ok()?;
        let _follower = self.core.spawn_owned(report_changes(holders, changed));
        self.find_peers().await;
        let mut own_seat = self.core.electors().watch_own_seat();
        // The seat may have changed since the thread was started with it.
        own_seat.mark_changed();
        let mut silent = self.core.watch_silent_peers();
        let mut stops = std::pin::pin!(stops);
        let mut items = Vec::new();
        loop {
            tokio::select! {
                biased;
                () = &mut stops => return None,
                change = changes.recv() => {
                    change?;
                    self.find_peers().await;
                }
                _ = own_seat.changed() => self.inputs.send(Input::Seat(*own_seat.borrow_and_update())),
                Ok(()) = silent.changed() => self.report_silent(&silent.borrow_and_update()),
                event = self.events.recv() => self.on_event(event?),
                // Replies commit entries, so a flood of queries must not keep them waiting.
                arrived = self.in_flight.next() => self.on_arrived(arrived),
                count = inbox.next_many(&mut items, ITEMS_MAX) => {
                    (count > 0).then_some(())?;
                    self.log_hang();
                    items.drain(..).for_each(|item| self.on_item(item));
                }
            }
        }
    }

    async fn hold(&mut self) -> Option<Inbox> {
        loop {
            match self.core.hold(keeper_role(), 0).await {
                Ok(inbox) => return Some(inbox),
                // The earlier registration is about to end.
                Err(crate::RegisterError::Held { .. }) => {
                    self.core.pause(Duration::from_millis(10)).await;
                }
                Err(_) => return None,
            }
        }
    }

    async fn find_peers(&mut self) {
        let mut nodes = self.channel.callable().await;
        nodes.retain(|node| *node != self.core.id() && self.core.rights_of(*node).is_all());
        self.peers = nodes.iter().map(|node| (*node, Peer::default())).collect();
        self.inputs.send(Input::Nodes(nodes.into_iter().collect()));
    }

    fn report_silent(&self, nodes: &BTreeSet<NodeId>) {
        for node in nodes.iter().filter(|node| self.peers.contains_key(node)) {
            self.inputs.send(Input::Silent(*node));
        }
    }

    fn on_item(&mut self, item: InboxItem) {
        let InboxItem::Message(message) = item else {
            return;
        };
        let from = message.origin();
        let has_packet = message.header(PACKET_HEADER).is_some();
        let input = match message.into_parts() {
            (packet, None) => return self.on_packet(from, packet, None),
            (packet, responder) if has_packet => return self.on_packet(from, packet, responder),
            (query, Some(responder)) if query == self.status_query => match self.status_if_slow() {
                Some(status) => return send_reply(responder, &Reply::Status(status)),
                None => Input::Query(from, query, responder),
            },
            (query, Some(responder)) => Input::Query(from, query, responder),
        };
        if let Some(Input::Query(_, _, responder)) = self.inputs.offer(input) {
            send_reply(responder, &Reply::Unavailable(Trouble::Busy));
        }
    }

    fn on_packet(&mut self, from: NodeId, packet: Bytes, responder: Option<Responder>) {
        // Keepers trust each other's packets, so a node with restricted rights sends none.
        if !self.core.rights_of(from).is_all() {
            return;
        }
        if let Some((peer, responder)) = self.peers.get_mut(&from).zip(responder)
            && let Some(earlier) = peer.responder.replace(responder)
        {
            // The leader may have gone.
            let _ = earlier.send_reply(Bytes::new());
        }
        // If the thread's queue is full, the packet is dropped, and the protocol repeats it.
        drop(self.inputs.offer(Input::Packet(from, packet)));
    }

    /// The last published status, if the disk is too slow for the thread to answer in time.
    fn status_if_slow(&self) -> Option<KeeperStatus> {
        let keepers = self.core.keepers();
        let mut status = keepers.own.lock().clone()?;
        let pulse = keepers.pulse.lock();
        if pulse.is_stalled() {
            pulse.mark_stalled(&mut status);
        }
        pulse.is_slow().then_some(status)
    }

    /// Logs once that the keeper's thread hangs, which the thread cannot do itself.
    fn log_hang(&mut self) {
        let pulse = self.core.keepers().pulse.lock();
        let cause = pulse.hangs().then(|| pulse.cause());
        drop(pulse);
        if !std::mem::replace(&mut self.is_hang_logged, cause.is_some())
            && let Some(cause) = cause
        {
            tracing::warn!(seat = self.seat, "this keeper does not work: {cause}");
        }
    }

    /// Handles an event from the thread.
    fn on_event(&mut self, event: Event) {
        match event {
            Event::Packet(node, packet) => self.send(node, packet),
            Event::Consumer(id, Order::Serve) => {
                let watch =
                    serving::watch_workers(self.core.clone(), id.clone(), self.inputs.clone());
                self.served.insert(id, self.core.spawn_owned(watch));
            }
            Event::Consumer(id, Order::Retire) => drop(self.served.remove(&id)),
            Event::Consumer(id, order) => serving::carry_out(&self.core, id, &order),
            Event::Due(role, positions) => live::publish_due(&self.core, role, positions),
            Event::Unclaimed(role) => {
                let core = self.core.clone();
                let deadline = deadline_in(PACKET_WITHIN);
                self.core
                    .spawn(async move { core.request_start(&role, deadline).await });
            }
            Event::Failed => {
                self.served.clear();
            }
        }
    }

    fn send(&mut self, node: NodeId, packet: Packet) {
        let Some(peer) = self.peers.get_mut(&node) else {
            return;
        };
        if let Some(responder) = peer.responder.take().filter(|own| !own.is_cancelled()) {
            // The protocol repeats lost messages.
            let _ = responder.send_reply(packet.bytes);
            return;
        }
        let channel = self.channel.clone();
        let in_flight = self.in_flight_bytes.entry(node).or_default();
        if *in_flight >= IN_FLIGHT_BYTES_MAX {
            return;
        }
        // The minimum cost bounds the number of small packets too.
        let cost = packet.bytes.len().max(PACKET_BYTES);
        *in_flight += cost;
        self.in_flight.push(async move {
            // The protocol repeats lost messages.
            let reply = if packet.has_append {
                let request = channel.request(packet.bytes).header(PACKET_HEADER, "1");
                let reply = request.to(node).timeout(PACKET_WITHIN).await;
                reply.map(|reply| reply.payload).unwrap_or_default()
            } else {
                let _ = channel
                    .unicast(node, packet.bytes)
                    .timeout(PACKET_WITHIN)
                    .await;
                Bytes::new()
            };
            SentPacket { node, cost, reply }
        });
    }

    /// Lets the keeper hand its leadership over, and closes the store.
    async fn stop(mut self) {
        // The node waits for its open requests, and a disk that hangs would never answer these.
        for peer in self.peers.values_mut() {
            peer.responder = None;
        }
        self.served.clear();
        self.inputs.send(Input::Stop);
        let closed = async {
            while let Some(event) = self.events.recv().await {
                if let Event::Packet(node, packet) = event {
                    self.send(node, packet);
                }
            }
        };
        // A disk that hangs does not hold the shutdown up.
        let _ = timeout(CLOSES_WITHIN, closed).await;
        // One keeper has to get the last entries, or the next leader waits for the leases of the attempts that they return.
        let busy = self.in_flight_bytes.len();
        let _ = timeout(HANDED_OVER_WITHIN, self.arrive(busy.saturating_sub(1))).await;
        // A keeper that cannot be reached does not hold the shutdown up.
        let _ = timeout(SENT_WITHIN, self.arrive(0)).await;
    }

    /// Sends the packets that are in flight, and waits until only so many keepers lack any. Cancel safe.
    async fn arrive(&mut self, lacking_max: usize) {
        while self.in_flight_bytes.len() > lacking_max {
            let arrived = self.in_flight.next().await;
            self.on_arrived(arrived);
        }
    }

    fn on_arrived(&mut self, arrived: Vec<SentPacket>) {
        for SentPacket { node, cost, reply } in arrived {
            if !reply.is_empty() {
                self.on_packet(node, reply, None);
            }
            let in_flight = self.in_flight_bytes.entry(node).or_default();
            *in_flight -= cost;
            if *in_flight == 0 {
                self.in_flight_bytes.remove(&node);
            }
        }
    }
}

/// Resolves when the keeper has to stop. One of several keepers hands over at once, and a single keeper serves its node's program to the end.
async fn stopping(core: Core, shutdown_guard: &mut Option<ShutdownGuard>) {
    becomes_true(&mut core.watch_stopping()).await;
    let is_single = core.electors().watch_own_seat().borrow().seats == 1;
    if is_single {
        *shutdown_guard = None;
        becomes_true(&mut core.watch_finished()).await;
    }
}

/// Signals each change of the holders, until the node is closed.
async fn report_changes(mut holders: HolderChanges, changed: mpsc::Sender<()>) {
    while holders.next().await.is_some() && changed.send(()).await.is_ok() {}
}
