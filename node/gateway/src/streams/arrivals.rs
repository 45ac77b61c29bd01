//! Turns inbox items into events for readers.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use rolecast::{Inbox, InboxItem, LargeMessage, Message, RoleName};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use crate::daemon::tenant::Tenant;
use crate::describe::events::{LargeContent, NoticeKind};
use crate::describe::values::{HeaderObject, Hex, Payload};
use crate::describe::{MessageLine, is_to_all, unix_ms};
use crate::http::budget::MemoryBudget;
use crate::http::headers::sticky_key;
use crate::http::ids::next_id;
use crate::metrics::Losses;
use crate::streams::backlog::{Recipient, event, named_event};
use crate::streams::hub::Hub;
use crate::streams::payloads::{Audience, Payloads};
use crate::streams::requests::Requests;

/// A longer payload, or one of unknown length, is not inlined: the reader fetches it.
const LARGE_BYTES_MAX: u64 = 8 << 20;
/// How long a large payload that is still arriving holds up the later messages. Its sender may be slow, or wait for another holder.
const OVERTAKEN_AFTER: Duration = Duration::from_secs(2);
/// The longest time for which requests are handed back after the last reader has left.
const HAND_BACK_MAX: Duration = Duration::from_secs(1);
/// How long a request may still be in flight after its sender has learnt that this node is not ready.
const IN_FLIGHT_FOR: Duration = Duration::from_millis(50);

/// Holds the requests that readers reply to, and the payloads that they fetch.
pub(crate) struct Arrivals {
    pub(crate) requests: Arc<Requests>,
    pub(crate) payloads: Arc<Payloads>,
    pub(crate) losses: Arc<Losses>,
    budget: MemoryBudget,
    tenant: Option<Tenant>,
    /// The path under which a proxy serves the gateway; empty without a proxy.
    base_path: String,
}

impl Arrivals {
    pub(crate) fn new(
        budget: MemoryBudget,
        losses: Arc<Losses>,
        tenant: Option<Tenant>,
        base_path: String,
    ) -> Self {
        Arrivals {
            requests: Arc::default(),
            payloads: Arc::new(Payloads::new()),
            losses,
            budget,
            tenant,
            base_path,
        }
    }

    /// Delivers the item that was last taken from this inbox, whose acknowledgements are deferred.
    ///
    /// Cancel safe: it waits only to keep the next item behind this one.
    pub(crate) async fn deliver(&self, inbox: &mut Inbox, hub: &Arc<Hub>, item: InboxItem) {
        let loading = self.push(inbox, hub, item);
        if let Some(ack) = inbox.take_ack() {
            hub.backlog().acknowledge(ack);
        }
        if let Some(loading) = loading {
            drop(timeout(OVERTAKEN_AFTER, loading).await);
        }
    }

    /// Sends the requests that the last reader has not begun to another holder, if one is ready, and also those that are still in flight.
    pub(crate) async fn hand_back(&self, inbox: &mut Inbox, hub: &Hub) {
        if hub.role.is_pattern() || !inbox.has_substitute().await {
            return;
        }
        hub.backlog().refuse_unassigned();
        self.settle(hub);
        let announced = inbox.announced();
        let mut readers = hub.watch_readers();
        tokio::select! {
            biased;
            _ = readers.wait_for(|readers| *readers > 0) => {}
            never = inbox.hand_back_requests() => match never {},
            () = async {
                drop(timeout(HAND_BACK_MAX, announced).await);
                sleep(IN_FLIGHT_FOR).await;
            } => {}
        }
    }

    /// Turns an item into an event. One that every reader's filter leaves out is dropped, and counts as taken.
    ///
    /// Returns the task that adds the event, if a payload has to arrive first.
    fn push(&self, inbox: &Inbox, hub: &Arc<Hub>, item: InboxItem) -> Option<JoinHandle<()>> {
        let role = inbox.item_role();
        let now = unix_ms();
        let (is_one_way, filtered_by) = match &item {
            InboxItem::Message(message) if message.is_request() => (false, None),
            InboxItem::Message(message) => (true, is_to_all(message).then(|| message.headers())),
            InboxItem::Large(large) => (true, Some(large.headers())),
            _ => (false, None),
        };
        if filtered_by.is_some_and(|headers| !hub.backlog().accepts(role, headers)) {
            return None;
        }
        if is_one_way {
            self.set_unread(inbox.role(), true);
        }
        let notice = |kind: NoticeKind| named_event(&kind.at(role, now));
        let kind = match item {
            InboxItem::Message(message) => {
                self.deliver_message(hub, message, now);
                return None;
            }
            InboxItem::Large(large) => return self.deliver_large(hub, large, inbox.role()),
            InboxItem::Gap(gap) => NoticeKind::from(&gap),
            InboxItem::Lagged(lagged) => lagged.into(),
            InboxItem::Started(started) => started.into(),
            InboxItem::Missed(positions) => NoticeKind::Missed {
                first: positions.start,
                last: positions.end.saturating_sub(1),
            },
            InboxItem::Closed(reason) => {
                let reason = reason.to_string();
                hub.announce(notice(NoticeKind::Closed { reason }));
                return None;
            }
            _ => return None,
        };
        hub.push(role, notice(kind), Recipient::All);
        None
    }

