//! Causal order within a role: messages that were delivered to a sender before it sent a message precede that message at every receiver of both.
//!
//! Each batch of a causal flow says how far the other causal flows to the role had been delivered to its sender, as a holder of the role.
//! It lists all dependencies after the destination set has changed, and otherwise only those that changed since the previous batch.
//! A receiver holds a batch back until it has delivered as much.
//! This is causal broadcast with a vector of delivered messages (Raynal, Schiper, Toueg, "The causal ordering abstraction and a simple way to implement it", 1991; Birman, Schiper, Stephenson, "Lightweight causal and atomic group multicast", 1991); FIFO order makes it enough to send the changes.
//! The destination set assigns each flow an index in that vector, so that a change takes a few bytes.
//!
//! Not every message that was delivered to the sender is also addressed to the receiver.
//! If the receiver knows the flow, its state says from which message on it is addressed.
//! Otherwise it pulls the dependency from the batch's sender and from the flow's origin, and goes on when one of them has nothing for it.
//! If the origin is dead and no member knows the flow, the dependency is given up with a `Gap`.
//! That happens even if it was not addressed to this node, since no node is left that could tell.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rolecast_membership::{NodeId, Time, invariant};

use crate::api::mode::Order;
use crate::api::{Delivery, FlowId, Gap, Origin, Seq};
use crate::canary::planted;
use crate::context::Context;
use crate::ordering::Ordering;
use crate::receiver::{FlowIn, Receiver};
use crate::sender::{FlowOut, Sender};
use crate::wire::digest::{Pull, Span};
use crate::wire::{Control, Dep, FlowKey, SEQ_MAX};

/// Which flows wait for which other flows.
#[derive(Debug, Default)]
pub(crate) struct Causality {
    /// The waiting flows, keyed by the flow that they wait for.
    waiting: BTreeMap<FlowKey, BTreeSet<FlowKey>>,
    /// For each flow, the pulled range of which a peer has answered that it is not addressed to this node.
    not_addressed: BTreeMap<FlowKey, Span>,
    /// Flows that no member knew, each with the last message that was given up.
    given_up: BTreeMap<FlowKey, u64>,
    asked: BTreeMap<FlowKey, Asked>,
    /// Blocked flows, each with the last message of its blocked batch; their dependencies have not advanced since the last check.
    blocked: BTreeMap<FlowKey, u64>,
}

/// The linked members of a waiting flow, from which its dependencies are pulled.
struct Helpers {
    waiting: FlowKey,
    /// `None` until the first pull needs them.
    members: Option<Vec<NodeId>>,
}

/// The pulls for one dependency: when the last one was sent, how many were sent, since when it is awaited, and up to which message.
#[derive(Clone, Copy, Debug)]
struct Asked {
    at: Option<Time>,
    times: usize,
    since: Time,
    upto: u64,
}

impl Ordering {
    /// Takes and unblocks the flows that wait for `key`, which has advanced.
    fn take_waiting(&mut self, key: FlowKey) -> BTreeSet<FlowKey> {
        let waiting = self.causality.waiting.remove(&key).unwrap_or_default();
        for key in &waiting {
            self.causality.blocked.remove(key);
        }
        waiting
    }

    /// Restarts the timeout for an unknown flow, because a peer has reported messages of it.
    pub(crate) fn restart_unknown_timeout(&mut self, now: Time, key: FlowKey) {
        if let Some(asked) = self.causality.asked.get_mut(&key) {
            asked.since = now;
        }
    }

    /// The last message of a flow that was given up before any frame of the flow arrived.
    pub(crate) fn given_up_unknown(&self, key: FlowKey) -> u64 {
        self.causality.given_up.get(&key).copied().unwrap_or(0)
    }

