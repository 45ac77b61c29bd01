//! The numbers of this node's calls, and the bounds on them.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use rolecast_membership::{Epoch, Time};
use rolecast_protocol::CallId;
use tokio::sync::{Semaphore, SemaphorePermit};

use super::Shared;
use crate::error::NotSent;

/// The numbers of this node's calls, and the bounds on them.
pub(super) struct CallBudget {
    /// The next number for a call to one holder. It starts above every number that an earlier process with this key may have used.
    next_number: AtomicU64,
    outstanding: AtomicUsize,
    /// One permit for each byte of calls that may wait for the driver.
    pub(super) queue_bytes: Semaphore,
    /// Until this time in microseconds, the driver would take any short reply at once.
    takes_replies_until: AtomicU64,
}

impl CallBudget {
    pub(super) fn new(epoch: Epoch) -> Self {
        CallBudget {
            next_number: AtomicU64::new(epoch.0.max(1) << NUMBERS_PER_EPOCH_BITS),
            outstanding: AtomicUsize::new(0),
            queue_bytes: Semaphore::new(CALL_QUEUE_BYTES),
            takes_replies_until: AtomicU64::new(0),
        }
    }
}

impl Shared {
    /// A number for a call to one holder, which no other call of this node has or ever had.
    ///
    /// Epochs are at least the wall clock in milliseconds, so no process uses up the numbers between its epoch and the next.
    pub(crate) fn number_call(&self) -> CallId {
        CallId(self.calls.next_number.fetch_add(1, Ordering::Relaxed))
    }

    /// Counts a call as outstanding until the permit is dropped.
    pub(crate) fn begin_call(self: &Arc<Self>) -> Result<CallPermit, NotSent> {
        let max = self.limits.calls_max;
        let permit = CallPermit {
            shared: Arc::clone(self),
        };
        if self.calls.outstanding.fetch_add(1, Ordering::Relaxed) >= max {
            return Err(NotSent::TooManyCalls { max });
        }
        Ok(permit)
    }

    /// As [`reserve_call`](Self::reserve_call), without waiting and without using up the task's cooperative budget.
    pub(crate) fn try_reserve_call(&self, payload_bytes: usize) -> Option<SemaphorePermit<'_>> {
        let room = &self.calls.queue_bytes;
        room.try_acquire_many(call_cost(payload_bytes)).ok()
    }

    /// Reserves room in the driver's queue for a call with this payload; waiters are served in order.
    pub(crate) async fn reserve_call(
        &self,
        payload_bytes: usize,
    ) -> Result<SemaphorePermit<'_>, NotSent> {
        let cost = call_cost(payload_bytes);
        let room = self.calls.queue_bytes.acquire_many(cost).await;
        room.map_err(|_| NotSent::Closed(self.closed_reason()))
    }

    /// Releases the room of calls that the engine has taken.
    pub(crate) fn release_calls(&self, cost: usize) {
        self.calls.queue_bytes.add_permits(cost);
    }

    /// The driver says until when a reply need not wait for it.
    pub(crate) fn take_replies_until(&self, time: Time) {
        (self.calls.takes_replies_until).store(time.as_micros(), Ordering::Release);
    }

    /// Whether the driver has just said that every request is awaited, and that there is room for replies.
    pub(crate) fn takes_replies(&self) -> bool {
        self.clock.now().as_micros() < self.calls.takes_replies_until.load(Ordering::Acquire)
    }
}

/// The room that a call takes in the driver's queue.
fn call_cost(payload_bytes: usize) -> u32 {
    payload_bytes.clamp(1, CALL_QUEUE_BYTES) as u32
}

/// One outstanding call.
pub(crate) struct CallPermit {
    shared: Arc<Shared>,
}

impl Drop for CallPermit {
    fn drop(&mut self) {
        self.shared
            .calls
            .outstanding
            .fetch_sub(1, Ordering::Relaxed);
    }
}

/// Each epoch has 2^20 call numbers.
const NUMBERS_PER_EPOCH_BITS: u32 = 20;
/// Bytes of calls that may wait for the driver.
const CALL_QUEUE_BYTES: usize = 4 << 20;
