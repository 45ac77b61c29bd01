//! The agent: one task that queries the electors for all handles of a node.
//!
//! [`Agent`] takes commands and sends queries. [`Claims`] is its record of the unique roles that the program wants or owns.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use rolecast_membership::{RoleName, Time};
use rolecast_protocol::InboxId;
use rolecast_quorum::{
    AppendOutcome, BatchId, Claimant, ClientEvent, Grant, LeaseLength, Limit, OutgoingQuery,
    QueryReply, Receiver, Request,
};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until, timeout};

use super::elector_role;
use super::feeds::{AtLimit, Feed, Feeds, PendingRole, register_role};
use super::orders::{Order, OrderQueue};
use super::unique::{ClaimLimit, Lease, LeaseEnd, LeaseEvents, LostReason, OwnerState, Ownership};
use crate::error::{LEASE_REFUSED, RegisterError};
use crate::node::layer::{Access, Core};
use crate::runtime::clock::deadline_in;
use crate::runtime::future_set::FutureSet;
use crate::runtime::timeout::Timeout;
use crate::runtime::watch::becomes_true;
use crate::runtime::{decode, encode, watch};
use crate::{Filter, Inbox};

/// How long a closing node keeps its unique roles to answer open requests, and how long it waits for the electors to confirm the releases.
const RELEASED_WITHIN: Duration = Duration::from_secs(1);
/// How long the task sleeps when it has no deadline.
const IDLE: Duration = Duration::from_secs(3_600);
/// The most commands that one turn handles.
const COMMANDS_MAX: usize = 1_024;
/// The longest wait of a new owner for its first position in the total order: the queried elector may have died with the previous owner.
const FIRST_POSITION_WITHIN: Duration = Duration::from_millis(300);
/// The shortest time between two log lines about a limit of the electors.
const LIMIT_LOGGED_EVERY: Duration = Duration::from_secs(60);

/// A command from a handle to the agent.
pub(crate) enum AgentCommand {
    /// Claim a role; `done` receives false if it is claimed already.
    Claim {
        role: RoleName,
        claim: Claim,
        done: oneshot::Sender<bool>,
        /// Receives whether the electors grant the claim's lease, if that is a long one.
        long_lease_verdict: oneshot::Sender<bool>,
    },
    /// Release a role, if `events` belongs to its current claim.
    Release {
        role: RoleName,
        events: Arc<LeaseEvents>,
        done: Option<oneshot::Sender<()>>,
    },
    /// Reply once no granted role is still being registered. By then, the driver has been told to drop all released roles.
    Settle(oneshot::Sender<()>),
    /// The program dropped the inbox of a role that the node owned under this lease.
    Requeue(Arc<Lease>),
    /// Put a message in total order.
    Order(Order),
    /// A role is about to be registered.
    Begin(PendingRole),
    /// Add an inbox to a role. `attached` fires once the inbox receives the role's messages.
    Attach {
        role: RoleName,
        feed: Feed,
        attached: oneshot::Sender<()>,
    },
    /// The role's registration has failed.
    End(RoleName),
    /// The role's inbox has room again.
    Resume(RoleName),
}

/// The part of the agent that sent a query.
#[derive(Clone, Copy, Debug)]
enum Requester {
    Claimant(LeaseLength),
    Receiver,
}

/// The result of a query.
struct Replied {
    requester: Requester,
    id: u64,
    /// `None` if the elector was unreachable.
    reply: Option<QueryReply>,
}

pub(crate) struct Agent {
    core: Core,
    commands: mpsc::UnboundedReceiver<AgentCommand>,
    claims: Claims,
    orders: OrderQueue,
    receiver: Receiver,
    feeds: Feeds,
    queries: FutureSet<Replied>,
    /// Callers that wait until the electors confirm a release.
    releasing: Vec<oneshot::Sender<()>>,
    /// Callers that wait until no granted role is being registered.
    settling: Vec<oneshot::Sender<()>>,
    refuses_claims: bool,
    limit_unlogged_until: Time,
}

