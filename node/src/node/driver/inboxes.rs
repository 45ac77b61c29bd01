//! From the engine into the inboxes of the application.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use rolecast_membership::RoleName;
use rolecast_protocol::{Delivery, Filter, InboxId, LagReason, LastTaken, Subscribed, TakeUpError};
use tokio::sync::oneshot;

use super::Driver;
use super::large::DownloadKey;
use crate::error::{ClosedReason, RegisterError};
use crate::messaging::inbox::calls::WaitingCalls;
use crate::messaging::inbox::{Announced, Arrival, Inbox, InboxQueue, refuse};
use crate::node::layer::Access;
use crate::node::simulation::Sight;
use crate::runtime::queue::Queue;

/// Where deliveries go.
pub(super) struct Inboxes {
    queues: BTreeMap<InboxId, Arc<InboxQueue>>,
    /// The inbox for calls that each subscription shares with its siblings.
    subscriptions: BTreeMap<InboxId, InboxId>,
    shared_calls: BTreeMap<InboxId, SharedCalls>,
    /// The inbox for broadcasts, which the program need not open.
    everyone: InboxId,
    /// The callers that wait until the members have a version of this node's record, in ascending order.
    announcing: VecDeque<(u64, oneshot::Sender<()>)>,
}

struct SharedCalls {
    waiting: Arc<WaitingCalls>,
    subscriptions: usize,
}

impl Inboxes {
    pub(super) fn new(everyone: InboxId) -> Self {
        Inboxes {
            queues: BTreeMap::new(),
            subscriptions: BTreeMap::new(),
            shared_calls: BTreeMap::new(),
            everyone,
            announcing: VecDeque::new(),
        }
    }

    pub(super) fn on_announced(&mut self, version: u64) {
        let known = self
            .announcing
            .partition_point(|(wanted, _)| *wanted <= version);
        for (_, done) in self.announcing.drain(..known) {
            // The caller may have gone.
            let _ = done.send(());
        }
    }

    pub(super) fn on_passed_over(&self, inbox: InboxId) {
        if let Some(queue) = self.queues.get(&inbox) {
            // The subscription may have been dropped.
            let _ = queue.push(Arrival::PassedOver);
        }
    }

    /// Ends all inboxes; what was delivered may still be taken.
    pub(super) fn close(&mut self, reason: ClosedReason) {
        self.announcing.clear();
        for calls in std::mem::take(&mut self.shared_calls).into_values() {
            // Their senders cannot be told that they were delivered.
            calls.waiting.withdraw(|_| true);
        }
        for queue in std::mem::take(&mut self.queues).into_values() {
            // The inbox may have been dropped.
            let _ = queue.push(Arrival::Closed(reason));
            queue.close();
        }
    }
}

impl Driver {
    /// Puts a delivery into its inbox. For the inbox of a pattern, `role` says which role it concerns.
    #[inline]
    pub(super) fn deliver(&mut self, inbox: InboxId, role: Option<RoleName>, delivery: Delivery) {
        let sight = || Sight::Delivered {
            inbox,
            role: role.as_ref(),
            delivery: &delivery,
        };
        self.witnessed.saw(&self.engine, sight);
        self.work
            .on_delivered(&self.engine, &self.shared.other_work, inbox, &delivery);
        let key = |origin, flow| DownloadKey {
            inbox,
            origin,
            flow,
        };
        let arrival = match delivery {
            Delivery::Chunk {
                origin,
                flow,
                chunk,
                ticket,
            } => return self.take_chunk(key(origin, flow), chunk, ticket),
            Delivery::LargeEnd { origin, flow, end } => {
                return self.end_download(key(origin, flow), end);
            }
            Delivery::Unannounced { origin, large } => {
                let unread = self.downloads.announced(key(origin, large));
                return unread.abandon(&self.shared);
            }
            Delivery::Large {
                origin,
                flow,
                seq,
                large,
                length,
                headers,
                ticket,
            } => {
                self.counters.messages_delivered.increment(1);
                let download = self.downloads.announced(key(origin, large));
                Arrival::Large(Announced {
                    origin,
                    flow,
                    seq,
                    large,
                    length,
                    headers,
                    download,
                    ticket,
                })
            }
            other => {
                self.count(&other);
                Arrival::Delivery(other)
            }
        };
        let arrival = match role {
            None => arrival,
            Some(role) => Arrival::Match(role, Box::new(arrival)),
        };
        let left = match self.inboxes.queues.get(&inbox) {
            Some(queue) => queue.push(arrival),
            None => match self.inboxes.shared_calls.get(&inbox) {
                Some(calls) => return calls.waiting.push(arrival),
                None => Err(arrival),
            },
        };
        if let Err(arrival) = left {
            refuse(&self.shared, arrival, inbox == self.inboxes.everyone);
        }
    }

