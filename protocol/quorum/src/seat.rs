//! The membership of the voting group, through its founding and its reconfigurations.
//!
//! The last entry of a group names the members of the next one, which goes on from its state.
//! That is how a restarted process gets its vote back, and how a group changes its size.
//! Reconfiguration by closing one log and opening the next is that of Stoppable Paxos (Lamport, Malkhi and Zhou).
//!
//! A group in which nothing happens *rests*: its driver calls [`Seat::beat`] rarely.
//! A voter that has work, or misses a peer, wakes up, and its hellos wake the others.
//!
//! | file | contents |
//! | --- | --- |
//! | `peers.rs` | the processes in the other seats |
//! | `bootstrap.rs` | who may found a group |
//! | `reconfiguration.rs` | the members of the next group |
//! | `storage.rs` | what waits for the state directory |

mod bootstrap;
mod peers;
mod reconfiguration;
mod storage;

use std::mem;

use rand::rngs::ChaCha8Rng;
use rand::{RngExt as _, SeedableRng as _};
use serde::{Deserialize, Serialize};

use self::bootstrap::Recovery;
use self::peers::{Bond, Peers, Presence, Standing};
pub use self::storage::Directory;
use crate::canary::planted;
use crate::durable::{Lineup, Memory, Past, Roster};
use crate::machine::{Entry, Machine};
use crate::replica::{Message, Replica};
use crate::voter::{Founding, GroupId, SEATS_MAX, Seats, Voter};
use crate::wait_reason::Hindrance;

/// A voter stays awake for this many beats after the last reason to.
const AWAKE_BEATS: u8 = 20;
/// A member that has lacked a quorum for this many beats gives way to a group that has one.
const OUTLIVED_BEATS: u16 = 20;
/// A voter that hears no other waits this many beats before it believes that no group exists, and longer if it remembers one.
const ALONE_BEATS: u16 = 60;
const ALONE_WITH_ROSTER_BEATS: u16 = 200;
/// The most letters that wait for the state directory. The protocol repeats those that are dropped.
const HELD_MAX: usize = 64;

/// What one seat sends to another one.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(bound(
    serialize = "M: Serialize, M::Command: Serialize",
    deserialize = "M: Deserialize<'de>, M::Command: Deserialize<'de>"
))]
pub struct Letter<M: Machine> {
    /// Who sends it.
    from: Voter,
    body: Body<M>,
}

impl<M: Machine> Letter<M> {
    /// The voter in this seat that the letter brings into a group, if it does.
    pub(crate) fn admits(&self, seat: u8) -> Option<Voter> {
        match &self.body {
            Body::Join { members, .. } => members.iter().copied().find(|m| m.seat == seat),
            _ => None,
        }
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(bound(
    serialize = "M: Serialize, M::Command: Serialize",
    deserialize = "M: Deserialize<'de>, M::Command: Deserialize<'de>"
))]
enum Body<M: Machine> {
    /// Said with every beat to a seat that is silent, or has a legacy voter.
    Hello(Presence),
    /// Between voters of one group.
    Vote(GroupId, Message<M>),
    /// A group that the receiver is a member of has begun.
    Join {
        group: GroupId,
        members: Vec<Voter>,
        decided: u64,
        state: M,
    },
    /// This group has taken the place of the receiver's, which is not a member of it.
    Dismiss(GroupId),
    /// Said with every beat to all other seats.
    Greeting(Presence, Box<Standing>),
}

/// Two groups that both had a majority have met.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rival {
    /// A seat of the other group.
    pub seat: u8,
    /// Whether this voter has left its group for the other one.
    pub prevails: bool,
}

/// Of two groups the one with the higher precedence stays: the larger one, since a wrong flag founds a smaller one, and then the later one, whose fences are higher.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Precedence {
    size: usize,
    founding: Founding,
}

impl Precedence {
    /// Whether both belong to the same founding.
    pub fn is_related_to(self, other: Precedence) -> bool {
        self.founding == other.founding
    }
}

