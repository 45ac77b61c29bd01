//! An origin's question whether a member's programs read, and the answer; see `sender::awaited`.

use rolecast_membership::Epoch;
use serde::{Deserialize, Serialize};

use crate::api::FlowId;

/// A flow waits for the receiver, or has left it behind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Waiting {
    /// The origin's incarnation.
    pub(crate) from: Epoch,
    pub(crate) flow: FlowId,
    /// What the receiver has not acknowledged: one of the flow's large payloads, or the flow itself.
    pub(crate) unread: FlowId,
    /// The last message of the flow.
    pub(crate) last: u64,
    pub(crate) delay: Delay,
}

/// What the receiver delays.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Delay {
    /// Only a receipt, because the flow has room.
    Receipt,
    /// Further messages, for which no other member waits.
    Messages,
    /// Further messages, and with them another member.
    OtherMember,
}

impl Delay {
    pub(crate) fn of_messages(others_wait: bool) -> Self {
        if others_wait {
            Delay::OtherMember
        } else {
            Delay::Messages
        }
    }
}

/// The answer to a [`Waiting`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Reading {
    /// The origin's incarnation.
    pub(crate) to: Epoch,
    pub(crate) flow: FlowId,
    /// As in the question.
    pub(crate) last: u64,
    pub(crate) readers: Readers,
}

/// What the programs do that have unread messages of a flow.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Readers {
    /// One of them has read something lately.
    Advance,
    /// One of them cannot read on before more of a large payload arrives.
    AwaitPayload,
    /// None of them has read anything lately.
    Idle,
    /// All of them are stuck while another member waits, so the origin may go on without this node.
    Stuck,
    /// All of them are stuck, and delay only receipts. The origin goes on sending to this node, but its receipts need not wait.
    StuckWithRoom,
}
