//! The senders and receivers. A sender keeps its pace however long its earlier operations take.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use rolecast::internal::{AnycastExt as _, RequestExt as _, Timeout};
use rolecast::{Node, Subscription, Worker};
use rolecast_sim::{millis, secs};
use tokio::time::{interval, sleep};

use super::history::{Arrival, Feature, Operation, ReportedLoss};
use super::{CLIENT, FIRST, SERVERS, World};
use crate::models::lan::NEVER;

/// More than the flows in which one holder may have unread messages.
const USERS: usize = 5_000;
const BURST_BYTES: usize = 4_000_000;
/// How long a handler works, so that events find some handlers busy.
const WORK: Duration = millis(5);

impl World {
    pub(super) async fn start_receivers(self: &Arc<Self>, place: usize) {
        let node = self.node(place);
        let process = self.history().latest(place);
        let mut announcements = Vec::new();
        for &feature in &self.plan.features {
            let is_receiver = match feature {
                Feature::Lock => false,
                Feature::Users => place == FIRST,
                Feature::Burst => place == SERVERS[0],
                Feature::News => place != FIRST,
                _ => place != FIRST && place != CLIENT,
            };
            let world = Arc::clone(self);
            if is_receiver && feature == Feature::Job {
                let worker = node.worker(role(feature)).await.unwrap();
                self.sim.spawn(place, world.work(process, worker));
            } else if is_receiver {
                let subscription = node.subscribe(role(feature)).await.unwrap();
                announcements.push(subscription.announced());
                self.history().processes[process]
                    .subscriptions
                    .push(feature);
                self.sim
                    .spawn(place, world.read(process, feature, subscription));
            }
        }
        for announcement in announcements {
            announcement.await.unwrap();
        }
    }

    async fn read(self: Arc<Self>, process: usize, feature: Feature, mut items: Subscription) {
        while let Some(item) = items.next().await {
            match item {
                Ok(message) => {
                    self.record_arrival(process, message.payload());
                    if message.is_request() {
                        sleep(WORK).await;
                        // The caller records a reply that does not arrive.
                        let _ = message.reply("").await;
                    }
                    let stall = self.history().processes[process].takes_no_calls.clone();
                    if !feature.is_multicast() && stall.contains(&self.sim.now()) {
                        sleep(stall.end - self.sim.now()).await;
                    }
                }
                Err(loss) => self.history().losses.push(ReportedLoss {
                    feature,
                    process,
                    at: self.sim.now(),
                    loss,
                }),
            }
        }
    }

    async fn work(self: Arc<Self>, process: usize, mut worker: Worker) {
        while let Some(job) = worker.next().await {
            self.record_arrival(process, job.payload());
            sleep(WORK).await;
            // The submitter records a result that does not arrive.
            let _ = job.done("").await;
        }
    }

    fn record_arrival(&self, process: usize, payload: &[u8]) {
        let index = u64::from_le_bytes(*payload.first_chunk().unwrap()) as usize;
        let at = self.sim.now();
        let operation = &mut self.history().operations[index];
        operation.arrivals.push(Arrival { process, at });
    }

    /// Starts the traffic from this place, except for that which is part of an event.
    pub(super) fn start_senders(self: &Arc<Self>, place: usize) {
        for &feature in &self.plan.features {
            let is_sender = match feature {
                Feature::Users | Feature::Burst => false,
                Feature::News => place == FIRST,
                _ => place == CLIENT,
            };
            if is_sender {
                self.send_steadily(feature, place);
            }
            if is_sender && feature == Feature::Lock {
                self.sim.spawn(place, Arc::clone(self).hold_lock());
            }
        }
    }

    async fn hold_lock(self: Arc<Self>) {
        let guard = self.node(CLIENT).lock("held").await.unwrap();
        guard.lost().await;
        self.history().lock_lost_at = Some(self.sim.now());
    }

    pub(super) fn send_steadily(self: &Arc<Self>, feature: Feature, place: usize) {
        let plan = &self.plan;
        let period = match feature {
            Feature::Feed => secs(plan.message_bytes as u64) / plan.feed_bytes_per_s as u32,
            Feature::Users | Feature::Burst => Duration::from_micros(100),
            Feature::Request | Feature::Idempotent | Feature::Anycast => millis(20),
            Feature::News | Feature::Ordered | Feature::Job | Feature::Lock => millis(100),
        };
        let count = match feature {
            Feature::Users => USERS,
            Feature::Burst => BURST_BYTES / plan.message_bytes,
            _ => usize::MAX,
        };
        let world = Arc::clone(self);
        self.sim.spawn(place, async move {
            let mut ticks = interval(period);
            for _ in 0..count {
                ticks.tick().await;
                let mut history = world.history();
                if history.is_over || history.latest_mut(place).stopped_at < NEVER {
                    return;
                }
                world
                    .sim
                    .spawn(place, Arc::clone(&world).perform(feature, place));
            }
        });
    }

    async fn perform(self: Arc<Self>, feature: Feature, place: usize) {
        let index = self.history().operations.len();
        let sender = self.history().latest(place);
        self.history().operations.push(Operation {
            feature,
            sender,
            began_at: self.sim.now(),
            ended_at: NEVER,
            error: None,
            arrivals: Vec::new(),
        });
        let result = self.send(&self.node(place), feature, index).await;
        let operation = &mut self.history().operations[index];
        operation.ended_at = self.sim.now();
        operation.error = result.err().map(|error| error.to_string());
    }

    async fn send(
        &self,
        node: &Node,
        feature: Feature,
        index: usize,
    ) -> Result<(), Box<dyn Error + Send + Sync>> {
        let payload = (index as u64).to_le_bytes().to_vec();
        let channel = node.channel(role(feature));
        match feature {
            Feature::Feed | Feature::Burst => {
                let mut padded = vec![0; self.plan.message_bytes];
                padded[..payload.len()].copy_from_slice(&payload);
                let channel = channel.dissemination(self.plan.dissemination);
                channel.publish(padded).await?;
            }
            Feature::Users => {
                let channel = node.channel(format!("user:{index}"));
                let channel = channel.slow_receivers(self.plan.slow_receivers);
                channel.publish(payload).await?;
            }
            Feature::News => _ = channel.publish(payload).await?,
            Feature::Ordered => _ = channel.total_order().multicast(payload).await?,
            Feature::Request => _ = channel.request(payload).within(ANSWERED_WITHIN).await?,
            Feature::Idempotent => {
                _ = channel
                    .request(payload)
                    .idempotent()
                    .within(ANSWERED_WITHIN)
                    .await?;
            }
            Feature::Anycast => _ = channel.anycast(payload).within(ANSWERED_WITHIN).await?,
            Feature::Job => _ = node.queue(role(feature)).submit(payload).await?,
            Feature::Lock => {
                let guard = node.lock(format!("lock:{index}")).await?;
                guard.release().await?;
            }
        }
        Ok(())
    }
}

fn role(feature: Feature) -> String {
    match feature {
        Feature::Users => "user:*".to_owned(),
        _ => format!("{feature:?}").to_lowercase(),
    }
}

/// A call that takes longer counts as failed.
const ANSWERED_WITHIN: Timeout = Timeout::Stall(std::time::Duration::from_secs(5));
