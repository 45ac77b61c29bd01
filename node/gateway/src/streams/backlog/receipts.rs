//! When a program has a multicast, so that it can be acknowledged.
//!
//! Only readers that confirm their events are waited for.
//!
//! | reader | its multicasts |
//! | --- | --- |
//! | connected | are acknowledged when it has confirmed them |
//! | away, beside a connected reader with the same program name and filter | depend on that one alone |
//! | away otherwise | wait for it or, if its program has a name, for its successor |
//! | [left behind](super::stalls) | are reported as skipped |

use std::collections::{BTreeSet, VecDeque};

use rolecast::internal::DeferredAck;
use tokio::sync::oneshot;

use super::Backlog;
use crate::streams::event::EventKind;
use crate::streams::event_log::{Entry, EventId};

/// How many bytes of events a reader may have without confirming them. Less would leave a fast reader idle while its confirmations travel.
const UNCONFIRMED_BYTES_MAX: usize = 1 << 20;

#[derive(Default)]
pub(super) struct Receipts {
    /// The readers that hold up acknowledgements.
    pub(super) awaited: BTreeSet<u64>,
    /// Those of them that may have unhandled events, so that an event costs nothing for the others.
    pub(super) busy: BTreeSet<u64>,
    acks: VecDeque<HeldAck>,
    /// How many large payloads are on their way into an event.
    loading: usize,
    /// The serial of the last event whose payload readers have to fetch.
    fetched_serial: u64,
    /// Closed when the readers that confirm have reached that event.
    fetches: Vec<oneshot::Sender<()>>,
}

struct HeldAck {
    /// The serial of the last event that it covers.
    serial: u64,
    ack: DeferredAck,
}

impl Drop for Receipts {
    fn drop(&mut self) {
        self.forget_acks();
    }
}

impl Receipts {
    fn forget_acks(&mut self) {
        self.acks.drain(..).for_each(|held| held.ack.forget());
    }
}

impl Backlog {
    /// Sends an acknowledgement as soon as the program has all events so far.
    pub(crate) fn acknowledge(&mut self, mut ack: DeferredAck) {
        // If no reader is awaited, the ack is dropped here, which sends it.
        if !self.receipts.awaited.is_empty() {
            ack.delay_shutdown();
            self.receipts.acks.push_back(HeldAck {
                serial: self.last_serial,
                ack,
            });
        }
    }

    /// The program's subscription has ended, which tells the senders of all that is not acknowledged.
    pub(crate) fn forget_acks(&mut self) {
        self.receipts.forget_acks();
    }

    /// Records that a reader has handled all events up to this one. Returns whether it has advanced.
    pub(crate) fn confirm(&mut self, id: EventId) -> bool {
        let reader = self
            .readers
            .get_mut(&id.reader)
            .expect("the hub has checked the id's reader");
        let Some(unconfirmed) = reader.unconfirmed.as_mut().filter(|own| **own <= id.number) else {
            return false;
        };
        *unconfirmed = id.number + 1;
        if reader.end.is_some() {
            // Its stream ends with the confirmation of its last event.
            let log = reader.log;
            self.log_mut(log).wake_reader(id.reader);
        }
        self.confirm_implied(id.reader);
        self.end_stall(id.reader);
        true
    }

    /// Confirms the events that follow a reader's confirmed ones, have been passed, and need no confirmation.
    ///
    /// These are the calls that went elsewhere, the duplicates of a move, and notices unless a successor has to get them.
    pub(super) fn confirm_implied(&mut self, number: u64) {
        let reader = self.readers.get_mut(&number);
        let reader = reader.expect("the caller has found the reader");
        let Some(unconfirmed) = &mut reader.unconfirmed else {
            return;
        };
        let arrival = self.moves.get(&number);
        let needs_confirmation = |entry: &Entry| {
            let event = entry.event();
            event.is_some_and(|own| {
                self.readership.is_named || !matches!(own.kind, EventKind::Notice)
            }) && !arrival.is_some_and(|own| own.has_had(entry))
        };
        for (number, entry) in self.logs[&reader.log].since(*unconfirmed) {
            if number >= reader.next || needs_confirmation(entry) {
                break;
            }
            *unconfirmed = number + 1;
        }
    }

    /// The number of the first event that a reader has yet to confirm, if it confirms them.
    pub(crate) fn first_unconfirmed(&self, reader: u64) -> Option<u64> {
        self.readers[&reader].unconfirmed
    }

    /// Tells the sender of a multicast that a reader has its event, but not its payload.
    pub(crate) fn report_unread(&self, id: EventId) {
        let first = self.log_of(id.reader).since(id.number).next();
        let entry = first.filter(|(number, _)| *number == id.number);
        if let Some(event) = entry.and_then(|(_, entry)| entry.event()) {
            event.report_skip();
        }
    }

    /// Whether multicasts wait, although no reader is connected.
    pub(crate) fn keeps_senders_waiting(&self) -> bool {
        !self.receipts.acks.is_empty() && self.connected_readers() == 0
    }

    /// Whether a reader has to confirm events before further ones are added.
    pub(crate) fn is_behind(&self) -> bool {
        let mut busy = self.receipts.busy.iter();
        self.is_loading() && !self.receipts.awaited.is_empty()
            || busy.any(|reader| self.holds_up_events(*reader))
    }

    /// Whether an awaited reader is the cause of that.
    fn holds_up_events(&self, reader: u64) -> bool {
        self.has_backlog(reader) || self.first_serial(reader) <= self.receipts.fetched_serial
    }

    /// Whether a reader has as many unconfirmed events as it may.
    pub(super) fn has_backlog(&self, reader: u64) -> bool {
        let unconfirmed = self.log_of(reader).bytes_since(self.position_of(reader));
        unconfirmed >= UNCONFIRMED_BYTES_MAX || self.is_too_much(unconfirmed)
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
        let mut busy = std::mem::take(&mut self.receipts.busy);
        let mut first = u64::MAX;
        busy.retain(|reader| {
            let serial = self.first_serial(*reader);
            first = first.min(serial);
            serial < u64::MAX
        });
        self.receipts.busy = busy;
        let acks = &mut self.receipts.acks;
        let settled = acks.partition_point(|held| held.serial < first);
        // Dropping an ack sends it.
        acks.drain(..settled);
        if !self.receipts.fetches.is_empty() && !self.is_behind() {
            self.receipts.fetches.clear();
        }
    }

    /// Decides whether senders wait for a reader, after it has come, gone, been succeeded or been left behind.
    pub(super) fn review(&mut self, number: u64) {
        let is_awaited = self.readership.confirms
            && self.readers.contains_key(&number)
            && self.absences.get(&number).is_none_or(|own| own.is_owed)
            && !self.is_left_behind(number);
        if is_awaited {
            self.receipts.awaited.insert(number);
            self.receipts.busy.insert(number);
        } else {
            self.receipts.awaited.remove(&number);
            self.receipts.busy.remove(&number);
        }
    }

    /// Records that a log has got an event. The log of an awaited reader has that reader's number.
    pub(super) fn note_busy(&mut self, key: u64) {
        if self.receipts.awaited.contains(&key) {
            self.receipts.busy.insert(key);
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
