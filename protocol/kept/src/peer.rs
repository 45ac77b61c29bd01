//! The messages between keepers, and what one knows of the others.

use bytes::Bytes;
use rolecast_membership::Time;
use rolecast_quorum::{LogIndex, SEATS_MAX, StateMachine, Term, Terms};
use serde::{Deserialize, Serialize};

use crate::command::Format;
use crate::message::Message;
use crate::state::SlotId;
use crate::state::pieces::Piece;
use crate::store::{Group, Marks};

/// A keeper that is silent for this many ticks is unreachable.
const SILENT_TICKS: u16 = 6;

/// The upper half of the incarnation of a keeper that knows format 2. An envelope has no other place for that, since release 0.1.2 would misread it.
const KNOWS_FORMAT_2: u64 = 0x524b_7632;

/// A message from one keeper to another. Any may be lost, delayed, repeated or reordered.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Envelope {
    pub(crate) seat: u8,
    /// A random number that the sender draws whenever it begins to compare its store with the others; see [`incarnation_of`].
    pub(crate) incarnation: u64,
    /// The receiver's, as far as the sender knows. What is meant for another incarnation is ignored.
    pub(crate) to: Option<u64>,
    pub(crate) is_comparing: bool,
    /// The size of the log up to which the sender has room for new messages; see `keeper/space.rs`.
    pub(crate) log_bytes_max: u64,
    pub(crate) body: Body,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Body {
    /// Sent to all seats with every tick.
    Report(Box<Report>),
    /// The sender knows another process in the receiver's seat, so the receiver has to compare again.
    Fenced,
    /// Between the replicas of the group with this nonce.
    Replica(u64, rolecast_quorum::Message<Relay>),
    /// A numbered request for what the group with this nonce has committed.
    Fetch {
        nonce: u64,
        number: u64,
        want: Want,
    },
    Fetched {
        number: u64,
        part: Part,
    },
    /// The leader of this term, in the group with this nonce, stops. As with Raft's `TimeoutNow`, the receiver campaigns at once.
    TakeOver {
        nonce: u64,
        term: Term,
    },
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

/// What a keeper says of itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Report {
    /// The number of seats that it was started with.
    pub(crate) seats: u8,
    pub(crate) standing: Standing,
    pub(crate) group: Option<Group>,
    pub(crate) marks: Marks,
    pub(crate) wall_ms: u64,
}

/// What a keeper's directory is worth.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Standing {
    /// It is intact, and has the votes of its seat.
    Voter,
    /// It is new, or a copy of another seat's.
    Learner,
    /// Its group has another number of seats.
    Resized,
    Damaged {
        lost_entries: u64,
    },
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Want {
    EntriesAfter(LogIndex),
    /// The next pieces of the state. The first request of a transfer has the index 0.
    State {
        transfer: u64,
        index: u64,
    },
    Copies(Vec<SlotId>),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Part {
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

/// An incarnation that shows which format this release knows.
pub(crate) fn incarnation_of(random: u32) -> u64 {
    KNOWS_FORMAT_2 << 32 | u64::from(random)
}

/// The latest format that the keeper with this incarnation knows.
pub(crate) fn format_of(incarnation: u64) -> Format {
    if incarnation >> 32 == KNOWS_FORMAT_2 {
        Format::V2
    } else {
        Format::V1
    }
}

impl Report {
    /// Whether its directory has ever taken part in an election, or holds anything.
    pub(crate) fn is_used(&self) -> bool {
        self.marks != Marks::default() || matches!(self.standing, Standing::Damaged { .. })
    }

    pub(crate) fn is_voter_of(&self, group: Group) -> bool {
        self.standing == Standing::Voter && self.group == Some(group)
    }
}

/// What a keeper knows of the process in another seat.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Peer {
    pub(crate) incarnation: Option<u64>,
    /// Its last report that was meant for this incarnation.
    pub(crate) report: Option<Report>,
    pub(crate) silent_ticks: u16,
    /// The last reading of the wall clock in this seat, and when it came. It outlasts the report, so that an isolated leader is not left with its own clock alone.
    pub(crate) wall_clock: Option<(u64, Time)>,
    pub(crate) log_bytes_max: u64,
}

/// The other seats, by their numbers.
#[derive(Debug, Default)]
pub(crate) struct Peers([Peer; SEATS_MAX as usize + 1]);

impl Peers {
    pub(crate) fn get(&self, seat: u8) -> &Peer {
        &self.0[usize::from(seat)]
    }

    pub(crate) fn get_mut(&mut self, seat: u8) -> &mut Peer {
        &mut self.0[usize::from(seat)]
    }

    pub(crate) fn tick(&mut self) {
        for peer in &mut self.0 {
            peer.silent_ticks = peer.silent_ticks.saturating_add(1);
            if peer.silent_ticks >= SILENT_TICKS {
                peer.report = None;
            }
        }
    }

    /// Forgets all reports, and begins to count the silence of each seat.
    pub(crate) fn forget_reports(&mut self) {
        for peer in &mut self.0 {
            peer.report = None;
            peer.silent_ticks = 0;
        }
    }

    /// What the wall clocks of the other seats show by now.
    pub(crate) fn wall_clocks(&self, now: Time) -> impl Iterator<Item = u64> {
        let readings = self.0.iter().filter_map(|peer| peer.wall_clock);
        readings.map(move |(ms, at)| ms.saturating_add(now.since(at).as_millis() as u64))
    }

    /// The latest format that all keepers are known to know.
    pub(crate) fn common_format(&self, seats: u8) -> Format {
        let incarnations = self
            .reports()
            .filter_map(|(seat, _)| self.get(seat).incarnation);
        let later = incarnations.filter(|incarnation| format_of(*incarnation) == Format::V2);
        if later.count() + 1 >= usize::from(seats) {
            Format::V2
        } else {
            Format::V1
        }
    }

    /// The reachable keepers, with their seats.
    pub(crate) fn reports(&self) -> impl Iterator<Item = (u8, Report)> {
        (0..)
            .zip(&self.0)
            .filter_map(|(seat, peer)| Some((seat, peer.report?)))
    }
}
