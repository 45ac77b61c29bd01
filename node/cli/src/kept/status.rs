//! `rolecast kept` without a subcommand: what waits for whom, and the state of the keepers.

use std::time::Duration;

use rolecast::{ConsumerInfo, KeeperInfo, KeeperStanding, KeptInfo, Node, RoleName};
use rolecast_gateway::describe;
use serde_json::json;

use super::joining::failure;
use super::messages;
use crate::terminal::duration::show_duration;
use crate::terminal::failure::Failure;
use crate::terminal::headers::conditions;
use crate::terminal::human::{self, size};
use crate::terminal::output::Output;
use crate::terminal::style::{BAD, DIM, GOOD, NAME, WARNING};
use crate::terminal::table::{Cell, Table};

/// Shows one role, or all of them and the keepers. If the store does not answer, the keepers show why.
pub(super) async fn show(
    node: &Node,
    only: Option<&RoleName>,
    output: &Output,
) -> Result<(), Failure> {
    let roles = match only {
        Some(role) => node.kept(role).info().await.map(Vec::from_iter),
        None => node.kept_roles().await,
    };
    if let Ok(roles) = &roles {
        show_roles(roles, only, output)?;
    }
    if only.is_none() || roles.is_err() {
        if roles.is_ok() && !output.is_json() {
            output.line("")?;
        }
        show_keepers(&node.keepers().await, output)?;
    }
    roles.map(drop).map_err(failure)
}

fn show_roles(roles: &[KeptInfo], only: Option<&RoleName>, output: &Output) -> Result<(), Failure> {
    match (roles, only) {
        // A script that waits for a role to drain gets its zero.
        ([], Some(role)) if output.is_json() => output.object(&json!({
            "event": "kept", "role": role.as_str(), "messages": 0, "waiting": 0, "bytes": 0, "oldest_ms": null,
            "evictable_bytes": 0, "dead": 0, "keys": 0, "next_position": null, "consumers": [], "bytes_max": null, "expired": 0,
        })),
        _ if output.is_json() => roles.iter().try_for_each(|role| output.object(&describe::kept(role))),
        ([], Some(role)) => output.line(format_args!("{DIM}{role} has no kept messages and no consumers{DIM:#}")),
        ([], None) => output.line(format_args!("{DIM}no messages are kept{DIM:#}")),
        _ => output.text(&render_roles(roles)),
    }
}

fn render_roles(roles: &[KeptInfo]) -> String {
    let heads = [
        "role, consumer",
        "waiting",
        "oldest",
        "dead",
        "expired",
        "stored",
        "size",
        "settings",
    ];
    let mut table = Table::with_heads(heads);
    let number = |number: u64| Cell::plain(human::count(number)).right();
    let age = |age: Option<Duration>| Cell::plain(age.map(human::age).unwrap_or_default()).right();
    let failures = |count: u64| match count {
        0 => number(0),
        _ => Cell::styled(human::count(count), BAD).right(),
    };
    for role in roles {
        table.row(vec![
            Cell::styled(human::text(role.role.as_str()), NAME),
            number(role.waiting),
            age(role.oldest),
            failures(role.dead),
            failures(role.expired),
            number(role.messages),
            Cell::plain(size(role.bytes)).right(),
            remarks_of(role),
        ]);
        for consumer in &role.consumers {
            table.row(vec![
                Cell::plain(format!("  {}", human::text(&consumer.name))),
                number(consumer.waiting),
                age(consumer.oldest),
                failures(consumer.dead),
                failures(consumer.expired),
                Cell::plain(""),
                Cell::plain(""),
                Cell::plain(settings_of(consumer)),
            ]);
        }
    }
    table.render()
}

/// A role's limit, and whether it lacks a consumer.
fn remarks_of(role: &KeptInfo) -> Cell {
    let is_full = role
        .bytes_max
        .is_some_and(|max| role.bytes - role.evictable_bytes >= max);
    let remarks = [
        role.bytes_max.map(|max| format!("limit {}", size(max))),
        is_full.then(|| "full".to_owned()),
        role.consumers.is_empty().then(|| "no consumer".to_owned()),
    ];
    let text = Vec::from_iter(remarks.into_iter().flatten()).join(", ");
    Cell::styled(text, if is_full { BAD } else { DIM })
}

