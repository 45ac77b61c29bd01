//! Submitting jobs.

use std::fmt;
use std::future::{Future, IntoFuture, poll_fn};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use rolecast_membership::{NodeId, RoleName, RoleNameError};
use rolecast_protocol::Refusal;
use rolecast_queue::canary::{Canary, is_planted};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;

use super::outcome::{JobError, JobResult};
use super::packet::{
    HEAD_BYTES_MAX, JobEnd, JobHead, REASON_BYTES_MAX, ToWorker, pack, shorten, unpack,
};
use crate::channel::Channel;
use crate::driver::shared::Shared;
use crate::error::{NotSent, SendError};
use crate::mesh::holders::HolderChange;
use crate::node::Node;
use crate::runtime::clock::{deadline_in, timeout_at};
use crate::runtime::{clock, watch};

/// A worker that this node does not see within this time has gone.
const SEEN_WITHIN: Duration = Duration::from_millis(500);
/// How often a job is tried unless it says otherwise.
pub(super) const ATTEMPTS: u32 = 3;
/// The pause after a first failure; after each further one it is four times as long.
const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// Ten years, which the runtime's clock can still add up.
const FOR_EVER: Duration = Duration::from_secs(10 * 365 * 24 * 60 * 60);

/// The pause after so many failures.
pub(super) fn pause_after(failures: u32) -> Duration {
    let factor = 4_u32.saturating_pow(failures.saturating_sub(1));
    PAUSE_MIN.saturating_mul(factor).min(PAUSE_MAX)
}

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
            shared: Arc::clone(self.shared()),
            name: RoleName::new(name.as_ref()),
        }
    }
}

/// A handle on a queue; see [`Node::queue`].
#[derive(Clone)]
pub struct Queue {
    pub(super) shared: Arc<Shared>,
    pub(super) name: Result<RoleName, RoleNameError>,
}

impl Queue {
    /// Submits a job, and resolves to its result once a worker has done it.
    ///
    /// The job waits in this process until a worker is free, without a limit unless [`timeout`](Submit::timeout) or [`deadline`](Submit::deadline) sets one.
    pub fn submit(&self, payload: impl Into<Bytes>) -> Submit {
        Submit {
            queue: self.clone(),
            payload: payload.into(),
            priority: 0,
            deadline: None,
            timeout: None,
            attempts: ATTEMPTS,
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
/// Dropped before it resolved, the job is not begun if no worker has it, and [cancelled](super::Job::cancelled) otherwise.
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
    queue: Queue,
    payload: Bytes,
    priority: u8,
    deadline: Option<Duration>,
    timeout: Option<Duration>,
    attempts: u32,
    until_taken: bool,
}

impl Submit {
    /// Sets the priority: the job goes before all jobs with a smaller one. The default is 0.
    pub fn priority(self, priority: u8) -> Self {
        Submit { priority, ..self }
    }

    /// Fails with [`JobError::TooLate`] or [`JobError::NoWorker`] if no worker has begun with the job after this long.
    pub fn deadline(self, deadline: Duration) -> Self {
        let deadline = Some(deadline);
        Submit { deadline, ..self }
    }

    /// Gives up after this long, also while a worker has the job.
    pub fn timeout(self, timeout: Duration) -> Self {
        let timeout = Some(timeout);
        Submit { timeout, ..self }
    }

    /// Sets how often the job is tried at most, if a worker reports a failure or dies with it. The default is 3.
    ///
    /// With one attempt it runs at most once.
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
            attempts: attempts.max(1),
            ..self
        }
    }

    /// Resolves as soon as a worker has taken the job, without its result. If that worker dies, the job is lost.
    pub fn until_taken(self) -> Self {
        Submit {
            until_taken: true,
            ..self
        }
    }

    /// Submits the job without waiting for it; the ticket tracks its progress.
    ///
    /// Dropped before it resolved, nothing is submitted.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use rolecast::{MeshSecret, Node};
    /// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").start().await?;
    /// use rolecast::{JobError, TicketState};
    ///
    /// let ticket = node.queue("resize").submit("a photo").later().await?;
    /// assert_eq!(ticket.status(), TicketState::Waits);
    /// ticket.cancel();
    /// assert!(matches!(ticket.result().await, Err(JobError::Cancelled { .. })));
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Nothing was submitted: the name of the queue is invalid, the payload is too large, or the node is closed.
    pub async fn later(self) -> Result<Ticket, JobError> {
        let shared = Arc::clone(&self.queue.shared);
        self.check()?;
        if *shared.watch_closed().borrow() {
            return Err(closed(&shared));
        }
        let room = self.reserve().await?;
        let state = watch::Sender::new(Progress::default());
        let progress = state.subscribe();
        let cancelled = state.clone();
        let ending = Ending(state);
        shared.spawn(async move {
            let says = |now| {
                ending.0.send_modify(|progress| {
                    progress.has_run |= now != TicketState::Waits;
                    progress.state = now;
                });
            };
            let mut running = pin!(self.bring(says));
            let result = poll_fn(|cx| match is_cancelled(&ending.0, cx) {
                Some(may_have_run) => Poll::Ready(Err(JobError::Cancelled { may_have_run })),
                None => running.as_mut().poll(cx),
            });
            let result = result.await;
            drop(room);
            ending.end(result);
        });
        Ok(Ticket {
            shared,
            progress,
            cancelled,
        })
    }

