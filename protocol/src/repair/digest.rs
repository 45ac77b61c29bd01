//! Sending digests: members report which messages they have, pull those that they miss, and retain those that others may miss.
//!
//! The origin sends every payload to every member, and no member forwards it unless asked.
//! The origin also announces the stability watermark.
//! A member that has not seen the watermark pass a batch within some milliseconds sends digests to other members, at growing intervals, until all have the batch.
//! While batches keep arriving it does so only occasionally, because the origin sends those to all members.
//! The digest that matters is the one after the last message, in case the origin died while sending it.
//!
//! A message that a member already had at its previous round, whether or not a digest was sent then, is not merely in flight.
//! A member that misses such a message, and has received nothing of the flow meanwhile, pulls it.
//! So no failure detector is involved: a dead origin's last messages spread before any node detects its death.

use std::collections::BTreeMap;
use std::time::Duration;

use rand::seq::SliceRandom;
use rolecast_membership::{Epoch, NodeId, Time};

use crate::canary::planted;
use crate::context::Context;
use crate::due::Due;
use crate::flow::dissemination::ROUND_MAX;
use crate::flow::retained::RetainedBatch;
use crate::flow::timer::AntiEntropyTimer;
use crate::group::is_over;
use crate::link::Peer;
use crate::link::session::Recipient;
use crate::receiver::{FlowIn, Receiver};
use crate::repair::fetch::is_arriving_from_origin;
use crate::repair::origin::put_own_digests_of;
use crate::repair::{Repair, successors};
use crate::sender::Sender;
use crate::wire::FlowKey;
use crate::wire::dest_set::{DestEvicted, DestMember};
use crate::wire::digest::FlowDigest;

/// The timer queue for digests, and the rate limits for pulls of unknown flows.
#[derive(Debug, Default)]
pub(crate) struct DueDigests {
    /// When to check each flow; an entry is valid only while it matches the deadline in the flow's `AntiEntropyTimer`.
    due: Due<FlowKey>,
    /// Unknown flows, with the time at which they were pulled.
    asked: BTreeMap<FlowKey, Time>,
    /// Unknown large payloads, with the time at which a digest first mentioned them.
    forwarded: BTreeMap<FlowKey, Time>,
}

impl DueDigests {
    /// When the next digest may be due.
    pub(crate) fn at(&self) -> Option<Time> {
        self.due.at()
    }

    /// Drops the expired entries for unknown flows.
    pub(crate) fn expire(&mut self, now: Time) {
        self.asked.retain(|_, at| now < *at + UNKNOWN_PULL_TIMEOUT);
        self.forwarded
            .retain(|_, at| now < *at + UNKNOWN_LARGE_EXPIRY);
    }

    /// Whether an unknown flow that a digest mentions should have arrived from its origin by this time.
    pub(super) fn is_due(&mut self, now: Time, key: FlowKey) -> bool {
        if !key.flow.is_large()
            || self.forwarded.len() >= ASKED_MAX && !self.forwarded.contains_key(&key)
        {
            return true;
        }
        now >= *self.forwarded.entry(key).or_insert(now) + LARGE_PULL_DELAY
    }

    /// Whether an unknown flow may be pulled; if so, marks it as pulled.
    pub(super) fn may_ask(&mut self, now: Time, key: FlowKey) -> bool {
        let may = self.asked.len() < ASKED_MAX && !self.asked.contains_key(&key);
        if may {
            self.asked.insert(key, now);
        }
        may
    }

    /// Updates the queue with the time of a flow's next round.
    pub(super) fn reschedule(&mut self, key: FlowKey, timer: &mut AntiEntropyTimer) {
        if let Some((before, at)) = timer.reschedule() {
            self.due.change(key, before, at);
        }
    }
}

impl Repair {
    /// Retains a batch that was received for the first time.
    pub(crate) fn retain(
        &mut self,
        cx: &Context,
        receiver: &mut Receiver,
        now: Time,
        key: FlowKey,
        batch: RetainedBatch,
    ) {
        let window = cx.limits.flow_window_bytes + cx.limits.batch_bytes_max();
        let bytes_max = RETAINED_WINDOWS * window;
        if let Some(flow) = receiver.flows.get_mut(&key) {
            if is_stable_on_arrival(cx, flow, &batch) {
                flow.retained.pass_over(now, batch.last);
            } else {
                flow.retained.keep(now, batch, bytes_max);
            }
            // The sender of an isolated or k-safe message is waiting for its acknowledgement.
            if flow.retained.timer.is_streaming(now) && flow.mode.k_safe <= 1 {
                receiver.acks.postpone(now, key.origin);
            } else {
                receiver.acks.fix_deadline(key.origin);
            }
            self.schedule_digest(receiver, key);
        }
    }

