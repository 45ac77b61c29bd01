//! Tells a flow that waits for the network from one that waits for a program.

use crate::api::FlowId;
use crate::api::transfer::FlowProgress;
use crate::context::Context;
use crate::link::session::Recipient;
use crate::link::stream::StreamName;
use crate::sender::Sender;

impl Sender {
    /// The progress of a flow, unless the flow has ended.
    pub(crate) fn flow_progress(&self, cx: &Context, id: FlowId) -> Option<FlowProgress> {
        let flow = self.flows.get(&id)?;
        let least = flow.members.active().map(|(_, member)| member.acked).min();
        let least = least.filter(|&acked| acked + 1 < flow.next());
        let members = flow.members.active();
        let mut slowest = members.filter(|(_, member)| Some(member.acked) == least);
        let is_in_transit = least.is_some()
            && slowest.all(|(holder, member)| {
                let to = Recipient {
                    node: holder.node,
                    epoch: holder.epoch,
                };
                let stream = cx.stream_in_transit(to, StreamName::of_flow(id));
                member.held <= member.acked && stream.is_some()
            });
        let parent = flow.large.as_ref().map_or(id, |large| large.parent);
        Some(FlowProgress {
            settled: flow.settled(),
            reads: self.flows.get(&parent).map_or(0, |flow| flow.answers.reads),
            is_in_transit,
        })
    }
}
