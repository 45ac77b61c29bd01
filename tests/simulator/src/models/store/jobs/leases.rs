//! The leader's driver, and workers that claim, renew and end their attempts at whichever keeper leads.
//!
//! Some workers fall silent and bring their results late, move to another node, or ignore that they have to stop.

use std::collections::BTreeMap;

use rolecast_kept::simulated::cluster::{CLIENT, Input, consumer};
use rolecast_kept::{
    AttemptEvent, ConsumerId, LeaseTerms, News, Order, Query, Reply, Report, Reports, Verdict,
};
use rolecast_membership::NodeId;
use rolecast_queue::{AttemptId, Outcome};

use super::super::aims::Moment;
use super::super::{Timer, World};
use super::{CONSUMERS, MARGIN_MS, QUEUE};

const WORKER: NodeId = NodeId::from_bytes([20; 32]);
const OTHER_WORKER: NodeId = NodeId::from_bytes([21; 32]);

/// The index of a consumer, and one of its attempts.
pub(in crate::models::store) type RunId = (usize, AttemptId);

#[derive(Default)]
pub(super) struct Workers {
    runs: BTreeMap<RunId, Run>,
    /// The keeper that hands over, and whose driver has stopped.
    stopping: Option<usize>,
}

struct Run {
    terms: LeaseTerms,
    /// The keeper whose driver waits for the reply.
    driver: Option<usize>,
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

impl Workers {
    /// Whether a driver holds an attempt open, whatever its lease.
    pub(super) fn is_followed(&self, id: RunId) -> bool {
        self.runs.get(&id).is_some_and(|run| run.driver.is_some())
    }

    /// Makes a keeper's driver forget some attempts.
    fn detach(&mut self, node: usize, is_meant: &dyn Fn(RunId) -> bool) {
        self.runs.retain(|id, run| {
            let was_followed = run.driver.take_if(|own| *own == node && is_meant(*id));
            was_followed.is_none() || run.stage != Stage::Offered
        });
    }
}

impl World {
    pub(in crate::models::store) fn on_queue_order(
        &mut self,
        node: usize,
        id: &ConsumerId,
        order: Order,
    ) {
        let index = usize::from(id.name == CONSUMERS[1]);
        let workers = &mut self.jobs.workers;
        match order {
            _ if workers.stopping == Some(node) => {}
            Order::Serve(_) => {
                let window = Input::Window(id.clone(), self.jobs.settings.window);
                self.cluster.give(node, window);
            }
            Order::Deliver(all) => {
                for delivery in all {
                    self.offer(node, index, delivery.terms);
                }
            }
            Order::Retract(position) => {
                let mut runs = workers.runs.iter();
                let offered = runs.find(|(id, run)| {
                    (id.0, id.1.position) == (index, position)
                        && run.driver == Some(node)
                        && run.stage == Stage::Offered
                });
                if let Some((&id, _)) = offered {
                    workers.runs.remove(&id);
                    self.tell_driver(Some(node), id, AttemptEvent::Ended(Outcome::Returned));
                }
            }
            Order::Detach(position) => {
                workers.detach(node, &|id| (id.0, id.1.position) == (index, position));
            }
            Order::Retire => workers.detach(node, &|id| id.0 == index),
            // The worker learns of a cancellation from its next verdict.
            Order::Cancel(..) => {}
        }
    }

    pub(in crate::models::store) fn on_driver_stopped(&mut self, node: usize) {
        self.jobs.workers.detach(node, &|_| true);
        self.jobs.workers.stopping.take_if(|own| *own == node);
    }

    /// Stops the leader in good order.
    pub(in crate::models::store) fn hand_over(&mut self) {
        let workers = &mut self.jobs.workers;
        if let Some(node) = self.cluster.leader().filter(|_| workers.stopping.is_none()) {
            for (&id, run) in &workers.runs {
                if run.driver == Some(node) && matches!(run.stage, Stage::Claiming) {
                    self.jobs.entries.on_left_unclaimed(id);
                }
            }
            workers.detach(node, &|_| true);
            workers.stopping = Some(node);
            self.cluster.give(node, Input::HandOver);
            self.after(7, Timer::Stop(node));
            self.count("hand-overs");
            let other = self.below(self.cluster.nodes.len() as u64);
            self.aim_at(Moment::HandOver, other as usize);
        }
    }

    fn offer(&mut self, node: usize, index: usize, terms: LeaseTerms) {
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
            driver: Some(node),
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
                self.tell_driver(run.driver, id, AttemptEvent::Assigned(WORKER.into()));
                self.jobs.entries.on_sent(id, run.terms);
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
                    self.lose_request(id, &mut run);
                }
            }
            Stage::Running if now_ms >= run.ends_ms => {
                let outcome = self.draw_outcome();
                if self.end_run(id, &mut run, outcome) {
                    pause_ms = 0;
                }
            }
            Stage::Running if now_ms >= run.silent_ms => self.lose_request(id, &mut run),
            Stage::Running => {
                if run.margin_ms.is_some() && run.node == WORKER && self.below(6) == 0 {
                    self.lose_request(id, &mut run);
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

    /// Returns whether only a report can bring the outcome to the leader.
    fn end_run(&mut self, id: RunId, run: &mut Run, outcome: Outcome) -> bool {
        self.jobs.entries.on_ended(id, &outcome);
        run.stage = Stage::Ended(outcome.clone());
        self.tell_driver(run.driver, id, AttemptEvent::Ended(outcome));
        run.driver.take().is_none()
    }

    /// The driver takes the worker's node for gone.
    fn lose_request(&mut self, id: RunId, run: &mut Run) {
        if run.driver.is_some() {
            self.jobs.entries.on_node_lost(id);
            self.tell_driver(run.driver.take(), id, AttemptEvent::Ended(Outcome::Lost));
        }
    }

    fn tell_driver(&mut self, driver: Option<usize>, (index, attempt): RunId, event: AttemptEvent) {
        if let Some(node) = driver {
            let id = consumer(QUEUE, CONSUMERS[index]);
            self.cluster.give(node, Input::Attempt(id, attempt, event));
        }
    }

    fn report(&mut self, id: RunId, run: &Run, news: News) {
        let report = Report {
            attempt: id.1,
            secret: run.terms.secret,
            news: news.clone(),
        };
        self.cluster.client = run.node;
        let query = self.transmit(Query::Report(Reports {
            store: run.terms.store,
            consumer: consumer(QUEUE, CONSUMERS[id.0]),
            takes_over: run.takes_over,
            reports: vec![report],
        }));
        self.cluster.client = CLIENT;
        let sent_ms = self.cluster.now_ms;
        self.jobs.entries.attempt_mut(id).reported_ms = sent_ms;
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
        let Some(Reply::Verdicts(verdicts)) = reply.filter(|_| is_current) else {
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
                if let Some(node) = run.driver {
                    self.aim_at(Moment::LeaseGranted, node);
                }
            }
            (Stage::Claiming, _) => drop(self.end_run(id, &mut run, Outcome::Returned)),
            // The program ignores that it has to stop, so its node gives it up.
            (Stage::Running, Verdict::Cancelled) => self.lose_request(id, &mut run),
            (Stage::Running, Verdict::Over) => run.ends_ms = now_ms,
            _ => {}
        }
        self.wake_run(id, run, wake_ms - now_ms);
    }
}
