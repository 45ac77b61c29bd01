//! Messages of this node's program that wait for their positions.
//!
//! One batch is in flight at a time; messages that are sent meanwhile form the next batch.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

use bytes::Bytes;
use rolecast_membership::{Epoch, RoleName, Time};
use rolecast_quorum::{AppendOutcome, BatchBuilder, BatchId, Claimant};
use tokio::sync::oneshot;

use crate::Headers;
use crate::error::{NotSent, SendError, Unknown};

/// A message that waits for its position.
pub(crate) struct Order {
    pub(crate) channel: RoleName,
    pub(crate) payload: Bytes,
    pub(crate) headers: Headers,
    /// Set if the sender may withdraw the message.
    pub(crate) stage: Option<Arc<Stage>>,
    pub(crate) done: oneshot::Sender<Result<u64, SendError>>,
    /// The permits that it holds until it has its position.
    pub(crate) cost: u32,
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
}

type Done = oneshot::Sender<Result<u64, SendError>>;

/// The messages that are in flight together.
struct Sent {
    batch_id: BatchId,
    done: Vec<Done>,
    cost: usize,
}

/// The waiting messages, and the batch in flight.
#[derive(Default)]
pub(crate) struct OrderQueue {
    waiting: VecDeque<Order>,
    sent: Option<Sent>,
}

impl OrderQueue {
    pub(super) fn push(&mut self, order: Order) {
        self.waiting.push_back(order);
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
        let mut done = Vec::new();
        let mut cost = 0;
        let mut withdrawn = 0;
        let mut channel: Option<RoleName> = None;
        while !batch.is_full()
            && let Some(next) = self.waiting.front()
            && channel
                .as_ref()
                .is_none_or(|channel| *channel == next.channel)
            && let Some(order) = self.waiting.pop_front()
        {
            if order.stage.is_none_or(|stage| stage.send()) {
                batch.push(&order.payload);
                batch.set_headers(order.headers.encoded().as_bytes());
                done.push(order.done);
                cost += order.cost as usize;
                channel.get_or_insert(order.channel);
            } else {
                withdrawn += order.cost as usize;
            }
        }
        if let Some(channel) = channel {
            let batch_id = claimant.append(now, channel, batch.finish(epoch));
            self.sent = Some(Sent {
                batch_id,
                done,
                cost,
            });
        }
        withdrawn
    }

    /// Fails all waiting messages, because the electors have no room for this process. Returns their permits.
    pub(super) fn refuse_waiting(&mut self) -> usize {
        let refuse = |order: Order| {
            // The caller may have gone.
            let _ = order.done.send(Err(NotSent::ElectorsFull.into()));
            order.cost as usize
        };
        self.waiting.drain(..).map(refuse).sum()
    }

    /// Reports the outcome to the senders; returns the permits that are freed.
    pub(super) fn on_outcome(&mut self, batch_id: BatchId, outcome: AppendOutcome) -> usize {
        let Some(sent) = self.sent.take_if(|sent| sent.batch_id == batch_id) else {
            return 0;
        };
        for (offset, done) in (0..).zip(sent.done) {
            let result = match outcome {
                AppendOutcome::At(first) => Ok(first.saturating_add(offset)),
                AppendOutcome::Refused => Err(NotSent::TooManyOrderedRoles.into()),
                AppendOutcome::Unknown => Err(Unknown::CutOff.into()),
            };
            // The caller may have gone.
            let _ = done.send(result);
        }
        sent.cost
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
            orders.push(Order {
                channel: "news".parse().unwrap(),
                payload: Bytes::new(),
                headers: Headers::default(),
                stage: None,
                done,
                cost,
            });
            outcome
        });
        assert_eq!(orders.refuse_waiting(), 7);
        for outcome in &mut outcomes {
            let refusal = Err(NotSent::ElectorsFull.into());
            assert_eq!(outcome.try_recv(), Ok(refusal));
        }
    }
}
