//! How far a shutdown has come, and the guards that it waits for.

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Condvar, OnceLock, PoisonError};
use std::time::Duration;

use super::Shared;
use crate::error::ClosedReason;
use crate::messaging::inbox::reader::current_task;
use crate::node::driver::command::Command;
use crate::runtime::mutex::Mutex;
use crate::runtime::watch;

/// A driver that runs looks at a dropped node's shutdown at least once a second.
const STEP_PATIENCE: Duration = Duration::from_secs(2);

/// How far a shutdown has come, and what it waits for.
#[derive(Default)]
pub(super) struct Lifecycle {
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
    /// How many jobs that the program has submitted in the background are unfinished.
    unfinished_jobs: AtomicUsize,
    /// Whether the shutdown has given up such jobs, or messages that had not reached their holders.
    has_unsent: AtomicBool,
    /// How often the driver has looked at the shutdown, for a thread that blocks until its end.
    steps: Mutex<u64>,
    stepped: Condvar,
}

impl Shared {
    /// Accepts no more work, and drops the queued work, which fails its operations.
    pub(crate) fn refuse_all(&self, reason: ClosedReason) {
        // The jobs are counted before the closing node ends them.
        if self.lifecycle.unfinished_jobs.load(Ordering::Acquire) > 0 {
            self.note_unsent();
        }
        // The reason is set first, so that a caller that finds the queue closed finds the reason too.
        let _ = self.lifecycle.closing.set(reason);
        let mut queue = self.queue.lock();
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
        self.registry.lock().clear();
    }

    /// Marks the node as closed, after [`Shared::refuse_all`].
    pub(crate) fn close(&self) {
        self.lifecycle.closed.send_replace(true);
        self.note_shutdown_step();
    }

    pub(crate) fn note_shutdown_step(&self) {
        *self.lifecycle.steps.lock() += 1;
        self.lifecycle.stepped.notify_all();
    }

    /// Blocks the thread until the node is closed, or its driver has stopped working on the shutdown.
    pub(crate) fn block_until_closed(&self) {
        let closed = self.watch_closed();
        let mut steps = self.lifecycle.steps.lock();
        while !*closed.borrow() {
            let before = *steps;
            let waited =
                (self.lifecycle.stepped)
                    .wait_timeout_while(steps, STEP_PATIENCE, |steps| *steps == before);
            (steps, _) = waited.unwrap_or_else(PoisonError::into_inner);
            if *steps == before {
                return;
            }
        }
    }

    pub(crate) fn note_job_begun(&self) {
        (self.lifecycle.unfinished_jobs).fetch_add(1, Ordering::AcqRel);
    }

    pub(crate) fn note_job_ended(&self) {
        (self.lifecycle.unfinished_jobs).fetch_sub(1, Ordering::AcqRel);
    }

    pub(crate) fn note_unsent(&self) {
        self.lifecycle.has_unsent.store(true, Ordering::Release);
    }

    /// Whether the shutdown has given up unfinished jobs, or messages that had not reached their holders.
    pub(crate) fn has_unsent(&self) -> bool {
        self.lifecycle.has_unsent.load(Ordering::Acquire)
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
            && !self.has_fixed_shutdown_timeout()
    }

    pub(crate) fn has_fixed_shutdown_timeout(&self) -> bool {
        self.lifecycle.has_fixed_timeout.load(Ordering::Acquire)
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
