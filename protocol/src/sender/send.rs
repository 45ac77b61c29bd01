//! The send path: numbering batches, queueing them for the members, and reporting the outcome to the program.

use bytes::Bytes;
use rolecast_membership::{Epoch, NodeId, RoleName, Time};

use crate::api::error::MulticastError;
use crate::api::mode::{Mode, Order, SlowMembers};
use crate::api::{Accepted, Delivery, Event, FlowId, LargeEnd, Origin, Seq, Ticket, TicketKind};
use crate::canary::planted;
use crate::context::{Context, Notice};
use crate::flow::dissemination::{self, Audience};
use crate::group::Holder;
use crate::link::session::Recipient;
use crate::link::stream::{Cargo, OutFrame, StreamName};
use crate::sender::refused::Lack;
use crate::sender::{LostMember, Sender};
use crate::wire::batch::{Batch, EncodedBatch, Note};
use crate::wire::{DataHead, Dep};

/// The members to which a batch is sent directly.
struct Targets {
    members: Vec<(NodeId, Epoch)>,
    /// Whether the destination set is sent first to members that do not know it.
    /// It always is with the first batch of a version.
    with_set: bool,
    cargo: Cargo,
}

/// A batch that has been numbered and queued.
pub(crate) struct Sent {
    pub(crate) accepted: Accepted,
    /// Whether it went to some members only, so that the others need digests.
    pub(crate) is_retained: bool,
    /// Whether its delivery waits until it is k-safe.
    pub(crate) awaits_safety: bool,
}

impl Sender {
    /// Checks that the flow's role has enough holders for its messages to become k-safe.
    pub(crate) fn check_holders(&self, id: FlowId) -> Result<(), MulticastError> {
        let flow = self.flows.get(&id).ok_or(MulticastError::UnknownFlow)?;
        let holders = flow.member_count();
        let wanted = usize::from(flow.mode.k_safe);
        if wanted > 1 && holders < wanted {
            Err(MulticastError::TooFewHolders { holders, wanted })
        } else {
            Ok(())
        }
    }

    /// Numbers a batch and queues it in the members' sessions; the flow must be open and have room.
    pub(crate) fn number_and_queue(
        &mut self,
        cx: &mut Context,
        now: Time,
        id: FlowId,
        batch: Batch,
        deps: Vec<Dep>,
    ) -> Sent {
        let key = cx.own_key(id);
        if !id.is_large() && batch.as_note().is_none() {
            cx.links.on_small_traffic(now);
        }
        let flow = self
            .flows
            .get_mut(&id)
            .expect("the caller has checked that the flow is open");
        self.uses += 1;
        flow.used = self.uses;
        flow.owing_since = None;
        let count = batch.count();
        let first = flow.push(count, batch.cost_bytes());
        let last = first + u64::from(count) - 1;
        let is_new_set = !flow.has_sent_to_current_set();
        let stability = flow.advertise_with_batch(now);
        let (version, announcement) = flow.announcement(key);
        let head = DataHead::Batch {
            key,
            version,
            first,
            count,
            stability,
            deps,
            headers: batch.encoded_headers(),
            terms: batch.terms(flow.slow(), now),
        };
        let head = batch.encode_head(&head);
        let (_, body) = batch.parts();
        if cx.group.has_observers() {
            cx.copy_to_observers(&flow.role, key, first, &batch);
        }
        let announces = matches!(batch.as_note(), Some(Note::Large { .. }));
        let encoded = EncodedBatch {
            first,
            last,
            head: &head,
            body,
        };
        let targets = self.originate(cx, now, id, encoded, announces);
        for (node, epoch) in targets.members {
            let to = Recipient { node, epoch };
            cx.send_changes(to);
            if targets.with_set || is_new_set {
                cx.announce(to, key, version, &announcement);
            }
            let frame = OutFrame {
                head: head.clone(),
                body: body.clone(),
                cargo: targets.cargo,
            };
            let stream = StreamName::of_flow(id);
            cx.links.push(cx.me.epoch, to, stream, frame, &mut cx.out);
        }
        let (accepted, awaits_safety) = self.after_queueing(cx, id, first, last, batch);
        Sent {
            accepted,
            is_retained: !targets.with_set,
            awaits_safety,
        }
    }

