//! What the programs have done and observed. Entries refer to each other by their indexes in the lists.

use std::sync::{Mutex, MutexGuard, Weak};
use std::time::Duration;

use rolecast::{LockGuard, Loss, NodeId, Outcome, SendError};

pub(crate) struct History(Mutex<Log>);

#[derive(Default)]
pub(crate) struct Log {
    /// Whether nothing is broken in this run, apart from the observer.
    pub(crate) is_calm: bool,
    /// The longest time that the network has taken for a request that was answered at once.
    pub(crate) slowest_round_trip: Duration,
    steps: u64,
    /// How many sends, calls and jobs of live processes have no outcome yet.
    pub(crate) unfinished: usize,
    pub(crate) processes: Vec<Process>,
    pub(crate) subscriptions: Vec<Subscription>,
    pub(crate) multicasts: Vec<Multicast>,
    pub(crate) calls: Vec<Call>,
    pub(crate) jobs: Vec<Job>,
    /// The guards of each lock, in the order in which it was granted.
    pub(crate) grants: [Vec<(u64, Weak<LockGuard>)>; 2],
}

/// Orders all events of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Step(u64);

#[derive(Debug)]
pub(crate) struct Process {
    pub(crate) node: NodeId,
    pub(crate) only_observes: bool,
    pub(crate) ended: Option<Step>,
}

/// A role that gets multicasts, named after how its senders treat a slow holder.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Room {
    Waits,
    Evicts,
    KeepsLast,
    /// A role that has observers, but no holder.
    Unheld,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Awaited,
    Skipping,
    Observer,
}

#[derive(Debug)]
pub(crate) struct Subscription {
    pub(crate) process: usize,
    /// `None` for the pattern of all rooms that have holders.
    pub(crate) room: Option<Room>,
    pub(crate) kind: Kind,
    /// Whether its filter leaves out the multicasts with odd indexes.
    pub(crate) is_filtered: bool,
    /// The length of the longest payload that it accepts.
    pub(crate) bytes_max: usize,
    /// Whether it never pauses.
    pub(crate) is_quick: bool,
    pub(crate) opened: Step,
    pub(crate) announced: Option<Step>,
    pub(crate) ended: Option<Step>,
    pub(crate) messages: Vec<(usize, Step)>,
    pub(crate) losses: Vec<ReportedLoss>,
}

#[derive(Debug)]
pub(crate) struct ReportedLoss {
    pub(crate) loss: Loss,
    /// `None` if the loss concerns all rooms of a pattern.
    pub(crate) room: Option<Room>,
    pub(crate) step: Step,
}

#[derive(Debug)]
pub(crate) struct Multicast {
    pub(crate) process: usize,
    pub(crate) room: Room,
    pub(crate) key: usize,
    pub(crate) is_published: bool,
    pub(crate) bytes: usize,
    /// Its sequence number, once a holder has received it.
    pub(crate) seq: Option<u64>,
    pub(crate) begun: Step,
    pub(crate) sent: Option<Result<(), SendError>>,
    /// Its sender's incarnation, once it has been received.
    pub(crate) epoch: Option<rolecast::Epoch>,
    /// The receipt's outcome, its number of holders, and the step at which the sender learned the outcome.
    pub(crate) outcome: Option<(Outcome, usize, Step)>,
}

#[derive(Debug)]
pub(crate) struct Call {
    pub(crate) key: Option<usize>,
    pub(crate) is_request: bool,
    pub(crate) timeout: Duration,
    pub(crate) made_at: Duration,
    pub(crate) result: Option<Result<(), SendError>>,
    pub(crate) runs: Vec<Execution>,
}

#[derive(Debug)]
pub(crate) struct Job {
    pub(crate) submitted_at: Duration,
    pub(crate) result: Option<Result<(), String>>,
    pub(crate) attempts: Vec<Execution>,
}

/// One task's work on a call or a job.
#[derive(Debug)]
pub(crate) struct Execution {
    pub(crate) process: usize,
    pub(crate) begun_at: Duration,
    pub(crate) begun: Step,
    pub(crate) ended: Option<Step>,
    /// The time until the deadline when the task began; only requests have one.
    pub(crate) time_left: Option<Duration>,
}

impl History {
    pub(crate) fn new(is_calm: bool) -> Self {
        History(Mutex::new(Log {
            is_calm,
            ..Log::default()
        }))
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, Log> {
        self.0
            .lock()
            .unwrap_or_else(std::sync::PoisonError::into_inner)
    }

    pub(crate) fn begin_process(&self, node: NodeId, only_observes: bool) -> usize {
        let ended = None;
        append(
            &mut self.lock().processes,
            Process {
                node,
                only_observes,
                ended,
            },
        )
    }

    pub(crate) fn end_process(&self, process: usize) {
        let mut log = self.lock();
        log.processes[process].ended = Some(log.step());
    }
}

impl Log {
    pub(crate) fn step(&mut self) -> Step {
        self.steps += 1;
        Step(self.steps)
    }
}

/// Appends an item, and returns its index.
pub(crate) fn append<T>(list: &mut Vec<T>, item: T) -> usize {
    list.push(item);
    list.len() - 1
}
