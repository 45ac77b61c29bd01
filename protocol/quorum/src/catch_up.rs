//! How an elector that has just joined gets the messages that the others keep.
//!
//! The log gives it the position of each channel, but not the earlier messages.
//! It asks one member after the other for the batches before its own, a piece at a time, until none has more.

use serde::{Deserialize, Serialize};

use crate::ages::Moment;
use crate::history::History;
use crate::state::Ordered;
use crate::voter::Seats;

/// The approximate size of one piece.
const PIECE_BYTES: usize = 4 << 20;
/// How many beats to wait for an answer at first, and at most: on a slow link, repeated queries would only delay it.
const PATIENCE_BEATS: u8 = 10;
const PATIENCE_BEATS_MAX: u8 = 160;

/// What electors say to each other about kept messages.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Recall {
    /// The founding to which both electors must belong.
    founded: u64,
    /// The number of the first batch that the asking elector has.
    before: u64,
    /// The batches before it; `None` in a query.
    batches: Option<Vec<Ordered>>,
}

/// An elector that lacks what came before.
#[derive(Debug)]
pub(crate) struct Recalling {
    /// The members that it has not asked yet, by their seats; the last one is asked.
    whom: Vec<u8>,
    silent_beats: u8,
    patience_beats: u8,
}

impl Recalling {
    pub(crate) fn new(whom: Vec<u8>) -> Self {
        Recalling {
            whom,
            silent_beats: 0,
            patience_beats: PATIENCE_BEATS,
        }
    }

    /// Whether no member is left to ask.
    pub(crate) fn is_over(&self) -> bool {
        self.whom.is_empty()
    }

    /// Handles a beat; returns the next query and its destination, if one is due.
    ///
    /// A member is asked until it answers, however slowly, or is not `in_reach`.
    pub(crate) fn beat(
        &mut self,
        founded: u64,
        history: &History,
        in_reach: Seats,
    ) -> Option<(u8, Recall)> {
        let is_late = self.silent_beats >= self.patience_beats;
        if is_late {
            match self.whom.pop_if(|seat| !in_reach.contains(*seat)) {
                Some(_) => self.patience_beats = PATIENCE_BEATS,
                None => {
                    self.patience_beats = self
                        .patience_beats
                        .saturating_mul(2)
                        .min(PATIENCE_BEATS_MAX);
                }
            }
        }
        let asks = is_late || self.silent_beats == 0;
        self.silent_beats = if is_late { 1 } else { self.silent_beats + 1 };
        asks.then(|| self.query(founded, history)).flatten()
    }

    fn query(&self, founded: u64, history: &History) -> Option<(u8, Recall)> {
        let query = Recall {
            founded,
            before: history.first(),
            batches: None,
        };
        Some((*self.whom.last()?, query))
    }

    /// A member has answered; returns the next query.
    pub(crate) fn take(
        &mut self,
        from: u8,
        answer: Recall,
        moments: &[Moment],
        (founded, history): (u64, &mut History),
    ) -> Option<(u8, Recall)> {
        let is_awaited = self.whom.last() == Some(&from) && answer.before == history.first();
        if answer.founded != founded || !is_awaited {
            return None;
        }
        let batches = answer.batches.unwrap_or_default();
        let has_none = batches.is_empty();
        let is_sound = batches.iter().all(|ordered| ordered.batch.is_sound());
        if has_none || !is_sound {
            self.whom.pop();
        } else if !history.prepend(batches, moments) || history.first() == 0 {
            self.whom.clear();
        }
        self.silent_beats = 1;
        self.query(founded, history)
    }
}

impl Recall {
    /// Whether it asks for something.
    pub(crate) fn is_query(&self) -> bool {
        self.batches.is_none()
    }

    /// For each batch of an answer, a moment by which it had been ordered.
    pub(crate) fn moments(&self, history: &History) -> impl Iterator<Item = Moment> {
        let batches = self.batches.iter().flatten();
        batches.map(|ordered| history.moment_of(ordered.number))
    }

    /// What an elector answers that has this history.
    pub(crate) fn answer(&self, founded: u64, history: &History) -> Recall {
        let batches = match founded == self.founded {
            true => history.before(self.before, PIECE_BYTES),
            false => Vec::new(),
        };
        Recall {
            founded: self.founded,
            before: self.before,
            batches: Some(batches),
        }
    }
}
