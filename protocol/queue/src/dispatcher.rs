//! Matches waiting jobs with free workers.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use rolecast_membership::{NodeId, Time};

use crate::keys::Keys;
use crate::messages::{
    Answer, Demand, Details, Grants, HEADS_MAX, Head, JobKey, Query, Report, Status, Tally,
    WAIT_FOR, WorkerStatus,
};
use crate::pace::{Ended, Pace};
use crate::retry::{ALTERNATIVES_MAX, FailedAt};

/// The longest failure reason that is kept, because every status answer includes it.
const FAILURE_BYTES_MAX: usize = 1_024;
/// The interval between checks for timeouts.
const BEAT: Duration = Duration::from_millis(250);
/// A grant that has led to no job within this time is revoked: its client has gone.
const GRANT_MAX: Duration = Duration::from_secs(1);
/// Clients report their jobs to a new dispatcher within this time.
const HEARD_WITHIN: Duration = Duration::from_secs(1);
/// How long a client may reuse a worker, which bounds the wait of other clients.
const REUSE: Duration = Duration::from_millis(20);
/// A client that is silent for this long has no jobs, or has gone.
const SILENCE_MAX: Duration = Duration::from_secs(5);
/// A new dispatcher waits this long for the workers and clients that it expects, before it grants anything.
const EXPECTED_WITHIN: Duration = Duration::from_millis(500);
/// A node that has just started knows the mesh within this time.
const JOINED_WITHIN: Duration = Duration::from_secs(2);
/// The clients of the previous dispatcher turn to its successor within this time.
const TAKEOVER: Duration = Duration::from_millis(200);
/// A worker that has had neither a job nor room for one for this long is no alternative to any other.
const IDLE_MAX: Duration = Duration::from_secs(5);
/// How many workers that have gone are still counted in a status.
const GONE_MAX: usize = 256;

/// The driver's id for a pending query.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct QueryId(pub u64);

/// How urgent a job is: its priority, and since when it waits.
pub(crate) type Urgency = (Reverse<u8>, Since);

/// A moment in microseconds of the dispatcher's clock; negative if it precedes the start of that clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Since(i128);

impl Since {
    fn of_age(now: Time, age_ms: u64) -> Self {
        Since(i128::from(now.as_micros()) - i128::from(age_ms) * 1_000)
    }

    fn age_ms(self, now: Time) -> u64 {
        let age_ms = (i128::from(now.as_micros()) - self.0).max(0) / 1_000;
        u64::try_from(age_ms).unwrap_or(u64::MAX)
    }
}

/// Who was there before a dispatcher began.
#[derive(Clone, Debug, Default)]
pub struct Predecessors {
    /// They may have a rate, and keyed jobs that a former dispatcher has placed.
    pub workers: Vec<NodeId>,
    /// They are known to have jobs.
    pub clients: Vec<NodeId>,
    /// Whether there was a dispatcher until just now, whose clients are not known.
    pub had_dispatcher: bool,
}

/// The job that gets the next worker.
enum Match {
    /// The job at this index of a client's heads.
    Single {
        client: NodeId,
        index: usize,
    },
    Keyed(JobKey),
}

#[derive(Debug, Default)]
struct Client {
    /// Its next jobs.
    heads: VecDeque<(Urgency, FailedAt)>,
    /// The query that waits for a free worker.
    open: Option<QueryId>,
    asked: Time,
    /// The number of its last answer.
    number: u64,
    /// Answers that the client may not have received yet, with how many workers each granted.
    unseen: VecDeque<(u64, usize)>,
    waiting: u64,
    retrying: u64,
    oldest: Since,
}

#[derive(Debug, Default)]
struct Worker {
    report: Report,
    details: Details,
    /// When it last reported that it has a job or room for one, or stopped to do so.
    active_at: Time,
    /// How many jobs were granted since the worker's first report.
    granted: u64,
    /// The count of arrived jobs in the first report.
    arrived_before: u64,
    /// Since when there have been granted jobs in flight without a break.
    granted_at: Time,
    /// When the worker was last chosen.
    turn: u64,
}

impl Worker {
    fn is_active(&self) -> bool {
        self.report.free > 0 || self.report.running > 0
    }

