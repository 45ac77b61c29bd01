//! Large payloads: their state at the origin and at a member.
//!
//! A large payload is a flow of its own, whose messages are its chunks followed by an `End` note.
//! Its destination set is that of the message that announces it; holders that join later do not get it.
//! Otherwise it behaves like any flow: it uses the same dissemination, its window slows the origin down, and members repair it among themselves if the origin dies.

pub(crate) mod incoming;
pub(crate) mod outgoing;

use std::collections::BTreeMap;

use rolecast_membership::{Epoch, NodeId, Time};

use crate::api::FlowId;
use crate::wire::FlowKey;

/// A large payload at its origin.
#[derive(Debug)]
pub(crate) struct Outgoing {
    /// The flow whose message announced it.
    pub(crate) parent: FlowId,
    /// The length in bytes, if it is known from the start.
    pub(crate) length: Option<u64>,
    /// The number of bytes sent so far.
    pub(crate) bytes: u64,
    /// Whether the `End` note has been sent.
    pub(crate) ended: bool,
    /// Whether the payload exceeds this node's own limit, which matters if this node is a member.
    pub(crate) refused_here: bool,
    /// Whether the local reader has been told how the payload ended.
    pub(crate) over_here: bool,
    /// All large payloads numbered below this one were over when this payload began.
    pub(crate) oldest: FlowId,
}

/// A large payload at a member.
#[derive(Debug)]
pub(crate) struct Incoming {
    /// The length in bytes, if the origin knew it from the start.
    pub(crate) length: Option<u64>,
    /// The number of bytes delivered so far.
    pub(crate) bytes: u64,
    pub(crate) stage: Stage,
    /// Whether the announcement was delivered, or the inbox was told that it never will be.
    pub(crate) announced: bool,
    /// When the payload last made progress.
    pub(crate) progress_at: Time,
    /// Whether the origin was told, with a `Finished` frame, that this member needs nothing more.
    pub(crate) reported: bool,
    /// Since when there has been no work left for this payload.
    pub(crate) idle_since: Option<Time>,
}

/// The stage of a large payload at a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stage {
    /// Chunks are being delivered.
    Open,
    /// The reader was told how the payload ended.
    Ended,
    /// The payload exceeds this node's limit.
    Refused,
    /// The payload has no local reader.
    Closed,
}

impl Incoming {
    pub(crate) fn new(now: Time, length: Option<u64>) -> Self {
        Incoming {
            length,
            bytes: 0,
            stage: Stage::Open,
            announced: false,
            progress_at: now,
            reported: false,
            idle_since: None,
        }
    }
}

/// This node's large payloads that are over, except that some evicted members may not know of their eviction yet.
#[derive(Debug, Default)]
pub(crate) struct Untold(BTreeMap<FlowId, Vec<Notice>>);

/// The frame that an evicted member must acknowledge before the origin can be sure that it knows of its eviction.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Notice {
    pub(crate) node: NodeId,
    pub(crate) incarnation: Epoch,
    /// The number of the last frame queued for the member on the bulk stream.
    pub(crate) number: u64,
}

impl Untold {
    /// Records a payload that is over, with the eviction notices that are still unacknowledged.
    pub(crate) fn add(&mut self, flow: FlowId, notices: Vec<Notice>) {
        if !notices.is_empty() {
            self.0.insert(flow, notices);
        }
    }

    /// The oldest large payload with an unacknowledged eviction notice.
    pub(crate) fn oldest(&mut self, is_told: impl Fn(&Notice) -> bool) -> Option<FlowId> {
        self.0.retain(|_, notices| {
            notices.retain(|notice| !is_told(notice));
            !notices.is_empty()
        });
        self.0.first_key_value().map(|(&flow, _)| flow)
    }
}

/// The large payloads of other nodes that are over at this node, so that a late frame is not mistaken for the start of a payload.
#[derive(Debug, Default)]
pub(crate) struct Finished {
    incarnations: BTreeMap<(NodeId, Epoch), Lifecycle>,
}

/// The finished payloads of one incarnation of an origin.
#[derive(Debug, Default)]
struct Lifecycle {
    /// All payloads numbered below this are over.
    stability: u32,
    /// The finished ranges above that number, as first and last; no two are adjacent.
    ranges: BTreeMap<u32, u32>,
    dead_since: Option<Time>,
}

/// The maximum number of ranges kept for one incarnation.
/// Beyond it, the lowest ranges are merged, and the payloads between them count as over.
const RANGES_MAX: usize = 1_024;

