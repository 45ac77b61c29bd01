//! `rolecast queues`: which queues there are, and how they are.

use std::fmt::Write as _;
use std::time::Duration;

use clap::Args;
use rolecast::{Node, QueueInfo};
use rolecast_gateway::describe::{self, last_failure, rate};
use tokio::time::{MissedTickBehavior, interval};

use crate::mesh::obstacles::refusal;
use crate::mesh::session::{OnInterrupt, with_node};
use crate::mesh::view::{View, find_mesh};
use crate::settings::node_options::{NodeOptions, Part};
use crate::terminal::duration::{parse_duration, show_duration};
use crate::terminal::failure::Failure;
use crate::terminal::human;
use crate::terminal::output::Output;
use crate::terminal::style::{BAD, DIM, NAME};
use crate::terminal::table::{Cell, Table};

/// What `rolecast queues` is told.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct QueuesArgs {
    /// Show only this queue, with its workers
    name: Option<String>,
    /// Keep the table up to date until Ctrl-C
    #[arg(long)]
    watch: bool,
    /// How long to wait for a node to answer
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = parse_duration)]
    wait: Duration,
    #[command(flatten)]
    node: NodeOptions,
}

/// Shows the queues.
pub(crate) fn run(args: QueuesArgs, output: &Output) -> Result<(), Failure> {
    let settings = args.node.settings(Part::Visitor("queues"), output)?;
    let seeds = settings.seeds.clone();
    let on_interrupt = if args.watch {
        OnInterrupt::Done
    } else {
        OnInterrupt::Incomplete
    };
    with_node(settings, on_interrupt, output, async |node, _| {
        let mut view = View::of(node);
        tokio::select! {
            biased;
            found = find_mesh(&mut view, &seeds, args.wait) => found.map(drop)?,
            refusal = refusal(node, seeds.len()) => return Err(refusal),
        }
        let in_place = args.watch && !output.is_json() && output.takes_codes();
        let mut refresh = interval(REFRESH);
        refresh.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            refresh.tick().await;
            let queues = look(node, args.name.as_deref()).await?;
            if in_place {
                output.text(&format!(
                    "{CLEAR}{}{DIM}Ctrl-C to exit{DIM:#}\n",
                    render(&queues, args.name.is_some())
                ))?;
            } else {
                show(&queues, args.name.is_some(), output)?;
            }
            output.check_read()?;
            if !args.watch {
                return Ok(());
            }
        }
    })
}

async fn look(node: &Node, name: Option<&str>) -> Result<Vec<QueueInfo>, Failure> {
    let mut queues = node.queues().await;
    if let Some(name) = name {
        queues.retain(|queue| queue.name == name);
        if queues.is_empty() {
            return Err(Failure::failed(format!(
                "the queue {name} has no worker and no waiting job; `rolecast work {} --with COMMAND` starts a worker",
                human::shell_word(name)
            )));
        }
    }
    Ok(queues)
}

fn show(queues: &[QueueInfo], with_workers: bool, output: &Output) -> Result<(), Failure> {
    if !output.is_json() {
        return output.text(&render(queues, with_workers));
    }
    for queue in queues {
        output.object(&describe::queue(queue))?;
    }
    Ok(())
}

fn render(queues: &[QueueInfo], with_workers: bool) -> String {
    if queues.is_empty() {
        return format!("{DIM}no queue has a worker or a waiting job{DIM:#}\n");
    }
    let heads = [
        "queue",
        "workers",
        "waiting",
        "oldest",
        "scheduled",
        "retrying",
        "running",
        "done",
        "failed",
        "jobs/s",
    ];
    let mut table = Table::with_heads(heads);
    for queue in queues {
        let number = |number: u64| Cell::plain(human::count(number)).right();
        table.row(vec![
            Cell::styled(human::payload(queue.name.as_bytes()), NAME),
            number(queue.workers.len() as u64),
            number(queue.all_waiting()),
            Cell::plain(show_duration(oldest(queue))).right(),
            number(queue.kept.map_or(0, |kept| kept.scheduled)),
            number(queue.all_retrying()),
            number(queue.running),
            number(queue.done),
            number(queue.failed),
            Cell::plain(format!("{:.1}", rate(queue))).right(),
        ]);
    }
    let mut text = table.render();
    for queue in queues.iter().filter(|_| with_workers) {
        let mut table = Table::with_heads(["worker", "running", "done", "failed"]);
        for worker in &queue.workers {
            table.row(vec![
                Cell::styled(worker.node.to_string(), NAME),
                Cell::plain(worker.running.to_string()).right(),
                Cell::plain(human::count(worker.done)).right(),
                Cell::plain(human::count(worker.failed)).right(),
            ]);
        }
        let _ = write!(text, "\n{}", table.render());
    }
    for queue in queues {
        let name = human::text(&queue.name);
        if let Some(kept) = queue.kept.filter(|kept| kept.dead > 0) {
            let dead = human::count(kept.dead);
            let _ = writeln!(
                text,
                "{BAD}{name}: dead letters: {dead}; `rolecast kept dead` lists them{BAD:#}"
            );
        }
        if let Some(notice) = pause_notice(queue) {
            let _ = writeln!(text, "{BAD}{notice}{BAD:#}");
        }
        if queue.workers.is_empty() && queue.all_waiting() + queue.all_retrying() > 0 {
            let _ = writeln!(
                text,
                "{BAD}{name}: jobs wait, and the queue has no worker{BAD:#}"
            );
        } else if queue.is_partial {
            let _ = writeln!(
                text,
                "{BAD}{name}: no dispatcher answers, so the workers' counts are unknown{BAD:#}"
            );
        }
        if let Some(failure) = last_failure(queue) {
            let failure = human::text(failure);
            let _ = writeln!(text, "{BAD}{name}: the last failure was {failure}{BAD:#}");
        }
    }
    text
}

/// Says that a queue's consumer is paused, if it is.
pub(super) fn pause_notice(queue: &QueueInfo) -> Option<String> {
    queue.kept.filter(|kept| kept.is_paused)?;
    let named = queue.name.strip_prefix("rolecast:kept:");
    let words = match named.and_then(|names| names.split_once(':')) {
        Some((consumer, role)) => format!("{} {consumer}", human::shell_word(role)),
        None => human::shell_word(&queue.name),
    };
    Some(human::text(&format!(
        "{}: paused, so no kept job begins until `rolecast kept resume {words}`",
        queue.name
    )))
}

/// A kept job that has been due for long may be running or retrying, so it counts only while kept jobs wait.
fn oldest(queue: &QueueInfo) -> Duration {
    let kept = queue.kept.filter(|kept| kept.waiting > 0);
    queue.oldest.max(kept.unwrap_or_default().overdue)
}

/// The time between two looks.
const REFRESH: Duration = Duration::from_secs(1);
/// Clears the terminal and goes to its first line.
const CLEAR: &str = "\x1b[H\x1b[2J";

const EXAMPLES: &str = "Examples:
  # List the queues, with their workers and job counts
  rolecast queues
  # Watch one queue and each of its workers
  rolecast queues resize --watch
  # List the jobs that are running, retrying or scheduled
  rolecast jobs resize
  # Print the queues in which more than 100 jobs wait
  rolecast queues --json | jq 'select(.all_waiting > 100) | .queue'

The examples need a mesh: run `rolecast dev`, or pass --seed and --secret-file.";
