//! Simulations of programs that use Rolecast's public APIs on whole nodes.
//!
//! In each simulation, random programs record what they observe in a history.
//! A *model*, which shares no code with the product, then checks the history against the documented promises.
//! Unlike a [`Scenario`](crate::Scenario), such a run has no plan: it draws its faults and operations while it runs.
//!
//! The simulations in `pure.rs` run electors or keepers without nodes, which is far faster.
//!
//! The simulations need the gateway, so only the feature `models` compiles them. Every build knows their names.

#[cfg(feature = "models")]
mod aim;
// The hidden modules are public because this package's directed tests use their clients and their setup.
#[cfg(feature = "models")]
#[doc(hidden)]
pub mod attempts;
#[cfg(feature = "models")]
mod calls;
#[cfg(feature = "models")]
mod disruption;
#[cfg(feature = "models")]
mod fairness;
#[cfg(feature = "models")]
#[doc(hidden)]
pub mod gateway;
#[cfg(feature = "models")]
mod jobs;
#[cfg(feature = "models")]
#[doc(hidden)]
pub mod keepers;
#[cfg(feature = "models")]
mod lan;
#[cfg(feature = "models")]
mod leaders;
#[cfg(feature = "models")]
mod moves;
#[cfg(feature = "models")]
#[doc(hidden)]
pub mod owners;
#[cfg(feature = "models")]
mod programs;
#[cfg(feature = "models")]
mod pure;
#[cfg(feature = "models")]
mod receipts;
#[cfg(feature = "models")]
mod receivers;
#[cfg(feature = "models")]
mod runner;
#[cfg(feature = "models")]
mod sharing;
#[cfg(feature = "models")]
#[doc(hidden)]
pub mod store;
#[cfg(feature = "models")]
mod views;
#[cfg(feature = "models")]
#[doc(hidden)]
pub mod voters;

use serde::{Deserialize, Serialize};

use crate::{Outcome, regression_lines};

/// A simulation of programs, with the model that checks it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[allow(missing_docs, reason = "`Model::about` describes each variant")]
pub enum Model {
    Programs,
    Uploads,
    Gateway,
    Clients,
    Attempts,
    Schedules,
    Store,
    Leases,
    Owners,
    Voters,
    Calls,
    Jobs,
    Disruption,
    Moves,
    Fairness,
    Receivers,
    ManyNames,
    SharedFlows,
    Ordered,
    Views,
    Leaders,
}

/// One run of a model. Its replay line encodes these two fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ModelRun {
    /// The model to run.
    pub model: Model,
    /// The seed of all random choices.
    pub seed: u64,
}

/// The error for a model in a build without the feature `models`.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("this rolecast-sim has no models: build it with --features models, as `cargo sim` does")]
pub struct NotBuilt;

/// Checks that this build can run models.
///
/// # Errors
/// The feature `models` is off.
pub fn ensure_built() -> Result<(), NotBuilt> {
    cfg!(feature = "models").then_some(()).ok_or(NotBuilt)
}

impl Model {
    /// Every model, in the order in which the command lists and sweeps them.
    pub const ALL: [Model; 21] = [
        Model::Programs,
        Model::Uploads,
        Model::Gateway,
        Model::Clients,
        Model::Attempts,
        Model::Schedules,
        Model::Store,
        Model::Leases,
        Model::Owners,
        Model::Voters,
        Model::Calls,
        Model::Jobs,
        Model::Disruption,
        Model::Moves,
        Model::Fairness,
        Model::Receivers,
        Model::ManyNames,
        Model::SharedFlows,
        Model::Ordered,
        Model::Views,
        Model::Leaders,
    ];

    /// Finds a model by its [name](Model::name).
    #[must_use]
    pub fn named(name: &str) -> Option<Model> {
        Model::ALL.into_iter().find(|model| model.name() == name)
    }

