//! Bugs that can be planted on purpose, to show that the checks find them.
//!
//! Each is an `if planted!(..)` statement of its own.

pub(crate) use rolecast_membership::planted;

rolecast_membership::canaries! {
    /// A keeper answers before its writes are synced.
    AnswersBeforeSync,
    /// A new segment is used before its name is synced.
    DirectoryNotSynced,
    /// A new leader begins the attempts of its predecessor again at once.
    ForgetsRunningAttempts,
    /// A retired keeper takes its seat back when the member is away.
    RetiredKeeperReturns,
    /// A schedule does not remember the times that it has run.
    ForgetsScheduledRuns,
    /// A turn does all the work that waits.
    IgnoresTurnBudget,
}
