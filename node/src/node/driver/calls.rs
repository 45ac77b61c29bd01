//! Pending calls of this node, and replies to the requests of other nodes.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use rolecast_membership::{Epoch, NodeId, Time};
use rolecast_protocol::{
    Answer as EngineAnswer, CallError, CallId, CallKind, CallOptions, CallTable, Engine, Headers,
    Origin, Payload, Reach, ReplyError as EngineReplyError, ReplyTo, Target,
};
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::Driver;
use super::command::Reply;
use super::shutdown::Phase;
use crate::error::{ClosedReason, NoAnswer, NotSent, ReplyError, Unknown};
use crate::messaging::calls::cancelled::{CancelledRequests, RequestCopies};
use crate::messaging::calls::request_all::Answer;
use crate::messaging::calls::{CallResult, CallSlot, ResultSender};
use crate::node::simulation::Sight;

#[derive(Default)]
pub(super) struct Calls {
    outstanding: CallTable<CallSlot>,
    /// The room in the driver's queue of the calls that were taken in this turn.
    pub(super) taken_cost: usize,
    /// How many calls and answers the program has got since its last command.
    pub(super) arrivals: u64,
    /// Requests for which the program waits to learn of a cancellation.
    watched: BTreeMap<ReplyTo, Vec<oneshot::Sender<()>>>,
    /// Replies that wait for room on the route to each caller, in order. No list is empty.
    waiting: BTreeMap<NodeId, VecDeque<Reply>>,
    abandoned: Arc<CancelledRequests>,
    /// The requests that the program has ended in this turn, after the engine had cancelled them and before it said so.
    pub(super) ended_early: RequestCopies,
}

impl Calls {
    pub(super) fn new(abandoned: Arc<CancelledRequests>) -> Self {
        Calls {
            abandoned,
            ..Calls::default()
        }
    }

    /// Whether further commands will probably follow these at once: each call or answer wakes a task, which mostly replies or calls again.
    pub(super) fn expects_more(&mut self, commands: usize) -> bool {
        commands > 0 && (commands as u64) < std::mem::take(&mut self.arrivals)
    }

    /// The caller has stopped waiting for the answer to one copy of this request.
    pub(super) fn cancelled(&mut self, to: ReplyTo) {
        if !self.ended_early.remove(&to) {
            self.abandoned.insert(to);
        }
        for done in self.watched.remove(&to).into_iter().flatten() {
            let _ = done.send(());
        }
        let Entry::Occupied(mut waiting) = self.waiting.entry(to.origin.node) else {
            return;
        };
        if let Some(index) = waiting.get().iter().position(|reply| reply.to == to) {
            self.abandoned.remove(&to);
            let reply = waiting.get_mut().remove(index);
            if let Some(done) = reply.and_then(|reply| reply.done) {
                let _ = done.send(Err(ReplyError::Gone));
            }
        }
        if waiting.get().is_empty() {
            waiting.remove();
        }
    }

    /// The program has ended a request. `is_gone` says that the engine did not know it any more.
    fn on_ended(&mut self, to: ReplyTo, is_gone: bool) {
        self.watched.remove(&to);
        if !self.abandoned.remove(&to) && is_gone {
            self.ended_early.insert(to);
        }
    }

