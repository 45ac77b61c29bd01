//! Takes the next item from an inbox's queue, or waits for it. Begin with `poll_item`.

use std::collections::VecDeque;
use std::task::{Context, Poll};

use tokio::task::coop;

use crate::error::ClosedReason;
use crate::messaging::inbox::arrival::Arrival;
use crate::messaging::inbox::calls::KeyedCalls;
use crate::messaging::inbox::{Inbox, InboxItem};
use crate::node::driver::command::Command;

impl Inbox {
    pub(super) fn poll_many(
        &mut self,
        cx: &mut Context<'_>,
        into: &mut Vec<InboxItem>,
        limit: usize,
    ) -> Poll<usize> {
        let before = into.len();
        while into.len() - before < limit.max(1) {
            let is_due = (into.len() - before).is_multiple_of(ITEMS_PER_BUDGET_UNIT);
            let next = if is_due {
                self.poll_fairly(cx)
            } else {
                self.poll_item(cx)
            };
            match next {
                Poll::Ready(Some(item)) => {
                    into.push(item);
                    let taken = into.len() - before;
                    let upto = limit.min(taken.next_multiple_of(ITEMS_PER_BUDGET_UNIT));
                    self.take_from_batch(into, upto.saturating_sub(taken));
                }
                Poll::Ready(None) => break,
                Poll::Pending if into.len() == before => return Poll::Pending,
                Poll::Pending => break,
            }
        }
        Poll::Ready(into.len() - before)
    }

    /// The next item, unless the task has used up its cooperative budget and must yield to other tasks, such as the driver.
    #[inline]
    pub(super) fn poll_fairly(&mut self, cx: &mut Context<'_>) -> Poll<Option<InboxItem>> {
        let budget = std::task::ready!(coop::poll_proceed(cx));
        let next = self.poll_item(cx);
        if next.is_ready() {
            budget.made_progress();
        }
        next
    }

    #[inline]
    pub(super) fn poll_item(&mut self, cx: &mut Context<'_>) -> Poll<Option<InboxItem>> {
        self.poll_admitted(cx, |_, arrival| Some(arrival))
    }

    /// The next item among the arrivals that `admit` gives back.
    #[inline]
    pub(super) fn poll_admitted(
        &mut self,
        cx: &mut Context<'_>,
        admit: impl Fn(&mut Self, Arrival) -> Option<Arrival>,
    ) -> Poll<Option<InboxItem>> {
        if let Some(closed) = self.check_lease() {
            return Poll::Ready(closed);
        }
        loop {
            if let Some(message) = self.next_of_batch() {
                return Poll::Ready(Some(InboxItem::Message(message)));
            }
            if self.ordered.is_some()
                && let Some(message) = self.next_in_order()
            {
                return Poll::Ready(Some(InboxItem::Message(message)));
            }
            let Some(arrival) = self.arrived.pop_front() else {
                if self.ended {
                    return Poll::Ready(None);
                }
                self.reader.on_taking();
                let Poll::Ready(has_more) = self.queue.poll_take(cx, &mut self.arrived) else {
                    self.on_idle();
                    return Poll::Pending;
                };
                self.ended = !has_more;
                continue;
            };
            let Some(arrival) = admit(self, arrival) else {
                continue;
            };
            self.matched = None;
            if let Some(item) = self.open(arrival) {
                return Poll::Ready(Some(item));
            }
        }
    }

    /// The next call for a subscription. If there is none, the next one wakes the task.
    #[inline]
    pub(super) fn take_call(&self, cx: &Context<'_>) -> Option<Arrival> {
        match self.calls.as_ref()?.take(self.id, cx.waker()) {
            Ok(call) => Some(call),
            Err(KeyedCalls::None) => None,
            Err(KeyedCalls::Waiting | KeyedCalls::WaitingBesideIdle) => {
                // Those calls may be holding back others for this subscription. A closed node has none.
                let _ = self.shared.submit(Command::Review);
                None
            }
        }
    }

    #[inline]
    pub(super) fn on_idle(&self) {
        self.reader.on_idle();
        if self.shared.is_stopping() {
            // A closed node waits for nothing.
            let _ = self.shared.submit(Command::Review);
        }
    }

    /// Moves all that the driver has queued into `arrived`.
    pub(super) fn take_arrivals(&mut self, cx: &mut Context<'_>) {
        let mut arrivals = VecDeque::new();
        while self.queue.poll_take(cx, &mut arrivals) == Poll::Ready(true) {
            self.arrived.append(&mut arrivals);
        }
    }

    /// If the lease has ended, ends the inbox and refuses its contents.
    #[inline]
    pub(super) fn check_lease(&mut self) -> Option<Option<InboxItem>> {
        let lease = self.lease.as_ref()?;
        if self.ended || !lease.is_over() {
            return None;
        }
        self.ended = true;
        self.gathering.iter().for_each(|own| own.report_skips());
        self.refuse_rest();
        Some(Some(InboxItem::Closed(ClosedReason::NotOwner)))
    }
}

/// In `next_many`, this many items cost one unit of the task's cooperative budget.
const ITEMS_PER_BUDGET_UNIT: usize = 64;
