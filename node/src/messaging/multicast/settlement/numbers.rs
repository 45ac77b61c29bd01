//! Maps an outbox's sequence numbers to those that the holders see.
//!
//! The engine numbers the messages that it takes, within its current epoch. An outbox numbers every message, including those that are never sent.

use std::collections::VecDeque;

use rolecast_membership::Epoch;
use rolecast_protocol::Seq;
use tokio::sync::Notify;

use crate::runtime::mutex::Mutex;

/// The mapping, as the driver reports it.
#[derive(Default)]
pub(crate) struct Numbers {
    mapping: Mutex<Mapping>,
    changed: Notify,
}

#[derive(Default)]
struct Mapping {
    runs: VecDeque<Run>,
    /// Every message up to here was sent or skipped.
    decided: Seq,
    /// Nothing more will be sent.
    closed: bool,
}

/// Messages that were sent one after the other.
struct Run {
    /// The first and the last message, as the outbox numbers them.
    first: Seq,
    last: Seq,
    /// The first message's number at its receivers.
    sent_as: Seq,
    epoch: Epoch,
}

impl Numbers {
    /// Messages `first..=last` of the outbox were sent in this epoch, the first one under this number.
    pub(crate) fn sent(&self, first: Seq, last: Seq, epoch: Epoch, sent_as: Seq) {
        let mut mapping = self.mapping.lock();
        mapping.decided = last;
        match mapping.runs.back_mut() {
            Some(run) if run.is_continued_by(first, epoch, sent_as) => run.last = last,
            _ => mapping.runs.push_back(Run {
                first,
                last,
                sent_as,
                epoch,
            }),
        }
        if mapping.runs.len() > RUNS_MAX {
            mapping.runs.pop_front();
        }
        drop(mapping);
        self.changed.notify_waiters();
    }

    /// Records that the unsent messages up to this one will never be sent.
    pub(crate) fn skipped(&self, last: Seq) {
        let mut mapping = self.mapping.lock();
        mapping.decided = last.max(mapping.decided);
        drop(mapping);
        self.changed.notify_waiters();
    }

    /// No further message will be sent.
    pub(crate) fn close(&self) {
        self.mapping.lock().closed = true;
        self.changed.notify_waiters();
    }

    /// Waits until the message is sent, and gives its number with the epoch; `None` if it is never sent, or was too long ago.
    pub(crate) async fn of(&self, seq: Seq) -> Option<(Epoch, Seq)> {
        loop {
            let mut changed = std::pin::pin!(self.changed.notified());
            changed.as_mut().enable();
            if let Some(number) = self.mapping.lock().number(seq) {
                return number;
            }
            changed.await;
        }
    }
}

impl Mapping {
    /// The number of a message, if it has one; `None` as long as that is not decided.
    fn number(&self, seq: Seq) -> Option<Option<(Epoch, Seq)>> {
        if seq > self.decided {
            return self.closed.then_some(None);
        }
        let after = self.runs.partition_point(|run| run.first <= seq);
        let run = after.checked_sub(1).map(|index| &self.runs[index]);
        let run = run.filter(|run| seq <= run.last);
        Some(run.map(|run| (run.epoch, Seq(run.sent_as.0 + (seq.0 - run.first.0)))))
    }
}

impl Run {
    /// Whether these messages continue this run.
    fn is_continued_by(&self, first: Seq, epoch: Epoch, sent_as: Seq) -> bool {
        let next = self.sent_as.0 + (self.last.0 + 1 - self.first.0);
        (first.0, epoch, sent_as.0) == (self.last.0 + 1, self.epoch, next)
    }
}

/// The most runs that are remembered. A run ends at a message that is never sent, and with the epoch.
const RUNS_MAX: usize = 1_024;

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_message_has_the_number_under_which_it_was_sent() {
        let numbers = Numbers::default();
        let epoch = Epoch(7);
        numbers.sent(Seq(1), Seq(3), epoch, Seq(1));
        numbers.sent(Seq(4), Seq(4), epoch, Seq(4));
        numbers.skipped(Seq(6));
        numbers.sent(Seq(7), Seq(8), epoch, Seq(5));
        numbers.sent(Seq(9), Seq(9), Epoch(8), Seq(7));
        assert_eq!(numbers.mapping.lock().runs.len(), 3);
        for (seq, number) in [
            (1, Some((epoch, Seq(1)))),
            (4, Some((epoch, Seq(4)))),
            (5, None),
            (6, None),
            (8, Some((epoch, Seq(6)))),
            (9, Some((Epoch(8), Seq(7)))),
        ] {
            assert_eq!(numbers.of(Seq(seq)).await, number, "{seq}");
        }
        assert!(
            numbers.mapping.lock().number(Seq(10)).is_none(),
            "it may come"
        );
        numbers.close();
        assert_eq!(numbers.of(Seq(10)).await, None);
    }
}