    /// Whether the engine has taken all replies.
    pub(super) fn are_answered(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Drops all calls, which notifies their callers. Holders that did not answer a request to all are reported.
    pub(super) fn close(&mut self, engine: &Engine, reason: ClosedReason) {
        for id in self.outstanding.select(|_| true) {
            let slot = self
                .outstanding
                .remove(id)
                .expect("the id was just listed from this table");
            if engine.is_waiting(id) {
                slot.fail(NotSent::Closed(reason));
                continue;
            }
            let ResultSender::Many { queue, .. } = slot.end else {
                continue;
            };
            for node in engine.awaited(id) {
                let result = Err(NoAnswer::Unknown(Unknown::Closed(reason)));
                // The caller may just have dropped the stream.
                let _ = queue.push(Answer {
                    node,
                    result,
                    headers: Headers::new(),
                });
            }
            queue.close();
        }
        self.watched.clear();
        self.waiting.clear();
    }
}

impl Driver {
    pub(super) fn call(
        &mut self,
        options: CallOptions,
        target: Target,
        kind: CallKind,
        payload: Payload,
        deadline: Instant,
        slot: CallSlot,
    ) {
        if slot.is_cancelled() {
            return;
        }
        let role = match &target {
            Target::Any(role, _) | Target::Node(_, role) | Target::Near { role, .. } => {
                role.clone()
            }
        };
        let deadline = self.clock.time(deadline);
        let watched = self.witnessed.is_watched();
        let shown = watched.then(|| (target.clone(), payload.clone()));
        self.witnessed.saw(&self.engine, || Sight::Asks);
        let called = self
            .engine
            .call(self.now, options, target, kind, payload, deadline);
        match called {
            Ok(id) => {
                if let Some((target, payload)) = &shown {
                    let sight = || Sight::Calls {
                        call: id,
                        target,
                        kind,
                        payload,
                        deadline,
                    };
                    self.witnessed.saw(&self.engine, sight);
                }
                self.counters.calls.add(Some(&role), 1);
                self.calls.outstanding.insert(id, slot);
            }
            Err(CallError::Leaving) => slot.fail(NotSent::Closed(self.closing_reason())),
            Err(error) => slot.fail(NotSent::from_call(error, role.as_str())),
        }
    }

    /// Lets further calls into the driver's queue.
    pub(super) fn release_taken_calls(&mut self) {
        let cost = std::mem::take(&mut self.calls.taken_cost);
        if cost > 0 {
            self.shared.release_calls(cost);
        }
    }

    /// Records a request to all under its number, or cancels it if the caller has stopped waiting.
    pub(super) fn begin_call(&mut self, id: CallId, slot: CallSlot) {
        if let ResultSender::Many { state, .. } = &slot.end {
            state.numbered(id);
        }
        if slot.is_cancelled() {
            self.cancel(id);
        } else {
            self.calls.outstanding.insert(id, slot);
        }
    }

    pub(super) fn cancel_call(&mut self, id: CallId) {
        if self.calls.outstanding.remove(id).is_some() {
            self.cancel(id);
        }
    }

    fn cancel(&mut self, call: CallId) {
        self.witnessed.saw(&self.engine, || Sight::Cancels { call });
        self.engine.cancel(self.now, call);
    }

    pub(super) fn on_answered(
        &mut self,
        id: CallId,
        node: Option<NodeId>,
        answer: EngineAnswer,
        headers: Headers,
        last: bool,
    ) {
        let Some(slot) = self.calls.outstanding.get(id) else {
            return;
        };
        if let (ResultSender::Many { queue, .. }, Some(node)) = (&slot.end, node) {
            // The caller may just have dropped the stream.
            let _ = queue.push(Answer {
                node,
                result: result(answer.clone()),
                headers: headers.clone(),
            });
        }
        if !last {
            return;
        }
        let slot = self
            .calls
            .outstanding
            .remove(id)
            .expect("the call was looked up above, and is removed only here");
        match slot.end {
            // The caller continues in `Call::make`, which awaits the other end.
            ResultSender::One(end) => {
                self.calls.arrivals += 1;
                let epoch = |node| self.engine.epoch_of(node).unwrap_or(Epoch(0));
                let at = node.map(|node| Origin {
                    node,
                    epoch: epoch(node),
                });
                let is_reachable =
                    |node| node == self.shared.id || self.engine.reach(node) != Reach::Unreachable;
                let has_lacked_room =
                    answer == EngineAnswer::NotSent && node.is_some_and(is_reachable);
                drop(end.send(Ok(CallResult {
                    at,
                    has_lacked_room,
                    answer,
                    headers,
                })));
            }
            ResultSender::Many { queue, .. } => queue.close(),
        }
    }

    /// Signals `done` when the caller stops waiting for the answer to a request.
    pub(super) fn await_cancel(&mut self, to: ReplyTo, done: oneshot::Sender<()>) {
        if !self.engine.is_awaited(to) {
            // The caller may have gone.
            let _ = done.send(());
            return;
        }
        let watchers = self.calls.watched.entry(to).or_default();
        watchers.retain(|watcher| !watcher.is_closed());
        watchers.push(done);
    }

