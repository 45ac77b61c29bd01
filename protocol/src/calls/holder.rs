//! The holder's side of calls: admitting them to an inbox, following their callers, and sending the answers.

use std::num::NonZeroU32;
use std::time::Duration;

use rolecast_membership::{Epoch, INTERNAL_PREFIX, NodeId, RoleName, Time};

use crate::api::error::ReplyError;
use crate::api::{
    CallId, Delivery, Event, InboxId, Origin, Payload, Refusal, ReplyTo, Ticket, TicketKind,
};
use crate::calls::call::express_hops;
use crate::calls::shared::Combined;
use crate::calls::transfers::{NOTICE_BYTES_MIN, send_reply_notice};
use crate::calls::{Calls, RequestLocation, Watch};
use crate::context::Context;
use crate::group::InboxKind;
use crate::link::session::Recipient;
use crate::link::stream::{Cargo, StreamName};
use crate::wire::terms::CallTerms;
use crate::wire::watch::WatchAnswer;
use crate::wire::{DataHead, WireAnswer};

/// A call that has come to this node.
pub(crate) struct IncomingCall<'a> {
    pub(crate) from: ReplyTo,
    pub(crate) role: &'a RoleName,
    pub(crate) wants_reply: bool,
    pub(crate) terms: CallTerms,
    pub(crate) payload: Payload,
}

impl Calls {
    /// Handles an incoming call.
    #[inline]
    pub(crate) fn on_call(&mut self, cx: &mut Context, incoming: IncomingCall<'_>) {
        let IncomingCall {
            from: reply_to,
            role,
            wants_reply,
            terms,
            payload,
        } = incoming;
        let ReplyTo { origin: from, call } = reply_to;
        if terms.is_urgent {
            self.pending.urgent.insert(reply_to);
        }
        let registration = cx.group.own_role(role);
        // A stopping node leaves calls to other holders, since it might not finish them.
        // It still accepts its own calls, which it may need in order to answer a request.
        let refuses = cx.lifecycle.stopping
            && from.node != cx.me.id
            && (cx.lifecycle.draining || !role.is_served_while_stopping());
        let Some(registration) = registration.filter(|_| !refuses) else {
            self.refuse(cx, from, call, Refusal::NotHolder);
            return;
        };
        self.called_ever = true;
        let inbox = registration.calls;
        let kept = cx
            .group
            .inboxes
            .get_mut(&inbox)
            .expect("a registration has an inbox");
        let bytes = payload.bytes.len() + payload.headers.encoded().len() + CALL_OVERHEAD;
        // An empty inbox accepts a call even if the call exceeds the inbox's limit.
        let full = kept.call_bytes > 0 && kept.call_bytes + bytes > cx.limits.inbox_bytes_max;
        // A gateway needs up to four times a call's size to pass it on.
        let is_short_of_memory = kept.call_bytes + bytes > cx.room_bytes / 4
            && may_refuse_for_memory(role, kept.call_bytes + bytes);
        let too_many_pending = wants_reply && self.pending.are_too_many(from);
        if full || is_short_of_memory || too_many_pending {
            self.refuse(cx, from, call, Refusal::Busy);
            return;
        }
        kept.call_bytes += bytes;
        let is_narrowed = !wants_reply && (terms.is_for_this_node || role.is_narrowed());
        let is_unconfirmed = !wants_reply && kept.kind == InboxKind::Calls;
        let ticket = Ticket {
            kind: TicketKind::Call {
                inbox,
                bytes,
                from: reply_to,
                is_unconfirmed,
            },
        };
        cx.deliver(
            inbox,
            Delivery::Call {
                from: reply_to,
                wants_reply,
                payload: payload.bytes,
                headers: payload.headers,
                deadline: terms.time_left.deadline(cx.links.now),
                sticky_key: NonZeroU32::new(terms.sticky_key),
                is_narrowed,
                ticket,
            },
        );
        if wants_reply {
            self.on_request_delivered(cx, reply_to, RequestLocation::Inbox(inbox), 1);
        } else if !is_unconfirmed {
            self.confirm(cx, reply_to);
        }
    }

    /// Tells the sender of a one-way message that it is delivered.
    pub(crate) fn confirm(&mut self, cx: &mut Context, to: ReplyTo) {
        let answer = WireAnswer::Taken;
        self.send_answer(cx, to.origin, to.call, answer, Payload::default());
    }

    /// A caller wants to know when a request has left its inbox.
    pub(crate) fn on_watch(&mut self, cx: &mut Context, to: ReplyTo) {
        let Some(&mut RequestLocation::Inbox(inbox)) = self.pending.location_mut(&to) else {
            return self.answer_watch(cx, to, WatchAnswer::left_after(Duration::ZERO));
        };
        let watch = self.pending.watched.entry(to).or_insert(Watch {
            inbox,
            since: cx.links.now,
            is_released: false,
        });
        // A repeated watch needs an answer of its own.
        watch.is_released = !cx.group.inboxes.contains_key(&inbox);
        if watch.is_released {
            self.answer_watch(cx, to, WatchAnswer::RELEASED);
        }
    }

