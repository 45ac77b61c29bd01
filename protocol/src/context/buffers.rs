//! Inboxes that their flows do not wait for. Each has a buffer of its own, and skips what does not fit.
//!
//! A subscription can choose that, and an observer always does.
//! Any other inbox gets a buffer while it is [stalled](super::fan_out), for the flows that do not wait for slow members.
//! A stuck inbox that was *left behind* has no room at all until it has read what it had, and then its flows wait for it again.
//!
//! From the first message that does not fit, the inbox gets none until it has read half of its buffer. Then it is told what it has missed.
//! Of a `KeepLast` flow, the last message of each key is kept for it meanwhile, as the origin does for a node that lags.

use std::collections::{BTreeMap, BTreeSet};

use rolecast_membership::RoleName;

use crate::api::mode::SlowMembers;
use crate::api::{
    Delivery, Event, Gap, InboxId, LagReason, Lagged, LargeEnd, Seq, Started, Ticket, TicketKind,
};
use crate::context::fan_out::{cost_bytes, span_of, ticket_of};
use crate::context::holes::{Hole, Holes};
use crate::context::{Context, Notice};
use crate::wire::FlowKey;
use crate::wire::digest::Span;

#[derive(Debug, Default)]
pub(crate) struct Buffers(BTreeMap<InboxId, Buffer>);

#[derive(Debug)]
struct Buffer {
    cause: Cause,
    /// What the inbox has got for its buffer, and not taken.
    bytes: usize,
    bytes_max: usize,
    holes: Holes,
    /// The large payloads that were cut short for it, and have not ended yet.
    cut: BTreeSet<FlowKey>,
    /// The one large payload that may exceed `bytes_max`, because the buffer had room when it came.
    admitted: Option<FlowKey>,
    is_left_behind: bool,
    /// Whether the inbox had a full window when it was left behind, so that it has no room for more.
    has_full_window: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cause {
    /// Its program has chosen to skip, so receipts say nothing about it.
    Chosen,
    /// Receipts count what it gets as skipped.
    Stalled {
        /// How many parts it has yet to take of those that it had when it stalled.
        earlier_parts: usize,
        /// Whether it has held up a flow with `Evict`. Otherwise those still wait for it, since `KeepLast` has no patience at all.
        is_evictable: bool,
    },
}

/// The flow that a delivery belongs to.
#[derive(Clone, Copy)]
pub(super) struct Source<'a> {
    pub(super) key: FlowKey,
    pub(super) role: &'a RoleName,
    pub(super) slow: SlowMembers,
}

impl Buffer {
    fn new(cause: Cause, bytes_max: usize) -> Self {
        Buffer {
            cause,
            bytes: 0,
            bytes_max,
            holes: Holes::default(),
            cut: BTreeSet::new(),
            admitted: None,
            is_left_behind: false,
            has_full_window: false,
        }
    }

    /// An empty buffer takes a delivery of any size.
    fn has_room(&self, bytes: usize) -> bool {
        if self.is_left_behind && self.has_full_window {
            // If it has no ticket that would tell when it has caught up, one delivery serves as that.
            return self.has_read_all();
        }
        self.bytes == 0 || self.bytes.saturating_add(bytes) <= self.bytes_max
    }

    fn has_read_all(&self) -> bool {
        let has_earlier_parts = matches!(
            self.cause,
            Cause::Stalled {
                earlier_parts: 1..,
                ..
            }
        );
        self.bytes == 0 && !has_earlier_parts
    }

    /// Whether a chunk fits. A program that has chosen a small buffer still gets a message that is longer.
    fn admit_chunk(&mut self, payload: FlowKey, bytes: usize, payload_bytes_max: usize) -> bool {
        if self.cause == Cause::Chosen && self.bytes < self.bytes_max.max(1) {
            self.admitted.get_or_insert(payload);
        }
        self.has_room(bytes)
            || (self.admitted == Some(payload)
                && self.bytes < self.bytes_max.saturating_add(payload_bytes_max))
    }

    fn leave_out(&mut self, source: Source<'_>, part: &Delivery, kept_bytes_max: usize) {
        let Source { key, role, slow } = source;
        let (messages, reason) = match *part {
            Delivery::Messages { ref batch, .. } if slow == SlowMembers::KeepLast => {
                return (self.holes).keep(key, role, span_of(part), batch, kept_bytes_max);
            }
            Delivery::Messages { .. } | Delivery::Large { .. } => {
                (span_of(part), LagReason::Evicted)
            }
            Delivery::Lagged(lagged) => (span(lagged.first, lagged.last), lagged.reason),
            Delivery::Gap(Gap::Range { first, last, .. }) => {
                (span(first, last), LagReason::Evicted)
            }
            // The report of a hole says where the flow continues.
            _ => return,
        };
        self.holes.add(key, role, messages, reason);
    }
}

