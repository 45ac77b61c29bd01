//! A running job, from when the worker's program takes it until its outcome is sent.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use rolecast_membership::{NodeId, RoleName};
use rolecast_queue::{LEASES, Outcome, split_traceback, truncate, with_traceback};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use super::attempt::DROPPED;
use super::keyed::{Assembly, Parts};
use super::leases::{INTERRUPTED, Lease};
use super::packet::{HEADER_BYTES_MAX, JobHeader, KeptJob, REASON_BYTES_MAX, reply_of};
use super::worker::WorkerState;
use crate::error::ReplyError;
use crate::node::layer::{Busy, header_getter};
use crate::runtime::clock::deadline_in;
use crate::runtime::mutex::Mutex;
use crate::{Headers, Replying, Responder};

/// The grace period after the time limit, after which the job fails without the program. A program that stops within it does not overlap with the retry.
const STOPS_WITHIN: Duration = Duration::from_secs(1);
/// How long a slot stays reserved for the next job of the same client.
const SLOT_RESERVED_FOR: Duration = Duration::from_millis(1);

/// What a client's program has submitted.
#[derive(Clone)]
pub(super) struct Content {
    pub(super) payload: Bytes,
    pub(super) headers: Headers,
    pub(super) kept: Option<Box<KeptJob>>,
    /// See [`Restriction::is_suspect`](rolecast_queue::Restriction::is_suspect).
    pub(super) is_suspect: bool,
    pub(super) is_isolated: bool,
    /// How long it may wait for the program, if its client has a deadline.
    pub(super) begins_within: Option<Duration>,
    /// Whether the worker for which it was granted has gone. If another ran it, its client would blame the wrong one for a failure.
    pub(super) has_lost_worker: bool,
}

/// A job to be done; see [`Node::worker`](crate::Node::worker).
///
/// A job that is dropped without being ended has failed.
#[must_use = "dropped, it has failed"]
pub struct Job {
    /// Its number at its worker.
    number: u64,
    header: JobHeader,
    content: Content,
    from: NodeId,
    worker: Arc<WorkerState>,
    assembly: Option<Arc<Assembly>>,
    lease: Option<Arc<Lease>>,
    reply_to: Arc<SharedReplyTo>,
    limit: Option<TimeLimit>,
    taken_at: Instant,
    /// Whether the program has ended the job.
    has_ended: bool,
    /// Whether a typed worker writes its result as JSON.
    pub(crate) wants_json: bool,
    _busy: Busy,
}

impl Job {
    pub(super) fn new(
        number: u64,
        header: JobHeader,
        content: Content,
        from: NodeId,
        worker: Arc<WorkerState>,
        reply_to: ReplyTo,
    ) -> Self {
        let assembly = match &reply_to {
            ReplyTo::Keyed(assembly) => Some(Arc::clone(assembly)),
            _ => None,
        };
        let lease = match &reply_to {
            ReplyTo::Leased(lease) => Some(Arc::clone(lease)),
            _ => None,
        };
        let reply_to = Arc::new(Mutex::new(Some(reply_to)));
        Job {
            _busy: worker.core.mark_busy(),
            header,
            content,
            from,
            limit: worker
                .time_limit
                .map(|time| TimeLimit::start(&worker, &reply_to, time)),
            worker,
            number,
            assembly,
            lease,
            reply_to,
            taken_at: Instant::now(),
            has_ended: false,
            wants_json: false,
        }
    }

    /// The submitted payload; empty if clients [send parts](Self::parts).
    #[must_use]
    pub fn payload(&self) -> &Bytes {
        &self.content.payload
    }

    header_getter!();

    /// The [headers](super::Submit::header) that the job was submitted with, on every attempt.
    ///
    /// A keyed job has those of the client that [started](Self::origin) it.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use rolecast::{MeshSecret, Node};
    /// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").start().await?;
    /// let mut jobs = node.worker("resize").await?;
    /// let _photo = node.queue("resize").submit("a photo").header("Tenant", "acme").later().await?;
    ///
    /// let job = jobs.next().await.ok_or("the node is up")?;
    /// assert_eq!(job.header("tenant"), Some("acme"));
    /// assert!(job.headers().iter().eq([("tenant", "acme")]));
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn headers(&self) -> &Headers {
        &self.content.headers
    }

