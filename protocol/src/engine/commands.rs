//! The commands that a driver can give to the engine.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use bytes::Bytes;
use rolecast_membership::{Epoch, NodeId, RoleName, Time};

use crate::api::error::{CallError, ChunkError, MulticastError, OpenFlowError, ReplyError};
use crate::api::headers::Headers;
use crate::api::mode::{Mode, SlowMembers};
use crate::api::transfer::{FlowProgress, Renewal};
use crate::api::{
    Accepted, CallId, CallKind, CallOptions, FlowId, Origin, Payload, Refusal, ReplyTo, Seq, Target,
};
use crate::engine::Engine;
use crate::engine::absent::SEND_NOTED_FOR;
use crate::link::session::Recipient;
use crate::ordering::causal;
use crate::sender::closing;
use crate::wire::batch::{Batch, Note};
use crate::wire::digest::Span;
use crate::wire::{FlowKey, WHOLE_PAYLOAD, WireAnswer};

impl Engine {
    /// Opens a flow of multicasts to the holders of a role; the same role, mode and policy for slow members give the same flow.
    ///
    /// # Errors
    /// [`OpenFlowError`]: no flow was opened.
    pub fn open_flow(
        &mut self,
        now: Time,
        role: RoleName,
        mode: impl Into<Mode>,
        slow: SlowMembers,
    ) -> Result<FlowId, OpenFlowError> {
        self.cx.links.now = now;
        let opened = self.sender.open(&mut self.cx, now, role, mode.into(), slow);
        self.finish_step(now);
        opened
    }

    /// Checks the settings of a flow without opening it.
    ///
    /// # Errors
    /// As [`Engine::open_flow`], for reasons that last.
    pub fn check_flow(role: &RoleName, mode: Mode, slow: SlowMembers) -> Result<(), OpenFlowError> {
        closing::check_settings(role, mode, slow).map(drop)
    }

    /// Closes flows that are complete and not among the `kept` last used, if it is time for that; call it often, with [`FLOWS_KEPT`](crate::FLOWS_KEPT).
    ///
    /// `may_close` is asked about each such flow, which is closed if it agrees. [`Event::FlowsClosed`](crate::Event::FlowsClosed) follows.
    #[inline]
    pub fn close_idle_flows(
        &mut self,
        now: Time,
        kept: usize,
        may_close: impl FnMut(FlowId) -> bool,
    ) {
        if self.sender.is_closing_due(kept) {
            self.cx.links.now = now;
            self.sender.close_idle(&mut self.cx, now, kept, may_close);
            self.report_to_evicted(now);
            self.finish_step(now);
        }
    }

    /// Sends a batch to all holders of the flow's role in this node's current view, possibly none.
    ///
    /// # Errors
    /// [`MulticastError`]: nothing was sent and no number was taken.
    pub fn multicast(
        &mut self,
        now: Time,
        flow: FlowId,
        batch: Batch,
    ) -> Result<Accepted, MulticastError> {
        let accepted = self.send_batch(now, flow, batch);
        self.finish_step(now);
        accepted
    }

    /// As [`Engine::multicast`], even if the window is full.
    ///
    /// Members tolerate `Limits::payload_bytes_max` beyond the window, until the flow is writable again.
    ///
    /// # Errors
    /// [`MulticastError`]: nothing was sent and no number was taken.
    pub fn multicast_beyond_window(
        &mut self,
        now: Time,
        flow: FlowId,
        batch: Batch,
    ) -> Result<Accepted, MulticastError> {
        self.cx.links.now = now;
        let accepted = self.queue_batch(now, flow, batch);
        self.finish_step(now);
        accepted
    }

    /// The member that blocks a flow, if any: it has the lowest acknowledgement, or too many bytes are in flight to it.
    #[must_use]
    pub fn slowest(&self, flow: FlowId) -> Option<NodeId> {
        self.sender.slowest_member(&self.cx, flow)
    }

    /// The progress of a flow, unless the flow has ended. Its members are asked whether their programs read, which a later call shows.
    #[must_use]
    pub fn flow_progress(&mut self, flow: FlowId) -> Option<FlowProgress> {
        self.sender.watch(self.cx.links.now, flow);
        self.sender.flow_progress(&self.cx, flow)
    }

    /// A flow whose progress shows whether a node reads, while that node has no room for further flows.
    #[must_use]
    pub fn last_unread_flow(&self, node: NodeId) -> Option<FlowId> {
        self.sender.last_unread_flow(|holder| holder.node == node)
    }

    /// The large payloads in flight that a flow has announced.
    pub fn larges_of(&self, flow: FlowId) -> impl Iterator<Item = FlowId> {
        self.sender.larges_of(flow)
    }

