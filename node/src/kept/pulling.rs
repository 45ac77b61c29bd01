//! The task that pulls one worker's kept jobs, and hands in their outcomes.
//!
//! Outcomes travel one batch at a time, and each batch asks for the next jobs. While there is none, a pull waits at the leader as a long poll.
//! No query is abandoned, because its answer may bring jobs: a later pull makes the leader answer the earlier one.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use rolecast_kept::{
    ConsumerId, Delivery, Handout, News, Properties, Pull, Query, REPORTS_MAX, Reply, Report,
    Reports, SCHEDULED_FOR_HEADER, Verdict,
};
use rolecast_membership::Time;
use rolecast_queue::{Outcome, PULL_HELD_FOR};
use tokio::time::{Instant, sleep_until};

use super::client::{Attempts, PAUSE, is_transient};
use super::{KeptError, message_id};
use crate::Headers;
use crate::jobs::{Invitation, KeptAttempt, KeptJob, Lease, PullContext, Puller};
use crate::node::layer::Core;
use crate::runtime::clock::deadline_in;
use crate::runtime::encode;
use crate::runtime::future_set::FutureSet;

/// The deadline of a query. Its own timeout is shorter, unless the disks are slow.
const ANSWERED_WITHIN: Duration = Duration::from_secs(90);
/// The longest pause after failures.
const PAUSE_MAX: Duration = Duration::from_millis(500);
/// How long a worker that has stopped waits for its open pulls, and how long for the leader to hear of the stop.
const PULLS_END_WITHIN: Duration = Duration::from_secs(2);
const LEAVES_WITHIN: Duration = Duration::from_millis(100);
/// Once a query has this size, no further outcome is added.
const OUTCOME_BYTES: usize = 256 << 10;
/// How many lost pulls are named. The leases of earlier ones have run out.
const LOST_MAX: usize = 64;
const SCHEDULE_TIMEOUT_HEADER: &str = "schedule-timeout-ms";

struct Task {
    core: Core,
    puller: Puller,
    in_flight: FutureSet<Answer>,
    /// The pulls that have no answer yet, in their order.
    open: Vec<SentPull>,
    last: Option<SentPull>,
    lost: Vec<u64>,
    is_reporting: bool,
    /// How many queries have failed in a row, and how many of those have timed out.
    failures: u32,
    unanswered: u32,
    retry_at: Instant,
    /// The serial of the last invitation that it has seen.
    invitation: u64,
    has_left: bool,
}

#[derive(Clone)]
struct SentPull {
    pull: Pull,
    invitation: u64,
    has_outcomes: bool,
    at: Instant,
}

struct Answer {
    consumer: Arc<ConsumerId>,
    outcomes: Vec<(Arc<Lease>, News)>,
    pull: Option<(SentPull, PullContext)>,
    sent_at: Time,
    reply: Result<(Vec<Verdict>, Handout), KeptError>,
}

/// Runs until the worker has stopped, and the keepers have all its outcomes.
pub(super) async fn run(core: Core, puller: Puller) {
    // If the node left before the leader had heard of the stop, the jobs in a last answer would count as failed.
    let mut guard = Some(core.delay_shutdown());
    let mut task = Task {
        core,
        puller,
        in_flight: FutureSet::new(),
        open: Vec::new(),
        last: None,
        lost: Vec::new(),
        is_reporting: false,
        failures: 0,
        unanswered: 0,
        retry_at: Instant::now(),
        invitation: 0,
        has_left: false,
    };
    let mut timer = pin!(sleep_until(Instant::now()));
    let mut stopped_at = None;
    loop {
        let now = Instant::now();
        let review_at = task.puller.review(now);
        let is_stopped = task.send(now);
        let stopped_at = is_stopped.then(|| *stopped_at.get_or_insert(now));
        let leaves_at = stopped_at.map(|at| at + task.time_to_leave());
        if leaves_at.is_some_and(|at| at <= now) {
            task.has_left = true;
            drop(guard.take());
            if !task.is_reporting && task.puller.is_done() {
                return;
            }
        }
        let heartbeat_at = task.last.as_ref().map(|last| last.at + PULL_HELD_FOR);
        let times = [review_at, leaves_at, heartbeat_at, Some(task.retry_at)];
        let wake_at = times.into_iter().flatten().filter(|at| *at > now).min();
        // Waking too early is harmless, so the timer is not reset for a later time.
        if let Some(at) = wake_at.filter(|at| timer.is_elapsed() || *at < timer.deadline()) {
            timer.as_mut().reset(at);
        }
        tokio::select! {
            biased;
            answers = task.in_flight.next() => {
                answers.into_iter().for_each(|answer| task.on_answer(answer));
            }
            () = task.puller.changed() => {}
            () = &mut timer, if wake_at.is_some() => {}
        }
    }
}

