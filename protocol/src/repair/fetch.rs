//! Receiving digests, and sending and answering pulls.
//!
//! A member compares a peer's digest with its own state and pulls the messages that it misses.
//! The peer answers with the batches, or with `Gone` if it has none of them.

use std::time::Duration;

use rand::RngExt;
use rolecast_membership::{Epoch, NodeId, Time};

use crate::api::Origin;
use crate::api::mode::Order;
use crate::context::Context;
use crate::flow::dissemination::{self, Interest};
use crate::flow::retained::PullAnswer;
use crate::flow::timer::{CALM_DELAY, ROUND_DELAY};
use crate::link::session::Recipient;
use crate::link::stream::StreamName;
use crate::ordering::Ordering;
use crate::receiver::Receiver;
use crate::repair::digest::LARGE_PULL_DELAY;
use crate::repair::{Repair, is_closed, successors};
use crate::sender::Sender;
use crate::wire::digest::{FlowDigest, Gone, GoneReason, Pull, Span};
use crate::wire::{Control, FlowKey, SEQ_MAX};

impl Repair {
    /// Records a peer's digest of a received flow and pulls the messages that are missing here; returns the answer, if one is needed.
    pub(crate) fn compare_digest(
        &mut self,
        cx: &mut Context,
        receiver: &mut Receiver,
        ordering: &mut Ordering,
        now: Time,
        from: Origin,
        digest: &FlowDigest,
    ) -> Option<FlowDigest> {
        let Origin { node, epoch } = from;
        if !receiver.flows.contains_key(&digest.key) {
            self.pull_unknown(cx, receiver, ordering, now, node, digest);
            return None;
        }
        self.learn_digest(cx, receiver, now, node, epoch, digest)?;
        let from_origin = node == digest.key.origin;
        let flow = receiver.flows.get_mut(&digest.key)?;
        if from_origin && digest.aged == 0 {
            return None;
        }
        if from_origin && !dissemination::origin_keeps(flow.mode) {
            // The origin sends this digest because it is waiting for this member's claim.
            return Some(flow.answer());
        }
        fetch_offered(cx, receiver, now, node, digest);
        let flow = receiver.flows.get(&digest.key)?;
        let may_lose = flow.mode.dissemination.interest_after_equal_digest() != Interest::Kept;
        let newer = digest.version < flow.newest_version();
        if may_lose {
            self.maybe_lose_interest(cx, receiver, now, digest);
        }
        if newer {
            send_set_to_lagging(cx, receiver, Recipient { node, epoch }, digest);
        }
        answer_digest(cx, receiver, node, digest)
    }

    /// Records the progress in a member's digest; returns `None` if the digest is of no use here.
    fn learn_digest(
        &mut self,
        cx: &Context,
        receiver: &mut Receiver,
        now: Time,
        node: NodeId,
        epoch: Epoch,
        digest: &FlowDigest,
    ) -> Option<()> {
        let flow = receiver.flows.get_mut(&digest.key)?;
        // A member that sends digests retains batches; in a flow that is forwarded eagerly, that happens only after a fallback.
        flow.fall_back();
        // A flow known only from the undelivered ranges of an earlier incarnation has no destination set yet, and its digests count.
        if flow.newest_dest_set().is_some() && !flow.keeps() {
            return None;
        }
        // The sender may be a member of a later destination set than this node knows.
        flow.others.on_digest(node, epoch, digest);
        if let (Some(safety), Some(claim)) = (&mut flow.safety, digest.claim) {
            safety.on_report(now, node, epoch, digest.upto, claim);
            safety.on_forwarded_claims(&digest.forwarded_claims);
        }
        if !flow.retained.has_agreed(digest.stability) {
            self.on_stability(cx, receiver, digest.key, digest.version, digest.stability);
        }
        Some(())
    }

