//! `rolecast work`: a worker of a queue, whose jobs a command does.

use std::process::{ExitStatus, Stdio};
use std::time::{Duration, Instant};

use clap::Args;
use rolecast::{Job, Node, NodeId, ReplyError};
use serde_json::json;
use tokio::io::AsyncWriteExt as _;
use tokio::process::{ChildStdin, Command};
use tokio::task::JoinSet;

use crate::duration::show_duration;
use crate::failure::Failure;
use crate::human;
use crate::interrupt::Interrupt;
use crate::node_options::{NodeOptions, Part};
use crate::output::Output;
use crate::session::{OnInterrupt, with_node};
use crate::style::{BAD, DIM, GOOD, NAME};

/// What `rolecast work` is told.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct WorkArgs {
    /// The queue to work for
    queue: String,
    /// The command that does a job, for the shell: the job comes on its standard input, and its standard output is the result
    #[arg(long, value_name = "COMMAND")]
    with: String,
    /// Do so many jobs at once
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=65_536))]
    at_once: u32,
    /// Let all workers of the queue together begin no more jobs a second
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    rate: Option<u32>,
    #[command(flatten)]
    node: NodeOptions,
}

/// What became of a job.
struct Worked {
    key: Option<String>,
    from: NodeId,
    attempt: u32,
    took: Duration,
    /// How many bytes the command got.
    bytes: u64,
    /// How many bytes its result has, or why it failed.
    result: Result<usize, String>,
}

/// Works until it is interrupted, and then finishes what it has.
pub(crate) fn run(args: WorkArgs, output: &Output) -> Result<(), Failure> {
    let settings = args.node.settings(Part::Companion("work"), output)?;
    with_node(
        settings,
        OnInterrupt::Finishes,
        output,
        async |node, interrupt| work(&args, node, interrupt, output).await,
    )
}

async fn work(
    args: &WorkArgs,
    node: &Node,
    mut interrupt: Interrupt,
    output: &Output,
) -> Result<(), Failure> {
    let worker = node.worker(&args.queue).at_once(args.at_once);
    let worker = match args.rate {
        Some(rate) => worker.rate(rate),
        None => worker,
    };
    let started = worker.await;
    let mut jobs = started.map_err(|error| Failure::failed(error.to_string()))?;
    if output.is_json() {
        output.object(&json!({
            "event": "started", "node": node.id().to_hex(), "addr": node.addr().to_string(),
            "queue": args.queue,
        }))?;
    } else {
        output.note(format_args!(
            "works for {NAME}{}{NAME:#}; Ctrl-C finishes the jobs that it has, and ends",
            args.queue
        ));
    }
    let mut running = JoinSet::new();
    let mut ends = false;
    loop {
        tokio::select! {
            biased;
            () = interrupt.wait(), if !ends => {
                ends = true;
                jobs.stop();
            }
            Some(worked) = running.join_next() => {
                if let Ok(worked) = worked {
                    show(args, worked, output)?;
                }
            }
            job = jobs.next(), if !ends => match job {
                Some(job) => drop(running.spawn(run_command(args.with.clone(), job))),
                None => ends = true,
            },
            else => return Ok(()),
        }
    }
}

/// Runs the command for a job, and sends its result; ends the command if the job is cancelled.
async fn run_command(command: String, job: Job) -> Worked {
    let began = Instant::now();
    let key = job.key().map(str::to_owned);
    let (from, attempt) = (job.origin(), job.attempt());
    let mut bytes = 0;
    let result = tokio::select! {
        biased;
        () = job.cancelled() => Err("nobody waits for it any more".to_owned()),
        result = output_of(&command, &job, &mut bytes) => result,
    };
    let took = began.elapsed();
    let (sent, result) = match result {
        Ok(result) => {
            let bytes = result.len();
            (job.done(result).await, Ok(bytes))
        }
        Err(reason) => (job.failed(&reason).await, Err(reason)),
    };
    let result = match sent {
        Err(error @ ReplyError::TooLarge { .. }) => Err(error.to_string()),
        _ => result,
    };
    Worked {
        key,
        from,
        attempt,
        took,
        bytes,
        result,
    }
}

