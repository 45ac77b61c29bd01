//! How fast messages of several senders come to all subscribers in one order.

use clap::Args;
use serde::Serialize;

use crate::bench::ThreadArgs;
use crate::bench::measure::measure;
use crate::bench::plan::{Plan, Scenario, System, electors};
use crate::bench::table::{Table, grouped, megabytes};
use crate::terminal::failure::Failure;
use crate::terminal::interrupt::Interrupt;
use crate::terminal::output::Output;
use crate::terminal::progress::Progress;

/// What `rolecast bench order` is told.
#[derive(Clone, Copy, Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct OrderArgs {
    /// Number of sending processes. The first three are the electors, or only the first if there are fewer
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=64))]
    senders: u32,
    /// Number of subscriber processes
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=64))]
    subs: u32,
    /// Message size in bytes, from 16 to 1 MiB
    #[arg(long, value_name = "BYTES", default_value_t = 64, value_parser = clap::value_parser!(u32).range(16..=1 << 20))]
    size: u32,
    /// Duration of each phase in seconds: first at full speed, then at --rate
    #[arg(long, value_name = "S", default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=86_400))]
    secs: u64,
    /// Messages per second from all senders together, in the latency phase
    #[arg(long, value_name = "R", default_value_t = 1_000, value_parser = clap::value_parser!(u64).range(1..=1_000_000))]
    rate: u64,
    #[command(flatten)]
    threads: ThreadArgs,
}

/// One line of JSON.
#[derive(Debug, Serialize)]
struct Ordered {
    system: &'static str,
    mode: String,
    scenario: &'static str,
    senders: usize,
    electors: usize,
    subs: usize,
    size: usize,
    secs: u64,
    /// All senders as fast as they can.
    deliveries_per_s: f64,
    cpu_us_per_delivery: f64,
    peak_rss_kb: u64,
    /// All senders together at so many messages a second.
    rate: u64,
    p50_us: f64,
    p99_us: f64,
    delivered: u64,
    lost: u64,
}

/// Measures at full speed and then at a rate, and prints what came of it.
pub(crate) async fn run(args: OrderArgs, output: &Output) -> Result<(), Failure> {
    let senders = args.senders as usize;
    let plan = |rate| Plan {
        system: System::Rolecast,
        scenario: Scenario::Order {
            senders,
            secs: args.secs,
            rate,
        },
        subs: args.subs as usize,
        size: args.size as usize,
        threads: args.threads.count(),
    };
    let mut progress = Progress::new();
    let measuring = async {
        progress.title("at full speed");
        let fast = measure(plan(None), &progress).await?;
        progress.title("at a steady rate");
        let steady = measure(plan(Some(args.rate)), &progress).await?;
        Ok::<_, Failure>((fast, steady))
    };
    // Dropping a measurement removes the electors' directories.
    let mut interrupt = Interrupt::install()?;
    let (fast, steady) = tokio::select! {
        biased;
        () = interrupt.wait() => return Err(Failure::OfCommand(130)),
        measured = measuring => measured?,
    };
    drop(progress);
    let times = steady.times.unwrap_or_default();
    let ordered = Ordered {
        system: fast.system,
        mode: fast.mode,
        scenario: fast.scenario,
        senders,
        electors: electors(senders).into(),
        subs: fast.subs,
        size: fast.size,
        secs: args.secs,
        deliveries_per_s: fast.per_s.get(),
        cpu_us_per_delivery: fast.cpu_us_per_delivery,
        peak_rss_kb: fast.peak_rss_kb.max(steady.peak_rss_kb),
        rate: args.rate,
        p50_us: times.p50_us,
        p99_us: times.p99_us,
        delivered: fast.delivered + steady.delivered,
        lost: fast.lost + steady.lost,
    };
    table(&ordered).show(&ordered, output)
}

fn table(ordered: &Ordered) -> Table {
    Table {
        title: format!(
            "order: {} send messages of {} bytes to {}, at full speed and then {} a second ({})",
            ordered.senders,
            ordered.size,
            ordered.subs,
            grouped(ordered.rate as f64, 0),
            ordered.mode
        ),
        rows: vec![
            ("deliveries per second", ordered.deliveries_per_s, 0),
            ("median at that rate, µs", ordered.p50_us, 1),
            ("99 % within, µs", ordered.p99_us, 1),
            ("processor µs a delivery", ordered.cpu_us_per_delivery, 3),
            ("most memory, MB", megabytes(ordered.peak_rss_kb as f64), 1),
        ],
        lost: Some(ordered.lost),
    }
}

const EXAMPLES: &str = "Examples:
  # Three senders, three subscribers: full speed, then 1,000 messages a second
  rolecast bench order
  # Send larger messages
  rolecast bench order --size 1024";
