//! What the manual promises about running attempts, as rules over a history: leases, interruptions, overlap, attempt limits and cancelling.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::time::Duration;

use rolecast::JobPhase;

use super::history::{Action, ActionKind, Consumer, End, History, Run, Send, Span, Victim};
use super::ledger;

/// How long a change may take to reach every node while there is no fault.
pub(super) const PROPAGATION: Duration = Duration::from_secs(2);
/// An attempt in a group or of an in-order consumer survives an outage of the store that is shorter than this.
const TOLERATED_OUTAGE: Duration = Duration::from_secs(10);
const LEASE: Duration = Duration::from_secs(15);
/// A worker relies on four fifths of its lease, since its clock may be slow, and notices the end within a second.
const RELIED_ON: Duration = Duration::from_secs(13);

struct Model<'a> {
    history: &'a History,
    /// The first breach of each promise.
    breaches: BTreeMap<&'static str, String>,
}

pub(super) fn check(history: &History, now: Duration) {
    let mut model = Model {
        history,
        breaches: BTreeMap::new(),
    };
    if let Err(what) = ledger::check(history, now) {
        model.breaches.insert("a rule of kept messages", what);
    }
    for send in &history.sends {
        if !send.is_duplicate {
            model.check_attempts(send, Consumer::Default);
            model.check_attempts(send, Consumer::Audit);
            model.check_ticket(send);
        }
    }
    for (index, run) in history.runs.iter().enumerate() {
        model.check_run(run);
        for earlier in &history.runs[..index] {
            model.check_overlap(earlier, run);
        }
    }
    let breaches = model
        .breaches
        .iter()
        .map(|(promise, what)| format!("broken: {promise}: {what}"));
    let report = Vec::from_iter(breaches).join("\n");
    assert!(
        report.is_empty(),
        "\n{report}\n{:?}\n{:?}",
        history.faults,
        history.actions
    );
}

impl Model<'_> {
    fn require(&mut self, holds: bool, promise: &'static str, evidence: impl Debug) {
        if !holds {
            self.breaches
                .entry(promise)
                .or_insert_with(|| format!("{evidence:?}"));
        }
    }

    fn check_attempts(&mut self, job: &Send, consumer: Consumer) {
        let history = self.history;
        let runs = history.runs_of(job, consumer);
        let evidence = (job, &runs);
        for (index, later) in runs.iter().enumerate() {
            for earlier in &runs[..index] {
                if history.is_rewound(consumer, &(earlier.span.start..later.span.start)) {
                    continue;
                }
                let may_repeat = job.options.attempts > 1 || earlier.end == End::GaveBack;
                self.require(may_repeat, "a job with one attempt is begun once", evidence);
            }
        }
        let failures = runs
            .iter()
            .filter(|run| run.end == End::Failed && !history.has_lost_worker(run));
        let is_within = failures.count() <= job.options.attempts as usize;
        self.require(
            is_within || history.is_ever_rewound(consumer),
            "failures count",
            evidence,
        );
    }

    fn check_run(&mut self, run: &Run) {
        let history = self.history;
        let job = history.job_of(run);
        let began = run.span.start;
        let relied_until = run.interrupted_at.unwrap_or(run.span.end);
        let outlives_lease = history.cut_off.iter().any(|(place, span)| {
            *place == run.place
                && began < span.end
                && span.start + RELIED_ON < span.end.min(relied_until)
        });
        self.require(
            !outlives_lease || !history.is_ordered(run),
            "a worker gives up its lease before the keepers end it",
            (job, run),
        );
        if history.has_lost_worker(run) {
            return;
        }
        let is_gone = history.removed_at(job).is_some_and(|at| {
            at + PROPAGATION < began && !history.has_fault(&(at..began), |_| true)
        });
        self.require(
            !is_gone,
            "a job that was removed does not begin",
            (job, run),
        );
        let Some(interrupted_at) = run.interrupted_at else {
            return;
        };
        let has_cause = run.end == End::Overdue
            || history
                .cancellations(job)
                .any(|span| span.start <= interrupted_at)
            || history.is_ordered(run) && history.has_long_outage(&(began..interrupted_at))
            || history
                .runs_of(job, run.consumer)
                .iter()
                .any(|other| other.end == End::Done && history.has_lost_worker(other));
        self.require(
            has_cause,
            "a job is interrupted only for a cause",
            (job, run),
        );
    }

    fn check_overlap(&mut self, earlier: &Run, later: &Run) {
        let history = self.history;
        let group_of = |run| history.job_of(run).options.group;
        let is_one_group = group_of(later).is_some() && group_of(later) == group_of(earlier);
        if earlier.consumer != later.consumer
            || !(is_one_group || history.is_in_order(later.consumer))
        {
            return;
        }
        // An overlap is allowed if the program kept working after it had lost its lease.
        let outlived_lease = earlier.interrupted_at.is_some_and(|interrupted_at| {
            let is_cut_off =
                history.has_lost_worker(earlier) || history.has_long_outage(&earlier.span);
            interrupted_at <= earlier.span.end && is_cut_off
        });
        let is_apart = earlier.span.end <= later.span.start || outlived_lease;
        self.require(is_apart, "a group does not overlap", (earlier, later));
    }

    fn check_ticket(&mut self, job: &Send) {
        let history = self.history;
        let runs = history.runs_of(job, Consumer::Default);
        let evidence = (job, &runs);
        let Some(status) = &job.status else {
            return;
        };
        let done = || runs.iter().filter(|run| run.end == End::Done);
        let may_be_cancelled = history.cancellations(job).next().is_some();
        let was_stopped = history.actions.iter().any(|action| action.has_stopped(job));
        self.require(
            !was_stopped || status.phase == JobPhase::Cancelled,
            "cancel is true",
            evidence,
        );
        if status.phase == JobPhase::Done {
            return;
        }
        self.require(
            runs.is_empty() || status.attempt > 0,
            "a ticket says that its job has run",
            evidence,
        );
        let is_excused = may_be_cancelled || history.is_ever_rewound(Consumer::Default);
        self.require(
            is_excused || done().all(|run| history.has_lost_worker(run)),
            "a result is stored",
            evidence,
        );
    }
}

