//! `rolecast work`: a worker of a queue, whose jobs a command does.

use std::io;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use clap::Args;
use rolecast::internal::JobExt as _;
use rolecast::{Headers, Job, KeptJob, Node, NodeId, ReplyError, RoleName, Worker};
use rolecast_gateway::describe;
use rolecast_host::guardian::{Input, Leftovers};
use rolecast_usage::units::parse_rate;
use serde_json::json;
use tokio::io::AsyncWriteExt as _;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::children::job_log::JobLog;
use crate::children::shell::{Filter, FilterError, InputSource};
use crate::kept::{ConsumerOptions, one_role};
use crate::mesh::session::{OnInterrupt, with_node};
use crate::settings::node_options::{NodeOptions, Part};
use crate::terminal::duration::{parse_duration, show_duration};
use crate::terminal::failure::Failure;
use crate::terminal::headers;
use crate::terminal::human;
use crate::terminal::interrupt::Interrupt;
use crate::terminal::output::Output;
use crate::terminal::style::{BAD, DIM, GOOD, NAME};

/// How long a worker that stops waits for the next part of a keyed job, before it leaves the job to another worker.
const PART_WITHIN: Duration = Duration::from_secs(5);
/// So many jobs wait to be shown; further ones are not shown.
const LINES_MAX: usize = 16_384;
const SHOWN_WITHIN: Duration = Duration::from_secs(2);

/// What `rolecast work` is told.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct WorkArgs {
    /// The queue to take jobs from; with --kept, the role to consume
    queue: String,
    /// The shell command to run for each job. It reads the job from stdin and writes the result to stdout
    #[arg(long, value_name = "COMMAND")]
    with: String,
    /// Number of jobs to run concurrently
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=65_536))]
    at_once: u32,
    /// Limit how many jobs all workers of the queue start together: 100 (per second), 30/m, 5/h or 1/10s. If workers differ, the lowest rate applies
    #[arg(long = "rate", value_name = "N[/PERIOD]", value_parser = parse_rate)]
    interval: Option<Duration>,
    /// Kill a command that runs longer than this, and count the attempt as failed
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    time_limit: Option<Duration>,
    /// Do not retry a job whose command exits with this code. Can be repeated
    #[arg(long = "reject-code", value_name = "CODE", value_delimiter = ',', value_parser = clap::value_parser!(i32).range(1..=255))]
    reject_codes: Vec<i32>,
    /// With --kept, take only messages with this header. NAME=PREFIX* matches a prefix. If repeated, all must match
    #[arg(
        long = "where",
        alias = "filter",
        value_name = "NAME=VALUE",
        requires = "kept"
    )]
    conditions: Vec<String>,
    #[command(flatten)]
    consumer: ConsumerOptions,
    #[command(flatten)]
    node: NodeOptions,
}

/// What became of a job.
struct Worked {
    /// Counts this worker's jobs, from 1.
    number: u64,
    key: Option<String>,
    kept: Option<KeptJob>,
    from: NodeId,
    headers: Headers,
    attempt: u32,
    took: Duration,
    /// How many bytes the command got.
    bytes: u64,
    /// How many bytes its result has, or why it failed.
    result: Result<usize, String>,
    is_rejected: bool,
    /// Whether it went back to its queue, because this worker can start no commands.
    lacks_guardian: bool,
}

/// Works until it is interrupted, and then finishes what it has.
pub(crate) fn run(args: WorkArgs, output: &Output) -> Result<(), Failure> {
    if args.with.trim().is_empty() {
        return Err(Failure::usage(
            "--with is empty, so every job would be done without any work: name a command",
        ));
    }
    let filter = headers::parse_filter(&args.conditions)?;
    headers::warn_of_doubtful(&filter, output);
    let (role, part) = if args.consumer.kept {
        // A consumer is of no use without a mesh that has keepers.
        (
            Some(one_role(&args.queue).map_err(Failure::usage)?),
            Part::Visitor("work"),
        )
    } else {
        (None, Part::Companion("work"))
    };
    let args = Arc::new(args);
    let settings = args.node.settings(part, output)?;
    with_node(
        settings,
        OnInterrupt::Finishes,
        output,
        async |node, mut interrupt| {
            let log = JobLog::start(output.is_json()).map_err(no_thread)?;
            let jobs = tokio::select! {
                biased;
                () = interrupt.wait() => return Ok(()),
                jobs = start(&args, role.as_ref(), &filter, node, output) => jobs?,
            };
            work(&args, jobs, log, interrupt, output).await
        },
    )
}

