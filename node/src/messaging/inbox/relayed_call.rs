//! A request or a message to one holder that a relay has taken for another program, and can put back until that has begun it.
//!
//! None of this is part of the library's stable interface.

use std::fmt;
use std::num::NonZeroU32;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use rolecast_membership::RoleName;
use rolecast_protocol::{Delivery, InboxId, Payload, Refusal, Seq, Ticket};

use super::arrival::Arrival;
use super::message::{Addressing, Message, Source};
use super::unpacking::alone;
use super::{Inbox, InboxItem};
use crate::node::driver::command::Command;
use crate::node::shared::{Shared, ShutdownGuard};

/// A call on its way to a program. If it is dropped, its sender hears that it may have arrived.
pub struct RelayedCall {
    message: Message,
    /// Where it has waited, unless it was for this inbox alone.
    pub(crate) queue: Option<InboxId>,
    pub(crate) sticky_key: Option<NonZeroU32>,
    /// Set while the sender of a one-way message waits.
    unconfirmed: Option<Unconfirmed>,
    is_repeat: bool,
    /// Whether it is a one-way message whose sender has excluded other holders.
    is_narrowed: bool,
    is_for_owner: bool,
}

struct Unconfirmed {
    shared: Arc<Shared>,
    ticket: Option<Ticket>,
    _guard: Option<ShutdownGuard>,
}

/// Whether a subscription takes calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Availability {
    /// It does.
    Ready,
    /// It seems to hang. Unless a sibling is ready, this node takes only the calls that no ready node can.
    Unready,
    /// It does not. Without a sibling that does, calls go to a ready node if there is one, and otherwise wait.
    Away,
}

impl Availability {
    pub(crate) fn takes_calls(self) -> bool {
        matches!(self, Availability::Ready | Availability::Unready)
    }
}

impl Inbox {
    /// The next call for this subscription. Requests whose senders have stopped waiting are left out.
    pub(crate) fn poll_call(&mut self, cx: &Context<'_>) -> Poll<RelayedCall> {
        while let Some(arrival) = self.take_call(cx) {
            let Some(mut call) = self.relay(arrival) else {
                continue;
            };
            match &mut call.message.responder {
                // If this node's clock runs fast, the sender may still be waiting.
                Some(responder) if responder.is_cancelled() => responder.refuse(Refusal::Busy),
                _ => return Poll::Ready(call),
            }
        }
        Poll::Pending
    }

    /// Says whether this subscription takes calls. It starts out ready.
    pub(crate) fn set_availability(&self, availability: Availability) {
        // A closed node gets no calls.
        let _ = self.shared.submit(Command::SetAvailability {
            inbox: self.id,
            availability,
        });
    }

    fn relay(&mut self, arrival: Arrival) -> Option<RelayedCall> {
        let queue = self.calls.as_ref().map(|calls| calls.inbox);
        match arrival {
            Arrival::Returned(call) => Some(*call),
            Arrival::Delivery(
                call @ Delivery::Call {
                    wants_reply: false, ..
                },
            ) => Some(RelayedCall::one_way(&self.shared, &self.role, queue?, call)),
            Arrival::Delivery(Delivery::Call { sticky_key, .. }) => {
                let message = self.open(arrival).and_then(InboxItem::into_message)?;
                Some(RelayedCall {
                    queue,
                    sticky_key,
                    ..RelayedCall::from(message)
                })
            }
            _ => unreachable!("only calls wait for subscriptions"),
        }
    }
}

impl From<Message> for RelayedCall {
    /// For a call that came as an item of an inbox, such as a request to all. No other subscription can take it.
    fn from(message: Message) -> Self {
        RelayedCall {
            message,
            queue: None,
            sticky_key: None,
            unconfirmed: None,
            is_repeat: false,
            is_narrowed: false,
            is_for_owner: false,
        }
    }
}

impl From<RelayedCall> for Arrival {
    fn from(call: RelayedCall) -> Self {
        Arrival::Returned(Box::new(call))
    }
}

impl RelayedCall {
    /// An unconfirmed one-way message from this queue.
    pub(crate) fn one_way(
        shared: &Arc<Shared>,
        role: &RoleName,
        queue: InboxId,
        call: Delivery,
    ) -> Self {
        let Delivery::Call {
            from,
            payload,
            headers,
            sticky_key,
            is_narrowed,
            ticket,
            ..
        } = call
        else {
            unreachable!("only calls wait for subscriptions");
        };
        let source = Source::new(shared, from.origin, Addressing::ToOne(from.call), role);
        let message = Message {
            // A relay keeps it for long, and a slice would keep all of its connection's buffer.
            payload: if payload.len() <= COPIED_BYTES_MAX {
                Bytes::copy_from_slice(&payload)
            } else {
                payload
            },
            source: Arc::new(source.with_headers(Seq(0), alone(headers))),
            seq: None,
            responder: None,
        };
        let unconfirmed = Unconfirmed {
            shared: Arc::clone(shared),
            ticket: Some(ticket),
            _guard: (!shared.is_stopping()).then(|| shared.delay_shutdown()),
        };
        RelayedCall {
            queue: Some(queue),
            sticky_key,
            unconfirmed: Some(unconfirmed),
            is_narrowed,
            ..RelayedCall::from(message)
        }
    }

