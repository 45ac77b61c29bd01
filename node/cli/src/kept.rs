//! Kept messages: `rolecast kept`, and what `node`, `send`, `listen`, `work` and `submit` need for them.

mod backup;
mod consumer;
mod consuming;
mod deleting;
mod joining;
mod limit;
mod reading;
mod recover;
mod rewind;
mod sending;
mod status;
mod tickets;

use std::time::Duration;

use clap::{Arg, Args, Subcommand};
use rolecast::{Filter, Node, ReadmitError, RoleName};
use rolecast_gateway::describe;

use self::backup::BackupArgs;
use self::consumer::{ConsumerArgs, Named};
pub(crate) use self::consuming::{ConsumerOptions, listen};
use self::deleting::{ForgetArgs, PurgeArgs};
pub(crate) use self::joining::{failure, find_keepers, not_stored, one_role, visit_named};
use self::limit::LimitArgs;
use self::reading::{DeadArgs, ReadArgs};
use self::recover::RecoverArgs;
use self::rewind::RewindArgs;
pub(crate) use self::sending::{KeepArgs, KeptSend, SendOptions};
pub(crate) use self::tickets::{ResultArgs, run_result, submit};
use crate::settings::node_options::{NodeOptions, Part};
use crate::terminal::duration::parse_duration;
use crate::terminal::failure::Failure;
use crate::terminal::headers::{parse_filter, warn_of_doubtful};
use crate::terminal::human;
use crate::terminal::output::Output;

/// What `rolecast kept` is told.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES, mut_args = for_all_actions)]
pub(crate) struct KeptArgs {
    #[command(subcommand)]
    action: Option<Action>,
    /// Show only this role or queue, without the keepers
    #[arg(value_name = "ROLE")]
    only: Option<String>,
    /// How long to wait for a keeper to answer
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = parse_duration)]
    wait: Duration,
    #[command(flatten)]
    node: NodeOptions,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Print the stored messages of a role, without consuming them
    Read(ReadArgs),
    /// Print the payload of the newest message with a key
    Last {
        /// The role
        #[arg(value_parser = one_role)]
        role: RoleName,
        /// The key, as given to `rolecast send --message-key`
        #[arg(value_name = "KEY")]
        message_key: String,
    },
    /// Delete a role's messages, dead letters and results, even if they are not consumed yet
    Purge(PurgeArgs),
    /// Print a role's dead letters with their reasons, or retry them
    Dead(DeadArgs),
    /// Create a consumer or change its settings, without running a worker
    Consumer(ConsumerArgs),
    /// Pause the delivery to a consumer. Running jobs continue, and waiting messages can still expire
    Pause(Named),
    /// Resume a paused consumer
    Resume(Named),
    /// Retry a consumer's failed messages now, instead of after their back-off
    Retry(Named),
    /// Delete a consumer and its dead letters, so that no message waits for it
    Forget(ForgetArgs),
    /// Deliver stored messages to a consumer again, from a position or a time
    Rewind(RewindArgs),
    /// Limit the size of a role's messages, so that it cannot fill the store for the others
    Limit(LimitArgs),
    /// Write a consistent copy of the store into a directory, while the store keeps running
    Backup(BackupArgs),
    /// Recover a store that was restored or has lost the majority of its directories, and report what may be lost
    Recover(RecoverArgs),
    /// Add a retired keeper again. It moves its files aside, and copies the store from the others
    #[command(after_help = READMIT_EXAMPLES)]
    Readmit {
        /// The seat of the keeper. No other keeper may run in it
        #[arg(value_parser = clap::value_parser!(u8).range(1..=7))]
        seat: Option<u8>,
    },
}

impl Action {
    /// Whether it deletes messages, a consumer or its progress, or gives up a keeper's copy of the store.
    fn deletes(&self) -> bool {
        match self {
            Action::Purge(PurgeArgs { dry_run, .. })
            | Action::Forget(ForgetArgs { dry_run, .. })
            | Action::Recover(RecoverArgs { dry_run, .. }) => !dry_run,
            Action::Rewind(args) => args.role.is_some(),
            Action::Readmit { seat } => seat.is_some(),
            Action::Read(_)
            | Action::Last { .. }
            | Action::Dead(_)
            | Action::Consumer(_)
            | Action::Pause(_)
            | Action::Resume(_)
            | Action::Retry(_)
            | Action::Limit(_)
            | Action::Backup(_) => false,
        }
    }
}

/// Lets the flags for joining stand before or after a subcommand.
pub(crate) fn for_all_actions(arg: Arg) -> Arg {
    let is_flag = !arg.is_positional();
    arg.global(is_flag)
}

