//! The wall between the core (node, driver and messaging) and the layers above it (electors, jobs and kept messages).
//!
//! A layer sends and receives with the public API. For everything else it has [`Core`].
//! The core knows no layer: it keeps their state without looking inside, and calls the electors through the traits in this file.

use std::any::Any;
use std::borrow::Cow;
use std::collections::BTreeSet;
use std::ops::Range;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::pin::{Pin, pin};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use rolecast_membership::{
    CONSUMER_PREFIX, Epoch, May, NodeId, Revocation, RoleName, RoleNameError, Time,
};
use rolecast_protocol::{Filter, InboxId, Limits};
use rolecast_quorum::Ordered;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::Node;
use super::driver::command::Command;
pub(crate) use super::revocation_files::RevocationFiles;
use super::shared::Shared;
pub(crate) use super::shared::{ServiceGuard, ShutdownGuard};
#[cfg(feature = "simulation")]
pub(crate) use super::simulation::Disk;
pub(crate) use super::state_dir::{StateDir, beside_the_runtime, check_directory, read};
use crate::error::{ClosedReason, Forbidden, NotSent, RegisterError};
use crate::messaging::channel::Channel;
pub(crate) use crate::messaging::headers::{Draft, header_getter, header_setters};
use crate::messaging::inbox::Inbox;
use crate::messaging::inbox::arrival::{Arrival, InboxQueue};
use crate::messaging::inbox::reader::{Reader, Watcher};
use crate::messaging::on_demand::{ensure_holder, request_start};
use crate::runtime::clock::Clock;
use crate::runtime::line::Line;
use crate::runtime::memory::Memory;
use crate::runtime::watch;

/// A layer's handle on its node. Unlike a [`Node`], it does not keep the node running.
#[derive(Clone)]
pub(crate) struct Core(Arc<Shared>);

/// The state of the layers, which `start.rs` creates.
pub(crate) struct Layers {
    pub(crate) consensus: Box<dyn Consensus>,
    pub(crate) jobs: Box<dyn Any + Send + Sync>,
    pub(crate) kept: Box<dyn Any + Send + Sync>,
}

// A layer's state is well-formed whenever its lock is free, also after a panic.
impl UnwindSafe for Layers {}
impl RefUnwindSafe for Layers {}

pub(crate) type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// What the core needs of the electors.
pub(crate) trait Consensus: Any + Send + Sync {
    /// Registers a role together with its totally ordered messages.
    fn register<'a>(
        &self,
        core: &'a Core,
        role: RoleName,
        replay: u32,
        filter: Filter,
        access: Access,
    ) -> BoxFuture<'a, Result<Inbox, RegisterError>>;

    /// Waits until the owner of a unique role is among its holders. Returns false if no owner is expected, or at the deadline.
    fn await_owner<'a>(
        &self,
        core: &'a Core,
        role: &'a RoleName,
        deadline: Instant,
    ) -> BoxFuture<'a, bool>;

    /// Waits until the inboxes of a role or a pattern have the totally ordered messages that were committed before this call. Returns false if the node closes first.
    fn catch_up(&self, role: RoleName) -> BoxFuture<'static, bool>;

    /// The unique roles that the program has claimed, for the daemon to which the node is attached.
    fn claimed_roles(&self) -> tokio::sync::watch::Receiver<Vec<RoleName>>;

    /// The holders of a role have changed. The driver calls this, so it must not block.
    fn on_holders(&self, role: &RoleName, occupancy: &dyn Fn() -> Occupancy);

    /// A peer has fallen silent; `holds` says whether it holds a role. The driver calls this, so it must not block.
    fn on_silence(&self, holds: &dyn Fn(&RoleName) -> bool);

    /// Whether an elector takes this shutdown over, and calls [`Core::shut_down`] when it is done.
    fn defers_shutdown(&self, reason: ClosedReason, patience: Duration) -> bool;

    /// The node accepts no more work.
    fn on_closing(&self);
}