    /// Delivers the batches whose dependencies are satisfied, in a causal flow that may have advanced and in all flows that waited for it.
    pub(super) fn follow_causality(
        &mut self,
        cx: &mut Context,
        sender: &Sender,
        receiver: &mut Receiver,
        now: Time,
        key: FlowKey,
    ) {
        let mut woken = vec![key];
        let mut got_further = true;
        while let Some(key) = woken.pop() {
            while self.release(cx, sender, receiver, now, key) {
                receiver.deliver_ready(cx, now, key);
                got_further = true;
            }
            // Wake other flows only after progress, since a peer may send flows that wait for each other.
            if std::mem::take(&mut got_further) {
                woken.extend(self.take_waiting(key));
            }
        }
    }

    /// Allows a flow's next batch if all its dependencies were delivered; returns whether this call allowed it.
    fn release(
        &mut self,
        cx: &mut Context,
        sender: &Sender,
        receiver: &mut Receiver,
        now: Time,
        key: FlowKey,
    ) -> bool {
        let Some(flow) = receiver.flows.get(&key) else {
            return false;
        };
        let Some((last, deps)) = flow.next_blocked() else {
            return false;
        };
        if self.causality.blocked.get(&key) == Some(&last) {
            return false;
        }
        let missing = deps
            .iter()
            .filter(|&&(dep, upto)| !self.is_satisfied(cx, sender, receiver, dep, upto));
        let missing: Vec<(FlowKey, u64)> = missing.take(MISSING_MAX).copied().collect();
        if !missing.is_empty() {
            self.causality.blocked.insert(key, last);
            // Pull many dependencies at once, since each may be unknown to all members and take a timeout to give up.
            let mut helpers = Helpers {
                waiting: key,
                members: None,
            };
            for (dep, upto) in missing {
                self.causality.waiting.entry(dep).or_default().insert(key);
                receiver.miss_dependency(now, dep, upto);
                self.pull_dependency(cx, receiver, now, &mut helpers, dep, upto);
            }
            return false;
        }
        let flow = receiver
            .flows
            .get_mut(&key)
            .expect("checking dependencies removes no flow");
        flow.allow(last);
        true
    }

    /// Whether a dependency is satisfied: its messages were delivered to this node, or are not addressed to it.
    fn is_satisfied(
        &self,
        cx: &Context,
        sender: &Sender,
        receiver: &Receiver,
        key: FlowKey,
        upto: u64,
    ) -> bool {
        if key.origin == cx.me.id {
            let present = key.epoch == cx.me.epoch;
            let flow = sender.flows.get(&key.flow).filter(|_| present);
            return flow.is_none_or(|flow| flow.delivered_locally() >= upto);
        }
        let given = receiver.flows.get(&key).map_or(0, FlowIn::watermark);
        let strange = self.causality.not_addressed.get(&key);
        // Messages that were held before the unaddressed range still have to be delivered first.
        let strange = strange.filter(|strange| strange.first <= given + 1);
        given.max(strange.map_or(0, |strange| strange.last)) >= upto
            || receiver.forgotten.contains(key)
            || receiver.is_closed(key)
    }

