//! How fast three keepers confirm messages, how fast a consumer drains them, and how soon a waiting worker starts a job.
//!
//! The keepers are processes of their own. The coordinator is the sender, and then the consumer.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use bytes::Bytes;
use clap::Args;
use futures_util::{StreamExt as _, stream};
use rolecast::{KEPT_BYTES_MAX, KeptChannel, MeshSecret, Node, NodeBuilder, Profile};
use serde::Serialize;
use tokio::time::{sleep, timeout};

use crate::bench::fleet::Process;
use crate::bench::histogram::Histogram;
use crate::bench::mesh::LOOPBACK;
use crate::bench::result::rounded;
use crate::bench::scratch::Scratch;
use crate::bench::table::{Table, grouped};
use crate::bench::words::{Access, Job, Part};
use crate::terminal::failure::Failure;
use crate::terminal::interrupt::Interrupt;
use crate::terminal::output::Output;
use crate::terminal::progress::Progress;

/// What `rolecast bench kept` is told.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct KeptArgs {
    /// Message size in bytes
    #[arg(long, value_name = "BYTES", default_value_t = 100, value_parser = clap::value_parser!(u32).range(0..=KEPT_BYTES_MAX as i64))]
    size: u32,
    /// Number of messages [default: 2,000 times --inflight, at most 200,000]
    #[arg(long, value_name = "M", value_parser = clap::value_parser!(u64).range(1..=1_000_000_000))]
    count: Option<u64>,
    /// Number of unconfirmed messages in flight
    #[arg(long, value_name = "K", default_value_t = 256, value_parser = clap::value_parser!(u32).range(1..=65_536))]
    inflight: u32,
    /// Number of messages that the consumer takes concurrently
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=65_536))]
    at_once: u32,
    /// Create the temporary stores in this directory [default: TMPDIR, or /tmp]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Worker threads per process; 0 runs everything except a keeper's disk I/O on the main thread
    #[arg(long, value_name = "T", default_value_t = 0, value_parser = clap::value_parser!(u32).range(0..=64))]
    pub(crate) threads: u32,
}

/// One line of JSON.
#[derive(Debug, Serialize)]
struct Figures {
    scenario: &'static str,
    keepers: u8,
    size: u32,
    count: u64,
    inflight: u32,
    at_once: u32,
    confirmed_per_s: f64,
    /// From sending a message to its confirmation.
    p50_us: f64,
    p99_us: f64,
    drained_per_s: f64,
    /// From submitting a job to its start at a worker that waits.
    start_p50_us: f64,
    lost: u64,
}

/// Measures, and prints what came of it.
pub(crate) async fn run(args: &KeptArgs, output: &Output) -> Result<(), Failure> {
    let mut interrupt = Interrupt::install()?;
    let parent = args.dir.clone().unwrap_or_else(std::env::temp_dir);
    let stores = Scratch::create(&parent, "name another place with --dir")?;
    let secret = MeshSecret::generate();
    let mut keepers = Vec::new();
    let measuring = async {
        let node = start_mesh(args, &secret, stores.path(), &mut keepers).await?;
        let figures = measure(&node, args).await;
        node.shutdown_within(Duration::from_secs(2)).await;
        figures
    };
    let figures = tokio::select! {
        biased;
        () = interrupt.wait() => Err(Failure::OfCommand(130)),
        figures = measuring => figures,
    };
    for keeper in keepers {
        keeper.end().await;
    }
    let figures = figures?;
    table(&figures, &parent).show(&figures, output)
}

/// Makes a node the keeper with this number, from 0, whose files are in `dir`.
pub(crate) fn as_keeper(builder: NodeBuilder, number: usize, dir: &Path) -> NodeBuilder {
    let builder = builder.elector(number as u8 + 1, KEEPERS);
    let builder = builder.state_dir(dir.join("state"));
    builder.store(dir.join("store")).store_max(STORE_BYTES_MAX)
}

