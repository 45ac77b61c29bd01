//! The checker for kept messages, which the level `kept` and the scenarios `store` and `attempts` feed.
//!
//! A workload tells the [`Records`] what its programs have sent and seen, and implements [`Excuses`] to say what its faults explain.
//! Messages are numbered in the order in which they were sent.
//!
//! | file | promises |
//! | --- | --- |
//! | `storage.rs` | positions, refusals, the order of a sender's messages, ids and durability |
//! | `delivery.rs` | filters, delays, attempt numbers, repeats and the order within a group |
//! | `outcomes.rs` | reported outcomes are true, and every message is finished |

#![cfg_attr(
    not(feature = "models"),
    allow(dead_code, reason = "only the models use every rule")
)]

mod delivery;
mod outcomes;
mod storage;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;

pub(crate) use self::outcomes::Reported;

/// The error describes a broken promise.
pub(crate) type Checked = Result<(), String>;

#[derive(Default)]
pub(crate) struct Records {
    messages: Vec<Record>,
    /// The consumer that gets its messages in order.
    in_order: Option<&'static str>,
    /// The number of the message at each position of each role.
    numbers: BTreeMap<&'static str, BTreeMap<u64, usize>>,
    /// For each sender and role, the positions of the messages that have to keep their order.
    sequences: BTreeMap<(u64, &'static str), BTreeMap<usize, u64>>,
    /// The last position of each id in each role.
    ids: BTreeMap<(&'static str, String), u64>,
}

/// What a sender has asked for.
#[derive(Debug, Default)]
pub(crate) struct Submission {
    pub(crate) sender: u64,
    pub(crate) role: &'static str,
    pub(crate) id: Option<String>,
    pub(crate) group: Option<usize>,
    pub(crate) is_job: bool,
    /// Whether the message stays in the store although no consumer needs it.
    pub(crate) is_retained: bool,
    /// The end of the message's delay, less the error of the clocks.
    pub(crate) due_at: Duration,
    /// The consumers that have to get the message.
    pub(crate) owed_to: BTreeSet<&'static str>,
    /// The consumers whose filters reject the message.
    pub(crate) hidden_from: BTreeSet<&'static str>,
}

/// One delivery of a message to a worker.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Attempt {
    pub(crate) message: usize,
    pub(crate) consumer: &'static str,
    pub(crate) number: u32,
    /// A value by which the workload's [`Excuses`] recognise where the attempt ran.
    pub(crate) source: usize,
}

/// How a worker has finished a message.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Finish {
    /// The worker has acknowledged the message with this result.
    Done(Bytes),
    /// The worker has rejected the message, or has failed its last attempt.
    GivenUp,
}

/// What the faults and the operator of a workload may have caused. By default, they excuse nothing.
pub(crate) trait Excuses {
    /// Whether a message's time to live may have passed on some keeper's clock.
    fn may_have_expired(&self, message: usize, now: Duration) -> bool;

    /// Whether a message may have been purged, cancelled or replaced, or lost in a restore.
    fn may_be_removed(&self, message: usize) -> bool;

    /// Whether a worker may begin `later` after an attempt with a higher number.
    fn may_be_late(&self, earlier: Attempt, later: Attempt) -> bool;

    /// Whether a message may run again after a worker has finished it.
    fn may_repeat(&self, finished: Attempt, later: Attempt) -> bool;

    /// Whether `later` may follow the attempt of a message that comes after it in its group.
    fn may_go_back(&self, earlier: Attempt, later: Attempt) -> bool;

    /// Whether the store may lack a message that its consumers have not finished.
    fn may_be_gone(&self, message: usize, now: Duration) -> bool {
        self.may_have_expired(message, now) || self.may_be_removed(message)
    }

    /// Whether a consumer may be rid of a message although no worker has reported a [`Finish`].
    fn may_end_unseen(&self, _message: usize, _consumer: &str) -> bool {
        false
    }

    /// Whether a sender may be told of a dead letter although no worker has reported [`Finish::GivenUp`].
    fn may_be_dead(&self, _message: usize) -> bool {
        false
    }

    /// Whether a send may count as a duplicate of `original`, which is `None` if no program has seen that message.
    fn may_be_duplicate(&self, _message: usize, _original: Option<usize>) -> bool {
        false
    }

    /// Whether the store may have run short of room, and evicted the result of a job.
    fn may_have_evicted_results(&self) -> bool {
        false
    }

    /// Whether the store may have forgotten the outcome of a message.
    fn may_forget_outcome(&self, _message: usize, _now: Duration) -> bool {
        false
    }
}

#[derive(Debug, Default)]
struct Record {
    sent: Submission,
    position: Option<u64>,
    is_refused: bool,
    attempts: Vec<Attempt>,
    finishes: Vec<(Attempt, Finish)>,
    /// The last attempt of each consumer whose ack is known to be stored.
    acks: BTreeMap<&'static str, u32>,
    /// Whether a restore may have undone the message's attempts.
    is_rolled_back: bool,
    /// Whether a restore may have lost the message itself.
    may_be_lost: bool,
    /// Whether a restore had made the store forget one of the consumers when the message was sent.
    may_lack_consumer: bool,
}

impl Records {
    pub(crate) fn new(in_order: Option<&'static str>) -> Self {
        Records {
            in_order,
            ..Records::default()
        }
    }

    /// Returns the message's number.
    pub(crate) fn on_sent(&mut self, sent: Submission) -> usize {
        self.messages.push(Record {
            sent,
            ..Record::default()
        });
        self.messages.len() - 1
    }

    /// The store goes back to a backup that has at least these messages.
    pub(crate) fn on_restore(&mut self, kept: &BTreeSet<usize>) {
        for (number, record) in self.messages.iter_mut().enumerate() {
            record.acks.clear();
            record.is_rolled_back = true;
            record.may_be_lost |= !kept.contains(&number);
        }
    }

    /// Notes that a message was sent before all consumers had returned to a restored store.
    pub(crate) fn doubt_consumers(&mut self, number: usize) {
        self.messages[number].may_lack_consumer = true;
    }

    /// Whether a restore may have lost a message.
    pub(crate) fn may_be_lost(&self, number: usize) -> bool {
        self.messages[number].may_be_lost
    }

    /// Fails with the breach and the message's record, unless a promise holds.
    fn require(&self, holds: bool, number: usize, breach: impl std::fmt::Display) -> Checked {
        if holds {
            return Ok(());
        }
        let record = &self.messages[number];
        Err(format!("message {number} {breach}: {record:?}"))
    }
}

impl Record {
    /// The numbers and the results of the attempts that a consumer's workers have acknowledged.
    fn results(&self, consumer: &str) -> impl Iterator<Item = (u32, &Bytes)> {
        let finishes = self.finishes.iter();
        finishes.filter_map(move |(attempt, finish)| match finish {
            Finish::Done(result) if attempt.consumer == consumer => Some((attempt.number, result)),
            _ => None,
        })
    }

    fn is_done_by_all(&self) -> bool {
        let mut consumers = self.sent.owed_to.iter();
        consumers.all(|consumer| self.results(consumer).next().is_some())
    }
}

#[cfg(test)]
mod tests;
