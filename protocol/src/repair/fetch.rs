//! Receiving digests, and sending and answering pulls.
//!
//! A member compares a peer's digest with its own state and pulls the messages that it misses.
//! The peer answers with the batches, or with `Gone` if it has none of them.

use std::collections::BTreeSet;
use std::time::Duration;

use rand::RngExt;
use rolecast_membership::{Epoch, NodeId, Time};

use crate::api::mode::Order;
use crate::canary::planted;
use crate::engine::Engine;
use crate::link::Links;
use crate::link::stream::{Cargo, OutFrame, StreamName};
use crate::repair::digest::{FEW, LARGE_PATIENCE, WEIGHT_MAX};
use crate::repair::rounds::{CALM_DELAY, ROUND_DELAY};
use crate::repair::spread::{self, Interest};
use crate::repair::{RetainedBatch, Wanted};
use crate::wire::digest::{FlowDigest, Gone, Pull, Span, Why};
use crate::wire::{Control, FlowKey, SEQ_MAX};

impl Links {
    /// The epoch that a peer named in the hello on its current link.
    pub(crate) fn incarnation_of_link(&self, node: NodeId) -> Option<Epoch> {
        self.get(node)?.link.as_ref()?.hello
    }
}

impl Engine {
    /// Handles a peer's digests.
    pub(crate) fn on_digest(
        &mut self,
        now: Time,
        node: NodeId,
        digests: &[FlowDigest],
    ) -> Result<(), &'static str> {
        // Ignore an incarnation that has ended: other members may already have given up the messages that it claims to hold.
        let epoch = self.links.incarnation_of_link(node);
        let Some(epoch) = epoch.filter(|&epoch| !self.is_over(node, epoch)) else {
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
            if digests.len() > FEW && !seen.insert(digest.key) {
                continue;
            }
            let answer;
            if digest.key.origin == self.me.id {
                if self.is_beyond_what_was_sent(digest) {
                    return Err("a digest of more than was sent");
                }
                self.on_own_claim(now, (node, epoch), digest);
                self.say_who_is_meant_now((node, epoch), digest);
                answer = self.answer_as_origin(digest);
            } else {
                answer = self.compare_digest(now, (node, epoch), digest);
                self.follow_safety(now, digest.key);
            }
            weight += answer.as_ref().map_or(0, FlowDigest::weight);
            // The peer repeats a digest that gets no answer here.
            answers.extend(answer.filter(|_| weight <= WEIGHT_MAX));
        }
        if !answers.is_empty() {
            self.send_control_to(node, &Control::Digest(answers));
        }
        Ok(())
    }

    /// Whether a digest names messages that this incarnation of this node has not sent.
    pub(crate) fn is_beyond_what_was_sent(&self, digest: &FlowDigest) -> bool {
        let flow = digest.key.flow;
        let said = digest.reach().max(digest.stability);
        let sent = match self.sender.flows.get(&flow) {
            Some(flow) => flow.next() - 1,
            // The length of a large payload that has ended is not known any more.
            None if flow.is_large() && flow.0 <= self.sender.last_large_flow() => u64::MAX,
            None => 0,
        };
        let present = digest.key.epoch == self.me.epoch;
        present && said > sent
    }

    /// Records a peer's digest of a received flow and pulls the messages that are missing here; returns the answer, if one is needed.
    pub(crate) fn compare_digest(
        &mut self,
        now: Time,
        (node, epoch): (NodeId, Epoch),
        digest: &FlowDigest,
    ) -> Option<FlowDigest> {
        if !self.receiver.flows.contains_key(&digest.key) {
            self.pull_unknown(now, node, digest);
            return None;
        }
        self.learn_digest(now, (node, epoch), digest)?;
        let from_origin = node == digest.key.origin;
        let flow = self.receiver.flows.get_mut(&digest.key)?;
        if from_origin && digest.aged == 0 {
            return None;
        }
        if from_origin && !spread::origin_keeps(flow.mode) {
            // The origin sends this digest because it is waiting for this member's claim.
            return Some(flow.answer());
        }
        self.fetch_offered(now, node, digest);
        let flow = self.receiver.flows.get(&digest.key)?;
        let (may_lose, newer) = (
            spread::of(flow.mode).on_equal_digest() != Interest::Kept,
            digest.version < flow.newest_version(),
        );
        if may_lose {
            self.weigh_interest(now, digest);
        }
        if newer {
            self.say_that_it_lags((node, epoch), digest);
        }
        self.answer_digest(node, digest)
    }

    /// Records the progress in a member's digest; returns `None` if the digest is of no use here.
    fn learn_digest(
        &mut self,
        now: Time,
        (node, epoch): (NodeId, Epoch),
        digest: &FlowDigest,
    ) -> Option<()> {
        let flow = self.receiver.flows.get_mut(&digest.key)?;
        // A member that sends digests retains batches; in a flow that is forwarded eagerly, that happens only after a fallback.
        flow.fall_back();
        // A flow known only from the undelivered ranges of an earlier incarnation has no destination set yet, and its digests count.
        if flow.newest_dest_set().is_some() && !flow.keeps() {
            return None;
        }
        // The sender may be a member of a later destination set than this node knows.
        flow.others.on_digest(node, epoch, digest);
        if let (Some(safety), Some(claim)) = (&mut flow.safety, digest.claim) {
            safety.on_said(now, (node, epoch), digest.upto, claim);
            safety.on_heard(&digest.heard);
        }
        if !flow.retained.has_agreed(digest.stability) {
            self.on_stability(digest.key, digest.version, digest.stability);
        }
        Some(())
    }

    /// Pulls the missing messages that a member's digest offers, unless they are still arriving from the origin.
    fn fetch_offered(&mut self, now: Time, node: NodeId, digest: &FlowDigest) {
        let is_coming = self.is_coming(now, digest.key);
        let Some(flow) = self.receiver.flows.get_mut(&digest.key) else {
            return;
        };
        // Messages that only the origin has are not recorded as existing: if it dies before any member hears of them, they are no gap.
        let from_origin = node == digest.key.origin;
        if !from_origin && flow.hear_upto(now, digest.version, digest.reach()) {
            flow.hear_of(now);
        }
        let first = flow.held() + 1;
        let aged_reach = digest.beyond.last().map_or(0, |span| span.last);
        let last = flow.missing_upto(digest.aged.max(aged_reach));
        let mut missed = flow.missing_for(now).unwrap_or_default();
        if flow.retained.rounds.is_quiet(now) {
            // The peer had the offered messages at its previous round too, and no batch has arrived since.
            missed = missed.max(ROUND_DELAY);
        }
        let due = from_origin || missed >= patience(digest.key) && !is_coming;
        // A member that has answered `Gone` is not asked again, so that another one is.
        let may_have = flow.others.may_have(node, first, last) && flow.is_wanted();
        if first <= last && due && may_have && flow.others.begin_pull(now, first) {
            self.pull(node, digest.key, first, last);
        }
    }

    /// The answer to a member's digest, if it needs one.
    fn answer_digest(&self, node: NodeId, digest: &FlowDigest) -> Option<FlowDigest> {
        let flow = self.receiver.flows.get(&digest.key)?;
        if node == digest.key.origin {
            return flow.safety.is_some().then(|| flow.answer());
        }
        let stability = flow.retained.agreed();
        // A member that retains nothing sends no digests of its own, so the peer would wait for it in vain.
        // A digest that is itself an answer is answered only with a higher stability watermark.
        let upto = flow.held();
        let waited_for = flow.retained.is_empty() && digest.stability < upto;
        // This answer prompts the peer to send the destination set of messages that this node knows only by number.
        let waits = flow.dead_since.is_some() && flow.is_unaddressed();
        if digest.stability >= stability && (!digest.asks() || !waited_for && !waits) {
            return None;
        }
        let known = flow.newest_dest_set();
        let start = known.and_then(|known| Some(known.set.member(node)?.start));
        let mut answer = flow.answer();
        if digest.heard.is_empty() {
            // Only a peer that forwards claims itself is missing claims that it needs.
            answer.heard.clear();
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
    pub(crate) fn say_that_it_lags(&mut self, to: (NodeId, Epoch), digest: &FlowDigest) {
        let flow = self.receiver.flows.get(&digest.key);
        let known = flow.and_then(|flow| flow.newest_dest_set());
        let Some(known) = known.filter(|known| digest.version < known.set.version) else {
            return;
        };
        let evicted = known.set.evicted(to.0);
        if evicted.is_some_and(|e| e.epoch == to.1 && e.lags.is_some()) {
            let known = known.clone();
            self.announce(to, digest.key, known.set.version, &known.encoded);
        }
    }

    /// Pulls a flow that this node has never heard of, because its origin did not get as far as sending it here.
    pub(crate) fn pull_unknown(&mut self, now: Time, node: NodeId, digest: &FlowDigest) {
        let key = digest.key;
        self.ordering.hear_of_unknown(now, key);
        let over = self.receiver.is_forgotten(key) || self.receiver.finished.contains(key);
        // A quarantined flow is processed as soon as its incarnation is known.
        let quarantined = self.receiver.words.quarantined.is_announced(key);
        if digest.aged == 0 || over || quarantined || !self.repair.digests.is_due(now, key) {
            return;
        }
        if self.is_coming(now, key) {
            return;
        }
        if self.repair.digests.may_ask(now, key) {
            self.send_pull(node, key, (1, digest.aged), true);
        }
    }

    /// Whether a flow's missing messages are still arriving from its origin, possibly behind other frames.
    ///
    /// An origin sends to each member over reliable streams.
    /// As long as frames arrive on the stream, the rest follows, however late: the origin sends to one member after another, and either end may be waiting for a CPU.
    /// Pulling from another member would add load to busy machines and delay everything further.
    pub(crate) fn is_coming(&self, now: Time, key: FlowKey) -> bool {
        let flow = self.receiver.flows.get(&key);
        let comes_by_itself = flow.is_some_and(|flow| !spread::origin_keeps(flow.mode));
        if !key.flow.is_large() && !comes_by_itself {
            return false;
        }
        let peer = self.links.get(key.origin);
        let session = peer.and_then(|peer| peer.session.as_ref());
        let session = session.filter(|session| session.peer_epoch == key.epoch);
        let at =
            session.and_then(|session| session.stream(StreamName::of_flow(key.flow)).received_at());
        let silence = match key.flow.is_large() {
            true => LARGE_PATIENCE,
            false => CALM_DELAY,
        };
        let lately = at.is_some_and(|at| now < at + silence);
        lately && self.links.is_linked(key.origin)
    }

    /// Backs off this member's digests with some probability, if the peer has every message that this member has.
    pub(crate) fn weigh_interest(&mut self, now: Time, digest: &FlowDigest) {
        let Some(flow) = self.receiver.flows.get_mut(&digest.key) else {
            return;
        };
        if let Interest::LostOnceIn(times) = spread::of(flow.mode).on_equal_digest()
            && digest.upto >= flow.held()
            && self.rng.random_ratio(1, times)
        {
            flow.retained.rounds.lose_interest(now);
            self.digest_later(digest.key);
        }
    }
}

/// How long a message may be missing before it is pulled from another member, while the origin is silent.
fn patience(key: FlowKey) -> Duration {
    match key.flow.is_large() {
        true => LARGE_PATIENCE,
        false => ROUND_DELAY,
    }
}

impl Engine {
    /// Asks the peer that forwarded a batch for the batch's destination set, for the batch again, and for all missing messages before it.
    pub(crate) fn ask_for_set(&mut self, now: Time, node: NodeId, key: FlowKey, last: u64) {
        let own = key.origin == self.me.id;
        let over = self.receiver.is_forgotten(key) || self.receiver.finished.contains(key);
        if own || over || key.flow.is_large() {
            return;
        }
        self.repair.digests.expire(now);
        let first = self
            .receiver
            .flows
            .get(&key)
            .map_or(1, |flow| flow.held() + 1);
        if self.repair.digests.may_ask(now, key) {
            self.send_pull(node, key, (first, last), true);
        }
    }

    pub(crate) fn pull(&mut self, node: NodeId, key: FlowKey, first: u64, last: u64) {
        self.send_pull(node, key, (first, last), false);
    }

    pub(crate) fn send_pull(
        &mut self,
        node: NodeId,
        key: FlowKey,
        (first, last): (u64, u64),
        lacks_set: bool,
    ) {
        let first = first + u64::from(planted!(PullOneLate));
        if planted!(PullForgotten) || first > last {
            return;
        }
        let pull = Pull {
            key,
            first,
            last,
            lacks_set,
        };
        self.send_control_to(node, &Control::Pull(pull));
    }

    /// Handles a peer's pull.
    pub(crate) fn on_pull(
        &mut self,
        now: Time,
        node: NodeId,
        pull: &Pull,
    ) -> Result<(), &'static str> {
        if pull.first == 0 || pull.first > pull.last || pull.last > SEQ_MAX {
            return Err("a pull of impossible messages");
        }
        let Some(epoch) = self.links.incarnation_of_link(node) else {
            return Ok(());
        };
        if pull.lacks_set {
            // The set may have been announced before, but the peer had no room for it.
            self.links.forget_sets_at((node, epoch), pull.key);
        }
        if pull.key.origin == self.me.id {
            self.answer_own_pull(now, (node, epoch), pull);
            return Ok(());
        }
        let may_answer = self.may_answer_pull(node, pull.key);
        let Some(flow) = self.receiver.flows.get_mut(&pull.key) else {
            self.say_gone(node, *pull, Why::NotKept);
            return Ok(());
        };
        let known = flow.newest_dest_set();
        // In causal order, a peer that waits for messages which are not addressed to it has to be told so.
        let causal = flow.mode.order == Order::Causal;
        let meant = known.is_some_and(|known| {
            known.set.member(node).is_some() || known.set.evicted(node).is_some()
        });
        if !causal && !meant {
            self.say_gone(node, *pull, Why::NotKept);
            return Ok(());
        }
        // This node can tell that only if all requested messages were addressed to itself, and it has received them.
        let held = flow.held();
        let claim = flow.claim().filter(|_| pull.last <= held);
        let knows_all = claim.is_some_and(|claim| claim.from <= pull.first);
        let known = known.filter(|_| knows_all).map(|known| known.set.clone());
        if !may_answer || planted!(PullUnanswered) {
            return Ok(());
        }
        let wanted = flow.retained.take_wanted(now, (node, epoch), pull, held);
        let Some(Wanted {
            first,
            last,
            batches: wanted,
        }) = wanted
        else {
            return Ok(());
        };
        // Members that pull messages from each other which none of them has must not prolong the wait.
        if !wanted.is_empty() {
            flow.hear_of(now);
        }
        self.digest_later(pull.key);
        let last = wanted.first().map_or(last, |batch| batch.first - 1);
        let pull = Pull { last, ..*pull };
        if first == pull.first && first <= last {
            let why = known.map_or(Why::NotKept, |set| {
                set.why_not((node, epoch), (first, last))
            });
            self.say_gone(node, pull, why);
        }
        for batch in wanted {
            self.send_retained((node, epoch), pull.key, batch);
        }
        Ok(())
    }

    /// Tells a peer that this node has none of the requested messages, so that the peer asks another member.
    pub(crate) fn say_gone(&mut self, node: NodeId, pull: Pull, why: Why) {
        self.send_control_to(node, &Control::Gone(Gone { pull, why }));
    }

    /// Whether the session with a peer has room for the answer to a pull.
    /// However often the peer pulls, no more is queued for it than may be queued for any other peer.
    pub(crate) fn may_answer_pull(&self, node: NodeId, key: FlowKey) -> bool {
        let session = self.links.get(node).and_then(|peer| peer.session.as_ref());
        let (bytes_max, stream) = (
            self.limits.session_bytes_max / 2,
            StreamName::of_flow(key.flow),
        );
        session.is_none_or(|session| session.stream(stream).bytes() < bytes_max)
    }

    /// Handles a peer's answer that it has none of the requested messages.
    pub(crate) fn on_gone(&mut self, now: Time, node: NodeId, gone: &Gone) {
        let pull = &gone.pull;
        if let Some(flow) = self.receiver.flows.get_mut(&pull.key) {
            let (first, last) = (pull.first, pull.last);
            flow.others.on_gone(node, Span { first, last });
        }
        // If a member left and came back, only the origin is sure to know that it was a member before.
        let flow = self.receiver.flows.get(&pull.key);
        let member = flow.is_some_and(|flow| flow.inbox().is_some());
        let nothing_meant = match gone.why {
            Why::NotKept => false,
            Why::NotMeant => !member || node == pull.key.origin,
            Why::LeftOut => true,
        };
        if nothing_meant {
            let (first, last) = (pull.first, pull.last.min(SEQ_MAX));
            self.on_stranger(now, pull.key, Span { first, last });
        }
    }

    pub(crate) fn send_retained(
        &mut self,
        to: (NodeId, Epoch),
        key: FlowKey,
        batch: RetainedBatch,
    ) {
        let version = batch.known.set.version;
        self.announce_relayed(to, key, version, &batch.known.encoded);
        let cargo = Cargo::Relay {
            key,
            upto: batch.last,
            awaited: false,
        };
        let (head, body) = (batch.head, batch.body);
        let frame = OutFrame { head, body, cargo };
        let to = (to.0, to.1, StreamName::of_flow(key.flow));
        let pushed = self.links.push(self.me.epoch, to, frame, &mut self.out);
        if pushed.is_some() {
            self.repair.relayed += batch.last + 1 - batch.first;
        }
    }
}
