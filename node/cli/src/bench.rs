//! Measures how fast messages and requests go between processes on this machine.
//!
//! A benchmark is a coordinator, which is the process that was started, and processes of the same program that send and receive over loopback.
//! The coordinator talks to them over their standard input and output and takes no part itself, so that what they use is what the mesh uses.

mod ends;
mod fleet;
mod from_all;
mod histogram;
mod jobs;
mod join;
mod kept;
mod measure;
mod mesh;
mod order;
mod part;
mod payload;
mod peer;
mod plan;
mod publish;
mod queue;
mod result;
mod roundtrip;
mod senders;
mod stream;
mod subscribe;
mod table;
mod usage;
mod words;

use std::time::Duration;

use clap::{Args, Subcommand};
use rolecast::Dissemination;
use rolecast_usage::units::parse_bytes;

use crate::bench::part::runtime;
use crate::bench::plan::{Apart, Plan, Promise, Scenario, System};
use crate::bench::result::{Measured, check_lost};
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
    #[command(flatten)]
    Pattern(Pattern),
    /// Measure the speed and memory use of streaming one large payload to all subscribers
    Stream {
        #[command(flatten)]
        group: GroupArgs,
        /// Payload size, such as 100M or 1G
        #[arg(long, value_name = "BYTES", default_value = "1G", value_parser = parse_bytes)]
        size: u64,
        #[command(flatten)]
        threads: ThreadArgs,
    },
    /// Measure throughput while every node sends to all nodes
    Mesh {
        /// Number of processes
        #[arg(long, value_name = "N", default_value_t = 8, value_parser = clap::value_parser!(u32).range(2..=256))]
        nodes: u32,
        /// Message size in bytes
        #[arg(long, value_name = "BYTES", default_value_t = 64, value_parser = size(0))]
        size: u32,
        /// Duration in seconds
        #[arg(long, value_name = "S", default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=86_400))]
        secs: u64,
        #[command(flatten)]
        promise: PromiseArgs,
        #[command(flatten)]
        threads: ThreadArgs,
    },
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

/// The benchmarks that can also run behind daemons, or across a network.
#[derive(Debug, Subcommand)]
enum Pattern {
    /// Measure multicast throughput to all subscribers
    Fanout(FanoutArgs),
    /// Measure multicast latency at a fixed rate
    Latency(LatencyArgs),
    /// Measure request/reply latency between two processes
    Reqrep(ReqrepArgs),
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
    /// Also send large payloads of this size, one after the other. At least 17M, such as 100M
    #[arg(long, value_name = "BYTES", value_parser = parse_transfer, conflicts_with = "system")]
    beside: Option<u64>,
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
    #[arg(long, conflicts_with_all = ["system", "apart"])]
    role: Option<String>,
    #[command(flatten)]
    run: RunArgs,
}

#[derive(Clone, Copy, Debug, Args)]
struct GroupArgs {
    /// Number of subscriber processes
    #[arg(long, value_name = "N", default_value_t = 4, value_parser = clap::value_parser!(u32).range(1..=256))]
    subs: u32,
    #[command(flatten)]
    promise: PromiseArgs,
}

/// What is promised to the messages.
#[derive(Clone, Copy, Debug, Args)]
struct PromiseArgs {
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
    /// Run the subscribers in another network namespace instead of on loopback. Takes its name, the local address and the remote address, such as far,10.9.0.1,10.9.0.2
    #[arg(long, value_name = "NAMESPACE,IP,IP", value_parser = Apart::parse)]
    apart: Option<Apart>,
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
        ScenarioArgs::Pattern(pattern) => run_pattern(pattern, output),
        ScenarioArgs::Part => part::run(),
        ScenarioArgs::Stream {
            group,
            size,
            threads,
        } => {
            let (subs, promise) = group.settle();
            let size = usize::try_from(size).map_err(|_| Failure::usage("it is too large"))?;
            let scenario = Scenario::Stream { subs, promise };
            run_alone(scenario, size, threads.count(), output)
        }
        ScenarioArgs::Mesh {
            nodes,
            size,
            secs,
            promise,
            threads,
        } => {
            let scenario = Scenario::Mesh {
                nodes: nodes as usize,
                secs,
                promise: promise.settle(),
            };
            run_alone(scenario, size as usize, threads.count(), output)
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
    }
}