    /// Updates the timer queue with the time of a received flow's next round.
    pub(super) fn schedule_digest(&mut self, receiver: &mut Receiver, key: FlowKey) {
        if let Some(flow) = receiver.flows.get_mut(&key) {
            self.digests.reschedule(key, &mut flow.retained.timer);
        }
    }

    /// Schedules digests after a link to `node` came up: the peer may miss messages, or know that they are stable.
    pub(crate) fn digest_to(
        &mut self,
        cx: &mut Context,
        sender: &mut Sender,
        receiver: &mut Receiver,
        now: Time,
        node: NodeId,
    ) {
        let concerned = |flow: &FlowIn| {
            let known = flow.newest_dest_set();
            flow.key.origin == node || known.is_some_and(|k| k.set.member(node).is_some())
        };
        let is_indirect = cx.links.get(node).is_some_and(Peer::is_indirect);
        let mut questions = Vec::new();
        let flows = receiver.flows.values_mut();
        for flow in flows.filter(|flow| !flow.retained.is_empty() && concerned(flow)) {
            // The digest that opened this route was dropped, and the route may be idle-closed again before the next round.
            if is_indirect && flow.key.origin == node && flow.retained.timer.is_stuck() {
                let digest = digest_of(flow, flow.retained.timer.last_reported());
                questions.push((node, digest.since(1)));
            }
            flow.retained.on_news(now);
            self.digests.reschedule(flow.key, &mut flow.retained.timer);
        }
        cx.send_digests(&questions);
        self.own_digests_to(cx, sender, now, node);
    }

    /// Sends the digests that are due, one frame to each peer.
    pub(crate) fn send_due_digests(
        &mut self,
        cx: &mut Context,
        sender: &mut Sender,
        receiver: &mut Receiver,
        now: Time,
    ) {
        let mut digests = Vec::new();
        while let Some((at, key)) = self.digests.due.take(now) {
            raise_stability(cx, receiver, key);
            if timer_mut(cx, sender, receiver, key).is_some_and(|timer| timer.on_timeout(at)) {
                if key.origin == cx.me.id {
                    put_own_digests_of(cx, sender, now, key, &mut digests);
                } else {
                    put_digests_of(cx, receiver, now, key, &mut digests);
                }
            }
            if let Some(timer) = timer_mut(cx, sender, receiver, key) {
                self.digests.reschedule(key, timer);
            }
        }
        digests.sort_by_key(|&(node, _)| node);
        cx.send_digests(&digests);
    }

    /// Handles a stability watermark from a peer that knows this version of the destination set.
    pub(crate) fn on_stability(
        &mut self,
        cx: &Context,
        receiver: &mut Receiver,
        key: FlowKey,
        version: u32,
        stability: u64,
    ) {
        let flow = receiver.flows.get(&key);
        // Most reports repeat the known watermark.
        let flow = flow.filter(|flow| !flow.retained.has_agreed(stability));
        // A later version of the set may evict members that this node does not know to be evicted.
        let Some(flow) = flow.filter(|flow| version <= flow.newest_version()) else {
            return;
        };
        let stability = cap_stability(cx, flow, stability);
        if let Some(flow) = receiver.flows.get_mut(&key) {
            flow.retained.raise_agreed(stability);
            self.schedule_digest(receiver, key);
        }
    }
}

/// Whether all members have the flow up to this batch, because this node is the only one besides the origin and delivers it at once.
fn is_stable_on_arrival(cx: &Context, flow: &FlowIn, batch: &RetainedBatch) -> bool {
    let has_it = |member: &DestMember| member.node == cx.me.id || member.node == flow.key.origin;
    let set = &batch.known.set;
    set.members.iter().all(has_it)
&& set.evicted.is_empty()
&& set.version == flow.newest_version()
&& batch.first == flow.held() + 1
&& flow.retained.is_empty()
// These hold batches back.
&& flow.safety.is_none()
&& flow.large.is_none()
}

/// The anti-entropy timer of a flow, whether this node sends or receives it.
fn timer_mut<'a>(
    cx: &Context,
    sender: &'a mut Sender,
    receiver: &'a mut Receiver,
    key: FlowKey,
) -> Option<&'a mut AntiEntropyTimer> {
    if key.origin != cx.me.id {
        let flow = receiver.flows.get_mut(&key);
        return flow.map(|flow| &mut flow.retained.timer);
    }
    let present = key.epoch == cx.me.epoch;
    let own = sender.flows.get_mut(&key.flow).filter(|_| present);
    own.map(|flow| &mut flow.retained.timer)
}

