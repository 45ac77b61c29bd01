//! Careless programs with many tasks in each node, and what they may rely on.
//!
//! The tasks use only the public API: they keep many calls in flight, stall, drop their handles and mix the options.
//! They write what they see into a [`History`], which `model.rs` checks without any code of the product.
//! Two runs in five are *calm*: they have no faults, so the model can forbid delays and losses too.

mod history;
mod model;
mod tasks;

use std::sync::Arc;
use std::time::Duration;

use rolecast::{Limits, Node, NodeBuilder};
use rolecast_sim::{Sim, millis, secs};

use super::aim::{Aim, Moment};
use history::History;
use tasks::{Phase, Program, Progress};

/// The elector, which never fails.
const ELECTOR: usize = 0;
/// The place whose program only observes.
const OBSERVER: usize = 3;

/// The flow window is small, so that little traffic fills it.
const WINDOW_BYTES: usize = 32 << 10;
const WHOLE_BYTES_MAX: usize = 2 << 10;

struct Run {
    sim: Sim,
    history: Arc<History>,
    phase: Arc<Progress>,
    aim: Arc<Aim>,
    /// The node and the number of the process at each place.
    running: Vec<(Node, usize)>,
}

/// Runs the programs, with or without faults, and checks what they have observed.
pub(super) async fn run(sim: Sim) {
    let is_calm = sim.below(5) < 2;
    let mut run = Run::start(sim, is_calm).await;
    if is_calm {
        run.stall_the_observer().await;
    } else {
        for _ in 0..=run.sim.below(3) {
            run.inject_fault().await;
        }
    }
    run.drain().await;
    model::check(&run.history.lock());
    run.assert_nothing_is_left().await;
}

/// Runs the programs without faults, beside senders that never finish their large payloads.
pub(super) async fn run_with_abandoned_uploads(sim: Sim) {
    let run = Run::start(sim, true).await;
    for (place, (node, process)) in run.running.iter().enumerate() {
        run.program(place, node, *process).abandon_uploads();
    }
    run.sim.sleep(secs(4)).await;
    run.drain().await;
    model::check(&run.history.lock());
    run.assert_nothing_is_left().await;
}

fn limited(builder: NodeBuilder) -> NodeBuilder {
    builder.limits(Limits {
        flow_window_bytes: WINDOW_BYTES,
        large_bytes_min: WHOLE_BYTES_MAX,
        ..Limits::default()
    })
}

impl Run {
    async fn start(sim: Sim, is_calm: bool) -> Run {
        let mut nodes = Vec::new();
        for place in 0..=OBSERVER {
            let mut builder = limited(sim.builder());
            if place == ELECTOR {
                builder = builder.elector(1, 1);
            }
            nodes.push(builder.start().await.unwrap());
        }
        sim.meet(&nodes).await;
        sim.sleep(secs(3)).await;
        let mut run = Run {
            history: Arc::new(History::new(is_calm)),
            phase: Arc::default(),
            aim: Arc::default(),
            running: Vec::new(),
            sim,
        };
        for (place, node) in nodes.into_iter().enumerate() {
            let process = run.launch(place, &node);
            run.running.push((node, process));
        }
        run.sim.sleep(secs(3)).await;
        run.phase.advance(Phase::Sending);
        run
    }

    fn launch(&self, place: usize, node: &Node) -> usize {
        let process = self.history.begin_process(node.id(), place == OBSERVER);
        self.program(place, node, process).start();
        process
    }

    fn program(&self, place: usize, node: &Node, process: usize) -> Program {
        Program {
            sim: self.sim.clone(),
            node: node.clone(),
            place,
            process,
            history: Arc::clone(&self.history),
            phase: Arc::clone(&self.phase),
            aim: Arc::clone(&self.aim),
        }
    }

    async fn stall_the_observer(&self) {
        self.pause_up_to(secs(2)).await;
        if self.sim.below(2) == 0 {
            self.sim.pause(OBSERVER);
        }
        self.sim.sleep(secs(3)).await;
        self.sim.resume(OBSERVER);
    }

    async fn inject_fault(&mut self) {
        self.pause_up_to(secs(2)).await;
        let moment = self.sim.choose(&[
            Moment::Subscribed,
            Moment::Unsubscribed,
            Moment::CallTaken,
            Moment::JobTaken,
            Moment::LockGranted,
        ]);
        let aimed = self.aim.wait_for(moment, secs(2)).await;
        let place = aimed
            .filter(|place| *place != ELECTOR)
            .unwrap_or_else(|| 1 + self.sim.below(OBSERVER));
        match self.sim.below(6) {
            0 => {
                self.sim
                    .isolate(aimed.unwrap_or_else(|| self.sim.below(OBSERVER + 1)));
            }
            1 => {
                self.sim
                    .partition([0, place], (1..=OBSERVER).filter(|other| *other != place));
            }
            2 => self.sim.pause(place),
            3 => {
                self.sim.lose(20);
            }
            kind => return self.restart(place, kind == 4).await,
        }
        // A long fault gets nodes declared down.
        let longest = if self.sim.below(2) == 0 { 3 } else { 40 };
        self.pause_up_to(secs(longest)).await;
        self.sim.heal();
        self.sim.resume(place);
    }

    async fn restart(&mut self, place: usize, is_graceful: bool) {
        let (node, process) = self.running[place].clone();
        self.history.end_process(process);
        if is_graceful {
            // Some nodes crash in the middle of their shutdown.
            let patience = millis(self.sim.choose(&[20, 300, 60_000, 60_000]));
            let _ = tokio::time::timeout(patience, node.shutdown()).await;
        }
        self.sim.crash(place);
        self.pause_up_to(secs(3)).await;
        let node = limited(self.sim.builder_at(place)).start().await.unwrap();
        let process = self.launch(place, &node);
        self.running[place] = (node, process);
    }

    async fn drain(&self) {
        self.pause_up_to(secs(2)).await;
        self.phase.advance(Phase::Draining);
        let is_settled = async || self.history.lock().unfinished == 0;
        self.sim.until(secs(400), is_settled).await;
        self.sim
            .meet(self.running.iter().map(|(node, _)| node))
            .await;
        let is_calm = self.history.lock().is_calm;
        self.sim.sleep(secs(if is_calm { 12 } else { 45 })).await;
    }

    /// Invariant 8: once the programs have dropped their handles, the engines keep no state for them.
    async fn assert_nothing_is_left(&self) {
        self.phase.advance(Phase::Over);
        for place in 0..=OBSERVER {
            // Every node has an inbox for broadcasts and two long polls. The elector has two more inboxes, and all those polls.
            let own = 3 + usize::from(place == ELECTOR) * (2 + 2 * self.running.len());
            let is_empty = async || self.sim.entries_for_programs(place) <= own;
            self.sim.until(secs(120), is_empty).await;
        }
    }

    async fn pause_up_to(&self, longest: Duration) {
        let ms = self.sim.below(longest.as_millis() as usize);
        self.sim.sleep(millis(ms as u64)).await;
    }
}
