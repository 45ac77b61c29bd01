//! Acknowledgements: a member acknowledges a message once the application has taken it and it has been forwarded.
//!
//! Acknowledgements are cumulative, and are delayed so that all that are due to one peer share a frame.
//! An origin whose program awaits a receipt asks for them without that delay.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rolecast_membership::{Audit, Epoch, NodeId, RoleName, Time};

use crate::api::{FlowId, Origin};
use crate::canary::planted;
use crate::context::Context;
use crate::context::fan_out::SharedFlow;
use crate::due::Due;
use crate::flow::dissemination;
use crate::group::patterns::Outlet;
use crate::receiver::large::{Incoming, Stage};
use crate::receiver::{FlowIn, ForwardedBatch, Receiver};
use crate::wire::{FlowAck, FlowKey};

impl FlowIn {
    /// Prevents the acknowledgement of message `first` and all later ones, because they were not taken.
    pub(super) fn refuse_from(&mut self, first: u64) {
        self.marks.ack_limit = self.marks.ack_limit.min(first - 1);
    }

    /// Counts message `first` and all later ones as not yet acknowledged.
    pub(super) fn acknowledge_again_from(&mut self, first: u64) {
        self.marks.acked = self.marks.acked.min(first.saturating_sub(1));
    }

    /// Records that these messages were delivered to the application, which reports when it has taken them.
    pub(super) fn await_taking(&mut self, first: u64, last: u64, bytes: usize) {
        self.untaken.push(first, last, bytes);
    }

    /// Records that the application has taken messages up to `upto`.
    pub(crate) fn on_taken(&mut self, upto: u64, bytes: usize) {
        if self.delivers_early() {
            self.untaken.take_one(upto, bytes);
        } else {
            self.untaken.take_upto(upto, bytes);
        }
        self.unacked_bytes += bytes;
    }

    /// Sets the inbox that gets the flow's messages; `None` detaches the flow.
    pub(crate) fn bind(&mut self, outlet: Option<&Outlet>) {
        let Some(Outlet { role, inbox, .. }) = outlet else {
            self.close_inbox();
            return;
        };
        self.inbox = Some(*inbox);
        self.role.get_or_insert_with(|| role.clone());
        // A refused large payload stays refused, whatever the origin sends before it learns of the refusal.
        let is_open = |large: &Incoming| large.stage == Stage::Open;
        if self.large.as_ref().is_none_or(is_open) {
            self.marks.ack_limit = u64::MAX;
        }
    }

    /// Detaches the flow from its inbox; messages that were delivered but not taken are never acknowledged.
    pub(crate) fn close_inbox(&mut self) {
        self.marks.ack_limit = self.marks.ack_limit.min(self.taken());
        self.inbox = None;
        self.untaken.clear();
    }

    /// The role that the flow is sent to, if this node has held it.
    pub(crate) fn role(&self) -> Option<&RoleName> {
        self.role.as_ref()
    }

    /// Where the flow's messages go.
    #[inline]
    pub(crate) fn inbox(&self) -> Option<Outlet> {
        Some(Outlet {
            inbox: self.inbox?,
            role: self.role.clone()?,
            slow: self.slow,
        })
    }

    pub(crate) fn has_untaken(&self) -> bool {
        !self.untaken.is_empty()
    }

    pub(crate) fn has_inbox(&self) -> bool {
        self.inbox.is_some()
    }

    /// How far the flow has come, if an inbox receives it.
    pub(crate) fn shared(&self) -> Option<SharedFlow> {
        self.has_inbox().then(|| self.position())?
    }

    /// How far the flow has come, if this node has held its role.
    pub(crate) fn position(&self) -> Option<SharedFlow> {
        Some(SharedFlow {
            key: self.key,
            role: self.role()?.clone(),
            born: self.born,
            delivered: self.highest_delivered(),
        })
    }

    /// Counts all deliveries as taken except the last `count`, which have `bytes` together.
    pub(crate) fn keep_untaken(&mut self, count: usize, bytes: usize) {
        self.untaken.keep_last(count, bytes);
    }

    /// The last message before the first one that the application has not taken.
    pub(crate) fn taken(&self) -> u64 {
        if planted!(AckBeforeTaken) {
            return self.marks.watermark;
        }
        let first = if self.delivers_early() {
            self.untaken.least()
        } else {
            self.untaken.first()
        };
        // In an unordered flow, messages beyond a hole may have been delivered.
        let complete = self.marks.watermark;
        first.map_or(complete, |first| complete.min(first - 1))
    }

