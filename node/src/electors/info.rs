//! Lists the electors and their states.

use std::time::Duration;

use rolecast_membership::{NodeId, RoleName};
use rolecast_quorum::{Counts, Query, QueryReply, Seats, Status};

use super::agent::ask;
use super::elector_role;
use super::queries::statuses;
use super::size::{SizeQuery, SizeReply, ask_claimant, claim_role};
use crate::Node;
use crate::error::JoinError;
use crate::runtime::clock::deadline_in;

/// One elector of the mesh; see [`Node::electors`].
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # use rolecast::{MeshSecret, Node};
/// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").elector(1, 1).start().await?;
/// use rolecast::ElectorInfo;
///
/// fn describe(elector: &ElectorInfo) -> String {
///     format!("elector {} of {} is {}", elector.seat, elector.seats, elector.node)
/// }
///
/// # let _ledger = node.channel("ledger").total_order().multicast("add 5").await?;
/// let electors = node.electors().await;
/// assert!(describe(&electors[0]).starts_with("elector 1 of 1 is "));
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ElectorInfo {
    /// Which seat it has, from 1.
    pub seat: u8,
    /// How many seats the elector asks for, which follows a [resize](Node::resize_electors); 0 if it does not answer.
    pub seats: u8,
    /// The node.
    pub node: NodeId,
    /// The elector's state.
    pub state: ElectorState,
    /// How many entries of the electors' log it knows to be committed.
    pub decided: u64,
    /// How many processes own a role, wait for one, or have recently sent an ordered message.
    pub clients: usize,
    /// How many roles are owned or waited for, one for each process that does.
    pub claims: usize,
    /// How many roles have totally ordered messages.
    pub channels: usize,
    /// The seats of the group in which it votes; none if it votes in no group.
    pub group: Vec<u8>,
    /// Why it is not a full member of a working group, and what to do about that.
    pub reason: Option<String>,
    /// The other nodes that were started with this seat, and wait for it.
    pub waiting: Vec<NodeId>,
}

/// The elector on this node; see [`Node::own_elector`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct OwnElector {
    /// Its state.
    pub state: ElectorState,
    /// Whether it is safe to restart the next elector: this one votes and has copied what the others keep, or no group counts on it until further seats are taken.
    ///
    /// An elector with a state directory is ready only once it votes if it was shut down while its group worked, or was killed and its machine has not rebooted since.
    pub is_ready: bool,
    /// Why it is not a full member of a working group, and what to do about that.
    pub reason: Option<String>,
    /// How often it has seen another elector take the lead since it started.
    pub leader_changes: u64,
}

/// What an elector does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ElectorState {
    /// The elector leads a majority.
    Leads,
    /// The elector votes, and reaches a majority.
    Votes,
    /// The elector votes, but reaches no majority, so it can decide nothing.
    NoQuorum,
    /// The elector does not vote yet: other seats are empty, they have not admitted it, or it is copying what they keep.
    Waits,
    /// The elector does not answer.
    Silent,
}

impl Node {
    /// The electors of the mesh, in the order of their seats.
    ///
    /// Resolves after a second at the latest, or 2.5 seconds with [`Profile::Wan`](crate::Profile::Wan).
    /// Cancel safe: it only asks.
    pub async fn electors(&self) -> Vec<ElectorInfo> {
        let statuses = statuses(&self.core()).await;
        let members = self.members().await;
        let mut electors = Vec::new();
        for (seat, status) in statuses {
            let role = elector_role(seat);
            let holds = |roles: &[RoleName]| roles.contains(&role);
            let Some(holder) = members.iter().find(|member| holds(&member.roles)) else {
                continue;
            };
            let claim = claim_role(seat);
            let others = members.iter().filter(|member| member.id != holder.id);
            let waiting = others.filter(|member| member.roles.contains(&claim));
            let waiting = waiting.map(|member| member.id).collect();
            electors.push(describe(seat, holder.id, status, waiting));
        }
        electors
    }

    /// How many milliseconds an elector's wall clock is ahead of this node's. Any difference that the round trip could explain is left out.
    ///
    /// Returns `None` if the elector does not answer within a second.
    ///
    /// Cancel safe.
    pub(crate) async fn elector_clock_ahead_ms(&self, seat: u8) -> Option<i64> {
        let core = self.core();
        let asked_ms = core.clock().wall_ms();
        let deadline = deadline_in(Duration::from_secs(1));
        let QueryReply::Clock(theirs_ms) = ask(&core, seat, Query::Clock.into(), deadline).await?
        else {
            return None;
        };
        let nearest_ms = theirs_ms.min(core.clock().wall_ms()).max(asked_ms);
        i64::try_from(i128::from(theirs_ms) - i128::from(nearest_ms)).ok()
    }

    /// The number of seats with which an elector was started, if a resize has made that stale.
    ///
    /// Cancel safe.
    pub(crate) async fn stale_elector_setting(&self, seat: u8, node: NodeId) -> Option<u8> {
        let core = self.core();
        let reply = ask_claimant(&core, seat, node, SizeQuery::StaleFlag);
        match core
            .timeout_at(deadline_in(Duration::from_secs(1)), reply)
            .await??
        {
            SizeReply::StaleFlag(seats) => seats,
            _ => None,
        }
    }

    /// Whether it is a fault if this node has no peers.
    ///
    /// Being alone is normal if the node is its own only seed, or if it is the only elector, has reached its seeds before, and no seed refuses it.
    #[must_use]
    pub(crate) fn expects_peers(&self) -> bool {
        let core = self.core();
        let is_only_elector = core.electors().watch_own_seat().borrow().seats == 1;
        let is_refused = self.why_alone().is_some_and(|why| why.lasts());
        core.has_other_seeds() && (!is_only_elector || is_refused || core.is_outside())
    }

    /// The elector on this node; `None` if the node is not an elector.
    #[must_use]
    pub fn own_elector(&self) -> Option<OwnElector> {
        let mut own = self.core().electors().local.own()?;
        // A node that its mesh refuses hears of no group, although there may be one.
        if let Some(why) = self.why_alone().filter(JoinError::lasts)
            && own.state == ElectorState::Waits
        {
            own.is_ready = false;
            own.reason = Some(why.to_string());
        }
        Some(own)
    }
}

pub(super) fn state_of(status: &Status) -> ElectorState {
    match status {
        status if status.members.is_empty() => ElectorState::Waits,
        status if !status.has_quorum => ElectorState::NoQuorum,
        status if status.leader == Some(status.voter.seat) => ElectorState::Leads,
        _ => ElectorState::Votes,
    }
}

fn describe(seat: u8, node: NodeId, status: Option<Status>, waiting: Vec<NodeId>) -> ElectorInfo {
    let state = status.as_ref().map_or(ElectorState::Silent, state_of);
    let group = status
        .as_ref()
        .map_or(Seats::default(), |status| status.group_seats);
    let reason = status
        .as_ref()
        .and_then(|status| status.wait_reason.clone());
    let counts = status.as_ref().map(|status| status.counts);
    let Counts {
        clients,
        claims,
        channels,
    } = counts.unwrap_or_default();
    ElectorInfo {
        seat,
        seats: status.as_ref().map_or(0, |status| status.seats),
        node,
        state,
        decided: status.map_or(0, |status| status.commit_index),
        clients,
        claims,
        channels,
        group: group.iter().collect(),
        reason,
        waiting,
    }
}
