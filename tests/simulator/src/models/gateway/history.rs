//! What the processes and their senders have seen. A message's payload is its index here.

use std::ops::Range;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use rolecast::{NodeId, Outcome, SendError};

use super::readers::Service;

pub(crate) struct History(Mutex<Log>);

#[derive(Default)]
pub(crate) struct Log {
    /// Whether this run has no network faults.
    pub(crate) is_calm: bool,
    /// The gateway that was cut off from the elector, and when.
    pub(crate) isolation: Option<(usize, Range<Duration>)>,
    /// Whether every reader of messages to one holder has a name and confirms them.
    pub(crate) is_mail_confirmed: bool,
    pub(crate) processes: Vec<Process>,
    pub(crate) multicasts: Vec<Multicast>,
    pub(crate) calls: Vec<Call>,
    pub(crate) jobs: Vec<Job>,
    /// The owners of the unique role.
    pub(crate) ownerships: Vec<Ownership>,
    /// The owners of the lock, which gets no messages.
    pub(crate) lock_ownerships: Vec<Ownership>,
    /// How many multicasts have succeeded although their role has at most an observer of a similar name.
    pub(crate) sent_to_nobody: usize,
}

/// One run of a program that reads a role.
#[derive(Debug)]
pub(crate) struct Process {
    pub(crate) node: NodeId,
    pub(crate) service: Service,
    /// When the process received the event `holding`.
    pub(crate) since: Duration,
    /// When it crashed, stopped, or began to hang for good.
    pub(crate) until: Option<Duration>,
    pub(crate) is_hanging: bool,
    /// Whether the process told its node how far it had come when it ended.
    pub(crate) has_stopped: bool,
    /// The multicasts that it has begun, and whether each was marked as redelivered.
    pub(crate) begun: Vec<(usize, bool)>,
    /// How many of its multicasts it has confirmed.
    pub(crate) confirmed: usize,
    /// The multicasts that it has handled, and when.
    pub(crate) multicasts: Vec<(usize, Duration)>,
    pub(crate) has_heard_of_loss: bool,
}

#[derive(Debug)]
pub(crate) struct Multicast {
    pub(crate) sent_at: Duration,
    pub(crate) is_sent: bool,
    pub(crate) is_large: bool,
    /// The receipt's outcome, and when the sender learned it.
    pub(crate) outcome: Option<(Outcome, Duration)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CallKind {
    Message,
    MessageToOwner,
    Request,
    RequestToAll,
}

#[derive(Debug)]
pub(crate) struct Call {
    pub(crate) kind: CallKind,
    pub(crate) key: Option<usize>,
    /// Whether the call was made well after the last fault.
    pub(crate) is_probe: bool,
    pub(crate) sent_at: Duration,
    pub(crate) result: Option<(Result<(), SendError>, Duration)>,
    pub(crate) runs: Vec<Run>,
}

#[derive(Debug)]
pub(crate) struct Run {
    pub(crate) process: usize,
    pub(crate) is_redelivered: bool,
    pub(crate) finished_at: Option<Duration>,
}

#[derive(Debug)]
pub(crate) struct Job {
    pub(crate) queue: &'static str,
    pub(crate) runs: usize,
    pub(crate) result: Option<Result<(), String>>,
}

/// A period in which a process believed that it owned the unique role.
#[derive(Debug)]
pub(crate) struct Ownership {
    pub(crate) place: usize,
    pub(crate) claim: String,
    pub(crate) fence: u64,
    pub(crate) from: Duration,
    pub(crate) until: Duration,
}

impl History {
    pub(crate) fn new(is_calm: bool) -> Self {
        History(Mutex::new(Log {
            is_calm,
            ..Log::default()
        }))
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, Log> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Appends an item, and returns its index.
pub(crate) fn append<T>(list: &mut Vec<T>, item: T) -> usize {
    list.push(item);
    list.len() - 1
}
