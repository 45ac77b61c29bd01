//! The client side of a process: it claims roles, and submits messages to be ordered.
//!
//! The process owns a role from the elector's grant until its own lease ends, regardless of what other nodes believe.
//! The lease counts from when the renewal was *sent*, on a clock that goes on while the machine sleeps.

use std::collections::{BTreeMap, VecDeque};
use std::mem;
use std::time::Duration;

use rolecast_membership::{NodeId, RoleName, Time};

use crate::batch::Batch;
use crate::contact::{Ask, Contact, Open, pause_after};
use crate::elector::{Answer, Query};
use crate::leases::LEASE;
use crate::listeners::{LISTEN_FOR, Listen, News};
use crate::owners::Grant;
use crate::state::{Action, Client, Done};

/// The time between two renewals.
const RENEW_EVERY: Duration = Duration::from_millis(500);
/// A renewal that is not answered within this time is resent to another elector.
const RENEWED_WITHIN: Duration = Duration::from_millis(400);
/// As [`RENEWED_WITHIN`], for actions, which may be large.
const DONE_WITHIN: Duration = Duration::from_millis(1_000);
/// Without an answer from the electors for this long, the owners of roles count as unknown.
const SILENCE_MAX: Duration = Duration::from_millis(900);
/// An idle process keeps its client name for this long, so that its next message need not wait for another one.
const IDLE_MAX: Duration = Duration::from_secs(30);

/// An event about this process's claims and messages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// This process owns the role from now on.
    Owner(Grant),
    /// It does not own the role any more.
    Lost(Grant),
    /// Another process owns a role for which this one waits.
    Taken(Grant),
    /// The owners of the roles for which this process waits are unknown.
    NoQuorum,
    /// The electors have no room for the claim.
    Refused(RoleName),
    /// What became of messages.
    Appended(Ticket, Outcome),
}

/// Identifies a batch that was submitted to be ordered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ticket(pub u64);

/// What became of messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// They are at this position and those behind it.
    At(u64),
    /// There are too many channels with an order.
    Refused,
    /// They may have a position or not: the process was cut off from the electors for too long.
    Unknown,
}

/// What a process knows of one role that it wants.
#[derive(Clone, Debug, Default)]
struct Wish {
    /// The number of its claim, once it was sent.
    claim: Option<u64>,
    owned: Option<Grant>,
    /// The fence of the other owner that was reported last.
    taken: Option<u64>,
}

/// Something that the electors have not done yet.
#[derive(Clone, Debug)]
struct Task {
    action: Action,
    ticket: Option<Ticket>,
}

/// The task in flight.
#[derive(Clone, Debug)]
struct Doing {
    number: u64,
    task: Task,
    open: Option<Open>,
    /// How often it was sent.
    times: u32,
}

/// What one process wants of the electors.
#[derive(Debug)]
pub struct Claimant {
    node: NodeId,
    contact: Contact,
    /// The largest fence or position of which it has heard.
    heard: u64,
    /// The name that the electors gave it.
    client: Option<Client>,
    lease_until: Time,
    wishes: BTreeMap<RoleName, Wish>,
    /// Claims and releases, which go before messages.
    orders: VecDeque<Task>,
    appends: VecDeque<Task>,
    doing: Option<Doing>,
    numbers: u64,
    tickets: u64,
    renewal: Option<Open>,
    renew_at: Time,
    act_at: Time,
    listening: Option<Open>,
    listen_at: Time,
    /// Up to which fence it knows what it owns.
    fence: u64,
    /// Until when the process keeps its client name while it is idle.
    wanted_until: Time,
    /// Whether it had something to do when it was asked last.
    is_in_use: bool,
    /// When an elector last gave a useful answer.
    helped_at: Time,
    has_said_no_quorum: bool,
    changes: VecDeque<Change>,
}

impl Claimant {
    /// A process on this node.
    pub fn new(node: NodeId) -> Self {
        Claimant {
            node,
            contact: Contact::default(),
            heard: 0,
            client: None,
            lease_until: Time::ZERO,
            wishes: BTreeMap::new(),
            orders: VecDeque::new(),
            appends: VecDeque::new(),
            doing: None,
            numbers: 0,
            tickets: 0,
            renewal: None,
            renew_at: Time::ZERO,
            act_at: Time::ZERO,
            listening: None,
            listen_at: Time::ZERO,
            fence: 0,
            wanted_until: Time::ZERO,
            is_in_use: false,
            helped_at: Time::ZERO,
            has_said_no_quorum: false,
            changes: VecDeque::new(),
        }
    }

    /// Says which seats are taken.
    pub fn set_seats(&mut self, now: Time, seats: &[u8]) {
        self.contact.set_seats(seats);
        self.handle_timeout(now);
    }

