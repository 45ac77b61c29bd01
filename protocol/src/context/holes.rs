//! What an inbox with a [buffer](super::buffers) has not got, until it has room for the reports.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use rolecast_membership::{NodeId, RoleName};

use crate::api::{LagReason, Origin};
use crate::flow::kept::KeptLast;
use crate::wire::FlowKey;
use crate::wire::batch::Batch;
use crate::wire::digest::Span;

#[derive(Debug, Default)]
pub(super) struct Holes {
    /// A flow that has ended continues under a higher id, so an origin's older messages come first.
    pub(super) by_flow: BTreeMap<FlowKey, Hole>,
    /// The origins of the flows for which there was no room.
    pub(super) unlisted: BTreeSet<Origin>,
    /// The size of the messages that all holes keep.
    kept_bytes: usize,
}

/// The messages of one flow that an inbox has not got.
#[derive(Debug)]
pub(super) struct Hole {
    pub(super) role: RoleName,
    pub(super) messages: Span,
    pub(super) reason: LagReason,
    pub(super) kept: KeptLast,
}

impl Holes {
    /// Notes messages that the inbox will never get.
    pub(super) fn add(&mut self, key: FlowKey, role: &RoleName, messages: Span, reason: LagReason) {
        if self.by_flow.len() < HOLES_MAX || self.by_flow.contains_key(&key) {
            self.widen(key, role, messages, reason);
        } else {
            self.unlisted.insert(key.origin());
        }
    }

    /// Notes a batch of a `KeepLast` flow, and keeps the last message of each key, up to `bytes_max` for the flow.
    pub(super) fn keep(
        &mut self,
        key: FlowKey,
        role: &RoleName,
        messages: Span,
        batch: &Batch,
        bytes_max: usize,
    ) {
        let kept = &mut self.widen(key, role, messages, LagReason::Superseded).kept;
        let before = kept.bytes();
        kept.keep(messages.first, batch, bytes_max);
        let after = kept.bytes();
        self.kept_bytes = self.kept_bytes - before + after;
        if self.by_flow.len() > KEEPING_HOLES_MAX || self.kept_bytes / 2 > bytes_max {
            self.drop_superseded();
            // A quarter of each limit is freed, so that the next pass is far away.
            self.drop_oldest(KEEPING_HOLES_MAX / 4 * 3, (bytes_max / 2).saturating_mul(3));
        }
    }

    /// Removes the hole of a flow that keeps no messages.
    pub(super) fn take(&mut self, key: FlowKey) -> Option<Hole> {
        self.by_flow.remove(&key)
    }

    fn widen(
        &mut self,
        key: FlowKey,
        role: &RoleName,
        messages: Span,
        reason: LagReason,
    ) -> &mut Hole {
        let hole = self.by_flow.entry(key).or_insert_with(|| Hole {
            role: role.clone(),
            messages,
            reason,
            kept: KeptLast::default(),
        });
        hole.messages.first = hole.messages.first.min(messages.first);
        hole.messages.last = hole.messages.last.max(messages.last);
        // A hole has one reason, and `Superseded` would hide that some of its messages are really lost.
        if reason == LagReason::Evicted {
            hole.reason = reason;
        }
        hole
    }

    /// Drops the messages whose keys a later flow of the same origin and role has kept, and the holes that keep nothing.
    fn drop_superseded(&mut self) {
        let mut later = BTreeSet::<(NodeId, RoleName, Bytes)>::new();
        for (key, Hole { role, kept, .. }) in self.by_flow.iter_mut().rev() {
            kept.retain(|own| later.insert((key.origin, role.clone(), own.clone())));
        }
        self.by_flow.retain(|key, hole| {
            let is_empty = hole.kept.bytes() == 0;
            self.unlisted.extend(is_empty.then_some(key.origin()));
            !is_empty
        });
        self.kept_bytes = self.by_flow.values().map(|hole| hole.kept.bytes()).sum();
    }

    fn drop_oldest(&mut self, holes_max: usize, bytes_max: usize) {
        while self.by_flow.len() > 1
            && (self.by_flow.len() > holes_max || self.kept_bytes > bytes_max)
            && let Some((key, hole)) = self.by_flow.pop_first()
        {
            self.kept_bytes -= hole.kept.bytes();
            self.unlisted.insert(key.origin());
        }
    }
}

/// The most flows whose losses one inbox lists. Of further ones, it is only told the origins.
const HOLES_MAX: usize = 4_096;
/// The most flows of which one inbox keeps messages. Each costs nearly 2 KiB besides those.
const KEEPING_HOLES_MAX: usize = 32_768;

#[cfg(test)]
mod tests {
    use rolecast_membership::Epoch;

    use super::*;
    use crate::api::FlowId;

    /// Publishes a value in a flow of its own.
    fn publish(holes: &mut Holes, flow: u32, role: u32, value: u8, bytes_max: usize) {
        let key = FlowKey {
            origin: NodeId::from_bytes([1; 32]),
            epoch: Epoch(1),
            flow: FlowId(flow),
        };
        let role = format!("price:{role}").parse().unwrap();
        let batch = Batch::single(vec![value; 100].into(), None);
        holes.keep(key, &role, Span { first: 1, last: 1 }, &batch, bytes_max);
    }

    fn last_values(holes: &Holes) -> BTreeMap<&RoleName, u8> {
        let runs = holes.by_flow.values().flat_map(|hole| {
            let runs = hole.kept.runs(0, usize::MAX).into_iter();
            runs.map(|run| (&hole.role, run.batch.into_chunk()[0]))
        });
        runs.collect()
    }

    #[test]
    fn the_last_value_of_each_role_outlasts_any_number_of_flows() {
        for (roles, bytes_max) in [(5_000, usize::MAX), (100, 30_000)] {
            let mut holes = Holes::default();
            // This role is updated only once.
            publish(&mut holes, 0, roles, 7, bytes_max);
            for flow in 0..roles * 8 {
                let round = u8::try_from(flow / roles).unwrap();
                publish(&mut holes, 1 + flow, flow % roles, round, bytes_max);
            }
            assert!(holes.by_flow.len() <= KEEPING_HOLES_MAX && !holes.unlisted.is_empty());
            let values = Vec::from_iter(last_values(&holes).into_values());
            assert_eq!(values, vec![7; roles as usize + 1]);
        }
    }

    #[test]
    fn beyond_the_limit_the_oldest_values_go_and_their_origin_is_named() {
        let mut holes = Holes::default();
        for flow in 0..1_000 {
            publish(&mut holes, flow, flow, 0, 30_000);
            assert!(holes.kept_bytes <= 60_000);
        }
        let flows = Vec::from_iter(holes.by_flow.keys().map(|key| key.flow.0));
        assert_eq!(flows, Vec::from_iter(flows[0]..1_000));
        assert_eq!(holes.unlisted.len(), 1);
    }
}