    fn check(&self) -> Result<&RoleName, JobError> {
        let name = self.queue.name.as_ref();
        let name = name.map_err(|error| NotSent::from(error.clone()))?;
        self.queue.shared.restrictions.check_sending(name)?;
        self.queue
            .shared
            .check_payload(self.payload.len() + HEAD_BYTES_MAX)?;
        Ok(name)
    }

    /// Until when a worker has to have begun with it.
    fn begin_by(&self, submitted: Instant) -> Option<Instant> {
        let times = [self.deadline, self.timeout].into_iter().flatten();
        times.min().map(|time| submitted + time.min(FOR_EVER))
    }

    /// Waits until this process has room for the job.
    async fn reserve(&self) -> Result<OwnedSemaphorePermit, JobError> {
        let shared = &self.queue.shared;
        let room = shared.backlogs.reserve(self.payload.len());
        let now = Instant::now();
        let begin_by = self.begin_by(now).unwrap_or(now + FOR_EVER);
        let room = Box::pin(timeout_at(shared, begin_by, room)).await;
        room.flatten().ok_or_else(|| NotSent::Full.into())
    }

    /// Waits for room in this process, and then for a worker.
    async fn run(self) -> Result<JobResult, JobError> {
        let _room = self.reserve().await?;
        self.bring(|_| ()).await
    }

    /// Sends the job to workers until one has done it, and reports its progress.
    async fn bring(&self, says: impl Fn(TicketState)) -> Result<JobResult, JobError> {
        let shared = &self.queue.shared;
        let backlog = shared.backlogs.of(shared, self.check()?);
        let submitted = Instant::now();
        let mut attempt = 1;
        loop {
            says(TicketState::Waits);
            let mut turn = backlog.enter(self.priority, submitted);
            // A million jobs may wait at a time, so state that few of them need is boxed.
            let waited = match self.begin_by(submitted) {
                Some(begin_by) => Box::pin(timeout_at(shared, begin_by, turn.wait())).await,
                None => Some(turn.wait().await),
            };
            let slot = match waited {
                Some(Some(slot)) => slot,
                Some(None) if attempt > 1 => {
                    return Err(JobError::Cancelled { may_have_run: true });
                }
                Some(None) => return Err(closed(shared)),
                None => {
                    drop(turn);
                    return Err(Box::pin(self.too_late(attempt > 1)).await);
                }
            };
            drop(turn);
            says(TicketState::Runs {
                worker: slot.worker,
                attempt,
            });
            let head = JobHead {
                attempt,
                priority: self.priority,
                is_awaited: !self.until_taken,
                is_granted: slot.is_granted,
                is_followed: !self.until_taken && slot.may_be_used_again(),
            };
            let end_by = submitted + self.timeout.unwrap_or(FOR_EVER).min(FOR_EVER);
            let handed = Box::pin(hand_over(
                super::workers(shared, self.check()?),
                slot.worker,
                pack(&ToWorker::Job(head), &self.payload),
                end_by,
            ));
            let error = match handed.await {
                Handed::Done(payload) => {
                    if !self.until_taken {
                        backlog.reuse(*slot);
                    }
                    return Ok(JobResult {
                        payload,
                        worker: slot.worker,
                        attempts: attempt,
                    });
                }
                Handed::Refused => continue,
                Handed::Failed(error) => error,
            };
            let attempts = self.attempts + u32::from(is_planted(Canary::OneAttemptMore));
            if attempt >= attempts || Instant::now() >= end_by {
                return Err(error.after(attempt));
            }
            let has_failed = matches!(error, JobError::Failed { .. });
            drop(error);
            attempt += 1;
            if has_failed {
                Box::pin(clock::pause(shared, pause_after(attempt - 1))).await;
            }
        }
    }

