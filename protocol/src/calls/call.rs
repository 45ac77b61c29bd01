//! The caller's side of calls: choosing a holder, sending, retrying, and handling the answer.

use std::collections::BTreeSet;
use std::num::NonZeroU32;
use std::time::Duration;

use bytes::Bytes;
use rand::RngExt;
use rolecast_membership::{Epoch, NodeId, RoleName, Time};

use crate::api::error::CallError;
use crate::api::headers::Headers;
use crate::api::transfer::{Renewal, TRANSFER_BYTES_MIN};
use crate::api::{
    Answer, CallId, CallKind, CallOptions, Event, Origin, Payload, Pick, Refusal, ReplyTo, Target,
};
use crate::calls::holder::IncomingCall;
use crate::calls::sticky::Admission;
use crate::calls::unread::is_read_by_program;
use crate::calls::window::{Request, Verdict};
use crate::calls::{BEHIND_ITS_KEY, Call, Calls, Kind, SingleCall};
use crate::canary::planted;
use crate::context::Context;
use crate::link::session::Recipient;
use crate::link::stream::{Cargo, StreamName};
use crate::wire::terms::{CallTerms, TimeLeft, sticky_key};
use crate::wire::watch::WatchAnswer;
use crate::wire::{DataHead, WireAnswer};

impl Calls {
    pub(crate) fn call_one(
        &mut self,
        cx: &mut Context,
        options: CallOptions,
        target: Target,
        kind: CallKind,
        payload: Payload,
        deadline: Time,
    ) -> Result<CallId, CallError> {
        if cx.lifecycle.draining {
            return Err(CallError::Leaving);
        }
        let bytes = payload.bytes.len();
        let max = cx.limits.payload_bytes_max;
        if bytes > max {
            return Err(CallError::TooLarge { bytes, max });
        }
        let max = cx.limits.calls_max;
        if self.len() >= max {
            return Err(CallError::TooManyCalls { max });
        }
        let is_urgent = options.is_urgent;
        let mut tried = BTreeSet::new();
        if options.forwarded.is_some() {
            tried.insert(cx.me.id);
        }
        let (node, epoch) = self
            .choose_holder(cx, &target, kind, &tried)
            .ok_or(CallError::NoHolder)?;
        let at = Recipient { node, epoch };
        let session = cx.links.get(at.node).and_then(|peer| peer.session.as_ref());
        let data = session.map(|session| session.stream(StreamName::Data));
        let queued = data.map_or(0, |data| data.bytes_for_calls(cx.limits.session_bytes_max));
        let role = role_at(cx, node, &target);
        let waiting = queued.max(self.windows.waiting_bytes(Origin { node, epoch }, &role));
        if waiting > 0 && waiting + bytes > cx.limits.session_bytes_max && !is_urgent {
            return Err(CallError::Full);
        }
        if waiting + bytes >= TRANSFER_BYTES_MIN || kind == CallKind::OneWay && self.len() > 0 {
            self.transfers.needs_review |= options.renewal != Renewal::NONE;
        }
        let call = options.number.unwrap_or_else(|| self.next_id());
        let sticky_key = match &target {
            Target::Any(_, Pick::Sticky(key))
            | Target::Near {
                pick: Pick::Sticky(key),
                ..
            } => match options.forwarded {
                Some(forwarded) => forwarded.sticky_key.map_or(0, NonZeroU32::get),
                None => sticky_key(key),
            },
            _ => 0,
        };
        if options.is_idempotent && sticky_key == 0 && !matches!(target, Target::Node(..)) {
            self.idempotent.entry(call).or_default();
        }
        let one = SingleCall {
            role,
            sticky_key,
            keeps_order: sticky_key != 0,
            turn: None,
            target,
            kind,
            is_urgent,
            renewal: options.renewal,
            payload,
            at,
            frame: None,
            unchecked_since: None,
            is_too_late: false,
            tried,
        };
        self.place(cx, call, one, deadline);
        Ok(call)
    }

