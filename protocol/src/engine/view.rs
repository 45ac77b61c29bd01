//! Read-only queries about the mesh and this node's own flows.

use rolecast_membership::{Epoch, Identity, Member, NodeId, Record, RoleName};

use crate::api::{FlowId, LinkId, Seq};
use crate::engine::Engine;
use crate::sender::FlowOut;
use crate::sender::progress::Holder;

/// What is known of one incarnation of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Incarnation {
    /// The incarnation is a member, or has a link to this node.
    Alive,
    /// The incarnation left, was declared down, or was replaced by a later one.
    Over,
    /// There is no sign of the incarnation: it may still join, or may have ended unnoticed.
    Unheard,
}

impl Engine {
    /// The version of a flow's destination set; it rises whenever [`Engine::destinations`] names other nodes.
    #[must_use]
    pub fn destination_version(&self, flow: FlowId) -> u32 {
        self.sender.flows.get(&flow).map_or(0, FlowOut::version)
    }

    /// The current destination set of a flow, lagging members included, sorted by node id.
    #[must_use]
    pub fn destinations(&self, flow: FlowId) -> Vec<NodeId> {
        let meant = self.sender.flows.get(&flow).map(FlowOut::meant);
        let meant = meant.into_iter().flatten();
        meant.map(|(node, _)| node).collect()
    }

    /// The last message of a flow that each destination acknowledged. Nodes that gave the role up a moment ago are included.
    #[must_use]
    pub fn acknowledged(&self, flow: FlowId) -> Vec<(NodeId, Seq)> {
        let acknowledged = self.sender.flows.get(&flow).map(FlowOut::acknowledged);
        let acknowledged = acknowledged.into_iter().flatten();
        acknowledged.map(|(node, upto)| (node, Seq(upto))).collect()
    }

    /// This node's identity in its current incarnation.
    #[must_use]
    pub fn identity(&self) -> Identity {
        self.me
    }

    /// The live members as this node sees them; this node itself comes first.
    #[must_use]
    pub fn members(&self) -> Vec<Member> {
        let own = Member {
            record: self.record().clone(),
            liveness: rolecast_membership::Liveness::Alive,
        };
        std::iter::once(own).chain(self.others().cloned()).collect()
    }

    /// This node's own record.
    #[must_use]
    pub fn record(&self) -> &Record {
        self.group.membership.record()
    }

    /// The live members other than this node, as it sees them, sorted by id.
    pub fn others(&self) -> impl Iterator<Item = &Member> {
        self.group.membership.members()
    }

    /// The live member with this id, as this node sees it; `None` for this node itself.
    #[must_use]
    pub fn other(&self, node: NodeId) -> Option<&Member> {
        self.group.membership.member(node)
    }

    /// The live holders of a role as this node sees them, itself included, sorted.
    #[must_use]
    pub fn holders(&self, role: &RoleName) -> Vec<NodeId> {
        let holders = self.holders_of(role).into_iter();
        holders.map(|holder| holder.node).collect()
    }

    /// As [`Engine::holders`], with the incarnation and the registration in which each node holds the role.
    #[must_use]
    pub fn registrations(&self, role: &RoleName) -> Vec<Holder> {
        self.holders_of(role)
    }

    /// The state of one incarnation of a node, as far as this node knows.
    #[must_use]
    pub fn incarnation(&self, node: NodeId, epoch: Epoch) -> Incarnation {
        let present = match node == self.me.id {
            true => Some(self.me.epoch),
            false => self.other(node).map(|member| member.record.identity.epoch),
        };
        if present == Some(epoch) {
            return Incarnation::Alive;
        }
        if present > Some(epoch) || self.links.is_over(node, epoch) {
            return Incarnation::Over;
        }
        let link = self.links.get(node).and_then(|peer| peer.link.as_ref());
        match link.is_some_and(|link| link.hello == Some(epoch)) {
            true => Incarnation::Alive,
            false => Incarnation::Unheard,
        }
    }

    /// The incarnation of `node` that gave the answer which the engine reported last.
    #[must_use]
    pub fn epoch_of(&self, node: NodeId) -> Option<Epoch> {
        if node == self.me.id {
            return Some(self.me.epoch);
        }
        let session = self.links.get(node).and_then(|peer| peer.session.as_ref());
        let present = session.map(|session| session.peer_epoch);
        // The incarnation may have ended just as its answer arrived.
        present.or_else(|| self.links.dead_epoch(node))
    }

    /// The link to this peer, if there is one.
    #[must_use]
    pub fn link_of(&self, peer: NodeId) -> Option<LinkId> {
        self.links.get(peer)?.direct()
    }

    /// How many multicasts this node has forwarded, each counted once for every member to which it was sent.
    #[must_use]
    pub fn relayed(&self) -> u64 {
        self.repair.relayed
    }
}
