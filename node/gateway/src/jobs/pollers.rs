//! The long polls of one worker over HTTP.
//!
//! The worker's concurrency is the number of jobs that it asks for or runs, so it prefetches no jobs.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use rolecast::internal::{Charge, JobExt as _, Mutex, Share, WorkerExt as _};
use rolecast::{Job, Worker};
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, sleep};

use super::TAKEN_BYTES;

/// How long a keyed job waits for a poll that reads parts, after the last such poll.
const READER_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a rate applies after the last poll that asked for it: longer than a poll waits.
const RATE_TTL: Duration = Duration::from_secs(120);

/// A worker's request for jobs.
pub(crate) struct Poller {
    pub(crate) offers: mpsc::UnboundedSender<Offer>,
    /// How many more it takes: at least one. This bounds the channel.
    pub(crate) wanted: usize,
    /// The least time between the starts of two jobs, if the worker limits the rate.
    pub(crate) interval: Option<Duration>,
    /// Whether the worker can read the parts of a keyed job.
    pub(crate) reads_parts: bool,
    /// How long the worker goes on with a job without hearing from this node.
    pub(crate) heartbeat_timeout: Duration,
}

/// The lowest rate that a worker has asked for. It holds while such workers keep asking.
struct Rate {
    interval: Option<Duration>,
    until: Instant,
}

impl Rate {
    /// Records the rate of a poll.
    fn record(&mut self, interval: Option<Duration>) {
        let now = Instant::now();
        // A longer interval is a lower rate, and `None`, which means no limit, compares as the least.
        if interval >= self.interval || now >= self.until {
            self.interval = interval;
            self.until = now + RATE_TTL;
        }
    }
}

/// The size to expect of a worker's next jobs. A job arrives as soon as it has a slot, so the slots have to fit into the memory.
#[derive(Default)]
struct JobSizes {
    /// The largest recent size; `None` before the first job.
    bytes: Option<usize>,
}

impl JobSizes {
    /// What the first jobs are assumed to have.
    const UNKNOWN_BYTES: usize = 512 << 10;

    fn record(&mut self, bytes: usize) {
        let earlier = self.bytes.map_or(0, |earlier| earlier - earlier / 16);
        self.bytes = Some(bytes.max(earlier));
    }

    /// How many further jobs may come, if there is this much room. Half of it stays for other workers.
    fn count_in(&self, room: usize) -> usize {
        let each = TAKEN_BYTES + self.bytes.unwrap_or(Self::UNKNOWN_BYTES);
        (room / 2 / each).max(1)
    }
}

/// The workers of one queue that read parts. They adopt the keyed jobs that reach the others.
#[derive(Default)]
pub(crate) struct PartReaders(Mutex<VecDeque<mpsc::UnboundedSender<Job>>>);

impl PartReaders {
    /// The channel holds only jobs that other workers have in hand, which bounds it.
    fn join(&self) -> mpsc::UnboundedReceiver<Job> {
        let (sender, adopted) = mpsc::unbounded_channel();
        self.open().push_back(sender);
        adopted
    }

    /// Gives a job to each of them in turn, or fails it if there is none.
    fn pass_on(&self, mut job: Job) {
        let mut open = self.open();
        while let Some(next) = open.pop_front() {
            match next.send(job) {
                Ok(()) => return open.push_back(next),
                Err(refused) => job = refused.0,
            }
        }
        fail_unread(job);
    }

    fn open(&self) -> MutexGuard<'_, VecDeque<mpsc::UnboundedSender<Job>>> {
        let mut all = self.0.lock();
        all.retain(|own| !own.is_closed());
        all
    }
}

/// A job in flight to a worker. If this is dropped, the job goes back to the queue.
pub(crate) struct Offer(Option<(Job, RunningGuard)>);

impl Offer {
    pub(crate) fn job(&self) -> &Job {
        let (job, _) = self
            .0
            .as_ref()
            .expect("only `accept` and `drop` take the job");
        job
    }

    pub(crate) fn accept(mut self) -> (Job, RunningGuard) {
        self.0
            .take()
            .expect("only `accept` and `drop` take the job")
    }
}

impl Drop for Offer {
    fn drop(&mut self) {
        if let Some((job, _)) = self.0.take() {
            job.put_back();
        }
    }
}

/// Counts a job as running until this is dropped.
#[derive(Debug)]
pub(crate) struct RunningGuard(Arc<RunningJobs>);

/// How many jobs the worker holds.
#[derive(Debug, Default)]
struct RunningJobs {
    count: AtomicU32,
    ended: Notify,
}

impl RunningGuard {
    fn new(jobs: &Arc<RunningJobs>) -> Self {
        jobs.count.fetch_add(1, Ordering::Relaxed);
        RunningGuard(Arc::clone(jobs))
    }
}

