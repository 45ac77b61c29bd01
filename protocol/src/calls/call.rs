//! Placing calls at one holder, and answering calls and requests.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use rolecast_membership::{Epoch, NodeId, RoleName, Time};

use crate::api::error::{CallError, ReplyError};
use crate::api::{
    Answer, CallId, CallKind, Delivery, Event, Origin, Pick, Refusal, ReplyTo, Target, Ticket,
    TicketKind,
};
use crate::calls::{Keeper, Kind, One};
use crate::canary::planted;
use crate::engine::Engine;
use crate::link::Links;
use crate::link::stream::{Cargo, StreamName};
use crate::wire::{DataHead, WireAnswer};

/// The bytes that a call counts against its inbox's limit, in addition to its payload.
const CALL_OVERHEAD: usize = 64;

// The caller's side.
impl Links {
    /// Withdraws a call if it was never handed to a link. Returns whether it did.
    fn withdraw(&mut self, one: &One) -> bool {
        let (node, epoch) = one.at;
        let session = self.get_mut(node).and_then(|peer| peer.session.as_mut());
        match (
            session.filter(|session| session.peer_epoch == epoch),
            one.frame,
        ) {
            (Some(session), Some(frame)) => session.stream_mut(StreamName::Data).withdraw(frame),
            _ => false,
        }
    }
}

impl Engine {
    pub(crate) fn ask_one(
        &mut self,
        number: Option<CallId>,
        target: Target,
        kind: CallKind,
        payload: Bytes,
        deadline: Time,
    ) -> Result<CallId, CallError> {
        if self.lifecycle.draining {
            return Err(CallError::Leaving);
        }
        let (bytes, max) = (payload.len(), self.limits.payload_bytes_max);
        if bytes > max {
            return Err(CallError::TooLarge { bytes, max });
        }
        let max = self.limits.calls_max;
        if self.calls.len() >= max && !planted!(CallsUnbounded) {
            return Err(CallError::TooManyCalls { max });
        }
        let at = self
            .choose(&target, &BTreeSet::new())
            .ok_or(CallError::NoHolder)?;
        let session = self.links.get(at.0).and_then(|peer| peer.session.as_ref());
        let waiting = session.map_or(0, |session| session.stream(StreamName::Data).bytes());
        if waiting > 0 && waiting + bytes > self.limits.session_bytes_max {
            return Err(CallError::Full);
        }
        let call = number.unwrap_or_else(|| self.calls.next_id());
        let tried = BTreeSet::new();
        self.place(
            call,
            One {
                target,
                kind,
                payload,
                at,
                frame: None,
                tried,
            },
            deadline,
        );
        Ok(call)
    }

    /// Chooses a holder that was not tried yet. Linked holders are preferred, unless the target or a sticky key determines the holder.
    fn choose(&mut self, target: &Target, tried: &BTreeSet<NodeId>) -> Option<(NodeId, Epoch)> {
        let (role, pick) = match target {
            Target::Node(node, _) if tried.contains(node) => return None,
            // The call has to name a concrete role, so the node must hold one that matches the pattern.
            Target::Node(node, role) if role.is_pattern() => {
                let holders = self.holders_of(role).into_iter();
                let mut holders = holders.map(|holder| (holder.node, holder.epoch));
                return holders.find(|holder| holder.0 == *node);
            }
            Target::Node(node, _) if *node == self.me.id => return Some((*node, self.me.epoch)),
            Target::Node(node, _) => {
                let member = self.group.membership.member(*node)?;
                return Some((*node, member.record.identity.epoch));
            }
            Target::Any(role, pick) => (role, pick),
            Target::Near { role, first, pick } => {
                let near = Target::Any(first.clone(), pick.clone());
                let near = self.choose(&near, tried);
                // A holder that is stopping is the last resort.
                let near = near.filter(|&(node, epoch)| !self.links.is_stopping(node, epoch));
                let anywhere = || Target::Any(role.clone(), pick.clone());
                return near.or_else(|| self.choose(&anywhere(), tried));
            }
        };
        let holders = self.holders_of(role);
        let holders = holders.iter().map(|holder| (holder.node, holder.epoch));
        let (me, peers, membership) = (self.me.id, &self.links, &self.group.membership);
        let (now, calls) = (self.links.now, &mut self.calls);
        let untried = holders.filter(|(node, _)| !tried.contains(node));
        let goes_on = untried
            .clone()
            .filter(|&(node, epoch)| !peers.is_stopping(node, epoch));
        if !matches!(pick, Pick::Sticky(_)) {
            let reachable = |node: NodeId| node == me || peers.is_linked(node);
            let linked = goes_on.clone().filter(|(node, _)| reachable(*node));
            let well = linked
                .clone()
                .filter(|(node, _)| !membership.is_suspect(*node));
            let chosen = calls.choose(now, role, pick, well);
            if let Some(chosen) = chosen.or_else(|| calls.choose(now, role, pick, linked)) {
                return Some(chosen);
            }
        }
        let chosen = calls.choose(now, role, pick, goes_on);
        // If only stopping holders are left, one of them gets the call and refuses it itself.
        chosen.or_else(|| calls.choose(now, role, pick, untried))
    }

