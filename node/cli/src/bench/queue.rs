//! How fast workers take jobs from a queue.

use clap::Args;
use serde::Serialize;

use crate::bench::ThreadArgs;
use crate::bench::measure::measure;
use crate::bench::plan::{Plan, Scenario, System};
use crate::bench::table::{Table, grouped, megabytes};
use crate::terminal::failure::Failure;
use crate::terminal::output::Output;
use crate::terminal::progress::Progress;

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
    #[command(flatten)]
    threads: ThreadArgs,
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
    jobs_per_s: f64,
    cpu_us_per_job: f64,
    peak_rss_kb: u64,
    /// One at a time.
    p50_us: f64,
    p99_us: f64,
    lost: u64,
}

/// Measures many jobs at once and then one at a time, and prints what came of it.
pub(crate) async fn run(args: QueueArgs, output: &Output) -> Result<(), Failure> {
    let plan = |count, inflight| Plan {
        system: System::Rolecast,
        scenario: Scenario::Queue {
            count,
            inflight,
            at_once: args.at_once,
        },
        subs: args.workers as usize,
        size: args.size as usize,
        threads: args.threads.count(),
    };
    let mut progress = Progress::new();
    progress.title("many at once");
    let fast = measure(plan(args.count, args.inflight as usize), &progress).await?;
    progress.title("one at a time");
    let single = measure(plan(args.count / 10, 1), &progress).await?;
    drop(progress);
    let times = single.times.unwrap_or_default();
    let queued = Queued {
        scenario: fast.scenario,
        workers: args.workers,
        at_once: args.at_once,
        size: fast.size,
        count: args.count,
        inflight: args.inflight,
        jobs_per_s: fast.per_s.get(),
        cpu_us_per_job: fast.cpu_us_per_delivery,
        peak_rss_kb: fast.peak_rss_kb.max(single.peak_rss_kb),
        p50_us: times.p50_us,
        p99_us: times.p99_us,
        lost: fast.lost + single.lost,
    };
    table(&queued).show(&queued, output)
}

fn table(queued: &Queued) -> Table {
    Table {
        title: format!(
            "queue: jobs of {} bytes, {} at once, for {} workers",
            queued.size,
            grouped(queued.inflight.into(), 0),
            queued.workers
        ),
        rows: vec![
            ("a second", queued.jobs_per_s, 0),
            ("median one at a time, µs", queued.p50_us, 1),
            ("99 % within, µs", queued.p99_us, 1),
            ("processor µs for each", queued.cpu_us_per_job, 2),
            ("most memory, MB", megabytes(queued.peak_rss_kb as f64), 1),
        ],
        lost: Some(queued.lost),
    }
}

const EXAMPLES: &str = "Examples:
  # Run 64 jobs at a time, then one at a time
  rolecast bench queue
  # Measure a long queue
  rolecast bench queue --inflight 10000";
