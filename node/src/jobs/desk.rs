//! A worker's capacity for jobs, and its reports to the dispatcher.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use rolecast_membership::{NodeId, RoleName};
use rolecast_queue::{Answer, JobKey, Query, Report, RunId};
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep, sleep_until};

use super::assembly::{Assembly, BACK_WITHIN, Room, Submission, answer};
use super::dispatching::dispatch;
use super::packet::{
    Attend, ChunkEnd, JobEnd, JobHead, REASON_BYTES_MAX, ToWorker, pack, shorten, unpack,
};
use super::worker::Job;
use crate::calls::responder::Responder;
use crate::channel::Channel;
use crate::driver::shared::Shared;
use crate::error::RegisterError;
use crate::inbox::message::Message;
use crate::inbox::register::hold;
use crate::inbox::{Inbox, InboxItem};
use crate::runtime::encode;
use crate::runtime::together::Together;

/// A program that has taken a job is expected to ask for the next one within this time.
const COMES_WITHIN: Duration = Duration::from_millis(10);
/// While no client waits, free slots are reported at this interval.
const UNWANTED_EVERY: Duration = Duration::from_millis(2);
/// How long a slot is kept for the next job of the same client.
const KEPT_FOR: Duration = Duration::from_millis(1);
/// The interval of reports that only update the statistics.
const FIGURES_EVERY: Duration = Duration::from_millis(100);
/// How long a worker counts as newly started.
const NEW_FOR: Duration = Duration::from_secs(2);
/// The interval of reports when nothing has changed.
const REPORT_EVERY: Duration = Duration::from_secs(5);
/// A dropped worker without jobs gives up its role within this time.
const FREE_WITHIN: Duration = Duration::from_millis(250);
/// How many ended keyed jobs are remembered, because requests of clients may still be in flight to them.
const ENDED_MAX: usize = 1_024;
/// The most inbox items that one turn handles.
const ITEMS_MAX: usize = 64;

/// A worker's settings.
#[derive(Clone, Copy, Debug)]
pub(super) struct Terms {
    pub(super) at_once: u32,
    pub(super) rate: Option<u32>,
}

impl Default for Terms {
    fn default() -> Self {
        Terms {
            at_once: 1,
            rate: None,
        }
    }
}

/// How a job has ended.
pub(super) enum Ended {
    Done,
    Failed(String),
}

impl Ended {
    /// What its client hears.
    pub(super) fn as_answer(&self) -> JobEnd {
        match self {
            Ended::Done => JobEnd::Done,
            Ended::Failed(reason) => JobEnd::Failed(reason.clone()),
        }
    }
}

/// What the program and the task of one worker share.
pub(super) struct Desk {
    pub(super) shared: Arc<Shared>,
    dispatcher: Channel,
    /// The limit on jobs started per second by all workers, if this worker sets one.
    rate: Option<u32>,
    state: Mutex<State>,
    assemblies: Mutex<Assemblies>,
    room: Arc<Room>,
    /// There is a job for the program, or there will be none.
    arrived: Notify,
    /// There is something to report to the dispatcher.
    changed: Notify,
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
}

