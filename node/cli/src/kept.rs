//! Kept messages: `rolecast kept`, and what `node`, `send`, `listen`, `work` and `submit` need for them.

mod consuming;
mod joining;
mod reading;
mod recover;
mod sending;
mod status;
mod store;
mod tickets;

use std::time::Duration;

use clap::{Arg, Args, Subcommand};
use rolecast::{Filter, Node, RoleName};
use serde_json::json;

pub(crate) use self::consuming::{ConsumerOptions, listen};
use self::joining::{failure, visit};
pub(crate) use self::joining::{find_keepers, not_stored, one_role};
use self::reading::{DeadArgs, ReadArgs};
use self::recover::RecoverArgs;
pub(crate) use self::sending::{KeepOptions, KeptSend, SendOptions};
pub(crate) use self::store::StoreOptions;
pub(crate) use self::tickets::{ResultArgs, run_result, submit};
use crate::duration::parse_duration;
use crate::failure::Failure;
use crate::headers::{parse_filter, warn_of_doubtful};
use crate::human;
use crate::node_options::NodeOptions;
use crate::output::Output;

/// What `rolecast kept` is told.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES, mut_args = for_all_actions)]
pub(crate) struct KeptArgs {
    #[command(subcommand)]
    action: Option<Action>,
    /// Show only this role or queue, and not the keepers
    #[arg(value_name = "ROLE")]
    only: Option<String>,
    /// Wait this long for some keeper
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = parse_duration)]
    wait: Duration,
    #[command(flatten)]
    node: NodeOptions,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Print the stored messages of a role, without finishing them
    Read(ReadArgs),
    /// Print the newest message with a key, as it is
    Last {
        /// The role
        #[arg(value_parser = one_role)]
        role: RoleName,
        /// The key, as given to `rolecast send --message-key`
        #[arg(value_name = "KEY")]
        message_key: String,
    },
    /// Remove a role's messages, dead letters and results, whatever its consumers have done
    Purge(PurgeArgs),
    /// Print a role's dead letters with their reasons, or retry them
    Dead(DeadArgs),
    /// Remove a consumer with its dead letters, so that no message waits for it
    Forget {
        /// The role
        #[arg(value_parser = one_role)]
        role: RoleName,
        /// The consumer, as given to --as; without that flag its name is default
        consumer: String,
    },
    /// Make a store go on that has lost its majority of intact directories; says what may be lost
    Recover(RecoverArgs),
}

#[derive(Debug, Args)]
struct PurgeArgs {
    /// The role or the queue
    #[arg(value_parser = one_role)]
    role: RoleName,
    /// Only messages that were stored at least this long ago, such as 1d
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    older: Option<Duration>,
    /// Only messages with this header, or with NAME=PREFIX* one whose value begins so; may be repeated, and all must hold
    #[arg(long = "where", alias = "filter", value_name = "NAME=VALUE")]
    conditions: Vec<String>,
    /// Only the message at this position; that of the ticket resize@17 is 17
    #[arg(long, value_name = "N")]
    position: Option<u64>,
}

/// Lets the flags for joining stand before or after a subcommand.
fn for_all_actions(arg: Arg) -> Arg {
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
        Some(Action::Read(read)) => read.check(output).map(|()| Filter::new())?,
        _ => Filter::new(),
    };
    warn_of_doubtful(&filter, output);
    visit(
        &args.node,
        "kept",
        args.wait,
        output,
        async |node| match &args.action {
            None => status::show(node, only.as_ref(), output).await,
            Some(Action::Read(args)) => reading::read(node, args, output).await,
            Some(Action::Last { role, message_key }) => {
                reading::last(node, role, message_key, output).await
            }
            Some(Action::Dead(args)) => reading::dead(node, args, output).await,
            Some(Action::Purge(args)) => purge(node, args, &filter, output).await,
            Some(Action::Forget { role, consumer }) => forget(node, role, consumer, output).await,
            Some(Action::Recover(args)) => recover::run(node, args, output).await,
        },
    )
}

async fn purge(
    node: &Node,
    args: &PurgeArgs,
    filter: &Filter,
    output: &Output,
) -> Result<(), Failure> {
    let role = &args.role;
    let mut purge = node.kept(role).purge().filter(filter);
    if let Some(position) = args.position {
        purge = purge.position(position);
    }
    let purged = purge.older(args.older.unwrap_or_default()).await;
    let purged = purged.map_err(|error| {
        Failure::failed(format!("{}; some messages may be purged", failure(error)))
    })?;
    if output.is_json() {
        return output
            .object(&json!({ "event": "purged", "role": role.as_str(), "messages": purged }));
    }
    output.line(format_args!("purged {} of {role}", messages(purged)))
}

async fn forget(node: &Node, role: &RoleName, name: &str, output: &Output) -> Result<(), Failure> {
    if !node.kept(role).forget(name).await.map_err(failure)? {
        return Err(Failure::failed(format!(
            "{role} has no consumer {name}; `rolecast kept {}` lists its consumers",
            human::shell_word(role.as_str())
        )));
    }
    if output.is_json() {
        return output
            .object(&json!({ "event": "forgotten", "role": role.as_str(), "consumer": name }));
    }
    output.line(format_args!(
        "removed the consumer {name} of {role}; a worker that starts with this name creates it again"
    ))
}

/// `1 message`, `1,500 messages`.
fn messages(count: u64) -> String {
    human::number_of(usize::try_from(count).unwrap_or(usize::MAX), "message")
}

const EXAMPLES: &str = "Examples:
  rolecast kept --seed 10.0.0.1:7400 --secret-file mesh.secret
      shows what waits for which consumer, and the state of the keepers
      (`rolecast send orders TEXT --keep 7d` stores a message, and `rolecast listen orders --kept` takes it)
  rolecast kept orders --json ... | jq .waiting
      how many messages some consumer has not finished
  rolecast kept read orders --from 17 ...
      prints what is stored from that position on; with `send --history`, also what is finished
  rolecast kept last prices shoes ...
      prints the newest message that was sent with --message-key shoes
  rolecast kept dead orders ...
      prints the messages that a consumer has given up, and why; --again retries them
  rolecast kept purge orders --older 1d --where region=eu ...
      removes these messages
  rolecast kept forget orders billing ...
      removes a consumer that is not needed, and would hold messages back

The exit code is 1 if no majority of the keepers works.
For a role that is named like a subcommand, write `rolecast kept -- read`.";
