//! Matches waiting jobs with free workers.

mod worker;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use rolecast_membership::{Epoch, NodeId, Time};

use self::worker::{GRANT_TIMEOUT, WorkerEntry, WorkerRank};
use crate::activity::Activity;
use crate::keys::KeyTable;
use crate::lifecycle::truncate;
use crate::messages::{
    Demand, DispatchQuery, DispatchReply, Grants, HEADS_MAX, JobInfo, JobKey,
    LISTED_ERROR_BYTES_MAX, LISTED_RETRIES_MAX, LONG_POLL_TIMEOUT, QueueHead, QueueStatus,
    ReportDetails, WorkerCounts, WorkerReport, WorkerStatus,
};
use crate::rate::{RateLimiter, Throughput};
use crate::retry::Restriction;
use crate::worker_id::WorkerId;

/// The longest failure reason that is kept, because every status answer includes it.
const FAILURE_BYTES_MAX: usize = 1_024;
/// The interval between checks for timeouts.
const TICK: Duration = Duration::from_millis(250);
/// Clients report their jobs to a new dispatcher within this time.
const REPORTED_WITHIN: Duration = Duration::from_secs(1);
/// How long a client may reuse a worker before it has to renew that, which bounds the wait of other clients.
const REUSE: Duration = Duration::from_millis(20);
/// A client that is silent for this long has no jobs, or has gone.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(5);
/// A new dispatcher waits this long for the workers and clients that it expects, before it grants anything.
const EXPECTED_WITHIN: Duration = Duration::from_millis(500);
/// A node that has just started knows the mesh within this time.
const JOINED_WITHIN: Duration = Duration::from_secs(2);
/// The clients of the previous dispatcher find its successor within this time.
const TAKEOVER: Duration = Duration::from_millis(200);
/// How many departed workers a status still counts.
const DEPARTED_MAX: usize = 256;
/// The most jobs in back-off that are listed, for all clients together.
const LISTED_MAX: usize = 1_000;

/// The driver's id for a pending query.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct QueryId(pub u64);

/// Orders jobs: highest priority first, then oldest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Urgency {
    priority: Reverse<u8>,
    pub(crate) since: EnqueuedAt,
}

/// When a job was queued, in microseconds of the dispatcher's clock; negative if that precedes the start of the clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct EnqueuedAt(i128);

impl EnqueuedAt {
    fn of_age(now: Time, age_ms: u64) -> Self {
        EnqueuedAt(i128::from(now.as_micros()) - i128::from(age_ms) * 1_000)
    }

    fn age_ms(self, now: Time) -> u64 {
        let age_ms = (i128::from(now.as_micros()) - self.0).max(0) / 1_000;
        u64::try_from(age_ms).unwrap_or(u64::MAX)
    }
}

/// The workers and clients that existed before a dispatcher started.
#[derive(Clone, Debug, Default)]
pub struct Predecessors {
    /// Workers, which may have a rate limit, and keyed jobs that a former dispatcher placed.
    pub workers: Vec<NodeId>,
    /// Clients that are known to have jobs.
    pub clients: Vec<NodeId>,
    /// Whether this dispatcher takes over from another one, whose clients are unknown.
    pub had_dispatcher: bool,
}

/// The job that gets the next worker, and that worker.
struct Match {
    urgency: Urgency,
    job: MatchedJob,
    worker: WorkerId,
    restriction: Restriction,
}

enum MatchedJob {
    /// The job at this index of a client's heads.
    Single {
        client: NodeId,
        index: usize,
    },
    Keyed(JobKey),
}

#[derive(Debug, Default)]
struct ClientEntry {
    /// The client's next jobs.
    heads: VecDeque<(Urgency, Restriction)>,
    /// The query that waits for a free worker.
    pending_query: Option<QueryId>,
    queried_at: Time,
    /// The incarnation of its node that has queried last.
    epoch: Epoch,
    /// The number of the last grants sent to the client.
    number: u64,
    unacked: VecDeque<UnackedGrants>,
    waiting: u64,
    retrying: u64,
    /// The first of those, and when the client listed them.
    retries: Vec<JobInfo>,
    listed_at: Time,
    oldest: EnqueuedAt,
}

