//! One elector: a voter that answers clients.
//!
//! Every elector can be asked. One that does not lead names the leader or forwards the query, and one that reaches no majority says so at once.
//! Of three electors, those that follow know of a decision before the leader does: holders of ordered channels get their messages from them.
//! The leader answers a renewal, or a read of the decided state, only after a majority has confirmed its leadership since the query arrived.
//!
//! This file follows a query from [`Elector::handle_query`] to its reply. `elector/maintenance.rs` has the timers, the catch-up and the status.

mod maintenance;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::mem;

use rand::rngs::ChaCha8Rng;
use rand::{RngExt as _, SeedableRng as _};
use rolecast_membership::{NodeId, Time};
use serde::{Deserialize, Serialize};

use crate::ages::{Ages, Moment, Timestamps};
use crate::canary::planted;
use crate::catch_up::Recall;
use crate::durable::Memory;
use crate::feed::Feed;
use crate::leases::{Lease, Leases};
use crate::listeners::Listen;
use crate::machine::Machine as _;
use crate::query::{Answer, Owned, Query, Request};
use crate::replica::Replica;
use crate::seat::{Directory, Letter, Rival, Seat};
use crate::state::{
    Action, Client, Command, Done, Effect, Grant, Ordered, State, number_of_position,
};
use crate::timing::Pace;
use crate::voter::{GroupId, Voter};

/// The most pending queries.
const QUERIES_MAX: usize = 32_768;
/// The most bytes of forwarded queries, which share the link to the leader with the votes.
const FORWARDED_BYTES_MAX: usize = 8 << 20;
/// What a forwarded query counts besides its messages.
const QUERY_BYTES: usize = 1 << 10;
/// No batch has more messages: it is full at 256 KiB, and each takes four bytes or more.
const BATCH_MESSAGES_MAX: u64 = 1 << 16;
/// The most owners in one answer.
const OWNERS_MAX: usize = 1_000;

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

/// Matches the effect of a command to its query.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Ticket {
    /// The random number of a process that becomes a client.
    Join(u64),
    /// A client, and the sequence number of its action.
    Do(Client, u64),
}

/// What an elector can answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Service {
    /// Only redirections.
    Redirects,
    /// What comes next in a channel: see [`Replica::is_informed`].
    Tells,
    /// Everything.
    Leads,
}

/// A query that is answered once the leadership is confirmed.
struct Confirming {
    since: Time,
    round: u64,
    id: QueryId,
    query: Query,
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

    /// A client asks something. Every query gets one answer.
    pub fn handle_query(&mut self, now: Time, id: QueryId, request: Request) {
        self.follow(now);
        let Request { query, forward } = request;
        let refusal = match &query {
            Query::Status | Query::Recover(_) => None,
            Query::Listen(listen) if self.tells_as_follower(listen) => None,
            _ => self.redirect(),
        };
        if refusal.is_some() {
            // A client turns to a follower when the leader is silent.
            self.seat.wake();
        }
        match refusal {
            _ if !self.has_room(&query) => self.answer(id, Answer::Later),
            Some(Answer::Ask(leader)) if forward => self.forward(id, leader, query),
            Some(answer) => self.answer(id, answer),
            None if self.has_to_wait(now, &query) => self.answer(id, Answer::Later),
            None => self.serve(now, id, query),
        }
        self.follow(now);
    }

    fn serve(&mut self, now: Time, id: QueryId, query: Query) {
        match query {
            Query::Status | Query::Recover(_) => {
                self.seat.wake();
                self.inquiries.push((id, query));
            }
            Query::Begin { node, heard, lease } => {
                let lot = self.rng.random();
                let join = match self.grants(lease) {
                    true => Command::JoinWithLease {
                        node,
                        lot,
                        heard,
                        lease,
                    },
                    false => Command::Join { node, lot, heard },
                };
                self.append(id, Ticket::Join(lot), join);
            }
            // Of two foundings, only the one that can decide something is the current one.
            Query::Listen(listen) if self.is_of_another_founding(&listen) => {
                self.confirm(now, id, Query::Listen(listen));
            }
            Query::Listen(listen) => {
                if let Some(earlier) = self.feed.listeners.push(now, id, listen) {
                    self.answer(earlier, Answer::Later);
                }
                self.tell(now, id, false);
            }
            Query::Do {
                client,
                number,
                action,
            } => {
                let command = Command::Do {
                    client,
                    number,
                    action,
                };
                self.append(id, Ticket::Do(client, number), command);
            }
            Query::Renew(_) | Query::Owner(_) | Query::Owners(_) => self.confirm(now, id, query),
        }
    }

