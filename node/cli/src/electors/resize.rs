//! `rolecast electors resize`: changes the number of electors and keepers while the mesh keeps working.

use std::time::Duration;

use clap::Args;
use rolecast::{Node, ResizeError, ResizeStep, Resized};
use rolecast_gateway::describe;
use serde_json::json;
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::terminal::failure::Failure;
use crate::terminal::human;
use crate::terminal::output::Output;

/// The progress of one step is printed at most this often.
const PRINTED_EVERY: Duration = Duration::from_secs(2);

/// What `rolecast electors resize` is told.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct ResizeArgs {
    /// The new number of seats: 1, 3, 5 or 7
    seats: u8,
}

pub(crate) async fn run(args: &ResizeArgs, node: &Node, output: &Output) -> Result<(), Failure> {
    let (sender, mut steps) = mpsc::unbounded_channel();
    let resize = node.resize_electors(args.seats);
    // The receiver is dropped early only if the output has failed.
    let resize = resize.on_progress(move |step| drop(sender.send(step.clone())));
    let show_steps = async {
        let mut shown: Option<(ResizeStep, Instant)> = None;
        while let Some(step) = steps.recv().await {
            let is_recent = shown.as_ref().is_some_and(|(last, at)| {
                name_and_seat(last) == name_and_seat(&step) && at.elapsed() < PRINTED_EVERY
            });
            if !is_recent {
                show_step(&step, output)?;
                shown = Some((step, Instant::now()));
            }
        }
        Ok(())
    };
    // An output that fails must not cancel the resize, so its error is reported only afterwards.
    let (resized, shown) = tokio::join!(resize.into_future(), show_steps);
    let resized = resized.map_err(|error| match error {
        ResizeError::Invalid { .. } => Failure::usage(error.to_string()),
        _ => Failure::failed(human::text(&error.to_string())),
    })?;
    shown.and_then(|()| show(&resized, output))
}

fn name_and_seat(step: &ResizeStep) -> (&'static str, Option<u8>) {
    match step {
        ResizeStep::Copying { seat, .. } => ("copying", Some(*seat)),
        ResizeStep::Electors => ("electors", None),
        _ => ("keepers", None),
    }
}

fn show_step(step: &ResizeStep, output: &Output) -> Result<(), Failure> {
    if !output.is_json() {
        output.note(step);
        return Ok(());
    }
    let (name, seat) = name_and_seat(step);
    let missing = match step {
        ResizeStep::Copying { missing, .. } => Some(missing),
        _ => None,
    };
    output.object(&json!({ "event": "resizing", "step": name, "seat": seat, "missing": missing }))
}

fn show(resized: &Resized, output: &Output) -> Result<(), Failure> {
    if output.is_json() {
        return output.object(&describe::resized(resized));
    }
    let seats = usize::from(resized.seats);
    let mut what = human::number_of(seats, "elector");
    if resized.has_store {
        what = format!("{what} and {}", human::number_of(seats, "keeper"));
    }
    output.line(format_args!("the mesh has {what}"))?;
    if resized.before != resized.seats {
        output.note(format_args!(
            "put the new number into `--elector` of each node; that needs no restart, but a node with a new disk knows only that flag"
        ));
    }
    for node in &resized.removed {
        output.line(format_args!("node {node} has no seat, and can be stopped"))?;
    }
    Ok(())
}

const EXAMPLES: &str = "Examples:
  # Grow from three machines to five: start the new ones, and then resize
  rolecast node --config node.toml --elector 4/5 --state-dir state
  rolecast node --config node.toml --elector 5/5 --state-dir state
  rolecast electors resize 5
  # Shrink to three, and then stop the nodes in seats 4 and 5
  rolecast electors resize 3

Locks stay with their owners, and kept messages keep flowing.
Every seat up to the new number needs a running node with a state directory. A new keeper copies the store before it gets a vote.
The nodes remember the new number, so their configuration may keep the former one until a disk is replaced.
If the command is interrupted, run it again.";