/// The group in which a voter votes.
struct Group<M: Machine> {
    id: GroupId,
    members: Vec<Voter>,
    replica: Replica<M>,
}

enum State<M: Machine> {
    Free,
    Founds(Vec<Voter>),
    Votes(Box<Group<M>>),
}

/// The process in one seat.
pub struct Seat<M: Machine> {
    me: Voter,
    seats: u8,
    founds: bool,
    state: State<M>,
    /// For how many beats it has been in this state without a quorum.
    waited_beats: u16,
    awake_beats: u8,
    is_leaving: bool,
    recovery: Option<Recovery>,
    /// Whether it knew of any group before it entered its current one.
    may_have_predecessor: bool,
    peers: Peers,
    memory: Memory,
    past: Option<Past>,
    directory: Option<Directory>,
    /// The write in flight.
    storing: Option<Memory>,
    /// The last rival group that was reported.
    known_rival: Option<Founding>,
    rival: Option<Rival>,
    letters: Vec<(u8, Letter<M>)>,
    effects: Vec<M::Effect>,
    rng: ChaCha8Rng,
}

impl<M: Machine> Seat<M> {
    /// A process without a state directory that has just taken a seat: `seat` of `seats`, from 1.
    ///
    /// `number` is larger than that of every process that had this seat before; the wall clock's milliseconds serve.
    /// `seed` has to differ from that of every other process.
    pub fn new(seat: u8, seats: u8, number: u64, seed: u64) -> Self {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let me = match planted!(RestartKeepsName) {
            true => Voter::new(seat, 1, None, u64::from(seat)),
            false => Voter::new(seat, number.max(1), None, rng.random()),
        };
        Seat {
            me,
            seats,
            founds: true,
            state: State::Free,
            waited_beats: 0,
            awake_beats: AWAKE_BEATS,
            is_leaving: false,
            recovery: None,
            may_have_predecessor: false,
            peers: Peers::new(),
            memory: Memory::default(),
            past: None,
            directory: None,
            storing: None,
            known_rival: None,
            rival: None,
            letters: Vec::new(),
            effects: Vec::new(),
            rng,
        }
    }

    /// Gives the process its state directory, before its first beat.
    pub(crate) fn use_directory(&mut self, directory: Directory) {
        self.memory = directory.stored.clone();
        self.past = self.memory.past();
        self.directory = Some(directory);
        self.rename();
    }

    /// Forbids founding a group until this voter has been a member of one.
    pub(crate) fn only_join(&mut self) {
        self.founds = false;
    }

    /// Says which seats are held by nodes of the mesh.
    pub(crate) fn set_taken(&mut self, taken: Seats) {
        self.peers.taken = taken.iter().filter(|seat| *seat != self.me.seat).collect();
        self.wake();
    }

    /// The current name of this voter.
    pub fn voter(&self) -> Voter {
        self.me
    }

    /// How many seats it was told that there are.
    pub fn seats(&self) -> u8 {
        self.seats
    }

    /// The group in which it votes, with the members.
    pub fn group(&self) -> Option<(GroupId, &[Voter])> {
        match &self.state {
            State::Votes(group) => Some((group.id, &group.members)),
            _ => None,
        }
    }

    /// The members of its group; none if it has no group.
    pub fn members(&self) -> &[Voter] {
        self.group().map_or(&[], |(_, members)| members)
    }

    fn is_member(&self, voter: Voter) -> bool {
        self.members().contains(&voter)
    }

    /// Its part in that group.
    pub fn replica(&self) -> Option<&Replica<M>> {
        match &self.state {
            State::Votes(group) => Some(&group.replica),
            _ => None,
        }
    }

    /// Whether it votes, and reaches a majority of its group.
    pub fn has_quorum(&self) -> bool {
        self.replica().is_some_and(Replica::reaches_quorum)
    }

    /// The precedence of its group.
    pub(crate) fn precedence(&self) -> Option<Precedence> {
        let (id, members) = self.group()?;
        let (size, founding) = (members.len(), id.founding);
        Some(Precedence { size, founding })
    }

