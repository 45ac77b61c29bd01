//! From arrival to delivery: a batch is delivered in order, held back until it may be delivered, or given up.
//!
//! `Early` buffers the batches that arrived out of order or are held back.
//! `Untaken` tracks the batches that were delivered and that the application has not taken yet.

use std::collections::VecDeque;

use rolecast_membership::{Audit, Time};

use crate::api::mode::Order;
use crate::canary::planted;
use crate::receiver::{Arrival, FlowIn, Ready};
use crate::small_map::SmallMap;
use crate::wire::batch::{Batch, Note};
use crate::wire::digest::Span;
use crate::wire::{Dep, FlowKey, SEQ_MAX};

impl FlowIn {
    /// Whether the batch `first..=last` was already received or given up.
    pub(super) fn is_duplicate(&self, first: u64, last: u64) -> bool {
        last <= self.held() || self.early.contains(first)
    }

    /// Resolves a batch's dependencies to flow keys, using this version of the destination set.
    /// Returns `None` if the set is unknown, and an error if a dependency is invalid.
    pub(super) fn resolve(
        &self,
        version: u32,
        deps: &[Dep],
    ) -> Result<Option<Vec<(FlowKey, u64)>>, &'static str> {
        if deps.is_empty() {
            return Ok(Some(Vec::new()));
        }
        let Some(known) = self.dest_sets.get(version) else {
            return Ok(None);
        };
        if self.mode.order != Order::Causal {
            return Err("a batch that depends on others, of a flow that does not");
        }
        let resolve = |dep: &Dep| {
            let key = known.set.sources.get(dep.source as usize)?;
            (dep.upto <= SEQ_MAX).then_some((*key, dep.upto))
        };
        let all: Option<Vec<_>> = deps.iter().map(resolve).collect();
        all.map(Some)
            .ok_or("a batch that depends on no flow that there is")
    }

    /// Buffers a batch, unless it is a duplicate or there is no room for it.
    pub(super) fn arrive(
        &mut self,
        now: Time,
        span: Span,
        version: u32,
        deps: Vec<(FlowKey, u64)>,
        batch: Batch,
        room_bytes: usize,
    ) -> Arrival {
        let Span { first, last } = span;
        if self.is_duplicate(first, last) {
            return Arrival::Duplicate;
        }
        self.know_upto(now, last);
        self.dest_sets.on_batch(version, last);
        // The sender accepts one more batch as long as its window is not full, and so does the receiver.
        let in_turn = first <= self.held() + 1;
        if !in_turn && self.early.is_full(room_bytes) {
            return Arrival::NoRoom;
        }
        if self.delivers_early() {
            self.just_arrived = Some(first);
        }
        let early = EarlyBatch {
            last,
            version,
            batch: Some(batch),
            deps,
        };
        self.early.insert(first, early);
        if in_turn && self.safety.is_some() {
            self.count_as_received(now);
        }
        Arrival::First
    }

    /// In a k-safe flow, counts as received (*held*) the buffered batches that directly follow the held ones, as far as their destination sets are known.
    pub(crate) fn count_as_received(&mut self, now: Time) {
        let Some(safety) = &mut self.safety else {
            return;
        };
        let mut held = safety.held();
        while let Some((first, early)) = self.early.last_upto(held + 1)
            && early.last > held
        {
            let Some(known) = self.dest_sets.get(early.version) else {
                break;
            };
            safety.hold(first, early.last, known.set.clone());
            held = early.last;
            self.missing_since = None;
        }
        self.know_upto(now, held);
    }

    /// Takes the next run of messages that can be delivered.
    pub(super) fn pop_ready(&mut self, now: Time) -> Option<Ready> {
        let safety = self.safety.as_ref();
        let deliverable = safety.map_or(u64::MAX, |safety| safety.deliverable());
        let deliverable = deliverable.min(self.marks.deps_satisfied_upto);
        while let Some((first, early)) = self.pop_in_order(deliverable) {
            let EarlyBatch { last, batch, .. } = early;
            if last <= self.marks.watermark {
                continue;
            }
            let skip = u32::try_from(self.marks.watermark + 1 - first).unwrap_or(u32::MAX);
            let first = self.marks.watermark + 1;
            self.marks.watermark = last;
            if planted!(WatermarkBehind) {
                self.marks.watermark -= 1;
            }
            match &mut self.safety {
                Some(safety) => safety.done(last),
                None => self.missing_since = None,
            }
            self.know_upto(now, last);
            // A batch that was delivered out of order only advances the watermark.
            if let Some(batch) = batch {
                return Some(Ready {
                    first,
                    last,
                    batch,
                    skip,
                });
            }
        }
        self.pop_early()
    }

    /// Removes the batch that follows the watermark, if it ends at or before `deliverable`.
    fn pop_in_order(&mut self, deliverable: u64) -> Option<(u64, EarlyBatch)> {
        let next = self.marks.watermark + 1;
        let in_turn = |first, last| first <= next && last <= deliverable;
        self.early.pop_first_if(in_turn)
    }

    /// In causal order, the last message and the dependencies of the next batch, if that batch is still held back.
    pub(crate) fn next_blocked(&self) -> Option<(u64, &[(FlowKey, u64)])> {
        let (first, early) = self.early.first()?;
        let next = first <= self.marks.watermark + 1 && early.last > self.marks.deps_satisfied_upto;
        next.then_some((early.last, &early.deps))
    }

    /// In causal order, records that the dependencies of all messages up to `upto` are satisfied.
    pub(crate) fn allow(&mut self, upto: u64) {
        self.marks.deps_satisfied_upto = self.marks.deps_satisfied_upto.max(upto);
    }

    /// In an unordered flow, takes the batch that has just arrived out of order.
    fn pop_early(&mut self) -> Option<Ready> {
        let first = self.just_arrived.take()?;
        let (last, batch) = self.early.take_batch(first)?;
        Some(Ready {
            first,
            last,
            batch,
            skip: 0,
        })
    }

    /// No message above this one was delivered or given up.
    pub(crate) fn highest_delivered(&self) -> u64 {
        let early = self
            .early
            .last_upto(u64::MAX)
            .filter(|_| self.delivers_early());
        early
            .map_or(0, |(_, early)| early.last)
            .max(self.marks.watermark)
    }

    /// Whether batches that arrive out of order are delivered at once.
    /// A k-safe flow delivers in order even if it is unordered.
    pub(super) fn delivers_early(&self) -> bool {
        self.mode.order == Order::Unordered && self.safety.is_none()
    }

    /// Records that messages up to `upto` exist and are addressed to this node; starts the wait for any that are missing.
    pub(crate) fn know_upto(&mut self, now: Time, upto: u64) {
        self.marks.addressed_upto = self.marks.addressed_upto.max(upto);
        self.note_upto(now, upto);
    }

    /// Records that messages up to `upto` exist; returns whether that raises `known_upto`.
    pub(super) fn note_upto(&mut self, now: Time, upto: u64) -> bool {
        let news = upto > self.marks.known_upto;
        self.marks.known_upto = self.marks.known_upto.max(upto);
        if self.held() < self.marks.known_upto {
            self.missing_since.get_or_insert(now);
        }
        news
    }

    /// Restarts the timeouts of a dead origin's flow, because a peer is still active in that flow.
    pub(crate) fn restart_timeouts(&mut self, now: Time) {
        self.dead_since = self.dead_since.map(|since| since.max(now));
    }

    /// Skips the messages up to `upto` without reporting them; they are not wanted here.
    pub(super) fn skip_upto(&mut self, upto: u64) {
        self.marks.watermark = self.marks.watermark.max(upto);
    }

    /// Gives up the missing messages before the next buffered batch, at most up to `upto_max`, and returns their range.
    /// Batches that are held back before the hole have to be delivered or given up first.
    pub(crate) fn give_up(&mut self, now: Time, upto_max: u64) -> Option<(u64, u64)> {
        if self.held() > self.marks.watermark {
            return None;
        }
        let upto = match self.early.first() {
            Some((first, _)) => first - 1,
            None => self.marks.addressed_upto,
        };
        let upto = upto.min(upto_max);
        let first = self.marks.watermark + 1;
        if upto < first {
            return None;
        }
        self.marks.watermark = upto;
        self.missing_since = None;
        if let Some(safety) = &mut self.safety {
            safety.give_up(upto);
        }
        self.count_as_received(now);
        self.know_upto(now, upto);
        self.note_upto(now, self.marks.known_upto);
        Some((first, upto))
    }

    /// Gives up the next held-back batch, provided that it ends at `ends` if that is given.
    /// Returns the batch's range and its note, if it has one.
    pub(crate) fn give_up_held(&mut self, ends: Option<u64>) -> Option<((u64, u64), Option<Note>)> {
        let safety = self.safety.as_mut()?;
        let (first, &EarlyBatch { last, .. }) = self.early.first()?;
        if first > self.marks.watermark + 1 || ends.is_some_and(|ends| ends != last) {
            return None;
        }
        let given_up = self.early.pop_first();
        safety.give_up(last);
        let first = self.marks.watermark + 1;
        self.marks.watermark = last;
        let batch = given_up.and_then(|(_, early)| early.batch);
        Some(((first, last), batch.and_then(|b| b.as_note().copied())))
    }
}

