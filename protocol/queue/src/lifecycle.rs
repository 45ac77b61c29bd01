//! The lifecycle of a job: what follows each of its attempts.
//!
//! Every kind of job has this lifecycle, and the kinds differ in who holds it.
//!
//! | kind | holder |
//! | --- | --- |
//! | plain | its client |
//! | keyed | each of its clients |
//! | kept | the keepers' log, from which the leader [resumes](Lifecycle::resume) it for each decision |
//!
//! ```text
//!             ┌──────────── not begun, or its worker is gone ───┐
//!             ▼                                                 │
//! Scheduled ► Waiting ───────────── a slot is granted ─────► Running ──► Done
//!             ▲                                                 │ │
//!             └── the pause is over ── Retrying ◄── it fails ───┘ └────► Failed
//! ```
//!
//! A job that has not ended can also be cancelled, or expire.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use rolecast_membership::NodeId;
use serde::{Deserialize, Serialize};

use crate::retry::{BackOff, FailedWorkers, Restriction};
use crate::worker_id::WorkerId;

/// The default for the maximum number of attempts in memory, and for those of a kept job that end with the death of its worker.
pub const DEFAULT_ATTEMPTS: u32 = 3;
/// The default for the maximum number of attempts of a kept job. With the default back-off, they last about three hours.
const KEPT_ATTEMPTS: u32 = 30;
/// How long a new leader waits to hear of a kept attempt whose worker is not in the log.
///
/// A guess: several times as long as an election and the detection of a crash take.
pub const GRACE_PERIOD: Duration = Duration::from_secs(10);

/// Where a job is in its lifecycle.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[non_exhaustive]
pub enum JobPhase {
    /// Its delay is not over.
    Scheduled,
    /// It waits for a free worker, or for an earlier job of its group.
    #[default]
    Waiting,
    /// A worker has it.
    Running,
    /// An attempt has failed, and the back-off before the next one is not over.
    Retrying,
    /// It has a result.
    Done,
    /// Its last attempt has failed, or a worker has rejected it.
    Failed,
    /// It was cancelled, purged or rescheduled.
    Cancelled,
    /// Its deadline, its timeout or its time to live has passed.
    Expired,
}

/// What is known of a job at one moment.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct JobStatus {
    /// Where it is in its lifecycle.
    pub phase: JobPhase,
    /// The number of the attempt that is running, or else of the last one; 0 before the first.
    pub attempt: u32,
    /// The worker that runs it, or that has done it.
    pub worker: Option<NodeId>,
    /// What is left of its delay or its back-off.
    pub due_in: Option<Duration>,
    /// Why its last failed attempt has failed.
    pub last_error: Option<String>,
}

/// How one attempt has ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// The program has given this result.
    Done(Bytes),
    /// The program has reported a failure, or has dropped the job.
    Failed(String),
    /// The program has said that the job can never succeed.
    Rejected(String),
    /// The program has died, as the node says that spoke for it.
    Crashed(String),
    /// The worker's node is gone. It may have done the job.
    Lost,
    /// The attempt has to start over through no fault of the job or its worker.
    Interrupted {
        /// Whether it counts nevertheless, because the program may have had all that it needs to do the job.
        is_counted: bool,
    },
    /// No program has begun it, or one has given it back.
    Returned,
}

/// What follows an attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    /// The job is done, with this result.
    Finish(Bytes),
    /// The attempt counts, and the next one follows after a pause.
    Retry(Duration),
    /// The attempt does not count, and the job waits again.
    Requeue,
    /// The job has failed.
    GiveUp,
}

/// How often and how soon a job is tried again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RetryPolicy {
    /// The maximum number of attempts that count.
    pub attempts: u32,
    /// The maximum number of them that end with the death of the worker.
    pub crashes: u32,
    /// The pauses after failures.
    pub back_off: BackOff,
    /// Whether the job must run at least once. Otherwise a job with one attempt runs at most once.
    pub is_at_least_once: bool,
}

/// An attempt that has failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// Its worker.
    pub worker: NodeId,
    /// Its number.
    pub attempt: u32,
    /// What its worker has said; `None` if that has lost the job or is gone.
    pub reason: Option<String>,
}

/// The state of one job.
#[derive(Clone, Debug)]
pub struct Lifecycle {
    policy: RetryPolicy,
    phase: JobPhase,
    /// How many attempts have failed.
    failures: u32,
    /// How many of those have ended with the death of the worker.
    crashes: u32,
    /// The worker of the attempt that is running, or of the last one.
    worker: Option<WorkerId>,
    restriction: Restriction,
    last_failure: Option<Failure>,
    /// The last failure that has a reason, if that is an earlier one.
    explained_failure: Option<Failure>,
    may_have_run: bool,
}

