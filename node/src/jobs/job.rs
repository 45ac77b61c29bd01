//! A job in the hands of a worker's program.

use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use rolecast_membership::NodeId;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use super::detached::Detached;
use super::keyed::{Assembly, Parts};
use super::packet::{
    HEAD_BYTES_MAX, JobEnd, JobHead, REASON_BYTES_MAX, REJECTED, answer, pack, shorten,
};
use super::submit::DROPPED;
use super::worker::Desk;
use crate::Responder;
use crate::error::ReplyError;
use crate::node::layer::{Busy, ShutdownGuard};
use crate::runtime::clock::deadline_in;

/// How long after its time limit a job fails without the program. A program that stops at once does not run beside the retry.
const STOPS_WITHIN: Duration = Duration::from_secs(1);
/// How long a slot is kept for the next job of the same client.
const KEPT_FOR: Duration = Duration::from_millis(1);

/// A job to be done; see [`Node::worker`](crate::Node::worker).
///
/// A job that is dropped without being ended has failed.
#[must_use = "dropped, it has failed"]
pub struct Job {
    head: JobHead,
    payload: Bytes,
    from: NodeId,
    desk: Arc<Desk>,
    assembly: Option<Arc<Assembly>>,
    awaited: Arc<Recipient>,
    limit: Option<Limit>,
    /// Whether the program has ended the job.
    has_ended: bool,
    /// A job that no client awaits is no open request, for which a shutdown would wait.
    _unfinished: Option<ShutdownGuard>,
    _busy: Busy,
}

