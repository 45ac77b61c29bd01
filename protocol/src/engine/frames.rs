//! What peers send: each frame is decoded here and handed to the part that it concerns.
//!
//! A multicast goes through `on_frame`, `on_data`, `on_numbered`, `on_head` and `on_batch`; its acknowledgement through `on_control` and `on_acks`.

use std::collections::BTreeSet;

use std::time::Duration;

use bytes::Bytes;
use rolecast_membership::{Epoch, Input as MembershipInput, NodeId, Time};

use crate::api::headers::Headers;
use crate::api::{CallId, FlowId, LinkId, Origin, Payload, ReplyTo, StreamKind};
use crate::calls::holder::IncomingCall;
use crate::canary::planted;
use crate::engine::Engine;
use crate::link::route::Carrier;
use crate::link::routing::Routed;
use crate::link::session::{Recipient, StreamSource};
use crate::link::stream::{Cargo, StreamName};
use crate::receiver::quarantine::QUARANTINE_FULL;
use crate::receiver::receive::{Acceptance, BatchNumbers, CheckedNumbers, WINDOW_EXCEEDED};
use crate::repair;
use crate::repair::digest::DEDUP_THRESHOLD;
use crate::repair::forward::ReceivedBatch;
use crate::repair::missing::GivenUpRange;
use crate::wire::batch::{Batch, Body};
use crate::wire::bundle::{self, BUNDLE_BYTES_MAX};
use crate::wire::closed::ClosedFlows;
use crate::wire::digest::{GoneReason, Span};
use crate::wire::relay::RelayHead;
use crate::wire::{
    Acks, BeforeStop, Control, DataHead, Dep, Express, FlowAck, FlowKey, SEQ_MAX, WHOLE_PAYLOAD,
    decode_control, decode_data,
};

impl Engine {
    pub(super) fn on_frame(
        &mut self,
        now: Time,
        link: LinkId,
        stream_kind: StreamKind,
        frame: &Bytes,
    ) {
        let Some(node) = self.cx.links.node_of(link) else {
            return;
        };
        if let Err(what) = self.dispatch(now, node, Carrier::Link(link), stream_kind, frame) {
            self.cx
                .link_layer()
                .close_for_violation(now, node, link, what);
        }
    }

    /// Handles a frame that has come over a route.
    fn on_routed(&mut self, now: Time, routed: &Routed, frame: &Bytes) {
        let node = routed.source;
        let carrier = routed.carrier;
        if let Err(what) = self.dispatch(now, node, carrier, routed.stream_kind, frame) {
            self.cx
                .link_layer()
                .close_route_for_violation(now, routed.source, what);
        }
    }

    /// Handles the frames that an attached process sent before it was a member here.
    pub(super) fn on_early_frames(&mut self, now: Time, node: NodeId) {
        for (head, body) in self.cx.links.take_early_frames(now, node) {
            let routed = self
                .cx
                .link_layer()
                .on_relay_at_destination(now, &head, &body);
            self.route_notices(now);
            if let Some(routed) = routed {
                self.on_routed(now, &routed, &body);
            }
        }
    }

