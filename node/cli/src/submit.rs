//! `rolecast submit`: a job for whichever worker of a queue is free.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use rolecast::{
    Bytes, ElectorInfo, ElectorState, JobError, JobResult, KeyedJob, Limits, Node, Submit,
};
use rolecast_gateway::describe::add_payload;
use serde_json::json;
use tokio::io::AsyncReadExt as _;

use crate::duration::parse_duration;
use crate::failure::Failure;
use crate::human;
use crate::interrupt::Interrupt;
use crate::lines::unreadable_input;
use crate::node_options::{NodeOptions, Part};
use crate::obstacles::refusal;
use crate::output::Output;
use crate::session::{OnInterrupt, with_node};
use crate::style::{DIM, NAME};
use crate::view::{View, find_mesh};

/// What `rolecast submit` is told.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct SubmitArgs {
    /// The queue
    queue: String,
    /// The file that is the job; without it, the whole standard input is
    file: Option<PathBuf>,
    /// Let the job go before all with a smaller priority
    #[arg(long, value_name = "0-255", default_value_t = 0)]
    priority: u8,
    /// Give up if no worker has begun with the job after this long
    #[arg(long, value_name = "DURATION", conflicts_with = "job", value_parser = parse_duration)]
    deadline: Option<Duration>,
    /// Give up after this long, also while a worker has the job
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    timeout: Option<Duration>,
    /// Try the job so often, if a worker fails or dies; with 1 it runs at most once
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    attempts: u32,
    /// End as soon as a worker has taken the job, without its result; the job is lost if that worker dies
    #[arg(long, conflicts_with = "job")]
    no_wait: bool,
    /// Send the file as one part of the job with this key, all parts of which come to one worker
    #[arg(long, value_name = "KEY", requires = "parts")]
    job: Option<String>,
    /// How many parts that job has; with the last one it is complete
    #[arg(long, value_name = "N", requires = "job", value_parser = clap::value_parser!(u64).range(1..))]
    parts: Option<u64>,
    /// Wait this long for the mesh
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = parse_duration)]
    wait: Duration,
    #[command(flatten)]
    node: NodeOptions,
}

/// Submits a job, and shows its result.
pub(crate) fn run(args: SubmitArgs, output: &Output) -> Result<(), Failure> {
    let settings = args.node.settings(Part::Visitor("submit"), output)?;
    let seeds = settings.seeds.clone();
    with_node(
        settings,
        OnInterrupt::Reported,
        output,
        async |node, mut interrupt| {
            let mut view = View::of(node);
            let job = match args.job {
                // It may be longer than what travels in one piece.
                Some(_) => Bytes::new(),
                None => read_job(args.file.as_ref()).await?,
            };
            tokio::select! {
                biased;
                found = find_mesh(&mut view, &seeds, args.wait) => found.map(drop)?,
                refusal = refusal(node, seeds.len()) => return Err(refusal),
                () = interrupt.wait() => return Err(not_begun()),
            }
            let queue = node.queue(&args.queue);
            if let (Some(key), Some(parts)) = (&args.job, args.parts) {
                let job = queue.job(key).parts(parts).priority(args.priority);
                let result = await_keyed(node, &args, &job, interrupt, output).await?;
                return show(&args, result, output);
            }
            let mut submit = queue.submit(job);
            submit = submit.priority(args.priority).attempts(args.attempts);
            submit = args
                .deadline
                .map_or(submit.clone(), |time| submit.deadline(time));
            submit = args
                .timeout
                .map_or(submit.clone(), |time| submit.timeout(time));
            if args.no_wait {
                submit = submit.until_taken();
            }
            let result = await_result(submit, (node, &args.queue), interrupt, output).await;
            show(&args, result, output)
        },
    )
}

/// Sends a part of a job, and waits for the result of all.
async fn await_keyed(
    node: &Node,
    args: &SubmitArgs,
    job: &KeyedJob,
    mut interrupt: Interrupt,
    output: &Output,
) -> Result<Result<JobResult, JobError>, Failure> {
    let told = async {
        tokio::time::sleep(NO_WORKER_AFTER).await;
        let queue = human::payload(args.queue.as_bytes());
        let usual = format!(
            "waits for a worker of {queue}, or for the other parts; `rolecast queues {}` tells who works",
            human::shell_word(&args.queue)
        );
        output.warn(why_it_waits(node).await.unwrap_or(usual));
        std::future::pending::<()>().await;
    };
    let timeout = args.timeout.unwrap_or(Duration::MAX);
    let result = tokio::select! {
        biased;
        result = send_part(args, job) => return result,
        () = interrupt.wait() => JobError::Cancelled { may_have_run: true },
        () = tokio::time::sleep(timeout) => JobError::TooLate { may_have_run: true },
        () = told => JobError::NoWorker,
    };
    Ok(Err(result))
}

/// Sends the file, and sends it again to the next worker if one dies.
async fn send_part(
    args: &SubmitArgs,
    job: &KeyedJob,
) -> Result<Result<JobResult, JobError>, Failure> {
    let mut attempt = 1;
    loop {
        let sent = match &args.file {
            Some(path) => {
                let file = tokio::fs::File::open(path).await;
                let unreadable =
                    |error| Failure::usage(format!("{} cannot be read: {error}", path.display()));
                job.send_reader(file.map_err(unreadable)?).await
            }
            None => job.send_reader(tokio::io::stdin()).await,
        };
        let result = match sent {
            Ok(()) => job.result().await,
            Err(error) => Err(error),
        };
        match result {
            Err(JobError::SendAgain { .. } | JobError::Failed { .. })
                if args.file.is_some() && attempt < args.attempts =>
            {
                attempt += 1;
                tokio::time::sleep(PAUSE).await;
            }
            Err(JobError::SendAgain { worker }) if args.file.is_none() => {
                return Err(Failure::failed(format!(
                    "worker {worker} no longer has the job, and the standard input cannot be read twice: send it again, or name the file, with which that happens by itself"
                )));
            }
            result => return Ok(result),
        }
    }
}

