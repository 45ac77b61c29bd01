//! The kept attempts that this node's workers hold by a lease, and their outcomes until those are stored.
//!
//! An outcome frees its slot at once, and is reported to whichever keeper leads until it is stored.
//! This file decides what is reported and what a verdict means; the layer above talks to the keepers.

use std::collections::{BTreeMap, VecDeque};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use rolecast_membership::{RoleName, Time};
use rolecast_queue::{
    AttemptId, ConsumerId, DEFAULT_CONSUMER, GRACE_PERIOD, KEPT_BYTES_MAX, LeaseTerms, News,
    Outcome, Verdict,
};
use tokio::sync::Notify;

use super::worker::{KeptAttempt, Puller, WorkerState};
use crate::error::ReplyError;
use crate::node::layer::ShutdownGuard;
use crate::runtime::clock::deadline_in;
use crate::runtime::mutex::Mutex;

/// How long a worker that drains waits for an outcome to be stored.
const DRAINS_WITHIN: Duration = Duration::from_secs(10);
/// An outcome that is not stored after this long takes its slot again.
const OCCUPIES_AFTER: Duration = Duration::from_secs(1);
/// How long a node that stops waits for the leader to learn that a program outlives it.
const DETACHES_WITHIN: Duration = Duration::from_secs(1);
/// How many cancellations are remembered for attempts that have not arrived.
const EARLY_CANCELS_MAX: usize = 1_024;
const UNKNOWN: &str = "its worker has lost the lease, so its outcome is unknown";
pub(crate) const INTERRUPTED: &str = "it was interrupted, so its outcome is unknown";

/// The attempt and its secret, which tells consumers and stores apart.
type Key = (AttemptId, u64);

#[derive(Default)]
pub(crate) struct Leases {
    table: Mutex<Table>,
    /// Signalled for a claim, and for the first lease of an idle node.
    pub(crate) claimed: Notify,
    /// Signalled for a worker that needs a task.
    pub(crate) invited: Notify,
}

#[derive(Default)]
struct Table {
    running: BTreeMap<Key, Arc<Lease>>,
    ended: BTreeMap<Key, Arc<Lease>>,
    early_cancels: VecDeque<(RoleName, AttemptId)>,
    pullers: Vec<Puller>,
    /// Set while there is any lease.
    guard: Option<ShutdownGuard>,
    is_closed: bool,
}

pub(crate) struct Lease {
    pub(crate) consumer: Arc<ConsumerId>,
    pub(crate) terms: LeaseTerms,
    worker: Arc<WorkerState>,
    /// See [`Worker::set_margin`](super::Worker::set_margin).
    margin: Option<Duration>,
    is_ahead: bool,
    /// How long the job had been due when it was handed out, if this is its first attempt.
    waited: Option<Duration>,
    /// No other lock is taken while this one is held.
    state: Mutex<State>,
    changed: Notify,
}

struct State {
    is_claiming: bool,
    /// Whether the leader has said that the attempt is not this node's any more.
    is_disowned: bool,
    /// Whether the leader has confirmed that the program outlives this node.
    outlives_node: bool,
    /// When a program in another process has got it, and its time limit.
    time_limit: Option<(Time, Duration)>,
    renew_at: Time,
    valid_until: Time,
    /// Set once the program has to stop, to when the attempt ends without it.
    ends_at: Option<Time>,
    ending: Option<Ending>,
}

struct Ending {
    outcome: Outcome,
    at: Time,
    occupies_slot: bool,
    answer: Option<Result<(), ReplyError>>,
}