    /// Sends a call to the chosen holder and records it as outstanding.
    fn place(&mut self, call: CallId, mut one: One, deadline: Time) {
        let role = match &one.target {
            Target::Any(role, _) | Target::Node(_, role) | Target::Near { role, .. } => {
                role.clone()
            }
        };
        let role = self.role_at(one.at.0, &role);
        let wants_reply = one.kind == CallKind::Request;
        let (at, payload) = (one.at, one.payload.clone());
        if at.0 == self.me.id {
            self.calls.insert_one(call, one, deadline);
            let origin = Origin {
                node: self.me.id,
                epoch: self.me.epoch,
            };
            self.on_call(origin, call, &role, wants_reply, payload);
            return;
        }
        let head = DataHead::Call {
            call: call.0,
            role,
            wants_reply,
        };
        one.frame = self.push(at, &head, payload, Cargo::Call(call));
        let placed = one.frame.is_some();
        self.calls.insert_one(call, one, deadline);
        if !placed {
            self.retry(call, at.0, Answer::NotSent);
        }
    }

    /// Retries a call at another holder, after `node` did not act on it. If there is no other holder, the call ends with `answer`.
    pub(crate) fn retry(&mut self, call: CallId, node: NodeId, answer: Answer) {
        let Some((mut one, deadline)) = self.calls.remove_one_at(call, node) else {
            return;
        };
        one.tried.insert(node);
        match &one.target {
            Target::Any(..) | Target::Near { .. } => {
                match self.choose(&one.target.clone(), &one.tried) {
                    Some(at) => {
                        one.at = at;
                        one.frame = None;
                        self.place(call, one, deadline);
                    }
                    None => self.answered(call, node, answer, true),
                }
            }
            Target::Node(..) => self.answered(call, node, answer, true),
        }
    }

    pub(crate) fn cancel_call(&mut self, call: CallId) {
        if planted!(CancelIgnored) {
            return;
        }
        match self.calls.remove(call).map(|call| call.kind) {
            Some(Kind::One(one)) => {
                let withdrawn = self.links.withdraw(&one);
                if !withdrawn {
                    self.say_cancelled(call, one.at);
                }
            }
            Some(Kind::All { waiting }) => {
                for at in waiting {
                    self.say_cancelled(call, at);
                }
            }
            None => {}
        }
    }

    /// Tells a holder that a call is cancelled.
    fn say_cancelled(&mut self, call: CallId, (node, epoch): (NodeId, Epoch)) {
        if node == self.me.id {
            let origin = Origin { node, epoch };
            self.on_cancel(ReplyTo { origin, call });
        } else {
            let head = DataHead::Cancel { call: call.0 };
            self.push((node, epoch), &head, Bytes::new(), Cargo::Plain);
        }
    }

    /// Ends the calls whose deadline has passed.
    pub(crate) fn expire_calls(&mut self, now: Time) {
        while let Some((call, expired)) = self.calls.pop_expired(now) {
            if planted!(DeadlineSilent) {
                continue;
            }
            match expired.kind {
                Kind::One(one) => {
                    if self.links.withdraw(&one) {
                        self.answered(call, one.at.0, Answer::NotSent, true);
                    } else {
                        self.calls.on_silence(now, one.at);
                        self.answered(call, one.at.0, Answer::TimedOut, true);
                        self.say_cancelled(call, one.at);
                    }
                }
                Kind::All { waiting } => {
                    let count = waiting.len();
                    for (index, &node) in waiting.keys().enumerate() {
                        self.answered(call, node, Answer::TimedOut, index + 1 == count);
                    }
                    // This node may be one of the holders, so the cancellations come after the events that end the call.
                    for at in waiting {
                        self.say_cancelled(call, at);
                    }
                }
            }
        }
    }

