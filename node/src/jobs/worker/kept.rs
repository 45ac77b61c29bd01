//! A worker's kept jobs: how many it wants, those that it holds until the program takes them, and the outcomes that it has to report.
//!
//! A worker whose jobs are short holds as many ahead as it finishes in [`HELD_AHEAD_FOR`], and returns them when it takes none for that long.
//! A job that is returned keeps its place, so the worker begins no later job until the keepers have it back.
//! The layer above talks to the keepers, through a [`Puller`].

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use rolecast_membership::{NodeId, Time};
use rolecast_queue::{ConsumerId, LeaseTerms, Pull};
use tokio::time::Instant;

use super::turns::Kind;
use super::{Attention, Client, HELD_FOR, Inner, ReadyJob, WorkerState, wake};
use crate::Headers;
use crate::jobs::job::Content;
use crate::jobs::leases::Lease;
use crate::jobs::packet::{Address, JobHeader, KeptJob};

/// A job that takes less is short. A worker holds jobs for so long without taking one.
const HELD_AHEAD_FOR: Duration = Duration::from_millis(10);
/// A job that has been held for this long shows that the worker has slowed down. It goes back before its lease is first renewed.
const HELD_AHEAD_MAX: Duration = Duration::from_millis(100);
/// The most jobs that a worker holds ahead, and the size of their payloads at which it asks for no more.
const AHEAD_MAX: u32 = 2_048;
const AHEAD_BYTES: usize = 1 << 20;

/// A keeper's word that it has jobs for a queue's workers, or may have soon.
#[derive(Clone)]
pub(crate) struct Invitation {
    /// It rises with each invitation.
    pub(crate) serial: u64,
    pub(crate) leader: NodeId,
    pub(crate) store: u64,
    pub(crate) consumer: Arc<ConsumerId>,
}

/// An attempt of a kept message, as the leader has handed it out.
pub(crate) struct KeptAttempt {
    /// The node that has sent the message.
    pub(crate) origin: NodeId,
    pub(crate) job: KeptJob,
    pub(crate) terms: LeaseTerms,
    pub(crate) payload: Bytes,
    pub(crate) headers: Headers,
    pub(crate) priority: u8,
    pub(crate) is_ahead: bool,
    pub(crate) is_suspect: bool,
    pub(crate) is_isolated: bool,
    /// How long it has been due, if this is its first attempt.
    pub(crate) waited: Option<Duration>,
}

/// What a worker knew when it sent a pull.
#[derive(Clone, Copy)]
pub(crate) struct PullContext {
    returns: u64,
    is_away: bool,
}

#[derive(Default)]
pub(super) struct KeptJobs {
    held: VecDeque<HeldJob>,
    /// The size of their payloads.
    held_bytes: usize,
    /// When a job last arrived, became ready or was taken.
    moved_at: Option<Instant>,
    /// Whether the leader knew that the program is away when it handed these jobs out.
    is_for_away: bool,
    /// The attempts whose outcomes no query carries at present.
    ended: Vec<Arc<Lease>>,
    /// Whether a job is on its way back to the keepers.
    is_returning: bool,
    /// How many jobs it has ever returned.
    returns: u64,
    pace: Pace,
    started_in_memory: u64,
    /// Whether it has a [`Puller`].
    is_pulling: bool,
}

struct HeldJob {
    job: ReadyJob,
    arrived_at: Instant,
}

/// How many short jobs have ended lately, not counting the time in which none ended.
#[derive(Default)]
struct Pace {
    since: Option<Instant>,
    current: u32,
    before: u32,
}

/// A worker, for the task that pulls its kept jobs and reports their outcomes.
pub(crate) struct Puller(Arc<WorkerState>);

impl Pace {
    fn on_ended(&mut self, began: Instant, now: Instant) {
        if now >= began + HELD_AHEAD_FOR {
            *self = Pace::default();
            return;
        }
        if self.since.is_none_or(|since| now >= since + HELD_AHEAD_FOR) {
            self.since = Some(now);
            self.before = std::mem::take(&mut self.current);
        }
        self.current += 1;
    }

