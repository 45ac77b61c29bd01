//! k-safety across flows: sending safety reports, and acting on those of other nodes.
//!
//! When a member holds more messages, it reports that to the origin and a few other members immediately, but at most once a millisecond while several batches are pending.
//! The origin reports to all members how far the flow is safe.
//! In a set of fewer than 2k − 1 members, each member also reports when it knows more messages to be safe.
//! A lost report is made up for by the digests that every member sends until its messages are stable.

use rolecast_membership::{Epoch, Membership, NodeId, Record, RoleName, Time};

use crate::api::config::Limits;
use crate::api::mode::Order;
use crate::api::{Delivery, Event, FlowId, Gap, Origin, Seq};
use crate::context::Context;
use crate::flow::safety::{PeerView, Safety};
use crate::group::is_over;
use crate::link::Links;
use crate::link::session::Recipient;
use crate::ordering::Ordering;
use crate::receiver::{FlowIn, Receiver};
use crate::sender::Sender;
use crate::wire::batch::Note;
use crate::wire::dest_set::{DestMember, DestSet};
use crate::wire::digest::FlowDigest;
use crate::wire::{Control, FlowKey};

/// Other nodes as the membership and the links show them; the limits say how long to wait for a node that neither knows.
struct LiveView<'a>(&'a Membership, &'a Links, &'a Limits);

impl LiveView<'_> {
    /// The record of another node's incarnation, if that is alive.
    fn record(&self, node: NodeId, epoch: Epoch) -> Option<&Record> {
        let record = &self.0.member(node)?.record;
        (record.identity.epoch == epoch).then_some(record)
    }
}

impl PeerView for LiveView<'_> {
    fn is_alive(&self, node: NodeId, epoch: Epoch) -> bool {
        self.record(node, epoch).is_some()
    }

    fn may_be_alive(&self, node: NodeId, epoch: Epoch) -> bool {
        !is_over(self.1.dead_epoch(node), self.0, node, epoch)
    }

    fn is_awaited(&self, node: NodeId, epoch: Epoch, since: Time) -> bool {
        // A node that was partitioned or paused may get an incarnation's messages before it learns that this is a member.
        let unheard = || self.may_be_alive(node, epoch) && self.now() < since + self.2.forget_after;
        self.is_alive(node, epoch) || unheard()
    }

    fn now(&self) -> Time {
        self.1.now
    }

    fn has_dropped(&self, role: &RoleName, member: &DestMember) -> bool {
        let record = self.record(member.node, member.epoch);
        // A record that is older than the registration says nothing about it.
        let record = record.filter(|record| record.version >= member.registration.0);
        record.is_some_and(|record| record.registration(role) != Some(member.registration))
    }
}

impl Ordering {
    /// Delivers the messages of a received flow that have become deliverable, and reports any change to the other members.
    pub(crate) fn follow_safety(
        &mut self,
        cx: &mut Context,
        sender: &mut Sender,
        receiver: &mut Receiver,
        now: Time,
        key: FlowKey,
    ) {
        let Some(safety) = receiver.flows.get_mut(&key).and_then(|f| f.safety.as_mut()) else {
            return;
        };
        if safety.advance(&LiveView(&cx.group.membership, &cx.links, &cx.limits)) {
            receiver.deliver_ready(cx, now, key);
        }
        self.schedule_report(cx, sender, receiver, now, key);
        if receiver.flows[&key].mode.order == Order::Causal {
            self.follow_causality(cx, sender, receiver, now, key);
        }
    }

    /// Delivers to this node the messages of its own flow that have become deliverable, and reports any change to the members and the application.
    pub(crate) fn follow_own_safety(
        &mut self,
        cx: &mut Context,
        sender: &mut Sender,
        receiver: &mut Receiver,
        now: Time,
        id: FlowId,
    ) {
        let Some(flow) = sender.flows.get_mut(&id) else {
            return;
        };
        if let Some(own) = &mut flow.safety {
            own.safety
                .advance(&LiveView(&cx.group.membership, &cx.links, &cx.limits));
        }
        sender.report_stable(cx, id);
        while let Some(flow) = sender.flows.get_mut(&id)
            && let Some((first, last, batch)) = flow.take_deliverable(cx.me.id)
        {
            sender.deliver_own(cx, id, first, last, batch);
        }
        self.wake_waiting(cx, sender, receiver, now, cx.own_key(id));
        self.schedule_report(cx, sender, receiver, now, cx.own_key(id));
    }

    fn schedule_report(
        &mut self,
        cx: &mut Context,
        sender: &mut Sender,
        receiver: &mut Receiver,
        now: Time,
        key: FlowKey,
    ) {
        match safety_of(cx, sender, receiver, key).and_then(|safety| safety.report_at(now)) {
            Some(at) if at <= now => send_report(cx, sender, receiver, now, key),
            Some(at) => self.due_reports.add(at, key),
            None => {}
        }
    }

