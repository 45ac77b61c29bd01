//! `bench` and `report`: figures, each with what it is compared with.
//!
//! They measure Rolecast's own design, so they belong to the command and not to the library that tests of programs compile.
//! This file has the options, the printer, and the figures that come from drawn scenarios.
//!
//! | module | what it holds |
//! | --- | --- |
//! | `guarantees` | `report guarantees` |
//! | `long_paths` | `report long-ways` |
//! | `membership` | `report membership`, and tests of the same bounds on small meshes |
//! | `scale` | `report scale` |
//! | `swarm` | failure detectors alone in virtual time, which `membership` measures |
//! | `whole_nodes` | measurements on whole nodes, for `bench` and `long_paths` |

mod guarantees;
mod long_paths;
mod membership;
mod scale;
mod swarm;
mod whole_nodes;

use std::io::{self, Write};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::{Args, ValueEnum};
use rolecast_membership::Profile;
use rolecast_simulator::{Family, Level, Scenario, Statistics, run};
use serde::Serialize;

use crate::subject::Subject;
use crate::sweep::runner::Sweep;
use crate::{code, memory, refuse};
use membership::Extent;
use whole_nodes::bench_quic;

#[derive(Args)]
pub(crate) struct BenchArgs {
    /// Leave out the mesh of a thousand nodes, which takes most of the time.
    #[arg(long)]
    short: bool,
    /// Print one JSON object a line instead of a table.
    #[arg(long)]
    json: bool,
}

#[derive(Args)]
pub(crate) struct ReportArgs {
    /// What the tables are about.
    #[arg(value_enum)]
    name: Report,
    /// Of `dissemination`, `recovery` and `membership`: how many seeds each figure is drawn from; 200, if not given.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=1_000_000))]
    seeds: Option<u64>,
    /// Of `membership` and `scale`: measure small meshes only, in a few seconds.
    #[arg(long)]
    short: bool,
    /// Of `membership`: measure the rows whose name has this in it, such as `crash`, `slow`, `role`, `idle`, `heal`, `restart`, `fast`, `wan`, or `16 of 128 deaf`.
    #[arg(long, value_name = "WORD")]
    only: Option<String>,
    /// Of `membership`: measure so many role changes in a row, at most; one among a thousand nodes takes seconds.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    changes: Option<u64>,
    /// Print one JSON object a line instead of a table.
    #[arg(long)]
    json: bool,
}

impl ReportArgs {
    /// An option that this report does not know.
    fn useless(&self) -> Option<&'static str> {
        let seeds = matches!(
            self.name,
            Report::Dissemination | Report::Recovery | Report::Membership
        );
        let membership = matches!(self.name, Report::Membership);
        let is_scale = matches!(self.name, Report::Scale);
        let given = [
            ("--seeds", self.seeds.is_some(), seeds),
            ("--short", self.short, membership || is_scale),
            ("--only", self.only.is_some(), membership),
            ("--changes", self.changes.is_some(), membership),
        ];
        let mut useless = given
            .into_iter()
            .filter(|(_, given, use_it)| *given && !use_it);
        useless.next().map(|(option, _, _)| option)
    }
}

#[derive(Clone, Copy, ValueEnum)]
enum Report {
    /// What multicasts cost and how long they take, for each family of scenarios.
    Dissemination,
    /// How long a mesh takes to come to rest after everything works again, for each family of scenarios.
    Recovery,
    /// What an idle mesh costs, by its size.
    Idle,
    /// What each kind of dissemination costs and how fast it is, also when the sender dies in the middle.
    Guarantees,
    /// What share of a long-distance link a large payload gets, and how long small messages beside it wait.
    LongWays,
    /// How soon a mesh knows of a crash, of a role or of itself after a split, how often it is wrong, and what it costs, beside plain foca.
    Membership,
    /// What up to 300 whole nodes cost at rest and how they get through faults, and what a multicast to 1,000 attached processes costs.
    Scale,
}

