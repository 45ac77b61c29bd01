//! The batches of a flow that a node retains until every member of the destination set has them.
//!
//! A message is retained until the *stability watermark* has passed it.
//! The origin puts that watermark in every batch, and members can also compute it from each other's digests.
//!
//! The retained bytes have a limit.
//! An origin that respects its window never reaches it, because it sends no batch that far above the stability watermark.
//! At the limit the oldest batch is dropped, and a member that still misses it gets a gap.
//!
//! [`AntiEntropyTimer`] decides when digests are sent.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use rolecast_membership::{Audit, Epoch, NodeId, Time};

use crate::flow::KnownDestSet;
use crate::flow::timer::{AntiEntropyTimer, Pace};
use crate::wire::batch::BATCH_OVERHEAD_BYTES;
use crate::wire::dest_set::DestSet;
use crate::wire::digest::Pull;

/// The retained batches of one flow.
#[derive(Debug, Default)]
pub(crate) struct Retained {
    /// The anti-entropy timer: when this node sends its next digest.
    pub(crate) timer: AntiEntropyTimer,
    pub(crate) handover: Handover,
    /// Keyed by their first message.
    batches: BTreeMap<u64, RetainedBatch>,
    /// How many batches refer to each destination set, by version.
    /// A version has one set, unless the origin uses the version twice.
    versions: BTreeMap<u32, Vec<(Arc<DestSet>, usize)>>,
    /// Bytes of the batches, and of each destination set that they refer to.
    bytes: usize,
    /// The local stability watermark: every member that this node considers alive has every message up to it.
    stability: u64,
    /// The agreed stability watermark: every member has every message up to it, except members for which the origin does not wait.
    agreed: u64,
    /// The last message that was retained when this node began to stop.
    stops_after: u64,
    /// What was sent to each member in answer to its pulls: the member's epoch, the last message, and the time of the last answer.
    sent: BTreeMap<NodeId, (Epoch, u64, Time)>,
}

/// How far a holder in a large mesh has got in offering its batches to its successors.
#[derive(Debug, Default)]
pub(crate) struct Handover {
    /// When it first offered the latest batch.
    pub(crate) since: Option<Time>,
    /// Whether the latest batch came from another holder, which shows that the origin has missed some.
    pub(crate) is_spreading: bool,
    /// Whether they had all batches at the last round.
    pub(crate) is_done: bool,
}

/// A batch as received, with the destination set that it refers to.
#[derive(Clone, Debug)]
pub(crate) struct RetainedBatch {
    pub(crate) first: u64,
    pub(crate) last: u64,
    pub(crate) known: KnownDestSet,
    pub(crate) head: Bytes,
    pub(crate) body: Bytes,
}

impl RetainedBatch {
    /// Whether any message of the batch is addressed to this incarnation of a node.
    pub(crate) fn is_addressed_to(&self, node: NodeId, epoch: Epoch) -> bool {
        let member = self.known.set.member(node);
        member.is_some_and(|m| m.epoch == epoch && m.start <= self.last)
    }

    fn len_bytes(&self) -> usize {
        self.head.len() + self.body.len() + BATCH_OVERHEAD_BYTES
    }
}

/// The batches that answer a pull for `first..=last`, a range that excludes messages already in flight to the member.
#[derive(Debug)]
pub(crate) struct PullAnswer {
    pub(crate) first: u64,
    pub(crate) last: u64,
    pub(crate) batches: Vec<RetainedBatch>,
}

/// Whether a batch shares this very instance of a destination set.
fn shares_set(set: &Arc<DestSet>, batch: &RetainedBatch) -> bool {
    Arc::ptr_eq(set, &batch.known.set)
}

impl Retained {
    /// Creates an empty store whose digests are sent at this pace.
    pub(crate) fn new(pace: Pace) -> Self {
        Retained {
            timer: AntiEntropyTimer::new(pace),
            ..Retained::default()
        }
    }

