//! Feeds totally ordered messages into the inboxes of the roles that this node holds.
//!
//! The slowest inbox of a role sets the pace, unless it is stuck while another one waits. The electors apply the same rule to whole nodes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use rolecast_membership::{RoleName, Time};
use rolecast_protocol::STUCK_AFTER;
use rolecast_quorum::{Delivery, Ordered, Reading, Receiver, Stake};
use tokio::sync::{mpsc, oneshot};

use super::agent::AgentCommand;
use crate::error::RegisterError;
use crate::node::layer::{Access, Core, OrderedSink, OrderedWindow};
use crate::runtime::clock::deadline_in;
use crate::runtime::memory::{Charge, Memory, Share};
use crate::{Filter, Headers, Inbox};

/// The most bytes of ordered messages in one inbox. The program has to take some before more are fetched.
const WAITING_BYTES_MAX: usize = 4 << 20;
/// An inbox takes this many bytes of ordered messages, however short of memory the node is.
const WAITING_BYTES_MIN: usize = 16 << 10;
/// The time between two looks at whether programs read.
const REVIEW_EVERY: Duration = Duration::from_millis(500);

/// What happens to a registration when the electors are at their limit of roles.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum AtLimit {
    Refuse,
    /// The registration succeeds, and its ordered messages arrive late. This is for roles that cannot be refused, such as a unique role that is already granted.
    Wait,
}

/// Registers a role, whose inbox gets every totally ordered message that is sent after this returns.
///
/// If no elector reports the first position in time, the role is registered anyway. The inbox catches up once an elector answers.
pub(super) async fn register_role(
    core: &Core,
    role: RoleName,
    replay: u32,
    filter: Filter,
    access: Access,
    begun_within: Duration,
    at_limit: AtLimit,
) -> Result<Inbox, RegisterError> {
    let (begun, begins) = oneshot::channel();
    let agent = &core.electors().agent;
    let patience = if core.electors().seats().is_empty() {
        Duration::ZERO
    } else {
        begun_within + core.electors().timing.slack
    };
    // The timeout below runs on the runtime's clock, which may differ from the node's.
    let held_from = core.clock().now_with_sleep() + patience * 3 / 4;
    let begin = AgentCommand::Begin(PendingRole {
        role: role.clone(),
        replay,
        access,
        held_from,
        at_limit,
        begun,
    });
    agent.send(begin).map_err(|_| core.closed_reason())?;
    let mut registering = Registering {
        agent,
        role: Some(role.clone()),
    };
    if !patience.is_zero() {
        // Learn the first position before publishing the role, so that no message from a sender that sees the role is missed.
        let deadline = deadline_in(patience);
        if let Some(Ok(false)) = core.timeout_at(deadline, begins).await {
            return Err(RegisterError::TooManyInMesh);
        }
    }
    let inbox = core
        .hold_matching(role.clone(), replay, filter.clone(), access)
        .await?;
    registering.role = None;
    let feed = Feed {
        sink: OrderedSink::of(&inbox),
        waiting_bytes: WaitingBytes::new(role.clone(), agent.clone(), access, core.memory()),
        buffer_bytes: access.buffer_bytes(),
        stake: stake_of(access),
        idle: Duration::ZERO,
        is_left_behind: false,
        skipped: BTreeMap::new(),
        filter,
    };
    let (attached, is_attached) = oneshot::channel();
    // A closed node gets no messages.
    let _ = agent.send(AgentCommand::Attach {
        role,
        feed,
        attached,
    });
    if !access.is_exclusive() {
        // Until then, the role's messages would go only to its other subscriptions.
        let _ = is_attached.await;
    }
    Ok(inbox)
}

fn stake_of(access: Access) -> Stake {
    match access {
        Access::Observing { .. } => Stake::Observes,
        _ if access.buffer_bytes().is_some() => Stake::Skips,
        _ => Stake::Holds,
    }
}

