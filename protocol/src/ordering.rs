//! Holding messages back: for causal order (`causal`), and for k-safety (`safe`).
//!
//! Both work on state that is kept in each flow; `flow::safety` has that of k-safety, and explains the algorithm.

pub(crate) mod causal;
pub(crate) mod safe;

use rolecast_membership::Time;

use crate::context::Context;
use crate::due::Due;
use crate::ordering::causal::Causality;
use crate::receiver::Receiver;
use crate::sender::Sender;
use crate::wire::FlowKey;

/// The causal-order and k-safety state that is shared by all flows.
#[derive(Debug, Default)]
pub(crate) struct Ordering {
    causality: Causality,
    /// The flows for which a safety report is scheduled.
    pub(crate) due_reports: Due<FlowKey>,
}

impl Ordering {
    /// Runs the periodic work of k-safety and of causal order.
    pub(crate) fn tick(
        &mut self,
        cx: &mut Context,
        sender: &mut Sender,
        receiver: &mut Receiver,
        now: Time,
    ) {
        self.tick_safety(cx, sender, receiver, now);
        self.tick_causality(cx, sender, receiver, now);
    }

    /// Delivers what has become deliverable because a flow skips messages after this node's readmission.
    pub(crate) fn on_readmitted(
        &mut self,
        cx: &mut Context,
        sender: &mut Sender,
        receiver: &mut Receiver,
        now: Time,
        key: FlowKey,
    ) {
        self.follow_safety(cx, sender, receiver, now, key);
        self.follow_causality(cx, sender, receiver, now, key);
    }
}