fn run_pattern(pattern: Pattern, output: &Output) -> Result<(), Failure> {
    let role = pattern.role();
    let plan = pattern.settle();
    let Some(role) = role else {
        return finish(plan, output);
    };
    let progress = Progress::new();
    let measured = block_on(&runtime(0)?, measure::of_role(plan, role, &progress))?;
    drop(progress);
    show(&measured, output)
}

/// Runs a scenario between full nodes on loopback.
fn run_alone(
    scenario: Scenario,
    size: usize,
    threads: usize,
    output: &Output,
) -> Result<(), Failure> {
    let plan = Plan {
        system: System::Rolecast,
        scenario,
        size,
        threads,
        apart: None,
    };
    finish(plan, output)
}

impl Pattern {
    /// The role of a running program that is to be asked.
    fn role(&self) -> Option<String> {
        match self {
            Pattern::Reqrep(args) => args.role.clone(),
            Pattern::Fanout(_) | Pattern::Latency(_) => None,
        }
    }

    fn settle(self) -> Plan {
        let (scenario, size, run) = match self {
            Pattern::Fanout(FanoutArgs {
                group,
                size,
                count,
                roles,
                run,
            }) => {
                let (subs, promise) = group.settle();
                let scenario = Scenario::Fanout {
                    subs,
                    count,
                    promise,
                    roles: roles as usize,
                };
                (scenario, size, run)
            }
            Pattern::Latency(LatencyArgs {
                group,
                size,
                rate,
                secs,
                beside,
                run,
            }) => {
                let (subs, promise) = group.settle();
                let scenario = Scenario::Latency {
                    subs,
                    rate,
                    secs,
                    promise,
                    beside: beside.unwrap_or(0),
                };
                (scenario, size, run)
            }
            Pattern::Reqrep(ReqrepArgs {
                size,
                count,
                inflight,
                run,
                ..
            }) => {
                let inflight = inflight as usize;
                (Scenario::Reqrep { count, inflight }, size, run)
            }
        };
        Plan {
            system: run.system,
            scenario,
            size: size as usize,
            threads: run.threads.count(),
            apart: run.apart,
        }
    }
}

/// Measures, and prints what came of it.
fn finish(plan: Plan, output: &Output) -> Result<(), Failure> {
    if plan.roles() > 1 && plan.size < size_of::<u64>() {
        return Err(Failure::usage("--roles needs messages of at least 8 bytes"));
    }
    let mut progress = Progress::new();
    progress.title(format!("{} {}", plan.system_name(), plan.scenario_name()));
    let measured = block_on(&runtime(0)?, measure::measure(plan, &progress))?;
    drop(progress);
    show(&measured, output)
}

impl GroupArgs {
    fn settle(self) -> (usize, Promise) {
        (self.subs as usize, self.promise.settle())
    }
}

impl PromiseArgs {
    fn settle(self) -> Promise {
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

/// Prints the result; a loss is a failure.
fn show(measured: &Measured, output: &Output) -> Result<(), Failure> {
    if output.is_json() {
        output.object(measured)?;
    } else {
        output.text(&table::table(measured))?;
    }
    check_lost(measured.lost)
}

/// The size of the payloads beside which messages are measured.
fn parse_transfer(text: &str) -> Result<u64, String> {
    let bytes = parse_bytes(text)?;
    if bytes >= mesh::TRANSFER_BYTES_MIN {
        Ok(bytes)
    } else {
        Err("a transfer has at least 17M".to_owned())
    }
}

/// Payloads from so many bytes on up to the most that a message may have.
fn size(bytes_min: usize) -> clap::builder::RangedI64ValueParser<u32> {
    let bytes_max = rolecast::Limits::default().payload_bytes_max;
    clap::value_parser!(u32).range(bytes_min as i64..=bytes_max as i64)
}
