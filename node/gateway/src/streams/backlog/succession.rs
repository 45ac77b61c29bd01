//! Readers of one program that come, go, resume and succeed each other.
//!
//! A reader that is away keeps its log for a while, so that it can resume.
//! Only in a program with a name does it have successors, which get a copy of what it has left unhandled.
//! A reader that comes from another node succeeds no other, unless it confirms its events.

use std::collections::BTreeMap;

use bytes::Bytes;
use rolecast::Filter;
use tokio::time::Instant;

use super::moving::Move;
use super::{Absence, Backlog, Cursor, Newcomer, Reader};
use crate::streams::event::{Event, Serialized};
use crate::streams::event_log::{Entry, EventId, EventLog, Stored};
use crate::streams::writer::{EventWriter, Format};

impl Backlog {
    /// Adds a reader. Returns its cursor, and the absent readers whose place it takes.
    pub(crate) fn join(&mut self, newcomer: Newcomer<'_>) -> (Cursor, Vec<u64>) {
        let Newcomer { number, tag, .. } = newcomer;
        let (log, next) = if self.readership.are_holders {
            (number, self.begin_own_log(newcomer))
        } else {
            self.find_shared_log(newcomer)
        };
        self.log_mut(log).readers.insert(number);
        let reader = Reader {
            tag,
            log,
            connection: 0,
            next,
            unconfirmed: self.readership.confirms.then_some(next),
            resumable: next,
            frees_events: false,
            end: None,
        };
        self.readers.insert(number, Box::new(reader));
        let cursor = Cursor {
            reader: number,
            connection: 0,
        };
        if newcomer.is_standby {
            self.moves.insert(number, Move::Standby);
            self.review(number);
            return (cursor, Vec::new());
        }
        (cursor, self.take_over(newcomer))
    }

    /// Connects a reader again, after the event with this id. Its former connection ends.
    pub(crate) fn resume(&mut self, id: EventId) -> Cursor {
        let cursor = self.rewind(id);
        let reader = self
            .readers
            .get_mut(&id.reader)
            .expect("the hub has checked the id's reader");
        reader.unconfirmed = self.readership.confirms.then(|| reader.position());
        self.end_stall(id.reader);
        self.absences.remove(&id.reader);
        self.review(id.reader);
        self.relieve_others(id.reader);
        cursor
    }

    /// Records that a reader has got nothing after this event, and ends its connection.
    pub(crate) fn rewind(&mut self, id: EventId) -> Cursor {
        let reader = self
            .readers
            .get_mut(&id.reader)
            .expect("the hub has checked the id's reader");
        // This invalidates the former connection's cursor. Woken below, that connection ends its stream.
        reader.connection += 1;
        reader.next = reader.resumable.max(id.number + 1);
        let log = self
            .logs
            .get_mut(&reader.log)
            .expect("a log outlives its readers");
        log.wake_reader(id.reader);
        Cursor {
            reader: id.reader,
            connection: reader.connection,
        }
    }

    /// Says whether a holder's client confirms the events that its program has taken.
    pub(crate) fn set_frees_events(&mut self, reader: u64, frees_events: bool) {
        if let Some(reader) = self.readers.get_mut(&reader) {
            reader.frees_events = frees_events;
        }
    }

    /// Gives a holder another filter for the events to come.
    pub(crate) fn select(&mut self, reader: u64, filter: &Filter) {
        let former = std::mem::replace(&mut self.log_mut(reader).filter, filter.clone());
        self.filters.remove(reader, former.conditions());
        self.filters.insert(reader, filter.conditions());
    }

    /// The first events of a connection: the greeting, preceded by a `skipped` without a count if its reader `is_lost`.
    pub(crate) fn greet(
        &self,
        cursor: Cursor,
        format: Format,
        greeting: &Serialized,
        is_lost: bool,
    ) -> Bytes {
        let Reader { tag, next, .. } = *self.readers[&cursor.reader];
        let mut writer = EventWriter::new(format, tag, cursor.reader, 0);
        if is_lost {
            writer.write(next - 1, &Serialized::skipped(None));
        }
        // The greeting has an id, so a reader that disconnects before the first event loses nothing.
        writer.write(next - 1, greeting);
        writer.finish()
    }

    /// Marks a reader as disconnected, unless it is already.
    pub(crate) fn leave(&mut self, now: Instant, number: u64) {
        if !self.is_connected(number) {
            return;
        }
        let is_relieved_by = |other: &u64| {
            *other != number && self.is_connected(*other) && self.can_stand_in(*other, number)
        };
        let is_owed = self.readership.are_holders
            && !self.is_standby(number)
            && !(self.readership.is_named && self.readers.keys().any(is_relieved_by));
        self.log_mut(self.readers[&number].log).wake_reader(number);
        let absence = Absence {
            since: now,
            is_owed,
            owed_from: 0,
            is_vacant: is_owed && self.readership.confirms,
        };
        self.absences.insert(number, absence);
        if !is_owed {
            self.end_stall(number);
        }
        self.review(number);
    }

