//! One elector: a voter that answers clients.
//!
//! Every elector can be asked. One that does not lead names the leader, and one that reaches no majority says so at once.
//! Of three electors, those that follow know of a decision before the leader does: holders of ordered channels get their messages from them.
//! The leader answers a renewal, or a read of the decided state, only after a majority has confirmed its leadership since the query arrived.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::mem;
use std::time::Duration;

use rand::rngs::ChaCha8Rng;
use rand::{RngExt as _, SeedableRng as _};
use rolecast_membership::{NodeId, RoleName, Time};
use serde::{Deserialize, Serialize};

use crate::canary::planted;
use crate::feed::Feed;
use crate::leases::Leases;
use crate::listeners::{Listen, News};
use crate::owners::Grant;
use crate::recall::Recall;
use crate::replica::Replica;
use crate::seat::{Letter, Seat};
use crate::state::{Action, Client, Command, Done, Effect, State};
use crate::voter::{SEATS_MAX, Voter};

/// The time between two beats of an elector.
const BEAT: Duration = Duration::from_millis(50);
/// The most pending queries.
const QUERIES_MAX: usize = 32_768;
/// The driver's id for a pending query.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct QueryId(pub u64);

/// What a client asks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Query {
    /// To become a client.
    Begin {
        /// The node of the process.
        node: NodeId,
        /// The largest fence or position of which it has heard.
        heard: u64,
    },
    /// To keep its lease.
    Renew(Client),
    /// To have something done.
    Do {
        /// The client.
        client: Client,
        /// The client's sequence number for this action, from 1: see [`Command::Do`].
        number: u64,
        /// The action.
        action: Action,
    },
    /// Who owns a role.
    Owner(RoleName),
    /// To be told when there is something new.
    Listen(Listen),
    /// What this elector knows of itself and the others.
    Status,
}

/// What an elector answers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Answer {
    /// The name of the new client, which renews its lease from now on.
    Begun(Client),
    /// The lease goes on.
    Renewed {
        /// The roles that the client owns.
        owned: Vec<Grant>,
        /// The owners of those for which it waits.
        ahead: Vec<Grant>,
    },
    /// The client is not known: its lease has run out, and it begins anew under another name.
    Gone,
    /// What became of the action.
    Done(Done),
    /// Who owns the role.
    Owner {
        /// The owner, if there is one.
        grant: Option<Grant>,
        /// Whether the role has an owner or a waiting claim.
        is_claimed: bool,
    },
    /// What is new; `None` if there was none for a while.
    News(News),
    /// What this elector knows.
    Status(Status),
    /// Ask the elector in this seat.
    Ask(u8),
    /// No majority of the electors is in reach. What the client wanted may still be done: it asks again with the same number.
    NoQuorum,
    /// The electors are choosing a leader, or have no room: ask again in a moment.
    Later,
}

/// What an elector knows of itself and the others.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// Its own name.
    pub voter: Voter,
    /// How many seats it was told that there are.
    pub seats: u8,
    /// The members of its group; empty if it belongs to none.
    pub members: Vec<Voter>,
    /// The seat of the leader, as far as it knows.
    pub leader: Option<u8>,
    /// Whether it reaches a majority of the group.
    pub has_quorum: bool,
    /// How many entries of the log are decided.
    pub decided: u64,
    /// How many clients there are, claims to roles, and channels with an order.
    pub counts: [usize; 3],
}

/// What an elector sends to another one.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Mail {
    /// A message of the consensus protocol.
    Letter(Box<Letter<State>>),
    /// A transfer of kept messages, with the seat of the sender.
    Recall(u8, Recall),
}

/// What an elector wants done.
#[derive(Debug)]
pub enum Output {
    /// Send this to a seat.
    Send(u8, Mail),
    /// Answer a query.
    Answer(QueryId, Answer),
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
    round: u64,
    id: QueryId,
    query: Query,
}