/// A buffered batch.
#[derive(Debug)]
pub(crate) struct EarlyBatch {
    pub(crate) last: u64,
    /// The version of its destination set.
    pub(crate) version: u32,
    /// `None` once the batch has been delivered.
    pub(crate) batch: Option<Batch>,
    /// The messages of other flows that have to be delivered first.
    pub(crate) deps: Vec<(FlowKey, u64)>,
}

/// The reorder buffer: waiting batches, keyed by their first message.
/// In an unordered flow it also has the ranges that were delivered ahead of the watermark.
#[derive(Debug, Default)]
pub(crate) struct Early {
    batches: SmallMap<u64, EarlyBatch>,
    /// The size of the batches that have not been delivered.
    bytes: usize,
}

impl EarlyBatch {
    /// The bytes that the batch occupies while it waits.
    fn cost_bytes(&self) -> usize {
        let deps = size_of_val(&self.deps[..]);
        let batch = self.batch.as_ref();
        batch.map_or(0, |batch| batch.cost_bytes() + deps)
    }
}

impl Early {
    pub(crate) fn insert(&mut self, first: u64, early: EarlyBatch) {
        self.bytes += early.cost_bytes();
        if let Some(before) = self.batches.insert(first, early) {
            self.bytes -= before.cost_bytes();
        }
    }