    /// Sends the safety reports that are due.
    pub(crate) fn send_due_reports(
        &mut self,
        cx: &mut Context,
        sender: &mut Sender,
        receiver: &mut Receiver,
        now: Time,
    ) {
        while let Some((_, key)) = self.due_reports.take(now) {
            self.schedule_report(cx, sender, receiver, now, key);
        }
    }

    /// Handles a member's claim for a flow of this node.
    pub(crate) fn on_own_claim(
        &mut self,
        cx: &mut Context,
        sender: &mut Sender,
        receiver: &mut Receiver,
        now: Time,
        from: Origin,
        digest: &FlowDigest,
    ) {
        let id = digest.key.flow;
        if digest.key.epoch == cx.me.epoch
            && let Some(claim) = digest.claim
            && let Some(flow) = sender.flows.get_mut(&id)
        {
            flow.on_claim(now, from.node, from.epoch, digest.upto, claim);
            flow.on_forwarded_claims(&digest.forwarded_claims);
            self.follow_own_safety(cx, sender, receiver, now, id);
        }
    }

    /// Records that batches of this node's flows have arrived at a peer, which therefore holds them.
    pub(crate) fn on_own_arrived(
        &mut self,
        cx: &mut Context,
        sender: &mut Sender,
        receiver: &mut Receiver,
        now: Time,
        to: Recipient,
        arrived: &[(FlowId, u64)],
    ) {
        for &(id, upto) in arrived {
            if let Some(flow) = sender.flows.get_mut(&id) {
                flow.on_arrived(now, to.node, to.epoch, upto);
                self.follow_own_safety(cx, sender, receiver, now, id);
            }
        }
    }

    /// Periodically rechecks the batches that wait to become safe, since members may have died, and gives up the hopeless ones.
    pub(super) fn tick_safety(
        &mut self,
        cx: &mut Context,
        sender: &mut Sender,
        receiver: &mut Receiver,
        now: Time,
    ) {
        let waits = |flow: &&FlowIn| flow.safety.is_some() && flow.held() > flow.watermark();
        let keys: Vec<FlowKey> = receiver
            .flows
            .values()
            .filter(waits)
            .map(|flow| flow.key)
            .collect();
        for key in keys {
            self.follow_safety(cx, sender, receiver, now, key);
            let mut looks = MEMBERS_EXAMINED_MAX;
            while let Some(last) = hopeless(cx, sender, receiver, now, key).filter(|_| looks > 0) {
                let safety =
                    safety_of(cx, sender, receiver, key).and_then(|safety| safety.first_set());
                looks = looks.saturating_sub(safety.map_or(1, |set| set.members.len()));
                if !self.give_up_held(cx, sender, receiver, now, key, Some(last)) {
                    break;
                }
            }
        }
        let flows = sender.flows.values();
        let waits = flows.filter(|flow| flow.safety.is_some());
        for id in waits.map(|flow| flow.id).collect::<Vec<_>>() {
            self.follow_own_safety(cx, sender, receiver, now, id);
            ask_members(cx, sender, receiver, now, cx.own_key(id));
            while let Some(last) = hopeless(cx, sender, receiver, now, cx.own_key(id)) {
                give_up_own(cx, sender, id, last);
            }
        }
    }

    /// Gives up the next batch of a received flow, which is held back; returns whether there was one.
    pub(crate) fn give_up_held(
        &mut self,
        cx: &mut Context,
        sender: &mut Sender,
        receiver: &mut Receiver,
        now: Time,
        key: FlowKey,
        ends: Option<u64>,
    ) -> bool {
        let flow = receiver.flows.get_mut(&key);
        let Some((missed, noted)) = flow.and_then(|flow| flow.give_up_held(ends)) else {
            return false;
        };
        receiver.report_missed(cx, key, Some(missed));
        if let Some(Note::Large { flow, length }) = noted {
            receiver.on_announcement_lost(cx, now, key, FlowKey { flow, ..key }, length);
        }
        receiver.deliver_ready(cx, now, key);
        self.follow_safety(cx, sender, receiver, now, key);
        receiver.ack_later(now, key);
        receiver.rejoin_if_done(cx, key);
        true
    }
}

fn safety_of<'a>(
    cx: &Context,
    sender: &'a Sender,
    receiver: &'a Receiver,
    key: FlowKey,
) -> Option<&'a Safety> {
    if key.origin != cx.me.id {
        return receiver.flows.get(&key)?.safety.as_deref();
    }
    let flow = sender.flows.get(&key.flow)?;
    let present = key.epoch == cx.me.epoch;
    flow.safety
        .as_ref()
        .filter(|_| present)
        .map(|own| &own.safety)
}

fn send_report(
    cx: &mut Context,
    sender: &mut Sender,
    receiver: &mut Receiver,
    now: Time,
    key: FlowKey,
) {
    let Some((digest, targets)) = build_report(cx, sender, receiver, now, key) else {
        return;
    };
    let digests = targets.into_iter();
    let digests = digests.map(|(node, start)| (node, digest.clone().since(start)));
    cx.send_digests(&digests.collect::<Vec<_>>());
}

