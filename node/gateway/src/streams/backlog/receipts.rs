//! When a program has a multicast, so that it can be acknowledged.
//!
//! | reader | its multicasts |
//! | --- | --- |
//! | connected | are acknowledged at once or, with `slow=wait`, when it has confirmed them |
//! | away, beside a connected reader of its program with the same filter | depend on that one alone |
//! | away otherwise | wait for it or its successor |
//!
//! A reader of a pattern or with a filter is waited for only if it confirms. Otherwise its multicasts are reported as skipped while it is away.

use std::collections::{BTreeSet, VecDeque};

use rolecast::internal::DeferredAck;
use tokio::sync::oneshot;

use super::Backlog;
use crate::streams::event::{Event, EventKind};
use crate::streams::event_log::EventId;

/// How many bytes of events a reader may have without confirming them.
const UNCONFIRMED_BYTES_MAX: usize = 256 << 10;
/// How long senders wait for a reader that is away and does not confirm: half of their default window.
const OWED_BYTES_MAX: usize = 2 << 20;

#[derive(Default)]
pub(super) struct Receipts {
    /// The readers that hold up acknowledgements.
    awaited: BTreeSet<u64>,
    /// Acknowledgements, each with the serial of the last event that it covers.
    acks: VecDeque<(u64, DeferredAck)>,
    /// The absent readers for which too much has waited.
    overrun: Vec<u64>,
    /// How many large payloads are on their way into an event.
    loading: usize,
    /// The serial of the last event whose payload readers have to fetch.
    fetched_serial: u64,
    /// Closed when the readers that confirm have reached that event.
    fetches: Vec<oneshot::Sender<()>>,
}

impl Drop for Receipts {
    fn drop(&mut self) {
        self.forget_acks();
    }
}

impl Receipts {
    fn forget_acks(&mut self) {
        self.acks.drain(..).for_each(|(_, ack)| ack.forget());
    }
}

impl Backlog {
    /// Sends an acknowledgement as soon as the program has all events so far.
    pub(crate) fn acknowledge(&mut self, mut ack: DeferredAck) {
        // If no reader is awaited, the ack is dropped here, which sends it.
        if !self.receipts.awaited.is_empty() {
            ack.delay_shutdown();
            self.receipts.acks.push_back((self.last_serial, ack));
        }
    }

    /// The program's subscription has ended, which tells the senders of all that is not acknowledged.
    pub(crate) fn forget_acks(&mut self) {
        self.receipts.forget_acks();
    }

    /// Records that a reader has handled all events up to this one.
    pub(crate) fn confirm(&mut self, id: EventId) {
        let reader = self
            .readers
            .get_mut(&id.reader)
            .expect("the hub has checked the id's reader");
        if let Some(unconfirmed) = &mut reader.unconfirmed {
            *unconfirmed = (id.number + 1).max(*unconfirmed);
        }
        if reader.end.is_some() {
            // Its stream ends with the confirmation of its last event.
            let log = reader.log;
            self.log_mut(log).wake_reader(id.reader);
        }
        self.confirm_duplicates(id.reader);
    }

    /// Whether multicasts wait, although no reader is connected.
    pub(crate) fn keeps_senders_waiting(&self) -> bool {
        !self.receipts.acks.is_empty() && self.connected_readers() == 0
    }

    /// Whether a reader has to confirm events before further ones are added.
    pub(crate) fn is_behind(&self) -> bool {
        let receipts = &self.receipts;
        let mut awaited = receipts.awaited.iter();
        awaited.any(|&number| {
            let reader = &self.readers[&number];
            let unconfirmed = self.log_of(number).bytes_since(self.position_of(number));
            reader.unconfirmed.is_some()
                && (receipts.loading > 0
                    || unconfirmed >= UNCONFIRMED_BYTES_MAX
                    || self.is_too_much(unconfirmed)
                    || self.first_serial(number) <= receipts.fetched_serial)
        })
    }

    /// Counts readers that confirm as behind while a large payload arrives.
    pub(crate) fn begin_loading(&mut self) {
        self.receipts.loading += 1;
    }

    pub(crate) fn is_loading(&self) -> bool {
        self.receipts.loading > 0
    }

    pub(crate) fn end_loading(&mut self) {
        self.receipts.loading -= 1;
    }

    /// Counts them as behind until they confirm the last event, which is short but stands for a long payload. Then it drops `reached`.
    pub(crate) fn await_fetch(&mut self, reached: oneshot::Sender<()>) {
        self.receipts.fetched_serial = self.last_serial;
        self.receipts.fetches.push(reached);
    }

    /// Sends the acknowledgements that no reader holds up any more.
    pub(crate) fn settle(&mut self) {
        let awaited = self.receipts.awaited.iter();
        let first = awaited.map(|reader| self.first_serial(*reader)).min();
        let acks = &mut self.receipts.acks;
        let settled = acks.partition_point(|(serial, _)| *serial < first.unwrap_or(u64::MAX));
        // Dropping an ack sends it.
        acks.drain(..settled);
        if !self.receipts.fetches.is_empty() && !self.is_behind() {
            self.receipts.fetches.clear();
        }
    }

    /// Takes the absent readers that are about to hold their senders back, although they have not asked for that.
    pub(crate) fn take_overrun(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.receipts.overrun)
    }

    /// Stops waiting for a reader that stays, and reports its multicasts as skipped until it is back.
    pub(crate) fn stop_waiting_for(&mut self, reader: u64) {
        self.report_unhandled(reader);
        self.receipts.awaited.remove(&reader);
    }

    /// Decides whether senders wait for a reader, after it has come, gone or been succeeded.
    pub(super) fn review(&mut self, number: u64) {
        let is_awaited = self.readers.get(&number).is_some_and(|reader| {
            let is_plain =
                !self.readership.reads_pattern && self.selection_of(number).filter.is_empty();
            match self.absences.get(&number) {
                None => reader.unconfirmed.is_some(),
                Some(absence) => absence.is_owed && (reader.unconfirmed.is_some() || is_plain),
            }
        });
        if is_awaited {
            self.receipts.awaited.insert(number);
        } else {
            self.receipts.awaited.remove(&number);
        }
    }

    /// Accounts for an event that has entered a log, if that is of a holder which is away.
    pub(super) fn note_owed(&mut self, reader: u64, event: &Event) {
        let Some(absence) = self.absences.get_mut(&reader).filter(|own| own.is_owed) else {
            return;
        };
        if !self.receipts.awaited.contains(&reader) {
            event.report_skip();
        } else if let EventKind::ToAll { window_bytes, .. } = event.kind
            && self.readers[&reader].unconfirmed.is_none()
        {
            let before = absence.window_bytes;
            absence.window_bytes += window_bytes;
            // Only the event that crosses the limit lists the reader, so the hub removes it once.
            if (before..absence.window_bytes).contains(&OWED_BYTES_MAX) {
                self.receipts.overrun.push(reader);
            }
        }
    }

    /// Tells the senders of the multicasts that a reader has not handled. Returns how many these are.
    pub(super) fn report_unhandled(&self, reader: u64) -> u64 {
        let unhandled = self.unhandled(reader).map(|stored| &stored.event);
        unhandled.filter(|event| event.report_skip()).count() as u64
    }

    /// The serial of the first event that a reader has not handled.
    pub(super) fn first_serial(&self, reader: u64) -> u64 {
        let first = self.unhandled(reader).next();
        first.map_or(u64::MAX, |stored| stored.serial)
    }
}
