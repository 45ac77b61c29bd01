//! Jobs to which many clients send parts. This file has the client's API, and carries out what the job's [`Lifecycle`] decides.
//!
//! | file | contents |
//! | --- | --- |
//! | `source.rs` | cutting a part into chunks |
//! | `upload.rs` | sending one client's chunks to the worker |
//! | `worker.rs` | all keyed jobs of a worker |
//! | `assembly.rs` | one keyed job at its worker |
//! | `parts.rs` | the API with which the worker's program reads parts |

mod assembly;
mod parts;
mod source;
mod upload;
mod worker;

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use bytes::Bytes;
use rolecast_membership::{NodeId, RoleName};
use rolecast_queue::canary::{Canary, is_planted};
use rolecast_queue::{
    BackOff, Decision, DispatchQuery, DispatchReply, JobKey, JobPhase, JobStatus, KEY_BYTES_MAX,
    Lifecycle, Locate, Location, Outcome, QueueHead, Restriction, RetryPolicy, RunId, WorkerId,
};
use tokio::io::AsyncRead;
use tokio::time::Instant;

use super::attempt::jitter;
use super::backlog::Paused;
use super::dispatching::{dispatcher_channel, query_as_client};
use super::packet::{Address, Join, LONG_HEADER_BYTES_MAX, PartName};
use super::result::{JobError, JobResult};
use super::submit::{Queue, closed};
use super::ticket::ShownLifecycle;
use super::workers_channel;
use crate::error::NotSent;
use crate::node::layer::Draft;
use crate::runtime::clock::deadline_in;
use crate::runtime::mutex::Mutex;
use crate::{Envelope, Headers, Outgoing};

pub(super) use assembly::Assembly;
use assembly::{FIRST_CHUNK_BYTES_MAX, chunk_bytes_max};
pub use parts::{Part, Parts};
use source::{PartSource, unreadable};
use upload::Upload;
pub(super) use worker::KeyedJobs;

impl Queue {
    /// A handle on the job with this key, to which many clients send parts. All parts go to one worker.
    ///
    /// The first part starts the job at a free worker.
    /// A worker takes at most [`at_once`](super::StartWorker::at_once) such jobs at a time, so set that to the number of jobs that clients fill concurrently.
    /// Once the job has ended, its key names the next one.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use rolecast::{MeshSecret, Node};
    /// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").start().await?;
    /// let mut jobs = node.worker("merge").at_once(100).await?;
    /// tokio::spawn(async move {
    ///     while let Some(job) = jobs.next().await {
    ///         tokio::spawn(async move {
    ///             let mut merged = Vec::new();
    ///             let mut parts = job.parts();
    ///             while let Some(part) = parts.next().await {
    ///                 match part.into_bytes().await {
    ///                     Ok(part) => merged.extend_from_slice(&part),
    ///                     // A client has gone in the middle of it.
    ///                     Err(error) => return job.failed(error).await,
    ///                 }
    ///             }
    ///             job.done(merged).await
    ///         });
    ///     }
    /// });
    ///
    /// // This client sends both parts; they could be two clients.
    /// let report = node.queue("merge").job("2026-12-22").parts(2);
    /// report.send("Monday, ").await?;
    /// report.send("Tuesday").await?;
    /// assert_eq!(report.result().await?.payload, "Monday, Tuesday");
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn job(&self, key: impl Into<String>) -> KeyedJob {
        KeyedJob {
            queue: self.clone(),
            key: key_of(key.into()),
            headers: Draft::EMPTY,
            part: None,
            back_off: None,
            timeout: Duration::MAX,
            is_conditional: false,
            priority: 0,
            parts: None,
            attempts: None,
            lifecycle: Arc::default(),
            state: Arc::default(),
        }
    }
}

fn key_of(text: String) -> Result<JobKey, NotSent> {
    JobKey::try_from(text).map_err(|error| NotSent::KeyTooLong {
        bytes: error.bytes,
        max: KEY_BYTES_MAX,
    })
}

