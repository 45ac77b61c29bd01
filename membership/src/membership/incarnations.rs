//! The incarnations that are known to have existed.
//!
//! A peer that forwards a third node's message claims that this node exists or has existed.
//! This node can confirm that for members, for incarnations that are declared down, for peers that it had a link to, and for incarnations that a peer vouched for on request.
//! Gossip announces every node that is alive and every death; but a node that was cut off for a moment may have missed a whole incarnation, and so it asks its peers.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::id::NodeEpoch;
use crate::membership::Membership;
use crate::wire::frame::{Frame, PULL_MAX};
use crate::{Epoch, NodeId, Output, Time};

/// The most nodes for which an incarnation is remembered.
const NODES_MAX: usize = 16_384;
/// The most incarnations with a pending request.
const ASKED_MAX: usize = 16_384;

/// Known incarnations beside those of members and tombstones.
#[derive(Debug, Default)]
pub(crate) struct KnownIncarnations {
    /// The latest incarnation of each node.
    latest: BTreeMap<NodeId, Epoch>,
    /// The nodes in the order in which they were first heard of.
    order: VecDeque<NodeId>,
    /// The incarnations that peers were asked about.
    asked: BTreeSet<NodeEpoch>,
    /// How often an incarnation was learned, here or in another part of the membership.
    pub(crate) learned: u64,
}

impl KnownIncarnations {
    /// Records that this incarnation has existed.
    pub(crate) fn note(&mut self, NodeEpoch { id, epoch }: NodeEpoch) {
        self.learned += 1;
        if let Some(known) = self.latest.get_mut(&id) {
            *known = epoch.max(*known);
            return;
        }
        if self.order.len() == NODES_MAX
            && let Some(oldest) = self.order.pop_front()
        {
            self.latest.remove(&oldest);
        }
        self.order.push_back(id);
        self.latest.insert(id, epoch);
    }

    /// The latest recorded incarnation of a node.
    pub(crate) fn latest(&self, id: NodeId) -> Option<Epoch> {
        self.latest.get(&id).copied()
    }

    /// Records a pending request about this incarnation.
    pub(crate) fn ask(&mut self, incarnation: NodeEpoch) {
        self.asked.insert(incarnation);
        while self.asked.len() > ASKED_MAX {
            self.asked.pop_first();
        }
    }

    /// Cancels the pending request about this incarnation.
    pub(crate) fn cancel_request(&mut self, incarnation: NodeEpoch) {
        self.asked.remove(&incarnation);
    }

    /// A peer vouches for this incarnation, which counts only if a request is pending.
    pub(crate) fn on_known(&mut self, incarnation: NodeEpoch) {
        if self.asked.remove(&incarnation) {
            self.note(incarnation);
        }
    }
}

impl Membership {
    /// Whether this incarnation of a node, or a later one, is known to have existed: from a link to it, from the mesh, or from a peer's answer to [`Membership::ask_about`].
    #[must_use]
    pub fn knows_incarnation(&self, id: NodeId, epoch: Epoch) -> bool {
        let own = self.swim.identity();
        let known = [
            (own.id() == id).then(|| own.epoch()),
            self.live_epoch(id),
            self.tombs.epoch(id),
            self.peers.epoch(id),
            self.incarnations.latest(id),
        ];
        known.into_iter().max().flatten() >= Some(epoch)
    }

    /// Records that this incarnation of a node has sent something.
    pub fn note_incarnation(&mut self, id: NodeId, epoch: Epoch) {
        if !self.knows_incarnation(id, epoch) {
            self.incarnations.note(NodeEpoch { id, epoch });
        }
    }

    /// How often something was learned that may change an answer of [`Membership::knows_incarnation`] from no to yes.
    #[must_use]
    pub fn incarnations_learned(&self) -> u64 {
        self.incarnations.learned
    }

    /// Asks a peer whether these incarnations have existed; the answer counts once for each, until [`Membership::stop_asking`].
    pub fn ask_about(&mut self, now: Time, to: NodeId, incarnations: &[(NodeId, Epoch)]) {
        if !self.begin(now) {
            return;
        }
        let incarnations: Vec<NodeEpoch> = incarnations
            .iter()
            .map(|&(id, epoch)| NodeEpoch { id, epoch })
            .collect();
        for &incarnation in &incarnations {
            self.incarnations.ask(incarnation);
        }
        for incarnations in incarnations.chunks(PULL_MAX) {
            let bytes = Frame::Ask(incarnations.to_vec()).encode();
            self.outputs.push_back(Output::Frame { to, bytes });
        }
    }

    /// Ignores further answers about this incarnation.
    pub fn stop_asking(&mut self, id: NodeId, epoch: Epoch) {
        self.incarnations.cancel_request(NodeEpoch { id, epoch });
    }

    pub(crate) fn on_asked_about(&mut self, from: NodeId, incarnations: &[NodeEpoch]) {
        let known = incarnations.iter().take(PULL_MAX);
        let known =
            known.filter(|incarnation| self.knows_incarnation(incarnation.id, incarnation.epoch));
        let known: Vec<NodeEpoch> = known.copied().collect();
        if !known.is_empty() {
            self.send_frames(from, vec![Frame::Known(known).encode()]);
        }
    }

    pub(crate) fn note_linked(&mut self, id: NodeId, epoch: Option<Epoch>) {
        if let Some(epoch) = epoch {
            self.note_incarnation(id, epoch);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn incarnation(number: u32, epoch: u64) -> NodeEpoch {
        let mut id = [0; 32];
        // The order of the ids is not the order in which they come.
        id[..4].copy_from_slice(&(!number).to_be_bytes());
        NodeEpoch {
            id: NodeId::from_bytes(id),
            epoch: Epoch(epoch),
        }
    }

    #[test]
    fn only_what_was_asked_is_believed_and_only_once() {
        let mut incarnations = KnownIncarnations::default();
        incarnations.on_known(incarnation(1, 1));
        assert_eq!(
            (
                incarnations.latest(incarnation(1, 1).id),
                incarnations.learned
            ),
            (None, 0)
        );
        incarnations.ask(incarnation(1, 3));
        incarnations.on_known(incarnation(1, 4));
        assert_eq!(incarnations.latest(incarnation(1, 1).id), None);
        incarnations.on_known(incarnation(1, 3));
        incarnations.on_known(incarnation(1, 3));
        assert_eq!(incarnations.latest(incarnation(1, 1).id), Some(Epoch(3)));
        assert_eq!(incarnations.learned, 1);
        incarnations.ask(incarnation(2, 1));
        incarnations.cancel_request(incarnation(2, 1));
        incarnations.on_known(incarnation(2, 1));
        assert_eq!(incarnations.latest(incarnation(2, 1).id), None);
    }

    #[test]
    fn the_node_that_was_heard_of_first_makes_room() {
        let mut incarnations = KnownIncarnations::default();
        let last = NODES_MAX as u32;
        for number in 0..=last {
            incarnations.note(incarnation(number, 2));
        }
        // An incarnation before the known one changes nothing.
        incarnations.note(incarnation(last, 1));
        let latest = |number| incarnations.latest(incarnation(number, 0).id);
        assert_eq!([latest(0), latest(1)], [None, Some(Epoch(2))]);
        assert_eq!(latest(last), Some(Epoch(2)));
        for number in 0..=ASKED_MAX as u32 {
            incarnations.ask(incarnation(number, 1));
        }
        assert_eq!(incarnations.asked.len(), ASKED_MAX);
    }
}