/// One elector.
pub struct Elector {
    seat: Seat<State>,
    next_beat: Time,
    leases: Leases,
    confirming: VecDeque<Confirming>,
    /// Queries whose commands are not decided yet.
    deciding: BTreeMap<Ticket, QueryId>,
    feed: Feed,
    /// What this elector could answer when something happened last.
    service: Service,
    rng: ChaCha8Rng,
    outputs: VecDeque<Output>,
}

impl Elector {
    /// A process that has just taken a seat: see [`Seat::new`].
    pub fn new(now: Time, seat: u8, seats: u8, number: u64, seed: u64) -> Self {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        Elector {
            seat: Seat::new(seat, seats, number, rng.random()),
            rng,
            next_beat: now,
            leases: Leases::default(),
            confirming: VecDeque::new(),
            deciding: BTreeMap::new(),
            feed: Feed::default(),
            service: Service::Redirects,
            outputs: VecDeque::new(),
        }
    }

    /// Forbids founding a group, so that the process only joins one: another process had the seat while this one waited for it, and may be cut off.
    #[must_use]
    pub fn only_joining(mut self) -> Self {
        self.seat.only_join();
        self
    }

    /// The voter, its group and its log.
    pub fn seat(&self) -> &Seat<State> {
        &self.seat
    }

    /// The name of this voter.
    pub fn voter(&self) -> Voter {
        self.seat.voter()
    }

    /// When [`handle_timeout`](Self::handle_timeout) is due.
    pub fn poll_timeout(&self) -> Time {
        self.next_beat
    }

    /// What is to be done next.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// Time has passed.
    pub fn handle_timeout(&mut self, now: Time) {
        if now < self.next_beat {
            return;
        }
        self.next_beat = now + BEAT;
        self.seat.beat();
        self.follow(now);
        let state = self.seat.replica().map(Replica::state);
        let recall = state.and_then(|state| self.feed.beat(state));
        self.send_recall(recall);
        self.expire_clients(now);
        self.follow(now);
        for id in self.feed.listeners.due(now) {
            self.tell(now, id, true);
        }
    }

    /// Another seat has sent something.
    pub fn handle_mail(&mut self, now: Time, mail: Mail) {
        match mail {
            Mail::Letter(letter) => self.seat.handle(*letter),
            Mail::Recall(from, recall) if (1..=SEATS_MAX).contains(&from) => {
                self.on_recall(from, recall);
            }
            Mail::Recall(..) => {}
        }
        self.follow(now);
    }

    /// Another elector asks for messages that this one keeps, or has them.
    fn on_recall(&mut self, from: u8, recall: Recall) {
        let state = self.seat.replica().map(Replica::state);
        let answer = state.and_then(|state| self.feed.on_recall(state, from, recall));
        self.send_recall(answer);
    }

    fn send_recall(&mut self, recall: Option<(u8, Recall)>) {
        let own = self.voter().seat;
        let sent = recall.map(|(to, recall)| Output::Send(to, Mail::Recall(own, recall)));
        self.outputs.extend(sent);
    }

    /// The seats of the other members.
    fn others(&self) -> Vec<u8> {
        let members = self.seat.group().map_or(&[][..], |(_, members)| members);
        let seats = members.iter().map(|member| member.seat);
        seats.filter(|seat| *seat != self.voter().seat).collect()
    }

