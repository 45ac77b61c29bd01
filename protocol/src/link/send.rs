//! How the parts above the links send.
//!
//! Data frames go into the session with a peer, which delivers them once and in order whatever becomes of the link.
//! Control frames go over the present link or route, and are lost with it.

use std::time::Duration;

use bytes::Bytes;
use rolecast_membership::NodeId;

use crate::canary::planted;
use crate::context::{Context, Notice};
use crate::flow::retained::RetainedBatch;
use crate::link::session::Recipient;
use crate::link::stream::{Cargo, OutFrame, StreamName};
use crate::wire::digest::{FlowDigest, in_frames};
use crate::wire::{Acks, Control, DataHead, FlowAck, FlowKey, WireAnswer, encode_control};

impl Context {
    /// Appends a frame to a session's data stream and sends as much as possible. Returns the frame's number.
    pub(crate) fn push(
        &mut self,
        to: Recipient,
        head: &DataHead,
        body: Bytes,
        cargo: Cargo,
    ) -> Option<u64> {
        self.push_borrowed(to, head, &body, cargo)
    }

    /// Like `push`, and saves a reference count if the frame joins a bundle.
    pub(crate) fn push_borrowed(
        &mut self,
        to: Recipient,
        head: &DataHead,
        body: &Bytes,
        cargo: Cargo,
    ) -> Option<u64> {
        let is_call = matches!(head, DataHead::Call { .. } | DataHead::Answer { .. });
        if is_call {
            self.links.on_small_traffic(self.links.now);
        }
        let entry = head.as_entry(body);
        if let Some(entry) = entry
            && let number @ Some(_) = self.extend_bundle(to, head, entry)
        {
            return number;
        }
        if is_message(head) {
            self.send_changes(to);
        }
        if let Some(entry) = entry
            && let number @ Some(_) = self.open_bundle(to, head, entry)
        {
            return number;
        }
        let frame = OutFrame {
            head: self.links.heads.encode(head),
            body: body.clone(),
            cargo,
        };
        let stream = StreamName::Data;
        let number = self
            .links
            .push(self.me.epoch, to, stream, frame, &mut self.out);
        self.notify(Notice::Queued(to.node));
        if is_call && number.is_some() {
            self.await_link(to.node);
            self.begin_gathering(to);
        }
        number
    }

    /// Like `push`, and sends an [express](crate::link::express) copy over these nodes.
    #[cold]
    pub(crate) fn push_express(
        &mut self,
        hops: Vec<NodeId>,
        to: Recipient,
        head: &DataHead,
        bytes: &Bytes,
    ) -> Option<u64> {
        let is_call = matches!(head, DataHead::Call { .. });
        let frame = OutFrame {
            head: self.links.heads.encode(head),
            body: bytes.clone(),
            cargo: if is_call { Cargo::Calls } else { Cargo::Plain },
        };
        let copy = [&frame.head[..], bytes].concat();
        self.send_changes(to);
        let number =
            (self.links).push(self.me.epoch, to, StreamName::Data, frame, &mut self.out)?;
        self.send_express(hops, to, number, &copy);
        Some(number)
    }

    /// Queues the changes of this node's record that the session with a peer has not carried.
    ///
    /// This precedes every message of the program, so that the peer knows a subscription before it acts on what followed it.
    #[inline]
    pub(crate) fn send_changes(&mut self, to: Recipient) {
        self.send_changes_as(to, false);
    }

    /// Queues the changes of this node's record like [`send_changes`](Self::send_changes), and asks the peer to acknowledge them at once.
    pub(crate) fn send_awaited_changes(&mut self, to: Recipient) {
        self.send_changes_as(to, true);
    }

    /// The latest version of this node's record that was queued for a peer.
    #[inline]
    pub(crate) fn version_sent(&self, to: Recipient) -> u64 {
        let session = self.links.get(to.node).and_then(|p| p.session.as_ref());
        let session = session.filter(|session| session.peer_epoch == to.epoch);
        session.map_or(0, |session| session.version_sent)
    }