impl Agent {
    /// Creates the agent of a node.
    pub(crate) fn new(core: &Core, commands: mpsc::UnboundedReceiver<AgentCommand>) -> Self {
        Agent {
            core: core.clone(),
            commands,
            claims: Claims::new(core),
            orders: OrderQueue::default(),
            receiver: Receiver::new(core.id(), reply_bytes(core), core.electors().timing),
            feeds: Feeds::default(),
            queries: FutureSet::new(),
            releasing: Vec::new(),
            settling: Vec::new(),
            refuses_claims: false,
            limit_unlogged_until: Time::ZERO,
        }
    }

    /// Runs until the node is closed.
    pub(crate) async fn run(mut self) {
        let mut closed = self.core.watch_closed();
        tokio::select! {
            biased;
            _ = closed.wait_for(|closed| *closed) => {}
            _ = self.serve_and_stop() => {}
        }
    }

    /// Serves until the node stops and its program has finished, and then releases all claims.
    ///
    /// Unique roles go earlier, because their callers wait for the next owner: once the program has answered its open requests, or after [`RELEASED_WITHIN`].
    /// The node stops waiting for such roles at once, since it could not serve them.
    async fn serve_and_stop(&mut self) -> Option<()> {
        let core = self.core.clone();
        // Taken in advance: a node that holds no role would close before this task sees it stop.
        let service = core.begin_service();
        let mut stopping = core.watch_stopping();
        let mut answered = core.watch_answered();
        let mut finished = core.watch_finished();
        let mut electors = core.electors().watch_seats();
        self.serve_until(&mut electors, becomes_true(&mut stopping))
            .await?;

        let refusing = self.claims.roles_that_refuse_calls().into_iter();
        let (roles, awaited) = refusing.partition(|role| self.claims.claims[role].owned.is_some());
        self.close_claims(awaited);
        let within = RELEASED_WITHIN + core.electors().timing.slack;
        let is_due = async { drop(timeout(within, becomes_true(&mut answered)).await) };
        self.serve_until(&mut electors, is_due).await?;
        self.close_claims(roles);

        self.serve_until(&mut electors, becomes_true(&mut finished))
            .await?;
        self.refuses_claims = true;
        drop(timeout(within, self.release_all()).await);
        drop(service);
        // A program that has run out of time may still send in total order while it answers requests.
        self.serve_until(&mut electors, becomes_true(&mut answered))
            .await
    }

    /// Handles commands, replies and timeouts until `end` resolves. Returns `None` if all handles are gone.
    async fn serve_until(
        &mut self,
        electors: &mut watch::Receiver<u8>,
        end: impl Future<Output = ()>,
    ) -> Option<()> {
        let mut end = pin!(end);
        let mut commands = Vec::new();
        loop {
            let wakes = [self.claims.poll_timeout(), self.receiver.poll_timeout()];
            let wake = match wakes.into_iter().flatten().min() {
                Some(time) => self.core.clock().next_look(time),
                None => Instant::now() + IDLE,
            };
            tokio::select! {
                biased;
                () = &mut end => return Some(()),
                replies = self.queries.next() => self.on_replies(replies),
                registered = self.claims.registered() => {
                    let now = self.handle_timeouts();
                    for registered in registered {
                        self.claims.on_registered(now, registered);
                    }
                }
                _ = electors.changed() => {
                    electors.mark_unchanged();
                    let now = self.handle_timeouts();
                    let seats = self.core.electors().seats();
                    self.claims.set_seats(now, &seats);
                    self.receiver.set_seats(now, &seats);
                }
                count = self.commands.recv_many(&mut commands, COMMANDS_MAX) => {
                    if count == 0 {
                        return None;
                    }
                    let now = self.handle_timeouts();
                    commands.drain(..).for_each(|command| self.on_command(now, command));
                    self.receiver.handle_timeout(now);
                }
                () = sleep_until(wake) => {
                    self.handle_timeouts();
                }
            }
            self.carry_out();
        }
    }

    /// Handles expired leases and timeouts before any other work.
    fn handle_timeouts(&mut self) -> Time {
        let now = self.core.clock().now_with_sleep();
        self.claims.handle_timeout(now);
        self.receiver.handle_timeout(now);
        now
    }

