//! How fast workers take jobs from a queue, and how fast plain requests go.

use std::fmt::Write as _;

use clap::{Args, ValueEnum};
use serde::Serialize;

use crate::bench::measure::measure;
use crate::bench::plan::{Jobs, Plan, Scenario, System};
use crate::bench::result::{Measured, PerSecond, check_lost, median, rounded};
use crate::bench::table::grouped;
use crate::terminal::failure::Failure;
use crate::terminal::output::Output;
use crate::terminal::progress::Progress;
use crate::terminal::style::{DIM, HEADING};

/// What `rolecast bench queue` is told.
#[derive(Clone, Copy, Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct QueueArgs {
    /// Number of worker processes, which echo each job
    #[arg(long, value_name = "N", default_value_t = 4, value_parser = clap::value_parser!(u32).range(1..=256))]
    workers: u32,
    /// Number of jobs that each worker takes concurrently
    #[arg(long, value_name = "N", default_value_t = 16, value_parser = clap::value_parser!(u32).range(1..=65_536))]
    at_once: u32,
    /// Size of each job and result in bytes
    #[arg(long, value_name = "BYTES", default_value_t = 64, value_parser = clap::value_parser!(u32).range(0..=1 << 20))]
    size: u32,
    /// Number of jobs. Another tenth of this number runs one at a time, to measure latency
    #[arg(long, value_name = "M", default_value_t = 50_000, value_parser = clap::value_parser!(u64).range(10..))]
    count: u64,
    /// Number of unfinished jobs at any time. Those that no worker can take wait in the queue
    #[arg(long, value_name = "K", default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    inflight: u32,
    /// Send parts of this many keyed jobs instead. All parts of a job go to one worker
    #[arg(long, value_name = "K", value_parser = clap::value_parser!(u32).range(1..=65_536))]
    key_count: Option<u32>,
    /// Alternate with runs of plain requests to one process, and report the median ratios
    #[arg(long, value_enum)]
    against: Option<Against>,
    /// Number of pairs of runs, with --against
    #[arg(long, value_name = "P", default_value_t = 3, requires = "against", value_parser = clap::value_parser!(u32).range(1..=100))]
    pairs: u32,
    /// Worker threads per process; 0 runs everything on the main thread
    #[arg(long, value_name = "T", default_value_t = 0, value_parser = clap::value_parser!(u32).range(0..=64))]
    threads: u32,
}

/// What a queue is measured against.
#[derive(Clone, Copy, Debug, ValueEnum)]
enum Against {
    /// Plain requests, which do not wait for a free worker
    Requests,
}

/// One line of JSON.
#[derive(Debug, Serialize)]
struct Queued {
    scenario: &'static str,
    workers: u32,
    at_once: u32,
    size: usize,
    count: u64,
    inflight: u32,
    key_count: Option<u32>,
    jobs_per_s: f64,
    cpu_us_per_job: f64,
    peak_rss_kb: u64,
    /// One at a time.
    p50_us: f64,
    p99_us: f64,
    lost: u64,
    #[serde(flatten)]
    comparison: Option<Comparison>,
}

/// Plain requests, as many at once.
#[derive(Debug, Serialize)]
struct Comparison {
    against: &'static str,
    /// The medians of the pairs' ratios: of jobs a second, and of the median time of one at a time.
    ratio: f64,
    ratio_p50: f64,
    ratios: Vec<f64>,
    ratios_p50: Vec<f64>,
    requests_per_s: f64,
    requests_p50_us: f64,
}

/// Many at once, and then one at a time.
struct Run {
    fast: Measured,
    single: Measured,
}

/// Measures, and prints what came of it.
pub(crate) async fn run(args: QueueArgs, output: &Output) -> Result<(), Failure> {
    let mut progress = Progress::new();
    let pairs = args.against.map_or(1, |_| args.pairs);
    let mut jobs = Vec::new();
    let mut requests = Vec::new();
    for pair in 1..=pairs {
        progress.title(format!("a queue, {pair} of {pairs}"));
        let scenario = |count, inflight| {
            Scenario::Queue(Jobs {
                count,
                inflight,
                workers: args.workers as usize,
                at_once: args.at_once as usize,
                keys: args.key_count.unwrap_or(0) as usize,
            })
        };
        jobs.push(Run::of(args, scenario, &progress).await?);
        if args.against.is_some() {
            progress.title(format!("plain requests, {pair} of {pairs}"));
            let scenario = |count, inflight| Scenario::Reqrep { count, inflight };
            requests.push(Run::of(args, scenario, &progress).await?);
        }
    }
    drop(progress);
    let queued = Queued::new(args, &jobs, &requests);
    if output.is_json() {
        output.object(&queued)?;
    } else {
        output.text(&table(&queued))?;
    }
    check_lost(queued.lost)
}