    /// Keeps a batch for replay and for lagging members, and delivers it to this node if that is a member.
    /// Also returns whether the batch waits until it is k-safe.
    fn after_queueing(
        &mut self,
        cx: &mut Context,
        id: FlowId,
        first: u64,
        last: u64,
        batch: Batch,
    ) -> (Accepted, bool) {
        let key = cx.own_key(id);
        let me = cx.me.id;
        let flow = self
            .flows
            .get_mut(&id)
            .expect("the caller has checked that the flow is open");
        let own = flow.registration_of(me);
        if let Some(registration) = own {
            flow.hold(me, cx.me.epoch, registration, last);
        }
        flow.keep_last(first, &batch, cx.limits.session_bytes_max);
        flow.remember(first, &batch, cx.limits.replay_bytes);
        let accepted = Accepted {
            first: Seq(first),
            last: Seq(last),
            members: flow.addressee_count(),
        };
        let awaits_safety = flow.safety.is_some();
        let refused = flow
            .large
            .as_ref()
            .is_some_and(|large| large.refused_locally);
        if awaits_safety {
            flow.await_safety(key, me, first, last, &batch);
        } else if flow.members().next().is_none() {
            self.settle_flow(cx, id);
        } else if own.is_some() && !refused {
            self.deliver_own(cx, id, first, last, batch);
        }
        (accepted, awaits_safety)
    }

    /// Chooses the members that get a batch directly, and retains the batch for the others, if there are any.
    fn originate(
        &mut self,
        cx: &mut Context,
        now: Time,
        id: FlowId,
        batch: EncodedBatch<'_>,
        announces: bool,
    ) -> Targets {
        let EncodedBatch {
            first,
            last,
            head,
            body,
        } = batch;
        let key = cx.own_key(id);
        let me = cx.me.id;
        let flow = self
            .flows
            .get_mut(&id)
            .expect("the caller has checked that the flow is open");
        let audience = flow.mode.dissemination.origin_audience();
        let others = |&(node, _): &(NodeId, Epoch)| node != me;
        if audience == Audience::All {
            return Targets {
                members: flow.members().filter(others).collect(),
                with_set: true,
                cargo: Cargo::Own {
                    flow: id,
                    upto: last,
                    announces,
                },
            };
        }
        if dissemination::origin_keeps(flow.mode) {
            flow.keep(now, key, first, last, head.clone(), body.clone());
        }
        // Every member gets the chunks of a large payload, so it needs the announcement even if it has given that up.
        let members = if announces {
            flow.members().filter(others).collect()
        } else {
            let set = flow.dest_set(key);
            let chosen = audience.choose(
                &set,
                |member| member.node != me,
                |member| cx.links.is_linked(member.node),
                &mut cx.rng,
            );
            let members = chosen.into_iter().map(|member| (member.node, member.epoch));
            members.collect()
        };

        // A member's receipt of this batch says nothing about earlier batches.
        let cargo = Cargo::Forwarded {
            key,
            upto: last,
            awaited: false,
        };
        Targets {
            members,
            with_set: false,
            cargo,
        }
    }

    /// Asks the other members that have not acknowledged everything to do so without delay.
    pub(crate) fn request_acks(&self, cx: &mut Context, id: FlowId) {
        let Some(flow) = self.flows.get(&id) else {
            return;
        };
        let upto = flow.next() - 1;
        let head = DataHead::AckRequest { flow: id, upto };
        for (holder, member) in flow.members.active() {
            if holder.node != cx.me.id && member.acked < upto {
                let to = Recipient {
                    node: holder.node,
                    epoch: holder.epoch,
                };
                cx.push(to, &head, Bytes::new(), Cargo::Plain);
            }
        }
    }

    pub(crate) fn check_room(
        &mut self,
        cx: &mut Context,
        now: Time,
        id: FlowId,
        bytes: usize,
    ) -> Result<(), MulticastError> {
        if cx.lifecycle.draining {
            return Err(MulticastError::Leaving);
        }
        let max = cx.limits.payload_bytes_max;
        let batch_bytes_max = cx.limits.batch_bytes_max();
        let flow = self.flows.get_mut(&id).ok_or(MulticastError::UnknownFlow)?;
        if bytes > batch_bytes_max {
            return Err(MulticastError::TooLarge { bytes, max });
        }
        flow.next_batch_bytes = bytes;
        if self.has_room(cx, id) || self.let_blockers_lag(cx, id) {
            let flow = self
                .flows
                .get_mut(&id)
                .expect("the flow was looked up above, and nothing has closed it");
            flow.stop_eviction_timer();
            return Ok(());
        }
        self.on_window_full(now, id);
        Err(MulticastError::Full)
    }