impl Finished {
    /// Records that a payload is over.
    pub(crate) fn insert(&mut self, key: FlowKey) {
        let incarnation = self
            .incarnations
            .entry((key.origin, key.epoch))
            .or_default();
        incarnation.insert(key.flow.0);
    }

    /// Records the origin's statement that all payloads below `oldest` are over.
    /// Has no effect unless a payload of that incarnation has finished here.
    pub(crate) fn raise(&mut self, key: FlowKey, oldest: FlowId) {
        if let Some(incarnation) = self.incarnations.get_mut(&(key.origin, key.epoch)) {
            incarnation.raise(oldest.0);
        }
    }

    /// Whether `key` names a large payload that is over.
    pub(crate) fn contains(&self, key: FlowKey) -> bool {
        // Ordinary flows have lower numbers than any large payload, and would otherwise count as over.
        let incarnation = self.incarnations.get(&(key.origin, key.epoch));
        key.flow.is_large()
            && incarnation.is_some_and(|incarnation| incarnation.contains(key.flow.0))
    }

    /// Forgets the incarnations that have been over, according to `is_over`, for `after`; returns them.
    pub(crate) fn forget(
        &mut self,
        now: Time,
        after: std::time::Duration,
        is_over: impl Fn(NodeId, Epoch) -> bool,
    ) -> Vec<(NodeId, Epoch)> {
        let mut forgotten = Vec::new();
        self.incarnations.retain(|&(node, epoch), incarnation| {
            if !is_over(node, epoch) {
                incarnation.dead_since = None;
                return true;
            }
            let over = *incarnation.dead_since.get_or_insert(now) + after <= now;
            if over {
                forgotten.push((node, epoch));
            }
            !over
        });
        forgotten
    }
}

impl Lifecycle {
    fn contains(&self, number: u32) -> bool {
        let range = self.ranges.range(..=number).next_back();
        number < self.stability || range.is_some_and(|(_, &last)| number <= last)
    }

    fn insert(&mut self, number: u32) {
        if self.contains(number) {
            return;
        }
        let (mut first, mut last) = (number, number);
        let before = self.ranges.range(..number).next_back();
        if let Some((&start, &end)) = before
            && end.checked_add(1) == Some(number)
        {
            first = start;
        }
        let after = number.checked_add(1);
        if let Some(end) = after.and_then(|after| self.ranges.remove(&after)) {
            last = end;
        }
        self.ranges.insert(first, last);
        while self.ranges.len() > RANGES_MAX
            && let Some((_, last)) = self.ranges.pop_first()
        {
            self.stability = self.stability.max(last.saturating_add(1));
        }
    }

    fn raise(&mut self, stability: u32) {
        self.stability = self.stability.max(stability);
        while let Some(entry) = self.ranges.first_entry()
            && *entry.get() < self.stability
        {
            entry.remove();
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn ranges_say_what_a_set_would(numbers in proptest::collection::vec(0u32..40, 0..60), stability in 0u32..40) {
            let mut incarnation = Lifecycle::default();
            let mut set = std::collections::BTreeSet::new();
            for number in numbers {
                incarnation.insert(number);
                set.insert(number);
            }
            for number in 0..42 {
                prop_assert_eq!(incarnation.contains(number), set.contains(&number));
            }
            incarnation.raise(stability);
            for number in 0..42 {
                prop_assert_eq!(incarnation.contains(number), number < stability || set.contains(&number));
            }
            let ranges: Vec<_> = incarnation.ranges.iter().collect();
            prop_assert!(ranges.windows(2).all(|two| *two[0].1 + 1 < *two[1].0));
        }
    }

    #[test]
    fn only_large_payloads_are_ever_over() {
        let key = |flow| FlowKey {
            origin: NodeId::from_bytes([1; 32]),
            epoch: Epoch(1),
            flow,
        };
        let large = |number| key(FlowId::large(number).expect("a small number"));
        let mut finished = Finished::default();
        finished.insert(large(0));
        finished.raise(large(0), large(3).flow);
        assert!(finished.contains(large(2)) && !finished.contains(large(3)));
        assert!(!finished.contains(key(FlowId(14))));
    }

    #[test]
    fn what_is_remembered_is_bounded() {
        let mut incarnation = Lifecycle::default();
        for number in 0..10 * RANGES_MAX as u32 {
            incarnation.insert(2 * number);
        }
        assert_eq!(incarnation.ranges.len(), RANGES_MAX);
        assert!(incarnation.contains(1) && !incarnation.contains(20 * RANGES_MAX as u32 - 1));
        incarnation.insert(u32::MAX);
        assert!(incarnation.contains(u32::MAX));
    }
}
