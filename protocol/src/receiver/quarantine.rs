//! Quarantine of frames that peers forward for unknown incarnations, and the limit on the flows that one peer may announce.
//!
//! Members forward each other's messages, so a frame may name an origin that this node does not know.
//! For a peer's own flows, the session with the peer proves that the incarnation exists.
//! An incarnation of a third node is known if it is or was a member, has had a link to this node, or is confirmed by another member on request.
//! Until then its frames are quarantined.
//! Delivering them at once would let a member invent messages in the name of a node that never existed.
//! Dropping them would lose forwarded messages of a sender that this node has not heard of yet.
//! A peer that forwards frames of an incarnation which no member confirms is disconnected.
//!
//! The quarantine has a size limit for each peer.
//! A frame beyond the limit is refused with the rest of its stream, and the peer repeats them once the incarnation is known.
//!
//! No node keeps a list of another node's earlier incarnations.
//! Their messages circulate for a while after they end and are then forgotten, so an announcement that arrives much later is ignored.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use rand::seq::IteratorRandom;
use rolecast_membership::{NodeId, Time};

use crate::api::Origin;
use crate::context::Context;
use crate::link::stream::StreamName;
use crate::receiver::large::Stage;
use crate::receiver::{FLOWS_IN_MAX, Receiver};
use crate::wire::{FlowKey, SEQ_MAX};

/// The frames that peers have forwarded for unknown incarnations.
#[derive(Debug, Default)]
pub(crate) struct Quarantine {
    /// Keyed by the unknown incarnation, then by the incarnation of the forwarding peer.
    incarnations: BTreeMap<Origin, BTreeMap<Origin, QuarantinedFrames>>,
    /// The quarantined bytes of each peer that has any.
    bytes: BTreeMap<NodeId, usize>,
    total_bytes: usize,
    /// The peers that have to repeat a stream for which there was no room.
    refused: BTreeSet<NodeId>,
}

/// A frame as received, and the stream on which it arrived.
type Frame = (StreamName, Bytes);

/// The frames that one peer has forwarded for one unknown incarnation.
#[derive(Debug)]
pub(crate) struct QuarantinedFrames {
    since: Time,
    /// The flows that the peer announced, each with the last message that the peer skipped, or 0.
    flows: BTreeMap<FlowKey, u64>,
    /// In order of arrival.
    frames: Vec<Frame>,
    /// When to ask again whether the incarnation exists; `retry_interval` is the current retry interval.
    ask_at: Time,
    retry_interval: Duration,
}

/// The outcome of quarantining a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum QuarantineOutcome {
    /// The frame is kept, and is this peer's first one for this incarnation.
    First,
    /// The frame is kept behind earlier ones.
    Kept,
    /// There is no room for the frame.
    NoRoom,
}

impl Quarantine {
    pub(crate) fn is_empty(&self) -> bool {
        self.incarnations.is_empty()
    }

    /// The total of quarantined bytes.
    #[cfg(test)]
    pub(crate) fn bytes(&self) -> usize {
        self.total_bytes
    }

    /// The quarantined bytes of the peer that has the most.
    pub(crate) fn bytes_max(&self) -> usize {
        self.bytes.values().copied().max().unwrap_or(0)
    }

    /// Whether this peer's announcement of this flow is quarantined.
    pub(crate) fn holds(&self, from: Origin, key: FlowKey) -> bool {
        let held = self.incarnations.get(&key.origin());
        let held = held.and_then(|held| held.get(&from));
        held.is_some_and(|held| held.flows.contains_key(&key))
    }

    /// Whether any peer's announcement of this flow is quarantined.
    pub(crate) fn is_announced(&self, key: FlowKey) -> bool {
        let held = self.incarnations.get(&key.origin()).into_iter().flatten();
        held.into_iter()
            .any(|(_, held)| held.flows.contains_key(&key))
    }

