//! Kept messages, their roles and their keepers.

use rolecast::{ConsumerInfo, KeeperInfo, KeeperStanding, KeptInfo, NodeId};
use schemars::JsonSchema;
use serde::Serialize;

use super::values::{HeaderObject, Hex, Payload};
use super::{ms, store_id};

/// What a role has on disk.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct KeptRole {
    #[schemars(extend("const" = "kept"))]
    pub(crate) event: &'static str,
    pub(crate) role: String,
    /// Stored messages, with the finished ones and the dead letters.
    pub(crate) messages: u64,
    /// Messages that some consumer has not finished, or that wait for their first consumer.
    pub(crate) waiting: u64,
    /// The size of the role's messages and results.
    pub(crate) bytes: u64,
    /// The part of `bytes` that is evicted when new messages need the room.
    pub(crate) evictable_bytes: u64,
    /// The age of the oldest waiting message.
    pub(crate) oldest_ms: Option<u64>,
    /// The number of dead letters of all consumers.
    pub(crate) dead: u64,
    /// The sum of `expired` over its consumers.
    pub(crate) expired: u64,
    /// The role's limit for `bytes`.
    pub(crate) bytes_max: Option<u64>,
    /// The position that the next stored message will get.
    pub(crate) next_position: u64,
    /// The number of different message keys.
    pub(crate) keys: u64,
    pub(crate) consumers: Vec<Consumer>,
}

/// A consumer of kept messages.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct Consumer {
    pub(crate) name: String,
    /// The messages that it has not finished, without dead letters.
    pub(crate) waiting: u64,
    /// The number of the consumer's dead letters.
    pub(crate) dead: u64,
    /// Messages that expired before the consumer finished them, including dead letters.
    pub(crate) expired: u64,
    /// The age of its oldest waiting message.
    pub(crate) oldest_ms: Option<u64>,
    pub(crate) r#where: Vec<String>,
    /// The number of failed attempts after which a message becomes a dead letter.
    pub(crate) attempts: Option<u32>,
    /// Whether the consumer gets one message at a time, in the order stored.
    pub(crate) in_order: bool,
    /// The messages that its filter has left out.
    pub(crate) discarded: u64,
    pub(crate) paused: bool,
    /// How long a worker's node may be unreachable before its message goes to another worker.
    pub(crate) lease_ms: Option<u64>,
    /// How long the result of a job is stored.
    pub(crate) keep_results_ms: Option<u64>,
}

/// How many messages are retried without waiting for their back-off.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct Retried {
    pub(crate) retried: u64,
}

/// The roles with kept messages or consumers.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct KeptRoles {
    pub(crate) kept: Vec<KeptRole>,
    /// If there is another page, pass this as `after` to get it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) next: Option<String>,
}

/// A stored message.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct KeptMessage {
    pub(crate) position: u64,
    /// The id that its sender gave it, or `ROLE@POSITION`.
    pub(crate) id: String,
    pub(crate) key: Option<String>,
    /// The node that sent it.
    pub(crate) origin: Hex,
    /// How long ago it was stored.
    pub(crate) age_ms: u64,
    /// How long it has left to live.
    pub(crate) left_ms: u64,
    pub(crate) headers: HeaderObject,
    #[serde(flatten)]
    pub(crate) payload: Payload,
}

/// A page of stored messages.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct KeptMessages {
    pub(crate) messages: Vec<KeptMessage>,
    /// If there is another page, pass this as `from` to get it.
    pub(crate) next: Option<u64>,
}

/// A message that a consumer has given up.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct DeadLetter {
    #[serde(flatten)]
    pub(crate) message: KeptMessage,
    pub(crate) consumer: String,
    /// The number of its last attempt.
    pub(crate) attempts: u32,
    /// Why the last attempt failed.
    pub(crate) reason: String,
    /// Where it failed, if the worker has sent a traceback.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) traceback: Option<String>,
}

/// A page of dead letters.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct DeadLetters {
    pub(crate) dead: Vec<DeadLetter>,
    /// If there is another page, pass this as `from` to get it.
    pub(crate) next: Option<u64>,
}

