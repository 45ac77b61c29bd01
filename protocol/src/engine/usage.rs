//! How much an engine keeps.
//!
//! What is kept of all flows together: each flow has bounds of its own, and a peer may speak of many flows.

#[cfg(doc)]
use crate::api::config::Limits;
use crate::engine::Engine;
use crate::receiver::{FlowIn, Receiver};

/// What is kept at one moment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// Bytes of one stream kept for the peer for which most is kept.
    /// Bounded by [`Limits::session_bytes_max`], above which relayed batches are dropped, plus what this node's own flows may have on the way.
    pub session_bytes_max: usize,
    /// Bytes kept for all peers.
    pub session_bytes: usize,
    /// Bytes that came too early in the flow in which most did; bounded by [`Limits::flow_window_bytes`] and one batch.
    pub early_bytes_max: usize,
    /// Bytes kept for other members of the flow of which most are; bounded by twice [`Limits::flow_window_bytes`] and two batches.
    pub retained_bytes_max: usize,
    /// The same, of flows whose origin lives: when nothing is missed any more, nothing is kept.
    /// What a dead one sent may be kept until [`Limits::forget_after`].
    pub retained_of_living_bytes_max: usize,
    /// Bytes that the application was handed and has not taken, of the flow of which most are.
    /// Peers that mind the window keep it at [`Limits::flow_window_bytes`] and a batch; at four times that, no more is taken in.
    pub untaken_bytes_max: usize,
    /// Bytes kept for members that lag, of the flow of which most are; bounded by [`Limits::session_bytes_max`], or one message.
    pub kept_bytes_max: usize,
    /// Bytes kept for members that come later, of the flow of which most are; bounded by [`Limits::replay_bytes`].
    pub history_bytes_max: usize,
    /// Calls outstanding; bounded by [`Limits::calls_max`].
    pub calls: usize,
    /// Requests delivered and not answered; bounded by what the application holds.
    pub questions: usize,
    /// Flows received; bounded by 65,536, and beyond that by a quarter of them for each origin that announces its flows itself.
    pub flows: usize,
    /// Bytes of what a peer said in the name of lives that nobody has vouched for yet, of the peer that said most; bounded by a quarter of [`Limits::session_bytes_max`].
    pub quarantined_bytes_max: usize,
    /// Bytes of calls waiting in the inbox in which most wait; bounded by [`Limits::inbox_bytes_max`].
    pub inbox_bytes_max: usize,
}

impl Engine {
    /// How much is kept at this moment.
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
            // Of a dead sender nobody may ever hear what announces a large payload, and its chunks go with its flow.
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

/// What is kept of all flows for other members, in bytes.
const RETAINED_BYTES_MAX: usize = 512 << 20;
/// What came too early in all flows, in bytes.
const EARLY_BYTES_MAX: usize = 256 << 20;
/// The destination sets of all flows, in bytes.
const DEST_SETS_BYTES_MAX: usize = 256 << 20;

impl Receiver {
    /// Sees to it that what is kept of all flows together is not too much, at the cost of those of which most is kept.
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

/// The largest share that everybody may have so that nobody needs give up anything below it and all together have no more than `total`.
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