    /// Retains a batch, and drops the oldest ones if that exceeds `bytes_max`.
    pub(crate) fn keep(&mut self, now: Time, batch: RetainedBatch, bytes_max: usize) {
        if batch.last <= self.stability {
            return;
        }
        self.count_in(&batch);
        if let Some(before) = self.batches.insert(batch.first, batch) {
            self.count_out(&before);
        }
        self.shrink_to(bytes_max);
        self.timer.on_batch(now);
        self.handover = Handover::default();
    }

    /// Notes a batch that every member has, like all messages before it.
    pub(crate) fn pass_over(&mut self, now: Time, last: u64) {
        // The timer also tells whether batches are streaming in, which delays acknowledgements.
        self.timer.on_batch(now);
        self.raise_agreed(last);
    }

    /// Drops the oldest batches until at most `bytes_max` remain.
    pub(crate) fn shrink_to(&mut self, bytes_max: usize) {
        while self.bytes > bytes_max
            && let Some((_, oldest)) = self.batches.pop_first()
        {
            self.count_out(&oldest);
        }
    }

    fn count_in(&mut self, batch: &RetainedBatch) {
        let sets = self.versions.entry(batch.known.set.version).or_default();
        match sets.iter_mut().find(|(set, _)| shares_set(set, batch)) {
            Some((_, references)) => *references += 1,
            None => {
                sets.push((Arc::clone(&batch.known.set), 1));
                self.bytes += batch.known.len_bytes();
            }
        }
        self.bytes += batch.len_bytes();
    }

    fn count_out(&mut self, batch: &RetainedBatch) {
        self.bytes -= batch.len_bytes();
        let Entry::Occupied(mut version) = self.versions.entry(batch.known.set.version) else {
            return;
        };
        let sets = version.get_mut();
        if let Some(place) = sets.iter().position(|(set, _)| shares_set(set, batch)) {
            sets[place].1 -= 1;
            if sets[place].1 == 0 {
                sets.swap_remove(place);
                self.bytes -= batch.known.len_bytes();
            }
        }
        if sets.is_empty() {
            version.remove();
        }
    }

    /// Schedules a digest soon, if any batch is retained.
    pub(crate) fn on_news(&mut self, now: Time) {
        if !self.batches.is_empty() {
            self.timer.on_change(now);
        }
    }

    /// Raises the agreed stability watermark, which does not depend on any node's view of which members are down.
    pub(crate) fn raise_agreed(&mut self, stability: u64) {
        self.agreed = self.agreed.max(stability);
        self.raise_stability(stability);
    }

    /// Raises the local stability watermark and drops the batches at or below it.
    pub(crate) fn raise_stability(&mut self, stability: u64) {
        self.stability = self.stability.max(stability);
        while let Some(entry) = self.batches.first_entry()
            && entry.get().last <= self.stability
        {
            let gone = entry.remove();
            self.count_out(&gone);
        }
        if self.batches.is_empty() {
            self.timer.stop();
        }
    }

    /// Whether `raise_agreed(stability)` would change nothing.
    pub(crate) fn has_agreed(&self, stability: u64) -> bool {
        let timer_is_right = !self.batches.is_empty() || self.timer.is_stopped();
        stability <= self.agreed && timer_is_right
    }

    /// Whether a digest would be useless at this point, because all members have every message that it would offer.
    pub(crate) fn has_no_offer(&self) -> bool {
        self.timer.has_no_offer(self.agreed)
    }

    /// Drops the records of answered pulls for nodes that are not members.
    pub(crate) fn retain_sent(&mut self, is_member: impl Fn(NodeId) -> bool) {
        self.sent.retain(|&node, _| is_member(node));
    }

