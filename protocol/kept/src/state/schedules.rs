//! The schedules of a store.
//!
//! The leader decides whether a scheduled run submits a job, and one log entry records both the progress and the job. So each run has one outcome under any leader.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use rolecast_membership::NodeId;
use serde::{Deserialize, Serialize};

use super::progress::Progress;
use super::{Effect, State, keys};
use crate::command::DEFAULT_CONSUMER;
use crate::format::Rule;
use crate::message;
use crate::query::{Outcome, Stored};
use crate::schedule::{Run, ScheduleSpec};

/// A piece of the state takes no further schedule once it has this size.
const PIECE_BYTES: u64 = 16 << 10;

#[derive(Clone, Debug, Default)]
pub(crate) struct Schedules {
    pub(crate) by_name: BTreeMap<Arc<str>, Arc<Schedule>>,
    /// The schedules by next run and by cursor, so that the leader looks only at those that are due.
    by_next: BTreeSet<(u64, Arc<str>)>,
    by_cursor: BTreeSet<(u64, Arc<str>)>,
    pub(crate) checkpoint_bytes: u64,
}

/// One schedule and its progress. The fields are a format on disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Schedule {
    pub(crate) spec: ScheduleSpec,
    /// The node that has set the schedule, which its jobs name as their sender.
    pub(crate) origin: NodeId,
    pub(crate) progress: Progress,
    pub(crate) last: Option<Run>,
    /// Whether the job of the last run was refused.
    pub(crate) is_refused: bool,
    /// When the store was recovered, unless the schedule has changed since. The runs up to that time may already have submitted jobs.
    pub(crate) recovered_ms: Option<u64>,
}

/// What an entry does to one schedule. Its fields are a format on disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Step {
    pub(crate) name: String,
    /// The schedule's new definition, and the node that has set it.
    pub(crate) spec: Option<(ScheduleSpec, NodeId)>,
    /// The schedule's new progress; `None` removes the schedule.
    pub(crate) progress: Option<Progress>,
    /// Set if the next message of the entry is its job.
    pub(crate) job: Option<StepJob>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StepJob {
    pub(crate) time_ms: u64,
    /// Whether a client has requested this job, in addition to the scheduled runs.
    pub(crate) is_extra: bool,
}

impl Schedules {
    pub(crate) fn get(&self, name: &str) -> Option<&Arc<Schedule>> {
        self.by_name.get(name)
    }

    pub(crate) fn next_ms(&self) -> Option<u64> {
        self.by_next.first().map(|(next_ms, _)| *next_ms)
    }

    /// The names of the schedules that are due, the earliest first.
    pub(crate) fn due(&self, now_ms: u64) -> impl Iterator<Item = &Arc<str>> {
        let due = (self.by_next.iter()).take_while(move |(next_ms, _)| *next_ms <= now_ms);
        due.map(|(_, name)| name)
    }

    /// The names of the schedules whose cursors are later than `ms`.
    pub(crate) fn ahead_of(&self, ms: u64) -> impl Iterator<Item = &Arc<str>> {
        let latest = self.by_cursor.iter().rev();
        let ahead = latest.take_while(move |(cursor_ms, _)| *cursor_ms > ms);
        ahead.map(|(_, name)| name)
    }

    pub(super) fn insert(&mut self, name: Arc<str>, schedule: Schedule) {
        self.remove(&name);
        let progress = &schedule.progress;
        let next_ms = progress.next_ms.filter(|_| !progress.is_paused);
        (self.by_next).extend(next_ms.map(|next_ms| (next_ms, Arc::clone(&name))));
        (self.by_cursor).insert((progress.cursor_ms, Arc::clone(&name)));
        self.checkpoint_bytes += schedule.spec.checkpoint_bytes(&name);
        self.by_name.insert(name, Arc::new(schedule));
    }

    fn remove(&mut self, name: &str) -> Option<Schedule> {
        let (name, schedule) = self.by_name.remove_entry(name)?;
        self.checkpoint_bytes -= schedule.spec.checkpoint_bytes(&name);
        if let Some(next_ms) = schedule.progress.next_ms {
            self.by_next.remove(&(next_ms, Arc::clone(&name)));
        }
        self.by_cursor.remove(&(schedule.progress.cursor_ms, name));
        Some(Arc::unwrap_or_clone(schedule))
    }

    pub(super) fn on_recovery(&mut self, wall_ms: u64) {
        for schedule in self.by_name.values_mut() {
            Arc::make_mut(schedule).recovered_ms = Some(wall_ms);
        }
    }

    /// Splits the schedules into lists of a similar size.
    pub(super) fn into_lists(self) -> impl Iterator<Item = Vec<(Arc<str>, Schedule)>> {
        let mut all = self.by_name.into_iter();
        std::iter::from_fn(move || {
            let mut list = Vec::new();
            let mut bytes = 0;
            while bytes < PIECE_BYTES
                && let Some((name, schedule)) = all.next()
            {
                bytes += schedule.spec.checkpoint_bytes(&name);
                list.push((name, Arc::unwrap_or_clone(schedule)));
            }
            (!list.is_empty()).then_some(list)
        })
    }
}

impl State {
    /// Stores the jobs of an entry, and takes its steps.
    pub(super) fn recur(&mut self, steps: Vec<Step>, batch: &[u8], address: u64) -> Effect {
        let mode = State::plain_mode();
        let items = message::items(batch);
        let outcomes = Vec::from_iter(items.map(|item| self.store_one(&item, address, &mode)));
        self.take_steps(steps, batch, &outcomes);
        Effect::Stored {
            outcomes,
            replaced: Vec::new(),
        }
    }