    /// Pulls a dependency from a member of the waiting flow, starting with that flow's origin.
    /// Each retry asks another member, since one may be dead or not know the flow.
    fn pull_dependency(
        &mut self,
        cx: &mut Context,
        receiver: &Receiver,
        now: Time,
        helpers: &mut Helpers,
        key: FlowKey,
        upto: u64,
    ) {
        let asked = self.causality.asked.entry(key);
        let asked = asked.or_insert(Asked {
            at: None,
            times: 0,
            since: now,
            upto,
        });
        asked.upto = asked.upto.max(upto);
        if asked.at.is_some_and(|at| now < at + ASK_AGAIN) {
            return;
        }
        asked.at = Some(now);
        let times = asked.times;
        asked.times += 1;
        // Held-back batches reach an inbox without a pull.
        // Without an inbox they are only retained for others, and may not be addressed to this node any more.
        let (first, last) = match receiver.flows.get(&key) {
            // Batches beyond the first hole are not pulled, since the peer that resent them would take that for progress.
            Some(flow) if flow.has_inbox() => (flow.held() + 1, flow.missing_upto(upto)),
            Some(flow) => (flow.watermark() + 1, upto),
            None => (1, upto),
        };
        if first > last {
            return;
        }
        let pull = Control::Pull(Pull {
            key,
            first,
            last,
            lacks_set: false,
        });
        let Helpers { waiting, members } = helpers;
        let helpers = members.get_or_insert_with(|| linked_members_of(cx, receiver, *waiting));
        let turn = times.checked_rem(helpers.len());
        let helper = turn.map(|turn| helpers[turn]);
        // The dependency's origin knows best whether it is addressed to this node.
        let origin = Some(key.origin).filter(|&origin| cx.links.is_linked(origin));
        for whom in helper
            .into_iter()
            .chain(origin.filter(|_| origin != helper))
        {
            cx.send_control_to(whom, &pull);
        }
    }

    /// Handles a peer's answer that it has the flow that far, and that none of the pulled messages are addressed to this node.
    pub(crate) fn on_not_addressed(
        &mut self,
        cx: &mut Context,
        sender: &Sender,
        receiver: &mut Receiver,
        now: Time,
        key: FlowKey,
        strange: Span,
    ) {
        if !self.causality.waiting.contains_key(&key) {
            return;
        }
        let strangers = &mut self.causality.not_addressed;
        let known = strangers.entry(key).or_insert(strange);
        // The requester has, or will be given, every message before the pulled range.
        known.first = if strange.first > known.last + 1 {
            strange.first
        } else {
            known.first.min(strange.first)
        };
        known.last = known.last.max(strange.last);
        while strangers.len() > REMEMBERED_FLOWS_MAX {
            strangers.pop_first();
        }
        self.wake_waiting(cx, sender, receiver, now, key);
    }

    /// Gives up the awaited messages of a flow that no member knows.
    fn give_up_unknown(
        &mut self,
        cx: &mut Context,
        sender: &Sender,
        receiver: &mut Receiver,
        now: Time,
        key: FlowKey,
    ) {
        let waiting = self.causality.waiting.get(&key).into_iter().flatten();
        let mut inboxes = waiting.filter_map(|waiting| receiver.flows.get(waiting)?.inbox());
        let asked = self.causality.asked.get(&key);
        let (Some(inbox), Some(&Asked { upto, .. })) = (inboxes.next(), asked) else {
            self.on_not_addressed(cx, sender, receiver, now, key, ALL_MESSAGES);
            return;
        };
        let strange = self.causality.not_addressed.get(&key);
        let strange = strange.map_or(0, |strange| strange.last);
        let first = strange.max(self.given_up_unknown(key)) + 1;
        raise(&mut self.causality.given_up, key, upto);
        if first <= upto {
            let gap = Gap::Range {
                origin: Origin {
                    node: key.origin,
                    epoch: key.epoch,
                },
                flow: key.flow,
                first: Seq(first),
                last: Seq(upto),
            };
            cx.deliver_to(&inbox, Delivery::Gap(gap));
        }
        let last = upto;
        self.on_not_addressed(
            cx,
            sender,
            receiver,
            now,
            key,
            Span {
                last,
                ..ALL_MESSAGES
            },
        );
    }

    /// Rechecks the flows that wait for a flow that has closed.
    pub(crate) fn on_closed(
        &mut self,
        cx: &mut Context,
        sender: &Sender,
        receiver: &mut Receiver,
        now: Time,
    ) {
        let awaited = self.causality.waiting.keys().copied();
        for key in Vec::from_iter(awaited.filter(|&key| receiver.is_closed(key))) {
            self.wake_waiting(cx, sender, receiver, now, key);
        }
    }

