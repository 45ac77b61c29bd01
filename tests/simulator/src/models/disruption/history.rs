//! What the programs have sent and seen. Processes and operations are named by their indexes.

use std::ops::Range;
use std::time::Duration;

use rolecast::{Epoch, Loss, Node};

use crate::models::lan::NEVER;

#[derive(Default)]
pub(super) struct History {
    pub(super) processes: Vec<Process>,
    pub(super) operations: Vec<Operation>,
    pub(super) losses: Vec<ReportedLoss>,
    /// When the client lost the lock that it holds throughout.
    pub(super) lock_lost_at: Option<Duration>,
    /// Whether the senders have been told to stop.
    pub(super) is_over: bool,
}

/// A kind of traffic, with a role of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Feature {
    /// Multicasts with the plan's size, rate and dissemination.
    Feed,
    /// Small multicasts from the first node.
    News,
    /// One multicast to each of thousands of roles.
    Users,
    /// 4 MB of multicasts at once.
    Burst,
    Ordered,
    Request,
    Idempotent,
    Anycast,
    Job,
    /// Takes and releases a free lock.
    Lock,
}

pub(super) struct Process {
    pub(super) place: usize,
    pub(super) node: Node,
    first_epoch: Epoch,
    pub(super) subscriptions: Vec<Feature>,
    pub(super) started_at: Duration,
    /// When its subscriptions were announced.
    pub(super) ready_at: Duration,
    /// When its shutdown began.
    pub(super) stopped_at: Duration,
    pub(super) failure: Option<Failure>,
    /// When its program leaves requests and anycasts unread.
    pub(super) takes_no_calls: Range<Duration>,
}

/// A kill or a pause.
#[derive(Debug)]
pub(super) struct Failure {
    /// Includes the time that a paused process gets to catch up.
    pub(super) during: Range<Duration>,
    /// Whether the process led the electors.
    pub(super) was_leader: bool,
    /// Whether it was the dispatcher of the queue.
    pub(super) was_dispatcher: bool,
}

#[derive(Debug)]
pub(super) struct Operation {
    pub(super) feature: Feature,
    pub(super) sender: usize,
    pub(super) began_at: Duration,
    pub(super) ended_at: Duration,
    pub(super) error: Option<String>,
    pub(super) arrivals: Vec<Arrival>,
}

#[derive(Debug)]
pub(super) struct Arrival {
    pub(super) process: usize,
    pub(super) at: Duration,
}

#[derive(Debug)]
pub(super) struct ReportedLoss {
    pub(super) feature: Feature,
    pub(super) process: usize,
    pub(super) at: Duration,
    pub(super) loss: Loss,
}

impl History {
    /// The index of the latest process at a place.
    pub(super) fn latest(&self, place: usize) -> usize {
        let mut processes = self.processes.iter();
        let index = processes.rposition(|process| process.place == place);
        index.expect("a process was started at this place")
    }

    pub(super) fn latest_mut(&mut self, place: usize) -> &mut Process {
        let index = self.latest(place);
        &mut self.processes[index]
    }
}

impl Feature {
    pub(super) fn is_multicast(self) -> bool {
        use Feature::{Burst, Feed, News, Ordered, Users};
        matches!(self, Feed | News | Users | Burst | Ordered)
    }
}

impl Process {
    pub(super) fn new(place: usize, node: Node, now: Duration) -> Process {
        Process {
            place,
            first_epoch: node.epoch(),
            node,
            subscriptions: Vec::new(),
            started_at: now,
            ready_at: NEVER,
            stopped_at: NEVER,
            failure: None,
            takes_no_calls: NEVER..NEVER,
        }
    }

    /// Whether the node has found out that it was declared failed.
    pub(super) fn has_rejoined(&self) -> bool {
        self.node.epoch() != self.first_epoch
    }
}

impl Operation {
    pub(super) fn arrivals_at(&self, process: usize) -> impl Iterator<Item = Duration> {
        let arrivals = self.arrivals.iter();
        arrivals.filter_map(move |arrival| (arrival.process == process).then_some(arrival.at))
    }
}
