//! Matches waiting jobs with free workers.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use rolecast_membership::{NodeId, Time};

use crate::keys::Keys;
use crate::messages::{
    Answer, Demand, Grants, HEADS_MAX, Head, Query, Report, Status, WAIT_FOR, WorkerStatus,
};
use crate::pace::{Ended, Pace};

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

/// The driver's id for a pending query.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct QueryId(pub u64);

/// How urgent a job is: its priority, and since when it waits.
pub(crate) type Urgency = (Reverse<u8>, Time);

#[derive(Debug, Default)]
struct Client {
    /// Its next jobs.
    heads: VecDeque<Urgency>,
    /// The query that waits for a free worker.
    open: Option<QueryId>,
    asked: Time,
    /// The number of its last answer.
    number: u64,
    /// Answers that the client may not have received yet, with how many workers each granted.
    unseen: VecDeque<(u64, usize)>,
    waiting: u64,
    oldest: Time,
}

#[derive(Debug, Default)]
struct Worker {
    report: Report,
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

    /// These workers were there before, and may have keyed jobs that a former dispatcher has placed.
    pub fn expect(&mut self, now: Time, workers: impl IntoIterator<Item = NodeId>) {
        self.knows_all_at = now + HEARD_WITHIN;
        self.keys.expect(now, workers);
    }

    /// Handles a node's query. Every query gets one answer.
    pub fn handle_query(&mut self, now: Time, id: QueryId, from: NodeId, query: Query) {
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
            Query::Report(mut report) => {
                let keys = report.keys.take();
                self.on_report(now, from, report);
                let (lost, answers) = keys.map_or_else(Default::default, |keys| {
                    self.keys.on_report(now, from, keys)
                });
                self.answers.extend(answers);
                self.hand_out(now);
                let is_wanted = !self.waiting.is_empty() || self.keys.first().is_some();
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
        let has_jobs = !self.waiting.is_empty() || self.keys.first().is_some();
        match !has_jobs || self.free.is_empty() {
            true => self.next_beat,
            // Only the rate holds jobs back.
            false => self.next_beat.min(self.pace.next()),
        }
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
        }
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
        let heads = demand.heads.into_iter().take(HEADS_MAX).skip(granted);
        client.heads = heads.map(|head| urgency(now, head)).collect();
        client.asked = now;
        client.waiting = demand.waiting;
        client.oldest = before(now, demand.oldest_ms);
        self.list(from);
    }

    fn on_report(&mut self, now: Time, from: NodeId, report: Report) {
        let mut report = report;
        if report.last_failure.len() > FAILURE_BYTES_MAX {
            "a long text".clone_into(&mut report.last_failure);
        }
        let known = self.workers.contains_key(&from);
        let arrived = report.arrived;
        let ended = report.done.saturating_add(report.failed);
        let rate = report.rate;
        let mut before = ended;
        self.workers.entry(from).or_default();
        self.change_worker(from, |worker| {
            if !known || arrived < worker.report.arrived {
                (worker.granted, worker.arrived_before) = (0, arrived);
            } else {
                before = worker.report.done.saturating_add(worker.report.failed);
            }
            worker.report = report;
            // A revoked grant has led to a job after all.
            let arrived = arrived.saturating_sub(worker.arrived_before);
            worker.granted = worker.granted.max(arrived);
        });
        self.ended.add(now, ended.saturating_sub(before));
        self.pace.set(rate);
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
        self.waiting.extend(head.map(|head| (*head, node)));
    }

    fn unlist(&mut self, node: NodeId) {
        let client = self.clients.get(&node);
        if let Some(head) = client.and_then(|client| client.heads.front()) {
            self.waiting.remove(&(*head, node));
        }
    }

