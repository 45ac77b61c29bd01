//! The store's formats, and the rules by which each one applies entries.
//!
//! A leader serves only in the latest format. But a log can begin in an earlier one, and all keepers have to derive the same state from it.
//! One keeper may have applied an entry that another holds uncommitted, so no keeper converts its directory by itself.
//! Instead, the format is part of the replicated state, an entry raises it, and each entry is applied by the rules of its time.

use serde::{Deserialize, Serialize};

use crate::command::Command;

/// The version of a store: which entries may occur in its log, and how they are applied.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Format {
    /// The format of an empty log, and of release 0.1.2.
    #[default]
    V1,
    /// The format of release 0.1.3.
    V2,
    /// The format of release 0.1.4.
    V3,
    /// The format of release 0.1.5.
    V4,
    /// The format of release 0.2.0 and later.
    V5,
}

/// A rule of the state machine that does not hold for the entries of some earlier format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rule {
    /// The state records the era that a recovery begins, and holds finished messages for a while after it.
    Eras,
    /// A consumer has a start position and filters in reserve, and differs from one that only a job has created.
    ConsumerDetails,
    /// The state has the priority and the group of each message, and the earlier messages of each key.
    MessageTags,
    /// The state records when an attempt began.
    AttemptTimes,
    /// Each role has its own share of the remembered message ids, and an id's window begins when its message is due.
    IdsPerRole,
    /// The id of a message that was lost can be used again.
    ReusableIds,
    /// Each consumer counts the messages that have expired before it finished them.
    ExpiryCounts,
    /// At the limit of roles, idle job queues are forgotten as well as empty roles.
    IdleQueueEviction,
    /// A job that the consumer's filter rejects becomes a dead letter.
    FilteredDeadLetters,
    /// A job that is done keeps that outcome if its message is removed before another consumer has finished it.
    LastingJobOutcomes,
    /// The state records the store's members.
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
    /// The state records its limit for ids, its losses, and the gaps in its history.
    Records,
    /// An entry forgets a limited number of old ids, and the messages that it expires count once for each consumer.
    BoundedExpiry,
    /// The jobs of a schedule that allows no overlap are of one group.
    ScheduleGroups,
    /// A time to live counts from when the message is due, and not from when it is stored.
    LifeFromDueTime,
    /// Each consumer counts the attempts of a message that have ended with the death of their worker.
    CrashCounts,
    /// A finished message stays until it expires or is evicted, and the state records which consumers have processed it.
    History,
}

impl Rule {
    /// The first format that has this rule.
    const fn since(self) -> Format {
        match self {
            Self::Eras
            | Self::ConsumerDetails
            | Self::MessageTags
            | Self::AttemptTimes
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
            Self::Records | Self::BoundedExpiry | Self::ScheduleGroups => Format::V4,
            Self::LifeFromDueTime | Self::CrashCounts | Self::History => Format::V5,
        }
    }
}

impl Format {
    /// The format in which a leader serves.
    pub const LATEST: Format = Format::V5;

    /// The format's number, as operators see it.
    #[must_use]
    pub fn number(self) -> u8 {
        self as u8 + 1
    }

    /// Whether a rule holds for the entries of this format.
    #[inline]
    pub(crate) fn has(self, rule: Rule) -> bool {
        self >= rule.since()
    }

    /// Raises this format to `other`, unless it is later already.
    pub(crate) fn raise_to(&mut self, other: Format) {
        *self = other.max(*self);
    }

    /// The earliest format that is not before this one, and has a rule.
    pub(crate) fn with(self, rule: Rule) -> Format {
        self.max(rule.since())
    }

    /// The first line of the anchor file.
    pub(crate) fn anchor_line(self) -> &'static [u8] {
        match self {
            Format::V1 => b"rolecast store 1\n",
            Format::V2 => b"rolecast store 2\n",
            Format::V3 => b"rolecast store 3\n",
            Format::V4 => b"rolecast store 4\n",
            Format::V5 => b"rolecast store 5\n",
        }
    }

    /// Splits an anchor into its format and the bytes after its first line; `None` if the format is unknown.
    pub(crate) fn split_anchor(bytes: &[u8]) -> Option<(Format, &[u8])> {
        let mut known = [Format::V1, Format::V2, Format::V3, Format::V4, Format::V5].into_iter();
        known.find_map(|format| Some((format, bytes.strip_prefix(format.anchor_line())?)))
    }
}

impl Command {
    /// The earliest format that a store can have after this command.
    pub(crate) fn format(&self) -> Format {
        match self {
            Command::Upgrade => Format::V2,
            Command::Reconfigure(_) => Format::V3,
            Command::LimitIds(_) => Format::V4,
            Command::RaiseFormat { format, .. } => *format,
            _ => Format::V1,
        }
    }
}
