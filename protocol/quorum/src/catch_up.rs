//! Catch-up: an elector that has just joined fetches the ordered messages that the others keep.
//!
//! The snapshot gives it the position of each channel, but not the earlier messages.
//! The elector asks one member after the other for earlier batches, a piece at a time, until no member has more.
//! It does not wait for a member that it cannot reach, but asks that member when it returns.

use rolecast_membership::Time;
use serde::{Deserialize, Serialize};

use crate::ages::Moment;
use crate::history::History;
use crate::state::Ordered;
use crate::voter::Seats;

/// The approximate size of one piece.
const PIECE_BYTES: usize = 4 << 20;
/// The initial and the largest timeout of a query. The timeout backs off, because on a slow link retries would only delay the reply.
const TIMEOUT_TICKS: u8 = 10;
const TIMEOUT_TICKS_MAX: u8 = 160;

/// A request for kept messages.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct CatchUpQuery {
    /// The generation to which both electors must belong.
    generation: u64,
    /// The number of the first batch that the asking elector has.
    before: u64,
}

/// The reply to a [`CatchUpQuery`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CatchUpReply {
    query: CatchUpQuery,
    /// The batches before the query's number, each with its age in milliseconds.
    batches: Vec<(Ordered, u64)>,
}

/// The progress of an elector that is catching up.
#[derive(Debug)]
pub(crate) struct CatchUpProgress {
    /// The seats that remain to be asked; the last one is the current source.
    sources: Vec<u8>,
    /// The seats that were unreachable when it was their turn.
    postponed: Vec<u8>,
    silent_ticks: u8,
    timeout_ticks: u8,
}

impl CatchUpProgress {
    pub(crate) fn new(sources: Vec<u8>) -> Self {
        CatchUpProgress {
            sources,
            postponed: Vec::new(),
            silent_ticks: 0,
            timeout_ticks: TIMEOUT_TICKS,
        }
    }

    /// Whether no member is left to ask.
    pub(crate) fn is_over(&self) -> bool {
        self.sources.is_empty() && self.postponed.is_empty()
    }

    /// Whether an answer is awaited.
    pub(crate) fn is_asking(&self) -> bool {
        !self.sources.is_empty()
    }

    /// Handles a tick; returns the next query and its destination, if one is due.
    ///
    /// A member is asked until it answers, however slowly, or is not `reachable`.
    pub(crate) fn tick(
        &mut self,
        generation: u64,
        history: &History,
        reachable: Seats,
    ) -> Option<(u8, CatchUpQuery)> {
        if !self.is_asking() {
            let returned = self
                .postponed
                .extract_if(.., |seat| reachable.contains(*seat));
            self.sources.extend(returned);
            self.silent_ticks = 0;
        }
        let is_late = self.silent_ticks >= self.timeout_ticks;
        if is_late {
            match self.sources.pop_if(|seat| !reachable.contains(*seat)) {
                Some(seat) => {
                    self.postponed.push(seat);
                    self.timeout_ticks = TIMEOUT_TICKS;
                }
                None => {
                    self.timeout_ticks =
                        self.timeout_ticks.saturating_mul(2).min(TIMEOUT_TICKS_MAX);
                }
            }
        }
        let asks = is_late || self.silent_ticks == 0;
        self.silent_ticks = if is_late { 1 } else { self.silent_ticks + 1 };
        asks.then(|| self.query(generation, history)).flatten()
    }

    fn query(&self, generation: u64, history: &History) -> Option<(u8, CatchUpQuery)> {
        let query = CatchUpQuery {
            generation,
            before: history.first(),
        };
        Some((*self.sources.last()?, query))
    }

    /// Handles a member's reply; returns the next query.
    pub(crate) fn on_reply(
        &mut self,
        now: Time,
        from: u8,
        reply: CatchUpReply,
        generation: u64,
        history: &mut History,
    ) -> Option<(u8, CatchUpQuery)> {
        let CatchUpReply { query, batches } = reply;
        let is_awaited = self.sources.last() == Some(&from) && query.before == history.first();
        if query.generation != generation || !is_awaited {
            return None;
        }
        let has_none = batches.is_empty();
        let is_valid = batches.iter().all(|(ordered, _)| ordered.batch.is_valid());
        let dated = batches
            .into_iter()
            .map(|(ordered, age_ms)| (ordered, Moment::before(now, age_ms)));
        if has_none || !is_valid {
            self.sources.pop();
        } else if !history.prepend(dated.collect()) || history.first() == 0 {
            self.sources.clear();
            self.postponed.clear();
        }
        self.silent_ticks = 1;
        self.query(generation, history)
    }
}

impl CatchUpQuery {
    /// The reply to this query from `history`.
    pub(crate) fn reply(self, now: Time, generation: u64, history: &History) -> CatchUpReply {
        let batches = if generation == self.generation {
            history.before(self.before, PIECE_BYTES)
        } else {
            Vec::new()
        };
        let aged = batches
            .into_iter()
            .map(|(ordered, moment)| (ordered, moment.least_age_ms(now)));
        CatchUpReply {
            query: self,
            batches: aged.collect(),
        }
    }
}
