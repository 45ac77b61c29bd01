//! One process of a benchmark.

use std::io::{self, BufRead as _, Write as _};
use std::process;
use std::thread;
use std::time::{Duration, Instant};

use tokio::runtime::{Builder, Runtime};
use tokio::sync::mpsc::{self, UnboundedReceiver};

use crate::bench::mesh;
use crate::bench::words::{Order, Word};
use crate::mesh::session::block_on;
use crate::terminal::failure::Failure;

/// Takes part in a benchmark as the orders on standard input say; does not return before the coordinator closes it.
pub(crate) fn run() -> Result<(), Failure> {
    let mut orders = listen_to_orders();
    let Some(Order::Job(job)) = orders.blocking_recv() else {
        return Err(Failure::usage(
            "only `rolecast bench` itself can start a part of a benchmark; see `rolecast bench --help`",
        ));
    };
    let mut control = Control {
        orders,
        progress_at: Instant::now(),
    };
    block_on(&runtime(job.threads)?, async {
        if let Err(failure) = mesh::run(&job, &mut control).await {
            control.say(&Word::Failed(failure.to_string()))?;
        }
        std::future::pending().await
    })
}

/// What a process of a benchmark runs in: so many threads, or with 0 the main one.
pub(crate) fn runtime(threads: usize) -> Result<Runtime, Failure> {
    let mut builder = match threads {
        0 => Builder::new_current_thread(),
        _ => Builder::new_multi_thread(),
    };
    if threads > 0 {
        builder.worker_threads(threads);
    }
    builder
        .enable_all()
        .build()
        .map_err(|error| Failure::failed(format!("the runtime cannot be started: {error}")))
}

/// Reads orders in a thread of its own, which ends the process with its input: however the coordinator dies, nothing is left running.
fn listen_to_orders() -> UnboundedReceiver<Order> {
    let (sender, orders) = mpsc::unbounded_channel();
    thread::spawn(move || {
        let mut any = false;
        for line in io::stdin().lock().lines().map_while(Result::ok) {
            // An order that is none means that there is no coordinator.
            let Ok(order) = serde_json::from_str(&line) else {
                break;
            };
            any |= sender.send(order).is_ok();
        }
        // Without any order there is no work to end, and the user is told how to run a benchmark.
        if any {
            process::exit(0);
        }
    });
    orders
}

/// Where a process hears from its coordinator and answers.
pub(crate) struct Control {
    orders: UnboundedReceiver<Order>,
    /// When progress is next reported.
    progress_at: Instant,
}

impl Control {
    /// Tells the coordinator something.
    pub(crate) fn say(&self, word: &Word) -> Result<(), Failure> {
        let line = serde_json::to_string(word).expect("a `Word` is plain JSON data");
        let mut stdout = io::stdout().lock();
        writeln!(stdout, "{line}")
            .and_then(|()| stdout.flush())
            .map_err(|_| Failure::OutputClosed)
    }

    /// Tells the coordinator how far this process is, unless it has just done so.
    pub(crate) fn progress(&mut self, done: u64, all: u64) -> Result<(), Failure> {
        let now = Instant::now();
        if now < self.progress_at {
            return Ok(());
        }
        self.progress_at = now + PROGRESS_EVERY;
        self.say(&Word::Progress { done, all })
    }

    /// The next order. Cancel safe.
    async fn order(&mut self) -> Order {
        match self.orders.recv().await {
            Some(order) => order,
            // The process is about to end.
            None => std::future::pending().await,
        }
    }

    /// Waits for the start of the measurement.
    pub(crate) async fn begin(&mut self) {
        while !matches!(self.order().await, Order::Begin) {}
    }

    /// Waits for the end of the measurement, and returns how many messages were sent. Cancel safe.
    pub(crate) async fn end(&mut self) -> u64 {
        loop {
            if let Order::End(count) = self.order().await {
                return count;
            }
        }
    }
}

pub(crate) const PROGRESS_EVERY: Duration = Duration::from_millis(250);
