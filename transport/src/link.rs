//! A connection that carries frames, from its announcement to its end.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use bytes::Bytes;
use quinn_proto::{Connection, Dir, Event, StreamEvent, StreamId, VarInt};
use rolecast_membership::{May, NodeId};
use rustls::pki_types::{CertificateDer, UnixTime};

use crate::event::{LinkEnd, StreamKind, TransportEvent};
use crate::problem::{Problem, code};
use crate::reader::{ReadEnd, StreamReader};
use crate::shared::Shared;
use crate::timing::{CLOSE_AFTER_FINISH, LINGER};
use crate::tls;
use crate::trust::Trust;
use crate::writer::StreamWriter;

/// Names one connection to one node, for the methods of its [`Transport`](crate::Transport).
///
/// What is sent over a link that has ended goes nowhere, and the driver hears of the end as [`LinkDown`](TransportEvent::LinkDown).
#[derive(Clone, Debug)]
pub struct Link {
    pub(crate) id: u64,
    /// The connection's place in the transport's table.
    pub(crate) slot: usize,
    pub(crate) peer: NodeId,
    pub(crate) addr: SocketAddr,
    pub(crate) may: May,
}

/// The code that goes with a driver's reason for closing a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CloseCode(pub u16);

impl CloseCode {
    /// The mesh admits no further member. A dial that ends with it fails with [`DialError::MeshFull`](crate::DialError::MeshFull).
    pub const MESH_FULL: CloseCode = CloseCode(5);
}

/// The statistics of a connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct LinkStats {
    /// The smoothed round trip time.
    pub rtt: Duration,
    /// Bytes of UDP payload sent.
    pub bytes_sent: u64,
    /// Packets sent.
    pub packets_sent: u64,
    /// Sent packets that were declared lost.
    pub packets_lost: u64,
    /// The largest packet that the path is known to carry, in bytes of UDP payload.
    pub mtu: u16,
}

impl Link {
    /// The id of this connection, unique within its transport.
    #[must_use]
    pub fn id(&self) -> u64 {
        self.id
    }

    /// The peer's id.
    #[must_use]
    pub fn peer(&self) -> NodeId {
        self.peer
    }

    /// The roles to which the peer's certificate restricts it.
    #[must_use]
    pub fn may(&self) -> May {
        self.may.clone()
    }

    /// The peer's address.
    #[must_use]
    pub fn addr(&self) -> SocketAddr {
        self.addr
    }
}

/// The streams of a link. The arrays are in the order of [`StreamKind::ALL`].
pub(crate) struct LinkState {
    pub(crate) link: Link,
    phase: Phase,
    writers: [StreamWriter; 3],
    /// A reader is removed at the end of its stream.
    readers: [Option<StreamReader>; 3],
    /// The streams that have become readable since the transport last looked.
    pub(crate) readable: [bool; 3],
    /// The bytes of frames that QUIC has accepted, and that have not been reported.
    pub(crate) written: [usize; 3],
    /// By how much `written` has grown since the transport last looked.
    pub(crate) newly_written: usize,
    opened: Instant,
    opened_at: UnixTime,
    /// The generation of this node's trust against which the peer's chain was last verified.
    verified: u64,
    /// The path's MTU, if it was known when the link opened.
    known_mtu: Option<u16>,
}

enum Phase {
    Open,
    /// The peer has finished all its streams, and has to close the connection.
    Finished {
        until: Instant,
    },
    /// This end closes the connection once the peer has everything that was queued.
    Lingering(Linger),
    /// The connection is closed, and the frames that arrived before are still being read.
    Closed(LinkEnd),
}

struct Linger {
    until: Instant,
    code: VarInt,
    reason: String,
    /// How many streams the peer has yet to acknowledge to their end; `None` while frames are queued.
    unacknowledged: Option<usize>,
}

impl LinkState {
    pub(crate) fn new(
        link: Link,
        quic: &Connection,
        sends: [StreamId; 3],
        shared: &Shared,
        now: Instant,
    ) -> Self {
        let reader = |kind| {
            let frame_bytes_max = match kind {
                StreamKind::Control => shared.limits.control_frame_bytes_max,
                StreamKind::Data | StreamKind::Bulk => shared.limits.data_frame_bytes_max,
            };
            Some(StreamReader::new(peers_stream(quic, kind), frame_bytes_max))
        };
        LinkState {
            phase: Phase::Open,
            writers: sends.map(StreamWriter::new),
            readers: StreamKind::ALL.map(reader),
            readable: [true; 3],
            written: [0; 3],
            newly_written: 0,
            opened: now,
            opened_at: UnixTime::now(),
            verified: 0,
            known_mtu: shared.packet_sizes.of(link.addr),
            link,
        }
    }

