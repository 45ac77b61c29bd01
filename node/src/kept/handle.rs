//! [`Kept`]: reading, purging, reviving and limiting the messages that a role has on disk.

use std::collections::VecDeque;
use std::fmt;
use std::future::{IntoFuture, poll_fn};
use std::ops::Range;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_core::Stream;
use rolecast_kept::{
    ConsumerId, Found, Page, PurgePlan, PurgeScope, PurgeSelection, Query, Reply, Tuning,
};
use rolecast_membership::{NodeId, RoleName, RoleNameError};
use rolecast_protocol::{Filter, HeaderError};
use tokio::sync::oneshot;

use super::client::{self, checked_role};
use super::consumer::{conditions_of, millis};
use super::options::check_name;
use super::{KeptError, KeptStart, Subscribe, message_id};
use crate::node::layer::{BoxFuture, Core, header_getter};
use crate::{Headers, Node, NotSent};

impl Node {
    /// A handle on the [kept messages](crate::Channel::keep) of a role, or the [kept jobs](crate::Submit::keep) of a queue.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use rolecast::{MeshSecret, Node};
    /// # use std::time::Duration;
    /// # let directory = tempfile::tempdir()?;
    /// # let builder = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0");
    /// # let node = builder.elector(1, 1).store(directory.path()).start().await?;
    /// let prices = node.channel("prices").keep(Duration::from_secs(3600));
    /// prices.multicast("80").key("shoes").await?;
    /// prices.multicast("75").key("shoes").await?;
    ///
    /// let kept = node.kept("prices");
    /// assert_eq!(kept.last("shoes").await?.ok_or("it is there")?.payload, "75");
    /// let mut all = kept.read(1);
    /// while let Some(message) = all.next().await? {
    ///     println!("{}: {:?}", message.position, message.payload);
    /// }
    /// assert_eq!(kept.purge().await?, 2);
    /// # node.shutdown().await;
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn kept(&self, role: impl AsRef<str>) -> Kept {
        Kept {
            core: self.core(),
            role: RoleName::address(role.as_ref()),
        }
    }
}

/// The messages that a role has on disk; see [`Node::kept`].
///
/// Every read sees all that was confirmed before it began.
#[derive(Clone)]
pub struct Kept {
    pub(super) core: Core,
    pub(super) role: Result<RoleName, RoleNameError>,
}

/// A message that was read from the store.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeptMessage {
    /// Its position among the role's messages.
    pub position: u64,
    /// The sender's id for it, or else `ROLE@POSITION`.
    pub id: String,
    /// Its key, if it has one.
    pub key: Option<String>,
    /// Its sender.
    pub origin: NodeId,
    /// How long ago it was stored.
    pub age: Duration,
    /// What is left of its time to live.
    pub time_left: Duration,
    /// Its payload.
    pub payload: Bytes,
    headers: Headers,
}

/// A message that a consumer has given up. It stays until its time to live ends.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct DeadLetter {
    /// The message.
    pub message: KeptMessage,
    /// The consumer.
    pub consumer: String,
    /// The number of its last attempt.
    pub attempts: u32,
    /// Why that one failed; at most 1 KiB of the worker's reason.
    pub reason: String,
    /// Where it failed: at most 3,000 bytes, which the Python and TypeScript workers take from an exception.
    pub traceback: Option<String>,
}

impl Kept {
    /// The stored messages from a position on, whatever their consumers have done. Reading finishes none of them.
    #[must_use]
    pub fn read(&self, from: u64) -> KeptMessages {
        KeptMessages(Pages::new(self, from))
    }

    /// The newest message with this [key](crate::KeptMulticast::key), unless it has expired or was purged.
    ///
    /// Cancel safe.
    ///
    /// # Errors
    /// The role or the key is invalid, or the keepers do not answer.
    pub async fn last(&self, key: impl AsRef<str>) -> Result<Option<KeptMessage>, KeptError> {
        let role = self.role()?;
        let key = key.as_ref().to_owned();
        check_name("key", Some(&key)).map_err(KeptError::invalid)?;
        match client::read(&self.core, &Query::Last(role.clone(), key)).await? {
            Reply::Messages(mut page) => Ok(page
                .items
                .pop()
                .map(|found| KeptMessage::new(&role, &found))),
            _ => Err(KeptError::unexpected()),
        }
    }

