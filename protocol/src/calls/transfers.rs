//! Renews the deadlines of calls whose transfers advance.
//!
//! The timeout of a call with a [`Renewal`] starts over at every tick at which one of these holds:
//!
//! - Its frame, or that of a copy, is part of a backlog that is on its way to a responsive holder.
//! - A responsive holder has said that a long reply is on its way.
//! - It is a one-way message, and its holder has taken an earlier message of the role since the last tick.
//!
//! Later traffic prolongs none of these conditions, so a holder that hangs still causes a timeout.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rolecast_membership::{NodeId, Time};

use crate::api::transfer::{Renewal, TRANSFER_BYTES_MIN};
use crate::api::{CallId, CallKind, Event, ReplyTo};
use crate::calls::window::WindowKey;
use crate::calls::{Call, Calls, Kind};
use crate::context::Context;
use crate::link::session::Recipient;
use crate::link::stream::StreamName;
use crate::wire::Control;

/// What shows that calls advance. Each review removes the entries of calls that have ended.
#[derive(Debug, Default)]
pub(crate) struct Transfers {
    /// Whether some call may be due for a renewal at the next tick.
    pub(crate) needs_review: bool,
    /// The frame of each long request to all, in the session with each holder.
    frames: BTreeMap<(CallId, NodeId), u64>,
    /// When each holder has said that its long reply is on its way.
    notices: BTreeMap<(CallId, NodeId), Time>,
    /// The oldest one-way message to each holder of each role, at the last review.
    oldest: BTreeMap<CallId, WindowKey>,
}

impl Transfers {
    /// Keeps the end of a call that was cancelled or has timed out from counting as progress.
    pub(super) fn on_given_up(&mut self, call: CallId) {
        self.oldest.remove(&call);
    }
}

impl Call {
    fn renewal(&self) -> Renewal {
        match &self.kind {
            Kind::SingleCall(one) => one.renewal,
            Kind::All { renewal, .. } => *renewal,
        }
    }
}

impl Calls {
    /// Sets the renewal of a request to all whose frames were just queued.
    pub(crate) fn renew_request_all(
        &mut self,
        cx: &Context,
        id: CallId,
        wanted: Renewal,
        payload_bytes: usize,
    ) {
        let kind = self.by_id.get_mut(id).map(|call| &mut call.kind);
        let Some(Kind::All {
            waiting, renewal, ..
        }) = kind
        else {
            return;
        };
        *renewal = wanted;
        if payload_bytes < TRANSFER_BYTES_MIN || wanted == Renewal::NONE {
            return;
        }
        self.transfers.needs_review = true;
        for &node in waiting.keys() {
            if let Some(session) = cx.links.get(node).and_then(|peer| peer.session.as_ref()) {
                let frame = session.stream(StreamName::Data).last_number();
                self.transfers.frames.insert((id, node), frame);
            }
        }
    }

    /// Handles a holder's notice that its long reply is on its way.
    pub(crate) fn on_reply_notice(
        &mut self,
        cx: &mut Context,
        now: Time,
        id: CallId,
        holder: Recipient,
    ) {
        let key = (id, holder.node);
        if self.awaits(id, holder.node, holder.epoch) && !self.transfers.notices.contains_key(&key)
        {
            self.transfers.notices.insert(key, now);
            self.transfers.needs_review = true;
            self.renew(cx, now, id);
        }
    }

    /// Renews the deadlines of the calls that advance.
    pub(crate) fn renew_deadlines(&mut self, cx: &mut Context, now: Time) {
        if !self.transfers.needs_review {
            return;
        }
        let renewable = self.by_id.select(|call| call.renewal() != Renewal::NONE);
        if renewable.is_empty() {
            self.transfers = Transfers::default();
            return;
        }
        let by_id = &self.by_id;
        let transfers = &mut self.transfers;
        transfers
            .frames
            .retain(|&(id, _), _| by_id.get(id).is_some());
        transfers
            .notices
            .retain(|&(id, _), _| by_id.get(id).is_some());
        let reading = self.review_one_way_messages();
        for id in renewable {
            if self.advances(cx, now, id, &reading) {
                self.renew(cx, now, id);
            }
        }
    }

    /// Returns the holders that have taken their oldest one-way message since the last review, and notes the oldest messages for the next.
    fn review_one_way_messages(&mut self) -> BTreeSet<WindowKey> {
        let mut taken = std::mem::take(&mut self.transfers.oldest);
        taken.retain(|&id, _| self.by_id.get(id).is_none());
        let mut seen = BTreeSet::new();
        for id in self.by_id.select(|_| true) {
            if let Some(Kind::SingleCall(one)) = self.by_id.get(id).map(|call| &call.kind)
                && one.kind == CallKind::OneWay
                && seen.insert(one.window())
            {
                self.transfers.oldest.insert(id, one.window());
            }
        }
        taken.into_values().collect()
    }

    fn advances(&self, cx: &Context, now: Time, id: CallId, reading: &BTreeSet<WindowKey>) -> bool {
        let is_in_transit = |holder: Recipient, frame: Option<u64>| {
            if let Some(&noticed_at) = self.transfers.notices.get(&(id, holder.node)) {
                return now < noticed_at + NOTICE_VALID_FOR && cx.is_in_touch(holder);
            }
            let stream = cx.stream_in_transit(holder, StreamName::Data);
            (stream.zip(frame)).is_some_and(|(stream, frame)| !stream.is_settled_upto(frame))
        };
        self.by_id.get(id).is_some_and(|call| match &call.kind {
            Kind::SingleCall(one) => {
                let mut copies = self.copies_of(id).iter();
                is_in_transit(one.at, one.frame)
                    || copies.any(|copy| is_in_transit(copy.at, copy.frame))
                    || one.kind == CallKind::OneWay && reading.contains(&one.window())
            }
            Kind::All { waiting, .. } => waiting.iter().any(|(&node, &epoch)| {
                let frame = self.transfers.frames.get(&(id, node)).copied();
                is_in_transit(Recipient { node, epoch }, frame)
            }),
        })
    }

    fn renew(&mut self, cx: &mut Context, now: Time, id: CallId) {
        let Some(call) = self.by_id.get_mut(id) else {
            return;
        };
        let deadline = now + call.renewal().left();
        if deadline > call.deadline {
            call.deadline = deadline;
            self.by_deadline.push(Reverse((deadline, id)));
            self.prune_deadlines();
            cx.event(Event::Prolonged { call: id, deadline });
        }
    }
}

/// Tells a caller, ahead of all data, that a long reply is on its way.
#[cold]
pub(super) fn send_reply_notice(cx: &mut Context, to: ReplyTo) {
    let notice = Control::Replying {
        from: cx.me.epoch,
        call: to.call.0,
    };
    cx.send_control_to(to.origin.node, &notice);
}

/// A shorter reply takes a second at most on a link of 1 Mbit/s, and is not worth a further frame.
pub(super) const NOTICE_BYTES_MIN: usize = 128 << 10;
/// A holder whose reply never follows cannot keep the call open for longer. The longest reply takes this long at 150 kbit/s.
const NOTICE_VALID_FOR: Duration = Duration::from_secs(900);