/// Runs one round for a received flow, and appends its digests to `digests`.
fn put_digests_of(
    cx: &mut Context,
    receiver: &mut Receiver,
    now: Time,
    key: FlowKey,
    digests: &mut Vec<(NodeId, FlowDigest)>,
) {
    let evicted = evicted_targets(cx, receiver, key);
    let origin = cx.links.is_linked(key.origin).then_some(key.origin);
    // Members do not pull what is still arriving from the origin, but this node cannot tell for which members that holds.
    let is_arriving_from_origin = is_arriving_from_origin(cx, receiver, now, key);
    let flow = receiver
        .flows
        .get_mut(&key)
        .expect("the timer that is due belongs to this flow");
    let more_comes = is_arriving_from_origin || flow.retained.timer.is_streaming(now);
    let few = more_comes.then_some(TARGETS_WHILE_STREAMING);
    let upto = flow.held();
    let reach = flow.sack_ranges().last().map_or(upto, |span| span.last);
    // A member that waits to learn which members hold a message sends its digest anyway.
    let waits = flow.safety.as_ref().is_some_and(|s| s.needs_claims());
    let origin_heard_at = cx.links.get(key.origin).map_or(Time::ZERO, Peer::alive_at);
    // Among hundreds of holders, every route and every wake-up delays the acknowledgements for which the origin waits.
    // The origin's last watermark may also arrive after the news of its leave.
    let may_wait = !waits && !cx.lifecycle.stopping && cx.links.has_many_indirect_peers();
    // A later incarnation of the origin repairs nothing.
    let heard_at = origin_heard_at.min(flow.dead_since.unwrap_or(now));
    let waits_until = flow.retained.timer.left_to_origin_until(heard_at);
    if let Some(until) = waits_until.filter(|until| may_wait && now < *until) {
        flow.retained.timer.begin(now, upto, reach);
        flow.retained.timer.postpone(until);
        return;
    }
    if !waits && flow.retained.has_no_offer() {
        flow.retained.timer.begin(now, upto, reach);
        return;
    }
    let targets = if successors::applies_to(cx, flow) {
        successors::take(cx, flow, now)
    } else {
        // A route that opens makes further digests due at both ends, so one slow holder would have all attached holders open routes to each other.
        let opens_routes = waits
            || cx.lifecycle.stopping
            || flow.dead_since.is_some()
            || !flow.retained.timer.awaits_origin(now, origin_heard_at);
        let count = few.unwrap_or(ROUND_MAX);
        take_in_turn(cx, flow, count, opens_routes)
    };
    send_set_to_stragglers(cx, receiver, key, &targets);
    let flow = receiver
        .flows
        .get_mut(&key)
        .expect("a round of digests closes no flow");
    let targets = targets.into_iter().map(|(node, _, start)| (node, start));
    let mut targets: Vec<(NodeId, u64)> = targets.collect();
    // While batches arrive they carry the stability watermark; afterwards the origin has to be asked for it.
    let asks = flow.retained.timer.is_stuck() || !flow.is_wanted();
    targets.extend(origin.filter(|_| asks).map(|o| (o, 1)));
    let aged = flow.retained.timer.begin(now, upto, reach);
    if successors::applies_to(cx, flow) && flow.retained.timer.is_stuck_for_long() {
        flow.retained.timer.postpone(now + successors::STUCK_PERIOD);
    }
    let digest = digest_of(flow, aged);
    let targets = targets.into_iter();
    digests.extend(targets.map(|(node, start)| (node, digest.clone().since(start))));
    // An evicted member may still miss messages that were sent before its eviction.
    let evicted = evicted.into_iter();
    digests.extend(evicted.map(|evicted| (evicted.node, digest_for(&evicted, &digest))));
}

/// The digest of a received flow, which offers what this node had at an earlier round.
fn digest_of(flow: &FlowIn, earlier: (u64, u64)) -> FlowDigest {
    let (aged, aged_reach) = earlier;
    let mut beyond = flow.sack_ranges();
    beyond.retain(|span| span.last <= aged_reach);
    FlowDigest {
        key: flow.key,
        version: flow.newest_version(),
        upto: flow.held(),
        aged: aged.min(flow.held()),
        sack_ranges: beyond,
        stability: flow.retained.agreed(),
        claim: flow.claim(),
        forwarded_claims: if flow.retained.timer.is_stuck() {
            flow.forwarded_claims()
        } else {
            Vec::new()
        },
    }
}

