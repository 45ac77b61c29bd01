//! The stability watermark of an outgoing flow, and how the members learn it.
//!
//! Every batch carries the watermark, so that members can release the messages that they retain for each other.
//! After the last batch of a burst, no batch follows to carry it.
//! In a large role, every member would then keep sending digests until it had heard from all others.
//! So the origin, which learns the final watermark first, sends it once to all members.

use rolecast_membership::{Epoch, NodeId, Registration, Time};

use crate::api::FlowId;
use crate::context::Context;
use crate::flow::dissemination;
use crate::flow::timer::CLOSE_AFTER;
use crate::group::Holder;
use crate::sender::{FlowOut, Sender};
use crate::wire::digest::FlowDigest;
use crate::wire::{FlowKey, SEQ_MAX};

/// What the members were last told about the watermark, usually by the last batch.
#[derive(Debug, Default)]
pub(crate) struct Advertised {
    /// When the last batch was sent.
    at: Option<Time>,
    /// The version of the destination set to which the last batch was sent.
    version: u32,
    /// The watermark that the members were last told.
    stability: u64,
    /// Whether the flow has a deadline in `Sender::watermark_timers`.
    is_scheduled: bool,
}

impl FlowOut {
    /// Records that a member has received all messages up to `upto`; returns whether that is everything sent.
    pub(crate) fn hold(
        &mut self,
        node: NodeId,
        epoch: Epoch,
        registration: Registration,
        upto: u64,
    ) -> bool {
        let last = self.next - 1;
        let member = self.members.get_mut(&Holder {
            node,
            epoch,
            registration,
        });
        let member = member.filter(|member| member.is_active());
        member.is_some_and(|member| {
            member.held = member.held.max(upto.min(last));
            member.held == last
        })
    }

    /// The stability watermark: all members have all messages up to here, so no member has to retain them.
    pub(crate) fn stability(&self) -> u64 {
        // In a k-safe flow only acknowledgements count: a member that waits for safety needs digests from the members that retain the message.
        let counts = self.safety.is_none();
        let held = self.members.active().map(|(_, m)| m.held.max(m.acked));
        let held = held.min().filter(|_| counts);
        held.map_or(self.settled, |held| held.max(self.settled))
    }

    /// Records that a batch is being sent; returns the watermark that it carries.
    pub(super) fn advertise_with_batch(&mut self, now: Time) -> u64 {
        self.advertised.at = Some(now);
        self.advertised.version = self.version;
        self.advertised.stability = self.stability();
        self.advertised.stability
    }

    /// Whether the last batch was sent to the current destination set.
    pub(super) fn has_sent_to_current_set(&self) -> bool {
        self.advertised.version == self.version
    }

    /// When to tell the members that all of them have all messages, unless another batch is sent first.
    fn final_watermark_at(&self) -> Option<Time> {
        // The members must know the destination set first.
        let known = self.has_sent_to_current_set();
        let all = self.next - 1;
        let news = known && self.advertised.stability < all && self.stability() == all;
        Some(self.advertised.at.filter(|_| news)? + CLOSE_AFTER)
    }

    /// Records that the members are being told that all of them have all messages; returns that watermark.
    pub(crate) fn close(&mut self) -> u64 {
        self.advertised.stability = self.next - 1;
        self.advertised.stability
    }

    /// Records whether the flow has a deadline in `Sender::watermark_timers`; returns whether that changed.
    fn set_watermark_scheduled(&mut self, is_scheduled: bool) -> bool {
        std::mem::replace(&mut self.advertised.is_scheduled, is_scheduled) != is_scheduled
    }
}

impl Sender {
    /// Sends the final watermark of a burst, if all members have all messages and no further batch is expected to carry it.
    pub(crate) fn send_final_watermark(&mut self, cx: &mut Context, id: FlowId) {
        let now = cx.links.now;
        let me = cx.me.id;
        let flow = self.flows.get_mut(&id);
        let Some(flow) =
            flow.filter(|flow| flow.large.is_none() && dissemination::keeps(flow.mode))
        else {
            return;
        };
        let Some(at) = flow.final_watermark_at() else {
            return;
        };
        // A single member is told nothing, so its flow needs no timer.
        if at > now && flow.member_count() > 1 {
            if flow.set_watermark_scheduled(true) {
                self.watermark_timers.add(at, id);
            }
            return;
        }
        let version = flow.version();
        let stability = flow.close();
        let members = others(flow, me);
        send_watermark(cx, cx.own_key(id), version, stability, &members);
    }

