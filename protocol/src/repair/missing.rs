//! Missing messages of flows whose origin is dead: waiting for them, giving them up, and finally forgetting the flow.

use bytes::Bytes;
use rolecast_membership::{Epoch, Identity, NodeId, Time};

use crate::context::{Context, TICK};
use crate::flow::KnownDestSet;
use crate::flow::dissemination::ROUND_MAX;
use crate::link::Peer;
use crate::link::session::{Recipient, Session};
use crate::link::stream::Cargo;
use crate::ordering::Ordering;
use crate::ordering::causal::deliver_ignoring_dependencies;
use crate::receiver::dest_sets::Addressee;
use crate::receiver::forgotten::Unaware;
use crate::receiver::large::Stage;
use crate::receiver::{FlowIn, Receiver};
use crate::repair::fetch::pull;
use crate::repair::successors;
use crate::sender::Sender;
use crate::wire::dest_set::DestMember;
use crate::wire::digest::Span;
use crate::wire::{DataHead, FlowKey};

/// Why messages are given up.
#[derive(Clone, Copy, Debug)]
enum GiveUpReason {
    /// No live member has them, as far as this node could find out.
    NoLiveHolder,
    /// Some node may have them, but there is no time left to wait.
    OutOfTime,
}

/// Messages of a flow that another member has given up.
#[derive(Clone, Copy, Debug)]
pub(crate) struct GivenUpRange {
    pub(crate) key: FlowKey,
    pub(crate) span: Span,
}

/// A destination set and its affected members, each with the last message addressed to it.
type Concerned<'a> = (&'a KnownDestSet, Vec<(&'a DestMember, u64)>);

/// Whether there is no time left to wait for the missing messages of a dead origin's flow.
fn is_out_of_time(cx: &Context, now: Time, flow: &FlowIn) -> bool {
    let since = flow.dead_since;
    since.is_none_or(|since| since + cx.limits.forget_after <= now + 2 * TICK)
}

/// Whether a live node may still forward the missing messages of a dead origin's flow, and there is time to wait for it.
fn may_arrive_in_time(cx: &Context, receiver: &Receiver, now: Time, flow: &FlowIn) -> bool {
    !is_out_of_time(cx, now, flow) && may_arrive(cx, receiver, now, flow)
}

/// Whether a live node may still forward the missing messages of a dead origin's flow.
fn may_arrive(cx: &Context, receiver: &Receiver, now: Time, flow: &FlowIn) -> bool {
    if flow.is_kept_by_origin() {
        return false;
    }
    if flow.is_given_up_by_others() {
        // The members that gave up have asked every node that they could reach.
        // A node that was declared down and returns with the messages is too late for them.
        let concerned = concerned_by(cx, receiver, flow);
        let mut members = concerned.into_iter().flat_map(|(_, members)| members);
        return members
            .any(|(member, _)| cx.group.is_alive(member) && flow.is_offered_by_member(member));
    }
    // From successor to successor, a message takes longer to get round.
    let is_on_its_way = |since: Time| now < since + 2 * cx.limits.gap_after;
    if successors::applies_to(cx, flow) && flow.waits_since().is_some_and(is_on_its_way) {
        return true;
    }
    // The origin's next incarnation has no messages of this one.
    let origin = flow.key.origin;
    let keeps = flow.keeps();
    let mut alive = cx
        .group
        .membership
        .members()
        .map(|alive| alive.record.identity);
    let is_awaited = alive.any(|Identity { id, .. }| {
        // The destination set of the last messages is not always known here, so any node may have them.
        // A node that is reachable only over a route, or over a link that is broken in one direction, may report its messages too late.
        let is_as_linked = |peer: &Peer| peer.awaits_reopening() || peer.is_on_daemon_route();
        let out_of_reach =
            cx.links.direct(id).is_none() && !cx.links.get(id).is_some_and(is_as_linked);
        // So may a suspect, whose link may have stalled.
        let is_suspect = cx.group.membership.is_suspect(id);
        // Wait for a node that has reported the messages: the answer to a pull may take long even over a working link.
        let unheard = || keeps && is_silent(cx, flow, id);
        id != origin && (out_of_reach || is_suspect || unheard() || flow.is_offered_by(id))
    });
    // A node that has just joined or come back has had no time to report its messages.
    // A node that was just lost may have forwarded them to a member that has had no time either.
    let since = |at: Time| now < at + cx.limits.gap_after;
    is_awaited || cx.links.changed_at(origin).is_some_and(since)
}

/// The other members to which a flow's missing messages are addressed, and the destination set that names them.
/// If the origin went on in a later incarnation, this is the set with its undelivered ranges, which may be the only trace here of its last messages.
fn concerned_by<'a>(
    cx: &Context,
    receiver: &'a Receiver,
    flow: &'a FlowIn,
) -> Option<Concerned<'a>> {
    let key = flow.key;
    let upto = flow.addressed_upto();
    let later = receiver.flows.in_epochs(key, key.epoch..=Epoch(u64::MAX));
    let sets = later.filter_map(FlowIn::newest_dest_set);
    let known = sets
        .filter(|known| known.set.first_epoch <= key.epoch)
        .last()?;
    let addressed_upto = |member: &DestMember| {
        let mut undelivered = member.undelivered.iter();
        if known.set.key == key {
            Some(upto).filter(|&upto| member.start <= upto)
        } else {
            undelivered
                .find(|undelivered| undelivered.epoch == key.epoch)
                .map(|o| o.last)
        }
    };
    let others = known.set.members.iter();
    let others = others.filter(|m| m.node != cx.me.id && m.node != key.origin);
    let concerned = others.filter_map(|member| Some((member, addressed_upto(member)?)));
    Some((known, concerned.collect()))
}