impl Leases {
    /// Takes an attempt, whose lease counts from `granted_at`. One that must not begin is stopped from the start.
    pub(super) fn begin(
        &self,
        worker: &Arc<WorkerState>,
        consumer: Arc<ConsumerId>,
        attempt: &KeptAttempt,
        granted_at: Time,
    ) -> Arc<Lease> {
        let terms = attempt.terms;
        let margin = worker.inner.lock().margin;
        let mut table = self.table.lock();
        // This node may be about to hand in the result of an earlier attempt.
        let is_done = terms.attempt.number > 1
            && at_position(&table.ended, terms.attempt.position)
                .any(|own| own.consumer == consumer && own.state.lock().has_result());
        let is_cancelled = (table.early_cancels.iter())
            .position(|(queue, id)| *id == terms.attempt && *queue == worker.queue)
            .and_then(|index| table.early_cancels.remove(index))
            .is_some();
        let state = State {
            is_claiming: terms.needs_claim(),
            is_disowned: false,
            outlives_node: false,
            time_limit: None,
            renew_at: granted_at + terms.renewed_every(),
            // A new leader waits only for its grace period to hear of an attempt without a holder.
            valid_until: granted_at + terms.valid_for().min(GRACE_PERIOD * 4 / 5),
            ends_at: (is_done || is_cancelled || table.is_closed).then_some(granted_at),
            ending: None,
        };
        let lease = Arc::new(Lease {
            consumer,
            terms,
            worker: Arc::clone(worker),
            margin,
            is_ahead: attempt.is_ahead,
            waited: attempt.waited,
            state: Mutex::new(state),
            changed: Notify::new(),
        });
        if !table.is_closed {
            (table.running).insert((terms.attempt, terms.secret), Arc::clone(&lease));
            self.mark_busy(&mut table, worker);
        }
        if terms.needs_claim() {
            self.claimed.notify_one();
        }
        lease
    }

    /// Tells the program of an attempt to stop, or remembers a cancellation that has overtaken its attempt.
    pub(super) fn cancel(&self, queue: &RoleName, attempt: AttemptId) {
        let is_meant =
            |own: &&Arc<Lease>| own.terms.attempt == attempt && own.worker.queue == *queue;
        let mut table = self.table.lock();
        let lease = at_position(&table.running, attempt.position)
            .find(is_meant)
            .cloned();
        let Some(lease) = lease else {
            table.early_cancels.push_front((queue.clone(), attempt));
            return table.early_cancels.truncate(EARLY_CANCELS_MAX);
        };
        drop(table);
        lease.stop(lease.terms.last_lease());
    }

    pub(super) fn add_puller(&self, puller: Puller) {
        let mut table = self.table.lock();
        if !table.is_closed {
            table.pullers.push(puller);
            self.invited.notify_one();
        }
    }

    /// The workers that need a task.
    pub(crate) fn take_pullers(&self) -> Vec<Puller> {
        std::mem::take(&mut self.table.lock().pullers)
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.table.lock().guard.is_none()
    }

    /// Does what time alone calls for. It must not wait for the keepers.
    pub(crate) fn review(&self, now: Time) {
        let table = self.table.lock();
        let all = Vec::from_iter(table.running.values().chain(table.ended.values()).cloned());
        // A review may end its lease, which locks the table.
        drop(table);
        all.iter().for_each(|lease| lease.review(now));
    }

    /// The claims and the renewals that are due.
    pub(crate) fn renewals(&self, now: Time) -> Vec<(Arc<Lease>, News)> {
        let table = self.table.lock();
        let all = table.running.values();
        all.filter_map(|own| own.renewal(now).map(|news| (Arc::clone(own), news)))
            .collect()
    }

    /// The node has closed.
    pub(crate) fn close(&self) {
        let closed = Table {
            is_closed: true,
            ..Table::default()
        };
        let table = std::mem::replace(&mut *self.table.lock(), closed);
        table
            .running
            .values()
            .for_each(|lease| lease.stop(Duration::ZERO));
        table
            .ended
            .values()
            .for_each(|lease| lease.give_up("this node has closed"));
    }

    fn mark_busy(&self, table: &mut Table, worker: &WorkerState) {
        if table.guard.is_none() {
            table.guard = Some(worker.core.delay_shutdown());
            self.claimed.notify_one();
        }
    }

