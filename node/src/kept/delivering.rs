//! The leader's task for one consumer: it carries out the keeper's [`Order`]s at the workers of the consumer's queue, and reports what becomes of each attempt.
//!
//! It asks for no messages while there is no worker, and otherwise for a few more than the workers are getting through.
//! Each message that it holds has a counted attempt, which a crash of the leader leaves in doubt.
//!
//! A commit costs as much CPU time as dozens of messages. So while the workers have plenty to do, the task defers its reports, and many attempts end and begin in one commit.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use rolecast_kept::{AttemptEvent, ConsumerId, Delivery, LeaseTerms, Order};
use rolecast_membership::NodeId;
use rolecast_queue::{AttemptId, Fence, Outcome, WorkerId};
use tokio::sync::{mpsc, oneshot};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::message_id;
use super::thread::{Input, Inputs};
use crate::jobs::{
    Attempt, Backlog, FoundAttempt, Holder, KeptWorker, QueuedJob, Slot, workers_channel,
};
use crate::node::layer::Core;
use crate::runtime::clock::deadline_in;
use crate::{Channel, HolderChange, KeptJob};

/// The smallest and the largest window while there are workers.
const WINDOW_MIN: usize = 8;
const WINDOW_MAX: usize = 8_192;
/// The messages that workers finish in this time are fetched ahead.
const AHEAD: Duration = Duration::from_millis(50);
/// Reports are deferred only while so many messages wait for a slot, and for at most this long. A worker asks about its outcomes after twice that time.
const DEFERRING_BACKLOG_MIN: usize = 64;
const DEFERRED_FOR: Duration = Duration::from_millis(10);
/// How often the window is reconsidered when nothing happens: a daemon may have learned to start a worker.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The pause before a worker that has not answered is asked for its attempts again.
const CENSUS_PAUSE: Duration = Duration::from_millis(200);
/// How long a leader that stops waits for running attempts. By then the others have surely reached their workers.
const DRAINS_WITHIN: Duration = Duration::from_millis(50);

struct DeliveryTask {
    context: Arc<AttemptContext>,
    id: ConsumerId,
    inputs: Inputs,
    fence: Fence,
    channel: Channel,
    workers: BTreeSet<NodeId>,
    /// The workers that are being asked for their attempts.
    censuses: BTreeMap<NodeId, AbortHandle>,
    census_tasks: JoinSet<(NodeId, Vec<FoundAttempt>)>,
    attempts: JoinSet<()>,
    events: mpsc::UnboundedReceiver<(AttemptId, AttemptEvent)>,
    /// By position.
    offers: BTreeMap<u64, OfferHandle>,
    ended: Ended,
    window: usize,
    /// Orders the messages in the queue's backlog.
    last_offered: Instant,
    /// When the deferred reports have to go to the keeper.
    report_at: Option<Instant>,
}

/// What the tasks of the attempts share.
struct AttemptContext {
    core: Core,
    consumer: ConsumerId,
    backlog: Arc<Backlog>,
    /// How many messages workers have.
    running: AtomicUsize,
    events: mpsc::UnboundedSender<(AttemptId, AttemptEvent)>,
}

/// How many attempts ended in the current period of [`AHEAD`], and in the one before.
struct Ended {
    current: usize,
    before: usize,
    /// When the current period began.
    since: Instant,
}

/// A message on its way to a worker.
struct Offer {
    delivery: Delivery,
    priority: u8,
    /// Its place in the queue's backlog.
    offered_at: Instant,
    /// Its worker, if that waits for the commit of the outcome.
    leaving: OnceLock<NodeId>,
}

/// What steers the task of an [`Offer`].
struct OfferHandle {
    attempt: AttemptId,
    task: AbortHandle,
    /// Dropping it recalls the message, unless a worker has it.
    recall: Option<oneshot::Sender<()>>,
    /// Lets a recorded attempt go to a worker without leases.
    clearance: Option<oneshot::Sender<()>>,
}

/// Counts a message as running, until it is dropped.
struct Running<'a>(&'a AtomicUsize);

