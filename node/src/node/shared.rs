//! What the driver and the handles share.
//!
//! Handles never touch the engine: they queue commands, non-empty outboxes and consumed tickets here and wake the driver, which takes the whole queue at once.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use rolecast_membership::{Epoch, NodeId, Record, RoleName, Time};
use rolecast_protocol::{
    CallId, FlowId, Limits, Mode, Origin, SEND_NOTED_FOR, Seq, SlowMembers, Ticket,
};
use rolecast_transport::Tasks;
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, sleep_until};
use tracing::{Instrument as _, Span};

use super::driver::command::Command;
use super::driver::work::OtherWork;
use super::layer::Layers;
use crate::error::{ClosedReason, NotSent};
use crate::messaging::calls::cancelled::CancelledRequests;
use crate::messaging::inbox::reader::current_task;
use crate::messaging::large::upload::Upload;
use crate::messaging::multicast::Outbox;
use crate::messaging::multicast::opening::Openings;
use crate::messaging::on_demand::Startable;
use crate::messaging::role::Role;
use crate::node::joining::JoinState;
use crate::node::restrictions::Restrictions;
use crate::node::trust::OwnTrust;
use crate::runtime::clock::{Clock, deadline_in};
use crate::runtime::line::Line;
use crate::runtime::memory::Memory;
use crate::runtime::watch;

pub(crate) struct Shared {
    pub(crate) id: NodeId,
    epoch: AtomicU64,
    pub(crate) limits: Limits,
    pub(crate) memory: Memory,
    pub(crate) clock: Clock,
    queue: Mutex<WorkQueue>,
    registry: Mutex<Registry>,
    calls: CallBudget,
    executor: Executor,
    lifecycle: Lifecycle,
    pub(crate) join_state: JoinState,
    pub(crate) restrictions: Restrictions,
    pub(crate) trust: OwnTrust,
    pub(crate) startable: Startable,
    pub(crate) openings: Openings,
    pub(crate) other_work: OtherWork,
    pub(crate) cancelled_requests: Arc<CancelledRequests>,
    /// Whether the log has a warning that the program dropped a large payload unread.
    pub(crate) warned_of_unread_payload: AtomicBool,
    /// The peers that have stopped acknowledging what this node sends them.
    pub(crate) silent_peers: watch::Sender<BTreeSet<NodeId>>,
    /// The calls that wait for room.
    pub(crate) call_line: Line,
    pub(crate) layers: Layers,
}

/// The numbers of this node's calls, and the bounds on them.
struct CallBudget {
    /// The next number for a call to one holder. It starts above every number that an earlier process with this key may have used.
    next_number: AtomicU64,
    outstanding: AtomicUsize,
    /// One permit for each byte of calls that may wait for the driver.
    queue_bytes: Semaphore,
    /// Until this time in microseconds, the driver would take any short reply at once.
    takes_replies_until: AtomicU64,
}

/// How far a shutdown has come, and what it waits for.
#[derive(Default)]
struct Lifecycle {
    /// Whether the node refuses requests that the program has not taken.
    stopping: watch::Sender<bool>,
    /// A copy of `stopping` that inboxes read for every request, without a lock.
    is_stopping: AtomicBool,
    /// Whether a shutdown with the default timeout was asked for, and whether one with a fixed timeout was.
    has_default_timeout: AtomicBool,
    has_fixed_timeout: AtomicBool,
    /// Whether the program of a stopping node has answered the requests that it had taken.
    answered: watch::Sender<bool>,
    /// Whether the program of a stopping node has finished its work, or has run out of time.
    finished: watch::Sender<bool>,
    /// How many [`ServiceGuard`]s there are.
    services: AtomicUsize,
    /// The [task](current_task) that has asked for the shutdown.
    stopping_task: AtomicU64,
    /// How many requests the program has taken and not answered.
    unanswered: AtomicUsize,
    /// How many tasks have to finish their work before the node closes.
    shutdown_guards: AtomicUsize,
    /// Why the node accepts no more work.
    closing: OnceLock<ClosedReason>,
    closed: watch::Sender<bool>,
}

/// Where the node's tasks and timers run.
#[derive(Default)]
struct Executor {
    tasks: OnceLock<Spawner>,
    /// Set only if the node has a runtime of its own.
    own_runtime: OnceLock<Handle>,
}

/// Where tasks are started.
struct Spawner(Tasks);

// Spawning a task leaves no state half changed.
impl UnwindSafe for Spawner {}
impl RefUnwindSafe for Spawner {}

