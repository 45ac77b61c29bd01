//! The promises about storing a message.
//!
//! - A message has one position, and a position has one message.
//! - A message that was refused does not appear.
//! - A sender's messages have rising positions.
//! - An id is stored once, and a duplicate names the original.
//! - A confirmed message can be read until its consumers have acknowledged it.

use std::ops::Range;
use std::time::Duration;

use super::{Checked, Excuses, Records, Submission};

impl Records {
    /// Records whether the sender has been told of every transmission so far that it was not stored.
    pub(crate) fn set_refused(&mut self, number: usize, is_refused: bool) -> Checked {
        self.messages[number].is_refused = is_refused;
        let holds = !is_refused || self.position(number).is_none();
        self.require(holds, number, "was refused, and is stored")
    }

    /// A message was confirmed, read or delivered at a position.
    pub(crate) fn place(&mut self, number: usize, position: u64) -> Checked {
        let record = &mut self.messages[number];
        let numbers = self.numbers.entry(record.sent.role).or_default();
        let known = *numbers.entry(position).or_insert(number);
        let before = record.position.replace(position).unwrap_or(position);
        let is_refused = record.is_refused;
        self.require(
            known == number,
            number,
            format_args!("has the position of message {known}"),
        )?;
        self.require(
            before == position || self.may_be_lost(number),
            number,
            format_args!("has moved from position {before}"),
        )?;
        self.set_refused(number, is_refused)
    }

    /// Compares a message's position with those of its sender's other messages for which this was called.
    pub(crate) fn check_sender_order(&mut self, number: usize, position: u64) -> Checked {
        let Submission { sender, role, .. } = self.messages[number].sent;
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

    /// The store has a message's id at a position. `may_be_freed` says whether the message at an earlier position may have given the id up.
    pub(crate) fn place_id(
        &mut self,
        number: usize,
        position: u64,
        may_be_freed: impl FnOnce(u64) -> bool,
    ) -> Checked {
        let sent = &self.messages[number].sent;
        let Some(id) = sent.id.clone() else {
            return Ok(());
        };
        let last = self.ids.entry((sent.role, id)).or_insert(position);
        let earlier = position.min(*last);
        *last = position.max(*last);
        let holds = earlier == *last || may_be_freed(earlier);
        self.require(
            holds,
            number,
            format_args!("has an id that is stored twice, first at {earlier}"),
        )
    }

    /// A sender is told that its message duplicates the message at a position.
    pub(crate) fn check_duplicate(
        &self,
        number: usize,
        position: u64,
        excuses: &dyn Excuses,
    ) -> Checked {
        let sent = &self.messages[number].sent;
        let original = self.number_at(sent.role, position);
        let holds = sent.id.is_some()
            && original.is_none_or(|other| self.messages[other].sent.id == sent.id)
            && excuses.may_be_duplicate(number, original);
        self.require(
            holds,
            number,
            format_args!("is not a duplicate of position {position}"),
        )
    }

    /// A read has left out a message that was stored before the read began.
    pub(crate) fn check_absence(
        &self,
        number: usize,
        now: Duration,
        excuses: &dyn Excuses,
    ) -> Checked {
        let record = &self.messages[number];
        let is_consumed = !record.sent.is_retained && record.is_done_by_all();
        self.require(
            is_consumed || excuses.may_be_gone(number, now),
            number,
            "was confirmed, and is gone",
        )
    }

    pub(crate) fn position(&self, number: usize) -> Option<u64> {
        self.messages[number].position
    }

    pub(crate) fn number_at(&self, role: &str, position: u64) -> Option<usize> {
        self.numbers.get(role)?.get(&position).copied()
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