    /// Records that a batch was forwarded, and that the acknowledgements of `peers` peers are awaited.
    pub(crate) fn await_forward_acks(&mut self, first: u64, last: u64, peers: u32) {
        if peers > 0 {
            self.forwarded.insert(
                last,
                ForwardedBatch {
                    first,
                    waiting: peers,
                },
            );
        }
    }

    /// Records that one peer has acknowledged, or will never acknowledge, the batch that ends at `upto`.
    pub(crate) fn on_forward_acked(&mut self, upto: u64) {
        if let Some(batch) = self.forwarded.get_mut(&upto) {
            batch.waiting = batch.waiting.saturating_sub(1);
            if batch.waiting == 0 {
                self.forwarded.remove(&upto);
            }
        }
    }

    /// The last message that may be acknowledged to the origin.
    /// Up to it, the application has taken every message, and every linked peer has received what was forwarded to it.
    pub(super) fn acknowledgeable(&self) -> u64 {
        let taken = self.taken().min(self.marks.ack_limit);
        let relayed = self
            .forwarded
            .first_key_value()
            .map_or(u64::MAX, |(_, batch)| batch.first - 1);
        taken.min(relayed).max(self.marks.acked)
    }

    /// Whether there is something to acknowledge for which the origin's program waits.
    pub(super) fn has_awaited_ack(&self) -> bool {
        self.marks.acked < self.marks.awaited && self.marks.acked < self.acknowledgeable()
    }

    /// Returns the acknowledgement for the origin if it differs from the last one, and marks it as sent.
    pub(super) fn take_acknowledgement(&mut self) -> Option<FlowAck> {
        let upto = self.acknowledgeable();
        let held = self.reportable_held();
        let taken = upto > self.marks.acked;
        let held_more = held > self.marks.reported_held;
        let final_ack_sent = self.final_ack_sent;
        let is_final = self.is_final_ack_due();
        self.final_ack_sent = is_final;
        if taken {
            self.marks.acked = upto;
            self.unacked_bytes = 0;
        }
        self.marks.reported_held = self.marks.reported_held.max(held);
        (taken || held_more || is_final && !final_ack_sent).then(|| self.acknowledgement())
    }

    /// Whether the final acknowledgement is due: the flow has no inbox, and no forwarded batch is outstanding.
    fn is_final_ack_due(&self) -> bool {
        self.inbox.is_none() && self.forwarded.is_empty()
    }

    /// The message up to which no node has to retain batches for this member; 0 where that is not reported.
    fn reportable_held(&self) -> u64 {
        // In a k-safe flow, members that wait for k holders need to hear from those that retain the batch.
        let counts =
            dissemination::keeps(self.mode) && self.mode.k_safe <= 1 && self.inbox.is_some();
        if counts { self.marks.watermark } else { 0 }
    }

    /// The acknowledgement that was last sent to the origin.
    pub(crate) fn acknowledgement(&self) -> FlowAck {
        FlowAck {
            flow: self.key.flow,
            registration: self.registration,
            upto: self.marks.acked,
            waiting: if self.final_ack_sent {
                0
            } else {
                self.marks.reported_held.saturating_sub(self.marks.acked)
            },
            is_final: self.final_ack_sent,
        }
    }
}

/// The peers to which an acknowledgement is due, and when.
#[derive(Debug, Default)]
pub(crate) struct DueAcks {
    /// The flows whose progress has yet to be reported to their origins.
    flows: BTreeSet<FlowKey>,
    peers: BTreeMap<NodeId, Waiting>,
    /// The entries of `peers`, ordered by due time.
    order: Due<NodeId>,
}

#[derive(Clone, Copy, Debug)]
struct Waiting {
    due: Time,
    /// The acknowledgement cannot be postponed beyond this time.
    latest: Time,
}

impl DueAcks {
    /// When the next acknowledgement is due.
    pub(crate) fn at(&self) -> Option<Time> {
        self.order.at()
    }

    /// Whether an acknowledgement to this peer is pending.
    pub(crate) fn is_pending(&self, node: NodeId) -> bool {
        self.peers.contains_key(&node)
    }