/// How many dead letters are delivered again.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct SentAgain {
    pub(crate) again: u64,
}

/// How many messages will be delivered again.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct Rewound {
    pub(crate) rewound: u64,
}

/// How many messages were removed.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct Purged {
    pub(crate) purged: u64,
    /// In a dry run: how many of them are scheduled, waiting or running.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) unfinished: Option<u64>,
}

/// A keeper's state, and its use of the disk.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct Keeper {
    #[schemars(extend("const" = "keeper"))]
    pub(crate) event: &'static str,
    pub(crate) seat: u8,
    /// The number of seats in the keeper's group, or 0 if the keeper does not answer.
    pub(crate) seats: u8,
    pub(crate) node: Hex,
    #[schemars(extend("enum" = STATES))]
    pub(crate) state: &'static str,
    /// Why the keeper is not a member of a working group.
    pub(crate) reason: Option<String>,
    /// The size of its files.
    pub(crate) bytes: u64,
    /// The limit for the size of the keeper's files.
    pub(crate) bytes_max: u64,
    /// How many more bytes of messages it accepts.
    pub(crate) room_bytes: u64,
    /// The messages of which it has no intact copy yet.
    pub(crate) missing: u64,
    /// How many entries of the log the keeper has applied.
    pub(crate) commit_index: u64,
    /// The keeper's part in its store.
    #[schemars(extend("enum" = STANDINGS))]
    pub(crate) standing: &'static str,
    /// The id of the store in its directory.
    pub(crate) store: Option<String>,
    /// The format of its directory.
    pub(crate) format: Option<u8>,
    /// On the leader of a full store: the size of the last refused batch of messages, until there is room for that size.
    pub(crate) refused_bytes: Option<u64>,
    /// The mean duration of the keeper's last few fsyncs.
    pub(crate) sync_ms: u64,
    /// For how long it has been waiting for its disk, if that hangs.
    pub(crate) disk_wait_ms: Option<u64>,
    /// The age of the last id that its store has forgotten to make room, if that was within the last day.
    pub(crate) evicted_id_age_ms: Option<u64>,
    /// The other keepers that claim its seat.
    pub(crate) others: Vec<OtherKeeper>,
}

/// A further keeper that claims a seat.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub(crate) struct OtherKeeper {
    pub(crate) node: Hex,
    #[schemars(extend("enum" = STATES))]
    pub(crate) state: &'static str,
    pub(crate) reason: Option<String>,
    #[schemars(extend("enum" = STANDINGS))]
    pub(crate) standing: &'static str,
    pub(crate) store: Option<String>,
}

/// A retired keeper that copies the store again.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct Readmitted {
    #[schemars(extend("const" = "readmitted"))]
    event: &'static str,
    seat: u8,
    node: Hex,
}

const STATES: [&str; 4] = ["leads", "follows", "waits", "silent"];
const STANDINGS: [&str; 4] = ["member", "newcomer", "standby", "retired"];

/// All keepers.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct Keepers {
    pub(crate) keepers: Vec<Keeper>,
}

/// What a recovery has kept, or would keep.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct StoreRecovery {
    /// Whether this is only a report, and nothing was changed.
    pub(crate) dry_run: bool,
    /// The seat whose copy is kept.
    pub(crate) seat: u8,
    /// Whether the store had stopped working before the recovery.
    pub(crate) was_stopped: bool,
    /// The number of messages in the copy that is kept.
    pub(crate) messages: u64,
    /// The number of damaged messages in the copy that is kept.
    pub(crate) unreadable: u64,
    /// Whether parts of its log are damaged, and left out.
    pub(crate) has_gaps: bool,
    /// If confirmed writes may be lost: the age of the copy's last entry. Anything stored after that entry is missing.
    pub(crate) lost_since_ms: Option<u64>,
}

impl From<&KeptInfo> for KeptRole {
    fn from(info: &KeptInfo) -> Self {
        KeptRole {
            event: "kept",
            role: info.role.as_str().to_owned(),
            messages: info.messages,
            waiting: info.waiting,
            bytes: info.bytes,
            evictable_bytes: info.evictable_bytes,
            oldest_ms: info.oldest.map(ms),
            dead: info.dead,
            expired: info.expired,
            bytes_max: info.bytes_max,
            next_position: info.next_position,
            keys: info.keys,
            consumers: info.consumers.iter().map(Consumer::from).collect(),
        }
    }
}

