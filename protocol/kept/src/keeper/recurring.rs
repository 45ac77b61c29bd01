//! How the leader runs and changes schedules.
//!
//! At most one entry for schedules is uncommitted at a time, so each entry is drafted from the state that it will be applied to.
//! An entry holds the requests that have arrived, and the runs that have become due, since the previous entry.
//! A change first submits the run that is due under the former definition, so no change skips a run.

use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use rolecast_membership::{May, NodeId, RoleName, Time};

use super::clock::{REPORT_AGE_MS_MAX, TOLERANCE_MS};
use super::leading::{Leader, Proposal};
use super::{Output, QueryId, TICK};
use crate::command::Command;
use crate::lease::DEFAULT_LEASE;
use crate::message::{BatchBuilder, Message};
use crate::query::{Limit, Reply, Stored, Trouble};
use crate::schedule::{
    ScheduleChange, ScheduleReply, ScheduleRequest, ScheduleSkips, ScheduleSpec,
};
use crate::state::progress::Progress;
use crate::state::schedules::{Schedule, Step, StepJob};
use crate::store::INDEX_BYTES;

/// The most schedules of a store, and their greatest size together.
const SCHEDULES_MAX: usize = 100_000;
const ALL_BYTES_MAX: u64 = 64 << 20;
/// The most requests that wait.
const REQUESTS_MAX: usize = 1_024;
/// The most requests, and the most due schedules, in one entry. A keeper answers nothing while it drafts that.
const STEPS_MAX: usize = 128;
/// An entry takes no further schedule once so many skipped times were counted for it, which may take tens of milliseconds.
const COUNTED_MAX: u64 = 10_000;
/// A run that is late by less than this is not missed. This covers a change of leader, and is Quartz's default too.
const MISSED_AFTER_MS: u64 = 60_000;

#[derive(Default)]
pub(super) struct Recurring {
    requests: VecDeque<Request>,
    is_proposing: bool,
    /// When the next schedule is due, if that is before the next tick.
    pub(super) due_at: Option<Time>,
    /// Set while the store has no room for the jobs that are due.
    blocked_until: Option<Time>,
    /// Since when the wall clocks have disagreed, or shown an earlier time than a schedule has reached.
    doubted_since: Option<Time>,
}

struct Request {
    id: QueryId,
    from: NodeId,
    may: May,
    asked: ScheduleRequest,
}

/// What the leader does when an entry for schedules is committed.
#[derive(Default)]
pub(super) struct Pending {
    replies: Vec<(QueryId, PendingReply)>,
    /// The queues that get jobs.
    queues: BTreeSet<RoleName>,
    /// Each schedule with its skips before the entry.
    skips: Vec<(String, ScheduleSkips)>,
}

/// The reply that a request gets when its entry is committed.
enum PendingReply {
    Status(String),
    /// The position of the job that has this index in the entry's batch.
    Job(RoleName, usize),
    Removal,
}

/// An entry for schedules that is being assembled.
#[derive(Default)]
struct Draft {
    now_ms: u64,
    steps: Vec<Step>,
    names: BTreeSet<String>,
    batch: BatchBuilder,
    jobs: usize,
    /// The space that the entry needs.
    bytes: u64,
    /// The size of the definitions in the entry.
    set_bytes: u64,
    created: usize,
    pending: Pending,
}

/// A schedule's progress up to the present, and the job to submit if a run is due.
struct CaughtUp {
    progress: Progress,
    job: Option<(StepJob, Message)>,
}

impl Recurring {
    /// Queues a request. Returns a refusal if too many requests are waiting.
    pub(super) fn add(
        &mut self,
        id: QueryId,
        from: NodeId,
        may: &May,
        asked: ScheduleRequest,
    ) -> Option<Reply> {
        if self.requests.len() >= REQUESTS_MAX {
            return Some(Reply::Unavailable(Trouble::Busy));
        }
        let may = may.clone();
        self.requests.push_back(Request {
            id,
            from,
            may,
            asked,
        });
        None
    }

    pub(super) fn into_ids(self) -> impl Iterator<Item = QueryId> {
        self.requests.into_iter().map(|request| request.id)
    }
}

impl Pending {
    pub(super) fn ids(&self) -> impl Iterator<Item = QueryId> {
        self.replies.iter().map(|(id, _)| *id)
    }
}

