//! Read-only queries about the mesh, this node's own flows, and the engine's memory.

use rolecast_membership::{Epoch, Identity, Member, NodeId, Record, RoleName, Time};

#[cfg(doc)]
use crate::api::config::Limits;
use crate::api::{FlowId, InboxId, LinkId, Origin, Reach, Seq};
use crate::engine::Engine;
use crate::group::Holder;
use crate::link::connection::Path;
use crate::link::session::Session;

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

/// A snapshot of what the engine keeps in memory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// Bytes in the fullest stream of any session.
    /// Bounded by [`Limits::session_bytes_max`], above which forwarded batches are dropped, plus what this node's own flows may have in flight.
    pub session_bytes_max: usize,
    /// Bytes kept for all peers.
    pub session_bytes: usize,
    /// The most bytes of any flow that arrived out of order; bounded by [`Limits::flow_window_bytes`] and one batch.
    pub early_bytes_max: usize,
    /// The most bytes of any flow that are retained for other members; bounded by twice [`Limits::flow_window_bytes`] and two batches.
    pub retained_bytes_max: usize,
    /// As `retained_bytes_max`, for flows whose origin is alive. It falls to 0 when no member misses a message.
    /// A dead origin's messages may be retained until [`Limits::forget_after`].
    pub retained_of_living_bytes_max: usize,
    /// The most bytes of any flow that were delivered and that the application has not taken.
    /// Senders that respect the window keep this within [`Limits::flow_window_bytes`] and one batch. At four times that, the engine accepts no more.
    pub untaken_bytes_max: usize,
    /// The most bytes of any flow that are kept for lagging members; bounded by [`Limits::session_bytes_max`], or one message.
    pub kept_bytes_max: usize,
    /// The most bytes of any flow that are kept for replay to later holders; bounded by [`Limits::replay_bytes`].
    pub history_bytes_max: usize,
    /// Calls outstanding; bounded by [`Limits::calls_max`].
    pub calls: usize,
    /// Requests delivered and not answered; bounded by what the application holds.
    pub questions: usize,
    /// Flows received; bounded by 65,536, and beyond that by a quarter of them for each origin that announces its flows itself.
    pub flows: usize,
    /// The most bytes from any peer that are quarantined because no member has confirmed their origin's incarnation; bounded by a quarter of [`Limits::session_bytes_max`].
    pub quarantined_bytes_max: usize,
    /// The most bytes of calls that wait in any inbox; bounded by [`Limits::inbox_bytes_max`].
    pub inbox_bytes_max: usize,
}

impl Engine {
    /// The version of a flow's destination set; it rises whenever [`Engine::destinations`] names other nodes.
    #[must_use]
    pub fn destination_version(&self, flow: FlowId) -> u32 {
        self.sender
            .flows
            .get(&flow)
            .map_or(0, |flow| flow.version())
    }

    /// The current destination set of a flow, lagging members included, sorted by node id.
    #[must_use]
    pub fn destinations(&self, flow: FlowId) -> Vec<NodeId> {
        let members = self.sender.flows.get(&flow).map(|flow| flow.addressees());
        let members = members.into_iter().flatten();
        members.map(|(node, _)| node).collect()
    }

    /// The last message of a flow that each destination acknowledged. Nodes that gave the role up a moment ago are included.
    #[must_use]
    pub fn acknowledged(&self, flow: FlowId) -> Vec<(NodeId, Seq)> {
        let acknowledged = self.sender.flows.get(&flow).map(|flow| flow.acknowledged());
        let acknowledged = acknowledged.into_iter().flatten();
        acknowledged.map(|(node, upto)| (node, Seq(upto))).collect()
    }

    /// This node's identity in its current incarnation.
    #[must_use]
    pub fn identity(&self) -> Identity {
        self.cx.me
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
        self.cx.group.membership.record()
    }

    /// The live members other than this node, as it sees them, sorted by id.
    pub fn others(&self) -> impl Iterator<Item = &Member> {
        self.cx.group.membership.members()
    }

    /// The live member with this id, as this node sees it; `None` for this node itself.
    #[must_use]
    pub fn other(&self, node: NodeId) -> Option<&Member> {
        self.cx.group.membership.member(node)
    }

    /// The live holders and pattern subscribers of a role as this node sees them, itself included, sorted.
    #[must_use]
    pub fn holders(&self, role: &RoleName) -> Vec<NodeId> {
        let holders = self.cx.group.receivers_of(role).into_iter();
        holders.map(|holder| holder.node).collect()
    }