/// Gives up what has been missing for too long, and ends the flows of dead origins.
pub(crate) fn tick(
    cx: &mut Context,
    sender: &mut Sender,
    receiver: &mut Receiver,
    ordering: &mut Ordering,
    now: Time,
) {
    give_up_missing(cx, sender, receiver, ordering, now);
    cut_short_orphans(cx, receiver, now);
    forget_dead_flows(cx, sender, receiver, ordering, now);
}

/// Gives up the messages that have been missing for too long, in all flows.
fn give_up_missing(
    cx: &mut Context,
    sender: &mut Sender,
    receiver: &mut Receiver,
    ordering: &mut Ordering,
    now: Time,
) {
    let missing = receiver.flows.values();
    let missing = missing.filter(|flow| flow.missing_for(now).is_some());
    let keys: Vec<FlowKey> = missing.map(|flow| flow.key).collect();
    for key in keys {
        give_up_if_due(cx, sender, receiver, ordering, now, key);
    }
}

/// Gives up a flow's first missing range if it has been missing for too long; returns whether it did.
fn give_up_if_due(
    cx: &mut Context,
    sender: &mut Sender,
    receiver: &mut Receiver,
    ordering: &mut Ordering,
    now: Time,
    key: FlowKey,
) -> bool {
    let gap_after = cx.limits.gap_after;
    let due = |flow: &&FlowIn| flow.gives_up_at(gap_after).is_some_and(|at| at <= now);
    // In a large payload, the chunks after a hole are of no use.
    let flow = receiver.flows.get(&key).filter(|flow| flow.large.is_none());
    let Some(flow) = flow.filter(due) else {
        return false;
    };
    let may_arrive = may_arrive(cx, receiver, now, flow);
    if may_arrive && !is_out_of_time(cx, now, flow) {
        pull_first_missing(cx, receiver, now, key);
        return false;
    }
    // If the origin evicted this member, other nodes may well have the messages that it did not get.
    let left_out = flow.dead_since.is_none() || flow.is_kept_by_origin();
    let why = if may_arrive || left_out {
        GiveUpReason::OutOfTime
    } else {
        GiveUpReason::NoLiveHolder
    };
    give_up_first(cx, sender, receiver, ordering, now, key, why)
}

