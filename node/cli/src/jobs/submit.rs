//! `rolecast submit`: a job for whichever worker of a queue is free.

use std::ffi::OsString;
use std::io::{self, Cursor};
use std::ops::Range;
use std::os::unix::ffi::OsStringExt as _;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::time::Duration;

use clap::Args;
use rolecast::internal::{JobOptions, KeepOptions, KeptSubmitExt as _, Spelling};
use rolecast::{
    Bytes, ElectorInfo, ElectorState, JobError, JobPhase, JobResult, KeptError, KeyedJob, Limits,
    Node, Submit,
};
use rolecast_gateway::describe::add_payload;
use rolecast_usage::units::parse_back_off;
use serde_json::json;
use tokio::fs::File;
use tokio::io::{AsyncRead, AsyncReadExt as _};

use crate::jobs::replay::Replay;
use crate::kept::{self, KeepArgs, find_keepers, not_stored, one_role};
use crate::mesh::obstacles::refusal;
use crate::mesh::session::{OnInterrupt, with_node};
use crate::mesh::view::{View, find_mesh};
use crate::settings::node_options::{NodeOptions, Part};
use crate::terminal::duration::parse_duration;
use crate::terminal::failure::Failure;
use crate::terminal::headers::HeaderOptions;
use crate::terminal::human;
use crate::terminal::interrupt::Interrupt;
use crate::terminal::lines::unreadable_input;
use crate::terminal::output::Output;
use crate::terminal::style::{DIM, NAME};

/// What `rolecast submit` is told.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct SubmitArgs {
    /// The queue to submit the job to
    queue: String,
    /// The file with the job's payload [default: all of stdin]
    file: Option<PathBuf>,
    /// Use this text as the payload, instead of a file
    #[arg(
        long,
        value_name = "TEXT",
        conflicts_with = "file",
        allow_hyphen_values = true
    )]
    text: Option<OsString>,
    /// The job's priority. Jobs with a higher priority run first
    #[arg(long, value_name = "0-255", default_value_t = 0)]
    priority: u8,
    /// Give up if no worker has started the job within this time. Retries may start later
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    deadline: Option<Duration>,
    /// Give up after this long, even if the job is running. With --keep, only this command gives up, with exit code 75, and the job continues. With --no-wait, the job becomes a dead letter after this long
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    timeout: Option<Duration>,
    /// Maximum number of attempts if workers fail or die. With 1, the job runs at most once [default: 3, or 30 for a kept job]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    attempts: Option<u32>,
    /// The pause between attempts, such as 1s..10m. It doubles from FIRST to LONGEST, with jitter [default: 100ms, growing fourfold up to 1m; with --keep or --no-wait, the back-off of the queue's consumer]
    #[arg(long, value_name = "FIRST..LONGEST", value_parser = parse_back_off)]
    back_off: Option<Range<Duration>>,
    /// Exit once the job is on disk, and print a ticket for `rolecast result`. Without --keep, the job is kept for 7 days
    #[arg(long, conflicts_with = "job")]
    no_wait: bool,
    /// Send the payload as one part of the job with this key. All parts go to the same worker
    #[arg(long, value_name = "KEY", requires = "parts")]
    job: Option<String>,
    /// Number of parts that make the job complete
    #[arg(long, value_name = "N")]
    parts: Option<u64>,
    /// The name of this part. A second part with the same name is skipped
    #[arg(long, value_name = "NAME", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    part: Option<String>,
    /// How long to wait for a node to answer
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = parse_duration)]
    wait: Duration,
    #[command(flatten)]
    headers: HeaderOptions,
    #[command(flatten)]
    kept: KeepArgs,
    /// Replace the stored job with the same --id, unless that job is running, done or a dead letter
    #[arg(long, help_heading = "Keeping on disk")]
    reschedule: bool,
    /// Free the --id as soon as the job has ended, instead of after 24 hours
    #[arg(long, help_heading = "Keeping on disk")]
    free_id: bool,
    #[command(flatten)]
    node: NodeOptions,
}

