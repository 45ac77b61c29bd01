//! The leader's task for one consumer: it offers the messages that the keeper hands out to the workers of the consumer's queue.
//!
//! It asks for none while there is no worker, and otherwise for a few more than the workers are getting through.
//! Each message that it holds has a counted attempt, which a change of leaders would skip.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use rolecast_kept::{Attempted, ConsumerId, Delivery, Kind, Verdict};
use rolecast_membership::{NodeId, RoleName};
use rolecast_queue::FailedWorkers;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use super::message_id;
use super::thread::{Input, Inputs};
use crate::jobs::{Handed, Handout, workers_of};
use crate::node::layer::Core;
use crate::runtime::clock::deadline_in;
use crate::{HolderChange, KeptJob};

/// The fewest and the most messages that are in hand while there are workers.
const WANTED_MIN: usize = 8;
const WANTED_MAX: usize = 8_192;
/// The messages that workers finish in this time are fetched ahead.
const AHEAD: Duration = Duration::from_millis(50);
/// How often the number is reconsidered when nothing happens: a daemon may have learned to start a worker.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// How many messages remember the workers that have failed them.
const FAILED_MAX: usize = 1_024;

/// What a consumer's task is told. When the channel closes, it returns what no worker has begun, and ends with its last attempt.
pub(super) enum FeedCommand {
    Deliver(Vec<Delivery>),
    Recall(u64),
}

struct Feed {
    core: Core,
    id: ConsumerId,
    queue: RoleName,
    inputs: Inputs,
    workers: BTreeSet<NodeId>,
    attempts: JoinSet<(Attempted, FailedWorkers)>,
    /// Dropping one recalls the message at that position, unless a worker has it.
    recalls: BTreeMap<u64, oneshot::Sender<()>>,
    failed: BTreeMap<u64, FailedWorkers>,
    /// How many messages workers have.
    running: Arc<AtomicUsize>,
    ended: Ended,
    wanted: usize,
    /// Orders the messages in the queue's backlog.
    last_offered: Instant,
}

/// How many attempts ended in the current period of [`AHEAD`], and in the one before.
struct Ended {
    current: usize,
    before: usize,
    /// When the current period began.
    since: Instant,
}

/// Counts a message as running, until it is dropped.
struct Running(Arc<AtomicUsize>);

pub(super) async fn run(
    core: Core,
    id: ConsumerId,
    inputs: Inputs,
    mut commands: mpsc::UnboundedReceiver<FeedCommand>,
) {
    let Ok(queue) = id.queue() else { return };
    let Ok(mut workers) = workers_of(&core, &queue).holder_changes() else {
        return;
    };
    let mut feed = Feed {
        core,
        id,
        queue,
        inputs,
        workers: BTreeSet::new(),
        attempts: JoinSet::new(),
        recalls: BTreeMap::new(),
        failed: BTreeMap::new(),
        running: Arc::default(),
        ended: Ended {
            current: 0,
            before: 0,
            since: Instant::now(),
        },
        wanted: 0,
        last_offered: Instant::now(),
    };
    // The workers that are there come at once, and nothing marks the last one.
    let mut all_known = std::pin::pin!(sleep(AHEAD));
    let mut is_reported = false;
    loop {
        feed.adjust();
        let may_grow = feed.attempts.len() >= feed.wanted.max(1)
            && feed.last_offered.elapsed() < CHECK_INTERVAL;
        let check_at = deadline_in(if may_grow { AHEAD } else { CHECK_INTERVAL });
        tokio::select! {
            biased;
            Some(change) = workers.next() => feed.on_worker_change(change),
            () = &mut all_known, if !is_reported => {
                is_reported = true;
                feed.report_workers();
            }
            command = commands.recv() => match command {
                Some(FeedCommand::Deliver(all)) => all.into_iter().for_each(|delivery| feed.offer(delivery)),
                Some(FeedCommand::Recall(position)) => drop(feed.recalls.remove(&position)),
                None => break,
            },
            Some(Ok(first)) = feed.attempts.join_next() => feed.settle(first),
            () = sleep_until(check_at) => {}
        }
    }
    feed.inputs.send(Input::Want(feed.id.clone(), 0));
    feed.recalls.clear();
    while let Some(Ok(first)) = feed.attempts.join_next().await {
        feed.settle(first);
    }
}

