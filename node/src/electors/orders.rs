//! Messages of this node's program that wait for their positions.
//!
//! One batch is in flight at a time; messages that are sent meanwhile form the next batch.
//! The queue ends the waits of the messages that have no timer of their own, so that a message does not have to pay for one.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

use bytes::Bytes;
use rolecast_membership::{Epoch, RoleName, Time};
use rolecast_quorum::{AppendOutcome, BatchBuilder, BatchId, Claimant};
use tokio::sync::oneshot;

use super::deferred::Deferred;
use crate::Headers;
use crate::error::{NotSent, SendError, Unknown};
use crate::runtime::timeout::DEFAULT_TIMEOUT;

/// A message that waits for its position.
pub(crate) struct Order {
    pub(crate) channel: RoleName,
    pub(crate) payload: Bytes,
    pub(crate) headers: Headers,
    /// Set if the sender has a timer, and withdraws the message itself.
    pub(crate) stage: Option<Arc<Stage>>,
    pub(crate) done: oneshot::Sender<Result<u64, SendError>>,
    /// The permits that it holds until it has its position, or is deferred.
    pub(crate) cost: u32,
}

impl Order {
    /// Tells the sender that the message was not sent, and returns its permits.
    pub(super) fn refuse(self, why: NotSent) -> usize {
        // The caller may have gone.
        let _ = self.done.send(Err(why.into()));
        self.cost as usize
    }
}

/// Whether a message can still be withdrawn.
#[derive(Debug, Default)]
pub(crate) struct Stage(AtomicU8);

const WAITING: u8 = 0;
const SENT: u8 = 1;
const WITHDRAWN: u8 = 2;

impl Stage {
    /// Withdraws the message; returns false if an elector may have it.
    pub(crate) fn withdraw(&self) -> bool {
        self.0
            .compare_exchange(WAITING, WITHDRAWN, Ordering::AcqRel, Ordering::Acquire)
            .is_ok()
    }

    fn send(&self) -> bool {
        self.0
            .compare_exchange(WAITING, SENT, Ordering::AcqRel, Ordering::Acquire)
            .is_ok()
    }

    /// The electors have confirmed that they do not have the message.
    fn take_back(&self) {
        self.0.store(WAITING, Ordering::Release);
    }
}

/// The messages that are in flight together.
struct Sent {
    batch_id: BatchId,
    channel: RoleName,
    /// Each message with the time at which it was queued; `None` once its wait has timed out.
    orders: Vec<Option<(Time, Order)>>,
    cost: usize,
}

/// The waiting messages, and the batch in flight.
#[derive(Default)]
pub(crate) struct OrderQueue {
    /// Each message with the time at which it was queued.
    waiting: VecDeque<(Time, Order)>,
    sent: Option<Sent>,
    pub(super) deferred: Deferred,
    /// When the last batch had its outcome.
    advanced_at: Time,
    /// No wait times out before this.
    review_at: Option<Time>,
}

impl OrderQueue {
    /// Queues a message; returns its permits if it does not need them.
    pub(super) fn push(&mut self, now: Time, order: Order) -> usize {
        if self.deferred.has(&order.channel) {
            return self.deferred.push(now, order);
        }
        if order.stage.is_none() {
            self.review_at.get_or_insert(now + DEFAULT_TIMEOUT);
        }
        self.waiting.push_back((now, order));
        0
    }

    pub(super) fn poll_timeout(&self) -> Option<Time> {
        self.review_at
    }

    /// Fails the messages without a timer for which the queue has not advanced in time. Returns the permits that are freed.
    pub(super) fn handle_timeout(&mut self, now: Time) -> usize {
        if self.review_at.take_if(|at| *at <= now).is_none() {
            return 0;
        }
        let mut is_overdue = |since: Time| {
            let deadline = since.max(self.advanced_at) + DEFAULT_TIMEOUT;
            if deadline > now {
                self.review_at = Some(self.review_at.map_or(deadline, |at| at.min(deadline)));
            }
            deadline <= now
        };
        for sent in self.sent.iter_mut().flat_map(|sent| &mut sent.orders) {
            let overdue =
                sent.take_if(|(since, order)| order.stage.is_none() && is_overdue(*since));
            if let Some((_, order)) = overdue {
                // The caller may have gone.
                let _ = order.done.send(Err(Unknown::TimedOut.into()));
            }
        }
        let mut free = 0;
        for (since, order) in std::mem::take(&mut self.waiting) {
            if order.stage.is_none() && is_overdue(since) {
                free += order.refuse(NotSent::TimedOut);
            } else {
                self.waiting.push_back((since, order));
            }
        }
        free
    }

