//! A job at its client: `Submit` waits in the backlog for a slot, sends the job to that worker, and carries out what the job's [`Lifecycle`] decides.

use std::fmt;
use std::future::{Future, IntoFuture, pending, poll_fn};
use std::ops::Range;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use rolecast_membership::{RoleName, RoleNameError};
use rolecast_queue::{BackOff, Decision, Lifecycle, Outcome, RetryPolicy};
use tokio::time::Instant;

use super::attempt::Attempt;
use super::backlog::{Backlog, Paused, Slot};
use super::capacity::JobPermit;
use super::packet::HEADER_BYTES_MAX;
use super::result::{JobError, JobResult};
use crate::error::NotSent;
use crate::node::layer::{Core, Draft, header_setters};
use crate::{Envelope, Node, Outgoing};

/// Ten years: long enough for "no timeout", short enough not to overflow the clock.
const FOREVER: Duration = Duration::from_secs(10 * 365 * 24 * 60 * 60);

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

    /// Gives up after this long, even while a worker runs the job. A [kept](Self::keep) job that is not done by then becomes a dead letter.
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
            attempts: Some(attempts),
            ..self
        }
    }

    /// Sets the back-off after failed attempts: the pause doubles from the start of the range to its end, with up to 50% of random jitter added.
    ///
    /// By default it starts at 100 ms and grows fourfold, up to a minute. A job whose worker has died is retried without a pause. After a second death, or on its last attempt, it runs beside no other such job.
    pub fn back_off(self, pauses: Range<Duration>) -> Self {
        let back_off = Some(Box::new(BackOff::doubling(pauses)));
        Submit { back_off, ..self }
    }
}

impl Outgoing for Submit {
    fn envelope(&mut self) -> Option<Envelope<'_>> {
        self.headers
            .envelope("submit", self.queue.name.as_ref().ok()?)
    }
}

impl IntoFuture for Submit {
    type Output = Result<JobResult, JobError>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move { self.run(|_, _| ()).await })
    }
}

impl Submit {
    /// Reserves backlog capacity for the job, then runs its attempts.
    async fn run(
        &self,
        report: impl Fn(&Lifecycle, Option<Instant>),
    ) -> Result<JobResult, JobError> {
        let submitted = Instant::now();
        // Waiting uses up the task's cooperative budget, so a task that joins n jobs would poll them n²/256 times.
        let permit = match self.try_reserve()? {
            Ok(permit) => permit,
            Err(backlog) => self.reserve(backlog, submitted).await?,
        };
        self.run_attempts(&permit.backlog, submitted, report).await
    }

    /// For a gateway: whether the job would not have to wait for memory. An invalid job fails when it is submitted.
    pub(crate) fn has_room(&self) -> bool {
        let Queue { core, name } = &self.queue;
        let has_room = |name| core.backlogs().has_room(core, name, self.bytes());
        name.as_ref().map_or(true, has_room)
    }

    /// For a gateway: runs the job, unless `recalled` has resolved while no worker has begun it. Then it returns `None`, and the job has not run.
    pub(crate) async fn unless_recalled(
        self,
        recalled: impl Future<Output = ()>,
    ) -> Option<Result<JobResult, JobError>> {
        let is_begun = AtomicBool::new(false);
        let report = |lifecycle: &Lifecycle, _| {
            is_begun.store(lifecycle.may_have_run(), Ordering::Relaxed);
        };
        let withdrawn = async {
            recalled.await;
            // The job runs in this task, so this is polled after each of its changes.
            let is_waiting = || !is_begun.load(Ordering::Relaxed);
            poll_fn(|_| {
                if is_waiting() {
                    Poll::Ready(())
                } else {
                    Poll::Pending
                }
            })
            .await;
        };
        tokio::select! {
            biased;
            result = self.run(report) => Some(result),
            () = withdrawn => None,
        }
    }

