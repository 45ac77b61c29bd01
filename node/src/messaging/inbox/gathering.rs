//! Gathering large payloads for a program that wants whole messages.
//!
//! A sender can pause its payload for any length of time, so only what has to follow the payload waits for it.
//! That is what the same node has sent to the same role and, behind a causal message, the role's other causal messages.

use std::collections::{BTreeSet, VecDeque};
use std::task::{Context, Poll, ready};

use rolecast_membership::{NodeId, RoleName};
use rolecast_protocol::{Delivery, Gap, Lagged, Started};

use super::arrival::{Announced, Arrival};
use super::{Inbox, InboxItem};
use crate::messaging::large::LargeMessage;

/// The payloads that are still arriving, and what waits for them.
#[derive(Default)]
pub(super) struct Gathering {
    /// No two of them are in one sequence, so each is handed out as soon as it has ended.
    payloads: Vec<LargeMessage>,
    /// In the order of their arrival.
    waiting: VecDeque<Arrival>,
    /// The indices of the announcements in `waiting`.
    announcements: Vec<usize>,
    /// The sequences of `payloads` and of `waiting`.
    blocked: BTreeSet<Sequence>,
}

/// Arrivals that keep their order.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Sequence {
    /// Not a flow, because a flow that has ended continues under another id.
    From(RoleName, NodeId),
    Causal(RoleName),
    /// A report that concerns the whole inbox. It overtakes nothing, and nothing overtakes it.
    All,
}

impl Sequence {
    fn of_message(role: &RoleName, origin: NodeId, is_causal: bool) -> Vec<Self> {
        let mut sequences = vec![Sequence::From(role.clone(), origin)];
        sequences.extend(is_causal.then(|| Sequence::Causal(role.clone())));
        sequences
    }

    fn of_arrival(role: &RoleName, arrival: &Arrival) -> Vec<Self> {
        match arrival {
            Arrival::Match(role, arrival) => {
                let mut sequences = Self::of_arrival(role, arrival);
                if let Arrival::Delivery(Delivery::Messages { origin, batch, .. }) = &**arrival
                    && role.is_pattern()
                {
                    let roles = batch.roles(role).into_iter().flatten();
                    sequences.extend(roles.map(|role| Sequence::From(role, origin.node)));
                }
                sequences
            }
            Arrival::Large(Announced {
                origin, is_causal, ..
            })
            | Arrival::Delivery(Delivery::Messages {
                origin, is_causal, ..
            }) => Self::of_message(role, origin.node, *is_causal),
            Arrival::Delivery(
                Delivery::Gap(Gap::Range { origin, .. })
                | Delivery::Started(Started { origin, .. })
                | Delivery::Lagged(Lagged { origin, .. }),
            ) => Self::of_message(role, origin.node, false),
            Arrival::Delivery(Delivery::Call { from, .. }) => {
                Self::of_message(role, from.origin.node, false)
            }
            // The total order has no large payloads.
            Arrival::Ordered { .. } | Arrival::Missed(_) => Vec::new(),
            Arrival::Delivery(_)
            | Arrival::Returned(_)
            | Arrival::PassedOver(_)
            | Arrival::Marker(_)
            | Arrival::Closed(_) => vec![Sequence::All],
        }
    }
}

impl Gathering {
    fn block_behind(&mut self, large: LargeMessage) {
        let sequences = Sequence::of_message(large.role(), large.origin(), large.is_causal);
        self.blocked.extend(sequences);
        self.payloads.push(large);
    }

    /// Tells the senders that the program will not get these payloads, which dropping them would acknowledge.
    pub(super) fn report_skips(&self) {
        for large in &self.payloads {
            large.skip_report().send();
        }
    }

    /// Puts the arrivals that have waited back in front of the others.
    pub(super) fn restore(&mut self, arrived: &mut VecDeque<Arrival>) {
        self.announcements.clear();
        self.blocked.clear();
        while let Some(arrival) = self.waiting.pop_back() {
            arrived.push_front(arrival);
        }
    }
}

