//! Finds the holders for which multicasts have waited for seconds, so that an operator can be told.
//!
//! A multicast waits for a window, for earlier large payloads, or for room to open its flow.

use std::collections::{BTreeMap, BTreeSet};

use rolecast_membership::{INTERNAL_PREFIX, NodeId, RoleName, Time};

use crate::api::FlowId;
use crate::context::{Context, STUCK_AFTER};
use crate::flow::LARGE_OPEN_MAX;
use crate::sender::Sender;

#[derive(Debug, Default)]
pub(crate) struct Stuck {
    /// The flows that had no room at the last tick.
    stalls: BTreeMap<FlowId, Stall>,
    /// The longest wait for each stuck node, the longest of all first.
    pub(crate) waits: Vec<Wait>,
}

#[derive(Debug)]
struct Stall {
    /// A number that changes when the flow or one of its large payloads advances.
    position: u64,
    since: Time,
}

/// Multicasts to a role wait for a node.
#[derive(Debug)]
pub(crate) struct Wait {
    pub(crate) since: Time,
    pub(crate) node: NodeId,
    pub(crate) role: RoleName,
}

impl Sender {
    /// Updates the list of stuck holders; call it at every tick.
    pub(crate) fn review_stuck(&mut self, cx: &Context, now: Time) {
        let earlier = std::mem::take(&mut self.stuck.stalls);
        let mut waits = Vec::from_iter(self.closing.waits());
        for (id, larges) in self.flows_that_may_wait() {
            let Some((flow, node)) = self.flows.get(&id).zip(self.awaited_by(cx, id, &larges))
            else {
                continue;
            };
            // A holder that reads one payload leaves the later ones unread, so they count together.
            let settled: u64 = larges.iter().map(|large| self.flows[large].settled).sum();
            let position = flow.next + flow.settled + settled;
            let stall = earlier.get(&id).filter(|stall| stall.position == position);
            let since = stall.map_or(now, |stall| stall.since);
            self.stuck.stalls.insert(id, Stall { position, since });
            let role = flow.role.base();
            waits.push(Wait { since, node, role });
        }
        // Membership reports a node that does not answer.
        waits.retain(|wait| !cx.group.membership.is_suspect(wait.node));
        waits.sort_by_key(|wait| wait.since);
        let mut nodes = BTreeSet::new();
        waits.retain(|wait| now.since(wait.since) >= STUCK_AFTER && nodes.insert(wait.node));
        self.stuck.waits = waits;
    }

    /// The flows that have refused a batch or have large payloads, each with those payloads, oldest first.
    pub(super) fn flows_that_may_wait(&self) -> BTreeMap<FlowId, Vec<FlowId>> {
        let refused = self.refused.iter().filter(|id| !id.is_large());
        let mut flows = BTreeMap::from_iter(refused.map(|id| (id, Vec::new())));
        for (id, flow) in self.flows.large() {
            // A payload for an internal role is not read by a subscriber, and may wait by design.
            if let Some(large) = &flow.large
                && !flow.role.as_str().starts_with(INTERNAL_PREFIX)
            {
                flows.entry(large.parent).or_default().push(id);
            }
        }
        flows
    }

    /// The member for which a flow or its large payloads wait. The oldest payload decides, because healthy members wait for it too.
    fn awaited_by(&self, cx: &Context, id: FlowId, larges: &[FlowId]) -> Option<NodeId> {
        let open = larges.iter().filter(|id| !self.flows[id].is_set_aside());
        let is_full = open.count() >= LARGE_OPEN_MAX;
        let waits = |id: &FlowId| is_full || self.refused.contains(*id);
        let mut waiting = larges.iter().copied().chain([id]).filter(waits);
        waiting.find_map(|id| self.slowest_member(cx, id))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use bytes::Bytes;

    use super::*;
    use crate::api::headers::Headers;
    use crate::api::mode::{Dissemination, SlowMembers};
    use crate::engine::Engine;
    use crate::traces::net::Net;
    use crate::wire::batch::Batch;

    fn kilobyte() -> Bytes {
        Bytes::from_static(&[0; 1_000])
    }

    /// Node 1 fills a flow to a role that node 2 reads and node 3 does not.
    fn check(fill: impl Fn(&mut Engine, Time, FlowId)) {
        let mut net = Net::new();
        net.window_bytes = 8_000;
        for line in [
            "start 1",
            "start 2",
            "start 3",
            "hold 2 news",
            "hold 3 news",
            "quietly 2000",
            "stop 3 news",
        ] {
            net.command(line);
        }
        let role: RoleName = "news".parse().expect("a role");
        let stuck = net.engines[&3].identity().id;
        let now = net.schedule.now();
        let engine = net.engines.get_mut(&1).expect("it has started");
        let flow = engine.open_flow(
            now,
            role.clone(),
            Dissemination::Digest,
            SlowMembers::WaitUnlessStuck,
        );
        fill(engine, now, flow.expect("there is room"));
        net.drain(1);
        let stuck_after = |net: &mut Net, seconds| {
            net.run(Duration::from_secs(seconds));
            net.engines[&1].stuck_holders()
        };
        assert_eq!(stuck_after(&mut net, 2), []);
        assert_eq!(stuck_after(&mut net, 2), [(role, stuck)]);
        net.command("go 3 news");
        assert_eq!(stuck_after(&mut net, 1), []);
    }

    #[test]
    fn the_holder_of_a_full_window_is_named() {
        check(
            |engine, now, flow| {
                while (engine.multicast(now, flow, Batch::single(kilobyte(), None))).is_ok() {}
            },
        );
    }

    #[test]
    fn the_holder_of_a_long_payload_is_named() {
        check(|engine, now, flow| {
            let opened = engine.open_large(now, flow, None, Headers::default());
            let (large, _) = opened.expect("there is room");
            while engine.send_chunk(now, large, kilobyte()).is_ok() {}
        });
    }

    #[test]
    fn the_holder_of_many_large_payloads_is_named() {
        check(|engine, now, flow| {
            for _ in 0..LARGE_OPEN_MAX {
                let opened = engine.open_large(now, flow, None, Headers::default());
                let (large, _) = opened.expect("there is room");
                (engine.send_chunk(now, large, kilobyte())).expect("there is room");
                engine.end_large(now, large, true).expect("it is open");
            }
        });
    }
}
