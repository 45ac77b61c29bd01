//! What is wrong in a mesh, in words and with a remedy: for `rolecast doctor`, the live page and the strict readiness check.
//!
//! [`examine`] asks the mesh, and the rules are pure functions of the answers.
//! Their thresholds are those of the alert rules in `contrib`, where those have one.

mod members;
mod seats;
mod work;

use std::time::Duration;

use futures_util::future::join_all;
use rolecast::{KeeperInfo, Node, NodeId};
use schemars::JsonSchema;
use serde::Serialize;
use tokio::time::{sleep, timeout};

use crate::describe::jobs::Queue;
use crate::describe::kept::{Keeper, KeptRole};
use crate::describe::mesh::{Elector, Member};
use crate::describe::values::Hex;

/// More findings of one kind become one, with their count.
const PER_KIND_MAX: usize = 4;
/// A keeper is behind if it does not reach, within this time, what the leader had before.
const CATCHES_UP_WITHIN: Duration = Duration::from_millis(500);
/// How long the leading keeper may take to list its roles.
const ROLES_WITHIN: Duration = Duration::from_secs(3);

/// One thing that is wrong.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct Finding {
    /// Which rule has found it, such as `no-worker`.
    pub kind: &'static str,
    /// Whether users' work fails already.
    pub severity: Severity,
    /// What is wrong, as a sentence.
    pub problem: String,
    /// What to do about it.
    pub remedy: &'static str,
    /// The queue, role, seat or credential that it concerns; empty if it concerns the whole mesh.
    pub subject: String,
    /// The members that it concerns.
    nodes: Vec<Hex>,
    /// How many problems it stands for.
    pub stands_for: usize,
}

/// How urgent a finding is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// Users' work fails, or will within a day.
    Critical,
    /// It may fail later, or after one more fault.
    Warning,
}

/// All that is wrong, the critical first.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct Findings {
    pub(crate) findings: Vec<Finding>,
}

/// What the mesh has answered.
#[derive(Debug, Default)]
struct Answers {
    now_ms: u64,
    members: Vec<Member>,
    electors: Vec<Elector>,
    /// For each elector that has said it: its seat, and by how many milliseconds its clock is ahead.
    clocks: Vec<(u8, i64)>,
    keepers: Vec<Keeper>,
    /// What the leading keeper had committed a moment before.
    earlier_commit_index: u64,
    queues: Vec<Queue>,
    kept: Vec<KeptRole>,
}

/// Asks the mesh what is wrong. It takes a few seconds if nodes do not answer.
pub async fn examine(node: &Node) -> Vec<Finding> {
    let (mut answers, queues, members) =
        tokio::join!(ask_seats(node), node.queues(), node.members());
    let seats = answers.electors.iter().map(|elector| elector.seat);
    let clock = async |seat| Some((seat, node.elector_clock_ahead_ms(seat).await?));
    let clocks = join_all(seats.map(clock)).await;
    answers.clocks = clocks.into_iter().flatten().collect();
    if answers.keepers.iter().any(|keeper| keeper.state == "leads")
        && let Ok(Ok(roles)) = timeout(ROLES_WITHIN, node.kept_roles()).await
    {
        answers.kept = roles.iter().map(KeptRole::from).collect();
    }
    answers.queues = queues.iter().map(Queue::from).collect();
    let without_roles = |mut member: rolecast::MemberInfo| {
        member.roles.clear();
        Member::from(&member)
    };
    answers.members = members.into_iter().map(without_roles).collect();
    answers.now_ms = crate::describe::unix_ms();
    findings_of(&answers)
}

/// Why it is not safe to restart an elector or a keeper now, if it is not.
pub(crate) async fn obstacle_to_restart(node: &Node) -> Option<String> {
    obstacle_in(&ask_seats(node).await)
}

