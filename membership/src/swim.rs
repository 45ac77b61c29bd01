//! SWIM, driven by the caller's clock and a seeded generator.
//!
//! `foca` decides who is alive; it asks for packets to be sent and for timers, and says what changed.
//! All of that is collected in [`Effects`], so that nothing happens while `foca` runs.
//! No error of `foca` stops anything: it means that one packet was lost, which SWIM survives.

pub(crate) mod health;
pub(crate) mod suspicion;
pub(crate) mod tempo;

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use foca::{
    Error, Foca, Incarnation, Member, Message, NoCustomBroadcast, Notification, Runtime, State,
    Timer,
};
use rand::rngs::ChaCha8Rng;

use self::health::Health;
use self::suspicion::{Patience, Suspicions};
use self::tempo::Tempo;
use crate::audit::Audit;
use crate::id::SwimId;
use crate::wire::codec::{PacketCodec, packet_of};
use crate::wire::packet::Doubt;
use crate::{Identity, NodeId, Time};

/// The SWIM incarnation number of a member that left gracefully.
///
/// `Down` overrides every state regardless of the number, so the number is free to carry the reason wherever the update spreads.
pub(crate) const LEFT: foca::Incarnation = foca::Incarnation::MAX;

/// The actions that `foca` requests, and the members whose state it changed.
#[derive(Default)]
pub(crate) struct Effects {
    /// Packets to send.
    pub(crate) sends: Vec<(SwimId, Bytes)>,
    /// Incarnations that were declared down.
    pub(crate) downs: Vec<SwimId>,
    /// Nodes whose state may have changed, each with its incarnation if `foca` reported it as up.
    pub(crate) touched: BTreeMap<NodeId, Option<SwimId>>,
    /// This node's next incarnation, if the previous one was declared down.
    pub(crate) renewed: Option<SwimId>,
    /// This node's own suspicions, to be gossiped.
    pub(crate) doubts: Vec<Doubt>,
    /// Whether the last active member was lost.
    pub(crate) idle: bool,
    timers: Vec<(Duration, Timer<SwimId>)>,
}

impl Effects {
    /// Whether there is nothing to do.
    fn is_empty(&self) -> bool {
        self.sends.is_empty()
            && self.downs.is_empty()
            && self.touched.is_empty()
            && self.renewed.is_none()
            && self.doubts.is_empty()
            && !self.idle
    }
}

impl Runtime<SwimId> for Effects {
    fn notify(&mut self, notification: Notification<'_, SwimId>) {
        match notification {
            Notification::MemberUp(node) => {
                self.touched.insert(node.id(), Some(*node));
            }
            Notification::MemberDown(node) | Notification::Rename(_, node) => {
                self.touched.insert(node.id(), None);
            }
            Notification::Rejoin(node) => self.renewed = Some(*node),
            Notification::Idle => self.idle = true,
            Notification::Active | Notification::Defunct => {}
        }
    }

    fn send_to(&mut self, to: SwimId, data: &[u8]) {
        self.sends.push((to, Bytes::copy_from_slice(data)));
    }

    fn submit_after(&mut self, timer: Timer<SwimId>, after: Duration) {
        match timer {
            Timer::RemoveDown(node) => self.downs.push(node),
            timer => self.timers.push((after, timer)),
        }
    }
}

type Inner = Foca<SwimId, PacketCodec, ChaCha8Rng, NoCustomBroadcast>;