async fn output_of(command: &str, job: &Job, bytes: &mut u64) -> Result<Vec<u8>, String> {
    let mut shell = Command::new("sh");
    shell
        .args(["-c", command])
        .env("ROLECAST_ATTEMPT", job.attempt().to_string())
        .env("ROLECAST_JOB", job.key().unwrap_or_default())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        // Ctrl-C is for this worker, which lets the command end.
        .process_group(0)
        .kill_on_drop(true);
    let child = shell.spawn();
    let mut child = child.map_err(|error| format!("the shell cannot be started: {error}"))?;
    let input = child.stdin.take();
    let write = async {
        match input {
            Some(input) => write_job(job, input, bytes).await,
            None => Ok(()),
        }
    };
    let (written, ended) = tokio::join!(write, child.wait_with_output());
    written?;
    let ended = ended.map_err(|error| format!("its output cannot be read: {error}"))?;
    match ended.status.success() {
        true => Ok(ended.stdout),
        false => Err(reason(ended.status, &ended.stderr)),
    }
}

/// Gives a command its job, or the parts of one as they come; counts the bytes.
async fn write_job(job: &Job, mut input: ChildStdin, bytes: &mut u64) -> Result<(), String> {
    if job.key().is_none() {
        *bytes = job.payload().len() as u64;
        // A command need not read what it does not want.
        let _ = input.write_all(job.payload()).await;
        return Ok(());
    }
    let mut parts = job.parts();
    while let Some(mut part) = parts.next().await {
        loop {
            let chunk = part.chunk().await;
            let Some(chunk) = chunk.map_err(|error| error.to_string())? else {
                break;
            };
            *bytes += chunk.len() as u64;
            let _ = input.write_all(&chunk).await;
        }
    }
    Ok(())
}

/// Why a command has failed: the last line that it wrote about it, or how it ended.
fn reason(status: ExitStatus, errors: &[u8]) -> String {
    let errors = String::from_utf8_lossy(errors);
    let last = errors.lines().map(str::trim).rfind(|line| !line.is_empty());
    match last {
        Some(line) => format!("{line} ({status})"),
        None => status.to_string(),
    }
}

fn show(args: &WorkArgs, worked: Worked, output: &Output) -> Result<(), Failure> {
    let Worked {
        key,
        from,
        attempt,
        took,
        bytes,
        result,
    } = worked;
    if output.is_json() {
        return output.object(&json!({
            "event": "job", "queue": args.queue, "key": key, "origin": from.to_hex(), "attempt": attempt,
            "bytes": bytes, "result_bytes": result.as_ref().ok(), "failure": result.as_ref().err(),
            "ms": took.as_secs_f64() * 1_000.0,
        }));
    }
    let time = human::time_of_day(human::unix_ms());
    let took = show_duration(took);
    let end = match result {
        Ok(_) => format!("{GOOD}done{GOOD:#} in {took}"),
        Err(reason) => format!(
            "{BAD}failed{BAD:#} after {took}: {}",
            human::payload(reason.as_bytes())
        ),
    };
    let what = match key {
        Some(key) => format!("job {NAME}{}{NAME:#}", human::payload(key.as_bytes())),
        None => format!("a job of {NAME}{from}{NAME:#}"),
    };
    output.line(format_args!("{DIM}{time}{DIM:#}  {what} {end}"))
}

const EXAMPLES: &str = "Examples:
  rolecast work resize --with 'convert - -resize 50% -' --at-once 4 --seed 10.0.0.1:7400 --secret-file mesh.secret
      does four jobs at once; `rolecast submit resize < photo.jpg > small.jpg` has one done
  rolecast work mail --with ./send-mail --rate 100 ...
      all workers of the queue together begin at most 100 jobs a second

A command that ends with another exit code than 0 has failed, and the last line of its standard error says why; the job is tried again, up to as often as its client said.
It finds the number of the attempt in ROLECAST_ATTEMPT.
Of a job to which many clients send parts, it gets one part after the other, and the key in ROLECAST_JOB.";
