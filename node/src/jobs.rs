//! Queues: jobs that wait until a worker is free.
//!
//! One of a queue's workers is its dispatcher ([`rolecast_queue`]): clients report their waiting jobs, workers report their free slots, and the dispatcher matches them.
//! Each job goes straight from its client to its worker, as a request, and its client keeps it until it is done.
//! Kept jobs bypass the dispatcher: a worker pulls them from the keepers' leader (`worker/kept.rs`).
//! This layer sends and receives with the public API, and takes everything else from [`Core`].
//!
//! What follows an attempt is decided by the job's [`Lifecycle`](rolecast_queue::Lifecycle); these files carry its inputs and outputs.
//!
//! A plain job passes through the first seven files, in this order.
//!
//! | file | contents |
//! | --- | --- |
//! | `submit.rs` | a job at its client, from `submit` to its result |
//! | `backlog.rs` | this node's waiting jobs, by restriction and priority |
//! | `dispatching.rs` | querying, running and electing the dispatcher |
//! | `attempt.rs` | the request that carries one attempt, and its outcome |
//! | `crew.rs` | a node's workers of one queue, and the choice of one for a job |
//! | `worker.rs`, `worker/` | a worker, and its jobs until the program takes them |
//! | `job.rs` | a job that the program has taken, until it ends |
//! | `reporting.rs` | a worker's task, which reports to the dispatcher |
//! | `ticket.rs` | a job that is submitted in the background |
//! | `leases.rs` | a node's kept attempts, and their outcomes until those are stored |
//! | `announcing.rs` | showing a backlog while the queue has no dispatcher |
//! | `keyed.rs`, `keyed/` | jobs to which many clients send parts |
//! | `packet.rs` | the messages between client and worker |
//! | `result.rs` | results and errors |
//! | `info.rs` | the state of queues |
//! | `timing.rs` | the histograms of how long jobs wait and run |

mod announcing;
mod attempt;
mod backlog;
mod capacity;
mod crew;
mod dispatching;
mod info;
mod job;
mod keyed;
mod leases;
mod packet;
mod reporting;
mod result;
mod submit;
mod ticket;
mod timing;
mod worker;

use rolecast_membership::{DISPATCHER_PREFIX, RoleName, RoleNameError, WORKER_PREFIX};

use crate::Channel;
use crate::node::layer::Core;

pub(crate) use backlog::Backlogs;
pub(crate) use crew::{cancel_attempt, invite_workers};
pub(crate) use info::jobs_in_memory;
pub use info::{KeptQueueInfo, QueueInfo, WorkerInfo};
pub use job::Job;
pub(crate) use job::failure_text;
pub use keyed::{KeyedJob, Part, Parts};
pub(crate) use leases::{INTERRUPTED, Lease};
pub use packet::KeptJob;
pub use result::{JobError, JobResult};
pub use submit::{Queue, Submit};
pub use ticket::{Ticket, TicketState};
pub use timing::label_jobs_by_queue;
pub(crate) use worker::{Gate, Invitation, KeptAttempt, PullContext, Puller};
pub use worker::{StartWorker, Worker};

impl Core {
    /// This layer's state in a node.
    pub(crate) fn backlogs(&self) -> &Backlogs {
        self.state()
    }

    pub(crate) fn leases(&self) -> &leases::Leases {
        &self.backlogs().leases
    }

    /// Whether a worker of this node takes the jobs of a queue, other than the one behind this gate.
    pub(crate) fn has_open_worker(&self, queue: &RoleName, except: Option<&Gate>) -> bool {
        let except = except.map_or(rolecast_queue::WorkerId::ANY, Gate::number);
        self.backlogs().crews.has_open_worker(queue, except)
    }
}

/// The channel to the workers of a queue.
pub(crate) fn workers_channel(core: &Core, queue: &RoleName) -> Channel {
    core.channel(role(WORKER_PREFIX, queue))
}

fn role(prefix: &str, queue: &RoleName) -> Result<RoleName, RoleNameError> {
    RoleName::new(&format!("{prefix}{queue}"))
}