/// One figure.
#[derive(Debug, Serialize)]
pub(crate) struct Figure {
    metric: String,
    /// From how many runs, nodes or events it is drawn.
    n: u64,
    value: f64,
    unit: &'static str,
    /// The target that the figure has to meet.
    goal: Option<Goal>,
    holds: Option<bool>,
}

#[derive(Clone, Copy, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Goal {
    AtLeast(f64),
    AtMost(f64),
}

impl Figure {
    pub(crate) fn new(metric: impl Into<String>, n: u64, value: f64, unit: &'static str) -> Self {
        Figure {
            metric: metric.into(),
            n,
            value,
            unit,
            goal: None,
            holds: None,
        }
    }

    pub(crate) fn with(self, goal: Goal) -> Self {
        let holds = match goal {
            Goal::AtLeast(least) => self.value >= least,
            Goal::AtMost(most) => self.value <= most,
        };
        Figure {
            goal: Some(goal),
            holds: Some(holds),
            ..self
        }
    }

    /// Whether the figure meets its goal, if it has one.
    #[cfg(test)]
    pub(crate) fn holds(&self) -> bool {
        self.holds.unwrap_or(true)
    }
}

/// Prints figures as they come, and remembers whether each goal was reached.
pub(crate) struct Printer {
    json: bool,
    held: bool,
    printed: bool,
}

impl Printer {
    fn new(json: bool) -> Self {
        Printer {
            json,
            held: true,
            printed: false,
        }
    }

    pub(crate) fn print(&mut self, figure: &Figure) -> io::Result<()> {
        self.held &= figure.holds.unwrap_or(true);
        self.printed = true;
        let mut out = anstream::stdout().lock();
        if self.json {
            serde_json::to_writer(&mut out, figure)?;
            return writeln!(out);
        }
        let goal = match figure.goal {
            None => String::new(),
            Some(Goal::AtLeast(least)) => format!("  (goal: at least {least})"),
            Some(Goal::AtMost(most)) => format!("  (goal: at most {most})"),
        };
        let Figure {
            metric,
            value,
            unit,
            ..
        } = figure;
        writeln!(out, "{metric:<48} {value:>14.2} {unit}{goal}")
    }

    fn code(&self) -> ExitCode {
        code(self.held)
    }
}

pub(crate) fn bench(args: &BenchArgs) -> io::Result<ExitCode> {
    let mut printer = Printer::new(args.json);
    let (loaded, _) = timed(&scenario("load", 3, 50));
    let rate = per_second(&loaded);
    printer.print(
        &Figure::new(
            "events a second, 50 nodes under load",
            loaded.events,
            rate,
            "events/s",
        )
        .with(Goal::AtLeast(500_000.0)),
    )?;
    let drawn = scenario("idle", 3, 50);
    // Measured with the default profile, and with the profile for tests, which probes twice as often.
    let usual = Scenario {
        profile: Profile::default(),
        ..drawn.clone()
    };
    let idle = "virtual time to real time, idle mesh of 50";
    printer.print(&faster(idle, &usual).with(Goal::AtLeast(1_000.0)))?;
    printer.print(&faster(&format!("{idle}, profile `Local`"), &drawn))?;
    let summaries = (5..=7).map(|nodes| {
        let sweep = Sweep {
            seeds: 0..400,
            first: Vec::new(),
            subject: Subject::Planned {
                family: None,
                nodes: Some(nodes),
                level: Level::Engine,
            },
            jobs: 2,
            budget: None,
        };
        sweep.run(|_, _| {})
    });
    let mut runs = 0;
    let mut events = 0;
    let mut seconds = 0.0;
    for summary in summaries {
        runs += summary.runs;
        events += summary.events;
        seconds += summary.wall_s;
    }
    let minute = runs as f64 * 60.0 / seconds;
    let seeds = "seeds a minute, 5 to 7 nodes, two threads";
    printer.print(&Figure::new(seeds, runs, minute, "seeds/min").with(Goal::AtLeast(3_000.0)))?;
    let small = "events a second, 5 to 7 nodes, two threads";
    let second = events as f64 / seconds;
    printer.print(&Figure::new(small, events, second, "events/s"))?;
    let whole = bench_quic(20, Duration::from_secs(2));
    let rate = whole.datagrams_per_second;
    printer.print(
        &Figure::new(
            "datagrams a second, 20 whole nodes",
            whole.datagrams,
            rate,
            "datagrams/s",
        )
        .with(Goal::AtLeast(100_000.0)),
    )?;
    if !args.short {
        bench_thousand(&mut printer)?;
    }
    Ok(printer.code())
}

