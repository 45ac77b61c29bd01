//! An engine's configuration and resource limits.

use std::net::SocketAddr;
use std::time::Duration;

use rolecast_membership::{Profile, Record};

#[cfg(feature = "canaries")]
use crate::canary::Canary;
use crate::wire::batch::BATCH_BYTES_FULL;

/// The configuration with which an engine starts.
#[derive(Clone, Debug)]
pub struct Config {
    /// The node's own record; its identity is the node's identity.
    pub record: Record,
    /// Addresses at which some other node may be found.
    pub seeds: Vec<SocketAddr>,
    /// The timing profile of failure detection.
    pub profile: Profile,
    /// The resource limits.
    pub limits: Limits,
    /// How many flows the node opens before its first one, as far as their ids go; for tests of ids that wrap.
    pub flows_before: u64,
    /// With more peers than this, the node rations work that concerns all of them; for tests of those rules among few nodes.
    pub small_mesh_max: usize,
    /// A bug to plant, to test that the simulator's checks find it.
    #[cfg(feature = "canaries")]
    pub canary: Option<Canary>,
}

impl Config {
    /// A configuration without planted bugs.
    #[must_use]
    pub fn new(record: Record, seeds: Vec<SocketAddr>, profile: Profile, limits: Limits) -> Self {
        Config {
            record,
            seeds,
            profile,
            limits,
            flows_before: 0,
            small_mesh_max: SMALL_MESH_MAX,
            #[cfg(feature = "canaries")]
            canary: None,
        }
    }
}

/// A node's resource limits.
///
/// ```
/// # use rolecast_protocol::Limits;
/// // Small messages only, and no more than 256 KiB in flight to a slow holder.
/// let limits = Limits { payload_bytes_max: 64 << 10, flow_window_bytes: 256 << 10, ..Limits::default() };
/// assert!(limits.payload_bytes_max < limits.flow_window_bytes);
/// ```
#[derive(Clone, Debug)]
pub struct Limits {
    /// The largest payload that travels in one piece, in bytes; it applies to calls and to each chunk of a large payload.
    /// Set the same value on all nodes of a mesh: a node closes the link each time that it is sent a longer payload.
    pub payload_bytes_max: usize,
    /// A multicast longer than this many bytes, or than `payload_bytes_max` if that is less, travels as a large payload: in chunks, on a separate stream.
    /// The driver applies this threshold, not the engine.
    pub large_bytes_min: usize,
    /// The longest large payload that this node accepts, in bytes; a longer one is refused as soon as it is known to be longer.
    pub large_bytes_max: u64,
    /// How many bytes of one flow may be in flight, that is, not yet acknowledged by every live member.
    /// A message is accepted as long as the window is not full, even if it then exceeds the window.
    /// The lowest value among the sender and all members applies.
    pub flow_window_bytes: usize,
    /// How many unacknowledged bytes of one stream, data or bulk, are buffered for one peer.
    pub session_bytes_max: usize,
    /// How many bytes of each flow's most recent messages the sender keeps, to replay them to later holders that ask for them; none by default.
    /// A holder gets at most half of its window as a replay.
    pub replay_bytes: usize,
    /// How many bytes of one stream of a link may be handed to the transport and not yet accepted by it.
    pub link_bytes_max: usize,
    /// How many idle links stay open; there is no limit by default.
    /// Beyond the limit, the links that have been idle longest are closed, and reopen when there is something to send.
    pub links_max: usize,
    /// How long a link must be idle before it may be closed.
    /// The time doubles, up to sixteen times this value, whenever messages reopen the link soon after it was closed.
    pub link_idle: Duration,
    /// How many bytes of requests and one-way messages to one holder may wait in one inbox; an empty inbox also accepts a larger message.
    pub inbox_bytes_max: usize,
    /// How many requests and one-way messages to one holder this node may have pending.
    pub calls_max: usize,
    /// How long a receiver waits for a missing message of a sender that is gone before it reports a `Gap`.
    pub gap_after: Duration,
    /// How long a node remembers the state of a dead sender's flows.
    pub forget_after: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Limits {
            payload_bytes_max: 16 << 20,
            large_bytes_min: 64 << 10,
            large_bytes_max: 4 << 30,
            flow_window_bytes: 4 << 20,
            session_bytes_max: 64 << 20,
            replay_bytes: 0,
            link_bytes_max: 1 << 20,
            links_max: usize::MAX,
            link_idle: Duration::from_secs(2),
            inbox_bytes_max: 64 << 20,
            calls_max: 65_536,
            gap_after: Duration::from_secs(10),
            forget_after: Duration::from_secs(60),
        }
    }
}

impl Limits {
    /// The maximum size of one batch in bytes, whether it holds the largest payload or many small ones.
    #[must_use]
    pub fn batch_bytes_max(&self) -> usize {
        self.payload_bytes_max.max(2 * BATCH_BYTES_FULL) + 32
    }

    /// These limits as an engine applies them: raised to allow at least one message and one link, and capped so that arithmetic cannot overflow.
    #[must_use]
    pub fn workable(self) -> Self {
        let bytes = |limit: usize| limit.min(BYTES_MAX);
        let time = |limit: Duration| limit.min(TIME_MAX);
        Limits {
            payload_bytes_max: self.payload_bytes_max.clamp(1, PAYLOAD_BYTES_MAX),
            large_bytes_min: self.large_bytes_min,
            large_bytes_max: self.large_bytes_max,
            flow_window_bytes: bytes(self.flow_window_bytes).max(1),
            session_bytes_max: bytes(self.session_bytes_max),
            replay_bytes: bytes(self.replay_bytes),
            link_bytes_max: bytes(self.link_bytes_max).max(1),
            // A node without a link would get no membership updates.
            links_max: self.links_max.max(1),
            link_idle: time(self.link_idle),
            inbox_bytes_max: bytes(self.inbox_bytes_max),
            calls_max: self.calls_max,
            gap_after: time(self.gap_after),
            forget_after: time(self.forget_after),
        }
    }
}

/// A mesh with more peers than this is large.
pub(crate) const SMALL_MESH_MAX: usize = 128;
/// A frame's length field has four bytes, and a frame holds a head in addition to its payload.
const PAYLOAD_BYTES_MAX: usize = u32::MAX as usize - (1 << 20);
/// Leaves headroom, because multiples of limits are added up.
const BYTES_MAX: usize = usize::MAX >> 8;
/// A hundred years, which leaves headroom, because durations are multiplied too.
const TIME_MAX: Duration = Duration::from_secs(100 * 365 * 86_400);