/// Selects the next `count` members that get a digest, each with its first message.
fn take_in_turn(
    cx: &Context,
    flow: &mut FlowIn,
    count: usize,
    opens_routes: bool,
) -> Vec<(NodeId, Epoch, u64)> {
    let known = flow.newest_dest_set().map(|known| known.set.clone());
    let members = known.as_ref().map_or(&[][..], |set| &set.members);
    let me = cx.me.id;
    let origin = flow.key.origin;
    let membership = &cx.group.membership;
    let reachable = |place: usize| {
        let &DestMember {
            node, epoch, start, ..
        } = &members[place];
        let other = node != me && node != origin;
        let peer = cx.links.get(node).filter(|peer| other && peer.is_linked());
        let peer = peer.filter(|peer| opens_routes || !peer.lacks_daemon_route())?;
        (!is_over(peer.dead_epoch, membership, node, epoch)).then_some((node, epoch, start))
    };
    let own = || members.partition_point(|member| member.node < me);
    let turns = &mut flow.digest_targets;
    turns.take_reachable(own, members.len(), count, reachable)
}

/// Selects the evicted members that get a digest in this round.
fn evicted_targets(cx: &mut Context, receiver: &Receiver, key: FlowKey) -> Vec<DestEvicted> {
    let evicted = receiver.flows.get(&key).map(FlowIn::evicted_members);
    let evicted = evicted.into_iter().flatten();
    let evicted =
        evicted.filter(|evicted| cx.links.is_linked(evicted.node) && evicted.node != cx.me.id);
    let mut evicted: Vec<DestEvicted> = evicted.copied().collect();
    if evicted.len() > EVICTED_PER_ROUND_MAX {
        // A random choice reaches each of them eventually.
        evicted.shuffle(&mut cx.rng);
        evicted.truncate(EVICTED_PER_ROUND_MAX);
    }
    evicted
}

/// Sends the newest destination set of a dead origin's flow to members that have been behind for long and may be unable to pull.
///
/// A live origin sends them the set itself.
fn send_set_to_stragglers(
    cx: &mut Context,
    receiver: &Receiver,
    key: FlowKey,
    targets: &[(NodeId, Epoch, u64)],
) {
    let flow = &receiver.flows[&key];
    let known = flow.newest_dest_set();
    let Some(known) = known.filter(|_| flow.dead_since.is_some()) else {
        return;
    };
    let is_behind = |&&(node, epoch, start): &&(NodeId, Epoch, u64)| {
        let reported = flow.others.reported_by(node, epoch);
        let knows = flow.others.knows_set(node, epoch, known.set.version);
        let is_awaited = successors::may_yet_report(cx, flow, node, epoch);
        start <= flow.held() && reported < flow.held() && !knows && !is_awaited
    };
    let behind = targets.iter().filter(is_behind);
    let behind = behind.filter(|_| flow.retained.timer.is_stuck_for_long());
    let behind: Vec<Recipient> = behind
        .map(|&(node, epoch, _)| Recipient { node, epoch })
        .collect();
    let known = known.clone();
    for to in behind {
        receiver.announce_known(cx, to, &known, false);
    }
}

/// The members of a flow other than this node and the origin.
fn other_members<'a>(
    cx: &'a Context,
    receiver: &'a Receiver,
    key: FlowKey,
) -> impl Iterator<Item = &'a DestMember> {
    let known = receiver.flows.get(&key).and_then(FlowIn::newest_dest_set);
    let members = known.map_or(&[][..], |known| &known.set.members).iter();
    members.filter(move |member| member.node != cx.me.id && member.node != key.origin)
}

/// Raises a flow's stability watermarks to what every member has reported.
///
/// Members that are down need no messages.
/// That they are down is only this node's view, so it affects the local watermark but not the agreed one, which others are told.
fn raise_stability(cx: &Context, receiver: &mut Receiver, key: FlowKey) {
    let Some(flow) = receiver.flows.get(&key) else {
        return;
    };
    let behind_holes = flow.ranges_beyond_holes();
    // If there are more holes than a digest has SACK ranges, only the origin knows whether members have the messages beyond all of them.
    let reported = behind_holes.as_ref().and_then(|behind| behind.last());
    let upto = reported.map_or(flow.awaits_nothing_upto(), |span| span.last);
    let mut stability = cap_stability(cx, flow, upto);
    let mut agreed = stability;
    for member in other_members(cx, receiver, key) {
        let reported = flow.known_to_have(member.node, member.epoch);
        let mut reported = reported.max(member.start - 1);
        if planted!(FirstMessageUnretained) && member.start > 1 {
            reported = reported.max(member.start);
        }
        if reported < agreed {
            agreed = reported;
        }
        if let Some(behind) = &behind_holes
            && flow.peer_has_all(member.node, member.epoch, behind)
        {
            reported = upto;
        }
        if reported < stability && !cx.is_over(member.node, member.epoch) {
            stability = reported;
        }
        // `agreed` never exceeds `stability`, so neither watermark can rise.
        if stability <= flow.retained.agreed() {
            return;
        }
    }
    let stability = stability.min(upto);
    let agreed = agreed.min(upto);
    if let Some(flow) = receiver.flows.get_mut(&key) {
        flow.retained.raise_agreed(agreed);
        flow.retained.raise_stability(stability);
    }
}