impl RetryPolicy {
    /// The policy of a job in memory.
    #[must_use]
    pub fn in_memory(attempts: Option<u32>, back_off: Option<BackOff>) -> Self {
        let attempts = attempts.unwrap_or(DEFAULT_ATTEMPTS).max(1);
        RetryPolicy {
            attempts,
            crashes: attempts,
            back_off: back_off.unwrap_or(BackOff::DEFAULT),
            is_at_least_once: false,
        }
    }

    /// The policy of a kept job. By default it outlasts an outage of what it depends on, but takes only a few workers down.
    #[must_use]
    pub fn kept(attempts: Option<u32>, back_off: Option<BackOff>) -> Self {
        let pauses = Duration::from_secs(1)..Duration::from_secs(600);
        RetryPolicy {
            attempts: attempts.unwrap_or(KEPT_ATTEMPTS).max(1),
            is_at_least_once: true,
            ..Self::in_memory(attempts, back_off.or(Some(BackOff::doubling(pauses))))
        }
    }
}

impl Lifecycle {
    /// A job that waits for its first attempt.
    #[must_use]
    pub fn new(policy: RetryPolicy) -> Self {
        Lifecycle::resume(policy, 0, 0, FailedWorkers::default(), false)
    }

    /// A job that waits after so many failed attempts, of which `crashes` have ended with the death of the worker.
    #[must_use]
    pub fn resume(
        policy: RetryPolicy,
        failures: u32,
        crashes: u32,
        failed_workers: FailedWorkers,
        is_suspect: bool,
    ) -> Self {
        let mut lifecycle = Lifecycle {
            policy,
            phase: JobPhase::Waiting,
            failures,
            crashes,
            worker: None,
            restriction: Restriction {
                is_last: false,
                failed_workers,
                is_suspect,
                is_isolated: is_suspect && crashes > 1,
            },
            last_failure: None,
            explained_failure: None,
            may_have_run: failures > 0,
        };
        lifecycle.restrict_last_attempt();
        lifecycle
    }

    /// The job has a slot at a worker, so its next attempt begins.
    pub fn on_granted(&mut self, worker: impl Into<WorkerId>) {
        rolecast_membership::invariant!(
            !self.phase.has_ended(),
            "a job that has ended gets no slot"
        );
        self.phase = JobPhase::Running;
        self.worker = Some(worker.into());
    }

    /// Decides what follows the attempt that is running.
    ///
    /// `workers` are some of the queue's workers, as for [`FailedWorkers::add`], and `random` is the jitter of a pause.
    pub fn on_outcome(&mut self, outcome: Outcome, workers: &[WorkerId], random: u16) -> Decision {
        let runs_once = self.policy.attempts == 1 && !self.policy.is_at_least_once;
        self.may_have_run |= outcome != Outcome::Returned;
        if matches!(
            outcome,
            Outcome::Failed(_) | Outcome::Crashed(_) | Outcome::Lost
        ) {
            let restriction = &mut self.restriction;
            let has_died = !matches!(outcome, Outcome::Failed(_));
            restriction.is_isolated = has_died && restriction.is_suspect;
            restriction.is_suspect = has_died;
            self.crashes = self.crashes.saturating_add(has_died.into());
            if let Some(worker) = self.worker {
                restriction.failed_workers.add(worker, workers);
            }
        }
        match outcome {
            Outcome::Done(result) => {
                self.phase = JobPhase::Done;
                Decision::Finish(result)
            }
            Outcome::Failed(reason) | Outcome::Crashed(reason) => {
                let back_off = self.policy.back_off.pause(self.attempt(), random);
                self.fail(Some(reason), back_off)
            }
            Outcome::Rejected(reason) => {
                self.count_failure(Some(reason));
                self.give_up()
            }
            Outcome::Lost => self.fail(None, Duration::ZERO),
            Outcome::Interrupted { is_counted } if is_counted || runs_once => {
                self.fail(None, Duration::ZERO)
            }
            Outcome::Interrupted { .. } | Outcome::Returned => {
                self.phase = JobPhase::Waiting;
                Decision::Requeue
            }
        }
    }

    /// The pause before the next attempt is over.
    pub fn on_due(&mut self) {
        if self.phase == JobPhase::Retrying {
            self.phase = JobPhase::Waiting;
        }
    }

    /// The job's time is over. Returns the attempt that this cuts short, if one is running.
    pub fn on_timeout(&mut self) -> Option<u32> {
        self.end_early(JobPhase::Expired)
    }

    /// The job is cancelled. Returns the attempt that this cuts short, if one is running.
    pub fn on_cancelled(&mut self) -> Option<u32> {
        self.end_early(JobPhase::Cancelled)
    }

