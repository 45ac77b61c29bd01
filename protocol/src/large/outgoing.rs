//! Large payloads that this node sends: each is announced at its position in a parent flow, and its chunks form a flow of their own.

use bytes::Bytes;
use rolecast_membership::{Epoch, NodeId, Registration, Time};

use crate::api::commands::Accepted;
use crate::api::error::{ChunkError, MulticastError};
use crate::api::{Delivery, Event, FlowId, LargeEnd, Origin, Seq};
use crate::canary::planted;
use crate::engine::Engine;
use crate::large::{Notice, Outgoing};
use crate::link::stream::StreamName;
use crate::repair::spread;
use crate::sender::{FlowOut, Sender};
use crate::wire::batch::{Batch, Note};

/// The maximum number of large payloads of one flow that are in flight at once.
pub const LARGE_OPEN_MAX: usize = 16;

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
        let first = FlowId::LARGE_FIRST;
        self.flows.range(first..).map(|(&id, _)| id)
    }

    /// The large payloads in flight that `parent` announced.
    fn larges_of(&self, parent: FlowId) -> impl Iterator<Item = FlowId> + '_ {
        let of = move |id: &FlowId| {
            let large = self.flows[id].large.as_ref();
            large.is_some_and(|large| large.parent == parent)
        };
        self.larges().filter(of)
    }

    /// Whether `parent` has so many large payloads in flight that no other may begin.
    pub(crate) fn is_full_of_larges(&self, parent: FlowId) -> bool {
        self.larges_of(parent).count() >= LARGE_OPEN_MAX
    }

    /// The large payloads of `parent` that are fully sent and still in flight.
    pub(crate) fn ended_larges_of(&self, parent: FlowId) -> Vec<FlowId> {
        let ended = |id: &FlowId| {
            let large = self.flows[id].large.as_ref();
            large.is_some_and(|large| large.ended)
        };
        self.larges_of(parent).filter(ended).collect()
    }
}

impl Engine {
    /// Announces a large payload in the flow `parent`, and opens the payload's own flow.
    pub(crate) fn begin_large(
        &mut self,
        now: Time,
        parent: FlowId,
        length: Option<u64>,
    ) -> Result<(FlowId, Accepted), MulticastError> {
        let full = self.sender.is_full_of_larges(parent);
        let flow = self.sender.flows.get_mut(&parent);
        let flow = flow.filter(|flow| flow.large.is_none());
        let flow = flow.ok_or(MulticastError::UnknownFlow)?;
        if flow.keeps_last() {
            return Err(MulticastError::NotKeepLast);
        }
        if full {
            flow.refused = true;
            self.sender.note_shut_to_larges(now, parent);
            return Err(MulticastError::Full);
        }
        flow.reopen_to_larges();
        // The announcement waits until it is k-safe, so the chunks need not wait too.
        let mode = spread::mode_of_large(flow.mode);
        let (role, slow) = (flow.role.clone(), flow.slow());
        let id = FlowId::large(self.sender.last_large + 1).ok_or(MulticastError::Exhausted)?;
        let announcement = Batch::note(Note::Large { flow: id, length });
        let accepted = self.send_batch(now, parent, announcement)?;
        self.sender.last_large += 1;
        let mut holders = self.holders_of(&role);
        // Members evicted from the parent flow do not get the announcement.
        holders.retain(|holder| !self.sender.flows[&parent].is_evicted(holder));
        let mut flow = FlowOut::new(id, role, mode, (self.me.id, self.me.epoch));
        if !planted!(LargeNeverEvicts) {
            flow.treat_slow(slow);
        }
        flow.set_holders(&holders);
        let oldest = self.oldest_large().unwrap_or(id);
        flow.large = Some(Outgoing {
            parent,
            length,
            bytes: 0,
            ended: false,
            refused_here: false,
            over_here: false,
            oldest,
        });
        self.sender.flows.insert(id, flow);
        if length.is_some_and(|length| self.is_too_large(length)) {
            self.refuse_own(id);
        }
        self.settle_flow(id);
        Ok((id, accepted))
    }

