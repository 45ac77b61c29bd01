//! `sweep`: many seeds.

mod interleave;
pub(crate) mod runner;

use std::io::{self, IsTerminal as _, Write};
use std::ops::Range;
use std::process::{Command, ExitCode};
use std::time::Duration;

use clap::Args;
use rolecast_simulator::{Outcome, TraceHash, models, pool};

use crate::output::Progress;
use crate::subject::{Subject, SubjectArgs};
use crate::{args, code, memory, output, refuse};
use runner::{Source, Summary, Sweep};

#[derive(Args)]
pub(crate) struct SweepArgs {
    /// The seeds, as FIRST..END; END is not among them.
    #[arg(long, value_parser = args::parse_seeds)]
    seeds: Range<u64>,
    /// Skip the stored seeds, at which a promise was once broken.
    #[arg(long)]
    no_stored: bool,
    /// How many threads run seeds; one for each core if not given.
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=1024))]
    jobs: Option<u16>,
    /// End after about so much real time, such as 60s or 5m. The seeds that once failed get at most a quarter of it.
    #[arg(long, value_parser = args::parse_budget)]
    budget: Option<Duration>,
    #[command(flatten)]
    subject: SubjectArgs,
    /// Sweep every level, the special scenarios and every model at once; they share the budget.
    #[arg(long, conflicts_with_all = ["scenario", "nodes", "level"])]
    all: bool,
    /// Print one JSON object with the summary; with --all, one for each sweep.
    #[arg(long)]
    json: bool,
}

#[derive(Args)]
pub(crate) struct HashesArgs {
    /// The seeds.
    seeds: Vec<u64>,
    #[command(flatten)]
    subject: SubjectArgs,
}

/// One in this many seeds runs a second time, in a fresh process.
const REPEAT_EVERY: u64 = 20;
/// The most seeds that one fresh process repeats.
const SEEDS_PER_PROCESS: usize = 500;

impl SweepArgs {
    fn jobs(&self) -> usize {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        self.jobs.map_or(cores, usize::from)
    }

    fn sweep_of(&self, subject: Subject) -> Sweep {
        let jobs = self.jobs();
        // The rest of the budget is for the repeated seeds, which run on one thread for each subject.
        let share = REPEAT_EVERY as f64 / (REPEAT_EVERY as f64 + jobs as f64);
        Sweep {
            seeds: self.seeds.clone(),
            first: if self.no_stored {
                Vec::new()
            } else {
                subject.regressions()
            },
            subject,
            jobs,
            budget: self.budget.map(|total| total.mul_f64(share)),
        }
    }
}

pub(crate) fn sweep(args: &SweepArgs) -> io::Result<ExitCode> {
    if args.all {
        return sweep_all(args);
    }
    let subject = match args.subject.resolve() {
        Ok(subject) => subject,
        Err(why) => return Ok(refuse(why)),
    };
    let at_once = args.jobs().min(args.seeds.clone().count());
    if let Err(code) = memory::check_subject(subject, at_once) {
        return Ok(code);
    }
    let summary = run_sweeps(args, &[subject])?.remove(0);
    let mut out = anstream::stdout().lock();
    if args.json {
        serde_json::to_writer(&mut out, &summary)?;
        writeln!(out)?;
    } else {
        output::human_sweep(&mut out, subject, &summary)?;
    }
    Ok(code(summary.has_passed()))
}

/// Sweeps every subject, and goes on after a failure.
fn sweep_all(args: &SweepArgs) -> io::Result<ExitCode> {
    if let Err(error) = models::ensure_built() {
        return Ok(refuse(error));
    }
    let subjects = Subject::all();
    let summaries = run_sweeps(args, &subjects)?;
    let mut out = anstream::stdout();
    let mut failures = 0;
    for (&subject, summary) in subjects.iter().zip(summaries) {
        let options = subject.options().join(" ");
        failures += usize::from(!summary.has_passed());
        if args.json {
            let mut object = serde_json::to_value(&summary)?;
            object["options"] = options.into();
            writeln!(out, "{object}")?;
        } else {
            writeln!(out, "sweep {options}")?;
            output::human_sweep(&mut out, subject, &summary)?;
            writeln!(out)?;
        }
    }
    if !args.json {
        writeln!(out, "{failures} of {} sweeps failed", subjects.len())?;
    }
    Ok(code(failures == 0))
}

/// Runs the regressions and the seeds of the subjects, and then repeats some seeds in fresh processes.
fn run_sweeps(args: &SweepArgs, subjects: &[Subject]) -> io::Result<Vec<Summary>> {
    let sweeps = Vec::from_iter(subjects.iter().map(|&subject| args.sweep_of(subject)));
    let asked = sweeps.iter().map(|sweep| sweep.empty_summary().asked);
    let asked = asked.fold(0, u64::saturating_add);
    let mut progress = Progress::new(io::stderr().is_terminal(), asked, "seeds");
    let mut again = vec![Vec::new(); sweeps.len()];
    let mut on_outcome = |sweep: usize, source, outcome: &Outcome| {
        if let Some(violation) = &outcome.violation {
            // Printed at once, so that a user who stops the sweep before its summary still sees the failure.
            progress.clear();
            if args.all {
                anstream::eprint!("{}: ", subjects[sweep].options().join(" "));
            }
            anstream::eprintln!("seed {} broke a promise: {violation}", outcome.seed);
        }
        progress.note(outcome.violation.is_some());
        if source == Source::Drawn && (outcome.seed - args.seeds.start).is_multiple_of(REPEAT_EVERY)
        {
            again[sweep].push((outcome.seed, outcome.hash));
        }
    };
    let mut summaries = match &sweeps[..] {
        [only] => vec![only.run(|source, outcome| on_outcome(0, source, outcome))],
        several => interleave::run(several, args.jobs(), on_outcome),
    };
    progress.clear();
    let mut results = Vec::new();
    let repeat = |sweep: usize| unrepeatable_seeds(&again[sweep], subjects[sweep]);
    pool::in_order(
        args.jobs(),
        sweeps.len(),
        |_| false,
        repeat,
        |_, seeds| results.push(seeds),
    );
    for (sweep, seeds) in results.into_iter().enumerate() {
        summaries[sweep].ran_again = again[sweep].len() as u64;
        summaries[sweep].not_repeated = seeds?;
    }
    Ok(summaries)
}

/// Runs seeds again in fresh processes, and returns those that gave another run there.
fn unrepeatable_seeds(again: &[(u64, TraceHash)], subject: Subject) -> io::Result<Vec<u64>> {
    let mut seeds = Vec::new();
    for some in again.chunks(SEEDS_PER_PROCESS) {
        let mut command = Command::new(std::env::current_exe()?);
        command.arg("hashes").args(subject.options());
        command.args(some.iter().map(|(seed, _)| seed.to_string()));
        let output = command.output()?;
        let text = String::from_utf8_lossy(&output.stdout);
        let mut lines = text.lines();
        for (seed, hash) in some {
            let expected = format!("{seed} {hash}");
            if lines.next() != Some(expected.as_str()) {
                seeds.push(*seed);
            }
        }
    }
    Ok(seeds)
}

pub(crate) fn hashes(args: &HashesArgs) -> io::Result<ExitCode> {
    let subject = match args.subject.resolve() {
        Ok(subject) => subject,
        Err(why) => return Ok(refuse(why)),
    };
    let mut out = io::stdout().lock();
    for &seed in &args.seeds {
        writeln!(out, "{seed} {}", subject.case(seed).run().hash)?;
    }
    Ok(ExitCode::SUCCESS)
}
