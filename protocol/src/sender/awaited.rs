//! Asks the members that a flow waits for whether their programs read, and leaves the stuck ones behind.
//!
//! This is the origin's side of [`SlowMembers::WaitUnlessStuck`]; `engine/readers.rs` has the member's side.
//! Acknowledgements cannot tell a slow program from a stuck one: a batch may take minutes to read, and an inbox also reads other flows.
//! So a flow that stands still sends a [`Waiting`] at every tick, and only a member that answers [`Readers::Stuck`] is evicted.
//! A member behind a slow or broken link never says that.
//!
//! A program that awaits each receipt never fills the window, and would still make the other members wait.
//! So receipts *overtake* a stuck member, and name it. That member goes on getting messages until the window is full.

use std::collections::BTreeMap;
use std::time::Duration;

use rolecast_membership::{NodeId, Time};

use crate::api::mode::SlowMembers;
use crate::api::{Event, FlowId, Seq};
use crate::context::{Context, TICK};
use crate::sender::{FlowOut, Sender};
use crate::wire::readers::{Delay, Readers, Reading, Waiting};

#[derive(Debug, Default)]
pub(crate) struct Awaited {
    /// The flows that had no room at the last tick, each with a number that changes when the flow or one of its large payloads advances.
    positions: BTreeMap<FlowId, u64>,
    /// The flows and large payloads whose progress the program watches, each with the time at which that ends.
    watched: BTreeMap<FlowId, Time>,
}

/// What the members of a flow have answered.
#[derive(Debug, Default)]
pub(super) struct Answers {
    /// How often a member has said that its programs read.
    pub(super) reads: u64,
    /// Until when a member counts as waiting for the rest of a large payload.
    awaits_payload_until: Time,
    /// The members that receipts overtake, until they acknowledge more.
    stuck: BTreeMap<NodeId, StuckAt>,
}

/// Where a member has stopped reading.
#[derive(Clone, Copy, Debug)]
struct StuckAt {
    /// The flow, or one of its large payloads.
    flow: FlowId,
    acked: u64,
}

impl FlowOut {
    /// Whether the only holders are those that the flow has left behind. Skipping a message would then help nobody.
    pub(super) fn has_only_stuck_holders(&self) -> bool {
        self.slow() == SlowMembers::WaitUnlessStuck
            && self.large.is_none()
            && self.members().next().is_none()
            && self.left_out().next().is_some()
    }

    fn is_unread_by(&self, node: NodeId) -> bool {
        self.behind().any(|(member, ..)| member == node)
    }
}

impl Sender {
    /// Returns the questions that are due, each with its member; call it at every tick.
    pub(crate) fn ask_readers(&mut self, cx: &Context, now: Time) -> Vec<(NodeId, Waiting)> {
        let earlier = std::mem::take(&mut self.awaited.positions);
        // A later question about a flow says more, and replaces an earlier one.
        let mut questions = BTreeMap::new();
        let mut ask = |node, flow: &FlowOut, unread, delay| {
            let question = Waiting {
                from: cx.me.epoch,
                flow: flow.id,
                unread,
                last: flow.next - 1,
                delay,
            };
            questions.insert((node, flow.id), question);
        };
        self.awaited.watched.retain(|_, until| now < *until);
        for &id in self.awaited.watched.keys() {
            let Some(unread) = self.flows.get(&id) else {
                continue;
            };
            let parent = unread.large.as_ref().map_or(id, |large| large.parent);
            let flow = self.flows.get(&parent);
            if let Some(flow) = flow.filter(|flow| flow.slow() == SlowMembers::WaitUnlessStuck) {
                unread
                    .behind()
                    .for_each(|(node, ..)| ask(node, flow, id, Delay::Receipt));
            }
        }
        // One inbox of a node that was left behind may read again, and must not go on missing messages because of another.
        for (id, flow) in self.flows.ordinary() {
            if flow.slow() == SlowMembers::WaitUnlessStuck {
                flow.evicted()
                    .for_each(|node| ask(node, flow, id, Delay::Messages));
            }
        }
        for (id, larges) in self.flows_that_may_wait() {
            let Some(flow) = self.waiting_flow(id, &larges) else {
                continue;
            };
            let oldest = larges.first().map_or(0, |large| u64::from(large.0));
            let settled: u64 = larges.iter().map(|large| self.flows[large].settled).sum();
            let position = flow.settled + oldest + settled;
            if earlier.get(&id) == Some(&position) {
                let delay = Delay::of_messages(self.has_waiting_member(now, flow, &larges));
                for (node, _) in flow.members() {
                    if let Some(unread) = self.first_unread(node, id, &larges) {
                        ask(node, flow, unread, delay);
                    }
                }
            }
            self.awaited.positions.insert(id, position);
        }
        for (node, id, others_wait) in self.flows_that_fill_shares() {
            ask(node, &self.flows[&id], id, Delay::of_messages(others_wait));
        }
        questions
            .into_iter()
            .map(|((node, _), question)| (node, question))
            .collect()
    }

    /// Asks the members that are behind in a flow at the next ticks, even if the flow has room.
    pub(crate) fn watch(&mut self, now: Time, id: FlowId) {
        self.awaited.watched.insert(id, now + WATCHED_FOR);
    }

    /// Reports how far all members but the stuck ones have taken a flow or a large payload.
    #[inline]
    pub(super) fn overtake_stuck(&mut self, cx: &mut Context, id: FlowId, parent: FlowId) {
        let flow = self.flows.get(&parent);
        if flow.is_some_and(|flow| !flow.answers.stuck.is_empty()) {
            self.report_overtaken(cx, id, parent);
        }
    }

