//! One flow: what was sent in it, to whom, and how far each inbox came.

use std::sync::Arc;

use bytes::Bytes;
use rolecast_membership::{RoleName, Time};
use rolecast_protocol::{CallId, Headers, Order, Seq};

use super::super::incarnations::{Holder, IncarnationId, Incarnations, ProcessId, SeatId};
use super::super::violation::{Broken, MessageName};
use super::{Flow, Sent};

impl Flow {
    pub(super) fn seats(
        &mut self,
        incarnations: &Incarnations,
        holders: &Arc<[Holder]>,
    ) -> Result<Arc<[SeatId]>, Broken> {
        if let Some(previous) = self.sent.last()
            && self.holders == *holders
        {
            return Ok(Arc::clone(&previous.members));
        }
        let mut seats = holders
            .iter()
            .map(|holder| {
                incarnations
                    .find_seat(&self.role, holder)
                    .ok_or_else(|| Broken::NeverHeld {
                        role: self.role.clone(),
                        holder: format!("{} in epoch {}", holder.node, holder.epoch),
                    })
            })
            .collect::<Result<Vec<_>, _>>()?;
        seats.sort_unstable();
        self.holders = Arc::clone(holders);
        Ok(seats.into())
    }

    /// Checks one message at the cursor of its receiver and moves the cursor on; gives the index of its batch.
    pub(super) fn check_message(
        &mut self,
        incarnations: &Incarnations,
        seat: SeatId,
        role: &RoleName,
        seq: u64,
        payload: &Bytes,
        call: Option<CallId>,
    ) -> Result<usize, Broken> {
        let Some(index) = self.batch_of(seq) else {
            return Err(Broken::NeverSent {
                message: self.name(incarnations, seq),
                sent: self.last,
            });
        };
        let sent = &self.sent[index];
        let (expected, expected_call) = &sent.messages[(seq - sent.first) as usize];
        if expected != payload || *expected_call != call {
            return Err(Broken::Altered {
                message: self.name(incarnations, seq),
            });
        }
        if self.due(seat, seq, seq).next().is_none() {
            return Err(Broken::Misrouted {
                message: self.name(incarnations, seq),
                role: role.clone(),
            });
        }
        self.check_chunk(incarnations, seat, seq)?;
        self.check_lag(incarnations, seat, seq)?;
        if self.was_left_out(seat, seq) {
            let message = self.name(incarnations, seq);
            return Err(Broken::SupersededCame { message });
        }
        let cursor = self.cursors.get(&seat);
        let passed = cursor.map_or(0, |cursor| cursor.passed);
        let came = cursor.is_some_and(|cursor| cursor.came.contains(&seq));
        if seq <= passed || came || self.was_given_up(seat, seq) {
            let message = self.name(incarnations, seq);
            return Err(if self.was_given_up(seat, seq) {
                Broken::DeliveredAfterGap { message }
            } else {
                Broken::Duplicated { message }
            });
        }
        if !self.is_ordered() {
            self.cursors.entry(seat).or_default().came.insert(seq);
            return Ok(index);
        }
        if let Some(missing) = self.due(seat, passed + 1, seq - 1).next() {
            return Err(Broken::OutOfOrder {
                message: self.name(incarnations, seq),
                missing,
            });
        }
        self.cursors.entry(seat).or_default().passed = seq;
        Ok(index)
    }

    /// Checks the headers with which a message of the batch at `index` was delivered.
    pub(super) fn check_headers(
        &self,
        incarnations: &Incarnations,
        index: usize,
        seq: u64,
        got: Headers,
    ) -> Result<(), Broken> {
        let batch = &self.sent[index];
        let sent = batch.headers.get((seq - batch.first) as usize);
        let sent = sent.cloned().unwrap_or_default();
        if sent == got {
            return Ok(());
        }
        let what = self.name(incarnations, seq).to_string();
        Err(Broken::HeadersAltered { what, sent, got })
    }

    /// Whether something of `first..=last` was put into an inbox already, delivered or given up.
    pub(super) fn was_told_of(&self, seat: SeatId, first: u64, last: u64) -> bool {
        self.cursors.get(&seat).is_some_and(|cursor| {
            let came = cursor.came.range(first..=last.max(first)).next();
            let gapped = |&(a, b): &(u64, u64)| a <= last && first <= b;
            first <= cursor.passed || came.is_some() || cursor.gaps.iter().any(gapped)
        })
    }

    /// Checks, for an ordered flow, that every earlier message that is due has arrived.
    pub(super) fn check_before(
        &self,
        incarnations: &Incarnations,
        seat: SeatId,
        first: u64,
    ) -> Result<(), Broken> {
        let passed = self.cursors.get(&seat).map_or(0, |cursor| cursor.passed);
        match self.due(seat, passed + 1, first.saturating_sub(1)).next() {
            Some(missing) if self.is_ordered() => Err(Broken::OutOfOrder {
                message: self.name(incarnations, first),
                missing,
            }),
            _ => Ok(()),
        }
    }

