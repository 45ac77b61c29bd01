//! Turns what has arrived into items and messages, or refuses it.

use std::sync::Arc;

use bytes::{Buf as _, Bytes};
use rolecast_membership::{RoleName, Time};
use rolecast_protocol::{
    BatchMessage, Delivery, Headers, LastTaken, Messages, Origin, Refusal, ReplyTo, Seq, Ticket,
};
use rolecast_quorum::Ordered;

use crate::messaging::calls::responder::Responder;
use crate::messaging::inbox::arrival::{Announced, Arrival, refuse};
use crate::messaging::inbox::message::{Addressing, Message, Source};
use crate::messaging::inbox::reader::InUse;
use crate::messaging::inbox::{Inbox, InboxItem};
use crate::messaging::large::{LargeMessage, PayloadReader};
use crate::node::layer::OrderedWindow;

/// A totally ordered batch of one sender.
pub(super) struct OrderedBatch {
    messages: rolecast_quorum::Messages,
    source: Arc<Source>,
    next: Seq,
    bytes: usize,
    window: Arc<dyn OrderedWindow>,
}

/// The batch that is being unpacked.
pub(super) struct CurrentBatch {
    messages: Messages,
    source: Arc<Source>,
    next: Seq,
    ticket: Ticket,
}

impl CurrentBatch {
    pub(super) fn last_taken(&self) -> Option<LastTaken> {
        Some(LastTaken {
            origin: self.source.origin(),
            flow: self.source.flow()?,
            seq: Seq(self.next.0 - 1),
        })
    }

    /// The role of the message that was taken last.
    pub(super) fn last_role(&self) -> &RoleName {
        self.source.role_of(Some(Seq(self.next.0 - 1)))
    }

    #[inline(always)]
    fn next(&mut self) -> Option<Message> {
        let BatchMessage { mut payload, call } = self.messages.next()?;
        let seq = self.next;
        if self.source.roles.is_some() {
            payload.advance(1 + self.source.role_of(Some(seq)).as_str().len());
        }
        self.next.0 += 1;
        Some(Message {
            payload,
            source: Arc::clone(&self.source),
            seq: Some(seq),
            responder: call.map(|call| Responder::new(Arc::clone(&self.source), call)),
        })
    }
}

impl Inbox {
    /// Appends up to `limit` messages of the batch that is being unpacked, and leaves its last one to [`Self::next_of_batch`].
    #[inline]
    pub(super) fn take_from_batch(&mut self, into: &mut Vec<InboxItem>, limit: usize) {
        let Some(current) = &mut self.current else {
            return;
        };
        let count = limit.min(current.messages.len().saturating_sub(1));
        let messages = (0..count).map(|_| current.next().expect("`count` is within the batch"));
        into.extend(messages.map(InboxItem::Message));
    }

    /// The next message of the batch that is being unpacked.
    #[inline(always)]
    pub(super) fn next_of_batch(&mut self) -> Option<Message> {
        let current = self.current.as_mut()?;
        let message = current.next();
        if current.messages.len() == 0 {
            self.end_batch();
        }
        self.note_taken();
        message
    }

    #[inline(never)]
    fn end_batch(&mut self) {
        if let Some(current) = self.current.take() {
            if current.source.roles.is_some() {
                self.matched = Some(current.last_role().clone());
            }
            self.acknowledge(current.ticket);
        }
    }

    /// The next message of the totally ordered batch that is being unpacked.
    pub(super) fn next_in_order(&mut self) -> Option<Message> {
        let ordered = self.ordered.as_mut()?;
        self.reader.on_read();
        let (payload, seq) = loop {
            let Some(payload) = ordered.messages.next() else {
                ordered.window.on_taken(ordered.bytes);
                self.ordered = None;
                return None;
            };
            let seq = ordered.next;
            ordered.next.0 += 1;
            if self.filter.is_empty() || self.filter.accepts(ordered.source.headers(Some(seq))) {
                break (payload, seq);
            }
        };
        Some(Message {
            payload,
            source: Arc::clone(&ordered.source),
            seq: Some(seq),
            responder: None,
        })
    }

    /// Turns an arrival into an item, or into the batch to unpack.
    pub(super) fn open(&mut self, arrival: Arrival) -> Option<InboxItem> {
        self.note_taken();
        match arrival {
            Arrival::Delivery(Delivery::Messages {
                origin,
                flow,
                first,
                batch,
                ticket,
                ..
            }) => {
                let addressing = Addressing::ToAll(flow);
                let mut source = self.source(origin, addressing, first, batch.headers().cloned());
                // Only the messages of a shared flow come with a pattern for their role.
                if let Some(pattern) = self.matched.as_ref().filter(|role| role.is_pattern()) {
                    source.roles = batch.roles(pattern);
                }
                let source = Arc::new(source.with_deadline(batch.deadline()));
                let messages = batch.into_messages();
                self.current = Some(CurrentBatch {
                    messages,
                    source,
                    next: first,
                    ticket,
                });
                None
            }
            Arrival::Delivery(Delivery::Call {
                from,
                wants_reply,
                payload,
                headers,
                deadline,
                ticket,
                ..
            }) => (self.open_call(from, wants_reply, payload, headers, deadline, ticket))
                .map(InboxItem::Message),
            Arrival::Delivery(Delivery::Gap(gap)) | Arrival::PassedOver(gap) => {
                Some(InboxItem::Gap(gap))
            }
            Arrival::Delivery(Delivery::Started(started)) => Some(InboxItem::Started(started)),
            Arrival::Delivery(Delivery::Lagged(lagged)) => Some(InboxItem::Lagged(lagged)),
            // The driver hands these over in another form.
            Arrival::Delivery(
                Delivery::Large { .. }
                | Delivery::Chunk { .. }
                | Delivery::LargeEnd { .. }
                | Delivery::Unannounced { .. },
            ) => None,
            Arrival::Large(announced) => Some(InboxItem::Large(self.open_large(announced))),
            Arrival::Ordered {
                ordered,
                known,
                window,
            } => {
                self.open_ordered(&ordered, known, window);
                None
            }
            Arrival::Match(role, arrival) => {
                self.matched = Some(role);
                self.open(*arrival)
            }
            Arrival::Returned(call) => Some(InboxItem::Message(call.into_message())),
            Arrival::Missed(positions) => Some(InboxItem::Missed(positions)),
            Arrival::Marker(reached) => {
                // The relay may have stopped waiting.
                let _ = reached.send(());
                None
            }
            Arrival::Closed(reason) => {
                self.ended = true;
                Some(InboxItem::Closed(reason))
            }
        }
    }

