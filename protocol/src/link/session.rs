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

use rolecast_membership::{Audit, Epoch, NodeId, Time};

use crate::api::{CloseReason, FlowId, Origin, Output};
use crate::context::Notice;
use crate::link::backlog::Backlog;
use crate::link::route::Carrier;
use crate::link::silence::AckWatch;
use crate::link::stream::{Cargo, OutFrame, Stream, StreamName};
use crate::link::{LinkLayer, Links, Peer};
use crate::wire::{Acks, DataHead, FlowKey, Received};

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
    pub(super) ack_watch: AckWatch,
    /// The version of this node's record that was last queued for the peer; 0 if none was.
    pub(super) version_sent: u64,
    /// The version that the peer has acknowledged.
    pub(crate) version_arrived: u64,
    /// The numbers of the peer's data frames whose [copies](crate::link::express) were handled, and that are still to come.
    overtaken: BTreeSet<u64>,
    backlog: Option<Box<Backlog>>,
}

/// The most copies that may be ahead of their originals: those of a [backlog](crate::link::backlog), and a minute of an elector's packets.
const OVERTAKEN_MAX: usize = 20_000;

/// A stream that has carried nothing.
static UNUSED: Stream = Stream::new();

impl Session {
    pub(crate) fn new(peer_epoch: Epoch) -> Self {
        Session {
            peer_epoch,
            streams: [None, None],
            announced: BTreeSet::new(),
            ack_watch: AckWatch::default(),
            version_sent: 0,
            version_arrived: 0,
            overtaken: BTreeSet::new(),
            backlog: None,
        }
    }

    pub(super) fn has_room_for_copy(&self) -> bool {
        self.overtaken.len() < OVERTAKEN_MAX
    }

    /// Whether one of the peer's data frames, or a copy of it, was handled.
    pub(crate) fn has_handled(&self, number: u64) -> bool {
        number <= self.stream(StreamName::Data).received() || self.overtaken.contains(&number)
    }

    /// Records that the copy of a data frame was handled ahead of its original.
    pub(crate) fn on_copy_handled(&mut self, number: u64) {
        self.overtaken.insert(number);
    }

    /// Forgets the copies whose originals have come. Returns whether the frame that has just come is one of these originals.
    #[cold]
    fn take_overtaken(&mut self, head: &DataHead) -> bool {
        let received = self.stream(StreamName::Data).received();
        let mut last = None;
        while self
            .overtaken
            .first()
            .is_some_and(|first| *first <= received)
        {
            last = self.overtaken.pop_first();
        }
        // A report of skipped frames has taken the original's place, and covers other frames too.
        last == Some(received) && !matches!(head, DataHead::Skipped { .. })
    }

