//! Queues: jobs that wait until a worker is free.
//!
//! One of a queue's workers is its dispatcher ([`rolecast_queue`]): clients report their waiting jobs, workers report their free slots, and the dispatcher matches them.
//! Each job goes straight from its client to its worker, as a request, and its client keeps it until it is done.
//! This layer sends and receives with the public API, and takes everything else from [`Core`].
//!
//! A plain job passes through the first five files, in this order.
//!
//! | file | contents |
//! | --- | --- |
//! | `submit.rs` | a job at its client, from `submit` to its result |
//! | `backlog.rs` | this node's waiting jobs, by priority |
//! | `dispatching.rs` | querying, running and electing the dispatcher |
//! | `worker.rs` | a worker, its reports to the dispatcher, and its jobs until the program takes them |
//! | `job.rs` | a job that the program has taken, until it ends |
//! | `retry.rs` | back-off, and the workers that a retry avoids |
//! | `ticket.rs` | a job that is submitted in the background |
//! | `detached.rs` | retries of jobs whose clients do not wait |
//! | `handing.rs` | one attempt of a kept message, whose retries are the keepers' |
//! | `announcing.rs` | showing a backlog while the queue has no dispatcher |
//! | `keyed.rs`, `keyed/` | jobs to which many clients send parts |
//! | `packet.rs` | the messages between client and worker |
//! | `outcome.rs` | results and errors |
//! | `info.rs` | the state of queues |

mod announcing;
mod backlog;
mod detached;
mod dispatching;
mod handing;
mod info;
mod job;
mod keyed;
mod outcome;
mod packet;
mod retry;
mod submit;
mod ticket;
mod worker;

use rolecast_membership::{DISPATCHER_PREFIX, RoleName, RoleNameError, WORKER_PREFIX};

use crate::Channel;
use crate::node::layer::Core;

pub(crate) use backlog::Backlogs;
pub use handing::KeptJob;
pub(crate) use handing::{Handed, Handout, workers_of};
pub use info::{QueueInfo, WorkerInfo};
pub use job::Job;
pub use keyed::{KeyedJob, Part, Parts};
pub use outcome::{JobError, JobResult};
pub use submit::{Queue, Submit};
pub use ticket::{Ticket, TicketState};
pub(crate) use worker::Gate;
pub use worker::{StartWorker, Worker};

impl Core {
    /// This layer's state in a node.
    fn backlogs(&self) -> &Backlogs {
        self.state()
    }
}

/// The channel to the workers of a queue.
fn workers_channel(core: &Core, queue: &RoleName) -> Channel {
    core.channel(role(WORKER_PREFIX, queue))
}

fn role(prefix: &str, queue: &RoleName) -> Result<RoleName, RoleNameError> {
    RoleName::new(&format!("{prefix}{queue}"))
}
