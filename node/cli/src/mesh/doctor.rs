//! `rolecast doctor`: what is wrong in the mesh, and what to do about it.

use std::time::Duration;

use clap::Args;
use rolecast::{LinkState, MemberInfo};
use rolecast_gateway::findings::{Finding, Severity, examine};
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::mesh::session::{OnInterrupt, with_node};
use crate::mesh::view::{View, find_mesh};
use crate::settings::node_options::{NodeOptions, Part};
use crate::terminal::duration::parse_duration;
use crate::terminal::failure::Failure;
use crate::terminal::human;
use crate::terminal::output::Output;
use crate::terminal::style::{BAD, DIM, WARNING};

/// A member that this command has not reached after so long is unreachable.
const LINK_PATIENCE: Duration = Duration::from_secs(2);
/// The findings that rest on a late answer. A process that has just joined may have no route yet, so it looks again.
const SILENCES: [&str; 5] = [
    "no-elector-leader",
    "no-keeper-leader",
    "elector-down",
    "keeper-down",
    "no-dispatcher",
];
const LOOKS_MAX: usize = 3;
const LOOK_INTERVAL: Duration = Duration::from_millis(500);

/// What `rolecast doctor` is told.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct DoctorArgs {
    /// How long to wait for a node to answer
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = parse_duration)]
    wait: Duration,
    #[command(flatten)]
    node: NodeOptions,
}

/// Shows the findings, and fails if there is any.
pub(crate) fn run(args: &DoctorArgs, output: &Output) -> Result<(), Failure> {
    let settings = args.node.settings(Part::Visitor("doctor"), output)?;
    let seeds = settings.seeds.clone();
    with_node(
        settings,
        OnInterrupt::Incomplete,
        output,
        async |node, _| {
            let mut view = View::of(node);
            find_mesh(&mut view, &seeds, args.wait).await?;
            let is_linked = |member: &MemberInfo| member.link != LinkState::Down;
            let deadline = Instant::now() + LINK_PATIENCE;
            (view.settle(deadline, |members| members.iter().all(is_linked))).await;
            let mut findings = examine(node).await;
            for _ in 1..LOOKS_MAX {
                if findings
                    .iter()
                    .any(|finding| SILENCES.contains(&finding.kind))
                {
                    sleep(LOOK_INTERVAL).await;
                    findings = examine(node).await;
                }
            }
            for finding in &findings {
                show(finding, output)?;
            }
            match findings.iter().map(|finding| finding.stands_for).sum() {
                0 if output.is_json() => Ok(()),
                0 => {
                    // Nobody remembers nodes that are gone, so the reader has to check these numbers.
                    let is_node =
                        |member: &&MemberInfo| member.daemon.is_none() && member.id != node.id();
                    let nodes = node.members().await.iter().filter(is_node).count();
                    output.line(format_args!(
                        "nothing is wrong among the {}, {} and {} that can be seen from here",
                        human::number_of(nodes, "node"),
                        human::number_of(node.electors().await.len(), "elector"),
                        human::number_of(node.keepers().await.len(), "keeper")
                    ))
                }
                count => Err(Failure::failed(format!(
                    "found {}",
                    human::number_of(count, "problem")
                ))),
            }
        },
    )
}

fn show(finding: &Finding, output: &Output) -> Result<(), Failure> {
    if output.is_json() {
        let mut object = json!(finding);
        object["event"] = json!("finding");
        return output.object(&object);
    }
    let (style, severity) = match finding.severity {
        Severity::Critical => (BAD, "critical"),
        Severity::Warning => (WARNING, "warning"),
    };
    output.line(format_args!(
        "{style}{severity:<8}{style:#}  {}\n          {DIM}{}{DIM:#}",
        human::text(&finding.problem),
        human::text(finding.remedy)
    ))
}

const EXAMPLES: &str = "Examples:
  # Check the electors, keepers, disks, clocks, versions, secrets, certificates,
  # members, queues and holders
  rolecast doctor
  # Print only what is critical
  rolecast doctor --json | jq -r 'select(.severity == \"critical\") | .problem'

Exit code 1 means that something is wrong.
The examples need a mesh: run `rolecast dev`, or pass --seed and --secret-file.";