    /// Quarantines a frame that announces a flow of an unknown incarnation; `bytes_max` is the limit for one peer.
    pub(crate) fn announce(
        &mut self,
        now: Time,
        from: Origin,
        key: FlowKey,
        frame: Frame,
        bytes_max: usize,
    ) -> QuarantineOutcome {
        let cost = cost_bytes(&frame.1);
        let incarnations = self
            .incarnations
            .values()
            .filter(|held| held.contains_key(&from));
        let known = self.incarnations.get(&key.origin());
        let first = known.is_none_or(|held| !held.contains_key(&from));
        let too_many = first && incarnations.count() >= INCARNATIONS_MAX;
        if too_many || !self.has_room(from.node, cost, bytes_max) {
            return QuarantineOutcome::NoRoom;
        }
        let held = self.incarnations.entry(key.origin()).or_default();
        let held = held.entry(from).or_insert_with(|| QuarantinedFrames {
            since: now,
            flows: BTreeMap::new(),
            frames: Vec::new(),
            ask_at: now + ASK_AGAIN,
            retry_interval: ASK_AGAIN,
        });
        held.flows.entry(key).or_default();
        held.frames.push(frame);
        self.count_in(from, cost);
        if first {
            QuarantineOutcome::First
        } else {
            QuarantineOutcome::Kept
        }
    }

    /// Quarantines a further frame of a flow that this peer announced.
    pub(crate) fn follow(
        &mut self,
        from: Origin,
        key: FlowKey,
        frame: Frame,
        bytes_max: usize,
    ) -> QuarantineOutcome {
        let cost = cost_bytes(&frame.1);
        let fits = self.has_room(from.node, cost, bytes_max);
        let Some(held) = self.frames_of(from, key).filter(|_| fits) else {
            return QuarantineOutcome::NoRoom;
        };
        held.frames.push(frame);
        self.count_in(from, cost);
        QuarantineOutcome::Kept
    }

    /// Records that a peer has skipped the messages up to `upto` of a flow that it announced.
    fn skip(&mut self, from: Origin, key: FlowKey, upto: u64) {
        let held = self.frames_of(from, key);
        if let Some(missed) = held.and_then(|held| held.flows.get_mut(&key)) {
            *missed = upto.max(*missed);
        }
    }

    fn frames_of(&mut self, from: Origin, key: FlowKey) -> Option<&mut QuarantinedFrames> {
        self.incarnations.get_mut(&key.origin())?.get_mut(&from)
    }

    /// Records that a stream of this peer is ignored until some of the peer's frames leave the quarantine.
    pub(crate) fn on_refused(&mut self, node: NodeId) {
        self.refused.insert(node);
    }

    /// Whether this peer has to repeat a stream; returns `true` only once for each refusal.
    pub(crate) fn take_refusal(&mut self, node: NodeId) -> bool {
        self.refused.remove(&node)
    }

    fn has_room(&self, node: NodeId, cost: usize, bytes_max: usize) -> bool {
        let bytes = self.bytes.get(&node).copied().unwrap_or(0) + cost;
        let is_room = self.total_bytes + cost <= BYTES_MAX || bytes <= SHARE_BYTES;
        bytes <= bytes_max && is_room
    }

    fn count_in(&mut self, from: Origin, cost: usize) {
        *self.bytes.entry(from.node).or_default() += cost;
        self.total_bytes += cost;
    }

    /// Removes and returns the frames of the incarnations that have become known.
    pub(crate) fn take_known(
        &mut self,
        is_known: impl Fn(Origin) -> bool,
    ) -> Vec<(Origin, QuarantinedFrames)> {
        let known = self
            .incarnations
            .keys()
            .copied()
            .filter(|&incarnation| is_known(incarnation));
        let known: Vec<Origin> = known.collect();
        let held = known
            .iter()
            .filter_map(|incarnation| self.incarnations.remove(incarnation));
        let held: Vec<_> = held.flatten().collect();
        self.count_out(&held);
        held
    }

