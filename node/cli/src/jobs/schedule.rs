//! `rolecast schedule`: jobs that recur.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read as _};
use std::ops::Range;
use std::os::fd::AsFd as _;
use std::os::unix::ffi::OsStringExt as _;
use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{ArgGroup, Args, Subcommand};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use rolecast::internal::JobOptions;
use rolecast::{Headers, Node, RoleName, SCHEDULE_BYTES_MAX, ScheduleUpdate, SetSchedule};
use rolecast_gateway::describe;
use rolecast_usage::units::parse_back_off;
use serde_json::json;

use super::schedule_table::{describe_one, next_times, render, settings_of, times_of};
use crate::kept::{failure, for_all_actions, one_role, visit_named};
use crate::settings::node_options::{NodeOptions, Part};
use crate::terminal::changes::note_changes;
use crate::terminal::duration::parse_duration;
use crate::terminal::failure::Failure;
use crate::terminal::headers::HeaderOptions;
use crate::terminal::human;
use crate::terminal::output::Output;
use crate::terminal::style::DIM;

/// What `rolecast schedule` is told.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES, mut_args = for_all_actions)]
pub(crate) struct ScheduleArgs {
    #[command(subcommand)]
    action: Option<Action>,
    /// How long to wait for a keeper to answer
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = parse_duration)]
    wait: Duration,
    #[command(flatten)]
    node: NodeOptions,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// List the schedules with their next run times and last jobs. This is the default
    #[command(alias = "ls")]
    List,
    /// Create or replace a schedule, and print its next three run times
    Set(Box<SetArgs>),
    /// Show the settings, next runs and skipped runs of one schedule
    Show(Named),
    /// Skip a schedule's runs until it is resumed. `schedule set` does not resume it
    Pause(Named),
    /// Resume a paused schedule, starting with its next run
    Resume(Named),
    /// Submit an extra job now, and print its ticket for `rolecast result`. Without --overlap, scheduled runs are skipped until that job has ended
    Run(Named),
    /// Remove a schedule. The jobs that it has submitted stay
    #[command(aliases = ["rm", "delete"])]
    Remove {
        /// The schedule
        name: String,
        /// Only show what would be removed
        #[arg(long)]
        dry_run: bool,
    },
}

#[derive(Debug, Args)]
struct Named {
    /// The schedule
    name: String,
}

#[derive(Debug, Args)]
#[command(after_help = SET_EXAMPLES, group = ArgGroup::new("times").required(true))]
struct SetArgs {
    /// The schedule's name. All queues share one set of names
    name: String,
    /// The file with the payload of its jobs, at most 64 KiB, or - for stdin [default: no payload]
    file: Option<PathBuf>,
    /// The queue to submit the jobs to
    #[arg(long, value_parser = one_role)]
    queue: RoleName,
    /// Run at these times: minute, hour, day of the month, month and day of the week, or a name such as @daily. Put it in quotes
    #[arg(long, value_name = "EXPRESSION", group = "times")]
    cron: Option<String>,
    /// The time zone of --cron, such as Europe/Amsterdam [default: UTC]
    #[arg(long, value_name = "ZONE", aliases = ["timezone", "tz"])]
    zone: Option<String>,
    /// Run at this interval, such as 30s. It is counted from 1970, so 1h means on the hour
    #[arg(long, value_name = "DURATION", group = "times", value_parser = parse_duration)]
    every: Option<Duration>,
    /// Use this text as the payload, instead of a file
    #[arg(
        long,
        value_name = "TEXT",
        conflicts_with = "file",
        allow_hyphen_values = true
    )]
    text: Option<OsString>,
    /// Skip a run that is a minute or more late [default: after an outage, the last missed run is made up]
    #[arg(long)]
    skip_missed: bool,
    /// Submit a job even while the previous one is waiting or running [default: skip that run]
    #[arg(long)]
    overlap: bool,
    /// The time to live of each job and its result [default: 7d]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    keep: Option<Duration>,
    /// The priority of its jobs. Jobs with a higher priority run first
    #[arg(long, value_name = "0-255", default_value_t = 0)]
    priority: u8,
    /// Maximum number of attempts of each job. With 1, it runs at most once [default: 30, or 3 if workers die]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    attempts: Option<u32>,
    /// The pause between attempts, which doubles from FIRST to LONGEST [default: 1s..10m]
    #[arg(long, value_name = "FIRST..LONGEST", value_parser = parse_back_off)]
    back_off: Option<Range<Duration>>,
    /// Cancel a job that is not done after this long, so that it cannot hold up the later ones
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    timeout: Option<Duration>,
    /// The message group of the jobs. The jobs of one group run one at a time
    #[arg(long, value_name = "NAME")]
    group: Option<String>,
    #[command(flatten)]
    headers: HeaderOptions,
}