    /// Whether it is better off waiting for a subscription here than being [handed back](Self::hand_back).
    pub(crate) fn must_stay(&self) -> bool {
        self.is_narrowed || (self.needs_forwarding() && !self.can_be_forwarded())
    }

    /// Whether only this node can pass it on, because its sender must not take it for one that no program has received.
    pub(crate) fn needs_forwarding(&self) -> bool {
        !self.message.is_request() && (self.is_repeat || self.unconfirmed.is_none())
    }

    pub(crate) fn can_be_forwarded(&self) -> bool {
        let restrictions = &self.message.source.shared().restrictions;
        !self.is_narrowed && restrictions.check_sending(self.message.role()).is_ok()
    }

    /// The request or the message.
    #[must_use]
    pub fn message(&self) -> &Message {
        &self.message
    }

    /// Confirms it, and gives up the means to put it back.
    #[must_use]
    pub fn into_message(mut self) -> Message {
        self.confirm();
        self.message
    }

    /// Resolves when a request is cancelled or answered, and a one-way message at once. It does not borrow the call.
    pub fn ended(&self) -> impl Future<Output = ()> + use<> {
        let responder = self.message.responder.as_ref();
        let ended = responder.and_then(|responder| responder.on_cancel());
        async move {
            // A closed node answers no requests.
            if let Some(ended) = ended {
                let _ = ended.await;
            }
        }
    }

    /// Tells the sender of a one-way message that it is delivered.
    pub fn confirm(&mut self) {
        if let Some(mut unconfirmed) = self.unconfirmed.take()
            && let Some(ticket) = unconfirmed.ticket.take()
        {
            unconfirmed.shared.consume(ticket);
        }
    }

    /// Whether it has a sticky key, and so is only for the subscription that has taken it.
    #[must_use]
    pub fn is_sticky(&self) -> bool {
        self.sticky_key.is_some()
    }

    /// Whether a program may have begun it before.
    #[must_use]
    pub fn is_repeat(&self) -> bool {
        self.is_repeat || self.message.header(REPEAT).is_some()
    }

    /// Records that a program may have begun this one-way message.
    pub fn mark_repeat(&mut self) {
        self.is_repeat = true;
    }

    /// Records that its role is unique, so that it has a next owner to wait for.
    pub fn mark_for_owner(&mut self) {
        self.is_for_owner = true;
    }

    pub(crate) fn is_for_owner(&self) -> bool {
        self.is_for_owner
    }

    /// Leaves calls to the other subscriptions of their role, in this order and ahead of later calls.
    pub fn put_back(calls: Vec<RelayedCall>) {
        if let Some(first) = calls.first() {
            let shared = Arc::clone(first.message.source.shared());
            // A closed node has ended them.
            let _ = shared.submit(Command::PutBack(calls));
        }
    }

    /// Leaves the call to another holder, because this node has no subscription for it.
    pub fn hand_back(mut self) {
        if let Some(responder) = &mut self.message.responder {
            responder.refuse(Refusal::NotHolder);
        } else if let Some(mut unconfirmed) = self.unconfirmed.take_if(|_| !self.is_repeat) {
            unconfirmed.refuse(Refusal::NotHolder);
        } else if self.queue.is_some() {
            RelayedCall::put_back(vec![self]);
        } else {
            self.give_up("it is only for this node");
        }
    }

    /// What the next holder gets of a message.
    pub(crate) fn forwarded_payload(&self) -> Payload {
        let mut headers = self.message.headers().clone();
        if self.is_repeat {
            // Headers that have no room for the mark still travel.
            let _ = headers.insert(REPEAT, "true");
        }
        let bytes = self.message.payload.clone();
        Payload { bytes, headers }
    }

    /// Drops a message. That tells a sender which still waits, and otherwise the loss is logged.
    pub(crate) fn give_up(self, error: &str) {
        if self.unconfirmed.is_none() {
            let message = &self.message;
            // A closed node counts nothing.
            let _ = message.source.shared().submit(Command::CountSkip);
            tracing::warn!(role = %message.role(), id = %message.id(), %error, "a message was accepted for a reader that has gone, and no other holder has taken it");
        }
    }
}

impl Unconfirmed {
    fn refuse(&mut self, refusal: Refusal) {
        if let Some(ticket) = self.ticket.take() {
            // A closed node has ended it.
            let _ = self.shared.submit(Command::RefuseMessage(ticket, refusal));
        }
    }
}

impl Drop for Unconfirmed {
    fn drop(&mut self) {
        self.refuse(Refusal::Dropped);
    }
}

impl fmt::Debug for RelayedCall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.message.fmt(f)
    }
}

const COPIED_BYTES_MAX: usize = 4 << 10;
/// The header of a forwarded message that a program may have begun.
const REPEAT: &str = "rolecast-redelivered";
