//! The driver's part of [shared flows](crate::messaging::multicast::sharing): it tells the senders what is registered, and keeps the order of a role that leaves a shared flow.

use std::sync::Arc;

use rolecast_membership::RoleName;
use rolecast_protocol::{FlowId, Seq};

use super::Driver;
use crate::messaging::multicast::Outbox;

/// A role's own flow, which waits until the role's last shared message has arrived at all members.
///
/// So the messages keep their order even if this node crashes, and the members have to get them from each other.
pub(super) struct Successor {
    flow: FlowId,
    shared: Arc<Outbox>,
    /// The flow of `shared`, once it has one.
    shared_flow: Option<FlowId>,
    last: Seq,
}

impl Driver {
    /// Begins to share flows, because this node uses more roles than it keeps flows for.
    pub(super) fn begin_sharing(&self) {
        let limits = &self.shared.limits;
        // Replay is for single roles, and members must tolerate a shared outbox beyond the window.
        if limits.replay_bytes == 0 && limits.payload_bytes_max >= OVERRUN_BYTES_MAX {
            self.shared.share_flows();
        }
    }

    /// Tells the senders that the nodes which hold or observe a role or pattern have changed.
    ///
    /// It precedes the update of the roles in use, so that a role that comes into use meanwhile misses neither.
    pub(super) fn update_sharing(&self, registered: &RoleName) {
        let observed = registered.observed();
        let name = observed.as_ref().unwrap_or(registered);
        let is_held = self.engine.is_name_held(name);
        self.shared.sharing().set_registered(name, is_held);
    }

    /// Holds back a flow that has just been opened, if a shared message of its role is on its way.
    pub(super) fn follow_shared(&mut self, flow: FlowId, outbox: &Outbox) {
        if !self.shared.shares_flows() || !outbox.has_default_options() {
            return;
        }
        let earlier = self.shared.sharing().on_its_way(&outbox.role.name);
        if let Some((shared, last)) = earlier {
            self.flows.hold_back(flow);
            self.flows.successors.push(Successor {
                flow,
                shared_flow: shared.flow(),
                shared,
                last,
            });
        }
    }

    /// Lets the flows go on whose earlier messages have arrived; returns whether the engine may have further outputs.
    #[inline]
    pub(super) fn review_successors(&mut self) -> bool {
        if self.flows.successors.is_empty() {
            return false;
        }
        let mut has_changed = false;
        for mut successor in std::mem::take(&mut self.flows.successors) {
            successor.shared_flow = successor.shared_flow.or(successor.shared.flow());
            if let Some(id) = successor.shared_flow {
                // A slow reader of the shared flow must not hold up the role's other receivers.
                has_changed |= self.overrun_window(id, successor.last);
                // A flow is closed only when all its messages were taken.
                if (self.engine.arrived_upto(id)).is_none_or(|upto| upto >= successor.last) {
                    self.flows.writable(successor.flow);
                    has_changed = true;
                    continue;
                }
            }
            self.flows.successors.push(successor);
        }
        has_changed
    }

    /// Tells the senders how far a flow has arrived, if it is shared.
    #[inline]
    pub(super) fn note_arrived(&self, id: FlowId) {
        if let Some(pattern) = self.flows.pattern_of(id)
            && let Some(arrived) = self.engine.arrived_upto(id)
            && let Some(flow) = self.shared.sharing().flow(pattern)
        {
            flow.set_arrived(arrived);
        }
    }
}

/// More than the contents of an outbox count for in a window. A member tolerates one payload beyond its window.
const OVERRUN_BYTES_MAX: usize = 2 << 20;