/// A role that is about to be registered.
pub(crate) struct PendingRole {
    role: RoleName,
    /// How many of its last messages are replayed.
    replay: u32,
    access: Access,
    /// The time from which the program may hold the role, even if `begun` has not fired.
    held_from: Time,
    at_limit: AtLimit,
    /// Gets true when the role's first position is known, and false if the electors refuse it.
    begun: oneshot::Sender<bool>,
}

/// Stops following a role if its registration fails or is cancelled.
struct Registering<'a> {
    agent: &'a mpsc::UnboundedSender<AgentCommand>,
    role: Option<RoleName>,
}

impl Drop for Registering<'_> {
    fn drop(&mut self) {
        if let Some(role) = self.role.take() {
            // A closed node follows nothing.
            let _ = self.agent.send(AgentCommand::End(role));
        }
    }
}

/// How many bytes wait in an inbox.
#[derive(Debug)]
struct WaitingBytes {
    role: RoleName,
    charge: Charge,
    /// Below this, the inbox gets messages again.
    resumes_below: AtomicUsize,
    agent: mpsc::UnboundedSender<AgentCommand>,
}

impl WaitingBytes {
    fn new(
        role: RoleName,
        agent: mpsc::UnboundedSender<AgentCommand>,
        access: Access,
        memory: &Memory,
    ) -> Arc<Self> {
        let half = access.buffer_bytes().map(|bytes| (bytes / 2).max(1));
        Arc::new(WaitingBytes {
            role,
            charge: memory.charge(Share::Mesh, 0),
            resumes_below: AtomicUsize::new(half.unwrap_or(WAITING_BYTES_MAX)),
            agent,
        })
    }

    fn is_full(&self) -> bool {
        self.charge.bytes() >= self.resumes_below.load(Ordering::SeqCst)
    }

    /// Adapts the limit to the node's free memory. A full inbox keeps its limit, because only falling below that resumes it.
    fn fit_memory(&self) {
        if !self.is_full() {
            let affordable = self.charge.memory().headroom(Share::Mesh) / 16;
            let limit = affordable.clamp(WAITING_BYTES_MIN, WAITING_BYTES_MAX);
            self.resumes_below.store(limit, Ordering::SeqCst);
        }
    }
}

impl OrderedWindow for WaitingBytes {
    fn on_taken(&self, bytes: usize) {
        let before = self.charge.fetch_remove(bytes);
        let limit = self.resumes_below.load(Ordering::SeqCst);
        if before >= limit && before - bytes < limit {
            // A closed node fetches nothing.
            let _ = self.agent.send(AgentCommand::Resume(self.role.clone()));
        }
    }
}

/// An inbox that may receive ordered messages.
pub(crate) struct Feed {
    sink: OrderedSink,
    waiting_bytes: Arc<WaitingBytes>,
    /// Set if the inbox skips messages instead of holding the others back.
    buffer_bytes: Option<usize>,
    stake: Stake,
    /// For how long its program has read nothing, although it could, while an inbox of the role was full.
    idle: Duration,
    /// Whether it skips messages because it is stuck, and another inbox waits.
    is_left_behind: bool,
    /// The positions that the inbox has skipped in each role, until they are reported to the program.
    skipped: BTreeMap<RoleName, Range<u64>>,
    /// A batch in which no message passes this filter is not put into the inbox.
    filter: Filter,
}

impl Feed {
    /// Whether the inbox is still there.
    fn is_open(&self) -> bool {
        self.sink.is_open()
    }

    fn excludes(&self, ordered: &Ordered) -> bool {
        // `headers` ends at the last message that has any. Messages without headers pass no filter.
        let mut headers = ordered.batch.headers();
        !self.filter.is_empty()
            && !headers
                .any(|own| Headers::decode(&own).is_some_and(|own| self.filter.accepts(&own)))
    }

    fn is_skipping(&self) -> bool {
        let waiting = self.waiting_bytes.charge.bytes();
        let is_over_buffer = self.buffer_bytes.is_some_and(|max| waiting >= max.max(1));
        is_over_buffer || !self.skipped.is_empty() || self.is_left_behind
    }

