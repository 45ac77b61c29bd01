//! Jobs to which many clients send parts.

use std::collections::BTreeSet;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use std::{fmt, io};

use bytes::Bytes;
use rolecast_membership::{NodeId, RoleName};
use rolecast_queue::canary::{Canary, is_planted};
use rolecast_queue::{Answer, Head, JobKey, KEY_BYTES_MAX, Place, Placed, Query, RunId};
use tokio::io::{AsyncRead, ReadBuf};
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::assembly::{FIRST_CHUNK_BYTES_MAX, chunk_bytes_max};
use super::outcome::{JobError, JobResult};
use super::packet::{Attend, REASON_BYTES_MAX, shorten};
use super::participation::{End, Participation};
use super::submit::{ATTEMPTS, Queue, closed, pause_after};
use super::{dispatcher, workers};
use crate::error::NotSent;
use crate::runtime::clock::pause;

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
        let key = JobKey::try_from(key.into());
        let key = key.map_err(|error| NotSent::KeyTooLong {
            bytes: error.bytes,
            max: KEY_BYTES_MAX,
        });
        KeyedJob {
            queue: self.clone(),
            key,
            priority: 0,
            parts: None,
            attempts: ATTEMPTS,
            taking: Arc::default(),
        }
    }
}

/// A job to which many clients send parts; see [`Queue::job`].
///
/// Clones send for the same client, one part after the other.
#[derive(Clone)]
pub struct KeyedJob {
    queue: Queue,
    key: Result<JobKey, NotSent>,
    priority: u8,
    parts: Option<u64>,
    attempts: u32,
    taking: Arc<Mutex<Taking>>,
}

/// The pause after a dispatcher has found no worker.
const ASKS_AFTER: Duration = Duration::from_millis(10);

/// The worker that has a job, and the run.
type Placement = (NodeId, RunId);

/// A run that goes on without this client, or not at all.
#[derive(Clone, Copy)]
struct Without {
    worker: NodeId,
    run: RunId,
    /// Whether the run may have ended with this client's parts.
    asks_for_end: bool,
}

/// This client's state for the job.
#[derive(Default)]
struct Taking {
    /// `None` until the client has sent a part or asked for the result.
    participation: Option<Participation>,
    /// The last run in which the client took part, if it cannot continue in that run.
    without: Option<Without>,
    /// The runs that have parts of this client, and were lost; a new dispatcher may take one of them up again.
    left: BTreeSet<RunId>,
    /// Whether the program has heard how the job ended, so that what it sends next is for the next one.
    is_told: bool,
}

impl KeyedJob {
    /// Sets the priority: the job begins before all jobs with a smaller one. The default is 0.
    #[must_use]
    pub fn priority(self, priority: u8) -> Self {
        KeyedJob { priority, ..self }
    }

    /// Says how many parts all clients send together: after so many, the worker's [`Parts`](super::Parts) end.
    ///
    /// Without this, the worker's program has to know when the job is complete.
    #[must_use]
    pub fn parts(self, parts: u64) -> Self {
        let parts = Some(parts);
        KeyedJob { parts, ..self }
    }

    /// Sets how often [`submit_all`](Self::submit_all) sends its parts at most, if workers die or give the job up. The default is 3.
    #[must_use]
    pub fn attempts(self, attempts: u32) -> Self {
        let attempts = attempts.max(1);
        KeyedJob { attempts, ..self }
    }

    /// Sends a part, and resolves when the worker's program has read it. Waits for a worker if none is free.
    ///
    /// Dropped before it resolved, the worker may have the part, or know that only its beginning came.
    ///
    /// # Errors
    /// [`JobError::SendAgain`]: the worker has gone or has ended the job, so that what this client sent before is to be sent again, too.
    /// [`JobError::Failed`]: the worker has given the job up.
    pub async fn send(&self, part: impl Into<Bytes>) -> Result<(), JobError> {
        self.bring(Source::Whole(part.into())).await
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
        self.bring(Source::Read(&mut reader)).await
    }

    /// Waits for the job's result. Every client that asks before the job ends gets it, even one that has sent nothing.
    ///
    /// Cancel safe.
    ///
    /// # Errors
    /// [`JobError::SendAgain`]: the worker has gone, so that this client's parts are to be sent again.
    /// [`JobError::Failed`]: the worker has given the job up.
    /// [`JobError::Missed`]: the job has ended while this client was out of reach.
    pub async fn result(&self) -> Result<JobResult, JobError> {
        loop {
            let mut taking = self.taking.lock().await;
            if let Some(participation) = &mut taking.participation {
                // A part whose sending was given up would hold the job up.
                participation.break_off().await;
            }
            let end = taking.participation.as_ref().map(Participation::watch_end);
            let without = taking.without;
            drop(taking);
            let Some(mut end) = end else {
                // Another client may begin the job meanwhile, and so may this one.
                let found = self.find(None, without).await;
                if found.is_err() {
                    self.taking.lock().await.without = None;
                }
                if let Some(place) = found? {
                    let mut taking = self.taking.lock().await;
                    if taking.participation.is_none() {
                        taking.participation = Some(self.take_part(place, false)?);
                    }
                }
                continue;
            };
            // Only a closed node reports no end.
            let _ = end.wait_for(Option::is_some).await;
            if let Some(end) = self.hear_end(&mut *self.taking.lock().await) {
                return end;
            }
        }
    }