    /// Sends the next chunk of a large payload.
    pub(crate) fn push_chunk(
        &mut self,
        now: Time,
        id: FlowId,
        chunk: Bytes,
    ) -> Result<(), ChunkError> {
        let outgoing = self.sender.outgoing(id)?;
        if chunk.is_empty() {
            return Ok(());
        }
        let bytes = outgoing.bytes + chunk.len() as u64;
        if let Some(length) = outgoing.length
            && bytes > length
        {
            return Err(ChunkError::Beyond { length });
        }
        let max = self.limits.payload_bytes_max;
        if chunk.len() > max {
            return Err(ChunkError::TooLarge {
                bytes: chunk.len(),
                max,
            });
        }
        if !self.has_room(id) {
            self.sender.note_shut(now, id);
            return Err(ChunkError::Full);
        }
        let flow = self.sender.flows.get_mut(&id).expect("it takes chunks");
        flow.reopen();
        let refused = self.is_too_large(bytes);
        let outgoing = self.sender.outgoing(id)?;
        (outgoing.bytes, outgoing.refused_here) = (bytes, refused);
        self.spread(now, id, Batch::single(chunk, None));
        if refused {
            self.refuse_own(id);
        }
        Ok(())
    }

    /// Ends a large payload by sending its `End` note.
    pub(crate) fn finish_large(
        &mut self,
        now: Time,
        id: FlowId,
        complete: bool,
    ) -> Result<(), ChunkError> {
        let outgoing = self.sender.outgoing(id)?;
        if let Some(length) = outgoing.length
            && complete
            && outgoing.bytes < length
        {
            return Err(ChunkError::Short { length });
        }
        outgoing.ended = true;
        self.spread(now, id, Batch::note(Note::End { complete }));
        // The `End` note has no ticket, so acknowledge it here if the local program has already taken every chunk.
        let taken = self.sender.flows[&id].acknowledged_by(self.me.id);
        self.on_own_taken(id, taken);
        if planted!(LargeOverEarly) {
            self.end_large_flow(id);
        }
        self.settle_flow(id);
        Ok(())
    }

    /// Updates the destination sets of the large payloads of `parent`; holders that joined later are not added.
    pub(crate) fn refresh_larges_of(&mut self, parent: FlowId) {
        for id in self.sender.larges_of(parent).collect::<Vec<_>>() {
            self.refresh_flow(id);
        }
    }

    /// Whether a payload of this length exceeds this node's limit.
    pub(crate) fn is_too_large(&self, bytes: u64) -> bool {
        bytes > self.limits.large_bytes_max && !planted!(LargeUnlimited)
    }

    /// Tells the local inbox, at most once, how a large payload of this node ended.
    pub(crate) fn end_own(&mut self, id: FlowId, epoch: Epoch, end: LargeEnd) {
        let Some(flow) = self.sender.flows.get_mut(&id) else {
            return;
        };
        let large = flow.large.as_mut();
        if large.is_none_or(|large| std::mem::replace(&mut large.over_here, true)) {
            return;
        }
        let flow = &self.sender.flows[&id];
        let inbox = self
            .own_role(&flow.role)
            .map(|registration| registration.inbox);
        if let Some(inbox) = inbox.filter(|_| flow.any_registration_of(self.me.id).is_some()) {
            let node = self.me.id;
            let origin = Origin { node, epoch };
            let delivery = Delivery::LargeEnd {
                origin,
                flow: id,
                end,
            };
            self.deliver(inbox, delivery);
        }
    }

    /// Refuses a payload of this node that exceeds its own limit, if this node is a member.
    fn refuse_own(&mut self, id: FlowId) {
        let own = (self.me.id, self.me.epoch);
        let registration = self
            .sender
            .flows
            .get(&id)
            .and_then(|f| f.registration_of(own.0));
        if let Some(registration) = registration {
            self.end_own(id, own.1, LargeEnd::TooLarge);
            self.on_refused(own, id, registration);
        }
    }

