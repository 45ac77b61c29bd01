//! The error of every operation on kept messages.

use rolecast_membership::{RoleName, RoleNameError};
use rolecast_protocol::HeaderError;

use crate::error::{NotSent, RegisterError};

/// Why an operation on kept messages has failed, or why a message was not taken.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum KeptError {
    /// Nothing was done: a name or a header is invalid, the payload is too large, this process may not use the role, or the node is closed.
    #[error(transparent)]
    NotSent(#[from] NotSent),
    /// Nothing was done: an argument cannot be used with kept messages.
    #[error("{reason}")]
    Invalid {
        /// What is wrong with it.
        reason: String,
    },
    /// Nothing was done: this node knows of no keeper.
    #[error(
        "no node keeps messages, as far as this one knows: start the electors with a store, such as `rolecast node --elector 1/1 --store DIR`"
    )]
    NoKeepers,
    /// Nothing was done: the keepers have no majority, or no leader.
    #[error("the keepers are unavailable: {reason}")]
    Unavailable {
        /// What they wait for.
        reason: String,
    },
    /// Nothing was stored: a keeper is at its limit of disk space or memory, or no majority of the keepers has room on its disks.
    #[error(
        "the store is full: let consumers catch up, purge messages, free space on the keepers' disks, or raise `--store-max` or `--memory-max`; `rolecast doctor` says which"
    )]
    Full,
    /// Nothing was stored: the role is at its [limit](crate::Kept::limit).
    #[error(
        "{role} is at its limit: let its consumers catch up, purge messages, or raise it with `rolecast kept limit`"
    )]
    #[non_exhaustive]
    RoleFull {
        /// The role.
        role: RoleName,
    },
    /// A [backup](crate::Node::backup_store) could not be written.
    #[error("{reason}")]
    Backup {
        /// What went wrong.
        reason: String,
    },
    /// Nothing was done: the store has too many roles, or a role too many consumers or keys.
    #[error("{reason}")]
    Limit {
        /// Which limit it is.
        reason: String,
    },
    /// The operation may have taken effect. A message with an [id](crate::KeptMulticast::id) can safely be sent again.
    #[error("unknown whether it was stored: {reason}")]
    Unknown {
        /// Why no answer came.
        reason: String,
    },
    /// The message's time to live ended before it was finished.
    #[error("it expired before it was finished")]
    Expired,
    /// The message was purged or [replaced](crate::KeptMulticast::replace) before it was finished.
    #[error("it was cancelled, purged or replaced before it was finished")]
    Purged,
    /// A consumer has given the message up, and it is a dead letter.
    #[error("it is a dead letter after attempt {attempts}: {reason}")]
    Dead {
        /// The number of the last attempt.
        attempts: u32,
        /// Why that one failed.
        reason: String,
    },
    /// The store has no such message, or no longer knows what became of it.
    #[error(
        "the store has no outcome for it: the ticket is wrong, its result was removed, or its time to live has ended"
    )]
    Forgotten,
    /// The job is done, but its result was not kept.
    #[error(
        "the job is done, but its result was not kept: it had more than 1 MiB or could not be encoded, or the store was full"
    )]
    ResultDropped,
    /// The consumer exists, but this node cannot be its worker.
    #[error("{reason}")]
    NoWorker {
        /// The text of the [`RegisterError`].
        reason: String,
    },
    /// Nothing was done: no schedule has this name.
    #[error("there is no schedule named {name}")]
    #[non_exhaustive]
    NoSchedule {
        /// The name.
        name: String,
    },
    /// Nothing was done: the schedule with this name belongs to a queue to which the caller may not send.
    #[error("the schedule {name} belongs to a queue to which you may not send")]
    #[non_exhaustive]
    ForeignSchedule {
        /// The name.
        name: String,
    },
    /// Nothing was submitted: the schedule's last job is unfinished, and its jobs do not [overlap](crate::SetSchedule::overlap).
    #[error(
        "the schedule's last job, {ticket}, is still waiting or running: wait for it, or cancel it"
    )]
    #[non_exhaustive]
    Overlap {
        /// The [ticket](crate::Node::ticket) of that job.
        ticket: String,
    },
}

impl KeptError {
    /// Whether the message may be in the store, or may have been there.
    #[must_use]
    pub fn may_be_stored(&self) -> bool {
        use KeptError::{Dead, Expired, Forgotten, Purged, ResultDropped, Unknown};
        matches!(
            self,
            Unknown { .. } | Expired | Purged | Dead { .. } | Forgotten | ResultDropped
        )
    }

    pub(super) fn invalid(reason: impl Into<String>) -> Self {
        let reason = reason.into();
        KeptError::Invalid { reason }
    }

    pub(super) fn unavailable(reason: impl ToString) -> Self {
        let reason = reason.to_string();
        KeptError::Unavailable { reason }
    }

    /// A keeper has replied with something that does not answer the query.
    pub(super) fn unexpected() -> Self {
        let reason = "the keeper's reply does not fit the query".to_owned();
        KeptError::Unknown { reason }
    }

    /// Converts the error to `Unknown`, because an earlier try may have taken effect.
    pub(super) fn into_unknown(self) -> Self {
        match self {
            KeptError::Unknown { .. } => self,
            KeptError::Unavailable { reason } => KeptError::Unknown { reason },
            KeptError::NoKeepers => KeptError::Unknown {
                reason: "the keepers have gone".to_owned(),
            },
            other => KeptError::Unknown {
                reason: other.to_string(),
            },
        }
    }
}

impl From<RoleNameError> for KeptError {
    fn from(error: RoleNameError) -> Self {
        NotSent::from(error).into()
    }
}

impl From<HeaderError> for KeptError {
    fn from(error: HeaderError) -> Self {
        NotSent::from(error).into()
    }
}

impl From<RegisterError> for KeptError {
    fn from(error: RegisterError) -> Self {
        match error {
            RegisterError::Name(error) => error.into(),
            RegisterError::Forbidden(error) => NotSent::from(error).into(),
            RegisterError::Closed(error) => NotSent::from(error).into(),
            other => KeptError::NoWorker {
                reason: other.to_string(),
            },
        }
    }
}