    /// The dead letters of all consumers, by position.
    #[must_use]
    pub fn dead(&self) -> DeadLetters {
        self.dead_from(0)
    }

    /// The dead letters from a position on.
    #[must_use]
    pub fn dead_from(&self, position: u64) -> DeadLetters {
        DeadLetters(Pages::new(self, position))
    }

    /// Requeues the dead letters for their consumers, each with a full set of attempts; resolves to their number.
    pub fn again(&self) -> SendAgain {
        SendAgain {
            kept: self.clone(),
            consumer: None,
            positions: 0..u64::MAX,
        }
    }

    /// Removes messages, dead letters and results, whatever their consumers have done; resolves to the number of messages.
    pub fn purge(&self) -> Purge {
        Purge {
            kept: self.clone(),
            positions: 0..u64::MAX,
            older: Duration::ZERO,
            is_finished_only: false,
            is_dead_only: false,
            filter: Ok(Filter::new()),
        }
    }

    /// Creates a consumer, or changes its settings, without starting a worker. Messages wait for it from then on.
    pub fn consumer(&self, name: impl Into<String>) -> Subscribe {
        Subscribe::new(self.core.clone(), self.role.clone(), name.into())
    }

    /// Removes a consumer with its dead letters, so that no message waits for it; returns whether it existed.
    ///
    /// If it was the role's last consumer, the messages stay for the next consumer that is created.
    /// Dropped before it resolved, it may or may not be removed.
    ///
    /// # Errors
    /// A name is invalid, or the keepers do not answer.
    pub async fn forget(&self, consumer: impl Into<String>) -> Result<bool, KeptError> {
        let consumer = self.consumer_id(consumer.into())?;
        Ok(self.count(&Query::Forget(consumer)).await? > 0)
    }

    /// Delivers the stored messages from `from` on to a consumer again, including its dead letters; returns how many, or `None` if there is no such consumer.
    ///
    /// A message that all consumers have finished may have been evicted, unless it was sent with [`history`](crate::KeptChannel::history) or is the newest of its key.
    /// Dropped before it resolved, the consumer may or may not be rewound.
    ///
    /// # Errors
    /// A name is invalid, or the keepers do not answer.
    pub async fn rewind(
        &self,
        consumer: impl Into<String>,
        from: KeptStart,
    ) -> Result<Option<u64>, KeptError> {
        self.change_consumer(&Query::Rewind(
            self.consumer_id(consumer.into())?,
            from.into(),
        ))
        .await
    }

    /// Pauses a consumer until it is [resumed](Self::resume); returns whether it exists. Running jobs continue, and waiting messages can still expire.
    ///
    /// Dropped before it resolved, the consumer may or may not be paused.
    ///
    /// # Errors
    /// A name is invalid, or the keepers do not answer.
    pub async fn pause(&self, consumer: impl Into<String>) -> Result<bool, KeptError> {
        self.set_paused(consumer.into(), true).await
    }

    /// Undoes [`pause`](Self::pause); returns whether the consumer exists.
    ///
    /// Dropped before it resolved, the consumer may or may not be resumed.
    ///
    /// # Errors
    /// A name is invalid, or the keepers do not answer.
    pub async fn resume(&self, consumer: impl Into<String>) -> Result<bool, KeptError> {
        self.set_paused(consumer.into(), false).await
    }

    /// Ends the back-off of a consumer's messages that wait for a retry; returns how many, or `None` if there is no such consumer. Delays stay.
    ///
    /// Dropped before it resolved, their back-off may or may not be over.
    ///
    /// # Errors
    /// A name is invalid, or the keepers do not answer.
    pub async fn retry_now(&self, consumer: impl Into<String>) -> Result<Option<u64>, KeptError> {
        self.change_consumer(&Query::RetryNow(self.consumer_id(consumer.into())?))
            .await
    }

    async fn set_paused(&self, name: String, is_paused: bool) -> Result<bool, KeptError> {
        let tuning = Tuning {
            is_paused: Some(is_paused),
            ..Tuning::default()
        };
        Ok(self
            .change_consumer(&Query::Tune(self.consumer_id(name)?, tuning))
            .await?
            .is_some())
    }

