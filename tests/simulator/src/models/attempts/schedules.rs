//! Schedules on whole nodes for a year, against a calendar that shares no code with the keepers.
//!
//! The nodes run only around the scheduled time of selected nights, with one fault each night, and all clocks jump over the time between. One keeper's date is wrong throughout.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures_util::future::LocalBoxFuture;
use rolecast::{Node, ScheduleInfo, SetSchedule};
use rolecast_sim::{Sim, millis, secs};
use tokio::time::sleep;

use super::World;
use crate::models::keepers::{await_leader, start};

const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * HOUR_MS;
/// Days since 1970: that on which a simulation begins, and those on which the clocks of Amsterdam change in 2027.
const FIRST_DAY: u64 = 20_833;
const SPRING: u64 = 20_905;
const AUTUMN: u64 = 21_122;
/// The places of a worker and of the client, whose clocks are right.
const WORKER: usize = 3;
const CLIENT: usize = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Plan {
    /// At 2:30 in Amsterdam, a time that spring skips and autumn repeats.
    Nightly,
    /// Scheduled like `Nightly`, but a missed run is skipped.
    Punctual,
    /// Every five seconds, with jobs that may take longer.
    Poll,
}

/// What the worker has seen of a job, by the true wall clock.
#[derive(Clone, Debug)]
struct Seen {
    time_ms: u64,
    /// From the start of its first attempt until the end of the first that succeeded.
    span_ms: Range<u64>,
}

#[derive(Clone)]
struct Year {
    world: World,
    jobs: Arc<Mutex<BTreeMap<(Plan, u64), Seen>>>,
}

/// Runs a year of schedules. The nodes live through both changes of daylight saving time, the last night, and `random_nights` others.
pub fn run_year(sim: Sim, random_nights: usize) -> LocalBoxFuture<'static, ()> {
    let some_days = (0..random_nights).map(|_| FIRST_DAY + 1 + sim.below(364) as u64);
    let days = some_days.chain([SPRING, AUTUMN, FIRST_DAY + 366]).collect();
    run_nights(sim, days)
}

/// Runs the schedules up to one night of the year, in which the nodes run. One seed in a hundred lives through many nights.
pub(in crate::models) fn run(sim: Sim) -> LocalBoxFuture<'static, ()> {
    if sim.seed() % 100 == 99 {
        return run_year(sim, 20);
    }
    let day = match sim.seed() % 4 {
        0 => AUTUMN,
        1 => SPRING,
        _ => FIRST_DAY + 2 + sim.below(365) as u64,
    };
    run_nights(sim, [day].into())
}

fn run_nights(sim: Sim, days: BTreeSet<u64>) -> LocalBoxFuture<'static, ()> {
    // The box keeps a test that calls `run_year` from compiling the future again.
    Box::pin(async move {
        let mut nodes = start(&sim, 3).await;
        let client = nodes[CLIENT].clone();
        let year = Year::new(sim.clone());
        let errors_ms = [-3 * DAY_MS as i64, -9_000, 9_000, 40 * DAY_MS as i64];
        sim.set_date_error(sim.below(3), year.world.choose(&errors_ms));
        let mut first_ms = BTreeMap::new();
        for plan in Plan::ALL {
            year.start_worker(&nodes[WORKER], plan);
            let info = plan.schedule(&client, "first").await.unwrap().schedule;
            assert_eq!(ms_of(info.next[1]), plan.after(ms_of(info.next[0])));
            first_ms.insert(plan, ms_of(info.next[0]));
        }

        for &day in &days {
            year.visit(day, &mut nodes).await;
        }
        let mut paused = Vec::new();
        for plan in Plan::ALL {
            let before_ms = year.now_ms();
            let info = client.schedule(plan.name()).pause().await.unwrap().schedule;
            paused.push((plan, info, before_ms..year.now_ms()));
        }
        sleep(secs(20)).await;
        for (plan, info, paused_ms) in paused {
            // A single night may have no long job.
            let must_overlap = plan == Plan::Poll && days.len() > 1;
            assert!(!must_overlap || info.skips.overlapping > 0, "{info:?}");
            year.check(plan, &info, first_ms[&plan], paused_ms);
        }
    })
}

impl Plan {
    const ALL: [Plan; 3] = [Plan::Nightly, Plan::Punctual, Plan::Poll];

    /// The name of the schedule, and of its queue.
    fn name(self) -> String {
        format!("{self:?}")
    }

    fn schedule(self, node: &Node, payload: &'static str) -> SetSchedule {
        let job = node.queue(self.name()).submit(payload).attempts(100);
        let schedule = job.schedule(self.name()).keep(millis(900 * DAY_MS));
        let nightly = |own: SetSchedule| own.cron("30 2 * * *").zone("Europe/Amsterdam");
        match self {
            Plan::Nightly => nightly(schedule),
            Plan::Punctual => nightly(schedule).skip_missed(),
            Plan::Poll => schedule.every(secs(5)),
        }
    }

    /// The first scheduled time after `unix_ms`.
    fn after(self, unix_ms: u64) -> u64 {
        if self == Plan::Poll {
            return (unix_ms / 5_000 + 1) * 5_000;
        }
        let mut nights = (unix_ms / DAY_MS..).map(night_of);
        nights.find(|ms| *ms > unix_ms).unwrap()
    }

    /// Counts the scheduled times from `first_ms`, which must be one of them, through `until_ms`.
    fn count(self, first_ms: u64, until_ms: u64) -> u64 {
        if self == Plan::Poll {
            return (until_ms - first_ms) / 5_000 + 1;
        }
        let times = std::iter::successors(Some(first_ms), |ms| Some(self.after(*ms)));
        times.take_while(|ms| *ms <= until_ms).count() as u64
    }
}

