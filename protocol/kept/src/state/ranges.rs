//! A set of positions, stored as ranges.

use std::ops::Range;

use super::shared_map::SharedMap;

#[derive(Clone, Debug, Default)]
pub(crate) struct Ranges {
    /// The end of each range, by its start. No two ranges touch.
    ends: SharedMap<u64, u64>,
    count: u64,
}

impl Ranges {
    pub(crate) fn count(&self) -> u64 {
        self.count
    }

    pub(crate) fn range_count(&self) -> usize {
        self.ends.len()
    }

    pub(crate) fn contains(&self, position: u64) -> bool {
        self.end_of_range_with(position).is_some()
    }

    /// The smallest member that is not below `position`.
    pub(crate) fn first_from(&self, position: u64) -> Option<u64> {
        if self.contains(position) {
            return Some(position);
        }
        let next = self.ends.iter_from(&position).next();
        next.map(|&(start, _)| start)
    }

    /// The first position after the range that has this member.
    pub(crate) fn end_of_range_with(&self, position: u64) -> Option<u64> {
        let &(_, end) = self.ends.last_up_to(&position)?;
        (position < end).then_some(end)
    }

    pub(crate) fn ranges(&self) -> impl Iterator<Item = Range<u64>> {
        self.ends.iter().map(|&(start, end)| start..end)
    }

    /// The parts of the ranges that lie within another.
    pub(crate) fn within(&self, outer: Range<u64>) -> impl Iterator<Item = Range<u64>> {
        let before = self.ends.last_up_to(&outer.start);
        let first = before.map_or(outer.start, |&(start, _)| start);
        let all = self.ends.iter_from(&first);
        all.take_while(move |(start, _)| *start < outer.end)
            .map(move |&(start, end)| start.max(outer.start)..end.min(outer.end))
            .filter(|part| !part.is_empty())
    }

    pub(crate) fn into_ranges(self) -> impl Iterator<Item = Range<u64>> {
        self.ends.into_entries().map(|(start, end)| start..end)
    }

    pub(crate) fn insert(&mut self, position: u64) {
        let after = position.saturating_add(1);
        match self.ends.last() {
            Some(&(start, end)) if end == position => {
                self.ends.insert(start, after);
                self.count += after - position;
            }
            _ => self.insert_all(position..after),
        }
    }

    pub(crate) fn insert_all(&mut self, Range { mut start, mut end }: Range<u64>) {
        if start >= end {
            return;
        }
        while let Some(&(other_start, other_end)) = self.ends.last_up_to(&end)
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

    /// Removes all members in a range, and returns them.
    pub(crate) fn remove_all(&mut self, range: Range<u64>) -> Vec<Range<u64>> {
        let parts = Vec::from_iter(self.within(range));
        for part in &parts {
            let whole = self.ends.last_up_to(&part.start);
            let &(start, end) = whole.expect("a part lies in a range");
            if part.end < end {
                self.ends.insert(part.end, end);
            }
            if start == part.start {
                self.ends.remove(&start);
            } else {
                self.ends.insert(start, part.start);
            }
            self.count -= part.end - part.start;
        }
        parts
    }

    /// Returns whether the position was a member.
    pub(crate) fn remove(&mut self, position: u64) -> bool {
        let before = self.ends.last_up_to(&position);
        let Some(&(start, end)) = before.filter(|(_, end)| position < *end) else {
            return false;
        };
        // The rest comes first, so that the map keeps its chunk.
        if position + 1 < end {
            self.ends.insert(position + 1, end);
        }
        if start == position {
            self.ends.remove(&start);
        } else {
            self.ends.insert(start, position);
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
                3 => {
                    let removed = ranges.remove_all(at..at + 5).into_iter().flatten();
                    assert!(removed.eq((at..at + 5).filter(|own| plain.remove(own))));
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
