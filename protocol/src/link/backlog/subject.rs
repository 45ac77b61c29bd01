//! Which frames of a session have to stay in order with each other.

use std::collections::BTreeMap;

use rolecast_membership::RoleName;

use crate::link::stream::OutFrame;
use crate::wire::{DataHead, FlowKey, WireAnswer, bundle, decode_data};

/// What a frame is about. Frames with the same subject never overtake each other.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Subject {
    /// Any later frame may depend on it: a change of the record, or the cancellation or watch of a call that has arrived.
    Everything,
    /// Multicasts and calls to this role, whatever their scope.
    Role(RoleName),
    /// The replies in the frame with this number. Replies have no order among each other.
    Replies(u64),
    /// All other answers. A sticky key relies on a refusal arriving before the answer to a later watch.
    Outcomes,
    /// A report on flows that names no role. Later multicasts may depend on it.
    Flows,
}

/// What a frame may overtake, apart from frames with its own subject or with [`Subject::Everything`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Overtakes {
    All,
    /// All but the frames with [`Subject::Flows`].
    AllButReports,
    Nothing,
}

/// A call to which later frames may refer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum CallRef {
    /// This node has made the call.
    Made(u64),
    /// This node has given a partial answer to the peer's call.
    PartlyAnswered(u64),
}

/// How one frame is ordered.
#[derive(Debug)]
pub(super) struct Class {
    pub(super) subject: Subject,
    pub(super) overtakes: Overtakes,
    /// The calls whose later frames get the same subject.
    calls: Vec<CallRef>,
}

/// Classifies the frames of a stream, in their order.
#[derive(Debug, Default)]
pub(super) struct Classifier {
    /// The number and the subject of the last unacknowledged frame of each call.
    calls: BTreeMap<CallRef, (u64, Subject)>,
}

impl Classifier {
    /// Classifies the next frame; `None` if it neither overtakes nor holds up any frame.
    pub(super) fn classify(
        &mut self,
        number: u64,
        frame: &OutFrame,
        role_of: &dyn Fn(FlowKey) -> Option<RoleName>,
    ) -> Option<Class> {
        let (head, _) = decode_data(&frame.head).expect("a session has only well-formed frames");
        let bundled = bundle::entries(&frame.body, head.has_terms());
        let bundled = bundled.flatten().map(|entry| entry.call);
        let class = match head {
            DataHead::Changes { .. } => Class::of(Subject::Everything),
            DataHead::Call { call, role, .. } => Class::of_calls(&role, [call]),
            DataHead::Calls { role, .. } => Class::of_calls(&role, bundled),
            DataHead::Cancel { call } | DataHead::Watch { call } => {
                let made = self.calls.get(&CallRef::Made(call));
                Class::of(made.map_or(Subject::Everything, |(_, subject)| subject.clone()))
            }
            DataHead::Answer { call, answer, .. } => self.classify_answers(number, answer, [call]),
            DataHead::Answers(answer) => self.classify_answers(number, answer, bundled),
            DataHead::PartialAnswer { call, .. } => Class {
                calls: vec![CallRef::PartlyAnswered(call)],
                ..Class::of(Subject::Outcomes)
            },
            DataHead::DestSet(set) => Class::of_flow(Some(set.role)),
            DataHead::Batch { key, deps, .. } if deps.is_empty() => Class::of_flow(role_of(key)),
            // The receiver would fetch the messages that it depends on, although they are on their way.
            DataHead::Batch { key, .. } => Class {
                overtakes: Overtakes::Nothing,
                ..Class::of_flow(role_of(key))
            },
            DataHead::Copy { role, .. } => Class::of_flow(Some(role)),
            // These concern the peer's flows.
            DataHead::Finished { .. } | DataHead::Rejoin { .. } => return None,
            DataHead::Blank => Class::of(Subject::Outcomes),
            _ => Class::of_flow(None),
        };
        for &call in &class.calls {
            self.calls.insert(call, (number, class.subject.clone()));
        }
        Some(class)
    }

    /// Forgets a frame that the peer has acknowledged.
    pub(super) fn forget(&mut self, number: u64, class: &Class) {
        for call in &class.calls {
            if self
                .calls
                .get(call)
                .is_some_and(|(last, _)| *last == number)
            {
                self.calls.remove(call);
            }
        }
    }

    fn classify_answers(
        &self,
        number: u64,
        answer: WireAnswer,
        calls: impl IntoIterator<Item = u64>,
    ) -> Class {
        let follows_part = |call| self.calls.contains_key(&CallRef::PartlyAnswered(call));
        if answer == WireAnswer::Reply && !calls.into_iter().any(follows_part) {
            Class::of(Subject::Replies(number))
        } else {
            Class::of(Subject::Outcomes)
        }
    }
}

impl Class {
    fn of(subject: Subject) -> Self {
        Class {
            subject,
            overtakes: Overtakes::All,
            calls: Vec::new(),
        }
    }

    fn of_calls(role: &RoleName, calls: impl IntoIterator<Item = u64>) -> Self {
        Class {
            calls: calls.into_iter().map(CallRef::Made).collect(),
            ..Class::of(Subject::Role(role.base()))
        }
    }

    fn of_flow(role: Option<RoleName>) -> Self {
        match role {
            Some(role) => Class {
                overtakes: Overtakes::AllButReports,
                ..Class::of(Subject::Role(role.base()))
            },
            None => Class {
                overtakes: Overtakes::Nothing,
                ..Class::of(Subject::Flows)
            },
        }
    }

    /// How many table entries the frame takes.
    pub(super) fn entries(&self) -> usize {
        1 + self.calls.len()
    }
}
