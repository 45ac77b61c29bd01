//! The program that sends to the others, through the library.

use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use rolecast::{Node, SendError};
use rolecast_sim::{millis, secs};

use super::history::{Call, CallKind, Job, Multicast, append};
use super::readers::{LEDGER, MAIL, NEWS, PRICES};
use super::{WHOLE_BYTES_MAX, World, workers};
use crate::models::receipts::outcome_of;

/// Longer than a node waits for a reader that has gone.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(45);
const KEYS: usize = 6;

/// The header `region` of the message with this index.
pub(crate) fn region_of(index: usize) -> &'static str {
    ["us-eu", "eu", "eu-west"][index % 3]
}

pub(crate) struct Sender<'a> {
    world: &'a World,
    node: &'a Node,
}

impl<'a> Sender<'a> {
    pub(crate) fn new(world: &'a World, node: &'a Node) -> Self {
        Sender { world, node }
    }

    /// Sends all kinds of things, and waits until each has an outcome.
    pub(crate) async fn send_during_faults(&self) {
        let mut in_flight = FuturesUnordered::new();
        while self.world.is_fault_period() {
            let kind = self.world.sim.below(8);
            for _ in 0..1 + self.world.sim.below(5) {
                in_flight.push(self.send(kind));
            }
            let pause = self.world.time_up_to(millis(400));
            let waiting = async {
                while in_flight.next().await.is_some() {}
                std::future::pending::<()>().await;
            };
            let _ = tokio::time::timeout(pause, waiting).await;
        }
        while in_flight.next().await.is_some() {}
    }

    /// Asks the processes that are left, once the node has had the chance to notice those that hang.
    pub(crate) async fn probe(&self) {
        self.world.sim.sleep(secs(8)).await;
        for _ in 0..3 {
            join_all((0..8).map(|_| self.call(CallKind::Request, None, secs(2), false))).await;
        }
        self.world.sim.sleep(secs(2)).await;
        for key in (0..KEYS).chain(0..KEYS).map(Some).chain([None; 8]) {
            self.call(CallKind::Request, key, secs(2), true).await;
        }
        (self.call(CallKind::RequestToAll, None, secs(2), true)).await;
        self.world.sim.sleep(secs(15)).await;
    }

    async fn send(&self, kind: usize) {
        let key = (self.world.sim.below(2) == 0).then(|| self.world.sim.below(KEYS));
        match kind {
            0 | 1 => self.multicast().await,
            2 | 3 => self.call(CallKind::Message, key, TIMEOUT, false).await,
            4 => (self.call(CallKind::MessageToOwner, None, TIMEOUT, false)).await,
            5 => self.call(CallKind::Request, key, secs(20), false).await,
            6 if key.is_some() => self.submit(workers::ONCE, 1).await,
            6 => self.submit(workers::RETRIED, 2).await,
            _ => {
                // Every pattern that matches the news matches the longer name too.
                let archive = self.node.channel(if self.world.uses_patterns {
                    "new"
                } else {
                    "news-archive"
                });
                let is_sent = archive.multicast("old").await.is_ok();
                self.world.history.lock().sent_to_nobody += usize::from(is_sent);
            }
        }
    }

    async fn multicast(&self) {
        let World { sim, history, .. } = self.world;
        let is_large = sim.one_in(10);
        let multicast = Multicast {
            is_large,
            sent_at: sim.now(),
            is_sent: false,
            outcome: None,
        };
        let index = append(&mut history.lock().multicasts, multicast);
        let parity = ["even", "odd"][index % 2];
        let news = self.node.channel(NEWS);
        let width = usize::from(is_large) * 2 * WHOLE_BYTES_MAX;
        let sending = news
            .multicast(format!("{index:width$}"))
            .header("parity", parity)
            .header("region", region_of(index));
        let Ok(receipt) = sending.await else {
            return;
        };
        history.lock().multicasts[index].is_sent = true;
        let outcome = outcome_of(&receipt).await.unwrap();
        history.lock().multicasts[index].outcome = Some((outcome, sim.now()));
    }

    async fn call(&self, kind: CallKind, key: Option<usize>, patience: Duration, is_probe: bool) {
        let World { sim, history, .. } = self.world;
        let call = Call {
            kind,
            key,
            is_probe,
            sent_at: sim.now(),
            result: None,
            runs: Vec::new(),
        };
        let index = append(&mut history.lock().calls, call);
        let result = (self.make(kind, index, key, patience)).await;
        history.lock().calls[index].result = Some((result, sim.now()));
    }

    async fn make(
        &self,
        kind: CallKind,
        index: usize,
        key: Option<usize>,
        patience: Duration,
    ) -> Result<(), SendError> {
        let payload = index.to_string();
        let region = region_of(index);
        let pick = key.map(|key| rolecast::Pick::Sticky(key.to_string().into()));
        let pick = pick.unwrap_or_default();
        let channel = self.node.channel(match kind {
            CallKind::Message => MAIL,
            CallKind::MessageToOwner => LEDGER,
            CallKind::Request | CallKind::RequestToAll => PRICES,
        });
        match kind {
            CallKind::Message | CallKind::MessageToOwner => {
                channel
                    .anycast(payload)
                    .header("region", region)
                    .pick(pick)
                    .timeout(patience)
                    .await?;
            }
            CallKind::Request => {
                channel
                    .request(payload)
                    .header("region", region)
                    .pick(pick)
                    .timeout(patience)
                    .await?;
            }
            CallKind::RequestToAll => {
                let answers = channel
                    .request_all(payload)
                    .header("region", region)
                    .timeout(patience)
                    .await?;
                answers.count().await;
            }
        }
        Ok(())
    }

    async fn submit(&self, queue: &'static str, attempts: u32) {
        let history = &self.world.history;
        let job = Job {
            queue,
            runs: 0,
            result: None,
        };
        let index = append(&mut history.lock().jobs, job);
        let submit = self.node.queue(queue).submit(index.to_string());
        let result = submit.attempts(attempts).timeout(TIMEOUT).await;
        let result = result.map(drop).map_err(|error| error.to_string());
        history.lock().jobs[index].result = Some(result);
    }
}