    /// The nodes for which multicasts or calls have waited for seconds, each with the role of such a message. The longest wait comes first.
    ///
    /// The list changes only with [`Input::Timeout`](crate::Input::Timeout).
    #[must_use]
    pub fn stuck_holders(&self) -> Vec<(RoleName, NodeId)> {
        let mut waits = self.calls.unread.stuck.clone();
        let multicasts = self.sender.stuck.waits.iter();
        waits.extend(multicasts.map(|wait| (wait.since, wait.role.clone(), wait.node)));
        waits.sort_by_key(|(since, ..)| *since);
        let holders = waits.into_iter().map(|(_, role, node)| (role, node));
        holders.collect()
    }

    /// Whether a peer is [silent](crate::Event::Silent).
    #[must_use]
    pub fn is_silent(&self, node: NodeId) -> bool {
        self.cx.links.is_silent(node)
    }

    /// Gives a peer something to acknowledge, so that this node notices if the peer has fallen [silent](crate::Event::Silent).
    pub fn probe(&mut self, now: Time, node: NodeId) {
        self.cx.links.now = now;
        if let Some(member) = self.cx.group.membership.member(node) {
            let epoch = member.record.identity.epoch;
            self.cx.probe_for_silence(Recipient { node, epoch });
            self.finish_step(now);
        }
    }

    /// The nodes that are evicted from a flow because they were too slow; lagging members are not included.
    #[must_use]
    pub fn left_out(&self, flow: FlowId) -> Vec<NodeId> {
        let flow = self.sender.flows.get(&flow).into_iter();
        flow.flat_map(|flow| flow.left_out()).collect()
    }

    /// Announces a large payload, at its position in the flow, to all holders of the flow's role in this node's current view, possibly none.
    /// Returns the id of the payload's own flow, to which its chunks are sent.
    ///
    /// `Event::LargeOver` reports the end of that flow.
    ///
    /// # Errors
    /// [`MulticastError`]: nothing was sent and no number was taken.
    pub fn open_large(
        &mut self,
        now: Time,
        flow: FlowId,
        length: Option<u64>,
        headers: Headers,
    ) -> Result<(FlowId, Accepted), MulticastError> {
        let opened = self.begin_large(now, flow, length, headers);
        self.finish_step(now);
        opened
    }

    /// Tells the engine that the program is waiting to begin another large payload in a flow.
    ///
    /// If `LARGE_OPEN_MAX` payloads are in flight, this starts the flow's eviction timer, as a refusal with [`MulticastError::Full`] does.
    /// A flow that evicts slow members then does so unless one of the payloads finishes in time.
    pub fn await_large(&mut self, now: Time, flow: FlowId) {
        if self.sender.is_full_of_larges(flow) {
            self.sender.on_larges_full(now, flow);
        }
    }

    /// Tells the engine that the program waits for the acknowledgements of the messages that a flow has accepted, so that the members do not delay them.
    pub fn request_acks(&mut self, now: Time, flow: FlowId) {
        self.cx.links.now = now;
        self.sender.request_acks(&mut self.cx, flow);
        self.finish_step(now);
    }

    /// Tells the engine that the program has stopped waiting to begin a large payload in a flow, so that no member is evicted for it.
    pub fn await_no_large(&mut self, flow: FlowId) {
        if let Some(flow) = self.sender.flows.get_mut(&flow) {
            flow.stop_large_eviction_timer();
        }
    }

    /// Sends the next chunk of a large payload.
    ///
    /// # Errors
    /// [`ChunkError`]: the chunk was not sent.
    pub fn send_chunk(&mut self, now: Time, large: FlowId, chunk: Bytes) -> Result<(), ChunkError> {
        self.cx.links.now = now;
        let sent = self.sender.push_chunk(&mut self.cx, now, large, chunk);
        self.repair
            .schedule_own_digest(&self.cx, &mut self.sender, large);
        self.finish_step(now);
        sent
    }

    /// Ends a large payload, either as complete or as cut short after the chunks sent so far.
    /// A full window does not delay this.
    ///
    /// # Errors
    /// [`ChunkError`]: the payload was not ended by this call.
    pub fn end_large(
        &mut self,
        now: Time,
        large: FlowId,
        complete: bool,
    ) -> Result<(), ChunkError> {
        self.cx.links.now = now;
        self.sender
            .finish_large(&mut self.cx, now, large, complete)?;
        self.repair
            .schedule_own_digest(&self.cx, &mut self.sender, large);
        self.finish_step(now);
        self.check_drained();
        Ok(())
    }

