//! For a program that reads an inbox on behalf of others, as the HTTP gateway does: it acknowledges late, reports skips, and hands requests back.
//!
//! None of this is part of the library's stable interface.

use std::convert::Infallible;
use std::fmt;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;

use bytes::Bytes;
use rolecast_protocol::{Delivery, Refusal, Seq, Ticket};
use tokio::sync::oneshot;

use super::Inbox;
use super::arrival::{Arrival, refuse};
use super::message::{Addressing, Message, Source};
use crate::messaging::calls::responder::Responder;
use crate::messaging::large::{LargeMessage, PayloadError};
use crate::node::driver::command::Command;
use crate::node::shared::{Shared, ShutdownGuard};

/// Acknowledges multicasts when it is dropped.
#[doc(hidden)]
pub struct DeferredAck {
    shared: Arc<Shared>,
    ticket: Ticket,
    guard: Option<ShutdownGuard>,
}

/// Can tell the sender of a multicast that it was skipped, until it is acknowledged.
#[doc(hidden)]
#[derive(Clone)]
pub struct SkipReport {
    source: Arc<Source>,
    seq: Seq,
}

impl Inbox {
    /// From here on, taking a multicast does not acknowledge it. Call [`Inbox::take_ack`] after each item.
    #[doc(hidden)]
    pub fn defer_acks(&mut self) {
        self.defers_acks = true;
        self.reader.exempt();
    }

    /// The acknowledgement of the last item and of those before it, if one is due.
    #[doc(hidden)]
    pub fn take_ack(&mut self) -> Option<DeferredAck> {
        self.deferred.take()
    }

    /// Acknowledges a batch whose last message is being taken, or defers that.
    #[inline]
    pub(super) fn acknowledge(&mut self, ticket: Ticket) {
        if self.defers_acks {
            self.deferred = Some(DeferredAck::new(&self.shared, ticket));
        } else {
            self.shared.consume(ticket);
        }
    }

    /// Whether another holder is ready for the role's requests.
    #[doc(hidden)]
    pub fn has_substitute(&self) -> impl Future<Output = bool> + Send + use<> {
        let (done, answer) = oneshot::channel();
        let role = self.role.clone();
        // A closed node drops the command, and with it the sender.
        let _ = self.shared.submit(Command::HasSubstitute { role, done });
        async { answer.await.unwrap_or(false) }
    }

    /// Hands back the requests to one holder that wait in the inbox, and those that arrive until this is dropped.
    ///
    /// Cancel safe: a request is either handed back or still in the inbox.
    #[doc(hidden)]
    pub async fn hand_back_requests(&mut self) -> Infallible {
        poll_fn(|cx| {
            self.take_arrivals(cx);
            for arrival in std::mem::take(&mut self.arrived) {
                match arrival {
                    Arrival::Delivery(Delivery::Call {
                        wants_reply: true,
                        ticket,
                        ..
                    }) => {
                        refuse(&self.shared, arrival, false);
                        self.shared.consume(ticket);
                    }
                    other => self.arrived.push_back(other),
                }
            }
            Poll::Pending
        })
        .await
    }
}

impl Message {
    /// `None` unless the message has a receipt that could tell of a skip.
    #[doc(hidden)]
    #[must_use]
    pub fn skip_report(&self) -> Option<SkipReport> {
        self.source.flow()?;
        Some(SkipReport {
            source: Arc::clone(&self.source),
            seq: self.seq?,
        })
    }
}

impl LargeMessage {
    /// Can tell the sender of a skip until the whole payload is acknowledged.
    #[doc(hidden)]
    #[must_use]
    pub fn skip_report(&self) -> SkipReport {
        let addressing = Addressing::ToAll(self.payload_flow);
        let source = &self.source;
        let mut source = Source::new(source.shared(), source.origin(), addressing, source.role());
        source.is_in_receipts = self.source.is_in_receipts;
        SkipReport {
            source: Arc::new(source),
            seq: Seq(1),
        }
    }

    /// As [`LargeMessage::into_bytes`], but defers the acknowledgement of a payload whose length is known.
    ///
    /// Dropped before it resolved, what had come is lost, and the message counts as taken.
    #[doc(hidden)]
    pub async fn into_unacknowledged(
        mut self,
    ) -> Result<(Bytes, Option<DeferredAck>), PayloadError> {
        let mut payload = Vec::new();
        let mut last = None;
        while let Some(next) = poll_fn(|cx| self.reader.poll_untaken(cx)).await {
            let (chunk, ticket) = next?;
            payload.extend_from_slice(&chunk);
            // The earlier chunks are acknowledged at once, or the sender's window could fill up.
            let ack = ticket.map(|ticket| DeferredAck::new(self.source.shared(), ticket));
            last = ack.filter(|_| self.length == Some(payload.len() as u64));
        }
        Ok((payload.into(), last))
    }
}

impl SkipReport {
    /// Reports the skip.
    pub fn send(&self) {
        let flow = self.source.flow().expect("it is of a multicast");
        if self.source.is_in_receipts {
            (self.source.shared()).skip(self.source.origin(), flow, self.seq);
        }
    }
}

impl Responder {
    /// Says that no program has begun with the request, so that its sender tries another holder.
    #[doc(hidden)]
    pub fn hand_back(mut self) {
        self.refuse(Refusal::NotHolder);
    }

    /// Resolves when the request is cancelled or answered. Unlike [`Responder::cancelled`], it does not borrow the responder.
    #[doc(hidden)]
    pub fn ended(&self) -> impl Future<Output = ()> + use<> {
        let ended = self.on_cancel();
        async move {
            // A closed node answers no requests.
            if let Some(ended) = ended {
                let _ = ended.await;
            }
        }
    }
}

impl DeferredAck {
    fn new(shared: &Arc<Shared>, ticket: Ticket) -> Self {
        DeferredAck {
            shared: Arc::clone(shared),
            ticket,
            guard: None,
        }
    }

    /// Makes a later shutdown of the node wait for it. One that has begun does not, since multicasts may keep arriving.
    pub fn delay_shutdown(&mut self) {
        self.guard = (!self.shared.is_stopping()).then(|| self.shared.delay_shutdown());
    }
}

impl Drop for DeferredAck {
    fn drop(&mut self) {
        self.shared.consume(self.ticket);
    }
}

impl fmt::Debug for DeferredAck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.ticket.fmt(f)
    }
}

impl fmt::Debug for SkipReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.seq.fmt(f)
    }
}