    #[inline]
    fn send_changes_as(&mut self, to: Recipient, is_awaited: bool) {
        let sent = self.version_sent(to);
        if sent < self.group.membership.record().version {
            self.send_changes_since(to, sent, is_awaited);
        }
    }

    #[cold]
    fn send_changes_since(&mut self, to: Recipient, sent: u64, is_awaited: bool) {
        let membership = &self.group.membership;
        let version = membership.record().version;
        let Some(session) = self.links.session(to.node, to.epoch) else {
            return;
        };
        session.version_sent = version;
        if planted!(ChangesUnsent) {
            return;
        }
        let bodies = membership.changes_since(sent);
        let last = bodies.len() - 1;
        for (index, body) in bodies.into_iter().enumerate() {
            let is_awaited = is_awaited && index == last;
            let head = self.links.heads.encode(&DataHead::Changes { is_awaited });
            let cargo = Cargo::Changes(if index == last { version } else { sent });
            let frame = OutFrame { head, body, cargo };
            self.links
                .push(self.me.epoch, to, StreamName::Data, frame, &mut self.out);
        }
    }

    /// Sends a destination set to a peer that does not know it, ahead of the frames that refer to it.
    pub(crate) fn announce(
        &mut self,
        to: Recipient,
        key: FlowKey,
        version: u32,
        announcement: &Bytes,
    ) {
        self.announce_as(Cargo::Plain, to, key, version, version, announcement);
    }

    pub(crate) fn announce_as(
        &mut self,
        cargo: Cargo,
        to: Recipient,
        key: FlowKey,
        version: u32,
        oldest: u32,
        announcement: &Bytes,
    ) {
        let Some(session) = self.links.session(to.node, to.epoch) else {
            return;
        };
        if session.knows_set(key, version) {
            return;
        }
        session.announce(key, version, oldest);
        let head = announcement.clone();
        let body = Bytes::new();
        let frame = OutFrame { head, body, cargo };
        let stream = StreamName::of_flow(key.flow);
        self.links
            .push(self.me.epoch, to, stream, frame, &mut self.out);
    }

    /// Queues a retained batch of this node's own flow in a session, with its destination set.
    pub(crate) fn send_retained(&mut self, to: Recipient, key: FlowKey, batch: RetainedBatch) {
        let version = batch.known.set.version;
        let cargo = Cargo::Set { key, version };
        self.send_changes(to);
        self.announce_as(cargo, to, key, version, version, &batch.known.encoded);
        self.push_retained(to, key, batch);
    }

    /// Queues a retained batch in a session that has its destination set.
    pub(crate) fn push_retained(&mut self, to: Recipient, key: FlowKey, batch: RetainedBatch) {
        let cargo = Cargo::Forwarded {
            key,
            upto: batch.last,
            awaited: false,
        };
        let head = batch.head;
        let body = batch.body;
        let frame = OutFrame { head, body, cargo };
        let stream = StreamName::of_flow(key.flow);
        let pushed = self
            .links
            .push(self.me.epoch, to, stream, frame, &mut self.out);
        if pushed.is_some() {
            self.links.forwarded += batch.last + 1 - batch.first;
        }
    }

    /// Sends a control frame to a peer if it is linked, and returns whether it is.
    pub(crate) fn send_control_to(&mut self, node: NodeId, control: &Control<'_>) -> bool {
        let linked = self.links.is_linked(node);
        if linked {
            if !matches!(control, Control::Membership(_)) {
                self.links.on_message_control(node);
            }
            self.link_layer().send_control(node, control);
        }
        linked
    }

    /// Sends an encoded control frame to a peer if it is linked. A frame for several peers is thus encoded only once.
    pub(crate) fn send_encoded_to(&mut self, node: NodeId, frame: &Bytes) {
        if self.links.is_linked(node) {
            self.links.on_message_control(node);
            self.link_layer().send_encoded(node, || frame.clone());
        }
    }

