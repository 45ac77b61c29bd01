//! A flow runs ahead of its [silent](crate::link::silence) members, so that they do not stop the others.
//!
//! Such a member stays in the destination set, and its messages wait in its session.
//! Its backlog is *excused*, which means that it does not count against the window.
//! When the member answers again, the excuse shrinks with its backlog, so it stops nobody as long as it gains.
//!
//! Members accept and retain a full window plus the longest payload, because one batch may exceed the window.
//! A flow runs ahead only within that amount, so all-or-none and the bounds on memory hold without a further promise.

use std::collections::BTreeSet;

use rolecast_membership::NodeId;

use crate::api::{Event, FlowId};
use crate::context::Context;
use crate::flow::LARGE_OPEN_MAX;
use crate::link::session::Recipient;
use crate::sender::{FlowOut, Sender};

/// How much of each member's backlog is excused, sorted by node.
#[derive(Debug, Default)]
pub(super) struct Excuses(Vec<(NodeId, usize)>);

impl Excuses {
    #[inline]
    pub(super) fn clear(&mut self) {
        self.0.clear();
    }

    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adapts the excuses to the members' backlogs, which are sorted by node. Returns whether the flow may exceed its window.
    fn review(&mut self, cx: &Context, backlogs: &[(NodeId, usize)], window: usize) -> bool {
        let before = std::mem::take(&mut self.0);
        let mut has_listener = false;
        let mut is_blocked = false;
        for &(node, backlog) in backlogs {
            let excused = if cx.links.is_silent(node) {
                backlog
            } else {
                has_listener = true;
                let found = before.binary_search_by_key(&node, |(node, _)| *node);
                found.map_or(0, |index| before[index].1.min(backlog))
            };
            if backlog >= window && excused > 0 {
                self.0.push((node, excused));
                // The other half of the session is left to calls and to other flows.
                let session = cx.links.get(node).and_then(|peer| peer.session.as_ref());
                is_blocked |= session
                    .is_some_and(|session| session.bytes_max() > cx.limits.session_bytes_max / 2);
            }
            is_blocked |= backlog - excused >= window;
        }
        // If all members are silent, this node may be the one that is cut off, and would only lose more.
        if !has_listener {
            self.0 = before;
        }
        has_listener && !is_blocked && !self.is_empty()
    }
}

impl FlowOut {
    fn has_silent_member(&self, cx: &Context) -> bool {
        self.members
            .iter()
            .any(|(holder, _)| cx.links.is_silent(holder.node))
    }

    /// Whether a member is silent, or has been so and is still behind.
    pub(super) fn has_excuse(&self, cx: &Context) -> bool {
        !self.excused_bytes.is_empty() || self.has_silent_member(cx)
    }

    /// The bytes in flight that follow the message `acked`.
    fn bytes_after(&self, acked: u64) -> usize {
        let index = self.in_flight.partition_point(|batch| batch.last <= acked);
        self.in_flight
            .get(index)
            .map_or(0, |batch| self.sent_bytes.wrapping_sub(batch.offset))
    }

    /// By how many bytes the flow may exceed this window.
    fn headroom(&self, cx: &Context, window: usize) -> usize {
        let payloads = self
            .members()
            .filter_map(|(node, _)| cx.links.get(node)?.payload_bytes);
        payloads
            .fold(cx.limits.payload_bytes_max, usize::min)
            .min(WINDOWS_AHEAD_MAX * window)
    }

    /// Whether the flow may send its next batch although its window is full.
    #[cold]
    pub(super) fn may_run_ahead(&mut self, cx: &Context, window: usize) -> bool {
        if self.keeps_last() || !self.has_excuse(cx) {
            return false;
        }
        let members = self
            .members
            .iter()
            .filter(|(_, member)| member.holds_window());
        let backlogs = Vec::from_iter(
            members.map(|(holder, member)| (holder.node, self.bytes_after(member.acked))),
        );
        let is_excused = self.excused_bytes.review(cx, &backlogs, window);
        is_excused
            && self.in_flight_bytes + self.next_batch_bytes <= window + self.headroom(cx, window)
    }
}

impl Sender {
    /// Lets the flows go on that have waited for a member which has fallen silent.
    pub(crate) fn on_silence(&mut self, cx: &mut Context) {
        self.wake_refused_flows(cx);
        for parent in self.parents_of_larges() {
            self.set_larges_aside(cx, parent);
        }
    }

    /// Probes the members that flows wait for. A node may die after it has received a whole window.
    pub(crate) fn probe_blockers(&self, cx: &mut Context) {
        let mut waiting = Vec::from_iter(self.refused.iter());
        for parent in self.parents_of_larges() {
            if self.is_full_of_larges(parent) {
                waiting.extend(self.larges_of(parent).next());
            }
        }
        for flow in waiting.iter().filter_map(|id| self.flows.get(id)) {
            for (node, epoch, _) in flow.behind().filter(|_| flow.member_count() > 1) {
                cx.probe_for_silence(Recipient { node, epoch });
            }
        }
    }

    fn parents_of_larges(&self) -> BTreeSet<FlowId> {
        self.flows
            .large()
            .filter_map(|(_, flow)| Some(flow.large.as_ref()?.parent))
            .collect()
    }

    /// Makes room for another large payload of a flow, if only excused members keep it from beginning.
    pub(super) fn set_larges_aside(&mut self, cx: &mut Context, parent: FlowId) {
        let Some(flow) = self.flows.get(&parent) else {
            return;
        };
        if flow.excused_larges.is_empty() && !flow.has_silent_member(cx) {
            return;
        }
        let larges = Vec::from_iter(self.larges_of(parent).map(|id| &self.flows[&id]));
        let backlogs = Vec::from_iter(flow.members().map(|(node, _)| {
            let lacks = |large: &&&FlowOut| {
                large.is_unfinished_large() || large.acknowledged_by(node) < large.next - 1
            };
            (node, larges.iter().filter(lacks).count())
        }));
        let (aside, open): (Vec<&FlowOut>, Vec<&FlowOut>) =
            larges.into_iter().partition(|large| large.is_set_aside());
        let aside_bytes: usize = aside.iter().map(|large| large.in_flight_bytes).sum();
        let headroom = flow.headroom(cx, self.window_of(cx, parent));
        let has_room = aside.len() < ASIDE_MAX && self.larges().count() < LARGES_MAX;
        let oldest = open.iter().find(|large| !large.is_unfinished_large());
        let oldest = oldest
            .filter(|large| {
                has_room
                    && open.len() >= LARGE_OPEN_MAX
                    && aside_bytes + large.in_flight_bytes <= headroom
            })
            .map(|large| large.id);
        let flow = self
            .flows
            .get_mut(&parent)
            .expect("the flow was looked up above");
        if flow.excused_larges.review(cx, &backlogs, LARGE_OPEN_MAX)
            && let Some(id) = oldest
        {
            flow.stop_large_eviction_timer();
            let large = self.flows.get_mut(&id).and_then(|flow| flow.large.as_mut());
            large.expect("the payload was listed above").is_set_aside = true;
            cx.event(Event::LargeSetAside { flow: id });
            self.wake_refused_flow(cx, parent);
        }
    }
}

/// A program that has chosen a small window wants small buffers.
const WINDOWS_AHEAD_MAX: usize = 4;
/// A receiver with several inboxes remembers 256 payloads that have overtaken their announcements.
const ASIDE_MAX: usize = 256 - LARGE_OPEN_MAX;
/// With this many payloads in flight in all flows, none is set aside. A receiver's driver remembers 1,024 that it has no announcement for.
const LARGES_MAX: usize = 768;
