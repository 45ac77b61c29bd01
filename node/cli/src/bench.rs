//! Measures how fast messages and requests go between processes on this machine.
//!
//! A benchmark is a coordinator, which is the process that was started, and processes of the same program that send and receive over loopback.
//! The coordinator talks to them over their standard input and output and takes no part itself, so that what they use is what the mesh uses.

mod fleet;
mod histogram;
mod jobs;
mod join;
mod kept;
mod measure;
mod mesh;
mod order;
mod ordered_sink;
mod part;
mod payload;
mod plan;
mod publish;
mod queue;
mod result;
mod roundtrip;
mod scratch;
mod subscribe;
mod table;
mod usage;
mod words;

use std::time::Duration;

use clap::{Args, Subcommand};
use rolecast::Dissemination;

use crate::bench::part::runtime;
use crate::bench::plan::{Plan, Promise, Scenario, System};
use crate::mesh::session::block_on;
use crate::terminal::duration::parse_duration;
use crate::terminal::failure::Failure;
use crate::terminal::output::Output;
use crate::terminal::progress::Progress;

/// What `rolecast bench` is told.
#[derive(Debug, Args)]
pub(crate) struct BenchArgs {
    #[command(subcommand)]
    scenario: ScenarioArgs,
}

#[derive(Debug, Subcommand)]
enum ScenarioArgs {
    /// Measure multicast throughput to all subscribers
    Fanout(FanoutArgs),
    /// Measure multicast latency at a fixed rate
    Latency(LatencyArgs),
    /// Measure request/reply latency between two processes
    Reqrep(ReqrepArgs),
    /// Measure throughput and latency of total order with several senders
    Order(order::OrderArgs),
    /// Measure throughput and latency of a job queue
    Queue(queue::QueueArgs),
    /// Measure how fast three keepers store messages, and how fast a consumer drains them
    Kept(kept::KeptArgs),
    /// Measure how long new processes with one seed take to discover each other
    Join {
        /// Number of processes
        #[arg(long, value_name = "N", default_value_t = 64, value_parser = clap::value_parser!(u32).range(2..=1_000))]
        nodes: u32,
        /// Fail if joining takes longer than this
        #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
        within: Option<Duration>,
        #[command(flatten)]
        threads: ThreadArgs,
    },
    /// Run one process of a benchmark (internal)
    #[command(hide = true)]
    Part,
}

#[derive(Debug, Args)]
struct FanoutArgs {
    #[command(flatten)]
    group: GroupArgs,
    /// Message size in bytes
    #[arg(long, value_name = "BYTES", default_value_t = 64, value_parser = size(0))]
    size: u32,
    /// Number of messages
    #[arg(long, value_name = "M", default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(1..))]
    count: u64,
    /// Send to this many roles in turn, which the subscribers receive through one pattern. Needs messages of at least 8 bytes
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    roles: u32,
    #[command(flatten)]
    run: RunArgs,
}

#[derive(Debug, Args)]
struct LatencyArgs {
    #[command(flatten)]
    group: GroupArgs,
    /// Message size in bytes, at least 8 for the timestamp
    #[arg(long, value_name = "BYTES", default_value_t = 64, value_parser = size(payload::STAMP_BYTES))]
    size: u32,
    /// Messages per second
    #[arg(long, value_name = "R", default_value_t = 1_000, value_parser = clap::value_parser!(u64).range(1..=10_000_000))]
    rate: u64,
    /// Duration in seconds
    #[arg(long, value_name = "S", default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=86_400))]
    secs: u64,
    #[command(flatten)]
    run: RunArgs,
}

#[derive(Debug, Args)]
struct ReqrepArgs {
    /// Size of each request and reply in bytes
    #[arg(long, value_name = "BYTES", default_value_t = 64, value_parser = size(0))]
    size: u32,
    /// Number of requests
    #[arg(long, value_name = "M", default_value_t = 20_000, value_parser = clap::value_parser!(u64).range(1..))]
    count: u64,
    /// Number of requests in flight
    #[arg(long, value_name = "K", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    inflight: u32,
    /// Send the requests to this role, through this machine's daemon. Any reply counts, and a lost request fails the run
    #[arg(long, conflicts_with = "system")]
    role: Option<String>,
    #[command(flatten)]
    run: RunArgs,
}