/// One node's SWIM.
pub(crate) struct Swim {
    foca: Inner,
    tempo: Tempo,
    /// Ordered by deadline, then by order of submission.
    timers: BTreeMap<(Time, u64), Timer<SwimId>>,
    submitted: u64,
    /// The timer token that `foca` accepts; timers with another one are dead.
    token: foca::TimerToken,
    effects: Effects,
    pub(crate) health: Health,
    suspicions: Suspicions,
    /// When the last packet or frame arrived.
    heard_at: Time,
    /// How many members do not probe, because their daemons watch them.
    covered: usize,
    /// How many others can confirm a suspicion, while many links are lost.
    witnesses: Option<usize>,
    /// The lowest SWIM incarnation number at which this node has not been accused yet.
    unrefuted: Incarnation,
    /// The timer of the next gossip round, held back while there is nothing to gossip.
    paused_gossip: Option<(Time, Timer<SwimId>)>,
    /// When the gossip backlog was last empty.
    told_at: Time,
    transmissions: u8,
    /// Whether a member may have become suspect, or may have stopped being it.
    doubt: bool,
}

impl Swim {
    pub(crate) fn new(identity: Identity, tempo: Tempo, rng: ChaCha8Rng) -> Self {
        let config = tempo.foca(1);
        Swim {
            transmissions: config.max_transmissions.get(),
            foca: Foca::with_custom_broadcast(
                SwimId(identity),
                config,
                rng,
                PacketCodec,
                NoCustomBroadcast,
            ),
            tempo,
            timers: BTreeMap::new(),
            submitted: 0,
            token: 0,
            effects: Effects::default(),
            health: Health::default(),
            suspicions: Suspicions::default(),
            heard_at: Time::ZERO,
            covered: 0,
            witnesses: None,
            unrefuted: 0,
            paused_gossip: None,
            told_at: Time::ZERO,
            doubt: false,
        }
    }

    /// This node's identity.
    pub(crate) fn identity(&self) -> SwimId {
        *self.foca.identity()
    }

    /// How many members are active, this node not counted.
    pub(crate) fn active(&self) -> usize {
        self.foca.num_members()
    }

    /// How many nodes probe, this one included.
    pub(crate) fn probers(&self) -> usize {
        self.active().saturating_sub(self.covered) + 1
    }

    pub(crate) fn set_covered(&mut self, covered: usize) {
        self.covered = covered;
    }

    /// Says how many other members are in reach to confirm suspicions; `None` if most are.
    pub(crate) fn set_witnesses(&mut self, witnesses: Option<usize>) {
        if std::mem::replace(&mut self.witnesses, witnesses) != witnesses {
            self.suspicions
                .shorten_all(self.identity().id(), self.patience());
        }
    }

    /// The accusers of all suspects.
    pub(crate) fn doubts(&self) -> impl Iterator<Item = &Doubt> {
        self.suspicions.doubts()
    }

    /// Whether many links are lost.
    pub(crate) fn has_few_witnesses(&self) -> bool {
        self.witnesses.is_some()
    }

    fn patience(&self) -> Patience {
        let patience = self.tempo.patience(self.probers());
        let witnesses = self.witnesses.map_or(usize::MAX, |count| count.max(1));
        Patience {
            confirmations: patience.confirmations.min(witnesses),
            ..patience
        }
    }

    /// A packet without updates.
    pub(crate) fn packet(&self, to: SwimId, message: Message<SwimId>) -> Vec<u8> {
        packet_of(self.identity(), self.unrefuted, to, message, &[])
    }

    pub(crate) fn send(&mut self, to: SwimId, message: Message<SwimId>) {
        self.effects
            .sends
            .push((to, self.packet(to, message).into()));
    }

    /// The next deadline.
    pub(crate) fn deadline(&self) -> Option<Time> {
        let timer = self.timers.first_key_value().map(|((at, _), _)| *at);
        Time::first_of([timer, self.suspicions.deadline()])
    }

    /// The effects since the last call, if there are any.
    pub(crate) fn take_effects(&mut self) -> Option<Effects> {
        (!self.effects.is_empty()).then(|| std::mem::take(&mut self.effects))
    }

    /// Takes in a packet that was parsed before.
    pub(crate) fn on_packet(&mut self, now: Time, bytes: &[u8]) {
        self.attempt(now, |foca, effects| foca.handle_data(bytes, effects));
    }

