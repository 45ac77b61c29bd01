//! The leader's task for one consumer: it carries out the keeper's [`Order`]s at the workers of the consumer's queue, and reports what becomes of each attempt.
//!
//! The task's *window* is the number of messages that it wants from the keeper: none without workers, and otherwise a few more than the workers need.
//! The window is kept small because the log counts an attempt for each message in it, whose outcome is unknown if the leader crashes.
//!
//! A commit costs as much CPU time as dozens of messages. So while the workers have plenty to do, the task defers its reports, and many attempts end and begin in one commit.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;
use std::time::Duration;

use rolecast_kept::{AttemptEvent, ConsumerId, Delivery, Order, Properties, SCHEDULED_FOR_HEADER};
use rolecast_membership::NodeId;
use rolecast_queue::{AttemptId, Fence, Outcome};
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::message_id;
use super::thread::{Input, Inputs};
use crate::jobs::{
    Attempt, Backlog, BacklogKey, GrantedSlot, Holder, KeptAttempt, KeptWorker, Slot,
    workers_channel,
};
use crate::node::layer::Core;
use crate::runtime::clock::deadline_in;
use crate::{Channel, Headers, HolderChange, KeptJob};

/// The smallest and the largest window while there are workers.
const WINDOW_MIN: usize = 8;
const WINDOW_MAX: usize = 8_192;
/// The task prefetches as many messages as the workers finish in this time.
const PREFETCH_PERIOD: Duration = Duration::from_millis(50);
/// Reports are deferred only while at least this many messages wait for a slot, and for at most `DEFERRED_FOR`. That is half the time after which a worker asks whether its outcomes are stored.
const DEFERRING_BACKLOG_MIN: usize = 64;
const DEFERRED_FOR: Duration = Duration::from_millis(10);
/// How often the window is reconsidered when nothing happens: a daemon may have learned to start a worker.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// How long a stopping leader waits for replies. An attempt without a reply by then has reached its worker, and is left to the next leader.
const DRAINS_WITHIN: Duration = Duration::from_millis(50);
const SCHEDULE_TIMEOUT_HEADER: &str = "schedule-timeout-ms";

struct DeliveryTask {
    context: Arc<AttemptContext>,
    id: ConsumerId,
    inputs: Inputs,
    fence: Fence,
    channel: Channel,
    /// The nodes with workers, each with the task that gives it this leader's fence.
    workers: BTreeMap<NodeId, AbortHandle>,
    announcements: JoinSet<()>,
    /// One open request for each attempt that is at a worker.
    requests: JoinSet<AttemptEnd>,
    /// What the keeper has not been told yet.
    events: Vec<(AttemptId, AttemptEvent)>,
    /// The messages in the window, by position.
    offers: BTreeMap<u64, Offer>,
    slot_sender: mpsc::UnboundedSender<GrantedSlot>,
    slots: mpsc::UnboundedReceiver<GrantedSlot>,
    throughput: Throughput,
    window: usize,
    /// The `offered_at` of the latest offer.
    last_offered: Instant,
    /// When the deferred reports have to go to the keeper.
    report_at: Option<Instant>,
}

/// What the tasks of the attempts share.
struct AttemptContext {
    core: Core,
    consumer: ConsumerId,
    backlog: Arc<Backlog>,
}

/// How many attempts ended in the current period of [`PREFETCH_PERIOD`], and in the one before.
struct Throughput {
    current: usize,
    before: usize,
    /// When the current period began.
    since: Instant,
}

/// A message that goes to one free worker after another, until one has begun it or it is retracted.
struct Offer {
    delivery: Arc<Delivery>,
    offered_at: Instant,
    /// The time by which the queue's backlog orders the message. Messages with the same time are ordered by position.
    place: Instant,
    stage: OfferStage,
}

enum OfferStage {
    /// The message waits for a slot.
    Queued(BacklogKey),
    Sent {
        request: AbortHandle,
        /// If the worker returns the message, whether it goes back to the keeper instead of to another worker.
        is_last_try: bool,
    },
}

/// How the request for an attempt has ended.
struct AttemptEnd {
    attempt: AttemptId,
    outcome: Outcome,
}

