//! Working on jobs.

use std::fmt;
use std::future::{Future, IntoFuture};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use rolecast_membership::{RoleName, RoleNameError};

use super::desk::{Desk, Terms};
use super::job::Job;
use crate::Node;
use crate::error::RegisterError;

impl Node {
    /// Makes this node a worker of a queue, which gets jobs whenever it is free.
    pub fn worker(&self, queue: impl AsRef<str>) -> StartWorker<'_> {
        StartWorker {
            node: self,
            queue: RoleName::new(queue.as_ref()),
            terms: Terms::default(),
        }
    }
}

/// A worker about to begin, to be awaited; see [`Node::worker`].
///
/// Cancel safe: dropped before it resolved, the node takes no jobs.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # use rolecast::{MeshSecret, Node};
/// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").start().await?;
/// use rolecast::StartWorker;
///
/// // What this program's machines can bear.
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
    node: &'a Node,
    queue: Result<RoleName, RoleNameError>,
    terms: Terms,
}

impl StartWorker<'_> {
    /// Takes up to this many jobs at once, for a program that runs each in its own task. The default is one at a time.
    pub fn at_once(mut self, jobs: u32) -> Self {
        self.terms.at_once = jobs.max(1);
        self
    }

    /// Limits how many jobs all workers of the queue together begin per second. The lowest rate of any worker applies.
    pub fn rate(self, jobs_per_second: u32) -> Self {
        self.rate_per(jobs_per_second, Duration::from_secs(1))
    }

    /// As [`rate`](Self::rate), for any period. The jobs are spread evenly: 30 a minute is one every two seconds.
    pub fn rate_per(mut self, jobs: u32, period: Duration) -> Self {
        self.terms.interval = Some(period / jobs.max(1));
        self
    }

    /// [Cancels](Job::cancelled) a job that the program has had for this long, which is a failed attempt whatever the program then says.
    ///
    /// The client hears of it when the program ends the job, or after another second.
    pub fn time_limit(mut self, limit: Duration) -> Self {
        self.terms.time_limit = Some(limit);
        self
    }
}

impl<'a> IntoFuture for StartWorker<'a> {
    type Output = Result<Worker, RegisterError>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send + 'a>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let desk = Desk::open(&self.node.core(), self.queue?, self.terms).await?;
            Ok(Worker { desk })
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

/// A worker of a queue; see [`Node::worker`].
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
    desk: Arc<Desk>,
}

impl Worker {
    /// Waits for the next job; `None` after [`stop`](Worker::stop), or when the node is closed.
    ///
    /// Jobs arrive only while this is awaited, or shortly after, so a busy program keeps no jobs from other workers.
    /// Cancel safe.
    pub async fn next(&mut self) -> Option<Job> {
        self.desk.next().await
    }

    /// Changes how many jobs are taken at once. Running jobs continue, even above the limit.
    pub fn at_once(&self, jobs: u32) {
        self.desk.take_at_once(jobs);
    }

    /// Changes this worker's [rate](StartWorker::rate_per) to one job in each `interval`; `None` lifts it.
    pub fn pace(&self, interval: Option<Duration>) {
        self.desk.set_interval(interval);
    }

    /// Takes no more jobs; running jobs continue.
    pub fn stop(&self) {
        self.desk.stop();
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        self.desk.stop();
    }
}

impl fmt::Debug for Worker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Worker").finish_non_exhaustive()
    }
}
