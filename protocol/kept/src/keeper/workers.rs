//! The workers of one consumer, as their [`Pull`]s show them, and the choice of one for a message.
//!
//! Free slots come first, at whichever worker. A worker gets messages *ahead* only when no worker has a slot for them.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rolecast_membership::{NodeId, Time};
use rolecast_queue::{Activity, PULL_HELD_FOR, Pull, RateLimiter, Restriction, WorkerId};

use super::QueryId;

/// A worker that has not pulled for this long has gone, although its node has others.
const UNHEARD_MS: u64 = 3 * PULL_HELD_FOR.as_millis() as u64;
/// A new leader waits this long for the workers that it has invited, because one of them may limit the rate.
const EXPECTED_MS: u64 = 250;
/// How long a worker has for its first claim. It doubles whenever that was too short.
const CLAIM_MS: u64 = 1_000;
/// The size at which a pull gets no more messages.
const PULL_BYTES: usize = 1 << 20;

#[derive(Default)]
pub(super) struct Workers {
    all: BTreeMap<WorkerId, Worker>,
    /// Those whose pulls take further messages.
    open: BTreeSet<WorkerId>,
    /// The nodes that were invited when the scheduler was new, and have not pulled yet.
    expected: BTreeSet<NodeId>,
    expects_until_ms: Option<u64>,
    rate: RateLimiter,
    grant_count: u64,
}

struct Worker {
    /// Its latest pull, less what that has got.
    pull: Pull,
    query: QueryId,
    /// How many messages that pull has got, and their size.
    granted: u32,
    bytes: usize,
    last_grant: u64,
    heard_ms: u64,
    activity: Activity,
    claim_ms: u64,
}

/// The pull that gets a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Grant {
    pub(super) worker: WorkerId,
    pub(super) query: QueryId,
    /// See [`Pull::number`].
    pub(super) number: u64,
    /// Whether the worker has no slot for the message yet.
    pub(super) is_ahead: bool,
}

impl Workers {
    pub(super) fn len(&self) -> usize {
        self.all.len()
    }

    /// Whether a pull takes further messages.
    pub(super) fn has_demand(&self) -> bool {
        !self.open.is_empty()
    }

    pub(super) fn has_any_at(&self, node: NodeId) -> bool {
        self.all.range(WorkerId::all_of(node)).next().is_some()
    }

    /// Whether a worker is unknown, although its node has others.
    pub(super) fn is_further(&self, id: WorkerId) -> bool {
        !self.all.contains_key(&id) && self.has_any_at(id.node)
    }

    /// Whether a later pull of the same worker has overtaken this one.
    pub(super) fn is_outdated(&self, id: WorkerId, pull: &Pull) -> bool {
        self.all.get(&id).is_some_and(|worker| {
            worker.pull.incarnation == pull.incarnation && worker.pull.number >= pull.number
        })
    }

    /// Records a pull, and returns the query of the one that it replaces.
    ///
    /// `success` says whether the jobs that the worker reports with it were all done, if it reports any.
    pub(super) fn on_pull(
        &mut self,
        id: WorkerId,
        query: QueryId,
        mut pull: Pull,
        success: Option<bool>,
        now_ms: u64,
    ) -> Option<QueryId> {
        let now = time_of(now_ms);
        let former = self.remove(id);
        let replaced = former.as_ref().map(|worker| worker.query);
        self.expected.remove(&id.node);
        if pull.is_leaving {
            return replaced;
        }
        self.rate.replace(None, pull.interval);
        let former = former.filter(|worker| worker.pull.incarnation == pull.incarnation);
        let mut activity = former
            .as_ref()
            .map_or(Activity::new(now), |own| own.activity);
        activity.on_report(now, pull.free > 0, pull.is_running, success);
        if let Some(former) = &former {
            let started = (pull.started_in_memory).saturating_sub(former.pull.started_in_memory);
            self.rate.take_many(time_of(former.heard_ms), now, started);
            // The worker has not seen what its last pull has got.
            if pull.follows == Some(former.pull.number) {
                let beyond_slots = former.granted.saturating_sub(pull.free);
                pull.free = pull.free.saturating_sub(former.granted);
                pull.ahead = pull.ahead.saturating_sub(beyond_slots);
            }
        }
        if pull.free > 0 || pull.ahead > 0 {
            self.open.insert(id);
        }
        pull.lost = Vec::new();
        let worker = Worker {
            pull,
            query,
            granted: 0,
            bytes: 0,
            last_grant: former.as_ref().map_or(0, |own| own.last_grant),
            heard_ms: now_ms,
            activity,
            claim_ms: former.map_or(CLAIM_MS, |own| own.claim_ms),
        };
        self.all.insert(id, worker);
        replaced
    }