    /// Whether a flow has room for another batch.
    /// If not, the flow emits `Event::Writable` when it has room again.
    pub(crate) fn has_room(&mut self, cx: &mut Context, id: FlowId) -> bool {
        let Some(flow) = self.flows.get_mut(&id) else {
            return false;
        };
        if planted!(WindowIgnored) {
            return true;
        }
        let max = cx.limits.session_bytes_max;
        // This runs for every batch, so one lookup of each member serves both the window and the sessions.
        let mut window = cx.window_bytes;
        let mut full = Vec::new();
        let mut has_members = false;
        for (node, _) in flow.members() {
            has_members = true;
            let Some(peer) = cx.links.get(node) else {
                continue;
            };
            window = window.min(peer.window_bytes.unwrap_or(usize::MAX));
            if (peer.session.as_ref()).is_some_and(|session| session.bytes_max() > max) {
                full.push(node);
            }
        }
        let stream = StreamName::of_flow(id);
        let is_within_window = flow.has_room(window);
        if is_within_window {
            flow.excused_bytes.clear();
        }
        let lack = if (has_members || !flow.has_only_stuck_holders())
            && (is_within_window || flow.may_run_ahead(cx, window))
        {
            let used = flow.used;
            let mut full = full.into_iter();
            match full.find(|&node| !self.session_has_room(cx, node, stream)) {
                Some(node) => Lack::Session { node, stream, used },
                None => return true,
            }
        } else if flow.has_excuse(cx) {
            Lack::Other
        } else {
            Lack::Window
        };
        self.refused.insert(id, lack);
        false
    }

    /// How many bytes of a flow may be in flight: the smallest window among its members and this node.
    pub(super) fn window_of(&self, cx: &Context, id: FlowId) -> usize {
        let members = self.flows.get(&id).into_iter();
        let members = members.flat_map(|flow| flow.members());
        let windows = members.filter_map(|(node, _)| cx.links.get(node)?.window_bytes);
        let window = windows.chain([cx.window_bytes]).min();
        window.expect("the windows include this node's own")
    }

    /// The member that blocks a flow: the one with the fullest session if that exceeds the limit, otherwise the one with the lowest acknowledgement.
    pub(crate) fn slowest_member(&self, cx: &Context, id: FlowId) -> Option<NodeId> {
        let flow = self.flows.get(&id)?;
        let max = cx.limits.session_bytes_max;
        let waiting = flow.members().map(|(node, _)| {
            let session = cx.links.get(node).and_then(|peer| peer.session.as_ref());
            let bytes =
                session.map_or(0, |session| session.stream(StreamName::of_flow(id)).bytes());
            (bytes, node)
        });
        let fullest = waiting.max().filter(|&(bytes, _)| bytes > max);
        fullest.map(|(_, node)| node).or_else(|| flow.slowest())
    }

    /// Whether a session's stream has room for another batch, after dropping expendable frames if necessary.
    pub(super) fn session_has_room(
        &self,
        cx: &mut Context,
        node: NodeId,
        stream: StreamName,
    ) -> bool {
        let max = cx.limits.session_bytes_max;
        let now = cx.links.now;
        let session = cx.links.get(node).and_then(|peer| peer.session.as_ref());
        if session.is_none_or(|session| session.stream(stream).bytes() <= max) {
            return true;
        }
        if session.is_some_and(|session| session.stream(stream).was_searched_lately(now)) {
            return false;
        }
        self.bound_session(cx, node, max);
        let peer = cx.links.get_mut(node);
        peer.and_then(|peer| peer.session.as_mut())
            .is_none_or(|session| session.stream_mut(stream).after_search(now, max))
    }

    pub(crate) fn deliver_own(
        &mut self,
        cx: &mut Context,
        id: FlowId,
        first: u64,
        last: u64,
        batch: Batch,
    ) {
        let Some(inbox) = self.flows[&id].outlet(cx) else {
            return;
        };
        let me = cx.me.id;
        let flow = self
            .flows
            .get_mut(&id)
            .expect("the flow was looked up above, and nothing has closed it");
        let is_causal = flow.mode.order == Order::Causal;
        flow.delivered_own = last;
        if let (Some(&Note::End { .. }), Some(large)) = (batch.as_note(), &mut flow.large) {
            large.ended_locally = true;
        }
        if let Some((start, replayed)) = flow.mark_first_delivery(me).filter(|_| !id.is_large()) {
            cx.report_start(&inbox, cx.own_key(id), start, replayed);
        }
        let ticket = Ticket {
            kind: TicketKind::Own {
                flow: id,
                upto: last,
            },
        };
        let origin = Origin {
            node: cx.me.id,
            epoch: cx.me.epoch,
        };
        let delivery = match batch.as_note() {
            Some(&Note::Large { flow, length }) => Delivery::Large {
                origin,
                flow: id,
                seq: Seq(first),
                large: flow,
                length,
                headers: batch.headers_of(0),
                is_causal,
                ticket,
            },
            Some(&Note::End { complete }) => Delivery::LargeEnd {
                origin,
                flow: id,
                end: if complete {
                    LargeEnd::Complete
                } else {
                    LargeEnd::CutShort
                },
            },
            None if id.is_large() => Delivery::Chunk {
                origin,
                flow: id,
                chunk: batch.into_chunk(),
                ticket,
            },
            None => Delivery::Messages {
                origin,
                flow: id,
                first: Seq(first),
                batch,
                is_causal,
                ticket,
            },
        };
        cx.deliver_to(&inbox, delivery);
    }

