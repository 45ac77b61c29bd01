//! A keeper's task: it carries messages and queries between the mesh and the keeper's thread, and starts a task for each consumer.
//!
//! The keeper works only while the node's elector has its seat, so the rules for two nodes in one seat are the electors'.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use rolecast_kept::{ConsumerId, Order, Reply, Trouble};
use rolecast_quorum::SEATS_MAX;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::delivering;
use super::thread::{self, Event, Input, Inputs, OpenStore, send_reply};
use super::{keeper_channel, keeper_role};
use crate::electors::elector_role;
use crate::node::layer::Core;
use crate::runtime::clock::deadline_in;
use crate::runtime::future_set::FutureSet;
use crate::{Channel, HolderChange, Inbox, InboxItem};

/// The timeout of a packet of peer messages.
const PACKET_WITHIN: Duration = Duration::from_secs(10);
/// What may be in flight to one seat. Further packets are dropped, and the protocol repeats them.
const IN_FLIGHT_BYTES_MAX: usize = 24 << 20;
const PACKET_BYTES: usize = 128 << 10;
/// The most inbox items that one turn handles.
const ITEMS_MAX: usize = 256;
/// How long a shutdown waits for the disk, and then for its last packets.
const CLOSES_WITHIN: Duration = Duration::from_secs(2);
const SENT_WITHIN: Duration = Duration::from_millis(200);

/// Runs a keeper until its node stops.
pub(crate) fn serve(core: Core, store: OpenStore) -> impl Future<Output = ()> {
    let shutdown_guard = core.delay_shutdown();
    let seat = store.config.seat;
    let (sender, events) = mpsc::unbounded_channel();
    let inputs = thread::spawn(&core, store, sender);
    async move {
        let _shutdown_guard = shutdown_guard;
        let inputs = match inputs {
            Ok(inputs) => inputs,
            Err(error) => return tracing::error!(%error, "the keeper's thread cannot start"),
        };
        let mut task = KeeperTask {
            seats: (0..=SEATS_MAX)
                .map(|seat| keeper_channel(&core, seat))
                .collect(),
            core,
            inputs,
            events,
            in_flight: FutureSet::new(),
            in_flight_bytes: [0; SEATS_MAX as usize + 1],
            orders: BTreeMap::new(),
            delivery_tasks: JoinSet::new(),
        };
        task.run(seat).await;
        task.stop().await;
    }
}

struct KeeperTask {
    core: Core,
    inputs: Inputs,
    events: mpsc::UnboundedReceiver<Event>,
    /// The channels to all seats, by their numbers.
    seats: Vec<Channel>,
    /// The packets in flight, each with its seat and its cost.
    in_flight: FutureSet<(u8, usize)>,
    in_flight_bytes: [usize; SEATS_MAX as usize + 1],
    /// The channel to each consumer's task.
    orders: BTreeMap<ConsumerId, mpsc::UnboundedSender<Order>>,
    delivery_tasks: JoinSet<()>,
}

impl KeeperTask {
    async fn run(&mut self, seat: u8) -> Option<()> {
        let mut electors = self
            .core
            .channel(Ok(elector_role(seat)))
            .holder_changes()
            .ok()?;
        let mut stopping = self.core.watch_stopping();
        let own = self.core.id();
        let mut inbox = None;
        let mut items = Vec::new();
        loop {
            tokio::select! {
                biased;
                () = async { drop(stopping.wait_for(|stopping| *stopping).await) } => return None,
                change = electors.next() => match change? {
                    HolderChange::Came(node) if node == own => inbox = Some(self.take_seat(seat).await?),
                    HolderChange::Went(node) if node == own => {
                        inbox = None;
                        self.inputs.send(Input::Seated(false));
                    }
                    _ => {}
                },
                event = self.events.recv() => self.on_event(event?),
                count = next_many(inbox.as_mut(), &mut items) => {
                    (count > 0).then_some(())?;
                    items.drain(..).for_each(|item| self.on_item(item));
                }
                arrived = self.in_flight.next() => self.on_arrived(arrived),
                Some(_) = self.delivery_tasks.join_next() => {}
            }
        }
    }

