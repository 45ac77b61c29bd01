//! Workers that pull, claim, renew and end their attempts at whichever keeper leads.
//!
//! Some workers fall silent and bring their results late, move to another node, or ignore that they have to stop.

use std::collections::BTreeMap;

use rolecast_kept::simulated::cluster::{CLIENT, Input, consumer};
use rolecast_kept::{
    ConsumerId, Delivery, LeaseTerms, News, Order, Pull, Query, QueryId, Reply, Report, Reports,
    Verdict,
};
use rolecast_membership::NodeId;
use rolecast_queue::{AttemptId, Outcome};

use super::super::aims::Moment;
use super::super::{Timer, World};
use super::entries::all_work;
use super::{CONSUMERS, MARGIN_MS, QUEUE};

const WORKER: NodeId = NodeId::from_bytes([20; 32]);
/// How often a worker looks whether it has more free slots than it has told.
const PULL_MS: u64 = 100;
const OTHER_WORKER: NodeId = NodeId::from_bytes([21; 32]);

/// The index of a consumer, and one of its attempts.
pub(in crate::models::store) type RunId = (usize, AttemptId);

#[derive(Default)]
pub(super) struct Workers {
    runs: BTreeMap<RunId, Run>,
    /// The keeper that hands over, and whose driver has stopped.
    stopping: Option<usize>,
    pullers: [Puller; 2],
    pulls: BTreeMap<QueryId, SentPull>,
    pull_count: u64,
}

/// The worker of one consumer.
#[derive(Default)]
struct Puller {
    /// The id of the store whose leader has invited it, while that serves the consumer.
    store: Option<u64>,
    has_timer: bool,
    /// The number of its latest pull, and the slots in that, until it is answered.
    open: Option<(u64, u32)>,
    lost: Vec<u64>,
    /// How often the leader has taken its node for gone.
    departures: u64,
}

struct SentPull {
    index: usize,
    number: u64,
    lost: Vec<u64>,
    departures: u64,
}

struct Run {
    terms: LeaseTerms,
    /// Whether the leader has taken its node for gone.
    has_departed: bool,
    stage: Stage,
    node: NodeId,
    takes_over: bool,
    /// Set for a program that outlives its node.
    margin_ms: Option<u64>,
    /// When the program ends, and from when on its node is silent until then.
    ends_ms: u64,
    silent_ms: u64,
    /// Only the timer for this time counts.
    wake_ms: u64,
}

#[derive(Clone, PartialEq)]
enum Stage {
    Offered,
    Claiming,
    Running,
    Ended(Outcome),
}

/// A report that awaits its verdict.
#[derive(Debug)]
pub(in crate::models::store) struct SentReport {
    pub(super) id: RunId,
    pub(super) news: News,
    pub(super) sent_ms: u64,
    node: NodeId,
}

impl World {
    pub(in crate::models::store) fn on_queue_order(
        &mut self,
        node: usize,
        id: &ConsumerId,
        order: Order,
    ) {
        let index = usize::from(id.name == CONSUMERS[1]);
        match order {
            _ if self.jobs.workers.stopping == Some(node) => {}
            Order::Serve => self.show_workers(node, index, true),
            Order::Invite { store, .. } => {
                let puller = &mut self.jobs.workers.pullers[index];
                puller.store = Some(store);
                puller.open = None;
                if !std::mem::replace(&mut puller.has_timer, true) {
                    self.after(PULL_MS, Timer::Pull(index));
                }
                self.pull_if_due(index);
            }
            // The worker learns of a cancellation from its next verdict.
            Order::Cancel(..) | Order::Retire => {}
        }
    }

    pub(in crate::models::store) fn on_driver_stopped(&mut self, node: usize) {
        self.jobs.workers.stopping.take_if(|own| *own == node);
    }

