//! Gives up the wait for a multicast when its transfer has stalled.
//!
//! The waiting task asks the driver for samples, so a send that does not wait costs nothing.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use rolecast_membership::{NodeId, RoleName};
use rolecast_protocol::{FlowId, FlowProgress, OpenFlowError};
use tokio::sync::oneshot;

use crate::messaging::multicast::Outbox;
use crate::messaging::multicast::opening::Stage;
use crate::node::driver::command::Command;
use crate::node::shared::Shared;
use crate::runtime::timeout::Timeout;

/// The flows on which a wait depends.
pub(crate) enum Transfer {
    /// One flow, which may be that of a large payload.
    Flow(FlowId),
    /// A flow, and the large payloads that it has announced.
    WithLarges(FlowId),
    /// The unread flows of a node that has no room for a further one.
    UnreadBy(NodeId),
    /// The flows without room whose roles match this pattern. The wait needs room in all of them.
    Matching(RoleName),
}

/// The progress of each flow of a transfer.
pub(crate) type Sample = BTreeMap<FlowId, FlowProgress>;

impl Transfer {
    /// The transfer that makes room in an outbox, once there is one.
    pub(crate) fn of_outbox(outbox: &Outbox) -> Option<Self> {
        if outbox.role.is_pattern {
            Some(Transfer::Matching(outbox.role.name.clone()))
        } else if let Stage::Blocked(OpenFlowError::Full { node, .. }) = outbox.stage() {
            Some(Transfer::UnreadBy(node))
        } else {
            outbox.flow().map(Transfer::WithLarges)
        }
    }
}

/// Awaits `work`, which gets a timeout that limits the whole wait and has to honour it; `None` if a timeout for stalls expires.
pub(crate) async fn with_timeout<F: Future>(
    shared: &Shared,
    outbox: &Outbox,
    timeout: Option<Timeout>,
    work: impl FnOnce(Option<Duration>) -> F,
) -> Option<F::Output> {
    let transfer = || Transfer::of_outbox(outbox);
    let work = work(timeout.and_then(Timeout::total));
    unless_stalled(shared, timeout.and_then(Timeout::stall), transfer, work).await
}

/// Awaits `work`; `None` if there is a timeout, and the transfer has not advanced for that long.
pub(crate) async fn unless_stalled<T>(
    shared: &Shared,
    timeout: Option<Duration>,
    transfer: impl Fn() -> Option<Transfer>,
    work: impl Future<Output = T>,
) -> Option<T> {
    let stall = async { Box::pin(await_stall(shared, timeout?, transfer)).await };
    let mut stall = pin!(Some(stall));
    let mut work = pin!(work);
    // A send takes its place in the order when it is first polled, and `select!` polls nothing once the task has spent its budget.
    poll_fn(|cx| {
        if let Poll::Ready(done) = work.as_mut().poll(cx) {
            return Poll::Ready(Some(done));
        }
        match stall.as_mut().as_pin_mut().map(|stall| stall.poll(cx)) {
            Some(Poll::Ready(Some(()))) => return Poll::Ready(None),
            Some(Poll::Ready(None)) => stall.set(None),
            Some(Poll::Pending) | None => {}
        }
        Poll::Pending
    })
    .await
}

/// Waits until a transfer has stalled; `None` if the node closes first.
async fn await_stall(
    shared: &Shared,
    timeout: Duration,
    transfer: impl Fn() -> Option<Transfer>,
) -> Option<()> {
    let mut last = Sample::new();
    let mut unchanged = 0;
    // For how many samples each flow has been stalled.
    let mut stalled = BTreeMap::<FlowId, u32>::new();
    while unchanged < SAMPLES_PER_TIMEOUT {
        shared.pause(timeout / SAMPLES_PER_TIMEOUT).await;
        unchanged += 1;
        let Some(transfer) = transfer() else { continue };
        let needs_every_flow = matches!(transfer, Transfer::Matching(_));
        let (done, sampled) = oneshot::channel();
        shared.submit(Command::Sample { transfer, done }).ok()?;
        let sample = sampled.await.ok()?;
        if sample != last || sample.values().any(|flow| flow.is_in_transit) {
            unchanged = 0;
        }
        if needs_every_flow {
            let still = sample
                .iter()
                .filter(|(id, flow)| !flow.is_in_transit && last.get(id) == Some(flow));
            stalled = still
                .map(|(id, _)| (*id, stalled.get(id).unwrap_or(&0) + 1))
                .collect();
            if stalled.values().any(|count| *count >= SAMPLES_PER_TIMEOUT) {
                break;
            }
        }
        last = sample;
    }
    Some(())
}

/// A stall is noticed late by at most one interval between samples.
const SAMPLES_PER_TIMEOUT: u32 = 20;
