//! A worker of the client protocol, which gets a job for each slot that it grants.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use hyper::{HeaderMap, StatusCode};
use rolecast::Job;
use rolecast::internal::JobExt as _;
use serde::Serialize;

use super::kept::ConsumerTake;
use super::queues::{COUNT_MAX, take_options, worker_of};
use super::{Api, ApiResult, Call, no_content};
use crate::describe::jobs::TakenJob;
use crate::describe::mesh::ProgramWorker;
use crate::describe::ms;
use crate::frames::batch::Batch;
use crate::frames::exchange::Exchange;
use crate::http::problem::Problem;
use crate::http::query::Query;
use crate::jobs::feeds::Feed;
use crate::jobs::{Handoff, TakeOptions, WorkerKey};

/// How soon an idle worker hears that its consumer has changed.
const REVIEWED_EVERY: Duration = Duration::from_secs(10);

/// The first event of a feed, which is repeated when it changes.
#[derive(PartialEq, Serialize)]
#[serde(tag = "event", rename = "working")]
struct Working {
    feed: u64,
    era: Option<String>,
    notice: Option<String>,
    warning: Option<String>,
    start_ignored: bool,
}

#[derive(Serialize)]
#[serde(tag = "event", rename = "job")]
struct JobEvent {
    #[serde(flatten)]
    job: TakenJob,
    /// Of a kept job: how long it stays with its worker at least if this node fails.
    #[serde(skip_serializing_if = "Option::is_none")]
    lease_ms: Option<u64>,
    /// Of a kept job: whether later jobs wait for it, so that its worker has to stop within the lease.
    #[serde(skip_serializing_if = "Option::is_none")]
    ordered: Option<bool>,
    /// Its length.
    payload: usize,
}

impl Api {
    pub(super) async fn work(&self, call: Call<'_>) -> ApiResult {
        let Some(exchange) = call.exchange else {
            return Err(Problem::not_found(
                "this resource is part of the client protocol: over HTTP, use `take`",
            ));
        };
        let mut worker = worker_of(&call)?;
        let feed = self.feeds.open(worker.name.clone());
        worker.id.get_or_insert_with(|| feed.id.to_string());
        let queue = worker.name.to_string();
        let shown = Arc::clone(&feed);
        exchange.set_activity(move |program| {
            program.workers.push(ProgramWorker {
                queue: queue.clone(),
                jobs: shown.unfinished(),
            });
        });
        let name = worker.name.clone();
        let closed = async {
            self.jobs.closed_to(&name).await;
            // To an instance that is being stopped, the queue is empty.
            if self.is_stopping() {
                pending::<()>().await;
            }
        };
        tokio::select! {
            biased;
            () = feed.stopped() => {}
            () = closed => return Err(Problem::draining()),
            fed = self.feed(exchange, &feed, worker, &call.query) => fed?,
        }
        Ok(no_content())
    }

    pub(super) async fn stop_working(&self, call: Call<'_>) -> ApiResult {
        let missing = || Problem::malformed("say how many jobs have arrived: after=N");
        let received = call.query.number("after")?.ok_or_else(missing)?;
        if self.feeds.stop(call.number(0)?, received) {
            return Ok(no_content());
        }
        let detail = "this feed has ended, or belongs to another node";
        Err(Problem::new(StatusCode::NOT_FOUND, "gone", detail))
    }

    /// Sends jobs until the feed has stopped. Cancel safe: those of an unfinished batch are requeued.
    async fn feed(
        &self,
        exchange: &Exchange,
        feed: &Feed,
        mut worker: WorkerKey,
        query: &Query,
    ) -> Result<(), Problem> {
        let options = TakeOptions {
            slots: Some(&exchange.slots),
            moves: exchange.mover.is_some() && self.tenant.is_none(),
            ..take_options(query, COUNT_MAX, REVIEWED_EVERY)?
        };
        let mut told = None;
        loop {
            exchange.bytes.available().await;
            // The first event needs no slot, so that the worker learns the id of its feed at once.
            if told.is_some() {
                exchange.slots.available().await;
            }
            let mut consumer = self.consumer_take(&worker, query).await?;
            let working = Some(Working::new(feed, consumer.as_ref()));
            if working != told {
                exchange.send_batch(Batch::of(&working).finish()).await;
                told = working;
                continue;
            }
            let describe = |number, job: &Job| {
                let event = JobEvent {
                    job: TakenJob::without_payload(number, job),
                    lease_ms: job.lease_valid_for().map(ms),
                    ordered: job.lease_valid_for().map(|_| job.last_lease().is_some()),
                    payload: job.payload().len(),
                };
                (event, job.payload().clone())
            };
            let taken = self.next_jobs(consumer.as_mut(), &mut worker, options, describe);
            let Some(taken) = taken.await else {
                // To an instance that is being stopped, the queue is empty.
                return pending().await;
            };
            let (handoffs, jobs): (Vec<_>, Vec<_>) = taken?.into_iter().unzip();
            // The feed records the jobs before they leave, so that a stop can requeue those that have not arrived.
            if !handoffs.iter().all(|handoff| feed.add(handoff)) {
                return Ok(());
            }
            if !jobs.is_empty() {
                exchange.slots.spend(jobs.len());
                let mut batch = Batch::default();
                for (event, payload) in jobs {
                    batch.push(&event, &payload);
                }
                exchange.send_batch(batch.finish()).await;
                handoffs.into_iter().for_each(Handoff::confirm);
            }
        }
    }
}

impl Working {
    fn new(feed: &Feed, consumer: Option<&ConsumerTake>) -> Self {
        let mut fields = HeaderMap::new();
        if let Some(consumer) = consumer {
            consumer.add_fields(&mut fields);
        }
        let text = |name| Some(fields.get(name)?.to_str().ok()?.to_owned());
        Working {
            feed: feed.id,
            era: text("rolecast-era"),
            notice: text("rolecast-notice"),
            warning: text("rolecast-warning"),
            start_ignored: fields.contains_key("rolecast-start-ignored"),
        }
    }
}