    fn skip(&mut self, role: RoleName, positions: Range<u64>) {
        let skipped = self.skipped.entry(role).or_insert(positions.clone());
        skipped.end = positions.end;
    }

    fn report_skipped(&mut self) {
        if !self.waiting_bytes.is_full() {
            self.is_left_behind = false;
            for (role, positions) in std::mem::take(&mut self.skipped) {
                tracing::warn!(%role, ?positions, "a subscription that was too slow has skipped ordered messages");
                self.sink.report_missed(role, positions);
            }
        }
    }
}

/// A role that this node holds or is about to hold.
#[derive(Default)]
struct HeldRole {
    /// Its inbox, or those of its subscriptions. Some may be gone.
    feeds: Vec<Feed>,
    /// Messages that arrived before the inbox existed.
    early: VecDeque<Delivery>,
    /// Notified when the role's first position is known.
    begun: Vec<oneshot::Sender<bool>>,
    has_begun: bool,
    /// How many attempts to register the role have begun, and are neither attached nor cancelled.
    attempts: usize,
}

impl HeldRole {
    fn has_open_inbox(&self) -> bool {
        self.feeds.iter().rev().any(Feed::is_open)
    }

    /// Whether the role has an inbox, or is about to get one. A joining subscription needs the role's position even if all other subscriptions end meanwhile.
    fn is_needed(&self) -> bool {
        self.attempts > 0 || self.has_open_inbox()
    }

    /// The slowest inbox that neither skips nor is left behind sets the pace for all.
    fn is_full(&self) -> bool {
        let mut feeds = self.feeds.iter();
        feeds.any(|feed| {
            let is_awaited = feed.stake == Stake::Holds && !feed.is_left_behind;
            is_awaited && feed.waiting_bytes.is_full() && feed.is_open()
        })
    }

    /// The inboxes that are not observers.
    fn receivers(&self) -> impl Iterator<Item = &Feed> {
        let feeds = self.feeds.iter();
        feeds.filter(|feed| feed.stake != Stake::Observes)
    }

    fn has_full_receiver(&self) -> bool {
        self.receivers().any(|feed| feed.waiting_bytes.is_full())
    }

    /// Looks at what the programs have read in the time that has elapsed, and decides which inboxes are left behind.
    fn review(&mut self, elapsed: Duration) -> Reading {
        self.feeds.retain(Feed::is_open);
        let has_full_receiver = self.has_full_receiver();
        for feed in &mut self.feeds {
            let has_unread = feed.waiting_bytes.charge.bytes() > 0;
            if feed.sink.take_has_read() || !has_unread || !has_full_receiver {
                feed.idle = Duration::ZERO;
            } else {
                feed.idle += elapsed;
            }
        }
        let idle = self.receivers().map(|feed| feed.idle).min();
        let idle = idle.unwrap_or_default();
        let is_stuck = idle >= STUCK_AFTER;
        for feed in &mut self.feeds {
            let another_waits = idle.is_zero() || feed.is_left_behind && !is_stuck;
            feed.is_left_behind = feed.stake == Stake::Holds
                && feed.idle >= STUCK_AFTER
                && feed.waiting_bytes.is_full()
                && another_waits;
        }
        let stake = self.feeds.iter().map(|feed| feed.stake).max();
        Reading {
            stake: stake.unwrap_or_default(),
            idle_ms: u32::try_from(idle.as_millis()).unwrap_or(u32::MAX),
            is_stuck,
        }
    }
}

/// All roles that this node holds.
#[derive(Default)]
pub(super) struct Feeds {
    held: BTreeMap<RoleName, HeldRole>,
    /// The roles whose registrations wait for the electors, and can still be refused.
    refusable: BTreeSet<RoleName>,
    /// Above this many roles, those without an inbox are removed.
    prune_above: usize,
    /// The roles that have had messages lately, or have a full inbox.
    watched: BTreeSet<RoleName>,
    reviewed_at: Time,
}

