//! A job at its client: `Submit` waits in the backlog for a slot, sends the job to that worker, and retries it.

use std::fmt;
use std::future::{Future, IntoFuture};
use std::ops::Range;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use rolecast_membership::{NodeId, RoleName, RoleNameError};
use rolecast_protocol::Refusal;
use rolecast_queue::{BackOff, FailedWorkers};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;

use super::backlog::{Backlog, Slot};
use super::outcome::{JobError, JobResult};
use super::packet::{
    HEADER_BYTES_MAX, JobHeader, JobReply, LONG_HEADER_BYTES_MAX, REASON_BYTES_MAX, REJECTED,
    Retries, WorkerRequest, pack, truncate, unpack,
};
use super::retry::{AvoidList, DEFAULT_ATTEMPTS, Failures, back_off};
use super::ticket::TicketState;
use crate::error::{NotSent, SendError};
use crate::node::layer::{Core, Draft, header_setters};
use crate::runtime::clock::deadline_in;
use crate::{Channel, Headers, HolderChange, Node};

/// Ten years: long enough for "no timeout", short enough not to overflow the clock.
const FOREVER: Duration = Duration::from_secs(10 * 365 * 24 * 60 * 60);
/// A granted worker that does not appear in this node's view within this time has gone.
const SEEN_WITHIN: Duration = Duration::from_millis(500);
/// The pause after a worker refuses a detached job, which it does while its node has no capacity for retries.
const REFUSED_PAUSE: Duration = Duration::from_millis(10);
/// The failure reason of a job that the program dropped.
pub(super) const DROPPED: &str = "the worker's program dropped the job without a result";

impl Node {
    /// A handle on a queue, to submit jobs to whichever of its [workers](Node::worker) is free.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use rolecast::{MeshSecret, Node};
    /// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").start().await?;
    /// let mut jobs = node.worker("shout").await?;
    /// tokio::spawn(async move {
    ///     while let Some(job) = jobs.next().await {
    ///         let loud = String::from_utf8_lossy(job.payload()).to_uppercase();
    ///         let _ = job.done(loud).await;
    ///     }
    /// });
    ///
    /// let result = node.queue("shout").submit("hello").await?;
    /// assert_eq!(result.payload, "HELLO");
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn queue(&self, name: impl AsRef<str>) -> Queue {
        Queue {
            core: self.core(),
            // The name has to fit into the longest of the queue's roles.
            name: RoleName::new(name.as_ref())
                .and_then(|name| super::role(super::DISPATCHER_PREFIX, &name).map(|_| name)),
        }
    }
}

/// A handle on a queue; see [`Node::queue`].
#[derive(Clone)]
pub struct Queue {
    pub(crate) core: Core,
    pub(crate) name: Result<RoleName, RoleNameError>,
}

impl Queue {
    /// Submits a job, and resolves to its result once a worker has done it.
    ///
    /// The job waits in this process until a worker is free, without a limit unless [`timeout`](Submit::timeout) or [`deadline`](Submit::deadline) sets one.
    pub fn submit(&self, payload: impl Into<Bytes>) -> Submit {
        Submit {
            queue: self.clone(),
            payload: payload.into(),
            headers: Draft::EMPTY,
            priority: 0,
            deadline: None,
            timeout: None,
            attempts: None,
            back_off: None,
            until_taken: false,
        }
    }
}

impl fmt::Debug for Queue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Queue").field("name", &self.name).finish()
    }
}