impl Buffers {
    /// Gives a buffer to an inbox whose program has chosen to skip.
    pub(crate) fn insert(&mut self, inbox: InboxId, bytes_max: usize) {
        self.0.insert(inbox, Buffer::new(Cause::Chosen, bytes_max));
    }

    /// Gives a buffer to an inbox that has stalled in a flow with this policy.
    pub(super) fn insert_stalled(&mut self, inbox: InboxId, slow: SlowMembers, bytes_max: usize) {
        if let Cause::Stalled { is_evictable, .. } = &mut self.stalled(inbox, bytes_max).cause {
            *is_evictable |= slow != SlowMembers::KeepLast;
        }
    }

    /// Lets the flows that wait for slow members go on without a stuck inbox.
    pub(crate) fn leave_behind(&mut self, inbox: InboxId, bytes_max: usize, has_full_window: bool) {
        let buffer = self.stalled(inbox, bytes_max);
        buffer.is_left_behind = true;
        buffer.has_full_window = has_full_window;
    }

    fn stalled(&mut self, inbox: InboxId, bytes_max: usize) -> &mut Buffer {
        let cause = Cause::Stalled {
            earlier_parts: 0,
            is_evictable: false,
        };
        let buffer = self.0.entry(inbox);
        buffer.or_insert_with(|| Buffer::new(cause, bytes_max))
    }

    /// Counts parts that a stalled inbox has yet to take, although its flow waits for them no longer.
    pub(super) fn add_earlier_parts(&mut self, inbox: InboxId, parts: usize) {
        let cause = self.0.get_mut(&inbox).map(|own| &mut own.cause);
        if let Some(Cause::Stalled { earlier_parts, .. }) = cause {
            *earlier_parts += parts;
        }
    }

    /// Lets the buffer of a stalled inbox hold at least so much.
    pub(crate) fn widen(&mut self, inbox: InboxId, bytes_max: usize) {
        if let Some(buffer) = self.0.get_mut(&inbox) {
            buffer.bytes_max = buffer.bytes_max.max(bytes_max);
        }
    }

    /// What all buffers hold.
    pub(crate) fn bytes(&self) -> usize {
        self.0.values().map(|buffer| buffer.bytes).sum()
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn remove(&mut self, inbox: InboxId) {
        self.0.remove(&inbox);
    }

    #[inline]
    pub(super) fn contains(&self, inbox: InboxId) -> bool {
        self.0.contains_key(&inbox)
    }

    pub(super) fn is_left_behind(&self, inbox: InboxId) -> bool {
        self.0.get(&inbox).is_some_and(|own| own.is_left_behind)
    }

    /// Whether an inbox has nothing unread that its flows do not wait for.
    pub(crate) fn is_empty(&self, inbox: InboxId) -> bool {
        self.0.get(&inbox).is_none_or(Buffer::has_read_all)
    }
}

impl Context {
    /// Returns whether a flow delivers to the buffer of an inbox. If it goes back to waiting for the inbox, reports what that has missed.
    pub(super) fn choose_buffer(&mut self, inbox: InboxId, source: Source<'_>) -> bool {
        let buffer = &self.buffers.0[&inbox];
        match (buffer.cause, source.slow) {
            (Cause::Chosen, _) | (_, SlowMembers::KeepLast) => true,
            (Cause::Stalled { is_evictable, .. }, SlowMembers::Evict { .. }) => is_evictable,
            (Cause::Stalled { .. }, SlowMembers::Wait) => false,
            (Cause::Stalled { .. }, SlowMembers::WaitUnlessStuck) => {
                let helps_another = self.receivers_of(source.role).next().is_some();
                if buffer.is_left_behind && helps_another || buffer.cut.contains(&source.key) {
                    return true;
                }
                let buffer = self.buffers.0.get_mut(&inbox);
                if let Some(hole) = buffer.and_then(|own| own.holes.take(source.key)) {
                    self.report_hole(inbox, source.key, &hole);
                }
                false
            }
        }
    }

