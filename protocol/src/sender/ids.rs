//! The ids of this node's flows, which are handed out in a circle.
//!
//! Receivers are told that every id is closed, except those of open flows and those in the half of the circle that lies ahead.
//! So they need no memory for each closed flow, and an id has long ceased to count as closed when it is used again.

use std::ops::Range;

use crate::api::FlowId;
use crate::wire::closed::ClosedFlows;

#[derive(Debug, Default)]
pub(crate) struct FlowIds {
    /// How many ids were handed out or passed over.
    count: u64,
}

impl FlowIds {
    pub(crate) fn after(count: u64) -> Self {
        FlowIds { count }
    }

    pub(crate) fn count(&self) -> u64 {
        self.count
    }

    /// Hands out the next id that is not open.
    pub(crate) fn take(&mut self, is_open: impl Fn(FlowId) -> bool) -> FlowId {
        loop {
            let id = FlowId(self.next());
            self.count += 1;
            if id.0 > 0 && !is_open(id) {
                return id;
            }
        }
    }

    /// Whether an id may be handed out before the receivers are told more. An open flow with such an id must stay open.
    pub(crate) fn is_ahead(&self, id: FlowId) -> bool {
        id.0.wrapping_sub(self.next()) % CIRCLE < AHEAD
    }

    /// What receivers are told while these flows are open.
    pub(crate) fn closed(&self, open: impl Iterator<Item = FlowId>) -> ClosedFlows {
        let end = self.next() + AHEAD;
        let ahead = [self.next()..end.min(CIRCLE), 0..end.saturating_sub(CIRCLE)];
        let mut ranges: Vec<Range<u32>> = open.map(|id| id.0..id.0 + 1).chain(ahead).collect();
        ranges.sort_by_key(|range| range.start);
        ClosedFlows::all_but(ranges.into_iter())
    }

    fn next(&self) -> u32 {
        u32::try_from((self.count + 1) % u64::from(CIRCLE)).expect("`CIRCLE` is a u32")
    }
}

const CIRCLE: u32 = FlowId::LARGE_FIRST.0;
const AHEAD: u32 = CIRCLE / 2;
/// A receiver is told again after so many ids, even if none of its flows has closed.
pub(crate) const RETELL_AFTER: u64 = AHEAD as u64 / 4;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_wrap_and_pass_over_open_flows() {
        let mut ids = FlowIds::after(u64::from(CIRCLE) - 3);
        let taken = [(); 4].map(|()| ids.take(|id| id.0 == 2).0);
        assert_eq!(taken, [CIRCLE - 2, CIRCLE - 1, 1, 3]);
    }

    #[test]
    fn no_id_counts_as_closed_shortly_before_it_is_used() {
        for count in [0, 7, AHEAD - 1, AHEAD, CIRCLE - 2, CIRCLE - 1, CIRCLE + 5] {
            let mut ids = FlowIds::after(count.into());
            let [closed, open] = [(); 2].map(|()| ids.take(|_| false));
            let told = ids.closed([open].into_iter());
            assert!(told.contains(closed) && !told.contains(open));
            assert!(!ids.is_ahead(closed));
            for later in [0, 1, RETELL_AFTER, 3 * RETELL_AFTER] {
                let id = FlowIds::after(ids.count() + later).take(|_| false);
                assert!(ids.is_ahead(id) && !told.contains(id), "{count} + {later}");
            }
        }
    }
}
