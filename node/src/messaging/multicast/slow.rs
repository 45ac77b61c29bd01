//! What a channel does when a holder is slow.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use rolecast_membership::{INTERNAL_PREFIX, NodeId, RoleName};
use rolecast_protocol::SlowMembers;

use crate::error::NotSent;
use crate::messaging::channel::Channel;
use crate::runtime::timeout::{DEFAULT_TIMEOUT, Timeout};

/// What a channel does when a holder does not keep up with its messages.
///
/// A holder's **window** is how much of a channel's multicasts may be in flight to it: 4 MiB unless [`Limits::flow_window_bytes`](crate::Limits::flow_window_bytes) says otherwise.
/// The window is full when the holder has not taken that many of the bytes sent to it.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # use rolecast::{Limits, MeshSecret, Node};
/// use rolecast::{NotSent, SendError, SlowReceivers};
/// use std::time::Duration;
///
/// let limits = Limits { flow_window_bytes: 64 << 10, ..Limits::default() };
/// let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").limits(limits).start().await?;
/// let _not_read = node.register("news").await?;
/// let patience = SlowReceivers::Wait { deadline: Some(Duration::from_millis(20)) };
/// let news = node.channel("news").slow_receivers(patience);
/// let error = loop {
///     if let Err(error) = news.multicast(vec![0; 16 << 10]).await {
///         break error;
///     }
/// };
/// assert_eq!(error, SendError::NotSent(NotSent::TimedOut));
/// assert_eq!(news.slowest(), Some(node.id()));
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum SlowReceivers {
    /// The sender waits for a receiver that advances, however slowly.
    ///
    /// A receiver that has read nothing for 10 s while another one waits is left behind: receipts name its node as [evicted](crate::Outcome::evicted) or [skipped](crate::Outcome::skipped).
    /// When it has read the earlier messages, it is told what it has missed, and the sender waits for it again.
    /// If no other receiver waits, nothing is skipped, and a multicast fails with [`NotSent::TimedOut`] once nothing has been read for 30 s.
    #[default]
    WaitUnlessStuck,
    /// The sender waits for the slowest holder, even if that is stuck and stops the others.
    Wait {
        /// After this long nothing is sent, and the multicast fails with [`NotSent::TimedOut`]; without a deadline, the wait has no end.
        deadline: Option<Duration>,
    },
    /// The sender goes on without holders whose window stays full.
    ///
    /// Later messages are not addressed to such a holder, and receipts name it in [`Outcome::evicted`](crate::Outcome::evicted).
    /// When its program has taken the earlier ones, it gets [`InboxItem::Lagged`](crate::InboxItem::Lagged), and then what is sent next.
    /// A large payload that is in flight goes on without a holder that stops reading it, and that holder's reader ends with [`PayloadError::Lagged`](crate::PayloadError::Lagged).
    Evict {
        /// How long the window may be full, while there is something to send.
        after: Duration,
    },
    /// The sender never waits: for a holder whose window is full, it keeps only the last message of each key.
    ///
    /// [`Multicast::key`](crate::Multicast::key) gives a message its key; messages without one count as one key.
    /// When such a holder has taken what it has, it gets the messages that were kept, in order.
    /// Where messages are missing, it gets [`InboxItem::Lagged`](crate::InboxItem::Lagged) with [`LagReason::Superseded`](crate::LagReason::Superseded), and receipts name it in [`Outcome::superseded`](crate::Outcome::superseded).
    /// Up to 65,536 keys and 64 MiB ([`Limits::session_bytes_max`](crate::Limits::session_bytes_max)) are kept for each sequence of multicasts, however many holders lag; beyond that the oldest message is dropped.
    ///
    /// It works only with [`Order::Fifo`](crate::Order::Fifo), and neither with gossip nor with [`k_safe`](crate::Channel::k_safe).
    /// Readers, streams and requests to all fail with [`NotSent::NotKeepLast`], and large payloads with [`NotSent::TooLarge`].
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use rolecast::{Limits, MeshSecret, Node};
    /// use rolecast::{InboxItem, LagReason, SlowReceivers};
    ///
    /// # let limits = Limits { flow_window_bytes: 1 << 10, ..Limits::default() };
    /// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").limits(limits).start().await?;
    /// let mut display = node.register("weather").await?;
    /// let weather = node.channel("weather").slow_receivers(SlowReceivers::KeepLast);
    /// for degrees in 0..100 {
    ///     for city in ["Oslo", "Rome"] {
    ///         weather.multicast(format!("{city} {degrees}")).key(city).await?;
    ///     }
    ///     // The inbox is not read meanwhile.
    ///     tokio::task::yield_now().await;
    /// }
    /// let mut last = Vec::new();
    /// while last != ["Oslo 99", "Rome 99"] {
    ///     match display.next().await {
    ///         Some(InboxItem::Message(message)) => last.push(message.payload().clone()),
    ///         Some(InboxItem::Lagged(lagged)) => assert_eq!(lagged.reason, LagReason::Superseded),
    ///         other => panic!("nothing else is sent here: {other:?}"),
    ///     }
    ///     last.drain(..last.len().saturating_sub(2));
    /// }
    /// # Ok(())
    /// # }
    /// ```
    KeepLast,
}

