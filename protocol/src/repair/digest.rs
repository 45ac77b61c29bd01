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
//!
//! The origin's side is here too.
//! Usually the origin sends every batch to every member over reliable sessions, and only has to announce the stability watermark.
//! If it sends to some members only, it retains its batches until all have acknowledged them, sends digests to those that have not, and answers their pulls.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use rand::seq::SliceRandom;
use rolecast_membership::{Epoch, Membership, NodeId, Time};

use crate::api::FlowId;
use crate::canary::planted;
use crate::engine::Engine;
use crate::engine::due::Due;
use crate::receiver::FlowIn;
use crate::repair::rounds::Rounds;
use crate::repair::{RetainedBatch, spread};
use crate::sender::Sender;
use crate::wire::dest_set::{DestEvicted, DestMember};
use crate::wire::digest::{FlowDigest, Pull, Why};
use crate::wire::{Control, FlowKey, SEQ_MAX, encode_control};

/// The limit on a flow's retained bytes, in units of one window plus the batch that may exceed it.
/// The origin may send one unit above the stability watermark; the second one is for the heads of many small batches.
const RETAINED_WINDOWS: usize = 2;
/// The maximum number of evicted members that get a digest in one round.
const EVICTED_TOLD_MAX: usize = 8;
/// A pull for an unknown flow is repeated after this time.
const ASK_PATIENCE: Duration = Duration::from_millis(100);
/// How long the origin's bulk stream has to be silent before chunks are pulled from another member.
pub(crate) const LARGE_PATIENCE: Duration = Duration::from_millis(500);
/// The number of members that get a digest in one round while batches keep arriving.
const ROUND_WHILE_COMING: usize = 1;
/// How long an unknown large payload that a digest mentioned is remembered.
const FORWARDED_MAX: Duration = Duration::from_secs(10);
/// The maximum number of unknown flows with an outstanding pull.
const ASKED_MAX: usize = 1_024;
/// A frame with at most this many flows is not checked for duplicate entries.
pub(crate) const FEW: usize = 64;
/// The maximum total weight of the digests in one frame, which amounts to a few hundred kilobytes.
pub(crate) const WEIGHT_MAX: usize = 4_096;

/// The timer queue for digests, and the rate limits for pulls of unknown flows.
#[derive(Debug, Default)]
pub(crate) struct DueDigests {
    /// When to check each flow; an entry is valid only while it matches the deadline in the flow's `Rounds`.
    due: Due<FlowKey>,
    /// Unknown flows, with the time at which they were pulled.
    asked: BTreeMap<FlowKey, Time>,
    /// Unknown large payloads, with the time at which a digest first mentioned them.
    heard: BTreeMap<FlowKey, Time>,
}

impl DueDigests {
    /// When the next digest may be due.
    pub(crate) fn at(&self) -> Option<Time> {
        self.due.at()
    }

    /// Drops the expired entries for unknown flows.
    pub(crate) fn expire(&mut self, now: Time) {
        self.asked.retain(|_, at| now < *at + ASK_PATIENCE);
        self.heard.retain(|_, at| now < *at + FORWARDED_MAX);
    }

    /// Whether an unknown flow that a digest mentions should have arrived from its origin by this time.
    pub(crate) fn is_due(&mut self, now: Time, key: FlowKey) -> bool {
        if !key.flow.is_large() || self.heard.len() >= ASKED_MAX && !self.heard.contains_key(&key) {
            return true;
        }
        now >= *self.heard.entry(key).or_insert(now) + LARGE_PATIENCE
    }

    /// Whether an unknown flow may be pulled; if so, marks it as pulled.
    pub(crate) fn may_ask(&mut self, now: Time, key: FlowKey) -> bool {
        let may = self.asked.len() < ASKED_MAX && !self.asked.contains_key(&key);
        if may {
            self.asked.insert(key, now);
        }
        may
    }
}

