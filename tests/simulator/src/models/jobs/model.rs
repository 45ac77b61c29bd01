//! What the manual promises about jobs in memory, as rules over a history.

use std::cmp::Reverse;
use std::ops::Range;
use std::time::Duration;

use rolecast::JobError;
use rolecast_sim::{millis, secs};

use super::{End, FIRST_PAUSE, History, Job, Limit, Options, Run, TIME_LIMIT, World};
use crate::models::lan::{Lan, NEVER, SLACK, VICTIM, number_in};

type Span = Range<Duration>;

/// How long a worker may be idle beside a job that it could run.
const IDLE_MAX: Duration = millis(120);
/// How long the dispatcher may count on a job or a grant that has gone.
const STALE_FOR: Duration = millis(1_400);

struct Model<'a> {
    lan: &'a Lan,
    interval: Duration,
    history: &'a History,
}

pub(super) fn check(world: &World) {
    let history = world.history();
    let model = Model::new(world, &history);
    for (index, job) in history.jobs.iter().enumerate() {
        model.check_result(index, job);
        for (count, run) in job.runs.iter().enumerate() {
            model.check_attempt(job, &job.runs[..count], run);
            model.check_limits(job, run);
            model.check_idleness(job, &job.runs[..count], run.began_at);
        }
        if !job.is_final(&job.runs) {
            model.check_idleness(job, &job.runs, job.answered_at);
        }
        model.check_overtaking(job);
    }
    model.check_rate();
}

impl<'a> Model<'a> {
    fn new(world: &'a World, history: &'a History) -> Self {
        Model {
            lan: &world.lan,
            interval: world.interval,
            history,
        }
    }

    fn check_result(&self, index: usize, job: &Job) {
        let Options {
            limit, attempts, ..
        } = job.options;
        let took = job.answered_at - job.submitted_at;
        let is_at = |time| (time..time + SLACK).contains(&took);
        let has_timed_out = matches!(limit, Limit::Timeout(time) if is_at(time));
        let last = job.runs.last();
        let is_true = match job.result.as_ref().expect("its client has waited") {
            Ok(result) => {
                number_in(&result.payload) == index
                    && last
                        .is_some_and(|run| run.end == End::Done && run.attempt == result.attempts)
            }
            Err(error)
                if !error.may_have_run()
                    && job.runs.iter().any(|run| run.end != End::GivenBack) =>
            {
                false
            }
            Err(JobError::Failed { attempts, .. }) => {
                has_timed_out
                    || job.is_final(&job.runs)
                        && last.is_some_and(|run| run.end != End::Done && run.attempt == *attempts)
            }
            Err(JobError::WorkerLost { attempts: used, .. }) => {
                *used == attempts && self.may_have_lost_worker(job)
            }
            Err(JobError::TooLate { .. }) => {
                has_timed_out
                    || matches!(limit, Limit::Deadline(time) if time <= took)
                        && failures_in(&job.runs) == 0
            }
            Err(JobError::Cancelled { .. }) => matches!(limit, Limit::Cancel(time) if is_at(time)),
            Err(_) => false,
        };
        self.lan.require(is_true, "a result is false", job);
        let given_up_after = match limit {
            Limit::Timeout(time) | Limit::Cancel(time) => time,
            Limit::Deadline(time) if last.is_none() && !self.may_have_lost_worker(job) => time,
            _ => NEVER,
        };
        let ended_at = last
            .filter(|run| job.is_final(&job.runs) && !self.is_lost(run))
            .map_or(NEVER, |run| run.ended_at);
        let due_at = ended_at.min(job.submitted_at + given_up_after);
        self.lan
            .require(job.answered_at < due_at + SLACK, "a result is late", job);
    }