/// Whether an inbox has its role to itself, or is that of a subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    Exclusive,
    /// An inbox that has its role to itself, and that senders of requests pass by.
    Watching,
    Shared,
    /// A subscription that leaves the calls to others.
    WithoutCalls,
    /// A subscription that skips what exceeds its buffer.
    Skipping {
        buffer_bytes: usize,
    },
    /// A subscription that leaves the calls to others, and never counts as acknowledging. With a buffer, it skips what exceeds that.
    Unacknowledging {
        buffer_bytes: Option<usize>,
    },
    /// An observer's subscription, which skips what exceeds its buffer.
    Observing {
        buffer_bytes: usize,
    },
}

impl Access {
    pub(crate) fn is_exclusive(self) -> bool {
        matches!(self, Access::Exclusive | Access::Watching)
    }

    pub(crate) fn buffer_bytes(self) -> Option<usize> {
        match self {
            Access::Exclusive | Access::Watching | Access::Shared | Access::WithoutCalls => None,
            Access::Skipping { buffer_bytes } | Access::Observing { buffer_bytes } => {
                Some(buffer_bytes)
            }
            Access::Unacknowledging { buffer_bytes } => buffer_bytes,
        }
    }
}

/// Whether a role has a holder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Occupancy {
    Held,
    /// Its last holder gave it up, or left.
    Vacant,
    /// Its last holder was declared failed.
    Failed,
}

/// The ownership of a unique role, with which the role's inbox ends.
pub(crate) trait InboxLease: Send + Sync + RefUnwindSafe {
    fn is_over(&self) -> bool;

    /// The program has given the inbox up.
    fn release(self: Arc<Self>);
}

/// Flow control for the totally ordered messages of one inbox.
pub(crate) trait OrderedWindow: Send + Sync + RefUnwindSafe {
    /// The program has taken a batch of so many bytes.
    fn on_taken(&self, bytes: usize);
}

/// Puts totally ordered messages into an inbox, as long as that exists.
pub(crate) struct OrderedSink {
    queue: Weak<InboxQueue>,
    reader: Arc<Reader>,
    is_pattern: bool,
}

impl Node {
    pub(crate) fn core(&self) -> Core {
        Core::new(self.shared())
    }

    pub(crate) fn memory(&self) -> &Memory {
        &self.shared().memory
    }
}

impl Channel {
    pub(crate) fn core(&self) -> Core {
        Core::new(&self.shared)
    }

    /// The holders that take requests, without pattern subscribers.
    pub(crate) async fn callable(&self) -> Vec<NodeId> {
        match (self.holders().await, self.outbox()) {
            (Ok(_), Ok(outbox)) => outbox.role.callable_nodes(),
            _ => Vec::new(),
        }
    }

    /// Where this node's ordered messages to the role wait for each other.
    pub(crate) fn ordered_line(&self) -> Result<&Line, RoleNameError> {
        let outbox = self.outbox()?;
        Ok(&outbox.role.ordered_line)
    }

    /// Awaits a send in total order; `None` if none of these sends to the role has succeeded for this long.
    pub(crate) async fn unless_order_stalls<T, E>(
        &self,
        timeout: Duration,
        send: impl Future<Output = Result<T, E>>,
    ) -> Option<Result<T, E>> {
        let ordered_at_us = &self.outbox().ok()?.role.ordered_at_us;
        let clock = &self.shared.clock;
        let mut send = pin!(send);
        let mut since = clock.now();
        loop {
            let deadline = clock.instant(since + timeout);
            if let Some(sent) = self.shared.timeout_at(deadline, &mut send).await {
                if sent.is_ok() {
                    ordered_at_us.store(clock.now().as_micros(), Ordering::Relaxed);
                }
                return Some(sent);
            }
            let ordered_at = Time::from_micros(ordered_at_us.load(Ordering::Relaxed));
            if ordered_at <= since {
                return None;
            }
            since = ordered_at;
        }
    }

