//! Probes: one member in each period, directly first and then through helpers (SWIM, sections 3.1 and 4.3).
//!
//! `foca` answers probes and helps with them, but its own probing is switched off, because it can neither skip a member nor have several probes in progress.
//! A round leaves out the processes that [their daemons watch](crate::membership::watching).
//! A node that has lost the links to a third of the members probes all of them at once, where a round would take a period for each.
//! A link counts as lost when QUIC gives it up, or when its peer misses a [roll call](crate::membership::roll_call).

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use foca::{Incarnation, Member as SwimMember, Message, ProbeNumber};
use rand::RngExt as _;
use rand::seq::SliceRandom as _;

use crate::id::SwimId;
use crate::membership::Membership;
use crate::random::sample;
use crate::swim::health::Health;
use crate::swim::is_active;
use crate::{NodeId, Time};

/// How many members are asked to help with a probe.
const HELPERS: usize = 3;
/// The most probes that one period begins for members whose links are lost.
const UNLINKED_MAX: usize = 32;

/// The probes in progress, and the members whose turn is still to come.
#[derive(Default)]
pub(crate) struct Probes {
    round: VecDeque<NodeId>,
    running: Vec<Probe>,
    number: ProbeNumber,
    /// When the round goes on; `None` while there is no member to probe.
    next: Option<Time>,
    /// When the members without a link are counted, if one was lost.
    look_at: Option<Time>,
}

struct Probe {
    node: SwimId,
    /// Its SWIM incarnation number when the probe began. A refutation meanwhile voids a failure.
    incarnation: Incarnation,
    number: ProbeNumber,
    /// When helpers are asked, if that is still to come.
    ask_at: Option<Time>,
    due: Time,
    /// Whether it is that of the round, which alone counts for the local health.
    is_regular: bool,
    /// How many linked helpers were asked, and how many of them confirmed the request.
    asked: usize,
    heard: usize,
}

impl Probe {
    /// Whether its failure may be this node's own fault: there was no helper, or not every helper confirmed.
    ///
    /// Lifeguard (section IV-A) has helpers send a nack when the member does not answer them; here they confirm at once, which needs no timer.
    /// Helpers without a link do not count: on the smaller side of a partition, they would slow down every node.
    fn is_own_fault(&self) -> bool {
        self.asked == 0 || self.heard < self.asked
    }
}

impl Probes {
    pub(crate) fn deadline(&self) -> Option<Time> {
        let running = self
            .running
            .iter()
            .map(|probe| probe.ask_at.unwrap_or(probe.due));
        running.chain(self.next).chain(self.look_at).min()
    }

    /// Postpones everything by the time for which this process did not run.
    pub(crate) fn put_off(&mut self, late: Duration) {
        self.next = self.next.map(|at| at + late);
        self.look_at = self.look_at.map(|at| at + late);
        for probe in &mut self.running {
            probe.ask_at = probe.ask_at.map(|at| at + late);
            probe.due = probe.due + late;
        }
    }

    /// Lets the round go on at this time, unless it is running.
    pub(crate) fn resume(&mut self, at: Time) {
        self.next.get_or_insert(at);
    }

    /// A link is lost, and may not be back at this time.
    pub(crate) fn on_unlinked(&mut self, at: Time) {
        self.look_at.get_or_insert(at);
    }

    pub(crate) fn pause(&mut self) {
        self.next = None;
    }

    /// Drops the probes in progress.
    pub(crate) fn cancel(&mut self) {
        self.running.clear();
    }

    /// A helper confirms the request for an indirect probe.
    pub(crate) fn on_asked(&mut self, number: ProbeNumber) {
        for probe in self
            .running
            .iter_mut()
            .filter(|probe| probe.number == number)
        {
            probe.heard += 1;
        }
    }
}

impl Membership {
    /// Gives a member a random place in the current round.
    pub(crate) fn add_to_round(&mut self, id: NodeId) {
        if self.is_watched {
            return;
        }
        let round = &mut self.probes.round;
        if !round.contains(&id) {
            round.insert(self.rng.random_range(0..=round.len()), id);
        }
        // A round that stopped when the last member failed may still list the one that has returned.
        self.probes.resume(self.now + self.tempo.probe_period);
    }