impl Job {
    pub(super) fn new(
        head: JobHead,
        payload: Bytes,
        from: NodeId,
        desk: Arc<Desk>,
        awaited: Awaited,
    ) -> Self {
        let assembly = match &awaited {
            Awaited::Keyed(assembly) => Some(Arc::clone(assembly)),
            _ => None,
        };
        let awaited = Arc::new(Recipient(Mutex::new(Some(awaited))));
        Job {
            _busy: desk.core.mark_busy(),
            _unfinished: (!head.is_awaited).then(|| desk.core.delay_shutdown()),
            head,
            payload,
            from,
            limit: desk
                .time_limit
                .map(|time| Limit::start(&desk, &awaited, time)),
            desk,
            assembly,
            awaited,
            has_ended: false,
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

    /// What is left of its [time limit](super::StartWorker::time_limit), if it has one.
    #[must_use]
    pub fn time_left(&self) -> Option<Duration> {
        let limit = self.limit.as_ref()?;
        Some(limit.at.saturating_duration_since(Instant::now()))
    }

    /// Ends the job with a result; resolves when that is in flight.
    /// Dropped before it resolved, the result may or may not have been sent.
    ///
    /// # Errors
    /// The result is not delivered: it is too large ([`ReplyError::TooLarge`]), which [rejects](Self::reject) the job; the client no longer waits for it, or the time limit has passed ([`ReplyError::Gone`]); or this node is closed.
    pub async fn done(mut self, result: impl Into<Bytes>) -> Result<(), ReplyError> {
        let result: Bytes = result.into();
        let head_bytes = if self.assembly.is_some() {
            HEAD_BYTES_MAX
        } else {
            1
        };
        let limit = self.desk.core.limits().payload_bytes_max;
        let (bytes, max) = (result.len(), limit.saturating_sub(head_bytes));
        if bytes <= max || !self.head.is_awaited {
            return self.end(Ended::Done(result)).await;
        }
        let reason = format!("its result of {bytes} bytes is too large: {max} are allowed");
        self.end(Ended::Rejected(reason)).await?;
        Err(ReplyError::TooLarge { bytes, max })
    }

    /// Ends the job, which has failed for this reason. It is tried again, unless this was its last attempt.
    /// Dropped before it resolved, that may or may not have been sent.
    ///
    /// # Errors
    /// The client no longer waits ([`ReplyError::Gone`]), or this node is closed.
    pub async fn failed(mut self, reason: impl fmt::Display) -> Result<(), ReplyError> {
        let reason = shorten(reason.to_string(), REASON_BYTES_MAX);
        self.end(Ended::Failed(reason)).await
    }

    /// As [`failed`](Self::failed), but the job is not tried again: for a job that no attempt can do.
    /// Dropped before it resolved, that may or may not have been sent.
    ///
    /// # Errors
    /// As for [`failed`](Self::failed).
    pub async fn reject(mut self, reason: impl fmt::Display) -> Result<(), ReplyError> {
        let reason = shorten(reason.to_string(), REASON_BYTES_MAX);
        self.end(Ended::Rejected(reason)).await
    }

    /// Gives the job back undone: another worker gets it, or this one later, and it counts as no attempt.
    ///
    /// If its client waits only [until it is taken](super::Submit::until_taken) and has asked for no retries, the job has failed.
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
        let is_unawaited = matches!(*self.awaited.lock(), Some(Awaited::Unawaited));
        if !is_unawaited
            && self.overdue().is_none()
            && let Some(awaited) = self.take_awaited()
        {
            self.desk.take_back(awaited);
        }
    }

    /// How the job ends if its time limit has passed.
    fn overdue(&self) -> Option<Ended> {
        let limit = self
            .desk
            .time_limit
            .filter(|_| self.time_left() == Some(Duration::ZERO));
        limit.map(overdue)
    }

    /// Who waits for the job; `None` if the time limit has ended it, and then its slot is freed.
    fn take_awaited(&mut self) -> Option<Awaited> {
        self.has_ended = true;
        let awaited = self.awaited.lock().take();
        if awaited.is_none() {
            self.desk.take_back(Awaited::Unawaited);
        }
        awaited
    }

    async fn end(&mut self, ended: Ended) -> Result<(), ReplyError> {
        let awaited = self.take_awaited().ok_or(ReplyError::Gone)?;
        let overdue = self.overdue();
        let is_overdue = overdue.is_some();
        let ended = overdue.unwrap_or(ended);
        deliver(&self.desk, awaited, ended, self.head.is_followed).await?;
        match is_overdue {
            true => Err(ReplyError::Gone),
            false => Ok(()),
        }
    }

    /// The key of a job to which many clients send parts; `None` if a single client submitted the job.
    #[must_use]
    pub fn key(&self) -> Option<&str> {
        Some(self.assembly.as_ref()?.key.as_str())
    }

    /// The parts that clients send for a job with a [key](Self::key), from all of them side by side; no parts, if it has none.
    #[must_use]
    pub fn parts(&self) -> Parts {
        Parts::new(self.assembly.clone())
    }

    /// Resolves when the job is not awaited any more: its client has cancelled it or has gone, its time limit has passed, or the keyed job was abandoned or starts over.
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
                self.desk.core.timeout_at(limit.at, self.unwanted()).await;
            }
            None => self.unwanted().await,
        }
    }

    async fn unwanted(&self) {
        if let Some(assembly) = &self.assembly {
            return assembly.lost().await;
        }
        if !self.head.is_awaited {
            return std::future::pending().await;
        }
        let cancel = match &*self.awaited.lock() {
            Some(Awaited::By(responder)) => responder.on_cancel(),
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
        if !self.has_ended
            && let Some(awaited) = self.take_awaited()
        {
            let ended = self
                .overdue()
                .unwrap_or_else(|| Ended::Failed(DROPPED.to_owned()));
            end_at_once(&self.desk, awaited, ended);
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

/// Counts the end of a job, and notifies its waiters.
async fn deliver(
    desk: &Arc<Desk>,
    awaited: Awaited,
    ended: Ended,
    is_followed: bool,
) -> Result<(), ReplyError> {
    match awaited {
        Awaited::Keyed(assembly) => match desk.end_keyed(assembly, ended).await {
            Ok(true) => Ok(()),
            Ok(false) => Err(ReplyError::Gone),
            Err(_) => Err(ReplyError::Closed(desk.core.closed_reason())),
        },
        Awaited::By(responder) => {
            desk.note_end(&ended, is_followed);
            let (end, result) = ended.as_answer();
            responder.reply(pack(&end, result)).await
        }
        unawaited => {
            end_at_once(desk, unawaited, ended);
            Ok(())
        }
    }
}

/// The same without waiting until the answer is in flight.
fn end_at_once(desk: &Arc<Desk>, awaited: Awaited, ended: Ended) {
    if let Awaited::Keyed(assembly) = awaited {
        return drop(desk.end_keyed(assembly, ended));
    }
    desk.note_end(&ended, false);
    match awaited {
        Awaited::By(responder) => {
            let (end, result) = ended.as_answer();
            // Its client may have gone.
            let _ = responder.send_reply(pack(&end, result));
        }
        Awaited::Detached(job) if matches!(ended, Ended::Failed(_)) => job.retry(desk),
        _ => {}
    }
}

impl Desk {
    /// A job has ended that the program had.
    pub(super) fn note_end(&self, ended: &Ended, is_followed: bool) {
        let mut state = self.state();
        if is_followed {
            state.kept.push_back(Instant::now() + KEPT_FOR);
        }
        let report = &mut state.report;
        report.running = report.running.saturating_sub(1);
        match ended {
            Ended::Done(_) => report.done += 1,
            Ended::Failed(reason) | Ended::Rejected(reason) => {
                report.failed += 1;
                report.last_failure = shorten(reason.clone(), REASON_BYTES_MAX / 8);
            }
        }
        drop(state);
        self.changed.notify_one();
    }

    /// Keeps the slot of a job that is about to be ended without the program, until [`Desk::take_back`].
    fn keep_slot(&self) {
        self.state().report.running += 1;
    }

    /// The program gives a job back that it had.
    fn take_back(self: &Arc<Self>, job: Awaited) {
        let mut state = self.state();
        state.report.running = state.report.running.saturating_sub(1);
        drop(state);
        self.hand_back(job);
        self.changed.notify_one();
    }

    pub(super) fn hand_back(self: &Arc<Self>, job: Awaited) {
        match job {
            // Its client may have gone.
            Awaited::By(responder) => answer(responder, &JobEnd::Busy),
            Awaited::Keyed(assembly) => self.give_back_keyed(assembly),
            Awaited::Detached(job) => job.resubmit(self, Duration::ZERO),
            Awaited::Unawaited => {}
        }
    }
}

/// How a job has ended.
pub(super) enum Ended {
    Done(Bytes),
    Failed(String),
    /// It has failed, and is not to be tried again.
    Rejected(String),
}

impl Ended {
    /// What its client hears.
    pub(super) fn as_answer(&self) -> (JobEnd, &[u8]) {
        match self {
            Ended::Done(result) => (JobEnd::Done, result),
            Ended::Failed(reason) => (JobEnd::Failed(reason.clone()), &[]),
            Ended::Rejected(reason) => (JobEnd::Failed(reason.clone()), REJECTED),
        }
    }
}

/// Who waits for the end of a job.
pub(super) enum Awaited {
    /// The client stopped waiting when the program took the job.
    Unawaited,
    /// The same, and this worker sees to the further attempts.
    Detached(Box<Detached>),
    By(Responder),
    /// All clients that send parts of the job, or ask for its result.
    Keyed(Arc<Assembly>),
}

/// Who hears of a job's end; `None` once it has ended. The program and the time limit both may end it.
struct Recipient(Mutex<Option<Awaited>>);

impl Recipient {
    fn lock(&self) -> MutexGuard<'_, Option<Awaited>> {
        // The option is well-formed at every point.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The time limit of one job.
struct Limit {
    at: Instant,
    /// Ends the timer's task when the job is dropped.
    _timer: oneshot::Sender<()>,
}

impl Limit {
    fn start(desk: &Arc<Desk>, awaited: &Arc<Recipient>, time: Duration) -> Self {
        let (at, (timer, dropped)) = (deadline_in(time), oneshot::channel());
        let (worker, awaited) = (Arc::clone(desk), Arc::clone(awaited));
        desk.core.spawn(async move {
            if timeout_at(at + STOPS_WITHIN, dropped).await.is_ok() {
                return;
            }
            let awaited = awaited.lock().take().inspect(|_| worker.keep_slot());
            if let Some(awaited) = awaited {
                // Its client may have gone.
                let _ = deliver(&worker, awaited, overdue(time), false).await;
            }
        });
        Limit { at, _timer: timer }
    }
}

fn overdue(limit: Duration) -> Ended {
    Ended::Failed(format!("the time limit of {limit:?} was exceeded"))
}