    /// Chooses a holder that was not tried yet.
    ///
    /// A holder that only watches gets no request, and a one-way message only if all holders watch. A call that names its node goes there anyway.
    #[inline]
    pub(super) fn choose_holder(
        &mut self,
        cx: &mut Context,
        target: &Target,
        kind: CallKind,
        tried: &BTreeSet<NodeId>,
    ) -> Option<(NodeId, Epoch)> {
        let chosen = self.choose_untried(cx, target, tried)?;
        match target {
            Target::Any(role, _) | Target::Near { role, .. }
                if cx.group.watches(chosen.0, role) =>
            {
                let holders = cx
                    .group
                    .holders_of(role)
                    .into_iter()
                    .map(|holder| holder.node);
                let (watchers, others): (BTreeSet<_>, _) =
                    holders.partition(|node| cx.group.watches(*node, role));
                if kind == CallKind::OneWay && others.is_empty() {
                    return Some(chosen);
                }
                self.choose_untried(cx, target, &(tried | &watchers))
            }
            _ => Some(chosen),
        }
    }

    /// Holders that are responsive and ready are preferred, unless the target or a sticky key determines the holder.
    fn choose_untried(
        &mut self,
        cx: &mut Context,
        target: &Target,
        tried: &BTreeSet<NodeId>,
    ) -> Option<(NodeId, Epoch)> {
        let (role, pick) = match target {
            Target::Node(node, _) if tried.contains(node) => return None,
            // The call has to name a concrete role, so the node must hold one that matches the pattern.
            Target::Node(node, role) if role.is_pattern() => {
                let holders = cx.group.holders_of(role).into_iter();
                let mut holders = holders.map(|holder| (holder.node, holder.epoch));
                return holders.find(|holder| holder.0 == *node);
            }
            Target::Node(node, _) if *node == cx.me.id => return Some((*node, cx.me.epoch)),
            Target::Node(node, _) => {
                let member = cx.group.membership.member(*node)?;
                return Some((*node, member.record.identity.epoch));
            }
            Target::Any(role, pick) => (role, pick),
            Target::Near { role, first, pick } => {
                let near = Target::Any(first.clone(), pick.clone());
                let near = self.choose_untried(cx, &near, tried);
                // A holder that is stopping, silent or not ready is the last resort.
                let near = near.filter(|&(node, epoch)| {
                    !cx.links.is_stopping(node, epoch)
                        && (matches!(pick, Pick::Sticky(_))
                            || cx.group.is_ready(node, role) && !cx.links.is_silent(node))
                });
                let anywhere = || Target::Any(role.clone(), pick.clone());
                return near.or_else(|| self.choose_untried(cx, &anywhere(), tried));
            }
        };
        if let Some(holder) = cx.group.sole_holder(role).filter(|_| tried.is_empty()) {
            // No preference makes a difference, but the next holder to come gets the next turn.
            let pick = match pick {
                Pick::LeastOutstanding => &Pick::RoundRobin,
                other => other,
            };
            return self.choose(cx.links.now, role, pick, std::iter::once(holder));
        }
        let holders = cx.group.holders_of(role);
        let holders = holders.iter().map(|holder| (holder.node, holder.epoch));
        let me = cx.me.id;
        let peers = &cx.links;
        let membership = &cx.group.membership;
        let now = cx.links.now;
        let untried = holders.filter(|(node, _)| !tried.contains(node));
        let goes_on = untried
            .clone()
            .filter(|&(node, epoch)| !peers.is_stopping(node, epoch));
        let is_sticky = matches!(pick, Pick::Sticky(_));
        // A ready holder whose link is just being opened is better than a linked one that is not ready.
        let is_ready = |node| cx.group.is_ready(node, role);
        let wants_ready = !is_sticky
            && goes_on.clone().any(|(node, _)| !is_ready(node))
            && goes_on
                .clone()
                .any(|(node, _)| is_ready(node) && !membership.is_suspect(node));
        let goes_on = goes_on.filter(|(node, _)| !wants_ready || is_ready(*node));
        if !is_sticky {
            let reachable = |node: NodeId| node == me || peers.is_linked(node);
            let linked = goes_on.clone().filter(|(node, _)| reachable(*node));
            let well = linked
                .clone()
                .filter(|(node, _)| !membership.is_suspect(*node));
            let responsive = goes_on.clone().filter(|&(node, _)| {
                (node == me || peers.is_responsive(node)) && !membership.is_suspect(node)
            });
            let mut chosen = None;
            if self.windows.has_marks() || !self.unread.is_empty() {
                let has_room = |&(node, epoch): &(NodeId, Epoch)| {
                    let holder = Origin { node, epoch };
                    !self.windows.is_closed(holder, role)
                        && !self.unread.is_stalled(now, holder, role)
                };
                let roomy: Vec<_> = responsive.clone().filter(has_room).collect();
                chosen = self.choose(now, role, pick, roomy.into_iter());
            }
            let chosen = chosen.or_else(|| self.choose(now, role, pick, responsive));
            let chosen = chosen.or_else(|| self.choose(now, role, pick, well));
            if let Some(chosen) = chosen.or_else(|| self.choose(now, role, pick, linked)) {
                return Some(chosen);
            }
        }
        let chosen = self.choose(now, role, pick, goes_on);
        // If only stopping holders are left, one of them gets the call and refuses it itself.
        chosen.or_else(|| self.choose(now, role, pick, untried))
    }

