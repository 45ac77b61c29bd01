//! Opening flows for outboxes, and closing the idle ones.
//!
//! A receiver that takes nothing keeps its flows open, until it has as many as it may. Further outboxes for its roles then wait here, until the engine goes on without it.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use rolecast_membership::{INTERNAL_PREFIX, NodeId, Time};
use rolecast_protocol::{FLOWS_KEPT, FlowId, OpenFlowError, SlowMembers};
use tokio::sync::oneshot;

use super::Driver;
use crate::error::NotSent;
use crate::messaging::multicast::Outbox;
use crate::messaging::multicast::opening::Stage;
use crate::node::simulation::Sight;

/// The outboxes whose flows cannot be opened yet.
#[derive(Default)]
pub(super) struct Blocked {
    /// Those with messages that wait for their turn, in arrival order.
    queued: VecDeque<Arc<Outbox>>,
    /// By the receiver that has no room, in arrival order.
    waiting: BTreeMap<NodeId, VecDeque<Waiter>>,
    /// When all of them are tried again, because their holders may have changed or their senders given up.
    pub(super) review_at: Option<Time>,
    /// Whether flows have closed since the first ones were tried.
    pub(super) has_room: bool,
}

struct Waiter {
    outbox: Arc<Outbox>,
    /// The sender that waits; `None` for messages that are in the outbox already.
    done: Option<oneshot::Sender<Result<(), NotSent>>>,
}

impl Blocked {
    /// Whether accepted messages wait for a flow.
    pub(super) fn has_messages(&self) -> bool {
        let mut waiters = self.waiting.values().flatten();
        self.has_queued() || waiters.any(|waiter| waiter.outbox.has_messages())
    }

    pub(super) fn has_queued(&self) -> bool {
        !self.queued.is_empty()
    }
}

impl Waiter {
    fn answer(&mut self, result: Result<(), NotSent>) {
        // The sender may have gone.
        drop(self.done.take().map(|done| done.send(result)));
    }

    fn is_wanted(&self) -> bool {
        let is_awaited = self.done.as_ref().is_some_and(|done| !done.is_closed());
        is_awaited || self.outbox.has_messages()
    }

    /// When to try again at the latest, if the flow is refused for this reason.
    fn retry_at(&self, now: Time, why: &OpenFlowError) -> Time {
        let review_at = now + REVIEW_EVERY;
        match (why, self.outbox.policy.eviction_delay()) {
            (&OpenFlowError::Full { since, .. }, Some(delay)) if now < since + delay => {
                review_at.min(since + delay)
            }
            _ => review_at,
        }
    }

    /// Whether a sender still waits at this time, if its flow is refused for this reason.
    fn is_patient(&self, now: Time, why: &OpenFlowError) -> bool {
        let OpenFlowError::Full { since, .. } = *why else {
            return false;
        };
        match self.outbox.policy {
            SlowMembers::WaitUnlessStuck | SlowMembers::Wait => true,
            SlowMembers::Evict { after } => now.since(since) < after.max(REVIEW_EVERY),
            SlowMembers::KeepLast => now.since(since) < REVIEW_EVERY,
        }
    }
}

impl Driver {
    /// Looks up the holders of an outbox, opens its flow if there are any, and answers.
    pub(super) fn on_open(
        &mut self,
        outbox: Arc<Outbox>,
        done: oneshot::Sender<Result<(), NotSent>>,
    ) {
        self.refresh_holders(&outbox.role);
        self.awaits_first_message = outbox.role.holders() != Some(0);
        let done = Some(done);
        self.open_or_block(Waiter { outbox, done });
    }

    /// Sends the contents of outboxes that have got messages.
    ///
    /// Only a few flows are opened in one turn, so that a burst to thousands of roles delays neither the open flows nor anything else.
    #[inline]
    pub(super) fn send_outboxes(&mut self, outboxes: impl Iterator<Item = Arc<Outbox>>) {
        for outbox in outboxes {
            if outbox.is_open() || outbox.role.name.as_str().starts_with(INTERNAL_PREFIX) {
                self.send_outbox(&outbox);
            } else {
                self.blocked.queued.push_back(outbox);
            }
        }
        for _ in 0..OPENINGS_PER_TURN {
            let Some(outbox) = self.blocked.queued.pop_front() else {
                return;
            };
            self.send_outbox(&outbox);
        }
    }

