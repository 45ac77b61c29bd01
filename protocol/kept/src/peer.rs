//! The messages between keepers.

use bytes::Bytes;
use rolecast_quorum::{LogIndex, StateMachine, Term, Terms};
use serde::{Deserialize, Serialize};

use crate::command;
use crate::message::Message;
use crate::state::SlotId;
use crate::state::members::{DirectoryId, Members};
use crate::state::pieces::Piece;
use crate::store::{Group, Marks};

/// A message from one keeper to another. Any may be lost, delayed, repeated or reordered.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Envelope {
    pub(crate) seat: u8,
    /// A random number that the sender draws whenever it begins to compare its store with the others.
    pub(crate) incarnation: u64,
    /// The receiver's incarnation, as far as the sender knows. A message for another incarnation is ignored.
    pub(crate) to: Option<u64>,
    pub(crate) is_comparing: bool,
    /// The size of the log up to which the sender has room for new messages; see `keeper/space.rs`.
    pub(crate) log_bytes_max: u64,
    pub(crate) body: Body,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Body {
    /// Sent with every tick.
    Report(Box<Report>),
    /// The sender knows another process in the receiver's seat, so the receiver has to compare again.
    Fenced,
    /// A consensus message, with the id of its configuration: the sum of the group's nonce and the configuration's step.
    Replica(u64, rolecast_quorum::Message<Relay>),
    /// A numbered request for what the group with this nonce has committed.
    Fetch {
        nonce: u64,
        number: u64,
        want: FetchRequest,
    },
    Fetched {
        number: u64,
        part: FetchReply,
    },
    /// The leader of this term stops. As with Raft's `TimeoutNow`, the receiver campaigns at once.
    TakeOver {
        configuration: u64,
        term: Term,
    },
}

impl Envelope {
    /// Whether the message is a leader's `Append`, which its receiver answers after its next sync.
    #[must_use]
    pub fn is_append(&self) -> bool {
        matches!(
            self.body,
            Body::Replica(_, rolecast_quorum::Message::Append { .. })
        )
    }
}

/// The state machine of the replica, which passes each committed entry on to the store.
///
/// Its snapshot is empty, and tells a keeper that it has to fetch what it lacks.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Relay;

impl StateMachine for Relay {
    type Command = Bytes;
    type Effect = Bytes;

    fn bootstrap(_: u64) -> Self {
        Relay
    }

    fn apply(&mut self, entry: &Bytes) -> Bytes {
        entry.clone()
    }

    fn bytes(entry: &Bytes) -> usize {
        entry.len()
    }
}

/// The state that a keeper reports to its peers with every tick.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent facts")]
pub(crate) struct Report {
    /// The number of seats that the keeper's node asks for.
    pub(crate) seats: u8,
    pub(crate) directory_state: DirectoryState,
    pub(crate) group: Option<Group>,
    pub(crate) marks: Marks,
    pub(crate) wall_ms: u64,
    pub(crate) directory: DirectoryId,
    /// The last configuration that the keeper has committed.
    pub(crate) members: Option<Members>,
    pub(crate) has_held_messages: bool,
    /// Whether the keeper's node's elector has the seat.
    pub(crate) is_seated: bool,
    /// Whether the keeper claims its seat. The claim counts only if its directory is the member for that seat.
    pub(crate) is_claiming: bool,
    pub(crate) is_voting: bool,
    pub(crate) has_majority: bool,
    /// Whether the keeper follows the log, and has every message that it can get.
    pub(crate) has_caught_up: bool,
    /// Whether the keeper's node is about to shut down.
    pub(crate) is_leaving: bool,
    /// See [`Keeper::longest_turn`](crate::Keeper::longest_turn).
    pub(crate) longest_turn_ms: u16,
    pub(crate) capacities: Capacities,
}

/// How much a keeper can hold; see `keeper/evicting.rs`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Capacities {
    /// Its limits.
    pub(crate) configured: Capacity,
    /// What its file system and its node's other work leave it.
    pub(crate) present: Capacity,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Capacity {
    pub(crate) disk_bytes: u64,
    pub(crate) memory_bytes: u64,
}

/// The condition of a keeper's directory, which decides whether the keeper may vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum DirectoryState {
    /// The directory is intact, and has voted for its seat.
    Voter,
    /// The directory is new, or a copy of another seat's.
    Learner,
    /// The directory's era has no members, and began with another number of seats.
    Resized,
    Damaged {
        lost_entries: u64,
    },
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum FetchRequest {
    EntriesAfter(LogIndex),
    /// The next pieces of the state. The first request of a transfer has the index 0.
    State {
        transfer: u64,
        index: u64,
    },
    Copies(Vec<SlotId>),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum FetchReply {
    Entries(Vec<Bytes>),
    /// The last committed entries, and the rest of the sender's log.
    Rest {
        entries: Vec<Bytes>,
        commit_index: LogIndex,
        terms: Terms,
        tail: Vec<Bytes>,
    },
    /// The entries are no longer in the sender's log.
    TooOld,
    Pieces {
        commit_index: LogIndex,
        pieces: Vec<Piece>,
        is_last: bool,
    },
    Copies(Vec<(SlotId, Message)>),
    /// The sender has nothing of that group, or of that transfer.
    Nothing,
}

impl FetchReply {
    /// Whether this release can apply all the entries in it.
    pub(crate) fn has_only_known_entries(&self) -> bool {
        let (entries, tail) = match self {
            FetchReply::Entries(entries) => (entries, &[][..]),
            FetchReply::Rest { entries, tail, .. } => (entries, &tail[..]),
            _ => return true,
        };
        let mut all = entries.iter().chain(tail);
        all.all(|entry| command::is_known(entry))
    }
}

impl Report {
    /// Whether the keeper's directory has ever taken part in an election, or holds anything.
    pub(crate) fn is_used(&self) -> bool {
        self.marks != Marks::default() || !self.is_intact()
    }

    pub(crate) fn is_voter_of(&self, group: Group) -> bool {
        self.directory_state == DirectoryState::Voter && self.group == Some(group)
    }

    /// Whether the keeper's directory holds data of an unrelated group, or of a later era than this group's.
    pub(crate) fn is_foreign_to(&self, group: Group) -> bool {
        let is_other = |own: Group| own.is_unrelated_to(group) || own.era > group.era;
        self.is_used() && self.group.is_some_and(is_other)
    }

    pub(crate) fn is_intact(&self) -> bool {
        !matches!(self.directory_state, DirectoryState::Damaged { .. })
    }
}