    /// Records a call as outstanding, and sends it to the chosen holder unless it has to wait behind its key or in its window.
    fn place(&mut self, cx: &mut Context, call: CallId, mut one: SingleCall, deadline: Time) {
        if one.keeps_order && self.waits_behind_key(cx, call, &one) {
            one.turn = Some(BEHIND_ITS_KEY);
            return self.insert_one(call, one, deadline);
        }
        let outstanding = self.outstanding_at(one.at.node);
        let verdict = if self.windows.may_apply(outstanding) && one.has_window() {
            let request = Request {
                call,
                bytes: one.payload.bytes.len(),
                deadline,
            };
            (self.windows).enter(cx.links.now, one.window(), outstanding, request)
        } else {
            Verdict::Send { is_mark: false }
        };
        if let Verdict::Wait { turn } = verdict {
            one.turn = Some(turn);
        }
        self.insert_one(call, one, deadline);
        if let Verdict::Send { is_mark } = verdict {
            self.send(cx, call, is_mark);
        }
    }

    /// Enters a call in the line of its sticky key, and returns whether it has to wait there.
    fn waits_behind_key(&mut self, cx: &mut Context, call: CallId, one: &SingleCall) -> bool {
        let key = one.key();
        let has_given_up = |Recipient { node, epoch }| {
            let mut holders = cx.group.holders_of(&key.0).into_iter();
            one.tried.contains(&node)
                || cx.links.is_stopping(node, epoch)
                || !holders.any(|holder| holder.node == node && holder.epoch == epoch)
        };
        match (self.sticky_keys).enter(key.clone(), call, one.at, has_given_up) {
            Admission::Send => false,
            Admission::Wait => true,
            Admission::WaitFor(earlier) => {
                self.watch_last_request(cx, &earlier);
                true
            }
        }
    }

    /// Asks when the last of these requests leaves its inbox, because its answer may take much longer.
    fn watch_last_request(&mut self, cx: &mut Context, calls: &[CallId]) {
        for &call in calls.iter().rev() {
            let Some(one) = self.single_mut(call).filter(|one| one.has_window()) else {
                continue;
            };
            let at = one.at;
            let is_sent = one.turn.is_none();
            let key = one.key();
            self.sticky_keys.watch(key, call);
            if is_sent {
                self.send_watch(cx, call, at);
            }
            return;
        }
    }