    /// Gives free workers to the most urgent jobs.
    fn hand_out(&mut self, now: Time) {
        let mut granted: BTreeMap<NodeId, Vec<NodeId>> = BTreeMap::new();
        while self.pace.next() <= now
            && let Some((.., worker)) = self.free.first().copied()
        {
            let job = self.waiting.first().copied();
            let keyed = self.keys.first();
            let keyed = keyed.filter(|keyed| job.is_none_or(|(urgency, _)| *keyed < urgency));
            match (keyed, job) {
                (Some(_), _) => self.answers.extend(self.keys.place_first(now, worker)),
                (None, Some((_, client))) => {
                    self.take_head(client);
                    granted.entry(client).or_default().push(worker);
                }
                (None, None) => break,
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
        match is_new || others_wait || self.keys.first().is_some() || self.pace.is_limited() {
            true => 0,
            false => REUSE.as_millis() as u32,
        }
    }

    /// The first job of a client gets its worker.
    fn take_head(&mut self, client: NodeId) {
        self.unlist(client);
        let waits = self.clients.get_mut(&client);
        waits.map(|client| client.heads.pop_front());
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
        let oldest = waiting.clone().map(|client| client.oldest).min();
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
            oldest_ms: oldest.map_or(0, |oldest| now.since(oldest).as_millis() as u64),
            ended_lately: self.ended.lately(now),
            workers: workers.collect(),
        }
    }
}

fn urgency(now: Time, Head { priority, age_ms }: Head) -> Urgency {
    (Reverse(priority), before(now, age_ms))
}

/// So many milliseconds before now.
fn before(now: Time, age_ms: u64) -> Time {
    Time::from_micros(now.as_micros().saturating_sub(age_ms.saturating_mul(1_000)))
}

/// No worker is free.
fn none(number: u64) -> Answer {
    Answer::Grants(Grants {
        number,
        workers: Vec::new(),
        reuse_ms: 0,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::messages::{JobKey, Place, Placed, Released, RunId};

    const NOW: Time = Time::from_millis(100_000);

    fn node(number: u8) -> NodeId {
        NodeId::from_bytes([number; 32])
    }

    fn demand(heads: &[(u8, u64)]) -> Query {
        let heads = heads.iter();
        Query::Demand(Demand {
            heads: heads
                .map(|&(priority, age_ms)| Head { priority, age_ms })
                .collect(),
            waiting: 7,
            ..Demand::default()
        })
    }

    fn report(free: u32, arrived: u64) -> Query {
        Query::Report(Report {
            free,
            arrived,
            ..Report::default()
        })
    }

    /// Asks something as a node; returns all answers that follow, with the numbers of the nodes that asked.
    fn ask(dispatcher: &mut Dispatcher, from: u8, query: Query) -> Vec<(u64, Vec<NodeId>)> {
        dispatcher.handle_query(NOW, QueryId(from.into()), node(from), query);
        grants(dispatcher)
    }

    fn grants(dispatcher: &mut Dispatcher) -> Vec<(u64, Vec<NodeId>)> {
        let answers = std::iter::from_fn(|| dispatcher.poll_answer());
        let granted = answers.filter_map(|(id, answer)| match answer {
            Answer::Grants(grants) => Some((id.0, grants.workers)),
            _ => None,
        });
        granted.collect()
    }

    #[test]
    fn the_most_urgent_job_is_next_and_then_the_oldest() {
        let mut dispatcher = Dispatcher::new();
        assert_eq!(ask(&mut dispatcher, 1, demand(&[(0, 50)])), []);
        assert_eq!(ask(&mut dispatcher, 2, demand(&[(0, 900), (0, 10)])), []);
        assert_eq!(ask(&mut dispatcher, 3, demand(&[(9, 1)])), []);
        let worker = node(100);
        for (arrived, client) in [(0, 3), (1, 2), (2, 1)] {
            let granted = ask(&mut dispatcher, 100, report(1, arrived));
            assert_eq!(granted, [(client, vec![worker])], "after {arrived}");
        }
    }

    #[test]
    fn a_worker_gets_no_more_than_it_takes() {
        let mut dispatcher = Dispatcher::new();
        ask(&mut dispatcher, 100, report(2, 10));
        ask(&mut dispatcher, 101, report(1, 0));
        let granted = ask(&mut dispatcher, 1, demand(&[(0, 0); 5]));
        assert_eq!(granted, [(1, vec![node(100), node(101), node(100)])]);
        // It says so before the second job has come.
        assert_eq!(ask(&mut dispatcher, 2, demand(&[(0, 0)])), []);
        assert_eq!(ask(&mut dispatcher, 100, report(1, 11)), []);
        assert_eq!(
            ask(&mut dispatcher, 100, report(1, 12)),
            [(2, vec![node(100)])]
        );
    }

    #[test]
    fn grants_that_lead_to_nothing_are_taken_back() {
        let mut dispatcher = Dispatcher::new();
        ask(&mut dispatcher, 100, report(1, 0));
        assert_eq!(ask(&mut dispatcher, 1, demand(&[(0, 0)])).len(), 1);
        assert_eq!(ask(&mut dispatcher, 2, demand(&[(0, 0)])), []);
        dispatcher.handle_timeout(NOW + GRANT_MAX);
        dispatcher.handle_timeout(NOW + GRANT_MAX + BEAT);
        let late = grants(&mut dispatcher);
        assert_eq!(late, [(2, vec![])], "it has waited for a second");
        ask(&mut dispatcher, 2, demand(&[(0, 0)]));
        assert_eq!(dispatcher.workers[&node(100)].in_flight(), 1);

        let returned = Query::Demand(Demand {
            returned: vec![node(100)],
            seen: 1,
            ..Demand::default()
        });
        ask(&mut dispatcher, 2, returned);
        assert_eq!(dispatcher.workers[&node(100)].in_flight(), 0);
    }

    #[test]
    fn a_job_is_granted_once_though_the_answer_is_late() {
        let mut dispatcher = Dispatcher::new();
        ask(&mut dispatcher, 100, report(3, 0));
        assert_eq!(ask(&mut dispatcher, 1, demand(&[(0, 0)]))[0].1.len(), 1);
        // It asks again before it has that answer: one of its two jobs has a worker already.
        let granted = ask(&mut dispatcher, 1, demand(&[(0, 0), (0, 0)]));
        assert_eq!(granted, [(1, vec![node(100)])]);
    }

    #[test]
    fn who_has_gone_is_forgotten() {
        let mut dispatcher = Dispatcher::new();
        ask(&mut dispatcher, 100, report(1, 0));
        dispatcher.remove(node(100));
        assert_eq!(ask(&mut dispatcher, 1, demand(&[(0, 0)])), []);
        dispatcher.remove(node(1));
        assert_eq!(grants(&mut dispatcher), [(1, vec![])], "it may ask again");
        assert_eq!(ask(&mut dispatcher, 101, report(1, 0)), []);
        assert_eq!(dispatcher.waiting.len(), 0);
        let status = dispatcher.status(NOW);
        assert_eq!((status.waiting, status.workers.len()), (0, 1));
    }

    /// Asks something as a node; returns what is said about keyed jobs.
    fn keyed(dispatcher: &mut Dispatcher, from: u8, query: Query) -> Vec<(u64, Answer)> {
        dispatcher.handle_query(NOW, QueryId(from.into()), node(from), query);
        let answers = std::iter::from_fn(|| dispatcher.poll_answer());
        answers.map(|(id, answer)| (id.0, answer)).collect()
    }

    fn key(text: &str) -> JobKey {
        JobKey::try_from(text.to_owned()).unwrap()
    }

    fn place(text: &str, without: Option<RunId>) -> Query {
        Query::Place(Place {
            key: key(text),
            head: Some(Head {
                priority: 0,
                age_ms: 0,
            }),
            without,
            asks_for_end: true,
        })
    }

    /// The runs of a new dispatcher, in their order.
    fn run(number: u64) -> RunId {
        RunId(NOW.as_micros() + number)
    }

    fn has(keys: &[(&str, RunId)]) -> Query {
        let keys = keys.iter().map(|(text, run)| (key(text), *run));
        Query::Report(Report {
            free: 9,
            keys: Some(keys.collect()),
            ..Report::default()
        })
    }

    fn release(text: &str, run: RunId) -> Query {
        Query::Release {
            key: key(text),
            run,
            has_ended: true,
        }
    }

    fn at(worker: u8, run: RunId) -> Answer {
        let worker = node(worker);
        Answer::Placed(Placed::At { worker, run })
    }

    fn noted(lost: &[(&str, RunId)]) -> Answer {
        let lost = lost.iter().map(|(text, run)| (key(text), *run));
        Answer::Noted {
            lost: lost.collect(),
            is_wanted: false,
        }
    }

    const YES: Answer = Answer::Released(Released::Yes);
    const NO: Answer = Answer::Released(Released::No);

    #[test]
    fn all_clients_of_a_key_are_sent_to_one_worker() {
        let mut dispatcher = Dispatcher::new();
        let d = &mut dispatcher;
        assert_eq!(keyed(d, 1, place("monday", None)), []);
        assert_eq!(keyed(d, 2, place("monday", None)), []);
        let placed = at(100, run(0));
        let answers = [(1, placed.clone()), (2, placed.clone()), (100, noted(&[]))];
        assert_eq!(keyed(d, 100, has(&[])), answers);
        keyed(d, 101, has(&[]));
        assert_eq!(keyed(d, 3, place("monday", None)), [(3, placed)]);
        let other = keyed(d, 3, place("tuesday", None));
        assert_eq!(other, [(3, at(101, run(1)))]);
        // Only its worker may end it, and may ask again; then the key is free.
        assert_eq!(keyed(d, 101, release("monday", run(0))), [(101, NO)]);
        for _ in 0..2 {
            assert_eq!(keyed(d, 100, release("monday", run(0))), [(100, YES)]);
        }
        // A client that lost its worker before it got the result hears that there was one.
        let ended = Answer::Placed(Placed::Ended);
        assert_eq!(keyed(d, 1, place("monday", Some(run(0)))), [(1, ended)]);
        let next = keyed(d, 1, place("monday", None));
        assert!(
            matches!(next[..], [(1, Answer::Placed(Placed::At { run: next, .. }))] if next == run(2))
        );
    }

    #[test]
    fn a_new_dispatcher_asks_what_there_is_before_it_places_anything() {
        let mut dispatcher = Dispatcher::new();
        let d = &mut dispatcher;
        d.expect(NOW, [node(100), node(101)]);
        let earlier = RunId(7);
        let not_yet = Answer::Released(Released::NotYet);
        assert_eq!(keyed(d, 100, release("monday", earlier)), [(100, not_yet)]);
        assert_eq!(keyed(d, 1, place("monday", None)), []);
        assert_eq!(keyed(d, 2, place("tuesday", None)), []);
        assert_eq!(keyed(d, 101, has(&[])), [(101, noted(&[]))]);
        let answers = keyed(d, 100, has(&[("monday", earlier)]));
        assert_eq!(answers[0], (1, at(100, earlier)));
        assert!(matches!(
            answers[1..],
            [(2, Answer::Placed(Placed::At { .. })), (100, _)]
        ));
        // A job that this dispatcher has not placed at the worker is lost.
        let others = [("friday", earlier), ("monday", RunId(8))];
        assert_eq!(keyed(d, 102, has(&others)), [(102, noted(&others))]);
    }

    #[test]
    fn the_jobs_of_a_worker_that_has_gone_begin_anew() {
        let mut dispatcher = Dispatcher::new();
        let d = &mut dispatcher;
        keyed(d, 100, has(&[]));
        assert_eq!(keyed(d, 1, place("monday", None)), [(1, at(100, run(0)))]);
        d.remove(node(100));
        assert_eq!(keyed(d, 2, place("monday", None)), []);
        assert_eq!(keyed(d, 1, place("monday", Some(run(0)))), []);
        // It is back, and is the next one too: that is another run.
        let before = [("monday", run(0))];
        let answers = keyed(d, 100, has(&before));
        let placed = [2, 1].map(|client| (client, at(100, run(1))));
        assert_eq!(answers[..2], placed);
        assert_eq!(answers[2..], [(100, noted(&before))]);
        assert_eq!(keyed(d, 100, release("monday", run(0))), [(100, NO)]);
        // A client that was cut off from it cannot go on either.
        let again = keyed(d, 1, place("monday", Some(run(1))));
        assert_eq!(again, [(1, at(100, run(2)))]);
        assert_eq!(keyed(d, 100, release("monday", run(1))), [(100, NO)]);
        assert_eq!(keyed(d, 100, release("monday", run(2))), [(100, YES)]);
    }

    #[test]
    fn workers_are_reused_while_no_other_client_waits() {
        let mut dispatcher = Dispatcher::new();
        let d = &mut dispatcher;
        let reuse = |answers: Vec<(u64, Answer)>| match &answers[..] {
            [(_, Answer::Grants(grants)), ..] => grants.reuse_ms > 0,
            other => panic!("{other:?}"),
        };
        keyed(d, 100, report(2, 0));
        assert!(reuse(keyed(d, 1, demand(&[(0, 0)]))));
        assert_eq!(keyed(d, 2, demand(&[(0, 0), (0, 0)])).len(), 1);
        assert_eq!(keyed(d, 3, demand(&[(0, 0)])), []);
        assert!(!reuse(keyed(d, 100, report(1, 2))), "the other job waits");
    }
}
