//! `rolecast kept consumer`, `pause`, `resume` and `retry`: what an operator does to a consumer.

use std::ops::Range;
use std::time::Duration;

use clap::{ArgGroup, Args};
use rolecast::{
    ConsumerInfo, DEFAULT_CONSUMER, Filter, Kept, KeptStart, Node, RoleName, Subscribe,
};
use rolecast_usage::units::parse_back_off;
use serde_json::json;

use super::joining::{failure, one_role};
use super::{messages, no_consumer, show_namesake, status};
use crate::terminal::changes::{Setting, note_changes};
use crate::terminal::duration::{parse_duration, parse_since, show_duration};
use crate::terminal::failure::Failure;
use crate::terminal::output::Output;

#[derive(Debug, Args)]
pub(super) struct Named {
    /// The role or the queue
    #[arg(value_parser = one_role)]
    role: Option<RoleName>,
    /// The consumer's name, as given to --as
    #[arg(default_value = DEFAULT_CONSUMER)]
    consumer: String,
}

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES, group = ArgGroup::new("start").requires("role"), group = ArgGroup::new("settings").multiple(true).requires("role"))]
#[expect(clippy::struct_excessive_bools, reason = "they are flags")]
pub(super) struct ConsumerArgs {
    #[command(flatten)]
    named: Named,
    /// Take only messages with this header, and discard the others at once. NAME=PREFIX* matches a prefix. If repeated, all must match
    #[arg(long = "where", value_name = "NAME=VALUE", group = "settings")]
    pub(super) conditions: Vec<String>,
    /// Remove the filter
    #[arg(long, conflicts_with = "conditions", group = "settings")]
    no_where: bool,
    /// Make a message a dead letter after this many failed attempts [initially: 30]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..), group = "settings")]
    attempts: Option<u32>,
    /// The pause between attempts, which doubles from FIRST to LONGEST [initially: 1s..10m]
    #[arg(long, value_name = "FIRST..LONGEST", value_parser = parse_back_off, group = "settings")]
    back_off: Option<Range<Duration>>,
    /// Deliver one message at a time, in the order stored
    #[arg(long, group = "settings")]
    in_order: bool,
    /// Undo --in-order
    #[arg(long, conflicts_with = "in_order", group = "settings")]
    any_order: bool,
    /// How long a worker may be unreachable before its message goes to another worker, from 2s to 1d. It does not limit how long a job may take [initially: 15s]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, group = "settings")]
    lease: Option<Duration>,
    /// Delete the result of a job this long after it is done [initially: when its time to live ends]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, group = "settings")]
    keep_results: Option<Duration>,
    /// Start a new consumer at this position. `rolecast kept rewind` moves an existing one
    #[arg(long, value_name = "N", group = "start")]
    from: Option<u64>,
    /// Start a new consumer at this time: an age such as 2h, or a date such as 2026-03-01 or 2026-03-01T08:00Z
    #[arg(long, value_name = "TIME", group = "start", value_parser = parse_since)]
    since: Option<KeptStart>,
    /// Start a new consumer with the next message that is sent
    #[arg(long, group = "start")]
    new: bool,
}

pub(super) async fn set(
    node: &Node,
    args: &ConsumerArgs,
    filter: &Filter,
    output: &Output,
) -> Result<(), Failure> {
    let Some(role) = &args.named.role else {
        return show_namesake(node, "consumer", output).await;
    };
    let name = &args.named.consumer;
    let kept = node.kept(role);
    let start = args
        .from
        .map(KeptStart::Position)
        .or(args.since)
        .or(args.new.then_some(KeptStart::New));
    let before = find(&kept, name).await?;
    if start.is_some() && before.is_some() {
        output.warn(format_args!("the consumer {name} exists and goes on where it was; `rolecast kept rewind` moves it back"));
    }
    // An empty filter removes the consumer's filter, and `None` leaves it as it is.
    let filter = (args.no_where || !filter.is_empty()).then_some(filter);
    let consumer = with(kept.consumer(name), filter, Subscribe::filter);
    let consumer = with(consumer, start, Subscribe::start_at);
    let consumer = with(consumer, args.attempts, Subscribe::attempts);
    let consumer = with(consumer, args.back_off.clone(), Subscribe::back_off);
    let consumer = with(consumer, args.lease, Subscribe::lease);
    let consumer = with(consumer, args.keep_results, Subscribe::keep_results);
    let consumer = match (args.in_order, args.any_order) {
        (true, _) => consumer.in_order(),
        (_, true) => consumer.in_any_order(),
        _ => consumer,
    };
    consumer.await.map_err(failure)?;
    if let Some(before) = before
        && let Some(after) = find(&kept, name).await?
    {
        note_changes(&settings_of(&before), &settings_of(&after), output);
    }
    status::show(node, Some(role), output).await
}

