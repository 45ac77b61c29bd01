//! Consensus for a mesh: a replicated log that a few voters keep in memory.
//!
//! [`Elector`] is one voter that answers clients, without I/O, clock or entropy: its driver tells it what time it is, what other seats sent and what clients ask, and carries its outputs.
//!
//! | file | contents |
//! | --- | --- |
//! | `query.rs` | the queries of clients, and their answers |
//! | `elector.rs` | one elector, which answers them |
//! | `hindrance.rs` | why an elector does not vote |
//! | `ages.rs` | when roles were granted and the group was founded |
//! | `listeners.rs`, `history.rs` | waiting clients, and the kept messages |
//! | `claimant.rs` | the client that claims roles and submits messages |
//! | `renewals.rs` | when that client renews its lease |
//! | `receiver.rs` | the client that receives ordered messages |
//! | `contact.rs` | which elector a client asks |
//! | `leases.rs`, `pace.rs` | the expiry of clients, and the timing for near and far electors |
//! | `state.rs` | the replicated state machine |
//! | `seat.rs` | the membership of the voting group |
//! | `memory.rs` | what an elector remembers across a restart |
//! | `replica.rs` | log replication |
//! | `leadership.rs` | detecting a failed leader |

mod ages;
mod batch;
pub mod canary;
mod claimant;
mod contact;
mod elector;
mod feed;
mod hindrance;
mod history;
#[cfg(test)]
mod interleavings;
mod leadership;
mod leases;
mod listeners;
mod machine;
mod memory;
mod pace;
mod query;
mod recall;
mod receiver;
mod renewals;
mod replica;
mod seat;
mod state;
mod voter;

pub use ages::Ages;
pub use batch::{Batch, BatchBuilder, MESSAGE_BYTES_MAX, Messages};
pub use claimant::{Change, Claimant, Outcome, Ticket};
pub use contact::Ask;
pub use elector::{Elector, Mail, Output, QueryId, Setup};
pub use hindrance::Hindrance;
pub use leadership::{Ballot, Heartbeat};
pub use leases::Lease;
pub use listeners::{LISTEN_FOR, Listen, News, Since};
pub use machine::{Entry, Machine};
pub use memory::{Footprint, Lineup, Memory, Roster};
pub use pace::Pace;
pub use query::{Answer, Health, Owned, Query, Request, Status};
pub use recall::Recall;
pub use receiver::{Receipt, Receiver};
pub use replica::{Message, Replica, Report, Suffix};
pub use seat::{Directory, Letter, Precedence, Rival, Seat};
pub use state::{Action, Client, Command, Done, Effect, Grant, Ordered, State};
pub use voter::{DirectoryId, Founding, GroupId, SEATS_MAX, Seats, Voter};