    /// Sends a request to all holders, as one multicast of the flow.
    /// Each holder's answer comes as `Event::Answered`, the last one with `last` set.
    /// If the caller `wants_each` subscription's answer, a holder may answer several times.
    ///
    /// # Errors
    /// [`MulticastError`]: nothing was sent and no number was taken.
    pub fn request_all(
        &mut self,
        now: Time,
        flow: FlowId,
        payload: Payload,
        deadline: Time,
        wants_each: bool,
    ) -> Result<(CallId, Accepted), MulticastError> {
        let asked = self.send_request_all(now, flow, payload, deadline, wants_each);
        self.finish_step(now);
        asked
    }

    /// Sets how the deadline of a request to all moves while its transfer advances. Call it directly after the request was sent.
    pub fn renew_request_all(&mut self, call: CallId, renewal: Renewal, payload_bytes: usize) {
        (self.calls).renew_request_all(&self.cx, call, renewal, payload_bytes);
    }

    /// Refuses a request to all in the name of the holders that its flow goes on without. Call it when [`Engine::awaited`] has counted them.
    pub fn refuse_for_left_out(&mut self, call: CallId, flow: FlowId) {
        for node in self.left_out(flow) {
            let Some(record) = self.cx.group.record_of(node) else {
                continue;
            };
            let epoch = record.identity.epoch;
            let busy = WireAnswer::Refused(Refusal::Busy);
            (self.calls).on_answer(
                &mut self.cx,
                Origin { node, epoch },
                call,
                busy,
                Payload::default(),
            );
        }
    }

    /// Sends a call to one holder; its outcome comes as `Event::Answered`.
    ///
    /// # Errors
    /// [`CallError`]: nothing was sent.
    pub fn call(
        &mut self,
        now: Time,
        options: CallOptions,
        target: Target,
        kind: CallKind,
        payload: Payload,
        deadline: Time,
    ) -> Result<CallId, CallError> {
        self.cx.links.now = now;
        let call = (self.calls).call_one(&mut self.cx, options, target, kind, payload, deadline);
        self.finish_step(now);
        call
    }

    /// Tells the origin of a delivered multicast that a program behind this node has not got it. It has an effect only before the delivery's ticket is handed in.
    ///
    /// The flow of a large payload is skipped as a whole, until the ticket of its last chunk is handed in.
    pub fn skip(&mut self, origin: Origin, flow: FlowId, Seq(seq): Seq) {
        let span = if flow.is_large() {
            WHOLE_PAYLOAD
        } else {
            Span {
                first: seq,
                last: seq,
            }
        };
        let key = FlowKey {
            origin: origin.node,
            epoch: origin.epoch,
            flow,
        };
        self.skip_span(key, span);
    }

    pub(super) fn skip_span(&mut self, key: FlowKey, span: Span) {
        let cx = &mut self.cx;
        if key.origin != cx.me.id {
            self.receiver.skip(key, span);
        } else if key.epoch == cx.me.epoch {
            self.sender.on_skips(cx, key.origin, key.flow, &[span]);
        }
    }

    /// Cancels a call: no answer will be reported.
    pub fn cancel(&mut self, now: Time, call: CallId) {
        self.cx.links.now = now;
        self.calls.cancel_call(&mut self.cx, call);
        self.finish_step(now);
    }

    /// Answers a request, with a payload or with a refusal; this can be done once.
    ///
    /// # Errors
    /// [`ReplyError`]: nothing was sent, and unless it is [`ReplyError::Gone`], the request may still be answered.
    pub fn reply(
        &mut self,
        now: Time,
        to: ReplyTo,
        answer: Result<Payload, Refusal>,
    ) -> Result<(), ReplyError> {
        self.cx.links.now = now;
        let answered = self.calls.answer_call(&mut self.cx, to, answer);
        self.finish_step(now);
        answered
    }

    /// Whether the caller still awaits an answer to this request, which was delivered to this node.
    #[must_use]
    pub fn is_awaited(&self, to: ReplyTo) -> bool {
        self.calls.pending.contains(&to)
    }

    /// Whether a request waits at this node for room at its holder, and so has not been sent.
    #[must_use]
    pub fn is_waiting(&self, call: CallId) -> bool {
        self.calls.is_waiting(call)
    }

    /// The nodes whose answers to this call are still awaited.
    #[must_use]
    pub fn awaited(&self, call: CallId) -> Vec<NodeId> {
        self.calls.awaited(call)
    }