    /// Forgets a reader that has left. What it is owed counts as skipped, and the senders are told unless `is_last`: then the end of the subscription tells them.
    pub(crate) fn remove(&mut self, number: u64, is_last: bool) {
        let was_owed = self.absences.get(&number).is_some_and(|own| own.is_owed);
        if was_owed {
            self.skipped += if is_last {
                self.unhandled(number)
                    .filter(|own| own.event.is_to_all())
                    .count() as u64
            } else {
                self.report_unhandled(number)
            };
        }
        self.absences.remove(&number);
        self.moves.remove(&number);
        self.cuts.remove(&number);
        self.end_stall(number);
        let key = self
            .readers
            .remove(&number)
            .expect("the hub removes a reader only once")
            .log;
        self.review(number);
        let log = self.log_mut(key);
        log.readers.remove(&number);
        if log.readers.is_empty() {
            let log = self.logs.remove(&key).expect("`log_mut` has found the log");
            self.filters.remove(key, log.filter.conditions());
            self.shared_logs.remove(&log.filter);
            if was_owed && self.readership.is_named {
                self.owe_again(&log.filter);
            }
        }
    }

    pub(crate) fn reader_count(&self) -> usize {
        self.readers.len()
    }

    /// The readers that are not connected, with the times at which they left.
    pub(crate) fn absent(&self) -> impl Iterator<Item = (u64, Instant)> {
        (self.absences.iter()).map(|(reader, absence)| (*reader, absence.since))
    }

    /// The logs without a connected reader: when the last one left, and who they are.
    pub(crate) fn unread_logs(&self) -> impl Iterator<Item = (Instant, Vec<u64>)> {
        self.logs.values().filter_map(|log| {
            let mut times = log.readers.iter().map(|reader| self.absences.get(reader));
            // One connected reader ends the fold with `None`, which leaves the log out.
            let since = times.try_fold(None, |last, own| Some(last.max(Some(own?.since))))??;
            Some((since, Vec::from_iter(log.readers.iter().copied())))
        })
    }

    /// Whether a reader with this filter needs no log of its own.
    pub(crate) fn shares_log_for(&self, filter: &Filter) -> bool {
        self.shared_logs.contains_key(filter)
    }

    /// The events that a reader has not been given, or has to confirm.
    pub(super) fn unhandled(&self, reader: u64) -> impl Iterator<Item = &Stored> {
        let entries = self.log_of(reader).since(self.position_of(reader));
        entries.filter_map(|(_, entry)| entry.stored.as_deref())
    }

    /// The log for a visitor or an observer, and its first event there.
    fn find_shared_log(&mut self, newcomer: Newcomer<'_>) -> (u64, u64) {
        let shared = self.shared_logs.entry(newcomer.filter.clone());
        let key = *shared.or_insert(newcomer.number);
        if !self.logs.contains_key(&key) {
            self.add_log(key, EventLog::new(newcomer.filter.clone()));
        }
        (key, self.logs[&key].end())
    }

    /// Begins a holder's log with what its predecessors have not handled. Returns the number of its first event.
    fn begin_own_log(&mut self, newcomer: Newcomer<'_>) -> u64 {
        let filter = newcomer.filter;
        // Each log has its own numbers. Serials merge the predecessors' events in order, and without duplicates.
        let mut inherited: BTreeMap<u64, Entry> = BTreeMap::new();
        let mut missed = 0;
        for predecessor in self.predecessors(newcomer) {
            let reader = &self.readers[&predecessor];
            let log = self.log_of(predecessor);
            let position = self.position_of(predecessor);
            missed = missed.max(log.first().saturating_sub(position) + log.skipped);
            for (number, entry) in log.since(position) {
                if let Some(stored) = entry.stored.as_ref().filter(|own| own.event.passes(filter)) {
                    let copy = inherited
                        .entry(stored.serial)
                        .or_insert_with(|| entry.clone());
                    copy.is_repeat |= number < reader.next || newcomer.has_moved;
                }
            }
        }
        let mut log = EventLog::new(filter.clone());
        if missed > 0 {
            self.skipped += missed;
            let serial = inherited.keys().next().unwrap_or(&self.last_serial);
            let notice = Event::notice(Serialized::skipped(Some(missed)));
            log.push(Entry::new(notice, serial.saturating_sub(1), &self.memory));
        }
        inherited.into_values().for_each(|entry| log.push(entry));
        let first = log.first();
        self.add_log(newcomer.number, log);
        first
    }

    fn add_log(&mut self, key: u64, log: EventLog) {
        self.filters.insert(key, log.filter.conditions());
        self.logs.insert(key, Box::new(log));
    }