/// Serves a consumer until it is retired. If `orders` closes instead, the leader stops, and first hears of all that is assigned.
pub(super) async fn run(
    core: Core,
    id: ConsumerId,
    fence: Fence,
    inputs: Inputs,
    mut orders: mpsc::UnboundedReceiver<Order>,
) {
    let Ok(queue) = id.queue() else { return };
    let channel = workers_channel(&core, &queue);
    let Ok(mut workers) = channel.holder_changes() else {
        return;
    };
    let (event_sender, events) = mpsc::unbounded_channel();
    let mut task = DeliveryTask {
        context: Arc::new(AttemptContext {
            backlog: core.backlogs().of(&core, &queue),
            core,
            consumer: id.clone(),
            running: AtomicUsize::new(0),
            events: event_sender,
        }),
        id,
        inputs,
        fence,
        channel,
        workers: BTreeSet::new(),
        censuses: BTreeMap::new(),
        census_tasks: JoinSet::new(),
        attempts: JoinSet::new(),
        events,
        offers: BTreeMap::new(),
        ended: Ended {
            current: 0,
            before: 0,
            since: Instant::now(),
        },
        window: 0,
        last_offered: Instant::now(),
        report_at: None,
    };
    // The workers that are there come at once, and nothing marks the last one.
    let mut all_known = std::pin::pin!(sleep(AHEAD));
    let mut is_reported = false;
    loop {
        if task.report_at.is_some_and(|at| at <= Instant::now()) {
            task.send_reports();
        }
        task.adjust_window();
        let may_grow = task.attempts.len() >= task.window.max(1)
            && task.last_offered.elapsed() < CHECK_INTERVAL;
        let check_at = deadline_in(if may_grow { AHEAD } else { CHECK_INTERVAL });
        tokio::select! {
            biased;
            Some(change) = workers.next() => task.on_worker_change(change),
            () = &mut all_known, if !is_reported => {
                is_reported = true;
                task.report_workers();
            }
            order = orders.recv() => match order {
                Some(Order::Retire) => return task.send_reports(),
                Some(order) => task.carry_out(order),
                None => return task.stop().await,
            },
            Some(Ok((worker, found))) = task.census_tasks.join_next() => task.on_census(worker, found),
            Some(first) = task.events.recv() => task.report(Some(first)),
            // A pass of this loop for each attempt would cost more than reaping it.
            Some(_) = task.attempts.join_next() => while task.attempts.try_join_next().is_some() {},
            () = sleep_until(task.report_at.unwrap_or(check_at)) => {}
        }
    }
}

impl DeliveryTask {
    fn carry_out(&mut self, order: Order) {
        match order {
            Order::Deliver(all) => all.into_iter().for_each(|delivery| self.offer(delivery)),
            Order::Recall(position) => {
                drop(self.offers.get_mut(&position).map(|own| own.recall.take()));
            }
            Order::Detach(position) => {
                if let Some(offer) = self.offers.remove(&position) {
                    offer.task.abort();
                    self.ended.current += 1;
                }
            }
            Order::Proceed(position) => {
                if let Some(clearance) = self
                    .offers
                    .get_mut(&position)
                    .and_then(|own| own.clearance.take())
                {
                    // The attempt may have been recalled.
                    let _ = clearance.send(());
                }
            }
            Order::Follow(attempt, worker) => {
                let worker = self.worker(worker);
                let context = Arc::clone(&self.context);
                self.attempts.spawn(async move {
                    let _running = Running::begin(&context.running);
                    let (outcome, is_leaving) = worker.follow(attempt).await;
                    context.report_end(attempt, outcome, is_leaving.then_some(worker.node));
                });
            }
            Order::Confirm(attempt, worker) => {
                let worker = self.worker(worker);
                self.context
                    .core
                    .spawn(async move { worker.confirm(attempt).await });
            }
            Order::Cancel(attempt, worker) => {
                let worker = self.worker(worker);
                self.context
                    .core
                    .spawn(async move { worker.cancel(attempt).await });
            }
            Order::Serve(_) | Order::Retire => {}
        }
    }

    fn worker(&self, node: NodeId) -> KeptWorker {
        KeptWorker {
            workers: self.channel.clone(),
            node,
            fence: self.fence,
        }
    }

    /// A worker that comes may have attempts of a former leader, or ones that this leader has given up.
    fn on_worker_change(&mut self, change: HolderChange) {
        let (HolderChange::Came(node) | HolderChange::Went(node)) = change;
        if let Some(census) = self.censuses.remove(&node) {
            census.abort();
        }
        self.workers.remove(&node);
        if change == HolderChange::Came(node) {
            self.workers.insert(node);
            let worker = self.worker(node);
            let census = self.census_tasks.spawn(async move {
                loop {
                    match worker.census().await {
                        Some(found) => return (node, found),
                        None => sleep(CENSUS_PAUSE).await,
                    }
                }
            });
            self.censuses.insert(node, census);
        }
        self.report_workers();
    }

