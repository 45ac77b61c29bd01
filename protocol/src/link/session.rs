//! Sessions: a perfect point-to-point channel between two incarnations.
//!
//! The textbook builds its broadcasts on links that lose, duplicate and invent nothing (Cachin, Guerraoui, Rodrigues: "Introduction to Reliable and Secure Distributed Programming", 2011, module 2.3).
//! QUIC streams have these properties only while their connection lasts.
//! A session provides them across connections.
//! Data frames are numbered from 1 and kept until the peer acknowledges them. When a link comes back, the sender retransmits from the first frame that the peer lacks.
//! The receiver accepts each frame once and in order.
//!
//! A session has two streams, each with its own frame numbers and its own QUIC stream, so that large payloads do not delay small messages.

use std::collections::BTreeSet;

use bytes::Bytes;
use rolecast_membership::{Epoch, NodeId, Time};

use crate::api::{CallId, FlowId, Origin, ReplyTo, StreamKind};
use crate::canary::planted;
use crate::engine::Engine;
use crate::link::route::Carrier;
use crate::link::stream::{Cargo, OutFrame, Received, Stream, StreamName};
use crate::receiver::receive::{BatchNumbers, TOO_MUCH};
use crate::wire::digest::Span;
use crate::wire::{Acks, Control, DataHead, FlowAck, FlowKey, SEQ_MAX, decode_data};

/// The session with one incarnation of a peer, in both directions.
///
/// Most peers of a large mesh never send each other anything, so each stream is allocated on first use.
#[derive(Debug)]
pub(crate) struct Session {
    /// The peer's incarnation.
    pub(crate) peer_epoch: Epoch,
    /// In the order of [`StreamName::ALL`].
    streams: [Option<Box<Stream>>; 2],
    /// The destination set versions of each flow that were announced in this session, and to which batches may still refer.
    announced: BTreeSet<(FlowKey, u32)>,
    /// How many frames the peer had acknowledged at the last progress check, if any were unacknowledged then.
    looked_at: Option<u64>,
}

/// A stream that has carried nothing.
static UNUSED: Stream = Stream::new();

impl Session {
    pub(crate) fn new(peer_epoch: Epoch) -> Self {
        Session {
            peer_epoch,
            streams: [None, None],
            announced: BTreeSet::new(),
            looked_at: None,
        }
    }

    /// One of the session's streams.
    pub(crate) fn stream(&self, name: StreamName) -> &Stream {
        self.streams[name as usize].as_deref().unwrap_or(&UNUSED)
    }

    /// One of the session's streams, allocated on first use.
    pub(crate) fn stream_mut(&mut self, name: StreamName) -> &mut Stream {
        let stream = &mut self.streams[name as usize];
        stream.get_or_insert_with(|| Box::new(Stream::new()))
    }

    /// Whether the peer can have received this many frames of each stream.
    pub(crate) fn may_have(&self, received: Received) -> bool {
        let mut streams = StreamName::ALL.into_iter().zip(received);
        streams.all(|(name, received)| self.stream(name).may_have(received))
    }

    /// Records how many frames of each stream the peer has received. Returns the cargo of the frames that this acknowledges for the first time.
    pub(crate) fn acknowledge(&mut self, received: Received) -> Vec<Cargo> {
        let streams = self.streams.iter_mut().zip(received);
        streams
            .filter_map(|(stream, received)| Some(stream.as_mut()?.acknowledge(received)))
            .flatten()
            .collect()
    }

    /// Stops flow acknowledgements from waiting for the queued forwarded batches. Returns the batches that were awaited.
    pub(crate) fn release_relays(&mut self) -> Vec<(FlowKey, u64)> {
        let streams = self.streams.iter_mut().flatten();
        streams.flat_map(|stream| stream.release_relays()).collect()
    }

    /// Shrinks each stream that exceeds `bytes_max` to half of that, as far as its frames may be dropped; see [`Stream::skip`].
    /// Returns the forwarded batches that were dropped.
    pub(crate) fn bound(
        &mut self,
        bytes_max: usize,
        acknowledged: impl Fn(FlowId) -> u64,
    ) -> Vec<OutFrame> {
        let mut relays = Vec::new();
        for stream in self
            .streams
            .iter_mut()
            .flatten()
            .filter(|stream| stream.bytes() > bytes_max)
        {
            // Shrinking to half the limit makes this rare.
            let dropped = stream.skip(bytes_max / 2, &acknowledged);
            relays.extend(dropped.relays);
            for set in dropped.sets {
                self.announced.remove(&set);
            }
        }
        relays
    }

