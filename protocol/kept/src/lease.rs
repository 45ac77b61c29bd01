//! What a worker and the leader say to each other about an attempt with a lease.
//!
//! The leader sends the [`LeaseTerms`] with the job. From then on the worker speaks first, to whichever keeper leads: it claims the attempt, renews it, and hands in its outcome.
//! Every [`Report`] may be repeated.

use std::ops::RangeInclusive;
use std::time::Duration;

use rolecast_queue::{AttemptId, Outcome};
use serde::{Deserialize, Serialize};

use crate::command::ConsumerId;

/// A guess: an attempt with an order outlasts ten seconds without a leader.
pub const DEFAULT_LEASE: Duration = Duration::from_secs(15);
/// The lengths that a consumer may choose.
pub const LEASES: RangeInclusive<Duration> =
    Duration::from_secs(2)..=Duration::from_secs(24 * 60 * 60);
/// The most reports in one query.
pub const REPORTS_MAX: usize = 4_096;
/// The bits that every [secret](LeaseTerms::secret) has above its random ones. JSON holds 53 bits exactly.
pub const SECRET_MARK: u64 = 0b11 << 51;
/// The leader holds a larger message only until the first renewal, so its worker sends that early.
pub const HELD_BYTES_MAX: usize = 4 << 10;
const LAST_LEASE_MIN: Duration = Duration::from_secs(10);

/// What a worker has to know of its attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseTerms {
    /// The id of its store.
    pub store: u64,
    /// The attempt.
    pub attempt: AttemptId,
    /// Its id for programs, which only the keepers can compute.
    pub secret: u64,
    /// How long the leader waits for a renewal.
    pub lease_ms: u64,
    /// Whether later messages wait for it.
    pub is_ordered: bool,
    /// Whether the job may be begun only once.
    pub runs_once: bool,
    /// Whether its worker has to be in the log before it begins.
    pub is_recorded: bool,
}

/// A node's news about attempts of one consumer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reports {
    /// The id of their store.
    pub store: u64,
    /// The consumer.
    pub consumer: ConsumerId,
    /// Whether their worker has got them through another node, and speaks through this one from now on.
    pub takes_over: bool,
    /// At most [`REPORTS_MAX`].
    pub reports: Vec<Report>,
}

/// The news about one attempt.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// The attempt.
    pub attempt: AttemptId,
    /// See [`LeaseTerms::secret`].
    pub secret: u64,
    /// What has become of it.
    pub news: News,
}

/// What has become of an attempt.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum News {
    /// The program begins it once this is granted.
    Claim {
        /// How long the program may go on after its node has gone.
        margin_ms: u64,
        /// Whether the grant has to be in the log.
        is_recorded: bool,
    },
    /// The program is at work.
    Renew {
        /// Whether the program is another process than its node.
        outlives_node: bool,
        /// What is left of such a program's time limit.
        time_left_ms: Option<u64>,
    },
    /// It has ended, and the outcome has gone out as the reply to the job.
    Replied {
        /// Whether that was a result.
        is_done: bool,
    },
    /// It has ended like this.
    End(Outcome),
}

/// The leader's answer to a [`Report`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Verdict {
    /// The lease is granted, or the outcome is stored.
    Accepted,
    /// The log lacks it. The worker reports again, with the outcome if it has one.
    Missing,
    /// The program has to stop, and has one last lease for that.
    Cancelled,
    /// The attempt is not this worker's any more, or the job has another outcome.
    Over,
}

impl LeaseTerms {
    /// Whether the program may begin only after a [claim](News::Claim).
    #[must_use]
    pub fn needs_claim(&self) -> bool {
        self.is_ordered || self.is_recorded
    }

    /// How long a worker relies on a grant, from when it has asked. It gives up first even if its clock is a fifth slower.
    #[must_use]
    pub fn valid_for(&self) -> Duration {
        Duration::from_millis(self.lease_ms) * 4 / 5
    }

    /// The time between two renewals.
    #[must_use]
    pub fn renewed_every(&self) -> Duration {
        Duration::from_millis(self.lease_ms).min(DEFAULT_LEASE) / 15
    }

    /// How long a program that was told to stop keeps its attempt.
    #[must_use]
    pub fn last_lease(&self) -> Duration {
        last_lease(self.lease_ms)
    }
}

pub(crate) fn last_lease(lease_ms: u64) -> Duration {
    Duration::from_millis(lease_ms).max(LAST_LEASE_MIN)
}
