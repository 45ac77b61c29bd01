//! Consensus: unique roles and total order.
//!
//! A few nodes are electors and vote ([`rolecast_quorum`]); all other nodes query them.
//! An elector holds a role that is named after its seat, `rolecast:elector:2`.
//! It receives queries as requests, and the letters of other electors as messages: nothing here does what a program could not do with the same library.
//!
//! Begin with `unique.rs` or `total_order.rs` for the API, and with `agent.rs` for the client behind both.
//!
//! | file | contents |
//! | --- | --- |
//! | `unique.rs` | the API of roles with one owner |
//! | `total_order.rs` | the API of totally ordered multicasts |
//! | `info.rs` | the API that lists the electors |
//! | `owners.rs` | the API that lists the owners |
//! | `recovery.rs` | the API for a majority that is gone for good |
//! | `agent.rs` | the task that queries the electors for this node |
//! | `claims.rs` | the roles that the program wants to own, and their leases |
//! | `orders.rs` | this node's messages that wait for their positions |
//! | `feeds.rs` | the inboxes that receive ordered messages |
//! | `seat.rs` | how a node becomes an elector |
//! | `voting.rs` | an elector's task |
//! | `local.rs` | what that task shares with its node, and tells its operator |
//! | `store.rs` | its file in the state directory |

mod agent;
mod claims;
mod feeds;
pub(crate) mod info;
mod local;
mod orders;
pub(crate) mod owners;
pub(crate) mod recovery;
mod seat;
mod store;
pub(crate) mod total_order;
pub(crate) mod unique;
mod voting;

use rolecast_membership::{Profile, RoleName};
use rolecast_quorum::Pace;

pub(crate) use agent::{Agent, AgentCommand, ask as look_at, feed, find_electors, wait_for_owner};
pub(crate) use claims::{Claim, Claims, Lease};
pub(crate) use feeds::WaitingBytes;
pub(crate) use local::LocalElector;
pub(crate) use orders::{Order, Ordering, Stage};
pub(crate) use seat::{SeatNumber, serve};
pub(crate) use store::Store;

/// The prefix of an elector's role; the seat number follows.
const ROLE_PREFIX: &str = "rolecast:elector:";

/// The role of the elector in this seat.
pub(crate) fn elector_role(seat: u8) -> RoleName {
    RoleName::new(&format!("{ROLE_PREFIX}{seat}")).expect("it is made of letters and digits")
}

/// The seat of the elector that holds this role.
pub(crate) fn seat_of(role: &RoleName) -> Option<u8> {
    let seat = role.as_str().strip_prefix(ROLE_PREFIX)?.parse().ok();
    seat.filter(|seat| (1..=rolecast_quorum::SEATS_MAX).contains(seat))
}

/// The timing of electors and their clients.
pub(crate) fn pace(profile: Profile) -> Pace {
    match profile {
        Profile::Wan => Pace::FAR,
        Profile::Lan | Profile::Local | Profile::Fast => Pace::NEAR,
    }
}