    /// Whether the peer knows this version of a destination set, or is about to.
    pub(crate) fn knows_set(&self, key: FlowKey, version: u32) -> bool {
        let flow = (key, 0)..=(key, u32::MAX);
        self.announced.contains(&(key, version))
            || planted!(DestSetAnnouncedOnce) && self.announced.range(flow).next().is_some()
    }

    /// Records that this version of a destination set is announced to the peer.
    /// Forgets the versions before `oldest`, to which nothing refers any more.
    pub(crate) fn announce(&mut self, key: FlowKey, version: u32, oldest: u32) {
        self.forget_sets(key, oldest);
        self.announced.insert((key, version));
    }

    /// Forgets a flow.
    pub(crate) fn forget_flow(&mut self, key: FlowKey) {
        self.forget_sets(key, u32::MAX);
        self.announced.remove(&(key, u32::MAX));
    }

    fn forget_sets(&mut self, key: FlowKey, before: u32) {
        while let Some(&set) = self.announced.range((key, 0)..(key, before)).next() {
            self.announced.remove(&set);
        }
    }

    /// All unacknowledged frames, each with whether it was ever handed to a link.
    pub(crate) fn into_unacknowledged(self) -> impl Iterator<Item = (Cargo, bool)> {
        let streams = self.streams.into_iter().flatten();
        streams.flat_map(|stream| stream.into_unacknowledged())
    }

    /// How many frames were received from the peer. They count as acknowledged from here on.
    pub(crate) fn take_received(&mut self) -> Received {
        let streams = self.streams.each_mut();
        streams.map(|stream| stream.as_mut().map_or(0, |stream| stream.take_received()))
    }

    /// How many frames were received from the peer.
    pub(crate) fn received(&self) -> Received {
        StreamName::ALL.map(|name| self.stream(name).received())
    }

    /// Bytes kept for the peer in the fuller of the two streams.
    pub(crate) fn bytes_max(&self) -> usize {
        self.used().map(Stream::bytes).max().unwrap_or(0)
    }

    /// Bytes kept for the peer.
    pub(crate) fn bytes(&self) -> usize {
        self.used().map(Stream::bytes).sum()
    }

    /// Whether this node has acknowledged every frame that it received.
    pub(crate) fn owes_nothing(&self) -> bool {
        self.used().all(|stream| stream.unacknowledged_bytes() == 0)
    }

    /// How many frames the session has queued and received in total.
    pub(crate) fn frames(&self) -> u64 {
        let frames = |stream: &Stream| stream.last_number() + stream.received();
        self.used().map(frames).sum()
    }

    /// Whether frames were unacknowledged at the last progress check, and the peer has acknowledged none since.
    pub(crate) fn is_stuck(&self) -> bool {
        self.looked_at == Some(self.arrived())
    }

    /// Checks progress: returns whether the session is stuck, and starts the next interval.
    pub(crate) fn look(&mut self) -> bool {
        let stuck = self.is_stuck();
        self.looked_at = (!self.is_settled()).then(|| self.arrived());
        stuck
    }

    /// How many frames the peer has acknowledged.
    fn arrived(&self) -> u64 {
        self.used().map(Stream::arrived).sum()
    }

    /// Whether the peer has acknowledged everything.
    pub(crate) fn is_settled(&self) -> bool {
        self.used().all(Stream::is_settled)
    }

    /// Marks all frames queued so far as frames that must be acknowledged before this node stops.
    pub(crate) fn begin_stop(&mut self) {
        for stream in self.streams.iter_mut().flatten() {
            stream.begin_stop();
        }
    }

    /// Whether the peer has acknowledged all frames that a stopping node waits for.
    pub(crate) fn may_stop(&self) -> bool {
        self.used().all(Stream::may_stop)
    }

    fn used(&self) -> impl Iterator<Item = &Stream> {
        self.streams.iter().flatten().map(|stream| &**stream)
    }
}

/// After this many received bytes, an acknowledgement is sent at once.
const ACK_BYTES: usize = 128 << 10;
/// As [`ACK_BYTES`], of the bulk stream.
const BULK_ACK_BYTES: usize = 16 << 10;
/// No frame has a number above this.
const FRAME_NUMBER_MAX: u64 = 1 << 62;
/// The most unacknowledged answers to a peer that keeps calling.
/// This is far more than one node awaits, and takes a few hundred megabytes.
const ANSWERS_MAX: usize = 1 << 20;

