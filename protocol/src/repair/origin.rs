//! The origin's side of digests and pulls.
//!
//! Usually the origin sends every batch to every member over reliable sessions, and only has to announce the stability watermark.
//! If it sends to some members only, it retains its batches until all have acknowledged them, sends digests to those that have not, and answers their pulls.

use rolecast_membership::{NodeId, Time};

use crate::api::FlowId;
use crate::context::Context;
use crate::flow::dissemination::{self, ROUND_MAX};
use crate::link::session::Recipient;
use crate::repair::Repair;
use crate::repair::fetch::send_gone;
use crate::sender::Sender;
use crate::wire::digest::{FlowDigest, GoneReason, Pull};
use crate::wire::{FlowKey, SEQ_MAX};

impl Repair {
    /// Schedules digests of this node's flows after a link to `node` came up: the peer may miss batches that were not sent to it.
    pub(super) fn own_digests_to(
        &mut self,
        cx: &Context,
        sender: &mut Sender,
        now: Time,
        node: NodeId,
    ) {
        let keeping = sender.flows.values_mut();
        let keeping = keeping.filter(|flow| !flow.retained.is_empty());
        let mut concerned = Vec::new();
        for flow in keeping.filter(|flow| flow.registration_of(node).is_some()) {
            flow.retained.on_news(now);
            concerned.push(flow.id);
        }
        for id in concerned {
            self.schedule_own_digest(cx, sender, id);
        }
    }

    /// Answers a pull for a flow of this node.
    /// Batches are sent only if the origin retains them; otherwise the session delivers them anyway.
    pub(super) fn answer_own_pull(
        &mut self,
        cx: &mut Context,
        sender: &mut Sender,
        now: Time,
        to: Recipient,
        pull: &Pull,
    ) {
        if pull.key.epoch < cx.me.epoch {
            send_gone(cx, to.node, *pull, GoneReason::NotKept);
            return;
        }
        let present = pull.key.epoch == cx.me.epoch;
        let may_answer = cx.may_answer_pull(to.node, pull.key);
        let flow = sender.flows.get_mut(&pull.key.flow);
        let Some(flow) = flow.filter(|_| present) else {
            return;
        };
        let is_addressed_to = flow.is_addressed_to(to.node, to.epoch, pull.last);
        // The requester may be in a later incarnation than its link shows.
        let later = |(node, epoch)| node == to.node && epoch > to.epoch;
        let in_later_incarnation = flow.members().any(later);
        let keeps = dissemination::origin_keeps(flow.mode);
        let mut gone = !is_addressed_to;
        let mut wanted = Vec::new();
        if keeps {
            if !may_answer {
                return;
            }
            // A member that has dropped the role since may still be needed as one of the k holders.
            let held = flow.next() - 1;
            let kept = flow
                .retained
                .answer_pull(now, to.node, to.epoch, pull, held);
            let Some(kept) = kept else { return };
            gone = !is_addressed_to && kept.batches.is_empty() && kept.first == pull.first;
            wanted = kept.batches;
            self.schedule_own_digest(cx, sender, pull.key.flow);
        }
        if gone {
            let why = if in_later_incarnation {
                GoneReason::NotKept
            } else {
                GoneReason::NotAddressed
            };
            send_gone(cx, to.node, *pull, why);
            if keeps {
                send_set_after_gone(cx, sender, to, pull.key);
            }
        }
        for batch in wanted {
            cx.send_retained(to, pull.key, batch);
        }
    }

    /// Updates the timer queue with the time of the next round of a flow of this node.
    pub(crate) fn schedule_own_digest(&mut self, cx: &Context, sender: &mut Sender, id: FlowId) {
        if let Some(flow) = sender.flows.get_mut(&id) {
            self.digests
                .reschedule(cx.own_key(id), &mut flow.retained.timer);
        }
    }
}