    fn deliver_message(&self, hub: &Hub, message: Message, now: u64) {
        let request = message.is_request().then(next_id);
        let recipient = if request.is_none() && is_to_all(&message) {
            Recipient::Accepting(message.headers().clone(), message.skip_report())
        } else if let Some(key) = sticky_key(message.headers()) {
            Recipient::Sticky { request, key }
        } else {
            Recipient::One(request)
        };
        let origin = message.origin().to_hex();
        let line = MessageLine::new(&message, &origin, now).request(request);
        let event = event("message", &line);
        let Some(number) = request else {
            return hub.push(message.role(), event, recipient);
        };
        let role = message.role().clone();
        let (_, responder) = message.into_parts();
        if responder.is_some_and(|responder| self.requests.insert(number, responder)) {
            hub.push(&role, event, recipient);
            self.settle(hub);
        }
    }

    /// Reads a large payload in the background and emits it when it is complete. One that is too long to inline is kept for the readers to fetch.
    fn deliver_large(
        &self,
        hub: &Arc<Hub>,
        large: LargeMessage,
        held: &RoleName,
    ) -> Option<JoinHandle<()>> {
        let bytes = large.length();
        let role = large.role().clone();
        let describe = describer(&large);
        let recipient = Recipient::Accepting(large.headers().clone(), Some(large.skip_report()));
        let permit = self.budget.reserve(LARGE_BYTES_MAX as usize);
        let (true, Ok(permit)) = (bytes.is_some_and(|bytes| bytes <= LARGE_BYTES_MAX), permit)
        else {
            let audience = Audience {
                readers: hub.backlog().readers_accepting(&role, large.headers()),
                is_holder: !held.is_pattern(),
            };
            hub.backlog().begin_loading();
            // A reader that confirms may have many events before this one.
            let mut is_behind = hub.backlog().watch_behind();
            let reached = async move { drop(is_behind.wait_for(|is_behind| !is_behind).await) };
            let number = self.payloads.insert(large, audience, reached, &self.budget);
            let content = LargeContent {
                payload_at: Some(format!("{}/v1/payloads/{number}", self.base_path)),
                ..LargeContent::default()
            };
            hub.push(&role, describe(content), recipient);
            hub.backlog().await_fetch();
            hub.backlog().end_loading();
            return None;
        };
        hub.backlog().begin_loading();
        let hub = Arc::clone(hub);
        Some(tokio::spawn(async move {
            let mut content = LargeContent::default();
            let mut ack = None;
            match large.into_unacknowledged().await {
                Ok((payload, deferred)) => {
                    content.payload = Payload::new(&payload);
                    ack = deferred;
                }
                Err(problem) => content.problem = Some(problem.to_string()),
            }
            hub.push(&role, describe(content), recipient);
            if let Some(ack) = ack {
                hub.backlog().acknowledge(ack);
            }
            hub.backlog().end_loading();
            drop(permit);
        }))
    }

    /// Hands back the requests that no reader will get, and counts the events that readers have missed.
    pub(crate) fn settle(&self, hub: &Hub) {
        let mut backlog = hub.backlog();
        let refused = backlog.take_refused();
        let skipped = backlog.take_skipped();
        drop(backlog);
        for number in refused {
            self.requests.hand_back(number);
        }
        if skipped > 0 {
            self.losses.count_skipped(&hub.role, skipped);
        }
    }

    /// Tells the daemon whether its instance may still be working through messages of a role.
    pub(crate) fn set_unread(&self, role: &RoleName, is_unread: bool) {
        if let Some(tenant) = &self.tenant {
            tenant.set_unread(role, is_unread);
        }
    }
}

/// Makes the event of a large message, once it is known where its payload is.
fn describer(large: &LargeMessage) -> impl FnOnce(LargeContent) -> Bytes + use<> {
    let role = large.role().clone();
    let origin = Hex(large.origin());
    let epoch = large.epoch().0;
    let seq = large.seq().map(|seq| seq.0);
    let bytes = large.length();
    let headers = HeaderObject(large.headers().clone());
    let arrived_ms = unix_ms();
    move |content| {
        let kind = NoticeKind::Large {
            origin,
            epoch,
            seq,
            bytes,
            headers,
            content,
        };
        named_event(&kind.at(&role, arrived_ms))
    }
}