impl Feed {
    fn on_worker_change(&mut self, change: HolderChange) {
        match change {
            HolderChange::Came(node) => self.workers.insert(node),
            HolderChange::Went(node) => self.workers.remove(&node),
        };
        self.report_workers();
    }

    fn report_workers(&self) {
        self.inputs
            .send(Input::Workers(self.id.clone(), self.workers.clone()));
    }

    /// Tells the keeper how many messages are wanted, if that has changed by much.
    fn adjust(&mut self) {
        let Ended {
            current,
            before,
            since,
        } = &mut self.ended;
        if since.elapsed() >= AHEAD {
            *before = if since.elapsed() < 2 * AHEAD {
                *current
            } else {
                0
            };
            *current = 0;
            *since = Instant::now();
        }
        let demand = 2 * self.running.load(Ordering::Relaxed) + *current.max(before);
        let wanted = if !self.workers.is_empty() || self.core.is_startable(&self.queue) {
            demand.clamp(
                WANTED_MIN.max(2 * self.workers.len()).min(WANTED_MAX),
                WANTED_MAX,
            )
        } else {
            0
        };
        if wanted == 0 {
            self.recalls.clear();
        }
        if wanted > self.wanted + self.wanted / 4 || wanted < self.wanted.div_ceil(2) {
            self.wanted = wanted;
            self.inputs.send(Input::Want(self.id.clone(), wanted));
        }
    }

    fn offer(&mut self, delivery: Delivery) {
        let Delivery {
            position,
            attempt,
            message,
            ..
        } = &delivery;
        let position = *position;
        let attempt = *attempt;
        let properties = message.properties();
        let mut handout = Handout {
            queue: self.queue.clone(),
            origin: properties.origin,
            kept: KeptJob {
                role: self.id.role.clone(),
                position,
                id: message_id(&self.id.role, position, properties.id),
                key: (!properties.key.is_empty()).then(|| properties.key.to_owned()),
            },
            payload: message.payload(),
            headers: message.headers(),
            attempt,
            is_last: delivery.is_last,
            priority: match properties.kind {
                Kind::Job(options) => options.priority,
                _ => 0,
            },
            fence: delivery.fence,
            failed_workers: self.failed.remove(&position).unwrap_or_default(),
        };
        let (recall, recalled) = oneshot::channel();
        self.recalls.insert(position, recall);
        self.last_offered = Instant::now().max(self.last_offered + Duration::from_nanos(1));
        let enqueued = handout.enqueue(&self.core, self.last_offered);
        let core = self.core.clone();
        let running = Arc::clone(&self.running);
        let offered_at = Instant::now();
        self.attempts.spawn(async move {
            let begin = || {
                core.keepers()
                    .pulse()
                    .has_run_since(offered_at)
                    .then(|| Running::begin(&running))
            };
            let recalled = async { drop(recalled.await) };
            let verdict = match handout.run(&core, enqueued, recalled, begin).await {
                Handed::Done(worker, result) => Verdict::Done(worker, result),
                Handed::Failed(reason) => Verdict::Failed(reason),
                Handed::Rejected(reason) => Verdict::Rejected(reason),
                Handed::Lost(worker) => Verdict::Lost(format!("its worker {worker} is gone")),
                Handed::Recalled => Verdict::Returned,
            };
            let attempted = Attempted {
                position,
                attempt,
                verdict,
            };
            (attempted, handout.failed_workers)
        });
    }

    /// Reports this attempt, and all others that have ended.
    fn settle(&mut self, first: (Attempted, FailedWorkers)) {
        let rest = std::iter::from_fn(|| self.attempts.try_join_next()?.ok());
        let mut all = Vec::new();
        for (attempted, failed_workers) in [first].into_iter().chain(rest) {
            self.recalls.remove(&attempted.position);
            if !failed_workers.is_empty() && !matches!(attempted.verdict, Verdict::Done(..)) {
                self.failed.insert(attempted.position, failed_workers);
            }
            if self.failed.len() > FAILED_MAX {
                self.failed.pop_first();
            }
            all.push(attempted);
        }
        self.ended.current += all.len();
        self.inputs.send(Input::Settle(self.id.clone(), all));
    }
}

impl Running {
    /// Also returns whether no other message is running.
    fn begin(count: &Arc<AtomicUsize>) -> (Self, bool) {
        let others = count.fetch_add(1, Ordering::Relaxed);
        (Running(Arc::clone(count)), others == 0)
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}