    /// Whether another founding may have come before that of its group.
    pub(crate) fn may_have_predecessor(&self) -> bool {
        self.may_have_predecessor
    }

    /// The seat of the voter that leads its group, as far as is known.
    pub fn leader(&self) -> Option<u8> {
        let leader = self.replica()?.leader()?;
        Some(self.members().get(leader)?.seat)
    }

    /// As the leader, the seats whose voters know as soon as this one what is decided.
    pub fn informed_seats(&self) -> Vec<u8> {
        let informed = self.replica().map(Replica::informed_followers);
        let informed = informed.into_iter().flatten();
        informed.map(|voter| self.members()[voter].seat).collect()
    }

    /// The other members that are in reach.
    pub(crate) fn members_in_reach(&self) -> impl Iterator<Item = Voter> {
        let near = self.peers.near().map(|peer| peer.voter);
        near.filter(|voter| self.is_member(*voter))
    }

    /// Whether a node outside its group holds a seat, and may belong to another group.
    pub(crate) fn suspects_rival(&self) -> bool {
        let is_ours = |seat| self.members().iter().any(|member| member.seat == seat);
        let is_free = |seat| {
            let peer = self.peers.near_in(seat);
            peer.is_some_and(|peer| peer.said.bond == Bond::Free)
        };
        let mut taken = self.peers.taken.iter();
        taken.any(|seat| !is_ours(seat) && !is_free(seat))
    }

    /// What keeps this voter from being a full member of a working group.
    pub(crate) fn hindrance(&self) -> Option<Hindrance> {
        match &self.state {
            State::Votes(_) if !self.has_quorum() => Some(Hindrance::NoQuorum),
            _ if self.is_roster_unsynced() => Some(Hindrance::Storing),
            State::Free => Some(self.founders().err().unwrap_or(Hindrance::Founding)),
            State::Founds(_) => Some(Hindrance::Founding),
            State::Votes(group) => (!group.replica.is_led()).then_some(Hindrance::Electing),
        }
    }

    /// Whether it has waited long enough to have heard of any group that exists.
    pub(crate) fn has_looked_around(&self) -> bool {
        let beats = match self.memory.roster.group {
            Some(_) => ALONE_WITH_ROSTER_BEATS,
            None => ALONE_BEATS,
        };
        let has_company = self.peers.near().next().is_some();
        self.peers.silent().is_empty() && (has_company || self.waited_beats > beats)
    }

    /// Whether what it knows of its peers was heard since it last rested.
    pub(crate) fn is_current(&self) -> bool {
        !self.is_resting() && self.peers.are_fresh()
    }

    /// Whether the next beat can wait.
    pub(crate) fn is_resting(&self) -> bool {
        self.awake_beats == 0
    }

    /// Has the group beat at its full pace for a while.
    pub(crate) fn wake(&mut self) {
        self.stay_awake(AWAKE_BEATS);
    }

    fn stay_awake(&mut self, beats: u8) {
        if self.is_resting() && beats > 0 {
            self.peers.renew_patience();
            if let State::Votes(group) = &mut self.state {
                group.replica.renew_patience();
            }
        }
        self.awake_beats = self.awake_beats.max(beats.min(AWAKE_BEATS));
    }

    /// Whether the group works, and nothing is in flight.
    fn may_rest(&self) -> bool {
        let is_drained = self.replica().is_some_and(Replica::is_drained);
        is_drained && self.hindrance().is_none() && !self.peers.is_any_overdue()
    }

    /// What is to be sent to which seat.
    pub fn take_letters(&mut self) -> Vec<(u8, Letter<M>)> {
        if self.is_roster_unsynced() {
            self.letters.truncate(HELD_MAX);
            return Vec::new();
        }
        mem::take(&mut self.letters)
    }

    /// What followed from the commands that were decided, in their order.
    ///
    /// A voter that was behind may not see all of them.
    pub fn take_effects(&mut self) -> Vec<M::Effect> {
        mem::take(&mut self.effects)
    }

