//! Runs a model in the harness of [`rolecast_sim::check()`], and turns the result into an [`Outcome`].

use std::cell::RefCell;
use std::time::{Duration, Instant};

use futures_util::future::LocalBoxFuture;
use rolecast_sim::internal::run_seed;
use rolecast_sim::{Check, Sim, secs};

use super::receivers::{self, Load};
use super::{
    Model, ModelRun, attempts, calls, disruption, fairness, gateway, jobs, leaders, moves,
    programs, sharing, views,
};
use crate::check::{Broken, Violation};
use crate::{Outcome, TraceHash, replay};

pub(super) fn run(run: ModelRun) -> Outcome {
    let started = Instant::now();
    let outcome = RefCell::new(Outcome::empty(run.seed, 0));
    let test = async |sim: Sim| {
        let _record = RecordOnDrop {
            sim: &sim,
            outcome: &outcome,
        };
        simulate(run.model, sim.clone()).await;
    };
    let check = Check::new().within(time_limit(run.model));
    let failure = run_seed(&check, run.seed, &test, replay::model_command(run));
    let mut outcome = outcome.into_inner();
    outcome.violation = failure.map(|what| Violation {
        at: rolecast_membership::Time::from_micros(outcome.statistics.virtual_us),
        node: Default::default(),
        broken: Broken::Model { what },
    });
    outcome.statistics.wall_us = started.elapsed().as_micros() as u64;
    outcome
}

/// The returned future panics if a promise is broken.
fn simulate(model: Model, sim: Sim) -> LocalBoxFuture<'static, ()> {
    match model {
        Model::Programs => Box::pin(programs::run(sim)),
        Model::Uploads => Box::pin(programs::run_with_abandoned_uploads(sim)),
        Model::Gateway | Model::Clients => Box::pin(gateway::run(sim, model == Model::Clients)),
        Model::Attempts => Box::pin(attempts::run(sim)),
        Model::Calls => Box::pin(calls::run(sim)),
        Model::Jobs => Box::pin(jobs::run(sim)),
        Model::Disruption => Box::pin(disruption::run(sim)),
        Model::Moves => Box::pin(moves::run(sim)),
        Model::Fairness => Box::pin(fairness::run(sim)),
        Model::Receivers => Box::pin(receivers::run(sim, Load::Window)),
        Model::ManyNames => Box::pin(receivers::run(sim, Load::Names)),
        Model::SharedFlows => Box::pin(sharing::run(sim)),
        Model::Ordered => Box::pin(receivers::run(sim, Load::TotalOrder)),
        Model::Views => Box::pin(views::run(sim)),
        Model::Leaders => Box::pin(leaders::run(sim)),
        Model::Schedules => attempts::schedules::run(sim),
        _ => unreachable!("{model:?} runs without nodes"),
    }
}

/// The virtual time after which a run counts as hung.
fn time_limit(model: Model) -> Duration {
    match model {
        Model::Programs | Model::Uploads | Model::Gateway | Model::Clients => secs(900),
        Model::Attempts => secs(3_000),
        Model::Views => secs(600),
        Model::Schedules => secs(20_000),
        Model::Calls | Model::Jobs | Model::Leaders => secs(120),
        Model::Receivers | Model::ManyNames | Model::SharedFlows | Model::Ordered => secs(240),
        Model::Disruption | Model::Moves | Model::Fairness => secs(240),
        _ => unreachable!("{model:?} runs without nodes"),
    }
}

/// Copies the run's hash and figures into its outcome when the run ends, even by a panic or a timeout.
struct RecordOnDrop<'a> {
    sim: &'a Sim,
    outcome: &'a RefCell<Outcome>,
}

impl Drop for RecordOnDrop<'_> {
    fn drop(&mut self) {
        let mut outcome = self.outcome.borrow_mut();
        outcome.nodes = self.sim.place_count();
        outcome.hash = TraceHash(self.sim.trace_hash());
        outcome.statistics.virtual_us = self.sim.now().as_micros() as u64;
    }
}