    fn ahead(&self) -> u32 {
        self.current.max(self.before).min(AHEAD_MAX)
    }
}

impl Inner {
    /// The index of the kept job that the program may begin.
    fn next_kept(&self) -> Option<usize> {
        let is_allowed = !self.kept.held.is_empty()
            && !self.kept.is_returning
            && !self.is_gated
            && self.unused_slots() > 0
            && self.turns.allowance(Kind::Kept, self.at_once) > 0;
        // A job that waits for its claim holds up no job behind it.
        let mut held = self.kept.held.iter().take_while(|_| is_allowed);
        held.position(|own| own.job.lease().is_some_and(Lease::may_begin))
    }

    pub(super) fn has_kept_jobs(&self) -> bool {
        !self.kept.held.is_empty()
    }

    pub(super) fn take_kept(&mut self, now: Instant) -> Option<ReadyJob> {
        let index = self.next_kept()?;
        self.kept.moved_at = Some(now);
        let job = self.kept.held.remove(index)?.job;
        self.kept.held_bytes -= job.content.payload.len();
        Some(job)
    }

    pub(super) fn count_begun(&mut self, kind: Kind) {
        self.turns.on_begun(kind, self.at_once);
        match kind {
            Kind::Kept => self.report.started_kept += 1,
            Kind::InMemory => self.kept.started_in_memory += 1,
        }
    }

    /// How many kept jobs could begin at once.
    fn slots_for_kept(&self, now: Instant) -> u32 {
        (self.slots(now)).min(self.turns.allowance(Kind::Kept, self.at_once))
    }

    /// When the held jobs go back, unless the program takes one or a slot becomes free.
    fn returns_at(&self, now: Instant) -> Option<Instant> {
        let moved_at = self.kept.moved_at.filter(|_| !self.kept.held.is_empty())?;
        if self.is_stopped || self.is_gated || self.kept.is_returning {
            return Some(now);
        }
        let have_slots = self.kept.held.len() <= self.slots_for_kept(now) as usize;
        match self.attention(now) {
            Attention::Waiting if have_slots => None,
            Attention::Away if have_slots && self.kept.is_for_away => Some(moved_at + HELD_FOR),
            _ if have_slots => Some(moved_at + HELD_AHEAD_FOR),
            _ => {
                let arrived_at = self.kept.held.front()?.arrived_at;
                Some((moved_at + HELD_AHEAD_FOR).min(arrived_at + HELD_AHEAD_MAX))
            }
        }
    }
}

impl WorkerState {
    /// Has the layer above start this worker's task, unless that runs.
    pub(in crate::jobs) fn on_invited(self: &Arc<Self>) {
        let mut inner = self.inner.lock();
        let is_new = !inner.is_stopped && !std::mem::replace(&mut inner.kept.is_pulling, true);
        drop(inner);
        if is_new {
            self.core.leases().add_puller(Puller(Arc::clone(self)));
        }
        self.changed.notify_one();
    }

    /// Whether it may still get kept jobs, or has outcomes to report. Until then, its node has to hold the queue's role.
    pub(in crate::jobs) fn is_pulling(&self) -> bool {
        self.inner.lock().kept.is_pulling
    }

    /// A job that has waited for its lease is ready.
    pub(in crate::jobs) fn on_claimed(&self) {
        let mut inner = self.inner.lock();
        let now = Instant::now();
        inner.expect_poll(now);
        inner.kept.moved_at = Some(now);
        wake(inner);
        self.changed.notify_one();
    }

    /// Records how long the program has had a kept job.
    pub(in crate::jobs) fn on_kept_run(&self, began: Instant, now: Instant) {
        self.inner.lock().kept.pace.on_ended(began, now);
    }