    /// Ends the probes that are due, asks helpers, and begins the next probe of the round.
    pub(crate) fn run_probes(&mut self) {
        let now = self.now;
        for mut probe in std::mem::take(&mut self.probes.running) {
            if probe.ask_at.take_if(|at| *at <= now).is_some() {
                probe.asked = self.ask_helpers(&probe);
            }
            if probe.due <= now {
                self.fail(&probe);
            } else {
                self.probes.running.push(probe);
            }
        }
        if self.probes.next.take_if(|at| *at <= now).is_some() && self.swim.active() > 0 {
            let period = self.swim.health.scale(self.tempo.probe_period);
            self.probes.next = Some(now + period);
            if let Some(id) = self.next_target() {
                self.begin_probe(id, true);
            }
        }
        if self.probes.look_at.take_if(|at| *at <= now).is_some() {
            self.probe_unlinked();
        }
    }

    fn next_target(&mut self) -> Option<NodeId> {
        if let Some(daemon) = self.silent_daemon() {
            return Some(daemon);
        }
        for _ in 0..2 {
            while let Some(id) = self.probes.round.pop_front() {
                if self.is_target(id) {
                    return Some(id);
                }
            }
            self.count_probers();
            let members = self.swim.states().filter(|state| is_active(state));
            let ids = members.map(|state| state.id().id());
            let mut round: Vec<NodeId> = ids.filter(|id| self.is_target(*id)).collect();
            round.shuffle(&mut self.rng);
            self.probes.round = round.into();
        }
        None
    }

    /// Probes the members without a link if they are so many that the round would take long.
    pub(crate) fn probe_unlinked(&mut self) {
        let is_lost =
            |id: &NodeId| !self.peers.may_answer(*id) && !self.peers.is_new(*id, self.now);
        let lost = self.registry.ids().filter(is_lost);
        let mut lost: Vec<NodeId> = lost.filter(|id| self.is_target(*id)).collect();
        // A node without any link is more likely to be at fault itself.
        let linked = self.peers.ids().filter(|id| !self.peers.is_absent(*id));
        let linked = linked.count();
        if linked == 0 || self.is_watched || lost.len() < 2 || 3 * lost.len() < self.swim.probers()
        {
            self.peers.set_absent(BTreeSet::new());
            return self.swim.set_witnesses(None);
        }
        self.swim
            .set_witnesses(Some(self.swim.probers().saturating_sub(lost.len() + 1)));
        // So far, most gossip about them has gone to members that are lost too.
        for doubt in self.swim.doubts() {
            self.gossip.push_doubt(self.now, doubt);
        }
        lost.retain(|id| !self.swim.suspects(*id));
        // A probe of the round may be slowed down by the local health, which the loss of all helpers has ruined.
        self.probes
            .running
            .retain(|probe| !probe.is_regular || !lost.contains(&probe.node.id()));
        lost.shuffle(&mut self.rng);
        self.probes.look_at = Some(self.now + self.tempo.probe_period);
        for id in lost.into_iter().take(UNLINKED_MAX) {
            self.begin_probe(id, false);
        }
    }

    /// Tells some linked peers that a member is down, if most gossip goes to members that have failed too.
    pub(crate) fn tell_witnesses(&mut self, state: &SwimMember<SwimId>) {
        if !self.swim.has_few_witnesses() {
            return;
        }
        for id in sample(&mut self.rng, self.peers.others(), HELPERS) {
            if let Some(to) = self
                .registry
                .member(id)
                .map(|member| member.record.identity)
            {
                self.send_updates(SwimId(to), std::slice::from_ref(state));
            }
        }
    }