/// Pulls a flow's first missing range from a member that has reported it, or else from the peers that have been silent during the wait.
///
/// A member that retains nothing of the flow sends no digests, so waiting for it would be in vain.
fn pull_first_missing(cx: &mut Context, receiver: &mut Receiver, now: Time, key: FlowKey) {
    let flow = receiver.flows.get_mut(&key);
    let Some(flow) = flow.filter(|flow| flow.keeps()) else {
        return;
    };
    let missing = flow.first_missing();
    let peers = &cx.links;
    let mut tellers = flow.others.possible_holders(missing);
    let linked = tellers.find(|node| peers.is_linked(*node));
    drop(tellers);
    if !flow.others.begin_pull(now, missing.first) {
        return;
    }
    if let Some(node) = linked {
        pull(cx, node, key, missing.first, missing.last);
        return;
    }
    let others = cx.group.membership.members();
    let others = others.map(|member| member.record.identity.id);
    let flow = &receiver.flows[&key];
    let unheard: Vec<NodeId> = others.filter(|&id| is_silent(cx, flow, id)).collect();
    for node in unheard {
        if cx.links.try_probe(node) {
            // The peer may know of more messages than this node does.
            pull(
                cx,
                node,
                key,
                missing.first,
                missing.last.max(missing.first),
            );
        }
    }
}

/// Whether a live node with a direct link has been silent since the time at which it could have reported its part of a dead origin's flow.
pub(crate) fn is_silent(cx: &Context, flow: &FlowIn, node: NodeId) -> bool {
    let Some((peer, since)) = cx.links.get(node).zip(flow.waits_since()) else {
        return false;
    };
    let linked = peer.direct().is_some() && !peer.awaits_reopening() || peer.is_on_daemon_route();
    // One sign of life in the second half of the wait is enough; among many peers, some would always have been silent recently.
    // A suspicion shows that the link may have stalled after that sign, and datagrams get through again before the streams do.
    linked && peer.is_unheard(since + cx.limits.gap_after / 2)
}

/// Gives up a flow's first missing range and delivers the batches that waited behind it; returns whether there was such a range.
fn give_up_first(
    cx: &mut Context,
    sender: &mut Sender,
    receiver: &mut Receiver,
    ordering: &mut Ordering,
    now: Time,
    key: FlowKey,
    why: GiveUpReason,
) -> bool {
    let Some(flow) = receiver.flows.get_mut(&key) else {
        return false;
    };
    let upto_max = match why {
        GiveUpReason::NoLiveHolder => flow.give_up_limit(),
        GiveUpReason::OutOfTime => u64::MAX,
    };
    let missed = flow.give_up(now, upto_max);
    receiver.report_missed(cx, key, missed);
    if let Some((first, upto)) = missed {
        announce_gap(cx, receiver, key, first, upto, why);
    }
    receiver.deliver_ready(cx, now, key);
    ordering.follow_safety(cx, sender, receiver, now, key);
    receiver.ack_later(now, key);
    receiver.rejoin_if_done(cx, key);
    missed.is_some()
}

/// Tells members that have reported less that messages up to `upto` exist and will never arrive.
///
/// The peer that told this node of the messages may have died before telling the others, and a member cannot report a gap that it does not know of.
fn announce_gap(
    cx: &mut Context,
    receiver: &mut Receiver,
    key: FlowKey,
    first: u64,
    upto: u64,
    why: GiveUpReason,
) {
    let Some(flow) = receiver.flows.get(&key) else {
        return;
    };
    let tells = flow.mode.dissemination.guarantees_agreement();
    let Some((known, members)) = concerned_by(cx, receiver, flow).filter(|_| tells) else {
        return;
    };
    let reported = |m: &DestMember| flow.others.reported_by(m.node, m.epoch);
    let unaware = members
        .into_iter()
        .map(|(m, addressed)| (m, addressed.min(upto)));
    let unaware = unaware.filter(|&(member, upto)| reported(member) < upto);
    let unaware = unaware.filter(|(member, _)| cx.group.is_alive(member));
    let unaware: Vec<_> = unaware.map(|(m, upto)| ((m.node, m.epoch), upto)).collect();
    let known = known.clone();
    let own = unaware.partition_point(|&((node, _), _)| node < cx.me.id);
    let flow = receiver
        .flows
        .get_mut(&key)
        .expect("the flow was looked up above, and nothing has closed it");
    for ((node, epoch), upto) in flow.digest_targets.take(own, &unaware, ROUND_MAX) {
        let to = Recipient { node, epoch };
        let word = match why {
            GiveUpReason::NoLiveHolder => DataHead::GivenUp {
                key,
                first: first.min(upto),
                upto,
            },
            GiveUpReason::OutOfTime => skipped(key, upto),
        };
        receiver.announce_known(cx, to, &known, false);
        cx.push(to, &word, Bytes::new(), Cargo::Plain);
    }
}

