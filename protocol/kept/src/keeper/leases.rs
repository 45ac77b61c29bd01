//! The leases of attempts, and the leader's verdicts on workers' reports.
//!
//! An attempt ends when its worker says so, or when its lease runs out. The leader counts from the arrival of a renewal, and the worker from its sending.
//! A grant waits until a majority has confirmed the leader, and a new leader begins with full leases, so only the holder of a lease is in the log.
//! A lease ends early when its node has no worker any more, unless its program outlives that node.

use std::io;

use bytes::Bytes;
use rolecast_membership::{May, NodeId};
use rolecast_queue::{AttemptId, Outcome, WorkerId};
use rolecast_quorum::LogIndex;

use super::ending::policy_of;
use super::leading::{Leader, Proposal, message_id};
use super::pulls::OpenPull;
use super::scheduler::{Scheduler, Stage, Turn};
use super::{Output, QueryId};
use crate::command::{Command, ConsumerId, DEFAULT_CONSUMER};
use crate::lease::{
    Handout, LEASES, LeaseTerms, News, REPORTS_MAX, Report, Reports, Verdict, last_lease,
};
use crate::query::{self, Reply, Trouble};
use crate::state::attempts::{AttemptState, Holder};
use crate::state::consumer::Consumer;

/// The most reports that wait for their verdicts.
const WAITING_MAX: usize = 64 * REPORTS_MAX;
/// A leader that has taken no turn for this long has stalled, and could not receive renewals.
const STALL_MS: u64 = 1_000;

/// The leader's view of a lease.
#[derive(Clone, Copy, Debug)]
pub(super) struct Lease {
    renewed_ms: u64,
    length_ms: u64,
    /// `None` until a worker has reported the attempt.
    pub(super) holder: Option<Holder>,
    /// Whether the lease ends early, because its worker has died with its node.
    is_forfeit: bool,
    is_last: bool,
}

/// The queries with reports that have no reply yet.
#[derive(Default)]
pub(super) struct Reporters {
    waiting: Vec<Reporter>,
    report_count: usize,
    reviewed_ms: u64,
    /// The end of the leader's last stall.
    resumed_ms: Option<u64>,
}

struct Reporter {
    id: QueryId,
    from: NodeId,
    /// The reports, with their outcomes removed to save memory.
    query: Reports,
    has_pull: bool,
    /// The entry that has to be committed; `None` until the turn's entries are proposed.
    index: Option<LogIndex>,
    /// The round that confirms the leader, once the verdicts are known to need one.
    round: Option<u64>,
}

impl Lease {
    pub(super) fn new(now_ms: u64, length_ms: u64, holder: Option<Holder>) -> Self {
        Lease {
            renewed_ms: now_ms,
            length_ms,
            holder,
            is_forfeit: false,
            is_last: false,
        }
    }

    /// Grants a final lease in which the worker has to stop. Renewals do not extend it.
    pub(super) fn grant_last(&mut self, now_ms: u64) {
        if !std::mem::replace(&mut self.is_last, true) {
            self.renewed_ms = now_ms;
            self.length_ms = last_lease(self.length_ms).as_millis() as u64;
        }
    }

    fn margin_ms(&self) -> Option<u64> {
        self.holder?.margin_ms
    }

    fn is_over(&self, now_ms: u64, resumed_ms: Option<u64>) -> bool {
        // A last lease is already the time to stop, so no margin is added to it.
        let margin_ms = self.margin_ms().filter(|_| !self.is_last).unwrap_or(0);
        let has_passed = |since_ms: u64| {
            now_ms.saturating_sub(since_ms) >= self.length_ms.saturating_add(margin_ms)
        };
        // To a leader that has just stalled, all nodes may seem to be gone.
        let is_forfeit = self.is_forfeit && resumed_ms.is_none_or(has_passed);
        is_forfeit || has_passed(self.renewed_ms)
    }
}

impl Reporters {
    pub(super) fn into_ids(self) -> impl Iterator<Item = QueryId> {
        self.waiting.into_iter().map(|reporter| reporter.id)
    }
}

