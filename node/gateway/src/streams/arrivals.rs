//! Turns the items of a subscription into events.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use futures_util::TryStreamExt as _;
use rolecast::internal::{
    Charge, DeferredAck, LargeMessageExt as _, Memory, MessageExt as _, Share,
};
use rolecast::{InboxItem, LargeMessage, Message, RoleName};

use crate::daemon::tenant::Tenant;
use crate::describe::events::{Envelope, LargeContent, NoticeKind};
use crate::describe::unix_ms;
use crate::describe::values::{HeaderObject, Hex};
use crate::metrics::Losses;
use crate::streams::event::{Data, Event, EventKind, Serialized};
use crate::streams::marks::Mark;
use crate::streams::payloads::{Audience, Download, Payloads};
use crate::streams::requests::Requests;

/// A longer payload, or one of unknown length, is not inlined: the reader fetches it.
const LARGE_BYTES_MAX: u64 = 8 << 20;

/// Holds the requests that readers reply to, and the payloads that they fetch.
pub(crate) struct Arrivals {
    pub(crate) requests: Arc<Requests>,
    pub(crate) payloads: Arc<Payloads>,
    pub(crate) losses: Arc<Losses>,
    pub(crate) memory: Memory,
    tenant: Option<Tenant>,
    is_marking: AtomicBool,
}

impl Arrivals {
    /// `base_path` is the path under which a proxy serves the gateway; empty without a proxy.
    pub(crate) fn new(
        memory: Memory,
        losses: Arc<Losses>,
        tenant: Option<Tenant>,
        base_path: String,
    ) -> Self {
        Arrivals {
            requests: Arc::default(),
            payloads: Arc::new(Payloads::new(base_path)),
            losses,
            memory,
            tenant,
            is_marking: AtomicBool::new(false),
        }
    }

    /// Records from here on how far each reader comes, because the node stops.
    pub(crate) fn begin_marking(&self) {
        self.is_marking.store(true, Ordering::SeqCst);
    }

    pub(super) fn is_marking(&self) -> bool {
        self.is_marking.load(Ordering::SeqCst)
    }

    /// Reserves the memory to put a large payload into its event, if it is short enough.
    pub(super) fn reserve_for(&self, large: &LargeMessage) -> Option<Charge> {
        let bytes = large.length().filter(|bytes| *bytes <= LARGE_BYTES_MAX)? as usize;
        // Each reader gets a copy, which may be twice as long. A payload that is fetched needs none.
        let has_room = 8 * bytes <= self.memory.headroom(Share::Events);
        has_room.then(|| self.memory.charge(Share::Events, bytes))
    }

    /// The event of a payload that readers have to fetch. See [`Payloads::insert`] for the rest.
    pub(super) fn spool(
        &self,
        large: LargeMessage,
        audience: Audience,
        reached: impl Future<Output = ()> + Send + 'static,
        acknowledge: impl FnOnce(DeferredAck) + Send + 'static,
    ) -> Event {
        let event = describer(&large)(LargeContent::default());
        let payload = (self.payloads).insert(large, audience, reached, acknowledge, &self.memory);
        Event {
            fetched: Some(payload),
            ..event
        }
    }

    /// Tells the daemon whether its instance may still be working through messages of a role.
    pub(crate) fn set_unread(&self, role: &RoleName, is_unread: bool) {
        if let Some(tenant) = &self.tenant {
            tenant.set_unread(role, is_unread);
        }
    }
}

/// The event of a message. A request has the number under which it is answered.
pub(super) fn message_event(message: &Message, request: Option<u64>) -> Event {
    let envelope = Envelope::new(message, request, unix_ms());
    Event {
        // A slice would keep the buffer of its whole batch in memory.
        payload: Some(Bytes::copy_from_slice(message.payload())),
        ..Event::new(Data::Message(envelope))
    }
}

/// The event of a multicast or an ordered message.
pub(super) fn multicast_event(message: &Message) -> Event {
    Event {
        mark: Mark::of_message(message),
        kind: EventKind::ToAll {
            headers: message.headers().clone(),
            report: message.skip_report(),
        },
        ..message_event(message, None)
    }
}

/// Reads a large payload into its event.
pub(super) async fn load(large: LargeMessage) -> (Event, Option<DeferredAck>) {
    let describe = describer(&large);
    let mut content = LargeContent::default();
    let payload = Vec::with_capacity(large.length().unwrap_or(0) as usize);
    let mut download = Download::new(large);
    let append = async |mut payload: Vec<u8>, chunk: Bytes| {
        payload.extend_from_slice(&chunk);
        Ok(payload)
    };
    match download.chunks().try_fold(payload, append).await {
        Ok(payload) => {
            let mut event = describe(content);
            event.payload = Some(payload.into());
            (event, download.finish())
        }
        Err(problem) => {
            content.problem = Some(problem.to_string());
            (describe(content), download.finish())
        }
    }
}

/// The event of an item that reports on a role's messages.
pub(super) fn notice_event(role: &RoleName, item: InboxItem) -> Option<Event> {
    let mark = Mark::of_notice(role, &item);
    let kind = match item {
        InboxItem::Gap(gap) => NoticeKind::from(&gap),
        InboxItem::Lagged(lagged) => lagged.into(),
        InboxItem::Started(started) => started.into(),
        InboxItem::Missed(positions) => NoticeKind::Missed {
            first: positions.start,
            last: positions.end.saturating_sub(1),
        },
        _ => return None,
    };
    Some(Event {
        mark,
        ..Event::notice(Serialized::of(&kind.at(role, unix_ms())))
    })
}

/// Makes the event of a large message, once it is known where its payload is.
fn describer(large: &LargeMessage) -> impl FnOnce(LargeContent) -> Event + use<> {
    let role = large.role().clone();
    let origin = Hex(large.origin());
    let epoch = large.epoch().0;
    let flow = large.flow().map(|flow| flow.0);
    let seq = large.seq().map(|seq| seq.0);
    let bytes = large.length();
    let headers = large.headers().clone();
    let report = Some(large.skip_report());
    let mark = Mark::of_large(large);
    let arrived_ms = unix_ms();
    move |content| {
        let kind = NoticeKind::Large {
            origin,
            epoch,
            flow,
            seq,
            bytes,
            headers: HeaderObject(headers.clone()),
            content,
        };
        let notice = Serialized::of(&kind.at(&role, arrived_ms));
        Event {
            mark,
            kind: EventKind::ToAll { headers, report },
            ..Event::notice(notice)
        }
    }
}
