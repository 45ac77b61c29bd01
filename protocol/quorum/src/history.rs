//! The last messages of all ordered channels, for receivers that are behind.
//!
//! The oldest batch is evicted first, unless a holder still needs it. Such a batch is *spared*, so the traffic of other channels does not displace it.

use std::collections::{BTreeMap, VecDeque};

use rolecast_membership::RoleName;

use crate::ages::Moment;
use crate::state::Ordered;

/// The memory bound for the messages of all channels.
const KEPT_BYTES: usize = 64 << 20;
/// The most of that memory that spared batches take.
const SPARED_BYTES_MAX: usize = 56 << 20;
/// The memory overhead of a batch.
const BATCH_BYTES: usize = 256;

/// The most recent committed batches without a gap, and the spared ones before them. The batches of a channel have no gap either.
#[derive(Debug, Default)]
pub(crate) struct History {
    /// The last batches of the generation, one after the other.
    batches: VecDeque<Ordered>,
    /// For each batch, a moment by which it had been ordered.
    moments: VecDeque<Moment>,
    /// A moment by which the batches before the first one had been ordered.
    forgotten_by: Moment,
    /// The number of the first batch. A peer may send any number, so no value may cause an overflow.
    first: u64,
    /// The numbers of the batches of each channel.
    channels: BTreeMap<RoleName, VecDeque<u64>>,
    /// The spared batches by number, each with a moment by which it had been ordered.
    spared: BTreeMap<u64, (Ordered, Moment)>,
    spared_bytes: usize,
    kept_bytes: usize,
}

impl History {
    /// The size of the batches that are kept.
    pub(crate) fn bytes(&self) -> usize {
        self.kept_bytes
    }

    /// The number of the first batch from which on all are kept.
    pub(crate) fn first(&self) -> u64 {
        self.first
    }

    /// The number of the next batch.
    pub(crate) fn next(&self) -> u64 {
        self.first.wrapping_add(self.batches.len() as u64)
    }

    /// Clears the history; the next batch has this number.
    pub(crate) fn begin(&mut self, now: Moment, number: u64) {
        *self = History {
            first: number,
            forgotten_by: now,
            ..History::default()
        };
    }

    /// Appends a committed batch, and evicts the oldest ones beyond the memory bound.
    pub(crate) fn push(
        &mut self,
        now: Moment,
        ordered: Ordered,
        is_needed: impl Fn(&Ordered) -> bool,
    ) {
        if ordered.number != self.next() {
            self.begin(now, ordered.number);
        }
        self.moments.push_back(now);
        self.kept_bytes += bytes(&ordered);
        let numbers = self.channels.entry(ordered.channel.clone()).or_default();
        numbers.push_back(ordered.number);
        self.batches.push_back(ordered);
        while self.kept_bytes > KEPT_BYTES {
            if self.spared_bytes > SPARED_BYTES_MAX
                && let Some((oldest, _)) = self.spared.values().next()
            {
                self.forget(&oldest.channel.clone(), oldest.number);
            } else {
                self.evict_oldest(&is_needed);
            }
        }
    }

    /// Forgets the spared batches that are not needed any more.
    pub(crate) fn release(&mut self, is_needed: impl Fn(&Ordered) -> bool) {
        if self.spared.is_empty() {
            return;
        }
        let last_unneeded = self.channels.iter().filter_map(|(channel, numbers)| {
            let spared = numbers.iter().map_while(|number| self.spared.get(number));
            let (last, _) = spared.take_while(|(own, _)| !is_needed(own)).last()?;
            Some((channel.clone(), last.number))
        });
        for (channel, last) in Vec::from_iter(last_unneeded) {
            self.forget(&channel, last);
        }
    }

    fn evict_oldest(&mut self, is_needed: impl Fn(&Ordered) -> bool) {
        let Some(oldest) = self.batches.pop_front() else {
            return;
        };
        self.forgotten_by = self.moments.pop_front().unwrap_or(self.forgotten_by);
        self.first = self.first.wrapping_add(1);
        if is_needed(&oldest) {
            self.spared_bytes += bytes(&oldest);
            self.spared
                .insert(oldest.number, (oldest, self.forgotten_by));
        } else {
            self.kept_bytes -= bytes(&oldest);
            self.forget(&oldest.channel, oldest.number);
        }
    }

    /// Forgets a channel's batches up to `last`, which is before the first batch.
    fn forget(&mut self, channel: &RoleName, last: u64) {
        let Some(numbers) = self.channels.get_mut(channel) else {
            return;
        };
        while let Some(number) = numbers.pop_front() {
            if let Some((spared, _)) = self.spared.remove(&number) {
                self.spared_bytes -= bytes(&spared);
                self.kept_bytes -= bytes(&spared);
            }
            if number == last {
                break;
            }
        }
        if numbers.is_empty() {
            self.channels.remove(channel);
        }
    }