/// Asks the members of one of this node's flows for their reports while batches are pending, since earlier reports may have been lost with a link.
fn ask_members(
    cx: &mut Context,
    sender: &mut Sender,
    receiver: &mut Receiver,
    now: Time,
    key: FlowKey,
) {
    if safety_of(cx, sender, receiver, key).is_none_or(|safety| safety.is_done()) {
        return;
    }
    let Some((mut digest, targets)) = build_report(cx, sender, receiver, now, key) else {
        return;
    };
    digest.upto = sender.flows[&key.flow].next() - 1;
    digest.aged = digest.upto;
    for (node, _) in targets {
        cx.send_control_to(node, &Control::Digest(vec![digest.clone()]));
    }
}

/// Builds a flow's safety report and selects its recipients, each with the first message addressed to it.
fn build_report(
    cx: &Context,
    sender: &mut Sender,
    receiver: &mut Receiver,
    now: Time,
    key: FlowKey,
) -> Option<(FlowDigest, Vec<(NodeId, u64)>)> {
    let me = cx.me.id;
    let peers = &cx.links;
    let linked = |sets: [Option<&DestSet>; 2]| {
        let members = sets.into_iter().flatten().flat_map(|set| &set.members);
        let others = members.filter(|m| ![me, key.origin].contains(&m.node));
        let others = others.filter(|m| peers.is_linked(m.node));
        let mut nodes: Vec<(NodeId, u64)> = others.map(|m| (m.node, m.start)).collect();
        nodes.sort_unstable();
        // For a node that is in both sets, the earlier start counts.
        nodes.dedup_by_key(|(node, _)| *node);
        nodes
    };
    if key.origin == me {
        let flow = sender.flows.get_mut(&key.flow)?;
        let present = flow.dest_set(key);
        let settled = flow.settled();
        let safety = &mut flow.safety.as_mut()?.safety;
        safety.on_reported(now);
        let digest = safety.digest(key, present.version, 0, settled);
        let first = safety.first_set().map(|set| &**set);
        return Some((digest, linked([Some(&present), first])));
    }
    let flow = receiver.flows.get_mut(&key)?;
    let newest = flow.newest_dest_set().map(|known| known.set.clone());
    let safety = flow.safety.as_mut()?;
    safety.on_reported(now);
    let first = safety.first_set().map(|set| &**set);
    let reachable = linked([newest.as_deref(), first]);
    let version = newest.as_ref().map_or(0, |set| set.version);
    let digest = safety.digest(key, version, safety.held(), flow.retained.agreed());
    let own = reachable.partition_point(|&(node, _)| node < me);
    let count = safety.report_fanout();
    let mut targets = flow.digest_targets.take(own, &reachable, count);
    targets.extend(peers.is_linked(key.origin).then_some((key.origin, 1)));
    Some((digest, targets))
}

pub(super) fn hopeless(
    cx: &Context,
    sender: &mut Sender,
    receiver: &mut Receiver,
    now: Time,
    key: FlowKey,
) -> Option<u64> {
    let safety = if key.origin == cx.me.id {
        &mut sender.flows.get_mut(&key.flow)?.safety.as_mut()?.safety
    } else {
        receiver.flows.get_mut(&key)?.safety.as_mut()?
    };
    safety.hopeless(
        now,
        cx.limits.gap_after,
        cx.limits.forget_after,
        &LiveView(&cx.group.membership, &cx.links, &cx.limits),
    )
}

/// Gives up messages of this node's own flow that cannot become safe.
fn give_up_own(cx: &mut Context, sender: &mut Sender, id: FlowId, last: u64) {
    let Some(flow) = sender.flows.get_mut(&id) else {
        return;
    };
    let (first, own, larges) = flow.give_up(last, cx.me.id);
    let first = Seq(first);
    let upto = Seq(last);
    cx.event(Event::Unstable {
        flow: id,
        first,
        upto,
    });
    let inbox = flow.outlet(cx);
    let Some((inbox, (first, last))) = inbox.zip(own) else {
        return;
    };
    flow.delivered_own = last;
    if let Some((start, replayed)) = flow.mark_first_delivery(cx.me.id) {
        cx.report_start(&inbox, cx.own_key(id), start, replayed);
    }
    let origin = Origin {
        node: cx.me.id,
        epoch: cx.me.epoch,
    };
    let gap = Gap::Range {
        origin,
        flow: id,
        first: Seq(first),
        last: Seq(last),
    };
    cx.deliver_to(&inbox, Delivery::Gap(gap));
    for large in larges {
        cx.deliver_to(&inbox, Delivery::Unannounced { origin, large });
    }
    // The application may not have taken the earlier messages yet.
    sender.on_own_taken(cx, id, 0);
}

/// The maximum number of members examined in one pass over a flow's hopeless batches.
const MEMBERS_EXAMINED_MAX: usize = 1 << 20;