    fn append(&mut self, id: QueryId, ticket: Ticket, command: Command) {
        // The effect may follow at once, where one elector decides alone.
        if let Some(earlier) = self.deciding.insert(ticket, id) {
            // The query was repeated, and the repetition gets the real answer.
            self.answer(earlier, Answer::Later);
        }
        if self.seat.append([command]) == 0 {
            self.deciding.remove(&ticket);
            self.answer(id, Answer::Later);
        }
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

    /// Tells a listener what is new, if there is something or it has waited long enough.
    fn tell(&mut self, now: Time, id: QueryId, is_due: bool) {
        let Some(listen) = self.feed.listeners.get(id) else {
            return;
        };
        let state = self.seat.replica().map(Replica::state);
        let may_tell = self.service == Service::Leads || self.tells_as_follower(listen);
        let origin = self.origin_for(listen);
        let news = state.filter(|_| may_tell);
        let news = news.and_then(|state| self.feed.news(now, state, origin, listen));
        let answer = match news {
            Some(news) if news.is_empty() && !is_due => return,
            Some(mut news) => {
                let (listener, is_claimant) = (listen.listener, listen.client.is_some());
                let is_near = self.feed.note_told(now, listener, &news);
                if is_near && !is_claimant {
                    news.sooner = self.sooner_for(listener.0);
                }
                Answer::News(news)
            }
            None => self.redirect().unwrap_or(Answer::Later),
        };
        self.feed.listeners.remove(id);
        self.answer(id, answer);
    }

    /// Asks a majority whether this voter still leads, and keeps the query until then.
    fn confirm(&mut self, now: Time, id: QueryId, query: Query) {
        if let Query::Renew(client) = query
            && !self.leases.renew(now, client)
        {
            return self.answer(id, Answer::Gone);
        }
        match self.seat.confirm() {
            Some(round) => self.confirming.push_back(Confirming {
                since: now,
                round,
                id,
                query,
            }),
            None => self.answer(id, Answer::Later),
        }
    }

    fn answer_confirmed(&mut self, now: Time) {
        let confirmed = match planted!(RenewedAlone) {
            true => u64::MAX,
            false if self.confirming.is_empty() => return,
            false => self.seat.replica().map_or(0, Replica::confirmed),
        };
        while self
            .confirming
            .front()
            .is_some_and(|next| next.round <= confirmed)
            && let Some(next) = self.confirming.pop_front()
        {
            let answer = self.read(now, &next.query);
            self.answer(next.id, answer.unwrap_or(Answer::Later));
        }
    }

    /// Answers a query from the decided state.
    fn read(&mut self, now: Time, query: &Query) -> Option<Answer> {
        let reserved = self.seat.reserved();
        let state = self.seat.replica()?.state();
        let is_reserved = |grant: &&Grant| grant.fence <= reserved.ceiling;
        Some(match query {
            Query::Renew(client) if !state.knows(*client) => Answer::Gone,
            Query::Renew(client)
                if client.lease().is_long() && client.ordinal() > reserved.long_client =>
            {
                return None;
            }
            // A stalled disk delays further grants, and ends no lease.
            Query::Renew(client) => Answer::Renewed {
                owned: state
                    .owned_by(*client)
                    .filter(is_reserved)
                    .cloned()
                    .collect(),
                ahead: state
                    .ahead_of(*client)
                    .filter(is_reserved)
                    .cloned()
                    .collect(),
            },
            Query::Owner(role) => Answer::Owner {
                grant: state.owner(role).filter(is_reserved).cloned(),
                is_claimed: state.is_claimed(role),
            },
            Query::Owners(after) => {
                let owners = state.owners_after(after.as_ref());
                let owners = owners.filter(|(grant, _)| is_reserved(grant));
                let owned = owners.take(OWNERS_MAX).map(|(grant, waiting)| Owned {
                    grant: grant.clone(),
                    age_ms: self.timestamps.age_ms(now, grant.fence),
                    waiting,
                });
                Answer::Owners(owned.collect())
            }
            Query::Listen(listen) => {
                let ahead = listen.ahead_of(state);
                if !ahead.is_empty() {
                    self.seat.append([Command::Hear(ahead)]);
                    return None;
                }
                Answer::News(
                    self.feed
                        .news(now, state, self.origin_for(listen), listen)?,
                )
            }
            // They wait for something else.
            _ => return None,
        })
    }

    /// Answers a query. No number leaves before a majority has stored a ceiling above it: until then, the client asks again.
    fn answer(&mut self, id: QueryId, answer: Answer) {
        let exceeds = |number: u64| number > self.seat.reserved().ceiling;
        let answer = match highest_number(&answer).is_some_and(exceeds) {
            true => Answer::Later,
            false => answer,
        };
        self.outputs.push_back(Output::Answer(id, answer));
    }

    /// What is to be done next.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// What a voter answers that does not lead.
    fn redirect(&self) -> Option<Answer> {
        let Some(replica) = self
            .seat
            .replica()
            .filter(|replica| replica.reaches_quorum())
        else {
            return Some(Answer::NoQuorum);
        };
        // A young group may have been founded by mistake beside one that has clients.
        if !replica.state().is_open() && self.seat.suspects_rival() {
            return Some(Answer::NoQuorum);
        }
        if !replica.is_leader() {
            let leader = self.seat.leader().filter(|seat| *seat != self.voter().seat);
            return Some(leader.map_or(Answer::Later, Answer::Ask));
        }
        self.seat.is_roster_unsynced().then_some(Answer::Later)
    }

    fn service(&self) -> Service {
        match (self.redirect(), self.seat.replica()) {
            (None, _) => Service::Leads,
            (Some(Answer::Ask(_)), Some(replica)) if replica.is_informed() => Service::Tells,
            _ => Service::Redirects,
        }
    }

    /// Whether a query is well-formed, and there is room for it to wait.
    fn has_room(&self, query: &Query) -> bool {
        let waiting = self.confirming.len()
            + self.deciding.len()
            + self.inquiries.len()
            + self.feed.listeners.len();
        let is_taken = match query {
            Query::Listen(listen) => self.feed.listeners.has_room(listen.channels.len()),
            Query::Do {
                action: Action::Append { batch, .. },
                ..
            } => batch.is_sound(),
            _ => true,
        };
        is_taken && waiting < QUERIES_MAX
    }

    /// Whether messages would come faster than clients can get them, or a client's name is not reserved yet.
    fn has_to_wait(&mut self, now: Time, query: &Query) -> bool {
        match query {
            Query::Do {
                action: Action::Append { .. },
                ..
            } => self.feed.is_behind(now),
            Query::Begin { .. } => {
                let joined = self.seat.replica().map(|replica| replica.state().joined());
                joined >= Some(self.seat.reserved().ceiling)
            }
            _ => false,
        }
    }

    /// Whether a client gets a lease other than the default: all members have to understand it, and to remember a long one.
    fn grants(&self, lease: Lease) -> bool {
        let is_understood = !self.seat.members().iter().any(|member| member.is_legacy());
        lease != Lease::DEFAULT && is_understood && (!lease.is_long() || self.seat.all_remember())
    }

    fn is_of_another_founding(&self, listen: &Listen) -> bool {
        let founded = self.seat.replica().map(|replica| replica.state().founded());
        founded.is_some_and(|founded| !listen.is_of(founded))
    }

    /// By when the earlier foundings ended that a listener may have missed. One that ended before this process began had no message for a holder in this process.
    fn origin_for(&self, listen: &Listen) -> Option<Moment> {
        let is_own = self.node == Some(listen.listener.0);
        let origin = self.timestamps.origin();
        origin.filter(|origin| !is_own || *origin > Moment::of(Time::ZERO))
    }

    /// As the leader, the follower that can serve this node's listeners sooner. The nodes are spread over the followers.
    fn sooner_for(&self, node: NodeId) -> Option<u8> {
        let seats = self.seat.informed_seats();
        let lot = usize::from(node.as_bytes()[0]);
        seats.get(lot % seats.len().max(1)).copied()
    }

    /// Whether this voter follows, and has all that a client wants to hear of.
    fn tells_as_follower(&self, listen: &Listen) -> bool {
        let state = self.seat.replica().map(Replica::state);
        let has_all = state.is_some_and(|state| self.feed.has_all(state, listen));
        self.service == Service::Tells && has_all
    }

    fn forward(&mut self, id: QueryId, leader: u8, query: Query) {
        let bytes = match &query {
            Query::Do {
                action: Action::Append { batch, .. },
                ..
            } => QUERY_BYTES + batch.len_bytes(),
            Query::Listen(listen) => QUERY_BYTES + 64 * listen.channels.len(),
            _ => QUERY_BYTES,
        };
        let in_flight: usize = self.forwarded.values().map(|(_, bytes)| bytes).sum();
        // Renewals find room when messages do not.
        let room = if bytes > QUERY_BYTES {
            FORWARDED_BYTES_MAX / 2
        } else {
            FORWARDED_BYTES_MAX
        };
        if !self.seat.replica().is_some_and(Replica::hears_leader) {
            // The client tries the next follower.
            self.answer(id, Answer::NoQuorum);
        } else if in_flight > room {
            self.answer(id, Answer::Later);
        } else {
            self.forwarded.insert(id, (leader, bytes));
            self.outputs.push_back(Output::Forward(id, leader, query));
        }
    }

    /// The leader has answered a forwarded query; `None` if it was unreachable.
    pub fn handle_forwarded(&mut self, id: QueryId, answer: Option<Answer>) {
        if self.forwarded.remove(&id).is_some() {
            let answer = answer.filter(|answer| !matches!(answer, Answer::Ask(_)));
            let answer = answer.unwrap_or(Answer::Later);
            self.outputs.push_back(Output::Answer(id, answer));
        }
    }

    /// Gives up the queries that were forwarded to a former leader.
    fn recall_forwarded(&mut self) {
        let leader = self.seat.leader();
        let oldest = self.forwarded.values().next();
        if oldest.is_some_and(|(seat, _)| Some(*seat) != leader) {
            for id in mem::take(&mut self.forwarded).into_keys() {
                self.answer(id, Answer::Later);
            }
        }
    }

    fn give_up_confirming(&mut self, answer: &Answer) {
        for confirming in mem::take(&mut self.confirming) {
            self.answer(confirming.id, answer.clone());
        }
    }

    /// Answers all pending queries, because this voter has stopped leading.
    fn give_up_queries(&mut self, answer: &Answer) {
        self.give_up_confirming(answer);
        let deciding = mem::take(&mut self.deciding).into_values();
        for id in deciding.chain(self.feed.listeners.ids()) {
            self.feed.listeners.remove(id);
            self.answer(id, answer.clone());
        }
    }
}

/// The number that the next founding has to exceed because of this answer.
fn highest_number(answer: &Answer) -> Option<u64> {
    match answer {
        Answer::Begun(client) => Some(client.ordinal()),
        Answer::Done(Done::Appended { first }) => {
            Some(number_of_position(first.saturating_add(BATCH_MESSAGES_MAX)))
        }
        Answer::News(news) => {
            let begins = news.begins.iter().map(|(_, position)| *position);
            let positions = begins.chain(news.messages.iter().map(Ordered::next));
            let fences = news.grants.iter().map(|grant| grant.fence);
            positions.map(number_of_position).chain(fences).max()
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rolecast_membership::{Epoch, RoleName};

    use super::*;
    use crate::batch::BatchBuilder;
    use crate::listeners::Since;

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
