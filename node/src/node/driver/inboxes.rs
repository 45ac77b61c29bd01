//! From the engine into the inboxes of the application.

use std::collections::{BTreeMap, VecDeque};
use std::mem::discriminant;
use std::sync::Arc;
use std::task::{Context, Waker};

use rolecast_membership::{INTERNAL_PREFIX, Readiness, RoleName};
use rolecast_protocol::{
    Delivery, Filter, Gap, InboxId, LagReason, LastTaken, Origin, Subscribed, TakeUpError,
};
use tokio::sync::oneshot;

use super::Driver;
use super::large::DownloadKey;
use super::shared_calls::SharedCalls;
use crate::error::{ClosedReason, RegisterError};
use crate::messaging::inbox::Inbox;
use crate::messaging::inbox::arrival::{Announced, Arrival, InboxQueue, refuse};
use crate::messaging::inbox::reader::Reader;
use crate::messaging::inbox::relayed_call::Availability;
use crate::node::layer::Access;
use crate::node::simulation::Sight;
use crate::runtime::queue::Queue;

/// Where deliveries go.
pub(super) struct Inboxes {
    pub(super) queues: BTreeMap<InboxId, Arc<InboxQueue>>,
    /// For the inboxes of the program's own roles.
    pub(super) readers: BTreeMap<InboxId, Arc<Reader>>,
    pub(super) shared_calls: SharedCalls,
    /// The inbox for broadcasts, which the program need not open.
    everyone: InboxId,
    everyone_reader: Option<Arc<Reader>>,
    /// The callers that wait until the members have a version of this node's record, in ascending order.
    announcing: VecDeque<(u64, oneshot::Sender<()>)>,
}

