//! `rolecast kept rewind`: delivers stored messages to a consumer again.

use clap::{ArgGroup, Args};
use rolecast::{KeptStart, Node, RoleName};
use serde_json::json;

use super::joining::{failure, one_role};
use super::{messages, no_consumer, show_namesake};
use crate::terminal::duration::parse_since;
use crate::terminal::failure::Failure;
use crate::terminal::output::Output;

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES, group = ArgGroup::new("start").requires("role"))]
pub(super) struct RewindArgs {
    /// The role
    #[arg(value_parser = one_role, requires_all = ["consumer", "start"])]
    pub(super) role: Option<RoleName>,
    /// The consumer's name, as given to --as. A consumer without a name is called default
    consumer: Option<String>,
    /// Go back to this position. 1 means all stored messages
    #[arg(long, value_name = "N", group = "start")]
    from: Option<u64>,
    /// Go back to this time: an age such as 2h, or a date such as 2026-03-01 or 2026-03-01T08:00Z
    #[arg(long, value_name = "TIME", group = "start", value_parser = parse_since)]
    since: Option<KeptStart>,
}

pub(super) async fn run(node: &Node, args: &RewindArgs, output: &Output) -> Result<(), Failure> {
    let from = args.from.map(KeptStart::Position);
    let start = from.or(args.since);
    let (Some(role), Some(name), Some(start)) = (&args.role, &args.consumer, start) else {
        return show_namesake(node, "rewind", output).await;
    };
    let count = node.kept(role).rewind(name, start).await.map_err(failure)?;
    let count = count.ok_or_else(|| no_consumer(role, name))?;
    if output.is_json() {
        return output.object(&json!({
            "event": "rewound", "role": role.as_str(), "consumer": name, "messages": count,
        }));
    }
    output.line(format_args!(
        "{} of {role} will be delivered to {name} again",
        messages(count)
    ))?;
    if count == 0 {
        output.note("finished messages are evicted when the store needs their room, unless they were sent with --history");
    }
    Ok(())
}

const EXAMPLES: &str = "Examples:
  # Deliver the messages from position 17 again
  rolecast kept rewind orders billing --from 17
  # Deliver the messages of the last two hours again
  rolecast kept rewind orders billing --since 2h

Only messages that are still stored can be delivered again: `rolecast kept read` lists them.
Finished messages are evicted when the store needs their room, unless they were sent with --history.
The consumer's dead letters from that point on are retried too. Its workers can keep running.
Without arguments, the command shows the role named rewind.";
