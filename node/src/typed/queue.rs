//! Queues of values.

use std::fmt;
use std::future::{Future, IntoFuture};
use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_core::Stream;
use rolecast_membership::NodeId;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{DecodeError, Encoding};
use crate::error::{NotSent, ReplyError};
use crate::jobs::{Job, JobError, Queue, Submit, Worker};
use crate::node::layer::header_getter;
use crate::{Envelope, Headers, KeptSubmit, Outgoing};

/// A handle on a queue whose jobs are values of type `T`; see [`Node::queue_of`](crate::Node::queue_of).
pub struct TypedQueue<T> {
    pub(super) queue: Queue,
    pub(super) encoding: Encoding,
    pub(super) marker: PhantomData<fn(T)>,
}

impl<T: Serialize> TypedQueue<T> {
    /// Encodes jobs and results as JSON, which is the default; see [`TypedChannel::json`](crate::TypedChannel::json).
    #[must_use]
    pub fn json(mut self) -> Self {
        self.encoding = Encoding::Json;
        self
    }

    /// Encodes jobs and results with postcard; see [`TypedChannel::postcard`](crate::TypedChannel::postcard).
    #[must_use]
    pub fn postcard(mut self) -> Self {
        self.encoding = Encoding::Postcard;
        self
    }

    /// Submits a job, and gives its result of type `R` once a worker has done it; as [`Queue::submit`].
    pub fn submit<R: DeserializeOwned>(&self, job: &T) -> TypedSubmit<R> {
        let payload = self.encoding.encode(job).map_err(NotSent::from);
        TypedSubmit {
            submit: payload.map(|job| self.queue.submit(job).encoded_as(self.encoding.headers())),
            encoding: self.encoding,
            marker: PhantomData,
        }
    }
}

impl<T> Clone for TypedQueue<T> {
    fn clone(&self) -> Self {
        TypedQueue {
            queue: self.queue.clone(),
            encoding: self.encoding,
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
#[must_use = "nothing is submitted before this is awaited"]
pub struct TypedSubmit<R> {
    submit: Result<Submit, NotSent>,
    encoding: Encoding,
    marker: PhantomData<fn() -> R>,
}

impl<R> TypedSubmit<R> {
    /// As [`Submit::header`].
    pub fn header(self, name: impl AsRef<str>, value: impl AsRef<str>) -> Self {
        self.with(|submit| submit.header(name, value))
    }

    /// As [`Submit::headers`].
    pub fn headers(self, headers: &Headers) -> Self {
        self.with(|submit| submit.headers(headers))
    }

    /// Stores the job on disk; see [`Submit::keep`]. Its result comes as bytes in the job's encoding, as it does from its ticket.
    ///
    /// # Errors
    /// The value cannot be encoded.
    pub fn keep(self, time_to_live: Duration) -> Result<KeptSubmit, NotSent> {
        Ok(self.submit?.keep(time_to_live))
    }

    /// Submits the job at recurring times; see [`Submit::schedule`].
    ///
    /// # Errors
    /// The value cannot be encoded.
    pub fn schedule(self, name: impl Into<String>) -> Result<crate::SetSchedule, NotSent> {
        Ok(self.submit?.schedule(name))
    }

    /// Sets the options of the untyped job: its priority, its deadline, its attempts.
    pub fn with(self, change: impl FnOnce(Submit) -> Submit) -> Self {
        TypedSubmit {
            submit: self.submit.map(change),
            encoding: self.encoding,
            marker: PhantomData,
        }
    }
}

impl<R> Outgoing for TypedSubmit<R> {
    fn envelope(&mut self) -> Option<Envelope<'_>> {
        self.submit.as_mut().ok()?.envelope()
    }
}

impl<R: DeserializeOwned> IntoFuture for TypedSubmit<R> {
    type Output = Result<R, TypedJobError>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        let submit = self.submit;
        let encoding = self.encoding;
        Box::pin(async move {
            let result = submit.map_err(JobError::NotSent)?.await?;
            let worker = result.worker;
            // A result has no headers: it has the encoding that its job names.
            let decoded = encoding.decode(&result.payload, &Headers::new());
            decoded.map_err(|error| TypedJobError::Decode { worker, error })
        })
    }
}

impl<R> fmt::Debug for TypedSubmit<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("TypedSubmit").field(&self.submit).finish()
    }
}