/// A job to be submitted, to be awaited; see [`Queue::submit`].
///
/// Dropped before it resolved, the job never starts if it is still queued, and is [cancelled](super::Job::cancelled) otherwise.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # use rolecast::{MeshSecret, Node};
/// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").start().await?;
/// use rolecast::Submit;
///
/// // A program's own policy for what is urgent.
/// fn urgent(job: Submit) -> Submit {
///     job.priority(9).attempts(10)
/// }
///
/// # let mut jobs = node.worker("shout").await?;
/// # tokio::spawn(async move { while let Some(job) = jobs.next().await { let _ = job.done("HELLO").await; } });
/// assert_eq!(urgent(node.queue("shout").submit("hello")).await?.payload, "HELLO");
/// # Ok(())
/// # }
/// ```
#[must_use = "nothing is submitted before this is awaited"]
#[derive(Clone, Debug)]
pub struct Submit {
    pub(crate) queue: Queue,
    pub(crate) payload: Bytes,
    pub(crate) headers: Draft,
    pub(crate) priority: u8,
    pub(crate) deadline: Option<Duration>,
    pub(crate) timeout: Option<Duration>,
    pub(crate) attempts: Option<u32>,
    pub(crate) back_off: Option<Box<BackOff>>,
    until_taken: bool,
}

impl Submit {
    header_setters!(headers);

    /// Sets the priority: the job runs before all jobs with a lower one. The default is 0.
    pub fn priority(self, priority: u8) -> Self {
        Submit { priority, ..self }
    }

    /// Fails with [`JobError::TooLate`] or [`JobError::NoWorker`] if no worker has started the job after this long. It does not apply to retries.
    pub fn deadline(self, deadline: Duration) -> Self {
        let deadline = Some(deadline);
        Submit { deadline, ..self }
    }

    /// Gives up after this long, even while a worker runs the job.
    ///
    /// If an attempt has failed by then, the error is [`JobError::Failed`] with its reason.
    pub fn timeout(self, timeout: Duration) -> Self {
        let timeout = Some(timeout);
        Submit { timeout, ..self }
    }

    /// Sets the maximum number of attempts. A job is retried if its worker reports a failure or dies. The default is 3.
    ///
    /// With one attempt it runs at most once. A retry prefers a worker that has not failed the job.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use rolecast::{MeshSecret, Node};
    /// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").start().await?;
    /// use rolecast::JobError;
    ///
    /// let mut jobs = node.worker("resize").await?;
    /// let photo = tokio::spawn(node.queue("resize").submit("a poem").attempts(1).into_future());
    /// let job = jobs.next().await.ok_or("the node is up")?;
    /// job.failed("that is no photo").await?;
    /// let Err(JobError::Failed { reason, attempts, .. }) = photo.await? else { panic!("it has failed") };
    /// assert_eq!((reason.as_str(), attempts), ("that is no photo", 1));
    /// # Ok(())
    /// # }
    /// ```
    pub fn attempts(self, attempts: u32) -> Self {
        Submit {
            attempts: Some(attempts.max(1)),
            ..self
        }
    }

    /// Sets the back-off after failed attempts: the pause doubles from the start of the range to its end, with up to 50% of random jitter added.
    ///
    /// By default it starts at 100 ms and grows fourfold, up to a minute. A job whose worker has died is retried without a pause.
    pub fn back_off(self, pauses: Range<Duration>) -> Self {
        let back_off = Some(Box::new(BackOff::doubling(pauses)));
        Submit { back_off, ..self }
    }

    /// Resolves as soon as a worker has taken the job, without its result. If that worker dies, the job is lost.
    ///
    /// The job is tried once, unless [`attempts`](Self::attempts) or [`back_off`](Self::back_off) is set: then the workers retry it.
    pub fn until_taken(self) -> Self {
        Submit {
            until_taken: true,
            ..self
        }
    }
}

impl IntoFuture for Submit {
    type Output = Result<JobResult, JobError>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}

impl Submit {
    /// Reserves backlog capacity for the job, then runs its attempts.
    async fn run(self) -> Result<JobResult, JobError> {
        let submitted = Instant::now();
        // Awaiting the semaphore uses up the task's cooperative budget, so a task that joins n jobs would poll them n²/256 times.
        let _permit = match self.queue.core.backlogs().try_reserve(self.bytes()) {
            Some(permit) => permit,
            None => self.reserve(submitted).await?,
        };
        self.run_attempts(submitted, |_| ()).await
    }