/// Splits the digests for one peer into parts that each fit into a frame.
fn in_frames(digests: &[(NodeId, FlowDigest)]) -> impl Iterator<Item = &[(NodeId, FlowDigest)]> {
    let mut weight = 0;
    digests.chunk_by(move |(_, digest), (_, next)| {
        weight += digest.weight();
        let fits = weight + next.weight() <= WEIGHT_MAX;
        if !fits {
            weight = 0;
        }
        fits
    })
}

impl Engine {
    /// Retains a batch that was received for the first time.
    pub(crate) fn retain(&mut self, now: Time, key: FlowKey, batch: RetainedBatch) {
        if planted!(NotRetained) {
            return;
        }
        let window = self.limits.flow_window_bytes + self.limits.batch_bytes_max();
        let bytes_max = RETAINED_WINDOWS * window;
        if let Some(flow) = self.receiver.flows.get_mut(&key) {
            flow.retained.keep(now, batch, bytes_max);
            // The sender of an isolated or k-safe message is waiting for its acknowledgement.
            match flow.retained.rounds.is_streaming(now) && flow.mode.k_safe <= 1 {
                true => self.receiver.acks.put_off(now, key.origin),
                false => self.receiver.acks.hold_to(key.origin),
            }
            self.digest_later(key);
        }
    }

    /// The anti-entropy timer of a flow, whether this node sends or receives it.
    fn rounds_mut(&mut self, key: FlowKey) -> Option<&mut Rounds> {
        if key.origin != self.me.id {
            let flow = self.receiver.flows.get_mut(&key);
            return flow.map(|flow| &mut flow.retained.rounds);
        }
        let present = key.epoch == self.me.epoch;
        let own = self.sender.flows.get_mut(&key.flow).filter(|_| present);
        own.map(|flow| &mut flow.retained.rounds)
    }

    /// Updates the timer queue with the time of a flow's next round.
    pub(crate) fn digest_later(&mut self, key: FlowKey) {
        if let Some(change) = self.rounds_mut(key).and_then(Rounds::look_later) {
            self.repair.digests.due.change(key, change);
        }
    }

    /// Schedules digests after a link to `node` came up: the peer may miss messages, or know that they are stable.
    pub(crate) fn digest_to(&mut self, now: Time, node: NodeId) {
        let concerned = |flow: &FlowIn| {
            let known = flow.newest_dest_set();
            flow.key.origin == node || known.is_some_and(|k| k.set.member(node).is_some())
        };
        let flows = self.receiver.flows.values_mut();
        for flow in flows.filter(|flow| !flow.retained.is_empty() && concerned(flow)) {
            flow.retained.on_news(now);
            if let Some(change) = flow.retained.rounds.look_later() {
                self.repair.digests.due.change(flow.key, change);
            }
        }
        self.own_digests_to(now, node);
    }

    /// Sends the digests that are due, one frame to each peer.
    pub(crate) fn send_due_digests(&mut self, now: Time) {
        let mut digests = Vec::new();
        while let Some((at, key)) = self.repair.digests.due.take(now) {
            self.raise_stability(key);
            if self.rounds_mut(key).is_some_and(|rounds| rounds.look(at)) {
                match key.origin == self.me.id {
                    true => self.put_own_digests_of(now, key, &mut digests),
                    false => self.put_digests_of(now, key, &mut digests),
                }
            }
            self.digest_later(key);
        }
        if planted!(DigestsSilent) {
            return;
        }
        digests.sort_by_key(|&(node, _)| node);
        self.send_digests(&digests);
    }

    /// Sends digests, one frame to each peer; `digests` must be grouped by peer.
    ///
    /// Most frames are the same for all peers, and are encoded once.
    pub(crate) fn send_digests(&mut self, digests: &[(NodeId, FlowDigest)]) {
        let mut written: Option<(&[(NodeId, FlowDigest)], Bytes)> = None;
        let to_one = digests.chunk_by(|a, b| a.0 == b.0);
        for of_one in to_one.flat_map(in_frames) {
            let said = || of_one.iter().map(|(_, digest)| digest);
            let same = |before: &[(NodeId, FlowDigest)]| before.iter().map(|(_, d)| d).eq(said());
            let frame = match written.take() {
                Some((before, frame)) if same(before) => frame,
                _ => encode_control(&Control::Digest(said().cloned().collect())),
            };
            self.send_written_to(of_one[0].0, &frame);
            written = Some((of_one, frame));
        }
    }

