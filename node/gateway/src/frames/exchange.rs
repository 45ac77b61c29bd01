//! One call on a connection: what its client has granted, and the way back to that client.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use rolecast::internal::Mutex;
use rolecast::{Receipt, RoleName};
use tokio::time::timeout;

use super::codec::{Credit, Frame, Kind};
use super::mover::{Hold, Mover, Stake};
use super::outbox::Outbox;
use crate::describe::mesh::ConnectedProgram;

/// The default timeout of a send.
const NUMBERED_WITHIN: Duration = Duration::from_secs(30);

/// Adds what a call does to the description of its program.
type Activity = Arc<dyn Fn(&mut ConnectedProgram) + Send + Sync>;

pub(crate) struct Exchange {
    pub(crate) id: u32,
    pub(crate) outbox: Arc<Outbox>,
    /// The name that its program has stated.
    pub(crate) program: Option<Arc<str>>,
    /// Its connection, if the client can move to another node.
    pub(crate) mover: Option<Mover>,
    /// For batches.
    pub(crate) bytes: Allowance,
    /// For jobs, requests, and messages to one holder.
    pub(crate) slots: Allowance,
    activity: Mutex<Option<Activity>>,
}

/// What is granted and not used. It can be overdrawn, so that a batch of any size can pass. One task waits for it.
#[derive(Default)]
pub(crate) struct Allowance(Mutex<Balance>);

#[derive(Default)]
struct Balance {
    left: i64,
    waiter: Option<Waker>,
}

impl Exchange {
    pub(crate) fn new(
        id: u32,
        outbox: &Arc<Outbox>,
        program: Option<Arc<str>>,
        mover: Option<Mover>,
    ) -> Self {
        Exchange {
            id,
            outbox: Arc::clone(outbox),
            program,
            mover,
            bytes: Allowance::default(),
            slots: Allowance::default(),
            activity: Mutex::default(),
        }
    }

    /// Makes a node that stops wait until the result is dropped, if the client can move.
    pub(crate) fn hold(&self, stake: Stake) -> Option<Hold> {
        self.mover.as_ref()?.hold(stake, "")
    }

    /// Counts a multicast as unfinished until it has its place in its flow. Until then it waits behind a slow holder, and no barrier covers it.
    pub(crate) fn hold_until_numbered(&self, receipt: &Receipt, role: &RoleName) {
        if let Some(mover) = &self.mover
            && receipt.id().now_or_never().is_none()
        {
            let hold = mover.hold(Stake::Send, role.as_str());
            let receipt = receipt.clone();
            tokio::spawn(async move {
                // A holder that never reads must not keep the node from stopping.
                let _ = timeout(NUMBERED_WITHIN, receipt.id()).await;
                drop(hold);
            });
        }
    }

    pub(crate) fn on_credit(&self, credit: Credit) {
        self.bytes.grant(credit.bytes);
        self.slots.grant(credit.slots);
    }

    /// Sends a batch, for which the caller has awaited [`bytes`](Self::bytes).
    pub(crate) async fn send_batch(&self, batch: Bytes) {
        self.bytes.spend(batch.len());
        self.outbox
            .send(Frame::new(Kind::Batch, self.id, batch))
            .await;
    }

    pub(crate) fn set_activity(
        &self,
        activity: impl Fn(&mut ConnectedProgram) + Send + Sync + 'static,
    ) {
        *self.activity.lock() = Some(Arc::new(activity));
    }

    /// Whether it is the call of a worker that is running jobs.
    pub(crate) fn has_jobs(&self) -> bool {
        let mut program = ConnectedProgram::default();
        self.describe(&mut program);
        program.workers.iter().any(|worker| worker.jobs > 0)
    }

    pub(crate) fn describe(&self, program: &mut ConnectedProgram) {
        // The activity may take other locks, so it runs after this one is released.
        let activity = self.activity.lock().clone();
        if let Some(activity) = activity {
            activity(program);
        }
    }
}

impl Allowance {
    /// Returns what is left, once there is anything.
    pub(crate) fn poll(&self, waker: &Waker) -> Poll<usize> {
        self.poll_beyond(0, waker)
    }

    /// Waits until some of the allowance is left, and returns how much. Cancel safe.
    pub(crate) async fn available(&self) -> usize {
        self.exceeds(0).await
    }

    /// Returns what is left, once that is more than this amount. Cancel safe.
    pub(crate) async fn exceeds(&self, amount: usize) -> usize {
        poll_fn(|cx| self.poll_beyond(amount, cx.waker())).await
    }

    fn poll_beyond(&self, amount: usize, waker: &Waker) -> Poll<usize> {
        let mut balance = self.0.lock();
        let left = usize::try_from(balance.left.max(0)).unwrap_or(usize::MAX);
        if left > amount {
            return Poll::Ready(left);
        }
        balance.waiter = Some(waker.clone());
        Poll::Pending
    }

    pub(crate) fn spend(&self, amount: usize) {
        self.0.lock().left -= amount as i64;
    }

    pub(crate) fn grant(&self, amount: u32) {
        let mut balance = self.0.lock();
        balance.left = balance.left.saturating_add(amount.into());
        if let Some(waiter) = balance.waiter.take() {
            waiter.wake();
        }
    }
}
