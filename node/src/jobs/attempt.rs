//! One attempt at one worker: the request that carries it, and the [`Outcome`] that its reply stands for.
//!
//! Plain, detached and kept jobs all travel this way.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use rolecast_membership::NodeId;
use rolecast_protocol::Refusal;
use rolecast_queue::{
    AttemptId, ConsumerId, Direction, Fence, LeaseTerms, Outcome, Restriction, WorkerId,
};
use tokio::time::Instant;

use super::backlog::{Backlog, Slot};
use super::capacity::PacketPermit;
use super::compat::{Form, strip_leaving};
use super::packet::{
    Address, JobHeader, KeptJob, Leasing, Marks, Retries, WorkerRequest, outcome_in, pack,
};
use super::timing::Wait;
use crate::error::{NotSent, SendError};
use crate::node::layer::Core;
use crate::runtime::clock::deadline_in;
use crate::runtime::encode;
use crate::{Channel, Headers, HolderChange};

/// A granted worker that does not appear in this node's view within this time has gone.
const SEEN_WITHIN: Duration = Duration::from_millis(500);
/// The pause after a worker refuses a detached job, which it does while its node has no capacity for retries.
const REFUSED_PAUSE: Duration = Duration::from_millis(10);
/// The copy of a longer payload counts against the node's memory while its attempt runs.
const UNCOUNTED_BYTES_MAX: usize = 4 << 10;
/// The timeout of a leader's short requests to a worker.
pub(super) const ANSWERED_WITHIN: Duration = Duration::from_secs(3);
/// The failure reason of a job that the program dropped.
pub(super) const DROPPED: &str = "the worker's program dropped the job without a result";

/// One attempt of a job, with the slot that it has.
pub(crate) struct Attempt<'a> {
    pub(crate) core: &'a Core,
    pub(crate) backlog: &'a Arc<Backlog>,
    pub(crate) slot: Slot,
    /// Its number, from 1.
    pub(crate) number: u32,
    pub(crate) priority: u8,
    pub(crate) restriction: &'a Restriction,
    pub(crate) holder: Holder<'a>,
    pub(crate) payload: &'a [u8],
    /// The program's headers, which travel as those of the request.
    pub(crate) headers: &'a Headers,
    /// When a worker that has not begun it gives it back.
    pub(crate) begin_by: Option<Instant>,
    /// When it is cancelled, and counts as interrupted.
    pub(crate) end_by: Option<Instant>,
    /// How long the job has been due, if this is its first attempt.
    pub(crate) waited: Option<Duration>,
}

/// Who holds a job's lifecycle while the attempt runs.
pub(crate) enum Holder<'a> {
    /// This client, which waits for the result.
    Client,
    /// None: the attempt counts as done when the worker has taken it, and is the last one.
    Nobody,
    /// As `Nobody`, and the worker is responsible for further attempts.
    Worker(Box<Retries>),
    /// The keepers, whose leader is this node.
    Keepers {
        origin: NodeId,
        job: &'a KeptJob,
        attempt: AttemptId,
        fence: Fence,
        lease: Option<(&'a ConsumerId, &'a LeaseTerms)>,
        /// Whether the slot may go to the next message without a grant.
        may_reuse_slot: bool,
        /// Set to the worker if it waits for [`KeptWorker::confirm`].
        leaving: &'a OnceLock<NodeId>,
    },
}

