//! Programs that work for one queue and submit jobs to it, and the check of what becomes of each job.
//!
//! Whatever breaks, no attempt that a client awaits runs twice, no job has more attempts than its client allowed, no worker has more jobs than it takes, and no keyed job is complete with a part that was withdrawn.
//! When all is healed, every job ends. Then a last round of jobs has to run exactly as their settings say, and no worker may be idle while one of them could start.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use rolecast::simulation::Disk;
use rolecast::{Job, JobError, JobResult, Node, NodeBuilder};
use rolecast_membership::Time;
use rolecast_sim::internal::{Process, Purpose, Stream};
use tokio::time::{sleep, timeout};

use super::electorate::ELECTORS;
use super::watch::Watch;
use crate::check::{Broken, ProcessId};
use crate::scenario::Scenario;
use crate::scenario::plan::Slot;

const QUEUE: &str = "resize";
/// The nodes at further places only relay.
const PLACES: Slot = 5;
/// The worker at this place fails every job at once.
const BROKEN: Slot = 2;
const AT_ONCE: u32 = 3;
const ATTEMPTS: u32 = 3;
const TIME_LIMIT: Duration = Duration::from_secs(6);
const BACK_OFF: Duration = Duration::from_millis(300);
/// Each of the first two places sends a part of a keyed job at this interval.
const KEYED_EVERY: Duration = Duration::from_secs(5);
/// Jobs are submitted until all is healed, and for at least this long.
const BUSY_FOR: Duration = Duration::from_secs(8);
/// Every node has to see every worker for this long before the last round.
const SETTLED: Duration = Duration::from_secs(6);
/// In the last round, a job that could start does so within this time, if a worker is idle.
const STARTS_WITHIN: Duration = Duration::from_secs(1);

/// What a healthy worker does with a job, and how it is submitted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Plain,
    /// It fails once.
    Flaky,
    Rejected,
    /// It exceeds the time limit once.
    Slow,
    /// Its client gives up early.
    Impatient,
}

const KINDS: [Kind; 5] = [
    Kind::Plain,
    Kind::Flaky,
    Kind::Rejected,
    Kind::Slow,
    Kind::Impatient,
];

/// What is known of all programs; cheap to clone.
#[derive(Clone)]
pub(crate) struct Workforce(Arc<Inner>);

struct Inner {
    watch: Watch,
    seed: u64,
    has_electors: bool,
    disk: Disk,
    busy_until: Time,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The last process at each place.
    members: BTreeMap<Slot, Member>,
    jobs: Vec<Submitted>,
    parts: Vec<SentPart>,
    /// How many jobs the workers have said to be done.
    done: u64,
    /// Since when each worker has had no job.
    idle_since: BTreeMap<Slot, Time>,
    settled_since: Option<Time>,
    /// The number of the first job of the last round.
    last_round: Option<usize>,
}

#[derive(Clone)]
struct Member {
    id: ProcessId,
    node: Node,
    process: Process,
}

struct Submitted {
    kind: Kind,
    runs: Vec<Run>,
    /// When its next attempt may start at the latest; `None` while one runs, and after the last one.
    due: Option<Time>,
    /// Whether its client has an answer, or is gone.
    is_over: bool,
    /// Whether its client was told that no worker had begun with it.
    has_not_run: bool,
}

#[derive(Clone, Copy, Debug)]
struct Run {
    attempt: u32,
    slot: Slot,
    began: Time,
    is_done: bool,
}

struct SentPart {
    began: Time,
    /// When its client stopped waiting, or died.
    ended: Option<Time>,
}

/// Records the end of something, also if its process is killed.
pub(super) struct OnEnd<F: Fn()>(pub(super) F);

impl<F: Fn()> Drop for OnEnd<F> {
    fn drop(&mut self) {
        self.0();
    }
}

impl Workforce {
    pub(crate) fn new(watch: &Watch, scenario: &Scenario) -> Self {
        let draws_electors = Stream::new(scenario.seed, Purpose::Operator, 0).index(4) == 0;
        Workforce(Arc::new(Inner {
            watch: watch.clone(),
            seed: scenario.seed,
            has_electors: draws_electors && scenario.nodes >= ELECTORS,
            disk: Disk::default(),
            busy_until: scenario.healed_at().max(Time::ZERO + BUSY_FOR),
            state: Mutex::default(),
        }))
    }

