//! Workers that run beside a keeper, and end with its leadership. They pull as many messages as their windows take, and hold them.

use std::collections::BTreeMap;

use rolecast_queue::{AttemptId, Outcome};

use super::{CLIENT, Cluster, Event, Input};
use crate::{
    ConsumerId, Delivery, LeaseTerms, News, Pull, Query, QueryId, Reply, Report, Reports, Verdict,
};

/// How often a worker renews its leases, and pulls again after a refusal.
const WAKE_MS: u64 = 200;
/// Unlike a renewal, such a claim adds nothing to the log.
const CLAIM: News = News::Claim {
    margin_ms: 0,
    is_recorded: false,
};

#[derive(Default)]
pub(super) struct Workers {
    all: BTreeMap<(usize, ConsumerId), Worker>,
    /// The unanswered queries, with their workers.
    queries: BTreeMap<QueryId, (ConsumerId, u64)>,
    /// The deliveries that a worker may begin once this query has claimed them.
    claims: BTreeMap<QueryId, Vec<Delivery>>,
    /// The outcome that each query carries.
    ends: BTreeMap<QueryId, Report>,
}

impl Workers {
    /// Whether a query is the latest pull of a worker.
    pub(super) fn is_polling(&self, query: QueryId) -> bool {
        self.all.values().any(|worker| worker.pull == Some(query))
    }
}

#[derive(Default)]
struct Worker {
    incarnation: u64,
    window: usize,
    held: BTreeMap<AttemptId, LeaseTerms>,
    /// Its latest pull, until that is answered.
    pull: Option<QueryId>,
    /// The outcomes that the leader has not taken, and that it reports again when it wakes.
    unreported: Vec<Report>,
}

impl Cluster {
    /// Starts a worker, or changes how many messages it holds at most.
    pub fn set_window(&mut self, node: usize, id: &ConsumerId, window: usize) {
        let key = (node, id.clone());
        if !self.workers.all.contains_key(&key) {
            self.queries += 1;
            self.send(node, Input::Wake(id.clone(), self.queries), WAKE_MS);
        }
        let worker = self.workers.all.entry(key).or_insert(Worker {
            incarnation: self.queries,
            ..Worker::default()
        });
        worker.window = window;
        self.report(node, id, Vec::new(), true);
    }

    /// Reports the outcome of an attempt, and pulls the next message with it.
    pub fn end_attempt(&mut self, node: usize, id: &ConsumerId, terms: LeaseTerms, end: Outcome) {
        if let Some(worker) = self.workers.all.get_mut(&(node, id.clone())) {
            worker.held.remove(&terms.attempt);
        }
        self.report_end(node, id, report_of(terms, News::End(end)));
    }

    fn report_end(&mut self, node: usize, id: &ConsumerId, end: Report) {
        let query = self.report(node, id, vec![end.clone()], true);
        self.workers.ends.extend(query.zip(Some(end)));
    }

    pub(super) fn wake_worker(&mut self, node: usize, id: &ConsumerId, incarnation: u64) {
        let worker = self.workers.all.get_mut(&(node, id.clone()));
        let Some(worker) = worker.filter(|own| own.incarnation == incarnation) else {
            return;
        };
        let unreported = std::mem::take(&mut worker.unreported);
        let held = worker.held.values();
        let claims = Vec::from_iter(held.map(|terms| report_of(*terms, CLAIM)));
        if worker.pull.is_none() && worker.window > 0 {
            self.report(node, id, Vec::new(), true);
        }
        for end in unreported {
            self.report_end(node, id, end);
        }
        if !claims.is_empty() {
            self.report(node, id, claims, false);
        }
        self.send(node, Input::Wake(id.clone(), incarnation), WAKE_MS);
    }

    /// Ends the workers beside a keeper: that of one consumer, or all.
    pub(super) fn end_workers(&mut self, node: usize, only: Option<&ConsumerId>) {
        let is_meant = |of: usize, id: &ConsumerId| of == node && only.is_none_or(|own| own == id);
        self.workers.all.retain(|(of, id), _| !is_meant(*of, id));
    }

    /// Handles the reply to a worker's query. Returns any other as an event.
    pub(super) fn on_reply(&mut self, node: usize, query: QueryId, reply: Option<Reply>) {
        let end = self.workers.ends.remove(&query);
        let claimed = self.workers.claims.remove(&query).unwrap_or_default();
        let Some((id, incarnation)) = self.workers.queries.remove(&query) else {
            return self.events.push_back(Event::Reply(query, reply));
        };
        let worker = self.workers.all.get_mut(&(node, id.clone()));
        let Some(worker) = worker.filter(|own| own.incarnation == incarnation) else {
            return;
        };
        let was_latest = worker.pull.take_if(|own| *own == query).is_some();
        let (verdicts, handout) = match reply {
            Some(Reply::Verdicts(verdicts, handout)) => (verdicts, handout),
            _ => Default::default(),
        };
        (worker.held).extend(
            handout
                .deliveries
                .iter()
                .map(|one| (one.attempt, one.terms)),
        );
        let (offered, mut deliveries): (Vec<_>, Vec<_>) =
            (handout.deliveries.into_iter()).partition(|one| one.terms.needs_claim());
        if matches!(verdicts[..], [] | [Verdict::Missing]) {
            worker.unreported.extend(end);
        }
        let mut refused = Vec::new();
        for (index, delivery) in claimed.into_iter().enumerate() {
            if verdicts.get(index) == Some(&Verdict::Accepted) {
                deliveries.push(delivery);
            } else {
                refused.push(delivery.terms);
            }
        }
        if was_latest && handout.is_served && worker.window > 0 {
            self.report(node, &id, Vec::new(), true);
        }
        for terms in refused {
            self.end_attempt(node, &id, terms, Outcome::Returned);
        }
        if !offered.is_empty() {
            let claims = Vec::from_iter(offered.iter().map(|one| report_of(one.terms, CLAIM)));
            let query = self.report(node, &id, claims, false);
            self.workers.claims.extend(query.zip(Some(offered)));
        }
        if !deliveries.is_empty() {
            self.events.push_back(Event::Handed(node, id, deliveries));
        }
    }

    fn report(
        &mut self,
        node: usize,
        id: &ConsumerId,
        reports: Vec<Report>,
        pulls: bool,
    ) -> Option<QueryId> {
        let store = self.status(node)?.affiliation?.store?;
        self.queries += 1;
        let query = QueryId(self.queries);
        let worker = self.workers.all.get_mut(&(node, id.clone()));
        let incarnation = worker.as_ref().map_or(0, |own| own.incarnation);
        let pull = worker.filter(|_| pulls).map(|worker| Pull {
            worker: 1,
            incarnation,
            number: query.0,
            follows: worker.pull.replace(query).map(|earlier| earlier.0),
            free: worker.window.saturating_sub(worker.held.len()) as u32,
            is_running: !worker.held.is_empty(),
            is_leaving: worker.window == 0,
            ..Pull::default()
        });
        let reports = Reports {
            store,
            consumer: id.clone(),
            takes_over: false,
            reports,
            pull,
        };
        (self.workers.queries).insert(query, (id.clone(), incarnation));
        self.give(node, Input::Query(query, CLIENT, Query::Report(reports)));
        Some(query)
    }
}

fn report_of(terms: LeaseTerms, news: News) -> Report {
    Report {
        attempt: terms.attempt,
        secret: terms.secret,
        news,
    }
}