/// Shows or changes schedules.
pub(crate) fn run(args: &ScheduleArgs, output: &Output) -> Result<(), Failure> {
    // Input is read before the node joins, so that a mistake in it is reported without a mesh.
    let (payload, headers) = match &args.action {
        Some(Action::Set(set)) => (set.payload()?, set.headers.parse()?),
        _ => Default::default(),
    };
    let work = async |node: &Node, mesh: &str| match args.action.as_ref().unwrap_or(&Action::List) {
        Action::List => list(node, output).await,
        Action::Set(set) => {
            // The change reports its own errors.
            let before = node.schedule(&set.name).info().await.ok().flatten();
            let update = set
                .schedule(node, payload, &headers)
                .await
                .map_err(failure)?;
            if set.file.is_none() && set.text.is_none() && has_unread_input() {
                output.warn("the standard input was not read, so the jobs have no payload; to use it, add - after the schedule's name");
            }
            if let Some(before) = before {
                note_changes(
                    &settings_of(&before),
                    &settings_of(&update.schedule),
                    output,
                );
            }
            show_update(&update, "set", output)
        }
        Action::Show(Named { name }) => show(node, name, output).await,
        Action::Pause(Named { name }) => {
            let update = node.schedule(name).pause().await;
            show_update(&update.map_err(failure)?, "paused", output)
        }
        Action::Resume(Named { name }) => {
            let update = node.schedule(name).resume().await;
            show_update(&update.map_err(failure)?, "resumed", output)
        }
        Action::Run(Named { name }) => run_now(node, name, output).await,
        Action::Remove { name, dry_run } => remove(node, mesh, name, *dry_run, output).await,
    };
    let deletes = matches!(args.action, Some(Action::Remove { dry_run: false, .. }));
    let part = Part::visitor("schedule", deletes);
    visit_named(&args.node, part, args.wait, output, work)
}

impl SetArgs {
    /// All of it, or enough to show that it is too large.
    fn payload(&self) -> Result<Vec<u8>, Failure> {
        let Some(path) = &self.file else {
            return Ok(self.text.clone().unwrap_or_default().into_vec());
        };
        let read = || {
            let input: Box<dyn io::Read> = if path == Path::new("-") {
                Box::new(io::stdin())
            } else {
                Box::new(File::open(path)?)
            };
            let mut payload = Vec::new();
            let mut limited = input.take(SCHEDULE_BYTES_MAX as u64 + 1);
            limited.read_to_end(&mut payload).map(|_| payload)
        };
        read().map_err(|error| {
            let path = path.display();
            Failure::usage(format!(
                "{path} cannot be read: {error}; for a text instead of a file, use --text"
            ))
        })
    }

    fn schedule(&self, node: &Node, payload: Vec<u8>, headers: &Headers) -> SetSchedule {
        let options = JobOptions {
            priority: self.priority,
            attempts: self.attempts,
            back_off: self.back_off.clone(),
            timeout: self.timeout,
            ..JobOptions::default()
        };
        let job = node.queue(self.queue.as_str()).submit(payload);
        let mut schedule = options.apply_to(job.headers(headers)).schedule(&self.name);
        if let Some(cron) = &self.cron {
            schedule = schedule.cron(cron);
        }
        if let Some(zone) = &self.zone {
            schedule = schedule.zone(zone);
        }
        if let Some(every) = self.every {
            schedule = schedule.every(every);
        }
        if let Some(keep) = self.keep {
            schedule = schedule.keep(keep);
        }
        if let Some(group) = &self.group {
            schedule = schedule.group(group);
        }
        if self.skip_missed {
            schedule = schedule.skip_missed();
        }
        if self.overlap {
            schedule = schedule.overlap();
        }
        schedule
    }
}

/// Whether the standard input is a file or a pipe with data. It neither waits nor reads, because the input may be meant for a loop around the command.
fn has_unread_input() -> bool {
    let stdin = io::stdin();
    let file = stdin.as_fd().try_clone_to_owned().map(File::from);
    let Ok(metadata) = file.and_then(|file| file.metadata()) else {
        return false;
    };
    if !metadata.file_type().is_fifo() {
        return metadata.is_file() && metadata.len() > 0;
    }
    let mut polled = [PollFd::new(stdin.as_fd(), PollFlags::POLLIN)];
    poll(&mut polled, PollTimeout::ZERO).is_ok()
        && polled[0]
            .revents()
            .is_some_and(|events| events.contains(PollFlags::POLLIN))
}