    /// Removes the first batch.
    pub(crate) fn pop_first(&mut self) -> Option<(u64, EarlyBatch)> {
        let (first, early) = self.batches.pop_first()?;
        self.bytes -= early.cost_bytes();
        Some((first, early))
    }

    /// Removes the first batch if `is_it` accepts its first and last message.
    fn pop_first_if(&mut self, is_it: impl FnOnce(u64, u64) -> bool) -> Option<(u64, EarlyBatch)> {
        let (first, early) = self.first()?;
        if !is_it(first, early.last) {
            return None;
        }
        self.pop_first()
    }

    /// Takes a batch for delivery, but keeps its range until the entry is removed.
    fn take_batch(&mut self, first: u64) -> Option<(u64, Batch)> {
        let early = self.batches.get_mut(&first)?;
        self.bytes -= early.cost_bytes();
        early.deps = Vec::new();
        Some((early.last, early.batch.take()?))
    }

    /// Removes a batch together with its range.
    pub(crate) fn remove(&mut self, first: u64) {
        let early = self.batches.remove(&first);
        self.bytes -= early.map_or(0, |early| early.cost_bytes());
    }

    /// Drops the highest-numbered undelivered batches above `held` until at most `bytes_max` remain.
    pub(crate) fn shrink_to(&mut self, held: u64, bytes_max: usize) {
        while self.bytes > bytes_max {
            let waits = |(_, early): &(&u64, &EarlyBatch)| early.batch.is_some();
            let latest = self.batches.iter().rfind(waits).map(|(&first, _)| first);
            let Some(first) = latest.filter(|&first| first > held) else {
                return;
            };
            self.remove(first);
        }
    }

    pub(crate) fn clear(&mut self) {
        *self = Early::default();
    }

    pub(crate) fn contains(&self, first: u64) -> bool {
        self.batches.contains_key(&first)
    }

    pub(crate) fn first(&self) -> Option<(u64, &EarlyBatch)> {
        let first = self.batches.first_key_value();
        first.map(|(&first, early)| (first, early))
    }

    /// The first message of the first batch that starts at or after `message`.
    pub(super) fn first_from(&self, message: u64) -> Option<u64> {
        let mut from = self.batches.range(message..);
        from.next().map(|(&first, _)| first)
    }

