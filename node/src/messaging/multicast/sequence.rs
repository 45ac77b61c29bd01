//! [`Sequence`]: the multicasts of one flow, as their receipts know them.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use rolecast_protocol::{FlowId, Seq, SlowMembers};

use super::settlement::Settlement;
use crate::error::ClosedReason;
use crate::messaging::role::Role;
use crate::node::driver::command::Command;
use crate::node::shared::Shared;

/// The multicasts that are numbered together. Receipts keep it after its flow has ended.
pub(crate) struct Sequence {
    pub(crate) role: Arc<Role>,
    pub(crate) k_safe: u8,
    pub(crate) policy: SlowMembers,
    pub(crate) settlement: Settlement,
    /// Set when the driver opens the flow.
    pub(crate) flow: OnceLock<FlowId>,
    /// The last message whose receipt the program has awaited.
    awaited: AtomicU64,
    closed: OnceLock<ClosedReason>,
    pub(super) node: Weak<Shared>,
}

impl Sequence {
    pub(crate) fn new(
        role: Arc<Role>,
        k_safe: u8,
        policy: SlowMembers,
        node: Weak<Shared>,
    ) -> Self {
        Sequence {
            role,
            k_safe,
            policy,
            settlement: Settlement::default(),
            flow: OnceLock::new(),
            awaited: AtomicU64::new(0),
            closed: OnceLock::new(),
            node,
        }
    }

    /// Asks the driver to track each holder's acknowledgements, as long as there are followers.
    pub(crate) fn follow_acknowledgements(self: &Arc<Self>) {
        if let Some(node) = self.node.upgrade() {
            let sequence = Arc::clone(self);
            // On a closed node, the settlement reports that no more acknowledgements come.
            let _ = node.submit(Command::FollowAcknowledgements { sequence });
        }
    }

    /// Has the driver ask the holders not to delay the acknowledgement of this message.
    pub(crate) fn request_acks(self: &Arc<Self>, seq: Seq) {
        if !self.settlement.is_settled(seq)
            && self.awaited.fetch_max(seq.0, Ordering::AcqRel) < seq.0
            && let Some(node) = self.node.upgrade()
        {
            let sequence = Arc::clone(self);
            // On a closed node, the settlement reports that no more acknowledgements come.
            let _ = node.submit(Command::RequestAcks { sequence });
        }
    }

    pub(crate) fn awaited(&self) -> Seq {
        Seq(self.awaited.load(Ordering::Acquire))
    }

    /// Fails the receipts that wait for acknowledgements.
    pub(crate) fn close(&self, reason: ClosedReason) {
        self.closed.get_or_init(|| reason);
        self.settlement.close();
    }

    /// Why the node is closed, once it is.
    pub(crate) fn closed_reason(&self) -> ClosedReason {
        self.closed.get().copied().unwrap_or(ClosedReason::Shutdown)
    }
}
