//! `rolecast electors recover`: founds a new group when the majority of the electors is gone for good.

use clap::Args;
use rolecast::{ElectorState, Node, RecoverError};
use serde_json::json;

use crate::terminal::confirm::confirm;
use crate::terminal::failure::Failure;
use crate::terminal::output::Output;

/// What `rolecast electors recover` is told.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct RecoverArgs {
    /// Skip the confirmation prompt
    #[arg(long, short)]
    yes: bool,
    /// Only say which electors answer, and what a recovery risks
    #[arg(long)]
    pub(super) dry_run: bool,
}

const RISK: &str = "recovering risks two owners of one role, if the missing electors still run beyond a partition or start there with their state directories; every role is granted again, and ordered messages that no holder has taken are lost";

/// States the risk, asks a person for confirmation, and has the electors in reach found a group.
pub(crate) async fn run(
    args: &RecoverArgs,
    node: &Node,
    mesh: &str,
    output: &Output,
) -> Result<(), Failure> {
    let failed = |error: RecoverError| Failure::failed(error.to_string());
    let electors = node.electors().await;
    if electors
        .iter()
        .any(|elector| elector.state == ElectorState::Leads)
    {
        return Err(failed(RecoverError::NotNeeded));
    }
    output.warn(RISK);
    output.note(format_args!("this is the mesh of {mesh}"));
    if args.dry_run {
        let answering = electors.iter().filter(|elector| elector.seats > 0);
        return show_plan(
            &Vec::from_iter(answering.map(|elector| elector.seat)),
            mesh,
            output,
        );
    }
    if !args.yes {
        confirm(
            "Are the missing electors gone for good? Type yes to recover.",
            output,
        )
        .await?;
    }
    let seats = node.recover_electors().await.map_err(failed)?;
    if output.is_json() {
        return output.object(&json!({ "event": "recovered", "seats": seats, "mesh": mesh }));
    }
    let seats: Vec<String> = seats.iter().map(u8::to_string).collect();
    output.line(format_args!(
        "a new group works with {} {}; it grows to its full size once all seats are taken",
        if seats.len() == 1 { "seat" } else { "seats" },
        seats.join(", ")
    ))
}

fn show_plan(seats: &[u8], mesh: &str, output: &Output) -> Result<(), Failure> {
    if output.is_json() {
        return output.object(&json!({ "event": "recovery-plan", "seats": seats, "mesh": mesh }));
    }
    let seats = Vec::from_iter(seats.iter().map(u8::to_string)).join(", ");
    output.line(format_args!("nothing was changed; the electors in these seats answer, and would form a new group: {seats}"))
}

const EXAMPLES: &str = "Example:
  # Form a new group from the remaining electors
  rolecast electors recover --seed 10.0.0.1:7400 --secret-file mesh.secret

You can start the missing electors before or afterwards.
Electors need this only if most of their state directories are permanently lost.
Check that first: electors that are only cut off keep granting roles, so a role could get two owners.
Recovery grants every role again, and loses the ordered messages that no holder has received.
If the electors have a quorum, the command changes nothing and exits with code 1.";
