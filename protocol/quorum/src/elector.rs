//! One elector: a voter that answers clients.
//!
//! Any elector accepts queries. A follower replies `NotLeader` or forwards the query, and an elector without a quorum replies `NoQuorum` at once.
//! In a group of three, followers learn of a commit before the leader does, so they serve the holders of ordered channels.
//! The leader answers a renewal or a read only after a majority has confirmed its leadership since the query arrived, as with Raft's ReadIndex.
//!
//! This file follows a query from [`Elector::handle_query`] to its reply. `elector/maintenance.rs` has the timers, the catch-up and the status, and `elector/forgetting.rs` makes room for further channels.

mod forgetting;
mod maintenance;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::mem;

use rand::rngs::ChaCha8Rng;
use rand::{RngExt as _, SeedableRng as _};
use rolecast_membership::{NodeId, RoleName, Time};
use serde::{Deserialize, Serialize};

use crate::ages::{Ages, Moment, Timestamps};
use crate::batch::BATCH_MESSAGES_MAX;
use crate::catch_up::{CatchUpQuery, CatchUpReply};
use crate::durable::DurableState;
use crate::feed::Feed;
use crate::leases::{Leadership, LeaseLength, Leases};
use crate::listeners::{Listen, Updates};
use crate::machine::StateMachine as _;
use crate::query::{Limit, OwnerEntry, Query, QueryReply, Request};
use crate::replica::Replica;
use crate::seat::{Directory, Envelope, Rival, Seat};
use crate::state::{
    Action, ActionResult, CHANGES_MAX, CLIENTS_MAX, Client, Command, Effect, Grant, Ordered, State,
    number_of_position,
};
use crate::timing::Timing;
use crate::voter::{GroupId, Voter};

/// The most pending queries.
const QUERIES_MAX: usize = 32_768;
/// The most bytes of forwarded queries, which share the link to the leader with the votes.
const FORWARDED_BYTES_MAX: usize = 8 << 20;
/// The size that a forwarded query is charged in addition to its messages.
const QUERY_BYTES: usize = 1 << 10;
/// The most appends that wait until their channels are stored, and for how many ticks they do. The clients of the others retry.
const FIRST_APPENDS_MAX: usize = 16;
const FIRST_APPEND_TICKS: u32 = 2;
/// The most owners in one answer.
const OWNERS_MAX: usize = 1_000;

/// The driver's id for a pending query; each one is larger than the one before.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct QueryId(pub u64);

/// What an elector sends to another one.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum PeerMessage {
    /// A message of the consensus protocol.
    Consensus(Box<Envelope<State>>),
    /// A request for kept messages, with the seat of the sender.
    CatchUpQuery(u8, CatchUpQuery),
    /// Kept messages, with the seat of the sender.
    CatchUpReply(u8, CatchUpReply),
    /// The timestamps that a newcomer needs.
    Ages(Ages),
}

/// What the driver has to do for an elector.
#[derive(Debug)]
pub enum Output {
    /// Send this to a seat.
    Send(u8, PeerMessage),
    /// Answer a query.
    Reply(QueryId, QueryReply),
    /// Ask the elector in this seat, and report the result with [`Elector::handle_forwarded`].
    Forward(QueryId, u8, Query),
    /// Write this to the state directory, sync it, and call [`Elector::handle_stored`].
    Store(DurableState),
    /// Tell the operator that two groups have met.
    Rival(Rival),
}

/// The configuration of an elector.
#[derive(Clone, Debug)]
pub struct ElectorConfig {
    /// The elector's seat, from 1.
    pub seat: u8,
    /// The configured number of seats.
    pub seats: u8,
    /// The wall clock's milliseconds when the process started. This has to exceed the number of every earlier process in this seat.
    pub number: u64,
    /// The seed of the random generator, which has to differ from that of every other process.
    pub seed: u64,
    /// The elector's node.
    pub node: Option<NodeId>,
    /// The elector's timing.
    pub timing: Timing,
    /// The elector's state directory. Without one, it can only vote alone.
    pub directory: Option<Directory>,
    /// Another process had the seat and may only be cut off, so this one must join a group before it may bootstrap one.
    pub only_joins: bool,
}

