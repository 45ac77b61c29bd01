//! Programs that speak HTTP to the gateways of whole nodes, and that crash, hang, reconnect and are replaced.
//!
//! A node without a gateway sends to them. All write what they see into a [`History`], which `model.rs` checks without any code of the product.
//! Three runs in five are *calm*: they have no network faults, so the model can forbid delays and losses too.

pub mod client;
pub mod connection;
mod history;
mod model;
mod readers;
mod senders;
mod workers;

use std::sync::Arc;
use std::time::Duration;

use rolecast_gateway::InMemory;
use tokio::task::JoinSet;

use crate::{Sim, millis, secs};
use client::Client;
use connection::Transport;
use history::History;
use readers::{Behaviour, Service};
use senders::Sender;

/// The place of the elector, which also sends.
const SENDER: usize = 0;
const GATEWAYS: [usize; 2] = [1, 2];
/// How long programs fail, while messages are sent to them.
const FAULT_PERIOD: Duration = Duration::from_secs(10);

/// The state that all simulated processes share.
#[derive(Clone)]
struct World {
    sim: Sim,
    history: Arc<History>,
    /// When processes begin to fail.
    faults_begin_at: Duration,
    /// Whether the readers of messages to one holder state their programs' names, which released clients do not.
    is_mail_named: bool,
    /// Whether most processes speak the client protocol.
    uses_client_protocol: bool,
}

/// Runs the processes, with or without network faults, and checks what they have observed.
pub(super) async fn run(sim: Sim, uses_client_protocol: bool) {
    let mut nodes = vec![sim.builder().elector(1, 1).start().await.unwrap()];
    nodes.extend(sim.start(GATEWAYS.len()).await);
    sim.meet(&nodes).await;
    sim.sleep(secs(3)).await;
    let world = World {
        history: Arc::new(History::new(sim.below(5) < 3)),
        faults_begin_at: sim.now() + secs(4),
        is_mail_named: sim.below(2) == 0,
        uses_client_protocol,
        sim,
    };
    let mut processes = JoinSet::new();
    for place in GATEWAYS {
        let (serving, gateway) = InMemory::serve(nodes[place].clone());
        world.sim.spawn(place, serving);
        let client = Client::new(&world.sim, place, nodes[place].id(), gateway);
        world.start_programs(&client, &mut processes);
    }
    world.sim.sleep(secs(4)).await;
    let sender = Sender::new(&world, &nodes[SENDER]);
    tokio::join!(sender.send_during_faults(), world.break_the_network());
    world.sim.meet(&nodes).await;
    sender.probe().await;
    while let Some(ended) = processes.try_join_next() {
        ended.expect("a process has found a fault");
    }
    model::check(&world.history.lock());
    processes.shutdown().await;
    world.assert_nothing_is_left().await;
}

impl World {
    fn start_programs(&self, client: &Client, processes: &mut JoinSet<()>) {
        // For each kind of work, the first gateway has one process that never fails.
        let is_steady = client.place == GATEWAYS[0];
        for service in Service::ALL {
            let steady = (is_steady && service.takes_calls()).then_some(Behaviour::Steady);
            let unreliable = (0..self.sim.below(3)).map(|_| Behaviour::Unreliable);
            for behaviour in steady.into_iter().chain(unreliable) {
                processes.spawn(readers::run(
                    self.clone(),
                    self.process_at(client),
                    service,
                    behaviour,
                ));
            }
        }
        for _ in 0..1 + self.sim.below(2) {
            processes.spawn(readers::own(self.clone(), self.process_at(client)));
        }
        if is_steady {
            for queue in [workers::RETRIED, workers::ONCE] {
                processes.spawn(workers::work(
                    self.clone(),
                    self.process_at(client),
                    queue,
                    false,
                ));
            }
            let broken = workers::work(
                self.clone(),
                self.process_at(client),
                workers::RETRIED,
                true,
            );
            processes.spawn(broken);
        }
    }

    fn process_at(&self, client: &Client) -> Client {
        let transports = [
            None,
            Some(Transport::Http),
            Some(Transport::WebSocket),
            Some(Transport::WebSocket),
        ];
        client.with(
            self.uses_client_protocol
                .then(|| transports[self.sim.below(transports.len())])
                .flatten(),
        )
    }

    async fn break_the_network(&self) {
        if self.history.lock().is_calm {
            return;
        }
        self.pause_up_to(FAULT_PERIOD / 2).await;
        let place = GATEWAYS[self.sim.below(GATEWAYS.len())];
        if self.sim.below(2) == 0 {
            self.sim.lose(20);
        } else {
            self.sim.isolate(place);
        }
        // A long fault gets nodes declared down.
        let longest = if self.sim.below(2) == 0 { 3 } else { 20 };
        self.pause_up_to(secs(longest)).await;
        self.sim.heal();
    }

    /// Invariant 8: once the processes have ended, the engines keep no state for them.
    async fn assert_nothing_is_left(&self) {
        for place in GATEWAYS {
            // Every node has an inbox for broadcasts and two long polls.
            let is_empty = async || self.sim.entries_for_programs(place) <= 3;
            self.sim.until(secs(120), is_empty).await;
        }
    }

    fn is_fault_period(&self) -> bool {
        self.sim.now() < self.faults_begin_at + FAULT_PERIOD
    }

    fn time_up_to(&self, longest: Duration) -> Duration {
        millis(self.sim.below(longest.as_millis() as usize) as u64)
    }

    async fn pause_up_to(&self, longest: Duration) {
        self.sim.sleep(self.time_up_to(longest)).await;
    }
}