/// A reply with grants that its client has not acknowledged.
#[derive(Debug)]
struct UnackedGrants {
    number: u64,
    sent_at: Time,
    workers: Vec<WorkerId>,
}

/// The dispatcher of one queue.
#[derive(Debug, Default)]
pub struct Dispatcher {
    clients: BTreeMap<NodeId, ClientEntry>,
    /// Clients with a pending query and a job, the most urgent one first.
    waiting: BTreeSet<(Urgency, NodeId)>,
    workers: BTreeMap<WorkerId, WorkerEntry>,
    free: BTreeSet<WorkerRank>,
    /// The nodes that do not answer. Their workers get no jobs.
    silent: BTreeSet<NodeId>,
    /// The nodes to probe for silence.
    probes: Vec<NodeId>,
    grant_count: u64,
    keys: KeyTable,
    /// By this time, all clients have reported their jobs.
    knows_all_at: Time,
    /// The expected workers and clients that have not reported yet.
    unreported_workers: BTreeSet<NodeId>,
    unreported_clients: BTreeSet<NodeId>,
    /// Until this time, nothing is granted while one of them has not reported.
    expects_until: Time,
    /// The next job of each client whose long poll has just timed out. Less urgent jobs wait for its next query, until `renewed_by`.
    renewing: BTreeSet<(Urgency, NodeId)>,
    renewed_by: Time,
    /// Nothing is granted before this time.
    opens_at: Time,
    /// When the next job may start, if the rate limit or the takeover delays it.
    held_until: Option<Time>,
    departed: VecDeque<WorkerCounts>,
    rate_limiter: RateLimiter,
    throughput: Throughput,
    next_tick: Time,
    replies: VecDeque<(QueryId, DispatchReply)>,
}

impl Dispatcher {
    /// A dispatcher that knows no clients and no workers.
    pub fn new() -> Self {
        Dispatcher::default()
    }

    /// Delays grants briefly until existing workers and clients have reported, so that the first grants respect the order and the rate.
    pub fn expect(&mut self, now: Time, before: Predecessors) {
        self.knows_all_at = now + REPORTED_WITHIN;
        self.expects_until = now + EXPECTED_WITHIN;
        if before.had_dispatcher {
            self.opens_at = now + TAKEOVER;
        }
        self.keys.expect(now, before.workers.iter().copied());
        self.unreported_workers.extend(before.workers);
        self.unreported_clients.extend(before.clients);
    }

    /// Waits for a client with jobs too, if it appears just after the start, as it may while this node joins the mesh.
    pub fn expect_client(&mut self, now: Time, client: NodeId) {
        if now < self.knows_all_at + JOINED_WITHIN && !self.clients.contains_key(&client) {
            if self.unreported_clients.insert(client) {
                // The records of further clients may be on their way.
                self.opens_at = self.opens_at.max(now + TAKEOVER);
            }
            self.expects_until = now + EXPECTED_WITHIN;
        }
    }

    /// Says which incarnation of a client makes the next demand. The grants to an earlier one cover none of its jobs.
    pub fn note_epoch(&mut self, client: NodeId, epoch: Epoch) {
        let client = self.clients.entry(client).or_default();
        if std::mem::replace(&mut client.epoch, epoch) != epoch {
            client.unacked.clear();
        }
    }

    /// Stops waiting for a client whose jobs have gone, as they do when it submits them again through another node.
    pub fn forget_client(&mut self, client: NodeId) {
        self.unreported_clients.remove(&client);
    }

    /// Waits for the report of a worker that appears just after the start, because that worker may limit the rate.
    pub fn expect_worker(&mut self, now: Time, worker: NodeId) {
        if now < self.knows_all_at + JOINED_WITHIN && self.workers_of(worker).next().is_none() {
            self.unreported_workers.insert(worker);
            self.expects_until = now + EXPECTED_WITHIN;
        }
    }

