//! What the sender and the readers have observed. A message carries its index in [`History::sends`].

use std::time::Duration;

use rolecast::{Answer, HolderOutcome, Loss, MessageId, NodeId, Outcome, SendError, Unknown};

use super::Method;
use crate::models::lan::NEVER;

pub(super) struct History {
    pub(super) sends: Vec<Send>,
    /// One for each reader of the plan.
    pub(super) readings: Vec<Reading>,
    pub(super) sender_ended_at: Duration,
    /// False if the sender has crashed, or its shutdown has reported unsent messages.
    pub(super) has_sent_all: bool,
}

#[derive(Debug)]
pub(super) struct Send {
    pub(super) role: usize,
    pub(super) method: Method,
    pub(super) began_at: Duration,
    pub(super) returned_at: Duration,
    pub(super) result: SendResult,
    /// The id that the receipt gives.
    pub(super) id: Option<MessageId>,
    /// The sequence number or the position that a holder has seen, or that the electors have given.
    pub(super) number: Option<u64>,
    pub(super) receipt: Option<Awaited>,
    /// The answers to a request to all, and when the last one came.
    pub(super) answers: Option<(Vec<Answer>, Duration)>,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) enum SendResult {
    /// The call has not returned, or the program has dropped it.
    Unknown,
    Sent,
    /// `try_send` has found no room, or the program has stopped waiting for room.
    Full,
    Failed(SendError),
}

/// What awaiting a receipt has given.
#[derive(Debug)]
pub(super) struct Awaited {
    pub(super) asked_at: Duration,
    pub(super) known_at: Duration,
    pub(super) outcome: Result<Outcome, Unknown>,
    /// What [`rolecast::Receipt::outcomes`] has given, if the program has asked.
    pub(super) of_holders: Option<Vec<(NodeId, HolderOutcome)>>,
}

#[derive(Debug)]
pub(super) struct Reading {
    pub(super) announced_at: Duration,
    pub(super) items: Vec<(Duration, Item)>,
}

#[derive(Debug)]
pub(super) enum Item {
    Message {
        index: usize,
        id: MessageId,
    },
    /// A report, with the role that it concerns unless it concerns a whole pattern.
    Loss {
        loss: Loss,
        role: Option<usize>,
    },
}

impl History {
    pub(super) fn new(readers: usize) -> Self {
        let reading = |_| Reading {
            announced_at: NEVER,
            items: Vec::new(),
        };
        History {
            sends: Vec::new(),
            readings: (0..readers).map(reading).collect(),
            sender_ended_at: NEVER,
            has_sent_all: true,
        }
    }
}