    /// The data stream, and the state of its backlog.
    pub(super) fn data_with_backlog(&mut self) -> (&mut Stream, &mut Option<Box<Backlog>>) {
        let stream = &mut self.streams[StreamName::Data as usize];
        let stream = stream.get_or_insert_with(|| Box::new(Stream::new()));
        (stream, &mut self.backlog)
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
    pub(super) fn is_valid_ack(&self, received: Received) -> bool {
        let mut streams = StreamName::ALL.into_iter().zip(received);
        streams.all(|(name, received)| self.stream(name).is_valid_ack(received))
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
    pub(super) fn release_forwarded(&mut self) -> Vec<(FlowKey, u64)> {
        let streams = self.streams.iter_mut().flatten();
        streams
            .flat_map(|stream| stream.release_forwarded())
            .collect()
    }

    /// Shrinks each stream that exceeds `bytes_max` to half of that, as far as its frames may be dropped; see [`Stream::skip`].
    /// Returns the forwarded batches that were dropped.
    pub(crate) fn bound(
        &mut self,
        bytes_max: usize,
        acknowledged: impl Fn(FlowId) -> u64,
    ) -> Vec<OutFrame> {
        let mut forwarded = Vec::new();
        for stream in self
            .streams
            .iter_mut()
            .flatten()
            .filter(|stream| stream.bytes() > bytes_max)
        {
            // Shrinking to half the limit makes this rare.
            let dropped = stream.skip(bytes_max / 2, &acknowledged);
            forwarded.extend(dropped.forwarded);
            for set in dropped.sets {
                self.announced.remove(&set);
            }
        }
        forwarded
    }

    /// Whether the peer knows this version of a destination set, or is about to.
    pub(crate) fn knows_set(&self, key: FlowKey, version: u32) -> bool {
        self.announced.contains(&(key, version))
    }

    /// Records that this version of a destination set is announced to the peer.
    /// Forgets the versions before `oldest`, to which nothing refers any more.
    pub(crate) fn announce(&mut self, key: FlowKey, version: u32, oldest: u32) {
        self.forget_sets(key, oldest);
        self.announced.insert((key, version));
    }

    pub(crate) fn announced_flows(&self) -> impl Iterator<Item = FlowKey> {
        self.announced.iter().map(|&(key, _)| key)
    }

    /// Forgets a flow.
    pub(crate) fn forget_flow(&mut self, key: FlowKey) {
        self.forget_sets(key, u32::MAX);
        self.announced.remove(&(key, u32::MAX));
    }

    pub(super) fn forget_flows(&mut self, origin: Origin, is_closed: impl Fn(FlowId) -> bool) {
        self.announced
            .retain(|(key, _)| key.origin() != origin || !is_closed(key.flow));
    }

    fn forget_sets(&mut self, key: FlowKey, before: u32) {
        while let Some(&set) = self.announced.range((key, 0)..(key, before)).next() {
            self.announced.remove(&set);
        }
    }

    /// All unacknowledged frames, each with whether it was ever handed to a link.
    pub(super) fn into_unacknowledged(self) -> impl Iterator<Item = (Cargo, bool)> {
        let streams = self.streams.into_iter().flatten();
        streams.flat_map(|stream| stream.into_unacknowledged())
    }

    /// How many frames were received from the peer. They count as acknowledged from here on.
    pub(super) fn take_received(&mut self) -> Received {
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
    pub(super) fn has_acked_all(&self) -> bool {
        self.used().all(|stream| stream.unacknowledged_bytes() == 0)
    }

    /// How many frames the session has queued and received in total.
    pub(crate) fn frames(&self) -> u64 {
        let frames = |stream: &Stream| stream.last_number() + stream.received();
        self.used().map(frames).sum()
    }

    pub(crate) fn audit(&self, audit: &mut Audit) {
        self.ack_watch.audit(self.is_settled(), audit);
    }

    /// How many frames were queued for the peer in total.
    pub(super) fn queued(&self) -> u64 {
        self.used().map(Stream::last_number).sum()
    }

    /// How many frames the peer has acknowledged.
    pub(super) fn arrived(&self) -> u64 {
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

/// The incarnation of a node to which a frame or a call is addressed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Recipient {
    pub(crate) node: NodeId,
    pub(crate) epoch: Epoch,
}

/// Where a data frame arrived from: the peer, the stream of its session, and the link or route.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StreamSource {
    pub(crate) node: NodeId,
    pub(crate) stream: StreamName,
    pub(crate) carrier: Carrier,
}

/// A numbered frame that is no duplicate.
pub(crate) struct Admitted {
    pub(crate) from: Origin,
    /// How many frame numbers it stands for.
    pub(crate) count: u64,
    /// Whether so much is unacknowledged that the acknowledgement must not wait.
    pub(crate) ack_now: bool,
    /// Whether its copy came first.
    pub(crate) is_handled: bool,
}

impl Links {
    /// Counts a numbered frame as received in its session; returns `None` if it is a duplicate or belongs to no session.
    pub(crate) fn admit(
        &mut self,
        now: Time,
        source: StreamSource,
        head: &DataHead,
        bytes: usize,
    ) -> Result<Option<Admitted>, &'static str> {
        let StreamSource {
            node,
            stream,
            carrier,
        } = source;
        let peer = self.get_mut(node).expect("only known peers send frames");
        if peer.session.is_none() {
            return Ok(None);
        }
        let count = match head {
            DataHead::Skipped { count, .. } if *count > FRAME_NUMBER_MAX => {
                return Err("an impossible number of skipped frames");
            }
            DataHead::Skipped { count, .. } => *count,
            _ => 1,
        };
        let Some(repeated) = peer.receiving(stream, carrier) else {
            return Ok(None);
        };
        let again = count.min(*repeated);
        *repeated -= again;
        let count = count - again;
        if count == 0 {
            return Ok(None);
        }
        let session = peer
            .session
            .as_mut()
            .expect("the session was checked above");
        let epoch = session.peer_epoch;
        let received = session.stream_mut(stream);
        if received.received() + count > FRAME_NUMBER_MAX {
            return Err("more frames than there can be");
        }
        received.on_received(now, count, bytes);
        let enough = match stream {
            StreamName::Data => ACK_BYTES,
            // The sender derives its bulk window from the round-trip time.
            StreamName::Bulk => BULK_ACK_BYTES,
        };
        Ok(Some(Admitted {
            from: Origin { node, epoch },
            count,
            ack_now: received.unacknowledged_bytes() >= enough,
            is_handled: stream == StreamName::Data
                && !session.overtaken.is_empty()
                && session.take_overtaken(head),
        }))
    }

    /// Withdraws a data frame from the session with this incarnation of a peer, if it was never handed to a link. Returns whether it did.
    pub(crate) fn withdraw(&mut self, to: Recipient, frame: u64) -> bool {
        let Recipient { node, epoch } = to;
        let session = self.get_mut(node).and_then(|peer| peer.session.as_mut());
        let session = session.filter(|session| session.peer_epoch == epoch);
        session.is_some_and(|session| session.stream_mut(StreamName::Data).withdraw(frame))
    }
}

impl LinkLayer<'_> {
    pub(crate) fn on_resume(
        &mut self,
        source: StreamSource,
        from: Epoch,
        to: Epoch,
        first: u64,
        generation: u64,
    ) -> Result<(), &'static str> {
        let StreamSource {
            node,
            stream,
            carrier,
        } = source;
        if first == 0 || first > FRAME_NUMBER_MAX {
            return Err("a session that resumes at an impossible frame");
        }
        if matches!(carrier, Carrier::Route(incarnation, _) if incarnation != from) {
            return Err("a session of another incarnation than that of its route");
        }
        self.enter_incarnation(node, from);
        // The peer's data frames may overtake its hello, and other members may ask whether this incarnation exists.
        self.membership.note_incarnation(node, from);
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
            peer.has_discarded_stream |= to == own && peer.dead_epoch == Some(from);
            peer.resume(stream, carrier, repeated);
        }
        Ok(())
    }

    /// Makes a peer repeat its unacknowledged frames. It does that only over another link or route, so the present ones are closed.
    pub(crate) fn force_resume(&mut self, now: Time, node: NodeId) {
        self.close_both_routes(now, node);
        if let Some(link) = self.links.get(node).and_then(Peer::direct) {
            let reason = CloseReason::Stalled;
            self.out.push_back(Output::Close { link, reason });
            self.links.cancel_idle_close(node);
            self.on_link_down(now, link);
        }
    }

    /// Frees the frames that a peer has acknowledged, and returns their cargo; `None` if the acknowledgement is for another session.
    pub(crate) fn on_session_acks(
        &mut self,
        node: NodeId,
        acks: &Acks,
    ) -> Result<Option<Vec<Cargo>>, &'static str> {
        if self.links.incarnation_of_link(node) == Some(acks.from) {
            // Sessions are created on demand, and none may have been needed since an incarnation of either node ended.
            self.links.session(node, acks.from);
        }
        let session = self
            .links
            .get_mut(node)
            .and_then(|peer| peer.session.as_mut());
        let Some(session) =
            session.filter(|s| s.peer_epoch == acks.from && acks.to == self.me.epoch)
        else {
            return Ok(None);
        };
        // Only frame counts are checked. A peer may in good faith acknowledge more of a flow than was sent, if a third member gave it that number.
        if !session.is_valid_ack(acks.received) {
            return Err("an acknowledgement of more than was sent");
        }
        let cargo = session.acknowledge(acks.received);
        if !cargo.is_empty() {
            self.links.restart_ack_watch(node);
        }
        let [_, bulk] = acks.received;
        self.links.on_bulk_acknowledged(node, bulk);
        self.links.pump(self.me.epoch, node, self.out);
        Ok(Some(cargo))
    }

    /// Ends the session with an earlier incarnation of a peer, because this one is known to exist.
    pub(crate) fn enter_incarnation(&mut self, node: NodeId, epoch: Epoch) {
        let unacked = self.links.enter_incarnation(node, epoch);
        self.notify(Notice::IncarnationsEnded {
            node,
            before: epoch,
            unacked,
        });
    }

    /// Stops holding back acknowledgements for the batches forwarded to a peer.
    pub(super) fn release_forwarded(&mut self, node: NodeId) {
        let peer = self.links.get_mut(node);
        let session = peer.and_then(|peer| peer.session.as_mut());
        let released = session.map(|session| session.release_forwarded());
        for (key, upto) in released.unwrap_or_default() {
            self.notify(Notice::Released { key, upto });
        }
    }
}

/// After this many received bytes, an acknowledgement is sent at once.
const ACK_BYTES: usize = 128 << 10;
/// As [`ACK_BYTES`], of the bulk stream.
const BULK_ACK_BYTES: usize = 16 << 10;
/// No frame has a number above this.
const FRAME_NUMBER_MAX: u64 = 1 << 62;
