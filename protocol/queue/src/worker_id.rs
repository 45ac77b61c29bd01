//! The identity of a worker, of which a node has any number for a queue.

use rolecast_membership::NodeId;
use serde::{Deserialize, Serialize};

/// One worker of a queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct WorkerId {
    /// Its node.
    pub node: NodeId,
    /// Its number there, from 1; or [`WorkerId::ANY`].
    pub number: u16,
}

impl WorkerId {
    /// Stands for every worker of a node, where only the node is known: in its roles, in a lease, and in its list of keyed jobs.
    pub const ANY: u16 = 0;

    /// Whether this is `other`, or stands for it.
    #[must_use]
    pub fn covers(self, other: WorkerId) -> bool {
        self.node == other.node && (self.number == WorkerId::ANY || self.number == other.number)
    }

    /// The ids that a node's workers can have.
    #[must_use]
    pub fn all_of(node: NodeId) -> std::ops::RangeInclusive<WorkerId> {
        let number = u16::MAX;
        WorkerId::from(node)..=WorkerId { node, number }
    }
}

impl From<NodeId> for WorkerId {
    fn from(node: NodeId) -> Self {
        let number = WorkerId::ANY;
        WorkerId { node, number }
    }
}