    /// An error says how the peer has broken the protocol.
    fn dispatch(
        &mut self,
        now: Time,
        node: NodeId,
        carrier: Carrier,
        stream_kind: StreamKind,
        frame: &Bytes,
    ) -> Result<(), &'static str> {
        match stream_kind {
            StreamKind::Control => self.on_control(now, node, carrier, frame),
            StreamKind::Data | StreamKind::Bulk => {
                self.on_data(now, node, carrier, stream_kind, frame)
            }
        }
    }

    fn on_control(
        &mut self,
        now: Time,
        node: NodeId,
        carrier: Carrier,
        frame: &Bytes,
    ) -> Result<(), &'static str> {
        let control = decode_control(frame).ok_or("a malformed control frame")?;
        if let Control::Pull(pull) = control
            && !self.may_pull(node, pull.key)
        {
            // In causal order, a holder asks for what a message depends on, which may have gone to another role.
            repair::fetch::send_gone(&mut self.cx, node, pull, GoneReason::NotAddressed);
            return Ok(());
        }
        if let Control::Pull(pull) = control
            && pull.key.origin != self.cx.me.id
            && self.record().may().is_guest()
        {
            // The peer would not believe the messages.
            repair::fetch::send_gone(&mut self.cx, node, pull, GoneReason::NotKept);
            return Ok(());
        }
        let Engine {
            cx,
            sender,
            receiver,
            ordering,
            repair,
            ..
        } = self;
        if let Control::Idle { from, to } = control {
            let is_route = matches!(carrier, Carrier::Route(..));
            let is_needed =
                receiver.acks.is_pending(node) || is_route && sender.owes_watermark(node);
            cx.link_layer()
                .on_close_request(now, node, carrier, from, to, is_needed);
            return Ok(());
        }
        cx.links.on_heard(node);
        cx.links.set_may_be_stalled(node, false);
        if matches!(control, Control::Digest(_) | Control::Pull(_)) {
            cx.links.on_message_control(node);
        }
        match control {
            Control::Hello(hello) => {
                if cx.link_layer().on_hello(now, node, carrier, &hello)? {
                    self.route_notices(now);
                    self.calls.wake_refused_answers(&mut self.cx, node);
                    self.sender.wake_refused_flows(&mut self.cx);
                }
            }
            Control::Acks(acks) => self.on_acks(now, node, &acks)?,
            Control::Membership(bytes) => {
                let bytes = frame.slice_ref(bytes);
                cx.group
                    .membership
                    .handle(now, MembershipInput::Frame { from: node, bytes });
            }
            Control::Digest(digests) => self.on_digest(now, node, &digests)?,
            Control::Pull(pull) => repair.on_pull(cx, sender, receiver, now, node, &pull)?,
            Control::Gone(gone) => {
                repair::fetch::on_gone(cx, sender, receiver, ordering, now, node, &gone);
            }
            Control::Stopping { epoch, before } => {
                self.on_stopping(Recipient { node, epoch }, before);
            }
            Control::Skips(skips) if skips.to == cx.me.epoch => {
                sender.on_skips(cx, node, skips.flow, &skips.spans);
            }
            Control::Waiting(question) => self.on_waiting(node, question),
            Control::Reading(answer) if answer.to == cx.me.epoch => {
                sender.on_reading(cx, node, answer);
            }
            Control::Replying { from, call } => {
                let holder = Recipient { node, epoch: from };
                self.calls
                    .on_reply_notice(&mut self.cx, now, CallId(call), holder);
            }
            Control::Window { from, bytes } => {
                self.on_window(Recipient { node, epoch: from }, bytes)?;
            }
            Control::Express(express) if matches!(carrier, Carrier::Link(_)) => {
                self.on_express(now, node, express)?;
            }
            Control::Round(round) => {
                if let Carrier::Link(link) = carrier {
                    self.on_round(now, node, link, &round)?;
                }
            }
            Control::RoundAck { id } => {
                if let Carrier::Link(link) = carrier {
                    cx.links.on_round_ack(node, link, id);
                }
            }
            Control::Express(_)
            | Control::Skips(_)
            | Control::Reading(_)
            | Control::Idle { .. } => {}
        }
        Ok(())
    }

    /// Records that a peer refuses further calls, and which calls it cannot have begun.
    fn on_stopping(&mut self, at: Recipient, before: Option<BeforeStop>) {
        let Engine { cx, calls, .. } = self;
        let peer = cx.links.get_mut(at.node);
        peer.expect("only known peers send frames").stopping = Some(at.epoch);
        if let Some(before) = before.filter(|before| before.to == cx.me.epoch) {
            let is_late = |number| number > before.frames && cx.links.keeps_its_turn(at, number);
            calls.mark_too_late(at, is_late);
        }
    }

    /// Handles the copy of an urgent call or answer, or passes it on.
    fn on_express(
        &mut self,
        now: Time,
        peer: NodeId,
        express: Express<'_>,
    ) -> Result<(), &'static str> {
        let Some((from, frame)) = self.cx.on_express(peer, express)? else {
            return Ok(());
        };
        let handled = match decode_data(&frame) {
            Some((head @ (DataHead::Call { .. } | DataHead::Answer { .. }), body)) => {
                self.on_head(now, from, StreamName::Data, head, body, &frame)
            }
            _ => Err("an express frame that is neither a call nor an answer"),
        };
        // A node that has only passed it on is not at fault.
        if let Err(what) = handled {
            self.cx
                .link_layer()
                .disconnect_for_violation(now, from.node, what);
        }
        Ok(())
    }

    fn on_data(
        &mut self,
        now: Time,
        node: NodeId,
        carrier: Carrier,
        stream_kind: StreamKind,
        frame: &Bytes,
    ) -> Result<(), &'static str> {
        let stream = StreamName::of(stream_kind).expect("control is handled elsewhere");
        let (head, body) = decode_data(frame).ok_or("a malformed data frame")?;
        let source = StreamSource {
            node,
            stream,
            carrier,
        };
        match head {
            DataHead::Resume {
                from,
                to,
                first,
                generation,
            } => self
                .cx
                .link_layer()
                .on_resume(source, from, to, first, generation),
            DataHead::Relay(head) => {
                // The variant tag has several encodings, so nesting has to be checked after decoding too.
                if matches!(carrier, Carrier::Route(..)) {
                    return Err("a relayed frame within a relayed frame");
                }
                self.on_relay(now, node, stream_kind, head, &body)
            }
            DataHead::Packed(packed) => {
                let Carrier::Link(link) = carrier else {
                    return Err("a relayed frame within a relayed frame");
                };
                let (head, body) = self.cx.links.packing.unpack(link, stream, packed, body)?;
                self.on_relay(now, node, stream_kind, head, &body)
            }
            DataHead::Trim { kept } => {
                let Carrier::Link(link) = carrier else {
                    return Err("a frame of a link on a route");
                };
                self.cx.links.packing.on_trimmed(link, stream, kept);
                Ok(())
            }
            head => self.on_numbered(now, source, head, body, frame),
        }
    }

    /// Relays a frame, or handles it if its route ends here.
    fn on_relay(
        &mut self,
        now: Time,
        peer: NodeId,
        stream_kind: StreamKind,
        head: RelayHead,
        body: &Bytes,
    ) -> Result<(), &'static str> {
        let mut links = self.cx.link_layer();
        let routed = links.on_relay(now, peer, stream_kind, head, body)?;
        self.route_notices(now);
        if let Some(routed) = routed {
            self.on_routed(now, &routed, body);
        }
        Ok(())
    }

    /// Handles a numbered frame of a session, unless it is a duplicate.
    fn on_numbered(
        &mut self,
        now: Time,
        source: StreamSource,
        head: DataHead,
        body: Bytes,
        frame: &Bytes,
    ) -> Result<(), &'static str> {
        let StreamSource { node, stream, .. } = source;
        let Some(admitted) = self.cx.links.admit(now, source, &head, frame.len())? else {
            return Ok(());
        };
        self.receiver.acks.schedule(now, node);
        let is_awaited = matches!(head, DataHead::Changes { is_awaited: true });
        let handled = if admitted.is_handled {
            Ok(())
        } else {
            self.on_head(now, admitted.from, stream, head, body, frame)
        };
        if matches!(handled, Err(WINDOW_EXCEEDED | QUARANTINE_FULL))
            && let Some(session) = self.cx.links.session(node, admitted.from.epoch)
        {
            // The sender retransmits the frame over the next link, when there may be room.
            session.stream_mut(stream).on_refused(admitted.count);
        }
        if handled == Err(QUARANTINE_FULL) {
            // Closing the link now would lose the answer that the quarantine waits for.
            let peer = self.cx.links.get_mut(node);
            let peer = peer.expect("only known peers send frames");
            peer.resume(stream, source.carrier, None);
            self.receiver.admission.quarantined.on_refused(node);
            return Ok(());
        }
        handled?;
        self.route_notices(now);
        if admitted.ack_now || is_awaited {
            self.receiver.send_acks_to(&mut self.cx, node);
        }
        Ok(())
    }

    pub(super) fn on_head(
        &mut self,
        now: Time,
        from: Origin,
        stream: StreamName,
        mut head: DataHead,
        body: Bytes,
        frame: &Bytes,
    ) -> Result<(), &'static str> {
        if stream_of(&head).is_some_and(|right| right != stream) {
            return Err("a frame on the wrong stream");
        }
        if !self.admits(from.node, &mut head)? {
            return Ok(());
        }
        match head {
            DataHead::Resume { .. }
            | DataHead::Relay(_)
            | DataHead::Packed(_)
            | DataHead::Trim { .. }
            | DataHead::Blank => {}
            DataHead::DestSet(set) if set.key.origin == from.node && set.key.epoch > from.epoch => {
                return Err("a flow of an incarnation that has not begun");
            }
            DataHead::DestSet(_) if !body.is_empty() => {
                return Err("a destination set with something behind it");
            }
            DataHead::DestSet(set) => {
                let given_up = |key| self.ordering.given_up_unknown(key);
                self.receiver
                    .on_dest_set(&mut self.cx, now, from, set, frame, &given_up)?;
            }
            DataHead::Batch { key, .. } | DataHead::GivenUp { key, .. }
                if self
                    .receiver
                    .quarantines(&self.cx, from, stream, key, frame)? => {}
            DataHead::Batch {
                key,
                version,
                first,
                count,
                stability,
                deps,
                headers,
                terms,
            } => {
                let numbers = BatchNumbers {
                    key,
                    version,
                    first,
                    count,
                    stability,
                };
                let head = frame.slice(..frame.len() - body.len());
                let body = Body {
                    headers: &headers,
                    terms: terms.as_ref(),
                    bytes: body,
                };
                self.on_batch(now, from.node, numbers, &deps, &head, &body)?;
            }
            DataHead::Skipped { flows, .. } => {
                self.receiver.quarantines_skipped(from, &flows);
                self.receiver.on_skipped(&mut self.cx, now, &flows);
            }
            DataHead::Closed(closed) => self.on_closed(now, from, closed),
            DataHead::Changes { .. } => {
                let from = from.node;
                let membership = &mut self.cx.group.membership;
                membership.handle(now, MembershipInput::Changes { from, bytes: body });
            }
            DataHead::Call { .. } | DataHead::Calls { .. } | DataHead::Barrier { .. }
                if self.cx.has_too_many_unacked_answers(from.node) =>
            {
                return Err("it calls and does not acknowledge the answers");
            }
            DataHead::Call { .. }
            | DataHead::Answer { .. }
            | DataHead::PartialAnswer { .. }
            | DataHead::Cancel { .. }
            | DataHead::Watch { .. } => self.on_call_frame(now, from, head, body),
            DataHead::Copy { .. }
            | DataHead::CopiesDropped { .. }
            | DataHead::PassedOver { .. }
            | DataHead::Barrier { .. }
            | DataHead::BarrierReached { .. } => self.on_flowless(now, from, head, body)?,
            DataHead::Calls { .. } | DataHead::Answers(_) => {
                self.on_bundle(now, from, &head, &body)?;
            }
            head => self.on_flow_control(now, from, head)?,
        }
        Ok(())
    }

    /// Handles a frame about multicasts that concerns no flow of which this node is a member.
    fn on_flowless(
        &mut self,
        now: Time,
        from: Origin,
        head: DataHead,
        body: Bytes,
    ) -> Result<(), &'static str> {
        let Origin { node, epoch } = from;
        match head {
            DataHead::Barrier { id } => self.on_barrier(now, Recipient { node, epoch }, id),
            DataHead::BarrierReached { id } => {
                self.on_barrier_reached(now, Recipient { node, epoch }, id);
            }
            DataHead::Copy {
                role,
                flow,
                first,
                count,
                headers,
            } => {
                let batch = Batch::parse(count, body)
                    .and_then(|batch| batch.parse_headers(headers.as_bytes()));
                let batch = batch
                    .filter(|_| (1..=SEQ_MAX).contains(&first))
                    .ok_or("a malformed copy")?;
                let key = FlowKey {
                    origin: from.node,
                    epoch: from.epoch,
                    flow,
                };
                self.cx.on_copy(&role, key, first, batch);
            }
            DataHead::CopiesDropped { role } => self.cx.on_copies_dropped(from, &role),
            DataHead::PassedOver {
                role,
                ago_ms,
                is_evicted,
            } => {
                self.on_passed_over(
                    from,
                    role.as_ref(),
                    Duration::from_millis(ago_ms),
                    is_evicted,
                );
            }
            // `on_head` handles all other frames.
            _ => {}
        }
        Ok(())
    }

    /// Forgets the flows that their origin has closed, and stops waiting for them in causal order.
    fn on_closed(&mut self, now: Time, origin: Origin, closed: ClosedFlows) {
        let Engine {
            cx,
            sender,
            receiver,
            ordering,
            ..
        } = self;
        receiver.on_closed(cx, origin, closed);
        ordering.on_closed(cx, sender, receiver, now);
    }

    /// Handles a frame about one call.
    fn on_call_frame(&mut self, now: Time, from: Origin, head: DataHead, bytes: Bytes) {
        let Engine { cx, calls, .. } = self;
        match head {
            DataHead::Call {
                call,
                role,
                wants_reply,
                headers,
                terms,
            } => {
                cx.links.on_small_traffic(now);
                let incoming = IncomingCall {
                    from: ReplyTo {
                        origin: from,
                        call: CallId(call),
                    },
                    role: &role,
                    wants_reply,
                    terms,
                    payload: Payload { bytes, headers },
                };
                calls.on_call(cx, incoming);
            }
            DataHead::PartialAnswer {
                call,
                answer,
                headers,
            } => {
                calls.on_partial_answer(cx, from, CallId(call), answer, Payload { bytes, headers });
            }
            DataHead::Answer {
                call,
                answer,
                headers,
            } => {
                cx.links.on_small_traffic(now);
                calls.on_answer(cx, from, CallId(call), answer, Payload { bytes, headers });
            }
            DataHead::Cancel { call } => calls.on_cancel(
                cx,
                ReplyTo {
                    origin: from,
                    call: CallId(call),
                },
            ),
            DataHead::Watch { call } => calls.on_watch(
                cx,
                ReplyTo {
                    origin: from,
                    call: CallId(call),
                },
            ),
            // `on_head` handles all other frames.
            _ => {}
        }
    }

    /// Handles the calls or the answers of a bundle.
    #[inline(never)]
    fn on_bundle(
        &mut self,
        now: Time,
        from: Origin,
        head: &DataHead,
        body: &[u8],
    ) -> Result<(), &'static str> {
        if body.len() > BUNDLE_BYTES_MAX {
            return Err("a bundle that is too long");
        }
        let Engine { cx, calls, .. } = self;
        cx.links.on_small_traffic(now);
        for entry in bundle::entries(body, head.has_terms()) {
            let entry = entry?;
            let call = CallId(entry.call);
            let payload = Payload {
                headers: Headers::decode(entry.headers).ok_or("malformed headers")?,
                // A slice would keep the whole bundle in memory for as long as the program keeps one payload.
                bytes: Bytes::copy_from_slice(entry.payload),
            };
            match head {
                DataHead::Calls { role, wants_reply } => {
                    let incoming = IncomingCall {
                        from: ReplyTo { origin: from, call },
                        role,
                        wants_reply: *wants_reply,
                        terms: entry.terms.unwrap_or_default(),
                        payload,
                    };
                    calls.on_call(cx, incoming);
                }
                DataHead::Answers(answer) => calls.on_answer(cx, from, call, *answer, payload),
                // `on_head` handles all other frames.
                _ => {}
            }
        }
        Ok(())
    }

    /// Handles a flow's control message, from a member to the origin or to other members, or from the origin to a member.
    fn on_flow_control(
        &mut self,
        now: Time,
        from: Origin,
        head: DataHead,
    ) -> Result<(), &'static str> {
        let Engine {
            cx,
            sender,
            receiver,
            ordering,
            ..
        } = self;
        match head {
            DataHead::Finished {
                flow,
                registration,
                refused,
                is_skipped,
            } => {
                if is_skipped && flow.is_large() {
                    sender.on_skips(cx, from.node, flow, &[WHOLE_PAYLOAD]);
                }
                sender.on_finished(cx, from, flow, registration, refused);
            }
            DataHead::Rejoin {
                flow,
                registration,
                upto,
            } => {
                sender.on_rejoin(cx, from, flow, registration, upto);
            }
            DataHead::LeftOut {
                flow,
                registration,
                upto,
            } => {
                receiver.on_left_out(cx, now, from, flow, registration, upto)?;
            }
            DataHead::AckRequest { flow, upto } => {
                let key = FlowKey {
                    origin: from.node,
                    epoch: from.epoch,
                    flow,
                };
                receiver.on_ack_request(cx, now, key, upto);
            }
            DataHead::GivenUp { key, first, upto } => {
                let last = upto.min(SEQ_MAX);
                let first = first.min(last);
                repair::missing::on_given_up(
                    cx,
                    sender,
                    receiver,
                    ordering,
                    now,
                    from.node,
                    GivenUpRange {
                        key,
                        span: Span { first, last },
                    },
                );
            }
            // `on_head` handles all other frames.
            _ => {}
        }
        Ok(())
    }

    /// Checks a received batch, retains or forwards it for other members, and delivers it once it is next in order.
    pub(crate) fn on_batch(
        &mut self,
        now: Time,
        from: NodeId,
        numbers: BatchNumbers,
        deps: &[Dep],
        head: &Bytes,
        body: &Body<'_>,
    ) -> Result<(), &'static str> {
        let Engine {
            cx,
            sender,
            receiver,
            repair,
            ..
        } = self;
        let key = numbers.key;
        let last = numbers.check()?;
        repair.on_stability(cx, receiver, key, numbers.version, numbers.stability);
        let checked = CheckedNumbers {
            numbers: &numbers,
            last,
        };
        match receiver.accept_batch(cx, now, from, checked, deps, body)? {
            Acceptance::Ignored => {}
            Acceptance::LacksSet => {
                repair.ask_for_set(cx, receiver, now, from, key, last);
            }
            Acceptance::First => {
                let batch = ReceivedBatch {
                    from,
                    numbers: &numbers,
                    head,
                    body: &body.bytes,
                };
                repair.disseminate(cx, sender, receiver, now, batch);
                self.route_notices(now);
                let Engine {
                    cx,
                    sender,
                    receiver,
                    ordering,
                    ..
                } = self;
                if planted!(OrderIgnored) {
                    let flow = receiver.flows.get_mut(&key);
                    flow.and_then(|flow| flow.give_up(now, u64::MAX));
                }
                receiver.deliver_ready(cx, now, key);
                ordering.follow_safety(cx, sender, receiver, now, key);
            }
        }
        Ok(())
    }

    fn on_acks(&mut self, now: Time, node: NodeId, acks: &Acks) -> Result<(), &'static str> {
        self.cx.links.on_acks(node);
        if let Some(cargo) = self.cx.link_layer().on_session_acks(node, acks)? {
            self.on_frames_acked(
                now,
                Recipient {
                    node,
                    epoch: acks.from,
                },
                cargo,
            );
            self.on_flow_acks(now, node, acks.from, &acks.flows);
            if self.barriers.is_active() {
                self.advance_barriers(now, node);
            }
        }
        self.sender.on_session_advanced(&mut self.cx, node);
        self.calls.wake_refused_answers(&mut self.cx, node);
        Ok(())
    }

    /// Handles a member's acknowledgements of this node's flows.
    fn on_flow_acks(&mut self, now: Time, node: NodeId, epoch: Epoch, acks: &[FlowAck]) {
        let Engine {
            cx,
            sender,
            receiver,
            ordering,
            ..
        } = self;
        let mut seen = BTreeSet::new();
        for ack in acks {
            // A correct peer names each flow and registration only once.
            if acks.len() > DEDUP_THRESHOLD && !seen.insert((ack.flow, ack.registration)) {
                continue;
            }
            let Some(acked) = sender.on_flow_ack(cx, node, epoch, ack) else {
                continue;
            };
            if acked.has_advanced {
                ordering.follow_own_safety(cx, sender, receiver, now, ack.flow);
            }
            sender.finish_flow_ack(cx, ack.flow, &acked);
        }
    }

    /// Handles the cargo of frames that a peer has acknowledged.
    pub(super) fn on_frames_acked(&mut self, now: Time, to: Recipient, arrived: Vec<Cargo>) {
        let Engine {
            cx,
            sender,
            receiver,
            ordering,
            ..
        } = self;
        let mut own: Vec<(FlowId, u64)> = Vec::new();
        let mut version = None;
        let mut knows_what_it_missed = false;
        for cargo in arrived {
            match cargo {
                Cargo::Forwarded {
                    key,
                    upto,
                    awaited: true,
                } => receiver.on_forward_acked(cx, now, key, upto),
                // Frames are acknowledged in order, so the last of consecutive batches of a flow covers the others.
                Cargo::Own { flow, upto, .. } => match own.last_mut() {
                    Some(last) if last.0 == flow => last.1 = upto,
                    _ => own.push((flow, upto)),
                },
                Cargo::PassedOver => knows_what_it_missed = true,
                Cargo::Changes(arrived) => version = Some(arrived),
                _ => {}
            }
        }
        ordering.on_own_arrived(cx, sender, receiver, now, to, &own);
        if let Some(version) = version {
            self.on_changes_arrived(to, version);
        }
        if knows_what_it_missed {
            self.forget_absence(to.node);
        }
    }

    /// Handles the quarantined frames of incarnations that have become known.
    pub(super) fn release_known(&mut self, now: Time) {
        let membership = &self.cx.group.membership;
        let knows =
            |incarnation: Origin| membership.knows_incarnation(incarnation.node, incarnation.epoch);
        for (from, quarantined) in self.receiver.admission.quarantined.take_known(knows) {
            let (frames, missed) = quarantined.into_parts();
            for (stream, frame) in frames {
                let (head, body) =
                    decode_data(&frame).expect("the frame was decoded before its quarantine");
                if let Err(what) = self.on_head(now, from, stream, head, body, &frame) {
                    self.cx
                        .link_layer()
                        .disconnect_for_violation(now, from.node, what);
                    break;
                }
            }
            self.receiver.on_skipped(&mut self.cx, now, &missed);
            if self.receiver.admission.quarantined.take_refusal(from.node) {
                self.cx.link_layer().force_resume(now, from.node);
            }
        }
        self.route_notices(now);
    }
}