    /// The last batches before `number`, up to about `bytes_max`, each with a moment by which it had been ordered.
    pub(crate) fn before(&self, number: u64, bytes_max: usize) -> Vec<(Ordered, Moment)> {
        let end = self.offset(number);
        if end > self.batches.len() {
            return Vec::new();
        }
        let mut left = bytes_max;
        let earlier = self.batches.range(..end).rev();
        let earlier = earlier.take_while(|ordered| {
            let has_room = left > 0;
            left = left.saturating_sub(bytes(ordered));
            has_room
        });
        let dated = earlier.map(|ordered| (ordered.clone(), self.moment_of(ordered.number)));
        let mut before = Vec::from_iter(dated);
        before.reverse();
        before
    }

    /// Puts batches before the first one; returns false if they do not fit there, or there is no room for more.
    ///
    /// Each batch comes with a moment by which it had been ordered.
    pub(crate) fn prepend(&mut self, batches: Vec<(Ordered, Moment)>) -> bool {
        for (ordered, moment) in batches.into_iter().rev() {
            let fits = ordered.number.wrapping_add(1) == self.first && self.spared.is_empty();
            if !fits || self.kept_bytes + bytes(&ordered) > KEPT_BYTES {
                return false;
            }
            self.forgotten_by = self.forgotten_by.min(moment);
            self.moments.push_front(self.forgotten_by);
            self.first = ordered.number;
            self.kept_bytes += bytes(&ordered);
            let numbers = self.channels.entry(ordered.channel.clone()).or_default();
            numbers.push_front(ordered.number);
            self.batches.push_front(ordered);
        }
        true
    }

    /// The kept batches of a channel from `position` on; they begin later if older ones were evicted.
    pub(crate) fn since(
        &self,
        channel: &RoleName,
        position: u64,
    ) -> impl Iterator<Item = &Ordered> {
        let numbers = self.channels.get(channel).into_iter();
        numbers.flat_map(move |numbers| {
            let known = numbers.partition_point(|number| self.batch(*number).next() <= position);
            numbers.range(known..).map(|number| self.batch(*number))
        })
    }

    /// The kept batches from this number on that a pattern's subscribers receive.
    pub(crate) fn matching(
        &self,
        pattern: &RoleName,
        number: u64,
    ) -> impl Iterator<Item = &Ordered> {
        let first = self.offset(number.max(self.first)).min(self.batches.len());
        let spared = self.spared.range(number..).map(|(_, (ordered, _))| ordered);
        let batches = spared.chain(self.batches.range(first..));
        batches.filter(|ordered| pattern.subscribes_to(&ordered.channel))
    }

    /// Whether all messages of a channel from `position` up to `next` are kept.
    pub(crate) fn has_all_since(&self, channel: &RoleName, position: u64, next: u64) -> bool {
        let oldest = self.since(channel, 0).next();
        position >= next || oldest.is_some_and(|oldest| oldest.first <= position)
    }

    /// The first kept position of a channel that may have been given at this moment or later.
    pub(crate) fn first_since(&self, channel: &RoleName, moment: Moment) -> Option<u64> {
        let numbers = self.channels.get(channel)?;
        let earlier = numbers.partition_point(|number| self.moment_of(*number) < moment);
        Some(self.batch(*numbers.get(earlier)?).first)
    }

    /// The number of the first kept batch that may have been ordered at this moment or later.
    pub(crate) fn number_since(&self, moment: Moment) -> u64 {
        let earlier = self.moments.partition_point(|at| *at < moment);
        self.first.wrapping_add(earlier as u64)
    }

    /// The number of the last kept batch of a channel.
    pub(crate) fn last_of(&self, channel: &RoleName) -> Option<u64> {
        self.channels.get(channel)?.back().copied()
    }

    /// Whether a batch that is not kept may have been ordered at this moment or later.
    pub(crate) fn lacks_any_since(&self, moment: Moment) -> bool {
        self.first > 0 && self.forgotten_by >= moment
    }

    /// A moment by which a kept batch had been ordered.
    fn moment_of(&self, number: u64) -> Moment {
        let spared = self.spared.get(&number);
        spared.map_or_else(|| self.moments[self.offset(number)], |(_, moment)| *moment)
    }

    /// How much memory the messages of a channel take from a position on.
    pub(crate) fn bytes_since(&self, channel: &RoleName, position: u64) -> usize {
        self.since(channel, position).map(bytes).sum()
    }

    fn batch(&self, number: u64) -> &Ordered {
        let recent = self.batches.get(self.offset(number));
        recent.unwrap_or_else(|| &self.spared[&number].0)
    }

    /// The offset of a batch in `batches`.
    fn offset(&self, number: u64) -> usize {
        number.wrapping_sub(self.first) as usize
    }
}

/// The memory that a kept batch takes.
pub(crate) fn bytes(ordered: &Ordered) -> usize {
    BATCH_BYTES + ordered.batch.len_bytes()
}