    /// Runs one round for a received flow, and appends its digests to `digests`.
    fn put_digests_of(&mut self, now: Time, key: FlowKey, digests: &mut Vec<(NodeId, FlowDigest)>) {
        let evicted = self.evicted_to_tell(key);
        let origin = self.links.is_linked(key.origin).then_some(key.origin);
        // Members do not pull what is still arriving from the origin, but this node cannot tell for which members that holds.
        let is_coming = self.is_coming(now, key);
        let flow = self.receiver.flows.get_mut(&key).expect("it is due");
        let more_comes = is_coming || flow.retained.rounds.is_streaming(now);
        let few = more_comes.then_some(ROUND_WHILE_COMING);
        let upto = flow.held();
        let mut beyond = flow.beyond();
        let reach = beyond.last().map_or(upto, |span| span.last);
        // A member that waits to learn which members hold a message sends its digest anyway.
        let waits = flow.safety.as_ref().is_some_and(|s| s.needs_words());
        if !waits && flow.retained.has_no_offer() {
            flow.retained.rounds.begin(now, (upto, reach));
            return;
        }
        let count = few.unwrap_or(spread::of(flow.mode).on_round());
        let known = flow.newest_dest_set().map(|known| known.set.clone());
        let members = known.as_ref().map_or(&[][..], |set| &set.members);
        let (me, peers, membership) = (self.me.id, &self.links, &self.group.membership);
        let reachable = |place: usize| {
            let &DestMember {
                node, epoch, start, ..
            } = &members[place];
            let other = node != me && node != key.origin;
            let peer = peers.get(node).filter(|peer| other && peer.is_linked())?;
            (!is_over((peer.dead_epoch, membership), node, epoch)).then_some((node, epoch, start))
        };
        let own = || members.partition_point(|member| member.node < me);
        let turns = &mut flow.turns;
        let targets = turns.take_reachable(own, members.len(), count, reachable);
        self.say_who_is_meant(key, &targets);
        let flow = self.receiver.flows.get_mut(&key).expect("it is due");
        let targets = targets.into_iter().map(|(node, _, start)| (node, start));
        let mut targets: Vec<(NodeId, u64)> = targets.collect();
        // While batches arrive they carry the stability watermark; afterwards the origin has to be asked for it.
        let asks = flow.retained.rounds.is_stuck() || !flow.is_wanted();
        targets.extend(origin.filter(|_| asks).map(|o| (o, 1)));
        let (aged, aged_reach) = flow.retained.rounds.begin(now, (upto, reach));
        beyond.retain(|span| span.last <= aged_reach);
        let digest = FlowDigest {
            key,
            version: flow.newest_version(),
            upto,
            aged,
            beyond,
            stability: flow.retained.agreed(),
            claim: flow.claim(),
            heard: match flow.retained.rounds.is_stuck() {
                true => flow.forwarded_claims(),
                false => Vec::new(),
            },
        };
        let targets = targets.into_iter();
        digests.extend(targets.map(|(node, start)| (node, digest.clone().since(start))));
        // An evicted member may still miss messages that were sent before its eviction.
        let evicted = evicted.into_iter();
        digests.extend(evicted.map(|evicted| (evicted.node, digest_for(&evicted, &digest))));
    }

    /// Selects the evicted members that get a digest in this round.
    fn evicted_to_tell(&mut self, key: FlowKey) -> Vec<DestEvicted> {
        let evicted = self.receiver.flows.get(&key).map(FlowIn::left_out);
        let evicted = evicted.into_iter().flatten();
        let evicted = evicted
            .filter(|evicted| self.links.is_linked(evicted.node) && evicted.node != self.me.id);
        let mut evicted: Vec<DestEvicted> = evicted.copied().collect();
        if evicted.len() > EVICTED_TOLD_MAX {
            // A random choice reaches each of them eventually.
            evicted.shuffle(&mut self.rng);
            evicted.truncate(EVICTED_TOLD_MAX);
        }
        evicted
    }

