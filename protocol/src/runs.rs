//! A set of message numbers, as runs of consecutive ones.

use std::collections::VecDeque;

/// A set of message numbers, which is small and fast if most are consecutive and come in ascending order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SeqRuns(VecDeque<(u64, u64)>);

impl SeqRuns {
    /// Adds the numbers `first..=last`.
    pub fn insert(&mut self, mut first: u64, mut last: u64) {
        let index = self
            .0
            .partition_point(|run| run.1.saturating_add(1) < first);
        while let Some(&run) = self.0.get(index)
            && run.0 <= last.saturating_add(1)
        {
            first = first.min(run.0);
            last = last.max(run.1);
            self.0.remove(index);
        }
        self.0.insert(index, (first, last));
    }

    /// Whether it has this number.
    #[must_use]
    pub fn contains(&self, seq: u64) -> bool {
        let index = self.0.partition_point(|run| run.1 < seq);
        self.0.get(index).is_some_and(|run| run.0 <= seq)
    }

    /// The first and the last number of each run, in ascending order.
    pub fn runs(&self) -> impl ExactSizeIterator<Item = (u64, u64)> {
        self.0.iter().copied()
    }

    /// Removes the lowest run if there are more than `runs_max`, and returns it.
    pub fn pop_excess(&mut self, runs_max: usize) -> Option<(u64, u64)> {
        (self.0.len() > runs_max).then(|| self.0.pop_front())?
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn it_agrees_with_a_set_and_its_runs_are_apart(spans in vec((0..60_u64, 0..5_u64), 0..20)) {
            let mut runs = SeqRuns::default();
            let mut set = BTreeSet::new();
            for (first, more) in spans {
                runs.insert(first, first + more);
                set.extend(first..=first + more);
            }
            prop_assert!((0..70).all(|seq| runs.contains(seq) == set.contains(&seq)));
            prop_assert!(runs.runs().zip(runs.runs().skip(1)).all(|(a, b)| a.1 + 1 < b.0));
        }
    }
}
