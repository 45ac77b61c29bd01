//! What an engine starts with, and the bounds of what it keeps.

use std::net::SocketAddr;
use std::time::Duration;

use rolecast_membership::{Profile, Record};

#[cfg(feature = "canaries")]
use crate::canary::Canary;
use crate::wire::batch::BATCH_BYTES_FULL;

/// What an engine starts with.
#[derive(Clone, Debug)]
pub struct Config {
    /// The node's own record; its identity is the node's identity.
    pub record: Record,
    /// Addresses at which some other node may be found.
    pub seeds: Vec<SocketAddr>,
    /// How patient failure detection is.
    pub profile: Profile,
    /// The bounds of everything that is kept.
    pub limits: Limits,
    /// A bug to plant, for tests of the checks.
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
            #[cfg(feature = "canaries")]
            canary: None,
        }
    }
}

/// The bounds of everything that is kept.
///
/// ```
/// # use rolecast_protocol::Limits;
/// // Small messages only, and no more than 256 KiB on the way to a slow holder.
/// let limits = Limits { payload_bytes_max: 64 << 10, flow_window_bytes: 256 << 10, ..Limits::default() };
/// assert!(limits.payload_bytes_max < limits.flow_window_bytes);
/// ```
#[derive(Clone, Debug)]
pub struct Limits {
    /// The largest payload that travels in one piece, in bytes: of a call, and of one chunk of a large payload.
    /// Set the same on all nodes of a mesh: a node that is sent more than it takes closes the link, again and again.
    pub payload_bytes_max: usize,
    /// Above this length in bytes, or above `payload_bytes_max` if that is less, a multicast's payload travels as a large one, on a stream of its own and in chunks.
    /// The engine leaves it to its driver to send it so.
    pub large_bytes_min: usize,
    /// The longest large payload that this node takes, in bytes; what is longer is refused as soon as that is known.
    pub large_bytes_max: u64,
    /// Bytes of one flow that its sender may have on the way before every live member has acknowledged them; one more message goes as long as they are not used up.
    /// The lowest value among the sender and all members counts.
    pub flow_window_bytes: usize,
    /// Bytes of one stream, data or bulk, kept for one peer until it has acknowledged them.
    pub session_bytes_max: usize,
    /// Bytes of each flow's last messages that its sender keeps for holders that take up the role later and ask for them; none, by default.
    /// A holder that asks gets no more of them than half of its window.
    pub replay_bytes: usize,
    /// Bytes of one stream handed to the transport for one link and not yet taken on by it.
    pub link_bytes_max: usize,
    /// Idle links that stay open: of more, those that have been idle longest are closed, and open again when there is something to send.
    /// There is no limit, by default.
    pub links_max: usize,
    /// How long a link has to be idle before it may be closed; if messages open it again soon after that, twice as long the next time, and so on up to sixteen times as long.
    pub link_idle: Duration,
    /// Bytes of requests and messages to one holder that wait in one inbox; a larger one finds room in an empty inbox.
    pub inbox_bytes_max: usize,
    /// Requests and messages to one holder that this node may have pending.
    pub calls_max: usize,
    /// How long a receiver waits for a missing message of a sender that is gone before it reports a `Gap`.
    pub gap_after: Duration,
    /// How long a node remembers what it knows of a dead sender's flows.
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
    /// The most bytes of one batch: the largest payload, or small ones that were gathered.
    ///
    /// ```
    /// # use rolecast_protocol::Limits;
    /// assert!(Limits::default().batch_bytes_max() > Limits::default().payload_bytes_max);
    /// ```
    #[must_use]
    pub fn batch_bytes_max(&self) -> usize {
        self.payload_bytes_max.max(2 * BATCH_BYTES_FULL) + 32
    }

    /// The same, as an engine keeps them: with room for one message, or one link, where there would be room for none, and never more than can be counted.
    ///
    /// ```
    /// # use rolecast_protocol::Limits;
    /// let none = Limits { payload_bytes_max: usize::MAX, flow_window_bytes: 0, ..Limits::default() };
    /// let kept = none.workable();
    /// assert!(kept.payload_bytes_max < 4 << 30 && kept.flow_window_bytes == 1);
    /// ```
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
            // A node without a link has nobody who tells it news.
            links_max: self.links_max.max(1),
            link_idle: time(self.link_idle),
            inbox_bytes_max: bytes(self.inbox_bytes_max),
            calls_max: self.calls_max,
            gap_after: time(self.gap_after),
            forget_after: time(self.forget_after),
        }
    }
}

/// A frame says its length in four bytes, and has more in it than a payload.
const PAYLOAD_BYTES_MAX: usize = u32::MAX as usize - (1 << 20);
/// Multiples of limits are added up.
const BYTES_MAX: usize = usize::MAX >> 8;
/// A hundred years; times are multiplied too.
const TIME_MAX: Duration = Duration::from_secs(100 * 365 * 86_400);