    /// Answers a request, behind the replies already queued for the same node.
    pub(super) fn reply(&mut self, reply: Reply) {
        let sight = || Sight::Replies {
            to: reply.to,
            answer: &reply.answer,
        };
        self.witnessed.saw(&self.engine, sight);
        let node = reply.to.origin.node;
        let waiting = self.calls.waiting.get_mut(&node);
        // A reply that is not awaited needs no room, and no event would take it out of the queue.
        match waiting.filter(|_| self.engine.is_awaited(reply.to)) {
            Some(waiting) => waiting.push_back(reply),
            None => {
                if let Some(reply) = self.send_reply(reply) {
                    self.calls.waiting.entry(node).or_default().push_back(reply);
                }
            }
        }
    }

    /// Lets the program reply for a moment without waiting for the driver, if no reply could fail or lack room. So many replies share a turn and a packet.
    pub(super) fn invite_replies(&self) {
        let is_certain = self.calls.waiting.is_empty()
            && self.calls.abandoned.is_empty()
            && matches!(self.phase, Phase::Running);
        self.shared.take_replies_until(if is_certain {
            self.now + REPLIES_TAKEN_FOR
        } else {
            Time::ZERO
        });
    }

    /// There may be room for the replies queued for this node.
    pub(super) fn on_answerable(&mut self, node: NodeId) {
        let Some(mut waiting) = self.calls.waiting.remove(&node) else {
            return;
        };
        while let Some(reply) = waiting.pop_front() {
            if let Some(reply) = self.send_reply(reply) {
                waiting.push_front(reply);
                self.calls.waiting.insert(node, waiting);
                return;
            }
        }
    }

    /// Hands an answer to the engine; gives it back if there is no room.
    fn send_reply(&mut self, reply: Reply) -> Option<Reply> {
        let answer = reply.answer.clone();
        let sent = match self.engine.reply(self.now, reply.to, answer) {
            Err(EngineReplyError::Full) => return Some(reply),
            Err(EngineReplyError::TooLarge { bytes, max }) => {
                Err(ReplyError::TooLarge { bytes, max })
            }
            Err(_) => Err(ReplyError::Gone),
            Ok(()) => Ok(()),
        };
        let is_gone = matches!(sent, Err(ReplyError::Gone));
        // Other subscriptions may still be working on a request to all.
        if self.calls.watched.is_empty() || !self.engine.is_awaited(reply.to) {
            self.calls.on_ended(reply.to, is_gone);
        }
        if let Some(done) = reply.done {
            // The responder may not be waiting.
            let _ = done.send(sent);
        }
        None
    }
}

/// One holder's part of a request to all.
fn result(answer: EngineAnswer) -> Result<Bytes, NoAnswer> {
    match answer {
        EngineAnswer::Reply(payload) => Ok(payload),
        EngineAnswer::Refused(refusal) => Err(NoAnswer::Refused(refusal)),
        EngineAnswer::NotSent => Err(NoAnswer::NotSent),
        EngineAnswer::TimedOut => Err(NoAnswer::Unknown(Unknown::TimedOut)),
        EngineAnswer::Unknown | EngineAnswer::Taken => Err(NoAnswer::Unknown(Unknown::HolderGone)),
    }
}

/// A program that takes longer than this to reply waits for the driver, so that it does not keep the driver from running.
const REPLIES_TAKEN_FOR: Duration = Duration::from_micros(500);

#[cfg(test)]
mod tests {
    use rolecast_membership::Epoch;
    use rolecast_protocol::Origin;

    use super::*;

    #[test]
    fn a_reply_and_a_cancellation_leave_nothing_in_either_order() {
        let origin = Origin {
            node: NodeId::from_bytes([1; 32]),
            epoch: Epoch(1),
        };
        let [first, second] = [1, 2].map(|call| ReplyTo {
            origin,
            call: CallId(call),
        });
        let mut calls = Calls::default();
        calls.cancelled(first);
        assert!(calls.abandoned.contains(&first));
        calls.on_ended(first, true);
        calls.on_ended(second, true);
        calls.cancelled(second);
        assert!(calls.abandoned.is_empty() && calls.ended_early.is_empty());
    }
}