    /// Rechecks the flows that wait for `key`, which has advanced or is known to have nothing for this node.
    pub(super) fn wake_waiting(
        &mut self,
        cx: &mut Context,
        sender: &Sender,
        receiver: &mut Receiver,
        now: Time,
        key: FlowKey,
    ) {
        for waiting in self.take_waiting(key) {
            self.follow_causality(cx, sender, receiver, now, waiting);
        }
    }

    /// Repeats the pulls for missing dependencies, and gives up those that no member knows.
    ///
    /// While a dependency's origin is alive, the messages arrive eventually, or the origin answers that they are not addressed to this node.
    /// A flow of which this node is a member advances, or is forgotten, without help from here.
    pub(super) fn tick_causality(
        &mut self,
        cx: &mut Context,
        sender: &Sender,
        receiver: &mut Receiver,
        now: Time,
    ) {
        let keys: Vec<FlowKey> = self.causality.waiting.keys().copied().collect();
        for key in keys {
            let member = receiver.flows.get(&key).is_some_and(|f| f.has_inbox());
            let comes = member || cx.group.is_present(key);
            let asked = self.causality.asked.get_mut(&key);
            let since = asked.map(|asked| {
                if comes {
                    asked.since = now;
                }
                asked.since
            });
            if key.origin != cx.me.id && !comes && has_timed_out(cx, now, key, since) {
                self.give_up_unknown(cx, sender, receiver, now, key);
            }
        }
        // Recheck each flow once, however many flows it waits for.
        let waiting = std::mem::take(&mut self.causality.waiting);
        self.causality.blocked.clear();
        let waiting: BTreeSet<FlowKey> = waiting.into_values().flatten().collect();
        for key in waiting {
            self.follow_causality(cx, sender, receiver, now, key);
        }
        let waiting = &self.causality.waiting;
        self.causality
            .asked
            .retain(|key, _| waiting.contains_key(key));
    }
}

/// The dependencies of the next batch of this flow; empty if the flow is not causal.
///
/// Flows that address none of the members are omitted, since no member has to wait for them.
/// A member that joined after all their addressees had died could not even find that out.
pub(crate) fn next_dependencies(
    cx: &Context,
    sender: &mut Sender,
    receiver: &Receiver,
    id: FlowId,
) -> Vec<Dep> {
    if sender.flows[&id].mode.order != Order::Causal {
        return Vec::new();
    }
    if planted!(DependenciesForgotten) {
        return Vec::new();
    }
    let mut given = delivered_vector(cx, sender, receiver, id);
    let flow = &sender.flows[&id];
    given.retain(|&(key, upto)| {
        flow.has_named_dependency(key, upto) || concerns_members(cx, receiver, flow, key)
    });
    let flow = sender
        .flows
        .get_mut(&id)
        .expect("collecting dependencies removes no flow");
    let deps = flow.depend_on(given);
    invariant!(
        names_all_dependencies(cx, sender, receiver, id),
        "a member of a causal flow is not told of a dependency"
    );
    deps
}

/// Whether the members of a flow know of everything that was delivered here and may concern them. Otherwise a late message would break the order.
fn names_all_dependencies(cx: &Context, sender: &Sender, receiver: &Receiver, id: FlowId) -> bool {
    let flow = &sender.flows[&id];
    let delivered = delivered_vector(cx, sender, receiver, id);
    delivered.into_iter().all(|(key, upto)| {
        flow.tells_all_members_of(key, upto) || !concerns_members(cx, receiver, flow, key)
    })
}

/// Whether the flow `key` may address any other member of `flow`.
fn concerns_members(cx: &Context, receiver: &Receiver, flow: &FlowOut, key: FlowKey) -> bool {
    let is_member = |node, epoch| node != cx.me.id && flow.is_addressed_to(node, epoch, SEQ_MAX);
    let other = receiver.flows.get(&key);
    other.is_none_or(|other| other.concerns(is_member))
}