    /// Schedules an acknowledgement to a peer within `DELAY`.
    pub(crate) fn schedule(&mut self, now: Time, node: NodeId) {
        let due = now + DELAY;
        let waiting = self.peers.get(&node);
        if waiting.is_none_or(|waiting| due < waiting.due) {
            let latest = now + DELAY_MAX;
            self.set(node, Waiting { due, latest });
        }
    }

    /// Postpones the acknowledgement to a peer that keeps sending, and thus is not waiting for it.
    pub(crate) fn postpone(&mut self, now: Time, node: NodeId) {
        if let Some(&Waiting { due, latest }) = self.peers.get(&node) {
            let later = latest.min(now + DELAY);
            // Avoids rescheduling by a tiny amount for each message of a burst.
            if due + DELAY / 5 <= later {
                self.set(node, Waiting { due: later, latest });
            }
        }
    }

    /// Prevents any further postponement of the acknowledgement to a peer.
    pub(crate) fn fix_deadline(&mut self, node: NodeId) {
        if let Some(waiting) = self.peers.get_mut(&node) {
            waiting.latest = waiting.due;
        }
    }

    fn set(&mut self, node: NodeId, waiting: Waiting) {
        self.on_sent(node);
        self.peers.insert(node, waiting);
        self.order.add(waiting.due, node);
    }

    /// Clears the pending acknowledgement to a peer, because it is being sent.
    pub(crate) fn on_sent(&mut self, node: NodeId) {
        if let Some(waiting) = self.peers.remove(&node) {
            self.order.change(node, Some(waiting.due), None);
        }
    }

    pub(super) fn audit(&self, audit: &mut Audit) {
        for key in &self.flows {
            let timer = self.order.at().zip(self.peers.get(&key.origin));
            audit.require(
                timer.is_some_and(|(at, waiting)| at <= waiting.due),
                "a pending acknowledgement has a timer",
            );
        }
    }
}

impl Receiver {
    pub(crate) fn ack_later(&mut self, now: Time, key: FlowKey) {
        self.acks.flows.insert(key);
        self.acks.schedule(now, key.origin);
    }

    pub(crate) fn on_ack_request(&mut self, cx: &mut Context, now: Time, key: FlowKey, upto: u64) {
        let Some(flow) = self.flows.get_mut(&key) else {
            return;
        };
        flow.marks.awaited = flow.marks.awaited.max(upto);
        if flow.has_awaited_ack() {
            self.ack_later(now, key);
            self.send_acks_to(cx, key.origin);
        }
    }

