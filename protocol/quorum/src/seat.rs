//! The membership of the voting group, through its founding and its reconfigurations.
//!
//! **Founding.** A process that belongs to no group binds itself to the set of all voters that it hears, once every seat is taken by one that is free, or bound to the same set.
//! The group exists as soon as all of them are bound to it.
//! A voter binds itself only once: a process that leaves a founding continues under another name, and so does one whose group has lost its majority for good.
//! So no name is in two foundings, and of two groups of different foundings one can decide nothing.
//! A process that waited for its seat while another process had it cannot know whether that one is dead or cut off, so it founds no group before it has joined one.
//!
//! **Successors.** The last entry of a group names the members of the next one, which goes on from its state.
//! That is how a restarted process gets its vote back, and how a group changes its size.
//!
//! Reconfiguration by closing one log and opening the next is that of Stoppable Paxos (Lamport, Malkhi and Zhou).

use std::mem;

use rand::rngs::ChaCha8Rng;
use rand::{RngExt as _, SeedableRng as _};
use serde::{Deserialize, Serialize};

use crate::canary::planted;
use crate::machine::{Entry, Machine};
use crate::replica::{Message, Replica};
use crate::voter::{Founding, GroupId, SEATS_MAX, Voter};

/// A seat that is silent for this many beats counts as empty.
const SILENT_BEATS: u8 = 4;

/// A process that has had a seat for this many beats is its current occupant, even if its number is lower than a former one's.
const SETTLED_BEATS: u8 = 40;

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

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(bound(
    serialize = "M: Serialize, M::Command: Serialize",
    deserialize = "M: Deserialize<'de>, M::Command: Deserialize<'de>"
))]
enum Body<M: Machine> {
    /// Said with every beat: of how many seats the sender knows, and what it is bound to.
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
}

/// What a voter says of itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Presence {
    /// How many seats it was told that there are.
    seats: u8,
    bond: Bond,
    /// Whether it may found a group.
    founds: bool,
}

/// To what a voter is bound.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Bond {
    Free,
    /// It founds a group with these voters or none.
    Founds(Vec<Voter>),
    /// It is a member of this group.
    Votes(GroupId),
}

impl Bond {
    /// A voter never goes back: what has a lower rank was said before.
    fn rank(&self) -> u8 {
        match self {
            Bond::Free => 0,
            Bond::Founds(_) => 1,
            Bond::Votes(_) => 2,
        }
    }
}

/// What is known of another seat.
#[derive(Clone)]
struct Seen {
    /// Beats since the last letter.
    beats_ago: u8,
    /// Beats since the first letter.
    known_beats: u8,
    voter: Voter,
    said: Presence,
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
    others: Vec<Option<Seen>>,
    letters: Vec<(u8, Letter<M>)>,
    effects: Vec<M::Effect>,
    rng: ChaCha8Rng,
}

impl<M: Machine> Seat<M> {
    /// A process that has just taken a seat: `seat` of `seats`, from 1.
    ///
    /// `number` is larger than that of every process that had this seat before; the wall clock's milliseconds serve.
    /// `seed` has to differ from that of every other process.
    pub fn new(seat: u8, seats: u8, number: u64, seed: u64) -> Self {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let lot = rng.random();
        let me = match planted!(RestartKeepsName) {
            true => Voter {
                seat,
                number: 1,
                lot: u64::from(seat),
            },
            false => Voter { seat, number, lot },
        };
        Seat {
            me,
            seats,
            founds: true,
            state: State::Free,
            others: vec![None; usize::from(SEATS_MAX) + 1],
            letters: Vec::new(),
            effects: Vec::new(),
            rng,
        }
    }