    /// Moves a lease that does not run any more to the outcomes, or forgets it.
    fn file(&self, lease: &Arc<Lease>) {
        let key = (lease.terms.attempt, lease.terms.secret);
        let mut table = self.table.lock();
        table.running.remove(&key);
        let is_waiting = lease
            .state
            .lock()
            .ending
            .as_ref()
            .is_some_and(|own| own.answer.is_none());
        if is_waiting && table.is_closed {
            drop(table);
            lease.give_up("this node has closed");
        } else if is_waiting {
            table.ended.insert(key, Arc::clone(lease));
            self.mark_busy(&mut table, &lease.worker);
            drop(table);
            (lease.worker).on_kept_ended(Arc::clone(lease), lease.is_return());
        } else {
            table.ended.remove(&key);
            if table.running.is_empty() && table.ended.is_empty() {
                table.guard = None;
            }
        }
    }
}

/// The program's side.
impl Lease {
    pub(super) fn may_begin(&self) -> bool {
        let state = self.state.lock();
        !state.is_claiming && state.ends_at.is_none() && self.now() < state.valid_until
    }

    /// The program has taken the job. The leader hears of one that it has handed out ahead, unless that ends very soon.
    pub(super) fn on_taken(&self) {
        if self.is_ahead {
            self.state.lock().renew_at = Time::ZERO;
        }
        if let Some(waited) = self.waited {
            self.worker.waits.record(true, waited);
        }
    }

    /// Whether the attempt has ended in a way that lets its job wait in its former place.
    pub(super) fn is_return(&self) -> bool {
        let state = self.state.lock();
        let outcome = state.ending.as_ref().map(|ending| &ending.outcome);
        matches!(
            outcome,
            Some(Outcome::Returned | Outcome::Interrupted { .. })
        )
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.state.lock().ends_at.is_some()
    }

    pub(super) fn is_disowned(&self) -> bool {
        self.state.lock().is_disowned
    }

    /// The secret, for a program in another process. The leader has to learn of that before this node can die.
    pub(super) fn share(&self, time_limit: Option<Duration>) -> u64 {
        let now = self.now();
        let mut state = self.state.lock();
        state.renew_at = now;
        state.time_limit = time_limit.map(|limit| (now, limit));
        self.terms.secret
    }

    /// Leaves the attempt to a program in another process, which renews and ends it through any node. Cancel safe.
    pub(super) async fn detach(self: &Arc<Self>) {
        let is_known = self.wait_for(|| {
            let state = self.state.lock();
            (state.outlives_node || state.ends_at.is_some()).then_some(())
        });
        let deadline = deadline_in(DETACHES_WITHIN);
        self.worker.core.timeout_at(deadline, is_known).await;
        self.state.lock().ending.get_or_insert(Ending {
            outcome: Outcome::Lost,
            at: self.now(),
            occupies_slot: false,
            answer: Some(Ok(())),
        });
        self.leases().file(self);
    }

    /// Resolves when the program has to stop. Cancel safe.
    pub(super) async fn cancelled(self: &Arc<Self>) {
        self.wait_for(|| {
            // A process that was paused may run its program before its timers.
            self.review(self.now());
            self.is_stopped().then_some(())
        })
        .await;
    }

    /// Ends the attempt, and resolves when the outcome is stored, or at once if the program has further jobs to go on with.
    ///
    /// A program that outlives this node always waits, because only that program could report the outcome again after a crash.
    pub(super) async fn deliver(self: &Arc<Self>, outcome: Outcome) -> Result<(), ReplyError> {
        let is_stopped = self.is_stopped();
        // After the program was told to stop, only a result is worth waiting for.
        if is_stopped && !matches!(outcome, Outcome::Done(_)) {
            self.end(outcome);
            return Err(ReplyError::Gone);
        }
        self.end(outcome);
        if !is_stopped && self.margin.is_none() && self.worker.has_further_jobs() {
            return Ok(());
        }
        // The future of every job's end would otherwise have room for this wait.
        Box::pin(self.stored()).await
    }

    async fn stored(&self) -> Result<(), ReplyError> {
        let drained = async {
            self.worker.stopped().await;
            self.worker.core.pause(DRAINS_WITHIN).await;
        };
        tokio::select! {
            biased;
            answer = self.wait_for(|| self.state.lock().ending.as_ref()?.answer.clone()) => answer,
            () = drained => Err(ReplyError::NotStored),
        }
    }

