//! `run` and `replay`: one run.

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use rolecast_simulator::models::{self, ModelRun};
use rolecast_simulator::{Case, Outcome, Scenario, replay as line, run, run_filmed, run_traced};

use crate::subject::SubjectArgs;
use crate::{code, diagram, memory, output, refuse};

#[derive(Args)]
pub(crate) struct RunArgs {
    /// The seed.
    #[arg(long)]
    seed: u64,
    #[command(flatten)]
    subject: SubjectArgs,
    #[command(flatten)]
    show: Show,
    /// Plant this bug in every engine.
    #[cfg(feature = "canaries")]
    #[arg(long, value_parser = crate::args::parse_canary)]
    canary: Option<rolecast_protocol::Canary>,
}

#[derive(Args)]
pub(crate) struct ReplayArgs {
    /// The line, `v1:...`, or `v1:@FILE` for one that is kept in a file.
    line: String,
    #[command(flatten)]
    show: Show,
}

/// What is shown of a run.
#[derive(Args)]
struct Show {
    /// Print one JSON object with the verdict, the fault plan and all figures.
    #[arg(long)]
    json: bool,
    /// Print a line for everything that happens; with --json on standard error.
    #[arg(long)]
    trace: bool,
    /// Print first in words what breaks and what is asked for; with --json on standard error.
    #[arg(long)]
    words: bool,
    /// Have QUIC write a file in qlog's format into this directory for each connection (level `quic` only).
    #[arg(long, value_name = "DIR")]
    qlog: Option<PathBuf>,
}

pub(crate) fn run_seed(args: &RunArgs) -> io::Result<ExitCode> {
    let subject = match args.subject.resolve() {
        Ok(subject) => subject,
        Err(why) => return Ok(refuse(why)),
    };
    // Drawing a scenario with many nodes takes seconds, so the memory is checked first.
    if let Err(code) = memory::check_subject(subject, 1) {
        return Ok(code);
    }
    #[cfg(feature = "canaries")]
    let canary = args.canary.map(rolecast_simulator::canary::name);
    #[cfg(not(feature = "canaries"))]
    let canary = None;
    match subject.case(args.seed) {
        Case::Planned(scenario) => run_scenario(
            &Scenario {
                canary,
                ..*scenario
            },
            &args.show,
        ),
        Case::Model(_) if canary.is_some() => Ok(refuse("a model does not support --canary")),
        Case::Model(run) => run_model(run, &args.show),
    }
}

pub(crate) fn replay(args: &ReplayArgs) -> io::Result<ExitCode> {
    match line::decode_case(&args.line) {
        Ok(Case::Planned(scenario)) => match check_canary(&scenario) {
            Ok(()) => run_scenario(&scenario, &args.show),
            Err(code) => Ok(code),
        },
        Ok(Case::Model(run)) => run_model(run, &args.show),
        Err(error) => Ok(refuse(error)),
    }
}

/// Decodes the scenario of a replay line, or prints why this build cannot run it.
pub(crate) fn read(text: &str) -> Result<Scenario, ExitCode> {
    let scenario = line::decode(text).map_err(refuse)?;
    check_canary(&scenario)?;
    Ok(scenario)
}

/// Refuses a scenario whose planted bug this build does not have.
fn check_canary(scenario: &Scenario) -> Result<(), ExitCode> {
    if let Some(canary) = &scenario.canary
        && !is_known(canary)
    {
        return Err(refuse(format_args!(
            "this line plants the bug {canary:?}, which this rolecast-sim does not know: build it with --features canaries"
        )));
    }
    Ok(())
}

#[cfg(feature = "canaries")]
fn is_known(canary: &str) -> bool {
    rolecast_simulator::canary::named(canary).is_some()
}

#[cfg(not(feature = "canaries"))]
fn is_known(_: &str) -> bool {
    false
}

