//! Whole nodes in virtual time: the public library, its driver, its transport, QUIC and TLS, on a UDP network in memory.
//!
//! Everything runs on one thread, in tokio's current-thread runtime with a paused clock: when no task has anything to do, time moves on to the next timer.
//! Sockets, tasks, keys, epochs and seeds are handed to each node as its [`Environment`](rolecast::simulation::Environment); what is left of the operating system's randomness, the secrets of TLS, shows in the bytes of datagrams and not in their times or lengths.
//! So the trace of a run, which chains when, from where, to where and how much was sent, is the same for each repeat of a seed.
//!
//! Begin with `run`, which plays a scenario.
//! The network and the machines come from [`rolecast_sim::internal`]; `rule` turns faults into the network's rules, and `mesh` knows what runs at each place.
//! `program`, `electorate`, `workforce` and `store` are the programs on the nodes.
//! `witness`, `watch`, `journal` and `traffic` observe them for the checker.

mod electorate;
mod journal;
mod mesh;
mod program;
mod rule;
mod run;
mod store;
mod traffic;
mod watch;
mod witness;
mod workforce;

use std::borrow::Cow;
use std::io::Write;

use rolecast_sim::internal::{Listening, runtime};

use crate::check::{Broken, Violation};
use crate::run::Outcome;
use crate::scenario::{Level, Scenario};
use run::World;

/// Runs a scenario with whole nodes, to its end or to the first broken promise.
pub(crate) fn run(
    scenario: &Scenario,
    sink: Option<Box<dyn Write + Send>>,
    record: bool,
    filmed: bool,
) -> Outcome {
    let scenario = &*as_run(scenario);
    run_world(|| World::new(scenario, sink, record, filmed))
}

/// As [`run`], while QUIC writes a file into this directory for each connection.
#[cfg(feature = "qlog")]
pub(crate) fn run_qlog(
    scenario: &Scenario,
    sink: Option<Box<dyn Write + Send>>,
    dir: &std::path::Path,
) -> Outcome {
    let scenario = &*as_run(scenario);
    run_world(|| World::new(scenario, sink, false, false).with_qlog(dir))
}

/// The scenario as its level runs it.
fn as_run(scenario: &Scenario) -> Cow<'_, Scenario> {
    match scenario.level {
        Level::Kept => Cow::Owned(store::within_places(scenario)),
        _ => electorate::spread(scenario),
    }
}

fn run_world<'a>(world: impl FnOnce() -> World<'a>) -> Outcome {
    let listening = Listening::start();
    let mut outcome = runtime().block_on(async { world().run().await });
    // Tokio swallows the panics of spawned tasks.
    if let Some(what) = listening.first() {
        outcome.violation = Some(Violation {
            at: Default::default(),
            node: Default::default(),
            broken: Broken::Panic { what },
        });
    }
    outcome
}