/// Why a job has no result of the expected type.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TypedJobError {
    /// It has no result.
    #[error(transparent)]
    Job(#[from] JobError),
    /// A worker has finished the job, but its result has another type.
    #[error("worker {worker} returned a result of another type: {error}")]
    Decode {
        /// The worker.
        worker: NodeId,
        /// What is wrong with its result.
        error: DecodeError,
    },
}

impl Worker {
    /// Decodes this worker's jobs as values of type `T`.
    pub fn of<T: DeserializeOwned>(self) -> TypedWorker<T> {
        TypedWorker {
            worker: self,
            encoding: Encoding::Postcard,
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
    /// The encoding of jobs that name none.
    encoding: Encoding,
    marker: PhantomData<fn() -> T>,
}

impl<T: DeserializeOwned> TypedWorker<T> {
    /// Reads a job as JSON, instead of postcard, if its header `content-type` names no encoding.
    pub fn json(mut self) -> Self {
        self.encoding = Encoding::Json;
        self
    }

    /// The next job, as [`Worker::next`]. A job that is not a `T` fails, with the decoding error as the reason.
    ///
    /// Cancel safe.
    pub async fn next(&mut self) -> Option<TypedJob<T>> {
        loop {
            let job = self.worker.next().await?;
            if let Some(job) = self.decode(job) {
                return Some(job);
            }
        }
    }

    fn decode(&self, mut job: Job) -> Option<TypedJob<T>> {
        job.wants_json = self.encoding.unless_named_in(job.headers()) == Encoding::Json;
        match self.encoding.decode(job.payload(), job.headers()) {
            Ok(value) => Some(TypedJob { value, job }),
            Err(error) => {
                job.fail_now(error);
                None
            }
        }
    }

    /// Takes no more jobs; as [`Worker::stop`].
    pub fn stop(&self) {
        self.worker.stop();
    }
}

impl<T: DeserializeOwned> Stream for TypedWorker<T> {
    type Item = TypedJob<T>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<TypedJob<T>>> {
        while let Some(job) = ready!(Pin::new(&mut self.worker).poll_next(cx)) {
            if let Some(job) = self.decode(job) {
                return Poll::Ready(Some(job));
            }
        }
        Poll::Ready(None)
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
#[derive(Debug)]
#[must_use = "dropped, it has failed"]
pub struct TypedJob<T> {
    /// What was submitted.
    pub value: T,
    /// The job itself, which ends with its [`done`](Job::done) or [`failed`](Job::failed) too.
    pub job: Job,
}

impl<T> TypedJob<T> {
    header_getter!();

    /// As [`Job::headers`].
    #[must_use]
    pub fn headers(&self) -> &Headers {
        self.job.headers()
    }

    /// Ends the job with a result in the job's encoding; as [`Job::done`].
    /// Dropped before it resolved, the result may or may not have been sent.
    ///
    /// # Errors
    /// As for [`Job::done`], and [`ReplyError::EncodeJson`] or [`ReplyError::Encode`] if the value cannot be encoded, which [rejects](Self::reject) the job.
    pub async fn done<R: Serialize>(self, result: &R) -> Result<(), ReplyError> {
        let encoding = if self.job.wants_json {
            Encoding::Json
        } else {
            Encoding::Postcard
        };
        match encoding.encode(result).map_err(ReplyError::from) {
            Ok(result) => self.job.done(result).await,
            Err(error) => {
                self.job.reject(&error).await?;
                Err(error)
            }
        }
    }

    /// Ends the job, which has failed for this reason; as [`Job::failed`].
    /// Dropped before it resolved, that may or may not have been sent.
    ///
    /// # Errors
    /// As for [`Job::failed`].
    pub async fn failed(self, reason: impl fmt::Display) -> Result<(), ReplyError> {
        self.job.failed(reason).await
    }

    /// Ends the job, which is not to be tried again; as [`Job::reject`].
    /// Dropped before it resolved, that may or may not have been sent.
    ///
    /// # Errors
    /// As for [`Job::reject`].
    pub async fn reject(self, reason: impl fmt::Display) -> Result<(), ReplyError> {
        self.job.reject(reason).await
    }
}
