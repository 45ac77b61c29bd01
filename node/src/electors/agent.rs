//! The agent: one task that queries the electors for all handles of a node.
//!
//! The functions at the end send single queries, for callers that need an answer only occasionally.

use std::sync::Arc;
use std::time::Duration;

use rolecast_membership::{RoleName, Time};
use rolecast_quorum::{Answer, Ask, Lease as LeaseLength, Query, Receiver, Request};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::feeds::{Feed, Feeds};
use super::unique::Ownerships;
use super::{Claim, Claims, Lease, Order, Ordering, elector_role};
use crate::node::layer::Core;
use crate::runtime::clock::deadline_in;
use crate::runtime::future_set::FutureSet;
use crate::runtime::{decode, encode};

/// How long a closing node waits for the electors to confirm its releases.
const RELEASED_WITHIN: Duration = Duration::from_secs(1);
/// How long the task sleeps when it has no deadline.
const IDLE: Duration = Duration::from_secs(3_600);
/// The most commands that one turn handles.
const COMMANDS_MAX: usize = 1_024;

/// What handles ask of the agent.
pub(crate) enum AgentCommand {
    /// Claim a role; the answer says whether it was not claimed already.
    Claim {
        role: RoleName,
        claim: Claim,
        done: oneshot::Sender<bool>,
        /// Told whether the electors grant the claim's lease, if that is a long one.
        granted: oneshot::Sender<bool>,
    },
    /// Release a role, if its claim reports to these events.
    Release {
        role: RoleName,
        events: Arc<Ownerships>,
        done: Option<oneshot::Sender<()>>,
    },
    /// The program dropped the inbox of a role that the node owned under this lease.
    Requeue(Arc<Lease>),
    /// Put a message in total order.
    Order(Order),
    /// A role is about to be taken up, with a replay of its last messages. The answer comes when its first position is known.
    Begin {
        role: RoleName,
        back: u32,
        /// From when on the program may hold the role without that answer.
        held_from: Time,
        begun: oneshot::Sender<()>,
    },
    /// The role has its inbox.
    Attach { role: RoleName, feed: Feed },
    /// The role was not taken up.
    End(RoleName),
    /// The role's inbox has room again.
    Room(RoleName),
}

/// The part of the agent that sent a query.
#[derive(Clone, Copy, Debug)]
enum Part {
    Claimant(LeaseLength),
    Receiver,
}

type Answered = (Part, u64, Option<Answer>);

pub(crate) struct Agent {
    core: Core,
    commands: mpsc::UnboundedReceiver<AgentCommand>,
    claims: Claims,
    orders: Ordering,
    receiver: Receiver,
    feeds: Feeds,
    asked: FutureSet<Answered>,
    /// Callers that wait until the electors confirm a release.
    releasing: Vec<oneshot::Sender<()>>,
}

impl Agent {
    /// Creates the agent of a node.
    pub(crate) fn new(core: &Core, commands: mpsc::UnboundedReceiver<AgentCommand>) -> Self {
        Agent {
            core: core.clone(),
            commands,
            claims: Claims::new(core),
            orders: Ordering::default(),
            receiver: Receiver::new(core.id(), answer_bytes(core), core.electors().pace),
            feeds: Feeds::default(),
            asked: FutureSet::new(),
            releasing: Vec::new(),
        }
    }

    /// Works until the node is closed.
    pub(crate) async fn run(mut self) {
        // Taken in advance: a node that holds no role would close before this task sees it stop.
        let _shutdown_guard = self.core.delay_shutdown();
        let mut closed = self.core.watch_closed();
        let mut stopping = self.core.watch_stopping();
        let mut electors = self.core.electors().watch_seats();
        let mut commands = Vec::new();
        loop {
            let wakes = [self.claims.poll_timeout(), self.receiver.poll_timeout()];
            let wake = match wakes.into_iter().flatten().min() {
                Some(time) => self.core.clock().instant_with_sleep(time),
                None => Instant::now() + IDLE,
            };
            tokio::select! {
                biased;
                _ = closed.wait_for(|closed| *closed) => return,
                _ = stopping.wait_for(|stopping| *stopping) => break,
                answered = self.asked.next() => self.on_answered(answered),
                registered = self.claims.registered() => {
                    let now = self.look_at_clock();
                    for registered in registered {
                        self.claims.on_registered(now, registered);
                    }
                }
                _ = electors.changed() => {
                    electors.mark_unchanged();
                    let (now, seats) = (self.look_at_clock(), self.core.electors().seats());
                    self.claims.set_seats(now, &seats);
                    self.receiver.set_seats(now, &seats);
                }
                count = self.commands.recv_many(&mut commands, COMMANDS_MAX) => {
                    if count == 0 {
                        return;
                    }
                    let now = self.look_at_clock();
                    commands.drain(..).for_each(|command| self.on_command(now, command));
                    self.receiver.handle_timeout(now);
                }
                () = sleep_until(wake) => {
                    self.look_at_clock();
                }
            }
            self.carry_out();
        }
        self.stop().await;
    }

