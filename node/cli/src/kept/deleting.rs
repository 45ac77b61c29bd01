//! `rolecast kept purge` and `forget`, which say how much unfinished work they take, and from which mesh.

use std::time::Duration;

use clap::Args;
use rolecast::internal::{PurgeExt as _, PurgePlan};
use rolecast::{Filter, KeptError, Node, Purge, RoleName};
use serde_json::json;

use super::joining::{failure, one_role};
use super::{messages, no_consumer};
use crate::terminal::duration::parse_duration;
use crate::terminal::failure::Failure;
use crate::terminal::human;
use crate::terminal::output::Output;

#[derive(Debug, Args)]
pub(super) struct PurgeArgs {
    /// The role or the queue
    #[arg(value_parser = one_role)]
    role: RoleName,
    /// Delete only messages stored at least this long ago, such as 1d
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    older: Option<Duration>,
    /// Delete only messages with this header. NAME=PREFIX* matches a prefix. If repeated, all must match
    #[arg(long = "where", alias = "filter", value_name = "NAME=VALUE")]
    pub(super) conditions: Vec<String>,
    /// Delete only the message at this position. The ticket resize@17 has position 17
    #[arg(long, value_name = "N")]
    position: Option<u64>,
    /// Delete only the results of jobs, and the messages that all consumers have finished
    #[arg(long, conflicts_with = "conditions")]
    finished: bool,
    /// Delete only dead letters, except those that another consumer has not finished
    #[arg(long, conflicts_with = "finished")]
    dead: bool,
    /// Only count what would be deleted
    #[arg(long)]
    pub(super) dry_run: bool,
}

#[derive(Debug, Args)]
pub(super) struct ForgetArgs {
    /// The role
    #[arg(value_parser = one_role)]
    role: RoleName,
    /// The consumer's name, as given to --as. A consumer without a name is called default
    consumer: String,
    /// Only count what the consumer has not finished
    #[arg(long)]
    pub(super) dry_run: bool,
}

impl PurgeArgs {
    fn purge(&self, node: &Node, filter: &Filter) -> Purge {
        let mut purge = node.kept(&self.role).purge().filter(filter);
        if self.finished {
            purge = purge.finished();
        }
        if self.dead {
            purge = purge.dead();
        }
        if let Some(position) = self.position {
            purge = purge.position(position);
        }
        purge.older(self.older.unwrap_or_default())
    }

    fn wants_all_dead_letters(&self) -> bool {
        self.dead && self.older.is_none() && self.position.is_none() && self.conditions.is_empty()
    }
}

pub(super) async fn purge(
    node: &Node,
    mesh: &str,
    args: &PurgeArgs,
    filter: &Filter,
    output: &Output,
) -> Result<(), Failure> {
    let role = &args.role;
    let purge = args.purge(node, filter);
    let plan = purge.plan().await.map_err(failure)?;
    let count = if args.dry_run {
        plan.messages
    } else {
        purge.await.map_err(purge_failure)?
    };
    let (event, verb) = if args.dry_run {
        ("purge-plan", "would purge")
    } else {
        ("purged", "purged")
    };
    if output.is_json() {
        return output.object(&json!({
            "event": event, "role": role.as_str(), "messages": count, "mesh": mesh,
            "unfinished": plan.unfinished, "dead": plan.dead,
            "results": plan.results,
        }));
    }
    output.line(format_args!("{verb} {} of {role}", messages(count)))?;
    let contents = contents_of(plan);
    output.note(format_args!("in the mesh of {mesh}{contents}"));
    if args.wants_all_dead_letters()
        && !args.dry_run
        && let Ok(Some(info)) = node.kept(role).info().await
        && info.dead > 0
    {
        output.note(format_args!(
            "{role} still has {}; a dead letter stays while another consumer waits for it, or its job has a result",
            number_of(info.dead, "dead letter")
        ));
    }
    Ok(())
}

fn purge_failure(error: KeptError) -> Failure {
    match error {
        KeptError::NotSent(_) | KeptError::Invalid { .. } | KeptError::NoKeepers => failure(error),
        // A purge has several steps, and the earlier ones stay done.
        _ => Failure::failed(format!("{}; some messages may be purged", failure(error))),
    }
}

fn contents_of(plan: PurgePlan) -> String {
    format!(
        ": {}, {} and {}",
        number_of(plan.unfinished, "unfinished message"),
        number_of(plan.dead, "dead letter"),
        number_of(plan.results, "result")
    )
}

pub(super) async fn forget(
    node: &Node,
    mesh: &str,
    args: &ForgetArgs,
    output: &Output,
) -> Result<(), Failure> {
    let role = &args.role;
    let name = &args.consumer;
    let kept = node.kept(role);
    let info = kept.info().await.map_err(failure)?;
    let consumers = info.map(|info| info.consumers).unwrap_or_default();
    let own = consumers.iter().find(|own| own.name == *name);
    let exists = if args.dry_run {
        own.is_some()
    } else {
        kept.forget(name).await.map_err(failure)?
    };
    if !exists {
        return Err(no_consumer(role, name));
    }
    let unfinished = own.map_or(0, |own| own.waiting);
    let dead = own.map_or(0, |own| own.dead);
    let (event, verb) = if args.dry_run {
        ("forget-plan", "would remove")
    } else {
        ("forgotten", "removed")
    };
    if output.is_json() {
        return output.object(&json!({
            "event": event, "role": role.as_str(), "consumer": name, "mesh": mesh,
            "unfinished": unfinished, "dead": dead,
        }));
    }
    output.line(format_args!(
        "{verb} the consumer {name} of {role}; a worker that starts with this name creates it again"
    ))?;
    let fate = if consumers.len() == 1 {
        "; without any consumer, the stored messages wait for the next one"
    } else {
        ""
    };
    output.note(format_args!(
        "in the mesh of {mesh}: {} and {}{fate}",
        number_of(unfinished, "unfinished message"),
        number_of(dead, "dead letter")
    ));
    Ok(())
}

pub(super) fn number_of(count: u64, thing: &str) -> String {
    human::number_of(usize::try_from(count).unwrap_or(usize::MAX), thing)
}