    /// Whether a member is still to be told that all members have a message.
    ///
    /// A route to it has to stay open until then: the watermark would be dropped while the route reopens, and the sender may leave right after it.
    pub(crate) fn owes_watermark(&self, node: NodeId) -> bool {
        let is_unstable = |flow: &FlowOut| {
            dissemination::keeps(flow.mode)
                && flow.registration_of(node).is_some()
                && flow.stability() < flow.next - 1
        };
        self.flows.values().any(is_unstable)
    }

    /// Checks the flows whose bursts may have ended by `now`.
    pub(crate) fn send_due_watermarks(&mut self, cx: &mut Context, now: Time) {
        while let Some((_, id)) = self.watermark_timers.take(now) {
            if let Some(flow) = self.flows.get_mut(&id) {
                flow.set_watermark_scheduled(false);
            }
            self.send_final_watermark(cx, id);
        }
    }

    /// Tells the members that all of them have the whole large payload, whose flow ends.
    pub(super) fn send_large_watermark(&self, cx: &mut Context, id: FlowId) {
        let flow = &self.flows[&id];
        if dissemination::keeps(flow.mode) {
            let members = others(flow, cx.me.id);
            send_watermark(cx, cx.own_key(id), 0, SEQ_MAX, &members);
        }
    }
}

fn send_watermark(
    cx: &mut Context,
    key: FlowKey,
    version: u32,
    stability: u64,
    members: &[NodeId],
) {
    // A single member retains nothing for others.
    if members.len() < 2 {
        return;
    }
    let digest = FlowDigest::of_stability(key, version, stability);
    let digests = members.iter().map(|&node| (node, digest.clone()));
    cx.send_digests(&digests.collect::<Vec<_>>());
}

fn others(flow: &FlowOut, me: NodeId) -> Vec<NodeId> {
    let members = flow.members().map(|(node, _)| node);
    members.filter(|&node| node != me).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::FlowId;
    use crate::api::mode::Dissemination;
    use crate::group::Holder;

    const EPOCH: Epoch = Epoch(1);
    const REGISTRATION: Registration = Registration(1);

    fn node(number: u8) -> NodeId {
        NodeId::from_bytes([number; 32])
    }

    fn flow() -> FlowOut {
        let role = "r".parse().expect("a role");
        let mode = Dissemination::Digest.into();
        let mut flow = FlowOut::new(FlowId(1), role, mode, node(9), EPOCH);
        flow.set_holders(&[1, 2].map(|number| Holder {
            node: node(number),
            epoch: EPOCH,
            registration: REGISTRATION,
        }));
        flow
    }

    fn send(flow: &mut FlowOut, at: Time) -> u64 {
        flow.push(1, 10);
        flow.advertise_with_batch(at)
    }

    #[test]
    fn the_final_watermark_is_sent_when_no_batch_carries_it() {
        let [first, second] = [1_000, 1_010].map(Time::from_millis);
        let mut flow = flow();
        assert_eq!(send(&mut flow, first), 0);
        flow.hold(node(1), EPOCH, REGISTRATION, 1);
        assert_eq!(flow.final_watermark_at(), None, "the other one may miss it");
        flow.hold(node(2), EPOCH, REGISTRATION, 9);
        let closes = Some(first + CLOSE_AFTER);
        assert_eq!(flow.final_watermark_at(), closes, "another one may follow");
        assert_eq!(send(&mut flow, second), 1, "another batch says it");
        for number in [1, 2] {
            flow.hold(node(number), EPOCH, REGISTRATION, 2);
        }
        assert_eq!(flow.final_watermark_at(), Some(second + CLOSE_AFTER));
        flow.close();
        assert_eq!(flow.final_watermark_at(), None);
    }

    #[test]
    fn other_incarnations_and_registrations_do_not_raise_the_watermark() {
        let mut flow = flow();
        send(&mut flow, Time::ZERO);
        flow.hold(node(1), EPOCH, REGISTRATION, 1);
        flow.hold(node(2), Epoch(2), REGISTRATION, 1);
        flow.hold(node(2), EPOCH, Registration(2), 1);
        assert_eq!(flow.stability(), 0);
        flow.acknowledge(node(2), EPOCH, REGISTRATION, 1);
        assert_eq!(flow.stability(), 1, "what is taken is there");
    }
}
