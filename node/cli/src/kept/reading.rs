//! Prints stored messages: `rolecast kept read`, `last` and `dead`.

use clap::Args;
use rolecast::{Headers, Job, KeptMessage, Node, NodeId, RoleName};
use rolecast_gateway::describe;
use serde_json::{Value, json};

use super::joining::{failure, one_role};
use super::{messages, no_consumer};
use crate::terminal::failure::Failure;
use crate::terminal::headers;
use crate::terminal::human;
use crate::terminal::output::Output;
use crate::terminal::style::{BAD, DIM, NAME};

#[derive(Debug, Args)]
pub(super) struct ReadArgs {
    /// The role or the queue
    #[arg(value_parser = one_role)]
    role: RoleName,
    /// Start at this position
    #[arg(long, value_name = "N", default_value_t = 1)]
    from: u64,
    /// Print at most this many messages
    #[arg(long, value_name = "N")]
    limit: Option<u64>,
    /// Print only the payloads, unchanged, each followed by a newline
    #[arg(long)]
    raw: bool,
}

#[derive(Debug, Args)]
pub(super) struct DeadArgs {
    /// The role or the queue
    #[arg(value_parser = one_role)]
    role: RoleName,
    /// Retry the dead letters with a fresh set of attempts, instead of printing them
    #[arg(long)]
    again: bool,
    /// Select only the dead letters of this consumer
    #[arg(long = "as", value_name = "CONSUMER")]
    consumer: Option<String>,
    /// Select only the message at this position
    #[arg(long, value_name = "N")]
    position: Option<u64>,
}

/// A message as it is printed.
pub(super) struct Line<'a> {
    role: &'a RoleName,
    /// Both are missing from a job that was not kept, which the default consumer's queue may have too.
    position: Option<u64>,
    id: Option<&'a str>,
    key: Option<&'a str>,
    origin: NodeId,
    headers: &'a Headers,
    payload: &'a [u8],
}

impl<'a> Line<'a> {
    pub(super) fn of_job(job: &'a Job, role: &'a RoleName) -> Self {
        Line {
            role,
            position: job.kept().map(|kept| kept.position),
            id: job.kept().map(|kept| kept.id.as_str()),
            key: job.kept().and_then(|kept| kept.key.as_deref()),
            origin: job.origin(),
            headers: job.headers(),
            payload: job.payload(),
        }
    }

    fn of(message: &'a KeptMessage, role: &'a RoleName) -> Self {
        Line {
            role,
            position: Some(message.position),
            id: Some(&message.id),
            key: message.key.as_deref(),
            origin: message.origin,
            headers: message.headers(),
            payload: &message.payload,
        }
    }

    /// Prints it with these further fields, or for people with this remark.
    pub(super) fn print(
        &self,
        mut object: Value,
        remark: &str,
        output: &Output,
    ) -> Result<(), Failure> {
        if output.is_json() {
            object["kind"] = "kept".into();
            object["role"] = self.role.as_str().into();
            object["position"] = self.position.into();
            object["id"] = self.id.into();
            object["key"] = self.key.into();
            object["origin"] = self.origin.to_hex().into();
            object["headers"] = describe::headers(self.headers);
            object["unix_ms"] = human::unix_ms().into();
            describe::add_payload(&mut object, self.payload);
            return output.object(&object);
        }
        let place = self
            .position
            .map_or_else(String::new, |position| format!("@{position}"));
        let id = self.id.filter(|id| *id != format!("{}{place}", self.role));
        let named = [("id", id), ("key", self.key)].into_iter();
        let named = named.filter_map(|(name, text)| Some(format!("{name} {}", human::text(text?))));
        let remarks = Vec::from_iter(named.chain((!remark.is_empty()).then(|| remark.to_owned())));
        let remarks = if remarks.is_empty() {
            String::new()
        } else {
            format!("{DIM}({}){DIM:#} ", remarks.join(", "))
        };
        output.line(format_args!(
            "{DIM}{place:<6}{DIM:#}  {NAME}{}{NAME:#}  {remarks}{}{}",
            self.origin,
            headers::to_text(self.headers),
            human::payload(self.payload)
        ))
    }

    pub(super) fn print_raw(&self, output: &Output) -> Result<(), Failure> {
        if output.is_terminal() {
            output.line(human::payload(self.payload))
        } else {
            output.bytes(&[self.payload, b"\n"].concat())
        }
    }
}

