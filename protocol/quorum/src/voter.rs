//! The names of voters and of their groups.

use serde::{Deserialize, Serialize};

/// The most seats that a mesh has.
pub const SEATS_MAX: u8 = 7;

/// One process in one seat.
///
/// Votes live in memory, so a process that starts again is another voter, and so is one that takes part in another founding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Voter {
    /// Which seat, from 1.
    pub seat: u8,
    /// Larger than the name of every earlier voter of this seat, and than every fence of which its process had heard.
    pub number: u64,
    /// A random number, so that no two voters have the same name even if a clock was set back.
    pub lot: u64,
}

/// A group of voters that decides the entries of one log.
///
/// The last entry of a group names the members of the next one, which goes on from its state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct GroupId {
    /// Which founding this group descends from.
    pub founding: Founding,
    /// How many groups of this founding there were before.
    pub step: u64,
}

/// A founding is named after all its members, because one of them may have been asked to found another group that never came about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Founding {
    /// The largest number of its members.
    pub number: u64,
    /// The lots of all its members, added up.
    pub lots: u64,
}

impl Founding {
    /// The founding by these voters.
    pub(crate) fn of(voters: &[Voter]) -> Self {
        let number = voters.iter().map(|voter| voter.number).max();
        let lots = voters.iter().map(|voter| voter.lot);
        Founding {
            number: number.unwrap_or(0),
            lots: lots.fold(0, u64::wrapping_add),
        }
    }
}
