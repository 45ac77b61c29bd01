//! Group membership: the bootstrap, and reconfigurations.
//!
//! The last entry of a group names the members of the next one, which continues from its state.
//! That is how a restarted process gets its vote back, and how a group changes its size.
//! Unlike Raft's joint consensus, a reconfiguration closes one log and opens the next, as in Stoppable Paxos (Lamport, Malkhi and Zhou).
//!
//! An idle group *quiesces*: its driver calls [`Seat::tick`] rarely.
//! A voter that has work, or misses a peer, wakes up, and its hellos wake the others.
//!
//! | file | contents |
//! | --- | --- |
//! | `peers.rs` | the processes in the other seats |
//! | `bootstrap.rs` | who may bootstrap a group |
//! | `reconfiguration.rs` | the members of the next group |
//! | `storage.rs` | what waits for the state directory |
//! | `usage.rs` | how the electors learn which channels a generation has used |

mod bootstrap;
mod peers;
mod reconfiguration;
mod storage;
mod usage;

use std::mem;

use rand::rngs::ChaCha8Rng;
use rand::{RngExt as _, SeedableRng as _};
use serde::{Deserialize, Serialize};

use self::bootstrap::Recovery;
use self::peers::{Affiliation, PeerStatus, Peers, Presence};
pub use self::storage::Directory;
use self::usage::UsageReport;
use crate::durable::{Configuration, DurableState, PastGeneration, Roster};
use crate::machine::{Entry, StateMachine};
use crate::replica::{LogIndex, Message, Replica};
use crate::voter::{Generation, GroupId, SEATS_MAX, Seats, Voter};
use crate::wait_reason::WaitReason;

/// A voter stays awake for this many ticks after its last activity.
const AWAKE_TICKS: u8 = 20;
/// A member that has lacked a quorum for this many ticks gives way to a group that has one.
const YIELD_AFTER_TICKS: u16 = 20;
/// A voter that reaches no peer waits this many ticks before it assumes that no group exists, and longer if it remembers a group.
const ALONE_TICKS: u16 = 60;
const ALONE_WITH_ROSTER_TICKS: u16 = 200;
/// The most messages that wait for the state directory. The protocol repeats those that are dropped.
const HELD_MAX: usize = 64;

/// A message from one seat to another, with its sender.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(bound(
    serialize = "M: Serialize, M::Command: Serialize",
    deserialize = "M: Deserialize<'de>, M::Command: Deserialize<'de>"
))]
pub struct Envelope<M: StateMachine> {
    /// The sender.
    from: Voter,
    body: Body<M>,
}

impl<M: StateMachine> Envelope<M> {
    /// Whether the message brings its receiver into a group.
    pub(crate) fn is_join(&self) -> bool {
        matches!(self.body, Body::Join { .. })
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(bound(
    serialize = "M: Serialize, M::Command: Serialize",
    deserialize = "M: Deserialize<'de>, M::Command: Deserialize<'de>"
))]
enum Body<M: StateMachine> {
    /// Sent with every tick to a seat that is silent.
    Hello(Presence),
    /// A consensus message between the voters of one group.
    Replica(GroupId, Message<M>),
    /// The receiver is a member of this group, and starts from this snapshot.
    Join {
        group: GroupId,
        members: Vec<Voter>,
        commit_index: LogIndex,
        state: M,
    },
    /// This group has succeeded the receiver's, and does not include the receiver.
    Dismiss(GroupId),
    /// Sent with every tick to the seats that are reachable.
    HelloWithStatus(Presence, Box<PeerStatus>, UsageReport),
}

/// Two groups that both had a majority have met.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rival {
    /// A seat of the other group.
    pub seat: u8,
    /// Whether this voter has left its group for the other one.
    pub prevails: bool,
}

/// Decides which of two groups survives when they meet.
///
/// The larger group wins, since a wrong flag bootstraps a smaller one. At equal size the later group wins, because its fences are higher.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Precedence {
    size: usize,
    generation: Generation,
}

impl Precedence {
    /// Whether both belong to the same generation.
    pub fn is_related_to(self, other: Precedence) -> bool {
        self.generation == other.generation
    }
}

/// The group in which a voter votes.
struct Group<M: StateMachine> {
    id: GroupId,
    members: Vec<Voter>,
    replica: Replica<M>,
}

