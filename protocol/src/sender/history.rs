//! Replay: a flow's most recent messages, kept for members that join later and ask for them.
//!
//! A node that registers a role states in its record how many earlier messages it wants from each sender.
//! A sender that keeps a history (`Limits::replay_bytes`) moves that member's start back by as many messages.
//! The destination set names the first replayed message as the start, and the replayed messages enter the member's session before any later message.
//! Order, acknowledgements and gaps therefore work as for all other messages.

use std::collections::VecDeque;

use rolecast_membership::{Audit, Epoch, NodeId, Record, RoleName};

use crate::api::FlowId;
use crate::context::Context;
use crate::flow::kept::Run;
use crate::link::session::Recipient;
use crate::sender::{FlowOut, Sender};
use crate::wire::batch::Batch;

/// The most recent messages of a flow, without holes.
#[derive(Debug, Default)]
pub(crate) struct History {
    /// The batches, each with the sequence number of its first message.
    batches: VecDeque<(u64, Batch)>,
    bytes: usize,
    /// Members that joined while the history was not empty, and may want a replay.
    newcomers: Vec<NodeId>,
}

impl History {
    fn remember(&mut self, first: u64, batch: &Batch, bytes_max: usize) {
        if !batch.is_replayable() {
            // Large payloads and requests cannot be replayed, and the history must have no holes.
            self.batches.clear();
            self.bytes = 0;
            return;
        }
        self.bytes += batch.cost_bytes();
        self.batches.push_back((first, batch.clone()));
        while self.bytes > bytes_max
            && let Some((_, oldest)) = self.batches.pop_front()
        {
            self.bytes -= oldest.cost_bytes();
        }
    }

    /// The last `wanted` messages, or fewer if they would use more than `bytes_max` of a window.
    fn last(&self, wanted: u32, bytes_max: usize) -> VecDeque<Run> {
        let mut runs = VecDeque::new();
        let mut bytes = 0;
        let mut wanted = wanted;
        for (first, batch) in self.batches.iter().rev() {
            let count = batch.count();
            let taken = count.min(wanted);
            bytes += batch.cost_bytes();
            if taken == 0 || bytes > bytes_max {
                break;
            }
            wanted -= taken;
            runs.push_front(Run {
                first: first + u64::from(count - taken),
                last: first + u64::from(count) - 1,
                batch: batch.clone().without_first(count - taken),
            });
        }
        runs
    }

    /// `next` is the number of the flow's next message.
    pub(super) fn audit(&self, mut next: u64, audit: &mut Audit) {
        let mut bytes = 0;
        for (first, batch) in self.batches.iter().rev() {
            audit.require(
                first + u64::from(batch.count()) == next,
                "the messages for replay have no holes",
            );
            next = *first;
            bytes += batch.cost_bytes();
        }
        audit.require(
            bytes == self.bytes,
            "a flow counts the bytes that it keeps for replay",
        );
    }
}

impl FlowOut {
    /// Adds a batch that was just numbered to the history, if the flow keeps one.
    pub(super) fn remember(&mut self, first: u64, batch: &Batch, bytes_max: usize) {
        if bytes_max > 0 && self.large.is_none() && self.mode.is_plain() {
            self.history.remember(first, batch, bytes_max);
        }
    }

    /// The size of the history, in bytes.
    pub(crate) fn history_bytes(&self) -> usize {
        self.history.bytes
    }

    /// Records that a member joined and may want a replay.
    pub(super) fn note_newcomer(&mut self, node: NodeId) {
        if !self.history.batches.is_empty() {
            self.history.newcomers.push(node);
        }
    }

    /// Takes the members that joined since the last call.
    pub(super) fn take_newcomers(&mut self) -> Vec<NodeId> {
        std::mem::take(&mut self.history.newcomers)
    }

    /// Moves the start of a member that has not been sent anything back by up to `wanted` messages.
    /// Returns the member's epoch and the messages to replay, which count as addressed to it from here on.
    pub(crate) fn replay(
        &mut self,
        node: NodeId,
        wanted: u32,
        bytes_max: usize,
    ) -> Option<(Epoch, VecDeque<Run>)> {
        let runs = self.history.last(wanted, bytes_max);
        let first = runs.front()?.first;
        let (holder, member) = self.members.active_of_mut(node)?;
        member.start = first;
        member.claims_from = first;
        member.acked = first - 1;
        member.replayed = self.next - first;
        let epoch = holder.epoch;
        self.on_set_changed();
        Some((epoch, runs))
    }
}