    fn consumer_id(&self, name: String) -> Result<ConsumerId, KeptError> {
        let consumer = ConsumerId {
            role: self.role()?,
            name,
        };
        consumer.queue().map_err(KeptError::invalid)?;
        Ok(consumer)
    }

    async fn change_consumer(&self, query: &Query) -> Result<Option<u64>, KeptError> {
        match client::change(&self.core, query, client::QUERY_TIMEOUT).await? {
            Reply::Count(count) => Ok(Some(count)),
            Reply::NoConsumer => Ok(None),
            _ => Err(KeptError::unexpected()),
        }
    }

    /// Limits the role's [bytes](crate::KeptInfo::bytes), or lifts its limit. At the limit, sends to this role fail with [`KeptError::RoleFull`]; other roles are not affected.
    ///
    /// No stored message is removed.
    /// Dropped before it resolved, the limit may or may not be changed.
    ///
    /// # Errors
    /// The role is invalid, this process is restricted, or the keepers do not answer.
    pub async fn limit(&self, bytes_max: Option<u64>) -> Result<(), KeptError> {
        client::check_operator(&self.core, "limit a role")?;
        self.count(&Query::Limit(self.role()?, bytes_max)).await?;
        Ok(())
    }

    pub(super) fn role(&self) -> Result<RoleName, KeptError> {
        checked_role(&self.core, &self.role, crate::Right::Hold)
    }

    async fn count(&self, query: &Query) -> Result<u64, KeptError> {
        match client::change(&self.core, query, client::QUERY_TIMEOUT).await? {
            Reply::Count(count) => Ok(count),
            _ => Err(KeptError::unexpected()),
        }
    }
}

impl fmt::Debug for Kept {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Kept").field("role", &self.role).finish()
    }
}

impl KeptMessage {
    fn new(role: &RoleName, found: &Found) -> Self {
        let properties = found.message.properties();
        KeptMessage {
            position: found.position,
            id: message_id(role, found.position, properties.id),
            key: (!properties.key.is_empty()).then(|| properties.key.to_owned()),
            origin: properties.origin,
            age: Duration::from_millis(found.age_ms),
            time_left: Duration::from_millis(found.left_ms),
            payload: found.message.payload(),
            headers: found.message.headers(),
        }
    }

    header_getter!();

    /// All headers.
    #[must_use]
    pub fn headers(&self) -> &Headers {
        &self.headers
    }
}

/// A list that is fetched a page at a time.
struct Pages<T> {
    kept: Kept,
    items: VecDeque<T>,
    next: Option<u64>,
    /// Ends the [`Stream`]. Only `next` tries again.
    has_failed: bool,
    /// The reply with the next page.
    fetching: Option<oneshot::Receiver<Result<Reply, KeptError>>>,
}

impl<T> Pages<T> {
    fn new(kept: &Kept, from: u64) -> Self {
        Pages {
            kept: kept.clone(),
            items: VecDeque::new(),
            next: Some(from),
            has_failed: false,
            fetching: None,
        }
    }

    fn poll_next(
        &mut self,
        cx: &mut Context<'_>,
        query: fn(RoleName, u64) -> Query,
        page: fn(Reply) -> Option<Page<T>>,
    ) -> Poll<Result<Option<(RoleName, T)>, KeptError>> {
        if self.has_failed {
            return Poll::Ready(Ok(None));
        }
        let next = ready!(self.poll_item(cx, query, page));
        self.has_failed = next.is_err();
        Poll::Ready(next)
    }

    fn try_again(&mut self) {
        self.has_failed = false;
    }

    fn poll_item(
        &mut self,
        cx: &mut Context<'_>,
        query: fn(RoleName, u64) -> Query,
        page: fn(Reply) -> Option<Page<T>>,
    ) -> Poll<Result<Option<(RoleName, T)>, KeptError>> {
        let role = self.kept.role()?;
        while self.items.is_empty()
            && let Some(from) = self.next
        {
            let core = &self.kept.core;
            let fetching = self
                .fetching
                .get_or_insert_with(|| fetch(core, query(role.clone(), from)));
            let reply = ready!(Pin::new(fetching).poll(cx));
            self.fetching = None;
            let reply = reply.map_err(|_| NotSent::Closed(core.closed_reason()))?;
            let Page { items, next } = page(reply?).ok_or_else(KeptError::unexpected)?;
            self.items = items.into();
            self.next = next;
        }
        Poll::Ready(Ok(self.items.pop_front().map(|item| (role, item))))
    }
}

