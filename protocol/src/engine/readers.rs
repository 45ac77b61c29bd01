//! Tells origins whether this node's programs read, and leaves a stuck inbox behind if another one waits for it.
//!
//! This is the member's side of [`SlowMembers::WaitUnlessStuck`]; `sender/awaited.rs` has the origin's side.
//! Inboxes are watched only while an origin asks, so a flow that advances costs nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rolecast_membership::{NodeId, RoleName, Time};

use crate::api::mode::{Activity, STUCK_AFTER, SlowMembers};
use crate::api::{Event, InboxId};
use crate::context::TICK;
use crate::engine::Engine;
use crate::group::InboxKind;
use crate::wire::readers::{Delay, Readers, Reading, Waiting};
use crate::wire::{Control, FlowKey};

/// The questions that wait for the driver, and what is known of the inboxes that earlier ones were about.
#[derive(Debug, Default)]
pub(super) struct Watched {
    questions: BTreeMap<FlowKey, Waiting>,
    inboxes: BTreeMap<InboxId, Watch>,
}

#[derive(Clone, Copy, Debug)]
struct Watch {
    seen_at: Time,
    /// For how long it has been seen to read nothing.
    idle: Duration,
    awaits_payload: bool,
}

impl Watched {
    pub(super) fn forget(&mut self, inbox: InboxId) {
        self.inboxes.remove(&inbox);
    }

    fn watch(&mut self, now: Time, inbox: InboxId, activity: Activity) -> Watch {
        let earlier = self.inboxes.get(&inbox);
        // While this process was paused, its programs could not read either.
        let idle = earlier.map_or(Duration::ZERO, |earlier| {
            earlier.idle + now.since(earlier.seen_at).min(LATELY)
        });
        let watch = Watch {
            seen_at: now,
            idle: match activity {
                Activity::Idle => idle,
                Activity::Read | Activity::AwaitsPayload => Duration::ZERO,
            },
            awaits_payload: activity == Activity::AwaitsPayload,
        };
        self.inboxes.insert(inbox, watch);
        watch
    }
}

impl Engine {
    /// Answers the origins that have asked whether this node's programs read; call it after [`Event::ReadersAwaited`].
    ///
    /// `activity` says what the program of an inbox has done since the last call for that inbox.
    pub fn review_readers(&mut self, now: Time, mut activity: impl FnMut(InboxId) -> Activity) {
        self.cx.links.now = now;
        for (key, question) in std::mem::take(&mut self.watched.questions) {
            let Some(readers) = self.judge_readers(now, key, question, &mut activity) else {
                continue;
            };
            let answer = Reading {
                to: key.epoch,
                flow: key.flow,
                last: question.last,
                readers,
            };
            if key.origin == self.cx.me.id {
                self.sender.on_reading(&mut self.cx, key.origin, answer);
                continue;
            }
            let flow = self.receiver.flows.get_mut(&key);
            if let Some(flow) = flow.filter(|_| readers == Readers::Stuck) {
                flow.may_miss_after = Some(question.last);
            }
            self.cx
                .send_control_to(key.origin, &Control::Reading(answer));
        }
        self.finish_step(now);
    }

    /// Asks the members that this node's flows wait for, of which it may be one itself.
    pub(super) fn ask_readers(&mut self, now: Time) {
        for (node, question) in self.sender.ask_readers(&self.cx, now) {
            if node == self.cx.me.id {
                self.on_waiting(node, question);
            } else {
                self.cx.send_control_to(node, &Control::Waiting(question));
            }
        }
    }

    pub(super) fn on_waiting(&mut self, origin: NodeId, question: Waiting) {
        let key = FlowKey {
            origin,
            epoch: question.from,
            flow: question.flow,
        };
        if self.role_of_patient_flow(key).is_none() {
            return;
        }
        if self.watched.questions.is_empty() {
            self.cx.event(Event::ReadersAwaited);
        }
        self.watched.questions.insert(key, question);
    }

