//! Queues of values.

use std::fmt;
use std::future::{Future, IntoFuture};
use std::marker::PhantomData;
use std::pin::Pin;

use rolecast_membership::NodeId;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{DecodeError, decode, encode};
use crate::error::{NotSent, ReplyError};
use crate::jobs::{Job, JobError, Queue, Submit, Worker};

/// A handle on a queue whose jobs are values of type `T`; see [`Node::queue_of`](crate::Node::queue_of).
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # use rolecast::{MeshSecret, Node};
/// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").start().await?;
/// # let mut jobs = node.worker("length").await?.of::<String>();
/// # tokio::spawn(async move { while let Some(job) = jobs.next().await { let length = job.value.len(); let _ = job.done(&length).await; } });
/// use rolecast::{TypedJobError, TypedQueue};
///
/// async fn length(queue: &TypedQueue<String>, text: &str) -> Result<usize, TypedJobError> {
///     queue.submit(&text.to_owned()).await
/// }
///
/// assert_eq!(length(&node.queue_of("length"), "four").await?, 4);
/// # Ok(())
/// # }
/// ```
pub struct TypedQueue<T> {
    pub(super) queue: Queue,
    pub(super) marker: PhantomData<fn(T)>,
}

impl<T: Serialize> TypedQueue<T> {
    /// Submits a job, and gives its result of type `R` once a worker has done it; as [`Queue::submit`].
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use rolecast::{MeshSecret, Node};
    /// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").start().await?;
    /// # let mut jobs = node.worker("length").await?.of::<String>();
    /// # tokio::spawn(async move { while let Some(job) = jobs.next().await { let length = job.value.len(); let _ = job.done(&length).await; } });
    /// let length: usize = node.queue_of("length").submit(&"four".to_owned()).await?;
    /// assert_eq!(length, 4);
    /// # Ok(())
    /// # }
    /// ```
    pub fn submit<R: DeserializeOwned>(&self, job: &T) -> TypedSubmit<R> {
        TypedSubmit {
            submit: encode(job).map(|job| self.queue.submit(job)),
            marker: PhantomData,
        }
    }
}

impl<T> Clone for TypedQueue<T> {
    fn clone(&self) -> Self {
        TypedQueue {
            queue: self.queue.clone(),
            marker: PhantomData,
        }
    }
}

impl<T> fmt::Debug for TypedQueue<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.queue.fmt(f)
    }
}

/// A job to be submitted that has a result of type `R`, to be awaited; see [`TypedQueue::submit`].
///
/// Dropped before it resolved, the job is not begun if no worker has it, and [cancelled](Job::cancelled) otherwise.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # use rolecast::{MeshSecret, Node};
/// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").start().await?;
/// # let mut jobs = node.worker("length").await?.of::<String>();
/// # tokio::spawn(async move { while let Some(job) = jobs.next().await { let length = job.value.len(); let _ = job.done(&length).await; } });
/// use rolecast::TypedSubmit;
///
/// let length: TypedSubmit<usize> = node.queue_of("length").submit(&"four".to_owned());
/// assert_eq!(length.await?, 4);
/// # Ok(())
/// # }
/// ```
#[must_use = "nothing is submitted before this is awaited"]
pub struct TypedSubmit<R> {
    submit: Result<Submit, NotSent>,
    marker: PhantomData<fn() -> R>,
}

impl<R> TypedSubmit<R> {
    /// Sets the options of the untyped job: its priority, its deadline, its attempts.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use rolecast::{MeshSecret, Node};
    /// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").start().await?;
    /// # let mut jobs = node.worker("length").await?.of::<String>();
    /// # tokio::spawn(async move { while let Some(job) = jobs.next().await { let length = job.value.len(); let _ = job.done(&length).await; } });
    /// let length = node.queue_of("length").submit(&"four".to_owned());
    /// let length: usize = length.with(|job| job.priority(9).attempts(1)).await?;
    /// assert_eq!(length, 4);
    /// # Ok(())
    /// # }
    /// ```
    pub fn with(self, change: impl FnOnce(Submit) -> Submit) -> Self {
        TypedSubmit {
            submit: self.submit.map(change),
            marker: PhantomData,
        }
    }
}

impl<R: DeserializeOwned> IntoFuture for TypedSubmit<R> {
    type Output = Result<R, TypedJobError>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        let submit = self.submit;
        Box::pin(async move {
            let result = submit.map_err(JobError::NotSent)?.await?;
            let worker = result.worker;
            decode(&result.payload).map_err(|error| TypedJobError::Decode { worker, error })
        })
    }
}

impl<R> fmt::Debug for TypedSubmit<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("TypedSubmit").field(&self.submit).finish()
    }
}