/// Up to this many roles are never pruned.
const PRUNE_ABOVE_MIN: usize = 64;

impl Feeds {
    /// Starts to follow a role that is about to be registered, with a replay of its last messages.
    pub(super) fn begin(&mut self, now: Time, receiver: &mut Receiver, pending: PendingRole) {
        let PendingRole {
            role,
            replay,
            access,
            held_from,
            at_limit,
            begun,
        } = pending;
        self.prune(receiver);
        let mut attempts = 1;
        if let Some(held) = self.held.get_mut(&role) {
            let is_shared = held.attempts > 0 && !access.is_exclusive();
            held.attempts += 1;
            attempts = held.attempts;
            // The role's inboxes continue, whether this one joins them or is refused. Dropping `begun` ends the wait too.
            if held.has_open_inbox() {
                return;
            }
            if is_shared {
                return held.begun.extend((!held.has_begun).then_some(begun));
            }
        }
        let held = HeldRole {
            begun: vec![begun],
            attempts,
            ..HeldRole::default()
        };
        self.held.insert(role.clone(), held);
        if at_limit == AtLimit::Refuse {
            self.refusable.insert(role.clone());
        } else {
            self.refusable.remove(&role);
        }
        receiver.begin(now, role.clone(), replay, held_from);
        let reading = Reading {
            stake: stake_of(access),
            ..Reading::default()
        };
        receiver.set_reading(&role, reading);
    }

    /// Fails the registrations that wait for their first positions, because the electors are at their limit of roles.
    pub(super) fn refuse_pending(&mut self) {
        for role in std::mem::take(&mut self.refusable) {
            let held = self.held.get_mut(&role).into_iter();
            for begun in held.flat_map(|held| held.begun.drain(..)) {
                // The caller may have gone.
                let _ = begun.send(false);
            }
        }
    }

    /// Attaches the inbox of a role that was registered.
    pub(super) fn attach(
        &mut self,
        now: Time,
        receiver: &mut Receiver,
        role: &RoleName,
        mut feed: Feed,
    ) {
        self.refusable.remove(role);
        let held = self.held.entry(role.clone()).or_default();
        held.attempts = held.attempts.saturating_sub(1);
        for delivery in std::mem::take(&mut held.early) {
            deliver(&mut feed, delivery);
        }
        held.feeds.push(feed);
        if self.review(now, receiver, role, Duration::ZERO) {
            self.watch(now, role.clone());
        }
    }

    /// When [`handle_timeout`](Self::handle_timeout) is due.
    pub(super) fn poll_timeout(&self) -> Option<Time> {
        (!self.watched.is_empty()).then(|| self.reviewed_at + REVIEW_EVERY)
    }

    /// Looks at whether the programs read, if that is due.
    pub(super) fn handle_timeout(&mut self, now: Time, receiver: &mut Receiver) {
        if self.poll_timeout().is_none_or(|due| now < due) {
            return;
        }
        // While this process was paused, its programs could not read either.
        let elapsed = now.since(self.reviewed_at).min(2 * REVIEW_EVERY);
        self.reviewed_at = now;
        let mut watched = std::mem::take(&mut self.watched);
        watched.retain(|role| self.review(now, receiver, role, elapsed));
        self.watched = watched;
    }

    fn watch(&mut self, now: Time, role: RoleName) {
        if self.watched.is_empty() {
            self.reviewed_at = now;
        }
        self.watched.insert(role);
    }

    /// Tells the receiver how a role's programs read; returns whether the role has to be watched.
    fn review(
        &mut self,
        now: Time,
        receiver: &mut Receiver,
        role: &RoleName,
        elapsed: Duration,
    ) -> bool {
        let Some(held) = self.held.get_mut(role) else {
            return false;
        };
        let reading = held.review(elapsed);
        if !held.is_needed() {
            self.end(receiver, role);
            return false;
        }
        let has_full_receiver = held.has_full_receiver();
        if !held.feeds.is_empty() {
            receiver.set_reading(role, reading);
            self.update_backpressure(now, receiver, role);
        }
        has_full_receiver || receiver.is_reported(role)
    }