enum Phase<M: StateMachine> {
    Free,
    Bootstrapping(Vec<Voter>),
    Member(Box<Group<M>>),
}

/// The process in one seat.
pub struct Seat<M: StateMachine> {
    me: Voter,
    seats: u8,
    /// The wall clock's milliseconds, in the units of the voters' numbers.
    clock: u64,
    may_bootstrap: bool,
    phase: Phase<M>,
    /// For how many ticks the voter has been in this phase without a quorum.
    waited_ticks: u16,
    awake_ticks: u8,
    is_leaving: bool,
    recovery: Option<Recovery>,
    /// Whether the voter knew of any group before it entered its current one.
    may_have_predecessor: bool,
    peers: Peers,
    durable: DurableState,
    past: Option<PastGeneration>,
    directory: Option<Directory>,
    /// The write in flight.
    storing: Option<DurableState>,
    /// The last rival group that was reported.
    known_rival: Option<Generation>,
    rival: Option<Rival>,
    envelopes: Vec<(u8, Envelope<M>)>,
    effects: Vec<M::Effect>,
    rng: ChaCha8Rng,
}

impl<M: StateMachine> Seat<M> {
    /// A process without a state directory that has just taken a seat: `seat` of `seats`, from 1.
    ///
    /// `number` is larger than that of every process that had this seat before; the wall clock's milliseconds serve.
    /// `seed` has to differ from that of every other process.
    pub fn new(seat: u8, seats: u8, number: u64, seed: u64) -> Self {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let me = Voter::new(seat, number.max(1), None, rng.random());
        Seat {
            me,
            seats,
            clock: number,
            may_bootstrap: true,
            phase: Phase::Free,
            waited_ticks: 0,
            awake_ticks: AWAKE_TICKS,
            is_leaving: false,
            recovery: None,
            may_have_predecessor: false,
            peers: Peers::new(),
            durable: DurableState::default(),
            past: None,
            directory: None,
            storing: None,
            known_rival: None,
            rival: None,
            envelopes: Vec::new(),
            effects: Vec::new(),
            rng,
        }
    }

    /// Gives the process its state directory, before its first tick. Without one, the process can only vote alone.
    pub fn use_directory(&mut self, directory: Directory) {
        self.durable = directory.stored.clone();
        self.complete_stored_usage();
        self.past = self.durable.past();
        self.directory = Some(directory);
        self.renew_identity();
    }

    /// Forbids a bootstrap until this voter has been a member of a group.
    pub(crate) fn only_join(&mut self) {
        self.may_bootstrap = false;
    }

    /// Sets the seats that are held by nodes of the mesh.
    pub(crate) fn set_taken(&mut self, taken: Seats) {
        self.peers.taken = taken.iter().filter(|seat| *seat != self.me.seat).collect();
        self.wake();
    }

    pub(crate) fn set_clock(&mut self, clock: u64) {
        self.clock = clock;
    }

    /// The current identity of this voter.
    pub fn voter(&self) -> Voter {
        self.me
    }

    /// The number of seats that the voter asks for.
    pub fn seats(&self) -> u8 {
        self.seats
    }

    /// The group in which the voter votes, with the members.
    pub fn group(&self) -> Option<(GroupId, &[Voter])> {
        match &self.phase {
            Phase::Member(group) => Some((group.id, &group.members)),
            _ => None,
        }
    }

    /// The members of the voter's group; none if it has no group.
    pub fn members(&self) -> &[Voter] {
        self.group().map_or(&[], |(_, members)| members)
    }

    fn is_member(&self, voter: Voter) -> bool {
        self.members().contains(&voter)
    }

    /// The voter's replica of the group's log.
    pub fn replica(&self) -> Option<&Replica<M>> {
        match &self.phase {
            Phase::Member(group) => Some(&group.replica),
            _ => None,
        }
    }

    /// Whether the voter votes, and reaches a majority of its group.
    pub fn has_quorum(&self) -> bool {
        self.replica().is_some_and(Replica::reaches_quorum)
    }

    /// The precedence of the voter's group.
    pub(crate) fn precedence(&self) -> Option<Precedence> {
        let (id, members) = self.group()?;
        let size = members.len();
        let generation = id.generation;
        Some(Precedence { size, generation })
    }