    /// Selects the batches that answer a member's pull, and marks them as sent.
    /// Returns `None` if all requested messages are already in flight.
    ///
    /// This node has every message up to `held`.
    pub(crate) fn answer_pull(
        &mut self,
        now: Time,
        node: NodeId,
        epoch: Epoch,
        pull: &Pull,
        held: u64,
    ) -> Option<PullAnswer> {
        // Messages that were sent before are in flight in a reliable session.
        let first = if pull.lacks_set {
            pull.first
        } else {
            self.first_to_send(now, node, epoch, pull.first)
        };
        if first > pull.last {
            return None;
        }
        // Bound the work for one pull, however few of the batches are addressed to the requester.
        let newest = self.batches.values().next_back();
        let start = newest.and_then(|batch| Some(batch.known.set.member(node)?.start));
        let from = first.max(start.unwrap_or(first)).min(pull.last);
        let beyond = self.range(from, pull.last).nth(PULL_BATCHES);
        let last = beyond.map_or(pull.last, |batch| batch.first - 1);
        let mut bytes = 0;
        let batches: Vec<RetainedBatch> = self
            .range(from, last)
            .filter(|batch| batch.is_addressed_to(node, epoch))
            .take_while(|batch| {
                let more = bytes < PULL_BYTES;
                bytes += batch.head.len() + batch.body.len();
                more
            })
            .cloned()
            .collect();
        // Batches beyond a hole are not marked as sent, so that the member can still pull the hole.
        let sent = batches.last().map(|batch| batch.last.min(held));
        self.on_sent(now, node, epoch, sent);
        self.on_news(now);
        Some(PullAnswer {
            first,
            last,
            batches,
        })
    }

    /// The first message from `first` on that is not in flight to the member.
    /// Messages sent long ago may have been dropped for lack of room, and are sent again.
    fn first_to_send(&self, now: Time, node: NodeId, epoch: Epoch, first: u64) -> u64 {
        match self.sent.get(&node) {
            Some(&(incarnation, upto, at)) if incarnation == epoch => {
                let in_flight = now < at + RESEND_AFTER;
                if in_flight {
                    first.max(upto + 1)
                } else {
                    first
                }
            }
            _ => first,
        }
    }

    /// Records that a member's pull was answered up to message `upto`.
    fn on_sent(&mut self, now: Time, node: NodeId, epoch: Epoch, upto: Option<u64>) {
        if let Some(upto) = upto {
            self.sent.insert(node, (epoch, upto, now));
        }
    }

    /// The batches that overlap `first..=last`, in order.
    pub(crate) fn range(&self, first: u64, last: u64) -> impl Iterator<Item = &RetainedBatch> {
        // Batches do not overlap, so at most one starts before `first` and reaches into the range.
        let before = self.batches.range(..=first).next_back();
        let start = before.map_or(first, |(&start, _)| start);
        let batches = self.batches.range(start..=last.max(start));
        let batches = batches.map(|(_, batch)| batch);
        batches.filter(move |batch| batch.last >= first)
    }

    /// The local stability watermark, which ignores members that this node considers down.
    pub(crate) fn stability(&self) -> u64 {
        self.stability
    }

    /// The agreed stability watermark, which covers all members.
    pub(crate) fn agreed(&self) -> u64 {
        self.agreed
    }

    /// Records that this node begins to stop; it waits until all members have the batches retained at this moment.
    pub(crate) fn begin_stop(&mut self) {
        let newest = self.batches.last_key_value();
        self.stops_after = newest.map_or(0, |(_, newest)| newest.last);
    }

    /// Whether all batches for which a stopping node waits have been released.
    pub(crate) fn may_stop(&self) -> bool {
        let oldest = self.batches.first_key_value();
        oldest.is_none_or(|(&first, _)| first > self.stops_after)
    }

    /// Whether no batch is retained.
    pub(crate) fn is_empty(&self) -> bool {
        self.batches.is_empty()
    }

    /// The retained bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// The messages of each batch.
    pub(crate) fn show(&self, audit: &mut Audit) -> Vec<RangeInclusive<u64>> {
        if self.batches.is_empty() {
            audit.require(
                self.bytes == 0 && self.versions.is_empty(),
                "released batches take no room",
            );
            return Vec::new();
        }
        audit.require(
            self.timer.is_queued(),
            "a retained batch has a digest timer",
        );
        self.batches
            .values()
            .map(|batch| batch.first..=batch.last)
            .collect()
    }
}

/// After this time, messages sent in answer to a pull are sent again if the member pulls them again.
const RESEND_AFTER: Duration = Duration::from_secs(5);
/// The answer to one pull ends after this many bytes; the member pulls the rest again.
const PULL_BYTES: usize = 1 << 20;
/// The maximum number of batches examined for one pull; the member pulls the rest again.
const PULL_BATCHES: usize = 4_096;

