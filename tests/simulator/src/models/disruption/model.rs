//! The three demands on a history.
//!
//! - **Planned runs.** No program sees an error, a loss, a repeat or a lost lock, and nothing takes more than a second, or two in a resize.
//! - **Bystanders.** When a node or a program fails, the traffic between the others takes at most 0.1 s, unless it needs a leader or a dispatcher that has failed.
//! - **No false alarm.** A reported loss covers a message that was sent, or a time in which the reporter was declared failed.

use std::collections::BTreeMap;
use std::fmt::{Debug, Write as _};
use std::time::Duration;

use rolecast::{Loss, SlowReceivers};
use rolecast_sim::{millis, secs};

use super::history::{Failure, Feature, History, Operation, Process, ReportedLoss};
use super::{Event, FIRST, Plan};
use crate::models::lan::{NEVER, SLACK};

/// How long a resumed node, or a restarted one without seeds, may take to be a full member again.
pub(super) const BACK_WITHIN: Duration = secs(2);
const BYSTANDER_DELAY_MAX: Duration = millis(100);
/// How many calls of one feature may go to a server that has failed.
const MISDIRECTED_CALLS_MAX: usize = 3;
/// How many jobs may go to a worker that has failed. They come at a fifth of the rate of requests.
const MISDIRECTED_JOBS_MAX: usize = 1;
/// How long calls may still go to a server that has stopped reading.
const AVOIDED_WITHIN: Duration = millis(1_300);

struct Checker<'a> {
    plan: &'a Plan,
    history: &'a History,
    /// For each kind of breach, how often it occurred and the evidence of the first.
    breaches: BTreeMap<String, (usize, String)>,
    misdirected_calls: BTreeMap<Feature, usize>,
}

/// Describes each kind of breach in a line. The text is empty if the history meets the demands.
pub(super) fn check(plan: &Plan, history: &History) -> String {
    let mut checker = Checker {
        plan,
        history,
        breaches: BTreeMap::new(),
        misdirected_calls: BTreeMap::new(),
    };
    for operation in &history.operations {
        if operation.feature.is_multicast() {
            checker.check_multicast(operation);
        } else {
            checker.check_call(operation);
        }
    }
    for report in &history.losses {
        checker.check_loss(report);
    }
    if let Some(at) = history.lock_lost_at {
        checker.report(Feature::Lock, "is lost", &at);
    }
    let mut text = String::new();
    for (breach, (count, first)) in checker.breaches {
        writeln!(text, "{breach} ({count} in all): {first}").unwrap();
    }
    text
}

/// Whether every operation has ended, and every multicast has arrived where it must.
pub(super) fn is_complete(plan: &Plan, history: &History) -> bool {
    history.operations.iter().all(|operation| {
        let has_arrived = |(index, process)| {
            !is_owed(plan, history, operation, process)
                || operation.arrivals_at(index).next().is_some()
        };
        operation.ended_at < NEVER && history.processes.iter().enumerate().all(has_arrived)
    })
}