impl ElectorConfig {
    /// A process without a state directory, near the other electors.
    pub fn new(seat: u8, seats: u8, number: u64, seed: u64) -> Self {
        ElectorConfig {
            seat,
            seats,
            number,
            seed,
            node: None,
            timing: Timing::NEAR,
            directory: None,
            only_joins: false,
        }
    }
}

/// Matches the effect of a command to its query.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum ProposalId {
    /// The nonce of a client's registration.
    Register(u64),
    /// A client, and the sequence number of its action.
    Execute(Client, u64),
}

/// Which queries an elector can serve.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Service {
    /// The elector redirects all queries.
    Redirect,
    /// Reads of ordered channels: see [`Replica::is_informed`].
    FollowerReads,
    /// The elector leads, and serves all queries.
    Leader,
}

/// A read or a renewal that waits until a majority has confirmed the leadership.
struct PendingRead {
    since: Time,
    round: u64,
    id: QueryId,
    query: Query,
}

/// An append that waits until a majority has stored its channel as used.
struct FirstAppend {
    until: Time,
    id: QueryId,
    query: Query,
}

/// A query that a follower has forwarded.
struct Forwarded {
    /// The seat to which it was sent.
    leader: u8,
    bytes: usize,
}

/// One elector.
pub struct Elector {
    seat: Seat<State>,
    node: Option<NodeId>,
    /// The wall clock's milliseconds when the process started.
    started_ms: u64,
    timing: Timing,
    /// When the last tick was; `None` if the next one is due at once.
    last_tick_at: Option<Time>,
    /// When this elector was last called.
    now: Time,
    /// The elector's group when it was last called.
    group: Option<GroupId>,
    /// Since when this process has been in no group.
    free_since: Time,
    leases: Leases,
    pending_reads: VecDeque<PendingRead>,
    first_appends: Vec<FirstAppend>,
    /// Queries whose commands are not committed yet.
    proposals: BTreeMap<ProposalId, QueryId>,
    /// Queries that were forwarded to the leader.
    forwarded: BTreeMap<QueryId, Forwarded>,
    /// Queries about this elector, which wait until its group has woken up.
    status_queries: Vec<(QueryId, Query)>,
    feed: Feed,
    timestamps: Timestamps,
    /// Which queries this elector could serve at the last call.
    service: Service,
    /// As the leader, the seats of the followers that serve listeners.
    serving_followers: Vec<u8>,
    rng: ChaCha8Rng,
    outputs: VecDeque<Output>,
}

impl Elector {
    /// A process that has just taken a seat. Its clock has started with the process.
    pub fn new(now: Time, config: ElectorConfig) -> Self {
        let mut rng = ChaCha8Rng::seed_from_u64(config.seed);
        let mut seat = Seat::new(config.seat, config.seats, config.number, rng.random());
        if let Some(directory) = config.directory {
            seat.use_directory(directory);
        }
        if config.only_joins {
            seat.only_join();
        }
        Elector {
            seat,
            node: config.node,
            started_ms: config.number,
            timing: config.timing,
            last_tick_at: None,
            now,
            group: None,
            free_since: Time::ZERO,
            leases: Leases::default(),
            pending_reads: VecDeque::new(),
            first_appends: Vec::new(),
            proposals: BTreeMap::new(),
            forwarded: BTreeMap::new(),
            status_queries: Vec::new(),
            feed: Feed::default(),
            timestamps: Timestamps::default(),
            service: Service::Redirect,
            serving_followers: Vec::new(),
            rng,
            outputs: VecDeque::new(),
        }
    }

    /// The voter, its group and its log.
    pub fn seat(&self) -> &Seat<State> {
        &self.seat
    }

    /// The identity of this voter.
    pub fn voter(&self) -> Voter {
        self.seat.voter()
    }