/// A job to which many clients send parts; see [`Queue::job`].
///
/// Clones send for the same client, one part after the other.
///
/// A client that gives up waiting for the result **withdraws** its parts: the job starts over without them, and the other clients send theirs again.
/// A client that only [sends](Self::send) leaves its parts in the job.
/// A job that lacks parts is cancelled ten seconds after its last client has gone.
#[derive(Clone)]
pub struct KeyedJob {
    queue: Queue,
    key: Result<JobKey, NotSent>,
    headers: Draft,
    priority: u8,
    parts: Option<u64>,
    /// The name of the parts that this handle sends.
    part: Option<Result<JobKey, NotSent>>,
    attempts: Option<u32>,
    back_off: Option<BackOff>,
    timeout: Duration,
    /// Whether the parts count only while this client waits for the result.
    is_conditional: bool,
    state: Arc<tokio::sync::Mutex<ClientState>>,
    /// Apart from `state`, which is locked while a part is sent. `None` until this client takes part in a job.
    lifecycle: Arc<Mutex<Option<ShownLifecycle>>>,
}

/// The pause after a dispatcher has found no worker.
const LOCATE_PAUSE: Duration = Duration::from_millis(10);

/// The worker that has a job, and the run.
#[derive(Clone, Copy)]
struct Placement {
    worker: WorkerId,
    run: RunId,
}

/// A run that this client cannot rejoin.
#[derive(Clone, Copy)]
struct ExcludedRun {
    worker: NodeId,
    run: RunId,
    /// Whether the run may have ended with this client's parts.
    asks_if_ended: bool,
}

/// This client's state for the job.
#[derive(Default)]
struct ClientState {
    /// `None` until the client has sent a part or asked for the result.
    upload: Option<Upload>,
    /// The last run in which the client took part, if it cannot continue in that run.
    excluded: Option<ExcludedRun>,
    /// The lost runs that contain parts of this client; a new dispatcher may revive one of them.
    left: BTreeSet<RunId>,
    /// Whether the program has seen the job's outcome, so that its next part belongs to the next job.
    is_outcome_seen: bool,
    /// What follows the last attempt, until [`KeyedJob::run_attempts`] has taken it.
    decision: Option<Decision>,
    /// See [`Join::may_have_ended`].
    may_have_ended: bool,
}

impl ClientState {
    /// Resets the state once the program has seen the job's outcome.
    fn reset_if_ended(&mut self) {
        if self.is_outcome_seen {
            *self = ClientState {
                decision: self.decision.take(),
                ..ClientState::default()
            };
        }
    }

    /// Withdraws the parts of a job that has not ended.
    fn withdraw(&mut self) {
        let open = self.upload.take_if(|open| open.ended().is_none());
        if let Some(mut open) = open.filter(Upload::has_begun) {
            open.withdraws = true;
            self.left.insert(open.run);
        }
    }
}

/// Withdraws a client's parts when it is dropped, unless the job has ended.
struct WithdrawOnDrop<'a>(&'a KeyedJob);

impl Drop for WithdrawOnDrop<'_> {
    fn drop(&mut self) {
        let KeyedJob { queue, state, .. } = self.0;
        self.0.with_lifecycle(Lifecycle::on_cancelled);
        if let Ok(mut state) = state.try_lock() {
            return state.withdraw();
        }
        let state = Arc::clone(state);
        queue
            .core
            .spawn(async move { state.lock().await.withdraw() });
    }
}

impl Outgoing for KeyedJob {
    fn envelope(&mut self) -> Option<Envelope<'_>> {
        self.headers
            .envelope("submit", self.queue.name.as_ref().ok()?)
    }
}

impl KeyedJob {
    /// Sets a header; as [`Submit::header`](super::Submit::header).
    ///
    /// The job has the headers of the client whose part starts it. After a failure that may be another client.
    #[must_use]
    pub fn header(mut self, name: impl AsRef<str>, value: impl AsRef<str>) -> Self {
        self.headers.set(name.as_ref(), value.as_ref());
        self
    }

    /// Sets all of these headers, as [`header`](Self::header) sets one.
    #[must_use]
    pub fn headers(mut self, headers: &Headers) -> Self {
        self.headers.set_all(headers);
        self
    }

