//! The roll call, which tells within a probe period whether most members have failed together.
//!
//! A round probes one member in each period, and QUIC takes ten seconds to give up a link.
//! So a healthy node that hears neither from the member that it probes nor from all helpers pings a sample of its linked peers, and all of them if many of those are silent.
//! Loss and overload make peers silent too, but then the others answer only now and then, and the roll call is void.
//! Silence accuses no member. It makes the link count as lost, so that the member is probed at once, with the peers that answered as helpers.

use std::collections::{BTreeMap, BTreeSet};

use foca::Message;

use crate::id::SwimId;
use crate::membership::Membership;
use crate::random::sample;
use crate::{NodeId, Time};

/// How many peers are called first.
const SAMPLE: usize = 16;
/// How often a peer is pinged within the period.
const PINGS: u32 = 4;

/// A roll call in progress.
pub(crate) struct RollCall {
    /// The peers that were called and have not been heard since.
    silent: BTreeSet<NodeId>,
    /// All peers that were called, each with the number of its answers.
    called: BTreeMap<NodeId, u32>,
    /// Whether some linked peers were not called.
    is_sample: bool,
    pings_left: u32,
    pub(crate) next: Time,
}

impl RollCall {
    pub(crate) fn on_heard(&mut self, from: NodeId) {
        self.silent.remove(&from);
    }

    pub(crate) fn on_answer(&mut self, from: NodeId) {
        if let Some(answers) = self.called.get_mut(&from) {
            *answers = PINGS.min(*answers + 1);
        }
    }

    /// Whether some peers were heard, and have answered three pings in four.
    fn is_clear(&self) -> bool {
        let heard = self.called.len() - self.silent.len();
        let answers: u32 = self.called.values().sum();
        heard > 0 && 4 * answers as usize >= 3 * PINGS as usize * heard
    }
}

impl Membership {
    /// Calls a sample of the linked peers, unless a roll call is in progress or has found many of them absent.
    pub(crate) fn begin_roll_call(&mut self) {
        if self.roll_call.is_none() && !self.swim.has_few_witnesses() {
            self.call(SAMPLE);
        }
    }

    fn call(&mut self, count: usize) {
        let peers = Vec::from_iter(self.peers.others().filter(|id| self.is_target(*id)));
        let count = count.min(peers.len());
        let silent = BTreeSet::from_iter(sample(&mut self.rng, peers.iter().copied(), count));
        self.roll_call = Some(RollCall {
            called: silent.iter().map(|id| (*id, 0)).collect(),
            is_sample: silent.len() < peers.len(),
            silent,
            pings_left: PINGS,
            next: self.now,
        });
    }

    /// Pings the peers again, or concludes the roll call.
    pub(crate) fn run_roll_call(&mut self) {
        let Some(mut call) = self.roll_call.take_if(|call| call.next <= self.now) else {
            return;
        };
        // While most members run, the rounds find the others in time. A sample errs, so it needs fewer silent peers.
        let share = if call.is_sample { 3 } else { 2 };
        if call.silent.len() < 2 || share * call.silent.len() < call.called.len() {
            return;
        }
        if call.pings_left > 0 {
            for member in call.called.keys().flat_map(|id| self.registry.member(*id)) {
                let to = SwimId(member.record.identity);
                self.swim.send(to, Message::Ping(0));
            }
            call.pings_left -= 1;
            call.next = self.now + self.tempo.probe_period / PINGS;
            self.roll_call = Some(call);
        } else if call.is_clear() && call.is_sample {
            self.call(usize::MAX);
            self.run_roll_call();
        } else if call.is_clear() {
            self.peers.set_absent(call.silent);
            self.probe_unlinked();
            // They may all have stalled, and get as long as if they were probed from this moment on.
            self.swim
                .extend_suspicions(self.now + self.tempo.probe_period);
        }
    }
}
