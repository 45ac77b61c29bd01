//! Finding a seed again when it has restarted.
//!
//! The first node of a mesh has no seeds, so after a restart it is alone until another node dials it.
//! The oldest members are therefore *lookouts*: they ping a seed that is quiet, and knock at its address for as long as it does not answer.
//! The number of lookouts does not grow with the mesh, and the oldest members are the likeliest to have joined through the first node.

use std::net::SocketAddr;
use std::time::Duration;

use foca::Message;

use crate::id::SwimId;
use crate::membership::Membership;
use crate::{NodeId, Output, Record, Time};

/// How many members are lookouts. One of them is usually the first node itself.
const LOOKOUTS: usize = 4;
/// The most seeds that a lookout follows.
const FOLLOWED_MAX: usize = 4;
/// The time between two knocks, and the shortest quiet before a ping.
const PERIOD: Duration = Duration::from_secs(1);

/// The seeds at which this node has met a peer.
#[derive(Default)]
pub(crate) struct Lookout {
    seeds: Vec<FollowedSeed>,
    is_on_duty: bool,
    /// Whether the members have changed since `is_on_duty` was determined.
    is_stale: bool,
}

struct FollowedSeed {
    addr: SocketAddr,
    /// The last node that has answered at this address.
    node: NodeId,
    /// When the seed is checked; `None` until it is heard or the members change.
    due: Option<Time>,
    has_unanswered_ping: bool,
}

impl Lookout {
    pub(crate) fn deadline(&self) -> Option<Time> {
        let due = self.seeds.iter().filter_map(|seed| seed.due);
        due.min().filter(|_| self.is_on_duty)
    }

    pub(crate) fn on_members_changed(&mut self) {
        self.is_stale = true;
    }

    pub(crate) fn retain(&mut self, is_seed: impl Fn(SocketAddr) -> bool) {
        self.seeds.retain(|seed| is_seed(seed.addr));
    }
}

impl Membership {
    /// Records which node has answered at an address, which need not be the address that the node advertises.
    pub fn note_node_at(&mut self, addr: SocketAddr, node: NodeId) {
        let followed = &mut self.lookout.seeds;
        if let Some(seed) = followed.iter_mut().find(|seed| seed.addr == addr) {
            seed.node = node;
        } else if followed.len() < FOLLOWED_MAX && self.seeds.contains(addr) {
            followed.push(FollowedSeed {
                addr,
                node,
                due: None,
                has_unanswered_ping: false,
            });
        }
    }

    pub(crate) fn on_heard_as_lookout(&mut self, from: NodeId) {
        for seed in &mut self.lookout.seeds {
            if seed.node == from {
                let due = self.now + PERIOD.max(self.tempo.probe_period);
                seed.due = (!self.seeds.are_shared()).then_some(due);
                seed.has_unanswered_ping = false;
            }
        }
    }

    /// Determines whether this node is a lookout, if the members have changed.
    pub(crate) fn review_lookout(&mut self) {
        if self.lookout.seeds.is_empty() || !std::mem::take(&mut self.lookout.is_stale) {
            return;
        }
        let own = self.registry.own();
        let rank = |record: &Record| (record.identity.epoch, record.identity.id);
        let records = self.registry.members().map(|member| &member.record);
        let older = records.filter(|record| is_full_node(record) && rank(record) < rank(own));
        self.lookout.is_on_duty = is_full_node(own) && older.take(LOOKOUTS).count() < LOOKOUTS;
        for seed in &mut self.lookout.seeds {
            seed.due.get_or_insert(self.now + PERIOD);
        }
    }

    /// Pings the seeds that have been quiet, and knocks at those that do not answer.
    pub(crate) fn look_out(&mut self) {
        if !self.lookout.is_on_duty {
            return;
        }
        let mut followed = std::mem::take(&mut self.lookout.seeds);
        for seed in &mut followed {
            if seed.due.is_some_and(|due| due <= self.now) {
                seed.due = self.check_seed(seed).map(|pause| self.now + pause);
            }
        }
        self.lookout.seeds = followed;
    }

    /// Whether a seed would probably rejoin through its own seeds, its daemon or its attached processes.
    fn finds_way_back(&self, seed: &Record) -> bool {
        let mut daemons = self
            .registry
            .members()
            .filter_map(|member| member.record.daemon());
        self.seeds.are_shared()
            || !is_full_node(seed)
            || daemons.any(|daemon| daemon == seed.identity.id)
    }

    /// Returns the time until the next check, if one is needed.
    fn check_seed(&mut self, seed: &mut FollowedSeed) -> Option<Duration> {
        if let Some(member) = self.registry.member(seed.node) {
            let is_linked = self.peers.is_connected(seed.node);
            // A ping would reopen an idle-closed link.
            let is_left_to_probes = !is_linked || self.finds_way_back(&member.record);
            if is_left_to_probes && self.peers.may_answer(seed.node) && !self.is_suspect(seed.node)
            {
                return None;
            }
            if is_linked {
                // This ping belongs to no probe, so it makes no node suspect.
                self.swim
                    .send(SwimId(member.record.identity), Message::Ping(0));
                if !std::mem::replace(&mut seed.has_unanswered_ping, true) {
                    return Some(self.tempo.probe_rtt);
                }
            }
        }
        self.outputs.push_back(Output::Knock { addr: seed.addr });
        Some(PERIOD)
    }
}

fn is_full_node(record: &Record) -> bool {
    record.attached.is_none() && !record.may().is_guest()
}