    /// A client asks something. Every query gets one answer.
    pub fn handle_query(&mut self, now: Time, id: QueryId, query: Query) {
        self.follow(now);
        if query == Query::Status {
            let status = self.status();
            return self.answer(id, Answer::Status(status));
        }
        let refusal = match &query {
            Query::Listen(listen) if self.tells_as_follower(listen) => None,
            _ => self.redirect(),
        };
        let has_room = self.has_room(&query) && !self.has_to_wait(now, &query);
        let refusal = refusal.or((!has_room).then_some(Answer::Later));
        if let Some(answer) = refusal {
            self.answer(id, answer);
            return;
        }
        match query {
            Query::Begin { node, heard } => {
                let lot = self.rng.random();
                let join = Command::Join { node, lot, heard };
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
            query => self.confirm(now, id, query),
        }
        self.follow(now);
    }

    /// Whether a query is well-formed, and there is room for it to wait.
    fn has_room(&self, query: &Query) -> bool {
        let waiting = self.confirming.len() + self.deciding.len() + self.feed.listeners.len();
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

    /// Whether messages would come faster than clients can get them.
    fn has_to_wait(&mut self, now: Time, query: &Query) -> bool {
        let appends = matches!(
            query,
            Query::Do {
                action: Action::Append { .. },
                ..
            }
        );
        appends && self.feed.is_behind(now)
    }

    fn is_of_another_founding(&self, listen: &Listen) -> bool {
        let founded = self.seat.replica().map(|replica| replica.state().founded());
        founded.is_some_and(|founded| !listen.is_of(founded))
    }

    fn status(&self) -> Status {
        let replica = self.seat.replica();
        Status {
            voter: self.voter(),
            seats: self.seat.seats(),
            members: (self.seat.group()).map_or_else(Vec::new, |(_, members)| members.to_vec()),
            leader: self.seat.leader(),
            has_quorum: replica.is_some_and(Replica::reaches_quorum),
            decided: replica.map_or(0, Replica::decided),
            counts: replica.map_or([0; 3], |replica| replica.state().counts()),
        }
    }

    /// Tells a listener what is new, if there is something or it has waited long enough.
    fn tell(&mut self, now: Time, id: QueryId, is_due: bool) {
        let Some(listen) = self.feed.listeners.get(id) else {
            return;
        };
        let state = self.seat.replica().map(Replica::state);
        let may_tell = self.service == Service::Leads || self.tells_as_follower(listen);
        let news = state.filter(|_| may_tell);
        let news = news.and_then(|state| self.feed.news(state, listen));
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

    fn service(&self) -> Service {
        match self.seat.replica() {
            Some(replica) if !replica.reaches_quorum() => Service::Redirects,
            Some(replica) if replica.is_leader() => Service::Leads,
            Some(replica) if replica.is_informed() => Service::Tells,
            _ => Service::Redirects,
        }
    }

    /// What a voter answers that does not lead.
    fn redirect(&self) -> Option<Answer> {
        let replica = self.seat.replica();
        match replica {
            None => Some(Answer::NoQuorum),
            Some(replica) if !replica.reaches_quorum() => Some(Answer::NoQuorum),
            Some(replica) if replica.is_leader() => None,
            Some(_) => {
                let leader = self.seat.leader().filter(|seat| *seat != self.voter().seat);
                Some(leader.map_or(Answer::Later, Answer::Ask))
            }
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

    /// Asks a majority whether this voter still leads, and keeps the query until then.
    fn confirm(&mut self, now: Time, id: QueryId, query: Query) {
        if let Query::Renew(client) = query
            && !self.leases.renew(now, client)
        {
            return self.answer(id, Answer::Gone);
        }
        match self.seat.confirm() {
            Some(round) => self.confirming.push_back(Confirming { round, id, query }),
            None => self.answer(id, Answer::Later),
        }
    }

    /// Passes on the seat's letters and effects.
    fn follow(&mut self, now: Time) {
        let group = self.seat.group().map(|(group, _)| group);
        let ballot = self.seat.replica().and_then(|replica| replica.leads_in());
        self.leases.look(now, group.zip(ballot));
        let letters = self.seat.take_letters().into_iter();
        self.outputs.extend(
            letters.map(|(seat, letter)| Output::Send(seat, Mail::Letter(Box::new(letter)))),
        );
        let mut awaited = BTreeSet::new();
        for effect in self.seat.take_effects() {
            self.on_effect(effect, &mut awaited);
        }
        for id in awaited {
            self.tell(now, id, false);
        }
        let others = self.others().into_iter();
        if let Some(replica) = self.seat.replica() {
            self.feed.look_for_holes(replica.state(), others);
        }
        self.answer_confirmed();
        let service = self.service();
        if mem::replace(&mut self.service, service) != service {
            // Clients ask again, and are redirected.
            let answer = self.redirect().unwrap_or(Answer::Later);
            self.give_up_queries(&answer);
        }
    }

    /// Answers the query that caused an effect, and collects the listeners that wait for it.
    fn on_effect(&mut self, effect: Effect, awaited: &mut BTreeSet<QueryId>) {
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
            awaited.extend(self.feed.listeners.of_client(grant.client));
        }
        if let Some(ordered) = ordered {
            awaited.extend(self.feed.listeners.of_channel(&ordered.channel));
            self.feed.push(ordered);
        }
    }

    fn answer_confirmed(&mut self) {
        let Some(replica) = self.seat.replica() else {
            return;
        };
        let confirmed = match planted!(RenewedAlone) {
            true => u64::MAX,
            false => replica.confirmed(),
        };
        let state = replica.state();
        let mut heard = Vec::new();
        while let Some(next) = self.confirming.front() {
            if next.round > confirmed {
                break;
            }
            let answer = match &next.query {
                Query::Renew(client) if state.knows(*client) => Answer::Renewed {
                    owned: state.owned_by(*client).cloned().collect(),
                    ahead: state.ahead_of(*client).cloned().collect(),
                },
                Query::Renew(_) => Answer::Gone,
                Query::Owner(role) => Answer::Owner {
                    grant: state.owner(role).cloned(),
                    is_claimed: state.is_claimed(role),
                },
                Query::Listen(listen) => {
                    let ahead = listen.ahead_of(state);
                    let news = self.feed.news(state, listen);
                    let news = news.filter(|_| ahead.is_empty());
                    heard.extend(ahead);
                    news.map_or(Answer::Later, Answer::News)
                }
                // They wait for something else.
                _ => Answer::Later,
            };
            self.outputs.push_back(Output::Answer(next.id, answer));
            self.confirming.pop_front();
        }
        if !heard.is_empty() {
            self.seat.append([Command::Hear(heard)]);
        }
    }

    /// Answers all pending queries, because this voter has stopped leading.
    fn give_up_queries(&mut self, answer: &Answer) {
        let confirming = mem::take(&mut self.confirming).into_iter();
        let deciding = mem::take(&mut self.deciding).into_values();
        let listening = self.feed.listeners.ids();
        listening
            .iter()
            .for_each(|id| self.feed.listeners.remove(*id));
        let ids = confirming.map(|confirming| confirming.id);
        let ids = ids.chain(deciding).chain(listening);
        self.outputs
            .extend(ids.map(|id| Output::Answer(id, answer.clone())));
    }

    /// As the leader, expires the clients whose leases have run out, and begins to grant roles once all earlier leases have.
    fn expire_clients(&mut self, now: Time) {
        let Some(replica) = self.seat.replica().filter(|replica| replica.is_leader()) else {
            return;
        };
        let state = replica.state();
        let gone = self.leases.expired(now, state.clients());
        let opens = !state.is_open() && self.leases.are_settled(now);
        let commands = gone.iter().copied().map(Command::Expire);
        let commands = commands.chain(opens.then_some(Command::Open));
        let commands: Vec<Command> = commands.collect();
        // Without room for them in the log, they have their turn with the next beat.
        let taken = self.seat.append(commands);
        for client in gone.into_iter().take(taken) {
            self.leases.expire(client);
        }
    }

    fn answer(&mut self, id: QueryId, answer: Answer) {
        self.outputs.push_back(Output::Answer(id, answer));
    }
}

#[cfg(test)]
mod tests {
    use rolecast_membership::Epoch;

    use super::*;
    use crate::batch::BatchBuilder;
    use crate::listeners::Since;
    use crate::state::Ordered;

    /// Asks the only elector something, and gives its answer if there is one.
    fn ask(elector: &mut Elector, now: Time, id: u64, query: Query) -> Option<Answer> {
        elector.handle_query(now, QueryId(id), query);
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
        let mut elector = Elector::new(now, 1, 1, 1, 1);
        for _ in 0..20 {
            now = now + BEAT;
            elector.handle_timeout(now);
        }
        let begin = Query::Begin { node, heard: 0 };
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
