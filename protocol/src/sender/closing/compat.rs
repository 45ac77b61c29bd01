//! Flows to [old](rolecast_membership::Record::is_old) receivers. Such a receiver cannot forget a flow, so its flows are *pinned*: they are never closed.

use rolecast_membership::{Capability, NodeId};

use super::{Closing, FLOWS_PER_RECEIVER_MAX, KnownFlows};
use crate::api::error::OpenFlowError;
use crate::context::Context;

impl Closing {
    /// Fails if a receiver cannot get another flow however long the sender waits, because of an old receiver.
    pub(super) fn check_pinned(&self, cx: &Context, node: NodeId) -> Result<(), OpenFlowError> {
        let max = FLOWS_PER_RECEIVER_MAX;
        if self.count(node) >= max && cx.group.lacks(node, Capability::ClosedFlows) {
            return Err(OpenFlowError::OldReceiver { node, max });
        }
        if self.count(node) >= 2 * max
            && let (pinned, Some(node)) = self.pinned(cx, node)
            && pinned > max
        {
            return Err(OpenFlowError::OldReceiver { node, max });
        }
        Ok(())
    }

    pub(super) fn old_receivers(&self, cx: &Context) -> Vec<(NodeId, &KnownFlows)> {
        let receivers = self.receivers.iter().map(|(&node, known)| (node, known));
        Vec::from_iter(receivers.filter(|(node, _)| cx.group.lacks(*node, Capability::ClosedFlows)))
    }

    /// How many of a receiver's flows cannot be closed because an old receiver knows them, and the old receiver of the latest one.
    fn pinned(&self, cx: &Context, node: NodeId) -> (usize, Option<NodeId>) {
        let old = self.old_receivers(cx);
        if old.is_empty() {
            return (0, None);
        }
        let flows = self.receivers[&node].open.iter();
        let pins =
            flows.filter_map(|(id, ())| old.iter().find(|(_, old)| old.open.get(id).is_some()));
        pins.fold((0, None), |(count, _), &(by, _)| (count + 1, Some(by)))
    }
}