/// Caps a stability watermark at what this node may release.
/// An evicted member still needs the messages sent before its eviction, although the origin does not wait for it.
fn cap_stability(cx: &Context, flow: &FlowIn, stability: u64) -> u64 {
    let mut stability = stability.min(flow.awaits_nothing_upto());
    // A member that was evicted from a large payload needs no more of it.
    let evicted = flow.evicted_members().filter(|_| flow.large.is_none());
    // An origin that evicted itself as a slow receiver still has its own messages.
    for evicted in evicted.filter(|evicted| evicted.node != flow.key.origin) {
        let reported = flow.known_to_have(evicted.node, evicted.epoch);
        let reported = reported
            .max(evicted.start - 1)
            .max(flow.retained.stability());
        let behind = reported < stability.min(evicted.upto);
        if behind && evicted.node != cx.me.id && !cx.is_over(evicted.node, evicted.epoch) {
            stability = reported;
        }
    }
    stability
}

/// Restricts a digest to the messages that concern an evicted member.
fn digest_for(evicted: &DestEvicted, digest: &FlowDigest) -> FlowDigest {
    let digest = digest.clone().since(evicted.start);
    let upto = digest.upto;
    let digest = digest.upto(evicted.upto);
    // A lagging member may learn that later messages exist, although it cannot pull them from this node.
    let upto = evicted.lags.map_or(digest.upto, |_| upto);
    FlowDigest { upto, ..digest }
}

/// The limit on a flow's retained bytes, in units of one window plus the batch that may exceed it.
/// The origin may send one unit above the stability watermark; the second one is for the heads of many small batches.
const RETAINED_WINDOWS: usize = 2;
/// The maximum number of evicted members that get a digest in one round.
const EVICTED_PER_ROUND_MAX: usize = 8;
/// A pull for an unknown flow is repeated after this time.
const UNKNOWN_PULL_TIMEOUT: Duration = Duration::from_millis(100);
/// How long the origin's bulk stream has to be silent before chunks are pulled from another member.
pub(crate) const LARGE_PULL_DELAY: Duration = Duration::from_millis(500);
/// The number of members that get a digest in one round while batches keep arriving.
const TARGETS_WHILE_STREAMING: usize = 1;
/// How long an unknown large payload that a digest mentioned is remembered.
const UNKNOWN_LARGE_EXPIRY: Duration = Duration::from_secs(10);
/// The maximum number of unknown flows with an outstanding pull.
const ASKED_MAX: usize = 1_024;
/// A frame with at most this many flows is not checked for duplicate entries.
pub(crate) const DEDUP_THRESHOLD: usize = 64;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::FlowId;
    use crate::wire::digest::in_frames;
    use crate::wire::digest::{Claim, FORWARDED_MAX, ForwardedClaim};
    use crate::wire::{Control, encode_control};

    #[test]
    fn digests_are_split_into_frames_within_the_limit() {
        let node = |number| NodeId::from_bytes([number; 32]);
        let key = |flow| FlowKey {
            origin: node(1),
            epoch: Epoch(1),
            flow: FlowId(flow),
        };
        let forwarded = ForwardedClaim {
            node: node(2),
            epoch: Epoch(u64::MAX),
            held: u64::MAX,
            claim: Claim {
                from: u64::MAX,
                safe: u64::MAX,
                known: None,
            },
        };
        let digests = (0..100).map(|flow| FlowDigest {
            forwarded_claims: vec![forwarded; FORWARDED_MAX],
            ..FlowDigest::of_stability(key(flow), 0, 0)
        });
        let digests: Vec<_> = digests.map(|digest| (node(3), digest)).collect();
        let frames: Vec<_> = in_frames(&digests).collect();
        assert_eq!(frames.concat(), digests);
        for frame in frames {
            let digests = frame.iter().map(|(_, digest)| digest.clone()).collect();
            // The transport's size limit for a control frame.
            assert!(encode_control(&Control::Digest(digests)).len() < 1 << 20);
        }
    }
}