    /// Whether another generation may have come before that of the voter's group.
    pub(crate) fn may_have_predecessor(&self) -> bool {
        self.may_have_predecessor
    }

    /// The seat of the voter that leads its group, as far as is known.
    pub fn leader(&self) -> Option<u8> {
        let leader = self.replica()?.leader()?;
        Some(self.members().get(leader)?.seat)
    }

    /// As the leader, the seats of the followers that learn of commits no later than it does.
    pub fn informed_seats(&self) -> Vec<u8> {
        let informed = self.replica().map(Replica::informed_followers);
        let informed = informed.into_iter().flatten();
        informed.map(|voter| self.members()[voter].seat).collect()
    }

    /// The other members that are reachable.
    pub(crate) fn reachable_members(&self) -> impl Iterator<Item = Voter> {
        let reachable = self.peers.reachable().map(|peer| peer.voter);
        reachable.filter(|voter| self.is_member(*voter))
    }

    /// Whether a node outside the voter's group holds a seat, and may belong to another group.
    pub(crate) fn suspects_rival(&self) -> bool {
        let is_ours = |seat| self.members().iter().any(|member| member.seat == seat);
        let is_free = |seat| {
            let peer = self.peers.reachable_in(seat);
            peer.is_some_and(|peer| peer.presence.affiliation == Affiliation::Free)
        };
        let mut taken = self.peers.taken.iter();
        taken.any(|seat| !is_ours(seat) && !is_free(seat))
    }

    /// What keeps this voter from being a full member of a working group.
    pub(crate) fn wait_reason(&self) -> Option<WaitReason> {
        match &self.phase {
            Phase::Member(_) if !self.has_quorum() => Some(WaitReason::NoQuorum),
            _ if self.is_roster_unsynced() => Some(WaitReason::Storing),
            Phase::Free => Some(self.founders().err().unwrap_or(WaitReason::Bootstrapping)),
            Phase::Bootstrapping(_) => Some(WaitReason::Bootstrapping),
            Phase::Member(group) => (!group.replica.has_leader()).then_some(WaitReason::Electing),
        }
    }

    /// Whether this voter has waited long enough to have discovered any existing group.
    pub(crate) fn has_finished_discovery(&self) -> bool {
        let ticks = match self.durable.roster.group {
            Some(_) => ALONE_WITH_ROSTER_TICKS,
            None => ALONE_TICKS,
        };
        let has_reachable_peer = self.peers.reachable().next().is_some();
        self.peers.silent().is_empty() && (has_reachable_peer || self.waited_ticks > ticks)
    }

    /// Whether this voter is awake, and every reachable peer has sent a hello since it woke up.
    pub(crate) fn is_current(&self) -> bool {
        !self.is_quiesced() && self.peers.are_fresh()
    }

    /// Whether the group is idle, so that the next tick can wait.
    pub(crate) fn is_quiesced(&self) -> bool {
        self.awake_ticks == 0
    }

    /// Makes the group tick at its full rate for a while.
    pub(crate) fn wake(&mut self) {
        self.stay_awake(AWAKE_TICKS);
    }

    fn stay_awake(&mut self, ticks: u8) {
        if self.is_quiesced() && ticks > 0 {
            self.peers.reset_timeouts();
            if let Phase::Member(group) = &mut self.phase {
                group.replica.reset_timeouts();
            }
        }
        self.awake_ticks = self.awake_ticks.max(ticks.min(AWAKE_TICKS));
    }

    /// Whether the group works, and nothing is in flight.
    fn may_quiesce(&self) -> bool {
        let is_drained = self.replica().is_some_and(Replica::is_drained);
        is_drained && self.wait_reason().is_none() && !self.peers.is_any_overdue()
    }

    /// The messages to send, each with its destination seat.
    pub fn take_envelopes(&mut self) -> Vec<(u8, Envelope<M>)> {
        if self.is_roster_unsynced() {
            self.envelopes.truncate(HELD_MAX);
            return Vec::new();
        }
        mem::take(&mut self.envelopes)
    }

    /// The effects of the committed commands, in log order.
    ///
    /// A voter that installs a snapshot skips the effects that it covers.
    pub fn take_effects(&mut self) -> Vec<M::Effect> {
        mem::take(&mut self.effects)
    }

