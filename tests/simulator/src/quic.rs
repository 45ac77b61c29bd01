//! Whole nodes in virtual time: the public library, its driver, its transport, QUIC and TLS, on a UDP network in memory.
//!
//! Everything runs on one thread, in tokio's current-thread runtime with a paused clock: when no task has anything to do, time moves on to the next timer.
//! Sockets, tasks, keys, epochs and seeds are handed to each node as its [`Environment`](rolecast::simulation::Environment); what is left of the operating system's randomness, the secrets of TLS, shows in the bytes of datagrams and not in their times or lengths.
//! So the trace of a run, which chains when, from where, to where and how much was sent, is the same for each repeat of a seed.
//!
//! Begin with `run`, which plays a scenario.
//! `network`, `rule` and `strays` are the UDP network and its faults; `place`, `process` and `panics` start, pause and kill nodes and notice their panics.
//! `program`, `electorate`, `workforce` and `store` are the programs on the nodes.
//! `witness`, `watch`, `journal` and `traffic` observe them for the checker.

mod electorate;
mod journal;
mod network;
mod panics;
mod place;
mod process;
mod program;
mod rule;
mod run;
mod store;
mod strays;
mod traffic;
mod watch;
mod witness;
mod workforce;

use std::borrow::Cow;
use std::io::Write;

use tokio::runtime::{Builder, Runtime};

use crate::check::{Broken, Violation};
use crate::run::Outcome;
use crate::scenario::{Level, Scenario};
use run::World;

pub(crate) use network::{Network, Shape};
pub(crate) use panics::Listening;
pub(crate) use place::{NodePlace, bytes as seeded_bytes};
pub(crate) use process::Process;
pub(crate) use rule::{Dice, Effect, Rule, RuleId};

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

/// A runtime whose clock jumps ahead whenever all tasks wait.
pub(crate) fn runtime() -> Runtime {
    seeded_runtime(0, || ())
}

/// Like [`runtime`], but calls `on_idle` whenever all tasks wait.
///
/// With `--cfg tokio_unstable`, the seed decides tokio's random choices, such as the branch of a `select!`. Rolecast itself leaves none to tokio.
pub(crate) fn seeded_runtime(seed: u64, on_idle: impl Fn() + Send + Sync + 'static) -> Runtime {
    let mut builder = Builder::new_current_thread();
    #[cfg(tokio_unstable)]
    builder.rng_seed(tokio::runtime::RngSeed::from_bytes(&seed.to_le_bytes()));
    #[cfg(not(tokio_unstable))]
    let _ = seed;
    builder
        .on_thread_park(on_idle)
        .enable_time()
        .start_paused(true)
        .build()
        .expect("a runtime of one thread needs nothing of the system")
}
