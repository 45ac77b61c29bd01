//! The send path: numbering batches, queueing them for the members, and reporting the outcome to the program.

use std::collections::BTreeMap;

use bytes::Bytes;
use rolecast_membership::{Epoch, NodeId, Time};

use crate::api::commands::Accepted;
use crate::api::error::MulticastError;
use crate::api::{CallId, Delivery, Event, FlowId, LargeEnd, Origin, Seq, Ticket, TicketKind};
use crate::canary::planted;
use crate::engine::Engine;
use crate::link::stream::{Cargo, OutFrame, StreamName};
use crate::receiver::FlowIn;
use crate::repair::spread::{self, Audience};
use crate::sender::{FlowOut, Holder, LostMember, Sender};
use crate::wire::batch::{Batch, Note};
use crate::wire::{DataHead, FlowKey};

/// The members to which a batch is sent directly.
struct Targets {
    members: Vec<(NodeId, Epoch)>,
    /// Whether the destination set is sent first to members that do not know it.
    /// It always is with the first batch of a version.
    with_set: bool,
    cargo: Cargo,
}

impl Sender {
    /// Checks that the flow's role has enough holders for its messages to become k-safe.
    fn check_holders(&self, id: FlowId) -> Result<(), MulticastError> {
        let flow = self.flows.get(&id).ok_or(MulticastError::UnknownFlow)?;
        let (holders, wanted) = (flow.member_count(), usize::from(flow.mode.k_safe));
        match wanted > 1 && holders < wanted {
            true => Err(MulticastError::TooFewHolders { holders, wanted }),
            false => Ok(()),
        }
    }
}

impl Engine {
    pub(crate) fn own_key(&self, flow: FlowId) -> FlowKey {
        FlowKey {
            origin: self.me.id,
            epoch: self.me.epoch,
            flow,
        }
    }

    /// Checks that the flow can take a batch, then numbers it and queues it in the members' sessions.
    pub(crate) fn send_batch(
        &mut self,
        now: Time,
        id: FlowId,
        batch: Batch,
    ) -> Result<Accepted, MulticastError> {
        self.check_room(now, id, batch.len_bytes())?;
        self.sender.check_holders(id)?;
        Ok(self.spread(now, id, batch))
    }

    /// Numbers a batch and queues it in the members' sessions; the flow must be open and have room.
    pub(crate) fn spread(&mut self, now: Time, id: FlowId, batch: Batch) -> Accepted {
        let key = self.own_key(id);
        if !id.is_large() && batch.noted().is_none() {
            self.links.on_small(now);
        }
        let deps = self.depend_on_given(id);
        let flow = self.sender.flows.get_mut(&id).expect("it was just found");
        let count = batch.count();
        let first = flow.push(count, batch.cost_bytes());
        let last = first + u64::from(count) - 1;
        let is_new_set = !flow.has_told_members();
        let stability = flow.tell_with_batch(now);
        let (version, announcement) = flow.announcement(key);
        let head = crate::wire::encode_head(&DataHead::Batch {
            key,
            version,
            first,
            count,
            stability,
            deps,
        });
        let (prefix, body) = batch.parts();
        let head: Bytes = match prefix.is_empty() {
            true => head,
            false => [&head[..], &prefix[..]].concat().into(),
        };
        let announces = matches!(batch.noted(), Some(Note::Large { .. }));
        let targets = self.originate(now, id, (first, last), (&head, body), announces);
        for member in targets.members {
            if targets.with_set || is_new_set {
                self.announce(member, key, version, &announcement);
            }
            let frame = OutFrame {
                head: head.clone(),
                body: body.clone(),
                cargo: targets.cargo,
            };
            let to = (member.0, member.1, StreamName::of_flow(id));
            self.links.push(self.me.epoch, to, frame, &mut self.out);
        }
        let flow = &self.sender.flows[&id];
        let (members, is_own) = (
            flow.member_count(),
            flow.registration_of(self.me.id).is_some(),
        );
        let flow = self.sender.flows.get_mut(&id).expect("it was just found");
        if let Some(registration) = flow.registration_of(self.me.id) {
            flow.hold((self.me.id, self.me.epoch, registration), last);
        }
        flow.keep_last(first, &batch, self.limits.session_bytes_max);
        flow.remember(first, &batch, self.limits.replay_bytes);
        let meant = flow.meant_count();
        let waits = self.await_safety(now, id, (first, last), &batch);
        let large = self
            .sender
            .flows
            .get(&id)
            .and_then(|flow| flow.large.as_ref());
        let refused = large.is_some_and(|large| large.refused_here);
        if members == 0 {
            self.settle_flow(id);
        } else if !waits && !refused && is_own {
            self.deliver_own(id, first, last, batch);
        }
        Accepted {
            first: Seq(first),
            last: Seq(last),
            members: meant,
        }
    }