    fn tally(&self, node: NodeId) -> Tally {
        Tally {
            node,
            incarnation: self.details.incarnation,
            done: self.report.done,
            failed: self.report.failed,
        }
    }

    /// How many granted jobs are in flight.
    fn in_flight(&self) -> u64 {
        let arrived = self.report.arrived.saturating_sub(self.arrived_before);
        self.granted.saturating_sub(arrived)
    }

    fn forget_in_flight(&mut self) {
        self.granted -= self.in_flight();
    }

    /// The worker's rank among the free ones: by free slots, and then by longest wait.
    fn place(&self, node: NodeId) -> Option<(Reverse<u64>, u64, NodeId)> {
        let room = u64::from(self.report.free).saturating_sub(self.in_flight());
        (room > 0).then_some((Reverse(room), self.turn, node))
    }
}

/// The dispatcher of one queue.
#[derive(Debug, Default)]
pub struct Dispatcher {
    clients: BTreeMap<NodeId, Client>,
    /// Clients with a pending query and a job, the most urgent one first.
    waiting: BTreeSet<(Urgency, NodeId)>,
    workers: BTreeMap<NodeId, Worker>,
    free: BTreeSet<(Reverse<u64>, u64, NodeId)>,
    turns: u64,
    keys: Keys,
    /// By this time, all clients have reported their jobs.
    knows_all_at: Time,
    /// The workers and the clients that are expected, and have not been heard.
    unheard_workers: BTreeSet<NodeId>,
    unheard_clients: BTreeSet<NodeId>,
    /// Until then, nothing is granted while any of them is unheard.
    expects_until: Time,
    /// Nothing is granted before this time.
    opens_at: Time,
    /// Until when the rate or the opening holds a job back.
    held_until: Option<Time>,
    gone: VecDeque<Tally>,
    pace: Pace,
    ended: Ended,
    next_beat: Time,
    answers: VecDeque<(QueryId, Answer)>,
}

impl Dispatcher {
    /// A dispatcher that knows no clients and no workers.
    pub fn new() -> Self {
        Dispatcher::default()
    }

    /// Waits briefly for those who were there before, so that the first grants keep the order and the rate.
    pub fn expect(&mut self, now: Time, before: Predecessors) {
        self.knows_all_at = now + HEARD_WITHIN;
        self.expects_until = now + EXPECTED_WITHIN;
        if before.had_dispatcher {
            self.opens_at = now + TAKEOVER;
        }
        self.keys.expect(now, before.workers.iter().copied());
        self.unheard_workers.extend(before.workers);
        self.unheard_clients.extend(before.clients);
    }

    /// This node has learnt of a client with jobs. Just after the start, as while the node joins the mesh, that client is awaited.
    pub fn expect_client(&mut self, now: Time, client: NodeId) {
        if now < self.knows_all_at + JOINED_WITHIN && !self.clients.contains_key(&client) {
            self.unheard_clients.insert(client);
            self.expects_until = now + EXPECTED_WITHIN;
        }
    }

    /// The same for a worker, which may limit the rate.
    pub fn expect_worker(&mut self, now: Time, worker: NodeId) {
        if now < self.knows_all_at + JOINED_WITHIN && !self.workers.contains_key(&worker) {
            self.unheard_workers.insert(worker);
            self.expects_until = now + EXPECTED_WITHIN;
        }
    }

    /// Handles a node's query. Every query gets one answer.
    pub fn handle_query(&mut self, now: Time, id: QueryId, from: NodeId, query: Query) {
        if matches!(query, Query::Demand(_) | Query::Place(_)) {
            self.unheard_clients.remove(&from);
        }
        match query {
            Query::Demand(demand) => self.on_demand(now, id, from, demand),
            Query::Place(place) => {
                let urgency = place.head.map(|head| urgency(now, head));
                let answer = self.keys.ask(now, id, place, urgency);
                self.answers.extend(answer.map(|answer| (id, answer)));
            }
            Query::Release {
                key,
                run,
                has_ended,
            } => {
                let released = self.keys.release(from, (key, run), has_ended);
                self.answers.push_back((id, Answer::Released(released)));
            }
            Query::Report(mut report, details) => {
                let keys = report.keys.take();
                self.on_report(now, from, report, details);
                let (lost, answers) = keys.map_or_else(Default::default, |keys| {
                    self.keys.on_report(now, from, keys)
                });
                self.answers.extend(answers);
                self.hand_out(now);
                let is_wanted = self.has_jobs();
                self.answers
                    .push_back((id, Answer::Noted { lost, is_wanted }));
            }
            Query::Status => {
                let status = self.status(now);
                self.answers.push_back((id, Answer::Status(status)));
            }
        }
        self.hand_out(now);
    }