    fn on_census(&mut self, worker: NodeId, found: Vec<FoundAttempt>) {
        self.censuses.remove(&worker);
        for FoundAttempt { id, is_running } in found {
            self.context
                .report(id, AttemptEvent::Found { worker, is_running });
        }
    }

    fn recall_all(&mut self) {
        self.offers
            .values_mut()
            .for_each(|offer| offer.recall = None);
    }

    fn report_workers(&self) {
        self.inputs
            .send(Input::Workers(self.id.clone(), self.workers.clone()));
    }

    /// Tells the keeper how many messages are wanted, if that has changed by much.
    fn adjust_window(&mut self) {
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
        let AttemptContext {
            core,
            backlog,
            running,
            ..
        } = &*self.context;
        let demand = 2 * running.load(Ordering::Relaxed) + *current.max(before);
        let window = if !self.workers.is_empty() || core.is_startable(&backlog.queue) {
            demand.clamp(
                WINDOW_MIN.max(2 * self.workers.len()).min(WINDOW_MAX),
                WINDOW_MAX,
            )
        } else {
            0
        };
        if window == 0 {
            self.recall_all();
        }
        if window > self.window + self.window / 4 || window < self.window.div_ceil(2) {
            self.window = window;
            self.inputs.send(Input::Window(self.id.clone(), window));
        }
    }

    fn offer(&mut self, delivery: Delivery) {
        // A recovery begins another era under the same leader.
        self.fence = delivery.fence;
        let attempt = delivery.attempt;
        self.last_offered = Instant::now().max(self.last_offered + Duration::from_nanos(1));
        let offer = Offer {
            priority: delivery.message.job_options().map_or(0, |job| job.priority),
            offered_at: self.last_offered,
            leaving: OnceLock::new(),
            delivery,
        };
        let (recall, recalled) = oneshot::channel();
        let (clearance, cleared) = offer.delivery.is_recorded.then(oneshot::channel).unzip();
        // Tasks start in any order, so the message takes its place before its task does.
        let queued = offer.enqueue(&self.context.backlog);
        let context = Arc::clone(&self.context);
        let task = self.attempts.spawn(async move {
            let outcome = offer.run(&context, queued, recalled, cleared).await;
            context.report_end(offer.delivery.attempt, outcome, offer.leaving.into_inner());
        });
        self.offers.insert(
            attempt.position,
            OfferHandle {
                attempt,
                task,
                recall: Some(recall),
                clearance,
            },
        );
    }

    /// Hands the keeper this event, and all others that have come.
    fn report(&mut self, first: Option<(AttemptId, AttemptEvent)>) {
        let rest = std::iter::from_fn(|| self.events.try_recv().ok());
        let all: Vec<_> = first.into_iter().chain(rest).collect();
        for (attempt, event) in &all {
            if matches!(event, AttemptEvent::Ended(_)) {
                // Its worker may have ended it by a report, so that the next attempt is here already.
                if self
                    .offers
                    .get(&attempt.position)
                    .is_some_and(|own| own.attempt == *attempt)
                {
                    self.offers.remove(&attempt.position);
                }
                self.ended.current += 1;
            }
        }
        let deferred = self.inputs.defer(&self.id, all);
        let running = self.context.running.load(Ordering::Relaxed);
        let waiting = self.offers.len().saturating_sub(running);
        // An attempt has two events, so the keeper refills the window when a third of it is used up.
        if waiting >= DEFERRING_BACKLOG_MIN.max(deferred) {
            self.report_at.get_or_insert_with(|| deadline_in(DEFERRED_FOR));
        } else {
            self.send_reports();
        }
    }

    fn send_reports(&mut self) {
        self.report_at = None;
        self.inputs.send_deferred();
    }

    /// Returns what no worker has begun. The attempts that run on are left to the next leader.
    async fn stop(mut self) {
        self.inputs.send(Input::Window(self.id.clone(), 0));
        self.recall_all();
        let drained = async { while self.attempts.join_next().await.is_some() {} };
        drop(timeout(DRAINS_WITHIN, drained).await);
        self.attempts.shutdown().await;
        self.report(None);
        self.send_reports();
    }
}

