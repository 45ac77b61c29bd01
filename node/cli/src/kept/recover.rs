//! `rolecast kept recover`: makes a stopped or restored store go on from its best copy.

use std::time::Duration;

use clap::Args;
use rolecast::{Node, StoreRecovery};
use rolecast_gateway::describe;

use super::joining::failure;
use super::messages;
use crate::terminal::confirm::{can_ask, confirm};
use crate::terminal::failure::Failure;
use crate::terminal::human;
use crate::terminal::output::Output;

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct RecoverArgs {
    /// Only report what would be kept and what may be lost
    #[arg(long)]
    pub(super) dry_run: bool,
    /// Skip the confirmation prompt. A script needs this to recover a store that works
    #[arg(long, short)]
    yes: bool,
}

/// Says what may be lost, asks a person for confirmation, and recovers.
pub(super) async fn run(
    node: &Node,
    mesh: &str,
    args: &RecoverArgs,
    output: &Output,
) -> Result<(), Failure> {
    let plan = node.plan_store_recovery().await.map_err(failure)?;
    output.note(format_args!("this is the mesh of {mesh}"));
    if args.dry_run {
        return show(&plan, true, output);
    }
    if !args.yes {
        let is_needed = plan.was_stopped || plan.unreadable > 0;
        if !is_needed && !can_ask(output) {
            return Err(Failure::failed(
                "the store works and every message is intact, so nothing was changed; if it was restored from a copy of its files, add --yes, so that no position or ticket is used twice",
            ));
        }
        let question = format!(
            "Recovering keeps {}.\nType yes to recover.",
            consequences(&plan)
        );
        confirm(&question, output).await?;
    }
    show(&node.recover_store().await.map_err(failure)?, false, output)
}

fn show(recovery: &StoreRecovery, is_plan: bool, output: &Output) -> Result<(), Failure> {
    let (event, verb) = if is_plan {
        (
            "recovery-plan",
            "nothing was changed; recovering would keep",
        )
    } else {
        ("recovered", "the store goes on with")
    };
    let sentence = format!("{verb} {}", consequences(recovery));
    if !output.is_json() {
        return output.line(sentence);
    }
    let mut object = describe::store_recovery(recovery, is_plan);
    object["event"] = event.into();
    object["message"] = sentence.into();
    output.object(&object)
}

/// What is kept, and what may be lost.
fn consequences(recovery: &StoreRecovery) -> String {
    let StoreRecovery {
        seat, unreadable, ..
    } = *recovery;
    let mut losses = Vec::new();
    if recovery.lost_since.is_some_and(|age| age > NEVER) {
        losses.push("that copy has no entry at all, so everything is lost".to_owned());
    } else if let Some(age) = recovery.lost_since {
        losses.push(format!(
            "that copy was last written {} ago: what was confirmed since then may be lost, and what was finished since then is delivered again",
            human::age(age)
        ));
    }
    if recovery.has_gaps {
        losses.push("parts of its log are damaged: their messages are lost, and finished ones may be delivered again".to_owned());
    }
    match (unreadable, recovery.was_stopped) {
        (0, _) => {}
        (_, true) => losses.push(format!(
            "it has no intact copy of {}, which may be lost",
            messages(unreadable)
        )),
        (_, false) => losses.push(format!(
            "{} without any intact copy: lost",
            messages(unreadable)
        )),
    }
    if losses.is_empty() && recovery.was_stopped {
        losses.push("nothing that was confirmed is lost".to_owned());
    }
    if !recovery.was_stopped {
        losses.push("positions jump ahead so that none is used twice, and running workers recreate their consumers, as a store needs after a restore".to_owned());
    }
    format!(
        "the copy of seat {seat}, which has {}; {}",
        messages(recovery.messages),
        losses.join("; ")
    )
}

/// A copy without entries counts as written in 1970.
const NEVER: Duration = Duration::from_secs(50 * 365 * 86_400);

const EXAMPLES: &str = "Examples:
  # Show which copy would be kept, and what may be lost
  rolecast kept recover --dry-run --config node.toml
  # Recover from that copy; only on a terminal does it ask for confirmation
  rolecast kept recover --config node.toml

Run this after every restore from a backup, and when `rolecast kept` asks for it. One lost disk of three is refilled automatically.
First put back every directory that still exists, and start every keeper, with an empty directory if necessary.
A single keeper that was restored from a copy of its files works at once, but reuses positions and tickets until it is recovered.
If the store works and every message is intact, a script must pass --yes. Otherwise the command changes nothing and exits with code 1.";
