//! Readers of one program that come, go, resume and succeed each other.
//!
//! A reader that is away keeps its log for a while, so that it can resume. A successor gets a copy of what it has left unhandled.
//! A visitor succeeds no other, and neither does a reader that comes from another node, unless it confirms its events.

use std::collections::BTreeMap;

use bytes::Bytes;
use tokio::time::Instant;

use super::moving::Move;
use super::{Absence, Backlog, Cursor, Newcomer, Reader};
use crate::streams::event::{Event, Selection, Serialized};
use crate::streams::event_log::{Entry, EventId, EventLog, Stored};
use crate::streams::writer::{EventWriter, Format};

impl Newcomer<'_> {
    /// Whether it gets what its predecessors have left. A reader that confirms prefers a marked repeat to a loss.
    fn inherits(&self) -> bool {
        !self.is_standby && (!self.has_moved || self.confirms)
    }
}

impl Backlog {
    /// Adds a reader. Returns its cursor, and the absent readers whose place it takes.
    pub(crate) fn join(&mut self, newcomer: Newcomer<'_>) -> (Cursor, Vec<u64>) {
        let Newcomer {
            number,
            tag,
            confirms,
            ..
        } = newcomer;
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
            unconfirmed: confirms.then_some(next),
            resumable: next,
            has_default_name: false,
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
    pub(crate) fn resume(&mut self, id: EventId, confirms: bool) -> Cursor {
        let cursor = self.rewind(id);
        let reader = self
            .readers
            .get_mut(&id.reader)
            .expect("the hub has checked the id's reader");
        reader.unconfirmed = confirms.then(|| reader.position());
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

    /// Says whether a reader's program has only a default name.
    pub(crate) fn set_default_name(&mut self, reader: u64, is_default: bool) {
        if let Some(reader) = self.readers.get_mut(&reader) {
            reader.has_default_name = is_default;
        }
    }

    /// Says whether a holder's client confirms the events that its program has taken.
    pub(crate) fn set_frees_events(&mut self, reader: u64, frees_events: bool) {
        if let Some(reader) = self.readers.get_mut(&reader) {
            reader.frees_events = frees_events;
        }
    }

    /// Gives a holder another filter for the events to come.
    pub(crate) fn select(&mut self, reader: u64, selection: &Selection) {
        let former = std::mem::replace(&mut self.log_mut(reader).selection, selection.clone());
        self.selections.remove(reader, &former);
        self.selections.insert(reader, selection);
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
            && !self.readers.keys().any(is_relieved_by);
        let reader = &self.readers[&number];
        let is_vacant =
            reader.unconfirmed.is_some() && (is_owed || !self.knows_siblings_of(number));
        self.log_mut(reader.log).wake_reader(number);
        let absence = Absence {
            since: now,
            is_owed,
            owed_from: 0,
            is_vacant,
            window_bytes: 0,
        };
        self.absences.insert(number, absence);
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
            self.selections.remove(key, &log.selection);
            self.shared_logs.remove(&log.selection);
            if was_owed {
                self.owe_again(&log.selection);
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

    /// Whether a reader with this selection needs no log of its own.
    pub(crate) fn shares_log_for(&self, selection: &Selection) -> bool {
        self.shared_logs.contains_key(selection)
    }

    /// The events that a reader has not been given, or has to confirm.
    pub(super) fn unhandled(&self, reader: u64) -> impl Iterator<Item = &Stored> {
        let entries = self.log_of(reader).since(self.position_of(reader));
        entries.filter_map(|(_, entry)| entry.stored.as_deref())
    }

    /// The log for a visitor or an observer, and its first event there. If no other reader is connected, an observer takes over their unread events.
    fn find_shared_log(&mut self, newcomer: Newcomer<'_>) -> (u64, u64) {
        let selection = newcomer.selection;
        let shared = self.shared_logs.entry(selection.clone());
        let key = *shared.or_insert(newcomer.number);
        if !self.logs.contains_key(&key) {
            self.add_log(key, EventLog::new(selection.clone()));
        }
        let log = &self.logs[&key];
        let sent = log.readers.iter().map(|reader| self.readers[reader].next);
        let is_read = || log.readers.iter().any(|reader| self.is_connected(*reader));
        // Thousands of visitors may share the log, so joining must not look at each.
        let inherits = newcomer.inherits() && !self.readership.are_visitors && !is_read();
        let inherited = if inherits { sent.max() } else { None };
        (key, inherited.unwrap_or(log.end()))
    }

    /// Begins a holder's log with what its predecessors have not handled. Returns the number of its first event.
    fn begin_own_log(&mut self, newcomer: Newcomer<'_>) -> u64 {
        let selection = newcomer.selection;
        // Each log has its own numbers. Serials merge the predecessors' events in order, and without duplicates.
        let mut inherited: BTreeMap<u64, Entry> = BTreeMap::new();
        let mut missed = 0;
        for predecessor in self.predecessors(newcomer) {
            let reader = &self.readers[&predecessor];
            let log = self.log_of(predecessor);
            let position = self.position_of(predecessor);
            missed = missed.max(log.first().saturating_sub(position) + log.skipped);
            for (number, entry) in log.since(position) {
                if let Some(stored) = entry
                    .stored
                    .as_ref()
                    .filter(|own| own.event.is_for(selection))
                {
                    let copy = inherited
                        .entry(stored.serial)
                        .or_insert_with(|| entry.clone());
                    copy.is_repeat |= number < reader.next || newcomer.has_moved;
                }
            }
        }
        let mut log = EventLog::new(selection.clone());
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
        self.selections.insert(key, &log.selection);
        self.logs.insert(key, Box::new(log));
    }

    /// The readers whose unhandled events a new one begins with.
    fn predecessors(&self, newcomer: Newcomer<'_>) -> Vec<u64> {
        if !newcomer.inherits() {
            return Vec::new();
        }
        let Newcomer {
            selection,
            confirms,
            ..
        } = newcomer;
        let all = || {
            self.readers
                .keys()
                .copied()
                .filter(|own| !self.is_standby(*own))
        };
        let alike = || all().filter(|reader| self.selection_of(*reader) == selection);
        // Any of these may stop, and leave its events to the new one.
        let is_pending = |reader: &u64| {
            let is_vacant = self.absences.get(reader).is_none_or(|own| own.is_vacant);
            confirms && self.readers[reader].unconfirmed.is_some() && is_vacant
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
        Vec::from_iter(owed.filter(|reader| is_changed || self.selection_of(*reader) == selection))
    }

    /// Lets a new reader take the place of absent ones, and returns these.
    fn take_over(&mut self, newcomer: Newcomer<'_>) -> Vec<u64> {
        let Newcomer {
            number, confirms, ..
        } = newcomer;
        self.review(number);
        if !self.readership.are_holders {
            return Vec::new();
        }
        let selection = self.selection_of(number).clone();
        let has_changed_filter = self.connected_readers() == 1
            && (confirms || self.readership.is_named)
            && (self.absences.keys()).all(|other| *self.selection_of(*other) != selection);
        let is_succeeded = |other: &u64| {
            self.can_stand_in(number, *other)
                || (has_changed_filter && (confirms || self.readers[other].unconfirmed.is_none()))
        };
        let succeeded = Vec::from_iter(self.absences.keys().copied().filter(is_succeeded));
        // The earlier positions remain for the programs that have yet to return.
        let vacancies = succeeded.iter().filter(|own| self.absences[own].is_vacant);
        let filled = vacancies
            .max_by_key(|own| self.first_serial(**own))
            .copied();
        for &other in &succeeded {
            let is_dropped = !newcomer.inherits() && self.absences[&other].is_owed;
            let is_excluded = |own: &&Stored| is_dropped || !own.event.is_for(&selection);
            for excluded in self.unhandled(other).filter(is_excluded) {
                excluded.event.report_skip();
            }
            let absence = self
                .absences
                .get_mut(&other)
                .expect("the reader was listed from `absences`");
            absence.is_owed = false;
            absence.is_vacant &= filled != Some(other);
            self.review(other);
        }
        succeeded
    }

    /// Lets a reader that has resumed stand in for absent ones, as if they had left after that.
    pub(super) fn relieve_others(&mut self, number: u64) {
        let owed = self.absences.iter().filter(|(_, absence)| absence.is_owed);
        let owed = owed.map(|(other, _)| *other);
        for other in Vec::from_iter(owed.filter(|other| self.can_stand_in(number, *other))) {
            let is_replaced = self.knows_siblings_of(other);
            let absence = self
                .absences
                .get_mut(&other)
                .expect("the reader was listed from `absences`");
            absence.is_owed = false;
            absence.is_vacant &= !is_replaced;
            self.review(other);
        }
    }

    /// Makes the coming multicasts wait for the absent readers whose stand-in, with this selection, has ended.
    fn owe_again(&mut self, selection: &Selection) {
        let counts = |backlog: &Self, reader: &u64| {
            (backlog.absences.get(reader)).is_none_or(|own| own.is_owed)
        };
        for number in Vec::from_iter(self.absences.keys().rev().copied()) {
            let mut counting = self.readers.keys().filter(|own| counts(self, own));
            // One with another filter was replaced, and counts again only as the last of its program.
            let is_covered = if self.selection_of(number) == selection {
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
                absence.window_bytes = 0;
                self.review(number);
            }
        }
    }

    /// Whether the other readers surely belong to this one's program. If not, it needs a successor although one of them goes on.
    fn knows_siblings_of(&self, reader: u64) -> bool {
        self.readership.is_named && !self.readers[&reader].has_default_name
    }

    /// Whether a program has a multicast for one reader once another reader has it.
    fn can_stand_in(&self, reader: u64, other: u64) -> bool {
        let confirms = |reader| self.readers[&reader].unconfirmed.is_some();
        self.selection_of(reader) == self.selection_of(other)
            && (confirms(reader) || !confirms(other))
    }
}
