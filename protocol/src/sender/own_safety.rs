//! k-safety at the origin: no member, not even this node, delivers a message before enough members hold it.

use rolecast_membership::{Epoch, NodeId, Registration, Time};

use crate::api::FlowId;
use crate::sender::{FlowOut, OwnBatch};
use crate::wire::FlowKey;
use crate::wire::batch::{Batch, Note};
use crate::wire::digest::{Claim, ForwardedClaim};

impl FlowOut {
    /// The position up to which no message awaits local delivery; `u64::MAX` if none does.
    pub(crate) fn delivered_locally(&self) -> u64 {
        let waiting = self.safety.as_ref().and_then(|own| own.waiting.front());
        waiting.map_or(u64::MAX, |own| own.first - 1)
    }

    /// The last message of the current incarnation that does not await local delivery, if there is one.
    pub(crate) fn last_delivered_locally(&self) -> Option<u64> {
        let upto = self.delivered_locally().min(self.next - 1);
        (upto >= self.first).then_some(upto)
    }

    /// Holds back a batch that was just numbered until it is safe; this applies to local delivery too.
    pub(super) fn await_safety(
        &mut self,
        key: FlowKey,
        me: NodeId,
        first: u64,
        last: u64,
        batch: &Batch,
    ) {
        let set = self.dest_set(key);
        let registration = self.registration_of(me);
        let Some(own) = &mut self.safety else { return };
        own.safety.hold(first, last, set);
        if let Some(registration) = registration {
            let batch = batch.clone();
            own.waiting.push_back(OwnBatch {
                first,
                last,
                registration,
                batch,
            });
        }
    }

    /// Releases the retained batches that no member needs: every member has taken them, and they are safe.
    pub(super) fn release_retained(&mut self) {
        let waiting = self.safety.as_ref().and_then(|own| own.safety.first());
        let safe = waiting.map_or(u64::MAX, |first| first - 1);
        self.retained.raise_stability(self.settled.min(safe));
    }

    /// Takes the next batch that may be delivered locally.
    /// Skips batches addressed to a registration that this node does not hold any more.
    pub(crate) fn take_deliverable(&mut self, me: NodeId) -> Option<(u64, u64, Batch)> {
        let registration = self.any_registration_of(me);
        let own = self.safety.as_mut()?;
        own.safety.done(own.safety.deliverable());
        self.release_retained();
        let own = self.safety.as_mut()?;
        loop {
            let next = own.waiting.front()?;
            if next.last > own.safety.deliverable() {
                return None;
            }
            let OwnBatch {
                first,
                last,
                registration: addressed,
                batch,
            } = own.waiting.pop_front()?;
            if registration == Some(addressed) {
                own.untaken.push_back((first, last, addressed));
                return Some((first, last, batch));
            }
        }
    }

    /// Records that the local program has taken this flow's messages up to `upto`.
    /// Returns the position up to which every message was either taken or given up.
    pub(super) fn on_taken_locally(&mut self, me: NodeId, upto: u64) -> u64 {
        let registration = self.any_registration_of(me);
        let Some(own) = &mut self.safety else {
            return upto;
        };
        let is_over =
            |&&(_, last, of): &&(u64, u64, Registration)| last <= upto || registration != Some(of);
        while own.untaken.front().filter(is_over).is_some() {
            own.untaken.pop_front();
        }
        match own.untaken.front() {
            Some(&(first, ..)) => first - 1,
            None => self.delivered_locally(),
        }
    }

