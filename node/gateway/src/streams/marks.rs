//! How far a reader has come in each sequence of messages, so that it can continue at another node.
//!
//! Event ids are local to a node. A message's place in its flow, or in its role's total order, is the same at every node.

use std::collections::BTreeMap;

use rolecast::internal::Charge;
use rolecast::{
    Epoch, FlowId, Gap, InboxItem, LargeMessage, Message, NodeId, Origin, RoleName, Seq,
};
use serde::{Deserialize, Serialize};

/// The most sequences that are recorded for one reader, in the seconds for which its node stops.
const SEQUENCES_MAX: usize = 65_536;

/// What an old node says of a reader that has left it. The client brings it to the new node as it is.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Bookmark {
    pub(super) messages: Marks,
    /// Requests to all have their places in the same flows, but reach a reader through another subscription.
    pub(super) requests: Marks,
    /// Whether the reader has had every message that its standby lacks.
    pub(super) is_complete: bool,
    /// For a claim that owns its role: the ticket with which the new node adopts the lock.
    pub(super) ticket: Option<String>,
    #[serde(skip)]
    pub(crate) memory: Option<Charge>,
}

/// The last position that a reader has had of each sequence.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(from = "Vec<Mark>", into = "Vec<Mark>")]
pub(crate) struct Marks(BTreeMap<Sequence, u64>);

/// A position in a sequence.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Mark(Sequence, u64);

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(untagged)]
enum Sequence {
    /// The first bytes of the sender's id, which is random, its epoch, and its flow.
    Flow(u64, u64, u32),
    Ordered(RoleName),
}

impl Marks {
    pub(super) fn raise(&mut self, Mark(sequence, position): &Mark) {
        if let Some(last) = self.0.get_mut(sequence) {
            *last = (*last).max(*position);
        } else if !self.is_full() {
            self.0.insert(sequence.clone(), *position);
        }
    }

    pub(super) fn covers(&self, mark: Option<&Mark>) -> bool {
        mark.is_some_and(|Mark(sequence, position)| self.0.get(sequence) >= Some(position))
    }

    /// Whether sequences may be missing.
    pub(super) fn is_full(&self) -> bool {
        self.0.len() >= SEQUENCES_MAX
    }
}

impl From<Vec<Mark>> for Marks {
    fn from(marks: Vec<Mark>) -> Self {
        let mut all = Marks::default();
        marks.iter().for_each(|mark| all.raise(mark));
        all
    }
}

impl From<Marks> for Vec<Mark> {
    fn from(Marks(all): Marks) -> Self {
        Vec::from_iter(all.into_iter().map(|(sequence, last)| Mark(sequence, last)))
    }
}

impl Mark {
    pub(super) fn of_message(message: &Message) -> Option<Self> {
        if let Some(position) = message.position() {
            return Some(Mark(Sequence::Ordered(message.role().clone()), position));
        }
        Some(Mark::in_flow(
            message.origin(),
            message.epoch(),
            message.flow()?,
            message.seq()?,
        ))
    }

    pub(super) fn of_large(large: &LargeMessage) -> Option<Self> {
        Some(Mark::in_flow(
            large.origin(),
            large.epoch(),
            large.flow()?,
            large.seq()?,
        ))
    }

    /// The last position that a notice concerns.
    pub(super) fn of_notice(role: &RoleName, item: &InboxItem) -> Option<Self> {
        let (Origin { node, epoch }, flow, last) = match item {
            InboxItem::Gap(Gap::Range {
                origin, flow, last, ..
            }) => (*origin, *flow, *last),
            InboxItem::Lagged(lagged) => (lagged.origin, lagged.flow, lagged.last),
            InboxItem::Started(started) => (
                started.origin,
                started.flow,
                Seq(started.first.0.saturating_sub(1)),
            ),
            InboxItem::Missed(positions) => {
                let last = positions.end.saturating_sub(1);
                return Some(Mark(Sequence::Ordered(role.clone()), last));
            }
            _ => return None,
        };
        Some(Mark::in_flow(node, epoch, flow, last))
    }

    fn in_flow(origin: NodeId, epoch: Epoch, flow: FlowId, seq: Seq) -> Self {
        let first = origin.as_bytes().first_chunk().expect("an id has 32 bytes");
        Mark(
            Sequence::Flow(u64::from_be_bytes(*first), epoch.0, flow.0),
            seq.0,
        )
    }
}
