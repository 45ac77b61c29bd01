//! Bugs that can be planted on purpose, to show that the checks find them.
//!
//! Each has its place in the code of the nodes that use this crate. Without the feature `canaries` none can be planted.

/// A bug that can be planted to show that a check finds it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Canary {
    /// A client resends its parts to a run that already has them.
    SentTwice,
    /// A job is tried once more than its client allows.
    OneAttemptMore,
    /// A client treats a worker that was cut off as one that refused the job.
    LostIsRefused,
    /// A retry goes to any free worker, also to one that has just failed it.
    AnyWorkerRetries,
    /// A client retries a job that a worker has rejected.
    RejectedIsRetried,
    /// A keyed job goes on with the parts of a client that has withdrawn them.
    WithdrawnCounts,
}

impl Canary {
    /// All of them.
    pub const ALL: [Canary; 6] = [
        Canary::SentTwice,
        Canary::OneAttemptMore,
        Canary::LostIsRefused,
        Canary::AnyWorkerRetries,
        Canary::RejectedIsRetried,
        Canary::WithdrawnCounts,
    ];
}

#[cfg(feature = "canaries")]
thread_local! {
    static PLANTED: std::cell::Cell<Option<Canary>> = const { std::cell::Cell::new(None) };
}

/// Plants a bug, or none, in the queues of this thread.
#[cfg(feature = "canaries")]
pub fn plant(canary: Option<Canary>) {
    PLANTED.set(canary);
}

/// Whether this bug is planted in the queues of this thread.
#[cfg(feature = "canaries")]
pub fn is_planted(canary: Canary) -> bool {
    PLANTED.get() == Some(canary)
}

/// Production builds have no planted bugs.
#[cfg(not(feature = "canaries"))]
pub const fn is_planted(_: Canary) -> bool {
    false
}