    /// Handles expired leases and timeouts before any other work.
    fn look_at_clock(&mut self) -> Time {
        let now = self.core.clock().now_with_sleep();
        self.claims.handle_timeout(now);
        self.receiver.handle_timeout(now);
        now
    }

    fn on_answered(&mut self, answered: Vec<Answered>) {
        let now = self.look_at_clock();
        for (part, id, answer) in answered {
            match part {
                Part::Claimant(lease) => self
                    .claims
                    .claimant(now, lease)
                    .handle_answer(now, id, answer),
                Part::Receiver => self.receiver.handle_answer(now, id, answer),
            }
        }
    }

    fn on_command(&mut self, now: Time, command: AgentCommand) {
        match command {
            AgentCommand::Claim {
                role,
                claim,
                done,
                granted,
            } => {
                let is_new = self.claims.claim(now, role.clone(), claim, granted);
                if done.send(is_new).is_err() && is_new {
                    self.claims.release(now, &role);
                }
            }
            AgentCommand::Release { role, events, done } => {
                if self.claims.tells(&role, &events) {
                    self.claims.release(now, &role);
                }
                self.releasing.extend(done);
            }
            AgentCommand::Requeue(lease) => self.claims.requeue(now, &lease),
            AgentCommand::Order(order) => self.orders.push(order),
            AgentCommand::Begin {
                role,
                back,
                held_from,
                begun,
            } => {
                let receiver = (now, &mut self.receiver);
                self.feeds.begin(receiver, (role, back), held_from, begun);
            }
            AgentCommand::Attach { role, feed } => {
                let receiver = (now, &mut self.receiver);
                self.feeds.attach(receiver, role.clone(), feed);
                self.feeds.note_room(now, &mut self.receiver, &role);
            }
            AgentCommand::End(role) => self.feeds.cancel(&mut self.receiver, &role),
            AgentCommand::Room(role) => self.feeds.note_room(now, &mut self.receiver, &role),
        }
    }

    fn carry_out(&mut self) {
        let now = self.core.clock().now_with_sleep();
        let epoch = self.core.epoch();
        let mut free = 0;
        while let Some((ticket, outcome)) = self.claims.follow_changes() {
            free += self.orders.on_outcome(ticket, outcome);
        }
        let claimant = self.claims.claimant(now, LeaseLength::DEFAULT);
        free += self.orders.send_next(now, claimant, epoch);
        if free > 0 {
            self.core.electors().release_order(free);
        }
        while let Some(receipt) = self.receiver.poll_receipt() {
            self.feeds.deliver(now, &mut self.receiver, receipt);
        }
        while let Some((lease, ask)) = self.claims.poll_ask() {
            self.ask(Part::Claimant(lease), ask);
        }
        while let Some(ask) = self.receiver.poll_ask() {
            self.ask(Part::Receiver, ask);
        }
        if self.claims.are_done() {
            for done in self.releasing.drain(..) {
                // The caller may have gone.
                let _ = done.send(());
            }
        }
    }

    fn ask(&mut self, part: Part, asked: Ask) {
        let core = self.core.clone();
        self.asked.push(async move {
            let deadline = deadline_in(asked.within);
            let answer = ask(&core, asked.seat, asked.request, deadline).await;
            (part, asked.id, answer)
        });
    }