impl Offer {
    fn enqueue(&self, backlog: &Arc<Backlog>) -> QueuedJob {
        backlog.enqueue(
            self.priority,
            self.offered_at,
            Some(&self.delivery.restriction),
        )
    }

    /// Sends the message to one free worker after another, until one has begun it or it is recalled. A recorded attempt has only one worker.
    async fn run(
        &self,
        context: &AttemptContext,
        mut queued: QueuedJob,
        mut recalled: oneshot::Receiver<()>,
        mut cleared: Option<oneshot::Receiver<()>>,
    ) -> Outcome {
        let AttemptContext { core, backlog, .. } = context;
        let attempt = &self.delivery.attempt;
        loop {
            let slot = tokio::select! {
                biased;
                _ = &mut recalled => None,
                slot = queued.wait() => slot,
            };
            drop(queued);
            let Some(slot) = slot else {
                return Outcome::Returned;
            };
            if !core.keepers().pulse().has_run_since(self.offered_at) {
                backlog.offer(*slot);
                return Outcome::Returned;
            }
            // A reused slot can race with a granted one, which would mix up the order for a worker that takes one at a time.
            let may_reuse_slot = context.running.load(Ordering::Relaxed) > 0;
            let running = Running::begin(&context.running);
            let is_leased = self.terms_for(&slot).is_some();
            let event = if is_leased {
                AttemptEvent::Leased
            } else {
                AttemptEvent::Assigned
            };
            context.report(*attempt, event(slot.worker));
            if let Some(cleared) = cleared.as_mut().filter(|_| !is_leased) {
                let is_cleared = tokio::select! {
                    biased;
                    _ = &mut recalled => false,
                    cleared = cleared => cleared.is_ok(),
                };
                if !is_cleared {
                    backlog.offer(*slot);
                    return Outcome::Returned;
                }
            }
            // Thousands of messages wait at a time, so what only the running ones need is boxed.
            let outcome = Box::pin(self.send(context, *slot, may_reuse_slot)).await;
            drop(running);
            if outcome != Outcome::Returned || cleared.is_some() && !is_leased {
                return outcome;
            }
            context.report(*attempt, AttemptEvent::Unassigned);
            queued = self.enqueue(backlog);
        }
    }

    /// The workers that have numbers know leases too.
    fn terms_for(&self, slot: &Slot) -> Option<&LeaseTerms> {
        self.delivery
            .terms
            .as_ref()
            .filter(|_| slot.worker.number != WorkerId::ANY)
    }

    async fn send(&self, context: &AttemptContext, slot: Slot, may_reuse_slot: bool) -> Outcome {
        let Delivery {
            attempt, message, ..
        } = &self.delivery;
        let (properties, payload) = message.parts();
        let job = KeptJob {
            role: context.consumer.role.clone(),
            position: attempt.position,
            id: message_id(&context.consumer.role, attempt.position, properties.id),
            key: (!properties.key.is_empty()).then(|| properties.key.to_owned()),
            group: properties.group().map(str::to_owned),
        };
        Attempt {
            core: &context.core,
            backlog: &context.backlog,
            slot,
            number: attempt.number,
            priority: self.priority,
            restriction: &self.delivery.restriction,
            begin_by: None,
            holder: Holder::Keepers {
                origin: properties.origin,
                job: &job,
                attempt: *attempt,
                fence: self.delivery.fence,
                lease: self
                    .terms_for(&slot)
                    .map(|terms| (&context.consumer, terms)),
                may_reuse_slot,
                leaving: &self.leaving,
            },
            payload,
            headers: &properties.decoded_headers(),
            end_by: None,
        }
        .run()
        .await
    }
}

impl AttemptContext {
    fn report_end(&self, attempt: AttemptId, outcome: Outcome, leaving: Option<NodeId>) {
        self.report(attempt, AttemptEvent::Ended(outcome));
        if let Some(worker) = leaving {
            self.report(attempt, AttemptEvent::Leaving(worker));
        }
    }

    fn report(&self, attempt: AttemptId, event: AttemptEvent) {
        // The consumer's task ends its attempts when it goes.
        let _ = self.events.send((attempt, event));
    }
}

impl<'a> Running<'a> {
    fn begin(count: &'a AtomicUsize) -> Self {
        count.fetch_add(1, Ordering::Relaxed);
        Running(count)
    }
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}
