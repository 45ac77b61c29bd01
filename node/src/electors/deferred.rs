//! Messages that the electors have deferred, because a holder of their role lags too far behind.
//!
//! They wait apart from the other messages and hold no permits, so that other roles do not go at that holder's pace.
//! No elector has them, so a send that times out here was not sent. A small query asks when to submit them again.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;
use std::time::Duration;

use rolecast_membership::{RoleName, Time};
use rolecast_quorum::{Query, QueryReply};

use super::orders::Order;
use super::queries::ask_until;
use crate::error::NotSent;
use crate::node::layer::Core;
use crate::runtime::clock::deadline_in;
use crate::runtime::timeout::DEFAULT_TIMEOUT;

/// The pause before each query.
const ASK_EVERY: Duration = Duration::from_millis(50);
/// The timeout of a query, which may try several electors.
const ANSWERED_WITHIN: Duration = Duration::from_secs(2);
/// The most roles in one query.
const ASKED_MAX: usize = 1_024;

#[derive(Default)]
pub(super) struct Deferred {
    /// Each message with the time from which its default timeout counts.
    by_role: BTreeMap<RoleName, VecDeque<(Time, Order)>>,
    /// The roles of the last query, in the order of their names.
    asked: Vec<RoleName>,
    is_asking: bool,
}

impl Deferred {
    pub(super) fn has(&self, role: &RoleName) -> bool {
        self.by_role.contains_key(role)
    }

    /// Adds a message behind the others of its role, and returns its permits.
    pub(super) fn push(&mut self, since: Time, mut order: Order) -> usize {
        let cost = std::mem::take(&mut order.cost);
        let orders = self.by_role.entry(order.channel.clone()).or_default();
        orders.push_back((since, order));
        cost as usize
    }

    /// The next query, if one is due. Its reply is for [`on_reply`](Self::on_reply).
    pub(super) fn ask(
        &mut self,
        core: &Core,
    ) -> Option<impl Future<Output = Option<QueryReply>> + use<>> {
        if self.is_asking || self.by_role.is_empty() {
            return None;
        }
        self.is_asking = true;
        // The roles take turns if they are too many for one query.
        let last = self.asked.get(ASKED_MAX - 1);
        let after = last.map_or(Bound::Unbounded, Bound::Excluded);
        let next = self.by_role.range::<RoleName, _>((after, Bound::Unbounded));
        self.asked = next.take(ASKED_MAX).map(|(role, _)| role.clone()).collect();
        let query = Query::Room(self.asked.clone());
        let core = core.clone();
        Some(async move {
            core.pause(ASK_EVERY).await;
            let within = ANSWERED_WITHIN + core.electors().timing.slack;
            ask_until(&core, &query, deadline_in(within)).await
        })
    }

    /// Returns the messages that may be submitted again, and fails those whose holders have read nothing for too long.
    pub(super) fn on_reply(
        &mut self,
        core: &Core,
        now: Time,
        reply: Option<QueryReply>,
    ) -> Vec<Order> {
        self.is_asking = false;
        let awaited = match reply {
            Some(QueryReply::Deferred(roles)) => Some(BTreeMap::from_iter(roles)),
            _ => None,
        };
        let mut admitted = Vec::new();
        for role in &self.asked {
            let orders = self.by_role.remove(role).unwrap_or_default();
            let mut read_at = Time::ZERO;
            if let Some(awaited) = &awaited {
                let idle = Duration::from_millis(awaited.get(role).copied().unwrap_or(0).into());
                read_at = Time::ZERO + now.since(Time::ZERO).saturating_sub(idle);
                core.channel(Ok(role.clone())).note_order_advanced(idle);
                if !awaited.contains_key(role) {
                    admitted.extend(orders.into_iter().map(|(_, order)| order));
                    continue;
                }
            }
            let mut left = VecDeque::new();
            for (since, order) in orders {
                let since = since.max(read_at);
                if order.stage.is_none() && now.since(since) >= DEFAULT_TIMEOUT {
                    order.refuse(NotSent::TimedOut);
                } else if !order.done.is_closed() {
                    left.push_back((since, order));
                }
            }
            if !left.is_empty() {
                self.by_role.insert(role.clone(), left);
            }
        }
        admitted
    }
}
