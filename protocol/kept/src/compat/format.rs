//! The store formats, and the capabilities that each one has added.
//!
//! All keepers have to derive the same state from the same log, whatever their releases.
//! So a change in how entries are applied takes effect only with the format that introduces it.

use serde::{Deserialize, Serialize};

use crate::query::Query;

/// The version of a store: which entries may occur in its log, and how they are applied.
///
/// A store starts in format 1. The leader upgrades it with a log entry once all keepers support a later format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Format {
    /// The format of release 0.1.2.
    #[default]
    V1,
    /// The format of release 0.1.3.
    V2,
    /// The log records its members, and attempts have leases.
    V3,
}

/// A behaviour that some earlier format lacks. [`Format::LATEST`] has all capabilities.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Capability {
    /// The state records the era that a recovery begins, and holds finished messages for a while after it.
    Eras,
    /// A consumer has a start position and filters in reserve, and differs from one that only a job has created.
    ConsumerDetails,
    /// The state has the priority and the group of each message, and the earlier messages of each key.
    MessageTags,
    /// The log records when an attempt began, and can record its worker.
    RecordedAttempts,
    /// The log records why an attempt has failed, even if the message is retried.
    FailureReasons,
    /// Batches are deduplicated by the node that sent them, and not only by the sender id that they state.
    BoundSenders,
    /// Each role has its own share of the remembered message ids, and an id's window begins when its message is due.
    IdsPerRole,
    /// The id of a message that was lost can be used again.
    ReusableIds,
    /// Each consumer counts the messages that have expired before it finished them.
    ExpiryCounts,
    /// At the limit of roles, idle job queues are forgotten as well as empty roles.
    IdleQueueEviction,
    /// A job or a requeued dead letter that the consumer's filter rejects becomes a dead letter.
    FilteredDeadLetters,
    /// A job that is done keeps that outcome if its message is removed before another consumer has finished it.
    LastingJobOutcomes,
    /// The log records the store's members, so keepers can be replaced and the store resized. Keepers of earlier releases cannot take part.
    Members,
    /// An attempt has a lease, and stays in the state until an entry closes it.
    Leases,
    /// Each consumer counts the messages that its filter has rejected, and reconsiders them after a recovery.
    DiscardTracking,
    /// The state records why each unfinished message or dead letter was removed, and how far its job had come.
    RemovalDetails,
    /// Stored jobs are indexed by id and by timeout.
    JobIndex,
    /// When a message of a batch is refused, so are the later messages of its group.
    GroupRefusal,
}

impl Capability {
    /// The first format that has this capability.
    const fn since(self) -> Format {
        match self {
            Self::Eras
            | Self::ConsumerDetails
            | Self::MessageTags
            | Self::RecordedAttempts
            | Self::FailureReasons
            | Self::BoundSenders
            | Self::IdsPerRole
            | Self::ReusableIds
            | Self::ExpiryCounts
            | Self::IdleQueueEviction
            | Self::FilteredDeadLetters
            | Self::LastingJobOutcomes => Format::V2,
            Self::Members
            | Self::Leases
            | Self::DiscardTracking
            | Self::RemovalDetails
            | Self::JobIndex
            | Self::GroupRefusal => Format::V3,
        }
    }
}

impl Format {
    /// The format that this release writes, unless an operator holds the store back.
    pub const LATEST: Format = Format::V3;

    /// The latest format that the setting `store-format` allows; `None` if the setting is invalid.
    #[must_use]
    pub fn from_setting(number: Option<u8>) -> Option<Format> {
        match number {
            None => Some(Format::LATEST),
            Some(2) => Some(Format::V2),
            Some(3) => Some(Format::V3),
            Some(_) => None,
        }
    }

    /// The format's number, as operators see it.
    #[must_use]
    pub fn number(self) -> u8 {
        self as u8 + 1
    }

    /// Whether a store in this format has a capability.
    #[inline]
    #[must_use]
    pub fn has(self, capability: Capability) -> bool {
        self >= capability.since()
    }

    /// Whether this release knows no later format.
    #[must_use]
    pub fn is_latest(self) -> bool {
        self == Format::LATEST
    }
}

impl Query {
    /// Whether a keeper of an earlier release, or a store in an earlier format, may refuse this query as unknown.
    #[must_use]
    pub fn may_need_upgrade(&self) -> bool {
        self.format() > Format::V1
    }
}