enum Waiting {
    Single {
        head: JobHead,
        payload: Bytes,
        from: NodeId,
        responder: Responder,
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
        shared: &Arc<Shared>,
        queue: RoleName,
        terms: Terms,
    ) -> Result<Arc<Self>, RegisterError> {
        let role = super::role(super::WORKER_PREFIX, &queue)?;
        let free_by = Instant::now() + FREE_WITHIN;
        let inbox = loop {
            match hold(shared, role.clone(), 0).await {
                Err(RegisterError::Held { .. }) if Instant::now() < free_by => sleep(PAUSE).await,
                inbox => break inbox?,
            }
        };
        let desk = Arc::new(Desk {
            shared: Arc::clone(shared),
            dispatcher: super::dispatcher(shared, &queue),
            rate: terms.rate,
            assemblies: Mutex::default(),
            room: Arc::new(Room::new(&shared.limits)),
            state: Mutex::new(State {
                at_once: terms.at_once,
                // A worker starts on the assumption that the program wants jobs.
                program: Program::Left(Instant::now()),
                ..State::default()
            }),
            arrived: Notify::new(),
            changed: Notify::new(),
        });
        let (ends, over) = oneshot::channel();
        shared.spawn(dispatch(Arc::clone(shared), queue.clone(), over));
        shared.spawn(attend(Arc::clone(&desk), inbox, ends));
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
            } if head.is_awaited => {
                let end = Awaited::By(responder);
                Job::new((head, payload), from, Arc::clone(self), end)
            }
            Waiting::Single {
                head,
                payload,
                from,
                responder,
            } => {
                // Its client may have gone: the job goes on.
                let _ = responder.send_reply(pack(&JobEnd::Done, &[]));
                Job::new((head, payload), from, Arc::clone(self), Awaited::Unawaited)
            }
            Waiting::Keyed {
                assembly,
                head,
                from,
            } => {
                let end = Awaited::Together(assembly);
                Job::new((head, Bytes::new()), from, Arc::clone(self), end)
            }
        }
    }

    /// A job has ended that the program had.
    pub(super) fn note_end(&self, ended: Ended, is_followed: bool) {
        let mut state = self.state();
        if is_followed {
            state.kept.push_back(Instant::now() + KEPT_FOR);
        }
        let report = &mut state.report;
        report.running = report.running.saturating_sub(1);
        match ended {
            Ended::Done => report.done += 1,
            Ended::Failed(reason) => {
                report.failed += 1;
                report.last_failure = shorten(reason, REASON_BYTES_MAX / 8);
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

    /// Takes no more jobs, and gives back what the program has not taken.
    pub(super) fn stop(self: &Arc<Self>) {
        let mut state = self.state();
        state.is_over = true;
        let waiting = std::mem::take(&mut state.waiting);
        drop(state);
        waiting.into_iter().for_each(|job| self.give_back(job));
        self.arrived.notify_one();
        self.changed.notify_one();
    }

    /// Handles a client's message.
    fn receive(self: &Arc<Self>, message: Message, now: Instant) {
        let from = message.origin();
        // A malformed message is refused when its responder is dropped.
        let (packet, Some(responder)) = message.into_parts() else {
            return;
        };
        match unpack::<ToWorker>(&packet) {
            Some((ToWorker::Job(head), payload)) => self.take_in(
                Waiting::Single {
                    head,
                    payload,
                    from,
                    responder,
                },
                now,
            ),
            Some((ToWorker::Attend(head), _)) => self.attend(from, head, responder, now),
            Some((ToWorker::Chunk(head), chunk)) => {
                let submission = (from, head.submission);
                let assembly = self.assemblies().by_submission.get(&submission).cloned();
                match assembly {
                    Some(assembly) => {
                        assembly.receive(submission, head, chunk, responder, &self.room);
                    }
                    // Its client may have gone.
                    None => drop(responder.send_reply(encode(&ChunkEnd::NotYet))),
                }
            }
            None => {}
        }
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
            let assembly = Arc::new(Assembly::new(head.key.clone(), head.run));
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
            self.shared.spawn(async move {
                if (&mut visit.leaves).await.is_ok() {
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
                attempt: 1,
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
            Waiting::Keyed { assembly, .. } => Awaited::Together(assembly),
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
            Awaited::Together(assembly) => {
                let desk = Arc::clone(self);
                self.shared.spawn(async move {
                    assembly.end(&desk.dispatcher, &JobEnd::Again, &[]).await;
                    desk.forget(&assembly);
                });
            }
            Awaited::Unawaited => {}
        }
    }

    /// Ends a keyed job that the program had. The receiver, which the program may drop, says whether the clients were told.
    pub(super) fn end_keyed(
        self: &Arc<Self>,
        assembly: Arc<Assembly>,
        ended: Ended,
        result: Bytes,
    ) -> oneshot::Receiver<bool> {
        let (told, hears) = oneshot::channel();
        let desk = Arc::clone(self);
        self.shared.spawn(async move {
            let end = ended.as_answer();
            let has_ended = assembly.end(&desk.dispatcher, &end, &result).await;
            desk.forget(&assembly);
            let ended = match has_ended {
                true => ended,
                false => Ended::Failed("another worker has the job".to_owned()),
            };
            desk.note_end(ended, false);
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
    fn lose(&self, keys: &[(JobKey, RunId)]) {
        for (key, run) in keys {
            let assembly = self.assemblies().by_key.get(key).cloned();
            if let Some(assembly) = assembly.filter(|assembly| assembly.run == *run) {
                assembly.lose();
                self.forget(&assembly);
            }
        }
    }

    /// Gives jobs back for which the program does not come.
    fn give_back_late(self: &Arc<Self>, now: Instant) {
        let mut state = self.state();
        if !state.wants_jobs(now) {
            let waiting = std::mem::take(&mut state.waiting);
            drop(state);
            waiting.into_iter().for_each(|job| self.give_back(job));
        }
    }

    fn report(&self, now: Instant) -> Report {
        let mut state = self.state();
        state.kept.retain(|until| *until > now);
        let kept = state.kept.len() as u32;
        Report {
            free: state.free(now).saturating_sub(kept),
            rate: self.rate,
            ..state.report.clone()
        }
    }

    /// The keyed jobs that have not ended here.
    fn keys(&self) -> Vec<(JobKey, RunId)> {
        let assemblies = self.assemblies();
        let open = assemblies.by_key.values();
        open.map(|open| (open.key.clone(), open.run)).collect()
    }

    /// When the report may change without any event.
    fn changes_at(&self) -> Option<Instant> {
        let state = self.state();
        let kept = state.kept.front().copied();
        state.comes_until().into_iter().chain(kept).min()
    }

    /// Whether the worker has stopped, and all its jobs have ended.
    fn is_cleared(&self) -> bool {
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
    By(Responder),
    /// All clients that send parts of the job, or ask for its result.
    Together(Arc<Assembly>),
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

/// Takes jobs in, and tells the dispatcher how many more there may be, until the worker has stopped and all its jobs have ended.
async fn attend(desk: Arc<Desk>, mut inbox: Inbox, _ends: oneshot::Sender<()>) {
    let Ok(mut dispatchers) = desk.dispatcher.holder_changes() else {
        return;
    };
    let mut closed = desk.shared.watch_closed();
    let mut stopping = desk.shared.watch_stopping();
    let mut is_stopping = false;
    let mut items = Vec::new();
    let mut telling = Together::new();
    let mut reports = Reports::new();
    loop {
        let now = Instant::now();
        desk.give_back_late(now);
        let report = desk.report(now);
        let news_at = reports.due_at(&desk, &report, now);
        if !reports.is_in_flight && news_at.is_some_and(|at| at <= now) {
            let full = reports.begin(&desk, report, now);
            telling.push(tell(desk.dispatcher.clone(), full));
        }
        if desk.is_cleared() && !reports.is_in_flight {
            return;
        }
        let look_at = desk.changes_at().filter(|at| *at > now);
        let news_at = news_at.filter(|at| *at > now);
        let look_at = look_at
            .into_iter()
            .chain(news_at)
            .fold(reports.refresh_at, Instant::min);
        tokio::select! {
            biased;
            _ = closed.wait_for(|closed| *closed) => return desk.stop(),
            _ = stopping.wait_for(|stopping| *stopping), if !is_stopping => {
                is_stopping = true;
                desk.stop();
            }
            taken = inbox.next_many(&mut items, ITEMS_MAX) => {
                if taken == 0 {
                    return desk.stop();
                }
                let now = Instant::now();
                for item in items.drain(..) {
                    if let InboxItem::Message(message) = item {
                        desk.receive(message, now);
                    }
                }
            }
            heard = telling.next() => {
                reports.is_in_flight = false;
                for answer in heard {
                    reports.on_answer(&desk, answer);
                }
            }
            // Another dispatcher knows nothing yet.
            change = dispatchers.next() => match change {
                Some(_) => reports.told = None,
                None => return desk.stop(),
            },
            () = desk.changed.notified() => {}
            () = sleep_until(look_at) => reports.refresh_if_due(Instant::now()),
        }
    }
}

/// What a worker has reported to its dispatcher, and when the next report is due.
struct Reports {
    /// The last report; `None` if a full report is due.
    told: Option<Report>,
    told_at: Instant,
    /// Whether a report awaits its answer.
    is_in_flight: bool,
    /// Whether the dispatcher's last answer asked for free workers.
    is_wanted: bool,
    /// Until then, full reports are more frequent: peers may learn late that a previous worker of this node has gone, and forget this worker with it.
    new_until: Instant,
    /// When the next full report is due.
    refresh_at: Instant,
}

impl Reports {
    fn new() -> Self {
        Reports {
            told: None,
            told_at: Instant::now(),
            is_in_flight: false,
            is_wanted: true,
            new_until: Instant::now() + NEW_FOR,
            refresh_at: Instant::now() + FIGURES_EVERY,
        }
    }

    /// When `report` should be sent; `None` if the dispatcher already has it.
    fn due_at(&self, desk: &Desk, report: &Report, now: Instant) -> Option<Instant> {
        match &self.told {
            None => Some(now),
            Some(told) if told == report => None,
            Some(_) if desk.is_cleared() => Some(now),
            Some(told) if is_urgent(told, report) => Some(match self.is_wanted {
                true => now,
                false => self.told_at + UNWANTED_EVERY,
            }),
            Some(_) => Some(self.told_at + FIGURES_EVERY),
        }
    }

    /// Records `report` as sent, and returns what to send.
    fn begin(&mut self, desk: &Desk, report: Report, now: Instant) -> Report {
        // A full report lists the worker's keyed jobs, and the answer says which of them the worker has lost.
        let keys = self.told.is_none().then(|| desk.keys());
        let full = Report {
            keys,
            ..report.clone()
        };
        if full.keys.is_some() {
            self.schedule_refresh(now);
        }
        (self.told, self.told_at, self.is_in_flight) = (Some(report), now, true);
        full
    }

    fn on_answer(&mut self, desk: &Arc<Desk>, answer: Option<Answer>) {
        match answer {
            Some(Answer::Noted { lost, is_wanted }) => {
                desk.lose(&lost);
                self.is_wanted = is_wanted;
            }
            _ => self.told = None,
        }
    }

    fn refresh_if_due(&mut self, now: Instant) {
        if now >= self.refresh_at {
            self.told = None;
            self.schedule_refresh(now);
        }
    }

    fn schedule_refresh(&mut self, now: Instant) {
        self.refresh_at = now
            + match now < self.new_until {
                true => FIGURES_EVERY,
                false => REPORT_EVERY,
            };
    }
}

/// Whether a report is urgent: the dispatcher underestimates the worker's free slots, or grants slots that the worker does not have.
fn is_urgent(told: &Report, report: &Report) -> bool {
    let arrived = report.arrived.saturating_sub(told.arrived);
    let believed = u64::from(told.free).saturating_sub(arrived);
    let free = u64::from(report.free);
    match free {
        0 => believed > 0,
        _ => free > believed && free >= 2 * believed,
    }
}

/// Sends a report to the dispatcher; `None` if it may not have arrived.
async fn tell(dispatcher: Channel, report: Report) -> Option<Answer> {
    super::ask(&dispatcher, &Query::Report(report), Duration::ZERO).await
}

/// The time between two attempts to take up a role.
const PAUSE: Duration = Duration::from_millis(5);
