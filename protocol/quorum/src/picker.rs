//! Which elector a process asks.
//!
//! The process stays with the elector that it believes to lead, and moves to the next one when that does not answer.
//! For a while after that it asks followers to forward its queries, since only its own link to the leader may be dead.

use std::collections::VecDeque;
use std::time::Duration;

use rolecast_membership::Time;

use crate::query::{Answer, Query, Request};
use crate::timing::Pace;

/// For how long queries are forwarded after an elector was silent.
const DETOUR: Duration = Duration::from_secs(5);

/// How long to wait before the next attempt when this one has not led to anything.
pub(crate) fn pause_after(answer: Option<&Answer>) -> Duration {
    match answer {
        Some(Answer::Ask(_)) => Duration::from_millis(2),
        _ => Duration::from_millis(50),
    }
}

/// A query to the elector in a seat. The answer is handed in with the same number.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ask {
    /// The id of the query.
    pub id: u64,
    /// The elector to ask.
    pub seat: u8,
    /// The query.
    pub request: Request,
    /// How long an answer is waited for.
    pub within: Duration,
}

/// A pending query.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Open {
    pub(crate) id: u64,
    pub(crate) seat: u8,
    pub(crate) sent: Time,
    /// When it is asked again.
    pub(crate) due: Time,
}

/// The electors as one process sees them.
#[derive(Debug)]
pub(crate) struct Contact {
    pace: Pace,
    /// Until when followers are asked to forward.
    detour_until: Time,
    /// The seats that are taken.
    seats: Vec<u8>,
    /// The elector to ask.
    seat: u8,
    ids: u64,
    asks: VecDeque<Ask>,
}

impl Contact {
    pub(crate) fn new(pace: Pace) -> Self {
        Contact {
            pace,
            detour_until: Time::ZERO,
            seats: Vec::new(),
            seat: 0,
            ids: 0,
            asks: VecDeque::new(),
        }
    }

    /// How much longer an answer may take than in one data centre.
    pub(crate) fn slack(&self) -> Duration {
        self.pace.slack
    }

    /// Says which seats are taken.
    pub(crate) fn set_seats(&mut self, seats: &[u8]) {
        self.seats = seats.to_vec();
        if !self.seats.contains(&self.seat) {
            self.go_on();
        }
    }

    /// How many electors there are to ask.
    pub(crate) fn electors(&self) -> usize {
        self.seats.len()
    }

    pub(crate) fn ask(&mut self, now: Time, query: Query, within: Duration) -> Open {
        self.ids += 1;
        let (id, seat) = (self.ids, self.seat);
        let forward = now < self.detour_until;
        self.asks.push_back(Ask {
            id,
            seat,
            request: Request { query, forward },
            within,
        });
        Open {
            id,
            seat,
            sent: now,
            due: now + within,
        }
    }

    pub(crate) fn poll_ask(&mut self) -> Option<Ask> {
        self.asks.pop_front()
    }

    /// This elector does not answer.
    pub(crate) fn on_silence(&mut self, now: Time, seat: u8) {
        self.detour_until = now + DETOUR;
        self.give_up(seat);
    }

    fn give_up(&mut self, seat: u8) {
        // Another query may have led elsewhere.
        if self.seat == seat {
            self.go_on();
        }
    }

    /// Goes to the leader if an answer names it, and to the next elector if this one reaches no others.
    pub(crate) fn heed(&mut self, seat: u8, answer: &Answer) {
        match answer {
            Answer::Ask(leader) if self.seats.contains(leader) => self.seat = *leader,
            Answer::NoQuorum => self.give_up(seat),
            _ => {}
        }
    }

    /// Turns to this elector.
    pub(crate) fn turn_to(&mut self, seat: u8) {
        if self.seats.contains(&seat) {
            self.seat = seat;
        }
    }

    fn go_on(&mut self) {
        let later = self.seats.iter().find(|seat| **seat > self.seat);
        self.seat = later.or(self.seats.first()).copied().unwrap_or(0);
    }
}