impl ReadArgs {
    pub(super) fn check(&self, output: &Output) -> Result<(), Failure> {
        if self.raw && output.is_json() {
            Err(Failure::usage(
                "--raw prints what is sent as it is, and --json as objects: leave out one of them",
            ))
        } else {
            Ok(())
        }
    }
}

pub(super) async fn read(node: &Node, args: &ReadArgs, output: &Output) -> Result<(), Failure> {
    let role = &args.role;
    let mut stored = node.kept(role).read(args.from);
    for printed in 0..args.limit.unwrap_or(u64::MAX) {
        let Some(message) = stored.next().await.map_err(failure)? else {
            if printed == 0 {
                output.note(format_args!("{role} has no message from @{} on", args.from));
            }
            break;
        };
        let line = Line::of(&message, role);
        if args.raw {
            line.print_raw(output)?;
        } else {
            line.print(times_of("message", &message), &age_of(&message), output)?;
        }
    }
    Ok(())
}

pub(super) async fn last(
    node: &Node,
    role: &RoleName,
    key: &str,
    output: &Output,
) -> Result<(), Failure> {
    let Some(message) = node.kept(role).last(key).await.map_err(failure)? else {
        return Err(Failure::failed(format!(
            "{role} has no message with the key {}: none was sent, or it has expired or was purged",
            human::text(key)
        )));
    };
    if output.is_json() {
        return Line::of(&message, role).print(times_of("message", &message), "", output);
    }
    if output.is_terminal() {
        output.line(human::payload(&message.payload))
    } else {
        output.bytes(&message.payload)
    }
}

pub(super) async fn dead(node: &Node, args: &DeadArgs, output: &Output) -> Result<(), Failure> {
    let role = &args.role;
    // This is a warning, because released scripts expect success.
    if let Some(name) = &args.consumer
        && let Ok(info) = node.kept(role).info().await
        && !info.is_some_and(|info| info.consumers.iter().any(|own| own.name == *name))
    {
        output.warn(no_consumer(role, name));
    }
    if args.again {
        return again(node, args, output).await;
    }
    let mut letters = node.kept(role).dead_from(args.position.unwrap_or(0));
    let mut is_empty = true;
    while let Some(letter) = letters.next().await.map_err(failure)?
        && args
            .position
            .is_none_or(|only| only == letter.message.position)
    {
        if args
            .consumer
            .as_ref()
            .is_some_and(|only| *only != letter.consumer)
        {
            continue;
        }
        is_empty = false;
        let mut details = times_of("dead", &letter.message);
        details["consumer"] = letter.consumer.as_str().into();
        details["attempts"] = letter.attempts.into();
        details["reason"] = letter.reason.as_str().into();
        if let Some(traceback) = &letter.traceback {
            details["traceback"] = traceback.as_str().into();
        }
        Line::of(&letter.message, role).print(details, &age_of(&letter.message), output)?;
        if !output.is_json() {
            output.line(format_args!(
                "        {BAD}given up by {} after attempt {}{BAD:#}: {}",
                human::text(&letter.consumer),
                letter.attempts,
                human::text(&letter.reason)
            ))?;
            for line in letter.traceback.iter().flat_map(|text| text.lines()) {
                output.line(format_args!("          {}", human::text(line)))?;
            }
        }
    }
    if is_empty {
        output.note(format_args!("{role} has no such dead letters"));
    }
    Ok(())
}

async fn again(node: &Node, args: &DeadArgs, output: &Output) -> Result<(), Failure> {
    let role = &args.role;
    let mut again = node.kept(role).again();
    if let Some(consumer) = &args.consumer {
        again = again.consumer(consumer);
    }
    if let Some(position) = args.position {
        again = again.position(position);
    }
    let count = again.await.map_err(failure)?;
    if output.is_json() {
        output.object(&json!({ "event": "retried", "role": role.as_str(), "messages": count }))
    } else {
        output.line(format_args!(
            "{} of {role} will be delivered again",
            messages(count)
        ))
    }
}

fn times_of(event: &str, message: &KeptMessage) -> Value {
    json!({ "event": event, "age_ms": message.age.as_millis(), "left_ms": message.time_left.as_millis() })
}

fn age_of(message: &KeptMessage) -> String {
    format!("{} old", human::age(message.age))
}