/// Tells the lagging members of dead origins' flows which messages exist, since no other node keeps those for them.
///
/// The origin normally does so, but may have died first, and a member cannot report a gap that it does not know of.
pub(crate) fn notify_lagging(cx: &mut Context, receiver: &mut Receiver) {
    note_unaware(cx, receiver, cx.links.now);
    notify_unaware(cx, receiver, cx.links.now);
    let flows = receiver.flows.values_mut();
    let dead = flows
        .filter(|flow| flow.dead_since.is_some() && flow.mode.dissemination.guarantees_agreement());
    let news: Vec<FlowKey> = dead
        .filter_map(|flow| flow.report_to_lagging().then_some(flow.key))
        .collect();
    for key in news {
        let flow = &receiver.flows[&key];
        let held = flow.held();
        let known = flow.newest_dest_set().cloned();
        let Some(known) = known else {
            continue;
        };
        let set = &known.set;
        let own = set.members.partition_point(|member| member.node < cx.me.id);
        let lagging = set.evicted.iter().filter(|evicted| evicted.lags.is_some());
        for (place, lagging) in lagging.enumerate() {
            // Only `ROUND_MAX` members notify each lagging member.
            let first = place * ROUND_MAX % set.members.len().max(1);
            let tells = (own + set.members.len() - first) % set.members.len().max(1);
            let to = Recipient {
                node: lagging.node,
                epoch: lagging.epoch,
            };
            if tells < ROUND_MAX && cx.group.live_epoch(to.node) == Some(to.epoch) {
                receiver.announce_known(cx, to, &known, false);
                cx.push(to, &skipped(key, held), Bytes::new(), Cargo::Plain);
            }
        }
    }
}

/// Tells members that were declared down and are back which messages of a dead origin were addressed to them.
///
/// The origin would have told them on learning that they are alive, and no member retains messages for them.
pub(crate) fn notify_unaware(cx: &mut Context, receiver: &mut Receiver, now: Time) {
    if receiver.forgotten.unaware.is_empty() {
        return;
    }
    let membership = &cx.group.membership;
    let live = |node| Some(membership.member(node)?.record.identity.epoch);
    let unaware = &mut receiver.forgotten.unaware;
    for (key, addressee) in unaware.take_due(now, cx.me.id, live) {
        let Addressee {
            incarnation: (node, epoch),
            upto,
            known,
            ..
        } = addressee;
        let to = Recipient { node, epoch };
        receiver.announce_known(cx, to, &known, false);
        cx.push(to, &skipped(key, upto), Bytes::new(), Cargo::Plain);
        if !receiver.flows.contains_key(&key) {
            // The flow is closed or forgotten, so nothing would remove the session's record of the set later.
            cx.links.forget_sets_at(node, epoch, key);
        }
    }
}

/// Records the addressees that may not know of messages from dead origins.
fn note_unaware(cx: &Context, receiver: &mut Receiver, now: Time) {
    let flows = receiver.flows.values_mut();
    for flow in flows.filter(|flow| flow.dead_since.is_some()) {
        note_unaware_of(cx, &mut receiver.forgotten.unaware, now, flow, |_| true);
    }
}

/// Records the addressees that may not know of one flow's messages. `is_reached` says whether this node's frames can be expected to reach a member.
fn note_unaware_of(
    cx: &Context,
    unaware: &mut Unaware,
    now: Time,
    flow: &mut FlowIn,
    is_reached: impl Fn(NodeId) -> bool,
) {
    if flow.large.is_some() || !flow.mode.dissemination.guarantees_agreement() {
        return;
    }
    let membership = &cx.group.membership;
    let incarnations = |(node, epoch)| {
        let member = membership.member(node);
        member.is_some_and(|member| member.record.identity.epoch == epoch)
    };
    let mut addressees = flow.take_addressees();
    let same_incarnation = flow.own_epoch() == cx.me.epoch;
    addressees.retain(|one| {
        let (node, epoch) = one.incarnation;
        let other = node != cx.me.id && node != flow.key.origin;
        // A node that was a member throughout was forwarded the messages, or learns of them from digests.
        // That does not hold if this node's incarnation has changed, since its earlier frames may not have arrived.
        let there = one.is_present && incarnations(one.incarnation) && same_incarnation;
        other && !(there && is_reached(node)) && flow.others.reported_by(node, epoch) < one.upto
    });
    let newest = flow.newest_dest_set().filter(|_| !addressees.is_empty());
    let witnesses = newest.into_iter().flat_map(|known| &known.set.members);
    let witnesses = witnesses.filter(|member| incarnations((member.node, member.epoch)));
    let witnesses = witnesses.map(|member| member.node).collect();
    unaware.note(now, flow.key, addressees, witnesses);
}

