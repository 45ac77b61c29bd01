//! The lease under which a worker runs an attempt of a kept job.
//!
//! The keepers' leader answers a worker's [`Pull`] with jobs and their [`LeaseTerms`]. The worker then claims the attempt if the terms require that, renews the lease and reports the outcome, each with [`News`].
//! Whichever keeper leads at that time answers with a [`Verdict`].

use std::ops::RangeInclusive;
use std::time::Duration;

use rolecast_membership::{CONSUMER_PREFIX, DISPATCHER_PREFIX, RoleName};
use serde::{Deserialize, Serialize};

use crate::{AttemptId, Outcome};

/// The consumer of kept jobs, and of workers that name none.
pub const DEFAULT_CONSUMER: &str = "default";
/// The default length of a lease. It is a guess, which lets an ordered attempt survive ten seconds without a leader.
pub const DEFAULT_LEASE: Duration = Duration::from_secs(15);
/// The lease lengths that a consumer may choose.
pub const LEASES: RangeInclusive<Duration> =
    Duration::from_secs(2)..=Duration::from_secs(24 * 60 * 60);
/// The longest payload or result of a kept job.
pub const KEPT_BYTES_MAX: usize = 1 << 20;
/// How long the leader holds a [`Pull`] for which it has no job. A worker pulls about that often, even if it wants nothing.
pub const PULL_HELD_FOR: Duration = Duration::from_secs(5);
const LAST_LEASE_MIN: Duration = Duration::from_secs(10);

/// Names a durable subscription to a role.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ConsumerId {
    /// The role.
    pub role: RoleName,
    /// The consumer's name within that role.
    pub name: String,
}

impl ConsumerId {
    /// The queue whose workers get this consumer's messages. That of the default consumer has the role's name.
    ///
    /// # Errors
    /// A sentence that says what is wrong with the names.
    pub fn queue(&self) -> Result<RoleName, String> {
        let ConsumerId { role, name } = self;
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
        if name.is_empty() || !name.bytes().all(is_allowed) {
            return Err(format!(
                "{name:?} is not a consumer's name: use ASCII letters, digits, '-', '_' and '.'"
            ));
        }
        let queue = if name == DEFAULT_CONSUMER {
            role.to_string()
        } else {
            format!("{CONSUMER_PREFIX}{name}:{role}")
        };
        let longest = RoleName::new(&format!("{DISPATCHER_PREFIX}{queue}"));
        longest.and_then(|_| RoleName::new(&queue)).map_err(|_| {
            "the names are too long: a role with kept messages has at most 108 bytes, or 93 together with the name of a consumer".to_owned()
        })
    }
}

/// A worker's request for jobs, which replaces its earlier one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent")]
pub struct Pull {
    /// The worker's [number](crate::WorkerId::number).
    pub worker: u16,
    /// Distinguishes this worker from all others that its node has had.
    pub incarnation: u64,
    /// It rises with each of the worker's pulls.
    pub number: u64,
    /// The previous pull, if the worker still awaits its answer.
    pub follows: Option<u64>,
    /// The pulls whose answers the worker will never see.
    pub lost: Vec<u64>,
    /// How many jobs it can begin at once.
    pub free: u32,
    /// How many more it would hold until it has slots for them.
    pub ahead: u32,
    /// The minimum time between the starts of two jobs of the queue, if this worker limits the rate.
    pub interval: Option<Duration>,
    /// How many jobs it has begun that are not kept. They count towards the rate too.
    pub started_in_memory: u64,
    /// Whether it runs a job.
    pub is_running: bool,
    /// Whether its program has turned to something else, so that it gets a job only if no other worker is free.
    pub is_away: bool,
    /// Whether it takes no jobs for now.
    pub is_gated: bool,
    /// Whether it takes no jobs any more.
    pub is_leaving: bool,
}

/// What a worker has to know about its attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseTerms {
    /// The id of the store that has the job.
    pub store: u64,
    /// The attempt.
    pub attempt: AttemptId,
    /// The id by which programs refer to the attempt. Only the keepers can compute it.
    pub secret: u64,
    /// How long the leader waits for a renewal.
    pub lease_ms: u64,
    /// Whether later messages wait for this attempt to end.
    pub is_ordered: bool,
    /// Whether the job may be begun only once.
    pub runs_once: bool,
    /// Whether the log has to name the worker before the attempt begins.
    pub is_recorded: bool,
}

/// What a worker reports about an attempt.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum News {
    /// The worker asks for the lease. Its program begins once the lease is granted.
    Claim {
        /// How long the program may keep running after its node has gone.
        margin_ms: u64,
        /// Whether the grant has to be in the log.
        is_recorded: bool,
    },
    /// The program is still running the attempt.
    Renew {
        /// Whether the program runs in a different process than its node.
        outlives_node: bool,
        /// What is left of such a program's time limit.
        time_left_ms: Option<u64>,
    },
    /// The attempt has ended with this outcome.
    End(Outcome),
}

/// The leader's answer to [`News`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Verdict {
    /// The lease is granted, or the outcome is stored.
    Accepted,
    /// The grant or the outcome is not in the log. The worker reports again, with the outcome if it has one.
    Missing,
    /// The program has to stop within one last lease.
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

    /// How long a worker relies on a grant, counted from its request. The worker gives up before the leader even if its clock is a fifth slower.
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

/// How long a program that was told to stop keeps an attempt whose lease has this length.
#[must_use]
pub fn last_lease(lease_ms: u64) -> Duration {
    Duration::from_millis(lease_ms).max(LAST_LEASE_MIN)
}