    /// Handles a node's query. Every query gets one reply.
    pub fn handle_query(&mut self, now: Time, id: QueryId, from: NodeId, query: DispatchQuery) {
        if matches!(query, DispatchQuery::Demand(_) | DispatchQuery::Locate(_)) {
            self.unreported_clients.remove(&from);
        }
        match query {
            DispatchQuery::Demand(demand) => self.on_demand(now, id, from, demand),
            DispatchQuery::Locate(locate) => {
                let urgency = locate.head.map(|head| urgency(now, head));
                let reply = self.keys.locate(now, id, locate, urgency);
                self.replies.extend(reply.map(|reply| (id, reply)));
            }
            DispatchQuery::Release {
                key,
                run,
                has_ended,
            } => {
                let released = self.keys.release(from, key, run, has_ended);
                self.replies
                    .push_back((id, DispatchReply::Released(released)));
            }
            DispatchQuery::Report(mut report, details) => {
                let keys = report.keys.take();
                self.on_report(now, from, report, details);
                let (lost, replies) = keys.map_or_else(Default::default, |keys| {
                    self.keys.on_report(now, from, keys)
                });
                self.replies.extend(replies);
                // The worker's slots are granted first,
                // so that `has_demand` counts only what is left.
                self.assign_jobs(now);
                let has_demand = self.has_jobs();
                self.replies
                    .push_back((id, DispatchReply::ReportAck { lost, has_demand }));
            }
            DispatchQuery::Status => {
                let status = self.status(now);
                self.replies.push_back((id, DispatchReply::Status(status)));
            }
            DispatchQuery::Renew => {
                let reuse_ms = self.reuse_ms(now, from);
                self.replies
                    .push_back((id, DispatchReply::Renewed(reuse_ms)));
            }
            DispatchQuery::Retries => {
                let retries = self.retries(now);
                self.replies
                    .push_back((id, DispatchReply::Retries(retries)));
            }
        }
        self.assign_jobs(now);
    }

    /// The next reply to send.
    pub fn poll_reply(&mut self) -> Option<(QueryId, DispatchReply)> {
        self.replies.pop_front()
    }

    /// The next node that the driver should probe for silence.
    ///
    /// Jobs do not pass through the dispatcher, so it would otherwise not notice that a worker has stopped answering.
    pub fn poll_probe(&mut self) -> Option<NodeId> {
        self.probes.pop()
    }

    /// Replaces the set of nodes that do not answer. Call [`handle_timeout`](Self::handle_timeout) afterwards.
    pub fn set_silent(&mut self, nodes: BTreeSet<NodeId>) {
        self.silent = nodes;
    }

    /// When [`handle_timeout`](Self::handle_timeout) is due.
    pub fn poll_timeout(&self) -> Time {
        let held_until = self.held_until.unwrap_or(self.next_tick);
        self.next_tick.min(held_until)
    }

    /// Expires what has timed out, and grants the jobs that were delayed.
    pub fn handle_timeout(&mut self, now: Time) {
        if now >= self.next_tick {
            self.next_tick = now + TICK;
            self.expire(now);
        }
        self.assign_jobs(now);
    }

    /// Removes a node that has left the mesh or failed, with its workers, and frees the slots that it was just granted. Call [`handle_timeout`](Self::handle_timeout) afterwards.
    pub fn on_departed(&mut self, now: Time, node: NodeId) {
        let client = self.clients.get_mut(&node);
        let unacked = client.map(|own| std::mem::take(&mut own.unacked));
        // Older grants have been revoked already. The rate gets no refund, because the node may have sent the job.
        let is_recent = |grants: &UnackedGrants| now.since(grants.sent_at) < GRANT_TIMEOUT;
        let recent = unacked.into_iter().flatten().filter(is_recent);
        for id in recent.flat_map(|grants| grants.workers) {
            if self.workers.get(&id).is_some_and(|own| own.in_flight() > 0) {
                self.update_worker(id, |worker| worker.on_returned(false));
            }
        }
        self.remove(node);
    }