    /// What to answer.
    pub fn poll_answer(&mut self) -> Option<(QueryId, Answer)> {
        self.answers.pop_front()
    }

    /// When [`handle_timeout`](Self::handle_timeout) is due.
    pub fn poll_timeout(&self) -> Time {
        let held_until = self.held_until.unwrap_or(self.next_beat);
        self.next_beat.min(held_until)
    }

    /// Time has passed.
    pub fn handle_timeout(&mut self, now: Time) {
        if now >= self.next_beat {
            self.next_beat = now + BEAT;
            self.give_up(now);
        }
        self.hand_out(now);
    }

    /// A node has left or is dead.
    pub fn remove(&mut self, node: NodeId) {
        if let Some(worker) = self.workers.remove(&node) {
            worker.place(node).map(|place| self.free.remove(&place));
            self.pace.replace(worker.details.interval, None);
            self.gone.push_front(worker.tally(node));
            self.gone.truncate(GONE_MAX);
        }
        self.unheard_workers.remove(&node);
        self.keys.remove(node);
        self.unlist(node);
        // The node may only have stopped being a worker, and then asks again.
        if let Some(client) = self.clients.remove(&node) {
            let open = client.open.map(|id| (id, none(client.number)));
            self.answers.extend(open);
        }
    }

    fn on_demand(&mut self, now: Time, id: QueryId, from: NodeId, demand: Demand) {
        self.unlist(from);
        for worker in &demand.returned {
            let known = self.workers.get(worker);
            if known.is_some_and(|worker| worker.in_flight() > 0) {
                self.pace.refund();
            }
            self.change_worker(*worker, |worker| {
                worker.granted = worker.granted.saturating_sub(1);
            });
        }
        let client = self.clients.entry(from).or_default();
        // The client has stopped waiting for the answer to its earlier query.
        let earlier = client.open.replace(id);
        self.answers
            .extend(earlier.map(|id| (id, none(client.number))));
        client.unseen.retain(|(number, _)| *number > demand.seen);
        // Grants that are in flight to the client already cover some of its jobs.
        let granted = client.unseen.iter().map(|(_, count)| count).sum();
        let mut avoids = demand.avoids.into_iter();
        let heads = demand.heads.into_iter().take(HEADS_MAX);
        let heads = heads.map(|head| (urgency(now, head), avoids.next().unwrap_or_default()));
        client.heads = heads.skip(granted).collect();
        client.asked = now;
        client.waiting = demand.waiting;
        client.retrying = demand.retrying;
        client.oldest = Since::of_age(now, demand.oldest_ms);
        self.list(from);
    }

    fn on_report(&mut self, now: Time, from: NodeId, mut report: Report, mut details: Details) {
        self.unheard_workers.remove(&from);
        if report.last_failure.len() > FAILURE_BYTES_MAX {
            "a long text".clone_into(&mut report.last_failure);
        }
        let known = self.workers.contains_key(&from);
        let arrived = report.arrived;
        let ended = report.done.saturating_add(report.failed);
        let of_legacy_worker = report.rate.map(|rate| Duration::from_secs(1) / rate.max(1));
        details.interval = details.interval.or(of_legacy_worker);
        let mut before = ended;
        let interval = self.workers.entry(from).or_default().details.interval;
        self.pace.replace(interval, details.interval);
        self.change_worker(from, |worker| {
            if !known || arrived < worker.report.arrived {
                (worker.granted, worker.arrived_before) = (0, arrived);
            } else {
                before = worker.report.done.saturating_add(worker.report.failed);
            }
            let was_active = worker.is_active();
            (worker.report, worker.details) = (report, details);
            if was_active || worker.is_active() {
                worker.active_at = now;
            }
            // A revoked grant has led to a job after all.
            let arrived = arrived.saturating_sub(worker.arrived_before);
            worker.granted = worker.granted.max(arrived);
        });
        self.ended.add(now, ended.saturating_sub(before));
    }