    /// Drops the entries that have waited for `UNKNOWN_MAX`; returns the unknown incarnation and the forwarding peer of each.
    fn take_overdue(&mut self, now: Time) -> Vec<(Origin, Origin)> {
        let mut overdue = Vec::new();
        for (&incarnation, held) in &self.incarnations {
            let late = held
                .iter()
                .filter(|(_, held)| held.since + UNKNOWN_MAX <= now);
            overdue.extend(late.map(|(&from, _)| (incarnation, from)));
        }
        for (incarnation, from) in &overdue {
            let held = self.incarnations.get_mut(incarnation);
            let held = held.and_then(|held| held.remove(from));
            self.count_out(&[(*from, held.expect("overdue frames are still quarantined"))]);
        }
        self.incarnations.retain(|_, held| !held.is_empty());
        overdue
    }

    fn count_out(&mut self, held: &[(Origin, QuarantinedFrames)]) {
        for (from, held) in held {
            let cost: usize = held.frames.iter().map(|(_, frame)| cost_bytes(frame)).sum();
            if let Some(bytes) = self.bytes.get_mut(&from.node) {
                *bytes -= cost;
            }
            self.total_bytes -= cost;
        }
        self.bytes.retain(|_, bytes| *bytes > 0);
    }

    /// Drops all frames; returns the incarnations that were awaited.
    pub(crate) fn clear(&mut self) -> Vec<Origin> {
        let quarantined = std::mem::take(self);
        quarantined.incarnations.into_keys().collect()
    }

    /// Whether any frame is quarantined for this incarnation.
    pub(crate) fn awaits(&self, incarnation: Origin) -> bool {
        self.incarnations.contains_key(&incarnation)
    }

    /// The incarnations for which a retry of the query is due, grouped by the peer that forwarded their frames.
    fn due_queries(&mut self, now: Time) -> BTreeMap<NodeId, Vec<Origin>> {
        let mut due: BTreeMap<NodeId, Vec<Origin>> = BTreeMap::new();
        for (&incarnation, held) in &mut self.incarnations {
            for (from, held) in held.iter_mut().filter(|(_, held)| held.ask_at <= now) {
                held.retry_interval = (2 * held.retry_interval).min(ASK_AT_LEAST_EVERY);
                held.ask_at = now + held.retry_interval;
                due.entry(from.node).or_default().push(incarnation);
            }
        }
        due
    }
}

impl QuarantinedFrames {
    /// The frames in order of arrival, and the flows with skipped messages, each with the last message skipped.
    pub(crate) fn into_parts(self) -> (Vec<Frame>, Vec<(FlowKey, u64)>) {
        let missed = self.flows.into_iter().filter(|&(_, upto)| upto > 0);
        (self.frames, missed.collect())
    }
}

fn cost_bytes(frame: &Bytes) -> usize {
    frame.len() + OVERHEAD_BYTES
}

/// Admission of announced flows: the quarantine, and the number of flows that each peer has announced.
#[derive(Debug, Default)]
pub(crate) struct Admission {
    pub(crate) quarantined: Quarantine,
    /// The membership's count of learned incarnations when the quarantine was last checked.
    learned: u64,
    /// How many flows each peer has announced; an overestimate until the next recount.
    announced: BTreeMap<NodeId, usize>,
}

impl Admission {
    /// Stops counting a flow against the peer that announced it.
    pub(super) fn on_forgotten(&mut self, announcer: NodeId) {
        if let Some(count) = self.announced.get_mut(&announcer) {
            *count = count.saturating_sub(1);
        }
    }
}

impl Receiver {
    /// Records that a peer has skipped messages of flows whose announcements are quarantined.
    pub(crate) fn quarantines_skipped(&mut self, from: Origin, flows: &[(FlowKey, u64)]) {
        for &(key, upto) in flows {
            let upto = upto.min(SEQ_MAX);
            self.admission.quarantined.skip(from, key, upto);
        }
    }