/// Submits a job, and shows its result.
pub(crate) fn run(args: SubmitArgs, output: &Output) -> Result<(), Failure> {
    let headers = args.headers.parse()?;
    let mut options = args.options();
    if args.no_wait {
        let kept = options.keep_unawaited(Spelling::Command);
        kept.map_err(Failure::usage)?;
    }
    if options.keep.time_to_live.is_some() {
        one_role(&args.queue).map_err(Failure::usage)?;
    }
    options.check(Spelling::Command).map_err(Failure::usage)?;
    if args.free_id {
        let checked = options.keep.check_free_id(Spelling::Command);
        checked.map_err(Failure::usage)?;
    }
    let settings = args.node.settings(Part::Visitor("submit"), output)?;
    let seeds = settings.seeds.clone();
    with_node(
        settings,
        OnInterrupt::Reported,
        output,
        async |node, mut interrupt| {
            let mut view = View::of(node);
            let source = Source::open(&args).await?;
            let job = match args.job {
                // It may be longer than what travels in one piece.
                Some(_) => Bytes::new(),
                None => source.read_job(&args).await?,
            };
            if let Some(time_to_live) = options.keep.time_to_live {
                tokio::select! {
                    biased;
                    found = find_keepers(node, &seeds, args.wait) => found.map_err(|failure| args.without_keepers(failure))?,
                    () = interrupt.wait() => return Err(not_begun()),
                }
                let job = options.apply_to(node.queue(&args.queue).submit(job).headers(&headers));
                let job = job.keep(time_to_live);
                let job = if args.free_id { job.free_id() } else { job };
                return kept::submit(
                    // A delay until a date has shrunk during the search for the keepers.
                    job.options(args.options().keep),
                    !args.no_wait,
                    options.keep.reschedules,
                    args.timeout,
                    interrupt,
                    output,
                )
                .await;
            }
            tokio::select! {
                biased;
                found = find_mesh(&mut view, &seeds, args.wait) => found.map(drop)?,
                refusal = refusal(node, seeds.len()) => return Err(refusal),
                () = interrupt.wait() => return Err(not_begun()),
            }
            let queue = node.queue(&args.queue);
            if let Some(job) = options.keyed_job(&queue) {
                let job = job.headers(&headers);
                let result = await_keyed(node, &args, job, &source, interrupt, output).await;
                return show(&args, result, output);
            }
            let submit = options.apply_to(queue.submit(job).headers(&headers));
            let result = await_result(submit, node, &args.queue, interrupt, output).await;
            show(&args, result, output)
        },
    )
}

impl SubmitArgs {
    /// Explains a failed search for the keepers, which surprises a user who has not passed --keep.
    fn without_keepers(&self, failure: Failure) -> Failure {
        not_stored(match failure {
            Failure::Failed(why)
                if self.kept.keep.is_none() && why == KeptError::NoKeepers.to_string() =>
            {
                Failure::failed(JobOptions::NO_KEEPERS)
            }
            other => other,
        })
    }

    fn options(&self) -> JobOptions {
        JobOptions {
            priority: self.priority,
            attempts: self.attempts,
            back_off: self.back_off.clone(),
            deadline: self.deadline,
            timeout: self.timeout,
            key: self.job.clone(),
            parts: self.parts,
            part: self.part.clone(),
            keep: KeepOptions {
                reschedules: self.reschedule,
                ..self.kept.options()
            },
        }
    }
}

/// Where the job comes from.
enum Source {
    /// A regular file, which is opened for each attempt.
    File(PathBuf),
    Once(Replay),
}

impl Source {
    async fn open(args: &SubmitArgs) -> Result<Self, Failure> {
        let Some(path) = &args.file else {
            return Ok(Source::Once(match args.text.clone() {
                Some(text) => Replay::new(Cursor::new(text.into_vec())),
                None => Replay::new(tokio::io::stdin()),
            }));
        };
        let file = File::open(path)
            .await
            .map_err(|error| unreadable_file(path, &error))?;
        let about = file
            .metadata()
            .await
            .map_err(|error| unreadable_file(path, &error))?;
        Ok(match about.file_type() {
            kind if kind.is_dir() => {
                return Err(unreadable_file(path, &io::ErrorKind::IsADirectory.into()));
            }
            kind if kind.is_file() => Source::File(path.clone()),
            _ => Source::Once(Replay::new(file)),
        })
    }

    /// A reader of all of it.
    async fn reader(&self) -> io::Result<Pin<Box<dyn AsyncRead + Send>>> {
        Ok(match self {
            Source::File(path) => Box::pin(File::open(path).await?),
            Source::Once(input) => Box::pin(input.rewound()?),
        })
    }