    /// Gives a pull no more messages.
    pub(super) fn close(&mut self, id: WorkerId, query: QueryId) {
        if self.all.get(&id).is_some_and(|own| own.query == query) {
            self.open.remove(&id);
        }
    }

    pub(super) fn close_all(&mut self) {
        self.open.clear();
    }

    /// Holds messages back until this node has pulled, if the scheduler has only just learned of its workers.
    pub(super) fn expect(&mut self, node: NodeId, now_ms: u64) {
        if now_ms < *self.expects_until_ms.get_or_insert(now_ms + EXPECTED_MS) {
            self.expected.insert(node);
        }
    }

    pub(super) fn forget_node(&mut self, node: NodeId) {
        self.expected.remove(&node);
        let ids = self.all.range(WorkerId::all_of(node)).map(|(id, _)| *id);
        for id in Vec::from_iter(ids) {
            self.remove(id);
        }
    }

    pub(super) fn forget_unheard(&mut self, now_ms: u64) {
        let unheard = (self.all.iter()).filter(|(_, own)| own.heard_ms + UNHEARD_MS <= now_ms);
        for id in Vec::from_iter(unheard.map(|(id, _)| *id)) {
            self.remove(id);
        }
    }

    /// When the next attempt may begin.
    pub(super) fn next_start_ms(&self) -> u64 {
        let expected_ms = self.expects_until_ms.filter(|_| !self.expected.is_empty());
        let rate_ms = self.rate.next().as_micros().div_ceil(1_000);
        rate_ms.max(expected_ms.unwrap_or(0))
    }

    /// Some of the workers that take jobs, free or not.
    pub(super) fn alternatives(&self, now_ms: u64) -> Vec<WorkerId> {
        let open = self.all.iter().filter(|(_, own)| !own.pull.is_gated);
        Activity::alternatives(time_of(now_ms), open.map(|(id, own)| (*id, own.activity)))
    }

    /// The best pull for a message, among those of the workers that `may_take` it.
    pub(super) fn choose(&self, may_take: impl Fn(WorkerId) -> bool) -> Option<Grant> {
        let open = self.open.iter().filter(|id| may_take(**id));
        let (id, worker) = open.map(|id| (*id, &self.all[id])).min_by_key(|(_, own)| {
            let Pull { free, ahead, .. } = own.pull;
            let slots = if free > 0 { free } else { ahead };
            (free == 0, own.pull.is_away, Reverse(slots), own.last_grant)
        })?;
        Some(Grant {
            worker: id,
            query: worker.query,
            number: worker.pull.number,
            is_ahead: worker.pull.free == 0,
        })
    }

    /// Whether a message may wait at a worker, as far as the workers decide that.
    pub(super) fn allows_prefetch(&self, restriction: &Restriction) -> bool {
        !self.rate.is_limited() && !restriction.is_suspect
    }

    /// Lets the open pulls fill only free slots, so that no message passes one that needs such a slot.
    pub(super) fn stop_prefetching(&mut self) {
        self.open.retain(|id| {
            let worker = self.all.get_mut(id).expect("only a known worker is open");
            worker.pull.ahead = 0;
            worker.pull.free > 0
        });
    }

    pub(super) fn on_granted(&mut self, grant: Grant, bytes: usize, now_ms: u64) {
        let worker = self.all.get_mut(&grant.worker);
        let worker = worker.expect("a grant is used in the turn in which it is chosen");
        if grant.is_ahead {
            worker.pull.ahead -= 1;
        } else {
            worker.pull.free -= 1;
        }
        self.grant_count += 1;
        worker.last_grant = self.grant_count;
        worker.granted += 1;
        worker.bytes += bytes;
        if worker.pull.free == 0 && worker.pull.ahead == 0 || worker.bytes >= PULL_BYTES {
            self.open.remove(&grant.worker);
        }
        self.rate.take(time_of(now_ms));
    }

    /// Takes a job that has not begun out of the rate.
    pub(super) fn refund(&mut self) {
        self.rate.refund();
    }

    /// How long a worker has for a claim.
    pub(super) fn claim_ms(&self, id: WorkerId) -> u64 {
        self.all.get(&id).map_or(CLAIM_MS, |own| own.claim_ms)
    }

    /// Gives a worker more time than the `waited_ms` in which its claim has not come.
    pub(super) fn on_late_claim(&mut self, id: WorkerId, waited_ms: u64) {
        if let Some(worker) = self.all.get_mut(&id) {
            worker.claim_ms = worker.claim_ms.max(2 * waited_ms).min(UNHEARD_MS);
        }
    }

    fn remove(&mut self, id: WorkerId) -> Option<Worker> {
        self.open.remove(&id);
        let worker = self.all.remove(&id)?;
        self.rate.replace(worker.pull.interval, None);
        Some(worker)
    }
}

fn time_of(ms: u64) -> Time {
    Time::ZERO + Duration::from_millis(ms)
}
