//! How an elector answers queries.
//!
//! Every elector can be asked. One that does not lead names the leader or forwards the query, and one that reaches no majority says so at once.
//! Of three electors, those that follow know of a decision before the leader does: holders of ordered channels get their messages from them.
//! The leader answers a renewal, or a read of the decided state, only after a majority has confirmed its leadership since the query arrived.

use std::mem;

use rand::RngExt as _;
use rolecast_membership::{NodeId, Time};

use super::{Elector, Output, QueryId};
use crate::ages::Moment;
use crate::canary::planted;
use crate::leases::Lease;
use crate::listeners::Listen;
use crate::machine::Machine as _;
use crate::owners::Grant;
use crate::query::{Answer, Owned, Query, Request};
use crate::replica::Replica;
use crate::state::{Action, Client, Command, Done, Ordered, number_of_position};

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

/// Matches the effect of a command to its query.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Ticket {
    /// The random number of a process that becomes a client.
    Join(u64),
    /// A client, and the sequence number of its action.
    Do(Client, u64),
}

/// What an elector can answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Service {
    /// Only redirections.
    Redirects,
    /// What comes next in a channel: see [`Replica::is_informed`].
    Tells,
    /// Everything.
    Leads,
}

/// A query that is answered once the leadership is confirmed.
pub(super) struct Confirming {
    pub(super) since: Time,
    round: u64,
    id: QueryId,
    query: Query,
}

impl Elector {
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

    /// Whether a client gets a lease other than the default: all members have to understand it, and to remember a long one.
    fn grants(&self, lease: Lease) -> bool {
        let is_understood = !self.seat.members().iter().any(|member| member.is_legacy());
        lease != Lease::DEFAULT && is_understood && (!lease.is_long() || self.seat.all_remember())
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
    pub(super) fn recall_forwarded(&mut self) {
        let leader = self.seat.leader();
        let oldest = self.forwarded.values().next();
        if oldest.is_some_and(|(seat, _)| Some(*seat) != leader) {
            for id in mem::take(&mut self.forwarded).into_keys() {
                self.answer(id, Answer::Later);
            }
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
    pub(super) fn has_to_wait(&mut self, now: Time, query: &Query) -> bool {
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

    fn is_of_another_founding(&self, listen: &Listen) -> bool {
        let founded = self.seat.replica().map(|replica| replica.state().founded());
        founded.is_some_and(|founded| !listen.is_of(founded))
    }

    /// Tells a listener what is new, if there is something or it has waited long enough.
    pub(super) fn tell(&mut self, now: Time, id: QueryId, is_due: bool) {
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

    pub(super) fn service(&self) -> Service {
        match (self.redirect(), self.seat.replica()) {
            (None, _) => Service::Leads,
            (Some(Answer::Ask(_)), Some(replica)) if replica.is_informed() => Service::Tells,
            _ => Service::Redirects,
        }
    }

    /// What a voter answers that does not lead.
    pub(super) fn redirect(&self) -> Option<Answer> {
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
            Some(round) => self.confirming.push_back(Confirming {
                since: now,
                round,
                id,
                query,
            }),
            None => self.answer(id, Answer::Later),
        }
    }

    pub(super) fn answer_confirmed(&mut self, now: Time) {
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

    pub(super) fn give_up_confirming(&mut self, answer: &Answer) {
        for confirming in mem::take(&mut self.confirming) {
            self.answer(confirming.id, answer.clone());
        }
    }

    /// Answers all pending queries, because this voter has stopped leading.
    pub(super) fn give_up_queries(&mut self, answer: &Answer) {
        self.give_up_confirming(answer);
        let deciding = mem::take(&mut self.deciding).into_values();
        for id in deciding.chain(self.feed.listeners.ids()) {
            self.feed.listeners.remove(id);
            self.answer(id, answer.clone());
        }
    }

    /// Answers a query. No number leaves before a majority has stored a ceiling above it: until then, the client asks again.
    pub(super) fn answer(&mut self, id: QueryId, answer: Answer) {
        let exceeds = |number: u64| number > self.seat.reserved().ceiling;
        let answer = match highest_number(&answer).is_some_and(exceeds) {
            true => Answer::Later,
            false => answer,
        };
        self.outputs.push_back(Output::Answer(id, answer));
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