    /// What the inboxes do that hold a flow up; `None` if none does, because the messages are still on their way.
    fn judge_readers(
        &mut self,
        now: Time,
        key: FlowKey,
        question: Waiting,
        activity: &mut impl FnMut(InboxId) -> Activity,
    ) -> Option<Readers> {
        let role = self.role_of_patient_flow(key)?;
        let flow = question.unread;
        let mut unread = self.inboxes_with_unread(&role, key);
        unread.extend(self.inboxes_with_unread(&role, FlowKey { flow, ..key }));
        let mut stuck = Vec::new();
        let mut awaits_payload = false;
        let mut advances = false;
        for &inbox in &unread {
            let watch = self.watched.watch(now, inbox, activity(inbox));
            stuck.extend((watch.idle >= STUCK_AFTER).then_some(inbox));
            awaits_payload |= watch.awaits_payload;
            advances |= watch.idle < LATELY && !watch.awaits_payload;
        }
        let has_read_all = |inbox| !unread.contains(&inbox) && self.cx.buffers.is_empty(inbox);
        let neighbour_waits = awaits_payload || self.cx.receivers_of(&role).any(has_read_all);
        let others_wait = question.delay == Delay::OtherMember;
        let are_all_stuck = stuck.len() == unread.len();
        if unread.is_empty() {
            None
        } else if !stuck.is_empty() && (neighbour_waits || others_wait && !are_all_stuck) {
            self.leave_inboxes_behind(now, &stuck, question.delay);
            Some(Readers::Advance)
        } else if are_all_stuck && others_wait {
            Some(Readers::Stuck)
        } else if are_all_stuck && question.delay == Delay::Receipt {
            Some(Readers::StuckWithRoom)
        } else if advances {
            Some(Readers::Advance)
        } else if awaits_payload {
            Some(Readers::AwaitPayload)
        } else {
            Some(Readers::Idle)
        }
    }

    /// The role of a flow that this node receives, if the flow leaves stuck members behind.
    fn role_of_patient_flow(&self, key: FlowKey) -> Option<RoleName> {
        let outlet = if key == self.cx.own_key(key.flow) {
            self.sender.flows.get(&key.flow)?.outlet(&self.cx)?
        } else {
            self.receiver.flows.get(&key)?.inbox()?
        };
        (outlet.slow == SlowMembers::WaitUnlessStuck).then_some(outlet.role)
    }

    fn inboxes_with_unread(&self, role: &RoleName, key: FlowKey) -> BTreeSet<InboxId> {
        let mut inboxes = self.cx.fan_out.waiting_inboxes(key);
        let has_untaken = if key.origin == self.cx.me.id {
            let flow = self.sender.flows.get(&key.flow);
            flow.is_some_and(|flow| flow.has_untaken(self.cx.me.id))
        } else {
            let flow = self.receiver.flows.get(&key);
            flow.is_some_and(|flow| flow.has_untaken())
        };
        if inboxes.is_empty() && has_untaken {
            let mut receivers = self.cx.receivers_of(role);
            inboxes.extend(receivers.find(|inbox| self.may_have_unshared(*inbox)));
        }
        inboxes
    }

    /// Stops waiting for inboxes, in the flows that another inbox of this node receives too.
    fn leave_inboxes_behind(&mut self, now: Time, inboxes: &[InboxId], delay: Delay) {
        for &inbox in inboxes {
            self.cx.buffers.leave_behind(
                inbox,
                self.cx.limits.flow_window_bytes,
                delay != Delay::Receipt,
            );
            self.cx.event(Event::Stalled(inbox));
        }
        for &inbox in inboxes {
            let mut flows = self.shared_flows(&self.cx.group.inboxes[&inbox].role);
            flows.retain(|flow| {
                let role = self.role_of_patient_flow(flow.key);
                role.is_some_and(|role| self.cx.receivers_of(&role).next().is_some())
            });
            let may_have_unshared = self.may_have_unshared(inbox);
            for flow in flows {
                let unshared = self.unread_unshared(&flow).filter(|_| may_have_unshared);
                if let Some((key, span)) = unshared {
                    self.skip_span(key, span);
                    self.release_unshared(now, key, flow.delivered);
                }
                self.cx.stop_waiting_for(inbox, flow.key);
            }
        }
        self.route_notices(now);
    }

    fn may_have_unshared(&self, inbox: InboxId) -> bool {
        let inbox = &self.cx.group.inboxes[&inbox];
        inbox.kind.may_have_unshared(&inbox.role)
    }
}

impl InboxKind {
    /// Whether an inbox may have deliveries from a time when this node did not fan out, whose tickets name no inbox.
    pub(super) fn may_have_unshared(self, role: &RoleName) -> bool {
        match self {
            InboxKind::Subscription { predates_fan_out } => predates_fan_out,
            // The inbox of a pattern never has a ticket from before the node's first pattern.
            InboxKind::Exclusive | InboxKind::Calls => !role.is_pattern(),
        }
    }
}

/// Two ticks, so that an inbox which several origins ask about has advanced for all of them.
const LATELY: Duration = TICK.saturating_mul(2);
