//! What happens when a reader lags by more than its log holds.
//!
//! A connected reader keeps what waits for it, and misses the *newest* events: those are not acknowledged yet, so their senders can be told.
//! Readers that lag so far move to a log of their own, so that the others miss nothing.
//! A reader that is away misses the oldest events instead, and no sender is told: it may never come back.

use std::collections::BTreeSet;

use super::{Backlog, skipped_event};
use crate::streams::event_log::{Audience, Entry, EventLog};

impl Backlog {
    /// Makes room in every log that has a reader that keeps up.
    pub(super) fn make_room(&mut self) {
        let full = self.logs.iter().filter(|(_, log)| log.is_full());
        for key in Vec::from_iter(full.map(|(key, _)| *key)) {
            while self.logs[&key].is_full() {
                let laggards = BTreeSet::from_iter(self.laggards(key));
                if laggards.is_empty() {
                    self.drop_oldest(key);
                } else if laggards.len() < self.connected_to(key).count() {
                    self.split(key, laggards);
                } else {
                    break;
                }
            }
        }
    }

    /// Deals with an event for a single reader, when no reader has room. A request can go to another holder.
    pub(super) fn turn_away(&mut self, request: Option<u64>) {
        if request.is_some() {
            return self.refused.extend(request);
        }
        self.skipped += 1;
        if let Some(log) = self.logs.values_mut().find(|log| log.is_full()) {
            log.skipped += 1;
        }
    }

    /// Takes the number of events that readers have missed.
    pub(crate) fn take_skipped(&mut self) -> u64 {
        std::mem::take(&mut self.skipped)
    }

    /// Drops the oldest events until all logs together are within this limit, but keeps the last one of each.
    pub(crate) fn trim(&mut self, bytes_max: usize) {
        self.trim_while(bytes_max, |_, _| true);
    }

    /// As [`Backlog::trim`], but only events that the connected readers have got, and that are kept in case they resume.
    pub(crate) fn trim_sent(&mut self, bytes_max: usize) {
        self.trim_while(bytes_max, |backlog, key| {
            backlog.connected_to(key).next().is_some() && backlog.laggards(key).next().is_none()
        });
    }

    fn trim_while(&mut self, bytes_max: usize, may_drop: impl Fn(&Self, u64) -> bool) {
        let sizes = self.logs.values().map(EventLog::bytes).collect();
        let share = fair_share(sizes, bytes_max.saturating_sub(self.unassigned_bytes));
        let is_over = |log: &EventLog| log.bytes() > share && log.end() > log.first() + 1;
        let over = self.logs.iter().filter(|(_, log)| is_over(log));
        for key in Vec::from_iter(over.map(|(key, _)| *key)) {
            while is_over(&self.logs[&key]) && may_drop(self, key) {
                self.drop_oldest(key);
            }
        }
        self.settle();
    }

    pub(super) fn connected_to(&self, key: u64) -> impl Iterator<Item = u64> {
        let readers = self.logs[&key].readers.iter().copied();
        readers.filter(|reader| !self.away_since.contains_key(reader))
    }

    /// The connected readers of a log that still need its oldest event.
    fn laggards(&self, key: u64) -> impl Iterator<Item = u64> {
        let first = self.logs[&key].first();
        (self.connected_to(key)).filter(move |reader| self.position(*reader) <= first)
    }

    fn split(&mut self, key: u64, laggards: BTreeSet<u64>) {
        self.last_reader += 1;
        for number in &laggards {
            let reader = self.readers.get_mut(number).expect("it is known");
            reader.log = self.last_reader;
        }
        let log = self.logs.get_mut(&key).expect("it is known");
        let own = log.split_off(laggards);
        self.logs.insert(self.last_reader, own);
    }

    fn drop_oldest(&mut self, key: u64) {
        let is_missed = self.laggards(key).next().is_some() || self.is_oldest_unconfirmed(key);
        let log = self.logs.get_mut(&key).expect("it is known");
        let Some((number, gone)) = log.pop() else {
            return;
        };
        if is_missed {
            log.report_skip(&gone);
        }
        if let Audience::One { reader, request } = gone.audience
            && log.readers.contains(&reader)
            && self.readers[&reader].next <= number
        {
            self.refused.extend(request);
        }
    }
}

/// Appends an entry to a log unless that is full; returns whether it did.
pub(super) fn append_or_skip(log: &mut EventLog, entry: &Entry) -> bool {
    if log.is_full() {
        log.skipped += 1;
        log.report_skip(entry);
        return false;
    }
    append(log, entry.clone());
    true
}

pub(super) fn append(log: &mut EventLog, entry: Entry) {
    note_skips(log, entry.serial - 1);
    log.push(entry);
}

/// Tells the readers of a log how many events it has left out since its last entry, if any.
pub(super) fn note_skips(log: &mut EventLog, serial: u64) {
    if let skipped @ 1.. = std::mem::take(&mut log.skipped) {
        log.push(Entry {
            event: skipped_event(Some(skipped)),
            serial,
            role: None,
            audience: Audience::All,
        });
    }
}

/// The size to which the largest of these have to shrink, so that all fit into `room` together.
pub(crate) fn fair_share(mut sizes: Vec<usize>, mut room: usize) -> usize {
    sizes.sort_unstable();
    for (index, &size) in sizes.iter().enumerate() {
        let share = room / (sizes.len() - index);
        if size > share {
            return share;
        }
        room -= size;
    }
    usize::MAX
}
