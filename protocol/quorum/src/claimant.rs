//! The client side of a process: it claims roles, and submits messages to be ordered.
//!
//! The process owns a role from the elector's grant until its own lease ends, regardless of what other nodes believe.
//! The lease counts from when the renewal was *sent*, on a clock that goes on while the machine sleeps.

use std::collections::{BTreeMap, VecDeque};
use std::mem;
use std::time::Duration;

use rolecast_membership::{NodeId, RoleName, Time};

use crate::batch::Batch;
use crate::canary::planted;
use crate::leases::{Lease, STOPS_WITHIN};
use crate::listeners::{LISTEN_FOR, Listen, News};
use crate::picker::{Ask, Contact, Open, pause_after};
use crate::query::{Answer, Query};
use crate::renewals::Renewals;
use crate::state::{Action, Client, Done, Grant};
use crate::timing::Pace;

/// How long past its deadline the answer to a query for grants is awaited.
const GRACE: Duration = Duration::from_millis(400);
/// An action that is not answered within this time is resent to another elector.
const DONE_WITHIN: Duration = Duration::from_millis(1_000);
/// Without an answer from the electors for this long, the owners of roles count as unknown.
const SILENCE_MAX: Duration = Duration::from_millis(900);
/// A lease that was refused is asked for again after this long.
const REFUSED_FOR: Duration = Duration::from_secs(1);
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
    /// Whether the electors grant the long lease that this process wants. While they do not, it owns nothing.
    LongLease(bool),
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
    /// When a renewal finds out whether its elector still leads, if no answer has come.
    doubt_at: Option<Time>,
    /// How often it was sent.
    times: u32,
}