/// Starts the worker of the queue, or of the consumer of `kept_role`, and says so.
async fn start(
    args: &WorkArgs,
    kept_role: Option<&RoleName>,
    filter: &rolecast::Filter,
    node: &Node,
    output: &Output,
) -> Result<Worker, Failure> {
    let worker = || {
        let mut worker = node.worker(&args.queue).at_once(args.at_once);
        if let Some(interval) = args.interval {
            worker = worker.rate_per(1, interval);
        }
        if let Some(limit) = args.time_limit {
            worker = worker.time_limit(limit);
        }
        worker
    };
    let mut started = json!({
        "event": "started", "node": node.id().to_hex(), "addr": node.addr().to_string(),
        "queue": args.queue, "consumer": args.consumer.kept.then(|| args.consumer.name()),
    });
    let (jobs, description) = if let Some(role) = kept_role {
        let consumer = args
            .consumer
            .subscribe(node, role, filter, worker, output)
            .await?;
        started["standby"] = consumer.is_standby.into();
        (consumer.jobs, consumer.description)
    } else {
        let jobs = worker()
            .await
            .map_err(|error| Failure::failed(error.to_string()))?;
        (jobs, format!("{NAME}{}{NAME:#}", args.queue))
    };
    if output.is_json() {
        output.object(&started)?;
    } else {
        output.note(format_args!(
            "waiting for jobs from {description}; Ctrl-C finishes the running jobs and exits"
        ));
    }
    Ok(jobs)
}

async fn work(
    args: &Arc<WorkArgs>,
    mut jobs: Worker,
    log: JobLog,
    mut interrupt: Interrupt,
    output: &Output,
) -> Result<(), Failure> {
    let (lines, mut shown) = show_in_thread(args, output).map_err(no_thread)?;
    let mut running = JoinSet::<Worked>::new();
    let mut is_shown = None;
    let mut ends = false;
    let mut lacks_guardian = false;
    let mut number = 0;
    loop {
        tokio::select! {
            biased;
            () = interrupt.wait(), if !ends => {
                ends = true;
                jobs.stop();
            }
            Some(worked) = running.join_next() => {
                if let Ok(worked) = worked {
                    // Every further job would fail too, until all are dead letters.
                    if worked.lacks_guardian {
                        lacks_guardian = true;
                        ends = true;
                        jobs.stop();
                    }
                    // Jobs do not wait for an output that is not read.
                    let _ = lines.try_send(worked);
                }
            }
            // An output that cannot be written ends the worker, once its jobs are done.
            failure = &mut shown, if !ends => {
                ends = true;
                is_shown = Some(failure);
                jobs.stop();
            }
            job = jobs.next(), if !ends => match job {
                Some(job) => {
                    number += 1;
                    running.spawn(run_job(Arc::clone(args), job, number, log.clone(), interrupt.clone()));
                }
                None => ends = true,
            },
            else => break,
        }
    }
    drop(lines);
    log.flush().await;
    if is_shown.is_none() {
        is_shown = timeout(SHOWN_WITHIN, shown).await.ok();
    }
    if lacks_guardian {
        let problem = FilterError::NoGuardian;
        return Err(Failure::failed(format!("the command {problem}")));
    }
    is_shown.and_then(Result::ok).map_or(Ok(()), Err)
}

#[expect(clippy::needless_pass_by_value, reason = "it is passed to `map_err`")]
fn no_thread(error: io::Error) -> Failure {
    Failure::failed(format!("no thread can be started: {error}"))
}

/// Shows the jobs that are sent to it. The receiver gets the failure that has stopped it, or is closed when all is shown.
fn show_in_thread(
    args: &Arc<WorkArgs>,
    output: &Output,
) -> io::Result<(mpsc::SyncSender<Worked>, oneshot::Receiver<Failure>)> {
    let (lines, jobs) = mpsc::sync_channel(LINES_MAX);
    let (failed, failure) = oneshot::channel();
    let args = Arc::clone(args);
    let output = output.clone();
    std::thread::Builder::new().spawn(move || {
        if let Err(failure) = jobs
            .iter()
            .try_for_each(|worked| show(&args, worked, &output))
        {
            // The worker may have ended.
            let _ = failed.send(failure);
        }
    })?;
    Ok((lines, failure))
}