    /// An attempt has the right number, follows its back-off, and avoids the workers that have failed the job.
    fn check_attempt(&self, job: &Job, earlier: &[Run], run: &Run) {
        let known = Vec::from_iter(earlier.iter().copied().filter(|run| !self.is_lost(run)));
        let least = failures_in(&known) + 1;
        let most = if self.may_have_lost_worker(job) {
            u32::MAX
        } else {
            least
        };
        let is_numbered = (least..=most.min(job.options.attempts)).contains(&run.attempt);
        self.lan.require(
            is_numbered && !job.is_final(&known),
            "an attempt is miscounted",
            job,
        );
        self.lan.require(
            run.began_at + millis(2) >= job.due_after(&known).start,
            "a retry is early",
            job,
        );
        let workers = &self.history.workers;
        let has_failed = |worker| {
            known
                .iter()
                .any(|run| run.worker == worker && run.is_failure())
        };
        let has_alternative =
            (0..workers.len()).any(|worker| workers[worker].is_permanent && !has_failed(worker));
        let must_move =
            has_alternative && run.began_at < self.lan.fault_at().min(job.submitted_at + secs(10));
        self.lan.require(
            !(must_move && has_failed(run.worker)),
            "a retry returns to a worker that has failed it",
            job,
        );
    }

    /// An attempt begins and is cancelled as the limits of its job and its worker say.
    fn check_limits(&self, job: &Job, run: &Run) {
        let worker = &self.history.workers[run.worker];
        self.lan.require(
            self.load(run.worker, run.began_at) <= worker.at_once,
            "a worker has more jobs than it takes",
            &(worker, job),
        );
        let begins_within = match job.options.limit {
            Limit::Timeout(time) => time,
            Limit::Deadline(time) if run.began_at == job.runs[0].began_at && run.attempt == 1 => {
                time
            }
            _ => NEVER,
        };
        self.lan.require(
            run.began_at < job.submitted_at + begins_within + SLACK,
            "an attempt begins too late",
            job,
        );
        let abandoned_at = job.answered_at;
        let is_right = match run.end {
            End::Overdue => {
                run.began_at + TIME_LIMIT < abandoned_at + SLACK
                    && run.ended_at < run.began_at + TIME_LIMIT + secs(1) + SLACK
            }
            End::Cancelled => run.ended_at.abs_diff(abandoned_at) < SLACK,
            _ => run.ended_at < abandoned_at + SLACK,
        };
        self.lan.require(
            is_right || self.is_lost(run),
            "an attempt is cancelled at the wrong time",
            job,
        );
    }

    /// Invariant 4: while a job waits after these attempts, no worker that it accepts has a free slot for long.
    fn check_idleness(&self, job: &Job, earlier: &[Run], until: Duration) {
        let due_at = job.due_after(earlier).end;
        let workers = &self.history.workers;
        for (index, worker) in workers.iter().enumerate() {
            // A worker that replaces another may be avoided in its place.
            let is_avoided = earlier.iter().any(|run| {
                let other = &workers[run.worker];
                run.is_failure()
                    && other.place == worker.place
                    && other.is_permanent == worker.is_permanent
            });
            let freed = self.runs().map(|run| run.freed_at).chain([due_at]);
            for from in freed.filter(|from| !is_avoided && *from >= due_at.max(worker.since)) {
                let span = from..from + IDLE_MAX + 3 * self.interval;
                let is_served = |run: &Run| {
                    span.contains(&run.began_at)
                        && (run.worker == index || !self.interval.is_zero())
                };
                let is_idle = span.end < until.min(worker.until)
                    && self.is_steady(&span)
                    && self.load(index, from) < worker.at_once
                    && !self.runs().any(is_served);
                self.lan.require(
                    !is_idle,
                    "a job waits beside an idle worker",
                    &(&span, index, worker, job),
                );
            }
        }
    }