    /// Gives up the messages up to `upto` that are not stable.
    /// Returns the first of them, the range of them that was addressed to this node, and the large payloads announced in that range.
    pub(crate) fn give_up(
        &mut self,
        upto: u64,
        me: NodeId,
    ) -> (u64, Option<(u64, u64)>, Vec<FlowId>) {
        let registration = self.any_registration_of(me);
        let Some(own) = &mut self.safety else {
            return (upto, None, Vec::new());
        };
        let first = own.safety.deliverable() + 1;
        own.safety.give_up(upto);
        let mut missed: Option<(u64, u64)> = None;
        let mut larges = Vec::new();
        while own.waiting.front().is_some_and(|own| own.last <= upto)
            && let Some(batch) = own.waiting.pop_front()
        {
            if registration == Some(batch.registration) {
                let first = missed.map_or(batch.first, |(first, _)| first);
                missed = Some((first, batch.last));
                if let Some(&Note::Large { flow, .. }) = batch.batch.as_note() {
                    larges.push(flow);
                }
            }
        }
        self.safe_upto = self.safe_upto.max(upto);
        self.release_retained();
        (first, missed, larges)
    }

    /// Gives up all unstable messages because this node's incarnation has ended; returns their range.
    pub(super) fn abandon(&mut self) -> Option<(u64, u64)> {
        let upto = self.next - 1;
        let own = self.safety.as_mut()?;
        let first = own.safety.deliverable() + 1;
        own.safety.restart(self.next);
        own.waiting.clear();
        own.untaken.clear();
        self.safe_upto = upto;
        (first <= upto).then_some((first, upto))
    }

    /// Records how far a member holds the flow, and its claim.
    pub(crate) fn on_claim(
        &mut self,
        now: Time,
        node: NodeId,
        epoch: Epoch,
        held: u64,
        claim: Claim,
    ) {
        // A member cannot hold messages that were not sent.
        let held = held.min(self.next - 1);
        let safe = claim.safe.min(self.next - 1);
        let known = claim.known.filter(|known| known.last < self.next);
        let claim = Claim {
            safe,
            known,
            ..claim
        };
        if let Some(own) = &mut self.safety {
            own.safety.on_report(now, node, epoch, held, claim);
        }
    }

    /// Records claims that a member forwarded on behalf of others.
    pub(crate) fn on_forwarded_claims(&mut self, claims: &[ForwardedClaim]) {
        if let Some(own) = &mut self.safety {
            own.safety.on_forwarded_claims(claims);
        }
    }

    /// Records that another member has all messages up to `upto` that were addressed to it.
    pub(crate) fn on_held_by_other(&mut self, node: NodeId, upto: u64) {
        let upto = upto.min(self.next - 1);
        if self.safety.is_some() || upto <= self.arrived {
            return;
        }
        let Some((_, member)) = self.members.active_of_mut(node) else {
            return;
        };
        if member.start <= self.arrived + 1 {
            self.arrived = upto;
        } else {
            // Messages from before this member joined may still be in flight to other members, which may die without receiving them.
            member.arrived = member.arrived.max(upto);
            self.ahead = true;
        }
    }

    /// The position up to which each message is held by some member other than this node, or was lost together with its whole destination set.
    fn arrived(&mut self) -> u64 {
        while self.ahead {
            let from = self.arrived.max(self.taken) + 1;
            let members = self.members.active().map(|(_, member)| member);
            let next = members.filter(|member| member.start <= from);
            let next = next.map(|member| member.arrived).max().unwrap_or(0);
            if next <= self.arrived {
                break;
            }
            self.arrived = next;
            self.ahead = self
                .members
                .active()
                .any(|(_, member)| member.arrived > next);
        }
        self.arrived
    }

    /// Records that a member received all messages up to `upto` through its session with this node.
    pub(crate) fn on_arrived(&mut self, now: Time, node: NodeId, epoch: Epoch, upto: u64) {
        let member = self
            .members
            .active_of(node)
            .filter(|(holder, _)| holder.epoch == epoch);
        let Some((_, member)) = member.filter(|(_, member)| member.start <= upto) else {
            return;
        };
        let claim = Claim {
            from: member.claims_from,
            ..Claim::default()
        };
        self.on_held_by_other(node, upto);
        if let Some(own) = &mut self.safety {
            own.safety.on_report(now, node, epoch, upto, claim);
        }
    }

