//! The errors of sending: not sent, cut short, refused, or of unknown outcome.

use std::io;

use rolecast_membership::{NodeId, RoleNameError};
use rolecast_protocol::{CallError, HeaderError, MulticastError, OpenFlowError, Refusal};

use super::{ClosedReason, DEPTH_MAX, Forbidden, SKIPPED_FIELD, refusal_text};
use super::{JoinError, NO_ELECTORS};

/// Why a message was not sent, or is not known to have arrived.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # use rolecast::{MeshSecret, Node};
/// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").start().await?;
/// use rolecast::SendError;
///
/// match node.channel("nobody").request("hello?").await {
///     Ok(reply) => println!("{:?}", reply.payload),
///     Err(SendError::NotSent(why)) => println!("try again: {why}"),
///     Err(SendError::Unknown(why)) => println!("it may have been done: {why}"),
///     Err(SendError::Refused { node, reason }) => println!("{node} refused: {reason:?}"),
///     Err(_) => {}
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SendError {
    /// Nothing was sent: trying again cannot deliver anything twice.
    #[error("not sent: {0}")]
    NotSent(#[from] NotSent),
    /// The message may have arrived, and no answer will come: try again only if a duplicate does no harm.
    #[error("unknown whether it arrived: {0}")]
    Unknown(#[from] Unknown),
    /// The holders have a first part of a large payload, or nothing, and are told that the rest will not come.
    #[error("cut short: {0}")]
    CutShort(#[from] CutShort),
    /// A holder got the message, and refused it.
    /// With [`Refusal::NotHolder`] and [`Refusal::Busy`] nothing was done with it; with [`Refusal::Dropped`] the holder's program had it and gave no reply: it may have acted.
    #[error("refused by {node}: {}", refusal_text(*reason))]
    Refused {
        /// The holder.
        node: NodeId,
        /// Its reason.
        reason: Refusal,
    },
}

impl SendError {
    /// Whether it failed because its timeout passed.
    ///
    /// [`SendError::may_have_arrived`] says whether it had been sent by then.
    #[must_use]
    pub fn is_timeout(&self) -> bool {
        matches!(
            self,
            SendError::NotSent(NotSent::TimedOut)
                | SendError::Unknown(Unknown::TimedOut)
                | SendError::CutShort(CutShort::TimedOut)
        )
    }

    /// Whether a holder's program may have had the message, and acted on it: if not, trying again is safe.
    ///
    /// True for [`SendError::Unknown`], and for [`SendError::Refused`] with [`Refusal::Dropped`].
    /// False for [`SendError::CutShort`], since no holder got the whole payload; one that reads it as it comes may have acted on its beginning.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use rolecast::{MeshSecret, Node};
    /// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").start().await?;
    /// use std::time::Duration;
    ///
    /// // No node holds the role, so that it is safe to try again.
    /// let error = node.channel("bank").request("pay 10").await.unwrap_err();
    /// assert!(!error.may_have_arrived());
    ///
    /// // A holder is there and does not answer: look before you pay twice.
    /// let _not_read = node.register("bank").await?;
    /// let error = node.channel("bank").request("pay 10").timeout(Duration::from_millis(20)).await.unwrap_err();
    /// assert!(error.may_have_arrived());
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn may_have_arrived(&self) -> bool {
        match self {
            SendError::Unknown(_) => true,
            SendError::Refused { reason, .. } => *reason == Refusal::Dropped,
            SendError::NotSent(_) | SendError::CutShort(_) => false,
        }
    }
}

/// Why nothing was sent.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum NotSent {
    /// The channel's role has no valid name.
    #[error(transparent)]
    Role(#[from] RoleNameError),
    /// No node holds the role, as far as this node knows: wait with [`Channel::wait_for_holders`](crate::Channel::wait_for_holders).
    #[error("no node holds the role {role}, as far as this node knows")]
    NoHolder {
        /// The role.
        role: String,
    },
    /// No node of the mesh is an elector, so messages cannot be totally ordered.
    #[error("{NO_ELECTORS}")]
    NoElectors,
    /// Total order applies only to all holders of one role, not to a pattern, a place, a service or a broadcast.
    #[error(
        "total order applies only to all holders of one role, not to a pattern, a place, a service or a broadcast"
    )]
    NotOrdered,
    /// The electors have ordered messages for 16,384 other roles, and have not forgotten the idle ones yet. Trying again is safe.
    #[error(
        "the electors have a total order for 16,384 roles, and have not forgotten the idle ones yet: try again"
    )]
    TooManyOrderedRoles,
    /// The electors serve as many processes as they can.
    #[error(
        "the electors serve 16,384 processes that claim locks or send in total order, which is their limit: try again when some have ended"
    )]
    ElectorsFull,
    /// This node has not joined its mesh, for the reason given, so it knows neither the holders nor the subscribers of the role.
    #[error("this node is alone: {0}")]
    NotJoined(Box<JoinError>),
    /// There was no room before the timeout: the slowest holder has not read the earlier messages yet.
    #[error("there was no room for it within the timeout, because a holder is slow")]
    TimedOut,
    /// Too much data is queued for the chosen holder: try again later, or choose another holder.
    #[error("too much already waits for the holder")]
    Full,
    /// Fewer nodes hold the role than the channel's [`k_safe`](crate::Channel::k_safe) asks for.
    #[error("{holders} nodes hold the role {role}, and {wanted} are to have every message")]
    TooFewHolders {
        /// The role.
        role: String,
        /// How many hold it.
        holders: usize,
        /// How many are required.
        wanted: usize,
    },
    /// The channel is [`k_safe`](crate::Channel::k_safe), which needs holders that keep messages, and [`Dissemination::BestEffort`](crate::Dissemination::BestEffort) keeps none.
    #[error("k_safe needs holders that keep messages, and with best effort they keep none")]
    NotKept,
    /// The channel spreads by [`Dissemination::Gossip`](crate::Dissemination::Gossip) with a fanout of zero.
    #[error("gossip with a fanout of zero reaches no holder")]
    NoFanout,
    /// The channel spreads by [`Dissemination::Gossip`](crate::Dissemination::Gossip), which [`Order::Causal`](crate::Order::Causal) does not allow.
    #[error("what spreads by gossip cannot be in causal order")]
    NotCausal,
    /// [`SlowReceivers::KeepLast`](crate::SlowReceivers::KeepLast) works only with [`Order::Fifo`](crate::Order::Fifo), and not with `k_safe`, gossip, readers, streams or requests to all.
    /// A large payload fails with [`NotSent::TooLarge`] there.
    #[error(
        "keeping only the last message of each key works in FIFO order, without k_safe and gossip, and neither for large payloads nor for requests to all"
    )]
    NotKeepLast,
    /// The channel is for a pattern such as `user-list:*`, which takes only multicasts in one piece, anycasts and requests.
    #[error(
        "a pattern stands for many roles: streams, `reserve` and `try_send` need a single role"
    )]
    Pattern,
    /// The channel's name is a pattern or `*`, and the program has not called [`Channel::pattern`](crate::Channel::pattern).
    #[error(
        "a send goes to one role, and a name with '*' stands for many: to reach them all, call `pattern()` on the channel"
    )]
    NotOneRole,
    /// The message's key is too long.
    #[error("a key has at most {max} bytes, and this one has {bytes}")]
    KeyTooLong {
        /// Its length in bytes.
        bytes: usize,
        /// The bound.
        max: usize,
    },
    /// The process is restricted to other roles.
    #[error(transparent)]
    Forbidden(Box<Forbidden>),
    /// There is no link to the holder.
    #[error("there is no link to the holder")]
    NoLink,
    /// The payload is too large.
    #[error("what travels in one piece has at most {max} bytes, and this has {bytes}")]
    TooLarge {
        /// Its length in bytes.
        bytes: usize,
        /// The bound.
        max: usize,
    },
    /// Too many calls are outstanding.
    #[error("at most {max} calls may be outstanding at once")]
    TooManyCalls {
        /// The bound.
        max: usize,
    },
    /// No operation fails with this: a node can use any number of channels.
    #[error("a node multicasts over at most {max} channels")]
    TooManyChannels {
        /// The bound.
        max: usize,
    },
    /// The value cannot be encoded with postcard, for this reason.
    #[error("the value cannot be encoded: {0}")]
    Encode(&'static str),
    /// The value cannot be written as JSON, for this reason.
    #[error("the value cannot be written as JSON: {0}")]
    EncodeJson(String),
    /// The node is closed.
    #[error(transparent)]
    Closed(#[from] ClosedReason),
    /// A header is invalid, or there are too many.
    #[error(transparent)]
    Header(#[from] HeaderError),
    /// A holder has unread messages of this node in up to 4,096 other roles, and the channel's [`SlowReceivers`](crate::SlowReceivers) neither waits for it nor can evict it.
    #[error(
        "node {node} does not read its messages, and has unread ones in too many other roles: try again later, or restart that node"
    )]
    StuckHolder {
        /// The holder.
        node: NodeId,
    },
    /// The value leaves a field out, as `skip_serializing_if` does, and its receiver would read another value.
    #[error("the value leaves out its field `{field}`, {SKIPPED_FIELD}")]
    SkippedField {
        /// The field's name.
        field: &'static str,
    },
    /// The value nests deeper than a receiver decodes.
    #[error("the value nests deeper than {DEPTH_MAX} levels")]
    TooDeep,
}