    /// Where the job is in its lifecycle.
    #[must_use]
    pub fn phase(&self) -> JobPhase {
        self.phase
    }

    /// The number of the attempt that is running, or else of the next one.
    #[must_use]
    pub fn attempt(&self) -> u32 {
        self.failures.saturating_add(1)
    }

    /// The workers at which the next attempt may run.
    #[must_use]
    pub fn restriction(&self) -> &Restriction {
        &self.restriction
    }

    /// Whether a program may have begun the job.
    #[must_use]
    pub fn may_have_run(&self) -> bool {
        self.may_have_run || self.phase == JobPhase::Running
    }

    /// The last attempt that has failed.
    #[must_use]
    pub fn last_failure(&self) -> Option<&Failure> {
        self.last_failure.as_ref()
    }

    /// The last failure for which a worker has given a reason.
    #[must_use]
    pub fn last_explained_failure(&self) -> Option<&Failure> {
        let last = self.last_failure().filter(|last| last.reason.is_some());
        last.or(self.explained_failure.as_ref())
    }

    /// What a ticket shows. Only the holder of the job knows when it is due.
    #[must_use]
    pub fn status(&self) -> JobStatus {
        let has_worker = matches!(self.phase, JobPhase::Running | JobPhase::Done);
        JobStatus {
            phase: self.phase,
            attempt: self.failures.saturating_add(has_worker.into()),
            worker: self.worker.filter(|_| has_worker).map(|worker| worker.node),
            due_in: None,
            last_error: self.last_failure().map(Failure::to_string),
        }
    }

    fn fail(&mut self, reason: Option<String>, pause: Duration) -> Decision {
        self.count_failure(reason);
        if self.failures >= self.policy.attempts || self.crashes >= self.policy.crashes {
            return self.give_up();
        }
        self.restrict_last_attempt();
        self.phase = if pause.is_zero() {
            JobPhase::Waiting
        } else {
            JobPhase::Retrying
        };
        Decision::Retry(pause)
    }

    /// Takes more care with the next attempt if the job is given up when that fails as the one before did.
    fn restrict_last_attempt(&mut self) {
        let restriction = &mut self.restriction;
        let is_last = self.failures.saturating_add(1) >= self.policy.attempts
            || restriction.is_suspect && self.crashes.saturating_add(1) >= self.policy.crashes;
        restriction.is_last = is_last && !restriction.failed_workers.is_empty();
        restriction.is_isolated |= is_last && restriction.is_suspect;
    }

    fn count_failure(&mut self, reason: Option<String>) {
        self.failures = self.attempt();
        let failure = self.worker.map(|worker| Failure {
            worker: worker.node,
            attempt: self.failures,
            reason,
        });
        let earlier = std::mem::replace(&mut self.last_failure, failure);
        if let Some(earlier) = earlier.filter(|earlier| earlier.reason.is_some()) {
            self.explained_failure = Some(earlier);
        }
    }

    fn give_up(&mut self) -> Decision {
        self.phase = JobPhase::Failed;
        Decision::GiveUp
    }

    fn end_early(&mut self, phase: JobPhase) -> Option<u32> {
        let running = (self.phase == JobPhase::Running).then(|| self.attempt());
        self.may_have_run = self.may_have_run();
        if !self.phase.has_ended() {
            self.phase = phase;
        }
        running
    }
}

impl JobPhase {
    /// Whether nothing more happens to the job.
    #[must_use]
    pub fn has_ended(self) -> bool {
        self >= JobPhase::Done
    }

    /// Its name in JSON, such as `retrying`.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            JobPhase::Scheduled => "scheduled",
            JobPhase::Waiting => "waiting",
            JobPhase::Running => "running",
            JobPhase::Retrying => "retrying",
            JobPhase::Done => "done",
            JobPhase::Failed => "failed",
            JobPhase::Cancelled => "cancelled",
            JobPhase::Expired => "expired",
        }
    }
}

impl JobStatus {
    /// The status of a job of which only the phase is known.
    #[doc(hidden)]
    #[must_use]
    pub fn of(phase: JobPhase) -> Self {
        JobStatus {
            phase,
            ..JobStatus::default()
        }
    }
}

impl fmt::Display for JobPhase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.reason {
            Some(reason) => f.write_str(reason),
            None => write!(f, "its worker {} is gone", self.worker),
        }
    }
}