    /// Records that the application has taken a call out of its inbox.
    pub(crate) fn on_taken(&mut self, cx: &mut Context, to: ReplyTo) {
        if let Some(location) = self.pending.location_mut(&to)
            && let RequestLocation::Inbox(inbox) = *location
        {
            *location = RequestLocation::TakenFrom(inbox);
        }
        if !self.pending.watched.is_empty()
            && let Some(watch) = self.pending.watched.remove(&to)
        {
            let in_inbox = cx.links.now.since(watch.since);
            self.answer_watch(cx, to, WatchAnswer::left_after(in_inbox));
        }
    }

    /// Opens the callers' windows for an inbox whose requests should not hold later ones back.
    pub(crate) fn release_watches(&mut self, cx: &mut Context, inbox: InboxId) {
        let mut released = Vec::new();
        for (to, watch) in &mut self.pending.watched {
            if watch.inbox == inbox && !std::mem::replace(&mut watch.is_released, true) {
                released.push(*to);
            }
        }
        for to in released {
            // A closed inbox may never report that a cancelled request has left.
            if !self.pending.contains(&to) {
                self.pending.watched.remove(&to);
            }
            self.answer_watch(cx, to, WatchAnswer::RELEASED);
        }
    }

    fn answer_watch(&mut self, cx: &mut Context, to: ReplyTo, answer: WatchAnswer) {
        let body = answer.encode().into();
        self.send_answer(cx, to.origin, to.call, WireAnswer::Taken, body);
    }

    /// Records a request that is being delivered to `copies` inboxes as pending, or reports it as cancelled.
    pub(crate) fn on_request_delivered(
        &mut self,
        cx: &mut Context,
        to: ReplyTo,
        keeper: RequestLocation,
        copies: usize,
    ) {
        if self.pending.insert_further(to, keeper) {
            return;
        }
        let Origin { node, epoch } = to.origin;
        let over = node != cx.me.id && cx.links.is_over(node, epoch);
        if over || self.pending.take_cancelled_early(&to) {
            // The request was forwarded by a third node after its caller had gone, or was held back until the caller cancelled it.
            self.pending.urgent.remove(&to);
            (0..copies).for_each(|_| cx.event(Event::Cancelled(to)));
        } else {
            self.pending.insert(to, keeper);
            if !is_caller_alive(cx, to.origin) {
                self.pending.note_unconfirmed_caller(to.origin);
            }
        }
    }

    /// Cancels the requests of callers that have not been known to be alive for `after`. Their incarnations had ended before the requests arrived.
    pub(crate) fn cancel_unconfirmed_requests(
        &mut self,
        cx: &mut Context,
        now: Time,
        after: Duration,
    ) {
        let mut questions = std::mem::take(&mut self.pending);
        let given_up =
            questions.take_expired_callers(now, after, |asker| is_caller_alive(cx, asker));
        self.pending = questions;
        for Origin { node, epoch } in given_up {
            self.cancel_requests_from(cx, node, Epoch(epoch.0.saturating_add(1)));
        }
    }

    /// Handles a caller's cancellation of a request.
    pub(crate) fn on_cancel(&mut self, cx: &mut Context, to: ReplyTo) {
        let copies = self.pending.shared.copies(&to);
        if self.pending.remove(&to) {
            self.pending.urgent.remove(&to);
            (0..copies).for_each(|_| cx.event(Event::Cancelled(to)));
        } else {
            // The request is held back, or is still to be forwarded by a third node.
            self.pending.withdraw(to);
        }
    }

    /// Cancels the pending requests from incarnations of `node` before `epoch`, which have ended.
    pub(crate) fn cancel_requests_from(&mut self, cx: &mut Context, node: NodeId, epoch: Epoch) {
        for to in self.pending.take_before(node, epoch) {
            cx.event(Event::Cancelled(to));
        }
    }

    /// Cancels the pending requests of other nodes, because this node's incarnation has ended.
    /// Its requests to itself stay, since they never left the node.
    pub(crate) fn cancel_remote_requests(&mut self, cx: &mut Context) {
        for to in self.pending.take_all_but(cx.me.id) {
            cx.event(Event::Cancelled(to));
        }
    }

    /// Emits `Event::Answerable` if an answer to this peer was refused, since its session may have room again.
    pub(crate) fn wake_refused_answers(&mut self, cx: &mut Context, node: NodeId) {
        if self.pending.take_full(node) {
            cx.event(Event::Answerable(node));
        }
    }