    /// The queue from which the worker has taken the job. For a kept message, see [`kept`](Self::kept).
    #[must_use]
    pub fn queue(&self) -> &RoleName {
        &self.worker.queue
    }

    /// The client that submitted the job, or that started it if it is keyed.
    #[must_use]
    pub fn origin(&self) -> NodeId {
        self.from
    }

    /// The number of this attempt, from 1. If an earlier worker died, it may have done part of the job.
    #[must_use]
    pub fn attempt(&self) -> u32 {
        self.header.attempt
    }

    /// Where the job lies on disk, if it is a [kept message](crate::Channel::keep) or a [kept job](super::Submit::keep).
    #[must_use]
    pub fn kept(&self) -> Option<&KeptJob> {
        self.content.kept.as_deref()
    }

    pub(crate) fn expects_result(&self) -> bool {
        self.kept().is_none_or(|kept| kept.has_result)
    }

    /// The job's priority.
    #[must_use]
    pub fn priority(&self) -> u8 {
        self.header.priority
    }

    /// The time left until the job's [time limit](super::StartWorker::time_limit), if it has one.
    #[must_use]
    pub fn time_left(&self) -> Option<Duration> {
        let limit = self.limit.as_ref()?;
        Some(limit.at.saturating_duration_since(Instant::now()))
    }

    /// Ends the job with a result; resolves when that is in flight.
    /// For a kept job it resolves when the keepers have stored the result, unless the worker has further jobs to go on with.
    /// At a worker that has stopped, it waits for the keepers for ten seconds ([`ReplyError::NotStored`]).
    /// Dropped before it resolved, the result may or may not have been sent.
    ///
    /// # Errors
    /// The result is not delivered: it is too large ([`ReplyError::TooLarge`]), which [rejects](Self::reject) the job; the client no longer waits for it, or the time limit has passed ([`ReplyError::Gone`]); or this node is closed.
    pub async fn done(mut self, result: impl Into<Bytes>) -> Result<(), ReplyError> {
        let result: Bytes = result.into();
        // For a single client, only the one byte of `JobReply::Done` precedes the result.
        let header_bytes = if self.assembly.is_some() {
            HEADER_BYTES_MAX
        } else {
            1
        };
        let limit = self.worker.core.limits().payload_bytes_max;
        let bytes = result.len();
        let max = limit.saturating_sub(header_bytes);
        if bytes <= max {
            return self.end(Outcome::Done(result)).await;
        }
        let reason = format!("its result of {bytes} bytes is too large: {max} are allowed");
        self.end(Outcome::Rejected(reason)).await?;
        Err(ReplyError::TooLarge { bytes, max })
    }

    /// Fails the job with this reason. It is retried, unless this was its last attempt.
    /// Dropped before it resolved, the failure may or may not have been sent.
    ///
    /// # Errors
    /// The client no longer waits ([`ReplyError::Gone`]), or this node is closed.
    pub async fn failed(mut self, reason: impl fmt::Display) -> Result<(), ReplyError> {
        let reason = failure_text(&reason.to_string(), self.lease.is_some());
        self.end(Outcome::Failed(reason)).await
    }

    /// As [`failed`](Self::failed), but without a retry: for a job that can never succeed.
    /// Dropped before it resolved, the failure may or may not have been sent.
    ///
    /// # Errors
    /// As for [`failed`](Self::failed).
    pub async fn reject(mut self, reason: impl fmt::Display) -> Result<(), ReplyError> {
        let reason = failure_text(&reason.to_string(), self.lease.is_some());
        self.end(Outcome::Rejected(reason)).await
    }

    /// Fails the attempt because a gateway's client has died while it had the job.
    /// Dropped before it resolved, the failure may or may not have been sent.
    ///
    /// # Errors
    /// As for [`failed`](Self::failed).
    pub(crate) async fn crashed(mut self, reason: impl fmt::Display) -> Result<(), ReplyError> {
        let reason = truncate(reason.to_string(), REASON_BYTES_MAX);
        self.end(Outcome::Crashed(reason)).await
    }