impl Run {
    async fn of(
        args: QueueArgs,
        scenario: impl Fn(u64, usize) -> Scenario,
        progress: &Progress,
    ) -> Result<Self, Failure> {
        let plan = |scenario| Plan {
            system: System::Rolecast,
            scenario,
            size: args.size as usize,
            threads: args.threads as usize,
            apart: None,
        };
        Ok(Run {
            fast: measure(plan(scenario(args.count, args.inflight as usize)), progress).await?,
            single: measure(plan(scenario(args.count / 10, 1)), progress).await?,
        })
    }

    fn per_s(&self) -> f64 {
        match self.fast.per_s {
            PerSecond::Deliveries(per_s) | PerSecond::Requests(per_s) => per_s,
        }
    }

    fn p50_us(&self) -> f64 {
        self.single.times.map_or(0.0, |times| times.p50_us)
    }

    fn p99_us(&self) -> f64 {
        self.single.times.map_or(0.0, |times| times.p99_us)
    }
}

/// The median of a figure over all runs.
fn middle(runs: &[Run], figure: impl Fn(&Run) -> f64) -> f64 {
    median(runs.iter().map(figure).collect())
}

impl Queued {
    fn new(args: QueueArgs, jobs: &[Run], requests: &[Run]) -> Self {
        let all = || jobs.iter().flat_map(|run| [&run.fast, &run.single]);
        Queued {
            scenario: "queue",
            workers: args.workers,
            at_once: args.at_once,
            size: args.size as usize,
            count: args.count,
            inflight: args.inflight,
            key_count: args.key_count,
            jobs_per_s: middle(jobs, Run::per_s),
            cpu_us_per_job: middle(jobs, |run| run.fast.cpu_us_per_delivery),
            peak_rss_kb: all().map(|run| run.peak_rss_kb).max().unwrap_or(0),
            p50_us: middle(jobs, Run::p50_us),
            p99_us: middle(jobs, Run::p99_us),
            lost: all().map(|run| run.lost).sum(),
            comparison: (!requests.is_empty()).then(|| Comparison::of(jobs, requests)),
        }
    }
}

impl Comparison {
    fn of(jobs: &[Run], requests: &[Run]) -> Self {
        let ratios = |figure: fn(&Run) -> f64| -> Vec<f64> {
            let pairs = jobs.iter().zip(requests);
            let ratio = |(job, request)| rounded(figure(job) / figure(request), 3);
            pairs.map(ratio).collect()
        };
        let per_s = ratios(Run::per_s);
        let p50 = ratios(Run::p50_us);
        Comparison {
            against: "requests",
            ratio: median(per_s.clone()),
            ratio_p50: median(p50.clone()),
            ratios: per_s,
            ratios_p50: p50,
            requests_per_s: middle(requests, Run::per_s),
            requests_p50_us: middle(requests, Run::p50_us),
        }
    }
}

fn table(queued: &Queued) -> String {
    let what = match queued.key_count {
        None => "jobs".to_owned(),
        Some(1) => "parts of one job".to_owned(),
        Some(keys) => format!("parts of {keys} jobs"),
    };
    let mut text = format!(
        "{HEADING}queue: {what} of {} bytes, {} at once, for {} workers{HEADING:#}\n",
        queued.size,
        grouped(queued.inflight.into(), 0),
        queued.workers
    );
    let plain = queued.comparison.as_ref();
    if plain.is_some() {
        let _ = writeln!(
            text,
            "  {DIM}{:<24}{:>16}{:>16}{:>10}{DIM:#}",
            "", "queue", "plain requests", "ratio"
        );
    }
    let per_s = plain.map(|plain| (plain.requests_per_s, plain.ratio));
    let p50 = plain.map(|plain| (plain.requests_p50_us, plain.ratio_p50));
    let memory = queued.peak_rss_kb as f64 * 1_024.0 / 1e6;
    for (name, value, digits, beside) in [
        ("a second", queued.jobs_per_s, 0, per_s),
        ("median one at a time, µs", queued.p50_us, 1, p50),
        ("99 % within, µs", queued.p99_us, 1, None),
        ("processor µs for each", queued.cpu_us_per_job, 2, None),
        ("most memory, MB", memory, 1, None),
        ("lost", queued.lost as f64, 0, None),
    ] {
        let beside = beside.map_or_else(String::new, |(plain, ratio)| {
            format!("{:>16}{:>10}", grouped(plain, digits), grouped(ratio, 2))
        });
        let _ = writeln!(
            text,
            "  {DIM}{name:<24}{DIM:#}{:>16}{beside}",
            grouped(value, digits)
        );
    }
    text
}

const EXAMPLES: &str = "Examples:
  # Compare with plain requests: 64 jobs at a time, then one at a time
  rolecast bench queue --against requests
  # Measure a long queue
  rolecast bench queue --inflight 10000
  # Send parts of 16 keyed jobs
  rolecast bench queue --key-count 16";