    fn on_replies(&mut self, replies: Vec<Replied>) {
        let now = self.handle_timeouts();
        for Replied {
            requester,
            id,
            reply,
        } in replies
        {
            if let Some(QueryReply::Full(limit)) = reply {
                self.on_limit(now, requester, limit);
            }
            match requester {
                Requester::Claimant(lease) => self
                    .claims
                    .claimant(now, lease)
                    .handle_reply(now, id, reply),
                Requester::Receiver => self.receiver.handle_reply(now, id, reply),
            }
        }
    }

    /// Fails the sends, claims and registrations that exceed a limit of the electors.
    fn on_limit(&mut self, now: Time, requester: Requester, limit: Limit) {
        match (limit, requester) {
            (Limit::Clients, Requester::Claimant(lease)) => {
                self.claims.refuse_unregistered(now, lease);
                // The claimant for the default lease also submits the ordered messages.
                if lease == LeaseLength::DEFAULT {
                    let free = self.orders.refuse_waiting();
                    self.core.electors().release_order(free);
                }
            }
            (Limit::Listened, Requester::Receiver) => self.feeds.refuse_pending(),
            _ => {}
        }
        if now < self.limit_unlogged_until {
            return;
        }
        self.limit_unlogged_until = now + LIMIT_LOGGED_EVERY;
        match limit {
            Limit::Clients => tracing::error!(
                "the electors serve 16,384 processes already: this one gets no lock and orders no message until another ends"
            ),
            Limit::Listened => tracing::error!(
                "the nodes of this mesh hold more than 262,144 roles and patterns, which is the electors' limit: this node takes up no further one, and its messages in total order may be late"
            ),
        }
    }

    fn on_command(&mut self, now: Time, command: AgentCommand) {
        match command {
            // Dropping the reply channel tells the caller that the node is closed.
            AgentCommand::Claim { .. } if self.refuses_claims => {}
            AgentCommand::Claim {
                role,
                claim,
                done,
                long_lease_verdict,
            } => {
                let is_new = self
                    .claims
                    .claim(now, role.clone(), claim, long_lease_verdict);
                if done.send(is_new).is_err() && is_new {
                    self.claims.release(now, &role);
                }
            }
            AgentCommand::Release { role, events, done } => {
                // A handle that was refused, or is dropped late, must not release another's claim.
                if self.claims.reports_to(&role, &events) {
                    self.claims.release(now, &role);
                }
                self.releasing.extend(done);
            }
            AgentCommand::Settle(done) => self.settling.push(done),
            AgentCommand::Requeue(lease) => self.claims.requeue(now, &lease),
            AgentCommand::Order(order) => self.orders.push(order),
            AgentCommand::Begin(pending) => self.feeds.begin(now, &mut self.receiver, pending),
            AgentCommand::Attach {
                role,
                feed,
                attached,
            } => {
                // The caller may have gone. This task delivers nothing before the inbox is attached.
                let _ = attached.send(());
                self.feeds.attach(role.clone(), feed);
                self.feeds
                    .update_backpressure(now, &mut self.receiver, &role);
            }
            AgentCommand::End(role) => self.feeds.cancel(&mut self.receiver, &role),
            AgentCommand::Resume(role) => {
                self.feeds
                    .update_backpressure(now, &mut self.receiver, &role);
            }
        }
    }

    /// Handles the events of the claimants and the receiver, and sends the queries that they have queued.
    fn carry_out(&mut self) {
        let now = self.core.clock().now_with_sleep();
        let epoch = self.core.epoch();
        let mut free = 0;
        while let Some((batch_id, outcome)) = self.claims.process_events() {
            free += self.orders.on_outcome(batch_id, outcome);
        }
        let claimant = self.claims.claimant(now, LeaseLength::DEFAULT);
        free += self.orders.send_next(now, claimant, epoch);
        if free > 0 {
            self.core.electors().release_order(free);
        }
        while let Some(delivery) = self.receiver.poll_delivery() {
            self.feeds.deliver(now, &mut self.receiver, delivery);
        }
        while let Some((lease, ask)) = self.claims.poll_query() {
            self.ask(Requester::Claimant(lease), ask);
        }
        while let Some(ask) = self.receiver.poll_query() {
            self.ask(Requester::Receiver, ask);
        }
        if self.claims.registering.is_empty() {
            for done in self.settling.drain(..) {
                // The caller may have gone.
                let _ = done.send(());
            }
        }
        if self.claims.are_done() {
            for done in self.releasing.drain(..) {
                // The caller may have gone.
                let _ = done.send(());
            }
        }
    }