    /// Before its first attempt, a job is overtaken by only a few less urgent ones.
    fn check_overtaking(&self, job: &Job) {
        let jobs = &self.history.jobs;
        let span = job.submitted_at + SLACK
            ..job.runs.first().map_or(job.answered_at, |run| run.began_at) - SLACK;
        let urgency =
            |job: &Job, head_start| (Reverse(job.options.priority), job.submitted_at + head_start);
        // A client that has just got a slot has no query at the dispatcher.
        let is_asking = |at: Duration| {
            let mut runs = jobs
                .iter()
                .filter(|own| own.client == job.client)
                .flat_map(|own| &own.runs);
            runs.all(|run| run.began_at.abs_diff(at) > SLACK / 3)
        };
        let overtakes = |other: &&Job| {
            other.runs.first().is_some_and(|run| {
                span.contains(&run.began_at)
                    && if other.client == job.client {
                        urgency(job, Duration::ZERO) < urgency(other, Duration::ZERO)
                    } else {
                        urgency(job, SLACK) < urgency(other, Duration::ZERO)
                            && is_asking(run.began_at)
                    }
            })
        };
        let overtaking = Vec::from_iter(jobs.iter().filter(overtakes));
        // The slot for a job that was given up goes to its client's next job.
        let given_up = jobs.iter().filter(|other| {
            other.client != job.client
                && other.options.limit != Limit::None
                && !other.is_final(&other.runs)
                && (span.start - STALE_FOR..span.end).contains(&other.answered_at)
        });
        let holds = overtaking.len() <= 2 + given_up.count() || !self.is_steady(&span);
        self.lan
            .require(holds, "less urgent jobs overtake a job", &(job, overtaking));
    }

    fn check_rate(&self) {
        let mut starts = Vec::from_iter(self.runs().map(|run| run.began_at));
        starts.sort();
        for (index, first) in starts.iter().enumerate() {
            for (count, last) in (0..).zip(&starts[index..]) {
                // Jobs may start 50 ms early.
                let holds = *first + self.interval * count < *last + millis(50) + SLACK
                    || !self.is_steady(&(*first..*last));
                self.lan
                    .require(holds, "jobs exceed their rate", &(count, first, last));
            }
        }
    }

    /// Whether the queue has one dispatcher that knows its workers throughout this time.
    fn is_steady(&self, span: &Span) -> bool {
        span.end < self.lan.fault_at() || span.start > self.lan.left_at() + secs(2)
    }

    fn may_have_lost_worker(&self, job: &Job) -> bool {
        job.answered_at > self.lan.silent_from(VICTIM)
    }

    /// Whether the attempt's client may not have heard how it ended.
    fn is_lost(&self, run: &Run) -> bool {
        run.ended_at > self.lan.silent_from(self.history.workers[run.worker].place)
    }

    fn load(&self, worker: usize, at: Duration) -> usize {
        self.runs()
            .filter(|run| run.worker == worker && (run.began_at..run.freed_at).contains(&at))
            .count()
    }

    fn runs(&self) -> impl Iterator<Item = &Run> {
        self.history.jobs.iter().flat_map(|job| &job.runs)
    }
}

impl Job {
    /// Whether no attempt may follow these.
    fn is_final(&self, runs: &[Run]) -> bool {
        runs.last().is_some_and(|run| {
            matches!(run.end, End::Done | End::Rejected)
                || run.is_failure() && run.attempt >= self.options.attempts
        })
    }

    /// The earliest and the latest time at which the attempt after these is due.
    fn due_after(&self, runs: &[Run]) -> Span {
        match runs.last() {
            None => self.submitted_at..self.submitted_at,
            Some(run) if run.is_failure() => {
                let doubled = FIRST_PAUSE * (1 << (run.attempt - 1));
                let longest = self.options.longest_pause;
                let shortest = doubled.min(longest * 2 / 3).max(FIRST_PAUSE);
                run.ended_at + shortest..run.ended_at + longest.min(doubled * 3 / 2)
            }
            Some(run) => run.ended_at..run.ended_at,
        }
    }
}

impl Run {
    fn is_failure(&self) -> bool {
        matches!(self.end, End::Failed | End::Overdue)
    }
}

fn failures_in(runs: &[Run]) -> u32 {
    runs.iter().filter(|run| run.is_failure()).count() as u32
}
