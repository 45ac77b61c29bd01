//! What `run` and `sweep` simulate: the options that select it, and the case that each seed stands for.

use clap::Args;
use rolecast_simulator::models::{self, Model, ModelRun};
use rolecast_simulator::plan::Slot;
use rolecast_simulator::{Case, FAMILIES, Family, Level, NODES_MAX, Scenario, regressions};

use crate::args;

#[derive(Args)]
pub(crate) struct SubjectArgs {
    /// The kind of scenario, or the model (see `rolecast-sim scenarios`); a kind is drawn from the seed if not given.
    #[arg(long, value_parser = parse_scenario)]
    scenario: Option<Named>,
    /// How many nodes the mesh has; drawn from the seed if not given.
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=i64::from(NODES_MAX)))]
    nodes: Option<u16>,
    /// What is run: `engine` (the default), engines over simulated links; `quic`, whole nodes over simulated sockets; or `electors`, `queues` and `kept`, whole nodes that use these.
    #[arg(long, value_parser = args::parse_level)]
    level: Option<Level>,
}

/// A value of `--scenario`.
#[derive(Clone, Copy, Debug)]
enum Named {
    Family(&'static Family),
    Model(Model),
}

/// What is simulated. Together with a seed, a subject determines a run.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Subject {
    /// Scenarios at one level. The seed chooses the family and the number of nodes unless they are given.
    Planned {
        family: Option<&'static Family>,
        nodes: Option<Slot>,
        level: Level,
    },
    Model(Model),
}

/// The families that `sweep --all` sweeps by name, on engines.
const SWEPT_BY_NAME: [&str; 6] = [
    "dense",
    "lasting",
    "dead-links",
    "attached",
    "patterns",
    "names",
];

impl SubjectArgs {
    /// Returns the subject that the options select, or the reason why it cannot run.
    pub(crate) fn resolve(&self) -> Result<Subject, String> {
        let planned = |family| Subject::Planned {
            family,
            nodes: self.nodes,
            level: self.level.unwrap_or(Level::Engine),
        };
        match self.scenario {
            None => Ok(planned(None)),
            Some(Named::Family(family)) => Ok(planned(Some(family))),
            Some(Named::Model(_)) if self.nodes.is_some() || self.level.is_some() => {
                Err("a model starts its own nodes: leave out --nodes and --level".to_owned())
            }
            Some(Named::Model(model)) => {
                models::ensure_built().map_err(|error| error.to_string())?;
                Ok(Subject::Model(model))
            }
        }
    }
}

impl Subject {
    /// The subjects of `sweep --all`.
    pub(crate) fn all() -> Vec<Subject> {
        let planned = |family, level| Subject::Planned {
            family,
            nodes: None,
            level,
        };
        let levels = Level::ALL.map(|level| planned(None, level));
        let families = SWEPT_BY_NAME.map(|name| {
            let family = Family::named(name).expect("the list has only names of families");
            planned(Some(family), Level::Engine)
        });
        [&levels[..], &families, &Model::ALL.map(Subject::Model)].concat()
    }

    /// This subject's weight when `sweep --all` divides its time.
    ///
    /// A subject gets more if planted bugs have needed many of its seeds, or if its runs are too long for one share.
    pub(crate) fn share(self) -> u32 {
        match self {
            Subject::Planned {
                family: None,
                level: Level::Engine,
                ..
            } => 8,
            Subject::Planned {
                family: Some(family),
                ..
            } if family.name == "dense" => 12,
            Subject::Model(Model::Gateway) => 8,
            Subject::Model(Model::Receivers | Model::Jobs) => 4,
            Subject::Model(Model::Leases | Model::Programs | Model::Views) => 3,
            Subject::Model(
                Model::Owners
                | Model::Store
                | Model::Attempts
                | Model::Clients
                | Model::ManyNames
                | Model::SharedFlows
                | Model::Ordered
                | Model::Leaders,
            ) => 2,
            Subject::Planned { .. } | Subject::Model(_) => 1,
        }
    }

    /// The case that a seed stands for.
    pub(crate) fn case(self, seed: u64) -> Case {
        match self {
            Subject::Planned {
                family,
                nodes,
                level,
            } => {
                let drawn = match family {
                    Some(family) => Scenario::draw_from(family, seed, nodes),
                    None => Scenario::draw(seed, nodes),
                };
                Scenario { level, ..drawn }.into()
            }
            Subject::Model(model) => Case::Model(ModelRun { model, seed }),
        }
    }

    /// The cases that have failed in the past, which a sweep runs first.
    pub(crate) fn regressions(self) -> Vec<Case> {
        match self {
            Subject::Planned {
                family: None,
                nodes: None,
                level,
            } => regressions()
                .into_iter()
                // A run with keepers takes seconds, so that level runs only its own regressions.
                .filter(|stored| level != Level::Kept || stored.level == level)
                .map(|stored| Scenario { level, ..stored }.into())
                .collect(),
            // A stored scenario has its own family and size, so it cannot honour these options.
            Subject::Planned { .. } => Vec::new(),
            Subject::Model(model) => model.regressions().into_iter().map(Case::Model).collect(),
        }
    }

    /// The command-line options that select this subject.
    pub(crate) fn options(self) -> Vec<String> {
        match self {
            Subject::Planned {
                family,
                nodes,
                level,
            } => {
                let mut options = vec![format!("--level={}", level.name())];
                options.extend(family.map(|family| format!("--scenario={}", family.name)));
                options.extend(nodes.map(|nodes| format!("--nodes={nodes}")));
                options
            }
            Subject::Model(model) => vec![format!("--scenario={}", model.name())],
        }
    }
}

fn parse_scenario(name: &str) -> Result<Named, String> {
    let family = Family::named(name).map(Named::Family);
    let model = Model::named(name).map(Named::Model);
    family.or(model).ok_or_else(|| {
        let families = FAMILIES.iter().map(|family| family.name);
        let names: Vec<&str> = families.chain(Model::ALL.map(Model::name)).collect();
        format!("there is no such scenario; there are {}", names.join(", "))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_name_is_answered_with_the_known_names() {
        let churn = parse_scenario("churn");
        assert!(matches!(churn, Ok(Named::Family(family)) if family.name == "churn"));
        let error = parse_scenario("storm").expect_err("there is none");
        for name in ["swarm", "churn", "gateway"] {
            assert!(error.contains(name), "{error}");
        }
    }

    #[test]
    fn the_command_accepts_the_options_of_every_subject() {
        for subject in Subject::all() {
            let line = format!("rolecast-sim hashes {} 1", subject.options().join(" "));
            let parsed = rolecast_usage::parse::<crate::Cli>(line.split(' '));
            assert_eq!(parsed.err(), None);
        }
    }
}