    fn show_workers(&mut self, node: usize, index: usize, has_worker: bool) {
        let nodes = has_worker.then_some(WORKER).into_iter().collect();
        let id = consumer(QUEUE, CONSUMERS[index]);
        self.cluster.give(node, Input::Workers(id, nodes));
    }

    pub(in crate::models::store) fn review_pull(&mut self, index: usize) {
        self.pull_if_due(index);
        self.after(PULL_MS, Timer::Pull(index));
    }

    fn pull_if_due(&mut self, index: usize) {
        let puller = &self.jobs.workers.pullers[index];
        let is_due = (puller.open).is_none_or(|(_, free)| free < self.free_slots(index));
        if let Some(store) = puller.store.filter(|_| is_due) {
            self.send_reports(index, store, false, Vec::new(), true);
        }
    }

    fn free_slots(&self, index: usize) -> u32 {
        let all = all_work(&self.jobs.entries.view, index);
        let open = all.filter(|(_, state)| state.open.is_some()).count();
        self.jobs.settings.window.saturating_sub(open) as u32
    }

    fn send_reports(
        &mut self,
        index: usize,
        store: u64,
        takes_over: bool,
        reports: Vec<Report>,
        pulls: bool,
    ) -> QueryId {
        let free = self.free_slots(index);
        let ahead = if free > 0 { self.below(4) as u32 } else { 0 };
        let workers = &mut self.jobs.workers;
        workers.pull_count += 1;
        let number = workers.pull_count;
        let puller = &mut workers.pullers[index];
        let pull = pulls.then(|| Pull {
            worker: 1,
            number,
            follows: puller
                .open
                .replace((number, free))
                .map(|(earlier, _)| earlier),
            lost: puller.lost.clone(),
            free,
            ahead,
            ..Pull::default()
        });
        let sent = pulls.then(|| SentPull {
            index,
            number,
            lost: puller.lost.clone(),
            departures: puller.departures,
        });
        if pulls {
            self.cluster.client = WORKER;
        }
        let query = self.transmit(Query::Report(Reports {
            store,
            consumer: consumer(QUEUE, CONSUMERS[index]),
            takes_over,
            reports,
            pull,
        }));
        self.cluster.client = CLIENT;
        self.jobs
            .workers
            .pulls
            .extend(sent.map(|sent| (query, sent)));
        query
    }

    /// Handles the answer to a query, if that had a pull.
    pub(in crate::models::store) fn on_pulled(
        &mut self,
        query: QueryId,
        reply: Option<&Reply>,
        is_lost: bool,
    ) {
        let Some(sent) = self.jobs.workers.pulls.remove(&query) else {
            return;
        };
        let puller = &mut self.jobs.workers.pullers[sent.index];
        let was_latest = (puller.open)
            .take_if(|(number, _)| *number == sent.number)
            .is_some();
        let has_departed = puller.departures > sent.departures;
        let Some(Reply::Verdicts(_, handout)) = reply else {
            return;
        };
        if is_lost {
            puller.lost.push(sent.number);
        } else {
            puller.lost.retain(|number| !sent.lost.contains(number));
            puller.store.take_if(|_| was_latest && !handout.is_served);
        }
        for delivery in &handout.deliveries {
            let id = (sent.index, delivery.attempt);
            (self.jobs.entries).on_sent(id, delivery.terms, delivery.is_ahead);
            if has_departed {
                self.jobs.entries.on_node_lost(id);
            }
            if is_lost {
                self.jobs.entries.on_answer_lost(id);
            } else {
                self.offer(sent.index, delivery);
            }
        }
        self.pull_if_due(sent.index);
    }

    /// Stops the leader in good order.
    pub(in crate::models::store) fn hand_over(&mut self) {
        let workers = &mut self.jobs.workers;
        if let Some(node) = self.cluster.leader().filter(|_| workers.stopping.is_none()) {
            workers.stopping = Some(node);
            self.cluster.give(node, Input::HandOver);
            self.after(7, Timer::Stop(node));
            self.count("hand-overs");
            let other = self.below(self.cluster.nodes.len() as u64);
            self.aim_at(Moment::HandOver, other as usize);
        }
    }