    /// Whether a new reader gets what its predecessors have left. One that confirms prefers a marked repeat to a loss.
    fn inherits(&self, newcomer: Newcomer<'_>) -> bool {
        self.readership.is_named
            && !newcomer.is_standby
            && (!newcomer.has_moved || self.readership.confirms)
    }

    /// The readers whose unhandled events a new one begins with.
    fn predecessors(&self, newcomer: Newcomer<'_>) -> Vec<u64> {
        if !self.inherits(newcomer) {
            return Vec::new();
        }
        let filter = newcomer.filter;
        let all = || {
            self.readers
                .keys()
                .copied()
                .filter(|own| !self.is_standby(*own))
        };
        let alike = || all().filter(|reader| self.filter_of(*reader) == filter);
        // Any of these may stop, and leave its events to the new one.
        let is_pending = |reader: &u64| {
            let is_vacant = self.absences.get(reader).is_none_or(|own| own.is_vacant);
            self.readership.confirms && is_vacant
        };
        if let Some(furthest_behind) = alike()
            .filter(is_pending)
            .min_by_key(|own| self.first_serial(*own))
        {
            return vec![furthest_behind];
        }
        // A program may restart with another filter.
        let is_changed = self.connected_readers() == 0 && alike().next().is_none();
        let owed = self.absences.iter().filter(|(_, absence)| absence.is_owed);
        let owed = owed.map(|(reader, _)| *reader);
        Vec::from_iter(owed.filter(|reader| is_changed || self.filter_of(*reader) == filter))
    }

    /// Lets a new reader take the place of absent ones, and returns these.
    fn take_over(&mut self, newcomer: Newcomer<'_>) -> Vec<u64> {
        let Newcomer { number, filter, .. } = newcomer;
        self.review(number);
        if !self.readership.is_named {
            return Vec::new();
        }
        let has_changed_filter = self.connected_readers() == 1
            && (self.absences.keys()).all(|other| self.filter_of(*other) != filter);
        let is_succeeded = |other: &u64| has_changed_filter || self.can_stand_in(number, *other);
        let succeeded = Vec::from_iter(self.absences.keys().copied().filter(is_succeeded));
        // The earlier positions remain for the programs that have yet to return.
        let vacancies = succeeded.iter().filter(|own| self.absences[own].is_vacant);
        let filled = vacancies
            .max_by_key(|own| self.first_serial(**own))
            .copied();
        for &other in &succeeded {
            let is_dropped = !self.inherits(newcomer) && self.absences[&other].is_owed;
            let is_excluded = |own: &&Stored| is_dropped || !own.event.passes(filter);
            for excluded in self.unhandled(other).filter(is_excluded) {
                excluded.event.report_skip();
            }
            let absence = self
                .absences
                .get_mut(&other)
                .expect("the reader was listed from `absences`");
            absence.is_owed = false;
            absence.is_vacant &= filled != Some(other);
            self.end_stall(other);
            self.review(other);
        }
        succeeded
    }

    /// Lets a reader that has resumed stand in for absent ones, as if they had left after that.
    pub(super) fn relieve_others(&mut self, number: u64) {
        let owed = self.absences.iter().filter(|(_, absence)| absence.is_owed);
        let owed = owed.map(|(other, _)| *other);
        for other in Vec::from_iter(owed.filter(|other| self.can_stand_in(number, *other))) {
            let absence = self
                .absences
                .get_mut(&other)
                .expect("the reader was listed from `absences`");
            absence.is_owed = false;
            absence.is_vacant = false;
            self.end_stall(other);
            self.review(other);
        }
    }

    /// Makes the coming multicasts wait for the absent readers whose stand-in, with this filter, has ended.
    fn owe_again(&mut self, filter: &Filter) {
        let counts = |backlog: &Self, reader: &u64| {
            (backlog.absences.get(reader)).is_none_or(|own| own.is_owed)
        };
        for number in Vec::from_iter(self.absences.keys().rev().copied()) {
            let mut counting = self.readers.keys().filter(|own| counts(self, own));
            // One with another filter was replaced, and counts again only as the last of its program.
            let is_covered = if self.filter_of(number) == filter {
                counting.any(|own| self.can_stand_in(*own, number))
            } else {
                counting.next().is_some()
            };
            if !is_covered {
                let end = self.log_of(number).end();
                let absence = self
                    .absences
                    .get_mut(&number)
                    .expect("the reader was listed from `absences`");
                absence.is_owed = true;
                // Only a vacant position is still owed its old events. Otherwise the stand-in has accounted for them.
                absence.owed_from = if absence.is_vacant { 0 } else { end };
                self.review(number);
            }
        }
    }

    /// Whether a program has a multicast for one reader once another reader has it.
    fn can_stand_in(&self, reader: u64, other: u64) -> bool {
        self.readership.is_named && self.filter_of(reader) == self.filter_of(other)
    }
}
