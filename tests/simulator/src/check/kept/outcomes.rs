//! The promises about the end of a message.
//!
//! - The outcome that a sender is told is true.
//! - Each consumer finishes every message that it is owed.

use std::time::Duration;

use bytes::Bytes;
use rolecast::DEFAULT_CONSUMER;

use super::{Checked, Excuses, Finish, Records};

/// What the store says has become of a message.
#[derive(Debug)]
pub(crate) enum Reported {
    /// All consumers have acknowledged the message.
    Taken,
    /// A job is done. A field is `None` if the report leaves it out.
    Done {
        attempt: Option<u32>,
        result: Option<Bytes>,
    },
    Dead,
    Expired,
    Removed,
    Forgotten,
}

impl Records {
    pub(crate) fn check_outcome(
        &self,
        number: usize,
        outcome: &Reported,
        now: Duration,
        excuses: &dyn Excuses,
    ) -> Checked {
        let record = &self.messages[number];
        let is_true = match outcome {
            Reported::Taken if record.may_be_lost => true,
            Reported::Taken => {
                let lacks_result = record.sent.is_job
                    && !excuses.may_be_gone(number, now)
                    && !excuses.may_have_evicted_results();
                !record.finishes.is_empty()
                    && (record.is_done_by_all() || record.may_lack_consumer)
                    && !lacks_result
            }
            Reported::Done { attempt, result } => {
                record
                    .results(DEFAULT_CONSUMER)
                    .any(|(own_attempt, own_result)| {
                        attempt.is_none_or(|attempt| attempt == own_attempt)
                            && result.as_ref().is_none_or(|result| result == own_result)
                    })
            }
            Reported::Dead => {
                let mut finishes = record.finishes.iter();
                finishes.any(|(_, finish)| *finish == Finish::GivenUp)
                    || excuses.may_be_dead(number)
            }
            Reported::Expired => excuses.may_have_expired(number, now),
            Reported::Removed => excuses.may_be_removed(number),
            Reported::Forgotten => excuses.may_forget_outcome(number, now),
        };
        self.require(
            is_true,
            number,
            format_args!("is wrongly reported as {outcome:?} at {now:?}"),
        )
    }

    /// The store has said that the consumers are done with a message, so their acks are stored.
    pub(crate) fn on_acked(&mut self, number: usize) {
        let record = &mut self.messages[number];
        if record.is_rolled_back || record.may_lack_consumer {
            return;
        }
        for &consumer in &record.sent.owed_to {
            let last = record.results(consumer).map(|(attempt, _)| attempt).max();
            record.acks.extend(last.map(|last| (consumer, last)));
        }
    }

    /// Checks that the consumers have finished every message that is known to be stored.
    pub(crate) fn check_finished(&self, now: Duration, excuses: &dyn Excuses) -> Checked {
        for (number, record) in self.messages.iter().enumerate() {
            for consumer in &record.sent.owed_to {
                let is_open =
                    record.position.is_some() && self.must_run(number, consumer, now, excuses);
                self.require(
                    !is_open,
                    number,
                    format_args!("is not finished by {consumer}"),
                )?;
            }
        }
        Ok(())
    }

    /// Whether a message is owed to a consumer, and no worker of that consumer has finished it.
    pub(crate) fn is_open(&self, number: usize, consumer: &str) -> bool {
        let record = &self.messages[number];
        let mut finishes = record.finishes.iter();
        finishes.all(|(attempt, _)| attempt.consumer != consumer)
            && record.sent.owed_to.contains(consumer)
    }

    pub(crate) fn is_done(&self, number: usize, consumer: &str) -> bool {
        self.messages[number].results(consumer).next().is_some()
    }

    /// The numbers of the attempts with which a consumer has given a message up.
    pub(crate) fn given_up(&self, number: usize, consumer: &str) -> Vec<u32> {
        let finishes = self.messages[number].finishes.iter();
        let own = finishes
            .filter(|(attempt, finish)| attempt.consumer == consumer && *finish == Finish::GivenUp);
        own.map(|(attempt, _)| attempt.number).collect()
    }

    /// Whether a message is open for a consumer, and no fault can have ended it.
    pub(super) fn must_run(
        &self,
        number: usize,
        consumer: &str,
        now: Duration,
        excuses: &dyn Excuses,
    ) -> bool {
        self.is_open(number, consumer)
            && !excuses.may_be_gone(number, now)
            && !excuses.may_end_unseen(number, consumer)
    }
}