    /// Sets the priority: the job starts before all jobs with a lower one. The default is 0.
    #[must_use]
    pub fn priority(self, priority: u8) -> Self {
        KeyedJob { priority, ..self }
    }

    /// Sets how many parts all clients send in total. The worker's [`Parts`] end after that many.
    ///
    /// Without this, the worker's program has to know when the job is complete.
    #[must_use]
    pub fn parts(self, parts: u64) -> Self {
        let parts = Some(parts);
        KeyedJob { parts, ..self }
    }

    /// Sets how often [`submit_all`](Self::submit_all) sends its parts at most, if workers die or fail the job. The default is 3.
    #[must_use]
    pub fn attempts(self, attempts: u32) -> Self {
        let attempts = Some(attempts);
        KeyedJob { attempts, ..self }
    }

    /// Sets the pauses between those attempts; as [`Submit::back_off`](super::Submit::back_off).
    #[must_use]
    pub fn back_off(self, pauses: Range<Duration>) -> Self {
        let back_off = Some(BackOff::doubling(pauses));
        KeyedJob { back_off, ..self }
    }

    /// Sets when [`submit_all`](Self::submit_all) gives up and withdraws its parts; as [`Submit::timeout`](super::Submit::timeout).
    #[must_use]
    pub fn timeout(self, timeout: Duration) -> Self {
        KeyedJob { timeout, ..self }
    }

    /// A clone that sends its part under this name. A name counts once in a job: a later part with the same name is skipped.
    ///
    /// The parts of one [`submit_all`](Self::submit_all) are told apart by their order.
    #[must_use]
    pub fn part(&self, name: impl Into<String>) -> Self {
        let part = Some(key_of(name.into()));
        KeyedJob {
            part,
            ..self.clone()
        }
    }

    /// Sends a part, and resolves when the worker's program has read it. Waits for a worker if none is free.
    ///
    /// Dropped before it resolved, the worker may have the part, or know that only its beginning came.
    ///
    /// # Errors
    /// [`JobError::SendAgain`]: the worker has gone or has ended the job, so this client must also resend its earlier parts.
    /// [`JobError::Failed`]: the worker has failed the job.
    pub async fn send(&self, part: impl Into<Bytes>) -> Result<(), JobError> {
        self.send_part(PartSource::Whole(part.into()), 0).await
    }

    /// Sends what a reader gives as one part, as fast as the worker's program reads it.
    ///
    /// Dropped before it resolved, the worker may have the part, or know that only its beginning came.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use rolecast::{MeshSecret, Node};
    /// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").start().await?;
    /// # let mut jobs = node.worker("count").await?;
    /// # tokio::spawn(async move {
    /// #     while let Some(job) = jobs.next().await {
    /// #         let part = job.parts().next().await.expect("there is one");
    /// #         let bytes = part.into_bytes().await.map_or(0, |bytes| bytes.len());
    /// #         let _ = job.done(bytes.to_string()).await;
    /// #     }
    /// # });
    /// use tokio::io::AsyncReadExt as _;
    ///
    /// let film = node.queue("count").job("film");
    /// film.send_reader(tokio::io::repeat(7).take(3 << 20)).await?;
    /// assert_eq!(film.result().await?.payload, "3145728");
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As for [`send`](Self::send), and [`JobError::Unreadable`] if the reader fails.
    pub async fn send_reader(&self, reader: impl AsyncRead + Send) -> Result<(), JobError> {
        let mut reader = std::pin::pin!(reader);
        self.send_part(PartSource::Read(&mut reader), 0).await
    }