    /// The channel's role, or why its name is invalid.
    pub(crate) fn checked_role(&self) -> Result<RoleName, RoleNameError> {
        let outbox = self.outbox()?;
        Ok(outbox.role.name.clone())
    }
}

/// The node, its time and its tasks.
/// Ends a task of [`Core::spawn_owned`] when it is dropped. A `JoinSet` would start that task outside a simulated node's process.
pub(crate) struct OwnedTask(oneshot::Sender<()>);

impl OwnedTask {
    pub(crate) fn has_ended(&self) -> bool {
        self.0.is_closed()
    }
}

impl Core {
    pub(crate) fn new(shared: &Arc<Shared>) -> Self {
        Core(Arc::clone(shared))
    }

    /// The state of a layer.
    pub(crate) fn state<T: Any>(&self) -> &T {
        let Layers {
            consensus,
            jobs,
            kept,
        } = &self.0.layers;
        let states: [&dyn Any; 3] = [&**consensus, &**jobs, &**kept];
        let state = states.into_iter().find_map(<dyn Any>::downcast_ref);
        state.expect("every layer gets its state when the node starts")
    }

    pub(crate) fn id(&self) -> NodeId {
        self.0.id
    }

    pub(crate) fn epoch(&self) -> Epoch {
        self.0.epoch()
    }

    /// The revoked credentials.
    pub(crate) async fn revocations(&self) -> Result<Vec<Revocation>, ClosedReason> {
        let (done, answer) = oneshot::channel();
        // A closed node drops the command, and with it the sender.
        let _ = self.0.submit(Command::Revocations { done });
        answer.await.map_err(|_| self.closed_reason())
    }

    pub(crate) fn limits(&self) -> &Limits {
        &self.0.limits
    }

    pub(crate) fn memory(&self) -> &Memory {
        &self.0.memory
    }

    pub(crate) fn clock(&self) -> &Clock {
        &self.0.clock
    }

    /// A number that this node has never given out, in any of its incarnations.
    pub(crate) fn unique_number(&self) -> u64 {
        self.0.number_call().0
    }

    /// Whether the node has seeds, and has not met another node yet.
    pub(crate) fn is_joining(&self) -> bool {
        self.0.join_state.is_joining()
    }

    /// Waits while a join is making progress.
    pub(crate) async fn wait_for_join(&self) {
        self.0.wait_for_join(None).await;
    }

    pub(crate) fn has_other_seeds(&self) -> bool {
        self.0.join_state.has_other_seeds()
    }

    /// Whether this node has never reached its seeds.
    pub(crate) fn is_outside(&self) -> bool {
        self.0.join_state.is_outside()
    }

    pub(crate) fn watch_has_peers(&self) -> watch::Receiver<bool> {
        self.0.join_state.watch_has_peers()
    }

    /// The peers that have stopped acknowledging what this node sends them.
    pub(crate) fn watch_silent_peers(&self) -> watch::Receiver<BTreeSet<NodeId>> {
        self.0.silent_peers.subscribe()
    }

    /// Sends a peer an empty frame, so that it is among the [silent peers](Self::watch_silent_peers) soon if it does not answer.
    pub(crate) fn probe(&self, peer: NodeId) {
        // A closed node has no peers.
        let _ = self.0.submit(Command::Probe(peer));
    }

    /// Tells the linked peers of this node's subscriptions, before anything that is sent later leaves.
    pub(crate) fn flush_subscriptions(&self) {
        // A closed node has no subscriptions.
        let _ = self.0.submit(Command::FlushSubscriptions);
    }

