//! The limits on all received flows together.
//!
//! Each flow has its own limits, but a peer may announce many flows.

use crate::receiver::{FlowIn, Receiver};

impl Receiver {
    /// Enforces the limits over all flows, by shrinking the flows that keep the most.
    pub(super) fn bound_flows(&mut self) {
        self.bound(
            RETAINED_BYTES_MAX,
            |flow| flow.retained.bytes(),
            |flow, max| flow.retained.shrink_to(max),
        );
        self.bound(
            EARLY_BYTES_MAX,
            FlowIn::early_bytes,
            FlowIn::shrink_early_to,
        );
        self.bound(
            DEST_SETS_BYTES_MAX,
            FlowIn::dest_sets_bytes,
            FlowIn::shrink_dest_sets_to,
        );
    }

    fn bound(
        &mut self,
        bytes_max: usize,
        kept: impl Fn(&FlowIn) -> usize,
        shrink: impl Fn(&mut FlowIn, usize),
    ) {
        let total: usize = self.flows.values().map(&kept).sum();
        if total <= bytes_max {
            return;
        }
        let fair = fair_share(self.flows.values().map(&kept).collect(), bytes_max);
        for flow in self.flows.values_mut() {
            if kept(flow) > fair {
                shrink(flow, fair);
            }
        }
    }
}

/// The max-min fair share: the largest cap for which the capped demands sum to at most `total`.
fn fair_share(mut wanted: Vec<usize>, total: usize) -> usize {
    wanted.sort_unstable();
    let mut left = total;
    for (index, &wants) in wanted.iter().enumerate() {
        let share = left / (wanted.len() - index);
        if wants > share {
            return share;
        }
        left -= wants;
    }
    usize::MAX
}

/// The limit on bytes retained for other members, over all flows.
const RETAINED_BYTES_MAX: usize = 512 << 20;
/// The limit on bytes that arrived out of order, over all flows.
const EARLY_BYTES_MAX: usize = 256 << 20;
/// The limit on bytes of destination sets, over all flows.
const DEST_SETS_BYTES_MAX: usize = 256 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn demands_below_the_fair_share_are_not_cut() {
        let share = |wanted: &[usize], total| fair_share(wanted.to_vec(), total);
        assert_eq!(share(&[], 10), usize::MAX);
        assert_eq!(share(&[4, 6], 10), usize::MAX);
        assert_eq!(share(&[2, 6, 100], 10), 4);
        assert_eq!(share(&[1, 100], 10), 9);
        assert_eq!(share(&[5, 5, 5], 9), 3);
    }
}