impl Leader<'_> {
    /// Acts on reports. Returns the reply if that need not wait.
    pub(super) fn on_reports(
        &mut self,
        id: QueryId,
        from: NodeId,
        mut query: Reports,
    ) -> Option<Reply> {
        if self
            .store
            .membership()
            .is_none_or(|own| own.group.id != query.store)
        {
            return Some(Reply::NoConsumer);
        }
        if self.state.reporters.report_count >= WAITING_MAX || self.lacks_room_for(from, &query) {
            return Some(Reply::Unavailable(Trouble::Busy));
        }
        self.ensure_scheduler(&query.consumer);
        let pull = query.pull.take();
        let has_pull = pull.is_some();
        let waits = self.with_scheduler(&query.consumer, |leader, turn, scheduler| {
            for report in &query.reports {
                leader.on_report(turn, scheduler, from, query.takes_over, report);
            }
            pull.is_some_and(|pull| {
                leader.on_pull(turn, scheduler, (id, from), pull, &query.reports)
            })
        });
        self.state.changed.insert(query.consumer.role.clone());
        if query.reports.is_empty() {
            let handout = Handout {
                is_served: waits.is_some(),
                ..Handout::default()
            };
            return (waits != Some(true)).then(|| Reply::Verdicts(Vec::new(), handout));
        }
        // The query waits for its verdicts without the results and reasons, which may be large.
        for report in &mut query.reports {
            match &mut report.news {
                News::End(Outcome::Done(result)) => *result = Bytes::new(),
                News::End(outcome) => *outcome = Outcome::Lost,
                News::Claim { .. } | News::Renew { .. } => {}
            }
        }
        let reporters = &mut self.state.reporters;
        reporters.report_count += query.reports.len();
        reporters.waiting.push(Reporter {
            id,
            from,
            query,
            has_pull,
            index: None,
            round: None,
        });
        None
    }

    /// Whether a query would add a worker for which there is no memory. Each node may have one, so that the store can drain.
    fn lacks_room_for(&self, node: NodeId, query: &Reports) -> bool {
        let scheduler = self.state.schedulers.get(&query.consumer);
        self.store.memory_room == 0
            && scheduler
                .zip(query.pull.as_ref())
                .is_some_and(|(own, pull)| {
                    let number = pull.worker;
                    own.workers.is_further(WorkerId { node, number })
                })
    }

    fn on_report(
        &mut self,
        turn: Turn<'_>,
        scheduler: &mut Scheduler,
        from: NodeId,
        takes_over: bool,
        report: &Report,
    ) {
        let attempt = report.attempt;
        let position = attempt.position;
        let (_, consumer) = self
            .store
            .state
            .consumer(turn.id)
            .expect("a consumer exists throughout its turn");
        // An attempt's id can be guessed. Its secret shows that the sender was given the attempt.
        if consumer.attempts.secret_of(attempt) != Some(report.secret) {
            return;
        }
        let Some(&open) = consumer.attempts.get(attempt) else {
            if let News::End(Outcome::Done(result)) = &report.news
                && consumer.takes_late_result(attempt)
            {
                self.end_late(turn, scheduler, attempt, from, result);
            }
            return;
        };
        let Some(selected) = scheduler
            .get_mut(position)
            .filter(|own| own.stage.attempt() == Some(attempt))
        else {
            return;
        };
        let lease = selected
            .lease
            .get_or_insert(Lease::new(turn.now_ms, open.lease_ms, None));
        let has_moved = lease.holder.is_some_and(|holder| holder.node != from);
        // A late report from the node that the worker has left must not move the lease back.
        // A result counts wherever it comes from.
        if has_moved && !takes_over && !matches!(report.news, News::End(Outcome::Done(_))) {
            return;
        }
        // A report names only a node, so it must not overwrite the number of a worker there.
        if !matches!(selected.stage, Stage::Running(_, worker) if worker.node == from) {
            let granted = selected.grant.map(|grant| grant.worker);
            let worker = granted.filter(|worker| worker.node == from);
            selected.stage = Stage::Running(attempt, worker.unwrap_or(from.into()));
        }
        let (margin_ms, is_recorded) = match report.news {
            News::Claim {
                margin_ms,
                is_recorded,
            } => (
                Some(margin_ms.min(LEASES.end().as_millis() as u64)),
                is_recorded,
            ),
            // An ordered attempt was claimed, perhaps from an earlier leader that has not logged the claim.
            News::Renew { outlives_node, .. } => {
                let is_ordered =
                    open.group.is_some() || consumer.settings.is_in_order == Some(true);
                ((outlives_node || is_ordered).then_some(0), true)
            }
            News::End(_) => (None, false),
        };
        let deadline_ms = match report.news {
            News::Renew { time_left_ms, .. } => {
                time_left_ms.map(|ms| turn.now_ms.saturating_add(ms))
            }
            _ => None,
        };
        // A renewal knows neither the margin of the claim nor, at another node, the time limit.
        // So it never shortens the margin, and never moves the deadline.
        let holder = Holder {
            node: from,
            margin_ms: margin_ms.max(lease.margin_ms()),
            deadline_ms: lease.holder.and_then(|own| own.deadline_ms).or(deadline_ms),
        };
        lease.holder = Some(holder);
        lease.is_forfeit = false;
        if !lease.is_last {
            lease.renewed_ms = turn.now_ms;
            lease.length_ms = open.lease_ms;
        }
        // Only the node that has handed out the job watches its time limit.
        if open.state == AttemptState::Cancelled || takes_over && holder.is_overdue(turn.now_ms) {
            lease.grant_last(turn.now_ms);
        }
        if is_recorded && open.holder != Some(holder) {
            scheduler.holders.insert(attempt, holder);
        }
        if let News::End(outcome) = &report.news {
            self.end_attempt(turn, scheduler, position, outcome.clone());
        }
    }

    /// Ends the leases of a node that has no worker any more.
    pub(super) fn forfeit_leases(
        &mut self,
        turn: Turn<'_>,
        scheduler: &mut Scheduler,
        node: NodeId,
    ) {
        let mut unclaimed = Vec::new();
        for (&position, selected) in &mut scheduler.selected {
            if selected.node() != Some(node) {
                continue;
            }
            if selected.is_unclaimed() {
                unclaimed.push(position);
            } else if let Some(lease) = &mut selected.lease {
                // Only a program with a margin is waited for after its node has gone.
                lease.is_forfeit = lease.margin_ms().is_none();
            }
        }
        for position in unclaimed {
            self.end_attempt(turn, scheduler, position, Outcome::Returned);
        }
    }

    pub(super) fn propose_holders(
        &mut self,
        id: &ConsumerId,
        scheduler: &mut Scheduler,
    ) -> io::Result<()> {
        let all = Vec::from_iter(std::mem::take(&mut scheduler.holders));
        // If this fails, the next report brings its holder again.
        for some in all.chunks(REPORTS_MAX / 4) {
            self.propose(
                &Command::Grant(id.clone(), some.to_vec()),
                &[],
                Proposal::Preliminary,
            )?;
        }
        Ok(())
    }

    /// Ends the attempts whose leases have run out.
    pub(super) fn review_leases(&mut self) {
        let now_ms = self.now_ms();
        let reporters = &mut self.state.reporters;
        let before_ms = std::mem::replace(&mut reporters.reviewed_ms, now_ms);
        // No renewal could be received during a stall, so all leases are extended by its length.
        // A leader's first review has no earlier one to compare with.
        if before_ms > 0 && now_ms > before_ms + STALL_MS {
            reporters.resumed_ms = Some(now_ms);
            // The first `STALL_MS` still count, or no lease would ever run out on a slow disk.
            let stalled_ms = now_ms - before_ms - STALL_MS;
            let all = self
                .state
                .schedulers
                .values_mut()
                .flat_map(|own| own.selected.values_mut());
            for lease in all.filter_map(|own| own.lease.as_mut()) {
                lease.renewed_ms = now_ms.min(lease.renewed_ms + stalled_ms);
            }
        }
        let resumed_ms = reporters.resumed_ms;
        // The tick has just marked every role with an attempt under way as changed.
        let busy = self
            .state
            .schedulers
            .keys()
            .filter(|id| self.state.changed.contains(&id.role));
        for id in Vec::from_iter(busy.cloned()) {
            self.with_scheduler(&id, |leader, turn, scheduler| {
                scheduler.doubt_open_attempts(turn, &leader.store.state);
                let all = scheduler.selected.values();
                let over = all.filter(|own| {
                    own.lease
                        .is_some_and(|lease| lease.is_over(now_ms, resumed_ms))
                });
                for attempt in Vec::from_iter(over.filter_map(|own| own.stage.attempt())) {
                    leader.expire_attempt(turn, scheduler, attempt);
                }
            });
        }
    }

    /// Ends an attempt whose lease has run out. It counts as a failure only if its worker is known.
    fn expire_attempt(&mut self, turn: Turn<'_>, scheduler: &mut Scheduler, attempt: AttemptId) {
        let selected = scheduler
            .get_mut(attempt.position)
            .expect("a message stays selected until its attempt has ended");
        let outcome = if selected.stage.is_running() {
            Outcome::Lost
        } else if selected.is_unclaimed() {
            // The program begins only after its claim is granted.
            if let Some((grant, lease)) = selected.grant.zip(selected.lease) {
                scheduler
                    .workers
                    .on_late_claim(grant.worker, lease.length_ms);
            }
            Outcome::Returned
        } else {
            Outcome::Interrupted { is_counted: false }
        };
        self.end_attempt(turn, scheduler, attempt.position, outcome);
    }

    /// Answers the reports whose entries are committed. The schedulers have proposed all that they can.
    pub(super) fn answer_reports(&mut self) {
        let mut round = None;
        for mut reporter in std::mem::take(&mut self.state.reporters.waiting) {
            match self.final_verdicts(&mut reporter, &mut round) {
                Some(verdicts) => self.answer_reporter(&reporter, verdicts),
                None => self.state.reporters.waiting.push(reporter),
            }
        }
    }

    /// The verdicts of a query, unless they have to wait. One `round` confirms the leader for all queries of this turn.
    fn final_verdicts(
        &mut self,
        reporter: &mut Reporter,
        round: &mut Option<u64>,
    ) -> Option<Vec<Verdict>> {
        let mut news = reporter.query.reports.iter().map(|report| &report.news);
        let has_only_ends = news.all(|news| matches!(news, News::End(_)));
        if reporter.index.is_none() {
            // What is missing may be in an entry that is proposed and not committed yet.
            let is_missing = has_only_ends || self.verdicts(reporter).contains(&Verdict::Missing);
            reporter.index = Some(if is_missing {
                self.replica.last_index()
            } else {
                0
            });
        }
        let scheduler = self.state.schedulers.get(&reporter.query.consumer);
        let pull = scheduler.and_then(|own| own.pulls.get(&reporter.id));
        let is_committed = reporter.index <= Some(self.store.marks().commit_index)
            && !pull.is_some_and(OpenPull::is_beginning);
        if reporter.round.is_none() {
            if has_only_ends {
                // An end that is committed stays so, even if this keeper has been replaced.
                let verdicts = is_committed.then(|| self.verdicts(reporter))?;
                if verdicts.iter().all(|verdict| *verdict == Verdict::Accepted) {
                    return Some(verdicts);
                }
            }
            *round = round.or_else(|| self.replica.confirm());
            reporter.round = *round;
        }
        let is_confirmed = reporter.round? <= self.replica.confirmed();
        (is_committed && is_confirmed).then(|| self.verdicts(reporter))
    }

    fn answer_reporter(&mut self, reporter: &Reporter, verdicts: Vec<Verdict>) {
        self.state.reporters.report_count -= reporter.query.reports.len();
        let handout = reporter.has_pull.then(|| {
            self.with_scheduler(&reporter.query.consumer, |leader, turn, scheduler| {
                leader.hand_out(turn, scheduler, reporter.id)
            })
        });
        let reply = Reply::Verdicts(verdicts, handout.flatten().unwrap_or_default());
        self.outputs.push_back(Output::Reply(reporter.id, reply));
    }

    /// The verdict on each report, from the committed state.
    fn verdicts(&self, Reporter { from, query, .. }: &Reporter) -> Vec<Verdict> {
        let Some((role, consumer)) = self.store.state.consumer(&query.consumer) else {
            return vec![Verdict::Over; query.reports.len()];
        };
        let scheduler = self.state.schedulers.get(&query.consumer);
        let judge = |report: &Report| {
            let position = report.attempt.position;
            let is_done = matches!(report.news, News::End(Outcome::Done(_)));
            // An attempt that a restored store has never had is over,
            // but its result may still finish the job.
            if consumer.attempts.secret_of(report.attempt) != Some(report.secret)
                || !consumer.attempts.has_had(report.attempt) && !is_done
            {
                return Verdict::Over;
            }
            let Some(open) = consumer.attempts.get(report.attempt) else {
                let is_purged = || {
                    role.outcome(position, query.consumer.name == DEFAULT_CONSUMER)
                        == query::Outcome::Purged
                };
                return match report.news {
                    _ if is_done && consumer.takes_late_result(report.attempt) => Verdict::Missing,
                    _ if is_done
                        && (!consumer.attempts.has_had(report.attempt)
                            || consumer.dead.contains_key(&position)
                            || is_purged()) =>
                    {
                        Verdict::Over
                    }
                    News::End(_) => Verdict::Accepted,
                    _ => Verdict::Over,
                };
            };
            let lease = scheduler.and_then(|own| own.selected.get(&position)?.lease);
            let holder = lease.and_then(|lease| lease.holder);
            match report.news {
                _ if !is_done && holder.is_some_and(|holder| holder.node != *from) => Verdict::Over,
                News::End(_) => Verdict::Missing,
                _ if holder.is_none() => Verdict::Over,
                _ if open.state == AttemptState::Cancelled => Verdict::Cancelled,
                _ if query.takes_over
                    && holder.is_some_and(|own| own.is_overdue(self.now_ms())) =>
                {
                    Verdict::Cancelled
                }
                // A running attempt would go on in these cases.
                // A claimed attempt has not begun yet, so it is cancelled.
                News::Claim { .. }
                    if !consumer.pending.contains(position)
                        || consumer.is_paused()
                        || open.state == AttemptState::Rewound =>
                {
                    Verdict::Cancelled
                }
                // The next leader has to know this holder,
                // so the grant waits until it is in the log.
                News::Claim {
                    is_recorded: true, ..
                } if open.holder != holder => Verdict::Missing,
                News::Renew { .. } if query.takes_over && open.holder != holder => Verdict::Missing,
                News::Claim { .. } | News::Renew { .. } => Verdict::Accepted,
            }
        };
        query.reports.iter().map(judge).collect()
    }

    /// The terms of an attempt, as far as they do not depend on its message.
    pub(super) fn terms_of(&self, consumer: &Consumer, attempt: AttemptId) -> Option<LeaseTerms> {
        let open = consumer.attempts.get(attempt);
        Some(LeaseTerms {
            store: self.store.membership()?.group.id,
            attempt,
            secret: consumer.attempts.secret_of(attempt)?,
            lease_ms: open.map_or(0, |open| open.lease_ms),
            is_ordered: open.is_some_and(|open| open.group.is_some())
                || consumer.settings.is_in_order == Some(true),
            runs_once: false,
            is_recorded: false,
        })
    }

    /// Finds the open attempt with a secret, among those that a node may work on. With `has_result`, abandoned attempts are searched too.
    pub(super) fn find_attempt(&mut self, may: &May, secret: u64, has_result: bool) -> Reply {
        let mut allowed = self.state.schedulers.keys().filter(|id| may.hold(&id.role));
        let found = allowed.find_map(|id| {
            let (_, consumer) = self.store.state.consumer(id)?;
            let attempts = &consumer.attempts;
            let abandoned = attempts
                .abandoned
                .values()
                .take_while(|_| has_result)
                .filter(|own| consumer.takes_late_result(**own));
            let mut all = attempts.open.values().map(|open| &open.id).chain(abandoned);
            let attempt = *all.find(|own| attempts.secret_of(**own) == Some(secret))?;
            Some((id.clone(), self.terms_of(consumer, attempt)?))
        });
        let Some((id, mut terms)) = found else {
            return Reply::Attempt(None);
        };
        let position = terms.attempt.position;
        let selected = self.state.schedulers[&id].selected.get(&position);
        let mut kind = selected.and_then(|own| own.kind);
        let slot = message_id(&id.role, position);
        if kind.is_none() && self.store.state.slot(&slot).is_some() {
            // Only the job can tell whether it may run again, so the worker has to ask once more.
            match self.store.read(&slot) {
                Ok(message) => kind = Some(message.properties().kind),
                Err(_) => return Reply::Unavailable(Trouble::Busy),
            }
        }
        let (_, consumer) =
            (self.store.state.consumer(&id)).expect("the attempt was just found at this consumer");
        // A job that has gone may have asked for one attempt.
        terms.runs_once = kind.is_none() || policy_of(consumer, kind).attempts == 1;
        Reply::Attempt(Some((id, terms)))
    }
}