    /// Requeues the job for this worker or another one. This does not count against its attempts, but a kept job comes again with a higher number.
    /// The program thereby states that the job may be begun again, even if it has only one attempt; otherwise, [fail](Self::failed) it.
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
    pub fn give_back(self) {
        let outcome = if self.lease.is_some() {
            Outcome::Interrupted { is_counted: false }
        } else {
            Outcome::Returned
        };
        self.requeue(outcome);
    }

    /// Requeues a job that a gateway's client never received. The attempt number stays the same.
    pub(crate) fn put_back(self) {
        self.requeue(Outcome::Returned);
    }

    /// For a gateway: the id by which any node finds this attempt, if it has a lease.
    #[must_use]
    pub(crate) fn share_attempt(&self, time_limit: Option<Duration>) -> Option<u64> {
        self.lease().map(|lease| lease.share(time_limit))
    }

    /// For a gateway: whether the attempt has ended at the keepers, or its client has gone on through another node.
    #[must_use]
    pub(crate) fn is_disowned(&self) -> bool {
        self.lease().is_some_and(Lease::is_disowned)
    }

    /// For a gateway that stops: leaves a job with a lease to its client, which continues through another node.
    pub(crate) async fn detach(mut self) {
        if let Some(lease) = &self.lease {
            lease.detach().await;
            if self.take_reply_to().is_some() {
                self.worker.record_outcome(&Outcome::Lost, false);
            }
        }
    }

    /// For a worker that stops a program in the middle of its job: gives the job back, unless it may be begun only once.
    pub(crate) fn interrupt(self) {
        if self.lease().is_some_and(|lease| lease.terms.runs_once) {
            self.requeue(Outcome::Rejected(INTERRUPTED.to_owned()));
        } else {
            self.give_back();
        }
    }

    /// For a gateway: how long its client has to stop, if later jobs wait for this one.
    #[must_use]
    pub(crate) fn last_lease(&self) -> Option<Duration> {
        self.lease()
            .filter(|lease| lease.terms.is_ordered)
            .map(|lease| lease.terms.last_lease())
    }

    /// For a gateway: how long its client may rely on a sign of life from this node, if the job has a lease.
    #[must_use]
    pub(crate) fn lease_valid_for(&self) -> Option<Duration> {
        self.lease().map(|lease| lease.terms.valid_for())
    }

    fn lease(&self) -> Option<&Lease> {
        self.lease.as_deref()
    }

    fn requeue(mut self, outcome: Outcome) {
        // A job that is overdue cannot be requeued, and fails when it is dropped.
        if self.overdue().is_none()
            && let Some(reply_to) = self.take_reply_to()
        {
            self.worker.release_slot();
            self.worker.send_outcome(reply_to, outcome);
            self.worker.changed.notify_one();
        }
    }

    /// As [`failed`](Self::failed), without waiting.
    pub(crate) fn fail_now(&mut self, reason: impl fmt::Display) {
        self.record_run();
        if let Some(reply_to) = self.take_reply_to() {
            let failed = || Outcome::Failed(truncate(reason.to_string(), REASON_BYTES_MAX));
            deliver_now(
                &self.worker,
                reply_to,
                self.overdue().unwrap_or_else(failed),
            );
        }
    }

    /// A job that is given back has not run, and is not recorded.
    fn record_run(&self) {
        let is_kept = self.content.kept.is_some();
        let now = Instant::now();
        self.worker.runs.record(is_kept, now - self.taken_at);
        if is_kept {
            self.worker.on_kept_run(self.taken_at, now);
        }
    }

    /// The outcome of the job if its time limit has passed.
    fn overdue(&self) -> Option<Outcome> {
        let limit = self
            .worker
            .time_limit
            .filter(|_| self.time_left() == Some(Duration::ZERO));
        limit.map(overdue)
    }

    /// Takes the destination of the outcome. If the time limit has already ended the job, frees its slot and returns `None`.
    fn take_reply_to(&mut self) -> Option<ReplyTo> {
        self.has_ended = true;
        let reply_to = self.reply_to.lock().take();
        if reply_to.is_none() {
            self.worker.release_slot();
            self.worker.changed.notify_one();
        }
        reply_to
    }

