//! What a transport tells its driver.

use std::net::SocketAddr;

use bytes::Bytes;
use rolecast_membership::NodeId;

use crate::link::Link;

/// Which of a link's reliable streams: control never waits behind data, nor data behind bulk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum StreamKind {
    /// Small and urgent.
    Control,
    /// Everything that carries payload, and what must stay in order with it.
    Data,
    /// What is large and can wait.
    Bulk,
}

impl StreamKind {
    /// All of them, the more urgent ones first.
    pub const ALL: [StreamKind; 3] = [StreamKind::Control, StreamKind::Data, StreamKind::Bulk];
}

/// An event of the transport.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum TransportEvent {
    /// A link is open: frames and datagrams may be sent.
    ///
    /// It may replace an earlier link to the same peer, whose `LinkDown` comes before or after.
    LinkUp {
        /// The handle.
        link: Link,
        /// The peer, authenticated by its certificate.
        peer: NodeId,
        /// The peer's address.
        addr: SocketAddr,
        /// Whether this end dialled.
        dialled: bool,
    },
    /// A link has ended, after the last of its frames. There is exactly one for each `LinkUp`.
    LinkDown {
        /// Which link.
        id: u64,
        /// The peer.
        peer: NodeId,
        /// Why.
        why: LinkEnd,
    },
    /// A dial failed.
    DialFailed {
        /// The address that was dialled.
        addr: SocketAddr,
        /// Why.
        why: DialError,
    },
    /// A [knock](crate::Transport::knock) has reached a node to which there is a link already.
    KnockAnswered {
        /// The address of the knock.
        addr: SocketAddr,
        /// The node, authenticated by its certificate.
        peer: NodeId,
    },
    /// One whole frame arrived.
    Frame {
        /// Over which link.
        id: u64,
        /// In which stream.
        stream_kind: StreamKind,
        /// Head and body as the sender gave them, joined.
        bytes: Bytes,
    },
    /// A datagram arrived.
    Datagram {
        /// Over which link.
        id: u64,
        /// What was sent.
        bytes: Bytes,
    },
    /// QUIC has accepted more of the bytes (heads and bodies) that were given to [`Transport::send_frame`](crate::Transport::send_frame) for the data or bulk stream.
    ///
    /// It ends a poll once [`Limits::written_bytes_quiet`](crate::Limits::written_bytes_quiet) have accumulated over all links; fewer bytes are reported with the next event.
    Written {
        /// Which link.
        id: u64,
        /// Which stream.
        stream_kind: StreamKind,
        /// How many bytes more.
        bytes: usize,
    },
    /// Another process with this node's key is at the other end of a connection, which does not become a link.
    Twin {
        /// The `instance` in the other process's configuration.
        instance: u64,
    },
    /// An incoming connection was refused; it is logged too.
    Refused {
        /// The dialler's address.
        addr: SocketAddr,
        /// Why.
        why: RefusalReason,
    },
}

/// Why a link ended.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum LinkEnd {
    /// The peer closed it.
    #[error("closed by the peer: {reason} (code {code:#x})")]
    ClosedByPeer {
        /// The peer's code.
        code: u64,
        /// The peer's reason.
        reason: String,
    },
    /// This end closed it.
    #[error("closed here")]
    ClosedHere,
    /// A more recent connection to the same node took its place.
    #[error("replaced by another connection to the same node")]
    Replaced,
    /// The peer broke the framing, and this end closed the link.
    #[error("the peer broke the protocol: {0}")]
    Violation(String),
    /// Nothing was heard from the peer for too long.
    #[error("timed out")]
    TimedOut,
    /// The peer's process is gone: something at its address does not know this connection.
    #[error("the peer has forgotten this connection")]
    Reset,
    /// QUIC itself failed.
    #[error("{0}")]
    Lost(String),
}

/// What to do about a node of another protocol.
pub(crate) const SAME_RELEASE: &str = "run the same release on all nodes";

/// Why a dial failed. Nothing was sent to any application.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DialError {
    /// No answer came in time.
    #[error("no answer came in time")]
    TimedOut,
    /// The address cannot be dialled from this socket.
    #[error("the address cannot be reached: {0}")]
    Unreachable(String),
    /// The system has no route to it, which may change.
    #[error("no route leads there: {0}")]
    NoRoute(String),
    /// The node there is of another mesh: its secret, or the authority of its certificate, is not this node's.
    #[error(
        "it is of another mesh: it has a different secret or CA, or one of the two nodes has missed a rotation"
    )]
    AnotherMesh,
    /// The node there does not accept this node's certificate, for instance because it has expired.
    #[error("it refused this node's certificate: {0}")]
    RefusedByPeer(String),
    /// The certificate of the node there is of no use, for instance because it has expired.
    #[error("its certificate is refused: {0}")]
    CertificateRefused(String),
    /// The node there speaks another version of the protocol. The text names the releases of both nodes.
    #[error("it speaks another protocol version ({0}): {SAME_RELEASE}")]
    Version(String),
    /// Another node was expected at this address.
    #[error("node {found} is at this address")]
    NotExpected {
        /// The node that answered.
        found: NodeId,
    },
    /// The address is this node's own.
    #[error("it is this node's own address")]
    Myself,
    /// Another process holds this node's key.
    #[error(
        "another process there has the same key as this node: give each its own state directory"
    )]
    DuplicateIdentity,
    /// The peer broke the protocol before the link was up.
    #[error("it broke the protocol: {0}")]
    Violation(String),
    /// The connection ended before the link was up.
    #[error("the connection ended: {0}")]
    Closed(String),
    /// The mesh has as many members as it admits.
    #[error("its mesh has 8,192 members, which is the limit: stop some, or split the mesh")]
    MeshFull,
}

/// Why an incoming connection was refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RefusalReason {
    /// The certificate is not one of this mesh, or has expired.
    #[error("its certificate is refused: {0}")]
    Certificate(String),
    /// The dialler does not accept this node's certificate.
    #[error("it refused this node's certificate: {0}")]
    RefusedByPeer(String),
    /// The dialler speaks another version of the protocol.
    #[error("it speaks another protocol version ({0}): {SAME_RELEASE}")]
    Version(String),
    /// The dialler did not finish its handshake in time.
    #[error("it did not finish its handshake in time")]
    TimedOut,
    /// The dialler has this node's own key.
    #[error("it has the same key as this node: give each process its own state directory")]
    DuplicateIdentity,
    /// The dialler broke the protocol.
    #[error("it broke the protocol: {0}")]
    Violation(String),
}