    fn offer(&mut self, index: usize, delivery: &Delivery) {
        let terms = delivery.terms;
        let id = (index, terms.attempt);
        let is_slow = !self.is_draining && self.below(8) == 0;
        let wait_ms = self.below(if is_slow { 1_000 } else { 10 });
        let begins_ms = self.cluster.now_ms + wait_ms;
        let lease_ms = terms.lease_ms;
        let (length_ms, silent_ms) = match self.below(40) {
            _ if self.is_draining => (0, u64::MAX),
            0..3 => (lease_ms + self.below(4_000), begins_ms + self.below(1_500)),
            3 => (self.below(20_000), u64::MAX),
            4..12 => (self.below(2_000), u64::MAX),
            _ => (self.below(40), u64::MAX),
        };
        let run = Run {
            terms,
            has_departed: false,
            stage: Stage::Offered,
            node: WORKER,
            takes_over: false,
            // A last lease has no margin, and has to outlast the lease before it.
            margin_ms: (self.below(3) == 0).then_some(if lease_ms < 8_000 { MARGIN_MS } else { 0 }),
            ends_ms: begins_ms + length_ms,
            silent_ms,
            wake_ms: 0,
        };
        assert!(
            !self.jobs.workers.runs.contains_key(&id),
            "{id:?} is delivered twice"
        );
        self.wake_run(id, run, wait_ms);
    }

    fn wake_run(&mut self, id: RunId, mut run: Run, after_ms: u64) {
        run.wake_ms = self.cluster.now_ms + after_ms;
        self.jobs.workers.runs.insert(id, run);
        self.after(after_ms, Timer::Run(id));
    }

    /// Takes the next step of an attempt.
    pub(in crate::models::store) fn advance_run(&mut self, id: RunId) {
        let now_ms = self.cluster.now_ms;
        let runs = &mut self.jobs.workers.runs;
        if runs.get(&id).is_none_or(|run| run.wake_ms != now_ms) {
            return;
        }
        let mut run = runs.remove(&id).expect("it was just found");
        let mut pause_ms = 300 + self.below(600);
        match run.stage.clone() {
            Stage::Offered => {
                if run.terms.needs_claim() {
                    run.stage = Stage::Claiming;
                    pause_ms = 0;
                } else {
                    run.stage = Stage::Running;
                    self.jobs.entries.on_begun(id);
                }
            }
            Stage::Claiming => {
                let margin_ms = run.margin_ms.unwrap_or(0);
                let is_recorded = run.terms.is_recorded || margin_ms > 0;
                self.report(
                    id,
                    &run,
                    News::Claim {
                        margin_ms,
                        is_recorded,
                    },
                );
                if self.below(30) == 0 {
                    self.lose_node(id, &mut run);
                }
            }
            Stage::Running if now_ms >= run.ends_ms => {
                let outcome = self.draw_outcome();
                self.end_run(id, &mut run, outcome);
                pause_ms = 0;
            }
            Stage::Running if now_ms >= run.silent_ms => self.lose_node(id, &mut run),
            Stage::Running => {
                if run.margin_ms.is_some() && run.node == WORKER && self.below(6) == 0 {
                    self.lose_node(id, &mut run);
                    run.node = OTHER_WORKER;
                    run.takes_over = true;
                }
                self.report(
                    id,
                    &run,
                    News::Renew {
                        outlives_node: run.margin_ms.is_some(),
                        time_left_ms: None,
                    },
                );
            }
            Stage::Ended(outcome) => self.report(id, &run, News::End(outcome)),
        }
        if run.stage == Stage::Running {
            pause_ms = pause_ms.min(run.ends_ms.saturating_sub(now_ms));
        }
        self.wake_run(id, run, pause_ms);
    }