    /// Sends the newest destination set of a dead origin's flow to members that have been behind for long and may be unable to pull.
    ///
    /// A live origin sends them the set itself.
    fn say_who_is_meant(&mut self, key: FlowKey, targets: &[(NodeId, Epoch, u64)]) {
        let flow = &self.receiver.flows[&key];
        let known = flow.newest_dest_set();
        let Some(known) = known.filter(|_| flow.dead_since.is_some()) else {
            return;
        };
        let is_behind = |&&(node, epoch, start): &&(NodeId, Epoch, u64)| {
            let told = flow.others.told_by(node, epoch);
            let knows = flow.others.knows_set(node, epoch, known.set.version);
            start <= flow.held() && told < flow.held() && !knows
        };
        let behind = targets.iter().filter(is_behind);
        let behind = behind.filter(|_| flow.retained.rounds.is_stuck_for_long());
        let behind: Vec<(NodeId, Epoch)> = behind.map(|&(node, epoch, _)| (node, epoch)).collect();
        let known = known.clone();
        for to in behind {
            self.announce(to, key, known.set.version, &known.encoded);
        }
    }

    /// The members of a flow other than this node and the origin.
    pub(crate) fn members_beside(&self, key: FlowKey) -> impl Iterator<Item = &DestMember> + '_ {
        let known = self
            .receiver
            .flows
            .get(&key)
            .and_then(FlowIn::newest_dest_set);
        let members = known.map_or(&[][..], |known| &known.set.members).iter();
        members.filter(move |member| member.node != self.me.id && member.node != key.origin)
    }

    /// Whether an incarnation of another node is known to have ended.
    pub(crate) fn is_over(&self, node: NodeId, epoch: Epoch) -> bool {
        is_over(
            (self.links.dead_epoch(node), &self.group.membership),
            node,
            epoch,
        )
    }

    /// Raises a flow's stability watermarks to what every member has reported.
    ///
    /// Members that are down need no messages.
    /// That they are down is only this node's view, so it affects the local watermark but not the agreed one, which others are told.
    fn raise_stability(&mut self, key: FlowKey) {
        let Some(flow) = self.receiver.flows.get(&key) else {
            return;
        };
        let one_high = u64::from(planted!(WatermarkOneHigh));
        let behind_holes = flow.kept_behind_holes();
        // If there are more holes than a digest has SACK ranges, only the origin knows whether members have the messages beyond all of them.
        let told = behind_holes.as_ref().and_then(|behind| behind.last());
        let upto = told.map_or(flow.awaits_nothing_upto(), |span| span.last);
        let mut stability = self.stability_here(flow, upto);
        let mut agreed = stability;
        for member in self.members_beside(key) {
            let told = flow.known_to_have(member.node, member.epoch);
            let mut told = told.max(member.start - 1);
            let counts = told > 0 || !planted!(WatermarkOfSome);
            if told < agreed && counts {
                agreed = told;
            }
            if let Some(behind) = &behind_holes
                && flow.has_as_much(member.node, member.epoch, behind)
            {
                told = upto;
            }
            if told < stability && counts && !self.is_over(member.node, member.epoch) {
                stability = told;
            }
            // `agreed` never exceeds `stability`, so neither watermark can rise.
            if stability + one_high <= flow.retained.agreed() {
                return;
            }
        }
        let [stability, agreed] =
            [stability, agreed].map(|stability| upto.min(stability + one_high));
        if let Some(flow) = self.receiver.flows.get_mut(&key) {
            flow.retained.agree(agreed);
            flow.retained.rise(stability);
        }
    }

    /// Caps a stability watermark at what this node may release.
    /// An evicted member still needs the messages sent before its eviction, although the origin does not wait for it.
    fn stability_here(&self, flow: &FlowIn, stability: u64) -> u64 {
        let mut stability = stability.min(flow.awaits_nothing_upto());
        // A member that was evicted from a large payload needs no more of it.
        let evicted = flow.left_out().filter(|_| flow.large.is_none());
        // An origin that evicted itself as a slow receiver still has its own messages.
        for evicted in evicted.filter(|evicted| evicted.node != flow.key.origin) {
            let told = flow.known_to_have(evicted.node, evicted.epoch);
            let told = told.max(evicted.start - 1).max(flow.retained.stability());
            let behind = told < stability.min(evicted.upto);
            if behind && evicted.node != self.me.id && !self.is_over(evicted.node, evicted.epoch) {
                stability = told;
            }
        }
        stability
    }

    /// Handles a stability watermark from a peer that knows this version of the destination set.
    pub(crate) fn on_stability(&mut self, key: FlowKey, version: u32, stability: u64) {
        let flow = self.receiver.flows.get(&key);
        // Most reports repeat the known watermark.
        let flow = flow.filter(|flow| !flow.retained.has_agreed(stability));
        // A later version of the set may evict members that this node does not know to be evicted.
        let Some(flow) = flow.filter(|flow| version <= flow.newest_version()) else {
            return;
        };
        let stability = self.stability_here(flow, stability);
        if let Some(flow) = self.receiver.flows.get_mut(&key) {
            flow.retained.agree(stability);
            self.digest_later(key);
        }
    }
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