    /// Whether a peer may announce one more flow; if so, counts it.
    ///
    /// # Errors
    /// The peer is at its limit and the flow is one of its own.
    pub(super) fn may_announce(
        &mut self,
        announcer: NodeId,
        key: FlowKey,
    ) -> Result<bool, &'static str> {
        let announced = self.admission.announced.entry(announcer).or_default();
        if *announced >= FLOWS_PER_PEER_MAX {
            return if key.origin == announcer {
                Err("one flow too many")
            } else {
                Ok(false)
            };
        }
        // Flows that others announce must not crowd out one that its origin announces.
        if self.flows.len() >= FLOWS_IN_MAX && key.origin != announcer {
            return Ok(false);
        }
        *announced += 1;
        Ok(true)
    }

    /// Recounts the flows that each peer has announced.
    /// Large payloads that have ended do not count, since their origins cannot limit their number.
    pub(super) fn count_announced(&mut self) {
        let over = |stage| stage != Stage::Open;
        let lasting = self.flows.values().filter(|flow| {
            let large = flow.large.as_ref();
            large.is_none_or(|large| !over(large.stage))
        });
        self.admission.announced.clear();
        for flow in lasting {
            *self.admission.announced.entry(flow.announcer).or_default() += 1;
        }
    }

    /// Quarantines a flow's announcement if its incarnation is unknown, and drops it if the incarnation ended long ago.
    /// Returns `true` in both cases.
    ///
    /// # Errors
    /// The peer's earlier frames fill the quarantine.
    pub(super) fn quarantines_set(
        &mut self,
        cx: &mut Context,
        now: Time,
        from: Origin,
        key: FlowKey,
        frame: &Bytes,
    ) -> Result<bool, &'static str> {
        if cx.group.is_origin_known(from.node, key) {
            let time = OUTLIVED_TIMES * cx.limits.forget_after;
            let late =
                from.node != key.origin && cx.links.is_superseded_for(key.origin, key.epoch, time);
            if late {
                self.forgotten.insert_incarnation(key.origin, key.epoch);
            }
            return Ok(late);
        }
        let stream = StreamName::of_flow(key.flow);
        let frame = (stream, frame.clone());
        let bytes_max = quarantined_bytes_max(cx);
        let quarantined = &mut self.admission.quarantined;
        match quarantined.announce(now, from, key, frame, bytes_max) {
            QuarantineOutcome::First => {
                let incarnation = (key.origin, key.epoch);
                cx.group
                    .membership
                    .ask_about(now, from.node, &[incarnation]);
            }
            QuarantineOutcome::NoRoom if quarantined.bytes.contains_key(&from.node) => {
                return Err(QUARANTINE_FULL);
            }
            // An announcement that does not fit by itself is dropped, because waiting would make no room for it.
            QuarantineOutcome::NoRoom | QuarantineOutcome::Kept => {}
        }
        Ok(true)
    }

    /// Quarantines a frame if it follows a quarantined announcement; returns whether it does.
    ///
    /// # Errors
    /// The frame does not fit.
    pub(crate) fn quarantines(
        &mut self,
        cx: &Context,
        from: Origin,
        stream: StreamName,
        key: FlowKey,
        frame: &Bytes,
    ) -> Result<bool, &'static str> {
        let quarantined = &mut self.admission.quarantined;
        if !quarantined.holds(from, key) {
            return Ok(false);
        }
        let frame = (stream, frame.clone());
        match quarantined.follow(from, key, frame, quarantined_bytes_max(cx)) {
            QuarantineOutcome::NoRoom => Err(QUARANTINE_FULL),
            QuarantineOutcome::First | QuarantineOutcome::Kept => Ok(true),
        }
    }

    /// Whether the membership has learned of another incarnation since the last call, while frames are quarantined.
    pub(crate) fn may_release_quarantined(&mut self, cx: &Context) -> bool {
        let learned = cx.group.membership.incarnations_learned();
        let before = std::mem::replace(&mut self.admission.learned, learned);
        learned != before && !self.admission.quarantined.is_empty()
    }

    /// Asks again about the incarnations in quarantine, and disconnects the peers whose frames have been there for too long.
    pub(crate) fn tick_quarantine(&mut self, cx: &mut Context, now: Time) {
        if self.admission.quarantined.is_empty() {
            return;
        }
        for (incarnation, from) in self.admission.quarantined.take_overdue(now) {
            if !self.admission.quarantined.awaits(incarnation) {
                cx.group
                    .membership
                    .stop_asking(incarnation.node, incarnation.epoch);
            }
            // A peer that is unreachable, or in another incarnation, had no chance to answer.
            if cx.links.incarnation_of_link(from.node) == Some(from.epoch) {
                cx.link_layer().disconnect_for_violation(
                    now,
                    from.node,
                    "frames of an incarnation that no member knows",
                );
            }
            if self.admission.quarantined.take_refusal(from.node) {
                cx.link_layer().force_resume(now, from.node);
            }
        }
        for (from, incarnations) in self.admission.quarantined.due_queries(now) {
            let incarnations: Vec<_> = incarnations
                .iter()
                .map(|incarnation| (incarnation.node, incarnation.epoch))
                .collect();
            cx.group.membership.ask_about(now, from, &incarnations);
            let others = cx.links.linked().map(|(node, _)| node);
            let other = others.filter(|&node| node != from).choose(&mut cx.rng);
            if let Some(other) = other {
                cx.group.membership.ask_about(now, other, &incarnations);
            }
        }
    }

    /// Empties the quarantine when this node starts another incarnation, to which none of the frames are addressed.
    pub(crate) fn clear_quarantine(&mut self, cx: &mut Context) {
        for incarnation in self.admission.quarantined.clear() {
            cx.group
                .membership
                .stop_asking(incarnation.node, incarnation.epoch);
        }
    }
}