    async fn take_seat(&mut self, seat: u8) -> Option<Inbox> {
        loop {
            match self.core.hold(keeper_role(seat), 0).await {
                Ok(inbox) => {
                    self.inputs.send(Input::Seated(true));
                    return Some(inbox);
                }
                // The earlier registration is about to end.
                Err(crate::RegisterError::Held { .. }) => {
                    self.core.pause(Duration::from_millis(10)).await;
                }
                Err(_) => return None,
            }
        }
    }

    fn on_item(&self, item: InboxItem) {
        let InboxItem::Message(message) = item else {
            return;
        };
        let from = message.origin();
        let input = match message.into_parts() {
            (query, Some(responder)) => Input::Query(from, query, responder),
            (packet, None) if self.core.rights_of(from).is_all() => Input::Packet(packet),
            _ => return,
        };
        if let Some(Input::Query(_, _, responder)) = self.inputs.offer(input) {
            send_reply(responder, &Reply::Unavailable(Trouble::Busy));
        }
    }

    fn on_event(&mut self, event: Event) {
        match event {
            Event::Packet(seat, packet) => self.send(seat, packet),
            Event::Consumer(id, Order::Serve(fence)) => {
                let (sender, orders) = mpsc::unbounded_channel();
                let inputs = self.inputs.clone();
                let task = delivering::run(self.core.clone(), id.clone(), fence, inputs, orders);
                self.delivery_tasks.spawn(task);
                self.orders.insert(id, sender);
            }
            Event::Consumer(id, order) => {
                let is_last = matches!(order, Order::Retire);
                if let Some(sender) = self.orders.get(&id) {
                    // A task ends early only with its node.
                    let _ = sender.send(order);
                }
                if is_last {
                    self.orders.remove(&id);
                }
            }
            Event::Unclaimed(role) => {
                let core = self.core.clone();
                let deadline = deadline_in(PACKET_WITHIN);
                self.core
                    .spawn(async move { core.request_start(&role, deadline).await });
            }
            Event::Failed => {
                self.delivery_tasks.abort_all();
                self.orders.clear();
            }
        }
    }

    fn send(&mut self, seat: u8, packet: Bytes) {
        let index = usize::from(seat);
        let cost = packet.len().max(PACKET_BYTES);
        if self.in_flight_bytes[index] >= IN_FLIGHT_BYTES_MAX {
            return;
        }
        self.in_flight_bytes[index] += cost;
        let channel = self.seats[index].clone();
        self.in_flight.push(async move {
            // The protocol repeats lost messages.
            let _ = channel.anycast(packet).timeout(PACKET_WITHIN).await;
            (seat, cost)
        });
    }

    /// Lets the consumers' tasks report, so that the keeper can hand its leadership over, and closes the store.
    async fn stop(mut self) {
        self.orders.clear();
        while self.delivery_tasks.join_next().await.is_some() {}
        self.inputs.send(Input::Stop);
        let closed = async {
            while let Some(event) = self.events.recv().await {
                if let Event::Packet(seat, packet) = event {
                    self.send(seat, packet);
                }
            }
        };
        // A disk that hangs does not hold the shutdown up.
        let _ = timeout(CLOSES_WITHIN, closed).await;
        // Neither does a keeper that cannot be reached.
        let _ = timeout(SENT_WITHIN, self.all_arrived()).await;
    }

    /// Sends the packets that are in flight, and waits for them. Cancel safe.
    async fn all_arrived(&mut self) {
        while self.in_flight_bytes.iter().any(|bytes| *bytes > 0) {
            let arrived = self.in_flight.next().await;
            self.on_arrived(arrived);
        }
    }

    /// Packets to these seats, with these costs, are not in flight any more.
    fn on_arrived(&mut self, arrived: impl IntoIterator<Item = (u8, usize)>) {
        for (seat, cost) in arrived {
            self.in_flight_bytes[usize::from(seat)] -= cost;
        }
    }
}

/// Waits for ever while there is no inbox. Cancel safe.
async fn next_many(inbox: Option<&mut Inbox>, items: &mut Vec<InboxItem>) -> usize {
    match inbox {
        Some(inbox) => inbox.next_many(items, ITEMS_MAX).await,
        None => std::future::pending().await,
    }
}
