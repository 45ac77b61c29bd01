//! The entries that one voter has, and the state to which the decided ones have led.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use crate::machine::{Entry, Machine};

/// The memory bound for decided entries that are kept for lagging voters.
const KEPT_BYTES: usize = 1 << 20;
/// The most decided entries that are kept.
const KEPT_MAX: u64 = 4_096;

/// The entries of a log from some place on.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(bound(
    serialize = "M: Serialize, M::Command: Serialize",
    deserialize = "M: Deserialize<'de>, M::Command: Deserialize<'de>"
))]
#[cfg_attr(test, derive(PartialEq, Eq, Hash))]
pub struct Suffix<M: Machine> {
    /// What the entries before have led to, if they are not kept any more.
    pub state: Option<M>,
    /// The place of the first entry.
    pub start: u64,
    /// The entries.
    pub entries: Vec<Entry<M::Command>>,
}

impl<M: Machine> Suffix<M> {
    /// The place behind the last entry.
    pub(crate) fn end(&self) -> u64 {
        self.start.saturating_add(self.entries.len() as u64)
    }
}

/// One voter's log.
#[cfg_attr(test, derive(Clone, Debug, PartialEq, Eq, Hash))]
pub(crate) struct Log<M: Machine> {
    /// The place of the first entry that is kept.
    first: u64,
    entries: VecDeque<Entry<M::Command>>,
    /// How much memory the decided entries take that are kept.
    decided_bytes: usize,
    /// The place behind the last entry that is known to be decided.
    decided: u64,
    state: M,
    /// What followed from decided commands, with their places, until it is fetched.
    effects: Vec<(u64, M::Effect)>,
}

impl<M: Machine> Log<M> {
    /// A log that goes on at this place from this state.
    pub(crate) fn new(start: u64, state: M) -> Self {
        Log {
            first: start,
            entries: VecDeque::new(),
            decided_bytes: 0,
            decided: start,
            state,
            effects: Vec::new(),
        }
    }

    /// The place behind the last entry.
    pub(crate) fn end(&self) -> u64 {
        self.first + self.entries.len() as u64
    }

    pub(crate) fn decided(&self) -> u64 {
        self.decided
    }

    pub(crate) fn state(&self) -> &M {
        &self.state
    }

    pub(crate) fn take_effects(&mut self) -> Vec<(u64, M::Effect)> {
        std::mem::take(&mut self.effects)
    }

    /// Whether nothing may follow the last entry.
    pub(crate) fn is_closed(&self) -> bool {
        matches!(self.entries.back(), Some(Entry::Next(_)))
    }

    /// The members that the last entry proposes for the next group.
    pub(crate) fn proposed(&self) -> Option<&[crate::Voter]> {
        match self.entries.back() {
            Some(Entry::Next(voters)) => Some(voters),
            _ => None,
        }
    }

    /// The entry that closed this log, once it is decided.
    pub(crate) fn successor(&self) -> Option<&[crate::Voter]> {
        self.proposed().filter(|_| self.decided == self.end())
    }

    /// The memory that entries take which are not decided.
    pub(crate) fn undecided_bytes(&self) -> usize {
        self.bytes_since(self.decided)
    }

    /// The memory that the entries from this place on take, as far as they are kept.
    pub(crate) fn bytes_since(&self, place: u64) -> usize {
        let since = self.offset(place.clamp(self.first, self.end()));
        self.entries.range(since..).map(bytes::<M>).sum()
    }

    /// What follows this place, or all that is known if the entries there are not kept.
    pub(crate) fn suffix(&self, from: u64) -> Suffix<M> {
        let is_kept = from >= self.first;
        // The state of a closed log is that before its last entry, which changed nothing but has to travel.
        let closed = self.successor().is_some();
        let start = match is_kept {
            true => from.min(self.end()),
            false => self.decided - u64::from(closed),
        };
        let entries = self.entries.range(self.offset(start)..);
        Suffix {
            state: (!is_kept).then(|| self.state.clone()),
            start,
            entries: entries.cloned().collect(),
        }
    }

    /// Appends an entry.
    pub(crate) fn push(&mut self, entry: Entry<M::Command>) {
        self.entries.push_back(entry);
    }

    /// Appends what is new of a suffix of the same leader's log; returns false if something is missing before it.
    pub(crate) fn extend(&mut self, suffix: Suffix<M>) -> bool {
        if suffix.start > self.end() {
            return suffix.state.is_some() && self.adopt(suffix);
        }
        let known = self.end() - suffix.start;
        let news = suffix.entries.into_iter().skip(known as usize);
        self.entries.extend(news);
        true
    }

    /// Replaces all that is not decided by another voter's log; returns false if something is missing before it.
    pub(crate) fn adopt(&mut self, suffix: Suffix<M>) -> bool {
        if suffix.start > self.decided {
            let Some(state) = suffix.state else {
                return false;
            };
            self.state = state;
            self.decided = suffix.start;
            self.first = suffix.start;
            self.entries.clear();
            self.decided_bytes = 0;
        }
        self.entries.truncate(self.offset(self.decided));
        let known = self.decided - suffix.start;
        let news = suffix.entries.into_iter().skip(known as usize);
        self.entries.extend(news);
        true
    }

    /// Applies what is decided up to this place, as far as this voter has it.
    pub(crate) fn decide(&mut self, upto: u64) {
        while self.decided < upto.min(self.end()) {
            let entry = &self.entries[self.offset(self.decided)];
            self.decided_bytes += bytes::<M>(entry);
            if let Entry::Command(command) = entry {
                let effect = self.state.apply(command);
                self.effects.push((self.decided, effect));
            }
            self.decided += 1;
        }
        self.forget_oldest();
    }

    fn forget_oldest(&mut self) {
        let is_over =
            |log: &Self| log.decided_bytes > KEPT_BYTES || log.decided - log.first > KEPT_MAX;
        // The last entry stays: it may close the log.
        while self.entries.len() > 1 && self.first < self.decided && is_over(self) {
            let oldest = self.entries.pop_front();
            self.decided_bytes -= oldest.as_ref().map_or(0, bytes::<M>);
            self.first += 1;
        }
    }

    /// Where the entry of a place that is kept lies.
    fn offset(&self, place: u64) -> usize {
        (place - self.first) as usize
    }
}

/// The memory of an entry.
fn bytes<M: Machine>(entry: &Entry<M::Command>) -> usize {
    /// What every entry takes besides its payload.
    const ENTRY_BYTES: usize = 64;
    match entry {
        Entry::Command(command) => ENTRY_BYTES + M::bytes(command),
        Entry::Next(_) => ENTRY_BYTES,
    }
}