    /// The program has taken messages that this node sent to itself.
    pub(crate) fn on_own_taken(&mut self, cx: &mut Context, id: FlowId, upto: u64) {
        let node = cx.me.id;
        let epoch = cx.me.epoch;
        let Some(flow) = self.flows.get_mut(&id) else {
            return;
        };
        let upto = flow.on_taken_locally(node, flow.extend_ack_to_end(upto));
        if let Some(registration) = flow.any_registration_of(node)
            && flow.acknowledge(node, epoch, registration, upto)
        {
            self.settle_flow(cx, id);
        }
        let flow = self.flows.get(&id);
        if let Some(evicted) = flow.and_then(|flow| flow.evicted_upto(node))
            && upto >= evicted
            && !id.is_large()
        {
            self.readmit_own(cx, id);
        }
    }

    /// Updates a flow's destination set to the current holders of its role.
    pub(super) fn refresh_flow(&mut self, cx: &mut Context, id: FlowId) {
        if planted!(DestSetStale) && self.flows[&id].next() > 1 {
            return;
        }
        let mut holders = cx.group.receivers_of(&self.flows[&id].role);
        let flow = self
            .flows
            .get_mut(&id)
            .expect("the flow was looked up above, and nothing has closed it");
        if flow.large.is_some() {
            // Holders that joined after the payload's announcement do not know of it.
            holders.retain(|holder| {
                let addressed = flow.has_member(holder.node, holder.epoch, holder.registration);
                addressed || flow.is_evicted(holder)
            });
        }
        self.set_holders(cx, id, &holders);
    }

    /// Makes these holders a flow's destination set.
    pub(super) fn set_holders(&mut self, cx: &mut Context, id: FlowId, holders: &[Holder]) {
        self.closing.on_addressed(id, holders);
        let flow = self
            .flows
            .get_mut(&id)
            .expect("the caller has checked that the flow is open");
        let mut lost = flow.set_holders(holders);
        lost.retain(|lost| {
            let alive = cx.group.membership.member(lost.node);
            let alive = alive.map(|member| member.record.identity.epoch);
            !flow.await_final_ack(cx.links.now, lost, alive)
        });
        report_lost(cx, id, lost);
        self.replay_to_newcomers(cx, id);
        self.announce_undelivered(cx, id);
        self.settle_flow(cx, id);
    }

    /// Restarts every flow in this node's current incarnation.
    pub(crate) fn renew_flows(&mut self, cx: &mut Context) {
        self.forget_closed();
        for id in self.flows.keys().collect::<Vec<_>>() {
            let me = cx.me.id;
            let epoch = cx.me.epoch;
            let flow = self
                .flows
                .get_mut(&id)
                .expect("the id was just listed from this table");
            let former = flow.epoch();
            let lost = flow.renew(me, epoch);
            let unstable = flow.abandon();
            if let Some((first, upto)) = unstable {
                let first = Seq(first);
                let upto = Seq(upto);
                cx.event(Event::Unstable {
                    flow: id,
                    first,
                    upto,
                });
            }
            report_lost(cx, id, lost);
            if id.is_large() {
                self.abandon_large(cx, id, former);
                continue;
            }
            self.announce_undelivered(cx, id);
            self.settle_flow(cx, id);
        }
    }

    /// Tells members of their undelivered ranges from earlier incarnations of this node, without waiting for the next message.
    fn announce_undelivered(&mut self, cx: &mut Context, id: FlowId) {
        let key = cx.own_key(id);
        let flow = self
            .flows
            .get_mut(&id)
            .expect("the caller has checked that the flow is open");
        let members_with_undelivered = flow.members_with_undelivered();
        if members_with_undelivered.is_empty() {
            return;
        }
        let (version, announcement) = flow.announcement(key);
        // This node has no session with itself; its `Gap::DeclaredDown` covers the messages that it had not taken.
        let own = cx.me.id;
        for (node, epoch) in members_with_undelivered
            .into_iter()
            .filter(|(node, _)| *node != own)
        {
            cx.announce(Recipient { node, epoch }, key, version, &announcement);
        }
    }

