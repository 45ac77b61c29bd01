//! Members that have only just joined, and may come from the other side of a partition.
//!
//! A node that starts on the smaller side declares the larger one down, but that side has never heard of it.
//! When they meet, its refusal would make healthy nodes rejoin. So a node that its other members still answer weighs the sides, and refuses in turn.

use std::collections::BTreeMap;
use std::time::Duration;

use foca::Message;

use crate::id::SwimId;
use crate::membership::Membership;
use crate::wire::codec::packet;
use crate::wire::packet::{Side, Weight};
use crate::{NodeId, Time};

/// For so many probe periods a member is new. A guess: by then it has exchanged a packet with some node of this side.
const NEW_PERIODS: u32 = 30;
/// An answer shows for so many probe periods that this node is not down. A daemon's heartbeats are two apart.
const VOUCHED_PERIODS: u32 = 3;

#[derive(Default)]
pub(crate) struct Newcomers {
    /// Until when each one is new.
    until: BTreeMap<NodeId, Time>,
    /// When the entries whose time is over are next removed.
    pruned_at: Time,
    /// Until when the last answer of a member that is not new counts.
    vouched_until: Time,
    /// Until when each one that was just refused gets no further refusal.
    refused_until: BTreeMap<NodeId, Time>,
}

impl Newcomers {
    fn has(&self, now: Time, id: NodeId) -> bool {
        self.until.get(&id).is_some_and(|until| now < *until)
    }

    /// A newcomer that has lost nothing yields without rejoining, and would take a second refusal for a verdict.
    fn may_refuse(&mut self, now: Time, id: NodeId, pause: Duration) -> bool {
        self.refused_until.retain(|_, until| now < *until);
        let may = !self.refused_until.contains_key(&id);
        self.refused_until.entry(id).or_insert(now + pause);
        may
    }

    fn prune(&mut self, now: Time, period: Duration) {
        if self.pruned_at + period <= now {
            self.pruned_at = now;
            self.until.retain(|_, until| now < *until);
        }
    }
}

impl Membership {
    /// Records that an incarnation has become a member.
    pub(crate) fn note_newcomer(&mut self, id: NodeId) {
        let period = self.tempo.probe_period * NEW_PERIODS;
        self.newcomers.prune(self.now, period);
        self.newcomers.until.insert(id, self.now + period);
    }

    /// Records that a member has answered, which it would not if it took this node for down.
    pub(crate) fn note_vouching(&mut self, id: NodeId) {
        let period = self.tempo.probe_period;
        self.newcomers.prune(self.now, period * NEW_PERIODS);
        if !self.newcomers.has(self.now, id) {
            self.newcomers.vouched_until = self.now + period * VOUCHED_PERIODS;
        }
    }

    /// Answers a refusal with another one if it comes from a newcomer of a lighter side; returns whether it has.
    pub(crate) fn refuses_newcomer(
        &mut self,
        src: SwimId,
        side: Side,
        weight: Option<Weight>,
    ) -> bool {
        let is_new = |id| self.newcomers.has(self.now, id);
        let is_newcomer = is_new(src.id()) || self.live_epoch(src.id()) != Some(src.epoch());
        if !is_newcomer || self.newcomers.vouched_until <= self.now || self.guest.is_some() {
            return false;
        }
        let ours = (self.registry).weight_without(|id| is_new(id) || self.is_out_of_reach(id));
        let is_heavier = weight.is_some_and(|theirs| ours > theirs);
        // It may have joined this side already, and take only some attached processes for down.
        let knows_more = weight == Some(self.weight()) && self.registry.side().live > side.live;
        let prevails = is_heavier || knows_more;
        let pause = self.tempo.probe_rtt;
        if prevails && self.newcomers.may_refuse(self.now, src.id(), pause) {
            let swim = packet(self.swim.identity(), src, Message::TurnUndead, &[]);
            self.send_swim(src, &swim);
        }
        prevails
    }
}