    /// Describes the node at a place.
    pub(crate) fn seat(&self, slot: Slot, builder: NodeBuilder) -> NodeBuilder {
        if self.0.has_electors && slot < ELECTORS {
            let disk = self.0.disk.of_machine(slot.into());
            builder.elector(slot as u8 + 1, ELECTORS as u8).disk(disk)
        } else {
            builder
        }
    }

    /// Starts the programs on a node.
    pub(crate) fn start(&self, id: ProcessId, slot: Slot, node: &Node, process: &Process) {
        if slot >= PLACES {
            return;
        }
        let node = node.clone();
        let process = process.clone();
        let member = Member { id, node, process };
        self.state().members.insert(slot, member.clone());
        let stream = |number: u64| {
            Stream::new(
                self.0.seed,
                Purpose::Workload,
                u64::from(id.0) << 32 | number,
            )
        };
        let process = member.process.clone();
        process.spawn(self.clone().work(member.clone(), slot));
        process.spawn(self.clone().submit_jobs(member.clone(), stream(1)));
        if slot < 2 {
            process.spawn(self.clone().submit_parts(member, slot, stream(2)));
        }
    }

    async fn work(self, member: Member, slot: Slot) {
        let worker = member
            .node
            .worker(QUEUE)
            .at_once(AT_ONCE)
            .time_limit(TIME_LIMIT);
        // The node may have left already.
        let Ok(mut jobs) = worker.await else { return };
        let running = Arc::new(());
        self.state().idle_since.insert(slot, self.0.watch.now());
        while let Some(job) = jobs.next().await {
            self.state().idle_since.remove(&slot);
            if Arc::strong_count(&running) > AT_ONCE as usize {
                self.complain(member.id, "a worker has more jobs than it takes".to_owned());
            }
            let this = self.clone();
            let running = Arc::clone(&running);
            member.process.spawn(async move {
                let outcome = match job.key() {
                    Some(_) => this.merge(member.id, &job).await,
                    None => this.run(member.id, slot, &job).await,
                };
                // The worker's loop has the other reference.
                if Arc::strong_count(&running) == 2 {
                    this.state().idle_since.insert(slot, this.0.watch.now());
                }
                drop(running);
                let is_retried = outcome.as_ref().is_err_and(|reason| *reason != REJECTED);
                if is_retried && job.key().is_none() && job.attempt() < ATTEMPTS {
                    this.state().jobs[number_in(job.payload())].due =
                        Some(this.0.watch.now() + 4 * BACK_OFF);
                }
                this.state().done += u64::from(outcome.is_ok());
                // Its client may have gone.
                let _ = match outcome {
                    Ok(result) => job.done(result).await,
                    Err(REJECTED) => job.reject(REJECTED).await,
                    Err(reason) => job.failed(reason).await,
                };
            });
        }
    }