#[cfg(test)]
mod tests {
    use rolecast_membership::{Epoch, NodeId};

    use super::*;
    use crate::batch::BatchBuilder;
    use crate::leases::LeaseLength;
    use crate::state::Client;

    const NOW: Moment = Moment::of(rolecast_membership::Time::ZERO);

    fn ordered(number: u64, channel: &str, first: u64, messages: &[Vec<u8>]) -> Ordered {
        let mut builder = BatchBuilder::default();
        messages.iter().for_each(|message| builder.push(message));
        Ordered {
            channel: name(channel),
            number,
            client: Client {
                lease: LeaseLength::DEFAULT,
                ordinal: 1,
                node: NodeId::from_bytes([1; 32]),
            },
            first,
            batch: builder.finish(Epoch(1)),
        }
    }

    fn name(channel: &str) -> RoleName {
        RoleName::new(channel).expect("it is a name")
    }

    fn firsts(history: &History, channel: &str, since: u64) -> Vec<u64> {
        let channel = name(channel);
        let kept = history.since(&channel, since);
        kept.map(|ordered| ordered.first).collect()
    }

    #[test]
    fn it_begins_with_the_batch_that_has_the_position() {
        let mut history = History::default();
        let two = vec![vec![1], vec![2]];
        for (number, first) in [10, 12, 14].into_iter().enumerate() {
            history.push(NOW, ordered(number as u64, "ledger", first, &two), |_| {
                false
            });
        }
        for (since, expected) in [
            (0, vec![10, 12, 14]),
            (12, vec![12, 14]),
            (13, vec![12, 14]),
            (16, vec![]),
        ] {
            assert_eq!(firsts(&history, "ledger", since), expected, "since {since}");
        }
        assert!(firsts(&history, "other", 0).is_empty());
        // A gap clears the history.
        history.push(NOW, ordered(7, "ledger", 20, &two), |_| false);
        assert_eq!(firsts(&history, "ledger", 0), [20]);
        for (position, has_all) in [(19, false), (20, true), (22, true)] {
            assert_eq!(
                history.has_all_since(&name("ledger"), position, 22),
                has_all
            );
        }
    }

    #[test]
    fn what_came_before_is_taken_over_from_another_one() {
        let mut old = History::default();
        let mut new = History::default();
        let large = vec![vec![0; 1 << 20]];
        for number in 0..40 {
            let channel = ["one", "two"][number as usize % 2];
            old.push(NOW, ordered(number, channel, number, &large), |_| false);
        }
        new.begin(NOW, 40);
        new.push(NOW, ordered(40, "one", 40, &large), |_| false);
        assert!(new.prepend(old.before(new.first(), 4 << 20)));
        assert_eq!(firsts(&new, "one", 0), [36, 38, 40]);
        assert_eq!(firsts(&new, "two", 0), [37, 39]);
        while new.first() > 0 {
            assert!(new.prepend(old.before(new.first(), 4 << 20)));
        }
        assert_eq!(firsts(&new, "two", 0), firsts(&old, "two", 0));
        assert!(old.before(0, 1).is_empty());
        assert!(old.before(41, 1).is_empty(), "it does not know that one");
        assert!(!new.prepend(vec![(ordered(7, "one", 7, &large), NOW)]));
    }

    #[test]
    fn what_a_holder_needs_is_spared_within_the_bound_until_it_is_released() {
        let mut history = History::default();
        let large = vec![vec![0; 1 << 20]];
        let is_needed = |ordered: &Ordered| ordered.channel == name("slow");
        for (slow, expected) in [(10, 10), (70, 55), (10, 10)] {
            let start = history.next();
            for number in start..start + slow + 64 {
                let channel = if number < start + slow {
                    "slow"
                } else {
                    "other"
                };
                history.push(NOW, ordered(number, channel, number, &large), is_needed);
                assert!(history.kept_bytes <= KEPT_BYTES);
            }
            let end = start + slow;
            assert_eq!(
                firsts(&history, "slow", 0),
                Vec::from_iter(end - expected..end)
            );
            history.release(|ordered| ordered.number >= end - 2);
            assert_eq!(firsts(&history, "slow", 0), [end - 2, end - 1]);
            history.release(|_| false);
            assert_eq!(history.spared_bytes, 0);
        }
    }

    #[test]
    fn the_oldest_of_all_channels_goes_first() {
        let mut history = History::default();
        let large = vec![vec![0; 1 << 20]];
        for position in 0..40 {
            history.push(NOW, ordered(2 * position, "one", position, &large), |_| {
                false
            });
            history.push(
                NOW,
                ordered(2 * position + 1, "two", position, &large),
                |_| false,
            );
        }
        assert!(history.kept_bytes <= KEPT_BYTES);
        let one = firsts(&history, "one", 0);
        let two = firsts(&history, "two", 0);
        assert_eq!(one.len() + two.len(), 63);
        assert!(one.len().abs_diff(two.len()) <= 1);
    }
}
