//! What an elector does between queries: it ticks, expires leases, catches up with its group, and reports its status.

use std::mem;
use std::time::Duration;

use rand::RngExt as _;
use rolecast_membership::{NodeId, Time};

use super::{Elector, Mail, Output};
use crate::ages::Moment;
use crate::canary::planted;
use crate::catch_up::Recall;
use crate::leases::Lease;
use crate::machine::Machine as _;
use crate::query::{Answer, Health, Query, Status};
use crate::replica::Replica;
use crate::state::Command;
use crate::voter::{SEATS_MAX, Seats};
use crate::wait_reason::Hindrance;

/// The time between two beats of a group that rests.
const RESTING_BEAT: Duration = Duration::from_millis(1_500);
/// A leader wakes its group if a confirmation takes this many beats.
const UNCONFIRMED_BEATS: u32 = 3;

impl Elector {
    /// When [`handle_timeout`](Self::handle_timeout) is due.
    pub fn poll_timeout(&self) -> Time {
        let others = [
            self.leases.due(self.is_waiting_to_open()),
            self.feed.listeners.next_due(),
            self.unconfirmed_at(),
        ];
        let due = others
            .into_iter()
            .flatten()
            .fold(self.next_beat(), Time::min);
        due.max(self.now)
    }

    /// Time has passed.
    pub fn handle_timeout(&mut self, now: Time) {
        if now < self.poll_timeout() {
            return;
        }
        self.follow(now);
        if self.unconfirmed_at().is_some_and(|at| now >= at) {
            self.seat.wake();
        }
        if now >= self.next_beat() {
            self.beat(now);
        }
        self.expire_clients(now);
        self.follow(now);
        for id in self.feed.listeners.due(now) {
            self.tell(now, id, true);
        }
    }

    fn beat(&mut self, now: Time) {
        self.beaten_at = Some(now);
        let state = self.seat.replica().map(Replica::state);
        state
            .into_iter()
            .for_each(|state| self.timestamps.prune(state));
        if self.feed.is_recalling() {
            self.seat.wake();
        }
        self.seat.beat();
        self.lift_fences();
        self.follow(now);
        if self.group.is_some() {
            let in_reach = self.seat.members_in_reach().map(|member| member.seat);
            let query = self.feed.beat(in_reach.collect());
            self.send_recall(query);
        }
    }

    fn next_beat(&self) -> Time {
        let pause = match self.seat.is_resting() {
            true => RESTING_BEAT,
            false => self.pace.beat,
        };
        self.beaten_at.map_or(Time::ZERO, |at| at + pause)
    }

    /// When a resting leader begins to doubt that its followers are there.
    fn unconfirmed_at(&self) -> Option<Time> {
        let oldest = self.confirming.front().filter(|_| self.seat.is_resting())?;
        Some(oldest.since + self.pace.beat * UNCONFIRMED_BEATS)
    }

    /// As the leader, expires the clients whose leases have run out, and begins to grant roles once all earlier leases have.
    fn expire_clients(&mut self, now: Time) {
        let Some(replica) = self.seat.replica().filter(|replica| replica.is_leader()) else {
            return;
        };
        let state = replica.state();
        let gone = self.leases.expired(now, state.clients());
        let longest = match planted!(LongLeaseForgotten) {
            true => Lease::DEFAULT,
            false => self.seat.memory().inherited,
        };
        let opens = !state.is_open() && self.leases.are_settled(now, longest);
        let commands = gone.iter().copied().map(Command::Expire);
        let commands = commands.chain(opens.then_some(Command::Open));
        let commands: Vec<Command> = commands.collect();
        // Without room for them in the log, they have their turn with the next beat.
        let taken = self.seat.append(commands);
        for client in gone.into_iter().take(taken) {
            self.leases.expire(client);
        }
    }

    /// Whether this elector leads a group that waits out the leases of earlier foundings.
    fn is_waiting_to_open(&self) -> bool {
        let replica = self.seat.replica();
        replica.is_some_and(|replica| replica.is_leader() && !replica.state().is_open())
    }

    /// As the leader, has fences go on above those of a founding that this group's founders did not know of.
    fn lift_fences(&mut self) {
        let replica = self.seat.replica().filter(|replica| replica.is_drained());
        if let Some((replica, heard)) = replica.zip(self.seat.foreign_ceiling())
            && replica.state().is_lifted_by(heard)
            && !planted!(FenceStartsOver)
        {
            // It reports the fence as a client would, which every release understands. That client expires unused.
            let (node, lot) = (NodeId::from_bytes([0; 32]), self.rng.random());
            self.seat.append([Command::Join { node, lot, heard }]);
        }
    }

    /// The last [`Output::Store`] is synced.
    pub fn handle_stored(&mut self, now: Time) {
        self.seat.handle_stored();
        self.follow(now);
    }

    /// Says which seats are held by nodes of the mesh.
    pub fn set_taken(&mut self, taken: Seats) {
        self.seat.set_taken(taken);
    }

    /// This node is about to shut down; it votes meanwhile, in case the group shrinks without it.
    pub fn announce_leaving(&mut self) {
        self.seat.announce_leaving();
    }