    /// An inbox is told that these messages never come.
    pub(super) fn give_up(
        &mut self,
        incarnations: &Incarnations,
        seat: SeatId,
        first: u64,
        last: u64,
    ) -> Result<(), Broken> {
        self.check_before(incarnations, seat, first)?;
        let ordered = self.is_ordered();
        let cursor = self.cursors.entry(seat).or_default();
        if ordered {
            cursor.passed = last;
        }
        cursor.gaps.push((first, last));
        Ok(())
    }

    pub(super) fn is_ordered(&self) -> bool {
        self.mode.order != Order::Unordered
    }

    /// The messages in `first..=last` that were due to a seat, and neither delivered nor given up.
    pub(super) fn missing(&self, seat: SeatId, first: u64, last: u64) -> impl Iterator<Item = u64> {
        let passed = self.cursors.get(&seat).map_or(0, |cursor| cursor.passed);
        let due = self.due(seat, first.max(passed + 1), last);
        due.filter(move |&seq| !self.was_delivered(seat, seq) && !self.was_given_up(seat, seq))
    }

    pub(super) fn batch_of(&self, seq: u64) -> Option<usize> {
        let index = self
            .sent
            .partition_point(|sent| sent.first <= seq)
            .checked_sub(1)?;
        (seq < self.sent[index].first + self.sent[index].messages.len() as u64).then_some(index)
    }

    /// The batches that have messages in `first..=last`.
    pub(super) fn overlapping(&self, first: u64, last: u64) -> impl Iterator<Item = &Sent> {
        let from = self
            .sent
            .partition_point(|s| s.first + s.messages.len() as u64 <= first);
        self.sent[from..]
            .iter()
            .take_while(move |sent| sent.first <= last)
    }

    /// The positions in `first..=last` whose destination sets name this seat, and those that it asked for.
    pub(super) fn due(&self, seat: SeatId, first: u64, last: u64) -> impl Iterator<Item = u64> {
        let past = self.past.get(&seat).copied().unwrap_or((1, 0));
        self.overlapping(first, last).flat_map(move |sent| {
            let end = sent.first + sent.messages.len() as u64 - 1;
            let (from, to) = match sent.members.binary_search(&seat) {
                Ok(_) => (sent.first, end),
                Err(_) => (sent.first.max(past.0), end.min(past.1)),
            };
            from.max(first)..=to.min(last)
        })
    }

    pub(super) fn was_given_up(&self, seat: SeatId, seq: u64) -> bool {
        let cursor = self.cursors.get(&seat);
        cursor.is_some_and(|cursor| cursor.gaps.iter().any(|&(a, b)| (a..=b).contains(&seq)))
    }

    pub(super) fn was_delivered(&self, seat: SeatId, seq: u64) -> bool {
        let cursor = self.cursors.get(&seat);
        let passed = cursor.is_some_and(|c| seq <= c.passed || c.came.contains(&seq));
        passed && !self.was_given_up(seat, seq)
    }

    /// How many members of a message's destination set have ended, were declared down since the send, or are outside the core.
    pub(super) fn failures(&self, incarnations: &Incarnations, seq: u64) -> usize {
        let sent = &self.sent[self.batch_of(seq).expect("it was sent")];
        let members = sent.members.iter();
        let due = |seat: &&SeatId| {
            incarnations.is_due(incarnations.seat(**seat).incarnation, sent.addressed_at)
        };
        sent.members.len() - members.filter(due).count()
    }

    /// Whether a message is k-safe and fewer than k of its members still hold the role.
    pub(super) fn is_short(&self, incarnations: &Incarnations, seq: u64) -> bool {
        self.is_short_of(incarnations, seq, |_| true)
    }

    /// As `is_short`, in the view of a receiver that may have declared members down.
    pub(super) fn is_short_for(
        &self,
        incarnations: &Incarnations,
        receiver: ProcessId,
        seq: u64,
    ) -> bool {
        self.is_short_of(incarnations, seq, |incarnation| {
            !incarnations.takes_for_dead(receiver, incarnation)
        })
    }

    pub(super) fn is_short_of(
        &self,
        incarnations: &Incarnations,
        seq: u64,
        counts: impl Fn(IncarnationId) -> bool,
    ) -> bool {
        let sent = &self.sent[self.batch_of(seq).expect("it was sent")];
        let goes_on = |seat: &&SeatId| {
            let seat = incarnations.seat(**seat);
            !seat.dropped
                && counts(seat.incarnation)
                && incarnations.is_due(seat.incarnation, sent.addressed_at)
        };
        let left = sent.members.iter().filter(goes_on).count();
        self.mode.k_safe > 1 && left < usize::from(self.mode.k_safe)
    }

    pub(super) fn sent_at(&self, seq: u64) -> Time {
        self.sent[self.batch_of(seq).expect("it was sent")].at
    }

    pub(super) fn addressed_at(&self, seq: u64) -> Time {
        self.sent[self.batch_of(seq).expect("it was sent")].addressed_at
    }

    pub(super) fn name(&self, incarnations: &Incarnations, seq: u64) -> MessageName {
        MessageName {
            origin: incarnations.name_of_incarnation(self.origin),
            epoch: incarnations.incarnation(self.origin).identity.epoch,
            flow: self.id,
            seq: Seq(seq),
            role: self.role.clone(),
        }
    }
}