fn run_model(run: ModelRun, how: &Show) -> io::Result<ExitCode> {
    if let Err(error) = models::ensure_built() {
        return Ok(refuse(error));
    }
    if how.trace || how.words || how.qlog.is_some() {
        return Ok(refuse(
            "a model does not support --trace, --words or --qlog",
        ));
    }
    let outcome = run.run();
    let mut out = anstream::stdout().lock();
    if how.json {
        output::json_model_run(&mut out, run, &outcome)?;
    } else {
        output::human_model_run(&mut out, run, &outcome)?;
    }
    Ok(code(outcome.violation.is_none()))
}

fn run_scenario(scenario: &Scenario, how: &Show) -> io::Result<ExitCode> {
    if let Err(code) = memory::check(scenario.level, scenario.nodes, 1) {
        return Ok(code);
    }
    if how.words {
        if how.json {
            output::words(&mut io::stderr().lock(), scenario)?;
        } else {
            output::words(&mut io::stdout().lock(), scenario)?;
        }
    }
    let sink: Option<Sink> = match (how.trace, how.json) {
        (false, _) => None,
        (true, false) => Some(Box::new(io::BufWriter::new(io::stdout()))),
        (true, true) => Some(Box::new(io::BufWriter::new(io::stderr()))),
    };
    let outcome = match &how.qlog {
        Some(dir) => match with_qlog(scenario, sink, dir) {
            Ok(outcome) => outcome,
            Err(code) => return Ok(code),
        },
        None => match sink {
            None => run(scenario),
            Some(sink) => run_traced(scenario, sink),
        },
    };
    let mut out = anstream::stdout().lock();
    if how.json {
        output::json_run(&mut out, scenario, &outcome)?;
    } else {
        output::human_run(&mut out, scenario, &outcome)?;
    }
    Ok(code(outcome.violation.is_none()))
}

#[cfg(feature = "qlog")]
fn with_qlog(scenario: &Scenario, sink: Option<Sink>, dir: &Path) -> Result<Outcome, ExitCode> {
    let outcome = rolecast_simulator::run_qlog(scenario, sink, dir);
    outcome.map_err(|why| refuse(format_args!("no qlog files in {}: {why}", dir.display())))
}

#[cfg(not(feature = "qlog"))]
fn with_qlog(_: &Scenario, _: Option<Sink>, _: &Path) -> Result<Outcome, ExitCode> {
    Err(refuse(
        "this rolecast-sim writes no qlog files: build it with --features qlog",
    ))
}

/// Where the lines of a trace go.
type Sink = Box<dyn io::Write + Send>;

#[derive(Args)]
pub(crate) struct ShowArgs {
    /// The replay line.
    line: String,
    /// The file to write; it needs nothing else, and no network.
    #[arg(long, value_name = "FILE")]
    html: PathBuf,
    /// Print one JSON object with the verdict and the file.
    #[arg(long)]
    json: bool,
}

pub(crate) fn show(args: &ShowArgs) -> io::Result<ExitCode> {
    let scenario = match read(&args.line) {
        Ok(scenario) => scenario,
        Err(code) => return Ok(code),
    };
    let outcome = run_filmed(&scenario);
    if let Err(why) = fs::write(&args.html, diagram::html(&scenario, &outcome)) {
        let path = args.html.display();
        return Ok(refuse(format_args!("{path} cannot be written: {why}")));
    }
    let verdict = outcome.violation.as_ref().map(ToString::to_string);
    let mut out = anstream::stdout().lock();
    if args.json {
        let object = serde_json::json!({
            "held": verdict.is_none(),
            "violation": verdict,
            "hash": outcome.hash,
            "html": args.html.to_string_lossy(),
        });
        writeln!(out, "{object}")?;
    } else {
        if let Some(verdict) = verdict {
            writeln!(out, "{verdict}")?;
        }
        writeln!(out, "written to {}", args.html.display())?;
    }
    Ok(code(outcome.violation.is_none()))
}
