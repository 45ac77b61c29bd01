//! Forgetting the flows that their origins have closed; `sender::closing` describes when they do.

use crate::api::Origin;
use crate::context::Context;
use crate::receiver::Receiver;
use crate::wire::FlowKey;
use crate::wire::closed::ClosedFlows;

impl Receiver {
    /// Whether the origin has said that it closed a flow. Frames of it that other members still forward are ignored.
    pub(crate) fn is_closed(&self, key: FlowKey) -> bool {
        let closed = self.forgotten.closed_by(key.origin());
        closed.is_some_and(|closed| closed.contains(key.flow))
    }

    pub(crate) fn on_closed(&mut self, cx: &mut Context, origin: Origin, closed: ClosedFlows) {
        let known = self.flows.ids_of(origin);
        for flow in Vec::from_iter(known.filter(|id| closed.contains(*id))) {
            let key = FlowKey {
                origin: origin.node,
                epoch: origin.epoch,
                flow,
            };
            let flow = self
                .flows
                .remove(&key)
                .expect("the id was just listed from this table");
            self.admission.on_forgotten(flow.announcer);
            match flow.shared().filter(|shared| shared.born < key.epoch) {
                Some(shared) => cx.fan_out.remember_closed(shared),
                None if flow.born == key.epoch => cx.fan_out.forget_flow(key, flow.born),
                None => {}
            }
        }
        cx.links.forget_flows(origin, |id| closed.contains(id));
        self.forgotten.on_closed(origin, closed);
    }
}
