//! Large payloads that this node sends.
//!
//! A large payload is a flow of its own, whose messages are its chunks followed by an `End` note.
//! Its destination set is that of the message that announces it; holders that join later do not get it.
//! Otherwise it behaves like any flow: it uses the same dissemination, its window slows the origin down, and members repair it among themselves if the origin dies.

use std::collections::BTreeMap;

use bytes::Bytes;
use rolecast_membership::{Epoch, NodeId, Registration, Time};

use crate::api::error::{ChunkError, MulticastError};
use crate::api::{Delivery, Event, FlowId, LargeEnd, Origin, Seq};
use crate::context::Context;
use crate::flow::LARGE_OPEN_MAX;
use crate::flow::dissemination;
use crate::group::patterns::Outlet;
use crate::link::stream::StreamName;
use crate::sender::refused::Lack;
use crate::sender::{FlowOut, Sender};
use crate::wire::batch::{Batch, Note};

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
    /// Whether its parent has [run ahead](super::ahead) of it.
    pub(super) is_set_aside: bool,
    /// Whether the payload exceeds this node's own limit, which matters if this node is a member.
    pub(super) refused_locally: bool,
    /// Whether the local reader has been told how the payload ended.
    pub(super) ended_locally: bool,
    /// Whether it was published to nobody, and is sent only for its observers.
    is_only_observed: bool,
    /// All large payloads numbered below this one were over when this payload began.
    pub(crate) oldest: FlowId,
}

/// This node's large payloads that are over, except that some evicted members may not know of their eviction yet.
#[derive(Debug, Default)]
pub(crate) struct EvictionNotices(BTreeMap<FlowId, Vec<EvictionNotice>>);

/// The frame that an evicted member must acknowledge before the origin can be sure that it knows of its eviction.
#[derive(Clone, Copy, Debug)]
pub(crate) struct EvictionNotice {
    pub(crate) node: NodeId,
    pub(crate) incarnation: Epoch,
    /// The number of the last frame queued for the member on the bulk stream.
    pub(crate) number: u64,
}

impl EvictionNotices {
    /// Records a payload that is over, with the eviction notices that are still unacknowledged.
    pub(crate) fn add(&mut self, flow: FlowId, notices: Vec<EvictionNotice>) {
        if !notices.is_empty() {
            self.0.insert(flow, notices);
        }
    }

    /// The oldest large payload with an unacknowledged eviction notice.
    pub(crate) fn oldest(&mut self, is_told: impl Fn(&EvictionNotice) -> bool) -> Option<FlowId> {
        self.0.retain(|_, notices| {
            notices.retain(|notice| !is_told(notice));
            !notices.is_empty()
        });
        self.0.first_key_value().map(|(&flow, _)| flow)
    }
}

impl Sender {
    /// The state of a large payload that still accepts chunks.
    fn outgoing(&mut self, id: FlowId) -> Result<&mut Outgoing, ChunkError> {
        let flow = self.flows.get_mut(&id);
        let outgoing = flow.and_then(|flow| flow.large.as_mut());
        outgoing
            .filter(|outgoing| !outgoing.ended)
            .ok_or(ChunkError::Over)
    }

