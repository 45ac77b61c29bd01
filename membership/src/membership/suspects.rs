//! Handling of suspects: they are notified, other members are asked about them, and their refutations are forwarded.

use std::time::Duration;

use foca::{Member as SwimMember, Message, State};
use rand::RngExt as _;
use rand::rngs::ChaCha8Rng;

use crate::canary::planted;
use crate::id::SwimId;
use crate::membership::Membership;
use crate::random::sample;
use crate::swim::is_active;
use crate::wire::codec::{Parsed, packet};
use crate::{Event, Liveness, NodeId, Output};

/// How often suspicions are checked while there are any; more often if the probe timeout is shorter.
const WATCH_PERIOD: Duration = Duration::from_millis(250);
/// The most suspects that another member is asked about at once.
const ASKED_MAX: usize = 8;
/// How many members beside its accusers notify a suspect per check, on average, if all have a link to it.
const TELLERS: usize = 8;

impl Membership {
    /// Reports changes of SWIM's suspicions and follows up on the suspects, if a check is due.
    pub(crate) fn watch(&mut self) {
        if !self.swim.in_doubt() || self.next_watch > self.now {
            return;
        }
        // A watched process is told of changes by its daemon, and asks with each heartbeat.
        let is_passive = self.is_watched && !self.swim.suspects_any();
        self.next_watch = self.now
            + if is_passive {
                2 * self.heartbeat_period()
            } else {
                WATCH_PERIOD.min(self.tempo.probe_rtt) * self.stride()
            };
        let mut changed = Vec::new();
        for state in self.swim.states().filter(|state| is_active(state)) {
            let suspect = state.state() == State::Suspect;
            let liveness = if suspect {
                Liveness::Suspect
            } else {
                Liveness::Alive
            };
            let id = state.id().id();
            if self.registry.set_liveness(id, liveness) {
                let event = if suspect {
                    Event::Suspected(id)
                } else {
                    Event::AliveAgain(id)
                };
                self.outputs.push_back(Output::Event(Box::new(event)));
                self.lookout.on_members_changed();
                changed.push(state.clone());
            }
        }
        for state in changed {
            self.pass_state_down(state);
        }
        let suspects = self.swim.take_stock();
        self.swim.set_doubt(!suspects.is_empty());
        for id in suspects.iter().map(|suspect| suspect.id().id()) {
            if self
                .registry
                .member(id)
                .is_some_and(|member| member.record.attached.is_some())
                && !self.swim.suspects(id)
            {
                self.add_to_round(id);
            }
        }
        self.ask_about_suspects(&suspects);
        self.challenge(suspects);
    }

    /// Asks another member about this node's suspects.
    ///
    /// SWIM gossips each update only a few times.
    /// If links have failed unnoticed, a refutation may not reach this node, and this node's own notice may not reach the suspect.
    /// Some neighbour knows of the refutation, or will learn of it, because it asks too.
    fn ask_about_suspects(&mut self, suspects: &[SwimMember<SwimId>]) {
        if planted!(NobodyAsked) {
            return;
        }
        if suspects.is_empty() {
            return;
        }
        let peers = &self.peers;
        let place = |id| suspects.binary_search_by_key(&id, |suspect| suspect.id().id());
        let suits = |id| !peers.spares(id) && place(id).is_err();
        // Half of the time, asks the peer that was heard last: while most links are dead, it may be the only one that can answer.
        let heard = self
            .heard
            .filter(|&id| suits(id) && self.rng.random_bool(0.5));
        let asked = heard.or_else(|| self.gossip_targets(1, |id| place(id).is_err()).pop());
        let asked = asked.and_then(|asked| self.registry.member(asked));
        if let Some(asked) = asked.map(|asked| SwimId(asked.record.identity)) {
            let about = sample(&mut self.rng, suspects.iter().cloned(), ASKED_MAX);
            self.send_updates(asked, &about);
        }
    }

    /// Notifies the suspects, until they refute.
    ///
    /// In plain SWIM one rumour has to reach the suspect and another one has to come back; with loss one of them sometimes does not.
    /// (The "buddy system" of Dadgar, Phillips, Currey: "Lifeguard: Local Health Awareness for More Accurate Failure Detection", 2017, section IV-C.)
    /// The link between an accuser and the suspect may be dead, so some other members notify the suspect too.
    fn challenge(&mut self, suspects: Vec<SwimMember<SwimId>>) {
        for suspect in suspects {
            let to = *suspect.id();
            if self.swim.suspects(to.id()) || self.is_teller(to.id()) {
                self.tell_suspect(to, suspect);
            }
        }
    }

    /// Notifies a suspect that has just sent a packet, because this link evidently works.
    pub(crate) fn tell_if_suspect(&mut self, node: SwimId) {
        let doubted = self.swim.in_doubt();
        let state = doubted.then(|| self.swim.state(node.id())).flatten();
        let state = state.filter(|state| *state.id() == node && state.state() == State::Suspect);
        if let Some(suspect) = state.cloned() {
            self.tell_suspect(node, suspect);
        }
    }

    fn tell_suspect(&mut self, to: SwimId, suspect: SwimMember<SwimId>) {
        // The answer refutes by its incarnation number, so the probe number does not matter.
        let swim = packet(self.swim.identity(), to, Message::Ping(0), &[suspect]);
        self.send_swim(to, &swim);
    }

    /// Draws whether this node notifies a member that other nodes suspect.
    fn is_teller(&mut self, suspect: NodeId) -> bool {
        let members = self.registry.len().max(1);
        let drawn = |rng: &mut ChaCha8Rng| rng.random_range(0..members) < TELLERS;
        self.peers.is_connected(suspect) && drawn(&mut self.rng)
    }

    /// Sends the refutations of any outdated suspicions in a packet back to its sender.
    pub(crate) fn answer_suspicions(&mut self, src: SwimId, parsed: &Parsed<'_>) {
        let suspects = parsed.updates.iter();
        let refuted = suspects
            .filter(|update| update.state() == State::Suspect)
            .filter_map(|update| {
                let known = self.swim.state(update.id().id())?;
                let since = known.id() == update.id() && known.incarnation() > update.incarnation();
                (since && known.state() == State::Alive).then(|| known.clone())
            });
        let refuted: Vec<_> = refuted.take(ASKED_MAX).collect();
        if !refuted.is_empty() {
            self.send_updates(src, &refuted);
        }
    }

    /// Notes the suspicions in a packet, of this node or of others.
    pub(crate) fn notice_suspicions(&mut self, parsed: &Parsed<'_>) {
        let own = self.swim.identity();
        let suspects = parsed.updates.iter();
        for update in suspects.filter(|update| update.state() == State::Suspect) {
            if *update.id() == own {
                self.swim.on_accused(update.incarnation());
            } else {
                self.swim.set_doubt(true);
            }
        }
    }
}