    /// All of it, or enough to show that it is too large.
    async fn read_job(&self, args: &SubmitArgs) -> Result<Bytes, Failure> {
        let unreadable = |error| match &args.file {
            Some(path) => unreadable_file(path, &error),
            None => unreadable_input(&error),
        };
        let bytes_max = Limits::default().payload_bytes_max as u64;
        let mut reader = self.reader().await.map_err(unreadable)?.take(bytes_max + 1);
        let mut job = Vec::new();
        reader.read_to_end(&mut job).await.map_err(unreadable)?;
        Ok(job.into())
    }
}

fn unreadable_file(path: &Path, error: &io::Error) -> Failure {
    let hint = match error.kind() {
        io::ErrorKind::NotFound => "; to submit a text instead of a file, use --text",
        _ => "",
    };
    Failure::usage(format!("{} cannot be read: {error}{hint}", path.display()))
}

/// Sends a part of a job, and waits for the result of all.
async fn await_keyed(
    node: &Node,
    args: &SubmitArgs,
    job: KeyedJob,
    source: &Source,
    mut interrupt: Interrupt,
    output: &Output,
) -> Result<JobResult, JobError> {
    let told = async {
        tokio::time::sleep(NO_WORKER_AFTER).await;
        let queue = human::payload(args.queue.as_bytes());
        let usual = format!(
            "waits for a worker of {queue}, or for the other parts; `rolecast queues {}` tells who works",
            human::shell_word(&args.queue)
        );
        output.warn(why_it_waits(node).await.unwrap_or(usual));
        std::future::pending().await
    };
    tokio::select! {
        biased;
        result = job.submit_reader(|| source.reader()) => result,
        () = interrupt.wait() => Err(JobError::Cancelled { may_have_run: true }),
        never = told => never,
    }
}

/// Waits for the end of a job, and says if it waits for lack of workers.
async fn await_result(
    submit: Submit,
    node: &Node,
    queue: &str,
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
                if ticket.job_status().phase == JobPhase::Waiting {
                    let queue = (human::payload(queue.as_bytes()), human::shell_word(queue));
                    output.warn(why.unwrap_or_else(|| format!(
                        "the job waits until a worker of {} is free; to start a worker, run `rolecast work {} --with COMMAND`",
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
            add_payload(&mut object, &result.payload);
            output.object(&object)
        }
        Ok(result) => {
            if output.is_terminal() {
                output.line(human::payload(&result.payload))?;
            } else {
                output.bytes(&result.payload)?;
            }
            output.note(format_args!(
                "{DIM}done by{DIM:#} {NAME}{}{NAME:#}",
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
            Err(Failure::failed(human::text(&error.to_string())))
        }
    }
}

fn not_begun() -> Failure {
    Failure::failed("interrupted before the job was submitted")
}

/// People hear after so long that no worker is free.
const NO_WORKER_AFTER: Duration = Duration::from_secs(1);

const EXAMPLES: &str = "Examples:
  # Wait for a free worker, and write the result to stdout
  rolecast submit resize < photo.jpg > small.jpg
  # Run before other jobs, and give up if not started within 30 seconds
  rolecast submit resize passport.jpg --priority 9 --deadline 30s
  # Retry after about 1, 2, 4 and 8 seconds, on another worker if possible
  rolecast submit resize --text 'job 17' --attempts 5 --back-off 1s..10m
  # Add a header, which the worker's command gets in ROLECAST_HEADER_TENANT
  rolecast submit resize photo.jpg --header tenant=acme
  # Store the job on disk for 7 days, and print a ticket for `rolecast result`
  rolecast submit mail letter.txt --no-wait
  # Run the jobs of each customer in order, and different customers side by side
  rolecast submit bill invoice.json --keep 7d --group customer-17 --no-wait
  # Send a reminder in an hour, in place of the one that is scheduled
  rolecast submit mail reminder.txt --keep 1d --delay 1h --id cart-17 --reschedule --no-wait
  # Send one of four parts: one worker gets all, every client gets the result
  rolecast submit merge --job 2026-12-22 --parts 4 --part shop-17 sales.csv

The examples need a mesh: run `rolecast dev`, or pass --seed and --secret-file.

Exit code 1 means that there is no result. The error gives the reason and the number of attempts.";