    /// Sends all of these parts, and gives the result; sends them again if the worker dies, or says that the job has failed.
    ///
    /// Dropped before it resolved, the worker may have any of the parts.
    ///
    /// # Errors
    /// [`JobError::WorkerLost`] and [`JobError::Failed`]: that was the last of its [attempts](Self::attempts).
    /// Otherwise as for [`result`](Self::result).
    pub async fn submit_all<I>(&self, parts: impl Fn() -> I) -> Result<JobResult, JobError>
    where
        I: IntoIterator,
        I::Item: Into<Bytes>,
    {
        let mut attempts = 1;
        loop {
            match self.submit_once(parts()).await {
                Ok(result) => return Ok(JobResult { attempts, ..result }),
                Err(JobError::SendAgain { .. }) if attempts < self.attempts => {}
                Err(JobError::Failed { .. }) if attempts < self.attempts => {
                    pause(&self.queue.shared, pause_after(attempts)).await;
                }
                Err(JobError::SendAgain { worker }) => {
                    return Err(JobError::WorkerLost { worker, attempts });
                }
                Err(error) => return Err(error.after(attempts)),
            }
            attempts += 1;
        }
    }

    async fn submit_once<I>(&self, parts: I) -> Result<JobResult, JobError>
    where
        I: IntoIterator,
        I::Item: Into<Bytes>,
    {
        for part in parts {
            self.send(part).await?;
        }
        self.result().await
    }

    /// Brings a part to whichever worker has the job.
    async fn bring(&self, mut part: Source<'_>) -> Result<(), JobError> {
        let mut taking = self.taking.lock().await;
        let first_max = chunk_bytes_max(&self.queue.shared.limits).min(FIRST_CHUNK_BYTES_MAX);
        let (mut chunk, mut ends) = part.next(first_max).await?;
        let mut begins = true;
        loop {
            let ended = taking.participation.as_ref();
            let ended = ended.and_then(Participation::ended);
            if let (false, Some(End::Done(_) | End::Failed(_))) = (begins, ended) {
                // The program has read as much of it as it wanted.
                return Ok(());
            }
            let participation = self.participate(&mut taking).await?;
            if participation.send(&chunk, begins, ends).await {
                if ends {
                    return Ok(());
                }
                begins = false;
                (chunk, ends) = match part.next(participation.room()).await {
                    Ok(next) => next,
                    Err(error) => {
                        participation.break_off().await;
                        return Err(error);
                    }
                };
            }
        }
    }

