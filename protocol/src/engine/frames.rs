//! What peers send: each frame is decoded here and handed to the part that it concerns.
//!
//! A multicast goes through `on_frame`, `on_data`, `on_numbered`, `on_head` and `on_batch`; its acknowledgement through `on_control` and `on_acks`.

use crate::api::CallId;
use crate::api::FlowId;
use crate::api::LinkId;
use crate::api::Origin;
use crate::api::ReplyTo;
use crate::api::StreamKind;
use crate::canary::planted;
use crate::engine::Engine;
use crate::link::route::Carrier;
use crate::link::routing::Routed;
use crate::link::stream::Cargo;
use crate::link::stream::StreamName;
use crate::receiver::receive::Acceptance;
use crate::receiver::receive::BatchNumbers;
use crate::receiver::receive::WINDOW_EXCEEDED;
use crate::repair::digest::DEDUP_THRESHOLD;
use crate::repair::fetch::on_gone;
use crate::repair::missing::on_given_up;
use crate::repair::origin::answer_as_origin;
use crate::repair::origin::is_beyond_what_was_sent;
use crate::repair::origin::send_current_set;
use crate::sender::progress::Holder;
use crate::wire::Acks;
use crate::wire::Control;
use crate::wire::DataHead;
use crate::wire::Dep;
use crate::wire::FlowAck;
use crate::wire::SEQ_MAX;
use crate::wire::decode_control;
use crate::wire::decode_data;
use crate::wire::digest::FlowDigest;
use crate::wire::digest::Span;
use crate::wire::digest::WEIGHT_MAX;
use bytes::Bytes;
use rolecast_membership::Epoch;
use rolecast_membership::Input as MembershipInput;
use rolecast_membership::NodeId;
use rolecast_membership::Time;
use std::collections::BTreeSet;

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
        let from = (node, Carrier::Link(link));
        if let Err(what) = self.dispatch(now, from, stream_kind, frame) {
            self.cx
                .link_layer()
                .close_for_violation(now, (node, link), what);
        }
    }

    /// Handles a frame that has come over a route.
    fn on_routed(&mut self, now: Time, routed: &Routed, frame: &Bytes) {
        let from = (routed.source, routed.carrier);
        if let Err(what) = self.dispatch(now, from, routed.stream_kind, frame) {
            self.cx
                .link_layer()
                .close_route_for_violation(now, routed.source, what);
        }
    }

    /// An error says how the peer has broken the protocol.
    fn dispatch(
        &mut self,
        now: Time,
        from: (NodeId, Carrier),
        stream_kind: StreamKind,
        frame: &Bytes,
    ) -> Result<(), &'static str> {
        match stream_kind {
            StreamKind::Control => self.on_control(now, from, frame),
            StreamKind::Data | StreamKind::Bulk => self.on_data(now, from, stream_kind, frame),
        }
    }

    fn on_control(
        &mut self,
        now: Time,
        (node, carrier): (NodeId, Carrier),
        frame: &Bytes,
    ) -> Result<(), &'static str> {
        let control = decode_control(frame).ok_or("a malformed control frame")?;
        if let Control::Idle { from, to } = control {
            let owes_acks = self.receiver.acks.is_pending(node);
            self.cx
                .link_layer()
                .on_asked_to_close(now, (node, carrier), (from, to), owes_acks);
            return Ok(());
        }
        self.cx.links.on_heard(node);
        match control {
            Control::Hello(hello) => {
                if self
                    .cx
                    .link_layer()
                    .on_hello(now, (node, carrier), &hello)?
                {
                    self.route_notices(now);
                    self.calls.wake_refused_answers(&mut self.cx, node);
                    self.sender.wake_refused_flows(&mut self.cx);
                }
            }
            Control::Acks(acks) => self.on_acks(now, node, &acks)?,
            Control::Membership(bytes) => {
                let bytes = frame.slice_ref(bytes);
                self.cx
                    .group
                    .membership
                    .handle(now, MembershipInput::Frame { from: node, bytes });
            }
            Control::Digest(digests) => self.on_digest(now, node, &digests)?,
            Control::Pull(pull) => self.repair.on_pull(
                &mut self.cx,
                &mut self.sender,
                &mut self.receiver,
                now,
                node,
                &pull,
            )?,
            Control::Gone(pull) => on_gone(
                &mut self.cx,
                &self.sender,
                &mut self.receiver,
                &mut self.ordering,
                now,
                node,
                &pull,
            ),
            Control::Stopping { epoch } => {
                let peer = self.cx.links.get_mut(node).expect("a frame came from it");
                peer.stopping = Some(epoch);
            }
            Control::Idle { .. } | Control::Later => {}
        }
        Ok(())
    }

    fn on_data(
        &mut self,
        now: Time,
        (node, carrier): (NodeId, Carrier),
        stream_kind: StreamKind,
        frame: &Bytes,
    ) -> Result<(), &'static str> {
        let stream = StreamName::of(stream_kind).expect("control is handled elsewhere");
        let (head, body) = decode_data(frame).ok_or("a malformed data frame")?;
        match head {
            DataHead::Resume {
                from,
                to,
                first,
                generation,
            } => {
                let resumed = (from, to, first, generation);
                self.cx
                    .link_layer()
                    .on_resume((node, stream, carrier), resumed)
            }
            DataHead::Relay(head) => {
                // The variant tag has several encodings, so nesting has to be checked after decoding too.
                if matches!(carrier, Carrier::Route(..)) {
                    return Err("a relayed frame within a relayed frame");
                }
                if let Some(routed) =
                    self.cx
                        .link_layer()
                        .on_relay(now, (node, stream_kind), head, &body)?
                {
                    self.route_notices(now);
                    self.on_routed(now, &routed, &body);
                }
                Ok(())
            }
            head => self.on_numbered(now, (node, stream, carrier), (head, body), frame),
        }
    }

    /// Handles a numbered frame of a session, unless it is a duplicate.
    fn on_numbered(
        &mut self,
        now: Time,
        (node, stream, carrier): (NodeId, StreamName, Carrier),
        (head, body): (DataHead, Bytes),
        frame: &Bytes,
    ) -> Result<(), &'static str> {
        let from = (node, stream, carrier);
        let Some(admitted) = self.cx.links.admit(now, from, &head, frame.len())? else {
            return Ok(());
        };
        self.receiver.acks.schedule(now, node);
        let handled = self.on_head(now, (admitted.from, stream), head, body, frame);
        if handled == Err(WINDOW_EXCEEDED)
            && let Some(session) = self.cx.links.session(node, admitted.from.epoch)
        {
            // The sender retransmits the frame over the next link, when there may be room.
            session.stream_mut(stream).on_refused(admitted.count);
        }
        handled?;
        self.route_notices(now);
        if admitted.ack_now {
            self.receiver.send_acks_to(&mut self.cx, node);
        }
        Ok(())
    }

    fn on_head(
        &mut self,
        now: Time,
        (from, stream): (Origin, StreamName),
        head: DataHead,
        body: Bytes,
        frame: &Bytes,
    ) -> Result<(), &'static str> {
        if stream_of(&head).is_some_and(|right| right != stream) {
            return Err("a frame on the wrong stream");
        }
        match head {
            DataHead::Resume { .. } | DataHead::Relay(_) | DataHead::Later => {}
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
            DataHead::Batch {
                key, first, count, ..
            } if self.receiver.quarantines(
                &self.cx,
                (from, stream),
                (key, last_of(first, count)),
                frame,
            ) => {}
            DataHead::GivenUp { key, upto, .. }
                if self
                    .receiver
                    .quarantines(&self.cx, (from, stream), (key, upto), frame) => {}
            DataHead::Batch {
                key,
                version,
                first,
                count,
                stability,
                deps,
            } => {
                let numbers = BatchNumbers {
                    key,
                    version,
                    first,
                    count,
                    stability,
                };
                let head = frame.slice(..frame.len() - body.len());
                self.on_batch(now, from.node, (numbers, &deps), &head, &body)?;
            }
            DataHead::Skipped { flows, .. } => {
                self.receiver.quarantines_skipped(from, &flows);
                self.receiver.on_skipped(&mut self.cx, now, &flows);
            }
            DataHead::Call { .. } if self.cx.has_too_many_unacked_answers(from.node) => {
                return Err("it calls and does not acknowledge the answers");
            }
            DataHead::Call {
                call,
                role,
                wants_reply,
            } => {
                self.cx.links.on_small_traffic(now);
                self.calls
                    .on_call(&mut self.cx, from, CallId(call), &role, wants_reply, body);
            }
            DataHead::Answer { call, answer } => {
                self.cx.links.on_small_traffic(now);
                self.calls
                    .on_answer(&mut self.cx, from, CallId(call), answer, body);
            }
            DataHead::Cancel { call } => self.calls.on_cancel(
                &mut self.cx,
                ReplyTo {
                    origin: from,
                    call: CallId(call),
                },
            ),
            head => self.on_flow_control(now, from, head)?,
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
        match head {
            DataHead::Finished {
                flow,
                registration,
                refused,
            } => self
                .sender
                .on_finished(&mut self.cx, from, flow, registration, refused),
            DataHead::Rejoin {
                flow,
                registration,
                upto,
            } => {
                self.sender
                    .on_rejoin(&mut self.cx, from, (flow, registration), upto);
            }
            DataHead::LeftOut {
                flow,
                registration,
                upto,
            } => {
                self.receiver
                    .on_left_out(&mut self.cx, now, from, (flow, registration), upto)?;
            }
            DataHead::GivenUp { key, first, upto } => {
                let last = upto.min(SEQ_MAX);
                let first = first.min(last);
                on_given_up(
                    &mut self.cx,
                    &mut self.sender,
                    &mut self.receiver,
                    &mut self.ordering,
                    now,
                    from.node,
                    key,
                    Span { first, last },
                );
            }
            // `on_head` handles all other frames.
            _ => {}
        }
        Ok(())
    }

    /// The way of a received batch: it is checked, retained or forwarded for other members, and delivered when its turn has come.
    pub(crate) fn on_batch(
        &mut self,
        now: Time,
        from: NodeId,
        (numbers, deps): (BatchNumbers, &[Dep]),
        head: &Bytes,
        body: &Bytes,
    ) -> Result<(), &'static str> {
        let (key, last) = (numbers.key, numbers.check()?);
        self.repair.on_stability(
            &self.cx,
            &mut self.sender,
            &mut self.receiver,
            key,
            numbers.version,
            numbers.stability,
        );
        match self
            .receiver
            .accept_batch(&mut self.cx, now, from, (&numbers, last), deps, body)?
        {
            Acceptance::Ignored => {}
            Acceptance::LacksSet => {
                self.repair
                    .ask_for_set(&mut self.cx, &self.receiver, now, from, key, last);
            }
            Acceptance::First => {
                self.repair.disseminate(
                    &mut self.cx,
                    &mut self.sender,
                    &mut self.receiver,
                    now,
                    from,
                    &numbers,
                    (head, body),
                );
                self.route_notices(now);
                if planted!(OrderIgnored) {
                    let flow = self.receiver.flows.get_mut(&key);
                    flow.and_then(|flow| flow.give_up(now, u64::MAX));
                }
                self.receiver.deliver_ready(&mut self.cx, now, key);
                self.ordering.follow_safety(
                    &mut self.cx,
                    &mut self.sender,
                    &mut self.receiver,
                    now,
                    key,
                );
            }
        }
        Ok(())
    }

    fn on_acks(&mut self, now: Time, node: NodeId, acks: &Acks) -> Result<(), &'static str> {
        if let Some(cargo) = self.cx.link_layer().on_session_acks(node, acks)? {
            self.on_frames_acked(now, (node, acks.from), cargo);
            self.on_flow_acks(now, node, acks.from, &acks.flows);
        }
        self.sender.wake_refused_flows(&mut self.cx);
        self.calls.wake_refused_answers(&mut self.cx, node);
        Ok(())
    }

    /// Handles a member's acknowledgements of this node's flows.
    fn on_flow_acks(&mut self, now: Time, node: NodeId, epoch: Epoch, acks: &[FlowAck]) {
        let mut seen = BTreeSet::new();
        for ack in acks {
            // A correct peer names each flow and registration only once.
            if acks.len() > DEDUP_THRESHOLD && !seen.insert((ack.flow, ack.registration)) {
                continue;
            }
            let Some(flow) = self.sender.flows.get_mut(&ack.flow) else {
                continue;
            };
            let has_all = flow.hold((node, epoch, ack.registration), ack.held());
            if flow.acknowledge(node, epoch, ack.registration, ack.upto) {
                flow.on_held_by_other(node, ack.upto);
                self.sender.settle_flow(&mut self.cx, ack.flow);
                self.ordering.follow_own_safety(
                    &mut self.cx,
                    &mut self.sender,
                    &mut self.receiver,
                    now,
                    ack.flow,
                );
            }
            if ack.is_final() {
                let registration = ack.registration;
                let holder = Holder {
                    node,
                    epoch,
                    registration,
                };
                self.sender.on_final_ack(&mut self.cx, ack.flow, holder);
            }
            if has_all {
                self.sender.send_final_watermark(&mut self.cx, ack.flow);
            }
        }
    }

    /// Handles the cargo of frames that a peer has acknowledged.
    pub(super) fn on_frames_acked(&mut self, now: Time, to: (NodeId, Epoch), arrived: Vec<Cargo>) {
        let mut own: Vec<(FlowId, u64)> = Vec::new();
        for cargo in arrived {
            match cargo {
                Cargo::Forwarded {
                    key,
                    upto,
                    awaited: true,
                } => self.receiver.on_relayed(&mut self.cx, now, key, upto),
                // Frames are acknowledged in order, so the last of consecutive batches of a flow covers the others.
                Cargo::Own { flow, upto, .. } => match own.last_mut() {
                    Some(last) if last.0 == flow => last.1 = upto,
                    _ => own.push((flow, upto)),
                },
                _ => {}
            }
        }
        self.ordering.on_own_arrived(
            &mut self.cx,
            &mut self.sender,
            &mut self.receiver,
            now,
            to,
            &own,
        );
    }

    /// Handles a peer's digests.
    pub(crate) fn on_digest(
        &mut self,
        now: Time,
        node: NodeId,
        digests: &[FlowDigest],
    ) -> Result<(), &'static str> {
        // Ignore an incarnation that has ended: other members may already have given up the messages that it claims to hold.
        let epoch = self.cx.links.incarnation_of_link(node);
        let Some(epoch) = epoch.filter(|&epoch| !self.cx.is_over(node, epoch)) else {
            return Ok(());
        };
        self.repair.digests.expire(now);
        let mut answers = Vec::new();
        let mut weight = 0;
        let mut seen = BTreeSet::new();
        for digest in digests {
            if digest.is_impossible() {
                return Err("a digest of impossible messages");
            }
            // A correct peer names each flow only once.
            if digests.len() > DEDUP_THRESHOLD && !seen.insert(digest.key) {
                continue;
            }
            let answer;
            if digest.key.origin == self.cx.me.id {
                if is_beyond_what_was_sent(&self.cx, &self.sender, digest) {
                    return Err("a digest of more than was sent");
                }
                self.ordering.on_own_claim(
                    &mut self.cx,
                    &mut self.sender,
                    &mut self.receiver,
                    now,
                    (node, epoch),
                    digest,
                );
                send_current_set(&mut self.cx, &mut self.sender, (node, epoch), digest);
                answer = answer_as_origin(&self.cx, &self.sender, digest);
            } else {
                answer = self.repair.compare_digest(
                    &mut self.cx,
                    &mut self.sender,
                    &mut self.receiver,
                    &mut self.ordering,
                    now,
                    (node, epoch),
                    digest,
                );
                self.ordering.follow_safety(
                    &mut self.cx,
                    &mut self.sender,
                    &mut self.receiver,
                    now,
                    digest.key,
                );
            }
            weight += answer.as_ref().map_or(0, FlowDigest::weight);
            // The peer repeats a digest that gets no answer here.
            answers.extend(answer.filter(|_| weight <= WEIGHT_MAX));
        }
        if !answers.is_empty() {
            self.cx.send_control_to(node, &Control::Digest(answers));
        }
        Ok(())
    }

    /// Handles the quarantined frames of incarnations that have become known.
    pub(super) fn release_known(&mut self, now: Time) {
        let membership = &self.cx.group.membership;
        let knows =
            |incarnation: Origin| membership.knows_incarnation(incarnation.node, incarnation.epoch);
        for (from, said) in self.receiver.admission.quarantined.take_known(knows) {
            let (frames, missed) = said.into_parts();
            for (stream, frame) in frames {
                let (head, body) = decode_data(&frame).expect("it was read before");
                if let Err(what) = self.on_head(now, (from, stream), head, body, &frame) {
                    self.cx
                        .link_layer()
                        .disconnect_for_violation(now, from.node, what);
                    break;
                }
            }
            self.receiver.on_skipped(&mut self.cx, now, &missed);
        }
        self.route_notices(now);
    }
}

/// The number of a batch's last message. It saturates, because the batch is not validated yet.
fn last_of(first: u64, count: u32) -> u64 {
    first.saturating_add(count.into()).saturating_sub(1)
}

/// The stream on which a frame belongs; `None` if it is valid on both.
fn stream_of(head: &DataHead) -> Option<StreamName> {
    match head {
        DataHead::Resume { .. }
        | DataHead::Skipped { .. }
        | DataHead::Relay(_)
        | DataHead::Later => None,
        DataHead::DestSet(set) => Some(StreamName::of_flow(set.key.flow)),
        DataHead::Batch { key, .. } => Some(StreamName::of_flow(key.flow)),
        DataHead::Call { .. }
        | DataHead::Answer { .. }
        | DataHead::Cancel { .. }
        | DataHead::Finished { .. }
        | DataHead::Rejoin { .. }
        | DataHead::LeftOut { .. }
        | DataHead::GivenUp { .. } => Some(StreamName::Data),
    }
}
