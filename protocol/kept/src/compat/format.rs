//! The store formats, and the capabilities that each one has added.
//!
//! All keepers have to derive the same state from the same log, whatever their releases.
//! So a change in how entries are applied takes effect only with the format that introduces it.

use serde::{Deserialize, Serialize};

use crate::command::{Command, Next};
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
    /// The format of release 0.1.4.
    V3,
    /// The limit for ids follows the store's size, and tickets identify their jobs.
    V4,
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
    /// A keeper campaigns at once when a stopping leader asks it to.
    LeadershipTransfer,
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
    /// The state records its limit for ids, its losses, and the gaps in its history. Keepers of release 0.1.4 cannot take part.
    Records,
    /// An entry forgets a limited number of old ids, and the messages that it expires count once for each consumer.
    BoundedExpiry,
    /// The jobs of a schedule that allows no overlap are of one group.
    ScheduleGroups,
    /// A traceback may follow the reason of a dead letter.
    Tracebacks,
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
            | Self::LastingJobOutcomes
            | Self::LeadershipTransfer => Format::V2,
            Self::Members
            | Self::Leases
            | Self::DiscardTracking
            | Self::RemovalDetails
            | Self::JobIndex
            | Self::GroupRefusal => Format::V3,
            Self::Records | Self::BoundedExpiry | Self::ScheduleGroups | Self::Tracebacks => {
                Format::V4
            }
        }
    }
}

impl Format {
    /// The format that this release writes, unless an operator holds the store back.
    pub const LATEST: Format = Format::V4;

    /// The format of a store that was just created.
    pub(crate) const INITIAL: Format = Format::V1;

    /// The latest format that the setting `store-format` allows; `None` if the setting is invalid.
    #[must_use]
    pub fn from_setting(number: Option<u8>) -> Option<Format> {
        match number {
            None => Some(Format::LATEST),
            Some(2) => Some(Format::V2),
            Some(3) => Some(Format::V3),
            Some(4) => Some(Format::V4),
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

    /// Whether this format has every capability of `other`.
    pub(crate) fn includes(self, other: Format) -> bool {
        self >= other
    }

    /// Upgrades this format to `other`, unless it is later already.
    pub(crate) fn raise_to(&mut self, other: Format) {
        *self = other.max(*self);
    }

    /// The earliest format that includes this one and has a capability.
    pub(crate) fn with(self, capability: Capability) -> Format {
        self.max(capability.since())
    }

    /// The latest format that all of these formats include.
    pub(crate) fn common(formats: impl IntoIterator<Item = Format>) -> Format {
        formats.into_iter().min().unwrap_or(Format::LATEST)
    }

    /// The latest format up to this one that a store can enter without naming its members.
    pub(crate) fn without_members(self) -> Format {
        self.min(Format::V2)
    }

    /// The nearest outcome of an attempt that a log in this format can record.
    pub(crate) fn recordable(self, next: Next) -> Next {
        match next {
            Next::Failed { pause_ms, .. } if !self.has(Capability::FailureReasons) => {
                Next::Retry { pause_ms }
            }
            Next::Discarded if !self.has(Capability::DiscardTracking) => {
                Next::Done { result_bytes: 0 }
            }
            next => next,
        }
    }
}

/// How directories, keepers and backup clients state their formats.
impl Format {
    /// The first line of the anchor file.
    pub(crate) fn anchor_line(self) -> &'static [u8] {
        match self {
            Format::V1 => b"rolecast store 1\n",
            Format::V2 => b"rolecast store 2\n",
            Format::V3 => b"rolecast store 3\n",
            Format::V4 => b"rolecast store 4\n",
        }
    }

    /// Splits an anchor into its format and the bytes after its first line; `None` if the format is unknown.
    pub(crate) fn split_anchor(bytes: &[u8]) -> Option<(Format, &[u8])> {
        let mut known = [Format::V1, Format::V2, Format::V3, Format::V4].into_iter();
        known.find_map(|format| Some((format, bytes.strip_prefix(format.anchor_line())?)))
    }

    /// The latest format that a keeper is known to support from its incarnation alone.
    pub(crate) fn of_incarnation(incarnation: u64) -> Format {
        if incarnation >> 32 == KNOWS_FORMAT_2 {
            Format::V2
        } else {
            Format::V1
        }
    }

    /// The nearest format that release 0.1.4 can decode. It would refuse a whole message that names a later one.
    pub(crate) fn as_known_to_0_1_4(self) -> Format {
        self.min(Format::V3)
    }

    /// The format with a number, or the latest one if this release does not know that number.
    pub(crate) fn up_to(number: u8) -> Format {
        match number {
            ..=1 => Format::V1,
            _ => Format::from_setting(Some(number)).unwrap_or(Format::LATEST),
        }
    }

    /// What a backup client sends after its request, to name its format.
    pub(crate) fn backup_trailer() -> (Format, u8) {
        (Format::LATEST.as_known_to_0_1_4(), Format::LATEST.number())
    }

    /// The format that a backup client has named. Release 0.1.3 names none, and release 0.1.4 sends no number.
    pub(crate) fn of_backup_client(trailer: &[u8]) -> Format {
        match postcard::take_from_bytes(trailer) {
            Ok((format, [])) => format,
            Ok((_, [number, ..])) => Format::up_to(*number),
            Err(_) => Format::V2,
        }
    }
}

impl Command {
    /// The earliest format that a store can have after this command.
    pub(crate) fn format(&self) -> Format {
        match self {
            Command::Upgrade => Format::V2,
            Command::Reconfigure(_) => Format::V3,
            Command::LimitIds(_) => Format::V4,
            _ => Format::V1,
        }
    }
}

impl Query {
    /// The format that a store needs to serve this query.
    #[must_use]
    pub fn format(&self) -> Format {
        match self {
            Query::StoreWith { .. }
            | Query::Job(..)
            | Query::Jobs(_)
            | Query::SubscribeFrom(..)
            | Query::CheckIn(_)
            | Query::Rewind(..)
            | Query::Limit(..)
            | Query::Backup(_)
            | Query::Readmit => Format::V2,
            Query::Report(_)
            | Query::Attempt { .. }
            | Query::Tune(..)
            | Query::RetryNow(_)
            | Query::PurgeFinished { .. }
            | Query::PurgeDead(_)
            | Query::PlanPurge(..)
            | Query::Schedule(_)
            | Query::Schedules(_) => Format::V3,
            Query::StoreFreeingIds { .. } | Query::FindJobs(..) => Format::V4,
            _ => Format::V1,
        }
    }

    /// Whether a keeper of an earlier release, or a store in an earlier format, may refuse this query as unknown.
    #[must_use]
    pub fn may_need_upgrade(&self) -> bool {
        self.format() > Format::V1
    }
}

/// A keeper's incarnation, marked so that earlier releases see that the keeper supports format 2.
pub(crate) fn incarnation_of(random: u32) -> u64 {
    KNOWS_FORMAT_2 << 32 | u64::from(random)
}

/// The upper half of a marked incarnation. The mark has no field of its own, because release 0.1.2 would misread such an envelope.
const KNOWS_FORMAT_2: u64 = 0x524b_7632;
