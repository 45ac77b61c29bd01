//! The entries of the log: the leader's time, a command, and the messages that the command stores.

use std::ops::Range;

use bytes::Bytes;
use rolecast_membership::{NodeId, RoleName};
use rolecast_protocol::Filter;
use rolecast_queue::{AttemptId, BackOff};
pub use rolecast_queue::{ConsumerId, DEFAULT_CONSUMER};
use serde::{Deserialize, Serialize};

use crate::format::Format;
use crate::state::attempts::{Holder, Key};
use crate::state::history::Amount;
use crate::state::members::Members;
use crate::state::schedules::Step;

/// Conditions on headers, as names and values.
pub(crate) type Conditions = Vec<(String, String)>;

/// How a consumer gets its messages. A field that is `None` keeps its previous value, or its default.
///
/// The fields are a format on disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConsumerSettings {
    /// The conditions on headers, as names and values.
    pub conditions: Option<Vec<(String, String)>>,
    /// How often a message may fail.
    pub attempts: Option<u32>,
    /// The pauses between its attempts.
    pub back_off: Option<BackOff>,
    /// Whether a message is delivered only when all earlier ones are finished.
    pub is_in_order: Option<bool>,
}

impl ConsumerSettings {
    /// The filter that the conditions describe; `None` if they are invalid.
    pub(crate) fn filter(&self) -> Option<Filter> {
        filter_of(self.conditions.as_deref().unwrap_or_default())
    }

    /// These settings with those that `newer` has.
    pub(crate) fn updated(&self, newer: ConsumerSettings) -> Self {
        ConsumerSettings {
            conditions: newer.conditions.or_else(|| self.conditions.clone()),
            attempts: newer.attempts.or(self.attempts),
            back_off: newer.back_off.or(self.back_off),
            is_in_order: newer.is_in_order.or(self.is_in_order),
        }
    }
}

/// Further settings of a consumer. A field that is `None` keeps its previous value, or its default.
///
/// The fields are a format on disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tuning {
    /// The length of a lease.
    pub lease_ms: Option<u64>,
    /// How long the result of a job stays.
    pub results_ms: Option<u64>,
    /// Whether no attempt begins.
    pub is_paused: Option<bool>,
}

impl Tuning {
    /// These settings with those that `newer` has.
    pub(crate) fn updated(self, newer: Tuning) -> Self {
        Tuning {
            lease_ms: newer.lease_ms.or(self.lease_ms),
            results_ms: newer.results_ms.or(self.results_ms),
            is_paused: newer
                .is_paused
                .or(self.is_paused)
                .filter(|is_paused| *is_paused),
        }
    }
}

/// Whether some message could match both filters.
pub(crate) fn filters_overlap(one: &[(String, String)], other: &[(String, String)]) -> bool {
    let covers = |wide: &str, narrow: &str| {
        wide == narrow
            || wide
                .strip_suffix('*')
                .is_some_and(|prefix| narrow.starts_with(prefix))
    };
    one.iter().all(|(name, value)| {
        let mut rivals = other.iter().filter(|(rival, _)| rival == name);
        rivals.all(|(_, rival)| covers(value, rival) || covers(rival, value))
    })
}

pub(crate) fn filter_of(conditions: &[(String, String)]) -> Option<Filter> {
    let mut conditions = conditions.iter();
    conditions.try_fold(Filter::new(), |all, (name, value)| {
        all.matching(name, value).ok()
    })
}

/// Whether two filters have the same conditions, in any order.
pub(crate) fn is_same_filter(one: &[(String, String)], other: &[(String, String)]) -> bool {
    one.iter().all(|condition| other.contains(condition))
        && other.iter().all(|condition| one.contains(condition))
}

/// Which leader has proposed an entry, and when by the store's clock and by the keepers' wall clocks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Stamp {
    /// A random number for each leadership.
    pub(crate) leader: u32,
    pub(crate) now_ms: u64,
    /// The wall-clock time. If [`Stamp::DOUBTFUL`] is set, this is the last reading that was trusted.
    pub(crate) wall_ms: u64,
}

impl Stamp {
    /// Set in `wall_ms` while the wall clocks show an earlier time than they once did. It puts the stamp far ahead, so the next leader adds no time.
    pub(crate) const DOUBTFUL: u64 = 1 << 62;

    pub(crate) fn is_doubtful(self) -> bool {
        self.wall_ms & Self::DOUBTFUL != 0
    }

    pub(crate) fn trusted_wall_ms(self) -> u64 {
        self.wall_ms & !Self::DOUBTFUL
    }
}