    /// The first `runs_max` contiguous ranges of batches after `message`.
    pub(super) fn runs_after(&self, message: u64, runs_max: usize) -> Vec<Span> {
        let mut runs: Vec<Span> = Vec::new();
        for (&first, &EarlyBatch { last, .. }) in self.batches.range(message + 1..) {
            let follows = |run: &&mut Span| first <= run.last + 1;
            match runs.last_mut().filter(follows) {
                Some(run) => run.last = run.last.max(last),
                None => runs.push(Span { first, last }),
            }
            if runs.len() > runs_max {
                runs.pop();
                break;
            }
        }
        runs
    }

    /// The last batch that starts at or before `message`.
    pub(super) fn last_upto(&self, message: u64) -> Option<(u64, &EarlyBatch)> {
        let upto = self.batches.range(..=message).next_back();
        upto.map(|(&first, early)| (first, early))
    }

    /// Whether there is no room for another out-of-order batch.
    pub(crate) fn is_full(&self, bytes_max: usize) -> bool {
        self.bytes >= bytes_max || self.batches.len() >= EARLY_MAX
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn audit(&self, audit: &mut Audit) {
        let bytes: usize = self
            .batches
            .iter()
            .map(|(_, early)| early.cost_bytes())
            .sum();
        audit.require(bytes == self.bytes, "the reorder buffer counts its bytes");
    }
}

/// The batches of one flow that the application has not taken, in delivery order.
#[derive(Debug, Default)]
pub(crate) struct Untaken {
    /// The first and the last message of each batch.
    batches: VecDeque<(u64, u64)>,
    bytes: usize,
}

impl Untaken {
    pub(crate) fn push(&mut self, first: u64, last: u64, bytes: usize) {
        self.batches.push_back((first, last));
        self.bytes += bytes;
    }

    /// Removes all batches up to message `upto`, which the application has taken.
    pub(super) fn take_upto(&mut self, upto: u64, bytes: usize) {
        while self.batches.front().is_some_and(|&(_, last)| last <= upto) {
            self.batches.pop_front();
        }
        self.bytes = self.bytes.saturating_sub(bytes);
    }

    /// Removes only the batch that ends at `last`, which the application has taken.
    pub(crate) fn take_one(&mut self, last: u64, bytes: usize) {
        let taken = self.batches.iter().position(|batch| batch.1 == last);
        taken.and_then(|index| self.batches.remove(index));
        self.bytes = self.bytes.saturating_sub(bytes);
    }

    /// Removes all but the last `count` batches, which have `bytes` together.
    pub(super) fn keep_last(&mut self, count: usize, bytes: usize) {
        self.batches
            .drain(..self.batches.len().saturating_sub(count));
        self.bytes = bytes;
    }

    pub(crate) fn clear(&mut self) {
        *self = Untaken::default();
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.batches.is_empty()
    }

    /// The first message of the batch that was delivered first.
    pub(crate) fn first(&self) -> Option<u64> {
        self.batches.front().map(|&(first, _)| first)
    }

    /// The lowest message in any of the batches.
    pub(crate) fn least(&self) -> Option<u64> {
        self.batches.iter().map(|&(first, _)| first).min()
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }
}

/// The maximum number of out-of-order batches that are tracked, delivered or not.
const EARLY_MAX: usize = 16_384;

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::receiver::tests::{NOW, arrive, batch, flow, ready, unordered_flow};
    use crate::wire::digest::SACK_RANGES_MAX;

    #[test]
    fn early_batches_wait_for_what_is_missing() {
        let mut flow = flow();
        assert_eq!(arrive(&mut flow, 4, 6), Arrival::First);
        assert!(ready(&mut flow).is_empty());
        assert_eq!(arrive(&mut flow, 4, 6), Arrival::Duplicate);
        assert_eq!(flow.gives_up_at(Duration::ZERO), None);
        flow.dead_since = Some(NOW);
        assert_eq!(flow.gives_up_at(Duration::ZERO), Some(NOW));
        assert_eq!(arrive(&mut flow, 1, 3), Arrival::First);
        assert_eq!(ready(&mut flow), [(1, 3, 0), (4, 6, 0)]);
        assert_eq!(flow.gives_up_at(Duration::ZERO), None);
        assert_eq!(arrive(&mut flow, 1, 3), Arrival::Duplicate);
        assert_eq!(flow.early_bytes(), 0);
    }