    /// Handles a client's query. Every query gets exactly one reply.
    pub fn handle_query(&mut self, now: Time, id: QueryId, request: Request) {
        self.advance(now);
        let Request { query, forward } = request;
        let refusal = match &query {
            Query::Status | Query::Recover(_) | Query::Clock | Query::Report(_) => None,
            Query::Listen(listen) if self.serves_as_follower(listen) => None,
            _ => self.redirect(),
        };
        if refusal.is_some() {
            // A client turns to a follower when the leader is silent.
            self.seat.wake();
        }
        let refusal = refusal.or_else(|| self.exceeded_limit(&query).map(QueryReply::Full));
        match refusal.or_else(|| self.deferral(now, &query)) {
            _ if !self.can_accept(&query) => self.reply(id, QueryReply::RetryLater),
            Some(QueryReply::NotLeader { leader }) if forward => self.forward(id, leader, query),
            Some(reply) => self.reply(id, reply),
            None if self.must_throttle(&query) => self.reply(id, QueryReply::RetryLater),
            None if self.use_channel_of(&query) => self.serve(now, id, query),
            None if self.first_appends.len() < FIRST_APPENDS_MAX => {
                let until = now + self.timing.tick * FIRST_APPEND_TICKS;
                self.first_appends.push(FirstAppend { until, id, query });
            }
            None => self.reply(id, QueryReply::RetryLater),
        }
        self.advance(now);
    }

    /// Handles a guest's query. Unlike [`handle_query`](Self::handle_query), this does not trust the fences and positions that the client reports from earlier generations.
    ///
    /// All roles share the fences, and the next generation starts above every fence and position.
    /// A generation starts above `wall_clock_ms` in any case, so a guest may raise a position that far. A guest that names a higher position has to retry.
    pub fn handle_guest_query(
        &mut self,
        now: Time,
        id: QueryId,
        mut request: Request,
        wall_clock_ms: u64,
    ) {
        match &mut request.query {
            Query::Register { max_fence, .. } => *max_fence = 0,
            Query::Listen(listen) => {
                let state = self.seat.replica().map(Replica::state);
                if state.is_some_and(|state| listen.is_beyond(state, wall_clock_ms)) {
                    // A follower may only be behind, but must not forward the query.
                    let redirect = self.redirect().filter(|_| !request.forward);
                    return self.reply(id, redirect.unwrap_or(QueryReply::RetryLater));
                }
            }
            _ => {}
        }
        self.handle_query(now, id, request);
    }

    fn serve(&mut self, now: Time, id: QueryId, query: Query) {
        match query {
            Query::Status | Query::Recover(_) => {
                self.seat.wake();
                self.status_queries.push((id, query));
            }
            Query::Clock => self.reply(id, QueryReply::Clock(self.wall_clock_ms(now))),
            Query::Report(report) => {
                self.feed.on_report(now, &report);
                self.reply(id, QueryReply::Noted);
            }
            Query::Room(channels) => {
                let awaited = |channel| self.feed.awaited(now, &channel).map(|ms| (channel, ms));
                let deferred = channels.into_iter().filter_map(awaited).collect();
                self.reply(id, QueryReply::Deferred(deferred));
            }
            Query::Register {
                node,
                max_fence,
                lease,
            } => {
                let nonce = self.rng.random();
                let command = Command::Register {
                    node,
                    nonce,
                    max_fence,
                    lease: self.lease_for(lease),
                };
                self.propose(id, ProposalId::Register(nonce), command);
            }
            // Confirm first: of two generations, only the one that has a quorum is current.
            Query::Listen(listen) if listen.is_read || self.is_of_another_generation(&listen) => {
                self.confirm_leadership(now, id, Query::Listen(listen));
            }
            Query::Listen(listen) => {
                if let Some(earlier) = self.feed.listen(now, id, listen) {
                    self.reply(earlier, QueryReply::RetryLater);
                }
                self.notify_listener(now, id, false);
            }
            Query::Execute {
                client,
                number,
                action,
            } => {
                // The program may rely on the former owner's lease, so the adopter's must not end before that.
                if action.adopts() && !self.leases.renew(now, client) {
                    return self.reply(id, QueryReply::Executed(ActionResult::Unknown));
                }
                let command = Command::Execute {
                    client,
                    number,
                    action,
                };
                self.propose(id, ProposalId::Execute(client, number), command);
            }
            Query::Renew(_) | Query::Owner(_) | Query::Owners(_) => {
                self.confirm_leadership(now, id, query);
            }
        }
    }

