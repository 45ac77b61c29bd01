//! How the leader answers the workers' [`Pull`]s.
//!
//! The leader *invites* the nodes that have a worker of a consumer, and each such worker then keeps a pull open.
//! A pull gets the messages of one selection, and is answered when their attempts are committed.
//! A pull that comes with outcomes is answered with their verdicts at the latest, so one commit ends one attempt and begins the next.

use std::collections::BTreeSet;

use rolecast_membership::NodeId;
use rolecast_queue::{Outcome, PULL_HELD_FOR, Pull, WorkerId};

use super::ending::policy_of;
use super::leading::Leader;
use super::leases::Lease;
use super::scheduler::{Fetched, Scheduler, Stage, Turn};
use super::{Order, Output, QueryId};
use crate::command::ConsumerId;
use crate::lease::{DEFAULT_LEASE, Delivery, Handout, LeaseTerms, News, Report};
use crate::query::Reply;

/// A first lease allows for a link that carries only so many bytes in a millisecond.
const SLOW_LINK_BYTES: u64 = 8;

/// A pull that has no answer yet.
pub(super) struct OpenPull {
    worker: WorkerId,
    number: u64,
    /// Whether it came with reports, whose verdicts its answer has to await.
    has_reports: bool,
    arrived_ms: u64,
    /// When it got its messages.
    selected_ms: Option<u64>,
    /// Those messages, once their attempts are committed.
    begun: Option<Vec<Fetched>>,
}

impl OpenPull {
    /// Whether it waits for the commit of its attempts.
    pub(super) fn is_beginning(&self) -> bool {
        self.selected_ms.is_some() && self.begun.is_none()
    }

    /// The log has not taken its attempts, so it is answered without them at the next tick.
    pub(super) fn on_refused(&mut self) {
        self.selected_ms = None;
        self.arrived_ms = 0;
    }
}

impl Scheduler {
    /// The unanswered pulls that came alone.
    pub(super) fn long_polls(&self) -> impl Iterator<Item = QueryId> {
        let alone = self.pulls.iter().filter(|(_, pull)| !pull.has_reports);
        alone.map(|(query, _)| *query)
    }

    /// Records that the pulls of these messages wait for a commit, and get no others.
    pub(super) fn close_pulls(&mut self, fetched: &[Fetched], now_ms: u64) {
        for query in BTreeSet::from_iter(fetched.iter().map(|one| one.query)) {
            let pull = self.pulls.get_mut(&query);
            let pull = pull.expect("only an unanswered pull gets messages");
            pull.selected_ms = Some(now_ms);
            self.workers.close(pull.worker, query);
        }
    }
}