    /// Sends the job to workers until one has done it, and reports its progress.
    ///
    /// A million jobs may wait at a time, so state that few of them need is boxed.
    pub(super) async fn run_attempts(
        &self,
        submitted: Instant,
        report: impl Fn(TicketState),
    ) -> Result<JobResult, JobError> {
        let core = &self.queue.core;
        let backlog = core.backlogs().of(core, self.check()?);
        let mut failures: Option<Box<Failures>> = None;
        loop {
            report(TicketState::Waits);
            let attempt = failures.as_ref().map_or(1, |failures| failures.count + 1);
            let avoids = failures.as_ref().and_then(|failures| {
                AvoidList::new(&failures.failed_workers, attempt >= self.attempts_max())
            });
            let mut queued = backlog.enqueue(self.priority, submitted, avoids);
            let waited = match self.begin_by(submitted, attempt) {
                Some(begin_by) => Box::pin(core.timeout_at(begin_by, queued.wait())).await,
                None => Some(queued.wait().await),
            };
            drop(queued);
            let slot = match (waited, failures.as_ref()) {
                (Some(Some(slot)), _) => slot,
                (Some(None), Some(_)) => return Err(JobError::Cancelled { may_have_run: true }),
                (Some(None), None) => return Err(closed(core)),
                (None, Some(failures)) => return Err(failures.at_timeout(None)),
                (None, None) => return Err(Box::pin(self.too_late()).await),
            };
            let worker = slot.worker;
            report(TicketState::Runs { worker, attempt });
            let tried = self.run_attempt(*slot, submitted, &backlog, &mut failures, &report);
            if let Some(payload) = Box::pin(tried).await? {
                return Ok(JobResult {
                    payload,
                    worker,
                    attempts: attempt,
                });
            }
        }
    }

    /// Makes one attempt. Returns its result, or `None` when the next one is due.
    async fn run_attempt(
        &self,
        slot: Slot,
        submitted: Instant,
        backlog: &Arc<Backlog>,
        failures: &mut Option<Box<Failures>>,
        report: impl Fn(TicketState),
    ) -> Result<Option<Bytes>, JobError> {
        let core = &self.queue.core;
        let end_by = self.end_by(submitted);
        let attempt = failures.as_ref().map_or(1, |failures| failures.count + 1);
        let retries = || Retries {
            origin: core.id(),
            attempts: self.attempts_max(),
            back_off: self.pauses(),
            failed_workers: FailedWorkers::default(),
            left_ms: u64::MAX,
        };
        let request = Attempt {
            workers: super::workers_channel(core, self.check()?),
            worker: slot.worker,
            header: JobHeader {
                attempt,
                priority: self.priority,
                is_awaited: !self.until_taken,
                is_granted: slot.is_granted,
                reserves_slot: !self.until_taken && slot.may_be_used_again(),
            },
            retries: self.is_detached().then(|| retries().until(end_by)),
            payload: &self.payload,
            headers: self.headers.get().map_err(NotSent::from)?,
            end_by,
        };
        let error = match request.run().await {
            AttemptOutcome::Done(payload) => {
                if !self.until_taken {
                    backlog.reuse(slot);
                }
                return Ok(Some(payload));
            }
            AttemptOutcome::Refused => return Ok(None),
            AttemptOutcome::Rejected(error) => return Err(error),
            AttemptOutcome::Failed(error @ JobError::TooLate { .. }) => {
                let earlier = failures.as_ref();
                return Err(earlier.map_or(error, |earlier| earlier.at_timeout(Some(attempt))));
            }
            AttemptOutcome::Failed(error) => error,
        };
        if attempt >= self.attempts_max() {
            return Err(error);
        }
        let failures = failures.get_or_insert_default();
        failures.count = attempt;
        backlog.record_failure(&mut failures.failed_workers, slot.worker);
        if matches!(error, JobError::Failed { .. }) {
            failures.last = Some(error);
            let due = Instant::now() + back_off(core, &self.pauses(), attempt);
            report(TicketState::Waits);
            backlog.pause_until(core, due.min(end_by)).await;
        }
        if Instant::now() < end_by {
            Ok(None)
        } else {
            Err(failures.at_timeout(None))
        }
    }
}