    /// Replaces the seed addresses at which the node looks for the mesh; at most `SEEDS_MAX` of them are used.
    pub fn set_seeds(&mut self, now: Time, seeds: Vec<SocketAddr>) {
        self.cx.links.now = now;
        self.cx.group.membership.set_seeds(now, seeds);
        self.finish_step(now);
    }

    /// Records which node has answered at an address, whether or not that connection has become a link.
    #[cold]
    pub fn note_node_at(&mut self, addr: SocketAddr, node: NodeId) {
        self.cx.group.membership.note_node_at(addr, node);
    }

    /// Checks that the flow can take a batch, then numbers it and queues it in the members' sessions.
    fn send_batch(
        &mut self,
        now: Time,
        id: FlowId,
        batch: Batch,
    ) -> Result<Accepted, MulticastError> {
        self.cx.links.now = now;
        (self.sender).check_room(&mut self.cx, now, id, batch.len_bytes())?;
        self.queue_batch(now, id, batch)
    }

    #[inline]
    fn queue_batch(
        &mut self,
        now: Time,
        id: FlowId,
        batch: Batch,
    ) -> Result<Accepted, MulticastError> {
        let Engine {
            cx,
            sender,
            receiver,
            ordering,
            repair,
            absent,
            ..
        } = self;
        sender.check_holders(id)?;
        if !batch.has_requests()
            && let Some(flow) = sender.flows.get_mut(&id)
            && now >= flow.noted_until
        {
            flow.noted_until = now + SEND_NOTED_FOR;
            absent.note(now, &flow.role);
            if !flow.passed_over.is_empty() {
                sender.note_passed_over(cx, now, id);
            }
        }
        let deps = causal::next_dependencies(cx, sender, receiver, id);
        let sent = sender.number_and_queue(cx, now, id, batch, deps);
        if sent.is_retained {
            repair.schedule_own_digest(cx, sender, id);
        }
        if sent.awaits_safety {
            ordering.follow_own_safety(cx, sender, receiver, now, id);
        }
        Ok(sent.accepted)
    }

    /// Announces a large payload in the flow `parent`, and opens the payload's own flow.
    fn begin_large(
        &mut self,
        now: Time,
        parent: FlowId,
        length: Option<u64>,
        headers: Headers,
    ) -> Result<(FlowId, Accepted), MulticastError> {
        let id = self.sender.next_large(now, parent)?;
        let announcement = Batch::note(Note::Large { flow: id, length }).with_headers(headers);
        let accepted = self.send_batch(now, parent, announcement)?;
        self.sender
            .open_large_flow(&mut self.cx, parent, id, length);
        Ok((id, accepted))
    }

    /// Sends a request to all members.
    fn send_request_all(
        &mut self,
        now: Time,
        id: FlowId,
        payload: Payload,
        deadline: Time,
        wants_each: bool,
    ) -> Result<(CallId, Accepted), MulticastError> {
        let max = self.cx.limits.calls_max;
        if self.calls.len() >= max {
            return Err(MulticastError::TooManyCalls { max });
        }
        let bytes = payload.bytes.len();
        let max = self.cx.limits.payload_bytes_max;
        if bytes > max {
            return Err(MulticastError::TooLarge { bytes, max });
        }
        let flow = self
            .sender
            .flows
            .get(&id)
            .ok_or(MulticastError::UnknownFlow)?;
        if flow.keeps_last() {
            return Err(MulticastError::NotKeepLast);
        }
        // Pattern subscribers and watchers are members too, and their answers are not awaited.
        let holders = self.cx.group.callable(&flow.role);
        let holds =
            |(node, _): &(NodeId, Epoch)| holders.binary_search_by_key(node, |h| h.node).is_ok();
        let (mut waiting, mut unawaited): (BTreeMap<NodeId, Epoch>, _) =
            flow.members().partition(holds);
        if flow.mode.k_safe <= 1 {
            // This node passes its own request over at once.
            unawaited.remove(&self.cx.me.id);
        }
        for node in flow.left_out() {
            let holder = holders.iter().find(|holder| holder.node == node);
            waiting.extend(holder.map(|holder| (node, holder.epoch)));
        }
        if waiting.is_empty() {
            return Err(MulticastError::NoHolder);
        }
        let call = self.calls.next_id();
        let batch = Batch::single(payload.bytes, Some(call)).with_headers(payload.headers);
        let batch = batch.requested(Some(deadline), wants_each);
        let accepted = self.send_batch(now, id, batch)?;
        self.calls.insert_all(call, waiting, deadline, wants_each);
        for (node, epoch) in unawaited {
            self.calls
                .insert_unawaited(call, Recipient { node, epoch }, deadline);
        }
        Ok((call, accepted))
    }
}