impl Drop for RunningGuard {
    fn drop(&mut self) {
        self.0.count.fetch_sub(1, Ordering::Relaxed);
        self.0.ended.notify_one();
    }
}

/// Hands jobs to pollers in arrival order, until the idle timeout passes or the node closes. `memory` is the worker's own.
pub(crate) async fn serve(
    mut worker: Worker,
    interval: Option<Duration>,
    idle_timeout: Duration,
    mut pollers: mpsc::Receiver<Poller>,
    part_readers: Arc<PartReaders>,
    closed: impl Future<Output = ()>,
    memory: Charge,
) {
    let mut closed = std::pin::pin!(closed);
    let jobs = Arc::new(RunningJobs::default());
    let mut waiting: VecDeque<Poller> = VecDeque::new();
    let until = Instant::now() + RATE_TTL;
    let mut rate = Rate { interval, until };
    // Until when a worker that reads parts is expected back.
    let mut reader_until = None;
    // Keyed jobs stay here for such a worker, since their clients would have to send them again.
    let mut unclaimed: Vec<Job> = Vec::new();
    let mut adopted = None;
    let mut newcomer: Option<Poller> = None;
    let mut sizes = JobSizes::default();
    loop {
        // A poll that replaces another has to count at once, or the jobs that are in flight for it would be refused.
        let newcomers = std::iter::from_fn(|| pollers.try_recv().ok());
        for poller in newcomer.take().into_iter().chain(newcomers) {
            rate.record(poller.interval);
            worker.pace(rate.interval);
            waiting.push_back(poller);
        }
        waiting.retain(|poller| !poller.offers.is_closed());
        if waiting.iter().any(|poller| poller.reads_parts) {
            reader_until = Some(Instant::now() + READER_TIMEOUT);
        }
        let is_busy = jobs.count.load(Ordering::Relaxed) > 0;
        // A worker does not poll while it runs a job, however long that takes.
        let has_reader = reader_until.is_some_and(|until| is_busy || Instant::now() < until);
        if has_reader {
            adopted.get_or_insert_with(|| part_readers.join());
        } else if let Some(adopted) = adopted.take() {
            unclaimed.extend(close(adopted));
        }
        for job in std::mem::take(&mut unclaimed) {
            sizes.record(job.payload().len());
            match hand_out(job, &jobs, &mut waiting) {
                Some(job) if has_reader => unclaimed.push(job),
                Some(job) => part_readers.pass_on(job),
                None => {}
            }
        }
        if let Some(margin) = waiting.iter().map(|poller| poller.heartbeat_timeout).max() {
            worker.set_margin(margin);
        }
        let running = jobs.count.load(Ordering::Relaxed);
        let wanted: usize = waiting.iter().map(|poller| poller.wanted).sum();
        let wanted = wanted.min(sizes.count_in(memory.memory().headroom(Share::Running)));
        worker.at_once(running.saturating_add(u32::try_from(wanted).unwrap_or(u32::MAX)));
        let is_idle = waiting.is_empty() && running == 0;
        // The worker outlasts its interval, because a successor would know nothing of it and start a job at once.
        let idle_timeout = idle_timeout.max(rate.interval.unwrap_or_default().min(RATE_TTL));
        tokio::select! {
            biased;
            () = &mut closed => break,
            poller = pollers.recv() => match poller {
                Some(poller) => newcomer = Some(poller),
                None => break,
            },
            Some(job) = async { adopted.as_mut()?.recv().await } => unclaimed.push(job),
            job = worker.next(), if !waiting.is_empty() => match job {
                Some(job) => unclaimed.push(job),
                None => break,
            },
            () = first_gone(&mut waiting), if !waiting.is_empty() => {}
            () = jobs.ended.notified() => {}
            () = sleep(idle_timeout), if is_idle => break,
        }
    }
    // No program has begun these, and dropping them would cost each an attempt.
    unclaimed.extend(adopted.into_iter().flat_map(close));
    unclaimed.into_iter().for_each(Job::put_back);
}

/// Closing comes first, so that no job can arrive after the last one was taken out.
fn close(mut adopted: mpsc::UnboundedReceiver<Job>) -> impl Iterator<Item = Job> {
    adopted.close();
    std::iter::from_fn(move || adopted.try_recv().ok())
}

/// Hands a job to the first poller that is still waiting, or requeues it. Returns a keyed job that none of them can read.
fn hand_out(job: Job, jobs: &Arc<RunningJobs>, waiting: &mut VecDeque<Poller>) -> Option<Job> {
    let is_keyed = job.key().is_some();
    let can_take = |poller: &Poller| poller.reads_parts || !is_keyed;
    if is_keyed && !waiting.iter().any(can_take) {
        return Some(job);
    }
    let mut offer = Offer(Some((job, RunningGuard::new(jobs))));
    while let Some(index) = waiting.iter().position(can_take) {
        let poller = &mut waiting[index];
        poller.wanted -= 1;
        let sent = poller.offers.send(offer);
        if sent.is_err() || poller.wanted == 0 {
            waiting.remove(index);
        }
        match sent {
            Ok(()) => break,
            Err(refused) => offer = refused.0,
        }
    }
    None
}