    /// Lets `foca` know about members.
    pub(crate) fn apply(&mut self, now: Time, members: impl IntoIterator<Item = Member<SwimId>>) {
        self.attempt(now, |foca, effects| {
            foca.apply_many(members.into_iter(), true, effects)
        });
    }

    /// Adds a member without gossiping it, because its record announces it.
    pub(crate) fn admit(&mut self, now: Time, node: SwimId) {
        self.attempt(now, |foca, effects| {
            foca.apply_many(std::iter::once(Member::alive(node)), false, effects)
        });
    }

    /// Asks a node to admit this one.
    pub(crate) fn announce(&mut self, now: Time, to: Identity) {
        self.attempt(now, |foca, effects| foca.announce(SwimId(to), effects));
    }

    /// Continues in another incarnation.
    pub(crate) fn change_identity(&mut self, now: Time, node: SwimId) {
        self.attempt(now, |foca, effects| foca.change_identity(node, effects));
        self.effects.renewed = Some(node);
    }

    /// Resumes probing after a change of identity, which `foca` puts off until a packet arrives.
    pub(crate) fn reconnect(&mut self, now: Time) {
        self.unrefuted = 0;
        self.apply(now, []);
    }

    /// The time before which every update has been gossiped in full.
    pub(crate) fn told_at(&self) -> Time {
        self.told_at
    }

    /// Forgets that an incarnation is down.
    pub(crate) fn forget(&mut self, now: Time, node: Identity) {
        self.attempt(now, |foca, effects| {
            foca.handle_timer(Timer::RemoveDown(SwimId(node)), effects)
        });
    }

    /// All that `foca` knows: active members and those that are down.
    pub(crate) fn states(&self) -> impl Iterator<Item = &Member<SwimId>> {
        self.foca.iter_membership_state()
    }

    /// What `foca` knows about one node.
    pub(crate) fn state(&self, id: NodeId) -> Option<&Member<SwimId>> {
        self.states().find(|member| member.id().id() == id)
    }

    /// Sets the flag that [`Swim::in_doubt`] returns.
    pub(crate) fn set_doubt(&mut self, doubt: bool) {
        self.doubt = doubt;
    }

    /// Whether a member may have become suspect, or may have stopped being suspect.
    pub(crate) fn in_doubt(&self) -> bool {
        self.doubt
    }

    /// Runs the timers that are due.
    ///
    /// Periodic timers are rescheduled from `now`, so each runs once however late the call comes.
    /// A node that `is_watched` by its daemon asks nobody for members.
    pub(crate) fn on_timeout(&mut self, now: Time, is_watched: bool) {
        while let Some(timer) = self.take_due(now) {
            match timer {
                Timer::PeriodicAnnounce(_) if is_watched => {
                    self.submit(now + self.tempo.announce_period, timer);
                }
                Timer::ChangeSuspectToDown {
                    member_id,
                    incarnation,
                    ..
                } if self.is_refuted(member_id, incarnation) => {}
                timer => self.attempt(now, |foca, effects| foca.handle_timer(timer, effects)),
            }
        }
    }

    /// A timer that is due, or that of an expired suspicion.
    fn take_due(&mut self, now: Time) -> Option<Timer<SwimId>> {
        let timer = self.timers.first_entry();
        match timer.filter(|entry| entry.key().0 <= now) {
            Some(entry) => Some(entry.remove()),
            None => {
                if self.is_deaf(now) {
                    self.suspicions.wait_until(now + self.tempo.silence());
                }
                let (member_id, incarnation) = self.suspicions.take_due(now)?;
                Some(Timer::ChangeSuspectToDown {
                    member_id,
                    incarnation,
                    token: self.token,
                })
            }
        }
    }

