//! Many runs: seed after seed, on several threads, reported in the order of the seeds.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::{Duration, Instant};

use serde::Serialize;

use rolecast_sim::plan::{FaultKind, Slot};
use rolecast_sim::pool;
use rolecast_sim::probe::Probe;
use rolecast_sim::replay;
use rolecast_sim::{Family, Level, Scenario};
use rolecast_sim::{Outcome, run};

/// Which seeds to run, and how.
#[derive(Clone, Debug)]
pub(crate) struct Sweep {
    /// The seeds; the end is not among them.
    pub(crate) seeds: Range<u64>,
    /// Scenarios to run before all seeds, for a part of the budget.
    pub(crate) first: Vec<Scenario>,
    /// The family of every run; drawn from the seed if not given.
    pub(crate) family: Option<&'static Family>,
    /// How many nodes each run has; drawn from the seed if not given.
    pub(crate) nodes: Option<Slot>,
    /// What is run of each: engines, or whole nodes.
    pub(crate) level: Level,
    /// How many threads run seeds.
    pub(crate) jobs: usize,
    /// No seed but the first is begun after so much real time.
    pub(crate) budget: Option<Duration>,
}

/// Where the scenario of a run comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Source {
    Stored,
    Drawn,
}

/// What came of a sweep.
#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct Summary {
    /// How many seeds ran.
    pub(crate) runs: u64,
    /// How many seeds were asked for.
    pub(crate) asked: u64,
    /// The seeds at which a promise was broken.
    pub(crate) failures: Vec<Failure>,
    /// For each kind of fault how often it was drawn, and how often something came of it.
    pub(crate) faults: BTreeMap<&'static str, Effect>,
    /// Kinds of faults that were drawn and never had an effect: they test nothing.
    pub(crate) faults_without_effect: Vec<&'static str>,
    /// How many runs came to each probe.
    pub(crate) probes: BTreeMap<&'static str, u64>,
    /// The probes that no run came to.
    pub(crate) probes_never_hit: Vec<&'static str>,
    /// How many seeds ran a second time, in a fresh process.
    pub(crate) ran_again: u64,
    /// The seeds that gave another run there.
    pub(crate) not_repeated: Vec<u64>,
    /// What engines were told and what they said, in all runs together.
    pub(crate) events: u64,
    /// Multicast messages accepted.
    pub(crate) messages: u64,
    /// Multicast messages put into inboxes.
    pub(crate) deliveries: u64,
    /// Calls accepted.
    pub(crate) calls: u64,
    /// Gaps put into inboxes.
    pub(crate) gaps: u64,
    /// Nodes declared down while they lived.
    pub(crate) renewals: u64,
    /// Virtual time of all runs together, in seconds.
    pub(crate) virtual_s: u64,
    /// Real time, in seconds.
    pub(crate) wall_s: f64,
    /// Seeds in a minute of real time.
    pub(crate) seeds_per_minute: f64,
    /// Events in a second of real time.
    pub(crate) events_per_second: f64,
}

/// A seed at which a promise was broken.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Failure {
    /// The seed.
    pub(crate) seed: u64,
    /// How many nodes there were.
    pub(crate) nodes: Slot,
    /// The family that its scenario is of.
    pub(crate) family: String,
    /// The broken promise.
    pub(crate) violation: String,
    /// The command that repeats it, with the line that holds the whole scenario.
    pub(crate) replay: String,
}

/// How often a kind of fault was drawn, and mattered.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub(crate) struct Effect {
    /// How often it was drawn.
    pub(crate) drawn: u64,
    /// How often something came of it.
    pub(crate) effective: u64,
}