impl From<Forbidden> for NotSent {
    fn from(forbidden: Forbidden) -> Self {
        NotSent::Forbidden(Box::new(forbidden))
    }
}

impl NotSent {
    pub(crate) fn from_multicast(error: MulticastError, role: &str) -> Self {
        match error {
            MulticastError::NoHolder => NotSent::NoHolder {
                role: role.to_owned(),
            },
            MulticastError::TooFewHolders { holders, wanted } => NotSent::TooFewHolders {
                role: role.to_owned(),
                holders,
                wanted,
            },
            MulticastError::TooLarge { bytes, max } => NotSent::TooLarge { bytes, max },
            MulticastError::TooManyCalls { max } => NotSent::TooManyCalls { max },
            MulticastError::Full => NotSent::Full,
            MulticastError::NotKeepLast => NotSent::NotKeepLast,
            _ => NotSent::Closed(ClosedReason::Shutdown),
        }
    }

    pub(crate) fn from_opening(error: &OpenFlowError) -> Self {
        match *error {
            OpenFlowError::Full { node, .. } => NotSent::StuckHolder { node },
            OpenFlowError::NotKept => NotSent::NotKept,
            OpenFlowError::NoFanout => NotSent::NoFanout,
            OpenFlowError::NotCausal => NotSent::NotCausal,
            OpenFlowError::Pattern => NotSent::Pattern,
            OpenFlowError::NotKeepLast => NotSent::NotKeepLast,
            _ => NotSent::Closed(ClosedReason::Shutdown),
        }
    }