    /// Forbids founding a group until this voter has been a member of one.
    pub(crate) fn only_join(&mut self) {
        self.founds = false;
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

    /// Its part in that group.
    pub fn replica(&self) -> Option<&Replica<M>> {
        match &self.state {
            State::Votes(group) => Some(&group.replica),
            _ => None,
        }
    }

    /// The seat of the voter that leads its group, as far as is known.
    pub fn leader(&self) -> Option<u8> {
        let (_, members) = self.group()?;
        let leader = self.replica()?.leader()?;
        Some(members.get(leader)?.seat)
    }

    /// As the leader, the seats whose voters know as soon as this one what is decided.
    pub fn informed_seats(&self) -> Vec<u8> {
        let Some((members, replica)) = self.group().map(|(_, members)| members).zip(self.replica())
        else {
            return Vec::new();
        };
        let informed = replica.informed_followers().into_iter();
        informed.map(|voter| members[voter].seat).collect()
    }

    /// What is to be sent to which seat.
    pub fn take_letters(&mut self) -> Vec<(u8, Letter<M>)> {
        mem::take(&mut self.letters)
    }

    /// What followed from the commands that were decided, in their order.
    ///
    /// A voter that was behind may not see all of them.
    pub fn take_effects(&mut self) -> Vec<M::Effect> {
        mem::take(&mut self.effects)
    }

    /// Appends commands if this voter leads and has room; returns how many it took.
    pub fn append(&mut self, commands: impl IntoIterator<Item = M::Command>) -> usize {
        let State::Votes(group) = &mut self.state else {
            return 0;
        };
        let taken = group
            .replica
            .append(commands.into_iter().map(Entry::Command));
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
        for seen in self.others.iter_mut().flatten() {
            seen.beats_ago = seen.beats_ago.saturating_add(1);
            seen.known_beats = seen.known_beats.saturating_add(1);
        }
        self.leave_if_hopeless();
        self.found();
        let hello = self.presence();
        for seat in 1..=SEATS_MAX {
            let is_known = seat <= self.seats || self.others[usize::from(seat)].is_some();
            if seat != self.me.seat && is_known {
                self.send(seat, Body::Hello(hello.clone()));
            }
        }
        let lot = self.rng.random();
        if let State::Votes(group) = &mut self.state {
            group.replica.beat(lot);
        }
        self.renew_members();
        self.follow_replica();
    }

    /// What another seat sent.
    pub fn handle(&mut self, letter: Letter<M>) {
        let Letter { from, body } = letter;
        if from.seat == self.me.seat || !(1..=SEATS_MAX).contains(&from.seat) {
            return;
        }
        if !self.see(from) {
            return;
        }
        match body {
            Body::Hello(presence) => self.on_hello(from, presence),
            Body::Vote(id, message) => self.on_vote(from, id, message),
            Body::Join {
                group,
                members,
                decided,
                state,
            } => {
                if members.contains(&self.me) && self.may_join(group, &members) {
                    self.enter(group, members, decided, state);
                }
            }
            Body::Dismiss(successor) => {
                let is_replaced = match &self.state {
                    State::Free => false,
                    // Its group has begun, and goes on without it.
                    State::Founds(members) => Founding::of(members) == successor.founding,
                    State::Votes(own) => is_before(own.id, successor),
                };
                if is_replaced {
                    self.become_free();
                }
            }
        }
        self.follow_replica();
    }

    /// Notes who has a seat; returns false if it is a former process.
    fn see(&mut self, from: Voter) -> bool {
        let seen = &mut self.others[usize::from(from.seat)];
        match seen {
            Some(seen) if seen.voter == from => true,
            // Of two processes the later one counts, unless it has gone silent: clocks are set back.
            Some(seen) if from < seen.voter && seen.beats_ago < SILENT_BEATS => false,
            _ => {
                let said = Presence {
                    seats: self.seats,
                    bond: Bond::Free,
                    founds: false,
                };
                *seen = Some(Seen {
                    beats_ago: SILENT_BEATS,
                    known_beats: 0,
                    voter: from,
                    said,
                });
                true
            }
        }
    }

    fn on_hello(&mut self, from: Voter, presence: Presence) {
        if let Some(seen) = &mut self.others[usize::from(from.seat)] {
            seen.beats_ago = 0;
            if presence.bond.rank() >= seen.said.bond.rank() {
                seen.said = presence.clone();
            }
        }
        let theirs = match &presence.bond {
            Bond::Votes(group) => Some(*group),
            _ => None,
        };
        match &self.state {
            State::Votes(group) if theirs.is_none_or(|theirs| is_before(theirs, group.id)) => {
                self.tell_of_group(from);
            }
            // Every member has bound itself, or there would be no such group.
            State::Founds(members) if theirs == Some(first_group(members)) => {
                let members = members.clone();
                self.enter_first(members);
            }
            _ => {}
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

    /// Whether a group that names this voter comes after the one in which it is.
    fn may_join(&self, group: GroupId, members: &[Voter]) -> bool {
        let is_known = members
            .iter()
            .all(|member| (1..=SEATS_MAX).contains(&member.seat));
        is_known
            && match &self.state {
                State::Free => true,
                State::Founds(members) => Founding::of(members) == group.founding,
                State::Votes(own) => is_before(own.id, group),
            }
    }

    /// Enters a group that goes on from this state.
    fn enter(&mut self, id: GroupId, members: Vec<Voter>, decided: u64, state: M) {
        match members.iter().position(|member| *member == self.me) {
            Some(place) => {
                self.founds = true;
                let replica = Replica::new(place, members.len(), decided, state);
                self.state = State::Votes(Box::new(Group {
                    id,
                    members,
                    replica,
                }));
            }
            None => self.become_free(),
        }
    }

    fn enter_first(&mut self, members: Vec<Voter>) {
        let id = first_group(&members);
        let state = M::found(id.founding.number);
        self.enter(id, members, 0, state);
    }

    /// Leaves a group or a founding, and goes on under another name.
    fn become_free(&mut self) {
        self.state = State::Free;
        if !planted!(ChangedMindKeepsName) {
            self.me.number += 1;
            self.me.lot = self.rng.random();
        }
    }

    /// Leaves a founding that cannot come about, and a group that can decide nothing any more.
    fn leave_if_hopeless(&mut self) {
        let is_hopeless = match &self.state {
            State::Free => false,
            State::Founds(members) => members
                .iter()
                .any(|member| self.is_over(*member) || self.votes_elsewhere(*member, members)),
            State::Votes(group) => {
                let left = group
                    .members
                    .iter()
                    .filter(|member| !self.is_over(**member));
                left.count() <= group.members.len() / 2
            }
        };
        if is_hopeless {
            self.become_free();
        }
    }

    /// Whether a voter is in a group that others have founded than these, and so will never found one with them.
    fn votes_elsewhere(&self, voter: Voter, founders: &[Voter]) -> bool {
        let seen = self.seen(voter.seat).filter(|seen| seen.voter == voter);
        let group = seen.and_then(|seen| match seen.said.bond {
            Bond::Votes(group) => Some(group),
            _ => None,
        });
        group.is_some_and(|group| group.founding != Founding::of(founders))
    }

    /// Whether another process has the seat of this voter.
    fn is_over(&self, voter: Voter) -> bool {
        let seen = self.seen(voter.seat).filter(|seen| seen.voter != voter);
        seen.is_some_and(|seen| seen.voter > voter || seen.known_beats > SETTLED_BEATS)
    }

    /// Binds itself to the other free voters once all seats are taken, and begins their group once all are bound.
    fn found(&mut self) {
        match &self.state {
            State::Votes(_) => {}
            State::Founds(members) => {
                if members.iter().all(|member| self.is_bound(*member, members)) {
                    let members = members.clone();
                    self.enter_first(members);
                }
            }
            State::Free => {
                if self.founds
                    && let Some(all) = self.willing_founders()
                {
                    self.state = State::Founds(all);
                }
            }
        }
    }

    /// Whether a voter has bound itself to this set.
    fn is_bound(&self, voter: Voter, members: &[Voter]) -> bool {
        let seen = self.seen(voter.seat).filter(|seen| seen.voter == voter);
        let bond = seen.map(|seen| &seen.said.bond);
        voter == self.me || matches!(bond, Some(Bond::Founds(theirs)) if theirs == members)
    }

    /// The voters in all seats, if each is in reach and free to found a group with the others.
    fn willing_founders(&self) -> Option<Vec<Voter>> {
        let others = || (1..=self.seats).filter(|seat| *seat != self.me.seat);
        let all: Option<Vec<Voter>> = (1..=self.seats)
            .map(|seat| match seat == self.me.seat {
                true => Some(self.me),
                false => self.seen_near(seat).map(|seen| seen.voter),
            })
            .collect();
        let all = all?;
        let is_willing = |seen: &Seen| {
            let is_free = match &seen.said.bond {
                Bond::Free => true,
                Bond::Founds(theirs) => *theirs == all,
                Bond::Votes(_) => false,
            };
            is_free && seen.said.founds && seen.said.seats == self.seats
        };
        let are_willing = others().all(|seat| self.seen_near(seat).is_some_and(is_willing));
        are_willing.then_some(all)
    }

    /// As the leader, closes the group if its members have to change: one has restarted, or all want another number of seats.
    fn renew_members(&mut self) {
        let State::Votes(group) = &self.state else {
            return;
        };
        if !group.replica.is_leader() || group.replica.log().is_closed() {
            return;
        }
        let Some(next) = self.next_members(&group.members) else {
            return;
        };
        let id = group.id;
        if let State::Votes(group) = &mut self.state {
            group.replica.append([Entry::Next(next.clone())]);
        }
        if planted!(NextGroupTooEarly) {
            self.succeed(id, next);
        }
    }

    /// The members that the group should have, if those are others.
    fn next_members(&self, members: &[Voter]) -> Option<Vec<Voter>> {
        // A group grows when all its new seats are taken, and replaces who has restarted before that too.
        let seats = [self.wanted_seats(members), members.len() as u8];
        let next = seats
            .into_iter()
            .find_map(|seats| self.members_of(seats, members));
        next.filter(|next| next != members)
    }

    /// The voters in so many seats, if all are taken: members, unless another process has their seat.
    fn members_of(&self, seats: u8, members: &[Voter]) -> Option<Vec<Voter>> {
        let in_seat = |seat| {
            let member = members.iter().find(|member| member.seat == seat);
            let newcomer = self.seen_near(seat);
            let newcomer = newcomer.filter(|seen| seen.said.bond == Bond::Free);
            newcomer.map(|seen| seen.voter).or(member.copied())
        };
        (1..=seats).map(in_seat).collect()
    }

    /// How many seats there are to be: as many as there are, unless all members in reach were told of another number.
    fn wanted_seats(&self, members: &[Voter]) -> u8 {
        let others = members.iter().filter(|member| **member != self.me);
        let mut near = others.filter_map(|member| {
            let seen = self.seen_near(member.seat)?;
            (seen.voter == *member).then_some(seen.said.seats)
        });
        match near.all(|seats| seats == self.seats) {
            true => self.seats,
            false => members.len() as u8,
        }
    }

    fn seen(&self, seat: u8) -> Option<&Seen> {
        self.others.get(usize::from(seat))?.as_ref()
    }

    fn seen_near(&self, seat: u8) -> Option<&Seen> {
        let seen = self.seen(seat);
        seen.filter(|seen| seen.beats_ago < SILENT_BEATS)
    }

    fn presence(&self) -> Presence {
        let bond = match &self.state {
            State::Free => Bond::Free,
            State::Founds(members) => Bond::Founds(members.clone()),
            State::Votes(group) => Bond::Votes(group.id),
        };
        Presence {
            seats: self.seats,
            bond,
            founds: self.founds,
        }
    }

    /// Passes on what the replica says, and goes on in the next group once this one is closed.
    fn follow_replica(&mut self) {
        let State::Votes(group) = &mut self.state else {
            return;
        };
        let effects = group.replica.take_effects();
        self.effects
            .extend(effects.into_iter().map(|(_, effect)| effect));
        let id = group.id;
        let messages = group.replica.take_messages();
        let seats: Vec<u8> = group.members.iter().map(|member| member.seat).collect();
        let successor = group.replica.log().successor().map(<[Voter]>::to_vec);
        for (to, message) in messages {
            self.send(seats[to], Body::Vote(id, message));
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
            step: before.step + 1,
            ..before
        };
        let (decided, state) = (group.replica.decided(), group.replica.state().clone());
        for member in &next {
            if *member != self.me {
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
