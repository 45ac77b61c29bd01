//! Bursts of jobs in memory with all their options, and workers that end them in every way.
//!
//! The programs run on a [`Lan`], and record a [`History`] that `model.rs` checks.

mod keyed;
mod model;

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use futures_util::future::join_all;
use rolecast::{JobError, JobResult};
use rolecast_sim::{Sim, millis, secs};
use tokio::time::{sleep, timeout};

use super::aim::Moment;
use super::lan::{Lan, NEVER, VICTIM, number_in};

const QUEUE: &str = "jobs";
const TIME_LIMIT: Duration = millis(400);
const FIRST_PAUSE: Duration = millis(150);

struct World {
    lan: Lan,
    /// The least time between the starts of two jobs; zero without a rate limit.
    interval: Duration,
    history: Mutex<History>,
}

#[derive(Default)]
struct History {
    workers: Vec<Worker>,
    jobs: Vec<Job>,
}

#[derive(Debug)]
struct Worker {
    place: usize,
    at_once: usize,
    /// Whether the worker lasts as long as its node.
    is_permanent: bool,
    since: Duration,
    until: Duration,
}

#[derive(Clone, Copy, Debug)]
struct Options {
    priority: u8,
    attempts: u32,
    longest_pause: Duration,
    limit: Limit,
    /// Whether it succeeds within a few milliseconds.
    is_quick: bool,
}

/// What ends a job early, and how long after its submission.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Limit {
    None,
    Deadline(Duration),
    Timeout(Duration),
    Cancel(Duration),
}

#[derive(Debug)]
struct Job {
    client: usize,
    options: Options,
    submitted_at: Duration,
    runs: Vec<Run>,
    result: Option<Result<JobResult, JobError>>,
    answered_at: Duration,
}

#[derive(Clone, Copy, Debug)]
struct Run {
    worker: usize,
    attempt: u32,
    began_at: Duration,
    ended_at: Duration,
    /// Later than `ended_at` if the program has ignored its time limit.
    freed_at: Duration,
    end: End,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum End {
    Unfinished,
    Done,
    Failed,
    Rejected,
    GivenBack,
    Overdue,
    Cancelled,
}

pub(super) async fn run(sim: Sim) {
    let world = Arc::new(World {
        lan: Lan::start(sim.clone(), sim.one_in(2)).await,
        interval: millis(sim.choose(&[0, 0, 0, 60])),
        history: Mutex::default(),
    });
    let lan = &world.lan;
    for place in [1, VICTIM] {
        sim.spawn(place, Arc::clone(&world).work(place, true));
        if sim.one_in(2) {
            sim.spawn(place, Arc::clone(&world).work(place, false));
        }
        sim.spawn(place, keyed::merge(Arc::clone(&world), place));
    }
    lan.warm_up().await;
    tokio::join!(
        join_all((0..10).map(|burst| world.submit_burst(burst % 2))),
        world.submit_backlog(),
        keyed::submit(lan),
        lan.inject_fault(&[Moment::JobTaken, Moment::JobReturned]),
    );
    sleep(millis(100)).await;
    model::check(&world);
}

impl World {
    async fn submit_burst(&self, client: usize) {
        sleep(self.lan.time_up_to(secs(4))).await;
        let count = self.lan.sim.choose(&[1, 3, 12]);
        let has_limits = self.lan.sim.one_in(2);
        let submit = async |number| {
            // Jobs that are submitted at one virtual instant have the same age, and so no order.
            if self.lan.sim.seed().is_multiple_of(3) {
                sleep(millis(number)).await;
            }
            self.submit(client, self.draw_options(has_limits)).await;
        };
        join_all((0..count).map(submit)).await;
    }

    /// In some runs, one client has so many quick jobs that it reuses its slots without asking, and the other one has an urgent job.
    async fn submit_backlog(&self) {
        let sim = &self.lan.sim;
        if !self.interval.is_zero() || !sim.one_in(3) {
            return;
        }
        // The other jobs have ended by then, unless a fault has delayed them.
        sleep(secs(8)).await;
        let client = sim.below(2);
        let quick = |priority| Options {
            priority,
            is_quick: true,
            ..self.draw_options(false)
        };
        let backlog = join_all((0..200).map(|_| self.submit(client, quick(0))));
        let urgent = async {
            sleep(millis(20) + self.lan.time_up_to(millis(50))).await;
            self.submit(1 - client, quick(200)).await;
        };
        tokio::join!(backlog, urgent);
    }

    fn draw_options(&self, has_limit: bool) -> Options {
        let sim = &self.lan.sim;
        let time = millis(1) + self.lan.time_up_to(millis(sim.choose(&[100, 1_000])));
        Options {
            priority: sim.choose(&[0, 0, 1, 200]),
            attempts: 1 + sim.below(4) as u32,
            longest_pause: millis(sim.choose(&[200, 900])),
            limit: if has_limit {
                sim.choose(&[
                    Limit::Deadline(time),
                    Limit::Timeout(time),
                    Limit::Cancel(time),
                ])
            } else {
                Limit::None
            },
            is_quick: false,
        }
    }

