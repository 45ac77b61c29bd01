//! Observers: subscriptions that get copies of a role's multicasts, and take no part in its flows.
//!
//! An observer registers [a role of its own](RoleName::observers), so it is no holder and is in no destination set.
//! The origin puts a copy of each batch into its session with the observer's node. If too much is queued there, it drops the copy and says so.
//! Nothing is acknowledged or repaired, so an observer can neither hold a sender back nor appear in a receipt.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use rolecast_membership::{Epoch, NodeId, RoleName};

use crate::api::mode::SlowMembers;
use crate::api::{Delivery, Event, InboxId, LargeEnd, Origin, Seq, Ticket, TicketKind};
use crate::context::Context;
use crate::context::buffers::Source;
use crate::link::session::Recipient;
use crate::link::stream::{Cargo, OutFrame, StreamName};
use crate::wire::batch::{BATCH_OVERHEAD_BYTES, Batch, Note};
use crate::wire::{DataHead, FlowKey};

#[derive(Debug, Default)]
pub(crate) struct Copies {
    /// For each node whose last copy was dropped, the names that it observes and that were told so.
    dropping: BTreeMap<NodeId, BTreeSet<RoleName>>,
    /// The large payloads that this node's observers are getting.
    payloads: BTreeMap<FlowKey, Payload>,
}

#[derive(Debug)]
struct Payload {
    role: RoleName,
    inboxes: Vec<InboxId>,
}

impl Copies {
    pub(super) fn len(&self) -> usize {
        self.payloads.len()
    }

    /// Forgets the payloads that only this inbox was getting. Their origins send no end to a node without observers.
    pub(super) fn forget_inbox(&mut self, inbox: InboxId) {
        self.payloads.retain(|_, payload| {
            payload.inboxes.retain(|own| *own != inbox);
            !payload.inboxes.is_empty()
        });
    }
}

/// Replaced when the delivery enters a buffer.
const NO_TICKET: Ticket = Ticket {
    kind: TicketKind::Buffered {
        inbox: InboxId(0),
        bytes: 0,
    },
};

impl Context {
    /// Sends a copy of one of this node's batches to the observers of its role.
    #[cold]
    pub(crate) fn copy_to_observers(
        &mut self,
        role: &RoleName,
        key: FlowKey,
        first: u64,
        batch: &Batch,
    ) {
        if batch.has_requests() {
            return;
        }
        for ((node, epoch), names) in self.group.observers_of(role) {
            if node == self.me.id {
                self.on_copy(role, key, first, batch.clone());
                continue;
            }
            let to = Recipient { node, epoch };
            if !self.has_room_for_copy(node, batch) {
                self.report_dropped_copy(to, role, names);
                continue;
            }
            self.copies.dropping.remove(&node);
            let head = DataHead::Copy {
                role: role.clone(),
                flow: key.flow,
                first,
                count: batch.count(),
                headers: batch.encoded_headers(),
            };
            let (_, body) = batch.parts();
            let frame = OutFrame {
                head: batch.encode_head(&head),
                body: body.clone(),
                cargo: Cargo::Copy(key.flow),
            };
            (self.links).push(self.me.epoch, to, StreamName::Data, frame, &mut self.out);
        }
    }

    fn has_room_for_copy(&self, node: NodeId, batch: &Batch) -> bool {
        let session = self.links.get(node).and_then(|peer| peer.session.as_ref());
        let queued = session.map_or(0, |session| {
            let stream = session.stream(StreamName::Data);
            stream.bytes() + stream.len() * BATCH_OVERHEAD_BYTES
        });
        // The rest of the session's room is for what senders wait for.
        queued == 0 || queued + batch.cost_bytes() <= self.limits.session_bytes_max / 4
    }

    fn report_dropped_copy(&mut self, to: Recipient, role: &RoleName, names: Vec<RoleName>) {
        let told = self.copies.dropping.entry(to.node).or_default();
        let before = told.len();
        told.extend(names);
        // These reports go into a session that is already full, so each name gets one until a copy fits again.
        if told.len() > before {
            let head = DataHead::CopiesDropped { role: role.clone() };
            self.push(to, &head, Bytes::new(), Cargo::Plain);
        }
    }