/// Whether an incarnation of another node is known to have ended, according to the links and the membership.
pub(crate) fn is_over(
    (ended, membership): (Option<Epoch>, &Membership),
    node: NodeId,
    epoch: Epoch,
) -> bool {
    let member = membership.member(node);
    member.is_some_and(|m| m.record.identity.epoch > epoch) || ended >= Some(epoch)
}

impl Sender {
    /// The number of the flow of the large payload that was sent last.
    pub(crate) fn last_large_flow(&self) -> u32 {
        FlowId::large(self.last_large).map_or(u32::MAX, |flow| flow.0)
    }
}

impl Engine {
    /// Runs one round for a flow of this node: appends digests for some of the members that have not acknowledged every message.
    pub(crate) fn put_own_digests_of(
        &mut self,
        now: Time,
        key: FlowKey,
        digests: &mut Vec<(NodeId, FlowDigest)>,
    ) {
        let flow = &self.sender.flows[&key.flow];
        let behind = flow.behind().filter(|&(node, epoch, _)| {
            node != self.me.id && self.links.is_linked(node) && !self.is_over(node, epoch)
        });
        let behind: Vec<(NodeId, u64)> = behind.map(|(node, _, start)| (node, start)).collect();
        let own = behind.partition_point(|&(node, _)| node < self.me.id);
        let flow = self.sender.flows.get_mut(&key.flow).expect("it is due");
        let (upto, stability) = (flow.next() - 1, flow.stability());
        let version = flow.version();
        let count = spread::of(flow.mode).on_round();
        let targets = flow.turns.take(own, &behind, count);
        let digest = FlowDigest {
            key,
            version,
            upto,
            aged: flow.retained.rounds.begin(now, (upto, upto)).0,
            beyond: Vec::new(),
            stability,
            claim: flow.safety.as_ref().map(|own| own.safety.claim()),
            heard: Vec::new(),
        };
        if planted!(OriginSilent) {
            return;
        }
        let targets = targets.into_iter();
        digests.extend(targets.map(|(node, start)| (node, digest.clone().since(start))));
    }

    /// Schedules digests of this node's flows after a link to `node` came up: the peer may miss batches that were not sent to it.
    pub(crate) fn own_digests_to(&mut self, now: Time, node: NodeId) {
        let keeping = self.sender.flows.values_mut();
        let keeping = keeping.filter(|flow| !flow.retained.is_empty());
        let mut concerned = Vec::new();
        for flow in keeping.filter(|flow| flow.registration_of(node).is_some()) {
            flow.retained.on_news(now);
            concerned.push(flow.id);
        }
        for id in concerned {
            self.digest_later(self.own_key(id));
        }
    }