    /// Sends a query. Its reply arrives in [`on_replies`](Self::on_replies).
    fn ask(&mut self, requester: Requester, query: OutgoingQuery) {
        let core = self.core.clone();
        self.queries.push(async move {
            let deadline = deadline_in(query.within);
            let reply = ask(&core, query.seat, query.request, deadline).await;
            Replied {
                requester,
                id: query.id,
                reply,
            }
        });
    }

    fn close_claims(&mut self, roles: Vec<RoleName>) {
        let now = self.handle_timeouts();
        for role in roles {
            self.claims.close(now, &role);
        }
        self.carry_out();
    }

    /// Releases all roles, and waits until the electors confirm that.
    async fn release_all(&mut self) {
        self.close_claims(self.claims.claims.keys().cloned().collect());
        while !self.claims.are_done() && !self.core.electors().seats().is_empty() {
            let wake = self.claims.poll_timeout();
            let wake = wake.map_or_else(Instant::now, |time| {
                self.core.clock().instant_with_sleep(time)
            });
            tokio::select! {
                biased;
                replies = self.queries.next() => self.on_replies(replies),
                () = sleep_until(wake) => {
                    self.handle_timeouts();
                }
            }
            self.carry_out();
        }
    }
}

/// Sends a query to the elector in a seat, as a request to its role.
pub(crate) async fn ask(
    core: &Core,
    seat: u8,
    request: Request,
    deadline: Instant,
) -> Option<QueryReply> {
    let channel = core.channel(Ok(elector_role(seat)));
    let within = deadline.saturating_duration_since(Instant::now());
    let limit = if request.query.is_long() {
        Timeout::Stall(within)
    } else {
        Timeout::Total(within)
    };
    let is_renewal = matches!(request.query, rolecast_quorum::Query::Renew(_));
    // A renewal overtakes queued data, so that a busy link does not make the lease expire.
    let request = channel.request(encode(&request)).urgent(is_renewal);
    let reply = request.within(limit).await;
    decode(&reply.ok()?.payload)
}

/// One role that the program wants to own.
pub(crate) struct Claim {
    events: Arc<LeaseEvents>,
    lease: LeaseLength,
    kind: ClaimKind,
    owned: Option<HeldLease>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ClaimKind {
    /// Its owner holds the role, and waits for it again after a loss.
    Role {
        /// The role is not released when the node shuts down.
        outlasts_node: bool,
    },
    /// Its owner holds no role, and the claim ends with its first lease.
    Lock {
        /// The lock is not released when the node shuts down.
        outlasts_node: bool,
    },
}

impl Claim {
    pub(super) fn new(events: Arc<LeaseEvents>, lease: LeaseLength, kind: ClaimKind) -> Self {
        Claim {
            events,
            lease,
            kind,
            owned: None,
        }
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.events.close();
        if let Some(owned) = &self.owned {
            owned.lease.end(LostReason::Closed);
        }
    }
}

/// A role that was granted, and its inbox.
struct Registered {
    role: RoleName,
    lease: Arc<Lease>,
    inbox: Result<Inbox, RegisterError>,
}

/// The agent's record of a role that this node owns.
struct HeldLease {
    lease: Arc<Lease>,
    fence: u64,
    inbox: Option<InboxId>,
    /// Keeps the inbox until the program takes it.
    _owned: Option<Arc<OwnerState>>,
}

/// The client of the electors for all claims with one length of lease.
struct Client {
    claimant: Claimant,
    lease_end: LeaseEnd,
    /// Callers that wait to hear whether the electors grant this lease.
    lease_waiters: Vec<oneshot::Sender<bool>>,
    is_refused: bool,
}

/// All roles that the program wants to own, by the names under which the electors know them.
struct Claims {
    core: Core,
    claims: BTreeMap<RoleName, Claim>,
    clients: BTreeMap<LeaseLength, Client>,
    registering: FutureSet<Registered>,
}

impl Claims {
    fn new(core: &Core) -> Self {
        Claims {
            core: core.clone(),
            claims: BTreeMap::new(),
            clients: BTreeMap::new(),
            registering: FutureSet::new(),
        }
    }

