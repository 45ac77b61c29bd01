//! Lists the electors and their states.

use std::sync::Arc;
use std::time::Duration;

use rolecast_membership::{NodeId, RoleName};
use rolecast_quorum::{Answer, Query, Status};

use super::{elector_role, look_at};
use crate::node::Node;
use crate::runtime::clock::deadline_in;
use crate::runtime::together::Together;

/// An elector that does not answer for so long is called silent.
const ANSWERED_WITHIN: Duration = Duration::from_millis(1_000);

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
    /// How many seats the elector is configured with; 0 if it does not answer.
    pub seats: u8,
    /// The node.
    pub node: NodeId,
    /// The elector's state.
    pub state: ElectorState,
    /// How many entries of the electors' log it knows to be decided.
    pub decided: u64,
    /// How many processes own a role, wait for one, or have recently sent an ordered message.
    pub clients: usize,
    /// How many roles are owned or waited for, one for each process that does.
    pub claims: usize,
    /// How many roles have totally ordered messages.
    pub channels: usize,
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
    /// The elector does not vote yet: other seats are empty, or have not admitted it.
    Waits,
    /// The elector does not answer.
    Silent,
}

impl Node {
    /// The electors of the mesh, in the order of their seats.
    ///
    /// Resolves after a second at the latest.
    /// Cancel safe: it only asks.
    pub async fn electors(&self) -> Vec<ElectorInfo> {
        let shared = self.shared();
        let mut asked = Together::new();
        let mut open = 0;
        for seat in shared.electors() {
            let shared = Arc::clone(shared);
            open += 1;
            asked.push(async move {
                let deadline = deadline_in(ANSWERED_WITHIN);
                let answer = look_at(&shared, seat, &Query::Status, deadline).await;
                (seat, answer)
            });
        }
        let mut answers = Vec::new();
        while answers.len() < open {
            answers.extend(asked.next().await);
        }
        let members = self.members().await;
        let mut electors = Vec::new();
        for (seat, answer) in answers {
            let role = elector_role(seat);
            let holds = |roles: &[RoleName]| roles.contains(&role);
            let holder = members.iter().find(|member| holds(&member.roles));
            let status = match answer {
                Some(Answer::Status(status)) => Some(status),
                _ => None,
            };
            electors.extend(holder.map(|holder| describe(seat, holder.id, status)));
        }
        electors.sort_unstable_by_key(|elector: &ElectorInfo| elector.seat);
        electors
    }
}

fn describe(seat: u8, node: NodeId, status: Option<Status>) -> ElectorInfo {
    let state = match &status {
        None => ElectorState::Silent,
        Some(status) if status.members.is_empty() => ElectorState::Waits,
        Some(status) if !status.has_quorum => ElectorState::NoQuorum,
        Some(status) if status.leader == Some(seat) => ElectorState::Leads,
        Some(_) => ElectorState::Votes,
    };
    let [clients, claims, channels] = status.as_ref().map_or([0; 3], |status| status.counts);
    ElectorInfo {
        seat,
        seats: status.as_ref().map_or(0, |status| status.seats),
        node,
        state,
        decided: status.map_or(0, |status| status.decided),
        clients,
        claims,
        channels,
    }
}
