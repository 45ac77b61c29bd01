//! Why a command was not carried out; in every case nothing was sent and nothing has changed.

use rolecast_membership::{NodeId, RecordError, Time};

/// Why a role was not taken up.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TakeUpError {
    /// This node already holds the role.
    #[error("this node already holds the role: drop the other inbox first")]
    Held,
    /// The node's record would exceed a limit.
    #[error(transparent)]
    Record(#[from] RecordError),
    /// The node is leaving.
    #[error("the node is leaving the mesh")]
    Leaving,
}

/// Why a flow was not opened.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum OpenFlowError {
    /// A receiver has not taken the messages of too many flows: [`crate::api::Event::FlowsClosed`] says when to try again.
    /// A flow with `Evict` is opened without that receiver once its delay has passed.
    #[error("node {node} has not yet taken what was sent to too many other roles")]
    Full {
        /// The receiver.
        node: NodeId,
        /// Since when flows to it are refused.
        since: Time,
    },
    /// No member retains best-effort messages, so they can be neither k-safe nor causally ordered.
    #[error(
        "best-effort messages are not retained, so they can be neither k-safe nor in causal order"
    )]
    NotKept,
    /// Gossip with a fanout of zero would reach no member.
    #[error("gossip with a fanout of zero reaches no holder")]
    NoFanout,
    /// Gossip cannot be combined with causal order.
    #[error("what spreads by gossip cannot be in causal order")]
    NotCausal,
    /// `KeepLast` requires that the origin sends directly to every member, in FIFO order and without k-safety.
    #[error(
        "only the last of each key can be kept in the usual order, without k_safe and without gossip"
    )]
    NotKeepLast,
    /// A pattern stands for many roles, each of which has flows of its own.
    #[error("a pattern stands for many roles, each of which has flows of its own")]
    Pattern,
}

/// Why a batch was not accepted.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum MulticastError {
    /// The window is full: [`crate::api::Event::Writable`] says when to try again.
    #[error("the slowest holder has not yet taken what was sent before")]
    Full,
    /// A payload is larger than the limit.
    #[error("a message has at most {max} bytes, and this one has {bytes}")]
    TooLarge {
        /// Its length in bytes.
        bytes: usize,
        /// The limit.
        max: usize,
    },
    /// Too many calls are outstanding.
    #[error("at most {max} calls may be outstanding at once")]
    TooManyCalls {
        /// The limit.
        max: usize,
    },
    /// This incarnation of the node has used all 2³¹ numbers for large payloads.
    #[error("this node has no numbers left for large payloads: restart it")]
    Exhausted,
    /// A `KeepLast` flow accepts neither large payloads nor requests to all.
    #[error("where only the last of each key is kept, nothing large is sent and nothing asked")]
    NotKeepLast,
    /// No node holds the role, as far as this node knows (requests to all only).
    #[error("no node holds the role, as far as this node knows")]
    NoHolder,
    /// Fewer nodes hold the role, as far as this node knows, than the flow's `k_safe` asks for.
    #[error("{holders} nodes hold the role, and {wanted} are to hold every message")]
    TooFewHolders {
        /// The number of holders.
        holders: usize,
        /// The number of holders required.
        wanted: usize,
    },
    /// No such flow.
    #[error("the flow is not open")]
    UnknownFlow,
    /// The node is leaving.
    #[error("the node is leaving the mesh")]
    Leaving,
}

/// Why a chunk of a large payload, or its end, was not accepted.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ChunkError {
    /// The window is full: [`crate::api::Event::Writable`] says when to try again.
    #[error("the slowest holder has not yet taken what was sent before")]
    Full,
    /// The payload has ended, or no member is receiving it any more.
    #[error("this payload has ended, or no holder receives it any more")]
    Over,
    /// The chunk is larger than the limit.
    #[error("a chunk has at most {max} bytes, and this one has {bytes}")]
    TooLarge {
        /// Its length in bytes.
        bytes: usize,
        /// The limit.
        max: usize,
    },
    /// The payload is longer than announced.
    #[error("the payload was announced with {length} bytes, and has more")]
    Beyond {
        /// The announced length in bytes.
        length: u64,
    },
    /// The payload is shorter than announced.
    #[error("the payload was announced with {length} bytes, and has fewer")]
    Short {
        /// The announced length in bytes.
        length: u64,
    },
}

/// Why a call was not made.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CallError {
    /// No node holds the role, as far as this node knows.
    #[error("no node holds the role, as far as this node knows")]
    NoHolder,
    /// Too many bytes are queued for the chosen holder.
    #[error("too much already waits for the holder")]
    Full,
    /// A payload is larger than the limit.
    #[error("a message has at most {max} bytes, and this one has {bytes}")]
    TooLarge {
        /// Its length in bytes.
        bytes: usize,
        /// The limit.
        max: usize,
    },
    /// Too many calls are outstanding.
    #[error("at most {max} calls may be outstanding at once")]
    TooManyCalls {
        /// The limit.
        max: usize,
    },
    /// The node is leaving.
    #[error("the node is leaving the mesh")]
    Leaving,
}

/// Why a reply was not sent.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ReplyError {
    /// The caller is gone or has stopped waiting, or the request was already answered.
    #[error("the caller no longer waits")]
    Gone,
    /// Too many bytes are queued for the caller.
    /// The request may still be answered, and `Event::Answerable` says when to try again.
    #[error("too much already waits for the caller")]
    Full,
    /// The reply is larger than the limit.
    #[error("a reply has at most {max} bytes, and this one has {bytes}")]
    TooLarge {
        /// Its length in bytes.
        bytes: usize,
        /// The limit.
        max: usize,
    },
}
