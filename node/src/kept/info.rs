//! What the roles have on disk, and how far their consumers have come.

use std::time::Duration;

use rolecast_kept::{ConsumerStatus, Query, Reply, RoleStatus};
use rolecast_membership::RoleName;
use rolecast_protocol::Filter;

use super::{Kept, KeptError, client};
use crate::Node;
use crate::node::layer::Core;

/// What a role has on disk.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeptInfo {
    /// The role, or the queue.
    pub role: RoleName,
    /// The messages that are stored: also the finished ones and the dead letters.
    pub messages: u64,
    /// Those that some consumer has not finished, or that wait for their first consumer.
    pub waiting: u64,
    /// The dead letters of all consumers.
    pub dead: u64,
    /// The sum of [`ConsumerInfo::expired`] over its consumers.
    pub expired: u64,
    /// The size of the messages and results, with their headers.
    pub bytes: u64,
    /// The part of `bytes` that is evicted when new messages need the room: results and finished messages.
    pub evictable_bytes: u64,
    /// The role's [limit](Kept::limit) for `bytes`.
    pub bytes_max: Option<u64>,
    /// The age of the oldest waiting message.
    pub oldest: Option<Duration>,
    /// The longest time for which a waiting message has been due. Unlike `oldest`, it leaves delays out.
    pub overdue: Duration,
    /// The position of the next message.
    pub next_position: u64,
    /// The number of keys.
    pub keys: u64,
    /// The consumers, by name.
    pub consumers: Vec<ConsumerInfo>,
}

/// One consumer's progress and settings.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ConsumerInfo {
    /// Its name.
    pub name: String,
    /// The messages that it has not finished, also those that a worker has.
    pub waiting: u64,
    /// Its dead letters.
    pub dead: u64,
    /// How many messages have expired while they waited for it or were its dead letters, since it was created.
    pub expired: u64,
    /// The age of the oldest waiting message.
    pub oldest: Option<Duration>,
    /// The longest time for which a waiting message has been due. Unlike `oldest`, it leaves delays out.
    pub overdue: Duration,
    /// Which messages it takes.
    pub filter: Filter,
    /// How often a message may fail, if that was set.
    pub attempts: Option<u32>,
    /// Whether it gets one message at a time, in order.
    pub is_in_order: bool,
    /// How many messages its filter has left out, since it was created.
    pub discarded: u64,
    /// Whether it is [paused](crate::Kept::pause).
    pub is_paused: bool,
    /// The length of its [leases](crate::Subscribe::lease), if that was set.
    pub lease: Option<Duration>,
    /// How long its [results](crate::Subscribe::keep_results) stay, if that was set.
    pub keep_results: Option<Duration>,
}

impl Kept {
    /// What the role has on disk; `None` if it has no messages, no consumers and no limit.
    ///
    /// Cancel safe.
    ///
    /// # Errors
    /// The role is invalid, or the keepers do not answer.
    pub async fn info(&self) -> Result<Option<KeptInfo>, KeptError> {
        Ok(roles(&self.core, Some(self.role()?), None, 1).await?.pop())
    }
}

impl Node {
    /// The roles that have kept messages or consumers, by name.
    ///
    /// Cancel safe.
    ///
    /// # Errors
    /// The keepers do not answer within five seconds.
    pub async fn kept_roles(&self) -> Result<Vec<KeptInfo>, KeptError> {
        roles(&self.core(), None, None, usize::MAX).await
    }

    /// Up to `limit` of the [roles](Self::kept_roles) whose names sort after `after`.
    ///
    /// Cancel safe.
    ///
    /// # Errors
    /// As for `kept_roles`.
    pub(crate) async fn kept_roles_after(
        &self,
        after: Option<RoleName>,
        limit: usize,
    ) -> Result<Vec<KeptInfo>, KeptError> {
        roles(&self.core(), None, after, limit).await
    }
}

async fn roles(
    core: &Core,
    only: Option<RoleName>,
    after: Option<RoleName>,
    limit: usize,
) -> Result<Vec<KeptInfo>, KeptError> {
    let mut all: Vec<KeptInfo> = Vec::new();
    loop {
        let only = only.clone();
        let after = all
            .last()
            .map(|last| &last.role)
            .or(after.as_ref())
            .cloned();
        let Reply::Roles(page, has_more) =
            client::read(core, &Query::Roles { only, after }).await?
        else {
            return Err(KeptError::unexpected());
        };
        all.extend(page.into_iter().map(KeptInfo::new));
        if !has_more || all.len() >= limit {
            all.truncate(limit);
            return Ok(all);
        }
    }
}

impl KeptInfo {
    fn new(status: RoleStatus) -> Self {
        KeptInfo {
            role: status.role,
            messages: status.messages,
            waiting: status.waiting,
            dead: (status.consumers.iter())
                .fold(0, |sum, consumer| consumer.dead.saturating_add(sum)),
            expired: status
                .consumers
                .iter()
                .fold(0, |sum, one| one.expired.saturating_add(sum)),
            bytes: status.bytes,
            evictable_bytes: status.evictable_bytes,
            bytes_max: status.bytes_max,
            oldest: status.oldest_ms.map(Duration::from_millis),
            overdue: Duration::from_millis(status.overdue_ms),
            next_position: status.next_position,
            keys: status.keys,
            consumers: status
                .consumers
                .into_iter()
                .map(ConsumerInfo::new)
                .collect(),
        }
    }
}

impl ConsumerInfo {
    fn new(status: ConsumerStatus) -> Self {
        let mut conditions = status.settings.conditions.iter().flatten();
        let filter = conditions.try_fold(Filter::new(), |all, (name, value)| {
            all.matching(name, value)
        });
        ConsumerInfo {
            name: status.name,
            waiting: status.waiting,
            dead: status.dead,
            expired: status.expired,
            oldest: status.oldest_ms.map(Duration::from_millis),
            overdue: Duration::from_millis(status.overdue_ms),
            filter: filter.unwrap_or_default(),
            attempts: status.settings.attempts,
            is_in_order: status.settings.is_in_order == Some(true),
            discarded: status.discarded,
            is_paused: status.tuning.is_paused == Some(true),
            lease: status.tuning.lease_ms.map(Duration::from_millis),
            keep_results: status.tuning.results_ms.map(Duration::from_millis),
        }
    }
}
