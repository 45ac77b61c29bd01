//! Shows the outgoing flows to a simulator.

use rolecast_membership::Audit;

use super::{FlowOut, Sender};
use crate::api::Origin;
use crate::api::snapshot::{MemberState, SentFlow, Snapshot};
use crate::context::Context;

impl Sender {
    pub(crate) fn show(&self, cx: &Context, snapshot: &mut Snapshot) {
        for flow in self.flows.values() {
            flow.audit(cx, &mut snapshot.audit);
            for due in [flow.evicts_at(), flow.evicts_for_larges_at()]
                .into_iter()
                .flatten()
            {
                let has_timer = self.eviction_timers.at().is_some_and(|at| at <= due);
                snapshot
                    .audit
                    .require(has_timer, "a pending eviction has a timer");
            }
            let members = flow
                .members
                .iter()
                .filter(|(_, member)| !member.is_leaving());
            let members = members.map(|(holder, member)| MemberState {
                member: Origin {
                    node: holder.node,
                    epoch: holder.epoch,
                },
                registration: holder.registration.0,
                is_active: member.is_active(),
                acked: member.acked,
                held: member.held,
            });
            snapshot.sent.push(SentFlow {
                id: flow.id,
                members: members.collect(),
                stable: flow.safe_upto,
                retained: flow.retained.show(&mut snapshot.audit),
            });
        }
    }
}

impl FlowOut {
    fn audit(&self, cx: &Context, audit: &mut Audit) {
        self.history.audit(self.next, audit);
        self.eviction.kept.audit(audit);
        let bytes: usize = self.in_flight.iter().map(|batch| batch.bytes).sum();
        audit.require(
            bytes == self.in_flight_bytes,
            "a window counts the bytes in flight",
        );
        if let Some(oldest) = self.in_flight.front().filter(|_| self.large.is_none()) {
            let is_awaited = self
                .members
                .iter()
                .any(|(_, member)| member.acked < oldest.last);
            audit.require(
                is_awaited,
                "a window frees what all members have acknowledged",
            );
        }
        for (holder, member) in self.members.iter() {
            let record = cx.group.record_of(holder.node);
            let is_alive = record.is_some_and(|record| record.identity.epoch == holder.epoch);
            audit.require(
                is_alive || member.is_leaving(),
                "a flow waits only for live members",
            );
        }
    }
}