/// Handles another member giving up messages that no live member has.
/// This node gives them up too, so that it delivers no message that is a gap at the other member.
/// It keeps waiting if some member has reported that it has them, because the other member then asked too early.
pub(crate) fn on_given_up(
    cx: &mut Context,
    sender: &mut Sender,
    receiver: &mut Receiver,
    ordering: &mut Ordering,
    now: Time,
    node: NodeId,
    range: GivenUpRange,
) {
    let GivenUpRange { key, span } = range;
    let Some(flow) = receiver.flows.get_mut(&key) else {
        return;
    };
    flow.on_given_up(now, node, span);
    while give_up_if_due(cx, sender, receiver, ordering, now, key) {}
}

/// Forgets the flows of incarnations that ended at least `forget_after` ago.
fn forget_dead_flows(
    cx: &mut Context,
    sender: &mut Sender,
    receiver: &mut Receiver,
    ordering: &mut Ordering,
    now: Time,
) {
    let mut forgotten = Vec::new();
    for flow in receiver.flows.values_mut() {
        flow.recover();
        let member = cx.group.membership.member(flow.key.origin);
        if member.is_some_and(|member| member.record.identity.epoch == flow.key.epoch) {
            flow.dead_since = None;
            continue;
        }
        flow.report_if_left_behind(cx);
        if *flow.dead_since.get_or_insert(now) + cx.limits.forget_after <= now {
            forgotten.push(flow.key);
        }
    }
    for key in forgotten {
        if key.flow.is_large() {
            receiver.forget_orphan(cx, key);
        } else {
            deliver_ignoring_dependencies(cx, receiver, now, key);
            while give_up_first(
                cx,
                sender,
                receiver,
                ordering,
                now,
                key,
                GiveUpReason::OutOfTime,
            ) || ordering.give_up_held(cx, sender, receiver, now, key, None)
            {
                deliver_ignoring_dependencies(cx, receiver, now, key);
            }
        }
        if let Some(mut flow) = receiver.flows.remove(&key) {
            // Frames that are stuck now are dropped if either end is declared down, and no flow would be left to notice that.
            let is_reached = |node| {
                let session = cx.links.get(node).and_then(|peer| peer.session.as_ref());
                session.is_none_or(Session::is_settled) || cx.links.is_responsive(node)
            };
            flow.on_incarnation_over();
            note_unaware_of(
                cx,
                &mut receiver.forgotten.unaware,
                now,
                &mut flow,
                is_reached,
            );
            let watermark = flow.watermark();
            let registration = flow.registration();
            if key.flow.is_large() {
                receiver.forgotten.insert_incarnation(key.origin, key.epoch);
            } else {
                receiver.forgotten.insert(key, watermark, registration);
            }
        }
        cx.links.forget_flow(key);
    }
}

/// Ends the large payloads whose origin is dead and of which no more chunks can arrive.
fn cut_short_orphans(cx: &mut Context, receiver: &mut Receiver, now: Time) {
    let gap_after = cx.limits.gap_after;
    let orphaned = |flow: &FlowIn| {
        let large = flow.large.as_ref().filter(|l| l.stage == Stage::Open);
        let since = large.and_then(|l| Some(flow.dead_since?.max(l.progress_at)));
        since.is_some_and(|since| since + gap_after <= now)
    };
    let flows = receiver.flows.values().filter(|flow| orphaned(flow));
    let keys: Vec<(FlowKey, bool)> = flows
        .map(|flow| (flow.key, may_arrive_in_time(cx, receiver, now, flow)))
        .collect();
    for (key, may_arrive) in keys {
        if may_arrive {
            pull_first_missing(cx, receiver, now, key);
        } else {
            receiver.cut_short(cx, key);
        }
    }
}

/// A `Skipped` frame which says that messages up to `upto` exist.
fn skipped(key: FlowKey, upto: u64) -> DataHead {
    DataHead::Skipped {
        count: 1,
        flows: vec![(key, upto)],
    }
}