    /// Gossips all updates at once, so that no later round wakes this node.
    pub(crate) fn finish_gossip(&mut self, now: Time) {
        for _ in 0..self.transmissions {
            if self.foca.updates_backlog() > 0 {
                self.attempt(now, |foca, effects| foca.gossip(effects));
            }
        }
        if self.foca.updates_backlog() == 0 {
            let is_gossip = |timer: &Timer<SwimId>| matches!(timer, Timer::PeriodicGossip(_));
            let key = self
                .timers
                .iter()
                .find(|(_, timer)| is_gossip(timer))
                .map(|(key, _)| *key);
            if let Some(((at, _), timer)) = key.and_then(|key| self.timers.remove_entry(&key)) {
                self.paused_gossip = Some((at, timer));
            }
        }
    }

    /// Shifts all timers by the time for which this process did not run.
    ///
    /// A stalled process has not read the answers of its suspects yet, and must not declare them down as soon as it resumes.
    pub(crate) fn put_off(&mut self, late: Duration) {
        self.health.worsen();
        self.suspicions.put_off(late);
        let timers = std::mem::take(&mut self.timers).into_iter();
        self.timers = timers
            .map(|((at, order), timer)| ((at + late, order), timer))
            .collect();
    }

    /// Adapts to the size of the mesh. A node that `is_watched` gossips to its daemon alone.
    pub(crate) fn adapt(&mut self, is_watched: bool) {
        let config = self.tempo.foca(if is_watched { 2 } else { self.probers() });
        if config.max_transmissions.get() != self.transmissions {
            self.transmissions = config.max_transmissions.get();
            // Only the fields that may change differ, so this cannot be refused.
            let _ = self.foca.set_config(config);
        }
    }

    /// Runs what may fail without harm: a bad packet, or one that found no room.
    fn attempt(
        &mut self,
        now: Time,
        call: impl FnOnce(&mut Inner, &mut Effects) -> Result<(), Error>,
    ) {
        let _ = call(&mut self.foca, &mut self.effects);
        let mut timers = std::mem::take(&mut self.effects.timers);
        for (after, timer) in timers.drain(..) {
            match timer {
                // It is never run: see the module `probing`.
                Timer::ProbeRandomMember(token) => self.accept_token(token),
                Timer::PeriodicGossip(_) => self.paused_gossip = Some((now + after, timer)),
                timer => self.submit(now + after, timer),
            }
        }
        // Reuses the vector's capacity.
        self.effects.timers = timers;
        self.resume_gossip(now);
    }

    /// Resumes the gossip rounds on their original schedule, if there is something to gossip.
    ///
    /// Left to itself, `foca` would wake up for every round, empty ones included.
    fn resume_gossip(&mut self, now: Time) {
        if self.foca.updates_backlog() == 0 {
            self.told_at = now;
            return;
        }
        if let Some((due, timer)) = self.paused_gossip.take() {
            let at = due.in_step(self.tempo.gossip_period, now);
            self.submit(at, timer);
        }
    }

    fn submit(&mut self, at: Time, timer: Timer<SwimId>) {
        self.submitted += 1;
        self.timers.insert((at, self.submitted), timer);
    }

    /// Drops the timers of former tokens, which would otherwise pile up when a member flaps.
    fn accept_token(&mut self, token: foca::TimerToken) {
        if token != self.token {
            self.token = token;
            self.timers
                .retain(|_, timer| token_of(timer) == Some(token));
            // The suspicions belong to the former token too.
            self.suspicions.clear_own();
            self.paused_gossip = None;
        }
    }

    pub(crate) fn audit(&self, audit: &mut Audit) {
        self.suspicions.audit(audit);
    }
}

fn token_of(timer: &Timer<SwimId>) -> Option<foca::TimerToken> {
    match timer {
        Timer::ProbeRandomMember(token)
        | Timer::SendIndirectProbe { token, .. }
        | Timer::ChangeSuspectToDown { token, .. }
        | Timer::PeriodicAnnounce(token)
        | Timer::PeriodicAnnounceDown(token)
        | Timer::PeriodicGossip(token) => Some(*token),
        Timer::RemoveDown(_) => None,
    }
}

