//! Shows the engine's state to a simulator.

use rolecast_membership::NodeId;

use super::Engine;
use crate::api::Origin;
use crate::api::snapshot::{SessionState, Snapshot};
use crate::link::stream::StreamName;

impl Engine {
    /// For simulators: the state between two steps, once all outputs are drained.
    #[doc(hidden)]
    #[must_use]
    pub fn snapshot(&self) -> Snapshot {
        let mut snapshot = Snapshot::default();
        self.cx.group.membership.audit(&mut snapshot.audit);
        self.sender.show(&self.cx, &mut snapshot);
        self.receiver.show(&self.cx, &mut snapshot);
        self.calls.show(&mut snapshot);
        self.show_sessions(&mut snapshot);
        let has_flows = !snapshot.sent.is_empty() || !snapshot.received.is_empty();
        let timers = [
            has_flows.then_some(self.cx.lifecycle.tick_at),
            self.receiver.acks.at(),
            self.repair.digests.at(),
            self.ordering.due_reports.at(),
            self.sender.watermark_timers.at(),
            self.sender.eviction_timers.at(),
            self.cx.links.silence_timers.at,
            self.cx.fan_out.review_at,
        ];
        let wakes_at = self.poll_timeout();
        for due in timers.into_iter().flatten() {
            snapshot.audit.require(
                wakes_at.is_some_and(|at| at <= due),
                "the engine wakes up for each of its timers",
            );
        }
        snapshot
    }

    /// For simulators: whether a peer has said hello over its link or route.
    #[doc(hidden)]
    #[must_use]
    pub fn is_linked(&self, peer: NodeId) -> bool {
        self.cx.links.is_linked(peer)
    }

    fn show_sessions(&self, snapshot: &mut Snapshot) {
        for (node, peer) in self.cx.links.iter() {
            snapshot
                .ended
                .extend(peer.dead_epoch.map(|epoch| Origin { node, epoch }));
            if let Some(session) = &peer.session {
                session.audit(&mut snapshot.audit);
                let epoch = session.peer_epoch;
                snapshot.sessions.push(SessionState {
                    peer: Origin { node, epoch },
                    window_bytes: peer.window_bytes,
                    version_arrived: session.version_arrived,
                    streams: StreamName::ALL
                        .map(|name| session.stream(name).show(&mut snapshot.audit)),
                });
            }
        }
    }
}