    /// Hands a copy to this node's observers.
    pub(crate) fn on_copy(&mut self, role: &RoleName, key: FlowKey, first: u64, batch: Batch) {
        let origin = key.origin();
        let flow = key.flow;
        let ticket = NO_TICKET;
        match batch.as_note().copied() {
            Some(Note::End { complete: true }) => self.end_copied(key, LargeEnd::Complete),
            Some(Note::End { complete: false }) => self.end_copied(key, LargeEnd::CutShort),
            Some(Note::Large {
                flow: large,
                length,
            }) if large.is_large() && !flow.is_large() => {
                let announcement = Delivery::Large {
                    origin,
                    flow,
                    seq: Seq(first),
                    large,
                    length,
                    headers: batch.headers_of(0),
                    is_causal: false,
                    ticket,
                };
                self.begin_copied(role, key, &announcement);
            }
            Some(Note::Large { .. }) => {}
            None if flow.is_large() => {
                let Some(Payload { role, inboxes }) = self.copies.payloads.get(&key) else {
                    return;
                };
                let chunk = Delivery::Chunk {
                    origin,
                    flow,
                    chunk: batch.into_chunk(),
                    ticket,
                };
                self.deliver_copy(&inboxes.clone(), &role.clone(), key, &chunk);
            }
            None if batch.has_requests() => {}
            None => {
                let messages = Delivery::Messages {
                    origin,
                    flow,
                    first: Seq(first),
                    batch,
                    is_causal: false,
                    ticket,
                };
                self.deliver_copy(&self.group.own_observers(role), role, key, &messages);
            }
        }
    }

    fn begin_copied(&mut self, role: &RoleName, key: FlowKey, announcement: &Delivery) {
        let Delivery::Large { large, headers, .. } = announcement else {
            return;
        };
        let payload = FlowKey {
            flow: *large,
            ..key
        };
        let payloads = &self.copies.payloads;
        if payloads.len() >= PAYLOADS_MAX || payloads.contains_key(&payload) {
            return self.on_copies_dropped(key.origin(), role);
        }
        let mut inboxes = self.group.own_observers(role);
        inboxes.retain(|inbox| self.group.inboxes[inbox].filter.accepts(headers));
        if inboxes.is_empty() {
            return;
        }
        for &inbox in &inboxes {
            self.deliver_buffered(inbox, source(key, role), announcement.clone());
        }
        let role = role.clone();
        self.copies
            .payloads
            .insert(payload, Payload { role, inboxes });
    }

    fn end_copied(&mut self, key: FlowKey, end: LargeEnd) {
        if let Some(Payload { role, inboxes }) = self.copies.payloads.remove(&key) {
            let origin = key.origin();
            let flow = key.flow;
            let end = Delivery::LargeEnd { origin, flow, end };
            self.deliver_copy(&inboxes, &role, key, &end);
        }
    }

    fn deliver_copy(
        &mut self,
        inboxes: &[InboxId],
        role: &RoleName,
        key: FlowKey,
        copy: &Delivery,
    ) {
        for &inbox in inboxes {
            let mut parts = Vec::new();
            // An observer may have ended since its large payload began.
            if self.group.inboxes.contains_key(&inbox) {
                self.select(inbox, key, copy.clone(), &mut parts);
            }
            for part in parts {
                self.deliver_buffered(inbox, source(key, role), part);
            }
        }
    }

    /// An origin has dropped copies, from one to this role on.
    pub(crate) fn on_copies_dropped(&mut self, from: Origin, role: &RoleName) {
        // The report does not say which copies are missing, so any of the origin's payloads may lack a chunk.
        self.cut_copied(|key| key.origin() == from, LargeEnd::Lagged);
        for inbox in self.group.own_observers(role) {
            self.event(Event::PassedOver {
                inbox,
                origin: from,
                is_evicted: true,
            });
        }
    }

    /// Forgets what was under way between this node and a peer's incarnations before `epoch`.
    pub(crate) fn end_copies_with(&mut self, node: NodeId, epoch: Epoch) {
        self.copies.dropping.remove(&node);
        let has_ended = |key: &FlowKey| key.origin == node && key.epoch < epoch;
        self.cut_copied(has_ended, LargeEnd::CutShort);
    }

    /// Forgets the copies that were under way between this node and all peers, when this node's incarnation ends.
    pub(crate) fn end_all_copies(&mut self) {
        self.copies.dropping.clear();
        self.cut_copied(|_| true, LargeEnd::CutShort);
    }

    fn cut_copied(&mut self, is_cut: impl Fn(&FlowKey) -> bool, end: LargeEnd) {
        let keys = self.copies.payloads.keys().copied();
        for key in Vec::from_iter(keys.filter(is_cut)) {
            self.end_copied(key, end);
        }
    }
}

/// A copy says nothing about its flow's policy.
fn source(key: FlowKey, role: &RoleName) -> Source<'_> {
    let slow = SlowMembers::WaitUnlessStuck;
    Source { key, role, slow }
}

/// The most large payloads that this node's observers get at once.
const PAYLOADS_MAX: usize = 4_096;
