//! The program's side of a worker: its options, its stream of jobs, and the gate that keeps jobs from it.

use std::fmt;
use std::future::{Future, IntoFuture, poll_fn};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_core::Stream;
use rolecast_membership::{RoleName, RoleNameError};
use tokio::time::Instant;

use super::{POLL_GRACE, Polling, WorkerConfig, WorkerState};
use crate::Node;
use crate::error::RegisterError;
use crate::jobs::job::Job;

impl Node {
    /// Starts a worker of a queue, which gets jobs whenever it is free.
    ///
    /// Any number of tasks can do that for one queue, and a job that has failed at one of their workers prefers another.
    /// One worker can also run jobs side by side, with [`at_once`](StartWorker::at_once).
    pub fn worker(&self, queue: impl AsRef<str>) -> StartWorker<'_> {
        StartWorker {
            node: self,
            queue: RoleName::new(queue.as_ref()),
            config: WorkerConfig::default(),
        }
    }
}

/// A worker to be started, to be awaited; see [`Node::worker`].
///
/// Cancel safe: dropped before it resolved, the worker takes no jobs.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # use rolecast::{MeshSecret, Node};
/// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").start().await?;
/// use rolecast::StartWorker;
///
/// // What this program's machines can handle.
/// fn careful(worker: StartWorker<'_>) -> StartWorker<'_> {
///     worker.at_once(2).rate(100)
/// }
///
/// let _jobs = careful(node.worker("resize")).await?;
/// # Ok(())
/// # }
/// ```
#[must_use = "the node works on nothing before this is awaited"]
pub struct StartWorker<'a> {
    pub(crate) node: &'a Node,
    pub(crate) queue: Result<RoleName, RoleNameError>,
    pub(crate) config: WorkerConfig,
}

impl StartWorker<'_> {
    /// Takes up to this many jobs at once, for a program that runs each in its own task. The default is one at a time.
    pub fn at_once(mut self, jobs: u32) -> Self {
        self.config.at_once = jobs.max(1);
        self
    }

    /// Limits how many jobs all workers of the queue together start per second. The lowest rate of any worker applies.
    pub fn rate(self, jobs_per_second: u32) -> Self {
        self.rate_per(jobs_per_second, Duration::from_secs(1))
    }

    /// As [`rate`](Self::rate), for any period. The jobs are spread evenly: 30 a minute is one every two seconds.
    pub fn rate_per(mut self, jobs: u32, period: Duration) -> Self {
        self.config.interval = Some(period / jobs.max(1));
        self
    }

    /// [Cancels](Job::cancelled) a job that has run for this long. The attempt fails, whatever result the program then gives.
    ///
    /// The client is notified when the program ends the job, or after another second.
    /// A kept job with an order holds up the next one for [a last lease](crate::Subscribe::lease) instead.
    pub fn time_limit(mut self, limit: Duration) -> Self {
        self.config.time_limit = Some(limit);
        self
    }
}

impl<'a> IntoFuture for StartWorker<'a> {
    type Output = Result<Worker, RegisterError>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send + 'a>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let state = WorkerState::start(&self.node.core(), self.queue?, self.config).await?;
            Ok(Worker { state })
        })
    }
}

impl fmt::Debug for StartWorker<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StartWorker")
            .field("queue", &self.queue)
            .finish_non_exhaustive()
    }
}

/// A worker of a queue, and the [`Stream`] of its jobs; see [`Node::worker`].
///
/// Once dropped, it takes no more jobs; running jobs continue.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # use rolecast::{MeshSecret, Node};
/// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").start().await?;
/// use rolecast::Worker;
///
/// async fn work(mut jobs: Worker) {
///     while let Some(job) = jobs.next().await {
///         // Its client may have gone.
///         let _ = job.done("HELLO").await;
///     }
/// }
///
/// tokio::spawn(work(node.worker("shout").await?));
/// assert_eq!(node.queue("shout").submit("hello").await?.payload, "HELLO");
/// # Ok(())
/// # }
/// ```
#[must_use = "dropped, it takes no jobs"]
pub struct Worker {
    state: Arc<WorkerState>,
}

impl Worker {
    /// Waits for the next job; `None` after [`stop`](Worker::stop), or when the node is closed.
    ///
    /// Jobs arrive while this is awaited, or shortly after, so a busy program keeps no jobs from other workers.
    /// Cancel safe. If the future is dropped, as in a `select!`, one job for which no other worker is free may wait for the next call.
    pub async fn next(&mut self) -> Option<Job> {
        let mut guard = PollGuard(Some(&self.state));
        let job = poll_fn(|cx| self.state.poll_job(cx, Polling::Active)).await;
        guard.0 = None;
        job
    }

    /// Changes how many jobs are taken at once. Running jobs continue, even above the limit.
    pub fn at_once(&self, jobs: u32) {
        let before = std::mem::replace(&mut self.state.inner.lock().at_once, jobs);
        if before != jobs {
            self.state.changed.notify_one();
        }
    }

    /// Changes this worker's [rate](StartWorker::rate_per) to one job in each `interval`; `None` lifts it.
    pub fn pace(&self, interval: Option<Duration>) {
        let before = std::mem::replace(&mut self.state.inner.lock().details.interval, interval);
        if before != interval {
            self.state.changed.notify_one();
        }
    }

    /// For a gateway: its client may go on with a job for this long after the node has gone.
    pub(crate) fn set_margin(&self, margin: Duration) {
        self.state.inner.lock().margin = Some(margin);
    }

    /// Takes no more jobs; running jobs continue.
    pub fn stop(&self) {
        self.state.stop();
    }

    pub(crate) fn gate(&self) -> Gate {
        Gate(Arc::clone(&self.state))
    }
}

/// Keeps jobs from a worker, whatever its program does.
pub(crate) struct Gate(Arc<WorkerState>);

impl Gate {
    pub(crate) fn set_open(&self, is_open: bool) {
        if std::mem::replace(&mut self.0.inner.lock().is_gated, !is_open) == is_open {
            self.0.changed.notify_one();
        }
    }

    pub(in crate::jobs) fn number(&self) -> u16 {
        self.0.id.number
    }

    /// Resolves when the worker has stopped. Cancel safe.
    pub(crate) async fn stopped(&self) {
        self.0.stopped().await;
    }
}

impl Stream for Worker {
    type Item = Job;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Job>> {
        self.state.poll_job(cx, Polling::Asked { away_at: None })
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        self.state.stop();
    }
}

impl fmt::Debug for Worker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Worker").finish_non_exhaustive()
    }
}

/// Notes when the future of [`Worker::next`] is dropped before it resolved.
struct PollGuard<'a>(Option<&'a WorkerState>);

impl Drop for PollGuard<'_> {
    fn drop(&mut self) {
        if let Some(worker) = self.0 {
            let away_at = Some(Instant::now() + POLL_GRACE);
            let mut inner = worker.inner.lock();
            inner.polling = Polling::Asked { away_at };
            if !inner.waiting.is_empty() || inner.has_kept_jobs() {
                worker.changed.notify_one();
            }
        }
    }
}