/// The whole file, or the standard input.
async fn read_job(file: Option<&PathBuf>) -> Result<Bytes, Failure> {
    let bytes_max = Limits::default().payload_bytes_max as u64;
    let mut job = Vec::new();
    match file {
        Some(path) => {
            let unreadable =
                |error| Failure::usage(format!("{} cannot be read: {error}", path.display()));
            let file = tokio::fs::File::open(path).await.map_err(unreadable)?;
            let read = file.take(bytes_max + 1).read_to_end(&mut job).await;
            read.map_err(unreadable)?;
        }
        None => {
            let mut input = tokio::io::stdin().take(bytes_max + 1);
            let read = input.read_to_end(&mut job).await;
            read.map_err(|error| unreadable_input(&error))?;
        }
    }
    Ok(job.into())
}

/// Waits for the end of a job, and says if it waits for lack of workers.
async fn await_result(
    submit: Submit,
    (node, queue): (&Node, &str),
    mut interrupt: Interrupt,
    output: &Output,
) -> Result<JobResult, JobError> {
    let ticket = submit.later().await?;
    let no_worker = async {
        tokio::time::sleep(NO_WORKER_AFTER).await;
        why_it_waits(node).await
    };
    tokio::pin!(no_worker);
    let mut is_told = false;
    loop {
        tokio::select! {
            biased;
            result = ticket.result() => return result,
            () = interrupt.wait() => {
                ticket.cancel();
                return ticket.result().await;
            }
            why = &mut no_worker, if !is_told => {
                is_told = true;
                if ticket.status() == rolecast::TicketState::Waits {
                    let queue = (human::payload(queue.as_bytes()), human::shell_word(queue));
                    output.warn(why.unwrap_or_else(|| format!(
                        "the job waits until a worker of {} is free; `rolecast work {} --with COMMAND` is one",
                        queue.0, queue.1
                    )));
                }
            }
        }
    }
}

/// The obstacle that blocks every queue, if there is one: without a majority of the electors no node may hand out jobs.
async fn why_it_waits(node: &Node) -> Option<String> {
    let electors = node.electors().await;
    let decides =
        |elector: &ElectorInfo| matches!(elector.state, ElectorState::Leads | ElectorState::Votes);
    let is_stuck = !electors.is_empty() && !electors.iter().any(decides);
    is_stuck.then(|| {
        "waits for a majority of the electors, without which no job is handed out; `rolecast electors` shows which ones are missing".to_owned()
    })
}

fn show(
    args: &SubmitArgs,
    result: Result<JobResult, JobError>,
    output: &Output,
) -> Result<(), Failure> {
    match result {
        Ok(result) if output.is_json() => {
            let mut object = json!({
                "event": "result", "queue": args.queue, "worker": result.worker.to_hex(),
                "attempts": result.attempts,
            });
            if !args.no_wait {
                add_payload(&mut object, &result.payload);
            }
            output.object(&object)
        }
        Ok(result) => {
            if !args.no_wait {
                match output.is_terminal() {
                    true => output.line(human::payload(&result.payload))?,
                    false => output.bytes(&result.payload)?,
                }
            }
            let end = if args.no_wait { "taken by" } else { "done by" };
            output.note(format_args!(
                "{DIM}{end}{DIM:#} {NAME}{}{NAME:#}",
                result.worker
            ));
            Ok(())
        }
        Err(error) => {
            if output.is_json() {
                output.object(&json!({
                    "event": "no-result", "queue": args.queue, "why": error.to_string(),
                    "may_have_run": error.may_have_run(),
                }))?;
            }
            Err(Failure::failed(problem(&error)))
        }
    }
}

/// What people are told; a worker's words may hold anything.
fn problem(error: &JobError) -> String {
    match error {
        JobError::Failed {
            worker,
            attempts,
            reason,
            ..
        } => format!(
            "it has failed {}, at last at {worker}: {}",
            human::number_of(*attempts as usize, "time"),
            human::payload(reason.as_bytes())
        ),
        error => error.to_string(),
    }
}

fn not_begun() -> Failure {
    Failure::failed("interrupted before the job was submitted")
}

/// The pause before a part is sent again.
const PAUSE: Duration = Duration::from_millis(100);
/// People hear after so long that no worker is free.
const NO_WORKER_AFTER: Duration = Duration::from_secs(1);

const EXAMPLES: &str = "Examples:
  rolecast submit resize --seed 10.0.0.1:7400 --secret-file mesh.secret < photo.jpg > small.jpg
      waits until a worker is free, and gives its result and nothing else
  rolecast submit resize passport.jpg --priority 9 --deadline 30s ...
      goes before other jobs, and is not begun later than in half a minute
  rolecast submit mail letter.txt --no-wait ...
      ends as soon as a worker has taken the job
  rolecast submit merge --job 2026-12-22 --parts 4 part-17.csv ...
      one of four parts, which may come from four machines: one worker gets all, and each client its result

Exit code 1 means that there is no result; the message says why, and how often it was tried.";