pub(crate) fn quarantined_bytes_max(cx: &Context) -> usize {
    cx.limits.session_bytes_max / QUARANTINE_DIVISOR
}

/// The error for a frame that does not fit into the quarantine. The peer is not at fault.
pub(crate) const QUARANTINE_FULL: &str = "more than the quarantine holds";
/// How long an incarnation may stay unknown before the peer that forwarded its frames is disconnected.
///
/// A peer that forwards a frame knows the origin's incarnation, and answers at once when asked.
/// Within this time a broken link is restored or replaced by a route, or the peer is declared down.
pub(crate) const UNKNOWN_MAX: Duration = Duration::from_secs(30);
/// The maximum number of unknown incarnations for which one peer may forward frames.
const INCARNATIONS_MAX: usize = 1_024;
/// The limit on the quarantined bytes of all peers together, apart from each peer's guaranteed share.
const BYTES_MAX: usize = 256 << 20;
/// The bytes that each peer may use even when `BYTES_MAX` is exhausted.
const SHARE_BYTES: usize = 64 << 10;
/// The overhead charged for each frame in addition to its length.
const OVERHEAD_BYTES: usize = 256;
/// The delay before the first retry of a query about an incarnation; it doubles with each retry.
const ASK_AGAIN: Duration = Duration::from_millis(500);
/// The longest interval between retries, since a link may come back at any time.
const ASK_AT_LEAST_EVERY: Duration = Duration::from_secs(4);
/// The quarantine's limit for one peer is `session_bytes_max` divided by this.
const QUARANTINE_DIVISOR: usize = 4;
/// Announcements for a member's earlier incarnations are ignored once its current one has lasted this many times `forget_after`.
const OUTLIVED_TIMES: u32 = 2;
/// The maximum number of flows that one peer may announce; it takes four peers to exhaust `FLOWS_IN_MAX`.
pub(crate) const FLOWS_PER_PEER_MAX: usize = FLOWS_IN_MAX / 4;

#[cfg(test)]
mod tests {
    use rolecast_membership::Epoch;

    use super::*;
    use crate::api::FlowId;
    use crate::wire::strategies::id;

    const ROOM: usize = 10 * (OVERHEAD_BYTES + 100);

    fn incarnation(node: u8, epoch: u64) -> Origin {
        Origin {
            node: id(node),
            epoch: Epoch(epoch),
        }
    }

    fn key(node: u8, flow: u32) -> FlowKey {
        FlowKey {
            origin: id(node),
            epoch: Epoch(1),
            flow: FlowId(flow),
        }
    }

    fn frame() -> Frame {
        (StreamName::Data, Bytes::from_static(&[7; 100]))
    }