    /// Handles the final acknowledgement of a member that dropped the role.
    pub(crate) fn on_final_ack(&mut self, cx: &mut Context, id: FlowId, holder: Holder) {
        let flow = self.flows.get_mut(&id);
        if let Some(lost) = flow.and_then(|flow| flow.on_final_ack(holder)) {
            report_lost(cx, id, vec![lost]);
            self.settle_flow(cx, id);
        }
    }

    /// Stops waiting for overdue final acknowledgements, and reports the unacknowledged messages as lost.
    pub(crate) fn end_leaving(&mut self, cx: &mut Context, now: Time) {
        for id in self.flows.keys().collect::<Vec<_>>() {
            self.end_leaving_of(cx, id, Some(now));
        }
    }

    /// Like `end_leaving`, for one flow; if `now` is `None`, every awaited acknowledgement counts as overdue.
    pub(super) fn end_leaving_of(&mut self, cx: &mut Context, id: FlowId, now: Option<Time>) {
        let flow = self.flows.get_mut(&id);
        let lost = flow.map_or_else(Vec::new, |flow| flow.end_leaving(now));
        if !lost.is_empty() {
            report_lost(cx, id, lost);
            self.settle_flow(cx, id);
        }
    }

    pub(crate) fn settle_flow(&mut self, cx: &mut Context, id: FlowId) {
        if id.is_large() {
            self.settle_large(cx, id);
            return;
        }
        let Some(flow) = self.flows.get_mut(&id) else {
            return;
        };
        if let Some(upto) = flow.settle() {
            self.closing.on_progress(flow);
            cx.event(Event::Settled {
                flow: id,
                upto: Seq(upto),
            });
        }
        self.overtake_stuck(cx, id, id);
        self.report_stable(cx, id);
        self.wake_refused_flow(cx, id);
    }

    /// Emits `Event::Stable` if the position up to which enough members hold the flow has advanced.
    pub(crate) fn report_stable(&mut self, cx: &mut Context, id: FlowId) {
        let flow = self.flows.get_mut(&id).filter(|_| !id.is_large());
        if let Some(upto) = flow.and_then(|flow| flow.take_stable()) {
            let upto = Seq(upto);
            cx.event(Event::Stable { flow: id, upto });
        }
    }

    /// Updates the destination sets of all flows to a role, or to the roles that a pattern matches, whatever their scope.
    pub(crate) fn refresh_flows_to(&mut self, cx: &mut Context, role: &RoleName) {
        let prefix = role.prefix();
        let first = prefix.and_then(|prefix| RoleName::new(prefix).ok());
        let first = first.unwrap_or_else(|| role.clone());
        let flows = self
            .by_role
            .range((first, Mode::FIRST, SlowMembers::WaitUnlessStuck)..);
        // Scoped roles sort directly after their base role.
        let flows = flows.take_while(|((to, ..), _)| to.is_within(role) || role.matches(to));
        let flows: Vec<FlowId> = flows.map(|(_, &flow)| flow).collect();
        for flow in flows {
            self.refresh_flow(cx, flow);
            self.refresh_larges_of(cx, flow);
        }
    }

    /// Drops the batches that may be dropped from a session that queues more than `bytes_max`.
    pub(crate) fn bound_session(&self, cx: &mut Context, node: NodeId, bytes_max: usize) {
        let session = cx
            .links
            .get_mut(node)
            .and_then(|peer| peer.session.as_mut());
        let Some(session) = session.filter(|session| session.bytes_max() > bytes_max) else {
            return;
        };
        let flows = &self.flows;
        let acknowledged = |flow| {
            // No member needs any part of a flow that has ended.
            flows
                .get(&flow)
                .map_or(u64::MAX, |flow| flow.acknowledged_by(node))
        };
        for frame in session.bound(bytes_max, acknowledged) {
            cx.notify(Notice::Dropped(frame));
        }
    }
}

fn report_lost(cx: &mut Context, flow: FlowId, lost: Vec<LostMember>) {
    for LostMember { node, after, upto } in lost {
        cx.event(Event::Lost {
            flow,
            node,
            after: Seq(after),
            upto: Seq(upto),
        });
    }
}
