//! Readers that move from a node that stops to another one.
//!
//! At the new node, a reader begins as a *standby*, which gets no events. The old node then *cuts* the reader's stream,
//! and says how far it reaches. With those marks the standby is *activated*, and skips the messages that it has had.

use std::time::Duration;

use bytes::Bytes;
use rolecast::internal::Charge;
use tokio::time::Instant;

use super::{Backlog, Cursor, Reader};
use crate::streams::event::Serialized;
use crate::streams::event_log::Entry;
use crate::streams::marks::{Bookmark, Marks};
use crate::streams::writer::{EventWriter, Format};

/// How long after a move a message that the reader has had may still reach this node: a sender that takes longer is declared failed.
const DUPLICATES_WITHIN: Duration = Duration::from_secs(60);

/// How long a reader that was cut has to confirm its last events. The rest of its move has to fit into the time for which its node waits.
const CONFIRMED_WITHIN: Duration = Duration::from_secs(3);

pub(super) enum Move {
    Standby,
    Arrived {
        had: Marks,
        since: Instant,
        /// Whether it has yet to be told that it may have missed messages.
        may_have_missed: bool,
        _memory: Option<Charge>,
    },
}

impl Move {
    /// Whether the reader has got this event from its old node.
    pub(super) fn has_had(&self, entry: &Entry) -> bool {
        match self {
            Move::Standby => false,
            Move::Arrived { had, .. } => {
                had.covers(entry.event().and_then(|own| own.mark.as_ref()))
            }
        }
    }
}

impl Backlog {
    pub(crate) fn begin_marking(&mut self) {
        self.is_marking = true;
    }

    pub(crate) fn is_standby(&self, reader: u64) -> bool {
        matches!(self.moves.get(&reader), Some(Move::Standby))
    }

    /// Whether a reader gets its further events from another node.
    pub(crate) fn is_cut(&self, reader: u64) -> bool {
        self.readers[&reader].end.is_some()
    }

    /// Counts all events so far as handled by a reader, which has them from another node.
    pub(crate) fn skip_all(&mut self, reader: u64) {
        let end = self.log_of(reader).end();
        let reader = self
            .readers
            .get_mut(&reader)
            .expect("`log_of` has found the reader");
        reader.next = end;
        reader.resumable = end;
        reader.unconfirmed = reader.unconfirmed.map(|_| end);
    }

    /// Ends a reader's stream after the events so far, and returns how far those reach.
    pub(crate) fn cut(&mut self, reader: u64) -> Marks {
        let key = self.readers[&reader].log;
        self.note_skips(key, self.last_serial + 1);
        let log = self.log_mut(key);
        log.wake_reader(reader);
        let end = log.end();
        let marks = log.marks.clone();
        self.cuts.insert(reader, Instant::now());
        let reader = self
            .readers
            .get_mut(&reader)
            .expect("the reader was found above");
        reader.end = Some(end);
        marks
    }

    /// Whether a reader that was cut has handled its last event.
    pub(crate) fn has_left(&self, reader: u64) -> bool {
        let reader = &self.readers[&reader];
        reader.end.is_some_and(|end| reader.position() >= end)
    }

    /// The readers that were cut and have been sent all their events, but whose programs are too busy to confirm them.
    pub(crate) fn late_for_move(&self, now: Instant) -> Vec<u64> {
        let is_late = |(number, since): &(&u64, &Instant)| {
            let reader = &self.readers[*number];
            now >= **since + CONFIRMED_WITHIN
                && reader.end.is_some_and(|end| reader.next >= end)
                && !self.has_left(**number)
        };
        Vec::from_iter(self.cuts.iter().filter(is_late).map(|(number, _)| *number))
    }

    /// Lets such a reader move. Its program still gets the events, but no receipt can promise that.
    pub(crate) fn let_go(&mut self, number: u64) {
        let Reader { log, next, .. } = *self.readers[&number];
        let unhandled = self.logs[&log].since(self.position_of(number));
        let sent = unhandled.take_while(|(own, _)| *own < next);
        for event in sent.filter_map(|(_, entry)| entry.event()) {
            event.report_skip();
        }
        let reader = self.readers.get_mut(&number);
        reader.expect("the reader was found above").unconfirmed = Some(next);
        self.log_mut(log).wake_reader(number);
    }

    /// Lets a standby continue from a bookmark, or without one from the next event.
    pub(crate) fn activate(&mut self, reader: u64, bookmark: Option<Bookmark>) {
        match bookmark {
            Some(bookmark) => {
                let arrived = Move::Arrived {
                    had: bookmark.messages,
                    since: Instant::now(),
                    may_have_missed: !bookmark.is_complete,
                    _memory: bookmark.memory,
                };
                self.moves.insert(reader, arrived);
            }
            None => {
                self.moves.remove(&reader);
                self.skip_all(reader);
            }
        }
        self.relieve_others(reader);
        self.log_mut(self.readers[&reader].log).wake_reader(reader);
    }

    /// Forgets the marks of the readers that have passed all duplicates. A total order may begin again at its first position.
    pub(crate) fn forget_marks(&mut self, now: Instant) {
        self.moves.retain(|reader, own| match own {
            Move::Standby => true,
            Move::Arrived { since, .. } => {
                let reader = &self.readers[reader];
                let entries = self.logs[&reader.log].since(reader.position());
                now < *since + DUPLICATES_WITHIN
                    || entries.into_iter().any(|(_, entry)| own.has_had(entry))
            }
        });
    }

    /// The `skipped` with which a reader begins if its old node could not be sure of having all messages.
    pub(super) fn take_notice_of_loss(&mut self, cursor: Cursor, format: Format) -> Option<Bytes> {
        let Move::Arrived {
            may_have_missed, ..
        } = self.moves.get_mut(&cursor.reader)?
        else {
            return None;
        };
        std::mem::take(may_have_missed).then(|| {
            let reader = &self.readers[&cursor.reader];
            let mut writer = EventWriter::new(format, reader.tag, cursor.reader, 0);
            writer.write(reader.next - 1, &Serialized::skipped(None));
            writer.finish()
        })
    }
}