async fn find(kept: &Kept, name: &str) -> Result<Option<ConsumerInfo>, Failure> {
    let info = kept.info().await.map_err(failure)?;
    let mut consumers = info.into_iter().flat_map(|info| info.consumers);
    Ok(consumers.find(|own| own.name == name))
}

/// The keepers do not report the back-off.
fn settings_of(info: &ConsumerInfo) -> [Setting; 5] {
    let conditions = info
        .filter
        .conditions()
        .map(|(name, value)| format!("{name}={value}"));
    let order = if info.is_in_order {
        "in order"
    } else {
        "any order"
    };
    [
        ("filter", Vec::from_iter(conditions).join(", ")),
        (
            "attempts",
            info.attempts
                .map(|count| count.to_string())
                .unwrap_or_default(),
        ),
        ("order", order.to_owned()),
        ("lease", info.lease.map(show_duration).unwrap_or_default()),
        (
            "time for results",
            info.keep_results.map(show_duration).unwrap_or_default(),
        ),
    ]
}

pub(super) async fn pause(node: &Node, named: &Named, output: &Output) -> Result<(), Failure> {
    let Some(role) = &named.role else {
        return show_namesake(node, "pause", output).await;
    };
    let exists = node
        .kept(role)
        .pause(&named.consumer)
        .await
        .map_err(failure)?;
    report(exists, "paused", role, &named.consumer, output)
}

pub(super) async fn resume(node: &Node, named: &Named, output: &Output) -> Result<(), Failure> {
    let Some(role) = &named.role else {
        return show_namesake(node, "resume", output).await;
    };
    let exists = node
        .kept(role)
        .resume(&named.consumer)
        .await
        .map_err(failure)?;
    report(exists, "resumed", role, &named.consumer, output)
}

pub(super) async fn retry(node: &Node, named: &Named, output: &Output) -> Result<(), Failure> {
    let Some(role) = &named.role else {
        return show_namesake(node, "retry", output).await;
    };
    let name = &named.consumer;
    let count = node.kept(role).retry_now(name).await.map_err(failure)?;
    let count = count.ok_or_else(|| no_consumer(role, name))?;
    if output.is_json() {
        return output.object(&json!({
            "event": "retried", "role": role.as_str(), "consumer": name, "messages": count,
        }));
    }
    output.line(format_args!(
        "ended the back-off of {} for the consumer {name} of {role}",
        messages(count)
    ))?;
    if count == 0 {
        output.note("`rolecast kept dead ROLE --again` retries dead letters");
    }
    Ok(())
}

fn report(
    exists: bool,
    event: &str,
    role: &RoleName,
    name: &str,
    output: &Output,
) -> Result<(), Failure> {
    if !exists {
        return Err(no_consumer(role, name));
    }
    if output.is_json() {
        return output.object(&json!({ "event": event, "role": role.as_str(), "consumer": name }));
    }
    output.line(format_args!("{event} the consumer {name} of {role}"))
}

fn with<T>(
    consumer: Subscribe,
    value: Option<T>,
    set: impl Fn(Subscribe, T) -> Subscribe,
) -> Subscribe {
    value.into_iter().fold(consumer, set)
}

const EXAMPLES: &str = "Examples:
  # Let messages wait for a consumer whose workers are not deployed yet
  rolecast kept consumer orders billing --where region=eu --attempts 10
  # Keep the results of a queue's jobs for an hour
  rolecast kept consumer resize --keep-results 1h

A setting that you leave out stays as it was. A worker that starts later overwrites the settings for which it has flags.
Without arguments, the command shows the role named consumer.";
