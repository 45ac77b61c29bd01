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
pub use catch_up::CatchUp;
pub use claimant::{AppendOutcome, BatchId, Claimant, ClientEvent};
pub use durable::{Configuration, DurableState, Roster, Watermarks};
pub use election::{Heartbeat, Term};
pub use elector::{Elector, ElectorConfig, Output, PeerMessage, QueryId};
pub use leases::LeaseLength;
pub use listeners::{LISTEN_FOR, Listen, ListenerId, Since, Updates};
pub use machine::{Entry, StateMachine};
pub use picker::OutgoingQuery;
pub use query::{Health, OwnerEntry, Query, QueryReply, Request, Status};
pub use receiver::{Delivery, Receiver};
pub use replica::{LogIndex, LogSuffix, Message, Replica, VoterLog};
pub use seat::{Directory, Envelope, Precedence, Rival, Seat};
pub use state::{Action, ActionResult, Client, Command, Counts, Effect, Grant, Ordered, State};
pub use timing::Timing;
pub use voter::{DirectoryId, Generation, GroupId, SEATS_MAX, Seats, Voter};
pub use wait_reason::WaitReason;