/// Runs the command for a job, and ends the job when nothing of the command runs any more.
async fn run_job(
    args: Arc<WorkArgs>,
    job: Job,
    number: u64,
    log: JobLog,
    interrupt: Interrupt,
) -> Worked {
    let began = Instant::now();
    let _unfinished = interrupt.postpone();
    let key = job.key().map(str::to_owned);
    let from = job.origin();
    let attempt = job.attempt();
    let headers = job.headers().clone();
    let kept = job.kept().cloned();
    let mut errors = log.of(number);
    let mut input = JobInput {
        job: &job,
        interrupt,
        bytes: 0,
        is_given_up: false,
    };
    let filter = Filter {
        line: &args.with,
        variables: &[
            ("ROLECAST_ATTEMPT", Some(attempt.to_string())),
            ("ROLECAST_JOB", Some(key.clone().unwrap_or_default())),
            (
                "ROLECAST_MESSAGE_ID",
                kept.as_ref().map(|kept| kept.id.clone()),
            ),
            (
                "ROLECAST_POSITION",
                kept.as_ref().map(|kept| kept.position.to_string()),
            ),
            (
                "ROLECAST_GROUP",
                kept.as_ref().and_then(|kept| kept.group.clone()),
            ),
            (
                "ROLECAST_MESSAGE_KEY",
                kept.as_ref().and_then(|kept| kept.key.clone()),
            ),
        ],
        headers: &headers,
        leftovers: Leftovers::Killed,
        errors: Some(&mut errors),
    };
    let outcome = filter.run(&mut input, job.cancelled()).await;
    let JobInput {
        bytes, is_given_up, ..
    } = input;
    let took = began.elapsed();
    let last_line = errors.finish();
    let mut is_rejected = match &outcome {
        Err(FilterError::Failed(status)) => status
            .code()
            .is_some_and(|code| args.reject_codes.contains(&code)),
        outcome => matches!(outcome, Err(FilterError::TooLarge)),
    };
    let lacks_guardian = matches!(outcome, Err(FilterError::NoGuardian));
    let overdue = args
        .time_limit
        .filter(|_| job.time_left() == Some(Duration::ZERO));
    let outcome = match overdue {
        Some(limit) => Err(format!("the time limit of {limit:?} was exceeded")),
        None => outcome.map_err(|error| reason(&error, last_line)),
    };
    let mut result = outcome.clone().map(|result| result.len());
    let sent = match outcome {
        Ok(result) => job.done(result).await,
        Err(_) if lacks_guardian => {
            job.give_back();
            Ok(())
        }
        Err(_) if is_given_up => {
            job.interrupt();
            Ok(())
        }
        Err(reason) if is_rejected => job.reject(reason).await,
        Err(reason) => job.failed(reason).await,
    };
    if let Err(error @ ReplyError::TooLarge { .. }) = sent {
        result = Err(error.to_string());
        is_rejected = true;
    }
    Worked {
        number,
        key,
        kept,
        from,
        headers,
        attempt,
        took,
        bytes,
        result,
        is_rejected,
        lacks_guardian,
    }
}

/// A job's payload, or its parts as they come.
struct JobInput<'a> {
    job: &'a Job,
    interrupt: Interrupt,
    /// How many bytes the command has got.
    bytes: u64,
    /// Whether the worker stops, and has left the job to another one.
    is_given_up: bool,
}

impl InputSource for JobInput<'_> {
    async fn feed(&mut self, input: &mut Input) -> Result<(), String> {
        self.bytes = self.job.payload().len() as u64;
        (&self.job.payload()[..]).feed(input).await?;
        let mut parts = self.job.parts();
        loop {
            let part = tokio::select! {
                biased;
                part = parts.next() => part,
                () = async { self.interrupt.wait().await; sleep(PART_WITHIN).await } => {
                    self.is_given_up = true;
                    return Err("this worker stops, and leaves the job to another one".to_owned());
                }
            };
            let Some(mut part) = part else { break };
            while let Some(chunk) = part.chunk().await.map_err(|_| "a part was cut short")? {
                self.bytes += chunk.len() as u64;
                // A command need not read what it does not want.
                let _ = input.0.write_all(&chunk).await;
            }
        }
        if parts.is_complete() {
            Ok(())
        } else {
            Err("its clients have gone, or send their parts again".to_owned())
        }
    }
}

