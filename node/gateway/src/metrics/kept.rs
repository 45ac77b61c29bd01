//! The metrics of kept messages and of their keepers.

use std::time::Duration;

use rolecast::{ConsumerInfo, KeeperInfo, KeeperStanding, KeptInfo, Node, ScheduleInfo};
use tokio::time::timeout;

use super::{Counters, MetricWriter, seats_to_show};
use crate::findings::Seating;

/// How long a scrape waits for the leading keeper.
const ROLES_WITHIN: Duration = Duration::from_secs(3);

/// Adds them all. While no keeper leads, those of roles are absent, so that no unknown gauge shows as 0.
pub(super) async fn add(
    writer: &mut MetricWriter<'_>,
    node: &Node,
    keepers: &[KeeperInfo],
    seating: &Seating,
    counters: &Counters,
    has_lost_one: bool,
) {
    add_keepers(writer, keepers, seating, counters, has_lost_one);
    add_each_keeper(writer, keepers);
    if !keepers.iter().any(|keeper| keeper.is_leader) {
        return;
    }
    let (roles, schedules) = tokio::join!(
        timeout(ROLES_WITHIN, node.kept_roles()),
        timeout(ROLES_WITHIN, node.troubled_schedules())
    );
    if let Ok(Ok(roles)) = roles {
        add_roles(writer, &roles);
        add_consumers(writer, &roles);
    }
    if let Ok(Ok(schedules)) = schedules {
        add_schedules(writer, &schedules);
    }
}

/// Only those in trouble have a series, since a store may have a schedule for each user.
fn add_schedules(writer: &mut MetricWriter<'_>, schedules: &[ScheduleInfo]) {
    let rows = schedules.iter().filter_map(|schedule| {
        let labels = vec![
            ("schedule", schedule.name.clone()),
            ("queue", schedule.queue.to_string()),
            ("trouble", schedule.trouble?.as_str().to_owned()),
        ];
        Some((labels, 1.0))
    });
    writer.add("rolecast_schedule_trouble", rows);
}

/// A seat whose keeper is gone has the state 0, so that an alert on it fires.
fn add_keepers(
    writer: &mut MetricWriter<'_>,
    keepers: &[KeeperInfo],
    seating: &Seating,
    counters: &Counters,
    has_lost_one: bool,
) {
    let leads = keepers.iter().any(|keeper| keeper.is_leader);
    let seats = seats_to_show(&counters.keeper_seats, seating.keepers, leads);
    let states = (1..=seats).map(|seat| {
        let works = (keepers.iter()).any(|keeper| keeper.seat == seat && keeper.trouble.is_none());
        (vec![("seat", seat.to_string())], f64::from(u8::from(works)))
    });
    writer.add("rolecast_keeper_state", states);
    let leader = (seats > 0 || has_lost_one).then(|| (vec![], f64::from(u8::from(leads))));
    writer.add("rolecast_keepers_leader", leader);
    let stores = (seats > 0).then(|| (vec![], seating.stores as f64));
    writer.add("rolecast_keepers_stores", stores);
    let is_refusing = keepers.iter().any(|keeper| keeper.refused_bytes.is_some());
    let refusing = leads.then(|| (vec![], f64::from(is_refusing)));
    writer.add("rolecast_keepers_refusing", refusing);
    let leader = keepers.iter().find(|keeper| keeper.is_leader);
    let expired = leader.map(|leader| (vec![], leader.expired as f64));
    writer.add("rolecast_kept_expired_total", expired);
}

/// Adds what each keeper says of itself.
fn add_each_keeper(writer: &mut MetricWriter<'_>, keepers: &[KeeperInfo]) {
    let mut add = |name, value: fn(&KeeperInfo) -> f64| {
        let row = |keeper: &KeeperInfo| (vec![("seat", keeper.seat.to_string())], value(keeper));
        let answering = keepers
            .iter()
            .filter(|keeper| keeper.seats > 0 && keeper.standing != KeeperStanding::Retired);
        writer.add(name, answering.map(row));
    };
    add("rolecast_keeper_disk_bytes", |own| own.bytes as f64);
    add("rolecast_keeper_limit_bytes", |own| own.bytes_max as f64);
    add("rolecast_keeper_room_bytes", |own| own.room_bytes as f64);
    add("rolecast_keeper_missing", |own| own.missing as f64);
    add("rolecast_keeper_commit_index", |own| {
        own.commit_index as f64
    });
    add("rolecast_keeper_syncs_total", |own| own.syncs as f64);
    add("rolecast_keeper_sync_seconds_total", |own| {
        own.synced.as_secs_f64()
    });
    add("rolecast_keeper_recent_sync_seconds", |own| {
        own.recent_sync.as_secs_f64()
    });
    add("rolecast_keeper_disk_wait_seconds", |own| {
        seconds(own.disk_wait)
    });
    add("rolecast_keeper_leader_changes_total", |own| {
        own.leader_changes as f64
    });
}

fn add_roles(writer: &mut MetricWriter<'_>, roles: &[KeptInfo]) {
    let mut add = |name, value: fn(&KeptInfo) -> f64| {
        let row = |kept: &KeptInfo| (vec![("role", kept.role.to_string())], value(kept));
        writer.add(name, roles.iter().map(row));
    };
    add("rolecast_kept_messages", |kept| kept.messages as f64);
    add("rolecast_kept_waiting", |kept| kept.waiting as f64);
    add("rolecast_kept_bytes", |kept| kept.bytes as f64);
    add("rolecast_kept_evictable_bytes", |kept| {
        kept.evictable_bytes as f64
    });
    add("rolecast_kept_oldest_seconds", |kept| seconds(kept.oldest));
    add("rolecast_kept_overdue_seconds", |kept| {
        kept.overdue.as_secs_f64()
    });
    add("rolecast_kept_dead", |kept| kept.dead as f64);
    let limits = roles.iter().filter_map(|kept| {
        Some((
            vec![("role", kept.role.to_string())],
            kept.bytes_max? as f64,
        ))
    });
    writer.add("rolecast_kept_limit_bytes", limits);
}

fn add_consumers(writer: &mut MetricWriter<'_>, roles: &[KeptInfo]) {
    let mut add = |name, value: fn(&ConsumerInfo) -> f64| {
        let rows = roles.iter().flat_map(|kept| {
            kept.consumers.iter().map(move |consumer| {
                let labels = vec![
                    ("role", kept.role.to_string()),
                    ("consumer", consumer.name.clone()),
                ];
                (labels, value(consumer))
            })
        });
        writer.add(name, rows);
    };
    add("rolecast_kept_consumer_waiting", |consumer| {
        consumer.waiting as f64
    });
    add("rolecast_kept_consumer_oldest_seconds", |consumer| {
        seconds(consumer.oldest)
    });
    add("rolecast_kept_consumer_dead", |consumer| {
        consumer.dead as f64
    });
    add("rolecast_kept_consumer_expired_total", |consumer| {
        consumer.expired as f64
    });
    add("rolecast_kept_consumer_discarded_total", |consumer| {
        consumer.discarded as f64
    });
    add("rolecast_kept_consumer_paused", |consumer| {
        f64::from(consumer.is_paused)
    });
}

fn seconds(age: Option<Duration>) -> f64 {
    age.unwrap_or_default().as_secs_f64()
}