    /// Ends the calls to incarnations of `node` before `epoch` with an unknown outcome, except those in `unsent`, which never reached a link.
    pub(crate) fn end_sent_calls_to(
        &mut self,
        node: NodeId,
        epoch: Epoch,
        unsent: &BTreeSet<CallId>,
    ) {
        for call in self.calls.awaiting_before(node, epoch) {
            if let Some(last) = self.calls.answer_of_many(call, node) {
                self.answered(call, node, Answer::Unknown, last);
            } else if unsent.contains(&call) {
                continue;
            } else if planted!(UnknownRetried) {
                self.retry(call, node, Answer::Unknown);
            } else if self.calls.remove_one_at(call, node).is_some() {
                self.answered(call, node, Answer::Unknown, true);
            }
        }
    }

    /// Handles a holder's answer.
    pub(crate) fn on_answer(
        &mut self,
        from: Origin,
        call: CallId,
        answer: WireAnswer,
        payload: Bytes,
    ) {
        if !self.calls.awaits(call, from.node, from.epoch) {
            return;
        }
        self.calls.on_answer(from.node);
        let answer = match answer {
            WireAnswer::Taken => Answer::Taken,
            WireAnswer::Reply => Answer::Reply(payload),
            WireAnswer::Refused(refusal) => Answer::Refused(refusal),
        };
        let elsewhere = matches!(answer, Answer::Refused(Refusal::NotHolder | Refusal::Busy));
        if let Some(last) = self.calls.answer_of_many(call, from.node) {
            self.answered(call, from.node, answer, last);
        } else if elsewhere {
            self.retry(call, from.node, answer);
        } else if self.calls.remove_one_at(call, from.node).is_some() {
            self.answered(call, from.node, answer, true);
        }
    }
}

// The holder's side.
impl Engine {
    /// Handles an incoming call.
    pub(crate) fn on_call(
        &mut self,
        from: Origin,
        call: CallId,
        role: &RoleName,
        wants_reply: bool,
        payload: Bytes,
    ) {
        let any = self.group.roles.values().next().copied();
        let any = any.filter(|_| planted!(CallMisrouted));
        let registration = self.own_role(role).or(any);
        // A stopping node leaves calls to other holders, since it might not finish them.
        // It still accepts its own calls, which it may need in order to answer a request.
        let refuses = self.lifecycle.stopping && from.node != self.me.id;
        let Some(registration) = registration.filter(|_| !refuses) else {
            self.refuse(from, call, Refusal::NotHolder);
            return;
        };
        self.calls.called_ever = true;
        let inbox = registration.inbox;
        let kept = self
            .group
            .inboxes
            .get_mut(&inbox)
            .expect("a registration has an inbox");
        let bytes = payload.len() + CALL_OVERHEAD;
        // An empty inbox accepts a call even if the call exceeds the inbox's limit.
        let full = kept.call_bytes > 0 && kept.call_bytes + bytes > self.limits.inbox_bytes_max;
        let no_route_back = wants_reply && self.calls.pending.are_too_many(from);
        if (full || no_route_back) && !planted!(InboxUnbounded) {
            self.refuse(from, call, Refusal::Busy);
            return;
        }
        kept.call_bytes += bytes;
        let reply_to = ReplyTo { origin: from, call };
        let ticket = Ticket {
            kind: TicketKind::Call {
                inbox,
                bytes,
                from: reply_to,
            },
        };
        self.deliver(
            inbox,
            Delivery::Call {
                from: reply_to,
                wants_reply,
                payload,
                ticket,
            },
        );
        if !wants_reply {
            self.send_answer(from, call, WireAnswer::Taken, Bytes::new());
        }
    }

    /// Records a request that is being delivered as pending, or reports it as cancelled.
    pub(crate) fn on_question(&mut self, to: ReplyTo, keeper: Keeper) {
        let Origin { node, epoch } = to.origin;
        let over = node != self.me.id && self.links.is_over(node, epoch);
        if over || self.calls.pending.take_withdrawn(&to) {
            // The request was forwarded by a third node after its caller had gone, or was held back until the caller cancelled it.
            self.event(Event::Cancelled(to));
        } else {
            self.calls.pending.insert(to, keeper);
            if !self.goes_on_asking(to.origin) {
                self.calls.pending.doubt(to.origin);
            }
        }
    }

