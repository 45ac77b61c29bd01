//! Kept jobs: `rolecast submit --keep`, and `rolecast result`.

use std::time::Duration;

use clap::Args;
use rolecast::internal::{KeptSubmitExt as _, Ticket, Timeout};
use rolecast::{DEFAULT_TIMEOUT, JobResult, JobStatus, KeptError, KeptSubmit, KeptTicket};
use rolecast_gateway::describe::{add_job_status, add_payload};
use serde_json::json;
use tokio::time::{sleep, timeout};

use super::deleting::number_of;
use super::joining::{failure, one_role, storing_problem, visit};
use crate::settings::node_options::NodeOptions;
use crate::terminal::duration::{parse_duration, show_duration};
use crate::terminal::failure::Failure;
use crate::terminal::human;
use crate::terminal::interrupt::Interrupt;
use crate::terminal::output::Output;
use crate::terminal::style::{DIM, NAME};

/// What `rolecast result` is told.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct ResultArgs {
    /// The ticket printed by `rolecast submit --no-wait`, such as resize@17-mxk2c9a1
    #[arg(value_parser = parse_ticket)]
    ticket: String,
    /// Exit immediately with code 75 if the job is not finished
    #[arg(long, conflicts_with = "timeout")]
    no_wait: bool,
    /// Exit with code 75 if the job is not finished after this long. The job continues
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    timeout: Option<Duration>,
    /// How long to wait for a keeper to answer
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = parse_duration)]
    wait: Duration,
    #[command(flatten)]
    node: NodeOptions,
}

/// Prints the result of a kept job.
pub(crate) fn run_result(args: &ResultArgs, output: &Output) -> Result<(), Failure> {
    visit(&args.node, "result", args.wait, output, async |node| {
        let ticket = node.ticket(&args.ticket);
        let result = match ticket.try_result().await {
            Ok(None) if !args.no_wait => await_result(&ticket, args.timeout).await,
            known => known,
        };
        show(&ticket, result, output).await
    })
}

/// Stores a job, and prints its ticket or, if it `waits`, its result.
pub(crate) async fn submit(
    mut job: KeptSubmit,
    waits: bool,
    reschedules: bool,
    patience: Option<Duration>,
    mut interrupt: Interrupt,
    output: &Output,
) -> Result<(), Failure> {
    job = job.done_within(patience.filter(|_| !waits));
    // The patience for a result may be hours, and an outage of the keepers is to be reported sooner.
    let limit = patience.map(|patience| patience.min(DEFAULT_TIMEOUT));
    job = job.within(Timeout::new(limit, DEFAULT_TIMEOUT));
    let stored = tokio::select! {
        biased;
        stored = job.later() => stored,
        () = interrupt.grace() => return Err(Failure::failed("interrupted: the job may be stored")),
    };
    let ticket = stored.map_err(|error| Failure::failed(storing_problem(&error)))?;
    let first = if ticket.is_duplicate() {
        status_of(&ticket).await
    } else {
        None
    };
    // Cron mails all output, and a cron job that every machine submits is mostly a duplicate.
    if ticket.is_duplicate() && (waits || reschedules || output.is_terminal()) {
        let state = first
            .as_ref()
            .map(|status| format!(", and is {}", in_words(status)));
        output.note(format_args!(
            "no second job was added: a job with this id was stored before{}",
            state.unwrap_or_default()
        ));
    }
    if ticket.replaced() > 0 {
        let same = if reschedules { "id" } else { "key" };
        output.note(format_args!(
            "replaced {} with the same {same}",
            number_of(ticket.replaced(), "earlier job")
        ));
    }
    if !waits {
        return if output.is_json() {
            let mut object = json!({
                "event": "ticket", "queue": queue_of(&ticket), "ticket": ticket.id(), "duplicate": ticket.is_duplicate(),
                "evicted_id": ticket.has_evicted_id(), "replaced": ticket.replaced(),
            });
            if let Some(status) = &first {
                add_job_status(&mut object, status);
            }
            output.object(&object)
        } else {
            output.line(ticket.id())
        };
    }
    let told = async {
        sleep(TOLD_AFTER).await;
        output.note(format_args!(
            "the job is on disk, and outlives this command; {}",
            how_to_fetch(&ticket)
        ));
        std::future::pending().await
    };
    tokio::select! {
        biased;
        result = await_result(&ticket, patience) => show(&ticket, result, output).await,
        () = interrupt.wait() => Err(Failure::failed(format!("interrupted, and the job goes on; {}", how_to_fetch(&ticket)))),
        never = told => never,
    }
}

/// The result; `None` if the job is not finished in time.
async fn await_result(
    ticket: &KeptTicket,
    patience: Option<Duration>,
) -> Result<Option<JobResult>, KeptError> {
    let result = timeout(patience.unwrap_or(Duration::MAX), ticket.result()).await;
    result.ok().transpose()
}