    /// Notes the channel of an append as used; returns whether the query may be served already.
    fn use_channel_of(&mut self, query: &Query) -> bool {
        match query {
            Query::Execute {
                action: Action::Append { channel, .. },
                ..
            } => self.seat.use_channel(channel),
            _ => true,
        }
    }

    fn resume_first_appends(&mut self, now: Time) {
        for append in mem::take(&mut self.first_appends) {
            if append.until <= now
                || self.redirect().is_some()
                || self.must_throttle(&append.query)
                || self.deferral(now, &append.query).is_some()
            {
                self.reply(append.id, QueryReply::RetryLater);
            } else if self.use_channel_of(&append.query) {
                self.serve(now, append.id, append.query);
            } else {
                self.first_appends.push(append);
            }
        }
    }

    fn propose(&mut self, id: QueryId, proposal: ProposalId, command: Command) {
        // Record the proposal first: a single elector commits it at once.
        if let Some(earlier) = self.proposals.insert(proposal, id) {
            // The client has retried, and the retry gets the real reply.
            self.reply(earlier, QueryReply::RetryLater);
        }
        if self.seat.append([command]) == 0 {
            self.proposals.remove(&proposal);
            self.reply(id, QueryReply::RetryLater);
        }
    }

    /// Handles a message from another elector.
    pub fn handle_message(&mut self, now: Time, message: PeerMessage) {
        match message {
            PeerMessage::Consensus(envelope) => self.seat.handle(*envelope),
            PeerMessage::CatchUpQuery(from, query) => self.on_catch_up_query(now, from, query),
            PeerMessage::CatchUpReply(from, reply) => self.on_catch_up_reply(now, from, reply),
            PeerMessage::Ages(ages) => self.timestamps.learn(now, ages),
        }
        self.advance(now);
    }

    /// Processes what the seat has produced: effects of committed commands, messages and writes.
    fn advance(&mut self, now: Time) {
        self.now = now;
        self.seat.set_clock(self.wall_clock_ms(now));
        self.resume_first_appends(now);
        let effects = self.seat.take_effects();
        self.detect_group_change(now);
        let mut awaited = BTreeSet::new();
        for effect in effects {
            self.on_effect(now, effect, &mut awaited);
        }
        self.detect_gap(now);
        let term = self.seat.replica().and_then(Replica::leader_term);
        let leadership = self
            .group
            .zip(term)
            .map(|(group, term)| Leadership { group, term });
        self.leases.update(now, leadership);
        self.reply_to_confirmed_reads(now);
        self.send_envelopes(now);
        let informed = self.seat.informed_seats();
        if informed != self.serving_followers {
            self.serving_followers = informed;
            awaited.extend(self.feed.listeners.on_standby());
        }
        for id in awaited {
            self.notify_listener(now, id, false);
        }
        self.outputs
            .extend(self.seat.poll_store().map(Output::Store));
        self.outputs
            .extend(self.seat.take_rival().map(Output::Rival));
        self.reply_to_status_queries();
        self.abort_forwarded();
        let service = self.service();
        if mem::replace(&mut self.service, service) != service {
            // Clients ask again, and are redirected.
            let reply = self.redirect().unwrap_or(QueryReply::RetryLater);
            self.abort_queries(&reply);
        }
    }