    fn due_flows_of(&self, origin: NodeId) -> impl Iterator<Item = FlowKey> + '_ {
        let first = FlowKey {
            origin,
            epoch: Epoch(0),
            flow: FlowId(0),
        };
        let all = self.acks.flows.range(first..).copied();
        all.take_while(move |key| key.origin == origin)
    }

    /// Like `Receiver::ack_later`, but waits for the next tick; for acknowledgements that only free memory at the origin.
    pub(crate) fn ack_at_next_tick(&mut self, cx: &Context, key: FlowKey) {
        self.acks.flows.insert(key);
        if !self.acks.is_pending(key.origin) {
            let due = cx.lifecycle.tick_at;
            let latest = cx.lifecycle.tick_at;
            self.acks.set(key.origin, Waiting { due, latest });
        }
    }

    /// Sends all pending acknowledgements.
    pub(crate) fn send_all_acks(&mut self, cx: &mut Context) {
        while let Some((&node, _)) = self.acks.peers.first_key_value() {
            self.send_acks_to(cx, node);
        }
    }

    /// Sends the acknowledgements that are due, together with those that will be due soon.
    pub(crate) fn send_due_acks(&mut self, cx: &mut Context, now: Time) {
        if self.acks.at().is_none_or(|at| now < at) {
            return;
        }
        while let Some((_, node)) = self.acks.order.take(now + DELAY / 2) {
            self.send_acks_to(cx, node);
        }
    }

    /// Piggybacks an acknowledgement that is due soon on a frame to the same peer, which saves both ends a packet.
    pub(crate) fn piggyback_acks(&mut self, cx: &mut Context, node: NodeId) {
        let soon = cx.links.now + DELAY / 2;
        let waiting = self.acks.peers.get(&node);
        if waiting.is_some_and(|waiting| waiting.due <= soon) {
            self.send_acks_to(cx, node);
        }
    }

    /// Takes the pending flow acknowledgements for an origin.
    fn take_flow_acks(&mut self, cx: &mut Context, origin: NodeId) -> Vec<FlowAck> {
        let linked = cx.links.incarnation_of_link(origin);
        let linked = linked.filter(|&epoch| cx.links.session(origin, epoch).is_some());
        let due: Vec<FlowKey> = self.due_flows_of(origin).collect();
        let mut acks = Vec::new();
        for key in due {
            self.acks.flows.remove(&key);
            let Some(flow) = self.flows.get_mut(&key) else {
                continue;
            };
            let present = flow.own_epoch() == cx.me.epoch;
            let acked_before = flow.marks.acked;
            if let Some(ack) = flow.take_acknowledgement()
                && linked == Some(key.epoch)
                && present
            {
                flow.report_skips(cx, acked_before);
                acks.push(ack);
            }
        }
        acks
    }

    /// Repeats the acknowledgements of a peer's frames and flows over a link that has just come up.
    pub(crate) fn repeat_acks(&mut self, cx: &mut Context, origin: NodeId, epoch: Epoch) {
        let mut acks = Vec::new();
        let flows = self.flows.values_of(Origin {
            node: origin,
            epoch,
        });
        let own_epoch = cx.me.epoch;
        for flow in flows.filter(|flow| flow.own_epoch() == own_epoch) {
            flow.report_skips(cx, 0);
            acks.push(flow.acknowledgement());
        }
        let session = cx.links.get(origin).and_then(|peer| peer.session.as_ref());
        // Frames that overtook the hello could not be acknowledged when they arrived.
        if !acks.is_empty() || session.is_some_and(|session| session.received() != [0, 0]) {
            cx.send_acks(origin, acks);
        }
    }

    /// Sends a peer the session and flow acknowledgements that are due to it.
    pub(crate) fn send_acks_to(&mut self, cx: &mut Context, node: NodeId) {
        let flows = self.take_flow_acks(cx, node);
        self.acks.on_sent(node);
        cx.send_acks(node, flows);
    }

    /// Records that a forwarded batch has arrived at a peer, or never will.
    pub(crate) fn on_forward_acked(
        &mut self,
        cx: &mut Context,
        now: Time,
        key: FlowKey,
        upto: u64,
    ) {
        if let Some(flow) = self.flows.get_mut(&key) {
            flow.on_forward_acked(upto);
            let is_awaited = flow.has_awaited_ack();
            self.ack_later(now, key);
            if is_awaited {
                self.send_acks_to(cx, key.origin);
            }
            self.report_finished(cx, key);
        }
    }
}

/// How long an acknowledgement is delayed so that it can be combined with others.
const DELAY: Duration = Duration::from_millis(5);
/// The longest delay while the sender keeps sending; equal to QUIC's default `max_ack_delay` (RFC 9000, section 18.2).
const DELAY_MAX: Duration = Duration::from_millis(25);

#[cfg(test)]
mod tests {
    use super::*;

    fn node(number: u8) -> NodeId {
        NodeId::from_bytes([number; 32])
    }

    fn ms(millis: u64) -> Time {
        Time::from_millis(millis)
    }

    #[test]
    fn a_stream_is_acknowledged_when_it_pauses_or_after_25_ms() {
        let mut acks = DueAcks::default();
        for at in 100..104 {
            acks.schedule(ms(at), node(1));
            acks.postpone(ms(at), node(1));
        }
        assert_eq!(acks.at(), Some(ms(108)));
        for at in 104..124 {
            acks.schedule(ms(at), node(1));
            acks.postpone(ms(at), node(1));
        }
        assert_eq!(acks.at(), Some(ms(125)));
        acks.on_sent(node(1));
        assert_eq!(acks.at(), None);
    }

    #[test]
    fn an_isolated_message_is_acknowledged_after_5_ms() {
        let mut acks = DueAcks::default();
        acks.schedule(ms(100), node(1));
        acks.fix_deadline(node(1));
        acks.schedule(ms(104), node(1));
        acks.postpone(ms(104), node(1));
        assert_eq!(acks.at(), Some(ms(105)));
    }

    #[test]
    fn a_lazy_acknowledgement_is_sent_with_an_urgent_one() {
        let mut acks = DueAcks::default();
        let due = ms(500);
        let latest = ms(500);
        acks.set(node(1), Waiting { due, latest });
        acks.schedule(ms(300), node(1));
        assert_eq!(acks.at(), Some(ms(305)));
    }
}
