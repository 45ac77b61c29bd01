//! The rules for nodes that answer a dial and refuse it, which shows that the network is not at fault.

use rolecast::DialError;

use super::members::is_node;
use super::seats::absent_electors;
use super::{Finding, Survey};

/// The kinds of findings that a node has merely because it is shut out of its mesh.
const CONSEQUENCES: [&str; 7] = [
    "alone",
    "unreachable",
    "suspect",
    "no-elector-leader",
    "elector-down",
    "no-keeper-leader",
    "keeper-down",
];

/// While no node is missed, a refusal may come from another mesh that uses the address of a former member.
pub(super) fn refused_dials(survey: &Survey) -> Vec<Finding> {
    let is_alone = is_alone(survey);
    let is_unreachable = survey.members.iter().any(|own| own.link == "unreachable");
    let is_missed =
        survey.machine.is_alone || is_unreachable || !absent_electors(survey).is_empty();
    let describe = |(addr, why): &(_, DialError)| {
        let (problem, remedy) = match why {
            DialError::AnotherMesh => (
                format!("The node at {addr} answers, but has another secret or CA than this node."),
                "One of the two has missed a rotation, has got an old file back, or belongs to another mesh. Give both the same secret or CA file, which needs no restart.",
            ),
            why => (
                format!("The node at {addr} answers, but no link comes up: {why}."),
                "Remove that cause. The network works.",
            ),
        };
        Finding::warning("refused", problem, remedy)
            .critical_if(is_alone)
            .about(addr)
    };
    let refusals = survey.refused_dials.iter().filter(|_| is_missed);
    refusals.map(describe).collect()
}

/// Replaces the remedies that would send the operator of a refused node to the firewall, or to a recovery beside a working mesh.
pub(super) fn explain_consequences(survey: &Survey, found: &mut [Finding]) {
    if !is_alone(survey) || !found.iter().any(|own| own.kind == "refused") {
        return;
    }
    for finding in found
        .iter_mut()
        .filter(|own| CONSEQUENCES.contains(&own.kind))
    {
        "Other nodes refuse this one, so fix that first. The rest of the mesh may be working."
            .clone_into(&mut finding.remedy);
    }
}

/// Whether this node has a working link to no other node.
fn is_alone(survey: &Survey) -> bool {
    let mut nodes = survey.members.iter().filter(|member| is_node(member));
    nodes.all(|member| matches!(member.link, "self" | "unreachable"))
}
