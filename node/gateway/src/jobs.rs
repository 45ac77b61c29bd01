//! Jobs that workers take over HTTP.
//!
//! A worker has no connection while it works, so it is known from what it says: a job of which nothing is heard for too long has failed.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use hyper::StatusCode;
use rolecast::{Job, Node, ReplyError, RoleName};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{sleep, timeout};

use crate::budget::Room;
use crate::pollers::{Offer, Taker, serve};
use crate::problem::Problem;
use crate::requests::next_number;

/// So many jobs may be in the hands of workers.
const JOBS_MAX: usize = 4_096;
/// Without a time to wait, a job comes within this time or not at all.
const AT_ONCE: Duration = Duration::from_millis(200);

/// A node that is leaving ends each of its workers at once.
const ASK_AGAIN_AFTER: Duration = Duration::from_millis(20);

/// The queues that have workers over HTTP, and the jobs that these have taken.
pub(crate) struct Jobs {
    node: Node,
    room: Room,
    /// Where to ask for a job of each queue.
    queues: tokio::sync::Mutex<BTreeMap<RoleName, mpsc::Sender<Taker>>>,
    /// Where to say what becomes of each job that a worker has.
    taken: Mutex<BTreeMap<u64, mpsc::Sender<Word>>>,
    /// Whether the node is about to leave.
    is_draining: watch::Sender<bool>,
    /// Whether the one program that these workers belong to has ended.
    is_abandoned: watch::Sender<bool>,
    /// Has a receiver for each job that a worker has.
    unfinished: watch::Sender<()>,
}

/// What a worker asks for when it takes a job.
#[derive(Clone, Copy)]
pub(crate) struct Take {
    pub(crate) wait: Duration,
    /// The job has failed if nothing is heard of it for this long.
    pub(crate) alive: Duration,
    pub(crate) time_limit: Option<Duration>,
    /// The least time between the starts of two jobs of the queue.
    pub(crate) interval: Option<Duration>,
}

/// What is said of a job.
enum Word {
    /// Its worker still works on it.
    Alive,
    Ended(End, oneshot::Sender<Result<(), ReplyError>>),
    /// Its worker did not get it.
    Back,
}

/// How a job has ended.
pub(crate) enum End {
    Done(Bytes),
    Failed(String),
    Rejected(String),
    /// It was not done, and is for another worker.
    Undone,
}

/// A job in flight to its worker. If this is dropped before the worker has it, the job goes back to the queue.
pub(crate) struct Handed {
    words: mpsc::Sender<Word>,
    /// Whether it is the worker's from here on.
    has_arrived: bool,
}

impl Handed {
    pub(crate) fn arrived(mut self) {
        self.has_arrived = true;
    }
}

impl Drop for Handed {
    fn drop(&mut self) {
        if !self.has_arrived {
            // Nothing else was said of it, so there is room for one word.
            let _ = self.words.try_send(Word::Back);
        }
    }
}

impl Jobs {
    pub(crate) fn new(node: Node, room: Room) -> Self {
        Jobs {
            node,
            room,
            queues: tokio::sync::Mutex::default(),
            taken: Mutex::default(),
            is_draining: watch::Sender::new(false),
            is_abandoned: watch::Sender::new(false),
            unfinished: watch::Sender::new(()),
        }
    }

    /// Hands out no more jobs; returns how many the workers have.
    pub(crate) fn begin_to_drain(&self) -> usize {
        self.is_draining.send_replace(true);
        self.unfinished.receiver_count()
    }

    /// Fails the jobs that the workers have.
    pub(crate) fn abandon(&self) {
        self.is_abandoned.send_replace(true);
    }

    pub(crate) fn is_draining(&self) -> bool {
        *self.is_draining.borrow()
    }

    /// Resolves when the workers have no job, to whether they had any. Cancel safe.
    pub(crate) async fn drained(&self) -> bool {
        let had_jobs = !self.unfinished.is_closed();
        self.unfinished.closed().await;
        had_jobs
    }

    /// Takes the next job of a queue, if one comes in time; `describe` says what the worker is to know of it.
    pub(crate) async fn take<T>(
        self: &Arc<Self>,
        queue: &RoleName,
        take: Take,
        describe: impl FnOnce(u64, &Job) -> T,
    ) -> Result<Option<(Handed, T)>, Problem> {
        if self.taken().len() >= JOBS_MAX {
            let detail = format!("workers have {JOBS_MAX} jobs, and none of these has ended");
            return Err(Problem::busy(detail));
        }
        let mut is_draining = self.is_draining.subscribe();
        let offer = tokio::select! {
            biased;
            _ = is_draining.wait_for(|is_draining| *is_draining) => return Err(Problem::draining()),
            offer = timeout(take.wait.max(AT_ONCE), self.ask(queue, take.interval)) => offer,
        };
        let Ok(offer) = offer else {
            return Ok(None);
        };
        // Counted before the check, so that a drain that begins meanwhile waits for it.
        let (offer, unfinished) = (offer?, self.unfinished.subscribe());
        if self.is_draining() {
            return Err(Problem::draining());
        }
        // Without room, it goes back as it is dropped.
        let room = self.room.take(offer.job().payload().len())?;
        let number = next_number();
        let described = describe(number, offer.job());
        let (words, said) = mpsc::channel(4);
        self.taken().insert(number, words.clone());
        let jobs = Arc::clone(self);
        tokio::spawn(async move {
            let (job, _busy) = offer.accept();
            mind(job, take, said, jobs.is_abandoned.subscribe()).await;
            jobs.taken().remove(&number);
            drop((room, unfinished));
        });
        let handed = Handed {
            words,
            has_arrived: false,
        };
        Ok(Some((handed, described)))
    }

