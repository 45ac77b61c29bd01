//! The task that claims and renews this node's attempts, and starts the workers' tasks.
//!
//! Renewals travel apart from outcomes, so that a large result delays no lease.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use rolecast_kept::{
    ConsumerId, LeaseTerms, News, Query, Reply, Report, Reports, SECRET_MARK, Verdict,
};
use rolecast_membership::RoleName;
use rolecast_queue::Outcome;
use tokio::time::{sleep, timeout};

use super::KeptError;
use super::client::{self, Attempts};
use super::pulling;
use crate::Node;
use crate::jobs::{INTERRUPTED, Lease, failure_text};
use crate::node::layer::{Core, OwnedTask};
use crate::runtime::clock::deadline_in;
use crate::runtime::future_set::FutureSet;

/// How often leases are looked at while there are any.
const TICK: Duration = Duration::from_millis(100);
/// How long one query is repeated. A grant counts from its first attempt.
const ANSWERED_WITHIN: Duration = Duration::from_secs(5);
/// The most renewals in one query, which keeps it short enough to overtake queued data.
const RENEWALS_MAX: usize = 100;

type Batch = Vec<(Arc<Lease>, News)>;

/// Ends the leases with their task, also if the node's runtime has gone.
struct Reporter(Core);

/// An open attempt that an HTTP client began through another node, or before this node restarted.
pub struct ForeignAttempt {
    core: Core,
    consumer: ConsumerId,
    terms: LeaseTerms,
}

/// Runs until the node closes.
pub(crate) async fn report_attempts(core: Core) {
    let mut closed = core.watch_closed();
    let reporter = Reporter(core);
    tokio::select! {
        biased;
        _ = closed.wait_for(|closed| *closed) => {}
        () = reporter.renew() => {}
        () = reporter.run_pullers() => {}
    }
}

impl Reporter {
    async fn renew(&self) {
        let Reporter(core) = self;
        let leases = core.leases();
        let now = || core.clock().now_with_sleep();
        let review = async || {
            while !leases.is_idle() {
                sleep(TICK).await;
                leases.review(now());
            }
        };
        let renew = async || loop {
            self.report(leases.renewals(now())).await;
            drop(timeout(TICK, leases.claimed.notified()).await);
        };
        loop {
            leases.claimed.notified().await;
            // These run side by side, because leases have to
            // run out while a renewal gets no answer.
            tokio::select! {
                biased;
                () = review() => {}
                () = renew() => {}
            }
        }
    }

    async fn run_pullers(&self) {
        let Reporter(core) = self;
        let mut tasks = Vec::new();
        loop {
            tasks.retain(|task: &OwnedTask| !task.has_ended());
            for puller in core.leases().take_pullers() {
                tasks.push(core.spawn_owned(pulling::run(core.clone(), puller)));
            }
            core.leases().invited.notified().await;
        }
    }

    /// Sends all renewals at once.
    async fn report(&self, all: Batch) {
        let mut by_consumer: BTreeMap<(u64, &ConsumerId), Batch> = BTreeMap::new();
        for (lease, news) in &all {
            let batch = by_consumer.entry((lease.terms.store, &lease.consumer));
            batch.or_default().push((Arc::clone(lease), news.clone()));
        }
        let mut in_flight = FutureSet::new();
        let mut count = 0;
        for batch in by_consumer
            .values()
            .flat_map(|batch| batch.chunks(RENEWALS_MAX))
        {
            in_flight.push(send(self.0.clone(), batch.to_vec()));
            count += 1;
        }
        while count > 0 {
            count -= in_flight.next().await.len();
        }
    }
}

impl Drop for Reporter {
    fn drop(&mut self) {
        self.0.leases().close();
    }
}

/// Reports attempts of one consumer, and gives them their verdicts.
async fn send(core: Core, batch: Batch) {
    let first = &batch[0].0;
    let reports = batch
        .iter()
        .map(|(lease, news)| report_of(&lease.terms, news.clone()));
    let reports = Reports {
        store: first.terms.store,
        consumer: (*first.consumer).clone(),
        takes_over: false,
        reports: reports.collect(),
        pull: None,
    };
    // A grant counts from before the query, so that the worker gives up before the leader does.
    let sent_at = core.clock().now_with_sleep();
    // After a failure, the next round sends them again, and a lease that is not renewed runs out by itself.
    for ((lease, news), verdict) in batch
        .iter()
        .zip(ask(&core, reports).await.unwrap_or_default())
    {
        lease.on_verdict(news, sent_at, verdict);
    }
}