/// Work that waits for the driver.
#[derive(Default)]
pub(crate) struct Work {
    pub(crate) commands: VecDeque<Command>,
    pub(crate) outboxes: Vec<Arc<Outbox>>,
    /// Large payloads with buffered chunks.
    pub(crate) uploads: Vec<Arc<Upload>>,
    pub(crate) tickets: Vec<Ticket>,
    /// Multicasts that the program has skipped for one of its readers.
    pub(crate) skips: Vec<(Origin, FlowId, Seq)>,
}

/// The queue from the handles to the driver.
#[derive(Default)]
struct WorkQueue {
    work: Work,
    /// The driver's waker, while the driver sleeps.
    driver: Option<Waker>,
    closed: bool,
}

/// One [`Role`] per role in use, one [`Outbox`] per role, mode and policy.
#[derive(Default)]
struct Registry {
    roles: BTreeMap<RoleName, Weak<Role>>,
    /// The keys of `roles` that are patterns.
    patterns: BTreeSet<RoleName>,
    outboxes: BTreeMap<(RoleName, Mode, SlowMembers), Arc<Outbox>>,
    /// Why the outboxes accept no more messages, if the node is closing.
    closing: Option<ClosedReason>,
    /// Above this many entries, unused ones are removed.
    prune_above: usize,
}

impl Shared {
    pub(crate) fn new(
        record: &Record,
        limits: Limits,
        memory: Memory,
        clock: Clock,
        join_state: JoinState,
        layers: Layers,
        trust: OwnTrust,
    ) -> Arc<Self> {
        let identity = record.identity;
        Arc::new(Shared {
            id: identity.id,
            epoch: AtomicU64::new(identity.epoch.0),
            limits,
            memory,
            clock,
            queue: Mutex::default(),
            registry: Mutex::default(),
            calls: CallBudget {
                next_number: AtomicU64::new(identity.epoch.0.max(1) << NUMBERS_PER_EPOCH_BITS),
                outstanding: AtomicUsize::new(0),
                queue_bytes: Semaphore::new(CALL_QUEUE_BYTES),
                takes_replies_until: AtomicU64::new(0),
            },
            executor: Executor::default(),
            lifecycle: Lifecycle::default(),
            join_state,
            restrictions: Restrictions::new(record.may().clone()),
            trust,
            startable: Startable::default(),
            openings: Openings::default(),
            other_work: OtherWork::default(),
            cancelled_requests: Arc::default(),
            warned_of_unread_payload: AtomicBool::new(false),
            silent_peers: watch::Sender::default(),
            call_line: Line::default(),
            layers,
        })
    }

    /// Records that the node has a runtime of its own.
    pub(crate) fn set_own_runtime(&self, runtime: Handle) {
        // A node starts only once.
        let _ = self.executor.own_runtime.set(runtime);
    }

    /// Sets where the node's tasks run.
    pub(crate) fn set_tasks(&self, tasks: Tasks) {
        // This is the only place that sets it.
        let _ = self.executor.tasks.set(Spawner(tasks));
    }