/// Serves a consumer until [`Order::Retire`]. If `orders` closes instead, the leader is stopping, and the task first reports the state of its attempts.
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
    let (slot_sender, slots) = mpsc::unbounded_channel();
    let mut task = DeliveryTask {
        context: Arc::new(AttemptContext {
            backlog: core.backlogs().of(&core, &queue),
            core,
            consumer: id.clone(),
        }),
        id,
        inputs,
        fence,
        channel,
        workers: BTreeMap::new(),
        announcements: JoinSet::new(),
        requests: JoinSet::new(),
        events: Vec::new(),
        slot_sender,
        slots,
        offers: BTreeMap::new(),
        throughput: Throughput {
            current: 0,
            before: 0,
            since: Instant::now(),
        },
        window: 0,
        last_offered: Instant::now(),
        report_at: None,
    };
    // The stream yields the existing workers at once, but does not mark the last one. So the set is reported after a moment, even if it is empty.
    let mut all_known = std::pin::pin!(sleep(PREFETCH_PERIOD));
    let mut is_reported = false;
    loop {
        task.adjust_window();
        task.report();
        // While the window is used up, it is reconsidered often, so that it can grow.
        let may_grow = task.offers.len().max(task.requests.len()) >= task.window.max(1)
            && task.last_offered.elapsed() < CHECK_INTERVAL;
        let check_at = deadline_in(if may_grow {
            PREFETCH_PERIOD
        } else {
            CHECK_INTERVAL
        });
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
            Some(_) = task.announcements.join_next() => {}
            Some(first) = task.requests.join_next() => {
                task.on_requests_ended(first.ok());
                task.use_slots(None);
            }
            Some(first) = task.slots.recv() => task.use_slots(Some(first)),
            () = sleep_until(task.report_at.unwrap_or(check_at)) => {}
        }
    }
}

