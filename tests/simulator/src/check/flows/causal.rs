//! Causal order: the messages that a sender had delivered precede the messages that it sends.

use rolecast_protocol::Order;

use super::super::incarnations::{IncarnationId, Incarnations, ProcessId, SeatId};
use super::super::violation::Broken;
use super::{FlowName, Flows, Sending};

impl Flows {
    /// How far a process had been given the other causal flows to a role before it sends.
    pub(super) fn given_before(
        &self,
        incarnations: &Incarnations,
        process: ProcessId,
        name: FlowName,
        sending: &Sending,
    ) -> Vec<(FlowName, u64)> {
        let seat = incarnations.seat_of(process, &sending.role);
        let causal = self.flows.iter().filter(|(other, flow)| {
            let same = flow.role == sending.role && flow.mode.order == Order::Causal;
            same && **other != name
        });
        let given = causal.map(|(&other, flow)| {
            let cursor = seat.and_then(|seat| flow.cursors.get(&seat));
            let upto = cursor.map_or(0, |cursor| cursor.passed);
            (other, upto)
        });
        given.filter(|&(_, upto)| upto > 0).collect()
    }

    /// Whether something comes too early in causal order.
    ///
    /// The dependencies of given-up messages are lost with them, and later messages name only what their sender delivered since.
    pub(super) fn untimely(
        &self,
        incarnations: &Incarnations,
        seat: SeatId,
        name: FlowName,
        seq: u64,
    ) -> Option<Broken> {
        let flow = &self.flows[&name];
        if flow.mode.order != Order::Causal {
            return None;
        }
        let gaps = flow.cursors.get(&seat).map_or(&[][..], |c| &c.gaps);
        let lost = gaps.iter().map(|&(_, last)| last).max();
        let lost = lost.and_then(|last| flow.batch_of(last));
        let named_before = lost.map_or(&[][..], |batch| &flow.sent[batch].after);
        let sent = &flow.sent[flow.batch_of(seq)?];
        let named = sent.after.iter().filter(|&&(before, upto)| {
            let mut lost = named_before.iter();
            !lost.any(|&(of, named)| of == before && named >= upto)
        });
        named.into_iter().find_map(|&(before, upto)| {
            let before = &self.flows[&before];
            let missing = before.missing(seat, 1, upto).next()?;
            // Messages of an incarnation that was falsely declared down arrive late or never, and receivers do not wait for them.
            let involved = [
                before.origin,
                flow.origin,
                incarnations.seat(seat).incarnation,
            ];
            let doubted = |incarnation: IncarnationId| {
                incarnations
                    .incarnation(incarnation)
                    .declared_down
                    .is_some()
            };
            if involved.into_iter().any(doubted) {
                return None;
            }
            Some(Broken::Causality {
                message: flow.name(incarnations, seq),
                missing: before.name(incarnations, missing),
            })
        })
    }
}