    async fn end(&mut self, outcome: Outcome) -> Result<(), ReplyError> {
        self.record_run();
        let reply_to = self.take_reply_to().ok_or(ReplyError::Gone)?;
        let overdue = self.overdue();
        let is_overdue = overdue.is_some();
        let outcome = overdue.unwrap_or(outcome);
        let reserves_slot = self.header.reserves_slot;
        // Programs move this future into a task for each job, so the rarer ends are boxed.
        match reply_to {
            ReplyTo::Client(responder) => {
                reply(&self.worker, responder, &outcome, reserves_slot).await?;
            }
            ReplyTo::Leased(lease) => {
                self.worker.record_outcome(&outcome, reserves_slot);
                Box::pin(lease.deliver(outcome)).await?;
            }
            keyed @ ReplyTo::Keyed(_) => {
                Box::pin(deliver(&self.worker, keyed, outcome, reserves_slot)).await?;
            }
        }
        if is_overdue {
            Err(ReplyError::Gone)
        } else {
            Ok(())
        }
    }

    /// The key of a job to which many clients send parts; `None` if a single client submitted the job.
    #[must_use]
    pub fn key(&self) -> Option<&str> {
        Some(self.assembly.as_ref()?.key.as_str())
    }

    /// The parts that clients send for a job with a [key](Self::key), interleaved as they arrive. A job without a key has none.
    #[must_use]
    pub fn parts(&self) -> Parts {
        Parts::new(self.assembly.clone())
    }

    /// Resolves when the job is not awaited any more: its client has cancelled it or has gone, its time limit has passed, or the keyed job was abandoned or starts over.
    /// A kept job goes on while the keepers are away, unless it has an order and its [lease](crate::Subscribe::lease) runs out.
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
        match &self.limit {
            Some(limit) => {
                self.worker
                    .core
                    .timeout_at(limit.at, self.abandoned())
                    .await;
            }
            None => self.abandoned().await,
        }
    }

    async fn abandoned(&self) {
        if let Some(assembly) = &self.assembly {
            return assembly.lost().await;
        }
        if let Some(lease) = &self.lease {
            return lease.cancelled().await;
        }
        let cancel = match &*self.reply_to.lock() {
            Some(ReplyTo::Client(responder)) => responder.on_cancel(),
            _ => None,
        };
        // A closed node answers no requests.
        if let Some(cancel) = cancel {
            let _ = cancel.await;
        }
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        if !self.has_ended {
            self.fail_now(DROPPED);
        }
        self.worker.forget_job(self.number);
    }
}

impl fmt::Debug for Job {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Job")
            .field("from", &self.from)
            .field("attempt", &self.header.attempt)
            .finish_non_exhaustive()
    }
}

/// As [`deliver`], for a job with one client.
fn reply(
    worker: &WorkerState,
    responder: Responder,
    outcome: &Outcome,
    reserves_slot: bool,
) -> Replying {
    worker.record_outcome(outcome, reserves_slot);
    responder.reply(reply_of(outcome))
}

/// The text for the outcome of a failure, whose reason a traceback may follow. Only a job that `is_kept` can record the traceback.
pub(crate) fn failure_text(text: &str, is_kept: bool) -> String {
    match split_traceback(text) {
        (reason, Some(traceback)) if is_kept => with_traceback(reason, traceback),
        (reason, _) => truncate(reason.to_owned(), REASON_BYTES_MAX),
    }
}

/// Records the outcome of a job, and sends it to the waiting clients.
async fn deliver(
    worker: &Arc<WorkerState>,
    reply_to: ReplyTo,
    outcome: Outcome,
    reserves_slot: bool,
) -> Result<(), ReplyError> {
    match reply_to {
        ReplyTo::Keyed(assembly) => match worker.end_keyed(assembly, outcome).await {
            Ok(true) => Ok(()),
            Ok(false) => Err(ReplyError::Gone),
            Err(_) => Err(ReplyError::Closed(worker.core.closed_reason())),
        },
        ReplyTo::Client(responder) => reply(worker, responder, &outcome, reserves_slot).await,
        ReplyTo::Leased(lease) => {
            worker.record_outcome(&outcome, reserves_slot);
            lease.deliver(outcome).await
        }
    }
}