/// What one process wants of the electors.
#[derive(Debug)]
pub struct Claimant {
    node: NodeId,
    contact: Contact,
    /// The lease that it wants.
    lease: Lease,
    /// The largest fence of which it has heard.
    heard: u64,
    /// The name that the electors gave it.
    client: Option<Client>,
    lease_until: Time,
    wishes: BTreeMap<RoleName, Wish>,
    /// How many of these roles it owns.
    owned: usize,
    /// No role is released before this, so that the program has stopped using those that it lost.
    release_at: Time,
    /// Claims and releases, which go before messages.
    orders: VecDeque<Task>,
    appends: VecDeque<Task>,
    doing: Option<Doing>,
    numbers: u64,
    tickets: u64,
    renewals: Renewals,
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
    /// A process on this node. A node has one claimant for each lease that it wants.
    pub fn new(node: NodeId, lease: Lease, pace: Pace) -> Self {
        Claimant {
            node,
            contact: Contact::new(pace),
            lease,
            owned: 0,
            release_at: Time::ZERO,
            heard: 0,
            client: None,
            lease_until: Time::ZERO,
            wishes: BTreeMap::new(),
            orders: VecDeque::new(),
            appends: VecDeque::new(),
            doing: None,
            numbers: 0,
            tickets: 0,
            renewals: Renewals::new(lease, pace),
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

    /// The largest fence of which the process has heard.
    pub fn heard(&self) -> u64 {
        self.heard
    }

    /// The process has heard of this fence.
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
        if let Some(wish) = self.wishes.remove(role) {
            self.owned -= usize::from(wish.owned.is_some());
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

    /// Whether the electors have given it a name, and so the lease that it wants or a longer one.
    pub fn has_begun(&self) -> bool {
        self.client.is_some()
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
        let silence = silence.then(|| self.silent_at());
        if self.contact.electors() == 0 {
            return Time::first_of([lease, silence]);
        }
        let renewal = self.renewals.due();
        let doing = self.doing.as_ref();
        let action =
            doing.and_then(|doing| doing.open.map(|open| doing.doubt_at.unwrap_or(open.due)));
        let may_act = self.client.is_some() && !self.is_done();
        let action = action.or(may_act.then(|| self.next_action_at()));
        let listens = self.client.is_some() && self.waits_for_any();
        let listening = self.listening.map_or(self.listen_at, |open| open.due);
        let listening = listens.then_some(listening);
        Time::first_of([Some(renewal), action, listening, lease, silence])
    }

    /// Handles timeouts. Call this before any action as an owner.
    pub fn handle_timeout(&mut self, now: Time) {
        if now >= self.lease_until {
            self.on_lapsed();
        }
        let wants = !self.wishes.is_empty() || !self.is_done();
        self.is_in_use = wants || now < self.wanted_until;
        if !self.is_in_use {
            self.client = None;
            return;
        }
        if self.may_say_no_quorum() && now >= self.silent_at() {
            self.say_no_quorum();
        }
        if let Some(doing) = &mut self.doing
            && doing.doubt_at.take_if(|at| now >= *at).is_some()
        {
            self.renewals.hurry(now);
        }
        while let Some(seat) = self.renewals.poll_overdue(now) {
            self.contact.on_silence(now, seat);
        }
        let doing = self.doing.as_mut().map(|doing| &mut doing.open);
        for open in doing.into_iter().chain([&mut self.listening]) {
            if let Some(late) = open.filter(|open| now >= open.due) {
                *open = None;
                self.contact.on_silence(now, late.seat);
            }
        }
        if self.contact.electors() > 0 {
            self.renew(now);
            self.act(now);
            self.listen(now);
        }
    }

    fn renew(&mut self, now: Time) {
        if self.renewals.is_due(now) {
            let query = match self.client {
                Some(client) => Query::Renew(client),
                None => Query::Begin {
                    node: self.node,
                    heard: self.heard,
                    lease: self.lease,
                },
            };
            let open = self.contact.ask(now, query, self.renewals.timeout());
            self.renewals.on_sent(open, self.client.is_some());
        }
    }

    fn next_action_at(&self) -> Time {
        match self.doing.is_none() && !self.orders.is_empty() {
            true => self.act_at.max(self.release_at),
            false => self.act_at,
        }
    }

    /// Asks for the next thing to be done, or again for the current one.
    fn act(&mut self, now: Time) {
        let Some(client) = self.client.filter(|_| now >= self.next_action_at()) else {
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
                doubt_at: None,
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
            let patience = self.renewals.patience();
            let within = DONE_WITHIN + patience + self.contact.slack();
            doing.open = Some(self.contact.ask(now, query, within));
            doing.doubt_at = Some(now + patience);
        }
    }

    /// Asks to be told as soon as one of the awaited roles is granted.
    fn listen(&mut self, now: Time) {
        let is_open = self.listening.is_some() || now < self.listen_at;
        if self.client.is_none() || is_open || !self.waits_for_any() {
            return;
        }
        let query = Query::Listen(Listen {
            listener: (self.node, LISTENER + self.lease.to_byte()),
            client: self.client,
            fence: self.fence,
            bytes_max: 0,
            channels: Vec::new(),
            overdue_ms: BTreeMap::new(),
        });
        let within = LISTEN_FOR + GRACE + self.contact.slack();
        self.listening = Some(self.contact.ask(now, query, within));
    }

    /// Handles an elector's answer; `None` if the elector was unreachable.
    pub fn handle_answer(&mut self, now: Time, id: u64, answer: Option<Answer>) {
        if now >= self.lease_until {
            self.on_lapsed();
        }
        let doing = self.doing.as_ref().and_then(|doing| doing.open);
        if self.renewals.has(id) {
            self.on_renewal_answer(now, id, answer);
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
                    self.look_elsewhere(now, open.seat, answer.as_ref());
                }
            }
        } else if let Some(open) = self.listening.filter(|open| open.id == id) {
            self.listening = None;
            match answer {
                Some(Answer::News(news)) => self.on_news(now, news),
                answer => {
                    self.listen_at = now + pause_after(answer.as_ref());
                    self.look_elsewhere(now, open.seat, answer.as_ref());
                }
            }
        }
        self.handle_timeout(now);
    }

    fn on_renewal_answer(&mut self, now: Time, id: u64, answer: Option<Answer>) {
        match answer {
            Some(Answer::Begun(client)) => {
                let seat = self.renewals.on_success(now, id).1;
                seat.into_iter().for_each(|seat| self.contact.turn_to(seat));
                self.on_begun(now, client);
            }
            Some(Answer::Renewed { owned, ahead }) if self.client.is_some() => {
                let (sent, seat) = self.renewals.on_success(now, id);
                self.on_renewed(now, sent, (owned, ahead));
                // The electors that have this process's other queries may be unresponsive too.
                seat.into_iter().for_each(|seat| self.ask_where(now, seat));
            }
            Some(Answer::Gone) => self.begin_anew(),
            answer => {
                let retry_at = now + pause_after(answer.as_ref());
                if let Some(seat) = self.renewals.on_failure(id, retry_at) {
                    self.look_elsewhere(now, seat, answer.as_ref());
                }
            }
        }
    }

    fn on_begun(&mut self, now: Time, client: Client) {
        self.note_help(now);
        // A longer lease at the electors than here only delays the next owner.
        let is_granted = client.lease() >= self.lease;
        if self.lease.is_long() {
            self.changes.push_back(Change::LongLease(is_granted));
        }
        self.client = is_granted.then_some(client);
        self.renewals
            .start_over(if is_granted { now } else { now + REFUSED_FOR });
    }

    fn on_news(&mut self, now: Time, news: News) {
        self.fence = self.fence.max(news.fence);
        if now < self.lease_until {
            news.grants.into_iter().for_each(|grant| self.own(grant));
        } else {
            // They come again with the next renewal.
            self.renewals.hurry(now);
        }
    }

    fn on_renewed(&mut self, now: Time, sent: Time, (owned, ahead): (Vec<Grant>, Vec<Grant>)) {
        self.note_help(now);
        self.lease_until = self.lease_until.max(sent + self.lease.length());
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
            self.owned += 1;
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
                self.owned -= (refused.iter().filter(|(_, wish)| wish.owned.is_some())).count();
                self.changes
                    .extend(refused.map(|(role, _)| Change::Refused(role)));
            }
            // The renewal says who owns them.
            (Action::Claim(_), _) if self.orders.is_empty() => self.renewals.hurry(now),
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

    /// The lease has ended. Each role that it covered is claimed again, so that its next grant has a new fence.
    fn on_lapsed(&mut self) {
        let lost = self.lose_all();
        if lost.is_empty() || planted!(FenceReused) {
            return;
        }
        self.release_at = self.lease_until + STOPS_WITHIN;
        for role in lost {
            self.order(Action::Release(role.clone()));
            self.order(Action::Claim(role.clone()));
            self.wishes.insert(role, Wish::default());
        }
    }

    /// Returns the roles that it owned.
    fn lose_all(&mut self) -> Vec<RoleName> {
        if mem::take(&mut self.owned) == 0 {
            return Vec::new();
        }
        let wishes = self.wishes.values_mut();
        let lost: Vec<Grant> = wishes.filter_map(|wish| wish.owned.take()).collect();
        let roles = lost.iter().map(|grant| grant.role.clone()).collect();
        self.changes.extend(lost.into_iter().map(Change::Lost));
        roles
    }

    fn owns_any(&self) -> bool {
        self.owned > 0
    }

    fn waits_for_any(&self) -> bool {
        self.owned < self.wishes.len()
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

    /// When the electors count as silent.
    fn silent_at(&self) -> Time {
        let is_refused = self.client.is_none() && self.lease.is_long();
        let pause = if is_refused {
            REFUSED_FOR
        } else {
            Duration::ZERO
        };
        self.helped_at + SILENCE_MAX + self.contact.slack() + pause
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
        self.renewals.start_over(Time::ZERO);
        self.act_at = Time::ZERO;
        self.listening = None;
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
    fn look_elsewhere(&mut self, now: Time, seat: u8, answer: Option<&Answer>) {
        match answer {
            Some(answer) => self.contact.heed(seat, answer),
            None => self.contact.on_silence(now, seat),
        }
    }

    /// Turns to an elector that has answered, and resends the queries that are pending at others.
    fn ask_where(&mut self, now: Time, seat: u8) {
        self.contact.turn_to(seat);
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

/// Distinguishes the listeners of claimants, with their leases added, from those of a [`Receiver`](crate::Receiver).
const LISTENER: u8 = 2;