/// Whether SWIM counts a member in this state as alive.
pub(crate) fn is_active(member: &Member<SwimId>) -> bool {
    member.state() != State::Down
}

/// How accusations start, spread and end.
impl Swim {
    /// Suspects a member that a peer has declared down, as if the suspicion were fully confirmed.
    pub(crate) fn accuse(&mut self, now: Time, node: SwimId, incarnation: Incarnation) {
        if self.suspicions.is_accused(node, incarnation) {
            return;
        }
        self.apply(now, [Member::new(node, incarnation, State::Suspect)]);
        let patience = self.patience();
        self.suspicions.believe(now, node, incarnation, patience);
        self.doubt = true;
    }

    /// Another node's probe of a member failed; returns the merged doubt if it is news.
    pub(crate) fn on_doubt(&mut self, now: Time, doubt: Doubt) -> Option<Doubt> {
        if doubt.id == self.identity().id() {
            let own = Member::new(self.identity(), doubt.incarnation, State::Suspect);
            if doubt.epoch == self.identity().epoch() {
                self.on_accused(doubt.incarnation);
                self.apply(now, [own]);
            }
            return None;
        }
        if self.suspicions.knows(&doubt) {
            return None;
        }
        let state = self.state(doubt.id)?;
        let node = *state.id();
        let incarnation = state.incarnation();
        if node.epoch() != doubt.epoch || incarnation > doubt.incarnation || !is_active(state) {
            return None;
        }
        if incarnation < doubt.incarnation || state.state() == State::Alive {
            self.apply(now, [Member::new(node, doubt.incarnation, State::Suspect)]);
        }
        self.doubt = true;
        let patience = self.patience();
        self.suspicions.hear(self.identity().id(), doubt, patience)
    }

    /// A packet or frame arrived.
    ///
    /// After a silence this node has missed the answers of its suspects too, so it gives them another round trip.
    pub(crate) fn on_heard(&mut self, now: Time) {
        if self.is_deaf(now) {
            self.suspicions.wait_until(now + self.tempo.probe_rtt);
        }
        self.heard_at = now;
    }

    /// Whether nothing has arrived for so long that this node is likely to be at fault itself.
    ///
    /// That does not apply if it suspects every member that probes, because no peer is left to hear from.
    fn is_deaf(&self, now: Time) -> bool {
        let silent = now.since(self.heard_at) > self.tempo.silence();
        silent && self.suspicions.count() + 1 < self.probers()
    }

    /// A peer suspects this node, which refutes it.
    pub(crate) fn on_accused(&mut self, incarnation: Incarnation) {
        if incarnation >= self.unrefuted {
            self.unrefuted = incarnation.saturating_add(1);
            self.health.worsen();
        }
    }

    /// Forgets the suspicions that were refuted or have expired, and returns all suspects, regardless of the accuser, in the order of their ids.
    pub(crate) fn take_stock(&mut self) -> Vec<Member<SwimId>> {
        let suspect = |state: &&Member<SwimId>| state.state() == State::Suspect;
        let suspects: BTreeMap<NodeId, &Member<SwimId>> = self
            .foca
            .iter_membership_state()
            .filter(suspect)
            .map(|state| (state.id().id(), state))
            .collect();
        self.suspicions.retain(|id| {
            let state = suspects.get(&id)?;
            Some((*state.id(), state.incarnation()))
        });
        suspects.into_values().cloned().collect()
    }

    /// Lets no suspicion end sooner than a fully confirmed one that begins at this time.
    pub(crate) fn extend_suspicions(&mut self, from: Time) {
        self.suspicions.wait_until(from + self.patience().least);
    }

    /// Leaves it to other nodes to declare this node's suspects down.
    pub(crate) fn drop_suspicions(&mut self) {
        self.suspicions.clear_own();
    }

    pub(crate) fn suspects_any(&self) -> bool {
        self.suspicions.count() > 0
    }