    /// The value of `--scenario` that selects this model.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Model::Programs => "programs",
            Model::Uploads => "uploads",
            Model::Gateway => "gateway",
            Model::Clients => "clients",
            Model::Attempts => "attempts",
            Model::Schedules => "schedules",
            Model::Store => "store",
            Model::Leases => "leases",
            Model::Owners => "owners",
            Model::Voters => "voters",
            Model::Calls => "calls",
            Model::Jobs => "jobs",
            Model::Disruption => "disruption",
            Model::Moves => "moves",
            Model::Fairness => "fairness",
            Model::Receivers => "receivers",
            Model::ManyNames => "many-names",
            Model::SharedFlows => "shared-flows",
            Model::Ordered => "ordered",
            Model::Views => "views",
            Model::Leaders => "leaders",
        }
    }

    /// Describes the simulation in one sentence.
    #[must_use]
    pub fn about(self) -> &'static str {
        match self {
            Model::Programs => {
                "Rust programs with many tasks subscribe, send, run jobs and take locks."
            }
            Model::Uploads => {
                "Rust programs run beside senders that never finish their large payloads."
            }
            Model::Gateway => "Programs that use plain HTTP crash, hang and reconnect.",
            Model::Clients => "Programs that use the client protocol crash, hang and reconnect.",
            Model::Attempts => {
                "Long kept jobs with all options run while keepers and workers fail."
            }
            Model::Schedules => "Schedules run while keepers fail and one has the wrong date.",
            Model::Store => "Keepers without nodes store messages while disks and machines fail.",
            Model::Leases => "Keepers without nodes run jobs and schedules, and restore a backup.",
            Model::Owners => "Electors without nodes grant roles and order messages under faults.",
            Model::Voters => "The electors' log alone runs on a network that is cut in all shapes.",
            Model::Calls => "Requests, locks and shutdowns keep exact times on a fast network.",
            Model::Jobs => "Jobs in memory with all options keep exact times on a fast network.",
            Model::Disruption => "Restarts go unnoticed, and a failure delays no bystander.",
            Model::Moves => "Clients move from node to node, while these restart or crash.",
            Model::Fairness => "Workers give jobs back, which keep their places in a backlog.",
            Model::Receivers => "Receivers are slow, stall or get stuck, under each policy.",
            Model::ManyNames => {
                "Pattern subscribers stall with unread messages in thousands of roles."
            }
            Model::SharedFlows => {
                "Roles enter and leave shared flows, while their sender is cut off or crashes."
            }
            Model::Ordered => "Receivers of messages in total order are slow, stall or get stuck.",
            Model::Views => {
                "Nodes change and fail, and every view and every address has to be true."
            }
            Model::Leaders => {
                "Candidates serve a unique role, and readers join a ledger in total order."
            }
        }
    }

    /// The runs of this model that [`REGRESSIONS`](crate::REGRESSIONS) lists.
    #[must_use]
    pub fn regressions(self) -> Vec<ModelRun> {
        let runs = regression_lines().filter_map(ModelRun::parse);
        runs.filter(|run| run.model == self).collect()
    }
}

impl ModelRun {
    /// Runs the simulation, and checks its history.
    ///
    /// # Panics
    /// If [`ensure_built`] fails.
    #[must_use]
    pub fn run(self) -> Outcome {
        #[cfg(feature = "models")]
        return pure::run(self).unwrap_or_else(|| runner::run(self));
        #[cfg(not(feature = "models"))]
        panic!("{NotBuilt}")
    }

    /// Parses a line of the regressions such as `17 programs`; `None` if the line names no model.
    pub(crate) fn parse(line: &str) -> Option<ModelRun> {
        let (seed, name) = line.split_once(' ')?;
        Some(ModelRun {
            model: Model::named(name)?,
            seed: seed.parse().ok()?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Case, Family, replay};

    #[test]
    fn no_family_has_the_name_of_a_model() {
        for model in Model::ALL {
            assert!(Family::named(model.name()).is_none(), "{model:?}");
        }
    }

    #[test]
    fn a_replay_line_gives_back_the_model_and_the_seed() {
        for model in Model::ALL {
            let run = ModelRun {
                model,
                seed: u64::MAX,
            };
            let command = replay::model_command(run);
            let line = command.split('\'').nth(1).expect("the line is quoted");
            assert!(matches!(replay::decode_case(line), Ok(Case::Model(back)) if back == run));
            assert!(matches!(
                replay::decode(line),
                Err(replay::ReplayError::NoPlan)
            ));
        }
    }

    #[test]
    fn a_model_gets_only_its_own_regressions() {
        let has_seed = |model: Model| model.regressions().iter().any(|run| run.seed == 970_782);
        assert!(has_seed(Model::Gateway) && !has_seed(Model::Programs));
    }
}
