//! Runs a world of pure state machines, which needs no nodes and no runtime.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Instant;

use rolecast_membership::Time;
use rolecast_sim::internal::Listening;

use super::{Model, ModelRun, owners, store, voters};
use crate::check::{Broken, Violation};
use crate::{Outcome, TraceHash};

pub(super) trait PureWorld {
    /// Runs to the end. A broken promise is an error or a panic.
    fn play(&mut self) -> Result<(), String>;

    fn summary(&mut self) -> Summary;
}

/// How far a run has come.
pub(super) struct Summary {
    pub(super) nodes: usize,
    pub(super) virtual_us: u64,
    /// The next number of the world's generator. Every message draws its delay there, so this number serves as the run's hash.
    pub(super) next_random: u64,
}

/// Returns `None` if the model runs on whole nodes.
pub(super) fn run(ModelRun { model, seed }: ModelRun) -> Option<Outcome> {
    let draw: fn(u64) -> Box<dyn PureWorld> = match model {
        Model::Store => |seed| Box::new(store::World::draw(seed)),
        Model::Leases => |seed| Box::new(store::World::with_jobs(seed)),
        Model::Owners => |seed| Box::new(owners::World::draw(seed)),
        Model::Voters => |seed| Box::new(voters::World::draw(seed)),
        _ => return None,
    };
    let started = Instant::now();
    let panics = Listening::start();
    let mut world = None;
    // After a panic, only the world's summary is read.
    let played = catch_unwind(AssertUnwindSafe(|| world.insert(draw(seed)).play()));
    let played = played.unwrap_or_else(|_| Err(panics.first().unwrap_or_default()));
    let mut outcome = Outcome::empty(seed, 0);
    if let Some(summary) = world.map(|mut world| world.summary()) {
        outcome.nodes = summary.nodes as _;
        outcome.hash = TraceHash(summary.next_random);
        outcome.statistics.virtual_us = summary.virtual_us;
    }
    outcome.violation = played.err().map(|what| Violation {
        at: Time::from_micros(outcome.statistics.virtual_us),
        node: Default::default(),
        broken: Broken::Model { what },
    });
    outcome.statistics.wall_us = started.elapsed().as_micros() as u64;
    Some(outcome)
}