    fn count(&mut self, delivery: &Delivery) {
        match delivery {
            Delivery::Messages { batch, .. } => {
                self.counters
                    .messages_delivered
                    .increment(u64::from(batch.count()));
                self.counters
                    .bytes_delivered
                    .increment(batch.len_bytes() as u64);
            }
            Delivery::Call { payload, .. } => {
                self.calls.arrivals += 1;
                self.counters.messages_delivered.increment(1);
                self.counters
                    .bytes_delivered
                    .increment(payload.len() as u64);
            }
            Delivery::Lagged(lagged) if lagged.reason == LagReason::Superseded => {
                tracing::debug!(?lagged, "some messages were superseded by later ones");
            }
            Delivery::Lagged(lagged) => {
                tracing::warn!(
                    ?lagged,
                    "a sender went on without this node, which was too slow"
                );
            }
            Delivery::Started(started) => {
                tracing::debug!(?started, "an inbox begins in the middle of a flow");
            }
            Delivery::Gap(gap) => {
                self.counters.gaps.increment(1);
                tracing::warn!(?gap, "an inbox has missed messages");
            }
            // Large payloads are counted elsewhere.
            Delivery::Large { .. }
            | Delivery::Chunk { .. }
            | Delivery::LargeEnd { .. }
            | Delivery::Unannounced { .. } => {}
        }
    }

    pub(super) fn register(
        &mut self,
        role: RoleName,
        replay: u32,
        filter: Filter,
        access: Access,
        done: oneshot::Sender<Result<Inbox, RegisterError>>,
    ) {
        if done.is_closed() {
            // The caller has gone, so the role stays free for the next one.
            return;
        }
        if let Err(forbidden) = self.shared.restrictions.check_holding(&role) {
            drop(done.send(Err(forbidden.into())));
            return;
        }
        if role == RoleName::service() && self.engine.record().service.name.is_empty() {
            drop(done.send(Err(RegisterError::NoService)));
            return;
        }
        self.witnessed.saw(&self.engine, || Sight::Asks);
        let opened = match access {
            Access::Exclusive => self.take_up(&role, replay, &filter),
            Access::Shared => self.subscribe(&role, &filter),
        };
        let result = match opened {
            Ok(inbox) => Ok(inbox.filtered(filter)),
            Err(TakeUpError::Held) => Err(RegisterError::Held {
                role: role.to_string(),
            }),
            Err(TakeUpError::Record(refusal)) => Err(RegisterError::from_refusal(refusal)),
            Err(_) => Err(RegisterError::Closed(self.closing_reason())),
        };
        // When the call returns, this node must be listed among the holders.
        self.carry_out();
        // A caller that has gone meanwhile may have registered again, and must find the role free.
        if let Err(Ok(inbox)) = done.send(result) {
            self.unregister(inbox.into_id(), None, None);
        }
    }

    fn take_up(
        &mut self,
        role: &RoleName,
        replay: u32,
        filter: &Filter,
    ) -> Result<Inbox, TakeUpError> {
        let inbox =
            (self.engine).take_up_matching(self.now, role.clone(), replay, filter.clone())?;
        tracing::debug!(%role, "took up a role");
        let sight = || Sight::TookUp {
            inbox,
            role,
            replay,
            filter,
        };
        self.witnessed.saw(&self.engine, sight);
        Ok(self.open_inbox(inbox, role))
    }

    fn subscribe(&mut self, role: &RoleName, filter: &Filter) -> Result<Inbox, TakeUpError> {
        let Subscribed { inbox, calls } =
            self.engine
                .subscribe(self.now, role.clone(), filter.clone())?;
        tracing::debug!(%role, "began a subscription");
        self.inboxes.subscriptions.insert(inbox, calls);
        self.work.on_registered(calls, role);
        let shared = self.inboxes.shared_calls.entry(calls);
        let shared = shared.or_insert_with(|| SharedCalls {
            waiting: Arc::default(),
            subscriptions: 0,
        });
        shared.subscriptions += 1;
        let waiting = Arc::clone(&shared.waiting);
        Ok(self.open_inbox(inbox, role).sharing(waiting))
    }