impl Leader<'_> {
    /// Takes a pull, after the reports that it came with. Returns false if it gets no messages, and need not wait.
    pub(super) fn on_pull(
        &mut self,
        turn: Turn<'_>,
        scheduler: &mut Scheduler,
        (query, from): (QueryId, NodeId),
        pull: Pull,
        reports: &[Report],
    ) -> bool {
        let worker = WorkerId {
            node: from,
            number: pull.worker,
        };
        if scheduler.workers.is_outdated(worker, &pull) {
            return false;
        }
        if !pull.lost.is_empty() {
            self.return_lost(turn, scheduler, worker, &pull.lost);
        }
        let open = OpenPull {
            worker,
            number: pull.number,
            has_reports: !reports.is_empty(),
            arrived_ms: turn.now_ms,
            selected_ms: None,
            begun: None,
        };
        let is_leaving = pull.is_leaving;
        let success = success_of(reports);
        let replaced = (scheduler.workers).on_pull(worker, query, pull, success, turn.now_ms);
        if let Some(replaced) = replaced {
            self.answer_poll(turn, scheduler, replaced);
        }
        if !is_leaving {
            scheduler.pulls.insert(query, open);
        }
        !is_leaving
    }

    /// Gives the messages whose attempts are committed to their pulls.
    pub(super) fn on_begun(&mut self, id: &ConsumerId, all: Vec<Fetched>) {
        self.with_scheduler(id, |leader, turn, scheduler| {
            let queries = BTreeSet::from_iter(all.iter().map(|one| one.query));
            for fetched in all {
                match scheduler.pulls.get_mut(&fetched.query) {
                    Some(pull) => pull.begun.get_or_insert_default().push(fetched),
                    None => leader.take_back(turn, scheduler, &fetched),
                }
            }
            for query in queries {
                leader.answer_poll(turn, scheduler, query);
            }
        });
    }

    /// Ends a pull, and returns its answer.
    pub(super) fn hand_out(
        &mut self,
        turn: Turn<'_>,
        scheduler: &mut Scheduler,
        query: QueryId,
    ) -> Handout {
        let consumer = self.store.state.consumer(turn.id);
        let mut handout = Handout {
            is_served: true,
            has_more: scheduler.has_ready() && consumer.is_some_and(|(_, own)| !own.is_paused()),
            ..Handout::default()
        };
        if let Some(pull) = scheduler.pulls.remove(&query) {
            scheduler.workers.close(pull.worker, query);
            let begun = pull.begun.unwrap_or_default();
            let bytes = begun.iter().map(|one| one.message.as_bytes().len() as u64);
            let transfer_ms = bytes.sum::<u64>() / SLOW_LINK_BYTES;
            let deliveries = (begun.into_iter())
                .filter_map(|fetched| self.deliver(turn, scheduler, fetched, transfer_ms));
            handout.deliveries = deliveries.collect();
            let selected_ms = pull.selected_ms.unwrap_or(0);
            handout.held_ms = selected_ms.saturating_sub(pull.arrived_ms);
        }
        handout
    }

    /// Follows a change of the nodes that have a worker for a consumer.
    pub(super) fn set_workers(&mut self, id: &ConsumerId, nodes: BTreeSet<NodeId>) {
        let former = self.replace_roster(id, nodes.clone());
        self.with_scheduler(id, |leader, turn, scheduler| {
            for &node in former.difference(&nodes) {
                scheduler.workers.forget_node(node);
                leader.drop_pulls(scheduler, |pull| pull.worker.node == node);
                leader.forfeit_leases(turn, scheduler, node);
            }
            for &node in nodes.difference(&former) {
                scheduler.workers.expect(node, turn.now_ms);
                leader.invite(id, node);
            }
            leader.ask_for_worker(turn, scheduler);
        });
        self.state.changed.insert(id.role.clone());
    }

    /// Answers the long polls that have timed out, and invites the nodes whose workers do not pull.
    pub(super) fn review_pulls(&mut self) {
        for id in Vec::from_iter(self.state.schedulers.keys().cloned()) {
            self.with_scheduler(&id, |leader, turn, scheduler| {
                let is_over = |pull: &OpenPull| {
                    pull.arrived_ms + PULL_HELD_FOR.as_millis() as u64 <= turn.now_ms
                };
                let over = scheduler.pulls.iter().filter(|(_, pull)| is_over(pull));
                for query in Vec::from_iter(over.map(|(query, _)| *query)) {
                    leader.answer_poll(turn, scheduler, query);
                }
                scheduler.workers.forget_unheard(turn.now_ms);
                let nodes = leader.state.nodes_with_workers(&id);
                for node in Vec::from_iter(nodes.filter(|at| !scheduler.workers.has_any_at(*at))) {
                    leader.invite(&id, node);
                }
                leader.ask_for_worker(turn, scheduler);
            });
        }
    }

    /// Answers a pull that came alone, unless it waits for a commit.
    fn answer_poll(&mut self, turn: Turn<'_>, scheduler: &mut Scheduler, query: QueryId) {
        let pull = scheduler.pulls.get(&query);
        if pull.is_some_and(|pull| !pull.has_reports && !pull.is_beginning()) {
            let reply = Reply::Verdicts(Vec::new(), self.hand_out(turn, scheduler, query));
            self.outputs.push_back(Output::Reply(query, reply));
        }
    }

    /// Ends pulls whose answers would not arrive. Their attempts are taken back, at once or when they are committed.
    fn drop_pulls(&mut self, scheduler: &mut Scheduler, is_lost: impl Fn(&OpenPull) -> bool) {
        let lost = scheduler.pulls.iter_mut().filter(|(_, pull)| is_lost(pull));
        // Those that have their messages only wait for verdicts, and their leases deal with them.
        let lost = lost.filter(|(_, pull)| pull.begun.is_none());
        for query in Vec::from_iter(lost.map(|(query, _)| *query)) {
            let pull = scheduler.pulls.remove(&query).expect("it was just found");
            scheduler.workers.close(pull.worker, query);
            if !pull.has_reports {
                let handout = Handout {
                    is_served: true,
                    ..Handout::default()
                };
                let reply = Reply::Verdicts(Vec::new(), handout);
                self.outputs.push_back(Output::Reply(query, reply));
            }
        }
    }

    /// Takes back what a worker has not got, because it has given up waiting for these pulls.
    fn return_lost(
        &mut self,
        turn: Turn<'_>,
        scheduler: &mut Scheduler,
        worker: WorkerId,
        numbers: &[u64],
    ) {
        self.drop_pulls(scheduler, |pull| {
            pull.worker == worker && numbers.contains(&pull.number)
        });
        let lost = scheduler.selected.iter().filter(|(_, own)| {
            let grant = own.grant.filter(|grant| grant.worker == worker);
            grant.is_some_and(|grant| numbers.contains(&grant.number))
                && !matches!(own.stage, Stage::Ending { .. })
                && own.lease.is_none_or(|lease| lease.holder.is_none())
        });
        for position in Vec::from_iter(lost.map(|(position, _)| *position)) {
            self.end_attempt(turn, scheduler, position, Outcome::Returned);
        }
    }

    /// Prepares the delivery of a message whose attempt is committed; `None` if it is not to be delivered after all.
    fn deliver(
        &mut self,
        turn: Turn<'_>,
        scheduler: &mut Scheduler,
        fetched: Fetched,
        transfer_ms: u64,
    ) -> Option<Delivery> {
        let position = fetched.position;
        // A stopping leader may have taken the attempt back.
        let grant = scheduler.grant_of_beginning(&fetched)?;
        let state = &self.store.state;
        let (role, consumer) = state
            .consumer(turn.id)
            .expect("a consumer exists throughout its turn");
        let open = consumer.attempts.open.get(&position);
        // The message may have gone or been withheld, or the consumer been paused, since the attempt was proposed.
        let terms = open.and_then(|open| self.terms_of(consumer, open.id));
        let Some(((terms, progress), slot)) = terms
            .zip(consumer.progress.get(&position))
            .zip(role.messages.get(position))
            .filter(|_| consumer.pending.contains(position))
            .filter(|_| !consumer.is_paused() && !scheduler.is_withheld(turn, position))
        else {
            self.take_back(turn, scheduler, &fetched);
            return None;
        };
        let restriction = scheduler.restriction_of(turn, state, position);
        let claim_ms = scheduler.workers.claim_ms(grant.worker);
        let attempts = policy_of(consumer, scheduler.selected[&position].kind).attempts;
        let runs_once = attempts == 1;
        // If an earlier attempt has had no outcome, the message may have killed a leader.
        let is_suspect = progress.attempts > progress.failures.saturating_add(1);
        // A worker may have died since its pull, and must not use up a last attempt.
        let is_last = progress.failures.saturating_add(1) >= attempts;
        let terms = LeaseTerms {
            runs_once,
            is_recorded: is_last || is_suspect,
            ..terms
        };
        // A requeue or a change of settings since the selection may rule out prefetching.
        if grant.is_ahead && terms.needs_claim() {
            self.take_back(turn, scheduler, &fetched);
            return None;
        }
        scheduler.unload(position);
        let selected = scheduler
            .get_mut(position)
            .expect("its grant was just found");
        selected.needs_claim = terms.needs_claim();
        selected.stage = if grant.is_ahead || selected.needs_claim {
            Stage::Offered(terms.attempt)
        } else {
            Stage::Running(terms.attempt, grant.worker)
        };
        let first_lease_ms = if selected.needs_claim {
            claim_ms
        } else {
            terms.lease_ms.max(DEFAULT_LEASE.as_millis() as u64)
        };
        selected.lease = Some(Lease::new(turn.now_ms, first_lease_ms + transfer_ms, None));
        Some(Delivery {
            attempt: terms.attempt,
            terms,
            is_last,
            is_ahead: grant.is_ahead,
            is_suspect: restriction.is_suspect,
            is_isolated: restriction.is_isolated,
            overdue_ms: turn.now_ms.saturating_sub(slot.due_ms),
            message: fetched.message,
        })
    }

    /// Ends an attempt that is committed, and that no worker gets.
    fn take_back(&mut self, turn: Turn<'_>, scheduler: &mut Scheduler, fetched: &Fetched) {
        if scheduler.grant_of_beginning(fetched).is_none() {
            return;
        }
        let position = fetched.position;
        let state = &self.store.state;
        let (_, consumer) = state
            .consumer(turn.id)
            .expect("a consumer exists throughout its turn");
        // Only another entry can close an attempt that the log has opened.
        if let Some(open) = consumer.attempts.open.get(&position) {
            let selected = scheduler.get_mut(position).expect("it has a grant");
            selected.stage = Stage::Offered(open.id);
            self.end_attempt(turn, scheduler, position, Outcome::Returned);
        } else {
            scheduler.workers.refund();
            scheduler.release(turn, state, position);
        }
        self.state.changed.insert(turn.id.role.clone());
    }

    fn invite(&mut self, id: &ConsumerId, node: NodeId) {
        if let Some(store) = self.store.membership().map(|own| own.group.id) {
            self.order(id, Order::Invite { node, store });
        }
    }

    /// Has a daemon start a worker, if messages wait and there is none.
    fn ask_for_worker(&mut self, turn: Turn<'_>, scheduler: &Scheduler) {
        let roster = self.state.rosters.get(turn.id);
        let consumer = self.store.state.consumer(turn.id);
        if scheduler.has_ready()
            && roster.is_some_and(super::admission::Roster::has_no_workers)
            && consumer.is_some_and(|(_, consumer)| !consumer.is_paused())
            && let Ok(queue) = turn.id.queue()
        {
            self.outputs.push_back(Output::Unclaimed(queue));
        }
    }
}

/// Whether the jobs that have ended in these reports were all done; `None` if none has ended.
fn success_of(reports: &[Report]) -> Option<bool> {
    let successes = reports.iter().filter_map(|report| match &report.news {
        News::End(Outcome::Done(_)) => Some(true),
        News::End(Outcome::Failed(_) | Outcome::Rejected(_) | Outcome::Crashed(_)) => Some(false),
        _ => None,
    });
    successes.reduce(|all, one| all && one)
}