    /// Delivers to an inbox that has a buffer, or leaves the part out. Returns false for a request that does not fit.
    pub(super) fn deliver_buffered(
        &mut self,
        inbox: InboxId,
        source: Source<'_>,
        mut part: Delivery,
    ) -> bool {
        let Source { key, role, .. } = source;
        let Some(buffer) = self.buffers.0.get_mut(&inbox) else {
            return false;
        };
        // The flow does not wait for a stalled inbox, so its receipt cannot promise even a part that fits.
        if buffer.cause != Cause::Chosen && ticket_of(&mut part).is_some() {
            self.notices.push_back(Notice::Skipped(key, span_of(&part)));
        }
        let bytes = cost_bytes(&part);
        let origin = key.origin();
        let fits = match part {
            Delivery::Chunk { .. } => buffer.admit_chunk(key, bytes, self.limits.payload_bytes_max),
            _ => buffer.has_room(bytes),
        };
        if matches!(part, Delivery::LargeEnd { .. }) {
            buffer.admitted.take_if(|admitted| *admitted == key);
        }
        let mut part = match part {
            Delivery::Chunk { .. } if buffer.cut.contains(&key) => return true,
            Delivery::LargeEnd { .. } if buffer.cut.remove(&key) => return true,
            // A payload cannot continue after a hole, so its reader gets an early end, and the real one is dropped.
            Delivery::Chunk { flow, .. } if !fits => {
                buffer.cut.insert(key);
                let end = LargeEnd::Lagged;
                Delivery::LargeEnd { origin, flow, end }
            }
            Delivery::Chunk { .. } | Delivery::LargeEnd { .. } | Delivery::Unannounced { .. } => {
                part
            }
            // While a hole is unreported, even a part that fits is left out, or it would overtake the report.
            _ if fits && buffer.holes.by_flow.is_empty() => part,
            Delivery::Messages { ref batch, .. } if batch.has_requests() => return false,
            _ => {
                buffer.leave_out(source, &part, self.limits.session_bytes_max);
                let Delivery::Large { large, .. } = part else {
                    return true;
                };
                if buffer.cause != Cause::Chosen {
                    self.report_missed_payload(FlowKey { flow: large, ..key });
                }
                self.deliver_part(inbox, role, Delivery::Unannounced { origin, large });
                return true;
            }
        };
        if let Some(ticket) = ticket_of(&mut part) {
            ticket.kind = TicketKind::Buffered { inbox, bytes };
            buffer.bytes += bytes;
        }
        self.deliver_part(inbox, role, part);
        true
    }

    /// An inbox has taken something out of its buffer.
    pub(crate) fn on_buffered_taken(&mut self, inbox: InboxId, bytes: usize) {
        let Some(buffer) = self.buffers.0.get_mut(&inbox) else {
            return;
        };
        buffer.bytes = buffer.bytes.saturating_sub(bytes);
        buffer.is_left_behind &= !buffer.has_read_all();
        if buffer.bytes <= buffer.bytes_max / 2 && !buffer.is_left_behind {
            let holes = std::mem::take(&mut buffer.holes);
            for origin in holes.unlisted {
                self.event(Event::PassedOver {
                    inbox,
                    origin,
                    is_evicted: true,
                });
            }
            for (key, hole) in holes.by_flow {
                self.report_hole(inbox, key, &hole);
            }
        }
        self.end_stall_if_caught_up(inbox);
    }

    /// An inbox has taken a part that its flow had stopped waiting for.
    pub(super) fn on_earlier_part_taken(&mut self, inbox: InboxId) {
        let cause = self.buffers.0.get_mut(&inbox).map(|own| &mut own.cause);
        if let Some(Cause::Stalled { earlier_parts, .. }) = cause {
            *earlier_parts = earlier_parts.saturating_sub(1);
            if self.buffers.is_left_behind(inbox) {
                self.on_buffered_taken(inbox, 0);
            }
            self.end_stall_if_caught_up(inbox);
        }
    }

    pub(super) fn end_stall_if_caught_up(&mut self, inbox: InboxId) {
        let is_caught_up = |buffer: &Buffer| {
            buffer.cause != Cause::Chosen
                && buffer.has_read_all()
                // The rest of a payload that was cut short must still be kept from the inbox.
                && buffer.cut.is_empty()
        };
        if self.buffers.0.get(&inbox).is_some_and(is_caught_up) {
            self.buffers.remove(inbox);
        }
    }

    /// Delivers what was kept of a hole, and reports the rest.
    fn report_hole(&mut self, inbox: InboxId, key: FlowKey, hole: &Hole) {
        let origin = key.origin();
        let flow = key.flow;
        let lagged = |first, last| {
            Delivery::Lagged(Lagged {
                origin,
                flow,
                first: Seq(first),
                last: Seq(last),
                reason: hole.reason,
            })
        };
        let mut next = hole.messages.first;
        for run in hole.kept.runs(0, usize::MAX) {
            if next < run.first {
                self.deliver_part(inbox, &hole.role, lagged(next, run.first - 1));
            }
            next = run.last + 1;
            let bytes = run.batch.cost_bytes();
            let buffer = self.buffers.0.get_mut(&inbox);
            buffer
                .expect("the hole came from this inbox's buffer")
                .bytes += bytes;
            let kind = TicketKind::Buffered { inbox, bytes };
            let messages = Delivery::Messages {
                origin,
                flow,
                first: Seq(run.first),
                batch: run.batch,
                is_causal: false,
                ticket: Ticket { kind },
            };
            self.deliver_part(inbox, &hole.role, messages);
        }
        if next > hole.messages.last {
            return;
        }
        self.deliver_part(inbox, &hole.role, lagged(next, hole.messages.last));
        if hole.reason == LagReason::Evicted {
            let started = Started {
                origin,
                flow,
                first: Seq(hole.messages.last + 1),
                replayed: 0,
            };
            self.deliver_part(inbox, &hole.role, Delivery::Started(started));
        }
    }
}

fn span(Seq(first): Seq, Seq(last): Seq) -> Span {
    Span { first, last }
}
