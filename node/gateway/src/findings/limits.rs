//! The rules for the limits of a mesh, of its store and of each node's memory, at which further calls are refused.

use rolecast::internal::Share;
use rolecast_usage::shell::operands;

use super::members::{id, names};
use super::{Finding, Survey};
use crate::describe::mesh::{Elector, Member};

/// One limit, and how much of it is in use.
struct Limit {
    subject: String,
    /// What is counted, in the plural.
    things: String,
    used: u64,
    max: u64,
    remedy: String,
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

pub(super) fn full_memory(survey: &Survey) -> Vec<Finding> {
    let describe = |member: &Member| {
        let name = member.short_of_memory.as_deref()?;
        // A later release may have further shares.
        let share = Share::ALL.into_iter().find(|share| share.name() == name);
        let problem = format!(
            "The memory of {} is nearly full of {}, so it refuses or delays more of them.",
            names(survey, &[id(member)]),
            share.map_or("buffers", Share::contents)
        );
        let finding = Finding::warning("memory", problem, remedy_for(share));
        Some(
            finding
                .about(share.map_or("", Share::name))
                .at(vec![id(member)]),
        )
    };
    survey.members.iter().filter_map(describe).collect()
}

fn remedy_for(share: Option<Share>) -> &'static str {
    match share {
        Some(Share::Jobs) => {
            "Start workers for the longest queue in `rolecast queues`, submit its jobs with `keep`, or raise the node's `memory-max`."
        }
        Some(Share::Running) => {
            "Let the workers take fewer jobs at once, or raise the node's `memory-max`."
        }
        Some(Share::Events | Share::Large | Share::Mesh) => {
            "Restart or stop the programs that do not read their messages, or raise the node's `memory-max`."
        }
        Some(Share::Store) => {
            "Let the consumers in `rolecast kept` catch up, or raise `memory-max` on all keepers."
        }
        Some(Share::Payloads | Share::Calls | Share::Posts | Share::Clients) | None => {
            "Spread the clients over more nodes, or raise the node's `memory-max`."
        }
    }
}

fn of_mesh(survey: &Survey) -> [Limit; 5] {
    let limit = |subject: &str, things: &str, used: usize, max, remedy: &str| Limit {
        subject: subject.to_owned(),
        things: things.to_owned(),
        used: used as u64,
        max,
        remedy: remedy.to_owned(),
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
            "Find the unused ones with `rolecast kept`, purge them, and forget their consumers.",
        ),
    ]
}

fn of_roles(survey: &Survey) -> impl Iterator<Item = Limit> {
    survey.kept.iter().map(|role| Limit {
        subject: role.role.clone(),
        things: format!("keys of {}", role.role),
        used: role.keys,
        max: 100_000,
        remedy: format!(
            "Shorten their time to live, or purge old ones. `rolecast kept purge --dry-run --older 1d {}` counts those of yesterday and before.",
            operands(&[&role.role])
        ),
    })
}