    /// The rival group that was met since the last call.
    pub(crate) fn take_rival(&mut self) -> Option<Rival> {
        self.rival.take()
    }

    /// Appends commands if this voter leads and has room; returns how many it took.
    pub fn append(&mut self, commands: impl IntoIterator<Item = M::Command>) -> usize {
        let State::Votes(group) = &mut self.state else {
            return 0;
        };
        let taken = group
            .replica
            .append(commands.into_iter().map(Entry::Command));
        if taken > 0 {
            self.wake();
        }
        self.follow_replica();
        taken
    }

    /// Asks the group whether this voter leads still: [`Replica::confirm`].
    pub fn confirm(&mut self) -> Option<u64> {
        let State::Votes(group) = &mut self.state else {
            return None;
        };
        let round = group.replica.confirm();
        self.follow_replica();
        round
    }

    /// One beat of the clock.
    pub fn beat(&mut self) {
        self.peers.beat();
        self.waited_beats = match self.has_quorum() {
            true => 0,
            false => self.waited_beats.saturating_add(1),
        };
        self.leave_if_hopeless();
        self.found();
        self.remember_state();
        let lot = self.rng.random();
        if let State::Votes(group) = &mut self.state {
            group.replica.beat(lot);
        }
        match self.may_rest() {
            true => self.awake_beats = self.awake_beats.saturating_sub(1),
            false => self.wake(),
        }
        for seat in 1..=SEATS_MAX {
            let is_known = self.peers.last_in(seat).is_some() || self.peers.taken.contains(seat);
            if seat != self.me.seat && (seat <= self.seats || is_known) {
                self.greet(seat);
            }
        }
        self.renew_members();
        self.follow_replica();
    }

    fn greet(&mut self, seat: u8) {
        let bond = match &self.state {
            State::Free => Bond::Free,
            State::Founds(members) => Bond::Founds(members.clone()),
            State::Votes(group) => Bond::Votes(group.id),
        };
        let presence = Presence {
            seats: self.seats,
            bond,
            founds: self.founds,
        };
        let peer = self.peers.near_in(seat);
        if peer.is_none_or(|peer| peer.voter.is_legacy()) {
            return self.send(seat, Body::Hello(presence));
        }
        let standing = Standing {
            memory: self.memory.clone(),
            reserved: self.own_reserve(),
            past: self.past,
            has_quorum: self.has_quorum(),
            is_leaving: self.is_leaving,
            recovers_with: self.recovery.map(|recovery| recovery.seats),
            awake_beats: self.awake_beats,
        };
        self.send(seat, Body::Greeting(presence, Box::new(standing)));
    }

    /// What another seat sent.
    pub fn handle(&mut self, letter: Letter<M>) {
        let Letter { from, body } = letter;
        if from.seat == self.me.seat || !(1..=SEATS_MAX).contains(&from.seat) {
            return;
        }
        if !self.is_member(from) {
            self.wake();
        }
        let members = match &self.state {
            State::Votes(group) => &group.members[..],
            _ => &[],
        };
        let is_occupant = self.peers.see(from, members);
        match body {
            Body::Hello(presence) => self.on_hello(from, is_occupant, &presence, None),
            Body::Greeting(presence, standing) if standing.memory.is_sound() => {
                self.on_hello(from, is_occupant, &presence, Some(&standing));
            }
            Body::Vote(id, message) if is_occupant => self.on_vote(from, id, message),
            Body::Join {
                group,
                members,
                decided,
                state,
            } if is_occupant && self.may_join(group, &members) => {
                self.enter(group, members, decided, state);
            }
            Body::Dismiss(successor) if is_occupant && self.is_replaced_by(successor) => {
                self.become_free();
            }
            _ => {}
        }
        self.follow_replica();
    }

    fn is_replaced_by(&self, successor: GroupId) -> bool {
        match &self.state {
            State::Free => false,
            // Its group has begun, and goes on without it.
            State::Founds(members) => Founding::of(members) == successor.founding,
            State::Votes(own) => is_before(own.id, successor),
        }
    }