    /// Ends the attempt without waiting. Only a result replaces an end without the program.
    pub(super) fn end(self: &Arc<Self>, outcome: Outcome) {
        let mut state = self.state.lock();
        let outcome = match outcome {
            // The keepers would drop the rest.
            Outcome::Done(_) if self.consumer.name != DEFAULT_CONSUMER => {
                Outcome::Done(Bytes::new())
            }
            Outcome::Done(mut result) => {
                // One byte too many makes the keepers drop the result,
                // instead of storing a part of it.
                result.truncate(KEPT_BYTES_MAX + 1);
                Outcome::Done(result)
            }
            _ if state.ending.is_some() => return,
            // No program gets the job before its claim is granted.
            _ if state.is_claiming => Outcome::Returned,
            outcome if outcome == Outcome::Returned || state.ends_at.is_none() => outcome,
            _ if self.terms.runs_once => Outcome::Rejected(UNKNOWN.to_owned()),
            // A program that was told to stop has not failed.
            _ => Outcome::Interrupted { is_counted: false },
        };
        let needs_no_report = state.is_disowned && !matches!(outcome, Outcome::Done(_));
        state.ending = Some(Ending {
            outcome,
            at: self.now(),
            occupies_slot: state.ending.as_ref().is_some_and(|own| own.occupies_slot),
            answer: needs_no_report.then_some(Ok(())),
        });
        drop(state);
        self.leases().file(self);
    }

    async fn wait_for<T>(&self, value: impl Fn() -> Option<T>) -> T {
        loop {
            // The future is made before the check, so that no change between the two is missed.
            let changed = pin!(self.changed.notified());
            if let Some(value) = value() {
                return value;
            }
            changed.await;
        }
    }
}

/// The keepers' side.
impl Lease {
    fn renewal(&self, now: Time) -> Option<News> {
        let state = self.state.lock();
        if state.ending.is_some() || !state.is_claiming && now < state.renew_at {
            return None;
        }
        let is_guarded = self.terms.is_ordered || self.terms.runs_once;
        let margin = self.margin.filter(|_| is_guarded).unwrap_or_default();
        Some(if state.is_claiming {
            News::Claim {
                margin_ms: u64::try_from(margin.as_millis()).unwrap_or(u64::MAX),
                is_recorded: self.terms.is_recorded || !margin.is_zero(),
            }
        } else {
            News::Renew {
                outlives_node: self.margin.is_some(),
                time_left_ms: state.time_limit.and_then(|(since, limit)| {
                    limit
                        .saturating_sub(now.max(since) - since)
                        .as_millis()
                        .try_into()
                        .ok()
                }),
            }
        })
    }

    /// The outcome, until the keepers have answered.
    pub(crate) fn outcome(&self) -> Option<Outcome> {
        let state = self.state.lock();
        let ending = state.ending.as_ref().filter(|own| own.answer.is_none())?;
        Some(ending.outcome.clone())
    }

    /// The leader has answered a report that was sent at this time, or later.
    pub(crate) fn on_verdict(self: &Arc<Self>, news: &News, sent_at: Time, verdict: Verdict) {
        let is_renewal = matches!(news, News::Claim { .. } | News::Renew { .. });
        let is_result = matches!(news, News::End(Outcome::Done(_)));
        match verdict {
            // The report stays due, and is sent again.
            Verdict::Missing => {}
            Verdict::Over if is_renewal => {
                self.state.lock().is_disowned = true;
                self.stop(Duration::ZERO);
            }
            _ if is_renewal => {
                if verdict == Verdict::Cancelled {
                    self.stop(self.terms.last_lease());
                }
                self.on_renewed(sent_at);
                if matches!(news, News::Renew { outlives_node, .. } if *outlives_node) {
                    self.state.lock().outlives_node = true;
                    self.changed.notify_waiters();
                }
            }
            Verdict::Accepted => self.answer(is_result, Ok(())),
            Verdict::Over | Verdict::Cancelled => self.answer(is_result, Err(ReplyError::Gone)),
        }
    }