    /// Waits for the job's result. Every client that asks before the job ends gets it, even one that has sent nothing.
    ///
    /// Cancel safe. From the first call on, dropping the last clone of this handle before the job ends withdraws the client's parts.
    ///
    /// # Errors
    /// [`JobError::SendAgain`]: the worker has gone, so this client must resend its parts.
    /// [`JobError::Failed`]: the worker has failed the job.
    /// [`JobError::Missed`]: the job ended while this client was unreachable.
    pub async fn result(&self) -> Result<JobResult, JobError> {
        loop {
            let mut state = self.state.lock().await;
            if let Some(upload) = &mut state.upload {
                upload.withdraws = true;
                // A part whose send was cancelled would block the job.
                upload.abort_part().await;
            }
            let end = state.upload.as_ref().map(Upload::watch_end);
            let excluded = state.excluded;
            drop(state);
            let Some(mut end) = end else {
                // Another client may begin the job meanwhile, and so may this one.
                let found = self.locate(None, excluded, &Restriction::default()).await;
                if found.is_err() {
                    self.state.lock().await.excluded = None;
                }
                if let Some(placement) = found? {
                    let mut state = self.state.lock().await;
                    if state.upload.is_none() {
                        state.upload = Some(self.join(placement, false, &state)?);
                    }
                }
                continue;
            };
            // Only a closed node reports no end.
            let _ = end.wait_for(Option::is_some).await;
            if let Some(end) = self.take_outcome(&mut *self.state.lock().await).await {
                return end;
            }
        }
    }

    /// Sends all of these parts and returns the result. Resends them if the worker dies or fails the job.
    ///
    /// The parts count only while this call is waiting and this node is alive.
    /// Dropped before it resolved, they are withdrawn.
    ///
    /// # Errors
    /// [`JobError::WorkerLost`] and [`JobError::Failed`]: that was the last of its [attempts](Self::attempts).
    /// [`JobError::TooLate`]: its [timeout](Self::timeout) has passed.
    /// Otherwise as for [`result`](Self::result).
    pub async fn submit_all<I>(&self, parts: impl Fn() -> I) -> Result<JobResult, JobError>
    where
        I: IntoIterator,
        I::Item: Into<Bytes>,
    {
        let job = &KeyedJob {
            is_conditional: true,
            ..self.clone()
        };
        job.run_attempts(move || job.send_all(parts())).await
    }

    /// As [`submit_all`](Self::submit_all), for one part of any length: `open` gives a reader of the whole part for each attempt.
    ///
    /// Dropped before it resolved, the part is withdrawn.
    ///
    /// # Errors
    /// As for [`submit_all`](Self::submit_all), and [`JobError::Unreadable`] if `open` or the reader fails.
    pub async fn submit_reader<Opening, Reader>(
        &self,
        open: impl Fn() -> Opening,
    ) -> Result<JobResult, JobError>
    where
        Opening: Future<Output = io::Result<Reader>>,
        Reader: AsyncRead + Send,
    {
        let job = &KeyedJob {
            is_conditional: true,
            ..self.clone()
        };
        let send = move || {
            let opening = open();
            async move {
                job.send_reader(opening.await.map_err(|error| unreadable(&error))?)
                    .await
            }
        };
        job.run_attempts(send).await
    }

    /// Where the job is in its lifecycle, as far as this client has taken part in it.
    #[must_use]
    pub fn job_status(&self) -> JobStatus {
        let lifecycle = self.lifecycle.lock();
        lifecycle
            .as_ref()
            .map(ShownLifecycle::status)
            .unwrap_or_default()
    }

    async fn send_all(&self, parts: impl IntoIterator<Item: Into<Bytes>>) -> Result<(), JobError> {
        for (index, part) in (0..).zip(parts) {
            self.send_part(PartSource::Whole(part.into()), index)
                .await?;
        }
        Ok(())
    }

