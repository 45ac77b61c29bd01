//! Consensus for a mesh: a replicated log that a few voters keep in memory.
//!
//! [`Elector`] is one voter that answers clients, without I/O, clock or entropy: its driver tells it what time it is, what other seats sent and what clients ask, and carries its outputs.
//!
//! | file | contents |
//! | --- | --- |
//! | `elector.rs` | the queries of clients, and their answers |
//! | `listeners.rs`, `history.rs` | waiting clients, and the kept messages |
//! | `claimant.rs` | the client that claims roles and submits messages |
//! | `receiver.rs` | the client that receives ordered messages |
//! | `contact.rs` | which elector a client asks |
//! | `leases.rs` | the expiry of clients |
//! | `state.rs`, `owners.rs` | the replicated state machine |
//! | `seat.rs` | the membership of the voting group |
//! | `replica.rs` | log replication |
//! | `leadership.rs` | detecting a failed leader |
//! | `log.rs` | one voter's log, and the state that it leads to |

mod batch;
#[cfg(feature = "canaries")]
pub mod canary;
#[cfg(not(feature = "canaries"))]
mod canary;
mod claimant;
mod contact;
mod elector;
mod feed;
mod history;
#[cfg(test)]
mod interleavings;
mod leadership;
mod leases;
mod listeners;
mod log;
mod machine;
mod owners;
mod recall;
mod receiver;
mod replica;
mod seat;
mod state;
mod voter;

pub use batch::{Batch, BatchBuilder, MESSAGE_BYTES_MAX, Messages};
pub use claimant::{Change, Claimant, Outcome, Ticket};
pub use contact::Ask;
pub use elector::{Answer, Elector, Mail, Output, Query, QueryId, Status};
pub use leadership::{Ballot, Heartbeat};
pub use leases::{EXPIRY, LEASE};
pub use listeners::{LISTEN_FOR, Listen, News, Since};
pub use log::Suffix;
pub use machine::{Entry, Machine};
pub use owners::Grant;
pub use recall::Recall;
pub use receiver::{Receipt, Receiver};
pub use replica::{Message, Replica, Report};
pub use seat::{Letter, Seat};
pub use state::{Action, Client, Command, Done, Effect, Ordered, State};
pub use voter::{Founding, GroupId, SEATS_MAX, Voter};