impl Engine {
    pub(crate) fn on_data(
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
                self.on_resume(now, (node, stream, carrier), resumed)
            }
            DataHead::Relay(head) => {
                // The variant tag has several encodings, so nesting has to be checked after decoding too.
                if matches!(carrier, Carrier::Route(..)) {
                    return Err("a relayed frame within a relayed frame");
                }
                self.on_relay(now, (node, stream_kind), head, body)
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
        let peer = self.links.get_mut(node).expect("a frame came from it");
        if peer.session.is_none() {
            return Ok(());
        }
        let count = match &head {
            DataHead::Skipped { count, .. } if *count > FRAME_NUMBER_MAX => {
                return Err("a word about an impossible number of frames");
            }
            DataHead::Skipped { count, .. } => *count,
            _ => 1,
        };
        let Some(repeated) = peer.receiving(stream, carrier) else {
            return Ok(());
        };
        let again = count.min(*repeated);
        *repeated -= again;
        if again == count {
            return Ok(());
        }
        let session = peer.session.as_mut().expect("it was just there");
        let origin = Origin {
            node,
            epoch: session.peer_epoch,
        };
        let received = session.stream_mut(stream);
        if received.received() + (count - again) > FRAME_NUMBER_MAX {
            return Err("more frames than there can be");
        }
        received.on_received(now, count - again, frame.len());
        let enough = match stream {
            StreamName::Data => ACK_BYTES,
            // The sender derives its bulk window from the round-trip time.
            StreamName::Bulk => BULK_ACK_BYTES,
        };
        let ack_now = received.unacknowledged_bytes() >= enough;
        self.receiver.acks.tell_soon(now, node);
        let taken = self.on_head(now, (origin, stream), head, body, frame);
        if taken == Err(TOO_MUCH)
            && let Some(session) = self.links.session(node, origin.epoch)
        {
            // The sender retransmits the frame over the next link, when there may be room.
            session.stream_mut(stream).on_refused(count - again);
        }
        taken?;
        if ack_now {
            self.send_acks_to(node);
        }
        Ok(())
    }

