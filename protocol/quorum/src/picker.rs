//! Which elector a process asks.
//!
//! The process stays with the elector that it believes to lead, and moves to the next one when that does not answer.
//! For a while after that it asks followers to forward its queries, since only its own link to the leader may be dead.

use std::collections::VecDeque;
use std::time::Duration;

use rolecast_membership::Time;

use crate::query::{Query, QueryReply, Request};
use crate::timing::Timing;

/// For how long queries are forwarded after an elector was silent.
const FORWARD_FOR: Duration = Duration::from_secs(5);
/// The driver reports the timeout of a long query, since a copy would only queue up behind it. This is a last resort.
const LONG_QUERY_WITHIN: Duration = Duration::from_secs(60);

/// The back-off after a query has failed with this reply.
pub(crate) fn pause_after(reply: Option<&QueryReply>) -> Duration {
    match reply {
        Some(QueryReply::NotLeader { .. }) => Duration::from_millis(2),
        _ => Duration::from_millis(50),
    }
}

/// A query for the driver to send. It passes the reply back with the same id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OutgoingQuery {
    /// The id of the query.
    pub id: u64,
    /// The elector to ask.
    pub seat: u8,
    /// The query.
    pub request: Request,
    /// The timeout.
    pub within: Duration,
}

/// A pending query.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PendingQuery {
    pub(crate) id: u64,
    pub(crate) seat: u8,
    pub(crate) sent: Time,
    /// When it times out.
    pub(crate) due: Time,
}

/// Chooses the elector for each query, and queues the queries.
#[derive(Debug)]
pub(crate) struct ElectorPicker {
    timing: Timing,
    /// Until when followers are asked to forward.
    forward_until: Time,
    /// The seats that are taken.
    seats: Vec<u8>,
    /// The elector to ask.
    seat: u8,
    last_id: u64,
    outgoing: VecDeque<OutgoingQuery>,
}

impl ElectorPicker {
    pub(crate) fn new(timing: Timing) -> Self {
        ElectorPicker {
            timing,
            forward_until: Time::ZERO,
            seats: Vec::new(),
            seat: 0,
            last_id: 0,
            outgoing: VecDeque::new(),
        }
    }

    /// How much longer an answer may take than in one data centre.
    pub(crate) fn slack(&self) -> Duration {
        self.timing.slack
    }

    /// Sets the seats that are taken.
    pub(crate) fn set_seats(&mut self, seats: &[u8]) {
        self.seats = seats.to_vec();
        if !self.seats.contains(&self.seat) {
            self.try_next();
        }
    }

    /// Whether an elector has this seat.
    pub(crate) fn is_taken(&self, seat: u8) -> bool {
        self.seats.contains(&seat)
    }

    /// How many electors there are to ask.
    pub(crate) fn electors(&self) -> usize {
        self.seats.len()
    }

    /// Queues a query to the current elector, for the driver to send.
    pub(crate) fn queue_query(
        &mut self,
        now: Time,
        query: Query,
        within: Duration,
    ) -> PendingQuery {
        self.queue_query_to(self.seat, now, query, within)
    }

    /// Queues a query to the elector in this seat.
    pub(crate) fn queue_query_to(
        &mut self,
        seat: u8,
        now: Time,
        query: Query,
        within: Duration,
    ) -> PendingQuery {
        self.last_id += 1;
        let id = self.last_id;
        let forward = now < self.forward_until;
        let due = now
            + if query.is_long() {
                LONG_QUERY_WITHIN
            } else {
                within
            };
        self.outgoing.push_back(OutgoingQuery {
            id,
            seat,
            request: Request { query, forward },
            within,
        });
        PendingQuery {
            id,
            seat,
            sent: now,
            due,
        }
    }

    /// Queues a query to every elector.
    pub(crate) fn queue_query_to_all(&mut self, now: Time, query: &Query, within: Duration) {
        for seat in self.seats.clone() {
            self.queue_query_to(seat, now, query.clone(), within);
        }
    }

    pub(crate) fn poll_query(&mut self) -> Option<OutgoingQuery> {
        self.outgoing.pop_front()
    }

    /// Handles a query that has timed out, or could not be delivered.
    pub(crate) fn on_timeout(&mut self, now: Time, seat: u8) {
        self.forward_until = now + FORWARD_FOR;
        self.leave_seat(seat);
    }

    /// Turns to the next elector, if the one in this seat is the current one.
    pub(crate) fn leave_seat(&mut self, seat: u8) {
        // The reply to another query may have switched electors already.
        if self.seat == seat {
            self.try_next();
        }
    }

    /// Switches to the leader after `NotLeader`, and to the next elector after `NoQuorum`.
    pub(crate) fn follow_redirect(&mut self, seat: u8, reply: &QueryReply) {
        match reply {
            QueryReply::NotLeader { leader } if self.seats.contains(leader) => self.seat = *leader,
            QueryReply::NoQuorum => self.leave_seat(seat),
            _ => {}
        }
    }

    /// Switches to this elector.
    pub(crate) fn switch_to(&mut self, seat: u8) {
        if self.seats.contains(&seat) {
            self.seat = seat;
        }
    }

    fn try_next(&mut self) {
        let later = self.seats.iter().find(|seat| **seat > self.seat);
        self.seat = later.or(self.seats.first()).copied().unwrap_or(0);
    }
}
