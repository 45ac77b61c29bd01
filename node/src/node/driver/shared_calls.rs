//! The calls that wait for the subscriptions of a role, and where they go if none of these takes calls.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU32;
use std::sync::Arc;

use rolecast_membership::RoleName;
use rolecast_protocol::{Delivery, InboxId, Refusal};

use super::Driver;
use super::command::Reply;
use crate::messaging::inbox::arrival::{Arrival, refuse};
use crate::messaging::inbox::calls::{KeyedCalls, WaitingCalls};
use crate::messaging::inbox::relayed_call::{Availability, RelayedCall};

#[derive(Default)]
pub(super) struct SharedCalls {
    /// By the engine's inbox for a role's calls.
    queues: BTreeMap<InboxId, RoleCalls>,
    /// Each subscription, with that inbox.
    subscriptions: BTreeMap<InboxId, (InboxId, Availability)>,
    /// The queues in which calls may be waiting for one of several subscriptions.
    keyed: BTreeSet<InboxId>,
    /// The queues in which calls may be waiting although all subscriptions are away.
    deserted: BTreeSet<InboxId>,
    /// Whether another holder may have to take those.
    pub(super) is_review_due: bool,
}

struct RoleCalls {
    role: RoleName,
    waiting: Arc<WaitingCalls>,
    subscriptions: usize,
    /// How many of them take calls, and how many of these are ready.
    present: usize,
    ready: usize,
    /// Whether the last of those that took calls has gone. A relay's first subscription takes none.
    is_deserted: bool,
}

impl SharedCalls {
    pub(super) fn has_subscription(&self, inbox: InboxId) -> bool {
        self.subscriptions.contains_key(&inbox)
    }

    /// The queue behind an inbox, if nothing else has to be done for this call.
    #[inline]
    pub(super) fn usual_queue(&self, inbox: InboxId, call: &Delivery) -> Option<&WaitingCalls> {
        let calls = self.queues.get(&inbox)?;
        let has_key = matches!(
            call,
            Delivery::Call {
                sticky_key: Some(_),
                ..
            }
        );
        (!has_key && calls.ready > 0).then_some(&calls.waiting)
    }

    pub(super) fn has_queue(&self, inbox: InboxId) -> bool {
        self.queues.contains_key(&inbox)
    }

    /// Adds a subscription, which takes no calls yet.
    pub(super) fn join(
        &mut self,
        subscription: InboxId,
        queue: InboxId,
        role: &RoleName,
    ) -> Arc<WaitingCalls> {
        let own = (queue, Availability::Away);
        self.subscriptions.insert(subscription, own);
        let calls = self.queues.entry(queue).or_insert_with(|| RoleCalls {
            role: role.clone(),
            waiting: Arc::new(WaitingCalls::new(queue)),
            subscriptions: 0,
            present: 0,
            ready: 0,
            is_deserted: false,
        });
        calls.subscriptions += 1;
        Arc::clone(&calls.waiting)
    }

    pub(super) fn close(&mut self) {
        for calls in std::mem::take(&mut self.queues).into_values() {
            // Their senders cannot be told that they were delivered.
            calls.waiting.withdraw(|_| true);
        }
    }

    fn note_deserted(&mut self, queue: InboxId) {
        self.deserted.insert(queue);
        self.is_review_due = true;
    }
}

impl Driver {
    pub(super) fn queue_call(&mut self, queue: InboxId, call: Delivery) {
        let key = match call {
            Delivery::Call { sticky_key, .. } => sticky_key,
            _ => None,
        };
        let calls = &self.inboxes.shared_calls.queues[&queue];
        let all_hang = calls.present > 0 && calls.ready == 0;
        // A sticky key or a narrowed address ties the call to this holder.
        let may_move = key.is_none()
            && matches!(
                call,
                Delivery::Call {
                    is_narrowed: false,
                    ..
                }
            );
        // Its sender may only suspect that holder, and most suspects are alive.
        if all_hang && may_move && self.engine.has_other_ready_holder(&calls.role) {
            return self.hand_back(Arrival::Delivery(call));
        }
        let call = Arrival::Delivery(call);
        if self.inboxes.shared_calls.queues[&queue].is_deserted {
            self.inboxes.shared_calls.note_deserted(queue);
        }
        match key {
            Some(key) => self.queue_keyed_call(queue, key, call),
            None => self.inboxes.shared_calls.queues[&queue].waiting.push(call),
        }
    }

