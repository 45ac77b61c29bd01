//! Which of its flows an origin has closed.

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::api::FlowId;
use crate::wire::bounded_vec;

/// A set of flow ids, as the ascending ids at which it begins and ends in turn.
///
/// On the wire, each bound is its distance from the one before.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ClosedFlows(Vec<u32>);

impl ClosedFlows {
    /// All ids of ordinary flows except these ranges, which are sorted by their starts and may overlap.
    pub(crate) fn all_but(ranges: impl Iterator<Item = std::ops::Range<u32>>) -> Self {
        let mut bounds = Vec::new();
        let mut first_closed = 0;
        let end = FlowId::LARGE_FIRST.0;
        for range in ranges.chain(std::iter::once(end..end)) {
            if range.start > first_closed {
                bounds.extend([first_closed, range.start]);
            }
            first_closed = first_closed.max(range.end);
        }
        ClosedFlows(bounds)
    }

    pub(crate) fn contains(&self, id: FlowId) -> bool {
        !id.is_large() && self.0.partition_point(|&bound| bound <= id.0) % 2 == 1
    }
}

impl Serialize for ClosedFlows {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let before = |index: usize| index.checked_sub(1).map_or(0, |before| self.0[before]);
        serializer.collect_seq((0..self.0.len()).map(|index| self.0[index] - before(index)))
    }
}

impl<'de> Deserialize<'de> for ClosedFlows {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut bounds: Vec<u32> = bounded_vec::<BOUNDS_MAX, _, _>(deserializer)?;
        let mut sum = 0_u32;
        for bound in &mut bounds {
            let next = sum.checked_add(*bound);
            sum = next.ok_or_else(|| D::Error::custom("an impossible flow"))?;
            *bound = sum;
        }
        Ok(ClosedFlows(bounds))
    }
}

/// The most flows that a node has open, apart from those of large payloads. Their ids fit into the smallest frame.
pub(crate) const OPEN_FLOWS_MAX: usize = 32_768;
/// Each open flow ends a range of closed ones, as do the ids ahead, which may wrap.
const BOUNDS_MAX: usize = 2 * (OPEN_FLOWS_MAX + 3);

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn exactly_the_other_ids_are_closed_also_after_the_wire(
            ranges in prop::collection::btree_set((0..40u32, 0..6u32), 0..10),
        ) {
            let ranges = ranges.iter().map(|&(first, len)| first..first + len);
            let sent = ClosedFlows::all_but(ranges.clone());
            let closed: ClosedFlows = postcard::from_bytes(&postcard::to_vec(&sent).unwrap()).unwrap();
            for id in 0..50 {
                let is_open = ranges.clone().any(|range| range.contains(&id));
                prop_assert_eq!(closed.contains(FlowId(id)), !is_open);
            }
            prop_assert!(!closed.contains(FlowId::LARGE_FIRST));
        }
    }

    #[test]
    fn bounds_that_overflow_or_are_too_many_are_refused() {
        for distances in [vec![u32::MAX, 1], vec![1; BOUNDS_MAX + 1]] {
            let bytes = postcard::to_vec(&distances).unwrap();
            assert!(postcard::from_bytes::<ClosedFlows>(&bytes).is_err());
        }
    }
}
