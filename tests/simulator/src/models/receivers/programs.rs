//! The sender and the readers, which use only the public API.

use std::error::Error;
use std::io::Cursor;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use rolecast::{
    Channel, Gap, Inbox, InboxItem, LargeMessage, Loss, Message, Receipt, SendError, Subscription,
    TrySendError,
};
use rolecast_sim::{millis, secs};
use tokio::time::{sleep, timeout};

use super::history::{Awaited, Item, Send, SendResult};
use super::{Habit, Kind, Load, Method, Receipts, SENDER, WHOLE_BYTES_MAX, WINDOW_BYTES, World};
use crate::models::lan::NEVER;

/// The timeout of [`Method::WithTimeout`], and the patience of [`Method::Impatient`].
pub(super) const SEND_TIMEOUT: Duration = millis(700);
/// How long a request to all waits for its answers.
pub(super) const ANSWER_TIMEOUT: Duration = secs(2);
/// The messages cycle through so many keys.
pub(super) const KEYS: usize = 3;
const PREFIX: &str = "news:";
/// The messages of each burst, which begins after 4 s, when the first reader's trouble has begun.
const MANY_NAMES: Range<usize> = 27..4_400;
const LONG_MESSAGES: Range<usize> = 27..150;

/// An inbox or a subscription.
enum Handle {
    Inbox(Inbox),
    Subscription(Subscription),
}

/// What a [`Handle`] gives.
enum Next {
    Whole(Result<Message, Loss>),
    Large(LargeMessage),
}

impl World {
    pub(super) async fn send_steadily(self: Arc<Self>) {
        let plan = &self.plan;
        let mut receipts = Vec::new();
        self.sleep_until(millis(1)).await;
        while self.now() < plan.sends_until {
            for _ in 0..self.burst() {
                let Some((index, receipt)) = self.send_next().await else {
                    continue;
                };
                match plan.receipts {
                    Receipts::InTheEnd => receipts.push((index, receipt)),
                    Receipts::BeforeNextSend => Arc::clone(&self).settle(index, receipt).await,
                    Receipts::InOtherTasks => {
                        self.sim
                            .spawn(SENDER, Arc::clone(&self).settle(index, receipt));
                    }
                }
            }
            sleep(plan.period).await;
        }
        self.sleep_until(plan.calm_at()).await;
        for (index, receipt) in receipts {
            Arc::clone(&self).settle(index, receipt).await;
        }
    }

    /// How many messages are sent in this period. The expensive loads slow down once they have filled what they aim at.
    fn burst(&self) -> usize {
        let sent = self.history().sends.len();
        match self.plan.load {
            Load::Names if MANY_NAMES.contains(&sent) => 400,
            Load::TotalOrder if LONG_MESSAGES.contains(&sent) => 12,
            _ => 1,
        }
    }

    async fn send_next(self: &Arc<Self>) -> Option<(usize, Receipt)> {
        let plan = &self.plan;
        let index = self.history().sends.len();
        let role = index % plan.roles;
        let method = self.sim.choose(&plan.methods);
        let send = Send {
            role,
            method,
            began_at: self.now(),
            returned_at: NEVER,
            result: SendResult::Unknown,
            id: None,
            number: None,
            receipt: None,
            answers: None,
        };
        self.history().sends.push(send);
        let channel = self.nodes[SENDER].channel(format!("{PREFIX}{role}"));
        let result = if plan.load == Load::TotalOrder {
            self.send_in_order(channel, index, method).await
        } else {
            let channel = channel.slow_receivers(plan.policy).k_safe(plan.k_safe);
            let channel = channel.order(plan.order).dissemination(plan.dissemination);
            self.send(&channel, index, method).await
        };
        let send = &mut self.history().sends[index];
        send.returned_at = self.now();
        send.result = result
            .as_ref()
            .map_or_else(Clone::clone, |_| SendResult::Sent);
        Some((index, result.ok()??))
    }

