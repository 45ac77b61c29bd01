//! A worker's jobs, from their arrival to their end, and its room for more.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use rolecast_membership::{NodeId, RoleName};
use rolecast_queue::{Details, JobKey, Report, RunId};
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep};

use super::assembly::{Assembly, BACK_WITHIN, Room, Submission, answer};
use super::detached::Detached;
use super::dispatching::dispatch;
use super::job::Job;
use super::packet::{
    Attend, ChunkEnd, ChunkHead, JobEnd, JobHead, PartName, REASON_BYTES_MAX, REJECTED, ToWorker,
    shorten, unpack,
};
use crate::error::RegisterError;
use crate::node::layer::Core;
use crate::runtime::{encode, watch};
use crate::{Channel, Message, Responder};

/// A program that has taken a job is expected to ask for the next one within this time.
const COMES_WITHIN: Duration = Duration::from_millis(10);
/// How long a slot is kept for the next job of the same client.
const KEPT_FOR: Duration = Duration::from_millis(1);
/// A dropped worker without jobs gives up its role within this time.
const FREE_WITHIN: Duration = Duration::from_millis(250);
/// How many ended keyed jobs are remembered, because requests of clients may still be in flight to them.
const ENDED_MAX: usize = 1_024;

/// A worker's settings.
#[derive(Clone, Copy, Debug)]
pub(super) struct Terms {
    pub(super) at_once: u32,
    /// The least time between the starts of two jobs of the queue.
    pub(super) interval: Option<Duration>,
    pub(super) time_limit: Option<Duration>,
}

impl Default for Terms {
    fn default() -> Self {
        Terms {
            at_once: 1,
            interval: None,
            time_limit: None,
        }
    }
}

/// How a job has ended.
pub(super) enum Ended {
    Done(Bytes),
    Failed(String),
    /// It has failed, and is not to be tried again.
    Rejected(String),
}

impl Ended {
    /// What its client hears.
    pub(super) fn as_answer(&self) -> (JobEnd, &[u8]) {
        match self {
            Ended::Done(result) => (JobEnd::Done, result),
            Ended::Failed(reason) => (JobEnd::Failed(reason.clone()), &[]),
            Ended::Rejected(reason) => (JobEnd::Failed(reason.clone()), REJECTED),
        }
    }
}

/// What the program and the task of one worker share.
pub(super) struct Desk {
    pub(super) core: Core,
    pub(super) queue: RoleName,
    pub(super) dispatcher: Channel,
    pub(super) time_limit: Option<Duration>,
    /// Whether the worker has stopped.
    stops: watch::Sender<bool>,
    state: Mutex<State>,
    assemblies: Mutex<Assemblies>,
    room: Arc<Room>,
    /// There is a job for the program, or there will be none.
    arrived: Notify,
    /// There is something to report to the dispatcher.
    pub(super) changed: Notify,
}

#[derive(Default)]
struct State {
    /// How many jobs the program may have.
    at_once: u32,
    /// Jobs that the program has not taken yet.
    waiting: VecDeque<Waiting>,
    program: Program,
    is_over: bool,
    /// Until when room is kept for the next job of a client whose last one has just ended.
    kept: VecDeque<Instant>,
    /// The next report, except for the number of free slots.
    report: Report,
    details: Details,
}

enum Waiting {
    Single {
        head: JobHead,
        payload: Bytes,
        from: NodeId,
        responder: Responder,
        /// Set if this worker sees to the further attempts.
        detached: Option<Box<Detached>>,
    },
    Keyed {
        assembly: Arc<Assembly>,
        /// The head sent by the client that began the job.
        head: JobHead,
        from: NodeId,
    },
}

/// The keyed jobs that have not ended.
#[derive(Default)]
struct Assemblies {
    by_key: BTreeMap<JobKey, Arc<Assembly>>,
    by_submission: BTreeMap<Submission, Arc<Assembly>>,
    /// The last runs that have ended.
    ended: VecDeque<RunId>,
}

/// Whether the program wants a job.
#[derive(Clone, Copy, Default)]
enum Program {
    /// It has not asked for one yet.
    #[default]
    Away,
    Waits,
    /// It took one at this time, or stopped waiting.
    Left(Instant),
}