impl Task {
    /// Sends the outcomes and the pull that are due. Returns whether the worker has stopped.
    fn send(&mut self, now: Instant) -> bool {
        let invitation = self.puller.invitation();
        if let Some(own) = invitation
            .as_ref()
            .filter(|own| own.serial != self.invitation)
        {
            self.invitation = own.serial;
            self.retry_at = now;
            self.core.keepers().leader_of(own.store).expect(own.leader);
        }
        let may_send = self.retry_at <= now;
        let outcomes = if may_send && !self.is_reporting {
            self.take_outcomes()
        } else {
            Vec::new()
        };
        // This comes second, so that it asks for nothing if a job among the outcomes goes back.
        let (pull, context) = self.puller.demand(now);
        let is_stopped = pull.is_leaving;
        let first = outcomes.first().map(|(lease, _)| lease);
        let invitation = invitation.filter(|own| {
            may_send
                && !self.has_left
                && first.is_none_or(|lease| lease.terms.store == own.store)
                && self.is_due(&pull, first.is_some(), now)
        });
        let (store, consumer) = match (first, &invitation) {
            (Some(lease), _) => (lease.terms.store, Arc::clone(&lease.consumer)),
            (
                None,
                Some(Invitation {
                    store, consumer, ..
                }),
            ) => (*store, Arc::clone(consumer)),
            (None, None) => return is_stopped,
        };
        let has_outcomes = !outcomes.is_empty();
        let pull = invitation.map(|_| (self.begin_pull(pull, has_outcomes, now), context));
        self.is_reporting |= has_outcomes;
        let query = exchange(
            self.core.clone(),
            store,
            consumer,
            outcomes,
            pull,
            self.unanswered,
        );
        self.in_flight.push(query);
        is_stopped
    }

    /// The next outcomes that fit into one query.
    fn take_outcomes(&self) -> Vec<(Arc<Lease>, News)> {
        let mut batch: Vec<(Arc<Lease>, News)> = Vec::new();
        let mut rest = Vec::new();
        let mut bytes = 0;
        for lease in self.puller.take_ended() {
            let store = batch.first().map(|(first, _)| first.terms.store);
            let fits = bytes < OUTCOME_BYTES && batch.len() < REPORTS_MAX;
            if !fits || store.is_some_and(|store| store != lease.terms.store) {
                rest.push(lease);
            } else if let Some(outcome) = lease.outcome() {
                bytes += length_of(&outcome);
                batch.push((lease, News::End(outcome)));
            }
        }
        if !rest.is_empty() {
            self.puller.put_back(rest);
        }
        if batch.is_empty() {
            self.puller.on_reported();
        }
        batch
    }

    /// Whether the leader has to hear what the worker wants.
    fn is_due(&self, pull: &Pull, has_outcomes: bool, now: Instant) -> bool {
        let Some(last) = (self.last.as_ref()).filter(|last| last.invitation == self.invitation)
        else {
            return true;
        };
        let told = &last.pull;
        let has_news = (pull.interval, pull.is_gated, pull.is_leaving)
            != (told.interval, told.is_gated, told.is_leaving)
            || pull.interval.is_some() && pull.started_in_memory != told.started_in_memory;
        let mut open = (self.open.iter()).filter(|own| own.invitation == self.invitation);
        if !open.clone().any(|own| own.pull.number == told.number) {
            let wants_jobs = pull.free > 0 || pull.ahead > 0;
            let is_repeat = !self.lost.is_empty() || pull.is_leaving;
            return has_outcomes
                || has_news
                || wants_jobs
                || is_repeat
                || now >= last.at + PULL_HELD_FOR;
        }
        // A long poll that asks for too much stays, because the worker can return what it gets.
        let wants_more = pull.free > told.free
            || pull.ahead > 0 && told.ahead == 0
            || told.is_away && !pull.is_away && pull.free > 0;
        let replaces_one = open.nth(1).is_none();
        has_outcomes || !last.has_outcomes && replaces_one && (has_news || wants_more)
    }