    /// Turns a call into a message, unless the node is stopping and refuses the call.
    pub(super) fn open_call(
        &self,
        from: ReplyTo,
        wants_reply: bool,
        payload: Bytes,
        headers: Headers,
        deadline: Option<Time>,
        ticket: Ticket,
    ) -> Option<Message> {
        let addressing = Addressing::ToOne(from.call);
        let source = self.source(from.origin, addressing, Seq(0), alone(headers));
        let source = Arc::new(source.with_deadline(deadline.filter(|_| wants_reply)));
        let mut responder = wants_reply.then(|| Responder::new(Arc::clone(&source), from.call));
        self.reader.on_read();
        self.shared.consume(ticket);
        // The driver has refused the requests that were still queued, and another holder may already have this one.
        if let Some(responder) = &mut responder
            && from.origin.node != self.shared.id
            && self.shared.is_stopping()
            && !self.role().is_served_while_stopping()
        {
            responder.refuse(Refusal::NotHolder);
            return None;
        }
        Some(Message {
            payload,
            source,
            seq: None,
            responder,
        })
    }

    pub(super) fn open_large(&mut self, announced: Announced) -> LargeMessage {
        let Announced {
            origin,
            flow,
            seq,
            large,
            length,
            headers,
            is_causal,
            download,
            ticket,
        } = announced;
        self.acknowledge(ticket);
        let addressing = Addressing::ToAll(flow);
        let source = Arc::new(self.source(origin, addressing, seq, alone(headers)));
        // A relay reports the skips of its programs itself.
        let unread = (!self.reader.is_exempt()).then_some(large);
        let reader = PayloadReader::new(
            Arc::clone(&source),
            download,
            Arc::clone(&self.reader),
            unread,
        );
        LargeMessage {
            source,
            seq: Some(seq),
            payload_flow: large,
            length,
            is_causal,
            reader,
        }
    }

    /// Starts on a totally ordered batch, skipping its first `known` messages.
    fn open_ordered(&mut self, ordered: &Ordered, known: u32, window: Arc<dyn OrderedWindow>) {
        self.shared.other_work.on_ordered();
        let origin = Origin {
            node: ordered.client.node,
            epoch: ordered.batch.epoch,
        };
        let mut messages = ordered.batch.messages();
        (0..known).for_each(|_| drop(messages.next()));
        // The electors carry headers without reading them.
        let decode = |headers: Bytes| Headers::decode(&headers).unwrap_or_default();
        let headers = Vec::from_iter(ordered.batch.headers().map(decode));
        let headers = (!headers.is_empty()).then(|| headers.into());
        self.ordered = Some(OrderedBatch {
            messages,
            source: Arc::new(self.source(origin, Addressing::InOrder, Seq(ordered.first), headers)),
            next: Seq(ordered.first + u64::from(known)),
            bytes: ordered.batch.len_bytes(),
            window,
        });
    }

    /// Refuses the arrivals that the program will never read.
    pub(super) fn refuse_rest(&mut self) {
        let is_kept = self.role == RoleName::everyone();
        if let Some(current) = self.current.take() {
            if let Some(flow) = current.source.flow().filter(|_| is_kept) {
                let numbers = current.next.0..current.next.0 + current.messages.len() as u64;
                numbers.for_each(|seq| self.shared.skip(current.source.origin(), flow, Seq(seq)));
            }
            for call in current.messages.filter_map(|message| message.call) {
                drop(Responder::new(Arc::clone(&current.source), call));
            }
            if is_kept {
                self.shared.consume(current.ticket);
            }
        }
        if let Some(mut gathering) = self.gathering.take() {
            gathering.restore(&mut self.arrived);
        }
        let arrived = std::mem::take(&mut self.arrived);
        let queued = self.queue.close_and_drain();
        if let Some(ordered) = self.ordered.take() {
            ordered.window.on_taken(ordered.bytes);
        }
        for arrival in arrived.into_iter().chain(queued) {
            refuse(&self.shared, arrival, is_kept);
        }
    }

    /// What the messages from `first` on have in common.
    // A call would copy the result.
    #[inline(always)]
    fn source(
        &self,
        origin: Origin,
        addressing: Addressing,
        first: Seq,
        headers: Option<Arc<[Headers]>>,
    ) -> Source {
        let mut source = Source::new(&self.shared, origin, addressing, self.item_role());
        source.is_in_receipts = self.is_in_receipts;
        source.in_use = (self.tracks_use).then(|| InUse::new(&self.reader, &self.shared));
        source.with_headers(first, headers)
    }
}

/// The list of headers for a message that comes alone.
pub(super) fn alone(headers: Headers) -> Option<Arc<[Headers]>> {
    (!headers.is_empty()).then(|| [headers].into())
}