    /// Removes a node that has no worker any more.
    pub fn remove(&mut self, node: NodeId) {
        for worker in Vec::from_iter(self.workers_of(node).map(|(id, _)| *id)) {
            self.remove_worker(worker);
        }
        self.unreported_workers.remove(&node);
        self.keys.remove(node);
        self.remove_client(node);
    }

    fn remove_client(&mut self, node: NodeId) {
        self.unmark_waiting(node);
        // The node may only have stopped being a worker, and then asks again.
        if let Some(client) = self.clients.remove(&node) {
            let pending_query = client
                .pending_query
                .map(|id| (id, no_grants(client.number)));
            self.replies.extend(pending_query);
        }
    }

    fn workers_of(&self, node: NodeId) -> impl Iterator<Item = (&WorkerId, &WorkerEntry)> {
        self.workers.range(WorkerId::all_of(node))
    }

    fn remove_worker(&mut self, id: WorkerId) {
        if let Some(worker) = self.workers.remove(&id) {
            worker.rank(id).map(|rank| self.free.remove(&rank));
            self.rate_limiter.replace(worker.details.interval, None);
            self.departed.push_front(worker.counts(id));
            self.departed.truncate(DEPARTED_MAX);
        }
    }

    /// Takes back a grant for which its client had no job.
    fn on_returned(&mut self, id: WorkerId, was_for_suspect: bool) {
        let Some(worker) = self.workers.get(&id) else {
            return;
        };
        // Only a grant that is still in flight is refunded, so a client cannot raise the rate.
        if worker.in_flight() > 0 {
            self.rate_limiter.refund();
        }
        self.update_worker(id, |worker| worker.on_returned(was_for_suspect));
    }

    /// Records a client's next jobs. Its query stays pending until a worker is free, or the long poll times out.
    fn on_demand(&mut self, now: Time, id: QueryId, from: NodeId, demand: Demand) {
        self.unmark_waiting(from);
        for worker in demand.returned {
            self.on_returned(worker, false);
        }
        for worker in demand.returned_by_suspects {
            self.on_returned(worker, true);
        }
        let client = self.clients.entry(from).or_default();
        // The client has stopped waiting for the answer to its earlier query.
        let earlier = client.pending_query.replace(id);
        self.replies
            .extend(earlier.map(|id| (id, no_grants(client.number))));
        client.unacked.retain(|grants| grants.number > demand.seen);
        // Grants that are in flight to the client already cover some of its jobs.
        let granted = client.unacked.iter().map(|own| own.workers.len()).sum();
        let mut avoids = demand.avoids.into_iter();
        let heads = demand.heads.into_iter().take(HEADS_MAX);
        let heads = heads.zip(0..).map(|(head, index)| {
            let is_suspect = demand.suspects.binary_search(&index).is_ok();
            let restriction = Restriction {
                failed_workers: avoids.next().unwrap_or_default(),
                is_suspect,
                is_isolated: is_suspect && demand.sharing.binary_search(&index).is_err(),
                ..Restriction::default()
            };
            (urgency(now, head), restriction)
        });
        client.heads = heads.skip(granted).collect();
        client.queried_at = now;
        client.waiting = demand.waiting;
        client.retrying = demand.retrying;
        if let Some(retries) = demand
            .retries
            .or_else(|| (demand.retrying == 0).then(Vec::new))
        {
            client.retries = retries
                .into_iter()
                .take(LISTED_RETRIES_MAX)
                .map(shortened)
                .collect();
            client.listed_at = now;
        }
        client.oldest = EnqueuedAt::of_age(now, demand.oldest_ms);
        // No grant can answer a client without jobs, and its node may be waiting to stop.
        if demand.waiting == 0 && demand.retrying == 0 && client.heads.is_empty() {
            client.pending_query = None;
            self.replies.push_back((id, no_grants(client.number)));
        }
        self.mark_waiting(from);
    }