    pub(crate) fn from_call(error: CallError, role: &str) -> Self {
        match error {
            CallError::NoHolder => NotSent::NoHolder {
                role: role.to_owned(),
            },
            CallError::Full => NotSent::Full,
            CallError::TooLarge { bytes, max } => NotSent::TooLarge { bytes, max },
            CallError::TooManyCalls { max } => NotSent::TooManyCalls { max },
            _ => NotSent::Closed(ClosedReason::Shutdown),
        }
    }
}

/// Why a large payload was not sent completely.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CutShort {
    /// The reader or stream that supplied the payload failed.
    #[error("its source failed: {message}")]
    Source {
        /// What kind of failure.
        kind: io::ErrorKind,
        /// Its text.
        message: String,
    },
    /// The payload has more or fewer bytes than were announced.
    #[error("it was announced with {announced} bytes, and has {}", if sent > announced { "more" } else { "fewer" })]
    Length {
        /// What was announced.
        announced: u64,
        /// How many bytes the source had produced when that was noticed.
        sent: u64,
    },
    /// The timeout expired before the whole payload was in flight.
    #[error("not all of it was in flight within the timeout")]
    TimedOut,
    /// The node was closed.
    #[error(transparent)]
    Closed(#[from] ClosedReason),
}

impl CutShort {
    pub(crate) fn from_source(error: &io::Error) -> Self {
        CutShort::Source {
            kind: error.kind(),
            message: error.to_string(),
        }
    }
}

/// Why it is not known whether a message arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Unknown {
    /// The holder was declared down or left before it answered.
    #[error("the holder is gone")]
    HolderGone,
    /// No answer came within the timeout.
    #[error("no answer came within the timeout")]
    TimedOut,
    /// This node was cut off from the electors after it had sent the message.
    #[error("this node was cut off from the electors")]
    CutOff,
    /// The outcome has been forgotten, because too many later messages of the channel had outcomes to record (receipts only).
    #[error("the outcome is too old and has been discarded")]
    Forgotten,
    /// This node was closed before the answer came.
    #[error(transparent)]
    Closed(#[from] ClosedReason),
}

/// Why a sender does not know that enough holders have received a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum NotStable {
    /// Too few holders are left that have received the message, or still could: a holder that has not delivered it gets a `Gap`.
    #[error("too few holders are left that have received the message")]
    GivenUp,
    /// Every live holder was too slow, and this node went on without them ([`SlowReceivers::Evict`](crate::SlowReceivers::Evict)).
    #[error("every holder was too slow, and the sender went on without it")]
    Evicted,
    /// Every holder other than this node lagged, and a later message with the same key took the place of this one ([`SlowReceivers::KeepLast`](crate::SlowReceivers::KeepLast)).
    #[error("every holder was slow, and a later message took the place of this one")]
    Superseded,
    /// The message was not sent, because too few nodes held the role when its turn came.
    #[error("the message was not sent: too few nodes hold the role")]
    TooFewHolders,
    /// The outcome has been forgotten, because too many later messages of the channel had outcomes to record.
    #[error("the outcome is too old and has been discarded")]
    Forgotten,
    /// This node was closed before the outcome was known.
    #[error(transparent)]
    Closed(#[from] ClosedReason),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_a_program_had_may_have_been_acted_upon() {
        let node = NodeId::from_bytes([1; 32]);
        let refused = |reason| SendError::Refused { node, reason };
        for (error, may) in [
            (refused(Refusal::NotHolder), false),
            (refused(Refusal::Busy), false),
            (refused(Refusal::Dropped), true),
            (NotSent::NoLink.into(), false),
            (Unknown::TimedOut.into(), true),
        ] {
            assert_eq!(error.may_have_arrived(), may, "{error}");
        }
    }
}