#[derive(Clone, Copy, Debug, Args)]
struct GroupArgs {
    /// Number of subscriber processes
    #[arg(long, value_name = "N", default_value_t = 4, value_parser = clap::value_parser!(u32).range(1..=256))]
    subs: u32,
    /// Let receivers exchange digests and fetch what they miss, so that all or none get a message if the sender dies (the default)
    #[arg(long)]
    digest: bool,
    /// Let every receiver forward each message immediately. Gives the same guarantee sooner after a crash, with more traffic
    #[arg(long, conflicts_with = "digest")]
    eager: bool,
    /// Do not forward messages. If the sender dies, some receivers may miss one
    #[arg(long, conflicts_with_all = ["eager", "digest"])]
    best_effort: bool,
    /// Deliver each message only after K subscribers have received it
    #[arg(long, value_name = "K", default_value_t = 1, conflicts_with = "best_effort", value_parser = clap::value_parser!(u8).range(1..))]
    k_safe: u8,
}

#[derive(Clone, Copy, Debug, Args)]
struct RunArgs {
    /// The system to measure
    #[arg(long, value_enum, default_value = "rolecast")]
    system: System,
    #[command(flatten)]
    threads: ThreadArgs,
}

#[derive(Clone, Copy, Debug, Args)]
struct ThreadArgs {
    /// Worker threads per process; 0 runs everything on the main thread
    #[arg(long, value_name = "T", default_value_t = 0, value_parser = clap::value_parser!(u32).range(0..=64))]
    threads: u32,
}

impl ThreadArgs {
    fn count(self) -> usize {
        self.threads as usize
    }
}

/// Runs one benchmark and prints its result.
pub(crate) fn run(args: BenchArgs, output: &Output) -> Result<(), Failure> {
    match args.scenario {
        ScenarioArgs::Fanout(args) => {
            if args.roles > 1 && (args.size as usize) < size_of::<u64>() {
                return Err(Failure::usage("--roles needs messages of at least 8 bytes"));
            }
            let scenario = Scenario::Fanout {
                count: args.count,
                promise: args.group.promise(),
                roles: args.roles as usize,
            };
            finish(
                args.run.plan(scenario, args.group.subs, args.size),
                None,
                output,
            )
        }
        ScenarioArgs::Latency(args) => {
            let scenario = Scenario::Latency {
                rate: args.rate,
                secs: args.secs,
                promise: args.group.promise(),
            };
            finish(
                args.run.plan(scenario, args.group.subs, args.size),
                None,
                output,
            )
        }
        ScenarioArgs::Reqrep(args) => {
            let scenario = Scenario::Reqrep {
                count: args.count,
                inflight: args.inflight as usize,
            };
            finish(args.run.plan(scenario, 1, args.size), args.role, output)
        }
        ScenarioArgs::Order(args) => block_on(&runtime(0)?, order::run(args, output)),
        ScenarioArgs::Queue(args) => block_on(&runtime(0)?, queue::run(args, output)),
        ScenarioArgs::Kept(args) => {
            block_on(&runtime(args.threads as usize)?, kept::run(&args, output))
        }
        ScenarioArgs::Join {
            nodes,
            within,
            threads,
        } => {
            let joining = join::run(nodes as usize, threads.count(), within, output);
            block_on(&runtime(0)?, joining)
        }
        ScenarioArgs::Part => part::run(),
    }
}

/// Measures, and prints the result. With `role`, a running program holds that role and answers.
fn finish(plan: Plan, role: Option<String>, output: &Output) -> Result<(), Failure> {
    let mut progress = Progress::new();
    progress.title(format!("{} {}", plan.system_name(), plan.scenario_name()));
    let measuring = async {
        match role {
            Some(role) => measure::of_role(plan, role, &progress).await,
            None => measure::measure(plan, &progress).await,
        }
    };
    let measured = block_on(&runtime(0)?, measuring)?;
    drop(progress);
    table::of_measured(&measured).show(&measured, output)
}

impl RunArgs {
    fn plan(self, scenario: Scenario, subs: u32, size: u32) -> Plan {
        Plan {
            system: self.system,
            scenario,
            subs: subs as usize,
            size: size as usize,
            threads: self.threads.count(),
        }
    }
}

impl GroupArgs {
    fn promise(self) -> Promise {
        let dissemination = if self.best_effort {
            Dissemination::BestEffort
        } else if self.eager {
            Dissemination::Eager
        } else {
            Dissemination::Digest
        };
        Promise {
            dissemination,
            k_safe: self.k_safe,
        }
    }
}

/// Payloads from so many bytes on up to the most that a message may have.
fn size(bytes_min: usize) -> clap::builder::RangedI64ValueParser<u32> {
    let bytes_max = rolecast::Limits::default().payload_bytes_max;
    clap::value_parser!(u32).range(bytes_min as i64..=bytes_max as i64)
}
