//! The agent: one task that queries the electors for all handles of a node.
//!
//! [`Agent`] takes commands and sends queries. [`Claims`] is its record of the unique roles that the program wants or owns.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use rolecast_membership::{RoleName, Time};
use rolecast_quorum::{LeaseLength, Limit, OutgoingQuery, QueryReply, ReadId, Receiver, Request};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until, timeout};

use super::claims::{Claim, Claims};
use super::elector_role;
use super::feeds::{Feed, Feeds, PendingRole};
use super::orders::{Order, OrderQueue};
use super::unique::{Lease, LeaseEvents};
use crate::node::layer::Core;
use crate::runtime::clock::deadline_in;
use crate::runtime::future_set::FutureSet;
use crate::runtime::timeout::Timeout;
use crate::runtime::watch::becomes_true;
use crate::runtime::{decode, encode, watch};

/// How long a closing node keeps its unique roles to answer open requests, and how long it waits for the electors to confirm the releases.
const RELEASED_WITHIN: Duration = Duration::from_secs(1);
/// How long the task sleeps when it has no deadline.
const IDLE: Duration = Duration::from_secs(3_600);
/// The most commands that one turn handles.
const COMMANDS_MAX: usize = 1_024;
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
    /// Reply once the role's inboxes have the messages that were committed before this command.
    CatchUp {
        role: RoleName,
        done: oneshot::Sender<()>,
    },
}

/// The part of the agent that sent a query.
#[derive(Clone, Copy, Debug)]
enum Requester {
    Claimant(LeaseLength),
    Receiver,
    Deferred,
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
    /// Callers that wait until a role has caught up.
    catching_up: Vec<(ReadId, oneshot::Sender<()>)>,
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
            catching_up: Vec::new(),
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
        let (roles, awaited) = refusing.partition(|role| self.claims.owns(role));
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
            let wakes = [
                self.claims.poll_timeout(),
                self.receiver.poll_timeout(),
                self.orders.poll_timeout(),
                self.feeds.poll_timeout(),
            ];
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
        self.feeds.handle_timeout(now, &mut self.receiver);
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
                Requester::Deferred => {
                    for order in self.orders.deferred.on_reply(&self.core, now, reply) {
                        self.orders.push(now, order);
                    }
                }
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
                let events = Arc::clone(&claim.events);
                let is_new = self
                    .claims
                    .claim(now, role.clone(), claim, long_lease_verdict);
                if done.send(is_new).is_err() {
                    self.claims.withdraw(now, &role, &events);
                }
            }
            AgentCommand::Release { role, events, done } => {
                self.claims.withdraw(now, &role, &events);
                self.releasing.extend(done);
            }
            AgentCommand::Settle(done) => self.settling.push(done),
            AgentCommand::Requeue(lease) => self.claims.requeue(now, &lease),
            AgentCommand::Order(order) => {
                let free = self.orders.push(now, order);
                if free > 0 {
                    self.core.electors().release_order(free);
                }
            }
            AgentCommand::Begin(pending) => self.feeds.begin(now, &mut self.receiver, pending),
            AgentCommand::Attach {
                role,
                feed,
                attached,
            } => {
                // The caller may have gone. This task delivers nothing before the inbox is attached.
                let _ = attached.send(());
                self.feeds.attach(now, &mut self.receiver, &role, feed);
            }
            AgentCommand::End(role) => self.feeds.cancel(&mut self.receiver, &role),
            AgentCommand::Resume(role) => {
                self.feeds
                    .update_backpressure(now, &mut self.receiver, &role);
            }
            AgentCommand::CatchUp { role, done } => {
                let read = self.receiver.begin_read(now, role);
                self.catching_up.push((read, done));
            }
        }
    }

    fn end_reads(&mut self) {
        let has_electors = !self.core.electors().seats().is_empty();
        for (read, done) in std::mem::take(&mut self.catching_up) {
            if has_electors && self.receiver.is_reading(read) && !done.is_closed() {
                self.catching_up.push((read, done));
            } else {
                self.receiver.end_read(read);
                // The caller may have gone.
                let _ = done.send(());
            }
        }
    }

    /// Handles the events of the claimants and the receiver, and sends the queries that they have queued.
    fn carry_out(&mut self) {
        let now = self.core.clock().now_with_sleep();
        let epoch = self.core.epoch();
        let mut free = 0;
        while let Some((batch_id, outcome)) = self.claims.process_events() {
            free += self.orders.on_outcome(now, batch_id, outcome);
        }
        free += self.orders.handle_timeout(now);
        let claimant = self.claims.claimant(now, LeaseLength::DEFAULT);
        free += self.orders.send_next(now, claimant, epoch);
        if free > 0 {
            self.core.electors().release_order(free);
        }
        while let Some(delivery) = self.receiver.poll_delivery() {
            self.feeds.deliver(now, &mut self.receiver, delivery);
        }
        if !self.catching_up.is_empty() {
            self.end_reads();
        }
        while let Some((lease, ask)) = self.claims.poll_query() {
            self.ask(Requester::Claimant(lease), ask);
        }
        while let Some(ask) = self.receiver.poll_query() {
            self.ask(Requester::Receiver, ask);
        }
        if let Some(reply) = self.orders.deferred.ask(&self.core) {
            self.queries.push(async move {
                Replied {
                    requester: Requester::Deferred,
                    id: 0,
                    reply: reply.await,
                }
            });
        }
        if !self.claims.is_registering() {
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
        self.close_claims(self.claims.roles());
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

/// The most message bytes in one answer of an elector. One more batch may come on top, and the whole answer must fit in one payload.
fn reply_bytes(core: &Core) -> u32 {
    u32::try_from(core.limits().payload_bytes_max / 2).unwrap_or(u32::MAX)
}