    /// Spawns a task of the node. The task has to end when the node closes.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        if let Some(Spawner(tasks)) = self.executor.tasks.get() {
            // Most jobs that wait have no span, and there may be a million.
            match Span::current() {
                span if span.is_none() => tasks.spawn(task),
                // With its type erased, the task is not compiled a second time.
                span => {
                    let task: Pin<Box<dyn Future<Output = ()> + Send>> = Box::pin(task);
                    tasks.spawn(task.instrument(span));
                }
            }
        }
    }

    /// Spawns a task outside the caller's tracing span. A task that serves later callers too must not keep that span open.
    pub(crate) fn spawn_without_span(&self, task: impl Future<Output = ()> + Send + 'static) {
        if let Some(Spawner(tasks)) = self.executor.tasks.get() {
            tasks.spawn(task);
        }
    }

    /// Bounds a wait; `None` on timeout.
    ///
    /// The timer runs in the caller's runtime or, if there is none, in the node's own.
    pub(crate) async fn timeout_at<T>(
        &self,
        deadline: Instant,
        wait: impl Future<Output = T>,
    ) -> Option<T> {
        let own = self.executor.own_runtime.get();
        let Some(own) = own.filter(|_| Handle::try_current().is_err()) else {
            return tokio::time::timeout_at(deadline, wait).await.ok();
        };
        let over = {
            let _context = own.enter();
            sleep_until(deadline)
        };
        let mut closed = self.watch_closed();
        tokio::select! {
            biased;
            waited = wait => Some(waited),
            // The node's runtime ends with the node, and its timers must not be polled afterwards.
            _ = closed.wait_for(|closed| *closed) => None,
            () = over => None,
        }
    }

    /// Sleeps, with the same timer as [`Shared::timeout_at`].
    pub(crate) async fn pause(&self, time: Duration) {
        self.timeout_at(deadline_in(time), std::future::pending::<()>())
            .await;
    }

    /// The epoch of the node's current incarnation.
    pub(crate) fn epoch(&self) -> Epoch {
        Epoch(self.epoch.load(Ordering::Acquire))
    }

    /// Records the epoch of the node's next incarnation.
    pub(crate) fn set_epoch(&self, epoch: Epoch) {
        self.epoch.store(epoch.0, Ordering::Release);
    }

    /// Hands a command to the driver.
    #[inline]
    pub(crate) fn submit(&self, command: Command) -> Result<(), ClosedReason> {
        let mut queue = self.queue();
        if queue.closed {
            drop(queue);
            return Err(self.closed_reason());
        }
        queue.work.commands.push_back(command);
        wake(queue);
        Ok(())
    }

    /// Tells the driver that an outbox is no longer empty.
    pub(crate) fn schedule(&self, outbox: Arc<Outbox>) {
        let mut queue = self.queue();
        if !queue.closed {
            queue.work.outboxes.push(outbox);
            wake(queue);
        }
    }

    /// Tells the driver that an upload has buffered chunks.
    pub(crate) fn schedule_upload(&self, upload: Arc<Upload>) {
        let mut queue = self.queue();
        if !queue.closed {
            queue.work.uploads.push(upload);
            wake(queue);
        }
    }

    /// Returns a ticket to the engine.
    pub(crate) fn consume(&self, ticket: Ticket) {
        let mut queue = self.queue();
        if !queue.closed {
            queue.work.tickets.push(ticket);
            wake(queue);
        }
    }

    /// Tells the driver that a multicast was skipped.
    pub(crate) fn skip(&self, origin: Origin, flow: FlowId, seq: Seq) {
        let mut queue = self.queue();
        if !queue.closed {
            queue.work.skips.push((origin, flow, seq));
            wake(queue);
        }
    }

    /// Tells the driver of a message to a role or pattern that absent members may have missed.
    pub(crate) fn note_unheard(&self, role: &Role) {
        let now = self.clock.now();
        if now.as_micros() >= role.noted_until_us.load(Ordering::Relaxed) {
            let until = (now + SEND_NOTED_FOR).as_micros();
            role.noted_until_us.store(until, Ordering::Relaxed);
            // A closed node tells nobody.
            let _ = self.submit(Command::Unheard {
                role: role.name.clone(),
            });
        }
    }

    pub(crate) fn has_work(&self) -> bool {
        !self.queue().work.is_empty()
    }

    /// Swaps everything that waits into `into`, which must be empty.
    pub(crate) fn poll_work(&self, cx: &mut Context<'_>, into: &mut Work) -> Poll<()> {
        rolecast_membership::invariant!(
            into.is_empty(),
            "items left from the previous call would be reordered"
        );
        let mut queue = self.queue();
        if !queue.work.is_empty() {
            std::mem::swap(&mut queue.work, into);
            return Poll::Ready(());
        }
        match &mut queue.driver {
            Some(driver) => driver.clone_from(cx.waker()),
            none => *none = Some(cx.waker().clone()),
        }
        Poll::Pending
    }

    /// Appends everything that waits to `into`.
    pub(crate) fn take_more_work(&self, into: &mut Work) {
        let work = &mut self.queue().work;
        into.commands.append(&mut work.commands);
        into.outboxes.append(&mut work.outboxes);
        into.uploads.append(&mut work.uploads);
        into.tickets.append(&mut work.tickets);
        into.skips.append(&mut work.skips);
    }

    /// Closes all outboxes to further messages. Returns them, in a fixed order.
    pub(crate) fn refuse_multicasts(&self, reason: ClosedReason) -> Vec<Arc<Outbox>> {
        let mut registry = self.registry();
        registry.closing.get_or_insert(reason);
        let outboxes: Vec<_> = registry.outboxes.values().cloned().collect();
        drop(registry);
        for outbox in &outboxes {
            outbox.refuse(NotSent::Closed(reason));
        }
        outboxes
    }

    /// Accepts no more work, and drops the queued work, which fails its operations.
    pub(crate) fn refuse_all(&self, reason: ClosedReason) {
        // The reason is set first, so that a caller that finds the queue closed finds the reason too.
        let _ = self.lifecycle.closing.set(reason);
        let mut queue = self.queue();
        queue.closed = true;
        let dropped = std::mem::take(&mut queue.work);
        drop(queue);
        for command in dropped.commands {
            command.fail(reason);
        }
        self.calls.queue_bytes.close();
        self.layers.consensus.on_closing();
        for outbox in self.refuse_multicasts(reason) {
            outbox.close();
        }
        self.registry().outboxes.clear();
    }

    /// Marks the node as closed, after [`Shared::refuse_all`].
    pub(crate) fn close(&self) {
        self.lifecycle.closed.send_replace(true);
    }

    /// Why the node is closed, or is about to be.
    pub(crate) fn closed_reason(&self) -> ClosedReason {
        let reason = self.lifecycle.closing.get().copied();
        let stopping = self.is_stopping().then_some(ClosedReason::Shutdown);
        reason.or(stopping).unwrap_or(ClosedReason::Transport)
    }

    pub(crate) fn watch_closed(&self) -> watch::Receiver<bool> {
        self.lifecycle.closed.subscribe()
    }

    /// Asks the driver to shut down, on behalf of the task that is running.
    pub(crate) fn request_shutdown(&self, reason: ClosedReason, patience: Duration) {
        (self.lifecycle.stopping_task).store(current_task(), Ordering::Relaxed);
        // A closed node has nothing left to do.
        let _ = self.submit(Command::Shutdown { reason, patience });
    }

    /// Records the kind of a shutdown's timeout, before that shutdown is requested.
    pub(crate) fn note_shutdown_timeout(&self, is_default: bool) {
        let flag = if is_default {
            &self.lifecycle.has_default_timeout
        } else {
            &self.lifecycle.has_fixed_timeout
        };
        flag.store(true, Ordering::Release);
    }

    /// Whether a shutdown may outlast its timeout while data is on its way.
    pub(crate) fn may_extend_shutdown(&self) -> bool {
        self.lifecycle.has_default_timeout.load(Ordering::Acquire)
            && !self.lifecycle.has_fixed_timeout.load(Ordering::Acquire)
    }

    pub(crate) fn stopping_task(&self) -> u64 {
        self.lifecycle.stopping_task.load(Ordering::Relaxed)
    }

    /// Begins to stop the node: no further calls are taken from other nodes.
    pub(crate) fn begin_stopping(&self) {
        self.lifecycle.is_stopping.store(true, Ordering::Release);
        self.lifecycle.stopping.send_replace(true);
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.lifecycle.is_stopping.load(Ordering::Acquire)
    }

    pub(crate) fn watch_stopping(&self) -> watch::Receiver<bool> {
        self.lifecycle.stopping.subscribe()
    }

    pub(crate) fn note_answered(&self) {
        self.lifecycle
            .answered
            .send_if_modified(|answered| !std::mem::replace(answered, true));
    }

    pub(crate) fn watch_answered(&self) -> watch::Receiver<bool> {
        self.lifecycle.answered.subscribe()
    }

    /// Tells the tasks that serve the program to stop.
    pub(crate) fn note_finished(&self) {
        self.lifecycle
            .finished
            .send_if_modified(|finished| !std::mem::replace(finished, true));
    }

    pub(crate) fn watch_finished(&self) -> watch::Receiver<bool> {
        self.lifecycle.finished.subscribe()
    }

    pub(crate) fn begin_service(self: &Arc<Self>) -> ServiceGuard {
        self.lifecycle.services.fetch_add(1, Ordering::AcqRel);
        ServiceGuard(Arc::clone(self))
    }

    pub(crate) fn have_services_ended(&self) -> bool {
        self.lifecycle.services.load(Ordering::Acquire) == 0
    }

    /// Delays the node's shutdown until the guard is dropped or the shutdown times out.
    pub(crate) fn delay_shutdown(self: &Arc<Self>) -> ShutdownGuard {
        self.lifecycle
            .shutdown_guards
            .fetch_add(1, Ordering::AcqRel);
        ShutdownGuard(Arc::clone(self))
    }

    /// Forgets a guard that was dropped.
    pub(crate) fn release_shutdown(&self) {
        self.lifecycle
            .shutdown_guards
            .fetch_sub(1, Ordering::AcqRel);
    }

    /// Whether no task delays the shutdown.
    pub(crate) fn is_shutdown_unblocked(&self) -> bool {
        self.lifecycle.shutdown_guards.load(Ordering::Acquire) == 0
    }

    /// Whether the program has requests that it has not answered.
    pub(crate) fn has_requests_to_answer(&self) -> bool {
        self.lifecycle.unanswered.load(Ordering::Acquire) > 0
    }

    /// A number for a call to one holder, which no other call of this node has or ever had.
    ///
    /// Epochs are at least the wall clock in milliseconds, so no process uses up the numbers between its epoch and the next.
    pub(crate) fn number_call(&self) -> CallId {
        CallId(self.calls.next_number.fetch_add(1, Ordering::Relaxed))
    }

    /// Counts a call as outstanding until the permit is dropped.
    pub(crate) fn begin_call(self: &Arc<Self>) -> Result<CallPermit, NotSent> {
        let max = self.limits.calls_max;
        let permit = CallPermit {
            shared: Arc::clone(self),
        };
        if self.calls.outstanding.fetch_add(1, Ordering::Relaxed) >= max {
            return Err(NotSent::TooManyCalls { max });
        }
        Ok(permit)
    }

    /// As [`reserve_call`](Self::reserve_call), without waiting and without using up the task's cooperative budget.
    pub(crate) fn try_reserve_call(&self, payload_bytes: usize) -> Option<SemaphorePermit<'_>> {
        let room = &self.calls.queue_bytes;
        room.try_acquire_many(call_cost(payload_bytes)).ok()
    }

    /// Reserves room in the driver's queue for a call with this payload; waiters are served in order.
    pub(crate) async fn reserve_call(
        &self,
        payload_bytes: usize,
    ) -> Result<SemaphorePermit<'_>, NotSent> {
        let cost = call_cost(payload_bytes);
        let room = self.calls.queue_bytes.acquire_many(cost).await;
        room.map_err(|_| NotSent::Closed(self.closed_reason()))
    }

    /// Releases the room of calls that the engine has taken.
    pub(crate) fn release_calls(&self, cost: usize) {
        self.calls.queue_bytes.add_permits(cost);
    }

    /// The driver says until when a reply need not wait for it.
    pub(crate) fn take_replies_until(&self, time: Time) {
        (self.calls.takes_replies_until).store(time.as_micros(), Ordering::Release);
    }

    /// Whether the driver has just said that every request is awaited, and that there is room for replies.
    pub(crate) fn takes_replies(&self) -> bool {
        self.clock.now().as_micros() < self.calls.takes_replies_until.load(Ordering::Acquire)
    }

    /// The longest payload of a multicast that travels in one piece.
    #[inline]
    pub(crate) fn whole_bytes_max(&self) -> usize {
        let limits = &self.limits;
        limits.large_bytes_min.min(limits.payload_bytes_max)
    }

    /// Checks the length of a payload that travels in one piece.
    pub(crate) fn check_payload(&self, bytes: usize) -> Result<(), NotSent> {
        let max = self.limits.payload_bytes_max;
        if bytes > max {
            Err(NotSent::TooLarge { bytes, max })
        } else {
            Ok(())
        }
    }

    /// The states in use for this role, its scoped roles and the patterns that match it; for a pattern, those of the roles that it matches.
    pub(crate) fn roles_in_use(&self, name: &RoleName) -> Vec<Arc<Role>> {
        let registry = self.registry();
        // A scoped role sorts directly after its base role.
        let first = Bound::Included(name.prefix().unwrap_or(name.as_str()));
        let within = registry.roles.range::<str, _>((first, Bound::Unbounded));
        let within = within.take_while(|(role, _)| match name.prefix() {
            Some(prefix) => role.as_str().starts_with(prefix),
            None => role.is_within(name),
        });
        let patterns = registry.patterns.iter().filter(|role| role.matches(name));
        let patterns = patterns.filter_map(|role| registry.roles.get(role));
        let states = within.map(|(_, role)| role).chain(patterns);
        states.filter_map(Weak::upgrade).collect()
    }

    /// The one outbox for this role, mode and policy.
    pub(crate) fn outbox(
        self: &Arc<Self>,
        name: RoleName,
        mode: Mode,
        policy: SlowMembers,
    ) -> Arc<Outbox> {
        let mut registry = self.registry();
        registry.prune();
        let role = registry.role(&name);
        let create = || Arc::new(Outbox::new(role, mode, policy, Arc::downgrade(self)));
        if let Some(reason) = registry.closing {
            let outbox = create();
            outbox.refuse(NotSent::Closed(reason));
            outbox.close();
            return outbox;
        }
        let outbox = registry.outboxes.entry((name, mode, policy));
        Arc::clone(outbox.or_insert_with(create))
    }

    // A panic while one of the locks is held leaves lists that are still well-formed.
    fn queue(&self) -> MutexGuard<'_, WorkQueue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn registry(&self) -> MutexGuard<'_, Registry> {
        self.registry.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Work {
    pub(crate) fn is_empty(&self) -> bool {
        self.commands.is_empty()
            && self.outboxes.is_empty()
            && self.uploads.is_empty()
            && self.tickets.is_empty()
            && self.skips.is_empty()
    }
}

/// The room that a call takes in the driver's queue.
fn call_cost(payload_bytes: usize) -> u32 {
    payload_bytes.clamp(1, CALL_QUEUE_BYTES) as u32
}

/// Wakes a sleeping driver, after releasing the lock so that the driver does not block on it.
fn wake(mut queue: MutexGuard<'_, WorkQueue>) {
    let driver = queue.driver.take();
    drop(queue);
    if let Some(driver) = driver {
        driver.wake();
    }
}

impl Registry {
    fn role(&mut self, name: &RoleName) -> Arc<Role> {
        if let Some(role) = self.roles.get(name).and_then(Weak::upgrade) {
            return role;
        }
        let role = Arc::new(Role::new(name.clone()));
        self.roles.insert(name.clone(), Arc::downgrade(&role));
        if name.is_pattern() {
            self.patterns.insert(name.clone());
        }
        role
    }

    /// Removes unused entries, at amortised constant cost.
    fn prune(&mut self) {
        if self.len() <= self.prune_above.max(PRUNE_ABOVE_MIN) {
            return;
        }
        // The driver has a reference to every outbox with a flow or with messages.
        self.outboxes
            .retain(|_, outbox| Arc::strong_count(outbox) > 1);
        self.roles.retain(|_, role| role.strong_count() > 0);
        let roles = &self.roles;
        self.patterns.retain(|pattern| roles.contains_key(pattern));
        self.prune_above = 2 * self.len();
    }

    /// The size of the larger map.
    fn len(&self) -> usize {
        self.roles.len().max(self.outboxes.len())
    }
}

/// The guard of a task that serves the program, and so stops after it. A shutdown lets the task make calls until this is dropped.
pub(crate) struct ServiceGuard(Arc<Shared>);

impl Drop for ServiceGuard {
    fn drop(&mut self) {
        self.0.lifecycle.services.fetch_sub(1, Ordering::AcqRel);
        // A closed node waits for nothing.
        let _ = self.0.submit(Command::Review);
    }
}

/// A guard with which a task delays the node's shutdown.
pub(crate) struct ShutdownGuard(Arc<Shared>);

impl Drop for ShutdownGuard {
    fn drop(&mut self) {
        // The driver counts it when it has handled what this task queued before, such as an acknowledgement.
        // A closed node waits for nothing.
        let _ = self.0.submit(Command::ReleaseShutdown);
    }
}

/// One request that the program has taken and not answered.
pub(crate) struct UnansweredGuard(Arc<Shared>);

impl UnansweredGuard {
    pub(crate) fn new(shared: &Arc<Shared>) -> Self {
        shared.lifecycle.unanswered.fetch_add(1, Ordering::AcqRel);
        UnansweredGuard(Arc::clone(shared))
    }
}

impl Drop for UnansweredGuard {
    fn drop(&mut self) {
        self.0.lifecycle.unanswered.fetch_sub(1, Ordering::AcqRel);
    }
}

/// One outstanding call.
pub(crate) struct CallPermit {
    shared: Arc<Shared>,
}

impl Drop for CallPermit {
    fn drop(&mut self) {
        self.shared
            .calls
            .outstanding
            .fetch_sub(1, Ordering::Relaxed);
    }
}

/// Each epoch has 2^20 call numbers.
const NUMBERS_PER_EPOCH_BITS: u32 = 20;
/// Up to this many names are never pruned.
const PRUNE_ABOVE_MIN: usize = 64;
/// Bytes of calls that may wait for the driver.
const CALL_QUEUE_BYTES: usize = 4 << 20;