    fn on_hello(
        &mut self,
        from: Voter,
        is_occupant: bool,
        presence: &Presence,
        standing: Option<&Standing>,
    ) {
        // A voter that sends no standing does not rest, or does not hear this one.
        self.stay_awake(standing.map_or(AWAKE_BEATS, |said| said.awake_beats.saturating_sub(1)));
        if is_occupant {
            self.peers.on_hello(from, presence, standing);
        }
        if let Some(standing) = standing {
            self.learn(&standing.memory);
        }
        let theirs = match &presence.bond {
            Bond::Votes(group) => Some(*group),
            _ => None,
        };
        match (&self.state, theirs) {
            (State::Votes(own), Some(theirs)) if own.id.founding != theirs.founding => {
                self.meet(from, theirs.founding, presence.seats, standing);
            }
            (State::Votes(own), _)
                if is_occupant && theirs.is_none_or(|theirs| is_before(theirs, own.id)) =>
            {
                self.tell_of_group(from);
            }
            // Every member has bound itself, or there would be no such group.
            (State::Founds(members), Some(theirs)) if theirs == first_group(members) => {
                self.enter_first(members.clone());
            }
            _ => {}
        }
    }

    /// Takes over what a peer remembers, as far as this voter's own group does not know better.
    fn learn(&mut self, theirs: &Memory) {
        match &self.state {
            State::Free => self.memory.merge(theirs),
            State::Founds(_) | State::Votes(_) if self.is_before_opening() => {
                self.memory.inherited = self.memory.inherited.max(theirs.inherited);
            }
            _ => {}
        }
    }

    fn is_before_opening(&self) -> bool {
        self.replica()
            .is_none_or(|replica| !replica.state().is_open())
    }

    /// A voter of another founding is heard. This one gives way if only the other group works, or both do and the other has precedence.
    fn meet(&mut self, from: Voter, founding: Founding, seats: u8, standing: Option<&Standing>) {
        let size = match standing {
            Some(standing) if standing.has_quorum => {
                let group = standing.memory.roster.group.as_ref();
                group.map_or(0, |group| group.members.len())
            }
            // A legacy voter does not say whether its group works, and never gives way.
            None if from.is_legacy() && self.has_quorum() => usize::from(seats),
            _ => return,
        };
        let prevails = match self.has_quorum() {
            true => Some(Precedence { size, founding }) > self.precedence(),
            false => self.waited_beats > OUTLIVED_BEATS,
        };
        if self.has_quorum() && self.known_rival.replace(founding) != Some(founding) {
            let seat = from.seat;
            self.rival = Some(Rival { seat, prevails });
        }
        if prevails {
            // The other group reports the meeting too.
            self.greet(from.seat);
            self.become_free();
            if let Some(standing) = standing {
                self.memory.roster = standing.memory.roster.clone();
            }
        }
    }

    fn on_vote(&mut self, from: Voter, id: GroupId, message: Message<M>) {
        let State::Votes(group) = &mut self.state else {
            return;
        };
        if id == group.id {
            let place = group.members.iter().position(|member| *member == from);
            if let Some(place) = place {
                group.replica.handle(place, message);
            }
        } else if is_before(id, group.id) {
            self.tell_of_group(from);
        }
    }

    /// Tells a voter that is not in this group whether it is a member.
    fn tell_of_group(&mut self, to: Voter) {
        let State::Votes(group) = &self.state else {
            return;
        };
        let told = match group.members.contains(&to) {
            true => Body::Join {
                group: group.id,
                members: group.members.clone(),
                decided: group.replica.decided(),
                state: group.replica.state().clone(),
            },
            false => Body::Dismiss(group.id),
        };
        self.send(to.seat, told);
    }

    /// Whether a group names this voter, and comes after the one in which it is.
    fn may_join(&self, group: GroupId, members: &[Voter]) -> bool {
        members.contains(&self.me)
            && Lineup::of(group, members).is_sound()
            && match &self.state {
                State::Free => true,
                State::Founds(members) => Founding::of(members) == group.founding,
                State::Votes(own) => is_before(own.id, group),
            }
    }