    pub(super) fn send_watch(&mut self, cx: &mut Context, call: CallId, at: Recipient) {
        let Recipient { node, epoch } = at;
        if node == cx.me.id {
            let origin = Origin { node, epoch };
            self.on_watch(cx, ReplyTo { origin, call });
        } else {
            let head = DataHead::Watch { call: call.0 };
            cx.push(at, &head, Bytes::new(), Cargo::Plain);
        }
    }

    /// Places a call at another holder.
    pub(super) fn place_at(
        &mut self,
        cx: &mut Context,
        call: CallId,
        one: SingleCall,
        at: Recipient,
        deadline: Time,
    ) {
        let one = SingleCall {
            at,
            role: role_at(cx, at.node, &one.target),
            frame: None,
            unchecked_since: None,
            turn: None,
            ..one
        };
        self.place(cx, call, one, deadline);
    }

    /// Sends an outstanding call to its holder.
    pub(super) fn send(&mut self, cx: &mut Context, call: CallId, is_mark: bool) {
        let is_watched = is_mark || self.sticky_keys.is_watched(call);
        let Some(Call {
            deadline,
            kind: Kind::SingleCall(one),
        }) = self.by_id.get_mut(call).map(|call| &mut **call)
        else {
            unreachable!("the call is outstanding");
        };
        let is_for_this_node =
            one.kind == CallKind::OneWay && matches!(one.target, Target::Node(..));
        let terms = CallTerms {
            time_left: TimeLeft::until(*deadline, cx.links.now),
            sticky_key: if is_for_this_node { 0 } else { one.sticky_key },
            is_for_this_node,
            is_urgent: one.is_urgent,
        };
        let at = one.at;
        let role = one.role.clone();
        let wants_reply = one.kind == CallKind::Request;
        one.turn = None;
        one.unchecked_since = Some(cx.links.now);
        self.unread.needs_review = self.unread.needs_review || is_read_by_program(&role);
        one.is_too_late = cx.links.is_stopping(at.node, at.epoch);
        if at.node == cx.me.id {
            // The node may have begun another incarnation while the call waited.
            let origin = Origin {
                node: at.node,
                epoch: at.epoch,
            };
            let from = ReplyTo { origin, call };
            let incoming = IncomingCall {
                from,
                role: &role,
                wants_reply,
                terms,
                payload: one.payload.clone(),
            };
            self.on_call(cx, incoming);
            if is_watched {
                self.send_watch(cx, call, at);
            }
            return;
        }
        let head = DataHead::Call {
            call: call.0,
            role,
            wants_reply,
            headers: one.payload.headers.clone(),
            terms,
        };
        let bytes = &one.payload.bytes;
        let hops = one.is_urgent.then(|| express_hops(cx, at, &one.payload));
        let is_queued = match hops.flatten() {
            // Its place in the session says nothing about when it arrives.
            Some(hops) => cx.push_express(hops, at, &head, bytes).is_some(),
            None => {
                one.frame = cx.push_borrowed(at, &head, bytes, Cargo::Call(call));
                one.frame.is_some()
            }
        };
        if !is_queued {
            self.windows
                .end_marks_at(|holder| holder.node == at.node && holder.epoch == at.epoch);
            self.retry(cx, call, at.node, Answer::NotSent);
        } else if is_watched {
            self.send_watch(cx, call, at);
        }
    }

    /// Whether a window has opened in this step, or a sticky key is free to move.
    #[inline]
    pub(crate) fn may_send_waiting(&self) -> bool {
        self.windows.may_have_due() || self.sticky_keys.may_have_due()
    }

