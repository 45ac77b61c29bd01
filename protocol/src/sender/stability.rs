//! How far all members of a flow have it, and what they were told of that.
//!
//! What an origin says when a burst of messages is over.
//!
//! Every batch says how far all members have the flow, so that they let go of what they keep for each other.
//! After the last one nothing would say it, and in a large role everybody would go on telling others how far it is until it has heard of all.
//! So the origin, which knows it first, says it once.

use rolecast_membership::{Epoch, NodeId, Registration, Time};

use crate::api::FlowId;
use crate::canary::planted;
use crate::engine::Engine;
use crate::repair::rounds::CLOSE_AFTER;
use crate::repair::spread;
use crate::sender::FlowOut;
use crate::wire::digest::FlowDigest;
use crate::wire::{FlowKey, SEQ_MAX};

/// What the last batch said, which says it as a rule.
#[derive(Debug, Default)]
pub(crate) struct Told {
    /// When it went.
    at: Option<Time>,
    /// To which destination set it went.
    version: u32,
    /// Everybody has everything up to here.
    stability: u64,
    /// Whether it is noted when the members may have to be told without a batch.
    is_noted: bool,
}

impl FlowOut {
    /// A member has everything up to here; says whether that is all that was sent.
    pub(crate) fn hold(
        &mut self,
        (node, epoch, registration): (NodeId, Epoch, Registration),
        upto: u64,
    ) -> bool {
        let last = self.next - 1;
        let member = self.members.get_mut(&node);
        let member =
            member.filter(|member| (member.epoch, member.registration) == (epoch, registration));
        member.is_some_and(|member| {
            member.held = member.held.max(upto.min(last));
            member.held == last
        })
    }

    /// All members have everything up to here, so that nobody has to keep it for others.
    pub(crate) fn stability(&self) -> u64 {
        // Whoever waits until enough members have something needs to hear from those that keep it.
        let counts = self.safety.is_none();
        let held = self.members.values().map(|m| m.held.max(m.acked));
        let held = match planted!(WatermarkOfFastest) {
            true => held.max(),
            false => held.min(),
        };
        let held = held.filter(|_| counts);
        held.map_or(self.settled, |held| held.max(self.settled))
    }

    /// A batch goes to the members, and tells them how far everybody is: gives that.
    pub(crate) fn tell_with_batch(&mut self, now: Time) -> u64 {
        self.told.at = Some(now);
        self.told.version = self.version;
        self.told.stability = self.stability();
        self.told.stability
    }

    /// Whether the last batch went to the present destination set.
    pub(crate) fn has_told_members(&self) -> bool {
        self.told.version == self.version
    }

    /// When the members are to hear that all of them have everything, unless another batch goes to them before.
    pub(crate) fn closes_at(&self) -> Option<Time> {
        // To whom the messages went is what the members have to know first.
        let known = self.has_told_members();
        let all = self.next - 1;
        let news = known && self.told.stability < all && self.stability() == all;
        Some(self.told.at.filter(|_| news)? + CLOSE_AFTER)
    }

    /// The members are told that everybody has everything: gives how far that is.
    pub(crate) fn close(&mut self) -> u64 {
        self.told.stability = self.next - 1;
        self.told.stability
    }

    /// Notes that there is a time to look whether to close, or that it has come; says whether that is news.
    pub(crate) fn note_closing(&mut self, is_noted: bool) -> bool {
        std::mem::replace(&mut self.told.is_noted, is_noted) != is_noted
    }
}

impl Engine {
    /// Says that everybody has everything of an own flow, if that is so and no batch is to be expected that says it.
    pub(crate) fn close_burst(&mut self, id: FlowId) {
        let (now, me) = (self.links.now, self.me.id);
        let flow = self.sender.flows.get_mut(&id);
        let Some(flow) = flow.filter(|flow| flow.large.is_none() && spread::keeps(flow.mode))
        else {
            return;
        };
        let Some(at) = flow.closes_at() else { return };
        if at > now {
            if flow.note_closing(true) {
                self.sender.closings.add(at, id);
            }
            return;
        }
        let (version, stability) = (flow.version(), flow.close());
        let members = others(flow, me);
        self.say_stability(self.own_key(id), (version, stability), &members);
    }

    /// Looks after the bursts that may be over by now.
    pub(crate) fn close_due_bursts(&mut self, now: Time) {
        while let Some((_, id)) = self.sender.closings.take(now) {
            if let Some(flow) = self.sender.flows.get_mut(&id) {
                flow.note_closing(false);
            }
            self.close_burst(id);
        }
    }

    /// Says that everybody has all of a large payload, whose flow ends.
    pub(crate) fn close_large(&mut self, id: FlowId) {
        let flow = &self.sender.flows[&id];
        if spread::keeps(flow.mode) {
            let members = others(flow, self.me.id);
            self.say_stability(self.own_key(id), (0, SEQ_MAX), &members);
        }
    }

    fn say_stability(
        &mut self,
        key: FlowKey,
        (version, stability): (u32, u64),
        members: &[NodeId],
    ) {
        // One alone keeps nothing for others.
        if members.len() < 2 {
            return;
        }
        let digest = FlowDigest::of_stability(key, version, stability);
        let digests = members.iter().map(|&node| (node, digest.clone()));
        self.send_digests(&digests.collect::<Vec<_>>());
    }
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
    use crate::sender::Holder;

    const EPOCH: Epoch = Epoch(1);
    const REGISTRATION: Registration = Registration(1);

    fn node(number: u8) -> NodeId {
        NodeId::from_bytes([number; 32])
    }

    fn flow() -> FlowOut {
        let role = "r".parse().expect("a role");
        let mode = Dissemination::Digest.into();
        let mut flow = FlowOut::new(FlowId(1), role, mode, (node(9), EPOCH));
        flow.set_holders(&[1, 2].map(|number| Holder {
            node: node(number),
            epoch: EPOCH,
            registration: REGISTRATION,
        }));
        flow
    }

    fn send(flow: &mut FlowOut, at: Time) -> u64 {
        flow.push(1, 10);
        flow.tell_with_batch(at)
    }

    #[test]
    fn the_members_hear_that_all_have_everything_once_no_batch_says_it() {
        let [first, second] = [1_000, 1_010].map(Time::from_millis);
        let mut flow = flow();
        assert_eq!(send(&mut flow, first), 0);
        flow.hold((node(1), EPOCH, REGISTRATION), 1);
        assert_eq!(flow.closes_at(), None, "the other one may miss it");
        flow.hold((node(2), EPOCH, REGISTRATION), 9);
        let closes = Some(first + CLOSE_AFTER);
        assert_eq!(flow.closes_at(), closes, "another one may follow");
        assert_eq!(send(&mut flow, second), 1, "another batch says it");
        for number in [1, 2] {
            flow.hold((node(number), EPOCH, REGISTRATION), 2);
        }
        assert_eq!(flow.closes_at(), Some(second + CLOSE_AFTER));
        flow.close();
        assert_eq!(flow.closes_at(), None);
    }

    #[test]
    fn what_another_incarnation_or_holding_has_does_not_count() {
        let mut flow = flow();
        send(&mut flow, Time::ZERO);
        flow.hold((node(1), EPOCH, REGISTRATION), 1);
        flow.hold((node(2), Epoch(2), REGISTRATION), 1);
        flow.hold((node(2), EPOCH, Registration(2)), 1);
        assert_eq!(flow.stability(), 0);
        flow.acknowledge(node(2), EPOCH, REGISTRATION, 1);
        assert_eq!(flow.stability(), 1, "what is taken is there");
    }
}
