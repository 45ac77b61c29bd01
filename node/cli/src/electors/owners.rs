//! `rolecast owners`: who owns which unique role.

use std::time::Duration;

use clap::Args;
use rolecast::OwnerInfo;
use rolecast_gateway::describe;

use crate::electors::find;
use crate::mesh::session::visit;
use crate::settings::node_options::{NodeOptions, Part};
use crate::terminal::duration::parse_duration;
use crate::terminal::failure::Failure;
use crate::terminal::human;
use crate::terminal::output::Output;
use crate::terminal::style::{DIM, NAME};
use crate::terminal::table::{Cell, Table};

/// What `rolecast owners` is told.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct OwnersArgs {
    /// How long to wait for an elector to answer
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = parse_duration)]
    wait: Duration,
    #[command(flatten)]
    node: NodeOptions,
}

/// Shows the owners.
pub(crate) fn run(args: &OwnersArgs, output: &Output) -> Result<(), Failure> {
    let settings = args.node.settings(Part::Visitor("owners"), output)?;
    visit(settings, output, async |node, seeds| {
        find(node, seeds, args.wait).await?;
        let owners = node.owners().await;
        let owners = owners.map_err(|error| Failure::failed(error.to_string()))?;
        if output.is_json() {
            let mut events = owners.iter().map(describe::owner);
            return events.try_for_each(|event| output.object(&event));
        }
        output.text(&render(&owners))
    })
}

fn render(owners: &[OwnerInfo]) -> String {
    if owners.is_empty() {
        return format!("{DIM}no unique role has an owner{DIM:#}\n");
    }
    let mut table = Table::with_heads(["role", "owner", "fence", "held for", "waiting"]);
    for owner in owners {
        table.row(vec![
            Cell::styled(owner.role.to_string(), NAME),
            Cell::styled(owner.node.to_string(), NAME),
            Cell::plain(owner.fence.to_string()),
            Cell::plain(human::age(owner.age)).right(),
            Cell::plain(owner.waiting.to_string()).right(),
        ]);
    }
    table.render()
}

const EXAMPLES: &str = "Examples:
  # List each unique role with its owner, fencing token and waiting nodes
  rolecast owners
  # Print the owner of one role
  rolecast owners --json | jq -r 'select(.role == \"cron\") | .node'

The examples need a mesh: run `rolecast dev`, or pass --seed and --secret-file.

`rolecast lock` and `rolecast listen --unique` own roles. `rolecast members` shows where a node runs.";