    fn wall_clock_ms(&self, now: Time) -> u64 {
        let running_ms = now.since(Time::ZERO).as_millis() as u64;
        self.started_ms.saturating_add(running_ms)
    }

    fn send_envelopes(&mut self, now: Time) {
        for (seat, envelope) in self.seat.take_envelopes() {
            let ages = envelope
                .is_join()
                .then(|| PeerMessage::Ages(self.timestamps.ages(now)));
            let message = [PeerMessage::Consensus(Box::new(envelope))]
                .into_iter()
                .chain(ages);
            self.outputs
                .extend(message.map(|message| Output::Send(seat, message)));
        }
    }

    /// Answers the query that caused an effect, and collects the listeners that wait for it.
    fn on_effect(&mut self, now: Time, effect: Effect, awaited: &mut BTreeSet<QueryId>) {
        let Effect {
            registered,
            reply,
            grants,
            ordered,
        } = effect;
        let registration = registered
            .map(|(nonce, client)| (ProposalId::Register(nonce), QueryReply::Registered(client)));
        let result = reply.map(|(client, number, result)| {
            let proposal = ProposalId::Execute(client, number);
            (proposal, QueryReply::Executed(result))
        });
        for (proposal, reply) in registration.into_iter().chain(result) {
            if let Some(id) = self.proposals.remove(&proposal) {
                self.reply(id, reply);
            }
        }
        for grant in grants {
            self.timestamps.record_grant(now, grant.fence);
            awaited.extend(self.feed.listeners.of_client(grant.client));
        }
        if let Some(ordered) = ordered {
            awaited.extend(self.feed.listeners.of_channel(&ordered.channel));
            self.feed.push(now, ordered);
        }
    }

    /// Replies to a listener if it has updates, or if its long poll has timed out.
    fn notify_listener(&mut self, now: Time, id: QueryId, is_due: bool) {
        let Some(listen) = self.feed.listeners.get(id) else {
            return;
        };
        let state = self.seat.replica().map(Replica::state);
        let may_serve = self.service == Service::Leader || self.serves_as_follower(listen);
        let updates = state.filter(|_| may_serve);
        let updates = updates.and_then(|state| self.updates_for(now, state, listen));
        let follower = listen.listener.watched_follower();
        let is_due = is_due || follower.is_some_and(|seat| !self.serving_followers.contains(&seat));
        if !is_due && updates.as_ref().is_some_and(Updates::is_empty) {
            return;
        }
        let reply = match self.feed.listeners.remove(id).zip(updates) {
            Some((listen, mut updates)) => {
                let node = listen.listener.node;
                let is_claimant = listen.client.is_some();
                let is_caught_up = self.feed.note_sent(now, listen, &updates);
                if is_caught_up && !is_claimant {
                    updates.sooner = self.faster_follower_for(node);
                }
                QueryReply::Updates(updates)
            }
            None => self.redirect().unwrap_or(QueryReply::RetryLater),
        };
        self.reply(id, reply);
    }

    /// The ordered messages and the grants that a listener has not seen; `None` if this elector is still catching up on those messages.
    fn updates_for(&self, now: Time, state: &State, listen: &Listen) -> Option<Updates> {
        let origin = self.origin_for(listen);
        let used = &self.seat.durable().used;
        let current = state.generation();
        let has_earlier_loss = |name: &RoleName, since: Moment| {
            let since_ms = self.wall_clock_ms(now).saturating_sub(since.age_ms(now));
            Some(since) <= origin && used.is_used_after(since_ms, current, name)
        };
        let mut updates = self
            .feed
            .ordered_messages(now, state, &has_earlier_loss, listen)?;
        updates.fence = state.last_fence();
        if let Some(since) = listen.other_generation(current) {
            updates.used_in_past = used.used_since(since, current, listen.names());
        }
        if let Some(client) = listen.client
            && updates.fence > listen.fence
        {
            let owned = state.owned_by(client);
            let granted = owned.filter(|grant| grant.fence > listen.fence);
            updates.grants = granted.cloned().collect();
        }
        Some(updates)
    }

