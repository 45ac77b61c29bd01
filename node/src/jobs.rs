//! Queues: jobs that wait until a worker is free.
//!
//! One of a queue's workers is its dispatcher ([`rolecast_queue`]): clients report their waiting jobs, workers report their free slots, and the dispatcher matches them.
//! Each job goes straight from its client to its worker, as a request, and its client keeps it until it is done.
//! This layer sends and receives with the public API, and takes everything else from [`Core`].
//!
//! Begin with `submit.rs` for the client, and with `worker.rs` for the worker.
//!
//! | file | contents |
//! | --- | --- |
//! | `submit.rs`, `ticket.rs` | a job at its client, from `submit` to its result |
//! | `attempt.rs` | one attempt at one worker, and the back-off after it |
//! | `backlog.rs` | this node's waiting jobs, by priority |
//! | `announcing.rs` | showing them while the queue has no dispatcher |
//! | `worker.rs`, `job.rs` | the API of a worker |
//! | `desk.rs`, `reports.rs` | a worker's capacity, and its reports to the dispatcher |
//! | `detached.rs` | retries of jobs whose clients do not wait |
//! | `dispatching.rs` | choosing and running the dispatcher |
//! | `keyed.rs`, `participation.rs`, `source.rs` | a client's parts of a keyed job |
//! | `assembly.rs`, `parts.rs` | the parts of all clients at the worker |
//! | `packet.rs` | the messages between client and worker |
//! | `outcome.rs` | results and errors |
//! | `info.rs` | the state of queues |

mod announcing;
mod assembly;
mod attempt;
mod backlog;
mod desk;
mod detached;
mod dispatching;
mod info;
mod job;
mod keyed;
mod outcome;
mod packet;
mod participation;
mod parts;
mod reports;
mod source;
mod submit;
mod ticket;
mod worker;

use std::sync::Arc;
use std::time::Duration;

use rolecast_membership::{DISPATCHER_PREFIX, RoleName, RoleNameError, WORKER_PREFIX};
use rolecast_protocol::Pick;
use rolecast_queue::{Answer, Query, WAIT_FOR};

use crate::error::SendError;
use crate::node::layer::Core;
use crate::runtime::clock::deadline_in;
use crate::runtime::{decode, encode};
use crate::{Channel, Reply};

use backlog::Backlog;
pub(crate) use backlog::Backlogs;
pub use info::{QueueInfo, WorkerInfo};
pub use job::Job;
pub use keyed::KeyedJob;
pub use outcome::{JobError, JobResult};
pub use parts::{Part, Parts};
pub use submit::{Queue, Submit};
pub use ticket::{Ticket, TicketState};
pub use worker::{StartWorker, Worker};

impl Core {
    /// This layer's state in a node.
    fn backlogs(&self) -> &Backlogs {
        self.state()
    }
}

/// The channel to the workers of a queue.
fn workers(core: &Core, queue: &RoleName) -> Channel {
    core.channel(role(WORKER_PREFIX, queue))
}

/// The channel to a queue's dispatcher. While there are two dispatchers, this node sticks to one.
fn dispatcher(core: &Core, queue: &RoleName) -> Channel {
    let channel = core.channel(role(DISPATCHER_PREFIX, queue));
    channel.pick(Pick::Sticky("dispatcher".into()))
}

/// Queries a dispatcher as a client, after asking a daemon for a worker if the queue has none.
async fn ask_as_client(
    dispatcher: &Channel,
    backlog: &Arc<Backlog>,
    query: &Query,
) -> Option<Answer> {
    let (core, queue) = (&dispatcher.core(), &backlog.queue);
    let wants_worker = !matches!(query, Query::Demand(demand) if demand.heads.is_empty());
    if wants_worker && core.is_startable(queue) {
        let workers = workers(core, queue).holders().await;
        if workers.is_ok_and(|workers| workers.is_empty()) {
            core.request_start(queue, deadline_in(WAIT_FOR)).await;
        }
    }
    let reply = dispatcher.request(encode(query));
    let reply = reply.timeout(WAIT_FOR + GRACE).await;
    backlog.note_dispatcher(core, reply.is_ok());
    answer_in(dispatcher, reply).await
}

/// Queries a dispatcher as a worker. Returns `None` if there is none or it does not answer in time; the caller may then retry at once.
async fn ask(dispatcher: &Channel, query: &Query) -> Option<Answer> {
    let reply = dispatcher.request(encode(query)).timeout(GRACE).await;
    answer_in(dispatcher, reply).await
}

/// The answer in a reply; without one, returns when it is time to ask again.
async fn answer_in(dispatcher: &Channel, reply: Result<Reply, SendError>) -> Option<Answer> {
    match reply {
        Ok(reply) => decode(&reply.payload),
        Err(error) => {
            if !error.may_have_arrived() {
                // The queue has no worker yet, or is between two dispatchers.
                let _ = dispatcher.wait_for_holders(1).timeout(WAIT_FOR).await;
            }
            dispatcher.core().pause(PAUSE).await;
            None
        }
    }
}

/// How long past its deadline a dispatcher's answer is awaited.
const GRACE: Duration = Duration::from_millis(500);
/// The pause between two attempts to reach a dispatcher.
const PAUSE: Duration = Duration::from_millis(5);

fn role(prefix: &str, queue: &RoleName) -> Result<RoleName, RoleNameError> {
    RoleName::new(&format!("{prefix}{queue}"))
}