    /// Sends the current destination set to a member, or former member, that retains stable batches and knows only an older set.
    ///
    /// Without the set it cannot tell whether the batches are still needed by members that were evicted meanwhile, or that died before it joined.
    pub(crate) fn say_who_is_meant_now(&mut self, to: (NodeId, Epoch), digest: &FlowDigest) {
        let key = digest.key;
        let room = self.may_answer_pull(to.0, key);
        let flow = self.sender.flows.get_mut(&key.flow).filter(|_| room);
        let Some(flow) = flow.filter(|flow| {
            let keeps = digest.asks() && digest.stability < flow.stability();
            key.epoch == self.me.epoch && keeps && digest.version < flow.version()
        }) else {
            return;
        };
        let (version, announcement) = flow.announcement(key);
        self.announce(to, key, version, &announcement);
    }

    /// Sends the current destination set, and thus its start, to a member that pulled messages which are not addressed to it.
    ///
    /// The member dropped the role and registered it again, and the messages in between went to others.
    /// Without the set it would repeat the pull forever.
    fn say_from_where(&mut self, to: (NodeId, Epoch), key: FlowKey) {
        let flow = self.sender.flows.get_mut(&key.flow);
        if let Some(flow) = flow.filter(|flow| flow.registration_of(to.0).is_some()) {
            let (version, announcement) = flow.announcement(key);
            self.announce(to, key, version, &announcement);
        }
    }

    /// The origin's answer to the digest of a member that retains messages, when no later batch brings it the stability watermark.
    pub(crate) fn answer_as_origin(&self, digest: &FlowDigest) -> Option<FlowDigest> {
        let present = digest.key.epoch == self.me.epoch;
        let Some(flow) = self.sender.flows.get(&digest.key.flow) else {
            let over =
                digest.key.flow.is_large() && digest.key.flow.0 <= self.sender.last_large_flow();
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
            heard: heard().filter(|_| waits).unwrap_or_default(),
            ..FlowDigest::of_stability(digest.key, flow.version(), flow.stability())
        })
    }

    /// Answers a pull for a flow of this node.
    /// Batches are sent only if the origin retains them; otherwise the session delivers them anyway.
    pub(crate) fn answer_own_pull(&mut self, now: Time, to: (NodeId, Epoch), pull: &Pull) {
        if pull.key.epoch < self.me.epoch {
            self.say_gone(to.0, *pull, Why::NotKept);
            return;
        }
        let present = pull.key.epoch == self.me.epoch;
        let may_answer = self.may_answer_pull(to.0, pull.key);
        let flow = self.sender.flows.get_mut(&pull.key.flow);
        let Some(flow) = flow.filter(|_| present) else {
            return;
        };
        let is_meant = flow.is_meant(to, pull.last);
        // The requester may be in a later incarnation than its link shows.
        let later = |(node, epoch)| node == to.0 && epoch > to.1;
        let in_later_incarnation = flow.members().any(later);
        let keeps = spread::origin_keeps(flow.mode);
        let mut gone = !is_meant;
        let mut wanted = Vec::new();
        if keeps {
            if !may_answer || planted!(PullUnanswered) {
                return;
            }
            // A member that has dropped the role since may still be needed as one of the k holders.
            let held = flow.next() - 1;
            let kept = flow.retained.take_wanted(now, to, pull, held);
            let Some(kept) = kept else { return };
            gone = !is_meant && kept.batches.is_empty() && kept.first == pull.first;
            wanted = kept.batches;
            self.digest_later(pull.key);
        }
        if gone {
            let why = match in_later_incarnation {
                true => Why::NotKept,
                false => Why::NotMeant,
            };
            self.say_gone(to.0, *pull, why);
            if keeps {
                self.say_from_where(to, pull.key);
            }
        }
        for batch in wanted {
            self.send_retained(to, pull.key, batch);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::FlowId;
    use crate::wire::digest::{Claim, FORWARDED_MAX, Forwarded};

    #[test]
    fn digests_are_cut_into_frames_that_are_taken() {
        let node = |number| NodeId::from_bytes([number; 32]);
        let key = |flow| FlowKey {
            origin: node(1),
            epoch: Epoch(1),
            flow: FlowId(flow),
        };
        let heard = Forwarded {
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
            heard: vec![heard; FORWARDED_MAX],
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
