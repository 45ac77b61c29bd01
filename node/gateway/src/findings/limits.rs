//! The rule for the fixed limits of a mesh and of its store, at which further calls are refused.

use super::{Finding, Survey};
use crate::describe::mesh::Elector;

/// One limit, and how much of it is in use.
struct Limit {
    subject: String,
    /// What is counted, in the plural.
    things: String,
    used: u64,
    max: u64,
    remedy: &'static str,
}

pub(super) fn nearly_reached(survey: &Survey) -> Vec<Finding> {
    let describe = |limit: Limit| {
        let Limit {
            things, used, max, ..
        } = &limit;
        let is_reached = used >= max;
        let problem = if is_reached {
            format!("The limit of {max} {things} is reached, so further ones are refused.")
        } else {
            format!("There are {used} {things}, and the limit is {max}.")
        };
        let finding = Finding::warning("limit", problem, limit.remedy);
        finding.critical_if(is_reached).about(&limit.subject)
    };
    let all = of_mesh(survey).into_iter().chain(of_roles(survey));
    all.filter(|limit| limit.used > limit.max - limit.max / 10)
        .map(describe)
        .collect()
}

fn of_mesh(survey: &Survey) -> [Limit; 5] {
    let limit = |subject: &str, things: &str, used: usize, max, remedy| Limit {
        subject: subject.to_owned(),
        things: things.to_owned(),
        used: used as u64,
        max,
        remedy,
    };
    let at_electors =
        |count: fn(&Elector) -> usize| survey.electors.iter().map(count).max().unwrap_or(0);
    let held = if survey.electors.is_empty() {
        0
    } else {
        survey.held_roles
    };
    let kept_roles = survey
        .kept
        .iter()
        .filter(|role| role.messages > 0 || !role.consumers.is_empty());
    [
        limit(
            "members",
            "members",
            survey.members.len(),
            8_192,
            "Stop some, or split the mesh.",
        ),
        limit(
            "claims",
            "claims of locks",
            at_electors(|elector| elector.claims),
            65_536,
            "Look for locks that are never released with `rolecast owners`. Each queue counts too, on each node that works on it.",
        ),
        limit(
            "claimants",
            "processes that use the electors",
            at_electors(|elector| elector.clients),
            16_384,
            "Let several programs share a node, or use fewer lengths of leases.",
        ),
        limit(
            "roles",
            "roles and patterns that nodes hold",
            held,
            262_144,
            "Drop some, or subscribe to patterns instead. `rolecast members` shows who holds them.",
        ),
        limit(
            "kept roles",
            "roles with kept messages or consumers",
            kept_roles.count(),
            10_000,
            "Purge some with `rolecast kept purge`, and remove their consumers.",
        ),
    ]
}

fn of_roles(survey: &Survey) -> impl Iterator<Item = Limit> {
    survey.kept.iter().map(|role| Limit {
        subject: role.role.clone(),
        things: format!("keys of {}", role.role),
        used: role.keys,
        max: 100_000,
        remedy: "Purge some with `rolecast kept purge`, or shorten their time to live.",
    })
}