    /// The process has heard of this fence or position.
    pub fn hear(&mut self, number: u64) {
        self.heard = self.heard.max(number);
    }

    /// Wants to own a role.
    pub fn claim(&mut self, now: Time, role: RoleName) {
        if !self.wishes.contains_key(&role) {
            self.wake(now);
            self.order(Action::Claim(role.clone()));
            self.wishes.insert(role, Wish::default());
            self.handle_timeout(now);
        }
    }

    /// Releases a role, or withdraws its claim. The program has stopped acting as its owner.
    pub fn release(&mut self, now: Time, role: &RoleName) {
        if self.wishes.remove(role).is_some() {
            self.wake(now);
            let claim = Action::Claim(role.clone());
            let unsent = self.orders.iter().rposition(|task| task.action == claim);
            match unsent {
                // No elector has heard of it, and a later claim is another one.
                Some(place) => drop(self.orders.remove(place)),
                None => self.order(Action::Release(role.clone())),
            }
            self.handle_timeout(now);
        }
    }

    /// Has the electors give this process a name, so that they take messages at once.
    pub fn prepare(&mut self, now: Time) {
        self.wake(now);
        self.handle_timeout(now);
    }

    /// Whether an elector would take messages at this moment, as far as is known.
    pub fn is_ready(&self) -> bool {
        self.client.is_some() && self.contact.electors() > 0
    }

    /// Submits a batch to a channel's order. Batches are ordered as they are submitted.
    pub fn append(&mut self, now: Time, channel: RoleName, batch: Batch) -> Ticket {
        self.wake(now);
        self.tickets += 1;
        let ticket = Ticket(self.tickets);
        self.appends.push_back(Task {
            action: Action::Append { channel, batch },
            ticket: Some(ticket),
        });
        self.handle_timeout(now);
        ticket
    }

    /// Withdraws a batch that has not been sent to any elector; returns whether it did.
    pub fn take_back(&mut self, ticket: Ticket) -> bool {
        let before = self.appends.len();
        self.appends.retain(|task| task.ticket != Some(ticket));
        self.appends.len() < before
    }

    /// Whether the owners of the roles for which the process waits are unknown.
    pub fn has_no_quorum(&self) -> bool {
        self.has_said_no_quorum
    }

    /// Whether all that it wanted is done.
    pub fn is_done(&self) -> bool {
        self.orders.is_empty() && self.appends.is_empty() && self.doing.is_none()
    }

    /// Which fence a role has that this process owns at this moment.
    pub fn fence(&self, now: Time, role: &RoleName) -> Option<u64> {
        let owned = self.wishes.get(role)?.owned.as_ref();
        owned
            .filter(|_| now < self.lease_until)
            .map(|grant| grant.fence)
    }

    /// When the lease on the owned roles ends.
    pub fn lease_until(&self) -> Time {
        self.lease_until
    }

    /// What to ask next.
    pub fn poll_ask(&mut self) -> Option<Ask> {
        self.contact.poll_ask()
    }

    /// What has happened.
    pub fn poll_change(&mut self) -> Option<Change> {
        self.changes.pop_front()
    }

    /// When [`handle_timeout`](Self::handle_timeout) is due.
    pub fn poll_timeout(&self) -> Option<Time> {
        if !self.is_in_use {
            return None;
        }
        let lease = self.owns_any().then_some(self.lease_until);
        let silence = self.may_say_no_quorum();
        let silence = silence.then(|| self.helped_at + SILENCE_MAX);
        if self.contact.electors() == 0 {
            return Time::first_of([lease, silence]);
        }
        let renewal = self.renewal.map_or(self.renew_at, |open| open.due);
        let doing = self.doing.as_ref().and_then(|doing| doing.open);
        let may_act = self.client.is_some() && !self.is_done();
        let action = doing.map(|open| open.due);
        let action = action.or(may_act.then_some(self.act_at));
        let listens = self.client.is_some() && self.waits_for_any();
        let listening = self.listening.map_or(self.listen_at, |open| open.due);
        let listening = listens.then_some(listening);
        Time::first_of([Some(renewal), action, listening, lease, silence])
    }

    /// Handles timeouts. Call this before any action as an owner.
    pub fn handle_timeout(&mut self, now: Time) {
        if now >= self.lease_until {
            self.lose_all();
        }
        let wants = !self.wishes.is_empty() || !self.is_done();
        self.is_in_use = wants || now < self.wanted_until;
        if !self.is_in_use {
            self.client = None;
            return;
        }
        if self.may_say_no_quorum() && now >= self.helped_at + SILENCE_MAX {
            self.say_no_quorum();
        }
        let doing = self.doing.as_mut().map(|doing| &mut doing.open);
        let open = [&mut self.renewal, &mut self.listening];
        for open in open.into_iter().chain(doing) {
            if let Some(late) = open.filter(|open| now >= open.due) {
                *open = None;
                self.contact.give_up(late.seat);
            }
        }
        if self.contact.electors() > 0 {
            self.renew(now);
            self.act(now);
            self.listen(now);
        }
    }