    /// Notices that the seat has entered or left a group.
    pub(super) fn follow_group(&mut self, now: Time) {
        let group = self.seat.group().map(|(group, _)| group);
        let before = mem::replace(&mut self.group, group);
        if before == group {
            return;
        }
        // Confirmations count within one group.
        self.give_up_confirming(&Answer::Later);
        let Some(group) = group else {
            self.free_since = now;
            return;
        };
        // The members learn from its heartbeats that they reach each other.
        self.beaten_at = None;
        // A single elector knows when its former group ended. Of several, any one may have been the last to stop.
        let is_alone = self.seat.members().len() == 1 && self.seat.seats() == 1;
        let ended_by = Moment::of(if is_alone { self.free_since } else { now });
        let origin = self.seat.may_have_predecessor().then_some(ended_by);
        self.timestamps.follow(group.founding.number, origin);
        if before.is_none() {
            self.look_for_holes(now);
        }
    }

    pub(super) fn look_for_holes(&mut self, now: Time) {
        let Some(state) = self.seat.replica().map(Replica::state) else {
            return;
        };
        let me = self.voter();
        let others = self.seat.members().iter().filter(|member| **member != me);
        let others = others
            .filter(|member| !member.is_vacant())
            .map(|member| member.seat);
        self.feed
            .look_for_holes(now, (state.founded(), state.ordered()), others);
    }

    /// Another elector asks for messages that this one keeps, or has them.
    pub(super) fn on_recall(&mut self, now: Time, from: u8, recall: Recall, ages_ms: &[u64]) {
        if self.group.is_none() || !(1..=SEATS_MAX).contains(&from) {
            return;
        }
        if !recall.is_query() {
            let moments: Vec<Moment> = ages_ms.iter().map(|ms| Moment::before(now, *ms)).collect();
            let next = self.feed.on_recalled(from, recall, &moments);
            return self.send_recall(next);
        }
        let (own, (answer, ages_ms)) = (self.voter().seat, self.feed.recall(now, &recall));
        let mut members = self.seat.members().iter();
        let mail = match members.any(|member| member.seat == from && !member.is_legacy()) {
            true => Mail::AgedRecall(own, answer, ages_ms),
            false => Mail::Recall(own, answer),
        };
        self.outputs.push_back(Output::Send(from, mail));
    }

    fn send_recall(&mut self, recall: Option<(u8, Recall)>) {
        let own = self.voter().seat;
        let sent = recall.map(|(to, recall)| Output::Send(to, Mail::Recall(own, recall)));
        self.outputs.extend(sent);
    }

    /// What keeps this elector from being a full member of a working group.
    pub fn hindrance(&self) -> Option<Hindrance> {
        let is_catching_up = self.group.is_some() && self.feed.is_recalling();
        match self.seat.hindrance() {
            None | Some(Hindrance::Electing) if is_catching_up => Some(Hindrance::CatchingUp),
            hindrance => hindrance,
        }
    }

    /// Whether an orchestrator may go on to the next elector: this one is a full member, or no group counts on it until further seats are taken.
    pub fn is_ready(&self) -> bool {
        self.hindrance()
            .is_none_or(|why| why.awaits_others() && self.seat.has_looked_around())
    }

    /// What this elector knows of itself and the others.
    pub fn status(&self) -> Status {
        let (replica, hindrance) = (self.seat.replica(), self.hindrance());
        let is_full_member = !matches!(hindrance, Some(Hindrance::CatchingUp | Hindrance::Storing));
        let members = if is_full_member {
            self.seat.members()
        } else {
            &[]
        };
        Status {
            voter: self.voter(),
            seats: self.seat.seats(),
            members: members.to_vec(),
            leader: self.seat.leader(),
            has_quorum: self.seat.has_quorum(),
            decided: replica.map_or(0, Replica::decided),
            counts: replica.map_or([0; 3], |replica| replica.state().counts()),
            health: Some(Health {
                precedence: self.seat.precedence(),
                seats: self
                    .seat
                    .members()
                    .iter()
                    .map(|member| member.seat)
                    .collect(),
                hindrance: (hindrance.map(|why| why.to_string())).or_else(|| self.why_closed()),
            }),
        }
    }

    /// As the leader of a new group, says for how long it waits out a long lease.
    fn why_closed(&self) -> Option<String> {
        let longest = self.seat.memory().inherited;
        (self.is_waiting_to_open() && longest.is_long()).then(|| {
            let left = self.leases.settled_at(longest).since(self.now).as_secs() + 1;
            format!("this new group grants no role for another {left} s, until the longest lease of the former group has run out")
        })
    }

    /// Answers the queries about this elector, once its view of the others is current.
    pub(super) fn answer_inquiries(&mut self) {
        if self.inquiries.is_empty() || !self.seat.is_current() {
            return;
        }
        for (id, query) in mem::take(&mut self.inquiries) {
            let answer = match query {
                Query::Recover(seats) => Answer::Recovering(self.seat.recover(seats)),
                _ => Answer::Status(self.status()),
            };
            self.answer(id, answer);
        }
    }
}