    /// The keepers will never take its reports.
    pub(crate) fn give_up(self: &Arc<Self>, cause: &str) {
        let is_result = self.state.lock().has_result();
        if is_result {
            let node = self.worker.core.id().to_string();
            metrics::counter!("rolecast_kept_results_lost_total", "node" => node).increment(1);
            tracing::warn!(
                role = %self.consumer.role, consumer = self.consumer.name, position = self.terms.attempt.position, cause,
                "the keepers have not confirmed that a job is done, so it may run again"
            );
        }
        self.stop(Duration::ZERO);
        self.answer(is_result, Err(ReplyError::NotStored));
    }

    fn on_renewed(&self, sent_at: Time) {
        let mut state = self.state.lock();
        let had_lapsed = self.now() >= state.valid_until;
        state.valid_until = sent_at + self.terms.valid_for();
        let was_claiming = std::mem::take(&mut state.is_claiming);
        // A claim does not put off the first renewal, which may be due at once.
        if !was_claiming {
            state.renew_at = sent_at + self.terms.renewed_every();
        }
        drop(state);
        // In both cases, the job may be waiting at its worker for `may_begin`.
        if was_claiming || had_lapsed {
            self.worker.on_claimed();
        }
    }

    /// Ends the wait of an outcome, unless a result has replaced that since it was reported.
    fn answer(self: &Arc<Self>, is_result: bool, answer: Result<(), ReplyError>) {
        let mut state = self.state.lock();
        let is_current = state.has_result() == is_result;
        let Some(ending) = state.ending.as_mut().filter(|_| is_current) else {
            return;
        };
        ending.answer = Some(answer);
        let has_slot = std::mem::take(&mut ending.occupies_slot);
        drop(state);
        if has_slot {
            self.worker.count_unstored(-1);
        }
        self.leases().file(self);
        self.changed.notify_waiters();
    }

    fn review(self: &Arc<Self>, now: Time) {
        let mut state = self.state.lock();
        if let Some(ending) = &mut state.ending {
            let is_overdue = ending.answer.is_none() && now >= ending.at + OCCUPIES_AFTER;
            if is_overdue && !std::mem::replace(&mut ending.occupies_slot, true) {
                drop(state);
                self.worker.count_unstored(1);
            }
            return;
        }
        // An attempt without an order goes on, since nothing waits for it.
        let has_lapsed = (self.terms.is_ordered || state.is_claiming) && now >= state.valid_until;
        let ends_at = state.ends_at;
        drop(state);
        match ends_at {
            Some(at) if now >= at => self.end(Outcome::Interrupted { is_counted: false }),
            None if has_lapsed => self.stop(self.terms.last_lease()),
            _ => {}
        }
    }

    /// Tells the program to stop within this time.
    fn stop(&self, within: Duration) {
        let at = self.now() + within;
        let mut state = self.state.lock();
        state.ends_at = Some(state.ends_at.map_or(at, |earlier| earlier.min(at)));
        drop(state);
        self.changed.notify_waiters();
        // It gives the job back if the program has not taken it.
        self.worker.changed.notify_one();
    }

    fn now(&self) -> Time {
        self.worker.core.clock().now_with_sleep()
    }

    fn leases(&self) -> &Leases {
        self.worker.core.leases()
    }
}

impl State {
    fn has_result(&self) -> bool {
        self.ending
            .as_ref()
            .is_some_and(|own| matches!(own.outcome, Outcome::Done(_)))
    }
}

fn at_position(
    leases: &BTreeMap<Key, Arc<Lease>>,
    position: u64,
) -> impl Iterator<Item = &Arc<Lease>> {
    let first = AttemptId {
        position,
        number: 0,
        begun_ms: 0,
    };
    let later = leases.range((first, 0)..).map(|(_, lease)| lease);
    later.take_while(move |own| own.terms.attempt.position == position)
}
