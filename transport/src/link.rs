//! The handle of one connection to one node.

use std::collections::VecDeque;
use std::fmt;
use std::mem;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::Waker;
use std::time::Duration;

use bytes::Bytes;
use quinn::{Connection, SendStream, VarInt};
use rolecast_membership::{May, NodeId};
use rustls::pki_types::{CertificateDer, UnixTime};

use crate::event::{LinkEnd, StreamKind};
use crate::peers::Alive;
use crate::problem::code;
use crate::shared::{Shared, lock};
use crate::tls;
use crate::trust::Trust;
use crate::writer::Writer;

/// One connection to one node; cheap to clone.
///
/// Nothing here blocks or fails: what is sent over a link that has ended goes nowhere, and the driver hears of the end as [`LinkDown`](crate::TransportEvent::LinkDown).
#[derive(Clone)]
pub struct Link(Arc<Inner>);

struct Inner {
    id: u64,
    peer: NodeId,
    addr: SocketAddr,
    connection: Connection,
    may: May,
    opened_at: UnixTime,
    /// The generation of this node's trust against which the peer's chain was last verified.
    verified: AtomicU64,
    send_queue: Mutex<SendQueue>,
    /// Present from the start of the link until its writer's end.
    writer: Mutex<Option<Writer>>,
    unflushed: Arc<Mutex<Vec<Link>>>,
}

/// What waits for the link's writer.
#[derive(Default)]
pub(crate) struct SendQueue {
    /// In the order of [`StreamKind::ALL`].
    pub(crate) waiting: [Waiting; 3],
    /// The writer's task, while it waits.
    pub(crate) writer: Option<Waker>,
    /// The link is in the list for the next flush.
    pub(crate) unflushed: bool,
    pub(crate) closing: Option<(VarInt, String)>,
    /// Why this end has closed the connection.
    closed_here: Option<LinkEnd>,
    /// The connection is gone: nothing is kept.
    pub(crate) ended: bool,
}

/// Frames of one stream that wait for the link's writer.
#[derive(Default)]
pub(crate) struct Waiting {
    pub(crate) frames: VecDeque<Frame>,
    /// The total length of `frames`.
    pub(crate) bytes: usize,
}

impl SendQueue {
    /// Queues a frame, unless the link has ended or is to be closed.
    fn push(&mut self, stream_kind: StreamKind, frame: Frame) -> bool {
        if self.ended || self.closing.is_some() {
            return false;
        }
        let waiting = &mut self.waiting[stream_kind as usize];
        waiting.bytes += frame.0.len() + frame.1.len();
        waiting.frames.push_back(frame);
        true
    }

    /// How many bytes wait.
    pub(crate) fn bytes(&self) -> usize {
        self.waiting.iter().map(|waiting| waiting.bytes).sum()
    }

    /// Whether the peer has left more than [`CONTROL_BYTES_MAX`] of control frames unread.
    fn overflows(&self) -> bool {
        self.waiting[StreamKind::Control as usize].bytes > CONTROL_BYTES_MAX
    }
}

/// The most bytes of control frames that wait for one peer.
/// The driver itself limits the other streams, by what the writer reports as accepted.
const CONTROL_BYTES_MAX: usize = 8 << 20;

