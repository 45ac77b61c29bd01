//! Where the node's tasks and timers run.

use std::panic::{RefUnwindSafe, UnwindSafe};
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::time::{Instant, sleep_until};
use tracing::{Instrument as _, Span};

use super::Shared;
use crate::runtime::clock::deadline_in;

/// Where the node's tasks and timers run.
#[derive(Default)]
pub(super) struct Executor {
    tasks: OnceLock<Tasks>,
    /// Set only if the node has a runtime of its own.
    own_runtime: OnceLock<Handle>,
}

/// Where tasks are started.
#[derive(Clone)]
pub(crate) enum Tasks {
    Tokio(Handle),
    /// In a simulated process, which may hold them up or end them.
    #[cfg_attr(not(feature = "simulation"), expect(dead_code))]
    Simulated(Spawner),
}

/// Starts a task of a simulated process.
#[cfg_attr(not(feature = "simulation"), expect(unreachable_pub))]
pub type Spawner = Arc<dyn Fn(Pin<Box<dyn Future<Output = ()> + Send>>) + Send + Sync>;

// Spawning a task leaves no state half changed.
impl UnwindSafe for Tasks {}
impl RefUnwindSafe for Tasks {}

impl Tasks {
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        match self {
            Tasks::Tokio(runtime) => drop(runtime.spawn(task)),
            Tasks::Simulated(spawn) => spawn(Box::pin(task)),
        }
    }
}

impl Shared {
    /// Records that the node has a runtime of its own.
    pub(crate) fn set_own_runtime(&self, runtime: Handle) {
        // A node starts only once.
        let _ = self.executor.own_runtime.set(runtime);
    }

    /// Sets where the node's tasks run.
    pub(crate) fn set_tasks(&self, tasks: Tasks) {
        // This is the only place that sets it.
        let _ = self.executor.tasks.set(tasks);
    }

    /// Spawns a task of the node. The task has to end when the node closes.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        if let Some(tasks) = self.executor.tasks.get() {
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
        if let Some(tasks) = self.executor.tasks.get() {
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
}
