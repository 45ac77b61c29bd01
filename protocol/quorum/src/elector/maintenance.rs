//! What an elector does between queries: it ticks, expires leases, catches up with its group, and reports its status.

use std::mem;
use std::time::Duration;

use rolecast_membership::Time;

use super::{Elector, Output, PeerMessage};
use crate::ages::Moment;
use crate::catch_up::{CatchUpQuery, CatchUpReply};
use crate::machine::StateMachine as _;
use crate::query::{Query, QueryReply, Status};
use crate::replica::Replica;
use crate::state::{Command, Counts};
use crate::voter::{SEATS_MAX, Seats};
use crate::wait_reason::WaitReason;

/// The tick interval of a quiesced group.
const QUIESCED_TICK: Duration = Duration::from_millis(1_500);
/// A leader wakes its group if a confirmation takes this many ticks.
const UNCONFIRMED_TICKS: u32 = 3;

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
            .fold(self.next_tick(), Time::min);
        due.max(self.now)
    }

    /// Handles the timers that are due.
    pub fn handle_timeout(&mut self, now: Time) {
        if now < self.poll_timeout() {
            return;
        }
        self.advance(now);
        if self.unconfirmed_at().is_some_and(|at| now >= at) {
            self.seat.wake();
        }
        if now >= self.next_tick() {
            self.tick(now);
        }
        self.expire_clients(now);
        self.advance(now);
        for id in self.feed.listeners.due(now) {
            self.notify_listener(now, id, true);
        }
    }

    fn tick(&mut self, now: Time) {
        self.last_tick_at = Some(now);
        let state = self.seat.replica().map(Replica::state);
        state
            .into_iter()
            .for_each(|state| self.timestamps.prune(state));
        if self.feed.is_catching_up() {
            self.seat.wake();
        }
        self.seat.tick();
        self.raise_fences();
        self.forget_idle_channels();
        self.advance(now);
        if self.group.is_some() {
            let reachable = self.seat.reachable_members().map(|member| member.seat);
            let query = self.feed.tick(now, reachable.collect());
            self.send_catch_up(query);
        }
    }

    fn next_tick(&self) -> Time {
        let pause = if self.seat.is_quiesced() {
            QUIESCED_TICK
        } else {
            self.timing.tick
        };
        self.last_tick_at.map_or(Time::ZERO, |at| at + pause)
    }

    /// When a quiesced leader wakes its group because a read is still unconfirmed.
    fn unconfirmed_at(&self) -> Option<Time> {
        let oldest = self
            .pending_reads
            .front()
            .filter(|_| self.seat.is_quiesced())?;
        Some(oldest.since + self.timing.tick * UNCONFIRMED_TICKS)
    }

    /// As the leader, expires the clients whose leases have run out, and begins to grant roles once all earlier leases have.
    fn expire_clients(&mut self, now: Time) {
        let Some(replica) = self.seat.replica().filter(|replica| replica.is_leader()) else {
            return;
        };
        let state = replica.state();
        let gone = self.leases.expired(now, state.clients());
        let longest = self.seat.durable().inherited;
        let opens = !state.is_open() && self.leases.are_settled(now, longest);
        let commands = gone.iter().copied().map(Command::Expire);
        let commands = commands.chain(opens.then_some(Command::Open));
        let commands: Vec<Command> = commands.collect();
        // Commands that do not fit in the log are retried with the next tick.
        let taken = self.seat.append(commands);
        for client in gone.into_iter().take(taken) {
            self.leases.expire(client);
        }
    }

    /// Whether this elector leads a group that waits out the leases of earlier generations.
    fn is_waiting_to_open(&self) -> bool {
        let replica = self.seat.replica();
        replica.is_some_and(|replica| replica.is_leader() && !replica.state().is_open())
    }

    /// As the leader, raises the fences above those of a generation that this group's founders did not know of.
    fn raise_fences(&mut self) {
        let replica = self.seat.replica().filter(|replica| replica.is_drained());
        if let Some((replica, max_fence)) = replica.zip(self.seat.foreign_ceiling())
            && replica.state().is_raised_by(max_fence)
        {
            self.seat.append([Command::RaiseFence(max_fence)]);
        }
    }

    /// Reports that the last [`Output::Store`] is synced.
    pub fn handle_stored(&mut self, now: Time) {
        self.seat.handle_stored();
        self.advance(now);
    }

    /// Sets the seats that are held by nodes of the mesh.
    pub fn set_taken(&mut self, taken: Seats) {
        self.seat.set_taken(taken);
    }

    /// Reports that the node in a seat has stopped answering. This is a hint, and ends no lease or term.
    pub fn handle_silence(&mut self, now: Time, seat: u8) {
        self.seat.handle_silence(seat);
        self.advance(now);
    }

    /// Asks for another number of seats. The group changes its size once all its members agree.
    pub fn set_seats(&mut self, seats: u8) {
        self.seat.set_seats(seats);
    }

    /// This node is about to shut down; it votes meanwhile, in case the group shrinks without it.
    pub fn announce_leaving(&mut self) {
        self.seat.announce_leaving();
    }

    /// Handles the seat's entering or leaving a group.
    pub(super) fn detect_group_change(&mut self, now: Time) {
        let group = self.seat.group().map(|(group, _)| group);
        let before = mem::replace(&mut self.group, group);
        if before == group {
            return;
        }
        // Confirmations count within one group.
        self.abort_reads(&QueryReply::RetryLater);
        let Some(group) = group else {
            self.free_since = now;
            return;
        };
        // Tick at once, because the members learn from heartbeats that they reach each other.
        self.last_tick_at = None;
        // A single elector knows when its former group ended. With several electors, any of them may have been the last to stop.
        let is_alone = self.seat.members().len() == 1 && self.seat.seats() == 1;
        let ended_by = Moment::of(if is_alone { self.free_since } else { now });
        let origin = self.seat.may_have_predecessor().then_some(ended_by);
        self.timestamps
            .set_generation(group.generation.number, origin);
        if before.is_none() {
            self.detect_gap(now);
        }
    }

    pub(super) fn detect_gap(&mut self, now: Time) {
        let Some(state) = self.seat.replica().map(Replica::state) else {
            return;
        };
        let me = self.voter();
        let others = self.seat.members().iter().filter(|member| **member != me);
        let others = others
            .filter(|member| !member.is_vacant())
            .map(|member| member.seat);
        self.feed
            .detect_gap(now, state.generation(), state.ordered(), others);
    }

    pub(super) fn on_catch_up_query(&mut self, now: Time, from: u8, query: CatchUpQuery) {
        if self.group.is_some() && (1..=SEATS_MAX).contains(&from) {
            let reply = self.feed.serve_catch_up(now, query);
            let message = PeerMessage::CatchUpReply(self.voter().seat, reply);
            self.outputs.push_back(Output::Send(from, message));
        }
    }

    pub(super) fn on_catch_up_reply(&mut self, now: Time, from: u8, reply: CatchUpReply) {
        if self.group.is_some() {
            let next = self.feed.on_catch_up_reply(now, from, reply);
            self.send_catch_up(next);
        }
    }

    fn send_catch_up(&mut self, query: Option<(u8, CatchUpQuery)>) {
        let own = self.voter().seat;
        let sent = query.map(|(to, query)| Output::Send(to, PeerMessage::CatchUpQuery(own, query)));
        self.outputs.extend(sent);
    }

    /// What keeps this elector from being a full member of a working group.
    pub fn wait_reason(&self) -> Option<WaitReason> {
        let is_catching_up = self.group.is_some() && self.feed.is_catching_up();
        match self.seat.wait_reason() {
            None | Some(WaitReason::Electing) if is_catching_up => Some(WaitReason::CatchingUp),
            wait_reason => wait_reason,
        }
    }

    /// Whether an orchestrator may restart the next elector: this one is a full member, or no group counts on it until further seats are taken.
    pub fn is_ready(&self) -> bool {
        self.wait_reason()
            .is_none_or(|why| why.awaits_others() && self.seat.has_finished_discovery())
    }

    /// The size of the ordered messages that it retains.
    #[must_use]
    pub fn retained_bytes(&self) -> usize {
        self.feed.bytes()
    }

    /// This elector's view of itself and its group.
    pub fn status(&self) -> Status {
        let replica = self.seat.replica();
        let wait_reason = self.wait_reason();
        let is_full_member = !matches!(
            wait_reason,
            Some(WaitReason::CatchingUp | WaitReason::Storing)
        );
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
            commit_index: replica.map_or(0, Replica::commit_index),
            counts: replica.map_or(Counts::default(), |replica| replica.state().counts()),
            precedence: self.seat.precedence(),
            group_seats: self
                .seat
                .members()
                .iter()
                .map(|member| member.seat)
                .collect(),
            wait_reason: (wait_reason.map(|why| why.to_string())).or_else(|| self.why_closed()),
        }
    }

    /// As the leader of a new group, explains how much longer it waits for a long lease to expire.
    fn why_closed(&self) -> Option<String> {
        let longest = self.seat.durable().inherited;
        (self.is_waiting_to_open() && longest.is_long()).then(|| {
            let left = self.leases.settled_at(longest).since(self.now).as_secs() + 1;
            format!("this new group grants no role for another {left} s, until the longest lease of the former group has run out")
        })
    }

    /// Answers the queries about this elector, once its view of the others is current.
    pub(super) fn reply_to_status_queries(&mut self) {
        if self.status_queries.is_empty() || !self.seat.is_current() {
            return;
        }
        for (id, query) in mem::take(&mut self.status_queries) {
            let reply = match query {
                Query::Recover(seats) => QueryReply::Recovering(self.seat.recover(seats)),
                _ => QueryReply::Status(self.status()),
            };
            self.reply(id, reply);
        }
    }
}