/// Measures one run of a mesh of 1,000 nodes.
fn bench_thousand(printer: &mut Printer) -> io::Result<()> {
    let (large, seconds) = timed(&scenario("thousand", 3, 1_000));
    printer.print(
        &Figure::new("real time of a mesh of 1,000", large.events, seconds, "s")
            .with(Goal::AtMost(60.0)),
    )?;
    let rate = Figure::new(
        "events a second, 1,000 nodes",
        large.events,
        per_second(&large),
        "events/s",
    );
    printer.print(&rate)
}

fn scenario(family: &str, seed: u64, nodes: u16) -> Scenario {
    let family = Family::named(family).expect("all families used here exist");
    Scenario::draw_from(family, seed, Some(nodes))
}

fn timed(scenario: &Scenario) -> (Statistics, f64) {
    let start = Instant::now();
    let outcome = run(scenario);
    (outcome.statistics, start.elapsed().as_secs_f64())
}

fn faster(what: &str, scenario: &Scenario) -> Figure {
    let (statistics, seconds) = timed(scenario);
    let times = statistics.virtual_us as f64 / 1e6 / seconds;
    Figure::new(what, statistics.events, times, "times")
}

fn per_second(statistics: &Statistics) -> f64 {
    statistics.events as f64 * 1e6 / statistics.wall_us.max(1) as f64
}

pub(crate) fn report(args: &ReportArgs) -> io::Result<ExitCode> {
    if let Some(option) = args.useless() {
        let name = args.name.to_possible_value().expect("all have names");
        return Ok(refuse(format_args!(
            "{option} changes nothing of `report {}`: see `rolecast-sim report --help`",
            name.get_name()
        )));
    }
    let mut printer = Printer::new(args.json);
    let seeds = args.seeds.unwrap_or(200);
    match args.name {
        Report::Dissemination => dissemination(seeds, &mut printer)?,
        Report::Recovery => recovery(seeds, &mut printer)?,
        Report::Idle => idle(&mut printer)?,
        Report::Guarantees => guarantees::print(&mut printer)?,
        Report::LongWays => long_paths::print(&mut printer)?,
        Report::Membership => {
            let extent = Extent {
                short: args.short,
                seeds,
                only: args.only.as_deref(),
                changes: args.changes.unwrap_or(u64::MAX),
            };
            membership::print(&mut printer, extent)?;
        }
        Report::Scale => {
            if let Err(code) = memory::check(Level::Quic, scale::nodes_max(args.short), 1) {
                return Ok(code);
            }
            scale::print(&mut printer, args.short)?;
        }
    }
    if let Some(only) = &args.only
        && !printer.printed
    {
        return Ok(refuse(format_args!(
            "no table has {only:?} in its name: see them with `rolecast-sim report membership --short`"
        )));
    }
    Ok(printer.code())
}

/// The families whose figures are worth comparing.
const COMPARED: [&str; 8] = [
    "calm",
    "packets",
    "partitions",
    "flapping",
    "churn",
    "crash-mid-multicast",
    "clocks",
    "flood",
];

fn all(family: &str, seeds: u64) -> Vec<Statistics> {
    let family = Family::named(family).expect("all families used here exist");
    (0..seeds)
        .map(|seed| run(&Scenario::draw_from(family, seed, None)).statistics)
        .collect()
}