#[cfg(test)]
mod tests {
    use rolecast_membership::Registration;

    use super::*;
    use crate::api::FlowId;
    use crate::api::mode::Mode;
    use crate::wire::FlowKey;
    use crate::wire::dest_set::DestMember;

    fn node(number: u8) -> NodeId {
        NodeId::from_bytes([number; 32])
    }

    fn batch(first: u64, last: u64, bytes: usize) -> RetainedBatch {
        let key = FlowKey {
            origin: node(1),
            epoch: Epoch(1),
            flow: FlowId(1),
        };
        let set = DestSet {
            key,
            version: 1,
            role: "r".parse().expect("a role"),
            mode: Mode::default(),
            first_epoch: Epoch(1),
            members: Vec::new(),
            evicted: Vec::new(),
            large: None,
            sources: Vec::new(),
        };
        let known = KnownDestSet {
            set: set.into(),
            encoded: Bytes::new(),
        };
        RetainedBatch {
            first,
            last,
            known,
            head: Bytes::new(),
            body: vec![0; bytes].into(),
        }
    }

    /// A destination set that takes this many bytes.
    fn set_of(bytes: usize) -> KnownDestSet {
        KnownDestSet {
            encoded: vec![0; bytes].into(),
            ..batch(1, 1, 1).known
        }
    }

    fn lasts(retained: &Retained, first: u64, last: u64) -> Vec<u64> {
        let range = retained.range(first, last);
        range.map(|batch| batch.last).collect()
    }
    #[test]
    fn only_stable_batches_are_dropped() {
        let mut retained = Retained::default();
        for (first, last) in [(1, 3), (4, 4), (5, 9)] {
            retained.keep(Time::ZERO, batch(first, last, 10), 1_000);
        }
        assert_eq!(lasts(&retained, 1, 9), [3, 4, 9]);
        assert_eq!(lasts(&retained, 3, 4), [3, 4]);
        assert_eq!(lasts(&retained, 6, 6), [9]);
        retained.raise_stability(2);
        assert_eq!(lasts(&retained, 1, 9), [3, 4, 9]);
        retained.raise_stability(8);
        assert_eq!(lasts(&retained, 1, 9), [9]);
        retained.raise_stability(3);
        retained.keep(Time::ZERO, batch(1, 3, 10), 1_000);
        assert_eq!(lasts(&retained, 1, 9), [9]);
        assert!(!retained.timer.is_stopped());
        retained.raise_stability(9);
        assert!(retained.is_empty() && retained.bytes() == 0);
        assert!(retained.timer.is_stopped());
    }

    #[test]
    fn the_local_watermark_does_not_raise_the_agreed_one() {
        let mut retained = Retained::default();
        retained.keep(Time::ZERO, batch(1, 3, 10), 1_000);
        retained.raise_stability(3);
        assert!(retained.is_empty());
        assert_eq!((retained.stability(), retained.agreed()), (3, 0));
        retained.raise_agreed(5);
        assert_eq!((retained.stability(), retained.agreed()), (5, 5));
    }

    #[test]
    fn the_oldest_make_room() {
        let mut retained = Retained::default();
        let each = batch(1, 1, 10).len_bytes();
        for last in 1..=4 {
            retained.keep(Time::ZERO, batch(last, last, 10), 3 * each - 1);
        }
        assert_eq!(lasts(&retained, 1, 4), [3, 4]);
        assert_eq!(retained.bytes(), 2 * each);
    }

    #[test]
    fn a_destination_set_counts_once_for_all_batches_that_refer_to_it() {
        let mut retained = Retained::default();
        let [one, two] = [set_of(100), set_of(100)];
        let referring = |first, known: &KnownDestSet| RetainedBatch {
            known: known.clone(),
            ..batch(first, first, 10)
        };
        for (first, known) in [(1, &one), (2, &one), (3, &two)] {
            retained.keep(Time::ZERO, referring(first, known), 10_000);
        }
        let set = one.len_bytes();
        let each = referring(1, &one).len_bytes();
        assert!(set >= 100 && each >= 10);
        assert_eq!(retained.bytes(), 3 * each + 2 * set);
        retained.raise_stability(1);
        assert_eq!(retained.bytes(), 2 * each + 2 * set);
        retained.raise_stability(2);
        assert_eq!(retained.bytes(), each + set);
        retained.shrink_to(0);
        assert_eq!(retained.bytes(), 0);
    }

