//! Programs that speak HTTP to the gateways of whole nodes, and that crash, hang, reconnect and are replaced.
//!
//! A node without a gateway sends to them. All write what they see into a [`History`], which `model.rs` checks without any code of the product.
//! Three runs in five are *calm*: they have no network faults, so the model can forbid delays and losses too.
//! Most calm runs end with a rarer situation: `floods.rs`, `payloads.rs` or `suspects.rs`.

pub mod client;
pub mod connection;
mod floods;
mod history;
mod locks;
mod model;
mod ordered;
mod payloads;
mod readers;
mod senders;
mod suspects;
mod tickets;
mod workers;

use std::sync::Arc;
use std::time::Duration;

use rolecast::{Limits, Node};
use rolecast_sim::{Sim, millis, secs};
use tokio::task::JoinSet;

use super::aim::{Aim, Moment};
use super::keepers::keeper;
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
/// A longer multicast travels as a large payload.
const WHOLE_BYTES_MAX: usize = 1 << 10;

/// The state that all simulated processes share.
#[derive(Clone)]
struct World {
    sim: Sim,
    history: Arc<History>,
    aim: Arc<Aim>,
    /// Whether some programs read the news through a pattern.
    uses_patterns: bool,
    /// Whether some readers of messages to one holder do not confirm them.
    has_printers: bool,
    /// When processes begin to fail.
    faults_begin_at: Duration,
    /// Whether the readers of messages to one holder state their programs' names, and so hand over.
    is_mail_named: bool,
    /// Whether most processes speak the client protocol.
    uses_client_protocol: bool,
}

/// Runs the processes, with or without network faults, and checks what they have observed.
pub(super) async fn run(sim: Sim, uses_client_protocol: bool) {
    let is_calm = sim.below(5) < 3;
    let has_keeper = is_calm && sim.one_in(2);
    let builder = sim.builder().limits(Limits {
        large_bytes_min: WHOLE_BYTES_MAX,
        ..Limits::default()
    });
    let mut nodes = vec![if has_keeper {
        keeper(builder, SENDER, 1).await
    } else {
        builder.elector(1, 1).start().await.unwrap()
    }];
    nodes.extend(sim.start(GATEWAYS.len()).await);
    sim.meet(&nodes).await;
    sim.sleep(secs(3)).await;
    let world = World {
        history: Arc::new(History::new(is_calm)),
        aim: Arc::default(),
        uses_patterns: sim.one_in(2),
        has_printers: sim.one_in(2),
        faults_begin_at: sim.now() + secs(4),
        is_mail_named: sim.below(2) == 0,
        uses_client_protocol,
        sim,
    };
    world.history.lock().is_mail_confirmed = !world.has_printers;
    let mut processes = JoinSet::new();
    let clients = GATEWAYS.map(|place| client::serve(&world.sim, &nodes, place));
    for client in &clients {
        world.start_programs(client, &mut processes);
    }
    world.sim.sleep(secs(4)).await;
    let sender = Sender::new(&world, &nodes[SENDER]);
    tokio::join!(
        sender.send_during_faults(),
        world.break_the_network(),
        Box::pin(world.run_self_checking_programs(&clients, has_keeper))
    );
    world.sim.meet(&nodes).await;
    sender.probe().await;
    while let Some(ended) = processes.try_join_next() {
        ended.expect("a process has found a fault");
    }
    model::check(&world.history.lock());
    processes.shutdown().await;
    world.assert_nothing_is_left().await;
    if is_calm {
        Box::pin(world.run_rare_situation(&clients, &nodes, has_keeper)).await;
    }
}

impl World {
    async fn run_rare_situation(&self, clients: &[Client; 2], nodes: &[Node], has_keeper: bool) {
        let client = &clients[0];
        let sender = &nodes[SENDER];
        match self.sim.below(4) {
            0 => floods::flood(self, self.process_at(client), &nodes[client.place]).await,
            1 => payloads::stream_to_readers(self, client, sender).await,
            2 => suspects::crash_workers(self, clients, sender, has_keeper).await,
            _ => return,
        }
        self.assert_nothing_is_left().await;
    }

    fn start_programs(&self, client: &Client, processes: &mut JoinSet<()>) {
        // For each kind of work, the first gateway has one process that never fails.
        let is_steady = client.place == GATEWAYS[0];
        for service in Service::ALL {
            if service == Service::Printer && !self.has_printers {
                continue;
            }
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

    /// Runs the programs that know the right answer to each of their requests.
    async fn run_self_checking_programs(&self, clients: &[Client; 2], has_keeper: bool) {
        let processes = || clients.each_ref().map(|client| self.process_at(client));
        let [one, other] = processes();
        let is_calm = self.history.lock().is_calm;
        let ordering = async {
            if has_keeper {
                ordered::consume_kept(self, processes()).await;
            } else {
                ordered::use_total_order(self, processes()).await;
            }
        };
        let submitting = async {
            while is_calm && self.is_fault_period() {
                tickets::follow_one_job(self, processes(), has_keeper && self.sim.one_in(2)).await;
            }
        };
        tokio::join!(
            locks::compete(self, one),
            locks::compete(self, other),
            ordering,
            submitting
        );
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
        let moment = self.sim.choose(&[
            Moment::Subscribed,
            Moment::Unsubscribed,
            Moment::Resumed,
            Moment::JobTaken,
            Moment::JobReturned,
            Moment::LockGranted,
            Moment::LockGranted,
        ]);
        let aimed = self.aim.wait_for(moment, secs(3)).await;
        let place = aimed.unwrap_or_else(|| self.sim.choose(&GATEWAYS));
        // A long fault gets nodes declared down.
        let length = self.time_up_to(secs(self.sim.choose(&[3, 20])));
        match self.sim.below(6) {
            0 => {
                self.sim.pause(place);
                self.pause_up_to(secs(4)).await;
                return self.sim.resume(place);
            }
            1 | 2 => self.sim.lose(20),
            _ => {
                let now = self.sim.now();
                self.history.lock().isolation = Some((place, now..now + length));
                self.sim.isolate(place)
            }
        };
        self.sim.sleep(length).await;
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