/// Runs one round for a flow of this node: appends digests for some of the members that have not acknowledged every message.
pub(super) fn put_own_digests_of(
    cx: &Context,
    sender: &mut Sender,
    now: Time,
    key: FlowKey,
    digests: &mut Vec<(NodeId, FlowDigest)>,
) {
    let flow = &sender.flows[&key.flow];
    let behind = flow.behind().filter(|&(node, epoch, _)| {
        node != cx.me.id && cx.links.is_linked(node) && !cx.is_over(node, epoch)
    });
    let behind: Vec<(NodeId, u64)> = behind.map(|(node, _, start)| (node, start)).collect();
    let own = behind.partition_point(|&(node, _)| node < cx.me.id);
    let flow = sender
        .flows
        .get_mut(&key.flow)
        .expect("the flow was read above");
    let upto = flow.next() - 1;
    let stability = flow.stability();
    let version = flow.version();
    let targets = flow.digest_targets.take(own, &behind, ROUND_MAX);
    let digest = FlowDigest {
        key,
        version,
        upto,
        aged: flow.retained.timer.begin(now, upto, upto).0,
        sack_ranges: Vec::new(),
        stability,
        claim: flow.safety.as_ref().map(|own| own.safety.claim()),
        forwarded_claims: Vec::new(),
    };
    let targets = targets.into_iter();
    digests.extend(targets.map(|(node, start)| (node, digest.clone().since(start))));
}

/// Sends the current destination set to a member, or former member, that retains stable batches and knows only an older set.
///
/// Without the set it cannot tell whether the batches are still needed by members that were evicted meanwhile, or that died before it joined.
pub(crate) fn send_current_set(
    cx: &mut Context,
    sender: &mut Sender,
    to: Recipient,
    digest: &FlowDigest,
) {
    let key = digest.key;
    let room = cx.may_answer_pull(to.node, key);
    let flow = sender.flows.get_mut(&key.flow).filter(|_| room);
    let Some(flow) = flow.filter(|flow| {
        let keeps = digest.wants_answer() && digest.stability < flow.stability();
        key.epoch == cx.me.epoch && keeps && digest.version < flow.version()
    }) else {
        return;
    };
    let (version, announcement) = flow.announcement(key);
    cx.announce(to, key, version, &announcement);
}

/// Sends the current destination set, and thus its start, to a member that pulled messages which are not addressed to it.
///
/// The member dropped the role and registered it again, and the messages in between went to others.
/// Without the set it would repeat the pull forever.
fn send_set_after_gone(cx: &mut Context, sender: &mut Sender, to: Recipient, key: FlowKey) {
    let flow = sender.flows.get_mut(&key.flow);
    if let Some(flow) = flow.filter(|flow| flow.registration_of(to.node).is_some()) {
        let (version, announcement) = flow.announcement(key);
        cx.announce(to, key, version, &announcement);
    }
}

/// The origin's answer to the digest of a member that retains messages, when no later batch brings it the stability watermark.
pub(crate) fn answer_as_origin(
    cx: &Context,
    sender: &Sender,
    digest: &FlowDigest,
) -> Option<FlowDigest> {
    let present = digest.key.epoch == cx.me.epoch;
    let Some(flow) = sender.flows.get(&digest.key.flow) else {
        let over = digest.key.flow.is_large() && digest.key.flow.0 <= sender.last_large_flow();
        // All members have all of a large payload that has ended.
        let all = || FlowDigest::of_stability(digest.key, 0, SEQ_MAX);
        return (present && over && digest.aged > 0).then(all);
    };
    let claim = flow.safety.as_ref().map(|own| own.safety.claim());
    // A member that sends a digest of a k-safe flow may be waiting for this node's claim.
    let waits = claim.is_some() && digest.aged > 0;
    let more = digest.stability < flow.stability() || waits;
    let heard = || {
        flow.safety
            .as_ref()
            .map(|own| own.safety.forwarded_claims(true))
    };
    (present && more).then(|| FlowDigest {
        claim,
        forwarded_claims: heard().filter(|_| waits).unwrap_or_default(),
        ..FlowDigest::of_stability(digest.key, flow.version(), flow.stability())
    })
}

/// Whether a digest names messages that this incarnation of this node has not sent.
pub(crate) fn is_beyond_what_was_sent(cx: &Context, sender: &Sender, digest: &FlowDigest) -> bool {
    let flow = digest.key.flow;
    let claimed = digest.reach().max(digest.stability);
    let sent = match sender.flows.get(&flow) {
        Some(flow) => flow.next() - 1,
        // The length of a large payload that has ended is not known any more.
        None if flow.is_large() && flow.0 <= sender.last_large_flow() => u64::MAX,
        None => 0,
    };
    let present = digest.key.epoch == cx.me.epoch;
    present && claimed > sent
}
