//! How fast messages of several senders come to all subscribers in one order, and how fast without.

use std::fmt::Write as _;

use clap::{Args, ValueEnum};
use futures_util::future::try_join_all;
use rolecast::MeshSecret;
use serde::Serialize;

use crate::bench::measure::{done, start, start_found};
use crate::bench::plan::{Crowd, Plan, Scenario, System};
use crate::bench::result::{Measured, PerSecond, Times, check_lost, median, rounded};
use crate::bench::table::grouped;
use crate::bench::usage::Usage;
use crate::bench::words::{Access, Order, Part, Tally, Word};
use crate::terminal::failure::Failure;
use crate::terminal::output::Output;
use crate::terminal::progress::Progress;
use crate::terminal::style::{DIM, HEADING};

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
    /// Alternate with runs without total order, and report the median ratios
    #[arg(long, value_enum)]
    against: Option<Against>,
    /// Number of pairs of runs, with --against
    #[arg(long, value_name = "P", default_value_t = 3, requires = "against", value_parser = clap::value_parser!(u32).range(1..=100))]
    pairs: u32,
    /// Worker threads per process; 0 runs everything on the main thread
    #[arg(long, value_name = "T", default_value_t = 0, value_parser = clap::value_parser!(u32).range(0..=64))]
    threads: u32,
}

/// What one order is measured against.
#[derive(Clone, Copy, Debug, ValueEnum)]
enum Against {
    /// Plain multicasts, ordered per sender
    Multicast,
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
    #[serde(flatten)]
    comparison: Option<Comparison>,
}

/// The results of the comparison run, which has no common order.
#[derive(Debug, Serialize)]
struct Comparison {
    against: &'static str,
    /// The medians of the pairs' ratios: of deliveries a second, and of what half and 99 % of messages took at most.
    ratio: f64,
    ratio_p50: f64,
    ratio_p99: f64,
    /// Of each pair.
    ratios: Vec<f64>,
    ratios_p50: Vec<f64>,
    /// What plain multicasts reached in the middle.
    multicast_deliveries_per_s: f64,
    multicast_p50_us: f64,
    multicast_p99_us: f64,
}

/// What was measured of one system: as fast as it goes, and at a rate.
struct Run {
    fast: Measured,
    steady: Measured,
}

/// Measures, and prints what came of it.
pub(crate) async fn run(args: OrderArgs, output: &Output) -> Result<(), Failure> {
    let mut progress = Progress::new();
    let pairs = if args.against.is_some() {
        args.pairs
    } else {
        1
    };
    let mut ordered = Vec::new();
    let mut plain = Vec::new();
    for pair in 1..=pairs {
        progress.title(format!("one order, {pair} of {pairs}"));
        ordered.push(Run::of(args, true, &progress).await?);
        if args.against.is_some() {
            progress.title(format!("plain multicast, {pair} of {pairs}"));
            plain.push(Run::of(args, false, &progress).await?);
        }
    }
    drop(progress);
    let measured = Ordered::new(args, &ordered, &plain);
    if output.is_json() {
        output.object(&measured)?;
    } else {
        output.text(&table(&measured))?;
    }
    check_lost(measured.lost)
}

impl Run {
    async fn of(args: OrderArgs, is_ordered: bool, progress: &Progress) -> Result<Self, Failure> {
        let crowd = |rate| Crowd {
            senders: args.senders as usize,
            subs: args.subs as usize,
            secs: args.secs,
            rate,
            is_ordered,
        };
        let plan = |rate| Plan {
            system: System::Rolecast,
            scenario: Scenario::Order(crowd(rate)),
            size: args.size as usize,
            threads: args.threads as usize,
            apart: None,
        };
        Ok(Run {
            fast: measure(plan(None), crowd(None), progress).await?,
            steady: measure(plan(Some(args.rate)), crowd(Some(args.rate)), progress).await?,
        })
    }

    fn per_s(&self) -> f64 {
        match self.fast.per_s {
            PerSecond::Deliveries(per_s) | PerSecond::Requests(per_s) => per_s,
        }
    }

    /// How long half and 99 % of the messages took at most.
    fn times(&self) -> (f64, f64) {
        let times = self.steady.times;
        times.map_or((0.0, 0.0), |Times { p50_us, p99_us, .. }| (p50_us, p99_us))
    }
}

/// One measurement from its first process to its result.
async fn measure(plan: Plan, crowd: Crowd, progress: &Progress) -> Result<Measured, Failure> {
    let access = Access::Secret(MeshSecret::generate().to_string());
    progress.note("starting the processes");
    let (mut senders, addrs) = start_found(plan, Part::Sender, crowd.senders, &access).await?;
    let subs = (0..crowd.subs).map(|_| start(plan, Part::Subscriber, &access, addrs.clone()));
    let mut subs = try_join_all(subs).await?;

    progress.note("warming up");
    let warm = |word| matches!(word, Word::Warm).then_some(());
    for process in senders.iter_mut().chain(&mut subs) {
        process.await_word(warm).await?;
    }
    for sub in &mut subs {
        sub.order(&Order::Begin).await?;
        let begun = |word| matches!(word, Word::Begun).then_some(());
        sub.await_word(begun).await?;
    }
    progress.note(&format!("measuring for {} s", crowd.secs));
    for sender in &mut senders {
        sender.order(&Order::Begin).await?;
    }
    let sent = |word| match word {
        Word::Sent(sent) => Some(sent),
        _ => None,
    };
    // All senders are read at once: a sender whose output is not read would block in the end, and the others with it.
    let counts = senders.iter_mut().map(|sender| sender.await_word(sent));
    let count: u64 = try_join_all(counts).await?.into_iter().sum();
    let mut received = Vec::new();
    for sub in &mut subs {
        sub.order(&Order::Expect(count)).await?;
        received.push(*sub.await_word(done).await?);
    }
    let mut tallies = Vec::new();
    for sender in &mut senders {
        sender.order(&Order::End).await?;
        tallies.push(*sender.await_word(done).await?);
    }
    for process in senders.into_iter().chain(subs) {
        process.end().await;
    }
    Ok(Measured::new(plan, &together(&tallies), &received))
}