    /// Cancel safe.
    async fn ask(&self, queue: &RoleName, interval: Option<Duration>) -> Result<Offer, Problem> {
        loop {
            let (offer, offered) = oneshot::channel();
            let takers = self.takers_of(queue, interval).await?;
            // After a while without requests, the node stops to work for the queue, perhaps at this very moment.
            if takers.send(Taker { offer, interval }).await.is_ok()
                && let Ok(offer) = offered.await
            {
                return Ok(offer);
            }
            sleep(ASK_AGAIN_AFTER).await;
        }
    }

    /// Works for a queue, unless this node does already.
    async fn takers_of(
        &self,
        queue: &RoleName,
        interval: Option<Duration>,
    ) -> Result<mpsc::Sender<Taker>, Problem> {
        let mut queues = self.queues.lock().await;
        queues.retain(|_, takers| !takers.is_closed());
        if let Some(takers) = queues.get(queue) {
            return Ok(takers.clone());
        }
        let worker = self.node.worker(queue.as_str());
        let worker = match interval {
            Some(interval) => worker.rate_per(1, interval).await?,
            None => worker.await?,
        };
        let (takers, asked) = mpsc::channel(JOBS_MAX);
        tokio::spawn(serve(worker, interval, asked));
        queues.insert(queue.clone(), takers.clone());
        Ok(takers)
    }

    /// A worker has ended its job; resolves when its client was told.
    pub(crate) async fn end(&self, number: u64, end: End) -> Result<(), Problem> {
        let (told, hears) = oneshot::channel();
        self.say(number, Word::Ended(end, told)).await?;
        hears.await.map_err(|_| gone())?.map_err(Problem::from)
    }

    /// A worker still has its job.
    pub(crate) async fn stay(&self, number: u64) -> Result<(), Problem> {
        self.say(number, Word::Alive).await
    }

    async fn say(&self, number: u64, word: Word) -> Result<(), Problem> {
        let words = self.taken().get(&number).cloned().ok_or_else(gone)?;
        words.send(word).await.map_err(|_| gone())
    }

    fn taken(&self) -> MutexGuard<'_, BTreeMap<u64, mpsc::Sender<Word>>> {
        // A panic while the lock is held leaves a map that is still well-formed.
        self.taken.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// What a worker hears that was too slow, or whose job was cancelled.
fn gone() -> Problem {
    let detail =
        "nobody waits for this job any more, its time limit has passed, or another worker has it";
    Problem::new(StatusCode::NOT_FOUND, "gone", detail)
}

/// Keeps a job until its worker has ended it, was silent or slow for too long, or its client no longer waits.
async fn mind(
    job: Job,
    take: Take,
    mut said: mpsc::Receiver<Word>,
    mut is_abandoned: watch::Receiver<bool>,
) {
    if job.key().is_some() {
        let reason = "workers over HTTP get no parts: `rolecast work` and Rust programs do";
        // Its clients may have gone.
        let _ = job.failed(reason).await;
        return;
    }
    let (patience, limit) = (take.alive, take.time_limit.unwrap_or(Duration::MAX));
    let mut overdue = std::pin::pin!(sleep(limit));
    loop {
        let word = tokio::select! {
            biased;
            () = &mut overdue => {
                let _ = job.failed(format!("the time limit of {limit:?} was exceeded")).await;
                return;
            }
            word = said.recv() => word.unwrap_or(Word::Back),
            () = job.cancelled() => Word::Back,
            () = async { drop(is_abandoned.wait_for(|is| *is).await) } => {
                let _ = job.failed("its worker's program has ended").await;
                return;
            }
            () = sleep(patience) => {
                let reason = format!("its worker was silent for {} s", patience.as_secs_f64());
                let _ = job.failed(reason).await;
                return;
            }
        };
        match word {
            Word::Alive => {}
            Word::Back => return job.give_back(),
            Word::Ended(end, told) => {
                let heard = match end {
                    End::Done(result) => job.done(result).await,
                    End::Failed(reason) => job.failed(reason).await,
                    End::Rejected(reason) => job.reject(reason).await,
                    End::Undone => {
                        job.give_back();
                        Ok(())
                    }
                };
                // The worker may not wait to hear of it.
                let _ = told.send(heard);
                return;
            }
        }
    }
}