/// A change to the state. Variants and fields are a format on disk: only append variants.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Command {
    /// Stores the batch in the entry's body, unless the sender's batch of this number was stored before.
    Store {
        sender: u64,
        number: u64,
    },
    /// Creates a consumer, or changes its settings. Only logs of earlier releases have this instead of `Configure`.
    Subscribe(ConsumerId, ConsumerSettings),
    /// Counts an attempt of each message, before any worker sees it. Only formats 1 and 2 have this instead of `Open`.
    Begin(ConsumerId, Vec<u64>),
    /// Ends messages that have no open attempt. The entry's body has their results, one after the other.
    Settle(ConsumerId, Vec<Settled>),
    /// Removes what has outlived its time to live.
    Expire,
    Purge(RoleName, Vec<Range<u64>>),
    /// Removes messages of which no keeper has an intact copy.
    GiveUp(RoleName, Vec<u64>),
    /// Requeues dead letters.
    Revive {
        role: RoleName,
        consumer: Option<String>,
        positions: Range<u64>,
    },
    Forget(ConsumerId),
    /// Begins format 2. Only logs of earlier releases have this.
    Upgrade,
    /// Stores a batch like `Store`, and each message removes the earlier messages with its key.
    Replace {
        sender: u64,
        number: u64,
    },
    /// Creates a consumer, or changes its settings. A new consumer gets no message below `first_position`.
    Configure {
        consumer: ConsumerId,
        settings: ConsumerSettings,
        first_position: u64,
        /// Whether the filter that it replaces stays in reserve.
        reserves_filter: bool,
    },
    /// Keeps the messages that match a filter for a while, because a worker waits to use it.
    Reserve(ConsumerId, Conditions),
    /// Redelivers the stored messages from a position on.
    Rewind(ConsumerId, u64),
    Limit(RoleName, Option<u64>),
    /// Begins an era in a store that works, since it may have been restored.
    Renew {
        nonce: u64,
        wall_ms: u64,
    },
    /// Removes the finished messages that were held since the era began.
    EndHold,
    /// Stores a batch in which each job replaces the job with the same id, unless that job is running or has ended.
    Reschedule {
        sender: u64,
        number: u64,
        replaces: bool,
        /// The positions of the jobs that the leader knows to be running.
        running: Vec<u64>,
    },
    /// Named the workers of attempts without a lease, and has no effect. Only logs of earlier releases have this.
    Assign(ConsumerId, Vec<(u64, NodeId)>),
    /// The last entry of a configuration, which names the next one. It begins format 3 in the logs of earlier releases.
    Reconfigure(Members),
    /// Begins an attempt of each message, which stays in the state until `Close` ends it. A consumer keeps the first key that it gets.
    Open(ConsumerId, Key, Vec<u64>),
    /// Records who holds the leases of open attempts.
    Grant(ConsumerId, Vec<(AttemptId, Holder)>),
    /// Ends attempts that `Open` has begun. The entry's body has their results, which count even if the attempt was closed before.
    Close(ConsumerId, Vec<(AttemptId, Next)>),
    Tune(ConsumerId, Tuning),
    /// Ends the back-off of all messages.
    RetryNow(ConsumerId),
    /// Removes the results in these ranges, and the messages that all consumers have finished.
    PurgeFinished(RoleName, Vec<Range<u64>>),
    /// Changes schedules. The entry's body is a batch with their jobs.
    Recur(Vec<Step>),
    /// Sets how many ids the store remembers. It begins format 4 in the logs of release 0.1.5.
    LimitIds(u64),
    /// Stores a batch in which the id of each job is free as soon as that job has ended.
    StoreFreeingIds {
        sender: u64,
        number: u64,
        replaces: bool,
        /// Set if the jobs replace those with the same ids, as with `Reschedule`.
        running: Option<Vec<u64>>,
    },
    /// Begins a format from 5 on, and sets how many ids the store remembers. A leader proposes it first in a store of any earlier format.
    RaiseFormat {
        format: Format,
        ids_max: u64,
    },
    /// Records that the results at these positions have been fetched.
    NoteFetched(Vec<(RoleName, Vec<Range<u64>>)>),
    /// Removes the oldest history of all roles, until this much is free.
    Evict {
        amount: Amount,
        /// Whether the oldest results go, fetched or not, instead of the finished messages and the fetched results.
        takes_unfetched: bool,
    },
}

impl Command {
    /// Whether the body of its entry is a batch of messages.
    pub(crate) fn stores_batch(&self) -> bool {
        use Command::{Recur, Replace, Reschedule, Store, StoreFreeingIds};
        matches!(
            self,
            Store { .. } | Replace { .. } | Reschedule { .. } | StoreFreeingIds { .. } | Recur(_)
        )
    }
}

/// The end of one attempt.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Settled {
    pub(crate) position: u64,
    pub(crate) next: Next,
}

/// What becomes of a message at one consumer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Next {
    /// The message is finished, with a result of this length, or with none.
    Done {
        result_bytes: u32,
    },
    /// The attempt has failed, and the message is due again after a pause. Only format 1 has this instead of `Failed`.
    Retry {
        pause_ms: u64,
    },
    Dead {
        reason: String,
    },
    /// No worker has seen the message, so the attempt is taken back.
    Returned,
    /// The attempt has failed for this reason, and the message is due again after a pause.
    Failed {
        pause_ms: u64,
        reason: String,
        /// See [`Restriction::is_suspect`](rolecast_queue::Restriction::is_suspect).
        is_suspect: bool,
    },
    /// A program may have begun the attempt, so its number is used up, but it does not count as a failure.
    Requeued,
    /// The consumer's filter rejects the message.
    Discarded,
}

impl Next {
    pub(crate) fn result_bytes(&self) -> u32 {
        match self {
            Next::Done { result_bytes } => *result_bytes,
            _ => 0,
        }
    }
}

pub(crate) fn encode(stamp: Stamp, command: &Command, body: &[u8]) -> Bytes {
    let mut bytes = Vec::with_capacity(64 + body.len());
    postcard::to_extend(&(stamp, command), &mut bytes).expect("writing to a Vec cannot fail");
    bytes.extend_from_slice(body);
    bytes.into()
}

pub(crate) fn decode(entry: &[u8]) -> Option<(Stamp, Command, &[u8])> {
    let ((stamp, command), body) = postcard::take_from_bytes(entry).ok()?;
    Some((stamp, command, body))
}

/// Whether this release can apply an entry. No other entry may enter a log, because skipping it would make the keepers' states differ.
pub(crate) fn is_known(entry: &[u8]) -> bool {
    decode(entry).is_some()
}

#[cfg(test)]
mod tests;
