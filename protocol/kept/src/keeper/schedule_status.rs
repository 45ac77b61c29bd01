//! The status and the health of schedules.

use std::ops::Bound;

use rolecast_membership::May;
use rolecast_queue::{JobPhase, JobStatus};

use super::leading::Leader;
use crate::command::{ConsumerId, DEFAULT_CONSUMER};
use crate::query::{Outcome, Reply};
use crate::schedule::{Run, ScheduleReply, ScheduleSelection, ScheduleStatus, ScheduleTrouble};
use crate::state::progress::Progress;
use crate::state::schedules::Schedule;

/// The most schedules of a page, and the size at which it takes no more.
const PAGE_ITEMS: usize = 1_000;
const PAGE_BYTES: u64 = 1 << 20;
/// How many upcoming runs the status of a single schedule lists.
const NEXT_TIMES: usize = 3;
/// A guess: a daemon that starts its workers on demand has one after this long.
const WORKER_WITHIN_MS: u64 = 10_000;
/// A guess: a job that blocks later runs counts as hanging at this age. A younger job may only be slower than its interval.
const OVERRUN_AFTER_MS: u64 = 15 * 60_000;

impl Leader<'_> {
    pub(super) fn schedules(&self, may: &May, selection: &ScheduleSelection) -> Reply {
        let (bounds, times) = match selection {
            ScheduleSelection::Named(name) => {
                let name = Bound::Included(name.as_str());
                ((name, name), NEXT_TIMES)
            }
            ScheduleSelection::After(name, _) => {
                ((Bound::Excluded(name.as_str()), Bound::Unbounded), 1)
            }
            ScheduleSelection::Troubled | ScheduleSelection::UnlikeCron => {
                ((Bound::Unbounded, Bound::Unbounded), 1)
            }
        };
        let is_selected = |schedule: &Schedule| {
            may.send_to(&schedule.spec.queue)
                && match selection {
                    ScheduleSelection::Troubled => self.trouble_of(schedule).is_some(),
                    ScheduleSelection::UnlikeCron => schedule.spec.timing.is_unlike_cron(),
                    ScheduleSelection::Named(_) | ScheduleSelection::After(..) => true,
                }
        };
        let count_max = match selection {
            ScheduleSelection::After(_, count_max) => PAGE_ITEMS.min(*count_max),
            _ => PAGE_ITEMS,
        };
        let all = self.store.state.schedules.by_name.range::<str, _>(bounds);
        let mut page = Vec::new();
        let mut bytes = 0;
        for (name, schedule) in all.filter(|(_, schedule)| is_selected(schedule)) {
            if page.len() == count_max || bytes >= PAGE_BYTES {
                return Reply::Schedules(page, true);
            }
            bytes += schedule.spec.checkpoint_bytes(name);
            page.push(self.schedule_status(name, schedule, times));
        }
        Reply::Schedules(page, false)
    }

    /// The reply to a request that has left a schedule as it is now.
    pub(super) fn schedule_reply(
        &self,
        name: &str,
        reply: impl FnOnce(Box<ScheduleStatus>) -> ScheduleReply,
    ) -> Reply {
        Reply::Schedule(match self.store.state.schedules.get(name) {
            Some(schedule) => reply(Box::new(self.schedule_status(name, schedule, NEXT_TIMES))),
            None => ScheduleReply::Missing,
        })
    }

    fn schedule_status(&self, name: &str, schedule: &Schedule, times: usize) -> ScheduleStatus {
        let Schedule { spec, progress, .. } = schedule;
        let timetable = (times > 1).then(|| spec.timing.timetable().ok()).flatten();
        let first_ms = progress.next_ms.filter(|_| !progress.is_paused);
        let later = |ms: &u64| progress.first_from(timetable.as_ref()?, ms + 1);
        ScheduleStatus {
            name: name.to_owned(),
            spec: spec.clone(),
            is_paused: progress.is_paused,
            next_ms: std::iter::successors(first_ms, later).take(times).collect(),
            runs: progress.runs,
            skips: progress.skips,
            last: (schedule.last.as_ref()).map(|run| (run.clone(), self.run_status(run))),
            last_stored_ms: (schedule.last.as_ref())
                .and_then(|run| self.store.state.stored_ms(&run.queue, run.position)),
            trouble: self.trouble_of(schedule),
        }
    }

    /// The status of a schedule's job. The result is not read from disk, so a job that is done lacks its worker and its attempts.
    fn run_status(&self, run: &Run) -> Option<JobStatus> {
        let role = self.store.state.roles.get(&run.queue)?;
        let mut status = JobStatus::of(match role.outcome(run.position, true) {
            Outcome::Waiting => {
                let status = self.status_of(&consumer_of(run), run.position);
                return Some(status.unwrap_or_default());
            }
            Outcome::Dead { attempts, reason } => {
                let mut status = JobStatus::of(JobPhase::Failed);
                status.attempt = attempts;
                status.last_error = Some(reason);
                return Some(status);
            }
            Outcome::Taken(_) => JobPhase::Done,
            Outcome::Expired => JobPhase::Expired,
            Outcome::Purged => JobPhase::Cancelled,
            Outcome::Unknown => return None,
        });
        status.attempt = self.attempts_of_gone(run);
        Some(status)
    }

    /// How many attempts a job had when it expired or was cancelled.
    fn attempts_of_gone(&self, run: &Run) -> u32 {
        let role = self.store.state.roles.get(&run.queue);
        let removal = role.and_then(|role| role.ends.removal_of(run.position));
        removal.map_or(0, |removal| removal.attempts)
    }

    fn trouble_of(&self, schedule: &Schedule) -> Option<ScheduleTrouble> {
        if schedule.progress.is_paused {
            return None;
        }
        if schedule.is_refused {
            return Some(ScheduleTrouble::Refused);
        }
        let queue = &schedule.spec.queue;
        let last = schedule.last.as_ref().filter(|last| last.queue == *queue)?;
        let status = self.run_status(last)?;
        let is_unfinished = self.store.state.is_unfinished(last);
        let is_overrunning = is_unfinished
            && schedule.progress.is_held_up
            && self.age_ms(last) >= Some(OVERRUN_AFTER_MS);
        match status.phase {
            JobPhase::Waiting | JobPhase::Retrying if self.lacks_worker(schedule, last) => {
                Some(ScheduleTrouble::NoWorker)
            }
            JobPhase::Expired if status.attempt == 0 => Some(ScheduleTrouble::NoWorker),
            _ if status.last_error.is_some() || self.has_failed(schedule) => {
                Some(ScheduleTrouble::Failing)
            }
            _ => is_overrunning.then_some(ScheduleTrouble::Overrunning),
        }
    }

    fn lacks_worker(&self, schedule: &Schedule, last: &Run) -> bool {
        let earlier = schedule.progress.earlier.as_ref();
        let earlier = earlier.filter(|earlier| self.store.state.is_unfinished(earlier));
        let patience_ms = WORKER_WITHIN_MS.min(schedule.spec.ttl_ms / 2);
        let roster = self.state.rosters.get(&consumer_of(last));
        self.age_ms(earlier.unwrap_or(last)) >= Some(patience_ms)
            && roster.is_some_and(|roster| roster.has_no_workers())
    }

    fn age_ms(&self, run: &Run) -> Option<u64> {
        let role = self.store.state.roles.get(&run.queue)?;
        role.age_ms(Some(run.position), self.now_ms())
    }

    /// Whether the latest of a schedule's jobs that is known to have ended has failed.
    fn has_failed(&self, schedule: &Schedule) -> bool {
        let mut runs = schedule.last.iter().chain(&schedule.progress.earlier);
        let ended = runs.find_map(|run| match self.store.state.outcome_of(run) {
            Some(Outcome::Waiting) => None,
            Some(Outcome::Dead { .. }) => Some(true),
            Some(Outcome::Expired) => Some(self.attempts_of_gone(run) > 0),
            _ => Some(false),
        });
        ended.unwrap_or(schedule.progress.had_failed)
    }

    /// Records the health of a schedule's previous jobs in `progress`, before another job is submitted.
    pub(super) fn note_next_job(&self, schedule: &Schedule, progress: &mut Progress) {
        let mut runs = schedule.progress.earlier.iter().chain(&schedule.last);
        let unfinished = runs.find(|run| self.store.state.is_unfinished(run));
        progress.earlier = unfinished.cloned();
        progress.had_failed = self.has_failed(schedule);
        progress.is_held_up = false;
    }
}

fn consumer_of(run: &Run) -> ConsumerId {
    ConsumerId {
        role: run.queue.clone(),
        name: DEFAULT_CONSUMER.to_owned(),
    }
}
