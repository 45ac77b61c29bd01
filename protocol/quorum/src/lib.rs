//! Consensus for a mesh: a replicated log that a few voters keep in memory.
//!
//! [`Elector`] is one voter that answers clients, without I/O, clock or entropy: its driver feeds it the time, peer messages and queries, and carries out its outputs.
//!
//! The log works like Raft's, and `replica.rs` lists the differences. These terms are not Raft's:
//!
//! - A **seat** is a numbered slot for an elector. A **voter** is one process in a seat; a restart makes another voter.
//! - A **group** is one configuration of voters, with a log of its own.
//! - A **generation** is the series of groups that descends from one **bootstrap**. It ends when a majority has lost its memory.
//! - A **fence** is a fencing token.
//!
//! | file | contents |
//! | --- | --- |
//! | `query.rs` | the queries of clients, and their answers |
//! | `elector.rs` | one elector, from a query to its reply |
//! | `wait_reason.rs` | why an elector does not vote |
//! | `ages.rs` | when roles were granted and the group was bootstrapped |
//! | `listeners.rs`, `feed.rs` | long polls for grants and ordered messages, and the messages that answer them |
//! | `batch.rs`, `history.rs`, `catch_up.rs` | ordered messages, the kept ones, and their transfer to a newcomer |
//! | `claimant.rs` | the client that claims roles and submits messages |
//! | `renewals.rs` | when that client renews its lease |
//! | `receiver.rs`, `subscriber.rs` | the client that receives ordered messages, of channels and of patterns |
//! | `reports.rs`, `holders.rs` | how far that client has read, and the senders that wait for it |
//! | `picker.rs` | which elector a client asks |
//! | `leases.rs`, `timing.rs` | the expiry of clients, and the timing for near and far electors |
//! | `state.rs`, `machine.rs` | the replicated state machine, and its trait |
//! | `seat.rs`, `voter.rs` | bootstrap and reconfiguration, and the ids of voters and groups |
//! | `durable.rs` | what an elector stores across a restart |
//! | `usage.rs` | which channels the last generations have used |
//! | `replica.rs` | votes, log replication, commits and snapshots |
//! | `election.rs` | heartbeats and the election timeout |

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
mod holders;
#[cfg(test)]
mod interleavings;
mod leases;
mod listeners;
mod machine;
mod picker;
mod polls;
mod query;
mod receiver;
mod renewals;
mod replica;
mod reports;
mod seat;
mod state;
mod subscriber;
mod timing;
mod usage;
mod voter;
mod wait_reason;

pub use ages::Ages;
pub use batch::{Batch, BatchBuilder, MESSAGE_BYTES_MAX, Messages};
pub use catch_up::{CatchUpQuery, CatchUpReply};
pub use claimant::{AppendOutcome, BatchId, Claimant, ClientEvent};
pub use durable::{Configuration, DurableState, Roster, Watermarks};
pub use election::{Heartbeat, Term};
pub use elector::{Elector, ElectorConfig, Output, PeerMessage, QueryId};
pub use leases::LeaseLength;
pub use listeners::{
    Cursor, LISTEN_FOR, Listen, ListenerId, Matches, Pattern, Since, Slot, Updates,
};
pub use machine::{Entry, StateMachine};
pub use picker::OutgoingQuery;
pub use polls::ReadId;
pub use query::{Limit, OwnerEntry, Query, QueryReply, Request, Status};
pub use receiver::{Delivery, Receiver};
pub use replica::{LogIndex, LogSuffix, Message, Replica, Terms, VoterLog};
pub use reports::{Reading, Report, Stake};
pub use seat::{Directory, Envelope, Precedence, Rival, Seat};
pub use state::{
    Action, ActionResult, CHANGES_MAX, ClaimChange, Client, Command, Counts, Effect, FormerOwner,
    Grant, Ordered, State,
};
pub use timing::Timing;
pub use usage::{GenerationUsage, Predecessor, Usage, UsedChannels};
pub use voter::{DirectoryId, Generation, GroupId, SEATS_MAX, Seats, Voter};
pub use wait_reason::WaitReason;
