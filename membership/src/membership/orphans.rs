//! The budget for handshakes of a process that has lost its daemon.
//!
//! Such a process has to dial every member that it probes or gossips to.
//! An overloaded machine makes many processes lose their daemons at once, and their handshakes would keep it overloaded.
//! So each may begin only its share of a fixed rate for the whole mesh. Dials for the program's messages are not limited.

use std::time::Duration;

use crate::budget::Budget;
use crate::membership::Membership;
use crate::{NodeId, Time};

/// How many handshakes begin in a probe period if every member has lost its daemon.
const HANDSHAKES_IN_A_PERIOD: u32 = 64;
/// For so many probe periods, packets to a member that is being dialled cost nothing more.
const DIAL_PERIODS: u32 = 3;
const MEMBERS_IN_A_STRIDE: usize = 128;

#[derive(Default)]
pub(crate) struct Handshakes {
    budget: Budget,
    /// None begins before this time, while the process waits for its daemon.
    pub(crate) not_before: Time,
    /// The members that were dialled lately, each with the time until which that counts.
    begun: Vec<(NodeId, Time)>,
}

impl Membership {
    /// Whether a packet may go to a member. If that takes a handshake, the budget pays for it.
    pub(crate) fn affords(&mut self, id: NodeId) -> bool {
        if !self.needs_handshake(id) || self.heard == Some(id) || self.swim.suspects(id) {
            return true;
        }
        let now = self.now;
        self.handshakes.begun.retain(|(_, until)| *until > now);
        if self.handshakes.begun.iter().any(|(begun, _)| *begun == id) {
            return true;
        }
        let (cost, credit) = self.handshake_terms();
        let is_paid =
            self.handshakes.not_before <= now && self.handshakes.budget.spend(now, cost, credit);
        if is_paid {
            let until = now + self.tempo.probe_period * DIAL_PERIODS;
            self.handshakes.begun.push((id, until));
        }
        is_paid
    }

    /// Tells the peers whether gossip has to keep to the links that there are.
    pub(crate) fn check_handshakes(&mut self) {
        self.peers.is_out_of_handshakes = self.peers.daemon.is_some() && {
            let (_, credit) = self.handshake_terms();
            self.handshakes
                .budget
                .allows_at(credit)
                .max(self.handshakes.not_before)
                > self.now
        };
    }

    /// By how much an attached process stretches the periods of work that looks at every member: its machine may have hundreds like it.
    pub(crate) fn stride(&self) -> u32 {
        let members = self.registry.len() * usize::from(self.peers.daemon.is_some());
        u32::try_from(members / MEMBERS_IN_A_STRIDE).map_or(1, |more| 1 + more)
    }

    fn needs_handshake(&self, id: NodeId) -> bool {
        // Behind a daemon that watches, a process probes only members whose routes over the daemons are in doubt.
        let daemon = self
            .peers
            .working_daemon()
            .and_then(|id| self.registry.member(id));
        self.peers.daemon.is_some()
            && self.peers.is_indirect(id)
            && daemon.is_none_or(|daemon| daemon.record.is_watching)
    }

    /// The cost of a handshake, and the credit, which is enough for two at once.
    fn handshake_terms(&self) -> (Duration, Duration) {
        let members = u32::try_from(self.registry.len()).unwrap_or(u32::MAX);
        let cost = self.tempo.probe_period * members / HANDSHAKES_IN_A_PERIOD;
        (cost, cost.max(self.tempo.probe_period * DIAL_PERIODS))
    }
}
