//! The two reasons for which a member may block a flow: the flow's own window, and the session with that member, which all traffic to the member shares.
//!
//! Only the engine knows how full a session is.
//! The model knows all that was ever sent to a node; while that is less than a session's capacity, no session with the node can be full.

use std::collections::BTreeMap;

use rolecast_membership::NodeId;
use rolecast_protocol::{InboxId, Seq};

use super::super::incarnations::{Incarnations, ProcessId, SeatId};
use super::{Flow, FlowName, Flows, SlowMember};

/// Upper bounds on the bytes in flight to each node.
#[derive(Debug, Default)]
pub(crate) struct Sessions {
    /// The capacity of one session, if that is known.
    pub(crate) bytes_max: Option<usize>,
    /// The bytes of all multicasts that any sender ever sent to each node.
    multicasts: BTreeMap<NodeId, usize>,
    /// The bytes of all calls, answers and changes of records, to any node.
    calls: usize,
    /// Members that were left out before anything of a flow was sent to them, with the last message before.
    left_out: BTreeMap<FlowName, Vec<Early>>,
}

/// A member that was left out before anything of a flow was sent to it.
#[derive(Clone, Copy, Debug)]
struct Early {
    node: NodeId,
    /// The position of the last message before that.
    after: u64,
    /// Whether it was readmitted.
    back: bool,
}

impl Flows {
    /// Counts a call or an answer of this many bytes as in flight.
    pub(crate) fn note_call(&mut self, bytes: usize) {
        self.sessions.calls += bytes + WORDS_BYTES;
    }

    /// Counts a change of a record, which travels in the sessions too.
    pub(crate) fn note_record_change(&mut self, bytes: usize) {
        self.sessions.calls += bytes;
    }

    /// A batch goes to these members.
    pub(super) fn note_sent(
        &mut self,
        incarnations: &Incarnations,
        members: &[SeatId],
        bytes: usize,
    ) {
        for &seat in members {
            let node = incarnations
                .incarnation(incarnations.seat(seat).incarnation)
                .identity
                .id;
            *self.sessions.multicasts.entry(node).or_default() += bytes + WORDS_BYTES;
        }
    }

    /// Counts the replay to an inbox, as far as the sender keeps earlier messages.
    pub(super) fn note_past(
        &mut self,
        incarnations: &Incarnations,
        process: ProcessId,
        inbox: InboxId,
    ) {
        let window = self.window_bytes.unwrap_or(usize::MAX);
        let role = incarnations.role_of(process, inbox);
        let flows = self.flows.values();
        let flows = flows.filter(|flow| Some(&flow.role) == role);
        let past = flows.map(|flow| flow.bytes_of(1, flow.last).min(window / 2) + WORDS_BYTES);
        let past: usize = past.sum();
        let node = incarnations.node_of(process);
        *self.sessions.multicasts.entry(node).or_default() += past;
    }

    /// Whether the session from a process to a node may be full, with traffic of any kind.
    pub(super) fn may_be_full(
        &self,
        incarnations: &Incarnations,
        from: ProcessId,
        to: NodeId,
    ) -> bool {
        let multicasts = self.sessions.multicasts.get(&to).copied().unwrap_or(0);
        let full = |max| multicasts + self.sessions.calls > max;
        incarnations.node_of(from) != to && self.sessions.bytes_max.is_some_and(full)
    }

    /// How many bytes of a flow may be in flight to a member that has acknowledged everything up to `after`.
    ///
    /// While the member has received only replayed messages, it may have acknowledged none of them.
    pub(super) fn in_flight(
        &self,
        incarnations: &Incarnations,
        flow: &Flow,
        seat: SeatId,
        after: Seq,
        upto: Seq,
    ) -> usize {
        let asks = self.asked.contains_key(&incarnations.place_of(seat));
        let mut before = flow.overlapping(1, after.0);
        let past = if asks && before.all(|sent| !sent.members.contains(&seat)) {
            flow.bytes_of(1, after.0)
        } else {
            0
        };
        let window = self.window_bytes.unwrap_or(usize::MAX);
        past.min(window / 2) + flow.bytes_of(after.0 + 1, upto.0)
    }

    /// Records that a member is left out before anything of a flow was sent to it; returns whether that is allowed.
    pub(super) fn leave_out_early(
        &mut self,
        incarnations: &Incarnations,
        member: SlowMember,
    ) -> bool {
        let SlowMember {
            sender: process,
            flow: id,
            node,
            after,
            upto,
        } = member;
        let may = after == upto && self.may_be_full(incarnations, process, node);
        if may {
            let after = after.0;
            let back = false;
            let name = (incarnations.incarnation_of(process), id);
            let early = self.sessions.left_out.entry(name).or_default();
            early.push(Early { node, after, back });
        }
        may
    }

    /// Readmits a member; returns whether it was left out before anything was sent to it.
    pub(super) fn take_back_early(&mut self, name: FlowName, node: NodeId) -> bool {
        let mut early = self.sessions.left_out.get_mut(&name).into_iter().flatten();
        let early = early.find(|early| early.node == node && !early.back);
        early.map(|early| early.back = true).is_some()
    }

    /// Whether a node was left out of a flow before anything was sent to it, and before this message.
    pub(super) fn was_left_out_early(&self, name: FlowName, node: NodeId, seq: u64) -> bool {
        let mut early = self.sessions.left_out.get(&name).into_iter().flatten();
        early.any(|early| early.node == node && early.after < seq)
    }

    /// The nodes that are left out of a flow and to which nothing was sent before, with the last message before.
    pub(super) fn left_out_early(&self, name: FlowName) -> Vec<(NodeId, u64)> {
        let early = self.sessions.left_out.get(&name).into_iter().flatten();
        let early = early.filter(|early| !early.back);
        early.map(|early| (early.node, early.after)).collect()
    }
}

impl Flow {
    /// How much of a window the batches that contain these messages use up.
    fn bytes_of(&self, first: u64, last: u64) -> usize {
        let sent = self.overlapping(first, last);
        sent.map(|sent| sent.cost_bytes).sum()
    }
}

/// The largest overhead of a batch or a call: its header, its destination set and the control frames about it.
const WORDS_BYTES: usize = 1 << 10;