/// One attempt of a job at one worker.
pub(super) struct Attempt<'a> {
    pub(super) workers: Channel,
    pub(super) worker: NodeId,
    pub(super) header: JobHeader,
    /// Set if the worker is responsible for further attempts.
    pub(super) retries: Option<Box<Retries>>,
    pub(super) payload: &'a [u8],
    /// The program's headers, which travel as those of the request.
    pub(super) headers: &'a Headers,
    pub(super) end_by: Instant,
}

/// How one attempt ended.
pub(super) enum AttemptOutcome {
    Done(Bytes),
    /// The worker did not start the job, so the attempt does not count.
    Refused,
    Failed(JobError),
    /// The job failed and must not be retried.
    Rejected(JobError),
}

impl Attempt<'_> {
    /// Sends the job to the worker, and waits for the reply.
    pub(super) async fn run(mut self) -> AttemptOutcome {
        if let Some(retries) = self.retries.take() {
            let reply = self
                .request(&WorkerRequest::Detached(self.header, retries))
                .await;
            if !reply.as_ref().is_err_and(is_dropped) {
                let outcome = self.interpret(reply);
                if matches!(outcome, AttemptOutcome::Refused) {
                    self.workers.core().pause(REFUSED_PAUSE).await;
                }
                return outcome;
            }
            tracing::warn!(worker = %self.worker, "the worker is too old to retry a job that its client does not wait for");
        }
        self.interpret(self.request(&WorkerRequest::Job(self.header)).await)
    }

    /// Sends the header and the payload as one request, which the worker handles in `WorkerState::receive`.
    pub(super) async fn request(&self, header: &WorkerRequest) -> Result<Bytes, SendError> {
        let workers = &self.workers;
        let job = pack(header, self.payload);
        let within = || self.end_by.saturating_duration_since(Instant::now());
        let request = || {
            workers
                .request(job.clone())
                .headers(self.headers)
                .to(self.worker)
                .timeout(within())
        };
        let mut reply = request().await;
        if let Err(SendError::NotSent(NotSent::NoHolder { .. })) = reply {
            wait_for_worker(workers, self.worker).await;
            reply = request().await;
        }
        reply.map(|reply| reply.payload)
    }

    /// Decodes the reply: a [`JobReply`], followed by the result if the job is done.
    pub(super) fn interpret(&self, reply: Result<Bytes, SendError>) -> AttemptOutcome {
        let worker = self.worker;
        let attempts = self.header.attempt;
        let failed = |reason: String| JobError::Failed {
            worker,
            attempts,
            reason: truncate(reason, REASON_BYTES_MAX),
        };
        match reply {
            Ok(reply) => match unpack::<JobReply>(&reply) {
                Some((JobReply::Done, payload)) => AttemptOutcome::Done(payload),
                Some((JobReply::Failed(reason), rest)) if rest == REJECTED => {
                    AttemptOutcome::Rejected(failed(reason))
                }
                Some((JobReply::Failed(reason), _)) => AttemptOutcome::Failed(failed(reason)),
                Some(_) => AttemptOutcome::Refused,
                None => {
                    AttemptOutcome::Failed(failed("the worker's answer is malformed".to_owned()))
                }
            },
            Err(error) if is_dropped(&error) => AttemptOutcome::Failed(failed(DROPPED.to_owned())),
            Err(error) if error.is_timeout() => AttemptOutcome::Failed(JobError::TooLate {
                may_have_run: error.may_have_arrived() || attempts > 1,
            }),
            Err(error) if error.may_have_arrived() => {
                AttemptOutcome::Failed(JobError::WorkerLost { worker, attempts })
            }
            Err(_) => AttemptOutcome::Refused,
        }
    }
}

