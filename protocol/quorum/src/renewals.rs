//! When a client renews its lease.
//!
//! Several renewals may be in flight, and each one counts whenever its answer comes.
//! So a long round trip costs no lease, and a renewal that is later than usual can be hedged early, with another one to the next elector (Dean and Barroso, "The Tail at Scale").

use std::time::Duration;

use rolecast_membership::Time;

use crate::leases::LeaseLength;
use crate::picker::PendingQuery;
use crate::timing::Timing;

/// The longest time between two renewals: they also tell a client who owns the roles for which it waits.
const INTERVAL_MAX: Duration = Duration::from_millis(500);
/// A renewal is overdue this long after the estimated latency.
const MARGIN: Duration = Duration::from_millis(100);
/// The estimated latency before the first reply.
const INITIAL_LATENCY: Duration = Duration::from_millis(250);
/// How long an answer is awaited.
const TIMEOUT: Duration = Duration::from_secs(2);

/// A renewal or a registration in flight.
#[derive(Clone, Copy, Debug)]
struct Renewal {
    pending: PendingQuery,
    stage: Stage,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// The renewal is overdue from this time on.
    Awaited(Time),
    /// The renewal was hedged.
    Overdue,
    /// Another elector has answered first.
    Superseded,
}

#[derive(Debug)]
pub(crate) struct Renewals {
    interval: Duration,
    timeout: Duration,
    in_flight: Vec<Renewal>,
    next_at: Time,
    /// The estimated latency: it rises at once with a slow reply, and falls gradually.
    latency: Duration,
}

impl Renewals {
    pub(crate) fn new(lease: LeaseLength, timing: Timing) -> Self {
        Renewals {
            interval: INTERVAL_MAX.min(lease.length() / 4),
            timeout: TIMEOUT + timing.slack,
            in_flight: Vec::new(),
            next_at: Time::ZERO,
            latency: INITIAL_LATENCY + timing.slack / 3,
        }
    }

    /// How long an answer is awaited.
    pub(crate) fn timeout(&self) -> Duration {
        self.timeout
    }

    /// After how long an answer is overdue.
    pub(crate) fn hedge_delay(&self) -> Duration {
        self.latency * 5 / 4 + MARGIN
    }

    /// When the next renewal is to be sent, or one in flight is overdue.
    pub(crate) fn due(&self) -> Time {
        let overdue = self
            .in_flight
            .iter()
            .filter_map(|renewal| match renewal.stage {
                Stage::Awaited(until) => Some(until),
                Stage::Overdue | Stage::Superseded => None,
            });
        overdue.fold(self.next_at, Time::min)
    }

    pub(crate) fn is_due(&self, now: Time) -> bool {
        now >= self.next_at
    }

    /// Schedules the next renewal for this time at the latest.
    pub(crate) fn send_by(&mut self, now: Time) {
        self.next_at = self.next_at.min(now);
    }

    /// Forgets the renewals in flight, because the client's id has changed.
    pub(crate) fn start_over(&mut self, next_at: Time) {
        self.in_flight.clear();
        self.next_at = next_at;
    }

    /// Records a sent query, and schedules the next.
    ///
    /// A renewal is repeated after `interval`. A registration is repeated only after `timeout`, because each registration creates a client at the electors.
    pub(crate) fn on_sent(&mut self, pending: PendingQuery, is_renewal: bool) {
        let is_overdue = |renewal: &&Renewal| renewal.stage == Stage::Overdue;
        // Back off, so that overloaded electors are not flooded.
        let backoff = 1 + self.in_flight.iter().filter(is_overdue).count() as u32 / 3;
        let hedge_delay = self.timeout.min(self.hedge_delay() * backoff);
        let stage = Stage::Awaited(pending.sent + hedge_delay);
        self.in_flight.push(Renewal { pending, stage });
        self.next_at = pending.sent
            + if is_renewal {
                self.interval
            } else {
                self.timeout
            };
    }

    /// The seat of an elector whose answer has become overdue; the next renewal is due then.
    pub(crate) fn poll_overdue(&mut self, now: Time) -> Option<u8> {
        let is_late =
            |renewal: &&mut Renewal| matches!(renewal.stage, Stage::Awaited(until) if now >= until);
        let Some(late) = self.in_flight.iter_mut().find(is_late) else {
            self.in_flight.retain(|renewal| now < renewal.pending.due);
            return None;
        };
        let seat = late.pending.seat;
        // One hedge covers all renewals that this elector has not answered.
        for renewal in &mut self.in_flight {
            if renewal.pending.seat == seat && renewal.stage != Stage::Superseded {
                renewal.stage = Stage::Overdue;
            }
        }
        self.send_by(now);
        Some(seat)
    }

    pub(crate) fn has(&self, id: u64) -> bool {
        self.in_flight
            .iter()
            .any(|renewal| renewal.pending.id == id)
    }

    fn take(&mut self, id: u64) -> Option<Renewal> {
        let index = self.in_flight.iter().position(|r| r.pending.id == id)?;
        Some(self.in_flight.remove(index))
    }

    /// A query has succeeded. Returns when it was sent, and the seat of its elector unless another one was faster.
    pub(crate) fn on_success(&mut self, now: Time, id: u64) -> (Time, Option<u8>) {
        let Some(Renewal { pending, stage }) = self.take(id) else {
            return (Time::ZERO, None);
        };
        if stage == Stage::Superseded {
            return (pending.sent, None);
        }
        let took = now.since(pending.sent);
        self.latency = took.max((self.latency + took) / 2);
        self.in_flight.retain(|other| other.pending.id > id);
        let awaited = Stage::Awaited(now + self.hedge_delay());
        for other in &mut self.in_flight {
            other.stage = if other.pending.seat == pending.seat {
                awaited
            } else {
                Stage::Superseded
            };
        }
        (pending.sent, Some(pending.seat))
    }

    /// A query has failed. Returns the seat of its elector, unless the client has turned to another one already.
    pub(crate) fn on_failure(&mut self, id: u64, retry_at: Time) -> Option<u8> {
        let renewal = self.take(id)?;
        matches!(renewal.stage, Stage::Awaited(_)).then(|| {
            self.send_by(retry_at);
            renewal.pending.seat
        })
    }
}
