//! One elector: a voter that answers clients.
//!
//! This file drives the seat: its beats, its mail and its writes. `elector/serving.rs` has the queries.

mod serving;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::mem;
use std::time::Duration;

use rand::rngs::ChaCha8Rng;
use rand::{RngExt as _, SeedableRng as _};
use rolecast_membership::{NodeId, Time};
use serde::{Deserialize, Serialize};

use self::serving::{Confirming, Service, Ticket};
use crate::ages::{Ages, Moment, Timestamps};
use crate::canary::planted;
use crate::feed::Feed;
use crate::hindrance::Hindrance;
use crate::leases::{Lease, Leases};
use crate::machine::Machine as _;
use crate::memory::Memory;
use crate::pace::Pace;
use crate::query::{Answer, Health, Query, Status};
use crate::recall::Recall;
use crate::replica::Replica;
use crate::seat::{Directory, Letter, Rival, Seat};
use crate::state::{Command, Effect, State};
use crate::voter::{GroupId, SEATS_MAX, Seats, Voter};

/// The time between two beats of a group that rests.
const RESTING_BEAT: Duration = Duration::from_millis(1_500);
/// A leader wakes its group if a confirmation takes this many beats.
const UNCONFIRMED_BEATS: u32 = 3;

/// The driver's id for a pending query; each one is larger than the one before.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct QueryId(pub u64);

/// What an elector sends to another one. A legacy elector is sent the first two variants only.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Mail {
    /// A message of the consensus protocol.
    Letter(Box<Letter<State>>),
    /// A transfer of kept messages, with the seat of the sender.
    Recall(u8, Recall),
    /// The same, with the age of each batch in milliseconds.
    AgedRecall(u8, Recall, Vec<u64>),
    /// What a newcomer needs to know of the past.
    Ages(Ages),
}

/// What an elector wants done.
#[derive(Debug)]
pub enum Output {
    /// Send this to a seat.
    Send(u8, Mail),
    /// Answer a query.
    Answer(QueryId, Answer),
    /// Ask the elector in this seat, and report the result with [`Elector::handle_forwarded`].
    Forward(QueryId, u8, Query),
    /// Write this to the state directory, sync it, and call [`Elector::handle_stored`].
    Store(Memory),
    /// Tell the operator that two groups have met.
    Rival(Rival),
}

/// What a process brings to its seat.
#[derive(Clone, Debug)]
pub struct Setup {
    /// Which seat, from 1.
    pub seat: u8,
    /// How many seats it was told that there are.
    pub seats: u8,
    /// Larger than that of every process that had this seat before; the wall clock's milliseconds serve.
    pub number: u64,
    /// Differs from that of every other process.
    pub seed: u64,
    /// Its node.
    pub node: Option<NodeId>,
    /// Its timing.
    pub pace: Pace,
    /// Its state directory.
    pub directory: Option<Directory>,
    /// Another process had the seat and may only be cut off, so this one founds no group before it has joined one.
    pub only_joins: bool,
}

impl Setup {
    /// A process without a state directory, near the other electors.
    pub fn new(seat: u8, seats: u8, number: u64, seed: u64) -> Self {
        Setup {
            seat,
            seats,
            number,
            seed,
            node: None,
            pace: Pace::NEAR,
            directory: None,
            only_joins: false,
        }
    }
}

/// One elector.
pub struct Elector {
    seat: Seat<State>,
    node: Option<NodeId>,
    pace: Pace,
    /// When the last beat was; `None` if the next one is due at once.
    beaten_at: Option<Time>,
    /// When this elector was last called.
    now: Time,
    /// Its group when it was last called.
    group: Option<GroupId>,
    /// Since when this process has been in no group.
    free_since: Time,
    leases: Leases,
    confirming: VecDeque<Confirming>,
    /// Queries whose commands are not decided yet.
    deciding: BTreeMap<Ticket, QueryId>,
    /// Queries that were forwarded, with the seat of the leader and their size in bytes.
    forwarded: BTreeMap<QueryId, (u8, usize)>,
    /// Queries about this elector, which wait until its group has woken up.
    inquiries: Vec<(QueryId, Query)>,
    feed: Feed,
    timestamps: Timestamps,
    /// What this elector could answer when something happened last.
    service: Service,
    rng: ChaCha8Rng,
    outputs: VecDeque<Output>,
}

