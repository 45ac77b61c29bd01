//! The identity of a worker, of which a node has any number for a queue.
//!
//! Releases up to 0.1.3 know only nodes. So a [`WorkerId`] travels as its node, and a message lists the numbers of all its workers in a last field.

use rolecast_membership::NodeId;
use serde::{Deserialize, Serialize};

/// One worker of a queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(from = "NodeId", into = "NodeId")]
pub struct WorkerId {
    /// Its node.
    pub node: NodeId,
    /// Its number there, from 1; or [`WorkerId::ANY`].
    pub number: u16,
}

impl WorkerId {
    /// Stands for every worker of a node, because the worker, the client or the dispatcher knows no numbers.
    pub const ANY: u16 = 0;

    /// Whether this is `other`, or stands for it.
    #[must_use]
    pub fn covers(self, other: WorkerId) -> bool {
        self.node == other.node && (self.number == WorkerId::ANY || self.number == other.number)
    }

    /// The ids that a node's workers can have.
    pub(crate) fn all_of(node: NodeId) -> std::ops::RangeInclusive<WorkerId> {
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

impl From<WorkerId> for NodeId {
    fn from(worker: WorkerId) -> Self {
        worker.node
    }
}

/// The numbers of the workers that a message names, in their order.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerNumbers(Vec<u16>);

/// Whether a message is about to be encoded, or was just decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// The numbers go into the list.
    Out,
    /// They come out of it.
    In,
}

impl WorkerNumbers {
    /// Moves the numbers between these workers and the list.
    pub fn carry<'a>(
        &mut self,
        direction: Direction,
        workers: impl Iterator<Item = &'a mut WorkerId>,
    ) {
        match direction {
            Direction::Out => self.0 = workers.map(|worker| worker.number).collect(),
            Direction::In => {
                for (worker, number) in workers.zip(std::mem::take(&mut self.0)) {
                    worker.number = number;
                }
            }
        }
    }
}