    fn renew(&mut self, now: Time) {
        if self.renewal.is_none() && now >= self.renew_at {
            let query = match self.client {
                Some(client) => Query::Renew(client),
                None => Query::Begin {
                    node: self.node,
                    heard: self.heard,
                },
            };
            self.renewal = Some(self.contact.ask(now, query, RENEWED_WITHIN));
        }
    }

    /// Asks for the next thing to be done, or again for the current one.
    fn act(&mut self, now: Time) {
        let Some(client) = self.client.filter(|_| now >= self.act_at) else {
            return;
        };
        if self.doing.is_none() {
            let next = self.orders.pop_front();
            let Some(task) = next.or_else(|| self.appends.pop_front()) else {
                return;
            };
            self.numbers += 1;
            if let Action::Claim(role) = &task.action
                && let Some(wish) = self.wishes.get_mut(role)
            {
                wish.claim = Some(self.numbers);
            }
            self.doing = Some(Doing {
                number: self.numbers,
                task,
                open: None,
                times: 0,
            });
        }
        if let Some(doing) = self.doing.as_mut().filter(|doing| doing.open.is_none()) {
            let query = Query::Do {
                client,
                number: doing.number,
                action: doing.task.action.clone(),
            };
            doing.times += 1;
            doing.open = Some(self.contact.ask(now, query, DONE_WITHIN));
        }
    }

    /// Asks to be told as soon as one of the awaited roles is granted.
    fn listen(&mut self, now: Time) {
        let is_open = self.listening.is_some() || now < self.listen_at;
        if self.client.is_none() || is_open || !self.waits_for_any() {
            return;
        }
        let query = Query::Listen(Listen {
            listener: (self.node, LISTENER),
            client: self.client,
            fence: self.fence,
            bytes_max: 0,
            channels: Vec::new(),
        });
        let within = LISTEN_FOR + RENEWED_WITHIN;
        self.listening = Some(self.contact.ask(now, query, within));
    }

    /// Handles an elector's answer; `None` if the elector was unreachable.
    pub fn handle_answer(&mut self, now: Time, id: u64, answer: Option<Answer>) {
        let doing = self.doing.as_ref().and_then(|doing| doing.open);
        if let Some(open) = self.renewal.filter(|open| open.id == id) {
            self.renewal = None;
            self.renew_at = now + pause_after(answer.as_ref());
            match answer {
                Some(Answer::Begun(client)) => {
                    self.client = Some(client);
                    self.renew_at = now;
                    self.note_help(now);
                }
                Some(Answer::Renewed { owned, ahead }) => {
                    self.on_renewed(now, open.sent, (owned, ahead));
                    // The electors that have this process's other queries may be unresponsive too.
                    self.ask_where(now, open.seat);
                }
                Some(Answer::Gone) => self.begin_anew(),
                answer => self.look_elsewhere(open.seat, answer.as_ref()),
            }
        } else if let Some(open) = doing.filter(|open| open.id == id) {
            match answer {
                Some(Answer::Done(Done::Unknown)) => {
                    // An action that was sent only once and refused was not done.
                    let refused = self.doing.take_if(|doing| doing.times == 1);
                    let refused = refused.map(|doing| doing.task);
                    self.begin_anew();
                    let message = refused.filter(|task| task.ticket.is_some());
                    message
                        .into_iter()
                        .for_each(|task| self.appends.push_front(task));
                }
                Some(Answer::Done(done)) => {
                    self.note_help(now);
                    self.on_done(now, done);
                }
                answer => {
                    if let Some(doing) = &mut self.doing {
                        doing.open = None;
                    }
                    self.act_at = now + pause_after(answer.as_ref());
                    self.look_elsewhere(open.seat, answer.as_ref());
                }
            }
        } else if let Some(open) = self.listening.filter(|open| open.id == id) {
            self.listening = None;
            match answer {
                Some(Answer::News(news)) => self.on_news(now, news),
                answer => {
                    self.listen_at = now + pause_after(answer.as_ref());
                    self.look_elsewhere(open.seat, answer.as_ref());
                }
            }
        }
        self.handle_timeout(now);
    }

    fn on_news(&mut self, now: Time, news: News) {
        self.handle_timeout(now);
        self.fence = self.fence.max(news.fence);
        if now < self.lease_until {
            news.grants.into_iter().for_each(|grant| self.own(grant));
        } else {
            // They come again with the next renewal.
            self.renew_at = now;
        }
    }