    /// The rival group that was met since the last call.
    pub(crate) fn take_rival(&mut self) -> Option<Rival> {
        self.rival.take()
    }

    /// Appends commands if this voter leads and has room; returns how many it took.
    pub fn append(&mut self, commands: impl IntoIterator<Item = M::Command>) -> usize {
        let Phase::Member(group) = &mut self.phase else {
            return 0;
        };
        let taken = group
            .replica
            .append(commands.into_iter().map(Entry::Command));
        if taken > 0 {
            self.wake();
        }
        self.advance();
        taken
    }

    /// Reports that the node in a seat has fallen silent.
    pub(crate) fn handle_silence(&mut self, seat: u8) {
        if let Phase::Member(group) = &mut self.phase
            && let Some(voter) = group.members.iter().position(|voter| voter.seat == seat)
        {
            group.replica.handle_silence(voter);
            self.advance();
        }
    }

    /// Asks the group whether this voter still leads: see [`Replica::confirm`].
    pub fn confirm(&mut self) -> Option<u64> {
        let Phase::Member(group) = &mut self.phase else {
            return None;
        };
        let round = group.replica.confirm();
        self.advance();
        round
    }

    /// Advances the timers, and sends hellos and heartbeats.
    pub fn tick(&mut self) {
        self.peers.tick();
        self.waited_ticks = if self.has_quorum() {
            0
        } else {
            self.waited_ticks.saturating_add(1)
        };
        self.leave_if_stuck();
        self.try_bootstrap();
        self.remember_state();
        let nonce = self.rng.random();
        if let Phase::Member(group) = &mut self.phase {
            group.replica.tick(nonce);
        }
        if self.may_quiesce() {
            self.awake_ticks = self.awake_ticks.saturating_sub(1);
        } else {
            self.wake();
        }
        for seat in 1..=SEATS_MAX {
            let is_known = self.peers.last_in(seat).is_some() || self.peers.taken.contains(seat);
            if seat != self.me.seat && (seat <= self.seats || is_known) {
                self.send_hello(seat);
            }
        }
        self.maybe_reconfigure();
        self.advance();
    }

    fn send_hello(&mut self, seat: u8) {
        let affiliation = match &self.phase {
            Phase::Free => Affiliation::Free,
            Phase::Bootstrapping(members) => Affiliation::Bootstrapping(members.clone()),
            Phase::Member(group) => Affiliation::Member(group.id),
        };
        let presence = Presence {
            seats: self.seats,
            affiliation,
            may_bootstrap: self.may_bootstrap,
        };
        if self.peers.reachable_in(seat).is_none() {
            return self.send(seat, Body::Hello(presence));
        }
        let status = PeerStatus {
            durable: self.durable.clone(),
            reserved: self.own_reserve(),
            past: self.past,
            has_quorum: self.has_quorum(),
            is_leaving: self.is_leaving,
            recovers_with: self.recovery.map(|recovery| recovery.seats),
            awake_ticks: self.awake_ticks,
        };
        let usage = self.usage_report_for(seat);
        self.send(
            seat,
            Body::HelloWithStatus(presence, Box::new(status), usage),
        );
    }

    /// Handles a message from another seat.
    pub fn handle(&mut self, envelope: Envelope<M>) {
        let Envelope { from, body } = envelope;
        if from.seat == self.me.seat || !(1..=SEATS_MAX).contains(&from.seat) {
            return;
        }
        if !self.is_member(from) {
            self.wake();
        }
        let members = match &self.phase {
            Phase::Member(group) => &group.members[..],
            _ => &[],
        };
        let is_occupant = self.peers.observe(from, members);
        match body {
            Body::Hello(presence) => self.on_hello(from, is_occupant, &presence, None),
            Body::HelloWithStatus(presence, status, usage) if status.durable.is_valid() => {
                let is_complete = self.on_usage_report(from, &usage);
                self.on_hello(
                    from,
                    is_occupant,
                    &presence,
                    is_complete.then_some(&*status),
                );
            }
            Body::Replica(id, message) if is_occupant => self.on_replica_message(from, id, message),
            Body::Join {
                group,
                members,
                commit_index,
                state,
            } if is_occupant && self.may_join(group, &members) => {
                self.enter(group, members, commit_index, state);
            }
            Body::Dismiss(successor) if is_occupant && self.is_replaced_by(successor) => {
                self.become_free();
            }
            _ => {}
        }
        self.advance();
    }