/// Why a job has failed: the last line that its command wrote about it, or how that ended.
fn reason(error: &FilterError, last_line: Option<String>) -> String {
    match (error, last_line) {
        (FilterError::Failed(status), Some(line)) => format!("{line} ({status})"),
        (FilterError::Failed(status), None) => status.to_string(),
        (error, _) => format!("the command {error}"),
    }
}

fn show(args: &WorkArgs, worked: Worked, output: &Output) -> Result<(), Failure> {
    let Worked {
        number,
        key,
        kept,
        from,
        headers,
        attempt,
        took,
        bytes,
        result,
        is_rejected,
        ..
    } = worked;
    if output.is_json() {
        return output.object(&json!({
            "event": "job", "queue": args.queue, "key": key, "origin": from.to_hex(), "attempt": attempt,
            "bytes": bytes, "result_bytes": result.as_ref().ok(), "failure": result.as_ref().err(),
            "ms": took.as_secs_f64() * 1_000.0, "job": number, "rejected": is_rejected,
            "role": args.queue, "headers": describe::headers(&headers),
            "id": kept.as_ref().map(|kept| &kept.id), "position": kept.as_ref().map(|kept| kept.position),
            "message_key": kept.as_ref().and_then(|kept| kept.key.as_ref()),
            "group": kept.as_ref().and_then(|kept| kept.group.as_ref()),
        }));
    }
    let time = human::time_of_day(human::unix_ms());
    let took = show_duration(took);
    let end = match result {
        Ok(_) => format!("{GOOD}done{GOOD:#} in {took}"),
        Err(reason) => format!(
            "{BAD}{}{BAD:#} after {took}: {}",
            if is_rejected { "rejected" } else { "failed" },
            human::payload(reason.as_bytes())
        ),
    };
    let what = match key {
        Some(key) => format!(
            "with the key {NAME}{}{NAME:#}",
            human::payload(key.as_bytes())
        ),
        None => match kept {
            Some(kept) => format!("({}) of {NAME}{from}{NAME:#}", human::text(&kept.id)),
            None => format!("of {NAME}{from}{NAME:#}"),
        },
    };
    let again = match attempt {
        1 => String::new(),
        _ => format!(", attempt {attempt},"),
    };
    output.line(format_args!(
        "{DIM}{time}{DIM:#}  job {number} {what}{again} {}{end}",
        headers::to_text(&headers)
    ))
}

const EXAMPLES: &str = "Examples:
  # Run four jobs at a time
  rolecast work resize --with 'convert - -resize 50% -' --at-once 4
  # Submit a job to that worker
  rolecast submit resize < photo.jpg > small.jpg
  # Start at most one job every two seconds, across all workers
  rolecast work mail --with ./send-mail --rate 30/m
  # Kill a job after five minutes, and do not retry after exit code 65
  rolecast work resize --with ./resize --time-limit 5m --reject-code 65
  # Consume kept messages; exit code 0 acknowledges a message
  rolecast work orders --kept --as billing --attempts 5 --with ./bill
  # Create a consumer that skips the messages that are already stored
  rolecast work orders --kept --as mail --new --with ./confirm
  # List the dead letters: the messages that failed five times
  rolecast kept dead orders

The examples need a mesh: run `rolecast dev`, or pass --seed and --secret-file.

An attempt fails if the command exits with a code other than 0. The last line of its stderr is the reason.
A job is retried as often as its client allows, and a kept message or job may be delivered twice.
Workers of one consumer share one --where. A worker with another filter waits until the others are gone, so give it its own --as.
The worker copies the command's stderr to its own, with the job's number on each line.
All processes of a command are killed when its job ends or is cancelled, and when the worker dies.
The parts of a job from `rolecast submit --job` arrive on stdin one after the other.

The command's environment:
  ROLECAST_ATTEMPT      the number of the attempt, from 1
  ROLECAST_GROUP        the group of a kept message
  ROLECAST_HEADER_*     each header: trace-id is ROLECAST_HEADER_TRACE_ID, and a schedule sets ROLECAST_HEADER_SCHEDULED_FOR
  ROLECAST_JOB          the key of a job with several parts
  ROLECAST_MESSAGE_ID   the id of a kept message
  ROLECAST_MESSAGE_KEY  the key of a kept message
  ROLECAST_POSITION     the position of a kept message";