    /// Releases all roles as the node closes. The next owners get them once the program has answered the requests that it took.
    async fn stop(mut self) {
        let over = sleep(RELEASED_WITHIN + self.core.electors().pace.slack);
        tokio::pin!(over);
        while self.core.has_requests_to_answer() {
            tokio::select! {
                biased;
                () = &mut over => break,
                () = sleep(Duration::from_millis(5)) => {}
            }
        }
        let now = self.look_at_clock();
        self.claims.release_all(now);
        self.carry_out();
        while !self.claims.are_done() && !self.core.electors().seats().is_empty() {
            let wake = self.claims.poll_timeout();
            let wake = wake.map_or_else(Instant::now, |time| {
                self.core.clock().instant_with_sleep(time)
            });
            tokio::select! {
                biased;
                () = &mut over => return,
                answered = self.asked.next() => self.on_answered(answered),
                () = sleep_until(wake) => {
                    self.look_at_clock();
                }
            }
            self.carry_out();
        }
    }
}

/// The most message bytes in one answer of an elector. One more batch may come on top, and the whole answer must fit in one payload.
fn answer_bytes(core: &Core) -> u32 {
    u32::try_from(core.limits().payload_bytes_max / 2).unwrap_or(u32::MAX)
}

/// How long a node that has just started looks for electors.
const FOUND_WITHIN: Duration = Duration::from_secs(3);
/// The timeout of a query to one elector.
const ANSWERED_WITHIN: Duration = Duration::from_millis(500);
/// The time between two attempts.
const PAUSE: Duration = Duration::from_millis(20);

/// Whether there may be electors; waits a moment for the first ones.
///
/// A node that has not found its mesh cannot know.
pub(crate) async fn find_electors(core: &Core) -> bool {
    if core.electors().were_seen() {
        return true;
    }
    let mut electors = core.electors().watch_seats();
    let mut closed = core.watch_closed();
    let found = async {
        tokio::select! {
            biased;
            _ = closed.wait_for(|closed| *closed) => false,
            found = electors.wait_for(|seats| *seats != 0) => found.is_ok(),
        }
    };
    let found = core.timeout_at(deadline_in(FOUND_WITHIN), found).await;
    found.unwrap_or_else(|| core.is_joining())
}

/// Queries the electors in turn until one can answer.
pub(super) async fn ask_until(core: &Core, query: &Query, deadline: Instant) -> Option<Answer> {
    loop {
        for seat in core.electors().seats() {
            let within = deadline.min(deadline_in(ANSWERED_WITHIN + core.electors().pace.slack));
            let request = Request {
                query: query.clone(),
                forward: true,
            };
            // A legacy elector forwards nothing, and the leader has its turn in this loop.
            match ask(core, seat, request, within).await {
                None | Some(Answer::Ask(_) | Answer::NoQuorum | Answer::Later) => {}
                answer => return answer,
            }
        }
        if Instant::now() + PAUSE >= deadline {
            core.pause(deadline.saturating_duration_since(Instant::now()))
                .await;
            return None;
        }
        core.pause(PAUSE).await;
    }
}

/// Asks the elector in a seat.
pub(crate) async fn ask(
    core: &Core,
    seat: u8,
    request: Request,
    deadline: Instant,
) -> Option<Answer> {
    let channel = core.channel(Ok(elector_role(seat)));
    let within = deadline.saturating_duration_since(Instant::now());
    let reply = channel.request(encode(&request)).timeout(within).await;
    decode(&reply.ok()?.payload)
}

/// Waits until this node sees the owner of a unique role among the role's holders. Returns false if no owner is expected, or on timeout.
pub(crate) async fn wait_for_owner(core: &Core, role: &RoleName, deadline: Instant) -> bool {
    let channel = core.channel(Ok(role.clone()));
    loop {
        let query = Query::Owner(role.clone());
        // Most roles are not unique, and their senders should not wait long to learn that.
        let within = deadline.min(deadline_in(ANSWERED_WITHIN + core.electors().pace.slack));
        let Some(Answer::Owner { grant, is_claimed }) = ask_until(core, &query, within).await
        else {
            return false;
        };
        if !is_claimed {
            return false;
        }
        let holders = timeout_at(deadline, channel.holders()).await;
        let holders = holders.ok().and_then(Result::ok).unwrap_or_default();
        if grant.is_some_and(|grant| holders.contains(&grant.client.node)) {
            return true;
        }
        if Instant::now() + PAUSE >= deadline {
            return false;
        }
        sleep(PAUSE).await;
    }
}
