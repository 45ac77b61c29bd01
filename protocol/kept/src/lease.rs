//! The query in which a node reports on its workers' attempts and pulls further ones, and its answer.
//!
//! The terms, news and verdicts of a lease are defined in [`rolecast_queue`], because workers use them too.
//! Every [`Report`] may be repeated.

use rolecast_queue::AttemptId;
pub(crate) use rolecast_queue::last_lease;
pub use rolecast_queue::{DEFAULT_LEASE, LEASES, LeaseTerms, News, Pull, Verdict};
use serde::{Deserialize, Serialize};

use crate::command::ConsumerId;
use crate::message::Message;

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
    /// What one of the node's workers wants next. Without reports, the answer waits for jobs.
    pub pull: Option<Pull>,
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

/// The answer to a [`Pull`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Handout {
    /// The jobs, in their order.
    pub deliveries: Vec<Delivery>,
    /// How long the pull had waited at the leader when it got them.
    pub held_ms: u64,
    /// Whether further jobs wait for a worker.
    pub has_more: bool,
    /// Whether the worker should pull again. Otherwise the leader invites it when there is work.
    pub is_served: bool,
}

/// A message for a worker.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Delivery {
    /// The message's attempt.
    pub attempt: AttemptId,
    /// The attempt's lease.
    pub terms: LeaseTerms,
    /// Whether a failure makes the message a dead letter.
    pub is_last: bool,
    /// Whether the worker had no slot for it, so that the leader does not count it as running.
    pub is_ahead: bool,
    /// See [`Restriction::is_suspect`](rolecast_queue::Restriction::is_suspect).
    pub is_suspect: bool,
    /// See [`Restriction::is_isolated`](rolecast_queue::Restriction::is_isolated).
    pub is_isolated: bool,
    /// How long ago the message was first due.
    pub overdue_ms: u64,
    /// The message.
    pub message: Message,
}