    fn client(&mut self, now: Time, lease: LeaseLength) -> &mut Client {
        self.clients.entry(lease).or_insert_with(|| {
            let mut claimant = Claimant::new(self.core.id(), lease, self.core.electors().timing);
            claimant.set_seats(now, &self.core.electors().seats());
            Client {
                claimant,
                lease_end: LeaseEnd::default(),
                lease_waiters: Vec::new(),
                is_refused: false,
            }
        })
    }

    /// The claimant for one length of lease. The one for the default lease also submits the ordered messages.
    fn claimant(&mut self, now: Time, lease: LeaseLength) -> &mut Claimant {
        &mut self.client(now, lease).claimant
    }

    fn claimants(&mut self) -> impl Iterator<Item = &mut Claimant> {
        self.clients.values_mut().map(|client| &mut client.claimant)
    }

    fn set_seats(&mut self, now: Time, seats: &[u8]) {
        self.claimants()
            .for_each(|claimant| claimant.set_seats(now, seats));
    }

    fn handle_timeout(&mut self, now: Time) {
        // Every claimant tells a new group of the highest fence that this node has seen.
        let max_fence = self.claimants().map(|claimant| claimant.max_fence()).max();
        for claimant in self.claimants() {
            claimant.observe_fence(max_fence.unwrap_or(0));
            claimant.handle_timeout(now);
        }
    }

    fn poll_timeout(&self) -> Option<Time> {
        let clients = self.clients.values();
        clients
            .filter_map(|client| client.claimant.poll_timeout())
            .min()
    }

    fn poll_query(&mut self) -> Option<(LeaseLength, OutgoingQuery)> {
        let mut clients = self.clients.iter_mut();
        clients.find_map(|(lease, client)| Some((*lease, client.claimant.poll_query()?)))
    }

    /// Whether the electors have executed all actions.
    fn are_done(&self) -> bool {
        let mut clients = self.clients.values();
        clients.all(|client| client.claimant.is_done() || client.is_refused)
    }

    /// Claims a role; returns false if it is claimed already.
    fn claim(
        &mut self,
        now: Time,
        role: RoleName,
        claim: Claim,
        long_lease_verdict: oneshot::Sender<bool>,
    ) -> bool {
        if self.claims.contains_key(&role) {
            return false;
        }
        let client = self.client(now, claim.lease);
        if client.claimant.has_no_quorum() {
            claim.events.push(Ownership::NoQuorum);
        }
        client.claimant.claim(now, role.clone());
        if claim.lease.is_long() && !client.claimant.is_registered() {
            client
                .lease_waiters
                .retain(|lease_waiters| !lease_waiters.is_closed());
            client.lease_waiters.push(long_lease_verdict);
        }
        self.claims.insert(role, claim);
        true
    }

    /// Whether `events` belongs to the current claim of a role.
    fn reports_to(&self, role: &RoleName, events: &Arc<LeaseEvents>) -> bool {
        let claim = self.claims.get(role);
        claim.is_some_and(|claim| Arc::ptr_eq(&claim.events, events))
    }

    /// Withdraws the claim of a role.
    fn release(&mut self, now: Time, role: &RoleName) {
        if let Some(mut claim) = self.claims.remove(role) {
            // The ownership ends here before the electors can grant the role to another node.
            self.end(claim.owned.take(), LostReason::Released);
            self.claimant(now, claim.lease).release(now, role);
        }
    }

    /// Ends all claims with this lease length, because the electors have no room for their claimant.
    fn refuse_unregistered(&mut self, now: Time, lease: LeaseLength) {
        if self.claimant(now, lease).is_registered() {
            return;
        }
        let claims = self.claims.iter().filter(|(_, claim)| claim.lease == lease);
        for role in Vec::from_iter(claims.map(|(role, _)| role.clone())) {
            self.claims[&role]
                .events
                .note_refusal(ClaimLimit::Claimants);
            self.release(now, &role);
        }
        // This wakes the callers, which then find the refusal.
        self.client(now, lease).lease_waiters.clear();
    }

