//! The simulator's command line.

mod args;
#[cfg(feature = "canaries")]
mod canaries;
mod diagram;
mod exhaust;
mod memory;
mod output;
mod reports;
mod run;
mod shrink;
mod subject;
mod sweep;
#[cfg(test)]
mod tests;

use std::io::{self, Write};
use std::process::ExitCode;

use clap::{Args, Parser, Subcommand};
use rolecast_simulator::models::{self, Model};
use rolecast_simulator::{FAMILIES, Level};

/// Runs the production engine of many nodes in virtual time, breaks the network and the nodes, and checks every promise.
///
/// A run follows from its seed alone: the same seed gives the same events and the same trace hash, on every machine.
/// Every failure prints one line that repeats it; except for a model, at any later commit too.
///
/// Exit code 0 says that every promise held, 1 that one was broken, that nothing was run or that the output was not read to its end, 2 that the command was not understood.
#[derive(Parser)]
#[command(name = "rolecast-sim", version, after_help = EXAMPLES)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

const EXAMPLES: &str = "Examples:
  rolecast-sim run --seed 42                 one run, with its figures
  rolecast-sim run --seed 42 --trace | less  everything that happens in it
  rolecast-sim sweep --seeds 0..5000         many runs, on all cores
  rolecast-sim sweep --all --seeds 0..20     every level and every model
  rolecast-sim replay 'v1:...'               the line that a failure printed
  rolecast-sim shrink 'v1:...'               the smallest scenario that still fails
  rolecast-sim show 'v1:...' --html run.html  a diagram in space and time
  rolecast-sim exhaust --nodes 3             every partition of three nodes";

#[derive(Subcommand)]
enum Command {
    /// Run one seed: the mesh, its faults and what is asked of it all follow from the number.
    Run(run::RunArgs),
    /// Run many seeds, those that once failed first, and sum up what came of them.
    Sweep(sweep::SweepArgs),
    /// Run every partition of a small mesh, healed at several times, with a crash at several points.
    Exhaust(exhaust::ExhaustArgs),
    /// Run the scenario of a replay line, which every failure prints.
    Replay(run::ReplayArgs),
    /// Find the smallest plan, workload and mesh that still break the same promise.
    Shrink(shrink::ShrinkArgs),
    /// Draw a run as a diagram in space and time, in one HTML file.
    Show(run::ShowArgs),
    /// Look for bugs that were planted in the engine on purpose, to see that the checks can fail.
    #[cfg(feature = "canaries")]
    Canaries(canaries::CanariesArgs),
    /// Look for bugs that were planted in the engine on purpose; needs a build with `--features canaries`.
    #[cfg(not(feature = "canaries"))]
    Canaries(NoCanaries),
    /// Print figures of how fast the simulator is, each with its goal.
    Bench(reports::BenchArgs),
    /// Print tables of figures about the protocol, drawn from many runs.
    Report(reports::ReportArgs),
    /// List the scenarios, models and levels, with a sentence each.
    Scenarios(ScenariosArgs),
    /// Print the trace hash of each of these seeds; how a sweep asks a fresh process.
    #[command(hide = true)]
    Hashes(sweep::HashesArgs),
}

/// Whatever is asked of bugs that are not there.
#[cfg(not(feature = "canaries"))]
#[derive(Args)]
struct NoCanaries {
    #[arg(hide = true, allow_hyphen_values = true, trailing_var_arg = true)]
    anything: Vec<String>,
}

#[derive(Args)]
struct ScenariosArgs {
    /// Print one JSON object for each.
    #[arg(long)]
    json: bool,
}

fn main() -> ExitCode {
    memory::use_large_pages();
    let command = match rolecast_usage::parse(std::env::args_os()) {
        Ok(Cli { command }) => command,
        Err(complaint) => return refuse(complaint),
    };
    match carry_out(command) {
        Ok(code) => code,
        // A reader that closes the output early wants no more of it, and has not seen the verdict.
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => ExitCode::FAILURE,
        Err(error) => {
            anstream::eprintln!("rolecast-sim: {error}");
            ExitCode::FAILURE
        }
    }
}

fn carry_out(command: Command) -> io::Result<ExitCode> {
    match command {
        Command::Run(args) => run::run_seed(&args),
        Command::Sweep(args) => sweep::sweep(&args),
        Command::Exhaust(args) => exhaust::exhaust(&args),
        Command::Replay(args) => run::replay(&args),
        Command::Shrink(args) => shrink::shrink(&args),
        Command::Show(args) => run::show(&args),
        #[cfg(feature = "canaries")]
        Command::Canaries(args) => canaries::canaries(&args),
        #[cfg(not(feature = "canaries"))]
        Command::Canaries(NoCanaries { .. }) => Ok(refuse(
            "this build has no planted bugs: build it with --features canaries, as `cargo sim` does",
        )),
        Command::Bench(args) => reports::bench(&args),
        Command::Report(args) => reports::report(&args),
        Command::Scenarios(args) => scenarios(&args),
        Command::Hashes(args) => sweep::hashes(&args),
    }
}

fn scenarios(args: &ScenariosArgs) -> io::Result<ExitCode> {
    let mut out = anstream::stdout().lock();
    let mut rows = Vec::from_iter(FAMILIES.iter().map(|family| (family.name, family.about)));
    match models::ensure_built() {
        Ok(()) => rows.extend(Model::ALL.map(|model| (model.name(), model.about()))),
        Err(_) if args.json => {}
        Err(error) => anstream::eprintln!("{error}"),
    }
    for (name, about) in rows {
        if args.json {
            let object = serde_json::json!({ "name": name, "about": about });
            writeln!(out, "{object}")?;
        } else {
            writeln!(out, "{name:<20} {about}")?;
        }
    }
    if !args.json {
        writeln!(out)?;
        for level in Level::ALL {
            writeln!(out, "--level {:<12} {}", level.name(), level.about())?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// The exit code of a command that looked for broken promises.
fn code(held: bool) -> ExitCode {
    if held {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

/// Says in a sentence why a command cannot be carried out.
fn refuse(why: impl std::fmt::Display) -> ExitCode {
    anstream::eprintln!("rolecast-sim: {why}");
    ExitCode::from(2)
}