    async fn send(
        self: &Arc<Self>,
        channel: &Channel,
        index: usize,
        method: Method,
    ) -> Result<Option<Receipt>, SendResult> {
        let payload = payload_of(index, self.length_of(index, method));
        let key = (index % KEYS).to_string();
        let receipt = match method {
            Method::Multicast | Method::Large => channel.multicast(payload).key(key).await?,
            Method::WithTimeout => {
                let multicast = channel.multicast(payload).key(key);
                multicast.timeout(SEND_TIMEOUT).await?
            }
            Method::Impatient => {
                let multicast = channel.multicast(payload).key(key);
                // A multicast in one piece that is dropped while it waits is not sent.
                let sent = timeout(SEND_TIMEOUT, multicast).await;
                sent.map_err(|_| SendResult::Full)??
            }
            Method::TrySend => channel.try_send_keyed(payload, key)?,
            Method::Reserve => {
                let permit = channel.reserve(payload.len() + key.len()).await;
                permit.map_err(SendError::from)?.send_keyed(payload, key)?
            }
            Method::Reader => channel.multicast_reader(Cursor::new(payload)).await?,
            Method::RequestAll => {
                let answers = channel.request_all(payload).timeout(ANSWER_TIMEOUT).await?;
                let world = Arc::clone(self);
                self.sim.spawn(SENDER, async move {
                    let answers = answers.collect().await;
                    world.history().sends[index].answers = Some((answers, world.now()));
                });
                return Ok(None);
            }
            Method::CancelledRequestAll => {
                let patience = self.sim.choose(&[Duration::ZERO, SEND_TIMEOUT]);
                drop(timeout(patience, channel.request_all(payload)).await);
                return Err(SendResult::Unknown);
            }
        };
        Ok(Some(receipt))
    }

    async fn send_in_order(
        &self,
        channel: Channel,
        index: usize,
        method: Method,
    ) -> Result<Option<Receipt>, SendResult> {
        let ordered = channel.total_order();
        let mut multicast = ordered.multicast(payload_of(index, self.length_of(index, method)));
        if method == Method::WithTimeout {
            multicast = multicast.timeout(SEND_TIMEOUT);
        }
        let position = multicast.await?.position();
        self.history().sends[index].number = Some(position);
        Ok(None)
    }

    fn length_of(&self, index: usize, method: Method) -> usize {
        match self.plan.load {
            Load::Window if matches!(method, Method::Large | Method::Reader) => 3 * WHOLE_BYTES_MAX,
            Load::Window => 600,
            Load::TotalOrder if LONG_MESSAGES.contains(&index) => 256 << 10,
            Load::TotalOrder | Load::Names => 8,
        }
    }

    async fn settle(self: Arc<Self>, index: usize, receipt: Receipt) {
        let asked_at = self.now();
        let follows_holders = self.plan.load == Load::Window && index.is_multiple_of(4);
        let holders = follows_holders.then(|| receipt.outcomes());
        let outcome = receipt.acked().await;
        let known_at = self.now();
        let of_holders = match holders.filter(|_| outcome.is_ok()) {
            Some(holders) => Some(holders.collect().await),
            None => None,
        };
        let id = if outcome.is_ok() {
            receipt.id().await
        } else {
            None
        };
        let send = &mut self.history().sends[index];
        send.id = id;
        send.receipt = Some(Awaited {
            asked_at,
            known_at,
            outcome,
            of_holders,
        });
    }

    pub(super) async fn read(self: Arc<Self>, number: usize) {
        let reader = &self.plan.readers[number];
        if !reader.opens_at.is_zero() {
            self.sleep_until(reader.opens_at).await;
        }
        let Ok(mut handle) = self.open(number).await else {
            assert_eq!(reader.place, SENDER, "only the sender's node shuts down");
            return;
        };
        self.history().readings[number].announced_at = self.now();
        loop {
            let now = self.now();
            let until_trouble = reader.trouble.start.saturating_sub(now);
            let patience = if !reader.trouble.contains(&now) {
                Some(until_trouble).filter(|left| !left.is_zero())
            } else if reader.habit == Habit::Crawls {
                self.sleep_until(reader.trouble.end.min(now + secs(2)))
                    .await;
                None
            } else {
                self.sleep_until(reader.trouble.end).await;
                if reader.habit == Habit::Quits {
                    return;
                }
                None
            };
            let Ok(item) = timeout(patience.unwrap_or(NEVER), handle.next()).await else {
                continue;
            };
            let item = match item {
                None => return,
                Some(Next::Whole(item)) => item,
                Some(Next::Large(large)) => {
                    let origin = large.origin();
                    let message = large.into_message().await;
                    message.map_err(|error| Loss::Payload { origin, error })
                }
            };
            self.record(number, &handle, item);
        }
    }

