//! The decisions of a job queue: a pure core without I/O, clock or randomness.
//!
//! The [`Lifecycle`] of a job decides what follows each of its attempts, and the [`Dispatcher`] where they run.
//!
//! One node is the **dispatcher** of a queue.
//! Clients report their next jobs, and workers their free slots. The dispatcher replies with **grants**: a client that has one sends its most urgent job straight to that worker.
//! So no payload passes the dispatcher, and a million waiting jobs cost it nothing.
//! Nothing is lost when it dies: clients and workers report to its successor.
//!
//! Only a job's client decides where it runs, so a job never runs twice at the same time, even while there are several dispatchers.
//! A worker accepts no more jobs than it has slots, whatever a dispatcher grants.
//!
//! A **kept job** needs no dispatcher: its worker sends a [`Pull`] to the keepers' leader.
//!
//! A **keyed job** is one to which many clients send parts; `keys.rs` says how they all find the same worker.

mod activity;
pub mod canary;
mod dispatcher;
mod keys;
mod lease;
mod lifecycle;
mod messages;
mod rate;
mod retry;
mod totals;
mod traceback;
mod worker_id;

pub use activity::Activity;
pub use dispatcher::{Dispatcher, Predecessors, QueryId};
pub use lease::{
    ConsumerId, DEFAULT_CONSUMER, DEFAULT_LEASE, KEPT_BYTES_MAX, LEASES, LeaseTerms, News,
    PULL_HELD_FOR, Pull, Verdict, last_lease,
};
pub use lifecycle::{
    DEFAULT_ATTEMPTS, Decision, Failure, GRACE_PERIOD, JobPhase, JobStatus, Lifecycle, Outcome,
    RetryPolicy, truncate,
};
pub use messages::{
    AttemptId, Demand, DispatchQuery, DispatchReply, Grants, HEADS_MAX, JobInfo, JobKey,
    KEY_BYTES_MAX, KeyTooLong, LISTED_ERROR_BYTES_MAX, LISTED_RETRIES_MAX, LONG_POLL_TIMEOUT,
    Locate, Location, QueueHead, QueueStatus, Released, ReportDetails, RunId, Suspects,
    WorkerCounts, WorkerReport, WorkerStatus,
};
pub use rate::RateLimiter;
pub use retry::{BackOff, FailedWorkers, Restriction};
pub use totals::Totals;
pub use traceback::{append_traceback, split_traceback, with_traceback};
pub use worker_id::WorkerId;
