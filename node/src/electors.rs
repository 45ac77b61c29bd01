//! Consensus: unique roles and total order.
//!
//! A few nodes are electors and vote ([`rolecast_quorum`]); all other nodes query them.
//! An elector holds a role that is named after its seat, `rolecast:elector:2`.
//! It receives queries as requests, and the messages of other electors as anycasts.
//! It sends and receives with the public API, and takes everything else from [`Core`](crate::node::layer::Core).
//!
//! Begin with `unique.rs` or `total_order.rs` for the API, and with `agent.rs` for the client behind both.
//!
//! | file | contents |
//! | --- | --- |
//! | `unique.rs` | the API of roles with one owner |
//! | `lock.rs` | the API of locks |
//! | `total_order.rs` | the API of totally ordered multicasts |
//! | `info.rs` | the API that lists the electors |
//! | `owners.rs` | the API that lists the owners |
//! | `recovery.rs` | the API for a majority that is gone for good |
//! | `state.rs` | this layer's state in a node, and what the core calls |
//! | `agent.rs` | the task that queries the electors for this node |
//! | `claims.rs` | that task's record of the unique roles that the program wants or owns |
//! | `handover.rs` | how a gateway's lock moves to another node |
//! | `queries.rs` | single queries that bypass that task |
//! | `orders.rs` | this node's messages that wait for their positions |
//! | `deferred.rs` | those of them that wait for a slow holder |
//! | `feeds.rs` | the inboxes that receive ordered messages |
//! | `seat.rs` | how a node becomes an elector |
//! | `size.rs` | the number of seats that it asks for |
//! | `voting.rs` | an elector's task |
//! | `local.rs` | what that task shares with its node, and tells its operator |
//! | `store.rs` | its file in the state directory |
//! | `usage_file.rs` | the file with the channels that were used |

mod agent;
mod claims;
mod deferred;
mod feeds;
pub(crate) mod handover;
pub(crate) mod info;
mod local;
pub(crate) mod lock;
mod orders;
pub(crate) mod owners;
mod queries;
pub(crate) mod recovery;
mod seat;
pub(crate) mod size;
mod state;
mod store;
pub(crate) mod total_order;
pub(crate) mod unique;
mod usage_file;
mod voting;

use rolecast_membership::RoleName;

pub(crate) use agent::Agent;
pub(crate) use local::{KeeperNeeds, OwnSeat, Seating};
pub(crate) use seat::{SeatNumber, serve};
pub(crate) use state::Electors;
pub(crate) use store::Store;
pub(crate) use unique::claim;

/// The prefix of an elector's role; the seat number follows.
const ROLE_PREFIX: &str = "rolecast:elector:";

/// The role of the elector in this seat.
pub(crate) fn elector_role(seat: u8) -> RoleName {
    RoleName::new(&format!("{ROLE_PREFIX}{seat}"))
        .expect("the prefix and a seat form a valid role name")
}

/// The seat of the elector that holds this role.
fn seat_of(role: &RoleName) -> Option<u8> {
    let seat = role.as_str().strip_prefix(ROLE_PREFIX)?.parse().ok();
    seat.filter(|seat| (1..=rolecast_quorum::SEATS_MAX).contains(seat))
}