    async fn submit(&self, client: usize, options: Options) {
        let sim = &self.lan.sim;
        let index = self.history().jobs.len();
        self.history().jobs.push(Job {
            client,
            options,
            submitted_at: sim.now(),
            runs: Vec::new(),
            result: None,
            answered_at: NEVER,
        });
        let job = self.lan.nodes[client]
            .queue(QUEUE)
            .submit(index.to_string())
            .header("index", index.to_string())
            .priority(options.priority)
            .attempts(options.attempts)
            .back_off(FIRST_PAUSE..options.longest_pause);
        let result = match options.limit {
            Limit::None => job.await,
            Limit::Deadline(time) => job.deadline(time).await,
            Limit::Timeout(time) => job.timeout(time).await,
            Limit::Cancel(time) => {
                let ticket = job.later().await.unwrap();
                let _ = timeout(time, ticket.result()).await;
                ticket.cancel();
                ticket.result().await
            }
        };
        let job = &mut self.history().jobs[index];
        job.result = Some(result);
        job.answered_at = sim.now();
    }

    async fn work(self: Arc<Self>, place: usize, is_permanent: bool) {
        let sim = &self.lan.sim;
        while self.lan.is_busy() {
            let at_once = 1 + sim.below(2);
            let mut start = self.lan.nodes[place]
                .worker(QUEUE)
                .at_once(at_once as u32)
                .time_limit(TIME_LIMIT);
            if !self.interval.is_zero() {
                // The node that never fails asks for the lowest rate.
                start = start.rate_per(place as u32, self.interval);
            }
            let Ok(mut jobs) = start.await else { return };
            let worker = self.history().workers.len();
            self.history().workers.push(Worker {
                place,
                at_once,
                is_permanent,
                since: sim.now(),
                until: NEVER,
            });
            loop {
                let Some(job) = jobs.next().await else {
                    self.history().workers[worker].until = sim.now();
                    return;
                };
                sim.spawn(place, Arc::clone(&self).run_attempt(job, worker, place));
                if !is_permanent && sim.one_in(6) {
                    break;
                }
            }
            self.history().workers[worker].until = sim.now();
        }
    }

    async fn run_attempt(self: Arc<Self>, job: rolecast::Job, worker: usize, place: usize) {
        let lan = &self.lan;
        let sim = &lan.sim;
        let index = number_in(job.payload());
        let mut run = Run {
            worker,
            attempt: job.attempt(),
            began_at: sim.now(),
            ended_at: NEVER,
            freed_at: NEVER,
            end: End::Unfinished,
        };
        let number = {
            let entry = &mut self.history().jobs[index];
            let is_intact = job.priority() == entry.options.priority
                && job.origin() == lan.nodes[entry.client].id()
                && job.header("index") == Some(&index.to_string());
            lan.require(is_intact, "a job has lost an attribute", entry);
            entry.runs.push(run);
            entry.runs.len() - 1
        };
        lan.report(Moment::JobTaken, place);
        let is_quick = self.history().jobs[index].options.is_quick;
        let length = if is_quick {
            millis(3)
        } else if sim.one_in(20) {
            secs(3)
        } else {
            lan.time_up_to(millis(sim.choose(&[5, 300])))
        };
        let is_stopped = timeout(length, job.cancelled()).await.is_ok();
        run.end = match sim.below(12) {
            _ if sim.now() >= run.began_at + TIME_LIMIT => End::Overdue,
            _ if is_stopped => End::Cancelled,
            _ if is_quick => End::Done,
            0 => End::Rejected,
            1 => End::GivenBack,
            2..7 => End::Failed,
            _ => End::Done,
        };
        // The node waits for a second for a program that ignores its time limit.
        let overtime = millis(if run.end == End::Overdue {
            sim.choose(&[0, 0, 300, 1_400])
        } else {
            0
        });
        run.ended_at = sim.now() + overtime.min(secs(1));
        run.freed_at = sim.now() + overtime;
        self.history().jobs[index].runs[number] = run;
        if !overtime.is_zero() {
            sleep(overtime).await;
        }
        if run.end != End::Done {
            lan.report(Moment::JobReturned, place);
        }
        // The client may have stopped waiting.
        match run.end {
            End::Done | End::Overdue => drop(job.done(index.to_string()).await),
            End::Rejected => drop(job.reject("rejected").await),
            End::GivenBack => job.give_back(),
            _ if sim.one_in(4) => drop(job),
            _ => drop(job.failed("failed").await),
        }
    }

    fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock().unwrap()
    }
}