impl State {
    /// Until when the program is taken to want a job.
    fn comes_until(&self) -> Option<Instant> {
        match self.program {
            Program::Left(at) => Some(at + COMES_WITHIN),
            _ => None,
        }
    }

    fn wants_jobs(&self, now: Instant) -> bool {
        match self.program {
            Program::Away => false,
            Program::Waits => true,
            Program::Left(at) => now < at + COMES_WITHIN,
        }
    }

    /// How many more jobs it takes.
    fn free(&self, now: Instant) -> u32 {
        let taken = self.report.running + self.waiting.len() as u32;
        match self.is_over || !self.wants_jobs(now) {
            true => 0,
            false => self.at_once.saturating_sub(taken),
        }
    }
}

impl Desk {
    /// Takes up the role of a worker.
    pub(super) async fn open(
        core: &Core,
        queue: RoleName,
        terms: Terms,
    ) -> Result<Arc<Self>, RegisterError> {
        let role = super::role(super::WORKER_PREFIX, &queue)?;
        super::role(super::DISPATCHER_PREFIX, &queue)?;
        let free_by = Instant::now() + FREE_WITHIN;
        let inbox = loop {
            match core.hold(role.clone(), 0).await {
                Err(RegisterError::Held { .. }) if Instant::now() < free_by => sleep(PAUSE).await,
                inbox => break inbox?,
            }
        };
        let desk = Arc::new(Desk {
            core: core.clone(),
            dispatcher: super::dispatcher(core, &queue),
            queue: queue.clone(),
            time_limit: terms.time_limit,
            stops: watch::Sender::new(false),
            assemblies: Mutex::default(),
            room: Arc::new(Room::new(core.limits())),
            state: Mutex::new(State {
                at_once: terms.at_once,
                // A worker starts on the assumption that the program wants jobs.
                program: Program::Left(Instant::now()),
                details: Details {
                    incarnation: core.unique_number(),
                    interval: terms.interval,
                },
                ..State::default()
            }),
            arrived: Notify::new(),
            changed: Notify::new(),
        });
        let (ends, over) = oneshot::channel();
        core.spawn(dispatch(core.clone(), queue.clone(), over));
        core.spawn(super::reports::run(Arc::clone(&desk), inbox, ends));
        Ok(desk)
    }

    /// The next job for the program; `None` if there will be none.
    pub(super) async fn next(self: &Arc<Self>) -> Option<Job> {
        let _waits = Waits::begin(self);
        loop {
            {
                let mut state = self.state();
                if let Some(waiting) = state.waiting.pop_front() {
                    state.report.running += 1;
                    drop(state);
                    return Some(self.hand_over(waiting));
                }
                if state.is_over {
                    return None;
                }
            }
            self.arrived.notified().await;
        }
    }

    /// The program takes a job.
    fn hand_over(self: &Arc<Self>, waiting: Waiting) -> Job {
        match waiting {
            Waiting::Single {
                head,
                payload,
                from,
                responder,
                detached,
            } => {
                let awaited = if head.is_awaited {
                    Awaited::By(responder)
                } else {
                    // Its client may have gone: the job goes on.
                    answer(responder, &JobEnd::Done);
                    detached.map_or(Awaited::Unawaited, Awaited::Detached)
                };
                Job::new(head, payload, from, Arc::clone(self), awaited)
            }
            Waiting::Keyed {
                assembly,
                head,
                from,
            } => {
                let end = Awaited::Keyed(assembly);
                Job::new(head, Bytes::new(), from, Arc::clone(self), end)
            }
        }
    }

    /// A job has ended that the program had.
    pub(super) fn note_end(&self, ended: &Ended, is_followed: bool) {
        let mut state = self.state();
        if is_followed {
            state.kept.push_back(Instant::now() + KEPT_FOR);
        }
        let report = &mut state.report;
        report.running = report.running.saturating_sub(1);
        match ended {
            Ended::Done(_) => report.done += 1,
            Ended::Failed(reason) | Ended::Rejected(reason) => {
                report.failed += 1;
                report.last_failure = shorten(reason.clone(), REASON_BYTES_MAX / 8);
            }
        }
        drop(state);
        self.changed.notify_one();
    }