    /// Chooses the members that get a batch directly, and retains the batch for the others, if there are any.
    fn originate(
        &mut self,
        now: Time,
        id: FlowId,
        (first, last): (u64, u64),
        (head, body): (&Bytes, &Bytes),
        announces: bool,
    ) -> Targets {
        let (key, me) = (self.own_key(id), self.me.id);
        let flow = self.sender.flows.get_mut(&id).expect("it was just found");
        let audience = spread::of(flow.mode).on_origination();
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
        if spread::origin_keeps(flow.mode) && !planted!(OriginKeepsNothing) {
            flow.keep(now, key, (first, last), (head.clone(), body.clone()));
        }
        let set = flow.dest_set(key);
        let chosen = audience.choose(
            &set,
            |member| member.node != me,
            |member| self.links.is_linked(member.node),
            &mut self.rng,
        );
        let members = chosen.into_iter().map(|member| (member.node, member.epoch));
        let members = members.collect();
        self.digest_later(key);
        // A member's receipt of this batch says nothing about earlier batches.
        let cargo = Cargo::Relay {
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

    /// Holds back a batch until it is safe, if the flow is k-safe; returns whether it is held back.
    fn await_safety(
        &mut self,
        now: Time,
        id: FlowId,
        (first, last): (u64, u64),
        batch: &Batch,
    ) -> bool {
        let (key, me) = (self.own_key(id), self.me.id);
        let flow = self.sender.flows.get_mut(&id).expect("it was just found");
        let waits = flow.safety.is_some();
        if waits {
            flow.await_safety(key, me, (first, last), batch);
            self.follow_own_safety(now, id);
        }
        waits
    }

    fn check_room(&mut self, now: Time, id: FlowId, bytes: usize) -> Result<(), MulticastError> {
        if self.lifecycle.draining {
            return Err(MulticastError::Leaving);
        }
        let max = self.limits.payload_bytes_max;
        let batch_bytes_max = self.limits.batch_bytes_max();
        if !self.sender.flows.contains_key(&id) {
            return Err(MulticastError::UnknownFlow);
        }
        if bytes > batch_bytes_max {
            return Err(MulticastError::TooLarge { bytes, max });
        }
        if self.has_room(id) || self.leave_behind(id) {
            let flow = self.sender.flows.get_mut(&id).expect("it was just found");
            flow.reopen();
            return Ok(());
        }
        self.sender.note_shut(now, id);
        Err(MulticastError::Full)
    }

    /// Whether a flow has room for another batch.
    /// If not, the flow emits `Event::Writable` when it has room again.
    pub(crate) fn has_room(&mut self, id: FlowId) -> bool {
        let window = self.window_of(id);
        let Some(flow) = self.sender.flows.get(&id) else {
            return false;
        };
        let max = self.limits.session_bytes_max;
        let is_full = |node| {
            let session = self.links.get(node).and_then(|peer| peer.session.as_ref());
            session.is_some_and(|session| session.bytes_max() > max)
        };
        let members = flow.members().map(|(node, _)| node);
        let full: Vec<NodeId> = members.filter(|&node| is_full(node)).collect();
        let has_room = flow.has_room(window) || planted!(WindowIgnored);
        let stream = StreamName::of_flow(id);
        if has_room
            && full
                .into_iter()
                .all(|node| self.session_has_room(node, stream))
        {
            return true;
        }
        self.sender
            .flows
            .get_mut(&id)
            .expect("it was just found")
            .refused = true;
        false
    }

    /// How many bytes of a flow may be in flight: the smallest window among its members and this node.
    pub(crate) fn window_of(&self, id: FlowId) -> usize {
        let members = self.sender.flows.get(&id).into_iter();
        let members = members.flat_map(|flow| flow.members());
        let told = members.filter_map(|(node, _)| self.links.get(node)?.window_bytes);
        let window = told.chain([self.limits.flow_window_bytes]).min();
        let window = window.expect("there is one at least");
        let keeps_last = self.sender.flows.get(&id).is_some_and(FlowOut::keeps_last);
        match planted!(LagsTooSoon) && keeps_last {
            true => window / 2,
            false => window,
        }
    }

    /// The member that blocks a flow: the one with the fullest session if that exceeds the limit, otherwise the one with the lowest acknowledgement.
    pub(crate) fn slowest_member(&self, id: FlowId) -> Option<NodeId> {
        let flow = self.sender.flows.get(&id)?;
        let max = self.limits.session_bytes_max;
        let waiting = flow.members().map(|(node, _)| {
            let session = self.links.get(node).and_then(|peer| peer.session.as_ref());
            let bytes =
                session.map_or(0, |session| session.stream(StreamName::of_flow(id)).bytes());
            (bytes, node)
        });
        let fullest = waiting.max().filter(|&(bytes, _)| bytes > max);
        fullest.map(|(_, node)| node).or_else(|| flow.slowest())
    }

    /// Whether a session's stream has room for another batch, after dropping expendable frames if necessary.
    pub(crate) fn session_has_room(&mut self, node: NodeId, stream: StreamName) -> bool {
        let max = self.limits.session_bytes_max;
        self.bound_session(node, max);
        let session = self.links.get(node).and_then(|peer| peer.session.as_ref());
        session.is_none_or(|session| session.stream(stream).bytes() <= max)
    }

    /// Sends a destination set to a peer that does not know it, ahead of the frames that refer to it.
    pub(crate) fn announce(
        &mut self,
        to: (NodeId, Epoch),
        key: FlowKey,
        version: u32,
        announcement: &Bytes,
    ) {
        self.announce_as(Cargo::Plain, to, (key, version), announcement);
    }

    /// Like `announce`, for forwarded batches: if they are dropped for lack of room, the set is dropped with them.
    pub(crate) fn announce_relayed(
        &mut self,
        to: (NodeId, Epoch),
        key: FlowKey,
        version: u32,
        announcement: &Bytes,
    ) {
        let cargo = Cargo::Set { key, version };
        self.announce_as(cargo, to, (key, version), announcement);
    }

    fn announce_as(
        &mut self,
        cargo: Cargo,
        (node, epoch): (NodeId, Epoch),
        (key, version): (FlowKey, u32),
        announcement: &Bytes,
    ) {
        let Some(session) = self.links.session(node, epoch) else {
            return;
        };
        if session.knows_set(key, version) {
            return;
        }
        let oldest = self.receiver.flows.get(&key).map(FlowIn::oldest_version);
        session.announce(key, version, oldest.unwrap_or(version).min(version));
        let (head, body) = (announcement.clone(), Bytes::new());
        let frame = OutFrame { head, body, cargo };
        let to = (node, epoch, StreamName::of_flow(key.flow));
        self.links.push(self.me.epoch, to, frame, &mut self.out);
    }

    pub(crate) fn deliver_own(&mut self, id: FlowId, first: u64, last: u64, batch: Batch) {
        if planted!(OwnDeliveryForgotten) {
            return;
        }
        let role = &self.sender.flows[&id].role;
        let Some(inbox) = self.own_role(role).map(|registration| registration.inbox) else {
            return;
        };
        let me = self.me.id;
        let flow = self.sender.flows.get_mut(&id).expect("it was just found");
        if let (Some(&Note::End { .. }), Some(large)) = (batch.noted(), &mut flow.large) {
            large.over_here = true;
        }
        if let Some(start) = flow.begin_at(me).filter(|_| !id.is_large()) {
            self.report_start(inbox, self.own_key(id), start);
        }
        let ticket = Ticket {
            kind: TicketKind::Own {
                flow: id,
                upto: last,
            },
        };
        let origin = Origin {
            node: self.me.id,
            epoch: self.me.epoch,
        };
        let delivery = match batch.noted() {
            Some(&Note::Large { flow, length }) => Delivery::Large {
                origin,
                flow: id,
                seq: Seq(first),
                large: flow,
                length,
                ticket,
            },
            Some(&Note::End { complete }) => Delivery::LargeEnd {
                origin,
                flow: id,
                end: match complete {
                    true => LargeEnd::Complete,
                    false => LargeEnd::CutShort,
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
                ticket,
            },
        };
        self.deliver(inbox, delivery);
    }

    /// The program has taken messages that this node sent to itself.
    pub(crate) fn on_own_taken(&mut self, id: FlowId, upto: u64) {
        let (node, epoch) = (self.me.id, self.me.epoch);
        let Some(flow) = self.sender.flows.get_mut(&id) else {
            return;
        };
        let upto = flow.taken_by_itself(node, flow.with_end(upto));
        if let Some(registration) = flow.any_registration_of(node)
            && flow.acknowledge(node, epoch, registration, upto)
        {
            self.settle_flow(id);
        }
        let flow = self.sender.flows.get(&id);
        if let Some(evicted) = flow.and_then(|flow| flow.evicted_upto(node))
            && upto >= evicted
            && !id.is_large()
        {
            self.readmit_own(id);
        }
    }

    /// Sends a request to all members.
    pub(crate) fn ask_all(
        &mut self,
        now: Time,
        id: FlowId,
        payload: Bytes,
        deadline: Time,
    ) -> Result<(CallId, Accepted), MulticastError> {
        let max = self.limits.calls_max;
        if self.calls.len() >= max {
            return Err(MulticastError::TooManyCalls { max });
        }
        let (bytes, max) = (payload.len(), self.limits.payload_bytes_max);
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
        if flow.member_count() == 0 {
            return Err(MulticastError::NoHolder);
        }
        let waiting: BTreeMap<NodeId, Epoch> = flow.members().collect();
        let call = self.calls.next_id();
        let accepted = self.send_batch(now, id, Batch::single(payload, Some(call)))?;
        self.calls.insert_all(call, waiting, deadline);
        Ok((call, accepted))
    }

    /// Updates a flow's destination set to the current holders of its role.
    pub(crate) fn refresh_flow(&mut self, id: FlowId) {
        if planted!(DestSetStale) && self.sender.flows[&id].next() > 1 {
            return;
        }
        let mut holders = self.holders_of(&self.sender.flows[&id].role);
        let flow = self.sender.flows.get_mut(&id).expect("it was just found");
        if flow.large.is_some() {
            // Holders that joined after the payload's announcement do not know of it.
            holders.retain(|holder| {
                let meant = flow.names(holder.node, holder.epoch, holder.registration);
                meant || flow.is_evicted(holder)
            });
        }
        let mut lost = flow.set_holders(&holders);
        lost.retain(|lost| {
            let alive = self.group.membership.member(lost.node);
            let alive = alive.map(|member| member.record.identity.epoch);
            !flow.await_final_ack(self.links.now, lost, alive)
        });
        self.report_lost(id, lost);
        self.replay_to_newcomers(id);
        self.announce_undelivered(id);
        self.settle_flow(id);
    }

    /// Restarts every flow in this node's current incarnation.
    pub(crate) fn renew_flows(&mut self) {
        if planted!(RenewalKeepsFlows) {
            return;
        }
        for id in self.sender.flows.keys().copied().collect::<Vec<_>>() {
            let own = (self.me.id, self.me.epoch);
            let flow = self.sender.flows.get_mut(&id).expect("it is there");
            let former = flow.epoch();
            let (lost, unstable) = (flow.renew(own), flow.abandon());
            if let Some((first, upto)) = unstable {
                let (first, upto) = (Seq(first), Seq(upto));
                self.event(Event::Unstable {
                    flow: id,
                    first,
                    upto,
                });
            }
            self.report_lost(id, lost);
            if id.is_large() {
                self.abandon_large(id, former);
                continue;
            }
            self.announce_undelivered(id);
            self.settle_flow(id);
        }
    }

    /// Tells members of their undelivered ranges from earlier incarnations of this node, without waiting for the next message.
    fn announce_undelivered(&mut self, id: FlowId) {
        let key = self.own_key(id);
        let flow = self.sender.flows.get_mut(&id).expect("it is open");
        let members_with_undelivered = flow.members_with_undelivered();
        if members_with_undelivered.is_empty() || planted!(UndeliveredUnannounced) {
            return;
        }
        let (version, announcement) = flow.announcement(key);
        // This node has no session with itself; its `Gap::DeclaredDown` covers the messages that it had not taken.
        let own = self.me.id;
        for member in members_with_undelivered
            .into_iter()
            .filter(|(node, _)| *node != own)
        {
            self.announce(member, key, version, &announcement);
        }
    }

    /// Handles the final acknowledgement of a member that dropped the role.
    pub(crate) fn on_final_ack(&mut self, id: FlowId, holder: Holder) {
        let flow = self.sender.flows.get_mut(&id);
        if let Some(lost) = flow.and_then(|flow| flow.on_final_ack(holder)) {
            self.report_lost(id, vec![lost]);
            self.settle_flow(id);
        }
    }

    /// Stops waiting for overdue final acknowledgements, and reports the unacknowledged messages as lost.
    pub(crate) fn end_leaving(&mut self, now: Time) {
        for id in self.sender.flows.keys().copied().collect::<Vec<_>>() {
            self.end_leaving_of(id, Some(now));
        }
    }

    /// Like `end_leaving`, for one flow; if `now` is `None`, every awaited acknowledgement counts as overdue.
    pub(crate) fn end_leaving_of(&mut self, id: FlowId, now: Option<Time>) {
        let flow = self.sender.flows.get_mut(&id);
        let lost = flow.map_or_else(Vec::new, |flow| flow.end_leaving(now));
        if !lost.is_empty() {
            self.report_lost(id, lost);
            self.settle_flow(id);
        }
    }

    fn report_lost(&mut self, flow: FlowId, lost: Vec<LostMember>) {
        for LostMember { node, after, upto } in lost {
            self.event(Event::Lost {
                flow,
                node,
                after: Seq(after),
                upto: Seq(upto),
            });
        }
    }

    pub(crate) fn settle_flow(&mut self, id: FlowId) {
        if id.is_large() {
            self.settle_large(id);
            return;
        }
        let Some(flow) = self.sender.flows.get_mut(&id) else {
            return;
        };
        if let Some(upto) = flow.settle() {
            self.event(Event::Settled {
                flow: id,
                upto: Seq(upto),
            });
        }
        self.tell_stable(id);
        self.wake_refused_flow(id);
    }

    /// Emits `Event::Stable` if the position up to which enough members hold the flow has advanced.
    pub(crate) fn tell_stable(&mut self, id: FlowId) {
        let flow = self.sender.flows.get_mut(&id).filter(|_| !id.is_large());
        if let Some(upto) = flow.and_then(FlowOut::take_stable) {
            let upto = Seq(upto);
            self.event(Event::Stable { flow: id, upto });
        }
    }

    /// Emits `Event::Writable` for the flows that refused a batch and have room again.
    pub(crate) fn wake_refused_flows(&mut self) {
        let refused: Vec<FlowId> = self
            .sender
            .flows
            .values()
            .filter(|flow| flow.refused)
            .map(|flow| flow.id)
            .collect();
        for id in refused {
            self.wake_refused_flow(id);
        }
    }

    pub(crate) fn wake_refused_flow(&mut self, id: FlowId) {
        if !self.sender.flows.get(&id).is_some_and(|flow| flow.refused) {
            return;
        }
        // A large payload that has begun may continue while the node drains.
        if (id.is_large() || !self.lifecycle.draining) && self.has_room(id) {
            let flow = self.sender.flows.get_mut(&id).expect("it was just found");
            flow.refused = false;
            flow.reopen();
            if !planted!(WritableForgotten) {
                self.event(Event::Writable(id));
            }
        }
    }
}
