//! Repair: a member retains a flow's batches until every member of the destination set has them.
//!
//! Every member periodically reports its progress in a flow (its *digest*), and a member that misses messages pulls them from one that has them.
//! This is anti-entropy with cumulative digests, as in Demers et al., "Epidemic Algorithms for Replicated Database Maintenance" (1987, section 1.3), with the destination set in place of all replicas.
//!
//! Repair works on state that is kept in each flow: `flow::retained`, `flow::progress` and `flow::timer`.

pub(crate) mod digest;
pub(crate) mod fetch;
pub(crate) mod forward;
pub(crate) mod missing;
pub(crate) mod origin;
mod successors;

use crate::context::Context;
use crate::receiver::Receiver;
use crate::repair::digest::DueDigests;
use crate::sender::Sender;
use crate::wire::FlowKey;

/// The repair state that is shared by all flows.
#[derive(Debug, Default)]
pub(crate) struct Repair {
    pub(crate) digests: DueDigests,
}

/// Whether a flow is known to be closed, be it this node's or another's.
pub(crate) fn is_closed(cx: &Context, sender: &Sender, receiver: &Receiver, key: FlowKey) -> bool {
    if key.origin() == cx.origin() {
        sender.has_closed(key.flow)
    } else {
        receiver.is_closed(key)
    }
}
