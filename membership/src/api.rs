//! What goes in and comes out of [`Membership`](crate::Membership).

use std::net::SocketAddr;

use bytes::Bytes;

use crate::{Identity, NodeId, Profile, Record, Update};

/// The initial configuration of a node.
#[derive(Clone, Debug)]
pub struct Config {
    /// The node's own record; its identity is the node's identity, its version the first one.
    ///
    /// It has to pass [`Record::check`].
    pub record: Record,
    /// Addresses at which other nodes may listen; this node's own address is ignored.
    pub seeds: Vec<SocketAddr>,
    /// How patient failure detection is.
    pub profile: Profile,
}

/// An event that the driver reports.
#[derive(Clone, Debug)]
pub enum Input {
    /// A link to this incarnation of a peer can carry packets and frames.
    PeerConnected(Identity),
    /// The link to this peer is gone.
    PeerDisconnected(NodeId),
    /// The link to this peer is idle-closed: a packet reopens it, at the cost of a handshake.
    LinkIdleClosed(NodeId),
    /// There is no link to this peer, and packets reach it over daemons.
    PeerIndirect(NodeId),
    /// A SWIM packet arrived over other nodes from a node that is not a member. It is unknown what that node may do, so its records are ignored.
    DatagramOfStranger {
        /// The sender, according to the nodes that relayed the packet.
        from: NodeId,
        /// The packet as it was sent.
        bytes: Bytes,
    },
    /// A SWIM packet arrived from this peer.
    Datagram {
        /// The sender, as authenticated by the link's handshake.
        from: NodeId,
        /// The packet as it was sent.
        bytes: Bytes,
    },
    /// A membership frame arrived from this peer over the reliable control stream.
    Frame {
        /// The sender, as authenticated by the link's handshake.
        from: NodeId,
        /// The frame as it was sent.
        bytes: Bytes,
    },
    /// One of the frames of [`Membership::changes_since`](crate::Membership::changes_since) arrived in the session with this peer.
    Changes {
        /// The peer.
        from: NodeId,
        /// The frame as it was sent.
        bytes: Bytes,
    },
    /// A deadline passed.
    Timeout,
}

/// An action that the driver has to carry out.
#[derive(Clone, Debug)]
pub enum Output {
    /// Send a packet of at most 1,100 bytes, unreliably.
    ///
    /// If there is no link to the node, the driver opens one: packets are how a lost node is found again.
    /// The driver may drop the packet in that case.
    Datagram {
        /// The receiver, with its last known incarnation and address.
        to: Identity,
        /// The packet.
        bytes: Bytes,
    },
    /// Send a frame of at most 256 KiB over the reliable control stream, if there is a link; drop it if there is none.
    Frame {
        /// The receiver.
        to: NodeId,
        /// The frame.
        bytes: Bytes,
    },
    /// Open a link to the node that listens at this address.
    DialSeed {
        /// The address, as it stood in [`Config::seeds`].
        addr: SocketAddr,
    },
    /// Try briefly to open a link to this address, even if a link to it seems to be up. A failure is not reported.
    Knock {
        /// The address of a seed that does not answer.
        addr: SocketAddr,
    },
    /// This guest has another daemon, and keeps a link to that one.
    Moved {
        /// The former daemon.
        before: NodeId,
        /// The present one.
        daemon: NodeId,
    },
    /// A peer's record was refused, because the peer may not hold this role.
    Refused(NodeId, crate::RoleName),
    /// An event for the layer above; boxed, because it is rare and ten times the size of the other variants.
    Event(Box<Event>),
}

/// What changed in the mesh.
///
/// For each other node, the events alternate: it joins, is updated or replaced any number of times, and then leaves or is down.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "events travel in boxes")]
pub enum Event {
    /// A node is alive and its record is known.
    Joined(Record),
    /// The record of a live node changed within its incarnation: roles, labels.
    Updated(Update),
    /// A live node came back in a later incarnation, without having been seen down in between.
    Replaced {
        /// The last record of the former incarnation.
        before: Record,
        /// The record of the present incarnation.
        after: Record,
    },
    /// A live node does not answer; it stays a member until it is declared down.
    Suspected(NodeId),
    /// A suspected node answered.
    AliveAgain(NodeId),
    /// A node left gracefully.
    Left(Identity),
    /// A node was declared down.
    Down(Identity),
    /// This node was declared down while it was alive; it goes on in this new incarnation, with the roles and registrations that it had.
    Renewed(Identity),
    /// Another process runs with this node's key and a higher epoch; this process has to stop, and produces no further output.
    Superseded(Identity),
}

/// Whether a member answers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Liveness {
    /// The member answers probes.
    Alive,
    /// The member has failed a recent probe.
    Suspect,
}

/// A live member of the mesh, as this node sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// The member's record.
    pub record: Record,
    /// Whether the member answers probes.
    pub liveness: Liveness,
}
