//! `rolecast jobs`: the jobs of one queue that are running, retrying or scheduled.

use std::time::Duration;

use clap::Args;
use rolecast::JobInfo;
use rolecast_gateway::describe;

use super::queues::pause_notice;
use crate::mesh::obstacles::refusal;
use crate::mesh::session::visit;
use crate::mesh::view::{View, find_mesh};
use crate::settings::node_options::{NodeOptions, Part};
use crate::terminal::duration::{parse_duration, show_duration};
use crate::terminal::failure::Failure;
use crate::terminal::human;
use crate::terminal::output::Output;
use crate::terminal::style::{BAD, DIM, NAME};
use crate::terminal::table::{Cell, Table};

/// The most kept jobs that the keepers list.
const LISTED_MAX: usize = 1_000;

/// What `rolecast jobs` is told.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct JobsArgs {
    /// The queue, as `rolecast queues` names it
    queue: String,
    /// Show only the kept job with this id or ticket, in any phase
    #[arg(long)]
    id: Option<String>,
    /// How long to wait for a node to answer
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = parse_duration)]
    wait: Duration,
    #[command(flatten)]
    node: NodeOptions,
}

/// Lists the jobs.
pub(crate) fn run(args: &JobsArgs, output: &Output) -> Result<(), Failure> {
    let settings = args.node.settings(Part::Visitor("jobs"), output)?;
    visit(settings, output, async |node, seeds| {
        let mut view = View::of(node);
        tokio::select! {
            biased;
            found = find_mesh(&mut view, seeds, args.wait) => found.map(drop)?,
            refusal = refusal(node, seeds.len()) => return Err(refusal),
        }
        let queue = node.queue(&args.queue);
        let jobs = async {
            match &args.id {
                Some(id) => queue.find_job(id).await.map(Vec::from_iter),
                None => queue.jobs().await,
            }
        };
        let (jobs, queues) = tokio::join!(jobs, node.queues());
        let info = queues.iter().find(|queue| queue.name == args.queue);
        if let Some(notice) = info.and_then(pause_notice) {
            output.warn(notice);
        }
        let jobs = jobs.map_err(|error| Failure::failed(error.to_string()))?;
        if let Some(id) = args.id.as_ref().filter(|_| jobs.is_empty()) {
            return Err(Failure::failed(format!(
                "the keepers have no job of {} with the id {}",
                human::text(&args.queue),
                human::text(id)
            )));
        }
        let kept = jobs.iter().filter(|job| job.ticket.is_some());
        if kept.count() >= LISTED_MAX {
            output
                .note("the list may have left out further jobs: `rolecast queues` counts them all");
        }
        if !output.is_json() {
            return output.text(&render(&args.queue, &jobs));
        }
        jobs.iter()
            .try_for_each(|job| output.object(&describe::job(&args.queue, job)))
    })
}

fn render(queue: &str, jobs: &[JobInfo]) -> String {
    if jobs.is_empty() {
        return format!(
            "{DIM}no job of {} is running, retrying or scheduled; `rolecast queues` counts those that wait{DIM:#}\n",
            human::text(queue)
        );
    }
    let mut table = Table::with_heads([
        "job",
        "state",
        "attempt",
        "priority",
        "worker",
        "due in",
        "last error",
    ]);
    for job in jobs {
        let status = &job.status;
        let or_dash = |text: Option<String>| text.unwrap_or_else(|| "-".to_owned());
        let error = status.last_error.as_deref().unwrap_or_default();
        table.row(vec![
            Cell::styled(name_of(job), NAME),
            Cell::plain(status.phase.to_string()),
            Cell::plain(status.attempt.to_string()).right(),
            Cell::plain(job.priority.to_string()).right(),
            Cell::plain(or_dash(status.worker.map(|worker| worker.to_string()))),
            Cell::plain(or_dash(status.due_in.map(show_duration))).right(),
            Cell::styled(human::text(error), BAD),
        ]);
    }
    table.render()
}

/// A plain job has no name, and is known only by its client.
fn name_of(job: &JobInfo) -> String {
    let name = match (&job.ticket, &job.name, job.origin) {
        (Some(ticket), Some(id), _) => format!("{ticket} ({id})"),
        (Some(name), None, _) | (None, Some(name), _) => name.clone(),
        (None, None, Some(origin)) => format!("from {origin}"),
        (None, None, None) => "-".to_owned(),
    };
    human::text(&name)
}

const EXAMPLES: &str = "Examples:
  # See what the workers are doing, and why jobs are retried
  rolecast jobs resize
  # The same for the consumer billing of the role orders
  rolecast jobs rolecast:kept:billing:orders
  # See what has become of the kept job with an id
  rolecast jobs resize --id photo-17
  # Print the last error of each job that waits for a retry
  rolecast jobs resize --json | jq -r 'select(.phase == \"retrying\") | .last_error'

The examples need a mesh: run `rolecast dev`, or pass --seed and --secret-file.

The list has at most 1,000 kept jobs, 1,000 running jobs of each worker, and 100 retrying jobs of each client.";