    pub(crate) fn answer_call(
        &mut self,
        cx: &mut Context,
        to: ReplyTo,
        answer: Result<Payload, Refusal>,
    ) -> Result<(), ReplyError> {
        if !self.pending.contains(&to) {
            return Err(ReplyError::Gone);
        }
        let bytes = answer.as_ref().map_or(0, |payload| payload.bytes.len());
        let max = cx.limits.payload_bytes_max;
        if bytes > max {
            return Err(ReplyError::TooLarge { bytes, max });
        }
        let session = cx
            .links
            .get(to.origin.node)
            .and_then(|peer| peer.session.as_ref());
        let data = session.map(|session| session.stream(StreamName::Data));
        let waiting = data.map_or(0, |data| data.bytes_for_calls(cx.limits.session_bytes_max));
        if waiting > 0 && waiting + bytes > cx.limits.session_bytes_max {
            self.pending.note_full(to.origin.node);
            return Err(ReplyError::Full);
        }
        self.give_answer(cx, to, answer)
    }

    /// Passes on the answer of an inbox to a pending request, however much is queued for the caller.
    #[inline]
    pub(crate) fn give_answer(
        &mut self,
        cx: &mut Context,
        to: ReplyTo,
        answer: Result<Payload, Refusal>,
    ) -> Result<(), ReplyError> {
        let on_wire = |answer| match answer {
            Ok(payload) => (WireAnswer::Reply, payload),
            Err(refusal) => (WireAnswer::Refused(refusal), Payload::default()),
        };
        let is_sent = match self.pending.shared.combine(to, answer) {
            Combined::Nothing => return Ok(()),
            Combined::Partial(answer) => {
                let (answer, payload) = on_wire(answer);
                self.send_partial_answer(cx, to, answer, payload)
            }
            Combined::Last(answer) => {
                self.pending.remove(&to);
                let (answer, payload) = on_wire(answer);
                if payload.bytes.len() >= NOTICE_BYTES_MIN {
                    send_reply_notice(cx, to);
                }
                self.send_answer(cx, to.origin, to.call, answer, payload)
            }
        };
        // A draining node has to wait for this answer's acknowledgement too.
        cx.lifecycle.drained = false;
        is_sent.then_some(()).ok_or(ReplyError::Gone)
    }

    #[cold]
    fn send_partial_answer(
        &mut self,
        cx: &mut Context,
        ReplyTo { origin, call }: ReplyTo,
        answer: WireAnswer,
        payload: Payload,
    ) -> bool {
        let Origin { node, epoch } = origin;
        if node == cx.me.id {
            self.on_partial_answer(cx, origin, call, answer, payload);
            return true;
        }
        let head = DataHead::PartialAnswer {
            call: call.0,
            answer,
            headers: payload.headers,
        };
        cx.push(
            Recipient { node, epoch },
            &head,
            payload.bytes,
            Cargo::Plain,
        )
        .is_some()
    }

    /// Tells the caller that this node did not act on its call.
    pub(crate) fn refuse(&mut self, cx: &mut Context, to: Origin, call: CallId, refusal: Refusal) {
        self.send_answer(
            cx,
            to,
            call,
            WireAnswer::Refused(refusal),
            Payload::default(),
        );
    }

    /// Sends the answer to a call. Returns `false` if the caller's incarnation has ended.
    fn send_answer(
        &mut self,
        cx: &mut Context,
        to: Origin,
        call: CallId,
        answer: WireAnswer,
        payload: Payload,
    ) -> bool {
        let urgent = &mut self.pending.urgent;
        let is_urgent = !urgent.is_empty() && urgent.remove(&ReplyTo { origin: to, call });
        if to.node == cx.me.id {
            // This holds across this node's incarnations too: a call to itself never left the node.
            self.on_answer(cx, to, call, answer, payload);
            return true;
        }
        let Origin { node, epoch } = to;
        let to = Recipient { node, epoch };
        let hops = is_urgent.then(|| express_hops(cx, to, &payload));
        let head = DataHead::Answer {
            call: call.0,
            answer,
            headers: payload.headers,
        };
        let number = match hops.flatten() {
            Some(hops) => cx.push_express(hops, to, &head, &payload.bytes),
            None => cx.push_borrowed(to, &head, &payload.bytes, Cargo::Plain),
        };
        number.is_some()
    }
}

/// Whether the caller is this node or a live member. The end of such a caller is noticed.
fn is_caller_alive(cx: &Context, Origin { node, epoch }: Origin) -> bool {
    let member = cx.group.membership.member(node);
    let alive = member.is_some_and(|member| member.record.identity.epoch == epoch);
    node == cx.me.id || alive
}

/// Whether an inbox that would have so many bytes refuses a call when memory is scarce.
///
/// The library's own roles carry the work that frees memory, and their callers limit themselves.
#[cold]
fn may_refuse_for_memory(role: &RoleName, bytes: usize) -> bool {
    bytes > INBOX_BYTES_MIN && !role.as_str().starts_with(INTERNAL_PREFIX)
}

/// An inbox takes this many bytes of calls, however scarce memory is.
const INBOX_BYTES_MIN: usize = 64 << 10;

/// The bytes that a call counts against its inbox's limit, in addition to its payload.
const CALL_OVERHEAD: usize = 64;