    pub(crate) fn on_resume(
        &mut self,
        now: Time,
        (node, stream, carrier): (NodeId, StreamName, Carrier),
        (from, to, first, generation): (Epoch, Epoch, u64, u64),
    ) -> Result<(), &'static str> {
        if first == 0 || first > FRAME_NUMBER_MAX {
            return Err("a session that resumes at an impossible frame");
        }
        if matches!(carrier, Carrier::Route(incarnation, _) if incarnation != from) {
            return Err("a session of another incarnation than that of its route");
        }
        let ended = self.links.enter_incarnation(node, from);
        self.on_incarnation_ended(now, node, from, ended);
        // The peer's data frames may overtake its hello, and other members may ask whether this incarnation exists.
        self.group.membership.note_incarnation(node, from);
        let own = self.me.epoch;
        let repeated = match self.links.session(node, from) {
            Some(session) if to == own => {
                let stream = session.stream_mut(stream);
                match stream.resume_received(first, generation) {
                    Some(repeated) => Some(repeated),
                    // Another link or route has already carried a later generation.
                    None => return Ok(()),
                }
            }
            _ => None,
        };
        if let Some(peer) = self.links.get_mut(node) {
            peer.resume(stream, carrier, repeated);
        }
        Ok(())
    }

    pub(crate) fn on_head(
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
            DataHead::DestSet(set) => self.on_dest_set(now, from, set, frame)?,
            DataHead::Batch {
                key, first, count, ..
            } if self.quarantines((from, stream), (key, last_of(first, count)), frame) => {}
            DataHead::GivenUp { key, upto, .. }
                if self.quarantines((from, stream), (key, upto), frame) => {}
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
                self.on_skipped(now, &flows);
            }
            DataHead::Call { .. } if self.owes_acknowledgements(from.node) => {
                return Err("it calls and does not acknowledge the answers");
            }
            DataHead::Call {
                call,
                role,
                wants_reply,
            } => {
                self.links.on_small(now);
                self.on_call(from, CallId(call), &role, wants_reply, body);
            }
            DataHead::Answer { call, answer } => {
                self.links.on_small(now);
                self.on_answer(from, CallId(call), answer, body);
            }
            DataHead::Cancel { call } => self.on_cancel(ReplyTo {
                origin: from,
                call: CallId(call),
            }),
            head => self.on_flow_word(now, from, head)?,
        }
        Ok(())
    }

    /// Handles a flow's control message, from a member to the origin or to other members, or from the origin to a member.
    fn on_flow_word(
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
            } => self.on_finished(from, flow, registration, refused),
            DataHead::Rejoin {
                flow,
                registration,
                upto,
            } => {
                self.on_rejoin(from, (flow, registration), upto);
            }
            DataHead::LeftOut {
                flow,
                registration,
                upto,
            } => {
                self.on_left_out(now, from, (flow, registration), upto)?;
            }
            DataHead::GivenUp { key, first, upto } => {
                let last = upto.min(SEQ_MAX);
                let first = first.min(last);
                self.on_given_up(now, from.node, key, Span { first, last });
            }
            // `on_head` handles all other frames.
            _ => {}
        }
        Ok(())
    }

    /// Whether a linked peer leaves far more answers unacknowledged than there is room for.
    ///
    /// This node's own calls do not count: calls that other holders did not get may be retried at a peer that has done nothing wrong.
    pub(crate) fn owes_acknowledgements(&self, node: NodeId) -> bool {
        let session = self.links.get(node).and_then(|peer| peer.session.as_ref());
        session.is_some_and(|session| {
            let (answers, bytes) = session.stream(StreamName::Data).plain();
            answers > ANSWERS_MAX || bytes > 2 * self.limits.session_bytes_max
        })
    }

    pub(crate) fn on_acks(
        &mut self,
        now: Time,
        node: NodeId,
        acks: Acks,
    ) -> Result<(), &'static str> {
        if self.links.incarnation_of_link(node) == Some(acks.from) {
            // Sessions are created on demand, and none may have been needed since an incarnation of either node ended.
            self.links.session(node, acks.from);
        }
        if acks.to == self.me.epoch
            && let Some(session) = self
                .links
                .get_mut(node)
                .and_then(|peer| peer.session.as_mut())
            && session.peer_epoch == acks.from
        {
            // Only frame counts are checked. A peer may in good faith acknowledge more of a flow than was sent, if a third member gave it that number.
            if !session.may_have(acks.received) {
                return Err("an acknowledgement of more than was sent");
            }
            let arrived = session.acknowledge(acks.received);
            let [_, bulk] = acks.received;
            self.links.on_bulk_acknowledged(node, bulk);
            self.links.pump(self.me.epoch, node, &mut self.out);
            self.on_cargo_arrived(now, (node, acks.from), arrived);
            self.on_flow_acks(now, node, acks.from, &acks.flows);
        }
        self.wake_refused_flows();
        self.wake_refused_answers(node);
        Ok(())
    }

    /// Sends a peer the session and flow acknowledgements that are due to it.
    pub(crate) fn send_acks_to(&mut self, node: NodeId) {
        let flows = self.take_flow_acks(node);
        self.receiver.acks.told(node);
        self.send_acks(node, flows);
    }

    pub(crate) fn send_acks(&mut self, node: NodeId, flows: Vec<FlowAck>) {
        let epoch = self.links.incarnation_of_link(node);
        // The session may have to be created: the last one ended with the peer's previous incarnation, and none was needed since.
        let session = epoch.and_then(|epoch| self.links.session(node, epoch));
        let Some(session) = session else { return };
        let (to, received) = (session.peer_epoch, session.take_received());
        let acks = Acks {
            from: self.me.epoch,
            to,
            received,
            flows,
        };
        self.send_control_to(node, &Control::Acks(acks));
    }

    /// Handles the cargo of frames that a peer has acknowledged.
    pub(crate) fn on_cargo_arrived(&mut self, now: Time, to: (NodeId, Epoch), arrived: Vec<Cargo>) {
        let mut own: Vec<(FlowId, u64)> = Vec::new();
        for cargo in arrived {
            match cargo {
                Cargo::Relay {
                    key,
                    upto,
                    awaited: true,
                } => self.on_relayed(now, key, upto),
                // Frames are acknowledged in order, so the last of consecutive batches of a flow covers the others.
                Cargo::Own { flow, upto, .. } => match own.last_mut() {
                    Some(last) if last.0 == flow => last.1 = upto,
                    _ => own.push((flow, upto)),
                },
                _ => {}
            }
        }
        self.on_own_arrived(now, to, &own);
    }

    /// Appends a frame to a session's data stream and sends as much as possible. Returns the frame's number.
    pub(crate) fn push(
        &mut self,
        to: (NodeId, Epoch),
        head: &DataHead,
        body: Bytes,
        cargo: Cargo,
    ) -> Option<u64> {
        let is_call = matches!(head, DataHead::Call { .. } | DataHead::Answer { .. });
        if is_call {
            self.links.on_small(self.links.now);
        }
        let frame = OutFrame {
            head: self.links.heads.encode(head),
            body,
            cargo,
        };
        let to = (to.0, to.1, StreamName::Data);
        let number = self.links.push(self.me.epoch, to, frame, &mut self.out);
        self.acknowledge_along(to.0);
        if is_call && number.is_some() {
            self.await_link(to.0);
        }
        number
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