/// All senders as if they were one.
fn together(senders: &[Tally]) -> Tally {
    let usages = || senders.iter().map(|tally| tally.usage);
    Tally {
        began_ns: senders
            .iter()
            .map(|tally| tally.began_ns)
            .min()
            .unwrap_or(0),
        usage: Usage {
            cpu_us: usages().map(|usage| usage.cpu_us).sum(),
            peak_rss_kb: usages().map(|usage| usage.peak_rss_kb).max().unwrap_or(0),
        },
        ..Tally::default()
    }
}

impl Ordered {
    fn new(args: OrderArgs, ordered: &[Run], plain: &[Run]) -> Self {
        let middle = |figure: &dyn Fn(&Run) -> f64| median(ordered.iter().map(figure).collect());
        let runs = || ordered.iter().flat_map(|run| [&run.fast, &run.steady]);
        let first = &ordered[0].fast;
        Ordered {
            system: first.system,
            mode: first.mode.clone(),
            scenario: first.scenario,
            senders: args.senders as usize,
            electors: Crowd::electors(args.senders as usize).into(),
            subs: first.subs,
            size: first.size,
            secs: args.secs,
            deliveries_per_s: middle(&Run::per_s),
            cpu_us_per_delivery: middle(&|run| run.fast.cpu_us_per_delivery),
            peak_rss_kb: runs().map(|run| run.peak_rss_kb).max().unwrap_or(0),
            rate: args.rate,
            p50_us: middle(&|run| run.times().0),
            p99_us: middle(&|run| run.times().1),
            delivered: runs().map(|run| run.delivered).sum(),
            lost: runs().map(|run| run.lost).sum::<u64>()
                + plain
                    .iter()
                    .map(|run| run.fast.lost + run.steady.lost)
                    .sum::<u64>(),
            comparison: (!plain.is_empty()).then(|| Comparison::of(ordered, plain)),
        }
    }
}

impl Comparison {
    fn of(ordered: &[Run], plain: &[Run]) -> Self {
        let ratios = |figure: &dyn Fn(&Run) -> f64| -> Vec<f64> {
            let pairs = ordered.iter().zip(plain);
            let ratio = |(ordered, plain)| rounded(figure(ordered) / figure(plain), 3);
            pairs.map(ratio).collect()
        };
        let middle = |figure: &dyn Fn(&Run) -> f64| median(plain.iter().map(figure).collect());
        let per_s = ratios(&Run::per_s);
        let p50 = ratios(&|run| run.times().0);
        Comparison {
            against: "multicast",
            ratio: median(per_s.clone()),
            ratio_p50: median(p50.clone()),
            ratio_p99: median(ratios(&|run| run.times().1)),
            ratios: per_s,
            ratios_p50: p50,
            multicast_deliveries_per_s: middle(&Run::per_s),
            multicast_p50_us: middle(&|run| run.times().0),
            multicast_p99_us: middle(&|run| run.times().1),
        }
    }
}

fn table(measured: &Ordered) -> String {
    let Ordered {
        senders,
        subs,
        size,
        ..
    } = measured;
    let mut text = format!(
        "{HEADING}order: {senders} send messages of {size} bytes to {subs} in one order ({}){HEADING:#}\n",
        measured.mode
    );
    let plain = measured.comparison.as_ref();
    if plain.is_some() {
        let _ = writeln!(
            text,
            "  {DIM}{:<24}{:>16}{:>16}{:>10}{DIM:#}",
            "", "one order", "plain multicast", "ratio"
        );
    }
    let rate = format!("at {} a second", grouped(measured.rate as f64, 0));
    for (name, value, digits, beside) in [
        (
            "deliveries per second",
            measured.deliveries_per_s,
            0,
            plain.map(|plain| (plain.multicast_deliveries_per_s, plain.ratio)),
        ),
        (
            &format!("median {rate}, µs"),
            measured.p50_us,
            1,
            plain.map(|plain| (plain.multicast_p50_us, plain.ratio_p50)),
        ),
        (
            "99 % within, µs",
            measured.p99_us,
            1,
            plain.map(|plain| (plain.multicast_p99_us, plain.ratio_p99)),
        ),
        (
            "processor µs a delivery",
            measured.cpu_us_per_delivery,
            3,
            None,
        ),
        (
            "most memory, MB",
            measured.peak_rss_kb as f64 * 1_024.0 / 1e6,
            1,
            None,
        ),
        ("lost", measured.lost as f64, 0, None),
    ] {
        let beside = beside.map_or_else(String::new, |(plain, ratio)| {
            format!("{:>16}{:>10}", grouped(plain, digits), grouped(ratio, 2))
        });
        let _ = writeln!(
            text,
            "  {DIM}{name:<32}{DIM:#}{:>16}{beside}",
            grouped(value, digits)
        );
    }
    text
}

const EXAMPLES: &str = "Examples:
  # Three senders, three subscribers: full speed, then 1,000 messages a second
  rolecast bench order
  # Compare with plain multicasts
  rolecast bench order --size 1024 --against multicast";
