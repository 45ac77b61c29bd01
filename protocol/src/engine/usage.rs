//! The engine's memory usage, and the limits on all received flows together.
//!
//! Each flow has its own limits, but a peer may announce many flows.

#[cfg(doc)]
use crate::api::config::Limits;
use crate::engine::Engine;
use crate::receiver::{FlowIn, Receiver};

/// A snapshot of what the engine keeps in memory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// Bytes in the fullest stream of any session.
    /// Bounded by [`Limits::session_bytes_max`], above which forwarded batches are dropped, plus what this node's own flows may have in flight.
    pub session_bytes_max: usize,
    /// Bytes kept for all peers.
    pub session_bytes: usize,
    /// The most bytes of any flow that arrived out of order; bounded by [`Limits::flow_window_bytes`] and one batch.
    pub early_bytes_max: usize,
    /// The most bytes of any flow that are retained for other members; bounded by twice [`Limits::flow_window_bytes`] and two batches.
    pub retained_bytes_max: usize,
    /// As `retained_bytes_max`, for flows whose origin is alive. It falls to 0 when no member misses a message.
    /// A dead origin's messages may be retained until [`Limits::forget_after`].
    pub retained_of_living_bytes_max: usize,
    /// The most bytes of any flow that were delivered and that the application has not taken.
    /// Senders that respect the window keep this within [`Limits::flow_window_bytes`] and one batch. At four times that, the engine accepts no more.
    pub untaken_bytes_max: usize,
    /// The most bytes of any flow that are kept for lagging members; bounded by [`Limits::session_bytes_max`], or one message.
    pub kept_bytes_max: usize,
    /// The most bytes of any flow that are kept for replay to later holders; bounded by [`Limits::replay_bytes`].
    pub history_bytes_max: usize,
    /// Calls outstanding; bounded by [`Limits::calls_max`].
    pub calls: usize,
    /// Requests delivered and not answered; bounded by what the application holds.
    pub questions: usize,
    /// Flows received; bounded by 65,536, and beyond that by a quarter of them for each origin that announces its flows itself.
    pub flows: usize,
    /// The most bytes from any peer that are quarantined because no member has confirmed their origin's incarnation; bounded by a quarter of [`Limits::session_bytes_max`].
    pub quarantined_bytes_max: usize,
    /// The most bytes of calls that wait in any inbox; bounded by [`Limits::inbox_bytes_max`].
    pub inbox_bytes_max: usize,
}

impl Engine {
    /// The current memory usage.
    #[must_use]
    pub fn usage(&self) -> Usage {
        let mut usage = Usage {
            calls: self.calls.len(),
            questions: self.calls.pending.len(),
            flows: self.receiver.flows.len(),
            quarantined_bytes_max: self.receiver.words.quarantined.bytes_max(),
            ..Usage::default()
        };
        for session in self.links.sessions() {
            let bytes = session.bytes();
            usage.session_bytes += bytes;
            usage.session_bytes_max = usage.session_bytes_max.max(session.bytes_max());
        }
        for flow in self.receiver.flows.values() {
            usage.early_bytes_max = usage.early_bytes_max.max(flow.early_bytes());
            usage.retained_bytes_max = usage.retained_bytes_max.max(flow.retained.bytes());
            if flow.dead_since.is_none() {
                let most = &mut usage.retained_of_living_bytes_max;
                *most = flow.retained.bytes().max(*most);
            }
            // The announcement of a dead sender's large payload may never arrive. Its chunks are then dropped with the flow, and do not count here.
            let unheard = flow.large.as_ref().is_some_and(|large| !large.announced);
            if flow.dead_since.is_none() || !unheard {
                usage.untaken_bytes_max = usage.untaken_bytes_max.max(flow.untaken_bytes());
            }
        }
        for flow in self.sender.flows.values() {
            usage.kept_bytes_max = usage.kept_bytes_max.max(flow.kept_bytes());
            usage.history_bytes_max = usage.history_bytes_max.max(flow.history_bytes());
        }
        for inbox in self.group.inboxes.values() {
            usage.inbox_bytes_max = usage.inbox_bytes_max.max(inbox.call_bytes);
        }
        usage
    }
}

/// The limit on bytes retained for other members, over all flows.
const RETAINED_BYTES_MAX: usize = 512 << 20;
/// The limit on bytes that arrived out of order, over all flows.
const EARLY_BYTES_MAX: usize = 256 << 20;
/// The limit on bytes of destination sets, over all flows.
const DEST_SETS_BYTES_MAX: usize = 256 << 20;

impl Receiver {
    /// Enforces the limits over all flows, by shrinking the flows that keep the most.
    pub(crate) fn bound_flows(&mut self) {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_wants_little_gives_up_nothing() {
        let share = |wanted: &[usize], total| fair_share(wanted.to_vec(), total);
        assert_eq!(share(&[], 10), usize::MAX);
        assert_eq!(share(&[4, 6], 10), usize::MAX);
        assert_eq!(share(&[2, 6, 100], 10), 4);
        assert_eq!(share(&[1, 100], 10), 9);
        assert_eq!(share(&[5, 5, 5], 9), 3);
    }
}