    fn is_replaced_by(&self, successor: GroupId) -> bool {
        match &self.phase {
            Phase::Free => false,
            // The voter's group has begun, and continues without it.
            Phase::Bootstrapping(members) => Generation::of(members) == successor.generation,
            Phase::Member(own) => is_before(own.id, successor),
        }
    }

    fn on_hello(
        &mut self,
        from: Voter,
        is_occupant: bool,
        presence: &Presence,
        status: Option<&PeerStatus>,
    ) {
        // A voter that sends no status may not receive this voter's hellos.
        self.stay_awake(status.map_or(AWAKE_TICKS, |status| status.awake_ticks.saturating_sub(1)));
        if is_occupant {
            self.peers.on_hello(from, presence, status);
        }
        if let Some(status) = status {
            self.merge_durable(&status.durable);
        }
        let theirs = match &presence.affiliation {
            Affiliation::Member(group) => Some(*group),
            _ => None,
        };
        match (&self.phase, theirs) {
            (Phase::Member(own), Some(theirs)) if own.id.generation != theirs.generation => {
                if let Some(status) = status.filter(|status| status.has_quorum) {
                    self.on_rival(from, theirs.generation, status);
                }
            }
            (Phase::Member(own), _)
                if is_occupant && theirs.is_none_or(|theirs| is_before(theirs, own.id)) =>
            {
                self.send_membership(from);
            }
            // Every founder has committed itself to the bootstrap, or the peer could not be in this group.
            (Phase::Bootstrapping(members), Some(theirs)) if theirs == first_group(members) => {
                self.enter_first(members.clone());
            }
            _ => {}
        }
    }

    /// Merges a peer's durable state, except for what this voter's own group determines.
    fn merge_durable(&mut self, theirs: &DurableState) {
        match &self.phase {
            Phase::Free => self.durable.merge(theirs),
            Phase::Bootstrapping(_) | Phase::Member(_) if self.is_before_opening() => {
                self.durable.inherited = self.durable.inherited.max(theirs.inherited);
            }
            _ => {}
        }
    }

    fn is_before_opening(&self) -> bool {
        self.replica()
            .is_none_or(|replica| !replica.state().is_open())
    }

    /// Handles a hello from a working group of another generation. This voter yields if its own group does not work, or the other has precedence.
    fn on_rival(&mut self, from: Voter, generation: Generation, status: &PeerStatus) {
        let group = status.durable.roster.group.as_ref();
        let size = group.map_or(0, |group| group.members.len());
        let prevails = if self.has_quorum() {
            Some(Precedence { size, generation }) > self.precedence()
        } else {
            self.waited_ticks > YIELD_AFTER_TICKS
        };
        if self.has_quorum() && self.known_rival.replace(generation) != Some(generation) {
            let seat = from.seat;
            self.rival = Some(Rival { seat, prevails });
        }
        if prevails {
            // The other group reports the meeting too.
            self.send_hello(from.seat);
            self.become_free();
            self.durable.roster = status.durable.roster.clone();
        }
    }

    fn on_replica_message(&mut self, from: Voter, id: GroupId, message: Message<M>) {
        let Phase::Member(group) = &mut self.phase else {
            return;
        };
        if id == group.id {
            let index = group.members.iter().position(|member| *member == from);
            if let Some(index) = index {
                group.replica.handle(index, message);
            }
        } else if is_before(id, group.id) {
            self.send_membership(from);
        }
    }

    /// Tells a voter that is not in this group whether it is a member.
    fn send_membership(&mut self, to: Voter) {
        let Phase::Member(group) = &self.phase else {
            return;
        };
        let body = if group.members.contains(&to) {
            Body::Join {
                group: group.id,
                members: group.members.clone(),
                commit_index: group.replica.commit_index(),
                state: group.replica.state().clone(),
            }
        } else {
            Body::Dismiss(group.id)
        };
        self.send(to.seat, body);
    }

