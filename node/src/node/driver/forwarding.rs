//! The backlog of a role that no subscription of this node takes, on its way to the next holder.
//!
//! Most calls simply go back to their senders. A message that was reported as delivered cannot, so this node forwards it.
//! The calls behind such a message wait here until it has arrived, or they would overtake it.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use rolecast_membership::{RoleName, Time};
use rolecast_protocol::{
    Answer, CallKind, CallOptions, Delivery, Forwarded, InboxId, Pick, Refusal, Renewal, Target,
};
use tokio::sync::oneshot;

use super::Driver;
use super::command::Command;
use crate::error::NotSent;
use crate::messaging::calls::{CallResult, CallSlot, ResultSender};
use crate::messaging::inbox::arrival::Arrival;
use crate::messaging::inbox::relayed_call::RelayedCall;
use crate::runtime::clock::deadline_in;

/// Long enough for a unique role to get its next owner, or for a program to restart.
const FORWARDED_WITHIN: Duration = Duration::from_secs(30);
/// The pause after a holder has refused a message, and between checks for expired ones.
const REVIEWED_EVERY: Duration = Duration::from_millis(500);

#[derive(Default)]
pub(super) struct Forwarding {
    backlogs: BTreeMap<RoleName, Backlog>,
    is_review_planned: bool,
}

#[derive(Default)]
struct Backlog {
    calls: VecDeque<Leftover>,
    /// Whether the messages before these are on their way.
    is_sending: bool,
}

/// A call in a backlog.
pub(crate) struct Leftover {
    call: Arrival,
    expires_at: Time,
}

type Outcome = oneshot::Receiver<Result<CallResult, NotSent>>;

impl Forwarding {
    pub(super) fn is_empty(&self) -> bool {
        self.backlogs.is_empty()
    }

    pub(super) fn close(&mut self) {
        let backlogs = std::mem::take(&mut self.backlogs).into_values();
        for leftover in backlogs.flat_map(|backlog| backlog.calls) {
            if let Arrival::Returned(call) = leftover.call {
                call.give_up("this node has closed");
            }
        }
    }
}

impl Leftover {
    /// The message, if only this node can pass it on.
    fn to_forward(&self) -> Option<&RelayedCall> {
        match &self.call {
            Arrival::Returned(call) if call.needs_forwarding() => Some(call),
            _ => None,
        }
    }

    fn into_message(self) -> Box<RelayedCall> {
        let Arrival::Returned(call) = self.call else {
            unreachable!("only a relay's messages are forwarded");
        };
        call
    }
}

impl Driver {
    /// Leaves calls to the next holder of their role, in this order.
    pub(super) fn leave_to_others(&mut self, role: &RoleName, calls: Vec<Arrival>) {
        let expires_at = self.now + FORWARDED_WITHIN;
        let backlog = self.forwarding.backlogs.entry(role.clone()).or_default();
        let leftovers = calls.into_iter().map(|call| Leftover { call, expires_at });
        backlog.calls.extend(leftovers);
        self.advance_backlog(role);
    }

    /// Takes a backlog's calls out of a queue that is about to end. The engine would take its requests for begun, so they go back at once.
    pub(super) fn detach_backlog(&mut self, role: &RoleName, queue: InboxId) {
        let Some(backlog) = self.forwarding.backlogs.get_mut(role) else {
            return;
        };
        let mut requests = Vec::new();
        for Leftover { call, expires_at } in std::mem::take(&mut backlog.calls) {
            let call = match call {
                Arrival::Delivery(
                    message @ Delivery::Call {
                        wants_reply: false, ..
                    },
                ) => RelayedCall::one_way(&self.shared, role, queue, message).into(),
                Arrival::Delivery(_) => {
                    requests.push(call);
                    continue;
                }
                returned => returned,
            };
            backlog.calls.push_back(Leftover { call, expires_at });
        }
        requests.into_iter().for_each(|call| self.hand_back(call));
    }

    pub(super) fn advance_backlogs(&mut self) {
        for role in Vec::from_iter(self.forwarding.backlogs.keys().cloned()) {
            self.advance_backlog(&role);
        }
    }

    pub(super) fn on_backlog_review(&mut self) {
        self.forwarding.is_review_planned = false;
        self.advance_backlogs();
    }

    /// The messages that were on their way have arrived, except for these.
    pub(super) fn on_forwarded(&mut self, role: &RoleName, refused: Vec<Leftover>) {
        let backlog = self.forwarding.backlogs.entry(role.clone()).or_default();
        backlog.is_sending = false;
        for leftover in refused.into_iter().rev() {
            backlog.calls.push_front(leftover);
        }
        self.advance_backlog(role);
    }

    /// Passes on as much of a role's backlog as its order allows.
    pub(super) fn advance_backlog(&mut self, role: &RoleName) {
        let Some(mut backlog) = self.forwarding.backlogs.remove(role) else {
            return;
        };
        if let Some(queue) = self.queue_for_backlog(role) {
            let calls = backlog.calls.drain(..).map(|leftover| leftover.call);
            self.requeue(queue, calls.collect());
        } else if !backlog.is_sending {
            let messages = self.take_sendable(role, &mut backlog.calls);
            backlog.is_sending = !messages.is_empty();
            if backlog.is_sending {
                self.forward(role, messages);
            }
        }
        if backlog.is_sending || !backlog.calls.is_empty() {
            self.forwarding.backlogs.insert(role.clone(), backlog);
            self.plan_backlog_review();
        }
    }