    /// Sets how many jobs the program may have at once.
    pub(super) fn take_at_once(&self, jobs: u32) {
        let before = std::mem::replace(&mut self.state().at_once, jobs);
        if before != jobs {
            self.changed.notify_one();
        }
    }

    /// Sets the least time between the starts of two jobs.
    pub(super) fn set_interval(&self, interval: Option<Duration>) {
        let before = std::mem::replace(&mut self.state().details.interval, interval);
        if before != interval {
            self.changed.notify_one();
        }
    }

    /// Keeps the slot of a job that is about to be ended without the program, until [`Desk::take_back`].
    pub(super) fn keep_slot(&self) {
        self.state().report.running += 1;
    }

    /// Resolves when the worker has stopped. Cancel safe.
    pub(super) async fn stopped(&self) {
        // `self` owns the sender, so the wait cannot fail.
        let _ = self.stops.subscribe().wait_for(|stops| *stops).await;
    }

    /// Takes no more jobs, and gives back what the program has not taken.
    pub(super) fn stop(self: &Arc<Self>) {
        let mut state = self.state();
        state.is_over = true;
        let waiting = std::mem::take(&mut state.waiting);
        drop(state);
        waiting.into_iter().for_each(|job| self.give_back(job));
        self.stops.send_replace(true);
        self.arrived.notify_one();
        self.changed.notify_one();
    }

    /// Handles a client's message.
    pub(super) fn receive(self: &Arc<Self>, message: Message, now: Instant) {
        let from = message.origin();
        // A malformed message is refused when its responder is dropped.
        let (packet, Some(responder)) = message.into_parts() else {
            return;
        };
        let Some((head, payload)) = unpack::<ToWorker>(&packet) else {
            return;
        };
        match head {
            ToWorker::Job(head) => {
                let job = Waiting::Single {
                    head,
                    payload,
                    from,
                    responder,
                    detached: None,
                };
                self.take_in(job, now);
            }
            ToWorker::Detached(head, retries) => {
                let from = retries.origin;
                let Some(detached) = Detached::new(&self.core, head, retries, payload.clone())
                else {
                    self.state().report.arrived += u64::from(head.is_granted);
                    return answer(responder, &JobEnd::Busy);
                };
                let job = Waiting::Single {
                    head,
                    payload,
                    from,
                    responder,
                    detached: Some(detached),
                };
                self.take_in(job, now);
            }
            ToWorker::Adopt {
                head,
                retries,
                pause_ms,
            } => {
                let job = Detached::new(&self.core, head, retries, payload);
                let Some(job) = job.filter(|_| !*self.stops.borrow()) else {
                    return answer(responder, &JobEnd::Busy);
                };
                job.resubmit(self, Duration::from_millis(pause_ms));
                answer(responder, &JobEnd::Done);
            }
            ToWorker::Attend(head) => self.attend(from, head, responder, now),
            ToWorker::Chunk(head) => self.receive_chunk(from, head, None, payload, responder),
            ToWorker::NamedChunk(head, name) => {
                self.receive_chunk(from, head, Some(name), payload, responder);
            }
            ToWorker::Withdraw { submission } => {
                if let Some(assembly) = self.assembly_of((from, submission)) {
                    assembly.withdraw((from, submission));
                }
                // Its client may have gone.
                let _ = responder.send_reply(Bytes::new());
            }
        }
    }

    fn receive_chunk(
        &self,
        from: NodeId,
        head: ChunkHead,
        name: Option<PartName>,
        chunk: Bytes,
        responder: Responder,
    ) {
        match self.assembly_of((from, head.submission)) {
            Some(assembly) => assembly.receive(from, head, name, chunk, responder),
            // Its client may have gone.
            None => drop(responder.send_reply(encode(&ChunkEnd::NotYet))),
        }
    }

    fn assembly_of(&self, submission: Submission) -> Option<Arc<Assembly>> {
        self.assemblies().by_submission.get(&submission).cloned()
    }

