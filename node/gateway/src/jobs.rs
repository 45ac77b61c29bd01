//! Jobs that workers take over HTTP.
//!
//! A worker has no connection while it works, so it is known from what it says: a job of which nothing is heard for too long has failed.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use hyper::StatusCode;
use rolecast::{Job, Node, ReplyError, RoleName};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{sleep, timeout};

use crate::problem::Problem;
use crate::requests::Numbers;
use crate::room::Room;
use crate::takers::{Offer, Taker, serve};

/// So many jobs may be in the hands of workers.
const JOBS_MAX: usize = 4_096;
/// A worker is taken to be alive for so long, unless it asks for another time.
pub(crate) const ALIVE_FOR: Duration = Duration::from_secs(600);
/// Without a time to wait, a job comes within this time or not at all.
const AT_ONCE: Duration = Duration::from_millis(200);

/// The queues that have workers over HTTP, and the jobs that these have taken.
pub(crate) struct Jobs {
    node: Node,
    room: Room,
    numbers: Numbers,
    /// Where to ask for a job of each queue.
    queues: tokio::sync::Mutex<BTreeMap<RoleName, mpsc::Sender<Taker>>>,
    /// Where to say what becomes of each job that a worker has.
    taken: Mutex<BTreeMap<u64, mpsc::Sender<Word>>>,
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
            numbers: Numbers::new(),
            queues: tokio::sync::Mutex::default(),
            taken: Mutex::default(),
        }
    }

    /// Takes the next job of a queue, if one comes in time; `describe` says what the worker is to know of it.
    pub(crate) async fn take<T>(
        self: &Arc<Self>,
        queue: &RoleName,
        (wait, patience): (Duration, Duration),
        describe: impl FnOnce(u64, &Job) -> T,
    ) -> Result<Option<(Handed, T)>, Problem> {
        if self.taken().len() >= JOBS_MAX {
            let detail = format!("workers have {JOBS_MAX} jobs, and none of these has ended");
            return Err(Problem::new(
                StatusCode::SERVICE_UNAVAILABLE,
                "busy",
                detail,
            ));
        }
        let asking = self.ask(queue);
        let Ok(offer) = timeout(wait.max(AT_ONCE), asking).await else {
            return Ok(None);
        };
        let offer = offer?;
        // Without room, it goes back as it is dropped.
        let room = self.room.take(offer.job().payload().len())?;
        let number = self.numbers.next();
        let described = describe(number, offer.job());
        let (words, said) = mpsc::channel(4);
        self.taken().insert(number, words.clone());
        let jobs = Arc::clone(self);
        tokio::spawn(async move {
            let (job, _busy) = offer.accept();
            mind(job, patience, said).await;
            jobs.taken().remove(&number);
            drop(room);
        });
        let handed = Handed {
            words,
            has_arrived: false,
        };
        Ok(Some((handed, described)))
    }

    /// Cancel safe.
    async fn ask(&self, queue: &RoleName) -> Result<Offer, Problem> {
        loop {
            let (taker, offered) = oneshot::channel();
            let takers = self.takers_of(queue).await?;
            // After a while without requests, the node stops to work for the queue, perhaps at this very moment.
            if takers.send(taker).await.is_ok()
                && let Ok(offer) = offered.await
            {
                return Ok(offer);
            }
        }
    }

    /// Works for a queue, unless this node does already.
    async fn takers_of(&self, queue: &RoleName) -> Result<mpsc::Sender<Taker>, Problem> {
        let mut queues = self.queues.lock().await;
        queues.retain(|_, takers| !takers.is_closed());
        if let Some(takers) = queues.get(queue) {
            return Ok(takers.clone());
        }
        let worker = self.node.worker(queue.as_str()).await?;
        let (takers, asked) = mpsc::channel(JOBS_MAX);
        tokio::spawn(serve(worker, asked));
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
    let detail = "nobody waits for this job any more, or another worker has it";
    Problem::new(StatusCode::NOT_FOUND, "gone", detail)
}

/// Keeps a job until its worker has ended it, was silent for too long, or its client no longer waits.
async fn mind(job: Job, patience: Duration, mut said: mpsc::Receiver<Word>) {
    if job.key().is_some() {
        let reason = "workers over HTTP get no parts: `rolecast work` and Rust programs do";
        // Its clients may have gone.
        let _ = job.failed(reason).await;
        return;
    }
    loop {
        let word = tokio::select! {
            biased;
            word = said.recv() => word.unwrap_or(Word::Back),
            () = job.cancelled() => Word::Back,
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