impl Elector {
    /// A process that has just taken a seat. Its clock has started with the process.
    pub fn new(now: Time, setup: Setup) -> Self {
        let mut rng = ChaCha8Rng::seed_from_u64(setup.seed);
        let mut seat = Seat::new(setup.seat, setup.seats, setup.number, rng.random());
        if let Some(directory) = setup.directory {
            seat.use_directory(directory);
        }
        if setup.only_joins {
            seat.only_join();
        }
        Elector {
            seat,
            node: setup.node,
            pace: setup.pace,
            beaten_at: None,
            now,
            group: None,
            free_since: Time::ZERO,
            leases: Leases::default(),
            confirming: VecDeque::new(),
            deciding: BTreeMap::new(),
            forwarded: BTreeMap::new(),
            inquiries: Vec::new(),
            feed: Feed::default(),
            timestamps: Timestamps::default(),
            service: Service::Redirects,
            rng,
            outputs: VecDeque::new(),
        }
    }

    /// The voter, its group and its log.
    pub fn seat(&self) -> &Seat<State> {
        &self.seat
    }

    /// The name of this voter.
    pub fn voter(&self) -> Voter {
        self.seat.voter()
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

    /// Says which seats are held by nodes of the mesh.
    pub fn set_taken(&mut self, taken: Seats) {
        self.seat.set_taken(taken);
    }

    /// This node is about to shut down; it votes meanwhile, in case the group shrinks without it.
    pub fn announce_leaving(&mut self) {
        self.seat.announce_leaving();
    }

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

    /// Whether this elector leads a group that waits out the leases of earlier foundings.
    fn is_waiting_to_open(&self) -> bool {
        let replica = self.seat.replica();
        replica.is_some_and(|replica| replica.is_leader() && !replica.state().is_open())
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

    /// What is to be done next.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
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

    /// Another seat has sent something.
    pub fn handle_mail(&mut self, now: Time, mail: Mail) {
        match mail {
            Mail::Letter(letter) => self.seat.handle(*letter),
            Mail::Recall(from, recall) => self.on_recall(now, from, recall, &[]),
            Mail::AgedRecall(from, recall, ages_ms) => self.on_recall(now, from, recall, &ages_ms),
            Mail::Ages(ages) => self.timestamps.learn(now, ages),
        }
        self.follow(now);
    }

    /// Another elector asks for messages that this one keeps, or has them.
    fn on_recall(&mut self, now: Time, from: u8, recall: Recall, ages_ms: &[u64]) {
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

    /// Passes on the seat's effects, letters and writes.
    fn follow(&mut self, now: Time) {
        self.now = now;
        let effects = self.seat.take_effects();
        self.follow_group(now);
        let mut awaited = BTreeSet::new();
        for effect in effects {
            self.on_effect(now, effect, &mut awaited);
        }
        self.look_for_holes(now);
        let ballot = self.seat.replica().and_then(Replica::leads_in);
        self.leases.look(now, self.group.zip(ballot));
        self.answer_confirmed(now);
        self.send_letters(now);
        for id in awaited {
            self.tell(now, id, false);
        }
        self.outputs
            .extend(self.seat.poll_store().map(Output::Store));
        self.outputs
            .extend(self.seat.take_rival().map(Output::Rival));
        self.answer_inquiries();
        self.recall_forwarded();
        let service = self.service();
        if mem::replace(&mut self.service, service) != service {
            // Clients ask again, and are redirected.
            let answer = self.redirect().unwrap_or(Answer::Later);
            self.give_up_queries(&answer);
        }
    }

    /// Notices that the seat has entered or left a group.
    fn follow_group(&mut self, now: Time) {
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

    fn look_for_holes(&mut self, now: Time) {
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

    fn send_letters(&mut self, now: Time) {
        for (seat, letter) in self.seat.take_letters() {
            let newcomer = letter.admits(seat).filter(|voter| !voter.is_legacy());
            let ages = newcomer.map(|_| Mail::Ages(self.timestamps.ages(now)));
            let mail = [Mail::Letter(Box::new(letter))].into_iter().chain(ages);
            self.outputs
                .extend(mail.map(|mail| Output::Send(seat, mail)));
        }
    }

    /// Answers the query that caused an effect, and collects the listeners that wait for it.
    fn on_effect(&mut self, now: Time, effect: Effect, awaited: &mut BTreeSet<QueryId>) {
        let Effect {
            joined,
            answer,
            grants,
            ordered,
        } = effect;
        let begun = joined.map(|(lot, client)| (Ticket::Join(lot), Answer::Begun(client)));
        let done = answer.map(|(client, number, done)| {
            let ticket = Ticket::Do(client, number);
            (ticket, Answer::Done(done))
        });
        for (ticket, answer) in begun.into_iter().chain(done) {
            if let Some(id) = self.deciding.remove(&ticket) {
                self.answer(id, answer);
            }
        }
        for grant in grants {
            self.timestamps.age_ms(now, grant.fence);
            awaited.extend(self.feed.listeners.of_client(grant.client));
        }
        if let Some(ordered) = ordered {
            awaited.extend(self.feed.listeners.of_channel(&ordered.channel));
            self.feed.push(now, ordered);
        }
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
}

#[cfg(test)]
mod tests {
    use rolecast_membership::{Epoch, RoleName};

    use super::*;
    use crate::batch::BatchBuilder;
    use crate::leases::Lease;
    use crate::listeners::{Listen, Since};
    use crate::state::Action;
    use crate::state::Ordered;

    /// Asks the only elector something, and gives its answer if there is one.
    fn ask(elector: &mut Elector, now: Time, id: u64, query: Query) -> Option<Answer> {
        elector.handle_query(now, QueryId(id), query.into());
        let mut answers = std::iter::from_fn(|| elector.poll_output());
        answers.find_map(|output| match output {
            Output::Answer(QueryId(of), answer) if of == id => Some(answer),
            _ => None,
        })
    }

    #[test]
    fn senders_wait_for_who_listens_and_is_far_behind() {
        let node = NodeId::from_bytes([1; 32]);
        let ledger = RoleName::new("ledger").expect("it is a name");
        let mut now = Time::from_micros(1);
        let mut elector = Elector::new(now, Setup::new(1, 1, 1, 1));
        for _ in 0..20 {
            now = now + Pace::NEAR.beat;
            elector.handle_timeout(now);
        }
        let begin = Query::Begin {
            node,
            heard: 0,
            lease: Lease::DEFAULT,
        };
        let Some(Answer::Begun(client)) = ask(&mut elector, now, 1, begin) else {
            panic!("it leads alone");
        };
        let append = |number| {
            let mut batch = BatchBuilder::default();
            batch.push(&vec![0; 1 << 20]);
            let (channel, batch) = (ledger.clone(), batch.finish(Epoch(1)));
            Query::Do {
                client,
                number,
                action: Action::Append { channel, batch },
            }
        };
        let listen = |position| {
            Query::Listen(Listen {
                listener: (node, 0),
                client: None,
                fence: 0,
                bytes_max: u32::MAX,
                overdue_ms: BTreeMap::new(),
                channels: vec![(
                    ledger.clone(),
                    Since::Position {
                        founded: 1,
                        position,
                    },
                )],
            })
        };
        for number in 1..=40 {
            let answer = ask(&mut elector, now, 100 + number, append(number));
            assert!(matches!(answer, Some(Answer::Done(_))), "{answer:?}");
        }
        let mut position = 0;
        let mut waits = Vec::new();
        for id in 200..210 {
            let Some(Answer::News(news)) = ask(&mut elector, now, id, listen(position)) else {
                panic!("there are messages left");
            };
            position = news.messages.last().map_or(position, Ordered::next);
            waits.push(elector.has_to_wait(now, &append(41)));
        }
        // Four messages at a time: no more than 24 MiB are left after the fifth answer.
        let first = waits.iter().position(|waits| !waits);
        assert_eq!(first, Some(4), "{waits:?}");
        // Senders do not wait for a listener that stops asking.
        ask(&mut elector, now, 300, listen(0));
        assert!(elector.has_to_wait(now, &append(41)));
        assert!(!elector.has_to_wait(now + Duration::from_millis(500), &append(41)));
    }
}