    /// Records a worker's free slots and counts. A worker reports them unasked, whenever they change.
    fn on_report(
        &mut self,
        now: Time,
        from: NodeId,
        mut report: WorkerReport,
        details: ReportDetails,
    ) {
        self.unreported_workers.remove(&from);
        if report.last_failure.len() > FAILURE_BYTES_MAX {
            "a long text".clone_into(&mut report.last_failure);
        }
        let id = WorkerId {
            node: from,
            number: details.number,
        };
        // Another worker may have had this number, or the node may have restarted.
        let known = self.workers.get(&id);
        if known.is_some_and(|known| known.details.incarnation != details.incarnation) {
            self.remove_worker(id);
        }
        let is_first = !self.workers.contains_key(&id);
        let known = self.workers.entry(id).or_default();
        self.rate_limiter
            .replace(known.details.interval, details.interval);
        if !is_first {
            let started = report
                .started_kept
                .saturating_sub(known.report.started_kept);
            self.rate_limiter.take_many(known.reported_at, now, started);
        }
        let mut ended = 0;
        self.update_worker(id, |worker| {
            ended = worker.on_report(now, is_first, report, details);
        });
        self.throughput.add(now, ended);
        if details.has_left {
            self.remove_worker(id);
        }
    }

    /// Updates a worker's entry, and its rank among the free workers.
    fn update_worker(&mut self, id: WorkerId, change: impl FnOnce(&mut WorkerEntry)) {
        if let Some(worker) = self.workers.get_mut(&id) {
            worker.rank(id).map(|rank| self.free.remove(&rank));
            change(worker);
            self.free.extend(worker.rank(id));
        }
    }

    /// Adds a client to `waiting`, if it has a job and a pending query.
    fn mark_waiting(&mut self, node: NodeId) {
        let client = self.clients.get(&node);
        let client = client.filter(|client| client.pending_query.is_some());
        let head = client.and_then(|client| client.heads.front());
        self.waiting
            .extend(head.map(|(urgency, _)| (*urgency, node)));
    }

    fn unmark_waiting(&mut self, node: NodeId) {
        let client = self.clients.get(&node);
        if let Some((urgency, _)) = client.and_then(|client| client.heads.front()) {
            self.waiting.remove(&(*urgency, node));
            self.renewing.remove(&(*urgency, node));
        }
    }

    fn has_jobs(&self) -> bool {
        !self.waiting.is_empty() || self.keys.heads().next().is_some()
    }

    /// When the next job may begin.
    fn next_start(&self) -> Time {
        let has_all = self.unreported_workers.is_empty() && self.unreported_clients.is_empty();
        let expected = if has_all {
            Time::ZERO
        } else {
            self.expects_until
        };
        self.rate_limiter.next().max(self.opens_at).max(expected)
    }

    /// Some of the workers that take jobs, free or not.
    fn alternatives(&self, now: Time) -> Vec<WorkerId> {
        let workers = (self.workers.iter())
            .filter(|(id, worker)| !worker.details.is_draining && !self.silent.contains(&id.node));
        Activity::alternatives(now, workers.map(|(id, worker)| (*id, worker.activity)))
    }

    /// A suspect may kill its whole process, so the suspects of all workers of a node count.
    fn node_takes(&self, node: NodeId, restriction: &Restriction) -> bool {
        let mut workers = self.workers.range(WorkerId::all_of(node));
        workers.all(|(_, worker)| worker.takes(restriction))
    }