impl Sender {
    /// Replays earlier messages to the members that have just joined and ask for them.
    pub(super) fn replay_to_newcomers(&mut self, cx: &mut Context, id: FlowId) {
        let flow = self.flows.get_mut(&id).expect("only open flows replay");
        let newcomers = flow.take_newcomers();
        if newcomers.is_empty() {
            return;
        }
        let role = flow.role.clone();
        for node in newcomers {
            let wanted = replay_wanted_by(cx, node, &role);
            if wanted > 0 {
                self.replay_to(cx, id, node, wanted);
            }
        }
    }

    fn replay_to(&mut self, cx: &mut Context, id: FlowId, node: NodeId, wanted: u32) {
        // Use half a window, because the messages that follow at once may fill another one.
        let window = cx.window_with(node) / 2;
        let key = cx.own_key(id);
        let Some(flow) = self.flows.get_mut(&id) else {
            return;
        };
        let Some((epoch, runs)) = flow.replay(node, wanted, window) else {
            return;
        };
        let (version, announcement) = flow.announcement(key);
        if node != cx.me.id {
            cx.announce(Recipient { node, epoch }, key, version, &announcement);
        }
        for run in runs {
            self.send_kept(cx, id, Recipient { node, epoch }, version, run);
        }
    }
}

/// How many earlier messages a holder of `role` asks for.
fn replay_wanted_by(cx: &Context, node: NodeId, role: &RoleName) -> u32 {
    let base = role.base();
    let wanted = |record: &Record| {
        let held = record.oldest_registration(&base)?;
        // A node that moved into the scope after it registered gets no replay: its inbox began elsewhere and may already have these messages.
        let begins = role.place().registration(record, held) == Some(held);
        let patterns = base.patterns_in(&record.replays);
        let mut asking = record
            .replays
            .get_key_value(&base)
            .into_iter()
            .chain(patterns);
        // Only the registration with which the node began to receive the role gets a replay.
        let first = asking.find(|(name, _)| record.roles.get(*name) == Some(&held));
        first.map(|(_, wanted)| *wanted).filter(|_| begins)
    };
    cx.group.record_of(node).and_then(wanted).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::api::CallId;
    use crate::wire::batch::BatchBuilder;

    fn batch(count: u32) -> Batch {
        let mut builder = BatchBuilder::new();
        (0..count).for_each(|_| builder.push(b"x", None));
        builder.take().expect("not empty")
    }

    fn ranges(runs: &VecDeque<Run>) -> Vec<(u64, u64, u32)> {
        let range = |run: &Run| (run.first, run.last, run.batch.count());
        runs.iter().map(range).collect()
    }

    #[test]
    fn replay_is_limited_by_count_and_bytes() {
        let mut history = History::default();
        let each = batch(3).cost_bytes();
        for first in [1, 4, 7, 10] {
            history.remember(first, &batch(3), 3 * each);
        }
        let last = |wanted, bytes_max| ranges(&history.last(wanted, bytes_max));
        assert_eq!(last(1, 1_000), [(12, 12, 1)]);
        assert_eq!(last(4, 1_000), [(9, 9, 1), (10, 12, 3)]);
        assert_eq!(last(100, 1_000), [(4, 6, 3), (7, 9, 3), (10, 12, 3)]);
        assert_eq!(last(100, each), [(10, 12, 3)]);
        assert_eq!(last(0, 1_000), []);
        assert_eq!(last(9, each - 1), []);
    }

    #[test]
    fn a_request_clears_the_history() {
        let mut history = History::default();
        history.remember(1, &batch(3), 10_000);
        let question = Batch::single(Bytes::from_static(b"?"), Some(CallId(7)));
        history.remember(4, &question, 10_000);
        assert_eq!(ranges(&history.last(9, 10_000)), []);
        history.remember(5, &batch(2), 10_000);
        assert_eq!(ranges(&history.last(9, 10_000)), [(5, 6, 2)]);
    }
}