    /// Returns the position up to which the flow is stable, if it advanced.
    /// A stable message is held by enough members, and is delivered even if this node and fewer than that many members fail.
    pub(super) fn take_stable(&mut self) -> Option<u64> {
        let stable = match &self.safety {
            Some(own) => own.safety.deliverable(),
            None => self.arrived(),
        };
        (stable > self.safe_upto).then(|| {
            self.safe_upto = stable;
            stable
        })
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use rolecast_membership::RoleName;

    use super::*;
    use crate::api::FlowId;
    use crate::api::mode::Mode;
    use crate::flow::safety::PeerView;
    use crate::group::Holder;
    use crate::wire::dest_set::DestMember;

    struct AllLive;

    impl PeerView for AllLive {
        fn is_alive(&self, _: NodeId, _: Epoch) -> bool {
            true
        }

        fn may_be_alive(&self, _: NodeId, _: Epoch) -> bool {
            true
        }

        fn is_awaited(&self, _: NodeId, _: Epoch, _: Time) -> bool {
            true
        }

        fn now(&self) -> Time {
            Time::ZERO
        }

        fn has_dropped(&self, _: &RoleName, _: &DestMember) -> bool {
            false
        }
    }

    const EPOCH: Epoch = Epoch(1);
    /// The claim of a member that holds the first message.
    const FIRST: Claim = Claim {
        from: 1,
        safe: 1,
        known: None,
    };

    fn node(number: u8) -> NodeId {
        NodeId::from_bytes([number; 32])
    }

    fn holder(number: u8) -> Holder {
        Holder {
            node: node(number),
            epoch: EPOCH,
            registration: Registration(1),
        }
    }

    /// A flow of node 9 in which two members must hold each message.
    fn flow() -> FlowOut {
        let mode = Mode {
            k_safe: 2,
            ..Mode::default()
        };
        let role = "r".parse().expect("a role");
        FlowOut::new(FlowId(1), role, mode, node(9), EPOCH)
    }

    fn send(flow: &mut FlowOut, seq: u64) {
        let key = FlowKey {
            origin: node(9),
            epoch: EPOCH,
            flow: FlowId(1),
        };
        flow.push(1, 1);
        let batch = Batch::single(Bytes::from_static(b"x"), None);
        flow.await_safety(key, node(9), seq, seq, &batch);
    }

    #[test]
    fn giving_up_does_not_acknowledge_untaken_messages() {
        let mut flow = flow();
        let me = node(9);
        flow.set_holders(&[holder(1), holder(9)]);
        for seq in 1..=3 {
            send(&mut flow, seq);
        }
        flow.on_claim(Time::ZERO, node(1), EPOCH, 1, FIRST);
        let own = flow.safety.as_mut().expect("two are to hold it");
        own.safety.advance(&AllLive);
        assert!(flow.take_deliverable(me).is_some_and(|b| b.1 == 1));
        flow.give_up(2, me);
        assert_eq!(flow.on_taken_locally(me, 0), 0, "the first one waits");
        assert_eq!(flow.on_taken_locally(me, 1), 2, "the third one waits");
        flow.give_up(3, me);
        assert!(flow.on_taken_locally(me, 0) >= 3);
    }

    #[test]
    fn a_returning_registration_keeps_its_earlier_claim() {
        let mut flow = flow();
        flow.set_holders(&[holder(1), holder(2)]);
        send(&mut flow, 1);
        flow.on_claim(Time::ZERO, node(1), EPOCH, 1, FIRST);
        // The member briefly leaves the destination set, and no message is sent meanwhile.
        flow.set_holders(&[holder(2)]);
        flow.set_holders(&[holder(1), holder(2)]);
        flow.push(1, 1);
        flow.on_arrived(Time::ZERO, node(1), EPOCH, 2);
        let own = flow.safety.as_ref().expect("two are to hold it");
        let claims = own.safety.forwarded_claims(true);
        let claims = claims.iter().find(|claims| claims.node == node(1));
        assert_eq!(
            claims.map(|claims| (claims.held, claims.claim)),
            Some((2, FIRST))
        );
    }
}
