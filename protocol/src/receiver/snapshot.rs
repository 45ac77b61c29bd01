//! Shows the incoming flows to a simulator.

use super::Receiver;
use crate::api::snapshot::{ReceivedFlow, Snapshot};
use crate::context::Context;

impl Receiver {
    pub(crate) fn show(&self, cx: &Context, snapshot: &mut Snapshot) {
        let audit = &mut snapshot.audit;
        self.acks.audit(audit);
        for flow in self.flows.values() {
            flow.early.audit(audit);
            let marks = &flow.marks;
            let is_received = flow.inbox.is_some() && flow.is_wanted();
            if is_received {
                audit.require(
                    flow.own_epoch == cx.me.epoch,
                    "only flows to the present incarnation have an inbox",
                );
                let is_missing = flow.held() < marks.known_upto;
                audit.require(
                    !is_missing || flow.missing_since.is_some(),
                    "a missing message has a timer",
                );
            }
            let taken = flow.untaken.least().map_or(u64::MAX, |first| first - 1);
            let early = flow.sack_ranges().into_iter();
            snapshot.received.push(ReceivedFlow {
                origin: flow.key.origin(),
                id: flow.key.flow,
                registration: is_received.then_some(flow.registration.0),
                held: flow.held(),
                early: early.map(|span| span.first..=span.last).collect(),
                taken: taken.min(marks.watermark),
                safe: flow.claim().map_or(0, |claim| claim.safe),
                stability: flow.retained.stability(),
                retained: flow.retained.show(audit),
                reports: flow.others.show(),
            });
        }
    }
}