    /// Opens the flow of an outbox that has messages.
    pub(super) fn open_for_messages(&mut self, outbox: &Arc<Outbox>) -> Option<FlowId> {
        if !outbox.has_messages() {
            return None;
        }
        if outbox.role.holders().is_none() {
            self.refresh_holders(&outbox.role);
        }
        let opened = self.open_flow(outbox);
        let outbox = Arc::clone(outbox);
        let waiter = Waiter { outbox, done: None };
        opened.map_err(|why| self.block(waiter, why)).ok()
    }

    fn open_or_block(&mut self, mut waiter: Waiter) {
        match self.try_open(&waiter.outbox) {
            Ok(()) => waiter.answer(Ok(())),
            Err(why) => self.block(waiter, why),
        }
    }

    /// Opens the flow if it is needed, and sends what waited for it.
    fn try_open(&mut self, outbox: &Arc<Outbox>) -> Result<(), OpenFlowError> {
        if outbox.flow().is_some() {
            return Ok(());
        }
        if outbox.has_messages() {
            self.open_flow(outbox)?;
            self.send_outbox(outbox);
        } else if outbox.role.holders() == Some(0) || outbox.check().is_err() {
            outbox.set_stage(Stage::Idle);
        } else {
            self.open_flow(outbox)?;
        }
        Ok(())
    }

    fn open_flow(&mut self, outbox: &Arc<Outbox>) -> Result<FlowId, OpenFlowError> {
        let role = &outbox.role.name;
        let slow = outbox.policy;
        self.witnessed.saw(&self.engine, || Sight::Asks);
        let flow = self
            .engine
            .open_flow(self.now, role.clone(), outbox.mode, slow)?;
        self.flows.opened(flow, outbox);
        self.witnessed
            .saw(&self.engine, || Sight::Opened { flow, role, slow });
        outbox.set_stage(Stage::Open(flow));
        // From here on, no further message of the role enters a shared flow.
        self.follow_shared(flow, outbox);
        if slow != SlowMembers::Wait {
            self.report_passed_over(flow, role);
        }
        Ok(flow)
    }

    fn block(&mut self, mut waiter: Waiter, why: OpenFlowError) {
        if !waiter.is_patient(self.now, &why) {
            waiter.answer(Err(NotSent::from_opening(&why)));
        }
        let node = receiver_of(&why).expect("senders have checked the settings of the flow");
        let retry_at = waiter.retry_at(self.now, &why);
        waiter.outbox.set_stage(Stage::Blocked(why));
        self.counters.full.increment(1);
        let blocked = &mut self.blocked;
        blocked.waiting.entry(node).or_default().push_back(waiter);
        blocked.review_at = Time::first_of([blocked.review_at, Some(retry_at)]);
    }

    /// Closes idle flows, and gives their room to blocked outboxes; returns whether the engine may have further outputs.
    pub(super) fn rotate_flows(&mut self) -> bool {
        if self
            .blocked
            .review_at
            .take_if(|at| *at <= self.now)
            .is_some()
        {
            self.review_blocked();
            return true;
        }
        if std::mem::take(&mut self.blocked.has_room) {
            self.resume_blocked();
            return true;
        }
        let flows = &mut self.flows;
        let engine = &mut self.engine;
        let shared = &self.shared;
        engine.close_idle_flows(self.now, FLOWS_KEPT, |id| flows.end_if_idle(shared, id));
        engine.outputs_waiting() > 0
    }

    /// Opens the flows that wait for each receiver, until it has no room again.
    fn resume_blocked(&mut self) {
        for node in Vec::from_iter(self.blocked.waiting.keys().copied()) {
            let mut waiters = self.blocked.waiting.remove(&node).unwrap_or_default();
            while let Some(mut waiter) = waiters.pop_front() {
                match self.try_open(&waiter.outbox) {
                    Ok(()) => waiter.answer(Ok(())),
                    Err(why) if receiver_of(&why) == Some(node) => {
                        waiters.push_front(waiter);
                        self.blocked.waiting.insert(node, waiters);
                        break;
                    }
                    Err(why) => self.block(waiter, why),
                }
            }
        }
    }

    fn review_blocked(&mut self) {
        let waiting = std::mem::take(&mut self.blocked.waiting);
        for waiter in waiting.into_values().flatten() {
            if waiter.is_wanted() {
                self.open_or_block(waiter);
            } else if waiter.outbox.flow().is_none() {
                waiter.outbox.set_stage(Stage::Unchecked);
            }
        }
    }
}

fn receiver_of(why: &OpenFlowError) -> Option<NodeId> {
    match *why {
        OpenFlowError::Full { node, .. } => Some(node),
        _ => None,
    }
}

/// About a millisecond of work.
const OPENINGS_PER_TURN: usize = 32;
const REVIEW_EVERY: Duration = Duration::from_secs(1);