    /// Pulls a flow that this node has never heard of, because its origin did not get as far as sending it here.
    fn pull_unknown(
        &mut self,
        cx: &mut Context,
        receiver: &Receiver,
        ordering: &mut Ordering,
        now: Time,
        node: NodeId,
        digest: &FlowDigest,
    ) {
        let key = digest.key;
        ordering.restart_unknown_timeout(now, key);
        let over = receiver.is_forgotten(key) || receiver.finished.contains(key);
        // A quarantined flow is processed as soon as its incarnation is known.
        let quarantined = receiver.admission.quarantined.is_announced(key);
        if digest.aged == 0 || over || quarantined || !self.digests.is_due(now, key) {
            return;
        }
        if is_arriving_from_origin(cx, receiver, now, key) {
            return;
        }
        if self.digests.may_ask(now, key) {
            send_pull(cx, node, key, 1, digest.aged, true);
        }
    }

    /// Backs off this member's digests with some probability, if the peer has every message that this member has.
    fn maybe_lose_interest(
        &mut self,
        cx: &mut Context,
        receiver: &mut Receiver,
        now: Time,
        digest: &FlowDigest,
    ) {
        let Some(flow) = receiver.flows.get_mut(&digest.key) else {
            return;
        };
        if let Interest::LostOnceIn(times) = flow.mode.dissemination.interest_after_equal_digest()
            && digest.upto >= flow.held()
            && cx.rng.random_ratio(1, times)
        {
            flow.retained.timer.lose_interest(now);
            self.schedule_digest(receiver, digest.key);
        }
    }

    /// Asks the peer that forwarded a batch for the batch's destination set, for the batch again, and for all missing messages before it.
    pub(crate) fn ask_for_set(
        &mut self,
        cx: &mut Context,
        receiver: &Receiver,
        now: Time,
        node: NodeId,
        key: FlowKey,
        last: u64,
    ) {
        let own = key.origin == cx.me.id;
        let over = receiver.is_forgotten(key) || receiver.finished.contains(key);
        if own || over || receiver.is_closed(key) || key.flow.is_large() {
            return;
        }
        self.digests.expire(now);
        let first = receiver.flows.get(&key).map_or(1, |flow| flow.held() + 1);
        if self.digests.may_ask(now, key) {
            send_pull(cx, node, key, first, last, true);
        }
    }

    /// Handles a peer's pull.
    pub(crate) fn on_pull(
        &mut self,
        cx: &mut Context,
        sender: &mut Sender,
        receiver: &mut Receiver,
        now: Time,
        node: NodeId,
        pull: &Pull,
    ) -> Result<(), &'static str> {
        if pull.first == 0 || pull.first > pull.last || pull.last > SEQ_MAX {
            return Err("a pull of impossible messages");
        }
        let Some(epoch) = cx.links.incarnation_of_link(node) else {
            return Ok(());
        };
        if is_closed(cx, sender, receiver, pull.key) {
            // The peer would have taken whatever was addressed to it.
            send_gone(cx, node, *pull, GoneReason::NotAddressed);
            return Ok(());
        }
        if pull.lacks_set {
            // The set may have been announced before, but the peer had no room for it.
            cx.links.forget_sets_at(node, epoch, pull.key);
        }
        if pull.key.origin == cx.me.id {
            self.answer_own_pull(cx, sender, now, Recipient { node, epoch }, pull);
            return Ok(());
        }
        self.answer_pull(cx, receiver, now, node, epoch, pull);
        Ok(())
    }

    /// Answers a pull for a received flow.
    fn answer_pull(
        &mut self,
        cx: &mut Context,
        receiver: &mut Receiver,
        now: Time,
        node: NodeId,
        epoch: Epoch,
        pull: &Pull,
    ) {
        let may_answer = cx.may_answer_pull(node, pull.key);
        let Some(flow) = receiver.flows.get_mut(&pull.key) else {
            send_gone(cx, node, *pull, GoneReason::NotKept);
            return;
        };
        let known = flow.newest_dest_set();
        // In causal order, a peer that waits for messages which are not addressed to it has to be told so.
        let causal = flow.mode.order == Order::Causal;
        let addressed = known.is_some_and(|known| {
            known.set.member(node).is_some() || known.set.evicted(node).is_some()
        });
        if !causal && !addressed {
            send_gone(cx, node, *pull, GoneReason::NotKept);
            return;
        }
        // This node can tell that only if all requested messages were addressed to itself, and it has received them.
        let held = flow.held();
        let claim = flow.claim().filter(|_| pull.last <= held);
        // Once the origin has gone, having the last ones is enough: a peer that they do not address has no use for earlier ones.
        let has_ended = !cx.group.is_present(pull.key);
        let knows_all = claim.is_some_and(|claim| claim.from <= pull.first || has_ended);
        let known = known.filter(|_| knows_all).map(|known| known.set.clone());
        if !may_answer {
            return;
        }
        let wanted = flow.retained.answer_pull(now, node, epoch, pull, held);
        let Some(PullAnswer {
            first,
            last,
            batches: wanted,
        }) = wanted
        else {
            return;
        };
        // Members that pull messages from each other which none of them has must not prolong the wait.
        if !wanted.is_empty() {
            flow.restart_timeouts(now);
        }
        self.schedule_digest(receiver, pull.key);
        let last = wanted.first().map_or(last, |batch| batch.first - 1);
        let pull = Pull { last, ..*pull };
        if first == pull.first && first <= last {
            let why = known.map_or(GoneReason::NotKept, |set| {
                set.gone_reason(node, epoch, first, last)
            });
            send_gone(cx, node, pull, why);
        }
        for batch in wanted {
            receiver.announce_known(cx, Recipient { node, epoch }, &batch.known, true);
            cx.push_retained(Recipient { node, epoch }, pull.key, batch);
        }
    }
}