    /// Whether this node suspects another one.
    pub(crate) fn suspects(&self, id: NodeId) -> bool {
        self.suspicions.accuses(id)
    }

    /// Since when this node suspects another one, if it does.
    pub(crate) fn suspected_since(&self, id: NodeId) -> Option<Time> {
        self.suspicions.since(id)
    }

    /// A probe has failed: the member is declared down unless it refutes.
    pub(crate) fn suspect(&mut self, now: Time, node: SwimId, incarnation: Incarnation) {
        if self
            .state(node.id())
            .is_none_or(|state| *state.id() != node)
        {
            return;
        }
        self.apply(now, [Member::new(node, incarnation, State::Suspect)]);
        // The member may meanwhile have refuted another node's suspicion.
        if self.is_refuted(node, incarnation) {
            return;
        }
        self.doubt = true;
        let patience = self.patience();
        let me = self.identity().id();
        let doubt = self.suspicions.accuse(now, me, node, incarnation, patience);
        self.effects.doubts.extend(doubt);
    }

    /// Whether a suspicion was refuted in time, so that its timer must not run.
    ///
    /// `foca` leaves such a member alive but still tells it that it is down, and the member would change its incarnation needlessly.
    fn is_refuted(&self, node: SwimId, incarnation: Incarnation) -> bool {
        let suspect = Member::new(node, incarnation, State::Suspect);
        self.states().all(|state| *state != suspect)
    }
}

#[cfg(test)]
mod tests {
    use foca::Message;
    use rand::SeedableRng;

    use super::*;
    use crate::wire::codec::{packet, parse};
    use crate::{Epoch, Profile};

    fn node(number: u8) -> SwimId {
        SwimId(Identity {
            id: NodeId::from_bytes([number; 32]),
            epoch: Epoch(1),
            addr: ([127, 0, 0, 1], 7400 + u16::from(number)).into(),
        })
    }

    #[test]
    fn a_member_that_refutes_every_suspicion_is_never_told_that_it_is_down() {
        let tempo = Tempo::of(Profile::Local);
        let mut swim = Swim::new(node(1).0, tempo, ChaCha8Rng::seed_from_u64(1));
        let mut now = Time::ZERO;
        let end = Time::from_millis(60_000);
        swim.apply(now, [Member::alive(node(2))]);
        let mut suspicions = 0;
        while now < end {
            let incarnation = swim
                .state(node(2).id())
                .expect("it is a member")
                .incarnation();
            swim.suspect(now, node(2), incarnation);
            now = now + tempo.probe_period;
            swim.on_timeout(now, false);
            let effects = swim.take_effects().unwrap_or_default();
            for (to, bytes) in effects.sends {
                let message = parse(&bytes).expect("well-formed").header.message;
                assert_ne!(message, Message::TurnUndead, "to {to:?} at {now}");
            }
            let other = swim.state(node(2).id()).expect("it is a member").clone();
            if other.state() == State::Suspect {
                suspicions += 1;
                let refuted = Member::new(node(2), other.incarnation() + 1, State::Alive);
                swim.apply(now, [refuted]);
            }
        }
        assert!(suspicions > 5, "{suspicions}");
    }

    #[test]
    fn an_accusation_is_news_in_every_incarnation() {
        let tempo = Tempo::of(Profile::Local);
        let mut swim = Swim::new(node(1).0, tempo, ChaCha8Rng::seed_from_u64(1));
        swim.apply(Time::ZERO, [Member::alive(node(2))]);
        swim.on_accused(3);
        let undead = packet(node(2), node(1), Message::TurnUndead, &[]);
        swim.on_packet(Time::ZERO, &undead);
        assert_eq!(swim.identity().epoch(), Epoch(2));
        swim.reconnect(Time::ZERO);
        let second = Duration::from_secs(1);
        let before = swim.health.scale(second);
        swim.on_accused(0);
        assert!(swim.health.scale(second) > before);
    }
}