/// A frame to be sent: the second part follows the first.
pub(crate) struct Frame(pub(crate) Bytes, pub(crate) Bytes);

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
    pub(crate) fn new(
        shared: &Shared,
        peer: NodeId,
        addr: SocketAddr,
        connection: Connection,
        may: May,
    ) -> Self {
        Link(Arc::new(Inner {
            id: shared.next_link(),
            peer,
            addr,
            connection,
            may,
            opened_at: UnixTime::now(),
            verified: AtomicU64::new(0),
            send_queue: Mutex::default(),
            writer: Mutex::default(),
            unflushed: shared.unflushed.clone(),
        }))
    }

    /// The id of this connection, unique within its transport.
    #[must_use]
    pub fn id(&self) -> u64 {
        self.0.id
    }

    /// The peer's id.
    #[must_use]
    pub fn peer(&self) -> NodeId {
        self.0.peer
    }

    /// The roles to which the peer's certificate restricts it.
    #[must_use]
    pub fn may(&self) -> May {
        self.0.may.clone()
    }

    /// Closes the link if the peer's credential has ended, or this node has ceased to trust its CA.
    pub(crate) fn review(&self, trust: &Trust) {
        let generation = trust.generation();
        let is_stale = self.0.verified.swap(generation, Ordering::Relaxed) != generation;
        let is_trusted = || {
            tls::is_signed_by(
                &chain_of(&self.0.connection),
                &trust.material().roots,
                self.0.opened_at,
            )
        };
        if let Some(why) = trust.objection(&self.0.may) {
            tracing::warn!(peer = %self.peer(), addr = %self.addr(), %why, "link closed");
            self.close_now(code::REFUSED, &why, LinkEnd::ClosedHere);
        } else if is_stale && !is_trusted() {
            // A peer that has the current secret is back with the next handshake.
            let why = "it was opened with a secret or a CA that is not trusted any more";
            tracing::info!(peer = %self.peer(), addr = %self.addr(), why, "link closed");
            self.close_now(code::REFUSED, why, LinkEnd::ClosedHere);
        }
    }

    /// The peer's address.
    #[must_use]
    pub fn addr(&self) -> SocketAddr {
        self.0.addr
    }

    /// Queues one frame, whose bytes are `head` followed by `body`; the peer gets them joined.
    ///
    /// Frames of one stream arrive in order.
    /// The caller bounds what it hands in, by [`Written`](crate::TransportEvent::Written) for data and bulk.
    /// A frame larger than the peer's limit for its stream makes the peer close the link.
    pub fn send_frame(&self, stream_kind: StreamKind, head: Bytes, body: Bytes) {
        let mut send_queue = self.send_queue();
        send_queue.push(stream_kind, Frame(head, body));
        let writer = send_queue.writer.take();
        drop(send_queue);
        if let Some(writer) = writer {
            writer.wake();
        }
    }

    /// As [`Link::send_frame`], for many frames: they go out with the next call of [`Transport::flush`](crate::Transport::flush), or with the next poll for events.
    /// A node's driver flushes at the end of `Driver::carry_out`, and the frames continue in `flush_link`.
    pub fn queue_frame(&self, stream_kind: StreamKind, head: Bytes, body: Bytes) {
        let mut send_queue = self.send_queue();
        let queued = send_queue.push(stream_kind, Frame(head, body));
        if send_queue.overflows() {
            drop(send_queue);
            self.close_for_violation("it leaves urgent frames unread");
        } else if queued && !send_queue.unflushed {
            send_queue.unflushed = true;
            drop(send_queue);
            lock(&self.0.unflushed).push(self.clone());
        }
    }

    /// Sends a datagram, which may get lost.
    pub fn send_datagram(&self, bytes: Bytes) {
        // One that is larger than the path takes is lost like any other.
        let _ = self.0.connection.send_datagram(bytes);
    }

    /// Closes the link with a reason for the peer's log, once what was queued before has arrived there (or one second has passed).
    ///
    /// `LinkDown` with [`LinkEnd::ClosedHere`] follows. Further calls have no effect.
    pub fn close(&self, code: CloseCode, reason: &str) {
        self.close_when_flushed(VarInt::from(code.0), reason);
    }

    /// The connection's current statistics.
    #[must_use]
    pub fn stats(&self) -> LinkStats {
        let stats = self.0.connection.stats();
        LinkStats {
            rtt: stats.path.rtt,
            bytes_sent: stats.udp_tx.bytes,
            packets_sent: stats.path.sent_packets,
            packets_lost: stats.path.lost_packets,
            mtu: stats.path.current_mtu,
        }
    }

    pub(crate) fn connection(&self) -> &Connection {
        &self.0.connection
    }

    /// Gives the link its streams; `preface` precedes all frames on the control stream.
    pub(crate) fn open(&self, sends: [SendStream; 3], preface: Bytes) {
        *lock(&self.0.writer) = Some(Writer::new(sends, preface));
    }

    /// What carries frames from the send queue to the streams.
    pub(crate) fn writer(&self) -> &Mutex<Option<Writer>> {
        &self.0.writer
    }

    /// What waits for the writer, under a lock that must be held for a moment only.
    pub(crate) fn send_queue(&self) -> MutexGuard<'_, SendQueue> {
        lock(&self.0.send_queue)
    }

    /// Asks the writer to close the link once it has sent what is queued.
    pub(crate) fn close_when_flushed(&self, code: VarInt, reason: &str) {
        let mut send_queue = self.send_queue();
        if send_queue.closing.is_none() {
            send_queue.closing = Some((code, reason.to_owned()));
        }
        let writer = send_queue.writer.take();
        drop(send_queue);
        if let Some(writer) = writer {
            writer.wake();
        }
    }

    /// Closes the connection at once; the first reason stands.
    pub(crate) fn close_now(&self, code: VarInt, reason: &str, why: LinkEnd) {
        self.send_queue().closed_here.get_or_insert(why);
        self.0.connection.close(code, reason.as_bytes());
    }

    /// Closes the connection at once because the peer broke the protocol.
    pub(crate) fn close_for_violation(&self, what: &str) {
        if self.send_queue().closed_here.is_none() {
            tracing::warn!(peer = %self.peer(), addr = %self.addr(), why = %what, "link closed: the peer broke the protocol");
        }
        self.close_now(code::VIOLATION, what, LinkEnd::Violation(what.to_owned()));
    }

    /// Closes the connection at once because another one took its place.
    pub(crate) fn close_replaced(&self) {
        let words = "another connection between the two nodes took its place";
        self.close_now(code::REPLACED, words, LinkEnd::Replaced);
    }

    /// Drops the queued frames of a connection that is gone, and stops the writer; returns why this end closed the connection, if it did.
    pub(crate) fn discard_queued(&self) -> Option<LinkEnd> {
        let mut send_queue = self.send_queue();
        send_queue.ended = true;
        let waiting = mem::take(&mut send_queue.waiting);
        let writer = send_queue.writer.take();
        let why = send_queue.closed_here.take();
        drop(send_queue);
        drop(waiting);
        if let Some(writer) = writer {
            writer.wake();
        }
        why
    }
}

/// The peer's certificates, which TLS has verified.
pub(crate) fn chain_of(connection: &Connection) -> Vec<CertificateDer<'static>> {
    let chain = connection
        .peer_identity()
        .and_then(|chain| chain.downcast().ok());
    chain.map_or_else(Vec::new, |chain| *chain)
}

impl Alive for Link {
    fn is_alive(&self) -> bool {
        // A closing link carries no more frames, and must not keep another connection from replacing it.
        self.0.connection.close_reason().is_none() && self.send_queue().closing.is_none()
    }
}

impl fmt::Debug for Link {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Link")
            .field("id", &self.0.id)
            .field("peer", &self.0.peer)
            .field("addr", &self.0.addr)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unread_control_frames_do_not_pile_up() {
        let mut send_queue = SendQueue::default();
        let frame = || Frame(Bytes::from_static(&[0; 1 << 10]), Bytes::new());
        for _ in 0..CONTROL_BYTES_MAX >> 10 {
            send_queue.push(StreamKind::Control, frame());
            send_queue.push(StreamKind::Data, frame());
        }
        assert!(!send_queue.overflows());
        send_queue.push(StreamKind::Control, frame());
        assert!(send_queue.overflows());
    }
}