    /// Sends this client's parts until the job has a result, or no attempt or no time is left.
    async fn run_attempts<Sending>(
        &self,
        mut send: impl FnMut() -> Sending,
    ) -> Result<JobResult, JobError>
    where
        Sending: Future<Output = Result<(), JobError>>,
    {
        let core = &self.queue.core;
        let end_by = deadline_in(self.timeout);
        // The program may have sent parts itself, which are at a worker.
        let placed = self
            .state
            .lock()
            .await
            .upload
            .as_ref()
            .filter(|upload| upload.ended().is_none())
            .map(Upload::worker_id);
        self.with_lifecycle(|lifecycle| {
            *lifecycle = Lifecycle::new(self.policy());
            if let Some(worker) = placed {
                lifecycle.on_granted(worker);
            }
        });
        let _withdraw = WithdrawOnDrop(self);
        loop {
            let sending = send();
            let ending = async {
                sending.await?;
                self.result().await
            };
            let error = match core.timeout_at(end_by, ending).await {
                Some(Ok(result)) => {
                    let attempts = self.with_lifecycle(|lifecycle| lifecycle.attempt());
                    return Ok(JobResult { attempts, ..result });
                }
                Some(Err(error)) => error,
                None if Instant::now() < end_by => return Err(closed(core)),
                None => return Err(self.time_out()),
            };
            let decision = self.state.lock().await.decision.take();
            let last = self
                .with_lifecycle(|lifecycle| lifecycle.last_explained_failure().map(JobError::of));
            match (error, last) {
                (JobError::SendAgain { .. } | JobError::Failed { .. }, _) => {}
                (JobError::Unreadable { kind, message }, Some(last)) => {
                    let message = format!("{message}; before that, {last}");
                    return Err(JobError::Unreadable { kind, message });
                }
                (error, _) => return Err(error),
            }
            match decision {
                Some(Decision::GiveUp) => {
                    return Err(
                        self.with_lifecycle(|lifecycle| JobError::after_last_attempt(lifecycle))
                    );
                }
                Some(Decision::Retry(pause)) => self.back_off_for(pause, end_by).await?,
                // A job that has ended without some of these parts is followed by another one.
                Some(Decision::Requeue | Decision::Finish(_)) | None => {}
            }
        }
    }

    async fn back_off_for(&self, pause: Duration, end_by: Instant) -> Result<(), JobError> {
        let core = &self.queue.core;
        let mut paused = self
            .with_lifecycle(|lifecycle| Paused::new(lifecycle, self.priority, core.id(), pause));
        paused.job.name = Some(self.key.clone()?.into());
        let due = paused.due;
        self.with_shown_lifecycle(|shown| shown.due = Some(due));
        core.backlogs()
            .of(core, self.name()?)
            .pause(core, paused, end_by)
            .await;
        if due < end_by {
            Ok(())
        } else {
            Err(self.time_out())
        }
    }

    /// Other clients may have begun the job, even if this one has not.
    fn time_out(&self) -> JobError {
        match self.with_lifecycle(JobError::time_out) {
            JobError::TooLate { .. } => JobError::TooLate { may_have_run: true },
            failed => failed,
        }
    }

    /// A program that sends its parts itself also decides how often.
    fn policy(&self) -> RetryPolicy {
        let attempts = if self.is_conditional {
            self.attempts
        } else {
            Some(u32::MAX)
        };
        RetryPolicy::in_memory(attempts, self.back_off)
    }

    /// Once a job has ended, its key names the next one.
    fn renew_ended_lifecycle(&self) {
        self.with_lifecycle(|lifecycle| {
            if lifecycle.phase().has_ended() {
                *lifecycle = Lifecycle::new(self.policy());
            }
        });
    }

    fn with_lifecycle<T>(&self, act: impl FnOnce(&mut Lifecycle) -> T) -> T {
        self.with_shown_lifecycle(|shown| act(&mut shown.lifecycle))
    }

    fn with_shown_lifecycle<T>(&self, act: impl FnOnce(&mut ShownLifecycle) -> T) -> T {
        let mut shown = self.lifecycle.lock();
        act(shown.get_or_insert_with(|| ShownLifecycle {
            lifecycle: Lifecycle::new(self.policy()),
            due: None,
        }))
    }

    /// Sends a part, chunk by chunk, to the worker that has the job.
    async fn send_part(&self, mut part: PartSource<'_>, index: u64) -> Result<(), JobError> {
        self.headers.get().map_err(NotSent::from)?;
        let name = self.part.clone().transpose()?;
        let name = name.map(|name| PartName { name, index });
        let mut state = self.state.lock().await;
        let name_bytes = name.as_ref().map_or(0, |_| LONG_HEADER_BYTES_MAX);
        let first_max = chunk_bytes_max(self.queue.core.limits()).saturating_sub(name_bytes);
        let first_max = first_max.clamp(1, FIRST_CHUNK_BYTES_MAX);
        let (mut chunk, mut ends) = part.next(first_max).await?;
        let mut begins = true;
        loop {
            let ended = state.upload.as_ref();
            let ended = ended.and_then(Upload::ended);
            if let (
                false,
                Some(
                    Outcome::Done(_)
                    | Outcome::Failed(_)
                    | Outcome::Rejected(_)
                    | Outcome::Crashed(_),
                ),
            ) = (begins, ended)
            {
                // The program has read as much of it as it wanted.
                return Ok(());
            }
            let upload = self.ensure_upload(&mut state).await?;
            if upload.send(&chunk, name.as_ref(), begins, ends).await {
                if ends {
                    return Ok(());
                }
                begins = false;
                (chunk, ends) = match part.next(upload.next_bytes_max()).await {
                    Ok(next) => next,
                    Err(error) => {
                        upload.abort_part().await;
                        return Err(error);
                    }
                };
            }
        }
    }