    async fn run(&self, id: ProcessId, slot: Slot, job: &Job) -> Result<String, &'static str> {
        let number = number_in(job.payload());
        let attempt = job.attempt();
        let (kind, index, is_first) = {
            let mut state = self.state();
            let Submitted {
                kind,
                runs,
                has_not_run,
                due,
                ..
            } = &mut state.jobs[number];
            *due = None;
            let is_repeated = runs.iter().any(|run| run.attempt == attempt);
            if attempt > ATTEMPTS || *has_not_run || is_repeated {
                self.complain(
                    id,
                    format!("job {number} has attempt {attempt} too many, after {runs:?}"),
                );
            }
            let is_first = runs.iter().all(|run| run.slot == BROKEN);
            let began = self.0.watch.now();
            runs.push(Run {
                attempt,
                slot,
                began,
                is_done: false,
            });
            (*kind, runs.len() - 1, is_first)
        };
        match kind {
            _ if slot == BROKEN => return Err("the disk is full"),
            Kind::Flaky if is_first => return Err("the database is down"),
            Kind::Rejected => return Err(REJECTED),
            Kind::Slow if is_first => {
                job.cancelled().await;
                return Err("it was cancelled");
            }
            _ => sleep(Duration::from_millis(number as u64 * 137 % 600)).await,
        }
        self.state().jobs[number].runs[index].is_done = true;
        Ok(format!("{number} {attempt}"))
    }

    async fn merge(&self, id: ProcessId, job: &Job) -> Result<String, &'static str> {
        let mut parts = job.parts();
        let mut merged = Vec::new();
        let mut names = Vec::new();
        let read = async {
            while let Some(part) = parts.next().await {
                names.extend(part.name().map(str::to_owned));
                merged.push(number_in(&part.into_bytes().await.ok()?));
            }
            parts.is_complete().then_some(())
        };
        tokio::select! {
            biased;
            () = job.cancelled() => None,
            read = read => read,
        }
        .ok_or("it is not complete")?;
        let state = self.state();
        let sent = merged.iter().map(|number| &state.parts[*number]);
        let withdrawn = sent.clone().filter_map(|part| part.ended).min();
        if withdrawn.is_some_and(|at| sent.clone().any(|part| at < part.began)) {
            self.complain(
                id,
                format!("the parts {merged:?} are complete, and one had been withdrawn"),
            );
        }
        if merged.len() != 2 || matches!(&names[..], [one, other] if one == other) {
            self.complain(
                id,
                format!("the parts {merged:?} are complete, with the names {names:?}"),
            );
        }
        Ok(format!("{merged:?}"))
    }

    async fn submit_jobs(self, member: Member, mut stream: Stream) {
        while self.0.watch.now() < self.0.busy_until {
            self.submit(&member, *stream.pick(&KINDS));
            sleep(stream.micros(500_000, 4_000_000)).await;
        }
    }

    fn submit(&self, member: &Member, kind: Kind) {
        let mut state = self.state();
        let number = state.jobs.len();
        state.jobs.push(Submitted {
            kind,
            runs: Vec::new(),
            due: Some(self.0.watch.now()),
            is_over: false,
            has_not_run: false,
        });
        drop(state);
        let job = member.node.queue(QUEUE).submit(number.to_string());
        let job = job.attempts(ATTEMPTS).back_off(BACK_OFF..4 * BACK_OFF);
        let job = match kind {
            Kind::Impatient => job.timeout(Duration::from_millis(number as u64 * 53 % 500 + 1)),
            _ => job,
        };
        let this = self.clone();
        let id = member.id;
        let ended = self.clone();
        let on_end = OnEnd(move || ended.state().jobs[number].is_over = true);
        member.process.spawn(async move {
            let end = job.await;
            if !this.state().is_true(number, &end) {
                let runs = this.state().jobs[number].runs.clone();
                this.complain(
                    id,
                    format!("job {number} ends with {end:?}, after {runs:?}"),
                );
            }
            drop(on_end);
        });
    }

    /// Sends a part of each keyed job; now and then it gives up early, and sends the part again.
    async fn submit_parts(self, member: Member, slot: Slot, mut stream: Stream) {
        while self.0.watch.now() < self.0.busy_until {
            let day = self.0.watch.now().as_micros() / KEYED_EVERY.as_micros() as u64;
            let job = member.node.queue(QUEUE).job(day.to_string()).parts(2);
            let job = if day.is_multiple_of(3) {
                job.part(slot.to_string())
            } else {
                job
            };
            let this = self.clone();
            let late = stream.micros(0, 2_000_000);
            let early_us = stream.micros(1_000, 1_000_000);
            let early = stream.percent(50).then_some(early_us);
            member.process.spawn(async move {
                sleep(late).await;
                for patience in early.into_iter().chain([KEYED_EVERY]) {
                    let began = this.0.watch.now();
                    let number = this.state().parts.len();
                    this.state().parts.push(SentPart { began, ended: None });
                    let on_end =
                        OnEnd(|| this.state().parts[number].ended = Some(this.0.watch.now()));
                    let result = job
                        .clone()
                        .timeout(patience)
                        .submit_all(|| [number.to_string()])
                        .await;
                    drop(on_end);
                    if result.is_ok() {
                        return;
                    }
                    sleep(Duration::from_millis(1)).await;
                }
            });
            sleep(KEYED_EVERY).await;
        }
    }

    /// What is still missing after all is healed. Begins the last round when nothing else is.
    pub(crate) async fn lacks(&self) -> Option<&'static str> {
        let now = self.0.watch.now();
        let mut members = self.state().members.clone();
        members.retain(|_, member| !member.process.is_dead());
        let has_electors = (0..ELECTORS).all(|slot| members.contains_key(&slot));
        if self.0.has_electors && !has_electors {
            // They may never have founded a group.
            return None;
        }
        self.check_liveness(&members, now);
        if now < self.0.busy_until || self.state().jobs.iter().any(|job| !job.is_over) {
            return Some("a job does not end");
        }
        if self.state().last_round.is_some() {
            return self.judge_last_round(&members);
        }
        if !self.is_settled(&members).await {
            self.state().settled_since = None;
            return Some("a node does not see the queue as it is");
        }
        let mut state = self.state();
        if now.since(*state.settled_since.get_or_insert(now)) >= SETTLED {
            state.last_round = Some(state.jobs.len());
            drop(state);
            let clients = members.values().cycle();
            let kinds = KINDS.into_iter().filter(|kind| *kind != Kind::Impatient);
            clients
                .zip(kinds)
                .for_each(|(member, kind)| self.submit(member, kind));
        }
        Some("the last round does not begin")
    }

    /// Complains if a job of the last round waits while a worker is idle that has not failed it.
    fn check_liveness(&self, members: &BTreeMap<Slot, Member>, now: Time) {
        let state = self.state();
        let last_round = &state.jobs[state.last_round.unwrap_or(state.jobs.len())..];
        for (slot, member) in members {
            for job in last_round
                .iter()
                .filter(|job| job.runs.iter().all(|run| run.slot != *slot))
            {
                if let Some((due, idle_since)) = job.due.zip(state.idle_since.get(slot))
                    && now > due.max(*idle_since) + STARTS_WITHIN
                {
                    let what = format!(
                        "this worker is idle, and a {:?} job could start after {:?}",
                        job.kind, job.runs
                    );
                    self.complain(member.id, what);
                }
            }
        }
    }

    /// Whether every node sees every worker, and no job.
    async fn is_settled(&self, members: &BTreeMap<Slot, Member>) -> bool {
        for member in members.values() {
            // A node that is held up does not answer.
            let queues = timeout(SETTLED, member.node.queues())
                .await
                .unwrap_or_default();
            let Some(queue) = queues.first() else {
                return false;
            };
            if queue.done_total > self.state().done {
                self.complain(
                    member.id,
                    format!("{} are said to be done", queue.done_total),
                );
            }
            let jobs = queue.waiting + queue.retrying + queue.running;
            if queue.is_partial || jobs > 0 || queue.workers.len() != members.len() {
                return false;
            }
        }
        true
    }

    /// Without faults, each job runs as often as it has to, after its pauses, and never twice in a row at the broken worker.
    fn judge_last_round(&self, members: &BTreeMap<Slot, Member>) -> Option<&'static str> {
        let state = self.state();
        let healthy = members.iter().find(|(slot, _)| **slot != BROKEN)?.1;
        for job in &state.jobs[state.last_round?..] {
            let runs = &job.runs;
            let good = runs.iter().filter(|run| run.slot != BROKEN).count();
            let wanted = if matches!(job.kind, Kind::Plain | Kind::Rejected) {
                1
            } else {
                2
            };
            let is_hasty = runs.windows(2).any(|pair| {
                let stays = pair[0].slot == pair[1].slot && members.len() > 1;
                stays || pair[1].began.since(pair[0].began) < BACK_OFF
            });
            if good > wanted || is_hasty {
                self.complain(
                    healthy.id,
                    format!("a {:?} job of the last round has run as {runs:?}", job.kind),
                );
            }
            if good < wanted && runs.len() < ATTEMPTS as usize {
                return Some("a job of the last round is not retried");
            }
        }
        None
    }

    fn complain(&self, process: ProcessId, what: String) {
        self.0.watch.complain(process, Broken::Jobs { what });
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    /// Whether a client was told the truth.
    fn is_true(&mut self, number: usize, end: &Result<JobResult, JobError>) -> bool {
        let job = &mut self.jobs[number];
        match end {
            Ok(result) => {
                let mut runs = job.runs.iter();
                result.payload == format!("{number} {}", result.attempts)
                    && runs.any(|run| run.is_done && run.attempt == result.attempts)
            }
            Err(error) if !error.may_have_run() => {
                job.has_not_run = true;
                job.runs.is_empty()
            }
            Err(JobError::Failed {
                attempts, reason, ..
            }) => *attempts == ATTEMPTS || reason == REJECTED || job.kind == Kind::Impatient,
            Err(JobError::WorkerLost { attempts, .. }) => *attempts == ATTEMPTS,
            Err(JobError::TooLate { .. }) => job.kind == Kind::Impatient,
            Err(_) => true,
        }
    }
}

const REJECTED: &str = "that is no photo";

fn number_in(payload: &[u8]) -> usize {
    let number = std::str::from_utf8(payload)
        .ok()
        .and_then(|text| text.parse().ok());
    number.expect("every payload is a number")
}