impl DeliveryTask {
    fn carry_out(&mut self, order: Order) {
        match order {
            Order::Deliver(all) => all.into_iter().for_each(|delivery| self.offer(delivery)),
            Order::Retract(position) => self.retract(position),
            Order::Detach(position) => {
                if let Some(offer) = self.offers.remove(&position) {
                    offer.withdraw(&self.context.backlog);
                    self.throughput.current += 1;
                }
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

    fn on_worker_change(&mut self, change: HolderChange) {
        let former = match change {
            HolderChange::Came(node) => {
                let announcement = self.worker(node).announce_leader();
                self.workers
                    .insert(node, self.announcements.spawn(announcement))
            }
            HolderChange::Went(node) => self.workers.remove(&node),
        };
        if let Some(announcement) = former {
            announcement.abort();
        }
        self.report_workers();
    }

    /// Returns a message to the keeper, unless a worker begins it.
    fn retract(&mut self, position: u64) {
        let Entry::Occupied(mut entry) = self.offers.entry(position) else {
            return;
        };
        if let OfferStage::Sent { is_last_try, .. } = &mut entry.get_mut().stage {
            *is_last_try = true;
            return;
        }
        let offer = entry.remove();
        self.note_end(offer.delivery.attempt, Outcome::Returned);
        offer.withdraw(&self.context.backlog);
    }

    fn retract_all(&mut self) {
        for position in Vec::from_iter(self.offers.keys().copied()) {
            self.retract(position);
        }
    }

    fn report_workers(&self) {
        self.inputs.send(Input::Workers(
            self.id.clone(),
            self.workers.keys().copied().collect(),
        ));
    }

    /// Tells the keeper how many messages are wanted, if that has changed by much.
    fn adjust_window(&mut self) {
        let Throughput {
            current,
            before,
            since,
        } = &mut self.throughput;
        if since.elapsed() >= PREFETCH_PERIOD {
            *before = if since.elapsed() < 2 * PREFETCH_PERIOD {
                *current
            } else {
                0
            };
            *current = 0;
            *since = Instant::now();
        }
        let AttemptContext { core, backlog, .. } = &*self.context;
        // One message is ready behind each that runs, besides those that end within `PREFETCH_PERIOD`.
        let demand = 2 * self.requests.len() + *current.max(before);
        let window = if !self.workers.is_empty() || core.is_startable(&backlog.queue) {
            demand.clamp(
                WINDOW_MIN.max(2 * self.workers.len()).min(WINDOW_MAX),
                WINDOW_MAX,
            )
        } else {
            0
        };
        // No worker will take the waiting messages, so return them before a crash costs them an attempt.
        if window == 0 {
            self.retract_all();
        }
        if window > self.window + self.window / 4 || window < self.window.div_ceil(2) {
            self.window = window;
            self.inputs.send(Input::Window(self.id.clone(), window));
        }
    }

    fn offer(&mut self, delivery: Delivery) {
        // A recovery begins another era under the same leader.
        self.fence = delivery.fence;
        let position = delivery.attempt.position;
        // A worker may have ended the previous attempt by a report.
        self.retract(position);
        self.last_offered = Instant::now();
        // A message that comes back from the keeper goes ahead of the later ones in the window.
        let next = self.offers.range(position + 1..).next();
        let place = next.map_or(self.last_offered, |(_, next)| next.place);
        self.enqueue(Arc::new(delivery), self.last_offered, place);
    }

    fn enqueue(&mut self, delivery: Arc<Delivery>, offered_at: Instant, place: Instant) {
        let position = delivery.attempt.position;
        let key = self.context.backlog.enqueue_kept(
            position,
            priority_of(&delivery),
            place,
            &delivery.restriction,
            &self.slot_sender,
        );
        let stage = OfferStage::Queued(key);
        self.offers.insert(
            position,
            Offer {
                delivery,
                offered_at,
                place,
                stage,
            },
        );
    }

    /// Sends all messages that have got slots. They leave in one turn of the driver, and share its packets.
    fn use_slots(&mut self, first: Option<GrantedSlot>) {
        let rest = std::iter::from_fn(|| self.slots.try_recv().ok());
        let all = Vec::from_iter(first.into_iter().chain(rest));
        // A reused slot can race with a granted one, which would mix up the order for a worker that takes one at a time.
        let may_reuse_slot = self.requests.len() + all.len() > 1;
        for granted in all {
            self.use_slot(&granted, may_reuse_slot);
        }
    }

    fn use_slot(&mut self, granted: &GrantedSlot, may_reuse_slot: bool) {
        let GrantedSlot {
            position,
            key,
            slot,
        } = *granted;
        let AttemptContext { core, backlog, .. } = &*self.context;
        // The message may have been retracted, and even offered again, since it got the slot.
        let offer = (self.offers.get_mut(&position))
            .filter(|offer| matches!(offer.stage, OfferStage::Queued(own) if own == key));
        let Some(offer) = offer else {
            return backlog.offer(slot);
        };
        // A leader that has stalled may have been replaced, and the message finished since.
        if !core.keepers().pulse.lock().has_run_since(offer.offered_at) {
            backlog.offer(slot);
            return self.retract(position);
        }
        let delivery = &offer.delivery;
        self.events
            .push((delivery.attempt, AttemptEvent::Assigned(slot.worker)));
        let request = send(
            Arc::clone(&self.context),
            Arc::clone(delivery),
            offer.offered_at,
            slot,
            may_reuse_slot,
        );
        offer.stage = OfferStage::Sent {
            request: self.requests.spawn(request),
            is_last_try: false,
        };
    }

    /// Handles all requests that have ended. `first` is `None` if that request was aborted.
    fn on_requests_ended(&mut self, first: Option<AttemptEnd>) {
        first.into_iter().for_each(|end| self.on_end(end));
        while let Some(next) = self.requests.try_join_next() {
            next.into_iter().for_each(|end| self.on_end(end));
        }
    }

    fn on_end(&mut self, end: AttemptEnd) {
        let attempt = end.attempt;
        // The worker may have reported the outcome directly, so the offer may already be for the next attempt.
        if let Entry::Occupied(entry) = self.offers.entry(attempt.position)
            && entry.get().delivery.attempt == attempt
            && let OfferStage::Sent { is_last_try, .. } = entry.get().stage
        {
            let offer = entry.remove();
            if end.outcome == Outcome::Returned && !is_last_try {
                self.events.push((attempt, AttemptEvent::Unassigned));
                return self.enqueue(offer.delivery, offer.offered_at, offer.place);
            }
        }
        self.note_end(attempt, end.outcome);
    }

    fn note_end(&mut self, attempt: AttemptId, outcome: Outcome) {
        self.events.push((attempt, AttemptEvent::Ended(outcome)));
        self.throughput.current += 1;
    }

    /// Hands the events to the keeper, or defers them.
    fn report(&mut self) {
        if self.report_at.is_some_and(|at| at <= Instant::now()) {
            return self.send_reports();
        }
        if self.events.is_empty() {
            return;
        }
        let deferred = self.inputs.defer(&self.id, &mut self.events);
        let waiting = self.offers.len().saturating_sub(self.requests.len());
        // An attempt has two events, so the keeper refills the window when a third of it is used up.
        if waiting >= DEFERRING_BACKLOG_MIN.max(deferred) {
            self.report_at
                .get_or_insert_with(|| deadline_in(DEFERRED_FOR));
        } else {
            self.send_reports();
        }
    }

    fn send_reports(&mut self) {
        self.report_at = None;
        if !self.events.is_empty() {
            self.inputs.defer(&self.id, &mut self.events);
        }
        self.inputs.send_deferred();
    }

    /// Returns the unstarted messages to the keeper. Running attempts are left to the next leader.
    async fn stop(mut self) {
        self.inputs.send(Input::Window(self.id.clone(), 0));
        self.retract_all();
        let drained = async {
            while let Some(first) = self.requests.join_next().await {
                self.on_requests_ended(first.ok());
            }
        };
        drop(timeout(DRAINS_WITHIN, drained).await);
        self.requests.shutdown().await;
        self.send_reports();
    }
}

/// The backlog outlives the task if this node also submits plain jobs to the queue.
impl Drop for DeliveryTask {
    fn drop(&mut self) {
        let backlog = &self.context.backlog;
        // The channel closes first, or the slots that are freed below would come back to it.
        self.slots.close();
        for offer in std::mem::take(&mut self.offers).into_values() {
            offer.withdraw(backlog);
        }
        while let Ok(granted) = self.slots.try_recv() {
            backlog.offer(granted.slot);
        }
    }
}

impl Offer {
    fn withdraw(self, backlog: &Backlog) {
        match self.stage {
            OfferStage::Queued(key) => backlog.remove(&self.delivery.restriction, key),
            OfferStage::Sent { request, .. } => request.abort(),
        }
    }
}

/// Sends an attempt to the worker of a slot, and waits for its end.
async fn send(
    context: Arc<AttemptContext>,
    delivery: Arc<Delivery>,
    offered_at: Instant,
    slot: Slot,
    may_reuse_slot: bool,
) -> AttemptEnd {
    let Delivery {
        attempt, message, ..
    } = &*delivery;
    let (properties, payload) = message.parts();
    let job = KeptJob {
        role: context.consumer.role.clone(),
        position: attempt.position,
        id: message_id(&context.consumer.role, attempt.position, properties.id),
        key: (!properties.key.is_empty()).then(|| properties.key.to_owned()),
        group: properties.group().map(str::to_owned),
    };
    let outcome = Attempt {
        core: &context.core,
        backlog: &context.backlog,
        slot,
        number: attempt.number,
        priority: priority_of(&delivery),
        restriction: &delivery.restriction,
        begin_by: None,
        holder: Holder::Keepers {
            attempt: Box::new(KeptAttempt {
                origin: properties.origin,
                job,
                consumer: context.consumer.name.clone(),
                terms: delivery.terms,
                fence: delivery.fence,
            }),
            may_reuse_slot,
        },
        payload,
        headers: &headers_for_worker(&properties),
        end_by: None,
        waited: (attempt.number == 1)
            .then(|| Duration::from_millis(delivery.overdue_ms) + offered_at.elapsed()),
    }
    .run()
    .await;
    AttemptEnd {
        attempt: *attempt,
        outcome,
    }
}

/// A schedule's job names its timeout, so that a client can tell a handler that hangs from one that takes long.
fn headers_for_worker(properties: &Properties<'_>) -> Headers {
    let mut headers = properties.decoded_headers();
    if headers.get(SCHEDULED_FOR_HEADER).is_some()
        && let Some(timeout_ms) = properties.timeout_ms()
    {
        // It takes the room of the stored timeout, whose name is as long.
        let _ = headers.insert(SCHEDULE_TIMEOUT_HEADER, &timeout_ms.to_string());
    }
    headers
}

fn priority_of(delivery: &Delivery) -> u8 {
    delivery.message.job_options().map_or(0, |job| job.priority)
}