/// Makes a query in a task of its own, so that it neither starts over nor times out when the program drops a call.
fn fetch(core: &Core, query: Query) -> oneshot::Receiver<Result<Reply, KeptError>> {
    let (mut done, reply) = oneshot::channel();
    let own_core = core.clone();
    core.spawn(async move {
        tokio::select! {
            biased;
            () = done.closed() => {}
            reply = client::read(&own_core, &query) => drop(done.send(reply)),
        }
    });
    reply
}

impl<T> fmt::Debug for Pages<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pages")
            .field("kept", &self.kept)
            .field("next", &self.next)
            .finish_non_exhaustive()
    }
}

/// A role's messages, also as a [`Stream`] that ends after an error; see [`Kept::read`].
#[derive(Debug)]
pub struct KeptMessages(Pages<Found>);

impl KeptMessages {
    /// The next message; `None` after the last one that is stored.
    ///
    /// Cancel safe.
    ///
    /// # Errors
    /// The role is invalid, or the keepers do not answer. The next call tries again.
    pub async fn next(&mut self) -> Result<Option<KeptMessage>, KeptError> {
        self.0.try_again();
        poll_fn(|cx| Pin::new(&mut *self).poll_next(cx))
            .await
            .transpose()
    }
}

impl Stream for KeptMessages {
    type Item = Result<KeptMessage, KeptError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let next = ready!(self.0.poll_next(cx, Query::Read, |reply| match reply {
            Reply::Messages(page) => Some(page),
            _ => None,
        }));
        Poll::Ready(next.transpose()).map_ok(|(role, found)| KeptMessage::new(&role, &found))
    }
}

/// A role's dead letters, also as a [`Stream`] that ends after an error; see [`Kept::dead`].
#[derive(Debug)]
pub struct DeadLetters(Pages<rolecast_kept::DeadLetter>);

impl DeadLetters {
    /// The next dead letter; `None` after the last one.
    ///
    /// Cancel safe.
    ///
    /// # Errors
    /// The role is invalid, or the keepers do not answer. The next call tries again.
    pub async fn next(&mut self) -> Result<Option<DeadLetter>, KeptError> {
        self.0.try_again();
        poll_fn(|cx| Pin::new(&mut *self).poll_next(cx))
            .await
            .transpose()
    }
}

impl Stream for DeadLetters {
    type Item = Result<DeadLetter, KeptError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let next = ready!(self.0.poll_next(cx, Query::Dead, |reply| match reply {
            Reply::Dead(page) => Some(page),
            _ => None,
        }));
        Poll::Ready(next.transpose()).map_ok(|(role, dead)| DeadLetter {
            message: KeptMessage::new(&role, &dead.found),
            consumer: dead.consumer,
            attempts: dead.attempts,
            reason: dead.reason,
            traceback: dead.traceback,
        })
    }
}

/// Dead letters to be sent again, to be awaited; see [`Kept::again`].
///
/// Dropped before it resolved, they may or may not wait again.
#[must_use = "nothing happens before this is awaited"]
#[derive(Debug)]
pub struct SendAgain {
    kept: Kept,
    consumer: Option<String>,
    positions: Range<u64>,
}

impl SendAgain {
    /// Only those of this consumer.
    pub fn consumer(mut self, name: impl Into<String>) -> Self {
        self.consumer = Some(name.into());
        self
    }

    /// Only the message at this position.
    pub fn position(mut self, position: u64) -> Self {
        self.positions = position..position.saturating_add(1);
        self
    }
}

impl IntoFuture for SendAgain {
    type Output = Result<u64, KeptError>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let role = self.kept.role()?;
            if let Some(name) = self.consumer.clone() {
                let role = role.clone();
                ConsumerId { role, name }
                    .queue()
                    .map_err(KeptError::invalid)?;
            }
            let query = Query::Revive {
                role,
                consumer: self.consumer,
                positions: self.positions,
            };
            self.kept.count(&query).await
        })
    }
}