    /// Changes what is known of a worker, and finds its new place among those that are free.
    fn change_worker(&mut self, node: NodeId, change: impl FnOnce(&mut Worker)) {
        if let Some(worker) = self.workers.get_mut(&node) {
            worker.place(node).map(|place| self.free.remove(&place));
            change(worker);
            self.free.extend(worker.place(node));
        }
    }

    /// Puts a client among those that wait, if it has a job and an open query.
    fn list(&mut self, node: NodeId) {
        let client = self.clients.get(&node);
        let client = client.filter(|client| client.open.is_some());
        let head = client.and_then(|client| client.heads.front());
        self.waiting
            .extend(head.map(|(urgency, _)| (*urgency, node)));
    }

    fn unlist(&mut self, node: NodeId) {
        let client = self.clients.get(&node);
        if let Some((urgency, _)) = client.and_then(|client| client.heads.front()) {
            self.waiting.remove(&(*urgency, node));
        }
    }

    fn has_jobs(&self) -> bool {
        !self.waiting.is_empty() || self.keys.heads().next().is_some()
    }

    /// When the next job may begin.
    fn next_start(&self) -> Time {
        let has_all = self.unheard_workers.is_empty() && self.unheard_clients.is_empty();
        let expected = if has_all {
            Time::ZERO
        } else {
            self.expects_until
        };
        self.pace.next().max(self.opens_at).max(expected)
    }

    /// Some of the workers that take jobs, free or not.
    fn alternatives(&self, now: Time) -> Vec<NodeId> {
        let takes_jobs = |worker: &Worker| worker.is_active() || now < worker.active_at + IDLE_MAX;
        let workers = self.workers.iter().filter(|(_, worker)| takes_jobs(worker));
        let workers = workers.map(|(node, _)| *node);
        workers.take(ALTERNATIVES_MAX).collect()
    }

    /// The most urgent job for which a worker is free that it does not avoid, and that worker.
    fn next_match(&self, alternatives: &[NodeId]) -> Option<(Match, NodeId)> {
        let worker_for = |failed_at: &FailedAt| {
            let mut free = self.free.iter().map(|(.., worker)| *worker);
            free.find(|worker| !failed_at.avoids(*worker, alternatives))
        };
        self.free.first()?;
        let mut best = self.keys.heads().find_map(|(urgency, key, failed_at)| {
            let worker = worker_for(failed_at)?;
            Some((urgency, Match::Keyed(key.clone()), worker))
        });
        for &(first, client) in &self.waiting {
            let limit = best.as_ref().map(|(urgency, ..)| *urgency);
            let is_better = |urgency: Urgency| limit.is_none_or(|limit| urgency < limit);
            if !is_better(first) {
                break;
            }
            let heads = self.clients.get(&client)?.heads.iter().enumerate();
            let mut heads = heads.take_while(|(_, (urgency, _))| is_better(*urgency));
            let found = heads.find_map(|(index, (urgency, failed_at))| {
                Some((
                    *urgency,
                    Match::Single { client, index },
                    worker_for(failed_at)?,
                ))
            });
            best = found.or(best);
        }
        best.map(|(_, job, worker)| (job, worker))
    }

