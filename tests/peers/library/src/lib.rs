//! The workloads of the scenario `pubsub`, written once for all systems.
//!
//! `load-SYSTEM PART key=value ..` prints `ready`, and later one JSON object.
//! A sender begins at the next line of its standard input.

mod calls;
mod fanout;

use std::collections::HashMap;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use tokio::io::{AsyncBufReadExt as _, BufReader};

pub use calls::{Operation, repeat};
pub use fanout::{DATA, message};

pub type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// One process's connection to a system, used as the system's manual teaches it.
pub trait System: Clone + Send + Sync + 'static {
    /// What a program keeps in order to publish to one name again and again.
    type Publisher: Send + Sync;

    fn publisher(&self, name: &str) -> impl Future<Output = Result<Self::Publisher>> + Send;

    fn publish(
        &self,
        publisher: &Self::Publisher,
        payload: Bytes,
    ) -> impl Future<Output = Result> + Send;

    /// Publishes to one of many names.
    fn publish_to(&self, name: &str, payload: Bytes) -> impl Future<Output = Result> + Send;

    /// Subscribes to a name or a pattern, and starts a task that calls `on_message` with each payload.
    fn subscribe(
        &self,
        name: &str,
        on_message: impl FnMut(&[u8]) + Send + 'static,
    ) -> impl Future<Output = Result> + Send;

    /// Sends a request to the process that runs [`System::serve`], and returns the length of the reply.
    fn request(&self, payload: Bytes) -> impl Future<Output = Result<usize>> + Send;

    /// Answers each request with its payload.
    fn serve(&self) -> impl Future<Output = Result> + Send;
}

/// The command line.
#[derive(Clone)]
pub struct Args {
    pub part: String,
    settings: HashMap<String, String>,
}

impl Args {
    pub fn parse() -> Result<Self> {
        let mut args = std::env::args().skip(1);
        let part = args.next().ok_or("the first argument names a part")?;
        let setting = |arg: String| {
            let (key, value) = arg.split_once('=')?;
            Some((key.to_owned(), value.to_owned()))
        };
        let settings: Option<_> = args.map(setting).collect();
        let settings = settings.ok_or("a setting is written as key=value")?;
        Ok(Args { part, settings })
    }

    pub fn text(&self, key: &str) -> &str {
        self.settings.get(key).map_or("", String::as_str)
    }

    /// A setting that is not given is 0.
    pub fn number(&self, key: &str) -> u64 {
        self.text(key).parse().unwrap_or(0)
    }

    /// How long a sender runs.
    pub fn duration(&self) -> Duration {
        Duration::from_millis(self.number("ms"))
    }
}

/// Runs a part in a spawned task, and then keeps the connection open until the process is killed.
pub async fn run(system: impl System, args: Args) -> Result {
    let running = system.clone();
    let part = async move {
        match args.part.as_str() {
            "publish" => fanout::publish(running, &args).await,
            "subscribe" => fanout::subscribe(running, &args).await,
            "request" => calls::request(running, &args).await,
            "serve" => running.serve().await,
            other => Err(format!("there is no part {other}").into()),
        }
    };
    tokio::spawn(part).await??;
    std::future::pending().await
}

/// Waits for the order to begin.
async fn go() -> Result {
    let mut orders = BufReader::new(tokio::io::stdin()).lines();
    orders.next_line().await?.ok_or("no order came")?;
    Ok(())
}

/// The time by a clock that all processes share.
fn now_ns() -> u64 {
    let since = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    since.as_nanos() as u64
}

/// Prints the result of a part that began at this time and has just ended.
fn report(count: u64, began_ns: u64, mut times_ns: Vec<u64>) {
    let ended_ns = now_ns();
    times_ns.sort_unstable();
    let percentile_us = |percent: usize| {
        let time_ns = times_ns.get(times_ns.len() * percent / 100);
        time_ns.map_or(0.0, |time_ns| *time_ns as f64 / 1e3)
    };
    println!(
        r#"{{"count":{count},"began_ns":{began_ns},"ended_ns":{ended_ns},"p50_us":{},"p99_us":{}}}"#,
        percentile_us(50),
        percentile_us(99),
    );
}