    /// Returns this client's upload, after locating and joining the job if necessary.
    async fn ensure_upload<'a>(
        &self,
        state: &'a mut ClientState,
    ) -> Result<&'a mut Upload, JobError> {
        state.reset_if_ended();
        if let Some(end) = self.take_outcome(state).await {
            state.reset_if_ended();
            return Err(match end {
                Ok(JobResult { worker, .. }) => JobError::SendAgain { worker },
                Err(error) => error,
            });
        }
        let upload = match state.upload.take() {
            Some(upload) => upload,
            None => {
                let core = &self.queue.core;
                let since = Instant::now();
                let backlog = core.backlogs().of(core, self.name()?);
                let _counted = backlog.count_keyed(self.key.clone()?, since);
                self.renew_ended_lifecycle();
                let restriction = self.with_lifecycle(|lifecycle| {
                    lifecycle.on_due();
                    lifecycle.restriction().clone()
                });
                loop {
                    let found = self.locate(Some(since), state.excluded, &restriction).await;
                    // An error ends the previous job for this client.
                    if found.is_err() {
                        state.excluded = None;
                        state.may_have_ended = false;
                    }
                    match found? {
                        Some(Placement {
                            worker: WorkerId { node: worker, .. },
                            run,
                        }) if state.left.contains(&run) => {
                            state.excluded = Some(ExcludedRun {
                                worker,
                                run,
                                asks_if_ended: false,
                            });
                        }
                        Some(placement) => break self.join(placement, true, state)?,
                        None => {}
                    }
                }
            }
        };
        Ok(state.upload.insert(upload))
    }

    /// Returns the job's outcome for this client, if it has ended, and updates the state and the job's lifecycle. Cancel safe.
    async fn take_outcome(&self, state: &mut ClientState) -> Option<Result<JobResult, JobError>> {
        let core = &self.queue.core;
        let upload = state.upload.as_ref()?;
        let worker = upload.worker;
        let run = upload.run;
        let has_sent = upload.has_sent();
        let outcome = upload.ended()?;
        state.may_have_ended |= outcome == Outcome::Lost && upload.may_have_completed();
        let end = match &outcome {
            Outcome::Done(payload) => Some(Ok(JobResult::new(payload.clone(), worker, 1))),
            Outcome::Failed(reason) | Outcome::Rejected(reason) | Outcome::Crashed(reason) => {
                Some(Err(JobError::Failed {
                    worker,
                    attempts: 1,
                    reason: reason.clone(),
                }))
            }
            Outcome::Lost | Outcome::Interrupted { .. } | Outcome::Returned => None,
        };
        if !state.is_outcome_seen {
            // A client that sent nothing has lost nothing.
            let own = if has_sent || end.is_some() {
                outcome.clone()
            } else {
                Outcome::Returned
            };
            let workers = match (&own, &self.queue.name) {
                (Outcome::Done(_), _) | (_, Err(_)) => Vec::new(),
                (_, Ok(name)) => workers_channel(core, name)
                    .holders()
                    .await
                    .unwrap_or_default()
                    .into_iter()
                    .map(WorkerId::from)
                    .collect(),
            };
            state.decision = self.with_lifecycle(|lifecycle| {
                let is_running = lifecycle.phase() == JobPhase::Running;
                is_running.then(|| lifecycle.on_outcome(own, &workers, jitter(core)))
            });
        }
        if end.is_some() {
            state.is_outcome_seen = true;
            return end;
        }
        state.upload = None;
        if *core.watch_closed().borrow() {
            return Some(Err(closed(core)));
        }
        state.excluded = (outcome != Outcome::Returned).then_some(ExcludedRun {
            worker,
            run,
            asks_if_ended: has_sent && outcome == Outcome::Lost,
        });
        if has_sent {
            state.left.insert(run);
        }
        if is_planted(Canary::SentTwice) {
            state.left.remove(&run);
        }
        has_sent.then_some(Err(JobError::SendAgain { worker }))
    }

    /// Asks the dispatcher once which worker has the job. With `since`, the start of this client's wait, the query also starts the job.
    async fn locate(
        &self,
        since: Option<Instant>,
        excluded: Option<ExcludedRun>,
        restriction: &Restriction,
    ) -> Result<Option<Placement>, JobError> {
        let core = &self.queue.core;
        let query = DispatchQuery::Locate(Locate {
            key: self.key.clone()?,
            head: since.map(|since| QueueHead {
                priority: self.priority,
                age_ms: since.elapsed().as_millis() as u64,
            }),
            excluded: excluded.map(|excluded| excluded.run),
            asks_if_ended: excluded.is_some_and(|excluded| excluded.asks_if_ended),
            avoids: since
                .and_then(|since| restriction.avoided_after(since.elapsed()).cloned())
                .unwrap_or_default(),
            is_suspect: restriction.is_suspect,
            may_share: !restriction.is_isolated,
        });
        let name = self.name()?;
        let backlog = core.backlogs().of(core, name);
        let reply = query_as_client(&dispatcher_channel(core, name), &backlog, query).await;
        if *core.watch_closed().borrow() {
            return Err(closed(core));
        }
        let placed = match reply {
            Some(DispatchReply::Located(placed)) => placed,
            _ => Location::NotYet,
        };
        match (placed, excluded) {
            // A new dispatcher has just learned of the run; the job starts over when this client asks again.
            (Location::At { run, .. }, Some(excluded)) if run == excluded.run => Ok(None),
            (
                Location::At {
                    worker: node,
                    run,
                    number,
                },
                _,
            ) => {
                let worker = WorkerId { node, number };
                Ok(Some(Placement { worker, run }))
            }
            (Location::Ended, Some(ExcludedRun { worker, .. })) => Err(JobError::Missed { worker }),
            _ => {
                core.pause(LOCATE_PAUSE).await;
                Ok(None)
            }
        }
    }

    fn join(
        &self,
        placement: Placement,
        begins: bool,
        state: &ClientState,
    ) -> Result<Upload, JobError> {
        let Placement { worker, run } = placement;
        let core = &self.queue.core;
        self.renew_ended_lifecycle();
        let lifecycle = self.with_lifecycle(|lifecycle| {
            lifecycle.on_granted(worker);
            lifecycle.clone()
        });
        let header = Join {
            key: self.key.clone()?,
            run,
            submission: core.unique_number(),
            priority: self.priority,
            parts: self.parts,
            begins,
            has_sent: false,
            failures: lifecycle.attempt() - 1,
            is_conditional: self.is_conditional,
            address: Address {
                worker: worker.number,
                is_suspect: lifecycle.restriction().is_suspect,
                is_isolated: lifecycle.restriction().is_isolated,
                begins_within_ms: None,
            },
            may_have_ended: state.may_have_ended,
        };
        let workers = workers_channel(core, self.name()?);
        let headers = if begins {
            self.headers.get().map_err(NotSent::from)?.clone()
        } else {
            Headers::new()
        };
        Ok(Upload::begin(core, workers, worker.node, header, headers))
    }

    fn name(&self) -> Result<&RoleName, NotSent> {
        let name = self.queue.name.as_ref();
        let name = name.map_err(|error| NotSent::from(error.clone()))?;
        self.queue.core.check_sending(name)?;
        Ok(name)
    }
}

impl fmt::Debug for KeyedJob {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KeyedJob")
            .field("queue", &self.queue)
            .field("key", &self.key)
            .finish_non_exhaustive()
    }
}
