//! A set of positions, stored as ranges.

use std::collections::BTreeMap;
use std::ops::Range;

#[derive(Clone, Debug, Default)]
pub(crate) struct Ranges {
    /// The end of each range, by its start. No two ranges touch.
    ends: BTreeMap<u64, u64>,
    count: u64,
}

impl Ranges {
    pub(crate) fn count(&self) -> u64 {
        self.count
    }

    pub(crate) fn contains(&self, position: u64) -> bool {
        self.first_from(position) == Some(position)
    }

    /// The smallest member that is not below `position`.
    pub(crate) fn first_from(&self, position: u64) -> Option<u64> {
        match self.ends.range(..=position).next_back() {
            Some((_, &end)) if position < end => Some(position),
            _ => self.ends.range(position..).next().map(|(&start, _)| start),
        }
    }

    /// The first position after the range that has this member.
    pub(crate) fn end_of_range_with(&self, position: u64) -> Option<u64> {
        let (_, &end) = self.ends.range(..=position).next_back()?;
        (position < end).then_some(end)
    }

    pub(crate) fn ranges(&self) -> impl ExactSizeIterator<Item = Range<u64>> {
        self.ends.iter().map(|(&start, &end)| start..end)
    }

    pub(crate) fn insert(&mut self, position: u64) {
        if let Some(mut last) = self.ends.last_entry()
            && *last.get() == position
        {
            *last.get_mut() = position.saturating_add(1);
            self.count += last.get() - position;
            return;
        }
        self.insert_all(position..position.saturating_add(1));
    }

    pub(crate) fn insert_all(&mut self, Range { mut start, mut end }: Range<u64>) {
        if start >= end {
            return;
        }
        while let Some((&other_start, &other_end)) = self.ends.range(..=end).next_back()
            && other_end >= start
        {
            self.ends.remove(&other_start);
            self.count -= other_end - other_start;
            start = start.min(other_start);
            end = end.max(other_end);
        }
        self.ends.insert(start, end);
        self.count += end - start;
    }

    /// Returns whether the position was a member.
    pub(crate) fn remove(&mut self, position: u64) -> bool {
        let before = self.ends.range_mut(..=position).next_back();
        let Some((&start, end)) = before.filter(|(_, end)| position < **end) else {
            return false;
        };
        let rest = position + 1..std::mem::replace(end, position);
        if start == position {
            self.ends.remove(&start);
        }
        if !rest.is_empty() {
            self.ends.insert(rest.start, rest.end);
        }
        self.count -= 1;
        true
    }
}

impl FromIterator<u64> for Ranges {
    fn from_iter<I: IntoIterator<Item = u64>>(positions: I) -> Self {
        let mut ranges = Ranges::default();
        positions.into_iter().for_each(|one| ranges.insert(one));
        ranges
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use rand::rngs::ChaCha8Rng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    #[test]
    fn it_agrees_with_a_plain_set() {
        let mut rng = ChaCha8Rng::seed_from_u64(1);
        let mut ranges = Ranges::default();
        let mut plain = BTreeSet::new();
        for _ in 0..5_000 {
            let at = rng.random_range(0..60);
            match rng.random_range(0..8) {
                0 => {
                    ranges.insert_all(at..at + 4);
                    plain.extend(at..at + 4);
                }
                1 | 2 => {
                    ranges.insert(at);
                    plain.insert(at);
                }
                _ => assert_eq!(ranges.remove(at), plain.remove(&at)),
            }
            assert!(ranges.ranges().flatten().eq(plain.iter().copied()));
            assert_eq!(ranges.count(), plain.len() as u64);
            assert_eq!(ranges.first_from(at), plain.range(at..).next().copied());
        }
    }
}
