//! What a daemon passes on to the processes that are attached to it.
//!
//! Attached processes stay out of the epidemic, where each of their packets would cross three links.
//! A process gossips to its daemon, daemons and full nodes gossip among themselves, and a daemon hands all news to each of its processes.

use std::slice;

use foca::Member as SwimMember;

use crate::codec::{gossip_for, is_gossip};
use crate::id::SwimId;
use crate::membership::Membership;
use crate::packet::{News, PacketBuilder};
use crate::suspicion::Doubt;
use crate::{Identity, NodeId, Output};

impl Membership {
    /// Sends a node's record to the processes.
    pub(crate) fn pass_record_down(&mut self, id: NodeId) {
        let processes = self.peers.linked_processes().filter(|to| *to != id);
        for to in processes.collect::<Vec<_>>() {
            self.answer(to, &[id]);
        }
    }

    /// Sends this node's record to the processes, if it has changed since the last call.
    pub(crate) fn pass_own_record_down(&mut self) {
        let own = self.registry.own();
        let (id, version) = (own.identity.id, (own.identity.epoch, own.version));
        if self.passed_down.replace(version) != Some(version) {
            self.pass_record_down(id);
        }
    }

    pub(crate) fn pass_doubt_down(&mut self, doubt: &Doubt) {
        for to in self.processes() {
            let mut packet = PacketBuilder::new(self.registry.side(), &[]);
            packet.add(&News::Doubt(doubt.clone()).encode());
            let bytes = packet.finish();
            self.outputs.push_back(Output::Datagram { to, bytes });
        }
    }

    /// Sends the processes a copy of one of SWIM's packets, if it is gossip.
    pub(crate) fn pass_updates_down(&mut self, swim: &[u8]) {
        if self.peers.linked_processes().next().is_none() || !is_gossip(swim) {
            return;
        }
        for to in self.processes().into_iter().map(SwimId) {
            if let Some(copy) = gossip_for(swim, to) {
                self.send_swim(to, &copy);
            }
        }
    }

    /// Tells the processes that a member is down or has left; probes may use up that update before any gossip has carried it.
    pub(crate) fn pass_end_down(&mut self, state: &SwimMember<SwimId>) {
        for to in self.processes() {
            self.send_updates(SwimId(to), slice::from_ref(state));
        }
    }

    fn processes(&self) -> Vec<Identity> {
        let members = self.peers.linked_processes();
        let members = members.filter_map(|id| self.registry.member(id));
        members.map(|member| member.record.identity).collect()
    }
}