    /// Whether the link takes further frames.
    pub(crate) fn is_open(&self) -> bool {
        matches!(self.phase, Phase::Open | Phase::Finished { .. })
    }

    /// When [`LinkState::advance`] is due.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        match self.phase {
            Phase::Finished { until } | Phase::Lingering(Linger { until, .. }) => Some(until),
            Phase::Open | Phase::Closed(_) => None,
        }
    }

    pub(crate) fn queue_frame(&mut self, kind: StreamKind, head: Bytes, body: Bytes) {
        if self.is_open() {
            self.writers[kind as usize].push(head, body);
        }
    }

    pub(crate) fn on_event(&mut self, quic: &mut Connection, now: Instant, event: Event) {
        match event {
            Event::Stream(StreamEvent::Readable { id }) => {
                if let Some(is_readable) = self.readable.get_mut(id.index() as usize) {
                    *is_readable = true;
                }
            }
            Event::Stream(StreamEvent::Opened { .. }) => self.readable = [true; 3],
            Event::DatagramReceived => self.readable[StreamKind::Control as usize] = true,
            Event::Stream(StreamEvent::Finished { .. }) => {
                if let Phase::Lingering(linger) = &mut self.phase {
                    linger.unacknowledged = linger.unacknowledged.map(|streams| streams - 1);
                }
            }
            Event::Stream(StreamEvent::Stopped { .. }) => {
                self.fail(quic, now, &Problem::stopped_reading());
            }
            Event::ConnectionLost { reason } => self.on_closed(Problem::from(reason).as_link_end()),
            _ => {}
        }
    }

    /// Hands the queued frames to QUIC, and closes the connection if that is due.
    pub(crate) fn advance(&mut self, quic: &mut Connection, now: Instant) {
        if let Err(problem) = self.write(quic) {
            return self.fail(quic, now, &problem);
        }
        match &mut self.phase {
            // The peer may have closed the connection: its close packet is sent only once, and may be lost.
            Phase::Finished { until } if *until <= now => {
                let reason = "not closed in time";
                self.close_now(quic, now, code::TIMED_OUT, reason, LinkEnd::TimedOut);
            }
            Phase::Lingering(linger) if linger.until <= now || linger.unacknowledged == Some(0) => {
                let reason = std::mem::take(&mut linger.reason);
                let code = linger.code;
                self.close_now(quic, now, code, &reason, LinkEnd::ClosedHere);
            }
            _ => {}
        }
    }

    fn write(&mut self, quic: &mut Connection) -> Result<(), Problem> {
        let control = &mut self.writers[StreamKind::Control as usize];
        control.write(quic)?;
        if control.queued_bytes() > CONTROL_BYTES_MAX {
            let what = "it leaves urgent frames unread";
            return Err(Problem::Violation(what.to_owned()));
        }
        for kind in [StreamKind::Data, StreamKind::Bulk] {
            let bytes = self.writers[kind as usize].write(quic)?;
            self.written[kind as usize] += bytes;
            self.newly_written += bytes;
        }
        if let Phase::Lingering(linger) = &mut self.phase
            && linger.unacknowledged.is_none()
            && self.writers.iter().all(StreamWriter::is_empty)
        {
            for writer in &self.writers {
                let finished = quic.send_stream(writer.id()).finish();
                finished.map_err(|_| Problem::stopped_reading())?;
            }
            linger.unacknowledged = Some(self.writers.len());
        }
        Ok(())
    }

    /// Appends about `frames_max` frames of one stream at most. Datagrams come with the control frames.
    pub(crate) fn read(
        &mut self,
        quic: &mut Connection,
        now: Instant,
        stream_kind: StreamKind,
        frames_max: usize,
        into: &mut Vec<TransportEvent>,
    ) {
        let id = self.link.id;
        let index = stream_kind as usize;
        let on_frame = |bytes| {
            into.push(TransportEvent::Frame {
                id,
                stream_kind,
                bytes,
            });
        };
        let reader = self.readers[index].as_mut();
        match reader.map(|reader| reader.read(quic, frames_max, on_frame)) {
            Some(Ok(ReadEnd::Share)) => self.readable[index] = true,
            Some(Ok(ReadEnd::Empty)) if !matches!(self.phase, Phase::Closed(_)) => {}
            Some(Ok(ReadEnd::Empty | ReadEnd::Finished)) => self.readers[index] = None,
            Some(Err(problem)) => return self.fail(quic, now, &problem),
            None => {}
        }
        // A datagram that says farewell must not overtake the last acknowledgements.
        if stream_kind == StreamKind::Control {
            while let Some(bytes) = quic.datagrams().recv() {
                into.push(TransportEvent::Datagram { id, bytes });
            }
        }
        if matches!(self.phase, Phase::Open) && self.readers.iter().all(Option::is_none) {
            let until = now + CLOSE_AFTER_FINISH;
            self.phase = Phase::Finished { until };
        }
    }

    /// The link's last event, if the connection is closed and everything has been read.
    pub(crate) fn end(
        &self,
        quic: &Connection,
        now: Instant,
        shared: &mut Shared,
    ) -> Option<TransportEvent> {
        let Phase::Closed(why) = &self.phase else {
            return None;
        };
        if self.readers.iter().any(Option::is_some) {
            return None;
        }
        let link = &self.link;
        let mtu = quic.current_mtu();
        match self.known_mtu {
            None => shared.packet_sizes.learn(link.addr, mtu, now - self.opened),
            Some(known) if mtu < known => shared.packet_sizes.forget(link.addr),
            Some(_) => {}
        }
        shared.peers.ended(link.peer, link.slot);
        Some(TransportEvent::LinkDown {
            id: link.id,
            peer: link.peer,
            why: why.clone(),
        })
    }

    /// Closes the link if the peer's credential has ended, or this node has ceased to trust its CA.
    pub(crate) fn review(&mut self, quic: &mut Connection, now: Instant, trust: &Trust) {
        let generation = trust.generation();
        let is_stale = std::mem::replace(&mut self.verified, generation) != generation;
        let is_trusted =
            || tls::is_signed_by(&chain_of(quic), &trust.material().roots, self.opened_at);
        let Link { peer, addr, .. } = self.link;
        if let Some(why) = trust.objection(&self.link.may) {
            tracing::warn!(%peer, %addr, %why, "link closed");
            self.close_now(quic, now, code::REFUSED, &why, LinkEnd::ClosedHere);
        } else if is_stale && !is_trusted() {
            // A peer that has the current secret is back with the next handshake.
            let why = "it was opened with a secret or a CA that is not trusted any more";
            tracing::info!(%peer, %addr, why, "link closed");
            self.close_now(quic, now, code::REFUSED, why, LinkEnd::ClosedHere);
        }
    }

    /// Closes the link once the peer has what is queued.
    pub(crate) fn close_when_flushed(&mut self, now: Instant, code: VarInt, reason: &str) {
        if self.is_open() {
            self.phase = Phase::Lingering(Linger {
                until: now + LINGER,
                code,
                reason: reason.to_owned(),
                unacknowledged: None,
            });
        }
    }

    /// Closes the connection at once because another one took its place.
    pub(crate) fn close_replaced(&mut self, quic: &mut Connection, now: Instant) {
        tracing::info!(peer = %self.link.peer, link = self.link.id, "link replaced by another connection to the same node");
        let reason = "another connection between the two nodes took its place";
        self.close_now(quic, now, code::REPLACED, reason, LinkEnd::Replaced);
    }

    /// Closes the connection at once because the peer broke the protocol, and reads no further frames.
    fn fail(&mut self, quic: &mut Connection, now: Instant, problem: &Problem) {
        let (code, what) = problem.to_peer();
        if !matches!(self.phase, Phase::Closed(_)) {
            tracing::warn!(peer = %self.link.peer, addr = %self.link.addr, why = %what, "link closed: the peer broke the protocol");
        }
        self.close_now(quic, now, code, &what, problem.as_link_end());
        self.readers = Default::default();
    }

    fn close_now(
        &mut self,
        quic: &mut Connection,
        now: Instant,
        code: VarInt,
        reason: &str,
        why: LinkEnd,
    ) {
        quic.close(now, code, Bytes::copy_from_slice(reason.as_bytes()));
        self.on_closed(why);
    }

    /// Drops the queued frames. The first reason stands.
    fn on_closed(&mut self, why: LinkEnd) {
        if matches!(self.phase, Phase::Closed(_)) {
            return;
        }
        self.phase = Phase::Closed(why);
        for writer in &mut self.writers {
            *writer = StreamWriter::new(writer.id());
        }
        self.readable = [true; 3];
    }
}

/// One of the three streams that the peer opens.
pub(crate) fn peers_stream(quic: &Connection, kind: StreamKind) -> StreamId {
    StreamId::new(!quic.side(), Dir::Uni, kind as u64)
}

/// The peer's certificates, which TLS has verified.
pub(crate) fn chain_of(quic: &Connection) -> Vec<CertificateDer<'static>> {
    let identity = quic.crypto_session().peer_identity();
    let chain = identity.and_then(|chain| chain.downcast().ok());
    chain.map_or_else(Vec::new, |chain| *chain)
}

/// The most bytes of control frames that wait for one peer, besides those that QUIC has accepted.
/// The driver itself limits the other streams, by what is reported as written.
const CONTROL_BYTES_MAX: usize = 8 << 20;