    /// Pings a member, unless a probe of it is in progress.
    pub(crate) fn begin_probe(&mut self, id: NodeId, is_regular: bool) {
        let is_probed = self
            .probes
            .running
            .iter()
            .any(|probe| probe.node.id() == id);
        let state = self
            .swim
            .state(id)
            .filter(|state| is_active(state) && !is_probed);
        let Some((node, incarnation)) = state.map(|state| (*state.id(), state.incarnation()))
        else {
            return;
        };
        if !self.affords(id) {
            return;
        }
        // 0 is the number of pings that belong to no probe.
        self.probes.number = self.probes.number.checked_add(1).unwrap_or(1);
        // Helpers that have failed together with the member make a healthy node look slow.
        let health = if is_regular || self.peers.may_answer(id) {
            self.swim.health
        } else {
            Health::default()
        };
        self.probes.running.push(Probe {
            node,
            incarnation,
            number: self.probes.number,
            ask_at: Some(self.now + health.scale(self.tempo.probe_rtt)),
            due: self.now + health.scale(self.tempo.probe_period),
            is_regular,
            asked: 0,
            heard: 0,
        });
        self.swim.send(node, Message::Ping(self.probes.number));
    }

    /// Returns how many of the helpers can be expected to confirm.
    fn ask_helpers(&mut self, probe: &Probe) -> usize {
        let target = probe.node;
        let rng = &mut self.rng;
        let peers = &self.peers;
        let is_guest = |id| {
            self.registry
                .member(id)
                .is_some_and(|member| member.record.may().is_guest())
        };
        let suits = |id| {
            let is_out_of_reach =
                peers.is_absent(id) || peers.is_out_of_handshakes && peers.is_indirect(id);
            id != target.id() && !is_guest(id) && !is_out_of_reach
        };
        let probes = |id| suits(id) && !self.registry.is_covered(id);
        let mut helpers = self.registry.draw(rng, HELPERS, probes);
        if helpers.len() < HELPERS {
            let is_other = |id| suits(id) && !helpers.contains(&id);
            let others = self.registry.draw(rng, HELPERS - helpers.len(), is_other);
            helpers.extend(others);
        }
        let probe_number = probe.number;
        for helper in helpers.iter().filter_map(|id| self.registry.member(*id)) {
            let request = Message::PingReq {
                target,
                probe_number,
            };
            self.swim.send(SwimId(helper.record.identity), request);
        }
        helpers
            .iter()
            .filter(|id| self.peers.may_answer(**id))
            .count()
    }

    /// A member has answered, to this node or to a helper.
    pub(crate) fn on_answer(&mut self, id: NodeId, number: ProbeNumber) {
        self.note_vouching(id);
        if let Some(call) = self.roll_call.as_mut().filter(|_| number == 0) {
            call.on_answer(id);
        }
        let is_answered = |probe: &Probe| (probe.node.id(), probe.number) == (id, number);
        if let Some(index) = self.probes.running.iter().position(is_answered) {
            self.probes.running.remove(index);
            self.swim.health.improve();
        }
    }

    /// Suspects a member, unless it has had no time for a link.
    fn fail(&mut self, probe: &Probe) {
        if self.peers.is_new(probe.node.id(), self.now) {
            return;
        }
        if probe.is_regular && probe.is_own_fault() {
            if probe.asked > 0 && self.swim.health.is_good() {
                self.begin_roll_call();
            }
            self.swim.health.worsen();
        }
        self.count_probers();
        self.swim.suspect(self.now, probe.node, probe.incarnation);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Epoch, Identity};

    #[test]
    fn an_unanswered_probe_is_not_this_nodes_fault_if_all_helpers_were_in_reach() {
        let id = NodeId::from_bytes([1; 32]);
        let addr = ([10, 0, 0, 1], 7400).into();
        let mut probes = Probes::default();
        probes.running.push(Probe {
            node: SwimId(Identity {
                id,
                epoch: Epoch(1),
                addr,
            }),
            incarnation: 0,
            number: 7,
            ask_at: None,
            due: Time::ZERO,
            is_regular: true,
            asked: 0,
            heard: 0,
        });
        assert!(probes.running[0].is_own_fault(), "there was no helper");
        probes.running[0].asked = 2;
        probes.on_asked(7);
        probes.on_asked(6);
        assert!(probes.running[0].is_own_fault(), "one of them did not hear");
        probes.on_asked(7);
        assert!(!probes.running[0].is_own_fault());
    }
}