    /// Enters a group that goes on from this state, or leaves if the group does not name this voter.
    fn enter(&mut self, id: GroupId, members: Vec<Voter>, decided: u64, state: M) {
        self.may_have_predecessor = self.memory.roster.group.is_some();
        self.memory.roster = Roster::of(Lineup::of(id, &members));
        let has_directory = self.directory.is_some();
        self.memory.follow(&state, has_directory);
        let Some(place) = members.iter().position(|member| *member == self.me) else {
            return self.become_free();
        };
        let replica = Replica::new(place, members.len(), decided, state);
        self.state = State::Votes(Box::new(Group {
            id,
            members,
            replica,
        }));
        self.founds = true;
        self.recovery = None;
        self.waited_beats = 0;
        self.wake();
    }

    fn enter_first(&mut self, members: Vec<Voter>) {
        let id = first_group(&members);
        self.enter(id, members, 0, M::found(id.founding.number));
    }

    /// Leaves a group or a founding, and goes on under another name.
    fn become_free(&mut self) {
        self.remember_state();
        if self.group().is_some() {
            self.past = self.memory.past();
        }
        self.state = State::Free;
        self.waited_beats = 0;
        self.wake();
        if !planted!(ChangedMindKeepsName) {
            self.rename();
        }
    }

    /// Takes a name above its former ones and above the ceiling.
    fn rename(&mut self) {
        let directory = self.directory.as_ref().map(|directory| directory.id);
        // Two processes that start from the same backup have the same ceiling.
        let apart = directory.map_or(0, |_| self.rng.random_range(0..1_024));
        let above = self.ceiling().saturating_add(apart);
        let number = self.me.number.max(above).saturating_add(1);
        self.me = Voter::new(self.me.seat, number, directory, self.rng.random());
    }

    /// Passes on what the replica says, and goes on in the next group once this one is closed.
    fn follow_replica(&mut self) {
        self.remember_proposal();
        let State::Votes(group) = &mut self.state else {
            return;
        };
        let effects = group.replica.take_effects();
        self.effects
            .extend(effects.into_iter().map(|(_, effect)| effect));
        let id = group.id;
        let messages = group.replica.take_messages();
        let members = group.members.clone();
        let successor = group.replica.log().successor().map(<[Voter]>::to_vec);
        for (to, message) in messages {
            if !members[to].is_vacant() {
                self.send(members[to].seat, Body::Vote(id, message));
            }
        }
        if let Some(next) = successor {
            self.succeed(id, next);
        }
    }

    /// Goes on in the group that follows this one, and tells its members.
    fn succeed(&mut self, before: GroupId, next: Vec<Voter>) {
        let State::Votes(group) = &self.state else {
            return;
        };
        let id = GroupId {
            step: before.step.saturating_add(1),
            ..before
        };
        if !Lineup::of(id, &next).is_sound() {
            return self.become_free();
        }
        let has_led = group.replica.is_leader();
        let (decided, state) = (group.replica.decided(), group.replica.state().clone());
        for member in &next {
            if *member != self.me && !member.is_vacant() {
                let join = Body::Join {
                    group: id,
                    members: next.clone(),
                    decided,
                    state: state.clone(),
                };
                self.send(member.seat, join);
            }
        }
        self.enter(id, next, decided, state);
        // Leases run on meanwhile, so the former leader does not wait for an election timeout.
        if let State::Votes(group) = &mut self.state
            && has_led
        {
            group.replica.campaign();
            self.follow_replica();
        }
    }

    fn send(&mut self, seat: u8, body: Body<M>) {
        let from = self.me;
        self.letters.push((seat, Letter { from, body }));
    }
}

/// The first group of a founding.
fn first_group(members: &[Voter]) -> GroupId {
    GroupId {
        founding: Founding::of(members),
        step: 0,
    }
}

/// Whether a group comes before another one of the same founding.
fn is_before(one: GroupId, other: GroupId) -> bool {
    one.founding == other.founding && one.step < other.step
}
