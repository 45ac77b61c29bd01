//! Requests to all that several subscriptions of this node run. The node answers once, unless the sender wants each answer.

use std::collections::BTreeMap;

use crate::api::{Payload, Refusal, ReplyTo};

type Answer = Result<Payload, Refusal>;

/// So many answers of one node may precede its last one, which combines the rest.
pub(super) const PARTIAL_ANSWERS_MAX: usize = 4_095;

#[derive(Debug, Default)]
pub(crate) struct SharedRequests(BTreeMap<ReplyTo, Answers>);

#[derive(Debug)]
struct Answers {
    missing: usize,
    /// How many more are passed on as they come.
    partial: usize,
    /// What the node would answer if no further subscription did.
    so_far: Answer,
}

/// What the sender gets for one subscription's answer.
pub(super) enum Combined {
    Nothing,
    Partial(Answer),
    Last(Answer),
}

impl SharedRequests {
    pub(super) fn insert(&mut self, to: ReplyTo, subscriptions: usize, wants_each: bool) {
        let partial = PARTIAL_ANSWERS_MAX.min(subscriptions - 1);
        let answers = Answers {
            missing: subscriptions,
            partial: if wants_each { partial } else { 0 },
            so_far: Err(Refusal::NotHolder),
        };
        self.0.insert(to, answers);
    }

    /// Takes one subscription's answer.
    ///
    /// In a combined answer, a failure beats a reply, and the first reply beats the others. A subscription that ended before it began does not count.
    #[inline]
    pub(super) fn combine(&mut self, to: ReplyTo, answer: Answer) -> Combined {
        let Some(answers) = self.0.get_mut(&to) else {
            return Combined::Last(answer);
        };
        answers.missing = answers.missing.saturating_sub(1);
        if let Some(partial) = answers.partial.checked_sub(1) {
            answers.partial = partial;
            return Combined::Partial(answer);
        }
        let weight = |answer: &Answer| match answer {
            Err(Refusal::NotHolder) => 0,
            Ok(_) => 1,
            Err(Refusal::Busy | Refusal::Dropped) => 2,
        };
        if weight(&answer) > weight(&answers.so_far) {
            answers.so_far = answer;
        }
        if answers.missing == 0 {
            Combined::Last(answers.so_far.clone())
        } else {
            Combined::Nothing
        }
    }

    /// How many inboxes have yet to answer a pending request.
    pub(super) fn copies(&self, to: &ReplyTo) -> usize {
        self.0.get(to).map_or(1, |answers| answers.missing)
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    #[inline]
    pub(super) fn remove(&mut self, to: &ReplyTo) {
        if !self.0.is_empty() {
            self.0.remove(to);
        }
    }
}