    /// Removes a member that refused a large payload as too large.
    fn on_refused(
        &mut self,
        (node, epoch): (NodeId, Epoch),
        id: FlowId,
        registration: Registration,
    ) {
        let Some(flow) = self.sender.flows.get_mut(&id) else {
            return;
        };
        if flow.large.is_some() && flow.remove_member(node, epoch, registration) {
            self.event(Event::LargeRefused { flow: id, node });
            self.settle_flow(id);
        }
    }

    /// Handles a `Finished` frame: a member needs nothing more of a large payload.
    pub(crate) fn on_finished(
        &mut self,
        from: Origin,
        id: FlowId,
        registration: Registration,
        refused: bool,
    ) {
        let Origin { node, epoch } = from;
        if refused {
            self.on_refused((node, epoch), id, registration);
            return;
        }
        if let Some(flow) = self.sender.flows.get_mut(&id)
            && flow.large.as_ref().is_some_and(|large| large.ended)
        {
            let last = flow.next() - 1;
            if flow.acknowledge(node, epoch, registration, last) {
                self.settle_flow(id);
            }
        }
    }

    /// Settles a large payload's flow, and ends it if no member needs anything more.
    pub(crate) fn settle_large(&mut self, id: FlowId) {
        let Some(flow) = self.sender.flows.get_mut(&id) else {
            return;
        };
        let settled = flow.settle();
        let ended = flow.large.as_ref().is_some_and(|large| large.ended);
        let complete = ended && flow.is_settled();
        let over = complete || flow.is_deserted();
        if let Some(upto) = settled {
            let upto = Seq(upto);
            self.event(Event::Settled { flow: id, upto });
        }
        if complete {
            self.close_large(id);
        }
        if over {
            self.end_large_flow(id);
        } else {
            self.wake_refused_flow(id);
        }
    }

    /// Abandons a large payload that belongs to an earlier incarnation of this node.
    pub(crate) fn abandon_large(&mut self, id: FlowId, former: Epoch) {
        self.end_own(id, former, LargeEnd::CutShort);
        self.end_large_flow(id);
    }

    /// This node's oldest large payload that is still in flight, or that an evicted member does not know to be over.
    fn oldest_large(&mut self) -> Option<FlowId> {
        let peers = &self.links;
        let untold = self.sender.untold.oldest(|notice| {
            let session = peers
                .get(notice.node)
                .and_then(|peer| peer.session.as_ref());
            let session = session.filter(|session| session.peer_epoch == notice.incarnation);
            // An incarnation that has ended needs no notice.
            session.is_none_or(|s| s.stream(StreamName::Bulk).is_settled_upto(notice.number))
        });
        self.sender.larges().next().into_iter().chain(untold).min()
    }

    fn end_large_flow(&mut self, id: FlowId) {
        let Some(flow) = self.sender.flows.remove(&id) else {
            return;
        };
        let key = self.own_key(id);
        let told = flow.left_out().filter_map(|node| {
            let session = self.links.get(node)?.session.as_ref()?;
            let number = session.stream(StreamName::Bulk).last_number();
            let incarnation = session.peer_epoch;
            Some(Notice {
                node,
                incarnation,
                number,
            })
        });
        self.sender.untold.add(id, told.collect());
        self.links.forget_flow(key);
        let upto = flow.next() - 1;
        if flow.settled() < upto {
            let upto = Seq(upto);
            self.event(Event::Settled { flow: id, upto });
        }
        self.event(Event::LargeOver { flow: id });
        if let Some(large) = flow.large {
            if let Some(parent) = self.sender.flows.get_mut(&large.parent) {
                parent.reopen_to_larges();
            }
            self.wake_refused_flow(large.parent);
        }
    }
}