    /// Opens a reader's handle, and waits until the sender knows of it.
    async fn open(&self, number: usize) -> Result<Handle, Box<dyn Error>> {
        let reader = &self.plan.readers[number];
        let node = &self.nodes[reader.place];
        let name = format!("{PREFIX}{}", if reader.is_pattern { "*" } else { "0" });
        if reader.kind == Kind::Inbox {
            let inbox = node.register(name).await?;
            inbox.announced().await?;
            return Ok(Handle::Inbox(inbox));
        }
        let buffer_bytes = match self.plan.load {
            Load::Window => 12 * WINDOW_BYTES,
            Load::Names => 256 << 10,
            Load::TotalOrder => 1 << 20,
        };
        let start = match reader.kind {
            Kind::Skipping => node.subscribe(name).skip_when_behind(buffer_bytes),
            Kind::Observer => node
                .subscribe(name)
                .observe()
                .skip_when_behind(buffer_bytes),
            _ => node.subscribe(name),
        };
        let subscription = start.await?;
        subscription.announced().await?;
        Ok(Handle::Subscription(subscription))
    }

    fn record(&self, number: usize, handle: &Handle, item: Result<Message, Loss>) {
        let mut history = self.history();
        let item = match item {
            Ok(message) => {
                let index = u64::from_le_bytes(*message.payload().first_chunk().unwrap()) as usize;
                let send = &mut history.sends[index];
                let is_intact =
                    *message.payload() == payload_of(index, self.length_of(index, send.method));
                assert!(is_intact, "message {index} is altered");
                assert_eq!(role_in(message.role().as_str()), Some(send.role));
                send.number = message.position().or(message.seq().map(|seq| seq.0));
                let id = message.id();
                // Only a request takes a reply, and its sender may have stopped waiting.
                let _ = message.send_reply("");
                Item::Message { index, id }
            }
            Err(loss) => Item::Loss {
                loss,
                role: role_in(handle.item_role()),
            },
        };
        history.readings[number].items.push((self.now(), item));
    }
}

impl Handle {
    /// The next item, with an inbox's reports in the form of a subscription's. Cancel safe.
    async fn next(&mut self) -> Option<Next> {
        let inbox = match self {
            Handle::Inbox(inbox) => inbox,
            Handle::Subscription(subscription) => {
                return subscription.next().await.map(Next::Whole);
            }
        };
        loop {
            let loss = match inbox.next().await? {
                InboxItem::Message(message) => return Some(Next::Whole(Ok(message))),
                InboxItem::Large(large) => return Some(Next::Large(large)),
                InboxItem::Gap(Gap::PassedOver { origin } | Gap::Evicted { origin }) => {
                    let origin = origin.node;
                    Loss::PassedOver { origin }
                }
                InboxItem::Gap(gap) => Loss::Gap(gap),
                InboxItem::Lagged(lagged) => Loss::Lagged(lagged),
                InboxItem::Missed(positions) => Loss::Missed(positions),
                _ => continue,
            };
            return Some(Next::Whole(Err(loss)));
        }
    }

    fn item_role(&self) -> &str {
        match self {
            Handle::Inbox(inbox) => inbox.item_role().as_str(),
            Handle::Subscription(subscription) => subscription.item_role().as_str(),
        }
    }
}

impl From<SendError> for SendResult {
    fn from(error: SendError) -> Self {
        SendResult::Failed(error)
    }
}

impl From<TrySendError> for SendResult {
    fn from(error: TrySendError) -> Self {
        match error {
            TrySendError::NotSent { why, .. } => SendResult::Failed(why.into()),
            _ => SendResult::Full,
        }
    }
}

fn payload_of(index: usize, bytes: usize) -> Vec<u8> {
    (index as u64).to_le_bytes().repeat(bytes / 8)
}

/// The number of a role; `None` for a pattern.
fn role_in(name: &str) -> Option<usize> {
    name.strip_prefix(PREFIX)?.parse().ok()
}
