//! Why an elector does not vote, in words for its operator.

use std::fmt;

use crate::voter::Seats;

/// What keeps an elector from being a full member of a working group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WaitReason {
    /// These seats are taken, and the elector does not know yet what their electors do.
    Unheard(Seats),
    /// No group exists, and these seats are empty.
    EmptySeats(Seats),
    /// The elector in another seat is configured with another number of seats.
    OtherSize {
        /// That seat.
        seat: u8,
        /// That number.
        seats: u8,
    },
    /// The elector in this seat may not bootstrap a group.
    Unwilling(u8),
    /// Too few members of a former group are back.
    FormerMajority {
        /// How many are back.
        back: usize,
        /// How many members that group has.
        of: usize,
    },
    /// Another node had the elector's seat, and may be cut off instead of dead.
    SeatWasTaken,
    /// The elector is bootstrapping a group with the others.
    Bootstrapping,
    /// The elector waits for the other electors that were told to recover.
    Recovering,
    /// A group exists, and has not admitted the elector yet.
    Joining,
    /// A group of this size exists, which does not have the elector's seat.
    Surplus(usize),
    /// A group exists that lacks the majority to admit the elector.
    GroupWithoutQuorum,
    /// The elector in this seat has no state directory, so it can only vote alone.
    NeedsDirectory(u8),
    /// The elector's state directory does not have its group yet.
    Storing,
    /// The elector is copying the ordered messages that the others keep.
    CatchingUp,
    /// The elector's group is electing a leader.
    Electing,
    /// The elector is a member, and reaches no majority.
    NoQuorum,
}

impl WaitReason {
    /// Whether the elector waits for further electors to be started, and no group counts on it.
    pub(crate) fn awaits_others(self) -> bool {
        matches!(
            self,
            WaitReason::EmptySeats(_) | WaitReason::FormerMajority { .. } | WaitReason::Surplus(_)
        )
    }
}

const RECOVER: &str = "if they are gone for good, run `rolecast electors recover`";

impl fmt::Display for WaitReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            WaitReason::Unheard(seats) => write!(
                f,
                "it has not heard yet from {}, which may be in a working group",
                Named(seats)
            ),
            WaitReason::EmptySeats(seats) => write!(
                f,
                "a first group needs all seats, and this elector sees no node in {}",
                Named(seats)
            ),
            WaitReason::OtherSize { seat, seats } => write!(
                f,
                "the elector in seat {seat} was started as {seat}/{seats}: a new group needs the same number of seats on all electors"
            ),
            WaitReason::Unwilling(seat) => {
                write!(f, "the elector in seat {seat} cannot found a group yet")
            }
            WaitReason::FormerMajority { back, of } => write!(
                f,
                "the former group may still be working, since too few of its electors are back ({back} of {of}): start the others with their state directories or, {RECOVER}"
            ),
            WaitReason::SeatWasTaken => f.write_str(
                "another node had this seat and may only be cut off, so this one founds no group: if that node is gone for good, restart this one or run `rolecast electors recover`",
            ),
            WaitReason::Bootstrapping => f.write_str("the electors are founding a group"),
            WaitReason::Recovering => {
                f.write_str("it waits for the other electors that were told to recover")
            }
            WaitReason::Joining => f.write_str("the running electors have not admitted it yet"),
            WaitReason::Surplus(size) => write!(
                f,
                "the group of {size} does not have this seat: add the seat with `rolecast electors resize`, or stop this node"
            ),
            WaitReason::GroupWithoutQuorum => write!(
                f,
                "a group exists that has no majority to admit it, and its missing members may only be cut off: bring them back with their state directories or, {RECOVER}"
            ),
            WaitReason::NeedsDirectory(seat) => write!(
                f,
                "the elector in seat {seat} has no state directory, so it cannot vote with others: restart it with one, or stop it"
            ),
            WaitReason::Storing => {
                f.write_str("it has not written its group to the state directory yet")
            }
            WaitReason::CatchingUp => {
                f.write_str("it is copying the ordered messages that the other electors keep")
            }
            WaitReason::Electing => f.write_str("the electors are electing a leader"),
            WaitReason::NoQuorum => write!(
                f,
                "it reaches no majority of the electors, so no role is granted and no message is ordered: bring the others back or, {RECOVER}"
            ),
        }
    }
}

/// Seats in a sentence: "seat 2", "seats 2 and 3".
struct Named(Seats);

impl fmt::Display for Named {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let seats: Vec<String> = self.0.iter().map(|seat| seat.to_string()).collect();
        match seats.split_last() {
            None => f.write_str("another seat"),
            Some((only, [])) => write!(f, "seat {only}"),
            Some((last, others)) => write!(f, "seats {} and {last}", others.join(", ")),
        }
    }
}
