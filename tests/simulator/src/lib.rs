//! The deterministic simulator with which Rolecast tests itself. It builds on [`rolecast_sim`], the harness for users' tests.
//!
//! It runs the production [`Engine`](rolecast_protocol::Engine) of many nodes in virtual time, breaks the network and the nodes between them, and checks every promise from what the protocol cannot see.
//! A run follows from its seed alone: the same seed gives the same events, and the same [`TraceHash`], on every machine.
//!
//! ```
//! use rolecast_simulator::{Scenario, run};
//!
//! let outcome = run(&Scenario::draw(42, Some(3)));
//! assert!(outcome.violation.is_none());
//! assert_eq!(outcome.hash, run(&Scenario::draw(42, Some(3))).hash);
//! ```
//!
//! # Where to read
//!
//! `run` turns a scenario into an outcome, and is the place to begin.
//!
//! | module | what it holds |
//! | --- | --- |
//! | `scenario` | a run as data: nodes, fault plan, workload, and the replay line that encodes them |
//! | `world` | runs a scenario on engines, over a simulated network of links |
//! | `quic` | runs a scenario on whole nodes, over UDP in memory |
//! | `check` | the reference model, which checks the promises at both levels |
//! | `models` | programs that use the public APIs, and the models that check what they observe |
//! | `search` | many runs: exhaustive searches, planted bugs |
//! | `report` | what a run records: trace, statistics, reach probes, frames |

pub mod check;
pub mod models;
mod quic;
mod report;
mod run;
mod scenario;
mod search;
mod world;

pub use report::film::Passage;
pub use report::probe;
pub use report::statistics::{Quantiles, Statistics};
pub use report::trace::TraceHash;
#[cfg(feature = "qlog")]
pub use run::run_qlog;
pub use run::{Case, Outcome, pin_aims, run, run_filmed, run_recorded, run_traced};
pub use scenario::{FAMILIES, Family, Impossible, Level, NODES_MAX, NetworkShape, Scenario};
pub use scenario::{aim, plan, replay, words, workload};
#[cfg(feature = "canaries")]
pub use search::canary;
pub use search::{exhaust, pool};

/// Seeds, each with its family or model if it needs one, and replay lines at which a promise was once broken, one on a line; what follows a `#` says which.
pub const REGRESSIONS: &str = include_str!("../regressions.txt");

/// The scenarios in [`REGRESSIONS`], without the runs of models.
///
/// # Panics
/// A line of the file is neither a seed nor a replay line.
#[must_use]
pub fn regressions() -> Vec<Scenario> {
    let lines = regression_lines().filter(|line| models::ModelRun::parse(line).is_none());
    let scenario = |line: &str| {
        if let Some((seed, family)) = line.split_once(' ') {
            return Some(Scenario::draw_from(
                Family::named(family)?,
                seed.parse().ok()?,
                None,
            ));
        }
        let drawn = line.parse().ok().map(|seed| Scenario::draw(seed, None));
        drawn.or_else(|| replay::decode(line).ok())
    };
    lines
        .map(|line| scenario(line).expect("regressions are seeds and replay lines"))
        .collect()
}

/// The entries of [`REGRESSIONS`], without comments and empty lines.
fn regression_lines() -> impl Iterator<Item = &'static str> {
    let lines = REGRESSIONS
        .lines()
        .filter_map(|line| line.split('#').next());
    lines.map(str::trim).filter(|line| !line.is_empty())
}
