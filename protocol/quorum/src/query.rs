//! What clients ask, and what electors answer.
//!
//! Release `49012fe` skips what follows the last field that it knows, and refuses a variant that it does not know.
//! So a field that was added later ends its message, and is read with [`or_default`].

use rolecast_membership::{NodeId, RoleName};
use serde::{Deserialize, Deserializer, Serialize};

use crate::leases::LeaseLength;
use crate::listeners::{Listen, Updates};
use crate::replica::LogIndex;
use crate::seat::Precedence;
use crate::state::{Action, ActionResult, Client, Counts, Grant};
use crate::voter::{Seats, Voter};

/// Reads a field that a legacy peer leaves out.
#[expect(clippy::unnecessary_wraps, reason = "serde requires this signature")]
pub(crate) fn or_default<'de, D, T>(deserializer: D) -> Result<T, D::Error>
where
    D: Deserializer<'de>,
    T: Deserialize<'de> + Default,
{
    Ok(T::deserialize(deserializer).unwrap_or_default())
}

/// A query as it travels.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    /// The query.
    pub query: Query,
    /// The client may not reach the leader, so a follower forwards the query instead of redirecting it.
    #[serde(deserialize_with = "or_default")]
    pub forward: bool,
}

impl From<Query> for Request {
    fn from(query: Query) -> Self {
        let forward = false;
        Request { query, forward }
    }
}

/// What a client asks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Query {
    /// To become a client.
    Register {
        /// The node of the process.
        node: NodeId,
        /// The largest fence of which it has heard.
        max_fence: u64,
        /// The lease that it wants. The name of the client says which one it has got.
        #[serde(deserialize_with = "or_default")]
        lease: LeaseLength,
    },
    /// To keep its lease.
    Renew(Client),
    /// To have something done.
    Execute {
        /// The client.
        client: Client,
        /// The client's sequence number for this action, from 1: see [`Command::Execute`](crate::Command::Execute).
        number: u64,
        /// The action.
        action: Action,
    },
    /// Who owns a role.
    Owner(RoleName),
    /// To be told when there is something new.
    Listen(Listen),
    /// What this elector knows of itself and the others.
    Status,
    /// The owners of the next roles after this one, in the order of their names.
    Owners(Option<RoleName>),
    /// To found a group with the electors in these seats, because the majority is gone for good.
    Recover(Seats),
}

/// What an elector answers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum QueryReply {
    /// The name of the new client, which renews its lease from now on.
    Registered(Client),
    /// The lease goes on.
    Renewed {
        /// The roles that the client owns.
        owned: Vec<Grant>,
        /// The owners of those for which it waits.
        ahead: Vec<Grant>,
    },
    /// The client is not known: its lease has run out, and it starts over under another name.
    Expired,
    /// What became of the action.
    Executed(ActionResult),
    /// Who owns the role.
    Owner {
        /// The owner, if there is one.
        grant: Option<Grant>,
        /// Whether the role has an owner or a waiting claim.
        is_claimed: bool,
    },
    /// What is new; `None` if there was none for a while.
    Updates(Updates),
    /// What this elector knows.
    Status(Status),
    /// This elector is a follower.
    NotLeader {
        /// The seat of the leader.
        leader: u8,
    },
    /// No majority of the electors is in reach. What the client wanted may still be done: it asks again with the same number.
    NoQuorum,
    /// The electors are choosing a leader, or have no room: ask again in a moment.
    RetryLater,
    /// Some owners; none if there are no more.
    Owners(Vec<OwnerEntry>),
    /// Whether the elector is recovering. It is not if it knows of a working majority.
    Recovering(bool),
}

/// What an elector knows of itself and the others.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// Its own name.
    pub voter: Voter,
    /// How many seats it was told that there are.
    pub seats: u8,
    /// The members of its group; empty until it is a full member.
    pub members: Vec<Voter>,
    /// The seat of the leader, as far as it knows.
    pub leader: Option<u8>,
    /// Whether it reaches a majority of the group.
    pub has_quorum: bool,
    /// How many entries of the log are decided.
    pub commit_index: LogIndex,
    /// How many clients there are, claims to roles, and channels with an order.
    pub counts: Counts,
    /// How it is doing.
    #[serde(deserialize_with = "or_default")]
    pub health: Option<Health>,
}

/// How an elector is doing. Legacy electors do not say.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Health {
    /// The precedence of its group, if it has one.
    pub precedence: Option<Precedence>,
    /// The seats of its group.
    pub seats: Seats,
    /// Why it is no full member of a working group.
    pub wait_reason: Option<String>,
}

/// A role and its owner.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnerEntry {
    /// The role, its owner and the fence.
    pub grant: Grant,
    /// For how long it has been owned, in milliseconds.
    pub age_ms: u64,
    /// How many other claims wait for it.
    pub waiting: usize,
}