/// Truncates a text to at most `bytes_max` bytes, at a character boundary.
#[must_use]
pub fn truncate(mut text: String, bytes_max: usize) -> String {
    let end = (0..=text.len().min(bytes_max)).rfind(|end| text.is_char_boundary(*end));
    text.truncate(end.unwrap_or(0));
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    const WORKER: NodeId = NodeId::from_bytes([1; 32]);

    #[test]
    fn each_outcome_has_its_decision() {
        use Decision::{Finish, GiveUp, Requeue, Retry};
        let ms = Duration::from_millis;
        let no = || "no".to_owned();
        let interrupted = |is_counted| Outcome::Interrupted { is_counted };
        // With attempts left, with one attempt, and with one attempt of a kept job.
        let table = [
            (
                Outcome::Done("yes".into()),
                [(); 3].map(|()| Finish("yes".into())),
                false,
            ),
            (
                Outcome::Failed(no()),
                [Retry(ms(100)), GiveUp, GiveUp],
                false,
            ),
            (Outcome::Rejected(no()), [GiveUp, GiveUp, GiveUp], false),
            (
                Outcome::Crashed(no()),
                [Retry(ms(100)), GiveUp, GiveUp],
                true,
            ),
            (Outcome::Lost, [Retry(ms(0)), GiveUp, GiveUp], true),
            (interrupted(true), [Retry(ms(0)), GiveUp, GiveUp], false),
            (interrupted(false), [Requeue, GiveUp, Requeue], false),
            (Outcome::Returned, [Requeue, Requeue, Requeue], false),
        ];
        let policies = [
            RetryPolicy::in_memory(None, None),
            RetryPolicy::in_memory(Some(0), None),
            RetryPolicy::kept(Some(1), None),
        ];
        for (outcome, decisions, is_suspect) in table {
            for (policy, decision) in policies.into_iter().zip(decisions) {
                let mut lifecycle = Lifecycle::new(policy);
                lifecycle.on_granted(WORKER);
                assert_eq!(
                    lifecycle.on_outcome(outcome.clone(), &[], 0),
                    decision,
                    "{outcome:?}"
                );
                assert_eq!(
                    lifecycle.restriction().is_suspect,
                    is_suspect,
                    "{outcome:?}"
                );
                assert_eq!(lifecycle.may_have_run(), outcome != Outcome::Returned);
            }
        }
    }

    /// The attempts of a job whose outcomes repeat, and the sum of the pauses between them.
    fn run_out(policy: RetryPolicy, outcomes: &[Outcome]) -> (u32, Duration) {
        let mut lifecycle = Lifecycle::new(policy);
        let mut paused = Duration::ZERO;
        for outcome in outcomes.iter().cycle() {
            lifecycle.on_granted(WORKER);
            match lifecycle.on_outcome(outcome.clone(), &[], u16::MAX / 2) {
                Decision::Retry(pause) => paused += pause,
                _ => break,
            }
        }
        (lifecycle.status().attempt, paused)
    }

    #[test]
    fn a_kept_job_fails_for_three_hours_or_crashes_three_times() {
        let failed = || Outcome::Failed("no".to_owned());
        let default = RetryPolicy::kept(None, None);
        let (attempts, paused) = run_out(default, &[failed()]);
        assert_eq!((attempts, paused.as_secs() / 60), (30, 177));
        assert_eq!(run_out(default, &[Outcome::Lost]).0, 3);
        assert_eq!(run_out(default, &[failed(), Outcome::Lost]).0, 6);
        for outcome in [failed(), Outcome::Lost] {
            assert_eq!(run_out(RetryPolicy::kept(Some(5), None), &[outcome]).0, 5);
        }
    }

    #[test]
    fn only_crashes_isolate_a_resumed_job() {
        for (crashes, is_isolated) in [(1, false), (2, true)] {
            let policy = RetryPolicy::kept(None, None);
            let lifecycle = Lifecycle::resume(policy, 9, crashes, FailedWorkers::default(), true);
            assert_eq!(lifecycle.restriction().is_isolated, is_isolated);
        }
    }

    #[test]
    fn a_timeout_names_the_last_reason_and_the_attempt_that_it_cuts_short() {
        let mut lifecycle = Lifecycle::new(RetryPolicy::in_memory(None, None));
        for outcome in [Outcome::Failed("no".to_owned()), Outcome::Lost] {
            lifecycle.on_granted(WORKER);
            lifecycle.on_outcome(outcome, &[], 0);
        }
        assert!(lifecycle.restriction().is_last);
        lifecycle.on_granted(WORKER);
        assert_eq!(lifecycle.on_timeout(), Some(3));
        assert_eq!(lifecycle.on_cancelled(), None);
        assert_eq!(lifecycle.phase(), JobPhase::Expired);
        assert_eq!(lifecycle.last_explained_failure().unwrap().attempt, 1);
        assert_eq!(truncate("für".to_owned(), 2), "f");
    }
}