    /// Queues the outcome of an attempt for the keepers.
    pub(in crate::jobs) fn on_kept_ended(&self, lease: Arc<Lease>, is_return: bool) {
        let mut inner = self.inner.lock();
        if !inner.kept.is_pulling {
            drop(inner);
            return lease.give_up("this node has closed");
        }
        inner.kept.ended.push(lease);
        inner.kept.is_returning |= is_return;
        inner.kept.returns += u64::from(is_return);
        drop(inner);
        self.changed.notify_one();
    }

    /// Whether the program has further jobs to go on with.
    pub(in crate::jobs) fn has_further_jobs(&self) -> bool {
        let inner = self.inner.lock();
        (!inner.kept.held.is_empty() || inner.report.running > 0) && !inner.is_stopped
    }
}

impl Puller {
    pub(crate) fn invitation(&self) -> Option<Invitation> {
        self.0.crew.invitation.lock().clone()
    }

    /// Forgets an invitation whose leader has no work any more, unless a later one has come.
    pub(crate) fn decline(&self, serial: u64) {
        (self.0.crew.invitation.lock()).take_if(|own| own.serial == serial);
        self.set_kept_waits(false);
    }

    /// Resolves when the worker may want something else. Cancel safe.
    pub(crate) async fn changed(&self) {
        self.0.changed.for_puller.notified().await;
    }

    /// Returns the jobs that the program is not about to take, and wakes it for one that it can. Says when to call this again.
    pub(crate) fn review(&self, now: Instant) -> Option<Instant> {
        let mut inner = self.0.inner.lock();
        let Inner { at_once, .. } = *inner;
        let has_free_slot = inner.slots(now) > 0 && inner.attention(now) == Attention::Waiting;
        let interval = inner.details.interval;
        let (turn_at, has_changed) = inner.turns.review(now, at_once, has_free_slot, interval);
        let returns_at = inner.returns_at(now);
        let is_refused = (inner.kept.held.front()).is_some_and(|own| own.job.is_stopped());
        if is_refused || returns_at.is_some_and(|at| at <= now) {
            let held = std::mem::take(&mut inner.kept.held);
            inner.kept.held_bytes = 0;
            inner.kept.pace = Pace::default();
            inner.turns.kept_waits = true;
            drop(inner);
            held.into_iter().for_each(|own| self.0.refuse(own.job));
            return turn_at;
        }
        let grace_at = inner.grace_ends_at().filter(|at| *at > now);
        let grace_at = grace_at.filter(|_| !inner.kept.held.is_empty());
        if inner.next_kept().is_some() {
            inner.expect_poll(now);
            wake(inner);
        } else {
            drop(inner);
        }
        if has_changed {
            self.0.changed.notify_one();
        }
        [turn_at, returns_at, grace_at].into_iter().flatten().min()
    }

    /// What the worker wants, without the numbers that relate this pull to others.
    pub(crate) fn demand(&self, now: Instant) -> (Pull, PullContext) {
        let inner = self.0.inner.lock();
        let is_away = inner.attention(now) == Attention::Away;
        let takes_jobs = !inner.is_stopped && !inner.is_gated && !inner.kept.is_returning;
        let slots = if takes_jobs {
            inner.slots_for_kept(now)
        } else {
            0
        };
        let prefetches = takes_jobs
            && !is_away
            && inner.details.interval.is_none()
            && inner.kept.held_bytes < AHEAD_BYTES;
        let ahead = if prefetches {
            inner.kept.pace.ahead()
        } else {
            0
        };
        let held = inner.kept.held.len() as u32;
        let pull = Pull {
            worker: self.0.id.number,
            incarnation: inner.details.incarnation,
            free: slots.saturating_sub(held),
            ahead: ahead.saturating_sub(held.saturating_sub(slots)),
            interval: inner.details.interval,
            started_in_memory: inner.kept.started_in_memory,
            is_running: inner.report.running > 0 || held > 0,
            is_away,
            is_gated: inner.is_gated,
            is_leaving: inner.is_stopped,
            ..Pull::default()
        };
        let returns = inner.kept.returns;
        (pull, PullContext { returns, is_away })
    }