/// When the nightly job of a day is due.
fn night_of(day: u64) -> u64 {
    let minutes_in_utc = match day {
        SPRING => 60,
        _ if (SPRING..=AUTUMN).contains(&day) => 30,
        _ => 90,
    };
    day * DAY_MS + minutes_in_utc * 60_000
}

fn ms_of(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH).unwrap().as_millis() as u64
}

impl Year {
    fn new(sim: Sim) -> Self {
        let world = World {
            sim,
            history: Arc::default(),
            seats: 3,
            faults_end_at: Duration::ZERO,
            moments: Default::default(),
        };
        Year {
            world,
            jobs: Arc::default(),
        }
    }

    fn now_ms(&self) -> u64 {
        self.world.sim.set_date_error(CLIENT, 0)
    }

    fn start_worker(&self, node: &Node, plan: Plan) {
        let year = self.clone();
        let node = node.clone();
        self.world.sim.spawn(WORKER, async move {
            let mut worker = node.worker(plan.name()).at_once(4).await.unwrap();
            while let Some(job) = worker.next().await {
                let year = year.clone();
                year.world.sim.clone().spawn(WORKER, async move {
                    let key = (plan, job.kept().unwrap().position);
                    let seen = Seen {
                        time_ms: ms_of(job.scheduled_for().unwrap()),
                        span_ms: year.now_ms()..u64::MAX,
                    };
                    let first = year
                        .jobs
                        .lock()
                        .unwrap()
                        .entry(key)
                        .or_insert(seen.clone())
                        .clone();
                    assert_eq!(first.time_ms, seen.time_ms, "an attempt has another time");
                    sleep(millis(year.world.choose(&[10, 10, 7_000]))).await;
                    let end_ms = first.span_ms.end.min(year.now_ms());
                    year.jobs.lock().unwrap().get_mut(&key).unwrap().span_ms.end = end_ms;
                    drop(job.done("").await);
                });
            }
        });
    }

    fn has_run(&self, plan: Plan, time_ms: u64) -> bool {
        let jobs = self.jobs.lock().unwrap();
        (jobs.iter()).any(|((own, _), seen)| *own == plan && seen.time_ms == time_ms)
    }

    /// Simulates the scheduled time of one night, while keepers fail and a deploy sets all schedules again.
    async fn visit(&self, day: u64, nodes: &mut [Node]) {
        let World { sim, .. } = &self.world;
        let time_ms = night_of(day);
        // The night before was missed, unless it was visited. Its job is done by the next time.
        let was_visited = self.has_run(Plan::Nightly, night_of(day - 1));
        sim.leap(millis(time_ms - 30_000 - self.now_ms()));
        sleep(millis(29_990 + sim.below(30) as u64)).await;
        if !self.has_run(Plan::Nightly, night_of(day - 1)) {
            let info = nodes[CLIENT].schedule(Plan::Nightly.name()).info().await;
            panic!("the night before day {day} has not run: {info:?}");
        }
        let has_run_late = self.has_run(Plan::Punctual, night_of(day - 1)) && !was_visited;
        assert!(!has_run_late, "day {day}");

        let client = nodes[CLIENT].clone();
        let deploy = async {
            for plan in Plan::ALL {
                let payload = self.world.choose(&["first", "second"]);
                drop(plan.schedule(&client, payload).await);
            }
        };
        let fault = async {
            let length = secs(self.world.choose(&[1, 3, 12]));
            let leads = |node: &Node| node.own_keeper().is_some_and(|own| own.is_leader);
            match nodes
                .iter()
                .position(leads)
                .filter(|_| !self.world.one_in(4))
            {
                Some(leader) => drop(self.world.break_leader(nodes, leader, length).await),
                None => self.world.restart_keepers(nodes, 0..3, length).await,
            }
        };
        tokio::join!(deploy, fault);
        sim.meet(&*nodes).await;
        await_leader(sim, &nodes[..3]).await;
        for plan in [Plan::Nightly, Plan::Punctual] {
            sim.until(secs(60), async || self.has_run(plan, time_ms))
                .await;
        }
        sleep(secs(8)).await;
        if day == AUTUMN {
            // The clocks of Amsterdam show 2:30 again.
            sim.leap(millis(time_ms + HOUR_MS - 15_000 - self.now_ms()));
            sleep(secs(25)).await;
        }
    }

    /// Checks a schedule's jobs and counters against the calendar. `info` was returned when the schedule was paused, at some moment within `paused_ms`.
    fn check(&self, plan: Plan, info: &ScheduleInfo, first_ms: u64, paused_ms: Range<u64>) {
        let jobs = self.jobs.lock().unwrap();
        let own = jobs.iter().filter(|((own, _), _)| *own == plan);
        let jobs = Vec::from_iter(own.map(|(_, seen)| seen));
        for job in &jobs {
            assert_eq!(
                plan.after(job.time_ms - 1),
                job.time_ms,
                "no time of {plan:?}"
            );
            assert!(job.span_ms.start >= job.time_ms, "it is early: {job:?}");
        }
        for pair in jobs.windows(2) {
            assert!(
                pair[0].time_ms < pair[1].time_ms,
                "a time repeats: {pair:?}"
            );
            assert!(
                pair[0].span_ms.end <= pair[1].span_ms.start,
                "they overlap: {pair:?}"
            );
        }
        assert_eq!(info.runs, jobs.len() as u64, "{info:?}");
        // The keepers' median lags by the age of their reports.
        let [least, most] =
            [paused_ms.start - 100, paused_ms.end].map(|ms| plan.count(first_ms, ms));
        let outcomes = info.runs + info.skips.total();
        assert!((least..=most).contains(&outcomes), "{most} times: {info:?}");
    }
}