/// The settings of a consumer that differ from the defaults, for people.
pub(super) fn settings_of(consumer: &ConsumerInfo) -> String {
    let filter = conditions(&consumer.filter).join(" and ");
    let settings = [
        consumer.is_paused.then(|| "paused".to_owned()),
        (!filter.is_empty()).then(|| format!("only where {}", human::text(&filter))),
        consumer
            .attempts
            .map(|attempts| human::number_of(attempts as usize, "attempt")),
        consumer.is_in_order.then(|| "in order".to_owned()),
        consumer
            .lease
            .map(|lease| format!("lease {}", show_duration(lease))),
        consumer
            .keep_results
            .map(|time| format!("results stay {}", show_duration(time))),
        (consumer.discarded > 0)
            .then(|| format!("{} discarded by filters", human::count(consumer.discarded))),
    ];
    Vec::from_iter(settings.into_iter().flatten()).join(", ")
}

fn show_keepers(keepers: &[KeeperInfo], output: &Output) -> Result<(), Failure> {
    let members = keepers
        .iter()
        .filter(|keeper| keeper.standing == KeeperStanding::Member);
    let seats = members.map(|keeper| keeper.seats).max().unwrap_or(0);
    let last = keepers
        .iter()
        .map(|keeper| keeper.seat)
        .fold(seats, u8::max);
    let mut table = Table::with_heads([
        "keeper", "node", "store", "on disk", "limit", "room", "state",
    ]);
    for seat in 1..=last {
        let keeper = keepers.iter().find(|keeper| keeper.seat == seat);
        match keeper {
            None if seat > seats && seats > 0 => {}
            None if output.is_json() => output.object(
                &json!({ "event": "keeper", "seat": seat, "node": null, "state": "absent", "reason": ABSENT }),
            )?,
            Some(keeper) if output.is_json() => output.object(&describe::keeper(keeper))?,
            None => table.row(row(seat, None)),
            Some(keeper) => {
                for keeper in std::iter::once(keeper).chain(&keeper.others) {
                    table.row(row(seat, Some(keeper)));
                }
            }
        }
    }
    if output.is_json() {
        Ok(())
    } else {
        output.text(&table.render())
    }
}

fn row(seat: u8, keeper: Option<&KeeperInfo>) -> Vec<Cell> {
    let answering = keeper.filter(|keeper| keeper.seats > 0);
    let bytes = |of: fn(&KeeperInfo) -> u64| {
        Cell::plain(answering.map(of).map(size).unwrap_or_default()).right()
    };
    let node = keeper.map(|keeper| keeper.node.to_string());
    let store = keeper.and_then(|keeper| keeper.store);
    vec![
        Cell::plain(seat.to_string()),
        Cell::styled(node.unwrap_or_default(), NAME),
        Cell::plain(store.map(describe::store_id).unwrap_or_default()),
        bytes(|keeper| keeper.bytes),
        bytes(|keeper| keeper.bytes_max),
        bytes(|keeper| keeper.room_bytes),
        keeper.map_or_else(|| Cell::styled(ABSENT, BAD), state_of),
    ]
}

fn state_of(keeper: &KeeperInfo) -> Cell {
    let part = if keeper.is_leader { "leads" } else { "follows" };
    match &keeper.trouble {
        Some(trouble) => Cell::styled(human::text(trouble), BAD),
        None if keeper.missing > 0 => Cell::styled(
            format!(
                "{part}, and lacks an intact copy of {}",
                messages(keeper.missing)
            ),
            WARNING,
        ),
        None if keeper.refused_bytes.is_some() => Cell::styled(
            format!("{part}, and refuses messages, because the store is full"),
            BAD,
        ),
        None if keeper.room_bytes == 0 => Cell::styled(format!("{part}, and is full"), BAD),
        None if keeper.recent_sync >= KeeperInfo::SLOW_SYNC => {
            let sync = show_duration(keeper.recent_sync);
            Cell::styled(
                format!("{part}, and its disk takes {sync} for a sync"),
                WARNING,
            )
        }
        None => Cell::styled(part, GOOD),
    }
}

const ABSENT: &str = "no keeper has this seat";