    /// Takes the answer to a pull. The leases count from `granted_at`.
    pub(crate) fn accept(
        &self,
        consumer: &Arc<ConsumerId>,
        context: PullContext,
        granted_at: Time,
        attempts: impl Iterator<Item = KeptAttempt>,
    ) {
        let jobs = Vec::from_iter(attempts.map(|own| self.ready_job(consumer, granted_at, own)));
        if jobs.is_empty() {
            return;
        }
        let mut inner = self.0.inner.lock();
        // These would pass a job that was returned since.
        if inner.kept.returns != context.returns || inner.is_stopped {
            drop(inner);
            return jobs.into_iter().for_each(|job| self.0.refuse(job));
        }
        let now = Instant::now();
        for job in jobs {
            inner.kept.held_bytes += job.content.payload.len();
            let arrived_at = now;
            inner.kept.held.push_back(HeldJob { job, arrived_at });
        }
        inner.kept.moved_at = Some(now);
        inner.kept.is_for_away = context.is_away;
        inner.expect_poll(now);
        wake(inner);
    }

    /// Records whether the leader has further jobs.
    pub(crate) fn set_kept_waits(&self, kept_waits: bool) {
        if std::mem::replace(&mut self.0.inner.lock().turns.kept_waits, kept_waits) != kept_waits {
            self.0.changed.notify_one();
        }
    }

    /// Takes the attempts that have ended, until [`on_reported`](Self::on_reported).
    pub(crate) fn take_ended(&self) -> Vec<Arc<Lease>> {
        std::mem::take(&mut self.0.inner.lock().kept.ended)
    }

    /// Puts back those that were taken, and whose outcomes are not stored.
    pub(crate) fn put_back(&self, mut unstored: Vec<Arc<Lease>>) {
        let kept = &mut self.0.inner.lock().kept;
        unstored.append(&mut kept.ended);
        kept.ended = unstored;
    }

    /// No outcome is on its way any more, so only a queued one can be a job's return.
    pub(crate) fn on_reported(&self) {
        let kept = &mut self.0.inner.lock().kept;
        kept.is_returning = kept.is_returning && kept.ended.iter().any(|own| own.is_return());
    }

    /// Whether the worker has stopped, and has neither a job nor an outcome.
    pub(crate) fn is_done(&self) -> bool {
        let inner = self.0.inner.lock();
        inner.is_drained() && inner.kept.held.is_empty() && inner.kept.ended.is_empty()
    }

    fn ready_job(
        &self,
        consumer: &Arc<ConsumerId>,
        granted_at: Time,
        own: KeptAttempt,
    ) -> ReadyJob {
        let leases = self.0.core.leases();
        let lease = leases.begin(&self.0, Arc::clone(consumer), &own, granted_at);
        ReadyJob {
            header: JobHeader {
                address: Address::default(),
                attempt: own.terms.attempt.number,
                priority: own.priority,
                is_granted: false,
                reserves_slot: false,
            },
            content: Content {
                payload: own.payload,
                headers: own.headers,
                kept: Some(Box::new(own.job)),
                is_suspect: own.is_suspect,
                is_isolated: own.is_isolated,
                begins_within: None,
                has_lost_worker: false,
            },
            from: own.origin,
            client: Client::Leased(lease),
        }
    }
}

impl Drop for Puller {
    fn drop(&mut self) {
        let mut inner = self.0.inner.lock();
        // The held jobs and the outcomes refer to the worker.
        let kept = std::mem::take(&mut inner.kept);
        inner.turns.kept_waits = false;
        drop(inner);
        drop(kept);
        self.0.changed.notify_one();
    }
}