    /// Gives free workers to the most urgent jobs.
    fn hand_out(&mut self, now: Time) {
        self.held_until = None;
        if self.free.is_empty() || !self.has_jobs() {
            return;
        }
        let alternatives = self.alternatives(now);
        let mut granted: BTreeMap<NodeId, Vec<NodeId>> = BTreeMap::new();
        while let Some((job, worker)) = self.next_match(&alternatives) {
            self.held_until = Some(self.next_start()).filter(|at| *at > now);
            if self.held_until.is_some() {
                break;
            }
            match job {
                Match::Keyed(key) => self.answers.extend(self.keys.begin(now, key, worker)),
                Match::Single { client, index } => {
                    self.take_head(client, index);
                    granted.entry(client).or_default().push(worker);
                }
            }
            self.turns += 1;
            let turn = self.turns;
            self.change_worker(worker, |worker| {
                if worker.in_flight() == 0 {
                    worker.granted_at = now;
                }
                worker.granted += 1;
                worker.turn = turn;
            });
            self.pace.take(now);
        }
        for (node, workers) in granted {
            self.unlist(node);
            if let Some(client) = self.clients.get_mut(&node)
                && let Some(id) = client.open.take()
            {
                client.number += 1;
                client.unseen.push_back((client.number, workers.len()));
                client.waiting = client.waiting.saturating_sub(workers.len() as u64);
                let number = client.number;
                let grants = Grants {
                    number,
                    workers,
                    reuse_ms: self.reuse_ms(now, node),
                    alternatives: alternatives.clone(),
                };
                self.answers.push_back((id, Answer::Grants(grants)));
            }
        }
    }

    /// How long a client may reuse its workers without asking. Zero unless no other client has jobs, and all jobs may begin at once.
    fn reuse_ms(&self, now: Time, client: NodeId) -> u32 {
        let mut clients = self.clients.iter();
        let others_wait = clients.any(|(node, other)| *node != client && !other.heads.is_empty());
        let is_new = now < self.knows_all_at;
        match is_new || others_wait || self.keys.heads().next().is_some() || self.pace.is_limited()
        {
            true => 0,
            false => REUSE.as_millis() as u32,
        }
    }

    /// A job of a client gets its worker.
    fn take_head(&mut self, client: NodeId, index: usize) {
        self.unlist(client);
        let waits = self.clients.get_mut(&client);
        waits.map(|client| client.heads.remove(index));
        self.list(client);
    }

    /// Answers the queries that have timed out, and forgets silent clients.
    fn give_up(&mut self, now: Time) {
        let late = |client: &Client| client.open.is_some() && now.since(client.asked) >= WAIT_FOR;
        let clients = self.clients.iter().filter(|(_, client)| late(client));
        let clients: Vec<NodeId> = clients.map(|(node, _)| *node).collect();
        for node in clients {
            self.unlist(node);
            if let Some(client) = self.clients.get_mut(&node) {
                let open = client.open.take();
                self.answers
                    .extend(open.map(|id| (id, none(client.number))));
            }
        }
        self.clients
            .retain(|_, client| now.since(client.asked) < SILENCE_MAX);
        self.answers.extend(self.keys.give_up(now));
        let lost =
            |worker: &Worker| worker.in_flight() > 0 && now.since(worker.granted_at) >= GRANT_MAX;
        let workers = self.workers.iter().filter(|(_, worker)| lost(worker));
        let workers: Vec<NodeId> = workers.map(|(node, _)| *node).collect();
        for node in workers {
            self.change_worker(node, Worker::forget_in_flight);
        }
    }

    fn status(&mut self, now: Time) -> Status {
        let waiting = self.clients.values().filter(|client| client.waiting > 0);
        let oldest = waiting.clone().map(|client| client.oldest);
        let oldest = oldest.chain(self.keys.oldest()).min();
        let retrying = self.clients.values().map(|client| client.retrying);
        let tallies = self
            .workers
            .iter()
            .map(|(node, worker)| worker.tally(*node));
        let workers = self.workers.iter().map(|(node, worker)| WorkerStatus {
            node: *node,
            report: worker.report.clone(),
        });
        Status {
            waiting: waiting
                .clone()
                .map(|client| client.waiting)
                .fold(self.keys.waiting(), u64::saturating_add),
            clients: waiting.count() as u64,
            oldest_ms: oldest.map_or(0, |oldest| oldest.age_ms(now)),
            ended_lately: self.ended.lately(now),
            workers: workers.collect(),
            retrying: retrying.fold(0, u64::saturating_add),
            tallies: tallies.chain(self.gone.iter().copied()).collect(),
        }
    }
}

fn urgency(now: Time, Head { priority, age_ms }: Head) -> Urgency {
    (Reverse(priority), Since::of_age(now, age_ms))
}

/// No worker is free.
fn none(number: u64) -> Answer {
    Answer::Grants(Grants {
        number,
        ..Grants::default()
    })
}

#[cfg(test)]
mod tests;
