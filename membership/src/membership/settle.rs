//! Applies the effects of SWIM's decisions.

use std::collections::BTreeMap;

use bytes::Bytes;
use foca::Member as SwimMember;

use crate::dissemination::pieces::Source;
use crate::id::NodeEpoch;
use crate::id::SwimId;
use crate::membership::{Membership, Phase};
use crate::swim::{LEFT, is_active};
use crate::wire::codec::{gossip_for, is_gossip, parse};
use crate::wire::entry::{Entry, Stamp};
use crate::wire::packet::Doubt;
use crate::{Event, Identity, NodeId, Output};

impl Membership {
    /// Applies SWIM's effects until there are no more.
    pub(crate) fn settle(&mut self) {
        loop {
            let Some(effects) = self.swim.take_effects() else {
                return;
            };
            if self.phase == Phase::Over {
                return;
            }
            for doubt in effects.doubts {
                self.spread_doubt(&doubt);
            }
            for node in effects.downs {
                self.bury(node);
            }
            if !effects.touched.is_empty() {
                self.reconcile(&effects.touched);
                self.swim.adapt(self.is_watched);
            }
            if let Some(node) = effects.renewed {
                self.renew(node);
            }
            if effects.idle {
                self.seeds.restart(self.now, &mut self.rng);
            }
            for (to, bytes) in effects.sends {
                self.forward(to, &bytes);
            }
        }
    }

    /// Adds a tombstone for an incarnation that is down.
    fn bury(&mut self, node: SwimId) {
        let Some(state) = self.swim.state(node.id()) else {
            return;
        };
        if is_active(state) || *state.id() != node {
            return;
        }
        // A former incarnation of this node counts as having left, so that it is never contacted.
        let left = state.incarnation() == LEFT || node.id() == self.swim.identity().id();
        self.incarnations.learned += 1;
        if let Some(oldest) = self.tombs.bury(self.now, node.0, left) {
            self.incarnations.note(NodeEpoch::of(oldest));
            self.swim.forget(self.now, oldest);
        }
    }

    /// Brings the registry in line with SWIM's decisions.
    fn reconcile(&mut self, touched: &BTreeMap<NodeId, Option<SwimId>>) {
        for &node in touched.values().flatten() {
            self.on_active(node);
        }
        if touched.values().all(Option::is_some) {
            return;
        }
        let is_unsure = |state: &&SwimMember<SwimId>| touched.get(&state.id().id()) == Some(&None);
        let states: Vec<_> = self.swim.states().filter(is_unsure).cloned().collect();
        for state in states {
            if is_active(&state) {
                self.on_active(*state.id());
            } else if state.id().id() != self.swim.identity().id() {
                self.lose(state.id().0, state.incarnation() == LEFT);
                self.tell_witnesses(&state);
                self.pass_state_down(state);
            }
        }
    }

    /// This incarnation is a member.
    fn on_active(&mut self, node: SwimId) {
        let id = node.id();
        if id == self.swim.identity().id() {
            return;
        }
        self.tombs.remove(id);
        self.peers.end_hail(id);
        if self.live_epoch(id) == Some(node.epoch()) {
            return;
        }
        self.incarnations.learned += 1;
        self.add_to_round(id);
        self.note_newcomer(id);
        let until = self.now + self.tempo.probe_period * MEETING_PROBES;
        self.peers.expect(self.now, id, until);
        let epoch = node.epoch();
        let version = 1;
        let stamp = Stamp { epoch, version };
        self.wants.add_vital(self.now, Entry { id, stamp });
    }

    fn lose(&mut self, identity: Identity, left: bool) {
        let id = identity.id;
        self.on_lost_as_guest(id, std::time::Duration::ZERO);
        self.wants.remove(id);
        self.gossip.remove(id);
        self.assemblies.remove((id, Source::Session));
        self.peers.set_process(id, false);
        if left {
            self.peers.end_hail(id);
        } else {
            self.peers.hail(self.now, identity);
        }
        if let Some(record) = self.registry.remove(id) {
            self.tombs.note_member(id);
            if record.is_watching {
                self.uncover(id);
            }
            let identity = record.identity;
            let event = if left {
                Event::Left(identity)
            } else {
                Event::Down(identity)
            };
            self.tell(event);
        }
    }

    /// Gossips a suspicion that has one more accuser.
    pub(crate) fn spread_doubt(&mut self, doubt: &Doubt) {
        self.gossip.push_doubt(self.now, doubt);
    }

    /// Sends one of SWIM's packets, with news if it goes to a live member.
    fn forward(&mut self, to: SwimId, swim: &Bytes) {
        if to.id() == self.swim.identity().id() {
            return;
        }
        if self.is_watched
            && is_gossip(swim)
            && !parse(swim).is_some_and(|parsed| self.concerns_this_node(&parsed.updates))
        {
            return;
        }
        if let Some((other, swim)) = self.instead_of_waking(to, swim) {
            return self.forward(other, &swim);
        }
        if !self.affords(to.id()) {
            return;
        }
        let mut packet = self.begin_packet(swim);
        self.add_digest(to.id(), swim, &mut packet);
        if self.registry.member(to.id()).is_some() {
            let limit = self.transmissions();
            self.gossip.fill(&mut packet, limit);
        }
        let bytes = packet.finish();
        self.outputs.push_back(Output::Datagram {
            to: self.reachable(to),
            bytes,
        });
    }

    /// Redirects gossip from a peer that is spared to a peer whose link is open.
    fn instead_of_waking(&mut self, to: SwimId, swim: &Bytes) -> Option<(SwimId, Bytes)> {
        if !self.peers.spares(to.id()) {
            return None;
        }
        let other = self.peers.stand_in(&mut self.rng)?;
        let other = SwimId(self.registry.member(other)?.record.identity);
        Some((other, Bytes::from(gossip_for(swim, other)?)))
    }

    /// The identity with the address from the node's own record, if that is known.
    fn reachable(&self, node: SwimId) -> Identity {
        let member = self
            .registry
            .member(node.id())
            .map(|member| member.record.identity);
        member
            .filter(|identity| identity.epoch == node.epoch())
            .unwrap_or(node.0)
    }
}

/// The grace period, in probe periods, in which a member that has never had a link cannot fail a probe.
const MEETING_PROBES: u32 = 3;