    /// Sends the requests for which their windows have room again, and the calls whose keys are free to move.
    #[cold]
    pub(crate) fn send_waiting(&mut self, cx: &mut Context) {
        while let Some((call, is_mark)) = self.windows.pop_due(cx.links.now) {
            self.send(cx, call, is_mark);
        }
        while let Some(calls) = self.sticky_keys.pop_due() {
            for call in calls {
                let Some(node) = self.single_mut(call).map(|one| one.at.node) else {
                    continue;
                };
                if let Some((one, deadline)) = self.remove_one_at(call, node) {
                    self.place_again(cx, call, one, Answer::NotSent, deadline);
                }
            }
        }
    }

    /// Moves the requests that wait for a stalled holder to other holders, if any holder will do.
    pub(crate) fn leave_stalled_holders(&mut self, cx: &mut Context) {
        for stalled in self.windows.stalled(cx.links.now).into_values() {
            for call in stalled.waiting {
                let Some(one) = self.single_mut(call) else {
                    continue;
                };
                if !matches!(
                    one.target,
                    Target::Any(_, Pick::RoundRobin | Pick::LeastOutstanding)
                ) {
                    continue;
                }
                let from = one.at.node;
                let target = one.target.clone();
                let role = one.role.clone();
                let kind = one.kind;
                let avoided = &one.tried | &stalled.nodes;
                let other = self.choose_holder(cx, &target, kind, &avoided);
                let other = other.filter(|&(node, epoch)| {
                    cx.group.is_ready(node, &role) && !cx.links.is_stopping(node, epoch)
                });
                let Some((node, epoch)) = other else { break };
                if let Some((one, deadline)) = self.remove_one_at(call, from) {
                    self.place_at(cx, call, one, Recipient { node, epoch }, deadline);
                }
            }
        }
    }

    /// Retries a call at another holder, after `node` did not act on it. If there is no other holder, the call ends with `answer`.
    pub(crate) fn retry(&mut self, cx: &mut Context, call: CallId, node: NodeId, answer: Answer) {
        if self.is_copied(call) {
            return self.fall_back_on_copy(cx, call, node);
        }
        let Some((mut one, deadline)) = self.remove_one_at(call, node) else {
            return;
        };
        one.tried.insert(node);
        one.keeps_order &= !matches!(answer, Answer::Refused(Refusal::Busy));
        self.place_again(cx, call, one, answer, deadline);
    }

    /// Places a call at a holder that it has not tried. If there is none, it ends with `answer`.
    fn place_again(
        &mut self,
        cx: &mut Context,
        call: CallId,
        one: SingleCall,
        answer: Answer,
        deadline: Time,
    ) {
        match self.choose_holder(cx, &one.target, one.kind, &one.tried) {
            Some((node, epoch)) => {
                self.place_at(cx, call, one, Recipient { node, epoch }, deadline);
            }
            None => {
                report_answer(cx, call, one.at.node, answer, true);
                self.end_copies(cx, call);
            }
        }
    }

    pub(crate) fn cancel_call(&mut self, cx: &mut Context, call: CallId) {
        self.transfers.on_given_up(call);
        match self.remove(call).map(|call| call.kind) {
            Some(Kind::SingleCall(one)) => {
                let is_withdrawn = withdraw(cx, &one);
                if !is_withdrawn {
                    self.abandon(cx, call, &one);
                }
                self.end_copies(cx, call);
            }
            Some(Kind::All { waiting, .. }) => {
                for (node, epoch) in waiting {
                    self.send_cancel(cx, call, Recipient { node, epoch });
                }
            }
            None => {}
        }
    }

    /// Gives up a call that has left this node.
    fn abandon(&mut self, cx: &mut Context, call: CallId, one: &SingleCall) {
        if one.has_window() {
            self.windows.on_abandoned(one.window());
        }
        self.send_cancel(cx, call, one.at);
    }

    /// Tells a holder that a call is cancelled.
    pub(super) fn send_cancel(&mut self, cx: &mut Context, call: CallId, to: Recipient) {
        let Recipient { node, epoch } = to;
        if node == cx.me.id {
            let origin = Origin { node, epoch };
            self.on_cancel(cx, ReplyTo { origin, call });
        } else {
            let head = DataHead::Cancel { call: call.0 };
            cx.push(to, &head, Bytes::new(), Cargo::Plain);
        }
    }