impl Inboxes {
    pub(super) fn new(everyone: InboxId) -> Self {
        Inboxes {
            queues: BTreeMap::new(),
            readers: BTreeMap::new(),
            shared_calls: SharedCalls::default(),
            everyone,
            everyone_reader: None,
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

    /// The reader of an inbox that the program has opened.
    pub(super) fn reader(&self, inbox: InboxId) -> Option<&Arc<Reader>> {
        if inbox == self.everyone {
            self.everyone_reader.as_ref()
        } else {
            self.readers.get(&inbox)
        }
    }

    pub(super) fn is_subscription(&self, inbox: InboxId) -> bool {
        self.shared_calls.has_subscription(inbox)
    }

    /// Whether the program has a subscription that it has not dropped.
    pub(super) fn has_subscriptions(&self) -> bool {
        self.readers
            .keys()
            .any(|inbox| self.is_subscription(*inbox))
    }

    /// Ends all inboxes; what was delivered may still be taken.
    pub(super) fn close(&mut self, reason: ClosedReason) {
        self.announcing.clear();
        self.shared_calls.close();
        for queue in std::mem::take(&mut self.queues).into_values() {
            // The inbox may have been dropped.
            let _ = queue.push_past_seal(Arrival::Closed(reason));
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
        self.count(inbox, &delivery);
        let is_usual =
            role.is_none() && matches!(delivery, Delivery::Messages { .. } | Delivery::Call { .. });
        let queue = self.inboxes.queues.get(&inbox).filter(|_| is_usual);
        if let Some(end) = queue.and_then(|queue| queue.end()) {
            return end.push(Arrival::Delivery(delivery));
        }
        match self.inboxes.shared_calls.usual_queue(inbox, &delivery) {
            Some(waiting) => waiting.push(Arrival::Delivery(delivery)),
            None => self.deliver_other(inbox, role, delivery),
        }
    }

    #[inline(never)]
    fn deliver_other(&mut self, inbox: InboxId, role: Option<RoleName>, delivery: Delivery) {
        if self.inboxes.shared_calls.has_queue(inbox) {
            return self.queue_call(inbox, delivery);
        }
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
                is_causal,
                ticket,
            } => {
                let held = self.engine.role_of_inbox(inbox);
                self.counters.messages_delivered.add(held, 1);
                let download = self.downloads.announced(key(origin, large));
                let announced = Announced {
                    origin,
                    flow,
                    seq,
                    large,
                    length,
                    headers,
                    is_causal,
                    download,
                    ticket,
                };
                self.gather_ahead(inbox, &announced);
                Arrival::Large(announced)
            }
            other => Arrival::Delivery(other),
        };
        let arrival = match role {
            None => arrival,
            Some(role) => Arrival::Match(role.shared_by().unwrap_or(role), Box::new(arrival)),
        };
        let left = match self.inboxes.queues.get(&inbox) {
            Some(queue) => queue.push(arrival),
            None => Err(arrival),
        };
        if let Some(arrival) = left
            .err()
            .and_then(|left| self.on_not_accepted(inbox, left))
        {
            refuse(&self.shared, arrival, inbox == self.inboxes.everyone);
        }
    }

    /// A payload that is too long, or whose length is unknown, waits for its subscription.
    fn gather_ahead(&self, inbox: InboxId, announced: &Announced) {
        let reader = self.inboxes.readers.get(&inbox);
        if let Some(bytes_max) = reader.and_then(|reader| reader.begin_gathering())
            && announced.length.is_some_and(|length| length <= bytes_max)
        {
            let cx = Context::from_waker(Waker::noop());
            let _ = announced.poll_whole(&self.shared, &cx, bytes_max, false);
        }
    }

    pub(super) fn on_passed_over(&mut self, inbox: InboxId, origin: Origin, is_evicted: bool) {
        if let Some(queue) = self.inboxes.queues.get(&inbox) {
            self.counters.gaps.increment(1);
            let role = self.engine.role_of_inbox(inbox).map(RoleName::as_str);
            tracing::warn!(role, origin = %origin.node, is_evicted, "a sender has sent messages that could not reach an inbox");
            let gap = if is_evicted {
                Gap::Evicted { origin }
            } else {
                Gap::PassedOver { origin }
            };
            // Reports in a row with one cause count as one, so that they cannot fill an inbox that is not read.
            let is_same = |last: &Arrival| matches!(last, Arrival::PassedOver(last) if discriminant(last) == discriminant(&gap));
            let is_report = |last: &Arrival| matches!(last, Arrival::PassedOver(_));
            queue.push_once(Arrival::PassedOver(gap), is_report, is_same);
        }
    }

    pub(super) fn on_stalled(&mut self, inbox: InboxId) {
        let reader = self.inboxes.readers.get(&inbox);
        if reader.is_some_and(|reader| reader.awaits_payload()) {
            // The network holds it up, and not its program. It gathers the messages behind that payload as it does further payloads.
            let limits = &self.shared.limits;
            let bytes_max = limits
                .flow_window_bytes
                .saturating_add(limits.payload_bytes_max);
            return self.engine.widen_buffer(inbox, bytes_max);
        }
        let role = self.engine.role_of_inbox(inbox).map(RoleName::as_str);
        tracing::warn!(
            role,
            "an inbox is not being read, so this node goes on without it"
        );
    }

    fn count(&mut self, inbox: InboxId, delivery: &Delivery) {
        match delivery {
            Delivery::Messages { batch, .. } => {
                let held = self.engine.role_of_inbox(inbox);
                let count = batch.count().into();
                self.counters.messages_delivered.add(held, count);
                self.counters
                    .bytes_delivered
                    .increment(batch.len_bytes() as u64);
            }
            Delivery::Call { payload, .. } => {
                self.calls.arrivals += 1;
                let held = self.engine.role_of_inbox(inbox);
                self.counters.messages_delivered.add(held, 1);
                self.counters
                    .bytes_delivered
                    .increment(payload.len() as u64);
            }
            Delivery::Lagged(lagged) if lagged.reason == LagReason::Superseded => {
                tracing::debug!(?lagged, "some messages were superseded by later ones");
            }
            Delivery::Lagged(lagged) => {
                self.counters.skips.increment(1);
                tracing::warn!(?lagged, "an inbox was too slow, and has skipped messages");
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
            Access::Exclusive => self.take_up(&role, replay, &filter, Readiness::Ready),
            Access::Watching => self.take_up(&role, replay, &filter, Readiness::Watching),
            Access::Shared
            | Access::WithoutCalls
            | Access::Skipping { .. }
            | Access::Unacknowledging { .. } => self.subscribe(&role, &role, &filter, access),
            Access::Observing { .. } => match role.observers() {
                Ok(registered) => self.subscribe(&role, &registered, &filter, access),
                Err(error) => return drop(done.send(Err(error.into()))),
            },
        };
        let result = match opened {
            Ok(inbox) => Ok(inbox.filtered(filter)),
            Err(TakeUpError::Held) => Err(RegisterError::Held {
                role: role.to_string(),
            }),
            Err(TakeUpError::Record(error)) => Err(error.into()),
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
        readiness: Readiness,
    ) -> Result<Inbox, TakeUpError> {
        let inbox =
            (self.engine).take_up_as(self.now, role.clone(), replay, filter.clone(), readiness)?;
        tracing::debug!(%role, "took up a role");
        let sight = || Sight::TookUp {
            inbox,
            role,
            replay,
            filter,
        };
        self.witnessed.saw(&self.engine, sight);
        self.work.on_registered(inbox, role);
        Ok(self.open_inbox(inbox, role))
    }

    fn subscribe(
        &mut self,
        role: &RoleName,
        registered: &RoleName,
        filter: &Filter,
        access: Access,
    ) -> Result<Inbox, TakeUpError> {
        let buffer_bytes = access.buffer_bytes();
        let Subscribed { inbox, calls } =
            (self.engine).subscribe(self.now, registered.clone(), filter.clone(), buffer_bytes)?;
        tracing::debug!(role = %registered, "began a subscription");
        self.work.on_registered(inbox, registered);
        self.work.on_registered(calls, registered);
        let waiting = self.inboxes.shared_calls.join(inbox, calls, registered);
        if buffer_bytes.is_some() {
            self.downloads.exempt.insert(inbox);
        }
        match access {
            Access::WithoutCalls => {}
            Access::Unacknowledging { .. } => self.engine.exclude_from_acks(inbox),
            _ => self.set_availability(inbox, Availability::Ready),
        }
        Ok(self.open_inbox(inbox, role).sharing(
            waiting,
            matches!(access, Access::Shared | Access::WithoutCalls),
        ))
    }

    fn open_inbox(&mut self, id: InboxId, role: &RoleName) -> Inbox {
        let queue = Arc::new(Queue::new());
        self.inboxes.queues.insert(id, Arc::clone(&queue));
        let inbox = Inbox::new(Arc::clone(&self.shared), id, role.clone(), queue);
        if role.as_str().starts_with(INTERNAL_PREFIX) {
            self.downloads.exempt.insert(id);
        } else {
            self.inboxes.readers.insert(id, Arc::clone(inbox.reader()));
        }
        inbox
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
                self.inboxes.readers.remove(&inbox);
                let is_held = self.sealed.remove(inbox);
                if self.inboxes.is_subscription(inbox) {
                    self.leave_calls(inbox);
                    self.engine.unsubscribe(self.now, inbox, last_taken);
                } else if is_held {
                    self.witnessed.saw(&self.engine, || Sight::Drops { inbox });
                    self.engine.drop_role(self.now, inbox);
                }
            }
            // A dropped inbox is closed already.
            let _ = queue.push_past_seal(Arrival::Closed(ClosedReason::Unregistered));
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
            let inbox = Inbox::new(shared, everyone, RoleName::everyone(), queue);
            self.inboxes.everyone_reader = Some(Arc::clone(inbox.reader()));
            inbox
        });
        // As in `register`, a caller that has gone must leave the inbox free.
        if let Err(Some(inbox)) = done.send(inbox) {
            self.unregister(inbox.into_id(), None, None);
        }
    }
}