    #[cold]
    fn report_overtaken(&mut self, cx: &mut Context, id: FlowId, parent: FlowId) {
        let mut stuck = self.flows[&parent].answers.stuck.clone();
        stuck.retain(|node, at| self.acked_by(*node, at.flow) == Some(at.acked));
        let flow = &self.flows[&id];
        let (behind, others): (Vec<_>, Vec<_>) = (flow.members.iter())
            .filter(|(_, member)| member.holds_window())
            .map(|(holder, member)| (holder.node, member.acked))
            .partition(|(node, _)| stuck.contains_key(node));
        let is_whole = |upto: &u64| {
            (flow.large.as_ref()).is_none_or(|large| large.ended && *upto == flow.next - 1)
        };
        if let Some(upto) = others
            .iter()
            .map(|(_, acked)| *acked)
            .min()
            .filter(is_whole)
        {
            for (node, acked) in behind.into_iter().filter(|(_, acked)| *acked < upto) {
                cx.event(Event::Skipped {
                    flow: id,
                    node,
                    first: Seq(acked + 1),
                    last: Seq(upto),
                });
            }
            let upto = Seq(upto);
            cx.event(Event::Overtaken { flow: id, upto });
        }
        let flow = self.flows.get_mut(&parent).expect("it was found above");
        flow.answers.stuck = stuck;
    }

    fn acked_by(&self, node: NodeId, id: FlowId) -> Option<u64> {
        let (_, member) = self.flows.get(&id)?.members.active_of(node)?;
        Some(member.acked)
    }

    /// Lets the receipts of a flow and its large payloads overtake a member.
    fn stop_awaiting(&mut self, cx: &mut Context, id: FlowId, node: NodeId) {
        let larges = Vec::from_iter(self.larges_of(id));
        let Some(unread) = self.first_unread(node, id, &larges) else {
            return;
        };
        let at = StuckAt {
            flow: unread,
            acked: self
                .acked_by(node, unread)
                .expect("only a member has unread messages"),
        };
        let flow = self
            .flows
            .get_mut(&id)
            .expect("the caller has found the flow");
        flow.answers.stuck.insert(node, at);
        for each in larges.into_iter().chain([id]) {
            self.overtake_stuck(cx, each, id);
        }
    }

    /// Handles a member's answer.
    pub(crate) fn on_reading(&mut self, cx: &mut Context, node: NodeId, answer: Reading) {
        let now = cx.links.now;
        let Some(flow) = self.flows.get_mut(&answer.flow) else {
            return;
        };
        let Some((&holder, _)) = flow.members.of(node) else {
            return;
        };
        if !matches!(answer.readers, Readers::Idle | Readers::StuckWithRoom) {
            let is_stuck = answer.readers == Readers::Stuck;
            self.closing.shares.on_reading(&holder, is_stuck);
        }
        match answer.readers {
            Readers::Advance => {
                flow.answers.reads += 1;
                flow.answers.stuck.remove(&node);
            }
            Readers::StuckWithRoom => self.stop_awaiting(cx, answer.flow, node),
            Readers::AwaitPayload => flow.answers.awaits_payload_until = now + 4 * TICK,
            // The member has agreed to miss what follows `last`, and would not notice the loss of anything later.
            Readers::Stuck if answer.last == flow.next - 1 => {
                self.leave_behind(cx, now, answer.flow, node);
            }
            Readers::Stuck | Readers::Idle => {}
        }
    }

    /// Evicts a stuck member from a flow and its large payloads, if that still lets another member go on.
    fn leave_behind(&mut self, cx: &mut Context, now: Time, id: FlowId, node: NodeId) {
        let larges = Vec::from_iter(self.larges_of(id));
        let flow = self.waiting_flow(id, &larges);
        if !flow.is_some_and(|flow| self.has_waiting_member(now, flow, &larges))
            || self.first_unread(node, id, &larges).is_none()
        {
            return;
        }
        self.evict(cx, id, node);
        for &large in &larges {
            let flow = &self.flows[&large];
            if flow.is_unfinished_large() || flow.is_unread_by(node) {
                self.evict(cx, large, node);
            }
        }
        for flow in larges.into_iter().chain([id]) {
            self.settle_flow(cx, flow);
        }
    }

    /// The flow, if it leaves stuck members behind and its program has something to send for which there is no room.
    fn waiting_flow(&self, id: FlowId, larges: &[FlowId]) -> Option<&FlowOut> {
        let flow = self.flows.get(&id)?;
        let mut all = larges.iter().chain([&id]);
        let waits = all.any(|id| self.refused.contains(*id))
            || flow.awaits_room_for_large() && self.is_full_of_larges(id);
        (waits && flow.slow() == SlowMembers::WaitUnlessStuck).then_some(flow)
    }

    /// Whether a member has read all that it can, and would get more if the flow went on without another one.
    fn has_waiting_member(&self, now: Time, flow: &FlowOut, larges: &[FlowId]) -> bool {
        let has_read_all = |(node, _)| self.first_unread(node, flow.id, larges).is_none();
        flow.member_count() > usize::from(flow.mode.k_safe).max(1)
            && (now < flow.answers.awaits_payload_until || flow.members().any(has_read_all))
    }

    /// The oldest large payload that a member has not acknowledged, or else the flow itself.
    fn first_unread(&self, node: NodeId, id: FlowId, larges: &[FlowId]) -> Option<FlowId> {
        let mut all = larges.iter().copied().chain([id]);
        all.find(|id| self.flows[id].is_unread_by(node))
    }
}

/// Longer than the interval at which a task that awaits a receipt looks at its flow.
const WATCHED_FOR: Duration = Duration::from_secs(2);