    fn queue_keyed_call(&mut self, queue: InboxId, key: NonZeroU32, call: Arrival) {
        let shared = &mut self.inboxes.shared_calls;
        shared.keyed.insert(queue);
        for expired in shared.queues[&queue]
            .waiting
            .push_keyed(key, call, self.now)
        {
            if let Arrival::Delivery(Delivery::Call { ticket, .. }) = expired {
                self.shared.consume(ticket);
            }
            refuse(&self.shared, expired, false);
        }
    }

    /// Lets waiting calls go on where they can. Returns whether the engine has further outputs.
    #[inline]
    pub(super) fn review_calls(&mut self) -> bool {
        let shared = &self.inboxes.shared_calls;
        if shared.keyed.is_empty() && !shared.is_review_due {
            return false;
        }
        self.invite_calls();
        if std::mem::take(&mut self.inboxes.shared_calls.is_review_due) {
            self.advance_backlogs();
            self.hand_back_deserted();
        }
        self.engine.outputs_waiting() > 0
    }

    /// Keeps the calls for a busy subscription from holding back those for an idle one.
    fn invite_calls(&mut self) {
        let SharedCalls { keyed, queues, .. } = &mut self.inboxes.shared_calls;
        keyed.retain(|queue| {
            let state = queues.get(queue).map(|calls| calls.waiting.keyed());
            if state == Some(KeyedCalls::WaitingBesideIdle) {
                self.engine.invite_calls(self.now, *queue);
            }
            state.is_some_and(|state| state != KeyedCalls::None)
        });
    }

    /// Leaves the calls that no subscription takes to another holder, if one is ready.
    fn hand_back_deserted(&mut self) {
        let SharedCalls {
            deserted, queues, ..
        } = &mut self.inboxes.shared_calls;
        let mut unbegun = Vec::new();
        deserted.retain(|queue| {
            let Some(calls) = queues.get(queue).filter(|calls| calls.is_deserted) else {
                return false;
            };
            if self.engine.has_substitute(&calls.role) {
                let must_stay = |call: &Arrival| match call {
                    Arrival::Returned(call) => call.must_stay(),
                    Arrival::Delivery(Delivery::Call { is_narrowed, .. }) => *is_narrowed,
                    _ => false,
                };
                let leaving = calls.waiting.withdraw(|call| !must_stay(call));
                unbegun.push((calls.role.clone(), leaving));
            }
            !calls.waiting.is_empty()
        });
        for (role, calls) in unbegun {
            self.leave_to_others(&role, calls);
        }
    }

    /// The queue in which a role's calls should wait, unless they are better off at another holder.
    pub(super) fn queue_for_backlog(&self, role: &RoleName) -> Option<InboxId> {
        let queue = self.engine.inbox_for_calls(role)?;
        let calls = self.inboxes.shared_calls.queues.get(&queue)?;
        let is_replaced = calls.is_deserted && self.engine.has_substitute(role);
        (!is_replaced && !self.shared.is_stopping()).then_some(queue)
    }

    /// Puts calls in front of those in a queue.
    pub(super) fn requeue(&mut self, queue: InboxId, calls: Vec<Arrival>) {
        if !calls.is_empty() {
            let shared = &mut self.inboxes.shared_calls;
            shared.queues[&queue].waiting.put_back(calls);
            // The review checks whether the queue really is deserted, and forgets it otherwise.
            shared.note_deserted(queue);
        }
    }

