//! Working on jobs.

use std::fmt;
use std::future::{Future, IntoFuture};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use rolecast_membership::{NodeId, RoleName, RoleNameError};

use super::assembly::Assembly;
use super::desk::{Awaited, Desk, Ended, Terms};
use super::packet::{HEAD_BYTES_MAX, JobHead, REASON_BYTES_MAX, pack, shorten};
use super::parts::Parts;
use crate::error::{RegisterError, ReplyError};
use crate::node::Node;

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

    /// Limits how many jobs all workers of the queue together begin per second. The most recently reported limit applies.
    pub fn rate(mut self, jobs_per_second: u32) -> Self {
        self.terms.rate = Some(jobs_per_second.max(1));
        self
    }
}

impl<'a> IntoFuture for StartWorker<'a> {
    type Output = Result<Worker, RegisterError>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send + 'a>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let desk = Desk::open(self.node.shared(), self.queue?, self.terms).await?;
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

/// A job to be done; see [`Node::worker`].
///
/// A job that is dropped without being ended has failed.
#[must_use = "dropped, it has failed"]
pub struct Job {
    head: JobHead,
    payload: Bytes,
    from: NodeId,
    desk: Arc<Desk>,
    /// `None` once the job has ended.
    awaited: Option<Awaited>,
}

impl Job {
    pub(super) fn new(
        (head, payload): (JobHead, Bytes),
        from: NodeId,
        desk: Arc<Desk>,
        awaited: Awaited,
    ) -> Self {
        desk.shared.other_work.jobs.fetch_add(1, Ordering::Relaxed);
        Job {
            head,
            payload,
            from,
            desk,
            awaited: Some(awaited),
        }
    }

    /// The submitted payload; empty if clients [send parts](Self::parts).
    #[must_use]
    pub fn payload(&self) -> &Bytes {
        &self.payload
    }

    /// Who submitted it, or the client with which a keyed job began.
    #[must_use]
    pub fn origin(&self) -> NodeId {
        self.from
    }

    /// Which attempt this is, from 1. After a worker has died, the job may have been done in part.
    #[must_use]
    pub fn attempt(&self) -> u32 {
        self.head.attempt
    }

    /// Its priority.
    #[must_use]
    pub fn priority(&self) -> u8 {
        self.head.priority
    }

    /// Ends the job with a result; resolves when that is in flight.
    /// Dropped before it resolved, the result may or may not have been sent.
    ///
    /// # Errors
    /// The result is not delivered: it is too large ([`ReplyError::TooLarge`]), the client no longer waits for it ([`ReplyError::Gone`]), or this node is closed.
    pub async fn done(mut self, result: impl Into<Bytes>) -> Result<(), ReplyError> {
        self.end(Ended::Done, result.into()).await
    }

    /// Ends the job, which has failed for this reason. It is tried again, unless this was its last attempt.
    /// Dropped before it resolved, that may or may not have been sent.
    ///
    /// # Errors
    /// The client no longer waits ([`ReplyError::Gone`]), or this node is closed.
    pub async fn failed(mut self, reason: impl fmt::Display) -> Result<(), ReplyError> {
        let reason = shorten(reason.to_string(), REASON_BYTES_MAX);
        self.end(Ended::Failed(reason), Bytes::new()).await
    }

    /// Gives the job back undone: another worker gets it, or this one later, and it counts as no attempt.
    ///
    /// If its client waits only [until it is taken](super::Submit::until_taken), the client cannot resend the job, and it has failed.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use rolecast::{MeshSecret, Node};
    /// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").start().await?;
    /// let mut jobs = node.worker("resize").await?;
    /// let _photo = node.queue("resize").submit("a photo").attempts(1).later().await?;
    ///
    /// let job = jobs.next().await.ok_or("the node is up")?;
    /// job.give_back();
    /// let again = jobs.next().await.ok_or("the node is up")?;
    /// assert_eq!((again.payload().as_ref(), again.attempt()), (b"a photo".as_slice(), 1));
    /// # Ok(())
    /// # }
    /// ```
    pub fn give_back(mut self) {
        match self.awaited.take() {
            Some(Awaited::Unawaited) => self.awaited = Some(Awaited::Unawaited),
            Some(awaited) => self.desk.take_back(awaited),
            None => {}
        }
    }