/// `None` if the keepers do not say.
async fn status_of(ticket: &KeptTicket) -> Option<JobStatus> {
    timeout(STATUS_WITHIN, ticket.job_status()).await.ok()?.ok()
}

/// Completes "the job is".
fn in_words(status: &JobStatus) -> String {
    let mut words = status.phase.to_string();
    if let Some(due_in) = status.due_in {
        words += &format!(", due in {}", show_duration(due_in));
    }
    if let Some(error) = &status.last_error {
        words += &format!(" (last error: {})", human::payload(error.as_bytes()));
    }
    words
}

async fn show(
    ticket: &KeptTicket,
    result: Result<Option<JobResult>, KeptError>,
    output: &Output,
) -> Result<(), Failure> {
    let id = ticket.id();
    let queue = queue_of(ticket);
    let status = match &result {
        Ok(Some(_)) | Err(KeptError::Unavailable { .. } | KeptError::NoKeepers) => None,
        _ => status_of(ticket).await,
    };
    let (state, failure) = match result {
        Ok(Some(result)) if output.is_json() => {
            let mut object = json!({
                "event": "result", "queue": queue, "ticket": id, "worker": result.worker.to_hex(),
                "attempts": result.attempts, "phase": "done", "duplicate": result.is_duplicate,
            });
            add_payload(&mut object, &result.payload);
            return output.object(&object);
        }
        Ok(Some(result)) => {
            if output.is_terminal() {
                output.line(human::payload(&result.payload))?;
            } else {
                output.bytes(&result.payload)?;
            }
            output.note(format_args!(
                "{DIM}done by{DIM:#} {NAME}{}{NAME:#}",
                result.worker
            ));
            return Ok(());
        }
        Ok(None) => {
            let why = format!(
                "the job is not finished, and goes on{}; {}",
                status
                    .as_ref()
                    .map(|status| format!(": it is {}", in_words(status)))
                    .unwrap_or_default(),
                how_to_fetch(ticket)
            );
            ("waiting", Failure::Coded(NOT_FINISHED, why))
        }
        Err(KeptError::Forgotten) if status.is_some() => (
            "done",
            Failure::failed(format!(
                "{id} is done, but its result has expired or was purged"
            )),
        ),
        Err(error) => {
            let state = state_of(&error);
            (
                state,
                Failure::failed(format!("no result for {id}: {}", failure(error))),
            )
        }
    };
    if output.is_json() {
        let mut object = json!({
            "duplicate": ticket.is_duplicate(),
            "event": "no-result", "queue": queue, "ticket": id, "state": state,
            "why": failure.to_string(), "may_have_run": true,
        });
        if let Some(status) = &status {
            add_job_status(&mut object, status);
        }
        output.object(&object)?;
    }
    Err(failure)
}

fn state_of(error: &KeptError) -> &'static str {
    match error {
        KeptError::Dead { .. } => "dead",
        KeptError::Expired => "expired",
        KeptError::Purged => "purged",
        KeptError::ResultDropped => "done",
        _ => "unknown",
    }
}

fn how_to_fetch(ticket: &KeptTicket) -> String {
    format!(
        "`rolecast result {}` waits for its result",
        human::shell_word(ticket.id())
    )
}

fn queue_of(ticket: &KeptTicket) -> Option<&str> {
    Some(ticket.id().rsplit_once('@')?.0)
}

fn parse_ticket(text: &str) -> Result<String, String> {
    match Ticket::parse(text) {
        Some(ticket) if one_role(ticket.queue).is_ok() => Ok(text.to_owned()),
        _ => Err("a ticket looks like resize@17-mxk2c9a1, or is a queue and a position such as resize@17".to_owned()),
    }
}

/// `EX_TEMPFAIL`, as with `rolecast lock --no-wait`.
const NOT_FINISHED: u8 = 75;
const STATUS_WITHIN: Duration = Duration::from_secs(2);
/// People hear the ticket if the result takes longer than this.
const TOLD_AFTER: Duration = Duration::from_secs(1);

const EXAMPLES: &str = "Examples:
  # Submit a job, and wait for its result later
  ticket=$(rolecast submit resize photo.jpg --no-wait)
  rolecast result \"$ticket\" > small.jpg
  # Print the result if the job is done, or exit with code 75
  rolecast result resize@17 --no-wait
  # Cancel that job
  rolecast kept purge resize --position 17

The examples need a mesh: run `rolecast dev`, or pass --seed and --secret-file.

Any machine can fetch a result, any number of times, until the job's time to live ends.
Exit code 1 means that there is no result: the job is a dead letter, has expired or was purged, or the keepers do not answer.";