impl Attempt<'_> {
    /// Sends the job to the worker, and waits for the outcome. Dropped before it resolved, the request is cancelled.
    pub(crate) async fn run(&self) -> Outcome {
        let may_reuse_slot = match self.holder {
            Holder::Client => true,
            Holder::Keepers { may_reuse_slot, .. } => may_reuse_slot,
            Holder::Nobody | Holder::Worker(_) => false,
        };
        let header = JobHeader {
            attempt: self.number,
            priority: self.priority,
            is_awaited: matches!(self.holder, Holder::Client | Holder::Keepers { .. }),
            is_granted: self.slot.is_granted,
            reserves_slot: may_reuse_slot
                && (!self.slot.is_granted || self.slot.may_be_used_again()),
        };
        let _packet = if self.payload.len() > UNCOUNTED_BYTES_MAX {
            Some(Box::pin(self.reserve_packet()).await)
        } else {
            None
        };
        let mut wait = Wait {
            timing: &self.backlog.waits,
            is_kept: matches!(self.holder, Holder::Keepers { .. }),
            time: self.waited,
        };
        let outcome = self.conclude(self.send(header).await);
        wait.time.take_if(|_| matches!(outcome, Outcome::Returned));
        match outcome {
            Outcome::Done(_) if header.reserves_slot => self.backlog.reuse(self.slot),
            Outcome::Returned if matches!(self.holder, Holder::Worker(_)) => {
                Box::pin(self.core.pause(REFUSED_PAUSE)).await;
            }
            _ => {}
        }
        outcome
    }

    /// Waits for the memory for a copy of the payload, but not beyond the job's deadline. A keeper's windows bound its attempts already.
    async fn reserve_packet(&self) -> PacketPermit<'_> {
        let capacity = &self.backlog.capacity;
        let room = capacity.room_to_send(self.payload.len());
        match (&self.holder, self.begin_by.or(self.end_by)) {
            (Holder::Keepers { .. }, _) => {}
            (_, Some(deadline)) => drop(self.core.timeout_at(deadline, room).await),
            (_, None) => room.await,
        }
        capacity.count_packet(self.payload.len())
    }

    fn conclude(&self, mut reply: Result<Bytes, SendError>) -> Outcome {
        if let Holder::Keepers { leaving, .. } = self.holder
            && strip_leaving(&mut reply)
        {
            leaving.get_or_init(|| self.slot.worker.node);
        }
        // A worker with leases drops a request only if it reports the attempt by itself, or is
        // closing. Neither means that the job has failed.
        if self.is_leased()
            && reply
                .as_ref()
                .is_err_and(|error| is_dropped(error) || error.is_timeout())
        {
            return Outcome::Lost;
        }
        outcome_of(reply)
    }

    pub(super) fn is_leased(&self) -> bool {
        matches!(self.holder, Holder::Keepers { lease: Some(_), .. })
    }

    /// Sends the job in the latest form that the worker knows.
    async fn send(&self, header: JobHeader) -> Result<Bytes, SendError> {
        let mut form = self.first_form();
        loop {
            let reply = self.request(&self.pack(header, form)).await;
            // A worker with leases knows every form,
            // and may have begun a job whose request it drops.
            if !reply.as_ref().is_err_and(is_dropped) || self.is_leased() {
                return reply;
            }
            match self.fall_back(form) {
                Some(older) => form = older,
                None => return reply,
            }
        }
    }

    fn pack(&self, header: JobHeader, form: Form) -> Bytes {
        let mut marks = Marks {
            is_suspect: self.restriction.is_suspect,
            ..Marks::default()
        };
        let request = match &self.holder {
            _ if form == Form::Plain => WorkerRequest::Job(header),
            Holder::Client | Holder::Nobody => WorkerRequest::Job(header),
            Holder::Worker(retries) => WorkerRequest::Detached(header, retries.clone()),
            Holder::Keepers {
                origin,
                job,
                attempt,
                fence,
                lease,
                ..
            } => {
                marks.attempt = lease.is_none().then_some(*attempt);
                marks.lease = lease.map(|(consumer, &terms)| {
                    Box::new(Leasing {
                        consumer: consumer.name.clone(),
                        terms,
                    })
                });
                marks.group.clone_from(&job.group);
                WorkerRequest::Kept(header, *origin, Box::new(KeptJob::clone(job)), *fence)
            }
        };
        let marks = match marks.lease.take() {
            Some(lease) => WorkerRequest::Leased(marks, lease),
            None => WorkerRequest::Marked(marks),
        };
        match (self.address(), form) {
            (Some(address), Form::Marked) => pack(&(address, marks, &request), self.payload),
            (Some(address), Form::Unmarked) => pack(&(address, &request), self.payload),
            (None, Form::Marked) => pack(&(marks, &request), self.payload),
            _ => pack(&request, self.payload),
        }
    }

    /// `None` if the worker or the dispatcher knows no numbers.
    fn address(&self) -> Option<WorkerRequest> {
        let worker = Some(self.slot.worker.number).filter(|number| *number != WorkerId::ANY)?;
        let left = self
            .begin_by
            .map(|at| at.saturating_duration_since(Instant::now()));
        let mut address = Address {
            worker,
            may_share: !self.restriction.is_isolated,
            begins_within_ms: left.and_then(|left| left.as_millis().try_into().ok()),
            ..Address::default()
        };
        if let Holder::Worker(retries) = &self.holder {
            let mut failed = retries.failed_workers.clone();
            address.failed.carry(Direction::Out, failed.iter_mut());
        }
        Some(WorkerRequest::Addressed(address))
    }

    /// Sends one request, which the worker handles in `Crew::receive`.
    async fn request(&self, job: &Bytes) -> Result<Bytes, SendError> {
        let workers = &self.backlog.workers;
        let time_left = |end_by: Instant| end_by.saturating_duration_since(Instant::now());
        let node = self.slot.worker.node;
        let mut is_first = true;
        loop {
            let timeout = self.end_by.map_or(Duration::MAX, time_left);
            match (workers.request_node(node, job.clone(), self.headers, timeout)).await {
                Err(SendError::NotSent(NotSent::NoHolder { .. })) if is_first => is_first = false,
                reply => return reply,
            }
            Box::pin(wait_for_worker(workers, node)).await;
        }
    }
}