impl SlowReceivers {
    /// The part of the policy that distinguishes flows.
    pub(crate) fn policy(self) -> SlowMembers {
        match self {
            SlowReceivers::WaitUnlessStuck => SlowMembers::WaitUnlessStuck,
            SlowReceivers::Wait { .. } => SlowMembers::Wait,
            SlowReceivers::Evict { after } => SlowMembers::Evict { after },
            SlowReceivers::KeepLast => SlowMembers::KeepLast,
        }
    }
}

/// For how long nothing may be read under the default policy. The payloads of an internal role may wait by design.
pub(crate) fn stall_timeout(role: &RoleName) -> Option<Timeout> {
    (!role.as_str().starts_with(INTERNAL_PREFIX)).then_some(Timeout::Stall(DEFAULT_TIMEOUT))
}

impl Channel {
    /// How long a multicast without a timeout of its own waits for room; `None` for no limit.
    pub(crate) fn default_timeout(&self) -> Option<Timeout> {
        match self.slow {
            SlowReceivers::WaitUnlessStuck => stall_timeout(self.role()?),
            SlowReceivers::Wait { deadline } => deadline.map(Timeout::Total),
            SlowReceivers::Evict { .. } | SlowReceivers::KeepLast => None,
        }
    }
}

/// Why [`Channel::try_send`](crate::Channel::try_send) sent nothing, with the unsent payload.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TrySendError {
    /// There is no room for it: await [`Channel::reserve`](crate::Channel::reserve) or [`Channel::multicast`](crate::Channel::multicast), or try again later.
    #[error("there is no room for it{}", because_of(*slowest))]
    Full {
        /// The holder that has taken least and leaves no room; `None` if messages only come faster than this node sends them.
        slowest: Option<NodeId>,
        /// The unsent payload.
        payload: Bytes,
    },
    /// This node is joining its mesh, or is looking up the holders for the first multicast of this kind of channel: try again, or await [`Channel::reserve`](crate::Channel::reserve).
    #[error("the holders of the role are not known yet")]
    NotReady {
        /// The unsent payload.
        payload: Bytes,
    },
    /// It cannot be sent at all.
    #[error("{why}")]
    NotSent {
        /// The cause.
        why: NotSent,
        /// The unsent payload.
        payload: Bytes,
    },
}

impl TrySendError {
    /// The unsent payload.
    #[must_use]
    pub fn into_payload(self) -> Bytes {
        match self {
            TrySendError::Full { payload, .. }
            | TrySendError::NotReady { payload }
            | TrySendError::NotSent { payload, .. } => payload,
        }
    }
}

impl fmt::Debug for TrySendError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            TrySendError::Full { slowest, payload } => f
                .debug_struct("Full")
                .field("slowest", slowest)
                .field("bytes", &payload.len())
                .finish(),
            TrySendError::NotReady { payload } => f
                .debug_struct("NotReady")
                .field("bytes", &payload.len())
                .finish(),
            TrySendError::NotSent { why, payload } => f
                .debug_struct("NotSent")
                .field("why", why)
                .field("bytes", &payload.len())
                .finish(),
        }
    }
}

fn because_of(slowest: Option<NodeId>) -> String {
    slowest.map_or_else(String::new, |node| format!(", because {node} is slow"))
}