/// Starts the keepers, and the coordinator's node beside them.
async fn start_mesh(
    args: &KeptArgs,
    secret: &MeshSecret,
    stores: &Path,
    keepers: &mut Vec<Process>,
) -> Result<Node, Failure> {
    let mut addrs = Vec::new();
    for number in 0..usize::from(KEEPERS) {
        let job = Job {
            part: Part::Keeper(stores.join(number.to_string())),
            access: Access::Secret(secret.to_string()),
            threads: args.threads as usize,
            number,
            peers: addrs.clone(),
        };
        let (keeper, addr, _) = Process::start(job).await?;
        addrs.push(addr);
        keepers.push(keeper);
    }
    let builder = Node::builder()
        .secret(secret)
        .seeds(&addrs)
        .listen(LOOPBACK);
    builder
        .profile(Profile::Local)
        .start()
        .await
        .map_err(Failure::failed)
}

async fn measure(node: &Node, args: &KeptArgs) -> Result<Figures, Failure> {
    let count = args
        .count
        .unwrap_or((2_000 * u64::from(args.inflight)).min(200_000));
    let mut progress = Progress::new();
    progress.title("warming up");
    let warm_up = u64::from(args.inflight).max(50).min(count);
    send(
        &node.channel(WARM_UP).keep(TIME_TO_LIVE),
        warm_up,
        args,
        &progress,
    )
    .await?;
    node.kept(WARM_UP).purge().await.map_err(Failure::failed)?;

    progress.title("sending");
    let began = Instant::now();
    let times = send(
        &node.channel(ROLE).keep(TIME_TO_LIVE),
        count,
        args,
        &progress,
    )
    .await?;
    let confirmed_per_s = count as f64 / began.elapsed().as_secs_f64();
    progress.title("draining");
    let (drained, took) = drain(node, count, args.at_once, &progress).await?;
    progress.title("starting jobs");
    let starts = start_jobs(node, count.min(STARTS_MAX), args).await?;
    Ok(Figures {
        scenario: "kept",
        keepers: KEEPERS,
        size: args.size,
        count,
        inflight: args.inflight,
        at_once: args.at_once,
        confirmed_per_s: rounded(confirmed_per_s, 0),
        p50_us: rounded(times.quantile_ns(0.5) / 1e3, 1),
        p99_us: rounded(times.quantile_ns(0.99) / 1e3, 1),
        drained_per_s: rounded(drained as f64 / took.as_secs_f64(), 0),
        start_p50_us: rounded(starts.quantile_ns(0.5) / 1e3, 1),
        lost: count - drained,
    })
}

/// Sends so many messages; returns how long each took to be confirmed.
async fn send(
    channel: &KeptChannel,
    count: u64,
    args: &KeptArgs,
    progress: &Progress,
) -> Result<Histogram, Failure> {
    let payload = Bytes::from(vec![b'Z'; args.size as usize]);
    let confirm = async |_| {
        let began = Instant::now();
        let receipt = channel.multicast(payload.clone()).timeout(PATIENCE).await;
        receipt.map(|_| began.elapsed())
    };
    let mut confirmations = stream::iter(0..count)
        .map(confirm)
        .buffer_unordered(args.inflight as usize);
    let mut times = Histogram::default();
    let mut done = 0;
    while let Some(took) = confirmations.next().await {
        times.record(took.map_err(Failure::failed)?.as_nanos() as u64);
        done += 1;
        if done % PROGRESS_EVERY == 0 {
            progress.part(done, count);
        }
    }
    Ok(times)
}