    /// Cancels expired requests at the members that were not awaited and have not answered.
    pub(crate) fn expire_unawaited(&mut self, cx: &mut Context, now: Time) {
        for ((call, node), (epoch, deadline)) in std::mem::take(&mut self.unawaited) {
            if deadline <= now {
                self.send_cancel(cx, call, Recipient { node, epoch });
            } else if node == cx.me.id || !cx.links.is_over(node, epoch) {
                self.unawaited.insert((call, node), (epoch, deadline));
            }
        }
    }

    /// Ends the calls whose deadline has passed.
    pub(crate) fn expire_calls(&mut self, cx: &mut Context, now: Time) {
        while let Some((call, expired)) = self.pop_expired(now) {
            if planted!(DeadlineSilent) {
                continue;
            }
            match expired.kind {
                Kind::SingleCall(one) => {
                    if !self.is_copied(call) && withdraw(cx, &one) {
                        report_answer(cx, call, one.at.node, Answer::NotSent, true);
                    } else {
                        self.on_timed_out(now, one.at.node, one.at.epoch);
                        report_answer(cx, call, one.at.node, Answer::TimedOut, true);
                        self.abandon(cx, call, &one);
                    }
                    self.end_copies(cx, call);
                }
                Kind::All { waiting, .. } => {
                    let count = waiting.len();
                    for (index, &node) in waiting.keys().enumerate() {
                        report_answer(cx, call, node, Answer::TimedOut, index + 1 == count);
                    }
                    // This node may be one of the holders, so the cancellations come after the events that end the call.
                    for (node, epoch) in waiting {
                        self.send_cancel(cx, call, Recipient { node, epoch });
                    }
                }
            }
        }
    }

    /// Ends the calls to incarnations of `node` before `epoch` with an unknown outcome.
    ///
    /// Those in `unsent` never reached a link, and are left to the caller; those that wait in a window get their turn. Those that came too late for a stopping holder go to another one.
    pub(crate) fn end_sent_calls_to(
        &mut self,
        cx: &mut Context,
        node: NodeId,
        epoch: Epoch,
        unsent: &BTreeSet<CallId>,
    ) {
        self.windows
            .end_marks_at(|holder| holder.node == node && holder.epoch < epoch);
        self.unread
            .forget(|holder| holder.node == node && holder.epoch < epoch);
        self.lose_copies_at(node, epoch);
        for call in self.awaiting_before(node, epoch) {
            if let Some(last) = self.on_answer_to_all(call, node) {
                report_answer(cx, call, node, Answer::Unknown, last);
            } else if unsent.contains(&call) || self.is_waiting(call) {
                continue;
            } else if self.is_too_late(call) {
                self.retry(cx, call, node, Answer::NotSent);
            } else {
                self.on_holder_lost(cx, call, node);
            }
        }
    }

    /// Handles a holder's answer.
    pub(crate) fn on_answer(
        &mut self,
        cx: &mut Context,
        from: Origin,
        call: CallId,
        answer: WireAnswer,
        payload: Payload,
    ) {
        let watch = match answer {
            WireAnswer::Taken => WatchAnswer::decode(&payload.bytes),
            _ => None,
        };
        let in_inbox = watch.map_or(Duration::ZERO, WatchAnswer::in_inbox);
        self.windows.on_answer(cx.links.now, call, from, in_inbox);
        if !self.unread.is_empty() {
            self.unread.on_answer(cx.links.now, call, from);
        }
        if let Some(watch) = watch {
            // This answers a watch, and not the call.
            if watch.has_left {
                let unknown = self.sticky_keys.on_left_inbox(call);
                self.watch_last_request(cx, &unknown);
            }
            return;
        }
        if !self.awaits(call, from.node, from.epoch)
            && !self.on_answer_to_copy(cx, call, from, answer)
        {
            self.unawaited.remove(&(call, from.node));
            return;
        }
        self.clear_timeouts(from.node);
        let answer = answer_of(answer, payload.bytes);
        let elsewhere = matches!(answer, Answer::Refused(Refusal::NotHolder | Refusal::Busy));
        if let Some(last) = self.on_answer_to_all(call, from.node) {
            report_reply(cx, call, from.node, answer, payload.headers, last);
        } else if elsewhere {
            self.retry(cx, call, from.node, answer);
        } else if let Some(ended) = self.remove(call) {
            self.recycle(ended);
            report_reply(cx, call, from.node, answer, payload.headers, true);
            self.end_copies(cx, call);
        }
    }