impl History {
    pub(super) fn job_of(&self, run: &Run) -> &Send {
        self.job_at(run.position)
    }

    pub(super) fn job_at(&self, position: u64) -> &Send {
        self.sends
            .iter()
            .find(|send| send.position == position)
            .expect("only what was stored runs")
    }

    pub(super) fn runs_of(&self, job: &Send, consumer: Consumer) -> Vec<&Run> {
        Vec::from_iter(
            self.runs
                .iter()
                .filter(|run| run.position == job.position && run.consumer == consumer),
        )
    }

    fn is_in_order(&self, consumer: Consumer) -> bool {
        consumer == Consumer::Audit && self.is_audit_in_order
    }

    pub(super) fn is_ordered(&self, run: &Run) -> bool {
        self.is_in_order(run.consumer) || self.job_of(run).options.group.is_some()
    }

    pub(super) fn has_fault(&self, span: &Span, matches_victim: impl Fn(Victim) -> bool) -> bool {
        self.faults
            .iter()
            .any(|fault| matches_victim(fault.victim) && are_close(&fault.span, span))
    }

    /// Whether the attempt's worker crashed, stalled or was cut off before the outcome could be stored.
    pub(super) fn has_lost_worker(&self, run: &Run) -> bool {
        let mut span = run.span.start..run.interrupted_at.unwrap_or_default().max(run.span.end);
        for fault in &self.faults {
            if matches!(fault.victim, Victim::Leader | Victim::Store)
                && are_close(&fault.span, &span)
            {
                span.end = span.end.max(fault.span.end);
            }
        }
        self.has_fault(&span, |victim| victim == Victim::Worker(run.place))
    }

    fn has_long_outage(&self, span: &Span) -> bool {
        let mut outages = self
            .faults
            .iter()
            .filter(|fault| fault.victim == Victim::Store);
        outages.any(|fault| {
            fault.span.start + TOLERATED_OUTAGE <= fault.span.end && are_close(&fault.span, span)
        })
    }

    pub(super) fn is_rewound(&self, consumer: Consumer, span: &Span) -> bool {
        let mut rewinds = self
            .actions
            .iter()
            .filter(|action| action.kind == ActionKind::Rewind(consumer));
        // An attempt that was under way may begin within its lease.
        rewinds.any(|action| {
            action.span.start <= span.end
                && (!action.is_confirmed || span.start <= action.span.end + LEASE)
        })
    }

    fn is_ever_rewound(&self, consumer: Consumer) -> bool {
        self.is_rewound(consumer, &(Duration::ZERO..Duration::MAX))
    }

    /// The calls that may have cancelled, purged or rescheduled a job.
    pub(super) fn cancellations<'a>(&'a self, job: &'a Send) -> impl Iterator<Item = &'a Span> {
        let actions = self.actions.iter().filter(|action| match action.kind {
            ActionKind::Cancel { position, .. } => position == job.position,
            ActionKind::Purge { tag } => {
                tag == job.options.tag
                    && (action.span.end >= job.span.start || !action.is_confirmed)
            }
            ActionKind::Rewind(_) => false,
        });
        let moves = self
            .stored_after(job)
            .filter(|send| send.options.reschedules && send.options.id == job.options.id);
        actions
            .map(|action| &action.span)
            .chain(moves.map(|send| &send.span))
    }

    pub(super) fn replacements<'a>(&'a self, job: &'a Send) -> impl Iterator<Item = &'a Span> {
        let replacing = self
            .stored_after(job)
            .filter(|send| send.options.replaces && send.options.key == job.options.key);
        replacing.map(|send| &send.span)
    }

    fn stored_after<'a>(&'a self, job: &'a Send) -> impl Iterator<Item = &'a Send> {
        self.sends
            .iter()
            .filter(|send| !send.is_duplicate && send.position > job.position)
    }

    /// The earliest time at which the job has certainly been cancelled, purged or replaced, or has expired.
    fn removed_at(&self, job: &Send) -> Option<Duration> {
        let purge = ActionKind::Purge {
            tag: job.options.tag,
        };
        let removals = self.actions.iter().filter(|action| {
            action.has_stopped(job)
                || action.is_confirmed && action.kind == purge && action.span.start >= job.span.end
        });
        let spans = removals
            .map(|action| &action.span)
            .chain(self.replacements(job));
        spans
            .map(|span| span.end)
            .chain([job.span.end + job.options.delay + job.options.time_to_live])
            .min()
    }
}

impl Action {
    pub(super) fn has_stopped(&self, job: &Send) -> bool {
        self.kind
            == ActionKind::Cancel {
                position: job.position,
                has_stopped: true,
            }
    }
}

/// Whether two spans overlap, or are at most `PROPAGATION` apart.
fn are_close(one: &Span, other: &Span) -> bool {
    one.start.saturating_sub(PROPAGATION) <= other.end
        && other.start.saturating_sub(PROPAGATION) <= one.end
}