fn obstacle_in(answers: &Answers) -> Option<String> {
    let mut found = seats::absent_electors(answers);
    found.extend(seats::absent_keepers(answers));
    let mut full = seats::full_disks(answers);
    full.retain(|finding| finding.severity == Severity::Critical);
    // If most keepers are full, nothing is stored anyway, and restarts are the way to raise `store-max`.
    if 2 * full.len() < answers.keepers.len() {
        found.extend(full);
    }
    found.into_iter().next().map(|finding| finding.problem)
}

async fn ask_seats(node: &Node) -> Answers {
    let (electors, mut keepers) = tokio::join!(node.electors(), node.keepers());
    let indexes = |keepers: &[KeeperInfo]| {
        let working = keepers.iter().filter(|keeper| keeper.trouble.is_none());
        Vec::from_iter(working.map(|keeper| keeper.commit_index))
    };
    let earlier = indexes(&keepers);
    let earlier_commit_index = earlier.iter().copied().max().unwrap_or(0);
    // The keepers answer at slightly different times, so a busy follower always seems a little behind.
    if earlier.iter().any(|index| *index < earlier_commit_index) {
        sleep(CATCHES_UP_WITHIN).await;
        keepers = node.keepers().await;
    }
    Answers {
        electors: (electors.iter().map(|elector| Elector::new(elector, ""))).collect(),
        keepers: keepers.iter().map(Keeper::from).collect(),
        earlier_commit_index,
        ..Answers::default()
    }
}

fn findings_of(answers: &Answers) -> Vec<Finding> {
    let rules = [
        seats::absent_electors,
        seats::absent_keepers,
        seats::full_disks,
        seats::wrong_clocks,
        members::silent,
        members::stuck_holders,
        members::expiring,
        members::rotation,
        members::versions,
        work::without_worker,
        work::backlogs,
        work::silent_dispatchers,
        work::full_roles,
        work::dead_letters,
    ];
    let mut found = Vec::from_iter(rules.iter().flat_map(|rule| limited(rule(answers))));
    found.sort_by_key(|finding| finding.severity);
    found
}

/// Keeps the most severe findings of a rule, and sums up the others.
fn limited(mut found: Vec<Finding>) -> Vec<Finding> {
    if found.len() > PER_KIND_MAX {
        found.sort_by_key(|finding| finding.severity);
        let rest = found.split_off(PER_KIND_MAX - 1);
        let first = &rest[0];
        found.push(Finding {
            problem: format!(
                "{} There are {} more like this.",
                first.problem,
                rest.len() - 1
            ),
            stands_for: rest.len(),
            ..first.clone()
        });
    }
    found
}

impl Finding {
    fn critical(kind: &'static str, problem: String, remedy: &'static str) -> Self {
        Finding {
            kind,
            severity: Severity::Critical,
            problem,
            remedy,
            subject: String::new(),
            nodes: Vec::new(),
            stands_for: 1,
        }
    }

    fn warning(kind: &'static str, problem: String, remedy: &'static str) -> Self {
        Finding::critical(kind, problem, remedy).critical_if(false)
    }

    fn critical_if(mut self, is_critical: bool) -> Self {
        self.severity = if is_critical {
            Severity::Critical
        } else {
            Severity::Warning
        };
        self
    }

    fn about(mut self, subject: &(impl ToString + ?Sized)) -> Self {
        self.subject = subject.to_string();
        self
    }

    fn at(mut self, nodes: impl IntoIterator<Item = NodeId>) -> Self {
        self.nodes = nodes.into_iter().map(Hex).collect();
        self
    }
}

fn number_of(count: u64, thing: &str) -> String {
    format!("{count} {thing}{}", if count == 1 { "" } else { "s" })
}

fn duration(ms: u64) -> String {
    match ms / 1_000 {
        seconds @ 172_800.. => number_of(seconds / 86_400, "day"),
        seconds @ 7_200.. => number_of(seconds / 3_600, "hour"),
        seconds @ 120.. => number_of(seconds / 60, "minute"),
        seconds => number_of(seconds, "second"),
    }
}

#[cfg(test)]
mod tests;