/// How far each other causal flow to the same role has been delivered to this node, its own flows included.
fn delivered_vector(
    cx: &Context,
    sender: &Sender,
    receiver: &Receiver,
    id: FlowId,
) -> Vec<(FlowKey, u64)> {
    let flow = &sender.flows[&id];
    let receives = cx.group.outlet(&flow.role).is_some();
    let others = receiver.flows.values().filter(|other| {
        let causal = other.mode.order == Order::Causal;
        causal && receives && other.has_inbox() && other.role() == Some(&flow.role)
    });
    let own = sender.flows.values().filter(|own| {
        let causal = own.mode.order == Order::Causal && own.role == flow.role;
        causal && own.id != id && receives
    });
    let others = others.filter_map(|other| Some((other.key, other.delivered_upto()?)));
    let own = own.filter_map(|own| Some((cx.own_key(own.id), own.last_delivered_locally()?)));
    others.chain(own).collect()
}

/// Whether the wait for a flow that no peer has reported has timed out.
///
/// The timeout is longer if a live member may still have the flow: one that is or just was unreachable, or that got it from a node which has just died.
/// It is also longer if the origin may have come back together with this node.
/// An origin that this node has never heard of died before this node joined, since a live one would have become known during the wait.
fn has_timed_out(cx: &Context, now: Time, key: FlowKey, since: Option<Time>) -> bool {
    let gap_after = cx.limits.gap_after;
    let mut members = cx.group.membership.members();
    let is_cut_off = members.any(|member| !cx.links.is_linked(member.record.identity.id));
    let changed_at = cx.links.changed_at(key.origin);
    let just_changed = changed_at.is_some_and(|at| now < at + gap_after);
    let doubtful = cx.links.get(key.origin).and_then(|p| p.doubtful_epoch);
    let may_live = doubtful >= Some(key.epoch) && !cx.is_over(key.origin, key.epoch);
    let patience = if is_cut_off || just_changed || may_live {
        cx.limits.forget_after
    } else {
        gap_after
    };
    since.is_none_or(|since| since + patience <= now)
}

/// Delivers a flow's held-back batches in FIFO order, ignoring their dependencies.
pub(crate) fn deliver_ignoring_dependencies(
    cx: &mut Context,
    receiver: &mut Receiver,
    now: Time,
    key: FlowKey,
) {
    if let Some(flow) = receiver.flows.get_mut(&key) {
        flow.allow(u64::MAX);
        receiver.deliver_ready(cx, now, key);
    }
}

/// The linked members of a flow, its origin first.
fn linked_members_of(cx: &Context, receiver: &Receiver, key: FlowKey) -> Vec<NodeId> {
    let flow = receiver.flows.get(&key);
    let Some(known) = flow.and_then(FlowIn::newest_dest_set) else {
        return Vec::new();
    };
    let members = known.set.members.iter().map(|member| member.node);
    let members = members.filter(|&member| member != key.origin);
    let all = std::iter::once(key.origin).chain(members);
    all.filter(|&node| node != cx.me.id && cx.links.is_linked(node))
        .collect()
}

/// Raises a flow's entry in `known` to `upto`, and bounds the size of the map.
fn raise(known: &mut BTreeMap<FlowKey, u64>, key: FlowKey, upto: u64) {
    let before = known.entry(key).or_default();
    *before = upto.max(*before);
    while known.len() > REMEMBERED_FLOWS_MAX {
        known.pop_first();
    }
}

/// An unanswered pull for a dependency is repeated after this time.
const ASK_AGAIN: Duration = Duration::from_millis(400);
/// The maximum number of a batch's missing dependencies that are pulled at a time.
const MISSING_MAX: usize = 64;
/// The range of all possible messages of a flow.
const ALL_MESSAGES: Span = Span {
    first: 1,
    last: SEQ_MAX,
};
/// The maximum number of flows in each of `Causality::not_addressed` and `Causality::given_up`.
const REMEMBERED_FLOWS_MAX: usize = 16_384;
