//! The benchmarks `fanout`, `latency` and `reqrep` of `rolecast bench` over bare QUIC: the most that a mesh can reach on this machine.
//!
//! The connections have the settings and the cipher of Rolecast's transport, and carry only frames with a length in front.
//! This process sends, and starts a process for each receiver. It prints one JSON object, whose fields are named as in `rolecast bench --json`.

mod calls;
mod endpoint;
mod fanout;
mod frames;
mod measures;
mod receivers;

use clap::{Parser, ValueEnum};
use serde_json::{Value, json};
use tokio::runtime::Builder;

use crate::endpoint::Identity;
use crate::measures::{Tally, cpu_us};
use crate::receivers::Receiver;

type Error = Box<dyn std::error::Error + Send + Sync>;

/// Measure bare QUIC. The options and their defaults are those of `rolecast bench`
#[derive(Parser)]
struct Plan {
    scenario: Scenario,
    /// Number of subscriber processes
    #[arg(long, default_value_t = 4)]
    subs: usize,
    /// Message size in bytes, at least 16 for the number and the timestamp
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u32).range(16..))]
    size: u32,
    /// Number of messages or requests
    #[arg(long)]
    count: Option<u64>,
    /// Messages per second, for `latency`
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u64).range(1..))]
    rate: u64,
    /// Duration in seconds, for `latency`
    #[arg(long, default_value_t = 5)]
    secs: u64,
    /// Number of requests in flight
    #[arg(long, default_value_t = 1)]
    inflight: usize,
    /// Worker threads per process; 0 runs everything on the main thread
    #[arg(long, default_value_t = 0)]
    threads: usize,
    /// Be one of the receivers
    #[arg(long, hide = true)]
    receive: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Scenario {
    Fanout,
    Latency,
    Reqrep,
}

fn main() -> Result<(), Error> {
    let plan = Plan::parse();
    let mut builder = if plan.threads == 0 {
        Builder::new_current_thread()
    } else {
        let mut builder = Builder::new_multi_thread();
        builder.worker_threads(plan.threads);
        builder
    };
    let runtime = builder.enable_all().build()?;
    if plan.receive {
        runtime.block_on(receivers::receive(&plan))
    } else {
        println!("{}", runtime.block_on(measure(&plan))?);
        Ok(())
    }
}

async fn measure(plan: &Plan) -> Result<Value, Error> {
    let identity = Identity::generate()?;
    let endpoint = identity.endpoint()?;
    let is_reqrep = plan.scenario == Scenario::Reqrep;
    let subs = if is_reqrep { 1 } else { plan.subs };
    let mut receivers = Vec::new();
    for _ in 0..subs {
        receivers.push(Receiver::start(&identity, &endpoint).await?);
    }
    let mut all = if is_reqrep {
        calls::ask(plan, &mut receivers[0]).await?
    } else {
        fanout::publish(plan, &mut receivers).await?
    };
    for receiver in &mut receivers {
        all.merge(&receiver.tally().await?);
    }
    all.cpu_us += cpu_us();
    Ok(report(plan, subs, &all))
}

fn report(plan: &Plan, subs: usize, all: &Tally) -> Value {
    let wall_s = (all.ended_ns - all.began_ns) as f64 / 1e9;
    let mut report = json!({
        "system": "quinn", "subs": subs, "size": plan.size, "count": plan.count(), "wall_s": wall_s,
        // A missing message stalls the run or breaks the numbering, and either is an error.
        "delivered": all.delivered, "lost": 0,
        "cpu_us_per_delivery": all.cpu_us as f64 / all.delivered as f64,
    });
    let rate = match plan.scenario {
        Scenario::Reqrep => "req_per_s",
        Scenario::Fanout | Scenario::Latency => "deliveries_per_s",
    };
    report[rate] = json!(all.delivered as f64 / wall_s);
    if plan.scenario != Scenario::Fanout {
        report["p50_us"] = json!(all.quantile_us(0.5));
        report["p99_us"] = json!(all.quantile_us(0.99));
    }
    report
}

impl Plan {
    /// How many messages or requests are measured.
    fn count(&self) -> u64 {
        match self.scenario {
            Scenario::Fanout => self.count.unwrap_or(1_000_000),
            Scenario::Latency => self.rate * self.secs,
            Scenario::Reqrep => self.count.unwrap_or(20_000),
        }
    }

    /// How many are sent before those, as in `rolecast bench`.
    fn warm_up(&self) -> u64 {
        let count = match self.scenario {
            Scenario::Fanout => self.count() / 10,
            Scenario::Latency => self.rate / 2,
            Scenario::Reqrep => 1_000,
        };
        count.min((64 << 20) / (u64::from(self.size) + 1)).max(1)
    }
}
