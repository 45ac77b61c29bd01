//! `sweep`: many seeds.

pub(crate) mod runner;

use std::io::{self, IsTerminal as _, Write};
use std::ops::Range;
use std::process::{Command, ExitCode};
use std::time::Duration;

use clap::Args;
use rolecast_sim::{Family, Level, NODES_MAX, Scenario, TraceHash, regressions, run};

use crate::output::Progress;
use crate::{args, code, memory, output};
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
    of: Of,
    /// Print one JSON object with the summary.
    #[arg(long)]
    json: bool,
}

/// What seeds stand for.
#[derive(Args)]
pub(crate) struct Of {
    /// The scenario that each seed draws one of (see `rolecast-sim scenarios`); drawn from the seeds if not given.
    #[arg(long, value_parser = args::parse_family)]
    scenario: Option<&'static Family>,
    /// How many nodes each mesh has; drawn from the seeds if not given.
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=i64::from(NODES_MAX)))]
    nodes: Option<u16>,
    /// What is run: `engine`, engines over simulated links; `quic`, whole nodes over simulated sockets; or `electors`, `queues` and `kept`, whole nodes that use these.
    #[arg(long, value_parser = args::parse_level, default_value = "engine")]
    level: Level,
}

#[derive(Args)]
pub(crate) struct HashesArgs {
    /// The seeds.
    seeds: Vec<u64>,
    #[command(flatten)]
    of: Of,
}

/// One of so many seeds runs a second time, in a fresh process.
const AGAIN: u64 = 20;
/// So many seeds are given to a fresh process at once.
const SEEDS_PER_PROCESS: usize = 500;

pub(crate) fn sweep(args: &SweepArgs) -> io::Result<ExitCode> {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let jobs = args.jobs.map_or(cores, usize::from);
    if let Some(nodes) = args.of.nodes
        && let Err(code) = memory::check(args.of.level, nodes, jobs.min(args.seeds.clone().count()))
    {
        return Ok(code);
    }
    let drawn = args.of.nodes.is_none() && args.of.scenario.is_none();
    let sweep = Sweep {
        seeds: args.seeds.clone(),
        // A regression failed with the family and the size that its seed drew.
        first: if drawn && !args.no_stored {
            stored_for(args.of.level)
        } else {
            Vec::new()
        },
        family: args.of.scenario,
        nodes: args.of.nodes,
        level: args.of.level,
        jobs,
        // The rest is for the seeds that run again, which one thread does.
        budget: (args.budget).map(|all| all.mul_f64(AGAIN as f64 / (AGAIN as f64 + jobs as f64))),
    };
    let mut again: Vec<(u64, TraceHash)> = Vec::new();
    let first = sweep.first.len() as u64;
    let asked = (sweep.seeds.end - sweep.seeds.start) + first;
    let mut progress = Progress::new(io::stderr().is_terminal(), asked, "seeds");
    let mut drawn_runs: u64 = 0;
    let mut summary = sweep.run(|source, outcome| {
        if let Some(violation) = &outcome.violation {
            // Printed at once, so that a user who stops the sweep before its summary still sees the failure.
            progress.clear();
            anstream::eprintln!("seed {} broke a promise: {violation}", outcome.seed);
        }
        progress.note(outcome.violation.is_some());
        if source == Source::Drawn {
            if drawn_runs.is_multiple_of(AGAIN) {
                again.push((outcome.seed, outcome.hash));
            }
            drawn_runs += 1;
        }
    });
    progress.clear();
    compare(&mut summary, &again, &args.of)?;
    let mut out = anstream::stdout().lock();
    if args.json {
        serde_json::to_writer(&mut out, &summary)?;
        writeln!(out)?;
    } else {
        output::human_sweep(&mut out, &summary)?;
    }
    Ok(code(summary.runs > 0 && summary.held()))
}

/// The stored scenarios. A run with keepers takes seconds, so that level has only its own.
fn stored_for(level: Level) -> Vec<Scenario> {
    let mut stored = regressions();
    stored.retain(|scenario| level != Level::Kept || scenario.level == level);
    stored
}

/// Runs seeds again in fresh processes, and notes those that gave another run there.
fn compare(summary: &mut Summary, again: &[(u64, TraceHash)], of: &Of) -> io::Result<()> {
    for some in again.chunks(SEEDS_PER_PROCESS) {
        let mut command = Command::new(std::env::current_exe()?);
        command.arg("hashes");
        if let Some(family) = of.scenario {
            command.args(["--scenario", family.name]);
        }
        if let Some(nodes) = of.nodes {
            command.args(["--nodes", &nodes.to_string()]);
        }
        command.args(["--level", of.level.name()]);
        command.args(some.iter().map(|(seed, _)| seed.to_string()));
        let output = command.output()?;
        let text = String::from_utf8_lossy(&output.stdout);
        let mut lines = text.lines();
        for (seed, hash) in some {
            summary.ran_again += 1;
            let expected = format!("{seed} {hash}");
            if lines.next() != Some(expected.as_str()) {
                summary.not_repeated.push(*seed);
            }
        }
    }
    Ok(())
}

pub(crate) fn hashes(args: &HashesArgs) -> io::Result<ExitCode> {
    let sweep = Sweep {
        seeds: 0..0,
        first: Vec::new(),
        family: args.of.scenario,
        nodes: args.of.nodes,
        level: args.of.level,
        jobs: 1,
        budget: None,
    };
    let mut out = io::stdout().lock();
    for &seed in &args.seeds {
        writeln!(out, "{seed} {}", run(&sweep.scenario(seed)).hash)?;
    }
    Ok(ExitCode::SUCCESS)
}