    pub(super) fn set_availability(&mut self, subscription: InboxId, availability: Availability) {
        let shared = &mut self.inboxes.shared_calls;
        let Some((queue, own)) = shared.subscriptions.get_mut(&subscription) else {
            return;
        };
        let queue = *queue;
        let before = std::mem::replace(own, availability);
        let Some(calls) = shared
            .queues
            .get_mut(&queue)
            .filter(|_| before != availability)
        else {
            return;
        };
        if !before.takes_calls() && availability.takes_calls() {
            calls.present += 1;
            calls.waiting.add(subscription);
        } else if before.takes_calls() && !availability.takes_calls() {
            calls.present -= 1;
            calls.waiting.remove(subscription);
        }
        let hangs = availability == Availability::Unready;
        if hangs || before == Availability::Unready {
            calls.waiting.set_hanging(subscription, hangs);
        }
        calls.ready += usize::from(availability == Availability::Ready);
        calls.ready -= usize::from(before == Availability::Ready);
        calls.is_deserted = calls.present == 0;
        self.engine.set_ready(self.now, queue, calls.ready > 0);
        if calls.is_deserted {
            shared.note_deserted(queue);
        } else if !self.forwarding.is_empty() {
            let role = calls.role.clone();
            self.advance_backlog(&role);
        }
    }

    /// Takes calls to one role back from a relay.
    pub(super) fn put_back(&mut self, calls: Vec<RelayedCall>) {
        let (calls, others): (Vec<_>, Vec<_>) =
            (calls.into_iter()).partition(|call| call.queue.is_some());
        others.into_iter().for_each(RelayedCall::hand_back);
        let Some(role) = calls.first().map(|call| call.message().role().clone()) else {
            return;
        };
        let calls = calls.into_iter().map(Arrival::from).collect();
        // The role may have been dropped and taken up again, so the calls' former queue may be gone.
        let queue = self.engine.inbox_for_calls(&role);
        let is_open = |queue: &InboxId| self.inboxes.shared_calls.has_queue(*queue);
        match queue.filter(|queue| is_open(queue) && !self.shared.is_stopping()) {
            Some(queue) => self.requeue(queue, calls),
            None => self.leave_to_others(&role, calls),
        }
    }

    /// Ends a subscription's share in the calls. With the last one, those that none has begun go back to their senders.
    ///
    /// Call it before the engine ends the subscription, or a sender would take these calls for begun, and let later ones pass them.
    pub(super) fn leave_calls(&mut self, subscription: InboxId) {
        let shared = &mut self.inboxes.shared_calls;
        let (queue, _) = shared.subscriptions[&subscription];
        let calls = shared.queues.get_mut(&queue);
        let is_last = calls.is_some_and(|calls| {
            calls.subscriptions -= 1;
            calls.subscriptions == 0
        });
        if is_last && let Some(calls) = shared.queues.remove(&queue) {
            self.work.on_unregistered(queue);
            self.leave_to_others(&calls.role, calls.waiting.withdraw(|_| true));
            self.detach_backlog(&calls.role, queue);
        }
        self.set_availability(subscription, Availability::Away);
        (self.inboxes.shared_calls.subscriptions).remove(&subscription);
    }

    /// Leaves to other holders what no subscription has begun and the engine does not refuse by itself, because this node stops.
    pub(super) fn hand_back_messages(&mut self) {
        let is_withdrawn = |call: &Arrival| match call {
            Arrival::Delivery(Delivery::Call {
                wants_reply, from, ..
            }) => !wants_reply && from.origin.node != self.shared.id,
            _ => true,
        };
        let queues = self.inboxes.shared_calls.queues.values();
        let unbegun =
            queues.map(|calls| (calls.role.clone(), calls.waiting.withdraw(is_withdrawn)));
        for (role, calls) in Vec::from_iter(unbegun) {
            self.leave_to_others(&role, calls);
        }
        self.advance_backlogs();
    }

    /// Tells the sender of a call that no program has begun it.
    pub(super) fn hand_back(&mut self, call: Arrival) {
        let refusal = Refusal::NotHolder;
        match call {
            Arrival::Delivery(Delivery::Call {
                wants_reply: false,
                ticket,
                ..
            }) => self.engine.refuse_message(self.now, ticket, refusal),
            Arrival::Delivery(Delivery::Call { from, ticket, .. }) => {
                self.reply(Reply {
                    to: from,
                    answer: Err(refusal),
                    done: None,
                    _unanswered: None,
                });
                self.shared.consume(ticket);
            }
            Arrival::Returned(call) => call.hand_back(),
            _ => unreachable!("only calls wait for subscriptions"),
        }
    }
}
