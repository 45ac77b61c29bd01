//! Runs a scenario or a model once, and describes the outcome.

use std::io::Write;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Instant;

use rolecast_sim::internal::said;

use crate::check::{Broken, Recorded, Violation};
use crate::models::ModelRun;
use crate::quic;
use crate::report::film::{Film, Passage};
use crate::report::probe::Reached;
use crate::report::statistics::Statistics;
use crate::report::trace::{Trace, TraceHash};
use crate::scenario::plan::{FaultKind, Slot};
use crate::scenario::{Level, Scenario, replay};
use crate::world::World;

/// Anything that the simulator can run, and that a replay line can encode.
#[derive(Clone, Debug)]
pub enum Case {
    /// A run whose faults and operations are fixed before it starts.
    Planned(Box<Scenario>),
    /// A run of a model, which draws its faults and operations while it runs.
    Model(ModelRun),
}

/// The result of a run.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// Its seed.
    pub seed: u64,
    /// How many places for nodes there were.
    pub nodes: Slot,
    /// The promise that was broken, if one was.
    pub violation: Option<Violation>,
    /// The hash of all events. For whole nodes, it covers the time, addresses and length of each datagram.
    pub hash: TraceHash,
    /// The faults of the plan, each with whether anything came of it.
    pub effects: Vec<((FaultKind, Option<FaultKind>), bool)>,
    /// Figures.
    pub statistics: Statistics,
    /// The probes that fired: rare situations that a sweep should reach.
    pub reached: Reached,
    /// Everything that happened at the edges of the engines, if that was asked for.
    pub observations: Vec<Recorded>,
    /// Everything that travelled between them, if that was asked for.
    pub passages: Vec<Passage>,
}

impl Case {
    /// Runs the scenario or the model.
    #[must_use]
    pub fn run(&self) -> Outcome {
        match self {
            Case::Planned(scenario) => run(scenario),
            Case::Model(model_run) => model_run.run(),
        }
    }

    /// The name of the scenario's family, or of the model.
    #[must_use]
    pub fn name(&self) -> &str {
        match self {
            Case::Planned(scenario) => &scenario.family,
            Case::Model(run) => run.model.name(),
        }
    }

    /// The command that runs this case again.
    #[must_use]
    pub fn replay_command(&self) -> String {
        match self {
            Case::Planned(scenario) => replay::command(scenario),
            Case::Model(run) => replay::model_command(*run),
        }
    }
}

impl From<Scenario> for Case {
    fn from(scenario: Scenario) -> Self {
        Case::Planned(Box::new(scenario))
    }
}

impl Outcome {
    /// An outcome without a violation, events or figures.
    pub(crate) fn empty(seed: u64, nodes: Slot) -> Self {
        Outcome {
            seed,
            nodes,
            violation: None,
            hash: Trace::new(None).hash(),
            effects: Vec::new(),
            statistics: Statistics::default(),
            reached: Reached::default(),
            observations: Vec::new(),
            passages: Vec::new(),
        }
    }
}

/// Runs a scenario at its level to its end, or to the first broken promise.
#[must_use]
pub fn run(scenario: &Scenario) -> Outcome {
    start(scenario, None, false, Film::off())
}

/// As [`run`], writing a line for everything that happens.
#[must_use]
pub fn run_traced(scenario: &Scenario, sink: Box<dyn Write + Send>) -> Outcome {
    start(scenario, Some(sink), false, Film::off())
}

/// As [`run`], keeping every observation that the reference model got.
#[must_use]
pub fn run_recorded(scenario: &Scenario) -> Outcome {
    start(scenario, None, true, Film::off())
}

/// As [`run_recorded`], keeping everything that travelled too.
#[must_use]
pub fn run_filmed(scenario: &Scenario) -> Outcome {
    start(scenario, None, true, Film::on())
}

/// As [`run`] or, with a sink, as [`run_traced`], while QUIC writes a file in qlog's format into this directory for each connection.
///
/// # Errors
/// The directory cannot be made, or the scenario is one of engines, which speak no QUIC.
#[cfg(feature = "qlog")]
pub fn run_qlog(
    scenario: &Scenario,
    sink: Option<Box<dyn Write + Send>>,
    dir: &std::path::Path,
) -> std::io::Result<Outcome> {
    if scenario.level == Level::Engine {
        let why = "engines speak no QUIC: qlog goes with the level quic";
        return Err(std::io::Error::new(std::io::ErrorKind::InvalidInput, why));
    }
    std::fs::create_dir_all(dir)?;
    Ok(timed(scenario, || quic::run_qlog(scenario, sink, dir)))
}

/// Runs a scenario of engines, and returns it with planned faults in place of the aims that fired.
#[must_use]
pub fn pin_aims(scenario: &Scenario) -> Scenario {
    let mut world = World::new(scenario, None, false, Film::off());
    // The faults up to a violation or a panic are the ones that matter.
    let _ = catch_unwind(AssertUnwindSafe(|| world.play()));
    let mut pinned = scenario.clone();
    pinned.aims.clear();
    pinned.plan.faults = world.into_faults();
    pinned.plan.faults.sort_by_key(|fault| fault.at_us);
    pinned
}

fn start(
    scenario: &Scenario,
    sink: Option<Box<dyn Write + Send>>,
    record: bool,
    film: Film,
) -> Outcome {
    timed(scenario, || match scenario.level {
        Level::Engine => World::new(scenario, sink, record, film).run(),
        Level::Quic | Level::Electors | Level::Queues | Level::Kept => {
            quic::run(scenario, sink, record, film.is_on())
        }
    })
}

/// Runs a world and measures its real time; a panic counts as a broken promise.
fn timed(scenario: &Scenario, world: impl FnOnce() -> Outcome) -> Outcome {
    let start = Instant::now();
    // Nothing of the world is used after a panic.
    let mut outcome = catch_unwind(AssertUnwindSafe(world))
        .unwrap_or_else(|panic| panicked(scenario, said(panic.as_ref())));
    outcome.statistics.wall_us = u64::try_from(start.elapsed().as_micros()).unwrap_or(u64::MAX);
    outcome
}

/// The outcome of a run that ended in a panic.
fn panicked(scenario: &Scenario, what: String) -> Outcome {
    let broken = Broken::Panic { what };
    Outcome {
        violation: Some(Violation {
            at: Default::default(),
            node: Default::default(),
            broken,
        }),
        ..Outcome::empty(scenario.seed, scenario.nodes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Family, Level};

    /// A short sweep for `cargo test --workspace`; the long tests have the thorough ones.
    #[test]
    fn engines_and_whole_nodes_keep_their_promises_through_partitions() {
        let family = Family::named("partitions").expect("the family exists");
        for (level, seeds) in [(Level::Engine, 0..6), (Level::Quic, 0..1)] {
            let mut was_disturbed = false;
            for seed in seeds {
                let drawn = Scenario::draw_from(family, seed, Some(3));
                let outcome = run(&Scenario { level, ..drawn });
                assert_eq!(outcome.violation, None, "seed {seed} at {level:?}");
                was_disturbed |= outcome.effects.iter().any(|(_, had_effect)| *had_effect);
            }
            assert!(was_disturbed, "no fault had an effect at {level:?}");
        }
    }
}
