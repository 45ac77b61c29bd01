//! Which of the messages sent so far a member has yet to receive, for a [barrier](crate::engine).
//!
//! A member reports what it has received, whether or not its program has taken it. In a k-safe flow it reports only the latter.

use std::collections::BTreeMap;

use rolecast_membership::NodeId;

use crate::api::FlowId;
use crate::flow::dissemination;
use crate::sender::progress::Progress;
use crate::sender::{FlowOut, Sender};

/// Flows, each with the last message that a member has to receive.
pub(crate) type Positions = Vec<(FlowId, u64)>;

impl Sender {
    /// What each member of a destination set lacks.
    pub(crate) fn undelivered_by_member(&self) -> BTreeMap<NodeId, Positions> {
        let mut lacking = BTreeMap::<_, Positions>::new();
        for flow in self.reported_flows() {
            let last = flow.next - 1;
            for (holder, _) in (flow.members.active()).filter(|(_, member)| member.lacks(last)) {
                let positions = lacking.entry(holder.node).or_default();
                positions.push((flow.id, last));
            }
        }
        lacking
    }

    /// What one node lacks, also in the flows that have evicted it: it has yet to get their retained values, or to hear of its loss.
    pub(crate) fn undelivered_to(&self, node: NodeId) -> Positions {
        let flows = self.reported_flows();
        let mut positions = Vec::from_iter(flows.map(|flow| (flow.id, flow.next - 1)));
        self.has_delivered(node, &mut positions);
        positions
    }

    /// Removes the positions that a node has reached or cannot reach any more, and returns whether none is left.
    pub(crate) fn has_delivered(&self, node: NodeId, positions: &mut Positions) -> bool {
        positions.retain(|(flow, upto)| {
            let member = (self.flows.get(flow)).and_then(|flow| flow.members.of(node));
            member.is_some_and(|(_, member)| member.lacks(*upto))
        });
        positions.is_empty()
    }

    fn reported_flows(&self) -> impl Iterator<Item = &FlowOut> {
        let flows = self.flows.values();
        flows.filter(|flow| !flow.id.is_large() && dissemination::keeps(flow.mode))
    }
}

impl Progress {
    fn lacks(&self, upto: u64) -> bool {
        self.held.max(self.acked) < upto
    }
}