    #[test]
    fn each_peer_has_its_own_limit() {
        let mut quarantined = Quarantine::default();
        let mut park = |from, node, flow| {
            quarantined.announce(
                Time::ZERO,
                incarnation(from, 1),
                key(node, flow),
                frame(),
                ROOM,
            )
        };
        assert_eq!(park(2, 9, 1), QuarantineOutcome::First);
        for flow in 2..=10 {
            assert_eq!(park(2, 9, flow), QuarantineOutcome::Kept);
        }
        assert_eq!(park(2, 9, 11), QuarantineOutcome::NoRoom);
        assert_eq!(
            park(2, 8, 1),
            QuarantineOutcome::NoRoom,
            "of another incarnation neither"
        );
        assert_eq!(park(3, 9, 1), QuarantineOutcome::First);
        assert_eq!(quarantined.bytes(), ROOM + ROOM / 10);
        let known = quarantined.take_known(|of| of == incarnation(9, 1));
        assert_eq!(known.len(), 2);
        assert!(quarantined.is_empty() && quarantined.bytes.is_empty());
    }

    #[test]
    fn every_peer_gets_a_minimum_share() {
        let mut quarantined = Quarantine::default();
        let large = || (StreamName::Data, Bytes::from_static(&[7; 10_000]));
        for from in 1..=200 {
            let mut flow = 0;
            while flow < 5_000
                && quarantined.announce(
                    Time::ZERO,
                    incarnation(from, 1),
                    key(0, flow),
                    large(),
                    usize::MAX,
                ) != QuarantineOutcome::NoRoom
            {
                flow += 1;
            }
            assert!(flow > 4, "{from} finds no room");
        }
        let most = BYTES_MAX + 200 * SHARE_BYTES;
        assert!(quarantined.bytes() <= most, "{}", quarantined.bytes());
    }

    #[test]
    fn only_skipped_messages_count_as_missing() {
        let mut quarantined = Quarantine::default();
        let from = incarnation(2, 1);
        quarantined.announce(Time::ZERO, from, key(9, 1), frame(), ROOM);
        for number in 1..=20 {
            let outcome = quarantined.follow(from, key(9, 1), frame(), ROOM);
            assert_eq!(outcome == QuarantineOutcome::Kept, number < 10);
        }
        quarantined.skip(from, key(9, 1), 12);
        quarantined.skip(from, key(9, 1), 11);
        // This flow was never announced.
        quarantined.skip(from, key(9, 2), 5);
        assert!(quarantined.holds(from, key(9, 1)) && !quarantined.holds(from, key(9, 2)));
        assert!(
            !quarantined.holds(incarnation(2, 2), key(9, 1)),
            "nor by another incarnation"
        );
        let known = quarantined.take_known(|_| true).pop();
        let (frames, missed) = known.expect("it was quarantined").1.into_parts();
        assert_eq!((frames.len(), missed), (10, vec![(key(9, 1), 12)]));
    }

    #[test]
    fn each_peer_has_its_own_deadline_and_queries_back_off() {
        let mut quarantined = Quarantine::default();
        let at = |millis| Time::from_millis(millis);
        let one = incarnation(2, 1);
        let two = incarnation(3, 1);
        quarantined.announce(at(0), one, key(9, 1), frame(), ROOM);
        quarantined.announce(at(10_000), two, key(9, 1), frame(), ROOM);
        let mut asked = Vec::new();
        for millis in (0..30_000).step_by(100) {
            if quarantined.due_queries(at(millis)).contains_key(&id(2)) {
                asked.push(millis);
            }
            assert!(quarantined.take_overdue(at(millis)).is_empty());
        }
        let first = [500, 1_500, 3_500, 7_500, 11_500];
        assert_eq!((&asked[..5], asked.last()), (&first[..], Some(&27_500)));
        assert_eq!(
            quarantined.take_overdue(at(30_000)),
            [(incarnation(9, 1), one)]
        );
        assert!(quarantined.awaits(incarnation(9, 1)));
        assert_eq!(
            quarantined.take_overdue(at(40_000)),
            [(incarnation(9, 1), two)]
        );
        assert!(quarantined.is_empty() && quarantined.bytes() == 0);
    }
}