/// Messages to be removed, to be awaited; see [`Kept::purge`].
///
/// It works in steps, from the oldest message on, and spares what is stored after it began.
/// Dropped before it resolved, or after an error, some of the messages may be gone.
#[must_use = "nothing happens before this is awaited"]
#[derive(Debug)]
pub struct Purge {
    kept: Kept,
    positions: Range<u64>,
    older: Duration,
    is_finished_only: bool,
    is_dead_only: bool,
    filter: Result<Filter, HeaderError>,
}

impl Purge {
    /// Only the results of jobs, and the messages that all consumers have finished. It does not go with a filter, since a result has no headers.
    pub fn finished(mut self) -> Self {
        self.is_finished_only = true;
        self
    }

    /// Only dead letters. It spares one for which another consumer still waits, or whose job has a result.
    pub fn dead(mut self) -> Self {
        self.is_dead_only = true;
        self
    }

    /// Only those that were stored at least this long ago.
    pub fn older(self, older: Duration) -> Self {
        Purge { older, ..self }
    }

    /// Only the message at this position.
    pub fn position(mut self, position: u64) -> Self {
        self.positions = position..position.saturating_add(1);
        self
    }

    /// Only those whose header has this value, or begins with it if the value ends in `*`.
    pub fn matching(mut self, name: impl AsRef<str>, value: impl AsRef<str>) -> Self {
        self.filter = self
            .filter
            .and_then(|filter| filter.matching(name.as_ref(), value.as_ref()));
        self
    }

    /// As [`matching`](Self::matching), for all conditions of a filter.
    pub fn filter(self, filter: &Filter) -> Self {
        let conditions = filter.conditions();
        conditions.fold(self, |purge, (name, value)| purge.matching(name, value))
    }

    /// Counts what the purge would remove, and changes nothing.
    ///
    /// Cancel safe.
    pub(crate) async fn plan(&self) -> Result<PurgePlan, KeptError> {
        let (mut selection, scope) = self.checked()?;
        let mut total = PurgePlan::default();
        while !selection.positions.is_empty() {
            let query = Query::PlanPurge(selection.clone(), scope);
            let Reply::PurgePlan(step, rest) = client::read(&self.kept.core, &query).await? else {
                return Err(KeptError::unexpected());
            };
            selection.positions = rest;
            total.messages = total.messages.saturating_add(step.messages);
            total.unfinished = total.unfinished.saturating_add(step.unfinished);
            total.dead = total.dead.saturating_add(step.dead);
            total.results = total.results.saturating_add(step.results);
        }
        Ok(total)
    }

    fn checked(&self) -> Result<(PurgeSelection, PurgeScope), KeptError> {
        let selection = PurgeSelection {
            role: self.kept.role()?,
            positions: self.positions.clone(),
            older_ms: millis(self.older),
            conditions: conditions_of(&self.filter.clone()?),
        };
        let scope = match (self.is_finished_only, self.is_dead_only) {
            (true, true) => {
                return Err(KeptError::invalid(
                    "a dead letter is not finished: purge the dead letters, or what is finished",
                ));
            }
            (true, false) if !selection.conditions.is_empty() => {
                return Err(KeptError::invalid(
                    "the result of a finished job has no headers: purge by a filter, or what is finished",
                ));
            }
            (true, false) => PurgeScope::Finished,
            (false, true) => PurgeScope::Dead,
            (false, false) => PurgeScope::All,
        };
        Ok((selection, scope))
    }
}

impl IntoFuture for Purge {
    type Output = Result<u64, KeptError>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let (mut selection, scope) = self.checked()?;
            let mut total = 0_u64;
            while !selection.positions.is_empty() {
                let query = Query::Purge(selection.clone(), scope);
                let reply = client::change(&self.kept.core, &query, client::QUERY_TIMEOUT).await?;
                let Reply::Purged(count, rest) = reply else {
                    return Err(KeptError::unexpected());
                };
                selection.positions = rest;
                total = total.saturating_add(count);
            }
            Ok(total)
        })
    }
}

// The receiver of the next page is only polled, so a list may be used where a panic is caught.
impl<T: std::panic::UnwindSafe> std::panic::UnwindSafe for Pages<T> {}
impl<T: std::panic::RefUnwindSafe> std::panic::RefUnwindSafe for Pages<T> {}