/// As [`deliver`], without waiting until the reply is in flight.
fn deliver_now(worker: &Arc<WorkerState>, reply_to: ReplyTo, outcome: Outcome) {
    if let ReplyTo::Keyed(assembly) = reply_to {
        return drop(worker.end_keyed(assembly, outcome));
    }
    worker.record_outcome(&outcome, false);
    worker.send_outcome(reply_to, outcome);
}

impl WorkerState {
    /// Frees the slot of a finished job, and counts its outcome.
    pub(super) fn record_outcome(&self, outcome: &Outcome, reserves_slot: bool) {
        let mut inner = self.inner.lock();
        if reserves_slot {
            inner.reserved.push_back(Instant::now() + SLOT_RESERVED_FOR);
        }
        let report = &mut inner.report;
        report.running = report.running.saturating_sub(1);
        match outcome {
            Outcome::Done(_) => report.done += 1,
            Outcome::Failed(reason) | Outcome::Rejected(reason) | Outcome::Crashed(reason) => {
                report.failed += 1;
                let (reason, _) = split_traceback(reason);
                report.last_failure = truncate(reason.to_owned(), REASON_BYTES_MAX / 8);
            }
            Outcome::Lost | Outcome::Interrupted { .. } | Outcome::Returned => {}
        }
        drop(inner);
        self.changed.notify_one();
    }

    /// Keeps the slot of a timed-out job occupied while the program runs it, until [`WorkerState::release_slot`].
    fn hold_slot(&self) {
        self.inner.lock().report.running += 1;
    }

    /// Frees the slot of a job whose outcome does not count.
    fn release_slot(&self) {
        let mut inner = self.inner.lock();
        inner.report.running = inner.report.running.saturating_sub(1);
    }

    /// Hands a job back to its clients.
    pub(super) fn requeue(self: &Arc<Self>, job: ReplyTo) {
        self.send_outcome(job, Outcome::Returned);
    }

    /// Hands an outcome to the holder of the job's lifecycle, without waiting.
    fn send_outcome(self: &Arc<Self>, reply_to: ReplyTo, outcome: Outcome) {
        match reply_to {
            // Its client may have gone.
            ReplyTo::Client(responder) => drop(responder.send_reply(reply_of(&outcome))),
            ReplyTo::Leased(lease) => lease.end(outcome),
            ReplyTo::Keyed(assembly) => self.requeue_keyed(assembly),
        }
    }
}

/// Where the outcome of a job goes.
pub(super) enum ReplyTo {
    Client(Responder),
    /// All clients that send parts of the job, or ask for its result.
    Keyed(Arc<Assembly>),
    /// Whichever keeper leads, until it is stored.
    Leased(Arc<Lease>),
}

/// `None` once the job has ended. Shared, because either the program or the time limit may end it.
type SharedReplyTo = Mutex<Option<ReplyTo>>;

/// The time limit of one job.
struct TimeLimit {
    at: Instant,
    /// Ends the timer's task when the job is dropped.
    _timer: oneshot::Sender<()>,
}

impl TimeLimit {
    fn start(worker: &Arc<WorkerState>, reply_to: &Arc<SharedReplyTo>, time: Duration) -> Self {
        let at = deadline_in(time);
        let stops_within = match &*reply_to.lock() {
            Some(ReplyTo::Leased(lease)) if lease.terms.is_ordered => {
                lease.terms.last_lease().min(*LEASES.end())
            }
            _ => STOPS_WITHIN,
        };
        let (timer, dropped) = oneshot::channel();
        let shared = Arc::clone(worker);
        let reply_to = Arc::clone(reply_to);
        worker.core.spawn(async move {
            if timeout_at(at + stops_within, dropped).await.is_ok() {
                return;
            }
            // The slot is held under the lock, so that the program cannot release it before that.
            let reply_to = reply_to.lock().take().inspect(|_| shared.hold_slot());
            if let Some(reply_to) = reply_to {
                // Its client may have gone.
                let _ = deliver(&shared, reply_to, overdue(time), false).await;
            }
        });
        TimeLimit { at, _timer: timer }
    }
}

fn overdue(limit: Duration) -> Outcome {
    Outcome::Failed(format!("the time limit of {limit:?} was exceeded"))
}