    fn on_renewed(&mut self, now: Time, sent: Time, (owned, ahead): (Vec<Grant>, Vec<Grant>)) {
        self.note_help(now);
        self.renew_at = sent + RENEW_EVERY;
        self.lease_until = self.lease_until.max(sent + LEASE);
        if now < self.lease_until {
            owned.into_iter().for_each(|grant| self.own(grant));
        }
        for grant in ahead {
            self.hear(grant.fence);
            let wish = self.wishes.get_mut(&grant.role);
            let wish = wish.filter(|wish| wish.owned.is_none() && wish.taken != Some(grant.fence));
            if let Some(wish) = wish {
                wish.taken = Some(grant.fence);
                self.changes.push_back(Change::Taken(grant));
            }
        }
    }

    /// Owns a role if it was granted to the current claim.
    fn own(&mut self, grant: Grant) {
        self.hear(grant.fence);
        let wish = self.wishes.get_mut(&grant.role);
        let wish = wish.filter(|wish| wish.claim == Some(grant.claim) && wish.owned.is_none());
        if let Some(wish) = wish.filter(|_| Some(grant.client) == self.client) {
            wish.owned = Some(grant.clone());
            wish.taken = None;
            self.changes.push_back(Change::Owner(grant));
        }
    }

    fn on_done(&mut self, now: Time, done: Done) {
        let Some(Doing { task, .. }) = self.doing.take() else {
            return;
        };
        match (task.action, task.ticket) {
            (Action::Claim(role), _) if done == Done::Full => {
                let refused = self.wishes.remove_entry(&role);
                self.changes
                    .extend(refused.map(|(role, _)| Change::Refused(role)));
            }
            // The renewal says who owns it.
            (Action::Claim(_), _) => self.renew_at = now,
            (_, Some(ticket)) => {
                let outcome = match done {
                    Done::Appended { first } => Outcome::At(first),
                    _ => Outcome::Refused,
                };
                self.changes.push_back(Change::Appended(ticket, outcome));
            }
            _ => {}
        }
    }

    fn lose_all(&mut self) {
        let lost = self
            .wishes
            .values_mut()
            .filter_map(|wish| wish.owned.take());
        self.changes.extend(lost.map(Change::Lost));
    }

    fn owns_any(&self) -> bool {
        self.wishes.values().any(|wish| wish.owned.is_some())
    }

    fn waits_for_any(&self) -> bool {
        self.wishes.values().any(|wish| wish.owned.is_none())
    }

    /// It wants something, possibly after a long time.
    fn wake(&mut self, now: Time) {
        if self.wishes.is_empty() {
            self.helped_at = now;
        }
        self.wanted_until = now + IDLE_MAX;
    }

    /// Notes a useful answer.
    fn note_help(&mut self, now: Time) {
        self.helped_at = now;
        if mem::take(&mut self.has_said_no_quorum) {
            // The owners of the roles have to be reported again.
            self.wishes.values_mut().for_each(|wish| wish.taken = None);
        }
    }

    fn may_say_no_quorum(&self) -> bool {
        !self.has_said_no_quorum && self.waits_for_any()
    }

    fn say_no_quorum(&mut self) {
        self.has_said_no_quorum = true;
        self.changes.push_back(Change::NoQuorum);
    }

    /// The electors have expired this client, so it submits everything again under another name.
    fn begin_anew(&mut self) {
        self.lose_all();
        self.client = None;
        self.lease_until = Time::ZERO;
        self.renew_at = Time::ZERO;
        self.act_at = Time::ZERO;
        (self.renewal, self.listening) = (None, None);
        self.orders.clear();
        self.numbers = 0;
        if let Some(doing) = self.doing.take()
            && let Some(ticket) = doing.task.ticket
        {
            let unknown = Change::Appended(ticket, Outcome::Unknown);
            self.changes.push_back(unknown);
        }
        let roles: Vec<RoleName> = self.wishes.keys().cloned().collect();
        for role in roles {
            self.order(Action::Claim(role.clone()));
            self.wishes.insert(role, Wish::default());
        }
    }

    fn order(&mut self, action: Action) {
        self.orders.push_back(Task {
            action,
            ticket: None,
        });
    }

    /// Turns to the leader, or to the next elector.
    fn look_elsewhere(&mut self, seat: u8, answer: Option<&Answer>) {
        match answer {
            Some(answer) => self.contact.heed(seat, answer),
            None => self.contact.give_up(seat),
        }
    }

    /// Resends the queries that are pending at electors other than this one.
    fn ask_where(&mut self, now: Time, seat: u8) {
        if let Some(doing) = &mut self.doing
            && doing.open.is_some_and(|open| open.seat != seat)
        {
            doing.open = None;
            self.act_at = now;
        }
        if self.listening.is_some_and(|open| open.seat != seat) {
            self.listening = None;
        }
    }
}

/// Distinguishes this listener from those of a [`Receiver`](crate::Receiver).
const LISTENER: u8 = 2;