    /// Sends digests, one frame to each peer; `digests` must be grouped by peer.
    ///
    /// Most frames are the same for all peers, and are encoded once.
    pub(crate) fn send_digests(&mut self, digests: &[(NodeId, FlowDigest)]) {
        let mut written: Option<(&[(NodeId, FlowDigest)], Bytes)> = None;
        let to_one = digests.chunk_by(|a, b| a.0 == b.0);
        for of_one in to_one.flat_map(in_frames) {
            let own_digests = || of_one.iter().map(|(_, digest)| digest);
            let same =
                |before: &[(NodeId, FlowDigest)]| before.iter().map(|(_, d)| d).eq(own_digests());
            let frame = match written.take() {
                Some((before, frame)) if same(before) => frame,
                _ => encode_control(&Control::Digest(own_digests().cloned().collect())),
            };
            self.send_encoded_to(of_one[0].0, &frame);
            written = Some((of_one, frame));
        }
    }

    pub(crate) fn send_acks(&mut self, node: NodeId, flows: Vec<FlowAck>) {
        self.links.on_acks(node);
        let epoch = self.links.incarnation_of_link(node);
        // The session may have to be created: the last one ended with the peer's previous incarnation, and none was needed since.
        let session = epoch.and_then(|epoch| self.links.session(node, epoch));
        let Some(session) = session else { return };
        let to = session.peer_epoch;
        let received = session.take_received();
        let acks = Acks {
            from: self.me.epoch,
            to,
            received,
            flows,
        };
        self.send_control_to(node, &Control::Acks(acks));
    }

    /// Schedules the tick that opens a route, if a call or an answer is queued for a peer without a link.
    ///
    /// Waiting for a dial to fail takes seconds when packets are dropped, and a node that has just joined has no link to most members.
    fn await_link(&mut self, node: NodeId) {
        let now = self.links.now;
        if self.links.note_link_needed(now, node) {
            let at = now + ROUTE_AFTER;
            self.lifecycle.tick_at = if self.lifecycle.tick_at > now {
                self.lifecycle.tick_at.min(at)
            } else {
                at
            };
        }
    }

    /// Whether a linked peer leaves far more answers unacknowledged than there is room for.
    ///
    /// This node's own calls do not count: calls that other holders did not get may be retried at a peer that has done nothing wrong.
    pub(crate) fn has_too_many_unacked_answers(&self, node: NodeId) -> bool {
        let session = self.links.get(node).and_then(|peer| peer.session.as_ref());
        session.is_some_and(|session| {
            let (answers, bytes) = session.stream(StreamName::Data).plain();
            answers > ANSWERS_MAX || bytes > 2 * self.limits.session_bytes_max
        })
    }

    /// Whether the session with a peer has room for the answer to a pull.
    /// However often the peer pulls, no more is queued for it than may be queued for any other peer.
    pub(crate) fn may_answer_pull(&self, node: NodeId, key: FlowKey) -> bool {
        let session = self.links.get(node).and_then(|peer| peer.session.as_ref());
        let bytes_max = self.limits.session_bytes_max / 2;
        let stream = StreamName::of_flow(key.flow);
        session.is_none_or(|session| session.stream(stream).bytes() < bytes_max)
    }
}

/// Whether a frame is a call, or a program's reply to one.
pub(super) fn is_message(head: &DataHead) -> bool {
    match head {
        DataHead::Answer { answer, .. } | DataHead::PartialAnswer { answer, .. } => {
            *answer == WireAnswer::Reply
        }
        head => matches!(head, DataHead::Call { .. }),
    }
}

/// The most unacknowledged answers to a peer that keeps calling.
/// This is far more than one node awaits, and takes a few hundred megabytes.
const ANSWERS_MAX: usize = 1 << 20;
/// How long this node waits for a link before it opens a route, after a link broke or when a call needs one.
pub(crate) const ROUTE_AFTER: Duration = Duration::from_millis(300);