/// A worker's node, to which the keepers' leader sends requests about attempts that have already begun.
#[derive(Clone)]
pub(crate) struct KeptWorker {
    pub(crate) workers: Channel,
    pub(crate) node: NodeId,
    pub(crate) fence: Fence,
}

impl KeptWorker {
    /// Tells the worker to stop an attempt. A worker that cannot be reached stops by itself, or is told after the next census.
    pub(crate) async fn cancel(&self, attempt: AttemptId) {
        drop(
            self.ask(&WorkerRequest::Cancel(self.fence, attempt), ANSWERED_WITHIN)
                .await,
        );
    }

    pub(super) async fn ask(
        &self,
        request: &WorkerRequest,
        timeout: Duration,
    ) -> Result<Bytes, SendError> {
        let request = self.workers.request(encode(request)).to(self.node);
        Ok(request.timeout(timeout).await?.payload)
    }
}

pub(super) fn outcome_of(reply: Result<Bytes, SendError>) -> Outcome {
    match reply {
        Ok(reply) => outcome_in(reply),
        Err(error) if !error.may_have_arrived() => Outcome::Returned,
        Err(error) if is_dropped(&error) => Outcome::Failed(DROPPED.to_owned()),
        Err(error) if error.is_timeout() => Outcome::Interrupted { is_counted: false },
        Err(_) => Outcome::Lost,
    }
}

/// Whether the worker has dropped a request unanswered.
pub(super) fn is_dropped(error: &SendError) -> bool {
    matches!(
        error,
        SendError::Refused {
            reason: Refusal::Dropped,
            ..
        }
    )
}

/// Waits briefly for a worker to appear in this node's view, which may lag behind the dispatcher's. Returns whether it did.
pub(super) async fn wait_for_worker(workers: &Channel, worker: NodeId) -> bool {
    let appears = async {
        let mut changes = workers.holder_changes().ok()?;
        while changes.next().await? != HolderChange::Came(worker) {}
        Some(())
    };
    let seen = workers
        .core()
        .timeout_at(deadline_in(SEEN_WITHIN), appears)
        .await;
    seen.flatten().is_some()
}

/// The jitter of a back-off. It derives from the node's id, so that simulations are repeatable.
pub(super) fn jitter(core: &Core) -> u16 {
    let mix = |seed: u64, byte: &u8| seed.rotate_left(8) ^ u64::from(*byte);
    let seed = core.id().as_bytes().iter().fold(core.unique_number(), mix);
    // Fibonacci hashing spreads consecutive numbers evenly.
    (seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 48) as u16
}