    #[test]
    fn batches_beyond_holes_form_sack_ranges() {
        let mut flow = flow();
        arrive(&mut flow, 1, 1);
        ready(&mut flow);
        for (first, last) in [(3, 3), (4, 6), (8, 8)] {
            arrive(&mut flow, first, last);
        }
        let run = |first, last| Span { first, last };
        assert_eq!(flow.sack_ranges(), [run(3, 6), run(8, 8)]);
        for first in (10..30).step_by(2) {
            arrive(&mut flow, first, first);
        }
        assert_eq!(flow.sack_ranges().len(), SACK_RANGES_MAX);
        assert_eq!(flow.sack_ranges().last(), Some(&run(20, 20)));
        arrive(&mut flow, 2, 2);
        ready(&mut flow);
        assert_eq!(flow.sack_ranges()[0], run(8, 8));
    }

    #[test]
    fn a_member_without_an_inbox_waits_for_no_hole() {
        let mut flow = unordered_flow();
        let last = 4 * SACK_RANGES_MAX as u64;
        for first in (2..=last).step_by(2) {
            arrive(&mut flow, first, first);
            ready(&mut flow);
        }
        assert_eq!(flow.awaits_nothing_upto(), 0);
        flow.close_inbox();
        assert_eq!(flow.awaits_nothing_upto(), last);
        let behind = flow.ranges_beyond_holes().expect("it has holes");
        assert_eq!(behind.len(), SACK_RANGES_MAX);
    }

    #[test]
    fn only_missing_messages_are_given_up() {
        let mut flow = flow();
        arrive(&mut flow, 3, 3);
        arrive(&mut flow, 6, 7);
        assert_eq!(flow.give_up(NOW, u64::MAX), Some((1, 2)));
        assert_eq!(ready(&mut flow), [(3, 3, 0)]);
        assert_eq!(flow.give_up(NOW, u64::MAX), Some((4, 5)));
        assert_eq!(ready(&mut flow), [(6, 7, 0)]);
        assert_eq!(flow.give_up(NOW, u64::MAX), None);
        flow.know_upto(NOW, 9);
        assert_eq!(flow.give_up(NOW, u64::MAX), Some((8, 9)));
        assert_eq!(flow.acknowledgeable(), 9);
    }

    #[test]
    fn a_batch_that_overlaps_is_delivered_from_where_it_is_new() {
        let mut flow = flow();
        arrive(&mut flow, 1, 3);
        ready(&mut flow);
        assert_eq!(arrive(&mut flow, 2, 5), Arrival::First);
        assert_eq!(ready(&mut flow), [(4, 5, 2)]);
    }

    #[test]
    fn early_bytes_are_bounded() {
        let mut flow = flow();
        assert_eq!(
            flow.arrive(NOW, Span { first: 2, last: 2 }, 1, Vec::new(), batch(1), 1),
            Arrival::First
        );
        assert_eq!(
            flow.arrive(NOW, Span { first: 3, last: 3 }, 1, Vec::new(), batch(1), 1),
            Arrival::NoRoom
        );
        assert_eq!(
            flow.arrive(NOW, Span { first: 1, last: 1 }, 1, Vec::new(), batch(1), 0),
            Arrival::First
        );
        assert_eq!(ready(&mut flow), [(1, 1, 0), (2, 2, 0)]);
        // The batch that found no room counts as missing, and is given up unless a peer sends it again.
        assert_eq!(flow.give_up(NOW, u64::MAX), Some((3, 3)));
    }

    #[test]
    fn dependencies_count_as_buffered_bytes() {
        let mut flow = flow();
        let deps = vec![(flow.key, 1); 1_000];
        flow.arrive(NOW, Span { first: 2, last: 2 }, 1, deps, batch(1), 100_000);
        assert!(flow.early_bytes() > 1_000 * size_of::<FlowKey>());
        arrive(&mut flow, 1, 1);
        assert_eq!(ready(&mut flow).len(), 2);
        assert_eq!(flow.early_bytes(), 0);
    }

    #[test]
    fn a_dropped_batch_counts_as_missing() {
        let mut flow = flow();
        for number in [2, 3, 4] {
            arrive(&mut flow, number, number);
        }
        let each = flow.early_bytes() / 3;
        flow.shrink_early_to(2 * each);
        assert_eq!(flow.early_bytes(), 2 * each);
        arrive(&mut flow, 1, 1);
        assert_eq!(ready(&mut flow), [(1, 1, 0), (2, 2, 0), (3, 3, 0)]);
        assert_eq!(flow.give_up(NOW, u64::MAX), Some((4, 4)));
    }
}