fn dissemination(seeds: u64, printer: &mut Printer) -> io::Result<()> {
    for family in COMPARED {
        let runs = all(family, seeds);
        let sum = |of: fn(&Statistics) -> u64| runs.iter().map(of).sum::<u64>();
        let deliveries = sum(|s| s.deliveries);
        let n = runs.len() as u64;
        let per_delivery = |value: u64| value as f64 / deliveries.max(1) as f64;
        let frames = per_delivery(sum(|s| s.frames));
        printer.print(&Figure::new(
            format!("{family}: frames for each delivery"),
            n,
            frames,
            "frames",
        ))?;
        let sent = sum(|s| s.payload_bytes_sent);
        let got = sum(|s| s.payload_bytes_delivered);
        let redundancy = sent as f64 / got.max(1) as f64;
        printer.print(&Figure::new(
            format!("{family}: payload sent for each delivered"),
            n,
            redundancy,
            "bytes",
        ))?;
        for (name, percent) in [("median", 50), ("worst tenth", 90)] {
            let p50 = quantile(&runs, percent, |s| s.latency.p50_us);
            printer.print(&Figure::new(
                format!("{family}: delivery p50, {name} of runs"),
                n,
                p50,
                "ms",
            ))?;
            let p99 = quantile(&runs, percent, |s| s.latency.p99_us);
            printer.print(&Figure::new(
                format!("{family}: delivery p99, {name} of runs"),
                n,
                p99,
                "ms",
            ))?;
        }
        let gaps = sum(|s| s.gaps) as f64 / n as f64;
        printer.print(&Figure::new(
            format!("{family}: gaps for each run"),
            n,
            gaps,
            "gaps",
        ))?;
    }
    Ok(())
}

fn recovery(seeds: u64, printer: &mut Printer) -> io::Result<()> {
    for family in COMPARED {
        let runs = all(family, seeds);
        let n = runs.len() as u64;
        for (name, percent) in [("median", 50), ("p90", 90), ("p99", 99), ("longest", 100)] {
            let ms = quantile(&runs, percent, |s| s.recovery_us);
            printer.print(
                &Figure::new(format!("{family}: until at rest, {name}"), n, ms, "ms")
                    // The longest bound that any scenario gives itself.
                    .with(Goal::AtMost(120_000.0)),
            )?;
        }
    }
    Ok(())
}

fn idle(printer: &mut Printer) -> io::Result<()> {
    for nodes in [2, 5, 10, 25, 50] {
        // This seed closes no idle links: reopening them for probes would cost more than the idle mesh itself.
        let statistics = run(&scenario("idle", 2, nodes)).statistics;
        let seconds = statistics.virtual_us as f64 / 1e6;
        let each = |value: u64| value as f64 / f64::from(nodes) / seconds;
        let n = u64::from(nodes);
        let figures = [
            (
                "bytes sent by each node",
                each(statistics.frame_bytes + statistics.datagram_bytes),
                "bytes/s",
            ),
            (
                "datagrams sent by each node",
                each(statistics.datagrams),
                "datagrams/s",
            ),
            (
                "frames sent by each node",
                each(statistics.frames),
                "frames/s",
            ),
        ];
        for (name, value, unit) in figures {
            printer.print(&Figure::new(
                format!("{nodes} nodes: {name}"),
                n,
                value,
                unit,
            ))?;
        }
    }
    Ok(())
}

/// The given percentile over the runs, in milliseconds.
fn quantile(runs: &[Statistics], percent: usize, of: fn(&Statistics) -> u64) -> f64 {
    let mut values: Vec<u64> = runs.iter().map(of).collect();
    values.sort_unstable();
    let index = (values.len() * percent).div_ceil(100).saturating_sub(1);
    values.get(index).copied().unwrap_or(0) as f64 / 1e3
}