    /// Applies the steps of an entry. `outcomes` has one item for each job of the batch.
    pub(super) fn take_steps(&mut self, steps: Vec<Step>, batch: &[u8], outcomes: &[Stored]) {
        let mut jobs = message::raw_items(batch).zip(outcomes);
        for step in steps {
            let job = step.job.and_then(|job| Some((job, jobs.next()?)));
            let former = self.schedules.remove(&step.name);
            let last = former.as_ref().and_then(|former| former.last.clone());
            let is_refused = former.as_ref().is_some_and(|former| former.is_refused);
            // An extra job does not advance the schedule, so the runs before a recovery stay in doubt.
            let is_extra = step.job.is_some_and(|job| job.is_extra);
            let recovered_ms = former.as_ref().and_then(|former| former.recovered_ms);
            // Only a damaged log lacks the entry that has created the schedule.
            let spec = (step.spec).or(former.map(|former| (former.spec, former.origin)));
            let Some(((spec, origin), progress)) = spec.zip(step.progress) else {
                continue;
            };
            let mut schedule = Schedule {
                spec,
                origin,
                progress,
                last,
                is_refused,
                recovered_ms: recovered_ms.filter(|_| is_extra),
            };
            if let Some((job, (item, outcome))) = job {
                let position = match outcome {
                    Stored::At(positions) | Stored::Evicting(positions) => Some(positions.start),
                    Stored::Duplicate(_) | Stored::Refused(_) => None,
                };
                let run = position.map(|position| Run {
                    queue: item.role,
                    position,
                    time_ms: job.time_ms,
                });
                // The number of attempts may be a consumer's setting, which the leader applies when the job starts.
                if let Some(run) = &run
                    && !is_extra
                    && recovered_ms.is_some_and(|ms| run.time_ms <= ms)
                    && let Some(role) = self.roles.get_mut(&run.queue)
                {
                    role.doubt_job(run.position);
                }
                // The group keeps apart the jobs that `blocking_job` cannot see: a requeued dead letter, and one of a former schedule with this name.
                if let Some(run) = run.as_ref().filter(|_| !schedule.spec.overlaps)
                    && self.format.has(Rule::ScheduleGroups)
                    && let Some(role) = self.roles.get_mut(&run.queue)
                {
                    // The name of a user's group has no control character.
                    role.group_by_default(run.position, keys::hash(&format!("\n{}", step.name)));
                }
                schedule.on_job(run, job.is_extra);
            }
            self.schedules.insert(step.name.into(), schedule);
        }
    }

    /// The outcome of a schedule's job; `None` if the store has forgotten the job's queue.
    pub(crate) fn outcome_of(&self, run: &Run) -> Option<Outcome> {
        Some(self.roles.get(&run.queue)?.outcome(run.position, true))
    }

    /// Whether a job waits, or a worker may still be at it although it was cancelled or has timed out.
    pub(crate) fn is_unfinished(&self, run: &Run) -> bool {
        self.is_attempted(run) || self.outcome_of(run) == Some(Outcome::Waiting)
    }

    /// Whether a job has an open attempt at the default consumer. Other consumers get a copy of the job, and block no schedule.
    pub(crate) fn is_attempted(&self, run: &Run) -> bool {
        let role = self.roles.get(&run.queue);
        let workers = role.and_then(|role| role.consumers.get(DEFAULT_CONSUMER));
        workers.is_some_and(|workers| workers.attempts.open.contains_key(&run.position))
    }

    /// The job that keeps a schedule from submitting another. One that waits in a former queue, which a store of format 3 or 4 can have, does not.
    pub(crate) fn blocking_job<'a>(&self, schedule: &'a Schedule) -> Option<&'a Run> {
        let last = schedule.last.as_ref().filter(|_| !schedule.spec.overlaps)?;
        let is_own = last.queue == schedule.spec.queue;
        (self.is_attempted(last) || is_own && self.is_unfinished(last)).then_some(last)
    }
}

impl Schedule {
    /// Records a submitted job. `run` is `None` if the job was refused.
    fn on_job(&mut self, run: Option<Run>, is_extra: bool) {
        if run.is_some() {
            self.progress.runs += u64::from(!is_extra);
            self.is_refused = false;
            self.last = run;
        } else if !is_extra {
            self.progress.skips.refused += 1;
            self.is_refused = true;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{BatchBuilder, JobOptions, Timing};

    #[test]
    fn an_extra_job_leaves_the_times_before_a_recovery_in_doubt() {
        let origin = NodeId::from_bytes([1; 32]);
        let spec = ScheduleSpec {
            queue: "jobs".parse().unwrap(),
            timing: Timing::Every(60_000),
            payload: "job".into(),
            headers: String::new(),
            job: JobOptions::default(),
            ttl_ms: 60_000,
            skips_missed: false,
            overlaps: true,
        };
        let mut state = State::default();
        state.schedules.insert(
            "s".into(),
            Schedule {
                spec: spec.clone(),
                origin,
                progress: Progress::default(),
                last: None,
                is_refused: false,
                recovered_ms: Some(5_000),
            },
        );
        for (is_extra, expected) in [(true, Some(5_000)), (false, None)] {
            let time_ms = 6_000;
            let step = Step {
                name: "s".to_owned(),
                spec: None,
                progress: Some(Progress::default()),
                job: Some(StepJob { time_ms, is_extra }),
            };
            let mut batch = BatchBuilder::default();
            batch.push(&spec.queue, &spec.job_for("s", origin, time_ms, ""));
            state.take_steps(vec![step], &batch.finish(), &[Stored::At(1..2)]);
            assert_eq!(state.schedules.by_name["s"].recovered_ms, expected);
        }
    }
}
