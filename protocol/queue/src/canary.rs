//! Bugs that can be planted on purpose, to show that the checks find them.
//!
//! Each is one line with `is_planted` in `node/src/jobs`.

rolecast_membership::canaries! {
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