impl From<&ConsumerInfo> for Consumer {
    fn from(info: &ConsumerInfo) -> Self {
        let conditions = info.filter.conditions();
        let conditions = conditions.map(|(name, value)| format!("{name}={value}"));
        Consumer {
            name: info.name.clone(),
            waiting: info.waiting,
            dead: info.dead,
            expired: info.expired,
            oldest_ms: info.oldest.map(ms),
            r#where: conditions.collect(),
            attempts: info.attempts,
            in_order: info.is_in_order,
            discarded: info.discarded,
            paused: info.is_paused,
            lease_ms: info.lease.map(ms),
            keep_results_ms: info.keep_results.map(ms),
        }
    }
}

impl From<&rolecast::KeptMessage> for KeptMessage {
    fn from(message: &rolecast::KeptMessage) -> Self {
        KeptMessage {
            position: message.position,
            id: message.id.clone(),
            key: message.key.clone(),
            origin: Hex(message.origin),
            age_ms: ms(message.age),
            left_ms: ms(message.time_left),
            headers: HeaderObject(message.headers().clone()),
            payload: Payload::new(&message.payload),
        }
    }
}

impl From<&rolecast::DeadLetter> for DeadLetter {
    fn from(letter: &rolecast::DeadLetter) -> Self {
        DeadLetter {
            message: KeptMessage::from(&letter.message),
            consumer: letter.consumer.clone(),
            attempts: letter.attempts,
            reason: letter.reason.clone(),
            traceback: letter.traceback.clone(),
        }
    }
}

impl From<&KeeperInfo> for Keeper {
    fn from(keeper: &KeeperInfo) -> Self {
        let state = match keeper {
            KeeperInfo { seats: 0, .. } => "silent",
            KeeperInfo {
                is_leader: true, ..
            } => "leads",
            KeeperInfo { trouble: None, .. } => "follows",
            _ => "waits",
        };
        Keeper {
            event: "keeper",
            seat: keeper.seat,
            seats: keeper.seats,
            node: Hex(keeper.node),
            state,
            reason: keeper.trouble.clone(),
            bytes: keeper.bytes,
            bytes_max: keeper.bytes_max,
            room_bytes: keeper.room_bytes,
            missing: keeper.missing,
            commit_index: keeper.commit_index,
            standing: match keeper.standing {
                KeeperStanding::Member => "member",
                KeeperStanding::Newcomer => "newcomer",
                KeeperStanding::Retired => "retired",
                _ => "standby",
            },
            store: keeper.store.map(store_id),
            format: keeper.format,
            refused_bytes: keeper.refused_bytes,
            evicted_id_age_ms: keeper.evicted_id_age.map(ms),
            sync_ms: ms(keeper.recent_sync),
            disk_wait_ms: keeper.disk_wait.map(ms),
            others: (keeper.others.iter())
                .map(|other| Keeper::from(other).as_claimant())
                .collect(),
        }
    }
}

impl Keeper {
    /// What it has in common with the others that claim its seat.
    pub(crate) fn as_claimant(&self) -> OtherKeeper {
        OtherKeeper {
            node: self.node,
            state: self.state,
            reason: self.reason.clone(),
            standing: self.standing,
            store: self.store.clone(),
        }
    }
}

impl Readmitted {
    pub(crate) fn new(seat: u8, node: NodeId) -> Self {
        Readmitted {
            event: "readmitted",
            seat,
            node: Hex(node),
        }
    }
}

impl StoreRecovery {
    pub(crate) fn new(recovery: &rolecast::StoreRecovery, is_dry_run: bool) -> Self {
        StoreRecovery {
            dry_run: is_dry_run,
            seat: recovery.seat,
            was_stopped: recovery.was_stopped,
            messages: recovery.messages,
            unreadable: recovery.unreadable,
            has_gaps: recovery.has_gaps,
            lost_since_ms: recovery.lost_since.map(ms),
        }
    }
}
