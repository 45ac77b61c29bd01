//! The identities of voters and of their groups.

use serde::{Deserialize, Serialize};

/// The most seats that a mesh has.
pub const SEATS_MAX: u8 = 7;

/// One process in one seat.
///
/// Votes live in memory, so a process that restarts is another voter, and so is one that takes part in another bootstrap.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Voter {
    /// The voter's seat, from 1.
    pub seat: u8,
    /// A number above that of every earlier voter in this seat, and above every fence that the process knew of.
    pub number: u64,
    /// A random number, so that no two voters have the same identity even if a clock was set back.
    ///
    /// Its upper bits name the voter's state directory. The file `elector` stores nonces, so their layout must not change.
    pub nonce: u64,
}

/// The id of an elector's state directory.
///
/// A process that runs with a directory proves that every earlier process with that directory is gone.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct DirectoryId(u32);

/// The upper 23 bits of a nonce whose other bits have the layout below.
///
/// A stored roster can list a voter whose whole nonce is random. That voter had no state directory, whatever its lower bits seem to say.
const LAYOUT_MARK: u64 = 0x2e_52b8;
const MARK_SHIFT: u32 = 41;
const HAS_DIRECTORY: u64 = 1 << 40;
const DIRECTORY_SHIFT: u32 = 16;
const DIRECTORY_MAX: u32 = (1 << 24) - 1;

impl DirectoryId {
    /// Stands for a directory that no process has.
    pub(crate) const LOST: DirectoryId = DirectoryId(0);

    /// The id of a fresh directory, from a random number.
    pub fn from_random(random: u64) -> Self {
        DirectoryId(1 + (random % u64::from(DIRECTORY_MAX)) as u32)
    }

    /// The id with this number, if there is one.
    pub fn new(number: u32) -> Option<Self> {
        (1..=DIRECTORY_MAX)
            .contains(&number)
            .then_some(DirectoryId(number))
    }

    /// Its number.
    pub fn number(self) -> u32 {
        self.0
    }
}

impl Voter {
    pub(crate) fn new(seat: u8, number: u64, directory: Option<DirectoryId>, random: u64) -> Self {
        let low = match directory {
            Some(DirectoryId(id)) => {
                HAS_DIRECTORY | u64::from(id) << DIRECTORY_SHIFT | u64::from(random as u16)
            }
            None => random % HAS_DIRECTORY,
        };
        let nonce = LAYOUT_MARK << MARK_SHIFT | low;
        Voter {
            seat,
            number,
            nonce,
        }
    }

    /// Stands for a member that was absent when its group was bootstrapped. It never votes.
    pub(crate) fn vacant(seat: u8, directory: Option<DirectoryId>) -> Self {
        Voter::new(seat, 0, directory, 0)
    }

    pub(crate) fn is_vacant(self) -> bool {
        self.number == 0
    }

    /// The state directory in which the voter stores what it has to remember.
    pub fn directory(self) -> Option<DirectoryId> {
        let id = (self.nonce >> DIRECTORY_SHIFT) as u32 & DIRECTORY_MAX;
        let is_marked = self.nonce >> MARK_SHIFT == LAYOUT_MARK;
        (is_marked && self.nonce & HAS_DIRECTORY != 0).then_some(DirectoryId(id))
    }

    pub(crate) fn shares_directory_with(self, other: Voter) -> bool {
        self.directory().is_some() && self.directory() == other.directory()
    }
}

/// A set of seats.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Seats(u8);

impl Seats {
    /// Whether this seat is one of them.
    pub fn contains(self, seat: u8) -> bool {
        (1..=SEATS_MAX).contains(&seat) && self.0 & 1 << seat != 0
    }

    /// The seats, in ascending order.
    pub fn iter(self) -> impl Iterator<Item = u8> {
        (1..=SEATS_MAX).filter(move |seat| self.contains(*seat))
    }

    pub(crate) fn is_empty(self) -> bool {
        self.iter().next().is_none()
    }
}

impl FromIterator<u8> for Seats {
    fn from_iter<I: IntoIterator<Item = u8>>(seats: I) -> Self {
        let seats = seats.into_iter().filter(|seat| *seat <= SEATS_MAX);
        Seats(seats.fold(0, |bits, seat| bits | 1 << seat))
    }
}

/// Identifies a group: one configuration of voters, with its own log.
///
/// The last entry of a group names the members of the next one, which continues from its state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct GroupId {
    /// The generation to which this group belongs.
    pub generation: Generation,
    /// The number of reconfigurations since the bootstrap.
    pub step: u64,
}

/// Identifies the groups that descend from one bootstrap.
///
/// The id derives from all founders, because one of them may have taken part in another bootstrap that never completed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Generation {
    /// The largest number of its founders.
    pub number: u64,
    /// The sum of the founders' nonces.
    pub nonces: u64,
}

impl Generation {
    /// The generation that these voters bootstrap.
    pub(crate) fn of(voters: &[Voter]) -> Self {
        let number = voters.iter().map(|voter| voter.number).max();
        let nonces = voters.iter().map(|voter| voter.nonce);
        Generation {
            number: number.unwrap_or(0),
            nonces: nonces.fold(0, u64::wrapping_add),
        }
    }
}