/// Pulls the missing messages that a member's digest offers, unless they are still arriving from the origin.
fn fetch_offered(
    cx: &mut Context,
    receiver: &mut Receiver,
    now: Time,
    node: NodeId,
    digest: &FlowDigest,
) {
    let is_arriving_from_origin = is_arriving_from_origin(cx, receiver, now, digest.key);
    let Some(flow) = receiver.flows.get_mut(&digest.key) else {
        return;
    };
    // Messages that only the origin has are not recorded as existing: if it dies before any member hears of them, they are no gap.
    let from_origin = node == digest.key.origin;
    if !from_origin && flow.on_reported_upto(now, digest.version, digest.reach()) {
        flow.restart_timeouts(now);
    }
    let first = flow.held() + 1;
    let aged_reach = digest.sack_ranges.last().map_or(0, |span| span.last);
    let last = flow.missing_upto(digest.aged.max(aged_reach));
    let mut missed = flow.missing_for(now).unwrap_or_default();
    if flow.retained.timer.is_quiet(now) {
        // The peer had the offered messages at its previous round too, and no batch has arrived since.
        missed = missed.max(ROUND_DELAY);
    }
    let due = from_origin || missed >= pull_delay(digest.key) && !is_arriving_from_origin;
    // A member that has answered `Gone` is not asked again, so that another one is.
    let may_have = flow.others.may_have(node, first, last) && flow.is_wanted();
    if first <= last && due && may_have && flow.others.begin_pull(now, first) {
        pull(cx, node, digest.key, first, last);
    }
}

/// The answer to a member's digest, if it needs one.
fn answer_digest(
    cx: &Context,
    receiver: &Receiver,
    node: NodeId,
    digest: &FlowDigest,
) -> Option<FlowDigest> {
    let flow = receiver.flows.get(&digest.key)?;
    if node == digest.key.origin {
        return flow.safety.is_some().then(|| flow.answer());
    }
    let stability = flow.retained.agreed();
    // A member that retains nothing sends no digests of its own, so the peer would wait for it in vain.
    // A digest that is itself an answer is answered only with a higher stability watermark.
    let upto = flow.held();
    // Nor does a successor send any to the holder that looks after it.
    let takes_over = upto >= digest.upto && successors::applies_to(cx, flow);
    let waited_for = (flow.retained.is_empty() || takes_over) && digest.stability < upto;
    // This answer prompts the peer to send the destination set of messages that this node knows only by number.
    let waits = flow.dead_since.is_some() && flow.lacks_dest_set();
    if digest.stability >= stability && (!digest.wants_answer() || !waited_for && !waits) {
        return None;
    }
    let known = flow.newest_dest_set();
    let start = known.and_then(|known| Some(known.set.member(node)?.start));
    let mut answer = flow.answer();
    if digest.forwarded_claims.is_empty() {
        // Only a peer that forwards claims itself is missing claims that it needs.
        answer.forwarded_claims.clear();
    }
    // A node that was no member for a while, or is none any more, retains its earlier batches until they are stable.
    let answer = match start {
        Some(start) if start <= answer.upto => answer,
        _ => answer.upto(digest.reach()),
    };
    Some(answer)
}

