//! Who gets the next job of a queue: a pure core without I/O, clock or randomness.
//!
//! One node is the **dispatcher** of a queue.
//! Clients tell it how urgent their next jobs are, workers how many they would take, and it hands out **grants**: a client that has one sends its most urgent job straight to that worker.
//! So no payload passes the dispatcher, and a million waiting jobs cost it nothing.
//! Nothing is lost when it dies: clients and workers report to its successor.
//!
//! Only the client of a job says where it runs, so that it never runs twice at the same time, however many dispatchers there are for a moment.
//! A worker takes no more jobs than it said, whatever a dispatcher believes.
//!
//! A **keyed job** is one to which many clients send parts; `keys.rs` says how they all find the same worker.

pub mod canary;
mod dispatcher;
mod keys;
mod messages;
mod rate;
mod retry;
mod totals;

pub use dispatcher::{Dispatcher, Predecessors, QueryId};
pub use messages::{
    Demand, DispatchQuery, DispatchReply, Grants, HEADS_MAX, JobKey, KEY_BYTES_MAX, KeyTooLong,
    LONG_POLL_TIMEOUT, Locate, Location, QueueHead, QueueStatus, Released, ReportDetails, RunId,
    WorkerCounts, WorkerReport, WorkerStatus, or_default,
};
pub use retry::{BackOff, FailedWorkers};
pub use totals::Totals;