    /// Asks a majority whether this voter still leads, and keeps the query until then.
    fn confirm_leadership(&mut self, now: Time, id: QueryId, query: Query) {
        if let Query::Renew(client) = query
            && !self.leases.renew(now, client)
        {
            return self.reply(id, QueryReply::Expired);
        }
        match self.seat.confirm() {
            Some(round) => self.pending_reads.push_back(PendingRead {
                since: now,
                round,
                id,
                query,
            }),
            None => self.reply(id, QueryReply::RetryLater),
        }
    }

    fn reply_to_confirmed_reads(&mut self, now: Time) {
        if self.pending_reads.is_empty() {
            return;
        }
        let confirmed = self.seat.replica().map_or(0, Replica::confirmed);
        while self
            .pending_reads
            .front()
            .is_some_and(|next| next.round <= confirmed)
            && let Some(next) = self.pending_reads.pop_front()
        {
            let reply = self.read(now, &next.query);
            self.reply(next.id, reply.unwrap_or(QueryReply::RetryLater));
        }
    }

    /// Answers a query from the committed state.
    fn read(&mut self, now: Time, query: &Query) -> Option<QueryReply> {
        let reserved = self.seat.reserved();
        let state = self.seat.replica()?.state();
        // A grant shows only once a majority has stored a ceiling at or above its fence.
        let is_reserved = |grant: &&Grant| grant.fence <= reserved.ceiling;
        Some(match query {
            Query::Renew(client) if !state.knows(*client) => QueryReply::Expired,
            Query::Renew(client)
                if client.lease.is_long() && client.ordinal > reserved.long_client =>
            {
                return None;
            }
            // A stalled disk delays further grants, and ends no lease.
            Query::Renew(client) => QueryReply::Renewed {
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
            Query::Owner(role) => QueryReply::Owner {
                grant: state.owner(role).filter(is_reserved).cloned(),
                is_claimed: state.is_claimed(role),
            },
            Query::Owners(after) => {
                let owners = state.owners_after(after.as_ref());
                let owners = owners.filter(|(grant, _)| is_reserved(grant));
                let owned = owners.take(OWNERS_MAX).map(|(grant, waiting)| OwnerEntry {
                    grant: grant.clone(),
                    age_ms: self.timestamps.age_ms(now, grant.fence),
                    waiting,
                });
                QueryReply::Owners(owned.collect())
            }
            Query::Listen(listen) => {
                let ahead = listen.ahead_of(state);
                if !ahead.is_empty() {
                    self.seat.append([Command::RaisePositions(ahead)]);
                    return None;
                }
                QueryReply::Updates(self.updates_for(now, state, listen)?)
            }
            // Other queries are not reads.
            _ => return None,
        })
    }

    /// Replies to a query. A number is handed out only after a majority has stored a ceiling above it; until then, the client retries.
    fn reply(&mut self, id: QueryId, reply: QueryReply) {
        let exceeds = |number: u64| number > self.seat.reserved().ceiling;
        let reply = if highest_number(&reply).is_some_and(exceeds) {
            QueryReply::RetryLater
        } else {
            reply
        };
        self.outputs.push_back(Output::Reply(id, reply));
    }

    /// The next output for the driver.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// The reply with which this elector turns clients away; `None` if it is a working leader.
    fn redirect(&self) -> Option<QueryReply> {
        let Some(replica) = self
            .seat
            .replica()
            .filter(|replica| replica.reaches_quorum())
        else {
            return Some(QueryReply::NoQuorum);
        };
        // A group that grants no roles yet may have been bootstrapped by mistake, beside a group that has clients.
        if !replica.state().is_open() && self.seat.suspects_rival() {
            return Some(QueryReply::NoQuorum);
        }
        if !replica.is_leader() {
            let leader = self.seat.leader().filter(|seat| *seat != self.voter().seat);
            return Some(
                leader.map_or(QueryReply::RetryLater, |leader| QueryReply::NotLeader {
                    leader,
                }),
            );
        }
        self.seat
            .is_roster_unsynced()
            .then_some(QueryReply::RetryLater)
    }

    fn service(&self) -> Service {
        match (self.redirect(), self.seat.replica()) {
            (None, _) => Service::Leader,
            (Some(QueryReply::NotLeader { .. }), Some(replica)) if replica.is_informed() => {
                Service::FollowerReads
            }
            _ => Service::Redirect,
        }
    }

    fn exceeded_limit(&self, query: &Query) -> Option<Limit> {
        match query {
            Query::Register { .. } => {
                let clients = self.seat.replica()?.state().counts().clients;
                (clients >= CLIENTS_MAX).then_some(Limit::Clients)
            }
            Query::Listen(listen) => {
                let has_room = self.feed.listeners.has_room(listen);
                (!has_room).then_some(Limit::Listened)
            }
            _ => None,
        }
    }

    /// Whether a query is well-formed, and there is room for it to wait.
    fn can_accept(&self, query: &Query) -> bool {
        let waiting = self.pending_reads.len()
            + self.proposals.len()
            + self.status_queries.len()
            + self.feed.listeners.len();
        let is_acceptable = match query {
            Query::Execute {
                action: Action::Append { batch, .. },
                ..
            } => batch.is_within_limits() && batch.is_valid(),
            Query::Execute { action, .. } => action.changes().len() <= CHANGES_MAX,
            _ => true,
        };
        is_acceptable && waiting < QUERIES_MAX
    }

    /// The reply to an append whose channel has a holder that lags too far behind.
    fn deferral(&self, now: Time, query: &Query) -> Option<QueryReply> {
        let Query::Execute {
            action: Action::Append { channel, .. },
            ..
        } = query
        else {
            return None;
        };
        let idle_ms = self.feed.awaited(now, channel)?;
        Some(QueryReply::Deferred(vec![(channel.clone(), idle_ms)]))
    }

    /// Whether an append or a registration has to be retried later, because the state has no room yet for the channel or the client.
    fn must_throttle(&self, query: &Query) -> bool {
        match query {
            Query::Execute {
                action: Action::Append { channel, .. },
                ..
            } => self.awaits_room_for(channel),
            Query::Register { .. } => self.seat.replica().is_some_and(|replica| {
                let state = replica.state();
                state.registered() >= self.seat.reserved().ceiling
                    || state.counts().clients + self.proposals.len() >= CLIENTS_MAX
            }),
            _ => false,
        }
    }

    /// The lease that a client gets. A long one has to be remembered in a state directory.
    fn lease_for(&self, requested: LeaseLength) -> LeaseLength {
        if self.seat.has_directory() {
            requested
        } else {
            requested.min(LeaseLength::DEFAULT)
        }
    }

    fn is_of_another_generation(&self, listen: &Listen) -> bool {
        let generation = self
            .seat
            .replica()
            .map(|replica| replica.state().generation());
        generation.is_some_and(|generation| listen.other_generation(generation).is_some())
    }

    /// The time by which the earlier generations had ended, if a listener may have missed them. A generation that ended before this process started had no message for a holder in this process.
    fn origin_for(&self, listen: &Listen) -> Option<Moment> {
        let is_own = self.node == Some(listen.listener.node);
        let origin = self.timestamps.origin();
        origin.filter(|origin| !is_own || *origin > Moment::of(Time::ZERO))
    }

    /// The follower that serves this node's listeners sooner than the leader. The leader spreads the nodes over the followers, and a follower names itself.
    fn faster_follower_for(&self, node: NodeId) -> Option<u8> {
        if self.service == Service::FollowerReads {
            return Some(self.voter().seat);
        }
        let seats = &self.serving_followers;
        let hash = usize::from(node.as_bytes()[0]);
        seats.get(hash % seats.len().max(1)).copied()
    }

    /// Whether this voter is a follower that has everything the listener asks for.
    fn serves_as_follower(&self, listen: &Listen) -> bool {
        let state = self.seat.replica().map(Replica::state);
        let has_all = state.is_some_and(|state| self.feed.has_all(state, listen));
        let is_standby = listen.listener.watched_follower().is_some();
        self.service == Service::FollowerReads && has_all && !is_standby
    }

    fn forward(&mut self, id: QueryId, leader: u8, query: Query) {
        let bytes = match &query {
            Query::Execute {
                action: Action::Append { batch, .. },
                ..
            } => QUERY_BYTES + batch.len_bytes(),
            Query::Execute { action, .. } if action.changes().len() > 1 => {
                QUERY_BYTES + action.len_bytes()
            }
            Query::Listen(listen) => QUERY_BYTES + 64 * listen.names().count(),
            Query::Room(channels) => QUERY_BYTES + 64 * channels.len(),
            _ => QUERY_BYTES,
        };
        let in_flight: usize = self.forwarded.values().map(|query| query.bytes).sum();
        // Appends get half of the budget, so that renewals still fit.
        let room = if bytes > QUERY_BYTES {
            FORWARDED_BYTES_MAX / 2
        } else {
            FORWARDED_BYTES_MAX
        };
        if !self.seat.replica().is_some_and(Replica::hears_leader) {
            // The client tries the next follower.
            self.reply(id, QueryReply::NoQuorum);
        } else if in_flight > room {
            self.reply(id, QueryReply::RetryLater);
        } else {
            self.forwarded.insert(id, Forwarded { leader, bytes });
            self.outputs.push_back(Output::Forward(id, leader, query));
        }
    }

    /// Handles the leader's reply to a forwarded query; `None` if the leader was unreachable.
    pub fn handle_forwarded(&mut self, id: QueryId, reply: Option<QueryReply>) {
        if self.forwarded.remove(&id).is_some() {
            let reply = reply.filter(|reply| !matches!(reply, QueryReply::NotLeader { .. }));
            let reply = reply.unwrap_or(QueryReply::RetryLater);
            self.outputs.push_back(Output::Reply(id, reply));
        }
    }

    /// Aborts the queries that were forwarded to a former leader.
    fn abort_forwarded(&mut self) {
        let leader = self.seat.leader();
        let oldest = self.forwarded.values().next();
        if oldest.is_some_and(|query| Some(query.leader) != leader) {
            for id in mem::take(&mut self.forwarded).into_keys() {
                self.reply(id, QueryReply::RetryLater);
            }
        }
    }

    fn abort_reads(&mut self, reply: &QueryReply) {
        for read in mem::take(&mut self.pending_reads) {
            self.reply(read.id, reply.clone());
        }
    }

    /// Answers all pending queries, because this voter has stopped leading.
    fn abort_queries(&mut self, reply: &QueryReply) {
        self.abort_reads(reply);
        let proposals = mem::take(&mut self.proposals).into_values();
        for id in proposals.chain(self.feed.listeners.ids()) {
            self.feed.listeners.remove(id);
            self.reply(id, reply.clone());
        }
    }
}

/// The number that the next generation has to exceed because of this answer.
fn highest_number(reply: &QueryReply) -> Option<u64> {
    match reply {
        QueryReply::Registered(client) => Some(client.ordinal),
        QueryReply::Executed(ActionResult::Appended { first }) => Some(number_of_position(
            first.saturating_add(BATCH_MESSAGES_MAX.into()),
        )),
        QueryReply::Updates(updates) => {
            let matches = updates.matches.iter();
            let begins = matches
                .clone()
                .flat_map(|matches| matches.begins.iter().flatten());
            let begins = begins.chain(&updates.begins).map(|(_, position)| *position);
            let messages = matches
                .flat_map(|matches| &matches.messages)
                .chain(&updates.messages);
            let positions = begins.chain(messages.map(Ordered::next));
            let fences = updates.grants.iter().map(|grant| grant.fence);
            positions.map(number_of_position).chain(fences).max()
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests;