    fn draw_outcome(&mut self) -> Outcome {
        match self.below(20) {
            0..4 => Outcome::Failed("no".into()),
            4 => Outcome::Crashed("killed".into()),
            5 => Outcome::Rejected("never".into()),
            6 => Outcome::Interrupted { is_counted: false },
            _ => Outcome::Done("yes".into()),
        }
    }

    fn end_run(&mut self, id: RunId, run: &mut Run, outcome: Outcome) {
        self.jobs.entries.on_ended(id, &outcome);
        run.stage = Stage::Ended(outcome);
    }

    /// The leader takes the worker's node for gone, with all its attempts of this consumer, and then sees it return.
    fn lose_node(&mut self, id: RunId, run: &mut Run) {
        let leader = self.cluster.leader();
        let Some(leader) = leader.filter(|_| !std::mem::replace(&mut run.has_departed, true))
        else {
            return;
        };
        let workers = &mut self.jobs.workers;
        workers.pullers[id.0].departures += 1;
        let others = workers.runs.keys().filter(|other| other.0 == id.0);
        for each in others.copied().chain([id]) {
            self.jobs.entries.on_node_lost(each);
        }
        self.show_workers(leader, id.0, false);
        self.show_workers(leader, id.0, true);
    }

    fn report(&mut self, id: RunId, run: &Run, news: News) {
        let report = Report {
            attempt: id.1,
            secret: run.terms.secret,
            news: news.clone(),
        };
        self.cluster.client = run.node;
        let pulls = matches!(news, News::End(_))
            && run.node == WORKER
            && self.jobs.workers.pullers[id.0].store == Some(run.terms.store);
        let query = self.send_reports(id.0, run.terms.store, run.takes_over, vec![report], pulls);
        let sent_ms = self.cluster.now_ms;
        self.jobs.entries.on_reported(id, sent_ms);
        self.reports.insert(
            query,
            SentReport {
                id,
                news,
                sent_ms,
                node: run.node,
            },
        );
    }

    pub(in crate::models::store) fn on_verdict(
        &mut self,
        report: &SentReport,
        reply: Option<Reply>,
    ) {
        let id = report.id;
        let runs = &mut self.jobs.workers.runs;
        let is_current = runs.get(&id).is_some_and(|run| run.node == report.node);
        let Some(Reply::Verdicts(verdicts, _)) = reply.filter(|_| is_current) else {
            return;
        };
        let mut run = runs.remove(&id).expect("it was just found");
        let verdict = verdicts[0];
        let now_ms = self.cluster.now_ms;
        self.jobs.entries.on_verdict(report, verdict, now_ms);
        if verdict == Verdict::Accepted && !matches!(report.news, News::End(_)) {
            self.replicas.check_confirmed(report.sent_ms);
        }
        run.takes_over &= verdict != Verdict::Accepted;
        let mut wake_ms = run.wake_ms;
        match (&run.stage, verdict) {
            (_, Verdict::Missing) => {}
            (Stage::Ended(_), _) if matches!(report.news, News::End(_)) => return,
            (Stage::Claiming, Verdict::Accepted) => {
                self.count("granted leases");
                self.jobs.entries.on_begun(id);
                run.stage = Stage::Running;
                wake_ms = wake_ms.min(run.ends_ms.max(now_ms));
                if let Some(node) = self.cluster.leader() {
                    self.aim_at(Moment::LeaseGranted, node);
                }
            }
            (Stage::Claiming, _) => self.end_run(id, &mut run, Outcome::Returned),
            // The program ignores that it has to stop, so its node gives it up.
            (Stage::Running, Verdict::Cancelled) => self.lose_node(id, &mut run),
            (Stage::Running, Verdict::Over) => run.ends_ms = now_ms,
            _ => {}
        }
        self.wake_run(id, run, wake_ms - now_ms);
    }
}