/// Sends a lagging member the newest destination set, which it may not have got from the origin.
/// The set says which messages exist that no other member keeps for it.
fn send_set_to_lagging(cx: &mut Context, receiver: &Receiver, to: Recipient, digest: &FlowDigest) {
    let flow = receiver.flows.get(&digest.key);
    let known = flow.and_then(|flow| flow.newest_dest_set());
    let Some(known) = known.filter(|known| digest.version < known.set.version) else {
        return;
    };
    let evicted = known.set.evicted(to.node);
    if evicted.is_some_and(|e| e.epoch == to.epoch && e.lags.is_some()) {
        let known = known.clone();
        receiver.announce_known(cx, to, &known, false);
    }
}

/// Whether a flow's missing messages are still arriving from its origin, possibly behind other frames.
///
/// An origin sends to each member over reliable streams.
/// As long as frames arrive on the stream, the rest follows, however late: the origin sends to one member after another, and either end may be waiting for a CPU.
/// Pulling from another member would add load to busy machines and delay everything further.
pub(super) fn is_arriving_from_origin(
    cx: &Context,
    receiver: &Receiver,
    now: Time,
    key: FlowKey,
) -> bool {
    let flow = receiver.flows.get(&key);
    let comes_by_itself = flow.is_some_and(|flow| !dissemination::origin_keeps(flow.mode));
    if !key.flow.is_large() && !comes_by_itself {
        return false;
    }
    let peer = cx.links.get(key.origin);
    let session = peer.and_then(|peer| peer.session.as_ref());
    let session = session.filter(|session| session.peer_epoch == key.epoch);
    let at =
        session.and_then(|session| session.stream(StreamName::of_flow(key.flow)).received_at());
    let silence = if key.flow.is_large() {
        LARGE_PULL_DELAY
    } else {
        CALM_DELAY
    };
    let lately = at.is_some_and(|at| now < at + silence);
    lately && cx.links.is_linked(key.origin)
}

pub(crate) fn pull(cx: &mut Context, node: NodeId, key: FlowKey, first: u64, last: u64) {
    send_pull(cx, node, key, first, last, false);
}

fn send_pull(cx: &mut Context, node: NodeId, key: FlowKey, first: u64, last: u64, lacks_set: bool) {
    if first > last {
        return;
    }
    let pull = Pull {
        key,
        first,
        last,
        lacks_set,
    };
    cx.send_control_to(node, &Control::Pull(pull));
}

/// Tells a peer that this node has none of the requested messages, so that the peer asks another member.
pub(crate) fn send_gone(cx: &mut Context, node: NodeId, pull: Pull, why: GoneReason) {
    cx.send_control_to(node, &Control::Gone(Gone { pull, why }));
}

/// Handles a peer's answer that it has none of the requested messages.
pub(crate) fn on_gone(
    cx: &mut Context,
    sender: &Sender,
    receiver: &mut Receiver,
    ordering: &mut Ordering,
    now: Time,
    node: NodeId,
    gone: &Gone,
) {
    let pull = &gone.pull;
    if let Some(flow) = receiver.flows.get_mut(&pull.key) {
        let first = pull.first;
        let last = pull.last;
        flow.others.on_gone(node, Span { first, last });
    }
    // If a member left and came back, only the origin is sure to know that it was a member before.
    let flow = receiver.flows.get(&pull.key);
    let member = flow.is_some_and(|flow| flow.has_inbox());
    let not_addressed = match gone.why {
        GoneReason::NotKept => false,
        GoneReason::NotAddressed => !member || node == pull.key.origin,
        GoneReason::LeftOut => true,
    };
    if not_addressed {
        let first = pull.first;
        let last = pull.last.min(SEQ_MAX);
        ordering.on_not_addressed(cx, sender, receiver, now, pull.key, Span { first, last });
    }
}

/// How long a message may be missing before it is pulled from another member, while the origin is silent.
fn pull_delay(key: FlowKey) -> Duration {
    if key.flow.is_large() {
        LARGE_PULL_DELAY
    } else {
        ROUND_DELAY
    }
}