    /// Cancels a role whose registration has failed.
    pub(super) fn cancel(&mut self, receiver: &mut Receiver, role: &RoleName) {
        let Some(held) = self.held.get_mut(role) else {
            return;
        };
        held.attempts = held.attempts.saturating_sub(1);
        if !held.is_needed() {
            self.end(receiver, role);
        }
    }

    /// Stops following a role that was dropped.
    fn end(&mut self, receiver: &mut Receiver, role: &RoleName) {
        self.held.remove(role);
        self.refusable.remove(role);
        receiver.end(role);
    }

    /// Passes a delivery to its inbox.
    pub(super) fn deliver(&mut self, now: Time, receiver: &mut Receiver, delivery: Delivery) {
        let role = match &delivery {
            Delivery::Begins(role, _) | Delivery::Missed(role, _) | Delivery::Match(role, _) => {
                role
            }
            Delivery::Messages(ordered, _) => &ordered.channel,
        };
        let role = role.clone();
        let Some(held) = self.held.get_mut(&role) else {
            return;
        };
        if let Delivery::Begins(..) = delivery {
            held.has_begun = true;
            for begun in held.begun.drain(..) {
                // The caller may have gone.
                let _ = begun.send(true);
            }
            return;
        }
        // At most one answer is buffered until the inbox exists.
        if held.feeds.is_empty() {
            held.early.push_back(delivery);
            return receiver.set_full(now, &role, true);
        }
        held.feeds
            .retain_mut(|feed| deliver(feed, delivery.clone()));
        if !held.is_needed() {
            self.end(receiver, &role);
        } else {
            receiver.set_full(now, &role, held.is_full());
            self.watch(now, role);
        }
    }

    /// Pauses or resumes a role's channel, depending on whether its inbox is full.
    pub(super) fn update_backpressure(
        &mut self,
        now: Time,
        receiver: &mut Receiver,
        role: &RoleName,
    ) {
        let feeds = self
            .held
            .get_mut(role)
            .into_iter()
            .flat_map(|held| &mut held.feeds);
        feeds.for_each(Feed::report_skipped);
        let is_full = self.held.get(role).is_some_and(HeldRole::is_full);
        receiver.set_full(now, role, is_full);
    }

    fn prune(&mut self, receiver: &mut Receiver) {
        if self.held.len() <= self.prune_above.max(PRUNE_ABOVE_MIN) {
            return;
        }
        self.held.retain(|role, held| {
            let is_there = held.is_needed();
            if !is_there {
                receiver.end(role);
            }
            is_there
        });
        self.prune_above = 2 * self.held.len();
    }
}

/// Puts a delivery into an inbox; returns false if the inbox is gone.
fn deliver(feed: &mut Feed, delivery: Delivery) -> bool {
    match delivery {
        Delivery::Messages(ordered, _) if feed.excludes(&ordered) => feed.is_open(),
        Delivery::Messages(ordered, known) if feed.is_skipping() => {
            let end = ordered.first + ordered.batch.messages().count() as u64;
            feed.skip(ordered.channel, ordered.first + u64::from(known)..end);
            feed.is_open()
        }
        Delivery::Missed(role, positions) if feed.is_skipping() => {
            feed.skip(role, positions);
            feed.is_open()
        }
        Delivery::Messages(ordered, known) => {
            let window = Arc::clone(&feed.waiting_bytes);
            let bytes = ordered.batch.len_bytes();
            if feed.buffer_bytes.is_none() {
                window.fit_memory();
            }
            // The bytes are counted first, because the program may take and subtract them at once.
            window.charge.add(bytes);
            feed.sink.deliver(ordered, known, window)
        }
        Delivery::Missed(role, positions) => feed.sink.report_missed(role, positions),
        Delivery::Match(_, delivery) => deliver(feed, *delivery),
        Delivery::Begins(..) => feed.sink.is_open(),
    }
}