    /// The claimed roles for which a stopping node takes no calls.
    fn roles_that_refuse_calls(&self) -> Vec<RoleName> {
        let refusing = self.claims.iter().filter(|(role, claim)| {
            matches!(claim.kind, ClaimKind::Role { .. }) && !role.is_served_while_stopping()
        });
        refusing.map(|(role, _)| role.clone()).collect()
    }

    /// Ends a claim, because the node shuts down.
    fn close(&mut self, now: Time, role: &RoleName) {
        if let Some(mut claim) = self.claims.remove(role) {
            let owned = claim.owned.take();
            let (ClaimKind::Role { outlasts_node } | ClaimKind::Lock { outlasts_node }) =
                claim.kind;
            // Work outside this process may still rely on the lease, so the role is not released.
            let runs_out = outlasts_node && owned.is_some();
            self.end(owned, LostReason::Closed);
            if !runs_out {
                self.claimant(now, claim.lease).release(now, role);
            }
        }
    }

    /// The program has dropped the inbox of an owned role: the claim moves behind the other claimants.
    fn requeue(&mut self, now: Time, lease: &Arc<Lease>) {
        let requeued = self.claims.iter_mut().find_map(|(role, claim)| {
            let is_this = |owned: &mut HeldLease| Arc::ptr_eq(&owned.lease, lease);
            let owned = claim.owned.take_if(is_this);
            owned.map(|_| (role.clone(), claim.lease))
        });
        lease.end(LostReason::Released);
        if let Some((role, length)) = requeued {
            let claimant = self.claimant(now, length);
            claimant.release(now, &role);
            claimant.claim(now, role);
        }
    }

    /// Handles the claimants' events up to the next outcome of ordered messages, which it returns.
    fn process_events(&mut self) -> Option<(BatchId, AppendOutcome)> {
        loop {
            let mut clients = self.clients.iter_mut();
            let next = clients.find_map(|(lease, client)| {
                let event = client.claimant.poll_event();
                // End lost roles first, or the extended lease would revive them.
                if !matches!(event, Some(ClientEvent::Lost(_))) {
                    let end = client.claimant.lease_until().as_micros();
                    client.lease_end.store(end, Ordering::Release);
                }
                Some((*lease, event?))
            });
            match next? {
                (_, ClientEvent::Appended(batch_id, outcome)) => return Some((batch_id, outcome)),
                (lease, event) => self.on_event(lease, event),
            }
        }
    }

    fn on_event(&mut self, lease: LeaseLength, event: ClientEvent) {
        match event {
            ClientEvent::Owner(grant) => self.on_granted(lease, grant),
            ClientEvent::Lost(grant) => {
                let claim = self.claims.get_mut(&grant.role);
                let is_lock = claim
                    .as_ref()
                    .is_some_and(|own| matches!(own.kind, ClaimKind::Lock { .. }));
                let owned =
                    claim.and_then(|claim| claim.owned.take_if(|owned| owned.fence == grant.fence));
                let is_lost = owned.is_some();
                if is_lost {
                    tracing::warn!(role = %grant.role, fence = grant.fence, "this node has lost a role: its lease was not renewed");
                }
                self.end(owned, LostReason::Lease);
                // A lost lock does not come back, so its claim must not win it again.
                if is_lost && is_lock {
                    self.release(self.core.clock().now_with_sleep(), &grant.role);
                }
            }
            ClientEvent::Taken(grant) => {
                if let Some(claim) = self.claims.get(&grant.role) {
                    claim.events.push(Ownership::Taken {
                        by: grant.client.node,
                        fence: grant.fence,
                    });
                }
            }
            ClientEvent::NoQuorum => {
                for claim in self.claims.values() {
                    if claim.owned.is_none() && claim.lease == lease {
                        claim.events.push(Ownership::NoQuorum);
                    }
                }
            }
            ClientEvent::Refused(role) => {
                tracing::error!(%role, "the electors refuse this claim, because the mesh has 65,536 already; each lock and each worker of a queue counts");
                if let Some(claim) = self.claims.remove(&role) {
                    claim.events.note_refusal(ClaimLimit::Claims);
                }
            }
            ClientEvent::LongLease(is_lease_accepted) => {
                self.on_long_lease(lease, is_lease_accepted);
            }
            // Ordered messages are handled in `orders.rs`.
            ClientEvent::Appended(..) => {}
        }
    }

