//! What a daemon passes on to the processes that are attached to it.
//!
//! Attached processes stay out of the epidemic, where each of their packets would cross three links.
//! A process gossips to its daemon, daemons and full nodes gossip among themselves, and a daemon hands all news to each of its processes.
//! Every piece of news wakes every process of the mesh, so news that come in quick succession are passed on in batches.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use foca::Member as SwimMember;

use crate::budget::Budget;
use crate::id::SwimId;
use crate::membership::Membership;
use crate::wire::frame::ANSWER_BYTES_MAX;
use crate::{Identity, NodeId, Time};

/// A batch costs this for each member, so all daemons together wake 500 processes a second.
const COST_OF_A_MEMBER: Duration = Duration::from_millis(2);
const CREDIT: Duration = Duration::from_secs(6);
/// So many updates fit into a datagram, also with IPv6 addresses.
const UPDATES_IN_A_PACKET: usize = 12;

/// The news that the processes have not been sent yet.
#[derive(Default)]
pub(crate) struct Downstream {
    records: BTreeSet<NodeId>,
    states: BTreeMap<NodeId, SwimMember<SwimId>>,
    budget: Budget,
}

impl Downstream {
    pub(crate) fn is_empty(&self) -> bool {
        self.records.is_empty() && self.states.is_empty()
    }

    pub(crate) fn deadline(&self) -> Option<Time> {
        (!self.is_empty()).then(|| self.budget.allows_at(CREDIT))
    }
}

impl Membership {
    /// Queues a node's record for the processes.
    pub(crate) fn pass_record_down(&mut self, id: NodeId) {
        if self.peers.linked_processes().any(|to| to != id) {
            self.downstream.records.insert(id);
        }
    }

    /// Queues this node's record for the processes, if it has changed since the last call.
    pub(crate) fn pass_own_record_down(&mut self) {
        let own = self.registry.own();
        let id = own.identity.id;
        let version = (own.identity.epoch, own.version);
        if self.passed_down.replace(version) != Some(version) {
            self.pass_record_down(id);
        }
    }

    /// Queues for the processes that a member is suspect, alive again, down or has left.
    pub(crate) fn pass_state_down(&mut self, state: SwimMember<SwimId>) {
        if self.peers.linked_processes().next().is_some() {
            self.downstream.states.insert(state.id().id(), state);
        }
    }

    /// Sends the processes what is queued, if the budget allows it.
    pub(crate) fn flush_downstream(&mut self) {
        if self.downstream.is_empty() {
            return;
        }
        let cost = COST_OF_A_MEMBER * u32::try_from(self.registry.len()).unwrap_or(u32::MAX);
        if !self.downstream.budget.spend(self.now, cost, CREDIT) {
            return;
        }
        let states = Vec::from_iter(std::mem::take(&mut self.downstream.states).into_values());
        let ids = std::mem::take(&mut self.downstream.records);
        // Anti-entropy finds what has no room.
        let frames = self.offer(ids.iter().copied(), &mut { ANSWER_BYTES_MAX });
        for to in self.processes() {
            if ids.iter().any(|id| *id != to.id) {
                self.send_frames(to.id, frames.clone());
            }
            for updates in states.chunks(UPDATES_IN_A_PACKET) {
                self.send_updates(SwimId(to), updates);
            }
        }
    }

    fn processes(&self) -> Vec<Identity> {
        let members = self.peers.linked_processes();
        let members = members.filter_map(|id| self.registry.member(id));
        members.map(|member| member.record.identity).collect()
    }
}
