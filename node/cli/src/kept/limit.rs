//! `rolecast kept limit`: sets or lifts the limit of one role.

use clap::Args;
use rolecast::{Node, RoleName};
use rolecast_usage::units::parse_bytes;
use serde_json::json;

use super::joining::{failure, one_role};
use super::show_namesake;
use crate::terminal::failure::Failure;
use crate::terminal::human::size;
use crate::terminal::output::Output;

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct LimitArgs {
    /// The role or the queue
    #[arg(value_parser = one_role, requires = "size")]
    role: Option<RoleName>,
    /// The limit, such as 500M or 1G, or `none` to lift it
    #[arg(value_parser = parse_limit)]
    size: Option<Limit>,
}

/// A number of bytes, or no limit.
#[derive(Clone, Copy, Debug)]
struct Limit(Option<u64>);

pub(super) async fn run(node: &Node, args: &LimitArgs, output: &Output) -> Result<(), Failure> {
    let (Some(role), Some(Limit(bytes_max))) = (&args.role, args.size) else {
        return show_namesake(node, "limit", output).await;
    };
    let kept = node.kept(role);
    // A failure to read the former limit is ignored: if a right is missing, the change reports that more clearly.
    let info = kept.info().await;
    kept.limit(bytes_max).await.map_err(failure)?;
    let former = info.ok().flatten().and_then(|info| info.bytes_max);
    if output.is_json() {
        return output.object(&json!({
            "event": "limit", "role": role.as_str(), "bytes_max": bytes_max, "former_bytes_max": former,
        }));
    }
    if let Some(former) = former.filter(|former| Some(*former) != bytes_max) {
        output.note(format_args!("the limit was {}", size(former)));
    }
    match bytes_max {
        Some(bytes_max) => output.line(format_args!(
            "{role} refuses new messages while it has {} or more",
            size(bytes_max)
        )),
        None => output.line(format_args!("{role} has no limit of its own")),
    }
}

fn parse_limit(text: &str) -> Result<Limit, String> {
    if text == "none" {
        return Ok(Limit(None));
    }
    let bytes = parse_bytes(text).map_err(|why| format!("{why}; `none` lifts the limit"))?;
    Ok(Limit(Some(bytes)))
}

const EXAMPLES: &str = "Examples:
  # Refuse new messages to logs while it has 1 GiB; other roles are not affected
  rolecast kept limit logs 1G
  # Show its size and its limit
  rolecast kept logs
  # Lift the limit
  rolecast kept limit logs none

A limit deletes nothing. Sends succeed again when messages are consumed, expire or are purged.
A restricted process cannot set a limit.
Without arguments, the command shows the role named limit.";
