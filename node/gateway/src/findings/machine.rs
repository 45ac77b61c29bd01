//! The rules for what only a node itself knows: its address, its files, its links and its programs.

use std::io::ErrorKind;
use std::net::{IpAddr, UdpSocket};

use rolecast_usage::shell::{operands, word};
use serde_json::Value;

use super::members::{id, is_node, names};
use super::{Finding, StartVerdict, Survey};

/// What a node knows of itself. A command that has just joined knows none of it.
#[derive(Debug, Default)]
pub(super) struct Machine {
    /// Whether it has seeds, and sees no other node.
    pub(super) is_alone: bool,
    /// The address that it advertises, if the machine had that one and has lost it.
    pub(super) lost_address: Option<IpAddr>,
    /// Why it does not use what its files hold.
    pub(super) refusals: Vec<String>,
    pub(super) start: StartVerdict,
    /// As `rolecast programs --json` shows them. Those of other machines have a `host`.
    pub(super) programs: Vec<Value>,
    /// Whether it has run long enough to have dialled every node.
    pub(super) has_dialled: bool,
    /// Whether it has lately refused HTTP clients for lack of room.
    pub(super) has_refused_clients: bool,
}

pub(super) fn alone(survey: &Survey) -> Vec<Finding> {
    let problem = "This node reaches no other node.";
    let remedy = "Check whether its seeds run, and whether UDP passes between the machines. A machine that runs alone needs no seeds.";
    let finding = || Finding::critical("alone", problem.to_owned(), remedy);
    Vec::from_iter(survey.machine.is_alone.then(finding))
}

pub(super) fn lost_address(survey: &Survey) -> Vec<Finding> {
    let describe = |ip| {
        let problem = format!("This node advertises the address {ip}, which its machine has lost.");
        let remedy = "Give the machine that address again, or restart the node and update the others' `seeds`.";
        Finding::critical("address", problem, remedy)
    };
    Vec::from_iter(survey.machine.lost_address.map(describe))
}

pub(super) fn refused_files(survey: &Survey) -> Vec<Finding> {
    if let StartVerdict::Fails(why) = &survey.machine.start
        && survey.machine.refusals.is_empty()
    {
        let problem = format!("This node could not start again ({why}).");
        let remedy =
            "Do not restart the node until its usual command line passes with `--check` added.";
        return vec![Finding::warning("refused-file", problem, remedy)];
    }
    let describe = |why| {
        let problem =
            format!("This node has refused a changed file ({why}), and goes on with what it had.");
        let remedy = "Repair the file, and reload. Until then, do not restart the node.";
        Finding::warning("refused-file", problem, remedy)
    };
    survey.machine.refusals.iter().map(describe).collect()
}

pub(super) fn refused_clients(survey: &Survey) -> Vec<Finding> {
    let problem = "This node has refused HTTP clients in the last minute, because too many connections or calls were open.";
    let remedy = "Raise its hard limit of open files, spread the clients over more nodes, or look for one that leaks connections.";
    let finding = || Finding::critical("limit", problem.to_owned(), remedy).about("connections");
    Vec::from_iter(survey.machine.has_refused_clients.then(finding))
}

pub(super) fn cut_links(survey: &Survey) -> Vec<Finding> {
    let nodes = survey.members.iter().filter(|member| is_node(member));
    let relayed = nodes.filter(|member| member.link == "via" && member.state == "alive");
    let relayed = Vec::from_iter(relayed.map(id));
    if relayed.is_empty() || !survey.machine.has_dialled {
        return Vec::new();
    }
    let problem = format!(
        "This node reaches {} only through other nodes.",
        names(survey, &relayed)
    );
    let remedy = "Check whether UDP passes between the two machines, in both directions, and whether each node's `advertise` is right.";
    vec![Finding::warning("cut-link", problem, remedy).at(relayed)]
}

pub(super) fn failing_programs(survey: &Survey) -> Vec<Finding> {
    let describe = |program: &Value| {
        let name = program["program"].as_str().unwrap_or_default();
        let reason = program["last_exit"]["reason"]
            .as_str()
            .map(|reason| format!(": {reason}"));
        let problem = format!(
            "The program {name}{} keeps failing{}.",
            on_host(program),
            reason.unwrap_or_default()
        );
        let operand = operands(&[name]);
        let remedy = format!(
            "On its machine, read its output with `rolecast logs {operand}`. If its version is new, run `rolecast revert {operand}` there."
        );
        Finding::critical("program-failing", problem, remedy).about(name)
    };
    let programs = survey.machine.programs.iter();
    programs
        .filter(|program| program["state"] == "failing")
        .map(describe)
        .collect()
}

/// While another program of its machine is starting, a wait may be only that of an ordered start.
pub(super) fn waiting_programs(survey: &Survey) -> Vec<Finding> {
    let programs = &survey.machine.programs;
    let is_stuck = |program: &&Value| {
        let is_under_way = |other: &Value| {
            other["host"] == program["host"]
                && matches!(other["state"].as_str(), Some("starting" | "replacing"))
        };
        program["state"] == "waiting" && !programs.iter().any(is_under_way)
    };
    let describe = |program: &Value| {
        let name = program["program"].as_str().unwrap_or_default();
        let problem = format!(
            "The program {name}{} does not start, because a program in its `after` is not ready.",
            on_host(program)
        );
        let remedy = match program["host"].as_str().map(word) {
            Some(host) => format!(
                "Start or repair that one; `rolecast programs --on {host}` shows the state of each."
            ),
            None => {
                "Start or repair that one; `rolecast programs` shows the state of each.".to_owned()
            }
        };
        Finding::critical("program-waiting", problem, remedy).about(name)
    };
    programs.iter().filter(is_stuck).map(describe).collect()
}

pub(super) fn unsaved_programs(survey: &Survey) -> Vec<Finding> {
    let describe = |program: &Value| {
        let why = program["disk_problem"].as_str()?;
        let name = program["program"].as_str().unwrap_or_default();
        let problem = format!(
            "The program {name}{} has a problem with its disk: {why}.",
            on_host(program)
        );
        let remedy = "Free space on that disk, or look for a fault in the kernel's log.";
        Some(Finding::warning("program-disk", problem, remedy).about(name))
    };
    let programs = survey.machine.programs.iter();
    programs.filter_map(describe).collect()
}

fn on_host(program: &Value) -> String {
    let host = program["host"].as_str().map(|host| format!(" on {host}"));
    host.unwrap_or_default()
}

/// Whether no interface of this machine has the address. Any other error, such as a lack of descriptors, says nothing about that.
pub(super) fn is_foreign(ip: IpAddr) -> bool {
    UdpSocket::bind((ip, 0)).is_err_and(|error| error.kind() == ErrorKind::AddrNotAvailable)
}