    fn begin_pull(&mut self, pull: Pull, has_outcomes: bool, now: Instant) -> SentPull {
        let sent = SentPull {
            pull: Pull {
                number: self.last.as_ref().map_or(1, |last| last.pull.number + 1),
                follows: self.open.last().map(|own| own.pull.number),
                lost: self.lost.clone(),
                ..pull
            },
            invitation: self.invitation,
            has_outcomes,
            at: now,
        };
        self.open.push(sent.clone());
        self.last = Some(sent.clone());
        sent
    }

    /// How long after the worker's stop this task goes on telling the leader of it.
    fn time_to_leave(&self) -> Duration {
        let brings_jobs = |own: &SentPull| own.pull.free > 0 || own.pull.ahead > 0;
        if self.open.iter().any(brings_jobs) {
            PULLS_END_WITHIN
        } else if self.has_left || self.puller.invitation().is_none() {
            Duration::ZERO
        } else {
            LEAVES_WITHIN
        }
    }

    fn on_answer(&mut self, answer: Answer) {
        let Answer {
            consumer,
            outcomes,
            pull,
            sent_at,
            reply,
        } = answer;
        if let Some((sent, _)) = &pull {
            self.open.retain(|own| own.pull.number != sent.pull.number);
        }
        let (verdicts, handout) = match reply {
            Ok(reply) => reply,
            Err(error) => return self.on_failure(&error, outcomes, pull.map(|(sent, _)| sent)),
        };
        self.unanswered = 0;
        if verdicts.contains(&Verdict::Missing) {
            self.pause();
        } else {
            self.failures = 0;
        }
        if let Some((sent, context)) = pull {
            self.lost.retain(|number| !sent.pull.lost.contains(number));
            self.has_left |= sent.pull.is_leaving;
            self.puller.set_kept_waits(handout.has_more);
            if !handout.is_served {
                self.puller.decline(sent.invitation);
            }
            let granted_at = sent_at + Duration::from_millis(handout.held_ms);
            let attempts = (handout.deliveries.iter()).map(|own| attempt_of(&consumer, own));
            self.puller.accept(&consumer, context, granted_at, attempts);
        }
        for ((lease, news), verdict) in outcomes.iter().zip(verdicts) {
            lease.on_verdict(news, sent_at, verdict);
        }
        self.end_report(outcomes);
    }

    fn on_failure(
        &mut self,
        error: &KeptError,
        outcomes: Vec<(Arc<Lease>, News)>,
        pull: Option<SentPull>,
    ) {
        let is_unknown = matches!(error, KeptError::Unknown { .. });
        // A pull at a former leader may time out long after the next leader has been found.
        if pull
            .as_ref()
            .is_none_or(|sent| sent.invitation == self.invitation)
        {
            self.unanswered += u32::from(is_unknown);
            self.pause();
        }
        if let Some(sent) = pull {
            self.lost.extend(is_unknown.then_some(sent.pull.number));
            self.lost.drain(..self.lost.len().saturating_sub(LOST_MAX));
            if !is_transient(error) {
                self.puller.decline(sent.invitation);
            }
        }
        if !is_transient(error) {
            for (lease, _) in &outcomes {
                lease.give_up(&error.to_string());
            }
        }
        self.end_report(outcomes);
    }