    fn on_long_lease(&mut self, lease: LeaseLength, is_lease_accepted: bool) {
        let Some(client) = self.clients.get_mut(&lease) else {
            return;
        };
        let lease_waiters = client.lease_waiters.drain(..);
        let told = lease_waiters
            .filter_map(|waiter| waiter.send(is_lease_accepted).ok())
            .count();
        if !is_lease_accepted && !client.is_refused && told == 0 {
            tracing::error!("{LEASE_REFUSED}");
        }
        client.is_refused = !is_lease_accepted;
    }

    /// Hands a lock to the program, or starts to register a granted role as `Node::register` would. Its inbox arrives in [`on_registered`](Self::on_registered).
    fn on_granted(&mut self, length: LeaseLength, grant: Grant) {
        let claim = self.claims.get_mut(&grant.role);
        let claim = claim.filter(|claim| claim.lease == length);
        let Some((claim, client)) = claim.zip(self.clients.get(&length)) else {
            return;
        };
        let lease = Arc::new(Lease::new(&self.core, Arc::clone(&client.lease_end)));
        claim.owned = Some(HeldLease {
            lease: Arc::clone(&lease),
            fence: grant.fence,
            inbox: None,
            _owned: None,
        });
        if matches!(claim.kind, ClaimKind::Lock { .. }) {
            let owner = OwnerState::new(&self.core, grant.role, None, grant.fence, lease);
            return claim.events.push(Ownership::Owner(Arc::new(owner).into()));
        }
        let core = self.core.clone();
        self.registering.push(async move {
            let inbox = register_role(
                &core,
                grant.role.base(),
                0,
                Filter::new(),
                Access::Exclusive,
                FIRST_POSITION_WITHIN,
                AtLimit::Wait,
            )
            .await;
            Registered {
                role: grant.role,
                lease,
                inbox,
            }
        });
    }

    /// The next granted roles whose registration has ended.
    async fn registered(&mut self) -> Vec<Registered> {
        self.registering.next().await
    }

    /// Hands the inbox of a granted role to the program. If there is no inbox, the role goes to the next claimant.
    fn on_registered(&mut self, now: Time, registered: Registered) {
        let Registered { role, lease, inbox } = registered;
        let claim = self.claims.get_mut(&role);
        let owned = claim.and_then(|claim| Some((claim.owned.as_mut()?, &claim.events)));
        // If the role was lost meanwhile, the inbox is dropped here.
        let Some((owned, events)) = owned.filter(|(owned, _)| Arc::ptr_eq(&owned.lease, &lease))
        else {
            return;
        };
        let inbox = match inbox {
            Ok(inbox) => inbox.leased(Arc::<Lease>::clone(&lease)),
            Err(error) => {
                tracing::error!(%role, %error, "this node cannot register a role that it owns, and releases it");
                return self.release(now, &role);
            }
        };
        tracing::info!(%role, fence = owned.fence, "this node owns a role");
        owned.inbox = Some(inbox.id());
        let ownership = OwnerState::new(&self.core, role.base(), Some(inbox), owned.fence, lease);
        let ownership = Arc::new(ownership);
        owned._owned = Some(Arc::clone(&ownership));
        events.push(Ownership::Owner(ownership.into()));
    }

    /// Closes the inbox of a role that this node has lost.
    fn end(&self, owned: Option<HeldLease>, reason: LostReason) {
        let Some(owned) = owned else {
            return;
        };
        owned.lease.end(reason);
        if let Some(inbox) = owned.inbox {
            self.core.unregister(inbox);
        }
    }
}

/// The most message bytes in one answer of an elector. One more batch may come on top, and the whole answer must fit in one payload.
fn reply_bytes(core: &Core) -> u32 {
    u32::try_from(core.limits().payload_bytes_max / 2).unwrap_or(u32::MAX)
}
