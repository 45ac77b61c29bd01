//! Tickets, which track jobs that are submitted in the background.

use std::fmt;
use std::future::poll_fn;
use std::pin::pin;
use std::task::{Context, Poll, Waker};

use rolecast_membership::NodeId;
use rolecast_queue::{JobPhase, JobStatus, Lifecycle};
use tokio::time::Instant;

use super::result::{JobError, JobResult};
use super::submit::{Submit, closed};
use crate::runtime::watch;

impl Submit {
    /// Submits the job in the background; the ticket tracks its progress, and waits for its result.
    ///
    /// The job is in the memory of this process, and ends with its node: [`Node::shutdown`](crate::Node::shutdown) cancels it, and then returns [`ClosedReason::Unsent`](crate::ClosedReason::Unsent).
    /// [Keep](Self::keep) a job whose result you do not wait for.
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
    /// Nothing was submitted: the name of the queue is invalid, the payload is too large, a header is invalid, or the node is closed.
    pub async fn later(self) -> Result<Ticket, JobError> {
        let core = self.queue.core.clone();
        let reserved = self.try_reserve()?;
        if *core.watch_closed().borrow() {
            return Err(closed(&core));
        }
        let submitted = Instant::now();
        let permit = match reserved {
            Ok(permit) => permit,
            Err(backlog) => self.reserve(backlog, submitted).await?,
        };
        // A loop that submits must let the jobs' tasks run.
        tokio::task::coop::consume_budget().await;
        let (sender, ticket) = TicketSender::with_ticket();
        core.note_job_begun();
        core.spawn(async move {
            let result = {
                let report = |lifecycle: &_, due| sender.report(lifecycle, due);
                let mut running = pin!(self.run_attempts(&permit.backlog, submitted, report));
                poll_fn(|cx| match sender.poll_cancelled(cx) {
                    Some(cancelled) => Poll::Ready(Err(cancelled)),
                    None => running.as_mut().poll(cx),
                })
                .await
            };
            drop(permit);
            self.queue.core.note_job_ended();
            sender.end(result);
        });
        Ok(ticket)
    }
}

/// The progress of a job.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum TicketState {
    /// The job waits for a worker.
    #[default]
    Waits,
    /// A worker runs the job.
    Runs {
        /// The worker.
        worker: NodeId,
        /// The number of the attempt, from 1.
        attempt: u32,
    },
    /// The job has a result or an error.
    Ended,
}

#[derive(Clone, Debug, Default)]
struct Progress {
    /// `None` before the first attempt.
    lifecycle: Option<Box<ShownLifecycle>>,
    is_cancelled: bool,
    /// Wakes the job's task when it is cancelled.
    task: Option<Waker>,
    result: Option<Box<Result<JobResult, JobError>>>,
}

/// A job's lifecycle, and when its back-off is over.
#[derive(Clone, Debug)]
pub(super) struct ShownLifecycle {
    pub(super) lifecycle: Lifecycle,
    pub(super) due: Option<Instant>,
}

impl ShownLifecycle {
    pub(super) fn status(&self) -> JobStatus {
        let mut status = self.lifecycle.status();
        let due = self.due.filter(|_| status.phase == JobPhase::Retrying);
        status.due_in = due.map(|due| due.saturating_duration_since(Instant::now()));
        status
    }
}

impl Progress {
    fn cancel(&mut self) -> JobError {
        match &mut self.lifecycle {
            Some(shown) => JobError::cancel(&mut shown.lifecycle),
            None => JobError::Cancelled {
                may_have_run: false,
            },
        }
    }

    fn end(&mut self, result: Result<JobResult, JobError>) {
        self.task = None;
        self.result = Some(Box::new(result));
    }
}

/// Updates a ticket. Dropping it ends the ticket, because a closed node may drop the job's task at any time.
struct TicketSender(watch::Sender<Progress>);

impl TicketSender {
    /// Creates a sender and its ticket.
    fn with_ticket() -> (Self, Ticket) {
        let state = watch::Sender::new(Progress::default());
        let progress = state.clone();
        (TicketSender(state), Ticket { progress })
    }

    fn report(&self, lifecycle: &Lifecycle, due: Option<Instant>) {
        let lifecycle = lifecycle.clone();
        // Only the result is awaited.
        self.0.send_if_modified(|progress| {
            progress.lifecycle = Some(Box::new(ShownLifecycle { lifecycle, due }));
            false
        });
    }

    /// If the job is cancelled, its error. Otherwise registers the task to be woken on cancellation.
    fn poll_cancelled(&self, cx: &Context<'_>) -> Option<JobError> {
        let mut cancelled = None;
        self.0.send_if_modified(|progress| {
            cancelled = progress.is_cancelled.then(|| progress.cancel());
            let task = progress.task.as_ref();
            if !task.is_some_and(|task| task.will_wake(cx.waker())) {
                progress.task = Some(cx.waker().clone());
            }
            false
        });
        cancelled
    }

    fn end(&self, result: Result<JobResult, JobError>) {
        self.0.send_modify(|progress| progress.end(result));
    }
}

impl Drop for TicketSender {
    fn drop(&mut self) {
        if self.0.borrow().result.is_none() {
            self.0.send_modify(|progress| {
                let cancelled = progress.cancel();
                progress.end(Err(cancelled));
            });
        }
    }
}

/// A job that was submitted; see [`Submit::later`]. Dropping the ticket does not cancel the job.
#[derive(Clone)]
pub struct Ticket {
    /// A single pointer, since a program may hold a million tickets. Cancelling writes to it.
    progress: watch::Sender<Progress>,
}

impl Ticket {
    /// Whether the job waits, runs or has ended; [`job_status`](Self::job_status) tells more.
    #[must_use]
    pub fn status(&self) -> TicketState {
        let progress = self.progress.borrow();
        let status = progress
            .lifecycle
            .as_ref()
            .map(|shown| shown.lifecycle.status());
        match status.and_then(|status| Some((status.worker?, status.attempt))) {
            _ if progress.result.is_some() => TicketState::Ended,
            Some((worker, attempt)) => TicketState::Runs { worker, attempt },
            None => TicketState::Waits,
        }
    }

    /// Where the job is in its lifecycle, and why its last attempt has failed.
    #[must_use]
    pub fn job_status(&self) -> JobStatus {
        let progress = self.progress.borrow();
        let mut status = progress
            .lifecycle
            .as_deref()
            .map(ShownLifecycle::status)
            .unwrap_or_default();
        if let Some(Err(error)) = progress.result.as_deref()
            && !status.phase.has_ended()
        {
            status.phase = error.phase();
        }
        status
    }

    /// Waits for the job's result.
    ///
    /// Cancel safe.
    ///
    /// # Errors
    /// As for [`Queue::submit`](super::Queue::submit).
    pub async fn result(&self) -> Result<JobResult, JobError> {
        let mut progress = self.progress.subscribe();
        let ended = progress.wait_for(|progress| progress.result.is_some());
        let ended = ended.await.ok().and_then(|ended| ended.result.clone());
        *ended.expect("the ticket is a sender too, so the wait ends only with a result")
    }

    /// Cancels the job. A worker that runs it is [notified](super::Job::cancelled).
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
        self.progress.send_modify(|progress| {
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