    /// Sends the job to workers until it has ended. `report` gets each change of its lifecycle, and when a back-off is over.
    #[expect(
        clippy::manual_async_fn,
        reason = "an `async fn` would keep its arguments twice for each waiting job"
    )]
    pub(super) fn run_attempts(
        &self,
        backlog: &Arc<Backlog>,
        submitted: Instant,
        report: impl Fn(&Lifecycle, Option<Instant>),
    ) -> impl Future<Output = Result<JobResult, JobError>> {
        async move {
            // A million jobs may wait at a time, so all that only a job with an attempt needs is boxed.
            let live = |slot| Box::pin(self.live(backlog, submitted, slot, &report));
            let living = match backlog.take_free().map(live) {
                Some(living) => living,
                None => match self.wait_for_slot(backlog, submitted, None).await {
                    Some(Some(slot)) => Box::pin(self.live(backlog, submitted, *slot, &report)),
                    Some(None) => return Err(closed(&self.queue.core)),
                    None => return Err(Box::pin(self.too_late()).await),
                },
            };
            living.await
        }
    }

    /// `None` if the job's time is over first, and `Some(None)` if the node is closed.
    ///
    /// It is no `async fn`, which would keep its arguments for each waiting job.
    fn wait_for_slot(
        &self,
        backlog: &Arc<Backlog>,
        submitted: Instant,
        lifecycle: Option<&Lifecycle>,
    ) -> impl Future<Output = Option<Option<Box<Slot>>>> {
        let mut queued = backlog.enqueue(
            self.priority,
            submitted,
            lifecycle.map(Lifecycle::restriction),
        );
        let begin_by = self.begin_by(submitted, lifecycle.map_or(1, Lifecycle::attempt));
        let mut time_over =
            begin_by.map(|at| Box::pin(self.queue.core.timeout_at(at, pending::<()>())));
        poll_fn(move |cx| match (queued.poll_slot(cx), &mut time_over) {
            (Poll::Pending, Some(time_over)) => time_over.as_mut().poll(cx).map(|_| None),
            (slot, _) => slot.map(Some),
        })
    }

    /// Carries a job from its first slot to its end.
    async fn live(
        &self,
        backlog: &Arc<Backlog>,
        submitted: Instant,
        mut slot: Slot,
        report: impl Fn(&Lifecycle, Option<Instant>),
    ) -> Result<JobResult, JobError> {
        let core = &self.queue.core;
        let end_by = self.end_by(submitted);
        let mut lifecycle = Lifecycle::new(self.policy());
        let error = loop {
            lifecycle.on_granted(slot.worker);
            report(&lifecycle, None);
            let attempt = self.attempt(backlog, slot, &lifecycle, submitted)?;
            let outcome = attempt.run().await;
            let decision = match outcome {
                Outcome::Interrupted { .. } if self.timeout.is_some() => {
                    break JobError::time_out(&mut lifecycle);
                }
                outcome => backlog.decide(core, &mut lifecycle, outcome),
            };
            match decision {
                Decision::Finish(payload) => {
                    report(&lifecycle, None);
                    return Ok(JobResult::new(
                        payload,
                        slot.worker.node,
                        lifecycle.attempt(),
                    ));
                }
                Decision::GiveUp => break JobError::after_last_attempt(&lifecycle),
                Decision::Requeue => {}
                Decision::Retry(pause) => {
                    let pausing = {
                        let paused = Paused::new(&lifecycle, self.priority, core.id(), pause);
                        report(&lifecycle, Some(paused.due));
                        Box::pin(backlog.pause(core, paused, end_by))
                    };
                    pausing.await;
                    lifecycle.on_due();
                }
            }
            if Instant::now() >= end_by {
                break JobError::time_out(&mut lifecycle);
            }
            report(&lifecycle, None);
            slot = match self
                .wait_for_slot(backlog, submitted, Some(&lifecycle))
                .await
            {
                Some(Some(slot)) => *slot,
                Some(None) if lifecycle.may_have_run() => break JobError::cancel(&mut lifecycle),
                Some(None) => break closed(core),
                None if lifecycle.may_have_run() => break JobError::time_out(&mut lifecycle),
                None => break Box::pin(self.too_late()).await,
            };
        };
        report(&lifecycle, None);
        Err(error)
    }

    fn attempt<'a>(
        &'a self,
        backlog: &'a Arc<Backlog>,
        slot: Slot,
        lifecycle: &'a Lifecycle,
        submitted: Instant,
    ) -> Result<Attempt<'a>, JobError> {
        let end_by = self.end_by(submitted);
        Ok(Attempt {
            core: &self.queue.core,
            backlog,
            slot,
            number: lifecycle.attempt(),
            priority: self.priority,
            restriction: lifecycle.restriction(),
            begin_by: self.begin_by(submitted, lifecycle.attempt()),
            payload: &self.payload,
            headers: self.headers.get().map_err(NotSent::from)?,
            end_by: self.timeout.map(|_| end_by),
            waited: (lifecycle.attempt() == 1).then(|| submitted.elapsed()),
        })
    }
}

impl Submit {
    pub(super) fn check(&self) -> Result<&RoleName, JobError> {
        let name = self.queue.name.as_ref();
        let name = name.map_err(|error| NotSent::from(error.clone()))?;
        self.queue.core.check_sending(name)?;
        let bytes = self.payload.len() + HEADER_BYTES_MAX;
        self.queue.core.check_payload(bytes)?;
        self.headers.get().map_err(NotSent::from)?;
        Ok(name)
    }

    /// The size of the payload and the headers, which counts against the backlog's capacity.
    fn bytes(&self) -> usize {
        let headers = self.headers.get();
        self.payload.len() + headers.map_or(0, |headers| headers.encoded().len())
    }

    fn policy(&self) -> RetryPolicy {
        RetryPolicy::in_memory(self.attempts, self.back_off.as_deref().copied())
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

    /// Checks the job, and counts it in its queue's backlog. Returns that backlog instead if it has no room.
    pub(super) fn try_reserve(&self) -> Result<Result<JobPermit, Arc<Backlog>>, JobError> {
        let core = &self.queue.core;
        let backlog = core.backlogs().of(core, self.check()?);
        Ok(JobPermit::try_new(backlog, self.bytes()))
    }

    /// Waits until a backlog has room for the job.
    pub(super) async fn reserve(
        &self,
        backlog: Arc<Backlog>,
        submitted: Instant,
    ) -> Result<JobPermit, JobError> {
        let permit = JobPermit::wait(backlog, self.bytes());
        let begin_by = self.begin_by(submitted, 1).unwrap_or(submitted + FOREVER);
        let permit = Box::pin(self.queue.core.timeout_at(begin_by, permit)).await;
        permit.ok_or_else(|| NotSent::Full.into())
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
