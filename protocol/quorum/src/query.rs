//! The queries of clients, and the replies of electors.

use rolecast_membership::{NodeId, RoleName};
use serde::{Deserialize, Serialize};

use crate::leases::LeaseLength;
use crate::listeners::{Listen, Updates};
use crate::replica::LogIndex;
use crate::reports::Report;
use crate::seat::Precedence;
use crate::state::{Action, ActionResult, Client, Counts, Grant};
use crate::voter::{Seats, Voter};

/// A query as it is sent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    /// The query.
    pub query: Query,
    /// The client may not reach the leader, so a follower forwards the query instead of redirecting it.
    pub forward: bool,
}

impl From<Query> for Request {
    fn from(query: Query) -> Self {
        Request {
            query,
            forward: false,
        }
    }
}

impl Query {
    /// Whether the query or its reply can be so long that the timeout should not run while it travels, which only the driver can see.
    #[must_use]
    pub fn is_long(&self) -> bool {
        const LONG_BYTES_MIN: usize = 32 << 10;
        match self {
            Query::Execute {
                action: Action::Append { batch, .. },
                ..
            } => batch.len_bytes() >= LONG_BYTES_MIN,
            Query::Listen(listen) => listen.names().next().is_some(),
            _ => false,
        }
    }
}

/// A client's query.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Query {
    /// Registers a client.
    Register {
        /// The node of the process.
        node: NodeId,
        /// The largest fence that it has seen.
        max_fence: u64,
        /// The requested lease. The client id in the reply holds the granted one.
        lease: LeaseLength,
    },
    /// Renews a client's lease.
    Renew(Client),
    /// Executes an action through the log.
    Execute {
        /// The client.
        client: Client,
        /// The client's sequence number for this action, from 1: see [`Command::Execute`](crate::Command::Execute).
        number: u64,
        /// The action.
        action: Action,
    },
    /// Reads the owner of a role.
    Owner(RoleName),
    /// Waits for grants or ordered messages.
    Listen(Listen),
    /// Reads this elector's status.
    Status,
    /// Lists the owners of the roles after this one, in the order of their names.
    Owners(Option<RoleName>),
    /// Bootstraps a group with the electors in these seats, because the majority is gone for good.
    Recover(Seats),
    /// Reads this elector's wall clock.
    Clock,
    /// Tells this elector how far a node has read.
    Report(Report),
    /// Asks in which of these channels an append would be [deferred](QueryReply::Deferred).
    Room(Vec<RoleName>),
}

/// An elector's reply to a query.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum QueryReply {
    /// The id of the registered client, which has to renew its lease.
    Registered(Client),
    /// The lease is renewed.
    Renewed {
        /// The roles that the client owns.
        owned: Vec<Grant>,
        /// The owners of those for which it waits.
        ahead: Vec<Grant>,
    },
    /// The client's lease has expired, and it has to register again.
    Expired,
    /// The result of the action.
    Executed(ActionResult),
    /// The owner of the role.
    Owner {
        /// The owner, if there is one.
        grant: Option<Grant>,
        /// Whether the role has an owner or a waiting claim.
        is_claimed: bool,
    },
    /// The updates for a listener; empty if its long poll has timed out.
    Updates(Updates),
    /// This elector's status.
    Status(Status),
    /// This elector is a follower.
    NotLeader {
        /// The seat of the leader.
        leader: u8,
    },
    /// No majority of the electors is reachable. An action may still be committed, so the client retries it with the same number.
    NoQuorum,
    /// The electors are electing a leader, or are overloaded.
    RetryLater,
    /// A page of owners; empty after the last one.
    Owners(Vec<OwnerEntry>),
    /// Whether the elector is recovering. It is not if it knows of a working majority.
    Recovering(bool),
    /// The query exceeds a limit.
    Full(Limit),
    /// The elector's wall clock, in milliseconds since 1970.
    Clock(u64),
    /// The report has arrived.
    Noted,
    /// These channels take no append until their holders have read more. Each comes with the milliseconds for which those have read nothing.
    ///
    /// An earlier copy of the append may still be committed.
    Deferred(Vec<(RoleName, u32)>),
}

/// A table of the electors that is full.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Limit {
    /// The registered clients.
    Clients,
    /// The channels and patterns of all waiting listeners.
    Listened,
}

/// An elector's view of itself and its group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// The elector's identity.
    pub voter: Voter,
    /// The elector's configured number of seats.
    pub seats: u8,
    /// The members of the elector's group; empty until it is a full member.
    pub members: Vec<Voter>,
    /// The seat of the leader, as far as it knows.
    pub leader: Option<u8>,
    /// Whether the elector reaches a majority of the group.
    pub has_quorum: bool,
    /// The elector's commit index.
    pub commit_index: LogIndex,
    /// The numbers of clients, claims and ordered channels.
    pub counts: Counts,
    /// The precedence of the elector's group, if it has one.
    pub precedence: Option<Precedence>,
    /// The seats of its group, even before it is a full member.
    pub group_seats: Seats,
    /// Why the elector is not a full member of a working group.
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