impl Draft {
    fn is_full(&self) -> bool {
        self.bytes >= BatchBuilder::BYTES_MAX as u64
    }

    fn add(&mut self, name: &str, former: Option<&Schedule>, caught_up: Option<CaughtUp>) {
        let mut step = Step {
            name: name.to_owned(),
            spec: None,
            progress: None,
            job: None,
        };
        if let Some(CaughtUp { progress, job }) = caught_up {
            step.progress = Some(progress);
            if let Some(((job, message), former)) = job.zip(former) {
                step.job = Some(job);
                self.batch.push(&former.spec.queue, &message);
                self.jobs += 1;
                self.bytes += cost_of(&message);
                self.pending.queues.insert(former.spec.queue.clone());
            }
        }
        let skips = former.map(|former| (name.to_owned(), former.progress.skips));
        self.pending.skips.extend(skips);
        self.names.insert(name.to_owned());
        self.steps.push(step);
    }
}

impl Leader<'_> {
    /// Proposes an entry for the requests that wait and the schedules that are due, if there are any.
    pub(super) fn run_schedules(&mut self) -> io::Result<()> {
        let is_ready = self.state.is_ready();
        let own = &mut self.state.recurring;
        own.due_at = None;
        let is_unused = own.requests.is_empty() && self.store.state.schedules.by_name.is_empty();
        if own.is_proposing || !is_ready || is_unused {
            return Ok(());
        }
        own.blocked_until.take_if(|until| *until <= self.now.time);
        let Some(now_ms) = self.trusted_wall_ms() else {
            return Ok(());
        };
        let mut draft = Draft {
            now_ms,
            ..Draft::default()
        };
        self.draft_requests(&mut draft)?;
        if self.state.recurring.blocked_until.is_none() {
            self.draft_due(&mut draft)?;
        }
        if draft.steps.is_empty() {
            let next_ms = self.store.state.schedules.next_ms();
            // A run that is due but was not drafted is blocked.
            // It sets no timer, which would fire at once, and waits for the next tick.
            let wait_ms = next_ms.and_then(|next_ms| next_ms.checked_sub(draft.now_ms + 1));
            let wait = wait_ms.map(|ms| Duration::from_millis(ms + 1));
            // Each tick looks at the wall clocks again, since they may jump.
            let wait = wait.filter(|wait| *wait < TICK);
            // Requests can be left over if `STEPS_MAX` of them have changed nothing.
            let has_requests = !self.state.recurring.requests.is_empty();
            let wait = has_requests.then_some(Duration::ZERO).or(wait);
            self.state.recurring.due_at = wait.map(|wait| self.now.time + wait);
            return Ok(());
        }
        let ids = Vec::from_iter(draft.pending.ids());
        let command = Command::Recur(draft.steps);
        let proposal = Proposal::Recur(draft.pending);
        let is_taken = self.propose(&command, &draft.batch.finish(), proposal)?;
        self.state.recurring.is_proposing = is_taken;
        if !is_taken {
            self.state.recurring.blocked_until = Some(self.now.time + TICK);
            let busy = |id| Output::Reply(id, Reply::Unavailable(Trouble::Busy));
            self.outputs.extend(ids.into_iter().map(busy));
        }
        Ok(())
    }

    /// Reports the skipped runs and answers the requests of a committed entry. `outcomes` has one item for each of the entry's jobs.
    pub(super) fn on_schedules_committed(&mut self, pending: Pending, outcomes: &[Stored]) {
        self.state.recurring.is_proposing = false;
        self.state.changed.extend(pending.queues);
        for (name, before) in pending.skips {
            let schedule = self.store.state.schedules.get(&name);
            let skips = schedule.map(|own| own.progress.skips.since(before));
            let skips = skips.filter(|skips| skips.total() > 0);
            (self.outputs).extend(skips.map(|skips| Output::Skipped(name, skips)));
        }
        for (id, awaited) in pending.replies {
            let reply = match awaited {
                PendingReply::Removal => Reply::Schedule(ScheduleReply::Removed),
                PendingReply::Status(name) => self.schedule_reply(&name, ScheduleReply::Changed),
                PendingReply::Job(queue, index) => match outcomes.get(index) {
                    Some(Stored::At(at) | Stored::Evicting(at)) => {
                        Reply::Schedule(ScheduleReply::Submitted(self.ticket(&queue, at.start)))
                    }
                    Some(Stored::Refused(limit)) => Reply::Limit(*limit),
                    Some(Stored::Duplicate(_)) | None => Reply::Unknown,
                },
            };
            self.outputs.push_back(Output::Reply(id, reply));
        }
    }

    /// The median of the wall clocks. If the clocks disagree or have gone back, this is `None` for as long as a stale report could be the cause.
    ///
    /// After a stall, a keeper's clock seems behind until its old reports are read. Together with one wrong clock, that would decide the median.
    fn trusted_wall_ms(&mut self) -> Option<u64> {
        let now_ms = self.median_wall_ms();
        let all = &self.store.state.schedules;
        let is_odd = all.ahead_of(now_ms + TOLERANCE_MS).next().is_some()
            || !self.do_clocks_agree_on(now_ms);
        let now = self.now.time;
        let since = &mut self.state.recurring.doubted_since;
        *since = is_odd.then(|| since.unwrap_or(now));
        let report_age = Duration::from_millis(REPORT_AGE_MS_MAX);
        (since.is_none_or(|since| now.since(since) >= report_age)).then_some(now_ms)
    }

    /// Adds the waiting requests to the draft. A second request for the same schedule waits for the next entry.
    fn draft_requests(&mut self, draft: &mut Draft) -> io::Result<()> {
        let mut later = VecDeque::new();
        let mut taken = 0;
        for request in std::mem::take(&mut self.state.recurring.requests) {
            if taken == STEPS_MAX || draft.is_full() || draft.names.contains(&request.asked.name) {
                later.push_back(request);
                continue;
            }
            taken += 1;
            let id = request.id;
            match self.draft_request(draft, request)? {
                Ok(awaited) => draft.pending.replies.push((id, awaited)),
                // A leader that was replaced may not know the latest state.
                Err(reply) => self.state.reads.add_reply(id, reply),
            }
        }
        self.state.recurring.requests = later;
        Ok(())
    }

    /// Adds one request to the draft. The inner error is the reply to a request that changes nothing.
    fn draft_request(
        &mut self,
        draft: &mut Draft,
        request: Request,
    ) -> io::Result<Result<PendingReply, Reply>> {
        let Request {
            from, may, asked, ..
        } = request;
        let name = &*asked.name;
        let former = self.store.state.schedules.get(name).cloned();
        let mut change = asked.change;
        if let ScheduleChange::Set(spec) = &mut change {
            spec.timing
                .follow_cron(former.as_ref().map(|own| &own.spec.timing));
        }
        let is_foreign = former.as_ref().is_some_and(|former| {
            let queue = &former.spec.queue;
            !may.send_to(queue) || asked.only_for.as_ref().is_some_and(|own| own != queue)
        });
        Ok(match (change, former) {
            _ if is_foreign => Err(Reply::Schedule(ScheduleReply::Foreign)),
            (ScheduleChange::Set(spec), Some(former)) if former.spec == *spec => {
                Err(self.schedule_reply(name, ScheduleReply::Unchanged))
            }
            (ScheduleChange::Set(spec), Some(former)) if former.spec.queue != spec.queue => {
                Err(Reply::Schedule(ScheduleReply::Invalid(format!(
                    "the schedule {name} belongs to the queue {}: choose another name, or remove that schedule first",
                    former.spec.queue
                ))))
            }
            (ScheduleChange::Set(spec), former) => {
                self.draft_definition(draft, name, former.as_deref(), *spec, from)?
            }
            (_, None) => Err(Reply::Schedule(ScheduleReply::Missing)),
            (ScheduleChange::Pause(is_paused), Some(own))
                if own.progress.is_paused == is_paused =>
            {
                Err(self.schedule_reply(name, ScheduleReply::Unchanged))
            }
            (ScheduleChange::Pause(is_paused), Some(former)) => {
                let mut caught_up = self.catch_up_at_once(draft, name, &former)?;
                caught_up.progress.is_paused = is_paused;
                draft.add(name, Some(&former), Some(caught_up));
                Ok(PendingReply::Status(name.to_owned()))
            }
            (ScheduleChange::RunNow(nonce), Some(former)) => {
                self.draft_extra_job(draft, name, &former, nonce)?
            }
            (ScheduleChange::Remove, Some(_)) => {
                draft.add(name, None, None);
                Ok(PendingReply::Removal)
            }
        })
    }

    fn draft_definition(
        &mut self,
        draft: &mut Draft,
        name: &str,
        former: Option<&Schedule>,
        spec: ScheduleSpec,
        origin: NodeId,
    ) -> io::Result<Result<PendingReply, Reply>> {
        let invalid = |why| Ok(Err(Reply::Schedule(ScheduleReply::Invalid(why))));
        let timetable = match spec.timing.timetable() {
            Ok(timetable) => timetable,
            Err(why) => return invalid(why),
        };
        if timetable.after(draft.now_ms).is_none() {
            let why = "the cron expression never matches: its day does not exist in its month, its year has passed, or daylight saving always skips its hour";
            return invalid(why.to_owned());
        }
        let all = &self.store.state.schedules;
        let bytes = spec.checkpoint_bytes(name);
        let freed = former.map_or(0, |former| former.spec.checkpoint_bytes(name));
        let is_too_many = former.is_none() && all.by_name.len() + draft.created >= SCHEDULES_MAX;
        // The state does not have this draft yet, so its earlier steps are counted separately.
        if is_too_many || all.checkpoint_bytes + draft.set_bytes + bytes > ALL_BYTES_MAX + freed {
            return Ok(Err(Reply::Limit(Limit::Schedules)));
        }
        // The definition takes room in the log, and in the two checkpoints for which a store keeps a reserve.
        if let Err(refusal) = self.admit(draft.bytes + 3 * bytes)? {
            return Ok(Err(refusal));
        }
        draft.bytes += 3 * bytes;
        draft.set_bytes += bytes;
        let mut caught_up = match former {
            Some(former) => self.catch_up_at_once(draft, name, former)?,
            None => {
                draft.created += 1;
                let mut progress = Progress::default();
                // A new schedule has no missed runs.
                progress.cursor_ms = draft.now_ms + 1;
                CaughtUp {
                    progress,
                    job: None,
                }
            }
        };
        if former.is_none_or(|former| former.spec.timing != spec.timing) {
            caught_up.progress.change_to(&timetable);
        }
        draft.add(name, former, Some(caught_up));
        draft
            .steps
            .last_mut()
            .expect("a step was just added to the draft")
            .spec = Some((spec, origin));
        Ok(Ok(PendingReply::Status(name.to_owned())))
    }

    fn draft_extra_job(
        &mut self,
        draft: &mut Draft,
        name: &str,
        schedule: &Schedule,
        nonce: u64,
    ) -> io::Result<Result<PendingReply, Reply>> {
        let Schedule { spec, origin, .. } = schedule;
        let state = &self.store.state;
        // The id makes a repeated request find the job of the first.
        let id = format!("{name}-{nonce:016x}");
        if let Some(position) = state.position_of_id(&spec.queue, &id) {
            let reply = ScheduleReply::Submitted(self.ticket(&spec.queue, position));
            return Ok(Err(Reply::Schedule(reply)));
        }
        if let Some(last) = state.blocking_job(schedule) {
            let reply = ScheduleReply::Unfinished(self.ticket(&last.queue, last.position));
            return Ok(Err(Reply::Schedule(reply)));
        }
        // Scheduled times are whole seconds, and the job's header shows no more than that.
        let time_ms = draft.now_ms - draft.now_ms % 1_000;
        let message = spec.job_for(name, *origin, time_ms, &id);
        if let Err(refusal) = self.admit(draft.bytes + cost_of(&message))? {
            return Ok(Err(refusal));
        }
        let awaited = PendingReply::Job(spec.queue.clone(), draft.jobs);
        let mut progress = schedule.progress.clone();
        self.note_next_job(schedule, &mut progress);
        let is_extra = true;
        let job = Some((StepJob { time_ms, is_extra }, message));
        draft.add(name, Some(schedule), Some(CaughtUp { progress, job }));
        Ok(Ok(awaited))
    }

    /// Adds the schedules that are due, and those that the wall clocks have fallen behind.
    fn draft_due(&mut self, draft: &mut Draft) -> io::Result<()> {
        let all = &self.store.state.schedules;
        let ahead = all.ahead_of(draft.now_ms + TOLERANCE_MS);
        let due =
            (all.due(draft.now_ms)).filter(|name| !self.awaits_worker_report(&all.by_name[*name]));
        let names = ahead.chain(due).take(STEPS_MAX);
        let names: Vec<Arc<str>> = names.cloned().collect();
        let mut counted = 0;
        for name in names {
            if draft.is_full() || counted >= COUNTED_MAX || draft.names.contains(&*name) {
                continue;
            }
            let schedule = Arc::clone(&self.store.state.schedules.by_name[&name]);
            let caught_up = self.catch_up(&name, &schedule, draft.now_ms);
            counted += (caught_up.progress.skips.since(schedule.progress.skips)).total();
            if !self.has_room_for(draft, &caught_up)? {
                // The run stays due. Once there is room, it runs late or counts as missed.
                self.state.recurring.blocked_until = Some(self.now.time + TICK);
                continue;
            }
            draft.add(&name, Some(&schedule), Some(caught_up));
        }
        Ok(())
    }

    /// Calls [`catch_up`](Self::catch_up) for a change that must not wait. If the store has no room for the job, the run counts as missed.
    fn catch_up_at_once(
        &mut self,
        draft: &Draft,
        name: &str,
        schedule: &Schedule,
    ) -> io::Result<CaughtUp> {
        let mut caught_up = self.catch_up(name, schedule, draft.now_ms);
        if !self.has_room_for(draft, &caught_up)? {
            caught_up.job = None;
            caught_up.progress.skips.missed += 1;
        }
        Ok(caught_up)
    }

    fn has_room_for(&mut self, draft: &Draft, caught_up: &CaughtUp) -> io::Result<bool> {
        match &caught_up.job {
            Some((_, message)) => Ok(self.admit(draft.bytes + cost_of(message))?.is_ok()),
            None => Ok(true),
        }
    }

    /// Decides for each run that is due whether it submits a job or is skipped.
    fn catch_up(&self, name: &str, schedule: &Schedule, now_ms: u64) -> CaughtUp {
        let Schedule { spec, origin, .. } = schedule;
        let mut progress = schedule.progress.clone();
        let without_job = |progress| CaughtUp {
            progress,
            job: None,
        };
        let Ok(timetable) = spec.timing.timetable() else {
            // A later release has set a time zone that this one lacks. Runs are missed until a keeper of that release leads.
            progress.cursor_ms = progress.cursor_ms.min(now_ms);
            progress.next_ms = Some(now_ms + MISSED_AFTER_MS);
            return without_job(progress);
        };
        // A smaller difference may be skew between two leaders, and a run that one has counted as missed must not run under the next.
        if progress.cursor_ms > now_ms + TOLERANCE_MS {
            progress.go_back(&timetable, now_ms);
        }
        let Some(due) = progress.pass(&timetable, now_ms) else {
            return without_job(progress);
        };
        let time_ms = due.time_ms;
        // A restored store may have lost the entry in which this run submitted a job.
        // That job must not run again if it has only one attempt.
        let may_have_run = schedule.recovered_ms.is_some_and(|ms| time_ms <= ms);
        if spec.skips_missed && now_ms - time_ms >= MISSED_AFTER_MS
            || may_have_run && spec.job.attempts.is_some_and(|attempts| attempts <= 1)
        {
            progress.skips.missed += 1;
            return without_job(progress);
        }
        // A missed run is not remembered,
        // so it can still run if the clocks were wrong and go back.
        progress.remember(due);
        if self.store.state.blocking_job(schedule).is_some() {
            progress.is_held_up = true;
            progress.skips.overlapping += 1;
            return without_job(progress);
        }
        self.note_next_job(schedule, &mut progress);
        let is_extra = false;
        let message = spec.job_for(name, *origin, time_ms, "");
        CaughtUp {
            progress,
            job: Some((StepJob { time_ms, is_extra }, message)),
        }
    }

    /// Whether a schedule's last job may have ended while there was no leader. Its worker reports to a new leader within one lease.
    fn awaits_worker_report(&self, schedule: &Schedule) -> bool {
        let state = &self.store.state;
        self.time_as_leader() < DEFAULT_LEASE
            && (state.blocking_job(schedule)).is_some_and(|last| state.is_attempted(last))
    }
}

fn cost_of(job: &Message) -> u64 {
    job.as_bytes().len() as u64 + INDEX_BYTES
}