impl Sweep {
    /// Runs the stored scenarios and then the seeds; `on_outcome` sees every outcome in that order.
    pub(crate) fn run(&self, mut on_outcome: impl FnMut(Source, &Outcome)) -> Summary {
        let start = Instant::now();
        let drawn = self.seeds.end.saturating_sub(self.seeds.start);
        let mut summary = Summary {
            asked: drawn.saturating_add(self.first.len() as u64),
            ..Summary::default()
        };
        for source in [Source::Stored, Source::Drawn] {
            let (count, budget) = match source {
                Source::Stored => (self.first.len(), self.budget.map(|all| all / STORED_SHARE)),
                Source::Drawn => (usize::try_from(drawn).unwrap_or(usize::MAX), self.budget),
            };
            let scenario = |index: usize| match source {
                Source::Stored => self.at_level(self.first[index].clone()),
                Source::Drawn => self.scenario(self.seeds.start + index as u64),
            };
            pool::in_order(
                self.jobs,
                count,
                |index| {
                    let is_first_seed = source == Source::Drawn && index == 0;
                    !is_first_seed && budget.is_some_and(|budget| start.elapsed() >= budget)
                },
                |index| run(&scenario(index)),
                |index, outcome| {
                    summary.add(&outcome, || scenario(index));
                    on_outcome(source, &outcome);
                },
            );
        }
        summary.finish(self.level, start.elapsed());
        summary
    }

    /// The scenario that a seed stands for in this sweep.
    #[must_use]
    pub(crate) fn scenario(&self, seed: u64) -> Scenario {
        self.at_level(match self.family {
            Some(family) => Scenario::draw_from(family, seed, self.nodes),
            None => Scenario::draw(seed, self.nodes),
        })
    }

    fn at_level(&self, scenario: Scenario) -> Scenario {
        Scenario {
            level: self.level,
            ..scenario
        }
    }
}

impl Summary {
    /// Whether every promise held, every run can be repeated, and no kind of fault was for nothing.
    #[must_use]
    pub(crate) fn held(&self) -> bool {
        self.failures.is_empty()
            && self.not_repeated.is_empty()
            && self.faults_without_effect.is_empty()
    }

    fn add(&mut self, outcome: &Outcome, scenario: impl FnOnce() -> Scenario) {
        self.runs += 1;
        for probe in outcome.reached.iter() {
            *self.probes.entry(probe.sentence()).or_default() += 1;
        }
        for &((kind, manner), effective) in &outcome.effects {
            for kind in [kind].into_iter().chain(manner) {
                let effect = self.faults.entry(kind.name()).or_default();
                effect.drawn += 1;
                effect.effective += u64::from(effective);
            }
        }
        let statistics = &outcome.statistics;
        self.events += statistics.events;
        self.messages += statistics.messages;
        self.deliveries += statistics.deliveries;
        self.calls += statistics.calls;
        self.gaps += statistics.gaps;
        self.renewals += statistics.renewals;
        self.virtual_s += statistics.virtual_us / 1_000_000;
        if let Some(violation) = &outcome.violation {
            let scenario = scenario();
            self.failures.push(Failure {
                seed: outcome.seed,
                nodes: outcome.nodes,
                violation: violation.to_string(),
                replay: replay::command(&scenario),
                family: scenario.family,
            });
        }
    }

    fn finish(&mut self, level: Level, wall: Duration) {
        self.wall_s = wall.as_secs_f64();
        self.seeds_per_minute = self.runs as f64 * 60.0 / self.wall_s.max(1e-9);
        self.events_per_second = self.events as f64 / self.wall_s.max(1e-9);
        self.probes_never_hit = Probe::ALL
            .iter()
            .filter(|probe| probe.is_seen_at(level))
            .map(|probe| probe.sentence())
            .filter(|sentence| !self.probes.contains_key(sentence))
            .collect();
        // A few draws of a kind may all miss; of this many, at least one must have an effect.
        self.faults_without_effect = FaultKind::ALL
            .into_iter()
            .filter(|kind| kind.acts_at(level))
            .map(FaultKind::name)
            .filter(|name| {
                self.faults
                    .get(name)
                    .is_some_and(|e| e.drawn >= DRAWS_ENOUGH && e.effective == 0)
            })
            .collect();
    }
}

/// The stored scenarios get one of so many parts of a budget.
const STORED_SHARE: u32 = 4;
/// How often a kind of fault must be drawn before its lack of effect fails the sweep.
const DRAWS_ENOUGH: u64 = 20;