    /// Spawns a task, which has to end when the node closes.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.0.spawn(task);
    }

    /// Spawns a task that outlives its caller's tracing span, and ends when the returned handle is dropped.
    pub(crate) fn spawn_owned(&self, task: impl Future + Send + 'static) -> OwnedTask {
        let (handle, dropped) = oneshot::channel();
        self.spawn_without_span(async move {
            tokio::select! {
                biased;
                _ = dropped => {}
                _ = task => {}
            }
        });
        OwnedTask(handle)
    }

    /// Spawns a task that outlives its caller's tracing span.
    pub(crate) fn spawn_without_span(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.0.spawn_without_span(task);
    }

    /// Bounds a wait, also outside of a runtime; `None` on timeout.
    pub(crate) fn timeout_at<T>(
        &self,
        deadline: Instant,
        wait: impl Future<Output = T>,
    ) -> impl Future<Output = Option<T>> {
        self.0.timeout_at(deadline, wait)
    }

    pub(crate) fn pause(&self, time: Duration) -> impl Future<Output = ()> {
        self.0.pause(time)
    }
}

/// Roles.
impl Core {
    pub(crate) fn channel(&self, role: Result<RoleName, RoleNameError>) -> Channel {
        Channel::new(Arc::clone(&self.0), role)
    }

    /// Takes a role up, without totally ordered messages.
    pub(crate) async fn hold(&self, role: RoleName, replay: u32) -> Result<Inbox, RegisterError> {
        self.hold_matching(role, replay, Filter::new(), Access::Exclusive)
            .await
    }

    /// Holds a role as [`hold`](Self::hold) does, with a filter or for a subscription.
    pub(crate) async fn hold_matching(
        &self,
        role: RoleName,
        replay: u32,
        filter: Filter,
        access: Access,
    ) -> Result<Inbox, RegisterError> {
        let (done, registered) = oneshot::channel();
        self.0.submit(Command::Register {
            role,
            replay,
            filter,
            access,
            done,
        })?;
        registered
            .await
            .unwrap_or_else(|_| Err(self.closed_reason().into()))
    }

    /// Gives up the role of an inbox that the program may still have.
    pub(crate) fn unregister(&self, inbox: InboxId) {
        // A closed node holds nothing.
        let _ = self.0.submit(Command::Unregister {
            inbox,
            last_taken: None,
            done: None,
        });
    }

    pub(crate) fn ended_inbox(&self, role: &RoleName) -> Inbox {
        Inbox::ended(&self.0, role)
    }

    /// Refuses a payload that does not travel in one piece.
    pub(crate) fn check_payload(&self, bytes: usize) -> Result<(), NotSent> {
        self.0.check_payload(bytes)
    }
}

/// Shutdown.
impl Core {
    pub(crate) fn watch_stopping(&self) -> watch::Receiver<bool> {
        self.0.watch_stopping()
    }

    pub(crate) fn watch_closed(&self) -> watch::Receiver<bool> {
        self.0.watch_closed()
    }

    pub(crate) fn closed_reason(&self) -> ClosedReason {
        self.0.closed_reason()
    }

    /// Counts a job that the node runs in the background. A shutdown before its end is not clean.
    pub(crate) fn note_job_begun(&self) {
        self.0.note_job_begun();
    }

    pub(crate) fn note_job_ended(&self) {
        self.0.note_job_ended();
    }

    /// Delays the node's shutdown until the guard is dropped or the shutdown times out.
    pub(crate) fn delay_shutdown(&self) -> ShutdownGuard {
        self.0.delay_shutdown()
    }

    /// Becomes true when the program of a stopping node has answered the requests that it had taken.
    pub(crate) fn watch_answered(&self) -> watch::Receiver<bool> {
        self.0.watch_answered()
    }

    /// Becomes true when the program of a stopping node has finished all its work, or has run out of time.
    pub(crate) fn watch_finished(&self) -> watch::Receiver<bool> {
        self.0.watch_finished()
    }

    /// Makes a shutdown wait for a task that stops once the program has [finished](Self::watch_finished).
    pub(crate) fn begin_service(&self) -> ServiceGuard {
        self.0.begin_service()
    }

    /// Resumes a shutdown that was [deferred](Consensus::defers_shutdown).
    pub(crate) fn shut_down(&self, reason: ClosedReason, patience: Duration) {
        // A closed node need not be told.
        let _ = self.0.submit(Command::Shutdown { reason, patience });
    }
}