    /// The most urgent job for which a worker is free that its restriction allows.
    fn next_match(&self, alternatives: &[WorkerId]) -> Option<Match> {
        let worker_for = |restriction: &Restriction| {
            let mut free = self.free.iter().map(|rank| rank.worker);
            free.find(|worker| {
                !self.silent.contains(&worker.node)
                    && !restriction.failed_workers.avoids(*worker, alternatives)
                    && (!restriction.is_suspect || self.node_takes(worker.node, restriction))
            })
        };
        let mut free = self.free.iter();
        free.find(|rank| !self.silent.contains(&rank.worker.node))?;
        let mut best = self.keys.heads().find_map(|(urgency, key, restriction)| {
            Some(Match {
                worker: worker_for(restriction)?,
                urgency,
                job: MatchedJob::Keyed(key.clone()),
                restriction: restriction.clone(),
            })
        });
        for &(first, client) in &self.waiting {
            let limit = best.as_ref().map(|best| best.urgency);
            let is_better = |urgency: Urgency| limit.is_none_or(|limit| urgency < limit);
            if !is_better(first) {
                break;
            }
            let heads = self.clients.get(&client)?.heads.iter().enumerate();
            let mut heads = heads.take_while(|(_, (urgency, _))| is_better(*urgency));
            let found = heads.find_map(|(index, (urgency, restriction))| {
                Some(Match {
                    worker: worker_for(restriction)?,
                    urgency: *urgency,
                    job: MatchedJob::Single { client, index },
                    restriction: restriction.clone(),
                })
            });
            best = found.or(best);
        }
        best
    }

    /// Gives free workers to the most urgent jobs.
    fn assign_jobs(&mut self, now: Time) {
        self.held_until = None;
        if self.free.is_empty() || !self.has_jobs() {
            return;
        }
        let alternatives = self.alternatives(now);
        let mut granted: BTreeMap<NodeId, Grants> = BTreeMap::new();
        while let Some(next) = self.next_match(&alternatives) {
            let Match {
                urgency,
                job,
                worker,
                restriction,
            } = next;
            let start = match self.renewing.first() {
                Some((ahead, _)) if *ahead < urgency => self.next_start().max(self.renewed_by),
                _ => self.next_start(),
            };
            self.held_until = Some(start).filter(|at| *at > now);
            if self.held_until.is_some() {
                break;
            }
            match job {
                MatchedJob::Keyed(key) => self.replies.extend(self.keys.assign(now, key, worker)),
                MatchedJob::Single { client, index } => {
                    self.take_head(client, index);
                    let grants = granted.entry(client).or_default();
                    if restriction.is_isolated {
                        grants.for_suspects.push(worker);
                    } else if restriction.is_suspect {
                        // `sharing` counts from the front of the list.
                        grants.for_suspects.insert(0, worker);
                        grants.sharing += 1;
                    } else {
                        grants.workers.push(worker);
                    }
                }
            }
            self.grant_count += 1;
            let grant = self.grant_count;
            let mut needs_probe = false;
            self.update_worker(worker, |worker| {
                worker.on_granted(now, grant, &restriction);
                needs_probe = worker.begin_probe(now);
            });
            self.probes.extend(needs_probe.then_some(worker.node));
            self.rate_limiter.take(now);
        }
        for (node, grants) in granted {
            self.unmark_waiting(node);
            if let Some(client) = self.clients.get_mut(&node)
                && let Some(id) = client.pending_query.take()
            {
                client.number += 1;
                let workers = grants.workers.iter().chain(&grants.for_suspects);
                let workers = Vec::from_iter(workers.copied());
                client.waiting = client.waiting.saturating_sub(workers.len() as u64);
                client.unacked.push_back(UnackedGrants {
                    number: client.number,
                    sent_at: now,
                    workers,
                });
                let number = client.number;
                let grants = Grants {
                    number,
                    reuse_ms: self.reuse_ms(now, node),
                    alternatives: alternatives.clone(),
                    ..grants
                };
                self.replies.push_back((id, DispatchReply::Grants(grants)));
            }
        }
    }

    /// How long a client may reuse its slots without asking. Zero if other jobs wait, the rate is limited, or this dispatcher has just started.
    fn reuse_ms(&self, now: Time, client: NodeId) -> u32 {
        let mut clients = self.clients.iter();
        let others_wait = clients.any(|(node, other)| *node != client && !other.heads.is_empty());
        let is_new = now < self.knows_all_at;
        if is_new
            || others_wait
            || self.keys.heads().next().is_some()
            || self.rate_limiter.is_limited()
        {
            0
        } else {
            REUSE.as_millis() as u32
        }
    }

    /// Removes a client's job that has been granted a worker.
    fn take_head(&mut self, client: NodeId, index: usize) {
        self.unmark_waiting(client);
        let waits = self.clients.get_mut(&client);
        waits.map(|client| client.heads.remove(index));
        self.mark_waiting(client);
    }

