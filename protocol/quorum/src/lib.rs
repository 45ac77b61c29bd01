//! Consensus for a mesh: a replicated log that a few voters keep in memory.
//!
//! [`Elector`] is one voter that answers clients, without I/O, clock or entropy: its driver tells it what time it is, what other seats sent and what clients ask, and carries its outputs.
//!
//! | file | contents |
//! | --- | --- |
//! | `query.rs` | the queries of clients, and their answers |
//! | `elector.rs` | one elector, which answers them |
//! | `wait_reason.rs` | why an elector does not vote |
//! | `ages.rs` | when roles were granted and the group was founded |
//! | `listeners.rs`, `history.rs` | waiting clients, and the kept messages |
//! | `claimant.rs` | the client that claims roles and submits messages |
//! | `renewals.rs` | when that client renews its lease |
//! | `receiver.rs` | the client that receives ordered messages |
//! | `picker.rs` | which elector a client asks |
//! | `leases.rs`, `timing.rs` | the expiry of clients, and the timing for near and far electors |
//! | `state.rs` | the replicated state machine |
//! | `seat.rs` | the membership of the voting group |
//! | `durable.rs` | what an elector remembers across a restart |
//! | `replica.rs` | log replication |
//! | `election.rs` | detecting a failed leader |

mod ages;
mod batch;
pub mod canary;
mod catch_up;
mod claimant;
mod durable;
mod election;
mod elector;
mod feed;
mod history;
#[cfg(test)]
mod interleavings;
mod leases;
mod listeners;
mod machine;
mod picker;
mod query;
mod receiver;
mod renewals;
mod replica;
mod seat;
mod state;
mod timing;
mod voter;
mod wait_reason;

pub use ages::Ages;
pub use batch::{Batch, BatchBuilder, MESSAGE_BYTES_MAX, Messages};
pub use catch_up::Recall;
pub use claimant::{Change, Claimant, Outcome, Ticket};
pub use durable::{Footprint, Lineup, Memory, Roster};
pub use election::{Ballot, Heartbeat};
pub use elector::{Elector, Mail, Output, QueryId, Setup};
pub use leases::Lease;
pub use listeners::{LISTEN_FOR, Listen, News, Since};
pub use machine::{Entry, Machine};
pub use picker::Ask;
pub use query::{Answer, Health, Owned, Query, Request, Status};
pub use receiver::{Receipt, Receiver};
pub use replica::{Message, Replica, Report, Suffix};
pub use seat::{Directory, Letter, Precedence, Rival, Seat};
pub use state::{Action, Client, Command, Done, Effect, Grant, Ordered, State};
pub use timing::Pace;
pub use voter::{DirectoryId, Founding, GroupId, SEATS_MAX, Seats, Voter};
pub use wait_reason::Hindrance;