/// What a daemon adds: restrictions, starts on demand, and stops of idle programs.
impl Core {
    pub(crate) fn check_sending(&self, role: &RoleName) -> Result<(), NotSent> {
        self.0.restrictions.check_sending(role)
    }

    pub(crate) fn check_holding(&self, role: &RoleName) -> Result<(), Forbidden> {
        self.0.restrictions.check_holding(role)
    }

    pub(crate) fn log_refusal(&self, peer: NodeId, right: crate::Right, role: &str) {
        self.0.restrictions.log_refusal(peer, right, role);
    }

    pub(crate) fn is_unrestricted(&self) -> bool {
        self.0.restrictions.is_unrestricted()
    }

    /// What a peer may do.
    pub(crate) fn rights_of(&self, node: NodeId) -> May {
        self.0.restrictions.of(node)
    }

    /// Whether a daemon starts a program for this role or queue on demand.
    pub(crate) fn is_startable(&self, name: &RoleName) -> bool {
        self.0.startable.has(&configured_name(name))
    }

    /// Asks that daemon to start the program.
    pub(crate) async fn request_start(&self, name: &RoleName, deadline: Instant) {
        request_start(&self.0, &configured_name(name), deadline).await;
    }

    /// Requests that program's start if the role has no holder, and waits for it.
    pub(crate) async fn ensure_holder(&self, role: RoleName) {
        ensure_holder(&self.0, role).await;
    }

    /// Counts the program as busy until the guard is dropped, for work that is not an open request.
    pub(crate) fn mark_busy(&self) -> Busy {
        self.0.other_work.jobs.fetch_add(1, Ordering::Relaxed);
        self.0.other_work.note_change();
        Busy(self.clone())
    }
}

/// The name under which a daemon's program lists a role or a queue: for a consumer's queue, its role.
fn configured_name(name: &RoleName) -> Cow<'_, RoleName> {
    let consumer = name.as_str().strip_prefix(CONSUMER_PREFIX);
    let role = consumer.and_then(|rest| RoleName::new(rest.split_once(':')?.1).ok());
    role.map_or(Cow::Borrowed(name), Cow::Owned)
}

/// See [`Core::mark_busy`].
pub(crate) struct Busy(Core);

impl Drop for Busy {
    fn drop(&mut self) {
        let Core(shared) = &self.0;
        shared.other_work.jobs.fetch_sub(1, Ordering::Relaxed);
    }
}

impl OrderedSink {
    pub(crate) fn of(inbox: &Inbox) -> Self {
        OrderedSink {
            queue: Arc::downgrade(inbox.queue()),
            reader: Arc::clone(inbox.reader()),
            is_pattern: inbox.role().is_pattern(),
        }
    }

    pub(crate) fn is_open(&self) -> bool {
        self.queue.upgrade().is_some_and(|queue| !queue.is_closed())
    }

    /// Whether the program has read anything since the last call, or is reading a large payload.
    pub(crate) fn take_has_read(&self) -> bool {
        self.reader.take_has_read(Watcher::TotalOrder) || self.reader.awaits_payload()
    }

    /// Delivers a batch, without its first `known` messages; returns false if the inbox is gone.
    pub(crate) fn deliver(
        &self,
        ordered: Ordered,
        known: u32,
        window: Arc<dyn OrderedWindow>,
    ) -> bool {
        let role = ordered.channel.clone();
        let ordered = Box::new(ordered);
        self.push(
            role,
            Arrival::Ordered {
                ordered,
                known,
                window,
            },
        )
    }

    /// Reports positions that will never come; returns false if the inbox is gone.
    pub(crate) fn report_missed(&self, role: RoleName, positions: Range<u64>) -> bool {
        self.push(role, Arrival::Missed(positions))
    }

    fn push(&self, role: RoleName, arrival: Arrival) -> bool {
        let arrival = if self.is_pattern {
            Arrival::Match(role, Box::new(arrival))
        } else {
            arrival
        };
        let queue = self.queue.upgrade();
        queue.is_some_and(|queue| queue.push(arrival).is_ok())
    }
}