async fn ask(core: &Core, reports: Reports) -> Result<Vec<Verdict>, KeptError> {
    let leader = core.keepers().leader_of(reports.store);
    let deadline = deadline_in(ANSWERED_WITHIN + leader.delay());
    let mut attempts = Attempts::new();
    attempts.is_urgent = true;
    attempts.leader = Some(leader);
    let reply = attempts
        .until(core, &Query::Report(reports), deadline)
        .await?;
    Ok(pulling::verdicts_in(reply)?.0)
}

fn report_of(terms: &LeaseTerms, news: News) -> Report {
    Report {
        attempt: terms.attempt,
        secret: terms.secret,
        news,
    }
}

impl Node {
    /// Finds the open attempt with this [id](crate::Job::share_attempt). With `has_result`, also finds an ended attempt that can still take a result.
    ///
    /// Cancel safe.
    ///
    /// # Errors
    /// The keepers do not answer.
    pub(crate) async fn foreign_attempt(
        &self,
        id: u64,
        has_result: bool,
    ) -> Result<Option<ForeignAttempt>, KeptError> {
        if !ForeignAttempt::could_have(id) {
            return Ok(None);
        }
        let core = self.core();
        match client::read(
            &core,
            &Query::Attempt {
                secret: id,
                has_result,
            },
        )
        .await
        {
            Ok(Reply::Attempt(found)) => Ok(found.map(|(consumer, terms)| ForeignAttempt {
                core,
                consumer,
                terms,
            })),
            Ok(_) => Err(KeptError::unexpected()),
            Err(error) => Err(error),
        }
    }
}

impl ForeignAttempt {
    /// Whether a number has the form of an attempt's id.
    #[must_use]
    pub fn could_have(id: u64) -> bool {
        (id ^ SECRET_MARK) >> SECRET_MARK.trailing_zeros() == 0
    }

    /// The role or the queue of its job.
    #[must_use]
    pub fn role(&self) -> &RoleName {
        &self.consumer.role
    }

    /// How often it should be renewed.
    #[must_use]
    pub fn renewed_every(&self) -> Duration {
        self.terms.renewed_every()
    }

    /// Ends the attempt with an outcome, or renews its lease if `outcome` is `None`. Returns false if the attempt is over or cancelled.
    ///
    /// Dropped before it resolved, the keepers may or may not have the report.
    ///
    /// # Errors
    /// The keepers do not answer, or cannot store it at the moment.
    pub async fn report(&self, mut outcome: Option<Outcome>) -> Result<bool, KeptError> {
        match &mut outcome {
            // One byte too many makes the keepers drop the result, instead of storing a part of it.
            Some(Outcome::Done(result)) => result.truncate(crate::KEPT_BYTES_MAX + 1),
            Some(Outcome::Failed(text) | Outcome::Rejected(text)) => {
                *text = failure_text(text, true);
            }
            // The job may have begun. Only the node that delivered it could rule that out.
            Some(outcome @ Outcome::Interrupted { .. }) if self.terms.runs_once => {
                *outcome = Outcome::Rejected(INTERRUPTED.to_owned());
            }
            _ => {}
        }
        let news = outcome.map_or(
            News::Renew {
                outlives_node: true,
                time_left_ms: None,
            },
            News::End,
        );
        let reports = Reports {
            store: self.terms.store,
            consumer: self.consumer.clone(),
            takes_over: true,
            reports: vec![report_of(&self.terms, news)],
            pull: None,
        };
        match ask(&self.core, reports).await?[..] {
            [Verdict::Missing] => Err(KeptError::unavailable(rolecast_kept::Trouble::Busy)),
            [verdict] => Ok(verdict == Verdict::Accepted),
            _ => Err(KeptError::unexpected()),
        }
    }
}

impl std::fmt::Debug for ForeignAttempt {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ForeignAttempt")
            .field("consumer", &self.consumer)
            .finish_non_exhaustive()
    }
}
