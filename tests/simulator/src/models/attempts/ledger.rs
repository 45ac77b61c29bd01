//! Feeds a history to the checker of kept messages, and says what the history's faults and actions excuse.
//!
//! A message's number is the index of its send, and an attempt's source is the index of its run.

use std::time::Duration;

use rolecast::{DEFAULT_CONSUMER, JobPhase};

use super::history::{Consumer, End, History, Send, Victim};
use super::model::PROPAGATION;
use super::programs::QUEUE;
use crate::check::kept::{Attempt, Checked, Excuses, Finish, Records, Reported, Submission};

const AUDIT: &str = "audit";

pub(super) fn check(history: &History, now: Duration) -> Checked {
    let mut records = Records::new(history.is_audit_in_order.then_some(AUDIT));
    for send in &history.sends {
        let number = records.on_sent(submission(send));
        if send.is_duplicate {
            records.check_duplicate(number, send.position, history)?;
        } else {
            records.place(number, send.position)?;
            records.check_sender_order(number, send.position)?;
        }
        records.place_id(number, send.position, |first| {
            history.may_take_id(send, history.job_at(first))
        })?;
    }
    for (source, run) in history.runs.iter().enumerate() {
        let attempt = Attempt {
            message: records
                .number_at(QUEUE, run.position)
                .expect("only what was stored runs"),
            consumer: name_of(run.consumer),
            number: run.attempt,
            source,
        };
        let checked = records.check_attempt(attempt, run.span.start, history);
        checked.map_err(|what| {
            format!(
                "{what}, {:?}",
                history.runs_of(history.job_of(run), run.consumer)
            )
        })?;
        records.on_begun(attempt);
        if run.end == End::Done {
            records.on_finished(attempt, Finish::Done("done".into()));
        }
    }
    for (number, job) in history.sends.iter().enumerate() {
        if !job.is_duplicate {
            let outcome =
                outcome_of(job).ok_or_else(|| format!("a ticket has no outcome: {job:?}"))?;
            records.check_outcome(number, &outcome, now, history)?;
        }
    }
    records.check_finished(now, history)
}

fn submission(send: &Send) -> Submission {
    let options = send.options;
    let audit_if = |tag| (options.tag == tag).then_some(AUDIT).into_iter();
    Submission {
        role: QUEUE,
        id: options.id.map(|id| id.to_string()),
        group: options.group,
        is_job: true,
        due_at: (send.span.start + options.delay).saturating_sub(PROPAGATION),
        owed_to: audit_if("a1").chain([DEFAULT_CONSUMER]).collect(),
        hidden_from: audit_if("b").collect(),
        ..Submission::default()
    }
}

fn outcome_of(job: &Send) -> Option<Reported> {
    let status = job.status.as_ref()?;
    match status.phase {
        JobPhase::Done => Some(Reported::Done {
            attempt: Some(status.attempt).filter(|attempt| *attempt > 0),
            result: None,
        }),
        JobPhase::Cancelled => Some(Reported::Removed),
        JobPhase::Expired => Some(Reported::Expired),
        JobPhase::Failed => Some(Reported::Dead),
        _ => None,
    }
}

fn name_of(consumer: Consumer) -> &'static str {
    match consumer {
        Consumer::Default => DEFAULT_CONSUMER,
        Consumer::Audit => AUDIT,
    }
}

impl Excuses for History {
    fn may_have_expired(&self, message: usize, _now: Duration) -> bool {
        self.sends[message].options.time_to_live < Duration::from_secs(3_000)
    }

    fn may_be_removed(&self, message: usize) -> bool {
        let job = &self.sends[message];
        self.cancellations(job)
            .chain(self.replacements(job))
            .next()
            .is_some()
    }

    /// A stalled worker may begin an old attempt of an unordered job after the retry has begun elsewhere.
    fn may_be_late(&self, _earlier: Attempt, later: Attempt) -> bool {
        let run = &self.runs[later.source];
        self.has_lost_worker(run) && !self.is_ordered(run)
    }

    fn may_repeat(&self, finished: Attempt, later: Attempt) -> bool {
        self.has_lost_worker(&self.runs[finished.source])
            || self.may_be_late(finished, later)
            || self.may_go_back(finished, later)
    }

    fn may_go_back(&self, earlier: Attempt, later: Attempt) -> bool {
        let run = &self.runs[later.source];
        self.is_rewound(
            run.consumer,
            &(self.runs[earlier.source].span.start..run.span.start),
        )
    }

    /// A worker does not know whether its attempt is the last one, and a lost worker uses up attempts that no program sees.
    fn may_end_unseen(&self, message: usize, consumer: &str) -> bool {
        let job = &self.sends[message];
        let mut runs = self.runs.iter().filter(|run| run.position == job.position);
        runs.any(|run| name_of(run.consumer) == consumer && run.end != End::Done)
            || self.has_fault(&(job.span.start..Duration::MAX), |victim| {
                matches!(victim, Victim::Worker(_))
            })
    }

    /// Only a run or a lost worker uses up an attempt.
    fn may_be_dead(&self, message: usize) -> bool {
        let job = &self.sends[message];
        let is_once = job.options.attempts == 1;
        let counted = self
            .runs_of(job, Consumer::Default)
            .into_iter()
            .filter(|run| {
                matches!(run.end, End::Failed | End::Overdue) || is_once && run.end == End::Stopped
            });
        let losses = self.faults.iter().filter(|fault| {
            matches!(fault.victim, Victim::Worker(_)) && fault.span.end >= job.span.start
        });
        counted.count() + losses.count() >= job.options.attempts as usize
    }

    /// A job that was cancelled before it ran has given up its id.
    fn may_be_duplicate(&self, message: usize, original: Option<usize>) -> bool {
        let send = &self.sends[message];
        original
            .map(|number| &self.sends[number])
            .is_some_and(|first| {
                let mut earlier = self
                    .actions
                    .iter()
                    .filter(|action| action.span.end <= send.span.start);
                self.has_run(first)
                    || !earlier.any(|action| action.has_stopped(first))
                    || self.has_fault(&(first.span.start..send.span.end), |_| true)
            })
    }
}

impl History {
    /// Whether a send may be stored although an earlier job has had its id.
    fn may_take_id(&self, send: &Send, first: &Send) -> bool {
        let is_done = first
            .status
            .as_ref()
            .is_some_and(|status| status.phase == JobPhase::Done);
        !send.is_duplicate
            && !is_done
            && self
                .cancellations(first)
                .any(|span| span.start <= send.span.start)
            && (!self.has_run(first) || send.options.reschedules)
    }

    fn has_run(&self, job: &Send) -> bool {
        self.runs.iter().any(|run| run.position == job.position)
    }
}
