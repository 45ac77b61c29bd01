//! The promises about delivering a message.
//!
//! - A consumer gets only what its filter matches, and nothing before its delay has passed.
//! - The numbers of a message's attempts rise.
//! - A finished message runs again only for a cause, and never after its ack is stored.
//! - A group or an in-order consumer neither skips a message nor returns to an earlier one.

use std::ops::Range;
use std::time::Duration;

use super::{Attempt, Checked, Excuses, Finish, Records};

impl Records {
    /// Checks an attempt that begins. Call this after [`Records::place`], and before [`Records::on_begun`].
    pub(crate) fn check_attempt(
        &self,
        attempt: Attempt,
        now: Duration,
        excuses: &dyn Excuses,
    ) -> Checked {
        let sent = &self.messages[attempt.message].sent;
        self.require_of(
            attempt,
            !sent.hidden_from.contains(attempt.consumer),
            "passes a filter that rejects it",
        )?;
        self.require_of(attempt, now >= sent.due_at, "runs before it is due")?;
        self.check_number(attempt, excuses)?;
        self.check_repeat(attempt, excuses)?;
        self.check_group_order(attempt, now, excuses)
    }

    pub(crate) fn on_begun(&mut self, attempt: Attempt) {
        self.messages[attempt.message].attempts.push(attempt);
    }

    /// An attempt goes back before a program has seen it, which frees its number.
    pub(crate) fn on_returned(&mut self, attempt: Attempt) {
        let attempts = &mut self.messages[attempt.message].attempts;
        attempts.retain(|own| own.consumer != attempt.consumer || own.number != attempt.number);
    }

    pub(crate) fn on_finished(&mut self, attempt: Attempt, finish: Finish) {
        self.messages[attempt.message]
            .finishes
            .push((attempt, finish));
    }

    /// The attempts of a message at all consumers.
    pub(crate) fn attempts(&self, number: usize) -> &[Attempt] {
        &self.messages[number].attempts
    }

    /// The first message that a consumer has to finish before this one.
    pub(crate) fn blocker(
        &self,
        number: usize,
        consumer: &str,
        now: Duration,
        excuses: &dyn Excuses,
    ) -> Option<usize> {
        let mut earlier = self.group_within(number, consumer, 0..self.position(number)?);
        earlier.find(|other| self.must_run(*other, consumer, now, excuses))
    }

    /// Checks that no worker has finished the message of an attempt, unless the workload has a cause for the repeat.
    fn check_repeat(&self, attempt: Attempt, excuses: &dyn Excuses) -> Checked {
        let mut finishes = self.messages[attempt.message].finishes.iter();
        let has_cause = finishes.all(|(finished, _)| {
            finished.consumer != attempt.consumer || excuses.may_repeat(*finished, attempt)
        });
        self.require_of(attempt, has_cause, "was finished, and runs again")
    }

    fn check_number(&self, attempt: Attempt, excuses: &dyn Excuses) -> Checked {
        let record = &self.messages[attempt.message];
        let rises = self
            .attempts_at(attempt.message, attempt.consumer)
            .all(|earlier| {
                attempt.number > earlier.number
                    || attempt.number < earlier.number && excuses.may_be_late(earlier, attempt)
            });
        self.require_of(
            attempt,
            rises || record.is_rolled_back,
            "has an attempt number that does not rise",
        )?;
        // An earlier attempt, from a former leader, may arrive late.
        let acked = record.acks.get(attempt.consumer);
        self.require_of(
            attempt,
            acked.is_none_or(|last| attempt.number < *last),
            "runs after its ack was committed",
        )
    }

    fn check_group_order(&self, attempt: Attempt, now: Duration, excuses: &dyn Excuses) -> Checked {
        let Attempt {
            message, consumer, ..
        } = attempt;
        if let Some(skipped) = self.blocker(message, consumer, now, excuses) {
            return self.require_of(attempt, false, &format!("overtakes message {skipped}"));
        }
        let position = self.position(message).expect("the message was placed");
        let is_in_order = self
            .group_within(message, consumer, position + 1..u64::MAX)
            .flat_map(|other| self.attempts_at(other, consumer))
            .all(|earlier| excuses.may_go_back(earlier, attempt));
        self.require_of(
            attempt,
            is_in_order,
            "runs after a later message of its group",
        )
    }

    /// The messages at these positions that a consumer has to run in order with this message.
    fn group_within(
        &self,
        number: usize,
        consumer: &str,
        positions: Range<u64>,
    ) -> impl Iterator<Item = usize> {
        let sent = &self.messages[number].sent;
        let is_in_order = self.in_order == Some(consumer);
        let all = (is_in_order || sent.group.is_some()).then(|| self.between(sent.role, positions));
        let numbers = all.into_iter().flatten().map(|(_, other)| other);
        numbers.filter(move |other| is_in_order || self.messages[*other].sent.group == sent.group)
    }

    fn attempts_at(&self, number: usize, consumer: &str) -> impl Iterator<Item = Attempt> {
        let attempts = self.attempts(number).iter().copied();
        attempts.filter(move |attempt| attempt.consumer == consumer)
    }

    fn require_of(&self, attempt: Attempt, holds: bool, breach: &str) -> Checked {
        self.require(
            holds,
            attempt.message,
            format_args!("{breach}, in {attempt:?}"),
        )
    }
}