    /// Handles one subscription's answer to a request to all, which further ones follow.
    pub(crate) fn on_partial_answer(
        &mut self,
        cx: &mut Context,
        from: Origin,
        call: CallId,
        answer: WireAnswer,
        payload: Payload,
    ) {
        if self.count_partial_answer(call, from) {
            let answer = answer_of(answer, payload.bytes);
            report_reply(cx, call, from.node, answer, payload.headers, false);
        }
    }
}

#[cold]
pub(super) fn express_hops(cx: &Context, to: Recipient, payload: &Payload) -> Option<Vec<NodeId>> {
    cx.express_hops(to, payload.bytes.len() + payload.headers.encoded().len())
}

#[inline]
fn answer_of(answer: WireAnswer, payload: Bytes) -> Answer {
    match answer {
        WireAnswer::Taken => Answer::Taken,
        WireAnswer::Reply => Answer::Reply(payload),
        WireAnswer::Refused(refusal) => Answer::Refused(refusal),
    }
}

impl SingleCall {
    /// Whether the call is subject to flow control.
    pub(super) fn has_window(&self) -> bool {
        self.kind == CallKind::Request && !self.is_urgent
    }
}

/// Keeps a call that has ended from being sent, if it has not left this node. Returns whether it had not.
pub(super) fn withdraw(cx: &mut Context, one: &SingleCall) -> bool {
    let frame = one.frame;
    one.turn.is_some() || frame.is_some_and(|frame| cx.links.withdraw(one.at, frame))
}

/// Reports an outcome that is no reply.
pub(super) fn report_answer(
    cx: &mut Context,
    call: CallId,
    node: NodeId,
    answer: Answer,
    last: bool,
) {
    report_reply(cx, call, node, answer, Headers::new(), last);
}

/// Reports one answer to a call.
/// The driver continues in `Driver::on_event`, which calls `Driver::on_answered`.
fn report_reply(
    cx: &mut Context,
    call: CallId,
    node: NodeId,
    answer: Answer,
    headers: Headers,
    last: bool,
) {
    let node = Some(node);
    let answered = Event::Answered {
        call,
        node,
        answer,
        headers,
        last,
    };
    if planted!(AnsweredTwice) {
        cx.event(answered.clone());
    }
    cx.event(answered);
}

/// The role to name in a call to `node`. For a pattern, this is a random matching role that the node holds, a ready one if possible.
pub(super) fn role_at(cx: &mut Context, node: NodeId, target: &Target) -> RoleName {
    let (Target::Any(role, _) | Target::Node(_, role) | Target::Near { role, .. }) = target;
    if !role.is_pattern() {
        return role.clone();
    }
    let mut held = cx.group.roles_matching(role);
    held.retain(|role| cx.group.holders_of(role).iter().any(|h| h.node == node));
    if !cx.group.watches(node, role) {
        held.retain(|role| !cx.group.watches(node, role));
    }
    if held.iter().any(|role| cx.group.is_ready(node, role)) {
        held.retain(|role| cx.group.is_ready(node, role));
    }
    if held.is_empty() {
        return role.clone();
    }
    let one = cx.rng.random_range(0..held.len());
    held.swap_remove(one)
}