/// Why a job has no result of the expected type.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # use rolecast::{MeshSecret, Node};
/// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").start().await?;
/// # let mut jobs = node.worker("length").await?.of::<String>();
/// # tokio::spawn(async move { while let Some(job) = jobs.next().await { let length = job.value.len(); let _ = job.done(&length).await; } });
/// use rolecast::TypedJobError;
///
/// // The worker gives a number, and the client expects a text.
/// let length = node.queue_of("length").submit::<String>(&"four".to_owned());
/// match length.await {
///     Err(TypedJobError::Decode { worker, .. }) => assert_eq!(worker, node.id()),
///     other => panic!("{other:?}"),
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TypedJobError {
    /// It has no result.
    #[error(transparent)]
    Job(#[from] JobError),
    /// A worker has done it, and its result is something else.
    #[error("worker {worker} gave something else: {error}")]
    Decode {
        /// The worker.
        worker: NodeId,
        /// What is wrong with its result.
        error: DecodeError,
    },
}

impl Worker {
    /// The same for jobs that are values of type `T`.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use rolecast::{MeshSecret, Node};
    /// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").start().await?;
    /// let mut jobs = node.worker("add").at_once(4).await?.of::<(u32, u32)>();
    /// tokio::spawn(async move {
    ///     while let Some(job) = jobs.next().await {
    ///         let (a, b) = job.value;
    ///         let _ = job.done(&(a + b)).await;
    ///     }
    /// });
    /// assert_eq!(node.queue_of("add").submit::<u32>(&(2_u32, 3_u32)).await?, 5);
    /// # Ok(())
    /// # }
    /// ```
    pub fn of<T: DeserializeOwned>(self) -> TypedWorker<T> {
        TypedWorker {
            worker: self,
            marker: PhantomData,
        }
    }
}

/// A worker whose jobs are values of type `T`; see [`Worker::of`].
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # use rolecast::{MeshSecret, Node};
/// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").start().await?;
/// use rolecast::TypedWorker;
///
/// async fn count(mut jobs: TypedWorker<String>) {
///     while let Some(job) = jobs.next().await {
///         let length = job.value.len();
///         let _ = job.done(&length).await;
///     }
/// }
///
/// tokio::spawn(count(node.worker("length").await?.of()));
/// assert_eq!(node.queue_of("length").submit::<usize>(&"four".to_owned()).await?, 4);
/// # Ok(())
/// # }
/// ```
#[must_use = "dropped, it takes no jobs"]
pub struct TypedWorker<T> {
    worker: Worker,
    marker: PhantomData<fn() -> T>,
}

impl<T: DeserializeOwned> TypedWorker<T> {
    /// The next job, as [`Worker::next`]. A job that is not a `T` fails, with the decoding error as the reason.
    ///
    /// Cancel safe.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use rolecast::{MeshSecret, Node};
    /// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").start().await?;
    /// use rolecast::JobError;
    ///
    /// let mut jobs = node.worker("length").await?.of::<String>();
    /// tokio::spawn(async move { while let Some(job) = jobs.next().await { let _ = job.done(&0).await; } });
    /// let rubbish = node.queue("length").submit(vec![9]).attempts(1).await;
    /// assert!(matches!(rubbish, Err(JobError::Failed { .. })));
    /// # Ok(())
    /// # }
    /// ```
    pub async fn next(&mut self) -> Option<TypedJob<T>> {
        loop {
            let job = self.worker.next().await?;
            match decode(job.payload()) {
                Ok(value) => return Some(TypedJob { value, job }),
                // Its client may have gone.
                Err(error) => drop(job.failed(error).await),
            }
        }
    }

    /// Takes no more jobs; as [`Worker::stop`].
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use rolecast::{MeshSecret, Node};
    /// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").start().await?;
    /// let mut jobs = node.worker("length").await?.of::<String>();
    /// jobs.stop();
    /// assert!(jobs.next().await.is_none());
    /// # Ok(())
    /// # }
    /// ```
    pub fn stop(&self) {
        self.worker.stop();
    }
}

impl<T> fmt::Debug for TypedWorker<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.worker.fmt(f)
    }
}

/// A job that is a value of type `T`; see [`TypedWorker::next`].
///
/// A job that is dropped without being ended has failed.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # use rolecast::{MeshSecret, Node};
/// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").start().await?;
/// use rolecast::TypedJob;
///
/// let mut jobs = node.worker("length").await?.of::<String>();
/// let four = tokio::spawn(node.queue_of("length").submit::<usize>(&"four".to_owned()).into_future());
/// let job: TypedJob<String> = jobs.next().await.ok_or("the node is up")?;
/// println!("{} for the {}. time", job.value, job.job.attempt());
/// job.done(&4_usize).await?;
/// # assert_eq!(four.await??, 4);
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
#[must_use = "dropped, it has failed"]
pub struct TypedJob<T> {
    /// What was submitted.
    pub value: T,
    /// The job itself, which ends with its [`done`](Job::done) or [`failed`](Job::failed) too.
    pub job: Job,
}

impl<T> TypedJob<T> {
    /// Ends the job with a result; as [`Job::done`].
    /// Dropped before it resolved, the result may or may not have been sent.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use rolecast::{MeshSecret, Node};
    /// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").start().await?;
    /// # let mut jobs = node.worker("length").await?.of::<String>();
    /// # let four = tokio::spawn(node.queue_of("length").submit::<usize>(&"four".to_owned()).into_future());
    /// let job = jobs.next().await.ok_or("the node is up")?;
    /// let length = job.value.len();
    /// job.done(&length).await?;
    /// # assert_eq!(four.await??, 4);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As for [`Job::done`], and [`ReplyError::Encode`] if the value cannot be encoded: then the job has failed.
    pub async fn done<R: Serialize>(self, result: &R) -> Result<(), ReplyError> {
        match postcard::to_stdvec(result) {
            Ok(result) => self.job.done(result).await,
            Err(error) => {
                self.job.failed(&error).await?;
                Err(ReplyError::Encode(error))
            }
        }
    }

    /// Ends the job, which has failed for this reason; as [`Job::failed`].
    /// Dropped before it resolved, that may or may not have been sent.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use rolecast::{MeshSecret, Node};
    /// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").start().await?;
    /// # let mut jobs = node.worker("length").await?.of::<String>();
    /// # let four = tokio::spawn(node.queue_of("length").submit::<usize>(&"four".to_owned()).with(|job| job.attempts(1)).into_future());
    /// let job = jobs.next().await.ok_or("the node is up")?;
    /// job.failed("it is too long").await?;
    /// # assert!(four.await?.is_err());
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As for [`Job::failed`].
    pub async fn failed(self, reason: impl fmt::Display) -> Result<(), ReplyError> {
        self.job.failed(reason).await
    }
}
