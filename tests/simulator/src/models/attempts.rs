//! Kept jobs that outlast failures, with all options mixed, against a model of what their users are promised.
//!
//! | file | contents |
//! | --- | --- |
//! | `programs.rs` | the client, the operator and the workers |
//! | `history.rs` | what they have seen |
//! | `ledger.rs` | feeds that history to the checker of kept messages |
//! | `model.rs` | the promises about running attempts, which share no code with the keepers |
//! | `schedules.rs` | a year of recurring jobs, and their promises |

mod history;
mod ledger;
mod model;
mod programs;
pub mod schedules;

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use rolecast::Node;
use rolecast_sim::{Sim, millis, secs};
use tokio::sync::watch;
use tokio::time::timeout;

use crate::models::keepers::{await_leader, keeper, start};
use history::{Fault, History, Span, Victim};

/// How long jobs are submitted, and faults begin.
const FAULT_PERIOD: Duration = Duration::from_secs(50);

#[derive(Clone)]
struct World {
    sim: Sim,
    history: Arc<Mutex<History>>,
    /// The keepers have the first places. Two workers and the client follow.
    seats: usize,
    faults_end_at: Duration,
    /// Gets the place of a worker whenever an attempt begins or ends there.
    moments: watch::Sender<usize>,
}

/// Runs jobs through a series of faults, and checks what the client and the workers have observed.
pub(super) async fn run(sim: Sim) {
    let seats = [1, 3][sim.below(2)];
    let mut nodes = start(&sim, seats).await;
    let client = sim.builder().start().await.unwrap();
    let history = History {
        is_audit_in_order: sim.below(2) == 0,
        time_limit: (sim.below(3) == 0).then_some(secs(12)),
        ..History::default()
    };
    let world = World {
        history: Arc::new(Mutex::new(history)),
        seats,
        faults_end_at: sim.now() + FAULT_PERIOD,
        moments: Default::default(),
        sim,
    };
    world.create_consumers(&client).await;
    for place in [seats, seats + 1] {
        world.start_workers(&nodes[place], place);
    }
    tokio::join!(
        world.use_the_queue(&client),
        world.inject_faults(&mut nodes)
    );
    world.collect_outcomes(&client).await;
    model::check(&world.history(), world.sim.now());
}

impl World {
    /// Injects one fault after another. Half of the runs never break a worker, so the model allows no repeated job in those runs.
    async fn inject_faults(&self, nodes: &mut [Node]) {
        let spares_workers = self.one_in(2);
        loop {
            self.sim.sleep(self.time_up_to(secs(20))).await;
            if self.sim.now() >= self.faults_end_at {
                return;
            }
            let leader = await_leader(&self.sim, &nodes[..self.seats]).await;
            let aimed_at = self.aim().await;
            let from = self.sim.now();
            let length = secs(self.choose(&[1, 3, 12, 40]));
            let victim = if !spares_workers && self.one_in(2) {
                let place = self.seats + self.sim.below(2);
                self.break_worker(nodes, aimed_at.unwrap_or(place), length)
                    .await
            } else if self.one_in(3) {
                self.restart_keepers(nodes, 0..self.seats, length).await;
                Victim::Store
            } else {
                self.break_leader(nodes, leader, length).await
            };
            self.sim.meet(&*nodes).await;
            await_leader(&self.sim, &nodes[..self.seats]).await;
            let span = self.since(from);
            self.history().faults.push(Fault { victim, span });
        }
    }

    /// With an odd seed, waits a while for an attempt to begin or to end, and returns the place of its worker.
    async fn aim(&self) -> Option<usize> {
        let mut moments = self.moments.subscribe();
        if self.sim.seed().is_multiple_of(2) {
            return None;
        }
        timeout(secs(5), moments.changed()).await.ok()?.ok()?;
        Some(*moments.borrow())
    }

    async fn break_worker(&self, nodes: &mut [Node], place: usize, length: Duration) -> Victim {
        match self.sim.below(3) {
            0 => {
                self.sim.crash(place);
                self.sim.sleep(length).await;
                nodes[place] = self.sim.restart(place).await;
                self.start_workers(&nodes[place], place);
            }
            1 => self.pause(place, length).await,
            _ => self.isolate(place, length).await,
        }
        Victim::Worker(place)
    }

    async fn break_leader(&self, nodes: &mut [Node], place: usize, length: Duration) -> Victim {
        match self.sim.below(4) {
            0 => self.pause(place, length).await,
            // A single keeper cannot tell its isolation from that of its workers.
            1 if self.seats > 1 => self.isolate(place, length).await,
            _ => self.restart_keepers(nodes, place..place + 1, length).await,
        }
        if self.seats == 1 {
            Victim::Store
        } else {
            Victim::Leader
        }
    }

    async fn restart_keepers(
        &self,
        nodes: &mut [Node],
        places: std::ops::Range<usize>,
        length: Duration,
    ) {
        if self.one_in(2) {
            places.clone().for_each(|place| self.sim.crash(place));
        } else {
            futures_util::future::join_all(nodes[places.clone()].iter().map(Node::shutdown)).await;
        }
        if places.len() == self.seats {
            self.note_cut_off(self.seats, length);
            self.note_cut_off(self.seats + 1, length);
        }
        self.sim.sleep(length).await;
        for place in places {
            nodes[place] = keeper(self.sim.builder_at(place), place, self.seats).await;
        }
    }

    async fn pause(&self, place: usize, length: Duration) {
        self.sim.pause(place);
        self.sim.sleep(length).await;
        self.sim.resume(place);
    }

    async fn isolate(&self, place: usize, length: Duration) {
        self.sim.isolate(place);
        self.note_cut_off(place, length);
        self.sim.sleep(length).await;
        self.sim.heal();
    }

    fn note_cut_off(&self, place: usize, length: Duration) {
        let now = self.sim.now();
        self.history().cut_off.push((place, now..now + length));
    }

    fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock().unwrap()
    }

    fn since(&self, from: Duration) -> Span {
        from..self.sim.now()
    }

    fn one_in(&self, count: usize) -> bool {
        self.sim.below(count) == 0
    }

    fn choose<T: Copy>(&self, choices: &[T]) -> T {
        choices[self.sim.below(choices.len())]
    }

    fn time_up_to(&self, longest: Duration) -> Duration {
        millis(self.sim.below(longest.as_millis() as usize) as u64)
    }
}
