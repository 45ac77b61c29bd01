//! Back-pressure: readers with `slow=wait` confirm what they have handled, and only that is acknowledged.
//!
//! While such a reader is behind, nothing is taken from the role's inbox, so its senders wait as they do for a program in Rust.
//! A reader that is away still counts, until a successor takes over its events or its time to resume is over.
//! Readers have no names, so a supposed successor may belong to another program. A reader that has left therefore remains as a *vacancy*, at which one later reader begins.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use rolecast::DeferredAck;
use tokio::sync::watch;

use super::Backlog;
use crate::streams::event_log::{Audience, Selection};

/// How many bytes of events a reader may have without confirming them.
const UNCONFIRMED_BYTES_MAX: usize = 256 << 10;

#[derive(Debug, Default)]
pub(super) struct Confirming {
    /// For each reader that confirms, the number of the first event that it has not.
    readers: BTreeMap<u64, u64>,
    /// The absent readers that hold up no acknowledgement, and whose place no later reader has taken.
    vacancies: BTreeSet<u64>,
    /// Acknowledgements, each with the serial of the last event that it covers.
    acks: VecDeque<(u64, DeferredAck)>,
    is_behind: watch::Sender<bool>,
    /// How many large payloads are on their way into an event.
    loading: usize,
    /// The serial of the last event whose payload readers have to fetch.
    fetched_serial: u64,
}

impl Backlog {
    /// Sends an acknowledgement as soon as all events so far are confirmed.
    pub(crate) fn acknowledge(&mut self, mut ack: DeferredAck) {
        if self.has_confirming_reader() {
            ack.delay_shutdown();
            self.confirming.acks.push_back((self.last_serial, ack));
            self.settle();
        }
    }

    /// Records that a reader has handled all events up to this id. Returns false if the id is unknown.
    pub(crate) fn confirm(&mut self, id: &str) -> bool {
        let Some((reader, next)) = self.find(id) else {
            return false;
        };
        if let Some(unconfirmed) = self.confirming.readers.get_mut(&reader) {
            *unconfirmed = next.max(*unconfirmed);
            self.settle();
        }
        true
    }

    /// Follows whether a reader has to confirm events before further ones are added.
    pub(crate) fn watch_behind(&self) -> watch::Receiver<bool> {
        self.confirming.is_behind.subscribe()
    }

    /// Whether any reader, connected or not, confirms its events.
    pub(crate) fn has_confirming_reader(&self) -> bool {
        !self.confirming.readers.is_empty()
    }

    /// Counts readers that confirm as behind while a large payload arrives.
    pub(crate) fn begin_loading(&mut self) {
        self.confirming.loading += 1;
        self.settle();
    }

    pub(crate) fn end_loading(&mut self) {
        self.confirming.loading -= 1;
        self.settle();
    }

    /// Counts them as behind until they confirm the last event, which is short but stands for a long payload.
    pub(crate) fn await_fetch(&mut self) {
        self.confirming.fetched_serial = self.last_serial;
        self.settle();
    }

    /// Records whether a reader that has just connected confirms its events.
    pub(super) fn set_confirming(&mut self, reader: u64, confirms: bool) {
        let next = self.readers[&reader].next;
        self.confirming.vacancies.remove(&reader);
        if confirms {
            let unconfirmed = self.confirming.readers.entry(reader).or_insert(next);
            *unconfirmed = next.min(*unconfirmed);
        } else {
            self.confirming.readers.remove(&reader);
        }
        self.settle();
    }

    /// The number of the first event that a reader has not been given, or has to confirm.
    pub(super) fn position(&self, reader: u64) -> u64 {
        let next = self.readers[&reader].next;
        let unconfirmed = self.confirming.readers.get(&reader);
        unconfirmed.map_or(next, |unconfirmed| next.min(*unconfirmed))
    }

    pub(super) fn is_oldest_unconfirmed(&self, log: u64) -> bool {
        let mut readers = self.confirming.readers.iter();
        readers.any(|(reader, unconfirmed)| {
            self.readers[reader].log == log && *unconfirmed <= self.logs[&log].first()
        })
    }

    /// The number of the first event of a log that a reader has yet to confirm.
    fn first_unconfirmed(&self, log: u64) -> Option<u64> {
        let readers = self.logs[&log].readers.iter();
        let confirming = readers.filter(|reader| self.confirming.readers.contains_key(reader));
        confirming.map(|reader| self.position(*reader)).min()
    }