    /// The large payloads in flight, oldest first.
    pub(crate) fn larges(&self) -> impl Iterator<Item = FlowId> + '_ {
        self.flows.large().map(|(id, _)| id)
    }

    /// The large payloads in flight that `parent` announced.
    pub(crate) fn larges_of(&self, parent: FlowId) -> impl Iterator<Item = FlowId> + '_ {
        let of = move |id: &FlowId| {
            let large = self.flows[id].large.as_ref();
            large.is_some_and(|large| large.parent == parent)
        };
        self.larges().filter(of)
    }

    /// Whether `parent` has so many large payloads in flight that no other may begin.
    pub(crate) fn is_full_of_larges(&self, parent: FlowId) -> bool {
        let open = self
            .larges_of(parent)
            .filter(|id| !self.flows[id].is_set_aside());
        open.count() >= LARGE_OPEN_MAX
    }

    /// The large payloads of `parent` that are fully sent and still in flight.
    pub(super) fn ended_larges_of(&self, parent: FlowId) -> Vec<FlowId> {
        let ended = |id: &FlowId| {
            let large = self.flows[id].large.as_ref();
            large.is_some_and(|large| large.ended)
        };
        self.larges_of(parent).filter(ended).collect()
    }

    /// Checks that a flow may announce another large payload; returns the number that the payload gets.
    pub(crate) fn next_large(
        &mut self,
        now: Time,
        parent: FlowId,
    ) -> Result<FlowId, MulticastError> {
        let full = self.is_full_of_larges(parent);
        let flow = self.flows.get_mut(&parent);
        let flow = flow.filter(|flow| flow.large.is_none());
        let flow = flow.ok_or(MulticastError::UnknownFlow)?;
        if flow.keeps_last() {
            return Err(MulticastError::NotKeepLast);
        }
        if full {
            self.refused.insert(parent, Lack::Other);
            self.on_larges_full(now, parent);
            return Err(MulticastError::Full);
        }
        flow.stop_large_eviction_timer();
        FlowId::large(self.last_large + 1).ok_or(MulticastError::Exhausted)
    }

    /// Opens the flow for the chunks of a large payload that `parent` has announced.
    pub(crate) fn open_large_flow(
        &mut self,
        cx: &mut Context,
        parent: FlowId,
        id: FlowId,
        length: Option<u64>,
    ) {
        let flow = &self.flows[&parent];
        // The announcement waits until it is k-safe, so the chunks need not wait too.
        let mode = dissemination::mode_of_large(flow.mode);
        let role = flow.role.clone();
        let slow = flow.slow();
        self.last_large += 1;
        let mut holders = cx.group.receivers_of(&role);
        // Members evicted from the parent flow do not get the announcement.
        holders.retain(|holder| !self.flows[&parent].is_evicted(holder));
        let is_only_observed = holders.is_empty() && !cx.group.observers_of(&role).is_empty();
        let mut flow = FlowOut::new(id, role, mode, cx.me.id, cx.me.epoch);
        flow.set_slow_policy(slow);
        flow.set_holders(&holders);
        let oldest = self.oldest_large(cx).unwrap_or(id);
        flow.large = Some(Outgoing {
            parent,
            length,
            bytes: 0,
            ended: false,
            is_set_aside: false,
            refused_locally: false,
            ended_locally: false,
            is_only_observed,
            oldest,
        });
        self.flows.insert(id, flow);
        if length.is_some_and(|length| cx.is_too_large(length)) {
            self.refuse_own(cx, id);
        }
        self.settle_flow(cx, id);
    }

    /// Sends the next chunk of a large payload.
    pub(crate) fn push_chunk(
        &mut self,
        cx: &mut Context,
        now: Time,
        id: FlowId,
        chunk: Bytes,
    ) -> Result<(), ChunkError> {
        let outgoing = self.outgoing(id)?;
        if chunk.is_empty() {
            return Ok(());
        }
        let bytes = outgoing.bytes + chunk.len() as u64;
        if let Some(length) = outgoing.length
            && bytes > length
        {
            return Err(ChunkError::Beyond { length });
        }
        let max = cx.limits.payload_bytes_max;
        if chunk.len() > max {
            return Err(ChunkError::TooLarge {
                bytes: chunk.len(),
                max,
            });
        }
        if let Some(flow) = self.flows.get_mut(&id) {
            flow.next_batch_bytes = chunk.len();
        }
        if !self.has_room(cx, id) {
            self.on_window_full(now, id);
            return Err(ChunkError::Full);
        }
        let flow = self
            .flows
            .get_mut(&id)
            .expect("a payload that takes chunks has a flow");
        flow.stop_eviction_timer();
        let refused = cx.is_too_large(bytes);
        let outgoing = self.outgoing(id)?;
        outgoing.bytes = bytes;
        outgoing.refused_locally = refused;
        self.number_and_queue(cx, now, id, Batch::single(chunk, None), Vec::new());
        if refused {
            self.refuse_own(cx, id);
        }
        Ok(())
    }

    /// Ends a large payload by sending its `End` note.
    pub(crate) fn finish_large(
        &mut self,
        cx: &mut Context,
        now: Time,
        id: FlowId,
        complete: bool,
    ) -> Result<(), ChunkError> {
        let outgoing = self.outgoing(id)?;
        if let Some(length) = outgoing.length
            && complete
            && outgoing.bytes < length
        {
            return Err(ChunkError::Short { length });
        }
        outgoing.ended = true;
        self.number_and_queue(cx, now, id, Batch::note(Note::End { complete }), Vec::new());
        // The `End` note has no ticket, so acknowledge it here if the local program has already taken every chunk.
        // Without members, the flow is over already.
        if let Some(flow) = self.flows.get(&id) {
            let taken = flow.acknowledged_by(cx.me.id);
            self.on_own_taken(cx, id, taken);
            self.settle_flow(cx, id);
        }
        Ok(())
    }

    /// Updates the destination sets of the large payloads of `parent`; holders that joined later are not added.
    pub(super) fn refresh_larges_of(&mut self, cx: &mut Context, parent: FlowId) {
        for id in self.larges_of(parent).collect::<Vec<_>>() {
            self.refresh_flow(cx, id);
        }
    }

    /// Tells the local inbox, at most once, how a large payload of this node ended.
    pub(super) fn end_own(&mut self, cx: &mut Context, id: FlowId, epoch: Epoch, end: LargeEnd) {
        let Some(flow) = self.flows.get_mut(&id) else {
            return;
        };
        let large = flow.large.as_mut();
        if large.is_none_or(|large| std::mem::replace(&mut large.ended_locally, true)) {
            return;
        }
        let flow = &self.flows[&id];
        let inbox = flow.outlet(cx);
        if let Some(inbox) = inbox.filter(|_| flow.any_registration_of(cx.me.id).is_some()) {
            let node = cx.me.id;
            let origin = Origin { node, epoch };
            let delivery = Delivery::LargeEnd {
                origin,
                flow: id,
                end,
            };
            cx.deliver_to(&inbox, delivery);
        }
    }

    /// Refuses a payload of this node that exceeds its own limit, if this node is a member.
    fn refuse_own(&mut self, cx: &mut Context, id: FlowId) {
        let me = cx.me.id;
        let epoch = cx.me.epoch;
        let registration = self.flows.get(&id).and_then(|f| f.registration_of(me));
        if let Some(registration) = registration {
            self.end_own(cx, id, epoch, LargeEnd::TooLarge);
            self.on_refused(cx, me, epoch, id, registration);
        }
    }

    /// Removes a member that refused a large payload as too large.
    pub(crate) fn on_refused(
        &mut self,
        cx: &mut Context,
        node: NodeId,
        epoch: Epoch,
        id: FlowId,
        registration: Registration,
    ) {
        let Some(flow) = self.flows.get_mut(&id) else {
            return;
        };
        if flow.large.is_some() && flow.remove_member(node, epoch, registration) {
            cx.event(Event::LargeRefused { flow: id, node });
            self.settle_flow(cx, id);
        }
    }

    /// Handles a `Finished` frame: a member needs nothing more of a large payload.
    pub(crate) fn on_finished(
        &mut self,
        cx: &mut Context,
        from: Origin,
        id: FlowId,
        registration: Registration,
        refused: bool,
    ) {
        let Origin { node, epoch } = from;
        if refused {
            self.on_refused(cx, node, epoch, id, registration);
            return;
        }
        if let Some(flow) = self.flows.get_mut(&id)
            && flow.large.as_ref().is_some_and(|large| large.ended)
        {
            let last = flow.next() - 1;
            if flow.acknowledge(node, epoch, registration, last) {
                self.settle_flow(cx, id);
            }
        }
    }

    /// Settles a large payload's flow, and ends it if no member needs anything more.
    pub(super) fn settle_large(&mut self, cx: &mut Context, id: FlowId) {
        let Some(flow) = self.flows.get_mut(&id) else {
            return;
        };
        let settled = flow.settle();
        let parent = flow.large.as_ref().map(|large| large.parent);
        let ended = flow.large.as_ref().is_some_and(|large| large.ended);
        let complete = ended && flow.is_settled();
        let is_only_observed = (flow.large.as_ref()).is_some_and(|large| large.is_only_observed);
        let over = complete || flow.has_no_receivers() && !is_only_observed;
        if let Some(upto) = settled {
            let upto = Seq(upto);
            cx.event(Event::Settled { flow: id, upto });
        }
        if complete {
            self.send_large_watermark(cx, id);
        }
        if over {
            self.end_large_flow(cx, id);
        } else {
            self.overtake_stuck(cx, id, parent.unwrap_or(id));
            self.wake_refused_flow(cx, id);
        }
        if let Some(parent) = parent {
            self.set_larges_aside(cx, parent);
        }
    }

    /// Abandons a large payload that belongs to an earlier incarnation of this node.
    pub(super) fn abandon_large(&mut self, cx: &mut Context, id: FlowId, former: Epoch) {
        self.end_own(cx, id, former, LargeEnd::CutShort);
        self.end_large_flow(cx, id);
    }

    /// This node's oldest large payload that is still in flight, or that an evicted member does not know to be over.
    fn oldest_large(&mut self, cx: &Context) -> Option<FlowId> {
        let peers = &cx.links;
        let untold = self.eviction_notices.oldest(|notice| {
            let session = peers
                .get(notice.node)
                .and_then(|peer| peer.session.as_ref());
            let session = session.filter(|session| session.peer_epoch == notice.incarnation);
            // An incarnation that has ended needs no notice.
            session.is_none_or(|s| s.stream(StreamName::Bulk).is_settled_upto(notice.number))
        });
        self.larges().next().into_iter().chain(untold).min()
    }

    fn end_large_flow(&mut self, cx: &mut Context, id: FlowId) {
        let Some(flow) = self.flows.remove(&id) else {
            return;
        };
        self.refused.remove(id);
        let key = cx.own_key(id);
        if cx.group.has_observers() && flow.large.as_ref().is_some_and(|large| !large.ended) {
            let end = Batch::note(Note::End { complete: false });
            cx.copy_to_observers(&flow.role, key, flow.next(), &end);
        }
        let notices = flow.left_out().filter_map(|node| {
            let session = cx.links.get(node)?.session.as_ref()?;
            let number = session.stream(StreamName::Bulk).last_number();
            let incarnation = session.peer_epoch;
            Some(EvictionNotice {
                node,
                incarnation,
                number,
            })
        });
        self.eviction_notices.add(id, notices.collect());
        cx.links.forget_flow(key);
        let upto = flow.next() - 1;
        if flow.settled() < upto {
            let upto = Seq(upto);
            cx.event(Event::Settled { flow: id, upto });
        }
        cx.event(Event::LargeOver { flow: id });
        if let Some(large) = flow.large.filter(|large| !large.is_set_aside) {
            if let Some(parent) = self.flows.get_mut(&large.parent) {
                parent.stop_large_eviction_timer();
            }
            self.wake_refused_flow(cx, large.parent);
        }
    }

    /// This node's own large payloads to scoped roles that it holds itself, each with the inbox that reads it.
    pub(crate) fn locally_read_payloads(&self, cx: &Context) -> Vec<(FlowId, Outlet)> {
        let read = |id: FlowId| {
            let role = &self.flows[&id].role;
            Some((id, cx.group.outlet(role).filter(|_| role.is_narrowed())?))
        };
        self.larges().filter_map(read).collect()
    }

    /// Cuts short the local readers of this node's own large payloads to scoped roles that it lost by moving.
    pub(crate) fn cut_own_payloads_out_of_scope(
        &mut self,
        cx: &mut Context,
        read: Vec<(FlowId, Outlet)>,
    ) {
        let node = cx.me.id;
        let epoch = cx.me.epoch;
        for (flow, inbox) in read {
            let out = &self.flows[&flow];
            let registration = out.any_registration_of(node);
            let stays = registration.is_some_and(|own| cx.group.receives_as(&out.role, own));
            let out = self
                .flows
                .get_mut(&flow)
                .expect("a payload in flight has a flow");
            let large = out
                .large
                .as_mut()
                .expect("a flow with a large id carries a payload");
            if registration.is_none() || stays || std::mem::replace(&mut large.ended_locally, true)
            {
                continue;
            }
            let origin = Origin { node, epoch };
            cx.cut_reader_short(&inbox, origin, flow);
        }
    }
}