/// Takes the messages at the positions up to `count`. Returns how many came, and the time from the first one until the keepers have stored every acknowledgement.
async fn drain(
    node: &Node,
    count: u64,
    at_once: u32,
    progress: &Progress,
) -> Result<(u64, Duration), Failure> {
    let worker = node
        .worker(ROLE)
        .at_once(at_once)
        .kept_as("bench")
        .timeout(PATIENCE);
    let mut jobs = worker.await.map_err(Failure::failed)?;
    let mut is_seen = vec![false; count as usize];
    let mut drained = 0;
    let mut began = None;
    while drained < count {
        let Ok(Some(job)) = timeout(PATIENCE, jobs.next()).await else {
            return Ok((drained, PATIENCE));
        };
        began.get_or_insert_with(Instant::now);
        let seen = job
            .kept()
            .and_then(|kept| is_seen.get_mut(kept.position as usize - 1));
        drained += u64::from(seen.is_some_and(|seen| !std::mem::replace(seen, true)));
        // An acknowledgement that is lost makes the message come again.
        let _ = job.done("").await;
        if drained % PROGRESS_EVERY == 0 {
            progress.part(drained, count);
        }
    }
    let kept = node.kept(ROLE);
    let all_came = Instant::now();
    while kept
        .info()
        .await
        .map_err(Failure::failed)?
        .is_some_and(|info| info.waiting > 0)
    {
        if all_came.elapsed() > PATIENCE {
            return Err(Failure::failed(
                "the keepers have not stored every acknowledgement",
            ));
        }
        tokio::select! {
            Some(repeat) = jobs.next() => drop(repeat.done("").await),
            () = sleep(Duration::from_millis(1)) => {}
        }
    }
    Ok((drained, began.unwrap_or(all_came).elapsed()))
}

/// Submits so many jobs to a worker that waits for each; returns how long each took to start.
async fn start_jobs(node: &Node, count: u64, args: &KeptArgs) -> Result<Histogram, Failure> {
    let payload = Bytes::from(vec![b'Z'; args.size as usize]);
    let mut jobs = node.worker(QUEUE).await.map_err(Failure::failed)?;
    let mut times = Histogram::default();
    for _ in 0..count {
        let began = Instant::now();
        let submit = node.queue(QUEUE).submit(payload.clone()).keep(TIME_TO_LIVE);
        let work = async {
            let job = timeout(PATIENCE, jobs.next()).await.ok().flatten();
            let job = job.ok_or_else(|| Failure::failed("a job has not started"))?;
            times.record(began.elapsed().as_nanos() as u64);
            job.done("").await.map_err(Failure::failed)
        };
        let result = async { submit.timeout(PATIENCE).await.map_err(Failure::failed) };
        tokio::try_join!(result, work)?;
    }
    Ok(times)
}

fn table(figures: &Figures, dir: &Path) -> Table {
    Table {
        title: format!(
            "kept: {} messages of {} bytes, {} in flight, synced by {KEEPERS} keepers in {}",
            grouped(figures.count as f64, 0),
            figures.size,
            grouped(figures.inflight.into(), 0),
            dir.display()
        ),
        rows: vec![
            ("confirmed a second", figures.confirmed_per_s, 0),
            ("median, µs", figures.p50_us, 1),
            ("99 % within, µs", figures.p99_us, 1),
            ("drained a second", figures.drained_per_s, 0),
            ("a job starts in, µs", figures.start_p50_us, 1),
        ],
        lost: Some(figures.lost),
    }
}

const KEEPERS: u8 = 3;
const ROLE: &str = "bench";
const QUEUE: &str = "bench-jobs";
const STARTS_MAX: u64 = 200;
const WARM_UP: &str = "warm-up";
const TIME_TO_LIVE: Duration = Duration::from_secs(86_400);
/// The disk is the only limit.
const STORE_BYTES_MAX: u64 = 1 << 40;
/// How long nothing may move.
const PATIENCE: Duration = Duration::from_secs(60);
const PROGRESS_EVERY: u64 = 512;

const EXAMPLES: &str = "Examples:
  # Store with 256 messages in flight, which share syncs; then consume them
  rolecast bench kept
  # Store one message at a time, on the disk that holds /var/tmp
  rolecast bench kept --inflight 1 --dir /var/tmp

On some systems /tmp is in memory, where a sync costs nothing. Use --dir to measure a real disk.";