    #[test]
    fn a_version_that_is_given_twice_counts_as_two_sets() {
        let [short, long] = [set_of(100), set_of(300)];
        let each = batch(1, 1, 10).len_bytes();
        for order in [[&short, &long, &short], [&long, &short, &long]] {
            let mut retained = Retained::default();
            for (first, known) in (1..).zip(order) {
                let known = known.clone();
                let batch = RetainedBatch {
                    known,
                    ..batch(first, first, 10)
                };
                retained.keep(Time::ZERO, batch, 10_000);
            }
            assert_eq!(retained.bytes(), 3 * each + 400);
            retained.raise_stability(2);
            assert_eq!(retained.bytes(), each + order[2].len_bytes());
            retained.raise_stability(3);
            assert_eq!(retained.bytes(), 0);
            assert!(retained.versions.is_empty());
        }
    }

    #[test]
    fn a_batch_beyond_a_hole_is_resent_when_the_hole_is_filled() {
        let mut retained = Retained::default();
        let node = node(2);
        let known = |mut batch: RetainedBatch| {
            let mut set = (*batch.known.set).clone();
            set.members.push(DestMember {
                node,
                epoch: Epoch(1),
                registration: Registration(1),
                start: 1,
                replayed: 0,
                undelivered: Vec::new(),
            });
            batch.known.set = set.into();
            batch
        };
        let key = batch(1, 1, 1).known.set.key;
        let pull = Pull {
            key,
            first: 1,
            last: 2,
            lacks_set: false,
        };
        let sent = |retained: &mut Retained, held| {
            let wanted = retained.answer_pull(Time::ZERO, node, Epoch(1), &pull, held);
            let wanted = wanted.map_or(Vec::new(), |wanted| wanted.batches);
            wanted.iter().map(|batch| batch.first).collect::<Vec<_>>()
        };
        retained.keep(Time::ZERO, known(batch(2, 2, 10)), 1_000);
        assert_eq!(sent(&mut retained, 0), [2]);
        retained.keep(Time::ZERO, known(batch(1, 1, 10)), 1_000);
        assert_eq!(sent(&mut retained, 2), [1, 2]);
        assert_eq!(sent(&mut retained, 2), [] as [u64; 0], "it is in flight");
    }

    #[test]
    fn a_pull_examines_a_bounded_number_of_batches() {
        let mut retained = Retained::default();
        let last = 2 * PULL_BATCHES as u64;
        for number in 1..=last {
            retained.keep(Time::ZERO, batch(number, number, 1), usize::MAX);
        }
        let pull = Pull {
            key: batch(1, 1, 1).known.set.key,
            first: 1,
            last,
            lacks_set: false,
        };
        let wanted = retained.answer_pull(Time::ZERO, node(2), Epoch(1), &pull, last);
        let wanted = wanted.expect("nothing was sent before");
        assert_eq!((wanted.last, wanted.batches.len()), (last / 2, 0));
    }

    #[test]
    fn messages_in_flight_are_not_resent_at_once() {
        let mut retained = Retained::default();
        let peer = node(2);
        let epoch = Epoch(1);
        assert_eq!(retained.first_to_send(Time::ZERO, peer, epoch, 3), 3);
        retained.on_sent(Time::ZERO, peer, epoch, Some(9));
        retained.on_sent(Time::ZERO, peer, epoch, None);
        assert_eq!(retained.first_to_send(Time::ZERO, peer, epoch, 3), 10);
        assert_eq!(retained.first_to_send(Time::ZERO, peer, epoch, 12), 12);
        let later = Time::ZERO + RESEND_AFTER;
        assert_eq!(retained.first_to_send(later, peer, epoch, 3), 3);
        assert_eq!(retained.first_to_send(Time::ZERO, node(2), Epoch(2), 3), 3);
    }
}