    fn open_inbox(&mut self, id: InboxId, role: &RoleName) -> Inbox {
        let queue = Arc::new(Queue::new());
        self.inboxes.queues.insert(id, Arc::clone(&queue));
        self.work.on_registered(id, role);
        Inbox::new(Arc::clone(&self.shared), id, role.clone(), queue)
    }

    /// Ends a subscription. With the last one, the calls that none has begun go back to their senders.
    fn unsubscribe(&mut self, inbox: InboxId, calls: InboxId, last_taken: Option<LastTaken>) {
        self.engine.unsubscribe(self.now, inbox, last_taken);
        let Entry::Occupied(mut shared) = self.inboxes.shared_calls.entry(calls) else {
            return;
        };
        shared.get().waiting.forget(inbox);
        shared.get_mut().subscriptions -= 1;
        if shared.get().subscriptions == 0 {
            let unbegun = shared.remove().waiting.withdraw(|_| true);
            self.work.on_unregistered(calls);
            unbegun.into_iter().for_each(|call| self.hand_back(call));
        }
    }

    /// Leaves the one-way messages of other nodes that no subscription has taken to other holders, because this node stops.
    pub(super) fn hand_back_messages(&mut self) {
        let is_foreign_message = |call: &Arrival| matches!(call, Arrival::Delivery(Delivery::Call { wants_reply: false, from, .. }) if from.origin.node != self.shared.id);
        let shared = self.inboxes.shared_calls.values();
        let unbegun = shared.flat_map(|calls| calls.waiting.withdraw(is_foreign_message));
        for call in Vec::from_iter(unbegun) {
            self.hand_back(call);
        }
    }

    fn hand_back(&mut self, call: Arrival) {
        match call {
            Arrival::Delivery(Delivery::Call {
                wants_reply: false,
                ticket,
                ..
            }) => self.engine.hand_back(self.now, ticket),
            request => refuse(&self.shared, request, false),
        }
    }

    pub(super) fn announce(&mut self, done: oneshot::Sender<()>) {
        let version = self.engine.announce(self.now);
        self.inboxes.announcing.push_back((version, done));
    }

    pub(super) fn unregister(
        &mut self,
        inbox: InboxId,
        last_taken: Option<LastTaken>,
        done: Option<oneshot::Sender<()>>,
    ) {
        // Pending deliveries reach the inbox before it closes.
        self.carry_out();
        if let Some(queue) = self.inboxes.queues.remove(&inbox) {
            // Broadcasts continue to arrive, and are refused.
            if inbox != self.inboxes.everyone {
                self.downloads.close(inbox);
                self.work.on_unregistered(inbox);
                if let Some(calls) = self.inboxes.subscriptions.remove(&inbox) {
                    self.unsubscribe(inbox, calls, last_taken);
                } else {
                    self.witnessed.saw(&self.engine, || Sight::Drops { inbox });
                    self.engine.drop_role(self.now, inbox);
                }
            }
            // A dropped inbox is closed already.
            let _ = queue.push(Arrival::Closed(ClosedReason::Unregistered));
            queue.close();
        }
        if let Some(done) = done {
            // When the call returns, this node must not be listed among the holders.
            self.carry_out();
            let _ = done.send(());
        }
    }

    pub(super) fn take_broadcasts(&mut self, done: oneshot::Sender<Option<Inbox>>) {
        if done.is_closed() {
            // The caller has gone, so the inbox stays free for the next one.
            return;
        }
        let everyone = self.inboxes.everyone;
        let free = !self.inboxes.queues.contains_key(&everyone);
        let inbox = free.then(|| {
            let queue = Arc::new(Queue::new());
            self.inboxes.queues.insert(everyone, Arc::clone(&queue));
            let shared = Arc::clone(&self.shared);
            Inbox::new(shared, everyone, RoleName::everyone(), queue)
        });
        // As in `register`, a caller that has gone must leave the inbox free.
        if let Err(Some(inbox)) = done.send(inbox) {
            self.unregister(inbox.into_id(), None, None);
        }
    }
}