    /// Fills a vacancy of a log with a reader that confirms. Returns the first event that any of its possible predecessors has not handled.
    pub(super) fn succeed(&mut self, log: u64) -> Option<u64> {
        let unconfirmed = self.first_unconfirmed(log);
        if unconfirmed.is_some() {
            self.relieve(log);
        }
        let vacancies = (self.confirming.vacancies).intersection(&self.logs[&log].readers);
        let mut vacancies = Vec::from_iter(vacancies.copied());
        vacancies.sort_by_key(|reader| self.position(*reader));
        let earliest = vacancies.first().map(|reader| self.position(*reader));
        // The earlier positions remain for the programs that have yet to return.
        if let Some(latest) = vacancies.last() {
            self.confirming.vacancies.remove(latest);
        }
        unconfirmed.into_iter().chain(earliest).min()
    }

    /// Whether a connected reader may be of the same program: it has the same filter, or confirms too.
    pub(super) fn has_peer(&self, reader: u64) -> bool {
        let selection = &self.log_read_by(reader).selection;
        let others = self.readers.keys();
        let mut connected = others.filter(|other| !self.away_since.contains_key(other));
        connected.any(|other| {
            self.log_read_by(*other).selection == *selection
                || self.confirming.readers.contains_key(other)
        })
    }

    /// Stops waiting for a reader that has ended while others go on. A later one of its log that confirms is its successor, and has all that it leaves.
    pub(super) fn retire(&mut self, reader: u64) {
        let confirmed = self.confirming.readers.contains_key(&reader);
        let mut others = self.log_read_by(reader).readers.iter();
        if others.any(|other| *other > reader && self.confirming.readers.contains_key(other)) {
            self.confirming.readers.remove(&reader);
            self.settle();
        } else {
            self.give_up_on(reader);
        }
        if confirmed {
            self.confirming.vacancies.insert(reader);
        }
    }

    /// Leaves what the absent readers of a log have not confirmed to their successor.
    fn relieve(&mut self, log: u64) {
        let readers = self.logs[&log].readers.iter().copied();
        for number in Vec::from_iter(readers.filter(|reader| self.away_since.contains_key(reader)))
        {
            let position = self.position(number);
            self.readers.get_mut(&number).expect("it is known").next = position;
            if self.confirming.readers.remove(&number).is_some() {
                self.confirming.vacancies.insert(number);
            }
            // A request that it has got may have run, so it is not repeated.
            let unread = self.take_unread(number).into_iter();
            for (event, _) in unread.filter(|(_, request)| request.is_none()).rev() {
                self.unassigned_bytes += event.len();
                self.unassigned.push_front((event, None));
            }
        }
    }

    /// Stops waiting for the readers with other filters, if all are away and a successor with this selection takes over their events.
    pub(super) fn relieve_for(&mut self, successor: &Selection) {
        let holding = self
            .logs
            .iter()
            .filter(|(_, log)| log.selection.observed.is_none());
        let keys = Vec::from_iter(holding.map(|(key, _)| *key));
        if keys
            .iter()
            .any(|key| self.connected_to(*key).next().is_some())
        {
            return;
        }
        for key in keys {
            let log = &self.logs[&key];
            for entry in log.since(self.first_unconfirmed(key).unwrap_or(log.end())) {
                if let Audience::Accepting(headers, _) = &entry.audience
                    && !successor.accepts(entry.role.as_ref(), headers)
                {
                    // The former reader may still come back for it.
                    return;
                }
            }
            self.relieve(key);
        }
    }

    /// Stops waiting for a reader, and reports what it has not confirmed as skipped.
    pub(super) fn give_up_on(&mut self, reader: u64) {
        self.confirming.vacancies.remove(&reader);
        let Some(unconfirmed) = self.confirming.readers.remove(&reader) else {
            return;
        };
        let log = &self.logs[&self.readers[&reader].log];
        for entry in log.since(unconfirmed).filter(|entry| entry.is_for(reader)) {
            entry.report_skip();
            self.skipped += 1;
        }
        self.settle();
    }

    /// Sends the acknowledgements that no reader holds up any more.
    pub(super) fn settle(&mut self) {
        let mut first_serial = u64::MAX;
        let mut is_behind = self.has_confirming_reader() && self.confirming.loading > 0;
        for (reader, unconfirmed) in &mut self.confirming.readers {
            let log = &self.logs[&self.readers[reader].log];
            *unconfirmed = log.first().max(*unconfirmed);
            // It cannot confirm the events of other readers.
            let foreign = log.since(*unconfirmed);
            *unconfirmed += foreign.take_while(|entry| !entry.is_for(*reader)).count() as u64;
            if let Some(entry) = log.since(*unconfirmed).next() {
                first_serial = first_serial.min(entry.serial);
            }
            is_behind |= log.bytes_since(*unconfirmed) >= UNCONFIRMED_BYTES_MAX;
        }
        is_behind |= first_serial <= self.confirming.fetched_serial;
        let acks = &mut self.confirming.acks;
        let confirmed = acks.partition_point(|(serial, _)| *serial < first_serial);
        acks.drain(..confirmed);
        (self.confirming.is_behind)
            .send_if_modified(|was| std::mem::replace(was, is_behind) != is_behind);
    }
}
