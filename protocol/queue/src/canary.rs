//! Bugs that can be planted on purpose, to show that the checks find them.
//!
//! Each is an `if is_planted(..)` statement of its own.

rolecast_membership::canaries! {
    /// A client resends its parts to a run that already has them.
    SentTwice,
    /// A retry goes to any free worker, also to one that has just failed it.
    AnyWorkerRetries,
}