    /// Sends the next messages for one channel, unless a batch is in flight or no elector would take them. Returns the permits of withdrawn messages.
    pub(super) fn send_next(&mut self, now: Time, claimant: &mut Claimant, epoch: Epoch) -> usize {
        if self.sent.is_some() || self.waiting.is_empty() {
            return 0;
        }
        claimant.prepare(now);
        if !claimant.is_ready() {
            return 0;
        }
        let mut batch = BatchBuilder::default();
        let mut orders = Vec::new();
        let mut cost = 0;
        let mut withdrawn = 0;
        let mut channel: Option<RoleName> = None;
        while !batch.is_full()
            && let Some((_, next)) = self.waiting.front()
            && channel
                .as_ref()
                .is_none_or(|channel| *channel == next.channel)
            && let Some((since, order)) = self.waiting.pop_front()
        {
            if order.stage.as_ref().is_none_or(|stage| stage.send()) {
                batch.push(&order.payload);
                batch.set_headers(order.headers.encoded().as_bytes());
                cost += order.cost as usize;
                channel.get_or_insert_with(|| order.channel.clone());
                orders.push(Some((since, order)));
            } else {
                withdrawn += order.cost as usize;
            }
        }
        if let Some(channel) = channel {
            let batch_id = claimant.append(now, channel.clone(), batch.finish(epoch));
            self.sent = Some(Sent {
                batch_id,
                channel,
                orders,
                cost,
            });
        }
        withdrawn
    }

    /// Fails all waiting messages, because the electors have no room for this process. Returns their permits.
    pub(super) fn refuse_waiting(&mut self) -> usize {
        let refuse = |(_, order): (Time, Order)| order.refuse(NotSent::ElectorsFull);
        self.waiting.drain(..).map(refuse).sum()
    }

    /// Reports the outcome to the senders; returns the permits that are freed.
    pub(super) fn on_outcome(
        &mut self,
        now: Time,
        batch_id: BatchId,
        outcome: AppendOutcome,
    ) -> usize {
        let Some(sent) = self.sent.take_if(|sent| sent.batch_id == batch_id) else {
            return 0;
        };
        self.advanced_at = now;
        let first = match outcome {
            AppendOutcome::At(first) => Ok(first),
            AppendOutcome::Refused => Err(SendError::from(NotSent::TooManyOrderedRoles)),
            AppendOutcome::Unknown => Err(Unknown::CutOff.into()),
            AppendOutcome::Deferred => return self.defer(sent),
        };
        for (offset, sent) in (0..).zip(sent.orders) {
            if let Some((_, order)) = sent {
                let position = first.clone().map(|first| first.saturating_add(offset));
                // The caller may have gone.
                let _ = order.done.send(position);
            }
        }
        sent.cost
    }

    /// Sets a batch aside, together with the later messages of its channel. Returns their permits.
    fn defer(&mut self, sent: Sent) -> usize {
        for (since, order) in sent.orders.into_iter().flatten() {
            order.stage.iter().for_each(|stage| stage.take_back());
            self.deferred.push(since, order);
        }
        let mut free = sent.cost;
        for (since, order) in std::mem::take(&mut self.waiting) {
            if order.channel == sent.channel {
                free += self.deferred.push(since, order);
            } else {
                self.waiting.push_back((since, order));
            }
        }
        free
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refused_messages_are_not_sent_and_free_their_permits() {
        let mut orders = OrderQueue::default();
        let mut outcomes = [3, 4].map(|cost| {
            let (done, outcome) = oneshot::channel();
            orders.push(
                Time::ZERO,
                Order {
                    channel: "news".parse().unwrap(),
                    payload: Bytes::new(),
                    headers: Headers::default(),
                    stage: None,
                    done,
                    cost,
                },
            );
            outcome
        });
        assert_eq!(orders.refuse_waiting(), 7);
        for outcome in &mut outcomes {
            let refusal = Err(NotSent::ElectorsFull.into());
            assert_eq!(outcome.try_recv(), Ok(refusal));
        }
    }
}
