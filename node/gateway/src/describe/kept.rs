//! JSON descriptions of kept messages, their roles and their keepers.

use std::time::Duration;

use rolecast::{ConsumerInfo, DeadLetter, KeeperInfo, KeptInfo, KeptMessage, StoreRecovery};
use serde_json::{Value, json};

use super::{add_payload, headers};

/// What a role has on disk.
#[must_use]
pub fn kept(info: &KeptInfo) -> Value {
    json!({
        "event": "kept", "role": info.role.as_str(), "messages": info.messages,
        "waiting": info.waiting, "bytes": info.bytes, "oldest_ms": info.oldest.map(ms),
        "dead": info.dead, "next_position": info.next_position, "keys": info.keys,
        "bytes_max": info.bytes_max, "expired": info.expired,
        "consumers": info.consumers.iter().map(consumer).collect::<Vec<_>>(),
    })
}

fn consumer(info: &ConsumerInfo) -> Value {
    let conditions = info.filter.conditions();
    let conditions: Vec<String> = conditions
        .map(|(name, value)| format!("{name}={value}"))
        .collect();
    json!({
        "name": info.name, "waiting": info.waiting, "dead": info.dead, "expired": info.expired,
        "oldest_ms": info.oldest.map(ms), "where": conditions,
        "attempts": info.attempts, "in_order": info.is_in_order,
    })
}

/// A keeper's state, and its use of the disk.
#[must_use]
pub fn keeper(keeper: &KeeperInfo) -> Value {
    let state = match keeper {
        KeeperInfo { seats: 0, .. } => "silent",
        KeeperInfo {
            is_leader: true, ..
        } => "leads",
        KeeperInfo { trouble: None, .. } => "follows",
        _ => "waits",
    };
    json!({
        "event": "keeper", "seat": keeper.seat, "seats": keeper.seats, "node": keeper.node.to_hex(),
        "state": state, "reason": keeper.trouble, "bytes": keeper.bytes, "bytes_max": keeper.bytes_max,
        "room_bytes": keeper.room_bytes, "missing": keeper.missing, "commit_index": keeper.commit_index,
    })
}

pub(crate) fn kept_message(message: &KeptMessage) -> Value {
    let mut object = json!({
        "position": message.position, "id": message.id, "key": message.key,
        "origin": message.origin.to_hex(), "age_ms": ms(message.age),
        "left_ms": ms(message.time_left), "headers": headers(message.headers()),
    });
    add_payload(&mut object, &message.payload);
    object
}

pub(crate) fn dead_letter(letter: &DeadLetter) -> Value {
    let mut object = kept_message(&letter.message);
    object["consumer"] = letter.consumer.as_str().into();
    object["attempts"] = letter.attempts.into();
    object["reason"] = letter.reason.as_str().into();
    object
}

/// What a recovery has kept, or would keep.
#[must_use]
pub fn store_recovery(recovery: &StoreRecovery, is_dry_run: bool) -> Value {
    json!({
        "dry_run": is_dry_run, "seat": recovery.seat, "was_stopped": recovery.was_stopped,
        "messages": recovery.messages, "unreadable": recovery.unreadable,
        "has_gaps": recovery.has_gaps, "lost_since_ms": recovery.lost_since.map(ms),
    })
}

fn ms(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}