fn fail_unread(job: Job) {
    let reason = "its worker reads no parts: take jobs with parts=true";
    // Its clients may have gone.
    tokio::spawn(async move { drop(job.failed(reason).await) });
}

/// Resolves when the first poller has gone.
async fn first_gone(waiting: &mut VecDeque<Poller>) {
    if let Some(first) = waiting.front_mut() {
        first.offers.closed().await;
    }
}

#[cfg(test)]
mod tests {
    use rolecast::{MeshSecret, Node};
    use tokio::time::timeout;

    use super::*;

    #[tokio::test]
    async fn a_keyed_job_waits_for_a_busy_worker_that_reads_parts() {
        let node = Node::builder().secret(MeshSecret::generate());
        let node = node.listen("127.0.0.1:0").start().await.unwrap();
        let (pollers, polls) = mpsc::channel(8);
        let worker = node.worker("merge").await.unwrap();
        tokio::spawn(serve(
            worker,
            None,
            READER_TIMEOUT,
            polls,
            Arc::default(),
            std::future::pending(),
            rolecast::internal::Memory::default().charge(Share::Clients, 0),
        ));
        let poll = |reads_parts| {
            let (offers, offered) = mpsc::unbounded_channel();
            let poller = Poller {
                offers,
                wanted: 1,
                interval: None,
                heartbeat_timeout: READER_TIMEOUT,
                reads_parts,
            };
            assert!(pollers.try_send(poller).is_ok());
            offered
        };
        let mut first = poll(true);
        let _plain = node.queue("merge").submit("plain").later().await.unwrap();
        let _busy = first.recv().await.unwrap().accept();
        let _plain_worker = poll(false);
        let queue = node.queue("merge");
        let keyed = tokio::spawn(async move {
            let job = queue.job("day").parts(1).attempts(1);
            job.send("part").await?;
            job.result().await
        });
        let is_held = async || node.queue("merge").jobs().await.unwrap().len() == 2;
        let held = async { while !is_held().await && !keyed.is_finished() {} };
        timeout(Duration::from_secs(10), held).await.unwrap();
        assert!(!keyed.is_finished(), "it has failed");
        let offer = timeout(Duration::from_secs(10), poll(true).recv()).await;
        let (job, _running) = offer.unwrap().unwrap().accept();
        let part = job.parts().next().await.unwrap().into_bytes().await;
        job.done(part.unwrap()).await.unwrap();
        assert_eq!(keyed.await.unwrap().unwrap().attempts, 1);
    }

    #[tokio::test]
    async fn a_keyed_job_goes_from_a_worker_that_reads_no_parts_to_one_that_does() {
        let node = Node::builder().secret(MeshSecret::generate());
        let node = node.listen("127.0.0.1:0").start().await.unwrap();
        let part_readers = Arc::<PartReaders>::default();
        let mut adopted = part_readers.join();
        let (pollers, polls) = mpsc::channel(8);
        let worker = node.worker("merge").await.unwrap();
        let closed = std::future::pending();
        tokio::spawn(serve(
            worker,
            None,
            READER_TIMEOUT,
            polls,
            part_readers,
            closed,
            rolecast::internal::Memory::default().charge(Share::Clients, 0),
        ));
        let (offers, _offered) = mpsc::unbounded_channel();
        let poller = Poller {
            offers,
            wanted: 1,
            interval: None,
            heartbeat_timeout: READER_TIMEOUT,
            reads_parts: false,
        };
        assert!(pollers.try_send(poller).is_ok());
        let keyed = node.queue("merge").job("day").parts(1).attempts(1);
        tokio::spawn(async move {
            keyed.send("part").await?;
            keyed.result().await
        });
        let job = timeout(Duration::from_secs(10), adopted.recv()).await;
        assert!(job.unwrap().unwrap().key().is_some());
    }

    #[tokio::test]
    async fn an_offer_that_reaches_no_worker_goes_back() {
        let node = Node::builder().secret(MeshSecret::generate());
        let node = node.listen("127.0.0.1:0").start().await.unwrap();
        let mut worker = node.worker("resize").await.unwrap();
        let photo = node.queue("resize").submit("a photo").attempts(1);
        let _photo = photo.later().await.unwrap();
        let job = worker.next().await.unwrap();
        drop(Offer(Some((job, RunningGuard::new(&Arc::default())))));
        let again = timeout(Duration::from_secs(10), worker.next()).await;
        assert_eq!(again.expect("it is back").unwrap().attempt(), 1);
    }
}
