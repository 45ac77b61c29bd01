//! Requests to all that several subscriptions of this node run. The node answers each of them once.

use std::collections::BTreeMap;

use crate::api::{Payload, Refusal, ReplyTo};

type Answer = Result<Payload, Refusal>;

#[derive(Debug, Default)]
pub(crate) struct SharedRequests(BTreeMap<ReplyTo, Answers>);

#[derive(Debug)]
struct Answers {
    missing: usize,
    /// What the node would answer if no further subscription did.
    so_far: Answer,
}

impl SharedRequests {
    pub(super) fn insert(&mut self, to: ReplyTo, subscriptions: usize) {
        let answers = Answers {
            missing: subscriptions,
            so_far: Err(Refusal::NotHolder),
        };
        self.0.insert(to, answers);
    }

    /// Takes one subscription's answer, and returns the node's if that was the last. The last one may be given again.
    ///
    /// A failure beats a reply, and the first reply beats the others. A subscription that ended before it began does not count.
    #[inline]
    pub(super) fn combine(&mut self, to: ReplyTo, answer: Answer) -> Option<Answer> {
        let Some(answers) = self.0.get_mut(&to) else {
            return Some(answer);
        };
        let weight = |answer: &Answer| match answer {
            Err(Refusal::NotHolder) => 0,
            Ok(_) => 1,
            Err(Refusal::Busy | Refusal::Dropped) => 2,
        };
        if weight(&answer) > weight(&answers.so_far) {
            answers.so_far = answer;
        }
        answers.missing = answers.missing.saturating_sub(1);
        (answers.missing == 0).then(|| answers.so_far.clone())
    }

    #[inline]
    pub(super) fn remove(&mut self, to: &ReplyTo) {
        if !self.0.is_empty() {
            self.0.remove(to);
        }
    }
}