    async fn end(&mut self, ended: Ended, result: Bytes) -> Result<(), ReplyError> {
        match self.awaited.take() {
            Some(Awaited::Together(assembly)) => self.end_keyed(assembly, ended, result).await,
            Some(Awaited::By(responder)) => {
                let end = ended.as_answer();
                self.desk.note_end(ended, self.head.is_followed);
                responder.reply(pack(&end, &result)).await
            }
            _ => {
                self.desk.note_end(ended, self.head.is_followed);
                Ok(())
            }
        }
    }

    async fn end_keyed(
        &self,
        assembly: Arc<Assembly>,
        ended: Ended,
        result: Bytes,
    ) -> Result<(), ReplyError> {
        let (shared, bytes) = (&self.desk.shared, result.len());
        let max = shared.limits.payload_bytes_max - HEAD_BYTES_MAX;
        let (ended, result, too_large) = match bytes > max {
            true => {
                let reason = format!("its result of {bytes} bytes is too large");
                let error = ReplyError::TooLarge { bytes, max };
                (Ended::Failed(reason), Bytes::new(), Some(error))
            }
            false => (ended, result, None),
        };
        match (
            self.desk.end_keyed(assembly, ended, result).await,
            too_large,
        ) {
            (Ok(true), None) => Ok(()),
            (Ok(true), Some(too_large)) => Err(too_large),
            (Ok(false), _) => Err(ReplyError::Gone),
            (Err(_), _) => Err(ReplyError::Closed(shared.closed_reason())),
        }
    }

    /// The key of a job to which many clients send parts; `None` if a single client submitted the job.
    #[must_use]
    pub fn key(&self) -> Option<&str> {
        match &self.awaited {
            Some(Awaited::Together(assembly)) => Some(assembly.key.as_str()),
            _ => None,
        }
    }

    /// The parts that clients send for a job with a [key](Self::key), from all of them side by side; no parts, if it has none.
    #[must_use]
    pub fn parts(&self) -> Parts {
        Parts::new(match &self.awaited {
            Some(Awaited::Together(assembly)) => Some(Arc::clone(assembly)),
            _ => None,
        })
    }

    /// Resolves when the job is not awaited any more: its client has cancelled it or has gone, or another worker has the keyed job.
    ///
    /// Cancel safe.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use rolecast::{MeshSecret, Node};
    /// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").start().await?;
    /// let mut jobs = node.worker("resize").await?;
    /// let photo = node.queue("resize").submit("a photo").later().await?;
    /// let job = jobs.next().await.ok_or("the node is up")?;
    /// photo.cancel();
    /// job.cancelled().await;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn cancelled(&self) {
        match &self.awaited {
            Some(Awaited::By(responder)) => responder.cancelled().await,
            Some(Awaited::Together(assembly)) => assembly.lost().await,
            _ => std::future::pending().await,
        }
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        self.desk
            .shared
            .other_work
            .jobs
            .fetch_sub(1, Ordering::Relaxed);
        let ended = || Ended::Failed("the program has dropped it".to_owned());
        match self.awaited.take() {
            Some(Awaited::Together(assembly)) => {
                drop(self.desk.end_keyed(assembly, ended(), Bytes::new()));
            }
            // Its client hears it as the responder is dropped.
            Some(_) => self.desk.note_end(ended(), false),
            None => {}
        }
    }
}

impl fmt::Debug for Job {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Job")
            .field("from", &self.from)
            .field("attempt", &self.head.attempt)
            .finish_non_exhaustive()
    }
}