/// Shows or changes what is kept.
pub(crate) fn run(args: KeptArgs, output: &Output) -> Result<(), Failure> {
    let only = args.only.as_deref().map(one_role);
    let only = only.transpose().map_err(Failure::usage)?;
    let filter = match &args.action {
        Some(_) if only.is_some() => {
            return Err(Failure::usage(
                "the role follows the subcommand, as in `rolecast kept read orders`",
            ));
        }
        Some(Action::Purge(purge)) => parse_filter(&purge.conditions)?,
        Some(Action::Consumer(consumer)) => parse_filter(&consumer.conditions)?,
        Some(Action::Read(read)) => read.check(output).map(|()| Filter::new())?,
        _ => Filter::new(),
    };
    warn_of_doubtful(&filter, output);
    visit_named(
        &args.node,
        Part::visitor("kept", args.action.as_ref().is_some_and(Action::deletes)),
        args.wait,
        output,
        async |node, mesh| match &args.action {
            None => status::show(node, only.as_ref(), output).await,
            Some(Action::Read(args)) => reading::read(node, args, output).await,
            Some(Action::Last { role, message_key }) => {
                reading::last(node, role, message_key, output).await
            }
            Some(Action::Dead(args)) => reading::dead(node, args, output).await,
            Some(Action::Purge(args)) => deleting::purge(node, mesh, args, &filter, output).await,
            Some(Action::Forget(args)) => deleting::forget(node, mesh, args, output).await,
            Some(Action::Consumer(args)) => consumer::set(node, args, &filter, output).await,
            Some(Action::Pause(named)) => consumer::pause(node, named, output).await,
            Some(Action::Resume(named)) => consumer::resume(node, named, output).await,
            Some(Action::Retry(named)) => consumer::retry(node, named, output).await,
            Some(Action::Rewind(args)) => rewind::run(node, args, output).await,
            Some(Action::Limit(args)) => limit::run(node, args, output).await,
            Some(Action::Backup(args)) => backup::run(node, args, output).await,
            Some(Action::Recover(args)) => recover::run(node, mesh, args, output).await,
            Some(Action::Readmit { seat: Some(seat) }) => readmit(node, *seat, output).await,
            Some(Action::Readmit { seat: None }) => show_namesake(node, "readmit", output).await,
        },
    )
}

async fn readmit(node: &Node, seat: u8, output: &Output) -> Result<(), Failure> {
    let keeper = node
        .readmit_keeper(seat)
        .await
        .map_err(|error| match error {
            ReadmitError::Kept(error) => failure(error),
            other => Failure::failed(other.to_string()),
        })?;
    if output.is_json() {
        return output.object(&describe::readmitted(seat, keeper));
    }
    output.line(format_args!(
        "keeper {seat}, at node {keeper}, copies the store; `rolecast kept` shows when it follows"
    ))
}

fn no_consumer(role: &RoleName, name: &str) -> Failure {
    Failure::failed(format!(
        "{role} has no consumer {name}; `rolecast kept {}` lists its consumers",
        human::shell_word(role.as_str())
    ))
}

/// Shows the role that has the name of a subcommand, which is what that subcommand means without arguments.
async fn show_namesake(node: &Node, subcommand: &str, output: &Output) -> Result<(), Failure> {
    let role = one_role(subcommand).map_err(Failure::usage)?;
    status::show(node, Some(&role), output).await?;
    output.note(format_args!(
        "this shows the role named {subcommand}; for the subcommand, see `rolecast kept {subcommand} --help`"
    ));
    Ok(())
}

/// `1 message`, `1,500 messages`.
fn messages(count: u64) -> String {
    human::number_of(usize::try_from(count).unwrap_or(usize::MAX), "message")
}

const READMIT_EXAMPLES: &str = "Example:
  # The machine that had replaced keeper 2 is stopped, and the former one runs again
  rolecast kept readmit 2

A keeper is retired when another directory has replaced it, or its seat was removed. `rolecast doctor` names it.
Its files are moved to the folder retired-N in its store, which you can delete once `rolecast kept` shows that the keeper follows the leader.
To add a removed seat again, run `rolecast electors resize`.

Without SEAT, the command shows the role named readmit.";

const EXAMPLES: &str = "Examples:
  # Show each consumer's backlog, and the keepers: the nodes with a store
  rolecast kept
  # Count the messages that at least one consumer has not finished
  rolecast kept orders --json | jq .waiting
  # Print the stored messages from position 17
  rolecast kept read orders --from 17
  # Print the newest message sent with --message-key shoes
  rolecast kept last prices shoes
  # List the dead letters with their reasons, then retry them
  rolecast kept dead orders
  rolecast kept dead orders --again
  # Delete the dead letters, and nothing else
  rolecast kept purge orders --dead
  # Count the old messages with a header, then delete them
  rolecast kept purge orders --older 1d --where region=eu --dry-run
  rolecast kept purge orders --older 1d --where region=eu
  # Free the space of a queue's finished jobs
  rolecast kept purge resize --finished
  # Hold a consumer's messages while its database is down, then retry the failed ones at once
  rolecast kept pause orders billing
  rolecast kept resume orders billing
  rolecast kept retry orders billing
  # Delete an unused consumer, for which messages would pile up
  rolecast kept forget orders billing
  # Deliver the stored messages from position 17 to a consumer again
  rolecast kept rewind orders billing --from 17
  # Refuse new messages to one role while it has 1 GiB
  rolecast kept limit logs 1G
  # Back up the running store
  rolecast kept backup /backups/monday

The examples need a mesh: run `rolecast dev`, or pass --seed and --secret-file.

`rolecast send orders TEXT --keep 7d` stores a message, and `rolecast listen orders --kept` consumes it.
`read` also finds finished messages, until the store needs their room.
The column `expired` counts the messages whose time to live ended before the consumer finished them.
If a role has the name of a subcommand, write `rolecast kept -- read`.
The exit code is 1 if the keepers have no quorum.";