/// The stream on which a frame belongs; `None` if it is valid on both.
fn stream_of(head: &DataHead) -> Option<StreamName> {
    match head {
        DataHead::Resume { .. }
        | DataHead::Skipped { .. }
        | DataHead::Relay(_)
        | DataHead::Packed(_)
        | DataHead::Trim { .. } => None,
        DataHead::DestSet(set) => Some(StreamName::of_flow(set.key.flow)),
        DataHead::Batch { key, .. } => Some(StreamName::of_flow(key.flow)),
        DataHead::Call { .. }
        | DataHead::Answer { .. }
        | DataHead::Cancel { .. }
        | DataHead::Calls { .. }
        | DataHead::PartialAnswer { .. }
        | DataHead::Copy { .. }
        | DataHead::CopiesDropped { .. }
        | DataHead::PassedOver { .. }
        | DataHead::Barrier { .. }
        | DataHead::BarrierReached { .. }
        | DataHead::Answers(_)
        | DataHead::Watch { .. }
        | DataHead::Finished { .. }
        | DataHead::Rejoin { .. }
        | DataHead::LeftOut { .. }
        | DataHead::Closed(_)
        | DataHead::Changes { .. }
        | DataHead::Blank
        | DataHead::AckRequest { .. }
        | DataHead::GivenUp { .. } => Some(StreamName::Data),
    }
}