    fn end_report(&mut self, outcomes: Vec<(Arc<Lease>, News)>) {
        if outcomes.is_empty() {
            return;
        }
        let leases = outcomes.into_iter().map(|(lease, _)| lease);
        (self.puller).put_back(leases.filter(|own| own.outcome().is_some()).collect());
        self.puller.on_reported();
        self.is_reporting = false;
    }

    fn pause(&mut self) {
        self.retry_at = deadline_in((PAUSE * (1 << self.failures.min(4))).min(PAUSE_MAX));
        self.failures += 1;
    }
}

/// Makes one attempt at a query. It is never repeated as it is, because the answer to the first one may have had jobs.
async fn exchange(
    core: Core,
    store: u64,
    consumer: Arc<ConsumerId>,
    outcomes: Vec<(Arc<Lease>, News)>,
    pull: Option<(SentPull, PullContext)>,
    unanswered: u32,
) -> Answer {
    let reports = outcomes.iter().map(|(lease, news)| Report {
        attempt: lease.terms.attempt,
        secret: lease.terms.secret,
        news: news.clone(),
    });
    let query = encode(&Query::Report(Reports {
        store,
        consumer: (*consumer).clone(),
        takes_over: false,
        reports: reports.collect(),
        pull: pull.as_ref().map(|(sent, _)| sent.pull.clone()),
    }));
    let mut attempts = Attempts::new();
    attempts.unanswered = unanswered;
    attempts.awaits_transfer = true;
    attempts.leader = Some(core.keepers().leader_of(store));
    if outcomes.is_empty() {
        attempts.wait = PULL_HELD_FOR;
    }
    // A lease counts from before the query, so that the worker gives up before the leader does.
    let sent_at = core.clock().now_with_sleep();
    let reply = attempts
        .next(&core, &query, deadline_in(ANSWERED_WITHIN))
        .await;
    Answer {
        consumer,
        outcomes,
        pull,
        sent_at,
        reply: reply.and_then(verdicts_in),
    }
}

pub(super) fn verdicts_in(reply: Reply) -> Result<(Vec<Verdict>, Handout), KeptError> {
    match reply {
        Reply::Verdicts(verdicts, handout) => Ok((verdicts, handout)),
        Reply::NoConsumer => Err(KeptError::invalid(
            "another store has replaced that of the job",
        )),
        _ => Err(KeptError::unexpected()),
    }
}

fn attempt_of(consumer: &ConsumerId, delivery: &Delivery) -> KeptAttempt {
    let properties = delivery.message.properties();
    let position = delivery.attempt.position;
    KeptAttempt {
        origin: properties.origin,
        job: KeptJob {
            role: consumer.role.clone(),
            position,
            id: message_id(&consumer.role, position, properties.id),
            key: (!properties.key.is_empty()).then(|| properties.key.to_owned()),
            group: properties.group().map(str::to_owned),
            has_result: properties.is_job() && consumer.name == rolecast_kept::DEFAULT_CONSUMER,
        },
        terms: delivery.terms,
        payload: delivery.message.payload(),
        headers: headers_for_worker(&properties),
        priority: delivery.message.job_options().map_or(0, |job| job.priority),
        is_ahead: delivery.is_ahead,
        is_suspect: delivery.is_suspect,
        is_isolated: delivery.is_isolated,
        waited: (delivery.attempt.number == 1).then(|| Duration::from_millis(delivery.overdue_ms)),
    }
}

/// A schedule's job names its timeout, so that a client can tell a handler that hangs from one that takes long.
fn headers_for_worker(properties: &Properties<'_>) -> Headers {
    let mut headers = properties.decoded_headers();
    if headers.get(SCHEDULED_FOR_HEADER).is_some()
        && let Some(timeout_ms) = properties.timeout_ms()
    {
        // It takes the room of the stored timeout, whose name is as long.
        let _ = headers.insert(SCHEDULE_TIMEOUT_HEADER, &timeout_ms.to_string());
    }
    headers
}

fn length_of(outcome: &Outcome) -> usize {
    match outcome {
        Outcome::Done(result) => result.len(),
        Outcome::Failed(reason) | Outcome::Rejected(reason) | Outcome::Crashed(reason) => {
            reason.len()
        }
        _ => 0,
    }
}
