//! The query in which a node reports on its workers' leased attempts.
//!
//! The terms, news and verdicts of a lease are defined in [`rolecast_queue`], because workers use them too.
//! Every [`Report`] may be repeated.

use rolecast_queue::AttemptId;
pub(crate) use rolecast_queue::last_lease;
pub use rolecast_queue::{DEFAULT_LEASE, HELD_BYTES_MAX, LEASES, LeaseTerms, News, Verdict};
use serde::{Deserialize, Serialize};

use crate::command::ConsumerId;

/// The most reports in one query.
pub const REPORTS_MAX: usize = 4_096;
/// The bits that every [secret](LeaseTerms::secret) has above its random ones. JSON holds 53 bits exactly.
pub const SECRET_MARK: u64 = 0b11 << 51;

/// A node's reports about attempts of one consumer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reports {
    /// The id of their store.
    pub store: u64,
    /// The consumer.
    pub consumer: ConsumerId,
    /// Whether the worker got these attempts through another node, and reports through this node from now on.
    pub takes_over: bool,
    /// At most [`REPORTS_MAX`].
    pub reports: Vec<Report>,
}

/// The report about one attempt.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// The attempt.
    pub attempt: AttemptId,
    /// See [`LeaseTerms::secret`].
    pub secret: u64,
    /// What has become of the attempt.
    pub news: News,
}
