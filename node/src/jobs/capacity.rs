//! The memory of one queue's jobs that have not ended.
//!
//! All queues use one [share](Share::Jobs) of the node's memory. A queue leaves a sixteenth of what it could have to the others.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::backlog::Backlog;
use crate::runtime::memory::{Charge, Counted, Memory, Share};

#[derive(Debug)]
pub(super) struct Capacity {
    charge: Charge,
    /// The jobs that wait for room, in their order. Only the first one watches the memory.
    line: tokio::sync::Mutex<()>,
    waiting: AtomicUsize,
    /// How many attempts have a [`PacketPermit`].
    sending: AtomicUsize,
}

/// Counts the copy of a long payload that an attempt sends, until it is dropped.
pub(super) struct PacketPermit<'a> {
    // This is dropped first, so that the attempts which the charge wakes see it.
    _counted: Counted<'a>,
    _charge: Charge,
}

/// Counts a job until it is dropped.
pub(super) struct JobPermit {
    pub(super) backlog: Arc<Backlog>,
    cost: usize,
}

impl Capacity {
    pub(super) fn new(memory: &Memory) -> Self {
        Capacity {
            charge: memory.charge(Share::Jobs, 0),
            line: tokio::sync::Mutex::default(),
            waiting: AtomicUsize::new(0),
            sending: AtomicUsize::new(0),
        }
    }

    /// Whether a job of this size would not have to wait.
    pub(super) fn admits(&self, bytes: usize) -> bool {
        self.waiting.load(Ordering::Relaxed) == 0 && self.has_room_for(bytes)
    }

    /// Waits until an attempt may copy a payload. Each queue may always have one attempt, because a running job may wait for a job of another queue. Cancel safe.
    pub(super) async fn room_to_send(&self, bytes: usize) {
        let memory = self.charge.memory();
        let is_first = || self.sending.load(Ordering::SeqCst) == 0;
        (memory.until(|| is_first() || memory.admits(Share::Running, bytes))).await;
    }

    pub(super) fn count_packet(&self, bytes: usize) -> PacketPermit<'_> {
        PacketPermit {
            _counted: Counted::new(&self.sending),
            _charge: self.charge.memory().charge(Share::Running, bytes),
        }
    }

    fn has_room_for(&self, bytes: usize) -> bool {
        let left_to_others = self.charge.bytes() / 15;
        (self.charge.memory()).admits(Share::Jobs, cost(bytes) + left_to_others)
    }
}

impl JobPermit {
    /// Counts a job of this size, unless it would have to wait.
    pub(super) fn try_new(backlog: Arc<Backlog>, bytes: usize) -> Result<Self, Arc<Backlog>> {
        if backlog.capacity.admits(bytes) {
            Ok(JobPermit::new(backlog, bytes))
        } else {
            Err(backlog)
        }
    }

    /// Waits for room behind the earlier jobs of the queue. Cancel safe.
    pub(super) async fn wait(backlog: Arc<Backlog>, bytes: usize) -> Self {
        let capacity = &backlog.capacity;
        let _waiting = Counted::new(&capacity.waiting);
        let _first = capacity.line.lock().await;
        let memory = capacity.charge.memory();
        memory.until(|| capacity.has_room_for(bytes)).await;
        JobPermit::new(Arc::clone(&backlog), bytes)
    }

    fn new(backlog: Arc<Backlog>, bytes: usize) -> Self {
        let cost = cost(bytes);
        backlog.capacity.charge.add(cost);
        JobPermit { backlog, cost }
    }
}

impl Drop for JobPermit {
    fn drop(&mut self) {
        self.backlog.capacity.charge.remove(self.cost);
    }
}

fn cost(bytes: usize) -> usize {
    (JOB_BYTES + bytes).max(COST_MIN)
}

/// What a waiting job needs besides its payload and its headers.
const JOB_BYTES: usize = 896;
const COST_MIN: usize = 1 << 10;