    /// Hands back the calls that need not wait, and returns the messages to send next.
    fn take_sendable(&mut self, role: &RoleName, calls: &mut VecDeque<Leftover>) -> Vec<Leftover> {
        let has_holder = self.engine.has_substitute(role);
        let mut messages = Vec::new();
        let mut kept = VecDeque::new();
        while let Some(next) = calls.pop_front() {
            let is_last_try = self.shared.is_stopping() || next.expires_at <= self.now;
            match next.to_forward().map(RelayedCall::can_be_forwarded) {
                Some(true) if has_holder || is_last_try => messages.push(next),
                Some(false) if is_last_try => {
                    let message = next.into_message();
                    message.give_up("this node may not send it to another one");
                }
                Some(_) => kept.push_back(next),
                // Handed back now, this call could overtake the messages that are about to be forwarded.
                None if !messages.is_empty() => {
                    kept.push_back(next);
                    break;
                }
                // The sender of a call to a unique role would wait for the next owner too.
                None if !has_holder && !is_last_try && kept.iter().any(is_for_owner) => {
                    kept.push_back(next);
                }
                None => self.hand_back(next.call),
            }
        }
        kept.append(calls);
        *calls = kept;
        messages
    }

    /// Sends messages to other holders in the place of their senders. The driver continues in `on_forwarded`.
    fn forward(&mut self, role: &RoleName, messages: Vec<Leftover>) {
        let mut outcomes = Vec::new();
        for message in messages.iter().filter_map(Leftover::to_forward) {
            let outcome = self.send_to_another(role, message);
            // The later ones must not pass one for which there was no room.
            let has_failed = !outcome.is_empty();
            outcomes.push(outcome);
            if has_failed {
                break;
            }
        }
        let now = self.now;
        let is_stopping = self.shared.is_stopping();
        let shared = Arc::clone(&self.shared);
        let role = role.clone();
        self.shared.spawn_without_span(async move {
            let mut outcomes = outcomes.into_iter();
            let mut refused = Vec::new();
            for message in messages {
                let is_last_try = is_stopping || message.expires_at <= now;
                let answer = match outcomes.next() {
                    Some(outcome) => answer_of(outcome).await,
                    None => Answer::NotSent,
                };
                match answer {
                    Answer::Taken => message.into_message().confirm(),
                    Answer::NotSent | Answer::Refused(Refusal::NotHolder | Refusal::Busy) => {
                        if is_last_try {
                            message.into_message().give_up("no holder has taken it");
                        } else {
                            refused.push(message);
                        }
                    }
                    // The message may have arrived, so sending it again could deliver it twice.
                    _ => (message.into_message()).give_up("the next holder has not confirmed it"),
                }
            }
            if !refused.is_empty() {
                shared.pause(REVIEWED_EVERY).await;
            }
            // A closed node forwards nothing.
            let _ = shared.submit(Command::Forwarded { role, refused });
        });
    }

    fn send_to_another(&mut self, role: &RoleName, message: &RelayedCall) -> Outcome {
        let (end, outcome) = oneshot::channel();
        let permit = match self.shared.begin_call() {
            Ok(permit) => permit,
            Err(error) => {
                // The receiver is right here.
                let _ = end.send(Err(error));
                return outcome;
            }
        };
        let sticky_key = message.sticky_key;
        let pick = sticky_key.map_or(Pick::RoundRobin, |key| {
            Pick::Sticky(Bytes::copy_from_slice(&key.get().to_le_bytes()))
        });
        let options = CallOptions {
            number: Some(self.shared.number_call()),
            is_urgent: false,
            is_idempotent: false,
            forwarded: Some(Forwarded { sticky_key }),
            renewal: Renewal::of(FORWARDED_WITHIN),
        };
        let slot = CallSlot {
            end: ResultSender::One(end),
            _permit: permit,
        };
        let target = Target::Any(role.clone(), pick);
        let deadline = deadline_in(FORWARDED_WITHIN);
        let payload = message.forwarded_payload();
        self.call(options, target, CallKind::OneWay, payload, deadline, slot);
        outcome
    }

    fn plan_backlog_review(&mut self) {
        if !std::mem::replace(&mut self.forwarding.is_review_planned, true) {
            let shared = Arc::clone(&self.shared);
            self.shared.spawn_without_span(async move {
                shared.pause(REVIEWED_EVERY).await;
                // A closed node forwards nothing.
                let _ = shared.submit(Command::ReviewBacklogs);
            });
        }
    }
}

async fn answer_of(outcome: Outcome) -> Answer {
    match outcome.await {
        Ok(Ok(result)) => result.answer,
        Ok(Err(_)) => Answer::NotSent,
        Err(_) => Answer::Unknown,
    }
}

fn is_for_owner(leftover: &Leftover) -> bool {
    leftover.to_forward().is_some_and(RelayedCall::is_for_owner)
}