    /// Accepts a job, or gives it back if there is no room.
    fn take_in(self: &Arc<Self>, job: Waiting, now: Instant) {
        let is_granted = match &job {
            Waiting::Single { head, .. } | Waiting::Keyed { head, .. } => head.is_granted,
        };
        let mut state = self.state();
        match is_granted {
            true => state.report.arrived += 1,
            false => drop(state.kept.pop_front()),
        }
        if state.free(now) > 0 {
            state.waiting.push_back(job);
            drop(state);
            self.arrived.notify_one();
        } else {
            drop(state);
            self.give_back(job);
        }
    }

    /// A client takes part in a keyed job, which may begin with that.
    fn attend(self: &Arc<Self>, from: NodeId, head: Attend, responder: Responder, now: Instant) {
        let mut assemblies = self.assemblies();
        let is_over = assemblies.ended.contains(&head.run);
        let open = assemblies.by_key.get(&head.key).cloned();
        let known = open.clone().filter(|open| open.run == head.run);
        let begins = known.is_none();
        let refusal = match () {
            () if !begins => None,
            () if is_over || head.has_sent => Some(JobEnd::Over),
            // The request of the client that begins the job is still in flight.
            () => Some(JobEnd::Busy).filter(|_| !head.begins),
        };
        if let Some(refusal) = refusal {
            drop(assemblies);
            return answer(responder, &refusal);
        }
        let assembly = known.unwrap_or_else(|| {
            let assembly = Arc::new(Assembly::new(
                head.key.clone(),
                head.run,
                Arc::clone(&self.room),
            ));
            let key = head.key.clone();
            assemblies.by_key.insert(key, Arc::clone(&assembly));
            assembly
        });
        let submission = (from, head.submission);
        let visit = assembly.attend(submission, &head, responder);
        if let Some(mut visit) = visit {
            let known = Arc::clone(&assembly);
            assemblies.by_submission.insert(submission, known);
            let assembly = Arc::clone(&assembly);
            self.core.spawn(async move {
                // Its request ends when it is cancelled, and when it is answered.
                let _ = (&mut visit.leaves).await;
                if assembly.note_away(&visit) {
                    sleep(BACK_WITHIN).await;
                    assembly.give_up(&visit);
                }
            });
        }
        drop(assemblies);
        if begins {
            // The dispatcher declared this worker down meanwhile, so its earlier run is over.
            if let Some(earlier) = open {
                earlier.lose();
                self.forget(&earlier);
            }
            let head = JobHead {
                attempt: head.failures.saturating_add(1),
                priority: head.priority,
                is_awaited: true,
                is_granted: true,
                is_followed: false,
            };
            self.take_in(
                Waiting::Keyed {
                    assembly,
                    head,
                    from,
                },
                now,
            );
        }
    }

    /// The worker did not begin with a job: another one may.
    fn give_back(self: &Arc<Self>, job: Waiting) {
        self.hand_back(match job {
            Waiting::Single { responder, .. } => Awaited::By(responder),
            Waiting::Keyed { assembly, .. } => Awaited::Keyed(assembly),
        });
    }

    /// The program gives a job back that it had.
    pub(super) fn take_back(self: &Arc<Self>, job: Awaited) {
        let mut state = self.state();
        state.report.running = state.report.running.saturating_sub(1);
        drop(state);
        self.hand_back(job);
        self.changed.notify_one();
    }

    fn hand_back(self: &Arc<Self>, job: Awaited) {
        match job {
            // Its client may have gone.
            Awaited::By(responder) => answer(responder, &JobEnd::Busy),
            Awaited::Keyed(assembly) => {
                let desk = Arc::clone(self);
                self.core.spawn(async move {
                    assembly.end(&desk.dispatcher, &JobEnd::Again, &[]).await;
                    desk.forget(&assembly);
                });
            }
            Awaited::Detached(job) => job.resubmit(self, Duration::ZERO),
            Awaited::Unawaited => {}
        }
    }

    /// Ends a keyed job that the program had. The receiver, which the program may drop, says whether the clients were told.
    pub(super) fn end_keyed(
        self: &Arc<Self>,
        assembly: Arc<Assembly>,
        ended: Ended,
    ) -> oneshot::Receiver<bool> {
        let (told, hears) = oneshot::channel();
        let desk = Arc::clone(self);
        self.core.spawn(async move {
            let (end, result) = ended.as_answer();
            let has_ended = assembly.end(&desk.dispatcher, &end, result).await;
            desk.forget(&assembly);
            let ended = match has_ended {
                true => ended,
                false => {
                    Ended::Failed("its clients have gone, or send their parts again".to_owned())
                }
            };
            desk.note_end(&ended, false);
            // The program may have gone on.
            let _ = told.send(has_ended);
        });
        hears
    }

