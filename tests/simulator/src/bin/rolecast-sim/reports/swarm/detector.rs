//! What a [`Swarm`](super::Swarm) drives.

use bytes::Bytes;
use rolecast_membership::Time;

/// Which of the nodes.
pub(crate) type PlaceIndex = usize;

/// What a node's failure detector is told.
pub(crate) enum Heard {
    /// A link to this incarnation of a peer is up.
    Linked {
        /// The peer.
        peer: PlaceIndex,
        /// Its incarnation.
        incarnation: u64,
    },
    /// The link to this peer is gone.
    Unlinked(PlaceIndex),
    /// A packet came.
    Datagram {
        /// From whom.
        from: PlaceIndex,
        /// The packet.
        bytes: Bytes,
    },
    /// A frame came over a link.
    Frame {
        /// From whom.
        from: PlaceIndex,
        /// The frame.
        bytes: Bytes,
    },
    /// A deadline passed.
    Timeout,
}

/// What a node's failure detector wants done, or says.
pub(crate) enum Act {
    /// Send a packet.
    Datagram {
        /// The destination.
        to: PlaceIndex,
        /// The packet.
        bytes: Bytes,
    },
    /// Send a frame over the link, if there is one.
    Frame {
        /// The destination.
        to: PlaceIndex,
        /// The frame.
        bytes: Bytes,
    },
    /// Open a link.
    Dial {
        /// The destination.
        to: PlaceIndex,
    },
    /// A node is alive in this incarnation.
    Alive {
        /// Which node.
        who: PlaceIndex,
        /// Which incarnation.
        incarnation: u64,
    },
    /// A node is down, or was declared down by others.
    Down {
        /// Which node.
        who: PlaceIndex,
    },
    /// This node goes on in another incarnation.
    Renewed {
        /// Which incarnation.
        incarnation: u64,
    },
    /// A node's roles are known as they are in this version.
    Role {
        /// Which node.
        who: PlaceIndex,
        /// Which version.
        version: u64,
    },
}

/// A node's failure detector, and how it tells of roles.
pub(crate) trait Detector: Sized {
    /// Whether packets go over links, which have to be opened first.
    const LINKED: bool;
    /// Whether its driver runs due timers before the packets that arrived while it was blocked.
    const TIMERS_FIRST: bool;

    /// A node in this incarnation that knows no peers.
    fn new(place: PlaceIndex, incarnation: u64, size: usize, seed: u64, now: Time) -> Self;

    /// Its current incarnation.
    fn incarnation(&self) -> u64;

    /// Of how many other nodes it remembers something, whether they live or not.
    fn remembered(&self) -> usize;

    /// Takes in what happened.
    fn handle(&mut self, now: Time, heard: Heard);

    /// What is to be done next.
    fn poll(&mut self) -> Option<Act>;

    /// When it wants to be woken.
    fn deadline(&self) -> Option<Time>;

    /// Changes the own roles; gives the version from which on others know of it.
    fn change_role(&mut self, now: Time) -> u64;
}