    /// Whether a group names this voter, and comes after the one in which it is.
    fn may_join(&self, group: GroupId, members: &[Voter]) -> bool {
        members.contains(&self.me)
            && Configuration::of(group, members).is_valid()
            && match &self.phase {
                Phase::Free => true,
                Phase::Bootstrapping(members) => Generation::of(members) == group.generation,
                Phase::Member(own) => is_before(own.id, group),
            }
    }

    /// Enters a group that continues from this state, or leaves if the group does not name this voter.
    fn enter(&mut self, id: GroupId, members: Vec<Voter>, commit_index: LogIndex, state: M) {
        self.remember_usage(id.generation.number, &members, &state);
        self.may_have_predecessor = self.durable.roster.group.is_some();
        self.durable.roster = Roster::of(Configuration::of(id, &members));
        self.durable
            .update_from(&state, self.has_directory(), self.clock);
        let Some(index) = members.iter().position(|member| *member == self.me) else {
            return self.become_free();
        };
        let replica = Replica::new(index, members.len(), commit_index, state);
        self.phase = Phase::Member(Box::new(Group {
            id,
            members,
            replica,
        }));
        self.may_bootstrap = true;
        self.recovery = None;
        self.waited_ticks = 0;
        self.wake();
    }

    fn enter_first(&mut self, members: Vec<Voter>) {
        let id = first_group(&members);
        self.enter(id, members, 0, M::bootstrap(id.generation.number));
    }

    /// Leaves a group or a bootstrap, and continues with another identity.
    fn become_free(&mut self) {
        self.remember_state();
        if self.group().is_some() {
            self.past = self.durable.past();
        }
        self.phase = Phase::Free;
        self.waited_ticks = 0;
        self.wake();
        self.renew_identity();
    }

    /// Takes an identity whose number is above this voter's former numbers and above the ceiling.
    fn renew_identity(&mut self) {
        let directory = self.directory.as_ref().map(|directory| directory.id);
        // Two processes that start from the same backup have the same ceiling.
        let apart = directory.map_or(0, |_| self.rng.random_range(0..1_024));
        let above = self.ceiling().saturating_add(apart);
        let number = self.me.number.max(above).saturating_add(1);
        self.me = Voter::new(self.me.seat, number, directory, self.rng.random());
    }

    /// Collects the replica's effects and messages, and enters the next group once this one is closed.
    fn advance(&mut self) {
        self.remember_proposal();
        let Phase::Member(group) = &mut self.phase else {
            return;
        };
        self.effects.extend(group.replica.take_effects());
        let id = group.id;
        let messages = group.replica.take_messages();
        let members = group.members.clone();
        let successor = group.replica.log().successor().map(<[Voter]>::to_vec);
        for (to, message) in messages {
            if !members[to].is_vacant() {
                self.send(members[to].seat, Body::Replica(id, message));
            }
        }
        if let Some(next) = successor {
            self.enter_successor(id, next);
        }
    }

    /// Enters the group that succeeds this one, and notifies its members.
    fn enter_successor(&mut self, before: GroupId, next: Vec<Voter>) {
        let Phase::Member(group) = &self.phase else {
            return;
        };
        let id = GroupId {
            step: before.step.saturating_add(1),
            ..before
        };
        if !Configuration::of(id, &next).is_valid() {
            return self.become_free();
        }
        let has_led = group.replica.is_leader();
        let commit_index = group.replica.commit_index();
        let state = group.replica.state().clone();
        for member in &next {
            if *member != self.me && !member.is_vacant() {
                let join = Body::Join {
                    group: id,
                    members: next.clone(),
                    commit_index,
                    state: state.clone(),
                };
                self.send(member.seat, join);
            }
        }
        self.enter(id, next, commit_index, state);
        // Leases keep running meanwhile, so the former leader does not wait for an election timeout.
        if let Phase::Member(group) = &mut self.phase
            && has_led
        {
            group.replica.campaign();
            self.advance();
        }
    }

    fn send(&mut self, seat: u8, body: Body<M>) {
        let from = self.me;
        self.envelopes.push((seat, Envelope { from, body }));
    }
}

/// The first group of a generation.
fn first_group(members: &[Voter]) -> GroupId {
    GroupId {
        generation: Generation::of(members),
        step: 0,
    }
}

/// Whether a group comes before another one of the same generation.
fn is_before(one: GroupId, other: GroupId) -> bool {
    one.generation == other.generation && one.step < other.step
}
