//! What the engine does with a peer's digests, and how it answers them.

use std::collections::BTreeSet;

use rolecast_membership::{NodeId, Time};

use crate::api::Origin;
use crate::engine::Engine;
use crate::link::session::Recipient;
use crate::repair;
use crate::repair::digest::DEDUP_THRESHOLD;
use crate::wire::digest::{FlowDigest, WEIGHT_MAX};
use crate::wire::{Control, SEQ_MAX};

impl Engine {
    /// Handles a peer's digests.
    pub(crate) fn on_digest(
        &mut self,
        now: Time,
        node: NodeId,
        digests: &[FlowDigest],
    ) -> Result<(), &'static str> {
        // Ignore an incarnation that has ended: other members may already have given up the messages that it claims to hold.
        let epoch = self.cx.links.incarnation_of_link(node);
        let Some(epoch) = epoch.filter(|&epoch| !self.cx.is_over(node, epoch)) else {
            return Ok(());
        };
        self.repair.digests.expire(now);
        let mut answers = Vec::new();
        let mut weight = 0;
        let mut seen = BTreeSet::new();
        for digest in digests {
            if digest.is_impossible() {
                return Err("a digest of impossible messages");
            }
            // A correct peer names each flow only once.
            if digests.len() > DEDUP_THRESHOLD && !seen.insert(digest.key) {
                continue;
            }
            if !self.may_compare(node, digest.key) {
                continue;
            }
            let answer = self.on_flow_digest(now, Origin { node, epoch }, digest)?;
            weight += answer.as_ref().map_or(0, FlowDigest::weight);
            // The peer repeats a digest that gets no answer here.
            answers.extend(answer.filter(|_| weight <= WEIGHT_MAX));
        }
        if !answers.is_empty() {
            self.cx.send_control_to(node, &Control::Digest(answers));
        }
        Ok(())
    }

    /// Handles a peer's digest of one flow; returns the answer, if one is needed.
    fn on_flow_digest(
        &mut self,
        now: Time,
        from: Origin,
        digest: &FlowDigest,
    ) -> Result<Option<FlowDigest>, &'static str> {
        let Engine {
            cx,
            sender,
            receiver,
            ordering,
            repair,
            ..
        } = self;
        if repair::is_closed(cx, sender, receiver, digest.key) {
            // All members have all of it, and this one has not been told yet.
            let all = FlowDigest::of_stability(digest.key, 0, SEQ_MAX);
            return Ok(digest.wants_answer().then_some(all));
        }
        if digest.key.origin != cx.me.id {
            let answer = repair.compare_digest(cx, receiver, ordering, now, from, digest);
            ordering.follow_safety(cx, sender, receiver, now, digest.key);
            return Ok(answer);
        }
        if repair::origin::is_beyond_what_was_sent(cx, sender, digest) {
            return Err("a digest of more than was sent");
        }
        ordering.on_own_claim(cx, sender, receiver, now, from, digest);
        let to = Recipient {
            node: from.node,
            epoch: from.epoch,
        };
        repair::origin::send_current_set(cx, sender, to, digest);
        Ok(repair::origin::answer_as_origin(cx, sender, digest))
    }
}