    /// This client's participation in the job, started if necessary.
    async fn participate<'a>(
        &self,
        taking: &'a mut Taking,
    ) -> Result<&'a mut Participation, JobError> {
        if std::mem::take(&mut taking.is_told) {
            *taking = Taking::default();
        }
        if let Some(end) = self.hear_end(taking) {
            if std::mem::take(&mut taking.is_told) {
                *taking = Taking::default();
            }
            return Err(match end {
                Ok(JobResult { worker, .. }) => JobError::SendAgain { worker },
                Err(error) => error,
            });
        }
        let participation = match taking.participation.take() {
            Some(participation) => participation,
            None => {
                let since = Instant::now();
                loop {
                    let found = self.find(Some(since), taking.without).await;
                    // What the client knew of the previous job ends here.
                    if found.is_err() {
                        taking.without = None;
                    }
                    match found? {
                        Some((worker, run)) if taking.left.contains(&run) => {
                            taking.without = Some(Without {
                                worker,
                                run,
                                asks_for_end: false,
                            });
                        }
                        Some(place) => break self.take_part(place, true)?,
                        None => {}
                    }
                }
            }
        };
        Ok(taking.participation.insert(participation))
    }

    /// How the job has ended for this client, if it has.
    fn hear_end(&self, taking: &mut Taking) -> Option<Result<JobResult, JobError>> {
        let participation = taking.participation.as_ref()?;
        let (worker, run) = (participation.worker, participation.run);
        match participation.ended()? {
            End::Done(payload) => {
                taking.is_told = true;
                Some(Ok(JobResult {
                    payload,
                    worker,
                    attempts: 1,
                }))
            }
            End::Failed(reason) => {
                taking.is_told = true;
                Some(Err(JobError::Failed {
                    worker,
                    attempts: 1,
                    reason: shorten(reason, REASON_BYTES_MAX),
                }))
            }
            end => {
                let has_sent = participation.has_sent();
                taking.participation = None;
                if *self.queue.shared.watch_closed().borrow() {
                    return Some(Err(closed(&self.queue.shared)));
                }
                taking.without = (end != End::TooLate).then_some(Without {
                    worker,
                    run,
                    asks_for_end: has_sent && end == End::Lost,
                });
                if has_sent && !is_planted(Canary::SentTwice) {
                    taking.left.insert(run);
                }
                // A client that sent nothing has nothing to send again.
                has_sent.then_some(Err(JobError::SendAgain { worker }))
            }
        }
    }

    /// Asks the dispatcher once which worker has the job. If the job is to begin, the query says since when this client has waited.
    async fn find(
        &self,
        since: Option<Instant>,
        without: Option<Without>,
    ) -> Result<Option<Placement>, JobError> {
        let shared = &self.queue.shared;
        let query = Query::Place(Place {
            key: self.key.clone()?,
            head: since.map(|since| Head {
                priority: self.priority,
                age_ms: since.elapsed().as_millis() as u64,
            }),
            without: without.map(|without| without.run),
            asks_for_end: without.is_some_and(|without| without.asks_for_end),
        });
        let name = self.name()?;
        let answer = super::ask_as_client(&dispatcher(shared, name), name, &query).await;
        if *shared.watch_closed().borrow() {
            return Err(closed(shared));
        }
        let placed = match answer {
            Some(Answer::Placed(placed)) => placed,
            _ => Placed::NotYet,
        };
        match (placed, without) {
            // A new dispatcher has just learned of the run; the job begins anew when this client asks again.
            (Placed::At { run, .. }, Some(without)) if run == without.run => Ok(None),
            (Placed::At { worker, run }, _) => Ok(Some((worker, run))),
            (Placed::Ended, Some(Without { worker, .. })) => Err(JobError::Missed { worker }),
            _ => {
                pause(shared, ASKS_AFTER).await;
                Ok(None)
            }
        }
    }

    fn take_part(&self, (worker, run): Placement, begins: bool) -> Result<Participation, JobError> {
        let shared = &self.queue.shared;
        let head = Attend {
            key: self.key.clone()?,
            run,
            submission: shared.number_call().0,
            priority: self.priority,
            parts: self.parts,
            begins,
            has_sent: false,
        };
        let workers = workers(shared, self.name()?);
        Ok(Participation::begin(shared, workers, worker, head))
    }

    fn name(&self) -> Result<&RoleName, NotSent> {
        let name = self.queue.name.as_ref();
        let name = name.map_err(|error| NotSent::from(error.clone()))?;
        self.queue.shared.restrictions.check_sending(name)?;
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

/// Where a part comes from.
enum Source<'a> {
    Whole(Bytes),
    Read(&'a mut (dyn AsyncRead + Send + Unpin)),
}

impl Source<'_> {
    /// The next chunk of at most so many bytes, and whether it is the last one.
    async fn next(&mut self, bytes_max: usize) -> Result<(Bytes, bool), JobError> {
        match self {
            Source::Whole(rest) => {
                let chunk = rest.split_to(bytes_max.min(rest.len()));
                Ok((chunk, rest.is_empty()))
            }
            Source::Read(reader) => {
                let mut chunk = vec![0; bytes_max];
                let mut buf = ReadBuf::new(&mut chunk);
                let read = poll_fn(|cx| poll_full(Pin::new(&mut **reader), cx, &mut buf));
                let has_ended = read.await.map_err(|error| unreadable(&error))?;
                let bytes = buf.filled().len();
                chunk.truncate(bytes);
                // Many short parts may wait at a time.
                chunk.shrink_to_fit();
                Ok((chunk.into(), has_ended))
            }
        }
    }
}

/// Reads until the buffer is full or the reader has ended, and says whether it has.
fn poll_full(
    mut reader: Pin<&mut (dyn AsyncRead + Send + Unpin)>,
    cx: &mut Context<'_>,
    buf: &mut ReadBuf<'_>,
) -> Poll<io::Result<bool>> {
    while buf.remaining() > 0 {
        let before = buf.filled().len();
        ready!(reader.as_mut().poll_read(cx, buf))?;
        if buf.filled().len() == before {
            return Poll::Ready(Ok(true));
        }
    }
    Poll::Ready(Ok(false))
}

fn unreadable(error: &io::Error) -> JobError {
    JobError::Unreadable {
        kind: error.kind(),
        message: error.to_string(),
    }
}