    fn forget(&self, assembly: &Arc<Assembly>) {
        let mut assemblies = self.assemblies();
        let known = assemblies.by_key.get(&assembly.key);
        if known.is_some_and(|known| Arc::ptr_eq(known, assembly)) {
            assemblies.by_key.remove(&assembly.key);
        }
        for submission in assembly.submissions() {
            assemblies.by_submission.remove(&submission);
        }
        assemblies.ended.push_front(assembly.run);
        assemblies.ended.truncate(ENDED_MAX);
    }

    /// The dispatcher says that these keyed jobs are not this worker's.
    pub(super) fn lose(&self, keys: &[(JobKey, RunId)]) {
        for (key, run) in keys {
            let assembly = self.assemblies().by_key.get(key).cloned();
            if let Some(assembly) = assembly.filter(|assembly| assembly.run == *run) {
                assembly.lose();
                self.forget(&assembly);
            }
        }
    }

    /// Gives jobs back for which the program does not come.
    pub(super) fn give_back_late(self: &Arc<Self>, now: Instant) {
        let mut state = self.state();
        if !state.wants_jobs(now) {
            let waiting = std::mem::take(&mut state.waiting);
            drop(state);
            waiting.into_iter().for_each(|job| self.give_back(job));
        }
    }

    pub(super) fn report(&self, now: Instant) -> (Report, Details) {
        let mut state = self.state();
        state.kept.retain(|until| *until > now);
        let kept = state.kept.len() as u32;
        let per_second = |interval: Duration| {
            let rate = 1_000_000_000_u128.div_ceil(interval.as_nanos().max(1));
            u32::try_from(rate).unwrap_or(u32::MAX)
        };
        let report = Report {
            free: state.free(now).saturating_sub(kept),
            rate: state.details.interval.map(per_second),
            ..state.report.clone()
        };
        (report, state.details)
    }

    /// The keyed jobs that have not ended here.
    pub(super) fn keys(&self) -> Vec<(JobKey, RunId)> {
        let assemblies = self.assemblies();
        let open = assemblies.by_key.values();
        open.map(|open| (open.key.clone(), open.run)).collect()
    }

    /// When the report may change without any event.
    pub(super) fn changes_at(&self) -> Option<Instant> {
        let state = self.state();
        let kept = state.kept.front().copied();
        state.comes_until().into_iter().chain(kept).min()
    }

    /// Whether the worker has stopped, and all its jobs have ended.
    pub(super) fn is_cleared(&self) -> bool {
        let state = self.state();
        state.is_over && state.report.running == 0
    }

    fn assemblies(&self) -> MutexGuard<'_, Assemblies> {
        // A panic while the lock is held leaves lists that are still well-formed.
        self.assemblies
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        // A panic while the lock is held leaves a list that is still well-formed.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Who waits for the end of a job.
pub(super) enum Awaited {
    /// The client stopped waiting when the program took the job.
    Unawaited,
    /// The same, and this worker sees to the further attempts.
    Detached(Box<Detached>),
    By(Responder),
    /// All clients that send parts of the job, or ask for its result.
    Keyed(Arc<Assembly>),
}

/// The program waits for a job.
struct Waits<'a>(&'a Desk);

impl<'a> Waits<'a> {
    fn begin(desk: &'a Desk) -> Self {
        let mut state = desk.state();
        let was_wanted = state.wants_jobs(Instant::now());
        state.program = Program::Waits;
        drop(state);
        if !was_wanted {
            desk.changed.notify_one();
        }
        Waits(desk)
    }
}

impl Drop for Waits<'_> {
    fn drop(&mut self) {
        self.0.state().program = Program::Left(Instant::now());
    }
}

/// The time between two attempts to take up a role.
const PAUSE: Duration = Duration::from_millis(5);