    /// Whether the caller is this node or a live member. The end of such a caller is noticed.
    fn goes_on_asking(&self, Origin { node, epoch }: Origin) -> bool {
        let member = self.group.membership.member(node);
        let alive = member.is_some_and(|member| member.record.identity.epoch == epoch);
        node == self.me.id || alive
    }

    /// Cancels the requests of callers that have not been known to be alive for `after`. Their incarnations had ended before the requests arrived.
    pub(crate) fn end_doubted_questions(&mut self, now: Time, after: Duration) {
        let mut questions = std::mem::take(&mut self.calls.pending);
        let given_up = questions.take_given_up(now, after, |asker| self.goes_on_asking(asker));
        self.calls.pending = questions;
        for Origin { node, epoch } in given_up {
            self.end_questions_of(node, Epoch(epoch.0.saturating_add(1)));
        }
    }

    /// Handles a caller's cancellation of a request.
    pub(crate) fn on_cancel(&mut self, to: ReplyTo) {
        if self.calls.pending.remove(&to) {
            self.event(Event::Cancelled(to));
        } else {
            // The request is held back, or is still to be forwarded by a third node.
            self.calls.pending.withdraw(to);
        }
    }

    /// Cancels the pending requests from incarnations of `node` before `epoch`, which have ended.
    pub(crate) fn end_questions_of(&mut self, node: NodeId, epoch: Epoch) {
        for to in self.calls.pending.take_before(node, epoch) {
            self.event(Event::Cancelled(to));
        }
    }

    /// Cancels the pending requests of other nodes, because this node's incarnation has ended.
    /// Its requests to itself stay, since they never left the node.
    pub(crate) fn end_questions_of_others(&mut self) {
        for to in self.calls.pending.take_all_but(self.me.id) {
            self.event(Event::Cancelled(to));
        }
    }

    /// Emits `Event::Answerable` if an answer to this peer was refused, since its session may have room again.
    pub(crate) fn wake_refused_answers(&mut self, node: NodeId) {
        if self.calls.pending.take_full(node) {
            self.event(Event::Answerable(node));
        }
    }

    pub(crate) fn answer_call(
        &mut self,
        to: ReplyTo,
        answer: Result<Bytes, Refusal>,
    ) -> Result<(), ReplyError> {
        if !self.calls.pending.contains(&to) {
            return Err(ReplyError::Gone);
        }
        let (answer, payload) = match answer {
            Ok(payload) => (WireAnswer::Reply, payload),
            Err(refusal) => (WireAnswer::Refused(refusal), Bytes::new()),
        };
        let (bytes, max) = (payload.len(), self.limits.payload_bytes_max);
        if bytes > max {
            return Err(ReplyError::TooLarge { bytes, max });
        }
        let session = self
            .links
            .get(to.origin.node)
            .and_then(|peer| peer.session.as_ref());
        let waiting = session.map_or(0, |session| session.stream(StreamName::Data).bytes());
        if waiting > 0 && waiting + bytes > self.limits.session_bytes_max {
            self.calls.pending.note_full(to.origin.node);
            return Err(ReplyError::Full);
        }
        if !planted!(RequestStaysOpen) {
            self.calls.pending.remove(&to);
        }
        // A draining node has to wait for this answer's acknowledgement too.
        self.lifecycle.drained = false;
        match self.send_answer(to.origin, to.call, answer, payload) {
            true => Ok(()),
            false => Err(ReplyError::Gone),
        }
    }

    /// Tells the caller that this node did not act on its call.
    pub(crate) fn refuse(&mut self, to: Origin, call: CallId, refusal: Refusal) {
        self.send_answer(to, call, WireAnswer::Refused(refusal), Bytes::new());
    }

    /// Sends the answer to a call. Returns `false` if the caller's incarnation has ended.
    fn send_answer(
        &mut self,
        to: Origin,
        call: CallId,
        answer: WireAnswer,
        payload: Bytes,
    ) -> bool {
        if to.node == self.me.id {
            // This holds across this node's incarnations too: a call to itself never left the node.
            self.on_answer(to, call, answer, payload);
            return true;
        }
        let head = DataHead::Answer {
            call: call.0,
            answer,
        };
        self.push((to.node, to.epoch), &head, payload, Cargo::Plain)
            .is_some()
    }
}