    /// Whether another node holds a role, is ready for its calls, and seems to be alive.
    #[must_use]
    pub fn has_substitute(&self, role: &RoleName) -> bool {
        self.other_ready_holders(role)
            .any(|node| !self.cx.group.membership.is_suspect(node))
    }

    /// Whether another node holds a role and is ready for its calls, even if that node is suspect.
    #[must_use]
    pub fn has_other_ready_holder(&self, role: &RoleName) -> bool {
        self.other_ready_holders(role).next().is_some()
    }

    fn other_ready_holders(&self, role: &RoleName) -> impl Iterator<Item = NodeId> {
        let cx = &self.cx;
        let ready = cx.group.callable(role).into_iter().filter(|holder| {
            holder.node != cx.me.id
                && cx.group.is_ready(holder.node, role)
                && !cx.links.is_stopping(holder.node, holder.epoch)
        });
        ready.map(|holder| holder.node)
    }

    /// The inbox that gets the calls to a role, if this node holds it.
    #[must_use]
    pub fn inbox_for_calls(&self, role: &RoleName) -> Option<InboxId> {
        Some(self.cx.group.own_role(role)?.calls)
    }

    /// How many members hold a role that is neither a pattern nor narrowed, without subscribers. It takes constant time.
    #[must_use]
    pub fn holder_count(&self, role: &RoleName) -> usize {
        self.cx.group.holder_count(role)
    }

    /// Whether any node holds this very role or pattern; `None` if none observes it either.
    #[must_use]
    pub fn is_name_held(&self, name: &RoleName) -> Option<bool> {
        self.cx.group.is_name_held(name)
    }

    /// The message up to which all members have a flow, whether or not their programs have taken it; `None` if the flow has ended.
    #[must_use]
    pub fn arrived_upto(&self, flow: FlowId) -> Option<Seq> {
        Some(Seq(self.sender.flows.get(&flow)?.stability()))
    }

    /// As [`Engine::holders`], with the incarnation and the registration in which each node holds the role.
    #[must_use]
    pub fn registrations(&self, role: &RoleName) -> Vec<Holder> {
        self.cx.group.receivers_of(role)
    }

    /// As [`Engine::holders`], without the nodes that only watch or subscribe to a pattern, and so take no requests.
    #[must_use]
    pub fn callable(&self, role: &RoleName) -> Vec<NodeId> {
        let holders = self.cx.group.callable(role).into_iter();
        holders.map(|holder| holder.node).collect()
    }

    /// The state of one incarnation of a node, as far as this node knows.
    #[must_use]
    pub fn incarnation(&self, node: NodeId, epoch: Epoch) -> Incarnation {
        let present = if node == self.cx.me.id {
            Some(self.cx.me.epoch)
        } else {
            self.other(node).map(|member| member.record.identity.epoch)
        };
        if present == Some(epoch) {
            return Incarnation::Alive;
        }
        if present > Some(epoch) || self.cx.links.is_over(node, epoch) {
            return Incarnation::Over;
        }
        let link = self.cx.links.get(node).and_then(|peer| peer.link.as_ref());
        if link.is_some_and(|link| link.hello == Some(epoch)) {
            Incarnation::Alive
        } else {
            Incarnation::Unheard
        }
    }

    /// The incarnation of `node` that gave the answer which the engine reported last.
    #[must_use]
    pub fn epoch_of(&self, node: NodeId) -> Option<Epoch> {
        if node == self.cx.me.id {
            return Some(self.cx.me.epoch);
        }
        let session = self
            .cx
            .links
            .get(node)
            .and_then(|peer| peer.session.as_ref());
        let present = session.map(|session| session.peer_epoch);
        // The incarnation may have ended just as its answer arrived.
        present.or_else(|| self.cx.links.dead_epoch(node))
    }

    /// Whether a backlog of data is on its way to a peer that responds.
    #[must_use]
    pub fn has_data_in_transit(&self) -> bool {
        self.cx.has_data_in_transit()
    }

    /// The link to this peer, if there is one.
    #[must_use]
    pub fn link_of(&self, peer: NodeId) -> Option<LinkId> {
        self.cx.links.get(peer)?.direct()
    }

    /// How many multicasts this node has forwarded, each counted once for every member to which it was sent.
    #[must_use]
    pub fn relayed(&self) -> u64 {
        self.cx.links.forwarded
    }

