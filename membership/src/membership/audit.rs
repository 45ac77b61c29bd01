//! Checks that SWIM, the records and the tombstones agree, and that pending work has a timer.

use foca::State;

use crate::api::Liveness;
use crate::audit::Audit;
use crate::membership::{Membership, Phase};

impl Membership {
    /// For simulators: checks this node's state between two steps.
    #[doc(hidden)]
    pub fn audit(&self, audit: &mut Audit) {
        if self.phase == Phase::Over {
            return;
        }
        self.registry.audit(audit);
        self.wants.audit(audit);
        self.swim.audit(audit);
        self.audit_members(audit);
        let has_peers = self.swim.active() > 0 && !self.is_watched;
        audit.require(
            !has_peers || self.probes.deadline().is_some(),
            "a node with members probes them",
        );
        let timers = [
            self.swim.deadline(),
            self.probes.deadline(),
            self.heartbeats.deadline(),
            self.gossip.deadline(),
            self.downstream.deadline(),
            self.peers.deadline(),
            self.seeds.deadline(),
            self.lookout.deadline(),
            self.wants.deadline(),
        ];
        for due in timers.into_iter().flatten() {
            audit.require(
                self.deadline.is_some_and(|at| at <= due),
                "the membership wakes up for each of its timers",
            );
        }
    }

    fn audit_members(&self, audit: &mut Audit) {
        let own = self.registry.own().identity;
        audit.require(
            self.swim.identity().epoch() == own.epoch,
            "a node's record has the epoch that SWIM uses",
        );
        let mut with_record = 0;
        for state in self.swim.states().filter(|state| state.id().id() != own.id) {
            let id = state.id().id();
            let epoch = Some(state.id().epoch());
            if state.state() == State::Down {
                audit.require(
                    self.tombs.epoch(id).is_some(),
                    "a node that is down has a tombstone",
                );
                audit.require(
                    self.wants.vital(id).is_none(),
                    "a node that is down does not count as alive",
                );
                continue;
            }
            audit.require(
                self.tombs.epoch(id).is_none(),
                "a live member has no tombstone",
            );
            let member = self.registry.member(id);
            with_record += usize::from(member.is_some());
            let stored = member.map(|member| member.record.identity.epoch);
            let wanted = self.wants.vital(id).map(|stamp| stamp.epoch);
            audit.require(
                stored == epoch || wanted == epoch,
                "the record of a live member is known or being fetched",
            );
            let is_suspect = member.is_some_and(|member| member.liveness == Liveness::Suspect);
            audit.require(
                !is_suspect || self.swim.in_doubt(),
                "a suspect is checked again",
            );
        }
        audit.require(
            with_record == self.registry.len(),
            "only live members have records",
        );
    }
}
