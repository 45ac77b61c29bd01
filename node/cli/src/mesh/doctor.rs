//! `rolecast doctor`: what is wrong in the mesh, and what to do about it.

use std::time::Duration;

use clap::Args;
use futures_util::future::join_all;
use rolecast::{LinkState, MemberInfo, Node};
use rolecast_gateway::findings::Examiner;
use rolecast_host::control::{self, Request};
use rolecast_host::{HOST_ROLE, Remote};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use tokio::time::{Instant, sleep, timeout};

use crate::mesh::session::{in_runtime, visit};
use crate::mesh::view::{View, find_mesh};
use crate::settings::node_options::{NodeOptions, Part};
use crate::settings::trust::Trust;
use crate::terminal::duration::parse_duration;
use crate::terminal::failure::Failure;
use crate::terminal::human;
use crate::terminal::output::Output;
use crate::terminal::style::{BAD, DIM, WARNING};

/// A member that this command has not reached after so long is unreachable.
const LINK_PATIENCE: Duration = Duration::from_secs(2);
/// The findings that rest on a late answer. A process that has just joined may have no route yet, so it looks again.
const SILENCES: [&str; 6] = [
    "no-elector-leader",
    "no-keeper-leader",
    "elector-down",
    "keeper-down",
    "disk-hangs",
    "no-dispatcher",
];
const PROGRAMS_WITHIN: Duration = Duration::from_secs(2);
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

/// What this command reads of the gateway's report, which a daemon sends as JSON.
#[derive(Deserialize)]
struct Report {
    findings: Vec<Finding>,
    nodes: usize,
    electors: usize,
    keepers: usize,
}

#[derive(Deserialize, Serialize)]
struct Finding {
    kind: String,
    severity: String,
    problem: String,
    remedy: String,
    stands_for: usize,
    #[serde(flatten)]
    rest: Map<String, Value>,
}

/// Shows the findings, and fails if there is any.
pub(crate) fn run(args: &DoctorArgs, output: &Output) -> Result<(), Failure> {
    let settings = args.node.settings(Part::Visitor("doctor"), output)?;
    // The daemon has its routes already, remembers who is gone, and knows its machine.
    if let Trust::Daemon(socket) = &settings.trust {
        let report =
            in_runtime(async { control::findings(socket).await.map_err(Failure::failed) })?;
        return show(&report, &args.node, output);
    }
    visit(settings, output, async |node, seeds| {
        let mut view = View::of(node);
        find_mesh(&mut view, seeds, args.wait).await?;
        let is_linked = |member: &MemberInfo| member.link != LinkState::Down;
        let deadline = Instant::now() + LINK_PATIENCE;
        (view.settle(deadline, |members| members.iter().all(is_linked))).await;
        show(&examine(node).await, &args.node, output)
    })
}

/// Examines the mesh, with the programs of all its daemons.
pub(crate) async fn report_of(examiner: &Examiner, node: &Node) -> Value {
    json!(examiner.examine(programs_elsewhere(node)).await)
}

/// The programs of the other daemons that answer. A silent one is a finding of its own.
async fn programs_elsewhere(node: &Node) -> Vec<Value> {
    let ask = async |daemon: MemberInfo| {
        let remote = Remote::new(node, daemon.id);
        let answer = timeout(PROGRAMS_WITHIN, remote.ask(&Request::Programs, None)).await;
        let Ok(Ok(programs)) = answer else {
            return Vec::new();
        };
        let with_host = |status| {
            let mut program = json!(status);
            program["host"] = json!(daemon.addr.ip());
            program
        };
        programs.into_iter().map(with_host).collect()
    };
    let members = node.members().await.into_iter();
    let daemons = members.filter(|member| member.holds(HOST_ROLE) && member.id != node.id());
    join_all(daemons.map(ask)).await.concat()
}

/// Examines the mesh from this command's own node.
async fn examine(node: &Node) -> Report {
    let examiner = Examiner::visiting(node);
    let mut looks = 1;
    loop {
        let report = serde_json::from_value(report_of(&examiner, node).await);
        let report: Report = report.expect("the gateway's report has every field of `Report`");
        let is_silence = |finding: &Finding| SILENCES.contains(&finding.kind.as_str());
        if looks == LOOKS_MAX || !report.findings.iter().any(is_silence) {
            return report;
        }
        looks += 1;
        sleep(LOOK_INTERVAL).await;
    }
}

fn show(report: &Report, options: &NodeOptions, output: &Output) -> Result<(), Failure> {
    for finding in &report.findings {
        show_finding(finding, output)?;
    }
    let has_command = |finding: &Finding| finding.remedy.contains("`rolecast ");
    if options.names_mesh() && report.findings.iter().any(has_command) {
        output.note("to reach this mesh, those commands need the flags that you gave to `doctor`");
    }
    match report
        .findings
        .iter()
        .map(|finding| finding.stands_for)
        .sum()
    {
        0 if output.is_json() => Ok(()),
        // A node that is gone may be missed by nobody, so the reader has to check these numbers.
        0 => output.line(format_args!(
            "nothing is wrong among the {}, {} and {} that can be seen from here",
            human::number_of(report.nodes, "node"),
            human::number_of(report.electors, "elector"),
            human::number_of(report.keepers, "keeper")
        )),
        count => Err(Failure::failed(format!(
            "found {}",
            human::number_of(count, "problem")
        ))),
    }
}

fn show_finding(finding: &Finding, output: &Output) -> Result<(), Failure> {
    if output.is_json() {
        let mut object = json!(finding);
        object["event"] = json!("finding");
        return output.object(&object);
    }
    let severity = &finding.severity;
    let style = if severity == "critical" { BAD } else { WARNING };
    output.line(format_args!(
        "{style}{severity:<8}{style:#}  {}\n          {DIM}{}{DIM:#}",
        human::text(&finding.problem),
        human::text(&finding.remedy)
    ))
}

const EXAMPLES: &str = "Examples:
  # Check the electors, keepers, disks, clocks, versions, secrets, certificates,
  # members, addresses, packet loss, limits, queues, holders and programs
  rolecast doctor
  # Print only what is critical
  rolecast doctor --json | jq -r 'select(.severity == \"critical\") | .problem'

Exit code 1 means that something is wrong.
The examples need a mesh: run `rolecast dev`, or pass --seed and --secret-file.";
