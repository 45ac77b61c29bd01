//! The rules for kept messages that the level `kept` and the scenario `store` share.
//!
//! - A message has one position, and a position has one message.
//! - A message that was refused does not appear.
//! - A sender's messages have rising positions.
//! - A consumer skips no message that it has to process first.
//! - A consumer gets no further attempt after its ack is stored.
//!
//! Each ledger knows its messages by their numbers, in the order sent, and says what its own faults excuse.

use std::collections::BTreeMap;
use std::ops::Range;

type Checked = Result<(), String>;

#[derive(Default)]
pub(crate) struct Records {
    messages: Vec<Record>,
    /// The number of the message at each position of each role.
    numbers: BTreeMap<&'static str, BTreeMap<u64, usize>>,
    /// For each sender and role, the positions of the messages that have to keep their order.
    sequences: BTreeMap<(u64, &'static str), BTreeMap<usize, u64>>,
}

#[derive(Default)]
struct Record {
    sender: u64,
    role: &'static str,
    position: Option<u64>,
    is_refused: bool,
    /// The last attempt of each consumer whose ack is known to be stored.
    acks: BTreeMap<&'static str, u32>,
}

impl Records {
    /// Returns the message's number.
    pub(crate) fn on_sent(&mut self, sender: u64, role: &'static str) -> usize {
        self.messages.push(Record {
            sender,
            role,
            ..Record::default()
        });
        self.messages.len() - 1
    }

    /// Records whether the sender has been told of every transmission so far that it was not stored.
    pub(crate) fn set_refused(&mut self, number: usize, is_refused: bool) -> Checked {
        let record = &mut self.messages[number];
        record.is_refused = is_refused;
        match record.position.filter(|_| is_refused) {
            Some(position) => Err(format!(
                "message {number} was not stored, and is at {}@{position}",
                record.role
            )),
            None => Ok(()),
        }
    }

    /// A message was seen at a position. It `may_move` if a restore may have lost it.
    pub(crate) fn place(&mut self, number: usize, position: u64, may_move: bool) -> Checked {
        let record = &mut self.messages[number];
        let role = record.role;
        let known = *self
            .numbers
            .entry(role)
            .or_default()
            .entry(position)
            .or_insert(number);
        if known != number {
            return Err(format!(
                "the messages {known} and {number} are both at {role}@{position}"
            ));
        }
        let is_refused = record.is_refused;
        match record.position.replace(position) {
            Some(before) if before != position && !may_move => Err(format!(
                "message {number} is at {role}@{before} and at {position}"
            )),
            _ => self.set_refused(number, is_refused),
        }
    }

    /// Compares a message's position with those of its sender's other messages for which this was called.
    pub(crate) fn check_order(&mut self, number: usize, position: u64) -> Checked {
        let Record { sender, role, .. } = self.messages[number];
        let sequence = self.sequences.entry((sender, role)).or_default();
        sequence.insert(number, position);
        let earlier = sequence
            .range(0..number)
            .next_back()
            .filter(|(_, at)| **at > position);
        let later = sequence
            .range(number + 1..usize::MAX)
            .next()
            .filter(|(_, at)| **at < position);
        match earlier.or(later) {
            Some((other, _)) => Err(format!(
                "the messages {other} and {number} of one sender have changed places"
            )),
            None => Ok(()),
        }
    }

    /// The store has said that a consumer has finished a message, whose last finished attempt is this one.
    pub(crate) fn on_acked(&mut self, number: usize, consumer: &'static str, attempt: u32) {
        self.messages[number].acks.insert(consumer, attempt);
    }

    /// A restore may have undone all acks.
    pub(crate) fn forget_acks(&mut self) {
        self.messages
            .iter_mut()
            .for_each(|record| record.acks.clear());
    }

    /// Checks an attempt of a message that has its position. `blocks` says whether the consumer has to finish an earlier message first.
    pub(crate) fn check_delivery(
        &self,
        number: usize,
        consumer: &str,
        attempt: u32,
        blocks: Option<&dyn Fn(usize) -> bool>,
    ) -> Checked {
        let record = &self.messages[number];
        // An earlier attempt, from a former leader, may arrive late.
        if record
            .acks
            .get(consumer)
            .is_some_and(|last| attempt >= *last)
        {
            return Err(format!(
                "{consumer} gets attempt {attempt} of message {number} after its ack was committed"
            ));
        }
        match blocks.and_then(|blocks| self.earlier(number).find(|other| blocks(*other))) {
            Some(skipped) => Err(format!(
                "{consumer} gets message {number}, and has skipped message {skipped}"
            )),
            None => Ok(()),
        }
    }

    pub(crate) fn position(&self, number: usize) -> Option<u64> {
        self.messages[number].position
    }

    /// The messages that were seen before this one in its role.
    pub(crate) fn earlier(&self, number: usize) -> impl Iterator<Item = usize> {
        let Record { role, position, .. } = self.messages[number];
        self.between(role, 0..position.unwrap_or(0))
            .map(|(_, other)| other)
    }

    /// The positions in a range that were seen, each with the number of its message.
    pub(crate) fn between(
        &self,
        role: &str,
        positions: Range<u64>,
    ) -> impl DoubleEndedIterator<Item = (u64, usize)> + use<'_> {
        let all = self.numbers.get(role).map(|own| own.range(positions));
        all.unwrap_or_default()
            .map(|(position, number)| (*position, *number))
    }
}