impl Inbox {
    /// The next item. A large message comes only when its payload has ended, or was skipped because it exceeds `bytes_max`.
    #[inline]
    pub(crate) fn poll_whole(
        &mut self,
        cx: &mut Context<'_>,
        bytes_max: u64,
    ) -> Poll<Option<InboxItem>> {
        if self.gathering.is_none() {
            match ready!(self.poll_item(cx)) {
                Some(InboxItem::Large(large)) => self.begin_gathering(large),
                other => return Poll::Ready(other),
            }
        }
        self.poll_beside_payloads(cx, bytes_max)
    }

    #[inline(never)]
    fn begin_gathering(&mut self, large: LargeMessage) {
        // The announcement is acknowledged now, and the payload when the program takes it.
        self.deferred = None;
        self.gathering.get_or_insert_default().block_behind(large);
    }

    #[inline(never)]
    fn poll_beside_payloads(
        &mut self,
        cx: &mut Context<'_>,
        bytes_max: u64,
    ) -> Poll<Option<InboxItem>> {
        loop {
            if let Some(closed) = self.check_lease() {
                return Poll::Ready(closed);
            }
            if let Some(large) = self.take_ended(cx, bytes_max) {
                return Poll::Ready(Some(InboxItem::Large(large)));
            }
            self.reader.set_awaits_payload(true);
            match self.poll_admitted(cx, Self::admit) {
                Poll::Ready(Some(InboxItem::Large(large))) => self.begin_gathering(large),
                Poll::Ready(Some(item)) => {
                    self.gather_waiting(cx, bytes_max);
                    return Poll::Ready(Some(item));
                }
                Poll::Ready(None) if self.gathering.is_none() => return Poll::Ready(None),
                // The end of a payload wakes the task.
                Poll::Ready(None) | Poll::Pending => {
                    self.gather_waiting(cx, bytes_max);
                    return Poll::Pending;
                }
            }
        }
    }

    /// Takes a payload that has ended, and frees what has waited for it.
    fn take_ended(&mut self, cx: &Context<'_>, bytes_max: u64) -> Option<LargeMessage> {
        let gathering = self.gathering.as_mut()?;
        let has_ended = |large: &LargeMessage| large.poll_whole(cx, bytes_max).is_ready();
        let index = gathering.payloads.iter().position(has_ended)?;
        let large = gathering.payloads.remove(index);
        // What waits for another payload is put aside again when its turn comes.
        gathering.restore(&mut self.arrived);
        for other in std::mem::take(&mut gathering.payloads) {
            gathering.block_behind(other);
        }
        if gathering.payloads.is_empty() {
            self.gathering = None;
            self.reader.set_awaits_payload(false);
        }
        self.matched = Some(large.role().clone());
        Some(large)
    }

    /// Returns the arrival, unless it has to wait for a payload.
    fn admit(&mut self, arrival: Arrival) -> Option<Arrival> {
        let Some(gathering) = &mut self.gathering else {
            return Some(arrival);
        };
        let sequences = Sequence::of_arrival(&self.role, &arrival);
        let is_blocked = |own: &Sequence| *own == Sequence::All || gathering.blocked.contains(own);
        if !gathering.blocked.contains(&Sequence::All) && !sequences.iter().any(is_blocked) {
            return Some(arrival);
        }
        gathering.blocked.extend(sequences);
        if matches!(arrival.content(), Arrival::Large(_)) {
            gathering.announcements.push(gathering.waiting.len());
        }
        gathering.waiting.push_back(arrival);
        None
    }

    /// Keeps the payloads flowing whose turn has not come. Otherwise two holders that begin with different ones would wait for each other.
    fn gather_waiting(&self, cx: &Context<'_>, bytes_max: u64) {
        let Some(gathering) = &self.gathering else {
            return;
        };
        for &index in &gathering.announcements {
            if let Arrival::Large(later) = gathering.waiting[index].content() {
                // Its result is taken in its turn.
                let _ = later.poll_whole(&self.shared, cx, bytes_max, self.is_in_receipts);
            }
        }
    }
}
