//! One attempt at one worker: the request that carries it, and the [`Outcome`] that its reply stands for.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use rolecast_membership::NodeId;
use rolecast_protocol::Refusal;
use rolecast_queue::{Outcome, Restriction};
use tokio::time::Instant;

use super::backlog::{Backlog, Slot};
use super::capacity::PacketPermit;
use super::packet::{Address, JobHeader, WorkerRequest, outcome_in, pack};
use super::timing::Wait;
use crate::error::{NotSent, SendError};
use crate::node::layer::Core;
use crate::runtime::clock::deadline_in;
use crate::{Channel, Headers, HolderChange};

/// A granted worker that does not appear in this node's view within this time has gone.
const SEEN_WITHIN: Duration = Duration::from_millis(500);
/// The copy of a longer payload counts against the node's memory while its attempt runs.
const UNCOUNTED_BYTES_MAX: usize = 4 << 10;
/// The failure reason of a job that the program dropped.
pub(super) const DROPPED: &str = "the worker's program dropped the job without a result";

/// One attempt of a job, with the slot that it has.
pub(super) struct Attempt<'a> {
    pub(super) core: &'a Core,
    pub(super) backlog: &'a Arc<Backlog>,
    pub(super) slot: Slot,
    /// Its number, from 1.
    pub(super) number: u32,
    pub(super) priority: u8,
    pub(super) restriction: &'a Restriction,
    pub(super) payload: &'a [u8],
    /// The program's headers, which travel as those of the request.
    pub(super) headers: &'a Headers,
    /// When a worker that has not begun it gives it back.
    pub(super) begin_by: Option<Instant>,
    /// When it is cancelled, and counts as interrupted.
    pub(super) end_by: Option<Instant>,
    /// How long the job has been due, if this is its first attempt.
    pub(super) waited: Option<Duration>,
}

impl Attempt<'_> {
    /// Sends the job to the worker, and waits for the outcome. Dropped before it resolved, the request is cancelled.
    pub(super) async fn run(&self) -> Outcome {
        let _packet = if self.payload.len() > UNCOUNTED_BYTES_MAX {
            Some(Box::pin(self.reserve_packet()).await)
        } else {
            None
        };
        let header = JobHeader {
            address: Address {
                worker: self.slot.worker.number,
                is_suspect: self.restriction.is_suspect,
                is_isolated: self.restriction.is_isolated,
                begins_within_ms: self.begins_within_ms(),
            },
            attempt: self.number,
            priority: self.priority,
            is_granted: self.slot.is_granted,
            reserves_slot: !self.slot.is_granted || self.slot.may_be_used_again(),
        };
        let mut wait = Wait {
            timing: &self.backlog.waits,
            time: self.waited,
        };
        let job = pack(&WorkerRequest::Job(header), self.payload);
        let reply = self.request(&job).await;
        let outcome = reply.map_or_else(|error| outcome_of(&error), outcome_in);
        wait.time.take_if(|_| matches!(outcome, Outcome::Returned));
        if header.reserves_slot && matches!(outcome, Outcome::Done(_)) {
            self.backlog.reuse(self.slot);
        }
        outcome
    }

    /// Waits for the memory for a copy of the payload, but not beyond the job's deadline.
    async fn reserve_packet(&self) -> PacketPermit<'_> {
        let capacity = &self.backlog.capacity;
        let room = capacity.room_to_send(self.payload.len());
        match self.begin_by.or(self.end_by) {
            Some(deadline) => drop(self.core.timeout_at(deadline, room).await),
            None => room.await,
        }
        capacity.count_packet(self.payload.len())
    }

    fn begins_within_ms(&self) -> Option<u32> {
        let left = self.begin_by?.saturating_duration_since(Instant::now());
        left.as_millis().try_into().ok()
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

/// What the failure of an attempt's request means for the attempt.
fn outcome_of(error: &SendError) -> Outcome {
    if !error.may_have_arrived() {
        Outcome::Returned
    } else if is_dropped(error) {
        Outcome::Failed(DROPPED.to_owned())
    } else if error.is_timeout() {
        Outcome::Interrupted { is_counted: false }
    } else {
        Outcome::Lost
    }
}

/// Whether the worker has dropped a request unanswered.
fn is_dropped(error: &SendError) -> bool {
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