async fn list(node: &Node, output: &Output) -> Result<(), Failure> {
    let all = node.schedules().await.map_err(failure)?;
    if output.is_json() {
        return (all.iter()).try_for_each(|own| output.object(&describe::schedule(own)));
    }
    if all.is_empty() {
        return output.line(format_args!(
            "{DIM}there are no schedules; `rolecast schedule set --help` shows how to add one{DIM:#}"
        ));
    }
    output.text(&render(&all))
}

async fn show(node: &Node, name: &str, output: &Output) -> Result<(), Failure> {
    let info = node.schedule(name).info().await.map_err(failure)?;
    let info = info.ok_or_else(|| no_schedule(name))?;
    if output.is_json() {
        return output.object(&describe::schedule(&info));
    }
    output.text(&describe_one(&info))
}

fn show_update(update: &ScheduleUpdate, done: &str, output: &Output) -> Result<(), Failure> {
    if output.is_json() {
        return output.object(&describe::schedule_update(update));
    }
    let info = &update.schedule;
    let name = human::text(&info.name);
    let what = format!("{}, for the queue {}", times_of(info), info.queue);
    if update.is_changed {
        output.line(format_args!("{done} {name}: {what}"))?;
    } else {
        output.line(format_args!("{name} is unchanged: {what}"))?;
    }
    if info.is_paused {
        let name = human::shell_word(&info.name);
        return output.line(format_args!(
            "it submits nothing until you run `rolecast schedule resume {name}`"
        ));
    }
    output.line(format_args!("next: {}", next_times(info)))
}

async fn run_now(node: &Node, name: &str, output: &Output) -> Result<(), Failure> {
    let ticket = node.schedule(name).run_now().await.map_err(failure)?;
    if output.is_json() {
        return output
            .object(&json!({ "event": "ticket", "schedule": name, "ticket": ticket.id() }));
    }
    output.line(human::text(ticket.id()))
}

async fn remove(
    node: &Node,
    mesh: &str,
    name: &str,
    is_dry_run: bool,
    output: &Output,
) -> Result<(), Failure> {
    let schedule = node.schedule(name);
    let (exists, event, verb) = if is_dry_run {
        let info = schedule.info().await.map_err(failure)?;
        (info.is_some(), "removal-plan", "would remove")
    } else {
        (
            schedule.remove().await.map_err(failure)?,
            "removed",
            "removed",
        )
    };
    if !exists {
        return Err(no_schedule(name));
    }
    if output.is_json() {
        return output.object(&json!({ "event": event, "schedule": name, "mesh": mesh }));
    }
    output.line(format_args!(
        "{verb} {}; a program that sets it creates it again",
        human::text(name)
    ))?;
    output.note(format_args!(
        "in the mesh of {mesh}; the jobs that it has submitted stay"
    ));
    Ok(())
}

fn no_schedule(name: &str) -> Failure {
    Failure::failed(format!(
        "there is no schedule named {}; `rolecast schedule` lists them",
        human::text(name)
    ))
}

const EXAMPLES: &str = "Examples:
  # Submit a job to the queue report every night, and run those jobs
  rolecast schedule set nightly --queue report --cron '0 3 * * *' --zone Europe/Amsterdam --text 'all shops'
  rolecast work report --with ./report
  # List each schedule with its next run and its last job
  rolecast schedule
  # Run it now, and wait for the result
  rolecast result \"$(rolecast schedule run nightly)\"
  # Skip its runs during maintenance
  rolecast schedule pause nightly
  rolecast schedule resume nightly

The examples need a mesh with a store: run `rolecast dev`, or pass --seed and --secret-file.

The keepers store a schedule, and submit one kept job for each scheduled run.
A run that submits no job is counted as skipped, and `rolecast schedule show` says why.";

const SET_EXAMPLES: &str = "Examples:
  # At 3:00 in Amsterdam, once a day also when the clocks change
  rolecast schedule set nightly --queue report --cron '0 3 * * *' --zone Europe/Amsterdam --text 'all shops'
  # Every 30 seconds, unless the previous job is still waiting or running
  rolecast schedule set poll --queue feeds --every 30s --timeout 5m
  # Every quarter of an hour in office hours, without catching up after an outage
  rolecast schedule set remind --queue mail --cron '*/15 9-17 * * MON-FRI' --skip-missed

Setting the same schedule again changes nothing, so a deploy can always do it. An option that you leave out returns to its default.
If a cron expression has six fields, the first gives the seconds.
If it restricts both the day of the month and the day of the week, a day that matches either one counts.
A worker's command gets the time, such as 2027-03-01T03:00:00+01:00, in ROLECAST_HEADER_SCHEDULED_FOR.";
