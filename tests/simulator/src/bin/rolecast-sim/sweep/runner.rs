//! Many runs: seed after seed, on several threads, reported in the order of the seeds.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::{Duration, Instant};

use serde::Serialize;

use rolecast_simulator::plan::{FaultKind, Slot};
use rolecast_simulator::pool;
use rolecast_simulator::probe::Probe;
use rolecast_simulator::{Case, Outcome};

use crate::subject::Subject;

/// Which seeds to run, and how.
#[derive(Clone, Debug)]
pub(crate) struct Sweep {
    /// The seeds; the end is not among them.
    pub(crate) seeds: Range<u64>,
    /// The stored cases, which run before the seeds and get a part of the budget.
    pub(crate) first: Vec<Case>,
    /// What each seed runs.
    pub(crate) subject: Subject,
    /// How many threads run seeds.
    pub(crate) jobs: usize,
    /// After this much real time, no further run starts. The first seed always runs.
    pub(crate) budget: Option<Duration>,
}

/// Where the scenario of a run comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Source {
    Stored,
    Drawn,
}

/// The totals of a sweep.
#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct Summary {
    /// How many seeds ran.
    pub(crate) runs: u64,
    /// How many seeds were asked for.
    pub(crate) asked: u64,
    /// The seeds at which a promise was broken.
    pub(crate) failures: Vec<Failure>,
    /// For each kind of fault, how often it was drawn and how often it had an effect.
    pub(crate) faults: BTreeMap<&'static str, Effect>,
    /// Kinds of faults that were drawn and never had an effect: they test nothing.
    pub(crate) faults_without_effect: Vec<&'static str>,
    /// How many runs reached each probe.
    pub(crate) probes: BTreeMap<&'static str, u64>,
    /// The probes that no run reached.
    pub(crate) probes_never_hit: Vec<&'static str>,
    /// How many seeds ran a second time, in a fresh process.
    pub(crate) ran_again: u64,
    /// The seeds whose second run had a different hash.
    pub(crate) not_repeated: Vec<u64>,
    /// The engines' inputs and outputs, in all runs together.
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
    /// The name of the scenario's family, or of the model.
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
    /// How often it had an effect.
    pub(crate) effective: u64,
}

impl Sweep {
    /// Runs the stored scenarios and then the seeds; `on_outcome` sees every outcome in that order.
    pub(crate) fn run(&self, mut on_outcome: impl FnMut(Source, &Outcome)) -> Summary {
        let start = Instant::now();
        let mut summary = self.empty_summary();
        for source in [Source::Stored, Source::Drawn] {
            let (count, budget) = match source {
                Source::Stored => (self.first.len(), self.budget.map(|all| all / STORED_SHARE)),
                Source::Drawn => (self.seed_count(), self.budget),
            };
            let case = |index| self.case(source, index);
            pool::in_order(
                self.jobs,
                count,
                |index| {
                    let is_first_seed = source == Source::Drawn && index == 0;
                    !is_first_seed && budget.is_some_and(|budget| start.elapsed() >= budget)
                },
                |index| case(index).run(),
                |index, outcome| {
                    summary.add(&outcome, || case(index));
                    on_outcome(source, &outcome);
                },
            );
        }
        summary.finish(self.subject, start.elapsed());
        summary
    }

    /// How many seeds the range has.
    pub(super) fn seed_count(&self) -> usize {
        let count = self.seeds.end.saturating_sub(self.seeds.start);
        usize::try_from(count).unwrap_or(usize::MAX)
    }

    /// The stored case or the seed with this index.
    pub(super) fn case(&self, source: Source, index: usize) -> Case {
        match source {
            Source::Stored => self.first[index].clone(),
            Source::Drawn => self.subject.case(self.seeds.start + index as u64),
        }
    }

    /// The summary before the first run.
    pub(super) fn empty_summary(&self) -> Summary {
        Summary {
            asked: self.seed_count().saturating_add(self.first.len()) as u64,
            ..Summary::default()
        }
    }
}

impl Summary {
    /// Whether some seed ran, every promise held, every repeated seed gave the same run, and every kind of fault had an effect.
    #[must_use]
    pub(crate) fn has_passed(&self) -> bool {
        self.runs > 0
            && self.failures.is_empty()
            && self.not_repeated.is_empty()
            && self.faults_without_effect.is_empty()
    }

    /// How many seeds gave the same run again in a fresh process.
    pub(crate) fn repeated(&self) -> u64 {
        self.ran_again - self.not_repeated.len() as u64
    }

    pub(super) fn add(&mut self, outcome: &Outcome, case: impl FnOnce() -> Case) {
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
            let case = case();
            self.failures.push(Failure {
                seed: outcome.seed,
                nodes: outcome.nodes,
                violation: violation.to_string(),
                replay: case.replay_command(),
                family: case.name().to_owned(),
            });
        }
    }

    pub(super) fn finish(&mut self, subject: Subject, wall: Duration) {
        self.wall_s = wall.as_secs_f64();
        self.seeds_per_minute = self.runs as f64 * 60.0 / self.wall_s.max(1e-9);
        self.events_per_second = self.events as f64 / self.wall_s.max(1e-9);
        // A model has neither probes nor a plan of faults.
        let Subject::Planned { level, .. } = subject else {
            return;
        };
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

/// The stored cases may use the budget divided by this number.
pub(super) const STORED_SHARE: u32 = 4;
/// How often a kind of fault must be drawn before its lack of effect fails the sweep.
const DRAWS_ENOUGH: u64 = 20;