    /// Why no worker has begun with the job in time.
    async fn too_late(&self, may_have_run: bool) -> JobError {
        let workers = match &self.queue.name {
            Ok(name) => super::workers(&self.queue.shared, name),
            Err(_) => return JobError::NoWorker,
        };
        let holders = workers.holders().await.unwrap_or_default();
        match holders.is_empty() && !may_have_run {
            true => JobError::NoWorker,
            false => JobError::TooLate { may_have_run },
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

/// What has become of one attempt.
enum Handed {
    Done(Bytes),
    /// The worker has not begun with it.
    Refused,
    Failed(JobError),
}

/// Gives a job to a worker, and waits for its end.
async fn hand_over(workers: Channel, worker: NodeId, job: Bytes, end_by: Instant) -> Handed {
    let within = || end_by.saturating_duration_since(Instant::now());
    let request = || workers.request(job.clone()).to(worker).timeout(within());
    let mut reply = request().await;
    if let Err(SendError::NotSent(NotSent::NoHolder { .. })) = reply {
        // The dispatcher has heard of the worker before this node.
        let is_seen = async {
            let mut changes = workers.holder_changes().ok()?;
            while changes.next().await? != HolderChange::Came(worker) {}
            Some(())
        };
        timeout_at(&workers.shared, deadline_in(SEEN_WITHIN), is_seen).await;
        reply = request().await;
    }
    let failed = |reason: String| {
        Handed::Failed(JobError::Failed {
            worker,
            attempts: 1,
            reason,
        })
    };
    match reply {
        Ok(reply) => match unpack::<JobEnd>(&reply.payload) {
            Some((JobEnd::Done, payload)) => Handed::Done(payload),
            Some((JobEnd::Failed(reason), _)) => failed(shorten(reason, REASON_BYTES_MAX)),
            Some((JobEnd::Busy | JobEnd::Again | JobEnd::Over, _)) => Handed::Refused,
            None => failed("it has answered with something else".to_owned()),
        },
        Err(SendError::Refused {
            reason: Refusal::Dropped,
            ..
        }) => failed("it has dropped the job without a word".to_owned()),
        Err(error) if error.is_timeout() => Handed::Failed(JobError::TooLate {
            may_have_run: error.may_have_arrived(),
        }),
        Err(error) if error.may_have_arrived() && !is_planted(Canary::LostIsRefused) => {
            Handed::Failed(JobError::WorkerLost {
                worker,
                attempts: 1,
            })
        }
        Err(_) => Handed::Refused,
    }
}

pub(super) fn closed(shared: &Shared) -> JobError {
    JobError::NotSent(NotSent::Closed(shared.closed_reason()))
}

/// The progress of a job.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum TicketState {
    /// No worker has it.
    #[default]
    Waits,
    /// A worker has it.
    Runs {
        /// Which one.
        worker: NodeId,
        /// Which attempt it is, from 1.
        attempt: u32,
    },
    /// It has a result, or an error.
    Ended,
}

#[derive(Clone, Debug, Default)]
struct Progress {
    state: TicketState,
    is_cancelled: bool,
    /// Whether a worker has had it.
    has_run: bool,
    /// Wakes the job's task when it is cancelled.
    task: Option<Waker>,
    result: Option<Box<Result<JobResult, JobError>>>,
}

/// Ends a job's ticket at the latest when its task ends, which may happen at any time on a closed node.
struct Ending(watch::Sender<Progress>);

impl Ending {
    fn end(&self, result: Result<JobResult, JobError>) {
        self.0.send_modify(|progress| {
            progress.state = TicketState::Ended;
            progress.task = None;
            progress.result.get_or_insert_with(|| Box::new(result));
        });
    }
}

impl Drop for Ending {
    fn drop(&mut self) {
        if self.0.borrow().result.is_none() {
            let may_have_run = self.0.borrow().has_run;
            self.end(Err(JobError::Cancelled { may_have_run }));
        }
    }
}

/// If the job is cancelled, whether a worker may have begun it. Otherwise registers the task to be woken on cancellation.
fn is_cancelled(state: &watch::Sender<Progress>, cx: &Context<'_>) -> Option<bool> {
    let mut cancelled = None;
    state.send_if_modified(|progress| {
        cancelled = progress.is_cancelled.then_some(progress.has_run);
        if !progress
            .task
            .as_ref()
            .is_some_and(|task| task.will_wake(cx.waker()))
        {
            progress.task = Some(cx.waker().clone());
        }
        false
    });
    cancelled
}

/// A job that was submitted; see [`Submit::later`]. Dropping the ticket does not cancel the job.
#[derive(Clone)]
pub struct Ticket {
    shared: Arc<Shared>,
    progress: watch::Receiver<Progress>,
    cancelled: watch::Sender<Progress>,
}

impl Ticket {
    /// The progress of the job.
    #[must_use]
    pub fn status(&self) -> TicketState {
        self.progress.borrow().state
    }

    /// Waits for the job's result.
    ///
    /// Cancel safe.
    ///
    /// # Errors
    /// As for [`Queue::submit`].
    pub async fn result(&self) -> Result<JobResult, JobError> {
        let mut progress = self.progress.clone();
        let ended = progress.wait_for(|progress| progress.result.is_some());
        let ended = ended.await.ok().and_then(|ended| ended.result.clone());
        ended.map_or_else(|| Err(closed(&self.shared)), |ended| *ended)
    }

    /// Cancels the job. A worker that has it is [told](super::Job::cancelled).
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use rolecast::{MeshSecret, Node};
    /// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").start().await?;
    /// let photo = node.queue("resize").submit("a photo").later().await?;
    /// photo.cancel();
    /// assert!(photo.result().await.is_err_and(|error| !error.may_have_run()));
    /// # Ok(())
    /// # }
    /// ```
    pub fn cancel(&self) {
        let mut task = None;
        self.cancelled.send_modify(|progress| {
            progress.is_cancelled = true;
            task = progress.task.take();
        });
        if let Some(task) = task {
            task.wake();
        }
    }
}

impl fmt::Debug for Ticket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Ticket")
            .field("status", &self.status())
            .finish_non_exhaustive()
    }
}