    /// Answers the queries that have timed out, and forgets silent clients.
    fn expire(&mut self, now: Time) {
        let late = |client: &ClientEntry| {
            client.pending_query.is_some() && now.since(client.queried_at) >= LONG_POLL_TIMEOUT
        };
        let clients = self.clients.iter().filter(|(_, client)| late(client));
        let clients: Vec<NodeId> = clients.map(|(node, _)| *node).collect();
        self.renewing.clear();
        self.renewed_by = now + TAKEOVER;
        for node in clients {
            self.unmark_waiting(node);
            if let Some(client) = self.clients.get_mut(&node) {
                let head = client.heads.front().map(|(urgency, _)| (*urgency, node));
                self.renewing.extend(head);
                let pending_query = client.pending_query.take();
                self.replies
                    .extend(pending_query.map(|id| (id, no_grants(client.number))));
            }
        }
        self.clients
            .retain(|_, client| now.since(client.queried_at) < CLIENT_TIMEOUT);
        self.replies.extend(self.keys.expire(now));
        let workers = |is_wanted: fn(&WorkerEntry, Time) -> bool| {
            let wanted = self
                .workers
                .iter()
                .filter(|(_, worker)| is_wanted(worker, now));
            Vec::from_iter(wanted.map(|(id, _)| *id))
        };
        let gone = workers(WorkerEntry::is_gone);
        for id in workers(WorkerEntry::has_lost_grants) {
            self.update_worker(id, WorkerEntry::forget_in_flight);
        }
        gone.into_iter().for_each(|id| self.remove_worker(id));
    }

    fn retries(&self, now: Time) -> Vec<JobInfo> {
        let retries = self.clients.values().flat_map(|client| {
            client.retries.iter().cloned().map(|mut job| {
                let age = now.since(client.listed_at);
                job.status.due_in = job.status.due_in.map(|due_in| due_in.saturating_sub(age));
                job
            })
        });
        retries.take(LISTED_MAX).collect()
    }

    fn status(&mut self, now: Time) -> QueueStatus {
        let waiting = self.clients.values().filter(|client| client.waiting > 0);
        let oldest = waiting.clone().map(|client| client.oldest);
        let oldest = oldest.chain(self.keys.oldest()).min();
        let retrying = self.clients.values().map(|client| client.retrying);
        let worker_counts = self.workers.iter().map(|(id, worker)| worker.counts(*id));
        let workers = self.workers.iter().map(|(id, worker)| WorkerStatus {
            node: id.node,
            report: worker.report.clone(),
        });
        QueueStatus {
            waiting: waiting
                .clone()
                .map(|client| client.waiting)
                .fold(self.keys.waiting(), u64::saturating_add),
            clients: waiting.count() as u64,
            oldest_ms: oldest.map_or(0, |oldest| oldest.age_ms(now)),
            ended_lately: self.throughput.recent(now),
            workers: workers.collect(),
            retrying: retrying.fold(0, u64::saturating_add),
            worker_counts: worker_counts.chain(self.departed.iter().copied()).collect(),
        }
    }
}

fn urgency(now: Time, QueueHead { priority, age_ms }: QueueHead) -> Urgency {
    Urgency {
        priority: Reverse(priority),
        since: EnqueuedAt::of_age(now, age_ms),
    }
}

/// A listed job whose texts are within their limits, whatever its client has sent.
fn shortened(mut job: JobInfo) -> JobInfo {
    for text in [&mut job.status.last_error, &mut job.ticket, &mut job.name] {
        // The copy frees the capacity that a truncated text would keep.
        *text = text
            .take()
            .map(|text| truncate(text, LISTED_ERROR_BYTES_MAX).as_str().into());
    }
    job
}

/// The reply when no worker is free.
fn no_grants(number: u64) -> DispatchReply {
    DispatchReply::Grants(Grants {
        number,
        ..Grants::default()
    })
}

#[cfg(test)]
mod tests;