    /// The roles that match a pattern and have holders, each with the pattern's scope.
    #[must_use]
    pub fn matching(&self, pattern: &RoleName) -> Vec<RoleName> {
        self.cx.group.roles_matching(pattern)
    }

    /// How this node reaches a peer at this moment.
    #[must_use]
    pub fn reach(&self, peer: NodeId) -> Reach {
        let entry = self.cx.links.get(peer);
        let Some((entry, link)) = entry.and_then(|entry| Some((entry, entry.link.as_ref()?)))
        else {
            return Reach::Unreachable;
        };
        let daemon = || self.record().daemon().or(self.other(peer)?.record.daemon());
        let daemon = entry.is_indirect().then(daemon).flatten();
        let is_open = link.hello.is_some() || daemon.is_some() && entry.awaits_reopening();
        match &link.path {
            Path::Direct(id) => Reach::Direct(*id),
            Path::Over(_) if !is_open => Reach::Unreachable,
            Path::Over(route) if Some(route.relay()) == daemon => Reach::Daemon(route.relay()),
            Path::Over(route) => Reach::Over(route.relay()),
            Path::IdleClosed(_) => daemon.map_or(Reach::IdleClosed, Reach::Daemon),
        }
    }

    /// Whether this node holds a role, or subscribes to a pattern that matches it.
    #[must_use]
    pub fn is_holder(&self, role: &RoleName) -> bool {
        self.cx.group.outlet(role).is_some()
    }

    /// Whether this node has fetched the records of the members that there were when it joined.
    #[must_use]
    pub fn has_fetched_members(&self) -> bool {
        self.cx.group.membership.has_fetched_members()
    }

    /// When this node last made progress in fetching the members' records, or else when it started.
    #[must_use]
    pub fn join_advanced_at(&self) -> Time {
        self.cx.group.membership.join_advanced_at()
    }

    /// The flows that this node sends, without those of large payloads.
    pub fn flows_sent(&self) -> impl Iterator<Item = FlowId> {
        self.sender.flows.ordinary().map(|(id, _)| id)
    }

    /// The flows of which this node keeps anything, in any of its tables, without those of large payloads.
    pub fn flows_known(&self) -> impl Iterator<Item = (Origin, FlowId)> {
        let sessions = self.cx.links.sessions().flat_map(Session::announced_flows);
        let keys = self
            .receiver
            .flows
            .values()
            .map(|flow| flow.key)
            .chain(sessions);
        let keys = keys.filter(|key| !key.flow.is_large());
        keys.map(|key| (key.origin(), key.flow))
    }

    /// Every role and pattern in this node's tables, with each node that has registered it.
    pub fn all_registrations(&self) -> impl Iterator<Item = (&RoleName, Holder)> {
        self.cx.group.all_registrations()
    }

    /// The current memory usage.
    #[must_use]
    pub fn usage(&self) -> Usage {
        let mut usage = Usage {
            calls: self.calls.len(),
            questions: self.calls.pending.len(),
            flows: self.receiver.flows.len(),
            quarantined_bytes_max: self.receiver.admission.quarantined.bytes_max(),
            ..Usage::default()
        };
        for session in self.cx.links.sessions() {
            let bytes = session.bytes();
            usage.session_bytes += bytes;
            usage.session_bytes_max = usage.session_bytes_max.max(session.bytes_max());
        }
        for flow in self.receiver.flows.values() {
            usage.early_bytes_max = usage.early_bytes_max.max(flow.early_bytes());
            usage.retained_bytes_max = usage.retained_bytes_max.max(flow.retained.bytes());
            if flow.dead_since.is_none() {
                let most = &mut usage.retained_of_living_bytes_max;
                *most = flow.retained.bytes().max(*most);
            }
            // The announcement of a dead sender's large payload may never arrive. Its chunks are then dropped with the flow, and do not count here.
            let unheard = flow.large.as_ref().is_some_and(|large| !large.announced);
            if flow.dead_since.is_none() || !unheard {
                usage.untaken_bytes_max = usage.untaken_bytes_max.max(flow.untaken_bytes());
            }
        }
        for flow in self.sender.flows.values() {
            usage.kept_bytes_max = usage.kept_bytes_max.max(flow.kept_bytes());
            usage.history_bytes_max = usage.history_bytes_max.max(flow.history_bytes());
        }
        for inbox in self.cx.group.inboxes.values() {
            usage.inbox_bytes_max = usage.inbox_bytes_max.max(inbox.call_bytes);
        }
        usage
    }
}