impl Checker<'_> {
    fn check_multicast(&mut self, operation: &Operation) {
        let feature = operation.feature;
        let deadline = self.deadline(operation);
        if operation.error.is_some() && deadline < NEVER {
            self.report(feature, "fails", operation);
        }
        for (index, process) in self.history.processes.iter().enumerate() {
            let deadline = match failure_during(process, operation) {
                Some(failure) => deadline.max(failure.during.end),
                None => deadline,
            };
            let mut arrivals = operation.arrivals_at(index);
            let breach = match (arrivals.next(), arrivals.next()) {
                (_, Some(_)) => "is repeated",
                _ if !is_owed(self.plan, self.history, operation, process) => continue,
                (None, _) => "is lost",
                (Some(at), _) if at > deadline => "is late",
                _ => continue,
            };
            self.report(feature, &format!("{breach} at process {index}"), operation);
        }
    }

    fn check_call(&mut self, operation: &Operation) {
        let feature = operation.feature;
        let processes = &self.history.processes;
        let is_healthy = |process| failure_during(process, operation).is_none();
        let arrivals = operation.arrivals.iter();
        let healthy_runs = arrivals
            .filter(|run| is_healthy(&processes[run.process]))
            .count();
        let runs = operation.arrivals.len();
        if healthy_runs > 1 || runs > 1 && !matches!(feature, Feature::Idempotent | Feature::Job) {
            self.report(feature, "is repeated", operation);
        }
        let breach = if operation.error.is_some() {
            "fails"
        } else if operation.ended_at >= NEVER || operation.ended_at > self.deadline(operation) {
            "is late"
        } else if runs == 0 && feature != Feature::Lock {
            return self.report(feature, "is lost", operation);
        } else {
            return;
        };
        let has_succeeded = operation.error.is_none();
        let misdirected_max = match feature {
            Feature::Request | Feature::Anycast => MISDIRECTED_CALLS_MAX,
            Feature::Idempotent
                if has_succeeded && operation.ended_at <= operation.began_at + secs(1) =>
            {
                MISDIRECTED_CALLS_MAX
            }
            Feature::Job if has_succeeded && operation.ended_at < NEVER => MISDIRECTED_JOBS_MAX,
            _ => 0,
        };
        if !processes.iter().all(is_healthy) {
            let count = self.misdirected_calls.entry(feature).or_default();
            *count += 1;
            if *count <= misdirected_max {
                return;
            }
        }
        self.report(feature, breach, operation);
    }

    fn check_loss(&mut self, report: &ReportedLoss) {
        let process = &self.history.processes[report.process];
        let names_positions = matches!(report.loss, Loss::Missed(_));
        // A node that was declared failed cannot know what it has missed, except in total order.
        if process.failure.is_some() && process.has_rejoined() && !names_positions {
            return;
        }
        let missing = Vec::from_iter(self.history.operations.iter().filter(|operation| {
            operation.feature == report.feature
                && operation.feature.is_multicast()
                && (process.started_at..=report.at).contains(&operation.began_at)
                && operation.arrivals_at(report.process).next().is_none()
        }));
        if missing.is_empty() || names_positions && report.feature != Feature::Ordered {
            self.count(
                "no false alarm: a loss is reported that never was".to_owned(),
                report,
            );
        } else if !missing
            .iter()
            .all(|operation| may_be_sent_alone(self.history, operation))
        {
            self.report(report.feature, "is reported as lost", report);
        }
    }

    /// When an operation must have ended, or have arrived at the healthy subscribers.
    fn deadline(&self, operation: &Operation) -> Duration {
        let processes = &self.history.processes;
        let mut failures = processes.iter();
        let failure = failures.find_map(|process| failure_during(process, operation));
        let has_leader_failed = failure.is_some_and(|failure| failure.was_leader);
        let has_dispatcher_failed = failure.is_some_and(|failure| failure.was_dispatcher);
        let server = (operation.arrivals.first())
            .filter(|_| !operation.feature.is_multicast())
            .map(|arrival| &processes[arrival.process]);
        let is_served_after_resume = server
            .and_then(|server| failure_during(server, operation))
            .is_some_and(|failure| failure.during.end <= operation.began_at + BACK_WITHIN);
        let stall = server.map(|server| &server.takes_no_calls).filter(|stall| {
            stall.contains(&(operation.began_at + SLACK))
                && operation.began_at < stall.start + AVOIDED_WITHIN
        });
        let delay = match (operation.feature, self.plan.event) {
            (Feature::Burst, _) => NEVER,
            (Feature::Lock | Feature::Ordered, _) if has_leader_failed => NEVER,
            (Feature::Job, _) if has_dispatcher_failed => NEVER,
            (Feature::Request | Feature::Idempotent | Feature::Anycast, _) if stall.is_some() => {
                NEVER
            }
            // A server that has resumed is no bystander, and first works off what it was sent.
            _ if is_served_after_resume => secs(1),
            (Feature::Users, _) => match self.plan.slow_receivers {
                SlowReceivers::Evict { after } => after + BYSTANDER_DELAY_MAX,
                _ => NEVER,
            },
            (_, Event::Resize) => secs(2),
            (_, Event::BurstOnSlowLink) => secs(1),
            (_, event) if is_planned(event) && event != Event::Nothing => secs(1),
            _ => BYSTANDER_DELAY_MAX,
        };
        operation.began_at + delay
    }

    fn report(&mut self, feature: Feature, breach: &str, evidence: &dyn Debug) {
        let demand = if is_planned(self.plan.event) {
            "planned runs"
        } else {
            "bystanders"
        };
        self.count(format!("{demand}: {feature:?} {breach}"), evidence);
    }

    fn count(&mut self, breach: String, evidence: &dyn Debug) {
        let entry = self.breaches.entry(breach);
        entry.or_insert_with(|| (0, format!("{evidence:?}"))).0 += 1;
    }
}

fn is_planned(event: Event) -> bool {
    use Event::{HastyRestart, Nothing, Resize, RestartOfFirst, RollingRestart, Scaling};
    matches!(
        event,
        Nothing | RollingRestart | HastyRestart | RestartOfFirst | Scaling | Resize
    )
}

/// Whether an operation is a multicast that this process must get.
fn is_owed(plan: &Plan, history: &History, operation: &Operation, process: &Process) -> bool {
    let is_gone = failure_during(process, operation).is_some()
        && (plan.event == Event::Kill || process.has_rejoined());
    let is_subscribed = process.subscriptions.contains(&operation.feature)
        && process.ready_at <= operation.began_at
        && (process.stopped_at == NEVER || operation.ended_at + SLACK < process.stopped_at);
    operation.feature.is_multicast()
        && operation.error.is_none()
        && is_subscribed
        && !may_be_sent_alone(history, operation)
        && !is_gone
}

/// Whether the sender has no seeds, and the other nodes need not have found it yet.
fn may_be_sent_alone(history: &History, operation: &Operation) -> bool {
    let sender = &history.processes[operation.sender];
    sender.place == FIRST && operation.began_at < sender.started_at + BACK_WITHIN
}

/// The failure of this process, if the operation may have been under way during it.
fn failure_during<'a>(process: &'a Process, operation: &Operation) -> Option<&'a Failure> {
    let began_at = operation.began_at;
    let failure = process.failure.as_ref()?;
    (failure.during.start < began_at + SLACK && began_at < failure.during.end).then_some(failure)
}
