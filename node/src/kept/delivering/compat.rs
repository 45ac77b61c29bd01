//! The leader's side of attempts without a lease, for workers of earlier releases and stores before format 3.
//!
//! A worker with a lease reports to whichever keeper leads. Without a lease, a new leader has to recover the attempts itself:
//!
//! 1. It takes a *census*: it asks each worker for its running and recently ended attempts.
//! 2. It *follows* each attempt that is still open, with a request that the worker answers with the outcome.
//! 3. If the worker is shutting down, the leader *confirms* that the outcome is stored, so that the worker can exit.
//!
//! The worker's side is in `jobs/compat/adoption.rs`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use rolecast_kept::{AttemptEvent, Delivery, LeaseTerms};
use rolecast_membership::NodeId;
use rolecast_queue::{AttemptId, WorkerId};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::sleep;

use super::{AttemptEnd, DeliveryTask, OfferStage, send};
use crate::jobs::{FoundAttempt, KeptWorker, Slot};

/// The pause before a census that got no answer is repeated.
const CENSUS_PAUSE: Duration = Duration::from_millis(200);

/// The censuses that are in progress, at most one for each node with workers.
#[derive(Default)]
pub(super) struct Censuses {
    by_node: BTreeMap<NodeId, AbortHandle>,
    tasks: JoinSet<(NodeId, Vec<FoundAttempt>)>,
}

impl Censuses {
    /// Asks a worker that has just appeared for its attempts. It may have some from a former leader, or some that this leader has given up.
    ///
    /// Workers of every release are asked. The request also gives them this leader's fence.
    pub(super) fn start(&mut self, worker: KeptWorker) {
        let node = worker.node;
        self.abort(node);
        let census = self.tasks.spawn(async move {
            loop {
                match worker.census().await {
                    Some(found) => return (node, found),
                    None => sleep(CENSUS_PAUSE).await,
                }
            }
        });
        self.by_node.insert(node, census);
    }

    pub(super) fn abort(&mut self, node: NodeId) {
        if let Some(census) = self.by_node.remove(&node) {
            census.abort();
        }
    }

    /// Waits for a census to end, and returns its attempts as events for the keeper. Cancel safe.
    ///
    /// Returns `None` if that census was aborted, or if none is in progress.
    pub(super) async fn next(&mut self) -> Option<Vec<(AttemptId, AttemptEvent)>> {
        let (worker, found) = self.tasks.join_next().await?.ok()?;
        self.by_node.remove(&worker);
        let event =
            |FoundAttempt { id, is_running }| (id, AttemptEvent::Found { worker, is_running });
        Some(found.into_iter().map(event).collect())
    }
}

impl DeliveryTask {
    /// Sends an attempt that has waited for the log to name its worker.
    pub(super) fn send_recorded(&mut self, position: u64) {
        if let Some(offer) = self.offers.get_mut(&position)
            && let OfferStage::Recording(slot) = &offer.stage
        {
            let request = send(
                Arc::clone(&self.context),
                Arc::clone(&offer.delivery),
                offer.offered_at,
                **slot,
                false,
            );
            offer.stage = OfferStage::Sent {
                request: self.requests.spawn(request),
                // The log names this worker, so no other worker may get the attempt.
                is_last_try: true,
            };
        }
    }

    /// Starts to wait for the outcome of an attempt that a census has found.
    pub(super) fn follow_unleased(&mut self, attempt: AttemptId, node: NodeId) {
        let worker = self.worker(node);
        self.requests.spawn(async move {
            let (outcome, is_leaving) = worker.follow(attempt).await;
            let leaving = is_leaving.then_some(worker.node);
            AttemptEnd {
                attempt,
                outcome,
                leaving,
            }
        });
    }

    /// Tells a worker that is shutting down that it need not hold an outcome any longer.
    pub(super) fn confirm_unleased(&self, attempt: AttemptId, node: NodeId) {
        let worker = self.worker(node);
        let core = &self.context.core;
        core.spawn(async move { worker.confirm(attempt).await });
    }
}

/// The terms of an attempt's lease; `None` if the store or the worker does not support leases.
///
/// Leases and worker numbers came in the same release, so a slot without a number gets no lease.
pub(super) fn terms_for<'a>(delivery: &'a Delivery, slot: &Slot) -> Option<&'a LeaseTerms> {
    (delivery.terms.as_ref()).filter(|_| slot.worker.number != WorkerId::ANY)
}

/// Tells the keeper which worker gets an attempt without a lease.
///
/// If the log has to name that worker before the attempt is sent, returns the stage in which the offer waits.
pub(super) fn assign(
    delivery: &Delivery,
    slot: Slot,
    events: &mut Vec<(AttemptId, AttemptEvent)>,
) -> Option<OfferStage> {
    events.push((delivery.attempt, AttemptEvent::Assigned(slot.worker)));
    delivery
        .is_recorded
        .then(|| OfferStage::Recording(Box::new(slot)))
}
