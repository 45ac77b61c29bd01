//! Which directories hold a store.
//!
//! The members change with one entry, which a majority of the former members commits, and which is their last.
//! So each *configuration* has a log of its own that continues the one before, as in Stoppable Paxos (Lamport, Malkhi and Zhou).

use rolecast_quorum::{SEATS_MAX, Term, Terms};
use serde::{Deserialize, Serialize};

/// How many elections a configuration may have.
const TERMS_PER_STEP: u64 = 1 << 32;

/// Identifies a keeper's directory. One that starts over gets another id, and a copy has the same.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct DirectoryId(pub(crate) u64);

/// One configuration: the directory in each seat.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Members {
    /// Counts the configurations of an era, from 1. In step 0, the electors' seats stand for the members.
    pub(crate) step: u64,
    seats: u8,
    directories: [DirectoryId; SEATS_MAX as usize],
}

impl Members {
    /// The configuration that has these directories in the seats from 1 on, and follows another one.
    pub(crate) fn after(former: Option<Members>, in_seats: &[DirectoryId]) -> Self {
        let seats = in_seats.len() as u8;
        let mut directories = [DirectoryId::default(); SEATS_MAX as usize];
        directories[..in_seats.len()].copy_from_slice(in_seats);
        Members {
            step: step_of(former).saturating_add(1),
            seats,
            directories,
        }
    }

    pub(crate) fn seats(&self) -> u8 {
        self.seats.clamp(1, SEATS_MAX)
    }

    /// The directories in the seats from 1 on.
    pub(crate) fn directories(&self) -> &[DirectoryId] {
        &self.directories[..usize::from(self.seats())]
    }

    pub(crate) fn in_seat(&self, seat: u8) -> Option<DirectoryId> {
        let index = usize::from(seat).checked_sub(1)?;
        self.directories().get(index).copied()
    }
}

/// The step of a configuration, or of the time before the first one.
pub(crate) fn step_of(members: Option<Members>) -> u64 {
    members.map_or(0, |members| members.step)
}

/// The terms with which a keeper enters a configuration. They exceed all terms of earlier ones, so logs and leaders compare across configurations.
pub(crate) fn first_terms(step: u64) -> Terms {
    let term = Term {
        number: step.saturating_mul(TERMS_PER_STEP),
        voter: 0,
    };
    Terms {
        term,
        log_term: term,
    }
}