/// Whether the worker has dropped a request unanswered.
pub(super) fn is_dropped(error: &SendError) -> bool {
    matches!(
        error,
        SendError::Refused {
            reason: Refusal::Dropped,
            ..
        }
    )
}

/// Waits briefly for a worker to appear in this node's view, which may lag behind the dispatcher's. Returns whether it did.
pub(super) async fn wait_for_worker(workers: &Channel, worker: NodeId) -> bool {
    let appears = async {
        let mut changes = workers.holder_changes().ok()?;
        while changes.next().await? != HolderChange::Came(worker) {}
        Some(())
    };
    let seen = workers
        .core()
        .timeout_at(deadline_in(SEEN_WITHIN), appears)
        .await;
    seen.flatten().is_some()
}

impl Submit {
    pub(super) fn check(&self) -> Result<&RoleName, JobError> {
        let name = self.queue.name.as_ref();
        let name = name.map_err(|error| NotSent::from(error.clone()))?;
        self.queue.core.check_sending(name)?;
        let header_bytes = if self.is_detached() {
            LONG_HEADER_BYTES_MAX
        } else {
            HEADER_BYTES_MAX
        };
        let bytes = self.payload.len() + header_bytes;
        self.queue.core.check_payload(bytes)?;
        self.headers.get().map_err(NotSent::from)?;
        Ok(name)
    }

    /// The size of the payload and the headers, which counts against the backlog's capacity.
    fn bytes(&self) -> usize {
        let headers = self.headers.get();
        self.payload.len() + headers.map_or(0, |headers| headers.encoded().len())
    }

    fn attempts_max(&self) -> u32 {
        self.attempts.unwrap_or(DEFAULT_ATTEMPTS)
    }

    fn pauses(&self) -> BackOff {
        self.back_off
            .as_deref()
            .copied()
            .unwrap_or(BackOff::DEFAULT)
    }

    /// Whether the workers are responsible for retries.
    fn is_detached(&self) -> bool {
        let asks_for_retries = self.attempts.is_some() || self.back_off.is_some();
        self.until_taken && asks_for_retries && self.attempts_max() > 1
    }

    /// The time by which a worker must have started an attempt.
    fn begin_by(&self, submitted: Instant, attempt: u32) -> Option<Instant> {
        let deadline = self.deadline.filter(|_| attempt == 1);
        let times = [deadline, self.timeout].into_iter().flatten();
        times.min().map(|time| submitted + time.min(FOREVER))
    }

    fn end_by(&self, submitted: Instant) -> Instant {
        submitted + self.timeout.unwrap_or(FOREVER).min(FOREVER)
    }

    /// Waits until the backlogs of this node have capacity for the job.
    pub(super) async fn reserve(
        &self,
        submitted: Instant,
    ) -> Result<OwnedSemaphorePermit, JobError> {
        let core = &self.queue.core;
        let permit = core.backlogs().reserve(self.bytes());
        let begin_by = self.begin_by(submitted, 1).unwrap_or(submitted + FOREVER);
        let permit = Box::pin(core.timeout_at(begin_by, permit)).await;
        permit.flatten().ok_or_else(|| NotSent::Full.into())
    }

    /// The error for a job that no worker started in time.
    async fn too_late(&self) -> JobError {
        let workers = match &self.queue.name {
            Ok(name) => super::workers_channel(&self.queue.core, name),
            Err(_) => return JobError::NoWorker,
        };
        let holders = workers.holders().await.unwrap_or_default();
        if holders.is_empty() {
            JobError::NoWorker
        } else {
            JobError::TooLate {
                may_have_run: false,
            }
        }
    }
}

pub(super) fn closed(core: &Core) -> JobError {
    JobError::NotSent(NotSent::Closed(core.closed_reason()))
}
